//! The logical form of keys, in which data enters and leaves a cluster. It does not depend on how rows are stored.
//!
//! A value of any type and size is a sequence of [`Fragment`]s of about 1 MiB, or of one larger item.
//! [`export`] reads fragments from a snapshot, and [`load`] turns them into transactions.

pub mod describe;
pub mod events;
pub mod export;
pub mod key_rows;
pub mod load;
pub mod marks;
pub mod replay;
pub mod state;

use super::model::entry::{self, EntryItem};
use super::types::items::Element;
use crate::api::{Item, KeyType};
use crate::encoding::codec::Blob;
use crate::error::Result;
use crate::replica::parse_payload;
use serde::{Deserialize, Serialize};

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
pub enum Fragment {
    /// The next bytes of a string.
    Bytes(Blob),
    /// The next items of a collection.
    Items(Vec<Element>),
}

impl Fragment {
    pub fn items(items: Vec<Item>) -> Fragment {
        Fragment::Items(items.into_iter().map(Element).collect())
    }

    /// Returns the length of the names and values in bytes.
    pub fn content_bytes(&self) -> usize {
        match self {
            Fragment::Bytes(bytes) => bytes.len(),
            Fragment::Items(items) => items.iter().flat_map(|Element(item)| item.lengths()).sum(),
        }
    }

    /// Returns the memory that the fragment takes, in bytes.
    pub fn size(&self) -> usize {
        match self {
            Fragment::Bytes(bytes) => bytes.len(),
            Fragment::Items(items) => items.iter().map(|Element(item)| item.size()).sum(),
        }
    }
}

/// Decodes the payload of a log entry.
fn items(payload: &[u8]) -> Result<impl Iterator<Item = Result<EntryItem<'_>>>> {
    Ok(entry::items(if payload.is_empty() { payload } else { parse_payload(payload, entry::FORMAT)?.1 }))
}
