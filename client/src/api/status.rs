//! The status of workers, groups and masters.

use super::RemovalReason;
use super::slot_migration::{MigrationProgress, MigrationStatus, SlotSet};
use super::slots::SlotTable;
use super::{DatabaseReport, DatabaseStatus, Location, NodeState, Obstacle, Quarantine, RaftRole};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A process that waits for a CPU for this share of the time, in percent, counts as starved.
pub const MIN_STARVED_PERCENT: u32 = 25;

/// A worker's status, as returned by `GET /worker` and sent in heartbeats.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerReport {
    /// The cluster ID.
    pub cluster: String,
    /// The worker's index.
    pub index: u32,
    /// The ID of the worker's group.
    pub group: u32,
    /// The UUID of the data directory.
    pub uuid: String,
    /// The number of times the data directory has been opened.
    pub start_count: u64,
    /// The worker's address (`host:port`).
    pub address: String,
    /// The path of the data directory.
    pub data: String,
    /// The state of the worker's store.
    pub state: NodeState,
    /// `None` unless the worker is open.
    pub role: Option<RaftRole>,
    /// The current Raft term.
    pub term: u64,
    /// The number of stored keys, including expired keys that have not been deleted yet. `None` unless the
    /// worker is open and has a replica.
    pub keys: Option<u64>,
    /// The total size of keys and values in bytes, if `keys` is known.
    pub bytes: Option<u64>,
    /// The databases that have data or a policy in the group's slots, sorted by number.
    pub databases: Vec<DatabaseReport>,
    /// The group's version counter.
    pub version: u64,
    /// The index of the last applied log entry.
    pub applied: u64,
    /// The catstore version.
    pub software_version: String,
    /// The index of the group's leader, if this worker knows it.
    pub leader: Option<u32>,
    /// The voters in the applied Raft configuration (the incoming voters, if it is joint). Empty if the
    /// worker is not open or has no replica yet.
    pub voters: Vec<u32>,
    /// The outgoing voters of a joint configuration.
    pub outgoing_voters: Vec<u32>,
    /// The learners in the applied Raft configuration.
    pub learners: Vec<u32>,
    /// The index of the last log entry.
    pub last_index: u64,
    /// The term of the last log entry.
    pub last_term: u64,
    /// When the last applied entry was written, in Unix milliseconds. `None` if there is none, or the worker
    /// is not open.
    pub last_write_ms: Option<u64>,
    /// The group incarnation that the worker belongs to. 0 means unset and is treated as 1.
    pub incarnation: u64,
    /// Progress of the snapshot that the worker is receiving, or has received since it started.
    pub snapshot: Option<SnapshotProgress>,
    /// The free space in bytes that is missing, if the worker needs a snapshot and has no room for it.
    pub snapshot_shortage_bytes: Option<u64>,
    /// The slots that the group owns, according to the applied state.
    pub slots: SlotSet,
    /// Examples of commands that have used database 0 as a whole. While there are any, the group does not let
    /// it spread.
    pub whole_uses: Vec<String>,
    /// Progress of the group's outgoing migration. Only the leader reports it.
    pub migration: Option<MigrationProgress>,
    /// The ID of the last outgoing migration that the group finished or declined.
    pub last_outgoing_migration: u64,
    /// The ID of the last incoming migration, if the group took ownership of its slots.
    pub last_incoming_migration: Option<u64>,
    /// Whether the group has started a new incarnation and is waiting for its slot assignment. If so, `slots`
    /// describes only what the replica contains and is not authoritative.
    pub awaiting_slots: bool,
    /// Bytes held by incomplete values and by deleted values that await garbage collection.
    pub unreferenced_bytes: u64,
    /// The number of corrupt values repaired from other members since the worker was opened.
    pub repaired_values: u64,
    /// The number of corrupt values that no member could supply.
    pub unrecoverable_values: u64,
    /// On a leader, the members that answer it and apply what it sends.
    pub keeping_up: Vec<u32>,
    /// The members of its group that the worker hears from.
    pub in_contact: Vec<u32>,
    /// The free space on the worker's disk in bytes, if it is known.
    pub free_bytes: Option<u64>,
    /// The size of that disk in bytes, if it is known.
    pub disk_bytes: Option<u64>,
    /// Whether a migration has recently brought the disk near its reserve. Its group then receives no data.
    pub refuses_migrations: bool,
    /// The free space in bytes below which it rejects new data (`--reserve`).
    pub reserve_bytes: u64,
    /// Identifies the machine and the file system of its data directory.
    pub volume: Option<String>,
    /// Whether that disk has no room for new data.
    pub disk_full: bool,
    /// The typical duration of a recent sync of its log, in microseconds.
    pub sync_us: u64,
    /// The share of the last seconds for which it has waited for a CPU.
    pub cpu_wait_percent: u32,
    /// Whether it is a leader that is much slower than its followers, and has not been able to hand over.
    pub is_slow_leader: bool,
    /// Whether it may be an old copy, and elects nobody because another member is unreachable.
    #[serde(default)]
    pub awaits_witnesses: bool,
    /// The groups that keep failing the requests of its clients.
    pub failing_requests: Vec<FailingRequests>,
    /// The last `CROSSSLOT` error that one of its clients has received, if that was within ten seconds.
    pub cross_slot_error: Option<String>,
    /// The number of `--peers` of a server, including itself.
    pub peers: usize,
    /// The databases whose writes it has rejected at their limit in the last ten seconds.
    pub full_databases: Vec<u8>,
    /// On a leader, the [`DatabaseStatus::time_percent`] of each database that has any.
    pub time_percents: BTreeMap<u8, u8>,
    /// Those of them that [hold up others](DatabaseStatus::holds_up_others).
    pub busy_databases: Vec<u8>,
    /// The requests per second of its clients, by database.
    pub request_rates: BTreeMap<u8, u64>,
    /// The lookups of its clients since it has started, by database.
    pub lookups: BTreeMap<u8, super::Lookups>,
    /// The epoch of the worker's topology.
    pub epoch: u64,
    /// An earlier data directory that the server has set aside, and that still takes up space.
    pub set_aside: Option<String>,
    /// On a leader, a sentence about each lock that keeps applications from writing, such as that of a live import.
    pub locks: Vec<String>,
    /// The state of the group's continuous backup, if it has one.
    pub archive: Option<ArchiveStatus>,
}

/// A series of requests that a group has not served, and that has not ended yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingRequests {
    /// The ID of the group.
    pub group: u32,
    /// The number of requests so far. A pipeline counts once.
    pub count: u64,
    /// Why the last one has failed.
    pub last_error: String,
}

/// How far a continuous backup has got with a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveStatus {
    /// Whether any moment can be restored.
    pub is_restorable: bool,
    /// The age of the latest such moment, or else of the backup, in milliseconds.
    pub age_ms: u64,
    /// How often changes were lost before they were archived.
    pub gaps: u64,
    /// What the archiver fails to do, such as deleting expired objects.
    pub problem: Option<String>,
    /// Whether the repository is a bucket with versioning, in which deleting an object frees no space.
    #[serde(default)]
    pub keeps_versions: bool,
}

impl WorkerReport {
    /// Returns why the worker takes no part in its group.
    pub fn quarantine(&self) -> Option<Quarantine> {
        Quarantine::ALL.into_iter().find(|reason| reason.state() == self.state)
    }

    /// Returns whether the worker takes itself for the leader of its group.
    pub fn is_leader(&self) -> bool {
        self.role == Some(RaftRole::Leader)
    }

    /// Describes what makes the worker slow, if anything, such as `needs 600 ms to sync its disk`.
    pub fn slowness(&self) -> Option<String> {
        const SLOW_SYNC_US: u64 = 100_000;
        if self.cpu_wait_percent >= MIN_STARVED_PERCENT {
            return Some(format!("waits for a CPU {}% of the time", self.cpu_wait_percent));
        }
        let is_slow = self.sync_us >= SLOW_SYNC_US || self.is_slow_leader;
        is_slow.then(|| format!("needs {} ms to sync its disk", self.sync_us / 1000))
    }

    /// Returns whether this report comes from the given incarnation of `group`.
    pub fn belongs_to(&self, group: u32, incarnation: u64) -> bool {
        self.group == group && self.incarnation.max(1) == incarnation
    }

    /// Returns whether the applied Raft configuration includes worker `index` in any role.
    pub fn config_contains(&self, index: u32) -> bool {
        [&self.voters, &self.outgoing_voters, &self.learners].iter().any(|members| members.contains(&index))
    }

    /// Returns whether the worker is open and holds a complete replica. A worker that is waiting for its
    /// first snapshot reports no voters.
    pub fn has_replica(&self) -> bool {
        self.state == NodeState::Open
            && self.snapshot.is_none_or(|snapshot| snapshot.done)
            && !self.voters.is_empty()
    }
}

/// Progress of a snapshot transfer to a member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotProgress {
    /// Bytes received so far.
    pub bytes: u64,
    /// The sender's estimate of the total size, in bytes.
    pub total_bytes: u64,
    /// Rows received so far.
    pub rows: u64,
    /// The average rate so far.
    pub bytes_per_second: u64,
    /// Whether the snapshot has been installed.
    pub done: bool,
}

impl SnapshotProgress {
    /// Estimates the seconds that remain. Returns `None` until the rate is known, and once the snapshot has
    /// turned out to be larger than expected.
    pub fn remaining_seconds(&self) -> Option<u64> {
        let bytes = self.total_bytes.checked_sub(self.bytes).filter(|bytes| *bytes > 0)?;
        bytes.checked_div(self.bytes_per_second)
    }
}

/// A worker's topology entry and latest heartbeat.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerStatus {
    /// The name of the server that the worker is part of. See [`short_name`](super::short_name).
    pub name: Option<String>,
    /// The worker's index.
    pub index: u32,
    /// The worker's entry in the topology.
    #[serde(flatten)]
    pub entry: NodeEntry,
    /// Whether a heartbeat arrived within the last 3 seconds. `None` if none did, but the master has just started
    /// or may be cut off.
    pub alive: Option<bool>,
    /// Milliseconds since the last heartbeat, or `None` if none has arrived since this master started.
    pub heartbeat_age_ms: Option<u64>,
    /// The report from the last heartbeat.
    pub report: Option<WorkerReport>,
    /// The command that restarts the worker, if it is down.
    pub restart_command: Option<String>,
    /// Set if a server sends no heartbeats although it is running.
    pub absence: Option<Absence>,
}

/// Why a server that is running takes no part in its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absence {
    /// What the master has found at its address.
    pub state: AbsenceState,
    /// The particulars and the remedy, for people.
    pub reason: String,
}

/// The kinds of [`Absence`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AbsenceState {
    /// The server has not finished starting.
    Starting,
    /// It no longer has its data directory, and waits to rejoin with another.
    Waiting,
    /// It and the master do not accept each other's token or certificate.
    Rejected,
    /// It belongs to another cluster.
    Foreign,
}

impl AbsenceState {
    /// Returns the name that the state has in JSON, such as `waiting`.
    pub fn as_str(self) -> &'static str {
        match self {
            AbsenceState::Starting => "starting",
            AbsenceState::Waiting => "waiting",
            AbsenceState::Rejected => "rejected",
            AbsenceState::Foreign => "foreign",
        }
    }

    /// Returns what follows the name of the server in a sentence, such as `is starting`.
    pub fn describe(self) -> &'static str {
        match self {
            AbsenceState::Starting => "is starting",
            AbsenceState::Waiting => "is waiting to rejoin without its data",
            AbsenceState::Rejected => "has a different token or TLS setup",
            AbsenceState::Foreign => "belongs to another cluster",
        }
    }
}

impl WorkerStatus {
    /// Returns how messages refer to the worker, such as `alpha` or `worker 1`.
    pub fn label(&self) -> String {
        self.name.clone().unwrap_or_else(|| format!("worker {}", self.index))
    }

    /// Returns how commands refer to the worker, such as `alpha` or `1`.
    pub fn argument(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.index.to_string())
    }

    /// Returns whether the server is known to run without its data directory.
    pub fn has_lost_data(&self) -> bool {
        self.absence.as_ref().is_some_and(|absence| absence.state == AbsenceState::Waiting)
    }

    /// Returns the report from the last heartbeat, if that is recent.
    pub fn live_report(&self) -> Option<&WorkerReport> {
        if self.alive == Some(true) { self.report.as_ref() } else { None }
    }
}

/// The verdict on a group, which `catstore status`, the metrics and the web UI share.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupState {
    /// It accepts writes, and every voter replicates them.
    Healthy,
    /// It accepts writes, but needs attention.
    Degraded,
    /// It does not accept writes.
    Unavailable,
    /// The master has just started, or is cut off.
    #[default]
    Unknown,
}

/// The status of a group, as seen by a master.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    /// The verdict. `fault_tolerance` gives the reasons.
    pub state: GroupState,
    /// What an operator must decide before the group can recover, one line each.
    pub advice: Vec<String>,
    /// The group ID.
    pub group: u32,
    /// The indices of the members.
    pub members: Vec<u32>,
    /// The number of hash slots that the group owns, which hold its part of database 0.
    pub slots: u16,
    /// The number of other databases that it owns, including empty ones.
    pub databases: u8,
    /// The number of keys, as reported by the leader or else by the most up-to-date member that is alive.
    pub keys: Option<u64>,
    /// The total size of keys and values in bytes, from the same report as `keys`.
    pub bytes: Option<u64>,
    /// The leader's index, if known.
    pub leader: Option<u32>,
    /// The voters in the latest reported configuration, sorted.
    pub voters: Vec<u32>,
    /// The learners in the latest reported configuration, sorted.
    pub learners: Vec<u32>,
    /// The group's incarnation.
    pub incarnation: u64,
    /// The failures that the group can survive, or the reason for its `state`, such as
    /// `tolerates 1 failure among 3 voters` or `no quorum`.
    pub fault_tolerance: String,
    /// The zones and hosts that hold a majority of the group's voters, or as many as would leave it without one now,
    /// such as `zone a` or `host alpha`.
    #[serde(default)]
    pub critical_domains: Vec<String>,
    /// The name with which servers join the group.
    #[serde(default)]
    pub name: Option<String>,
    /// Whether the group is migrating its slots away in order to be dissolved.
    pub draining: bool,
    /// Why the group lacks its share or a database that is pinned to it, or why its drain is stuck.
    pub obstacles: Vec<Obstacle>,
    /// The ID of the group's active migration.
    #[serde(default)]
    pub migration: Option<u64>,
    /// The state of its continuous backup, from the same report as `keys`.
    #[serde(default)]
    pub archive: Option<ArchiveStatus>,
}

impl GroupStatus {
    /// Returns whether the group serves any database, or a part of one.
    pub fn has_slots(&self) -> bool {
        self.slots > 0 || self.databases > 0
    }
}

/// The response to `GET /master`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterStatus {
    /// The cluster ID.
    pub cluster: String,
    /// The topology's epoch.
    pub epoch: u64,
    /// The state of this master's store.
    pub state: NodeState,
    /// This master's address (`host:port`).
    pub address: String,
    /// The path of this master's data directory.
    pub data: String,
    /// This master's catstore version.
    pub software_version: String,
    /// The workers, sorted by index.
    pub workers: Vec<WorkerStatus>,
    /// The groups, sorted by ID.
    pub groups: Vec<GroupStatus>,
    /// Database 0, and the databases that have data, requests, settings or tokens, sorted by number.
    #[serde(default)]
    pub databases: Vec<DatabaseStatus>,
    /// A `CROSSSLOT` error that a client of this master or of a worker has received within about ten seconds.
    #[serde(default)]
    pub cross_slot_error: Option<String>,
    /// Slot ranges and their owners.
    pub slots: SlotTable,
    /// The index of this master, once it is known.
    pub index: Option<u32>,
    /// This master's Raft role, or `None` unless it is open.
    pub role: Option<RaftRole>,
    /// The voting masters in this master's configuration (the incoming voters, if it is joint).
    pub voters: Vec<u32>,
    /// The outgoing voters of a joint configuration.
    pub outgoing_voters: Vec<u32>,
    /// The masters that have not been removed, sorted by index.
    pub masters: Vec<MasterStatusEntry>,
    /// The master leader's index, if known.
    pub leader: Option<u32>,
    /// Migrations in progress, sorted by ID.
    pub migrations: Vec<MigrationStatus>,
    /// Whether this master started so recently that a running worker may not have sent it a heartbeat yet.
    #[serde(default)]
    pub warming_up: bool,
    /// Whether the cluster is new, and accepts no requests until the servers that created it vote.
    #[serde(default)]
    pub forming: bool,
    /// See [`ClusterView::cluster_version`](super::ClusterView::cluster_version).
    #[serde(default)]
    pub cluster_version: u32,
    /// See [`ClusterView::awaits_restore`](super::ClusterView::awaits_restore).
    #[serde(default)]
    pub awaits_restore: bool,
    /// The zones and hosts whose loss would leave the masters without a quorum.
    #[serde(default)]
    pub critical_domains: Vec<String>,
}

/// The status of one master, as reported by any master.
///
/// `catstore status` fills in `state`, `role` and `software_version` by querying the master directly.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterStatusEntry {
    /// The master's index.
    pub index: u32,
    /// The master's address (`host:port`).
    pub address: String,
    /// See [`NodeEntry::newest_version`].
    #[serde(default)]
    pub newest_version: u32,
    /// The path of the master's data directory.
    pub data: String,
    /// The master's zone and host.
    #[serde(flatten)]
    pub location: Location,
    /// Whether the master is the leader.
    pub leader: bool,
    /// Whether the master has responded recently, or `None` if unknown. Only the leader is in contact with
    /// all masters.
    pub alive: Option<bool>,
    /// Whether the master applies what its leader sends, or `None` if unknown.
    pub keeps_up: Option<bool>,
    /// Whether the master is part of a `catstore server`.
    pub server: bool,
    /// Whether the master has been down for too long to vote.
    pub dead: bool,
    /// The command that restarts the master, if it is or may be down.
    pub restart_command: Option<String>,
    /// The state of the master's store.
    pub state: Option<NodeState>,
    /// `None` unless the master is open.
    pub role: Option<RaftRole>,
    /// The master's catstore version.
    pub software_version: Option<String>,
}

/// A registered worker or master.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeEntry {
    /// The UUID of the node's data directory.
    pub uuid: String,
    /// The group of a worker; 0 for a master.
    pub group: u32,
    /// The node's address (`host:port`). In a copy of a cluster, it is empty until the node has started there.
    pub address: String,
    /// The path of the node's data directory.
    pub data: String,
    /// The start count from the node's last registration.
    pub start_count: u64,
    /// The run ID from the node's last registration.
    pub run_id: u64,
    /// The reason the node was permanently removed.
    pub removal_reason: Option<RemovalReason>,
    /// Whether the node has been down for too long to vote.
    pub dead: bool,
    /// The node's zone and host.
    #[serde(flatten)]
    pub location: Location,
    /// Whether the node is part of a `catstore server`.
    pub server: bool,
    /// The port on which a worker answers Sentinel commands.
    pub sentinel_port: Option<u16>,
    /// The port to which Sentinel sends the worker's clients.
    pub sentinel_data_port: Option<u16>,
    /// The port on which the worker is a node of a Redis Cluster.
    pub cluster_port: Option<u16>,
    /// Whether the masters chose the worker's group, and may therefore move the worker to another one.
    pub movable: bool,
    /// Whether the worker will move to another group, because a worker in a better location has joined its group.
    pub displaced: bool,
    /// Why the worker takes no part in its group.
    pub quarantine: Option<Quarantine>,
    /// The newest [cluster version](super::ClusterView::cluster_version) that the node supports.
    pub newest_version: u32,
    /// The version that its data directory is marked with.
    pub format: u32,
}
