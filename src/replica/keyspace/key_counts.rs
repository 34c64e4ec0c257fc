//! Key counts per Redis database, so that `DBSIZE` and `INFO` never scan.
//!
//! A group also stores records of slots that it does not own: those being imported, and those waiting to be
//! purged. Counts are therefore stored per slot and database. When slots change owner, the totals are
//! recomputed from these counts without reading any record.

use crate::cluster::slot_migration::SlotSet;
use crate::cluster::slots::{SlotTable, slot};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::changes::Changes;
use crate::store::keys::{self, DATABASE_COUNT};
use crate::store::record::Meta;
use crate::store::state::{State, try_scan};
use foldhash::HashMap;
use serde::{Deserialize, Serialize};
use std::ops::{AddAssign, ControlFlow};

/// A number of keys. As in Redis, an expired key is counted until it is removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCount {
    /// All keys.
    pub keys: i64,
    /// The keys that have a TTL.
    pub expiring: i64,
}

impl AddAssign for KeyCount {
    fn add_assign(&mut self, other: KeyCount) {
        self.keys += other.keys;
        self.expiring += other.expiring;
    }
}

/// Key counts, indexed by database.
pub type DatabaseCounts = [KeyCount; DATABASE_COUNT as usize];

/// The key counts of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupCounts {
    /// The keys in `slots`.
    pub databases: DatabaseCounts,
    /// The slots that the group owned when it was counted.
    pub slots: SlotSet,
    /// The target of the group's last migration, which the caller's routes may not show yet.
    pub gave_to: Option<u32>,
}

/// A slot and a database.
type Bucket = (u16, u8);

/// The in-memory copy of the key count rows.
#[derive(Debug, Default)]
pub(super) struct KeyCounts {
    /// Empty buckets have neither an entry nor a row.
    buckets: HashMap<Bucket, KeyCount>,
    /// Totals over the slots that the group owns.
    owned: DatabaseCounts,
    /// Differences made by the log entry that is being applied.
    pending: Vec<(Bucket, KeyCount)>,
}

impl KeyCounts {
    /// Reads the key count rows of a group that owns `slots`.
    pub(super) fn load(state: &dyn State, slots: &SlotTable) -> Result<KeyCounts> {
        let mut counts = KeyCounts::default();
        let (from, to) = keys::KEY_COUNTS;
        let visit = |row: &[u8], value: &[u8]| {
            let decoded = keys::key_count_parts(row).zip(postcard::from_bytes(value).ok());
            let (bucket, count) =
                decoded.ok_or_else(|| Error::new(ErrorCode::Corrupt, "a key count is corrupt"))?;
            counts.buckets.insert(bucket, count);
            Ok(ControlFlow::Continue(()))
        };
        try_scan(|scan| state.scan(from, to, scan), visit)?;
        counts.recompute_totals(slots);
        Ok(counts)
    }

    /// Totals over the slots that the group owns, as of the last applied entry.
    pub(super) fn owned(&self) -> &DatabaseCounts {
        &self.owned
    }

    /// Counts a record that is being stored.
    pub(super) fn add(&mut self, key: &[u8], meta: &Meta) {
        self.adjust(key, meta, 1);
    }

    /// Stops counting a record that is being removed or replaced.
    pub(super) fn remove(&mut self, key: &[u8], meta: &Meta) {
        self.adjust(key, meta, -1);
    }

    fn adjust(&mut self, key: &[u8], meta: &Meta, sign: i64) {
        let difference = KeyCount { keys: sign, expiring: if meta.expires.is_some() { sign } else { 0 } };
        self.pending.push(((slot(key), keys::database_of(key)), difference));
    }

    /// Marks the state that [`KeyCounts::roll_back`] returns to, within the current entry.
    pub(super) fn savepoint(&self) -> usize {
        self.pending.len()
    }

    /// Discards the differences recorded since `savepoint`.
    pub(super) fn roll_back(&mut self, savepoint: usize) {
        self.pending.truncate(savepoint);
    }

    /// Writes the counts that the current entry changed. Overwriting a key usually changes none.
    pub(super) fn commit(&mut self, changes: &mut Changes<'_>, slots: &SlotTable) -> Result<()> {
        let mut pending = std::mem::take(&mut self.pending);
        pending.sort_unstable_by_key(|(bucket, _)| *bucket);
        for run in pending.chunk_by(|left, right| left.0 == right.0) {
            let (bucket @ (slot, database), mut difference) = (run[0].0, KeyCount::default());
            run.iter().for_each(|(_, part)| difference += *part);
            if difference == KeyCount::default() {
                continue;
            }
            if slots.owner(slot).is_some() {
                self.owned[usize::from(database)] += difference;
            }
            let count = self.buckets.entry(bucket).or_default();
            *count += difference;
            if count.keys == 0 {
                self.buckets.remove(&bucket);
                changes.delete(keys::key_count(slot, database));
            } else {
                let value = postcard::to_stdvec(count).map_err(|error| {
                    Error::new(ErrorCode::Internal, "cannot encode a key count").cause(error)
                })?;
                changes.put(keys::key_count(slot, database), value);
            }
        }
        Ok(())
    }

    /// Must be called whenever the group gains or loses slots.
    pub(super) fn recompute_totals(&mut self, slots: &SlotTable) {
        self.owned = DatabaseCounts::default();
        for ((_, database), count) in
            self.buckets.iter().filter(|((slot, _), _)| slots.owner(*slot).is_some())
        {
            self.owned[usize::from(*database)] += *count;
        }
    }
}
