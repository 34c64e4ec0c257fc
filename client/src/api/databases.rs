//! The settings and the status of databases. A database holds the data of one application.

use serde::{Deserialize, Serialize};

/// How database 0 is placed. Every other database is always in one group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Layout {
    /// It spreads over the groups, unless a client has used it as a whole.
    #[default]
    Auto,
    /// It is gathered in one group, and stays together.
    Whole,
    /// It spreads over the groups, even if commands then fail.
    Spread,
}

/// What happens when a database reaches its size limit. The names are those of `maxmemory-policy` in Redis.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Eviction {
    /// Writes are rejected.
    #[default]
    #[serde(rename = "noeviction")]
    Off,
    /// The least recently used keys are deleted.
    #[serde(rename = "allkeys-lru")]
    AllKeys,
    /// The least recently used keys with a TTL are deleted. Without such keys, writes are rejected.
    #[serde(rename = "volatile-lru")]
    Volatile,
}

impl Eviction {
    /// Returns the name, such as `allkeys-lru`.
    pub fn as_str(self) -> &'static str {
        match self {
            Eviction::Off => "noeviction",
            Eviction::AllKeys => "allkeys-lru",
            Eviction::Volatile => "volatile-lru",
        }
    }

    /// Returns whether keys may be evicted.
    pub fn is_on(self) -> bool {
        self != Eviction::Off
    }
}

/// Where a sub-database belongs. The tokens of `shop` reach the sub-database `shop/1` as number 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// The number of the parent in the cluster.
    pub database: u8,
    /// The number that the tokens of the parent select, from 1 to [`MAX_SUB_DATABASE`].
    pub number: u8,
}

/// The highest number of a sub-database. A Redis with default settings has no higher one.
pub const MAX_SUB_DATABASE: u8 = 15;

/// The settings of a database that its group enforces. They take effect through the group's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabasePolicy {
    /// Rises with every change of the policy or the name. A group ignores a policy that is not newer than its own.
    pub revision: (u64, u64),
    /// The limit on the logical size in bytes. In database 0, it requires [`Layout::Whole`].
    pub max_size: Option<u64>,
    /// Which keys are evicted to stay within `max_size`.
    pub evict: Eviction,
    /// Lowers `--max-transaction-time` for this database. In milliseconds.
    pub max_transaction_ms: Option<u64>,
    /// How the database is placed.
    pub layout: Layout,
    /// Whether the database is being dropped. It then accepts no new data.
    pub dropping: bool,
    /// How often a database with this number has been dropped. Its tokens see nothing of other generations.
    pub generation: u32,
    /// Set in a sub-database. Its tokens, placement, libraries, channels, notifications and time are those of
    /// the parent.
    pub parent: Option<Parent>,
    /// The `notify-keyspace-events` of its tokens, with one bit for each letter.
    pub notify_flags: u16,
}

/// What the operator has set for a database. A database without an entry has the defaults. A dropped one keeps its
/// entry, so that the revision of its policy never goes back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseSettings {
    /// The name, which is unique and is not a number.
    pub name: Option<String>,
    /// The ID of the group that the database is pinned to. In database 0, it requires [`Layout::Whole`].
    pub pinned_to: Option<u32>,
    /// Whether the masters remove the pin once the database is in that group, and nothing else moves.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub temporary_pin: bool,
    /// The limit, and what happens there.
    pub policy: DatabasePolicy,
}

/// The part of a database that is in the slots of one group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseReport {
    /// The number of the database.
    pub number: u8,
    /// The number of keys, including expired keys that have not been deleted yet.
    pub keys: u64,
    /// The logical size in bytes: keys, values and unfinished uploads. While only some slots of database 0 migrate,
    /// both groups count the rows that they store of them.
    pub bytes: u64,
    /// The part of `bytes` that is in unfinished uploads.
    pub upload_bytes: u64,
    /// The number of keys that have been evicted.
    pub evicted_keys: u64,
    /// The [`DatabasePolicy::revision`] that the group enforces.
    pub revision: (u64, u64),
}

/// How often reading commands have found their key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lookups {
    /// The key existed.
    pub hits: u64,
    /// The key did not exist.
    pub misses: u64,
}

impl Lookups {
    /// Returns the share of hits in percent, or `None` if there was no lookup.
    pub fn hit_percent(self) -> Option<u64> {
        (100 * self.hits).checked_div(self.hits + self.misses)
    }
}

impl std::ops::AddAssign for Lookups {
    fn add_assign(&mut self, other: Lookups) {
        self.hits += other.hits;
        self.misses += other.misses;
    }
}

/// A database, as seen by a master.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseStatus {
    /// The number of the database.
    pub number: u8,
    /// What the operator has set.
    pub settings: DatabaseSettings,
    /// The IDs of the groups that own its slots, sorted.
    pub groups: Vec<u32>,
    /// The number of keys, or `None` if one of the groups has not reported, or slots are just changing owner.
    pub keys: Option<u64>,
    /// The logical size in bytes, if `keys` is known and the database is not both spread and migrating.
    pub bytes: Option<u64>,
    /// The part of `bytes` that is in unfinished uploads.
    pub upload_bytes: u64,
    /// The number of keys that have been evicted.
    pub evicted_keys: u64,
    /// An estimate from a sample of the last ten seconds. It omits the clients of other separate masters.
    pub requests_per_second: u64,
    /// The lookups of keys since the nodes have started.
    pub lookups: Lookups,
    /// The share of its group's time that its writes and its cleanup have taken in the last few seconds, in
    /// percent. If it is spread, this is the largest share.
    pub time_percent: u8,
    /// Whether it takes the most time in its group and wants more than its share, so that the writes of other
    /// databases are delayed.
    pub holds_up_others: bool,
    /// Whether a write has been rejected at the limit in the last ten seconds.
    pub rejects_writes: bool,
    /// See [`WorkerReport::whole_uses`](super::WorkerReport::whole_uses).
    pub whole_uses: Vec<String>,
}

impl DatabaseStatus {
    /// Says that the database [holds up others](DatabaseStatus::holds_up_others), if it does.
    pub fn time_warning(&self) -> Option<String> {
        let name = self.label();
        let percent = self.time_percent;
        self.holds_up_others.then(|| {
            format!(
                "database {name} holds up others: it takes {percent}% of its group's time, and wants more"
            )
        })
    }

    /// Returns whether writes fail at the size limit. A single value that is too large does not count.
    pub fn refuses_writes(&self) -> bool {
        let policy = self.settings.policy;
        // Uploads that have stopped give way to the next write.
        let key_bytes = self.bytes.map(|bytes| bytes.saturating_sub(self.upload_bytes));
        let is_beyond_limit = key_bytes.zip(policy.max_size).is_some_and(|(bytes, limit)| bytes > limit);
        is_beyond_limit && !policy.evict.is_on() || self.rejects_writes && self.is_nearly_full()
    }

    /// Returns whether it has reached 90% of its size limit.
    pub fn is_nearly_full(&self) -> bool {
        let sizes = self.bytes.zip(self.settings.policy.max_size);
        sizes.is_some_and(|(bytes, limit)| bytes >= limit - limit / 10)
    }

    /// Returns how messages and commands refer to the database, such as `shop` or `7`.
    pub fn label(&self) -> String {
        self.settings.name.clone().unwrap_or_else(|| self.number.to_string())
    }
}
