//! The requests of a client that are waiting to be executed together.
//!
//! Commands on keys, `MULTI` blocks and `PUBLISH` all join the pipeline, so they share a commit. The transactions go to
//! the router as one sequence. A message is sent once the transactions before it have completed.
//!
//! At the leader, the transactions that have been collected become a *batch* that is [in flight](InFlight),
//! and the pipeline goes on collecting while that batch commits. Its replies are still written in order.

use super::tracking::ActiveTracking;
use super::{ABANDONED, Client, NO_MEMORY, unless_abandoned};
use crate::activity::Execution;
use crate::error::Result;
use crate::kv::{Cost, Key, Message, Outcome, Reply, SharedSources, Transaction};
use crate::router::{self, Finished, InFlight, Progress, metered};
use crate::server::resp::Port;
use crate::server::resp::errors::{error_of, from_error};
use crate::server::resp::journal::Journal;
use crate::server::resp::pause::{self, Scope};
use crate::server::resp::session::Session;
use crate::server::resp::transaction::ExecReplies;
use crate::server::resp::transport::Transport;
use crate::telemetry::latency::micros;
use futures_util::future::{Either, join, select};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::{Duration, Instant};

/// A pipeline is executed once its size or its number of requests reaches these limits. They include the
/// batches in flight.
const MAX_BYTES: usize = 1 << 20;
const MAX_REQUESTS: usize = 1024;
/// The number of requests for which an idle connection keeps room.
const IDLE_CAPACITY: usize = 32;

/// Where the reply to a request comes from.
pub(super) enum PendingReply {
    /// The next transaction, which has a single command.
    Command,
    /// The next transaction, which is a `MULTI` block.
    Exec(Box<ExecReplies>),
    /// The next transaction, which reads the versions of tracked keys, and has no reply.
    Versions(Box<VersionCheck>),
    Publish(Message),
    /// The reply is known already, and only waits for those before it.
    Ready(Reply),
}

/// The keys whose versions a transaction in the pipeline reads.
pub(super) struct VersionCheck {
    pub keys: Vec<Key>,
    pub follows_write: bool,
}

#[derive(Clone, Copy)]
struct SubmittedBatch {
    /// The size of its requests.
    bytes: usize,
    started: Instant,
}

#[derive(Default)]
pub(super) struct Pipeline {
    /// One for each request that has not been answered, whether or not it is in flight.
    pending_replies: VecDeque<PendingReply>,
    /// The batches in flight, the oldest first.
    batches: SmallVec<SubmittedBatch, 3>,
    /// Those that have not been submitted yet.
    transactions: Vec<Transaction>,
    /// The scripts whose sources count toward the size of `transactions`.
    pub sources: SharedSources,
    has_messages: bool,
    /// Whether one of `transactions` is an [attempt](Transaction::attempt).
    pub has_attempts: bool,
    /// The number of transactions that the next pipeline is likely to have.
    expected_len: usize,
}

impl Pipeline {
    pub(super) fn is_empty(&self) -> bool {
        self.pending_replies.is_empty()
    }

    /// Adds a request that has no transaction of its own.
    pub(super) fn push(&mut self, pending: PendingReply) {
        self.has_messages |= matches!(pending, PendingReply::Publish(_));
        self.pending_replies.push_back(pending);
    }

    /// Returns whether `transaction` may join. Its own messages are sent when it commits, and must not overtake the
    /// messages that are waiting here.
    pub(super) fn accepts(&self, transaction: &Transaction) -> bool {
        !self.has_messages || !transaction.may_publish()
    }

    #[inline(always)]
    pub(super) fn push_transaction(&mut self, transaction: Transaction, pending: PendingReply) {
        if self.transactions.is_empty() {
            self.transactions.reserve_exact(self.expected_len.max(1));
        }
        self.transactions.push(transaction);
        self.pending_replies.push_back(pending);
    }

    /// `bytes` is the size of the requests.
    pub(super) fn is_full(&self, bytes: usize) -> bool {
        bytes >= MAX_BYTES || self.pending_replies.len() >= MAX_REQUESTS
    }

    /// Returns the number of leading requests that can be answered with this many `results`.
    fn answerable(&self, mut results: usize) -> usize {
        for (index, pending) in self.pending_replies.iter().enumerate() {
            match pending {
                PendingReply::Command | PendingReply::Exec(_) | PendingReply::Versions(_) => {
                    if results == 0 {
                        return index;
                    }
                    results -= 1;
                }
                PendingReply::Publish(_) | PendingReply::Ready(_) => {}
            }
        }
        self.pending_replies.len()
    }
}

impl Client {
    /// Executes the pipeline, and writes the replies as they arrive if `send_replies` is set. Nothing is in
    /// flight afterwards.
    pub(super) async fn execute_pipeline(&mut self, send_replies: bool) -> io::Result<()> {
        if self.pipeline.is_empty() {
            return Ok(());
        }
        self.submit_or_execute(send_replies).await?;
        let (mut replier, in_flight) = self.replier(send_replies);
        replier.answer_all(in_flight).await?;
        self.end_pipeline().await;
        Ok(())
    }

    /// Like [`Client::execute_pipeline`], but returns early if more input has arrived, and its batch could be
    /// submitted, or if reads have waited for the last batch. `has_answered` is that of
    /// [`Client::may_read_on`].
    pub(super) async fn execute_pipeline_until_input(&mut self, mut has_answered: bool) -> io::Result<()> {
        // Reads wait for the batches in flight. If a write arrives meanwhile, they all become the next batch.
        if self.in_flight.is_empty() || !self.pipeline.transactions.iter().all(Transaction::is_read_only) {
            self.submit_or_execute(true).await?;
        }
        if !self.in_flight.is_empty() {
            self.transport.write_now().transpose()?;
        }
        let mut has_input = false;
        while let Some(&SubmittedBatch { started, .. }) = self.pipeline.batches.first() {
            // Most clients send nothing until they have their replies. Input that was read ahead is still
            // there after a batch.
            if !has_input {
                let response = pin!(self.in_flight.wait(false));
                has_input =
                    matches!(select(response, pin!(self.transport.has_input())).await, Either::Right(_));
            }
            if has_input {
                let wants_room = self.may_read_on(has_answered);
                let (mut replier, in_flight) = self.replier(true);
                if replier.wait_for(in_flight.wait(wants_room), started).await? == Progress::Room {
                    return Ok(());
                }
            }
            let (mut replier, in_flight) = self.replier(true);
            replier.answer_oldest(in_flight).await?;
            has_answered = true;
        }
        if !self.pipeline.is_empty() {
            return self.session.check_token_unchanged();
        }
        self.end_pipeline().await;
        Ok(())
    }

    /// Returns whether the transactions may be in flight with others. Messages are sent in the order of the
    /// replies, and so are invalidations and redirects.
    pub(super) fn may_overlap(&self) -> bool {
        !self.pipeline.has_messages
            && self.subscriber.is_none()
            && self.tracking.is_none()
            && self.session.port != Port::Cluster
    }

    /// Executes transactions among which are blocking commands. One that finds nothing waits, and those behind it
    /// wait for it.
    async fn execute_with_attempts(&mut self, send_replies: bool) -> io::Result<()> {
        let (mut replier, in_flight) = self.replier(send_replies);
        replier.answer_all(in_flight).await?;
        if !replier.transport.charge_input() && !replier.transport.wait_for_input_memory().await {
            replier.pipeline.transactions.clear();
            return replier.fail_for_lack_of_memory().await;
        }
        let mut rest = std::mem::take(&mut self.pipeline.transactions);
        while !rest.is_empty() {
            rest = self.replier(send_replies).0.answer_until_blocked(rest).await?;
            if rest.is_empty() {
                break;
            }
            let command = rest.remove(0).commands.remove(0);
            self.publish_progress(self.journal.next_name());
            let reply = self.block(command).await?.ok_or_else(|| self.transport.hang_up())?;
            let result = Ok(Outcome::Executed([reply].into()));
            self.replier(send_replies).0.answer(vec![result], &Cost::default(), Instant::now()).await?;
            if self.session.closing {
                return Err(self.transport.hang_up());
            }
            self.session.check_token_unchanged()?;
            let scope = if rest.iter().all(Transaction::is_read_only) { Scope::All } else { Scope::Writes };
            if !rest.is_empty() && pause::end_of(scope).is_some() {
                self.wait_for_end_of_pause(scope).await?;
            }
        }
        Ok(())
    }

    /// Submits the transactions that have been collected as a batch. If they must run alone instead, this
    /// answers the batches in flight, and then executes them.
    async fn submit_or_execute(&mut self, send_replies: bool) -> io::Result<()> {
        self.pipeline.sources = SharedSources::default();
        if std::mem::take(&mut self.pipeline.has_attempts) {
            return Box::pin(self.execute_with_attempts(send_replies)).await;
        }
        let may_overlap = self.may_overlap();
        let (mut replier, in_flight) = self.replier(send_replies);
        let session = replier.session;
        if replier.pipeline.transactions.is_empty() && !in_flight.is_empty() {
            // The remaining requests are answered together with the last batch.
            return Ok(());
        }
        // Requests join the pipeline only for an authenticated client.
        let caller = session.caller.as_ref().ok_or(io::ErrorKind::PermissionDenied)?;
        let transactions = std::mem::take(&mut replier.pipeline.transactions);
        replier.pipeline.expected_len = transactions.len().min(IDLE_CAPACITY);

        // Without memory for the requests, fail them all before any is executed.
        if !replier.transport.charge_input() {
            Box::pin(replier.answer_all(in_flight)).await?;
            if !replier.transport.wait_for_input_memory().await {
                return Box::pin(replier.fail_for_lack_of_memory()).await;
            }
        }

        // The leading reads may be answered before the rest becomes a batch.
        let mut execution = session.node.router.pipeline(caller, transactions, session.options());
        loop {
            let started = Instant::now();
            if may_overlap && in_flight.submit(&mut execution).await {
                let earlier_bytes: usize = replier.pipeline.batches.iter().map(|batch| batch.bytes).sum();
                let bytes = replier.transport.pending_request_bytes - earlier_bytes;
                replier.pipeline.batches.push(SubmittedBatch { bytes, started });
                return Ok(());
            }
            if in_flight.is_empty() {
                replier.answer_next(&mut execution, Cost::default(), started).await?;
                if execution.is_done() {
                    return Ok(());
                }
                tokio::task::yield_now().await;
            } else {
                Box::pin(replier.answer_all(in_flight)).await?;
            }
            session.check_token_unchanged()?;
        }
    }

    /// Releases the memory of a pipeline whose requests have all been answered.
    async fn end_pipeline(&mut self) {
        debug_assert!(self.pipeline.is_empty() && self.in_flight.is_empty());
        self.pipeline.pending_replies.shrink_to(IDLE_CAPACITY);
        self.pipeline.has_messages = false;
        self.transport.pending_request_bytes = 0;
        if !self.transport.parser.buffer.is_empty() {
            tokio::task::yield_now().await;
        }
    }

    fn replier(&mut self, send_replies: bool) -> (Replier<'_>, &mut InFlight) {
        let may_stream = !self.must_return_soon();
        let Client { session, transport, pipeline, in_flight, tracking, journal, active_at, .. } = self;
        let tracking = tracking.as_deref_mut();
        (
            Replier { session, transport, pipeline, tracking, journal, active_at, send_replies, may_stream },
            in_flight,
        )
    }
}

/// The parts of a client that turn the results of its pipeline into replies.
struct Replier<'a> {
    session: &'a Session,
    transport: &'a mut Transport,
    pipeline: &'a mut Pipeline,
    tracking: Option<&'a mut ActiveTracking>,
    journal: &'a mut Journal,
    active_at: &'a mut Option<Instant>,
    send_replies: bool,
    /// Whether the socket may be written and read during a commit.
    may_stream: bool,
}

impl Replier<'_> {
    /// Answers all batches in flight.
    async fn answer_all(&mut self, in_flight: &mut InFlight) -> io::Result<()> {
        while let Some(&SubmittedBatch { started, .. }) = self.pipeline.batches.first() {
            self.wait_for(in_flight.wait(false), started).await?;
            self.answer_oldest(in_flight).await?;
        }
        Ok(())
    }

    /// Answers the oldest batch, which has its response. If that batch was interrupted, this also answers all others.
    async fn answer_oldest(&mut self, in_flight: &mut InFlight) -> io::Result<()> {
        let session = self.session;
        let router = &session.node.router;
        let mut was_interrupted = false;
        while let Some(&SubmittedBatch { started, .. }) = self.pipeline.batches.first()
            && let Some(finished) = in_flight.take_oldest(router, session.options()).await
        {
            *self.active_at = Some(started);
            match finished {
                Finished::Committed { results, cost } => {
                    // A client that does not read must not hold back the messages and the memory of the later batches.
                    let mut answering = pin!(self.answer(results, &cost, started));
                    match poll_once(answering.as_mut()).await {
                        Some(answered) => answered?,
                        None => join(answering, Box::pin(in_flight.complete_all(router))).await.0?,
                    }
                }
                Finished::Interrupted { rest, cost } => {
                    was_interrupted = true;
                    Box::pin(self.answer_rest(*rest, cost, started)).await?;
                }
            }
            self.transport.pending_request_bytes -= self.pipeline.batches.remove(0).bytes;
            in_flight.restart_timeout();
            if !was_interrupted {
                break;
            }
        }
        Ok(())
    }

    /// Executes and answers what remains of a batch that has cost `cost` since `started`.
    async fn answer_rest(
        &mut self,
        mut rest: router::Pipeline<'_>,
        cost: Cost,
        started: Instant,
    ) -> io::Result<()> {
        self.answer_next(&mut rest, cost, started).await?;
        while !rest.is_done() {
            tokio::task::yield_now().await;
            self.session.check_token_unchanged()?;
            self.answer_next(&mut rest, Cost::default(), Instant::now()).await?;
        }
        if self.pipeline.is_empty() { Ok(()) } else { self.session.check_token_unchanged() }
    }

    /// Executes and answers `transactions`. Returns those from the first attempt on that finds nothing.
    async fn answer_until_blocked(&mut self, transactions: Vec<Transaction>) -> io::Result<Vec<Transaction>> {
        let session = self.session;
        let caller = session.caller.as_ref().ok_or(io::ErrorKind::PermissionDenied)?;
        let mut execution = session.node.router.pipeline(caller, transactions, session.options());
        while !execution.is_done() {
            let started = Instant::now();
            let mut cost = Cost::default();
            let results = self.wait_for(metered(&mut cost, pin!(execution.next())), started).await?;
            let results = results.unwrap_or_default();
            if self.pipeline.answerable(results.len()) > 0 {
                self.answer(results, &cost, started).await?;
            }
            session.check_token_unchanged()?;
        }
        Ok(execution.into_held_back())
    }

    /// Waits for the next results of `execution`, which may cover only a part of it, and answers their requests.
    async fn answer_next(
        &mut self,
        execution: &mut router::Pipeline<'_>,
        mut cost: Cost,
        started: Instant,
    ) -> io::Result<()> {
        *self.active_at = Some(started);
        let results = self.wait_for(metered(&mut cost, pin!(execution.next())), started).await?;
        self.answer(results.unwrap_or_default(), &cost, started).await
    }

    /// Waits for `execution`, which began at `started`, and reads the next requests meanwhile. Fails if the
    /// client has gone.
    async fn wait_for<F: Future>(&mut self, execution: F, started: Instant) -> io::Result<F::Output> {
        let streaming = self.may_stream.then_some(self.session);
        let output = unless_abandoned(execution, self.transport, started, streaming).await;
        output.ok_or_else(|| {
            self.journal.record_failure(self.session, started.elapsed(), &ABANDONED);
            io::ErrorKind::ConnectionAborted.into()
        })
    }

    /// Answers the leading requests with the `results` of their transactions.
    async fn answer(
        &mut self,
        results: Vec<Result<Outcome>>,
        cost: &Cost,
        started: Instant,
    ) -> io::Result<()> {
        let Replier { session, transport, pipeline, tracking, journal, .. } = self;
        let caller = session.caller.as_ref().ok_or(io::ErrorKind::PermissionDenied)?;
        let count = pipeline.answerable(results.len());
        if count == 0 {
            return Err(io::Error::other("the router returned too few results"));
        }
        transport.pending_reply_bytes = results.iter().flatten().map(Outcome::size).sum();

        // Publish the messages whose preceding transactions have completed.
        let mut receivers = Vec::new();
        if pipeline.has_messages {
            transport.charge_output();
            let message = |pending: &PendingReply| {
                if let PendingReply::Publish(message) = pending { Some(message.clone()) } else { None }
            };
            let messages = pipeline.pending_replies.iter().take(count).filter_map(message).collect();
            receivers = Box::pin(session.node.push.publish(caller, messages)).await;
        }

        // Match the results with their requests, and write the replies in order.
        let mut results = results.into_iter();
        let mut receivers = receivers.into_iter();
        let elapsed = started.elapsed();
        let mut answered = 0;
        let mut failures = Vec::new();
        for pending in pipeline.pending_replies.drain(..count) {
            let is_exec = matches!(pending, PendingReply::Exec(_));
            let reply = match pending {
                PendingReply::Command => {
                    results.next().map(|result| or_error(result.map(Outcome::into_reply)))
                }
                PendingReply::Exec(replies) => {
                    results.next().map(|result| replies.finish(result).unwrap_or_else(Reply::Error))
                }
                PendingReply::Versions(check) => {
                    let outcome = results.next().and_then(Result::ok);
                    if let Some(tracking) = tracking {
                        tracking.confirm(&check, outcome);
                    }
                    continue;
                }
                PendingReply::Publish(_) => {
                    receivers.next().map(|count| or_error(count.map(|count| Reply::Integer(count as i64))))
                }
                PendingReply::Ready(reply) => Some(reply),
            };
            let reply = reply.ok_or(io::ErrorKind::UnexpectedEof)?;
            if let Some(error) = error_of(&reply, is_exec) {
                if session.hangs_up_instead_of(error) {
                    journal.record_failure(session, elapsed, error);
                    return Err(transport.hang_up());
                }
                failures.push((answered, error.clone()));
            }
            answered += 1;
            if self.send_replies && !transport.try_write_reply(&reply) {
                transport.write_reply(reply, session.resp3, Some(caller)).await?;
            }
        }
        if answered > 0 {
            journal.record(
                session,
                Execution { count: answered, duration_us: micros(elapsed), cost },
                &failures,
            );
        }
        transport.pending_reply_bytes = 0;

        // Send these replies now if others are pending, because those may take a while.
        if !pipeline.is_empty() {
            transport.write_now().transpose()?;
            transport.charge_output();
        }
        Ok(())
    }

    /// Answers all requests without executing any.
    async fn fail_for_lack_of_memory(&mut self) -> io::Result<()> {
        self.journal.record_failure(self.session, Duration::ZERO, &NO_MEMORY);
        for pending in self.pipeline.pending_replies.drain(..) {
            match pending {
                PendingReply::Versions(check) => {
                    if let Some(tracking) = &mut self.tracking {
                        tracking.confirm(&check, None);
                    }
                }
                _ if !self.send_replies => {}
                PendingReply::Ready(reply) => {
                    self.transport.write_reply(reply, self.session.resp3, None).await?
                }
                PendingReply::Command | PendingReply::Exec(_) | PendingReply::Publish(_) => {
                    self.transport.write_error(&NO_MEMORY.text());
                }
            }
        }
        Ok(())
    }
}

/// Returns the output of `future` if it is ready.
fn poll_once<F: Future + Unpin>(mut future: F) -> impl Future<Output = Option<F::Output>> {
    poll_fn(move |context| match Pin::new(&mut future).poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => Poll::Ready(None),
    })
}

fn or_error(result: Result<Reply>) -> Reply {
    result.unwrap_or_else(|error| Reply::Error(from_error(&error)))
}
