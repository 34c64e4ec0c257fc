//! The blocking commands that are parked at the leader. They are not replicated.
//!
//! A waiter joins one wait queue for each of its keys. A write to a key signals the key's queues, and their waiters
//! are then re-evaluated in rank order.

use super::blocking::{Interest, interest_of};
use super::request::Request;
use crate::codec::{self, Blob};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::Key;
use crate::kv::model::entry::encoding_error;
use crate::replica::Ticket;
use crate::store::keys;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

/// The memory overhead of each waiter and of each of its keys, in addition to their encoded size.
const OVERHEAD_BYTES: usize = 512;
/// Ranks are derived from the group clock, so that ranks assigned by different leaders are comparable.
const RANKS_PER_MS: u64 = 1024;

/// A waiter's rank and ticket. Lower positions are served first.
pub type QueuePosition = (u64, Ticket);

/// Identifies a wait queue by the key's record row and the event that its waiters are waiting for.
pub type QueueId = (Blob, Interest);

#[derive(Debug)]
struct Waiter {
    request: Arc<Request>,
    rank: u64,
    /// When the request times out, on the member's monotonic clock.
    deadline: u64,
    queues: Vec<QueueId>,
    bytes: usize,
}

#[derive(Debug)]
struct WaitQueue {
    key: Key,
    /// Never empty.
    positions: BTreeSet<QueuePosition>,
    /// The progress of the current pass over the waiters. This is `Some` from the time the queue is signaled until
    /// the pass completes.
    pass: Option<Pass>,
}

#[derive(Debug, Default)]
struct Pass {
    /// The position of the last waiter that was evaluated and remained blocked.
    after: Option<QueuePosition>,
    /// Whether the key has changed since that waiter was evaluated.
    is_outdated: bool,
}

/// The next waiter to evaluate in a queue.
pub struct Candidate {
    pub position: QueuePosition,
    pub request: Arc<Request>,
    pub key: Key,
}

/// The parked requests.
#[derive(Debug, Default)]
pub struct Waiters {
    waiters: BTreeMap<Ticket, Waiter>,
    queues: BTreeMap<Blob, BTreeMap<Interest, WaitQueue>>,
    deadlines: BTreeSet<(u64, Ticket)>,
    /// The queues signaled by the current transaction or by the waiters that it woke.
    pub signaled: VecDeque<QueueId>,
    /// The signaled queues whose evaluation is deferred until the end of a batch.
    pub deferred: VecDeque<QueueId>,
    bytes: usize,
    bytes_by_token: BTreeMap<u64, usize>,
    last_rank: u64,
}

impl Waiters {
    pub fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Returns the time at which a batch must next run to process the waiters, or `None` if there are no waiters.
    pub fn due(&self) -> Option<u64> {
        let (deadline, _) = self.deadlines.first()?;
        Some(if self.deferred.is_empty() { *deadline } else { 0 })
    }

    /// Returns a nonzero rank that is greater than all previously returned ranks.
    pub fn next_rank(&mut self, clock: u64) -> u64 {
        self.last_rank = (self.last_rank + 1).max(clock.saturating_mul(RANKS_PER_MS));
        self.last_rank
    }

    /// Parks a request that consists of one blocking command. The total memory of all waiters is limited to
    /// `max_bytes`, and a single token may use at most half of the memory that other tokens leave free.
    pub fn park(
        &mut self,
        (rank, ticket): QueuePosition,
        request: &Request,
        deadline: u64,
        max_bytes: usize,
    ) -> Result<()> {
        // Copy the request, because it references the connection's buffer and would keep the whole buffer alive.
        let encoded = bytes::Bytes::from(codec::encode(request).map_err(encoding_error)?);
        let request: Request = codec::decode(&encoded).map_err(encoding_error)?;
        let Some((interest, keys)) = request.as_blocking().and_then(|(command, _)| interest_of(command))
        else {
            return Err(Error::new(ErrorCode::BadRequest, "the command cannot block"));
        };
        let bytes = 3 * encoded.len() + OVERHEAD_BYTES * (1 + keys.len());
        let own = request.caller.token_id.map_or(0, |id| self.bytes_by_token.get(&id).unwrap_or(&0) + bytes);
        if self.bytes + bytes + own > max_bytes {
            let error = Error::new(ErrorCode::Overloaded, "too many blocking commands are waiting");
            return Err(error.hint("block on fewer keys or connections"));
        }
        self.bytes += bytes;
        self.bytes_by_token.extend(request.caller.token_id.map(|id| (id, own)));
        let mut queues = Vec::with_capacity(keys.len());
        for key in keys {
            let row = Blob::from(keys::record(key));
            let queue = self.queues.entry(row.clone()).or_default().entry(interest.clone());
            // The queue may outlive this waiter, so its key must not share memory with the request.
            let key = Key::from_stored(key.to_vec().into()).unwrap_or_else(|_| key.clone());
            queue
                .or_insert(WaitQueue { key, positions: BTreeSet::new(), pass: None })
                .positions
                .insert((rank, ticket));
            queues.push((row, interest.clone()));
        }
        self.deadlines.insert((deadline, ticket));
        self.waiters.insert(ticket, Waiter { request: Arc::new(request), rank, deadline, queues, bytes });
        Ok(())
    }

    /// Removes a waiter, and returns its rank.
    pub fn remove(&mut self, ticket: Ticket) -> Option<u64> {
        let Waiter { request, rank, deadline, queues, bytes } = self.waiters.remove(&ticket)?;
        self.deadlines.remove(&(deadline, ticket));
        self.bytes -= bytes;
        if let Some(id) = request.caller.token_id
            && let Some(own) = self.bytes_by_token.remove(&id).filter(|own| *own > bytes)
        {
            self.bytes_by_token.insert(id, own - bytes);
        }
        for (row, interest) in queues {
            let Some(queues) = self.queues.get_mut(&row) else { continue };
            let Some(queue) = queues.get_mut(&interest) else { continue };
            queue.positions.remove(&(rank, ticket));
            if queue.positions.is_empty() {
                queues.remove(&interest);
            }
            if queues.is_empty() {
                self.queues.remove(&row);
            }
        }
        if self.waiters.is_empty() {
            self.deferred.clear();
        }
        Some(rank)
    }

    /// Removes a waiter whose deadline is at or before `now`, and returns its position.
    pub fn pop_expired(&mut self, now: u64) -> Option<QueuePosition> {
        let &(_, ticket) = self.deadlines.first().filter(|(deadline, _)| *deadline <= now)?;
        Some((self.remove(ticket)?, ticket))
    }

    /// Removes all waiters, and returns their tickets.
    pub fn take_all(&mut self) -> Vec<Ticket> {
        let empty = Waiters { last_rank: self.last_rank, ..Waiters::default() };
        std::mem::replace(self, empty).waiters.into_keys().collect()
    }

    /// Records that `row` has changed.
    pub fn signal(&mut self, row: &[u8]) {
        if let Some((row, queues)) =
            self.queues.range_mut::<[u8], _>((Bound::Included(row), Bound::Included(row))).next()
        {
            signal_queues(row, queues, &mut self.signaled);
        }
    }

    /// Schedules all waiters for re-evaluation in subsequent batches.
    pub fn signal_all(&mut self) {
        self.queues.iter_mut().for_each(|(row, queues)| signal_queues(row, queues, &mut self.deferred));
    }

    /// Returns the next waiter to evaluate in a signaled queue, or `None` if the pass is complete.
    pub fn next(&mut self, (row, interest): &QueueId) -> Option<Candidate> {
        let queue = self.queues.get_mut(row)?.get_mut(interest)?;
        let pass = queue.pass.as_mut()?;
        let next = match pass.after {
            None => queue.positions.first(),
            // These waiters compete for the same data, so if the first one is still blocked, so are the rest.
            Some(_) if interest.consumes_elements() => None,
            Some(after) => queue.positions.range((Bound::Excluded(after), Bound::Unbounded)).next(),
        };
        let position = match next {
            Some(position) => *position,
            None if std::mem::take(pass).is_outdated => *queue.positions.first()?,
            None => {
                queue.pass = None;
                return None;
            }
        };
        Some(Candidate {
            position,
            request: self.waiters.get(&position.1)?.request.clone(),
            key: queue.key.clone(),
        })
    }

    /// Records that the waiter at `position` was evaluated and remains blocked.
    pub fn skip(&mut self, (row, interest): &QueueId, position: QueuePosition) {
        let queue = self.queues.get_mut(row).and_then(|queues| queues.get_mut(interest));
        if let Some(pass) = queue.and_then(|queue| queue.pass.as_mut()) {
            pass.after = Some(position);
        }
    }
}

/// Starts a pass over each wait queue of `row`. A pass that is already in progress is finished and then repeated,
/// so that frequent writes cannot starve the waiters at the back of a queue.
fn signal_queues(row: &Blob, queues: &mut BTreeMap<Interest, WaitQueue>, pending: &mut VecDeque<QueueId>) {
    for (interest, queue) in queues {
        match &mut queue.pass {
            Some(pass) => pass.is_outdated |= pass.after.is_some(),
            None => {
                queue.pass = Some(Pass::default());
                pending.push_back((row.clone(), interest.clone()));
            }
        }
    }
}
