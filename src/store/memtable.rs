//! What was written last, in memory before a [`State`]: the log has it already, so nobody waits for the index. The state gets the last
//! values of many rows at once, in order, on another thread; after a crash it is where one of these batches left it, and the log
//! replays the rest.

use super::state::{Batch, DiskUsage, InlineKey, RowValues, State, View, Visitor, get_each};
use super::value_log::ValueLog;
use crate::error::{Error, Result};
use foldhash::HashMap;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::ops::Range;
use std::sync::{Arc, Weak};

/// How work is done in the background.
pub type SpawnFn = fn(Box<dyn FnOnce() + Send>);

/// Rows by their keys. Values lie one behind the other, so that no thread frees thousands of small blocks of another one.
#[derive(Default)]
struct RowMap {
    /// None for a row that was removed.
    places: HashMap<InlineKey, Option<Range<usize>>>,
    values: Vec<u8>,
}

impl RowMap {
    fn insert(&mut self, row: &[u8], value: Option<&[u8]>) {
        let start = self.values.len();
        self.values.extend_from_slice(value.unwrap_or_default());
        self.places.insert(InlineKey::from_slice(row), value.map(|value| start..start + value.len()));
    }

    fn value(&self, place: &Option<Range<usize>>) -> Option<Vec<u8>> {
        place.clone().map(|place| self.values[place].to_vec())
    }
}

/// A state whose last writes are in memory.
pub struct Memtable {
    state: Arc<dyn State>,
    rows: RwLock<Tables>,
    /// Held while rows are handed to the state: one batch after the other.
    draining: Mutex<()>,
    /// So many bytes wait before they are handed on.
    limit: usize,
    spawn: SpawnFn,
    itself: Weak<Memtable>,
}

#[derive(Default)]
struct Tables {
    /// Rows that were written last.
    active: RowMap,
    /// About how many bytes these have.
    bytes: usize,
    /// Rows on their way to the state.
    leaving: Arc<RowMap>,
    /// True from when a thread is asked to hand rows on until it begins.
    asked: bool,
    /// How many times `active` has become `leaving`.
    rotations: u64,
}

impl Memtable {
    /// Keeps about `limit` bytes in memory before `state`, and as many again while it is written.
    pub fn new(state: Arc<dyn State>, limit: usize, spawn: SpawnFn) -> Arc<Memtable> {
        Arc::new_cyclic(|itself| Memtable {
            state,
            rows: RwLock::default(),
            draining: Mutex::default(),
            limit,
            spawn,
            itself: itself.clone(),
        })
    }

    fn read(&self) -> RwLockReadGuard<'_, Tables> {
        self.rows.read()
    }

    fn change(&self) -> RwLockWriteGuard<'_, Tables> {
        self.rows.write()
    }

    /// The state has everything that was written before. Errors: the state's, which takes no write any more.
    fn drain(&self) -> Result<()> {
        let _draining: MutexGuard<'_, ()> = self.draining.lock();
        let leaving = {
            let mut rows = self.change();
            rows.asked = false;
            if rows.leaving.places.is_empty() {
                // The next ones will be as many.
                let places = HashMap::with_capacity_and_hasher(rows.active.places.len(), Default::default());
                let next = RowMap { places, values: Vec::with_capacity(rows.bytes) };
                rows.leaving = Arc::new(std::mem::replace(&mut rows.active, next));
                rows.bytes = 0;
                rows.rotations += 1;
            }
            rows.leaving.clone()
        };
        if leaving.places.is_empty() {
            return Ok(());
        }
        let mut sorted: Vec<_> = leaving.places.iter().map(|(row, place)| (&row[..], place)).collect();
        sorted.sort_unstable_by_key(|(row, _)| *row);
        let changes = sorted.into_iter().map(|(row, place)| (row.to_vec(), leaving.value(place))).collect();
        // After an error they stay where they are read.
        self.state.write_owned(Batch { changes })?;
        self.change().leaving = Arc::default();
        Ok(())
    }

    /// True if rows from `from` up to `to` may be in memory.
    fn has(&self, from: &[u8], to: &[u8]) -> bool {
        let rows = self.read();
        let within = |row: &InlineKey| (from..to).contains(&&row[..]);
        rows.active.places.keys().any(within) || rows.leaving.places.keys().any(within)
    }
}

impl State for Memtable {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        let rows = self.read();
        for map in [&rows.active, &rows.leaving] {
            if let Some(place) = map.places.get(row) {
                return Ok(map.value(place));
            }
        }
        drop(rows);
        self.state.get(row)
    }

    /// A row that is not in memory can only change in the underlying state after the next rotation. So the rows are consistent if
    /// those in memory are read under one lock, and no rotation happens before the others have been read. A view, which forces a
    /// flush, is the last resort.
    fn get_many(&self, rows: &[Vec<u8>], max_bytes: usize) -> Result<Option<RowValues>> {
        const OPTIMISTIC_ATTEMPTS: usize = 2;
        for _ in 0..OPTIMISTIC_ATTEMPTS {
            let tables = self.read();
            let (rotations, mut in_memory) = (tables.rotations, vec![false; rows.len()]);
            let found = get_each(rows, max_bytes, |index, row| {
                let maps = [&tables.active, &*tables.leaving];
                let value = maps.into_iter().find_map(|map| Some(map.value(map.places.get(row)?)));
                in_memory[index] = value.is_some();
                Ok(value.flatten())
            })?;
            drop(tables);
            let Some(mut found) = found else { return Ok(None) };
            let found = get_each(rows, max_bytes, |index, row| {
                if in_memory[index] { Ok(found[index].take()) } else { self.state.get(row) }
            })?;
            if found.is_none() || self.read().rotations == rotations {
                return Ok(found);
            }
        }
        self.view()?.get_many(rows, max_bytes)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        if self.has(from, to) {
            self.drain()?;
        }
        self.state.scan(from, to, visit)
    }

    fn write(&self, batch: &Batch) -> Result<()> {
        if let Some(error) = self.state.failure() {
            return Err(error);
        }
        let mut rows = self.change();
        for (row, value) in &batch.changes {
            rows.bytes += row.len() + value.as_ref().map_or(0, Vec::len);
            rows.active.insert(row, value.as_deref());
        }
        let (asks, is_late) = (rows.bytes >= self.limit && !rows.asked, rows.bytes >= 4 * self.limit);
        rows.asked |= asks;
        drop(rows);
        if is_late {
            return self.drain();
        }
        if let Some(itself) = self.itself.upgrade().filter(|_| asks) {
            // The next writer hears of an error.
            (self.spawn)(Box::new(move || drop(itself.drain())));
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
    use crate::store::suite_test::{rows, scan};
    use raft::eraftpb::ConfState;
    use std::collections::BTreeMap;
    use std::ops::ControlFlow;
    use std::sync::atomic::{AtomicU64, Ordering};

    fn disk() -> SimDisk {
        SimDisk::new(1, ConfState::default(), &Batch::default())
    }

    #[test]
    fn it_reads_as_if_everything_were_in_the_state() {
        let later: SpawnFn = |work| crate::system::spawn("index", work);
        for (seed, spawn) in (0..30).zip([later, |work| work(), drop].into_iter().cycle()) {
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
                let found = memtable.get(key.as_bytes()).unwrap();
                assert_eq!(found, model.get(&key).map(|value| value.clone().into_bytes()));
            }
        }
    }

    #[test]
    fn whoever_writes_behind_a_failed_disk_is_told() {
        let disk = disk();
        let memtable = Memtable::new(disk.open().1.live(), 1, |work| work());
        disk.fail_at(1);
        memtable.write(&rows(&[("A", Some("1"))])).unwrap();
        assert_eq!(memtable.write(&rows(&[("A", Some("2"))])).unwrap_err().code(), ErrorCode::StorageFailure);
    }

    /// One writer counts a row up; a reader never sees it go back.
    #[test]
    fn readers_beside_a_writer_see_no_older_value() {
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
