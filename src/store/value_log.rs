//! The value log: storage for values that are too large to keep in the index.
//!
//! A value initially stays in the Raft log segment it was written to. Values that arrive with a snapshot or
//! are copied into a [sorted run](super::runs) go into *value files* (`NNNNNNNN.values`), which are
//! plain concatenations of values. The record in the index holds the file number, offset, length and checksum.
//!
//! A value that fails its checksum is never returned. Its row is queued ([`ValueLog::rows_to_repair`]), and
//! the replica [fetches](super::repair) a good copy from a peer.
//!
//! # Invariants
//!
//! - A row points to a value only after that value is synced.
//! - A file is deleted only when no flushed row references it and every reader that may have seen such a row
//!   has finished ([`ValueLog::pin`]).

use super::block_sums::{self, BLOCK_SIZE, BlockSums};
use super::disk::{Disk, DiskFile, disk_error};
use super::fs_util;
pub use super::pins::ValueLogPin;
use super::pins::{NewestFiles, Pins};
use super::record::{self, VALUE_FILE_BASE, ValuePointer, is_segment};
use crate::error::{Error, ErrorCode, Result};
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Values larger than this many bytes are stored in the value log. Storing 1 KiB values inline would reduce
/// write throughput by more than half.
pub const MAX_INLINE_SIZE: usize = 256;
/// Size in bytes after which a new value file is started.
const VALUE_FILE_SIZE: u32 = 64 << 20;
/// Buffer size of [`ValueLog::read_range`], in bytes.
const READ_BUFFER_SIZE: usize = 16 * BLOCK_SIZE;
/// The cached file handles take at most one in this many of the process's file descriptors. A job in key order reads
/// from every sorted run at once, and the kernel keeps its state of readahead with the handle.
const DESCRIPTOR_SHARE: usize = 8;
/// Maximum number of corrupt values that are tracked for repair.
const MAX_TRACKED_CORRUPTIONS: usize = 10_000;

/// Reads separated values and manages the lifetime of the files that hold them.
pub struct ValueLog {
    disk: Arc<dyn Disk>,
    max_inline_size: usize,
    /// Minimum size in bytes of a file that is worth recycling as a segment.
    min_recycle_size: u64,
    max_open_files: usize,
    /// See [`ValueLog::set_room_for_runs`].
    room_for_runs: AtomicU64,
    files: Mutex<Files>,
    pins: Arc<Mutex<Pins>>,
    /// Maps each row with a corrupt value to `None` while its repair is pending, or to the failure reason.
    rows_to_repair: Mutex<BTreeMap<Vec<u8>, Option<String>>>,
    block_sums: BlockSums,
}

#[derive(Default)]
struct Files {
    open: HashMap<u32, Arc<dyn DiskFile>>,
    /// The number of the next value file.
    next: u32,
    /// Files that a [`ValueLogWriter`] has not committed yet. GC must not delete them.
    uncommitted: BTreeSet<u32>,
    /// Files that no row references and that have not been deleted yet.
    retired: BTreeSet<u32>,
    /// See [`ValueLog::install_count`].
    installs: u64,
    /// The first segment that [`ValueLog::retire_unreferenced`] has not looked at. It starts with the first
    /// segment created since startup, because `referenced` is not complete for the older ones.
    first_unchecked_segment: u32,
    /// See [`ValueLog::mark_referenced`].
    referenced: BTreeSet<u32>,
    /// See [`ValueLog::last_gc_scan`].
    last_gc_scan: GcScan,
}

/// The files that remain after a scan of garbage collection. Sizes are in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct GcScan {
    pub total: u64,
    pub live: u64,
    /// The part of `total` that is in segments.
    pub in_segments: u64,
}

/// Returns the name of a segment or value file.
fn file_name(number: u32) -> String {
    match number.checked_sub(VALUE_FILE_BASE) {
        Some(number) => format!("{number:08}.values"),
        None => super::log::segment_file_name(number),
    }
}

fn parse_file_name(name: &str) -> Option<u32> {
    let number = |suffix: &str| {
        name.strip_suffix(suffix)?.parse::<u32>().ok().filter(|number| *number < VALUE_FILE_BASE)
    };
    number(".values").map(|number| number + VALUE_FILE_BASE).or_else(|| number(".log"))
}

impl ValueLog {
    /// Opens the value log on `disk`. `segment_size` is the Raft log's segment size, and values of up to
    /// `max_inline_size` stay in the index; both are in bytes.
    pub fn new(disk: Arc<dyn Disk>, segment_size: u32, max_inline_size: usize) -> Result<ValueLog> {
        let names = disk.list().map_err(|cause| disk_error(&*disk, "read", "", cause))?;
        let numbers = || names.iter().filter_map(|name| parse_file_name(name));
        let next = numbers().max().unwrap_or_default().max(VALUE_FILE_BASE) + 1;
        let first_unchecked_segment =
            numbers().filter(|number| *number < VALUE_FILE_BASE).max().unwrap_or_default() + 1;
        let files = Mutex::new(Files { next, first_unchecked_segment, ..Files::default() });
        Ok(ValueLog {
            disk,
            max_inline_size,
            min_recycle_size: u64::from(segment_size / 4 * 3),
            max_open_files: crate::system::open_file_limit() / DESCRIPTOR_SHARE,
            room_for_runs: AtomicU64::new(u64::MAX),
            files,
            pins: Arc::default(),
            rows_to_repair: Mutex::default(),
            block_sums: BlockSums::new(),
        })
    }

    /// Prevents the current files from being deleted until the guard is dropped.
    pub fn pin(&self) -> ValueLogPin {
        ValueLogPin::new(&self.pins)
    }

    /// Lets the present views release the files that are created from now on. `newest_segment` is the last one that has
    /// entries, so this must run on the thread that appends them.
    pub fn limit_pins_of_views(&self, newest_segment: u32) {
        // A view that is taken meanwhile waits for this lock, before its pin can be limited.
        let mut pins = self.pins.lock();
        pins.limit_views(NewestFiles { segment: newest_segment, value_file: self.files.lock().next - 1 });
    }

    /// Converts an indirect record to the inline format by reading and verifying its value. Any other row is
    /// returned unchanged. The caller must hold a [`ValueLogPin`] taken before the row was read.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::Repairing`] if the value is corrupt and queued for repair.
    /// - [`ErrorCode::ValueUnrecoverable`] if it is corrupt and no other replica could supply it.
    /// - [`ErrorCode::Overloaded`] if the process is out of file descriptors.
    /// - [`ErrorCode::Io`] for other I/O errors.
    pub fn resolve<'a>(&self, row: &[u8], value: &'a [u8]) -> Result<Cow<'a, [u8]>> {
        let Some((pointer, header_length, length)) = record::row_pointer(row, value) else {
            return Ok(Cow::Borrowed(value));
        };
        let mut resolved = record::inline_buffer(&value[..header_length], length);
        let read = self.read(pointer, length, &mut resolved).and_then(|()| {
            if record::checksum_matches(&resolved, header_length) {
                Ok(())
            } else {
                Err(self.corrupt_file(
                    pointer,
                    format!("checksum mismatch in the value at offset {}", pointer.offset),
                ))
            }
        });
        match read {
            Ok(()) => Ok(Cow::Owned(resolved)),
            Err(error) if error.code() == ErrorCode::Corrupt => Err(self.queue_repair(row, &error)),
            Err(error) => Err(error),
        }
    }

    fn corrupt_file(&self, pointer: ValuePointer, reason: impl std::fmt::Display) -> Error {
        fs_util::corruption_error(&self.disk.path(&file_name(pointer.file)), reason)
    }

    /// Reads `range` of a separated value. The caller must hold a [`ValueLogPin`] taken before the row was read.
    ///
    /// Returns `None` if the record is not indirect, or the range cannot be read and verified. The caller should then
    /// fall back to [`ValueLog::resolve`], which reports the cause.
    pub fn read_range(&self, row: &[u8], value: &[u8], range: &Range<usize>) -> Option<Vec<u8>> {
        let (pointer, _, length) =
            record::row_pointer(row, value).filter(|(.., length)| range.end <= *length)?;
        let stored = record::stored_checksum(value)?;
        let at = |start: usize| ValuePointer { offset: pointer.offset + start as u32, ..pointer };
        if let Some(sums) = self.block_sums.get((pointer, stored)) {
            let blocks = block_sums::blocks_around(range, length);
            let mut bytes = Vec::with_capacity(blocks.len());
            self.read(at(blocks.start), blocks.len(), &mut bytes).ok()?;
            let expected = sums.get(blocks.start / BLOCK_SIZE..blocks.end.div_ceil(BLOCK_SIZE))?;
            let is_intact = block_sums::sums_of(&bytes).eq(expected.iter().copied());
            return is_intact.then(|| bytes[range.start - blocks.start..][..range.len()].to_vec());
        }

        // Stream the whole value through a small buffer.
        let mut checksum = crc32fast::Hasher::new();
        let mut sums = Vec::with_capacity(length.div_ceil(BLOCK_SIZE));
        let mut output = Vec::with_capacity(range.len());
        let mut bytes = Vec::with_capacity(READ_BUFFER_SIZE.min(length));
        for start in (0..length).step_by(READ_BUFFER_SIZE) {
            bytes.clear();
            self.read(at(start), READ_BUFFER_SIZE.min(length - start), &mut bytes).ok()?;
            checksum.update(&bytes);
            sums.extend(block_sums::sums_of(&bytes));
            let within = |at: usize| at.saturating_sub(start).min(bytes.len());
            output.extend_from_slice(&bytes[within(range.start)..within(range.end)]);
        }
        if checksum.finalize() != stored {
            return None;
        }
        self.block_sums.insert((pointer, stored), sums);
        Some(output)
    }

    fn queue_repair(&self, row: &[u8], error: &Error) -> Error {
        let mut repairs = self.rows_to_repair.lock();
        let failure = match repairs.get(row) {
            Some(failure) => failure.clone(),
            None if repairs.len() >= MAX_TRACKED_CORRUPTIONS => {
                Some("too many other values are awaiting repair".to_owned())
            }
            None => {
                // Its neighbors would fill the log.
                if repairs.values().all(Option::is_some) {
                    log::error!("corrupt value queued for repair from another replica: {}", error.detail());
                }
                repairs.insert(row.to_vec(), None);
                None
            }
        };
        match failure {
            None => Error::new(
                ErrorCode::Repairing,
                format!("{}; repairing it from another replica", error.detail()),
            )
            .hint("retry shortly"),
            Some(reason) => {
                Error::new(ErrorCode::ValueUnrecoverable, format!("{}; {reason}", error.detail())).hint(
                    "restart any replicas that are down, or write the value again; \
                     `catstore verify` lists the affected keys",
                )
            }
        }
    }

    /// Returns the rows whose values are corrupt and awaiting repair.
    pub fn rows_to_repair(&self) -> Vec<Vec<u8>> {
        self.rows_to_repair
            .lock()
            .iter()
            .filter(|(_, reason)| reason.is_none())
            .map(|(row, _)| row.clone())
            .collect()
    }

    /// Records the outcome of a repair: `None` if the value was rewritten or is no longer needed, or the
    /// reason why it is unrecoverable.
    pub fn finish_repair(&self, row: &[u8], reason: Option<String>) {
        match reason {
            None => drop(self.rows_to_repair.lock().remove(row)),
            Some(reason) => drop(self.rows_to_repair.lock().insert(row.to_vec(), Some(reason))),
        }
    }

    /// The number of corrupt values whose repair has failed.
    pub fn unrecoverable_count(&self) -> usize {
        self.rows_to_repair.lock().values().filter(|reason| reason.is_some()).count()
    }

    /// Forgets failed repairs, so that the next read of such a value queues it again.
    pub fn clear_unrecoverable(&self) {
        self.rows_to_repair.lock().retain(|_, reason| reason.is_none());
    }

    /// Appends the `length` bytes at `pointer` to `bytes`.
    pub(super) fn read(&self, pointer: ValuePointer, length: usize, bytes: &mut Vec<u8>) -> Result<()> {
        let read_error = |cause: io::Error| match cause.raw_os_error() {
            Some(libc::EMFILE | libc::ENFILE) => {
                Error::new(ErrorCode::Overloaded, "this node has too many open files").hint("retry later")
            }
            Some(libc::EIO | libc::ENOENT) => self.corrupt_file(pointer, cause),
            _ => disk_error(&*self.disk, "read", &file_name(pointer.file), cause),
        };
        let file = self.open(pointer.file).map_err(read_error)?;
        let end = bytes.len() + length;
        file.read_append_at(bytes, length, pointer.offset.into()).map_err(read_error)?;
        if bytes.len() == end {
            Ok(())
        } else {
            Err(self.corrupt_file(
                pointer,
                format!("the file ends before offset {}", pointer.offset as usize + length),
            ))
        }
    }

    /// Hints that a value will be read soon.
    pub(super) fn prefetch(&self, pointer: ValuePointer, length: usize) {
        // The subsequent read reports any error.
        let _ = self.open(pointer.file).map(|file| file.prefetch(pointer.offset.into(), length));
    }

    fn open(&self, number: u32) -> io::Result<Arc<dyn DiskFile>> {
        if let Some(file) = self.files.lock().open.get(&number) {
            return Ok(file.clone());
        }
        let file = self.disk.open(&file_name(number))?;
        let mut files = self.files.lock();
        // Any handle will do. A job that reads more runs than there are handles then still finds most of them open.
        if files.open.len() >= self.max_open_files
            && let Some(other) = files.open.keys().next().copied()
        {
            files.open.remove(&other);
        }
        files.open.insert(number, file.clone());
        Ok(file)
    }

    /// Whether a value of `length` bytes belongs in the value log rather than in the index.
    pub fn should_separate(&self, length: usize) -> bool {
        length > self.max_inline_size
    }

    /// Records that the pointers in these `changes` of rows are about to reach the index. From now on, their
    /// segments can be deleted only after a scan of it.
    pub fn mark_referenced(&self, changes: &[(Vec<u8>, Option<Vec<u8>>)]) {
        let mut previous = None;
        for (row, contents) in changes {
            let Some((pointer, ..)) =
                contents.as_ref().and_then(|contents| record::row_pointer(row, contents))
            else {
                continue;
            };
            if previous.replace(pointer.file) != Some(pointer.file) {
                self.mark_file_referenced(pointer.file);
            }
        }
    }

    /// Like [`ValueLog::mark_referenced`], for one pointer into `file`.
    pub(super) fn mark_file_referenced(&self, file: u32) {
        if is_segment(file) {
            self.files.lock().referenced.insert(file);
        }
    }

    /// Sets how many bytes a drain of the write buffer may copy. With 0, a copy that is in progress ends too.
    pub fn set_room_for_runs(&self, bytes: u64) {
        self.room_for_runs.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn room_for_runs(&self) -> u64 {
        self.room_for_runs.load(Ordering::Relaxed)
    }

    /// Retires the segments below `first_segment` that the index has never referenced, because all their
    /// values are inline, were overwritten in the write buffer, or were copied into a run. That needs no scan
    /// of the index, and does no I/O.
    ///
    /// `first_segment` is the oldest segment that the Raft log still needs.
    pub fn retire_unreferenced(&self, first_segment: u32) {
        let mut files = self.files.lock();
        let released = files.first_unchecked_segment..first_segment;
        let unreferenced: Vec<u32> = released.filter(|number| !files.referenced.contains(number)).collect();
        files.first_unchecked_segment = files.first_unchecked_segment.max(first_segment);
        // Garbage collection must not list them in between, or they would be deleted twice.
        files.retired.extend(&unreferenced);
        drop(files);
        if !unreferenced.is_empty() {
            self.retire(unreferenced);
        }
    }

    pub(super) fn last_gc_scan(&self) -> GcScan {
        self.files.lock().last_gc_scan
    }

    pub(super) fn record_gc_scan(&self, scan: GcScan) {
        self.files.lock().last_gc_scan = scan;
    }

    /// The number of new generations that have been committed since startup.
    pub fn install_count(&self) -> u64 {
        self.files.lock().installs
    }

    /// Returns the files that GC may delete, with their sizes. This excludes uncommitted files, retired files, and
    /// segments numbered `first_segment` or higher.
    ///
    /// The result is empty if the install count is no longer `installs`, because the caller's index does not
    /// reference the new generation's files and would treat them as garbage.
    pub(super) fn gc_candidates(&self, first_segment: u32, installs: u64) -> Result<BTreeMap<u32, u64>> {
        let read_error = |cause| disk_error(&*self.disk, "read", "", cause);
        // The order matters: a file stays marked as retired until it is deleted, a file is marked uncommitted
        // before it is created, and an install is counted before its files are committed.
        let retired = self.files.lock().retired.clone();
        let names = self.disk.list().map_err(read_error)?;
        let uncommitted = self.files.lock().uncommitted.clone();
        let mut candidates = BTreeMap::new();
        if self.install_count() != installs {
            return Ok(candidates);
        }
        for number in names.iter().filter_map(|name| parse_file_name(name)) {
            let is_released = number < first_segment || number >= VALUE_FILE_BASE;
            if is_released && !uncommitted.contains(&number) && !retired.contains(&number) {
                let length = self.open(number).and_then(|file| file.size()).map_err(read_error)?;
                candidates.insert(number, length);
            }
        }
        Ok(candidates)
    }

    /// Schedules the files in `dead` for [deletion](ValueLog::delete_unpinned) once all existing pins are released.
    /// These files must not be referenced by any row, either in memory or on disk.
    pub(super) fn retire(&self, dead: Vec<u32>) {
        self.files.lock().retired.extend(&dead);
        self.pins.lock().retire(&dead);
    }

    /// Whether [`ValueLog::delete_unpinned`] has any work to do.
    pub fn has_unpinned_files(&self) -> bool {
        self.pins.lock().first_unpinned().is_some()
    }

    /// Deletes or recycles the retired files that are no longer pinned, until `stopped` returns `true`. This can take
    /// seconds. Any files that remain when the store is closed are found by GC after the next startup.
    pub fn delete_unpinned(&self, stopped: &dyn Fn() -> bool) {
        while !stopped() {
            let Some(number) = self.pins.lock().take_unpinned() else { return };
            let name = file_name(number);
            // A cached handle would keep the space allocated. Close it without holding the lock.
            let handle = self.files.lock().open.remove(&number);
            drop(handle);
            if let Err(error) = super::log::recycle_or_remove(&*self.disk, &name, self.min_recycle_size) {
                // The next GC pass finds the file again.
                log::warn!("cannot remove {}: {error}", self.disk.path(&name).display());
            }
            let mut files = self.files.lock();
            files.retired.remove(&number);
            files.referenced.remove(&number);
        }
    }

    /// Whether any retired file has not been deleted yet.
    pub fn has_retired_files(&self) -> bool {
        !self.files.lock().retired.is_empty()
    }

    /// Deletes the files kept for reuse as segments.
    pub fn remove_recycled(&self) {
        super::log::remove_recycled(&*self.disk);
    }

    /// Allocates the number of a new value file, and hides that file from GC.
    fn reserve_file(&self) -> u32 {
        let mut files = self.files.lock();
        let number = files.next;
        files.next += 1;
        files.uncommitted.insert(number);
        number
    }

    /// Returns a writer that appends values to new value files.
    pub fn writer(self: &Arc<ValueLog>) -> ValueLogWriter {
        ValueLogWriter {
            values: self.clone(),
            file: None,
            number: 0,
            buffer: Vec::new(),
            offset: 0,
            written: Vec::new(),
        }
    }
}

/// Appends values to new value files. Dropping the writer deletes the files that it has not
/// [committed](ValueLogWriter::commit).
pub struct ValueLogWriter {
    values: Arc<ValueLog>,
    file: Option<Arc<dyn DiskFile>>,
    number: u32,
    /// Buffered bytes, to be written at `offset`.
    buffer: Vec<u8>,
    offset: u32,
    written: Vec<u32>,
}

impl ValueLogWriter {
    /// The buffer is written out once it reaches this many bytes.
    const WRITE_BUFFER_SIZE: usize = 1 << 20;

    /// Appends the value of a large inline record and returns the equivalent indirect record. Any other row
    /// is returned unchanged. The result must not become visible before [`ValueLogWriter::sync`] returns.
    pub fn separate<'a>(&mut self, row: &[u8], value: &'a [u8]) -> Result<Cow<'a, [u8]>> {
        let Some((header, body)) = record::split_row(row, value) else {
            return Ok(Cow::Borrowed(value));
        };
        if body.len() <= self.values.max_inline_size {
            return Ok(Cow::Borrowed(value));
        }
        Ok(Cow::Owned(record::encode_indirect(header, self.append(body)?, body.len())))
    }

    /// Appends a value. The pointer must not become visible before [`ValueLogWriter::sync`] returns.
    pub(super) fn append(&mut self, value: &[u8]) -> Result<ValuePointer> {
        self.try_append(value).map_err(|cause| disk_error(&*self.values.disk, "write", "", cause))
    }

    /// Returns whether all values so far have been written out.
    pub(super) fn is_between_writes(&self) -> bool {
        self.buffer.is_empty()
    }

    fn try_append(&mut self, value: &[u8]) -> io::Result<ValuePointer> {
        if self.file.is_none() || self.offset as usize + self.buffer.len() > VALUE_FILE_SIZE as usize {
            self.flush_buffer()?;
            self.start_file()?;
        }
        let pointer = ValuePointer { file: self.number, offset: self.offset + self.buffer.len() as u32 };
        self.buffer.extend_from_slice(value);
        if self.buffer.len() >= Self::WRITE_BUFFER_SIZE {
            self.flush_buffer()?;
        }
        Ok(pointer)
    }

    fn start_file(&mut self) -> io::Result<()> {
        let number = self.values.reserve_file();
        self.number = number;
        self.written.push(number);
        self.file = Some(self.values.disk.create(&file_name(number))?);
        self.offset = 0;
        Ok(())
    }

    /// Writes and syncs the buffer.
    fn flush_buffer(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        self.write_buffer()?;
        // Sync in small increments, so that a large backlog never delays the Raft log's fsync.
        self.file.as_ref().map_or(Ok(()), |file| file.sync())
    }

    fn write_buffer(&mut self) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        file.write_at(&self.buffer, self.offset.into())?;
        self.offset += self.buffer.len() as u32;
        self.buffer.clear();
        Ok(())
    }

    /// Makes the values appended so far readable. They may never become durable, so this is only for a temporary state.
    pub(super) fn write_unsynced(&mut self) -> Result<()> {
        self.write_buffer().map_err(|cause| disk_error(&*self.values.disk, "write", "", cause))
    }

    /// Makes all values appended so far durable.
    pub fn sync(&mut self) -> Result<()> {
        let synced = self.flush_buffer().and_then(|()| self.values.disk.sync());
        synced.map_err(|cause| disk_error(&*self.values.disk, "write", "", cause))
    }

    /// Like [`ValueLogWriter::commit`], for a generation that is about to replace the live one.
    pub fn commit_for_install(&mut self) {
        self.values.files.lock().installs += 1;
        self.commit();
    }

    /// Keeps the files written so far, and makes them subject to garbage collection.
    pub fn commit(&mut self) {
        let mut files = self.values.files.lock();
        for number in self.written.drain(..) {
            files.uncommitted.remove(&number);
        }
    }
}

impl Drop for ValueLogWriter {
    fn drop(&mut self) {
        self.file = None;
        for number in std::mem::take(&mut self.written) {
            // If this fails, GC deletes the file later.
            let _ = self.values.disk.remove(&file_name(number));
            let mut files = self.values.files.lock();
            files.open.remove(&number);
            files.uncommitted.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::doubles::{MemoryGenerations, SeededRng, SimDisk};
    use crate::store::gc::{GcOptions, Relocation, collect, relocation_batch};
    use crate::store::keys;
    use crate::store::log::{LogWrite, RaftLog as _, SegmentLog, injected_bugs};
    use crate::store::record::{Meta, Record, checksum, encode, encode_indirect};
    use crate::store::state::{GenerationBuilder as _, Generations as _, State, View, Visitor, WriteBatch};
    use raft::eraftpb::{ConfState, Entry};
    use std::collections::BTreeMap as Model;

    fn record(value: &[u8]) -> Vec<u8> {
        encode(&Meta { checksum: checksum(value), ..Meta::default() }, value)
    }

    #[test]
    fn range_is_verified_without_the_rest_of_its_value() {
        use std::os::unix::fs::FileExt as _;
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(crate::store::disk::SystemDisk::new(dir.path()));
        let values = Arc::new(ValueLog::new(disk, 4 << 10, 64).unwrap());
        let mut random = SeededRng::new(1);
        let value = Vec::from_iter((0..READ_BUFFER_SIZE + 5000).map(|_| random.next_u64() as u8));
        let row = keys::record(b"key");
        let mut writer = values.writer();
        let [read, unread] = [(); 2].map(|()| writer.separate(&row, &record(&value)).unwrap().into_owned());
        writer.sync().unwrap();
        assert_eq!(values.read_range(&row, &read, &(1..3)).unwrap(), value[1..3]);

        let damaged = 3 * BLOCK_SIZE + 7;
        let path = dir.path().join(file_name(VALUE_FILE_BASE + 1));
        let file = std::fs::File::options().write(true).open(path).unwrap();
        for offset in [damaged, value.len() + damaged] {
            file.write_all_at(&[!value[damaged]], offset as u64).unwrap();
        }
        assert_eq!(values.read_range(&row, &unread, &(1..3)), None);
        for _ in 0..300 {
            let start = random.up_to(value.len() - 1);
            let range = start..value.len().min(start + 1 + random.up_to(2 * BLOCK_SIZE));
            let is_intact = range.end <= 3 * BLOCK_SIZE || range.start >= 4 * BLOCK_SIZE;
            assert_eq!(values.read_range(&row, &read, &range).as_deref(), is_intact.then(|| &value[range]));
        }
    }

    /// A deliberately injected bug that the simulation must detect.
    #[derive(Clone, Copy, PartialEq, Eq)]
    enum Bug {
        None,
        /// Rows point to relocated values that were not synced.
        UnsyncedValues,
        /// Recovery does not rewrite the pages of a failed fsync.
        NoRewriteOnRecovery,
        /// Files are deleted before the rows that stopped referencing them are flushed.
        DeleteBeforeFlush,
        /// A relocation overwrites a newer value.
        OverwritesNewer,
        /// GC of the old generation continues while a new one is installed.
        GcDuringInstall,
        /// Stale frames in a recycled segment are accepted.
        StaleFrames,
    }

    /// A state whose `flush` does nothing.
    struct NoFlush(Arc<dyn State>);

    impl State for NoFlush {
        fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
            self.0.get(row)
        }
        fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
            self.0.scan(from, to, visit)
        }
        fn write(&self, batch: &WriteBatch) -> Result<()> {
            self.0.write(batch)
        }
        fn flush(&self) -> Result<()> {
            Ok(())
        }
        fn view(&self) -> Result<Arc<dyn View>> {
            self.0.view()
        }
        fn failure(&self) -> Option<Error> {
            self.0.failure()
        }
        fn value_log(&self) -> &Arc<ValueLog> {
            self.0.value_log()
        }
    }

    /// Applies an entry that consists of a one-byte key and a value. An empty value deletes the key.
    fn apply(state: &dyn State, entry: &Entry, pointer: ValuePointer) -> Result<()> {
        let mut rows = WriteBatch::default();
        let row = keys::record(&entry.data[..1]);
        match entry.data.len() {
            1 => rows.delete(row),
            length if state.value_log().should_separate(length - 1) => {
                let pointer = ValuePointer { offset: pointer.offset + 1, ..pointer };
                let value = &entry.data[1..];
                let header = encode(&Meta { checksum: checksum(value), ..Meta::default() }, &[]);
                rows.put(row, encode_indirect(&header, pointer, length - 1));
            }
            _ => rows.put(row, record(&entry.data[1..])),
        }
        let counters = [entry.index.to_le_bytes(), entry.term.to_le_bytes()].concat();
        rows.put(keys::COUNTERS_ROW.to_vec(), counters);
        state.value_log().mark_referenced(&rows.changes);
        state.write(&rows)
    }

    /// Installs a copy of all rows as a new generation. After each step, runs GC as if it had been started before
    /// the install.
    fn install(
        log: &mut SegmentLog,
        generations: &mut MemoryGenerations,
        bug: Bug,
    ) -> Result<Arc<dyn State>> {
        let old = generations.live();
        let first_segment = log.first_segment();
        let before = old.value_log().install_count();
        let run_gc = || {
            let installs = if bug == Bug::GcDuringInstall { old.value_log().install_count() } else { before };
            let options = GcOptions {
                first_segment,
                install_count: installs,
                garbage_allowance: 1 << 40,
                force_scan: true,
                low_disk_space: false,
                copy_budget: u64::MAX,
            };
            collect(&*old, options, &mut |_| Ok(()), &|| false)
        };
        let mut rows = WriteBatch::default();
        for row in old.scan_keys(keys::ALL.0, keys::ALL.1, usize::MAX)? {
            let value = old.get(&row)?.unwrap();
            rows.put(row.clone(), old.value_log().resolve(&row, &value)?.into_owned());
        }
        let mut built = generations.begin()?;
        built.write(&rows).and(run_gc())?;
        built.finish().and(run_gc())?;
        let generation = Some(built.persist());
        run_gc()?;
        log.write(LogWrite { generation, ..LogWrite::default() }).and(run_gc())?;
        Ok(generations.activate(built))
    }

    /// Runs random writes, deletes, garbage collections and crashes on a disk that loses unsynced data.
    /// Returns the number of relocated values, or an error if a value is wrong or missing.
    fn simulate(seed: u64, bug: Bug) -> std::result::Result<u64, String> {
        let mut random = SeededRng::new(seed);
        let mut rows = WriteBatch::default();
        rows.put(keys::COUNTERS_ROW.to_vec(), vec![0; 16]);
        injected_bugs::SAME_SALT.set(bug == Bug::StaleFrames);
        let disk = SimDisk::new(seed, ConfState::default(), &rows);
        disk.ignore_syncs_of(if bug == Bug::UnsyncedValues { ".values" } else { "-" });
        disk.ignore_identical_writes(bug == Bug::NoRewriteOnRecovery);
        let mut model: Model<u8, Vec<u8>> = Model::new();
        let mut relocated_count: u64 = 0;
        for run in 0..8 {
            let (mut log, mut generations) =
                disk.try_open().map_err(|error| format!("run {run}: {error}"))?;
            let state = generations.live();
            let applied = keys::decode_applied(&state.get(&keys::COUNTERS_ROW).unwrap().unwrap()).unwrap().0;
            if applied > log.last_index() {
                return Err(format!("run {run}: entry {applied} is missing from the log"));
            }
            for entry in log.entries(applied + 1, log.last_index() + 1, u64::MAX).unwrap() {
                apply(&*state, &entry, log.data_pointer(entry.index).unwrap()).unwrap();
                model.insert(entry.data[0], entry.data[1..].to_vec());
            }
            for (key, value) in &model {
                let found = state.record(&[*key]).map_err(|error| format!("run {run} key {key}: {error}"))?;
                if found.map(Record::into_value).unwrap_or_default() != value {
                    return Err(format!("run {run}: key {key} has the wrong value"));
                }
            }
            let state = match random.up_to(3) {
                0 => install(&mut log, &mut generations, bug).map_err(|error| error.to_string())?,
                _ => state,
            };
            match random.up_to(3) {
                0 => disk.fail_at(20 + random.up_to(200) as u64),
                _ => disk.crash_at(20 + random.up_to(200) as u64),
            }
            let no_flush = NoFlush(state.clone());
            let gc_state: &dyn State = if bug == Bug::DeleteBeforeFlush { &no_flush } else { &*state };
            let write = |log: &mut SegmentLog, model: &mut Model<u8, Vec<u8>>, random: &mut SeededRng| {
                let index = log.last_index() + 1;
                let mut data = vec![random.up_to(9) as u8];
                data.resize(1 + random.up_to(3) * random.up_to(300), random.next_u64() as u8);
                let entry = Entry { index, term: 1, data: data.clone().into(), ..Entry::default() };
                log.write(LogWrite { entries: vec![entry.clone()], ..LogWrite::default() })?;
                model.insert(data[0], data[1..].to_vec());
                apply(&*state, &entry, log.data_pointer(index).unwrap_or(ValuePointer { file: 0, offset: 0 }))
            };
            let mut step = || -> Result<()> {
                write(&mut log, &mut model, &mut random)?;
                if random.up_to(9) > 0 {
                    return Ok(());
                }
                state.flush()?;
                log.compact_to(log.last_index())?;
                let options = GcOptions {
                    first_segment: log.first_segment(),
                    install_count: state.value_log().install_count(),
                    garbage_allowance: 1000,
                    force_scan: random.up_to(1) == 0,
                    low_disk_space: random.up_to(3) == 0,
                    copy_budget: u64::MAX,
                };
                let mut relocate = |relocations: Vec<Relocation>| {
                    relocated_count += relocations.len() as u64;
                    let outdated = relocation_batch(&*state, &relocations)?;
                    // Simulate a write that races with the relocation.
                    write(&mut log, &mut model, &mut random)?;
                    match bug {
                        Bug::OverwritesNewer => state.write(&outdated),
                        _ => state.write(&relocation_batch(&*state, &relocations)?),
                    }
                };
                collect(gc_state, options, &mut relocate, &|| false).map(drop)
            };
            while step().is_ok() {}
            if random.up_to(2) > 0 { disk.crash(random.next_u64()) } else { disk.kill() }
        }
        Ok(relocated_count)
    }

    #[test]
    #[ignore = "make test-all"]
    fn values_survive_gc_and_injected_bugs_are_detected() {
        let relocated_count: u64 = (0..400)
            .map(|seed| simulate(seed, Bug::None).unwrap_or_else(|reason| panic!("seed {seed}: {reason}")))
            .sum();
        assert!(relocated_count > 1000, "only {relocated_count} values were relocated");
        for (bug, name) in [
            (Bug::UnsyncedValues, "unsynced values"),
            (Bug::NoRewriteOnRecovery, "no rewrite after a failed fsync"),
            (Bug::DeleteBeforeFlush, "files deleted before the flush"),
            (Bug::OverwritesNewer, "relocation overwrites a newer value"),
            (Bug::GcDuringInstall, "GC during an install"),
            (Bug::StaleFrames, "stale frames in a recycled segment"),
        ] {
            let found = (0..1000).find_map(|seed| Some((seed, simulate(seed, bug).err()?)));
            println!("{name}: {:?}", found.unwrap_or_else(|| panic!("{name}: not detected in 1000 seeds")));
        }
    }

    /// A disk on which a writer creates a file just before every directory listing.
    struct RacingDisk(Arc<dyn Disk>, Mutex<Option<ValueLogWriter>>);

    impl Disk for RacingDisk {
        fn list(&self) -> io::Result<Vec<String>> {
            self.1.lock().as_mut().map_or(Ok(()), ValueLogWriter::start_file).and(self.0.list())
        }
        fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
            self.0.create(name)
        }
        fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
            self.0.open(name)
        }
        fn rename(&self, from: &str, to: &str) -> io::Result<()> {
            self.0.rename(from, to)
        }
        fn remove(&self, name: &str) -> io::Result<()> {
            self.0.remove(name)
        }
        fn sync(&self) -> io::Result<()> {
            self.0.sync()
        }
        fn path(&self, name: &str) -> std::path::PathBuf {
            self.0.path(name)
        }
    }

    #[test]
    fn file_created_during_listing_is_not_a_gc_candidate() {
        let (_, generations) = SimDisk::new(2, ConfState::default(), &WriteBatch::default()).open();
        let disk = Arc::new(RacingDisk(generations.live().value_log().disk.clone(), Mutex::default()));
        let values = Arc::new(ValueLog::new(disk.clone(), 4096, 0).unwrap());
        *disk.1.lock() = Some(values.writer());
        assert_eq!(values.gc_candidates(0, 0).unwrap(), Model::new());
    }

    #[test]
    fn segment_is_retired_without_a_scan_unless_a_row_or_the_log_needs_it() {
        let (_, generations) = SimDisk::new(2, ConfState::default(), &WriteBatch::default()).open();
        let values = generations.live().value_log().clone();
        let first = values.files.lock().first_unchecked_segment;
        values.mark_file_referenced(first + 1);
        values.retire_unreferenced(first + 3);
        let retired = std::mem::take(&mut values.files.lock().retired);
        assert_eq!(Vec::from_iter(retired), [first, first + 2]);
        values.retire_unreferenced(first + 3);
        assert!(values.files.lock().retired.is_empty(), "a segment was retired twice");
    }

    #[test]
    fn pinned_file_is_retired_once_and_closed_when_it_is_deleted() {
        let (_, generations) = SimDisk::new(2, ConfState::default(), &WriteBatch::default()).open();
        let values = generations.live().value_log().clone();
        let row = keys::record(b"A");
        let mut writer = values.writer();
        let indirect = writer.separate(&row, &record(&[7; 3000])).unwrap().into_owned();
        writer.sync().unwrap();
        writer.commit();

        let pin = values.pin();
        values.retire(vec![writer.number]);
        assert_eq!(values.gc_candidates(0, 0).unwrap(), Model::new());
        assert_eq!(values.resolve(&row, &indirect).unwrap(), record(&[7; 3000]));
        values.delete_unpinned(&|| false);
        drop(pin);
        assert!(
            values.disk.list().unwrap().contains(&file_name(writer.number)),
            "releasing a pin performed I/O"
        );
        values.delete_unpinned(&|| false);
        assert!(!values.disk.list().unwrap().contains(&file_name(writer.number)));
        assert!(values.files.lock().open.is_empty(), "an open handle keeps the disk space allocated");
    }

    #[test]
    fn builder_files_survive_gc_until_the_builder_is_dropped() {
        let disk = SimDisk::new(2, ConfState::default(), &WriteBatch::default());
        let (log, mut generations) = disk.open();
        let state = generations.live();
        let count = || state.value_log().disk.list().unwrap().len();
        let mut builder = generations.begin().unwrap();
        let changes = vec![(keys::record(b"A"), Some(record(&[7; 3000])))];
        builder.write(&WriteBatch { changes }).unwrap();
        let before = count();
        let options = GcOptions {
            first_segment: log.first_segment(),
            install_count: 0,
            garbage_allowance: 0,
            force_scan: true,
            low_disk_space: false,
            copy_budget: u64::MAX,
        };
        collect(&*state, options, &mut |_| Ok(()), &|| false).unwrap();
        assert_eq!(count(), before);
        drop(builder);
        assert_eq!(count(), before - 1);
    }
}
