//! The uncommitted writes of a batch, with savepoints.
//!
//! Writes are appended to a list, and an ordered index points to the latest one for each row. Rolling back pops
//! writes off the list.

use crate::codec::Blob;
use crate::error::Result;
use crate::kv::model::entry::{Change, EntryItem, Instruction, Mutation};
use crate::kv::model::{Bucket, KeyCount};
use smallvec::SmallVec;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;

type RowKey = SmallVec<[u8; 32]>;

/// The new contents of a row. See [`Mutation`].
#[derive(Debug)]
pub enum Contents {
    Deleted,
    Row(Vec<u8>),
    Value {
        header: Vec<u8>,
        value: Blob,
    },
    Link {
        header: Vec<u8>,
        source: Vec<u8>,
        /// The new record as this replica stores it, with the source's value pointer.
        record: Vec<u8>,
    },
}

impl Contents {
    /// Returns the row in the form in which the store would return it.
    pub fn encoded(&self) -> Option<Cow<'_, [u8]>> {
        match self {
            Contents::Deleted => None,
            Contents::Row(row) | Contents::Link { record: row, .. } => Some(Cow::Borrowed(row)),
            Contents::Value { header, value } => Some(Cow::Owned([&header[..], &value[..]].concat())),
        }
    }

    fn mutation(&self) -> Mutation<'_> {
        match self {
            Contents::Deleted => Mutation::Delete,
            Contents::Row(row) => Mutation::Put(row),
            Contents::Value { header, value } => Mutation::PutValue { header, value },
            Contents::Link { header, source, .. } => Mutation::LinkValue { header, source },
        }
    }
}

#[derive(Debug)]
struct Write {
    row: RowKey,
    contents: Contents,
    change: Option<Change>,
    /// The position of the previous write to the same row.
    previous: Option<usize>,
    /// Whether a later write in the same transaction replaces this one, in which case this one is not logged.
    superseded: bool,
}

impl Write {
    fn encoded_size(&self) -> u64 {
        self.contents.mutation().encoded_size(&self.row)
    }
}

/// A state that [`Overlay::roll_back`] can return to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Savepoint {
    writes: usize,
    count_deltas: usize,
    instructions: usize,
    messages: usize,
    pending_bytes: u64,
}

/// The effects of the transactions in a batch.
#[derive(Debug, Default)]
pub struct Overlay {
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
    pub fn get(&self, row: &[u8]) -> Option<&Contents> {
        self.latest.get(row).map(|position| &self.writes[*position].contents)
    }

    /// Returns the written rows with `from <= row < to`. Requires `from < to`.
    pub fn range(&self, from: &[u8], to: &[u8]) -> impl DoubleEndedIterator<Item = (&[u8], &Contents)> {
        let rows = self.latest.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
        rows.map(|(row, position)| (&row[..], &self.writes[*position].contents))
    }

    /// Records a write, and returns whether it supersedes an earlier write in the same transaction.
    pub fn write(&mut self, row: &[u8], contents: Contents, change: Option<Change>) -> bool {
        let previous = self.latest.insert(RowKey::from_slice(row), self.writes.len());
        let superseded = previous.filter(|position| *position >= self.committed.writes);
        if let Some(position) = superseded {
            self.writes[position].superseded = true;
            self.pending_bytes -= self.writes[position].encoded_size();
        }
        let write = Write { row: RowKey::from_slice(row), contents, change, previous, superseded: false };
        self.pending_bytes += write.encoded_size();
        self.writes.push(write);
        superseded.is_some()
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
            .map(|write| &write.row[..])
    }

    /// Returns the rows that the current transaction has written, without duplicates.
    pub fn pending_rows(&self) -> impl Iterator<Item = &[u8]> {
        self.rows_since(self.committed)
    }

    pub fn savepoint(&self) -> Savepoint {
        Savepoint {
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
            match write.previous {
                Some(position) => {
                    self.writes[position].superseded &= position < self.committed.writes;
                    self.latest.insert(write.row, position);
                }
                None => drop(self.latest.remove(&write.row)),
            }
        }
        self.count_deltas.truncate(savepoint.count_deltas);
        self.instructions.truncate(savepoint.instructions);
        self.messages.truncate(savepoint.messages);
        self.pending_bytes = savepoint.pending_bytes;
    }

    /// Discards the current transaction.
    pub fn abort(&mut self) {
        self.roll_back(self.committed);
    }

    /// Appends the current transaction to `payload`, and starts the next one.
    pub fn commit(&mut self, payload: &mut Vec<u8>) -> Result<()> {
        if self.has_pending() {
            // Reserve extra capacity so that appending the rest of the entry does not reallocate a large payload.
            payload.reserve(self.pending_bytes as usize + 256);
            EntryItem::Transaction.append_to(payload)?;
        }
        for instruction in &self.instructions[self.committed.instructions..] {
            EntryItem::Instruction(instruction.clone()).append_to(payload)?;
        }
        for write in self.writes[self.committed.writes..].iter().filter(|write| !write.superseded) {
            EntryItem::Write { row: &write.row, mutation: write.contents.mutation(), change: write.change }
                .append_to(payload)?;
        }
        self.pending_bytes = 0;
        self.committed = self.savepoint();
        Ok(())
    }
}
