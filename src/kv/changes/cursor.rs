//! The position of a watcher in the logs of all groups, and its text form.
//!
//! A cursor grants no access: the keys that a watcher sees depend only on its request and its token. It therefore
//! carries a checksum rather than a signature.

use super::{Position, ResetReason};
use crate::codec;
use crate::error::{Error, ErrorCode};
use base64::Engine as _;
use base64::display::Base64Display;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::fmt;
use std::str::FromStr;

/// The first byte of the encoding.
const FORMAT: u8 = 1;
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

impl fmt::Display for Cursor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = Vec::with_capacity(64);
        bytes.push(FORMAT);
        let mut bytes = codec::encode_into(self, bytes).map_err(|_| fmt::Error)?;
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        Base64Display::new(&bytes, &URL_SAFE_NO_PAD).fmt(formatter)
    }
}

impl FromStr for Cursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Cursor, Error> {
        parse(text).ok_or_else(|| {
            Error::new(ErrorCode::BadRequest, "the cursor is not valid")
                .hint("pass the ID of an event unchanged")
        })
    }
}

fn parse(text: &str) -> Option<Cursor> {
    let bytes = URL_SAFE_NO_PAD.decode(Some(text).filter(|text| text.len() <= MAX_TEXT_LEN)?).ok()?;
    let (body, checksum) = bytes.split_last_chunk()?;
    let fields = body.strip_prefix(&[FORMAT]).filter(|_| crc32fast::hash(body).to_le_bytes() == *checksum)?;
    let (cursor, rest): (Cursor, _) = postcard::take_from_bytes(fields).ok()?;
    let is_sorted = cursor.lanes.is_sorted_by(|left, right| left.group < right.group);
    (rest.is_empty() && is_sorted && cursor.lanes.iter().any(|lane| !lane.is_removed)).then_some(cursor)
}
