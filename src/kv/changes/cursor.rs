//! The position of a watcher in the logs of all groups, and its text form.
//!
//! The text is the URL-safe Base64 of a format byte, the fields, a MAC and a checksum. The MAC proves that this cluster
//! issued the cursor: a forged one could skip changes, for example by omitting a group. The checksum distinguishes a
//! garbled cursor from that of another cluster, whose MAC cannot be verified.

use super::{Position, ResetReason};
use crate::cluster::topology::Secret;
use crate::codec;
use crate::error::{Error, ErrorCode, Result};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// The first byte of the encoding.
const FORMAT: u8 = 2;
/// The MAC is truncated to this many bytes, because every event carries one.
const MAC_LEN: usize = 16;
/// Maximum length of the text form, which is enough for hundreds of groups.
const MAX_TEXT_LEN: usize = 16 << 10;

/// The position from which a feed resumes. A cursor is valid on every node of the cluster that issued it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// A hash of the cluster ID.
    pub(super) cluster: u32,
    /// The reason why the feed cannot be resumed from this cursor, if any.
    pub(super) obstacle: Option<ResetReason>,
    /// The progress in each group, sorted by group.
    pub(super) lanes: SmallVec<[Lane; 1]>,
}

/// A watcher's progress in one group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lane {
    pub group: u32,
    /// The group's incarnation, or 0 until the group's head has been received.
    pub incarnation: u64,
    /// The position of the next record.
    pub position: Position,
    /// The first migration whose changes the lane covers. Until the group's head has been received, this is the
    /// earliest migration that the lane must cover.
    pub first_migration: u64,
    /// The latest migration in which another group has released slots to this one.
    pub promised: u64,
    /// The latest migration in which this group has acquired slots before `position`.
    pub acquired: u64,
    /// Whether the group owns no slots at `position`.
    pub is_empty: bool,
    /// Whether the group no longer exists. The lane is kept because other logs may still refer to it.
    pub is_removed: bool,
}

impl Lane {
    /// Returns whether the rest of the group's log is known to contain no changes.
    pub(super) fn is_exhausted(&self) -> bool {
        self.is_empty && self.acquired >= self.promised
    }
}

/// Authenticates the cursors of one cluster.
#[derive(Clone, Copy)]
pub struct CursorKey([u8; blake3::KEY_LEN]);

impl CursorKey {
    /// Derives the key from the cluster's secret.
    pub fn new(secret: &Secret) -> CursorKey {
        CursorKey(blake3::derive_key("catstore watch cursor", secret.expose()))
    }

    fn mac(&self, message: &[u8]) -> [u8; MAC_LEN] {
        let hash = blake3::keyed_hash(&self.0, message);
        std::array::from_fn(|at| hash.as_bytes()[at])
    }

    fn verifies(&self, message: &[u8], mac: &[u8; MAC_LEN]) -> bool {
        // Hashes are compared in constant time, unlike arrays.
        blake3::hash(&self.mac(message)) == blake3::hash(mac)
    }
}

impl Cursor {
    /// Returns the text form, authenticated with `key`.
    pub fn encode(&self, key: &CursorKey) -> String {
        let mut bytes = Vec::with_capacity(64);
        bytes.push(FORMAT);
        // Writing to a vector cannot fail, and the fields always serialize.
        let mut bytes = codec::encode_into(self, bytes).unwrap_or_default();
        bytes.extend(key.mac(&bytes));
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Parses a cursor that the cluster with this ID and key has issued.
    ///
    /// # Errors
    ///
    /// `BadRequest` if it is garbled or forged, and `CursorExpired` if it names another cluster.
    pub fn decode(text: &str, cluster: &str, key: &CursorKey) -> Result<Cursor> {
        let invalid =
            |detail| Error::new(ErrorCode::BadRequest, detail).hint("pass the ID of an event unchanged");
        match parse(text, key).ok_or_else(|| invalid("the cursor is not valid"))? {
            (cursor, _) if cursor.cluster != hash(cluster) => Err(ResetReason::OtherCluster.into_error()),
            (_, false) => Err(invalid("the cursor was not issued by this cluster")),
            (cursor, true) => Ok(cursor),
        }
    }
}

/// The value of [`Cursor::cluster`] for a cluster ID.
pub(super) fn hash(cluster: &str) -> u32 {
    crc32fast::hash(cluster.as_bytes())
}

/// Returns a well-formed cursor, and whether its MAC is correct.
fn parse(text: &str, key: &CursorKey) -> Option<(Cursor, bool)> {
    let bytes = URL_SAFE_NO_PAD.decode(Some(text).filter(|text| text.len() <= MAX_TEXT_LEN)?).ok()?;
    let (body, checksum) = bytes.split_last_chunk()?;
    let (message, mac) =
        body.split_last_chunk().filter(|_| crc32fast::hash(body).to_le_bytes() == *checksum)?;
    let (cursor, rest): (Cursor, _) = postcard::take_from_bytes(message.strip_prefix(&[FORMAT])?).ok()?;
    let is_sorted = cursor.lanes.is_sorted_by(|left, right| left.group < right.group);
    let is_well_formed = rest.is_empty() && is_sorted && cursor.lanes.iter().any(|lane| !lane.is_removed);
    is_well_formed.then(|| (cursor, key.verifies(message, mac)))
}
