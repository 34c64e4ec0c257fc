//! The reasons why a node leaves its cluster for good.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Why a node was removed. In messages, it follows a prefix such as `worker 0 was removed: `.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovalReason {
    /// It was asked to leave, and exits without an error.
    Drained,
    /// The worker with this index has taken its place.
    ReplacedByWorker(u32),
    /// The master with this index has taken its place.
    ReplacedByMaster(u32),
    /// The member with this name was promoted.
    Promotion(String),
    /// Its group has restarted without data, from the worker with this index.
    GroupReset(u32),
    /// The topology was rebuilt without this master.
    MasterRecovery,
    /// The worker that shared a server with this master has left.
    ServerLeft,
}

impl fmt::Display for RemovalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RemovalReason::Drained => write!(f, "drained"),
            RemovalReason::ReplacedByWorker(index) => write!(f, "replaced by worker {index}"),
            RemovalReason::ReplacedByMaster(index) => write!(f, "replaced by master {index}"),
            RemovalReason::Promotion(name) => write!(f, "excluded by the promotion of {name}"),
            RemovalReason::GroupReset(index) => write!(f, "its group was reset by worker {index}"),
            RemovalReason::MasterRecovery => write!(f, "excluded by master recovery"),
            RemovalReason::ServerLeft => write!(f, "its server has left the cluster"),
        }
    }
}
