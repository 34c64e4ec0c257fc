//! The routing and retry policy, as a state machine without I/O.
//!
//! A [`Dispatcher`] executes one pipeline of transactions. It works in *rounds*: it takes the next unfinished
//! transactions for as long as they belong to one group, and sends that *portion* as one *attempt*. A group executes a
//! prefix of its portion, so the transactions take effect in their order, however often they are retried or
//! redirected. Only a [read that spans groups](spread_read) has several attempts in a round, one for each group.
//!
//! | An attempt ends with | The dispatcher |
//! |---|---|
//! | results | continues after them, and restarts the timeout |
//! | [`Stop::NotOwner`] | follows the redirect, or waits for newer routes |
//! | [`Stop::Retry`], or there is no leader | backs off and retries until the timeout |
//! | [`Stop::Throttled`] | backs off, and restarts the timeout |
//! | [`Stop::Blocked`] | sends the blocking command again, until its own timeout |
//! | not sent, not the leader, node failure | tries the next member |
//! | a full queue at the leader | backs off and retries for most of the timeout |
//! | an `Overloaded` error that is final | also fails the later transactions for that group |
//! | no reply | repeats the reads, or *resolves* an attempt that has writes |
//!
//! To resolve an attempt is to ask its group for its [receipt](crate::kv::receipts). Nothing else is sent until that
//! has arrived. If it never does, the outcome of the writes is unknown, and the node keeps a [doubt](doubts).

pub(super) mod doubts;
pub(super) mod lane;
pub(super) mod routes;
pub(super) mod sessions;
mod spread_read;
mod wait;

use self::doubts::{Claim, Gate};
use self::lane::{Choice, Lane};
use self::sessions::PooledSession;
use self::spread_read::{MAX_SHARE_KEYS, SpreadRead, Step};
use self::wait::{OUTAGE_BACKOFF, WaitState};
use super::errors::{cross_slot, moved, no_leader, unexpected_reply};
use crate::access::Caller;
use crate::api::slots::SlotTable;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::kv::receipts::{ReceiptId, decode_results};
use crate::kv::{Command, Outcome, Request, Response, SharedSources, Stop, Transaction};
use routes::{Routes, address_of};
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The time allowed for a reply to reach the sender. The serving node's deadline is this much earlier than the
/// sender's, and a request with less time left is not forwarded.
pub const REPLY_MARGIN: Duration = Duration::from_millis(300);
/// A group is not blamed for missing a shorter deadline, which does not even allow for an election.
const MIN_FAIR_TIMEOUT: Duration = Duration::from_secs(2);

/// Bounds the work of one round. A single transaction may exceed the byte limits.
#[derive(Debug, Clone, Copy)]
pub struct PortionLimits {
    /// Maximum number of transactions.
    pub transactions: usize,
    /// Maximum total size of the transactions.
    pub request_bytes: usize,
    /// Target size of the replies of one attempt, and of one delivery.
    pub reply_bytes: usize,
}

impl Default for PortionLimits {
    fn default() -> PortionLimits {
        PortionLimits { transactions: 1024, request_bytes: 1 << 20, reply_bytes: 1 << 20 }
    }
}

/// The settings of a [`Dispatcher`].
#[derive(Debug, Clone, Copy)]
pub struct DispatchOptions {
    /// How long the pipeline may go without finishing a transaction.
    pub timeout: Duration,
    /// Whether any member may serve the reads.
    pub stale: bool,
    /// Sends everything to this group, instead of routing by key.
    pub group: Option<u32>,
    /// The size of a round.
    pub limits: PortionLimits,
    /// Maximum total size of the replies of a transaction that spans groups. Each group limits only its own share.
    pub gathered_bytes: usize,
}

impl DispatchOptions {
    /// Returns the options for linearizable requests that are routed by key.
    pub fn new(timeout: Duration) -> DispatchOptions {
        DispatchOptions {
            timeout,
            stale: false,
            group: None,
            limits: PortionLimits::default(),
            gathered_bytes: usize::MAX,
        }
    }
}

/// What the driver of a [`Dispatcher`] must do next.
#[derive(Debug)]
pub enum Action {
    /// Perform these attempts concurrently, and report each with [`Dispatcher::complete`].
    Send(SmallVec<Attempt, 1>),
    /// Attempts are still outstanding.
    Wait,
    /// Poll again after this time.
    Sleep(Duration),
    /// The results of the next transactions, in order.
    Deliver(Vec<Result<Outcome>>),
    /// All results have been delivered.
    Done,
}

/// Identifies an [`Attempt`] within its round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct AttemptId(usize);

/// The member that receives an [`Attempt`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// This node's replica.
    Local,
    /// The worker with this index.
    Remote(u32),
}

/// One request to one member of a group.
#[derive(Debug)]
pub struct Attempt {
    /// The argument for [`Dispatcher::complete`].
    pub id: AttemptId,
    /// The group that the member must belong to.
    pub group: u32,
    /// The member.
    pub destination: Destination,
    /// The transactions to execute.
    pub request: Request,
    /// Whether a member that is not the leader should relay the request to the leader.
    pub relay: bool,
    /// How long to wait before reporting [`AttemptResult::NoReply`].
    pub timeout: Duration,
    /// The same while the member shows no sign of life.
    pub max_silence: Duration,
}

/// How an [`Attempt`] ended.
#[derive(Debug)]
pub enum AttemptResult {
    /// The group executed a prefix of the transactions.
    Executed {
        /// The group's response.
        response: Response,
        /// The member that executed the request, if it was relayed.
        leader: Option<u32>,
    },
    /// The member is not the leader and did not execute the request.
    NotLeader {
        /// The leader according to that member.
        leader: Option<u32>,
    },
    /// The member reported an error. Nothing was written, unless the code is `UnknownOutcome`.
    Failed(Error),
    /// The request never left this node.
    NotSent(Error),
    /// The request may have been executed.
    NoReply(Error),
}

/// A transaction, or a share of the [`SpreadRead`].
#[derive(Debug)]
struct Part {
    /// The position of the transaction in the pipeline.
    position: usize,
    transaction: Transaction,
    /// For a share, the indices of its keys.
    key_indices: Vec<usize>,
    /// The group and the receipt of an attempt that may have executed this part, but received no reply.
    unresolved: Option<(u32, ReceiptId)>,
    is_finished: bool,
}

impl Part {
    fn new(position: usize, transaction: Transaction) -> Part {
        Part { position, transaction, key_indices: Vec::new(), unresolved: None, is_finished: false }
    }

    fn is_share(&self) -> bool {
        !self.key_indices.is_empty()
    }
}

/// The result of one transaction, until it is delivered.
#[derive(Debug)]
enum ResultState {
    Pending,
    Ready { result: Result<Outcome>, bytes: usize },
}

/// The location of a part's keys.
#[derive(PartialEq, Eq)]
enum Placement {
    Group(u32),
    Spanning,
    Unowned,
}

/// The parts that a round assigns to one group, as indices into [`Dispatcher::parts`].
type Portion = SmallVec<usize, 4>;

/// The groups of a round, each with its portion.
type Portions = SmallVec<(u32, Portion), 1>;

fn add_to_portion(portions: &mut Portions, group: u32, index: usize) {
    match portions.iter_mut().find(|(other, _)| *other == group) {
        Some((_, portion)) => portion.push(index),
        None => portions.push((group, Portion::from([index]))),
    }
}

/// An attempt of the current round.
#[derive(Debug)]
struct InFlight {
    group: u32,
    destination: Destination,
    relay: bool,
    portion: Portion,
    purpose: Purpose,
    result: Option<AttemptResult>,
}

/// What an attempt does with its portion, which says what to do if it gets no reply.
#[derive(Debug)]
enum Purpose {
    Read,
    /// It has no receipt if it goes to this node's own replica, which reports the outcome if anyone can.
    Write(Option<ReceiptId>),
    Resolve,
    /// It resolves the doubts of the node instead, and leaves its portion to a later attempt.
    Settle(Claim),
}

/// Decides where and when the transactions of a pipeline are sent. See the module documentation.
#[derive(Debug)]
pub struct Dispatcher {
    caller: Caller,
    options: DispatchOptions,
    /// In pipeline order. Finished parts are removed from the front between rounds.
    parts: VecDeque<Part>,
    /// One entry for each transaction from position `delivered` on.
    results: VecDeque<ResultState>,
    delivered: usize,
    buffered_bytes: usize,
    round: SmallVec<InFlight, 1>,
    lanes: SmallVec<Lane, 1>,
    /// New owners of slots, as reported by their previous owners since the view last changed.
    redirects: SlotTable,
    view_version: (u64, u64),
    /// Cleared when a transaction finishes and set again by the next round, so that the time the caller spends
    /// between polls does not count toward the timeout.
    deadline: Option<Duration>,
    lag_ms: Option<u64>,
    needs_route_refresh: bool,
    /// See [`Dispatcher::take_group_failures`].
    group_failures: Vec<(u32, Error)>,
    /// Set for a blocking command.
    waiting: Option<WaitState>,
    /// Held from the first attempt that needs a receipt until the last result is ready.
    session: Option<PooledSession>,
    /// Set while the first unfinished transaction is a read that spans groups.
    spread_read: Option<Box<SpreadRead>>,
    /// The requests with unknown outcomes that the node's doubts have yet to get, each with its group.
    new_doubts: Vec<(u32, ReceiptId)>,
    /// An [attempt](Transaction::attempt) that has found nothing, and the transactions behind it. They get no results.
    pub(super) held_back: Vec<Transaction>,
}

impl Dispatcher {
    /// Creates a dispatcher that executes `transactions` in order on behalf of `caller`.
    pub fn new(caller: Caller, transactions: Vec<Transaction>, options: DispatchOptions) -> Dispatcher {
        let parts = transactions.into_iter().enumerate();
        let parts: VecDeque<_> =
            parts.map(|(position, transaction)| Part::new(position, transaction)).collect();
        Dispatcher {
            caller,
            options,
            results: parts.iter().map(|_| ResultState::Pending).collect(),
            parts,
            delivered: 0,
            buffered_bytes: 0,
            round: SmallVec::new(),
            lanes: SmallVec::new(),
            redirects: SlotTable::default(),
            view_version: (0, 0),
            deadline: None,
            lag_ms: Some(0),
            needs_route_refresh: false,
            group_failures: Vec::new(),
            waiting: None,
            session: None,
            spread_read: None,
            new_doubts: Vec::new(),
            held_back: Vec::new(),
        }
    }

    /// Returns the next action. `now` is measured from any origin, which must be the same for all dispatchers
    /// that share [`Routes::hints`].
    pub fn poll(&mut self, now: Duration, routes: &Routes<'_>) -> Action {
        if self.round.iter().any(|attempt| attempt.result.is_none()) {
            return Action::Wait;
        }
        self.settle_round(now, routes);
        loop {
            while self.parts.front().is_some_and(|part| part.is_finished) {
                self.parts.pop_front();
            }
            for (group, id) in self.new_doubts.drain(..) {
                routes.doubts.record(group, &self.caller, id);
            }
            while self.spread_read.is_some() && !self.parts.front().is_some_and(Part::is_share) {
                self.advance_spread_read(now, routes);
            }
            if self.parts.is_empty() {
                self.session = None;
            }
            if matches!(self.results.front(), Some(ResultState::Ready { .. })) {
                return Action::Deliver(self.take_ready());
            }
            if self.parts.is_empty() {
                return Action::Done;
            }
            if let Some(action) = self.plan_round(now, routes) {
                return action;
            }
        }
    }

    /// Records how an attempt of the last [`Action::Send`] ended. It takes effect in the next poll.
    pub fn complete(&mut self, attempt: AttemptId, result: AttemptResult) {
        if let Some(attempt) = self.round.get_mut(attempt.0) {
            attempt.result = Some(result);
        }
    }

    /// Takes over from an attempt that the driver made on its own: it sent all transactions to this node's replica of
    /// `group`, with `remaining` of the timeout left. Must be called before the first poll.
    pub(super) fn resume_after(
        &mut self,
        group: u32,
        result: AttemptResult,
        (now, remaining): (Duration, Duration),
        routes: &Routes<'_>,
    ) {
        let is_read_only = self.parts.iter().all(|part| part.transaction.is_read_only());
        self.round.push(InFlight {
            group,
            destination: Destination::Local,
            relay: false,
            portion: (0..self.parts.len()).collect(),
            purpose: if is_read_only { Purpose::Read } else { Purpose::Write(None) },
            result: Some(result),
        });
        self.deadline = Some(now + remaining);
        self.view_version = routes.view.version();
        self.settle_round(now, routes);
    }

    /// Gives the remaining transactions the full timeout again.
    pub(super) fn restart_timeout(&mut self, now: Duration) {
        // A blocking command may have a later deadline already.
        self.deadline = self.deadline.max(Some(now + self.options.timeout));
    }

    /// Returns whether the view has turned out to be stale since the last call.
    pub fn take_needs_route_refresh(&mut self) -> bool {
        std::mem::take(&mut self.needs_route_refresh)
    }

    /// Returns the groups that have not served a transaction since the last call, each with the error.
    pub(super) fn take_group_failures(&mut self) -> Vec<(u32, Error)> {
        std::mem::take(&mut self.group_failures)
    }

    pub(super) fn timeout(&self) -> Duration {
        self.options.timeout
    }

    /// Records that `group` has failed a transaction with `error`, unless the caller may have brought that about.
    fn blame(&mut self, group: u32, error: &Error) {
        if self.options.timeout >= MIN_FAIR_TIMEOUT {
            self.group_failures.push((group, error.clone()));
        }
    }

    /// Returns the largest lag of the replicas that served stale reads, or `None` if it is unknown.
    pub fn lag_ms(&self) -> Option<u64> {
        self.lag_ms
    }

    /// Returns the size of the replies that have not been delivered.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffered_bytes + self.spread_read.as_ref().map_or(0, |read| read.bytes())
    }

    /// Returns the size of the transactions that remain.
    pub(super) fn request_bytes(&self) -> usize {
        let mut sources = SharedSources::default();
        self.parts.iter().map(|part| sources.size_of(&part.transaction)).sum()
    }

    /// Returns whether all results have been delivered.
    pub(super) fn is_done(&self) -> bool {
        self.results.is_empty()
    }

    /// Fails the unfinished transactions that `check` rejects. Must not be called while attempts are
    /// outstanding.
    pub(super) fn reject(&mut self, mut check: impl FnMut(&Transaction) -> Result<()>) {
        for index in 0..self.parts.len() {
            if !self.parts[index].is_finished
                && let Err(error) = check(&self.parts[index].transaction)
            {
                self.finish(index, Err(error));
            }
        }
    }

    /// Fails all transactions that the completed attempts have not finished.
    pub(super) fn abort(&mut self, now: Duration, routes: &Routes<'_>, error: &Error) {
        self.settle_round(now, routes);
        self.reject(|_| Err(error.clone()));
    }

    fn take_ready(&mut self) -> Vec<Result<Outcome>> {
        let is_ready = |state: &&ResultState| matches!(state, ResultState::Ready { .. });
        let count = self.results.iter().take(self.options.limits.transactions).take_while(is_ready).count();
        let mut ready = Vec::with_capacity(count);
        let mut total = 0;
        while ready.len() < count
            && (ready.is_empty() || total < self.options.limits.reply_bytes)
            && let Some(ResultState::Ready { result, bytes }) = self.results.pop_front()
        {
            total += bytes;
            ready.push(result);
        }
        self.delivered += ready.len();
        self.buffered_bytes -= total;
        ready
    }

    /// Starts a round. Returns `None` if planning ended some transactions without sending anything, in which case
    /// the caller must plan again.
    fn plan_round(&mut self, now: Duration, routes: &Routes<'_>) -> Option<Action> {
        // A new view supersedes the redirects.
        if self.view_version != routes.view.version() {
            self.view_version = routes.view.version();
            self.redirects = SlotTable::default();
        }

        // Decide what goes to which group. Attempts with unknown outcomes are resolved before anything else is sent.
        let mut portions = self.unresolved_portions();
        if portions.is_empty() && !self.plan_wait(now) {
            return None;
        }
        let deadline = *self.deadline.get_or_insert(now + self.options.timeout);
        if portions.is_empty() {
            portions = self.assign_parts(now, routes);
        }

        // Let the lane of each group choose a member, wait or give up.
        let mut attempts = SmallVec::new();
        let mut resume_at = None::<Duration>;
        let mut has_failed = false;
        for (group, portion) in portions {
            let (choice, claim) = self.choose(group, &portion, (now, deadline), routes);
            match choice {
                Choice::Send { destination, relay } => {
                    let purpose = match claim {
                        Some(claim) => Purpose::Settle(claim),
                        None => self.purpose_of(&portion, destination, routes),
                    };
                    let attempt = InFlight { group, destination, relay, portion, purpose, result: None };
                    attempts.push(self.start_attempt(attempt, deadline.saturating_sub(now), routes));
                }
                Choice::Wait(until) => resume_at = Some(resume_at.map_or(until, |other| other.min(until))),
                Choice::Fail(_) if self.retries_during_outage(now, deadline) => {
                    self.lanes.clear();
                    resume_at = Some(now + OUTAGE_BACKOFF);
                }
                Choice::Fail(error) => {
                    self.blame(group, &error);
                    self.fail_group(group, &portion, &error, routes);
                    has_failed = true;
                }
            }
        }

        // Send what can be sent. Otherwise sleep until the first lane resumes.
        if !attempts.is_empty() {
            // A failure during planning may have cleared the deadline. Restore it, because the attempts' timeouts
            // were derived from it.
            self.deadline = Some(deadline);
            return Some(Action::Send(attempts));
        }
        let resume_at = resume_at?;
        self.deadline = Some(deadline);
        (!has_failed).then(|| Action::Sleep(resume_at.saturating_sub(now)))
    }

    /// Decides what to do with the `portion` of `group`. With a claim, the attempt must settle those doubts instead.
    fn choose(
        &mut self,
        group: u32,
        portion: &[usize],
        (now, deadline): (Duration, Duration),
        routes: &Routes<'_>,
    ) -> (Choice, Option<Claim>) {
        let stale = self.options.stale;
        let mut choice = self.lane(group).choose(now, deadline, routes, stale);
        self.needs_route_refresh |= self.lane(group).take_needs_route_refresh();
        let is_resolving = self.parts[portion[0]].unresolved.is_some();
        if stale || is_resolving || !matches!(choice, Choice::Send { .. }) {
            return (choice, None);
        }
        match routes.doubts.gate(group, &self.caller) {
            Gate::Open => {}
            Gate::Claimed(claim) => return (choice, Some(claim)),
            Gate::Busy => {
                // A leader settles doubts at once, so the time runs out only if there is none.
                let error = no_leader(group).outcome(ErrorOutcome::NotExecuted);
                self.lane(group).back_off(error, now, deadline);
                choice = self.lane(group).choose(now, deadline, routes, stale);
            }
        }
        (choice, None)
    }

    /// Returns the portion of the attempt that must be resolved, if there is one.
    fn unresolved_portions(&self) -> Portions {
        let mut portions = Portions::new();
        for (index, part) in self.parts.iter().enumerate().filter(|(_, part)| !part.is_finished) {
            let Some((group, _)) = part.unresolved else { break };
            add_to_portion(&mut portions, group, index);
        }
        portions
    }

    /// Assigns the leading unfinished parts to a group, or the shares of a read to theirs. A leading part that spans
    /// groups is split or fails.
    fn assign_parts(&mut self, now: Duration, routes: &Routes<'_>) -> Portions {
        let limits = self.options.limits;
        let mut portions = Portions::new();
        let mut index = 0;
        let mut bytes = 0;
        let mut sources = SharedSources::default();
        while index < self.parts.len().min(limits.transactions) {
            let part = &self.parts[index];
            if part.is_finished {
                index += 1;
                continue;
            }
            let placement = self.place(part, routes);
            let size = sources.size_of(&part.transaction);
            // Two groups have no common order, so a transaction waits for the earlier ones of another group.
            let may_join = match (&self.spread_read, portions.first()) {
                (Some(_), _) => part.is_share(),
                (None, Some((group, _))) => placement == Placement::Group(*group),
                (None, None) => true,
            };
            if !may_join || bytes + size > limits.request_bytes && !portions.is_empty() {
                break;
            }
            match placement {
                Placement::Group(group) => add_to_portion(&mut portions, group, index),
                Placement::Spanning => {
                    self.split(index, now, routes);
                    continue;
                }
                Placement::Unowned => {
                    self.finish(index, Err(unowned(routes)));
                    continue;
                }
            }
            index += 1;
            bytes += size;
        }
        portions
    }

    fn owner(&self, slot: u16, routes: &Routes<'_>) -> Option<u32> {
        self.redirects.owner(slot).or_else(|| routes.owner(slot))
    }

    fn place(&self, part: &Part, routes: &Routes<'_>) -> Placement {
        if let Some(group) = self.options.group {
            return Placement::Group(group);
        }
        let slots = || part.transaction.slots();
        let mut owners = slots().map(|slot| self.owner(slot, routes));
        let first = owners.next().unwrap_or_else(|| self.owner(part.transaction.home_slot(), routes));
        if owners.all(|owner| owner == first) {
            return first.map_or(Placement::Unowned, Placement::Group);
        }
        if slots().any(|slot| self.owner(slot, routes).is_none()) {
            Placement::Unowned
        } else {
            Placement::Spanning
        }
    }

    /// Replaces a read that spans groups with its shares. Any other transaction fails, because it must be atomic.
    fn split(&mut self, index: usize, now: Duration, routes: &Routes<'_>) {
        let part = &mut self.parts[index];
        let mut key_indices = std::mem::take(&mut part.key_indices);
        if key_indices.is_empty() {
            let DispatchOptions { gathered_bytes, timeout, .. } = self.options;
            let Some(read) = SpreadRead::new(&part.transaction, part.position, gathered_bytes, now + timeout)
            else {
                self.needs_route_refresh |= !self.redirects.ranges().is_empty();
                return self.finish(index, Err(cross_slot(&self.parts[index].transaction)));
            };
            key_indices.extend(0..read.keys().len());
            self.spread_read = Some(Box::new(read));
        }
        self.parts.remove(index);
        self.insert_shares(index, key_indices, routes);
    }

    /// Inserts the shares for these keys of the spread read before the part at `index`.
    fn insert_shares(&mut self, index: usize, key_indices: Vec<usize>, routes: &Routes<'_>) {
        let Some(read) = &self.spread_read else { return };
        let mut by_owner = BTreeMap::<Option<u32>, Vec<usize>>::new();
        for key_index in key_indices {
            by_owner.entry(self.owner(read.keys()[key_index].slot(), routes)).or_default().push(key_index);
        }
        for indices in by_owner.values().flat_map(|indices| indices.chunks(MAX_SHARE_KEYS)).rev() {
            let share =
                Part { key_indices: indices.to_vec(), ..Part::new(read.position, read.share(indices)) };
            self.parts.insert(index, share);
        }
    }

    /// Begins the next stage of the spread read, or records its result.
    fn advance_spread_read(&mut self, now: Duration, routes: &Routes<'_>) {
        let Some(read) = &mut self.spread_read else { return };
        let position = read.position;
        match read.advance(now) {
            Step::Shares(key_indices) => self.insert_shares(0, key_indices, routes),
            Step::Finished(result) => {
                self.spread_read = None;
                self.store_result(position, result);
            }
        }
    }

    fn lane(&mut self, group: u32) -> &mut Lane {
        let index = self.lanes.iter().position(|lane| lane.group() == group).unwrap_or_else(|| {
            self.lanes.push(Lane::new(group));
            self.lanes.len() - 1
        });
        &mut self.lanes[index]
    }

    fn purpose_of(&mut self, portion: &[usize], destination: Destination, routes: &Routes<'_>) -> Purpose {
        let mut parts = portion.iter().map(|index| &self.parts[*index]);
        if parts.clone().any(|part| part.unresolved.is_some()) {
            return Purpose::Resolve;
        }
        if parts.all(|part| part.transaction.is_read_only()) {
            return Purpose::Read;
        }
        // A wait can be interrupted at any time.
        let needs_receipt = destination != Destination::Local || self.waiting.is_some();
        let next_id = || self.session.get_or_insert_with(|| routes.sessions.acquire()).next_id();
        Purpose::Write(needs_receipt.then(next_id))
    }

    fn start_attempt(&mut self, attempt: InFlight, remaining: Duration, routes: &Routes<'_>) -> Attempt {
        let InFlight { group, destination, relay, .. } = attempt;
        let mut parts = attempt.portion.iter().map(|index| &self.parts[*index]);
        let resolve = |id: ReceiptId| Transaction::single(Command::Resolve(id));
        let mut request = Request::new(self.caller.clone(), Vec::new());
        request.reply_target_bytes = self.options.limits.reply_bytes;
        request.stale = self.options.stale;
        match &attempt.purpose {
            Purpose::Read => request.transactions.extend(parts.map(|part| part.transaction.clone())),
            Purpose::Write(receipt) => {
                request.transactions.extend(parts.map(|part| part.transaction.clone()));
                request.receipt = *receipt;
            }
            Purpose::Resolve => {
                request
                    .transactions
                    .extend(parts.find_map(|part| part.unresolved).map(|(_, id)| resolve(id)));
            }
            Purpose::Settle(claim) => {
                // The request that waits for this may have a read token.
                request.caller = Caller::admin();
                request.transactions.extend(claim.requests.iter().copied().map(resolve));
            }
        }
        let has_alternative = || routes.view.group(group).is_some_and(|group| group.members.len() > 1);
        let mut timeout = remaining.min(self.options.timeout);
        let mut max_silence = Duration::MAX;
        if let Some((_, wait)) = request.as_blocking() {
            timeout = remaining.min(Duration::from_millis(wait.timeout_ms.into()) + self.options.timeout);
        } else if destination != Destination::Local && has_alternative() {
            max_silence = self.lane(group).max_silence(timeout);
        }
        self.round.push(attempt);
        let id = AttemptId(self.round.len() - 1);
        Attempt { id, group, destination, request, relay, timeout, max_silence }
    }

    /// Fails the rest of `portion` and all later parts for the same group, so that none of them overtakes a
    /// transaction that the client retries, and so that a long pipeline times out only once.
    fn fail_group(&mut self, group: u32, portion: &[usize], error: &Error, routes: &Routes<'_>) {
        for index in portion {
            if !self.parts[*index].is_finished {
                self.finish(*index, Err(error.clone()));
            }
        }
        for index in portion.last().map_or(0, |last| last + 1)..self.parts.len() {
            let part = &self.parts[index];
            let needs_group = || match self.place(part, routes) {
                Placement::Group(owner) => owner == group,
                Placement::Spanning => {
                    part.transaction.slots().any(|slot| self.owner(slot, routes) == Some(group))
                }
                Placement::Unowned => false,
            };
            if !part.is_finished && needs_group() {
                self.finish(index, Err(error.clone()));
            }
        }
        self.lanes.retain(|lane| lane.group() != group);
    }

    /// Records the final result of a part.
    fn finish(&mut self, index: usize, result: Result<Outcome>) {
        let part = &mut self.parts[index];
        part.is_finished = true;
        self.deadline = None;
        let pending = part.unresolved.take();
        let doubt = if part.transaction.is_read_only() { None } else { pending };
        let result = result.map_err(|error| if doubt.is_some() { unresolved(error) } else { error });
        self.new_doubts.extend(doubt.filter(|doubt| self.new_doubts.last() != Some(doubt)));
        let position = part.position;
        match &mut self.spread_read {
            Some(read) if part.is_share() => read.finish_share(&part.key_indices, result),
            _ => self.store_result(position, result),
        }
    }

    fn store_result(&mut self, position: usize, result: Result<Outcome>) {
        let bytes = result_size(&result);
        self.buffered_bytes += bytes;
        self.results[position - self.delivered] = ResultState::Ready { result, bytes };
    }

    /// Applies the results of the round's attempts.
    fn settle_round(&mut self, now: Duration, routes: &Routes<'_>) {
        let deadline = self.deadline.unwrap_or(now);
        let mut overloaded = Vec::new();
        for mut attempt in std::mem::take(&mut self.round) {
            let Some(result) = attempt.result.take() else { continue };
            let group = attempt.group;
            let destination = attempt.destination;
            record_hints(&attempt, &result, self.options.stale, now, routes);
            match result {
                AttemptResult::Executed { mut response, .. } => {
                    if let Purpose::Settle(claim) = &mut attempt.purpose
                        && !response.results.is_empty()
                    {
                        claim.settled = response.results.len();
                        self.lanes.retain(|lane| lane.group() != group);
                        continue;
                    }
                    // A receipt holds the results of the attempt whose reply was lost.
                    if matches!(attempt.purpose, Purpose::Resolve) && !response.results.is_empty() {
                        let Some(results) = self.settle_receipt(&attempt, response) else { continue };
                        response = Response { results, ..Response::default() };
                    }
                    if matches!(response.results.last(), Some(Err(error)) if error.code() == ErrorCode::Overloaded)
                    {
                        overloaded.push((group, attempt.portion.clone()));
                    }
                    self.settle_response(&attempt, response, now, deadline, routes);
                }
                AttemptResult::NotLeader { leader } => {
                    let may_relay = leader.is_some() && !attempt.relay;
                    self.lane(group).not_leader(destination, may_relay, now, routes);
                }
                AttemptResult::NotSent(error) => {
                    self.lane(group).unreachable(unreachable(&attempt, &error, routes));
                }
                AttemptResult::NoReply(error) => {
                    self.lane(group).unreachable(unreachable(&attempt, &error, routes));
                    self.settle_unknown(&attempt, unknown_outcome(&attempt, &error, routes), routes);
                }
                AttemptResult::Failed(error) => {
                    let is_overloaded = error.code() == ErrorCode::Overloaded;
                    self.settle_failure(&attempt, error, now, deadline, routes);
                    if is_overloaded && attempt.portion.iter().all(|index| self.parts[*index].is_finished) {
                        overloaded.push((group, attempt.portion));
                    }
                }
            }
            // Progress in another group restarts the timeout, but that must not extend this group's deadline.
            if now + REPLY_MARGIN >= deadline
                && let Some(lane) = self.lanes.iter_mut().find(|lane| lane.group() == group)
            {
                lane.expire_if_failing();
            }
        }
        // This is done last, because it depends on which parts the other groups have executed.
        for (group, portion) in overloaded {
            let detail = "an earlier command in the pipeline was rejected";
            let error = Error::new(ErrorCode::Overloaded, detail)
                .outcome(ErrorOutcome::NothingWritten)
                .hint("retry from that command");
            self.fail_group(group, &portion, &error, routes);
        }
    }

    /// Resolves the parts of `attempt`, and returns the results of those that the lost attempt has executed, if any.
    fn settle_receipt(&mut self, attempt: &InFlight, response: Response) -> Option<Vec<Result<Outcome>>> {
        self.lanes.retain(|lane| lane.group() != attempt.group);
        let results = response.into_reply().and_then(|reply| decode_results(&reply));
        let results = results.inspect_err(|error| self.fail_portion(&attempt.portion, error)).ok()?;
        for index in &attempt.portion {
            self.parts[*index].unresolved = None;
        }
        Some(results).filter(|results| !results.is_empty())
    }

    fn settle_response(
        &mut self,
        attempt: &InFlight,
        response: Response,
        now: Duration,
        mut deadline: Duration,
        routes: &Routes<'_>,
    ) {
        let Response { results, stop, lag_ms, .. } = response;
        let group = attempt.group;
        let executed = results.len();
        if executed > attempt.portion.len() {
            return self.fail_portion(&attempt.portion, &unexpected_reply());
        }

        // Finish the parts that were executed. Progress gives the group a new lane and a new deadline.
        if executed > 0 {
            if self.options.stale {
                self.lag_ms = self.lag_ms.zip(lag_ms).map(|(earlier, latest)| earlier.max(latest));
            }
            deadline = now + self.options.timeout;
            self.lanes.retain(|lane| lane.group() != group);
            self.lanes.iter_mut().for_each(Lane::reset_redirects);
        }
        for (index, result) in attempt.portion.iter().zip(results) {
            let Part { position, transaction, .. } = &self.parts[*index];
            if self.waiting.is_none() && transaction.is_vain_attempt(&result) {
                self.results.truncate(position - self.delivered);
                self.held_back = self.parts.drain(*index..).map(|part| part.transaction).collect();
                return;
            }
            self.finish(*index, result);
        }

        // If parts remain, the reason for the stop decides where and when they are sent again.
        if executed == attempt.portion.len() {
            return;
        }
        // The group has just made progress, so the deadline of this round no longer applies to it.
        let made_progress = executed > 0;
        match stop {
            Some(Stop::NotOwner { slot, departure }) => {
                self.needs_route_refresh = true;
                if self.options.group.is_some() {
                    return self.fail_portion(&attempt.portion[executed..], &moved());
                }
                if departure.is_none() && routes.view.slots.ranges().is_empty() {
                    return self.fail_portion(&attempt.portion[executed..], &unowned(routes));
                }
                // All slots of a migration are redirected together, so that transactions stay whole and in order.
                let departure = departure.filter(|departure| {
                    departure.slots.validate().is_ok() && !routes.view.has_recorded(departure.migration)
                });
                if let Some(departure) = &departure {
                    self.redirects.assign(&departure.slots, departure.to);
                } else if self.redirects.owner(slot) == Some(group) {
                    self.redirects.unassign(&self.redirects.slots_of(group));
                }
                let stale = self.options.stale;
                let lane = self.lane(group);
                if departure.is_some() {
                    lane.redirected(now, deadline);
                } else if stale {
                    // This replica may merely be behind.
                    lane.rejected(moved());
                } else {
                    lane.back_off(moved(), now, deadline);
                }
            }
            Some(Stop::Whole) => self.fail_portion(&attempt.portion[executed..], &unexpected_reply()),
            Some(Stop::Blocked { rank, resolved }) => self.continue_wait(rank, resolved),
            Some(Stop::Retry(error)) => self.lane(group).back_off(error, now, deadline),
            Some(stop @ Stop::Throttled) => {
                self.deadline = None;
                let deadline = now + self.options.timeout + REPLY_MARGIN;
                self.lane(group).back_off(stop.into_error(), now, deadline);
                self.lane(group).mark_progress();
            }
            Some(Stop::Yield) | None if made_progress => {}
            Some(Stop::Yield) | None => {
                let error = Error::new(ErrorCode::Overloaded, "too many expensive writes are in progress");
                self.lane(group).back_off(error, now, deadline);
            }
        }
        if made_progress {
            self.lane(group).mark_progress();
        }
    }

    fn settle_failure(
        &mut self,
        attempt: &InFlight,
        error: Error,
        now: Duration,
        deadline: Duration,
        routes: &Routes<'_>,
    ) {
        let code = error.code();
        // While the local replica is in the routes, the next attempt would go to it again.
        let has_alternative = attempt.destination != Destination::Local || routes.local.is_none();
        let timeout = self.options.timeout;
        let lane = self.lane(attempt.group);
        // The last quarter of the timeout is reserved for the write itself, so that overload does not cause
        // unknown outcomes.
        let can_wait_for_capacity = code == ErrorCode::Overloaded && now + timeout / 4 < deadline;
        if code == ErrorCode::UnknownOutcome {
            lane.rejected(Error::new(ErrorCode::Unreachable, "the leader did not complete the request"));
            self.settle_unknown(attempt, error, routes);
        } else if can_wait_for_capacity || code.is_data_in_transit() {
            lane.back_off(error, now, deadline);
        } else if code.is_misdirected() {
            lane.rejected(no_leader(attempt.group));
            self.needs_route_refresh |= code != ErrorCode::NotLeader;
        } else if code.is_unavailable() {
            lane.rejected(error);
        } else if is_node_down(code) && has_alternative {
            lane.unreachable(error);
        } else {
            if code == ErrorCode::Overloaded || is_node_down(code) {
                self.blame(attempt.group, &error);
            }
            self.fail_portion(&attempt.portion, &error);
            self.lanes.retain(|lane| lane.group() != attempt.group);
        }
    }

    /// Handles an attempt that may have been executed. If it has no receipt, its writes fail with `error`.
    fn settle_unknown(&mut self, attempt: &InFlight, error: Error, routes: &Routes<'_>) {
        match attempt.purpose {
            Purpose::Read | Purpose::Resolve | Purpose::Settle(_) => {}
            Purpose::Write(Some(id)) => self.await_receipt(attempt, id),
            Purpose::Write(None) => {
                // Resolving any request waits for the entries in flight.
                self.new_doubts.push((attempt.group, routes.sessions.acquire().next_id()));
                self.blame(attempt.group, &error);
                let read_error = self.lane(attempt.group).final_error();
                for &index in &attempt.portion {
                    let is_read = self.parts[index].transaction.is_read_only();
                    self.finish(index, Err(if is_read { read_error.clone() } else { error.clone() }));
                }
            }
        }
    }

    fn await_receipt(&mut self, attempt: &InFlight, id: ReceiptId) {
        for &index in &attempt.portion {
            self.parts[index].unresolved = Some((attempt.group, id));
        }
    }

    fn fail_portion(&mut self, portion: &[usize], error: &Error) {
        for index in portion {
            self.finish(*index, Err(error.clone()));
        }
    }
}

/// Returns the approximate memory usage of a result.
pub(super) fn result_size(result: &Result<Outcome>) -> usize {
    result.as_ref().map_or(0, Outcome::size)
}

/// Updates the routing hints with the result of an attempt, so that other requests on this node can use it.
fn record_hints(attempt: &InFlight, result: &AttemptResult, stale: bool, now: Duration, routes: &Routes<'_>) {
    let Destination::Remote(index) = attempt.destination else { return };
    let leader = match result {
        AttemptResult::Executed { .. } if stale => None,
        AttemptResult::Executed { leader, .. } => leader.or(Some(index)),
        AttemptResult::NotLeader { leader } => *leader,
        AttemptResult::Failed(error)
            if !is_node_down(error.code()) && error.code() != ErrorCode::UnknownOutcome =>
        {
            return;
        }
        _ => return routes.hints.record_silence(index, now),
    };
    routes.hints.record_reply(index);
    if let Some((group, leader)) = routes.view.group(attempt.group).zip(leader) {
        routes.hints.record_leader(group, leader);
    }
}

/// Returns whether a node that reports `code` will not serve requests soon.
fn is_node_down(code: ErrorCode) -> bool {
    use ErrorCode::{Closed, Corrupt, Io, Unreachable};
    matches!(code, Closed | Corrupt | Io | Unreachable)
        || code.is_node_failure()
        || code.is_data_dir_rejected()
}

fn describe_destination(attempt: &InFlight, routes: &Routes<'_>) -> String {
    let Destination::Remote(index) = attempt.destination else { return "this worker".to_owned() };
    let address = address_of(routes.view, attempt.group, index);
    format!("worker {index} at {}", address.unwrap_or("an unknown address"))
}

fn unreachable(attempt: &InFlight, cause: &Error, routes: &Routes<'_>) -> Error {
    let mut detail = format!("{} is unreachable", describe_destination(attempt, routes));
    // The detail of a failed connection would only repeat this.
    let is_connection_failure =
        cause.code() == ErrorCode::Unreachable && std::error::Error::source(cause).is_some();
    if !is_connection_failure {
        detail = format!("{detail}: {}", cause.detail());
    }
    Error::new(ErrorCode::Unreachable, detail).outcome(cause.stated_outcome())
}

fn unknown_outcome(attempt: &InFlight, cause: &Error, routes: &Routes<'_>) -> Error {
    let destination = describe_destination(attempt, routes);
    let detail =
        format!("the write was sent to {destination}, but its outcome is unknown: {}", cause.detail());
    Error::unknown_outcome(detail)
}

/// Rewrites the error of a write that an earlier attempt may have applied.
fn unresolved(error: Error) -> Error {
    if error.code() == ErrorCode::UnknownOutcome {
        return error;
    }
    let detail = format!(
        "the write was sent to a member that did not reply, and asking for its outcome failed: {}",
        error.detail()
    );
    Error::new(ErrorCode::UnknownOutcome, detail).hint(
        "check `catstore status`, then read the key through this server, \
            or retry with the same Catstore-Request-Id",
    )
}

/// Returns the error for a slot without a known owner.
fn unowned(routes: &Routes<'_>) -> Error {
    if routes.view.slots.ranges().is_empty() {
        return Error::new(ErrorCode::NoWorkers, "the cluster has no workers with slots yet");
    }
    moved()
}

#[cfg(test)]
mod tests;
