//! The blocking commands that are parked at the leader. They are not replicated.
//!
//! A waiter is queued in one *line* for each of its keys. A write to a key *signals* its lines, and the batch then
//! evaluates their waiters again, by rank.

use super::blocking::{Interest, interest_of};
use super::entry::encoding_error;
use super::{Key, Request};
use crate::codec::{self, Blob};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::Ticket;
use crate::store::keys;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

/// The memory of a waiter, and of each of its keys, beyond their encoded size.
const OVERHEAD_BYTES: usize = 512;
/// Ranks are derived from the group clock, so that those of different leaders are comparable.
const RANKS_PER_MS: u64 = 1024;

/// A waiter's rank and ticket. Lower positions are served first.
pub(super) type QueuePosition = (u64, Ticket);

/// The record row of a key, and what the waiters in the line wait for.
pub(super) type LineId = (Blob, Interest);

#[derive(Debug)]
struct Waiter {
    request: Arc<Request>,
    rank: u64,
    /// On the member's monotonic clock.
    deadline: u64,
    lines: Vec<LineId>,
    bytes: usize,
}

#[derive(Debug)]
struct Line {
    key: Key,
    /// Never empty.
    positions: BTreeSet<QueuePosition>,
    /// The progress of the current pass over the waiters. Set from when the line is signaled until the pass
    /// completes.
    pass: Option<Pass>,
}

#[derive(Debug, Default)]
struct Pass {
    /// The last waiter that found nothing.
    after: Option<QueuePosition>,
    /// Whether the key has changed since that waiter was evaluated.
    is_outdated: bool,
}

/// The next waiter of a line.
pub(super) struct Candidate {
    pub(super) position: QueuePosition,
    pub(super) request: Arc<Request>,
    pub(super) key: Key,
}

/// The parked requests.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    waiters: BTreeMap<Ticket, Waiter>,
    lines: BTreeMap<Blob, BTreeMap<Interest, Line>>,
    deadlines: BTreeSet<(u64, Ticket)>,
    /// The lines that the current transaction, or the waiters that it has woken, have signaled.
    pub(super) signaled: VecDeque<LineId>,
    /// The signaled lines that are left for the end of a batch.
    pub(super) deferred: VecDeque<LineId>,
    bytes: usize,
    bytes_by_token: BTreeMap<u64, usize>,
    last_rank: u64,
}

impl Waiters {
    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// The time at which the waiters next need a batch. `None` if there are none.
    pub(super) fn due(&self) -> Option<u64> {
        let (deadline, _) = self.deadlines.first()?;
        Some(if self.deferred.is_empty() { *deadline } else { 0 })
    }

    /// Returns a rank after all earlier ones. It is never 0.
    pub(super) fn next_rank(&mut self, clock: u64) -> u64 {
        self.last_rank = (self.last_rank + 1).max(clock.saturating_mul(RANKS_PER_MS));
        self.last_rank
    }

    /// Parks a request with one blocking command. All waiters together may take `max_bytes`, and those of one token
    /// at most half of the memory that the other waiters leave free.
    pub(super) fn park(
        &mut self,
        (rank, ticket): QueuePosition,
        request: &Request,
        deadline: u64,
        max_bytes: usize,
    ) -> Result<()> {
        // The original consists of slices of a connection's buffer, and would keep all of it alive.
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
        let mut lines = Vec::with_capacity(keys.len());
        for key in keys {
            let row = Blob::from(keys::record(key));
            let line = self.lines.entry(row.clone()).or_default().entry(interest.clone());
            // The line may outlive this waiter, so it must not share the memory of its request.
            let key = Key::from_stored(key.to_vec().into()).unwrap_or_else(|_| key.clone());
            line.or_insert(Line { key, positions: BTreeSet::new(), pass: None })
                .positions
                .insert((rank, ticket));
            lines.push((row, interest.clone()));
        }
        self.deadlines.insert((deadline, ticket));
        self.waiters.insert(ticket, Waiter { request: Arc::new(request), rank, deadline, lines, bytes });
        Ok(())
    }

    /// Removes a waiter, and returns its rank.
    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<u64> {
        let Waiter { request, rank, deadline, lines, bytes } = self.waiters.remove(&ticket)?;
        self.deadlines.remove(&(deadline, ticket));
        self.bytes -= bytes;
        if let Some(id) = request.caller.token_id
            && let Some(own) = self.bytes_by_token.remove(&id).filter(|own| *own > bytes)
        {
            self.bytes_by_token.insert(id, own - bytes);
        }
        for (row, interest) in lines {
            let Some(lines) = self.lines.get_mut(&row) else { continue };
            let Some(line) = lines.get_mut(&interest) else { continue };
            line.positions.remove(&(rank, ticket));
            if line.positions.is_empty() {
                lines.remove(&interest);
            }
            if lines.is_empty() {
                self.lines.remove(&row);
            }
        }
        if self.waiters.is_empty() {
            self.deferred.clear();
        }
        Some(rank)
    }

    /// Removes a waiter whose deadline is at or before `now`, and returns its position.
    pub(super) fn pop_expired(&mut self, now: u64) -> Option<QueuePosition> {
        let &(_, ticket) = self.deadlines.first().filter(|(deadline, _)| *deadline <= now)?;
        Some((self.remove(ticket)?, ticket))
    }

    /// Removes all waiters, and returns their tickets.
    pub(super) fn take_all(&mut self) -> Vec<Ticket> {
        let empty = Waiters { last_rank: self.last_rank, ..Waiters::default() };
        std::mem::replace(self, empty).waiters.into_keys().collect()
    }

    /// Records that `row` has changed.
    pub(super) fn signal(&mut self, row: &[u8]) {
        if let Some((row, lines)) =
            self.lines.range_mut::<[u8], _>((Bound::Included(row), Bound::Included(row))).next()
        {
            signal_lines(row, lines, &mut self.signaled);
        }
    }

    /// Makes the next batches evaluate every waiter again.
    pub(super) fn signal_all(&mut self) {
        self.lines.iter_mut().for_each(|(row, lines)| signal_lines(row, lines, &mut self.deferred));
    }

    /// Returns the waiter of a signaled line to evaluate next, or `None` if the pass is complete.
    pub(super) fn next(&mut self, (row, interest): &LineId) -> Option<Candidate> {
        let line = self.lines.get_mut(row)?.get_mut(interest)?;
        let pass = line.pass.as_mut()?;
        let next = match pass.after {
            None => line.positions.first(),
            // If the first waiter found nothing, neither will its competitors.
            Some(_) if interest.is_competitive() => None,
            Some(after) => line.positions.range((Bound::Excluded(after), Bound::Unbounded)).next(),
        };
        let position = match next {
            Some(position) => *position,
            None if std::mem::take(pass).is_outdated => *line.positions.first()?,
            None => {
                line.pass = None;
                return None;
            }
        };
        Some(Candidate {
            position,
            request: self.waiters.get(&position.1)?.request.clone(),
            key: line.key.clone(),
        })
    }

    /// Records that the waiter at `position` found nothing.
    pub(super) fn skip(&mut self, (row, interest): &LineId, position: QueuePosition) {
        let line = self.lines.get_mut(row).and_then(|lines| lines.get_mut(interest));
        if let Some(pass) = line.and_then(|line| line.pass.as_mut()) {
            pass.after = Some(position);
        }
    }
}

/// Starts a pass over each of the `lines` of `row`. A pass that has begun is finished first and then repeated, so
/// that frequent writes cannot starve the end of a line.
fn signal_lines(row: &Blob, lines: &mut BTreeMap<Interest, Line>, queue: &mut VecDeque<LineId>) {
    for (interest, line) in lines {
        match &mut line.pass {
            Some(pass) => pass.is_outdated |= pass.after.is_some(),
            None => {
                line.pass = Some(Pass::default());
                queue.push_back((row.clone(), interest.clone()));
            }
        }
    }
}
