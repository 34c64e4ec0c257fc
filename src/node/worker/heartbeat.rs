//! The heartbeat thread: reports this worker's status to the masters, fetches newer topologies, and registers
//! again when a master requests it or the store was reopened.

use super::{Wakeup, Worker};
use crate::api::{ClusterView, NodeKind, Quarantine};
use crate::clock::Instant;
use crate::cluster::messages::{HeartbeatReply, HeartbeatRequest, RegisterRequest};
use crate::cluster::shards::SETTLE_TIME;
use crate::cluster::topology::{Topology, TopologyDelta};
use crate::encoding::shared_json::SharedJson;
use crate::error::{Error, ErrorCode, Result};
use crate::node::peers::endpoints::NewerTopology;
use crate::node::shared::known_addresses::{self, KnownAddresses};
use crate::node::shared::registration::{excluded_master_error, is_rejection, register, union};
use crate::node::shared::{Exit, spawn_thread};
use crate::node::storage::bootstrap::{read_topology, save_topology};
use crate::node::storage::{Handle, Lifecycle as _};
use crate::parallel::parallel_map;
use crate::router::Router;
use crate::rpc::Json;
use crate::system::Deployment;
use crate::telemetry::stderr;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The heartbeat interval. There is no backoff, so a restarted master hears from every worker within seconds.
pub(in crate::node) const INTERVAL: Duration = Duration::from_secs(1);
// Otherwise clients would be sent to a primary that has not yet heard of its slots.
const _: () = assert!(SETTLE_TIME.as_millis() > INTERVAL.as_millis());
/// The minimum time between heartbeats, which limits their rate when they are triggered early.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
pub(in crate::node) const TIMEOUT: Duration = Duration::from_millis(1500);
/// How long another worker may delay the next heartbeat.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a master's report on the other workers counts as current. It covers two rounds that each wait for an
/// unresponsive master.
const LIVENESS_LIFETIME: Duration = Duration::from_secs(4);
// Otherwise one unresponsive master would make the reports of the others expire.
const _: () = assert!(LIVENESS_LIFETIME.as_millis() > 2 * TIMEOUT.as_millis());
/// See [`Heartbeat::must_linger`].
const LINGER_TIME: Duration = SETTLE_TIME.saturating_mul(2);

/// The state of the heartbeat thread.
#[derive(Default)]
pub struct Heartbeat {
    wakeup: Wakeup,
    /// The start count that the masters have accepted from this process.
    registered: Mutex<Option<u64>>,
    /// Whether the masters have ever accepted this process.
    was_member: AtomicBool,
    /// Whether the worker has been drained, and its group no longer needs it.
    has_left: AtomicBool,
    last_error: Mutex<Option<Error>>,
    /// When the last successful round began.
    succeeded_at: Mutex<Option<Instant>>,
    liveness: Mutex<Arc<ReceivedLiveness>>,
    /// When a master last sent or confirmed `liveness`.
    liveness_at: Mutex<Option<Instant>>,
    /// When the worker learned that its group has been dissolved.
    dissolved_at: OnceLock<Instant>,
    /// How often another worker has been asked for the topology.
    peers_asked: AtomicUsize,
}

/// The leaders, voters and live workers from the last reply that included them.
#[derive(Default)]
struct ReceivedLiveness {
    tag: Option<u64>,
    leaders: SharedJson<BTreeMap<u32, u32>>,
    voters: SharedJson<BTreeSet<u32>>,
    alive: SharedJson<BTreeMap<u32, bool>>,
}

impl Heartbeat {
    /// Starts the thread. `registered` is true if the masters have already accepted `request`.
    pub fn spawn(
        &self,
        worker: Arc<Worker>,
        router: Arc<Router>,
        mut request: RegisterRequest,
        registered: bool,
    ) -> Result<()> {
        *self.registered.lock() = registered.then_some(request.start_count);
        self.was_member.store(registered, Ordering::Relaxed);
        let run = move || {
            let mut saved = KnownAddresses::new();
            while !worker.shared.is_stopping() {
                // The view is applied every round, because the replica may have been reopened, or may have been too
                // busy to accept it.
                worker.apply_view();
                let start = Instant::now();
                match worker.heartbeat.round(&worker, &router, &mut request) {
                    Err(error) if worker.awaits_orders(&error) => {
                        log::error!("{error}");
                        worker.store.quarantine(Quarantine::Outdated);
                    }
                    Err(error) => return worker.shared.fail(error),
                    Ok(()) => {}
                }
                if let Some(info) = worker.store.info() {
                    known_addresses::save(
                        &info.data,
                        &worker.shared.view(),
                        &worker.configured_masters(),
                        &mut saved,
                    );
                }
                std::thread::sleep(MIN_INTERVAL);
                if !worker.shared.view().forming {
                    worker.heartbeat.wakeup.wait(INTERVAL.saturating_sub(start.elapsed()));
                }
            }
        };
        spawn_thread("heartbeat", run).map(drop)
    }

    /// Sends the next heartbeat immediately.
    pub fn wake(&self) {
        self.wakeup.wake();
    }

    /// Returns whether the masters have accepted this process.
    pub fn is_registered(&self) -> bool {
        self.registered.lock().is_some()
    }

    /// Returns whether the worker has been drained, and only waits to be stopped.
    pub fn has_left(&self) -> bool {
        self.has_left.load(Ordering::Relaxed)
    }

    /// Returns whether a master has replied to a heartbeat that was sent at or after `since`.
    pub fn has_succeeded_since(&self, since: Instant) -> bool {
        self.succeeded_at.lock().is_some_and(|start| start >= since)
    }

    /// Fills in what the masters last reported. Leaders and live workers become unknown once the report is old.
    pub fn apply_liveness(&self, view: &mut ClusterView) {
        let is_current = self.liveness_at.lock().is_some_and(|at| at.elapsed() <= LIVENESS_LIFETIME);
        let liveness = Arc::clone(&self.liveness.lock());
        for group in &mut view.groups {
            let leader = liveness.leaders.get(&group.group).copied();
            group.leader = leader.filter(|leader| is_current && group.member(*leader).is_some());
            for member in &mut group.members {
                member.voter = liveness.voters.contains(&member.index);
                member.alive = if is_current { liveness.alive.get(&member.index).copied() } else { None };
            }
        }
    }

    /// Returns the heartbeat status for `/worker`.
    pub fn describe(&self) -> serde_json::Value {
        let registered = self.is_registered();
        let error = self.last_error.lock().as_ref().map(Error::to_string);
        serde_json::json!({ "registered": registered, "last_error": error })
    }

    /// Returns whether a drained worker must keep running. A cluster client may know only the members of a dissolved
    /// group, and learns of the others from their redirects.
    fn must_linger(&self, worker: &Worker) -> bool {
        let view = worker.shared.view();
        let group = worker.group().and_then(|group| view.group(group));
        worker.shared.options.cluster_port.is_some()
            && group.is_none_or(|group| group.members.is_empty())
            && self.dissolved_at.get_or_init(Instant::now).elapsed() < LINGER_TIME
    }

    /// Returns whether a drained worker should join its group as a new member, because its server has been
    /// started again since the drain. A group that has been removed does not come back this way: it would
    /// attract data.
    fn is_wanted_back(&self, worker: &Worker) -> bool {
        let view = worker.shared.view();
        let group = worker.group().and_then(|group| view.group(group));
        worker.shared.is_server()
            && !self.was_member.load(Ordering::Relaxed)
            && group.is_some_and(|group| !group.members.is_empty() && !group.draining)
    }

    /// Ends the service of a drained worker. In a container it keeps running, because an exit would lead to a
    /// new start.
    fn leave(&self, worker: &Worker) {
        if self.has_left.swap(true, Ordering::Relaxed) {
            return;
        }
        let who = if worker.shared.is_server() {
            "this server".to_owned()
        } else {
            format!("worker {}", worker.index().unwrap_or_default())
        };
        let data = worker.shared.options.data.display();
        stderr::write(format!("{who} has left its group; its data directory can be deleted: {data}\n"));
        if Deployment::current().restarts_always() {
            stderr::write(
                "it serves no requests; remove its container, or restart it to join again, with an empty \
                 volume if its group \
                 was removed\n"
                    .to_owned(),
            );
        } else {
            worker.shared.request_stop(Exit::Done);
        }
    }

    /// Runs one round and logs changes in connectivity. Fails only if the worker must exit.
    fn round(&self, worker: &Worker, router: &Router, request: &mut RegisterRequest) -> Result<()> {
        let start = Instant::now();
        let failure = self.step(worker, router, request).err();
        if failure.is_none() {
            *self.succeeded_at.lock() = Some(start);
        }
        if failure.as_ref().is_some_and(is_rejection) {
            return failure.map_or(Ok(()), Err);
        }
        let before = std::mem::replace(&mut *self.last_error.lock(), failure.clone());
        match (before, failure) {
            (Some(_), None) => log::info!("the master is reachable again"),
            (before, Some(error)) if before.as_ref().is_none_or(|before| before.code() != error.code()) => {
                log::warn!("heartbeat failed, continuing to serve: {error}")
            }
            _ => {}
        }
        Ok(())
    }

    /// Sends heartbeats, and registers if necessary.
    ///
    /// A removed worker ignores a rejected registration, because its group may still need its vote. A
    /// heartbeat reply tells it when to exit.
    fn step(&self, worker: &Worker, router: &Router, request: &mut RegisterRequest) -> Result<()> {
        let is_removed = || worker.index().is_some_and(|index| worker.shared.view().is_removed(index));
        let start_count = worker.store.start_count.load(Ordering::Relaxed);
        let must_register = send_heartbeats(worker, router, true)?
            || *self.registered.lock() != Some(start_count)
            || request.quarantine != worker.store.quarantined();
        let raise = |replica: Handle<_>| replica.raise_format(worker.shared.view().supported_version);
        let format = worker.store.replica().map_or(Ok(None), raise)?.unwrap_or(request.format);
        let must_register = std::mem::replace(&mut request.format, format) != format || must_register;
        if worker.shared.is_server() && worker.store.replica().is_ok() && !is_empty(worker) {
            worker.check_not_fenced()?;
        }
        if !must_register || is_removed() {
            return Ok(());
        }
        *self.registered.lock() = None;
        match self.register(worker, request) {
            Err(error) if is_rejection(&error) => {
                // The worker may have been removed since the last heartbeat.
                send_heartbeats(worker, router, true)?;
                if is_removed() { Ok(()) } else { Err(error) }
            }
            result => result,
        }
    }

    fn register(&self, worker: &Worker, request: &mut RegisterRequest) -> Result<()> {
        request.start_count = worker.store.start_count.load(Ordering::Relaxed);
        request.quarantine = worker.store.quarantined();
        request.group_incarnation = worker.incarnation();
        request.topology_version = worker.shared.routes.version();
        let masters = master_addresses(worker);
        let register = |request: &RegisterRequest| -> Result<()> {
            let reply = register(&worker.shared, NodeKind::Worker, &[], &masters, request, TIMEOUT)?;
            update_topology(worker, &reply.topology);
            Ok(())
        };
        register(request)?;
        if let Ok(replica) = worker.store.replica() {
            // A copy of the data directory made before this point has the same start count.
            if let Some(bumped) = replica.bump_start_count()? {
                worker.store.start_count.store(bumped, Ordering::Relaxed);
                request.start_count = bumped;
                register(request)?;
            }
            replica.confirm_start()?;
        }
        *self.registered.lock() = Some(request.start_count);
        self.was_member.store(true, Ordering::Relaxed);
        log::info!("registered with the master");
        worker.promote_if_requested();
        Ok(())
    }
}

/// Sends a heartbeat to all masters concurrently, so that any of them can take over as the leader. Returns
/// whether the worker must register again.
fn send_heartbeats(worker: &Worker, router: &Router, accepts_delta: bool) -> Result<bool> {
    let known = Arc::clone(&worker.heartbeat.liveness.lock());
    let request = Json(HeartbeatRequest {
        run_id: worker.store.run_id.load(Ordering::Relaxed),
        report: worker.report(router),
        topology_version: worker.shared.routes.version(),
        accepts_delta,
        liveness_tag: known.tag,
    });
    let mut results = parallel_map(&master_addresses(worker), |master| {
        worker.shared.peers.heartbeat(master, &request, TIMEOUT)
    });
    // The last reply prevails, and a master that has just started knows the least about the other workers.
    results.sort_by_key(|result| {
        let known_alive = |reply: &HeartbeatReply| {
            let alive = if reply.liveness_tag == known.tag { &known.alive } else { &reply.alive };
            alive.values().filter(|alive| **alive).count()
        };
        result.as_ref().ok().map(|reply| (known_alive(reply), reply.is_leader))
    });
    let mut from_leader = None;
    let mut outcome = Err(Error::new(ErrorCode::Unreachable, "no master address is known"));
    for result in results {
        match result {
            // A recovery has fenced this master.
            Ok(reply) if reply.incarnation < worker.shared.routes.version().0 => {
                outcome = outcome.or(Err(excluded_master_error()))
            }
            Ok(reply) => {
                if let Some(topology) = &reply.topology {
                    update_topology(worker, topology);
                }
                if accepts_delta
                    && let Some(delta) = &reply.topology_delta
                    && !apply_delta(worker, delta)
                {
                    return send_heartbeats(worker, router, false);
                }
                let liveness = match reply.liveness_tag {
                    Some(tag) if known.tag == Some(tag) => Arc::clone(&known),
                    tag => Arc::new(ReceivedLiveness {
                        tag,
                        leaders: reply.leaders.clone(),
                        voters: reply.voters.clone(),
                        alive: reply.alive.clone(),
                    }),
                };
                worker.shared.routes.update_leaders(&liveness.leaders);
                *worker.heartbeat.liveness.lock() = liveness;
                *worker.heartbeat.liveness_at.lock() = Some(Instant::now());
                outcome = Ok(false);
                from_leader = from_leader.or(Some(reply).filter(|reply| reply.is_leader));
            }
            Err(error) => outcome = outcome.or(Err(Error::new(ErrorCode::Unreachable, error.to_string()))),
        }
    }
    let Some(reply) = from_leader else {
        ask_a_peer_for_the_topology(worker);
        return outcome;
    };
    worker.confirm_topology();
    match reply.rejection {
        Some(_) if reply.is_drained && reply.is_displaced => {
            log::info!(
                "a worker in another zone or on another host has taken this one's place; joining another group"
            );
            worker.shared.request_stop(Exit::StartAgain);
            return Ok(false);
        }
        Some(_) if reply.is_drained && worker.heartbeat.must_linger(worker) => return Ok(false),
        Some(_) if reply.is_drained && !worker.heartbeat.is_wanted_back(worker) => {
            worker.heartbeat.leave(worker);
            return Ok(false);
        }
        // The server joined just before the masters noticed that its group had lost its quorum.
        Some(reason) if worker.shared.is_server() && is_empty(worker) => {
            log::info!("this server's worker was removed before it had any data ({reason}); joining again");
            worker.shared.request_stop(Exit::StartAgain);
            return Ok(false);
        }
        Some(reason) if worker.shared.is_server() => {
            log::warn!(
                "setting {} aside, and joining again with an empty directory: {reason}",
                worker.store.data_dir()
            );
            worker.shared.request_stop(Exit::SetAside);
            return Ok(false);
        }
        Some(reason) => return Err(worker.removal_error(&reason)),
        None if !reply.must_register => worker.promote_if_requested(),
        None => {}
    }
    Ok(reply.must_register)
}

/// Catches up with the changes that this worker missed before the masters lost their leader. Without them, it could
/// not find a database that has moved. Each call asks the next worker.
fn ask_a_peer_for_the_topology(worker: &Worker) {
    let view = worker.shared.view();
    let members = view.groups.iter().flat_map(|group| &group.members);
    let peers: Vec<_> = members.filter(|member| Some(member.index) != worker.index()).collect();
    if view.forming || peers.is_empty() {
        return;
    }
    let turn = worker.heartbeat.peers_asked.fetch_add(1, Ordering::Relaxed);
    let address = &peers[turn % peers.len()].address;
    let reply = worker.shared.peers.call::<NewerTopology>(address, &view.version(), PEER_TIMEOUT);
    if let Ok(Json(Some(topology))) = reply
        && topology.cluster == view.cluster
    {
        update_topology(worker, &topology);
    }
}

/// Returns whether the worker has never held a replica.
fn is_empty(worker: &Worker) -> bool {
    let stats = worker.store.replica().map(|replica| replica.stats());
    stats.is_ok_and(|stats| stats.voters.is_empty() && stats.last_index == 0)
}

/// Applies `delta` to the cached topology. Returns `false` if the whole topology is needed instead.
fn apply_delta(worker: &Worker, delta: &TopologyDelta) -> bool {
    if delta.version() <= worker.shared.routes.version() {
        return true;
    }
    let topology = worker.store.info().and_then(|info| delta.apply(read_topology(&info.data)?));
    topology.inspect(|topology| update_topology(worker, topology)).is_some()
}

/// Adopts and caches `topology` if it is newer. Blocks while it is written to disk.
fn update_topology(worker: &Worker, topology: &Topology) {
    // The tokens take effect even if the disk hangs.
    worker.shared.adopt_tokens(topology);
    // The disk comes before the routes. A node confirms their version, and a revoked token must stay so after
    // a restart.
    if topology.version() > worker.shared.routes.version()
        && let Some(info) = worker.store.info()
    {
        save_topology(&info.data, topology);
    }
    if worker.shared.adopt(topology) {
        worker.apply_view();
        worker.migration.wakeup.wake();
    }
}

/// Returns the masters from the command line, followed by those in the topology. A server on an old disk may know of
/// no others than those that contact it.
fn master_addresses(worker: &Worker) -> Vec<String> {
    let known = union(&worker.configured_masters(), &worker.shared.view().masters);
    if worker.shared.is_server() && worker.store.quarantined().is_some() {
        union(&known, &worker.shared.founding.some_contacts())
    } else {
        known
    }
}
