//! Slot placement and migration scheduling for the master leader.
//!
//! [`next_commands`] derives topology commands from the topology and the latest heartbeats: it records
//! migrations as switched or done, starts new ones, and removes the members of drained groups. [`plan`]
//! previews the migrations without starting them.
//!
//! Each group gets an equal share of the slots, to within one slot, and only surplus slots move. By default,
//! a group receives no slots while it has fewer voters than any group that owns slots, because the moved slots
//! would have fewer replicas. Such a group keeps the slots that it has, up to an equal share, and waits for more
//! members.
//!
//! All functions are pure. Groups run migrations independently of the masters, so a master that was offline can
//! catch up using only the latest heartbeats.

use super::reports::{latest_config_report, reported_leader};
use super::topology::round_down_to_odd;
use super::topology::{RebalanceOptions, Topology, TopologyCommand};
use crate::api::slots::SlotTable;
use crate::api::{
    MigrationPhase, MigrationProgress, MigrationStatus, MigrationTask, Plan, PlannedMigration, SlotSet,
    SlotSpan, WorkerReport,
};
use std::collections::{BTreeMap, BTreeSet};

/// The state of a group, as passed to [`balance_slots`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The group ID.
    pub group: u32,
    /// The number of voters. If it is unknown, the group keeps its current slots.
    pub voters: Option<usize>,
    /// The number of members.
    pub members: usize,
    /// Whether the group has a leader that can send or receive slots now.
    pub ready: bool,
    /// Whether the group has an active migration. A busy group is still assigned a share of the slots, but cannot
    /// start another migration.
    pub busy: bool,
    /// Whether the group must give up all of its slots.
    pub draining: bool,
}

/// Computes each group's target slot count and the migrations that can start now.
///
/// The algorithm is greedy: it repeatedly moves one slot from the group with the most slots to the eligible
/// group with the fewest. Slots of groups that are not in `candidates` stay in place.
pub fn balance_slots(table: &SlotTable, candidates: &[Candidate], accept_fewer_copies: bool) -> Plan {
    // A group that is down still gets a share, so that an outage does not move slots back and forth. The exception
    // is during a drain, when such groups are skipped so that they do not block it.
    let any_draining = candidates.iter().any(|candidate| candidate.draining);
    let participates = |candidate: &&Candidate| {
        candidate.voters.is_some()
            && (candidate.ready || candidate.busy || candidate.draining || !any_draining)
    };
    let participants: Vec<&Candidate> = candidates.iter().filter(participates).collect();
    let counts = table.counts();
    let owners =
        participants.iter().filter(|candidate| counts.contains_key(&candidate.group) && !accept_fewer_copies);
    let required_voters = owners.filter_map(|candidate| candidate.voters).max().unwrap_or_default();
    let can_receive =
        |candidate: &Candidate| !candidate.draining && candidate.voters >= Some(required_voters);
    let owned = |candidate: &Candidate| counts.get(&candidate.group).copied().unwrap_or_default();
    let mut shares: BTreeMap<u32, u16> =
        candidates.iter().map(|candidate| (candidate.group, owned(candidate))).collect();
    // `sources` and `targets` identify each participant by its index in `participants`, which also breaks ties.
    let source_rank =
        |position: usize, share: u16| (participants[position].draining && share > 0, share, position);
    let mut sources = BTreeSet::new();
    let mut targets = BTreeSet::new();
    for (position, candidate) in participants.iter().enumerate() {
        sources.insert(source_rank(position, owned(candidate)));
        targets.extend(can_receive(candidate).then_some((owned(candidate), position)));
    }
    while let (Some(&(must_give, most, from)), Some(&(fewest, to))) = (sources.last(), targets.first())
        && (must_give || most > fewest + 1)
    {
        for (position, before, after) in [(from, most, most - 1), (to, fewest, fewest + 1)] {
            shares.insert(participants[position].group, after);
            sources.remove(&source_rank(position, before));
            sources.insert(source_rank(position, after));
            if targets.remove(&(before, position)) {
                targets.insert((after, position));
            }
        }
    }
    let fair_share = participants.iter().map(|candidate| shares[&candidate.group]).max().unwrap_or_default();
    let is_underfilled = |candidate: &&&Candidate| {
        !candidate.draining && !can_receive(candidate) && shares[&candidate.group] + 1 < fair_share
    };
    let waiting_groups =
        participants.iter().filter(is_underfilled).map(|Candidate { group, members, .. }| {
            let text = match required_voters.saturating_sub(*members) {
                0 => format!("group {group} needs {required_voters} voters before it receives slots"),
                1 => format!("group {group} needs 1 more member before it receives slots"),
                missing => format!("group {group} needs {missing} more members before it receives slots"),
            };
            (*group, text)
        });
    let waiting_groups = waiting_groups.collect();
    Plan {
        migrations: plan_migrations(table, candidates, &shares),
        waiting_groups,
        target_slots: shares,
        ..Plan::default()
    }
}

/// Plans migrations among the idle groups, repeatedly pairing the largest surplus with the largest deficit.
fn plan_migrations(
    table: &SlotTable,
    candidates: &[Candidate],
    shares: &BTreeMap<u32, u16>,
) -> Vec<PlannedMigration> {
    let mut table = table.clone();
    let counts = table.counts();
    let surplus =
        |group| i32::from(counts.get(&group).copied().unwrap_or_default()) - i32::from(shares[&group]);
    let idle = candidates.iter().filter(|candidate| candidate.ready && !candidate.busy);
    let mut surplus: Vec<(i32, u32)> =
        idle.map(|candidate| (surplus(candidate.group), candidate.group)).collect();
    let mut migrations = Vec::new();
    loop {
        surplus.sort_unstable();
        let [(to_surplus, to), .., (from_surplus, from)] = surplus.as_mut_slice() else { return migrations };
        let count = (*from_surplus).min(-*to_surplus);
        if count <= 0 {
            return migrations;
        }
        *from_surplus -= count;
        *to_surplus += count;
        // Take the highest slots to limit fragmentation.
        let owned = table.slots_of(*from);
        let last = owned.iter().skip(usize::from(owned.count()) - count as usize);
        let slots = SlotSet::from_spans(last.map(|slot| SlotSpan { first: slot, last: slot }));
        table.assign(&slots, *to);
        migrations.push(PlannedMigration { from: *from, to: *to, slots, keys: 0, bytes: 0 });
    }
}

/// The relevant reports from a group's current incarnation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupReports {
    /// The leader's report, if the leader is alive.
    pub leader: Option<WorkerReport>,
    /// The report with the latest Raft configuration, even if its sender is now down.
    pub latest_config: Option<WorkerReport>,
}

/// Groups worker reports by group ID. Groups without reports are omitted.
///
/// `heartbeats` yields each worker's last report since this master started, and whether the worker is alive.
pub fn collect_reports<'a>(
    topology: &Topology,
    heartbeats: impl IntoIterator<Item = (&'a WorkerReport, bool)>,
) -> BTreeMap<u32, GroupReports> {
    let mut groups: BTreeMap<u32, Vec<(&WorkerReport, bool)>> = BTreeMap::new();
    for (report, alive) in heartbeats.into_iter().filter(|(report, _)| topology.is_member(report)) {
        groups.entry(report.group).or_default().push((report, alive));
    }
    let summarize = |heartbeats: Vec<(&WorkerReport, bool)>| {
        let live = || heartbeats.iter().filter(|(_, alive)| *alive).map(|(report, _)| *report);
        let leader = reported_leader(live());
        let leader = live().find(|report| Some(report.index) == leader && report.role == "leader");
        let latest = latest_config_report(heartbeats.iter().map(|(report, _)| *report));
        GroupReports { leader: leader.cloned(), latest_config: latest.cloned() }
    };
    groups.into_iter().map(|(group, heartbeats)| (group, summarize(heartbeats))).collect()
}

fn leader(reports: &BTreeMap<u32, GroupReports>, group: u32) -> Option<&WorkerReport> {
    reports.get(&group)?.leader.as_ref()
}

/// Returns the commands that the master leader should propose now.
pub fn next_commands(topology: &Topology, reports: &BTreeMap<u32, GroupReports>) -> Vec<TopologyCommand> {
    let mut commands: Vec<TopologyCommand> =
        topology.migrations.values().filter_map(|task| migration_update(task, reports)).collect();
    let starts = if topology.forming.is_some() { Vec::new() } else { start_commands(topology, reports) };
    // A rebalance is not finished while a group has no leader: it may still have slots to send or receive.
    let mut groups = topology.group_ids().into_iter().filter(|group| !topology.group(*group).dissolved);
    let is_finished = starts.is_empty() && topology.migrations.is_empty();
    if topology.requested_rebalance.is_some()
        && is_finished
        && groups.all(|group| leader(reports, group).is_some())
    {
        commands.push(TopologyCommand::Rebalance(None));
    }
    commands.extend(starts);
    commands.extend(
        drained_members(topology, reports)
            .map(|index| TopologyCommand::DrainMember { index, accept_fewer_copies: true }),
    );
    commands
}

/// Returns whether all servers that created the cluster have joined it, and its groups have all their voters.
/// `master_voters` is the number of masters that vote, outside a joint configuration.
pub fn has_formed(topology: &Topology, reports: &BTreeMap<u32, GroupReports>, master_voters: usize) -> bool {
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
pub(super) fn migration_update(
    task: &MigrationTask,
    reports: &BTreeMap<u32, GroupReports>,
) -> Option<TopologyCommand> {
    let id = task.id;
    let source = leader(reports, task.from);
    let received = leader(reports, task.to).is_some_and(|target| target.last_incoming_migration == Some(id));
    let progress = source.and_then(|source| source.migration.as_ref()).filter(|progress| progress.id == id);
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

/// Returns the migrations to start now. Both groups must be idle and know their slot assignment.
fn start_commands(topology: &Topology, reports: &BTreeMap<u32, GroupReports>) -> Vec<TopologyCommand> {
    let mut busy = BTreeSet::new();
    let mut starts = Vec::new();
    for PlannedMigration { from, to, slots, .. } in placement(topology, reports).migrations {
        let knows_slots = |group| leader(reports, group).is_some_and(|leader| !leader.awaiting_slots);
        let owns = leader(reports, from).is_some_and(|leader| slots.difference(&leader.slots).is_empty());
        if owns && knows_slots(from) && knows_slots(to) && !busy.contains(&from) && !busy.contains(&to) {
            busy.extend([from, to]);
            starts.push(TopologyCommand::StartMigration { from, to, slots });
        }
    }
    starts
}

/// Computes the target placement and the migrations that could start alongside the active ones. Unless
/// rebalancing is enabled or was requested, only migrations from draining groups are included.
pub fn placement(topology: &Topology, reports: &BTreeMap<u32, GroupReports>) -> Plan {
    let accept_fewer_copies = topology.requested_rebalance.is_some_and(|options| options.accept_fewer_copies);
    let mut plan =
        balance_slots(&projected_table(topology), &candidates(topology, reports), accept_fewer_copies);
    let is_rebalancing = topology.settings.rebalance || topology.requested_rebalance.is_some();
    plan.migrations.retain(|planned| is_rebalancing || topology.group(planned.from).draining);
    plan
}

/// Returns the slot table as it will be once the active migrations complete.
fn projected_table(topology: &Topology) -> SlotTable {
    let mut table = topology.slots.clone();
    for task in topology.migrations.values().filter(|task| !task.cancelled) {
        table.assign(&task.slots, task.to);
    }
    table
}

/// Returns a candidate for each group that is not dissolved.
fn candidates(topology: &Topology, reports: &BTreeMap<u32, GroupReports>) -> Vec<Candidate> {
    let ids = topology.group_ids().into_iter().filter(|group| !topology.group(*group).dissolved);
    let is_idle = |leader: &WorkerReport| {
        leader.migration.as_ref().is_none_or(|progress| progress.phase == MigrationPhase::Done)
    };
    let sizes = topology.group_sizes();
    let candidate = |group| Candidate {
        group,
        voters: reports.get(&group).and_then(|known| Some(known.latest_config.as_ref()?.voters.len())),
        members: sizes.get(&group).copied().unwrap_or_default(),
        ready: leader(reports, group).is_some_and(is_idle),
        busy: topology.migration_of(group).is_some(),
        draining: topology.group(group).draining,
    };
    ids.map(candidate).collect()
}

/// Returns the members of draining groups that have no slots left. The group's leader must confirm that it has no
/// slots, unless all members are dead.
fn drained_members(topology: &Topology, reports: &BTreeMap<u32, GroupReports>) -> impl Iterator<Item = u32> {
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
pub fn active_migrations(topology: &Topology, reports: &BTreeMap<u32, GroupReports>) -> Vec<MigrationStatus> {
    let status = |task: &MigrationTask| {
        let progress = leader(reports, task.from).and_then(|leader| leader.migration.clone());
        MigrationStatus { task: task.clone(), progress: progress.filter(|progress| progress.id == task.id) }
    };
    topology.migrations.values().map(status).collect()
}

/// Previews a rebalance. If `rebalance` is `None`, only migrations from draining groups are planned.
pub fn plan(
    topology: &Topology,
    reports: &BTreeMap<u32, GroupReports>,
    rebalance: Option<RebalanceOptions>,
) -> Plan {
    let mut candidates = candidates(topology, reports);
    candidates.iter_mut().for_each(|candidate| candidate.busy = false);
    let accept_fewer_copies =
        rebalance.or(topology.requested_rebalance).is_some_and(|options| options.accept_fewer_copies);
    let mut plan = balance_slots(&projected_table(topology), &candidates, accept_fewer_copies);
    plan.migrations.retain(|planned| rebalance.is_some() || topology.group(planned.from).draining);
    for PlannedMigration { from, slots, keys, bytes, .. } in &mut plan.migrations {
        let report =
            reports.get(from).and_then(|group| group.leader.as_ref().or(group.latest_config.as_ref()));
        let owned = topology.slots.count(*from).max(slots.count());
        let fraction = f64::from(slots.count()) / f64::from(owned);
        let share = |total: Option<u64>| (total.unwrap_or_default() as f64 * fraction) as u64;
        *keys = share(report.and_then(|report| report.keys));
        *bytes = share(report.and_then(|report| report.bytes));
    }
    plan.running = active_migrations(topology, reports);
    let groups = candidates.iter().map(|candidate| candidate.group);
    plan.leaderless_groups = groups.filter(|group| leader(reports, *group).is_none()).collect();
    plan
}

#[cfg(test)]
mod tests;
