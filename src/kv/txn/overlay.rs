//! The log entry that a batch is building, readable by row and with savepoints.
//!
//! A write is encoded straight into the entry, and an ordered index points to the latest one for each row. Rolling back
//! truncates the entry. A transaction's part of the entry is rewritten only if it has overwritten its own
//! writes, or has instructions or large values.
//!
//! Consecutive transactions tend to change the same pages of a tree, so pages are kept apart, and only their final
//! images are appended to the entry.

use crate::api::slots::{HASH_SLOT_COUNT, database_of_slot};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::entry::{self, Change, EntryItem, Instruction, Mutation};
use crate::kv::model::{DatabaseCounts, KeyCount, Notification, delta};
use crate::kv::tree::Page;
use crate::store::keys::RowKey;
use crate::store::state::View;
use foldhash::HashMap;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};

/// A larger value is shared rather than copied until its transaction commits, so that reading it back is cheap.
pub const MAX_COPIED_VALUE_BYTES: usize = 4096;

/// Superseded writes are not freed until they take this many bytes.
const MIN_FREED_BYTES: u64 = 256 << 10;
/// An upper bound on the bytes that a write adds to the entry in addition to its row and contents.
const ITEM_OVERHEAD: usize = 8;

/// The new contents of a row. See [`Mutation`].
#[derive(Debug, Clone, Copy)]
pub enum Contents<'a> {
    Deleted,
    Row(&'a [u8]),
    Value {
        header: &'a [u8],
        value: &'a [u8],
    },
    LargeValue {
        header: &'a [u8],
        value: &'a Blob,
    },
    Link {
        header: &'a [u8],
        source: &'a [u8],
        /// The new record as this replica stores it, with the source's value pointer.
        record: &'a [u8],
    },
}

impl<'a> Contents<'a> {
    pub fn of_value(header: &'a [u8], value: &'a Blob) -> Contents<'a> {
        if value.len() > MAX_COPIED_VALUE_BYTES {
            Contents::LargeValue { header, value }
        } else {
            Contents::Value { header, value }
        }
    }

    /// Returns the row in the form in which the store would return it.
    pub fn encoded(self) -> Option<Cow<'a, [u8]>> {
        match self {
            Contents::Deleted => None,
            Contents::Row(row) | Contents::Link { record: row, .. } => Some(Cow::Borrowed(row)),
            Contents::Value { header, value } => Some(Cow::Owned([header, value].concat())),
            Contents::LargeValue { header, value } => Some(Cow::Owned([header, value].concat())),
        }
    }
}

#[derive(Debug)]
struct Write {
    /// Where the write is encoded in the entry. Meaningless for a superseded write once its transaction has committed.
    item: Range<usize>,
    /// The value of a [`Contents::LargeValue`], or the record of a [`Contents::Link`].
    attachment: Option<Blob>,
    /// The number of bytes that the write adds to the log.
    size: u64,
    /// The position of the previous write to the same row.
    previous: Option<usize>,
    /// Whether a later write in the same transaction replaces this one, in which case this one is not logged.
    superseded: bool,
}

/// How a changed page is logged. Either way, it counts toward the size of its transaction as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageLogging {
    Whole,
    /// As a [`Mutation::Patch`]. That takes far fewer bytes, but makes every replica read the page.
    Delta,
}

/// The latest image of a page.
#[derive(Debug)]
struct PageWrite {
    logging: PageLogging,
    /// `None` if the page is deleted.
    page: Option<Page>,
    /// The number of transactions that were committed before the one that wrote it.
    transaction: usize,
}

impl PageWrite {
    fn size(&self, row: &[u8]) -> usize {
        ITEM_OVERHEAD + row.len() + self.page.as_ref().map_or(0, Page::size)
    }
}

/// The sizes that a rollback restores.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Sizes {
    /// The bytes and rows that the current transaction adds to the entry.
    pending_bytes: u64,
    pending_rows: u64,
    /// The memory of the current transaction's superseded writes.
    superseded_bytes: u64,
    /// The encoded size of all pages.
    page_bytes: usize,
}

/// A state that [`Overlay::roll_back`] can return to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Savepoint {
    payload: usize,
    writes: usize,
    count_deltas: usize,
    instructions: usize,
    messages: usize,
    replaced_pages: usize,
    sizes: Sizes,
}

/// The effects of the transactions in a batch.
#[derive(Debug, Default)]
pub struct Overlay {
    payload: Vec<u8>,
    writes: Vec<Write>,
    latest: BTreeMap<RowKey, usize>,
    pages: HashMap<RowKey, PageWrite>,
    /// The images that the current transaction has replaced, oldest first.
    replaced_pages: Vec<(RowKey, Option<PageWrite>)>,
    transactions: usize,
    /// Changes to the key counts of slots, which are added up when the batch is closed.
    pub count_deltas: Vec<(u16, KeyCount)>,
    /// The sum of the first `summed_deltas` of them. It is kept only if a database has a limit.
    delta_sums: DatabaseCounts,
    summed_deltas: usize,
    pub instructions: Vec<Instruction>,
    /// The pub/sub messages of the current transaction.
    pub messages: Vec<crate::kv::model::Message>,
    /// Where the current transaction began.
    committed: Savepoint,
    sizes: Sizes,
}

impl Overlay {
    /// Continues the entry that starts with `payload`.
    pub fn new(payload: Vec<u8>) -> Overlay {
        let committed = Savepoint { payload: payload.len(), ..Savepoint::default() };
        Overlay { payload, committed, ..Overlay::default() }
    }

    /// Returns the size of the entry without the current transaction.
    pub fn committed_bytes(&self) -> usize {
        self.committed.payload + self.committed.sizes.page_bytes
    }

    /// Returns the entry. There must be no current transaction, and the rows cannot be read afterwards.
    /// `before` has the rows to which the entry will be applied.
    pub fn take_payload(&mut self, before: &dyn View) -> Result<Vec<u8>> {
        let mut payload = std::mem::take(&mut self.payload);
        if !self.pages.is_empty() {
            let mut pages: Vec<_> = self.pages.drain().collect();
            pages.sort_unstable_by(|left, right| left.0.cmp(&right.0));
            payload.reserve(self.sizes.page_bytes + 256);
            for (row, PageWrite { page, logging, .. }) in pages {
                let patch = match (&page, logging) {
                    (Some(page), PageLogging::Delta) => {
                        before.get_shared(&row)?.and_then(|old| delta::between(&old, page.bytes()))
                    }
                    _ => None,
                };
                let mutation = match (&page, &patch) {
                    (None, _) => Mutation::Delete,
                    (Some(page), None) => Mutation::Put(page.bytes()),
                    (Some(_), Some(patch)) => Mutation::Patch(patch),
                };
                EntryItem::Write { row: &row, mutation, change: None }.append_to(&mut payload)?;
            }
        }
        Ok(payload)
    }

    /// Returns the changes that the current transaction has made to the key counts, each with its database.
    pub fn pending_deltas(&self) -> impl Iterator<Item = (u8, KeyCount)> {
        self.count_deltas[self.committed.count_deltas..]
            .iter()
            .map(|(slot, delta)| (database_of_slot(*slot), *delta))
    }

    /// Returns how the batch has changed the count of `database`, including the current transaction.
    pub fn delta_of(&mut self, database: u8) -> KeyCount {
        for (slot, delta) in &self.count_deltas[self.summed_deltas..self.committed.count_deltas] {
            self.delta_sums.add(database_of_slot(*slot), *delta);
        }
        self.summed_deltas = self.committed.count_deltas;
        let mut sum = self.delta_sums.get(database);
        for (_, delta) in self.pending_deltas().filter(|(other, _)| *other == database) {
            sum += delta;
        }
        sum
    }

    /// Returns the change of each key count row that the batch has touched, sorted by slot.
    pub fn take_count_deltas(&mut self) -> Vec<(u16, KeyCount)> {
        let mut deltas = std::mem::take(&mut self.count_deltas);
        // The size of database 0 is kept in slot 0.
        let mut sizes = KeyCount::default();
        deltas.retain_mut(|(slot, delta)| {
            if *slot < HASH_SLOT_COUNT {
                sizes += delta.of_database();
                *delta = *delta - delta.of_database();
            }
            *delta != KeyCount::default()
        });
        if sizes != KeyCount::default() {
            deltas.push((0, sizes));
        }
        deltas.sort_unstable_by_key(|(slot, _)| *slot);
        deltas.dedup_by(|(slot, delta), (previous, sum)| {
            if slot == previous {
                *sum += *delta;
            }
            slot == previous
        });
        deltas
    }

    fn decode<'a>(&'a self, write: &'a Write) -> (&'a [u8], Contents<'a>) {
        let Some(Ok(EntryItem::Write { row, mutation, .. })) =
            entry::items(&self.payload[write.item.clone()]).next()
        else {
            unreachable!("the item was encoded by `Overlay::write`")
        };
        let contents = match (mutation, &write.attachment) {
            (Mutation::Delete, _) => Contents::Deleted,
            (Mutation::Put(row), _) => Contents::Row(row),
            (Mutation::PutValue { header, value }, None) => Contents::Value { header, value },
            (Mutation::PutValue { header, .. }, Some(value)) => Contents::LargeValue { header, value },
            (Mutation::LinkValue { header, source }, record) => {
                Contents::Link { header, source, record: record.as_deref().unwrap_or_default() }
            }
            (Mutation::Patch(_), _) => unreachable!("pages are kept apart from the writes"),
        };
        (row, contents)
    }

    pub fn get(&self, row: &[u8]) -> Option<Contents<'_>> {
        self.latest.get(row).map(|position| self.decode(&self.writes[*position]).1)
    }

    /// Returns the written rows with `from <= row < to`. Requires `from < to`.
    pub fn range(&self, from: &[u8], to: &[u8]) -> impl Iterator<Item = (&[u8], Contents<'_>)> {
        let rows = self.latest.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
        rows.map(|(_, position)| self.decode(&self.writes[*position]))
    }

    /// Records a write, and returns whether it supersedes an earlier write in the same transaction.
    pub fn write(&mut self, row: &[u8], contents: Contents<'_>, mut change: Option<Change>) -> Result<bool> {
        let (mutation, attachment, omitted) = match contents {
            Contents::Deleted => (Mutation::Delete, None, 0),
            Contents::Row(row) => (Mutation::Put(row), None, 0),
            Contents::Value { header, value } => (Mutation::PutValue { header, value }, None, 0),
            // The length of the value takes up to four more bytes.
            Contents::LargeValue { header, value } => {
                (Mutation::PutValue { header, value: &[] }, Some(value.clone()), value.len() + 4)
            }
            Contents::Link { header, source, record } => {
                (Mutation::LinkValue { header, source }, Some(record.to_vec().into()), 0)
            }
        };
        if self.payload.len() == self.committed.payload {
            EntryItem::Transaction.append_to(&mut self.payload)?;
        }
        let previous = self.latest.insert(RowKey::from(row), self.writes.len());
        let superseded = previous.filter(|position| *position >= self.committed.writes);
        if let Some(position) = superseded {
            change = change.map(|change| self.net_change(position, change));
        }
        let start = self.payload.len();
        EntryItem::Write { row, mutation, change }.append_to(&mut self.payload)?;
        let item = start..self.payload.len();
        let size = (self.payload.len() - start + omitted) as u64;
        if let Some(position) = superseded {
            self.writes[position].superseded = true;
            self.sizes.pending_bytes -= self.writes[position].size;
            self.sizes.superseded_bytes += self.writes[position].size + size_of::<Write>() as u64;
        }
        self.sizes.pending_bytes += size;
        self.sizes.pending_rows += u64::from(superseded.is_none());
        self.writes.push(Write { item, attachment, size, previous, superseded: false });
        Ok(superseded.is_some())
    }

    /// Returns the net effect of the write at `position` and the `change` that supersedes it.
    fn net_change(&self, position: usize, change: Change) -> Change {
        match entry::items(&self.payload[self.writes[position].item.clone()]).next() {
            Some(Ok(EntryItem::Write { change: Some(earlier), .. })) => change.after(earlier),
            _ => change,
        }
    }

    /// Adds a notification, which counts toward the size of the transaction with the memory that it takes.
    pub fn push_notification(&mut self, notification: Notification) {
        self.sizes.pending_bytes += notification.weight() as u64;
        self.instructions.push(Instruction::Notify(notification));
    }

    pub fn push_undone_element(&mut self, key: Blob, name: Blob) {
        self.push_sized(
            size_of::<Instruction>() + key.len() + name.len(),
            Instruction::UndoneElement { key, name },
        );
    }

    /// Adds an instruction that counts as `bytes` toward the size of the transaction.
    pub fn push_sized(&mut self, bytes: usize, instruction: Instruction) {
        self.sizes.pending_bytes += bytes as u64;
        self.instructions.push(instruction);
    }

    /// Returns a page that was written with [`Overlay::write_page`]. The inner `None` means that it was deleted.
    pub fn page(&self, row: &[u8]) -> Option<Option<&Page>> {
        self.pages.get(row).map(|write| write.page.as_ref())
    }

    /// Writes or deletes a page. Only [`Overlay::page`] can read it.
    pub fn write_page(&mut self, row: RowKey, page: Option<Page>, logging: PageLogging) {
        let write = PageWrite { logging, page, transaction: self.transactions };
        let size = write.size(&row);
        let replaced = self.pages.insert(row.clone(), write);
        let replaced_size = replaced.as_ref().map_or(0, |replaced| replaced.size(&row));
        self.sizes.page_bytes = self.sizes.page_bytes + size - replaced_size;
        self.sizes.pending_bytes += size as u64;
        if is_first_write(self.transactions, &replaced) {
            self.sizes.pending_rows += 1
        } else {
            self.sizes.pending_bytes -= replaced_size as u64
        }
        self.replaced_pages.push((row, replaced));
    }

    /// Returns the instructions of the current transaction.
    pub fn pending_instructions(&self) -> &[Instruction] {
        &self.instructions[self.committed.instructions..]
    }

    /// Returns the number of rows that the current transaction has written.
    pub fn pending_row_count(&self) -> u64 {
        self.sizes.pending_rows
    }

    /// Returns the number of bytes that the current transaction adds to the log entry.
    pub fn pending_bytes(&self) -> u64 {
        self.sizes.pending_bytes
    }

    /// Whether the current transaction has any effect.
    pub fn has_pending(&self) -> bool {
        self.sizes.pending_rows > 0 || self.instructions.len() > self.committed.instructions
    }

    /// Returns the rows that were written after `savepoint`, without duplicates.
    pub fn rows_since(&self, savepoint: Savepoint) -> impl Iterator<Item = &[u8]> {
        let writes = self.writes.iter().skip(savepoint.writes).filter(|write| !write.superseded);
        let pages = self.replaced_pages.iter().skip(savepoint.replaced_pages);
        let pages = pages.filter(|(_, replaced)| is_first_write(self.transactions, replaced));
        writes.map(|write| self.decode(write).0).chain(pages.map(|(row, _)| &row[..]))
    }

    /// Returns the rows that the current transaction has written, without duplicates.
    pub fn pending_rows(&self) -> impl Iterator<Item = &[u8]> {
        self.rows_since(self.committed)
    }

    /// Returns the rows that the batch has written before the current transaction.
    pub fn rows_of_earlier_transactions(&self) -> impl Iterator<Item = &[u8]> {
        // A superseded write has left the entry, and its successor has the same row.
        let earlier = self.writes[..self.committed.writes].iter().filter(|write| !write.superseded);
        earlier.map(|write| self.decode(write).0)
    }

    pub fn savepoint(&self) -> Savepoint {
        Savepoint {
            payload: self.payload.len(),
            writes: self.writes.len(),
            count_deltas: self.count_deltas.len(),
            instructions: self.instructions.len(),
            messages: self.messages.len(),
            replaced_pages: self.replaced_pages.len(),
            sizes: self.sizes,
        }
    }

    /// Discards the effects since `savepoint`, which must belong to the current transaction.
    pub fn roll_back(&mut self, savepoint: Savepoint) {
        while self.writes.len() > savepoint.writes
            && let Some(write) = self.writes.pop()
        {
            let row = RowKey::from(self.decode(&write).0);
            match write.previous {
                Some(position) => {
                    self.writes[position].superseded &= position < self.committed.writes;
                    self.latest.insert(row, position);
                }
                None => drop(self.latest.remove(&row)),
            }
        }
        for (row, replaced) in self.replaced_pages.drain(savepoint.replaced_pages..).rev() {
            match replaced {
                Some(write) => drop(self.pages.insert(row, write)),
                None => drop(self.pages.remove(&row)),
            }
        }
        self.payload.truncate(savepoint.payload);
        self.count_deltas.truncate(savepoint.count_deltas);
        self.instructions.truncate(savepoint.instructions);
        self.messages.truncate(savepoint.messages);
        self.sizes = savepoint.sizes;
    }

    /// Frees what only a rollback to `savepoint` would need. Afterwards, the transaction can only be rolled back as a
    /// whole.
    #[inline]
    pub fn release(&mut self, savepoint: Savepoint) {
        if self.replaced_pages.len() > savepoint.replaced_pages {
            let is_obsolete = |(_, replaced): &mut (_, _)| !is_first_write(self.transactions, replaced);
            self.replaced_pages.extract_if(savepoint.replaced_pages.., is_obsolete).for_each(drop);
        }
        let Sizes { superseded_bytes, pending_bytes, pending_rows, .. } = self.sizes;
        if superseded_bytes > MIN_FREED_BYTES
            && superseded_bytes > pending_bytes + pending_rows * size_of::<Write>() as u64
        {
            self.free_superseded_writes();
        }
    }

    /// Keeps the memory of a transaction that writes the same rows again and again proportional to its effects.
    fn free_superseded_writes(&mut self) {
        let Savepoint { payload: start, writes: first, .. } = self.committed;
        let draft = self.payload.split_off(start);
        let writes = self.writes.split_off(first);
        self.payload.extend_from_slice(&draft[..writes.first().map_or(0, |write| write.item.start - start)]);
        for write in writes.iter().filter(|write| !write.superseded) {
            let mut previous = write.previous;
            while let Some(position) = previous.filter(|position| *position >= first) {
                previous = writes[position - first].previous;
            }
            let item = self.payload.len()..self.payload.len() + write.item.len();
            self.payload.extend_from_slice(&draft[write.item.start - start..write.item.end - start]);
            let moved = Write { item, previous, attachment: write.attachment.clone(), ..*write };
            self.latest.insert(RowKey::from(self.decode(&moved).0), self.writes.len());
            self.writes.push(moved);
        }
        self.sizes.superseded_bytes = 0;
        let mut deltas = BTreeMap::<u16, KeyCount>::new();
        for (slot, delta) in self.count_deltas.drain(self.committed.count_deltas..) {
            *deltas.entry(slot).or_default() += delta;
        }
        self.count_deltas.extend(deltas);
    }

    /// Discards the current transaction.
    pub fn abort(&mut self) {
        self.roll_back(self.committed);
    }

    /// Completes the current transaction, and starts the next one.
    pub fn commit(&mut self) -> Result<()> {
        let is_final = |write: &Write| !write.superseded && write.attachment.is_none();
        if self.instructions.len() > self.committed.instructions
            || !self.writes[self.committed.writes..].iter().all(is_final)
        {
            self.rewrite()?;
        }
        self.sizes = Sizes { page_bytes: self.sizes.page_bytes, ..Sizes::default() };
        self.replaced_pages.clear();
        self.transactions += 1;
        self.committed = self.savepoint();
        Ok(())
    }

    /// Puts the current transaction into its final form: its instructions, and then the writes that remain.
    fn rewrite(&mut self) -> Result<()> {
        let start = self.committed.payload;
        let draft = self.payload.split_off(start);
        // The extra capacity keeps the rest of the entry from reallocating a large payload.
        self.payload.reserve(self.sizes.pending_bytes as usize + 256);
        EntryItem::Transaction.append_to(&mut self.payload)?;
        for instruction in &self.instructions[self.committed.instructions..] {
            EntryItem::Instruction(instruction.clone()).append_to(&mut self.payload)?;
        }
        for write in self.writes[self.committed.writes..].iter_mut().filter(|write| !write.superseded) {
            let encoded = &draft[write.item.start - start..write.item.end - start];
            let moved_to = self.payload.len();
            match &write.attachment {
                None => self.payload.extend_from_slice(encoded),
                Some(attachment) => {
                    let missing = || Error::new(ErrorCode::Internal, "a write is missing from its entry");
                    let mut item = entry::items(encoded).next().ok_or_else(missing)??;
                    if let EntryItem::Write { mutation: Mutation::PutValue { value, .. }, .. } = &mut item {
                        *value = attachment;
                    }
                    item.append_to(&mut self.payload)?;
                }
            }
            write.item = moved_to..self.payload.len();
        }
        Ok(())
    }
}

/// Returns whether a page that `transaction` has replaced was not written by that transaction.
fn is_first_write(transaction: usize, replaced: &Option<PageWrite>) -> bool {
    replaced.as_ref().is_none_or(|replaced| replaced.transaction != transaction)
}
