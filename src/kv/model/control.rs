//! The replicated state of the operations that concern a whole group. It is stored in one row.

use super::migrations::{Migrations, OutPhase};
use super::{ArchiveHold, DatabaseState, Floor, GroupSettings, Lock, WholeUse};
use crate::access::{DatabaseId, Generation};
use crate::api::slots::{HASH_SLOT_COUNT, database_slots, split_database};
use crate::api::{DatabasePolicy, DatabaseSettings, Layout, SlotSet};
use crate::encoding::codec;
use crate::error::{Error, ErrorCode, Result};
use crate::store::record::Meta;
use crate::version::OLDEST_VERSION;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The first byte of the encoded row.
const FORMAT: u8 = 8;
const KEEPS_VERSIONS: u8 = 1;

/// A group's cluster version, its migrations, its locks, the policies of databases, and the hold of its archiver.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlState {
    /// The highest [cluster version](crate::version) that the group has been told, or 0 before its first upgrade. Use
    /// [`ControlState::supports`].
    pub cluster_version: u32,
    pub migrations: Migrations,
    /// No two of them share a database.
    pub locks: Vec<Lock>,
    /// The last lock of each database, if it was completed.
    pub completed_locks: Vec<Lock>,
    pub archive: Option<ArchiveHold>,
    /// The databases whose policy the group has learned, whether or not it owns them.
    pub databases: BTreeMap<u8, DatabaseState>,
    /// The union of the `notify_flags` in `databases`, which spares most writes the lookup of their own.
    pub notify_flags: u16,
    /// The databases that may have dead records.
    pub floors: BTreeMap<u8, Floor>,
    /// The *mark* of database 0. It is empty unless the group owns all of that database.
    pub whole_uses: Vec<WholeUse>,
}

impl ControlState {
    /// Encodes the row: a format byte followed by the fields in `postcard` format. If the bucket of the backup keeps
    /// versions, one more byte follows.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Internal`] if encoding fails, which is a bug.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let mut row = codec::encode_into(self, vec![FORMAT]).map_err(|error| {
            Error::new(ErrorCode::Internal, "cannot encode the control state").cause(error)
        })?;
        if self.archive.as_ref().is_some_and(|hold| hold.keeps_versions) {
            row.push(KEEPS_VERSIONS);
        }
        Ok(row)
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
        let (mut state, rest): (ControlState, _) =
            postcard::take_from_bytes(fields).map_err(|error| corrupt().cause(error))?;
        if let Some(hold) = &mut state.archive {
            hold.keeps_versions = rest.first() == Some(&KEEPS_VERSIONS);
        }
        Ok(state)
    }

    /// Returns whether the group may write the rows and entries of this cluster version, because every node
    /// can read them.
    pub fn supports(&self, version: u32) -> bool {
        version <= self.cluster_version.max(OLDEST_VERSION)
    }

    /// Returns what the group has yet to learn of the masters' `cluster_version` and `databases`, if anything.
    pub fn missing_settings(
        &self,
        cluster_version: u32,
        databases: &BTreeMap<u8, DatabaseSettings>,
    ) -> Option<GroupSettings> {
        let mut policies = Vec::new();
        for (database, settings) in databases {
            if self.accepts_policy(*database, &settings.policy) {
                policies.push((*database, settings.policy));
            }
        }
        if policies.is_empty() && self.supports(cluster_version) {
            return None;
        }
        Some(GroupSettings { cluster_version, policies })
    }

    /// Returns the policy that the group enforces for `database`.
    pub fn policy(&self, database: u8) -> DatabasePolicy {
        self.databases.get(&database).map(|state| state.policy).unwrap_or_default()
    }

    /// Returns the parent of `database` if that is a sub-database, and otherwise `database` itself.
    pub fn application_of(&self, database: u8) -> u8 {
        self.policy(database).parent.map_or(database, |parent| parent.database)
    }

    /// Returns whether a flush has removed the record of `key`.
    #[inline]
    pub fn is_dead(&self, key: &[u8], meta: &Meta) -> bool {
        !self.floors.is_empty()
            && self.floors.get(&split_database(key).0).is_some_and(|floor| meta.version <= floor.version)
    }

    /// Returns the generation of each database whose number has had an earlier owner.
    pub fn generations(&self) -> Vec<Generation> {
        let policies = self.databases.iter().map(|(number, state)| (*number, state.policy));
        let reused = policies.filter(|(_, policy)| policy.generation > 0);
        reused
            .map(|(number, DatabasePolicy { generation, revision, .. })| Generation {
                database: DatabaseId { number, generation },
                revision,
            })
            .collect()
    }

    /// Returns whether `policy` is newer than that of `database`, and can take effect now.
    ///
    /// The target of a migration may already serve a frozen database under the old policy, so this group must not
    /// report the new one as enforced.
    pub fn accepts_policy(&self, database: u8, policy: &DatabasePolicy) -> bool {
        policy.revision > self.policy(database).revision && !self.is_frozen(database)
    }

    /// Returns whether any slot of `database` is frozen.
    pub fn is_frozen(&self, database: u8) -> bool {
        self.migrations
            .outgoing_in(OutPhase::Frozen)
            .is_some_and(|out| out.slots.overlaps(&database_slots(database)))
    }

    pub fn lock_of(&self, database: u8) -> Option<&Lock> {
        self.locks.iter().find(|lock| lock.databases.contains(database))
    }

    /// Returns whether giving `slots` away would split database 0 although it must stay whole. `is_whole` says whether
    /// the group owns all of it.
    pub fn forbids_split(&self, slots: &SlotSet, is_whole: bool) -> bool {
        let must_stay_whole = match self.policy(0).layout {
            Layout::Auto => !self.whole_uses.is_empty(),
            Layout::Whole => true,
            Layout::Spread => false,
        };
        must_stay_whole
            && is_whole
            && (1..HASH_SLOT_COUNT).contains(&slots.intersection(&database_slots(0)).count())
    }

    /// Returns whether a lock keeps any of `slots` from migrating.
    pub fn is_any_locked(&self, slots: &SlotSet) -> bool {
        self.locks.iter().any(|lock| lock.covers_any(slots))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versioning_of_the_bucket_follows_the_row_that_format_21_has() {
        let state = |keeps_versions| ControlState {
            archive: Some(ArchiveHold { keeps_versions, ..ArchiveHold::default() }),
            ..ControlState::default()
        };
        let [plain, versioned] = [false, true].map(|keeps| state(keeps).encode().unwrap());
        assert_eq!(versioned, [&plain[..], &[KEEPS_VERSIONS]].concat());
        assert_eq!(ControlState::decode(&plain).unwrap(), state(false));
        assert_eq!(ControlState::decode(&versioned).unwrap(), state(true));
    }
}
