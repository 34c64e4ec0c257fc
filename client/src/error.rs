//! The error type shared by the server, the client library and the CLI.
//!
//! Every [`Error`] has an [`ErrorCode`], a stable identifier that programs can match on, and a
//! human-readable message. [`ErrorCode::retry_advice`] tells a caller whether it is safe and useful to try again.

// This module is independent of any protocol. Codes are mapped to HTTP statuses in `server/http`, to
// Redis error prefixes in `server/resp`, and to process exit codes in `cmd/exit.rs`.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::sync::Arc;

/// A `Result` whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The cause of an [`Error`].
///
/// Over HTTP, the [string form](ErrorCode::as_str) appears in the `Catstore-Error` header and in the `type`
/// field of the problem document (RFC 9457).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ErrorCode {
    /// The key, worker or path does not exist.
    NotFound,
    /// A precondition (`If-Match`, `If-None-Match`, or a batch `check`) did not hold. Nothing was written.
    ConditionFailed,
    /// The request is malformed.
    BadRequest,
    /// The path exists but does not support the HTTP method.
    MethodNotAllowed,
    /// The key is empty.
    KeyEmpty,
    /// The key is longer than [`MAX_KEY_LEN`](crate::MAX_KEY_LEN) bytes.
    KeyTooLong,
    /// The value is larger than the worker's `--max-value`.
    ValueTooLarge,
    /// A put request has no body. An empty value must be sent as an empty body.
    LengthRequired,
    /// The request exceeds a size limit other than those for a key or a value.
    RequestTooLarge,
    /// The keys of a batch or transaction hash to different slots.
    CrossSlot,
    /// The requested byte range is outside the value.
    OutOfRange,
    /// The client sent the request too slowly.
    RequestTimeout,
    /// The token is missing or invalid.
    Unauthorized,
    /// The request is not permitted: the token's role is insufficient, the origin or host is not allowed, or
    /// the path is outside `--files`.
    Forbidden,
    /// The request conflicts with the current state of the node or cluster.
    Conflict,
    /// The database is locked by an import, or is being dropped. Nothing was written.
    Locked,
    /// No worker owns any slots yet.
    NoWorkers,
    /// The Raft group has no reachable leader. Nothing was written.
    NoQuorum,
    /// The deadline passed before the request was executed. Nothing was written.
    DeadlineExceeded,
    /// The node is still starting or joining the cluster.
    Starting,
    /// The node is running but cannot serve requests yet. `/readyz` reports every failure with this code.
    NotReady,
    /// The node's disk is not completing writes, or its replica thread is stuck.
    Stalled,
    /// A request that takes several steps, such as an upload or a listing, was cut short and had no effect.
    Interrupted,
    /// The node was closed with `/close`, or is shutting down.
    Closed,
    /// A queue or quota is full. Nothing was written.
    Overloaded,
    /// There is not enough free disk space. Nothing was written.
    DiskFull,
    /// The write would take its database beyond the size limit. Nothing was written.
    DatabaseFull,
    /// The write may or may not have been applied.
    UnknownOutcome,
    /// The slot or group is served by other nodes.
    Moved,
    /// Only the leader can handle the request, and this node is not the leader. Nothing was written.
    NotLeader,
    /// The master's topology is, or may be, out of date.
    StaleMaster,
    /// The request is addressed to a different cluster than the one this node belongs to.
    WrongCluster,
    /// The slot is being migrated to another group. Nothing was written.
    Migrating,
    /// The value, or the whole replica, is being restored from another member of the group.
    Repairing,
    /// The node has stopped serving, usually because of a disk error.
    StorageFailure,
    /// A thread panicked or an invariant was violated. This is a bug in catstore.
    Internal,
    /// Stored data failed a checksum or format check.
    Corrupt,
    /// No reachable member of the group has an intact copy of the value.
    ValueUnrecoverable,
    /// The data directory was not created by catstore, belongs to another role, or has an unsupported format.
    IncompatibleDataDir,
    /// The data directory is locked by another process.
    DataDirInUse,
    /// A node tried to register with a master, but its data directory belongs to a different cluster.
    ClusterMismatch,
    /// The node's data directory is older than a state that the cluster has seen, so it must not vote again.
    Outdated,
    /// The node has committed writes that its group lacks. An operator must choose between the two histories.
    Diverged,
    /// The node did not reply, or none of the nodes that were tried replied.
    Unreachable,
    /// The command line or configuration is invalid.
    Usage,
    /// An operating system call outside the store failed, for example because a port is in use.
    Io,
    /// A watch cannot be continued from its cursor. The watcher must list the keys again.
    CursorExpired,
    /// `catstore status --check` has found the cluster available, but less redundant than it should be.
    Degraded,
}

/// Whether and where a failed request can be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryAdvice {
    /// Retrying the same request will not help.
    Never,
    /// Nothing was written, and the same request may succeed after a backoff.
    Later,
    /// Nothing was written, and the same request may succeed on another node.
    OtherNode,
    /// The write may have been applied. Retry it with the same request ID, or read the key to find out.
    OutcomeUnknown,
}

impl ErrorCode {
    /// All error codes, in declaration order.
    pub const ALL: [ErrorCode; 48] = [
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
        ErrorCode::Locked,
        ErrorCode::NoWorkers,
        ErrorCode::NoQuorum,
        ErrorCode::DeadlineExceeded,
        ErrorCode::Starting,
        ErrorCode::NotReady,
        ErrorCode::Stalled,
        ErrorCode::Interrupted,
        ErrorCode::Closed,
        ErrorCode::Overloaded,
        ErrorCode::DiskFull,
        ErrorCode::DatabaseFull,
        ErrorCode::UnknownOutcome,
        ErrorCode::Moved,
        ErrorCode::NotLeader,
        ErrorCode::StaleMaster,
        ErrorCode::WrongCluster,
        ErrorCode::Migrating,
        ErrorCode::Repairing,
        ErrorCode::StorageFailure,
        ErrorCode::Internal,
        ErrorCode::Corrupt,
        ErrorCode::ValueUnrecoverable,
        ErrorCode::IncompatibleDataDir,
        ErrorCode::DataDirInUse,
        ErrorCode::ClusterMismatch,
        ErrorCode::Outdated,
        ErrorCode::Diverged,
        ErrorCode::Unreachable,
        ErrorCode::Usage,
        ErrorCode::Io,
        ErrorCode::CursorExpired,
        ErrorCode::Degraded,
    ];

    /// Returns the code as it appears on the wire, such as `"not_found"`.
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
            ErrorCode::RequestTooLarge => "request_too_large",
            ErrorCode::CrossSlot => "cross_slot",
            ErrorCode::OutOfRange => "out_of_range",
            ErrorCode::RequestTimeout => "request_timeout",
            ErrorCode::Unauthorized => "unauthorized",
            ErrorCode::Forbidden => "forbidden",
            ErrorCode::Conflict => "conflict",
            ErrorCode::Locked => "locked",
            ErrorCode::NoWorkers => "no_workers",
            ErrorCode::NoQuorum => "no_quorum",
            ErrorCode::DeadlineExceeded => "deadline_exceeded",
            ErrorCode::Starting => "starting",
            ErrorCode::NotReady => "not_ready",
            ErrorCode::Stalled => "stalled",
            ErrorCode::Interrupted => "interrupted",
            ErrorCode::Closed => "closed",
            ErrorCode::Overloaded => "overloaded",
            ErrorCode::DiskFull => "disk_full",
            ErrorCode::DatabaseFull => "database_full",
            ErrorCode::UnknownOutcome => "unknown_outcome",
            ErrorCode::Moved => "moved",
            ErrorCode::NotLeader => "not_leader",
            ErrorCode::StaleMaster => "stale_master",
            ErrorCode::WrongCluster => "wrong_cluster",
            ErrorCode::Migrating => "migrating",
            ErrorCode::Repairing => "repairing",
            ErrorCode::StorageFailure => "storage_failure",
            ErrorCode::Internal => "internal",
            ErrorCode::Corrupt => "corrupt",
            ErrorCode::ValueUnrecoverable => "value_unrecoverable",
            ErrorCode::IncompatibleDataDir => "incompatible_data_dir",
            ErrorCode::DataDirInUse => "data_dir_in_use",
            ErrorCode::ClusterMismatch => "cluster_mismatch",
            ErrorCode::Outdated => "outdated",
            ErrorCode::Diverged => "diverged",
            ErrorCode::Unreachable => "unreachable",
            ErrorCode::Degraded => "degraded",
            ErrorCode::Usage => "usage",
            ErrorCode::Io => "io",
            ErrorCode::CursorExpired => "cursor_expired",
        }
    }

    /// Parses the output of [`ErrorCode::as_str`]. Returns `None` for an unknown code.
    ///
    /// # Examples
    ///
    /// ```
    /// use catstore_client::error::ErrorCode;
    ///
    /// assert_eq!(ErrorCode::parse("no_quorum"), Some(ErrorCode::NoQuorum));
    /// assert_eq!(ErrorCode::parse("no_such_code"), None);
    /// ```
    pub fn parse(name: &str) -> Option<ErrorCode> {
        ErrorCode::ALL.into_iter().find(|code| code.as_str() == name)
    }

    /// Returns whether and where a request that failed with this code can be retried.
    pub fn retry_advice(self) -> RetryAdvice {
        match self {
            ErrorCode::NoWorkers | ErrorCode::Overloaded => RetryAdvice::Later,
            code if code.is_unavailable() || code.is_data_in_transit() => RetryAdvice::Later,
            ErrorCode::Closed | ErrorCode::Unreachable => RetryAdvice::OtherNode,
            code if code.is_misdirected() || code.is_node_failure() => RetryAdvice::OtherNode,
            ErrorCode::UnknownOutcome => RetryAdvice::OutcomeUnknown,
            _ => RetryAdvice::Never,
        }
    }

    /// Returns `true` if the node replied, but it or its group was temporarily unable to serve the request.
    pub fn is_unavailable(self) -> bool {
        use ErrorCode::{DeadlineExceeded, Interrupted, NoQuorum, NotReady, Stalled, Starting};
        matches!(self, NoQuorum | DeadlineExceeded | Starting | NotReady | Stalled | Interrupted)
    }

    /// Returns `true` if the request was sent to the wrong node, so the sender should refresh its routes.
    #[doc(hidden)]
    pub fn is_misdirected(self) -> bool {
        use ErrorCode::{Moved, NotLeader, StaleMaster, WrongCluster};
        matches!(self, Moved | NotLeader | StaleMaster | WrongCluster)
    }

    /// Returns `true` if the data is being copied between nodes, by a migration or by a repair.
    pub fn is_data_in_transit(self) -> bool {
        matches!(self, ErrorCode::Migrating | ErrorCode::Repairing)
    }

    /// Returns `true` if the node itself has failed, because of its disk or a bug.
    #[doc(hidden)]
    pub fn is_node_failure(self) -> bool {
        matches!(
            self,
            ErrorCode::StorageFailure | ErrorCode::Internal | ErrorCode::Outdated | ErrorCode::Diverged
        )
    }

    /// Returns `true` if a node cannot use the data directory that it was given.
    #[doc(hidden)]
    pub fn is_data_dir_rejected(self) -> bool {
        matches!(self, ErrorCode::IncompatibleDataDir | ErrorCode::DataDirInUse | ErrorCode::ClusterMismatch)
    }
}

/// What an [`Error`] tells its reader about the effect of the request.
///
/// A failed request has no effect unless its code is [`ErrorCode::UnknownOutcome`]. An error says so where the reader
/// might doubt it. The outcome is kept apart from the detail, because it does not hold for a larger operation that the
/// request was a step of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorOutcome {
    /// The request was refused before it ran.
    NotExecuted,
    /// None of the request's writes took effect.
    NothingWritten,
    /// A flush has left all keys in place.
    NothingRemoved,
    /// Some steps of the request took effect. The code is [`ErrorCode::UnknownOutcome`].
    Partial,
}

impl ErrorOutcome {
    /// Returns the outcome as it appears in a problem document, such as `"nothing_written"`.
    pub fn as_str(self) -> &'static str {
        match self {
            ErrorOutcome::NotExecuted => "not_executed",
            ErrorOutcome::NothingWritten => "nothing_written",
            ErrorOutcome::NothingRemoved => "nothing_removed",
            ErrorOutcome::Partial => "partial",
        }
    }

    /// Parses the output of [`ErrorOutcome::as_str`]. Returns `None` for an unknown outcome.
    pub fn parse(name: &str) -> Option<ErrorOutcome> {
        use ErrorOutcome::{NotExecuted, NothingRemoved, NothingWritten, Partial};
        let all = [NotExecuted, NothingWritten, NothingRemoved, Partial];
        all.into_iter().find(|outcome| outcome.as_str() == name)
    }

    /// Returns the words that follow the detail.
    pub(crate) fn clause(self) -> &'static str {
        match self {
            ErrorOutcome::NotExecuted => "; the request was not executed",
            ErrorOutcome::NothingWritten => "; nothing was written",
            ErrorOutcome::NothingRemoved => "; nothing was removed",
            ErrorOutcome::Partial => "",
        }
    }
}

/// An error with a code, a description, and optionally an outcome, a hint and an underlying cause.
///
/// It is displayed as `detail; outcome: cause; hint`. The text may change between releases, so programs should
/// match on [`Error::code`] instead.
///
/// # Examples
///
/// ```
/// use catstore_client::error::{Error, ErrorCode, RetryAdvice};
///
/// let error = Error::new(ErrorCode::Overloaded, "the write queue is full").hint("retry later");
/// assert_eq!(error.code().retry_advice(), RetryAdvice::Later);
/// assert_eq!(error.to_string(), "the write queue is full; retry later");
/// ```
#[derive(Debug, Clone)]
pub struct Error {
    code: ErrorCode,
    detail: String,
    outcome: Option<ErrorOutcome>,
    hint: Option<String>,
    cause: Option<Arc<dyn std::error::Error + Send + Sync>>,
}

impl Error {
    /// Creates an error. `detail` describes what happened, in lower case and without a final period.
    pub fn new(code: ErrorCode, detail: impl Into<String>) -> Error {
        Error { code, detail: detail.into(), outcome: None, hint: None, cause: None }
    }

    /// Sets the outcome that the error states.
    pub fn outcome(mut self, outcome: impl Into<Option<ErrorOutcome>>) -> Error {
        self.outcome = outcome.into();
        self
    }

    /// Sets the hint, which tells the user what to do about the error.
    pub fn hint(mut self, hint: impl Into<String>) -> Error {
        self.hint = Some(hint.into());
        self
    }

    /// Creates the error for an operation of several steps, of which one has failed with `cause`. `progress` says what
    /// the other steps have done.
    #[doc(hidden)]
    pub fn partially_applied(progress: &str, cause: &Error) -> Error {
        // The outcome of `cause` is left out, because it holds only for the step that failed.
        let detail = format!("partially applied: {progress} ({})", cause.detail());
        Error::new(ErrorCode::UnknownOutcome, detail).outcome(ErrorOutcome::Partial)
    }

    /// Creates the error for a write that may or may not have been applied, with a hint on how to find out.
    pub fn unknown_outcome(detail: impl Into<String>) -> Error {
        Error::new(ErrorCode::UnknownOutcome, detail).hint(
            "read the key through this server to check whether the write was applied; \
             run `catstore status` to check the group",
        )
    }

    /// Sets the underlying error, which [`std::error::Error::source`] returns.
    pub fn cause(mut self, cause: impl std::error::Error + Send + Sync + 'static) -> Error {
        self.cause = Some(Arc::new(cause));
        self
    }

    /// Prefixes the detail with `context`, such as a path or the address of a node.
    pub fn context(mut self, context: &str) -> Error {
        self.detail = format!("{context}: {}", self.detail);
        self
    }

    /// Returns the error code.
    pub fn code(&self) -> ErrorCode {
        self.code
    }

    /// Returns whether the same request may succeed later, or on another node.
    pub fn is_transient(&self) -> bool {
        self.code.retry_advice() != RetryAdvice::Never
    }

    /// Returns the description of what happened, without the outcome, the cause or the hint.
    pub fn detail(&self) -> &str {
        &self.detail
    }

    /// Returns the outcome, if the error states one.
    pub fn stated_outcome(&self) -> Option<ErrorOutcome> {
        self.outcome
    }

    /// Returns the detail followed by the outcome.
    pub fn summary(&self) -> String {
        [self.detail(), self.outcome.map_or("", ErrorOutcome::clause)].concat()
    }

    /// Returns the hint, if there is one.
    pub fn hint_text(&self) -> Option<&str> {
        self.hint.as_deref()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary())?;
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

/// Serializes as the [string form](ErrorCode::as_str), which does not depend on the order of the variants.
impl Serialize for ErrorCode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for ErrorCode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ErrorCode, D::Error> {
        let name = String::deserialize(deserializer)?;
        ErrorCode::parse(&name).ok_or_else(|| serde::de::Error::custom("unknown error code"))
    }
}

/// Serializes as `(code, detail, outcome, hint)`. The cause becomes part of the detail.
impl Serialize for Error {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let with_cause = self.cause.as_ref().map(|cause| format!("{}: {cause}", self.detail));
        (self.code, with_cause.as_ref().unwrap_or(&self.detail), self.outcome, &self.hint)
            .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Error {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Error, D::Error> {
        let (code, detail, outcome, hint) = Deserialize::deserialize(deserializer)?;
        Ok(Error { code, detail, outcome, hint, cause: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_round_trip_through_their_string_form() {
        for code in ErrorCode::ALL {
            assert_eq!(ErrorCode::parse(code.as_str()), Some(code));
        }
        assert_eq!(ErrorCode::parse("no_such_code"), None);
    }

    #[test]
    fn a_partial_failure_drops_the_outcome_that_a_node_reported() {
        use crate::api::{DeletedKeys, Problem};
        let sent = Error::new(ErrorCode::Locked, "locked").outcome(ErrorOutcome::NothingWritten).hint("wait");
        let received = Problem::new(&sent, String::new(), 409).into_error().unwrap();
        assert_eq!(received.to_string(), "locked; nothing was written; wait");
        assert!(DeletedKeys::partial_failure(1, received).summary().ends_with("(locked)"));
    }

    #[test]
    fn serialization_preserves_the_code_and_the_text() {
        let error = Error::new(ErrorCode::Io, "cannot bind").cause(fmt::Error).hint("use another port");
        let decoded: Error = serde_json::from_str(&serde_json::to_string(&error).unwrap()).unwrap();
        assert_eq!((decoded.code(), decoded.to_string()), (error.code(), error.to_string()));
    }
}
