//! The log entry that a batch is building, readable by row and with savepoints.
//!
//! A write is encoded straight into the entry, and an ordered index points to the latest one for each row. Rolling back
//! truncates the entry. A transaction's part of the entry is rewritten only if it has overwritten its own writes, or has
//! instructions or large values.

use crate::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::entry::{self, Change, EntryItem, Instruction, Mutation};
use crate::kv::model::{Bucket, KeyCount};
use crate::store::keys::RowKey;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};

/// A larger value is shared rather than copied until its transaction commits, so that reading it back is cheap.
pub const MAX_COPIED_VALUE_BYTES: usize = 4096;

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
        match value.len() > MAX_COPIED_VALUE_BYTES {
            true => Contents::LargeValue { header, value },
            false => Contents::Value { header, value },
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
    /// Where the write is encoded in the entry.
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

/// A state that [`Overlay::roll_back`] can return to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Savepoint {
    payload: usize,
    writes: usize,
    count_deltas: usize,
    instructions: usize,
    messages: usize,
    pending_bytes: u64,
}

/// The effects of the transactions in a batch.
#[derive(Debug, Default)]
pub struct Overlay {
    payload: Vec<u8>,
    writes: Vec<Write>,
    latest: BTreeMap<RowKey, usize>,
    /// Changes to the key counts, which are added up when the batch is closed.
    pub count_deltas: Vec<(Bucket, KeyCount)>,
    pub instructions: Vec<Instruction>,
    /// The pub/sub messages of the current transaction.
    pub messages: Vec<crate::kv::model::Message>,
    /// Where the current transaction began.
    committed: Savepoint,
    /// The encoded size of the current transaction's writes.
    pending_bytes: u64,
}

impl Overlay {
    /// Continues the entry that starts with `payload`.
    pub fn new(payload: Vec<u8>) -> Overlay {
        let committed = Savepoint { payload: payload.len(), ..Savepoint::default() };
        Overlay { payload, committed, ..Overlay::default() }
    }

    /// Returns the size of the entry without the current transaction.
    pub fn committed_bytes(&self) -> usize {
        self.committed.payload
    }

    /// Returns the entry. There must be no current transaction, and the rows cannot be read afterwards.
    pub fn take_payload(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.payload)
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
        };
        (row, contents)
    }

    pub fn get(&self, row: &[u8]) -> Option<Contents<'_>> {
        self.latest.get(row).map(|position| self.decode(&self.writes[*position]).1)
    }

    /// Returns the written rows with `from <= row < to`. Requires `from < to`.
    pub fn range(&self, from: &[u8], to: &[u8]) -> impl DoubleEndedIterator<Item = (&[u8], Contents<'_>)> {
        let rows = self.latest.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
        rows.map(|(_, position)| self.decode(&self.writes[*position]))
    }

    /// Records a write, and returns whether it supersedes an earlier write in the same transaction.
    pub fn write(&mut self, row: &[u8], contents: Contents<'_>, change: Option<Change>) -> Result<bool> {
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
        let start = self.payload.len();
        EntryItem::Write { row, mutation, change }.append_to(&mut self.payload)?;
        let (item, size) = (start..self.payload.len(), (self.payload.len() - start + omitted) as u64);
        let previous = self.latest.insert(RowKey::from_slice(row), self.writes.len());
        let superseded = previous.filter(|position| *position >= self.committed.writes);
        if let Some(position) = superseded {
            self.writes[position].superseded = true;
            self.pending_bytes -= self.writes[position].size;
        }
        self.pending_bytes += size;
        self.writes.push(Write { item, attachment, size, previous, superseded: false });
        Ok(superseded.is_some())
    }

    /// Returns the number of bytes that the current transaction adds to the log entry.
    pub fn pending_bytes(&self) -> u64 {
        self.pending_bytes
    }

    /// Whether the current transaction has any effect.
    pub fn has_pending(&self) -> bool {
        self.writes.len() > self.committed.writes || self.instructions.len() > self.committed.instructions
    }

    /// Returns the rows that were written after `savepoint`, without duplicates.
    pub fn rows_since(&self, savepoint: Savepoint) -> impl Iterator<Item = &[u8]> {
        self.writes
            .iter()
            .skip(savepoint.writes)
            .filter(|write| !write.superseded)
            .map(|write| self.decode(write).0)
    }

    /// Returns the rows that the current transaction has written, without duplicates.
    pub fn pending_rows(&self) -> impl Iterator<Item = &[u8]> {
        self.rows_since(self.committed)
    }

    pub fn savepoint(&self) -> Savepoint {
        Savepoint {
            payload: self.payload.len(),
            writes: self.writes.len(),
            count_deltas: self.count_deltas.len(),
            instructions: self.instructions.len(),
            messages: self.messages.len(),
            pending_bytes: self.pending_bytes,
        }
    }

    /// Discards the effects since `savepoint`, which must belong to the current transaction.
    pub fn roll_back(&mut self, savepoint: Savepoint) {
        while self.writes.len() > savepoint.writes
            && let Some(write) = self.writes.pop()
        {
            let row = RowKey::from_slice(self.decode(&write).0);
            match write.previous {
                Some(position) => {
                    self.writes[position].superseded &= position < self.committed.writes;
                    self.latest.insert(row, position);
                }
                None => drop(self.latest.remove(&row)),
            }
        }
        self.payload.truncate(savepoint.payload);
        self.count_deltas.truncate(savepoint.count_deltas);
        self.instructions.truncate(savepoint.instructions);
        self.messages.truncate(savepoint.messages);
        self.pending_bytes = savepoint.pending_bytes;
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
        self.pending_bytes = 0;
        self.committed = self.savepoint();
        Ok(())
    }

    /// Puts the current transaction into its final form: its instructions, and then the writes that remain.
    fn rewrite(&mut self) -> Result<()> {
        let start = self.committed.payload;
        let draft = self.payload.split_off(start);
        // The extra capacity keeps the rest of the entry from reallocating a large payload.
        self.payload.reserve(self.pending_bytes as usize + 256);
        EntryItem::Transaction.append_to(&mut self.payload)?;
        for instruction in &self.instructions[self.committed.instructions..] {
            EntryItem::Instruction(instruction.clone()).append_to(&mut self.payload)?;
        }
        for write in self.writes[self.committed.writes..].iter_mut().filter(|write| !write.superseded) {
            let (encoded, moved_to) =
                (&draft[write.item.start - start..write.item.end - start], self.payload.len());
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
