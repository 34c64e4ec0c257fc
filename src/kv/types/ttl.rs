//! Expiry times as clients specify them.

use crate::kv::txn::Txn;
use serde::{Deserialize, Serialize};

/// When a key expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    /// This many milliseconds after the command is evaluated.
    In(i64),
    /// At this wall-clock time, in milliseconds since the Unix epoch.
    At(i64),
}

impl Expiry {
    /// Converts the time to the group clock.
    pub(crate) fn resolve(self, txn: &Txn<'_>) -> u64 {
        match self {
            // Backups and replies hold the time as an `i64`.
            Expiry::In(delay) => txn.now().saturating_add_signed(delay).min(i64::MAX as u64),
            Expiry::At(time) => time.saturating_sub(txn.wall_clock_offset()).max(0).unsigned_abs(),
        }
    }
}

/// How a write affects the TTL of its key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ttl {
    /// The key does not expire.
    #[default]
    Never,
    /// The key keeps its current TTL.
    Keep,
    /// The key expires at this time.
    Until(Expiry),
}

impl Ttl {
    /// Creates a TTL of `milliseconds`. With `None`, the key does not expire.
    pub fn from_millis(milliseconds: Option<u64>) -> Ttl {
        milliseconds.map_or(Ttl::Never, |delay| Ttl::Until(Expiry::In(delay.try_into().unwrap_or(i64::MAX))))
    }

    /// Returns the new expiry time, on the group clock, of a key that currently expires at `current`.
    pub(crate) fn resolve(self, txn: &Txn<'_>, current: Option<u64>) -> Option<u64> {
        match self {
            Ttl::Never => None,
            Ttl::Keep => current,
            // An earlier time could lie before the cursor of the expiry scan, and 0 encodes "never".
            Ttl::Until(expiry) => Some(expiry.resolve(txn).max(txn.now()).max(1)),
        }
    }
}
