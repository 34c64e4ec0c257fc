//! An in-memory table that stores the versions of each row that a reader can still see.
//!
//! Rows live in a hash map, so inserts and point lookups do not pay for ordering. The ordered [`Index`] is
//! built by scans, and only for the rows that share their first byte with the scanned range: a scan
//! of the expiry rows does not touch the records.

use super::SpawnFn;
use super::index::Index;
use crate::store::keys::RowKey;
use crate::store::state::{WriteBatch, share_row};
use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::{Mutex, RwLock};
use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::ops::Bound;
use std::sync::{Arc, Weak};

/// The number of batches written to a table. A reader at sequence number `n` sees the first `n` batches.
pub(super) type Sequence = u32;

/// Maximum number of rows that a scan processes per lock acquisition.
const MAX_ROWS_PER_LOCK: usize = 128;
/// Number of rows in a cursor's first page. Most scans stop early; for longer ones, the page size keeps doubling.
const FIRST_PAGE_ROWS: usize = 4;
/// The memory of a row apart from its key and its versions: room in the hash map, and in the ordered index.
const ROW_OVERHEAD: usize = 96;
/// Maximum number of old versions that a write frees in addition to as many as it makes, so that the end of a long
/// read does not stall it.
const MAX_EXTRA_FREED: usize = 1024;
/// A table of this many bytes takes about a millisecond to free.
const MIN_SIZE_TO_FREE_IN_BACKGROUND: usize = 1 << 20;

struct Version {
    /// The batch that wrote this version, counted from 1.
    sequence: Sequence,
    /// `None` if the row was deleted.
    value: Option<Bytes>,
    /// The number of the previous version in [`Rows::superseded`]. It is freed once no reader predates `sequence`.
    previous: Option<u32>,
}

impl Version {
    fn size(&self) -> usize {
        size_of::<Version>() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// The rows that share their first byte.
#[derive(Default)]
struct Partition {
    /// The rows that were added or removed, and that the ordered index has not taken yet.
    changed: Vec<RowKey>,
    /// Whether it has taken any.
    is_indexed: bool,
    /// The memory of the changes that it has not sorted, in bytes.
    size: usize,
}

#[derive(Default)]
struct Rows {
    latest: HashMap<RowKey, Version>,
    /// The older versions, each with the batch that replaced it. The first one has the number `freed`.
    superseded: VecDeque<(Sequence, Version)>,
    freed: u32,
    /// The deletions that some reader may predate.
    deletions: VecDeque<(Sequence, RowKey)>,
    /// Scans take the changes without blocking other readers.
    partitions: Vec<Mutex<Partition>>,
    /// The approximate memory of the rows and their versions, in bytes.
    size: usize,
    sequence: Sequence,
}

fn size_of_key(row: &[u8]) -> usize {
    size_of::<RowKey>() + row.len()
}

impl Rows {
    /// Returns the partitions that overlap `from..to`, each with the first byte of its rows.
    fn partitions_in(&self, from: &[u8], to: &[u8]) -> impl Iterator<Item = (u8, &Mutex<Partition>)> {
        let partitions = (0..=u8::MAX).zip(&self.partitions).skip(partition_of(from));
        partitions.take_while(|(first, _)| *first == 0 || [*first][..] < *to)
    }

    fn insert(&mut self, row: &[u8], value: Option<Bytes>) {
        if value.is_none() {
            self.deletions.push_back((self.sequence, RowKey::from(row)));
        }
        let mut version = Version { sequence: self.sequence, value, previous: None };
        self.size += version.size();
        match self.latest.entry(RowKey::from(row)) {
            Entry::Occupied(mut entry) => {
                version.previous = Some(self.freed.wrapping_add(self.superseded.len() as u32));
                self.superseded.push_back((self.sequence, entry.insert(version)));
            }
            Entry::Vacant(entry) => {
                entry.insert(version);
                self.size += ROW_OVERHEAD + row.len();
                self.record_change(RowKey::from(row));
            }
        }
    }

    fn record_change(&mut self, row: RowKey) {
        let partition = partition_of(&row);
        if self.partitions.len() <= partition {
            self.partitions.resize_with(partition + 1, Mutex::default);
        }
        let partition = self.partitions[partition].get_mut();
        partition.size += size_of_key(&row);
        partition.changed.push(row);
    }

    fn total_size(&self) -> usize {
        self.size + self.partitions.iter().map(|partition| partition.lock().size).sum::<usize>()
    }

    /// Frees up to `limit` versions that no reader from `oldest` on can see, and as many deleted rows that
    /// hide nothing.
    fn prune(&mut self, oldest: Sequence, limit: usize, hides_nothing: impl Fn(&[u8]) -> bool) {
        let superseded = std::iter::from_fn(|| self.superseded.pop_front_if(|(at, _)| *at <= oldest));
        for (_, version) in superseded.take(limit) {
            self.freed = self.freed.wrapping_add(1);
            self.size -= version.size();
        }
        for _ in 0..limit {
            let Some((at, row)) = self.deletions.pop_front_if(|(at, _)| *at <= oldest) else { break };
            if let Entry::Occupied(entry) = self.latest.entry(row)
                && entry.get().sequence == at
                && entry.get().value.is_none()
                && hides_nothing(entry.key())
            {
                let (row, version) = entry.remove_entry();
                self.size -= ROW_OVERHEAD + row.len() + version.size();
                if self.partitions[partition_of(&row)].get_mut().is_indexed {
                    self.record_change(row);
                }
            }
        }
    }

    fn get(&self, row: &[u8], sequence: Sequence) -> Option<Option<&Bytes>> {
        let mut version = self.latest.get(row)?;
        while version.sequence > sequence {
            version = &self.superseded[version.previous?.wrapping_sub(self.freed) as usize].1;
        }
        Some(version.value.as_ref())
    }
}

fn partition_of(row: &[u8]) -> usize {
    row.first().copied().map_or(0, usize::from)
}

/// A table of rows. Reading it at a sequence number requires the result of [`Table::begin_read`].
pub(super) struct Table {
    rows: RwLock<Rows>,
    /// Must be locked before `rows`. [`Table::write`] never takes this lock.
    index: Mutex<Index>,
    /// The sequence numbers of the readers, in ascending order. Must be locked after `rows`.
    readers: Mutex<Vec<Weak<Sequence>>>,
    /// Shared with the table's predecessors and successors, to count them.
    lineage: Arc<()>,
    /// The number of rows that the previous table had when it was rotated.
    predecessor_rows: usize,
    spawn: SpawnFn,
}

/// The last reference to a table belongs to a view, so it is dropped by a thread that clients are waiting for.
impl Drop for Table {
    fn drop(&mut self) {
        if self.size() < MIN_SIZE_TO_FREE_IN_BACKGROUND {
            return;
        }
        let rows = std::mem::take(self.rows.get_mut());
        let index = std::mem::take(self.index.get_mut());
        // The table counts as live until its memory is free.
        let lineage = self.lineage.clone();
        (self.spawn)(Box::new(move || drop((rows, index, lineage))));
    }
}

impl Table {
    /// Creates an empty table. `spawn` runs the task that frees it.
    pub(super) fn new(spawn: SpawnFn) -> Table {
        Table {
            rows: RwLock::default(),
            index: Mutex::default(),
            readers: Mutex::default(),
            lineage: Arc::default(),
            predecessor_rows: 0,
            spawn,
        }
    }

    /// Creates an empty table with enough capacity for the contents of this one or of its predecessor.
    /// Growing the hash map stalls the writer, and a flush may have rotated this table long before it was
    /// full.
    pub(super) fn successor(&self) -> Table {
        let rows = self.rows.read().latest.len();
        let mut successor = Table::new(self.spawn);
        successor.lineage = self.lineage.clone();
        successor.predecessor_rows = rows;
        successor.rows.get_mut().latest.reserve(rows.max(self.predecessor_rows));
        successor
    }

    /// Returns how many tables are in memory: this one, and those of its predecessors that are still referenced.
    pub(super) fn live_tables(&self) -> usize {
        Arc::strong_count(&self.lineage)
    }

    /// Applies `batch` atomically, and returns the table's size in bytes. `hides_nothing` tells whether the
    /// sources below this table lack a row, so that its deletion can be forgotten.
    pub(super) fn write(&self, batch: WriteBatch, hides_nothing: impl Fn(&[u8]) -> bool) -> usize {
        let mut rows = self.rows.write();
        let oldest =
            self.readers.lock().iter().find_map(Weak::upgrade).map_or(rows.sequence, |oldest| *oldest);
        rows.prune(oldest, batch.changes.len() + MAX_EXTRA_FREED, hides_nothing);
        rows.sequence += 1;
        for (row, value) in batch.changes {
            rows.insert(&row, value.map(Bytes::from));
        }
        rows.total_size()
    }

    /// Returns the approximate memory of the table, in bytes.
    pub(super) fn size(&self) -> usize {
        self.rows.read().total_size()
    }

    pub(super) fn sequence(&self) -> Sequence {
        self.rows.read().sequence
    }

    /// Returns the current sequence number. The table keeps its versions for as long as the result lives.
    pub(super) fn begin_read(&self) -> Arc<Sequence> {
        let rows = self.rows.read();
        let sequence = Arc::new(rows.sequence);
        let mut readers = self.readers.lock();
        readers.retain(|reader| reader.strong_count() > 0);
        readers.push(Arc::downgrade(&sequence));
        sequence
    }

    /// Returns the state of `row` at `sequence`: `None` if it was not written, `Some(None)` if it was deleted.
    pub(super) fn get(&self, row: &[u8], sequence: Sequence) -> Option<Option<Bytes>> {
        self.rows.read().get(row, sequence).map(|value| value.map(share_row))
    }

    /// Returns the latest version of every row, in key order. This blocks writers, so call it only on a table
    /// that is no longer being written.
    pub(super) fn to_batch(&self) -> WriteBatch {
        let rows = self.rows.read();
        let mut sorted: Vec<_> =
            rows.latest.iter().map(|(row, version)| (&row[..], &version.value)).collect();
        sorted.sort_unstable_by_key(|(row, _)| *row);
        let changes =
            sorted.into_iter().map(|(row, value)| (row.to_vec(), value.as_deref().map(<[u8]>::to_vec)));
        WriteBatch { changes: changes.collect() }
    }

    /// Returns the memory of the changes that a scan of `from..to` may have to sort.
    pub(super) fn unsorted_bytes(&self, from: &[u8], to: &[u8]) -> usize {
        self.rows.read().partitions_in(from, to).map(|(_, partition)| partition.lock().size).sum()
    }

    /// Hands the changes of all partitions that overlap `from..to` to `index`.
    fn collect_changes(&self, index: &mut Index, from: &[u8], to: &[u8]) {
        let rows = self.rows.read();
        for (first, partition) in rows.partitions_in(from, to) {
            let mut partition = partition.lock();
            if !partition.changed.is_empty() {
                partition.is_indexed = true;
                index.add(first, std::mem::take(&mut partition.changed));
            }
        }
    }

    /// Brings `index` up to date at `row`.
    fn sort_changes_at(&self, index: &mut Index, row: &[u8]) {
        while let Some(mut changes) = index.take_changes_at(row) {
            let rows = self.rows.read();
            let size: usize = changes.iter().map(|row| size_of_key(row)).sum();
            rows.partitions[partition_of(row)].lock().size -= size;
            for removed in changes.extract_if(.., |row| !rows.latest.contains_key(row)) {
                index.sorted.remove(&removed);
            }
            drop(rows);
            index.sorted.extend(changes);
        }
    }
}

/// A range of the buffer of a [`TableCursor`].
#[derive(Clone, Copy)]
struct Span {
    start: usize,
    end: usize,
}

impl Span {
    fn append(buffer: &mut Vec<u8>, bytes: &[u8]) -> Span {
        let start = buffer.len();
        buffer.extend_from_slice(bytes);
        Span { start, end: buffer.len() }
    }

    fn of(self, buffer: &[u8]) -> &[u8] {
        &buffer[self.start..self.end]
    }
}

/// A row's key and value. The value is `None` if the row was deleted.
pub(super) type Change<'a> = (&'a [u8], Option<&'a [u8]>);

/// Iterates over a range of a table at one sequence number. It copies a page of rows at a time, so it holds no
/// lock between calls.
pub(super) struct TableCursor<'a> {
    table: &'a Table,
    sequence: Sequence,
    /// The rows before this one have been examined. It is `None` at the end.
    next: Option<RowKey>,
    to: &'a [u8],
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
        let mut index = table.index.lock();
        table.collect_changes(&mut index, from, to);
        let mut cursor = TableCursor {
            table,
            sequence,
            next: Some(RowKey::from(from)),
            to,
            page_rows: FIRST_PAGE_ROWS,
            page: Vec::new(),
            position: 0,
            buffer: Vec::new(),
        };
        cursor.read_page(&mut index);
        drop(index);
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
        while self.position >= self.page.len() && self.next.is_some() {
            self.read_page(&mut self.table.index.lock());
        }
    }

    fn read_page(&mut self, index: &mut Index) {
        let Some(from) = self.next.take() else { return };
        self.page.clear();
        self.buffer.clear();
        self.position = 0;
        self.table.sort_changes_at(index, &from);
        let end = index.next_pile(&from).map_or(self.to, |start| start.min(self.to));
        let mut keys = index.sorted.range::<[u8], _>((Bound::Included(&from[..]), Bound::Excluded(end)));
        let rows = self.table.rows.read();
        for key in keys.by_ref().take(self.page_rows) {
            if let Some(value) = rows.get(key, self.sequence) {
                let row = Span::append(&mut self.buffer, key);
                self.page.push((row, value.map(|value| Span::append(&mut self.buffer, value))));
            }
        }
        self.next = keys.next().cloned().or_else(|| (end < self.to).then(|| RowKey::from(end)));
        self.page_rows = MAX_ROWS_PER_LOCK.min(2 * self.page_rows);
    }
}
