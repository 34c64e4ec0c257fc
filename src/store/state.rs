//! The storage interface of the state machine: an ordered map of rows. It is implemented by LevelDB in
//! production and in memory in the simulator.

use super::keys::{self, KindFilter};
use super::record::Record;
use super::value_log::ValueLog;
use crate::error::{Error, ErrorCode, Result};
use bytes::Bytes;
use std::borrow::Cow;
use std::ops::ControlFlow;
use std::sync::Arc;

/// The [write backlog](State::write_backlog) at which [`State::write`] blocks until the buffers have been written
/// out.
pub const MAX_WRITE_BACKLOG: usize = 8;

/// A set of row changes that is applied atomically. If a row appears twice, the later change wins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteBatch {
    /// The changes in order: a row key with its new value, or with `None` to delete the row.
    pub changes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

impl WriteBatch {
    /// Sets a row.
    pub fn put(&mut self, row: Vec<u8>, value: Vec<u8>) {
        self.changes.push((row, Some(value)));
    }

    /// Removes a row.
    #[cfg(feature = "internals")]
    pub fn delete(&mut self, row: Vec<u8>) {
        self.changes.push((row, None));
    }
}

/// The callback that a scan invokes with each row's key and value. Returning `Break` ends the scan.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Runs `scan` with a fallible visitor, and returns the first error from either.
pub fn try_scan(
    scan: impl FnOnce(&mut Visitor<'_>) -> Result<()>,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
) -> Result<()> {
    let mut result = Ok(());
    scan(&mut |row, value| {
        visit(row, value).unwrap_or_else(|error| {
            result = Err(error);
            ControlFlow::Break(())
        })
    })?;
    result
}

/// A brief scan gives up after this many deleted rows. A scan that skips more in the write buffer starts a drain.
pub(super) const MAX_SKIPPED_TOMBSTONES: usize = 4096;

pub(super) fn not_brief() -> Error {
    Error::new(ErrorCode::StorageFailure, "the scan would take too long")
}

/// Scans the rows whose kind matches `filter` in ascending order, starting at `from`.
///
/// # Errors
///
/// Returns any error from [`View::scan`].
pub fn scan_kinds(view: &dyn View, filter: KindFilter, from: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
    scan_ranges(view, &keys::ranges(filter), from, visit)
}

/// Scans the rows in `ranges`, which must be in ascending order, starting at `from`.
///
/// # Errors
///
/// Returns any error from [`View::scan`].
pub fn scan_ranges<R: AsRef<[u8]>>(
    view: &dyn View,
    ranges: &[(R, R)],
    from: &[u8],
    visit: &mut Visitor<'_>,
) -> Result<()> {
    let mut flow = ControlFlow::Continue(());
    let clipped = ranges.iter().map(|(start, end)| (from.max(start.as_ref()), end.as_ref()));
    for (from, to) in clipped.filter(|(from, to)| from < to) {
        view.scan(from, to, &mut |row, value| {
            flow = visit(row, value);
            flow
        })?;
        if flow.is_break() {
            break;
        }
    }
    Ok(())
}

/// Whether `next` immediately follows `row`, so that no row sorts between them.
pub(super) fn is_successor(row: &[u8], next: &[u8]) -> bool {
    next.strip_suffix(&[0]) == Some(row)
}

/// Collects the keys of the first `limit` rows of a scan.
fn collect_keys(scan: impl FnOnce(&mut Visitor<'_>) -> Result<()>, limit: usize) -> Result<Vec<Vec<u8>>> {
    let mut rows = Vec::new();
    scan(&mut |row, _| {
        rows.push(row.to_vec());
        if rows.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(rows)
}

/// All rows of a [table](keys::guard) of members, in one buffer.
pub struct SmallTable(Bytes);

impl SmallTable {
    /// Enough for the largest hash that Redis keeps as a listpack, with names and values of the usual size.
    const MAX_ROWS: usize = 512;
    const MAX_BYTES: usize = 64 << 10;

    /// Returns the input of [`SmallTable::decode`] for the rows of `scan`. It is empty if they are too many.
    pub(super) fn encode(scan: impl FnOnce(&mut Visitor<'_>) -> Result<()>) -> Result<Vec<u8>> {
        let mut encoded = vec![0];
        let mut rows = 0;
        scan(&mut |row, value| {
            rows += 1;
            if rows > Self::MAX_ROWS || encoded.len() + row.len() + value.len() > Self::MAX_BYTES {
                encoded.clear();
                return ControlFlow::Break(());
            }
            for part in [row, value] {
                encoded.extend_from_slice(&(part.len() as u16).to_le_bytes());
                encoded.extend_from_slice(part);
            }
            ControlFlow::Continue(())
        })?;
        Ok(encoded)
    }

    pub(super) fn decode(encoded: Bytes) -> Option<SmallTable> {
        (!encoded.is_empty()).then_some(SmallTable(encoded))
    }

    /// Visits the rows from `from` on.
    pub(super) fn scan(&self, from: &[u8], visit: &mut Visitor<'_>) {
        let mut rest = &self.0[1..];
        let mut next_part = || {
            let (length, after) = rest.split_first_chunk()?;
            let (part, after) = after.split_at(u16::from_le_bytes(*length).into());
            rest = after;
            Some(part)
        };
        let rows = std::iter::from_fn(|| next_part().zip(next_part()));
        let _ = rows.skip_while(|(row, _)| *row < from).try_for_each(|(row, value)| visit(row, value));
    }
}

/// The disk usage of an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUsage {
    /// Bytes in its files, including deleted and overwritten rows.
    pub bytes: u64,
    /// Free bytes on its file system.
    pub free: u64,
    /// An estimate of the free space needed to compact any range, in bytes, excluding the space for the live
    /// rows of that range.
    pub compaction_overhead: u64,
    /// An estimate of the deleted or overwritten bytes that compaction cannot drop while a [`View`] is open.
    pub pinned: u64,
}

/// One generation of the state. All methods may be called from any thread.
///
/// # Errors
///
/// - [`crate::error::ErrorCode::Corrupt`] if stored data fails validation. The message names the file if it
///   is known.
/// - [`crate::error::ErrorCode::StorageFailure`] on an I/O error, or after an earlier write has failed.
pub trait State: Send + Sync {
    /// Returns the value of `row`, if it exists.
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Like `get`, but the result may share its memory with the row cache.
    fn get_shared(&self, row: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.get(row)?.map(Bytes::from))
    }

    /// Returns the table that the row `member` would belong to, if this state keeps such a table in memory.
    fn small_table(&self, _member: &[u8]) -> Result<Option<SmallTable>> {
        Ok(None)
    }

    /// Returns `true` only if `row` does not exist now. An older view may still have it. Never reads the disk.
    fn is_definitely_absent(&self, _row: &[u8]) -> bool {
        false
    }

    /// Visits the rows with `from <= row < to` in byte order, as of one point in time. The value log is
    /// pinned during the scan. After an error, the rows visited so far are valid but incomplete.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()>;

    /// Returns the keys of up to `limit` rows with `from <= row < to`.
    fn scan_keys(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Vec<u8>>> {
        collect_keys(|visit| self.scan(from, to, visit), limit)
    }

    /// Applies a batch atomically, without fsync. Only one thread may write at a time.
    fn write(&self, batch: &WriteBatch) -> Result<()>;

    /// Like [`State::write`], but takes ownership of the batch to avoid a copy.
    fn write_owned(&self, batch: WriteBatch) -> Result<()> {
        self.write(&batch)
    }

    /// Like [`State::write_owned`], for a batch of any size. It may take seconds, during which readers are not blocked.
    fn write_large(&self, batch: WriteBatch) -> Result<()> {
        self.write_owned(batch)
    }

    /// Returns by how many eighths the write buffer has outgrown its size while it waits for a background
    /// write. The writer should pause before this reaches [`MAX_WRITE_BACKLOG`].
    fn write_backlog(&self) -> usize {
        0
    }

    /// Makes all earlier writes durable *in tables*, not just in a write-ahead log. Other threads can keep
    /// writing. This may take seconds, so never call it on the replica's thread.
    fn flush(&self) -> Result<()>;

    /// Reclaims the space of deleted and overwritten rows between `from` and `to`. Blocks while the live rows
    /// are rewritten; other threads can keep reading and writing.
    fn compact(&self, from: &[u8], to: &[u8]) {
        let _ = (from, to);
    }

    /// Returns the current disk usage, or `None` if it cannot be determined. Blocks while listing a directory.
    fn disk_usage(&self) -> Option<DiskUsage> {
        None
    }

    /// Takes a point-in-time view of all rows.
    fn view(&self) -> Result<Arc<dyn View>>;

    /// Like [`State::view`], but need not pin the value log. The caller must hold its own pin to follow a
    /// pointer, and may only follow pointers that were still live when it took that pin.
    fn unpinned_view(&self) -> Result<Arc<dyn View>> {
        self.view()
    }

    /// The latched error, if this state no longer accepts writes.
    fn failure(&self) -> Option<crate::error::Error>;

    /// The value log that this state's indirect records point into.
    fn value_log(&self) -> &Arc<ValueLog>;

    /// Reads the record for `key`, including its value unless the value is chunked.
    ///
    /// # Errors
    ///
    /// Returns any error from [`State::get`] or [`ValueLog::resolve`].
    #[cfg(feature = "internals")]
    fn record(&self, key: &[u8]) -> Result<Option<Record>> {
        self.record_at(&keys::record(key))
    }

    /// Reads a record or a chunk by its row key.
    fn record_at(&self, row: &[u8]) -> Result<Option<Record>> {
        let Some(found) = self.get(row)? else { return Ok(None) };
        let record = Record::decode(found)?;
        if !record.meta.indirect {
            return Ok(Some(record));
        }
        // The value may have been relocated since the first read, so read the row again under a pin.
        let _pin = self.value_log().pin();
        let Some(found) = self.get(row)? else { return Ok(None) };
        Record::decode_unverified(self.value_log().resolve(row, &found)?.into_owned()).map(Some)
    }
}

/// Returns the contents of a row that is held in memory, for a reader.
///
/// A short row is copied. Sharing it would update a reference count, which is an allocation of its own and
/// rarely in the processor's cache. That took a tenth of the time of a pipelined `GET`.
pub(super) fn share_row(contents: &Bytes) -> Bytes {
    const MAX_COPIED_SIZE: usize = 512;
    if contents.len() <= MAX_COPIED_SIZE { Bytes::copy_from_slice(contents) } else { contents.clone() }
}

/// A point-in-time view of a generation, unaffected by later writes and by a switch to another generation.
/// All methods may be called from any thread, and return the same errors as the methods of [`State`].
///
/// A view keeps its generation open even after that generation has been replaced, and prevents the space used by
/// its rows from being reclaimed. Closing the store waits for all views to be dropped.
pub trait View: Send + Sync {
    /// Returns the value of `row`, if it exists.
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Like `get`, but the result may share its memory with the row cache.
    fn get_shared(&self, row: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.get(row)?.map(Bytes::from))
    }

    /// Like [`ValueLog::resolve`], for the `stored` contents of a `row` of this view.
    fn resolve<'a>(&self, row: &[u8], stored: &'a [u8]) -> Result<Cow<'a, [u8]>> {
        self.value_log().resolve(row, stored)
    }

    /// Returns whether a read has met a corrupt value that no repair will bring back, because its row has changed
    /// since the view was taken. Only a newer view gets past that row.
    fn is_spoiled(&self) -> bool {
        false
    }

    /// Visits rows like [`State::scan`]. The visitor runs without any lock held.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()>;

    /// Like [`View::scan`], but fails rather than wait for the disk, sort many new rows, or pass more than
    /// [`MAX_SKIPPED_TOMBSTONES`] deleted ones in one layer. A failure says nothing about the store: the caller
    /// repeats the scan where it may take long.
    fn scan_briefly(&self, _from: &[u8], _to: &[u8], _visit: &mut Visitor<'_>) -> Result<()> {
        Err(not_brief())
    }

    /// Like [`View::scan`], for a range that ends at a *guard*: a row that is written no later than any row of the
    /// range, and exists for as long as they do. While the guard is only in the write buffer, so is the range.
    fn scan_guarded(&self, from: &[u8], guard: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.scan(from, guard, visit)
    }

    /// Returns the keys of up to `limit` rows with `from <= row < to`.
    fn scan_keys(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Vec<u8>>> {
        collect_keys(|visit| self.scan(from, to, visit), limit)
    }

    /// Reads a record or chunk like [`State::record_at`].
    fn record_at(&self, row: &[u8]) -> Result<Option<Record>> {
        let Some(found) = self.get(row)? else { return Ok(None) };
        let record = Record::decode(found)?;
        if !record.meta.indirect {
            return Ok(Some(record));
        }
        Record::decode_unverified(self.resolve(row, record.row())?.into_owned()).map(Some)
    }

    /// The value log. It stays pinned for the lifetime of the view, unless the view came from
    /// [`State::unpinned_view`].
    fn value_log(&self) -> &Arc<ValueLog>;
}

/// Builds a new generation while the current one stays live. The builder may be moved to another thread.
/// Dropping it deletes the new generation unless [`GenerationBuilder::persist`] was called. Its methods return the
/// same errors as the methods of [`State`].
pub trait GenerationBuilder: Send {
    /// Adds rows without fsync. Deletions are not supported. Memory use is bounded by a few batches.
    fn write(&mut self, batch: &WriteBatch) -> Result<()>;

    /// Makes all rows durable in tables and syncs the generation's directory. No writes may follow. This may
    /// take seconds, so never call it on the replica's thread.
    fn finish(&mut self) -> Result<()>;

    /// Disables deletion on drop and returns the generation number, which the caller writes to the log to
    /// make the generation live. If that write fails, only the next startup can tell whether it took effect,
    /// so the generation has to be kept either way.
    fn persist(&mut self) -> u32;
}

/// Manages the generations of a state. The log records which one is live (see [`super::generation`]).
pub trait Generations: Send {
    /// A generation under construction.
    type Builder: GenerationBuilder + 'static;

    fn live(&self) -> Arc<dyn State>;

    /// Starts building an empty generation. Several builders may exist at the same time.
    fn begin(&mut self) -> Result<Self::Builder>;

    /// Switches to a finished generation that the log already records as live, and returns it. The old one is
    /// deleted in the background once its last reader is gone.
    fn activate(&mut self, builder: Self::Builder) -> Arc<dyn State>;
}
