//! The LevelDB implementation of [`State`]. No other part of the library uses the `leveldb` crate.
//!
//! Every read verifies checksums. The first write error or detected corruption is latched, and the database
//! is never written again. LevelDB itself latches only some errors, and data synced after a failed append may
//! be unreadable later.
//!
//! [`mod@env`] controls how tables are read. `patches/leveldb` has the changes to LevelDB itself.

mod checksum;
mod env;
mod long_rows;
mod row_cache;

pub use row_cache::without_caching;

use self::long_rows::{RawKeys, is_short, root_key};
use self::row_cache::{RowCache, TYPICAL_ROW_SIZE};
use super::bloom::BloomFilter;
use super::state::{
    DiskUsage, MAX_SKIPPED_TOMBSTONES, SmallTable, State, View, Visitor, WriteBatch, is_successor,
};
use super::value_log::{ValueLog, ValueLogPin};
use super::{fs_util, keys, page_cache};
use crate::backoff::Backoff;
use crate::clock::now_ms;
use crate::error::{Error, ErrorCode, Result};
use crate::system::{lower_thread_priority, memory_limit, open_file_limit, scale_to_memory, spawn};
use ::leveldb::compaction::Compaction;
use ::leveldb::database::Database;
use ::leveldb::database::cache::Cache;
use ::leveldb::kv::KV;
use bytes::Bytes;
use leveldb::batch::{Batch as _, Writebatch};
use leveldb::iterator::{Iterable, LevelDBIterator};
use leveldb::options::{Options, ReadOptions, WriteOptions};
use leveldb::snapshots::{Snapshot, Snapshots};
use leveldb_sys as sys;
use parking_lot::{Mutex, RwLock};
use std::borrow::Cow;
use std::cell::RefCell;
use std::ffi::{CStr, c_char, c_void};
use std::fs::{self, File};
use std::io;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// Size of LevelDB's memtable in bytes; two exist during a flush. A larger one absorbs more overwrites before
/// they reach a table, but keeps the disk busy for longer per flush. Sizes above 16 MiB gain little.
const WRITE_BUFFER_SIZE: usize = 16 << 20;
/// Every cache miss reads and checksums one block, so small blocks make reads faster. The cost is a larger
/// index, which is held in memory for each open table.
pub(super) const BLOCK_SIZE: usize = 2 << 10;
/// The block cache holds only the inner levels of [`long_rows`], and the blocks of a job that reads in key order. The
/// row cache makes better use of memory for the rest.
const BLOCK_CACHE_SIZE: usize = 32 << 20;
/// The smallest and largest `max_open_files` that LevelDB supports.
const MIN_OPEN_FILES: usize = 74;
const MAX_OPEN_FILES: usize = 50_000;
/// With a smaller memtable, nearly every version of a row would reach a table.
const MIN_WRITE_BUFFER_SIZE: usize = 4 << 20;
/// The memtable takes at most one part in this many of the volume, so that merging level 0 fits the default reserve.
const VOLUME_SHARE: u64 = 64;

/// Longest delay before a failed operation is retried.
const MAX_BACKOFF: Duration = Duration::from_millis(100);
/// How long a blocking thread retries when the process is out of file descriptors.
const FD_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a flush. LevelDB flushes anyway when the memtable next fills up, so this timeout expires
/// only if LevelDB cannot create files.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(600);

/// The [`BloomFilter`] takes at most one part in this many of the memory. With 2 GiB, it holds 33 million rows.
const FILTER_MEMORY_SHARE: usize = 32;
/// A full filter is loaded again once there has been one deletion for this many of its rows.
const FILTER_ROWS_PER_DELETION: usize = 4;
/// Rows loaded into the filter per step. The first step runs when the database is opened, and is enough to load a
/// small database completely.
const FILTER_LOAD_BATCH: usize = 1 << 14;

/// An iterator step that takes this long has probably skipped thousands of tombstones.
const SLOW_STEP_THRESHOLD: Duration = Duration::from_millis(5);

/// LevelDB merges level 0 once it has this many tables. These are LevelDB's largest files, and are rewritten
/// together.
const LEVEL_0_TABLES: usize = 4;
/// Extra space needed by a compaction to rewrite next-level tables that only partly overlap the compacted range.
const OVERLAPPING_BYTES: u64 = 24 << 20;

/// A key in the form that the bindings require.
struct RawKey<'a>(Cow<'a, [u8]>);

impl<'a> RawKey<'a> {
    fn of(key: &'a [u8]) -> RawKey<'a> {
        RawKey(Cow::Borrowed(key))
    }
}

impl db_key::Key for RawKey<'_> {
    fn from_u8(key: &[u8]) -> Self {
        RawKey(Cow::Owned(key.to_vec()))
    }

    fn as_slice<T, F: Fn(&[u8]) -> T>(&self, f: F) -> T {
        f(&self.0)
    }
}

/// Settings and resources shared by all generations in a data directory.
#[derive(Clone)]
pub struct LevelDbContext {
    /// Capacity of the row cache, in bytes.
    pub cache_size: usize,
    /// The value log that indirect records point into.
    pub value_log: Arc<ValueLog>,
    /// The data directory's lock, held as long as any generation is open.
    pub lock: Arc<File>,
}

/// One LevelDB database. It closes when the last reference to it, including any view, is dropped.
pub struct LevelDbState {
    database: Database<RawKey<'static>>,
    cache: RowCache,
    /// The [root keys](root_key) of the rows that may exist in the database.
    filter: BloomFilter,
    /// Shared by writes, whose rows are in the filter before the loader can find them. Clearing the filter
    /// excludes them.
    filter_lock: RwLock<()>,
    is_loading_filter: AtomicBool,
    /// The number of deletions since the filter was cleared.
    deletions: AtomicUsize,
    dir: PathBuf,
    failure: OnceLock<Error>,
    /// The earliest time ([`now_ms`]) at which [`LevelDbState::compact_tombstones`] may run again.
    cooldown_until: AtomicU64,
    /// The approximate size of all rows written or deleted since the database was opened.
    changed_bytes: AtomicU64,
    /// For each open view, the value of `changed_bytes` when it was taken.
    views: Mutex<Vec<Weak<u64>>>,
    this: Weak<LevelDbState>,
    context: LevelDbContext,
}

impl LevelDbState {
    /// Opens the existing database in `dir` or, if `create` is set, creates one where none exists. Only
    /// flushed rows are recovered; the Raft log replays the rest.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Corrupt`] if the database is corrupt, [`ErrorCode::Io`] if it cannot be accessed.
    pub fn open(dir: &Path, create: bool, context: &LevelDbContext) -> Result<Arc<LevelDbState>> {
        let state =
            LevelDbState::open_without_filter(dir, create, context, memory_limit() / FILTER_MEMORY_SHARE)?;
        let mut next = Vec::new();
        if !state.load_filter(&mut next, FILTER_LOAD_BATCH) {
            state.load_filter_in_background(next);
        }
        Ok(state)
    }

    /// Like [`LevelDbState::open`], but leaves [`LevelDbState::load_filter`] to the caller. The
    /// filter takes at most `filter_bytes`.
    pub(super) fn open_without_filter(
        dir: &Path,
        create: bool,
        context: &LevelDbContext,
        filter_bytes: usize,
    ) -> Result<Arc<LevelDbState>> {
        if !create {
            prepare_for_open(dir)?;
        }
        let room = usize::try_from(fs_util::volume_size(dir) / VOLUME_SHARE).unwrap_or(usize::MAX);
        let options = Options {
            create_if_missing: create,
            error_if_exists: create,
            paranoid_checks: true,
            write_buffer_size: Some(scale_to_memory(WRITE_BUFFER_SIZE).min(room).max(MIN_WRITE_BUFFER_SIZE)),
            block_size: Some(BLOCK_SIZE),
            max_open_files: Some(max_open_tables()),
            cache: Some(Cache::new(scale_to_memory(BLOCK_CACHE_SIZE))),
            ..Options::new()
        };
        let database = call(|| Database::open(dir, options)).map_err(|message| {
            if is_corruption(&message) || message.starts_with("Invalid argument") {
                return leveldb_corruption(dir, &message);
            }
            Error::new(ErrorCode::Io, format!("cannot open {}: LevelDB error: {message}", dir.display()))
        })?;
        // LevelDB replaces `CURRENT` by a rename on every open, but does not sync the directory.
        fs_util::sync_dir(dir)?;

        // LevelDB starts its background thread lazily and aborts the process if that fails, so start it now.
        database.compact(&past_last_row(), &past_last_row());
        let cache = RowCache::new(context.cache_size)?;
        Ok(Arc::new_cyclic(|this| LevelDbState {
            database,
            cache,
            filter: BloomFilter::new(filter_bytes),
            filter_lock: RwLock::default(),
            is_loading_filter: AtomicBool::new(true),
            deletions: AtomicUsize::new(0),
            dir: dir.to_owned(),
            failure: OnceLock::new(),
            cooldown_until: AtomicU64::new(0),
            changed_bytes: AtomicU64::new(0),
            views: Mutex::default(),
            this: this.clone(),
            context: context.clone(),
        }))
    }

    /// Loads up to `rows` existing rows into the filter, starting at `next` and advancing it. Returns `true`
    /// when there is nothing more to do.
    pub(super) fn load_filter(&self, next: &mut Vec<u8>, rows: usize) -> bool {
        let is_done = self.insert_existing_rows(next, rows);
        self.is_loading_filter.store(!is_done, Ordering::Release);
        is_done
    }

    fn load_filter_in_background(&self, mut next: Vec<u8>) {
        // Hold only a weak reference between steps, so that the database can be closed in the meantime.
        let state = self.this.clone();
        spawn("filter", move || {
            lower_thread_priority();
            while state.upgrade().is_some_and(|state| !state.load_filter(&mut next, FILTER_LOAD_BATCH)) {}
        });
    }

    /// Loads the filter again if it is full, and many of its rows have been deleted.
    fn renew_filter(&self) {
        let is_due = self.filter.is_full()
            && self.deletions.load(Ordering::Relaxed) >= self.filter.rows() / FILTER_ROWS_PER_DELETION;
        if !is_due || self.is_loading_filter.swap(true, Ordering::AcqRel) {
            return;
        }
        let no_writes = self.filter_lock.write();
        self.filter.clear();
        self.deletions.store(0, Ordering::Relaxed);
        drop(no_writes);
        self.load_filter_in_background(Vec::new());
    }

    fn insert_existing_rows(&self, next: &mut Vec<u8>, rows: usize) -> bool {
        let iterator = self.database.iter(read_options(&[], None));
        let mut cursor = RawIterator { iterator: iterator.raw_iterator(), _owner: &iterator };
        cursor.seek(next);
        for _ in 0..rows {
            // If a read fails or the filter is full, the filter stays incomplete and is not used. A read error
            // is reported by whichever request needs the affected rows.
            if cursor.error().is_some() || self.filter.is_full() {
                return true;
            }
            let Some((row, _)) = cursor.row() else {
                self.filter.mark_complete();
                return true;
            };
            self.filter.insert(root_key(row));
            next.clear();
            next.extend_from_slice(row);
            cursor.next();
        }
        false
    }

    /// Returns the database's directory.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns a reference to the data directory's lock.
    pub(super) fn dir_lock(&self) -> Arc<File> {
        self.context.lock.clone()
    }

    /// Empties the row cache.
    pub(super) fn clear_cache(&self) {
        self.cache.clear();
    }

    fn latch(&self, error: Error) {
        if self.failure.set(error.clone()).is_ok() {
            log::error!("writes to {} are disabled: {error}", self.dir.display());
        }
    }

    fn check_latch(&self) -> Result<()> {
        match self.failure.get() {
            None => Ok(()),
            Some(error) => {
                let detail = format!("{} failed earlier and no longer accepts writes", self.dir.display());
                Err(Error::new(ErrorCode::StorageFailure, detail).cause(error.clone()))
            }
        }
    }

    /// Converts a LevelDB error message into an [`Error`], latching it if it is corruption or a failed write.
    fn handle_error(&self, action: &str, message: &str, write: bool) -> Error {
        if !write && is_fd_exhaustion(message) {
            return Error::new(ErrorCode::Overloaded, "this node has too many open files")
                .hint("retry later, or raise the node's open file limit (ulimit -n)");
        }
        // A write also reports tables that a background compaction failed to read.
        let is_unreadable = message.contains(EIO_MESSAGE)
            && !message.contains("cannot write a new table")
            && (!write || TABLE_EXTENSIONS.iter().any(|extension| message.contains(extension)));
        let error = if is_corruption(message) || is_unreadable {
            leveldb_corruption(&self.dir, message)
        } else {
            let detail = format!("cannot {action} {}: LevelDB error: {message}", self.dir.display());
            Error::new(ErrorCode::StorageFailure, detail).hint("check the disk, then restart the node")
        };
        if write || error.code() == ErrorCode::Corrupt {
            self.latch(error.clone());
        }
        error
    }

    /// Writes a batch without updating the row cache. Must only be used on a generation that has no readers yet.
    pub(super) fn write_uncached(&self, batch: &WriteBatch) -> Result<()> {
        self.put(batch, false).map(drop)
    }

    fn count_changes(&self, batch: &WriteBatch) {
        let size = |(row, value): &(Vec<u8>, Option<Vec<u8>>)| {
            row.len() + value.as_ref().map_or(TYPICAL_ROW_SIZE, Vec::len)
        };
        self.changed_bytes.fetch_add(batch.changes.iter().map(size).sum::<usize>() as u64, Ordering::Relaxed);
    }

    /// Writes a batch. Returns for each of its changes whether it probably overwrites a row.
    fn put(&self, batch: &WriteBatch, sync: bool) -> Result<Vec<bool>> {
        let long = long_rows::translate(&KeysAt::new(self, None), batch);
        let long = long.inspect_err(|error| self.latch(error.clone()))?;
        self.renew_filter();
        let _keeps_filter = self.filter_lock.read();
        let mut changes = Writebatch::new();
        let mut add = |key, value: &Option<Vec<u8>>| {
            let Some(value) = value else {
                self.deletions.fetch_add(1, Ordering::Relaxed);
                changes.delete(RawKey::of(key));
                return false;
            };
            changes.put(RawKey::of(key), value);
            self.filter.insert(root_key(key))
        };
        let overwrites = batch.changes.iter().map(|(row, value)| is_short(row) && add(row, value)).collect();
        for (key, value) in long.iter() {
            add(key, value);
        }
        self.write_keys(&changes, sync).map(|()| overwrites)
    }

    fn write_keys(&self, changes: &Writebatch<RawKey<'_>>, sync: bool) -> Result<()> {
        self.check_latch()?;
        self.call_with_retry("write to", true, || self.database.write(WriteOptions { sync }, changes))
    }

    fn read(&self, row: &[u8], snapshot: Option<&Snapshot<'_, RawKey<'static>>>) -> Result<Option<Vec<u8>>> {
        let keys = KeysAt::new(self, snapshot);
        if is_short(row) {
            return keys.get(row);
        }
        match snapshot {
            Some(_) => long_rows::get(&keys, row),
            None => self.read(row, Some(&self.database.snapshot())),
        }
    }

    /// Runs a LevelDB request, retrying while the process is out of file descriptors.
    fn call_with_retry<T>(
        &self,
        action: &str,
        write: bool,
        request: impl Fn() -> std::result::Result<T, ::leveldb::error::Error>,
    ) -> Result<T> {
        let started = Instant::now();
        loop {
            match call(&request) {
                Ok(response) => return Ok(response),
                // A write can be retried only if it failed to create the next write-ahead log, which happens
                // before anything is written. After failing to create a table, LevelDB rejects all writes.
                Err(message)
                    if (!write || message.contains(".log: ")) && wait_before_retry(&message, started) => {}
                Err(message) => return Err(self.handle_error(action, &message, write)),
            }
        }
    }

    /// Calls `resume` until the scan is complete or fails permanently.
    fn retry_scan(&self, mut resume: impl FnMut() -> std::result::Result<(), String>) -> Result<()> {
        let started = Instant::now();
        loop {
            match resume() {
                Ok(()) => return Ok(()),
                Err(message) if wait_before_retry(&message, started) => {}
                Err(message) => return Err(self.handle_error("read", &message, false)),
            }
        }
    }

    /// Visits keys from `next` up to `to`. Advances `next` past each visited key, so that the scan can be resumed
    /// after an error. On failure, returns LevelDB's error message.
    fn resume_scan(
        &self,
        next: &mut Vec<u8>,
        to: &[u8],
        max_skipped: u64,
        snapshot: Option<&Snapshot<'_, RawKey<'static>>>,
        visit: &mut Visitor<'_>,
    ) -> std::result::Result<(), String> {
        let mut step_started = coarse_time();
        let iterator = self.database.iter(read_options(next, snapshot));
        let mut cursor = RawIterator { iterator: iterator.raw_iterator(), _owner: &iterator };
        cursor.set_bounds(to, max_skipped);
        cursor.seek(next);
        // An iterator silently skips a corrupt block, which exposes older versions of the block's rows or
        // ends the scan early. So check its status before trusting each row, and at the end.
        loop {
            if let Some(message) = cursor.error() {
                return Err(message);
            }
            if coarse_time() > step_started + SLOW_STEP_THRESHOLD {
                self.compact_tombstones(next.clone(), cursor.row().map_or(to, |(row, _)| row).to_vec());
            }
            let Some((row, value)) = cursor.row() else { return Ok(()) };
            next.clear();
            next.extend_from_slice(row);
            next.push(0);
            if visit(row, value).is_break() || is_successor(row, to) {
                return Ok(());
            }
            step_started = coarse_time();
            cursor.next();
        }
    }

    fn open_view(&self, pin: Option<ValueLogPin>) -> Result<Arc<dyn View>> {
        let closing = || Error::new(ErrorCode::StorageFailure, "this generation is being closed");
        let state = self.this.upgrade().ok_or_else(closing)?;
        // SAFETY: the snapshot borrows the database in `state`, which does not move. `LevelDbView` holds
        // `state` and drops it after the snapshot.
        let snapshot = unsafe {
            std::mem::transmute::<Snapshot<'_, RawKey<'static>>, Snapshot<'static, RawKey<'static>>>(
                state.database.snapshot(),
            )
        };
        let taken_at = Arc::new(self.changed_bytes.load(Ordering::Relaxed));
        let mut views = self.views.lock();
        views.retain(|view| view.strong_count() > 0);
        views.push(Arc::downgrade(&taken_at));
        Ok(Arc::new(LevelDbView { snapshot, state, _pin: pin, _taken_at: taken_at }))
    }

    fn compact_keys(&self, from: &[u8], to: &[u8]) {
        // LevelDB rewrites the deepest level, and drops the dead keys there, only when an upper level overlaps it.
        // Force an overlap with a tombstone at each end of the range. LevelDB puts distant keys in separate tables, so
        // the compacted range must include both.
        let first = long_rows::unused_key_after(from);
        let last = long_rows::unused_key_after(to);
        let mut bounds = Writebatch::new();
        for key in [&first, &last] {
            bounds.delete(RawKey::of(key));
        }
        // An error is latched, and the next write reports it.
        let _ = self.write_keys(&bounds, false);
        self.database.compact(&RawKey::of(from), &RawKey::of(&last));
        // LevelDB tells only a write that the compaction has failed.
        let _ = self.write_keys(&Writebatch::new(), false);
    }

    /// Compacts away the tombstones between two adjacent keys, in the background. LevelDB might otherwise
    /// keep them indefinitely, and every scan has to skip them. Each run is followed by a cooldown of four
    /// times its duration.
    fn compact_tombstones(&self, from: Vec<u8>, to: Vec<u8>) {
        let started = now_ms();
        if self.cooldown_until.load(Ordering::Relaxed) > started {
            return;
        }
        let Some(state) = self.this.upgrade() else { return };
        self.cooldown_until.store(u64::MAX, Ordering::Relaxed);
        spawn("tombstone-gc", move || {
            // Repeat the step with a warm page cache and measure CPU time, to confirm that tombstones rather
            // than I/O or scheduling made it slow.
            let cpu_time = || rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
            let before = cpu_time();
            let snapshot = state.database.snapshot();
            let _ = state.resume_scan(&mut from.clone(), &to, u64::MAX, Some(&snapshot), &mut |_, _| {
                ControlFlow::Break(())
            });
            drop(snapshot);
            if Duration::try_from(cpu_time() - before).is_ok_and(|step| step > SLOW_STEP_THRESHOLD)
                && state.disk_usage().is_some_and(|usage| usage.free >= usage.compaction_overhead)
            {
                state.compact_keys(&from, &to);
            }
            let now = now_ms();
            state.cooldown_until.store(now + 4 * (now - started), Ordering::Relaxed);
        });
    }
}

impl State for LevelDbState {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.get_shared(row)?.map(Vec::from))
    }

    fn get_shared(&self, row: &[u8]) -> Result<Option<Bytes>> {
        if let Some(value) = self.cache.get(row) {
            return Ok(value);
        }
        if self.is_definitely_absent(row) {
            return Ok(None);
        }
        self.cache.load(row, || self.read(row, None))
    }

    fn small_table(&self, member: &[u8]) -> Result<Option<SmallTable>> {
        let Some((name, (space, slot, id))) = row_cache::table_name(member).zip(keys::decode_member(member))
        else {
            return Ok(None);
        };
        let (from, to) = keys::table_range(space, slot, id, &[]);
        // A scan that starts in the middle wants only a few rows.
        if member > &from[..] {
            return Ok(self.cache.get(&name).flatten().and_then(SmallTable::decode));
        }
        let read = || SmallTable::encode(|visit| self.scan(&from, &to, visit)).map(Some);
        Ok(self.cache.load(&name, read)?.and_then(SmallTable::decode))
    }

    fn is_definitely_absent(&self, row: &[u8]) -> bool {
        self.filter.is_definitely_absent(root_key(row))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let _pin = self.context.value_log.pin();
        let snapshot = self.database.snapshot();
        long_rows::scan(&KeysAt::new(self, Some(&snapshot)), from, to, visit)
    }

    fn write(&self, batch: &WriteBatch) -> Result<()> {
        self.write_owned(batch.clone())
    }

    fn write_owned(&self, batch: WriteBatch) -> Result<()> {
        self.count_changes(&batch);
        let overwrites = self.put(&batch, false)?;
        let changes = batch.changes.into_iter().zip(overwrites);
        self.cache
            .update(changes.map(|((row, value), overwrites)| (row, if overwrites { value } else { None })));
        Ok(())
    }

    /// Does not cache the rows, because they would displace all others.
    fn write_large(&self, batch: WriteBatch) -> Result<()> {
        self.count_changes(&batch);
        self.put(&batch, false)?;
        self.cache.update(batch.changes.into_iter().map(|(row, _)| (row, None)));
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        self.check_latch()?;
        // All earlier writes are either in tables or in the memtable that belongs to the newest log.
        // Without file descriptors, this waits. LevelDB would give up for good if it could not create the table.
        let started = Instant::now();
        let log = loop {
            match files_with(&self.dir, &["log"]) {
                Ok(mut logs) => break logs.pop(),
                Err(cause) if wait_before_retry(&cause.to_string(), started) => {}
                Err(cause) => return Err(fs_util::io_error("read", &self.dir, cause)),
            }
        };
        let mut backoff = Backoff::up_to(MAX_BACKOFF).within(FLUSH_TIMEOUT);
        loop {
            // Compacting an empty range writes the memtable to a synced table and records it in a synced
            // manifest, but does not report failure. LevelDB rejects all writes after such a failure, so a
            // successful synced write proves that there was none.
            self.database.compact(&past_last_row(), &past_last_row());
            let mut marker = WriteBatch::default();
            marker.put(keys::FLUSH_ROW.to_vec(), Vec::new());
            self.put(&marker, true)?;
            // The flush may also have been skipped: LevelDB requests it with an empty write, which is lost if
            // it gets grouped with another thread's write. The log is deleted only once its contents are in
            // tables, so its absence proves that the flush happened.
            if log.as_ref().is_none_or(|log| matches!(log.try_exists(), Ok(false))) {
                return Ok(());
            }
            if !backoff.sleep() {
                let detail = format!("timed out flushing the LevelDB memtable in {}", self.dir.display());
                return Err(Error::new(ErrorCode::StorageFailure, detail)
                    .hint("check the disk, then restart the node"));
            }
        }
    }

    fn compact(&self, from: &[u8], to: &[u8]) {
        // The keys of a long row may sort anywhere between its root key and the next one.
        self.compact_keys(root_key(from), &[root_key(to), if is_short(to) { &[] } else { &[0xff] }].concat());
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        let sizes = file_sizes(&self.dir).ok()?;
        // LevelDB keeps every version that is newer than its oldest snapshot, even those that are not visible to
        // any snapshot.
        let now = self.changed_bytes.load(Ordering::Relaxed);
        let pinned = |taken_at: Arc<u64>| now.saturating_sub(*taken_at);
        let pinned = self.views.lock().iter().filter_map(Weak::upgrade).map(pinned).max().unwrap_or(0);
        Some(DiskUsage {
            bytes: sizes.iter().sum(),
            free: fs_util::free_space(&self.dir).ok()?.bytes,
            compaction_overhead: sizes.iter().rev().take(LEVEL_0_TABLES).sum::<u64>() + OVERLAPPING_BYTES,
            pinned,
        })
    }

    fn view(&self) -> Result<Arc<dyn View>> {
        self.open_view(Some(self.context.value_log.pin()))
    }

    fn unpinned_view(&self) -> Result<Arc<dyn View>> {
        self.open_view(None)
    }

    fn failure(&self) -> Option<Error> {
        self.failure.get().cloned()
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        &self.context.value_log
    }
}

/// The keys of a database in a snapshot, or its current ones.
#[derive(Clone, Copy)]
struct KeysAt<'a> {
    state: &'a LevelDbState,
    snapshot: Option<&'a Snapshot<'a, RawKey<'static>>>,
    /// A scan fails once it has passed this many tombstones and older versions.
    max_skipped: u64,
}

impl<'a> KeysAt<'a> {
    fn new(state: &'a LevelDbState, snapshot: Option<&'a Snapshot<'a, RawKey<'static>>>) -> KeysAt<'a> {
        KeysAt { state, snapshot, max_skipped: u64::MAX }
    }
}

impl RawKeys for KeysAt<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let KeysAt { state, snapshot, .. } = *self;
        let fill_cache = continues_ascent(key) || long_rows::is_inner(key);
        let value = state.call_with_retry("read", false, || {
            state
                .database
                .get_bytes(ReadOptions { verify_checksums: true, fill_cache, snapshot }, RawKey::of(key))
        })?;
        Ok(value.map(Vec::from))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let KeysAt { state, snapshot, max_skipped } = *self;
        let mut position = from.to_vec();
        state.retry_scan(|| state.resume_scan(&mut position, to, max_skipped, snapshot, visit))
    }
}

/// A LevelDB snapshot. `snapshot` borrows from `state`, so it must be declared, and thus dropped, first.
struct LevelDbView {
    snapshot: Snapshot<'static, RawKey<'static>>,
    state: Arc<LevelDbState>,
    _pin: Option<ValueLogPin>,
    _taken_at: Arc<u64>,
}

// SAFETY: a LevelDB snapshot is a sequence number in a list guarded by the database's mutex. Any number of
// threads may read through it, and any thread may release it (LevelDB, `doc/index.md`, "Concurrency").
unsafe impl Send for LevelDbView {}
// SAFETY: as above.
unsafe impl Sync for LevelDbView {}

impl LevelDbView {
    fn keys(&self) -> KeysAt<'_> {
        KeysAt::new(&self.state, Some(&self.snapshot))
    }
}

impl View for LevelDbView {
    /// Bypasses the row cache and the filter, which describe the current rows.
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        self.state.read(row, Some(&self.snapshot))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        long_rows::scan(&self.keys(), from, to, visit)
    }

    fn scan_briefly(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let keys = KeysAt { max_skipped: MAX_SKIPPED_TOMBSTONES as u64, ..self.keys() };
        let mut scanned = Ok(());
        page_cache::probe(|| scanned = long_rows::scan(&keys, from, to, visit));
        scanned
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        self.state.value_log()
    }
}

/// File extensions of LevelDB tables.
const TABLE_EXTENSIONS: &[&str] = &["ldb", "sst"];

/// Lists the files in `dir` that have one of `extensions`, oldest first.
fn files_with(dir: &Path, extensions: &[&str]) -> io::Result<Vec<PathBuf>> {
    let paths: io::Result<Vec<PathBuf>> = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect();
    let mut files = paths?;
    files.retain(|file| extensions.iter().any(|extension| file.extension() == Some(extension.as_ref())));
    // Compare lengths first, because file numbers outgrow their six-digit padding.
    files.sort_by_cached_key(|path| (path.as_os_str().len(), path.clone()));
    Ok(files)
}

/// Returns the sizes of the tables and write-ahead logs in `dir`, in ascending order. Logs are included because
/// each one becomes a table of about the same size.
fn file_sizes(dir: &Path) -> io::Result<Vec<u64>> {
    let files = files_with(dir, &[TABLE_EXTENSIONS, &["log"]].concat())?;
    // A compaction may have removed a file since it was listed.
    let mut sizes: Vec<u64> = files.iter().filter_map(|file| Some(file.metadata().ok()?.len())).collect();
    sizes.sort_unstable();
    Ok(sizes)
}

/// Deletes LevelDB's write-ahead logs.
///
/// The logs are not synced, so a power loss can leave holes in them or preserve a later log while losing an
/// earlier one. The tables alone always hold a prefix of the history.
fn prepare_for_open(dir: &Path) -> Result<()> {
    // LevelDB quotes this file in error messages, and the bindings panic on a message that is not UTF-8.
    let current = dir.join("CURRENT");
    fs::read_to_string(&current).map_err(|cause| fs_util::corruption_error(&current, cause))?;
    let read_error = |cause| fs_util::io_error("read", dir, cause);
    for log in files_with(dir, &["log"]).map_err(read_error)? {
        fs::remove_file(&log).map_err(|cause| fs_util::io_error("remove", &log, cause))?;
    }
    Ok(())
}

/// Calls into the bindings and returns LevelDB's message on failure. The bindings panic if the message is not
/// UTF-8, which happens when it quotes a corrupt key, so a panic is reported as corruption.
fn call<T>(
    request: impl FnOnce() -> std::result::Result<T, ::leveldb::error::Error>,
) -> std::result::Result<T, String> {
    let on_panic = |_| "Corruption: error message is not valid UTF-8".to_owned();
    catch_unwind(AssertUnwindSafe(request)).map_err(on_panic)?.map_err(|error| {
        let text = error.to_string();
        text.strip_prefix("LevelDB error: ").unwrap_or(&text).to_owned()
    })
}

/// Returns the monotonic time to within a few milliseconds. A precise clock would cost as much as a step of a scan.
fn coarse_time() -> Duration {
    let clock = cfg_select! {
        target_os = "linux" => rustix::time::ClockId::MonotonicCoarse,
        _ => rustix::time::ClockId::Monotonic,
    };
    Duration::try_from(rustix::time::clock_gettime(clock)).unwrap_or_default()
}

/// Returns the options for a read that starts at `key`.
fn read_options<'a>(
    key: &[u8],
    snapshot: Option<&'a Snapshot<'a, RawKey<'a>>>,
) -> ReadOptions<'a, RawKey<'a>> {
    ReadOptions { verify_checksums: true, fill_cache: long_rows::is_inner(key), snapshot }
}

/// Returns whether this thread has been reading ever higher keys, so that it will probably want the neighbors of `key`.
fn continues_ascent(key: &[u8]) -> bool {
    /// Random keys form such a run once in 40,000 reads.
    const MIN_RUN: usize = 7;
    thread_local!(static LAST: RefCell<(Vec<u8>, usize)> = RefCell::default());
    LAST.with_borrow_mut(|(last, run)| {
        *run = if key >= &last[..] { *run + 1 } else { 0 };
        key.clone_into(last);
        *run >= MIN_RUN
    })
}

/// Returns whether `message` reports corruption. `NotFound` means that a file other than a table is missing.
fn is_corruption(message: &str) -> bool {
    message.starts_with("Corruption") || message.starts_with("NotFound")
}

fn leveldb_corruption(dir: &Path, message: &str) -> Error {
    fs_util::corruption_error(dir, format_args!("LevelDB error: {message}"))
}

/// `strerror(EIO)`. An unreadable sector is treated as corruption.
const EIO_MESSAGE: &str = "Input/output error";

/// Returns whether `message` reports `EMFILE` or `ENFILE`.
fn is_fd_exhaustion(message: &str) -> bool {
    message.contains("Too many open files")
}

/// Sleeps and returns `true` if `message` reports file descriptor exhaustion and the request should be
/// retried. Threads of the async runtime never wait.
fn wait_before_retry(message: &str, started: Instant) -> bool {
    let on_runtime = tokio::runtime::Handle::try_current().is_ok();
    let retry = is_fd_exhaustion(message) && !on_runtime && started.elapsed() < FD_RETRY_TIMEOUT;
    if retry {
        std::thread::sleep(MAX_BACKOFF);
    }
    retry
}

/// Returns the limit on open tables, each of which takes a file descriptor. [`mod@env`] also limits their
/// memory. A read from a table that is not open has to load its index and its filter first.
fn max_open_tables() -> i32 {
    (open_file_limit() / 4).clamp(MIN_OPEN_FILES, MAX_OPEN_FILES) as i32
}

/// Returns a key that sorts after all rows, used to form an empty range.
fn past_last_row() -> RawKey<'static> {
    RawKey::of(&[0xff, 0xff])
}

/// A LevelDB iterator that avoids the copies made by the bindings. It borrows the iterator's owner.
struct RawIterator<'a, T> {
    iterator: *mut sys::leveldb_iterator_t,
    _owner: &'a T,
}

unsafe extern "C" {
    /// Added by `patches/leveldb`.
    fn leveldb_iter_set_bounds(
        iterator: *mut sys::leveldb_iterator_t,
        key: *const c_char,
        length: usize,
        max_skipped: u64,
    );
}

impl<T> RawIterator<'_, T> {
    /// Makes the iterator end before `row`, and fail once it has skipped more than `max_skipped` entries.
    fn set_bounds(&mut self, row: &[u8], max_skipped: u64) {
        // SAFETY: `_owner` keeps the iterator alive, and LevelDB copies the `row.len()` bytes.
        unsafe {
            leveldb_iter_set_bounds(self.iterator, row.as_ptr().cast::<c_char>(), row.len(), max_skipped)
        }
    }

    fn seek(&mut self, row: &[u8]) {
        // SAFETY: `_owner` keeps the iterator alive, and LevelDB reads `row.len()` bytes during the call only.
        unsafe { sys::leveldb_iter_seek(self.iterator, row.as_ptr().cast::<c_char>(), row.len()) }
    }

    fn next(&mut self) {
        // SAFETY: as above; `next` is only called after `row` returned a row, so the iterator is valid.
        unsafe { sys::leveldb_iter_next(self.iterator) }
    }

    /// Returns the current key and value. They are valid until the cursor moves.
    fn row(&self) -> Option<(&[u8], &[u8])> {
        // SAFETY: `_owner` keeps the iterator alive.
        if unsafe { sys::leveldb_iter_valid(self.iterator) } == 0 {
            return None;
        }
        let mut row_len = 0usize;
        let mut value_len = 0usize;
        // SAFETY: the iterator is valid, so each call returns a pointer and stores the matching length (the
        // binding declares that argument const, but LevelDB writes to it). The bytes stay valid until the
        // iterator moves, which requires `&mut self` and so ends the borrow.
        unsafe {
            let row_start = sys::leveldb_iter_key(self.iterator, &raw mut row_len);
            let value_start = sys::leveldb_iter_value(self.iterator, &raw mut value_len);
            Some((slice(row_start, row_len), slice(value_start, value_len)))
        }
    }

    /// Returns the iterator's error, if it has encountered one.
    fn error(&self) -> Option<String> {
        let mut text: *mut c_char = std::ptr::null_mut();
        // SAFETY: `_owner` keeps the iterator alive. LevelDB either leaves `text` null or stores a newly
        // allocated C string in it, which is copied and then freed exactly once.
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
/// Unless `length` is 0, `start` must point to `length` bytes that remain readable for `'a`.
unsafe fn slice<'a>(start: *const c_char, length: usize) -> &'a [u8] {
    if length == 0 {
        return &[];
    }
    // SAFETY: guaranteed by the caller.
    unsafe { std::slice::from_raw_parts(start.cast::<u8>(), length) }
}

#[cfg(test)]
mod tests {
    mod compaction;

    use super::*;
    use crate::store::tests::leveldb_context;
    use env::FOOTER_SIZE;

    #[test]
    fn row_is_cached_once_it_is_read_or_written_again() {
        let dir = tempfile::tempdir().unwrap();
        let state = LevelDbState::open(&dir.path().join("db"), true, &leveldb_context()).unwrap();
        let write = |rows: &[u8], value| {
            let changes = rows.iter().map(|row| (vec![*row], Some(vec![value]))).collect();
            state.write(&WriteBatch { changes }).unwrap();
        };
        let cached = || b"abc".map(|row| state.cache.get(&[row]).flatten().map(|value| value[0]));
        write(b"abc", 1);
        assert_eq!(cached(), [None; 3]);
        state.get(b"a").unwrap();
        write(b"b", 2);
        assert_eq!(cached(), [Some(1), Some(2), None]);
    }

    #[test]
    fn failed_compaction_is_noticed_without_another_write() {
        let dir = tempfile::tempdir().unwrap();
        let state =
            LevelDbState::open_without_filter(dir.path(), true, &leveldb_context(), 128 << 10).unwrap();
        let changes = (0..5000).map(|number| (format!("b{number}").into_bytes(), Some(vec![1]))).collect();
        state.write(&WriteBatch { changes }).unwrap();
        state.flush().unwrap();
        for table in files_with(dir.path(), &["ldb"]).unwrap() {
            let file = std::fs::OpenOptions::new().write(true).open(table).unwrap();
            std::os::unix::fs::FileExt::write_all_at(&file, b"damage", 10).unwrap();
        }
        state.compact(&[], keys::END);
        assert_eq!(state.failure().map(|error| error.code()), Some(ErrorCode::Corrupt));
    }

    #[test]
    fn compaction_changes_no_row() {
        let dir = tempfile::tempdir().unwrap();
        let state = LevelDbState::open(&dir.path().join("db"), true, &leveldb_context()).unwrap();
        let rows: Vec<_> = (0..9000).map(|zeros| [&b"b"[..], &vec![0; zeros]].concat()).step_by(16).collect();
        state
            .write(&WriteBatch { changes: rows.iter().map(|row| (row.clone(), Some(vec![1]))).collect() })
            .unwrap();
        for bound in [&rows[0], &rows[20], &rows[500]] {
            state.compact(bound, keys::END);
            state.compact(&[], bound);
        }
        assert!(state.scan_keys(&[], keys::END, usize::MAX).unwrap() == rows);
    }

    #[test]
    #[ignore = "make test-all"]
    fn filter_is_rebuilt_on_open() {
        let dir = tempfile::tempdir().unwrap();
        let rows = 0..3 * FILTER_LOAD_BATCH;
        let path = dir.path().join("db");
        let row = |number: usize| format!("{number}").into_bytes();
        let state = LevelDbState::open(&path, true, &leveldb_context()).unwrap();
        let all = rows.clone().map(|number| (row(number), Some(vec![1]))).collect();
        state.write(&WriteBatch { changes: all }).unwrap();
        state.flush().unwrap();
        drop(state);
        let state = LevelDbState::open(&path, false, &leveldb_context()).unwrap();
        let deadline = Instant::now() + Duration::from_secs(30);
        // Any one row may be a false positive.
        while !(rows.end..rows.end + 100).any(|number| state.filter.is_definitely_absent(&row(number))) {
            assert!(Instant::now() < deadline, "timed out waiting for the filter to load");
            std::thread::yield_now();
        }
        assert!(rows.into_iter().all(|number| state.get(&row(number)).unwrap().is_some()));
    }

    #[test]
    fn filter_that_deleted_rows_have_filled_is_loaded_again() {
        let dir = tempfile::tempdir().unwrap();
        // Its only layer holds 65,536 rows.
        let state =
            LevelDbState::open_without_filter(dir.path(), true, &leveldb_context(), 128 << 10).unwrap();
        assert!(state.load_filter(&mut Vec::new(), 1));
        let row = |number: usize| format!("{number:06}").into_bytes();
        for start in (0..80_000).step_by(1000) {
            let rows = start..start + 1000;
            let puts = rows.clone().map(|number| (row(number), Some(vec![1])));
            state.write_large(WriteBatch { changes: puts.collect() }).unwrap();
            let deletions = rows.skip(10).map(|number| (row(number), None));
            state.write_large(WriteBatch { changes: deletions.collect() }).unwrap();
        }
        let backoff = Backoff::up_to(MAX_BACKOFF).within(Duration::from_secs(30));
        assert!(backoff.wait_for(|| (10..100).any(|number| state.is_definitely_absent(&row(number)))));
        let mut kept = (0..80_000).filter(|number| number % 1000 < 10);
        assert!(kept.all(|number| state.get(&row(number)).unwrap().is_some()));
    }

    #[test]
    fn bit_flip_in_table_footer_does_not_cause_a_huge_allocation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        let state = LevelDbState::open(&path, true, &leveldb_context()).unwrap();
        state.write(&WriteBatch { changes: vec![(b"a".to_vec(), Some(vec![1; 5000]))] }).unwrap();
        state.flush().unwrap();
        drop(state);
        let table = files_with(&path, TABLE_EXTENSIONS).unwrap().remove(0);
        let intact = fs::read(&table).unwrap();
        let mut rejected = 0;
        for bit in 8 * (intact.len() - FOOTER_SIZE)..8 * intact.len() {
            let mut corrupted = intact.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            fs::write(&table, corrupted).unwrap();
            let read = LevelDbState::open(&path, false, &leveldb_context()).and_then(|state| state.get(b"a"));
            match read {
                Ok(value) => {
                    assert_eq!(value, Some(vec![1; 5000]), "bit {bit}");
                    // The footer starts with the handle of the metaindex block, which locates the filter.
                    assert!(bit / 8 >= intact.len() - FOOTER_SIZE + 3, "bit {bit} was not detected");
                }
                Err(error) => {
                    assert_eq!(error.code(), ErrorCode::Corrupt, "bit {bit}: {error}");
                    rejected += 1;
                }
            }
        }
        assert!(rejected > 64, "only {rejected} bit flips were detected");
    }
}
