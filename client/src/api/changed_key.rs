//! The JSON payloads of `GET /watch` events.

use super::items::KeyType;
use super::json::JsonBytes;
use serde::{Deserialize, Serialize};

/// The data of a `put`, `delete`, `expire` or `evict` event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedKey {
    /// The key.
    pub key: JsonBytes,
    /// The type of the value that was written or removed.
    #[serde(rename = "type")]
    pub key_type: KeyType,
    /// The version of the change. It increases with every change to the key, including deletions.
    pub version: u64,
    /// For a `put`, the length of the value in bytes, or the approximate size of a collection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The value at this version. Present only if values were requested and the value is a string of at most 1 MiB.
    /// Even then it is omitted if it is no longer stored, or if the node is short of memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<JsonBytes>,
}

/// The data of a `reset` event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchReset {
    /// The reason the watch cannot continue, such as `too_old` or `cleared`.
    pub reason: String,
}
