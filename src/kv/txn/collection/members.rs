//! The rows of a collection that are addressed by name: the fields of a hash, the members of a set, the scores of a
//! sorted set, and the blocks of a string. Each is a row under `space | slot | table ID | subkey`. A long subkey
//! continues in a [tail](keys::MAX_INLINE_SUBKEY_LEN), and is ordered only by the part before that.
//!
//! The rows that share an ID form a *table*. It ends with a [guard](keys::guard).
//!
//! # Why rows move
//!
//! LevelDB keeps a deleted row as a *tombstone* until a compaction, and a scan has to step over it. A set
//! that has had a million members added and removed, and now holds ten, would take a million steps to list.
//! So once a table has had several times as many deletions as it has rows, its rows move to a new table, and
//! the tombstones stay behind.
//!
//! Like the incremental rehashing of Redis, the move is spread over the deletions that follow. Rows move in order, so a
//! *boundary* tells which table a subkey belongs to:
//!
//! ```text
//! current table (ID 9)    ann  bob
//! boundary                          "car"
//! previous table (ID 4)                    carl  dora  eve
//! ```
//!
//! A lookup of `bob` goes to table 9, one of `dora` to table 4, and a scan reads one table after the other.

use crate::encoding::codec::Blob;
use crate::kv::model::{Failure, Reply, malformed};
use crate::kv::txn::Txn;
use crate::kv::txn::reclaim::garbage::Dropped;
use crate::store::keys::{self, Space};
use crate::store::record::{self, Meta, checksum};
use bytes::Bytes;
use foldhash::HashSet;
use foldhash::fast::FixedState;
use serde::{Deserialize, Serialize};
use std::hash::BuildHasher as _;
use std::ops::ControlFlow;

/// A command moves this many rows for each one that it has deleted, and at least [`MIN_MOVES`].
const MOVES_PER_DELETION: u64 = 2;
const MIN_MOVES: u64 = 8;
/// Rows are moved in steps of at most this many. A row counts once more for each [`BYTES_PER_MOVE`].
const MOVES_PER_STEP: u64 = 256;
const BYTES_PER_MOVE: usize = 1024;
/// The header holds at most this much of the subkey at the boundary.
const BOUNDARY_LEN: usize = 6;

/// A row of a collection. Its value is read and verified on demand.
#[derive(Debug, Clone)]
pub struct Row {
    /// The whole key of the row, and its encoded contents.
    key: Bytes,
    contents: Bytes,
    space: Space,
    size: u64,
}

impl Row {
    fn decode(txn: &Txn<'_>, space: Space, key: Bytes, contents: Bytes) -> Result<Row, Failure> {
        txn.budget.charge_work((key.len() + contents.len()) as u64)?;
        Ok(Row { size: space.value_size(&contents)?, key, contents, space })
    }

    /// Returns the subkey, without its tail.
    pub fn subkey(&self) -> &[u8] {
        &self.key[keys::MEMBER_PREFIX_LEN
            ..self.key.len().min(keys::MEMBER_PREFIX_LEN + keys::MAX_INLINE_SUBKEY_LEN)]
    }

    /// Returns the length of the subkey, including its tail.
    pub fn subkey_len(&self) -> u64 {
        keys::subkey_len(&self.key)
    }

    /// Returns the whole subkey without its first `skipped` bytes.
    pub fn subkey_after(&self, txn: &Txn<'_>, skipped: usize) -> Result<Blob, Failure> {
        let head = self.subkey().get(skipped..).unwrap_or_default();
        Ok(match keys::tail_of(&self.key) {
            None => Blob(self.key.slice_ref(head)),
            Some((tail, _)) => [head, &txn.load_row_value(&tail)?].concat().into(),
        })
    }

    /// Returns the size of the value in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the memory that the row occupies, in bytes.
    pub fn memory(&self) -> usize {
        size_of::<Row>() + self.key.len() + self.contents.len()
    }

    /// Returns a number that is greater for a row that was inserted later. It is 0 except for the fields of a hash.
    pub fn sequence(&self) -> Result<u64, Failure> {
        match self.space {
            Space::Values => Ok(record::decode_meta(&self.contents)?.0.version),
            Space::Index => Ok(0),
        }
    }

    pub fn value(&self, txn: &Txn<'_>) -> Result<Blob, Failure> {
        if self.space == Space::Index {
            return Ok(Blob(self.contents.clone()));
        }
        let (meta, offset) = record::decode_meta(&self.contents)?;
        if meta.chunks.is_some() {
            return txn.load_row_value(&self.key);
        }
        if !meta.indirect {
            record::verify_checksum(&self.contents, &meta, offset)?;
            return Ok(Blob(self.contents.slice(offset..)));
        }
        txn.budget.charge_work(self.size)?;
        let resolved = txn.view().resolve(&self.key, &self.contents)?;
        Ok(Blob(Bytes::from(resolved.into_owned()).slice(offset..)))
    }

    /// Returns the value as a reply, and charges the budget for it.
    pub fn reply(&self, txn: &Txn<'_>) -> Result<Reply, Failure> {
        txn.charge_reply(self.size + size_of::<Reply>() as u64)?;
        self.value(txn).map(Reply::Bytes)
    }

    /// Returns the start of the subkey, as the header would hold it.
    fn boundary(&self) -> &[u8] {
        &self.subkey()[..self.subkey().len().min(BOUNDARY_LEN)]
    }
}

/// The rows under one ID.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Table {
    /// A version number, so it is never reused within a slot. It is 0 if the table does not exist.
    pub id: u64,
    pub rows: u64,
    /// The total size of the subkeys and values.
    pub bytes: u64,
    /// The number of rows that have been deleted, and so of tombstones.
    deletions: u64,
}

/// A table whose rows are being moved away.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct PreviousTable {
    table: Table,
    /// The subkeys from this one on are still in `table`.
    boundary: Blob,
}

/// The part of [`Members`] that the header holds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Tables {
    current: Table,
    previous: Option<PreviousTable>,
}

impl Tables {
    /// Returns the tables that exist, in the order of their subkeys.
    pub fn iter(&self) -> impl Iterator<Item = Table> {
        let previous = self.previous.as_ref().map(|previous| previous.table);
        std::iter::once(self.current).chain(previous).filter(|table| table.id != 0)
    }
}

type Visitor<'a> = dyn FnMut(Row) -> Result<ControlFlow<()>, Failure> + 'a;

/// The named rows of an open collection. No subkey may be empty.
#[derive(Debug)]
pub struct Members {
    slot: u16,
    space: Space,
    tables: Tables,
    /// The number of rows that were deleted since the collection was opened.
    deletions: u64,
    /// Hashes of the subkeys that were added, if there was no table before. Other subkeys need no lookup.
    all_added: Option<HashSet<u64>>,
}

fn hash_of(subkey: &[u8]) -> u64 {
    FixedState::default().hash_one(subkey)
}

impl Members {
    pub(super) fn open(slot: u16, space: Space, tables: Tables) -> Members {
        let all_added = tables.iter().next().is_none().then(HashSet::default);
        Members { slot, space, tables, deletions: 0, all_added }
    }

    /// Returns the number of rows.
    pub fn len(&self) -> u64 {
        self.tables.iter().map(|table| table.rows).sum()
    }

    /// Returns the total size of the subkeys and values, in bytes.
    pub fn size(&self) -> u64 {
        self.tables.iter().map(|table| table.bytes).sum()
    }

    fn table_mut(&mut self, subkey: &[u8]) -> &mut Table {
        match &mut self.tables.previous {
            Some(PreviousTable { table, boundary }) if *subkey >= boundary[..] => table,
            _ => &mut self.tables.current,
        }
    }

    pub fn get(&self, txn: &Txn<'_>, subkey: &[u8]) -> Result<Option<Row>, Failure> {
        let table = match &self.tables.previous {
            Some(PreviousTable { table, boundary }) if *subkey >= boundary[..] => table,
            _ => &self.tables.current,
        };
        if self.all_added.as_ref().is_some_and(|added| !added.contains(&hash_of(subkey))) || table.rows == 0 {
            txn.budget.charge_row()?;
            return Ok(None);
        }
        let key = keys::member(self.space, self.slot, table.id, subkey);
        let Some(contents) = txn.get_shared(&key)? else { return Ok(None) };
        Ok(Some(Row::decode(txn, self.space, key.into(), contents)?))
    }

    /// Visits the rows in order, starting at the subkey `from`.
    pub fn scan(
        &self,
        txn: &Txn<'_>,
        from: &[u8],
        mut visit: impl FnMut(Row) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        let flow = self.scan_table(txn, self.tables.current, from, &mut visit)?;
        match &self.tables.previous {
            Some(PreviousTable { table, boundary }) if flow.is_continue() => {
                self.scan_table(txn, *table, from.max(boundary), &mut visit).map(drop)
            }
            _ => Ok(()),
        }
    }

    fn scan_table(
        &self,
        txn: &Txn<'_>,
        table: Table,
        from: &[u8],
        visit: &mut Visitor<'_>,
    ) -> Result<ControlFlow<()>, Failure> {
        let mut flow = ControlFlow::Continue(());
        if table.rows > 0 {
            txn.scan_table(self.space, (self.slot, table.id), from, &mut |key, contents| {
                let mut contents = Bytes::from([key, contents].concat());
                flow = visit(Row::decode(txn, self.space, contents.split_to(key.len()), contents)?)?;
                Ok(flow)
            })?;
        }
        Ok(flow)
    }

    /// Adds a row, which must not exist.
    pub fn insert(&mut self, txn: &mut Txn<'_>, subkey: &[u8], value: Blob) -> Result<(), Failure> {
        let id = self.count_new_row(txn, subkey, (subkey.len() + value.len()) as u64)?;
        if let Some(added) = &mut self.all_added {
            added.insert(hash_of(subkey));
        }
        let key = keys::member(self.space, self.slot, id, subkey);
        if let Some((row, _)) = keys::tail_of(&key) {
            let tail = &subkey[keys::MAX_INLINE_SUBKEY_LEN..];
            txn.put_element(
                &row,
                Meta { checksum: checksum(tail), ..Meta::default() },
                tail.to_vec().into(),
            )?;
        }
        let sequence = if self.space == Space::Values { txn.next_version() } else { 0 };
        self.write(txn, &key, sequence, value)
    }

    /// Overwrites a row, which must exist and have this [size](Row::size) and [sequence number](Row::sequence).
    pub fn update(
        &mut self,
        txn: &mut Txn<'_>,
        subkey: &[u8],
        (old_size, sequence): (u64, u64),
        value: Blob,
    ) -> Result<(), Failure> {
        let table = self.table_mut(subkey);
        table.bytes = (table.bytes + value.len() as u64).saturating_sub(old_size);
        let id = table.id;
        let key = keys::member(self.space, self.slot, id, subkey);
        txn.release_element(&key, old_size)?;
        self.write(txn, &key, sequence, value)
    }

    /// Removes a row, which must exist and have a value of `old_size` bytes.
    pub fn remove(&mut self, txn: &mut Txn<'_>, subkey: &[u8], old_size: u64) -> Result<(), Failure> {
        txn.budget.charge_row()?;
        self.deletions += 1;
        let table = self.table_mut(subkey);
        table.rows = table.rows.checked_sub(1).ok_or_else(malformed)?;
        table.bytes = table.bytes.saturating_sub(subkey.len() as u64 + old_size);
        table.deletions += 1;
        let id = table.id;
        txn.delete_member(&keys::member(self.space, self.slot, id, subkey), old_size).map(drop)
    }

    /// Removes all rows, in the background if there are many.
    pub fn clear(&mut self, txn: &mut Txn<'_>) -> Result<(), Failure> {
        for table in std::mem::take(&mut self.tables).iter() {
            let dropped = Dropped::Members { space: self.space, cursor: Blob::default() };
            match table.rows {
                0 => txn.delete_row(&keys::guard(self.space, self.slot, table.id))?,
                rows => txn.drop_rows((self.slot, table.id), dropped, rows, table.bytes)?,
            }
        }
        Ok(())
    }

    /// Copies all rows to a new table in `slot`.
    pub(super) fn copy_to(&self, txn: &mut Txn<'_>, slot: u16) -> Result<Tables, Failure> {
        let mut copy = Members::open(slot, self.space, Tables::default());
        let mut next = Some(Blob::default());
        while let Some(from) = next {
            let (rows, after) = self.next_rows(txn, &from, MOVES_PER_STEP)?;
            next = after;
            for row in &rows {
                copy.adopt(txn, row, Txn::copy_element)?;
            }
        }
        Ok(copy.tables)
    }

    /// Moves rows away from the tombstones if that is due, and returns the state for the header.
    pub(super) fn finish(mut self, txn: &mut Txn<'_>) -> Result<Tables, Failure> {
        if self.deletions == 0 {
            return Ok(self.tables);
        }
        if self.len() == 0 {
            self.clear(txn)?;
            return Ok(self.tables);
        }

        // Start a new table once the current one has too many tombstones.
        let Tables { current, previous } = &mut self.tables;
        let tolerated =
            txn.config().max_tombstones_per_row * current.rows + txn.config().max_ignored_tombstones;
        if previous.is_none() && current.deletions > tolerated {
            *previous = Some(PreviousTable { table: std::mem::take(current), boundary: Blob::default() });
        }

        // Move some members out of the previous table, in proportion to this command's deletions.
        let mut moves = MIN_MOVES.max(MOVES_PER_DELETION * self.deletions);
        while moves > 0 && self.tables.previous.is_some() {
            // Moving must not make a command fail. One that exceeds a reduced budget is merely run again.
            if !txn.budget.is_reduced() && txn.is_half_spent() {
                break;
            }
            let step = moves.min(MOVES_PER_STEP);
            self.move_rows(txn, step)?;
            moves -= step;
        }
        Ok(self.tables)
    }

    /// Moves about `count` rows from the previous table to the current one, and advances the boundary past them.
    fn move_rows(&mut self, txn: &mut Txn<'_>, count: u64) -> Result<(), Failure> {
        let Some(PreviousTable { mut table, boundary }) = self.tables.previous.clone() else { return Ok(()) };
        let (rows, next_boundary) = self.next_rows(txn, &boundary, count)?;

        // Without a previous table, every subkey belongs to the current one.
        self.tables.previous = None;
        for row in &rows {
            self.adopt(txn, row, |txn, from, to, _| txn.move_element(from, to))?;
            if self.space == Space::Index {
                txn.delete_row(&row.key)?;
            }
            table.rows = table.rows.checked_sub(1).ok_or_else(malformed)?;
            table.bytes = table.bytes.saturating_sub(row.subkey_len() + row.size);
        }

        match next_boundary {
            Some(boundary) => self.tables.previous = Some(PreviousTable { table, boundary }),
            None if table.rows == 0 => txn.delete_row(&keys::guard(self.space, self.slot, table.id))?,
            None => return Err(malformed()),
        }
        Ok(())
    }

    /// Returns about `count` rows from the boundary `from` on, and the next boundary if there are more.
    fn next_rows(&self, txn: &Txn<'_>, from: &[u8], count: u64) -> Result<(Vec<Row>, Option<Blob>), Failure> {
        let mut rows = Vec::<Row>::new();
        let mut weight = 0;
        let mut next = None;
        self.scan(txn, from, |row| {
            // The header holds only the start of a subkey, so rows that share that start have to move together.
            if weight >= count && rows.last().is_some_and(|last| last.boundary() != row.boundary()) {
                next = Some(row.boundary().to_vec().into());
                return Ok(ControlFlow::Break(()));
            }
            weight += 1 + (row.memory() / BYTES_PER_MOVE) as u64;
            rows.push(row);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((rows, next))
    }

    /// Adds a row of another table. `transfer` copies or moves a row in the record format that has the given size.
    fn adopt<'t>(
        &mut self,
        txn: &mut Txn<'t>,
        row: &Row,
        transfer: impl Fn(&mut Txn<'t>, &[u8], &[u8], u64) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let id = self.count_new_row(txn, row.subkey(), row.subkey_len() + row.size)?;
        let key = keys::moved_member(&row.key, self.slot, id);
        if let Some(((from, size), (to, _))) = keys::tail_of(&row.key).zip(keys::tail_of(&key)) {
            transfer(txn, &from, &to, size)?;
        }
        match self.space {
            Space::Values => transfer(txn, &row.key, &key, row.size),
            Space::Index => {
                txn.budget.charge_row()?;
                txn.put(&key, &row.contents)
            }
        }
    }

    /// Counts a row whose subkey and value take `bytes`, and returns the ID of its table, which is created if
    /// necessary.
    fn count_new_row(&mut self, txn: &mut Txn<'_>, subkey: &[u8], bytes: u64) -> Result<u64, Failure> {
        let space = self.space;
        let slot = self.slot;
        let table = self.table_mut(subkey);
        if table.id == 0 {
            table.id = txn.next_version();
            txn.put_guard(space, slot, table.id)?;
        }
        table.rows += 1;
        table.bytes += bytes;
        Ok(table.id)
    }

    fn write(&self, txn: &mut Txn<'_>, key: &[u8], sequence: u64, value: Blob) -> Result<(), Failure> {
        txn.budget.charge_row()?;
        txn.budget.charge_work(key.len() as u64)?;
        txn.require_disk_space();
        match self.space {
            Space::Values => {
                let meta = Meta { version: sequence, checksum: checksum(&value), ..Meta::default() };
                txn.put_element(key, meta, value)
            }
            Space::Index => {
                txn.budget.charge_work(value.len() as u64)?;
                txn.put(key, &value)
            }
        }
    }
}

impl Txn<'_> {
    /// Deletes a member whose value has `size` bytes. Returns the number of tails and chunks that it had.
    pub(in crate::kv::txn) fn delete_member(&mut self, row: &[u8], size: u64) -> Result<u32, Failure> {
        let chunks = self.delete_element(row, size)?;
        let Some((tail, size)) = keys::tail_of(row) else { return Ok(chunks) };
        Ok(chunks + 1 + self.delete_element(&tail, size)?)
    }

    /// Writes the guard of a table. It must exist whenever another row of the table does.
    pub fn put_guard(&mut self, space: Space, slot: u16, id: u64) -> Result<(), Failure> {
        let row = keys::guard(space, slot, id);
        match space {
            Space::Values => {
                self.put_value(&row, &Meta { checksum: checksum(&[]), ..Meta::default() }, Blob::default())
            }
            Space::Index => self.put(&row, &[]),
        }
    }
}
