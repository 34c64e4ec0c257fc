//! The change feed: the events that watchers receive, derived from the groups' logs.
//!
//! [`read`] turns the committed entries of one group into [`FeedRecord`]s. A [`Merge`] combines the records of all
//! groups into [`Event`]s, and its entire state is a [`WatchCursor`]. A [`InitialListing`] reports the keys
//! that existed at the [`Cut`] where the merge started. None of them does any I/O.
//!
//! # Migrations
//!
//! Each change is in the log of the group that owned the key's slot at the time. Importing or purging rows does not
//! count as a change.
//!
//! Two records connect the logs:
//!
//! - [`FeedRecord::Acquired`], in the target's log, identifies the last entry in the source's log that may have
//!   changed the slots. The merge waits at this record until it has passed that entry.
//! - [`FeedRecord::Released`], in the source's log, names the target. This is how a merge learns of new groups, so it
//!   does not depend on the routing table being up to date.
//!
//! A merge follows one database, and skips the migrations of the others, so it needs only the groups that hold it.
//!
//! These dependencies cannot form a cycle, because each refers to an entry that was committed earlier.

mod cursor;
mod listing;
mod log;
mod merge;
#[cfg(test)]
mod tests;

pub use cursor::{CursorKey, WatchCursor};
pub use listing::{Cut, InitialListing};
pub use log::{FeedRecord, Query, ReadOutcome, RecordPage, read};
pub use merge::{Merge, Need};

use crate::access::Databases;
use crate::api::slots::{DATABASE_MARKER, database_of_prefix, split_database};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode};
use crate::kv::model::Notification;
use crate::store::record::{CHUNK_SIZE, ValueType};
use serde::{Deserialize, Serialize};
use std::num::NonZeroU64;
use std::sync::Arc;

/// The size of the largest value that an event can include.
pub const MAX_VALUE_BYTES: usize = CHUNK_SIZE;

/// The position of a record in a group's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FeedPosition {
    /// The index of the entry.
    pub index: u64,
    /// The number of preceding records in the same entry, regardless of any filter.
    pub offset: u32,
}

impl FeedPosition {
    /// Returns the first position after the entry at `index`.
    pub fn after_entry(index: u64) -> FeedPosition {
        FeedPosition { index: index.saturating_add(1), offset: 0 }
    }

    fn successor(self) -> FeedPosition {
        FeedPosition { offset: self.offset.saturating_add(1), ..self }
    }
}

/// Selects keys by their stored form.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// The prefix of the keys. It selects keys of databases 1 to 254 only if it starts with the database marker.
    pub prefix: Blob,
    /// Whether `prefix` is the whole key.
    pub exact: bool,
    /// Whether notifications are selected too, and an empty prefix selects the keys of all databases.
    pub is_complete: bool,
}

impl Filter {
    /// Returns the filter for the keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Blob>) -> Filter {
        Filter { prefix: prefix.into(), ..Filter::default() }
    }

    /// Returns whether the filter can select a key of `databases`.
    pub fn overlaps(&self, databases: Databases) -> bool {
        self.is_complete && self.prefix.is_empty()
            || database_of_prefix(&self.prefix).is_none_or(|database| databases.contains(database))
    }

    /// Returns whether the filter selects `key`.
    pub fn matches(&self, key: &[u8]) -> bool {
        if self.exact {
            return *key == *self.prefix;
        }
        key.starts_with(&self.prefix)
            && (self.is_complete || self.prefix.starts_with(&DATABASE_MARKER) || split_database(key).0 == 0)
    }
}

/// What happened to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeKind {
    /// The key was created, or its value or TTL changed.
    Put,
    /// The key was deleted or renamed.
    Delete,
    /// The key was removed because its TTL expired.
    Expire,
    /// The key was removed to keep its database within the size limit.
    Evict,
}

impl ChangeKind {
    /// Returns the name of the event.
    pub fn as_str(self) -> &'static str {
        match self {
            ChangeKind::Put => "put",
            ChangeKind::Delete => "delete",
            ChangeKind::Expire => "expire",
            ChangeKind::Evict => "evict",
        }
    }
}

/// The effect of one transaction on one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChange {
    /// What happened.
    pub kind: ChangeKind,
    /// The key in its stored form.
    pub key: Blob,
    /// The type of the new value, or of the one that was removed, as clients see it.
    pub value_type: ValueType,
    /// Increases with every change of the key, including its removal.
    pub version: u64,
    /// The size of the new value in bytes.
    pub size: u64,
    /// The new value, if it is a string, was requested, and is still stored.
    pub value: Option<Blob>,
    /// The [origin](crate::kv::eval::Transaction::origin) of the transaction, if it is known.
    pub origin: Option<NonZeroU64>,
}

impl KeyChange {
    /// Returns the approximate memory usage in bytes.
    pub fn weight(&self) -> usize {
        const OVERHEAD: usize = 160;
        OVERHEAD + self.key.len() + self.value.as_ref().map_or(0, |value| value.len())
    }

    /// Returns whether the change stores a string of at most `max_value` bytes. Always `false` if `max_value` is 0.
    pub fn has_value_within(&self, max_value: usize) -> bool {
        let is_string = self.kind == ChangeKind::Put && self.value_type.is_string();
        is_string && max_value > 0 && self.size <= max_value as u64
    }

    pub fn without_value(self: Arc<KeyChange>) -> Arc<KeyChange> {
        match self.value {
            Some(_) => Arc::new(KeyChange { key: self.key.clone(), value: None, ..*self }),
            None => self,
        }
    }
}

/// Why a feed cannot be continued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResetReason {
    /// No replica retains the next changes.
    TooOld,
    /// The database was flushed, or a group was cleared.
    Cleared,
    /// A group was promoted, which can lose writes.
    Promoted,
    /// A group was removed before its last changes were read.
    GroupRemoved,
    /// The cursor was issued by another cluster, such as the one that a backup was taken from.
    OtherCluster,
    /// The cursor was issued before the initial listing was complete.
    Unsynced,
}

impl ResetReason {
    /// Returns a stable identifier, such as `too_old`.
    pub fn as_str(self) -> &'static str {
        match self {
            ResetReason::TooOld => "too_old",
            ResetReason::Cleared => "cleared",
            ResetReason::Promoted => "promoted",
            ResetReason::GroupRemoved => "group_removed",
            ResetReason::OtherCluster => "other_cluster",
            ResetReason::Unsynced => "unsynced",
        }
    }

    /// Returns the error for a request that cannot be served for this reason.
    pub fn into_error(self) -> Error {
        let cause = match self {
            ResetReason::TooOld => "the changes after the cursor are no longer retained",
            ResetReason::Cleared => "the database was flushed, or a group was cleared",
            ResetReason::Promoted => "a group was promoted and may have lost writes",
            ResetReason::GroupRemoved => "a group was removed before its last changes were read",
            ResetReason::OtherCluster => "the cursor belongs to another cluster",
            ResetReason::Unsynced => "the initial listing did not finish",
        };
        Error::new(ErrorCode::CursorExpired, format!("the watch cannot be continued: {cause}"))
            .hint("watch again with initial=true and no cursor")
    }
}

/// The kinds of [`Event`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventKind {
    /// A key exists or has changed.
    Change(Arc<KeyChange>),
    /// The initial listing is complete: the preceding events reproduce the contents of the store.
    Synced,
    /// Only the cursor has advanced.
    Progress,
    /// The feed ends here.
    Reset(ResetReason),
    /// A keyspace notification from `group`. Only a [complete](Filter::is_complete) feed has them.
    Notification { group: u32, notification: Arc<Notification> },
    /// These databases were flushed. Unless the merge [outlives flushes](Merge::outlive_flushes), that is a
    /// reset instead.
    Flushed(Databases),
}

impl EventKind {
    /// Returns the name of the event, such as `put` or `synced`.
    pub fn name(&self) -> &'static str {
        match self {
            EventKind::Change(change) => change.kind.as_str(),
            EventKind::Synced => "synced",
            EventKind::Progress => "progress",
            EventKind::Reset(_) => "reset",
            EventKind::Notification { .. } => "notification",
            EventKind::Flushed(_) => "cleared",
        }
    }
}

/// An element of a watcher's feed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// What happened.
    pub kind: EventKind,
    /// The cursor for resuming the feed after this event.
    pub cursor: WatchCursor,
}
