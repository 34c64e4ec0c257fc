//! The worker role: a replica of one group's keys.
//!
//! [`start`] registers the worker and opens its store. Background threads then send [`heartbeat`]s and drive
//! slot [`migration`]s. Neither ever blocks a request.

pub mod check_values;
pub(super) mod heartbeat;
pub mod migration;
pub mod start;
pub mod verify;

use super::config::WorkerOptions;
use super::config::address::is_loopback;
use super::peers::transport::Transport;
use super::shared::registration::union;
use super::shared::{SOFTWARE_VERSION, Shared};
use super::storage::bootstrap::promote_worker;
use super::storage::{Lifecycle, Store, has_current_state};
use crate::api::{ArchiveStatus, ClusterView, MigrationPhase, NodeKind, Quarantine, WorkerReport};
use crate::clock::Instant;
use crate::cluster::leaders::better_leaders;
use crate::cluster::membership::{desired_membership, raft_id};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{self, Keyspace};
use crate::replica::{HistoryLimits, Leader, MAX_ELECTION_MS, Replica, ReplicaOptions, ReplicaStats};
use crate::router::Router;
use crate::store::data_dir::{DataDir, aside_path};
use crate::store::volume_size;
use crate::telemetry::audit;
use heartbeat::Heartbeat;
use migration::MigrationState;
use parking_lot::{Condvar, Mutex};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use verify::VerificationRun;

/// A worker without a replica stops forwarding this long after its last news from the masters, because its
/// heartbeats may hang on the same disk. This covers an election among the masters.
const MAX_TOPOLOGY_AGE: Duration = Duration::from_secs(10);
// Otherwise an election among the masters would stop workers from forwarding.
const _: () = assert!(MAX_TOPOLOGY_AGE.as_millis() > MAX_ELECTION_MS as u128);
const SET_ASIDE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The permanent identity that the masters assigned to this worker.
#[derive(Debug, Clone)]
pub struct Assignment {
    pub cluster: String,
    pub index: u32,
    pub group: u32,
}

/// Statistics of a node's replica. All are 0 unless the store is open.
#[derive(Debug, Clone, Default)]
pub struct NodeStats {
    /// The Raft status.
    pub raft: ReplicaStats,
    /// Whether the statistics below are known. They are not on a master, or on a worker that is not open or has no
    /// replica yet.
    pub has_replica: bool,
    /// The number of stored keys.
    pub keys: u64,
    /// The total size of keys and values, in bytes.
    pub bytes: u64,
    /// Bytes held by incomplete uploads and by chunks that await removal.
    pub unreferenced_bytes: u64,
    /// The version of the group's most recent write.
    pub version: u64,
    pub archive: Option<ArchiveStatus>,
}

/// The state that only a worker has.
pub struct Worker {
    shared: Arc<Shared>,
    options: WorkerOptions,
    pub store: Arc<Store<Keyspace>>,
    /// The directory that `/put_file` may read, with symbolic links resolved.
    pub files_dir: Option<PathBuf>,
    pub heartbeat: Heartbeat,
    /// The running or most recent verification.
    verification: Mutex<Option<Arc<VerificationRun>>>,
    migration: MigrationState,
    database_names: Arc<kv::DatabaseNames>,
    assignment: OnceLock<Assignment>,
    /// The group incarnation recorded in the data directory. It remains available while the store is closed, and is
    /// 0 before startup.
    incarnation: AtomicU64,
    /// When this process last had the topology from the leader of the masters. The one on the disk may be old.
    topology_confirmed_at: Mutex<Option<Instant>>,
    /// See [`WorkerReport::set_aside`].
    set_aside: Mutex<Option<String>>,
}

impl Worker {
    pub fn new(shared: &Arc<Shared>, options: &WorkerOptions, keyspace: kv::Config) -> Result<Arc<Worker>> {
        let transport = Arc::new(Transport::new(NodeKind::Worker, &shared.peers));
        let replica = ReplicaOptions {
            cache: shared.options.cache,
            transport: transport.clone(),
            quorum_reads: options.quorum_reads,
            reserve: options.reserve,
            history: HistoryLimits { millis: options.watch_history.as_millis() as u64, ..Default::default() },
        };
        let database_names = Arc::clone(&keyspace.database_names);
        let config = move |dir: &DataDir| kv::Config {
            promoted_incarnation: dir.identity().promoted_incarnation.unwrap_or_default(),
            ..keyspace.clone()
        };
        Ok(Arc::new(Worker {
            shared: Arc::clone(shared),
            options: options.clone(),
            store: Store::new(transport, replica, config),
            files_dir: files_dir(options, &shared.options.host)?,
            heartbeat: Heartbeat::default(),
            verification: Mutex::default(),
            migration: MigrationState::default(),
            database_names,
            assignment: OnceLock::new(),
            incarnation: AtomicU64::new(0),
            topology_confirmed_at: Mutex::default(),
            set_aside: Mutex::default(),
        }))
    }

    /// Returns the masters that need no topology to be found: the node's own, and its peers.
    pub fn configured_masters(&self) -> Vec<String> {
        let peers = &self.shared.options.peers;
        if self.shared.is_server() {
            union(&[self.shared.address().to_owned()], peers)
        } else {
            peers.clone()
        }
    }

    pub fn assignment(&self) -> Option<&Assignment> {
        self.assignment.get()
    }

    pub fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::Relaxed)
    }

    pub fn index(&self) -> Option<u32> {
        self.assignment().map(|assignment| assignment.index)
    }

    pub fn group(&self) -> Option<u32> {
        self.assignment().map(|assignment| assignment.group)
    }

    /// Returns whether this worker forwards requests while its replica is loading, closed, failed or in
    /// quarantine. It must know the current tokens, and belong to a group with another member.
    pub fn forwards_without_replica(&self) -> bool {
        let Some(assignment) = self.assignment() else { return false };
        let view = self.shared.view();
        let Some(group) = view.group(assignment.group) else { return false };
        let has_others = group.member(assignment.index).is_some() && group.members.len() > 1;
        let knows_tokens =
            self.topology_confirmed_at.lock().is_some_and(|at| at.elapsed() < MAX_TOPOLOGY_AGE);
        has_others && !view.forming && knows_tokens
    }

    /// Returns whether the masters have confirmed the topology since this process started.
    pub fn has_heard_from_masters(&self) -> bool {
        self.topology_confirmed_at.lock().is_some()
    }

    /// Records that the adopted topology is as new as that of the leader of the masters.
    fn confirm_topology(&self) {
        *self.topology_confirmed_at.lock() = Some(Instant::now());
    }

    /// Passes the addresses and the desired membership of this worker's group to the transport and the
    /// replica.
    pub fn apply_view(&self) {
        let (Some(assignment), view) = (self.assignment(), self.shared.view()) else { return };
        self.database_names.update(&view.databases);
        let Some(group) = view.group(assignment.group) else { return };
        let known = || group.members.iter().chain(&group.drained);
        let addresses = known().map(|member| (raft_id(member.index), member.address.clone()));
        let removed = group.removed.iter().filter(|index| known().all(|member| member.index != **index));
        let removed = removed.map(|index| raft_id(*index)).collect();
        self.store.transport().set_members(addresses.collect(), removed);
        // When all servers restart, no master may be leading in time to reject an old copy before it votes.
        if self.shared.is_server()
            && let Ok(replica) = self.store.replica()
        {
            let topology = self.shared.routes.local_topology();
            replica.set_registered_runs(
                topology.workers.iter().filter(|(_, entry)| entry.group == assignment.group),
            );
        }
        // After a promotion, add no members until the group has applied the masters' slot assignment. Only the
        // promoted replica knows that this step is pending.
        if let Ok(replica) = self.store.replica()
            && awaits_slots(&replica).is_ok_and(|awaits| !awaits)
        {
            let mut desired = desired_membership(&view, assignment.group);
            if replica.leader() == Leader::Local {
                let better = better_leaders(&self.view(), assignment.group);
                desired.better_leaders = better.into_iter().map(raft_id).collect();
            }
            replica.set_desired_membership(desired);
        }
    }

    /// Starts a new incarnation of the group from this replica if the topology marks this worker as promoted.
    /// This method blocks.
    ///
    /// Call this only right after a reply from the master leader: an older topology may name the wrong
    /// replica.
    pub fn promote_if_requested(&self) {
        let (Some(Assignment { index, group, .. }), view) = (self.assignment(), self.shared.view()) else {
            return;
        };
        let Some(group) = view.group(*group).filter(|group| group.promoted == Some(*index)) else { return };
        let incarnation = group.incarnation;
        // A promotion lifts the quarantine. Otherwise, this is a copy from before a promotion that was carried out.
        let is_released =
            self.store.quarantined().is_some() && group.member(*index).is_some_and(|own| own.vote_eligible);
        if self.incarnation() >= incarnation || self.store.replica().is_err() && !is_released {
            return;
        }
        log::warn!(
            "worker {index} was promoted; its group continues from this replica as incarnation {incarnation}"
        );
        match self.store.reopen(|dir| promote_worker(dir, incarnation)) {
            Ok(()) => self.incarnation.store(incarnation, Ordering::Relaxed),
            Err(error) => log::error!("promotion failed: {error}; restart this worker"),
        }
        self.apply_view();
        self.migration.wakeup.wake();
        // Report the new leadership immediately.
        self.heartbeat.wake();
    }

    /// Returns the routes, updated with what the masters last reported and with what the local replica knows.
    pub fn view(&self) -> ClusterView {
        let mut view = ClusterView::clone(&self.shared.view());
        self.heartbeat.apply_liveness(&mut view);
        let Some(assignment) = self.assignment() else { return view };
        let Some(group) = view.groups.iter_mut().find(|group| group.group == assignment.group) else {
            return view;
        };
        let mut local_leader = None;
        if let Ok(replica) = self.store.replica() {
            let stats = replica.stats();
            let is_member = |leader: &u32| group.member(*leader).is_some();
            local_leader = stats.leader.filter(|leader| is_member(leader) && has_current_state(&replica));
            if !stats.voters.is_empty() {
                for member in &mut group.members {
                    member.voter = stats.voters.contains(&member.index);
                }
            }
        }
        group.leader = local_leader.or(group.leader.filter(|leader| *leader != assignment.index));
        for member in &mut group.members {
            if member.index == assignment.index || Some(member.index) == local_leader {
                member.alive = Some(true);
            }
            // The routes have the ports of the previous start until a master has registered this one.
            if member.index == assignment.index {
                let options = &self.shared.options;
                member.sentinel_port = options.sentinel.as_ref().map(|sentinel| sentinel.port);
                member.sentinel_data_port = options.sentinel.as_ref().map(|sentinel| sentinel.data_port);
                member.cluster_port = options.cluster_port;
            }
        }
        view
    }

    /// Reports the directory that was set aside next to `data`, for as long as it exists, and deletes it if
    /// the disk fills up. Otherwise, a server whose data takes half of its disk could never join again.
    /// Blocks.
    pub fn keep_set_aside(&self, data: &Path) {
        let path = aside_path(data);
        while path.exists() && !self.shared.is_stopping() {
            *self.set_aside.lock() = Some(path.display().to_string());
            if self.store.stats().is_some_and(|stats| stats.is_disk_full) {
                audit::record(
                    audit::CLUSTER,
                    format_args!("deleting {}, because its disk is full", path.display()),
                );
                if let Err(error) = std::fs::remove_dir_all(&path) {
                    return log::error!("cannot delete {}: {error}", path.display());
                }
            }
            std::thread::sleep(SET_ASIDE_POLL_INTERVAL);
        }
        *self.set_aside.lock() = None;
    }

    /// Returns the statistics of this worker's replica.
    pub fn stats(&self) -> NodeStats {
        let raft = self.store.stats().unwrap_or_default();
        let Ok(snapshot) = self.store.replica().and_then(|replica| replica.snapshot()) else {
            return NodeStats { raft, ..NodeStats::default() };
        };
        let counters = &snapshot.published.counters;
        // A worker that waits for its first snapshot has no Raft configuration.
        let has_replica = !raft.voters.is_empty();
        NodeStats {
            raft,
            has_replica,
            keys: snapshot.published.live_records(),
            bytes: counters.bytes,
            unreferenced_bytes: counters.unreferenced_bytes,
            version: counters.version,
            archive: snapshot.published.control.archive.as_ref().map(|hold| ArchiveStatus {
                is_restorable: hold.restorable.is_some(),
                age_ms: hold.age(crate::clock::wall_clock_ms()),
                gaps: hold.gaps,
                problem: hold.problem.clone(),
                keeps_versions: hold.keeps_versions,
            }),
        }
    }

    /// Returns the status for heartbeats and `/worker`.
    pub fn report(&self, router: &Router) -> WorkerReport {
        // Read first, so that the slots are no older than the epoch.
        let view = self.shared.view();
        let replica = self.store.replica().ok();
        let snapshot = replica.as_ref().and_then(|replica| replica.snapshot().ok());
        let published = snapshot.as_ref().map(|snapshot| &snapshot.published);
        let NodeStats { raft: stats, has_replica, keys, bytes, unreferenced_bytes, version, archive } =
            self.stats();
        // Report only pending migrations, because the masters already know the outcome of all others.
        let is_pending =
            |id: u64| id >= view.next_migration_id || view.migrations.iter().any(|task| task.id == id);
        let is_leader = stats.is_leader();
        let locks = match published {
            Some(state) if is_leader => state.control.locks.iter().map(|lock| lock.describe()).collect(),
            Some(_) | None => Vec::new(),
        };
        WorkerReport {
            cluster: self.assignment().map(|assignment| assignment.cluster.clone()).unwrap_or_default(),
            index: self.index().unwrap_or_default(),
            group: self.group().unwrap_or_default(),
            uuid: self.store.info().map(|info| info.uuid.clone()).unwrap_or_default(),
            start_count: self.store.start_count.load(Ordering::Relaxed),
            address: self.shared.address().to_owned(),
            data: self.store.data_dir(),
            state: self.store.state(),
            role: stats.role,
            term: stats.term,
            keys: has_replica.then_some(keys),
            bytes: has_replica.then_some(bytes),
            databases: published.map(kv::Published::database_reports).unwrap_or_default(),
            unreferenced_bytes,
            version,
            applied: stats.applied,
            leader: stats.leader,
            voters: stats.voters,
            outgoing_voters: stats.outgoing,
            learners: stats.learners,
            last_index: stats.last_index,
            last_term: stats.last_term,
            last_write_ms: published.map(|state| state.counters.wall_clock()).filter(|time| *time > 0),
            // Reported even while the store is closed, so that the masters know that this replica may have more
            // data when they promote another one.
            incarnation: stats.incarnation.max(self.incarnation()),
            snapshot: replica.as_ref().and_then(|replica| replica.snapshot_progress()),
            snapshot_shortage_bytes: stats.snapshot_shortage,
            slots: published.map(|state| state.slots.assigned_slots()).unwrap_or_default(),
            migration: self
                .migration
                .progress()
                .filter(|progress| progress.phase != MigrationPhase::Done || is_pending(progress.id)),
            last_outgoing_migration: published.map_or(0, |state| state.control.migrations.done()),
            last_incoming_migration: published
                .and_then(|state| state.control.migrations.received())
                .filter(|id| is_pending(*id)),
            awaiting_slots: published.is_some_and(|state| state.awaits_slots()),
            whole_uses: published
                .iter()
                .flat_map(|state| &state.control.whole_uses)
                .map(ToString::to_string)
                .collect(),
            repaired_values: stats.repaired,
            unrecoverable_values: stats.unrecoverable,
            keeping_up: stats.keeping_up,
            in_contact: stats.in_contact,
            free_bytes: stats.free_bytes,
            disk_bytes: self
                .store
                .info()
                .map(|info| volume_size(&info.data))
                .filter(|size| *size != u64::MAX),
            refuses_migrations: self.migration.is_refusing(),
            reserve_bytes: self.store.disk_reserve(),
            volume: self.store.info().and_then(|info| info.volume.clone()),
            disk_full: stats.is_disk_full,
            sync_us: stats.health.sync_us,
            cpu_wait_percent: stats.health.cpu.waiting,
            is_slow_leader: is_leader && stats.health.bottleneck.is_some(),
            awaits_witnesses: stats.awaits_witnesses,
            failing_requests: router.failing_requests(),
            cross_slot_error: router.cross_slot_error(),
            peers: if self.shared.is_server() { self.configured_masters().len() } else { 0 },
            full_databases: published.map(|state| full_databases(&state.config)).unwrap_or_default(),
            time_percents: stats.time_shares.iter().map(|share| (share.account.0, share.percent)).collect(),
            busy_databases: stats
                .time_shares
                .iter()
                .filter(|share| share.holds_up_others)
                .map(|share| share.account.0)
                .collect(),
            request_rates: self.shared.request_rates.lock().clone(),
            lookups: self.shared.lookups.lock().clone(),
            epoch: view.epoch,
            set_aside: self.set_aside.lock().clone(),
            archive,
            locks,
            software_version: SOFTWARE_VERSION.to_owned(),
        }
    }

    /// Returns whether `error` calls for a quarantine, in which the node keeps running until the masters tell
    /// it to give up its replica or to continue from it. A separate worker that is outdated exits instead,
    /// because it cannot join anew.
    pub fn awaits_orders(&self, error: &Error) -> bool {
        match Quarantine::of(error) {
            Some(Quarantine::Diverged) => true,
            Some(Quarantine::Outdated) => self.shared.is_server(),
            None => false,
        }
    }

    /// Fails if the group has continued without this worker, which would serve stale data and lose any write that it
    /// acknowledged.
    fn check_not_fenced(&self) -> Result<()> {
        match self.assignment() {
            Some(Assignment { index, group, .. })
                if self.shared.view().is_fenced(*group, *index, self.incarnation()) =>
            {
                Err(self.removal_error(&format!("fenced: group {group} has continued without it")))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the error that a worker stops with after it has been permanently removed.
    pub fn removal_error(&self, reason: &str) -> Error {
        let index = self.index().unwrap_or_default();
        let masters = self.configured_masters().join(",");
        if self.shared.is_server() {
            return Error::new(ErrorCode::Outdated, format!("this server was removed: {reason}"));
        }
        let detail = format!("worker {index} was removed: {reason}");
        Error::new(ErrorCode::Conflict, detail).hint(format!(
            "keep its data directory, which may contain writes that the group lost; to replace the worker, start a new \
             one with a new --data: catstore worker PORT --master {masters} --clone IDX"
        ))
    }
}

/// Returns whether `replica` was promoted and has not adopted its slots yet. It serves no clients until then.
pub fn awaits_slots(replica: &Replica<Keyspace>) -> Result<bool> {
    Ok(replica.snapshot()?.published.awaits_slots())
}

/// Returns the directory that `/put_file` may read: `--files`, or the current directory if the worker listens on a
/// loopback address.
///
/// The current directory is not used if it is `/`, which is typical for system services, because any local user
/// could then read all files with the worker's privileges.
fn files_dir(options: &WorkerOptions, host: &str) -> Result<Option<PathBuf>> {
    if let Some(dir) = &options.files {
        let invalid = |error| {
            Error::new(ErrorCode::Usage, format!("--files {} is not a directory", dir.display())).cause(error)
        };
        return dir.canonicalize().map(Some).map_err(invalid);
    }
    let current = std::env::current_dir().and_then(|dir| dir.canonicalize()).ok();
    Ok(current.filter(|dir| is_loopback(host) && dir != Path::new("/")))
}

/// Lets a background thread sleep until there is work for it.
#[derive(Default)]
struct Wakeup {
    pending: Mutex<bool>,
    condvar: Condvar,
}

impl Wakeup {
    fn wake(&self) {
        *self.pending.lock() = true;
        self.condvar.notify_all();
    }

    /// Sleeps for up to `timeout`. Returns immediately if [`Wakeup::wake`] was called since the last wait.
    fn wait(&self, timeout: Duration) {
        let mut pending = self.pending.lock();
        self.condvar.wait_while_for(&mut pending, |pending| !*pending, timeout);
        *pending = false;
    }
}

/// Returns the databases whose writes this node has recently rejected at their limit.
fn full_databases(config: &kv::Config) -> Vec<u8> {
    const RECENT_MS: u64 = 10_000;
    let now = crate::clock::wall_clock_ms();
    let mut rejected_at = config.rejected_at.lock();
    rejected_at.retain(|_, time| now.abs_diff(*time) < RECENT_MS);
    rejected_at.keys().copied().collect()
}
