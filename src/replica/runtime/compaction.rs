//! Index compaction: returns the space of deleted and overwritten rows to the file system.
//!
//! LevelDB compacts only as a side effect of writes, so an index that is idle, or whose disk is full, would keep
//! its garbage forever. [`run`] compares the size of the live rows with the size of the files, and rewrites the
//! index if they differ enough. It works in slices, which bounds both the temporary disk space and the time it
//! takes to cancel.

use crate::error::Result;
use crate::replica::raft::churn::Tolerance;
use crate::store::keys;
use crate::store::state::{DiskUsage, State};
use std::ops::ControlFlow;

/// The minimum and maximum size of the live rows in a slice, in bytes.
const MIN_SLICE: u64 = 1 << 20;
const MAX_SLICE: u64 = 64 << 20;
/// Checking for cancellation takes a lock that readers also take, so it is done once per this many rows.
const ROWS_PER_CHECK: u64 = 1000;
/// Bytes that a table needs for each row in addition to its key and value.
const ROW_OVERHEAD: u64 = 16;
/// Allowance for the deletion markers that a compaction rewrites before it can drop them.
const TOMBSTONE_BYTES: u64 = 16 << 20;
/// Compaction is postponed while open views pin more garbage than this, because pinned rows would be rewritten
/// instead of dropped.
const MAX_PINNED_BYTES: u64 = 4 << 20;

/// The result of [`run`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompactionResult {
    /// The index is within the tolerance.
    Unneeded {
        /// The estimated size of its live rows.
        live_bytes: u64,
    },
    /// The index has been compacted. If another thread was scanning it, the replaced tables stay on disk until the
    /// first flush after that scan.
    Compacted {
        /// The estimated size of its live rows.
        live_bytes: u64,
    },
    /// Cancelled, or postponed because a backup, snapshot or digest still reads the deleted rows.
    Postponed,
    /// The disk has too little free space to compact safely.
    NoSpace,
}

/// Compacts `state` if it holds more garbage than `tolerance` allows. Blocks, but other threads can read and write
/// concurrently.
///
/// # Errors
/// Returns any error from [`State::scan`], [`State::flush`] or [`State::failure`].
pub fn run(
    state: &dyn State,
    tolerance: Tolerance,
    cancelled: &dyn Fn() -> bool,
) -> Result<CompactionResult> {
    let usable = || state.disk_usage().filter(|usage| usage.pinned <= MAX_PINNED_BYTES && !cancelled());
    let Some(usage) = usable() else { return Ok(CompactionResult::Postponed) };
    if usage.bytes <= tolerance.limit(0) {
        return Ok(CompactionResult::Unneeded { live_bytes: 0 });
    }
    let mut live_bytes = 0;
    let mut next = Some(Vec::new());
    while let Some(from) = next {
        let slice = next_slice(state, &from, MAX_SLICE, cancelled)?;
        if cancelled() {
            return Ok(CompactionResult::Postponed);
        }
        live_bytes += slice.bytes;
        next = slice.end;
    }
    if usage.bytes <= tolerance.limit(live_bytes) {
        return Ok(CompactionResult::Unneeded { live_bytes });
    }
    // LevelDB merges an upper level a few tables at a time, and skips the deepest tables that lie between two
    // such steps. The first pass empties the upper levels, so the second one skips nothing.
    for _ in 0..2 {
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            let Some(usage) = usable() else { return Ok(CompactionResult::Postponed) };
            let Some(limit) = slice_limit(usage, live_bytes) else { return Ok(CompactionResult::NoSpace) };
            if from.is_empty() {
                // LevelDB may write a memtable directly to a level that the same compaction then skips.
                state.flush()?;
            }
            next = next_slice(state, &from, limit, cancelled)?.end;
            if cancelled() {
                return Ok(CompactionResult::Postponed);
            }
            state.compact(&from, next.as_deref().unwrap_or(keys::END));
            state.failure().map_or(Ok(()), Err)?;
        }
        if state
            .disk_usage()
            .is_none_or(|usage| usage.bytes <= tolerance.max(Tolerance::Low).limit(live_bytes))
        {
            break;
        }
    }
    Ok(CompactionResult::Compacted { live_bytes })
}

/// Returns the size of the largest slice that can be compacted in the free space, or `None` if none can. A
/// compaction writes its output before it removes its input, but the output holds only live rows and deletion
/// markers.
fn slice_limit(usage: DiskUsage, live_bytes: u64) -> Option<u64> {
    let overhead = usage.compaction_overhead.min(live_bytes + TOMBSTONE_BYTES).min(usage.bytes);
    let limit = usage.free.checked_sub(overhead)? / 2;
    (limit >= MIN_SLICE).then_some(limit.min(MAX_SLICE))
}

/// A range of consecutive live rows.
struct Slice {
    /// The estimated size of the rows in LevelDB's tables.
    bytes: u64,
    /// The first row after the range, if there is one.
    end: Option<Vec<u8>>,
}

/// Scans about `limit` bytes of rows, starting at `from`.
fn next_slice(state: &dyn State, from: &[u8], limit: u64, cancelled: &dyn Fn() -> bool) -> Result<Slice> {
    let mut slice = Slice { bytes: 0, end: None };
    let mut rows = 0;
    let mut previous = Vec::new();
    state.scan(from, keys::END, &mut |row, value| {
        rows += 1;
        if slice.bytes >= limit || (rows % ROWS_PER_CHECK == 0 && cancelled()) {
            slice.end = Some(row.to_vec());
            return ControlFlow::Break(());
        }
        // Tables omit the prefix that a key shares with the previous one, except at restart points.
        let shared = row.iter().zip(&previous).take_while(|(one, other)| one == other).count();
        slice.bytes += (row.len() - shared + shared / 4 + value.len()) as u64 + ROW_OVERHEAD;
        row.clone_into(&mut previous);
        ControlFlow::Continue(())
    })?;
    Ok(slice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_shrink_with_the_free_space() {
        let limit = |free: u64, live: u64| {
            let usage =
                DiskUsage { bytes: 1 << 30, free: free << 20, compaction_overhead: 60 << 20, pinned: 0 };
            slice_limit(usage, live << 20).map(|bytes| bytes >> 20)
        };
        assert_eq!([limit(1024, 500), limit(70, 500), limit(60, 500)], [Some(64), Some(5), None]);
        assert_eq!([limit(20, 0), limit(10, 0)], [Some(2), None], "no live rows: little space is needed");
    }
}
