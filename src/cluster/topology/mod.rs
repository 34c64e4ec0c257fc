//! The topology: what the masters agree on. A pure machine: commands in, replies out.
//!
//! Workers and masters register (`register.rs`), lost workers are replaced or a member is promoted (`promote.rs`), slots
//! move and groups leave (`migrations.rs`), and workers give it back to masters that have lost it (`recover.rs`). What a
//! command needs to know beside the topology, such as who is alive, travels in the command
//! ([`Heard`]), so that every master applies it alike. Every worker keeps the newest topology that it was told.
//!
//! Invariants ([`Topology::check`]): an index is given once; a worker that is removed stays so; each group keeps at
//! least one member, or is dissolved and owns nothing; an incarnation only grows; once a slot has an owner it has one for
//! ever; a group is in one unfinished migration at most. A refusal changes nothing. Left out: who votes and leads, which is
//! decided by each group ([`super::membership`]) and known from heartbeats.

mod migrate;
#[cfg(test)]
mod migrations_tests;
mod promote;
mod recover;
mod register;
#[cfg(test)]
mod tests;

pub use promote::GroupHealth;
pub use recover::{RecoveredTopology, recover};

use super::slot_migration::{MigrationTask, SlotSet};
use super::slots::{SLOT_COUNT, SlotRange, SlotTable};
use super::view::{ClusterView, GroupView, MemberView, RegisterRequest};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Why a worker was removed that somebody let go: it ends in peace.
pub const REMOVAL_REASON_DRAINED: &str = "it left its group";

/// What nodes are called in messages.
const WORKER: &str = "worker";
const MASTER: &str = "master";

/// A registered worker or master.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeEntry {
    /// The uuid of its data folder.
    pub uuid: String,
    /// The group of a worker; 0 for a master.
    pub group: u32,
    /// Where it serves: `host:port`.
    pub address: String,
    /// Its data folder.
    pub data: String,
    /// The start counter of its last registration.
    pub start_count: u64,
    /// The random number of the run that registered last.
    pub run_id: u64,
    /// Why it was removed for good: a phrase after `worker 0 was removed: `.
    pub removal_reason: Option<String>,
    /// True once it has been dead for too long to vote.
    pub dead: bool,
}

/// What is known of a group beside its members. A group without an entry is as its founder made it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupEntry {
    /// Starts at 1, raised when the group is revived without its majority.
    pub incarnation: u64,
    /// The member whose copy this incarnation began with.
    pub promoted: Option<u32>,
    /// The worker that founded this incarnation with an empty folder; none: the group's first founder.
    pub bootstrap_worker: Option<u32>,
    /// True if its slots are to go to other groups, and then its members.
    pub draining: bool,
    /// True once its last member has left: it never comes back.
    pub dissolved: bool,
}

impl Default for GroupEntry {
    fn default() -> Self {
        GroupEntry {
            incarnation: 1,
            promoted: None,
            bootstrap_worker: None,
            draining: false,
            dissolved: false,
        }
    }
}

/// What the person who runs the cluster chose for all of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// A new worker that names no group joins the first one that has fewer members; at least 1.
    pub replicas: u32,
    /// A node that was not heard of for so many milliseconds is unfit to vote.
    pub dead_after_ms: u64,
    /// True if slots move by themselves until every group has its share.
    pub rebalance: bool,
    /// Bytes a second that the copy of a migration may take; none: half of the time that it could.
    pub move_rate: Option<u64>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings { replicas: 1, dead_after_ms: 600_000, rebalance: true, move_rate: None }
    }
}

/// A rebalance that somebody asked for; over once nothing is left to move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalanceOptions {
    /// True if slots may go to groups with fewer voters.
    pub accept_fewer_copies: bool,
}

/// A change of the topology. `alive` holds the index of every worker (or master) that the proposing master has heard
/// of in the last seconds, so that apply stays deterministic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopologyCommand {
    /// A worker starts.
    RegisterWorker {
        /// The worker's own facts.
        request: RegisterRequest,
        /// Workers that are alive now.
        alive: Vec<u32>,
        /// What was heard of the group of the worker that it replaces, if it replaces one.
        #[serde(default)]
        health: GroupHealth,
    },
    /// A worker has been dead for so long that it should not vote, or is back. One that is closed is not dead: it
    /// still sends heartbeats, and the leading master that proposes this goes by them.
    SetWorkerDead {
        /// The worker.
        index: u32,
        /// True: unfit. False: fit again.
        dead: bool,
    },
    /// Revives the group of a worker from that worker's copy, without the majority.
    Promote {
        /// The worker.
        index: u32,
        /// What was heard of its group.
        health: GroupHealth,
    },
    /// A master starts.
    RegisterMaster {
        /// The master's own facts.
        request: RegisterRequest,
        /// Masters that are alive now.
        alive: Vec<u32>,
    },
    /// As [`TopologyCommand::Dead`], of a master.
    SetMasterDead {
        /// The master.
        index: u32,
        /// True: unfit. False: fit again.
        dead: bool,
    },
    /// Other settings.
    UpdateSettings(Settings),
    /// Orders a migration of slots.
    StartMigration {
        /// The group that owns them.
        from: u32,
        /// The group that is to own them.
        to: u32,
        /// The slots.
        slots: SlotSet,
    },
    /// The target of a migration owns the slots.
    MigrationSwitched {
        /// The migration.
        id: u64,
    },
    /// A migration is over.
    MigrationDone {
        /// The migration.
        id: u64,
        /// True if the slots stayed where they were.
        aborted: bool,
    },
    /// Calls a migration off, as long as its target does not own the slots.
    CancelMigration {
        /// The migration.
        id: u64,
    },
    /// The slots of a group are to go to others, and then its members.
    DrainGroup {
        /// The group.
        group: u32,
        /// True: no, they stay.
        undo: bool,
    },
    /// A worker leaves its group for good, without another in its place. The last one dissolves the group.
    DrainMember {
        /// The worker.
        index: u32,
    },
    /// Asks for a rebalance, also if it is not done by itself; none: it is over.
    Rebalance(Option<RebalanceOptions>),
}

/// The topology's reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopologyReply {
    /// A worker or a master is registered.
    Registered {
        /// Its index; masters and workers are counted apart.
        index: u32,
        /// The group of a worker; 0 for a master.
        group: u32,
        /// A remark for the person at the terminal.
        note: Option<String>,
        /// The slots that a new founder starts with; none for a worker that joins.
        slots: Vec<SlotRange>,
        /// True: it founds `group`. False: it joins `group` and copies what the others hold.
        bootstrap: bool,
        /// The incarnation of the group, or of the masters.
        incarnation: u64,
    },
    /// A worker's group is revived from its copy.
    Promoted {
        /// The group.
        group: u32,
        /// Its new incarnation.
        incarnation: u64,
        /// Every former member, removed for good.
        removed: Vec<u32>,
    },
    /// Refused: nothing changed.
    Rejected {
        /// Why.
        detail: String,
        /// What to do.
        hint: Option<String>,
    },
    /// A migration is ordered.
    MigrationStarted {
        /// Its number.
        id: u64,
    },
    /// Done.
    Done,
}

/// What the masters agree on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Topology {
    /// The id of the cluster, 32 hexadecimal digits.
    pub cluster: String,
    /// The masters' incarnation: raised by recovery of the masters; fences what came before.
    pub incarnation: u64,
    /// Raised by every change.
    pub epoch: u64,
    /// Addresses of the masters, those of `master_nodes` once the first of them has registered.
    pub masters: Vec<String>,
    /// The workers by index.
    pub workers: BTreeMap<u32, NodeEntry>,
    /// Who owns which slot.
    pub slots: SlotTable,
    /// The index that the next worker gets.
    pub next_worker_index: u32,
    /// Groups that are not as their first founder made them.
    pub groups: BTreeMap<u32, GroupEntry>,
    /// The masters by index.
    pub master_nodes: BTreeMap<u32, NodeEntry>,
    /// The index that the next master gets.
    pub next_master_index: u32,
    /// What was chosen for the whole cluster.
    pub settings: Settings,
    /// The moves that are not finished, by id.
    pub migrations: BTreeMap<u64, MigrationTask>,
    /// The id that the next migration gets; ids begin with 1, 0 stands for that.
    pub next_migration_id: u64,
    /// A rebalance that was asked for.
    pub requested_rebalance: Option<RebalanceOptions>,
}

impl Topology {
    /// Applies one command. A refusal changes nothing.
    pub fn apply(&mut self, command: &TopologyCommand) -> TopologyReply {
        let reply = match command {
            TopologyCommand::RegisterWorker { request, alive, health: heard } => {
                self.register_worker(request, alive, heard)
            }
            TopologyCommand::SetWorkerDead { index, dead } => self.dead(WORKER, *index, *dead),
            TopologyCommand::Promote { index, health: heard } => self.promote(*index, heard),
            TopologyCommand::RegisterMaster { request, alive } => self.register_master(request, alive),
            TopologyCommand::SetMasterDead { index, dead } => self.dead(MASTER, *index, *dead),
            TopologyCommand::UpdateSettings(settings) => self.set(*settings),
            TopologyCommand::StartMigration { from, to, slots } => self.start_migration(*from, *to, slots),
            TopologyCommand::MigrationSwitched { id } => self.migration_switched(*id),
            TopologyCommand::MigrationDone { id, aborted: withdrawn } => self.migration_done(*id, *withdrawn),
            TopologyCommand::CancelMigration { id } => self.cancel_migration(*id),
            TopologyCommand::DrainGroup { group, undo } => self.drain_group(*group, *undo),
            TopologyCommand::DrainMember { index } => self.drain_member(*index),
            TopologyCommand::Rebalance(wish) => self.rebalance(*wish),
        };
        debug_assert_eq!(self.validate(), Ok(()));
        reply.unwrap_or_else(|refusal| refusal)
    }

    /// Proves the invariants of the topology; says what is wrong otherwise.
    pub fn validate(&self) -> Result<(), String> {
        let must = |holds: bool, what: &str| if holds { Ok(()) } else { Err(what.to_owned()) };
        let is_empty = |group: u32| self.members(group).next().is_none();
        self.slots.validate()?;
        let owned = self.slots.assigned_slots().count();
        must(owned == 0 || owned == SLOT_COUNT, "slots have lost their owner")?;
        let mut owners = self.slots.ranges().iter().map(|range| range.group);
        must(!owners.any(is_empty), "slots belong to a group that has no member")?;
        let uuids: BTreeSet<&String> = self.workers.values().map(|worker| &worker.uuid).collect();
        must(uuids.len() == self.workers.len(), "two workers have the same uuid")?;
        must(self.workers.keys().all(|index| *index < self.next_worker_index), "an index was not given yet")?;
        let ends = |group: u32| is_empty(group) == self.group(group).dissolved;
        must(self.group_ids().into_iter().all(ends), "a group has no member, or is dissolved and has some")?;
        let mut busy = BTreeSet::new();
        for (id, order) in &self.migrations {
            order.slots.validate()?;
            let owner = if order.switched { order.to } else { order.from };
            must(*id == order.id && *id < self.next_migration_id, "a migration was not ordered like that")?;
            must(busy.insert(order.from) && busy.insert(order.to), "a group is in two migrations")?;
            must(
                order.slots.difference(&self.slots.slots_of(owner)).is_empty(),
                "the owner lacks slots of a migration",
            )?;
            must(!(order.switched && order.cancelled), "a migration was called off and has switched")?;
            must(!is_empty(order.from) && !is_empty(order.to), "a group in a migration has no member")?;
        }
        Ok(())
    }

    /// The indices of the members of `group` that are not removed, ascending.
    pub fn members(&self, group: u32) -> impl Iterator<Item = u32> + '_ {
        let of_group = self.workers.iter().filter(move |(_, worker)| worker.group == group);
        of_group.filter(|(_, worker)| worker.removal_reason.is_none()).map(|(index, _)| *index)
    }

    /// What is known of `group` beside its members.
    pub fn group(&self, group: u32) -> GroupEntry {
        self.groups.get(&group).cloned().unwrap_or_default()
    }

    /// What makes one topology newer than another: the masters' incarnation, then the epoch.
    pub fn version(&self) -> (u64, u64) {
        (self.incarnation.max(1), self.epoch)
    }

    /// The indices of the masters that are not removed, ascending.
    pub fn master_indices(&self) -> impl Iterator<Item = u32> + '_ {
        self.master_nodes
            .iter()
            .filter(|(_, master)| master.removal_reason.is_none())
            .map(|(index, _)| *index)
    }

    fn dead(&mut self, role: &str, index: u32, dead: bool) -> CommandResult {
        let nodes = if role == MASTER { &mut self.master_nodes } else { &mut self.workers };
        let Some(node) = nodes.get_mut(&index).filter(|node| node.removal_reason.is_none()) else {
            return reject(format!("there is no {role} {index}; see catstore status"));
        };
        self.epoch += u64::from(node.dead != dead);
        node.dead = dead;
        Ok(TopologyReply::Done)
    }

    fn set(&mut self, settings: Settings) -> CommandResult {
        if settings.replicas == 0 || settings.move_rate == Some(0) {
            return reject("a group has a member, and a migration some bytes a second; say 1 or more".into());
        }
        self.epoch += u64::from(self.settings != settings);
        self.settings = settings;
        Ok(TopologyReply::Done)
    }

    /// Removes a worker for good, unless it is removed already.
    fn remove_worker(&mut self, index: u32, why: String) {
        if let Some(worker) = self.workers.get_mut(&index) {
            worker.removal_reason.get_or_insert(why);
        }
    }

    /// The view that nodes and clients route by. Who leads and votes is known here only of a group with one member;
    /// [`ClusterView::overlay`] fills it in for the others.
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
                voter: group.leader == Some(*index),
                vote_eligible: !worker.dead,
                data: worker.data.clone(),
            };
            match worker.removal_reason.as_deref() {
                None => group.members.push(member),
                Some(REMOVAL_REASON_DRAINED) => group.drained.push(member),
                Some(_) => {}
            }
        }
        ClusterView {
            cluster: self.cluster.clone(),
            epoch: self.epoch,
            masters: self.masters.clone(),
            groups: groups.into_values().collect(),
            slots: self.slots.clone(),
            incarnation: self.incarnation,
            migrations: self.migrations.values().cloned().collect(),
            next_migration_id: self.next_migration_id.max(1),
            move_rate: self.settings.move_rate,
        }
    }

    /// A group of the view without its members.
    fn group_view(&self, group: u32) -> GroupView {
        let mut members = self.members(group);
        let GroupEntry { incarnation, promoted, draining, .. } = self.group(group);
        let leader = members.next().filter(|_| members.next().is_none());
        GroupView { incarnation, promoted, draining, ..GroupView::new(group, leader, Vec::new()) }
    }
}

/// What comes of a command; a refusal is an error, and changes nothing.
type CommandResult = Result<TopologyReply, TopologyReply>;

/// Refuses. `why` says what is wrong and, behind a semicolon, what to do.
fn reject<T>(why: String) -> Result<T, TopologyReply> {
    let (detail, hint) = why.split_once("; ").unwrap_or((&why, "see catstore status"));
    Err(TopologyReply::Rejected { detail: detail.to_owned(), hint: Some(hint.to_owned()) })
}

/// Numbers as a list for a person: `0, 1`; `none` if there are none.
pub(super) fn format_ids(numbers: impl IntoIterator<Item = u32>) -> String {
    let words: Vec<String> = numbers.into_iter().map(|number| number.to_string()).collect();
    if words.is_empty() { "none".into() } else { words.join(", ") }
}
