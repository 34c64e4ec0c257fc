//! Long transactions on the leader: requests that are too expensive to be evaluated on the member's own thread.
//!
//! Such a request is evaluated by a [`Task`], on a fork of the state machine. The member keeps sending heartbeats and
//! confirming reads, but evaluates nothing else, so the result still follows the applied state when it is proposed. A
//! large result is proposed as several [parts](super::apply), two at a time, so that no round takes long.

use super::apply::Part;
use super::evaluation::InFlight;
use super::{Member, Pending, Task};
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::replica::machine::{
    BatchContext, Callers, Effort, Evaluator, Proposal, RequestClass, StateMachine, Ticket,
};
use crate::replica::raft::clock::GroupTime;
use crate::replica::raft::queue::Queued;
use crate::store::log::RaftLog;
use crate::store::state::Generations;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// After the leader has been [busy](Member::is_busy), no request times out for this many milliseconds.
pub const BUSY_GRACE_MS: u64 = 2000;
const MAX_UNCOMMITTED_PARTS: u64 = 2;

/// The long transaction in progress.
pub(super) struct Long<M: StateMachine> {
    term: u64,
    class: RequestClass,
    started: u64,
    stage: Stage<M>,
}

enum Stage<M: StateMachine> {
    Evaluating {
        result: Pending<Evaluated<M>>,
        ticket: Option<Ticket>,
        cancellation: Cancellation,
    },
    /// The first `proposed` parts are in the log.
    Proposing {
        proposal: Proposal,
        proposed: usize,
        responses: Vec<(Ticket, M::Response)>,
    },
}

struct Evaluated<M: StateMachine> {
    fork: M,
    proposal: Result<Proposal>,
    price_us: u64,
    responses: Vec<(Ticket, M::Response)>,
}

/// Stops an evaluation, at the latest when it is dropped.
#[derive(Default)]
struct Cancellation(Arc<AtomicBool>);

impl Drop for Cancellation {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

fn deposed() -> Error {
    Error::new(ErrorCode::NotLeader, "the leader changed during a long transaction")
        .outcome(ErrorOutcome::NothingWritten)
}

impl<M: StateMachine, L: RaftLog, G: Generations> Member<M, L, G> {
    /// Whether this member is a leader whose requests wait for a long transaction.
    pub fn is_busy(&self) -> bool {
        let is_committing = self.in_flight.back().is_some_and(|entry| entry.proposed_at.is_none());
        self.core.is_leader() && (self.long.is_some() || is_committing || self.applying.is_some())
    }

    /// Whether the log ends with some parts of a transaction, which no other entry may follow.
    pub(super) fn is_between_parts(&self) -> bool {
        matches!(self.long, Some(Long { stage: Stage::Proposing { proposed: 1.., .. }, .. }))
    }

    /// Whether [`Member::continue_long`] would propose an entry now.
    pub(super) fn can_propose_long(&self) -> bool {
        match &self.long {
            // A membership change may have been proposed during the evaluation.
            Some(Long { stage: Stage::Proposing { proposed: 0, .. }, .. }) => {
                self.core.has_applied_entire_log()
            }
            Some(Long { stage: Stage::Proposing { .. }, .. }) => {
                self.core.last_index() - self.core.commit() < MAX_UNCOMMITTED_PARTS
            }
            Some(Long { stage: Stage::Evaluating { .. }, .. }) | None => false,
        }
    }

    pub(super) fn start_long(&mut self, now: u64, time: GroupTime, queued: Queued<M::Request>) -> Result<()> {
        let ticket = queued.ticket;
        let class = queued.class;
        let snapshot = self.snapshot()?;
        let term = self.core.term();
        let space = self.space;
        let max_effect_bytes = self.max_effect_bytes();
        let mut fork = self.machine.fork();
        let cancellation = Cancellation::default();
        let cancelled = Arc::clone(&cancellation.0);
        let (task, result) = Task::new(move |elapsed_us| {
            let elapsed_us = &|| if cancelled.load(Relaxed) { u64::MAX } else { elapsed_us() };
            let cancelled = Some(&cancelled);
            let context = BatchContext {
                term,
                time,
                space,
                max_effect_bytes,
                is_contended: false,
                elapsed_us,
                cancelled,
            };
            let mut callers = Callers { now, is_cancelled: &|_| false, responses: Vec::new() };
            let mut batch = fork.begin_batch(&*snapshot.view, context);
            queued.evaluate(&mut batch, Effort::Long, &mut callers);
            let price_us = batch.price_us();
            let proposal = batch.finish();
            let responses = callers.responses;
            Evaluated { fork, proposal, price_us, responses }
        });
        self.outputs.tasks.push(task);
        self.long = Some(Long {
            term,
            class,
            started: now,
            stage: Stage::Evaluating { result, ticket, cancellation },
        });
        Ok(())
    }

    /// Takes the next step of the long transaction, if there is one and it is ready.
    pub(super) fn continue_long(&mut self, now: u64) -> Result<()> {
        let Some(long) = &mut self.long else { return Ok(()) };
        let is_deposed = self.core.term() != long.term || self.core.check_may_propose().is_err();

        // Collect the result of the evaluation. A deposed leader cancels it, but must still wait for it to end.
        if let Stage::Evaluating { result, ticket, cancellation } = &mut long.stage {
            let is_cancelled = cancellation.0.fetch_or(is_deposed, Relaxed) || is_deposed;
            let Some(Evaluated { fork, proposal, price_us, responses }) = result.poll()? else {
                return Ok(());
            };
            self.machine.join(fork);
            self.queue.charge_long(&long.class, long.started, now, price_us);
            if is_cancelled {
                responses.into_iter().for_each(|(_, response)| M::retract(response));
                if let Some(ticket) = *ticket {
                    self.outputs.responses.push((ticket, Err(deposed())));
                }
                self.long = None;
                self.reject_parked(&deposed());
                return Ok(());
            }
            match proposal {
                Ok(proposal) => long.stage = Stage::Proposing { proposal, proposed: 0, responses },
                Err(error) => return Err(self.root_cause(error)),
            }
        }

        // Propose the result, one part in each call. The responses wait for the last part.
        if !is_deposed && !self.can_propose_long() {
            return Ok(());
        }
        let Some(long) = self.long.take() else { return Ok(()) };
        let Stage::Proposing { proposal, proposed, responses } = long.stage else { return Ok(()) };
        if is_deposed {
            // Without the last part, the others are discarded.
            self.discard(responses, &deposed());
            return Ok(());
        }
        if proposal.part_count() == 1 {
            self.propose(now, proposal, responses);
            return Ok(());
        }
        let part = Part { number: proposed as u32 + 1, count: proposal.part_count() as u32 };
        let payload = proposal.part(proposed);
        self.space.charge(payload.len() as u64);
        // The checks above rule out that Raft rejects the entry. If it did, only a new term could discard the others.
        let position = self.core.propose(part.encode(), payload.into())?;
        if part.is_last() {
            self.in_flight.push_back(InFlight { position, proposed_at: None, payload: None, responses });
        } else {
            self.long = Some(Long {
                stage: Stage::Proposing { proposal, proposed: proposed + 1, responses },
                ..long
            });
        }
        Ok(())
    }

    /// Abandons the long transaction, and returns its caller. Nothing of it will be applied.
    pub(super) fn abandon_long(&mut self) -> Vec<Ticket> {
        match self.long.take().map(|long| long.stage) {
            Some(Stage::Evaluating { ticket, .. }) => Vec::from_iter(ticket),
            Some(Stage::Proposing { responses, .. }) => {
                let (tickets, responses): (Vec<_>, Vec<_>) = responses.into_iter().unzip();
                responses.into_iter().for_each(M::retract);
                tickets
            }
            None => Vec::new(),
        }
    }

    /// Blocks until the tasks of this member have finished.
    pub fn wait_for_tasks(&mut self) {
        if let Some(Long { stage: Stage::Evaluating { result, .. }, .. }) = &mut self.long {
            result.wait();
        }
        if let Some(applying) = &mut self.applying {
            applying.result.wait();
        }
    }

    /// Returns the size of the largest effects that every member can apply.
    pub(super) fn max_effect_bytes(&self) -> u64 {
        let peers =
            self.peer_effect_bytes.iter().filter(|(id, _)| self.core.node.raft.prs().get(**id).is_some());
        peers.map(|(_, bytes)| *bytes).fold(self.machine.max_effect_bytes(), u64::min)
    }
}
