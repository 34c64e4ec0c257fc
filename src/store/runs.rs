//! Copies values into *sorted runs*: stretches of value files in which the values are in the order of their keys.
//!
//! The log has values in the order in which they were written, but a snapshot, a backup, a move and a verification read
//! them in the order of their keys. That costs one random read for each value, or nine hours for 100 GB on a
//! cloud disk. If every value is in some sorted run, the same job reads each run from front to back, and the
//! kernel's readahead turns that into large reads. RocksDB's BlobDB stores values in the same way.
//!
//! The [write buffer](super::memtable) writes a run when it is drained, and [garbage collection](super::gc)
//! writes one in each round. Readers know nothing of runs.

use super::record::{self, ValuePointer};
use super::value_log::{ValueLog, ValueLogWriter};
use crate::error::{ErrorCode, Result};
use foldhash::HashMap;
use std::sync::Arc;

/// The bytes that are sorted in memory at a time, on a machine with enough of it.
pub(super) const SORT_BYTES: usize = 32 << 20;
/// Larger values are read fast enough in any order.
pub(super) const MAX_SMALL_VALUE: usize = 32 << 10;
/// `COPY` makes rows share a value. A shared value of at least this size is written once for all rows. A smaller one is
/// written once for the rows that are sorted together.
pub(super) const MIN_SHARED_SIZE: usize = 4 << 10;
/// Maximum number of values that are remembered to detect sharing.
pub(super) const MAX_TRACKED_VALUES: usize = 256 << 10;
/// Two values are read together if at most this many bytes lie between them. A cloud disk transfers that much
/// in the time of one request.
const MAX_GAP_BYTES: u32 = 32 << 10;
/// A read ends once it has this many bytes.
const MAX_READ_BYTES: u32 = 256 << 10;
/// Number of reads that the disk is told of in advance. That is about ten times faster than issuing them one by one.
const PREFETCH_DEPTH: usize = 8;

/// A value in the value log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StoredValue {
    pub pointer: ValuePointer,
    pub length: u32,
    checksum: u32,
}

impl StoredValue {
    /// Returns the value that a row points to, if it has a pointer.
    pub fn of(row: &[u8], contents: &[u8]) -> Option<StoredValue> {
        let (pointer, _, length) = record::row_pointer(row, contents)?;
        Some(StoredValue { pointer, length: length as u32, checksum: record::stored_checksum(contents)? })
    }

    fn end(&self) -> u32 {
        self.pointer.offset + self.length
    }
}

/// A value on its way through the sort buffer.
struct Slot {
    value: StoredValue,
    /// Its offset in the buffer.
    offset: usize,
    is_intact: bool,
}

/// Writes one sorted run.
pub(super) struct RunWriter {
    values: Arc<ValueLog>,
    /// The caller syncs and commits the files.
    pub files: ValueLogWriter,
    sort_bytes: usize,
    buffer: Vec<u8>,
    /// The copies of the values of at least [`MIN_SHARED_SIZE`].
    copies: HashMap<ValuePointer, ValuePointer>,
    written_bytes: u64,
}

impl RunWriter {
    /// Creates a writer that holds about `sort_bytes` of values in memory.
    pub fn new(values: &Arc<ValueLog>, sort_bytes: usize) -> RunWriter {
        RunWriter {
            values: values.clone(),
            files: values.writer(),
            sort_bytes,
            buffer: Vec::new(),
            copies: HashMap::default(),
            written_bytes: 0,
        }
    }

    /// Returns the size of the run so far.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// Appends `values` in the given order, and returns the location of each copy. A value has none if it is
    /// corrupt, or if `stopped` has returned `true` before its turn. The caller must hold a pin of the value
    /// log.
    ///
    /// # Errors
    ///
    /// Any error of the disk other than an unreadable value.
    pub fn append(
        &mut self,
        values: &[StoredValue],
        stopped: &dyn Fn() -> bool,
    ) -> Result<Vec<Option<ValuePointer>>> {
        let mut copies = Vec::with_capacity(values.len());
        while copies.len() < values.len() && !stopped() {
            copies.extend(self.append_some(&values[copies.len()..], stopped)?);
        }
        copies.resize(values.len(), None);
        Ok(copies)
    }

    /// Like [`RunWriter::append`], for as many of the first values as fit into the sort buffer, but at least one.
    fn append_some(
        &mut self,
        values: &[StoredValue],
        stopped: &dyn Fn() -> bool,
    ) -> Result<Vec<Option<ValuePointer>>> {
        // Give each value that has no copy yet a slot in the buffer, in key order.
        let mut slots = Vec::new();
        let mut slot_numbers = HashMap::<ValuePointer, usize>::default();
        let mut bytes = 0;
        let mut count = 0;
        for value in values {
            if count > 0 && bytes + value.length as usize > self.sort_bytes {
                break;
            }
            count += 1;
            if !self.copies.contains_key(&value.pointer) && !slot_numbers.contains_key(&value.pointer) {
                slot_numbers.insert(value.pointer, slots.len());
                slots.push(Slot { value: *value, offset: bytes, is_intact: false });
                bytes += value.length as usize;
            }
        }
        self.buffer.resize(bytes.max(self.buffer.len()), 0);

        // Read in disk order, and write in key order.
        self.fill(&mut slots, stopped)?;
        let mut written = vec![None; slots.len()];
        for (slot, copy) in slots.iter().zip(&mut written).filter(|(slot, _)| slot.is_intact) {
            // Appending syncs from time to time, so it can be slow.
            if self.files.is_between_writes() && stopped() {
                break;
            }
            let length = slot.value.length as usize;
            let pointer = self.files.append(&self.buffer[slot.offset..][..length])?;
            *copy = Some(pointer);
            self.written_bytes += length as u64;
            if length >= MIN_SHARED_SIZE && self.copies.len() < MAX_TRACKED_VALUES {
                self.copies.insert(slot.value.pointer, pointer);
            }
        }

        let mut copies = Vec::with_capacity(count);
        for value in &values[..count] {
            copies.push(match slot_numbers.get(&value.pointer) {
                Some(number) => written[*number],
                None => self.copies.get(&value.pointer).copied(),
            });
        }
        Ok(copies)
    }

    /// Reads the values of `slots` into the buffer.
    fn fill(&mut self, slots: &mut [Slot], stopped: &dyn Fn() -> bool) -> Result<()> {
        let mut in_disk_order: Vec<&mut Slot> = slots.iter_mut().collect();
        in_disk_order.sort_unstable_by_key(|slot| slot.value.pointer);
        let mut reads: Vec<&mut [&mut Slot]> = in_disk_order.chunk_by_mut(is_same_read).collect();
        let mut bytes = Vec::new();
        let mut prefetched = 0;
        for number in 0..reads.len() {
            if stopped() {
                break;
            }
            while prefetched < reads.len().min(number + PREFETCH_DEPTH) {
                let (start, length) = extent_of(reads[prefetched]);
                self.values.prefetch(start, length);
                prefetched += 1;
            }
            if !self.read(reads[number], &mut bytes)? {
                // One bad sector must not keep its neighbors from being copied.
                for slot in reads[number].chunks_mut(1) {
                    self.read(slot, &mut bytes)?;
                }
            }
        }
        Ok(())
    }

    /// Reads adjacent values with one request, by way of `bytes`. Returns `false` if that part of the file is
    /// unreadable.
    fn read(&mut self, slots: &mut [&mut Slot], bytes: &mut Vec<u8>) -> Result<bool> {
        let (start, length) = extent_of(slots);
        bytes.clear();
        match self.values.read(start, length, bytes) {
            Ok(()) => {}
            Err(error) if error.code() == ErrorCode::Corrupt => return Ok(false),
            Err(error) => return Err(error),
        }
        for slot in slots {
            let StoredValue { pointer, length, checksum } = slot.value;
            let value = &bytes[(pointer.offset - start.offset) as usize..][..length as usize];
            slot.is_intact = record::checksum(value) == checksum;
            self.buffer[slot.offset..][..value.len()].copy_from_slice(value);
        }
        Ok(true)
    }
}

/// Returns whether two values that follow each other on the disk are read with one request.
fn is_same_read(left: &&mut Slot, right: &&mut Slot) -> bool {
    let left = left.value;
    let right = right.value.pointer;
    left.pointer.file == right.file
        && left.pointer.offset / MAX_READ_BYTES == right.offset / MAX_READ_BYTES
        && right.offset <= left.end() + MAX_GAP_BYTES
}

/// Returns the start and the length of the range that has the values of `slots`, which are in disk order.
fn extent_of(slots: &[&mut Slot]) -> (ValuePointer, usize) {
    let start = slots[0].value.pointer;
    let end = slots.iter().map(|slot| slot.value.end()).max().unwrap_or(start.offset);
    (start, (end - start.offset) as usize)
}
