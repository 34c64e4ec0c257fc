//! Tests in which groups exchange slots while any of them may be promoted from an old replica or with no data. A
//! slot must never be served by two groups, and must end up being served by its owner in the topology.

use super::*;
use crate::api::{NodeEntry, RaftRole, WorkerReport};
use crate::cluster::planning::{GroupReports, next_commands};
use crate::cluster::topology::{GroupEntry, Topology, TopologyCommand, TopologyReply};
use crate::kv::model::migrations::{Migrations, OutPhase, TransferPosition};

const GROUPS: u32 = 3;

struct World {
    random: SeededRng,
    groups: Vec<Group>,
    migrators: Vec<Migrator>,
    incarnations: Vec<u64>,
    /// Earlier states of each group, oldest first.
    copies: Vec<Vec<BTreeMap<Vec<u8>, Vec<u8>>>>,
    /// Each group's copy of the topology, which may be stale.
    views: Vec<Topology>,
    topology: Topology,
    now: u64,
    lossy: bool,
    promotions: u32,
}

impl World {
    fn new(seed: u64) -> World {
        let mut slots = SlotTable::with_single_owner(0);
        slots.assign(&span(6000, 9999), 1);
        slots.assign(&span(10_000, 16_383), 2);
        let worker = |index: u32| NodeEntry {
            uuid: format!("u{index}"),
            group: index,
            address: format!("w:{index}"),
            data: "/d".into(),
            start_count: 1,
            run_id: 1,
            ..NodeEntry::default()
        };
        let workers = (0..GROUPS).map(|index| (index, worker(index))).collect();
        let topology = Topology {
            epoch: 1,
            incarnation: 1,
            slots: slots.clone(),
            workers,
            next_worker_index: GROUPS,
            ..Topology::default()
        };
        let own = |group: u32| table(group, &slots.slots_of(group));
        World {
            random: SeededRng::new(seed),
            groups: (0..GROUPS).map(|group| Group::new(&own(group), 1000)).collect(),
            migrators: (0..GROUPS).map(|_| Migrator::default()).collect(),
            incarnations: vec![1; GROUPS as usize],
            copies: vec![Vec::new(); GROUPS as usize],
            views: vec![topology.clone(); GROUPS as usize],
            topology,
            now: 1,
            lossy: true,
            promotions: 0,
        }
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.random.next_u64().is_multiple_of(count)
    }

    fn lost(&mut self) -> bool {
        self.lossy && self.one_in(6)
    }

    fn any(&mut self) -> usize {
        (self.random.next_u64() % u64::from(GROUPS)) as usize
    }

    fn migrations(&self, group: usize) -> Migrations {
        self.groups[group].published().control.migrations.clone()
    }

    fn awaits_slots(&self, group: usize) -> bool {
        self.migrations(group).awaits_slots(promoted_incarnation(self.incarnations[group]))
    }

    /// The records of all groups.
    fn records(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        self.groups.iter().flat_map(Group::records).collect()
    }

    /// Returns `true` if the group has received the whole copy, but does not own the slots yet.
    fn has_received(&self, group: usize) -> bool {
        self.migrations(group)
            .active_incoming()
            .is_some_and(|incoming| matches!(incoming.at, TransferPosition::Changes(_)))
    }

    fn served(&self, group: usize) -> SlotSet {
        let published = self.groups[group].published();
        if self.awaits_slots(group) {
            return SlotSet::default();
        }
        let frozen =
            published.control.migrations.outgoing.as_ref().filter(|out| out.phase == OutPhase::Frozen);
        frozen.map_or_else(
            || published.slots.assigned_slots(),
            |out| published.slots.assigned_slots().difference(&out.slots),
        )
    }

    fn write(&mut self) {
        let key = format!("key{}", self.random.next_u64() % 80).into_bytes();
        let Some(group) = (0..GROUPS as usize).find(|group| self.served(*group).contains(slot(&key))) else {
            return;
        };
        let value = self.random.next_u64().to_le_bytes().to_vec();
        let transaction = if self.one_in(5) { delete(&key) } else { put(&key, &value, None) };
        self.groups[group].execute(transaction).unwrap();
    }

    /// Carries out one action of a group's migrator.
    fn step_migrator(&mut self, group: usize) {
        if self.one_in(3) {
            self.views[group] = self.topology.clone();
        }
        let view = self.views[group].clone();
        let published = self.groups[group].published();
        let number = group as u32;
        let is_view_current = view.group(number).incarnation >= self.incarnations[group];
        self.now += 1 + self.random.next_u64() % 100;
        let inputs = Inputs {
            is_whole: false,
            now: self.now,
            group: number,
            incarnation: self.incarnations[group],
            promoted_incarnation: promoted_incarnation(self.incarnations[group]),
            control: &published.control,
            version: published.counters.version,
            bytes: published.counters.bytes,
            outgoing_task: view.migrations.values().find(|task| task.from == number),
            incoming_task: view.migrations.values().find(|task| task.to == number),
            next_migration_id: view.next_migration_id.max(1),
            slots: is_view_current.then_some(&view.slots),
            databases: &Default::default(),
            cluster_version: 0,
            rate: None,
            has_clients: true,
        };
        let action = self.migrators[group].next(&inputs);
        let (to, step) = match action {
            MigratorAction::WaitUntil(_) => return,
            MigratorAction::Propose(step) => {
                if self.lost() {
                    self.migrators[group].on_failure(&inputs)
                } else {
                    self.groups[group].step(step);
                    self.migrators[group].on_applied();
                }
                return;
            }
            MigratorAction::Configure(_) => unreachable!("the masters have no settings"),
            MigratorAction::CallTarget(to, step) => (to, step),
            MigratorAction::Send(out, at) => {
                let chunk = read_chunk(&self.groups[group].rows, &out, &at, 400).unwrap();
                (out.to, self.migrators[group].import(&inputs, out, at, chunk))
            }
        };
        // A request is rejected if either side's view of the other's incarnation is outdated.
        let known_to_target = self.views[to as usize].group(number).incarnation;
        let fits = view.group(to).incarnation == self.incarnations[to as usize]
            && self.incarnations[group] >= known_to_target;
        if fits && !self.lost() {
            let reply = self.groups[to as usize].step(step);
            let Reply::Migration(state) = reply else { panic!("{reply:?}") };
            if !self.lost() {
                return self.migrators[group].on_reply(&inputs, state);
            }
        }
        self.migrators[group].on_failure(&inputs);
    }

    /// Updates the topology from the reports of all groups.
    fn report_to_masters(&mut self) {
        let report = |group: usize| {
            let published = self.groups[group].published();
            let migrations = &published.control.migrations;
            let leader = WorkerReport {
                index: group as u32,
                group: group as u32,
                role: Some(RaftRole::Leader),
                slots: published.slots.assigned_slots(),
                migration: self.migrators[group].progress(migrations, 0),
                last_outgoing_migration: migrations.done(),
                last_incoming_migration: migrations.received(),
                awaiting_slots: self.awaits_slots(group),
                ..WorkerReport::default()
            };
            (
                group as u32,
                GroupReports { latest_config: Some(leader.clone()), leader: Some(leader), disks: Vec::new() },
            )
        };
        let reports = (0..GROUPS as usize).map(report).collect();
        for command in next_commands(&self.topology, &reports) {
            if matches!(
                command,
                TopologyCommand::MigrationDone { .. } | TopologyCommand::MigrationSwitched { .. }
            ) {
                assert_eq!(self.topology.apply(&command), TopologyReply::Done);
            }
        }
    }

    /// Tries to start a migration. Like the masters, it refuses if either group is waiting for its slot assignment.
    fn start_migration(&mut self, from: usize, to: usize, slots: SlotSet) -> bool {
        if self.awaits_slots(from) || self.awaits_slots(to) {
            return false;
        }
        let command = TopologyCommand::StartMigration { from: from as u32, to: to as u32, slots };
        matches!(self.topology.apply(&command), TopologyReply::MigrationStarted { .. })
    }

    /// Promotes a group from an earlier state, or with no data if `copy` is `None`.
    fn promote(&mut self, group: usize, copy: Option<BTreeMap<Vec<u8>, Vec<u8>>>) {
        self.promotions += 1;
        self.incarnations[group] += 1;
        let number = group as u32;
        let incarnation = self.incarnations[group];
        self.topology.groups.insert(number, GroupEntry { incarnation, ..GroupEntry::default() });
        for task in self.topology.migrations.values_mut().filter(|task| task.to == number && !task.switched) {
            task.cancelled = true;
        }
        self.topology.epoch += 1;
        match &copy {
            Some(rows) => self.groups[group].restore(rows.clone()),
            None => {
                let slots = table(number, &self.topology.slots.slots_of(number));
                self.groups[group] = Group::new(&slots, 1000);
            }
        }
        self.copies[group] = copy.into_iter().collect();
        self.migrators[group] = Migrator::default();
        self.views[group] = self.topology.clone();
    }

    fn save_copy(&mut self, group: usize) {
        let rows = self.groups[group].rows.0.lock().clone();
        self.copies[group].push(rows);
    }

    /// Performs random writes, reports, migration requests and failures.
    fn inject_events(&mut self) {
        let group = self.any();
        if self.one_in(4) {
            self.write();
        }
        if self.one_in(10) {
            self.save_copy(group);
        }
        if self.one_in(6) {
            self.report_to_masters();
        }
        if self.one_in(20) {
            let to = (group + 1 + (self.random.next_u64() % 2) as usize) % GROUPS as usize;
            let first = (self.random.next_u64() % 16_384) as u16;
            let some = span(first, first.saturating_add(5000).min(16_383));
            let own = self.topology.slots.slots_of(group as u32);
            let slots = own.difference(&own.difference(&some));
            self.start_migration(group, to, slots);
        }
        if self.one_in(60) {
            let id = 1 + self.random.next_u64() % self.topology.next_migration_id.max(1);
            self.topology.apply(&TopologyCommand::CancelMigration { id });
        }
        if self.one_in(40) {
            // The leader changes.
            self.migrators[group] = Migrator::default();
        }
        if self.one_in(80) {
            let copies = self.copies[group].len() as u64;
            let copy = if copies == 0 || self.one_in(8) {
                None
            } else {
                // Prefer recent states.
                let back = (self.random.next_u64() % copies).min(self.random.next_u64() % copies);
                Some(self.copies[group][(copies - 1 - back) as usize].clone())
            };
            self.promote(group, copy);
        }
    }

    fn check_served(&self) {
        for one in 0..GROUPS as usize {
            for two in 0..one {
                let a = self.served(one);
                let b = self.served(two);
                assert!(
                    !a.overlaps(&b),
                    "groups {one} and {two} serve the same slots: {:?} {:?}",
                    self.migrations(one),
                    self.migrations(two)
                );
            }
        }
    }

    fn is_settled(&self) -> bool {
        self.topology.migrations.is_empty()
            && (0..GROUPS as usize).all(|group| {
                let migrations = self.migrations(group);
                migrations.active_id().is_none() && !migrations.needs_purge() && !self.awaits_slots(group)
            })
    }

    fn settle(&mut self) {
        self.lossy = false;
        for _ in 0..5000 {
            if self.is_settled() {
                return self.check_owned();
            }
            let group = self.any();
            self.step_migrator(group);
            self.report_to_masters();
            self.check_served();
        }
        let all: Vec<_> =
            (0..GROUPS as usize).map(|group| (self.migrations(group), self.awaits_slots(group))).collect();
        panic!("did not finish: {:#?} {all:#?}", self.topology.migrations);
    }

    /// Checks that ownership matches the topology, and that no group has rows of slots that it does not own.
    fn check_owned(&self) {
        for group in 0..GROUPS as usize {
            let published = self.groups[group].published();
            assert_eq!(
                published.slots.assigned_slots(),
                self.topology.slots.slots_of(group as u32),
                "slots of group {group}"
            );
            self.groups[group].check();
            for row in self.groups[group].records().keys() {
                let slot = slot(keys::record_key(row).unwrap());
                assert!(
                    published.slots.owner(slot).is_some(),
                    "a record of slot {slot} is left in group {group}"
                );
            }
        }
    }
}

fn span(first: u16, last: u16) -> SlotSet {
    SlotSet::from_spans([SlotSpan { first, last }])
}

fn table(group: u32, slots: &SlotSet) -> SlotTable {
    let mut table = SlotTable::default();
    table.assign(slots, group);
    table
}

#[test]
#[ignore = "make test-all"]
fn each_slot_has_one_owner_across_promotions() {
    let mut promotions = 0;
    for seed in 0..25 {
        let mut world = World::new(seed);
        for _ in 0..1500 {
            world.inject_events();
            let group = world.any();
            world.step_migrator(group);
            world.check_served();
        }
        world.settle();
        promotions += world.promotions;
    }
    assert!(promotions > 75, "{promotions}");
}

/// The target is promoted from a replica that has received all rows but has not taken ownership. The source has
/// already purged the rows.
#[test]
fn a_promoted_target_serves_the_rows_that_the_source_has_purged() {
    let mut world = World::new(6);
    world.lossy = false;
    (0..300).for_each(|_| world.write());
    let records = world.records();
    assert!(world.start_migration(0, 1, span(0, 2999)));
    let mut copy = None;
    while world.migrations(0).done() == 0 || world.migrations(0).needs_purge() {
        if world.has_received(1) {
            copy = Some(world.groups[1].rows.0.lock().clone());
        }
        world.step_migrator(0);
    }
    world.promote(1, copy);
    world.settle();
    assert_eq!(world.topology.slots.slots_of(0).hash_count(), 3000);
    assert_eq!(world.records(), records);
    assert!(world.groups[1].published().counters.version > 1 << 40);
}
