//! The logical form of keys, in which data enters and leaves a cluster. It does not depend on how rows are stored.
//!
//! A value of any type and size is a sequence of [fragments](super::types::cursor) of about 1 MiB.
//! [`export`] reads fragments from a snapshot, and [`load`] turns them into transactions.

pub mod export;
pub mod load;

use crate::api::KeyType;
use crate::store::record::{Meta, ValueType};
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

impl KeyInfo {
    /// Describes the stored `key` whose record has `meta`.
    pub fn new(key: &[u8], meta: &Meta) -> KeyInfo {
        KeyInfo {
            key: key.to_vec(),
            key_type: super::types::export::key_type(meta.value_type),
            content_type: meta.content_type.clone(),
            is_block_string: meta.value_type == ValueType::BlockString,
        }
    }
}
