//! The write path of a leader: queues requests, evaluates them in batches, and holds the responses until the
//! entry commits.
//!
//! A batch is evaluated on the applied state plus the effects of the entries in flight, which must be all the unapplied
//! entries of the log, and is proposed before any other. The entry therefore directly follows the state that it was
//! computed from, and Raft's log matching property guarantees the same on every member that applies it. A response is
//! held until the last entry that it saw or made is applied, and fails if that entry is lost.

use super::{BUSY_GRACE_MS, MAX_LEADER_BACKLOG, Member};
use crate::cluster::membership::MembershipChange;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::replica::machine::{BatchContext, Evaluator, Proposal, RequestClass, StateMachine, Ticket};
use crate::replica::raft::accounts::TimeShare;
use crate::replica::raft::clock::GroupTime;
use crate::replica::raft::core::TICK_MS;
use crate::replica::raft::outputs::MemberHost;
use crate::replica::raft::queue::{Cutoff, Queued};
use crate::store::log::{MAX_ENTRY_SIZE, Position, RaftLog};
use crate::store::state::Generations;
use bytes::Bytes;
use std::sync::Arc;

/// The minimum time before its deadline at which a queued request is rejected. The queue is checked once per
/// tick, so this margin ensures that the rejection arrives before the caller gives up with an unknown outcome.
const MIN_DEADLINE_MARGIN_MS: u64 = 2 * TICK_MS;

/// After an entry has taken this long to commit, no request times out during the grace period. The group is slow but
/// working, and a request needs the time of several commits. The grace outlasts the longest silence that a
/// slow disk excuses.
const SLOW_COMMIT_MS: u64 = 400;
const SLOW_COMMIT_GRACE_MS: u64 = 2 * BUSY_GRACE_MS;

/// The maximum number of entries in flight. With fewer, requests wait for a round trip before they are evaluated. More
/// only make the entries smaller.
const MAX_IN_FLIGHT: usize = 6;
/// No batch is evaluated while the entries in flight have this many bytes.
const MAX_IN_FLIGHT_BYTES: usize = 4 << 20;

/// Beside other applications, background work takes this many short steps in each tick instead of one long step.
const SHORT_STEPS_PER_TICK: u32 = 8;

/// An entry that this member has proposed, and whose outcome is not known yet.
pub(super) struct InFlight<R> {
    pub(super) position: Position,
    /// `None` for the last of several parts, whose latency says nothing about other entries.
    pub(super) proposed_at: Option<u64>,
    /// `None` if no batch may be evaluated before the entry is applied.
    pub(super) payload: Option<Bytes>,
    pub(super) responses: Vec<(Ticket, R)>,
}

impl<M: StateMachine, L: RaftLog, G: Generations> Member<M, L, G> {
    /// Queues a request. Its response or rejection appears under `ticket` in the outputs of a later
    /// [`Member::run`]. `deadline` is on the same clock as `now`.
    pub fn submit(
        &mut self,
        now: u64,
        ticket: Ticket,
        request: Arc<M::Request>,
        class: RequestClass,
        deadline: u64,
    ) {
        let queued = Queued { ticket: Some(ticket), request, class, arrival: now, deadline, abandoned_us: 0 };
        self.queue.push(queued, &mut self.outputs.responses);
    }

    /// Returns the number of requests waiting to be evaluated.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Returns the time before which no request should time out, because the leader has been [busy](Member::is_busy),
    /// a voter has been [throttled](Member::is_throttled), commits have been slow, or requests have waited
    /// for their share.
    pub fn min_deadline(&self) -> u64 {
        self.min_deadline
    }

    /// Whether a request would be evaluated or rejected now, rather than wait for earlier entries to be applied,
    /// for a long transaction, for the write backlog to shrink, or for disk space to be released.
    pub fn accepts_requests(&self) -> bool {
        if !self.core.is_leader() || self.core.is_transferring() {
            return true;
        }
        self.long.is_none() && self.can_follow_log() && !self.space.must_wait(false) && !self.is_throttled()
    }

    /// Whether a batch can be evaluated on the state at the end of the log. A long transaction waits until
    /// nothing is in flight.
    fn can_follow_log(&self) -> bool {
        let applied = self.machine.position().index;
        if self.in_flight.is_empty() {
            return self.core.has_applied_entire_log();
        }
        let bytes: Option<usize> =
            self.in_flight.iter().map(|entry| entry.payload.as_ref().map(Bytes::len)).sum();
        self.core.has_caught_up()
            && applied + self.in_flight.len() as u64 == self.core.last_index()
            && bytes.is_some_and(|bytes| bytes < MAX_IN_FLIGHT_BYTES)
            && self.in_flight.len() < MAX_IN_FLIGHT
            && !self.queue.is_turn_of_long()
    }

    /// Whether evaluation is paused until the write backlog shrinks. No event signals the end of the pause, so the
    /// caller should poll.
    pub fn is_throttled(&self) -> bool {
        self.is_throttled_at(MAX_LEADER_BACKLOG)
    }

    /// Whether requests wait until their account has repaid its debt. No event signals that, so the caller should poll.
    pub fn awaits_share(&self) -> bool {
        self.queue.accounts.is_holding_back()
    }

    /// Returns how the accounts have recently shared this member's time. Call it once per tick.
    pub fn time_shares(&mut self, now: u64) -> Vec<TimeShare> {
        self.queue.accounts.report(now)
    }

    /// Whether another round would make progress without any input.
    pub fn has_work(&self) -> bool {
        self.can_propose_long() || self.can_catch_up() || self.core.has_synced() || self.can_evaluate()
    }

    fn can_evaluate(&self) -> bool {
        // Ticks take care of the parked requests that are due later.
        let is_deposed = || !self.core.is_leader() || self.core.is_transferring();
        let has_parked_work = self.machine.next_parked_deadline().is_some_and(|due| due == 0 || is_deposed());
        (self.queue.is_ready() || self.background_check_due || has_parked_work) && self.accepts_requests()
    }

    /// Reads the group clock, given the monotonic clock and the wall clock in milliseconds.
    pub fn time(&mut self, now: u64, wall_clock: u64) -> GroupTime {
        let logged = self.machine.time();
        self.clock.observe_wall_clock(now, wall_clock);
        // Unapplied entries may hold a later time. Nothing is evaluated with this estimate.
        if !self.core.has_caught_up() {
            return GroupTime { clock: self.clock.estimate(now, logged), ..logged };
        }
        self.clock.read(now, self.core.term(), logged)
    }

    /// Evaluates and proposes at most one batch, including background work that is due. A member that cannot
    /// propose rejects all queued requests. `now` must have been read after the last call to [`Member::submit`],
    /// because it is checked against the lease.
    ///
    /// # Errors
    ///
    /// A storage failure. The member must not be used again.
    pub fn evaluate(&mut self, now: u64, wall_clock: u64, host: &mut dyn MemberHost) -> Result<()> {
        self.evaluate_batch(now, wall_clock, host)?;
        if let Some(successor) = self.successor.take()
            && self.core.may_change()
            && !self.is_between_parts()
        {
            self.core.change(&MembershipChange::TransferLeader(successor));
        }
        Ok(())
    }

    fn evaluate_batch(&mut self, now: u64, wall_clock: u64, host: &mut dyn MemberHost) -> Result<()> {
        // Requests do not time out while the group is merely busy or throttled, or while they wait for their share.
        self.queue.accounts.commit_latency = self.commit_latency;
        self.queue.accounts.advance(now, self.machine.max_evaluation_us());
        let is_peer_throttled = now < self.peer_throttled_until;
        if self.is_busy()
            || self.core.is_leader() && (is_peer_throttled || self.is_throttled() || self.awaits_share())
        {
            self.min_deadline = self.min_deadline.max(now + BUSY_GRACE_MS);
        }
        self.continue_long(now)?;

        // Reject the queued requests that are cancelled or can no longer finish in time.
        let time = self.time(now, wall_clock);
        let margin = MIN_DEADLINE_MARGIN_MS.max(2 * self.commit_latency);
        let is_cancelled = &|ticket| host.is_cancelled(ticket);
        let term = self.core.term();
        let cutoff = Cutoff { now, term, margin, min_deadline: self.min_deadline, is_cancelled };
        if std::mem::take(&mut self.expiry_check_due) {
            self.queue.expire(&cutoff, &mut self.outputs.responses);
        }

        // Go on only if this member can propose now, and has something to evaluate.
        if !self.can_evaluate() {
            return Ok(());
        }
        let check_background = std::mem::take(&mut self.background_check_due);
        if let Err(error) = self.core.check_may_propose() {
            self.queue.reject_all(&error, &mut self.outputs.responses);
            self.reject_parked(&error);
            return Ok(());
        }
        if check_background && !is_peer_throttled && self.space.admit(0, false).is_ok() {
            for request in self.machine.due(time.clock) {
                self.queue.push_background(request, now);
            }
        }
        if !self.queue.is_ready() && self.machine.next_parked_deadline().is_none_or(|due| due > now) {
            return Ok(());
        }

        // A long transaction starts only when all earlier entries have been applied.
        if self.in_flight.is_empty()
            && let Some(queued) = self.queue.pop_long(&cutoff, &mut self.outputs.responses)
        {
            return self.start_long(now, time, queued);
        }

        // Evaluate a batch against the applied state and the entries that are still in flight.
        let snapshot = self.snapshot()?;
        let start_us = host.now_us();
        let elapsed_us = &|| host.now_us().saturating_sub(start_us);
        let space = self.space;
        let max_effect_bytes = self.max_effect_bytes();
        let is_contended = self.queue.accounts.is_contended();
        let context =
            BatchContext { term, time, space, max_effect_bytes, is_contended, elapsed_us, cancelled: None };
        let mut view = snapshot.view.clone();
        for InFlight { position, payload, .. } in &self.in_flight {
            let Some(payload) = payload else { unreachable!("entry {} is a barrier", position.index) };
            view =
                self.machine.look_ahead(view, *position, payload).map_err(|error| self.root_cause(error))?;
        }
        let internal_before = self.queue.internal_len();
        let mut batch = self.machine.begin_batch(&*view, context);
        let responses = self.queue.fill(&mut batch, &cutoff, elapsed_us, &mut self.outputs.responses);
        let proposal = batch.finish().map_err(|error| self.root_cause(error))?;
        let evaluation_ms = elapsed_us() / 1000;
        if is_contended && proposal.must_log && self.queue.internal_len() < internal_before {
            self.short_steps += 1;
            self.background_check_due = self.short_steps < SHORT_STEPS_PER_TICK;
        }

        // Propose the batch, unless nothing was evaluated.
        if let Some(responses) = responses {
            let earlier = self.in_flight.len();
            let complete = responses.iter().filter(|(_, response)| M::is_complete(response));
            let proposed: Vec<_> = complete.map(|(ticket, _)| (*ticket, term)).collect();
            if self.propose(now, proposal, responses) {
                self.outputs.proposed.extend(proposed);
            }
            // Exclude the evaluation time from the commit latency.
            for entry in self.in_flight.range_mut(earlier..) {
                entry.proposed_at = Some(now + evaluation_ms);
            }
        }
        Ok(())
    }

    /// Appends the entry of a batch, if it needs one. Returns `false` if the batch had to be discarded.
    pub(super) fn propose(
        &mut self,
        now: u64,
        proposal: Proposal,
        responses: Vec<(Ticket, M::Response)>,
    ) -> bool {
        if !proposal.must_log {
            self.hold_unlogged(now, responses);
            return true;
        }
        let payload = Bytes::from(proposal.payload);
        match self.append(payload.clone()) {
            Ok(position) => {
                let payload = proposal.may_look_ahead.then_some(payload);
                self.in_flight.push_back(InFlight { position, proposed_at: Some(now), payload, responses });
                true
            }
            Err(error) => {
                self.discard(responses, &error);
                false
            }
        }
    }

    fn append(&mut self, payload: Bytes) -> Result<Position> {
        let size = payload.len();
        // An entry that the log cannot store would stop every replica.
        if size > MAX_ENTRY_SIZE {
            let detail = format!("the request takes {size} bytes in the log; the limit is {MAX_ENTRY_SIZE}");
            return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("split it into smaller requests"));
        }
        let position = self.core.propose(Vec::new(), payload)?;
        assert_eq!(
            position.index,
            self.machine.position().index + self.in_flight.len() as u64 + 1,
            "an entry does not follow the state that it was computed from"
        );
        self.space.charge(size as u64);
        Ok(position)
    }

    pub(super) fn release(&mut self, responses: Vec<(Ticket, M::Response)>) {
        self.outputs.responses.extend(responses.into_iter().map(|(ticket, response)| (ticket, Ok(response))));
    }

    pub(super) fn discard(&mut self, responses: Vec<(Ticket, M::Response)>, error: &Error) {
        for (ticket, response) in responses {
            if error.code() != ErrorCode::UnknownOutcome {
                M::retract(response);
            }
            self.outputs.responses.push((ticket, Err(error.clone())));
        }
        let detail = "the request depended on a batch that the leader lost";
        self.reject_parked(&Error::new(ErrorCode::NotLeader, detail).outcome(ErrorOutcome::NothingWritten));
    }

    pub(super) fn reject_parked(&mut self, error: &Error) {
        let tickets = self.machine.release_parked().into_iter();
        self.outputs.responses.extend(tickets.map(|ticket| (ticket, Err(error.clone()))));
    }

    /// Resolves the entries in flight that are decided, now that the entry at `applied` is committed.
    pub(super) fn resolve_in_flight(&mut self, now: u64, applied: Position) {
        // Terms never decrease along a log, so an entry of an earlier term cannot follow `applied`.
        let is_decided = |own: Position| own.index <= applied.index || own.term < applied.term;
        while let Some(entry) = self.in_flight.pop_front_if(|entry| is_decided(entry.position)) {
            if entry.position == applied {
                self.commit_latency =
                    entry.proposed_at.map_or(self.commit_latency, |at| now.saturating_sub(at));
                if self.commit_latency >= SLOW_COMMIT_MS {
                    self.min_deadline = now + SLOW_COMMIT_GRACE_MS;
                }
                self.outputs.commands += entry.responses.len() as u64;
                self.release(entry.responses);
            } else {
                let detail = "the leader changed before the write was committed";
                self.discard(
                    entry.responses,
                    &Error::new(ErrorCode::NotLeader, detail).outcome(ErrorOutcome::NothingWritten),
                );
            }
        }
    }

    /// Like [`Member::resolve_in_flight`] for a Raft snapshot, which does not reveal which entries it
    /// contains.
    pub(super) fn resolve_after_install(&mut self, now: u64, installed: Position) {
        while let Some(entry) = self.in_flight.pop_front_if(|entry| entry.position.index <= installed.index) {
            let detail =
                "this member fell behind before the write was committed; the write may have been applied";
            self.discard(entry.responses, &Error::unknown_outcome(detail));
        }
        self.resolve_in_flight(now, installed);
    }

    /// Rejects all queued requests with `error`. Returns all errors that have not been reported yet, including
    /// these rejections.
    pub(in crate::replica) fn abort_queued(&mut self, error: &Error) -> Vec<(Ticket, Error)> {
        self.queue.reject_all(error, &mut self.outputs.responses);
        self.reject_parked(error);
        let abandoned = self.abandon_long().into_iter().map(|ticket| (ticket, Err(error.clone())));
        self.outputs.responses.extend(abandoned);
        let responses = std::mem::take(&mut self.outputs.responses).into_iter();
        responses.filter_map(|(ticket, response)| Some((ticket, response.err()?))).collect()
    }
}
