//! Confirms the leadership with rounds of heartbeats (Ongaro's dissertation, section 6.4), for batches without effects
//! and for the reads that no [mandate](super::mandate) covers. No I/O.
//!
//! Any round that starts after a read has arrived confirms it, however late the answers are. No round is
//! repeated: if one is lost, the next one that renews the lease takes its place.

use super::core::Core;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::machine::Ticket;
use crate::store::log::RaftLog;

/// With more rounds in flight, each would only confirm fewer reads.
const MAX_ROUNDS_IN_FLIGHT: u64 = 4;

/// Reads that are waiting for a quorum to confirm this member's leadership.
#[derive(Debug, Default)]
pub struct PendingReads {
    /// In the order of their arrival.
    reads: Vec<PendingRead>,
    /// A round after this one is needed, and none has been confirmed yet.
    requested_after: Option<u64>,
    /// The last round that was confirmed.
    confirmed: u64,
}

#[derive(Debug)]
struct PendingRead {
    ticket: Ticket,
    /// The last round that had started when the read arrived.
    after_round: u64,
    /// The index that must be applied before the read, known once a later round is confirmed.
    index: Option<u64>,
}

impl PendingReads {
    /// Adds a read that has arrived after round `last_round` was started.
    pub fn add(&mut self, ticket: Ticket, last_round: u64) {
        self.reads.push(PendingRead { ticket, after_round: last_round, index: None });
        self.request_round(last_round);
    }

    /// Asks for a round after `last_round`, which is the last one that has started.
    pub fn request_round(&mut self, last_round: u64) {
        self.requested_after = Some(last_round);
    }

    /// Returns whether a quorum has confirmed a round that started after `round`.
    pub fn has_confirmed_after(&self, round: u64) -> bool {
        self.confirmed > round
    }

    pub fn retain(&mut self, keep: impl Fn(Ticket) -> bool) {
        self.reads.retain(|read| keep(read.ticket));
    }

    /// Starts a round if one is needed, unless too many are in flight.
    pub fn start_round<L: RaftLog>(&mut self, now: u64, core: &mut Core<L>) {
        let Some(after) = self.requested_after else { return };
        let is_due = after == core.last_round() && after - self.confirmed < MAX_ROUNDS_IN_FLIGHT;
        // A member that has become the sole voter starts no rounds for its lease, and its own are confirmed at once.
        if is_due || core.is_sole_voter() {
            core.start_round(now);
        }
    }

    /// Records that a quorum has confirmed round `number`, and with it all earlier ones, at commit index
    /// `index`.
    pub fn confirm(&mut self, number: u64, index: u64) {
        self.confirmed = self.confirmed.max(number);
        self.requested_after.take_if(|after| *after < number);
        for read in self.reads.iter_mut().filter(|read| read.after_round < number) {
            read.index.get_or_insert(index);
        }
    }

    /// Removes the reads that may proceed at index `applied`. A member that is not the leader rejects all
    /// reads.
    pub fn take_ready(&mut self, is_leader: bool, applied: u64) -> Vec<(Ticket, Result<()>)> {
        if !is_leader && !self.reads.is_empty() {
            let error = Error::new(ErrorCode::NotLeader, "this member is not the leader of its group");
            return self.reads.drain(..).map(|read| (read.ticket, Err(error.clone()))).collect();
        }
        let ready = self.reads.extract_if(.., |read| read.index.is_some_and(|index| index <= applied));
        ready.map(|read| (read.ticket, Ok(()))).collect()
    }

    #[cfg(feature = "internals")]
    pub fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }
}
