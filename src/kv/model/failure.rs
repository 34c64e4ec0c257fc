//! The ways in which evaluating a command can fail.

use super::command_error::CommandError;
use crate::error::{Error, ErrorCode, ErrorOutcome};

/// Why a command did not complete. Only [`Failure::Command`] lets its transaction continue.
#[derive(Debug, Clone)]
pub enum Failure {
    /// Rolls back the command, which replies with this error.
    Command(CommandError),
    /// Rolls back the transaction, which fails with this error.
    Abort(Error),
    /// Fails the transaction but commits its writes, which must not affect any visible key. This is used to discard
    /// an invalid upload.
    AbortAfterCleanup(Error),
    /// The group does not own this slot.
    NotOwner(u16),
    /// The transaction is a share of a command, but the group has the whole database.
    Whole,
    /// The transaction may succeed after a backoff. Later transactions in the same request must wait for it.
    Retry(Error),
    /// The transaction must wait until a migration or eviction has caught up, or disk space has been released.
    Throttled,
    /// The transaction exceeds a reduced budget, and has to run again with the full one.
    NeedsFullBudget,
    /// A read cannot be answered from a snapshot.
    NeedsLog,
    /// The state store is corrupt or has failed. The replica must stop.
    Storage(Error),
}

impl Failure {
    /// Converts the failure of work that no client has asked for, and that cannot be deferred.
    pub fn into_error(self) -> Error {
        match self {
            Failure::Abort(error)
            | Failure::AbortAfterCleanup(error)
            | Failure::Retry(error)
            | Failure::Storage(error) => error,
            Failure::Command(_)
            | Failure::NotOwner(_)
            | Failure::Whole
            | Failure::Throttled
            | Failure::NeedsFullBudget
            | Failure::NeedsLog => Error::new(ErrorCode::Internal, format!("unexpected failure: {self:?}")),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error.code() {
            ErrorCode::Migrating | ErrorCode::Repairing => Failure::Retry(error),
            ErrorCode::Corrupt | ErrorCode::StorageFailure => Failure::Storage(error),
            _ => Failure::Abort(error),
        }
    }
}

impl From<CommandError> for Failure {
    fn from(error: CommandError) -> Failure {
        error.as_abort().map_or(Failure::Command(error), Failure::Abort)
    }
}

/// Returns the failure for a header or row that violates the invariants of its data type.
pub fn malformed() -> Failure {
    let error =
        Error::new(ErrorCode::Internal, "a collection is inconsistent").outcome(ErrorOutcome::NothingWritten);
    Failure::Abort(error.hint("this is a bug in catstore; please report it, and delete the key"))
}

/// Returns the error for a transaction that needs keys of two groups. They are in these `databases`, which
/// may be the same.
pub fn cross_slot(detail: impl Into<String>, databases: [u8; 2]) -> Error {
    let pin = |database: u8| {
        let whole = if database == 0 { " --whole" } else { "" };
        format!("`catstore database set {database}{whole} --group GROUP`")
    };
    let hint = match databases {
        [0, 0] => "run `catstore database set 0 --whole`, or give the keys a common {hash tag}".to_owned(),
        [first, second] => format!("run {} and {} with the same group", pin(first), pin(second)),
    };
    Error::new(ErrorCode::CrossSlot, detail).hint(hint)
}

pub fn not_owner(slot: u16) -> Error {
    Error::new(ErrorCode::Moved, format!("this group does not own slot {slot}"))
}

/// Returns the error for a request that accesses a frozen slot.
pub fn migrating(slot: u16) -> Error {
    Error::new(ErrorCode::Migrating, format!("slot {slot} is being migrated to another group"))
        .outcome(ErrorOutcome::NotExecuted)
        .hint("retry in a moment")
}
