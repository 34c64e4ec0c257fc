//! The write path of a leader: queues requests, evaluates them in batches, and holds the responses until the
//! entry commits.
//!
//! A batch is evaluated only when every entry of the log is applied, and is proposed in the same call. The
//! entry therefore directly follows the state that it was computed from, and Raft's log matching property
//! guarantees the same on every member that applies it.

use super::{MAX_LEADER_BACKLOG, Member};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::machine::{
    BatchContext, Evaluator, Position, Proposal, RequestClass, StateMachine, Ticket,
};
use crate::replica::raft::clock::GroupTime;
use crate::replica::raft::core::{Core, HEARTBEAT_MS, TICK_MS};
use crate::replica::raft::outputs::MemberHost;
use crate::replica::raft::queue::{Cutoff, Queued};
use crate::store::log::{MAX_ENTRY_SIZE, RaftLog};
use crate::store::state::Generations;
use std::cell::{Cell, RefCell};
use std::sync::Arc;

/// The minimum time before its deadline at which a queued request is rejected. The queue is checked once per
/// tick, so this margin ensures that the rejection arrives before the caller gives up with an unknown outcome.
const MIN_DEADLINE_MARGIN_MS: u64 = 2 * TICK_MS;

/// An entry that this member has proposed, and whose outcome is not known yet.
pub(super) struct InFlight<R> {
    position: Position,
    proposed_at: u64,
    responses: Vec<(Ticket, R)>,
}

/// Evaluation is timed by the wall clock up to this many microseconds, and by CPU time beyond it, so that a busy
/// machine does not make valid transactions fail. Reading the CPU time takes a system call.
const WALL_TIME_US: u64 = 20_000;
/// Time spent waiting for the CPU or the disk still delays other writes, so it also counts, divided by this factor.
const WAIT_DISCOUNT: u64 = 3;

/// Times the evaluation of a batch, and sends heartbeats if it is slow. No tick runs in the meantime, and on a busy
/// machine a request can outlast an election timeout before its budget is spent.
struct Stopwatch<'a, 'h, L: RaftLog> {
    host: &'a RefCell<&'h mut dyn MemberHost>,
    core: &'a Core<L>,
    start_us: u64,
    cpu_start_us: u64,
    next_heartbeat_us: Cell<u64>,
}

impl<'a, 'h, L: RaftLog> Stopwatch<'a, 'h, L> {
    fn start(host: &'a RefCell<&'h mut dyn MemberHost>, core: &'a Core<L>) -> Self {
        let (start_us, cpu_start_us) = (host.borrow().now_us(), host.borrow().cpu_time_us());
        Stopwatch { host, core, start_us, cpu_start_us, next_heartbeat_us: Cell::new(WALL_TIME_US) }
    }

    fn wall_us(&self) -> u64 {
        let elapsed = self.host.borrow().now_us().saturating_sub(self.start_us);
        if elapsed > self.next_heartbeat_us.get() {
            self.next_heartbeat_us.set(elapsed + HEARTBEAT_MS * 1000);
            self.host.borrow_mut().send(self.core.bare_heartbeats());
        }
        elapsed
    }

    /// Returns the time that counts against the budgets.
    fn charged_us(&self) -> u64 {
        let cpu_us = || self.host.borrow().cpu_time_us() - self.cpu_start_us;
        match self.wall_us() {
            elapsed @ ..=WALL_TIME_US => elapsed,
            elapsed => cpu_us().max(elapsed / WAIT_DISCOUNT).max(WALL_TIME_US),
        }
    }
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
        let queued = Queued { ticket: Some(ticket), request, class, arrival: now, deadline };
        self.queue.push(queued, &mut self.outputs.responses);
    }

    /// Returns the number of requests waiting to be evaluated.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Whether a request would be evaluated or rejected now, rather than wait for earlier entries to be applied,
    /// for the write backlog to shrink, or for the watch history to be released.
    pub fn accepts_requests(&self) -> bool {
        let is_ready =
            || self.core.has_applied_entire_log() && !self.space.must_wait(true) && !self.is_throttled();
        !self.core.is_leader() || self.core.is_transferring() || is_ready()
    }

    /// Whether evaluation is paused until the write backlog shrinks. No event signals the end of the pause, so the
    /// caller should poll.
    pub fn is_throttled(&self) -> bool {
        self.is_throttled_at(MAX_LEADER_BACKLOG)
    }

    /// Whether [`Member::evaluate`] has anything to do.
    pub fn has_work(&self) -> bool {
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
        let (time, host) = (self.time(now, wall_clock), RefCell::new(host));
        let margin = MIN_DEADLINE_MARGIN_MS.max(2 * self.commit_latency);
        let cutoff = Cutoff { now, margin, is_cancelled: &|ticket| host.borrow().is_cancelled(ticket) };
        if std::mem::take(&mut self.expiry_check_due) {
            self.queue.expire(&cutoff, &mut self.outputs.responses);
        }
        self.queue.end_cooldown_if_due(now);
        if !self.has_work() {
            return Ok(());
        }
        let check_background = std::mem::take(&mut self.background_check_due);
        if let Err(error) = self.core.check_may_propose() {
            self.queue.reject_all(&error, &mut self.outputs.responses);
            self.reject_parked(&error);
            return Ok(());
        }
        if check_background {
            self.queue_background_work(now, time.clock);
        }
        if !self.queue.is_ready() && self.machine.next_parked_deadline().is_none_or(|due| due > now) {
            return Ok(());
        }
        let snapshot = self.snapshot()?;
        let stopwatch = Stopwatch::start(&host, &self.core);
        let (elapsed_us, wall_us) = (&|| stopwatch.charged_us(), &|| stopwatch.wall_us());
        let context = BatchContext { term: self.core.term(), time, space: self.space, elapsed_us };
        let mut batch = self.machine.begin_batch(&*snapshot.view, context);
        let responses = self.queue.fill(&mut batch, &cutoff, wall_us, &mut self.outputs.responses);
        let proposal = batch.finish().map_err(|error| self.root_cause(error))?;
        let evaluation_ms = wall_us() / 1000;
        if let Some(responses) = responses {
            self.propose(now, proposal, responses);
            // Exclude the evaluation time from the commit latency.
            self.in_flight.iter_mut().for_each(|entry| entry.proposed_at += evaluation_ms);
        }
        Ok(())
    }

    fn queue_background_work(&mut self, now: u64, clock: u64) {
        if self.space.admit(0, false).is_ok()
            && !self.queue.has_background_work()
            && let Some(request) = self.machine.due(clock)
        {
            let class = RequestClass { internal: true, ..M::classify(&request) };
            let queued =
                Queued { ticket: None, request: Arc::new(request), class, arrival: now, deadline: u64::MAX };
            self.queue.push(queued, &mut self.outputs.responses);
        }
    }

    fn propose(&mut self, now: u64, proposal: Proposal, responses: Vec<(Ticket, M::Response)>) {
        // A batch without effects is a read. Without a lease, only a committed entry proves that it saw the
        // latest state.
        let lease = self.core.status().lease;
        let is_leased = lease == u64::MAX || now < lease && !self.config.quorum_reads;
        if !proposal.must_log && (is_leased || responses.is_empty()) {
            self.release(responses);
            return;
        }
        match self.append(proposal) {
            Ok(position) => self.in_flight = Some(InFlight { position, proposed_at: now, responses }),
            Err(error) => self.discard(responses, &error),
        }
    }

    fn append(&mut self, Proposal { payload, must_log }: Proposal) -> Result<Position> {
        let size = payload.len();
        // An entry that the log cannot store would stop every replica.
        if size > MAX_ENTRY_SIZE {
            let detail = format!("the request takes {size} bytes in the log; the limit is {MAX_ENTRY_SIZE}");
            return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("split it into smaller requests"));
        }
        if !must_log {
            // Writes that were rejected because the disk is full must not fill it with empty entries.
            self.space.admit(0, false)?;
        }
        let (index, term) = self.core.propose(payload)?;
        self.space.charge(size as u64);
        Ok(Position { index, term })
    }

    fn release(&mut self, responses: Vec<(Ticket, M::Response)>) {
        self.outputs.responses.extend(responses.into_iter().map(|(ticket, response)| (ticket, Ok(response))));
    }

    fn discard(&mut self, responses: Vec<(Ticket, M::Response)>, error: &Error) {
        self.outputs.responses.extend(responses.into_iter().map(|(ticket, _)| (ticket, Err(error.clone()))));
        let detail = "the request depended on a batch that the leader lost; nothing was written";
        self.reject_parked(&Error::new(ErrorCode::NotLeader, detail));
    }

    fn reject_parked(&mut self, error: &Error) {
        let tickets = self.machine.release_parked().into_iter();
        self.outputs.responses.extend(tickets.map(|ticket| (ticket, Err(error.clone()))));
    }

    /// Resolves the entry in flight, if possible, now that the entry at `applied` is committed.
    pub(super) fn resolve_in_flight(&mut self, now: u64, applied: Position) {
        // Terms never decrease along a log, so an entry of an earlier term cannot follow `applied`.
        let is_decided = |own: Position| own.index <= applied.index || own.term < applied.term;
        let Some(entry) = self.in_flight.take_if(|entry| is_decided(entry.position)) else { return };
        if entry.position == applied {
            self.commit_latency = now.saturating_sub(entry.proposed_at);
            self.outputs.commands += entry.responses.len() as u64;
            self.release(entry.responses);
        } else {
            let detail = "the leader changed before the write was committed; nothing was written";
            self.discard(entry.responses, &Error::new(ErrorCode::NotLeader, detail));
        }
    }

    /// Like [`Member::resolve_in_flight`] for a Raft snapshot, which does not reveal which entries it
    /// contains.
    pub(super) fn resolve_after_install(&mut self, now: u64, installed: Position) {
        if let Some(entry) = self.in_flight.take_if(|entry| entry.position.index <= installed.index) {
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
        let responses = std::mem::take(&mut self.outputs.responses).into_iter();
        responses.filter_map(|(ticket, response)| Some((ticket, response.err()?))).collect()
    }
}
