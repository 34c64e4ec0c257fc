//! Linearizable reads without a lease (Ongaro's dissertation, section 6.4). All waiting reads share one round
//! of heartbeats. No I/O.

use super::core::Core;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::machine::Ticket;
use crate::store::log::RaftLog;

/// A round that has not been confirmed within this time is retried.
const ROUND_TIMEOUT_MS: u64 = 300;

/// Reads that are waiting for a quorum to confirm this member's leadership.
#[derive(Debug, Default)]
pub struct PendingReads {
    reads: Vec<PendingRead>,
    /// The number, term and start time of the round in flight.
    round: Option<(u64, u64, u64)>,
}

#[derive(Debug)]
struct PendingRead {
    ticket: Ticket,
    /// A round that started after the read arrived.
    round: Option<u64>,
    /// The index that must be applied before the read, known once the round is confirmed.
    index: Option<u64>,
}

impl PendingReads {
    pub fn add(&mut self, ticket: Ticket) {
        self.reads.push(PendingRead { ticket, round: None, index: None });
    }

    pub fn retain(&mut self, keep: impl Fn(Ticket) -> bool) {
        self.reads.retain(|read| keep(read.ticket));
    }

    /// Starts a round if reads need one and none is in flight.
    pub fn start_round<L: RaftLog>(&mut self, now: u64, core: &mut Core<L>) {
        let is_lost = |(_, term, sent): &mut (u64, u64, u64)| {
            *term != core.term() || now.saturating_sub(*sent) > ROUND_TIMEOUT_MS
        };
        if self.round.take_if(is_lost).is_some() {
            self.reads.iter_mut().for_each(|read| read.round = None);
        }
        let needs_round = |read: &PendingRead| read.round.is_none() && read.index.is_none();
        if self.round.is_none()
            && self.reads.iter().any(needs_round)
            && let Some(number) = core.start_round(now)
        {
            self.round = Some((number, core.term(), now));
            self.reads.iter_mut().filter(|read| needs_round(read)).for_each(|read| read.round = Some(number));
        }
    }

    /// Records that a quorum has confirmed round `number`, and with it all earlier ones, at commit index
    /// `index`.
    pub fn confirm(&mut self, number: u64, index: u64) {
        self.round.take_if(|(round, ..)| *round <= number);
        for read in self.reads.iter_mut().filter(|read| read.round.is_some_and(|round| round <= number)) {
            read.index.get_or_insert(index);
        }
    }

    /// Removes the reads that may proceed at index `applied`. A member that is not the leader rejects all
    /// reads.
    pub fn take_ready(&mut self, is_leader: bool, applied: u64) -> Vec<(Ticket, Result<()>)> {
        let not_leader = || Error::new(ErrorCode::NotLeader, "this member is not the leader of its group");
        let is_ready =
            |read: &mut PendingRead| !is_leader || read.index.is_some_and(|index| index <= applied);
        let ready = self.reads.extract_if(.., is_ready);
        ready.map(|read| (read.ticket, if is_leader { Ok(()) } else { Err(not_leader()) })).collect()
    }

    #[cfg(feature = "internals")]
    pub fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }
}
