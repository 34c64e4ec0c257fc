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
//! A slow request of a restricted caller is followed by a *cooldown*, during which the heavy and the long lane skip all
//! restricted callers.

use crate::access::Tenant;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::limits::is_within_share;
use crate::replica::machine::{Callers, Effort, Evaluator, RequestClass, StateMachine, Ticket};
use crate::system::scale_to_memory;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// How many requests may wait for one thing. After a failover, all clients of a group arrive at once, so this only backs up
/// the limits on memory and connections.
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

/// A restricted request that takes at least this many milliseconds is followed by a cooldown of half its duration.
const SLOW_REQUEST_MS: u64 = 50;

/// [`RequestClass::tenant`] and [`RequestClass::runs_code`].
type FlowId = (Tenant, bool);

fn flow_id(class: &RequestClass) -> FlowId {
    (class.tenant, class.runs_code)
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
    /// How long a commit is expected to take.
    pub margin: u64,
    /// Earlier deadlines are extended to this time.
    pub min_deadline: u64,
    pub is_cancelled: &'a dyn Fn(Ticket) -> bool,
}

impl Cutoff<'_> {
    /// Returns whether `queued` is cancelled or too close to its deadline. The margin is capped at half of the
    /// request's own timeout. Otherwise one slow commit could reject all later requests, and no commit would ever
    /// correct the estimate.
    fn excludes<R>(&self, queued: &Queued<R>) -> bool {
        let margin = self.margin.min(queued.deadline.saturating_sub(queued.arrival) / 2);
        queued.deadline.max(self.min_deadline).saturating_sub(self.now) <= margin
            || queued.ticket.is_some_and(self.is_cancelled)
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
    /// Whether the lane skips restricted callers.
    is_cooling_down: bool,
    len: usize,
    bytes: usize,
    max_bytes: usize,
    /// The number of consecutive batches that took nothing from this lane although it was not empty.
    skipped: u32,
}

impl<R> Lane<R> {
    fn new(max_bytes: usize) -> Lane<R> {
        Lane {
            flows: BTreeMap::new(),
            virtual_time: 0,
            is_cooling_down: false,
            len: 0,
            bytes: 0,
            max_bytes,
            skipped: 0,
        }
    }

    /// Whether a request fits. The first request of an empty lane may exceed its size limit.
    fn has_capacity(&self, class: &RequestClass, max_requests: usize) -> bool {
        let flows = self.flows.range((class.tenant, false)..=(class.tenant, true));
        let (len, bytes) =
            flows.fold((0, 0), |(len, bytes), (_, flow)| (len + flow.requests.len(), bytes + flow.bytes));
        let free_bytes = self.max_bytes.saturating_sub(self.bytes);
        self.len == 0
            || is_within_share(class.tenant, len, 1, max_requests.saturating_sub(self.len))
                && is_within_share(class.tenant, bytes, class.bytes, free_bytes)
    }

    fn push(&mut self, queued: Queued<R>) {
        let empty = || Flow { requests: VecDeque::new(), bytes: 0, start: self.virtual_time };
        let flow = self.flows.entry(flow_id(&queued.class)).or_insert_with(empty);
        flow.start = flow.start.max(self.virtual_time);
        self.len += 1;
        self.bytes += queued.class.bytes;
        flow.bytes += queued.class.bytes;
        flow.requests.push_back(queued);
    }

    /// The flows that may be served now.
    fn ready_flows(&self) -> impl Iterator<Item = (&FlowId, &Flow<R>)> {
        let is_ready = |next: &Queued<R>| !self.is_cooling_down || !next.class.restricted;
        self.flows.iter().filter(move |(_, flow)| flow.requests.front().is_some_and(is_ready))
    }

    /// Removes the next request, unless it is exclusive and `allow_exclusive` is false.
    fn pop(&mut self, allow_exclusive: bool) -> Option<Queued<R>> {
        let id = *self.ready_flows().min_by_key(|(_, flow)| flow.start)?.0;
        let flow = self.flows.get_mut(&id)?;
        if flow.requests.front()?.class.exclusive && !allow_exclusive {
            return None;
        }
        let queued = flow.requests.pop_front()?;
        flow.bytes -= queued.class.bytes;
        self.virtual_time = self.virtual_time.max(flow.start);
        self.len -= 1;
        self.bytes -= queued.class.bytes;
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

    fn retain(&mut self, keep: &mut impl FnMut(&Queued<R>) -> bool) {
        for Flow { requests, bytes, .. } in self.flows.values_mut() {
            requests.retain(|queued| {
                let is_kept = keep(queued);
                if !is_kept {
                    self.len -= 1;
                    self.bytes -= queued.class.bytes;
                    *bytes -= queued.class.bytes;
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
    cooldown_until: u64,
    /// Whether a long request has been evaluated since the last batch.
    is_turn_of_batch: bool,
}

impl<M: StateMachine> FairQueue<M> {
    pub fn new(limits: QueueLimits) -> FairQueue<M> {
        let mut lanes = [limits.max_heavy_bytes; 4].map(Lane::new);
        lanes[LIGHT].max_bytes = limits.max_light_bytes;
        FairQueue { lanes, limits, cooldown_until: 0, is_turn_of_batch: false }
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
        self.lanes.iter().any(|lane| lane.ready_flows().next().is_some())
    }

    /// Ends the cooldown if it has elapsed.
    pub fn end_cooldown_if_due(&mut self, now: u64) {
        for lane in &mut self.lanes[HEAVY..] {
            lane.is_cooling_down = now < self.cooldown_until;
        }
    }

    fn cool_down_if_slow(&mut self, class: &RequestClass, now: u64, duration_ms: u64) {
        if class.restricted && duration_ms >= SLOW_REQUEST_MS {
            self.cooldown_until = now + duration_ms / 2;
            self.end_cooldown_if_due(now);
        }
    }

    /// Whether the long lane has a request, and the other lanes have none or have had their turn.
    pub fn is_turn_of_long(&self) -> bool {
        let is_ready = |lane: &Lane<M::Request>| lane.ready_flows().next().is_some();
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
            let queued = self.lanes[LONG].pop(true)?;
            if !cutoff.excludes(&queued) {
                self.is_turn_of_batch = true;
                return Some(queued);
            }
            reject(rejected, queued.ticket, deadline_exceeded());
        }
    }

    /// Accounts for the evaluation of the request that [`FairQueue::pop_long`] returned last.
    pub fn charge_long(&mut self, class: &RequestClass, started: u64, now: u64) {
        let duration_ms = now.saturating_sub(started);
        self.lanes[LONG].charge(flow_id(class), 1000 * duration_ms);
        self.lanes[LONG].forget_idle_flows();
        self.cool_down_if_slow(class, now, duration_ms);
    }

    /// Whether background work is already queued.
    pub fn has_background_work(&self) -> bool {
        let mut requests = self.lanes[INTERNAL].flows.values().flat_map(|flow| &flow.requests);
        requests.any(|queued| queued.ticket.is_none())
    }

    /// Queues a request, or rejects it with `Overloaded`.
    pub fn push(&mut self, queued: Queued<M::Request>, rejected: &mut Responses<M>) {
        let lane = match queued.class {
            RequestClass { internal: true, .. } => INTERNAL,
            RequestClass { exclusive: false, bytes, .. } if bytes <= self.limits.small_request_bytes => LIGHT,
            RequestClass { bytes, .. } if bytes <= self.limits.heavy_request_bytes => HEAVY,
            RequestClass { .. } => LONG,
        };
        self.push_to(lane, queued, rejected);
    }

    fn push_to(&mut self, lane: usize, queued: Queued<M::Request>, rejected: &mut Responses<M>) {
        let lane = &mut self.lanes[lane];
        if lane.has_capacity(&queued.class, self.limits.max_requests) {
            lane.push(queued);
        } else {
            reject(rejected, queued.ticket, overloaded("writes are waiting for a quorum"));
        }
    }

    /// Rejects the requests that `cutoff` excludes. Without a quorum they would otherwise accumulate.
    pub fn expire(&mut self, cutoff: &Cutoff<'_>, rejected: &mut Responses<M>) {
        self.remove(|queued| cutoff.excludes(queued).then(deadline_exceeded), rejected);
    }

    /// Rejects all requests.
    pub fn reject_all(&mut self, error: &Error, rejected: &mut Responses<M>) {
        self.remove(|_| Some(error.clone()), rejected);
    }

    fn remove(&mut self, reason: impl Fn(&Queued<M::Request>) -> Option<Error>, rejected: &mut Responses<M>) {
        for lane in &mut self.lanes {
            lane.retain(&mut |queued| {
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
        let has_resumed = std::mem::take(&mut self.is_turn_of_batch) && batch.resume_parked(&mut callers);

        // Take requests from one lane after another until the batch closes.
        let mut attempts = 0;
        let mut is_empty = !has_resumed;
        let mut is_closed = has_resumed && batch.is_full();
        let mut finished_us = elapsed_us();
        for lane in order {
            let effort = if lane == LIGHT { Effort::Light } else { Effort::Heavy };
            let attempts_before = attempts;
            while !is_closed && let Some(mut queued) = self.lanes[lane].pop(is_empty) {
                if cutoff.excludes(&queued) {
                    reject(rejected, queued.ticket, deadline_exceeded());
                    continue;
                }
                attempts += 1;
                is_closed = queued.class.exclusive || attempts >= self.limits.max_batch_requests;
                let is_evaluated = queued.evaluate(batch, effort, &mut callers);
                // Charge the time to the request's flow, even if the evaluation was abandoned.
                let started_us = std::mem::replace(&mut finished_us, elapsed_us());
                let id = flow_id(&queued.class);
                let duration_us = finished_us.saturating_sub(started_us);
                self.lanes[lane].charge(id, duration_us);
                if lane == HEAVY {
                    self.cool_down_if_slow(
                        &queued.class,
                        cutoff.now + finished_us / 1000,
                        duration_us / 1000,
                    );
                }
                if is_evaluated {
                    is_empty = false;
                } else {
                    // It needs more effort than this lane allows, so it starts over in the next one.
                    queued.abandoned_us += duration_us;
                    self.push_to(if effort == Effort::Light { HEAVY } else { LONG }, queued, rejected);
                }
                is_closed |= batch.is_full();
            }
            let lane = &mut self.lanes[lane];
            lane.forget_idle_flows();
            lane.skipped = if attempts == attempts_before && lane.len > 0 { lane.skipped + 1 } else { 0 };
        }
        let has_woken = batch.resume_parked(&mut callers);
        if is_empty && !has_woken {
            return None;
        }
        Some(callers.responses)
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
mod tests {
    use super::*;
    use crate::replica::machine::Proposal;
    use crate::replica::test_machine::{Reply, Request, TestMachine, put};

    /// A batch with capacity for a number of cheap requests. A deletion is expensive and fills it.
    struct Budget(usize);

    impl Evaluator<TestMachine> for Budget {
        fn evaluate(&mut self, request: &Request, effort: Effort) -> Option<Reply> {
            self.0 = match (request, effort) {
                (Request::Delete(_), Effort::Light) => return None,
                (Request::Delete(_), Effort::Heavy) => 0,
                _ => self.0 - 1,
            };
            Some(Reply::Absent)
        }

        fn is_full(&self) -> bool {
            self.0 == 0
        }

        fn finish(self) -> Result<Proposal> {
            Ok(Proposal::default())
        }
    }

    type Queue = FairQueue<TestMachine>;

    /// Returns whether the request was accepted.
    fn push(queue: &mut Queue, ticket: Ticket, request: Request, class: RequestClass) -> bool {
        let mut rejected = Vec::new();
        queue.push(
            Queued {
                ticket: Some(ticket),
                request: request.into(),
                class,
                arrival: 0,
                deadline: 1000,
                abandoned_us: 0,
            },
            &mut rejected,
        );
        rejected.is_empty()
    }

    fn next_batch(queue: &mut Queue, capacity: usize) -> Vec<Ticket> {
        // Newly queued requests must not be rejected, even though the margin exceeds their timeouts.
        let cutoff = Cutoff { now: 0, margin: 5000, min_deadline: 0, is_cancelled: &|_| false };
        let responses = queue.fill(&mut Budget(capacity), &cutoff, &|| 0, &mut Vec::new());
        responses.into_iter().flatten().map(|(ticket, _)| ticket).collect()
    }

    fn flow(flow: u64) -> RequestClass {
        RequestClass { tenant: Tenant(flow), ..RequestClass::default() }
    }

    #[test]
    fn flows_take_turns_across_batches() {
        let mut queue = Queue::new(QueueLimits::default());
        for ticket in [10, 11, 12, 13, 20, 21, 30] {
            push(&mut queue, ticket, put("A"), flow(ticket / 10));
        }
        assert_eq!(next_batch(&mut queue, 2), [10, 20]);
        assert_eq!(next_batch(&mut queue, 9), [30, 11, 21, 12, 13]);
    }

    /// Evaluates one request, which takes `duration_us`.
    fn next_request(queue: &mut Queue, now: u64, duration_us: u64) -> Option<Ticket> {
        let cutoff = Cutoff { now, margin: 0, min_deadline: 0, is_cancelled: &|_| false };
        let elapsed = std::cell::Cell::new(0);
        queue.end_cooldown_if_due(now);
        let responses =
            queue.fill(&mut Budget(1), &cutoff, &|| elapsed.replace(duration_us), &mut Vec::new());
        responses.map(|responses| responses[0].0)
    }

    #[test]
    fn flows_get_equal_time_rather_than_equal_turns() {
        let mut queue = Queue::new(QueueLimits::default());
        for ticket in [10, 11, 20, 21, 22, 23] {
            push(&mut queue, ticket, put("A"), flow(ticket / 10));
        }
        let order = [1000, 400, 400, 400, 1, 1].map(|duration_us| next_request(&mut queue, 0, duration_us));
        assert_eq!(order, [10, 20, 21, 22, 11, 23].map(Some));
    }

    #[test]
    fn flow_whose_requests_expire_is_still_charged_for_its_time() {
        let mut queue = Queue::new(QueueLimits::default());
        for ticket in [10, 11, 20] {
            push(&mut queue, ticket, put("A"), flow(ticket / 10));
        }
        assert_eq!(next_request(&mut queue, 0, 1000), Some(10));
        queue.expire(
            &Cutoff { now: 0, margin: 0, min_deadline: 0, is_cancelled: &|ticket| ticket == 11 },
            &mut Vec::new(),
        );
        push(&mut queue, 12, put("A"), flow(1));
        assert_eq!(next_request(&mut queue, 0, 1), Some(20));
    }

    #[test]
    fn restricted_client_code_is_paused_after_a_slow_request() {
        let mut queue = Queue::new(QueueLimits::default());
        let heavy = |id, runs_code| RequestClass { bytes: 1 << 20, runs_code, restricted: true, ..flow(id) };
        for ticket in [10, 11, 20] {
            push(&mut queue, ticket, put("A"), heavy(ticket / 10, true));
        }
        assert_eq!(next_request(&mut queue, 0, 500_000), Some(10));
        assert!(!queue.is_ready());
        push(&mut queue, 30, put("A"), RequestClass { restricted: false, ..heavy(3, true) });
        let order = [500, 749, 750, 750].map(|now| next_request(&mut queue, now, 1));
        assert_eq!(order, [Some(30), None, Some(20), Some(11)]);
    }

    #[test]
    fn cheap_and_expensive_requests_do_not_starve_each_other() {
        let mut queue = Queue::new(QueueLimits::default());
        for ticket in 100..200 {
            push(&mut queue, ticket, Request::Delete("A".into()), flow(0));
        }
        push(&mut queue, 0, put("A"), flow(0));
        assert_eq!(next_batch(&mut queue, 2), [0, 100]);
        for ticket in 1..10 {
            push(&mut queue, ticket, put("A"), flow(0));
        }
        let batches = [(); 4].map(|()| next_batch(&mut queue, 2));
        assert_eq!(batches, [vec![1, 2], vec![101], vec![3, 4], vec![102]]);
    }

    #[test]
    fn exclusive_requests_run_alone_and_alternate_with_clients() {
        let mut queue = Queue::new(QueueLimits::default());
        let exclusive = RequestClass { exclusive: true, ..flow(0) };
        push(&mut queue, 1, put("A"), flow(0));
        push(&mut queue, 2, Request::Clear, exclusive);
        for ticket in [3, 4] {
            push(&mut queue, ticket, put("A"), RequestClass { internal: true, ..exclusive });
        }
        assert_eq!([(); 4].map(|()| next_batch(&mut queue, 9)), [[3], [1], [2], [4]]);
    }

    #[test]
    fn large_requests_of_one_flow_do_not_crowd_out_others() {
        let mut queue = Queue::new(QueueLimits { max_heavy_bytes: 4 << 20, ..QueueLimits::default() });
        let mut accepts = |id, bytes| push(&mut queue, 1, put("A"), RequestClass { bytes, ..flow(id) });
        assert_eq!([1, 1, 1, 1, 0, 0].map(|id| accepts(id, 1 << 20)), [true, true, true, false, true, false]);
        assert!(accepts(1, 100));
    }
}
