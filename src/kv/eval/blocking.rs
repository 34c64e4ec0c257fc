//! Blocking commands.
//!
//! By default, a blocking command returns nil if no data is available, as it does inside `MULTI`. If it has a
//! [`Wait`], the leader parks it instead; see [`super::waiters`].
//!
//! Once a command has waited, it follows Redis' rules for a blocked client: it is served from one key at a time,
//! and ignores keys of the wrong type.

use super::request::{Request, Transaction, Wait};
use crate::encoding::codec::Blob;
use crate::kv::model::{Failure, Key, Keys, Outcome, Reply};
use crate::kv::txn::Txn;
use crate::kv::types::command::Command;
use crate::kv::types::list::ListCommand;
use crate::kv::types::sorted_set::SortedSetCommand;
use crate::kv::types::stream::{ReadPosition, StreamCommand, StreamRead};
use crate::store::record::ValueType;
use smallvec::SmallVec;

/// The event that a blocked command is waiting for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Interest {
    List,
    SortedSet,
    Stream,
    /// Stream entries that the consumer group with this name has not delivered.
    Group(Blob),
}

impl Interest {
    /// Returns whether waiters with this interest compete for the same elements, so that each element is delivered
    /// to only one waiter.
    pub fn consumes_elements(&self) -> bool {
        *self != Interest::Stream
    }

    /// Returns the size of the name that the interest holds, in bytes.
    pub fn size(&self) -> usize {
        if let Interest::Group(name) = self { name.len() } else { 0 }
    }
}

impl Transaction {
    /// Returns a transaction for a blocking `command` that does not wait, and ends its request if it finds nothing.
    pub fn attempt(command: Command) -> Transaction {
        Transaction { wait: Some(Wait { timeout_ms: 0, rank: 0 }), ..Transaction::single(command) }
    }

    /// Returns whether this is an [attempt](Transaction::attempt) that has found nothing.
    pub fn is_vain_attempt<E>(&self, result: &Result<Outcome, E>) -> bool {
        self.wait.is_some()
            && matches!(result, Ok(Outcome::Executed(replies)) if matches!(replies[..], [Reply::Nil | Reply::NilArray]))
    }
}

impl Request {
    /// Returns the command and its `Wait` if the request consists of a single blocking command with a `Wait`.
    pub fn as_blocking(&self) -> Option<(&Command, Wait)> {
        let [Transaction { commands, preconditions, wait: Some(wait), .. }] = &self.transactions[..] else {
            return None;
        };
        let [command] = &commands[..] else { return None };
        (preconditions.is_empty() && command.block_timeout_ms().is_some()).then_some((command, *wait))
    }
}

/// Returns the event that a blocking command waits for and the keys that it waits on.
pub fn interest_of(request: &Request) -> Option<(Interest, Keys<'_>)> {
    let (command, _) = request.as_blocking()?;
    let interest = match command {
        Command::List(_) => Interest::List,
        Command::SortedSet(_) => Interest::SortedSet,
        Command::Stream(StreamCommand::Read(read)) => match &read.consumer {
            Some((group, _)) => Interest::Group(group.to_vec().into()),
            None => Interest::Stream,
        },
        _ => return None,
    };
    Some((interest, command.blocking_keys()))
}

/// Returns whether a blocking command found no data and must keep waiting. In that case it has no reply and no receipt.
pub fn is_unserved(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Executed(replies) if replies.is_empty())
}

/// Evaluates a blocking command that has just arrived. If it has to wait for the entries after `$`, `resolved`
/// is set to a copy of the command in which `$` is replaced with concrete IDs.
pub fn attempt(
    txn: &mut Txn<'_>,
    command: &Command,
    wait: Wait,
    resolved: &mut Option<Command>,
) -> Result<Outcome, Failure> {
    let outcome = if wait.rank == 0 { execute(txn, command)? } else { resume(txn, command, None)? };
    if !is_unserved(&outcome) {
        return Ok(outcome);
    }
    if wait.timeout_ms == 0 {
        return Ok(Outcome::Executed([Reply::NilArray].into()));
    }
    if let Command::Stream(stream @ StreamCommand::Read(read)) = command
        && wait.rank == 0
        && read.consumer.is_none()
        && read
            .streams
            .iter()
            .any(|(_, position)| matches!(position, Ok(ReadPosition::New | ReadPosition::Last)))
    {
        *resolved = Some(stream.resolve_positions(txn)?.into());
    }
    Ok(outcome)
}

/// Re-evaluates a waiting command against the key `changed`, or against each of its keys if `changed` is `None`.
pub fn resume(txn: &mut Txn<'_>, command: &Command, changed: Option<&Key>) -> Result<Outcome, Failure> {
    let keys = command.blocking_keys().into_iter().enumerate();
    for (index, key) in keys.filter(|(_, key)| changed.is_none_or(|changed| changed == *key)) {
        let value_type = txn.lookup(key)?.meta().map(|meta| meta.value_type);
        let Some(narrowed) = narrow(command, index, key, value_type) else { continue };
        let outcome = execute(txn, &narrowed)?;
        if !is_unserved(&outcome) {
            return Ok(outcome);
        }
    }
    Ok(Outcome::Executed(SmallVec::new()))
}

/// Restricts a command to `key`, which is at `index` among its blocking keys. Returns `None` if a key of
/// `value_type` cannot serve it.
fn narrow(command: &Command, index: usize, key: &Key, value_type: Option<ValueType>) -> Option<Command> {
    Some(match (command, value_type) {
        (&Command::List(ListCommand::PopFirst { end, count, timeout_ms, .. }), Some(ValueType::List)) => {
            ListCommand::PopFirst { keys: vec![key.clone()], end, count, timeout_ms }.into()
        }
        (Command::List(ListCommand::Move { .. }), Some(ValueType::List)) => command.clone(),
        (
            &Command::SortedSet(SortedSetCommand::PopFirst { end, count, timeout_ms, .. }),
            Some(ValueType::SortedSet),
        ) => SortedSetCommand::PopFirst { keys: vec![key.clone()], end, count, timeout_ms }.into(),
        (Command::Stream(StreamCommand::Read(read)), _) => {
            let streams = vec![read.streams.get(index)?.clone()];
            let consumer = read.consumer.clone();
            StreamCommand::Read(Box::new(StreamRead { streams, consumer, waiting: true, ..**read })).into()
        }
        _ => return None,
    })
}

fn execute(txn: &mut Txn<'_>, command: &Command) -> Result<Outcome, Failure> {
    Ok(Outcome::Executed(match command.execute(txn) {
        Ok(Reply::Nil | Reply::NilArray) => SmallVec::new(),
        Err(Failure::Command(error)) => [Reply::Error(error)].into(),
        reply => [reply?].into(),
    }))
}
