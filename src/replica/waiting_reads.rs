//! Reads that wait for a round of heartbeats: one round for all that wait at that moment. No I/O.

use super::core::Core;
use super::member::Ticket;
use crate::error::{Error, ErrorCode, Result};
use crate::store::log::RaftLog;

/// A round that was not answered for so long is asked again.
const PATIENCE_MS: u64 = 300;

/// Reads on their way through a round.
#[derive(Debug, Default)]
pub struct WaitingReads {
    reads: Vec<Waiting>,
    /// The round under way: its number, its term, and when it was sent.
    round: Option<(u64, u64, u64)>,
}

#[derive(Debug)]
struct Waiting {
    ticket: Ticket,
    /// The round that was sent after it came.
    round: Option<u64>,
    /// What the state must have applied, once the round is answered.
    index: Option<u64>,
}

impl WaitingReads {
    /// A read begins to wait.
    pub fn add(&mut self, ticket: Ticket) {
        self.reads.push(Waiting { ticket, round: None, index: None });
    }

    /// Forgets those that nobody `wants` any more.
    pub fn keep(&mut self, wants: impl Fn(Ticket) -> bool) {
        self.reads.retain(|read| wants(read.ticket));
    }

    /// Sends a round if reads wait and none is under way, or the last one was lost.
    pub fn ask<L: RaftLog>(&mut self, now: u64, core: &mut Core<L>) {
        let is_lost = |(_, term, sent): &mut (u64, u64, u64)| {
            *term != core.term() || now.saturating_sub(*sent) > PATIENCE_MS
        };
        if self.round.take_if(is_lost).is_some() {
            self.reads.iter_mut().for_each(|read| read.round = None);
        }
        let waits = |read: &Waiting| read.round.is_none() && read.index.is_none();
        if self.round.is_none()
            && self.reads.iter().any(waits)
            && let Some(number) = core.ask_round(now)
        {
            self.round = Some((number, core.term(), now));
            self.reads.iter_mut().filter(|read| waits(read)).for_each(|read| read.round = Some(number));
        }
    }

    /// A majority has answered a round; reads that waited for it, or for an earlier one, may read from `index` on.
    pub fn confirm(&mut self, number: u64, index: u64) {
        self.round.take_if(|(round, ..)| *round <= number);
        for read in self.reads.iter_mut().filter(|read| read.round.is_some_and(|round| round <= number)) {
            read.index.get_or_insert(index);
        }
    }

    /// Reads that may go on now that the state has applied `index`. If this member does not lead everybody must ask elsewhere.
    pub fn take_answered(&mut self, leads: bool, index: u64) -> Vec<(Ticket, Result<()>)> {
        let moved = || Error::new(ErrorCode::NotLeader, "this member is not the leader of its group");
        let is_over = |read: &Waiting| !leads || read.index.is_some_and(|needed| needed <= index);
        let (over, left) = std::mem::take(&mut self.reads).into_iter().partition::<Vec<_>, _>(is_over);
        self.reads = left;
        over.into_iter().map(|read| (read.ticket, if leads { Ok(()) } else { Err(moved()) })).collect()
    }

    /// True if nobody waits.
    pub fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }
}
