//! The master's own part: workers and masters register, workers send heartbeats, and `/master` shows both together.
//!
//! Registrations are commands of the topology and survive everything ([`requests`]). Heartbeats go to every master and
//! live in memory, one per registered worker, so that the leader knows who is alive. A thread ([`mod@start`]) follows
//! the topology as it is applied, tells the others where this master is, and declares who is dead. [`start()`] founds a
//! cluster or joins one. While a master is closed its last topology still answers heartbeats and routes requests.

pub mod requests;
mod start;

pub use start::{start, survey};

use super::node::Node;
use super::node::{Lifecycle, Store};
use super::options::{is_loopback, quote, split};
use super::status::SOFTWARE;
use crate::cluster::membership::raft_id;
use crate::cluster::overview::describe_promotion_loss;
use crate::cluster::planning::{self, GroupReports};
use crate::cluster::topology::{GroupHealth, NodeEntry, REMOVAL_REASON_DRAINED, Topology};
use crate::cluster::view::{
    ClusterView, GroupStatus, MasterStatus, MasterStatusEntry, RegisterRequest, WorkerReport, WorkerStatus,
    is_still_needed,
};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::handle::{Lead, Numbers};
use crate::replica::topology::TopologyMachine;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// A worker is alive if its last heartbeat is not older than this.
const ALIVE: Duration = Duration::from_secs(3);
/// A master that has listened for so long has heard of everybody who is there.
const LISTEN: Duration = Duration::from_secs(5);

/// What a master is beside its [`Node`].
pub struct Master {
    pub store: Store<TopologyMachine>,
    topology: Mutex<Arc<Topology>>,
    beats: Mutex<BTreeMap<u32, Beat>>,
    /// Since when heartbeats are taken.
    listening: Mutex<Instant>,
    /// True once the workers were asked whether this master is of the past.
    pub asked: AtomicBool,
    /// True if somebody says so, and they are to be asked again.
    doubted: AtomicBool,
    /// This master's index, once it is known.
    index: OnceLock<u32>,
}

/// The last that was heard of a worker.
struct Beat {
    run: u64,
    seen: Instant,
    facts: Option<WorkerReport>,
}

impl Beat {
    fn is_alive(&self) -> bool {
        self.seen.elapsed() <= ALIVE
    }
}

impl Master {
    /// A master that has not started.
    pub fn new(store: Store<TopologyMachine>) -> Master {
        Master {
            store,
            topology: Mutex::default(),
            beats: Mutex::default(),
            listening: Mutex::new(Instant::now()),
            asked: AtomicBool::new(false),
            doubted: AtomicBool::new(false),
            index: OnceLock::new(),
        }
    }

    /// Takes over the topology as it was last applied here, the routes, and where the other masters are.
    pub fn refresh(&self, node: &Node) {
        let here = self.store.replica().and_then(|replica| replica.topology_here());
        let (Ok(topology), before) = (here, self.topology()) else { return };
        // A master that joins holds nothing yet.
        if topology.epoch == 0 || Arc::ptr_eq(&before, &topology) {
            return;
        }
        if before.epoch != topology.epoch {
            let masters = topology.master_nodes.iter();
            let addresses = masters.map(|(index, master)| (raft_id(*index), master.address.clone()));
            node.wire.set(addresses.collect(), HashSet::new());
            node.learn(topology.view());
        }
        *self.topology.lock() = topology;
    }

    /// The master with the folder `uuid` was found at `address`.
    fn found(&self, node: &Node, uuid: &str, address: &str) {
        let topology = self.topology();
        if let Some((index, _)) = topology.master_nodes.iter().find(|(_, master)| master.uuid == uuid) {
            node.wire.found(raft_id(*index), address);
        }
    }

    /// Where the masters are of which `wanted` is true.
    fn addresses(&self, node: &Node, wanted: impl Fn(u32) -> bool) -> Vec<String> {
        let topology = self.topology();
        let wanted = topology.master_indices().filter(|index| wanted(*index));
        wanted.filter_map(|index| node.wire.address(raft_id(index)).ok()).collect()
    }

    /// Errors: `Moved` if this master leads, and a worker knows more of the topology. Anybody can say so, a copy of this cluster
    /// for instance, and it ends nobody: this master asks the workers of its own topology whether it is of the past.
    fn check_present(&self, known: (u64, u64)) -> Result<()> {
        if !self.leads() || known <= self.topology().version() {
            return Ok(());
        }
        self.doubted.store(true, Ordering::Relaxed);
        Err(Error::new(
            ErrorCode::StaleMaster,
            "this master's topology may be stale; checking with the workers",
        ))
    }

    fn leads(&self) -> bool {
        self.store.replica().is_ok_and(|replica| replica.lead() == Lead::Here)
    }

    /// The topology as last applied; while the master is closed, as it was then.
    fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.topology.lock())
    }

    fn beats(&self) -> MutexGuard<'_, BTreeMap<u32, Beat>> {
        self.beats.lock()
    }

    fn alive(&self) -> Vec<u32> {
        self.beats().iter().filter(|(_, beat)| beat.is_alive()).map(|(index, _)| *index).collect()
    }

    /// From now on each live worker has to say so again.
    pub fn listen_anew(&self) {
        *self.listening.lock() = Instant::now();
    }

    /// Refuses to decide who is lost before everybody had the time to say a word. Errors: `NoQuorum`.
    fn check_listened(&self) -> Result<()> {
        let since = self.listening.lock().elapsed();
        if since >= LISTEN {
            return Ok(());
        }
        let detail = "this master has just started and is still collecting heartbeats";
        let seconds = (LISTEN - since).as_secs() + 1;
        Err(Error::new(ErrorCode::Starting, detail).hint(format!("retry in {seconds} seconds")))
    }

    /// What was heard of `group`.
    fn heard(&self, group: u32) -> GroupHealth {
        self.topology().group_health(group, known(&self.beats()))
    }

    /// What was heard of every group.
    fn hear(&self) -> BTreeMap<u32, GroupReports> {
        planning::collect_reports(&self.topology(), known(&self.beats()))
    }

    /// Whether `group` still counts on worker `index`, which says `own` of itself; none if nobody tells.
    fn counts_on(&self, index: u32, group: u32, own: Option<&WorkerReport>) -> Option<bool> {
        let topology = self.topology();
        // A group that was dissolved has nobody who could let go of anybody.
        if topology.members(group).next().is_none() {
            return Some(false);
        }
        let beats = self.beats();
        let facts = known(&beats).filter(|(_, alive)| *alive).map(|(facts, _)| facts).chain(own);
        is_still_needed(index, group, topology.group(group).incarnation, facts)
    }

    /// Whether worker `index`, which was removed and says `own` of itself, is to stay for a while. Where nobody tells it is,
    /// as long as it is of this life of its group.
    fn holds_back(&self, index: u32, group: u32, own: &WorkerReport) -> bool {
        let incarnation = self.topology().group(group).incarnation;
        self.counts_on(index, group, Some(own)).unwrap_or_else(|| own.belongs_to(group, incarnation))
    }

    /// Errors: `NoQuorum` if who asks was drained and its group may count on it still: then it serves without being
    /// registered, until the answer to a heartbeat lets it go.
    fn check_leaver(&self, request: &RegisterRequest) -> Result<()> {
        let topology = self.topology();
        let is_leaver = |entry: &NodeEntry| {
            let left = entry.removal_reason.as_deref() == Some(REMOVAL_REASON_DRAINED);
            left && entry.uuid == request.uuid && request.start_count > entry.start_count
        };
        let leaver = topology.workers.iter().find(|(_, entry)| is_leaver(entry));
        match leaver.filter(|(index, entry)| self.counts_on(**index, entry.group, None) != Some(false)) {
            None => Ok(()),
            Some((index, NodeEntry { group, .. })) => {
                let detail =
                    format!("worker {index} is leaving group {group}, which may still need its vote");
                Err(Error::new(ErrorCode::NoQuorum, detail))
            }
        }
    }

    /// The routes, with who leads and votes as far as heartbeats tell.
    pub fn view(&self) -> ClusterView {
        let mut view = self.topology().view();
        let beats = self.beats();
        let alive = known(&beats).filter(|(_, alive)| *alive);
        view.apply_reports(&alive.map(|(facts, _)| facts).collect::<Vec<_>>());
        view
    }

    /// The current workers whose heartbeats this master misses.
    pub fn workers_down(&self) -> BTreeSet<u32> {
        let topology = self.topology();
        let beats = self.beats();
        let current = topology.workers.iter().filter(|(_, entry)| entry.removal_reason.is_none());
        current
            .map(|(index, _)| *index)
            .filter(|index| !beats.get(index).is_some_and(Beat::is_alive))
            .collect()
    }

    /// Notes that a worker was heard of; what it said before stays until it says more.
    fn note(&self, index: u32, run: u64, facts: Option<WorkerReport>) {
        let mut beats = self.beats();
        let before = beats.remove(&index).and_then(|beat| beat.facts);
        beats.insert(index, Beat { run, seen: Instant::now(), facts: facts.or(before) });
    }

    /// What may be missing from the copy of worker `index`, by what was last heard of the others.
    fn promotion_loses(&self, index: u32, group: u32) -> String {
        let topology = self.topology();
        let beats = self.beats();
        let members: Vec<WorkerStatus> = topology
            .members(group)
            .filter_map(|member| Some((member, topology.workers.get(&member)?)))
            .map(|(member, entry)| worker_status(member, entry, beats.get(&member), &[]))
            .collect();
        describe_promotion_loss(index, &members)
    }

    /// What is known of the master `index`; `own` are the numbers of this one.
    fn master_entry(&self, index: u32, entry: &NodeEntry, own: &Numbers) -> MasterStatusEntry {
        let leader = own.leader == Some(index);
        let known = leader || self.index.get() == Some(&index);
        // Only the leader hears of all others.
        let alive = (known || own.role == "leader").then(|| known || own.active.contains(&index));
        // It names the others: on a folder that is there that changes nothing, and without it an empty one would become a cluster of
        // its own.
        let others = self.topology().masters.clone().into_iter().filter(|master| *master != entry.address);
        let restart = restart("master", entry, "--join", &others.collect::<Vec<_>>());
        MasterStatusEntry {
            index,
            address: entry.address.clone(),
            data: entry.data.clone(),
            leader,
            alive,
            dead: entry.dead,
            restart_command: (alive != Some(true)).then_some(restart),
            ..MasterStatusEntry::default()
        }
    }

    /// The answer of `/master`.
    pub fn status(&self, node: &Node) -> MasterStatus {
        let topology = self.topology();
        let numbers = self.store.replica().map(|replica| replica.numbers()).unwrap_or_default();
        let heard = self.hear();
        let placement = planning::placement(&topology, &heard);
        let beats = self.beats();
        let workers: Vec<WorkerStatus> = topology
            .workers
            .iter()
            .map(|(index, entry)| worker_status(*index, entry, beats.get(index), &topology.masters))
            .collect();
        let masters = topology.master_nodes.iter().filter(|(_, master)| master.removal_reason.is_none());
        MasterStatus {
            cluster: topology.cluster.clone(),
            epoch: topology.epoch,
            state: self.store.state().to_owned(),
            address: node.address().to_owned(),
            data: node.data(),
            software_version: SOFTWARE.to_owned(),
            groups: groups(&topology, &workers, &placement.waiting_groups),
            migrations: planning::active_migrations(&topology, &heard),
            workers,
            slots: topology.slots.clone(),
            index: self.index.get().copied(),
            role: numbers.role.to_owned(),
            masters: masters.map(|(index, entry)| self.master_entry(*index, entry, &numbers)).collect(),
            leader: numbers.leader,
            voters: numbers.voters,
            outgoing_voters: numbers.outgoing,
        }
    }
}

/// The last facts of each worker, and true for those that are alive now.
fn known(beats: &BTreeMap<u32, Beat>) -> impl Iterator<Item = (&WorkerReport, bool)> {
    beats.values().filter_map(|beat| Some((beat.facts.as_ref()?, beat.is_alive())))
}

fn worker_status(index: u32, entry: &NodeEntry, beat: Option<&Beat>, masters: &[String]) -> WorkerStatus {
    let beat = beat.filter(|beat| beat.run == entry.run_id);
    let alive = beat.is_some_and(Beat::is_alive);
    WorkerStatus {
        index,
        entry: entry.clone(),
        alive,
        heartbeat_age_ms: beat.map(|beat| u64::try_from(beat.seen.elapsed().as_millis()).unwrap_or(u64::MAX)),
        report: beat.and_then(|beat| beat.facts.clone()),
        restart_command: (!alive && entry.removal_reason.is_none())
            .then(|| restart("worker", entry, "--master", masters)),
    }
}

/// The command that starts a node again on its machine; `option` names these masters.
fn restart(role: &str, entry: &NodeEntry, option: &str, masters: &[String]) -> String {
    let (host, port) = split(&entry.address);
    let port = port.map_or_else(|| "PORT".to_owned(), |port| port.to_string());
    let mut command = format!("catstore {role} {port}");
    if !masters.is_empty() {
        command += &format!(" {option} {}", quote(&masters.join(",")));
    }
    command += &format!(" --data {}", quote(&entry.data));
    if !is_loopback(host) {
        command += &format!(" --host {} --token-file FILE", quote(host));
    }
    command
}

/// The groups that have members; those that `wait` say what for.
fn groups(topology: &Topology, workers: &[WorkerStatus], waits: &BTreeMap<u32, String>) -> Vec<GroupStatus> {
    let view = topology.view();
    let there = view.groups.iter().filter(|group| !group.members.is_empty());
    let status = there.map(|group| GroupStatus {
        waiting_reason: waits.get(&group.group).cloned(),
        migration: topology.migration_of(group.group).map(|order| order.id),
        ..GroupStatus::new(group, topology.slots.count(group.group), workers)
    });
    status.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(address: &str, data: &str) -> NodeEntry {
        NodeEntry {
            uuid: "u".into(),
            group: 0,
            address: address.into(),
            data: data.into(),
            start_count: 1,
            run_id: 5,
            removal_reason: None,
            dead: false,
        }
    }

    #[test]
    fn a_worker_that_is_down_comes_with_its_command() {
        let entry = entry("127.0.0.1:3001", "/my data");
        let masters = ["127.0.0.1:3000".to_owned(), "127.0.0.1:3010".to_owned()];
        let status = worker_status(0, &entry, None, &masters);
        assert!(!status.alive && status.heartbeat_age_ms.is_none());
        assert_eq!(
            status.restart_command.as_deref(),
            Some("catstore worker 3001 --master 127.0.0.1:3000,127.0.0.1:3010 --data '/my data'")
        );
        let beat = Beat { run: 5, seen: Instant::now(), facts: Some(WorkerReport::default()) };
        let status = worker_status(0, &entry, Some(&beat), &masters);
        assert!(status.alive && status.restart_command.is_none() && status.report.is_some());
        let other_run = Beat { run: 6, seen: Instant::now(), facts: None };
        assert!(!worker_status(0, &entry, Some(&other_run), &masters).alive);
    }

    #[test]
    fn groups_are_those_of_the_topology() {
        let mut topology =
            Topology { slots: crate::cluster::slots::SlotTable::with_single_owner(0), ..Topology::default() };
        topology.workers.insert(0, entry("a:1", "/a"));
        topology.workers.insert(1, NodeEntry { group: 1, ..entry("b:1", "/b") });
        let workers: Vec<WorkerStatus> =
            topology.workers.iter().map(|(index, entry)| worker_status(*index, entry, None, &[])).collect();
        let waits = BTreeMap::from([(1, "members".to_owned())]);
        let groups = groups(&topology, &workers, &waits);
        assert_eq!((groups[0].waiting_reason.as_deref(), groups[1].waiting_reason.is_some()), (None, true));
        assert_eq!((groups[0].group, groups[0].slots, groups[1].slots), (0, 16384, 0));
    }
}
