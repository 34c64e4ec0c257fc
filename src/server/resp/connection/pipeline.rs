//! The requests of a client that are waiting to be executed together.
//!
//! Commands on keys, `MULTI` blocks and `PUBLISH` all join the pipeline, so they share a commit. The transactions go to
//! the router as one sequence. A message is sent once the transactions before it have completed.

use super::tracking::VersionCheck;
use super::{ABANDONED, Client, NO_MEMORY, unless_abandoned};
use crate::activity::Execution;
use crate::error::Result;
use crate::kv::{Command, CommandError, Cost, Message, Outcome, Reply, Transaction};
use crate::latency::micros;
use crate::router::{MAX_RETRIED_PIPELINE_LEN, Options, Router, metered};
use crate::server::resp::errors::{error_of, from_error};
use crate::server::resp::transaction::{COMMAND_TIMEOUT, ExecReplies};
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
pub(super) enum Slot {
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

#[derive(Default)]
pub(super) struct Pipeline {
    slots: VecDeque<Slot>,
    transactions: Vec<Transaction>,
    has_messages: bool,
    has_exec: bool,
    /// The number of transactions that the next pipeline is likely to have.
    expected_len: usize,
}

impl Pipeline {
    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Adds a request that has no transaction of its own.
    pub(super) fn push(&mut self, slot: Slot) {
        self.has_messages |= matches!(slot, Slot::Publish(_));
        self.slots.push_back(slot);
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
    pub(super) fn push_transaction(&mut self, transaction: Transaction, slot: Slot) {
        self.has_exec |= matches!(slot, Slot::Exec(_));
        if self.transactions.is_empty() {
            self.transactions.reserve_exact(self.expected_len.max(1));
        }
        self.transactions.push(transaction);
        self.slots.push_back(slot);
    }

    /// `bytes` is the size of the requests. `MULTI` blocks stay few enough for the router to retry them.
    pub(super) fn is_full(&self, bytes: usize) -> bool {
        bytes >= MAX_BYTES
            || self.slots.len() >= MAX_REQUESTS
            || self.has_exec && self.transactions.len() >= MAX_RETRIED_PIPELINE_LEN
    }

    /// Returns the number of leading requests that can be answered with this many `results`.
    fn answerable(&self, mut results: usize) -> usize {
        let is_answered = |slot: &&Slot| match slot {
            Slot::Command | Slot::Exec(_) | Slot::Versions(_) => {
                results.checked_sub(1).inspect(|left| results = *left).is_some()
            }
            Slot::Publish(_) | Slot::Ready(_) => true,
        };
        self.slots.iter().take_while(is_answered).count()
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
        let (router, transactions) = (&session.node.router, std::mem::take(&mut pipeline.transactions));
        let has_messages = std::mem::take(&mut pipeline.has_messages);
        (pipeline.has_exec, pipeline.expected_len) = (false, transactions.len().min(IDLE_CAPACITY));
        if !transport.charge_input() && !transport.wait_for_input_memory().await {
            journal.record_failure(session, Duration::ZERO, &CommandError::new(NO_MEMORY));
            for slot in pipeline.slots.drain(..) {
                match slot {
                    Slot::Versions(check) => {
                        tracking.iter().for_each(|tracking| tracking.confirm(&check, None))
                    }
                    _ if !send_replies => {}
                    Slot::Ready(reply) => Box::pin(transport.write_reply(reply, session.resp3, None)).await?,
                    Slot::Command | Slot::Exec(_) | Slot::Publish(_) => transport.write_error(NO_MEMORY),
                }
            }
            transport.pending_request_bytes = 0;
            return Ok(());
        }
        let mut execution = router.pipeline(caller, transactions, Options::new(COMMAND_TIMEOUT));
        loop {
            let (started, mut cost) = (Instant::now(), Cost::default());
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
            let mut receivers = Vec::new();
            if has_messages {
                transport.charge_output();
                let message = |slot: &Slot| {
                    if let Slot::Publish(message) = slot { Some(message.clone()) } else { None }
                };
                let messages = pipeline.slots.iter().take(count).filter_map(message).collect();
                receivers = Box::pin(router.publish(caller, messages)).await;
            }
            let (mut results, mut receivers, elapsed) =
                (results.into_iter(), receivers.into_iter(), started.elapsed());
            let (mut answered, mut failures) = (0, Vec::new());
            for slot in pipeline.slots.drain(..count) {
                let is_exec = matches!(slot, Slot::Exec(_));
                let reply = match slot {
                    Slot::Command => results.next().map(|result| or_error(result.map(Outcome::into_reply))),
                    Slot::Exec(replies) => {
                        results.next().map(|result| replies.finish(result).unwrap_or_else(Reply::Error))
                    }
                    Slot::Versions(check) => {
                        let outcome = results.next().and_then(Result::ok);
                        tracking.as_deref().inspect(|tracking| tracking.confirm(&check, outcome));
                        continue;
                    }
                    Slot::Publish(_) => receivers
                        .next()
                        .map(|count| or_error(count.map(|count| Reply::Integer(count as i64)))),
                    Slot::Ready(reply) => Some(reply),
                };
                let reply = reply.ok_or(io::ErrorKind::UnexpectedEof)?;
                if let Some(error) = error_of(&reply, is_exec) {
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
        pipeline.slots.shrink_to(IDLE_CAPACITY);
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
