//! What LevelDB holds for one key, and for one part of a value.
//!
//! Layout, integers little-endian: format byte `1`; version u64; modified u64 (ms since 1970); expires u64 (ms of the
//! group's clock, 0 for never); CRC-32 (IEEE) of the value u32; length of the content type u16; content type
//! (UTF-8); the value to the end of the row. A record of format `2` holds in its place the length of the value u64, the number of the
//! upload u64 and the length of its parts u32: the value came in parts, which have rows of their own. One of format `3` holds in its
//! place the length of the value u32, and the number u32 and offset u32 of where it is (`values.rs`). Only rows of an index are like
//! that. The top bit of `modified` is [`Meta::computed`].

use super::keys;
use super::value_log::{ValueLog, ValuePointer};
use crate::error::{Error, ErrorCode, Result};
use bytes::Buf as _;

const WHOLE: u8 = 1;
const IN_PARTS: u8 = 2;
const PLACED: u8 = 3;
/// Length, file and offset.
const PLACE: usize = 12;
/// Length, upload, and length of a part.
const PARTS: usize = 20;
const HEADER: usize = 1 + 8 + 8 + 8 + 4 + 2;
/// The bit of the encoded modification time that holds [`Meta::computed`].
const COMPUTED: u64 = 1 << 63;

/// The longest part of a value, in bytes. Longer values than this come in parts.
pub const CHUNK_SIZE: usize = 1 << 20;

/// The parts of which a value is made: all have the same length but the last, which may be shorter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkLayout {
    /// The number of the upload that brought them; of a slot no two have the same.
    pub upload: u64,
    /// Bytes of a part, at least 1.
    pub chunk_size: u32,
}

/// The facts of a record, without its value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Meta {
    /// The group's version counter when it was written.
    pub version: u64,
    /// When it was written, milliseconds since 1970 by the group's clock.
    pub modified: u64,
    /// When it expires, milliseconds by the group's clock.
    pub expires: Option<u64>,
    /// CRC-32 (IEEE) of the value, made when the client's bytes arrived.
    pub checksum: u32,
    /// The content type that the client gave; empty if none. A second line is the content encoding, if it gave one.
    pub content_type: String,
    /// Length of the value in bytes.
    pub size: u64,
    /// The parts of which the value is made, if it is long.
    pub chunks: Option<ChunkLayout>,
    /// True if the record says only where its value is.
    pub indirect: bool,
    /// Whether the state machine computed the value (`APPEND`, `SETRANGE`). Such a value is not in any log entry, so it may be
    /// stored inline whatever its size, and every access to the row then copies it. Unlike `placed`, this flag is the same on all
    /// replicas, so it can be used to charge deterministic budgets.
    pub computed: bool,
}

/// A record: its facts, and its row's bytes from which the value is read without a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The facts.
    pub meta: Meta,
    row: Vec<u8>,
    offset: usize,
}

impl Meta {
    /// The content type, and the content encoding.
    pub fn content_type_and_encoding(&self) -> (&str, Option<&str>) {
        match self.content_type.split_once('\n') {
            Some((content_type, encoding)) => (content_type, Some(encoding)),
            None => (&self.content_type, None),
        }
    }
}

/// The checksum of a value, as records carry it.
pub fn checksum(value: &[u8]) -> u32 {
    crc32fast::hash(value)
}

/// Encodes a record's row; `value` and `meta.size` are ignored if the other one says it. `meta.content_type` must be at most 65535
/// bytes.
pub fn encode(meta: &Meta, value: &[u8]) -> Vec<u8> {
    let content_type = &meta.content_type.as_bytes()[..meta.content_type.len().min(usize::from(u16::MAX))];
    let mut row = Vec::with_capacity(HEADER + content_type.len() + 4 + value.len());
    row.push(match meta {
        Meta { indirect: true, .. } => PLACED,
        Meta { chunks: Some(_), .. } => IN_PARTS,
        _ => WHOLE,
    });
    row.extend_from_slice(&meta.version.to_le_bytes());
    let flags = if meta.computed { COMPUTED } else { 0 };
    row.extend_from_slice(&(meta.modified & !COMPUTED | flags).to_le_bytes());
    row.extend_from_slice(&meta.expires.unwrap_or(0).to_le_bytes());
    row.extend_from_slice(&meta.checksum.to_le_bytes());
    row.extend_from_slice(&(content_type.len() as u16).to_le_bytes());
    row.extend_from_slice(content_type);
    match meta.chunks {
        None => row.extend_from_slice(value),
        Some(ChunkLayout { upload, chunk_size: length }) => {
            row.extend_from_slice(&meta.size.to_le_bytes());
            row.extend_from_slice(&upload.to_le_bytes());
            row.extend_from_slice(&length.to_le_bytes());
        }
    }
    row
}

/// Where the value of a record is, if it does not stand in its row; how long the row is before that is said; and the length of the
/// value.
pub(super) fn decode_pointer(row: &[u8]) -> Option<(ValuePointer, usize, usize)> {
    if row.first() != Some(&PLACED) {
        return None;
    }
    let (head, place) = row.split_last_chunk::<PLACE>()?;
    let number = |at: usize| u32::from_le_bytes([place[at], place[at + 1], place[at + 2], place[at + 3]]);
    Some((ValuePointer { file: number(4), offset: number(8) }, head.len(), number(0) as usize))
}

/// As [`place`], of a row that may be another than that of a value.
pub(super) fn row_pointer(row: &[u8], value: &[u8]) -> Option<(ValuePointer, usize, usize)> {
    keys::holds_value(row).then(|| decode_pointer(value))?
}

/// As [`split`], of a row that may be another than that of a value.
pub(super) fn split_row<'a>(row: &[u8], value: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    keys::holds_value(row).then(|| split_inline(value))?
}

/// What stands before the value in the row of a record, with room for `length` bytes of it; `head` is what its other row begins with.
pub(super) fn inline_buffer(head: &[u8], length: usize) -> Vec<u8> {
    let mut row = Vec::with_capacity(head.len() + length);
    row.extend_from_slice(head);
    row[0] = WHOLE;
    row
}

/// True if the value of a row, from `offset` on, matches the checksum in it.
pub(super) fn checksum_matches(row: &[u8], offset: usize) -> bool {
    stored_checksum(row) == Some(checksum(&row[offset..]))
}

/// The checksum of the value of a row, as the row says it.
pub(super) fn stored_checksum(row: &[u8]) -> Option<u32> {
    row.get(HEADER - 6..HEADER - 2)?.try_into().map(u32::from_le_bytes).ok()
}

/// The row of a record and its value, if that stands in it.
pub fn split_inline(row: &[u8]) -> Option<(&[u8], &[u8])> {
    let length = row.get(HEADER - 2..HEADER).filter(|_| row[0] == WHOLE)?;
    row.split_at_checked(HEADER + usize::from(u16::from_le_bytes([length[0], length[1]])))
}

/// The row of a record that begins with `head` and has its value of `length` bytes at `place`.
pub fn encode_indirect(head: &[u8], place: ValuePointer, length: usize) -> Vec<u8> {
    let numbers = [length as u32, place.file, place.offset].map(u32::to_le_bytes);
    let mut row = [head, &numbers.concat()].concat();
    row[0] = PLACED;
    row
}

/// What is the same of a row on all members: that of a value says its checksum, and not where it is.
pub fn digest_bytes<'a>(row: &[u8], value: &'a [u8]) -> &'a [u8] {
    if keys::holds_value(row) { essence(value) } else { value }
}

/// What tells a record from others wherever its value is: the checksum of that is among it.
fn essence(row: &[u8]) -> &[u8] {
    let head = decode_pointer(row).map(|(_, head, _)| &row[..head]).or_else(|| Some(split_inline(row)?.0));
    head.map_or(row, |head| &head[1..])
}

/// True if `given`, a row with its value, has the value that the row `own` says is elsewhere.
pub fn is_same_record(own: &[u8], given: &[u8]) -> bool {
    let whole = split_inline(given).is_some_and(|(head, _)| checksum_matches(given, head.len()));
    whole && essence(own) == essence(given)
}

/// Decodes the facts of a row and the offset of its value, or of what stands in its place. Errors with [`Kind::Damaged`].
pub fn decode_meta(row: &[u8]) -> Result<(Meta, usize)> {
    parse(row)
        .ok_or_else(|| Error::new(ErrorCode::Corrupt, "a stored record does not have the format of a record"))
}

fn parse(row: &[u8]) -> Option<(Meta, usize)> {
    let (mut head, rest) = row.split_at_checked(HEADER)?;
    let format = head.get_u8();
    let (version, modified, expires) = (head.get_u64_le(), head.get_u64_le(), head.get_u64_le());
    let (checksum, length) = (head.get_u32_le(), head.get_u16_le());
    let (content_type, mut value) = rest.split_at_checked(length.into())?;
    let offset = row.len() - value.len();
    let (size, parts) = match format {
        WHOLE => (value.len() as u64, None),
        PLACED => (decode_pointer(row).filter(|_| value.len() == PLACE)?.2 as u64, None),
        IN_PARTS if value.len() == PARTS => {
            let (size, upload, length) = (value.get_u64_le(), value.get_u64_le(), value.get_u32_le());
            (size, Some(ChunkLayout { upload, chunk_size: length }).filter(|_| length > 0).map(Some)?)
        }
        _ => return None,
    };
    let meta = Meta {
        version,
        modified: modified & !COMPUTED,
        expires: (expires != 0).then_some(expires),
        checksum,
        content_type: std::str::from_utf8(content_type).ok()?.to_owned(),
        size,
        chunks: parts,
        indirect: format == PLACED,
        computed: modified & COMPUTED != 0,
    };
    Some((meta, offset))
}

/// Checks the value of a row against its checksum, if it stands there; what `offset` is see [`decode_meta`]. Errors with
/// [`Kind::Damaged`].
pub fn verify_checksum(row: &[u8], meta: &Meta, offset: usize) -> Result<()> {
    if meta.indirect || meta.chunks.is_some() || checksum(&row[offset..]) == meta.checksum {
        Ok(())
    } else {
        Err(Error::new(ErrorCode::Corrupt, "a stored value does not match its checksum"))
    }
}

impl Record {
    /// Decodes a row and checks the value against its checksum, if it stands there. Errors with [`Kind::Damaged`].
    pub fn decode(row: Vec<u8>) -> Result<Record> {
        let record = Record::decode_unverified(row)?;
        record.verify_checksum()?;
        Ok(record)
    }

    /// Decodes a row for whoever does not need its value. Errors with [`Kind::Damaged`].
    pub fn decode_unverified(row: Vec<u8>) -> Result<Record> {
        let (meta, offset) = decode_meta(&row)?;
        Ok(Record { meta, row, offset })
    }

    /// The same record with its value, which is beside its row. Errors: as [`Values::whole`].
    pub fn load_value(&self, key: &[u8], values: &ValueLog) -> Result<Record> {
        Record::decode_unverified(values.resolve(&keys::record(key), &self.row)?.into_owned())
    }

    /// Checks the value against its checksum, if it stands there. Errors with [`Kind::Damaged`].
    pub fn verify_checksum(&self) -> Result<()> {
        verify_checksum(&self.row, &self.meta, self.offset)
    }

    /// The row: its facts and its value.
    pub fn into_row(self) -> Vec<u8> {
        self.row
    }

    /// The value, unless it is in parts.
    pub fn value(&self) -> &[u8] {
        &self.row[self.offset..]
    }

    /// The value without a copy, unless it is in parts.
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
            version: 7,
            modified: 0x0102_0304,
            expires: Some(9),
            checksum: checksum(value),
            content_type: "a/b".into(),
            size: value.len() as u64,
            chunks: None,
            indirect: false,
            computed: false,
        }
    }

    #[test]
    fn golden_record() {
        assert_eq!(checksum(b"123456789"), 0xCBF4_3926);
        let row = encode(&meta(b"happy"), b"happy");
        let mut golden = vec![1, 7, 0, 0, 0, 0, 0, 0, 0, 4, 3, 2, 1, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0];
        golden.extend_from_slice(&checksum(b"happy").to_le_bytes());
        golden.extend_from_slice(&[3, 0, b'a', b'/', b'b']);
        golden.extend_from_slice(b"happy");
        assert_eq!(row, golden);
    }

    #[test]
    fn golden_record_of_a_value_in_parts() {
        let facts =
            Meta { size: 70_000, chunks: Some(ChunkLayout { upload: 258, chunk_size: 5 }), ..meta(b"happy") };
        let row = encode(&facts, b"");
        let mut golden = encode(&meta(b"happy"), b"");
        golden[0] = 2;
        golden.extend_from_slice(&[0x70, 0x11, 1, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0]);
        assert_eq!(row, golden);
        assert_eq!(Record::decode(row.clone()).unwrap().meta, facts);
        assert!(Record::decode(row[..row.len() - 1].to_vec()).is_err(), "a byte is missing");
    }

    #[test]
    fn a_flipped_bit_of_the_value_is_seen() {
        let mut row = encode(&meta(b"happy"), b"happy");
        let last = row.len() - 1;
        row[last] ^= 1;
        assert_eq!(Record::decode(row).unwrap_err().code(), ErrorCode::Corrupt);
    }

    proptest! {
        #[test]
        fn records_come_back(version: u64, modified in 0..COMPUTED, computed: bool, expires in proptest::option::of(1u64..), content_type in ".{0,20}", value: Vec<u8>) {
            let meta = Meta { version, modified, expires, checksum: checksum(&value), content_type, size: value.len() as u64, chunks: None, indirect: false, computed };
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
