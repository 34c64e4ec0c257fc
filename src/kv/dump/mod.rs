//! The logical form of keys, in which data enters and leaves a cluster. It does not depend on how rows are stored.
//!
//! A value of any type and size is a sequence of [`Piece`]s of bounded size. [`export`] reads pieces from a snapshot,
//! and [`load`] turns them into transactions.

pub mod export;
pub mod load;

use super::model::STRICT_REQUEST_KEYS;
use crate::api::{Item, JsonBytes, KeyType};
use crate::codec::Blob;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// The most field-value pairs that a stream entry can have.
pub const MAX_ENTRY_FIELDS: usize = STRICT_REQUEST_KEYS;

/// What is known about a key before its value has been read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyInfo {
    /// The key in its stored form, which includes the database.
    pub key: Vec<u8>,
    pub key_type: KeyType,
    /// The content type, optionally followed by a newline and the content encoding. Empty if there is neither.
    pub content_type: String,
    /// Whether the value is a string that is stored in blocks, so that it can be modified in place.
    pub is_block_string: bool,
}

/// A part of a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Piece {
    /// The next bytes of a string.
    Bytes(Blob),
    /// The next items of a collection.
    Items(Vec<Element>),
}

/// An [`Item`] in the binary encoding, which cannot tell the variants apart by their fields as JSON does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Element(#[serde(with = "TaggedItem")] pub Item);

#[derive(Serialize, Deserialize)]
#[serde(remote = "Item")]
enum TaggedItem {
    Value(JsonBytes),
    Field {
        field: JsonBytes,
        value: JsonBytes,
    },
    Scored {
        member: JsonBytes,
        score: String,
    },
    Entry {
        id: String,
        #[serde(deserialize_with = "bounded_fields")]
        fields: Vec<(JsonBytes, JsonBytes)>,
    },
    Group {
        group: JsonBytes,
        last_delivered_id: String,
        entries_read: Option<u64>,
    },
    Consumer {
        group: JsonBytes,
        consumer: JsonBytes,
    },
    Pending {
        group: JsonBytes,
        consumer: JsonBytes,
        id: String,
        delivered_at: u64,
        deliveries: u64,
    },
    StreamState {
        last_id: String,
        entries_added: u64,
        max_deleted_id: String,
    },
}

impl Piece {
    pub fn items(items: Vec<Item>) -> Piece {
        Piece::Items(items.into_iter().map(Element).collect())
    }

    /// Returns the approximate size in bytes.
    pub fn size(&self) -> usize {
        match self {
            Piece::Bytes(bytes) => bytes.len(),
            Piece::Items(items) => items.iter().map(|Element(item)| item.size()).sum(),
        }
    }
}

/// Decodes at most [`MAX_ENTRY_FIELDS`] pairs. An empty pair takes 24 times more memory than input.
fn bounded_fields<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<(JsonBytes, JsonBytes)>, D::Error> {
    struct Fields;

    impl<'de> Visitor<'de> for Fields {
        type Value = Vec<(JsonBytes, JsonBytes)>;

        fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(formatter, "at most {MAX_ENTRY_FIELDS} fields")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut pairs: A) -> Result<Self::Value, A::Error> {
            let fields: Self::Value = std::iter::from_fn(|| pairs.next_element().transpose())
                .take(MAX_ENTRY_FIELDS + 1)
                .collect::<Result<_, _>>()?;
            match fields.len() {
                ..=MAX_ENTRY_FIELDS => Ok(fields),
                length => Err(A::Error::invalid_length(length, &self)),
            }
        }
    }

    input.deserialize_seq(Fields)
}
