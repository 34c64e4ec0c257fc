//! The replicated state of the operations that concern a whole group. It is stored in one row.

use super::migrations::Migrations;
use super::{ArchiveHold, Lock};
use crate::api::SlotSet;
use crate::encoding::codec;
use crate::error::{Error, ErrorCode, Result};
use serde::{Deserialize, Serialize};

/// The first byte of the encoded row.
const FORMAT: u8 = 5;

/// A group's migrations, its last clear, its locks, and the hold of its archiver.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlState {
    pub migrations: Migrations,
    /// The index of the entry that last cleared the group, or 0.
    pub cleared_at: u64,
    /// No two of them share a database.
    pub locks: Vec<Lock>,
    /// The last lock of each database, if it was completed.
    pub completed_locks: Vec<Lock>,
    pub archive: Option<ArchiveHold>,
}

impl ControlState {
    /// Encodes the row: a format byte followed by the fields in `postcard` format.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Internal`] if encoding fails, which is a bug.
    pub fn encode(&self) -> Result<Vec<u8>> {
        codec::encode_into(self, vec![FORMAT])
            .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode the control state").cause(error))
    }

    /// Decodes the row.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::IncompatibleDataDir`] for another format, and [`ErrorCode::Corrupt`] otherwise.
    pub fn decode(row: &[u8]) -> Result<ControlState> {
        let corrupt = || Error::new(ErrorCode::Corrupt, "cannot decode the control state");
        let (format, fields) = row.split_first().ok_or_else(corrupt)?;
        if *format != FORMAT {
            let detail = format!("unsupported control state format {format}");
            return Err(Error::new(ErrorCode::IncompatibleDataDir, detail).hint(
                "it was written by a different catstore version; use that version with this data directory",
            ));
        }
        postcard::from_bytes(fields).map_err(|error| corrupt().cause(error))
    }

    pub fn lock_of(&self, database: u8) -> Option<&Lock> {
        self.locks.iter().find(|lock| lock.databases.contains(database))
    }

    /// Returns whether a lock keeps any of `slots` from migrating.
    pub fn is_any_locked(&self, slots: &SlotSet) -> bool {
        self.locks.iter().any(|lock| lock.covers_any(slots))
    }
}
