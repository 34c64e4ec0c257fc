//! Checks that the rows of a replica match the records that describe them, for `catstore verify`.
//!
//! Only slots that the group owns can be checked, because the rows of a migrating slot arrive and leave in any order.
//! The functions call `proceed` regularly, which can end them with an error.

use super::collection::{Layout, space_of};
use super::reclaim::garbage::{Dropped, Garbage};
use crate::api::VerificationStats;
use crate::api::slots::{SlotTable, slot};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::tree::{self, Page, Reference};
use crate::store::keys::{self, Space};
use crate::store::record::{self, ChunkLayout, Meta, Record};
use crate::store::state::{State, View, scan_kinds, try_scan};
use parking_lot::Mutex;
use std::ops::ControlFlow;

type Proceed<'a> = &'a dyn Fn() -> Result<()>;
/// Lists rows like [`State::scan_keys`].
type ListFn<'a> = dyn Fn(&[u8], &[u8], usize) -> Result<Vec<Vec<u8>>> + 'a;
/// Returns the size of a row with this key and these contents.
type SizeFn<'a> = dyn Fn(&[u8], &[u8]) -> Result<u64> + 'a;

/// Verifies every key of a state that nothing writes to. `on_progress` receives the number of bytes read so far.
///
/// # Errors
///
/// [`ErrorCode::Corrupt`] if the index itself is corrupt.
pub fn verify_state(state: &dyn State, on_progress: &mut dyn FnMut(u64)) -> Result<VerificationStats> {
    let view = state.view()?;
    let stats = Mutex::<VerificationStats>::default();
    let mut bytes_read = 0;
    let slots = state.get(&keys::SLOTS_ROW)?.map(|row| serde_json::from_slice::<SlotTable>(&row)).transpose();
    let slots =
        slots.map_err(|cause| Error::new(ErrorCode::Corrupt, "cannot decode the slots row").cause(cause))?;
    let is_owned = |slot| slots.as_ref().is_none_or(|slots| slots.owner(slot).is_some());
    let visit = |row: &[u8], value: &[u8]| {
        if let Some(key) = keys::record_key(row).filter(|key| is_owned(slot(key))) {
            let result = check_parts(&*view, key, &|| Ok(())).and_then(|()| {
                let list = |from: &[u8], to: &[u8], limit| state.scan_keys(from, to, limit);
                read_value(key, &mut |row| state.record_at(row), &list, &stats)
            });
            record_result(key, result, state, &stats)?;
        }
        bytes_read += (row.len() + value.len()) as u64;
        on_progress(bytes_read + stats.lock().bytes);
        Ok(ControlFlow::Continue(()))
    };
    try_scan(|scan| state.scan(keys::ALL.0, keys::ALL.1, scan), visit)?;
    let leaked_rows = count_leaked_rows(&*view, &is_owned, &|| Ok(()))?;
    Ok(VerificationStats { leaked_rows, ..stats.into_inner() })
}

/// Counts a verified key. An error that concerns only this key is recorded in `stats`, and any other is returned.
pub fn record_result(
    key: &[u8],
    result: Result<()>,
    state: &dyn State,
    stats: &Mutex<VerificationStats>,
) -> Result<()> {
    stats.lock().record_checked(key.len() as u64);
    let Err(error) = result else { return Ok(()) };
    match error.code() {
        ErrorCode::Repairing | ErrorCode::ValueUnrecoverable => {}
        // Corruption of the index itself is latched.
        ErrorCode::Corrupt if state.failure().is_none() => {}
        _ => return Err(error),
    }
    stats.lock().record_unrecoverable(key, error.detail());
    Ok(())
}

/// Checks that `view` holds exactly the chunks, members and pages that the record of `key` describes.
///
/// # Errors
///
/// [`ErrorCode::ValueUnrecoverable`] if they differ, and any error of `view`.
pub fn check_parts(view: &dyn View, key: &[u8], proceed: Proceed<'_>) -> Result<()> {
    let Some(stored) = view.get(&keys::record(key))? else { return Ok(()) };
    let (meta, offset) = record::decode_meta(&stored)?;
    let slot = slot(key);
    check_chunks(view, slot, &meta, proceed)?;
    let Some(collection) = meta.collection else { return Ok(()) };
    let (layout, state) =
        Layout::decode(&stored[offset..]).ok_or_else(|| unrecoverable("the header is malformed".into()))?;
    let space = space_of(meta.value_type);
    let mut bytes = state.len() as u64;
    for table in layout.tables.iter() {
        if view.get(&keys::guard(space, slot, table.id))?.is_none() {
            return Err(unrecoverable("the row that marks the end of the value is missing".into()));
        }
        let (from, to) = keys::table_range(space, slot, table.id, &[]);
        let size_of = |row: &[u8], contents: &[u8]| check_member(view, (space, slot), row, contents, proceed);
        compare((table.rows, table.bytes), measure(view, (&from, &to), &size_of, proceed)?)?;
        bytes += table.bytes;
    }
    let read_page =
        |number| proceed().and_then(|()| view.get_shared(&keys::page(slot, layout.root.id, number)));
    let describe_overflow = |number| {
        let meta = check_element(view, slot, &keys::overflow(slot, layout.root.id, number), proceed)?;
        Ok(meta.map(|meta| (meta.size, meta.checksum)))
    };
    bytes += tree::check(&layout.root, &read_page, &describe_overflow)?.0.bytes;
    if bytes == collection.bytes {
        Ok(())
    } else {
        Err(unrecoverable(format!("the value should have {} bytes, not {bytes}", collection.bytes)))
    }
}

fn unrecoverable(detail: String) -> Error {
    Error::new(ErrorCode::ValueUnrecoverable, detail)
}

/// Compares two pairs of a number of rows and their size.
fn compare(expected: (u64, u64), found: (u64, u64)) -> Result<()> {
    if found == expected {
        Ok(())
    } else {
        Err(unrecoverable(format!(
            "the value should consist of {} rows with {} bytes, but this replica has {} rows with {} bytes",
            expected.0, expected.1, found.0, found.1
        )))
    }
}

fn chunk_range(slot: u16, layout: ChunkLayout) -> (Vec<u8>, Vec<u8>) {
    [layout.upload, layout.upload + 1].map(|upload| keys::chunk(slot, upload, 0)).into()
}

fn check_chunks(view: &dyn View, slot: u16, meta: &Meta, proceed: Proceed<'_>) -> Result<()> {
    let Some(layout) = meta.chunks else { return Ok(()) };
    let (from, to) = chunk_range(slot, layout);
    let found = measure(view, (&from, &to), &|_, chunk| Space::Values.value_size(chunk), proceed)?;
    compare((layout.count(meta.size).into(), meta.size), found)
}

/// Checks the chunks of the element in `row`, and returns its metadata if it exists.
fn check_element(view: &dyn View, slot: u16, row: &[u8], proceed: Proceed<'_>) -> Result<Option<Meta>> {
    let Some(stored) = view.get(row)? else { return Ok(None) };
    let (meta, _) = record::decode_meta(&stored)?;
    check_chunks(view, slot, &meta, proceed).map(|()| Some(meta))
}

/// Checks the tail and the chunks of a member, and returns the size of its subkey and its value.
fn check_member(
    view: &dyn View,
    (space, slot): (Space, u16),
    row: &[u8],
    contents: &[u8],
    proceed: Proceed<'_>,
) -> Result<u64> {
    if let Some((tail, size)) = keys::tail_of(row)
        && check_element(view, slot, &tail, proceed)?.map(|meta| meta.size) != Some(size)
    {
        return Err(unrecoverable("the end of a long name is missing".into()));
    }
    if space == Space::Values {
        check_chunks(view, slot, &record::decode_meta(contents)?.0, proceed)?;
    }
    Ok(keys::subkey_len(row) + space.value_size(contents)?)
}

/// Returns the number of rows in a range, and their total size.
fn measure(
    view: &dyn View,
    (from, to): (&[u8], &[u8]),
    size_of: &SizeFn<'_>,
    proceed: Proceed<'_>,
) -> Result<(u64, u64)> {
    let mut rows = 0;
    let mut bytes = 0;
    let visit = |row: &[u8], contents: &[u8]| {
        rows += 1;
        bytes += size_of(row, contents)?;
        proceed().map(ControlFlow::Continue)
    };
    try_scan(|scan| view.scan(from, to, scan), visit).map(|()| (rows, bytes))
}

/// Returns the number of members, tails, pages and overflow rows that neither a key nor a garbage row refers to.
///
/// # Errors
///
/// Any error of `view`.
pub fn count_leaked_rows(
    view: &dyn View,
    is_owned: &dyn Fn(u16) -> bool,
    proceed: Proceed<'_>,
) -> Result<u64> {
    let mut stored = 0u64;
    let mut referenced = 0;
    let count_tree = |slot, id, mut stack: Vec<Reference>| {
        let mut rows = 0;
        while let Some(reference) = stack.pop() {
            rows += 1;
            if let Reference::Page(number) = reference {
                let page = proceed().and_then(|()| view.get_shared(&keys::page(slot, id, number)))?;
                stack.extend(
                    page.and_then(|page| Page::parse(page).ok()?.references().ok()).unwrap_or_default(),
                );
            }
        }
        Ok::<u64, Error>(rows)
    };
    let visit = |row: &[u8], value: &[u8]| {
        let Some(slot) = keys::slot_of(row).filter(|slot| is_owned(*slot)) else {
            return proceed().map(ControlFlow::Continue);
        };
        if keys::is_part_of_collection(row) {
            stored += 1;
            referenced += u64::from(keys::tail_of(row).is_some());
        } else if let Some((_, id)) = keys::decode_garbage(row) {
            referenced += match Garbage::decode(value)?.rows {
                Dropped::Chunks { .. } => 0,
                Dropped::Members { space, .. } => {
                    let (from, to) = keys::table_range(space, slot, id, &[]);
                    1 + measure(view, (&from, &to), &|_, _| Ok(0), proceed)?.0
                }
                Dropped::Subtrees(pages) => {
                    count_tree(slot, id, pages.into_iter().map(Reference::Page).collect())?
                }
            };
        } else if let Some(Layout { tables, root }) = keys::record_key(row).and_then(|_| layout_of(value)) {
            referenced += tables.iter().map(|table| 1 + table.rows).sum::<u64>();
            referenced += count_tree(
                slot,
                root.id,
                root.page().and_then(|page| page.references()).unwrap_or_default(),
            )?;
        }
        proceed().map(ControlFlow::Continue)
    };
    try_scan(|scan| scan_kinds(view, |kind| kind.purged, &[], scan), visit)?;
    Ok(stored.saturating_sub(referenced))
}

/// Computes the sizes of the databases from the rows of a group that owns `slots`, without any counter.
///
/// # Errors
///
/// Any error of `view`.
#[cfg(feature = "internals")]
pub fn recount_sizes(view: &dyn View, slots: &SlotTable) -> Result<crate::kv::model::DatabaseCounts> {
    use super::strings::chunks::Upload;
    use crate::kv::model::{ControlState, DatabaseCounts, KeyCount};
    let control = view.get(&keys::CONTROL_ROW)?.map(|row| ControlState::decode(&row)).transpose()?;
    let control = control.unwrap_or_default();
    let mut sizes = DatabaseCounts::default();
    for (from, to) in [keys::RECORDS, keys::UPLOADS, keys::GARBAGE_ROWS] {
        let visit = |row: &[u8], value: &[u8]| {
            let mut size = KeyCount::default();
            if let Some(key) = keys::record_key(row) {
                let (meta, _) = record::decode_meta(value)?;
                size = KeyCount::of_record(key, &meta, control.is_dead(key, &meta)).sizes();
            } else if keys::decode_garbage(row).is_some() {
                size = Garbage::decode(value)?.count();
            } else {
                size.bytes = Upload::decode(value)?.bytes() as i64;
                size.uploading = size.bytes;
            }
            sizes.add_owned(keys::slot_of(row).unwrap_or_default(), size, slots);
            Ok(ControlFlow::Continue(()))
        };
        try_scan(|scan| view.scan(from, to, scan), visit)?;
    }
    Ok(sizes)
}

/// Returns the layout of a record, if it is the header of a collection.
pub fn layout_of(record: &[u8]) -> Option<Layout> {
    let (_, offset) = record::decode_meta(record).ok().filter(|(meta, _)| meta.collection.is_some())?;
    Layout::decode(&record[offset..]).map(|(layout, _)| layout)
}

/// Reads the value of `key`, including all of its chunks or elements, through `read`, and adds its size to `stats`.
/// Rows that are missing are skipped, because the key may be deleted concurrently; see [`check_parts`].
///
/// # Errors
///
/// Returns errors from `read` and `list`.
pub fn read_value(
    key: &[u8],
    read: &mut dyn FnMut(&[u8]) -> Result<Option<Record>>,
    list: &ListFn<'_>,
    stats: &Mutex<VerificationStats>,
) -> Result<()> {
    const PAGE_ROWS: usize = 64;
    let Some(record) = read(&keys::record(key))? else { return Ok(()) };
    let meta = &record.meta;
    let slot = slot(key);
    let mut ranges = Vec::new();
    match meta.chunks {
        Some(layout) => ranges.push(chunk_range(slot, layout)),
        None => stats.lock().bytes += meta.size,
    }
    // Pages and rows in the index space have no checksum other than that of the LevelDB block that holds them.
    if let Some(Layout { tables, root }) = layout_of(record.row()) {
        ranges.extend(tables.iter().map(|table| keys::tails(slot, table.id)));
        if space_of(meta.value_type) == Space::Values {
            ranges.extend(tables.iter().map(|table| keys::table_range(Space::Values, slot, table.id, &[])));
        }
        let overflow_rows = [root.id, root.id + 1].map(|id| keys::overflow(slot, id, 0).to_vec());
        ranges.extend((root.id != 0).then(|| overflow_rows.into()));
    }
    while let Some((from, to)) = ranges.pop() {
        let rows = list(&from, &to, PAGE_ROWS)?;
        for row in &rows {
            let Some(part) = read(row)? else { continue };
            ranges.extend(part.meta.chunks.map(|layout| chunk_range(slot, layout)));
            stats.lock().bytes += if meta.chunks.is_some() { part.meta.size } else { 0 };
        }
        ranges.extend(rows.get(PAGE_ROWS - 1).map(|last| ([&last[..], &[0]].concat(), to)));
    }
    Ok(())
}
