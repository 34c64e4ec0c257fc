//! Garbage collection of the value log.
//!
//! The collector scans the index to count the live bytes in each file and deletes files that have none. If the
//! remaining garbage exceeds 70% of the live bytes, it *relocates* the live values of the sparsest files to a
//! [sorted run](super::runs), so that the sparse files can be deleted too.
//!
//! It also relocates the values of segments that the write buffer has left unsorted, because it had too few
//! of them at a time.
//!
//! The byte counts are only heuristics, and a crash is safe at any point: a row keeps its old pointer until the
//! new copy is synced, and a file is deleted only after the updates that removed all references to it have been
//! flushed.

use super::record::{self, ValuePointer, is_segment};
use super::runs::{MAX_SMALL_VALUE, MAX_TRACKED_VALUES, MIN_SHARED_SIZE, RunWriter, SORT_BYTES, StoredValue};
use super::state::{State, WriteBatch, scan_kinds};
use super::value_log::{GcScan, ValueLog};
use crate::error::Result;
use crate::system::scale_to_memory;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

/// Amount of garbage that is tolerated regardless of the amount of live data, in bytes.
pub const GARBAGE_ALLOWANCE: u64 = 64 << 20;
/// Maximum number of rows relocated in one batch.
pub(super) const MAX_BATCH_ROWS: usize = 1000;
/// Estimated memory overhead of a buffered row, in bytes.
const ROW_OVERHEAD: usize = 96;
/// Maximum total size, in bytes, of the rows that are buffered in order to read their values in disk order.
const MAX_BUFFERED_BYTES: usize = 8 << 20;
/// Each round relocates 1/N of the live bytes, and scans the index twice. A scan takes longer on a larger
/// data set, so rounds have no maximum size.
const ROUNDS_PER_DATA_SET: u64 = 16;
/// The minimum number of bytes that a round relocates.
const MIN_ROUND_BYTES: u64 = 128 << 20;
/// Segments are looked at for sorting whenever they have grown by 1/N of the live bytes.
const UNSORTED_DIVISOR: u64 = 32;

/// The values of one file that rows refer to.
#[derive(Debug, Clone, Copy, Default)]
struct LiveValues {
    count: u64,
    bytes: u64,
}

/// A value that has been copied to a new location, and whose row has yet to be updated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relocation {
    /// The key of the row that points to the value.
    pub row: Vec<u8>,
    pub(super) from: ValuePointer,
    pub(super) to: ValuePointer,
}

/// Applies relocations to the rows that still hold the old pointer. The update must run on the thread that
/// writes rows, so the callback may block waiting for that thread.
pub type RelocateFn<'a> = dyn FnMut(Vec<Relocation>) -> Result<()> + 'a;

/// The inputs of one garbage collection run.
#[derive(Debug, Clone, Copy)]
pub struct GcOptions {
    /// The oldest segment that the Raft log still needs.
    pub first_segment: u32,
    /// The value of [`super::value_log::ValueLog::install_count`], read while the `State` being collected was
    /// still the current one.
    pub install_count: u64,
    /// Amount of garbage that is tolerated regardless of the amount of live data, in bytes.
    pub garbage_allowance: u64,
    /// Scan the index even if the value log has grown little, for example after a bulk delete.
    pub force_scan: bool,
    /// The disk is nearly full, so tolerate less garbage.
    pub low_disk_space: bool,
    /// The maximum number of bytes to copy, so that collecting garbage does not fill the disk.
    pub copy_budget: u64,
}

/// Returns how many bytes of garbage may stay beside `live` bytes.
fn allowed_garbage(live: u64, allowance: u64, low_disk_space: bool) -> u64 {
    allowance + if low_disk_space { live / 5 } else { live / 10 * 7 }
}

/// Returns whether the last scan has left more garbage than a smaller `allowance` permits.
pub fn has_left_too_much(values: &ValueLog, allowance: u64) -> bool {
    let GcScan { total, live, .. } = values.last_gc_scan();
    total > live + allowed_garbage(live, allowance, false)
}

/// Collects garbage until little is left or `stopped` returns `true`. Returns whether an index scan found
/// files to delete.
///
/// # Errors
///
/// Storage errors and errors from `relocate`.
pub fn collect(
    state: &dyn State,
    GcOptions {
        first_segment,
        install_count,
        garbage_allowance,
        mut force_scan,
        low_disk_space,
        mut copy_budget,
    }: GcOptions,
    relocate: &mut RelocateFn<'_>,
    stopped: &dyn Fn() -> bool,
) -> Result<bool> {
    let allowed_garbage = |live: u64| allowed_garbage(live, garbage_allowance, low_disk_space);
    let mut reclaimed = false;
    loop {
        let values = state.value_log();
        values.retire_unreferenced(first_segment);
        let mut files = values.gc_candidates(first_segment, install_count)?;
        values.delete_unpinned(stopped);
        // Small values are stored inline, so even recently written files may contain nothing live.
        let total = files.values().sum::<u64>();
        let last = values.last_gc_scan();
        // Assume that everything written since the last scan is garbage, but require some growth so that a scan
        // that found no garbage is not repeated immediately.
        let scan_threshold = (last.live + allowed_garbage(last.live))
            .clamp(last.total + last.total / 16, last.total + last.total / 4)
            .max(last.total + garbage_allowance);
        let sort_threshold = last.in_segments + garbage_allowance.max(last.live / UNSORTED_DIVISOR);
        let should_scan = std::mem::take(&mut force_scan)
            || total > scan_threshold
            || size_of_segments(&files) > sort_threshold;
        if files.is_empty() || !should_scan {
            return Ok(reclaimed);
        }
        let used = live_values_by_file(state, stopped)?;
        if stopped() {
            return Ok(reclaimed);
        }
        let dead: Vec<u32> = files.keys().copied().filter(|file| !used.contains_key(file)).collect();
        if !dead.is_empty() {
            // Tables may still reference these files, and a crash would bring those rows back.
            state.flush()?;
            files.retain(|file, _| used.contains_key(file));
            values.retire(dead);
            values.delete_unpinned(stopped);
            reclaimed = true;
        }
        // Shared values may have been counted more than once.
        let live_in = |file: &u32| used.get(file).map_or(0, |values| values.bytes).min(files[file]);
        let total = files.values().sum::<u64>();
        let live = files.keys().map(live_in).sum::<u64>();
        values.record_gc_scan(GcScan { total, live, in_segments: size_of_segments(&files) });

        // Choose the files that are worth copying, the most urgent first.
        let mut candidates: Vec<u32> = files.keys().copied().collect();
        if total > live + allowed_garbage(live) {
            candidates.retain(|file| live_in(file) < files[file]);
            candidates.sort_by_key(|file| live_in(file) * 1000 / files[file]);
        } else {
            let has_small_values = |file: &u32| used[file].bytes / used[file].count <= MAX_SMALL_VALUE as u64;
            candidates.retain(|file| is_segment(*file) && has_small_values(file));
            let unsorted = candidates.iter().map(live_in).sum::<u64>();
            if low_disk_space || unsorted < garbage_allowance.max(live / UNSORTED_DIVISOR) / 2 {
                return Ok(reclaimed);
            }
        }
        // Space is freed only at the end of a round, so a large round must not take much of the remaining space.
        let round_bytes = (live / ROUNDS_PER_DATA_SET).min(copy_budget / 4).max(MIN_ROUND_BYTES);
        let mut bytes = 0;
        let mut chosen = BTreeSet::new();
        for file in candidates {
            if bytes >= round_bytes || bytes + live_in(&file) > copy_budget {
                break;
            }
            bytes += live_in(&file);
            chosen.insert(file);
        }
        let copied = relocate_files(state, &chosen, copy_budget, relocate, stopped)?;
        if copied == 0 {
            return Ok(reclaimed);
        }
        copy_budget = copy_budget.saturating_sub(copied);
        // Scan again to delete the files that were just emptied.
        force_scan = true;
    }
}

/// Adds up the sizes of those `files` that are segments.
fn size_of_segments(files: &BTreeMap<u32, u64>) -> u64 {
    files.iter().filter(|(file, _)| is_segment(**file)).map(|(_, size)| size).sum()
}

/// Counts the values that rows reference in each file.
fn live_values_by_file(state: &dyn State, stopped: &dyn Fn() -> bool) -> Result<BTreeMap<u32, LiveValues>> {
    let mut by_file = BTreeMap::<u32, LiveValues>::new();
    let mut seen = BTreeSet::new();
    // One view must cover all kinds of rows: a pointer can be copied to a row that the scan has already passed.
    scan_kinds(&*state.view()?, |kind| kind.holds_value, &[], &mut |_, value| {
        if let Some((pointer, _, length)) = record::decode_pointer(value)
            && !seen.contains(&pointer)
        {
            let values = by_file.entry(pointer.file).or_default();
            values.count += 1;
            values.bytes += length as u64;
            if length >= MIN_SHARED_SIZE && seen.len() < MAX_TRACKED_VALUES {
                seen.insert(pointer);
            }
        }
        if stopped() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok(by_file)
}

/// Relocates the live values in `files`, until that has written `budget` bytes. Returns how many it has written.
fn relocate_files(
    state: &dyn State,
    files: &BTreeSet<u32>,
    budget: u64,
    relocate: &mut RelocateFn<'_>,
    stopped: &dyn Fn() -> bool,
) -> Result<u64> {
    let values = state.value_log();
    let sort_bytes = scale_to_memory(SORT_BYTES);
    let mut run = RunWriter::new(values, sort_bytes);
    let mut next = if files.is_empty() { None } else { Some(Vec::new()) };
    while let Some(from) = next.take()
        && run.written_bytes() <= budget
    {
        // Find the next rows that point into the files.
        let mut rows = Vec::new();
        let mut found = Vec::new();
        let mut row_bytes = 0;
        let mut value_bytes = 0;
        let _pin = values.pin();
        scan_kinds(&*state.view()?, |kind| kind.holds_value, &from, &mut |row, contents| {
            if let Some(value) = StoredValue::of(row, contents)
                && files.contains(&value.pointer.file)
            {
                rows.push(row.to_vec());
                found.push(value);
                row_bytes += ROW_OVERHEAD + row.len();
                value_bytes += value.length as usize;
            }
            if row_bytes >= MAX_BUFFERED_BYTES || value_bytes >= sort_bytes {
                next = Some([row, &[0]].concat());
            }
            if next.is_some() || stopped() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;

        // Copy their values.
        let copies = run.append(&found, stopped)?;
        if stopped() {
            break;
        }
        run.files.sync()?;
        run.files.commit();

        // Make the rows point to the copies.
        let mut relocations = Vec::new();
        for ((row, value), copy) in rows.into_iter().zip(found).zip(copies) {
            match copy {
                Some(to) => relocations.push(Relocation { row, from: value.pointer, to }),
                // Reading a corrupt value queues its repair. Until then, it keeps its file alive.
                None => drop(state.record_at(&row)),
            }
        }
        for batch in relocations.chunks(MAX_BATCH_ROWS) {
            relocate(batch.to_vec())?;
        }
    }
    Ok(run.written_bytes())
}

/// Builds the batch that applies `relocations`, skipping rows that have changed in the meantime.
pub fn relocation_batch(state: &dyn State, relocations: &[Relocation]) -> Result<WriteBatch> {
    let mut batch = WriteBatch::default();
    for Relocation { row, from, to } in relocations {
        let Some(value) = state.get(row)? else { continue };
        if let Some((_, header_length, length)) =
            record::decode_pointer(&value).filter(|(pointer, ..)| pointer == from)
        {
            batch.put(row.clone(), record::encode_indirect(&value[..header_length], *to, length));
        }
    }
    Ok(batch)
}
