//! Groups that migration slots among each other and go on from old copies at any time, or from nothing: whatever they lack, no slot
//! is ever served by two of them, and in the end each is served by the one that the topology names.

use super::*;
use crate::cluster::planning::{GroupReports, next_commands};
use crate::cluster::slots::slot;
use crate::cluster::topology::{GroupEntry, NodeEntry, Topology, TopologyCommand, TopologyReply};
use crate::cluster::view::WorkerReport;

const GROUPS: u32 = 3;

struct World {
    random: SeededRng,
    groups: Vec<Group>,
    migrators: Vec<Migrator>,
    incarnations: Vec<u64>,
    /// What each has been, oldest first: a copy may be any of it.
    copies: Vec<Vec<BTreeMap<Vec<u8>, Vec<u8>>>>,
    /// What each knows of the topology.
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
            removal_reason: None,
            dead: false,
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

    fn migrations(&self, group: usize) -> Arc<Migrations> {
        self.groups[group].published().migrations
    }

    fn awaits(&self, group: usize) -> bool {
        self.migrations(group).awaits(began(self.incarnations[group]))
    }

    /// The records of all groups.
    fn records(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        self.groups.iter().flat_map(Group::records).collect()
    }

    /// True if everything of a migration has come, and the slots are not the group's yet.
    fn has_received(&self, group: usize) -> bool {
        self.migrations(group)
            .taking()
            .is_some_and(|taking| matches!(taking.at, TransferPosition::Changes(_)))
    }

    fn served(&self, group: usize) -> SlotSet {
        let published = self.groups[group].published();
        if self.awaits(group) {
            return SlotSet::default();
        }
        let frozen = published.migrations.outgoing.as_ref().filter(|out| out.phase == OutPhase::Frozen);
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
        let command = match self.one_in(5) {
            true => Command::Delete { key, condition: Condition::Any },
            false => Command::Put(Put {
                key,
                checksum: record::checksum(&value),
                value: value.into(),
                content_type: String::new(),
                ttl: None,
                condition: Condition::Any,
            }),
        };
        let reply = self.groups[group].apply(Request { id: None, command });
        assert!(!matches!(reply, Reply::NotOwner { .. } | Reply::Frozen { .. }), "{reply:?}");
    }

    /// One act of a group.
    fn act(&mut self, group: usize) {
        if self.one_in(3) {
            self.views[group] = self.topology.clone();
        }
        let view = self.views[group].clone();
        let published = self.groups[group].published();
        let number = group as u32;
        let knows = view.group(number).incarnation >= self.incarnations[group];
        self.now += 1 + self.random.next_u64() % 100;
        let sight = Sight {
            now: self.now,
            group: number,
            incarnation: self.incarnations[group],
            began: began(self.incarnations[group]),
            migrations: &published.migrations,
            version: published.counters.version,
            order: view.migrations.values().find(|order| order.from == number),
            takes: view.migrations.values().find(|order| order.to == number),
            next_migration: view.next_migration_id.max(1),
            slots: knows.then_some(&view.slots),
            rate: None,
        };
        let act = self.migrators[group].next(&sight);
        let (to, step) = match act {
            Act::Rest(_) => return,
            Act::Propose(step) => {
                match self.lost() {
                    true => self.migrators[group].failed(&sight),
                    false => {
                        self.groups[group].step(step);
                        self.migrators[group].proposed();
                    }
                }
                return;
            }
            Act::Ask(to, step) => (to, step),
            Act::Send(out, at) => {
                let chunk = read_chunk(&self.groups[group].rows, &out, &at, 400).unwrap();
                (out.to, self.migrators[group].import(&sight, out, at, chunk))
            }
        };
        // Who knows an older incarnation of the other is not listened to.
        let to_knows = self.views[to as usize].group(number).incarnation;
        let fits = view.group(to).incarnation == self.incarnations[to as usize]
            && self.incarnations[group] >= to_knows;
        if fits && !self.lost() {
            let reply = self.groups[to as usize].step(step);
            let Reply::MigrationTarget(word) = reply else { panic!("{reply:?}") };
            if !self.lost() {
                return self.migrators[group].heard(&sight, word);
            }
        }
        self.migrators[group].failed(&sight);
    }

    /// The masters hear of all groups that run, and note what they do.
    fn hear(&mut self) {
        let facts = |group: usize| {
            let published = self.groups[group].published();
            let migrations = &published.migrations;
            let leader = WorkerReport {
                index: group as u32,
                group: group as u32,
                role: "leader".into(),
                slots: published.slots.assigned_slots(),
                migration: self.migrators[group].facts(migrations, 0),
                last_outgoing_migration: migrations.done(),
                last_incoming_migration: migrations.received(),
                awaiting_slots: self.awaits(group),
                ..WorkerReport::default()
            };
            (group as u32, GroupReports { latest_config: Some(leader.clone()), leader: Some(leader) })
        };
        let heard = (0..GROUPS as usize).map(facts).collect();
        for command in next_commands(&self.topology, &heard) {
            if matches!(
                command,
                TopologyCommand::MigrationDone { .. } | TopologyCommand::MigrationSwitched { .. }
            ) {
                assert_eq!(self.topology.apply(&command), TopologyReply::Done);
            }
        }
    }

    /// As the masters do, not for groups that do not know their slots.
    fn order(&mut self, from: usize, to: usize, slots: SlotSet) -> bool {
        if self.awaits(from) || self.awaits(to) {
            return false;
        }
        let command = TopologyCommand::StartMigration { from: from as u32, to: to as u32, slots };
        matches!(self.topology.apply(&command), TopologyReply::MigrationStarted { .. })
    }

    /// A group goes on from a copy, or from nothing.
    fn promote(&mut self, group: usize, copy: Option<BTreeMap<Vec<u8>, Vec<u8>>>) {
        self.promotions += 1;
        self.incarnations[group] += 1;
        let (number, incarnation) = (group as u32, self.incarnations[group]);
        self.topology.groups.insert(number, GroupEntry { incarnation, ..GroupEntry::default() });
        for order in
            self.topology.migrations.values_mut().filter(|order| order.to == number && !order.switched)
        {
            order.cancelled = true;
        }
        self.topology.epoch += 1;
        match &copy {
            Some(rows) => self.groups[group].go_back_to(rows.clone()),
            None => {
                let slots = table(number, &self.topology.slots.slots_of(number));
                self.groups[group] = Group::new(&slots, 1000);
            }
        }
        self.copies[group] = copy.into_iter().collect();
        self.migrators[group] = Migrator::default();
        self.views[group] = self.topology.clone();
    }

    fn keep_a_copy(&mut self, group: usize) {
        let rows = self.groups[group].rows.0.lock().clone();
        self.copies[group].push(rows);
    }

    /// What happens in the world besides what groups do.
    fn stir(&mut self) {
        let group = self.any();
        if self.one_in(4) {
            self.write();
        }
        if self.one_in(10) {
            self.keep_a_copy(group);
        }
        if self.one_in(6) {
            self.hear();
        }
        if self.one_in(20) {
            let to = (group + 1 + (self.random.next_u64() % 2) as usize) % GROUPS as usize;
            let first = (self.random.next_u64() % 16_384) as u16;
            let some = span(first, first.saturating_add(5000).min(16_383));
            let own = self.topology.slots.slots_of(group as u32);
            let slots = own.difference(&own.difference(&some));
            self.order(group, to, slots);
        }
        if self.one_in(60) {
            let id = 1 + self.random.next_u64() % self.topology.next_migration_id.max(1);
            self.topology.apply(&TopologyCommand::CancelMigration { id });
        }
        if self.one_in(40) {
            // Another one leads, which may know less.
            self.migrators[group] = Migrator::default();
        }
        if self.one_in(80) {
            let copies = self.copies[group].len() as u64;
            let copy = match copies {
                0 => None,
                _ if self.one_in(8) => None,
                // Mostly a late one.
                _ => {
                    let back = (self.random.next_u64() % copies).min(self.random.next_u64() % copies);
                    Some(self.copies[group][(copies - 1 - back) as usize].clone())
                }
            };
            self.promote(group, copy);
        }
    }

    fn check_served(&self) {
        for one in 0..GROUPS as usize {
            for two in 0..one {
                let (a, b) = (self.served(one), self.served(two));
                assert!(
                    !a.overlaps(&b),
                    "groups {one} and {two} serve the same slots: {:?} {:?}",
                    self.migrations(one),
                    self.migrations(two)
                );
            }
        }
    }

    fn is_quiet(&self) -> bool {
        self.topology.migrations.is_empty()
            && (0..GROUPS as usize).all(|group| {
                let migrations = self.migrations(group);
                migrations.touches().is_none() && !migrations.has_leftovers() && !self.awaits(group)
            })
    }

    fn settle(&mut self) {
        self.lossy = false;
        for _ in 0..5000 {
            if self.is_quiet() {
                return self.check_owned();
            }
            let group = self.any();
            self.act(group);
            self.hear();
            self.check_served();
        }
        let all: Vec<_> =
            (0..GROUPS as usize).map(|group| (self.migrations(group), self.awaits(group))).collect();
        panic!("no end: {:#?} {all:#?}", self.topology.migrations);
    }

    /// Each slot is where the topology says, with what is counted, and nothing is left elsewhere.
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
fn whatever_copies_lack_each_slot_has_one_owner() {
    let mut promotions = 0;
    for seed in 0..25 {
        let mut world = World::new(seed);
        for _ in 0..1500 {
            world.stir();
            let group = world.any();
            world.act(group);
            world.check_served();
        }
        world.settle();
        promotions += world.promotions;
    }
    assert!(promotions > 75, "{promotions}");
}

/// The target goes on from a copy that has everything that came, and lacks that it owns it; the source has removed it.
#[test]
fn what_came_is_served_if_the_source_has_removed_it() {
    let mut world = World::new(6);
    world.lossy = false;
    (0..300).for_each(|_| world.write());
    let records = world.records();
    assert!(world.order(0, 1, span(0, 2999)));
    let mut copy = None;
    while world.migrations(0).done() == 0 || world.migrations(0).has_leftovers() {
        if world.has_received(1) {
            copy = Some(world.groups[1].rows.0.lock().clone());
        }
        world.act(0);
    }
    world.promote(1, copy);
    world.settle();
    assert_eq!(world.topology.slots.count(0), 3000);
    assert_eq!(world.records(), records);
    assert!(world.groups[1].published().counters.version > 1 << 40);
}
