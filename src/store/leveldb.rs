//! The bindings to LevelDB: the only file that names the `leveldb` crate.
//!
//! Every read verifies checksums. The first error of a write, and the first damage that a read meets, latch: the
//! database is never written again. LevelDB itself latches only some errors, and what is synced behind a failed
//! append may be unreadable later.

use super::bloom::BloomFilter;
use super::state::{Batch, DiskUsage, InlineKey, State, View, Visitor};
use super::value_log::{ValueLog, ValueLogPin};
use super::{fs_util, keys};
use crate::error::{Error, ErrorCode, Result};
use crate::store::clock::now_ms;
use crate::system::{lower_thread_priority, scale_to_memory, spawn};
use ::leveldb::batch::{Batch as _, Writebatch};
use ::leveldb::compaction::Compaction;
use ::leveldb::database::Database;
use ::leveldb::database::cache::Cache;
use ::leveldb::iterator::{Iterable, LevelDBIterator};
use ::leveldb::kv::KV;
use ::leveldb::options::{Options, ReadOptions, WriteOptions};
use ::leveldb::snapshots::{Snapshot, Snapshots};
use foldhash::fast::RandomState;
use leveldb_sys as sys;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::sync::{Cache as RowCache, GuardResult};
use rustix::process::{Resource, getrlimit};
use std::ffi::{CStr, c_char, c_int, c_void};
use std::fs::{self, File};
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once, OnceLock, Weak};
use std::time::{Duration, Instant};

/// What a memtable holds before it becomes a table, in bytes; there are two of them for a moment. The larger, the less often a
/// row that is written again is written to tables and compacted, and the longer the disk is busy with one table. Measured
/// (docs/benchmarks.md): with 16 MiB a sixth more batches than with 4, and as many single writes; with 32 MiB hardly more.
const WRITE_BUFFER: usize = 16 << 20;
/// Each read that rows in memory do not spare reads a block and checks its checksum, so that small blocks are read faster;
/// the price is a larger index, in memory for each open table. Measured: no slower than 1 KiB, with half of the index.
pub(super) const BLOCK_SIZE: usize = 2 << 10;
/// So many tables at most are open; their indices are in memory.
const OPEN_FILES: usize = 1000;
/// The least that LevelDB works with.
const LEAST_OPEN_FILES: usize = 74;
/// A smaller memtable makes a table of nearly each of its rows' versions.
const LEAST_WRITE_BUFFER: usize = 4 << 20;

/// Between two attempts to have LevelDB flush, the first time and at most.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// So long a thread that may wait does so where the system has no file left for LevelDB.
const SHORTAGE: Duration = Duration::from_secs(60);
/// At the latest the next memtable of writes has it flushed; only a LevelDB that cannot make files takes longer than that.
const PATIENCE: Duration = Duration::from_secs(600);

/// What [`Filter`] takes at most, in bytes, where there is plenty of memory: enough for 30 million rows.
const FILTER: usize = 64 << 20;
/// So many rows are added to it at a time, those of a small database before it is used.
const LEARNED: usize = 1 << 14;

/// What an average row takes in memory, in bytes.
const USUAL_ROW: usize = 256;

/// A step to the next row that takes so long may have passed over thousands that were deleted.
const LONG_STEP: Duration = Duration::from_millis(5);

/// LevelDB merges level 0 once it has this many tables. They are its largest files, and are rewritten together.
const LEVEL_0_TABLES: usize = 4;
/// Allowance for the tables of the next level that a compaction rewrites although they extend beyond its range.
const OVERLAPPING_BYTES: u64 = 24 << 20;

unsafe extern "C" {
    /// `leveldb::EnvPosixTestHelper::SetReadOnlyMMapLimit(int)` (LevelDB, util/env_posix_test_helper.h), which neither
    /// LevelDB's C interface nor the bindings have. A LevelDB without it does not link.
    #[link_name = "_ZN7leveldb18EnvPosixTestHelper20SetReadOnlyMMapLimitEi"]
    fn limit_mapped_tables(tables: c_int);
}

/// LevelDB would map its first thousand tables into memory, and a sector that cannot be read, or a table that is cut, would
/// kill the process by a signal, without a word. Where it reads by a call of the system it gets an error instead.
fn map_no_tables() {
    static ONCE: Once = Once::new();
    // SAFETY: it sets a number that LevelDB reads once, when its first options are made. In a node only this file makes any,
    // behind this call, and whoever comes at the same time waits for it.
    ONCE.call_once(|| unsafe { limit_mapped_tables(0) });
}

/// A row's key, as the bindings want it: owned.
struct Row(Vec<u8>);

impl db_key::Key for Row {
    fn from_u8(key: &[u8]) -> Row {
        Row(key.to_vec())
    }

    fn as_slice<T, F: Fn(&[u8]) -> T>(&self, f: F) -> T {
        f(&self.0)
    }
}

/// `leveldb::crc32c::Extend(uint32_t, const char*, size_t)` (LevelDB, util/crc32c.h), in place of LevelDB's own: by the processor's
/// instruction where it has one. With values of 10 KiB LevelDB's way over a table was 30 % of what a worker computed. A linker takes
/// from a library only what is still missing. Where the name is another one, as with 32 bits, LevelDB keeps its own.
///
/// # Safety
/// `length` bytes at `start` can be read.
#[unsafe(export_name = "_ZN7leveldb6crc32c6ExtendEjPKcm")]
unsafe extern "C" fn extend_checksum(sum: u32, start: *const c_char, length: usize) -> u32 {
    #[cfg(test)]
    tests::CHECKSUMS.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    // SAFETY: the caller's promise.
    crc32c::crc32c_append(sum, unsafe { slice(start, length) })
}

/// Counts the bytes of rows in memory, and about what each takes besides.
#[derive(Clone)]
struct RowWeight;

impl Weighter<InlineKey, Vec<u8>> for RowWeight {
    fn weight(&self, row: &InlineKey, value: &Vec<u8>) -> u64 {
        (row.len() + value.len()) as u64 + 96
    }
}

/// What all LevelDBs of a data folder share.
#[derive(Clone)]
pub struct LevelDbContext {
    /// Bytes of memory for rows that were read or written lately.
    pub cache_size: usize,
    /// The values that do not stand in their rows.
    pub value_log: Arc<ValueLog>,
    /// The lock of the data folder, which is held as long as a LevelDB of it is open.
    pub lock: Arc<File>,
}

/// One LevelDB. It is closed once neither it nor a view of it is held any more.
pub struct LevelDbState {
    database: Database<Row>,
    /// Rows that were read or written lately, as LevelDB has them: a read of one spares the search of a block and its checksum.
    cache: RowCache<InlineKey, Vec<u8>, RowWeight, RandomState>,
    /// Rows that LevelDB may have.
    filter: BloomFilter,
    dir: PathBuf,
    failure: OnceLock<Error>,
    /// [`LevelState::forget_deleted`] does nothing before, in milliseconds of [`now_ms`].
    rests_until: AtomicU64,
    /// The approximate size of all rows written or deleted since the database was opened.
    changed_bytes: AtomicU64,
    /// For each open view, the value of `changed_bytes` when it was taken.
    views: Mutex<Vec<Weak<u64>>>,
    itself: Weak<LevelDbState>,
    shared: LevelDbContext,
}

impl LevelDbState {
    /// Opens the LevelDB in `folder`, or makes a `new` one: whichever it is, nothing else may be there. It holds what was in
    /// tables: the Raft log replays the rest.
    ///
    /// Errors: [`Kind::Damaged`], [`Kind::System`] if the folder cannot be used.
    pub fn open(folder: &Path, new: bool, shared: &LevelDbContext) -> Result<Arc<LevelDbState>> {
        if !new {
            clean(folder)?;
        }
        map_no_tables();
        let options = Options {
            create_if_missing: new,
            error_if_exists: new,
            paranoid_checks: true,
            write_buffer_size: Some(scale_to_memory(WRITE_BUFFER).max(LEAST_WRITE_BUFFER)),
            block_size: Some(BLOCK_SIZE),
            max_open_files: Some(open_tables()),
            // Nothing goes into it: memory holds more rows than blocks of them.
            cache: Some(Cache::new(0)),
            ..Options::new()
        };
        let database = call(|| Database::open(folder, options)).map_err(|message| {
            if is_damage(&message) || message.starts_with("Invalid argument") {
                return damaged(folder, &message);
            }
            Error::new(ErrorCode::Io, format!("cannot open {}: LevelDB says: {message}", folder.display()))
        })?;
        // LevelDB renames its CURRENT at every open, and does not sync the folder afterwards.
        fs_util::sync_dir(folder)?;

        // LevelDB makes its thread when it has something to compact, and ends the process if there is none to be had.
        database.compact(&nowhere(), &nowhere());
        let state = Arc::new_cyclic(|itself| LevelDbState {
            database,
            cache: RowCache::with(
                shared.cache_size / USUAL_ROW,
                shared.cache_size as u64,
                RowWeight,
                RandomState::default(),
                Default::default(),
            ),
            filter: BloomFilter::new(scale_to_memory(FILTER)),
            dir: folder.to_owned(),
            failure: OnceLock::new(),
            rests_until: AtomicU64::new(0),
            changed_bytes: AtomicU64::new(0),
            views: Mutex::default(),
            itself: itself.clone(),
            shared: shared.clone(),
        });
        let mut next = Vec::new();
        if !state.learn(&mut next) {
            // Step by step: it may be closed meanwhile.
            let state = Arc::downgrade(&state);
            spawn("filter", move || {
                lower_thread_priority();
                while state.upgrade().is_some_and(|state| !state.learn(&mut next)) {}
            });
        }
        Ok(state)
    }

    /// Adds rows from `next` on to the filter, of those that it was opened with. True once there is no more to add.
    fn learn(&self, next: &mut Vec<u8>) -> bool {
        let iterator = self.database.iter(read_options(None));
        let mut cursor = Cursor { iterator: iterator.raw_iterator(), lifetime: &iterator };
        cursor.seek(next);
        for _ in 0..LEARNED {
            // What cannot be read whoever needs it is told of.
            if cursor.error().is_some() || self.filter.is_full() {
                return true;
            }
            let Some((row, _)) = cursor.row() else {
                self.filter.mark_complete();
                return true;
            };
            self.filter.insert(row);
            next.clear();
            next.extend_from_slice(row);
            cursor.next();
        }
        false
    }

    /// Where it is.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// A share of the lock of the data folder.
    pub(super) fn dir_lock(&self) -> Arc<File> {
        self.shared.lock.clone()
    }

    /// Lets go of the rows in memory.
    pub(super) fn clear_cache(&self) {
        self.cache.clear();
    }

    fn latch(&self, error: Error) {
        if self.failure.set(error.clone()).is_ok() {
            log::error!("{} is not written any more: {error}", self.dir.display());
        }
    }

    fn check_latch(&self) -> Result<()> {
        match self.failure.get() {
            None => Ok(()),
            Some(error) => {
                let detail = format!("{} failed earlier and is not written any more", self.dir.display());
                Err(Error::new(ErrorCode::StorageFailure, detail).cause(error.clone()))
            }
        }
    }

    /// The error for LevelDB's `message`; damage, and any error of a write, latches.
    fn fail(&self, what: &str, message: &str, write: bool) -> Error {
        if !write && is_shortage(message) {
            return Error::new(ErrorCode::Overloaded, "this node has too many files open")
                .hint("try again a little later; or raise its limit of open files (ulimit -n)");
        }
        // Who writes hears of what a compaction could not read, too.
        let is_rotten =
            message.contains(UNREADABLE) && (!write || TABLES.iter().any(|end| message.contains(end)));
        let error = if is_damage(message) || is_rotten {
            damaged(&self.dir, message)
        } else {
            let detail = format!("cannot {what} {}: LevelDB says: {message}", self.dir.display());
            Error::new(ErrorCode::StorageFailure, detail).hint("check the disk, then start again")
        };
        if write || error.code() == ErrorCode::Corrupt {
            self.latch(error.clone());
        }
        error
    }

    /// Writes rows that nobody reads before everything is there: memory keeps none of them.
    pub(super) fn write_uncached(&self, batch: &Batch) -> Result<()> {
        self.put(batch, false)
    }

    fn put(&self, batch: &Batch, sync: bool) -> Result<()> {
        let (mut changes, mut bytes) = (Writebatch::new(), 0);
        for (row, value) in &batch.changes {
            bytes += row.len() + value.as_ref().map_or(USUAL_ROW, Vec::len);
            match value {
                Some(value) => {
                    self.filter.insert(row);
                    changes.put(Row(row.clone()), value);
                }
                None => changes.delete(Row(row.clone())),
            }
        }
        self.check_latch()?;
        self.changed_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.ask("write to", true, || self.database.write(WriteOptions { sync }, &changes))
    }

    fn read(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        let key = Row(row.to_vec());
        let value = self.ask("read", false, || self.database.get_bytes(read_options(None), &key))?;
        Ok(value.map(Vec::from))
    }

    /// What LevelDB answers to `request`, which is made again while there is no file for it.
    fn ask<T>(
        &self,
        what: &str,
        write: bool,
        request: impl Fn() -> std::result::Result<T, ::leveldb::error::Error>,
    ) -> Result<T> {
        let began = Instant::now();
        loop {
            match call(&request) {
                Ok(answer) => return Ok(answer),
                // A write needs the next log before it begins. Where a table could not be made LevelDB takes no write any more.
                Err(message) if (!write || message.contains(".log: ")) && waits(&message, began) => {}
                Err(message) => return Err(self.fail(what, &message, write)),
            }
        }
    }

    fn scan_at(
        &self,
        from: &[u8],
        to: &[u8],
        moment: &Snapshot<'_, Row>,
        visit: &mut Visitor<'_>,
    ) -> Result<()> {
        let (began, mut next) = (Instant::now(), from.to_vec());
        loop {
            match self.scan_on(&mut next, to, moment, visit) {
                Ok(()) => return Ok(()),
                Err(message) if waits(&message, began) => {}
                Err(message) => return Err(self.fail("read", &message, false)),
            }
        }
    }

    /// Visits rows from `next` on, which follows them. Errors: LevelDB's message; then it can be asked to go on.
    fn scan_on(
        &self,
        next: &mut Vec<u8>,
        to: &[u8],
        moment: &Snapshot<'_, Row>,
        visit: &mut Visitor<'_>,
    ) -> std::result::Result<(), String> {
        let mut since = Instant::now();
        let iterator = self.database.iter(read_options(Some(moment)));
        let mut cursor = Cursor { iterator: iterator.raw_iterator(), lifetime: &iterator };
        cursor.seek(next);
        // At a damaged block an iterator goes on without a word: older versions of the block's rows come to light,
        // later it just ends. So its error is asked for before each row is believed, and at the end.
        loop {
            if let Some(message) = cursor.error() {
                return Err(message);
            }
            if since.elapsed() > LONG_STEP {
                self.forget_deleted(next.clone(), cursor.row().map_or(keys::END, |(row, _)| row).to_vec());
            }
            let Some((row, value)) = cursor.row().filter(|(row, _)| *row < to) else { return Ok(()) };
            next.clear();
            next.extend_from_slice(row);
            next.push(0);
            if visit(row, value).is_break() {
                return Ok(());
            }
            since = Instant::now();
            cursor.next();
        }
    }

    /// Has LevelDB forget the deleted rows between two neighbours, in the background: it may keep them for ever, and each scan passes
    /// over them. Rests for four times as long as it took.
    fn forget_deleted(&self, from: Vec<u8>, to: Vec<u8>) {
        let began = now_ms();
        if self.rests_until.load(Ordering::Relaxed) > began {
            return;
        }
        let Some(state) = self.itself.upgrade() else { return };
        self.rests_until.store(u64::MAX, Ordering::Relaxed);
        spawn("forget-deleted", move || {
            // Whether the step takes long again, now that the disk has been read, and on this thread's own time: it is the rows.
            let spent = || rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
            let (before, snapshot) = (spent(), state.database.snapshot());
            let _ = state.scan_on(&mut from.clone(), &to, &snapshot, &mut |_, _| ControlFlow::Break(()));
            drop(snapshot);
            if Duration::try_from(spent() - before).is_ok_and(|step| step > LONG_STEP)
                && state.disk_usage().is_some_and(|usage| usage.free >= usage.compaction_overhead)
            {
                state.compact(&from, &to);
            }
            let now = now_ms();
            state.rests_until.store(now + 4 * (now - began), Ordering::Relaxed);
        });
    }
}

impl State for LevelDbState {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        if self.filter.is_definitely_absent(row) {
            return Ok(None);
        }
        match self.cache.get_value_or_guard(&InlineKey::from_slice(row), None) {
            GuardResult::Value(value) => Ok(Some(value)),
            GuardResult::Timeout => self.read(row),
            GuardResult::Guard(place) => {
                let found = self.read(row)?;
                if let Some(value) = &found {
                    // A write meanwhile has taken the place away: then the value may be old, and stays out.
                    let _ = place.insert(value.clone());
                }
                Ok(found)
            }
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let _pin = self.shared.value_log.pin();
        self.scan_at(from, to, &self.database.snapshot(), visit)
    }

    fn write(&self, batch: &Batch) -> Result<()> {
        self.write_owned(batch.clone())
    }

    fn write_owned(&self, batch: Batch) -> Result<()> {
        self.put(&batch, false)?;
        for (row, value) in batch.changes {
            let row = InlineKey::from_slice(&row);
            match value {
                // A client that writes a row again, or reads it, does so soon, mostly.
                Some(value) => {
                    // A read that began before must not leave what it found: `insert` lets it, where the new row is too long.
                    if !self.cache.contains_key(&row) {
                        self.cache.remove(&row);
                    }
                    self.cache.insert(row, value);
                }
                None => drop(self.cache.remove(&row)),
            }
        }
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        self.check_latch()?;
        // What was written until now is in the memtable of this log, or in tables already.
        let logs = files_with(&self.dir, &["log"]);
        let log = logs.map_err(|cause| fs_util::io_error("read", &self.dir, cause))?.pop();
        let (began, mut pause) = (Instant::now(), FIRST_PAUSE);
        loop {
            // Compacting a range without rows turns the memtable into a table (synced, and named in a synced manifest)
            // and returns when that is done, or has failed without a word. After a failure LevelDB takes no write, so a
            // synced write that succeeds proves that there was none.
            self.database.compact(&nowhere(), &nowhere());
            let mut mark = Batch::default();
            mark.put(keys::FLUSH_ROW.to_vec(), Vec::new());
            self.put(&mark, true)?;
            // It may not have been done at all: LevelDB asks for it by an empty write, and forgets it where that shares the
            // turn of another thread's write. Once the tables have everything it removes the log, and not before.
            if log.as_ref().is_none_or(|log| matches!(log.try_exists(), Ok(false))) {
                return Ok(());
            }
            if began.elapsed() > PATIENCE {
                let detail = format!("LevelDB does not write the memtable of {}", self.dir.display());
                return Err(
                    Error::new(ErrorCode::StorageFailure, detail).hint("check the disk, then start again")
                );
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    fn compact(&self, from: &[u8], to: &[u8]) {
        // LevelDB leaves the deepest level as it is, with the rows that are gone there, unless something comes down to it. So the
        // range is framed by two deletes of rows that never were: no key is as long.
        let mut frame = Batch::default();
        [from, to].iter().for_each(|row| frame.delete([row, &[0; 8 << 10][..]].concat()));
        // An error latches, and the next write tells of it.
        let _ = self.put(&frame, false);
        self.database.compact(&Row(from.to_vec()), &Row(to.to_vec()));
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        let sizes = file_sizes(&self.dir).ok()?;
        // LevelDB keeps every version that is newer than its oldest snapshot, even those that no snapshot sees.
        let now = self.changed_bytes.load(Ordering::Relaxed);
        let pinned = |then: Arc<u64>| now.saturating_sub(*then);
        let pinned = self.views.lock().iter().filter_map(Weak::upgrade).map(pinned).max().unwrap_or(0);
        Some(DiskUsage {
            bytes: sizes.iter().sum(),
            free: fs_util::free_space(&self.dir).ok()?.bytes,
            compaction_overhead: sizes.iter().rev().take(LEVEL_0_TABLES).sum::<u64>() + OVERLAPPING_BYTES,
            pinned,
        })
    }

    fn view(&self) -> Result<Arc<dyn View>> {
        let gone = || Error::new(ErrorCode::StorageFailure, "this generation is being closed");
        let (state, pin) = (self.itself.upgrade().ok_or_else(gone)?, self.shared.value_log.pin());
        // SAFETY: what the snapshot borrows is the database in `state`. It does not move, and `Moment` keeps it open
        // for longer than the snapshot.
        let snapshot = unsafe {
            std::mem::transmute::<Snapshot<'_, Row>, Snapshot<'static, Row>>(state.database.snapshot())
        };
        let taken_at = Arc::new(self.changed_bytes.load(Ordering::Relaxed));
        let mut views = self.views.lock();
        views.retain(|view| view.strong_count() > 0);
        views.push(Arc::downgrade(&taken_at));
        Ok(Arc::new(Moment { snapshot, state, _pin: pin, _taken_at: taken_at }))
    }

    fn failure(&self) -> Option<Error> {
        self.failure.get().cloned()
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        &self.shared.value_log
    }
}

/// A LevelDB snapshot. It is released before what it borrows: fields are dropped in their order.
struct Moment {
    snapshot: Snapshot<'static, Row>,
    state: Arc<LevelDbState>,
    _pin: ValueLogPin,
    _taken_at: Arc<u64>,
}

// SAFETY: a LevelDB snapshot is a sequence number in a list that the database's own lock guards; any thread may read
// with it, many at once, and release it (LevelDB, doc/index.md, Concurrency).
unsafe impl Send for Moment {}
// SAFETY: as above.
unsafe impl Sync for Moment {}

impl View for Moment {
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.state.scan_at(from, to, &self.snapshot, visit)
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        self.state.value_log()
    }
}

/// The extensions of LevelDB's tables.
const TABLES: &[&str] = &["ldb", "sst"];
/// What a table ends with: the places of two blocks, padding, and [`MAGIC`].
const FOOTER: usize = 48;
const MAGIC: [u8; 8] = 0xdb47_7524_8b80_fb57_u64.to_le_bytes();

/// LevelDB's files in `folder` with one of these extensions, oldest first.
fn files_with(folder: &Path, extensions: &[&str]) -> io::Result<Vec<PathBuf>> {
    let paths: io::Result<Vec<PathBuf>> = fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect();
    let mut files = paths?;
    files.retain(|file| extensions.iter().any(|extension| file.extension() == Some(extension.as_ref())));
    // By number: names have more digits from the millionth file on.
    files.sort_by_cached_key(|path| (path.as_os_str().len(), path.clone()));
    Ok(files)
}

/// The sizes of the tables and write-ahead logs in `folder`, ascending. A log becomes a table of about its size.
fn file_sizes(folder: &Path) -> io::Result<Vec<u64>> {
    let files = files_with(folder, &[TABLES, &["log"]].concat())?;
    // A compaction may have removed a file since it was listed.
    let mut sizes: Vec<u64> = files.iter().filter_map(|file| Some(file.metadata().ok()?.len())).collect();
    sizes.sort_unstable();
    Ok(sizes)
}

/// Removes what LevelDB must not read in `folder`, and refuses what it would trust blindly.
///
/// Its write-ahead logs are never synced: a power loss leaves holes in them, and a later one may be there while an earlier one is not.
/// What is in tables is a true prefix of history, however the last run ended.
fn clean(folder: &Path) -> Result<()> {
    // The bindings panic at a message of LevelDB that is no text, and it quotes what stands there.
    let current = folder.join("CURRENT");
    fs::read_to_string(&current).map_err(|cause| fs_util::corruption_error(&current, cause))?;
    let unreadable = |cause| fs_util::io_error("read", folder, cause);
    for log in files_with(folder, &["log"]).map_err(unreadable)? {
        fs::remove_file(&log).map_err(|cause| fs_util::io_error("remove", &log, cause))?;
    }
    let tables = files_with(folder, TABLES).map_err(unreadable)?;
    // What cannot be read LevelDB finds itself.
    match tables.iter().find(|table| !has_index(table).unwrap_or(true)) {
        Some(table) => Err(fs_util::corruption_error(table, "its last bytes name no index")),
        None => Ok(()),
    }
}

/// LevelDB trusts the size of a table's index as the table's last bytes have it, which no checksum covers, and would ask for as much
/// memory as a flipped bit there says. It writes the index right before those bytes. A table that is not whole ends otherwise:
/// a crash may leave one, and LevelDB notices if it needs it.
fn has_index(table: &Path) -> io::Result<bool> {
    let (file, mut footer) = (File::open(table)?, [0; FOOTER]);
    let begin = file.metadata()?.len().saturating_sub(FOOTER as u64);
    file.read_exact_at(&mut footer, begin)?;
    // Offset and size of both blocks, in as many bytes as they need: postcard writes numbers in the same way. Five bytes follow a block.
    let places = postcard::take_from_bytes::<[u64; 4]>(&footer);
    let end = places.ok().and_then(|([.., offset, size], _)| offset.checked_add(size)?.checked_add(5));
    Ok(!footer.ends_with(&MAGIC) || end == Some(begin))
}

/// What LevelDB answers, or its message. The bindings unwrap the text of its errors, which may quote bytes of a damaged key.
fn call<T>(
    request: impl FnOnce() -> std::result::Result<T, ::leveldb::error::Error>,
) -> std::result::Result<T, String> {
    let unreadable = |_| "Corruption: an error whose text cannot be read".to_owned();
    catch_unwind(AssertUnwindSafe(request)).map_err(unreadable)?.map_err(|error| {
        let text = error.to_string();
        text.strip_prefix("LevelDB error: ").unwrap_or(&text).to_owned()
    })
}

fn read_options<'a>(snapshot: Option<&'a Snapshot<'a, Row>>) -> ReadOptions<'a, Row> {
    ReadOptions { verify_checksums: true, fill_cache: false, snapshot }
}

/// LevelDB says `NotFound` of a missing file as of a missing row. A scan tells them apart; a read of one row does not, as LevelDB's
/// interface in C has no error for either; but LevelDB looks for all tables when it is opened.
fn is_damage(message: &str) -> bool {
    message.starts_with("Corruption") || message.starts_with("NotFound")
}

fn damaged(folder: &Path, message: &str) -> Error {
    fs_util::corruption_error(folder, format_args!("LevelDB says: {message}"))
}

/// A sector that the disk cannot read is as good as one that holds something else. (`strerror` of EIO.)
const UNREADABLE: &str = "Input/output error";

/// True if the system has no file left for this process, or none at all. (`strerror` of EMFILE and of ENFILE.)
fn is_shortage(message: &str) -> bool {
    message.contains("Too many open files")
}

/// True after a pause if LevelDB is to be asked again because of a shortage that `began` not too long ago. A thread that serves
/// others does not wait.
fn waits(message: &str, began: Instant) -> bool {
    let serves = tokio::runtime::Handle::try_current().is_ok();
    let waits = is_shortage(message) && !serves && began.elapsed() < SHORTAGE;
    if waits {
        std::thread::sleep(LONGEST_PAUSE);
    }
    waits
}

/// How many tables may be open: each takes a file and some memory.
fn open_tables() -> i32 {
    let files = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize);
    let tables = scale_to_memory(4 * OPEN_FILES).min(OPEN_FILES).min(files / 4).max(LEAST_OPEN_FILES);
    tables as i32
}

/// A range without rows.
fn nowhere() -> Row {
    Row(vec![0xff, 0xff])
}

/// A LevelDB iterator without the copies that the bindings make. It borrows what owns the iterator.
struct Cursor<'a, T> {
    iterator: *mut sys::leveldb_iterator_t,
    lifetime: &'a T,
}

impl<T> Cursor<'_, T> {
    fn seek(&mut self, row: &[u8]) {
        // SAFETY: the iterator lives as long as `lifetime`; LevelDB only reads `row.len()` bytes during the call.
        unsafe { sys::leveldb_iter_seek(self.iterator, row.as_ptr().cast::<c_char>(), row.len()) }
    }

    fn next(&mut self) {
        let _ = self.lifetime;
        // SAFETY: as above; `next` is only called after `row` returned a row, so the iterator is valid.
        unsafe { sys::leveldb_iter_next(self.iterator) }
    }

    /// The row and value at the cursor. They borrow the cursor, whose migrations invalidate them.
    fn row(&self) -> Option<(&[u8], &[u8])> {
        // SAFETY: the iterator lives as long as `lifetime`.
        if unsafe { sys::leveldb_iter_valid(self.iterator) } == 0 {
            return None;
        }
        let (mut row, mut value) = (0usize, 0usize);
        // SAFETY: the iterator is valid, so both calls return a pointer to as many bytes as they store in the
        // length (declared const by the binding, written by LevelDB). They stay until the iterator moves, which
        // needs `&mut self` and so ends the borrow.
        unsafe {
            let row_start = sys::leveldb_iter_key(self.iterator, &raw mut row);
            let value_start = sys::leveldb_iter_value(self.iterator, &raw mut value);
            Some((slice(row_start, row), slice(value_start, value)))
        }
    }

    /// The error that ended the iteration, if one did.
    fn error(&self) -> Option<String> {
        let mut text: *mut c_char = std::ptr::null_mut();
        // SAFETY: the iterator lives; LevelDB stores a C string of its own in `text`, or leaves it null. The string
        // is copied before it is freed, once.
        unsafe {
            sys::leveldb_iter_get_error(self.iterator, (&raw mut text).cast::<*const c_char>());
            if text.is_null() {
                return None;
            }
            let message = CStr::from_ptr(text).to_string_lossy().into_owned();
            sys::leveldb_free(text.cast::<c_void>());
            Some(message)
        }
    }
}

/// # Safety
///
/// `start` points to `length` readable bytes for as long as `'a`; it may be anything if `length` is 0.
unsafe fn slice<'a>(start: *const c_char, length: usize) -> &'a [u8] {
    if length == 0 {
        return &[];
    }
    // SAFETY: the caller's promise.
    unsafe { std::slice::from_raw_parts(start.cast::<u8>(), length) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::suite_test::leveldb_context;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    /// How often LevelDB asked for a checksum.
    pub(super) static CHECKSUMS: AtomicU64 = AtomicU64::new(0);

    #[test]
    fn checksums_are_known_and_leveldb_asks_for_them_here() {
        // RFC 3720, B.4.
        let ascending: Vec<u8> = (0..32).collect();
        for (bytes, sum) in
            [(&[0; 32][..], 0x8a91_36aa), (&[0xff; 32], 0x62a8_ab43), (&ascending, 0x46dd_794e)]
        {
            let (one, other) = bytes.split_at(5);
            // SAFETY: a slice can be read.
            let extend = |sum, part: &[u8]| unsafe { extend_checksum(sum, part.as_ptr().cast(), part.len()) };
            assert_eq!(extend(extend(0, one), other), sum);
        }
        let (folder, before) = (tempfile::tempdir().unwrap(), CHECKSUMS.load(Relaxed));
        drop(LevelDbState::open(&folder.path().join("new"), true, &leveldb_context()).unwrap());
        assert!(CHECKSUMS.load(Relaxed) > before, "LevelDB computes its checksums itself");
    }

    #[test]
    fn a_read_that_began_before_a_write_leaves_nothing_old_in_memory() {
        let folder = tempfile::tempdir().unwrap();
        let context = LevelDbContext { cache_size: 64 << 10, ..leveldb_context() };
        let state = LevelDbState::open(&folder.path().join("db"), true, &context).unwrap();
        for length in [1, 1 << 20] {
            let GuardResult::Guard(place) =
                state.cache.get_value_or_guard(&InlineKey::from_slice(&b"a"[..]), None)
            else {
                panic!("the row is in memory already")
            };
            state.write(&Batch { changes: vec![(b"a".to_vec(), Some(vec![1; length]))] }).unwrap();
            let _ = place.insert(b"old".to_vec());
            assert_eq!(state.get(b"a").unwrap().unwrap().len(), length);
            state.write(&Batch { changes: vec![(b"a".to_vec(), None)] }).unwrap();
        }
    }

    #[test]
    fn the_filter_of_a_database_that_was_there_knows_its_rows() {
        let (folder, rows) = (tempfile::tempdir().unwrap(), 0..3 * LEARNED);
        let (path, row) = (folder.path().join("db"), |number: usize| format!("{number}").into_bytes());
        let state = LevelDbState::open(&path, true, &leveldb_context()).unwrap();
        let all = rows.clone().map(|number| (row(number), Some(vec![1]))).collect();
        state.write(&Batch { changes: all }).unwrap();
        state.flush().unwrap();
        drop(state);
        let state = LevelDbState::open(&path, false, &leveldb_context()).unwrap();
        let deadline = Instant::now() + Duration::from_secs(30);
        while !state.filter.is_definitely_absent(b"none") {
            assert!(Instant::now() < deadline, "the filter is never complete");
            std::thread::yield_now();
        }
        assert!(rows.into_iter().all(|number| state.get(&row(number)).unwrap().is_some()));
    }

    #[test]
    fn no_flipped_bit_in_the_last_bytes_of_a_table_has_leveldb_ask_for_much_memory() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("db");
        let state = LevelDbState::open(&path, true, &leveldb_context()).unwrap();
        state.write(&Batch { changes: vec![(b"a".to_vec(), Some(vec![1; 5000]))] }).unwrap();
        state.flush().unwrap();
        drop(state);
        let table = files_with(&path, TABLES).unwrap().remove(0);
        let whole = fs::read(&table).unwrap();
        let mut refused = 0;
        for bit in 8 * (whole.len() - FOOTER)..8 * whole.len() {
            let mut rotten = whole.clone();
            rotten[bit / 8] ^= 1 << (bit % 8);
            fs::write(&table, rotten).unwrap();
            let read = LevelDbState::open(&path, false, &leveldb_context()).and_then(|state| state.get(b"a"));
            match read {
                Ok(value) => assert_eq!(value, Some(vec![1; 5000]), "bit {bit}"),
                Err(error) => {
                    assert_eq!((error.code(), refused += 1), (ErrorCode::Corrupt, ()), "bit {bit}: {error}")
                }
            }
        }
        assert!(refused > 64, "only {refused}");
    }
}
