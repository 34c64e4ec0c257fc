//! The topology: the deterministic state machine that the masters replicate with Raft.
//!
//! The submodules implement node registration (`register`), the choice of a group (`placement`), replacement and forced
//! promotion (`promote`), slot migration and draining (`migrate`), copies of a cluster (`copy`), and recovery
//! after the loss of all masters (`recover`). Inputs that are not part of the topology, such as which nodes
//! are alive, are carried in the command (see [`GroupHealth`]). Every worker stores the latest topology that
//! it has received.
//!
//! # Invariants
//!
//! - A node index is never reused, and a removed worker stays removed.
//! - A group has at least one member, or it is dissolved and owns no slots.
//! - Incarnations only increase.
//! - Once assigned, a slot always has an owner.
//! - A group takes part in at most one unfinished migration.
//! - A rejected command changes nothing.
//!
//! The topology does not record voters or leaders. Each group chooses these itself (see [`super::membership`]) and
//! reports them in heartbeats.

mod copy;
mod database_commands;
mod databases;
mod delta;
mod migrate;
mod placement;
mod promote;
mod recover;
mod register;
#[cfg(test)]
mod tests;

pub use copy::Origin;
pub use database_commands::{DatabaseCommand, SavedDatabases, check_settings};
pub use databases::DatabaseToken;
pub use delta::{DeltaSource, TopologyDelta};
pub use promote::GroupHealth;
pub use recover::{RecoveredTopology, recover};

use super::messages::RegisterRequest;
use crate::api::slots::{SLOT_COUNT, SlotRange, SlotTable};
use crate::api::{
    ClusterSettings, ClusterView, DatabaseSettings, GroupView, MemberView, MigrationTask, NodeEntry,
    NodeKind, RemovalReason, SlotSet, short_name,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The name of the group that a server joins unless it names another.
pub const DEFAULT_GROUP: &str = "default";

/// A group's state, apart from its members. A group without an entry has the default state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupEntry {
    /// Starts at 1 and increases each time the group is restarted without a quorum.
    pub incarnation: u64,
    /// The member whose replica was used to start this incarnation.
    pub promoted: Option<u32>,
    /// The worker that bootstrapped this incarnation with no data, if the group was reset.
    pub bootstrap_worker: Option<u32>,
    /// Whether the group is migrating its slots away in order to be dissolved.
    pub draining: bool,
    /// Whether the last member has left. Dissolution is permanent.
    pub dissolved: bool,
    /// The name with which servers join the group.
    pub name: Option<String>,
}

impl Default for GroupEntry {
    fn default() -> Self {
        GroupEntry {
            incarnation: 1,
            promoted: None,
            bootstrap_worker: None,
            draining: false,
            dissolved: false,
            name: None,
        }
    }
}

/// Cluster-wide settings chosen by the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// The target group size, at least 1. A new worker that does not specify a group joins one that is below this
    /// size.
    pub replicas: u32,
    /// Milliseconds without contact after which a node becomes ineligible to vote.
    pub dead_after_ms: u64,
    /// Whether data moves by itself to a new group, and off a disk that is filling up.
    pub rebalance: bool,
    /// Maximum bandwidth of a migration, in bytes per second. With `None`, a migration spends at most half of
    /// its time copying.
    pub move_rate: Option<u64>,
    /// See [`ClusterView::notify_flags`].
    pub notify_flags: u16,
    /// See [`ClusterView::awaits_restore`].
    pub awaits_restore: bool,
}

impl Settings {
    /// Returns these settings with the values that `change` names.
    pub fn with(self, change: ClusterSettings) -> Settings {
        let move_rate = change.move_rate.or(self.move_rate);
        Settings {
            replicas: change.replicas.unwrap_or(self.replicas),
            dead_after_ms: change.dead_after_ms.unwrap_or(self.dead_after_ms),
            rebalance: change.rebalance.unwrap_or(self.rebalance),
            move_rate: move_rate.filter(|rate| *rate > 0),
            ..self
        }
    }

    /// Returns the settings that `catstore settings` shows.
    pub fn describe(self) -> ClusterSettings {
        ClusterSettings {
            replicas: Some(self.replicas),
            dead_after_ms: Some(self.dead_after_ms),
            rebalance: Some(self.rebalance),
            move_rate: Some(self.move_rate.unwrap_or(0)),
        }
    }
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            replicas: 1,
            dead_after_ms: 600_000,
            rebalance: true,
            move_rate: None,
            notify_flags: 0,
            awaits_restore: false,
        }
    }
}

/// The largest value of [`Settings::replicas`].
pub const MAX_REPLICAS: u32 = 7;
/// The smallest value of [`Settings::dead_after_ms`]. Detecting a failure takes several missed heartbeats.
pub const MIN_DEAD_AFTER_MS: u64 = 5000;

/// A change to the [`Settings`]. It names only what it changes, so that concurrent changes do not undo each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SettingsChange {
    /// What `catstore settings` changes.
    Operator(ClusterSettings),
    /// Sets [`Settings::notify_flags`].
    NotifyFlags(u16),
    /// Clears [`Settings::awaits_restore`].
    FinishRestore,
}

/// Options of a rebalance, which ends when nothing is left to move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalanceOptions {
    /// Allows slots to move to groups with fewer voters.
    pub accept_fewer_copies: bool,
}

/// A change to the topology. The leader of the masters evaluates it and replicates the resulting topology.
///
/// Liveness is recorded in the command, so that applying it needs no other input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopologyCommand {
    /// Registers a new or restarted worker.
    RegisterWorker {
        /// The worker's request.
        request: RegisterRequest,
        /// The workers with a recent heartbeat.
        alive: Vec<u32>,
        /// The health of the replaced worker's group, if this is a replacement.
        #[serde(default)]
        health: GroupHealth,
    },
    /// Marks a worker as dead, which makes it ineligible to vote, or as alive again. A closed worker still
    /// sends heartbeats and is therefore not dead.
    SetWorkerDead {
        /// The worker's index.
        index: u32,
        /// Whether the worker is dead.
        dead: bool,
    },
    /// Restarts a group from one worker's replica after the group has lost its quorum.
    Promote {
        /// The worker to promote.
        index: u32,
        /// The health of the worker's group.
        health: GroupHealth,
    },
    /// Registers a new or restarted master.
    RegisterMaster {
        /// The master's request.
        request: RegisterRequest,
        /// The masters that have responded recently.
        alive: Vec<u32>,
    },
    /// Like [`TopologyCommand::SetWorkerDead`], for a master.
    SetMasterDead {
        /// The master's index.
        index: u32,
        /// Whether the master is dead.
        dead: bool,
    },
    /// Changes some of the cluster settings.
    UpdateSettings(SettingsChange),
    /// Schedules a slot migration.
    StartMigration {
        /// The source group.
        from: u32,
        /// The target group.
        to: u32,
        /// The slots to migrate.
        slots: SlotSet,
    },
    /// Records that the target of a migration now owns the slots.
    MigrationSwitched {
        /// The migration ID.
        id: u64,
    },
    /// Records that a migration has finished.
    MigrationDone {
        /// The migration ID.
        id: u64,
        /// Whether the slots stayed with the source.
        aborted: bool,
    },
    /// Cancels a migration whose target does not own the slots yet.
    CancelMigration {
        /// The migration ID.
        id: u64,
    },
    /// Starts or stops draining a group.
    DrainGroup {
        /// The group ID.
        group: u32,
        /// Stops draining instead of starting.
        undo: bool,
    },
    /// Permanently removes a worker without replacing it. Removing the last member dissolves the group.
    DrainMember {
        /// The worker's index.
        index: u32,
        /// Allows the group to be left with a single voter.
        accept_fewer_copies: bool,
    },
    /// Requests a rebalance, even if automatic rebalancing is disabled. `None` marks it as finished.
    Rebalance(Option<RebalanceOptions>),
    /// Lets a new cluster serve requests.
    FinishForming,
    /// Takes the next step toward a new [version](crate::version), if the nodes allow one.
    AdvanceVersion,
    /// Changes the settings or the tokens of databases.
    Database(DatabaseCommand),
}

/// The result of applying a [`TopologyCommand`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopologyReply {
    /// A worker or master was registered.
    Registered {
        /// The node's index. Masters and workers are numbered separately.
        index: u32,
        /// The group of a worker; 0 for a master.
        group: u32,
        /// An informational message for the operator.
        note: Option<String>,
        /// The initial slots of a worker that bootstraps its group. Empty for a worker that joins one.
        slots: Vec<SlotRange>,
        /// Whether the worker bootstraps `group`. Otherwise, it joins and replicates from the existing
        /// members.
        bootstrap: bool,
        /// The incarnation of the group, or of the masters.
        incarnation: u64,
    },
    /// A worker was promoted.
    Promoted {
        /// The ID of the worker's group.
        group: u32,
        /// The group's new incarnation.
        incarnation: u64,
        /// The other members, which were permanently removed.
        removed: Vec<u32>,
    },
    /// The command was rejected, and the topology is unchanged.
    Rejected {
        /// The reason for the rejection.
        detail: String,
        /// A suggestion for resolving it.
        hint: Option<String>,
    },
    /// A registration was rejected, because the cluster has continued without the node's data directory.
    Outdated {
        /// The reason, and what to do.
        detail: String,
    },
    /// A migration was scheduled.
    MigrationStarted {
        /// The migration ID.
        id: u64,
    },
    /// The command succeeded and has no result.
    Done,
}

/// A random string that only the nodes of a cluster know. Its debug output is redacted.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(String);

impl Secret {
    /// Wraps `random`, which must be impossible to guess.
    pub fn new(random: String) -> Secret {
        Secret(random)
    }

    /// Returns the bytes of the secret, for use in key derivation.
    pub fn expose(&self) -> &[u8] {
        self.0.as_bytes()
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Secret(..)")
    }
}

/// The cluster metadata that the masters replicate. It contains a secret, so clients receive only a
/// [`Topology::view`] of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Topology {
    /// The cluster ID: 32 hexadecimal digits.
    pub cluster: String,
    /// The secret used to authenticate watch cursors. It is created with the cluster and never changes.
    #[serde(skip_serializing_if = "Secret::is_empty")]
    pub secret: Secret,
    /// The masters' incarnation. Master recovery increases it to fence the previous masters.
    pub incarnation: u64,
    /// Increases with every change.
    pub epoch: u64,
    /// The masters' addresses. Derived from `master_nodes` once the first master has registered.
    pub masters: Vec<String>,
    /// The workers by index.
    pub workers: BTreeMap<u32, NodeEntry>,
    /// The owner of each slot.
    pub slots: SlotTable,
    /// The index that the next new worker will receive.
    pub next_worker_index: u32,
    /// Group state by ID. Groups in the default state may have no entry.
    pub groups: BTreeMap<u32, GroupEntry>,
    /// The masters by index.
    pub master_nodes: BTreeMap<u32, NodeEntry>,
    /// The index that the next new master will receive.
    pub next_master_index: u32,
    /// The cluster-wide settings.
    pub settings: Settings,
    /// The settings of the databases, by number.
    pub databases: BTreeMap<u8, DatabaseSettings>,
    /// The tokens of the databases. They never enter the view.
    pub tokens: Vec<DatabaseToken>,
    /// Unfinished migrations by ID.
    pub migrations: BTreeMap<u64, MigrationTask>,
    /// The ID that the next migration will receive. IDs start at 1; 0 is treated as 1.
    pub next_migration_id: u64,
    /// The rebalance that an operator or a new group has started, while it is in progress.
    pub requested_rebalance: Option<RebalanceOptions>,
    /// The number of servers that created the cluster, until they vote. Until then, the cluster serves no requests, so
    /// that no acknowledged write depends on a single disk.
    pub forming: Option<usize>,
    /// Set if the cluster was started from the data directories of another one.
    pub origin: Option<Origin>,
    /// The [version](crate::version) that the nodes write. It is 0 until the first has registered, and never decreases.
    pub cluster_version: u32,
    /// The version that the nodes mark their data directories with, because all have supported it. It never decreases.
    pub supported_version: u32,
}

impl Topology {
    /// Applies a command. A rejected command leaves the topology unchanged.
    pub fn apply(&mut self, command: &TopologyCommand) -> TopologyReply {
        let before = cfg!(expensive_checks).then(|| self.clone());
        let reply = match command {
            TopologyCommand::RegisterWorker { request, alive, health } => {
                self.register_worker(request, alive, health)
            }
            TopologyCommand::SetWorkerDead { index, dead } => self.set_dead(NodeKind::Worker, *index, *dead),
            TopologyCommand::Promote { index, health } => self.promote(*index, health),
            TopologyCommand::RegisterMaster { request, alive } => self.register_master(request, alive),
            TopologyCommand::SetMasterDead { index, dead } => self.set_dead(NodeKind::Master, *index, *dead),
            TopologyCommand::UpdateSettings(change) => self.update_settings(*change),
            TopologyCommand::StartMigration { from, to, slots } => self.start_migration(*from, *to, slots),
            TopologyCommand::MigrationSwitched { id } => self.migration_switched(*id),
            TopologyCommand::MigrationDone { id, aborted } => self.migration_done(*id, *aborted),
            TopologyCommand::CancelMigration { id } => self.cancel_migration(*id),
            TopologyCommand::DrainGroup { group, undo } => self.drain_group(*group, *undo),
            TopologyCommand::DrainMember { index, accept_fewer_copies } => {
                self.drain_member(*index, *accept_fewer_copies)
            }
            TopologyCommand::Rebalance(options) => self.rebalance(*options),
            TopologyCommand::Database(command) => self.change_database(command),
            TopologyCommand::FinishForming => {
                if self.forming.is_some() {
                    self.forming = None;
                    self.epoch += 1;
                }
                Ok(TopologyReply::Done)
            }
            TopologyCommand::AdvanceVersion => {
                self.advance_version();
                Ok(TopologyReply::Done)
            }
        };
        if reply.is_ok() && self.cluster_version == 0 && self.lowest(|node| node.format) > 0 {
            self.cluster_version = self.lowest(|node| node.format);
            self.supported_version = self.cluster_version;
            self.epoch += 1;
        }
        // Not in a release build: the command would be sent again, and stop one master after another.
        if let Some(before) = before {
            assert_eq!(self.validate(), Ok(()));
            assert!(reply.is_ok() || *self == before, "a rejected command has changed the topology");
            self.assert_follows(&before);
        }
        reply.unwrap_or_else(|rejection| rejection)
    }

    /// Returns whether [`TopologyCommand::AdvanceVersion`] would change anything.
    pub fn can_advance_version(&self) -> bool {
        self.forming.is_none()
            && (self.lowest(|node| node.newest_version) > self.supported_version
                || self.lowest(|node| node.format) > self.cluster_version)
    }

    fn advance_version(&mut self) {
        if self.can_advance_version() {
            self.supported_version = self.supported_version.max(self.lowest(|node| node.newest_version));
            self.cluster_version = self.cluster_version.max(self.lowest(|node| node.format));
            self.epoch += 1;
        }
    }

    /// Returns the lowest `version` of the nodes that have not been removed, whether they are running or not.
    fn lowest(&self, version: impl Fn(&NodeEntry) -> u32) -> u32 {
        let nodes = self.workers.values().chain(self.master_nodes.values());
        nodes.filter(|node| node.removal_reason.is_none()).map(version).min().unwrap_or(0)
    }

    /// Asserts the invariants that relate a topology to the one before it.
    fn assert_follows(&self, before: &Topology) {
        assert!(
            self.cluster == before.cluster && self.secret == before.secret,
            "the cluster has changed its identity"
        );
        assert!(self.version() >= before.version(), "the version goes back");
        assert!(
            self.version() > before.version() || self.view() == before.view(),
            "the routes change within an epoch"
        );
        assert!(
            before.slots.ranges().is_empty() || !self.slots.ranges().is_empty(),
            "the slots have lost their owners"
        );
        for (nodes, old_nodes) in
            [(&self.workers, &before.workers), (&self.master_nodes, &before.master_nodes)]
        {
            for (index, old) in old_nodes {
                let node = nodes.get(index).filter(|node| node.uuid == old.uuid);
                assert!(node.is_some(), "node {index} is forgotten, or its index is reused");
                let is_removed = node.is_some_and(|node| node.removal_reason.is_some());
                assert!(is_removed || old.removal_reason.is_none(), "node {index} returns after its removal");
            }
        }
        for (number, old) in &before.databases {
            let revision = self.settings_of(*number).policy.revision;
            assert!(revision >= old.policy.revision, "the revision of database {number} goes back");
        }
        for (id, old) in &before.groups {
            let group = self.group(*id);
            assert!(group.incarnation >= old.incarnation, "the incarnation of group {id} goes back");
            assert!(group.dissolved || !old.dissolved, "group {id} returns after it was dissolved");
        }
    }

    /// Checks the structural invariants of the topology.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violated invariant.
    pub fn validate(&self) -> Result<(), String> {
        let ensure =
            |condition: bool, violation: &str| if condition { Ok(()) } else { Err(violation.to_owned()) };
        let sizes = self.group_sizes();
        let is_empty = |group: u32| !sizes.contains_key(&group);
        self.slots.validate()?;
        let owned = self.slots.assigned_slots().count();
        ensure(owned == 0 || owned == SLOT_COUNT, "some slots have no owner")?;
        let mut owners = self.slots.ranges().iter().map(|range| range.group);
        ensure(!owners.any(is_empty), "a group without members owns slots")?;
        let uuids: BTreeSet<&String> = self.workers.values().map(|worker| &worker.uuid).collect();
        ensure(uuids.len() == self.workers.len(), "two workers have the same UUID")?;
        ensure(
            self.workers.keys().all(|index| *index < self.next_worker_index),
            "a worker has an unallocated index",
        )?;
        let dissolved_iff_empty = |group: u32| is_empty(group) == self.group(group).dissolved;
        ensure(
            self.group_ids().into_iter().all(dissolved_iff_empty),
            "an empty group is not dissolved, or a dissolved group has members",
        )?;
        let mut busy = BTreeSet::new();
        for (id, task) in &self.migrations {
            task.slots.validate()?;
            let owner = if task.switched { task.to } else { task.from };
            ensure(*id == task.id && *id < self.next_migration_id, "a migration has an invalid ID")?;
            ensure(busy.insert(task.from) && busy.insert(task.to), "a group is in two migrations")?;
            ensure(
                task.slots.difference(&self.slots.slots_of(owner)).is_empty(),
                "a migration's slots have an unexpected owner",
            )?;
            ensure(!(task.switched && task.cancelled), "a migration is both cancelled and switched")?;
            ensure(!is_empty(task.from) && !is_empty(task.to), "a migrating group has no members")?;
        }
        Ok(())
    }

    /// Returns the indices of the current members of `group`, in ascending order.
    pub fn members(&self, group: u32) -> impl Iterator<Item = u32> + '_ {
        let in_group = self.workers.iter().filter(move |(_, worker)| worker.group == group);
        in_group.filter(|(_, worker)| worker.removal_reason.is_none()).map(|(index, _)| *index)
    }

    /// Returns the number of members in each non-empty group. This is cheaper than calling [`Topology::members`]
    /// for every group, because each such call scans all workers.
    pub fn group_sizes(&self) -> BTreeMap<u32, usize> {
        let mut sizes = BTreeMap::new();
        for worker in self.workers.values().filter(|worker| worker.removal_reason.is_none()) {
            *sizes.entry(worker.group).or_default() += 1;
        }
        sizes
    }

    /// Returns the state of `group`, or the default if it has no entry.
    pub fn group(&self, group: u32) -> GroupEntry {
        self.groups.get(&group).cloned().unwrap_or_default()
    }

    /// Returns `(incarnation, epoch)`. The topology with the greater version is newer.
    pub fn version(&self) -> (u64, u64) {
        (self.incarnation.max(1), self.epoch)
    }

    /// Returns the indices of the masters that have not been removed, in ascending order.
    pub fn master_indices(&self) -> impl Iterator<Item = u32> + '_ {
        self.master_nodes
            .iter()
            .filter(|(_, master)| master.removal_reason.is_none())
            .map(|(index, _)| *index)
    }

    /// Returns the name of the server that worker `index` is part of.
    pub fn server_name(&self, index: u32) -> Option<String> {
        let worker = self.workers.get(&index).filter(|worker| worker.server && !worker.address.is_empty())?;
        let current = self.workers.values().filter(|other| other.removal_reason.is_none());
        Some(short_name(&worker.address, current.map(|other| other.address.as_str())).to_owned())
    }

    /// Returns how messages refer to worker `index`, such as `alpha` or `worker 1`.
    pub fn label(&self, index: u32) -> String {
        self.server_name(index).unwrap_or_else(|| format!("worker {index}"))
    }

    /// Returns how commands refer to the workers `indices`, such as `alpha, beta` or `0, 1`.
    pub fn arguments(&self, indices: impl IntoIterator<Item = u32>) -> String {
        let argument = |index| self.server_name(index).unwrap_or_else(|| index.to_string());
        let arguments: Vec<String> = indices.into_iter().map(argument).collect();
        if arguments.is_empty() { "none".into() } else { arguments.join(", ") }
    }

    fn set_dead(&mut self, role: NodeKind, index: u32, dead: bool) -> CommandResult {
        let nodes = if role == NodeKind::Master { &mut self.master_nodes } else { &mut self.workers };
        let Some(node) = nodes.get_mut(&index).filter(|node| node.removal_reason.is_none()) else {
            return reject(format!("there is no {role} {index}"), SEE_STATUS);
        };
        if node.dead != dead {
            node.dead = dead;
            self.epoch += 1;
        }
        Ok(TopologyReply::Done)
    }

    fn update_settings(&mut self, change: SettingsChange) -> CommandResult {
        let settings = match change {
            SettingsChange::Operator(change) => {
                if change.replicas.is_some_and(|replicas| !(1..=MAX_REPLICAS).contains(&replicas)) {
                    return reject(
                        "`replicas` is out of range",
                        format!("use a value from 1 to {MAX_REPLICAS}"),
                    );
                }
                if change.dead_after_ms.is_some_and(|millis| millis < MIN_DEAD_AFTER_MS) {
                    return reject(
                        "`dead_after_ms` is too short",
                        format!("use at least {MIN_DEAD_AFTER_MS}"),
                    );
                }
                self.settings.with(change)
            }
            SettingsChange::NotifyFlags(notify_flags) => Settings { notify_flags, ..self.settings },
            SettingsChange::FinishRestore => Settings { awaits_restore: false, ..self.settings },
        };
        if self.settings != settings {
            self.settings = settings;
            self.epoch += 1;
        }
        Ok(TopologyReply::Done)
    }

    /// Permanently removes a worker. A worker that was already removed keeps its original reason.
    fn remove_worker(&mut self, index: u32, reason: RemovalReason) {
        if let Some(worker) = self.workers.get_mut(&index) {
            worker.removal_reason.get_or_insert(reason);
        }
    }

    /// Removes the master of a server whose worker has left for good, unless it is the last master.
    fn remove_master_of(&mut self, worker: u32) {
        let Some(worker) = self.workers.get(&worker).filter(|worker| worker.server) else { return };
        if self
            .workers
            .values()
            .any(|other| other.address == worker.address && other.removal_reason.is_none())
        {
            return;
        }
        if self.master_indices().count() <= 1 {
            return;
        }
        let is_its_master = |index: &u32| self.master_nodes[index].address == worker.address;
        let half = self.master_indices().find(is_its_master);
        if let Some(master) = half.and_then(|index| self.master_nodes.get_mut(&index)) {
            master.removal_reason = Some(RemovalReason::ServerLeft);
            self.epoch += 1;
            self.update_master_addresses();
        }
    }

    fn update_master_addresses(&mut self) {
        self.masters = self.master_indices().map(|index| self.master_nodes[&index].address.clone()).collect();
    }

    /// Builds the routing view. Leaders and voters are set only for single-member groups; use
    /// [`super::reports::apply_reports`] to fill in the others.
    pub fn view(&self) -> ClusterView {
        let mut groups: BTreeMap<u32, GroupView> = BTreeMap::new();
        for (index, worker) in &self.workers {
            let group = groups.entry(worker.group).or_insert_with(|| self.group_view(worker.group));
            if worker.removal_reason.is_some() {
                group.removed.push(*index);
            }
            let member = MemberView {
                index: *index,
                address: worker.address.clone(),
                voter: false,
                alive: None,
                vote_eligible: !worker.dead && worker.quarantine.is_none(),
                data: worker.data.clone(),
                location: worker.location.clone(),
                sentinel_port: worker.sentinel_port,
                sentinel_data_port: worker.sentinel_data_port,
                cluster_port: worker.cluster_port,
                server: worker.server,
            };
            match worker.removal_reason {
                None => group.members.push(member),
                Some(RemovalReason::Drained) => group.drained.push(member),
                Some(_) => {}
            }
        }
        for group in groups.values_mut() {
            if let [only] = group.members.as_mut_slice() {
                group.leader = Some(only.index);
                only.voter = true;
            }
        }
        ClusterView {
            cluster: self.cluster.clone(),
            epoch: self.epoch,
            masters: self.masters.clone(),
            groups: groups.into_values().collect(),
            slots: self.slots.clone(),
            databases: self.databases.clone(),
            incarnation: self.incarnation,
            migrations: self.migrations.values().cloned().collect(),
            next_migration_id: self.next_migration_id.max(1),
            move_rate: self.settings.move_rate,
            notify_flags: self.settings.notify_flags,
            awaits_restore: self.settings.awaits_restore,
            token_database: None,
            forming: self.forming.is_some(),
            cluster_version: self.cluster_version,
            supported_version: self.supported_version,
        }
    }

    /// Builds the view of a group, leaving its member lists empty.
    fn group_view(&self, group: u32) -> GroupView {
        let GroupEntry { incarnation, promoted, draining, .. } = self.group(group);
        GroupView { incarnation, promoted, draining, ..GroupView::new(group, None, Vec::new()) }
    }
}

/// The outcome of a command. The error is [`TopologyReply::Rejected`] or [`TopologyReply::Outdated`].
type CommandResult = Result<TopologyReply, TopologyReply>;

/// The hint of a rejection for which there is no better advice.
const SEE_STATUS: &str = "see `catstore status`";

fn reject<T>(detail: impl Into<String>, hint: impl Into<String>) -> Result<T, TopologyReply> {
    Err(TopologyReply::Rejected { detail: detail.into(), hint: Some(hint.into()) })
}

/// Returns the largest odd number that does not exceed `number`, or 0 for 0.
pub(super) fn round_down_to_odd(number: usize) -> usize {
    number.saturating_sub(usize::from(number.is_multiple_of(2)))
}

/// Formats IDs for messages: `0, 1`, or `none` for an empty list.
pub(super) fn format_ids(ids: impl IntoIterator<Item = u32>) -> String {
    let ids: Vec<String> = ids.into_iter().map(|id| id.to_string()).collect();
    if ids.is_empty() { "none".into() } else { ids.join(", ") }
}
