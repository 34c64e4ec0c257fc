//! Rows that no key refers to any more. The entry that removes the last reference adds a *garbage row*, and cleanup
//! deletes the rows later, a few thousand at a time.

use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::entry::encoding_error;
use crate::kv::model::{Failure, KeyCount};
use crate::kv::tree::TreeId;
use crate::kv::txn::Txn;
use crate::store::keys::{self, Space};
use crate::store::record::CHUNK_SIZE;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// Immediate deletions may grow a transaction to this many bytes.
const MAX_IMMEDIATE_BYTES: u64 = 256 << 10;
/// One cleanup step deletes rows whose keys add up to about this many bytes.
const MAX_CLEANUP_BYTES: u64 = 2 << 20;
/// Deleting this many bytes or elements at once triggers compaction and value-log GC.
const MIN_COMPACTION_BYTES: u64 = 64 << 20;
const MIN_COMPACTION_ELEMENTS: u64 = 1 << 20;
/// A cursor is truncated to this length. Resuming from an earlier key only rescans some tombstones.
const MAX_CURSOR_LEN: usize = 64;
/// A row that has to be looked up costs as much as this many that a scan finds.
pub const ROWS_PER_LOOKUP: u32 = 4;

/// The value of a garbage row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Garbage {
    /// The approximate size of the remaining data in bytes.
    pub bytes: u64,
    /// Whether to reclaim the space as soon as all rows are deleted.
    pub compact: bool,
    pub rows: Dropped,
}

/// The rows that remain to be deleted. The key of the garbage row has their slot and ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dropped {
    /// The chunks that are numbered `next..end`.
    Chunks {
        next: u32,
        end: u32,
        /// The version of the write that removed the last reference to them.
        unreferenced_since: u64,
    },
    /// The rows of a table from the subkey `cursor` on.
    Members { space: Space, cursor: Blob },
    /// These pages of a tree, and all rows below them.
    Subtrees(Vec<u64>),
}

impl Garbage {
    pub fn decode(row: &[u8]) -> Result<Garbage> {
        postcard::from_bytes(row)
            .map_err(|error| Error::new(ErrorCode::Corrupt, "cannot decode a garbage row").cause(error))
    }

    pub fn encode(&self) -> Result<Vec<u8>> {
        postcard::to_vec(self).map_err(encoding_error)
    }

    /// Returns what the row adds to the count of its database. Even a row without data counts.
    pub fn count(&self) -> KeyCount {
        const ROW_BYTES: i64 = 64;
        KeyCount { garbage: ROW_BYTES + self.bytes as i64, ..KeyCount::default() }
    }

    /// Deletes about `allowance` rows, and decreases it accordingly. Returns whether all rows are gone.
    pub fn delete_some(
        &mut self,
        txn: &mut Txn<'_>,
        (slot, id): (u16, u64),
        allowance: &mut u32,
    ) -> Result<bool, Failure> {
        let mut freed = 0;
        let is_done = match &mut self.rows {
            Dropped::Chunks { next, end, .. } => {
                let remaining = end.saturating_sub(*next);
                let count = remaining.min(allowance.div_ceil(ROWS_PER_LOOKUP));
                (*next..*next + count)
                    .try_for_each(|number| txn.delete_row(&keys::chunk(slot, id, number)))?;
                freed = self.bytes / u64::from(remaining.max(1)) * u64::from(count);
                *next += count;
                *allowance = allowance.saturating_sub(count * ROWS_PER_LOOKUP);
                count == remaining
            }
            Dropped::Members { space, cursor } => {
                let mut rows = Vec::new();
                let mut bytes = txn.overlay.pending_bytes();
                let mut next = None;
                txn.scan_table(*space, (slot, id), cursor, &mut |row, value| {
                    let subkey = &row[keys::MEMBER_PREFIX_LEN..];
                    if *allowance == 0 {
                        next = Some(subkey[..subkey.len().min(MAX_CURSOR_LEN)].to_vec().into());
                        return Ok(ControlFlow::Break(()));
                    }
                    bytes += row.len() as u64;
                    let size = space.value_size(value)?;
                    let total = keys::subkey_len(row) + size;
                    freed += total;
                    rows.push((row.to_vec(), size));
                    let cost = 1 + (total / CHUNK_SIZE as u64) as u32;
                    *allowance = if bytes < MAX_CLEANUP_BYTES { allowance.saturating_sub(cost) } else { 0 };
                    Ok(ControlFlow::Continue(()))
                })?;
                let is_done = next.is_none();
                if is_done {
                    rows.push((keys::guard(*space, slot, id), 0));
                }
                for (row, size) in &rows {
                    txn.delete_member(row, *size)?;
                }
                if let Some(next) = next {
                    *cursor = next;
                }
                is_done
            }
            Dropped::Subtrees(stack) => {
                while *allowance > 0
                    && let Some(number) = stack.pop()
                {
                    let (overflow_rows, bytes) =
                        txn.delete_page(TreeId { slot, number: id }, number, stack)?;
                    *allowance = allowance.saturating_sub(ROWS_PER_LOOKUP + overflow_rows);
                    freed += bytes;
                }
                stack.is_empty()
            }
        };
        self.bytes = if is_done { 0 } else { self.bytes.saturating_sub(freed) };
        if is_done && self.compact {
            txn.request_compaction();
        }
        Ok(is_done)
    }
}

impl Txn<'_> {
    /// Adds a garbage row of `slot` to the counts of its group and its database.
    pub fn count_garbage(&mut self, slot: u16, garbage: &Garbage) {
        let counters = self.counters_mut();
        counters.unreferenced += 1;
        counters.unreferenced_bytes += garbage.bytes;
        self.overlay.count_deltas.push((slot, garbage.count()));
    }

    /// Reverses [`Txn::count_garbage`].
    pub fn uncount_garbage(&mut self, slot: u16, garbage: &Garbage) {
        self.counters_mut().remove_unreferenced(1, garbage.bytes);
        self.overlay.count_deltas.push((slot, KeyCount::default() - garbage.count()));
    }

    /// Adds a garbage row for the rows under the given slot and ID.
    pub(in crate::kv::txn) fn add_garbage(
        &mut self,
        (slot, id): (u16, u64),
        garbage: &Garbage,
    ) -> Result<(), Failure> {
        self.count_garbage(slot, garbage);
        // A tree can have many garbage rows, but each page is detached only once.
        let part = match &garbage.rows {
            Dropped::Subtrees(pages) => pages.first().copied().unwrap_or_default(),
            Dropped::Chunks { .. } | Dropped::Members { .. } => 0,
        };
        self.put(&keys::garbage(slot, id, part), &garbage.encode()?)
    }

    /// Deletes the rows that hold this many `elements` of a collection: now if they are few, and otherwise in the
    /// background.
    pub(in crate::kv::txn) fn drop_rows(
        &mut self,
        id: (u16, u64),
        rows: Dropped,
        elements: u64,
        bytes: u64,
    ) -> Result<(), Failure> {
        let compact = bytes >= MIN_COMPACTION_BYTES || elements >= MIN_COMPACTION_ELEMENTS;
        // The keys of a tree's rows are short, but those of a table can make up all of its size.
        let key_bytes = if matches!(rows, Dropped::Members { .. }) { bytes } else { 0 };
        let mut garbage = Garbage { bytes, compact, rows };
        let is_small = elements + bytes / CHUNK_SIZE as u64 <= self.config().max_inline_delete_rows
            && self.overlay.pending_bytes() + key_bytes <= MAX_IMMEDIATE_BYTES;
        if is_small && garbage.delete_some(self, id, &mut { u32::MAX })? {
            return Ok(());
        }
        self.add_garbage(id, &garbage)
    }
}
