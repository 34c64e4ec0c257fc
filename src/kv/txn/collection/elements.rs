//! The rows that hold the elements of collections. Like a string, a large element is divided into chunks, so that every
//! row fits into a log entry and into one step of a migration.
//!
//! An element is read from the snapshot in which it was found, so its chunks need no pins, and are deleted with it.

use crate::api::Item;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode};
use crate::kv::model::{Failure, check_value_size, malformed};
use crate::kv::txn::Txn;
use crate::store::keys;
use crate::store::record::{self, CHUNK_SIZE, ChunkLayout, Meta};

fn slot_of(row: &[u8]) -> Result<u16, Failure> {
    keys::decode_slot(row).ok_or_else(malformed)
}

impl Txn<'_> {
    /// Checks that an item that stores strings of these `lengths` can be restored from a backup. Every command that
    /// adds to a collection must call this.
    pub(crate) fn check_item(&self, lengths: impl IntoIterator<Item = usize>) -> Result<(), Failure> {
        let size = Item::size_of(lengths);
        let limit = self.config().request_limits().item_bytes();
        if size <= limit {
            return Ok(());
        }
        let detail =
            format!("an element of a collection is limited to {limit} bytes, but this one takes {size}");
        let hint = "store it in a string key, or raise --max-transaction-size on every node";
        Err(Error::new(ErrorCode::RequestTooLarge, detail).hint(hint).into())
    }

    /// Like [`Txn::check_item`], for a value with a name that may be empty.
    pub(crate) fn check_element(&self, name: &[u8], value: &[u8]) -> Result<(), Failure> {
        check_value_size(value.len() as u64, self.config().max_value)?;
        self.check_item([name.len(), value.len()])
    }

    /// Writes an element. A previous one in `row` must have been [released](Txn::release_element).
    pub(super) fn put_element(&mut self, row: &[u8], meta: Meta, value: Blob) -> Result<(), Failure> {
        if value.len() <= CHUNK_SIZE {
            return self.put_value(row, &meta, value);
        }
        let upload = self.next_version();
        let chunks = Some(self.put_chunks(slot_of(row)?, upload, &value)?);
        self.put(row, &record::encode(&Meta { size: value.len() as u64, chunks, ..meta }, &[]))
    }

    /// Deletes the chunks of the element in `row`, which has `size` bytes. Returns their number.
    pub(super) fn release_element(&mut self, row: &[u8], size: u64) -> Result<u32, Failure> {
        let Some((meta, layout)) = self.chunks_of(row, size)? else { return Ok(0) };
        let count = layout.count(meta.size);
        for number in 0..count {
            self.delete_row(&keys::chunk(slot_of(row)?, layout.upload, number))?;
        }
        Ok(count)
    }

    /// Like [`Txn::release_element`], but also deletes `row`.
    pub(super) fn delete_element(&mut self, row: &[u8], size: u64) -> Result<u32, Failure> {
        let chunks = self.release_element(row, size)?;
        self.delete_row(row).map(|()| chunks)
    }

    /// Copies an element of `size` bytes.
    pub(super) fn copy_element(&mut self, from: &[u8], to: &[u8], size: u64) -> Result<(), Failure> {
        // The copy may share the stored value, but a Raft snapshot or a migration sends it once per row.
        self.budget.charge_work(size)?;
        let Some((meta, layout)) = self.chunks_of(from, size)? else { return self.copy_value(from, to) };
        let upload = self.next_version();
        let chunks = Some(self.copy_chunks((slot_of(from)?, layout), (slot_of(to)?, upload), meta.size)?);
        self.put(to, &record::encode(&Meta { chunks, ..meta }, &[]))
    }

    /// Moves an element within its slot.
    pub(super) fn move_element(&mut self, from: &[u8], to: &[u8]) -> Result<(), Failure> {
        self.copy_value(from, to)?;
        self.delete_row(from)
    }

    fn chunks_of(&self, row: &[u8], size: u64) -> Result<Option<(Meta, ChunkLayout)>, Failure> {
        let stored = if size > CHUNK_SIZE as u64 { self.load(row)? } else { None };
        Ok(stored.and_then(|stored| stored.meta.chunks.map(|layout| (stored.meta, layout))))
    }
}
