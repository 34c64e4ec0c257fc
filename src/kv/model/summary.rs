//! The replies that describe a whole group: pages of its keys, its key counts and the end of its log.

use super::counters::DatabaseCounts;
use super::migrations::{Departure, OwnershipPeriod};
use crate::api::slots::database_slots;
use crate::api::{SlotSet, UploadList, Usage};
use crate::encoding::codec::Blob;
use crate::store::record::ValueType;
use serde::{Deserialize, Serialize};

/// A page of one group's keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The keys, in byte order.
    pub entries: Vec<ListEntry>,
    /// The key after which the next page begins, or `None` on the last page. It need not be among `entries`:
    /// a page can be short or empty without being the last.
    pub after: Option<Blob>,
    /// The slots that the page covers.
    pub slots: SlotSet,
    /// The slots that the group gave away last.
    pub departure: Option<Departure>,
}

/// A key in a [`Page`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListEntry {
    /// The key in its stored form.
    pub key: Blob,
    pub value_type: ValueType,
    pub version: u64,
    /// The size of its value in bytes.
    pub size: u64,
    /// The modification time, in milliseconds since the Unix epoch.
    pub modified: u64,
    /// The content type, without the content encoding.
    pub content_type: String,
    /// The value, if it was requested and is a string of at most `CHUNK_SIZE` bytes that is not chunked.
    pub value: Option<Blob>,
}

impl ListEntry {
    /// Returns the approximate size of the entry in a response, in bytes.
    pub fn weight(&self) -> usize {
        const OVERHEAD: usize = 96;
        OVERHEAD
            + self.key.len()
            + self.content_type.len()
            + self.value.as_ref().map_or(0, |value| value.len())
    }
}

/// A summary of a range of one group's keys. Names lack the prefix of their database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupUsage {
    pub usage: Usage<Vec<u8>>,
    /// The last key that was counted, or empty.
    pub last_counted: Vec<u8>,
    /// The key after which the scan has stopped, unless it has reached the end of the range.
    pub after: Option<Vec<u8>>,
    /// See [`Page::slots`].
    pub slots: SlotSet,
    /// The slots that the group gave away last.
    pub departure: Option<Departure>,
}

impl GroupUsage {
    /// Returns the approximate memory usage in bytes.
    pub fn size(&self) -> usize {
        self.usage
            .entries
            .iter()
            .chain(&self.usage.largest)
            .map(|entry| size_of_val(entry) + entry.name.len())
            .sum()
    }
}

/// The unfinished uploads that one group has of a database. Names lack the prefix of the database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupUploads {
    pub list: UploadList<Vec<u8>>,
    /// See [`Page::slots`].
    pub slots: SlotSet,
    /// The slots that the group gave away last.
    pub departure: Option<Departure>,
}

impl GroupUploads {
    /// Returns the approximate memory usage in bytes.
    pub fn size(&self) -> usize {
        self.list.largest.iter().map(|upload| size_of_val(upload) + upload.id.len() + upload.key.len()).sum()
    }
}

/// The key counts of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupCounts {
    /// The number of keys in `slots`, per database.
    pub databases: DatabaseCounts,
    /// The slots that the group owned when the keys were counted.
    pub slots: SlotSet,
    /// The slots that the group gave away last.
    pub departure: Option<Departure>,
}

/// The end of a group's log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The incarnation of the group.
    pub incarnation: u64,
    /// The index of the last applied entry.
    pub index: u64,
    /// The version counter.
    pub version: u64,
    /// The slots that the group owns.
    pub slots: SlotSet,
    /// Those of them that are frozen, and that another group may already be serving.
    pub frozen: SlotSet,
    /// The slots that the group gave away last.
    pub departure: Option<Departure>,
    /// The IDs of the group's latest outgoing and incoming migrations.
    pub migrations: (u64, u64),
    /// The start of the group's current period of slot ownership.
    pub ownership_period: OwnershipPeriod,
    /// See [`Migrations::database_periods`](super::migrations::Migrations::database_periods).
    pub database_periods: Vec<(SlotSet, OwnershipPeriod)>,
}

impl Head {
    /// Returns the latest period during which the group has owned slots of `database`, or of any database.
    pub fn period_of(&self, database: Option<u8>) -> OwnershipPeriod {
        let Some(wanted) = database.map(database_slots) else { return self.ownership_period };
        let found = self.database_periods.iter().find(|(slots, _)| slots.overlaps(&wanted));
        found.map_or(self.ownership_period, |(_, period)| *period)
    }
}
