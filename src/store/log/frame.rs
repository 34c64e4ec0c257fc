//! The frame format. Each log write appends one frame, which recovery accepts or discards as a unit.
//!
//! A frame starts at a multiple of [`BLOCK_SIZE`] and is zero-padded to the next one. Integers are
//! little-endian.
//!
//! | Bytes | Content |
//! |---|---|
//! | 8 | header tag: BLAKE3 of the [`Salt`] and the next 12 bytes, truncated |
//! | 4 | length of the metadata |
//! | 4 | length of the data |
//! | 4 | CRC-32C of the metadata |
//! | variable | the metadata ([`FrameMeta`], encoded with postcard), then the data of all entries |
//!
//! The metadata has a checksum for each entry, so an entry is read without the rest of its frame.
//!
//! Recovery looks for frames in the stale part of a recycled segment, which may hold client-controlled bytes. The
//! tag covers a fixed number of bytes and is verified before any length is used, so rejecting a block takes
//! constant time. The salt includes a secret and the frame's position, so neither a client's value nor an old
//! frame has a valid tag.

use crate::store::disk::DiskFile;
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState};
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::Range;

/// Frame alignment: one sector, the unit that a disk writes atomically.
pub(super) const BLOCK_SIZE: usize = 512;
const TAG_SIZE: usize = 8;
const HEADER_SIZE: usize = TAG_SIZE + 12;
/// Size of the first read of a frame, which usually covers all of its metadata.
const INITIAL_READ_SIZE: usize = BLOCK_SIZE;
/// Upper bound on the metadata size. A frame holds at most a few thousand entries.
const MAX_META_SIZE: usize = 64 << 20;

/// The log's state apart from its entries. Every frame carries a full copy, and the last one wins.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct LogState {
    /// Term, vote and commit index.
    pub(super) hard_state: (u64, u64, u64),
    /// The encoded `ConfState`, and the index of the entry that established it.
    pub(super) membership: (serde_bytes::ByteBuf, u64),
    /// The (index, term) of the entry just before the first retained one.
    pub(super) truncated: (u64, u64),
    /// The live generation of the state.
    pub(super) generation: u32,
}

/// An entry without its data.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct EntryMeta {
    pub(super) term: u64,
    kind: u8,
    context: serde_bytes::ByteBuf,
    /// Length of the entry's data, in bytes.
    pub(super) length: u32,
    /// The CRC-32C of that data.
    #[serde(with = "postcard::fixint::le")]
    checksum: u32,
}

/// The contents of a frame apart from the entries' data.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct FrameMeta {
    /// Set in the first frame of a segment that continues another one: that segment's number, its length in
    /// bytes, and the log's last index at that point.
    pub(super) previous_segment: Option<(u32, u32, u64)>,
    pub(super) state: LogState,
    /// The index of the frame's first entry. The frame replaces all earlier entries from this index on.
    pub(super) first_index: u64,
    pub(super) entries: Vec<EntryMeta>,
}

/// A frame whose header and metadata are valid. [`Frame::read_entries`] verifies the data.
pub(super) struct Frame {
    pub(super) meta: FrameMeta,
    /// The file offset of the first entry's data.
    pub(super) data_offset: u32,
    /// The file offset of the next frame.
    pub(super) end: u32,
}

impl LogState {
    pub(super) fn new(
        hard_state: &HardState,
        membership: &(ConfState, u64),
        truncated: (u64, u64),
        generation: u32,
    ) -> LogState {
        let bytes = membership.0.write_to_bytes().unwrap_or_default();
        let HardState { term, vote, commit, .. } = hard_state;
        let hard_state = (*term, *vote, *commit);
        let membership = (bytes.into(), membership.1);
        LogState { hard_state, membership, truncated, generation }
    }

    pub(super) fn hard_state(&self) -> HardState {
        let (term, vote, commit) = self.hard_state;
        HardState { term, vote, commit, ..HardState::default() }
    }

    pub(super) fn membership(&self) -> Option<(ConfState, u64)> {
        Some((ConfState::parse_from_bytes(&self.membership.0).ok()?, self.membership.1))
    }
}

impl EntryMeta {
    pub(super) fn from_entry(entry: &Entry) -> EntryMeta {
        EntryMeta {
            term: entry.term,
            kind: entry.get_entry_type() as u8,
            context: entry.context.to_vec().into(),
            length: entry.data.len() as u32,
            checksum: crc32c::crc32c(&entry.data),
        }
    }

    /// Rebuilds the entry at `index`. Returns `None` if `data` is corrupt, or if the entry type is unknown.
    fn to_entry(&self, index: u64, data: Vec<u8>) -> Option<Entry> {
        if crc32c::crc32c(&data) != self.checksum {
            return None;
        }
        let kinds = [EntryType::EntryNormal, EntryType::EntryConfChange, EntryType::EntryConfChangeV2];
        let entry_type = kinds.into_iter().find(|kind| *kind as u8 == self.kind)?;
        let data = data.into();
        let context = self.context.to_vec().into();
        Some(Entry { entry_type, term: self.term, index, data, context, ..Entry::default() })
    }
}

/// Binds a frame to its position in one log: the log's secret, the segment number and the offset.
#[derive(Clone, Copy)]
pub(super) struct Salt(u64, u32, u32);

/// Returns the salt of the frame at `offset` of `segment`.
pub(super) fn salt(secret: u64, segment: u32, offset: u32) -> Salt {
    #[cfg(test)]
    let segment = if super::injected_bugs::SAME_SALT.get() { 0 } else { segment };
    Salt(secret, segment, offset)
}

/// Computes the tag of a header with the given `fields`.
fn tag(Salt(secret, segment, offset): Salt, fields: &[u8]) -> [u8; TAG_SIZE] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&secret.to_le_bytes()).update(&segment.to_le_bytes()).update(&offset.to_le_bytes());
    let mut tag = [0; TAG_SIZE];
    tag.copy_from_slice(&hasher.update(fields).finalize().as_bytes()[..TAG_SIZE]);
    tag
}

/// The verified fields of a frame header.
pub(super) struct Header {
    meta_length: usize,
    data_length: u32,
    meta_checksum: u32,
}

impl Header {
    /// Parses the header at the start of `block`. Returns `None` unless a header was written there with this
    /// `salt`.
    pub(super) fn parse(block: &[u8], salt: Salt) -> Option<Header> {
        let (found, fields) = block.get(..HEADER_SIZE)?.split_at(TAG_SIZE);
        let numbers: [[u8; 4]; 3] = fields.as_chunks().0.try_into().ok()?;
        let [meta_length, data_length, meta_checksum] = numbers.map(u32::from_le_bytes);
        let meta_length = meta_length as usize;
        let is_valid = (1..=MAX_META_SIZE).contains(&meta_length) && found == tag(salt, fields);
        is_valid.then_some(Header { meta_length, data_length, meta_checksum })
    }
}

/// Replaces the contents of `buffer` with a frame's header and metadata. The caller appends the entries' data
/// and the padding.
pub(super) fn encode(buffer: &mut Vec<u8>, salt: Salt, meta: &FrameMeta) -> io::Result<()> {
    buffer.clear();
    buffer.resize(HEADER_SIZE, 0);
    postcard::to_io(meta, &mut *buffer).map_err(io::Error::other)?;
    let meta_end = buffer.len();
    let length: u32 = meta.entries.iter().map(|entry| entry.length).sum();
    let numbers = [(meta_end - HEADER_SIZE) as u32, length, crc32c::crc32c(&buffer[HEADER_SIZE..])];
    for (number, field) in numbers.into_iter().zip(buffer[TAG_SIZE..HEADER_SIZE].chunks_exact_mut(4)) {
        field.copy_from_slice(&number.to_le_bytes());
    }
    let tag = tag(salt, &buffer[TAG_SIZE..HEADER_SIZE]);
    buffer[..TAG_SIZE].copy_from_slice(&tag);
    Ok(())
}

/// Reads the header and metadata of the frame at `offset`. Returns `None` if there is no valid frame.
pub(super) fn read(file: &dyn DiskFile, salt: Salt, offset: u32) -> io::Result<Option<Frame>> {
    let mut bytes = vec![0; INITIAL_READ_SIZE];
    let read = file.read_at(&mut bytes, offset.into())?;
    let Some(header) = Header::parse(&bytes[..read], salt) else { return Ok(None) };
    let Header { meta_length, data_length: length, meta_checksum } = header;
    if HEADER_SIZE + meta_length > bytes.len() {
        bytes.resize(HEADER_SIZE + meta_length, 0);
        if file.read_at(&mut bytes, offset.into())? < HEADER_SIZE + meta_length {
            return Ok(None);
        }
    }
    if crc32c::crc32c(&bytes[HEADER_SIZE..HEADER_SIZE + meta_length]) != meta_checksum {
        return Ok(None);
    }
    let data_offset = offset + (HEADER_SIZE + meta_length) as u32;
    let Some(end) =
        data_offset.checked_add(length).and_then(|end| end.checked_next_multiple_of(BLOCK_SIZE as u32))
    else {
        return Ok(None);
    };
    let meta: Option<FrameMeta> = postcard::from_bytes(&bytes[HEADER_SIZE..HEADER_SIZE + meta_length]).ok();
    Ok(meta.map(|meta| Frame { meta, data_offset, end }))
}

impl Frame {
    /// Reads the entries with these `indexes`. Returns `None` if one is missing, truncated or fails its checksum.
    pub(super) fn read_entries(
        &self,
        file: &dyn DiskFile,
        indexes: Range<u64>,
    ) -> io::Result<Option<Vec<Entry>>> {
        let position = |index: u64| index.wrapping_sub(self.meta.first_index) as usize;
        let Some(wanted) = self.meta.entries.get(position(indexes.start)..position(indexes.end)) else {
            return Ok(None);
        };
        let length_of =
            |entries: &[EntryMeta]| entries.iter().map(|entry| entry.length as usize).sum::<usize>();
        let offset =
            u64::from(self.data_offset) + length_of(&self.meta.entries[..position(indexes.start)]) as u64;
        let mut data = vec![0; length_of(wanted)];
        if file.read_at(&mut data, offset)? < data.len() {
            return Ok(None);
        }
        let mut rest = &data[..];
        let rebuild = |(index, meta): (u64, &EntryMeta)| {
            meta.to_entry(index, rest.split_off(..meta.length as usize)?.to_vec())
        };
        Ok(indexes.zip(wanted).map(rebuild).collect())
    }

    /// Returns the indexes of all entries.
    pub(super) fn indexes(&self) -> Range<u64> {
        self.meta.first_index..self.meta.first_index + self.meta.entries.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample_meta() -> FrameMeta {
        let membership = (ConfState { voters: vec![1, 2], ..ConfState::default() }, 5);
        let hard_state = HardState { term: 3, vote: 1, commit: 6, ..HardState::default() };
        let entry = Entry { term: 3, data: b"happy".to_vec().into(), ..Entry::default() };
        FrameMeta {
            previous_segment: Some((7, 1024, 6)),
            state: LogState::new(&hard_state, &membership, (4, 2), 9),
            first_index: 7,
            entries: vec![EntryMeta::from_entry(&entry)],
        }
    }

    fn frame() -> Vec<u8> {
        let mut buffer = Vec::new();
        let entry = Entry { data: b"happy".to_vec().into(), ..Entry::default() };
        encode(&mut buffer, salt(9, 8, 512), &sample_meta()).unwrap();
        buffer.extend_from_slice(&entry.data);
        buffer.resize(BLOCK_SIZE, 0);
        buffer
    }

    #[test]
    fn golden_frame() {
        let frame = frame();
        assert_eq!(frame.len(), BLOCK_SIZE);
        assert_eq!(
            &frame[HEADER_SIZE..HEADER_SIZE + 23],
            b"\x01\x07\x80\x08\x06\x03\x01\x06\x04\x08\x01\x08\x02\x05\x04\x02\x09\x07\x01\x03\x00\x00\x05"
        );
        let rest = [&crc32c::crc32c(b"happy").to_le_bytes()[..], b"happy\0"].concat();
        assert!(frame[HEADER_SIZE + 23..].starts_with(&rest));
    }

    #[test]
    fn frame_is_valid_only_if_intact_and_at_its_own_position() {
        let file = tempfile::tempfile().unwrap();
        file.write_at(&frame(), 512).unwrap();
        let found = read(&file, salt(9, 8, 512), 512).unwrap().unwrap();
        assert_eq!((&found.meta, found.end), (&sample_meta(), 1024));
        assert_eq!(found.read_entries(&file, 7..8).unwrap().unwrap()[0].data[..], *b"happy");
        for (secret, segment, offset) in [(8, 8, 512), (9, 7, 512), (9, 8, 1024)] {
            assert!(read(&file, salt(secret, segment, offset), 512).unwrap().is_none());
        }
        for bit in 0..8 * (HEADER_SIZE + 32) {
            let mut corrupted = frame();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            file.write_at(&corrupted, 512).unwrap();
            let found = read(&file, salt(9, 8, 512), 512).unwrap();
            let data = found.and_then(|frame| frame.read_entries(&file, 7..8).unwrap());
            assert_eq!(data, None, "bit {bit}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let file = tempfile::tempfile().unwrap();
            file.write_at(&bytes, 0).unwrap();
            prop_assert!(read(&file, salt(1, 1, 0), 0).unwrap().is_none());
        }
    }
}
