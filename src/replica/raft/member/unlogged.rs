//! Batches without effects, such as the `DEL` of a missing key.
//!
//! Such a batch needs no entry, but it is a read of the state at the end of the log. Its responses therefore wait until
//! the entries that it has seen are applied, and until this member is known to have led after the batch arrived. A
//! round of heartbeats shows that, and so does the commit of any later entry.
//!
//! If the member is deposed first, the batch shares the fate of the next entry. Rejecting it would let its
//! client repeat it after a write that the client has sent later.

use super::Member;
use crate::error::{Error, ErrorCode, ErrorOutcome};
use crate::replica::machine::{StateMachine, Ticket};
use crate::store::log::{Position, RaftLog};
use crate::store::state::Generations;

/// A batch without effects whose responses are held.
pub(super) struct Unlogged<R> {
    /// The last entry of the log when the batch was evaluated.
    seen: Position,
    /// The last round that had started by then.
    after_round: u64,
    responses: Vec<(Ticket, R)>,
}

impl<M: StateMachine, L: RaftLog, G: Generations> Member<M, L, G> {
    /// Takes the responses of a batch that was just evaluated, and has no effects.
    pub(super) fn hold_unlogged(&mut self, now: u64, responses: Vec<(Ticket, M::Response)>) {
        let lease = self.core.status().lease;
        let needs_no_proof = lease == u64::MAX || now < lease && !self.config.quorum_reads;
        if needs_no_proof || responses.is_empty() {
            match self.in_flight.back_mut() {
                Some(entry) => entry.responses.extend(responses),
                None => self.release(responses),
            }
            return;
        }
        let after_round = self.core.last_round();
        self.reads.request_round(after_round);
        self.unlogged.push_back(Unlogged { seen: self.core.last(), after_round, responses });
    }

    /// Releases the batches that are confirmed, and gives up those of a term that this member no longer leads. Call it
    /// before and after entries are applied.
    pub(super) fn settle_unlogged(&mut self) {
        let applied = self.machine.position();
        while let Some(batch) = self.unlogged.pop_front() {
            let Unlogged { seen, after_round, .. } = batch;
            let is_leading = self.core.is_leader() && self.core.term() == seen.term;
            let is_followed = applied.term == seen.term && applied.index > seen.index;
            if is_followed || is_leading && applied == seen && self.reads.has_confirmed_after(after_round) {
                self.release(batch.responses);
            } else if is_leading {
                return self.unlogged.push_front(batch);
            } else if let Some(next) =
                self.in_flight.iter_mut().find(|entry| entry.position.index > seen.index)
            {
                next.responses.extend(batch.responses);
            } else {
                let error =
                    Error::new(ErrorCode::NotLeader, "the leader changed before the request was confirmed");
                self.discard(batch.responses, &error.outcome(ErrorOutcome::NothingWritten));
            }
        }
    }
}
