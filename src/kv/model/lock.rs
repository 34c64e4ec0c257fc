//! Locks that reserve databases for one writer, such as a live import.

use crate::access::{Caller, Databases};
use crate::api::SlotSet;
use crate::api::slots::database_slot;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, ErrorOutcome};
use serde::{Deserialize, Serialize};

/// While a lock exists, only its holder writes to its databases, their slots do not migrate, and their keys are not
/// removed when they expire. An expired key is still hidden from everyone but the holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    pub databases: Databases,
    /// What the holder is doing, such as `an import from old:6379`.
    pub purpose: String,
    pub claim: LockClaim,
    /// The only process that may complete the lock, with what it needs to undo its preparations.
    pub closer: Option<LockClaim>,
}

/// What a transaction must know to write under a lock. A delayed or repeated one no longer does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockClaim {
    /// Chosen at random by each holder.
    pub id: u64,
    /// How far the holder has got, in an encoding of its choice.
    pub progress: Blob,
}

impl Lock {
    /// Returns the error for anyone else who tries to write.
    pub fn error(&self) -> Error {
        Error::new(ErrorCode::Locked, self.describe())
            .outcome(ErrorOutcome::NothingWritten)
            .hint("complete it with `catstore import cut-over URL`, or end it with `catstore import unlock`")
    }

    /// Like [`Lock::error`]. An application learns neither the numbers of its databases, nor the address of the source.
    pub fn error_for(&self, caller: &Caller) -> Error {
        if caller.own_database().is_none() {
            return self.error();
        }
        Error::new(ErrorCode::Locked, "this database is locked by an import")
            .outcome(ErrorOutcome::NothingWritten)
            .hint("an admin completes it with `catstore import cut-over URL`")
    }

    pub fn describe(&self) -> String {
        format!("{} locked by {}", self.databases.subject(), self.purpose)
    }

    pub fn overlaps(&self, databases: Databases) -> bool {
        self.databases.overlaps(databases)
    }

    pub fn covers_any(&self, slots: &SlotSet) -> bool {
        self.databases.iter().any(|database| database_slot(database).is_none_or(|slot| slots.contains(slot)))
    }
}
