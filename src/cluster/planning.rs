//! Placement and migration scheduling for the master leader.
//!
//! [`next_commands`] derives topology commands from the topology and the latest heartbeats: it records
//! migrations as switched or done, starts new ones, and removes the members of drained groups. [`plan`]
//! previews the migrations without starting them.
//!
//! Both fill in a `draft` of the cluster, first with the operator's `orders`, which always apply, and then
//! with the moves that `balance` the groups. Those need an occasion: a new group, `catstore rebalance`, or a
//! disk that is 75% full.
//!
//! # Invariants
//!
//! - A move fits on every member of its target (`capacity`).
//! - A database is never split, except for database 0 if it may spread.
//! - A group gets no share while it has fewer voters than any group that owns slots, unless the operator accepts that.
//! - While the sizes stay the same, the moves come to an end.
//!
//! All functions are pure. Groups run migrations independently of the masters, so a master that was offline can
//! catch up using only the latest heartbeats.

mod balance;
mod capacity;
mod draft;
mod explain;
mod orders;

pub use capacity::{Disk, migration_floor};
pub use explain::describe_slots;

use super::reports::{latest_config_report, reported_leader};
use super::topology::round_down_to_odd;
use super::topology::{RebalanceOptions, Topology, TopologyCommand};
use crate::api::slots::database_slots;
use crate::api::{
    DatabaseSettings, MigrationPhase, MigrationProgress, MigrationStatus, MigrationTask, Obstacle, Plan,
    PlannedMigration, SlotSet, WorkerReport,
};
use crate::error::Result;
use balance::Scope;
use draft::{Draft, Goal, NEGLIGIBLE_BYTES, Refusal};
use std::collections::{BTreeMap, BTreeSet};

/// The options of a rebalance that no operator has requested.
const AUTOMATIC: RebalanceOptions = RebalanceOptions { accept_fewer_copies: false };

/// The reports of the groups, by ID.
pub type Reports = BTreeMap<u32, GroupReports>;

/// The relevant reports from a group's current incarnation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupReports {
    /// The leader's report, if the leader is alive.
    pub leader: Option<WorkerReport>,
    /// The report with the latest Raft configuration, even if its sender is now down.
    pub latest_config: Option<WorkerReport>,
    /// The disks of the members, unless they have been down for longer than the setting `dead-after`.
    pub disks: Vec<Disk>,
}

impl GroupReports {
    /// Returns the report that knows the most about the group's data.
    fn latest(&self) -> Option<&WorkerReport> {
        self.leader.as_ref().or(self.latest_config.as_ref())
    }

    fn refuses_migrations(&self) -> bool {
        self.disks.iter().any(|disk| disk.refuses_migrations)
    }
}

/// Groups worker reports by group ID. Groups without reports are omitted.
///
/// `heartbeats` yields each worker's last report since this master started, and whether the worker is alive.
pub fn collect_reports<'a>(
    topology: &Topology,
    heartbeats: impl IntoIterator<Item = (&'a WorkerReport, bool)>,
) -> Reports {
    let mut groups: BTreeMap<u32, Vec<(&WorkerReport, bool)>> = BTreeMap::new();
    for (report, alive) in heartbeats.into_iter().filter(|(report, _)| topology.is_member(report)) {
        groups.entry(report.group).or_default().push((report, alive));
    }
    let summarize = |heartbeats: Vec<(&WorkerReport, bool)>| {
        let live = || heartbeats.iter().filter(|(_, alive)| *alive).map(|(report, _)| *report);
        let leader = reported_leader(live());
        let leader = live().find(|report| Some(report.index) == leader && report.is_leader());
        let latest = latest_config_report(heartbeats.iter().map(|(report, _)| *report));
        let present =
            heartbeats.iter().filter(|(report, alive)| *alive || !topology.workers[&report.index].dead);
        let disks = present.map(|(report, _)| Disk::of(report)).collect();
        GroupReports { leader: leader.cloned(), latest_config: latest.cloned(), disks }
    };
    groups.into_iter().map(|(group, heartbeats)| (group, summarize(heartbeats))).collect()
}

fn leader(reports: &Reports, group: u32) -> Option<&WorkerReport> {
    reports.get(&group)?.leader.as_ref()
}

fn progress_of<'a>(task: &MigrationTask, reports: &'a Reports) -> Option<&'a MigrationProgress> {
    leader(reports, task.from)?.migration.as_ref().filter(|progress| progress.id == task.id)
}

fn slots_of(databases: Vec<u8>) -> SlotSet {
    SlotSet::from_spans(databases.into_iter().flat_map(|database| database_slots(database).spans().to_vec()))
}

/// Returns the commands that the master leader should propose now.
pub fn next_commands(topology: &Topology, reports: &Reports) -> Vec<TopologyCommand> {
    let mut commands = Vec::new();
    for task in topology.migrations.values() {
        if let Some(update) = migration_update(task, reports) {
            commands.push(update);
        } else if !task.switched && !task.cancelled && must_cancel(topology, reports, task) {
            commands.push(TopologyCommand::CancelMigration { id: task.id });
        }
    }
    if topology.forming.is_none() {
        commands.extend(start_commands(topology, reports));
    }
    commands.extend(
        drained_members(topology, reports)
            .map(|index| TopologyCommand::DrainMember { index, accept_fewer_copies: true }),
    );
    commands
}

/// Returns whether all servers that created the cluster have joined it, and its groups have all their voters.
/// `master_voters` is the number of masters that vote, outside a joint configuration.
pub fn has_formed(topology: &Topology, reports: &Reports, master_voters: usize) -> bool {
    let sizes = topology.group_sizes();
    let founders = topology.forming.unwrap_or_default();
    let is_complete = |(group, members): (&u32, &usize)| {
        let voters = round_down_to_odd(founders.min(*members));
        leader(reports, *group)
            .is_some_and(|leader| leader.voters.len() >= voters && leader.outgoing_voters.is_empty())
    };
    let has_worker = |address: &String| {
        topology.workers.values().any(|worker| worker.address == *address && worker.removal_reason.is_none())
    };
    let is_separate = |address: &String| {
        topology.master_nodes.values().any(|master| master.address == *address && !master.server)
    };
    // A copy has workers from the start, so their number says nothing.
    let have_joined = match topology.origin {
        Some(_) => {
            topology.masters.len() >= founders
                && topology.masters.iter().all(|master| has_worker(master) || is_separate(master))
        }
        None => sizes.values().sum::<usize>() >= founders,
    };
    have_joined && master_voters >= founders.min(3) && sizes.iter().all(is_complete)
}

/// Returns the command that records a migration's progress, if the topology is behind. If the target reports that
/// it owns the slots, this takes precedence over the source's report.
pub(super) fn migration_update(task: &MigrationTask, reports: &Reports) -> Option<TopologyCommand> {
    let id = task.id;
    let source = leader(reports, task.from);
    let received = leader(reports, task.to).is_some_and(|target| target.last_incoming_migration == Some(id));
    let progress = progress_of(task, reports);
    let aborted = match (progress, source) {
        (Some(MigrationProgress { phase: MigrationPhase::Done, aborted, .. }), _) => *aborted,
        // The source no longer reports the migration, so infer the outcome from the slots that it owns.
        (None, Some(source)) if source.last_outgoing_migration >= id => {
            task.slots.difference(&source.slots).is_empty()
        }
        _ => {
            let released = progress.is_some_and(|progress| progress.phase == MigrationPhase::Release);
            let newly_switched = (received || released) && !task.switched;
            return newly_switched.then_some(TopologyCommand::MigrationSwitched { id });
        }
    };
    Some(TopologyCommand::MigrationDone { id, aborted: aborted && !received })
}

/// Returns whether a member of the target has run short of disk space, or the migration takes a database away
/// from its pin.
fn must_cancel(topology: &Topology, reports: &Reports, task: &MigrationTask) -> bool {
    let must_stay = |(database, settings): (&u8, &DatabaseSettings)| {
        settings.pinned_to == Some(task.from) && task.slots.overlaps(&database_slots(*database))
    };
    reports.get(&task.to).is_some_and(GroupReports::refuses_migrations)
        || !topology.group(task.from).draining && topology.databases.iter().any(must_stay)
}

/// Returns the migrations to start now, and the command that begins or ends a rebalance.
fn start_commands(topology: &Topology, reports: &Reports) -> Vec<TopologyCommand> {
    let mut draft = Draft::new(topology, reports, accepts_fewer_copies(topology));
    let has_new_group = draft.targets().iter().any(|group| draft.groups[group].slots.is_empty());
    let is_requested = topology.requested_rebalance.is_some();
    let scope = if is_requested || topology.settings.rebalance && has_new_group {
        Scope::Everywhere
    } else if topology.settings.rebalance {
        Scope::OffFullDisks
    } else {
        Scope::Nowhere
    };
    draft.follow_orders();
    draft.balance(scope);

    // A group is new only until its first migration, so the topology has to remember the occasion.
    let mut commands = Vec::new();
    let mut idle: BTreeSet<u32> =
        draft.groups.keys().copied().filter(|group| is_idle(topology, reports, *group)).collect();
    let may_continue =
        idle.len() < draft.groups.len() || reports.values().any(GroupReports::refuses_migrations);
    if is_requested && draft.moves.is_empty() && !may_continue {
        commands.push(TopologyCommand::Rebalance(None));
    } else if !is_requested && scope == Scope::Everywhere && !draft.moves.is_empty() {
        commands.push(TopologyCommand::Rebalance(Some(AUTOMATIC)));
    }

    for PlannedMigration { from, to, slots, .. } in draft.moves {
        if idle.contains(&from)
            && idle.contains(&to)
            && slots.difference(&topology.slots.slots_of(from)).is_empty()
        {
            idle.remove(&from);
            idle.remove(&to);
            commands.push(TopologyCommand::StartMigration { from, to, slots });
        } else if is_drain_under_way(topology, reports, from) {
            // Slots from another group would change the drain's shares, which would then arrive in ever smaller parts.
            idle.remove(&to);
        }
    }
    commands
}

/// Returns whether `group` is draining, and does not wait for a group without a leader.
fn is_drain_under_way(topology: &Topology, reports: &Reports, group: u32) -> bool {
    let involved = topology.migration_of(group).map_or([group; 2], |task| [task.from, task.to]);
    topology.group(group).draining && involved.into_iter().all(|id| leader(reports, id).is_some())
}

fn accepts_fewer_copies(topology: &Topology) -> bool {
    topology.requested_rebalance.is_some_and(|options| options.accept_fewer_copies)
}

/// Returns whether `group` can start a migration, and has reported its sizes since the last one.
fn is_idle(topology: &Topology, reports: &Reports, group: u32) -> bool {
    let Some(leader) = leader(reports, group) else { return false };
    topology.migration_of(group).is_none()
        && leader.migration.as_ref().is_none_or(|progress| progress.phase == MigrationPhase::Done)
        && !leader.awaiting_slots
        && leader.slots == topology.slots.slots_of(group)
}

/// Returns the members of draining groups that have no slots left. The group's leader must confirm that it has no
/// slots, unless all members are dead.
fn drained_members(topology: &Topology, reports: &Reports) -> impl Iterator<Item = u32> {
    let is_empty = |group: u32| topology.slots.count(group) == 0 && topology.migration_of(group).is_none();
    let is_confirmed = |group: u32| match leader(reports, group) {
        Some(leader) => leader.slots.is_empty() && leader.has_replica(),
        None => topology.members(group).all(|index| topology.workers[&index].dead),
    };
    let drained =
        move |group: &u32| topology.group(*group).draining && is_empty(*group) && is_confirmed(*group);
    topology.group_ids().into_iter().filter(drained).flat_map(|group| topology.members(group))
}

/// Returns the unfinished migrations with the progress reported by their sources.
pub fn active_migrations(topology: &Topology, reports: &Reports) -> Vec<MigrationStatus> {
    let status = |task: &MigrationTask| MigrationStatus {
        task: task.clone(),
        subject: describe_slots(topology, reports, &task.slots),
        progress: progress_of(task, reports).cloned(),
    };
    topology.migrations.values().map(status).collect()
}

/// Previews a rebalance. If `rebalance` is `None`, only the operator's orders are planned.
pub fn plan(topology: &Topology, reports: &Reports, rebalance: Option<RebalanceOptions>) -> Plan {
    let options = rebalance.or(topology.requested_rebalance).unwrap_or(AUTOMATIC);
    let mut draft = Draft::new(topology, reports, options.accept_fewer_copies);
    draft.follow_orders();
    draft.balance(if rebalance.is_some() { Scope::Everywhere } else { Scope::Nowhere });
    let mut obstacles = draft.obstacles();
    if rebalance.is_some() {
        obstacles.extend(draft.empty_groups());
    }
    for planned in &mut draft.moves {
        planned.subject = describe_slots(topology, reports, &planned.slots);
    }
    Plan {
        migrations: draft.moves,
        running: active_migrations(topology, reports),
        obstacles,
        leaderless_groups: draft
            .groups
            .into_keys()
            .filter(|group| leader(reports, *group).is_none())
            .collect(),
        is_rebalancing: topology.requested_rebalance.is_some(),
    }
}

/// Explains, for the status, which orders are stuck and which groups lack their share.
pub fn obstacles(topology: &Topology, reports: &Reports) -> Vec<Obstacle> {
    let mut draft = Draft::new(topology, reports, accepts_fewer_copies(topology));
    draft.follow_orders();
    let mut empty = draft.targets();
    empty.retain(|group| draft.groups[group].load < NEGLIGIBLE_BYTES);
    draft.balance(Scope::Everywhere);
    let mut obstacles = draft.obstacles();
    obstacles.extend(draft.empty_groups());
    for group in empty {
        if topology.requested_rebalance.is_none() && draft.groups[&group].load >= 2 * NEGLIGIBLE_BYTES {
            let detail = format!("group {group} is empty");
            obstacles.push(Obstacle {
                group,
                detail,
                advice: vec!["give it its share: catstore rebalance".into()],
            });
        }
    }
    obstacles
}

/// Checks that `database` can be pinned or gathered as `settings` say. An election or a promotion of learners only
/// delays that.
///
/// # Errors
///
/// `Conflict` if the target is draining, or has too little disk space or too few members.
pub fn check_placement(
    topology: &Topology,
    reports: &Reports,
    database: u8,
    settings: &DatabaseSettings,
) -> Result<()> {
    let mut topology = topology.clone();
    topology.databases.insert(database, settings.clone());
    let mut draft = Draft::new(&topology, reports, accepts_fewer_copies(&topology));
    draft.follow_orders();
    let goal = Goal::Place(database);
    match draft.refusals.get(&goal).copied() {
        None | Some(Refusal::NoLeader { .. }) => Ok(()),
        Some(Refusal::Voters { target, required }) if topology.members(target).count() >= required => Ok(()),
        Some(refusal) => Err(draft.error(goal, refusal)),
    }
}

/// Checks that the other groups have room for the data of `group`, which `topology` marks as draining.
///
/// # Errors
///
/// `Conflict`, with the sizes, if they have not.
pub fn check_drain(topology: &Topology, reports: &Reports, group: u32) -> Result<()> {
    let mut draft = Draft::new(topology, reports, accepts_fewer_copies(topology));
    draft.follow_orders();
    // The new drain may also take the room that an earlier one is counting on.
    let others = draft.groups.keys().copied().filter(|other| *other != group);
    for goal in [group].into_iter().chain(others).map(Goal::Drain) {
        if let Some(refusal @ Refusal::Room { .. }) = draft.refusals.get(&goal) {
            return Err(draft.error(goal, *refusal));
        }
    }
    Ok(())
}

/// Ranks the groups for a new database: by their free bytes, less the share of their capacity that they have
/// filled, which tells groups on one volume apart. Groups that cannot receive data now are omitted.
pub fn room_by_group(topology: &Topology, reports: &Reports) -> BTreeMap<u32, u64> {
    let draft = Draft::new(topology, reports, false);
    let room = |id: u32| {
        let group = &draft.groups[&id];
        let unused = group.capacity.saturating_sub(group.load);
        (id, capacity::scale(draft.room(id).bytes.min(group.capacity), unused, group.capacity))
    };
    draft.targets().into_iter().map(room).collect()
}

#[cfg(test)]
mod tests;
