//! Reads the rows that the source sends.
//!
//! The table of row kinds defines which rows migrate. The target derives the others, such as the expiry index.

use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::Counters;
use crate::kv::model::migrations::{Outgoing, TransferPosition};
use crate::replica::raft::snapshot::resolve_row;
use crate::store::keys;
use crate::store::state::{View, scan_ranges, try_scan};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// Target size of a [`TransferChunk`] in bytes. The last row may push a chunk over this size.
pub const CHUNK_BYTES: usize = 512 << 10;
/// Maximum number of rows examined for one chunk, whether or not they migrate.
const MAX_EXAMINED_ROWS: usize = 20_000;
/// Maximum number of changed rows in one chunk. They are not in key order, so each can cost a disk read in both groups.
const MAX_CHANGED_ROWS: usize = 1000;
/// Approximate overhead of a row in bytes, in addition to its key and value.
const ROW_OVERHEAD: usize = 16;

/// The state of one row at the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigratedRow {
    /// The row key.
    #[serde(with = "serde_bytes")]
    pub row: Vec<u8>,
    /// The encoded row with its value inline, or `None` if it has been deleted.
    pub value: Option<Blob>,
}

impl MigratedRow {
    pub(super) fn size(&self) -> usize {
        self.row.len() + self.value.as_ref().map_or(0, |value| value.len()) + ROW_OVERHEAD
    }
}

/// The rows of one [`Import`](super::steps::Import).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferChunk {
    pub rows: Vec<MigratedRow>,
    /// Where the next chunk starts.
    pub next: TransferPosition,
    /// The approximate size of `rows`.
    pub bytes: usize,
    /// The group clock in the view that the rows were read from.
    pub clock: u64,
    /// The index of the last log entry that the view includes.
    pub index: u64,
}

impl TransferChunk {
    fn push(&mut self, view: &dyn View, row: &[u8], stored: Option<&[u8]>) -> Result<()> {
        let value = stored.map(|stored| resolve_row(view, row, stored)).transpose()?;
        let migrated = MigratedRow { row: row.to_vec(), value: value.map(|value| value.into_owned().into()) };
        self.bytes += migrated.size();
        self.rows.push(migrated);
        Ok(())
    }

    fn read_copy(&mut self, view: &dyn View, out: &Outgoing, after: &[u8], limit: usize) -> Result<()> {
        self.next = TransferPosition::Changes(out.first);
        let from = resume_after(after);
        let mut examined = 0;
        let visit = |row: &[u8], value: &[u8]| {
            // Every session is copied, whatever its last request touched: an earlier request for these slots may
            // still be in flight, and the target must not mistake it for a new one.
            if keys::slot_of(row).is_none_or(|slot| out.slots.contains(slot)) {
                self.push(view, row, Some(value))?;
            }
            examined += 1;
            if self.bytes < limit && examined < MAX_EXAMINED_ROWS {
                return Ok(ControlFlow::Continue(()));
            }
            self.next = TransferPosition::Copy(row.to_vec());
            Ok(ControlFlow::Break(()))
        };
        let ranges = keys::slot_ranges(|kind| kind.migrates, &out.slots);
        try_scan(|visit| scan_ranges(view, &ranges, &from, visit), visit)
    }

    fn read_changes(&mut self, view: &dyn View, first: u64, limit: usize) -> Result<()> {
        let mut next = first;
        let mut seen = BTreeSet::new();
        let visit = |entry: &[u8], row: &[u8]| {
            if keys::decode_outbox(entry) != Some(next) {
                let detail = format!("change {next} is missing from the migration outbox");
                return Err(Error::new(ErrorCode::Conflict, detail));
            }
            next += 1;
            if seen.insert(row.to_vec()) {
                self.push(view, row, view.get(row)?.as_deref())?;
            }
            let is_full = self.bytes >= limit || seen.len() >= MAX_CHANGED_ROWS;
            Ok(if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        };
        try_scan(|visit| view.scan(&keys::outbox(first), &keys::outbox(u64::MAX), visit), visit)?;
        self.next = TransferPosition::Changes(next);
        Ok(())
    }
}

/// Reads about `limit` bytes of migration `out`, starting at `at`. Each chunk may come from a newer view.
///
/// # Errors
///
/// Returns [`ErrorCode::Conflict`] if a change is missing from the outbox. Also fails if a value is corrupt.
pub fn read_chunk(
    view: &dyn View,
    out: &Outgoing,
    at: &TransferPosition,
    limit: usize,
) -> Result<TransferChunk> {
    let missing = || Error::new(ErrorCode::Corrupt, "the migration source has no counters row");
    let Counters { clock, index, .. } =
        Counters::decode(&view.get(&keys::COUNTERS_ROW)?.ok_or_else(missing)?)?;
    let mut chunk = TransferChunk { rows: Vec::new(), next: at.clone(), bytes: 0, clock, index };
    match at {
        TransferPosition::Copy(after) => chunk.read_copy(view, out, after, limit)?,
        TransferPosition::Changes(first) => chunk.read_changes(view, *first, limit)?,
    }
    Ok(chunk)
}

/// Returns the smallest row key that is greater than `cursor`.
pub(super) fn resume_after(cursor: &[u8]) -> Vec<u8> {
    [cursor, &[0]].concat()
}
