//! What a node is, and what it is doing.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The part that a data directory plays in the cluster. A server has one of each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeKind {
    /// Manages the topology.
    Master,
    /// Stores keys.
    Worker,
}

impl NodeKind {
    /// Returns the name that the kind has in JSON, such as `worker`.
    pub fn as_str(self) -> &'static str {
        match self {
            NodeKind::Master => "master",
            NodeKind::Worker => "worker",
        }
    }
}

/// The state of a master's or a worker's store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The store has not been opened yet.
    #[default]
    Starting,
    /// The replica is running.
    Open,
    /// The replica makes no progress, usually because its disk does not respond.
    Stalled,
    /// An operator has closed the store.
    Closed,
    /// The replica has stopped after an error.
    Failed,
    /// See [`Quarantine::Outdated`](super::Quarantine::Outdated).
    Outdated,
    /// See [`Quarantine::Diverged`](super::Quarantine::Diverged).
    Diverged,
    /// The node does not answer. No node reports this of itself.
    Unreachable,
}

impl NodeState {
    /// Returns the name that the state has in JSON, such as `open`.
    pub fn as_str(self) -> &'static str {
        match self {
            NodeState::Starting => "starting",
            NodeState::Open => "open",
            NodeState::Stalled => "stalled",
            NodeState::Closed => "closed",
            NodeState::Failed => "failed",
            NodeState::Outdated => "outdated",
            NodeState::Diverged => "diverged",
            NodeState::Unreachable => "unreachable",
        }
    }
}

/// The role of a member in its Raft group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RaftRole {
    /// Evaluates and orders writes.
    Leader,
    /// A voter that follows a leader.
    #[default]
    Follower,
    /// A voter that is campaigning.
    Candidate,
    /// A replica that does not vote.
    Learner,
}

impl RaftRole {
    /// Returns the name that the role has in JSON, such as `leader`.
    pub fn as_str(self) -> &'static str {
        match self {
            RaftRole::Leader => "leader",
            RaftRole::Follower => "follower",
            RaftRole::Candidate => "candidate",
            RaftRole::Learner => "learner",
        }
    }
}

impl fmt::Display for NodeKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

impl fmt::Display for RaftRole {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}
