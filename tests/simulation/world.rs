//! The cluster and clients of one simulation run. A run has a fault period, a recovery period, and final checks.

use crate::checks::history::History;
use crate::clients::client::Client;
use crate::clients::keys;
use crate::clients::watcher::Watcher;
use crate::cluster::instrumented::Instrumented;
use crate::cluster::migrator::MigrationDriver;
use crate::cluster::node::{Node, Nodes, SimMachine, at};
use crate::cluster::operator::{Operator, Task};
use crate::cluster::worker;
use crate::faults::injected_bugs::Bug;
use crate::faults::profiles::{Profile, profile};
use crate::scenarios::subscribers::Subscribers;
use crate::system::{Endpoint, MS, SECOND, System};
use catstore::internals::access;
use catstore::internals::cluster::topology::{Settings, Topology, TopologyReply};
use catstore::internals::kv::migration::MigratedRow;
use catstore::internals::kv::{self, Published, Request, Transaction};
use catstore::internals::node::topology::{TopologyMachine, initial_rows};
use catstore::internals::replica::StateMachine;
use catstore::internals::replica::raft::envelope::MASTERS;
use catstore_client::api::NodeEntry;
use catstore_client::error::Error;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Minimum duration of the fault period.
const MIN_FAULT_PERIOD: u64 = 60 * SECOND;
/// The fault period continues until the clients have finished this many operations.
const MIN_OPERATIONS: u64 = 500;
/// Time without faults after which the cluster must have fully recovered.
const RECOVERY_PERIOD: u64 = 30 * SECOND;
/// Clients start no new writes during this final part of the recovery period.
const READ_ONLY_PERIOD: u64 = 8 * SECOND;
/// The longest extension of the recovery period for an entry that is in flight.
const FINAL_GRACE_PERIOD: u64 = SECOND / 2;

/// The recipient of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// One attempt of a client's request, routed from `origin`. `relay` is the member that relayed it, if any.
    Client { client: u64, attempt: u64, origin: Endpoint, relay: Option<Endpoint> },
    /// An operator task ID.
    Operator(u64),
    /// A worker's Raft ID and the ID of its migration request.
    Migrator(u64, u64),
    /// The response is discarded.
    Detached,
}

/// A member's response to a request.
#[derive(Debug)]
pub enum Response {
    /// The keyspace's response and, if the request was relayed, the member that executed it.
    Executed { response: kv::Response, relayed_to: Option<u64> },
    /// The topology's reply.
    Topology(TopologyReply),
    /// An error and a leader hint. The request had no effect unless the code is `UnknownOutcome`.
    Rejected(Error, Option<u64>),
}

/// Sends a response over the simulated network.
pub fn respond(sys: &mut System, from: Endpoint, caller: Caller, response: Response) {
    let (relay, to) = match caller {
        Caller::Client { origin, relay, .. } => (relay, origin),
        Caller::Operator(_) => (None, Endpoint::Client(u64::MAX)),
        Caller::Migrator(worker, _) => (None, Endpoint::Worker(worker)),
        Caller::Detached => return,
    };
    let relay = relay.unwrap_or(from);
    if let Some(first) = sys.send(from, relay).first()
        && let Some(second) = sys.send(relay, to).first()
    {
        sys.after(first + second, move |world| world.deliver(caller, response));
    }
}

/// A fault that waits for a condition. Returns true once it has fired.
type Trigger = Box<dyn FnMut(&mut World) -> bool>;

/// The complete state of a simulation run.
pub struct World {
    pub sys: System,
    pub masters: Nodes<TopologyMachine>,
    pub workers: Nodes<Instrumented>,
    pub profile: &'static Profile,
    pub max_workers_per_group: u64,
    pub operator: Operator,
    /// The migration driver of each worker.
    pub drivers: BTreeMap<u64, MigrationDriver>,
    /// Rows sent in each migration's copy phase, for injected bugs.
    pub copied_rows: BTreeMap<u64, Vec<MigratedRow>>,
    /// Armed triggers, polled whenever a member starts or finishes a round.
    pub triggers: Vec<Trigger>,
    pub clients: Vec<Client>,
    pub watchers: Vec<Watcher>,
    pub subscribers: Subscribers,
    pub history: History,
    /// For each group, the highest applied index seen and the slots that the group served at that index. Only slots
    /// that contain test keys are tracked.
    served: BTreeMap<u32, (u64, Vec<u16>)>,
    /// Whether the final checks have run.
    finished: bool,
}

/// Runs the simulation for `seed`. The result holds the event counts and the failure, if any.
pub fn simulate(seed: u64, bug: Bug) -> System {
    let mut sys = System::new(seed, bug);
    let profile = profile(seed);
    sys.power_loss_after_vote = profile.power_loss_after_vote;
    sys.keyspace_config = worker::random_config(&mut sys);
    let mut world = World {
        masters: Nodes(BTreeMap::new()),
        workers: Nodes(BTreeMap::new()),
        profile,
        max_workers_per_group: profile.max_workers.unwrap_or_else(|| sys.between(3, 6)),
        operator: Operator::new(sys.between(3, 10) * SECOND),
        drivers: BTreeMap::new(),
        copied_rows: BTreeMap::new(),
        triggers: Vec::new(),
        clients: Vec::new(),
        watchers: Vec::new(),
        subscribers: Subscribers::default(),
        history: History::default(),
        served: BTreeMap::new(),
        finished: false,
        sys,
    };
    world.bootstrap();
    world.start_watchers(seed);
    world.start_databases();
    world.admit_subscribers();
    while !world.finished && world.sys.failure.is_none() {
        match world.sys.next() {
            Some(event) => event(&mut world),
            None => world.sys.fail("the event queue is empty".into()),
        }
        while let Some(endpoint) = world.sys.changed.pop() {
            world.on_member_changed(endpoint);
        }
    }
    let now = world.sys.now / MS;
    world.sys.failure =
        world.sys.failure.map(|reason| format!("profile {}, {now} ms: {reason}", profile.name));
    world.sys
}

impl World {
    fn bootstrap(&mut self) {
        let mut topology = Topology { cluster: "c".into(), epoch: 1, incarnation: 1, ..Topology::default() };
        let first_master = NodeEntry { uuid: "m0".into(), address: "m0:1".into(), ..NodeEntry::default() };
        topology.masters = vec![first_master.address.clone()];
        topology.master_nodes.insert(0, first_master);
        topology.next_master_index = 1;
        topology.settings = Settings { rebalance: self.sys.one_in(2), ..Settings::default() };
        let rows = initial_rows(&topology).expect("topology can be encoded");
        self.masters.add(&mut self.sys, (0, MASTERS), "m0".into(), &rows, true);
        for _ in 0..self.sys.between(0, 2) {
            self.submit_task(Task::JoinMaster { replace: None });
        }
        let groups = if self.profile.name == "migrations" { self.sys.between(2, 4) } else { 1 };
        (0..groups).for_each(|_| self.submit_task(Task::Join { group: None, replace: None }));
        let min = if groups > 1 { 1 } else { self.max_workers_per_group.min(3) };
        self.sys.after(2 * SECOND, move |world| {
            for group in world.workers.groups() {
                let clones = world.sys.between(min, world.max_workers_per_group) - 1;
                (0..clones).for_each(|_| world.submit_task(Task::Join { group: Some(group), replace: None }));
            }
        });
        for number in 0..self.sys.between(3, 8) {
            let pause = self.sys.between(100, 300);
            self.clients.push(Client::new(number, pause));
            let start_delay = self.sys.between(2000, 4000) * MS;
            self.sys.after(start_delay, move |world| world.run_client(number));
        }
        self.sys.after(SECOND, World::tick_masters);
        let first_fault_delay = self.sys.between(4, 8) * SECOND;
        self.sys.after(first_fault_delay, World::inject_next_fault);
        self.sys.after(MIN_FAULT_PERIOD, World::start_recovery);
    }

    fn deliver(&mut self, caller: Caller, response: Response) {
        match caller {
            Caller::Client { client, attempt, .. } => {
                self.on_attempt_response(client, attempt, Some(response))
            }
            Caller::Operator(task) => self.on_task_response(task, response),
            Caller::Migrator(worker, number) => self.on_step_response(worker, number, Some(response)),
            Caller::Detached => {}
        }
    }

    /// Submits a transaction to a worker, bypassing the network and the history.
    pub fn write(&mut self, worker: u64, transaction: Transaction) {
        let request = Request::single(access::Caller::admin(), transaction);
        at::<Instrumented>(&mut self.sys, worker, 0, |node, sys| {
            node.submit(sys, Caller::Detached, request.into())
        });
    }

    /// Calls [`World::write`] on every group's leader, so that the transaction reaches the owner of its keys.
    pub fn write_to_all_leaders(&mut self, transaction: &Transaction) {
        for group in self.workers.groups() {
            if let Some(leader) = self.workers.leader(group).map(|(node, _)| node.id) {
                self.write(leader, transaction.clone());
            }
        }
    }

    /// Returns the topology as seen by the leader of the masters.
    pub fn topology(&self) -> Option<Arc<Topology>> {
        self.masters.leader(MASTERS).map(|(_, process)| process.member.machine().publish())
    }

    /// Makes the clients send a burst of requests to `leader`, to hit race windows of a few hundred milliseconds.
    pub fn start_burst(&mut self, leader: u64) {
        let until = self.sys.now + 3 * SECOND;
        self.clients.iter_mut().for_each(|client| client.burst = (until, leader));
    }

    /// Restricts the clients to reads until `until`, so that no replica falls behind.
    pub fn pause_writes(&mut self, until: u64) {
        self.clients.iter_mut().for_each(|client| client.read_only_until = until);
    }

    /// Called after a member has started or finished a round.
    fn on_member_changed(&mut self, endpoint: Endpoint) {
        if let Endpoint::Worker(id) = endpoint {
            self.check_slot_ownership(id);
            self.check_leader_applies_first(id);
            self.drive_migration(id);
            self.release_owned_key(id);
        }
        let mut triggers = std::mem::take(&mut self.triggers);
        triggers.retain_mut(|trigger| self.sys.faults_enabled && !trigger(self));
        self.triggers.append(&mut triggers);
    }

    /// Checks that a follower does not show a long transaction while its leader still serves the earlier state.
    fn check_leader_applies_first(&mut self, id: u64) {
        let Some((node, follower)) = self.workers.process(id) else { return };
        let Some((_, leader)) = self.workers.leader(node.group) else { return };
        let [ahead, behind] = [follower, leader].map(|process| process.member.machine().position());
        // Without a lease, a read waits until the leader has applied everything that is committed.
        let is_serving = leader.member.is_applying() && leader.member.status().lease > 0;
        if is_serving && ahead.term == leader.status.term && ahead.index > behind.index {
            self.sys.fail(format!("worker {id} has applied entry {} before its leader", ahead.index));
        }
    }

    /// Checks that no two groups serve the same slot, according to both their newest applied state and the
    /// state visible to lease holders.
    fn check_slot_ownership(&mut self, id: u64) {
        let Some((node, process)) = self.workers.process(id) else { return };
        let serves = |published: &Published| -> Vec<u16> {
            keys::slots().into_iter().filter(|slot| published.check_serves(*slot).is_ok()).collect()
        };
        let own_slots = serves(&process.live.published);
        let index = process.live.published.counters.index;
        let reads = |node: &Node<Instrumented>| {
            let process = node.process.as_ref().take_if(|_| node.has_true_lease(self.sys.now))?;
            Some(serves(&process.live.published))
        };
        let others = self.workers.0.values().filter(|other| other.group != node.group);
        let leased = reads(node).map_or(Vec::new(), |_| others.filter_map(reads).flatten().collect());
        let is_newer = self.served.get(&node.group).is_none_or(|(known, _)| *known < index);
        let groups = self.served.iter().filter(|(group, _)| is_newer && **group != node.group);
        let conflict =
            groups.flat_map(|(_, (_, slots))| slots).chain(&leased).find(|slot| own_slots.contains(slot));
        if let Some(slot) = conflict {
            self.sys.fail(format!(
                "slot {slot} is served by both worker {id} of group {} and another group",
                node.group
            ));
        }
        if is_newer {
            let before = self.served.insert(node.group, (index, own_slots.clone()));
            if before.is_some_and(|(_, before)| before != own_slots) {
                self.check_chunks(id);
            }
        }
    }

    /// Runs the final checks. Time stands still during them, so an entry that only some members have applied, such as
    /// that of a late expiry, first gets up to `grace` to reach the others.
    fn finish(&mut self, grace: u64) {
        let is_behind = |group: u32| {
            let applied = self.sys.journal.lock().changes.group(group).applied;
            self.workers
                .running(group)
                .any(|(_, process)| process.member.machine().position().index < applied)
        };
        if grace > 0 && self.workers.groups().into_iter().any(is_behind) {
            return self.sys.after(10 * MS, move |world| world.finish(grace.saturating_sub(10 * MS)));
        }
        self.finished = true;
        if let Err(reason) = self
            .check_final_state()
            .and_then(|()| self.check_watchers())
            .and_then(|()| self.check_subscribers())
        {
            self.sys.fail(reason);
        }
    }

    /// Heals the network and the disks, and restarts all stopped nodes.
    pub fn heal(&mut self) {
        self.sys.net = Default::default();
        recover_nodes(&mut self.sys, &mut self.masters);
        recover_nodes(&mut self.sys, &mut self.workers);
    }

    /// Ends the fault period.
    fn start_recovery(&mut self) {
        if self.clients.iter().map(|client| client.done).sum::<u64>() < MIN_OPERATIONS || !self.sys.may_fail()
        {
            return self.sys.after(SECOND, World::start_recovery);
        }
        self.sys.faults_enabled = false;
        self.sys.after(RECOVERY_PERIOD - READ_ONLY_PERIOD, |world| world.pause_writes(u64::MAX));
        self.sys.after(RECOVERY_PERIOD, |world| world.finish(FINAL_GRACE_PERIOD));
        self.heal();
        for replayable in std::mem::take(&mut self.history.replayable).into_iter().rev().take(30) {
            let client = self.sys.random.up_to(self.clients.len() - 1);
            self.clients[client].replays.push(replayable);
        }
    }
}

fn recover_nodes<M: SimMachine>(sys: &mut System, nodes: &mut Nodes<M>) {
    for node in nodes.0.values_mut().filter(|node| !node.removed) {
        node.disk.crash_at(u64::MAX);
        node.paused_until = 0;
        node.slow_disk = (0, 0);
        let delay = sys.between(0, 2000) * MS;
        at(sys, node.id, delay, Node::<M>::start);
    }
}
