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

/// The settings of a database that its group enforces. They take effect through the group's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabasePolicy {
    /// Rises with every change of the policy or the name. A group ignores a policy that is not newer than its own.
    pub revision: (u64, u64),
    /// The limit on the logical size in bytes. In database 0, it requires [`Layout::Whole`].
    pub max_size: Option<u64>,
    /// Whether keys are evicted to stay within `max_size`. Otherwise, writes are rejected at the limit.
    pub evict: bool,
    /// Lowers `--max-transaction-time` for this database. In milliseconds.
    pub max_transaction_ms: Option<u64>,
    /// How the database is placed.
    pub layout: Layout,
    /// Whether the database is being dropped. It then accepts no new data.
    pub dropping: bool,
    /// How often a database with this number has been dropped. Its tokens see nothing of other generations.
    pub generation: u32,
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
    /// The number of keys that have been evicted.
    pub evicted_keys: u64,
    /// The [`DatabasePolicy::revision`] that the group enforces.
    pub revision: (u64, u64),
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
    /// The number of keys that have been evicted.
    pub evicted_keys: u64,
    /// An estimate from a sample of the last ten seconds. It omits the clients of other separate masters.
    pub requests_per_second: u64,
    /// The share of its group's time that its writes and its cleanup have taken in the last few seconds, in percent. If it
    /// is spread, this is the largest share.
    pub time_percent: u8,
    /// Whether it takes the most time in its group and wants more than its share, so that the writes of other databases are delayed.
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

    /// Returns how messages and commands refer to the database, such as `shop` or `7`.
    pub fn label(&self) -> String {
        self.settings.name.clone().unwrap_or_else(|| self.number.to_string())
    }
}
