//! Executes a sequence of transactions, and hands the results to the adapter.
//!
//! If this node leads the group that owns the keys, the transactions go straight to its replica. Routing is the
//! exception: a [`Dispatcher`] is built only for what remains after that, and this module performs its attempts.
//! A connection that does not wait for each commit submits its pipelines through [`InFlight`](in_flight::InFlight).

mod blocking;
pub(super) mod in_flight;
mod remote;
mod window;

use super::dispatcher::routes::address_of;
use super::dispatcher::{
    Action, Attempt, AttemptId, AttemptResult, Destination, DispatchOptions, Dispatcher, PortionLimits,
    REPLY_MARGIN, result_size,
};
use super::endpoints::ExecuteRequest;
use super::errors::{moved, unexpected_reply};
use super::local::confirm::Proof;
use super::local::{charge_response, owns_all_keys, read_now, starts_with_read};
use super::{Options, Router, metering};
use crate::access::{Caller, Role, Tenant};
use crate::api::ClusterView;
use crate::clock::Instant;
use crate::error::{ErrorCode, Result};
use crate::kv::{Keyspace, Outcome, Request, Response, Transaction};
use crate::limits::{Reservation, UNCHARGED_BYTES, pools};
use crate::replica::Replica;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// Transactions that are being executed in order. Created by [`Router::pipeline`].
///
/// Work happens only inside [`Pipeline::next`], so a client that does not read its replies holds only a bounded
/// amount of memory. Dropping the pipeline cancels any transactions that have not been proposed yet.
pub struct Pipeline<'a> {
    router: &'a Router,
    options: DispatchOptions,
    /// Holds the transactions until a dispatcher takes them.
    request: Request,
    dispatcher: Option<Box<Dispatcher>>,
    has_started: bool,
    /// Memory for the replies that the dispatcher holds.
    reservations: Vec<Reservation>,
}

impl Router {
    /// Executes one transaction. A short read at a sole voter completes without waiting if its data is in memory.
    ///
    /// # Errors
    ///
    /// An error means that nothing was written, unless its code is `UnknownOutcome`. In addition to errors from the
    /// transaction itself, this may return `CrossSlot`, `NoQuorum`, `NoWorkers`, `Migrating`, `Moved` and
    /// `Overloaded`.
    pub async fn execute(
        &self,
        caller: &Caller,
        transaction: Transaction,
        options: Options,
    ) -> Result<Outcome> {
        self.pipeline(caller, vec![transaction], options).only_result().await
    }

    /// Like [`Router::execute`], but also returns the maximum staleness of the result in milliseconds, if known.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::execute`].
    pub async fn execute_with_lag(
        &self,
        caller: &Caller,
        transaction: Transaction,
        options: Options,
    ) -> Result<(Outcome, Option<u64>)> {
        let mut pipeline = self.pipeline(caller, vec![transaction], options);
        Ok((pipeline.only_result().await?, pipeline.lag_ms()))
    }

    /// Like [`Router::execute_with_lag`], but addresses `group` instead of routing by key.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::execute`].
    pub async fn execute_on(
        &self,
        caller: &Caller,
        group: u32,
        transaction: Transaction,
        options: Options,
    ) -> Result<(Outcome, Option<u64>)> {
        let mut pipeline = self.pipeline(caller, vec![transaction], options);
        pipeline.options.group = Some(group);
        Ok((pipeline.only_result().await?, pipeline.lag_ms()))
    }

    /// Prepares to execute `transactions`. They take effect in order.
    pub fn pipeline(
        &self,
        caller: &Caller,
        transactions: Vec<Transaction>,
        options: Options,
    ) -> Pipeline<'_> {
        self.note_activity(&transactions);
        let gathered_bytes = self.max_reply_bytes();
        let caller = caller.clone();
        let reply_target_bytes = PortionLimits::default().reply_bytes;
        Pipeline {
            router: self,
            options: DispatchOptions {
                stale: options.stale,
                gathered_bytes,
                ..DispatchOptions::new(options.timeout)
            },
            request: Request {
                reply_target_bytes,
                stale: options.stale,
                ..Request::new(caller, transactions)
            },
            dispatcher: None,
            has_started: false,
            reservations: Vec::new(),
        }
    }

    /// Performs the leader's checks that do not depend on stored data, so that an invalid transaction is rejected
    /// before it consumes memory or bandwidth.
    pub(super) fn check_transaction(&self, caller: &Caller, transaction: &Transaction) -> Result<()> {
        if !transaction.is_read_only() {
            caller.check_role(Role::Write)?;
        }
        if !caller.has_all_databases() {
            transaction.keys().try_for_each(|key| caller.check_key(key))?;
        }
        transaction.check_limits(&self.request_limits())
    }

    /// Performs one attempt, and charges the memory budget for its replies.
    pub(super) async fn perform(
        &self,
        attempt: Attempt,
        view: &ClusterView,
    ) -> (AttemptResult, Option<Reservation>) {
        let Attempt { group, destination, mut request, relay, timeout, max_silence, .. } = attempt;
        let tenant = request.caller.tenant();
        let is_read_only = request.is_read_only();
        if !pools::REPLIES.admits(tenant, request.reply_target_bytes) {
            request.small_replies_only = true;
            request.reply_target_bytes = UNCHARGED_BYTES;
        }
        let mut result = match destination {
            Destination::Local => into_attempt_result(match self.replica() {
                Ok(replica) => {
                    self.execute_locally(&replica, request.into(), Proof::Missing, Instant::now() + timeout)
                        .await
                }
                Err(error) => Err(error),
            }),
            Destination::Remote(index) => match address_of(view, group, index) {
                Some(address) => {
                    let request = ExecuteRequest { group, relay, request, answer: None };
                    self.forward((index, address), request, timeout, max_silence).await
                }
                None => AttemptResult::Failed(moved()),
            },
        };
        let AttemptResult::Executed { response, .. } = &mut result else { return (result, None) };
        metering::charge(response.cost);
        match charge_response(tenant, response, is_read_only).map(|()| response.memory.take()) {
            Ok(reservation) => (result, reservation),
            Err(error) => (AttemptResult::Failed(error), None),
        }
    }

    /// Executes `request` on another node. A read is repeated if its reply had to be dropped for lack of memory.
    async fn forward(
        &self,
        member: (u32, &str),
        mut request: ExecuteRequest,
        timeout: Duration,
        max_silence: Duration,
    ) -> AttemptResult {
        let mut memory = None;
        loop {
            let mut result =
                self.execute_remotely(member, &mut request, Instant::now() + timeout, max_silence).await;
            match &mut result {
                AttemptResult::Executed { response, .. } if request.request.is_read_only() => {
                    match self.admit_read_reply(&request.request.caller, response, &mut memory).await {
                        Ok(true) => return result,
                        Ok(false) => {}
                        Err(error) => return AttemptResult::Failed(error),
                    }
                }
                _ => return result,
            }
        }
    }
}

impl Pipeline<'_> {
    /// Returns the results of the next transactions, or `None` when all have been returned. The results hold about
    /// 1 MiB of replies, unless a single reply is larger; the caller must account for that memory.
    ///
    /// The pipeline must not be used again if this future is dropped before it completes.
    pub async fn next(&mut self) -> Option<Vec<Result<Outcome>>> {
        if self.is_done() {
            return None;
        }
        let is_first = !std::mem::replace(&mut self.has_started, true);
        if !is_first {
            // Local reads never wait, so a long pipeline could otherwise starve the thread's other connections.
            tokio::task::yield_now().await;
        }

        // A node that leads its group tries to do without the dispatcher.
        let router = self.router;
        if let Some(replica) = self.direct_replica() {
            // Answer the leading reads on this thread, if possible.
            let mut proof = Proof::Missing;
            if is_first && starts_with_read(&self.request) {
                if router.should_prefetch(&self.request) {
                    let started = Instant::now();
                    Box::pin(router.prefetch(&replica, &self.request, self.options.timeout)).await;
                    self.options.timeout = self.options.timeout.saturating_sub(started.elapsed());
                }
                proof = router.try_to_prove(&replica, proof).await;
                if proof == Proof::Complete
                    && let Some(results) = read_now(&replica, &self.request)
                {
                    self.request.transactions.drain(..results.len());
                    return Some(results);
                }
            }

            // If the group owns all keys, execute the whole pipeline in one attempt.
            if self.suits_one_attempt(&replica) {
                let request = self.take_request();
                let count = request.transactions.len();
                let deadline = Instant::now() + self.options.timeout;
                let result = router.execute_locally(&replica, Arc::clone(&request), proof, deadline).await;
                if let Ok(response) = &result {
                    metering::charge(response.cost);
                }
                match result {
                    Ok(Response { results, memory: None, .. })
                        if results.len() == count
                            && results_are_small(&results)
                            && !request.transactions[count - 1].is_vain_attempt(&results[count - 1]) =>
                    {
                        return Some(results);
                    }
                    result => self.fall_back(request, result, deadline),
                }
            }
        }

        // Route everything else, including what the direct attempt has left.
        Box::pin(self.dispatch()).await
    }

    /// Returns the [attempt](Transaction::attempt) that has found nothing and ended the pipeline, if any, with the
    /// transactions behind it. None of them has had an effect.
    pub fn into_held_back(self) -> Vec<Transaction> {
        self.dispatcher.map(|dispatcher| dispatcher.held_back).unwrap_or_default()
    }

    /// Returns whether all results have been returned.
    pub fn is_done(&self) -> bool {
        self.dispatcher.as_deref().map_or(self.request.transactions.is_empty(), Dispatcher::is_done)
    }

    /// Returns this node's replica if it leads its group, and nothing calls for a dispatcher so far.
    fn direct_replica(&self) -> Option<Arc<Replica<Keyspace>>> {
        if self.dispatcher.is_some() || self.options.stale {
            return None;
        }
        let Router { doubts, host, .. } = self.router;
        if let Some(group) = self.options.group
            && (group != host.identity()?.group || !self.request.is_read_only())
        {
            return None;
        }
        if !doubts.is_empty() && doubts.concern(host.identity()?.group, &self.request.caller) {
            return None;
        }
        self.router.leading_replica()
    }

    /// Returns whether all remaining transactions may go to `replica` as one request.
    fn suits_one_attempt(&self, replica: &Replica<Keyspace>) -> bool {
        let Request { caller, transactions, .. } = &self.request;
        // The protocol adapters limit the size of a single command. Anything larger must not reach the queue.
        let is_valid = |transaction: &Transaction| {
            transaction.commands.len() + transaction.preconditions.len() == 1
                || self.router.check_transaction(caller, transaction).is_ok()
        };
        transactions.len() <= self.options.limits.transactions
            && transactions.iter().all(is_valid)
            && owns_all_keys(replica, &self.request)
    }

    /// Moves the remaining transactions into a request of their own.
    fn take_request(&mut self) -> Arc<Request> {
        let transactions = std::mem::take(&mut self.request.transactions);
        Arc::new(Request { transactions, caller: self.request.caller.clone(), ..self.request })
    }

    /// Leaves it to a dispatcher to make sense of the result of a direct attempt.
    fn fall_back(&mut self, request: Arc<Request>, result: Result<Response>, deadline: Instant) {
        let router = self.router;
        let is_read_only = request.is_read_only();
        let deadline = if was_extended(result.is_ok(), deadline) {
            Instant::now() + self.options.timeout
        } else {
            deadline
        };
        let Request { caller, transactions, .. } = Arc::unwrap_or_clone(request);
        let result = result.and_then(|mut response| {
            charge_response(caller.tenant(), &mut response, is_read_only)?;
            self.reservations.extend(response.memory.take());
            Ok(response)
        });
        let mut dispatcher = Dispatcher::new(caller, transactions, self.options);
        let group = router.host.identity().map_or(0, |identity| identity.group);
        let time = (router.now(), deadline.remaining());
        router.with_routes(&router.host.view(), |routes, _| {
            dispatcher.resume_after(group, into_attempt_result(result), time, routes);
        });
        dispatcher.reject(|transaction| router.check_transaction(&self.request.caller, transaction));
        self.dispatcher = Some(Box::new(dispatcher));
    }

    async fn dispatch(&mut self) -> Option<Vec<Result<Outcome>>> {
        let Pipeline { router, options, request: Request { caller, transactions, .. }, .. } = self;
        let router = *router;

        // The dispatcher exists already after an earlier call, or after a direct attempt that fell back.
        let dispatcher = self.dispatcher.get_or_insert_with(|| {
            let mut dispatcher = Dispatcher::new(caller.clone(), std::mem::take(transactions), *options);
            dispatcher.reject(|transaction| router.check_transaction(caller, transaction));
            Box::new(dispatcher)
        });

        // Perform the actions that it plans, until it has results to deliver.
        let mut pending = None;
        loop {
            let view = router.host.view();
            let action = poll(router, dispatcher, &view, caller, &mut pending);
            router.learn_from(dispatcher);
            match action {
                Action::Send(mut attempts) if attempts.len() == 1 => {
                    let attempt = attempts.remove(0);
                    let id = attempt.id;
                    let deadline = Instant::now() + attempt.timeout;
                    let (result, reservation) = router.perform(attempt, &view).await;
                    complete(router, dispatcher, id, result, deadline);
                    self.reservations.extend(reservation);
                }
                Action::Send(attempts) => {
                    let started = Instant::now();
                    let perform = async |attempt: Attempt| {
                        let id = attempt.id;
                        let deadline = started + attempt.timeout;
                        let (result, reservation) = router.perform(attempt, &view).await;
                        (id, deadline, result, reservation)
                    };
                    let performed = join_all(attempts.into_iter().map(perform)).await;
                    for (id, deadline, result, reservation) in performed {
                        complete(router, dispatcher, id, result, deadline);
                        self.reservations.extend(reservation);
                    }
                }
                Action::Sleep(duration) => tokio::time::sleep(duration).await,
                Action::Deliver(mut results) => {
                    // The caller accounts for these results. Only those that stay buffered are charged here.
                    self.reservations.clear();
                    if dispatcher.buffered_bytes() > UNCHARGED_BYTES {
                        let mut reservation = pools::REPLIES.empty(caller.tenant());
                        reservation.set_unchecked(dispatcher.buffered_bytes());
                        self.reservations.push(reservation);
                    }
                    // Only the host knows whether an empty routing table means that there are no workers.
                    for error in results.iter_mut().filter_map(|result| result.as_mut().err()) {
                        if error.code() == ErrorCode::NoWorkers {
                            *error = router.host.no_workers();
                        }
                    }
                    return Some(results);
                }
                Action::Wait | Action::Done => return None,
            }
        }
    }

    async fn only_result(&mut self) -> Result<Outcome> {
        self.next().await.and_then(|mut results| results.pop()).unwrap_or_else(|| Err(unexpected_reply()))
    }

    fn lag_ms(&self) -> Option<u64> {
        self.dispatcher.as_deref().map_or(Some(0), Dispatcher::lag_ms)
    }
}

/// Returns whether an attempt has outlasted its deadline only because the leader was busy. Without a
/// response, it must be later than a timer can be.
fn was_extended(has_response: bool, deadline: Instant) -> bool {
    if has_response { Instant::now() + REPLY_MARGIN > deadline } else { deadline.elapsed() > REPLY_MARGIN }
}

fn complete(
    router: &Router,
    dispatcher: &mut Dispatcher,
    id: AttemptId,
    result: AttemptResult,
    deadline: Instant,
) {
    if was_extended(matches!(result, AttemptResult::Executed { .. }), deadline) {
        dispatcher.restart_timeout(router.now());
    }
    dispatcher.complete(id, result);
}

/// Reserves the memory that a request of `bytes` takes while it waits for another node: its state, and an
/// encoded copy. A large request has been charged to [`pools::REQUESTS`] already.
pub(super) fn reserve_waiting(tenant: Tenant, bytes: usize) -> Result<Reservation> {
    const STATE_BYTES: usize = 2 << 10;
    pools::FORWARDS.reserve(tenant, STATE_BYTES + bytes.min(UNCHARGED_BYTES))
}

/// Returns whether `results` need no reservation.
fn results_are_small(results: &[Result<Outcome>]) -> bool {
    results.iter().map(result_size).sum::<usize>() <= UNCHARGED_BYTES
}

fn into_attempt_result(result: Result<Response>) -> AttemptResult {
    result.map_or_else(AttemptResult::Failed, |response| AttemptResult::Executed { response, leader: None })
}

/// Polls `dispatcher`. Aborts it if this worker cannot serve requests, or if it would have to wait and there is no
/// memory for that. `pending` holds that memory.
fn poll(
    router: &Router,
    dispatcher: &mut Dispatcher,
    view: &ClusterView,
    caller: &Caller,
    pending: &mut Option<Reservation>,
) -> Action {
    let now = router.now();
    router.with_routes(view, |routes, unavailable| {
        if let Some(error) = unavailable {
            dispatcher.abort(now, routes, &error);
        }
        let action = dispatcher.poll(now, routes);
        let must_wait = match &action {
            Action::Send(attempts) => {
                attempts.iter().any(|attempt| attempt.destination != Destination::Local)
            }
            Action::Sleep(_) => true,
            _ => false,
        };
        if must_wait && pending.is_none() {
            match reserve_waiting(caller.tenant(), dispatcher.request_bytes()) {
                Ok(share) => *pending = Some(share),
                Err(error) => {
                    dispatcher.abort(now, routes, &error);
                    return dispatcher.poll(now, routes);
                }
            }
        }
        action
    })
}
