//! A group's response to a request.

use super::request::Transaction;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::migrations::Departure;
use crate::kv::model::{Cost, Message, Outcome, Pin, Reply, WholeUse, not_owner};
use crate::kv::txn::SharedAudience;
use crate::kv::types::command::Command;
use crate::limits::Reservation;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, OnceLock};

/// A group's response to a [`super::request::Request`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Response {
    /// The results of the transactions that were executed, which are a prefix of the request. An error is final and
    /// means that the transaction wrote nothing. An `Overloaded` error is always the last result.
    pub results: Vec<Result<Outcome>>,
    /// Why the remaining transactions were not executed. `None` if all transactions were executed.
    pub stop: Option<Stop>,
    /// For stale reads, how many milliseconds the replica may lag behind its leader, if that is known.
    pub lag_ms: Option<u64>,
    pub cost: Cost,
    /// The messages that the transactions published. They are delivered by the router on the leader's node.
    #[serde(skip)]
    pub publications: Publications,
    /// Pays for the replies and the messages, unless they are small.
    #[serde(skip)]
    pub memory: Option<Reservation>,
    /// The mark that must be logged before the next transaction is answered from a snapshot.
    #[serde(skip)]
    pub missing_mark: Option<Box<WholeUse>>,
}

impl Response {
    /// Calls [`Outcome::for_each_pin`] for each result.
    pub fn for_each_pin(&mut self, mut visit: impl FnMut(&mut Pin, bool)) {
        self.results.iter_mut().flatten().for_each(|outcome| outcome.for_each_pin(&mut visit));
    }

    /// Returns the reply to a request with one command.
    ///
    /// # Errors
    ///
    /// Returns the transaction's error, or the result of [`Stop::into_error`] if the transaction was not executed.
    pub fn into_reply(self) -> Result<Reply> {
        match self.results.into_iter().next() {
            Some(result) => result.map(Outcome::into_reply),
            None => Err(self.stop.unwrap_or(Stop::Yield).into_error()),
        }
    }
}

/// Why a group did not execute the rest of a request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Stop {
    /// The batch or the response is full. Submit the rest again immediately.
    Yield,
    /// The next transaction accesses a slot that the group does not own.
    NotOwner {
        slot: u16,
        /// Where the slot has gone, if it left in the group's latest migration.
        departure: Option<Box<Departure>>,
    },
    /// The next transaction is a [share](super::request::Atomicity::Share), but the group has all of database 0. Submit
    /// the shares together.
    Whole,
    /// A slot is frozen, or a value is being repaired. Submit the rest again after a backoff.
    Retry(Error),
    /// Like `Retry`, but the group is working off a backlog, so waiting for it is not a failure.
    Throttled,
    /// A blocking command found nothing during its [`super::request::Wait`]. Submit it again to continue waiting.
    Blocked {
        /// The command's rank among the waiters, to be passed to the next attempt.
        rank: u64,
        /// The command to use for the next attempt, if it differs from the original.
        resolved: Option<Box<crate::kv::types::command::Command>>,
    },
}

impl Stop {
    /// Returns the error to report if the rest of the request is not submitted again.
    pub fn into_error(self) -> Error {
        match self {
            Stop::Yield => Error::new(ErrorCode::Overloaded, "too many expensive writes are in progress"),
            Stop::NotOwner { slot, .. } => not_owner(slot),
            Stop::Whole => Error::new(ErrorCode::Moved, "database 0 is no longer spread"),
            Stop::Retry(error) => error,
            Stop::Throttled => Error::new(
                ErrorCode::Migrating,
                "writes are waiting for a migration, for eviction or for disk space",
            )
            .hint("retry in a moment"),
            Stop::Blocked { .. } => {
                Error::new(ErrorCode::DeadlineExceeded, "the blocking command found nothing")
            }
        }
    }
}

/// The messages of the transactions of a request. Whoever sends them takes them out.
#[derive(Debug, Default)]
pub struct Publications {
    /// The messages, in order.
    pub messages: Vec<Message>,
    /// The replies that must be filled in with a channel's receiver count, which is not known during evaluation.
    /// Each element is the transaction index, the command index, the channel, and whether that is sharded.
    pub replies: Vec<(usize, usize, (Blob, bool))>,
    /// Set if there are messages.
    pub audience: Option<SharedAudience>,
}

impl Drop for Publications {
    /// A replica that fails or falls behind drops its responses, although their entries may commit.
    fn drop(&mut self) {
        if !self.messages.is_empty()
            && let Some(audience) = self.audience.as_deref().and_then(OnceLock::get)
        {
            audience.report_loss();
        }
    }
}

impl Publications {
    /// Takes the `messages` of `transaction`, which is at `index` in its request.
    pub fn add(
        &mut self,
        index: usize,
        transaction: &Transaction,
        messages: &mut Vec<Message>,
        audience: &SharedAudience,
    ) {
        self.audience.get_or_insert_with(|| Arc::clone(audience));
        self.messages.append(messages);
        for (position, command) in transaction.commands.iter().enumerate() {
            if let Command::Publish(message) = command {
                self.replies.push((index, position, (message.channel.clone(), message.is_sharded)));
            }
        }
    }
}
