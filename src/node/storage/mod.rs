//! A replica that can be closed and reopened while the process keeps running.
//!
//! Requests clone the current handle and hold no lock while they wait. A closed store keeps the lock on its
//! data directory, so that no other node can start on it.

pub mod bootstrap;
pub mod topology;

use super::peers::endpoints::DirectoryInfo;
use super::peers::transport::Transport;
use crate::api::{NodeKind, NodeState, Quarantine};
use crate::clock::Instant;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::{Leader, Probation, Replica, ReplicaOptions, ReplicaStats, StateMachine};
use crate::store::data_dir::{DataDir, mark_suspect, quarantine};
use crate::store::identity::Identity;
use parking_lot::{Mutex, RwLock};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long a replica may take to become ready, after the last entry that it has applied.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// A replica that lags behind by more than this many milliseconds has lost contact with its leader.
const MAX_CURRENT_LAG_MS: u64 = 3000;

pub type Handle<M> = Arc<Replica<M>>;

type ConfigFactory<M> = Box<dyn Fn(&DataDir) -> <M as StateMachine>::Config + Send + Sync>;

/// Returns whether `replica` leads a quorum, or has recently caught up with a leader. Knowing a leader is not enough:
/// a learner never campaigns, so it remembers its last leader indefinitely.
pub fn has_current_state<M: StateMachine>(replica: &Replica<M>) -> bool {
    replica.stale_snapshot().is_ok_and(|(_, lag)| lag.is_some_and(|lag| lag <= MAX_CURRENT_LAG_MS))
}

/// Why a store is closed.
#[derive(Debug, Clone, Copy)]
pub enum CloseReason {
    /// An operator has asked for it, and has to open it again.
    Request,
    /// The node opens it again, or replaces it, by itself.
    Restart,
    Shutdown,
}

impl CloseReason {
    /// Returns what requests fail with meanwhile.
    fn error(self, kind: NodeKind) -> Error {
        let role = kind.as_str();
        match self {
            CloseReason::Request => {
                let hint = match kind {
                    NodeKind::Master => "reopen it with `catstore open --master ADDR`",
                    NodeKind::Worker => {
                        "reopen it with `catstore open`, and the name or index that `catstore status` shows"
                    }
                };
                Error::new(ErrorCode::Closed, format!("this {role} is closed")).hint(hint)
            }
            CloseReason::Restart => {
                Error::new(ErrorCode::Starting, format!("this {role} is reopening its data for a recovery"))
                    .hint("retry in a moment")
            }
            CloseReason::Shutdown => {
                Error::new(ErrorCode::Closed, "this node is stopping").hint("use another node")
            }
        }
    }
}

/// A data directory and, while it is open, its replica.
pub struct Store<M: StateMachine> {
    transport: Arc<Transport>,
    info: OnceLock<DirectoryInfo>,
    options: ReplicaOptions,
    config: ConfigFactory<M>,
    /// The replica, or the reason why there is none.
    replica: RwLock<Result<Handle<M>>>,
    /// The data directory while the store is closed. Locked during opening and closing.
    dir: Mutex<Option<DataDir>>,
    /// The number of times the data directory has been opened, including the current start.
    pub start_count: AtomicU64,
    /// The run ID that this process registers with. It is 0 until the ID is known.
    pub run_id: AtomicU64,
}

/// The operations on a [`Store`] that do not depend on its state machine.
pub trait Lifecycle: Send + Sync {
    /// Returns the connections to the other members of the replica's group.
    fn transport(&self) -> &Transport;
    /// Returns the role that the store belongs to.
    fn kind(&self) -> NodeKind {
        self.transport().kind
    }
    /// Returns the identity of the data directory, once that has been opened.
    fn info(&self) -> Option<&DirectoryInfo>;
    /// Returns the path of the data directory, or an empty string before it has been opened.
    fn data_dir(&self) -> String {
        self.info().map(|info| info.data.display().to_string()).unwrap_or_default()
    }
    /// Returns the free disk space below which writes are rejected, in bytes.
    fn disk_reserve(&self) -> u64;
    fn state(&self) -> NodeState;
    /// Opens the store if it is closed, and returns `false` if it was already open. Blocks. Fails with `Overloaded`
    /// during a concurrent open or close.
    fn open(&self) -> Result<bool>;
    /// Closes the store after finishing the accepted requests. Blocks.
    fn close(&self, reason: CloseReason) -> Result<()>;
    /// Tries to transfer leadership, blocking for up to `timeout`. Returns `true` if this replica is still the
    /// leader or the store is not open, and `false` otherwise.
    fn transfer_leadership(&self, timeout: Duration) -> bool;
    /// If the replica has failed, marks the store as failed and returns the error. Each failure is returned only
    /// once.
    fn poll_failure(&self) -> Option<Error>;
    /// Closes the store, and durably keeps it from being opened again. Blocks.
    fn quarantine(&self, reason: Quarantine);
    /// Fails if the replica is not open, is stalled, or does not know of a leader.
    fn check_health(&self) -> Result<()>;
    /// Returns the Raft status, if the store is open.
    fn stats(&self) -> Option<ReplicaStats>;
    /// See [`Replica::receive`].
    fn receive(&self, envelope: &[u8]) -> Result<()>;
    /// See [`Replica::snapshot_chunk`].
    fn snapshot_chunk(&self, id: u64, after: &[u8]) -> Result<Vec<u8>>;
    /// See [`Replica::probe_disk`].
    fn probe_disk(&self);
}

impl<M: StateMachine> Store<M> {
    /// Creates a store in the `starting` state. `transport` is the one in `options`. `config` is called each time
    /// the store is opened.
    pub fn new(
        transport: Arc<Transport>,
        options: ReplicaOptions,
        config: impl Fn(&DataDir) -> M::Config + Send + Sync + 'static,
    ) -> Arc<Store<M>> {
        let role = transport.kind.as_str();
        let starting = Error::new(ErrorCode::Starting, format!("this {role} is starting"));
        let store = Arc::new(Store {
            transport,
            info: OnceLock::new(),
            options,
            config: Box::new(config),
            replica: RwLock::new(Err(starting.hint("retry in a moment"))),
            dir: Mutex::new(None),
            start_count: AtomicU64::new(0),
            run_id: AtomicU64::new(0),
        });
        let weak_store = Arc::downgrade(&store);
        store.transport.on_message_loss(move |member| {
            if let Some(store) = weak_store.upgrade()
                && let Ok(replica) = store.replica()
            {
                replica.peer_unreachable(member);
            }
        });
        store
    }

    /// Publishes the identity of `dir`, which the store will start in. `instance_id` identifies this process.
    pub fn set_info(&self, dir: &DataDir, instance_id: u64) {
        let data = dir.path().to_owned();
        let volume = data.metadata().ok().as_ref().map(crate::system::volume_id);
        let uuid = dir.identity().uuid.clone();
        // A store starts only once.
        let _ = self.info.set(DirectoryInfo { data, volume, uuid, instance_id });
    }

    /// Returns the replica. Fails with `Starting`, `Closed`, or the error that stopped it.
    pub fn replica(&self) -> Result<Handle<M>> {
        self.replica.read().clone()
    }

    /// Says why a store that was never started will not be.
    pub fn explain_absence(&self, error: Error) {
        self.set(Err(error));
    }

    /// Returns why the store stays closed, if it is in quarantine.
    pub fn quarantined(&self) -> Option<Quarantine> {
        Quarantine::of(&self.replica().err()?)
    }

    fn set(&self, replica: Result<Handle<M>>) {
        // Dropping a replica can block, so it must happen outside the lock.
        let previous = std::mem::replace(&mut *self.replica.write(), replica);
        drop(previous);
    }

    /// Opens the store for the first time. Blocks.
    pub fn start(&self, dir: DataDir, probation: Probation) -> Result<()> {
        let mut locked = self.dir.lock();
        *locked = Some(dir);
        self.open_locked(&mut locked, probation).map(drop)
    }

    /// Closes the store, applies `change` to its data directory, and opens it again. Blocks.
    pub fn reopen(&self, change: impl FnOnce(&mut DataDir) -> Result<()>) -> Result<()> {
        let mut dir = self.dir.lock();
        let was_open = dir.is_none();
        self.close_locked(&mut dir, CloseReason::Restart)?;
        if let Some(dir) = &mut *dir
            && let Err(error) = dir.lock_stores().and_then(|()| change(dir))
        {
            if was_open {
                let failure = Error::new(ErrorCode::StorageFailure, "this node cannot reopen its data");
                self.set(Err(failure.hint("check its log and its disk, and restart it")));
            }
            return Err(error);
        }
        self.open_locked(&mut dir, Probation::default()).map(drop)
    }

    /// Records that the directory may be an old copy, whether the store is open, closed or not started yet. Blocks.
    pub fn suspect(&self) -> Result<()> {
        let Some(info) = self.info.get() else { return Ok(()) };
        let marked = mark_suspect(&info.data);
        // A replica that is being opened may have missed the mark.
        let _opened = self.dir.lock();
        if let Ok(replica) = self.replica() {
            replica.suspect();
        }
        marked
    }

    /// Makes the directory of a closed store empty and anonymous. Blocks.
    pub fn discard(&self) -> Result<()> {
        let mut dir = self.dir.lock();
        let dir = dir.as_mut().ok_or_else(|| Error::new(ErrorCode::Io, "the store was not closed"))?;
        // The stores of a directory that is not bootstrapped are ignored, and later removed.
        dir.save_identity(Identity::generate(dir.identity().role)?)
    }

    fn open_locked(&self, dir: &mut Option<DataDir>, probation: Probation) -> Result<bool> {
        if let Some(dir) = dir {
            // If an offline verification holds the lock, the store stays closed and can be opened later.
            dir.lock_stores()?;
            self.start_count.store(dir.identity().start_count, Ordering::Relaxed);
            dir.check_not_quarantined().inspect_err(|error| self.set(Err(error.clone())))?;
        }
        let Some(owned) = dir.take() else { return self.replica().map(|_| false) };
        let config = (self.config)(&owned);
        let opened =
            Replica::open(owned, &self.options, config, self.run_id.load(Ordering::Relaxed), probation)
                .and_then(|replica| replica.wait_ready(Instant::now() + OPEN_TIMEOUT).map(|()| replica));
        if let Ok(replica) = &opened {
            self.start_count.store(replica.start_count(), Ordering::Relaxed);
        }
        self.set(opened.clone());
        opened.map(|_| true)
    }

    fn close_locked(&self, dir: &mut Option<DataDir>, reason: CloseReason) -> Result<()> {
        if dir.is_some() {
            return Ok(());
        }
        let replica = self.replica()?;
        self.set(Err(reason.error(self.kind())));
        *dir = Some(replica.close().inspect_err(|error| self.set(Err(error.clone())))?);
        Ok(())
    }
}

impl<M: StateMachine> Lifecycle for Store<M> {
    fn transport(&self) -> &Transport {
        &self.transport
    }

    fn info(&self) -> Option<&DirectoryInfo> {
        self.info.get()
    }

    fn disk_reserve(&self) -> u64 {
        self.options.reserve
    }

    fn state(&self) -> NodeState {
        match self.replica().map_err(|error| error.code()) {
            Ok(replica) if replica.failure().is_some() => NodeState::Failed,
            Ok(replica) if replica.is_stalled() => NodeState::Stalled,
            Ok(_) => NodeState::Open,
            Err(code) if code.is_unavailable() => NodeState::Starting,
            Err(ErrorCode::Closed) => NodeState::Closed,
            Err(ErrorCode::Outdated) => NodeState::Outdated,
            Err(ErrorCode::Diverged) => NodeState::Diverged,
            Err(_) => NodeState::Failed,
        }
    }

    fn open(&self) -> Result<bool> {
        let busy = || {
            let detail = format!("this {} is being closed or opened", self.kind().as_str());
            Error::new(ErrorCode::Overloaded, detail).hint("retry in a moment")
        };
        self.open_locked(&mut *self.dir.try_lock().ok_or_else(busy)?, Probation::default())
    }

    fn close(&self, reason: CloseReason) -> Result<()> {
        let mut dir = self.dir.lock();
        self.close_locked(&mut dir, reason)?;
        if let Some(dir) = &mut *dir {
            dir.unlock_stores();
        }
        Ok(())
    }

    fn transfer_leadership(&self, timeout: Duration) -> bool {
        let Ok(replica) = self.replica() else { return true };
        replica.leave(timeout);
        replica.leader() == Leader::Local
    }

    fn poll_failure(&self) -> Option<Error> {
        let failure = self.replica().ok()?.failure()?;
        match Quarantine::of(&failure) {
            Some(reason) => self.quarantine(reason),
            None => self.set(Err(failure.clone())),
        }
        Some(failure)
    }

    fn quarantine(&self, reason: Quarantine) {
        if let Err(error) = self.reopen(|dir| quarantine(dir.path(), reason))
            && Quarantine::of(&error).is_none()
        {
            log::error!("do not start this {} again with its data directory: {error}", self.kind().as_str());
        }
    }

    fn check_health(&self) -> Result<()> {
        let replica = self.replica()?;
        match replica.failure() {
            Some(failure) => Err(failure),
            None if replica.is_stalled() => {
                let detail = format!(
                    "this {} is stalled: its disk is not completing writes, or its replica thread is stuck",
                    self.kind().as_str()
                );
                Err(Error::new(ErrorCode::Stalled, detail)
                    .hint("use another node, and check this node's disk and CPU load"))
            }
            None if replica.leader() == Leader::Unknown => {
                let detail = format!("this {} knows of no leader for its group", self.kind().as_str());
                Err(Error::new(ErrorCode::NoQuorum, detail)
                    .hint("run `catstore status` to see which nodes are missing, and why"))
            }
            None => Ok(()),
        }
    }

    fn stats(&self) -> Option<ReplicaStats> {
        self.replica().ok().map(|replica| replica.stats())
    }

    fn receive(&self, envelope: &[u8]) -> Result<()> {
        self.replica()?.receive(envelope)
    }

    fn snapshot_chunk(&self, id: u64, after: &[u8]) -> Result<Vec<u8>> {
        self.replica()?.snapshot_chunk(id, after)
    }

    fn probe_disk(&self) {
        if let Ok(replica) = self.replica() {
            replica.probe_disk();
        }
    }
}
