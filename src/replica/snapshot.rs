//! Snapshots: how a member that lacks too much of its leader's log gets all rows. The leader names one, holds a view of its rows, and gives
//! them in chunks to whoever asks ([`super::fetch`]).
//!
//! A chunk, sealed as envelopes are: version u8 (2), then as postcard writes them whether it is the last one, the bytes of the whole
//! snapshot (about: for progress), and rows with their values. It begins behind a row that the request names, so that whoever lost its
//! connection goes on where it was.

use super::envelope::{seal, unseal};
use super::keyspace;
use crate::error::{Error, ErrorCode, Result};
use crate::store::keys;
use crate::store::record;
use crate::store::state::{Batch, State, View, try_scan};
use raft::eraftpb::Message;
use serde_bytes::ByteBuf;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

/// A chunk ends after so many bytes of rows, or holds one larger row.
pub const CHUNK_BYTES: usize = 6 << 20;
const VERSION: u8 = 2;
/// A member that did not pull from its snapshot for so long is taken for gone, in milliseconds.
const IDLE_MS: u64 = 15_000;
/// A snapshot that nobody pulled from for so long is given up: a backup may write slowly.
const HELD_MS: u64 = 60_000;

/// Names a snapshot: what a leader's message carries instead of the rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotName {
    /// Random: another run of the leader gives another one.
    pub id: u64,
    /// The last entry that it holds.
    pub index: u64,
    /// That entry's term.
    pub term: u64,
}

impl SnapshotName {
    /// Layout: id, index and term, each u64 big-endian.
    pub fn encode(self) -> Vec<u8> {
        [self.id, self.index, self.term].iter().flat_map(|number| number.to_be_bytes()).collect()
    }

    /// None if `bytes` are not those of a name.
    pub fn decode(bytes: &[u8]) -> Option<SnapshotName> {
        let (&[id, index, term], []) = bytes.as_chunks::<8>() else { return None };
        let [id, index, term] = [id, index, term].map(u64::from_be_bytes);
        Some(SnapshotName { id, index, term })
    }

    /// The name of the snapshot that `message` offers.
    pub fn of(message: &Message) -> Option<SnapshotName> {
        SnapshotName::decode(&message.get_snapshot().data)
    }
}

/// A snapshot that a leader holds ready.
#[derive(Clone)]
pub struct Offer {
    /// Its name.
    pub name: SnapshotName,
    /// Its rows.
    pub view: Arc<dyn View>,
    /// The generation that they belong to.
    pub state: Arc<dyn State>,
    /// Bytes of keys and values in it, about.
    pub bytes: u64,
}

/// A snapshot that a member has to pull from `from` and write to `building`.
pub struct Fetch<B> {
    /// The Raft id of the leader that has it.
    pub from: u64,
    /// Which one.
    pub name: SnapshotName,
    /// Where its rows go.
    pub building: B,
}

/// What a leader has offered.
#[derive(Debug, Default)]
pub struct Offers {
    held: BTreeMap<u64, u64>,
    sent: BTreeMap<u64, u64>,
}

impl Offers {
    /// A snapshot is held from `now` on.
    pub fn hold(&mut self, id: u64, now: u64) {
        self.held.insert(id, now);
    }

    /// A snapshot was named to `peer`.
    pub fn sent(&mut self, peer: u64, now: u64) {
        self.sent.insert(peer, now);
    }

    /// `peer` pulls from snapshot `id`.
    pub fn used(&mut self, id: u64, peer: u64, now: u64) {
        // A backup is held from its first use on.
        self.held.insert(id, now);
        if let Some(last) = self.sent.get_mut(&peer) {
            *last = now;
        }
    }

    /// The snapshots to give up.
    pub fn expire_held(&mut self, now: u64) -> Vec<u64> {
        expire(&mut self.held, now, HELD_MS)
    }

    /// The peers that did not take theirs.
    pub fn expire_sent(&mut self, now: u64) -> Vec<u64> {
        expire(&mut self.sent, now, IDLE_MS)
    }

    /// All snapshots, given up: this member does not lead any longer.
    pub fn clear(&mut self) -> Vec<u64> {
        self.sent.clear();
        std::mem::take(&mut self.held).into_keys().collect()
    }
}

fn expire(map: &mut BTreeMap<u64, u64>, now: u64, idle: u64) -> Vec<u64> {
    let stays = |last: u64| now.saturating_sub(last) <= idle;
    let (stay, gone): (BTreeMap<u64, u64>, BTreeMap<u64, u64>) =
        std::mem::take(map).into_iter().partition(|(_, last)| stays(*last));
    *map = stay;
    gone.into_keys().collect()
}

/// A chunk, decoded.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    /// Its rows.
    pub rows: Batch,
    /// The last row, to name in the next request.
    pub end: Option<Vec<u8>>,
    /// True if no rows follow.
    pub last: bool,
    /// Bytes of the whole snapshot.
    pub bytes: u64,
}

/// Reads the chunk behind the row `after`, of about `size` bytes, or one larger row. Rows that belong to one folder only stay there.
///
/// Errors: those of the state, `Corrupt` if a stored value does not match its checksum: a rotten value is not copied.
pub fn encode(offer: &Offer, after: &[u8], size: usize) -> Result<Vec<u8>> {
    let (mut rows, mut bytes, mut last): (Vec<(ByteBuf, ByteBuf)>, _, _) = (Vec::new(), 0, true);
    let from = if after.is_empty() { Vec::new() } else { [after, &[0]].concat() };
    try_scan(
        |visit| offer.view.scan(&from, keys::END, visit),
        |row, value| {
            if bytes >= size {
                last = false;
                return Ok(ControlFlow::Break(()));
            }
            if !keys::is_local(row) {
                let whole = offer.view.value_log().resolve(row, value);
                let whole = whole.or_else(|error| mended(offer, row, value).ok_or(error))?;
                keyspace::check(row, &whole)?;
                bytes += row.len() + whole.len();
                rows.push((ByteBuf::from(row), ByteBuf::from(whole.into_owned())));
            }
            Ok(ControlFlow::Continue(()))
        },
    )?;
    let chunk = postcard::to_extend(&(last, offer.bytes, &rows), vec![VERSION])
        .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode a snapshot chunk").cause(error))?;
    Ok(seal(chunk))
}

/// A value that was damaged when the view was taken, and that another member has given since.
fn mended(offer: &Offer, row: &[u8], value: &[u8]) -> Option<Cow<'static, [u8]>> {
    let now = offer.state.record_at(row).ok()??.into_row();
    record::is_same_record(value, &now).then_some(Cow::Owned(now))
}

/// Decodes a chunk. Errors: `Corrupt` if it was changed on its way, or has another form.
pub fn decode(chunk: &[u8]) -> Result<Chunk> {
    let damaged = |what: &str| Error::new(ErrorCode::Corrupt, format!("a snapshot chunk {what}"));
    let body = unseal(chunk).ok_or_else(|| damaged("failed its checksum"))?;
    let Some((&VERSION, body)) = body.split_first() else {
        return Err(damaged("has an unsupported version"));
    };
    let (last, bytes, rows): (bool, u64, Vec<(ByteBuf, ByteBuf)>) =
        postcard::from_bytes(body).map_err(|error| damaged("cannot be decoded").cause(error))?;
    let end = rows.last().map(|(row, _)| row.to_vec());
    if end.is_none() && !last {
        return Err(damaged("is empty but is not the last chunk"));
    }
    let changes = rows.into_iter().map(|(row, value)| (row.into_vec(), Some(value.into_vec()))).collect();
    Ok(Chunk { rows: Batch { changes }, end, last, bytes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::doubles::SimDisk;
    use crate::store::record::{Meta, checksum};
    use crate::store::state::Generations;
    use proptest::prelude::*;
    use raft::eraftpb::ConfState;

    fn offer(rows: &Batch) -> Offer {
        let (_, generations) = SimDisk::new(1, ConfState::default(), rows).open();
        let state = generations.live();
        let name = SnapshotName { id: 1, index: 2, term: 3 };
        Offer { name, view: state.view().unwrap(), state, bytes: 9 }
    }

    fn record_row(key: &str, value: &[u8], sum: u32) -> (Vec<u8>, Vec<u8>) {
        let meta = Meta { version: 1, modified: 2, checksum: sum, ..Meta::default() };
        (keys::record(key.as_bytes()), record::encode(&meta, value))
    }

    fn collect(offer: &Offer) -> Batch {
        let (mut all, mut after) = (Batch::default(), Vec::new());
        loop {
            let chunk = decode(&encode(offer, &after, CHUNK_BYTES).unwrap()).unwrap();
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
        let name = SnapshotName { id: 1, index: 2, term: 3 };
        assert_eq!(SnapshotName::decode(&name.encode()), Some(name));
        assert_eq!(name.encode(), [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3]);
    }

    #[test]
    fn what_is_used_stays() {
        let mut offers = Offers::default();
        offers.hold(7, 0);
        offers.hold(8, 0);
        offers.sent(2, 0);
        offers.used(7, 2, IDLE_MS);
        assert_eq!((offers.expire_held(HELD_MS + 1), offers.expire_sent(IDLE_MS + 1)), (vec![8], vec![]));
        let at = HELD_MS + IDLE_MS + 1;
        assert_eq!((offers.expire_held(at), offers.expire_sent(at)), (vec![7], vec![2]));
        assert_eq!((offers.expire_held(u64::MAX), offers.expire_sent(u64::MAX)), (vec![], vec![]));
    }

    #[test]
    fn every_row_arrives_once_and_in_order() {
        let mut rows = Batch::default();
        rows.put(keys::COUNTERS_ROW.to_vec(), vec![0; 64]);
        for number in 0..3000 {
            let value = vec![number as u8; 2000];
            let (row, value) = record_row(&format!("{number:05}"), &value, checksum(&value));
            rows.put(row, value);
        }
        assert_eq!(collect(&offer(&rows)), rows);
        assert_eq!(collect(&offer(&Batch::default())), Batch::default());
    }

    #[test]
    fn a_rotten_value_does_not_leave() {
        let mut rows = Batch::default();
        let (row, value) = record_row("cat", b"picture", 1);
        rows.put(row, value);
        assert_eq!(encode(&offer(&rows), &[], CHUNK_BYTES).unwrap_err().code(), ErrorCode::Corrupt);
    }

    #[test]
    fn rows_of_one_folder_stay_there() {
        let mut rows = Batch::default();
        rows.put(keys::FLUSH_ROW.to_vec(), vec![1]);
        assert_eq!(collect(&offer(&rows)), Batch::default());
    }

    proptest! {
        #[test]
        fn a_flipped_bit_is_found(position: prop::sample::Index, bit in 0u8..8) {
            let mut rows = Batch::default();
            rows.put(vec![4, 1, 2], vec![3; 20]);
            let mut chunk = encode(&offer(&rows), &[], CHUNK_BYTES).unwrap();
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
