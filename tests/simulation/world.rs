//! One seed's world: masters, groups of workers, clients, and what goes wrong; then calm, and what must hold at the
//! end.

use crate::client::Client;
use crate::history::History;
use crate::keys;
use crate::lister::Lister;
use crate::migrator::Carrier;
use crate::node::{Node, Nodes, Subject, at};
use crate::operator::{Operator, Task};
use crate::planted::Bug;
use crate::system::{MS, Place, SECOND, System};
use crate::themes::{Theme, theme};
use catstore::cluster::slot_migration::SlotSet;
use catstore::cluster::topology::{NodeEntry, Settings, Topology, TopologyReply};
use catstore::error::ErrorCode;
use catstore::replica::command::{Reply, Request};
use catstore::replica::envelope::MASTERS;
use catstore::replica::keyspace::{Keyspace, Published};
use catstore::replica::machine::Machine;
use catstore::replica::migrations::MigratedRow;
use catstore::replica::topology::{TopologyMachine, initial_rows};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Faults go on for so long, at least.
const FAULTS: u64 = 60 * SECOND;
/// Every seed has so many operations.
const OPERATIONS: u64 = 500;
/// After so long without faults everything must be as it should be.
const CALM: u64 = 30 * SECOND;
/// In the last part of it nobody writes.
const QUIET: u64 = 8 * SECOND;

/// Who asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// A client, in one attempt of an operation.
    Client(u64, u64),
    /// Who looks after the cluster, about this task.
    Operator(u64),
    /// What carries out the migration of this worker's group, with this question.
    Migrator(u64, u64),
    /// Somebody who does not wait for an answer.
    Nobody,
}

/// What a member answers.
#[derive(Debug, Clone, PartialEq)]
pub enum Answer {
    /// The keyspace's reply.
    Key(Reply),
    /// The topology's reply.
    Topology(TopologyReply),
    /// A record: stamp and version.
    Record(Option<(u64, u64)>),
    /// The group that owned these slots was cleared.
    Cleared(SlotSet),
    /// The group that was asked does not own the slot; perhaps this one does.
    Moved(Option<u32>),
    /// It was not done (or, if the kind says so, nobody knows); perhaps this member leads.
    Refused(ErrorCode, Option<u64>),
}

impl Answer {
    /// The version that it acknowledges.
    pub fn version(&self) -> u64 {
        match self {
            Answer::Key(Reply::Stored { version, .. } | Reply::Deleted { version }) => *version,
            Answer::Key(Reply::Batch(versions)) => versions.iter().flatten().copied().max().unwrap_or(0),
            _ => 0,
        }
    }
}

/// Sends an answer on its way.
pub fn respond(sys: &mut System, from: Place, caller: Caller, answer: Answer) {
    let to = match caller {
        Caller::Client(client, _) => Place::Client(client),
        Caller::Operator(_) => Place::Client(u64::MAX),
        Caller::Migrator(worker, _) => Place::Worker(worker),
        Caller::Nobody => return,
    };
    if let Some(delay) = sys.send(from, to).first() {
        sys.after(*delay, move |world| world.answer(caller, answer));
    }
}

/// True once its moment has come.
type Trap = Box<dyn FnMut(&mut World) -> bool>;

/// A world.
pub struct World {
    /// Time, chance, network, counts.
    pub sys: System,
    /// The masters.
    pub masters: Nodes<TopologyMachine>,
    /// The workers.
    pub workers: Nodes<Keyspace>,
    /// What the seed is about.
    pub theme: &'static Theme,
    /// No more workers in a group than so many.
    pub most_workers: u64,
    /// Who looks after the cluster.
    pub operator: Operator,
    /// What carries out moves, beside each worker.
    pub carriers: BTreeMap<u64, Carrier>,
    /// The records of copies, for planted bugs.
    pub copied: BTreeMap<u64, Vec<MigratedRow>>,
    /// What waits for its moment: looked at whenever a member has done something, until it says that it has come.
    pub traps: Vec<Trap>,
    /// Who lists all keys.
    pub lister: Lister,
    /// Those who read and write.
    pub clients: Vec<Client>,
    /// What they saw.
    pub history: History,
    /// The slots with keys that each group serves, by the newest state that was seen of it: at this entry.
    served: BTreeMap<u32, (u64, Vec<u16>)>,
    /// True once everything was looked at.
    over: bool,
}

/// Lives through the world of `seed`.
pub fn live(seed: u64, bug: Bug) -> System {
    let mut sys = System::new(seed, bug);
    let theme = theme(seed);
    sys.power_after_vote = theme.power_after_vote;
    sys.in_flight = if sys.one_in(4) { 2 } else { 1 };
    let mut world = World {
        masters: Nodes(BTreeMap::new()),
        workers: Nodes(BTreeMap::new()),
        theme,
        most_workers: theme.workers.unwrap_or_else(|| sys.between(3, 6)),
        operator: Operator::new(sys.between(3, 10) * SECOND),
        carriers: BTreeMap::new(),
        copied: BTreeMap::new(),
        traps: Vec::new(),
        lister: Lister::default(),
        clients: Vec::new(),
        history: History::default(),
        served: BTreeMap::new(),
        over: false,
        sys,
    };
    world.begin();
    while !world.over && world.sys.failure.is_none() {
        match world.sys.next() {
            Some(event) => event(&mut world),
            None => world.sys.fail("nothing happens any longer".into()),
        }
        while let Some(place) = world.sys.changed.pop() {
            world.look(place);
        }
    }
    let now = world.sys.now / MS;
    world.sys.failure = world.sys.failure.map(|why| format!("theme {}, {now} ms: {why}", theme.name));
    world.sys
}

impl World {
    fn begin(&mut self) {
        let mut topology = Topology { cluster: "c".into(), epoch: 1, incarnation: 1, ..Topology::default() };
        let founder = NodeEntry { uuid: "m0".into(), address: "m0:1".into(), ..NodeEntry::default() };
        topology.masters = vec![founder.address.clone()];
        topology.master_nodes.insert(0, founder);
        topology.next_master_index = 1;
        topology.settings = Settings { rebalance: self.sys.one_in(2), ..Settings::default() };
        let rows = initial_rows(&topology).expect("a topology that encodes");
        self.masters.add(&mut self.sys, (0, MASTERS), "m0".into(), &rows, true);
        for _ in 0..self.sys.between(0, 2) {
            self.order(Task::JoinMaster { replace: None });
        }
        let groups = if self.theme.name == "migrations" { self.sys.between(2, 3) } else { 1 };
        (0..groups).for_each(|_| self.order(Task::Join { group: None, replace: None }));
        let least = if groups > 1 { 1 } else { self.most_workers.min(3) };
        self.sys.after(2 * SECOND, move |world| {
            for group in world.workers.groups() {
                let clones = world.sys.between(least, world.most_workers) - 1;
                (0..clones).for_each(|_| world.order(Task::Join { group: Some(group), replace: None }));
            }
        });
        for number in 0..self.sys.between(3, 8) {
            let pause = self.sys.between(100, 300);
            self.clients.push(Client::new(number, pause));
            let later = self.sys.between(2000, 4000) * MS;
            self.sys.after(later, move |world| world.act(number));
        }
        self.sys.after(SECOND, World::duty);
        self.sys.after(4 * SECOND, World::list);
        let first = self.sys.between(4, 8) * SECOND;
        self.sys.after(first, World::trouble);
        self.sys.after(FAULTS, World::calm_down);
    }

    /// A client begins an operation, or asks again.
    pub fn act(&mut self, client: u64) {
        let World { sys, masters, workers, clients, history, .. } = self;
        clients[client as usize].act(sys, history, masters, workers);
    }

    fn answer(&mut self, caller: Caller, answer: Answer) {
        match caller {
            Caller::Client(client, attempt) => {
                self.clients[client as usize].answer(&mut self.sys, &mut self.history, attempt, answer);
            }
            Caller::Operator(task) => self.told(task, answer),
            Caller::Migrator(worker, number) => self.carried(worker, number, Some(answer)),
            Caller::Nobody => {}
        }
    }

    /// Somebody asks this worker for a command.
    pub fn write(&mut self, worker: u64, caller: Caller, request: Request) {
        at::<Keyspace>(&mut self.sys, worker, 0, move |node, sys| node.submit(sys, caller, request));
    }

    /// What the masters agree on, as the one that leads knows it.
    pub fn topology(&self) -> Option<Arc<Topology>> {
        self.masters.leader(MASTERS).map(|(_, up)| up.member.machine().publish())
    }

    /// Clients that hurry: for what lasts only some hundred milliseconds.
    pub fn hurry(&mut self, leader: u64) {
        let until = self.sys.now + 3 * SECOND;
        self.clients.iter_mut().for_each(|client| client.hurry = (until, leader));
    }

    /// Clients only read for a while, so that nobody falls behind.
    pub fn quiet(&mut self, until: u64) {
        self.clients.iter_mut().for_each(|client| client.quiet = until);
    }

    /// A member has started, or a run of it has come to its end.
    fn look(&mut self, place: Place) {
        if let Place::Worker(id) = place {
            self.one_group_per_slot(id);
            self.carry(id);
            self.release_again(id);
        }
        let mut traps = std::mem::take(&mut self.traps);
        traps.retain_mut(|trap| self.sys.faults && !trap(self));
        self.traps.append(&mut traps);
    }

    /// Never two groups serve a slot, neither by the newest state that each has applied nor by what members may read that
    /// hold a lease.
    fn one_group_per_slot(&mut self, id: u64) {
        let Some((node, up)) = self.workers.up(id) else { return };
        let serves = |published: &Published| -> Vec<u16> {
            keys::slots().into_iter().filter(|slot| published.serves(*slot).is_ok()).collect()
        };
        let (own, index) = (serves(&up.live.1), up.live.1.counters.index);
        let reads = |node: &Node<Keyspace>| {
            let up = node.up.as_ref().filter(|up| up.lease > node.clock.ms(self.sys.now) && !up.shifting)?;
            Some(serves(&up.live.1))
        };
        let others = self.workers.0.values().filter(|other| other.group != node.group);
        let leased = reads(node).map_or(Vec::new(), |_| others.filter_map(reads).flatten().collect());
        let is_newer = self.served.get(&node.group).is_none_or(|(known, _)| *known < index);
        let groups = self.served.iter().filter(|(group, _)| is_newer && **group != node.group);
        let newest = groups.flat_map(|(_, (_, slots))| slots).chain(&leased).find(|slot| own.contains(slot));
        if let Some(slot) = newest {
            self.sys.fail(format!(
                "slot {slot} is served by worker {id} of group {}, and by another one",
                node.group
            ));
        }
        if is_newer {
            let before = self.served.insert(node.group, (index, own.clone()));
            if before.is_some_and(|(_, before)| before != own) {
                self.check_chunks(id);
            }
        }
    }

    /// No faults from here on: links work, disks are fast, everybody comes back.
    fn calm_down(&mut self) {
        if self.clients.iter().map(|client| client.done).sum::<u64>() < OPERATIONS {
            return self.sys.after(SECOND, World::calm_down);
        }
        self.sys.faults = false;
        self.sys.net = Default::default();
        self.sys.after(CALM - QUIET, |world| world.quiet(u64::MAX));
        self.sys.after(CALM, |world| {
            world.over = true;
            if let Err(why) = world.judge() {
                world.sys.fail(why);
            }
        });
        calm(&mut self.sys, &mut self.masters);
        calm(&mut self.sys, &mut self.workers);
        for past in std::mem::take(&mut self.history.past).into_iter().rev().take(30) {
            let client = self.sys.random.up_to(self.clients.len() - 1);
            self.clients[client].audit.push(past);
        }
    }
}

fn calm<M: Subject>(sys: &mut System, nodes: &mut Nodes<M>) {
    for node in nodes.0.values_mut().filter(|node| !node.gone) {
        node.disk.crash_at(u64::MAX);
        (node.paused_until, node.slow_disk) = (0, (0, 0));
        let soon = sys.between(0, 2000) * MS;
        at(sys, node.id, soon, Node::<M>::start);
    }
}
