//! The format of log entries.
//!
//! After the payload header, an entry is a sequence of postcard-encoded [`EntryItem`]s. Each transaction that
//! wrote something starts with [`EntryItem::Transaction`]. The counters and other rows that are derived from the
//! whole batch come last.

use super::migrations::SourceEntry;
use super::notification::Notification;
use crate::access::Databases;
use crate::api::SlotSet;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::store::record::ValueType;
use serde::{Deserialize, Serialize};
use std::num::NonZeroU64;

/// The first byte of the payload.
pub const FORMAT: u8 = 8;
/// The transactions of a batch never exceed this many bytes, unless it holds a long transaction. With the derived rows,
/// its entry stays below 16 MiB.
pub const MAX_BYTES: usize = 15 << 20;

/// What a client observes when a record changes. Importing or purging a record does not count as a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    Set,
    Delete,
    Expired,
    /// The deadline was set or removed. The transaction may also have changed the value.
    TtlChanged,
    RenamedFrom,
    /// Another key has taken its place: by `RENAME` or `COPY`, or by a deletion and a creation in one transaction.
    Replaced,
    /// A collection has lost its last element.
    Emptied,
    /// The logged form of a removal. It carries the metadata, because a deleted record has no header.
    Removed {
        cause: Removal,
        value_type: ValueType,
        version: u64,
    },
    /// The logged form of a [`Mutation::LinkValue`]. It carries the size, because the header does not.
    Linked {
        size: u64,
    },
    Evicted,
    /// The logged form of any write to a key that did not exist before the transaction.
    Created,
    /// Both [`Change::Created`] and [`Change::Linked`].
    CreatedByLink {
        size: u64,
    },
    /// Cleanup has removed expired fields of a hash.
    FieldsExpired,
}

impl Change {
    /// Returns the form of this write for a key that did not exist.
    pub fn as_creation(self) -> Change {
        match self {
            Change::Linked { size } => Change::CreatedByLink { size },
            Change::Removed { .. } | Change::CreatedByLink { .. } => self,
            _ => Change::Created,
        }
    }

    /// Returns the net effect of a transaction that has made an `earlier` change to the same key.
    pub fn after(self, earlier: Change) -> Change {
        match (earlier, self) {
            (Change::Created | Change::CreatedByLink { .. }, _) => self.as_creation(),
            (Change::Removed { cause: Removal::Deleted, .. }, Change::Created) => Change::Replaced,
            (Change::Removed { cause: Removal::Emptied, .. }, Change::Created) => Change::TtlChanged,
            (Change::Replaced, Change::Set | Change::TtlChanged) | (Change::TtlChanged, Change::Set) => {
                earlier
            }
            (Change::Removed { cause: Removal::Deleted, .. }, Change::CreatedByLink { size }) => {
                Change::Linked { size }
            }
            _ => self,
        }
    }
}

/// Why a key was removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Removal {
    Deleted,
    Expired,
    Evicted,
    Emptied,
}

/// Marks the transactions of an undo.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoTag {
    pub id: u64,
    /// The start of the window that it reverts, in Unix milliseconds.
    pub since: u64,
    /// Whether it returns keys to just before their deletion, rather than to the start of the window.
    pub is_of_deletions: bool,
}

/// An effect other than a row change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Instruction {
    /// Makes these members compute a digest of their rows.
    Digest { id: u64, members: Vec<u64> },
    /// Many rows were deleted, so their space should be reclaimed soon.
    Compact,
    /// Moves the expiry cursor of a database to this row. Its earlier rows do not belong to any served slot.
    AdvanceExpiryCursor(Blob),
    /// Notifies watchers that the group has taken over slots.
    Acquired { migration: u64, source: SourceEntry },
    /// Notifies watchers that the group has handed over slots, and tells them whether it has any left.
    Released { migration: u64, to: u32, is_empty: bool },
    /// Notifies watchers that the group has been promoted.
    Adopted,
    /// A keyspace notification, which the nodes with subscribers read from the change feed.
    Notify(Notification),
    /// Identifies the client whose transaction this is, so that it is not told about its own changes.
    Origin(NonZeroU64),
    /// Precedes `Acquired` and `Released`, and tells watchers which slots have `moved`, and which are `owned`
    /// afterwards.
    Handover { moved: SlotSet, owned: SlotSet },
    /// The transaction belongs to this undo, and shares its entry with no other client.
    Undo(UndoTag),
    /// The transaction of an undo writes this element, rather than the whole key.
    UndoneElement { key: Blob, name: Blob },
    /// Tells watchers and backups that keys have been removed without an event for each.
    Flush(Box<Flush>),
    /// A client has changed the libraries of this database, or else those of the cluster.
    LibrariesChanged(Option<u8>),
    /// Needs cluster version 22. It may belong to an earlier transaction that had no effect.
    Withdrawn(Box<Withdrawal>),
}

/// A client has asked for a removal that no row shows by name. An undo must not bring back what it names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Withdrawal {
    pub key: Blob,
    pub extent: Extent,
    /// The group's version counter, and the Unix milliseconds, at that moment.
    pub version: u64,
    pub time: u64,
}

impl Withdrawal {
    /// Returns an upper bound on its encoded size.
    pub fn size(&self) -> usize {
        let extent = match &self.extent {
            Extent::Key | Extent::Prefix => 0,
            Extent::Elements(names) => names.iter().map(|name| 4 + name.len()).sum(),
            Extent::Members(span) => 12 + span.from.len() + span.to.as_deref().map_or(0, <[u8]>::len),
        };
        32 + self.key.len() + extent
    }
}

/// How far an undo has read the log of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadUpTo {
    pub group: u32,
    pub index: u64,
    /// The group's version after that entry.
    pub version: u64,
}

/// What a [`Withdrawal`] covers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Extent {
    /// The key was missing, or lost too many elements to name.
    Key,
    /// These elements, whether they existed or not.
    Elements(Vec<Blob>),
    Members(MemberSpan),
    /// All keys that start with the key.
    Prefix,
}

/// The members of a sorted set whose names, or encoded scores, are at least `from` and less than `to`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberSpan {
    pub is_of_scores: bool,
    pub from: Blob,
    pub to: Option<Blob>,
}

/// A group has removed all of its keys in some databases at once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flush {
    pub cause: FlushCause,
    /// The databases that had keys, and how many.
    pub counts: Vec<(u8, u64)>,
    /// The slots that the group owned.
    pub slots: SlotSet,
    /// Higher than the version of every removed key, and lower than that of every later write.
    pub version: u64,
}

impl Flush {
    /// Returns the databases that have lost keys, if any.
    pub fn databases(&self) -> Option<Databases> {
        Databases::of(self.counts.iter().map(|(database, _)| *database))
    }

    /// Returns the slots that have been emptied.
    pub fn emptied_slots(&self) -> SlotSet {
        self.databases().map(|databases| databases.slots().intersection(&self.slots)).unwrap_or_default()
    }
}

/// What has asked for a [`Flush`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FlushCause {
    /// `FLUSHDB`, `FLUSHALL` or an import.
    Flush,
    /// `catstore database drop`.
    Drop,
    /// `catstore clear`, or a restore that starts again.
    Clear,
}

/// An element of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryItem<'a> {
    /// Separates transactions.
    Transaction,
    /// Changes a row.
    Write {
        #[serde(with = "serde_bytes")]
        row: &'a [u8],
        #[serde(borrow)]
        mutation: Mutation<'a>,
        change: Option<Change>,
    },
    Instruction(Instruction),
}

/// The new contents of a row. Value pointers are local to a replica, so they never appear here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mutation<'a> {
    Delete,
    Put(#[serde(with = "serde_bytes")] &'a [u8]),
    /// A record header and its value. A large value stays in the log, and the row points to it.
    PutValue {
        #[serde(with = "serde_bytes")]
        header: &'a [u8],
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
    },
    /// A record header with the value that the row `source` had before this entry.
    LinkValue {
        #[serde(with = "serde_bytes")]
        header: &'a [u8],
        #[serde(with = "serde_bytes")]
        source: &'a [u8],
    },
    /// A page, as a delta from the contents that its row had before this entry.
    Patch(#[serde(with = "serde_bytes")] &'a [u8]),
}

impl EntryItem<'_> {
    pub fn append_to(&self, payload: &mut Vec<u8>) -> Result<()> {
        postcard::serialize_with_flavor(self, payload).map(drop).map_err(encoding_error)
    }
}

/// Returns the offsets at which `body` can be cut into parts of about `part_bytes`.
pub fn cuts(body: &[u8], part_bytes: usize) -> Result<Vec<usize>> {
    let mut cuts = Vec::new();
    let mut rest = body;
    while rest.len() > part_bytes {
        let start = rest.len();
        while start - rest.len() < part_bytes {
            rest = postcard::take_from_bytes::<EntryItem<'_>>(rest).map_err(encoding_error)?.1;
        }
        cuts.extend((!rest.is_empty()).then_some(body.len() - rest.len()));
    }
    Ok(cuts)
}

/// Decodes the body of an entry.
pub fn items(mut body: &[u8]) -> impl Iterator<Item = Result<EntryItem<'_>>> {
    std::iter::from_fn(move || {
        let remaining = Some(std::mem::take(&mut body)).filter(|remaining| !remaining.is_empty())?;
        Some(match postcard::take_from_bytes(remaining) {
            Ok((item, rest)) => {
                body = rest;
                Ok(item)
            }
            Err(error) => Err(Error::new(ErrorCode::Corrupt, "cannot decode a log entry").cause(error)),
        })
    })
}

pub fn encoding_error(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::new(ErrorCode::Internal, "cannot encode a row").cause(error)
}
