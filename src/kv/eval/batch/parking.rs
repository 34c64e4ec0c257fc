//! Parks blocking commands that cannot be served yet, and re-evaluates them when their keys change.
//!
//! Waiters are served right after the transaction that signals them, so a push and the pop that it serves commit
//! together. Waiters that are too expensive to serve there are deferred to the end of the batch, and then to later
//! batches.

use super::{Batch, Receipt, too_expensive_for_a_reader};
use crate::access::Role;
use crate::kv::eval::blocking;
use crate::kv::eval::request::{Request, Wait};
use crate::kv::eval::response::{Response, Stop};
use crate::kv::eval::waiters::{Candidate, QueueId};
use crate::kv::model::{Failure, Outcome};
use crate::kv::types::command::Command;
use crate::replica::{Account, Callers, Effort, Evaluator, Ticket};

/// Maximum number of unsuccessful waiter evaluations per batch. The limit applies separately to the evaluations
/// that follow a transaction and to those at the end of the batch.
const MAX_MISSES: usize = 256;
/// Maximum number of waiters that time out in one batch.
const MAX_EXPIRIES: usize = 4096;

/// The result of re-evaluating a waiter.
enum Wake {
    Completed,
    StillWaiting,
    NeedsFullBudget,
}

impl Batch<'_> {
    /// Evaluates a request that consists of a blocking command. Returns `false` if it needs a larger budget.
    pub(super) fn evaluate_blocking(
        &mut self,
        ticket: Ticket,
        request: &Request,
        (command, wait): (&Command, Wait),
        effort: Effort,
        callers: &mut Callers<'_, Response>,
    ) -> bool {
        if !self.has_capacity() {
            callers.responses.push((ticket, Response { stop: Some(Stop::Yield), ..Response::default() }));
            return true;
        }

        // Try the command once, as if it did not block.
        let budget = self.budget_for(request, effort);
        let mut resolved = None;
        let receipt = Receipt::of(request);
        let mut result = self.evaluate_transaction(
            (request, receipt.as_ref()),
            &request.transactions[0],
            &budget,
            |txn| blocking::attempt(txn, command, wait, &mut resolved),
        );
        if matches!(result, Err(Failure::NeedsFullBudget)) {
            if request.caller.role == Role::Read {
                result = Err(Failure::Abort(too_expensive_for_a_reader()));
            } else if effort != Effort::Long {
                return false;
            }
        }
        self.sealed |= self.is_long;

        // Park it if it found nothing, and answer it otherwise.
        if result.as_ref().is_ok_and(blocking::is_unserved) {
            let waiters = &mut self.hints.waiters;
            let rank = if wait.rank == 0 { waiters.next_rank(self.environment.now) } else { wait.rank };
            let deadline = callers.now.saturating_add(wait.timeout_ms.into());
            // The router must know the resolved command, or a failover would resolve it again and skip entries.
            if resolved.is_some() {
                callers.responses.push((ticket, blocked(rank, resolved.map(Box::new))));
            } else if let Err(error) = waiters.park((rank, ticket), request, deadline) {
                callers.responses.push((ticket, self.response_to(Err(Failure::Abort(error)))));
            }
        } else {
            callers.responses.push((ticket, self.response_to(result)));
        }
        self.wake_signaled(callers);
        true
    }

    /// Serves the waiters on the keys that the last transaction changed. If serving a waiter changes other keys,
    /// the waiters on those keys are served too.
    pub(super) fn wake_signaled(&mut self, callers: &mut Callers<'_, Response>) {
        let mut is_first = true;
        while let Some(queue) = self.hints.waiters.signaled.pop_front() {
            self.serve_queue(queue, Effort::Light, &mut is_first, callers);
        }
    }

    /// Serves deferred waiters, and replies to those that have timed out. Returns whether there were any.
    pub(super) fn wake_deferred(&mut self, callers: &mut Callers<'_, Response>) -> bool {
        let answered = callers.responses.len();
        let mut is_first = true;
        self.misses = 0;
        loop {
            let may_wake = self.may_wake(is_first);
            let waiters = &mut self.hints.waiters;
            waiters.deferred.extend(waiters.signaled.drain(..));
            let Some(queue) = may_wake.then(|| waiters.deferred.pop_front()).flatten() else { break };
            let account = Account(self.state.control.application_of(queue.0.database()));
            let before_us = (self.elapsed_us)().saturating_add(self.price_us());
            self.serve_queue(queue, Effort::Heavy, &mut is_first, callers);
            let after_us = (self.elapsed_us)().saturating_add(self.price_us());
            self.parked_costs.push((account, after_us.saturating_sub(before_us)));
        }
        let expired = std::iter::from_fn(|| self.hints.waiters.pop_expired(callers.now)).take(MAX_EXPIRIES);
        callers.responses.extend(expired.map(|(rank, ticket)| (ticket, blocked(rank, None))));
        !is_first || callers.responses.len() > answered
    }

    fn serve_queue(
        &mut self,
        queue: QueueId,
        effort: Effort,
        is_first: &mut bool,
        callers: &mut Callers<'_, Response>,
    ) {
        while let Some(candidate) = self.hints.waiters.next(&queue) {
            let position @ (_, ticket) = candidate.position;
            let wake = if (callers.is_cancelled)(ticket) {
                callers.responses.push((ticket, blocked(position.0, None)));
                Wake::Completed
            } else if self.may_wake(std::mem::take(is_first)) {
                self.wake(&candidate, effort, callers)
            } else {
                return self.hints.waiters.deferred.push_back(queue);
            };
            match wake {
                Wake::Completed => drop(self.hints.waiters.remove(ticket)),
                Wake::StillWaiting => {
                    self.misses += 1;
                    self.hints.waiters.skip(&queue, position);
                }
                Wake::NeedsFullBudget => return self.hints.waiters.deferred.push_back(queue),
            }
        }
    }

    fn wake(&mut self, candidate: &Candidate, effort: Effort, callers: &mut Callers<'_, Response>) -> Wake {
        let Candidate { position: (rank, ticket), request, key } = candidate;
        let transaction = &request.transactions[0];
        let budget = self.budget_for(request, effort);
        let receipt = Receipt::of(request);
        let result = self.evaluate_transaction((request, receipt.as_ref()), transaction, &budget, |txn| {
            blocking::resume(txn, &transaction.commands[0], Some(key))
        });
        match result {
            Ok(outcome) if blocking::is_unserved(&outcome) => Wake::StillWaiting,
            Err(Failure::NeedsFullBudget) if effort == Effort::Light => Wake::NeedsFullBudget,
            // The router submits it again, and it then becomes a long transaction or a read from a snapshot.
            Err(Failure::NeedsFullBudget) => {
                callers.responses.push((*ticket, blocked(*rank, None)));
                Wake::Completed
            }
            result => {
                callers.responses.push((*ticket, self.response_to(result)));
                Wake::Completed
            }
        }
    }

    /// Returns whether another waiter may be evaluated. The first waiter in each pass is exempt from the batch's
    /// time limit.
    fn may_wake(&self, is_first: bool) -> bool {
        self.has_capacity() && self.misses < MAX_MISSES && (is_first || !self.is_full())
    }

    fn has_capacity(&self) -> bool {
        !self.sealed
            && (self.overlay.committed_bytes() < self.environment.applied.config.batch_bytes
                || !self.has_effects)
    }

    fn response_to(&mut self, result: Result<Outcome, Failure>) -> Response {
        let mut response = Response { memory: self.memory.take(), ..Response::default() };
        match response.add(result, self.environment.applied) {
            Ok(()) => {}
            Err(Failure::Storage(error)) => {
                response.stop = Some(Stop::Retry(error.clone()));
                self.fail(error);
            }
            Err(_) => response.stop = Some(Stop::Yield),
        }
        response
    }
}

fn blocked(rank: u64, resolved: Option<Box<Command>>) -> Response {
    Response { stop: Some(Stop::Blocked { rank, resolved }), ..Response::default() }
}
