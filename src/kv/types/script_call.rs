//! The commands that a script can call.

use super::command::Command;
use super::keyspace::{KeyspaceCommand, ListQuery};
use crate::api::slots::{SLOT_COUNT, database_prefix, database_slot};
use crate::codec::Blob;
use crate::error::{Error, ErrorCode};
use crate::kv::model::glob::fixed_prefix;
use crate::kv::model::{CommandError, Failure, MAX_KEY_LEN, Reply, check_value_size};
use crate::kv::txn::{ScriptScope, Txn};

/// A parsed `redis.call`.
#[derive(Debug, Clone, PartialEq)]
pub enum ScriptCall {
    /// Execute a command in the script's transaction.
    Command(Command),
    /// Return this reply, which does not depend on any state.
    Reply(Reply),
    /// `SELECT`: use this database for the rest of the script.
    Select(u8),
    /// `TIME`.
    Time,
    /// `KEYS` with this pattern.
    Keys(Blob),
}

impl ScriptCall {
    /// Executes the call in the script's transaction.
    pub fn execute(self, txn: &mut Txn<'_>, scope: &mut ScriptScope) -> Result<Reply, Failure> {
        match self {
            ScriptCall::Command(command) => execute_command(txn, &command, scope.read_only),
            ScriptCall::Reply(reply) => Ok(reply),
            ScriptCall::Select(database) => {
                scope.database = database;
                Ok(Reply::Ok)
            }
            ScriptCall::Time => {
                let now = txn.wall_clock();
                let parts = [now / 1000, now % 1000 * 1000];
                Ok(Reply::Array(parts.map(|part| Reply::Bytes(part.to_string().into())).into()))
            }
            ScriptCall::Keys(pattern) => keys(txn, scope.database, &pattern),
        }
    }
}

fn execute_command(txn: &mut Txn<'_>, command: &Command, read_only: bool) -> Result<Reply, Failure> {
    if command.is_exclusive() || matches!(command, Command::Script(_) | Command::Internal(_)) {
        return Err(CommandError::new("ERR This Redis command is not allowed from script").into());
    }
    if read_only && !command.is_read() {
        return Err(CommandError::new("ERR Write commands are not allowed from read-only scripts.").into());
    }
    check_value_size(command.value_size(), txn.config().max_value)?;
    command.execute(txn)
}

/// Executes `KEYS`, which requires this group to own the whole database.
fn keys(txn: &mut Txn<'_>, database: u8, pattern: &[u8]) -> Result<Reply, Failure> {
    let slots = txn.slots();
    let is_local = match database_slot(database) {
        Some(slot) => slots.owner(slot).is_some(),
        None => (0..SLOT_COUNT).all(|slot| slots.owner(slot).is_some()),
    };
    if !is_local {
        let error =
            Error::new(ErrorCode::CrossSlot, "KEYS in a script needs the whole database in one group");
        return Err(error.hint("select a database from 1 to 15 before running the script").into());
    }
    let database = database_prefix(database);
    let prefix = [&database[..], txn.caller().narrow(fixed_prefix(pattern))?].concat();
    let (mut matcher, mut found) = (txn.budget.matcher(), Vec::new());
    if prefix.len() > MAX_KEY_LEN {
        return Ok(Reply::Array(found));
    }
    let mut query = ListQuery { prefix: prefix.into(), after: None, limit: usize::MAX, values: false };
    while let Reply::Page(page) = KeyspaceCommand::List(query.clone()).execute(txn)? {
        for entry in page.entries {
            let name = entry.key.0.slice(database.len()..);
            if matcher.matches(pattern, &name)? {
                found.push(Reply::Bytes(name.into()));
            }
        }
        query.after = page.after;
        if query.after.is_none() {
            break;
        }
        txn.budget.check_time()?;
    }
    Ok(Reply::Array(found))
}
