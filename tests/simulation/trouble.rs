//! What goes wrong, one trouble after another.

use crate::node::{Death, Nodes, Subject, at};
use crate::operator::Task;
use crate::system::{MS, Place, SECOND, System};
use crate::themes::Trouble::{self, *};
use crate::world::World;
use catstore::cluster::membership::index_of;
use catstore::cluster::slot_migration::{MigrationPhase, SlotSet, SlotSpan};
use catstore::cluster::slots::SLOT_COUNT;
use catstore::cluster::topology::{RebalanceOptions, TopologyCommand};
use catstore::replica::envelope::MASTERS;
use catstore::replica::keyspace::Keyspace;
use catstore::replica::topology::TopologyMachine;

/// Where somebody is lost in a migration. The later phases are short, and some are rare: they come more often.
const PHASES: [MigrationPhase; 7] = [
    MigrationPhase::Copy,
    MigrationPhase::CatchUp,
    MigrationPhase::Frozen,
    MigrationPhase::Cleanup,
    MigrationPhase::Cleanup,
    MigrationPhase::Abort,
    MigrationPhase::Abort,
];

impl World {
    /// Something goes wrong; the next trouble is planned.
    pub fn trouble(&mut self) {
        if !self.sys.faults {
            return;
        }
        let pause = self.sys.between(0, 2 * self.theme.pause * MS);
        self.sys.after(pause, World::trouble);
        let group = self.sys.pick(&self.workers.groups());
        if let (Some(trouble), Some(group)) = (self.sys.pick(self.theme.troubles), group) {
            self.go_wrong(trouble, group);
        }
    }

    pub fn go_wrong(&mut self, trouble: Trouble, group: u32) {
        let at_masters = self.sys.one_in(if self.theme.name == "masters" { 2 } else { 6 });
        let leader = self.workers.leader(group).map(|(node, _)| node.id);
        let until = self.sys.now + self.sys.between(300, 5000) * MS;
        let everybody = self.everybody();
        match trouble {
            // For as long as a leader takes a lost learner for alive, a lone voter that gives way would make that one the
            // only voter.
            Close | HandOver | Unheard | Outgoing
                if !self.operator.is_idle() && self.voters(group).len() < 2 => {}
            Partition => {
                let (one, other): (Vec<Place>, Vec<Place>) =
                    everybody.iter().partition(|_| self.sys.one_in(2));
                one.iter().for_each(|place| self.sys.net.isolate(*place, &other, until));
            }
            OneWay => {
                let Some(one) = self.sys.pick(&everybody) else { return };
                for other in everybody {
                    let (from, to) = if until.is_multiple_of(2) { (one, other) } else { (other, one) };
                    if self.sys.one_in(2) {
                        self.sys.net.cut(from, to, until);
                    }
                }
            }
            CutLeader if at_masters => {
                let leader = self.masters.leader(MASTERS).map(|(node, _)| node.place());
                leader.iter().for_each(|leader| self.sys.net.isolate(*leader, &everybody, until));
            }
            CutLeader => {
                let Some(leader) = leader else { return };
                self.hurry(leader);
                self.sys.net.isolate(Place::Worker(leader), &everybody, until);
            }
            Loss | Delays | Repeats => {
                let (much, longest) = (self.sys.between(20, 300), self.sys.between(20, 1500) * MS);
                match trouble {
                    Loss => self.sys.net.lose = much,
                    Repeats => self.sys.net.repeat = much,
                    _ => (self.sys.net.slow, self.sys.net.longest) = (much, longest),
                }
                let calm = |world: &mut World| {
                    (world.sys.net.lose, world.sys.net.repeat, world.sys.net.slow) = (0, 0, 0);
                };
                self.sys.after(until - self.sys.now, calm);
            }
            PowerAll => {
                for id in self.workers.there(group) {
                    let soon = self.sys.between(0, 2 * MS);
                    at::<Keyspace>(&mut self.sys, id, soon, |node, sys| node.die(sys, Death::Power));
                }
            }
            Join => {
                if self.workers.there(group).len() + self.operator.joining() < self.most_workers as usize {
                    self.order(Task::Join { group: Some(group), replace: None });
                }
            }
            JoinMaster => {
                if self.masters.there(MASTERS).len() < 4 && self.operator.is_idle() {
                    self.order(Task::JoinMaster { replace: None });
                }
            }
            Replace => self.lose::<Keyspace>(group),
            LoseMaster => {
                if self.masters.there(MASTERS).len() > 2 {
                    self.lose::<TopologyMachine>(MASTERS);
                }
            }
            Leave => {
                let there = self.workers.there(group);
                let victim = leader.filter(|_| self.sys.one_in(2)).or(self.sys.pick(&there));
                let settled = there.len() > 1 && self.operator.is_idle() && !self.somebody_leaves(group);
                if let Some(index) = victim.filter(|_| settled).and_then(index_of) {
                    self.order(Task::Order(TopologyCommand::DrainMember { index }));
                }
            }
            Missed => {
                // Its group goes on with it until it hears of that.
                let Some(victim) = self.dispensable::<Keyspace>(group) else { return };
                let masters: Vec<Place> =
                    self.masters.there(MASTERS).into_iter().map(Place::Master).collect();
                let until = self.sys.now + 20 * SECOND;
                self.sys.net.isolate(Place::Worker(victim), &masters, until);
                self.workers.0.entry(victim).and_modify(|node| node.given_up = true);
                self.order(Task::Join { group: Some(group), replace: index_of(victim) });
            }
            BackAtOnce => self.back_at_once(group),
            Outgoing => self.outgoing_leads(group),
            Unheard => {
                let Some(leader) = leader else { return };
                self.hurry(leader);
                let others = self.places(group);
                let later = self.sys.between(1500, 6000) * MS;
                self.hand_over(leader, later);
                let soon = self.sys.between(0, 2 * MS);
                self.sys.after(soon, move |world| {
                    for other in others {
                        world.sys.net.cut(other, Place::Worker(leader), until);
                    }
                });
            }
            Learners => {
                let Some((leader, membership)) = self.workers.led(group) else { return };
                self.hurry(leader);
                self.part(group, &[membership.learners, vec![leader]].concat());
            }
            SplitJoint => self.traps.push(Box::new(move |world| {
                // Whoever votes in the new configuration only is left alone with the leader.
                let joint = world.workers.led(group).filter(|(_, joint)| !joint.voters_outgoing.is_empty());
                let Some((leader, joint)) = joint else { return false };
                let new = joint.voters.into_iter().filter(|id| !joint.voters_outgoing.contains(id));
                world.hurry(leader);
                world.part(group, &new.chain([leader]).collect::<Vec<u64>>());
                true
            })),
            BreakPull => self.traps.push(Box::new(move |world| {
                let pulls = world.workers.running(group).find_map(|(_, up)| up.pull.as_ref());
                let Some(source) = pulls.map(|pull| pull.from) else { return false };
                if world.sys.one_in(2) {
                    world.die(Place::Worker(source), Death::Kill);
                } else {
                    world.part(group, &[source]);
                }
                true
            })),
            MigrateSlots => self.migrate_slots(group),
            CancelMigration => {
                let migrations =
                    self.topology().map(|topology| topology.migrations.keys().copied().collect());
                let migrations: Vec<u64> = migrations.unwrap_or_default();
                if let Some(id) = self.sys.pick(&migrations) {
                    self.order(Task::Order(TopologyCommand::CancelMigration { id }));
                }
            }
            StrikeMigration => self.strike_migration(),
            Drain => {
                let Some(topology) = self.topology() else { return };
                let groups = self.workers.groups().into_iter();
                let draining = groups.into_iter().find(|group| topology.group(*group).draining);
                let (group, undo) = (draining.unwrap_or(group), draining.is_some());
                self.order(Task::Order(TopologyCommand::DrainGroup { group, undo }));
            }
            FoundGroup => {
                if self.workers.groups().len() < 3 && self.operator.joining() == 0 {
                    self.order(Task::Join { group: None, replace: None });
                }
            }
            Share => {
                let wish = RebalanceOptions { accept_fewer_copies: self.sys.one_in(2) };
                self.order(Task::Order(TopologyCommand::Rebalance(Some(wish))));
            }
            _ if at_masters => single(&mut self.sys, &mut self.masters, MASTERS, trouble),
            _ => single(&mut self.sys, &mut self.workers, group, trouble),
        }
    }

    pub fn hand_over(&mut self, worker: u64, later: u64) {
        at::<Keyspace>(&mut self.sys, worker, 0, move |node, sys| node.leave(sys, later));
    }

    /// Where the workers of a group are.
    pub fn places(&self, group: u32) -> Vec<Place> {
        self.workers.there(group).into_iter().map(Place::Worker).collect()
    }

    pub fn voters(&self, group: u32) -> Vec<u64> {
        self.workers.led(group).map_or(Vec::new(), |(_, membership)| membership.voters)
    }

    fn everybody(&self) -> Vec<Place> {
        let masters = self.masters.there(MASTERS).into_iter().map(Place::Master);
        let workers = self.workers.0.values().filter(|node| !node.gone).map(|node| node.place());
        masters.chain(workers).collect()
    }

    pub fn die(&mut self, place: Place, death: Death) {
        match place {
            Place::Master(id) => {
                at::<TopologyMachine>(&mut self.sys, id, 0, move |node, sys| node.die(sys, death))
            }
            Place::Worker(id) => at::<Keyspace>(&mut self.sys, id, 0, move |node, sys| node.die(sys, death)),
            Place::Client(_) => {}
        }
    }

    /// Nothing passes between these members of a group and all others for a while.
    pub fn part(&mut self, group: u32, with: &[u64]) {
        let until = self.sys.now + self.sys.between(1500, 5000) * MS;
        let others = self.workers.there(group).into_iter().filter(|id| !with.contains(id));
        let others: Vec<Place> = others.map(Place::Worker).collect();
        with.iter().for_each(|one| self.sys.net.isolate(Place::Worker(*one), &others, until));
    }

    /// Somebody is cut off for so long that it wants to lead. Then a follower dies and comes back at once, while its leader
    /// cannot reach it.
    fn back_at_once(&mut self, group: u32) {
        let Some((leader, membership)) = self.workers.led(group) else { return };
        let others: Vec<u64> = membership.voters.into_iter().filter(|id| *id != leader).collect();
        let Some(follower) = self.sys.pick(&others).filter(|_| others.len() > 1) else { return };
        let others = self.places(group);
        // What is on its way arrives first, and nothing follows: whoever is cut off must not fall behind.
        self.quiet(self.sys.now + 3200 * MS);
        let cut_off = others.clone();
        self.sys.after(600 * MS, move |world| {
            let until = world.sys.now + 5 * SECOND;
            let cut_off: Vec<Place> =
                cut_off.into_iter().filter(|place| *place != Place::Worker(follower)).collect();
            world.sys.net.isolate(Place::Worker(leader), &cut_off, until);
        });
        let later = self.sys.between(1700, 3200) * MS;
        self.sys.after(later, move |world| {
            world.quiet(0);
            if !world.sys.faults || world.workers.led(group).is_none_or(|(now, _)| now != leader) {
                return;
            }
            world.hurry(leader);
            let until = world.sys.now + world.sys.between(900, 2500) * MS;
            world.sys.net.isolate(Place::Worker(leader), &others, until);
            let soon = world.sys.between(1, 60) * MS;
            if let Some(node) = world.workers.0.get_mut(&follower) {
                world.sys.count("follower back at once");
                node.fall(&mut world.sys, Death::Kill);
                at::<Keyspace>(&mut world.sys, follower, soon, |node, sys| node.start(sys));
            }
        });
    }

    /// Some slots of a group are to move to another group; perhaps back again as soon as they are there.
    fn migrate_slots(&mut self, from: u32) {
        let mut others = self.workers.groups();
        others.retain(|group| *group != from);
        let (Some(to), Some(topology)) = (self.sys.pick(&others), self.topology()) else { return };
        let (from, to, owned) = match topology.migrations.values().next() {
            // What is about to come goes back.
            Some(order) if self.sys.one_in(3) => (order.to, order.from, order.slots.clone()),
            _ => (from, to, topology.slots.slots_of(from)),
        };
        let first = self.sys.between(0, u64::from(SLOT_COUNT) - 1) as u16;
        let last = (first + self.sys.between(1000, 8000) as u16).min(SLOT_COUNT - 1);
        let part = |span: &SlotSpan| SlotSpan { first: span.first.max(first), last: span.last.min(last) };
        let some = SlotSet::from_spans(owned.spans().iter().map(part).collect::<Vec<SlotSpan>>());
        let slots = if self.sys.one_in(3) { owned } else { some };
        self.order(Task::Order(TopologyCommand::StartMigration { from, to, slots }));
    }

    /// Somebody is to be lost as soon as a migration is in some phase.
    fn strike_migration(&mut self) {
        let phase = PHASES[self.sys.random.up_to(PHASES.len() - 1)];
        let (whom, how) = (self.sys.between(0, 4), self.sys.between(0, 2));
        let strike = move |world: &mut World| {
            let migrations = |id: &u64| {
                let (node, up) = world.workers.up(*id)?;
                let facts = world.carriers.get(id)?.facts(node, up)?;
                Some((*id, up.live.1.migrations.outgoing.as_ref().filter(|_| facts.phase == phase)?.to))
            };
            let Some((source, target)) = world.workers.0.keys().find_map(migrations) else { return false };
            let lost: Vec<Place> = match whom {
                0 | 1 => vec![Place::Worker(source)],
                2 | 3 => world.workers.leader(target).iter().map(|(node, _)| node.place()).collect(),
                _ => world.masters.there(MASTERS).into_iter().map(Place::Master).collect(),
            };
            world.sys.count("somebody lost in a migration");
            let until = world.sys.now + world.sys.between(300, 6000) * MS;
            for place in lost {
                match how {
                    0 => world.die(place, Death::Kill),
                    1 => world.die(place, Death::Power),
                    _ => world.sys.net.isolate(place, &world.everybody(), until),
                }
            }
            true
        };
        if self.traps.len() < 5 {
            self.traps.push(Box::new(strike));
        }
    }
}

/// Trouble of one machine.
fn single<M: Subject>(sys: &mut System, nodes: &mut Nodes<M>, group: u32, trouble: Trouble) {
    let leader = nodes.leader(group).map(|(node, _)| node.id).filter(|_| sys.one_in(3));
    let Some(id) = leader.or(sys.pick(&nodes.there(group))) else { return };
    let Some(node) = nodes.0.get_mut(&id).filter(|node| node.up.is_some()) else { return };
    match trouble {
        Kill => node.die(sys, Death::Kill),
        Power => node.die(sys, Death::Power),
        Crash => node.disk.crash_at(sys.between(1, 30)),
        DiskError => node.disk.fail_at(sys.between(1, 20)),
        Pause => {
            // Half of them are longer than a lease, and some than the election timeout.
            let longest = if sys.one_in(2) { 900 } else { 5000 };
            node.paused_until = sys.now + sys.between(50, longest) * MS;
        }
        SlowDisk => {
            node.slow_disk = (sys.between(5, 1500) * MS, sys.now + sys.between(500, 5000) * MS);
        }
        DaySet => {
            let most = if sys.one_in(2) { 2000 } else { 400 * 24 * 3_600_000 };
            node.clock.wrong = sys.between(0, 2 * most) as i64 - most as i64;
        }
        _ => {
            let (least, most) = if trouble == Close { (0, 1500) } else { (2000, 9000) };
            let later = sys.between(least, most) * MS;
            node.leave(sys, later);
        }
    }
}
