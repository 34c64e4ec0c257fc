//! Executes transactions on the groups that own their keys, from any node and for any protocol.
//!
//! ```text
//! adapter -> Router::pipeline -> Dispatcher -+-> local replica
//!                                            +-> rpc -> Router::serve -> its local replica
//! ```
//!
//! The [`Dispatcher`] makes every decision: which group and member to contact, when to retry, and how to split a
//! read. It does no I/O, so the simulator runs it too. A [`Pipeline`] performs the resulting attempts. A
//! leader change or a migration therefore normally adds latency instead of causing an error.
//!
//! Only the node that received a request retries it. A member that is not the leader replies with the leader's
//! index, and relays the request only if the sender cannot reach the leader itself.
//!
//! | Directory | Responsibility |
//! |---|---|
//! | `dispatcher` | Decides where a transaction goes, and whether to retry it |
//! | `pipeline` | Performs the dispatcher's attempts, here or on another node, and overlaps the batches of a connection |
//! | `local` | Executes an attempt on this node's replica, and confirms its leadership for a read |
//! | `scripts` | Caches and compiles scripts, and runs those that only read |
//! | `libraries` | Copies the libraries of functions to all groups |
//! | `streaming` | Moves values and replies that are too large to hold in memory |
//! | `keyspace` | Lists, counts and deletes the keys of all groups |

mod dispatcher;
mod endpoints;
mod errors;
mod failures;
mod keyspace;
mod libraries;
mod local;
mod metering;
mod pipeline;
mod scripts;
mod serve;
mod streaming;

pub use dispatcher::doubts::Doubts;
pub use dispatcher::routes::{LocalMember, PeerHints, Routes};
pub use dispatcher::sessions::Sessions;
pub use dispatcher::{
    Action, Attempt, AttemptId, AttemptResult, Destination, DispatchOptions, Dispatcher, PortionLimits,
    REPLY_MARGIN,
};
pub use errors::{NO_QUORUM_HINT, moved, no_leader, no_routes};
pub use keyspace::Scope;
pub use keyspace::delete_prefix::PrefixDeletion;
pub use metering::metered;
pub use pipeline::Pipeline;
pub use pipeline::in_flight::{Finished, InFlight, Progress};
pub use scripts::cache as script_cache;
pub use scripts::compile::compile_script;
pub use streaming::DOWNLOAD_TIMEOUT_MS;
pub use streaming::download::Download;
pub use streaming::upload::Put;

use crate::access::Generation;
use crate::api::{ClusterView, FailingRequests, SlotSet};
use crate::clock::Instant;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Transaction;
use crate::kv::changes::CursorKey;
use crate::kv::{Departure, Keyspace, RequestLimits, Response, ScanCursors, TransactionLimits};
use crate::limits::pools;
use crate::replica::{BUSY_GRACE_MS, Leader, MAX_ELECTION_MS, Replica};
use crate::rpc;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The default request timeout, chosen so that every request receives a reply or an error within ten seconds.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(9);
// Otherwise requests would time out during an ordinary failover.
const _: () = assert!(DEFAULT_TIMEOUT.as_millis() > MAX_ELECTION_MS as u128);
// Otherwise clients would give up on an attempt before its reply arrives.
const _: () =
    assert!(crate::api::MAX_RESPONSE_MS > DEFAULT_TIMEOUT.as_millis() + dispatcher::REPLY_MARGIN.as_millis());

/// The node that a [`Router`] runs in.
pub trait Host: Send + Sync + 'static {
    /// Returns the latest routing table.
    fn view(&self) -> Arc<ClusterView>;
    /// Like [`Host::view`], but on a server it includes what the master has yet to tell the worker.
    fn newest_view(&self) -> Arc<ClusterView>;
    /// Returns the key that authenticates watch cursors. `None` until the node has a routing table.
    fn cursor_key(&self) -> Option<CursorKey>;
    /// Returns the worker's replica, or an error if it is unavailable. Returns `None` on a master.
    fn replica(&self) -> Option<Result<Arc<Replica<Keyspace>>>>;
    /// Returns whether a worker whose replica is unavailable routes like a node without one, instead of failing.
    fn forwards_without_replica(&self) -> bool;
    /// Returns the worker's index and group, or `None` on a master or if the worker has not registered yet.
    fn identity(&self) -> Option<WorkerIdentity>;
    /// Returns the address at which other nodes reach this one.
    fn address(&self) -> &str;
    /// Reports that the routing table is stale. Must not block.
    fn request_route_refresh(&self);
    /// Returns whether the routing table is at least as recent as the one that a master had at time `since`.
    fn has_routes_since(&self, since: Instant) -> bool;
    /// Returns the error for routes in which no group owns slots. It is transient unless the cluster is known to have
    /// no workers.
    fn no_workers(&self) -> Error;
    /// Revokes the tokens of the databases that these generations have replaced. Must not block.
    fn retire_tokens(&self, generations: &[Generation]);
    /// Returns whether the node is shutting down.
    fn is_stopping(&self) -> bool;
}

/// Delivers what transactions publish.
pub trait Publisher: Send + Sync + 'static {
    /// Sends the messages of a committed `response`, and fills in the receiver counts in its replies.
    fn publish_response(self: Arc<Self>, response: &mut Response) -> BoxFuture<'_, ()>;
}

/// A worker's place in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkerIdentity {
    pub index: u32,
    pub group: u32,
}

/// Another worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The worker's index.
    pub index: u32,
    /// The worker's address (`host:port`).
    pub address: String,
}

/// The options of one request.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// How long each step may take: a transaction, a portion of a pipeline, a page, or a chunk.
    pub timeout: Duration,
    /// Whether any member may serve reads, even if it lags behind the leader.
    pub stale: bool,
}

impl Options {
    /// Returns the options for a linearizable request.
    pub const fn new(timeout: Duration) -> Options {
        Options { timeout, stale: false }
    }

    /// Allows or forbids stale reads.
    pub const fn stale(self, stale: bool) -> Options {
        Options { stale, ..self }
    }
}

/// The counters and gauges of a [`Router`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Stats {
    /// Requests sent to other nodes so far.
    pub forwards: u64,
    /// `CROSSSLOT` errors so far.
    pub cross_slot_errors: u64,
    /// Requests so far that had to wait while their keys were prefetched from the disk.
    pub disk_waits: u64,
    /// Requests that are waiting for the local replica to commit them.
    pub submitting: u64,
}

/// Routes requests to groups. One router is shared by all threads of a node; its futures stay on one thread.
pub struct Router {
    /// Reads the rest of the replies that are streamed.
    pub reader: Arc<streaming::Reader>,
    host: Arc<dyn Host>,
    client: rpc::Client,
    /// Maximum size of a value in bytes. The leader applies its own limit as well.
    max_value: u64,
    limits: TransactionLimits,
    started: Instant,
    pub hints: PeerHints,
    failures: failures::Failures,
    cross_slot_errors: Mutex<failures::CrossSlotErrors>,
    script_threads: scripts::threads::ScriptThreads,
    cursors: Arc<ScanCursors>,
    sessions: Sessions,
    doubts: Doubts,
    publisher: Arc<dyn Publisher>,
    forwards: AtomicU64,
    disk_waits: AtomicU64,
    /// See [`Router::take_key_activity`].
    has_served_keys: AtomicBool,
    /// Each [`local::Commit`] holds a reference.
    submitting: Arc<()>,
    /// The number of large reads and deliveries of messages that are in progress.
    slow_operations: AtomicU64,
}

impl Router {
    /// Creates the router of `host`, which reaches other nodes through `client`.
    pub fn new(
        host: Arc<dyn Host>,
        client: rpc::Client,
        max_value: u64,
        limits: TransactionLimits,
        cursors: Arc<ScanCursors>,
        publisher: Arc<dyn Publisher>,
    ) -> Arc<Router> {
        // The standard library seeds its hasher from the operating system.
        let process_id = RandomState::new().hash_one(std::process::id());
        Arc::new(Router {
            reader: Arc::new(streaming::Reader::new(Arc::clone(&host), client.clone())),
            publisher,
            host,
            client,
            started: Instant::now(),
            hints: PeerHints::default(),
            failures: failures::Failures::default(),
            cross_slot_errors: Mutex::default(),
            max_value,
            limits,
            slow_operations: AtomicU64::new(0),
            has_served_keys: AtomicBool::new(false),
            script_threads: scripts::threads::ScriptThreads::default(),
            cursors,
            sessions: Sessions::new(process_id),
            doubts: Doubts::default(),
            forwards: AtomicU64::new(0),
            disk_waits: AtomicU64::new(0),
            submitting: Arc::default(),
        })
    }

    /// Releases the pins that other nodes no longer use. Call it about once a second.
    pub fn tick(&self) {
        self.reader.leases.expire(Instant::now());
    }

    /// Returns the current counters and gauges.
    pub fn stats(&self) -> Stats {
        Stats {
            forwards: self.forwards.load(Ordering::Relaxed),
            cross_slot_errors: self.cross_slot_errors.lock().count,
            disk_waits: self.disk_waits.load(Ordering::Relaxed),
            submitting: Arc::strong_count(&self.submitting) as u64 - 1,
        }
    }

    /// Returns whether a request for a key has arrived since the last call. The polls of an operator have no key.
    pub fn take_key_activity(&self) -> bool {
        self.has_served_keys.swap(false, Ordering::Relaxed)
    }

    #[inline]
    fn note_activity(&self, transactions: &[Transaction]) {
        // The flag is rarely written, so that every thread keeps it in its cache.
        if !self.has_served_keys.load(Ordering::Relaxed)
            && transactions.iter().any(|transaction| transaction.keys().next().is_some())
        {
            self.has_served_keys.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the groups that keep failing the requests of this node.
    pub fn failing_requests(&self) -> Vec<FailingRequests> {
        self.failures.report(self.now())
    }

    /// Records that a Redis client has received this `CROSSSLOT` error.
    pub fn record_cross_slot(&self, text: &str) {
        self.cross_slot_errors.lock().record(self.now(), text);
    }

    /// Returns the last `CROSSSLOT` error, if it is recent.
    pub fn cross_slot_error(&self) -> Option<String> {
        self.cross_slot_errors.lock().report(self.now())
    }

    /// Acts on what `dispatcher` has learned in its last poll.
    fn learn_from(&self, dispatcher: &mut Dispatcher) {
        if dispatcher.take_needs_route_refresh() {
            self.host.request_route_refresh();
        }
        for (group, error) in dispatcher.take_group_failures() {
            self.failures.record(self.now(), group, dispatcher.timeout(), error);
        }
    }

    /// Returns the maximum size of a value in bytes.
    pub fn max_value(&self) -> u64 {
        self.max_value
    }

    /// Returns the limits on transactions. The leader applies its own as well.
    pub fn request_limits(&self) -> RequestLimits {
        RequestLimits::new(self.max_value, self.limits.bytes)
    }

    /// Returns the size of the largest reply that this node assembles from the replies of several groups.
    pub fn max_reply_bytes(&self) -> usize {
        self.limits.bytes as usize
    }

    /// Returns the time before which no request that this node executes should time out, because the node is busy with
    /// an expensive one.
    pub fn min_deadline(&self) -> Option<Instant> {
        let replica = self.host.replica()?.ok()?;
        let is_busy = self.slow_operations.load(Ordering::Relaxed) > 0 || pools::PIECE_READS.held() > 0;
        if is_busy && !replica.is_stalled() {
            return Some(Instant::now() + Duration::from_millis(BUSY_GRACE_MS));
        }
        replica.min_deadline()
    }

    /// Returns the groups that own any of `slots`. The set is never empty.
    ///
    /// # Errors
    ///
    /// Returns `NoWorkers`, or the replica's error if this worker can neither execute nor forward requests.
    pub fn groups_owning(&self, slots: &SlotSet) -> Result<BTreeSet<u32>> {
        self.with_routes(&self.host.view(), |routes, unavailable| {
            let groups = routes.groups_owning(slots);
            if groups.is_empty() {
                return Err(unavailable.unwrap_or_else(|| self.host.no_workers()));
            }
            Ok(groups)
        })
    }

    /// Like [`Router::groups_owning`], and adds the groups that have received any of `slots` in `departures` that this
    /// node has not heard of otherwise.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::groups_owning`].
    pub fn groups_owning_after(&self, slots: &SlotSet, departures: &[Departure]) -> Result<BTreeSet<u32>> {
        let view = self.host.view();
        let mut groups = self.groups_owning(slots)?;
        groups.extend(departures.iter().filter_map(|departure| departure.new_owner(slots, &view)));
        Ok(groups)
    }

    /// Returns the other members of `group`: the presumed leader first, and unresponsive ones last.
    pub fn members_by_preference(&self, group: u32) -> Vec<Peer> {
        self.with_routes(&self.host.view(), |routes, _| {
            let mut listed = Vec::new();
            let mut peers = Vec::new();
            while let Some(candidate) = routes.next_member(group, &listed, self.now()) {
                listed.push(candidate.member.index);
                peers.push(Peer { index: candidate.member.index, address: candidate.member.address.clone() });
            }
            peers
        })
    }

    /// Fails with `Starting` if this node does not know the other nodes yet.
    pub fn check_routes(&self) -> Result<()> {
        if self.host.view().cluster.is_empty() { Err(self.host.no_workers()) } else { Ok(()) }
    }

    /// Returns the time since the router was created.
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Calls `use_routes` with the current routes. If this worker can neither execute nor forward requests,
    /// also passes an error that explains why.
    fn with_routes<T>(
        &self,
        view: &ClusterView,
        use_routes: impl FnOnce(&Routes<'_>, Option<Error>) -> T,
    ) -> T {
        let routes =
            Routes { view, local: None, hints: &self.hints, sessions: &self.sessions, doubts: &self.doubts };
        let state = self.host.replica().map(|replica| {
            let replica = replica?;
            Ok((replica.snapshot()?, leadership(&replica)))
        });
        match (state, self.host.identity()) {
            (Some(Ok((snapshot, (leader, is_stuck)))), Some(identity)) => {
                let published = Some(&snapshot.published).filter(|published| !published.awaits_slots());
                let local = Some(LocalMember { identity, leader, is_stuck, published });
                use_routes(&Routes { local, ..routes }, None)
            }
            (Some(Ok(_)), None) => {
                let error = Error::new(ErrorCode::Starting, "this worker is starting");
                use_routes(&routes, Some(error.hint("retry in a moment")))
            }
            (Some(Err(error)), _) if !self.host.forwards_without_replica() => {
                use_routes(&routes, Some(error))
            }
            (Some(Err(_)) | None, _) => use_routes(&routes, None),
        }
    }

    /// Returns the replica of this node, or `Moved` if it has no worker.
    pub fn replica(&self) -> Result<Arc<Replica<Keyspace>>> {
        self.host.replica().unwrap_or_else(|| Err(errors::moved()))
    }
}

/// Returns the leader according to `replica`, and whether the replica is stuck and may have missed a leader change.
pub fn leadership(replica: &Replica<Keyspace>) -> (Leader, bool) {
    if !replica.is_thread_stuck() {
        return (replica.leader(), false);
    }
    // A stuck member that is the only voter keeps its lease, and can still serve reads.
    if replica.has_lease() { (Leader::Local, false) } else { (Leader::Unknown, true) }
}
