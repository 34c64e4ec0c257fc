//! The one error type of catstore. A [`Kind`] is a stable word that programs may match on; its [`Advice`] says
//! what the caller does next. HTTP status codes live in `server/error.rs` and exit codes in `main.rs`; nothing
//! else knows either.

use std::fmt;
use std::sync::Arc;

/// Shorthand for results that carry an [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// What went wrong, as a stable word. [`Kind::word`] is what travels in `application/problem+json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ErrorCode {
    /// The key (or worker, or path) does not exist.
    NotFound,
    /// A condition (`If-Match`, `If-None-Match`, `check`) did not hold; nothing was written.
    ConditionFailed,
    /// The request cannot be understood.
    BadRequest,
    /// The path exists, the method does not fit it.
    MethodNotAllowed,
    /// The key has no bytes.
    KeyEmpty,
    /// The key is longer than 4096 bytes.
    KeyTooLong,
    /// The value is longer than `--max-value`.
    ValueTooLarge,
    /// A put has no body, not even an empty one.
    LengthRequired,
    /// The request as a whole is larger than this node takes.
    RequestTooLarge,
    /// The keys of a batch lie in more than one slot.
    CrossSlot,
    /// The range that was asked for lies outside the value.
    OutOfRange,
    /// The request came too slowly and was cut off.
    RequestTimeout,
    /// The token is missing or wrong.
    Unauthorized,
    /// The request is refused by a guard (another site, a foreign host, a path outside `--files`).
    Forbidden,
    /// The request contradicts what this node or cluster is (another worker, a clone's index, a used folder).
    Conflict,
    /// No worker holds slots yet.
    NoWorkers,
    /// The group has no leader that answers; nothing was written.
    NoQuorum,
    /// This node was closed by `/close`.
    Closed,
    /// A queue or a limit is full; nothing was written.
    Overloaded,
    /// The disk has too little free space; nothing was written.
    DiskFull,
    /// The write may or may not have happened.
    UnknownOutcome,
    /// The slot belongs to another group than the one that was asked.
    Moved,
    /// The slot is on its way to another group, or the group is in a migration: nothing was done, a little later it may be.
    Migrating,
    /// This node's disk returned an error and it stopped serving.
    StorageFailure,
    /// Stored bytes fail their checksum or their format.
    Corrupt,
    /// No member that answers has the value of a key whole.
    ValueUnrecoverable,
    /// A data folder belongs to another cluster, role or a newer format, or is in use.
    IncompatibleDataDir,
    /// No node of the cluster answered.
    Unreachable,
    /// The command line or configuration is wrong.
    Usage,
    /// The operating system refused something outside the store (a port in use, a file that cannot be read).
    Io,
}

/// What a caller can do about an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryAdvice {
    /// The same request will get the same answer.
    Never,
    /// Nothing was written; the same request may succeed a little later.
    Later,
    /// Nothing was written; another node may answer.
    OtherNode,
    /// It may have been written; only a read or the same request id can tell.
    OutcomeUnknown,
}

impl ErrorCode {
    /// Every kind, for tests and documentation.
    pub const ALL: [ErrorCode; 30] = [
        ErrorCode::NotFound,
        ErrorCode::ConditionFailed,
        ErrorCode::BadRequest,
        ErrorCode::MethodNotAllowed,
        ErrorCode::KeyEmpty,
        ErrorCode::KeyTooLong,
        ErrorCode::ValueTooLarge,
        ErrorCode::LengthRequired,
        ErrorCode::RequestTooLarge,
        ErrorCode::CrossSlot,
        ErrorCode::OutOfRange,
        ErrorCode::RequestTimeout,
        ErrorCode::Unauthorized,
        ErrorCode::Forbidden,
        ErrorCode::Conflict,
        ErrorCode::NoWorkers,
        ErrorCode::NoQuorum,
        ErrorCode::Closed,
        ErrorCode::Overloaded,
        ErrorCode::DiskFull,
        ErrorCode::UnknownOutcome,
        ErrorCode::Moved,
        ErrorCode::Migrating,
        ErrorCode::StorageFailure,
        ErrorCode::Corrupt,
        ErrorCode::ValueUnrecoverable,
        ErrorCode::IncompatibleDataDir,
        ErrorCode::Unreachable,
        ErrorCode::Usage,
        ErrorCode::Io,
    ];

    /// The stable word, as it stands in the `type` of a problem document.
    pub fn as_str(self) -> &'static str {
        match self {
            ErrorCode::NotFound => "not_found",
            ErrorCode::ConditionFailed => "condition_failed",
            ErrorCode::BadRequest => "bad_request",
            ErrorCode::MethodNotAllowed => "method_not_allowed",
            ErrorCode::KeyEmpty => "key_empty",
            ErrorCode::KeyTooLong => "key_too_long",
            ErrorCode::ValueTooLarge => "value_too_large",
            ErrorCode::LengthRequired => "length_required",
            ErrorCode::RequestTooLarge => "too_large",
            ErrorCode::CrossSlot => "cross_slot",
            ErrorCode::OutOfRange => "out_of_range",
            ErrorCode::RequestTimeout => "too_slow",
            ErrorCode::Unauthorized => "unauthorized",
            ErrorCode::Forbidden => "forbidden",
            ErrorCode::Conflict => "conflict",
            ErrorCode::NoWorkers => "no_worker",
            ErrorCode::NoQuorum => "no_majority",
            ErrorCode::Closed => "closed",
            ErrorCode::Overloaded => "overloaded",
            ErrorCode::DiskFull => "disk_full",
            ErrorCode::UnknownOutcome => "unknown_outcome",
            ErrorCode::Moved => "moved",
            ErrorCode::Migrating => "moving",
            ErrorCode::StorageFailure => "failed",
            ErrorCode::Corrupt => "damaged",
            ErrorCode::ValueUnrecoverable => "value_hurt",
            ErrorCode::IncompatibleDataDir => "foreign",
            ErrorCode::Unreachable => "unreachable",
            ErrorCode::Usage => "usage",
            ErrorCode::Io => "system",
        }
    }

    /// The kind whose [`Kind::word`] is `word`.
    pub fn parse(word: &str) -> Option<ErrorCode> {
        ErrorCode::ALL.into_iter().find(|kind| kind.as_str() == word)
    }

    /// What the caller can do next.
    pub fn retry_advice(self) -> RetryAdvice {
        match self {
            ErrorCode::NoWorkers | ErrorCode::NoQuorum | ErrorCode::Overloaded | ErrorCode::Migrating => {
                RetryAdvice::Later
            }
            ErrorCode::Moved | ErrorCode::Closed | ErrorCode::StorageFailure | ErrorCode::Unreachable => {
                RetryAdvice::OtherNode
            }
            ErrorCode::UnknownOutcome => RetryAdvice::OutcomeUnknown,
            _ => RetryAdvice::Never,
        }
    }
}

/// An error: its kind, one sentence of what happened to what, a hint of what to do, and the cause.
#[derive(Debug, Clone)]
pub struct Error {
    code: ErrorCode,
    detail: String,
    hint: Option<String>,
    cause: Option<Arc<dyn std::error::Error + Send + Sync>>,
}

impl Error {
    /// An error of `kind`; `detail` says what happened, and to what.
    pub fn new(kind: ErrorCode, detail: impl Into<String>) -> Error {
        Error { code: kind, detail: detail.into(), hint: None, cause: None }
    }

    /// Adds what to do next.
    pub fn hint(mut self, hint: impl Into<String>) -> Error {
        self.hint = Some(hint.into());
        self
    }

    /// Keeps the error that led to this one.
    pub fn cause(mut self, cause: impl std::error::Error + Send + Sync + 'static) -> Error {
        self.cause = Some(Arc::new(cause));
        self
    }

    /// The same, of `place`.
    pub fn context(mut self, place: &str) -> Error {
        self.detail = format!("{place}: {}", self.detail);
        self
    }

    /// What went wrong.
    pub fn code(&self) -> ErrorCode {
        self.code
    }

    /// What happened, and to what.
    pub fn detail(&self) -> &str {
        &self.detail
    }

    /// What to do next, if there is something to do.
    pub fn hint_text(&self) -> Option<&str> {
        self.hint.as_deref()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)?;
        if let Some(cause) = &self.cause {
            write!(f, ": {cause}")?;
        }
        if let Some(hint) = &self.hint {
            write!(f, "; {hint}")?;
        }
        Ok(())
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.cause.as_deref().map(|cause| cause as &(dyn std::error::Error + 'static))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_distinct_and_come_back() {
        for kind in ErrorCode::ALL {
            assert_eq!(ErrorCode::parse(kind.as_str()), Some(kind));
        }
        assert_eq!(ErrorCode::parse("nonsense"), None);
    }
}
