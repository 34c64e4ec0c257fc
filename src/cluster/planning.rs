//! Where slots should be, and what the leading master does about that, from the topology and what it has heard: which move it
//! notes as switched or done, which one begins, which members of a drained group leave. Pure: the answer is commands for the
//! topology, and to ask again with the same answers changes nothing.
//!
//! Every group gets the same share, give or take one slot, and a group that owns more gives away just that. But slots do not go where
//! fewer vote than in any group that owns some: there would be fewer copies of them, and nobody asked for that. Such a group keeps
//! what it has, up to the others' share, and waits for members.
//!
//! Groups carry moves out by themselves; here nothing is waited for, and a master that was away catches up with what
//! heartbeats say now. [`plan`] says what would move where, for people who ask first.

use super::messages::{latest_config_report, reported_leader};
use super::slot_migration::{
    MigrationPhase, MigrationProgress, MigrationStatus, MigrationTask, SlotSet, SlotSpan,
};
use super::slots::SlotTable;
use super::topology::{RebalanceOptions, Topology, TopologyCommand};
use super::view::WorkerReport;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A group, as far as its share of the slots is concerned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// Its id.
    pub group: u32,
    /// How many of its members vote; none if that is not known: then it keeps what it owns.
    pub voters: Option<usize>,
    /// How many members it has.
    pub members: usize,
    /// True if it has a leader, which can give and take slots now.
    pub ready: bool,
    /// True while it is in a migration: its share is counted, and no other migration begins.
    pub busy: bool,
    /// True if it is to end without slots.
    pub draining: bool,
}

/// Slots that are to go from one group to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedMigration {
    /// The group that owns the slots.
    pub from: u32,
    /// The group that is to own them.
    pub to: u32,
    /// The slots; never none.
    pub slots: SlotSet,
    /// About how many keys they hold: of what the group holds, their part.
    pub keys: u64,
    /// About how many bytes of keys and values, likewise.
    pub bytes: u64,
}

/// What would move where.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The moves; those of one group come one after the other.
    pub migrations: Vec<PlannedMigration>,
    /// The moves that are under way.
    pub running: Vec<MigrationStatus>,
    /// What groups wait for that get fewer slots than others, because they have fewer voters: `group 3 waits for 2 more members`.
    pub waiting_groups: BTreeMap<u32, String>,
    /// How many slots each group owns in the end.
    pub target_slots: BTreeMap<u32, u16>,
    /// Groups that are in the way, because nothing was heard of a leader.
    pub leaderless_groups: Vec<u32>,
}

/// `POST /internal/rebalance`: slots move until every group has its share. The answer is a [`Plan`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RebalanceRequest {
    /// True: only say what would move where.
    pub dry_run: bool,
    /// True if slots may go to groups with fewer voters.
    pub accept_fewer_copies: bool,
    /// From now on slots move by themselves, or do not; with false, moves that can be called off are.
    pub auto: Option<bool>,
}

/// `POST /internal/drain`: a group gives its slots away and is dissolved, or one worker leaves its group. One of `group`
/// and `index` is given.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainRequest {
    /// The worker that leaves.
    pub index: Option<u32>,
    /// The group that is drained.
    pub group: Option<u32>,
    /// True: only say what would happen.
    pub dry_run: bool,
    /// True: the group keeps what it still has.
    pub undo: bool,
}

/// The answer to a [`DrainRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainReply {
    /// The group.
    pub group: u32,
    /// The workers that leave, ascending.
    pub leaving: Vec<u32>,
    /// True if nothing is left to do.
    pub done: bool,
    /// True if the group keeps its slots, as far as it was not asked just now.
    pub keeps_slots: bool,
    /// What moves where, for a group.
    pub plan: Plan,
}

/// Where the slots of `table` should be, and what can move now. Greedy: one slot after the other goes from who has most to who has
/// least. Slots of groups that are no candidates stay.
pub fn balance_slots(table: &SlotTable, candidates: &[Candidate], accept_fewer_copies: bool) -> Plan {
    // A member that is down is counted nevertheless, so that an outage moves nothing twice. But who leaves does not wait for it.
    let drains = candidates.iter().any(|one| one.draining);
    let counts =
        |one: &&Candidate| one.voters.is_some() && (one.ready || one.busy || one.draining || !drains);
    let counted: Vec<&Candidate> = candidates.iter().filter(counts).collect();
    let owners = counted.iter().filter(|one| table.count(one.group) > 0 && !accept_fewer_copies);
    let needs = owners.filter_map(|one| one.voters).max().unwrap_or_default();
    let takes = |one: &Candidate| !one.draining && one.voters >= Some(needs);
    let mut shares: BTreeMap<u32, u16> =
        candidates.iter().map(|one| (one.group, table.count(one.group))).collect();
    loop {
        let share = |one: &Candidate| shares[&one.group];
        let from = counted.iter().max_by_key(|one| (one.draining && share(one) > 0, share(one)));
        let to = counted.iter().filter(|one| takes(one)).min_by_key(|one| share(one));
        let (Some(from), Some(to)) = (from, to) else { break };
        if share(from) <= share(to) + 1 && (share(from) == 0 || !from.draining) {
            break;
        }
        shares.entry(from.group).and_modify(|share| *share -= 1);
        shares.entry(to.group).and_modify(|share| *share += 1);
    }
    let fair = counted.iter().map(|one| shares[&one.group]).max().unwrap_or_default();
    let short = |one: &&&Candidate| !one.draining && !takes(one) && shares[&one.group] + 1 < fair;
    let waits = counted.iter().filter(short).map(|Candidate { group, members, .. }| {
        let text = match needs.saturating_sub(*members) {
            0 => format!("group {group} waits until {needs} of its members vote"),
            1 => format!("group {group} waits for 1 more member"),
            lacks => format!("group {group} waits for {lacks} more members"),
        };
        (*group, text)
    });
    let waits = waits.collect();
    Plan {
        migrations: migrations(table, candidates, &shares),
        waiting_groups: waits,
        target_slots: shares,
        ..Plan::default()
    }
}

/// Who gives what to whom: of those that can now, who has most to spare to who lacks most.
fn migrations(
    table: &SlotTable,
    candidates: &[Candidate],
    shares: &BTreeMap<u32, u16>,
) -> Vec<PlannedMigration> {
    let mut table = table.clone();
    let spare = |group| i32::from(table.count(group)) - i32::from(shares[&group]);
    let able = candidates.iter().filter(|one| one.ready && !one.busy);
    let mut spare: Vec<(i32, u32)> = able.map(|one| (spare(one.group), one.group)).collect();
    let mut migrations = Vec::new();
    loop {
        spare.sort_unstable();
        let [(taker, to), .., (giver, from)] = spare.as_mut_slice() else { return migrations };
        let count = (*giver).min(-*taker);
        if count <= 0 {
            return migrations;
        }
        (*giver, *taker) = (*giver - count, *taker + count);
        // The last ones: few runs.
        let owned = table.slots_of(*from);
        let last = owned.iter().skip(usize::from(owned.count()) - count as usize);
        let slots = SlotSet::from_spans(last.map(|slot| SlotSpan { first: slot, last: slot }));
        table.assign(&slots, *to);
        migrations.push(PlannedMigration { from: *from, to: *to, slots, keys: 0, bytes: 0 });
    }
}

/// What was heard of a group in its present incarnation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupReports {
    /// What its leader says of itself, if it is alive.
    pub leader: Option<WorkerReport>,
    /// What the member had said last that knows the newest configuration, also if nobody of the group is alive now.
    pub latest_config: Option<WorkerReport>,
}

/// What was heard of each group; one of which nothing was heard is missing. `beats` holds the last facts of each worker,
/// of this run of the master, and true for those that are alive now.
pub fn collect_reports<'a>(
    topology: &Topology,
    beats: impl IntoIterator<Item = (&'a WorkerReport, bool)>,
) -> BTreeMap<u32, GroupReports> {
    let mut groups: BTreeMap<u32, Vec<(&WorkerReport, bool)>> = BTreeMap::new();
    for (facts, alive) in beats.into_iter().filter(|(facts, _)| topology.is_member(facts)) {
        groups.entry(facts.group).or_default().push((facts, alive));
    }
    let facts = |beats: Vec<(&WorkerReport, bool)>| {
        let live = || beats.iter().filter(|(_, alive)| *alive).map(|(facts, _)| *facts);
        let leader = reported_leader(live());
        let leader = live().find(|facts| Some(facts.index) == leader && facts.role == "leader");
        let newest = latest_config_report(beats.iter().map(|(facts, _)| *facts));
        GroupReports { leader: leader.cloned(), latest_config: newest.cloned() }
    };
    groups.into_iter().map(|(group, beats)| (group, facts(beats))).collect()
}

fn leader(heard: &BTreeMap<u32, GroupReports>, group: u32) -> Option<&WorkerReport> {
    heard.get(&group)?.leader.as_ref()
}

/// What the topology is to be told now.
pub fn next_commands(topology: &Topology, heard: &BTreeMap<u32, GroupReports>) -> Vec<TopologyCommand> {
    let mut commands: Vec<TopologyCommand> =
        topology.migrations.values().filter_map(|order| migration_update(order, heard)).collect();
    let starts = starts(topology, heard);
    // A group without a leader for a moment may have slots to give or to take.
    let mut groups = topology.group_ids().into_iter().filter(|group| !topology.group(*group).dissolved);
    let is_over = starts.is_empty() && topology.migrations.is_empty();
    if topology.requested_rebalance.is_some() && is_over && groups.all(|group| leader(heard, group).is_some())
    {
        commands.push(TopologyCommand::Rebalance(None));
    }
    commands.extend(starts);
    commands.extend(leavers(topology, heard).map(|index| TopologyCommand::DrainMember { index }));
    commands
}

/// What became of a migration, if the masters do not know it yet. The target's word that it owns the slots is the last one.
pub(super) fn migration_update(
    order: &MigrationTask,
    heard: &BTreeMap<u32, GroupReports>,
) -> Option<TopologyCommand> {
    let (id, source) = (order.id, leader(heard, order.from));
    let received = leader(heard, order.to).is_some_and(|target| target.last_incoming_migration == Some(id));
    let moving = source.and_then(|source| source.migration.as_ref()).filter(|moving| moving.id == id);
    let withdrawn = match (moving, source) {
        (Some(MigrationProgress { phase: MigrationPhase::Done, aborted: withdrawn, .. }), _) => *withdrawn,
        // Once the source says nothing of the migration, what it owns says how it ended.
        (None, Some(source)) if source.last_outgoing_migration >= id => {
            order.slots.difference(&source.slots).is_empty()
        }
        _ => {
            let given = moving.is_some_and(|moving| moving.phase == MigrationPhase::Cleanup);
            let is_news = (received || given) && !order.switched;
            return is_news.then_some(TopologyCommand::MigrationSwitched { id });
        }
    };
    Some(TopologyCommand::MigrationDone { id, aborted: withdrawn && !received })
}

/// Moves that begin now, each between two groups that are in none and know their slots.
fn starts(topology: &Topology, heard: &BTreeMap<u32, GroupReports>) -> Vec<TopologyCommand> {
    let mut taken = BTreeSet::new();
    let mut starts = Vec::new();
    for PlannedMigration { from, to, slots, .. } in placement(topology, heard).migrations {
        let knows = |group| leader(heard, group).is_some_and(|leader| !leader.awaiting_slots);
        let owns = leader(heard, from).is_some_and(|leader| slots.difference(&leader.slots).is_empty());
        if owns && knows(from) && knows(to) && !taken.contains(&from) && !taken.contains(&to) {
            taken.extend([from, to]);
            starts.push(TopologyCommand::StartMigration { from, to, slots });
        }
    }
    starts
}

/// Where the slots should be once the migrations under way are done, and what could begin beside them: nothing, unless
/// rebalancing is on or was asked for, or a group is draining.
pub fn placement(topology: &Topology, heard: &BTreeMap<u32, GroupReports>) -> Plan {
    let accept = topology.requested_rebalance.is_some_and(|asked| asked.accept_fewer_copies);
    let mut plan = balance_slots(&table(topology), &candidates(topology, heard), accept);
    let moves_all = topology.settings.rebalance || topology.requested_rebalance.is_some();
    plan.migrations.retain(|planned| moves_all || topology.group(planned.from).draining);
    plan
}

/// The slots as they are once the migrations under way are done.
fn table(topology: &Topology) -> SlotTable {
    let mut table = topology.slots.clone();
    for order in topology.migrations.values().filter(|order| !order.cancelled) {
        table.assign(&order.slots, order.to);
    }
    table
}

/// The groups that are not dissolved.
fn candidates(topology: &Topology, heard: &BTreeMap<u32, GroupReports>) -> Vec<Candidate> {
    let ids = topology.group_ids().into_iter().filter(|group| !topology.group(*group).dissolved);
    let at_rest =
        |leader: &WorkerReport| leader.migration.as_ref().is_none_or(|it| it.phase == MigrationPhase::Done);
    let candidate = |group| Candidate {
        group,
        voters: heard.get(&group).and_then(|facts| Some(facts.latest_config.as_ref()?.voters.len())),
        members: topology.members(group).count(),
        ready: leader(heard, group).is_some_and(at_rest),
        busy: topology.migration_of(group).is_some(),
        draining: topology.group(group).draining,
    };
    ids.map(candidate).collect()
}

/// The members of groups that are drained: nothing is left to give, and their leader says the same, or all are dead.
fn leavers(topology: &Topology, heard: &BTreeMap<u32, GroupReports>) -> impl Iterator<Item = u32> {
    let is_empty = |group: u32| topology.slots.count(group) == 0 && topology.migration_of(group).is_none();
    let agrees = |group: u32| match leader(heard, group) {
        Some(leader) => leader.slots.is_empty() && leader.has_replica(),
        None => topology.members(group).all(|index| topology.workers[&index].dead),
    };
    let drained = move |group: &u32| topology.group(*group).draining && is_empty(*group) && agrees(*group);
    topology.group_ids().into_iter().filter(drained).flat_map(|group| topology.members(group))
}

/// The moves that are not finished, with what their sources say of them.
pub fn active_migrations(topology: &Topology, heard: &BTreeMap<u32, GroupReports>) -> Vec<MigrationStatus> {
    let status = |order: &MigrationTask| {
        let facts = leader(heard, order.from).and_then(|leader| leader.migration.clone());
        MigrationStatus { task: order.clone(), progress: facts.filter(|facts| facts.id == order.id) }
    };
    topology.migrations.values().map(status).collect()
}

/// What a rebalance would move where; the topology says which groups drain.
pub fn plan(
    topology: &Topology,
    heard: &BTreeMap<u32, GroupReports>,
    rebalance: Option<RebalanceOptions>,
) -> Plan {
    let mut candidates = candidates(topology, heard);
    candidates.iter_mut().for_each(|candidate| candidate.busy = false);
    let accept = rebalance.or(topology.requested_rebalance).is_some_and(|asked| asked.accept_fewer_copies);
    let mut plan = balance_slots(&table(topology), &candidates, accept);
    plan.migrations.retain(|planned| rebalance.is_some() || topology.group(planned.from).draining);
    for PlannedMigration { from, slots, keys, bytes, .. } in &mut plan.migrations {
        let facts = heard.get(from).and_then(|facts| facts.leader.as_ref().or(facts.latest_config.as_ref()));
        let owned = topology.slots.count(*from).max(slots.count());
        let part = f64::from(slots.count()) / f64::from(owned);
        [*keys, *bytes] =
            facts.map_or([0; 2], |facts| [facts.keys, facts.bytes]).map(|all| (all as f64 * part) as u64);
    }
    plan.running = active_migrations(topology, heard);
    let groups = candidates.iter().map(|candidate| candidate.group);
    plan.leaderless_groups = groups.filter(|group| leader(heard, *group).is_none()).collect();
    plan
}

#[cfg(test)]
#[path = "planning_tests.rs"]
mod tests;

#[cfg(test)]
#[path = "placement_tests.rs"]
mod placement_tests;
