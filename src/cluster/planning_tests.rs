//! A made-up cluster whose groups carry moves out at once, and what the masters make of what they hear.

use super::*;
use crate::cluster::slot_migration::SlotSpan;
use crate::cluster::slots::SLOT_COUNT;
use crate::cluster::topology::{GroupHealth, Settings, TopologyReply};
use crate::cluster::view::RegisterRequest;
use proptest::prelude::*;

/// The topology, and the facts of the leader of each group.
struct World {
    topology: Topology,
    facts: BTreeMap<u32, WorkerReport>,
}

impl World {
    /// So many groups of one member.
    fn new(groups: u32) -> World {
        let mut world = World {
            topology: Topology { cluster: "c".into(), ..Topology::default() },
            facts: BTreeMap::new(),
        };
        (0..groups).for_each(|_| world.found());
        world
    }

    fn found(&mut self) {
        let index = self.topology.next_worker_index;
        let request = RegisterRequest {
            uuid: format!("u{index}"),
            run_id: 1,
            start_count: 1,
            address: format!("h:{index}"),
            data: "/d".into(),
            ..RegisterRequest::default()
        };
        self.apply(&TopologyCommand::RegisterWorker {
            request,
            alive: Vec::new(),
            health: GroupHealth::default(),
        });
        let facts = WorkerReport {
            index,
            group: index,
            uuid: format!("u{index}"),
            state: "open".into(),
            role: "leader".into(),
            voters: vec![index],
            slots: self.topology.slots.slots_of(index),
            ..WorkerReport::default()
        };
        self.facts.insert(index, facts);
    }

    fn apply(&mut self, command: &TopologyCommand) -> TopologyReply {
        let reply = self.topology.apply(command);
        assert_eq!(self.topology.validate(), Ok(()));
        assert!(!matches!(reply, TopologyReply::Rejected { .. }), "{command:?}: {reply:?}");
        reply
    }

    fn heard(&self) -> BTreeMap<u32, GroupReports> {
        collect_reports(&self.topology, self.facts.values().map(|facts| (facts, true)))
    }

    fn commands(&self) -> Vec<TopologyCommand> {
        next_commands(&self.topology, &self.heard())
    }

    /// One round of the duty loop; returns how many commands there were.
    fn round(&mut self) -> usize {
        let commands = self.commands();
        commands.iter().for_each(|command| drop(self.apply(command)));
        commands.len()
    }

    fn say(&mut self, group: u32, id: u64, phase: MigrationPhase, withdrawn: bool) {
        let facts = MigrationProgress {
            id,
            phase,
            aborted: withdrawn,
            keys: 0,
            bytes: 0,
            total_bytes: 0,
            pending_changes: 0,
            bytes_per_second: 0,
        };
        self.facts.get_mut(&group).unwrap().migration = Some(facts);
    }

    /// Every migration under way is carried out.
    fn carry_out(&mut self) {
        let orders: Vec<MigrationTask> = self.topology.migrations.values().cloned().collect();
        for MigrationTask { id, slots, from, to, .. } in orders {
            let source = self.facts.get_mut(&from).unwrap();
            source.slots = source.slots.difference(&slots);
            let target = self.facts.get_mut(&to).unwrap();
            target.slots = target.slots.union(&slots);
            self.say(from, id, MigrationPhase::Done, false);
        }
    }

    /// Goes on until nothing happens; returns how many migrations there were.
    fn settle(&mut self) -> u64 {
        let before = self.topology.next_migration_id.max(1);
        for _ in 0..200 {
            self.carry_out();
            if self.round() == 0 {
                let owned = |facts: &WorkerReport| facts.slots == self.topology.slots.slots_of(facts.group);
                assert!(self.facts.values().all(owned));
                return self.topology.next_migration_id.max(1) - before;
            }
        }
        panic!("it never ends: {:?}", self.commands());
    }

    fn counts(&self) -> Vec<u16> {
        self.topology.group_ids().into_iter().map(|group| self.topology.slots.count(group)).collect()
    }
}

#[test]
fn a_migration_goes_from_order_to_done() {
    let mut world = World::new(2);
    let slots = SlotSet::from_spans([SlotSpan { first: 8192, last: SLOT_COUNT - 1 }]);
    assert_eq!(world.commands(), [TopologyCommand::StartMigration { from: 0, to: 1, slots }]);
    world.round();
    assert_eq!(world.round(), 0, "it is under way");
    assert_eq!(active_migrations(&world.topology, &world.heard())[0].progress, None);
    world.say(0, 1, MigrationPhase::CatchUp, false);
    assert_eq!(world.round(), 0);
    let facts = active_migrations(&world.topology, &world.heard())[0].progress.clone();
    assert_eq!(facts.map(|facts| facts.phase), Some(MigrationPhase::CatchUp));
    // Either side may say it first.
    world.facts.get_mut(&1).unwrap().last_incoming_migration = Some(1);
    assert_eq!(world.commands(), [TopologyCommand::MigrationSwitched { id: 1 }]);
    world.facts.get_mut(&1).unwrap().last_incoming_migration = None;
    world.say(0, 1, MigrationPhase::Cleanup, false);
    assert_eq!(world.commands(), [TopologyCommand::MigrationSwitched { id: 1 }]);
    world.round();
    assert_eq!(world.topology.slots.count(1), 8192);
    assert_eq!(world.round(), 0);
    world.say(0, 1, MigrationPhase::Done, false);
    assert_eq!(world.commands()[0], TopologyCommand::MigrationDone { id: 1, aborted: false });
    // The masters were away meanwhile: what the source owns tells.
    let source = world.facts.get_mut(&0).unwrap();
    (source.migration, source.last_outgoing_migration) = (None, 1);
    source.slots = SlotSet::from_spans([SlotSpan { first: 0, last: 8191 }]);
    assert_eq!(world.commands()[0], TopologyCommand::MigrationDone { id: 1, aborted: false });
    world.round();
    assert!(world.topology.migrations.is_empty());
}

#[test]
fn a_migration_that_was_refused_leaves_the_slots_where_they_were() {
    let mut world = World::new(2);
    world.round();
    world.apply(&TopologyCommand::CancelMigration { id: 1 });
    world.say(0, 1, MigrationPhase::Abort, true);
    assert_eq!(world.round(), 0);
    world.say(0, 1, MigrationPhase::Done, true);
    let done = TopologyCommand::MigrationDone { id: 1, aborted: true };
    assert_eq!(world.commands(), std::slice::from_ref(&done));
    let source = world.facts.get_mut(&0).unwrap();
    (source.migration, source.last_outgoing_migration) = (None, 1);
    assert_eq!(world.commands(), std::slice::from_ref(&done), "it was declined");
    // A target that says that it owns the slots is right.
    world.facts.get_mut(&1).unwrap().last_incoming_migration = Some(1);
    assert_eq!(world.commands(), [TopologyCommand::MigrationDone { id: 1, aborted: false }]);
    world.facts.get_mut(&1).unwrap().last_incoming_migration = None;
    world.round();
    assert_eq!(world.topology.slots.count(0), SLOT_COUNT);
}

#[test]
fn nothing_begins_without_both_leaders() {
    let mut world = World::new(2);
    let facts = world.facts.remove(&1).unwrap();
    assert_eq!(world.commands(), []);
    assert_eq!(plan(&world.topology, &world.heard(), None).leaderless_groups, [1]);
    let dead = collect_reports(&world.topology, [(&world.facts[&0], true), (&facts, false)]);
    assert_eq!((&dead[&1].latest_config, &dead[&1].leader), (&Some(facts.clone()), &None));
    assert_eq!(next_commands(&world.topology, &dead), []);
    let former = WorkerReport { incarnation: 7, ..facts.clone() };
    assert_eq!(collect_reports(&world.topology, [(&former, true)]), BTreeMap::new());
    let stranger = WorkerReport { uuid: "x".into(), ..facts.clone() };
    assert_eq!(collect_reports(&world.topology, [(&stranger, true)]), BTreeMap::new());
    // A source whose own state does not have the slots gives none of them.
    world.facts.insert(1, facts);
    world.facts.get_mut(&0).unwrap().slots = SlotSet::default();
    assert_eq!(world.commands(), []);
}

#[test]
fn rebalancing_can_be_off_and_asked_for_once() {
    let mut world = World::new(2);
    world.apply(&TopologyCommand::UpdateSettings(Settings { rebalance: false, ..Settings::default() }));
    assert_eq!(world.settle(), 0);
    let asked = RebalanceOptions { accept_fewer_copies: false };
    let plan = plan(&world.topology, &world.heard(), Some(asked));
    assert_eq!(
        (plan.migrations.len(), plan.migrations[0].slots.count(), plan.target_slots[&1]),
        (1, 8192, 8192)
    );
    world.apply(&TopologyCommand::Rebalance(Some(asked)));
    assert_eq!((world.settle(), world.counts()), (1, vec![8192, 8192]));
    assert_eq!(world.topology.requested_rebalance, None, "it is over");
    world.found();
    assert_eq!(world.settle(), 0);
    world.apply(&TopologyCommand::DrainGroup { group: 0, undo: false });
    world.settle();
    assert_eq!(world.counts(), [0, 8192, 8192], "who drains does, and only that");
}

#[test]
fn a_group_of_three_gives_to_one_only_if_that_is_accepted() {
    let mut world = World::new(2);
    world.facts.get_mut(&0).unwrap().voters = vec![0, 5, 6];
    let facts = world.facts.get_mut(&0).unwrap();
    (facts.keys, facts.bytes) = (1000, 4000);
    assert_eq!(world.settle(), 0);
    let now = placement(&world.topology, &world.heard());
    assert_eq!(now.waiting_groups[&1], "group 1 waits for 2 more members");
    let asked = RebalanceOptions { accept_fewer_copies: true };
    let plan = plan(&world.topology, &world.heard(), Some(asked));
    assert_eq!(
        (plan.migrations[0].keys, plan.migrations[0].bytes, plan.waiting_groups.len()),
        (500, 2000, 0)
    );
    world.apply(&TopologyCommand::Rebalance(Some(asked)));
    assert_eq!((world.settle(), world.counts()), (1, vec![8192, 8192]));
}

#[test]
fn a_drained_group_is_dissolved() {
    let mut world = World::new(3);
    world.settle();
    world.apply(&TopologyCommand::DrainGroup { group: 1, undo: false });
    let plan = plan(&world.topology, &world.heard(), None);
    assert_eq!(plan.migrations.iter().map(|planned| planned.slots.count()).sum::<u16>(), 5461);
    world.settle();
    assert_eq!(world.counts(), [8192, 0, 8192]);
    assert!(world.topology.group(1).dissolved);
    assert!(world.topology.workers[&1].removal_reason.is_some());
    world.facts.remove(&1);
    world.found();
    world.settle();
    assert_eq!(world.counts(), [5462, 0, 5461, 5461]);
}

#[test]
fn a_drained_group_that_nobody_hears_of_is_dissolved_once_it_is_dead() {
    let mut world = World::new(2);
    world.apply(&TopologyCommand::DrainGroup { group: 1, undo: false });
    world.facts.remove(&1);
    assert_eq!(world.settle(), 0);
    world.apply(&TopologyCommand::SetWorkerDead { index: 1, dead: true });
    world.settle();
    assert!(world.topology.group(1).dissolved);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn groups_come_and_go_and_all_ends_well(steps in prop::collection::vec((0..3u8, 0..8u32), 1..12)) {
        let mut world = World::new(1);
        for (what, group) in steps {
            let group = group % world.topology.next_worker_index;
            match what {
                0 => world.found(),
                1 => drop(world.topology.apply(&TopologyCommand::DrainGroup { group, undo: false })),
                _ => drop(world.topology.apply(&TopologyCommand::CancelMigration { id: world.topology.next_migration_id.max(1) - 1 })),
            }
            world.round();
        }
        world.settle();
        let stays: Vec<u16> = world.topology.group_ids().into_iter()
            .filter(|group| !world.topology.group(*group).dissolved)
            .map(|group| world.topology.slots.count(group)).collect();
        prop_assert!(stays.iter().max().unwrap() - stays.iter().min().unwrap() <= 1, "{stays:?}");
    }
}

#[test]
fn no_migration_begins_with_a_group_that_does_not_know_its_slots() {
    for group in [0, 1] {
        let mut world = World::new(2);
        world.facts.get_mut(&group).unwrap().awaiting_slots = true;
        assert_eq!(world.commands(), []);
        world.facts.get_mut(&group).unwrap().awaiting_slots = false;
        assert_eq!(world.commands().len(), 1);
    }
}
