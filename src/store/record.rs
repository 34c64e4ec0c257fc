//! The encoding of records: what the index stores for a key, or for one chunk of a large value.
//!
//! Every record starts with this header. Integers are little-endian.
//!
//! | Field | Type | Notes |
//! |---|---|---|
//! | format | u8 | see below |
//! | type | u8 | a [`ValueType`] |
//! | version | u64 | |
//! | modified | u64 | milliseconds since the Unix epoch |
//! | expires | u64 | milliseconds on the group's clock; 0 means never |
//! | checksum | u32 | CRC-32 (IEEE) of the value |
//! | content type | u16 length, UTF-8 | |
//!
//! The format determines what follows the header:
//!
//! 1. **Inline**: the value.
//! 2. **Chunked**: the value size (u64), upload number (u64) and chunk size (u32). Each chunk has its own
//!    row.
//! 3. **Indirect**: the value length, file number and offset (u32 each) in the [value log](super::value_log).
//!    Pointers are local to a replica, so this format appears only in its index.
//! 4. **Collection**: the size and the [`CollectionMeta`] in postcard encoding, then the state of the data type,
//!    which the checksum covers. The state is never moved to the value log.
//! 5. **Hash with field TTLs**: like a collection, with the [`FieldExpiry`] before the state.

use super::keys;
use crate::error::{Error, ErrorCode, Result};
use bytes::Buf as _;
use serde::{Deserialize, Serialize};

const FORMAT_INLINE: u8 = 1;
const FORMAT_CHUNKED: u8 = 2;
const FORMAT_INDIRECT: u8 = 3;
const FORMAT_COLLECTION: u8 = 4;
const FORMAT_EXPIRING_FIELDS: u8 = 5;
/// Encoded size of a value's length, file number and offset.
const POINTER_SIZE: usize = 12;
/// Encoded size of a value's size, upload number and chunk size.
const CHUNK_LAYOUT_SIZE: usize = 20;
/// The totals of a collection and its [`FieldExpiry`] rarely take more bytes than this.
const USUAL_TOTALS_SIZE: usize = 32;
/// Size of the header without the content type's text.
pub const HEADER_SIZE: usize = 1 + 1 + 8 + 8 + 8 + 4 + 2;

/// Maximum chunk size in bytes. Larger values are split into chunks.
pub const CHUNK_SIZE: usize = 1 << 20;

/// The location of a value in the value log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ValuePointer {
    /// The number of the segment or value file.
    pub file: u32,
    /// The byte offset in that file.
    pub offset: u32,
}

/// The lowest [`ValuePointer::file`] of a value file. Lower numbers denote log segments.
pub(super) const VALUE_FILE_BASE: u32 = 1 << 31;

/// Returns whether `file` is the number of a log segment, as opposed to a value file.
pub(super) fn is_segment(file: u32) -> bool {
    file < VALUE_FILE_BASE
}

/// The data type of a key. The discriminant is the tag in the record header.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u8)]
pub enum ValueType {
    /// A byte string. Chunks have this type too.
    #[default]
    String = 0,
    /// A map from fields to values.
    Hash = 1,
    /// A sequence of elements.
    List = 2,
    /// An unordered set of members.
    Set = 3,
    /// A set of members that is ordered by their scores.
    SortedSet = 4,
    /// An append-only log with consumer groups.
    Stream = 5,
    /// A byte string that is stored as a collection of small blocks, so that it can be modified in place.
    BlockString = 6,
}

impl ValueType {
    /// The name that the Redis `TYPE` command reports.
    pub fn as_str(self) -> &'static str {
        match self {
            ValueType::String | ValueType::BlockString => "string",
            ValueType::Hash => "hash",
            ValueType::List => "list",
            ValueType::Set => "set",
            ValueType::SortedSet => "zset",
            ValueType::Stream => "stream",
        }
    }

    /// Whether clients see the value as a string.
    pub fn is_string(self) -> bool {
        matches!(self, ValueType::String | ValueType::BlockString)
    }

    fn from_tag(tag: u8) -> Option<ValueType> {
        use ValueType::{BlockString, Hash, List, Set, SortedSet, Stream, String};
        [String, Hash, List, Set, SortedSet, Stream, BlockString]
            .into_iter()
            .find(|value_type| *value_type as u8 == tag)
    }
}

/// How a large value is split into chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkLayout {
    /// The number of the upload that wrote the chunks. Unique within a slot.
    pub upload: u64,
    /// The size of each chunk in bytes, at least 1. The last chunk may be shorter.
    pub chunk_size: u32,
}

impl ChunkLayout {
    /// Returns the number of chunks of a value that has `size` bytes.
    pub fn count(self, size: u64) -> u32 {
        u32::try_from(size.div_ceil(self.chunk_size.into())).unwrap_or(u32::MAX)
    }
}

/// The totals of a collection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectionMeta {
    /// The number of elements.
    pub length: u64,
    /// The total size of the stored names and values, in bytes.
    pub bytes: u64,
}

/// When the fields of a hash expire, in milliseconds on the group's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldExpiry {
    /// When the first field expires, or the time of the write if it had expired by then.
    pub first: u64,
    /// When the last field expires, if all of them do.
    pub last: Option<u64>,
    /// Converts the times in the hash's rows to the group's clock.
    pub offset: i64,
}

impl keys::Space {
    /// Returns the size of the value that a row of this space holds or points to.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Corrupt`] if a record is malformed.
    pub fn value_size(self, contents: &[u8]) -> Result<u64> {
        match self {
            keys::Space::Values => Ok(decode_meta(contents)?.0.size),
            keys::Space::Index => Ok(contents.len() as u64),
        }
    }
}

/// The metadata of a record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// The data type of the key.
    pub value_type: ValueType,
    /// The group's version counter at the time of the write.
    pub version: u64,
    /// The time of the write on the leader's wall clock, in milliseconds since the Unix epoch.
    pub modified: u64,
    /// The expiry time on the group's clock, in milliseconds.
    pub expires: Option<u64>,
    /// CRC-32 (IEEE) of the value, computed when it was received from the client.
    pub checksum: u32,
    /// The content type supplied by the client, or empty. An optional second line holds the content encoding.
    pub content_type: String,
    /// Length of the value in bytes. For a collection, the approximate size of its contents.
    pub size: u64,
    /// The chunk layout, if the value is chunked.
    pub chunks: Option<ChunkLayout>,
    /// Whether the record holds a pointer into the value log instead of the value.
    pub indirect: bool,
    /// Set if the record is the header of a collection.
    pub collection: Option<CollectionMeta>,
    /// Set if the record is the header of a hash in which some fields have a TTL.
    pub field_expiry: Option<Box<FieldExpiry>>,
}

/// A decoded record. It owns the encoded bytes, so the value can be accessed without copying.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The record's metadata.
    pub meta: Meta,
    row: Vec<u8>,
    offset: usize,
}

impl Meta {
    /// Returns when the key ceases to exist: at its expiry time, or when its last field expires.
    #[inline]
    pub fn ends_at(&self) -> Option<u64> {
        let Some(fields) = &self.field_expiry else { return self.expires };
        self.expires.into_iter().chain(fields.last).min()
    }

    /// Returns when the key or one of its fields has to be removed. The expiry index has the key under this time.
    #[inline]
    pub fn due_at(&self) -> Option<u64> {
        let Some(fields) = &self.field_expiry else { return self.expires };
        Some(self.expires.map_or(fields.first, |expires| expires.min(fields.first)))
    }

    /// Converts the expiry times to another clock.
    pub fn convert_times(&mut self, convert: impl Fn(u64) -> u64) {
        self.expires = self.expires.map(&convert);
        if let Some(fields) = &mut self.field_expiry {
            let first = convert(fields.first);
            let offset = fields.offset.wrapping_add(first.wrapping_sub(fields.first) as i64);
            **fields = FieldExpiry { first, last: fields.last.map(convert), offset };
        }
    }

    /// Returns the number of bytes that the value occupies. Unlike `size`, this excludes the all-zero blocks of a
    /// block string, and is at least the number of elements, so that empty ones cannot evade a size limit.
    pub fn stored_size(&self) -> u64 {
        match self.collection {
            Some(blocks) if self.value_type == ValueType::BlockString => blocks.bytes,
            Some(collection) => self.size.max(collection.length),
            None => self.size,
        }
    }

    /// Returns what the value adds to the size of its database. As in Redis, a sparse string counts with its
    /// whole length, which is what a backup or a read of it takes.
    pub fn logical_size(&self) -> u64 {
        self.stored_size().max(self.size) + self.content_type.len() as u64
    }

    /// Splits `content_type` into the content type and the optional content encoding.
    pub fn content_type_and_encoding(&self) -> (&str, Option<&str>) {
        match self.content_type.split_once('\n') {
            Some((content_type, encoding)) => (content_type, Some(encoding)),
            None => (&self.content_type, None),
        }
    }
}

/// Computes the checksum that records store for `value`.
pub fn checksum(value: &[u8]) -> u32 {
    crc32fast::hash(value)
}

/// Encodes a record. `value` is ignored for a chunked record, and `meta.size` is ignored for an inline one.
/// `meta.content_type` must be at most 65535 bytes long.
pub fn encode(meta: &Meta, value: &[u8]) -> Vec<u8> {
    let content_type = &meta.content_type.as_bytes()[..meta.content_type.len().min(usize::from(u16::MAX))];
    let spare = if meta.collection.is_some() { USUAL_TOTALS_SIZE } else { 4 };
    let mut row = Vec::with_capacity(HEADER_SIZE + content_type.len() + spare + value.len());
    row.push(match meta {
        Meta { indirect: true, .. } => FORMAT_INDIRECT,
        Meta { chunks: Some(_), .. } => FORMAT_CHUNKED,
        Meta { collection: Some(_), field_expiry: Some(_), .. } => FORMAT_EXPIRING_FIELDS,
        Meta { collection: Some(_), .. } => FORMAT_COLLECTION,
        _ => FORMAT_INLINE,
    });
    row.push(meta.value_type as u8);
    row.extend_from_slice(&meta.version.to_le_bytes());
    row.extend_from_slice(&meta.modified.to_le_bytes());
    row.extend_from_slice(&meta.expires.unwrap_or(0).to_le_bytes());
    row.extend_from_slice(&meta.checksum.to_le_bytes());
    row.extend_from_slice(&(content_type.len() as u16).to_le_bytes());
    row.extend_from_slice(content_type);
    if let Some(collection) = &meta.collection {
        // Appending integers to a vector cannot fail.
        let _ = postcard::serialize_with_flavor(&(meta.size, collection), &mut row);
        if let Some(fields) = &meta.field_expiry {
            let _ = postcard::serialize_with_flavor(fields, &mut row);
        }
    }
    match meta.chunks {
        None => row.extend_from_slice(value),
        Some(ChunkLayout { upload, chunk_size }) => {
            row.extend_from_slice(&meta.size.to_le_bytes());
            row.extend_from_slice(&upload.to_le_bytes());
            row.extend_from_slice(&chunk_size.to_le_bytes());
        }
    }
    row
}

/// Decodes an indirect record into (pointer, header length, value length). Returns `None` for other formats.
pub(super) fn decode_pointer(row: &[u8]) -> Option<(ValuePointer, usize, usize)> {
    if row.first() != Some(&FORMAT_INDIRECT) {
        return None;
    }
    let (header, pointer) = row.split_last_chunk::<POINTER_SIZE>()?;
    let number = |offset: usize| {
        u32::from_le_bytes([pointer[offset], pointer[offset + 1], pointer[offset + 2], pointer[offset + 3]])
    };
    Some((ValuePointer { file: number(4), offset: number(8) }, header.len(), number(0) as usize))
}

/// Like [`decode_pointer`], but accepts any row and returns `None` if it does not hold a record.
pub(crate) fn row_pointer(row: &[u8], value: &[u8]) -> Option<(ValuePointer, usize, usize)> {
    let pointer = decode_pointer(value)?;
    keys::holds_value(row).then_some(pointer)
}

/// Like [`split_inline`], but accepts any row and returns `None` if it does not hold a record.
pub(super) fn split_row<'a>(row: &[u8], value: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    keys::holds_value(row).then(|| split_inline(value))?
}

/// Copies the header of an indirect record into a new buffer, marks it as inline, and reserves `length` bytes for
/// the value.
pub(crate) fn inline_buffer(header: &[u8], length: usize) -> Vec<u8> {
    let mut row = Vec::with_capacity(header.len() + length);
    row.extend_from_slice(header);
    row[0] = FORMAT_INLINE;
    row
}

/// Whether the value, which starts at `offset`, matches the checksum in the header.
pub(super) fn checksum_matches(row: &[u8], offset: usize) -> bool {
    stored_checksum(row) == Some(checksum(&row[offset..]))
}

/// Returns the value checksum stored in the header.
pub(super) fn stored_checksum(row: &[u8]) -> Option<u32> {
    row.get(HEADER_SIZE - 6..HEADER_SIZE - 2)?.try_into().map(u32::from_le_bytes).ok()
}

/// Splits an inline record into (header, value). Returns `None` for other formats.
pub fn split_inline(row: &[u8]) -> Option<(&[u8], &[u8])> {
    let length = row.get(HEADER_SIZE - 2..HEADER_SIZE)?;
    if row[0] != FORMAT_INLINE {
        return None;
    }
    row.split_at_checked(HEADER_SIZE + usize::from(u16::from_le_bytes([length[0], length[1]])))
}

/// Encodes an indirect record from a header and the location of its `length`-byte value.
pub fn encode_indirect(header: &[u8], pointer: ValuePointer, length: usize) -> Vec<u8> {
    let numbers = [length as u32, pointer.file, pointer.offset].map(u32::to_le_bytes);
    let mut row = [header, &numbers.concat()].concat();
    row[0] = FORMAT_INDIRECT;
    row
}

/// Makes an indirect record point to a copy of its value.
pub(super) fn set_pointer(row: &mut [u8], pointer: ValuePointer) {
    assert_eq!(row[0], FORMAT_INDIRECT, "a record without a pointer is given one");
    let location = [pointer.file, pointer.offset].map(u32::to_le_bytes);
    let start = row.len() - size_of_val(&location);
    row[start..].copy_from_slice(location.as_flattened());
}

/// Returns the part of a row's value that is identical on all replicas. For a record, this includes the value's
/// checksum but not its location.
pub fn digest_bytes<'a>(row: &[u8], value: &'a [u8]) -> &'a [u8] {
    if keys::holds_value(row) { identity_bytes(value) } else { value }
}

/// Returns the bytes that identify a record regardless of where its value is stored, including the value checksum.
fn identity_bytes(row: &[u8]) -> &[u8] {
    let header =
        decode_pointer(row).map(|(_, header, _)| &row[..header]).or_else(|| Some(split_inline(row)?.0));
    header.map_or(row, |header| &header[1..])
}

/// Whether `fetched` is an intact inline copy of the record `local`.
pub fn is_same_record(local: &[u8], fetched: &[u8]) -> bool {
    let intact = split_inline(fetched).is_some_and(|(header, _)| checksum_matches(fetched, header.len()));
    intact && identity_bytes(local) == identity_bytes(fetched)
}

/// Decodes a record's metadata and the offset at which its header ends.
///
/// # Errors
///
/// [`ErrorCode::Corrupt`] if the record is malformed.
pub fn decode_meta(row: &[u8]) -> Result<(Meta, usize)> {
    parse(row).ok_or_else(|| Error::new(ErrorCode::Corrupt, "a stored record is malformed"))
}

fn parse(row: &[u8]) -> Option<(Meta, usize)> {
    // All formats start with the same header and the content type.
    let (mut header, rest) = row.split_at_checked(HEADER_SIZE)?;
    let format = header.get_u8();
    let value_type = ValueType::from_tag(header.get_u8())?;
    let version = header.get_u64_le();
    let modified = header.get_u64_le();
    let expires = header.get_u64_le();
    let checksum = header.get_u32_le();
    let length = header.get_u16_le();
    let (content_type, mut value) = rest.split_at_checked(length.into())?;

    // The format decides what follows: the value itself, or a description of where it is.
    let mut offset = row.len() - value.len();
    let mut collection = None;
    let mut field_expiry = None;
    let (size, chunks) = match format {
        FORMAT_COLLECTION | FORMAT_EXPIRING_FIELDS => {
            let ((size, meta), mut state) = postcard::take_from_bytes::<(u64, CollectionMeta)>(value).ok()?;
            if format == FORMAT_EXPIRING_FIELDS {
                let (fields, rest) = postcard::take_from_bytes(state).ok()?;
                field_expiry = Some(fields);
                state = rest;
            }
            offset = row.len() - state.len();
            collection = Some(meta);
            (size, None)
        }
        FORMAT_INLINE => (value.len() as u64, None),
        FORMAT_INDIRECT if value.len() == POINTER_SIZE => (decode_pointer(row)?.2 as u64, None),
        FORMAT_CHUNKED if value.len() == CHUNK_LAYOUT_SIZE => {
            let size = value.get_u64_le();
            let upload = value.get_u64_le();
            let chunk_size = value.get_u32_le();
            if chunk_size == 0 {
                return None;
            }
            (size, Some(ChunkLayout { upload, chunk_size }))
        }
        _ => return None,
    };
    let meta = Meta {
        value_type,
        version,
        modified,
        expires: (expires != 0).then_some(expires),
        checksum,
        content_type: std::str::from_utf8(content_type).ok()?.to_owned(),
        size,
        chunks,
        indirect: format == FORMAT_INDIRECT,
        collection,
        field_expiry,
    };
    Some((meta, offset))
}

/// Verifies the checksum of an inline value or a collection's state; other formats always pass. `meta` and
/// `offset` come from [`decode_meta`].
///
/// # Errors
///
/// [`ErrorCode::Corrupt`] on a mismatch.
pub fn verify_checksum(row: &[u8], meta: &Meta, offset: usize) -> Result<()> {
    if meta.indirect || meta.chunks.is_some() || checksum(&row[offset..]) == meta.checksum {
        Ok(())
    } else {
        Err(Error::new(ErrorCode::Corrupt, "a stored value does not match its checksum"))
    }
}

impl Record {
    /// Decodes a record and verifies its checksum with [`Record::verify_checksum`].
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Corrupt`] if the record is malformed or the checksum does not match.
    pub fn decode(row: Vec<u8>) -> Result<Record> {
        let record = Record::decode_unverified(row)?;
        record.verify_checksum()?;
        Ok(record)
    }

    /// Decodes a record without verifying the value's checksum.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Corrupt`] if the record is malformed.
    pub fn decode_unverified(row: Vec<u8>) -> Result<Record> {
        let (meta, offset) = decode_meta(&row)?;
        Ok(Record { meta, row, offset })
    }

    /// Verifies the checksum of an inline value or a collection's state; other formats always pass.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Corrupt`] on a mismatch.
    pub fn verify_checksum(&self) -> Result<()> {
        verify_checksum(&self.row, &self.meta, self.offset)
    }

    /// Borrows the encoded record.
    pub fn row(&self) -> &[u8] {
        &self.row
    }

    /// Returns the encoded record.
    pub fn into_row(self) -> Vec<u8> {
        self.row
    }

    /// Returns the value. Meaningful only for an inline record.
    #[cfg(feature = "internals")]
    pub fn value(&self) -> &[u8] {
        &self.row[self.offset..]
    }

    /// Returns the value without copying it. Meaningful only for an inline record.
    pub fn into_value(self) -> bytes::Bytes {
        bytes::Bytes::from(self.row).slice(self.offset..)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn meta(value: &[u8]) -> Meta {
        Meta {
            value_type: ValueType::String,
            version: 7,
            modified: 0x0102_0304,
            expires: Some(9),
            checksum: checksum(value),
            content_type: "a/b".into(),
            size: value.len() as u64,
            chunks: None,
            indirect: false,
            collection: None,
            field_expiry: None,
        }
    }

    #[test]
    fn golden_record() {
        assert_eq!(checksum(b"123456789"), 0xCBF4_3926);
        let row = encode(&meta(b"happy"), b"happy");
        let mut golden = vec![1, 0, 7, 0, 0, 0, 0, 0, 0, 0, 4, 3, 2, 1, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0];
        golden.extend_from_slice(&checksum(b"happy").to_le_bytes());
        golden.extend_from_slice(&[3, 0, b'a', b'/', b'b']);
        golden.extend_from_slice(b"happy");
        assert_eq!(row, golden);
    }

    #[test]
    fn golden_chunked_record() {
        let chunked =
            Meta { size: 70_000, chunks: Some(ChunkLayout { upload: 258, chunk_size: 5 }), ..meta(b"happy") };
        let row = encode(&chunked, b"");
        let mut golden = encode(&meta(b"happy"), b"");
        golden[0] = 2;
        golden.extend_from_slice(&[0x70, 0x11, 1, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0]);
        assert_eq!(row, golden);
        assert_eq!(Record::decode(row.clone()).unwrap().meta, chunked);
        assert!(Record::decode(row[..row.len() - 1].to_vec()).is_err(), "a truncated record was accepted");
    }

    #[test]
    fn bit_flip_in_value_is_detected() {
        let mut row = encode(&meta(b"happy"), b"happy");
        let last = row.len() - 1;
        row[last] ^= 1;
        assert_eq!(Record::decode(row).unwrap_err().code(), ErrorCode::Corrupt);
    }

    proptest! {
        #[test]
        fn records_round_trip(
            version: u64,
            modified: u64,
            expires in proptest::option::of(1u64..),
            content_type in ".{0,20}",
            value: Vec<u8>
        ) {
            let meta = Meta {
                value_type: ValueType::String,
                version,
                modified,
                expires,
                checksum: checksum(&value),
                content_type,
                size: value.len() as u64,
                chunks: None,
                indirect: false,
                collection: None,
                field_expiry: None,
            };
            let record = Record::decode(encode(&meta, &value)).unwrap();
            prop_assert_eq!(record.value(), &value[..]);
            prop_assert_eq!(&record.meta, &meta);
            prop_assert_eq!(&record.into_value()[..], &value[..]);
        }

        #[test]
        fn arbitrary_bytes_never_panic(row: Vec<u8>) {
            let _ = Record::decode(row);
        }
    }
}
