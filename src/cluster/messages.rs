//! Messages exchanged with the masters: registration, heartbeats and recovery.

use super::topology::{Topology, TopologyDelta};
use crate::api::slots::SlotRange;
use crate::api::{Location, Quarantine, WorkerReport};
use crate::encoding::shared_json::SharedJson;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Sent to the master leader by a worker or master at startup. Registration is idempotent per `uuid`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RegisterRequest {
    /// The UUID of the node's data directory.
    pub uuid: String,
    /// A random ID that identifies this process. It distinguishes a retry from a second process that runs on a copy
    /// of the data directory.
    pub run_id: u64,
    /// The number of times the data directory has been opened.
    pub start_count: u64,
    /// The node's address (`host:port`).
    pub address: String,
    /// The path of the data directory.
    pub data: String,
    /// The node's index, if it has registered before. The master that created the cluster sends 0.
    pub index: Option<u32>,
    /// The cluster ID stored in the data directory, if any.
    pub cluster: Option<String>,
    /// The group incarnation stored in the data directory, or 0 if unset.
    pub group_incarnation: u64,
    /// The index of an existing worker whose group this node should join (`--clone`).
    pub clone: Option<u32>,
    /// The index of a lost node to replace (`--replace`).
    pub replace: Option<u32>,
    /// Allows `replace` to reset a group that has lost its quorum and all of its replicas.
    pub accept_data_loss: bool,
    /// The latest [`Topology::version`] that the node has seen. A master leader with a lower version is
    /// stale.
    pub topology_version: (u64, u64),
    /// The node's zone and host.
    pub location: Location,
    /// The name of the group, if the node is part of a server.
    pub server_group: Option<String>,
    /// The port on which a worker answers Sentinel commands.
    pub sentinel_port: Option<u16>,
    /// The port to which Sentinel sends the worker's clients.
    pub sentinel_data_port: Option<u16>,
    /// The port on which the worker is a node of a Redis Cluster.
    pub cluster_port: Option<u16>,
    /// The [`Announcement::instance_id`](super::founding::Announcement::instance_id) of this process.
    pub instance_id: u64,
    /// Like `replace`, if the operator has given a name.
    pub replace_name: Option<String>,
    /// Why the worker takes no part in its group. It registers only so that it can be told what to do.
    pub quarantine: Option<Quarantine>,
    /// The newest [version](crate::version) that the node supports.
    pub newest_version: u32,
    /// The version that its data directory is marked with.
    pub format: u32,
}

/// The master leader's reply to a [`RegisterRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterReply {
    /// The node's permanent index. Masters and workers are numbered separately.
    pub index: u32,
    /// The group of a worker; 0 for a master.
    pub group: u32,
    /// An informational message for the operator.
    pub note: Option<String>,
    /// The initial slots of a worker that bootstraps its group. Empty for a worker that joins one.
    pub slots: Vec<SlotRange>,
    /// Whether the worker bootstraps `group`. Otherwise, it joins and replicates from the existing members.
    pub bootstrap: bool,
    /// The incarnation of the group, or of the masters.
    pub incarnation: u64,
    /// The current topology.
    pub topology: Topology,
}

/// A worker's heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatRequest {
    /// The same value as [`RegisterRequest::run_id`].
    pub run_id: u64,
    /// The worker's current status.
    pub report: WorkerReport,
    /// The latest [`Topology::version`] that the worker has seen.
    pub topology_version: (u64, u64),
    /// Whether the reply may carry a [`TopologyDelta`] instead of the whole topology.
    #[serde(default)]
    pub accepts_delta: bool,
    /// The [`HeartbeatReply::liveness_tag`] that identifies the worker's cached lists of leaders and live workers.
    #[serde(default)]
    pub liveness_tag: Option<u64>,
}

/// A master's reply to a heartbeat.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// Identifies the contents of `leaders`, `voters` and `alive`. If it equals the tag in the request, these fields
    /// are left empty.
    #[serde(default)]
    pub liveness_tag: Option<u64>,
    /// Set if the master does not recognize the run ID. The worker must register again.
    pub must_register: bool,
    /// The current topology, if the worker's is older.
    pub topology: Option<Topology>,
    /// Sent instead of `topology` if the worker accepts a delta and this master can build one.
    #[serde(default)]
    pub topology_delta: Option<TopologyDelta>,
    /// The known leaders, by group ID.
    pub leaders: SharedJson<BTreeMap<u32, u32>>,
    /// The workers that are known to be voters in their groups.
    #[serde(default)]
    pub voters: SharedJson<BTreeSet<u32>>,
    /// Whether each worker is running. Workers about which this master cannot tell are omitted.
    #[serde(default)]
    pub alive: SharedJson<BTreeMap<u32, bool>>,
    /// Set if the worker must give up its replica, to the reason. A server joins again unless it was drained, and
    /// any other worker exits.
    pub rejection: Option<String>,
    /// Whether the worker was drained, so that a `rejection` is no error.
    pub is_drained: bool,
    /// Whether the worker was removed in order to move to another group. It then starts again with an empty directory.
    #[serde(default)]
    pub is_displaced: bool,
    /// Whether this master is the leader. `must_register` and `rejection` are authoritative only if it is.
    pub is_leader: bool,
    /// The masters' incarnation. 0 means unset and is treated as 1.
    pub incarnation: u64,
}

/// The state that a worker reports during master recovery. Requesting this report does not open a closed worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryReport {
    /// The worker's current status.
    pub report: WorkerReport,
    /// The same value as [`RegisterRequest::run_id`].
    pub run_id: u64,
    /// The latest topology that the worker has received.
    pub topology: Topology,
}
