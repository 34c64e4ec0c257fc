//! What a group's log says about a database, and which writes its size limit admits.

use super::counters::KeyCount;
use crate::api::DatabasePolicy;
use serde::{Deserialize, Serialize};

/// See [`DatabaseState::headroom`].
const MAX_HEADROOM_BYTES: u64 = 1 << 20;

/// The replicated state of a database that has a policy. It survives a clear, and migrates with the database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseState {
    pub policy: DatabasePolicy,
    /// The bytes by which a lowered limit, a restore or an import has left the database above its limit. They do not
    /// count against the writers of a cache or the consumers of a queue. Cleanup lowers this as the database shrinks.
    pub excess: u64,
}

impl DatabaseState {
    /// Returns the limit in bytes, or `u64::MAX` if there is none.
    pub fn limit(&self) -> u64 {
        self.policy.max_size.unwrap_or(u64::MAX)
    }

    /// Returns the number of bytes by which `count` is above the limit. In a cache, unfinished uploads have a budget of their
    /// own, so that nothing is evicted for a value that may turn out to be too large.
    pub fn overshoot(&self, count: KeyCount) -> u64 {
        let bytes = if self.policy.evict { count.key_bytes() } else { count.bytes };
        u64::try_from(bytes).unwrap_or(0).saturating_sub(self.limit())
    }

    /// Returns the [overshoot](Self::overshoot) that a transaction may cause if it consumes data. To drain a full
    /// queue, a worker first has to move a job, lock it and log an event.
    pub fn headroom(&self) -> u64 {
        self.excess + MAX_HEADROOM_BYTES.min(self.limit() / 4)
    }
}
