//! The position of a watcher in the logs of all groups, and its text form.
//!
//! The text form is the URL-safe Base64 encoding of a format byte, the fields, a MAC and a checksum. The MAC proves
//! that this cluster issued the cursor: a forged one could skip changes, for example by omitting a group. The
//! checksum distinguishes a corrupt cursor from one issued by another cluster, since the MAC check fails for both.

use super::{FeedPosition, ResetReason};
use crate::access::Caller;
use crate::cluster::topology::Secret;
use crate::encoding::codec;
use crate::error::{Error, ErrorCode, Result};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// The first byte of the encoding.
const FORMAT: u8 = 3;
/// The MAC is truncated to this many bytes, because every event carries a cursor.
const MAC_LEN: usize = 16;
/// Maximum length of the text form, which is enough for hundreds of groups.
const MAX_TEXT_LEN: usize = 16 << 10;

/// The position from which a feed resumes. A cursor is valid on every node of the cluster that issued it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchCursor {
    /// A hash of the cluster ID.
    pub(super) cluster: u32,
    /// The database whose groups are followed, or `None` for all of them. Only its slots and migrations count.
    pub(super) database: Option<u8>,
    /// The reason why the feed cannot be resumed from this cursor, if any.
    pub(super) reset_reason: Option<ResetReason>,
    /// The progress in each group, sorted by group.
    pub(super) groups: SmallVec<GroupProgress, 1>,
}

/// A watcher's progress in one group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GroupProgress {
    pub group: u32,
    /// The group's incarnation, or 0 until the group's head has been received.
    pub incarnation: u64,
    /// The position of the next record.
    pub position: FeedPosition,
    /// The first migration whose changes the watcher receives. Until the group's head has been received, this is the
    /// earliest migration that the watcher must receive.
    pub first_migration: u64,
    /// The latest migration in which another group has released slots to this one.
    pub promised: u64,
    /// The latest migration in which this group has acquired slots before `position`.
    pub acquired: u64,
    /// Whether the group owns no slots at `position`.
    pub is_empty: bool,
    /// Whether the group no longer exists. The entry is kept because other logs may still refer to it.
    pub is_removed: bool,
}

impl GroupProgress {
    /// Returns whether the rest of the group's log is known to contain no changes.
    pub(super) fn is_exhausted(&self) -> bool {
        self.is_empty && self.acquired >= self.promised
    }
}

/// The key used to authenticate a cluster's cursors.
#[derive(Clone, Copy)]
pub struct CursorKey([u8; blake3::KEY_LEN]);

impl CursorKey {
    /// Derives the key from the cluster's secret.
    pub fn new(secret: &Secret) -> CursorKey {
        CursorKey(blake3::derive_key("catstore watch cursor", secret.expose()))
    }

    /// Returns the key for the cursors of `caller` in the database `number`. The tokens of a database have
    /// their own, because an older cursor would replay the changes of a dropped database with the same
    /// number.
    pub fn for_caller(self, caller: &Caller, number: Option<u8>) -> CursorKey {
        let watched = caller.database_ids().find(|database| Some(database.number) == number);
        let Some(database) = watched.or(caller.database_id()) else { return self };
        let material = [&self.0[..], &[database.number], &database.generation.to_be_bytes()].concat();
        CursorKey(blake3::derive_key("catstore watch cursor of a database", &material))
    }

    fn mac(&self, message: &[u8]) -> [u8; MAC_LEN] {
        let hash = blake3::keyed_hash(&self.0, message);
        std::array::from_fn(|at| hash.as_bytes()[at])
    }

    fn is_valid_mac(&self, message: &[u8], mac: &[u8; MAC_LEN]) -> bool {
        // Compare hashes of the MACs, because `blake3::Hash` has constant-time equality and arrays do not.
        blake3::hash(&self.mac(message)) == blake3::hash(mac)
    }
}

impl WatchCursor {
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

    /// Parses a cursor and verifies that it was issued by `cluster` and authenticated with `key`.
    ///
    /// # Errors
    ///
    /// Returns `BadRequest` if the cursor is corrupt or forged, and `CursorExpired` if it belongs to another
    /// cluster.
    pub fn decode(text: &str, cluster: &str, key: &CursorKey) -> Result<WatchCursor> {
        let invalid = |detail| Error::new(ErrorCode::BadRequest, detail).hint("pass an unmodified event ID");
        match parse(text, key).ok_or_else(|| invalid("the cursor is not valid"))? {
            (cursor, _) if cursor.cluster != hash(cluster) => Err(ResetReason::OtherCluster.into_error()),
            (_, false) => Err(invalid("the cursor was not issued by this cluster, or not for this token")),
            (cursor, true) => Ok(cursor),
        }
    }
}

/// Hashes a cluster ID to the value that is stored in [`WatchCursor::cluster`].
pub(super) fn hash(cluster: &str) -> u32 {
    crc32fast::hash(cluster.as_bytes())
}

/// Returns the parsed cursor and whether its MAC is valid, or `None` if `text` is malformed.
fn parse(text: &str, key: &CursorKey) -> Option<(WatchCursor, bool)> {
    let bytes = URL_SAFE_NO_PAD.decode(Some(text).filter(|text| text.len() <= MAX_TEXT_LEN)?).ok()?;
    let (body, checksum) = bytes.split_last_chunk()?;
    if crc32fast::hash(body).to_le_bytes() != *checksum {
        return None;
    }
    let (message, mac) = body.split_last_chunk()?;
    let (cursor, rest): (WatchCursor, _) =
        postcard::take_from_bytes(message.strip_prefix(&[FORMAT])?).ok()?;
    let is_sorted = cursor.groups.is_sorted_by(|left, right| left.group < right.group);
    let is_well_formed =
        rest.is_empty() && is_sorted && cursor.groups.iter().any(|progress| !progress.is_removed);
    is_well_formed.then(|| (cursor, key.is_valid_mac(message, mac)))
}
