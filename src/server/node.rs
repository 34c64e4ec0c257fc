//! What all threads of this process share: whether it is a worker or a master, its store, the routes that it knows, its limits and
//! counters.
//!
//! The store can be closed, copied and opened again. Its mode is swapped: requests take a copy and never hold a lock while they wait. A
//! closed store keeps its folder, and with it the folder's lock, so that nobody else opens it.

use super::body::Budget;
use super::failed_logins::FailedLogins;
use super::fairness::{FairSemaphore, Quota, TenantWindows};
use super::guard::{Guard, host_of};
use super::master::Master;
use super::metrics::Metrics;
use super::operate::LargeReplies;
use super::options::NodeOptions;
use super::peers::HttpWire;
use super::redis::cursors::Cursors;
use super::run::max_pending_forwards;
use super::socket::NodeTls;
use super::worker::Worker;
use crate::cluster::view::ClusterView;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::DataDir;
use crate::replica::handle::{Handle, Lead, Numbers, Options, Replica};
use crate::replica::machine::Machine;
use crate::system::scale_to_memory;
use actix_web::http::header::HeaderValue;
use parking_lot::{Condvar, Mutex, RwLock};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// So many lists are made at once.
const LISTS: usize = 4;
/// Maximum number of batch bodies that are parsed concurrently.
const BATCH_PARSERS: usize = 4;
/// Maximum number of concurrent chunk reads for downloads that have no share of [`Node::answers`].
const UNBUFFERED_READS: usize = 8;
/// Cost of the writes that a tenant may have in flight for one group, on a node with plenty of memory. See `values::write_cost`.
const WRITE_WINDOW: usize = 16 << 20;

/// What the main thread is told.
pub enum Event {
    /// Somebody asked the process to end.
    Signal,
    /// The process must end with this error.
    Fatal(Error),
    /// The HTTP server ended by itself.
    ServerEnded,
}

/// Where a node is, and which folder it serves. Others are told only the latter.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The address that others use: `host:port`.
    #[serde(skip)]
    pub address: String,
    /// The data folder.
    #[serde(skip)]
    pub data: PathBuf,
    /// The uuid of that folder, which a copy of it has too.
    pub uuid: String,
    /// A random number of this process.
    #[serde(rename = "instance_id")]
    pub process: u64,
}

/// What a node is.
pub enum NodeRole {
    /// It stores keys.
    Worker(Box<Worker>),
    /// It keeps the topology.
    Master(Box<Master>),
}

/// What the threads of a node share.
pub struct Node {
    pub member: NodeRole,
    pub guard: Guard,
    pub failed_logins: FailedLogins,
    pub tls: Option<Arc<NodeTls>>,
    /// Where this node is, once it is known.
    pub place: OnceLock<NodeInfo>,
    /// How it reaches other nodes, on threads that may block.
    pub wire: Arc<HttpWire>,
    pub metrics: Metrics,
    /// Bytes of request bodies in memory.
    pub budget: Arc<Budget>,
    /// The part of `budget` that open Redis transactions and watches hold. They can stay idle indefinitely.
    pub transactions: Arc<Budget>,
    /// Bytes of large answers that are still being sent.
    pub answers: Arc<Budget>,
    /// Admission control for large Redis replies.
    pub large_replies: LargeReplies,
    /// Each list holds one of these: it takes up to ten times the memory of what it shows.
    pub lists: FairSemaphore,
    /// The same for pages of this node's group, of which other nodes make lists.
    pub pages: FairSemaphore,
    /// Limits the blocking threads that parse batches.
    pub batch_parsers: FairSemaphore,
    /// Limits the blocking threads that read a whole chunk to send a piece of it.
    pub unbuffered_reads: FairSemaphore,
    /// Keeps one tenant from filling the queue of a group's leader.
    pub write_windows: TenantWindows,
    /// Requests that wait for another node, or for somebody to lead.
    pub forwarding: Arc<Quota>,
    /// Commands that wait for this node's own replica.
    pub submitting: AtomicU64,
    /// Workers that did not answer lately, and when.
    pub silent: Mutex<BTreeMap<u32, Instant>>,
    /// When the nodes that this one forwards to were last found healthy; `None` before the probes start.
    pub upstream_seen: Mutex<Option<Instant>>,
    /// The `SCAN` cursors that this node issued.
    pub cursors: Mutex<Cursors>,
    /// Workers whose heartbeats the masters miss, as last reported to this worker.
    pub reported_down: Mutex<BTreeSet<u32>>,
    pub since: Instant,
    /// Becomes true when the node stops.
    pub stopping: watch::Sender<bool>,
    /// Tells the main thread.
    pub events: Sender<Event>,
    view: RwLock<Arc<ClusterView>>,
}

/// Lets a thread pause until somebody has news for it.
#[derive(Default)]
pub struct Wakeup {
    wanted: Mutex<bool>,
    changed: Condvar,
}

impl Wakeup {
    pub fn wake(&self) {
        *self.wanted.lock() = true;
        self.changed.notify_all();
    }

    /// Waits until somebody wakes this thread, or has since the last pause; for `time` at most.
    pub fn pause(&self, time: Duration) {
        let mut wanted = self.wanted.lock();
        self.changed.wait_while_for(&mut wanted, |wanted| !*wanted, time);
        *wanted = false;
    }
}

impl Node {
    /// One that has not started.
    pub fn new(options: &NodeOptions, member: NodeRole, wire: Arc<HttpWire>, events: Sender<Event>) -> Node {
        Node {
            member,
            place: OnceLock::new(),
            wire,
            guard: Guard::new(options.tokens.clone(), options.names()),
            failed_logins: FailedLogins::default(),
            tls: options.tls.clone(),
            metrics: Metrics::default(),
            budget: Arc::default(),
            transactions: Arc::new(Budget::half()),
            answers: Arc::default(),
            large_replies: LargeReplies::default(),
            lists: FairSemaphore::new(scale_to_memory(LISTS)),
            pages: FairSemaphore::new(scale_to_memory(LISTS)),
            batch_parsers: FairSemaphore::new(scale_to_memory(BATCH_PARSERS)),
            unbuffered_reads: FairSemaphore::new(UNBUFFERED_READS),
            write_windows: TenantWindows::new(scale_to_memory(WRITE_WINDOW)),
            forwarding: Quota::new(max_pending_forwards()),
            submitting: AtomicU64::new(0),
            silent: Mutex::default(),
            upstream_seen: Mutex::default(),
            cursors: Mutex::default(),
            reported_down: Mutex::default(),
            since: Instant::now(),
            stopping: watch::Sender::new(false),
            events,
            view: RwLock::default(),
        }
    }

    /// Notes where this node is: `process` is a random number.
    pub fn settle(&self, address: &str, folder: &DataDir, process: u64) {
        let (data, uuid) = (folder.path().to_owned(), folder.identity().uuid.clone());
        // Set once: a node starts once per process.
        let _ = self.place.set(NodeInfo { address: address.to_owned(), data, uuid, process });
    }

    /// The routes as this node knows them.
    pub fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.view.read())
    }

    /// Takes `view` if it is newer than the one that is known; true if it was.
    pub fn learn(&self, mut view: ClusterView) -> bool {
        let mut known = self.view.write();
        let newer = known.cluster.is_empty() || view.version() > known.version();
        if newer {
            view.set_leaders(&known.leaders());
            *known = Arc::new(view);
        }
        newer
    }

    /// Takes over who leads each group, as a master has heard.
    pub fn learn_leaders(&self, leaders: &BTreeMap<u32, u32>) {
        let mut known = self.view.write();
        if known.leaders() != *leaders {
            Arc::make_mut(&mut known).set_leaders(leaders);
        }
    }

    /// A request has shown that the known routes are old: a worker asks its masters for newer ones. Masters have them anyway.
    pub fn want_routes(&self) {
        if let NodeRole::Worker(worker) = &self.member {
            worker.heartbeat.wake();
        }
    }

    /// The address of this node; empty before it is known.
    pub fn address(&self) -> &str {
        self.place.get().map_or("", |place| &place.address)
    }

    /// The URL of the node of this cluster at `address`.
    pub fn url(&self, address: &str) -> String {
        format!("{}://{address}", if self.tls.is_some() { "https" } else { "http" })
    }

    /// Errors: why others would refuse this node's certificate at `address`, so many `days` from now.
    pub fn check_certificate(&self, address: &str, days: u64) -> Result<()> {
        let checked = self.tls.as_ref().map_or(Ok(()), |tls| tls.check(host_of(address), days));
        checked.map_err(|error| {
            error.context(&format!("peers would reject this node's certificate for {address}"))
        })
    }

    /// The data folder of this node; empty before it is known.
    pub fn data(&self) -> String {
        self.place.get().map(|place| place.data.display().to_string()).unwrap_or_default()
    }

    /// How new the topology is that its routes are of; `(0, 0)` if it knows none.
    pub fn known(&self) -> (u64, u64) {
        let view = self.view();
        if view.cluster.is_empty() { (0, 0) } else { view.version() }
    }

    /// The id of this node's cluster, once it is known.
    pub fn cluster(&self) -> Option<HeaderValue> {
        let cluster = match &self.member {
            NodeRole::Worker(worker) => worker.registered()?.cluster.clone(),
            NodeRole::Master(_) => self.view().cluster.clone(),
        };
        HeaderValue::try_from(cluster).ok().filter(|cluster| !cluster.is_empty())
    }

    /// This worker; none on a master.
    pub fn as_worker(&self) -> Option<&Worker> {
        match &self.member {
            NodeRole::Worker(worker) => Some(worker),
            NodeRole::Master(_) => None,
        }
    }

    /// This worker. Errors: `NoWorkers` on a master.
    pub fn worker(&self) -> Result<&Worker> {
        self.as_worker().ok_or_else(|| self.no_worker())
    }

    /// This node's store, whatever it holds.
    pub fn store(&self) -> &dyn Lifecycle {
        match &self.member {
            NodeRole::Worker(worker) => &worker.store,
            NodeRole::Master(master) => &master.store,
        }
    }

    /// The error of a cluster whose slots nobody owns yet.
    pub fn no_worker(&self) -> Error {
        let master = match &self.member {
            NodeRole::Master(_) => self.address(),
            NodeRole::Worker(worker) => worker.masters.first().map_or("", |master| master),
        };
        Error::new(ErrorCode::NoWorkers, "the cluster has no workers with slots yet")
            .hint(format!("start one: catstore worker 3001 --master {master}"))
    }

    /// Hands the lead over, if this member has it and another one can take it, and waits for the commands that it took
    /// while it led. Blocks, for `patience` at most.
    pub fn leave(&self, patience: Duration) {
        let deadline = Instant::now() + patience;
        let leads = self.store().leave(patience);
        while !leads && self.submitting.load(Ordering::Relaxed) > 0 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

/// How long a replica may take until it serves.
const READY: Duration = Duration::from_secs(60);

/// A replica that can be closed and opened again.
pub struct Store<M: Machine> {
    /// `worker` or `master`, for messages.
    role: &'static str,
    /// How it is opened.
    pub options: Options,
    /// The replica, or why there is none: `NoQuorum` before it has started, `Closed`, or what it failed of.
    replica: RwLock<Result<Handle<M>>>,
    /// The folder while no replica holds it and one can be opened. Locked while the replica is opened or closed.
    folder: Mutex<Option<DataDir>>,
    /// How often the folder was opened, this time included.
    pub starts: AtomicU64,
    /// The random number of this run of the process; 0 before it is known.
    pub run: AtomicU64,
}

/// What the stores of workers and masters have in common.
pub trait Lifecycle {
    /// The word for its mode: `starting`, `open`, `stalled`, `closed` or `failed`.
    fn state(&self) -> &'static str;
    /// Opens it if it is not open; true if it was not. Blocks. Errors: `Overloaded` if somebody else opens or closes it.
    fn open(&self) -> Result<bool>;
    /// Closes it if it is open. Blocks until everything accepted is done.
    fn close(&self) -> Result<()>;
    /// Hands the lead over, if it is open and another member can take it. Returns true if it leads then, or is not open.
    /// Blocks, for `patience` at most.
    fn leave(&self, patience: Duration) -> bool;
    /// Looks whether the replica failed, and notes it. Returns the failure the first time it is seen.
    fn check(&self) -> Option<Error>;
    /// Errors with why this node does not serve now, if it does not.
    fn check_health(&self) -> Result<()>;
    /// The Raft status of its replica, without key statistics; empty unless it is open.
    fn numbers(&self) -> Numbers;
    /// Takes an envelope of another member.
    fn receive(&self, envelope: &[u8]) -> Result<()>;
    /// A chunk of a snapshot for another member.
    fn chunk(&self, id: u64, peer: u64, after: Option<&[u8]>) -> Result<Vec<u8>>;
}

impl<M: Machine> Store<M> {
    /// One that has not started.
    pub fn new(role: &'static str, options: Options) -> Store<M> {
        let starting = Error::new(ErrorCode::Starting, format!("this {role} is starting"));
        Store {
            role,
            options,
            replica: RwLock::new(Err(starting.hint("retry in a moment"))),
            folder: Mutex::new(None),
            starts: AtomicU64::new(0),
            run: AtomicU64::new(0),
        }
    }

    /// The replica. Errors with why there is none: `NoQuorum` (it starts), `Closed`, or what it failed of.
    pub fn replica(&self) -> Result<Handle<M>> {
        self.replica.read().clone()
    }

    fn set(&self, replica: Result<Handle<M>>) {
        *self.replica.write() = replica;
    }

    /// Starts for the first time. Blocks.
    pub fn start(&self, folder: DataDir) -> Result<()> {
        let mut own = self.folder.lock();
        *own = Some(folder);
        self.open_folder(&mut own).map(drop)
    }

    /// Closes the replica, changes its folder and opens it again. Blocks.
    pub fn reopen(&self, change: impl FnOnce(&mut DataDir) -> Result<()>) -> Result<()> {
        let mut folder = self.folder.lock();
        self.close_folder(&mut folder)?;
        folder.as_mut().map_or(Ok(()), DataDir::lock_stores)?;
        folder.as_mut().map_or(Ok(()), change)?;
        self.open_folder(&mut folder).map(drop)
    }

    fn open_folder(&self, folder: &mut Option<DataDir>) -> Result<bool> {
        // If a verification holds the lock, the store stays closed and can be opened later.
        folder.as_mut().map_or(Ok(()), DataDir::lock_stores)?;
        let Some(own) = folder.take() else { return self.replica().map(|_| false) };
        let opened = Replica::open(own, &self.options, self.run.load(Ordering::Relaxed))
            .and_then(|replica| replica.wait_ready(Instant::now() + READY).map(|()| replica));
        if let Ok(replica) = &opened {
            self.starts.store(replica.starts(), Ordering::Relaxed);
        }
        self.set(opened.clone());
        opened.map(|_| true)
    }

    fn close_folder(&self, folder: &mut Option<DataDir>) -> Result<()> {
        if folder.is_some() {
            return Ok(());
        }
        let replica = self.replica()?;
        self.set(Err(Error::new(ErrorCode::Closed, format!("this {} is closed", self.role)).hint(
            match self.role {
                "master" => "reopen it with `catstore open --master ADDR`",
                _ => "reopen it with `catstore open IDX`; `catstore status` shows its index",
            },
        )));
        *folder = Some(replica.close().inspect_err(|error| self.set(Err(error.clone())))?);
        Ok(())
    }
}

impl<M: Machine> Lifecycle for Store<M> {
    fn state(&self) -> &'static str {
        match self.replica().map_err(|error| error.code()) {
            Ok(replica) if replica.failure().is_some() => "failed",
            Ok(replica) if replica.is_stalled() => "stalled",
            Ok(_) => "open",
            Err(code) if code.is_unavailable() => "starting",
            Err(ErrorCode::Closed) => "closed",
            Err(_) => "failed",
        }
    }

    fn open(&self) -> Result<bool> {
        let busy = || {
            let detail = format!("this {} is being closed or opened", self.role);
            Error::new(ErrorCode::Overloaded, detail).hint("retry in a moment")
        };
        self.open_folder(&mut *self.folder.try_lock().ok_or_else(busy)?)
    }

    fn close(&self) -> Result<()> {
        let mut folder = self.folder.lock();
        self.close_folder(&mut folder)?;
        folder.iter_mut().for_each(DataDir::unlock_stores);
        Ok(())
    }

    fn leave(&self, patience: Duration) -> bool {
        let Ok(replica) = self.replica() else { return true };
        replica.leave(patience);
        replica.lead() == Lead::Here
    }

    fn check(&self) -> Option<Error> {
        let failure = self.replica().ok()?.failure()?;
        self.set(Err(failure.clone()));
        Some(failure)
    }

    fn check_health(&self) -> Result<()> {
        let replica = self.replica()?;
        match replica.failure() {
            Some(failure) => Err(failure),
            None if replica.is_stalled() => {
                let detail = format!("this {} is stalled: its disk is not completing writes", self.role);
                Err(Error::new(ErrorCode::Stalled, detail)
                    .hint("use another node, and check this node's disk"))
            }
            None if replica.lead() == Lead::Nobody => {
                let detail = format!("this {} knows of no leader for its group", self.role);
                Err(Error::new(ErrorCode::NoQuorum, detail)
                    .hint("catstore status shows which nodes are down and how to restart them"))
            }
            None => Ok(()),
        }
    }

    fn numbers(&self) -> Numbers {
        self.replica().map(|replica| replica.own_numbers()).unwrap_or_default()
    }

    fn receive(&self, envelope: &[u8]) -> Result<()> {
        self.replica()?.receive(envelope)
    }

    fn chunk(&self, id: u64, peer: u64, after: Option<&[u8]>) -> Result<Vec<u8>> {
        self.replica()?.chunk(id, peer, after)
    }
}
