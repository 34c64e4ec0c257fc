//! The form of a row in a type's table of Redis commands.

use super::args::Args;
use super::command::Command;
use crate::kv::model::CommandError;

pub(crate) type ParseResult = Result<Command, CommandError>;

/// The syntax of a Redis command that a group evaluates.
pub(crate) struct CommandSpec {
    /// The name in lower case.
    pub name: &'static str,
    /// The number of arguments including the name. A negative number is a minimum.
    pub arity: i64,
    /// The flags that `COMMAND INFO` reports, separated by spaces. Without `readonly`, the command needs the
    /// write role.
    pub flags: &'static str,
    pub keys: KeySpec,
    /// Called once the arity has been checked. Its result depends only on the arguments.
    pub parse: fn(&Args<'_>) -> ParseResult,
    /// The reply to `HELP`, if the command has subcommands.
    pub help: Option<&'static str>,
    /// Whether the value may exceed the size of a request, because it can be stored as an upload.
    pub may_upload: bool,
}

pub(super) const fn spec(
    name: &'static str,
    arity: i64,
    flags: &'static str,
    keys: KeySpec,
    parse: fn(&Args<'_>) -> ParseResult,
) -> CommandSpec {
    CommandSpec { name, arity, flags, keys, parse, help: None, may_upload: false }
}

impl CommandSpec {
    pub(super) const fn with_help(self, text: &'static str) -> CommandSpec {
        CommandSpec { help: Some(text), ..self }
    }

    pub(super) const fn with_uploads(self) -> CommandSpec {
        CommandSpec { may_upload: true, ..self }
    }
}

/// Returns whether a command with `arity` takes `count` arguments, including its name.
pub(crate) fn arity_allows(arity: i64, count: usize) -> bool {
    if arity < 0 { count as i64 >= -arity } else { count as i64 == arity }
}

/// Where the keys of a command are, and how it uses them, as `COMMAND` reports it.
#[derive(Clone, Copy)]
pub(crate) struct KeySpec {
    /// The index of the first key, or 0 if no key has a fixed position.
    pub first: i64,
    /// The index of the last key. A negative one counts from the end.
    pub last: i64,
    pub step: i64,
    /// The flags of the first key and of the other keys, in the terms of Redis's key specifications. The default is
    /// `RO access` for a read-only command, and `RW access update` for any other.
    pub flags: Option<(&'static str, &'static str)>,
}

pub(crate) const NO_KEYS: KeySpec = KeySpec::new(0, 0, 0);
/// Only the parser can find the keys.
pub(super) const MOVABLE_KEYS: KeySpec = NO_KEYS;
pub(super) const ONE_KEY: KeySpec = KeySpec::new(1, 1, 1);
pub(super) const TWO_KEYS: KeySpec = KeySpec::new(1, 2, 1);
pub(crate) const ALL_KEYS: KeySpec = KeySpec::new(1, -1, 1);
/// Every argument but the last is a key.
pub(super) const KEYS_AND_TIMEOUT: KeySpec = KeySpec::new(1, -2, 1);

impl KeySpec {
    pub(super) const fn new(first: i64, last: i64, step: i64) -> KeySpec {
        KeySpec { first, last, step, flags: None }
    }

    /// Sets the flags of all keys.
    pub(crate) const fn with(self, flags: &'static str) -> KeySpec {
        self.with_first(flags, flags)
    }

    /// Sets the flags of the first key, and different ones for the others.
    pub(super) const fn with_first(self, first: &'static str, others: &'static str) -> KeySpec {
        KeySpec { flags: Some((first, others)), ..self }
    }
}
