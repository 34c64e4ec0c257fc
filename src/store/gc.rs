//! The space of values that are gone comes back: files of which no row names anything are removed, and where more than about half of
//! all bytes are dead, what is left in the deadest files is written anew.
//!
//! No number has to be exact, and a crash anywhere does no harm: a row names the old place until it names the new one, which is
//! synced by then; and a file goes only once tables hold rows of which none names it.

use super::state::{Batch, State};
use super::value_log::ValuePointer;
use super::{keys, record};
use crate::error::{Error, ErrorCode, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

/// So much may be dead however little there is.
pub const GARBAGE_ALLOWANCE: u64 = 64 << 20;
/// Rows are changed so many at a time.
const TOGETHER: usize = 1000;
/// Or after so many bytes of their values.
const PIECE: usize = 4 << 20;
/// What a row takes in memory besides its key and value, in bytes.
const ROW: usize = 96;
/// Rows of so many bytes are held in memory, to read their values in the order of the disk.
const ROWS: usize = 8 << 20;
/// So many values are asked of the disk before the first of them is read.
const AHEAD: usize = 8;
/// So many bytes are written anew before it is looked again.
const ROUND: u64 = 128 << 20;

/// A value that was written anew.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relocation {
    /// Its row.
    pub row: Vec<u8>,
    from: ValuePointer,
    to: ValuePointer,
}

/// Gives a row with its value as another member has it.
pub type FetchFn<'a> = dyn FnMut(&[u8], &[u8]) -> Result<Vec<u8>> + 'a;

/// Writes the values of damaged rows anew, as `give` has them: row by row and with the value, of another member. Errors: those of the
/// disk, and of `relocate`. What `give` does not give is noted.
pub fn repair(state: &dyn State, relocate: &mut RelocateFn<'_>, give: &mut FetchFn<'_>) -> Result<usize> {
    let (values, mut relocations) = (state.value_log(), Vec::new());
    let mut writer = values.writer();
    for row in values.rows_to_repair().into_iter().take(TOGETHER) {
        let (_pin, own) = (values.pin(), state.get(&row)?);
        let still = own.as_ref().filter(|own| values.resolve(&row, own).is_err());
        let Some((own, (from, ..))) = still.and_then(|own| Some((own, record::decode_pointer(own)?))) else {
            // It was replaced, removed, or mended for whoever noted it before.
            values.finish_repair(&row, None);
            continue;
        };
        let given = give(&row, own).and_then(|given| {
            if record::is_same_record(own, &given) {
                Ok(given)
            } else {
                Err(Error::new(ErrorCode::Conflict, "the other members have another value"))
            }
        });
        match given {
            Ok(given) => match record::decode_pointer(&writer.separate(&row, &given)?) {
                Some((to, ..)) => relocations.push(Relocation { row, from, to }),
                None => values.finish_repair(&row, None),
            },
            Err(error) => values.finish_repair(&row, Some(error.detail().to_owned())),
        }
    }
    let rows: Vec<Vec<u8>> = relocations.iter().map(|change| change.row.clone()).collect();
    if !rows.is_empty() {
        writer.sync()?;
        // Until rows name the new file a sweep would take it for dead.
        let relocated = relocate(relocations);
        writer.commit();
        relocated?;
        rows.iter().for_each(|row| values.finish_repair(row, None));
    }
    Ok(rows.len())
}

/// Changes rows that still name the old place. Called on the thread that changes rows, which it may wait for.
pub type RelocateFn<'a> = dyn FnMut(Vec<Relocation>) -> Result<()> + 'a;

/// What is known when space is looked for.
#[derive(Debug, Clone, Copy)]
pub struct GcOptions {
    /// The first segment that the log needs.
    pub first_segment: u32,
    /// [`super::values::Values::installs`] at a moment when the state was the live one.
    pub install_count: u64,
    /// So many bytes may be dead however little there is.
    pub garbage_allowance: u64,
    /// Much was removed: all rows are looked at, which else happens only if it is worth while.
    pub force_scan: bool,
    /// The disk is nearly full: less may be dead.
    pub low_disk_space: bool,
    /// The maximum number of bytes to copy, so that collecting garbage does not fill the disk.
    pub copy_budget: u64,
}

/// Gives space back, until `stopped`. False if there was none to give. Errors: those of the disk, and of `relocate`.
pub fn collect(
    state: &dyn State,
    GcOptions {
        first_segment,
        install_count: installs,
        garbage_allowance: slack,
        force_scan: mut removed,
        low_disk_space: tight,
        mut copy_budget,
    }: GcOptions,
    relocate: &mut RelocateFn<'_>,
    stopped: &dyn Fn() -> bool,
) -> Result<bool> {
    let allowed = |alive: u64| slack + if tight { alive / 5 } else { alive / 10 * 9 };
    let mut given = false;
    loop {
        let values = state.value_log();
        let mut files = values.gc_candidates(first_segment, installs)?;
        let unnamed = values.unreferenced_segments(&files);
        if !unnamed.is_empty() {
            files.retain(|file, _| !unnamed.contains(file));
            values.retire(unnamed);
        }
        // Short values stand in their rows: then no file may hold any that lives.
        let (all, (looked, left)) = (files.values().sum::<u64>(), values.last_gc_scan());
        // At worst all that was written since is dead by now. A look that finds nothing is not repeated for a while.
        let next =
            (left + allowed(left)).clamp(looked + looked / 16, looked + looked / 4).max(looked + slack);
        let looks = std::mem::take(&mut removed) || all > next;
        if files.is_empty() || !looks {
            return Ok(given);
        }
        let used = used(state, stopped)?;
        if stopped() {
            return Ok(given);
        }
        let dead: Vec<u32> = files.keys().copied().filter(|file| !used.contains_key(file)).collect();
        if !dead.is_empty() {
            // Tables may still hold rows that name them.
            state.flush()?;
            files.retain(|file, _| used.contains_key(file));
            values.retire(dead);
            given = true;
        }
        let left = |file: &u32| used.get(file).copied().unwrap_or_default();
        let (all, alive) = (files.values().sum::<u64>(), files.keys().map(left).sum::<u64>());
        values.record_gc_scan(all, alive);
        if all <= alive + allowed(alive) {
            return Ok(given);
        }
        let mut deadest: Vec<(u64, u32)> =
            files.iter().map(|(file, length)| (left(file) * 1000 / length.max(&1), *file)).collect();
        deadest.sort_unstable();
        let (mut bytes, mut chosen) = (0, BTreeSet::new());
        for (_, file) in deadest {
            if bytes >= ROUND || bytes + left(&file) > copy_budget {
                break;
            }
            bytes += left(&file);
            chosen.insert(file);
        }
        copy_budget -= bytes;
        if chosen.is_empty() || !copy(state, &chosen, relocate, stopped)? {
            return Ok(given);
        }
        // The files that were copied are dead now.
        removed = true;
    }
}

/// How many bytes rows name in each file.
fn used(state: &dyn State, stopped: &dyn Fn() -> bool) -> Result<BTreeMap<u32, u64>> {
    let mut used = BTreeMap::new();
    let (from, to) = keys::VALUES;
    state.scan(from, to, &mut |_, value| {
        if let Some((place, _, length)) = record::decode_pointer(value) {
            *used.entry(place.file).or_default() += length as u64;
        }
        if stopped() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok(used)
}

/// Writes the values in `files` anew. False if there was nothing to write.
fn copy(
    state: &dyn State,
    files: &BTreeSet<u32>,
    relocate: &mut RelocateFn<'_>,
    stopped: &dyn Fn() -> bool,
) -> Result<bool> {
    // One that is damaged stays where it is until another member has given it, and keeps its file.
    let (values, mut copied) = (state.value_log(), false);
    let (mut writer, (first, to)) = (values.writer(), keys::VALUES);
    let mut from = first.to_vec();
    loop {
        let (mut found, mut held, mut next, _pin) = (Vec::new(), 0, None, values.pin());
        state.scan(&from, to, &mut |row, value| {
            let place = record::decode_pointer(value).filter(|(place, ..)| files.contains(&place.file));
            if let Some((place, _, length)) = place {
                found.push((place, length, row.to_vec(), value.to_vec()));
                held += ROW + row.len() + value.len();
            }
            if held >= ROWS {
                next = Some([row, &[0]].concat());
            }
            if next.is_some() || stopped() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        // As they lie on the disk: in the order of their keys a slow one would have no time left for writes.
        found.sort_unstable();
        // One after the other they would take the disk ten times as long.
        let mut ahead = found.iter();
        let mut prefetch = |count| {
            ahead.by_ref().take(count).for_each(|(place, length, ..)| values.prefetch(*place, *length));
        };
        prefetch(AHEAD);
        let (mut relocations, mut bytes) = (Vec::new(), 0);
        for (at, (from, length, row, value)) in found.iter().enumerate() {
            if stopped() {
                return Ok(copied);
            }
            prefetch(1);
            match values.resolve(row, value) {
                Ok(whole) => {
                    let to = record::decode_pointer(&writer.separate(row, &whole)?);
                    relocations.extend(to.map(|(to, ..)| Relocation { row: row.clone(), from: *from, to }));
                }
                Err(error)
                    if matches!(error.code(), ErrorCode::Migrating | ErrorCode::ValueUnrecoverable) => {}
                Err(error) => return Err(error),
            }
            bytes += length;
            let is_piece = relocations.len() >= TOGETHER || bytes >= PIECE || at + 1 == found.len();
            if is_piece && !relocations.is_empty() {
                writer.sync()?;
                writer.commit();
                relocate(std::mem::take(&mut relocations))?;
                (copied, bytes) = (true, 0);
            }
        }
        match next {
            Some(next) => from = next,
            None => return Ok(copied),
        }
    }
}

/// What becomes of the rows that still name the old places.
pub fn relocation_batch(state: &dyn State, relocations: &[Relocation]) -> Result<Batch> {
    relocation_batch_with(state, relocations, false)
}

/// As [`relocated`]; `all`, a bug to be planted: also of rows that name something else by now.
pub(super) fn relocation_batch_with(
    state: &dyn State,
    relocations: &[Relocation],
    all: bool,
) -> Result<Batch> {
    let mut batch = Batch::default();
    for Relocation { row, from, to } in relocations {
        let Some(value) = state.get(row)? else { continue };
        if let Some((_, head, length)) =
            record::decode_pointer(&value).filter(|(place, ..)| all || place == from)
        {
            batch.put(row.clone(), record::encode_indirect(&value[..head], *to, length));
        }
    }
    Ok(batch)
}
