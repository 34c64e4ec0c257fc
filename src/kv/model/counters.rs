//! Counters that are updated in the same log entry as the rows they track.

use crate::api::slots::{HASH_SLOT_COUNT, SlotTable, database_of_slot, database_slot};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::GroupTime;
use crate::store::keys;
use crate::store::record::Meta;
use crate::store::state::{State, try_scan};
use foldhash::HashMap;
use serde::{Deserialize, Serialize};
use std::ops::{AddAssign, ControlFlow, Sub};

/// The group's totals, which are stored in one row.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// The index of the last applied entry.
    pub index: u64,
    /// The term of the last applied entry.
    pub term: u64,
    /// The last version that was assigned. Every write to a key increments it.
    pub version: u64,
    /// The group clock, in milliseconds.
    pub clock: u64,
    /// The number of records, including dead ones and those of slots that are being imported or purged.
    pub keys: u64,
    /// The total stored size of the records' keys and values, in bytes.
    pub bytes: u64,
    /// The number of records with a TTL, or with a field that has one.
    pub expiring: u64,
    /// The number of sessions.
    pub sessions: u64,
    /// The number of chunk sequences that do not belong to any key: unfinished uploads and garbage.
    pub unreferenced: u64,
    /// The approximate total size of the unreferenced chunks, in bytes.
    pub unreferenced_bytes: u64,
    /// The clock that measures the age of sessions, in milliseconds. Unlike the group clock, it skips downtime.
    pub session_clock: u64,
    /// The last [unique time](crate::kv::Txn::unique_time_us) before this entry, in microseconds on the group clock.
    /// The next leader continues after it, even if its clock is behind.
    pub last_unique_us: u64,
    /// See [`GroupTime::wall_offset`].
    pub wall_offset: i64,
}

impl Counters {
    /// Encodes the fields in order, as little-endian 64-bit integers. The store reads the first two at startup.
    pub fn encode(&self) -> Vec<u8> {
        let mut row = Vec::with_capacity(size_of::<Counters>());
        { *self }.unsigned_fields().into_iter().for_each(|field| row.extend(field.to_le_bytes()));
        row.extend(self.wall_offset.to_le_bytes());
        row
    }

    /// Decodes the counters row.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Corrupt`] if it has the wrong length.
    pub fn decode(row: &[u8]) -> Result<Counters> {
        let ([unsigned @ .., wall_offset], true) = (row.as_chunks().0, row.len() == size_of::<Counters>())
        else {
            return Err(Error::new(ErrorCode::Corrupt, "the counters row has the wrong length"));
        };
        let mut counters = Counters { wall_offset: i64::from_le_bytes(*wall_offset), ..Counters::default() };
        for (field, bytes) in counters.unsigned_fields().into_iter().zip(unsigned) {
            *field = u64::from_le_bytes(*bytes);
        }
        Ok(counters)
    }

    /// Returns the time of the last entry, in Unix milliseconds.
    pub fn wall_clock(&self) -> u64 {
        self.clock.saturating_add_signed(self.wall_offset)
    }

    /// Sets the group clock, and advances the session clock by the same amount unless the group was down.
    pub fn set_time(&mut self, time: GroupTime) {
        let elapsed = time.clock.saturating_sub(self.clock);
        if elapsed <= MAX_CLOCK_STEP_MS {
            self.session_clock += elapsed;
        }
        self.clock = time.clock;
        self.wall_offset = time.wall_offset;
    }

    pub fn remove_unreferenced(&mut self, sequences: u64, bytes: u64) {
        self.unreferenced = self.unreferenced.saturating_sub(sequences);
        self.unreferenced_bytes = self.unreferenced_bytes.saturating_sub(bytes);
    }

    fn unsigned_fields(&mut self) -> [&mut u64; 12] {
        let Counters {
            index,
            term,
            version,
            clock,
            keys,
            bytes,
            expiring,
            sessions,
            unreferenced,
            unreferenced_bytes,
            session_clock,
            last_unique_us,
            wall_offset: _,
        } = self;
        [
            index,
            term,
            version,
            clock,
            keys,
            bytes,
            expiring,
            sessions,
            unreferenced,
            unreferenced_bytes,
            session_clock,
            last_unique_us,
        ]
    }
}

/// A number of keys, and their size. As in Redis, an expired key is counted until it is removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCount {
    /// All keys.
    pub keys: i64,
    /// The keys that have a TTL.
    pub expiring: i64,
    /// The logical size in bytes: stored keys, their values, and unfinished uploads.
    pub bytes: i64,
    /// The part of `bytes` that is in unfinished uploads.
    pub uploading: i64,
    /// The bytes of deleted values that cleanup has yet to remove. They are not part of `bytes`.
    pub garbage: i64,
    /// The keys that have been evicted. It starts at 0 in each group that the database moves to.
    pub evicted: i64,
    /// The hashes with a field that has a TTL.
    pub with_field_ttls: i64,
    /// The keys that have been removed or replaced because their TTL had passed, counted like `evicted`.
    pub expired: i64,
    /// The records that a flush has killed, and that cleanup has yet to remove. They count only here and in `garbage`.
    pub dead: i64,
}

impl KeyCount {
    /// Returns what the record of `key` adds to the count of its slot.
    #[inline]
    pub fn of_record(key: &[u8], meta: &Meta, is_dead: bool) -> KeyCount {
        let bytes = key.len() as i64 + meta.logical_size() as i64;
        if is_dead {
            return KeyCount { dead: 1, garbage: bytes, ..KeyCount::default() };
        }
        KeyCount {
            keys: 1,
            expiring: meta.expires.is_some().into(),
            bytes,
            with_field_ttls: meta.field_expiry.is_some().into(),
            ..KeyCount::default()
        }
    }

    /// Returns only the sizes, and the number of dead records.
    #[cfg(feature = "internals")]
    pub fn sizes(self) -> KeyCount {
        KeyCount {
            bytes: self.bytes,
            uploading: self.uploading,
            garbage: self.garbage,
            dead: self.dead,
            ..KeyCount::default()
        }
    }

    /// Returns the fields that are kept for each database, rather than for each slot.
    pub fn of_database(self) -> KeyCount {
        KeyCount { keys: 0, expiring: 0, with_field_ttls: 0, ..self }
    }

    /// Returns whether any key or field has a TTL.
    pub fn has_expiry_times(self) -> bool {
        self.expiring > 0 || self.with_field_ttls > 0
    }

    /// Returns the size of the keys and their values, without unfinished uploads.
    pub fn key_bytes(self) -> i64 {
        self.bytes - self.uploading
    }

    /// Decodes a row. An absent one counts nothing.
    pub fn decode(row: Option<&[u8]>) -> Result<KeyCount> {
        row.map_or(Ok(KeyCount::default()), postcard::from_bytes).map_err(|_| corrupt_key_count())
    }
}

impl Sub for KeyCount {
    type Output = KeyCount;

    fn sub(self, other: KeyCount) -> KeyCount {
        KeyCount {
            keys: self.keys - other.keys,
            expiring: self.expiring - other.expiring,
            bytes: self.bytes - other.bytes,
            uploading: self.uploading - other.uploading,
            garbage: self.garbage - other.garbage,
            evicted: self.evicted - other.evicted,
            with_field_ttls: self.with_field_ttls - other.with_field_ttls,
            expired: self.expired - other.expired,
            dead: self.dead - other.dead,
        }
    }
}

impl AddAssign for KeyCount {
    fn add_assign(&mut self, other: KeyCount) {
        self.keys += other.keys;
        self.expiring += other.expiring;
        self.bytes += other.bytes;
        self.uploading += other.uploading;
        self.garbage += other.garbage;
        self.evicted += other.evicted;
        self.with_field_ttls += other.with_field_ttls;
        self.expired += other.expired;
        self.dead += other.dead;
    }
}

/// The key counts of the databases that have any, sorted by database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseCounts(Vec<(u8, KeyCount)>);

impl DatabaseCounts {
    pub fn get(&self, database: u8) -> KeyCount {
        self.position(database).map(|index| self.0[index].1).unwrap_or_default()
    }

    pub fn iter(&self) -> impl Iterator<Item = (u8, KeyCount)> {
        self.0.iter().copied()
    }

    /// Returns the sum over all databases.
    pub fn total(&self) -> KeyCount {
        let mut total = KeyCount::default();
        for (_, count) in self.iter() {
            total += count;
        }
        total
    }

    pub fn add(&mut self, database: u8, count: KeyCount) {
        let index = self.position(database).unwrap_or_else(|index| {
            self.0.insert(index, (database, KeyCount::default()));
            index
        });
        self.0[index].1 += count;
        if self.0[index].1 == KeyCount::default() {
            self.0.remove(index);
        }
    }

    /// Adds the part of the `count` of `slot` that concerns a group with these `slots`. See [`KeyCounts`].
    pub fn add_owned(&mut self, slot: u16, count: KeyCount, slots: &SlotTable) {
        let database = database_of_slot(slot);
        if slots.owner(slot).is_some() {
            self.add(database, count);
        } else if owns_part_of(slots, database) {
            self.add(database, count.of_database());
        }
    }

    fn position(&self, database: u8) -> Result<usize, usize> {
        self.0.binary_search_by_key(&database, |(database, _)| *database)
    }
}

impl Extend<(u8, KeyCount)> for DatabaseCounts {
    fn extend<I: IntoIterator<Item = (u8, KeyCount)>>(&mut self, counts: I) {
        for (database, count) in counts {
            self.add(database, count);
        }
    }
}

impl FromIterator<(u8, KeyCount)> for DatabaseCounts {
    fn from_iter<I: IntoIterator<Item = (u8, KeyCount)>>(counts: I) -> DatabaseCounts {
        let mut sum = DatabaseCounts::default();
        sum.extend(counts);
        sum
    }
}

/// Returns the first slot of `database`, which stands for it wherever something is kept once per database.
pub fn first_slot(database: u8) -> u16 {
    database_slot(database).unwrap_or(0)
}

/// Returns whether `slots` has any slot of `database`.
pub fn owns_part_of(slots: &SlotTable, database: u8) -> bool {
    match database_slot(database) {
        Some(slot) => slots.owner(slot).is_some(),
        None => slots.ranges().first().is_some_and(|range| range.first < HASH_SLOT_COUNT),
    }
}

/// The in-memory copy of the key count rows, which lets `DBSIZE` and `INFO` avoid a scan.
///
/// A group also stores records of slots that it does not own: those being imported, and those waiting to be
/// purged. Keys are therefore counted per slot, so that the totals can be recomputed when slots change owner.
///
/// Sizes are kept only in the [`first_slot`] of each database. Nearly every write changes a size, and in database 0 it
/// would otherwise write a second row. So a group that owns a part of database 0 counts all bytes that it stores of it.
#[derive(Debug, Clone, Default)]
pub struct KeyCounts {
    /// Empty counts are omitted, both from this map and from the store.
    by_slot: HashMap<u16, KeyCount>,
}

impl KeyCounts {
    pub fn load(state: &dyn State) -> Result<KeyCounts> {
        let mut counts = KeyCounts::default();
        let (from, to) = keys::KEY_COUNTS;
        let visit = |row: &[u8], value: &[u8]| {
            counts.refresh(keys::decode_key_count(row).ok_or_else(corrupt_key_count)?, Some(value))?;
            Ok(ControlFlow::Continue(()))
        };
        try_scan(|scan| state.scan(from, to, scan), visit)?;
        Ok(counts)
    }

    pub fn get(&self, slot: u16) -> KeyCount {
        self.by_slot.get(&slot).copied().unwrap_or_default()
    }

    /// Updates the count of a slot from the new value of its row, and returns the difference.
    pub fn refresh(&mut self, slot: u16, value: Option<&[u8]>) -> Result<KeyCount> {
        let new = KeyCount::decode(value)?;
        let old = if value.is_some() { self.by_slot.insert(slot, new) } else { self.by_slot.remove(&slot) };
        Ok(new - old.unwrap_or_default())
    }

    /// Returns the per-database totals for the slots in `slots`.
    pub fn totals(&self, slots: &SlotTable) -> DatabaseCounts {
        let mut totals = DatabaseCounts::default();
        for (slot, count) in &self.by_slot {
            totals.add_owned(*slot, *count, slots);
        }
        totals
    }
}

fn corrupt_key_count() -> Error {
    Error::new(ErrorCode::Corrupt, "a key count is corrupt")
}

/// A gap between two log entries that is longer than this does not advance the session clock. Such a gap is caused
/// either by downtime, during which no retry could succeed, or by an incorrect wall clock, which must not cause a
/// request to execute twice.
pub const MAX_CLOCK_STEP_MS: u64 = 2 * 60 * 1000;
