//! What a group's log says about a database, and which writes its size limit admits.

mod stored_policy;

use super::counters::KeyCount;
use crate::api::{DatabasePolicy, Eviction};
use serde::{Deserialize, Serialize};

/// See [`DatabaseState::headroom`].
const MAX_HEADROOM_BYTES: u64 = 1 << 20;
/// A database may have this many bytes of garbage even if its limit is lower.
const MIN_GARBAGE_BYTES: u64 = 16 << 20;

/// The replicated state of a database that has a policy. It migrates with the database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseState {
    #[serde(with = "stored_policy")]
    pub policy: DatabasePolicy,
    /// The bytes by which a lowered limit, a restore, an import or one large write has left the database
    /// above its limit. They do not count against the writers of a cache or the headroom. Cleanup lowers this
    /// as the database shrinks.
    pub excess: u64,
    /// What the database may have of garbage beyond its usual budget. Deleting the keys that were above the
    /// limit takes no more disk space, so no writer has to wait for that. Cleanup lowers this as the keys and
    /// the garbage shrink.
    pub excess_garbage: u64,
}

/// What a group's leader has learned from the masters, and passes on through the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSettings {
    /// See [`crate::version`].
    pub cluster_version: u32,
    /// The policies that have changed, with the numbers of their databases.
    pub policies: Vec<(u8, DatabasePolicy)>,
}

/// What a flush leaves in a group until its keys have been swept away. It never migrates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Floor {
    /// The records up to this version are dead.
    pub version: u64,
    /// The size that those records had, in bytes.
    pub bytes: u64,
}

impl DatabaseState {
    /// Returns the limit in bytes, or `u64::MAX` if there is none.
    pub fn limit(&self) -> u64 {
        self.policy.max_size.unwrap_or(u64::MAX)
    }

    /// Returns the number of bytes by which `count` is above the limit. In a cache, unfinished uploads have a
    /// budget of their own, so that nothing is evicted for a value that may turn out to be too large.
    pub fn overshoot(&self, count: KeyCount) -> u64 {
        let bytes = if self.policy.evict.is_on() { count.key_bytes() } else { count.bytes };
        u64::try_from(bytes).unwrap_or(0).saturating_sub(self.limit())
    }

    /// Returns the number of bytes by which the keys, the uploads and the garbage in `count` are above the limit.
    pub fn overshoot_with_garbage(&self, count: KeyCount) -> u64 {
        u64::try_from(count.bytes + count.garbage).unwrap_or(0).saturating_sub(self.limit())
    }

    /// Returns how many bytes of garbage the database may have before its writers wait for cleanup. Flushing
    /// a full database stays within that.
    pub fn garbage_budget(&self) -> u64 {
        let usual = self.limit().saturating_add(self.headroom()).max(MIN_GARBAGE_BYTES);
        usual.saturating_add(self.excess.max(self.excess_garbage))
    }

    /// Returns whether a database with this `count` makes room by evicting keys.
    pub fn evicts(&self, count: KeyCount) -> bool {
        match self.policy.evict {
            Eviction::Off => false,
            Eviction::AllKeys => true,
            Eviction::Volatile => count.expiring > 0,
        }
    }

    /// Returns how many bytes a full database may still grow, by the writes that Redis also allows. To drain a full
    /// queue, a worker may first have to move a job, lock it and log an event.
    pub fn headroom(&self) -> u64 {
        MAX_HEADROOM_BYTES.min(self.limit() / 4)
    }
}
