//! What goes with a slot when it moves, and how the source reads it.
//!
//! Records, parts of values, uploads and sessions travel. Rows that follow from them (expiries, ages) are made anew.

use super::Counters;
use crate::cluster::slots::slot;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::blob::Blob;
use crate::replica::migrations::{MigratedRow, Outgoing, TransferPosition};
use crate::store::keys;
use crate::store::record;
use crate::store::state::{State, try_scan};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// A chunk ends after so many rows were looked at, whether they travel or not.
const LOOKED_AT: usize = 20_000;
/// What a row costs beside its bytes, about.
const OVERHEAD: usize = 16;

/// Rows on their way.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferChunk {
    /// The rows.
    pub rows: Vec<MigratedRow>,
    /// Where the next ones begin.
    pub next: TransferPosition,
    /// The bytes of rows and values.
    pub bytes: usize,
    /// The group's clock just before they were read.
    pub clock: u64,
}

impl TransferChunk {
    /// Adds a row, whole: a value that does not match its checksum does not travel.
    fn push(&mut self, state: &dyn State, row: &[u8], value: Option<&[u8]>) -> Result<()> {
        let value = value.map(|value| state.value_log().resolve(row, value)).transpose()?;
        if let Some(value) = &value {
            check(row, value)?;
        }
        self.bytes += row.len() + value.as_ref().map_or(0, |value| value.len()) + OVERHEAD;
        let value = value.map(|value| Blob::from(value.into_owned()));
        self.rows.push(MigratedRow { row: row.to_vec(), value });
        Ok(())
    }
}

/// The slot that a row goes with, if it goes with one.
pub(super) fn slot_of(row: &[u8]) -> Option<u16> {
    keys::record_key(row).map(slot).or_else(|| keys::decode_slot(row))
}

/// Reads what the migration `out` sends from `at` on, of about `limit` bytes or one larger row.
///
/// What rows are by now is what is read: what changed since the migration began is in the outbox, and follows the copy. So is what a
/// change names; what changes later has a later number.
///
/// Errors: `Conflict` if a change is not in the outbox; those of a value that no member has whole, and the disk's.
pub fn read_chunk(
    state: &dyn State,
    out: &Outgoing,
    at: &TransferPosition,
    limit: usize,
) -> Result<TransferChunk> {
    let counters = state.get(&keys::COUNTERS_ROW)?;
    let missing = || Error::new(ErrorCode::Corrupt, "the migration source has no counters row");
    let clock = Counters::decode(&counters.ok_or_else(missing)?)?.clock;
    let mut chunk = TransferChunk { rows: Vec::new(), next: at.clone(), bytes: 0, clock };
    let mut looked_at = 0;
    match at {
        TransferPosition::Copy(after) => {
            let (first, to) = keys::MIGRATED_ROWS;
            let from = if after.is_empty() { first.to_vec() } else { [after, &[0][..]].concat() };
            chunk.next = TransferPosition::Changes(out.first);
            let visit = |row: &[u8], value: &[u8]| {
                // A session travels whatever its last request was about: an earlier one about these slots may still come, and must
                // not be taken for new where they are then.
                let of_session = keys::decode_session(row).is_some();
                if of_session || slot_of(row).is_some_and(|slot| out.slots.contains(slot)) {
                    chunk.push(state, row, Some(value))?;
                }
                looked_at += 1;
                let is_full = chunk.bytes >= limit || looked_at >= LOOKED_AT;
                if is_full {
                    chunk.next = TransferPosition::Copy(row.to_vec());
                    return Ok(ControlFlow::Break(()));
                }
                Ok(ControlFlow::Continue(()))
            };
            try_scan(|scan| state.scan(&from, to, scan), visit)?;
        }
        TransferPosition::Changes(first) => {
            let (mut next, mut seen) = (*first, BTreeSet::new());
            let from = keys::outbox(next);
            let visit = |number: &[u8], row: &[u8]| {
                if keys::decode_outbox(number) != Some(next) {
                    return Err(Error::new(
                        ErrorCode::Conflict,
                        format!("change {next} is missing from the migration outbox"),
                    ));
                }
                next += 1;
                if seen.insert(row.to_vec()) {
                    chunk.push(state, row, state.get(row)?.as_deref())?;
                }
                let is_full = chunk.bytes >= limit || seen.len() >= LOOKED_AT;
                Ok(if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            };
            try_scan(|scan| state.scan(&from, &keys::outbox(u64::MAX), scan), visit)?;
            chunk.next = TransferPosition::Changes(next);
        }
    }
    Ok(chunk)
}

/// Compares a value with its checksum, if the row holds one.
pub(in crate::replica) fn check(row: &[u8], value: &[u8]) -> Result<()> {
    if !keys::holds_value(row) {
        return Ok(());
    }
    let (meta, offset) = record::decode_meta(value)?;
    record::verify_checksum(value, &meta, offset)
}
