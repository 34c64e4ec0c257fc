//! Strings that are modified in place.
//!
//! A short string is rewritten as a whole. A longer one is converted to a *block string*, so that a write touches
//! only the blocks that it changes. The key remains a block string until its value is replaced.
//!
//! Each block is a [member](crate::kv::txn::collection::members) whose subkey is its number. It has up to
//! `BLOCK_SIZE` bytes, without trailing zeros. Blocks that contain only zeros are not stored. The header
//! holds the length, the checksum and the number of set bits of the whole string.

use crate::encoding::codec::Blob;
use crate::kv::model::{
    CommandError, CommandErrorKind, Failure, Pin, Reply, Selection, StreamedReply, ValueData,
    check_value_size, malformed,
};
use crate::kv::txn::Txn;
use crate::kv::txn::collection::dictionary::Dictionary;
use crate::kv::txn::collection::{Collection, HeaderState};
use crate::kv::txn::records::{KeyEntry, store_plain};
use crate::store::record::{CHUNK_SIZE, Meta, ValueType, checksum};
use crc32fast::Hasher;
use serde::{Deserialize, Serialize};
use std::ops::{ControlFlow, Range};

/// The maximum length of a string that is modified in place, as in Redis.
pub const MAX_STRING_LEN: u64 = 512 << 20;
pub const BLOCK_SIZE: u64 = 1024;
/// A string of up to this length is rewritten as a whole.
const MAX_PLAIN_LEN: u64 = 4096;
/// A plain string of up to this length is read as a whole.
const MAX_WHOLE_READ: u64 = 16 << 10;
/// Up to this many blocks are read individually, which is cheaper than a scan.
const MAX_POINT_READS: u64 = 4;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Header {
    len: u64,
    checksum: u32,
    ones: u64,
}

impl HeaderState for Header {
    const TYPE: ValueType = ValueType::BlockString;
    const KEEP_EMPTY: bool = true;

    fn len(blocks: &Blocks<'_>) -> u64 {
        blocks.state.len
    }
}

type Blocks<'k> = Collection<'k, Header>;

pub(crate) fn is_block_string(entry: &KeyEntry<'_>) -> bool {
    entry.meta().is_some_and(|meta| meta.value_type == ValueType::BlockString)
}

/// Returns the metadata that clients see, in which a block string is an ordinary string, and a hash has no
/// expired fields.
pub(crate) fn visible_meta(txn: &Txn<'_>, entry: &KeyEntry<'_>) -> Result<Option<Meta>, Failure> {
    let mut meta = entry.meta().cloned();
    if is_block_string(entry)
        && let Some(meta) = &mut meta
    {
        meta.checksum = Blocks::from_entry(txn, entry.clone())?.state.checksum;
        meta.value_type = ValueType::String;
        meta.collection = None;
    }
    if let Some(Meta { collection: Some(collection), field_expiry: Some(_), .. }) = &mut meta {
        collection.length = Dictionary::<false>::from_entry(txn, entry.clone())?.len();
    }
    Ok(meta)
}

/// Reads the bytes in `range` from a block string. The range must lie within the string.
pub(crate) fn read(txn: &Txn<'_>, entry: &KeyEntry<'_>, range: Range<u64>) -> Result<Blob, Failure> {
    txn.check_work(range.end - range.start)?;
    let mut bytes = vec![0; (range.end - range.start) as usize];
    Reader::open(txn, entry)?.read(txn, range.start, &mut bytes)?;
    Ok(bytes.into())
}

/// Replies with the metadata of a block string and the bytes in `range`, which are streamed if they are many.
pub(crate) fn value_reply(txn: &Txn<'_>, entry: &KeyEntry<'_>, range: Range<u64>) -> Result<Reply, Failure> {
    let meta = visible_meta(txn, entry)?.ok_or_else(malformed)?;
    let count = range.end - range.start;
    if txn.may_stream && count > txn.config().max_unstreamed_bytes {
        let key = entry.key().clone();
        let mut rest = Selection::Bytes(range);
        let head = read_piece(txn, entry, &mut rest)?;
        let streamed = StreamedReply { head, count, key, rest, pin: Pin::default() };
        return Ok(txn.describe(meta, ValueData::Streamed(Box::new(streamed))));
    }
    txn.charge_reply(count)?;
    let bytes = read(txn, entry, range)?;
    if bytes.len() as u64 == meta.size && checksum(&bytes) != meta.checksum {
        return Err(malformed());
    }
    Ok(txn.describe(meta, ValueData::Inline(bytes)))
}

/// Reads the next piece of a [`Selection::Bytes`].
pub(crate) fn read_piece(
    txn: &Txn<'_>,
    entry: &KeyEntry<'_>,
    selection: &mut Selection,
) -> Result<Reply, Failure> {
    let Selection::Bytes(rest) = selection else { return Err(malformed()) };
    let piece = rest.start..rest.end.min(entry.size()).min(rest.start + txn.config().piece_bytes);
    if piece.is_empty() {
        return Err(malformed());
    }
    rest.start = piece.end;
    txn.bulk(read(txn, entry, piece)?)
}

pub fn count_ones(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks();
    let in_words = words.iter().map(|word| u64::from_ne_bytes(*word).count_ones());
    in_words.chain(rest.iter().map(|byte| byte.count_ones())).map(u64::from).sum()
}

/// Returns the numbers of the blocks that overlap the byte range `bytes`.
fn block_numbers(bytes: Range<u64>) -> Range<u64> {
    if bytes.is_empty() { 0..0 } else { bytes.start / BLOCK_SIZE..bytes.end.div_ceil(BLOCK_SIZE) }
}

fn subkey(number: u64) -> [u8; 4] {
    (number as u32).to_be_bytes()
}

/// Copies the overlapping bytes from `source` to `target`. Both are slices of the same string, starting at the
/// offsets `from` and `to` respectively.
fn copy_overlap((from, source): (u64, &[u8]), (to, target): (u64, &mut [u8])) {
    let source = source.get(to.saturating_sub(from) as usize..).unwrap_or_default();
    let target = target.get_mut(from.saturating_sub(to) as usize..).unwrap_or_default();
    let length = source.len().min(target.len());
    target[..length].copy_from_slice(&source[..length]);
}

/// Advances the register of a CRC-32 over `count` zero bytes, in logarithmic time.
fn advance_crc(register: u32, count: u64) -> u32 {
    let mut hasher = Hasher::new_with_initial(register);
    hasher.combine(&Hasher::new_with_initial_len(0, count));
    hasher.finalize()
}

/// Reads a string of any representation block by block.
#[expect(clippy::large_enum_variant, reason = "it is never stored")]
pub enum Reader<'k> {
    Whole(Blob),
    /// A long plain string, which is read by ranges.
    Ranged(KeyEntry<'k>),
    Blocks(Blocks<'k>),
}

impl<'k> Reader<'k> {
    /// Opens a string for reading. A missing key is treated as an empty string.
    pub fn open(txn: &Txn<'_>, entry: &KeyEntry<'k>) -> Result<Reader<'k>, Failure> {
        if is_block_string(entry) {
            Blocks::from_entry(txn, entry.clone()).map(Reader::Blocks)
        } else if entry.size() > MAX_WHOLE_READ {
            Ok(Reader::Ranged(entry.clone()))
        } else {
            txn.read_value(entry).map(Reader::Whole)
        }
    }

    pub fn len(&self) -> u64 {
        match self {
            Reader::Whole(value) => value.len() as u64,
            Reader::Ranged(entry) => entry.size(),
            Reader::Blocks(blocks) => blocks.state.len,
        }
    }

    /// Returns the number of set bits, if it is known without reading the string.
    pub fn ones(&self) -> Option<u64> {
        if let Reader::Blocks(blocks) = self { Some(blocks.state.ones) } else { None }
    }

    /// Calls `visit` with the offset and contents of each block that overlaps `bytes`, in order. Any bytes that are
    /// not visited are zero.
    pub fn scan(
        &self,
        txn: &Txn<'_>,
        bytes: Range<u64>,
        mut visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        let numbers = block_numbers(bytes.start..bytes.end.min(self.len()));
        let bytes = numbers.start * BLOCK_SIZE..self.len().min(numbers.end * BLOCK_SIZE);
        let mut visit_slice = |offset: u64, slice: &[u8]| {
            let offsets = (offset..).step_by(BLOCK_SIZE as usize);
            offsets
                .zip(slice.chunks(BLOCK_SIZE as usize))
                .try_for_each(|(offset, block)| visit(offset, block))
        };
        match self {
            Reader::Whole(value) => {
                let _ = visit_slice(bytes.start, &value[bytes.start as usize..bytes.end as usize]);
            }
            Reader::Ranged(entry) => {
                let mut start = bytes.start;
                while start < bytes.end {
                    let end = bytes.end.min((start + 1).next_multiple_of(CHUNK_SIZE as u64));
                    if visit_slice(start, &txn.read_range(entry, start..end)?).is_break() {
                        break;
                    }
                    start = end;
                }
            }
            Reader::Blocks(blocks) => scan_blocks(txn, blocks, numbers, visit_slice)?,
        }
        Ok(())
    }

    /// Fills `buffer` with the bytes starting at `offset`. The buffer must be zeroed beforehand.
    pub fn read(&self, txn: &Txn<'_>, offset: u64, buffer: &mut [u8]) -> Result<(), Failure> {
        self.scan(txn, offset..offset + buffer.len() as u64, |start, block| {
            copy_overlap((start, block), (offset, buffer));
            ControlFlow::Continue(())
        })
    }
}

fn scan_blocks(
    txn: &Txn<'_>,
    blocks: &Blocks<'_>,
    numbers: Range<u64>,
    mut visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
) -> Result<(), Failure> {
    if numbers.end - numbers.start > MAX_POINT_READS {
        return blocks.members.scan(txn, &subkey(numbers.start), |row| {
            let number = u32::from_be_bytes(row.subkey().try_into().map_err(|_| malformed())?).into();
            Ok(if numbers.contains(&number) {
                visit(number * BLOCK_SIZE, &row.value(txn)?)
            } else {
                ControlFlow::Break(())
            })
        });
    }
    for number in numbers {
        if let Some(row) = blocks.members.get(txn, &subkey(number))?
            && visit(number * BLOCK_SIZE, &row.value(txn)?).is_break()
        {
            break;
        }
    }
    Ok(())
}

/// Modifies a string in place.
pub struct Editor<'k> {
    entry: KeyEntry<'k>,
    expires: Option<u64>,
    contents: EditedString<'k>,
    changed: bool,
}

enum EditedString<'k> {
    Plain(Vec<u8>),
    Blocks(Box<Blocks<'k>>),
}

impl<'k> Editor<'k> {
    /// Opens a string, creates it if it is absent, and pads it with zeros to at least `min_len` bytes.
    pub fn open(txn: &mut Txn<'_>, entry: KeyEntry<'k>, min_len: u64) -> Result<Editor<'k>, Failure> {
        let length = min_len.max(entry.size());
        let expires = entry.expires();
        if is_block_string(&entry) {
            check_length(txn, length)?;
            let mut blocks = Box::new(Blocks::from_entry(txn, entry.clone())?);
            let changed = length > blocks.state.len;
            pad(&mut blocks, length);
            return Ok(Editor { entry, expires, contents: EditedString::Blocks(blocks), changed });
        }
        let mut editor = Editor { expires, ..Editor::replacing(txn, entry, length)? };
        let value = txn.read_value(&editor.entry)?;
        editor.write(txn, 0, &value)?;
        editor.changed = !editor.entry.exists() || length > editor.entry.size() || length > MAX_PLAIN_LEN;
        Ok(editor)
    }

    /// Creates a string of `length` zero bytes with no TTL. When saved, it replaces the key's current value,
    /// regardless of that value's type.
    pub fn replacing(txn: &Txn<'_>, entry: KeyEntry<'k>, length: u64) -> Result<Editor<'k>, Failure> {
        check_length(txn, length)?;
        let contents = if length <= MAX_PLAIN_LEN {
            EditedString::Plain(vec![0; length as usize])
        } else {
            let mut blocks = Box::new(Blocks::replacing(txn, entry.clone()));
            pad(&mut blocks, length);
            EditedString::Blocks(blocks)
        };
        Ok(Editor { entry, expires: None, contents, changed: true })
    }

    /// Returns whether saving would write anything.
    pub fn is_changed(&self) -> bool {
        self.changed
    }

    /// Like [`Reader::read`].
    pub fn read(&self, txn: &Txn<'_>, offset: u64, buffer: &mut [u8]) -> Result<(), Failure> {
        match &self.contents {
            EditedString::Plain(value) => copy_overlap((0, value), (offset, buffer)),
            EditedString::Blocks(blocks) => {
                scan_blocks(
                    txn,
                    blocks,
                    block_numbers(offset..offset + buffer.len() as u64),
                    |start, block| {
                        copy_overlap((start, block), (offset, buffer));
                        ControlFlow::Continue(())
                    },
                )?;
            }
        }
        Ok(())
    }

    /// Writes `bytes` at `offset`. The written range must lie within the string.
    pub fn write(&mut self, txn: &mut Txn<'_>, offset: u64, bytes: &[u8]) -> Result<(), Failure> {
        match &mut self.contents {
            EditedString::Plain(value) => {
                let target = &mut value[offset as usize..][..bytes.len()];
                self.changed |= target != bytes;
                target.copy_from_slice(bytes);
            }
            EditedString::Blocks(blocks) => self.changed |= write_blocks(txn, blocks, offset, bytes)?,
        }
        Ok(())
    }

    /// Stores the string with a new version.
    pub fn save(self, txn: &mut Txn<'_>) -> Result<(), Failure> {
        match self.contents {
            EditedString::Plain(value) => store_plain(txn, &self.entry, value.into(), self.expires),
            EditedString::Blocks(mut blocks) => {
                blocks.expires = self.expires;
                blocks.save(txn)
            }
        }
    }
}

fn check_length(txn: &Txn<'_>, length: u64) -> Result<(), Failure> {
    if length > MAX_STRING_LEN {
        return Err(CommandError::new("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
            .with_kind(CommandErrorKind::Limit)
            .into());
    }
    Ok(check_value_size(length, txn.config().max_value)?)
}

fn pad(blocks: &mut Blocks<'_>, length: u64) {
    blocks.state.checksum = !advance_crc(!blocks.state.checksum, length - blocks.state.len);
    blocks.state.len = length;
}

/// Overwrites bytes of a block string, and returns whether any of them changed.
fn write_blocks(
    txn: &mut Txn<'_>,
    blocks: &mut Blocks<'_>,
    offset: u64,
    bytes: &[u8],
) -> Result<bool, Failure> {
    let end = offset + bytes.len() as u64;
    let mut replaced = Hasher::new();
    let mut changed = false;
    // Skip the lookups if no blocks are stored yet. This speeds up converting a plain string to blocks.
    let was_empty = blocks.members.len() == 0;
    for number in block_numbers(offset..end) {
        // Read the block. What is not stored is zero.
        let start = number * BLOCK_SIZE;
        let subkey = subkey(number);
        let mut block = [0; BLOCK_SIZE as usize];
        let row = if was_empty { None } else { blocks.members.get(txn, &subkey)? };
        if let Some(row) = &row {
            copy_overlap((0, &row.value(txn)?), (0, &mut block));
        }

        // Overwrite its share of the bytes.
        let from = offset.max(start);
        let to = end.min(start + BLOCK_SIZE);
        let old = &mut block[(from - start) as usize..(to - start) as usize];
        let new = &bytes[(from - offset) as usize..(to - offset) as usize];
        replaced.update(old);
        if old == new {
            continue;
        }
        changed = true;
        blocks.state.ones = (blocks.state.ones + count_ones(new)).saturating_sub(count_ones(old));
        old.copy_from_slice(new);

        // Store it without its trailing zeros.
        let used = (to - start).max(row.as_ref().map_or(0, |row| row.size().min(BLOCK_SIZE))) as usize;
        let last = block[..used].iter().rposition(|byte| *byte != 0);
        let contents = last.map(|last| Blob::from(block[..=last].to_vec()));
        match (row, contents) {
            (Some(row), Some(contents)) => blocks.members.update(txn, &subkey, (row.size(), 0), contents)?,
            (Some(row), None) => blocks.members.remove(txn, &subkey, row.size())?,
            (None, Some(contents)) => blocks.members.insert(txn, &subkey, contents)?,
            (None, None) => {}
        }
    }
    // A CRC is linear: the checksums of two strings of equal length differ by the CRC of their difference.
    blocks.state.checksum ^= advance_crc(replaced.finalize() ^ checksum(bytes), blocks.state.len - end);
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_stay_correct_after_padding_and_overwrites() {
        assert_eq!(!advance_crc(!checksum(b"cat"), 0), checksum(b"cat"));
        assert_eq!(!advance_crc(!checksum(b"cat"), 2), checksum(b"cat\0\0"));
        assert_eq!(!advance_crc(!0, 5000), checksum(&[0; 5000]));
        let difference = checksum(b"cat") ^ checksum(b"dog");
        assert_eq!(checksum(b"a cat store") ^ advance_crc(difference, 6), checksum(b"a dog store"));
        assert_eq!(checksum(b"a cat") ^ advance_crc(difference, 0), checksum(b"a dog"));
    }
}
