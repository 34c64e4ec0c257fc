//! The JSON form of collections, which `GET /kv/KEY` returns and backups store.

use super::json::JsonBytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The data type of a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyType {
    /// A byte string.
    #[default]
    String,
    /// A map from fields to values.
    Hash,
    /// A sequence of values.
    List,
    /// A set of values.
    Set,
    /// A set of members that are ordered by score.
    #[serde(rename = "zset")]
    SortedSet,
    /// A log of entries, with consumer groups.
    Stream,
}

impl KeyType {
    /// Returns the name that the Redis `TYPE` command reports.
    pub fn as_str(self) -> &'static str {
        match self {
            KeyType::String => "string",
            KeyType::Hash => "hash",
            KeyType::List => "list",
            KeyType::Set => "set",
            KeyType::SortedSet => "zset",
            KeyType::Stream => "stream",
        }
    }

    /// Parses a type name. This is the inverse of [`KeyType::as_str`].
    pub fn from_name(name: &str) -> Option<KeyType> {
        use KeyType::{Hash, List, Set, SortedSet, Stream, String};
        [String, Hash, List, Set, SortedSet, Stream].into_iter().find(|key_type| key_type.as_str() == name)
    }
}

impl fmt::Display for KeyType {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

/// One page of a collection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectionPage {
    /// The type of the collection.
    #[serde(rename = "type")]
    pub key_type: KeyType,
    /// The key's version. Pages with the same version reflect the same state of the collection.
    pub version: u64,
    /// The number of elements in the whole collection.
    pub length: u64,
    /// The elements on this page.
    pub items: Vec<Item>,
    /// The cursor of the next page, absent on the last page. A short page is not necessarily the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// An element of a collection or, in a backup, a part of the state of a stream.
///
/// A stream is backed up in this order: each group followed by its consumers and its pending entries in ID order,
/// then the entries, then [`Item::StreamState`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
pub enum Item {
    /// An element of a list or a set.
    Value(JsonBytes),
    /// A field of a hash.
    Field {
        /// The name of the field.
        field: JsonBytes,
        /// Its value.
        value: JsonBytes,
        /// When it expires, in milliseconds since the Unix epoch.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expires_at_ms: Option<u64>,
    },
    /// A member of a sorted set.
    Scored {
        /// The member.
        member: JsonBytes,
        /// Its score. This is a string because JSON numbers cannot represent infinity.
        score: String,
    },
    /// An entry of a stream.
    Entry {
        /// The entry ID, such as `1700000000000-0`.
        id: String,
        /// The fields and their values, in order.
        fields: Vec<(JsonBytes, JsonBytes)>,
    },
    /// A consumer group.
    Group {
        /// The name of the group.
        group: JsonBytes,
        /// The ID of the last entry that was delivered to it.
        last_delivered_id: String,
        /// The number of entries that it has read, if that is known.
        entries_read: Option<u64>,
    },
    /// A consumer.
    Consumer {
        /// The name of its group.
        group: JsonBytes,
        /// The name of the consumer.
        consumer: JsonBytes,
    },
    /// An entry that was delivered and has not been acknowledged. It may have been deleted from the stream.
    Pending {
        /// The group that it was delivered to.
        group: JsonBytes,
        /// The consumer that owns it.
        consumer: JsonBytes,
        /// The entry ID.
        id: String,
        /// The time of the last delivery, in milliseconds since the Unix epoch.
        delivered_at: u64,
        /// The number of deliveries.
        deliveries: u64,
    },
    /// The counters of a stream.
    StreamState {
        /// The highest ID ever added to the stream.
        last_id: String,
        /// The number of entries that were ever added.
        entries_added: u64,
        /// The highest ID that was deleted with `XDEL`.
        max_deleted_id: String,
    },
}

impl Item {
    /// Returns whether the item counts toward the length of its collection.
    pub fn is_element(&self) -> bool {
        matches!(self, Item::Value(_) | Item::Field { .. } | Item::Scored { .. } | Item::Entry { .. })
    }

    /// Returns the memory that an item with strings of these `lengths` takes, in bytes. All limits on items
    /// and on pages of items use this measure.
    pub fn size_of(lengths: impl IntoIterator<Item = usize>) -> usize {
        const BYTES_PER_STRING: usize = 64;
        lengths.into_iter().map(|length| BYTES_PER_STRING + length).sum()
    }

    /// Returns the [size](Item::size_of) of this item.
    pub fn size(&self) -> usize {
        Item::size_of(self.lengths())
    }

    /// Returns the length of each name and value.
    pub fn lengths(&self) -> impl Iterator<Item = usize> {
        let (strings, pairs): ([Option<&JsonBytes>; 2], &[_]) = match self {
            Item::Value(string) | Item::Scored { member: string, .. } | Item::Group { group: string, .. } => {
                ([Some(string), None], &[])
            }
            Item::Field { field, value, .. } => ([Some(field), Some(value)], &[]),
            Item::Consumer { group, consumer } | Item::Pending { group, consumer, .. } => {
                ([Some(group), Some(consumer)], &[])
            }
            Item::Entry { fields, .. } => ([None, None], fields),
            Item::StreamState { .. } => ([None, None], &[]),
        };
        let pairs = pairs.iter().flat_map(|(field, value)| [field, value]);
        strings.into_iter().flatten().chain(pairs).map(|string| string.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_item_has_a_distinct_json_form() {
        let forms = [
            r#""a""#,
            r#"{"base64":"/w=="}"#,
            r#"{"field":"f","value":{"base64":"/w=="}}"#,
            r#"{"field":"f","value":"v","expires_at_ms":5}"#,
            r#"{"member":"m","score":"-inf"}"#,
            r#"{"id":"1-0","fields":[["f","v"],["f","w"]]}"#,
            r#"{"group":"g","last_delivered_id":"1-0","entries_read":null}"#,
            r#"{"group":"g","consumer":"c"}"#,
            r#"{"group":"g","consumer":"c","id":"1-0","delivered_at":5,"deliveries":2}"#,
            r#"{"last_id":"1-0","entries_added":1,"max_deleted_id":"0-0"}"#,
        ];
        for form in forms {
            assert_eq!(serde_json::to_string(&serde_json::from_str::<Item>(form).unwrap()).unwrap(), form);
        }
    }
}
