//! Fault injection.

use crate::cluster::instrumented::Instrumented;
use crate::cluster::node::{Node, Nodes, SimMachine, StopKind, at};
use crate::cluster::operator::Task;
use crate::faults::profiles::Fault::{self, *};
use crate::system::{Endpoint, MS, SECOND, System};
use crate::world::World;
use catstore::internals::cluster::membership::index_of;
use catstore::internals::cluster::topology::{RebalanceOptions, TopologyCommand};
use catstore::internals::node::topology::TopologyMachine;
use catstore::internals::replica::raft::envelope::MASTERS;
use catstore_client::api::slots::SLOT_COUNT;
use catstore_client::api::{MigrationPhase, SlotSet, SlotSpan};

const DAY_MS: u64 = 24 * 3_600_000;

/// The migration phases in which to inject a failure. Short or rare phases are listed twice.
const PHASES: [MigrationPhase; 7] = [
    MigrationPhase::Copy,
    MigrationPhase::CatchUp,
    MigrationPhase::Frozen,
    MigrationPhase::Release,
    MigrationPhase::Release,
    MigrationPhase::Abort,
    MigrationPhase::Abort,
];

impl World {
    /// Injects a random fault and schedules the next one.
    pub fn inject_next_fault(&mut self) {
        if !self.sys.faults_enabled {
            return;
        }
        let delay = self.sys.between(0, 2 * self.profile.interval_ms * MS);
        self.sys.after(delay, World::inject_next_fault);
        let group = self.sys.pick(&self.workers.groups());
        let may_fail = group.is_some() && self.sys.may_fail();
        let fault = self.sys.pick(self.profile.faults);
        if may_fail && let (Some(fault), Some(group)) = (fault, group) {
            self.inject_fault(fault, group);
        }
    }

    pub fn inject_fault(&mut self, fault: Fault, group: u32) {
        let targets_masters = self.sys.one_in(if self.profile.name == "masters" { 2 } else { 6 });
        let leader = self.workers.leader(group).map(|(node, _)| node.id);
        let until = self.sys.now + self.sys.between(300, 5000) * MS;
        let all_nodes = self.all_endpoints();
        match fault {
            // While the leader still considers a lost learner alive, a sole voter that steps down would make
            // that learner the only voter.
            Close | LeadershipTransfer | UnacknowledgedTransfer | OutgoingLeader
                if !self.operator.is_idle() && self.voters(group).len() < 2 => {}
            Partition => {
                let (left, right): (Vec<Endpoint>, Vec<Endpoint>) =
                    all_nodes.iter().partition(|_| self.sys.one_in(2));
                left.iter().for_each(|endpoint| self.sys.net.isolate(*endpoint, &right, until));
            }
            OneWayPartition => {
                let Some(chosen) = self.sys.pick(&all_nodes) else { return };
                for other in all_nodes {
                    let (from, to) = if until.is_multiple_of(2) { (chosen, other) } else { (other, chosen) };
                    if self.sys.one_in(2) {
                        self.sys.net.cut(from, to, until);
                    }
                }
            }
            IsolateLeader if targets_masters => {
                let leader = self.masters.leader(MASTERS).map(|(node, _)| node.endpoint());
                leader.iter().for_each(|leader| self.sys.net.isolate(*leader, &all_nodes, until));
            }
            IsolateLeader => {
                let Some(leader) = leader else { return };
                self.start_burst(leader);
                self.sys.net.isolate(Endpoint::Worker(leader), &all_nodes, until);
            }
            FreezeLeader => {
                let Some(leader) = leader else { return };
                self.start_burst(leader);
                let delay = self.sys.between(0, 500) * MS;
                self.sys.after(delay, move |world| world.freeze_leader(group, leader));
            }
            MessageLoss | Delays | Duplicates => {
                let rate = self.sys.between(20, 300);
                let max_delay = self.sys.between(20, 1500) * MS;
                match fault {
                    MessageLoss => self.sys.net.loss_rate = rate,
                    Duplicates => self.sys.net.duplicate_rate = rate,
                    _ => {
                        self.sys.net.delay_rate = rate;
                        self.sys.net.max_delay = max_delay;
                    }
                }
                let heal = |world: &mut World| {
                    world.sys.net.loss_rate = 0;
                    world.sys.net.duplicate_rate = 0;
                    world.sys.net.delay_rate = 0;
                };
                self.sys.after(until - self.sys.now, heal);
            }
            GroupPowerLoss => {
                for id in self.workers.member_ids(group) {
                    let delay = self.sys.between(0, 2 * MS);
                    at::<Instrumented>(&mut self.sys, id, delay, |node, sys| {
                        node.stop_and_restart(sys, StopKind::PowerLoss)
                    });
                }
            }
            Join => {
                if self.workers.member_ids(group).len() + self.operator.joining()
                    < self.max_workers_per_group as usize
                {
                    self.submit_task(Task::Join { group: Some(group), replace: None });
                }
            }
            JoinMaster => {
                if self.masters.member_ids(MASTERS).len() < 4 && self.operator.is_idle() {
                    self.submit_task(Task::JoinMaster { replace: None });
                }
            }
            Replace => self.lose_node::<Instrumented>(group),
            LoseMaster => {
                if self.masters.member_ids(MASTERS).len() > 2 {
                    self.lose_node::<TopologyMachine>(MASTERS);
                }
            }
            Leave => {
                let member_ids = self.workers.member_ids(group);
                let targets_leader = leader.is_some() && self.sys.one_in(2);
                let any_member = self.sys.pick(&member_ids);
                let victim = if targets_leader { leader } else { any_member };
                let settled =
                    member_ids.len() > 1 && self.operator.is_idle() && !self.has_leaving_member(group);
                if settled && let Some(index) = victim.and_then(index_of) {
                    self.submit_task(Task::Command(TopologyCommand::DrainMember {
                        index,
                        accept_fewer_copies: true,
                    }));
                }
            }
            ReplaceLiveWorker => {
                // The group keeps using the worker until it learns of the replacement.
                let Some(victim) = self.pick_expendable::<Instrumented>(group) else { return };
                let masters: Vec<Endpoint> =
                    self.masters.member_ids(MASTERS).into_iter().map(Endpoint::Master).collect();
                let until = self.sys.now + 20 * SECOND;
                self.sys.net.isolate(Endpoint::Worker(victim), &masters, until);
                self.workers.0.entry(victim).and_modify(|node| node.abandoned = true);
                self.submit_task(Task::Join { group: Some(group), replace: index_of(victim) });
            }
            RollBack if targets_masters => self.roll_back::<TopologyMachine>(MASTERS),
            RollBack => self.roll_back::<Instrumented>(group),
            QuickRestart => self.restart_follower_quickly(group),
            OutgoingLeader => self.elect_outgoing_voter(group),
            UnacknowledgedTransfer => {
                let Some(leader) = leader else { return };
                self.start_burst(leader);
                let others = self.endpoints(group);
                let shutdown_delay = self.sys.between(1500, 6000) * MS;
                self.transfer_leadership(leader, shutdown_delay);
                let delay = self.sys.between(0, 2 * MS);
                self.sys.after(delay, move |world| {
                    for other in others {
                        world.sys.net.cut(other, Endpoint::Worker(leader), until);
                    }
                });
            }
            IsolateWithLearners => {
                let Some((leader, membership)) = self.workers.leader_membership(group) else { return };
                self.start_burst(leader);
                self.partition(group, &[membership.learners, vec![leader]].concat());
            }
            SplitJoint => self.triggers.push(Box::new(move |world| {
                // Cut off the leader and the members that vote only in the incoming configuration from the
                // rest of the group.
                let joint = world
                    .workers
                    .leader_membership(group)
                    .filter(|(_, joint)| !joint.voters_outgoing.is_empty());
                let Some((leader, joint)) = joint else { return false };
                let new = joint.voters.into_iter().filter(|id| !joint.voters_outgoing.contains(id));
                world.start_burst(leader);
                world.partition(group, &new.chain([leader]).collect::<Vec<u64>>());
                true
            })),
            InterruptSnapshot => self.triggers.push(Box::new(move |world| {
                let active = world.workers.running(group).find_map(|(_, process)| process.transfer.as_ref());
                let Some(source) = active.map(|transfer| transfer.from) else { return false };
                if world.sys.one_in(2) {
                    world.stop_and_restart(Endpoint::Worker(source), StopKind::Kill);
                } else {
                    world.partition(group, &[source]);
                }
                true
            })),
            MigrateSlots => self.migrate_slots(group),
            CancelMigration => {
                let migrations =
                    self.topology().map(|topology| topology.migrations.keys().copied().collect());
                let migrations: Vec<u64> = migrations.unwrap_or_default();
                if let Some(id) = self.sys.pick(&migrations) {
                    self.submit_task(Task::Command(TopologyCommand::CancelMigration { id }));
                }
            }
            FailDuringMigration => self.fail_during_migration(),
            Drain => {
                let Some(topology) = self.topology() else { return };
                let groups = self.workers.groups().into_iter();
                let draining = groups.into_iter().find(|group| topology.group(*group).draining);
                let group = draining.unwrap_or(group);
                let undo = draining.is_some();
                self.submit_task(Task::Command(TopologyCommand::DrainGroup { group, undo }));
            }
            CreateGroup => {
                if self.workers.groups().len() < 3 && self.operator.joining() == 0 {
                    self.submit_task(Task::Join { group: None, replace: None });
                }
            }
            RebalanceSlots => {
                let options = RebalanceOptions { accept_fewer_copies: self.sys.one_in(2) };
                self.submit_task(Task::Command(TopologyCommand::Rebalance(Some(options))));
            }
            _ => {
                if targets_masters {
                    inject_node_fault(&mut self.sys, &mut self.masters, MASTERS, fault);
                } else {
                    inject_node_fault(&mut self.sys, &mut self.workers, group, fault);
                }
            }
        }
    }

    pub fn transfer_leadership(&mut self, worker: u64, shutdown_delay: u64) {
        at::<Instrumented>(&mut self.sys, worker, 0, move |node, sys| node.leave(sys, shutdown_delay));
    }

    /// Returns the endpoints of a group's workers.
    pub fn endpoints(&self, group: u32) -> Vec<Endpoint> {
        self.workers.member_ids(group).into_iter().map(Endpoint::Worker).collect()
    }

    pub fn voters(&self, group: u32) -> Vec<u64> {
        self.workers.leader_membership(group).map_or(Vec::new(), |(_, membership)| membership.voters)
    }

    fn all_endpoints(&self) -> Vec<Endpoint> {
        let masters = self.masters.member_ids(MASTERS).into_iter().map(Endpoint::Master);
        let workers = self.workers.0.values().filter(|node| !node.removed).map(|node| node.endpoint());
        masters.chain(workers).collect()
    }

    pub fn stop_and_restart(&mut self, endpoint: Endpoint, kind: StopKind) {
        match endpoint {
            Endpoint::Master(id) => {
                at::<TopologyMachine>(&mut self.sys, id, 0, move |node, sys| node.stop_and_restart(sys, kind))
            }
            Endpoint::Worker(id) => {
                at::<Instrumented>(&mut self.sys, id, 0, move |node, sys| node.stop_and_restart(sys, kind))
            }
            Endpoint::Client(_) => {}
        }
    }

    /// Temporarily partitions the members in `side` from the rest of the group.
    pub fn partition(&mut self, group: u32, side: &[u64]) {
        let until = self.sys.now + self.sys.between(1500, 5000) * MS;
        let others = self.workers.member_ids(group).into_iter().filter(|id| !side.contains(id));
        let others: Vec<Endpoint> = others.map(Endpoint::Worker).collect();
        side.iter().for_each(|chosen| self.sys.net.isolate(Endpoint::Worker(*chosen), &others, until));
    }

    /// Freezes `leader` among writes. The clients turn to its successor, whose first entry may take a while,
    /// and return to it when it wakes up.
    fn freeze_leader(&mut self, group: u32, leader: u64) {
        let Some(node) = self.workers.0.get_mut(&leader).take_if(|_| self.sys.faults_enabled) else { return };
        let duration = self.sys.between(1500, 5000) * MS;
        pause(&mut self.sys, node, duration, true);
        let wakes_at = self.sys.now + duration;
        let until = wakes_at + self.sys.between(0, 1000) * MS;
        self.sys.net.isolate(Endpoint::Worker(leader), &self.all_endpoints(), until);
        self.sys.after(duration - 50 * MS, move |world| world.start_burst(leader));

        let sync_time = self.sys.between(1, 150) * MS;
        for node in self.workers.0.values_mut().filter(|node| node.group == group) {
            node.slow_disk = (sync_time, wakes_at);
        }
        self.triggers.push(Box::new(move |world| {
            let successor = world.workers.leader(group).map(|(node, _)| node.id).filter(|id| *id != leader);
            successor.inspect(|successor| world.start_burst(*successor)).is_some() || world.sys.now > wakes_at
        }));
    }

    /// Cuts all but one follower off from the leader until they start an election. Then kills and immediately
    /// restarts the remaining follower. The leader is cut off from it as soon as its probation ends, usually before the
    /// first heartbeat, so only the promise that it makes at its start protects the lease.
    fn restart_follower_quickly(&mut self, group: u32) {
        let Some((leader, membership)) = self.workers.leader_membership(group) else { return };
        let others: Vec<u64> = membership.voters.into_iter().filter(|id| *id != leader).collect();
        let Some(follower) = self.sys.pick(&others) else { return };
        if others.len() < 2 {
            return;
        }
        let others = self.endpoints(group);
        // Stop writes and let messages in flight arrive, so that the isolated members do not fall behind.
        self.pause_writes(self.sys.now + 4 * SECOND);
        let cut_off = others.clone();
        self.sys.after(600 * MS, move |world| {
            let until = world.sys.now + 5 * SECOND;
            let cut_off: Vec<Endpoint> =
                cut_off.into_iter().filter(|endpoint| *endpoint != Endpoint::Worker(follower)).collect();
            world.sys.net.isolate(Endpoint::Worker(leader), &cut_off, until);
        });
        let restart_delay = self.sys.between(1700, 3200) * MS;
        self.sys.after(restart_delay, move |world| {
            if !world.sys.faults_enabled
                || world.workers.leader_membership(group).is_none_or(|(current, _)| current != leader)
            {
                return;
            }
            let delay = world.sys.between(1, 60) * MS;
            if let Some(node) = world.workers.0.get_mut(&follower) {
                world.sys.count("follower restarted quickly");
                node.stop(&mut world.sys, StopKind::Kill);
                at::<Instrumented>(&mut world.sys, follower, delay, |node, sys| node.start(sys));
            }
            let deadline = world.sys.now + SECOND;
            world.triggers.push(Box::new(move |world| {
                let restarted = world.workers.process(follower);
                if restarted.is_none_or(|(_, process)| process.member.is_on_probation()) {
                    return world.sys.now > deadline;
                }
                world.pause_writes(0);
                world.start_burst(leader);
                let until = world.sys.now + world.sys.between(900, 2500) * MS;
                world.sys.net.isolate(Endpoint::Worker(leader), &others, until);
                true
            }));
        });
    }

    /// Starts a migration of some or all of a group's slots.
    fn migrate_slots(&mut self, from: u32) {
        let mut others = self.workers.groups();
        others.retain(|group| *group != from);
        let (Some(to), Some(topology)) = (self.sys.pick(&others), self.topology()) else { return };
        let (from, to, owned) = match topology.migrations.values().next() {
            // Send the slots of a pending migration straight back.
            Some(pending) if self.sys.one_in(3) => (pending.to, pending.from, pending.slots.clone()),
            _ => (from, to, topology.slots.slots_of(from)),
        };
        let first = self.sys.between(0, u64::from(SLOT_COUNT) - 1) as u16;
        let last = (first + self.sys.between(1000, 8000) as u16).min(SLOT_COUNT - 1);
        let clamp = |span: &SlotSpan| SlotSpan { first: span.first.max(first), last: span.last.min(last) };
        let subset = SlotSet::from_spans(owned.spans().iter().map(clamp).collect::<Vec<SlotSpan>>());
        let slots = if self.sys.one_in(3) { owned } else { subset };
        self.submit_task(Task::Command(TopologyCommand::StartMigration { from, to, slots }));
    }

    /// Arms a trigger that fails the source leader, the target leader or all masters in a random migration
    /// phase.
    fn fail_during_migration(&mut self) {
        let phase = PHASES[self.sys.random.up_to(PHASES.len() - 1)];
        let victim_kind = self.sys.between(0, 4);
        let failure_kind = self.sys.between(0, 2);
        let trigger = move |world: &mut World| {
            let source_and_target = |id: &u64| {
                let (node, process) = world.workers.process(*id)?;
                let progress = world.drivers.get(id)?.progress(node, process)?;
                if progress.phase != phase {
                    return None;
                }
                let outgoing = process.live.published.control.migrations.outgoing.as_ref()?;
                Some((*id, outgoing.to))
            };
            let Some((source, target)) = world.workers.0.keys().find_map(source_and_target) else {
                return false;
            };
            let victims: Vec<Endpoint> = match victim_kind {
                0 | 1 => vec![Endpoint::Worker(source)],
                2 | 3 => world.workers.leader(target).iter().map(|(node, _)| node.endpoint()).collect(),
                _ => world.masters.member_ids(MASTERS).into_iter().map(Endpoint::Master).collect(),
            };
            world.sys.count("failure during a migration");
            let until = world.sys.now + world.sys.between(300, 6000) * MS;
            for endpoint in victims {
                match failure_kind {
                    0 => world.stop_and_restart(endpoint, StopKind::Kill),
                    1 => world.stop_and_restart(endpoint, StopKind::PowerLoss),
                    _ => world.sys.net.isolate(endpoint, &world.all_endpoints(), until),
                }
            }
            true
        };
        if self.triggers.len() < 5 {
            self.triggers.push(Box::new(trigger));
        }
    }
}

/// Suspends a node. Its clocks stop only in the runs in which they need not be exact.
fn pause<M: SimMachine>(sys: &mut System, node: &mut Node<M>, duration: u64, stops_clocks: bool) {
    if stops_clocks && !sys.has_exact_clocks {
        node.freeze(sys, duration);
    } else {
        node.paused_until = sys.now + duration;
    }
}

/// Injects a fault that affects a single node.
fn inject_node_fault<M: SimMachine>(sys: &mut System, nodes: &mut Nodes<M>, group: u32, fault: Fault) {
    let leader = nodes.leader(group).map(|(node, _)| node.id);
    let targets_leader = leader.is_some() && sys.one_in(3);
    let any_member = sys.pick(&nodes.member_ids(group));
    let victim = if targets_leader { leader } else { any_member };
    let Some(id) = victim else { return };
    let Some(node) = nodes.0.get_mut(&id).filter(|node| node.process.is_some()) else { return };
    match fault {
        Kill => node.stop_and_restart(sys, StopKind::Kill),
        PowerLoss => node.stop_and_restart(sys, StopKind::PowerLoss),
        SnapshotDisk => node.snapshot = Some(node.disk.snapshot(sys.random.next_u64())),
        Crash => node.disk.crash_at(sys.between(1, 30)),
        DiskError => node.disk.fail_at(sys.between(1, 20)),
        Pause => {
            // Half of the pauses may outlast a lease, and some of them the election timeout.
            let max_ms = if sys.one_in(2) { 900 } else { 5000 };
            let duration = sys.between(50, max_ms) * MS;
            let stops_clocks = sys.one_in(2);
            pause(sys, node, duration, stops_clocks);
        }
        SlowDisk => {
            node.slow_disk = (sys.between(5, 1500) * MS, sys.now + sys.between(500, 5000) * MS);
        }
        ClockJump if sys.has_exact_clocks => {}
        ClockJump => {
            // Include clock errors of more than 30 days, which a node does not mistake for downtime.
            let max = [2000, 25 * DAY_MS, 400 * DAY_MS][sys.random.up_to(2)];
            node.clock.wall_offset_ms = sys.between(0, 2 * max) as i64 - max as i64;
            if max > 2000 {
                sys.wrong_clocks.insert(node.endpoint());
                if sys.one_in(2) {
                    sys.count("restarted with a wrong clock");
                    node.stop(sys, StopKind::Kill);
                    let delay = sys.between(1, 300) * MS;
                    at(sys, id, delay, Node::<M>::start);
                }
            }
        }
        _ => {
            let (min, max) = if fault == Close { (0, 1500) } else { (2000, 9000) };
            let shutdown_delay = sys.between(min, max) * MS;
            node.leave(sys, shutdown_delay);
        }
    }
}
