//! The master role: the replicated topology, and the liveness of workers.
//!
//! Registrations are topology commands and therefore durable ([`requests`]). Heartbeats go to every master
//! and are kept in memory, so that a new leader already knows which workers are alive. [`start`] creates or
//! joins a cluster. [`control`] runs the background loop, and [`recovery`] rebuilds a lost topology and
//! detects a stale one. A closed master still answers heartbeats and routes requests with its last topology.

mod absences;
mod control;
pub mod database_requests;
pub mod recovery;
pub mod requests;
pub mod start;

use super::config::{MasterOptions, address};
use super::peers::transport::Transport;
use super::shared::{SOFTWARE_VERSION, Shared};
use super::storage::topology::TopologyMachine;
use super::storage::{Lifecycle, Store, has_current_state};
use crate::api::{
    Absence, AbsenceState, ClusterView, FailingRequests, GroupStatus, MasterStatus, MasterStatusEntry,
    NodeEntry, NodeKind, Obstacle, Quarantine, RemovalReason, WorkerReport, WorkerStatus,
};
use crate::clock::{Instant, wall_clock_ms};
use crate::cluster::database_status::database_statuses;
use crate::cluster::membership::raft_id;
use crate::cluster::messages::RegisterRequest;
use crate::cluster::overview::{add_outcomes, critical_domains, describe_promotion_loss, group_status};
use crate::cluster::planning::{self, GroupReports};
use crate::cluster::reports::{apply_reports, is_still_needed};
use crate::cluster::topology::{DeltaSource, GroupHealth, Topology, TopologyReply};
use crate::encoding::shared_json::SharedJson;
use crate::encoding::text::shell_quote;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::{HistoryLimits, Leader, Replica, ReplicaOptions, ReplicaStats};
use crate::router::{NO_QUORUM_HINT, no_routes};
use crate::system::Deployment;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// A worker counts as alive for this long after its last heartbeat.
pub(super) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
// Otherwise a worker could be declared dead while it still counts as alive.
const _: () = assert!(crate::cluster::topology::MIN_DEAD_AFTER_MS as u128 > HEARTBEAT_TIMEOUT.as_millis());
/// After collecting heartbeats for this long, a master has received one from every live worker.
const WARM_UP: Duration = Duration::from_secs(5);
// Otherwise a new master would judge workers whose heartbeats are not yet overdue.
const _: () = assert!(WARM_UP.as_millis() > HEARTBEAT_TIMEOUT.as_millis());
/// Computing the [`Liveness`] takes time proportional to the number of workers, so a master with more workers than
/// this caches the result instead of recomputing it for every heartbeat.
const MAX_WORKERS_WITHOUT_REUSE: usize = 32;
/// How long a cached `Liveness` remains valid.
const LIVENESS_REUSE: Duration = Duration::from_millis(200);

/// The state that only a master has.
pub struct Master {
    shared: Arc<Shared>,
    pub options: MasterOptions,
    pub store: Arc<Store<TopologyMachine>>,
    /// Set when a server stops this master in order to replace it.
    is_retired: AtomicBool,
    /// Why the cluster has rejected this master, until the node has acted on that.
    own_rejection: Mutex<Option<Error>>,
    topology: Mutex<Arc<Topology>>,
    /// Serializes [`Master::refresh`], so that a slow call cannot replace a newer topology with an older one.
    refreshing: Mutex<()>,
    deltas: Mutex<DeltaSource>,
    heartbeats: Mutex<BTreeMap<u32, LastHeartbeat>>,
    /// By worker index.
    absences: Mutex<BTreeMap<u32, Absence>>,
    /// Lock order: acquire this before `topology` and `heartbeats`.
    liveness: Mutex<Option<Arc<Liveness>>>,
    /// When this master started to collect heartbeats.
    collecting_since: Mutex<Instant>,
    /// Set at the end of startup. Until then, the topology may be empty, stale or only partly replayed.
    has_started: AtomicBool,
    /// The address of a worker that claims to have a newer topology, until that has been checked.
    claimant: Mutex<Option<String>>,
    index: OnceLock<u32>,
}

/// The latest heartbeat or registration of a worker.
struct LastHeartbeat {
    run_id: u64,
    received_at: Instant,
    report: Option<WorkerReport>,
}

/// The leaders, voters and live workers, derived from the heartbeats of all workers and sent in heartbeat replies.
///
/// Every worker is told of every change, so the replies share their encoding. Otherwise, a large cluster could stay
/// overloaded: slow replies make heartbeats late, and late heartbeats are further changes.
struct Liveness {
    leaders: SharedJson<BTreeMap<u32, u32>>,
    voters: SharedJson<BTreeSet<u32>>,
    alive: SharedJson<BTreeMap<u32, bool>>,
    /// A hash of the fields above. Masters with the same information therefore produce the same tag.
    tag: u64,
    computed_at: Instant,
}

impl LastHeartbeat {
    fn is_alive(&self) -> bool {
        self.received_at.elapsed() <= HEARTBEAT_TIMEOUT
    }
}

impl Master {
    pub fn new(shared: &Arc<Shared>, options: &MasterOptions) -> Arc<Master> {
        let transport = Arc::new(Transport::new(NodeKind::Master, &shared.peers));
        let replica = ReplicaOptions {
            cache: shared.options.master_cache(),
            transport: transport.clone(),
            quorum_reads: true,
            reserve: options.reserve,
            history: HistoryLimits::NONE,
        };
        Arc::new(Master {
            shared: Arc::clone(shared),
            options: options.clone(),
            store: Store::new(transport, replica, |_| ()),
            is_retired: AtomicBool::new(false),
            own_rejection: Mutex::default(),
            topology: Mutex::default(),
            refreshing: Mutex::default(),
            deltas: Mutex::default(),
            heartbeats: Mutex::default(),
            absences: Mutex::default(),
            liveness: Mutex::default(),
            collecting_since: Mutex::new(Instant::now()),
            has_started: AtomicBool::new(false),
            claimant: Mutex::default(),
            index: OnceLock::new(),
        })
    }

    /// Ends the threads of this master, but not those of its node.
    pub fn retire(&self) {
        // A refresh in progress must not publish its topology after the successor has started.
        let _refreshing = self.refreshing.lock();
        self.is_retired.store(true, Ordering::Relaxed);
    }

    pub fn is_stopping(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed) || self.shared.is_stopping()
    }

    /// Returns why the cluster has rejected this master, if it has. The error is returned only once.
    pub fn take_rejection(&self) -> Option<Error> {
        self.own_rejection.lock().take()
    }

    /// Loads the latest applied topology, and updates the routes and the addresses of the other masters.
    pub fn refresh(&self) {
        let _refreshing = self.refreshing.lock();
        let applied = self.store.replica().and_then(|replica| applied_topology(&replica));
        let Ok(topology) = applied else { return };
        let before = self.topology();
        // A joining master has no topology yet.
        if topology.epoch == 0 || Arc::ptr_eq(&before, &topology) {
            return;
        }
        if before.epoch != topology.epoch {
            let masters = topology.master_nodes.iter();
            let addresses = masters.map(|(index, master)| (raft_id(*index), master.address.clone()));
            self.store.transport().set_members(addresses.collect(), HashSet::new());
            if !self.shared.is_server() {
                self.shared.adopt(&topology);
            }
        }
        if !self.is_retired.load(Ordering::Relaxed) {
            self.shared.routes.set_local_topology(Arc::clone(&topology));
        }
        if let Ok(replica) = self.store.replica() {
            replica.set_registered_runs(&topology.master_nodes);
        }
        self.deltas.lock().observe(Topology::clone(&topology));
        *self.topology.lock() = topology;
    }

    /// Records that the master with the data directory `uuid` responded at `address`.
    fn record_address(&self, uuid: &str, address: &str) {
        let topology = self.topology();
        if let Some((index, _)) = topology.master_nodes.iter().find(|(_, master)| master.uuid == uuid) {
            self.store.transport().record_address(raft_id(*index), address);
        }
    }

    /// Returns the addresses of the masters whose index matches `filter`.
    fn addresses(&self, filter: impl Fn(u32) -> bool) -> Vec<String> {
        let topology = self.topology();
        let indices = topology.master_indices().filter(|index| filter(*index));
        indices
            .filter_map(|index| Some(self.store.transport().address(raft_id(index)).ok()?.to_string()))
            .collect()
    }

    /// Fails with `StaleMaster` if this master is the leader and a worker claims a newer topology.
    ///
    /// The claim could come from a copy of this cluster, so it does not stop the master. It only schedules a
    /// check.
    fn check_not_stale(&self, address: &str, worker_version: (u64, u64)) -> Result<()> {
        if !self.is_leader() || worker_version <= self.topology().version() {
            return Ok(());
        }
        *self.claimant.lock() = Some(address.to_owned());
        Err(Error::new(
            ErrorCode::StaleMaster,
            "this master's topology may be stale; checking with the workers",
        ))
    }

    /// Fails with `Starting` until startup has finished.
    pub fn check_started(&self) -> Result<()> {
        if self.has_started.load(Ordering::Acquire) {
            return Ok(());
        }
        match self.store.replica() {
            Err(error) if error.code() == ErrorCode::Starting => Err(error),
            _ => Err(Error::new(ErrorCode::Starting, "this master is starting").hint("retry in a moment")),
        }
    }

    /// Fails unless the cluster is known to have no workers with slots. A master that is not in contact with a
    /// quorum may have missed their registration.
    pub fn confirm_no_workers(&self) -> Result<()> {
        self.check_started()?;
        let replica = self.store.replica()?;
        if !has_current_state(&replica) {
            let detail = "this master knows of no workers, but cannot confirm that with the other masters";
            return Err(Error::new(ErrorCode::NoQuorum, detail).hint(NO_QUORUM_HINT));
        }
        if !applied_topology(&replica)?.slots.ranges().is_empty() {
            return Err(no_routes());
        }
        Ok(())
    }

    fn has_quorum(&self) -> bool {
        self.store.replica().is_ok_and(|replica| has_current_state(&replica))
    }

    fn is_leader(&self) -> bool {
        self.store.replica().is_ok_and(|replica| replica.leader() == Leader::Local)
    }

    /// Returns the index of this master, once it is known.
    pub fn index(&self) -> Option<u32> {
        self.index.get().copied()
    }

    /// Returns the last applied topology. It remains available while the master is closed.
    pub fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.topology.lock())
    }

    fn heartbeats(&self) -> MutexGuard<'_, BTreeMap<u32, LastHeartbeat>> {
        self.heartbeats.lock()
    }

    fn live_workers(&self) -> Vec<u32> {
        self.heartbeats()
            .iter()
            .filter(|(_, heartbeat)| heartbeat.is_alive())
            .map(|(index, _)| *index)
            .collect()
    }

    /// Restarts the warm-up period, after the store was opened.
    pub fn restart_warm_up(&self) {
        *self.collecting_since.lock() = Instant::now();
    }

    /// Fails until every live worker has had time to send a heartbeat. Before that, a silent worker must not
    /// be treated as lost.
    fn check_warmed_up(&self) -> Result<()> {
        let elapsed = self.collecting_since.lock().elapsed();
        if elapsed >= WARM_UP {
            return Ok(());
        }
        let detail = "this master has just started and is still collecting heartbeats";
        let seconds = (WARM_UP - elapsed).as_secs() + 1;
        Err(Error::new(ErrorCode::Starting, detail).hint(format!("retry in {seconds} seconds")))
    }

    fn group_health(&self, group: u32) -> GroupHealth {
        self.topology().group_health(group, reports_of(&self.heartbeats()))
    }

    /// Returns the workers whose servers are running, but have lost their data directories.
    fn wiped_servers(&self) -> Vec<u32> {
        let absences = self.absences.lock();
        let wiped = absences.iter().filter(|(_, absence)| absence.state == AbsenceState::Waiting);
        wiped.map(|(index, _)| *index).collect()
    }

    fn group_reports(&self) -> BTreeMap<u32, GroupReports> {
        planning::collect_reports(&self.topology(), reports_of(&self.heartbeats()))
    }

    fn dispensable_workers(&self) -> Vec<u32> {
        let topology = self.topology();
        let heartbeats = self.heartbeats();
        topology.dispensable_workers(|index| {
            heartbeats.get(&index).filter(|last| last.is_alive())?.report.as_ref()
        })
    }

    /// Returns whether `group` still depends on worker `index`, or `None` if the reports are inconclusive. `report`
    /// is the worker's own report.
    fn is_needed(&self, index: u32, group: u32, report: Option<&WorkerReport>) -> Option<bool> {
        let topology = self.topology();
        // A dissolved group has no members that could report the removal.
        if topology.members(group).next().is_none() {
            return Some(false);
        }
        let heartbeats = self.heartbeats();
        let reports =
            reports_of(&heartbeats).filter(|(_, alive)| *alive).map(|(report, _)| report).chain(report);
        is_still_needed(index, group, topology.group(group).incarnation, reports)
    }

    /// Returns whether a removed worker must keep running. If there are no reports, it must keep running unless it
    /// belongs to an earlier incarnation of its group. A server also keeps running while its removed master votes.
    fn must_keep_running(&self, index: u32, entry: &NodeEntry, report: &WorkerReport) -> bool {
        let topology = self.topology();
        let stats = self.store.stats().unwrap_or_default();
        let group = entry.group;
        let mut voters =
            stats.voters.iter().chain(&stats.outgoing).filter_map(|voter| topology.master_nodes.get(voter));
        let incarnation = topology.group(group).incarnation;
        // Such a worker has the current incarnation if other masters, which these have replaced, promoted it too.
        let is_excluded = matches!(entry.removal_reason, Some(RemovalReason::Promotion(_)));
        voters.any(|master| master.address == entry.address && master.removal_reason.is_some())
            || !is_excluded
                && self
                    .is_needed(index, group, Some(report))
                    .unwrap_or_else(|| report.belongs_to(group, incarnation))
    }

    /// Returns why worker `index` must give up its replica now, if it must.
    fn rejection(&self, index: u32, entry: &NodeEntry, report: &WorkerReport) -> Option<String> {
        if self.topology().is_duplicate_snapshot(entry, &report.address) {
            return Some(format!("{} has started from the same volume", entry.address));
        }
        let is_removed = entry.removal_reason.is_some();
        let is_quarantined = report.quarantine().is_some();
        // Until the group serves without it, an outdated directory may be the best that is left.
        let is_dispensable = is_quarantined
            && (is_removed || entry.quarantine == Some(Quarantine::Outdated))
            && self.group_reports().get(&entry.group).is_some_and(|group| group.leader.is_some())
            && self.topology().has_majority(entry.group, &self.group_health(entry.group), Some(index));
        // The group may not have applied a removal yet, or may have just made the worker a voter.
        (is_dispensable || is_removed && !self.must_keep_running(index, entry, report)).then(|| {
            entry
                .removal_reason
                .as_ref()
                .map_or_else(|| "its group has continued without it".to_owned(), ToString::to_string)
        })
    }

    /// Fails with `NoQuorum` if the registering worker was drained but its group may still need it. The worker then
    /// keeps running unregistered until a heartbeat reply tells it to stop. So does a displaced worker, which
    /// learns from that reply that it must start again.
    fn check_not_departing(&self, request: &RegisterRequest) -> Result<()> {
        let topology = self.topology();
        let is_departing = |entry: &NodeEntry| {
            let is_drained = entry.removal_reason == Some(RemovalReason::Drained);
            is_drained && entry.uuid == request.uuid && request.start_count > entry.start_count
        };
        let departing = topology.workers.iter().find(|(_, entry)| is_departing(entry));
        match departing.filter(|(index, entry)| {
            entry.displaced || self.is_needed(**index, entry.group, None) != Some(false)
        }) {
            None => Ok(()),
            Some((index, NodeEntry { group, .. })) => {
                let detail =
                    format!("worker {index} is leaving group {group}, which may still need its vote");
                Err(Error::new(ErrorCode::NoQuorum, detail))
            }
        }
    }

    /// Returns the routes, updated with the leaders, voters and live workers according to the heartbeats.
    pub fn view(&self) -> ClusterView {
        let mut view = self.topology().view();
        let silent = self.liveness_of_silent_workers();
        let heartbeats = self.heartbeats();
        let alive = reports_of(&heartbeats).filter(|(_, alive)| *alive);
        apply_reports(&mut view, &alive.map(|(report, _)| report).collect::<Vec<_>>());
        for member in view.groups.iter_mut().flat_map(|group| &mut group.members) {
            let is_alive = heartbeats.get(&member.index).is_some_and(LastHeartbeat::is_alive);
            member.alive = if is_alive { Some(true) } else { silent };
        }
        view
    }

    /// Returns `Some(false)` if a worker without a recent heartbeat counts as down. Returns `None` if this master
    /// cannot tell, because it has just started, or because it hears from nobody and may be the one that is cut off.
    fn liveness_of_silent_workers(&self) -> Option<bool> {
        let is_connected = self.has_quorum() || self.heartbeats().values().any(LastHeartbeat::is_alive);
        (self.check_warmed_up().is_ok() && is_connected).then_some(false)
    }

    /// Returns the current [`Liveness`], and updates the leaders in the routes, unless a worker does that.
    fn liveness(&self) -> Arc<Liveness> {
        let mut cached = self.liveness.lock();
        let may_reuse = self.topology().workers.len() > MAX_WORKERS_WITHOUT_REUSE;
        if let Some(recent) =
            cached.as_ref().filter(|last| may_reuse && last.computed_at.elapsed() < LIVENESS_REUSE)
        {
            return Arc::clone(recent);
        }
        let view = self.view();
        let mut hasher = DefaultHasher::new();
        let members = view.groups.iter().flat_map(|group| &group.members);
        let alive: BTreeMap<u32, bool> =
            members.clone().filter_map(|member| Some((member.index, member.alive?))).collect();
        let voters: BTreeSet<u32> =
            members.filter(|member| member.voter).map(|member| member.index).collect();
        let leaders = view.leaders();
        if !self.shared.is_server() {
            self.shared.routes.update_leaders(&leaders);
        }
        (&leaders, &voters, &alive).hash(&mut hasher);
        let liveness = Liveness {
            leaders: SharedJson::new(leaders),
            voters: SharedJson::new(voters),
            alive: SharedJson::new(alive),
            tag: hasher.finish(),
            computed_at: Instant::now(),
        };
        Arc::clone(cached.insert(Arc::new(liveness)))
    }

    /// Marks a worker as alive. Without a new `report`, the previous one is kept.
    fn record_heartbeat(&self, index: u32, run_id: u64, report: Option<WorkerReport>) {
        let mut heartbeats = self.heartbeats();
        let before = heartbeats.remove(&index).and_then(|heartbeat| heartbeat.report);
        heartbeats
            .insert(index, LastHeartbeat { run_id, received_at: Instant::now(), report: report.or(before) });
    }

    /// Describes the writes that the replica of worker `index` may lack, according to the latest reports.
    fn promotion_loss(&self, index: u32, group: u32) -> String {
        let topology = self.topology();
        let silent = self.liveness_of_silent_workers();
        let heartbeats = self.heartbeats();
        let members: Vec<WorkerStatus> = topology
            .members(group)
            .filter_map(|member| Some((member, topology.workers.get(&member)?)))
            .map(|(member, entry)| worker_status(member, entry, heartbeats.get(&member), silent, &topology))
            .collect();
        describe_promotion_loss(index, &members, wall_clock_ms())
    }

    /// Returns the status of master `index`. `stats` describes the local replica.
    fn master_entry(&self, index: u32, entry: &NodeEntry, stats: &ReplicaStats) -> MasterStatusEntry {
        let leader = stats.leader == Some(index);
        let is_up = leader || self.index.get() == Some(&index);
        // Only the leader is in contact with all other masters.
        let alive = (is_up || stats.is_leader()).then(|| is_up || stats.active.contains(&index));
        // `--join` has no effect on an intact data directory, and keeps an empty one from creating a new
        // cluster.
        let others = self.topology().masters.clone().into_iter().filter(|master| *master != entry.address);
        let restart = restart_command(NodeKind::Master, entry, "--join", &others.collect::<Vec<_>>());
        MasterStatusEntry {
            index,
            address: entry.address.clone(),
            newest_version: entry.newest_version,
            data: entry.data.clone(),
            location: entry.location.clone(),
            leader,
            alive,
            keeps_up: (stats.is_leader()).then(|| is_up || stats.keeping_up.contains(&index)),
            server: entry.server,
            dead: entry.dead,
            restart_command: (alive != Some(true)).then_some(restart),
            ..MasterStatusEntry::default()
        }
    }

    /// Returns the document for `/master`. `own_failures` are failing requests that no worker reports.
    pub fn status(&self, own_failures: &[FailingRequests]) -> MasterStatus {
        let topology = self.topology();
        let mut stats = self.store.stats().unwrap_or_default();
        if !self.has_quorum() {
            stats.leader = None;
        }
        let reports = self.group_reports();
        let obstacles = planning::obstacles(&topology, &reports);
        // In this order, so that a client that waits for the end of the warm-up learns which workers are down.
        let warming_up = self.check_warmed_up().is_err();
        let silent = self.liveness_of_silent_workers();
        let heartbeats = self.heartbeats();
        let mut workers: Vec<WorkerStatus> = topology
            .workers
            .iter()
            .map(|(index, entry)| worker_status(*index, entry, heartbeats.get(index), silent, &topology))
            .collect();
        for worker in workers.iter_mut().filter(|worker| worker.alive != Some(true)) {
            worker.absence = self.absences.lock().get(&worker.index).cloned();
            if worker.absence.is_some() {
                worker.restart_command = None;
            }
        }
        let masters = topology.master_nodes.iter().filter(|(_, master)| master.removal_reason.is_none());
        let voting = stats.voters.iter().filter_map(|voter| topology.master_nodes.get(voter));
        let locations =
            voting.filter(|master| master.removal_reason.is_none()).map(|master| &master.location);
        let mut groups = group_statuses(&topology, &workers, &obstacles);
        add_outcomes(&mut groups, &workers, own_failures);
        // The worker of a server reports its clients.
        let mut own = WorkerReport::default();
        if !self.shared.is_server() {
            own.request_rates = self.shared.request_rates.lock().clone();
            own.lookups = self.shared.lookups.lock().clone();
        }
        let databases = database_statuses(&topology, &groups, &workers, &own);
        MasterStatus {
            cross_slot_error: workers
                .iter()
                .find_map(|worker| worker.live_report()?.cross_slot_error.clone()),
            critical_domains: critical_domains(locations.collect(), stats.voters.len()),
            forming: topology.forming.is_some(),
            cluster_version: topology.cluster_version,
            awaits_restore: topology.settings.awaits_restore,
            cluster: topology.cluster.clone(),
            epoch: topology.epoch,
            state: self.store.state(),
            address: self.shared.address().to_owned(),
            data: self.store.data_dir(),
            software_version: SOFTWARE_VERSION.to_owned(),
            groups,
            migrations: planning::active_migrations(&topology, &reports),
            workers,
            databases,
            slots: topology.slots.clone(),
            index: self.index.get().copied(),
            role: stats.role,
            masters: masters.map(|(index, entry)| self.master_entry(*index, entry, &stats)).collect(),
            leader: stats.leader,
            voters: stats.voters,
            outgoing_voters: stats.outgoing,
            warming_up,
        }
    }
}

/// Returns the topology that `replica` has applied, which may be stale.
fn applied_topology(replica: &Replica<TopologyMachine>) -> Result<Arc<Topology>> {
    Ok(Arc::clone(&replica.snapshot()?.published))
}

/// Converts a rejected or unexpected reply into an error.
fn rejection_error(reply: &TopologyReply) -> Error {
    if let TopologyReply::Outdated { detail } = reply {
        return Error::new(ErrorCode::Outdated, detail);
    }
    let TopologyReply::Rejected { detail, hint } = reply else {
        log::error!("unexpected reply to a topology command: {reply:?}");
        return Error::new(ErrorCode::UnknownOutcome, "unexpected reply to a topology command");
    };
    log::debug!("rejected: {detail}");
    let error = Error::new(ErrorCode::Conflict, detail);
    if let Some(hint) = hint { error.hint(hint) } else { error }
}

/// Returns the latest report of each worker, and whether the worker is alive.
fn reports_of(heartbeats: &BTreeMap<u32, LastHeartbeat>) -> impl Iterator<Item = (&WorkerReport, bool)> {
    heartbeats.values().filter_map(|heartbeat| Some((heartbeat.report.as_ref()?, heartbeat.is_alive())))
}

/// Returns the status of a worker. `silent` is its liveness if it has no recent heartbeat.
fn worker_status(
    index: u32,
    entry: &NodeEntry,
    heartbeat: Option<&LastHeartbeat>,
    silent: Option<bool>,
    topology: &Topology,
) -> WorkerStatus {
    let heartbeat = heartbeat.filter(|heartbeat| heartbeat.run_id == entry.run_id);
    let alive = match heartbeat {
        Some(heartbeat) if heartbeat.is_alive() => Some(true),
        _ => silent,
    };
    WorkerStatus {
        index,
        name: topology.server_name(index),
        entry: NodeEntry {
            quarantine: entry.quarantine.or_else(|| heartbeat?.report.as_ref()?.quarantine()),
            ..entry.clone()
        },
        alive,
        heartbeat_age_ms: heartbeat
            .map(|heartbeat| u64::try_from(heartbeat.received_at.elapsed().as_millis()).unwrap_or(u64::MAX)),
        report: heartbeat.and_then(|heartbeat| heartbeat.report.clone()),
        restart_command: (alive == Some(false) && entry.removal_reason.is_none())
            .then(|| restart_command(NodeKind::Worker, entry, "--master", &topology.masters)),
        absence: None,
    }
}

/// Returns the command that restarts a node on its host, with `masters` as the value of `option`.
fn restart_command(role: NodeKind, entry: &NodeEntry, option: &str, masters: &[String]) -> String {
    if entry.server {
        // Its options, such as its peers, are the same on every machine, but only the operator knows them.
        return Deployment::current().restart_advice(&entry.location.host);
    }
    let (host, port) = address::split(&entry.address);
    let port = port.map_or_else(|| "PORT".to_owned(), |port| port.to_string());
    let mut command = format!("catstore {role} {port}");
    if !masters.is_empty() {
        command += &format!(" {option} {}", shell_quote(&masters.join(",")));
    }
    command += &format!(" --data {}", shell_quote(&entry.data));
    if !address::is_loopback(host) {
        command += &format!(" --host {} --token-file FILE", shell_quote(host));
    }
    command
}

/// Returns the status of every group that has members.
fn group_statuses(topology: &Topology, workers: &[WorkerStatus], obstacles: &[Obstacle]) -> Vec<GroupStatus> {
    let view = topology.view();
    let non_empty = view.groups.iter().filter(|group| !group.members.is_empty());
    let status = non_empty.map(|group| GroupStatus {
        name: topology.group(group.group).name,
        obstacles: obstacles.iter().filter(|obstacle| obstacle.group == group.group).cloned().collect(),
        migration: topology.migration_of(group.group).map(|task| task.id),
        ..group_status(
            group,
            &topology.slots.slots_of(group.group),
            topology.migration_of(group.group).is_none().then_some(topology.epoch),
            topology.settings.replicas,
            workers,
        )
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
            ..NodeEntry::default()
        }
    }

    #[test]
    fn status_of_a_down_worker_includes_its_restart_command() {
        let entry = entry("127.0.0.1:3001", "/my data");
        let masters = vec!["127.0.0.1:3000".to_owned(), "127.0.0.1:3010".to_owned()];
        let topology = Topology { masters, ..Topology::default() };
        let status = worker_status(0, &entry, None, Some(false), &topology);
        assert!(status.alive == Some(false) && status.heartbeat_age_ms.is_none());
        assert_eq!(
            status.restart_command.as_deref(),
            Some("catstore worker 3001 --master 127.0.0.1:3000,127.0.0.1:3010 --data '/my data'")
        );
        let heartbeat =
            LastHeartbeat { run_id: 5, received_at: Instant::now(), report: Some(WorkerReport::default()) };
        let status = worker_status(0, &entry, Some(&heartbeat), Some(false), &topology);
        assert!(status.alive == Some(true) && status.restart_command.is_none() && status.report.is_some());
        let other_run = LastHeartbeat { run_id: 6, received_at: Instant::now(), report: None };
        assert_eq!(worker_status(0, &entry, Some(&other_run), None, &topology).alive, None);
    }

    #[test]
    fn group_status_follows_the_topology() {
        let mut topology =
            Topology { slots: crate::api::slots::SlotTable::with_single_owner(0), ..Topology::default() };
        topology.workers.insert(0, entry("a:1", "/a"));
        topology.workers.insert(1, NodeEntry { group: 1, ..entry("b:1", "/b") });
        let workers: Vec<WorkerStatus> = topology
            .workers
            .iter()
            .map(|(index, entry)| worker_status(*index, entry, None, None, &topology))
            .collect();
        let groups = group_statuses(&topology, &workers, &[Obstacle { group: 1, ..Obstacle::default() }]);
        assert_eq!((groups[0].obstacles.len(), groups[1].obstacles.len()), (0, 1));
        assert_eq!((groups[0].group, groups[0].slots, groups[1].slots), (0, 16384, 0));
    }
}
