//! Batches the commands that a client has sent, so that each group gets them in one request, and keeps their replies in order.

use super::failure_of;
use super::reply::RespValue;
use super::strings::{KeyPlan, RespError, Wording};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::operation::{Operation, Operations, Outcome};
use crate::server::handler::Context;
use crate::server::node::Node;
use crate::server::operate::{Watched, check_transaction, operate};
use std::time::{Duration, Instant};

/// A batch is executed once its operations and replies reach this many bytes.
pub(super) const MAX_BATCH_BYTES: usize = 1 << 20;
/// A batch is executed once it has this many operations.
const MAX_BATCH_OPERATIONS: usize = 1024;
/// The assumed size of the reply to a read, in bytes.
const READ_REPLY_BYTES: usize = 8 << 10;
/// Clients retry after about two seconds of silence, so they must get a reply sooner.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_millis(1900);

/// The reply to one command.
enum Slot {
    Ready(RespValue),
    /// Built from the outcomes of the next `operations` operations.
    Pending {
        operations: usize,
        wording: Wording,
    },
}

/// Commands that are waiting to be executed together.
pub(super) struct Pipeline {
    operations: Vec<Operation>,
    replies: Vec<Slot>,
    /// The encoded size of `operations`, in bytes.
    operation_bytes: usize,
    /// The actual or assumed size of `replies`, in bytes.
    reply_bytes: usize,
    started: Instant,
}

impl Default for Pipeline {
    fn default() -> Pipeline {
        Pipeline {
            operations: Vec::new(),
            replies: Vec::new(),
            operation_bytes: 0,
            reply_bytes: 0,
            started: Instant::now(),
        }
    }
}

impl Pipeline {
    /// Adds a command on keys, or its error if it exceeds a limit.
    pub(super) fn push(&mut self, node: &Node, planned: KeyPlan) {
        if let Err(failure) =
            planned.and_then(|planned| self.try_push(node, planned).map_err(|it| failure_of(&it)))
        {
            self.answer(Err(failure));
        }
    }

    /// Adds a command on keys. Fails with the errors of [`check_transaction`].
    pub(super) fn try_push(
        &mut self,
        node: &Node,
        (operations, wording): (Vec<Operation>, Wording),
    ) -> Result<()> {
        let bytes = operations.iter().map(Operation::size).sum();
        check_transaction(node, 0, &operations, bytes)?;
        self.operation_bytes += bytes;
        self.reply_bytes += READ_REPLY_BYTES * operations.iter().filter(|it| it.is_read()).count();
        self.replies.push(Slot::Pending { operations: operations.len(), wording });
        self.operations.extend(operations);
        Ok(())
    }

    /// Adds a reply that needs no operations.
    pub(super) fn answer(&mut self, reply: Result<RespValue, RespError>) {
        let reply = reply.unwrap_or_else(RespValue::Error);
        self.reply_bytes += reply.size();
        self.replies.push(Slot::Ready(reply));
    }

    /// Returns the encoded size of the pending operations, in bytes.
    pub(super) fn operation_bytes(&self) -> usize {
        self.operation_bytes
    }

    /// Returns the size of the replies that are already built, in bytes.
    pub(super) fn ready_bytes(&self) -> usize {
        self.replies.iter().map(|slot| if let Slot::Ready(reply) = slot { reply.size() } else { 0 }).sum()
    }

    /// Fails the pending commands without executing them.
    pub(super) fn cancel(&mut self) {
        let error =
            Error::new(ErrorCode::Overloaded, "the node's memory for requests and replies is used up");
        let count = std::mem::take(&mut self.operations).len();
        self.complete(vec![Err(error); count]);
    }

    /// Returns whether the batch should be executed before more commands are added.
    pub(super) fn is_full(&self) -> bool {
        self.operation_bytes + self.reply_bytes >= MAX_BATCH_BYTES
            || self.operations.len() >= MAX_BATCH_OPERATIONS
    }

    /// Executes each pending command as a transaction of its own.
    pub(super) async fn execute(&mut self, context: &Context<'_>) {
        let lengths = self.replies.iter().filter_map(|slot| match slot {
            Slot::Pending { operations, .. } => Some(*operations),
            Slot::Ready(_) => None,
        });
        let (lengths, list) = (lengths.collect(), std::mem::take(&mut self.operations));
        let count = list.len();
        let results = match count {
            0 => Vec::new(),
            _ => operate(context, Operations { list, lengths, ..Operations::default() }, REPLY_TIMEOUT)
                .await
                .map_or_else(|error| vec![Err(error); count], Option::unwrap_or_default),
        };
        self.complete(results);
    }

    /// Executes all pending commands as one transaction. Returns `false` if a watched key has changed.
    ///
    /// # Errors
    ///
    /// If no command was executed, or if that is unknown.
    pub(super) async fn execute_atomically(
        &mut self,
        context: &Context<'_>,
        watched: Watched,
    ) -> Result<bool> {
        let bytes = self.operation_bytes + watched.iter().map(|(key, _)| key.len()).sum::<usize>();
        check_transaction(context.node, watched.len(), &self.operations, bytes)?;
        let operations = Operations::new(watched, std::mem::take(&mut self.operations));
        let results = match operations.watched.is_empty() && operations.list.is_empty() {
            true => Some(Vec::new()),
            false => operate(context, operations, REPLY_TIMEOUT).await?,
        };
        let Some(results) = results else { return Ok(false) };
        let errors = results.iter().filter_map(|result| result.as_ref().err());
        if results.iter().all(Result::is_err)
            && let Some(error) = errors.min_by_key(|error| error.code() != ErrorCode::UnknownOutcome)
        {
            return Err(error.clone());
        }
        self.complete(results);
        Ok(true)
    }

    /// Builds the pending replies from one result per operation.
    fn complete(&mut self, results: Vec<Result<Outcome>>) {
        let mut results = results.into_iter();
        for slot in &mut self.replies {
            if let Slot::Pending { operations, wording } = slot {
                let mut own = results.by_ref().take(*operations);
                let reply = match own.by_ref().collect() {
                    Ok(outcomes) => wording.word(outcomes),
                    Err(error) => RespValue::Error(failure_of(&error)),
                };
                // After an error, the command's remaining results must not be taken for the next command's.
                own.for_each(drop);
                self.reply_bytes += reply.size();
                *slot = Slot::Ready(reply);
            }
        }
    }

    /// Empties an executed batch. Returns its replies, and the time since it was started.
    pub(super) fn take_replies(&mut self) -> (Vec<RespValue>, Duration) {
        let Pipeline { replies, started, .. } = std::mem::take(self);
        let ready = replies.into_iter().filter_map(|slot| match slot {
            Slot::Ready(reply) => Some(reply),
            Slot::Pending { .. } => None,
        });
        (ready.collect(), started.elapsed())
    }
}
