//! A fair queue for requests waiting to be evaluated. No I/O.
//!
//! Requests wait in one of four *lanes*, and each lane gives its flows equal shares of evaluation time (Goyal et
//! al., "Start-time fair queueing", 1996). A small request starts in the light lane, where it is evaluated with
//! [`Effort::Light`]. If that is not enough, or if the request is large, it waits in the heavy lane. A batch drains
//! the lanes in priority order, except that a lane that contributed no request to the previous batch goes first.
//! Expensive requests therefore delay a cheap one by about two entries, however many of them are queued.
//!
//! A request that exceeds [`Effort::Heavy`] moves to the long lane, whose requests take turns with batches.
//!
//! The lanes only decide the order. [`Accounts`] decide how much time each application gets across all of them, and the
//! requests of an overdrawn account stay in the queue.

use super::accounts::Accounts;
use crate::access::Tenant;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::limits::{full_share, is_within_share};
use crate::replica::machine::{Account, Callers, Effort, Evaluator, RequestClass, StateMachine, Ticket};
use crate::system::scale_to_memory;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// How many requests may wait for one thing. After a failover, all clients of a group arrive at once, so this
/// only backs up the limits on memory and connections.
pub const MAX_WAITING_REQUESTS: usize = 256 << 10;

/// The capacity of the queue. A tenant may use its [share](is_within_share) of each lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueLimits {
    /// Larger requests go straight to the heavy lane.
    pub small_request_bytes: usize,
    /// Larger requests go straight to the long lane.
    pub heavy_request_bytes: usize,
    /// The maximum number of requests in each lane.
    pub max_requests: usize,
    /// The maximum size of the requests in the light lane.
    pub max_light_bytes: usize,
    /// The maximum size of the requests in each of the other lanes.
    pub max_heavy_bytes: usize,
    /// The maximum number of requests that one batch evaluates.
    pub max_batch_requests: usize,
}

impl Default for QueueLimits {
    fn default() -> QueueLimits {
        QueueLimits {
            small_request_bytes: 64 << 10,
            heavy_request_bytes: 10 << 20,
            max_requests: MAX_WAITING_REQUESTS,
            max_light_bytes: scale_to_memory(64 << 20),
            max_heavy_bytes: scale_to_memory(128 << 20),
            max_batch_requests: 4096,
        }
    }
}

/// The lanes, in priority order.
const INTERNAL: usize = 0;
const LIGHT: usize = 1;
const HEAVY: usize = 2;
const LONG: usize = 3;

/// A request in a batch pays for at most this many microseconds of evaluation. Its budget is lower, so the
/// rest was a stall.
const MAX_BATCH_CHARGE_US: u64 = 200_000;

/// The requests of a lane that are served in the order of their arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FlowId {
    tenant: Tenant,
    account: Option<Account>,
    runs_code: bool,
}

impl FlowId {
    fn of(class: &RequestClass) -> FlowId {
        FlowId { tenant: class.tenant, account: class.account, runs_code: class.runs_code }
    }
}

/// A request waiting to be evaluated. Times are in milliseconds of the monotonic clock.
pub struct Queued<R> {
    /// `None` for background work, which has no caller.
    pub ticket: Option<Ticket>,
    /// Shared with the caller, which may have to submit it elsewhere.
    pub request: Arc<R>,
    pub class: RequestClass,
    pub arrival: u64,
    pub deadline: u64,
    /// The microseconds that were spent on attempts with too little [`Effort`].
    pub abandoned_us: u64,
}

impl<R> Queued<R> {
    fn leave(&self, accounts: &mut Accounts) {
        if let Some(account) = self.class.account {
            accounts.dequeue(account, self.ticket.is_some());
        }
    }

    /// Evaluates the request like [`Evaluator::evaluate_or_park`], and tells its response about the earlier attempts.
    pub fn evaluate<M: StateMachine<Request = R>>(
        &self,
        batch: &mut impl Evaluator<M>,
        effort: Effort,
        callers: &mut Callers<'_, M::Response>,
    ) -> bool {
        let earlier = callers.responses.len();
        let is_evaluated = batch.evaluate_or_park(self.ticket, &self.request, effort, callers);
        if self.abandoned_us > 0
            && let Some((_, response)) =
                callers.responses[earlier..].iter_mut().find(|(ticket, _)| Some(*ticket) == self.ticket)
        {
            M::add_abandoned_time(response, self.abandoned_us);
        }
        is_evaluated
    }
}

/// Decides which requests are no longer worth evaluating.
pub struct Cutoff<'a> {
    pub now: u64,
    /// The member's current term.
    pub term: u64,
    /// How long a commit is expected to take.
    pub margin: u64,
    /// Earlier deadlines are extended to this time.
    pub min_deadline: u64,
    pub is_cancelled: &'a dyn Fn(Ticket) -> bool,
}

impl Cutoff<'_> {
    /// Returns why `queued` must not be evaluated, if it names another term, is cancelled or is too close to
    /// its deadline. The margin is capped at half of the request's own timeout. Otherwise one slow commit
    /// could reject all later requests, and no commit would ever correct the estimate.
    fn rejection<R>(&self, queued: &Queued<R>) -> Option<Error> {
        if queued.class.term.is_some_and(|term| term != self.term) {
            let detail = "the leader changed after an earlier request of the connection";
            return Some(Error::new(ErrorCode::NotLeader, detail).outcome(ErrorOutcome::NothingWritten));
        }
        let margin = self.margin.min(queued.deadline.saturating_sub(queued.arrival) / 2);
        let is_late = queued.deadline.max(self.min_deadline).saturating_sub(self.now) <= margin;
        (is_late || queued.ticket.is_some_and(self.is_cancelled)).then(deadline_exceeded)
    }
}

struct Flow<R> {
    requests: VecDeque<Queued<R>>,
    bytes: usize,
    /// The virtual time at which this flow's next request starts.
    start: u64,
}

struct Lane<R> {
    /// An empty flow is kept until virtual time reaches its start. Otherwise a flow could shed the time that it has
    /// used by letting its requests expire.
    flows: BTreeMap<FlowId, Flow<R>>,
    /// The virtual start time of the last request served, in microseconds of evaluation time. New flows start here.
    virtual_time: u64,
    len: usize,
    bytes: usize,
    max_bytes: usize,
    is_long: bool,
    /// The number of consecutive batches that took nothing from this lane although it was not empty.
    skipped: u32,
}

impl<R> Lane<R> {
    fn new(max_bytes: usize) -> Lane<R> {
        Lane {
            flows: BTreeMap::new(),
            virtual_time: 0,
            len: 0,
            bytes: 0,
            max_bytes,
            is_long: false,
            skipped: 0,
        }
    }

    /// Whether a request fits. The first request of an empty lane may exceed its size limit.
    fn has_capacity(&self, class: &RequestClass, max_requests: usize) -> bool {
        let first = FlowId { tenant: class.tenant, account: None, runs_code: false };
        let flows = self.flows.range(first..).take_while(|(id, _)| id.tenant == class.tenant);
        let (len, bytes) =
            flows.fold((0, 0), |(len, bytes), (_, flow)| (len + flow.requests.len(), bytes + flow.bytes));
        // Such a request counts only as a full share, so that it does not keep other tenants out.
        let free_bytes = self.max_bytes.saturating_sub(self.bytes - self.overdraft());
        self.len == 0
            || is_within_share(class.tenant, len, 1, max_requests.saturating_sub(self.len))
                && is_within_share(class.tenant, bytes, class.bytes, free_bytes)
    }

    fn overdraft(&self) -> usize {
        let share = full_share(self.max_bytes);
        if self.bytes <= share {
            return 0;
        }
        let others = self.flows.iter().filter(|(id, _)| id.tenant != Tenant::ADMIN);
        others.map(|(_, flow)| flow.bytes.saturating_sub(share)).max().unwrap_or(0)
    }

    fn push(&mut self, queued: Queued<R>, accounts: &mut Accounts) {
        if let Some(account) = queued.class.account {
            accounts.enqueue(account, queued.arrival);
        }
        let empty = || Flow { requests: VecDeque::new(), bytes: 0, start: self.virtual_time };
        let flow = self.flows.entry(FlowId::of(&queued.class)).or_insert_with(empty);
        flow.start = flow.start.max(self.virtual_time);
        self.len += 1;
        self.bytes += queued.class.bytes;
        flow.bytes += queued.class.bytes;
        flow.requests.push_back(queued);
    }

    /// The flows that may be served now.
    fn ready_flows(&self, accounts: &Accounts) -> impl Iterator<Item = (&FlowId, &Flow<R>)> {
        self.flows.iter().filter(|(id, flow)| {
            !flow.requests.is_empty()
                && id.account.is_none_or(|account| !accounts.must_wait(account, self.is_long))
        })
    }

    fn is_ready(&self, accounts: &Accounts) -> bool {
        self.len > 0 && self.ready_flows(accounts).next().is_some()
    }

    /// Removes the next request, unless it is exclusive and `allow_exclusive` is false.
    fn pop(&mut self, allow_exclusive: bool, accounts: &mut Accounts) -> Option<Queued<R>> {
        let id = *self.ready_flows(accounts).min_by_key(|(_, flow)| flow.start)?.0;
        let flow = self.flows.get_mut(&id)?;
        if flow.requests.front()?.class.exclusive && !allow_exclusive {
            return None;
        }
        let queued = flow.requests.pop_front()?;
        flow.bytes -= queued.class.bytes;
        self.virtual_time = self.virtual_time.max(flow.start);
        self.len -= 1;
        self.bytes -= queued.class.bytes;
        queued.leave(accounts);
        Some(queued)
    }

    /// Charges a flow for the request that was removed last.
    fn charge(&mut self, id: FlowId, duration_us: u64) {
        if let Some(flow) = self.flows.get_mut(&id) {
            flow.start = self.virtual_time + duration_us.max(1);
        }
    }

    /// Forgets the empty flows that are not ahead of virtual time, and all of them if the lane is idle.
    fn forget_idle_flows(&mut self) {
        let is_busy = self.len > 0;
        self.flows.retain(|_, flow| !flow.requests.is_empty() || is_busy && flow.start > self.virtual_time);
    }

    fn retain(&mut self, accounts: &mut Accounts, keep: &mut impl FnMut(&Queued<R>) -> bool) {
        for Flow { requests, bytes, .. } in self.flows.values_mut() {
            requests.retain(|queued| {
                let is_kept = keep(queued);
                if !is_kept {
                    self.len -= 1;
                    self.bytes -= queued.class.bytes;
                    *bytes -= queued.class.bytes;
                    queued.leave(accounts);
                }
                is_kept
            });
        }
    }
}

/// The rejections and responses that are ready to be delivered.
type Responses<M> = Vec<(Ticket, Result<<M as StateMachine>::Response>)>;

pub struct FairQueue<M: StateMachine> {
    lanes: [Lane<M::Request>; 4],
    limits: QueueLimits,
    pub accounts: Accounts,
    /// Whether a long request has been evaluated since the last batch.
    is_turn_of_batch: bool,
}

impl<M: StateMachine> FairQueue<M> {
    pub fn new(limits: QueueLimits) -> FairQueue<M> {
        let mut lanes = [limits.max_heavy_bytes; 4].map(Lane::new);
        lanes[LIGHT].max_bytes = limits.max_light_bytes;
        lanes[LONG].is_long = true;
        FairQueue { lanes, limits, accounts: Accounts::default(), is_turn_of_batch: false }
    }

    pub fn len(&self) -> usize {
        self.lanes.iter().map(|lane| lane.len).sum()
    }

    #[cfg(feature = "internals")]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether [`FairQueue::fill`] or [`FairQueue::pop_long`] would find a request.
    pub fn is_ready(&self) -> bool {
        self.lanes.iter().any(|lane| lane.is_ready(&self.accounts))
    }

    /// Whether the long lane has a request, and the other lanes have none or have had their turn.
    pub fn is_turn_of_long(&self) -> bool {
        let is_ready = |lane: &Lane<M::Request>| lane.is_ready(&self.accounts);
        is_ready(&self.lanes[LONG]) && !(self.is_turn_of_batch && self.lanes[..LONG].iter().any(is_ready))
    }

    /// Removes the next request of the long lane, if it is its turn.
    pub fn pop_long(
        &mut self,
        cutoff: &Cutoff<'_>,
        rejected: &mut Responses<M>,
    ) -> Option<Queued<M::Request>> {
        if !self.is_turn_of_long() {
            return None;
        }
        loop {
            let queued = self.lanes[LONG].pop(true, &mut self.accounts)?;
            if let Some(error) = cutoff.rejection(&queued) {
                reject(rejected, queued.ticket, error);
                continue;
            }
            self.is_turn_of_batch = true;
            if let Some(account) = queued.class.account {
                self.accounts.begin_long(account);
            }
            return Some(queued);
        }
    }

    /// Accounts for the evaluation of the request that [`FairQueue::pop_long`] returned last. `price_us` is its
    /// [`Evaluator::price_us`].
    pub fn charge_long(&mut self, class: &RequestClass, started: u64, now: u64, price_us: u64) {
        self.lanes[LONG].charge(FlowId::of(class), 1000 * now.saturating_sub(started) + price_us);
        self.lanes[LONG].forget_idle_flows();
        self.accounts.end_long(started, price_us);
    }

    /// Queues a step of background work, unless its account already has one in the queue.
    pub fn push_background(&mut self, request: M::Request, now: u64) {
        let class = RequestClass { internal: true, ..M::classify(&request) };
        let flow = self.lanes[INTERNAL].flows.get(&FlowId::of(&class));
        if flow.is_some_and(|flow| flow.requests.iter().any(|queued| queued.ticket.is_none())) {
            return;
        }
        let request = Arc::new(request);
        let queued =
            Queued { ticket: None, request, class, arrival: now, deadline: u64::MAX, abandoned_us: 0 };
        self.push_to(INTERNAL, queued, &mut Vec::new());
    }

    /// Returns the number of queued requests that come from the cluster itself.
    pub fn internal_len(&self) -> usize {
        self.lanes[INTERNAL].len
    }

    /// Queues a request, or rejects it with `Overloaded`.
    pub fn push(&mut self, queued: Queued<M::Request>, rejected: &mut Responses<M>) {
        let is_small = queued.class.bytes + queued.class.repeated_bytes <= self.limits.small_request_bytes;
        let lane = match queued.class {
            RequestClass { internal: true, .. } => INTERNAL,
            RequestClass { exclusive: false, .. } if is_small => LIGHT,
            RequestClass { bytes, .. } if bytes <= self.limits.heavy_request_bytes => HEAVY,
            RequestClass { .. } => LONG,
        };
        self.push_to(lane, queued, rejected);
    }

    fn push_to(&mut self, lane: usize, queued: Queued<M::Request>, rejected: &mut Responses<M>) {
        let lane = &mut self.lanes[lane];
        if lane.has_capacity(&queued.class, self.limits.max_requests) {
            lane.push(queued, &mut self.accounts);
        } else if self.accounts.is_contended()
            && let Some(response) = M::throttled()
        {
            // The lane is full because its requests wait for their shares, which must cause no error.
            rejected.extend(queued.ticket.map(|ticket| (ticket, Ok(response))));
        } else {
            reject(rejected, queued.ticket, overloaded("writes are waiting for a quorum"));
        }
    }

    /// Rejects the requests that `cutoff` excludes. Without a quorum they would otherwise accumulate.
    pub fn expire(&mut self, cutoff: &Cutoff<'_>, rejected: &mut Responses<M>) {
        self.remove(|queued| cutoff.rejection(queued), rejected);
    }

    /// Rejects all requests.
    pub fn reject_all(&mut self, error: &Error, rejected: &mut Responses<M>) {
        self.remove(|_| Some(error.clone()), rejected);
    }

    fn remove(&mut self, reason: impl Fn(&Queued<M::Request>) -> Option<Error>, rejected: &mut Responses<M>) {
        for lane in &mut self.lanes {
            lane.retain(&mut self.accounts, &mut |queued| {
                reason(queued).map(|error| reject(rejected, queued.ticket, error)).is_none()
            });
        }
    }

    /// Evaluates requests until `batch` is full or the queue is empty. Returns their responses, or `None` if
    /// nothing was evaluated. `elapsed_us` returns the microseconds since `cutoff.now`.
    pub fn fill(
        &mut self,
        batch: &mut impl Evaluator<M>,
        cutoff: &Cutoff<'_>,
        elapsed_us: &dyn Fn() -> u64,
        rejected: &mut Responses<M>,
    ) -> Option<Vec<(Ticket, M::Response)>> {
        // The lane that has been skipped for the most batches goes first.
        let mut order = [INTERNAL, LIGHT, HEAVY];
        order.sort_by_key(|lane| Reverse(self.lanes[*lane].skipped));
        let responses = Vec::with_capacity(self.len().min(self.limits.max_batch_requests));
        let mut callers = Callers { now: cutoff.now, is_cancelled: cutoff.is_cancelled, responses };
        // The requests that a long transaction has unblocked come before those that arrived while it ran.
        let has_resumed =
            std::mem::take(&mut self.is_turn_of_batch) && self.resume_parked(batch, &mut callers);

        // Take requests from one lane after another until the batch closes.
        let mut attempts = 0;
        let mut is_empty = !has_resumed;
        let mut is_closed = has_resumed && batch.is_full();
        let mut finished_us = elapsed_us();
        let mut total_price_us = batch.price_us();
        for lane in order {
            let effort = if lane == LIGHT { Effort::Light } else { Effort::Heavy };
            let attempts_before = attempts;
            while !is_closed && let Some(mut queued) = self.lanes[lane].pop(is_empty, &mut self.accounts) {
                if let Some(error) = cutoff.rejection(&queued) {
                    reject(rejected, queued.ticket, error);
                    continue;
                }
                attempts += 1;
                is_closed = queued.class.exclusive || attempts >= self.limits.max_batch_requests;
                let is_evaluated = queued.evaluate(batch, effort, &mut callers);

                // Charge the request's flow and account, even if the evaluation was abandoned.
                let started_us = std::mem::replace(&mut finished_us, elapsed_us());
                let duration_us = finished_us.saturating_sub(started_us);
                let earlier_price_us = std::mem::replace(&mut total_price_us, batch.price_us());
                let cost_us =
                    duration_us.min(MAX_BATCH_CHARGE_US) + total_price_us.saturating_sub(earlier_price_us);
                self.lanes[lane].charge(FlowId::of(&queued.class), cost_us);
                if let Some(account) = queued.class.account {
                    self.accounts.charge(account, cost_us);
                }
                if is_evaluated {
                    is_empty = false;
                } else {
                    // It needs more effort than this lane allows, so it starts over in the next one.
                    queued.abandoned_us += duration_us;
                    self.push_to(if effort == Effort::Light { HEAVY } else { LONG }, queued, rejected);
                }
                is_closed |= batch.is_full() || self.accounts.ends_batch(finished_us + total_price_us);
            }
            let lane = &mut self.lanes[lane];
            lane.forget_idle_flows();
            lane.skipped = if attempts == attempts_before && lane.len > 0 { lane.skipped + 1 } else { 0 };
        }
        let has_woken = self.resume_parked(batch, &mut callers);
        if is_empty && !has_woken {
            return None;
        }
        Some(callers.responses)
    }

    /// Parked requests do not wait for their accounts, because they have waited in the queue before.
    fn resume_parked(
        &mut self,
        batch: &mut impl Evaluator<M>,
        callers: &mut Callers<'_, M::Response>,
    ) -> bool {
        let has_resumed = batch.resume_parked(callers);
        for (account, cost_us) in batch.take_parked_costs() {
            self.accounts.charge(account, cost_us.min(MAX_BATCH_CHARGE_US));
        }
        has_resumed
    }
}

fn reject<R>(rejected: &mut Vec<(Ticket, Result<R>)>, ticket: Option<Ticket>, error: Error) {
    rejected.extend(ticket.map(|ticket| (ticket, Err(error))));
}

fn deadline_exceeded() -> Error {
    let detail = "the deadline passed while the request was queued";
    Error::new(ErrorCode::DeadlineExceeded, detail).outcome(ErrorOutcome::NothingWritten)
}

/// The error for a full queue. `what` completes the phrase "too many".
pub fn overloaded(what: &str) -> Error {
    Error::new(ErrorCode::Overloaded, format!("too many {what}")).hint("retry later")
}

#[cfg(test)]
mod tests;
