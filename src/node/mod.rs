//! A running node. It has the role of a master, of a worker, or both, and is then called a server.
//!
//! A process has one [`Node`]. Protocol adapters use its [`Router`] for data requests and [`Node::admin`] for
//! everything else. Other nodes reach it through [`Node::serve_rpc`]. This module does not listen on the
//! network itself: the caller of [`run`] supplies a [`Listener`].
//!
//! | Module | Responsibility |
//! |---|---|
//! | `config` | Options, addresses, tokens and certificates |
//! | `peers` | The node-to-node protocol and its client |
//! | `storage` | The data directory, and a replica that can be closed and reopened |
//! | `shared` | What both roles use. A role sees this, but neither the node nor the other role |
//! | `worker`, `master` | The two roles and their background threads |
//! | `roles` | The roles that this node has, as the router sees them |
//! | `supervisor` | Replaces the master of a server while its worker keeps serving |
//! | `start` | The start sequence |
//! | `login` | Checks the tokens of clients |
//! | `monitoring` | Health, metrics and reports |
//! | `affinity` | One master for each Redis client that connects to several nodes |
//! | `copies` | Counts the followers that have the acknowledged writes |
//! | `shards` | The owners that cluster clients are sent to |
//! | `lifecycle` | The main thread, and graceful shutdown |
//! | `service` | Serves the requests of other nodes and of operators |

mod affinity;
mod config;
mod copies;
mod damage;
mod libraries;
mod lifecycle;
mod login;
mod master;
mod monitoring;
mod peers;
mod roles;
mod service;
mod shards;
mod shared;
mod start;
mod storage;
mod supervisor;
mod worker;

pub use affinity::Affinity;
pub use config::tls::NodeTls;
pub use config::tokens::{TokenFile, Tokens};
pub use config::{MasterOptions, NodeOptions, SentinelOptions, WorkerOptions};
pub use config::{address, certificate_names, tokens};
pub use copies::CopyCounter;
pub use lifecycle::{Listener, run, wait_until};
pub use login::Login;
pub use master::recovery::recover_topology;
pub use monitoring::metrics;
pub use monitoring::metrics::Metrics;
pub use monitoring::refusals::RefusalLog;
pub use monitoring::reports::TokenUses;
pub use peers::endpoints::{AdminRequest, AdminResponse, DatabaseRequest, DirectoryInfo, ReportKind};
pub use service::FIRST_TOKEN_NAME;
pub use shared::{Exit, SOFTWARE_VERSION, spawn_thread};
pub use storage::{bootstrap, topology};
pub use worker::NodeStats;

use crate::activity::Activity;
use crate::api::{ClusterView, MasterStatus, NodeState};
use crate::clock::Instant;
use crate::cluster::waiting::Cause;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{self, Keyspace};
use crate::push::{PubSub, Push};
use crate::replica::Replica;
use crate::router::{self, Router};
use master::Master;
use parking_lot::Mutex;
use roles::Roles;
use shared::{Event, Shared};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use storage::Lifecycle;
use tokio::sync::watch;
use worker::Worker;

/// The state that all threads of a node share.
pub struct Node {
    /// Executes data requests anywhere in the cluster.
    pub router: Arc<Router>,
    /// Sends changes and messages to the clients that wait for them.
    pub push: Arc<Push>,
    /// Request and connection counters.
    pub metrics: Metrics,
    pub activity: Activity,
    /// The rate-limited log of failed logins and refused requests.
    pub refusals: RefusalLog,
    /// See [`NodeOptions::host_names`].
    pub host_names: Vec<String>,
    /// When the process started.
    pub started_at: Instant,
    shared: Arc<Shared>,
    roles: Arc<Roles>,
    /// Whether the start sequence has ended.
    has_started: AtomicBool,
    /// Open peer connections whose requests must be answered before shutdown.
    draining_connections: AtomicU64,
    /// When an upstream node was last found healthy. `None` before the probes start.
    upstream_seen: Mutex<Option<Instant>>,
    /// When the node was last found healthy.
    healthy_at: Mutex<Option<Instant>>,
    /// See [`Node::is_cut_off`].
    is_cut_off: AtomicBool,
    affinities: Arc<Mutex<affinity::Table>>,
    shards: shards::Shards,
}

/// Says how a new cluster is opened.
pub const OPENING_HINT: &str =
    "`catstore init` opens it empty; if it has had data, bring the volumes back, or run `catstore restore`";

impl Node {
    fn new(options: NodeOptions) -> Result<Arc<Node>> {
        options.check()?;
        let shared = Arc::new(Shared::new(options)?);
        let options = &shared.options;
        let max_value = options.worker.as_ref().map_or(u64::MAX, |worker| worker.max_value);
        let scripts = kv::ScriptConfig {
            handler: (!options.no_scripts).then_some(kv::execute_script_call),
            real_time: true,
            isolates_compiler: true,
        };
        let keyspace = kv::Config {
            max_value,
            long: kv::Limits::long(options.transactions),
            scripts,
            notify_flags: Arc::clone(&shared.routes.notify_flags),
            refuses_flush_of_all: Arc::clone(&shared.refuses_flush_of_all),
            random_seed: crate::system::random_u64()?,
            ..kv::Config::default()
        };
        let roles = Arc::new(Roles::new(&shared, &keyspace)?);
        let client = shared.peers.client().clone();
        let cursors = Arc::clone(&keyspace.scan_cursors);
        let pubsub = PubSub::new(shared.instance_id, roles.clone(), client.clone());
        let router =
            Router::new(roles.clone(), client, max_value, options.transactions, cursors, pubsub.clone());
        let push = Push::new(Arc::clone(&router), pubsub);
        keyspace.audience.get_or_init(|| Box::new(Arc::downgrade(&push)));
        Ok(Arc::new(Node {
            router,
            push,
            metrics: Metrics::default(),
            activity: Activity::default(),
            refusals: RefusalLog::default(),
            host_names: options.host_names(),
            started_at: Instant::now(),
            shared,
            roles,
            has_started: AtomicBool::new(false),
            draining_connections: AtomicU64::new(0),
            upstream_seen: Mutex::default(),
            healthy_at: Mutex::default(),
            is_cut_off: AtomicBool::new(false),
            affinities: Arc::default(),
            shards: shards::Shards::default(),
        }))
    }

    pub fn options(&self) -> &NodeOptions {
        &self.shared.options
    }

    /// Returns a flag that becomes true at shutdown, after leadership was transferred and the listener
    /// stopped accepting.
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.shared.stopping.subscribe()
    }

    /// Returns the value of [`Node::stopping`].
    pub fn is_stopping(&self) -> bool {
        self.shared.is_stopping()
    }

    /// Reports that the listener has ended. The node exits with an error unless it is already stopping.
    pub fn listener_stopped(&self) {
        self.shared.notify(Event::ListenerStopped);
    }

    /// Returns the identity of the worker's data directory, or else of the master's, once it has been opened.
    pub fn info(&self) -> Option<&DirectoryInfo> {
        self.store().info()
    }

    /// Returns the advertised address, or an empty string before it is known.
    pub fn address(&self) -> &str {
        self.shared.address()
    }

    /// Succeeds if the node at `address` is healthy. Fails with [`ErrorCode::Unreachable`] if it does not
    /// respond within `timeout`. Blocks.
    pub fn probe(&self, address: &str, timeout: Duration) -> Result<()> {
        self.shared.peers.call::<peers::endpoints::Ready>(address, &(), timeout)
    }

    /// Returns the cluster ID, once the node is able to route requests.
    pub fn cluster_id(&self) -> Option<&str> {
        // The worker of a server may be waiting for a command that its master has to serve.
        if self.index().is_none() && self.shared.routes.local_topology().cluster.is_empty() {
            return None;
        }
        self.shared.peers.cluster()
    }

    /// Returns the cached routes.
    pub fn view(&self) -> Arc<ClusterView> {
        self.shared.view()
    }

    /// Checks that this node knows the topology. Until then, its routes are empty, which says nothing about the
    /// cluster.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Starting`].
    pub fn check_routes(&self) -> Result<()> {
        if let Some(master) = self.roles.sole_master() {
            master.check_started().map_err(|error| self.shared.explain(error))?;
        }
        if self.view().cluster.is_empty() { Err(self.shared.explain(router::no_routes())) } else { Ok(()) }
    }

    /// Returns the error for an authenticated client of a node that has not joined its cluster yet.
    pub fn starting_error(&self) -> Error {
        self.shared.explain(shared::starting_error())
    }

    /// Like [`Node::starting_error`], for a client that may not learn names or IDs.
    pub fn public_starting_error(&self, code: ErrorCode) -> Error {
        self.shared.wait().map_or(Cause::Startup, |wait| wait.cause).public_error(code)
    }

    /// Fails while applications are kept out, because the cluster [is closed](ClusterView::awaits_restore).
    #[inline]
    pub fn check_opened(&self) -> Result<()> {
        if self.shared.routes.awaits_restore() {
            // No restore can begin until the cluster exists.
            self.check_routes()?;
            return Err(Error::new(ErrorCode::Starting, "the cluster is new, and has not been opened")
                .hint(OPENING_HINT));
        }
        Ok(())
    }

    /// Returns the routes with the last known voters, and with the leaders and live workers of which this node has
    /// recent news.
    pub fn current_view(&self) -> ClusterView {
        match &self.roles.worker {
            Some(worker) => worker.view(),
            None => self.roles.master().map(|master| master.view()).unwrap_or_default(),
        }
    }

    /// Returns whether this node has a worker.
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

    /// Checks that the replica of this node's worker is open. A master has none, and always passes.
    ///
    /// # Errors
    ///
    /// Fails if a worker's store is starting, is closed, or has failed.
    pub fn check_open(&self) -> Result<()> {
        self.as_worker()
            .map_or(Ok(()), |worker| worker.store.replica().map(drop))
            .map_err(|error| self.shared.explain(error))
    }

    /// Checks that this node works, and that a request to it can succeed now. Does no I/O.
    ///
    /// # Errors
    ///
    /// Returns the cause, such as [`ErrorCode::Closed`], [`ErrorCode::NoQuorum`] or a storage failure.
    pub fn check_health(&self) -> Result<()> {
        monitoring::health::check(self)
    }

    /// Checks that a load balancer should send new clients to this node.
    ///
    /// # Errors
    ///
    /// As for [`Node::check_health`], except during an election.
    pub fn check_ready(&self) -> Result<()> {
        monitoring::health::check_ready(self)
    }

    /// Checks that this node can execute or forward a request now.
    ///
    /// # Errors
    ///
    /// As for [`Node::check_health`], except for what the node makes up for by forwarding.
    pub fn check_serving(&self) -> Result<()> {
        monitoring::health::check_serving(self)
    }

    /// Returns whether this node leads a group that has keys of the `database` with this name or number.
    pub fn leads(&self, database: &str) -> bool {
        monitoring::health::leads(self, database)
    }

    /// Returns whether this node has been unable to serve for longer than an election takes, so that its clients should
    /// look for another.
    #[inline]
    pub fn is_cut_off(&self) -> bool {
        monitoring::health::is_cut_off(self)
    }

    /// Returns whether a request that has just failed for lack of a leader might have succeeded at another node.
    pub fn is_at_fault(&self) -> bool {
        monitoring::health::is_at_fault(self)
    }

    /// Returns whether another node could serve clients while this one cannot.
    pub fn has_alternatives(&self) -> bool {
        monitoring::health::has_alternatives(self)
    }

    /// Returns the state of the store.
    pub fn store_state(&self) -> NodeState {
        self.store().state()
    }

    /// Returns the free disk space, in bytes, below which this node rejects new data.
    pub fn disk_reserve(&self) -> u64 {
        self.store().disk_reserve()
    }

    /// Returns a worker's replica.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Node::check_open`], or with [`ErrorCode::Moved`] on a master.
    pub fn replica(&self) -> Result<Arc<Replica<Keyspace>>> {
        self.worker()?.store.replica()
    }

    /// Returns the statistics of the worker's replica, or else of the master's.
    pub fn stats(&self) -> NodeStats {
        match &self.roles.worker {
            Some(worker) => worker.stats(),
            None => NodeStats { raft: self.store().stats().unwrap_or_default(), ..NodeStats::default() },
        }
    }

    /// Returns the error for routes in which no group owns slots: [`ErrorCode::NoWorkers`] if that is known to be
    /// true of the cluster, and a transient error otherwise.
    pub fn no_workers_error(&self) -> Error {
        router::Host::no_workers(&*self.roles)
    }

    fn as_worker(&self) -> Option<&Arc<Worker>> {
        self.roles.worker.as_ref()
    }

    fn worker(&self) -> Result<&Arc<Worker>> {
        self.as_worker()
            .ok_or_else(|| Error::new(ErrorCode::Moved, "this node is a master and stores no keys"))
    }

    fn master(&self) -> Result<Arc<Master>> {
        self.roles.master().ok_or_else(|| {
            Error::new(ErrorCode::NotFound, "this node is a worker, but the request needs a master")
                .hint(format!("send it to one of the masters: {}", self.view().masters.join(", ")))
        })
    }

    /// Returns the status of the cluster, as this node's `master` sees it.
    fn cluster_status(&self, master: &Master) -> MasterStatus {
        // A worker reports the failures of its node itself.
        let failures = if self.is_worker() { Vec::new() } else { self.router.failing_requests() };
        let mut status = master.status(&failures);
        status.cross_slot_error = self.router.cross_slot_error().or(status.cross_slot_error);
        status
    }

    fn store(&self) -> &dyn Lifecycle {
        &*self.roles.main_store
    }
}

/// Returns whether `path` is a node's data directory.
pub fn is_data_dir(path: &Path) -> bool {
    crate::store::data_dir::DataDir::is_data_dir(path)
}
