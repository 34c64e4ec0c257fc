//! A running master, worker or server.
//!
//! [`Node`] is the state that all threads share. Protocol adapters use its [`Router`] for data requests and
//! [`Node::admin`] for everything else. Other nodes reach it through [`Node::serve_rpc`]. This module does
//! not listen on the network itself: the caller of [`run_master`], [`run_worker`] or [`run_server`] supplies a
//! [`Listener`].
//!
//! | Module | Responsibility |
//! |---|---|
//! | `config` | Options, addresses, tokens and certificates |
//! | `storage` | The data directory, and a replica that can be closed and reopened |
//! | `peers` | The node-to-node protocol and its client, and registration with the masters |
//! | `founding` | Finds the cluster of an empty data directory |
//! | `worker`, `master` | The two roles and their background threads |
//! | `monitoring` | Health, metrics and reports |
//! | `affinity` | One master for each Redis client that connects to several nodes |
//! | `server` | Both roles in one process |
//! | `service` | Serves the requests of other nodes and of operators |
//! | `lifecycle` | Startup, supervision and graceful shutdown |

mod affinity;
mod config;
mod lifecycle;
mod master;
mod monitoring;
mod peers;
mod server;
mod service;
mod shared;
mod start;
mod storage;
mod supervisor;
mod worker;

pub use affinity::Affinity;
pub use config::tls::NodeTls;
pub use config::tokens::{TokenFile, Tokens};
pub use config::{MasterOptions, NodeOptions, SentinelOptions, ServerOptions, WorkerOptions, shell_quote};
pub use config::{address, tokens};
pub use lifecycle::{Exit, Listen, Listener, wait_until};
pub use master::recovery::recover_topology;
pub use monitoring::failed_logins::FailedLogins;
pub use monitoring::metrics;
pub use monitoring::metrics::Metrics;
pub use peers::endpoints::{AdminRequest, AdminResponse, ReportKind};
pub use storage::{bootstrap, topology};

use crate::access::Caller;
use crate::activity::Activity;
use crate::api::{ArchiveStatus, ClusterView};
use crate::clock::Instant;
use crate::cluster::topology::Topology;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::changes::CursorKey;
use crate::kv::{self, Keyspace};
use crate::replica::{self, Replica, ReplicaStats};
use crate::router::{self, Router, WorkerIdentity};
use crate::store::data_dir::{DataDir, set_aside};
use crate::store::identity::NodeKind;
use master::Master;
use parking_lot::{Mutex, RwLock};
use peers::Peers;
use serde::{Deserialize, Serialize};
use server::Server;
use shared::founding::Founding;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;
use storage::{Lifecycle, Store};
use tokio::sync::watch;
use worker::Worker;

/// The version of catstore.
pub const SOFTWARE_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Runs a master until SIGINT or SIGTERM. Prints the ready line on standard output.
///
/// # Errors
///
/// Fails if the options are invalid, the port or the data directory is unusable, or the cluster rejects the
/// node.
pub fn run_master(options: MasterOptions, listen: Listen) -> Result<()> {
    let node = Node::new_master(&options)?;
    let start = {
        let options = options.clone();
        move |node: &Arc<Node>, port| master::start::start(node, &options, port)
    };
    lifecycle::run(&options.node, &node, listen, start).map(drop)
}

/// Runs a worker until SIGINT or SIGTERM. Prints the ready line on standard output. `handler` parses the commands
/// that scripts call.
///
/// # Errors
///
/// Fails under the same conditions as [`run_master`]. A new worker also fails if no master is reachable.
pub fn run_worker(options: WorkerOptions, listen: Listen, handler: kv::ScriptHandler) -> Result<Exit> {
    let node = Node::new_worker(&options, handler, None)?;
    let start = {
        let options = options.clone();
        move |node: &Arc<Node>, port| worker::start::start(node, &options, port)
    };
    finish(&node, lifecycle::run(&options.node, &node, listen, start)?)
}

/// Disposes of the replica of a worker that will start again.
fn finish(node: &Node, exit: Exit) -> Result<Exit> {
    match (exit, node.info()) {
        (Exit::StartAgain, _) => node.worker()?.store.discard()?,
        (Exit::SetAside, Some(info)) => set_aside(&info.data)?,
        (Exit::SetAside | Exit::Done, _) => {}
    }
    Ok(exit)
}

/// Runs a server until SIGINT or SIGTERM, like [`run_worker`].
///
/// # Errors
///
/// Fails if the options are invalid, the port or the data directory is unusable, the directory belongs to another
/// cluster, or the cluster rejects the data in it.
pub fn run_server(options: &ServerOptions, listen: Listen, handler: kv::ScriptHandler) -> Result<Exit> {
    let node = Node::new_worker(&options.worker, handler, Some(Server::new(options.clone())?))?;
    finish(&node, lifecycle::run(&options.worker.node, &node, listen, start::start)?)
}

/// A reason for the main thread to shut the node down.
enum Event {
    /// A signal arrived, or the worker has left its group.
    Stop(Exit),
    /// The process must exit with this error.
    Fatal(Error),
    /// The listener stopped accepting connections.
    ListenerStopped,
}

/// Identifies a node process. Only `uuid` and `instance_id` are sent to other nodes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The advertised address (`host:port`).
    #[serde(skip)]
    pub address: String,
    /// The path of the data directory.
    #[serde(skip)]
    pub data: PathBuf,
    /// The [file system](crate::system::volume_id) of the data directory.
    #[serde(skip)]
    pub volume: Option<String>,
    /// The UUID of the data directory. A copy of the directory has the same one.
    pub uuid: String,
    /// A random ID of this process.
    pub instance_id: u64,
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

enum NodeRole {
    Worker(Box<Worker>),
    Master(Box<Master>),
}

/// The part of a node that its router reads. It is separate from [`Node`], which owns the router.
struct RoutingState {
    role: NodeRole,
    info: OnceLock<NodeInfo>,
    view: RwLock<Arc<ClusterView>>,
    /// Set on the worker half of a server.
    master_half: Option<Arc<RwLock<Arc<Node>>>>,
    /// Set together with the first view, but stored separately because clients can read the view.
    cursor_key: OnceLock<CursorKey>,
    /// A copy of [`ClusterView::forming`], which every request checks.
    is_forming: AtomicBool,
    /// A copy of [`ClusterView::awaits_restore`], or the option until there is a view.
    awaits_restore: AtomicBool,
    /// A copy of [`ClusterView::notify_flags`], which is shared with the worker's state machine.
    notify_flags: Arc<AtomicU16>,
    stopping: watch::Receiver<bool>,
}

impl RoutingState {
    fn as_worker(&self) -> Option<&Worker> {
        match &self.role {
            NodeRole::Worker(worker) => Some(worker),
            NodeRole::Master(_) => None,
        }
    }

    fn check_formed(&self) -> Result<()> {
        if !self.is_forming.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(Error::new(ErrorCode::Starting, "the cluster is new, and not all of its peers have joined yet")
            .hint("start every server in --peers"))
    }

    fn store(&self) -> &dyn Lifecycle {
        match &self.role {
            NodeRole::Worker(worker) => &worker.store,
            NodeRole::Master(master) => &master.store,
        }
    }
}

impl router::Host for RoutingState {
    fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.view.read())
    }

    fn newest_view(&self) -> Arc<ClusterView> {
        let own = self.view();
        let of_master = self.master_half.as_ref().map(|master| master.read().view());
        of_master.filter(|view| view.version() > own.version()).unwrap_or(own)
    }

    fn cursor_key(&self) -> Option<CursorKey> {
        self.cursor_key.get().copied()
    }

    fn replica(&self) -> Option<Result<Arc<Replica<Keyspace>>>> {
        self.as_worker().map(|worker| self.check_formed().and_then(|()| worker.store.replica()))
    }

    fn identity(&self) -> Option<WorkerIdentity> {
        let assignment = self.as_worker()?.assignment()?;
        Some(WorkerIdentity { index: assignment.index, group: assignment.group })
    }

    fn address(&self) -> &str {
        self.info.get().map_or("", |info| &info.address)
    }

    fn request_route_refresh(&self) {
        // A master always has the latest routes.
        if let Some(worker) = self.as_worker() {
            worker.heartbeat.wake();
        }
    }

    fn has_routes_since(&self, since: Instant) -> bool {
        self.as_worker().is_none_or(|worker| worker.heartbeat.has_succeeded_since(since))
    }

    fn no_workers(&self) -> Error {
        // A cluster with a registered worker always has slots.
        let NodeRole::Master(master) = &self.role else { return router::no_routes() };
        master.confirm_no_workers().err().unwrap_or_else(|| {
            Error::new(ErrorCode::NoWorkers, "the cluster has no workers with slots yet")
                .hint(format!("start one: catstore worker 3001 --master {}", self.address()))
        })
    }

    fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }
}

/// The state that all threads of a node share.
pub struct Node {
    /// Executes data requests anywhere in the cluster.
    pub router: Arc<Router>,
    /// Request and connection counters.
    pub metrics: Metrics,
    pub activity: Activity,
    /// The accepted tokens. With `None`, requests are not authenticated.
    pub tokens: Option<TokenFile>,
    /// Whether clients may load and run Lua scripts.
    pub allows_scripts: bool,
    /// See [`NodeOptions::command_timeout`].
    pub command_timeout: Duration,
    /// The rate-limited log of failed logins.
    pub failed_logins: FailedLogins,
    /// The TLS configuration, if the node uses TLS.
    pub tls: Option<Arc<NodeTls>>,
    /// See [`NodeOptions::host_names`].
    pub host_names: Vec<String>,
    /// When the process started.
    pub started_at: Instant,
    /// Becomes true at shutdown, after leadership was transferred and the listener stopped accepting.
    pub stopping: watch::Sender<bool>,
    state: Arc<RoutingState>,
    peers: Arc<Peers>,
    /// Open peer connections whose requests must be answered before shutdown.
    draining_connections: AtomicU64,
    /// When an upstream node was last found healthy. `None` before the probes start.
    upstream_seen: Mutex<Option<Instant>>,
    /// See [`Node::is_cut_off`].
    is_cut_off: AtomicBool,
    affinities: Arc<Mutex<affinity::Table>>,
    founding: Founding,
    zone: Option<String>,
    /// See [`NodeOptions::server_group`].
    server_group: Option<String>,
    /// Set on the worker half of a server.
    server: Option<Server>,
    events: Sender<Event>,
    pending_events: Mutex<Receiver<Event>>,
}

impl Node {
    fn new_master(options: &MasterOptions) -> Result<Arc<Node>> {
        options.node.check()?;
        let peers = Arc::new(Peers::new(NodeKind::Master, &options.node)?);
        let replica = replica::ReplicaOptions {
            cache: options.node.cache,
            transport: peers.clone(),
            quorum_reads: false,
            reserve: options.reserve,
            history: replica::HistoryLimits::NONE,
        };
        let role = NodeRole::Master(Box::new(Master::new(Store::new("master", replica, |_| ()))));
        Ok(Node::new(&options.node, &options.known_nodes, role, peers, None, Arc::default(), Arc::default()))
    }

    fn new_worker(
        options: &WorkerOptions,
        handler: kv::ScriptHandler,
        server: Option<Server>,
    ) -> Result<Arc<Node>> {
        options.node.check()?;
        let peers = Arc::new(Peers::new(NodeKind::Worker, &options.node)?);
        let WorkerOptions { quorum_reads, reserve, max_value, .. } = *options;
        let millis = options.watch_history.as_millis() as u64;
        let history = replica::HistoryLimits { millis, ..Default::default() };
        let replica = replica::ReplicaOptions {
            cache: options.node.cache,
            transport: peers.clone(),
            quorum_reads,
            reserve,
            history,
        };
        let scripts = kv::ScriptConfig {
            handler: (!options.node.no_scripts).then_some(handler),
            real_time: true,
            isolates_compiler: true,
        };
        let long = kv::Limits::long(options.node.transactions);
        let shared = kv::Config { max_value, long, scripts, ..kv::Config::default() };
        let notify_flags = Arc::clone(&shared.notify_flags);
        let cursors = Arc::clone(&shared.scan_cursors);
        let audience = Arc::clone(&shared.audience);
        let config = move |dir: &DataDir| kv::Config {
            promoted_incarnation: dir.identity().promoted_incarnation.unwrap_or_default(),
            ..shared.clone()
        };
        let role = NodeRole::Worker(Box::new(Worker::new(options, Store::new("worker", replica, config))?));
        let listed = server.as_ref().map(|server| server.options.peers.clone()).unwrap_or_default();
        let node = Node::new(&options.node, &listed, role, peers, server, notify_flags, cursors);
        audience.get_or_init(|| Box::new(Arc::downgrade(&node.router)));
        Ok(node)
    }

    fn new(
        options: &NodeOptions,
        listed: &[String],
        role: NodeRole,
        peers: Arc<Peers>,
        server: Option<Server>,
        notify_flags: Arc<AtomicU16>,
        cursors: Arc<kv::ScanCursors>,
    ) -> Arc<Node> {
        let (events, pending_events) = channel();
        let (stopping, receiver) = watch::channel(false);
        let state = Arc::new(RoutingState {
            role,
            info: OnceLock::new(),
            view: RwLock::default(),
            master_half: server.as_ref().map(|server| Arc::clone(&server.master)),
            cursor_key: OnceLock::new(),
            is_forming: AtomicBool::new(false),
            awaits_restore: AtomicBool::new(options.awaits_restore),
            notify_flags,
            stopping: receiver,
        });
        let weak_state = Arc::downgrade(&state);
        peers.on_message_loss(move |member| {
            if let Some(state) = weak_state.upgrade() {
                state.store().peer_unreachable(member);
            }
        });
        let max_value = state.as_worker().map_or(u64::MAX, |worker| worker.max_value);
        Arc::new(Node {
            router: Router::new(
                state.clone(),
                peers.client().clone(),
                max_value,
                options.transactions,
                cursors,
            ),
            metrics: Metrics::default(),
            activity: Activity::default(),
            tokens: options.tokens.clone(),
            allows_scripts: !options.no_scripts,
            command_timeout: options.command_timeout,
            failed_logins: FailedLogins::default(),
            tls: options.tls.clone(),
            host_names: options.host_names(),
            started_at: Instant::now(),
            stopping,
            state,
            peers,
            draining_connections: AtomicU64::new(0),
            upstream_seen: Mutex::default(),
            is_cut_off: AtomicBool::new(false),
            affinities: Arc::default(),
            founding: Founding::new(&options.host, listed),
            zone: options.zone.clone(),
            server_group: options.server_group.clone(),
            server,
            events,
            pending_events: Mutex::new(pending_events),
        })
    }

    /// Returns the half of a server that has the given kind. Any other node returns itself.
    fn half(self: &Arc<Node>, kind: NodeKind) -> Cow<'_, Arc<Node>> {
        match (&self.server, kind) {
            (Some(server), NodeKind::Master) => Cow::Owned(server.master()),
            (Some(_), NodeKind::Worker) | (None, _) => Cow::Borrowed(self),
        }
    }

    fn kind(&self) -> NodeKind {
        if self.is_worker() { NodeKind::Worker } else { NodeKind::Master }
    }

    /// Returns the current permissions of `token`, or `None` if it is unknown. A node without tokens treats
    /// every caller as an administrator.
    pub fn authenticate(&self, token: &[u8]) -> Option<Caller> {
        match &self.tokens {
            Some(tokens) => tokens.get().authenticate(token),
            None => Some(Caller::admin()),
        }
    }

    /// Returns the value of [`Node::stopping`].
    pub fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Reports that the listener has ended. The node exits with an error unless it is already stopping.
    pub fn listener_stopped(&self) {
        self.notify(Event::ListenerStopped);
    }

    /// Returns the identity of this process, once the data directory has been opened.
    pub fn info(&self) -> Option<&NodeInfo> {
        self.state.info.get()
    }

    /// Returns the advertised address, or an empty string before it is known.
    pub fn address(&self) -> &str {
        router::Host::address(&*self.state)
    }

    /// Succeeds if the node at `address` is healthy. Fails with [`ErrorCode::Unreachable`] if it does not respond within
    /// `timeout`. Blocks.
    pub fn probe(&self, address: &str, timeout: Duration) -> Result<()> {
        self.peers.call::<peers::endpoints::Ready>(address, &(), timeout)
    }

    /// Returns the URL of the node at `address`.
    pub fn url(&self, address: &str) -> String {
        format!("{}://{address}", if self.tls.is_some() { "https" } else { "http" })
    }

    /// Returns the cluster ID, once the node is able to route requests.
    pub fn cluster_id(&self) -> Option<Cow<'_, str>> {
        let own =
            self.peers.cluster().filter(|_| self.is_worker() || !self.state.view.read().cluster.is_empty());
        // The worker of a server may be waiting for a command that its master has to serve.
        own.map(Cow::Borrowed)
            .or_else(|| Some(self.server.as_ref()?.master().cluster_id()?.into_owned().into()))
    }

    /// Returns the cached routes.
    pub fn view(&self) -> Arc<ClusterView> {
        router::Host::view(&*self.state)
    }

    /// Checks that this node knows the topology. Until then, its routes are empty, which says nothing about the
    /// cluster.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Starting`].
    pub fn check_routes(&self) -> Result<()> {
        if let NodeRole::Master(master) = &self.state.role {
            master.check_started()?;
        }
        if self.view().cluster.is_empty() { Err(router::no_routes()) } else { Ok(()) }
    }

    /// Fails while applications are kept out, because the cluster [awaits a restore](ClusterView::awaits_restore).
    #[inline]
    pub fn check_restored(&self) -> Result<()> {
        match self.state.awaits_restore.load(Ordering::Relaxed) {
            true => Err(Error::new(ErrorCode::Starting, "the cluster was created with --await-restore")
                .hint("retry when `catstore restore` has completed")),
            false => Ok(()),
        }
    }

    /// Returns the routes with the last known voters, and with the leaders and live workers of which this node has
    /// recent news.
    pub fn current_view(&self) -> ClusterView {
        match &self.state.role {
            NodeRole::Master(master) => master.view(),
            NodeRole::Worker(worker) => worker.view(self),
        }
    }

    /// Returns the topology that the master half of this server has, if this is a server.
    fn master_half_topology(&self) -> Option<Arc<Topology>> {
        Some(self.server.as_ref()?.master().master().ok()?.topology())
    }

    /// Fails if this node is a server that is still starting.
    fn check_server_ready(&self) -> Result<()> {
        self.server.as_ref().map_or(Ok(()), Server::check_ready)
    }

    /// Returns whether this node is a worker rather than a master.
    pub fn is_worker(&self) -> bool {
        self.as_worker().is_some()
    }

    /// Returns the index of a registered worker.
    pub fn index(&self) -> Option<u32> {
        self.as_worker()?.index()
    }

    /// Returns the group of a registered worker.
    pub fn group(&self) -> Option<u32> {
        self.as_worker()?.group()
    }

    /// Returns the directory from which a worker may read local files, if there is one.
    pub fn files_dir(&self) -> Option<&Path> {
        self.as_worker()?.files_dir.as_deref()
    }

    /// Checks that this node accepts data requests. A master always does, because it only forwards them.
    ///
    /// # Errors
    ///
    /// Fails if a worker's store is starting, is closed, or has failed.
    pub fn check_open(&self) -> Result<()> {
        self.as_worker().map_or(Ok(()), |worker| worker.store.replica().map(drop))
    }

    /// Checks that a request to this node can succeed now. Does no I/O.
    ///
    /// # Errors
    ///
    /// Returns the cause, such as [`ErrorCode::Closed`], [`ErrorCode::NoQuorum`] or a storage failure.
    pub fn check_health(&self) -> Result<()> {
        monitoring::health::check(self)
    }

    /// Returns whether this node has been unable to serve for longer than an election takes, so that its clients should
    /// look for another.
    pub fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::Relaxed)
    }

    /// Returns `starting`, `open`, `stalled`, `closed`, `failed`, `outdated` or `diverged`.
    pub fn store_state(&self) -> &'static str {
        self.store().state()
    }

    /// Returns a worker's replica.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Node::check_open`], or with [`ErrorCode::Moved`] on a master.
    pub fn replica(&self) -> Result<Arc<Replica<Keyspace>>> {
        self.worker()?.store.replica()
    }

    /// Returns the statistics of this node's replica.
    pub fn stats(&self) -> NodeStats {
        let raft = self.store().stats().unwrap_or_default();
        let Ok(snapshot) = self.replica().and_then(|replica| replica.snapshot()) else {
            return NodeStats { raft, ..NodeStats::default() };
        };
        let counters = &snapshot.published.counters;
        // A worker that waits for its first snapshot has no Raft configuration.
        let has_replica = !raft.voters.is_empty();
        NodeStats {
            raft,
            has_replica,
            keys: counters.keys,
            bytes: counters.bytes,
            unreferenced_bytes: counters.unreferenced_bytes,
            version: counters.version,
            archive: snapshot.published.migrations.archive.map(|hold| ArchiveStatus {
                is_restorable: hold.restorable.is_some(),
                age_ms: hold.age(crate::clock::wall_clock_ms()),
                gaps: hold.gaps,
            }),
        }
    }

    /// Returns the error for routes in which no group owns slots: [`ErrorCode::NoWorkers`] if that is known to be
    /// true of the cluster, and a transient error otherwise.
    pub fn no_workers_error(&self) -> Error {
        router::Host::no_workers(&*self.state)
    }

    fn as_worker(&self) -> Option<&Worker> {
        self.state.as_worker()
    }

    fn worker(&self) -> Result<&Worker> {
        self.as_worker()
            .ok_or_else(|| Error::new(ErrorCode::Moved, "this node is a master and stores no keys"))
    }

    fn master(&self) -> Result<&Master> {
        match &self.state.role {
            NodeRole::Master(master) => Ok(master),
            NodeRole::Worker(_) => {
                Err(Error::new(ErrorCode::NotFound, "this node is a worker, but the request needs a master")
                    .hint(format!("send it to one of the masters: {}", self.view().masters.join(", "))))
            }
        }
    }

    fn store(&self) -> &dyn Lifecycle {
        self.state.store()
    }

    /// Publishes the identity of this process.
    fn set_info(&self, address: &str, dir: &DataDir, instance_id: u64) {
        let (data, uuid) = (dir.path().to_owned(), dir.identity().uuid.clone());
        // A node starts once per process.
        let volume = data.metadata().ok().as_ref().map(crate::system::volume_id);
        let _ =
            self.state.info.set(NodeInfo { address: address.to_owned(), data, volume, uuid, instance_id });
    }

    /// Returns the path of the data directory, or an empty string before it has been opened.
    fn data_dir(&self) -> String {
        self.info().map(|info| info.data.display().to_string()).unwrap_or_default()
    }

    /// Replaces the cached routes if `topology` is newer, keeping the known leaders. Returns whether they were
    /// replaced.
    fn update_view(&self, topology: &Topology) -> bool {
        self.state.cursor_key.get_or_init(|| CursorKey::new(&topology.secret));
        let mut view = topology.view();
        let mut cached = self.state.view.write();
        let is_newer = cached.cluster.is_empty() || view.version() > cached.version();
        if is_newer {
            view.set_leaders(&cached.leaders());
            self.state.awaits_restore.store(view.awaits_restore, Ordering::Relaxed);
            self.state.is_forming.store(view.forming, Ordering::Relaxed);
            self.state.notify_flags.store(view.notify_flags, Ordering::Relaxed);
            *cached = Arc::new(view);
        }
        is_newer
    }

    fn update_leaders(&self, leaders: &BTreeMap<u32, u32>) {
        let mut cached = self.state.view.write();
        if cached.leaders() != *leaders {
            Arc::make_mut(&mut cached).set_leaders(leaders);
        }
    }

    /// Returns the version of the cached routes, or `(0, 0)` if there are none.
    fn topology_version(&self) -> (u64, u64) {
        let view = self.view();
        if view.cluster.is_empty() { (0, 0) } else { view.version() }
    }

    /// Checks that other nodes would accept this node's certificate at `address` in `days` days.
    fn check_certificate(&self, address: &str, days: u64) -> Result<()> {
        let checked = self.tls.as_ref().map_or(Ok(()), |tls| tls.check(address::host_of(address), days));
        checked.map_err(|error| {
            error.context(&format!("peers would reject this node's certificate for {address}"))
        })
    }

    /// Makes the process shut down and exit with `error`.
    fn fail(&self, error: Error) {
        self.notify(Event::Fatal(error));
    }

    /// Makes the process shut down without an error.
    fn request_stop(&self, exit: Exit) {
        self.notify(Event::Stop(exit));
    }

    fn next_event(&self, timeout: Duration) -> Option<Event> {
        self.pending_events.lock().recv_timeout(timeout).ok()
    }

    fn notify(&self, event: Event) {
        // The node owns the receiver, so sending cannot fail.
        let _ = self.events.send(event);
    }
}

/// Returns the error reported while this node has not yet registered.
pub fn starting_error() -> Error {
    Error::new(ErrorCode::Starting, "this node is starting and does not know its cluster ID yet")
        .hint("retry in a moment")
}

fn not_leader_error() -> Error {
    Error::new(ErrorCode::NotLeader, "this member is not the leader of its group")
        .hint("refresh your routes from /cluster")
}

/// Returns whether `path` is a node's data directory.
pub fn is_data_dir(path: &Path) -> bool {
    crate::store::data_dir::DataDir::is_data_dir(path)
}

/// Starts a named thread.
///
/// # Errors
///
/// Returns [`ErrorCode::Io`] if the operating system cannot create it.
pub fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>> {
    let failed = |error| Error::new(ErrorCode::Io, format!("cannot start the {name} thread")).cause(error);
    Builder::new().name(name.to_owned()).spawn(work).map_err(failed)
}
