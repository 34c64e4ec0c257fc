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

use super::{Membership, Position};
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
    term: u64,
    vote: u64,
    commit: u64,
    /// The encoded [`Membership::config`].
    config: serde_bytes::ByteBuf,
    /// See [`Membership::index`].
    config_index: u64,
    /// The entry just before the first retained one.
    pub(super) truncated: Position,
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

/// Where the previous segment ended when the next one was started.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct SegmentLink {
    /// The number of the previous segment.
    pub(super) number: u32,
    /// The offset at which its frames end.
    pub(super) end: u32,
    /// The last index of the log at that time.
    pub(super) last_index: u64,
}

/// The contents of a frame apart from the entries' data.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct FrameMeta {
    /// Set in the first frame of a segment that continues another one.
    pub(super) previous_segment: Option<SegmentLink>,
    pub(super) state: LogState,
    /// The index of the frame's first entry. The frame replaces all earlier entries from this index on.
    pub(super) first_index: u64,
    pub(super) entries: Vec<EntryMeta>,
}

/// A frame whose header and metadata are valid. [`Frame::read_entries`] verifies the data.
pub(super) struct Frame {
    pub(super) meta: FrameMeta,
    /// The file offset of the frame.
    pub(super) offset: u32,
    /// The file offset of the first entry's data.
    pub(super) data_offset: u32,
    /// The file offset of the next frame.
    pub(super) end: u32,
}

impl LogState {
    pub(super) fn new(
        hard_state: &HardState,
        membership: &Membership,
        truncated: Position,
        generation: u32,
    ) -> LogState {
        LogState {
            term: hard_state.term,
            vote: hard_state.vote,
            commit: hard_state.commit,
            config: membership.config.write_to_bytes().unwrap_or_default().into(),
            config_index: membership.index,
            truncated,
            generation,
        }
    }

    pub(super) fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.commit, ..HardState::default() }
    }

    /// Returns `None` if the stored configuration is malformed.
    pub(super) fn membership(&self) -> Option<Membership> {
        let config = ConfState::parse_from_bytes(&self.config).ok()?;
        Some(Membership { config, index: self.config_index })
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

/// Binds a frame to its position in one log.
#[derive(Clone, Copy)]
pub(super) struct Salt {
    secret: u64,
    segment: u32,
    offset: u32,
}

/// Returns the salt of the frame at `offset` of `segment`.
pub(super) fn salt(secret: u64, segment: u32, offset: u32) -> Salt {
    #[cfg(test)]
    let segment = if super::injected_bugs::SAME_SALT.get() { 0 } else { segment };
    Salt { secret, segment, offset }
}

/// Computes the tag of a header with the given `fields`.
fn tag(salt: Salt, fields: &[u8]) -> [u8; TAG_SIZE] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&salt.secret.to_le_bytes());
    hasher.update(&salt.segment.to_le_bytes());
    hasher.update(&salt.offset.to_le_bytes());
    hasher.update(fields);
    let mut tag = [0; TAG_SIZE];
    tag.copy_from_slice(&hasher.finalize().as_bytes()[..TAG_SIZE]);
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
    postcard::serialize_with_flavor(meta, &mut *buffer).map_err(io::Error::other)?;
    let meta_end = buffer.len();
    let length = data_length(&meta.entries) as u32;
    let numbers = [(meta_end - HEADER_SIZE) as u32, length, crc32c::crc32c(&buffer[HEADER_SIZE..])];
    for (number, field) in numbers.into_iter().zip(buffer[TAG_SIZE..HEADER_SIZE].as_chunks_mut().0) {
        *field = number.to_le_bytes();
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

    // The tag has vouched for the lengths, so they are safe to allocate.
    let meta_end = HEADER_SIZE + header.meta_length;
    if meta_end > bytes.len() {
        bytes.resize(meta_end, 0);
        if file.read_at(&mut bytes, offset.into())? < meta_end {
            return Ok(None);
        }
    }
    let encoded = &bytes[HEADER_SIZE..meta_end];
    if crc32c::crc32c(encoded) != header.meta_checksum {
        return Ok(None);
    }
    let Ok(meta) = postcard::from_bytes(encoded) else { return Ok(None) };

    let data_offset = offset + meta_end as u32;
    let data_end = data_offset.checked_add(header.data_length);
    let end = data_end.and_then(|end| end.checked_next_multiple_of(BLOCK_SIZE as u32));
    Ok(end.map(|end| Frame { meta, offset, data_offset, end }))
}

/// Returns the length of the data of `entries`, in bytes.
fn data_length(entries: &[EntryMeta]) -> usize {
    entries.iter().map(|entry| entry.length as usize).sum()
}

impl Frame {
    /// Reads the entries with these `indexes`. Returns `None` if one is missing, truncated or fails its checksum.
    pub(super) fn read_entries(
        &self,
        file: &dyn DiskFile,
        indexes: Range<u64>,
    ) -> io::Result<Option<Vec<Entry>>> {
        // An index before the frame wraps around, and so is out of range too.
        let start = indexes.start.wrapping_sub(self.meta.first_index) as usize;
        let end = indexes.end.wrapping_sub(self.meta.first_index) as usize;
        let Some(wanted) = self.meta.entries.get(start..end) else { return Ok(None) };

        let offset = u64::from(self.data_offset) + data_length(&self.meta.entries[..start]) as u64;
        let mut data = vec![0; data_length(wanted)];
        if file.read_at(&mut data, offset)? < data.len() {
            return Ok(None);
        }

        let mut entries = Vec::with_capacity(wanted.len());
        let mut rest = &data[..];
        for (index, meta) in indexes.zip(wanted) {
            let (own, later) = rest.split_at(meta.length as usize);
            let Some(entry) = meta.to_entry(index, own.to_vec()) else { return Ok(None) };
            entries.push(entry);
            rest = later;
        }
        Ok(Some(entries))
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
        let membership =
            Membership { config: ConfState { voters: vec![1, 2], ..ConfState::default() }, index: 5 };
        let hard_state = HardState { term: 3, vote: 1, commit: 6, ..HardState::default() };
        let entry = Entry { term: 3, data: b"happy".to_vec().into(), ..Entry::default() };
        FrameMeta {
            previous_segment: Some(SegmentLink { number: 7, end: 1024, last_index: 6 }),
            state: LogState::new(&hard_state, &membership, Position { index: 4, term: 2 }, 9),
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
