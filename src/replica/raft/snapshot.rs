//! Raft snapshots: their names, the views that a leader holds for them, and the chunks in which they are
//! transferred.
//!
//! A chunk consists of a version byte, a postcard-encoded body and a CRC-32. The body holds a flag that marks the
//! last chunk, the approximate total size, and the rows with their values. Each request names the last row
//! received, so a transfer can be resumed.

use super::core::ACTIVE_MS;
use super::envelope::{seal, unseal};
use crate::error::{Error, ErrorCode, Result};
use crate::store::state::{State, View, WriteBatch, try_scan};
use crate::store::{keys, record};
use raft::eraftpb::Message;
use serde_bytes::ByteBuf;
use std::any::Any;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

/// The target size of a chunk. A single row may be larger.
pub const CHUNK_BYTES: usize = 6 << 20;
const VERSION: u8 = 2;
/// A leader offers a snapshot again if the peer has not said for this long that it is fetching one.
pub(super) const PEER_IDLE_MS: u64 = 2 * ACTIVE_MS;
/// A view is released once it has not been read for this long. A reader retries a failing request for as long, since
/// it has to start again if either side gives up.
pub const OFFER_IDLE_MS: u64 = 60_000;
/// A view that nobody has begun to fetch is released after this time. Its member may have no room, and the
/// view holds up garbage collection.
const UNCLAIMED_OFFER_MS: u64 = 2 * PEER_IDLE_MS;

/// Identifies a snapshot. Raft's message carries this instead of the rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotName {
    /// A pseudorandom id that differs between runs of the leader.
    pub id: u64,
    /// The index of the last entry that the snapshot reflects.
    pub index: u64,
    /// That entry's term.
    pub term: u64,
    /// The approximate size of the rows with their values.
    pub bytes: u64,
}

impl SnapshotName {
    /// Layout: id, index, term and size, each u64 big-endian.
    pub fn encode(self) -> Vec<u8> {
        [self.id, self.index, self.term, self.bytes].iter().flat_map(|number| number.to_be_bytes()).collect()
    }

    /// Returns `None` if `bytes` has the wrong length.
    pub fn decode(bytes: &[u8]) -> Option<SnapshotName> {
        let (&[id, index, term, size], []) = bytes.as_chunks::<8>() else { return None };
        let [id, index, term, bytes] = [id, index, term, size].map(u64::from_be_bytes);
        Some(SnapshotName { id, index, term, bytes })
    }

    /// The name of the snapshot that `message` offers.
    pub fn of(message: &Message) -> Option<SnapshotName> {
        SnapshotName::decode(&message.get_snapshot().data)
    }
}

/// A snapshot that a member has taken as the leader, and holds for transfer.
#[derive(Clone)]
pub struct Offer {
    pub name: SnapshotName,
    /// The rows in the snapshot.
    pub view: Arc<dyn View>,
    /// The generation that `view` was taken from.
    pub state: Arc<dyn State>,
    /// For a backup, the state machine's in-memory state that corresponds to `view`.
    pub published: Option<Arc<dyn Any + Send + Sync>>,
}

/// Instructs the host to fetch a snapshot and then call [`super::member::Member::fetched`].
pub struct Fetch<B> {
    /// The Raft id of the leader that has it.
    pub from: u64,
    pub name: SnapshotName,
    /// The generation that receives the rows.
    pub builder: B,
}

/// Tracks when each offered snapshot, and the wait for each peer that was sent one, expires.
#[derive(Debug, Default)]
pub struct Offers {
    held: BTreeMap<u64, u64>,
    /// The last entry of each held snapshot that is not a backup.
    indexes: BTreeMap<u64, u64>,
    sent: BTreeMap<u64, u64>,
}

impl Offers {
    /// Records that the snapshot `name` is held.
    pub fn hold(&mut self, name: SnapshotName, now: u64) {
        self.held.insert(name.id, now + UNCLAIMED_OFFER_MS);
        self.indexes.insert(name.id, name.index);
    }

    /// Returns the last entry of the oldest snapshot that is held for a member, or `u64::MAX`.
    pub fn oldest_index(&self) -> u64 {
        self.indexes.values().copied().min().unwrap_or(u64::MAX)
    }

    /// Records that a snapshot message was sent to `peer`.
    pub fn sent(&mut self, peer: u64, now: u64) {
        self.sent.insert(peer, now + PEER_IDLE_MS);
    }

    /// Records a request for snapshot `id`. This also starts the tracking of a backup.
    pub fn used(&mut self, id: u64, now: u64) {
        self.held.insert(id, now + OFFER_IDLE_MS);
    }

    /// Records that `peer` says that it is fetching snapshot `id`, from this member or from another.
    pub fn is_being_fetched(&mut self, id: u64, peer: u64, now: u64) {
        self.held.entry(id).and_modify(|end| *end = now + OFFER_IDLE_MS);
        self.sent.entry(peer).and_modify(|end| *end = now + PEER_IDLE_MS);
    }

    /// Removes and returns the ids of idle snapshots.
    pub fn expire_held(&mut self, now: u64) -> Vec<u64> {
        let expired = expire(&mut self.held, now);
        self.indexes.retain(|id, _| !expired.contains(id));
        expired
    }

    /// Removes and returns the peers whose transfer has timed out.
    pub fn expire_sent(&mut self, now: u64) -> Vec<u64> {
        expire(&mut self.sent, now)
    }

    /// Removes the snapshot `id`.
    pub fn release(&mut self, id: u64) {
        self.held.remove(&id);
        self.indexes.remove(&id);
    }

    /// Removes and returns the ids of all snapshots.
    pub fn release_all(&mut self) -> Vec<u64> {
        self.indexes.clear();
        std::mem::take(&mut self.held).into_keys().collect()
    }
}

fn expire(map: &mut BTreeMap<u64, u64>, now: u64) -> Vec<u64> {
    map.extract_if(.., |_, end| now > *end).map(|(key, _)| key).collect()
}

/// A decoded chunk.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    pub rows: WriteBatch,
    /// The last row, after which the next chunk starts.
    pub end: Option<Vec<u8>>,
    /// Whether this is the last chunk.
    pub last: bool,
    /// The approximate size of the entire snapshot.
    pub bytes: u64,
}

/// Encodes about `size` bytes of the rows that follow `after`, omitting local rows. The chunk ends sooner
/// once `is_late` returns `true`, so that a slow disk makes chunks small instead of making their requests
/// time out. It has at least one row unless it is the last.
///
/// # Errors
///
/// Any error from reading the state, or `Corrupt` if a value does not match its checksum.
pub fn encode(offer: &Offer, after: &[u8], size: usize, is_late: &dyn Fn() -> bool) -> Result<Vec<u8>> {
    let mut rows: Vec<(ByteBuf, ByteBuf)> = Vec::new();
    let mut bytes = 0;
    let mut last = true;
    let from = if after.is_empty() { Vec::new() } else { [after, &[0]].concat() };
    try_scan(
        |visit| offer.view.scan(&from, keys::END, visit),
        |row, value| {
            if bytes >= size || !rows.is_empty() && is_late() {
                last = false;
                return Ok(ControlFlow::Break(()));
            }
            if !keys::is_local(row) {
                let resolved = resolve_row(&*offer.view, row, value)?;
                bytes += row.len() + resolved.len();
                rows.push((ByteBuf::from(row), ByteBuf::from(resolved.into_owned())));
            }
            Ok(ControlFlow::Continue(()))
        },
    )?;
    let chunk = postcard::serialize_with_flavor(&(last, offer.name.bytes, &rows), vec![VERSION])
        .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode a snapshot chunk").cause(error))?;
    Ok(seal(chunk))
}

/// Like [`View::resolve`], and also verifies a value that is stored in the row itself.
///
/// # Errors
///
/// Any error from reading the value log, or `Corrupt` if the value does not match its checksum.
pub fn resolve_row<'a>(view: &dyn View, row: &[u8], stored: &'a [u8]) -> Result<Cow<'a, [u8]>> {
    let value = view.resolve(row, stored)?;
    if keys::holds_value(row) {
        let (meta, offset) = record::decode_meta(&value)?;
        record::verify_checksum(&value, &meta, offset)?;
    }
    Ok(value)
}

/// Decodes a chunk.
///
/// # Errors
///
/// `Corrupt` if it is malformed or fails its checksum.
pub fn decode(chunk: &[u8]) -> Result<Chunk> {
    let corrupt = |what: &str| Error::new(ErrorCode::Corrupt, format!("a snapshot chunk {what}"));
    let body = unseal(chunk).ok_or_else(|| corrupt("failed its checksum"))?;
    let Some((&VERSION, body)) = body.split_first() else {
        return Err(corrupt("has an unsupported version"));
    };
    let (last, bytes, rows): (bool, u64, Vec<(ByteBuf, ByteBuf)>) =
        postcard::from_bytes(body).map_err(|error| corrupt("cannot be decoded").cause(error))?;
    let end = rows.last().map(|(row, _)| row.to_vec());
    if end.is_none() && !last {
        return Err(corrupt("is empty but is not the last chunk"));
    }
    let changes = rows.into_iter().map(|(row, value)| (row.into_vec(), Some(value.into_vec()))).collect();
    Ok(Chunk { rows: WriteBatch { changes }, end, last, bytes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::doubles::SimDisk;
    use crate::store::record::{Meta, checksum};
    use crate::store::state::Generations;
    use proptest::prelude::*;
    use raft::eraftpb::ConfState;

    const NAME: SnapshotName = SnapshotName { id: 1, index: 2, term: 3, bytes: 9 };

    fn offer(rows: &WriteBatch) -> Offer {
        let (_, generations) = SimDisk::new(1, ConfState::default(), rows).open();
        let state = generations.live();
        Offer { name: NAME, view: state.view().unwrap(), state, published: None }
    }

    fn record_row(key: &str, value: &[u8], sum: u32) -> (Vec<u8>, Vec<u8>) {
        let meta = Meta { version: 1, modified: 2, checksum: sum, ..Meta::default() };
        (keys::record(key.as_bytes()), record::encode(&meta, value))
    }

    fn collect(offer: &Offer) -> WriteBatch {
        let mut all = WriteBatch::default();
        let mut after = Vec::new();
        loop {
            let chunk = decode(&encode(offer, &after, CHUNK_BYTES, &|| false).unwrap()).unwrap();
            assert_eq!(chunk.bytes, 9);
            all.changes.extend(chunk.rows.changes);
            if chunk.last {
                return all;
            }
            after = chunk.end.unwrap();
        }
    }

    #[test]
    fn golden_name() {
        assert_eq!(SnapshotName::decode(&NAME.encode()), Some(NAME));
        assert_eq!(NAME.encode(), [1u64, 2, 3, 9].map(u64::to_be_bytes).concat());
    }

    #[test]
    fn late_chunk_has_one_row() {
        let mut rows = WriteBatch::default();
        rows.put(keys::FLUSH_ROW.to_vec(), vec![1]);
        rows.put(vec![4, 1], vec![1]);
        rows.put(vec![4, 2], vec![2]);
        let chunk = decode(&encode(&offer(&rows), &[], CHUNK_BYTES, &|| true).unwrap()).unwrap();
        assert_eq!((chunk.end, chunk.last), (Some(vec![4, 1]), false));
    }

    #[test]
    fn offers_expire_unless_used() {
        let mut offers = Offers::default();
        offers.hold(SnapshotName { id: 7, ..NAME }, 0);
        offers.hold(SnapshotName { id: 8, ..NAME }, 0);
        offers.sent(2, 0);
        offers.is_being_fetched(7, 2, PEER_IDLE_MS);
        assert_eq!(
            (offers.expire_held(UNCLAIMED_OFFER_MS + 1), offers.expire_sent(PEER_IDLE_MS + 1)),
            (vec![8], vec![])
        );
        let at = OFFER_IDLE_MS + PEER_IDLE_MS + 1;
        assert_eq!((offers.expire_held(at), offers.expire_sent(at)), (vec![7], vec![2]));
        assert_eq!((offers.expire_held(u64::MAX), offers.expire_sent(u64::MAX)), (vec![], vec![]));
    }

    #[test]
    fn every_row_arrives_once_and_in_order() {
        let mut rows = WriteBatch::default();
        rows.put(keys::COUNTERS_ROW.to_vec(), vec![0; 64]);
        for number in 0..3000 {
            let value = vec![number as u8; 2000];
            let (row, value) = record_row(&format!("{number:05}"), &value, checksum(&value));
            rows.put(row, value);
        }
        assert_eq!(collect(&offer(&rows)), rows);
        assert_eq!(collect(&offer(&WriteBatch::default())), WriteBatch::default());
    }

    #[test]
    fn corrupt_value_is_not_sent() {
        let mut rows = WriteBatch::default();
        let (row, value) = record_row("cat", b"picture", 1);
        rows.put(row, value);
        assert_eq!(
            encode(&offer(&rows), &[], CHUNK_BYTES, &|| false).unwrap_err().code(),
            ErrorCode::Corrupt
        );
    }

    #[test]
    fn local_rows_are_not_sent() {
        let mut rows = WriteBatch::default();
        rows.put(keys::FLUSH_ROW.to_vec(), vec![1]);
        assert_eq!(collect(&offer(&rows)), WriteBatch::default());
    }

    proptest! {
        #[test]
        fn flipped_bit_is_detected(position: prop::sample::Index, bit in 0u8..8) {
            let mut rows = WriteBatch::default();
            rows.put(vec![4, 1, 2], vec![3; 20]);
            let mut chunk = encode(&offer(&rows), &[], CHUNK_BYTES, &|| false).unwrap();
            let position = position.index(chunk.len());
            chunk[position] ^= 1u8 << bit;
            prop_assert_eq!(decode(&chunk).unwrap_err().code(), ErrorCode::Corrupt);
        }

        #[test]
        fn arbitrary_bytes_never_panic(mut bytes: Vec<u8>, sealed: bool) {
            if sealed {
                let checksum = crc32fast::hash(&bytes);
                bytes.extend_from_slice(&checksum.to_be_bytes());
            }
            let _ = (decode(&bytes), SnapshotName::decode(&bytes));
        }
    }
}
