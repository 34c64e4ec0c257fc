//! Typed access to the arguments of a request.

use crate::cluster::slots::DATABASE_COUNT;
use crate::codec::Blob;
use crate::kv::wall_clock_ms;
use crate::kv::{CommandError, Expiry, Key, MAX_KEY_LEN, parse_integer};
use crate::server::resp::session::Session;
use bytes::Bytes;
use std::borrow::Cow;
use std::ops::Range;

/// The arguments of a request. Index 0 is the command name.
pub(in crate::server::resp) struct Args<'a> {
    arguments: &'a [Bytes],
    /// The database that keys refer to.
    pub(super) database: u8,
    /// The client's token, which owns the scripts that it loads.
    pub(super) token_id: Option<u64>,
}

/// How a time argument is expressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TimeUnit {
    Seconds,
    Milliseconds,
    UnixSeconds,
    UnixMilliseconds,
}

/// Returns the first 128 bytes of an argument as text, for matching options and for error messages.
pub(in crate::server::resp) fn excerpt(argument: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&argument[..argument.len().min(128)])
}

impl<'a> Args<'a> {
    pub(in crate::server::resp) fn new(arguments: &'a [Bytes], session: &Session) -> Args<'a> {
        let token_id = session.caller.as_ref().and_then(|caller| caller.token_id);
        Args { arguments, database: session.database, token_id }
    }

    /// The number of arguments, including the command name.
    pub(super) fn len(&self) -> usize {
        self.arguments.len()
    }

    /// The argument at `index`, or an empty slice if there is none.
    pub(super) fn get(&self, index: usize) -> &'a [u8] {
        self.arguments.get(index).map_or(&[], |argument| argument)
    }

    /// The arguments from `index` on.
    pub(super) fn rest(&self, index: usize) -> &'a [Bytes] {
        self.arguments.get(index..).unwrap_or_default()
    }

    /// The argument at `index`, without copying it.
    pub(super) fn blob(&self, index: usize) -> Blob {
        Blob(self.arguments.get(index).cloned().unwrap_or_default())
    }

    /// The argument at `index` in upper case, for matching options and subcommands.
    pub(super) fn option(&self, index: usize) -> String {
        excerpt(self.get(index)).to_ascii_uppercase()
    }

    /// The command name in lower case.
    pub(super) fn name(&self) -> String {
        excerpt(self.get(0)).to_ascii_lowercase()
    }

    pub(super) fn key(&self, index: usize) -> Result<Key, CommandError> {
        self.key_in(self.database, index)
    }

    pub(super) fn key_in(&self, database: u8, index: usize) -> Result<Key, CommandError> {
        Key::new(database, self.blob(index)).map_err(|_| {
            format!("ERR key length must be 1 to {MAX_KEY_LEN} bytes, got {}", self.get(index).len()).into()
        })
    }

    pub(in crate::server::resp) fn keys(&self, indexes: Range<usize>) -> Result<Vec<Key>, CommandError> {
        indexes.map(|index| self.key(index)).collect()
    }

    pub(super) fn integer(&self, index: usize) -> Result<i64, CommandError> {
        parse_integer(self.get(index)).ok_or(CommandError::NOT_AN_INTEGER)
    }

    /// Parses the argument at `index` as the number of a database.
    pub(super) fn database_at(&self, index: usize) -> Result<u8, CommandError> {
        let database = u8::try_from(self.integer(index)?).ok().filter(|database| *database < DATABASE_COUNT);
        database.ok_or(CommandError::new("ERR DB index is out of range"))
    }

    /// Parses the argument at `index` as an expiry time, which may be in the past.
    pub(super) fn expiry(&self, index: usize, unit: TimeUnit) -> Result<Expiry, CommandError> {
        let factor = if matches!(unit, TimeUnit::Seconds | TimeUnit::UnixSeconds) { 1000 } else { 1 };
        let time = self.integer(index)?.checked_mul(factor);
        let expiry = match unit {
            TimeUnit::UnixSeconds | TimeUnit::UnixMilliseconds => time.map(Expiry::At),
            _ => time.filter(|time| time.checked_add(wall_clock_ms() as i64).is_some()).map(Expiry::In),
        };
        expiry.ok_or_else(|| self.invalid_expiry())
    }

    pub(super) fn invalid_expiry(&self) -> CommandError {
        format!("ERR invalid expire time in '{}' command", self.name()).into()
    }

    pub(super) fn unknown_subcommand(&self) -> CommandError {
        format!("ERR unknown subcommand '{}'. Try {} HELP.", excerpt(self.get(1)), self.option(0)).into()
    }

    /// Limits the arguments of commands whose reply or running time grows with their number.
    pub(super) fn check_count(&self) -> Result<(), CommandError> {
        const MAX_ARGUMENTS: usize = 1024;
        if self.len() - 1 > MAX_ARGUMENTS {
            return Err(format!("ERR '{}' takes at most {MAX_ARGUMENTS} arguments", self.name()).into());
        }
        Ok(())
    }
}
