//! Empties databases in one write, and removes their rows later.
//!
//! A flush stores a new version as the [`Floor`] of the database. The records at or below it are *dead*: no
//! client sees them, and their size counts as garbage. Cleanup sweeps them away without events, and then
//! removes the floor.
//!
//! A floor means nothing beside the versions of another group. So slots are not frozen for a migration while
//! their database has dead records, and a group imports no slots of a database that has a floor.
//! `docs/decisions/flush.md` has the reasons.

use crate::api::slots::{HASH_SLOT_COUNT, database_slots, slot, split_database};
use crate::kv::model::entry::{Change, Flush, FlushCause, Instruction};
use crate::kv::model::{Failure, Floor, KeyCount, first_slot};
use crate::kv::txn::Txn;
use crate::kv::txn::records::Stored;
use crate::store::keys;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The number of records that the sweep reads at a time.
const PAGE_ROWS: usize = 128;
/// A sweep that has removed at least this many bytes asks for a compaction.
const MIN_COMPACTED_BYTES: u64 = 1 << 20;

/// What the sweep has found among some records.
struct SweptPage {
    /// By their keys. Looking them up again would be slow, and would push live rows out of the cache.
    dead: Vec<(Vec<u8>, Stored)>,
    /// The row at which to continue, unless the lap is complete.
    next: Option<Vec<u8>>,
}

impl Txn<'_> {
    /// Removes the keys that this group owns of `databases`. The caller has checked the locks, and that no
    /// slot is frozen.
    pub fn flush(&mut self, databases: impl Iterator<Item = u8>, cause: FlushCause) -> Result<(), Failure> {
        let owned = self.database_counts();
        let counts = databases.map(|database| (database, owned.get(database).keys.unsigned_abs()));
        let counts: Vec<(u8, u64)> = counts.filter(|(_, keys)| *keys > 0).collect();
        if counts.is_empty() {
            return Ok(());
        }
        // An undo finds the flushed keys in the state before the entry. A long transaction has an entry of its own.
        let is_flushed = |key: &[u8]| counts.iter().any(|(database, _)| *database == split_database(key).0);
        if self.overlay.rows_of_earlier_transactions().filter_map(keys::record_key).any(is_flushed) {
            self.require_full_budget()?;
        }
        let version = self.next_version();
        for (database, _) in &counts {
            self.raise_floor(*database, version)?;
        }

        // The entry has the flush before all rows of its transaction, where an earlier write would look like
        // a later one.
        let written = self.overlay.pending_rows().filter(|row| keys::record_key(row).is_some_and(is_flushed));
        for row in written.map(<[u8]>::to_vec).collect::<Vec<_>>() {
            if let Some((key, stored)) = keys::record_key(&row).zip(self.load(&row)?) {
                self.remove_dead_record(key, &stored)?;
            }
        }
        let slots = self.slots().assigned_slots();
        self.push_instruction(Instruction::Flush(Box::new(Flush { cause, counts, slots, version })));
        Ok(())
    }

    /// Kills all records of `database`, including those in slots that are being imported or purged.
    fn raise_floor(&mut self, database: u8, version: u64) -> Result<(), Failure> {
        let bytes = self.count_of(database).key_bytes();
        let mut dead = 0;
        for (slot, count) in self.counts_by_slot(database)? {
            let killed = count - count.of_database();
            dead += killed.keys;
            self.overlay.count_deltas.push((slot, KeyCount::default() - killed));
        }
        self.count_for_database(
            database,
            KeyCount { bytes: -bytes, garbage: bytes, dead, ..KeyCount::default() },
        );

        let floor = self.control_mut().floors.entry(database).or_default();
        *floor = Floor { version, bytes: floor.bytes + bytes.unsigned_abs() };
        if self
            .migrations()
            .active_incoming()
            .is_some_and(|incoming| incoming.slots.overlaps(&database_slots(database)))
        {
            self.migrations_mut().abandon_import();
        }
        Ok(())
    }

    /// Returns the counts of the slots in which the group stores keys of `database`.
    fn counts_by_slot(&mut self, database: u8) -> Result<BTreeMap<u16, KeyCount>, Failure> {
        if database != 0 {
            return Ok(BTreeMap::from([(first_slot(database), self.count_of(database))]));
        }
        let mut counts = BTreeMap::new();
        self.scan(&keys::key_count(0), &keys::key_count(HASH_SLOT_COUNT), |row, value| {
            counts.insert(keys::decode_key_count(row).unwrap_or_default(), KeyCount::decode(Some(value))?);
            Ok(ControlFlow::Continue(()))
        })?;
        // The rows do not have the changes of this batch yet.
        for (slot, delta) in self.overlay.count_deltas.iter().filter(|(slot, _)| *slot < HASH_SLOT_COUNT) {
            *counts.entry(*slot).or_default() += *delta;
        }
        counts.retain(|_, count| count.keys > 0);
        Ok(counts)
    }

    /// Takes one step to remove the dead records of `database`. Returns whether to continue at once.
    pub fn sweep_dead_records(&mut self, database: u8) -> Result<bool, Failure> {
        let Some(floor) = self.control().floors.get(&database).copied() else { return Ok(false) };
        let cursor_row = keys::cleanup_cursor(keys::RECORDS, database);
        let mut cursor = self.get(&cursor_row)?;
        let had_cursor = cursor.is_some();

        // Continue the lap over the records. The keys of a second flush may take another.
        let mut allowance = self.config().step_rows;
        while self.count_of(database).dead > 0 {
            let limit = PAGE_ROWS.min(allowance);
            let SweptPage { dead, next } =
                self.find_dead_records(database, &cursor.unwrap_or_default(), limit)?;
            for (key, stored) in dead {
                self.remove_dead_record(&key, &stored)?;
            }
            cursor = next;
            allowance -= limit;
            if cursor.is_none() || allowance == 0 || self.is_step_over() {
                break;
            }
        }
        let remains = self.count_of(database).dead > 0;
        match &cursor {
            Some(cursor) if remains => self.put(&cursor_row, cursor)?,
            _ if had_cursor => self.delete_row(&cursor_row)?,
            _ => {}
        }

        // The count leaves out a database that the group no longer owns. The purge has to recognize its dead records.
        if !remains && !self.migrations().purge.overlaps(&database_slots(database)) {
            self.control_mut().floors.remove(&database);
            if floor.bytes >= MIN_COMPACTED_BYTES {
                self.request_compaction();
            }
        }
        Ok(remains && !self.control().is_frozen(database))
    }

    /// Reads up to `limit` records of `database` from the row `from` on.
    fn find_dead_records(&self, database: u8, from: &[u8], limit: usize) -> Result<SweptPage, Failure> {
        let mut dead = Vec::new();
        let mut examined = 0;
        let mut next = None;
        for (start, end) in keys::database_ranges(database) {
            self.scan(from.max(&start), &end, |row, value| {
                let key = keys::record_key(row).unwrap_or_default();
                let stored = Stored::decode(row, Bytes::copy_from_slice(value))?;
                if self.control().is_dead(key, &stored.meta) {
                    dead.push((key.to_vec(), stored));
                }
                examined += 1;
                if examined < limit {
                    return Ok(ControlFlow::Continue(()));
                }
                next = Some([row, &[0]].concat());
                Ok(ControlFlow::Break(()))
            })?;
            if next.is_some() {
                break;
            }
        }
        Ok(SweptPage { dead, next })
    }

    fn remove_dead_record(&mut self, key: &[u8], stored: &Stored) -> Result<(), Failure> {
        if self.serves(slot(key)) {
            self.delete_record(key, stored, Change::Delete)
        } else if self.slots().owner(slot(key)).is_none() {
            // The purge removes its chunks and members.
            self.remove_record(key, &stored.meta, None)
        } else {
            // Only a promotion freezes a slot with dead records. They wait for the outcome of the migration.
            Ok(())
        }
    }
}
