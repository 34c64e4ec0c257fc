//! Decides which values a drain copies into a [sorted run](crate::store::runs), and copies them.
//!
//! A table's *own* values are those that came with its own log entries. Any other pointer in the table is
//! *inherited*: `COPY`, `RENAME` and `EXPIRE` take a pointer from one row and write it to another. The log
//! only grows, so the two are told apart by a *floor*, which is the location after the last value of any
//! earlier table.
//!
//! Only own values are copied. Suppose that a drain also copied the inherited value of row `A`, while the
//! replica thread applies `COPY A B`. That thread has read the old pointer, but has not written `B` yet.
//! Garbage collection then finds no row that points into the old file, and deletes it, with the value of `B`.
//!
//! The same race with an own value is harmless. Its segment belongs to the Raft log until the replica thread
//! learns that the table has been flushed. By then, that thread has written `B`, whose inherited pointer
//! keeps the segment.

use crate::error::Result;
use crate::store::record::{self, ValuePointer, is_segment};
use crate::store::runs::{MAX_SMALL_VALUE, RunWriter, SORT_BYTES, StoredValue};
use crate::store::state::WriteBatch;
use crate::store::value_log::{ValueLog, ValueLogWriter};
use crate::system::scale_to_memory;
use std::sync::Arc;

/// A table's own values may be this many times as large as what is sorted at a time.
const SORTS_PER_RUN: usize = 4;

/// When a drain writes a run. All sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub struct RunLimits {
    /// Larger values are read fast enough in any order.
    pub max_small_value: usize,
    /// A drain copies nothing unless its small values add up to this. Readahead would waste most of a smaller run.
    pub min_bytes: usize,
    /// A table is full once this much of its own values has been written to it.
    pub max_bytes: usize,
}

impl Default for RunLimits {
    fn default() -> RunLimits {
        let min_bytes = 4 << 20;
        let max_bytes = scale_to_memory(SORTS_PER_RUN * SORT_BYTES).max(2 * min_bytes);
        RunLimits { max_small_value: MAX_SMALL_VALUE, min_bytes, max_bytes }
    }
}

/// The own values of one table.
#[derive(Debug, Clone, Copy)]
pub(super) struct OwnValues {
    floor: ValuePointer,
    /// The floor of the next table.
    end: ValuePointer,
    /// Their size, including those that have been overwritten since.
    pub bytes: usize,
}

impl OwnValues {
    pub fn from(floor: ValuePointer) -> OwnValues {
        OwnValues { floor, end: floor, bytes: 0 }
    }

    fn contains(&self, pointer: ValuePointer) -> bool {
        pointer >= self.floor && is_segment(pointer.file)
    }

    /// Accounts for the pointers of `batch`, which is about to be written to the table.
    pub fn add(&mut self, batch: &WriteBatch, values: &ValueLog) {
        for (row, contents) in &batch.changes {
            let Some(value) = contents.as_ref().and_then(|contents| StoredValue::of(row, contents)) else {
                continue;
            };
            if self.contains(value.pointer) {
                self.end = self.end.max(ValuePointer { offset: value.pointer.offset + 1, ..value.pointer });
                self.bytes += value.length as usize;
            } else {
                values.mark_file_referenced(value.pointer.file);
            }
        }
    }

    /// Starts the next table, and returns the values of the previous one.
    pub fn rotate(&mut self) -> OwnValues {
        std::mem::replace(self, OwnValues::from(self.end))
    }

    /// Copies the own values of `batch`, which is sorted, into a synced run if that is worthwhile, and makes
    /// its rows point to the copies. Once `is_urgent` returns `true`, the remaining rows keep their pointers.
    /// Returns the files of the run.
    ///
    /// # Errors
    ///
    /// Any error of the disk. `batch` is then unchanged.
    pub fn copy(
        &self,
        batch: &mut WriteBatch,
        values: &Arc<ValueLog>,
        limits: RunLimits,
        is_urgent: &dyn Fn() -> bool,
    ) -> Result<Option<ValueLogWriter>> {
        if self.bytes < limits.min_bytes.max(1) {
            return Ok(None);
        }

        // Find the rows whose values have survived in the table.
        let mut records = Vec::new();
        let mut own = Vec::new();
        for (row, contents) in &mut batch.changes {
            if let Some(contents) = contents
                && let Some(value) = StoredValue::of(row, contents)
                && self.contains(value.pointer)
            {
                records.push(contents);
                own.push(value);
            }
        }
        let lengths = own.iter().map(|value| value.length as usize);
        let small_bytes: usize = lengths.clone().filter(|length| *length <= limits.max_small_value).sum();
        if small_bytes < limits.min_bytes || lengths.sum::<usize>() as u64 > values.room_for_runs() {
            return Ok(None);
        }

        // The large values go too, so that the segments can be recycled.
        let _pin = values.pin();
        let mut run = RunWriter::new(values, limits.max_bytes / SORTS_PER_RUN);
        let copies = run.append(&own, &|| is_urgent() || values.room_for_runs() == 0)?;
        if run.written_bytes() == 0 {
            return Ok(None);
        }
        run.files.sync()?;
        for (contents, copy) in records.into_iter().zip(copies) {
            if let Some(copy) = copy {
                record::set_pointer(contents, copy);
            }
        }
        Ok(Some(run.files))
    }
}
