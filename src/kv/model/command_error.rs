//! The error of a single command.

use crate::error::{Error, ErrorCode, ErrorOutcome};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// What a [`CommandError`] means to the server. Only the code that detects a condition sets its kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandErrorKind {
    /// An invalid command, or an error that a script has made, whatever its words.
    Other,
    /// The command does not support the key's type.
    WrongType,
    /// The node was started with `--no-scripts`.
    ScriptsDisabled,
    /// The token is missing or invalid.
    Unauthorized,
    /// The token does not permit the command.
    Forbidden,
    /// The command exceeds a limit, and fails like any other.
    Limit,
    /// The command exceeds a limit that aborts its transaction; see [`CommandError::limit`].
    AbortingLimit,
    /// A queue or a quota is full.
    Overloaded,
    /// The disk or the database has no room.
    Full,
    /// The node or the group cannot serve the command now.
    Unavailable,
    /// The command may or may not have been applied.
    UnknownOutcome,
    /// The keys of the command are in several groups.
    CrossSlot,
    /// Only a part of the command has been applied.
    Partial,
}

/// An error from a single command, with the same message as in Redis.
///
/// Scripts choose the text of their errors, and other errors quote keys and arguments. Decisions must therefore depend
/// only on the [kind](CommandError::kind).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandError {
    kind: CommandErrorKind,
    /// The whole text, except that an aborting limit has only its description here.
    message: Cow<'static, str>,
}

impl From<String> for CommandError {
    fn from(text: String) -> CommandError {
        CommandError { kind: CommandErrorKind::Other, message: text.into() }
    }
}

impl CommandError {
    /// A value or an argument is not a 64-bit integer.
    pub const NOT_AN_INTEGER: CommandError = CommandError::new("ERR value is not an integer or out of range");
    /// A value or an argument is not a number.
    pub const NOT_A_FLOAT: CommandError = CommandError::new("ERR value is not a valid float");
    /// The command does not support the key's type.
    pub const WRONG_TYPE: CommandError =
        CommandError::new("WRONGTYPE Operation against a key holding the wrong kind of value")
            .with_kind(CommandErrorKind::WrongType);

    /// Creates an error of the kind [`CommandErrorKind::Other`] with a static message.
    pub const fn new(text: &'static str) -> CommandError {
        CommandError { kind: CommandErrorKind::Other, message: Cow::Borrowed(text) }
    }

    /// Creates the error for a limit that Redis does not have. Applications do not expect it, and would be left halfway
    /// through their script or `MULTI`, so it aborts the whole transaction.
    pub fn limit(detail: impl std::fmt::Display) -> CommandError {
        CommandError { kind: CommandErrorKind::AbortingLimit, message: detail.to_string().into() }
    }

    /// Sets the kind.
    pub const fn with_kind(mut self, kind: CommandErrorKind) -> CommandError {
        self.kind = kind;
        self
    }

    /// Adds the name of the key at which the command failed.
    pub fn at_key(self, name: &str) -> CommandError {
        CommandError { kind: self.kind, message: format!("{}, at the key {name}", self.message).into() }
    }

    /// Returns the kind.
    pub fn kind(&self) -> CommandErrorKind {
        self.kind
    }

    /// Returns the text that a client sees. The first word is the error class, such as `ERR`.
    pub fn text(&self) -> Cow<'_, str> {
        match self.as_abort() {
            Some(error) => Cow::Owned(format!("ERR {error}")),
            None => Cow::Borrowed(&self.message),
        }
    }

    /// Returns the error that aborts the transaction, if this one is about a [limit](CommandError::limit).
    pub fn as_abort(&self) -> Option<Error> {
        if self.kind != CommandErrorKind::AbortingLimit {
            return None;
        }
        let detail = format!("{}, which is a limit of catstore", self.message);
        Some(Error::new(ErrorCode::RequestTooLarge, detail).outcome(ErrorOutcome::NothingWritten))
    }

    /// Returns the memory that the message takes, in bytes.
    pub(super) fn size(&self) -> usize {
        self.message.len()
    }
}
