//! Who looks after the cluster: workers and masters that join, or take the place of lost ones; heartbeats, and what comes back;
//! masters that declare who is dead, and order migrations. Everything goes through the topology.

use crate::migrator::Orders;
use crate::node::{Death, Node, Nodes, Subject, Up, at};
use crate::system::{MS, Place, SECOND, System};
use crate::world::{Answer, Caller, World};
use catstore::cluster::membership::{desired_membership, index_of, raft_id};
use catstore::cluster::planning;
use catstore::cluster::slots::SlotTable;
use catstore::cluster::topology::{GroupHealth, NodeEntry, Topology, TopologyCommand, TopologyReply};
use catstore::cluster::view::{RegisterRequest, WorkerReport, is_still_needed};
use catstore::replica::core::RaftRole;
use catstore::replica::envelope::{MASTERS, Sender};
use catstore::replica::keyspace;
use catstore::replica::machine::Machine;
use catstore::replica::topology::{self, TopologyMachine};
use std::collections::BTreeMap;

/// Who was not heard of for so long is not alive.
const ALIVE: u64 = 5 * SECOND;

/// Something that is asked of the masters until they answer.
#[derive(Debug, Clone)]
// There are few of them.
#[allow(clippy::large_enum_variant)]
pub enum Task {
    /// A worker with a new folder joins a group, perhaps in the place of a lost one; or founds one.
    Join { group: Option<u32>, replace: Option<u32> },
    /// A master with a new folder joins, perhaps in the place of a lost one.
    JoinMaster { replace: Option<u32> },
    /// Something is wanted, if it is possible.
    Order(TopologyCommand),
}

/// What masters and operator know.
pub struct Operator {
    /// What is still to be done.
    pub tasks: BTreeMap<u64, Task>,
    next: u64,
    /// What each master has heard of each worker, and when.
    heard: BTreeMap<(u64, u32), (u64, WorkerReport)>,
    /// Since when each master has missed somebody while it leads: master, true for workers, index.
    missed: BTreeMap<(u64, bool, u32), u64>,
    /// Who is silent for so long is unfit to vote.
    dead_after: u64,
    /// True while a machine is down that may be lost for good.
    pub losing: bool,
}

impl Operator {
    /// An operator of a cluster in which who is silent for `dead_after` is unfit.
    pub fn new(dead_after: u64) -> Operator {
        let (tasks, heard, missed) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Operator { tasks, next: 0, heard, missed, dead_after, losing: false }
    }

    /// True if nobody joins, is lost, is replaced or asked to leave.
    pub fn is_idle(&self) -> bool {
        let changes_nobody = |task: &Task| matches!(task, Task::Order(order) if !matches!(order, TopologyCommand::DrainMember { .. }));
        !self.losing && self.tasks.values().all(changes_nobody)
    }

    /// How many workers are on their way.
    pub fn joining(&self) -> usize {
        self.tasks.values().filter(|task| matches!(task, Task::Join { .. })).count()
    }

    /// What a master heard last of each worker, and whether that is alive.
    fn beats(&self, now: u64, master: u64) -> impl Iterator<Item = (&WorkerReport, bool)> {
        let own = self.heard.range((master, 0)..=(master, u32::MAX));
        own.map(move |(_, (at, facts))| (facts, now - at < ALIVE))
    }
}

impl Subject for TopologyMachine {
    fn place(id: u64) -> Place {
        Place::Master(id)
    }

    fn nodes(world: &mut World) -> (&mut Nodes<TopologyMachine>, &mut System) {
        (&mut world.masters, &mut world.sys)
    }

    fn answer(reply: TopologyReply, _: &Self::Published) -> Answer {
        Answer::Topology(reply)
    }
}

impl World {
    /// Something is wanted of the masters.
    pub fn order(&mut self, task: Task) {
        self.operator.next += 1;
        let number = self.operator.next;
        self.operator.tasks.insert(number, task);
        self.ask(number);
    }

    /// Asks the master that leads.
    fn ask(&mut self, number: u64) {
        let Some(task) = self.operator.tasks.get(&number).cloned() else { return };
        self.sys.after(700 * MS, move |world| world.ask(number));
        let Some((master, up)) = self.masters.leader(MASTERS) else { return };
        let (master, topology) = (master.id, up.member.machine().publish());
        let uuid = format!("n{number}");
        let (address, data) = (format!("{uuid}:1"), format!("/{uuid}"));
        let request = RegisterRequest { uuid, run_id: 1, address, data, ..RegisterRequest::default() };
        let command = match task {
            Task::Join { group, replace } => {
                let entry = group.map(|group| topology.group(group)).unwrap_or_default();
                // A group that is drained may wait for good until others have more members.
                if entry.dissolved || (entry.draining && !self.sys.faults && replace.is_none()) {
                    self.operator.tasks.remove(&number);
                    return;
                }
                let beats = || self.operator.beats(self.sys.now, master);
                let heard = match (group, replace) {
                    (Some(group), Some(_)) => topology.group_health(group, beats()),
                    _ => GroupHealth::default(),
                };
                let alive = beats().filter(|(_, alive)| *alive).map(|(facts, _)| facts.index).collect();
                let clone = group.filter(|_| replace.is_none());
                let clone = clone.map(|group| topology.members(group).next().unwrap_or(group));
                TopologyCommand::RegisterWorker {
                    request: RegisterRequest { clone, replace, ..request },
                    alive,
                    health: heard,
                }
            }
            Task::JoinMaster { replace } => {
                let lost = replace.and_then(|lost| topology.master_nodes.get(&lost));
                let (address, data) = lost.map_or((request.address, request.data), |lost| {
                    (lost.address.clone(), lost.data.clone())
                });
                let request = RegisterRequest { address, data, ..request };
                TopologyCommand::RegisterMaster { request, alive: Vec::new() }
            }
            Task::Order(command) => command,
        };
        let caller = Caller::Operator(number);
        at::<TopologyMachine>(&mut self.sys, master, 0, move |node, sys| node.submit(sys, caller, command));
    }

    /// The masters answer.
    pub fn told(&mut self, number: u64, answer: Answer) {
        let Answer::Topology(reply) = answer else { return };
        let Some(task) = self.operator.tasks.get(&number).cloned() else { return };
        let uuid = format!("n{number}");
        match (task, reply) {
            (
                Task::Join { replace, .. },
                TopologyReply::Registered { index, group, bootstrap: founds, slots, .. },
            ) => {
                let slots = SlotTable::from_ranges(slots).expect("slots in order");
                let rows = keyspace::initial_rows(&slots).expect("slots that encode");
                self.workers.add(&mut self.sys, (index, group), uuid, &rows, founds);
                self.sys.after(SECOND, move |world| world.beat(raft_id(index)));
                self.sys.count(if replace.is_some() { "worker replaced" } else { "worker joined" });
                if let Some(lost) = replace {
                    let later = self.sys.between(0, 15) * SECOND;
                    self.sys.after(later, move |world| world.come_back(raft_id(lost)));
                }
            }
            (Task::JoinMaster { replace }, TopologyReply::Registered { index, .. }) => {
                let empty = Topology { cluster: "c".into(), ..Topology::default() };
                let rows = topology::initial_rows(&empty).expect("a topology that encodes");
                self.masters.add(&mut self.sys, (index, MASTERS), uuid, &rows, false);
                self.sys.count(if replace.is_some() { "master replaced" } else { "master joined" });
            }
            (Task::Order(_), _) => {}
            (Task::Join { replace: Some(index), .. }, _) if !self.sys.faults => {
                // Its group may have come to depend on it since it was given up: who runs is not replaced any more.
                let node = self.workers.0.get_mut(&raft_id(index)).filter(|node| !node.gone);
                let Some(node) = node else { return };
                node.given_up = false;
            }
            // Not yet: somebody is alive, or no majority is.
            _ => return,
        }
        self.operator.tasks.remove(&number);
    }

    /// A worker that was replaced is there again.
    fn come_back(&mut self, id: u64) {
        let Some(node) = self.workers.0.get_mut(&id) else { return };
        if node.gone && self.sys.faults && self.sys.one_in(2) {
            self.sys.count("replaced worker came back");
            node.gone = false;
            node.start(&mut self.sys);
        }
    }

    /// A machine of a group goes down, and is lost if the others can do without it. A leader takes it for alive for a moment
    /// yet, and may just then make it the only voter: so it is down for a while before its disk counts as lost.
    pub fn lose<M: Subject>(&mut self, group: u32) {
        let Some(victim) = self.dispensable::<M>(group) else { return };
        self.operator.losing = true;
        let (nodes, sys) = M::nodes(self);
        if let Some(node) = nodes.0.get_mut(&victim) {
            node.fall(sys, Death::Power);
            (node.gone, node.given_up) = (true, true);
        }
        sys.after(7 * SECOND, move |world| world.lost::<M>(victim, 8));
    }

    /// Some machine that its group could do without for good.
    pub fn dispensable<M: Subject>(&mut self, group: u32) -> Option<u64> {
        let settled = self.operator.is_idle() && !self.somebody_leaves(group);
        let (nodes, sys) = M::nodes(self);
        let victim = sys.pick(&nodes.there(group))?;
        (settled && nodes.there(group).len() > 1 && nodes.can_lose(victim)).then_some(victim)
    }

    fn lost<M: Subject>(&mut self, id: u64, tries: u32) {
        let (nodes, sys) = M::nodes(self);
        let can_lose = nodes.can_lose(id);
        if !can_lose && tries > 0 && sys.faults {
            return sys.after(500 * MS, move |world| world.lost::<M>(id, tries - 1));
        }
        let Some(node) = nodes.0.get_mut(&id) else { return };
        if !can_lose {
            (node.gone, node.given_up) = (false, false);
            node.start(sys);
        }
        let (group, replace) = (Some(node.group), index_of(id));
        self.operator.losing = false;
        match M::place(id) {
            _ if !can_lose => {}
            Place::Worker(_) => self.order(Task::Join { group, replace }),
            _ => self.order(Task::JoinMaster { replace }),
        }
    }

    /// True while a worker runs, or may, that has been told to leave its group; or if no master knows.
    pub fn somebody_leaves(&self, group: u32) -> bool {
        let Some(topology) = self.topology() else { return true };
        let entry = |id: u64| topology.workers.get(&index_of(id)?);
        let leaves = |id: u64| entry(id).is_some_and(|entry| entry.removal_reason.is_some());
        self.workers.there(group).into_iter().any(leaves)
    }

    /// A worker tells a master that it is there.
    fn beat(&mut self, worker: u64) {
        let next = self.sys.between(500 * MS, 1200 * MS);
        self.sys.after(next, move |world| world.beat(worker));
        // In the end everybody has found the leader: nobody passes for dead because another one was told.
        let leader = self.masters.leader(MASTERS).map(|(node, _)| node.id);
        let some = self.sys.pick(&self.masters.there(MASTERS));
        let leader = leader.filter(|_| !self.sys.faults || !self.sys.one_in(4));
        let Some(master) = leader.or(some) else { return };
        for delay in self.sys.send(Place::Worker(worker), Place::Master(master)) {
            self.sys.after(delay, move |world| world.hear(master, worker));
        }
    }

    /// A master hears of a worker and tells it how the cluster looks, as far as it knows.
    fn hear(&mut self, master: u64, worker: u64) {
        let now = self.sys.now;
        let Some((_, up)) = awake(&self.masters, now, master) else { return };
        let (topology, leads) = (up.member.machine().publish(), up.status.role == RaftRole::Leader);
        let Some(facts) = self.facts(worker) else { return };
        let (index, group) = (facts.index, facts.group);
        self.operator.heard.insert((master, index), (now, facts));
        let view = topology.view();
        // A member stays until its group has let go of it; a dissolved one has nobody who could.
        let lately = self.operator.beats(now, master).filter(|(_, alive)| *alive).map(|(facts, _)| facts);
        let is_there = view.group(group).is_some_and(|group| !group.members.is_empty());
        let is_needed = is_there && is_still_needed(index, group, 1, lately).unwrap_or(true);
        let Some(node) = self.workers.0.get_mut(&worker) else { return };
        if leads && !is_needed && view.is_removed(index) {
            self.sys.count("removed worker stopped");
            node.fall(&mut self.sys, Death::Kill);
            node.gone = true;
            return;
        }
        let wanted = desired_membership(&view, group);
        let order = view.migrations.iter().find(|order| order.from == group).cloned();
        let takes = view.migrations.iter().find(|order| order.to == group).cloned();
        let orders = Orders { order, takes, next_migration: view.next_migration_id };
        for delay in self.sys.send(Place::Master(master), Place::Worker(worker)) {
            // Now and then a view comes late, behind newer ones.
            let late =
                if self.sys.faults && self.sys.one_in(6) { self.sys.between(0, 6 * SECOND) } else { 0 };
            let (wanted, orders) = (wanted.clone(), orders.clone());
            self.sys.after(delay + late, move |world| {
                world.carriers.entry(worker).or_default().orders = orders;
                if let Some(node) = world.workers.0.get_mut(&worker) {
                    node.job(&mut world.sys, move |up, _| {
                        up.member.want(wanted);
                        Ok(())
                    });
                }
            });
        }
    }

    /// What a worker says of itself.
    fn facts(&self, id: u64) -> Option<WorkerReport> {
        let (node, up) = self.workers.up(id)?;
        let core = up.member.core();
        let (membership, published) = (core.membership(), &up.live.1);
        let indices = |ids: &[u64]| ids.iter().filter_map(|id| index_of(*id)).collect();
        Some(WorkerReport {
            cluster: "c".into(),
            index: index_of(id)?,
            group: node.group,
            uuid: node.uuid.clone(),
            state: "open".into(),
            role: up.status.role.word().into(),
            term: up.status.term,
            applied: up.member.machine().position().index,
            leader: index_of(up.status.leader),
            voters: indices(&membership.voters),
            outgoing_voters: indices(&membership.voters_outgoing),
            learners: indices(&membership.learners),
            last_index: core.last_index(),
            last_term: core.last_term(),
            incarnation: 1,
            slots: published.slots.assigned_slots(),
            migration: self.carriers.get(&id).and_then(|carrier| carrier.facts(node, up)),
            last_outgoing_migration: published.migrations.done(),
            last_incoming_migration: published.migrations.received(),
            ..WorkerReport::default()
        })
    }

    /// Processes that have started since the masters heard of them say so.
    fn returned(&self, topology: &Topology) -> Vec<TopologyCommand> {
        let workers = self.workers.0.values().filter_map(|node| node.up.as_ref());
        let workers = workers.map(|up| (&up.own, &topology.workers));
        let masters = self.masters.0.values().filter_map(|node| node.up.as_ref());
        let masters = masters.map(|up| (&up.own, &topology.master_nodes));
        let register = |(own, entries): (&Sender, &BTreeMap<u32, NodeEntry>)| {
            let index = index_of(own.id);
            let entry = entries.get(&index?).filter(|entry| entry.removal_reason.is_none())?;
            let (uuid, address, data) = (entry.uuid.clone(), entry.address.clone(), entry.data.clone());
            let (starts, run, cluster) = (own.starts, own.run, Some(own.cluster.clone()));
            let known = RegisterRequest::default();
            let request = RegisterRequest {
                uuid,
                address,
                data,
                start_count: starts,
                run_id: run,
                cluster,
                index,
                ..known
            };
            let (alive, heard) = (Vec::new(), GroupHealth::default());
            ((entry.start_count, entry.run_id) != (starts, run)).then_some(match own.group {
                MASTERS => TopologyCommand::RegisterMaster { request, alive },
                _ => TopologyCommand::RegisterWorker { request, alive, health: heard },
            })
        };
        workers.chain(masters).filter_map(register).collect()
    }

    /// What masters do once a second: they say who is dead, or alive again, and look after moves.
    pub fn duty(&mut self) {
        self.sys.after(SECOND, World::duty);
        let now = self.sys.now;
        for master in self.masters.there(MASTERS) {
            let Some((node, up)) = awake(&self.masters, now, master) else { continue };
            if up.status.role != RaftRole::Leader {
                self.operator.missed.retain(|(by, ..), _| *by != master);
                continue;
            }
            let (topology, active) =
                (up.member.machine().publish(), up.member.core().active(node.clock.ms(now)));
            let workers = topology.workers.iter().map(|(index, entry)| (true, *index, entry));
            let masters = topology.master_nodes.iter().map(|(index, entry)| (false, *index, entry));
            let mut commands = Vec::new();
            for (works, index, entry) in
                workers.chain(masters).filter(|(.., entry)| entry.removal_reason.is_none())
            {
                let id = raft_id(index);
                let heard = match works {
                    true => self.operator.heard.get(&(master, index)).map(|(at, _)| *at),
                    false => (id == master || active.contains(&id)).then_some(now),
                };
                let seen = self.operator.missed.entry((master, works, index)).or_insert(now);
                *seen = heard.map_or(*seen, |heard| heard.max(*seen));
                let dead = now - *seen > if entry.dead { ALIVE } else { self.operator.dead_after };
                commands.extend((dead != entry.dead).then_some(match works {
                    true => TopologyCommand::SetWorkerDead { index, dead },
                    false => TopologyCommand::SetMasterDead { index, dead },
                }));
            }
            let heard = planning::collect_reports(&topology, self.operator.beats(now, master));
            commands.extend(planning::next_commands(&topology, &heard));
            commands.extend(self.returned(&topology));
            for command in commands {
                let submit = |node: &mut Node<TopologyMachine>, sys: &mut System| {
                    node.submit(sys, Caller::Nobody, command);
                };
                at(&mut self.sys, master, 0, submit);
            }
        }
    }
}

/// A process that is not paused.
fn awake<M: Subject>(nodes: &Nodes<M>, now: u64, id: u64) -> Option<(&Node<M>, &Up<M>)> {
    nodes.up(id).filter(|(node, _)| node.paused_until <= now)
}
