//! The requests of a client that are waiting to be executed together.
//!
//! Commands on keys, `MULTI` blocks and `PUBLISH` all join the pipeline, so they share a commit. The transactions go to
//! the router as one sequence. A message is sent once the transactions before it have completed.

use super::{ABANDONED, Client, NO_MEMORY, unless_abandoned};
use crate::activity::Execution;
use crate::error::Result;
use crate::kv::{Command, Cost, Key, Message, Outcome, Reply, SharedSources, Transaction};
use crate::router::{Router, metered};
use crate::server::resp::errors::{error_of, from_error};
use crate::server::resp::transaction::ExecReplies;
use crate::telemetry::latency::micros;
use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::time::{Duration, Instant};

/// A pipeline is executed once its size or its number of requests reaches these limits.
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

#[derive(Default)]
pub(super) struct Pipeline {
    pending_replies: VecDeque<PendingReply>,
    transactions: Vec<Transaction>,
    /// The scripts whose sources count toward the size of `transactions`.
    pub sources: SharedSources,
    has_messages: bool,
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
    /// messages that are waiting here, or those of a transaction for another group.
    pub(super) fn accepts(&self, transaction: &Transaction, router: &Router) -> bool {
        if !transaction.may_publish() {
            return true;
        }
        // Few scripts publish, so scripts for different groups still run concurrently.
        let is_script = |transaction: &Transaction| matches!(transaction.commands[..], [Command::Script(_)]);
        let is_ordered_after = |previous: &Transaction| {
            is_script(previous) && is_script(transaction)
                || router.group_of(previous) == router.group_of(transaction)
        };
        !self.has_messages
            && self.transactions.iter().rfind(|previous| previous.may_publish()).is_none_or(is_ordered_after)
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
    /// Executes the pipeline, and writes the replies as they arrive if `send_replies` is set.
    pub(super) async fn execute_pipeline(&mut self, send_replies: bool) -> io::Result<()> {
        if self.pipeline.is_empty() {
            return Ok(());
        }
        let Client { session, transport, pipeline, tracking, journal, active_at, .. } = self;
        // Requests join the pipeline only for an authenticated client.
        let caller = session.caller.as_ref().ok_or(io::ErrorKind::PermissionDenied)?;
        let router = &session.node.router;
        let transactions = std::mem::take(&mut pipeline.transactions);
        pipeline.sources = SharedSources::default();
        let has_messages = std::mem::take(&mut pipeline.has_messages);
        pipeline.expected_len = transactions.len().min(IDLE_CAPACITY);

        // Without memory for the requests, fail them all before any is executed.
        if !transport.charge_input() && !transport.wait_for_input_memory().await {
            journal.record_failure(session, Duration::ZERO, &NO_MEMORY);
            for pending in pipeline.pending_replies.drain(..) {
                match pending {
                    PendingReply::Versions(check) => {
                        if let Some(tracking) = tracking {
                            tracking.confirm(&check, None);
                        }
                    }
                    PendingReply::Ready(reply) => {
                        if send_replies {
                            Box::pin(transport.write_reply(reply, session.resp3, None)).await?;
                        }
                    }
                    PendingReply::Command | PendingReply::Exec(_) | PendingReply::Publish(_) => {
                        if send_replies {
                            transport.write_error(&NO_MEMORY.text());
                        }
                    }
                }
            }
            transport.pending_request_bytes = 0;
            return Ok(());
        }
        let mut execution = router.pipeline(caller, transactions, session.options());
        loop {
            // Wait for the next results, which may cover only a part of the pipeline.
            let started = Instant::now();
            let mut cost = Cost::default();
            *active_at = Some(started);
            let results =
                unless_abandoned(metered(&mut cost, pin!(execution.next())), transport, started).await;
            let Some(results) = results.map(Option::unwrap_or_default) else {
                journal.record_failure(session, started.elapsed(), &ABANDONED);
                return Err(io::ErrorKind::ConnectionAborted.into());
            };
            let count = pipeline.answerable(results.len());
            if count == 0 {
                return Err(io::Error::other("the router returned too few results"));
            }
            transport.pending_reply_bytes = results.iter().flatten().map(Outcome::size).sum();

            // Publish the messages whose preceding transactions have completed.
            let mut receivers = Vec::new();
            if has_messages {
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
                    PendingReply::Publish(_) => receivers
                        .next()
                        .map(|count| or_error(count.map(|count| Reply::Integer(count as i64)))),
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
                if send_replies && !transport.try_write_reply(&reply) {
                    transport.write_reply(reply, session.resp3, Some(caller)).await?;
                }
            }
            if answered > 0 {
                journal.record(
                    session,
                    Execution { count: answered, duration_us: micros(elapsed), cost: &cost },
                    &failures,
                );
            }
            transport.pending_reply_bytes = 0;
            if pipeline.is_empty() {
                break;
            }
            // Send these replies now, because the next ones may take a while.
            transport.write_now().transpose()?;
            transport.charge_output();
            tokio::task::yield_now().await;
            session.check_token_unchanged()?;
        }
        pipeline.pending_replies.shrink_to(IDLE_CAPACITY);
        transport.pending_request_bytes = 0;
        if !transport.parser.buffer.is_empty() {
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

fn or_error(result: Result<Reply>) -> Reply {
    result.unwrap_or_else(|error| Reply::Error(from_error(&error)))
}
