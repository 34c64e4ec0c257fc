//! Progress and results of data verification. The checks themselves are in `replica` and `store`.

use super::json::JsonBytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of unrecoverable keys listed in a report.
pub const MAX_REPORTED_KEYS: usize = 100;

/// Running totals of a verification.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationStats {
    /// The number of keys checked.
    pub keys: u64,
    /// The total size of the checked keys and values, in bytes.
    pub bytes: u64,
    /// The number of corrupt values or chunks repaired from other members.
    pub repaired: u64,
    /// The number of keys whose values are corrupt and could not be repaired.
    pub unrecoverable: u64,
    /// The first [`MAX_REPORTED_KEYS`] unrecoverable keys.
    pub unrecoverable_keys: Vec<JsonBytes>,
    /// How many fewer keys the replica holds than it has counted. Negative if it holds more.
    #[serde(default)]
    pub missing_keys: i64,
    /// The number of rows of collections that belong to no key and are not scheduled for deletion.
    #[serde(default)]
    pub leaked_rows: u64,
    /// The number of slots that migrated away during the verification, and whose keys may not have been checked.
    #[serde(default)]
    pub migrated_slots: u16,
    /// The reason for the most recent repair failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repair_error: Option<String>,
    /// How the replica compares with the other members of its group.
    #[serde(flatten)]
    pub comparison: Comparison,
}

/// The result of comparing the rows of one replica with those of other workers, at the same log index.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Comparison {
    /// The workers that have the same rows.
    pub matches: Vec<u32>,
    /// The workers that have different rows.
    pub differs_from: Vec<u32>,
    /// The workers that did not respond in time.
    pub not_compared_with: Vec<u32>,
}

impl Comparison {
    /// Compares the digest `local` with those of the other workers, which are `None` if they are unknown.
    pub fn new<D: PartialEq>(local: &D, others: &BTreeMap<u32, Option<D>>) -> Comparison {
        let mut comparison = Comparison::default();
        for (worker, digest) in others {
            match digest {
                Some(digest) if digest == local => comparison.matches.push(*worker),
                Some(_) => comparison.differs_from.push(*worker),
                None => comparison.not_compared_with.push(*worker),
            }
        }
        comparison
    }
}

impl VerificationStats {
    /// Counts one checked record whose key and value total `bytes` bytes.
    pub fn record_checked(&mut self, bytes: u64) {
        self.keys += 1;
        self.bytes += bytes;
    }

    /// Records that the value of `key` is corrupt and could not be repaired.
    pub fn record_unrecoverable(&mut self, key: &[u8], reason: &str) {
        self.unrecoverable += 1;
        self.repair_error = Some(reason.to_owned());
        if self.unrecoverable_keys.len() < MAX_REPORTED_KEYS {
            self.unrecoverable_keys.push(JsonBytes(key.to_vec()));
        }
    }

    /// Returns whether no key is missing, and every checked value was intact or has been repaired.
    pub fn is_intact(&self) -> bool {
        self.unrecoverable == 0 && self.missing_keys == 0 && self.leaked_rows == 0
    }
}

/// The state of a verification.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VerificationState {
    /// Still in progress.
    #[default]
    Running,
    /// All data has been checked.
    Done,
    /// Stopped early; see [`Verification::error`].
    Failed,
}

/// The status of a worker's current or most recent verification, as returned by `/verify/IDX`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// The worker's index.
    pub worker: u32,
    /// A sequence number that restarts at 1 when the worker is opened.
    pub id: u64,
    /// Whether the verification is running, done or failed.
    pub state: VerificationState,
    /// The estimated total number of keys. Concurrent writes can change the actual number.
    pub estimated_keys: u64,
    /// The estimated total size of keys and values, in bytes.
    pub estimated_bytes: u64,
    /// The results so far.
    #[serde(flatten)]
    pub stats: VerificationStats,
    /// The running time so far, or the total duration once finished, in milliseconds.
    pub elapsed_ms: u64,
    /// Milliseconds since the verification finished.
    pub finished_ago_ms: Option<u64>,
    /// The error code, if the verification failed.
    pub error_code: Option<String>,
    /// The error message, if the verification failed.
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stats_count_all_keys_but_list_a_limited_number() {
        let mut stats = VerificationStats::default();
        stats.record_checked(10);
        stats.record_checked(100);
        assert_eq!((stats.keys, stats.bytes), (2, 110));
        assert!(stats.is_intact());
        for key in 0..=MAX_REPORTED_KEYS {
            stats.record_unrecoverable(&[0xff, key as u8], "no member has it");
        }
        assert!(!stats.is_intact());
        assert_eq!(
            (stats.unrecoverable, stats.unrecoverable_keys.len()),
            (MAX_REPORTED_KEYS as u64 + 1, MAX_REPORTED_KEYS)
        );
    }

    #[test]
    fn binary_keys_round_trip_through_json() {
        let mut verification = Verification { worker: 2, id: 1, ..Verification::default() };
        verification.stats.record_unrecoverable(b"\xff\"%00\n", "checksum mismatch");
        verification.stats.record_unrecoverable(b"plain", "checksum mismatch");
        let text = serde_json::to_string(&verification).unwrap();
        assert!(text.contains(r#""state":"running""#) && text.contains(r#""plain""#), "{text}");
        assert_eq!(serde_json::from_str::<Verification>(&text).unwrap(), verification);
    }
}
