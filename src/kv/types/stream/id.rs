//! Entry IDs, and the keys that they form in the tree of a stream.

use super::Stream;
use crate::kv::model::{CommandError, Failure, Reply, malformed};
use crate::kv::txn::Txn;
use crate::kv::types::args::Args;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::fmt;
use std::ops::{Range, RangeInclusive};

/// The key of an element in the tree of a stream.
pub(super) type TreeKey = SmallVec<u8, 32>;

/// The ID of a stream entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StreamId {
    /// The first part, which is a Unix time in milliseconds unless the client chose it.
    pub ms: u64,
    /// The sequence number, which orders entries that have the same `ms`.
    pub sequence: u64,
}

impl StreamId {
    /// `0-0`, which no entry can have.
    pub const MIN: StreamId = StreamId { ms: 0, sequence: 0 };
    /// The greatest ID.
    pub const MAX: StreamId = StreamId { ms: u64::MAX, sequence: u64::MAX };
    pub(super) const ALL: RangeInclusive<StreamId> = StreamId::MIN..=StreamId::MAX;

    /// Returns the next ID, or `None` on overflow.
    pub fn next(self) -> Option<StreamId> {
        self.to_number().checked_add(1).map(StreamId::from_number)
    }

    /// Returns the previous ID, or `None` on underflow.
    pub fn previous(self) -> Option<StreamId> {
        self.to_number().checked_sub(1).map(StreamId::from_number)
    }

    fn to_number(self) -> u128 {
        u128::from(self.ms) << 64 | u128::from(self.sequence)
    }

    fn from_number(number: u128) -> StreamId {
        StreamId { ms: (number >> 64) as u64, sequence: number as u64 }
    }

    pub(super) fn reply(self, txn: &Txn<'_>) -> Result<Reply, Failure> {
        let mut digits = itoa::Buffer::new();
        let mut text = Vec::with_capacity(24);
        text.extend_from_slice(digits.format(self.ms).as_bytes());
        text.push(b'-');
        text.extend_from_slice(digits.format(self.sequence).as_bytes());
        txn.bulk(text.into())
    }

    /// Returns the key that consists of `prefix` and this ID.
    pub(super) fn key(self, prefix: &[u8]) -> TreeKey {
        with_number(with_number(TreeKey::from(prefix), self.ms), self.sequence)
    }

    /// Decodes the ID that follows the first `prefix_len` bytes of `key`.
    pub(super) fn from_key(key: &[u8], prefix_len: usize) -> Result<StreamId, Failure> {
        let decode = || {
            let (ms, rest) = split_number(key.get(prefix_len..)?)?;
            Some(StreamId { ms, sequence: split_number(rest)?.0 })
        };
        decode().ok_or_else(malformed)
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.ms, self.sequence)
    }
}

/// Appends a number as its length followed by its significant bytes, which preserves the order.
pub(super) fn with_number(mut key: TreeKey, number: u64) -> TreeKey {
    let significant = &number.to_be_bytes()[number.leading_zeros() as usize / 8..];
    key.push(significant.len() as u8);
    key.extend(significant);
    key
}

fn split_number(key: &[u8]) -> Option<(u64, &[u8])> {
    let (length, rest) = key.split_first()?;
    let (significant, rest) = rest.split_at_checked((*length).into())?;
    Some((significant.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)), rest))
}

/// Returns the ranks of the keys that consist of `prefix` and one of `ids`.
pub(super) fn ranks_of_ids(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    prefix: &[u8],
    ids: RangeInclusive<StreamId>,
) -> Result<Range<u64>, Failure> {
    let start = stream.tree.lower_bound(txn, &ids.start().key(prefix))?;
    let end = stream.tree.search(txn, &ids.end().key(prefix))?.map_or_else(|rank| rank, |rank| rank + 1);
    Ok(start..end.max(start))
}

const INVALID_ID: CommandError =
    CommandError::new("ERR Invalid stream ID specified as stream command argument");

pub(super) fn parse_id_part(text: &[u8]) -> Result<u64, CommandError> {
    str::from_utf8(text.trim_ascii_start()).ok().and_then(|text| text.parse().ok()).ok_or(INVALID_ID)
}

/// Parses `<ms>[-<sequence>]`.
fn parse_id_with_default(text: &[u8], default_sequence: u64) -> Result<StreamId, CommandError> {
    const MAX_LEN: usize = 127;
    if text.len() > MAX_LEN {
        return Err(INVALID_ID);
    }
    let mut parts = text.splitn(2, |byte| *byte == b'-').map(parse_id_part);
    Ok(StreamId {
        ms: parts.next().ok_or(INVALID_ID)??,
        sequence: parts.next().unwrap_or(Ok(default_sequence))?,
    })
}

pub(super) fn parse_id(text: &[u8]) -> Result<StreamId, CommandError> {
    parse_id_with_default(text, 0)
}

pub(super) fn parse_ids(args: &Args<'_>, first: usize) -> Result<Vec<StreamId>, CommandError> {
    args.rest(first).iter().map(|text| parse_id(text)).collect()
}

/// Parses an ID, `-` or `+`.
pub(super) fn parse_bound(text: &[u8], default_sequence: u64) -> Result<StreamId, CommandError> {
    match text {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        _ => parse_id_with_default(text, default_sequence),
    }
}

pub(super) fn parse_interval_start(text: &[u8]) -> Result<StreamId, CommandError> {
    let Some(text) = text.strip_prefix(b"(") else { return parse_bound(text, 0) };
    parse_id(text)?.next().ok_or(CommandError::new("ERR invalid start ID for the interval"))
}

pub(super) fn parse_interval_end(text: &[u8]) -> Result<StreamId, CommandError> {
    let Some(text) = text.strip_prefix(b"(") else { return parse_bound(text, u64::MAX) };
    parse_id_with_default(text, u64::MAX)?
        .previous()
        .ok_or(CommandError::new("ERR invalid end ID for the interval"))
}
