//! The reasons why a replica takes no part in its group.

use super::NodeState;
use crate::error::{Error, ErrorCode};
use serde::{Deserialize, Serialize};

/// Why a data directory must not vote or acknowledge entries. Only `catstore promote` lifts a quarantine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Quarantine {
    /// It is older than a state that the cluster has seen. It can be set aside once its group has a quorum.
    Outdated,
    /// It has committed writes that its group lacks, and may hold their only copy.
    Diverged,
}

impl Quarantine {
    /// All reasons, starting with the one that prevails.
    pub const ALL: [Quarantine; 2] = [Quarantine::Diverged, Quarantine::Outdated];

    /// Returns the quarantine that `error` calls for, if any.
    pub fn of(error: &Error) -> Option<Quarantine> {
        Quarantine::ALL.into_iter().find(|quarantine| quarantine.code() == error.code())
    }

    /// Returns the code with which the node rejects requests.
    pub fn code(self) -> ErrorCode {
        match self {
            Quarantine::Outdated => ErrorCode::Outdated,
            Quarantine::Diverged => ErrorCode::Diverged,
        }
    }

    /// Returns the state that the node reports.
    pub fn state(self) -> NodeState {
        match self {
            Quarantine::Outdated => NodeState::Outdated,
            Quarantine::Diverged => NodeState::Diverged,
        }
    }

    /// Returns `outdated` or `diverged`.
    pub fn as_str(self) -> &'static str {
        self.state().as_str()
    }
}
