//! The worker's own part: who it is, and how it starts.
//!
//! A new worker gets its index from the master and waits for it. A registered one gives the master a moment, so
//! that a copied folder is refused before it serves, and then serves with the routes that it remembers.
//!
//! Its heartbeat is a thread that tells the masters every second how this worker is, registers again when they ask for it or the store
//! was opened anew, and brings home a newer topology. It never holds up a request.

use super::migration::Migration;
use super::node::Store;
use super::node::{Event, Node, NodeRole, Wakeup};
use super::options::{WorkerOptions, advertised, check_pair, is_loopback};
use super::verify::{VerifyRun, wait_for_copy};
use super::{random, spawn, status};
use crate::cluster::membership::{desired_membership, raft_id};
use crate::cluster::topology::{REMOVAL_REASON_DRAINED, Topology};
use crate::cluster::view::{ClusterView, HeartbeatReply, HeartbeatRequest, RegisterReply, RegisterRequest};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::keyspace::Keyspace;
use crate::replica::{
    DataDir, Identity, Role, bootstrap_worker, promote_worker, read_topology, save_topology,
};
use crate::stderr;
use crate::system::parallel_map;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How long a new worker waits for its master.
const WAIT_NEW: Duration = Duration::from_secs(30);
/// How long a registered worker waits for the answer of its master before it serves.
const WAIT_KNOWN: Duration = Duration::from_secs(1);
/// How long one attempt may take.
const ATTEMPT: Duration = Duration::from_secs(2);
/// The pause between two.
const PAUSE: Duration = Duration::from_millis(200);
/// How often it is said that a master is waited for.
const SAY: Duration = Duration::from_secs(5);
/// The path at masters by which workers register.
pub const REGISTER: &str = "/internal/register";

/// What the master made of this worker.
#[derive(Debug, Clone)]
pub struct Registered {
    /// The id of its cluster.
    pub cluster: String,
    pub index: u32,
    pub group: u32,
}

/// What a worker is beside its [`Node`].
pub struct Worker {
    pub store: Store<Keyspace>,
    /// The masters that the command line named.
    pub masters: Vec<String>,
    /// The folder that `/put_file` may read, with links resolved.
    pub files: Option<PathBuf>,
    /// The longest value in bytes.
    pub max_value: u64,
    /// Keeps the masters informed.
    pub heartbeat: Heartbeat,
    /// The verification that is under way, or the last one.
    pub verification: Mutex<Option<Arc<VerifyRun>>>,
    /// Moves slots to other groups.
    pub migration: Migration,
    registered: OnceLock<Registered>,
    /// The incarnation of its group that its folder is of; 0 before it starts.
    incarnation: AtomicU64,
}

impl Worker {
    /// A worker that has not started.
    pub fn new(options: &WorkerOptions, store: Store<Keyspace>) -> Result<Worker> {
        Ok(Worker {
            store,
            masters: options.masters.clone(),
            files: files(options)?,
            max_value: options.max_value,
            heartbeat: Heartbeat::default(),
            verification: Mutex::default(),
            migration: Migration::default(),
            registered: OnceLock::new(),
            incarnation: AtomicU64::new(0),
        })
    }

    /// What the master made of this worker, once it is known.
    pub fn registered(&self) -> Option<&Registered> {
        self.registered.get()
    }

    /// The incarnation of its group that its folder is of, also while it is closed; 0 before it starts.
    pub fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::Relaxed)
    }

    /// Its index.
    pub fn index(&self) -> Option<u32> {
        self.registered().map(|registered| registered.index)
    }

    /// Its group.
    pub fn group(&self) -> Option<u32> {
        self.registered().map(|registered| registered.group)
    }

    /// Passes on what the routes say of its group: where the other members are, and who should be one.
    pub fn follow(&self, node: &Node) {
        let (Some(registered), view) = (self.registered(), node.view()) else { return };
        let Some(group) = view.group(registered.group) else { return };
        let known = || group.members.iter().chain(&group.drained);
        let addresses = known().map(|member| (raft_id(member.index), member.address.clone()));
        let gone = group.removed.iter().filter(|index| known().all(|member| member.index != **index));
        let gone = gone.map(|index| raft_id(*index)).collect();
        node.wire.set(addresses.collect(), gone);
        // A promoted group has no other member before it knows its slots: nobody else would know that it has to hear of them.
        if let Ok(replica) = self.store.replica()
            && replica.awaits().is_ok_and(|awaits| !awaits)
        {
            replica.want(desired_membership(&view, registered.group));
        }
    }

    /// Begins a new incarnation of the group from this worker's copy, if the masters say so: the store is closed, its
    /// membership and incarnation are written, and it is opened again. Blocks. Only after the leading master has just
    /// spoken: by routes of yesterday, another copy may be the one by now.
    pub fn promote_if_told(&self, node: &Node) {
        let (Some(Registered { index, group, .. }), view) = (self.registered(), node.view()) else { return };
        let Some(group) = view.group(*group).filter(|group| group.promoted == Some(*index)) else { return };
        let incarnation = group.incarnation;
        if !self.store.replica().is_ok_and(|replica| replica.incarnation() < incarnation) {
            return;
        }
        log::warn!(
            "worker {index} was promoted; its group continues from this replica as incarnation {incarnation}"
        );
        match self.store.reopen(|folder| promote_worker(folder, incarnation)) {
            Ok(()) => self.incarnation.store(incarnation, Ordering::Relaxed),
            Err(error) => log::error!("promotion failed: {error}; restart this worker"),
        }
        self.follow(node);
        self.migration.wakeup.wake();
        // The masters hear at once that it leads.
        self.heartbeat.wake();
    }

    /// The end of a worker that was removed for good.
    pub fn removed(&self, why: &str) -> Error {
        let (index, masters) = (self.index().unwrap_or_default(), self.masters.join(","));
        Error::new(ErrorCode::Conflict, format!("worker {index} was removed: {why}")).hint(format!(
            "keep its data directory in case data is missing; to replace it, start a new worker with a \
                 new --data: catstore worker PORT --master {masters} --clone IDX"
        ))
    }
}

/// The folder that `/put_file` may read: the one that was given, or on a loopback worker the current one. That is `/` where it runs as
/// a service, maybe of root, and any user of the machine could read all files by it.
fn files(options: &WorkerOptions) -> Result<Option<PathBuf>> {
    if let Some(folder) = &options.files {
        let wrong = |error| {
            Error::new(ErrorCode::Usage, format!("--files {} is not a directory", folder.display()))
                .cause(error)
        };
        return folder.canonicalize().map(Some).map_err(wrong);
    }
    let current = std::env::current_dir().and_then(|folder| folder.canonicalize()).ok();
    Ok(current.filter(|folder| is_loopback(&options.node.host) && folder != Path::new("/")))
}

/// Starts the worker; returns its ready line. Blocks, for up to 30 seconds if the master does not answer.
pub fn start(node: &Arc<Node>, options: &WorkerOptions, port: u16) -> Result<String> {
    let worker = node.worker()?;
    let own = advertised(&options.node, port, options.masters.first().map(String::as_str));
    options.masters.iter().try_for_each(|master| check_pair(&own, master))?;
    node.check_certificate(&own, 0)?;
    let mut folder = DataDir::open(&options.node.data, Role::Worker)?;
    let fresh = random()?;
    node.settle(&own, &folder, fresh);
    let remembered = read_topology(folder.path());
    let is_own = |topology: &Topology| folder.identity().cluster.as_ref() == Some(&topology.cluster);
    if let Some(topology) = remembered.filter(is_own) {
        node.learn(topology.view());
    }
    // Before the start is counted: a copy of a folder must not catch up with the original.
    let known = node.view();
    if let Some((_, last)) = folder.identity().index.and_then(|index| known.worker(index)) {
        status::check_copy(node, &last.address)?;
    }
    // The start is counted on disk before the master hears of it.
    let run = folder.record_start(fresh)?;
    // An earlier run has served under this number already: who copied the folder then has it too.
    let repeats = run != fresh;
    worker.store.run.store(run, Ordering::Relaxed);
    let identity = folder.identity();
    let mut request = RegisterRequest {
        group_incarnation: identity.incarnation,
        clone: options.clone,
        replace: options.replace,
        accept_data_loss: options.accept_data_loss,
        topology_version: node.known(),
        ..registration(node, run, identity)
    };
    // Nor does one whose promotion was cut short serve before a master has said again that it is to.
    let reply =
        if identity.index.is_none() || !folder.is_bootstrapped() || identity.pending_promotion.is_some() {
            const HINT: &str = "start a master with catstore master PORT, or specify one with --master ADDR";
            Some(introduce(node, REGISTER, &options.masters, &request, HINT)?)
        } else {
            match register(node, REGISTER, &options.masters, &known.masters, &request, WAIT_KNOWN) {
                Err(error) if refuses(&error) => return Err(error),
                reply => reply.ok(),
            }
        };
    if let Some(reply) = &reply {
        if !repeats {
            folder.confirm_start()?;
        }
        bootstrap_worker(&mut folder, reply, &worker.store.options)?;
        if reply.topology.group(reply.group).promoted == Some(reply.index) {
            promote_worker(&mut folder, reply.incarnation)?;
        }
        if node.learn(reply.topology.view()) {
            save_topology(folder.path(), &reply.topology);
        }
    }
    let identity = folder.identity().clone();
    let (Some(index), Some(group), Some(cluster)) = (identity.index, identity.group, identity.cluster) else {
        let detail = format!("{} does not contain a worker identity", folder.path().display());
        return Err(Error::new(ErrorCode::Corrupt, detail));
    };
    (request.index, request.cluster) = (Some(index), Some(cluster.clone()));
    node.wire.speak_from(raft_id(index), &own);
    // Set once: start runs once per process.
    let _ = worker.registered.set(Registered { cluster, index, group });
    worker.incarnation.store(identity.incarnation, Ordering::Relaxed);
    // Whatever it acknowledged from now on would be lost, and what it holds may be old.
    if node.view().is_fenced(group, index, identity.incarnation) {
        return Err(worker.removed(&format!("fenced: group {group} has continued without it")));
    }
    worker.follow(node);
    worker.store.start(folder)?;
    worker.follow(node);
    worker.heartbeat.spawn(Arc::clone(node), request, reply.is_some() && !repeats)?;
    worker.migration.spawn(Arc::clone(node))?;
    // It is new, or its first copy was interrupted: a founder has applied something by now.
    if worker.store.replica().is_ok_and(|replica| replica.numbers().voters.is_empty()) {
        wait_for_copy(node)?;
    }
    explain_missing_slots(node, group, index);
    Ok(format!("ready worker {index} at {} data {}", node.url(&own), node.data()))
}

/// Logs what to do if `group` has no slots and too few members to receive any.
fn explain_missing_slots(node: &Node, group: u32, index: u32) {
    let view = node.view();
    let owners = view.groups.iter().filter(|owner| view.slots.count(owner.group) > 0);
    let sizes = owners.map(|owner| owner.members.iter().filter(|member| member.vote_eligible).count());
    // The number of voters in a group is the largest odd number that its members allow.
    let voters = sizes.max().unwrap_or_default().saturating_sub(1) | 1;
    let missing = view.group(group).map_or(0, |own| voters.saturating_sub(own.members.len()));
    if missing > 0 && view.slots.count(group) == 0 {
        let master = view.masters.first().map_or("ADDR", String::as_str);
        log::info!(
            "group {group} receives no slots until it has {voters} voters like the existing groups; add \
             {missing} more with `catstore worker PORT --master {master} --clone {index}`, or run \
             `catstore rebalance --accept-fewer-copies`"
        );
    }
}

/// What a node says when it registers; its start is counted on disk already.
pub fn registration(node: &Node, run: u64, identity: &Identity) -> RegisterRequest {
    RegisterRequest {
        uuid: identity.uuid.clone(),
        run_id: run,
        start_count: identity.start_count,
        address: node.address().to_owned(),
        data: node.data(),
        index: identity.index,
        cluster: identity.cluster.clone(),
        ..RegisterRequest::default()
    }
}

/// Registers a new node at `path` of a master that leads, which the `named` ones or those that are remembered know.
/// Errors: a refusal as `Conflict`; `Unreachable` if no master takes it in time.
pub fn introduce(
    node: &Node,
    path: &str,
    named: &[String],
    request: &RegisterRequest,
    hint: &str,
) -> Result<RegisterReply> {
    use ErrorCode::{BadRequest, Forbidden, MethodNotAllowed, NotFound, Unauthorized};
    let deadline = Instant::now() + WAIT_NEW;
    let mut said: Option<Instant> = None;
    loop {
        let last = match register(node, path, named, &node.view().masters, request, ATTEMPT) {
            Ok(reply) => {
                reply.note.iter().for_each(|note| stderr::write(format!("{note}\n")));
                return Ok(reply);
            }
            Err(error) => error,
        };
        // These say no, and will say so again.
        let ends = [NotFound, BadRequest, Unauthorized, Forbidden, MethodNotAllowed].contains(&last.code());
        if refuses(&last) || ends {
            // The process ends with the same exit code, whatever word the master used.
            return Err(Error::new(ErrorCode::Conflict, last.to_string()));
        }
        if Instant::now() > deadline {
            let (seconds, masters) = (WAIT_NEW.as_secs(), named.join(", "));
            let detail =
                format!("cannot register with a master within {seconds} s; tried {masters} ({last})");
            return Err(Error::new(ErrorCode::Unreachable, detail).hint(hint));
        }
        if !last.code().is_misdirected() && said.is_none_or(|said| said.elapsed() > SAY) {
            log::warn!("waiting for a master: {last}");
            said = Some(Instant::now());
        }
        std::thread::sleep(PAUSE);
    }
}

/// Asks one master after the other to register this node, until one does; each may take `patience`. Errors: a refusal as
/// `Conflict`, else what the last one said. A master that is only `remembered` may be of another cluster by now.
pub fn register(
    node: &Node,
    path: &str,
    named: &[String],
    remembered: &[String],
    request: &RegisterRequest,
    patience: Duration,
) -> Result<RegisterReply> {
    let mut masters = union(named, remembered);
    let mut last = Error::new(ErrorCode::Unreachable, "no master address is known");
    let mut next = 0;
    while let Some(master) = masters.get(next).cloned() {
        next += 1;
        if master == request.address {
            continue;
        }
        last = match node.wire.post::<_, RegisterReply>(&master, path, request, patience) {
            Ok(reply) if reply.topology.version().0 < request.topology_version.0 => former_master(),
            Ok(reply) => return Ok(reply),
            Err(error) if error.code().is_data_dir_rejected() && next > named.len() => {
                Error::new(ErrorCode::Unreachable, error.to_string())
            }
            Err(error) if refuses(&error) => return Err(Error::new(ErrorCode::Conflict, error.to_string())),
            Err(error) => error,
        };
        if (last.code().is_misdirected() || last.code() == ErrorCode::NotFound)
            && let Ok(view) = node.wire.get::<ClusterView>(&master, "/cluster", patience)
        {
            // It does not lead, or is a worker; the one that leads may be none that is known here.
            masters = union(&masters, &view.masters);
        }
    }
    Err(last)
}

/// The error for the word of a master that was lost when the others were recovered.
pub fn former_master() -> Error {
    Error::new(ErrorCode::StaleMaster, "this master was excluded by master recovery")
}

/// The masters to try: those of the command line, then those of the routes.
pub fn candidates(node: &Node, worker: &Worker) -> Vec<String> {
    union(&worker.masters, &node.view().masters)
}

fn union(masters: &[String], more: &[String]) -> Vec<String> {
    let new = more.iter().filter(|master| !masters.contains(master));
    masters.iter().chain(new).cloned().collect()
}

/// True if the master said no, and will say so again.
pub fn refuses(error: &Error) -> bool {
    error.code() == ErrorCode::Conflict || error.code().is_data_dir_rejected()
}

/// The pause between two heartbeats, also after an error: a master that is back hears of us within seconds.
const BEAT: Duration = Duration::from_secs(1);
/// The shortest one, where somebody wants news.
const SHORTEST: Duration = Duration::from_millis(50);
/// How long one call may take.
const TIMEOUT: Duration = Duration::from_millis(1500);

/// The heartbeat of a worker.
#[derive(Default)]
pub struct Heartbeat {
    wakeup: Wakeup,
    /// The start counter that the master has heard of in this run.
    registered: Mutex<Option<u64>>,
    last_error: Mutex<Option<String>>,
}

impl Heartbeat {
    /// Starts the thread. `request` is what this worker registers with; `registered` says that the master has heard of this
    /// start.
    pub fn spawn(&self, node: Arc<Node>, mut request: RegisterRequest, registered: bool) -> Result<()> {
        *self.registered.lock() = registered.then_some(request.start_count);
        let run = move || {
            let NodeRole::Worker(worker) = &node.member else { return };
            while !*node.stopping.borrow() {
                // Said again each time: a replica that was opened anew, or was too busy to listen, does not know it.
                worker.follow(&node);
                let began = Instant::now();
                if let Err(error) = worker.heartbeat.round(&node, worker, &mut request) {
                    // The main thread may be gone already; then nobody needs to be told.
                    return drop(node.events.send(Event::Fatal(error)));
                }
                std::thread::sleep(SHORTEST);
                worker.heartbeat.wakeup.pause(BEAT.saturating_sub(began.elapsed()));
            }
        };
        spawn("heartbeat", run).map(drop)
    }

    /// Sends the next heartbeat now.
    pub fn wake(&self) {
        self.wakeup.wake();
    }

    /// What `/worker` shows.
    pub fn describe(&self) -> serde_json::Value {
        let (registered, error) = (self.registered.lock().is_some(), self.last_error.lock().clone());
        serde_json::json!({ "registered": registered, "last_error": error })
    }

    /// One heartbeat to every master, and a registration where one is due. Errors where this worker must end.
    fn round(&self, node: &Node, worker: &Worker, request: &mut RegisterRequest) -> Result<()> {
        let failure = self.step(node, worker, request).err();
        if failure.as_ref().is_some_and(refuses) {
            return failure.map_or(Ok(()), Err);
        }
        let failure = failure.map(|error| error.to_string());
        let before = std::mem::replace(&mut *self.last_error.lock(), failure.clone());
        match (before, failure) {
            (Some(_), None) => log::info!("the master is reachable again"),
            (None, Some(error)) => log::warn!("heartbeat failed, continuing to serve: {error}"),
            _ => {}
        }
        Ok(())
    }

    /// Only a refused registration refuses; and not one of a worker that was removed: its group may count on its vote still, and the
    /// answer to a heartbeat says when it does not any more.
    fn step(&self, node: &Node, worker: &Worker, request: &mut RegisterRequest) -> Result<()> {
        let is_removed = || worker.index().is_some_and(|index| node.view().is_removed(index));
        let starts = worker.store.starts.load(Ordering::Relaxed);
        let due = beat(node, worker)? || *self.registered.lock() != Some(starts);
        if !due || is_removed() {
            return Ok(());
        }
        *self.registered.lock() = None;
        match self.register(node, worker, request) {
            Err(error) if refuses(&error) => {
                // It may have been removed just now.
                beat(node, worker)?;
                if is_removed() { Ok(()) } else { Err(error) }
            }
            done => done,
        }
    }

    fn register(&self, node: &Node, worker: &Worker, request: &mut RegisterRequest) -> Result<()> {
        request.start_count = worker.store.starts.load(Ordering::Relaxed);
        (request.group_incarnation, request.topology_version) = (worker.incarnation(), node.known());
        let masters = candidates(node, worker);
        let register = |request: &RegisterRequest| -> Result<()> {
            let reply = register(node, REGISTER, &[], &masters, request, TIMEOUT)?;
            learn(node, worker, &reply.topology);
            Ok(())
        };
        register(request)?;
        if let Ok(replica) = worker.store.replica() {
            // Who copied the folder before this moment has the same number as this one.
            if let Some(again) = replica.count_again()? {
                worker.store.starts.store(again, Ordering::Relaxed);
                request.start_count = again;
                register(request)?;
            }
            replica.confirm_start()?;
        }
        *self.registered.lock() = Some(request.start_count);
        log::info!("registered with the master");
        worker.promote_if_told(node);
        Ok(())
    }
}

/// Sends a heartbeat to every master at once, so that each of them can take over; true if a registration is due.
fn beat(node: &Node, worker: &Worker) -> Result<bool> {
    let (run, facts) = (worker.store.run.load(Ordering::Relaxed), status::worker_facts(node, worker));
    let beat = HeartbeatRequest { run_id: run, report: facts, topology_version: node.known() };
    let answers: Vec<Result<HeartbeatReply>> = parallel_map(&candidates(node, worker), |master| {
        node.wire.post(master, "/internal/heartbeat", &beat, TIMEOUT)
    });
    let mut leading = None;
    let mut heard = Err(Error::new(ErrorCode::Unreachable, "no master address is known"));
    for answer in answers {
        match answer {
            // A master that was lost when the others were recovered: nothing that it says is true any more.
            Ok(reply) if reply.incarnation < node.known().0 => heard = heard.or(Err(former_master())),
            Ok(reply) => {
                if let Some(topology) = &reply.topology {
                    learn(node, worker, topology);
                }
                node.learn_leaders(&reply.leaders);
                node.reported_down.lock().clone_from(&reply.down);
                heard = Ok(false);
                leading = leading.or(Some(reply).filter(|reply| reply.is_leader));
            }
            Err(error) => heard = heard.or(Err(Error::new(ErrorCode::Unreachable, error.to_string()))),
        }
    }
    let Some(reply) = leading else { return heard };
    match reply.rejection {
        Some(why) if why == REMOVAL_REASON_DRAINED => {
            let (index, data) = (worker.index().unwrap_or_default(), node.data());
            stderr::write(format!(
                "worker {index} has left its group; its data directory can be deleted: {data}\n"
            ));
            // The main thread may be gone already.
            let _ = node.events.send(Event::Signal);
            return Ok(false);
        }
        Some(why) => return Err(worker.removed(&why)),
        None if !reply.must_register => worker.promote_if_told(node),
        None => {}
    }
    Ok(reply.must_register)
}

/// Takes over a newer topology, and what it means for this worker's group. Blocks for a write to the disk.
fn learn(node: &Node, worker: &Worker, topology: &Topology) {
    if node.learn(topology.view()) {
        if let Some(place) = node.place.get() {
            save_topology(&place.data, topology);
        }
        worker.follow(node);
        worker.migration.wakeup.wake();
    }
}
