//! What a verification finds, counted: keys and bytes that were read, values that were mended, the keys that are hurt.
//! The counting is here; who reads what is elsewhere (`replica`, `store`).

use super::json::JsonBytes;
use serde::{Deserialize, Serialize};

/// So many hurt keys are named.
pub const MAX_REPORTED_KEYS: usize = 100;

/// What has been found so far.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationStats {
    /// Keys whose records were checked.
    pub keys: u64,
    /// Bytes of keys and values that were checked.
    pub bytes: u64,
    /// Values, or parts of them, that were damaged and that another member gave.
    pub repaired: u64,
    /// Keys whose values cannot be read whole.
    pub unrecoverable: u64,
    /// The first [`MOST_NAMED`] of them.
    pub unrecoverable_keys: Vec<JsonBytes>,
    /// Why the last of them could not be mended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repair_error: Option<String>,
    /// The worker that leads, if all rows were the same as there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub matches_leader: Option<u32>,
}

impl VerificationStats {
    /// A record was checked, of a key and value of `bytes` bytes.
    pub fn record_checked(&mut self, bytes: u64) {
        self.keys += 1;
        self.bytes += bytes;
    }

    /// The value of `key` cannot be read whole.
    pub fn record_unrecoverable(&mut self, key: &[u8], reason: &str) {
        self.unrecoverable += 1;
        self.repair_error = Some(reason.to_owned());
        if self.unrecoverable_keys.len() < MAX_REPORTED_KEYS {
            self.unrecoverable_keys.push(JsonBytes(key.to_vec()));
        }
    }

    /// True if nothing is hurt: everything was whole, or was mended.
    pub fn is_intact(&self) -> bool {
        self.unrecoverable == 0
    }
}

/// Whether a verification goes on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VerificationState {
    /// It goes on.
    #[default]
    Running,
    /// Everything was read.
    Done,
    /// It came to nothing; the error says why.
    Failed,
}

/// The answer of `/verify/IDX`: how far the verification of a worker is, or how its last one ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// The worker.
    pub worker: u32,
    /// Counts the verifications since the worker was opened, from 1.
    pub id: u64,
    /// Whether it goes on.
    pub state: VerificationState,
    /// Keys in all, about: they come and go meanwhile.
    pub estimated_keys: u64,
    /// Bytes of keys and values in all, about.
    pub estimated_bytes: u64,
    /// What has been found.
    #[serde(flatten)]
    pub stats: VerificationStats,
    /// Milliseconds since it began, or that it took.
    pub elapsed_ms: u64,
    /// Milliseconds since it ended.
    pub finished_ago_ms: Option<u64>,
    /// The kind of the error, as a stable word, if it failed.
    pub error_code: Option<String>,
    /// The error, if it failed.
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_found_is_counted() {
        let mut findings = VerificationStats::default();
        findings.record_checked(10);
        findings.record_checked(100);
        assert_eq!((findings.keys, findings.bytes), (2, 110));
        assert!(findings.is_intact());
        for key in 0..=MAX_REPORTED_KEYS {
            findings.record_unrecoverable(&[0xff, key as u8], "no member has it");
        }
        assert!(!findings.is_intact());
        assert_eq!(
            (findings.unrecoverable, findings.unrecoverable_keys.len()),
            (MAX_REPORTED_KEYS as u64 + 1, MAX_REPORTED_KEYS)
        );
    }

    #[test]
    fn a_document_comes_back_whatever_the_keys_are() {
        let mut verification = Verification { worker: 2, id: 1, ..Verification::default() };
        verification.stats.record_unrecoverable(b"\xff\"%00\n", "why");
        verification.stats.record_unrecoverable(b"plain", "why");
        let text = serde_json::to_string(&verification).unwrap();
        assert!(text.contains(r#""course":"running""#) && text.contains(r#""plain""#), "{text}");
        assert_eq!(serde_json::from_str::<Verification>(&text).unwrap(), verification);
    }
}
