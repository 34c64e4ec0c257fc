//! A write buffer in front of a [`State`].
//!
//! Applied writes are already durable in the Raft log, so they need not wait for the index. The buffer keeps
//! the latest value of each row, and a background thread *drains* it into the state as one sorted batch.
//! After a crash the state is at a batch boundary, and the log replays the rest.

use super::state::{Batch, DiskUsage, InlineKey, RowValues, State, View, Visitor, get_each};
use super::value_log::ValueLog;
use crate::error::{Error, Result};
use foldhash::HashMap;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, Weak};

/// Runs a task in the background.
pub type SpawnFn = fn(Box<dyn FnOnce() + Send>);

/// A map of rows. The values share one buffer, so that the draining thread does not have to free thousands of
/// small allocations made by the writer.
#[derive(Default)]
struct RowMap {
    /// The position of each row's value in `values`, or `None` for a deleted row.
    ranges: HashMap<InlineKey, Option<Range<usize>>>,
    values: Vec<u8>,
}

impl RowMap {
    fn insert(&mut self, row: &[u8], value: Option<&[u8]>) {
        let start = self.values.len();
        self.values.extend_from_slice(value.unwrap_or_default());
        self.ranges.insert(InlineKey::from_slice(row), value.map(|value| start..start + value.len()));
    }

    fn value(&self, range: &Option<Range<usize>>) -> Option<Vec<u8>> {
        range.clone().map(|range| self.values[range].to_vec())
    }
}

/// A [`State`] that buffers recent writes in memory.
pub struct Memtable {
    state: Arc<dyn State>,
    tables: RwLock<Tables>,
    /// Held during a drain, so that batches reach the state in order.
    draining: Mutex<()>,
    /// The buffer size that triggers a drain, in bytes.
    limit: usize,
    spawn: SpawnFn,
    this: Weak<Memtable>,
}

#[derive(Default)]
struct Tables {
    /// The rows written since the last rotation.
    active: RowMap,
    /// The approximate size of `active`.
    bytes: usize,
    /// The rows being written to the state.
    immutable: Arc<RowMap>,
    /// Whether a background drain has been requested but has not started yet.
    drain_requested: bool,
    /// How many times `active` has become `immutable`.
    rotations: u64,
}

impl Memtable {
    /// Wraps `state` with a buffer of about `limit` bytes. A drain in progress holds about as much again.
    pub fn new(state: Arc<dyn State>, limit: usize, spawn: SpawnFn) -> Arc<Memtable> {
        Arc::new_cyclic(|this| Memtable {
            state,
            tables: RwLock::default(),
            draining: Mutex::default(),
            limit,
            spawn,
            this: this.clone(),
        })
    }

    fn read_tables(&self) -> RwLockReadGuard<'_, Tables> {
        self.tables.read()
    }

    fn write_tables(&self) -> RwLockWriteGuard<'_, Tables> {
        self.tables.write()
    }

    /// Writes all buffered rows to the state. After an error, the state accepts no more writes.
    fn drain(&self) -> Result<()> {
        let _draining: MutexGuard<'_, ()> = self.draining.lock();
        let immutable = {
            let mut tables = self.write_tables();
            tables.drain_requested = false;
            if tables.immutable.ranges.is_empty() {
                // Expect the next batch to be about the same size.
                let ranges =
                    HashMap::with_capacity_and_hasher(tables.active.ranges.len(), Default::default());
                let next = RowMap { ranges, values: Vec::with_capacity(tables.bytes) };
                tables.immutable = Arc::new(std::mem::replace(&mut tables.active, next));
                tables.bytes = 0;
                tables.rotations += 1;
            }
            tables.immutable.clone()
        };
        if immutable.ranges.is_empty() {
            return Ok(());
        }
        let mut sorted: Vec<_> = immutable.ranges.iter().map(|(row, range)| (&row[..], range)).collect();
        sorted.sort_unstable_by_key(|(row, _)| *row);
        let changes = sorted.into_iter().map(|(row, range)| (row.to_vec(), immutable.value(range))).collect();
        // On error the rows stay in `immutable`, where readers still find them.
        self.state.write_owned(Batch { changes })?;
        self.write_tables().immutable = Arc::default();
        Ok(())
    }

    /// Whether any buffered row is in `from..to`.
    fn overlaps(&self, from: &[u8], to: &[u8]) -> bool {
        let tables = self.read_tables();
        let within = |row: &InlineKey| (from..to).contains(&&row[..]);
        tables.active.ranges.keys().any(within) || tables.immutable.ranges.keys().any(within)
    }
}

impl State for Memtable {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        let tables = self.read_tables();
        for map in [&tables.active, &tables.immutable] {
            if let Some(range) = map.ranges.get(row) {
                return Ok(map.value(range));
            }
        }
        drop(tables);
        self.state.get(row)
    }

    /// A row that is not in memory can only change in the underlying state after the next rotation. So the
    /// rows are consistent if those in memory are read under one lock, and no rotation happens before the
    /// others have been read. A view, which forces a drain, is the last resort.
    fn get_many(&self, rows: &[Vec<u8>], max_bytes: usize) -> Result<Option<RowValues>> {
        const OPTIMISTIC_ATTEMPTS: usize = 2;
        for _ in 0..OPTIMISTIC_ATTEMPTS {
            let tables = self.read_tables();
            let (rotations, mut in_memory) = (tables.rotations, vec![false; rows.len()]);
            let found = get_each(rows, max_bytes, |index, row| {
                let maps = [&tables.active, &*tables.immutable];
                let value = maps.into_iter().find_map(|map| Some(map.value(map.ranges.get(row)?)));
                in_memory[index] = value.is_some();
                Ok(value.flatten())
            })?;
            drop(tables);
            let Some(mut found) = found else { return Ok(None) };
            let found = get_each(rows, max_bytes, |index, row| {
                if in_memory[index] { Ok(found[index].take()) } else { self.state.get(row) }
            })?;
            if found.is_none() || self.read_tables().rotations == rotations {
                return Ok(found);
            }
        }
        self.view()?.get_many(rows, max_bytes)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        if self.overlaps(from, to) {
            self.drain()?;
        }
        self.state.scan(from, to, visit)
    }

    /// Merges the buffered rows into the result instead of draining them, because sweeps call this on the
    /// replica thread. A row that another thread writes during the call may or may not be reflected.
    fn scan_keys(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Vec<u8>>> {
        let mut buffered = BTreeMap::new();
        let tables = self.read_tables();
        for (row, range) in tables.immutable.ranges.iter().chain(&tables.active.ranges) {
            if (from..to).contains(&&row[..]) {
                buffered.insert(row.to_vec(), range.is_some());
            }
        }
        drop(tables);
        let mut rows = Vec::new();
        self.state.scan(from, to, &mut |row, _| {
            if !buffered.contains_key(row) {
                rows.push(row.to_vec());
            }
            if rows.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        rows.extend(buffered.into_iter().filter_map(|(row, exists)| exists.then_some(row)).take(limit));
        rows.sort();
        rows.truncate(limit);
        Ok(rows)
    }

    fn write(&self, batch: &Batch) -> Result<()> {
        if let Some(error) = self.state.failure() {
            return Err(error);
        }
        let mut tables = self.write_tables();
        // Stall only if the background drain has fallen behind, not because this batch is large.
        let must_stall = tables.bytes >= 4 * self.limit;
        for (row, value) in &batch.changes {
            tables.bytes += row.len() + value.as_ref().map_or(0, Vec::len);
            tables.active.insert(row, value.as_deref());
        }
        let request_drain = tables.bytes >= self.limit && !tables.drain_requested;
        tables.drain_requested |= request_drain;
        drop(tables);
        if must_stall {
            return self.drain();
        }
        if let Some(this) = self.this.upgrade().filter(|_| request_drain) {
            // The state latches any error, and the next write reports it.
            (self.spawn)(Box::new(move || drop(this.drain())));
        }
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        self.drain()?;
        self.state.flush()
    }

    fn compact(&self, from: &[u8], to: &[u8]) {
        self.state.compact(from, to);
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        self.state.disk_usage()
    }

    fn view(&self) -> Result<Arc<dyn View>> {
        self.drain()?;
        self.state.view()
    }

    fn failure(&self) -> Option<Error> {
        self.state.failure()
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        self.state.value_log()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorCode;
    use crate::store::doubles::{SeededRng, SimDisk};
    use crate::store::state::Generations as _;
    use crate::store::tests::{rows, scan};
    use raft::eraftpb::ConfState;
    use std::sync::atomic::{AtomicU64, Ordering};

    fn disk() -> SimDisk {
        SimDisk::new(1, ConfState::default(), &Batch::default())
    }

    #[test]
    fn reads_match_a_model() {
        let background: SpawnFn = |work| crate::system::spawn("index", work);
        for (seed, spawn) in (0..30).zip([background, |work| work(), drop].into_iter().cycle()) {
            let (mut random, live) = (SeededRng::new(seed), disk().open().1.live());
            let memtable = Memtable::new(live, 1 + random.up_to(2000), spawn);
            let mut model: BTreeMap<String, String> = BTreeMap::new();
            for step in 0..500 {
                let (key, value) = (format!("k{}", random.up_to(50)), format!("{step}"));
                match random.up_to(9) {
                    0 => {
                        model.remove(&key);
                        memtable.write(&rows(&[(&key, None)])).unwrap();
                    }
                    1 => memtable.flush().unwrap(),
                    2 => {
                        let all: Vec<_> = model.clone().into_iter().collect();
                        assert_eq!(scan(&*memtable, b"k", b"l"), all);
                    }
                    3 => {
                        let (view, before) = (memtable.view().unwrap(), model.get(&key).cloned());
                        memtable.write(&rows(&[(&key, None)])).unwrap();
                        model.remove(&key);
                        let mut found = None;
                        view.scan(key.as_bytes(), format!("{key}\0").as_bytes(), &mut |_, value| {
                            found = Some(value.to_vec());
                            ControlFlow::Continue(())
                        })
                        .unwrap();
                        assert_eq!(found, before.map(String::into_bytes));
                    }
                    _ => {
                        memtable.write(&rows(&[(&key, Some(&value))])).unwrap();
                        model.insert(key.clone(), value);
                    }
                }
                let limit = 1 + random.up_to(20);
                let expected = model.range(key.clone()..).take(limit).map(|(key, _)| key.as_bytes());
                let expected: Vec<_> = expected.collect();
                assert_eq!(memtable.scan_keys(key.as_bytes(), b"l", limit).unwrap(), expected);
                let found = memtable.get(key.as_bytes()).unwrap();
                assert_eq!(found, model.get(&key).map(|value| value.clone().into_bytes()));
            }
        }
    }

    #[test]
    fn write_after_a_failed_drain_returns_the_error() {
        let disk = disk();
        let memtable = Memtable::new(disk.open().1.live(), 1, |work| work());
        disk.fail_at(1);
        memtable.write(&rows(&[("A", Some("1"))])).unwrap();
        assert_eq!(memtable.write(&rows(&[("A", Some("2"))])).unwrap_err().code(), ErrorCode::StorageFailure);
    }

    /// While one thread increments a row, a reader must never see an outdated count.
    #[test]
    fn concurrent_reader_never_sees_a_stale_value() {
        let state = Memtable::new(disk().open().1.live(), 100, |work| crate::system::spawn("index", work));
        let done = AtomicU64::new(0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for number in 1..=5000u64 {
                    state.write(&rows(&[("A", Some(&number.to_string()))])).unwrap();
                    done.store(number, Ordering::SeqCst);
                }
                done.store(u64::MAX, Ordering::SeqCst);
            });
            scope.spawn(|| {
                loop {
                    let before = done.load(Ordering::SeqCst);
                    if before == u64::MAX {
                        return;
                    }
                    let seen = state
                        .get(b"A")
                        .unwrap()
                        .map_or(0, |value| String::from_utf8(value).unwrap().parse::<u64>().unwrap());
                    assert!(seen >= before);
                }
            });
        });
    }
}
