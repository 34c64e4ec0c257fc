//! Runs the preconditions and commands of a transaction, for writes and reads alike.

use super::request::{Atomicity, Expected, Precondition, Transaction};
use super::response::{Response, Stop};
use crate::access::{DatabaseId, Role};
use crate::api::slots::database_of_slot;
use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::kv::model::{Failure, Outcome, Reply, UseKind};
use crate::kv::txn::{Published, Txn};
use crate::kv::types::command::Command;
use crate::kv::types::key::KeyCommand;
use crate::kv::types::keyspace::KeyspaceCommand;
use crate::kv::types::string::StringCommand;
use crate::store::record::ValueType;
use smallvec::SmallVec;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The number of replies in a transaction that may share memory with pages and headers.
const MAX_SHARING_REPLIES: usize = 1024;

/// Turns a panic in `evaluate` into a failure. That is safe because evaluation changes only hints and the
/// overlay, and the caller rolls back the overlay.
pub fn catch_panic<T>(evaluate: impl FnOnce() -> Result<T, Failure>) -> Result<T, Failure> {
    catch_unwind(AssertUnwindSafe(evaluate)).unwrap_or_else(|_| {
        let error = Error::new(ErrorCode::Internal, "the request caused a panic")
            .outcome(ErrorOutcome::NothingWritten);
        Err(Failure::Abort(error.hint("this is a bug in catstore; please report it with the node's log")))
    })
}

/// Whether a node rather than a client issued `transaction`.
pub fn is_internal(transaction: &Transaction) -> bool {
    matches!(transaction.commands[..], [Command::Internal(_)])
}

/// Runs the checks that must pass before the transaction accesses any row.
pub fn admit(txn: &Txn<'_>, transaction: &Transaction) -> Result<(), Failure> {
    transaction.check_limits(&txn.config().request_limits())?;
    if transaction.commands.iter().any(|command| matches!(command, Command::Internal(_))) {
        return Ok(txn.caller().check_role(Role::Admin)?);
    }
    let role = match transaction.commands[..] {
        [Command::Keyspace(KeyspaceCommand::Count(_))] if transaction.preconditions.is_empty() => {
            Role::Monitor
        }
        _ if transaction.is_read_only() => Role::Read,
        _ => Role::Write,
    };
    txn.caller().check_role(role)?;
    // A node that reaches no master still accepts the tokens of a database that has been dropped.
    let is_dropped =
        |database: DatabaseId| database.generation < txn.control().policy(database.number).generation;
    if txn.caller().database_ids().any(is_dropped) {
        return Err(Error::new(ErrorCode::Forbidden, "the database of this token has been dropped").into());
    }
    txn.environment.applied.check_adopted()?;
    // The sender has split a command by outdated routes, which must not cost the command its atomicity.
    if transaction.atomicity == Atomicity::Share && txn.slots().is_whole(0) {
        return Err(Failure::Whole);
    }
    Ok(())
}

/// Makes `txn` notice if `transaction` uses database 0 as a whole; see [`Txn::take_whole_use`].
#[inline]
pub fn observe(txn: &mut Txn<'_>, transaction: &Transaction) {
    match (&transaction.commands[..], &transaction.preconditions[..]) {
        ([Command::String(StringCommand::Get(_) | StringCommand::Set(_))], []) => {}
        _ => observe_any(txn, transaction),
    }
}

#[inline(never)]
fn observe_any(txn: &mut Txn<'_>, transaction: &Transaction) {
    let kind = match (&transaction.commands[..], &transaction.preconditions[..]) {
        // These two access keys that they do not declare.
        ([Command::Script(_)], []) => UseKind::Script,
        ([Command::Key(KeyCommand::Sort(_))], []) => UseKind::Command,
        ([command], []) if command.keys().len() < 2 => return,
        ([_], []) if transaction.wait.is_some() => UseKind::BlockingCommand,
        (_, []) if transaction.atomicity.allows_split() => UseKind::ScatteredCommand,
        ([command], []) if !command.may_span_groups() => UseKind::Command,
        _ => UseKind::Transaction,
    };
    if transaction.leaves_no_mark || !txn.wants_whole_use(kind) {
        return;
    }
    let home_slot = transaction.home_slot();
    if database_of_slot(home_slot) == 0 {
        txn.observe_slots(kind, home_slot, transaction.keys());
    }
}

pub fn run(txn: &mut Txn<'_>, transaction: &Transaction) -> Result<Outcome, Failure> {
    // Nothing runs unless every precondition holds.
    for (index, Precondition { key, expected }) in transaction.preconditions.iter().enumerate() {
        let entry = txn.lookup(key)?;
        let holds = match *expected {
            Expected::Version(version) if entry.version() == Some(version) => true,
            // `WATCH` ignores what has only changed the consumer groups of a stream.
            Expected::Version(version) => {
                transaction.atomicity == Atomicity::Atomic
                    && entry
                        .meta()
                        .is_some_and(|meta| meta.value_type == ValueType::Stream && meta.version > version)
                    && !txn.deletions.as_ref().ok_or(Failure::NeedsLog)?.may_have_existed_since(key, version)
            }
            Expected::Exists => entry.exists(),
            Expected::Absent => !entry.exists(),
            Expected::AbsentSince(version) => txn.is_absent_since(&entry, version)?,
        };
        if !holds {
            return Ok(Outcome::PreconditionFailed { index, current: entry.version() });
        }
    }

    // An error becomes the reply of its command, unless the transaction is all or nothing.
    let mut replies = SmallVec::with_capacity(transaction.commands.len());
    for command in &transaction.commands {
        let mut reply = match command.execute(txn) {
            Err(Failure::Command(error)) => Reply::Error(error),
            Err(Failure::Abort(error)) if error.code() == ErrorCode::CrossSlot => {
                // A key that was not declared may have moved together with the rest of the transaction.
                let home = transaction.home_slot();
                return Err(txn
                    .slots()
                    .owner(home)
                    .map_or(Failure::NotOwner(home), |_| Failure::Abort(error)));
            }
            result => result?,
        };
        if replies.len() >= MAX_SHARING_REPLIES {
            // Not every command visits a row.
            txn.budget.charge_row()?;
            reply.unshare();
        }
        match (transaction.atomicity, reply) {
            (Atomicity::Atomic | Atomicity::PerGroup | Atomicity::Share, reply) => replies.push(reply),
            (Atomicity::AllOrNothing, Reply::Error(error)) => {
                // The holder of a lock sends thousands of commands at a time.
                if txn.held_lock.is_some()
                    && let Some(key) = command.keys().first()
                {
                    return Err(error.at_key(&printable(key.name())).into());
                }
                return Err(error.into());
            }
            (Atomicity::AllOrNothing, _) => {}
        }
    }
    if let Some(origin) = transaction.origin {
        txn.record_origin(origin);
    }
    Ok(Outcome::Executed(replies))
}

impl Response {
    /// Adds the result of the next transaction, or the reason to stop before it. Propagates failures that
    /// depend on how the transaction was run.
    pub fn add(&mut self, result: Result<Outcome, Failure>, applied: &Published) -> Result<(), Failure> {
        match result {
            Ok(outcome) => self.results.push(Ok(outcome)),
            Err(Failure::Abort(error) | Failure::AbortAfterCleanup(error)) => {
                // The client may retry this transaction, so later ones must not overtake it. The router rejects
                // them.
                if error.code() == ErrorCode::Overloaded {
                    self.stop = Some(Stop::Yield);
                }
                self.results.push(Err(error));
            }
            Err(Failure::Command(error)) => {
                self.results.push(Err(Error::new(ErrorCode::BadRequest, error.text())))
            }
            Err(Failure::NotOwner(slot)) => {
                let departure = applied.control.migrations.departure();
                let departure = departure.filter(|departure| departure.slots.contains(slot)).map(Box::new);
                self.stop = Some(Stop::NotOwner { slot, departure });
            }
            Err(Failure::Whole) => self.stop = Some(Stop::Whole),
            Err(Failure::Throttled) => self.stop = Some(Stop::Throttled),
            Err(Failure::Retry(error)) => self.stop = Some(Stop::Retry(error)),
            Err(failure @ (Failure::NeedsFullBudget | Failure::NeedsLog | Failure::Storage(_))) => {
                return Err(failure);
            }
        }
        Ok(())
    }
}
