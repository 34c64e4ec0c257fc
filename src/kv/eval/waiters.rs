//! The blocking commands that are parked at the leader. They are not replicated.
//!
//! A waiter joins one wait queue for each of its keys. A write to a key signals the key's queues, and their waiters
//! are then re-evaluated in rank order.

use super::blocking::{Interest, interest_of};
use super::request::Request;
use crate::access::Databases;
use crate::encoding::codec;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::Key;
use crate::kv::model::entry::encoding_error;
use crate::limits::{Reservation, pools};
use crate::replica::Ticket;
use crate::store::keys;
use foldhash::HashMap;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

/// The memory of a waiter, of its place in one queue, and of a queue, apart from their requests and keys.
const WAITER_BYTES: usize = 512;
const POSITION_BYTES: usize = size_of::<Key>() + 2 * size_of::<QueuePosition>();
const QUEUE_BYTES: usize = 512;
/// Ranks are derived from the group clock, so that ranks assigned by different leaders are comparable.
const RANKS_PER_MS: u64 = 1024;

/// A waiter's rank and ticket. Lower positions are served first.
pub type QueuePosition = (u64, Ticket);

/// Identifies a wait queue by its key and the event that its waiters are waiting for.
pub type QueueId = (Key, Interest);

#[derive(Debug)]
struct Waiter {
    request: Arc<Request>,
    rank: u64,
    /// When the request times out, on the member's monotonic clock.
    deadline: u64,
    _memory: Reservation,
}

#[derive(Debug)]
struct WaitQueue {
    /// Charged to the waiter that created the queue, which the queue may outlive.
    _memory: Reservation,
    interest: Interest,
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
    /// The queues of each key, sorted by interest. Never empty.
    queues: HashMap<Key, Vec<WaitQueue>>,
    deadlines: BTreeSet<(u64, Ticket)>,
    /// The queues signaled by the current transaction or by the waiters that it woke.
    pub signaled: VecDeque<QueueId>,
    /// The signaled queues whose evaluation is deferred until the end of a batch.
    pub deferred: VecDeque<QueueId>,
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

    /// Parks a request that consists of one blocking command.
    pub fn park(
        &mut self,
        position @ (rank, ticket): QueuePosition,
        request: &Request,
        deadline: u64,
    ) -> Result<()> {
        // Copy the request, because it references the connection's buffer and would keep the whole buffer alive.
        let encoded = bytes::Bytes::copy_from_slice(&codec::encode(request).map_err(encoding_error)?);
        let request: Arc<Request> = Arc::new(codec::decode(&encoded).map_err(encoding_error)?);
        let Some((interest, keys)) = interest_of(&request) else {
            return Err(Error::new(ErrorCode::BadRequest, "the command cannot block"));
        };
        let reserve = |bytes| {
            let memory = pools::WAITERS.reserve(request.caller.tenant(), bytes);
            memory.map_err(|error| error.hint("block on fewer keys or connections"))
        };
        let memory = reserve(WAITER_BYTES + encoded.len() + POSITION_BYTES * keys.len())?;
        self.deadlines.insert((deadline, ticket));
        self.waiters
            .insert(ticket, Waiter { request: Arc::clone(&request), rank, deadline, _memory: memory });
        for key in keys {
            if let Some(queue) = self.queue_mut(key, &interest) {
                queue.positions.insert(position);
                continue;
            }
            let memory = reserve(QUEUE_BYTES + key.len() + interest.size())
                .inspect_err(|_| _ = self.remove(ticket))?;
            // The key must not share memory with the request.
            let queues = self.queues.entry(Key::from_stored(key.to_vec().into())?).or_default();
            let interest = interest.clone();
            let positions = BTreeSet::from([position]);
            let index = queues.partition_point(|queue| queue.interest < interest);
            queues.reserve_exact(1);
            queues.insert(index, WaitQueue { _memory: memory, interest, positions, pass: None });
        }
        Ok(())
    }

    fn queue_mut(&mut self, key: &Key, interest: &Interest) -> Option<&mut WaitQueue> {
        let queues = self.queues.get_mut(key)?;
        let index = queues.binary_search_by(|queue| queue.interest.cmp(interest)).ok()?;
        Some(&mut queues[index])
    }

    /// Removes a waiter, and returns its rank.
    pub fn remove(&mut self, ticket: Ticket) -> Option<u64> {
        let Waiter { request, rank, deadline, .. } = self.waiters.remove(&ticket)?;
        self.deadlines.remove(&(deadline, ticket));
        let (interest, keys) = interest_of(&request)?;
        for key in keys {
            let Some(queues) = self.queues.get_mut(key) else { continue };
            let Ok(index) = queues.binary_search_by(|queue| queue.interest.cmp(&interest)) else { continue };
            queues[index].positions.remove(&(rank, ticket));
            if queues[index].positions.is_empty() {
                queues.remove(index);
            }
            if queues.is_empty() {
                self.queues.remove(key);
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
        if let Some(key) =
            keys::record_key(row).and_then(|key| self.queues.get_key_value(key)).map(|(key, _)| key.clone())
            && let Some(queues) = self.queues.get_mut(&key)
        {
            signal_queues(&key, queues, &mut self.signaled);
        }
    }

    /// Records that all keys of `databases` have been removed. That ends the reads of consumer groups.
    pub fn signal_databases(&mut self, databases: Databases) {
        let in_order: BTreeMap<_, _> =
            self.queues.iter_mut().filter(|(key, _)| databases.contains(key.database())).collect();
        for (key, queues) in in_order {
            signal_queues(key, queues, &mut self.signaled);
        }
    }

    /// Schedules all waiters for re-evaluation in subsequent batches.
    pub fn signal_all(&mut self) {
        let in_order: BTreeMap<_, _> = self.queues.iter_mut().collect();
        in_order.into_iter().for_each(|(key, queues)| signal_queues(key, queues, &mut self.deferred));
    }

    /// Returns the next waiter to evaluate in a signaled queue, or `None` if the pass is complete.
    pub fn next(&mut self, (key, interest): &QueueId) -> Option<Candidate> {
        let queue = self.queue_mut(key, interest)?;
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
            key: key.clone(),
        })
    }

    /// Records that the waiter at `position` was evaluated and remains blocked.
    pub fn skip(&mut self, (key, interest): &QueueId, position: QueuePosition) {
        if let Some(pass) = self.queue_mut(key, interest).and_then(|queue| queue.pass.as_mut()) {
            pass.after = Some(position);
        }
    }
}

/// Starts a pass over each wait queue of `key`. A pass that is already in progress is finished and then repeated,
/// so that frequent writes cannot starve the waiters at the back of a queue.
fn signal_queues(key: &Key, queues: &mut [WaitQueue], pending: &mut VecDeque<QueueId>) {
    for queue in queues {
        match &mut queue.pass {
            Some(pass) => pass.is_outdated |= pass.after.is_some(),
            None => {
                queue.pass = Some(Pass::default());
                pending.push_back((key.clone(), queue.interest.clone()));
            }
        }
    }
}
