//! Replaces corrupt values with copies from other replicas.
//!
//! A read that meets a corrupt value queues its row, and waits. One bad stretch of a disk damages hundreds of values,
//! and in a [sorted run](super::runs) they are the next ones that a backup or a copy reads. So once a value of a file
//! has been repaired, a *search* reads all other values of that file. It goes once around the index, starting at that
//! row, and so stays ahead of such a reader.

use super::gc::{MAX_BATCH_ROWS, RelocateFn, Relocation};
use super::record::{self, ValuePointer};
use super::state::{State, scan_kinds};
use crate::error::{Error, ErrorCode, Result};
use crate::parallel::parallel_map;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// How many values are fetched at a time.
const CONCURRENT_FETCHES: usize = 16;
/// A search examines this many rows before it lets the queued rows be repaired.
const SEARCH_STEP_ROWS: usize = 20_000;

/// Fetches the record of a row from another replica, with its value inline.
pub type FetchFn<'a> = dyn Fn(&[u8]) -> Result<Vec<u8>> + Sync + 'a;

/// A row whose value is corrupt.
struct Damage {
    row: Vec<u8>,
    record: Vec<u8>,
    pointer: ValuePointer,
}

/// Repairs the queued values and their neighbors, until none is left or `stopped` returns `true`. A value that `fetch`
/// cannot supply is marked unrecoverable.
///
/// # Errors
///
/// Storage errors and errors from `relocate`.
pub fn run(
    state: &dyn State,
    relocate: &mut RelocateFn<'_>,
    fetch: &FetchFn<'_>,
    stopped: &dyn Fn() -> bool,
) -> Result<()> {
    let mut damaged_files = BTreeSet::new();
    let mut search = None;
    while !stopped() {
        let mut queued = state.value_log().rows_to_repair();
        if queued.is_empty() && search.is_none() {
            break;
        }
        queued.truncate(MAX_BATCH_ROWS);
        for Relocation { row, from, .. } in repair_rows(state, queued, relocate, fetch)? {
            if damaged_files.insert(from.file) {
                search = Some(Search { next: row.clone(), end: row, has_wrapped: false });
            }
        }
        if let Some(current) = search {
            search = current.step(state, &damaged_files)?;
        }
    }
    Ok(())
}

/// Takes `rows` off the queue, and returns the values that were rewritten.
fn repair_rows(
    state: &dyn State,
    rows: Vec<Vec<u8>>,
    relocate: &mut RelocateFn<'_>,
    fetch: &FetchFn<'_>,
) -> Result<Vec<Relocation>> {
    let values = state.value_log();
    let mut damaged = Vec::new();
    for row in rows {
        let _pin = values.pin();
        let record = state.get(&row)?.filter(|record| values.resolve(&row, record).is_err());
        match record.as_deref().and_then(record::decode_pointer).zip(record) {
            Some(((pointer, ..), record)) => damaged.push(Damage { row, record, pointer }),
            // The row was overwritten, deleted or repaired after it was queued.
            None => values.finish_repair(&row, None),
        }
    }

    // Write the copies to a new file.
    let mut writer = values.writer();
    let mut relocations = Vec::new();
    for some in damaged.chunks(CONCURRENT_FETCHES) {
        let copies = parallel_map(some, |damage| fetch_copy(damage, fetch));
        for (Damage { row, pointer, .. }, copy) in some.iter().zip(copies) {
            match copy {
                Ok(copy) => match record::decode_pointer(&writer.separate(row, &copy)?) {
                    Some((to, ..)) => relocations.push(Relocation { row: row.clone(), from: *pointer, to }),
                    None => values.finish_repair(row, None),
                },
                Err(error) => values.finish_repair(row, Some(error.detail().to_owned())),
            }
        }
    }
    if relocations.is_empty() {
        return Ok(relocations);
    }
    writer.sync()?;

    // Commit only after the rows point to the new file, or a concurrent GC would consider it garbage.
    let relocated = relocate(relocations.clone());
    writer.commit();
    relocated?;
    for relocation in &relocations {
        values.finish_repair(&relocation.row, None);
    }
    Ok(relocations)
}

fn fetch_copy(damage: &Damage, fetch: &FetchFn<'_>) -> Result<Vec<u8>> {
    let copy = fetch(&damage.row)?;
    if !record::is_same_record(&damage.record, &copy) {
        return Err(Error::new(ErrorCode::Conflict, "the other replicas have a different value"));
    }
    Ok(copy)
}

/// A lap over the index, from the row `end` to the last one, and from the first one to `end`.
struct Search {
    next: Vec<u8>,
    end: Vec<u8>,
    has_wrapped: bool,
}

impl Search {
    /// Reads the next values that are in `files`, which queues those that are corrupt. Returns the rest of the lap.
    fn step(self, state: &dyn State, files: &BTreeSet<u32>) -> Result<Option<Search>> {
        let view = state.view()?;
        let mut examined = 0;
        let mut read = 0;
        let mut next = None;
        scan_kinds(&*view, |kind| kind.holds_value, &self.next, &mut |row, record| {
            if self.has_wrapped && row >= &self.end[..] {
                return ControlFlow::Break(());
            }
            if examined == SEARCH_STEP_ROWS || read == MAX_BATCH_ROWS {
                next = Some(row.to_vec());
                return ControlFlow::Break(());
            }
            examined += 1;
            if record::decode_pointer(record).is_some_and(|(pointer, ..)| files.contains(&pointer.file)) {
                read += 1;
                let _ = view.value_log().resolve(row, record);
            }
            ControlFlow::Continue(())
        })?;
        Ok(match next {
            Some(next) => Some(Search { next, ..self }),
            None if self.has_wrapped => None,
            None => Some(Search { next: Vec::new(), has_wrapped: true, ..self }),
        })
    }
}
