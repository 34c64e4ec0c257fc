//! An in-memory table that stores multiple versions of each row.
//!
//! Rows live in a hash map, so inserts and point lookups do not pay for ordering. The ordered index is built
//! by scans, incrementally, and only for the rows that share their first byte with the scanned range: a scan
//! of the expiry rows does not sort the records.

use crate::store::keys::RowKey;
use crate::store::state::WriteBatch;
use foldhash::HashMap;
use parking_lot::{Mutex, RwLock};
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The number of batches written to a table. A reader at sequence number `n` sees the first `n` batches.
pub(super) type Sequence = u32;

/// Maximum number of rows that a scan processes per lock acquisition.
const MAX_ROWS_PER_LOCK: usize = 128;
/// Number of rows in a cursor's first page. Most scans stop early; for longer ones, the page size keeps doubling.
const FIRST_PAGE_ROWS: usize = 4;

/// A range of a byte buffer. Tables are drained long before they reach 4 GiB.
#[derive(Clone, Copy)]
struct Span {
    start: u32,
    end: u32,
}

impl Span {
    fn append(buffer: &mut Vec<u8>, bytes: &[u8]) -> Span {
        let start = buffer.len() as u32;
        buffer.extend_from_slice(bytes);
        Span { start, end: buffer.len() as u32 }
    }

    fn of(self, buffer: &[u8]) -> &[u8] {
        &buffer[self.start as usize..self.end as usize]
    }
}

#[derive(Clone, Copy)]
struct Version {
    /// The batch that wrote this version, counted from 1.
    sequence: Sequence,
    /// `None` if the row was deleted.
    value: Option<Span>,
    /// The position of the previous version in [`Rows::superseded`].
    previous: Option<u32>,
}

#[derive(Default)]
struct Rows {
    latest: HashMap<RowKey, Version>,
    superseded: Vec<Version>,
    /// The keys, grouped by their first byte, in insertion order.
    keys: Vec<Vec<Span>>,
    /// All keys and values. Using a single buffer avoids thousands of small allocations that would have to be
    /// freed on another thread.
    buffer: Vec<u8>,
    /// The size of all changes so far, in bytes.
    size: usize,
    sequence: Sequence,
}

impl Rows {
    fn insert(&mut self, row: &[u8], value: Option<&[u8]>) {
        self.size += row.len() + value.map_or(0, <[u8]>::len);
        let value = value.map(|value| Span::append(&mut self.buffer, value));
        let mut version = Version { sequence: self.sequence, value, previous: None };
        match self.latest.entry(RowKey::from_slice(row)) {
            Entry::Occupied(mut entry) => {
                version.previous = Some(self.superseded.len() as u32);
                self.superseded.push(entry.insert(version));
            }
            Entry::Vacant(entry) => {
                entry.insert(version);
                let partition = partition_of(row);
                if self.keys.len() <= partition {
                    self.keys.resize_with(partition + 1, Vec::new);
                }
                self.keys[partition].push(Span::append(&mut self.buffer, row));
            }
        }
    }

    fn get(&self, row: &[u8], sequence: Sequence) -> Option<Option<&[u8]>> {
        let mut version = self.latest.get(row)?;
        while version.sequence > sequence {
            version = &self.superseded[version.previous? as usize];
        }
        Some(version.value.map(|value| value.of(&self.buffer)))
    }
}

fn partition_of(row: &[u8]) -> usize {
    row.first().copied().map_or(0, usize::from)
}

#[derive(Default)]
struct OrderedIndex {
    rows: BTreeSet<RowKey>,
    /// How many of each partition's [`Rows::keys`] are in `rows`.
    indexed: BTreeMap<usize, usize>,
}

/// An append-only table that keeps every version of its rows.
#[derive(Default)]
pub(super) struct Table {
    rows: RwLock<Rows>,
    /// Must be locked before `rows`. [`Table::write`] never takes this lock.
    index: Mutex<OrderedIndex>,
}

impl Table {
    /// Creates an empty table with enough capacity for the contents of this one.
    pub(super) fn successor(&self) -> Table {
        let rows = self.rows.read();
        let latest = HashMap::with_capacity_and_hasher(rows.latest.len(), Default::default());
        let rows = Rows { latest, buffer: Vec::with_capacity(rows.buffer.len()), ..Rows::default() };
        Table { rows: RwLock::new(rows), index: Mutex::default() }
    }

    /// Applies `batch` atomically, and returns the table's size in bytes.
    pub(super) fn write(&self, batch: &WriteBatch) -> usize {
        let mut rows = self.rows.write();
        rows.sequence += 1;
        for (row, value) in &batch.changes {
            rows.insert(row, value.as_deref());
        }
        rows.size
    }

    /// Returns the size of all changes so far, in bytes.
    pub(super) fn size(&self) -> usize {
        self.rows.read().size
    }

    pub(super) fn sequence(&self) -> Sequence {
        self.rows.read().sequence
    }

    /// Returns the state of `row` at `sequence`: `None` if it was not written, `Some(None)` if it was deleted.
    pub(super) fn get(&self, row: &[u8], sequence: Sequence) -> Option<Option<Vec<u8>>> {
        self.rows.read().get(row, sequence).map(|value| value.map(<[u8]>::to_vec))
    }

    /// Returns the latest version of every row, in key order. This blocks writers, so call it only on a table
    /// that is no longer being written.
    pub(super) fn to_batch(&self) -> WriteBatch {
        let rows = self.rows.read();
        let mut sorted: Vec<_> = rows.latest.iter().map(|(row, version)| (&row[..], version.value)).collect();
        sorted.sort_unstable_by_key(|(row, _)| *row);
        let copy = |value: Span| value.of(&rows.buffer).to_vec();
        WriteBatch {
            changes: sorted.into_iter().map(|(row, value)| (row.to_vec(), value.map(copy))).collect(),
        }
    }

    /// Indexes the existing rows of all partitions that overlap `from..to`.
    fn update_index(&self, from: &[u8], to: &[u8]) {
        for partition in partition_of(from)..=partition_of(to) {
            let Some(count) = self.rows.read().keys.get(partition).map(Vec::len) else { return };
            if count == 0 || (partition > 0 && to == [partition as u8]) {
                continue;
            }
            loop {
                let index = &mut *self.index.lock();
                let indexed = index.indexed.entry(partition).or_default();
                if *indexed >= count {
                    break;
                }
                let end = count.min(*indexed + MAX_ROWS_PER_LOCK);
                let keys: Vec<RowKey> = {
                    let rows = self.rows.read();
                    let spans = &rows.keys[partition][*indexed..end];
                    spans.iter().map(|key| RowKey::from_slice(key.of(&rows.buffer))).collect()
                };
                index.rows.extend(keys);
                *indexed = end;
            }
        }
    }
}

/// A row's key and value. The value is `None` if the row was deleted.
pub(super) type Change<'a> = (&'a [u8], Option<&'a [u8]>);

/// Iterates over a range of a table at one sequence number. It copies a page of rows at a time, so it holds no
/// lock between calls.
pub(super) struct TableCursor<'a> {
    table: &'a Table,
    sequence: Sequence,
    from: &'a [u8],
    to: &'a [u8],
    /// The last key that was examined.
    resume_after: Option<RowKey>,
    exhausted: bool,
    page_rows: usize,
    page: Vec<(Span, Option<Span>)>,
    position: usize,
    buffer: Vec<u8>,
}

impl<'a> TableCursor<'a> {
    /// Positions a cursor at the first row of `from..to`, which must not be empty.
    pub(super) fn new(
        table: &'a Table,
        sequence: Sequence,
        (from, to): (&'a [u8], &'a [u8]),
    ) -> TableCursor<'a> {
        table.update_index(from, to);
        let mut cursor = TableCursor {
            table,
            sequence,
            from,
            to,
            resume_after: None,
            exhausted: false,
            page_rows: FIRST_PAGE_ROWS,
            page: Vec::new(),
            position: 0,
            buffer: Vec::new(),
        };
        cursor.refill();
        cursor
    }

    pub(super) fn current(&self) -> Option<Change<'_>> {
        let (row, value) = self.page.get(self.position)?;
        Some((row.of(&self.buffer), value.map(|value| value.of(&self.buffer))))
    }

    pub(super) fn advance(&mut self) {
        self.position += 1;
        self.refill();
    }

    fn refill(&mut self) {
        // A page is empty if all of its keys were inserted after `sequence`.
        while self.position >= self.page.len() && !self.exhausted {
            self.page.clear();
            self.buffer.clear();
            self.position = 0;
            let index = self.table.index.lock();
            let lower = self.resume_after.as_deref().map_or(Bound::Included(self.from), Bound::Excluded);
            let mut keys = index.rows.range::<[u8], _>((lower, Bound::Excluded(self.to)));
            let rows = self.table.rows.read();
            for remaining in (0..self.page_rows).rev() {
                let Some(key) = keys.next() else {
                    self.exhausted = true;
                    break;
                };
                if let Some(value) = rows.get(key, self.sequence) {
                    let row = Span::append(&mut self.buffer, key);
                    self.page.push((row, value.map(|value| Span::append(&mut self.buffer, value))));
                }
                if remaining == 0 {
                    self.resume_after = Some(key.clone());
                }
            }
            self.page_rows = MAX_ROWS_PER_LOCK.min(2 * self.page_rows);
        }
    }
}
