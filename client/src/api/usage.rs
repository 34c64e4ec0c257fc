//! What takes up the space of a database. Sizes are the logical bytes of keys and values.

use super::{JsonBytes, KeyType};
use serde::{Deserialize, Serialize};

/// The number of keys in [`Usage::largest`].
pub const LARGEST_KEYS: usize = 10;

/// A key, or all keys with a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageEntry<Name = JsonBytes> {
    /// The key, or the prefix, which ends with `:` or `/`.
    pub name: Name,
    /// The type of a key. `None` for a prefix.
    #[serde(rename = "type")]
    pub key_type: Option<KeyType>,
    /// The number of keys.
    pub keys: u64,
    /// Their size.
    pub bytes: u64,
}

/// A summary of the keys with a prefix. Like the size of a database, it includes expired keys that have not been
/// deleted yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage<Name = JsonBytes> {
    /// The number of keys.
    pub keys: u64,
    /// Their size.
    pub bytes: u64,
    /// The prefixes that end at the next separator and, if requested, the keys that have no further separator.
    pub entries: Vec<UsageEntry<Name>>,
    /// The largest keys at any depth, largest first.
    pub largest: Vec<UsageEntry<Name>>,
}

impl<Name: AsRef<[u8]>> Usage<Name> {
    /// Adds a summary of other keys. The entries are then in byte order.
    pub fn merge(&mut self, other: Usage<Name>) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.entries.extend(other.entries);
        self.entries.sort_by(|left, right| left.name.as_ref().cmp(right.name.as_ref()));
        self.entries.dedup_by(|next, kept| {
            let is_same = next.name.as_ref() == kept.name.as_ref();
            if is_same {
                kept.keys += next.keys;
                kept.bytes += next.bytes;
            }
            is_same
        });
        self.largest.extend(other.largest);
        keep_largest(&mut self.largest, LARGEST_KEYS);
    }
}

/// Keeps the `count` largest entries, largest first. Those of equal size are in byte order.
pub fn keep_largest<Name: AsRef<[u8]>>(entries: &mut Vec<UsageEntry<Name>>, count: usize) {
    entries.sort_by(|left, right| {
        right.bytes.cmp(&left.bytes).then_with(|| left.name.as_ref().cmp(right.name.as_ref()))
    });
    entries.truncate(count);
}

/// The response to `GET /usage`, which covers a range of keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsagePage {
    /// The keys in the range. The entries are in byte order, and later pages may add to the last one.
    #[serde(flatten)]
    pub usage: Usage,
    /// The key after which the next page begins, absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<JsonBytes>,
}

/// The number of uploads in [`UploadList::largest`].
const LARGEST_UPLOADS: usize = 1000;

/// An upload whose chunks take space in a database, although they are not the value of a key yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnfinishedUpload<Name = JsonBytes> {
    /// Identifies the upload in [`Client::abort_uploads`](crate::Client::abort_uploads).
    pub id: String,
    /// The first 256 bytes of the key.
    pub key: Name,
    /// The size of the chunks that have arrived.
    pub bytes: u64,
    /// The time since the last chunk arrived, in milliseconds.
    pub idle_ms: u64,
    /// Whether its client can continue it with another request.
    pub is_resumable: bool,
}

/// Some unfinished uploads of a database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadList<Name = JsonBytes> {
    /// The number of uploads.
    pub count: u64,
    /// Their size.
    pub bytes: u64,
    /// Up to 1,000 of them, largest first.
    pub largest: Vec<UnfinishedUpload<Name>>,
}

impl<Name> UploadList<Name> {
    /// Creates the list of `uploads`.
    pub fn of(uploads: Vec<UnfinishedUpload<Name>>) -> UploadList<Name> {
        let bytes = uploads.iter().map(|upload| upload.bytes).sum();
        let mut list = UploadList { count: uploads.len() as u64, bytes, largest: uploads };
        list.keep_largest();
        list
    }

    /// Adds other uploads.
    pub fn merge(&mut self, other: UploadList<Name>) {
        self.count += other.count;
        self.bytes += other.bytes;
        self.largest.extend(other.largest);
        self.keep_largest();
    }

    fn keep_largest(&mut self) {
        self.largest.sort_by_key(|upload| std::cmp::Reverse(upload.bytes));
        self.largest.truncate(LARGEST_UPLOADS);
    }
}
