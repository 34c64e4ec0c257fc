//! Replies that are too large to be held in memory. They are read piece by piece, from the snapshot that the command
//! ran on.

use super::key::Key;
use super::reply::{Pin, Reply};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The direction of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// From the lower bound to the upper bound.
    Ascending,
    /// From the upper bound to the lower bound.
    Descending,
}

impl Order {
    /// Takes the number that a scan in this direction visits first.
    pub fn next(self, range: &mut Range<u64>) -> Option<u64> {
        match self {
            Order::Ascending => range.next(),
            Order::Descending => range.next_back(),
        }
    }
}

/// The elements of a key that a reply has yet to include.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selection {
    /// The elements of a list at these indexes.
    List(Range<u64>),
    /// The members of a sorted set at these ranks.
    SortedSet { ranks: Range<u64>, order: Order, with_scores: bool },
    /// The entries of a stream at these ranks of its tree.
    Stream { ranks: Range<u64>, order: Order },
    /// This many fields of a hash, from a scan cursor on.
    Hash { cursor: u64, count: u64, names: bool, values: bool },
    /// This many members of a set, from a scan cursor on.
    Set { cursor: u64, count: u64 },
    /// These bytes of a string.
    Bytes(Range<u64>),
}

impl Selection {
    /// Returns the number of elements, pairs or bytes.
    pub fn count(&self) -> u64 {
        match self {
            Selection::List(range)
            | Selection::SortedSet { ranks: range, .. }
            | Selection::Stream { ranks: range, .. }
            | Selection::Bytes(range) => range.end.saturating_sub(range.start),
            Selection::Hash { count, .. } | Selection::Set { count, .. } => *count,
        }
    }
}

/// A reply of which only the first piece has been read.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StreamedReply {
    /// The first piece. It has the same shape as the whole reply, and so do the other pieces.
    pub head: Reply,
    /// The [`Selection::count`] of the whole reply.
    pub count: u64,
    pub key: Key,
    pub rest: Selection,
    /// Holds the snapshot.
    pub pin: Pin,
}
