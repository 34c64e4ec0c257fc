//! The roles of a node. They are separate from the node, which owns the router that reads them.

use super::master::Master;
use super::shared::Shared;
use super::storage::Lifecycle;
use super::worker::Worker;
use crate::access::Generation;
use crate::api::{ClusterView, NodeKind};
use crate::clock::Instant;
use crate::cluster::topology::RecoveredTopology;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::changes::CursorKey;
use crate::kv::{self, Keyspace};
use crate::replica::Replica;
use crate::router::{self, WorkerIdentity};
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;

pub struct Roles {
    shared: Arc<Shared>,
    pub worker: Option<Arc<Worker>>,
    /// A server replaces its master if the cluster rejects it.
    master: RwLock<Option<Arc<Master>>>,
    /// The topology with which the master of a server must start anew, until it has done so.
    pub recovered: Mutex<Option<RecoveredTopology>>,
    /// The store that the node cannot do without: that of the worker, or else that of the master.
    pub main_store: Arc<dyn Lifecycle>,
}

impl Roles {
    pub fn new(shared: &Arc<Shared>, keyspace: &kv::Config) -> Result<Roles> {
        let master = shared.options.master.as_ref().map(|options| Master::new(shared, options));
        let worker = match &shared.options.worker {
            Some(options) => Some(Worker::new(shared, options, keyspace.clone())?),
            None => None,
        };
        let main_store: Arc<dyn Lifecycle> = match (&worker, &master) {
            (Some(worker), _) => worker.store.clone(),
            (None, Some(master)) => master.store.clone(),
            (None, None) => return Err(Error::new(ErrorCode::Internal, "a node needs a role")),
        };
        Ok(Roles {
            shared: Arc::clone(shared),
            worker,
            master: RwLock::new(master),
            recovered: Mutex::default(),
            main_store,
        })
    }

    pub fn master(&self) -> Option<Arc<Master>> {
        self.master.read().clone()
    }

    /// Returns the master of a node that has no worker.
    pub fn sole_master(&self) -> Option<Arc<Master>> {
        if self.worker.is_some() { None } else { self.master() }
    }

    /// Puts a master that has not started in the place of `stopped`, and returns it.
    pub fn replace_master(&self, stopped: &Master) -> Arc<Master> {
        let master = Master::new(&self.shared, &stopped.options);
        *self.master.write() = Some(Arc::clone(&master));
        self.shared.routes.set_local_topology(Arc::default());
        master
    }

    /// Returns the store of the role `kind`, if the node has that role.
    pub fn store(&self, kind: NodeKind) -> Option<Arc<dyn Lifecycle>> {
        match kind {
            NodeKind::Worker => Some(self.worker.as_ref()?.store.clone()),
            NodeKind::Master => Some(self.master()?.store.clone()),
        }
    }

    pub fn stores(&self) -> Vec<Arc<dyn Lifecycle>> {
        [NodeKind::Worker, NodeKind::Master].into_iter().filter_map(|kind| self.store(kind)).collect()
    }
}

impl router::Host for Roles {
    fn view(&self) -> Arc<ClusterView> {
        self.shared.view()
    }

    fn retire_tokens(&self, generations: &[Generation]) {
        self.shared.retire_tokens(generations);
    }

    fn newest_view(&self) -> Arc<ClusterView> {
        self.shared.routes.newest_view()
    }

    fn cursor_key(&self) -> Option<CursorKey> {
        self.shared.routes.cursor_key()
    }

    fn replica(&self) -> Option<Result<Arc<Replica<Keyspace>>>> {
        let worker = self.worker.as_ref()?;
        let replica = self.shared.routes.check_formed().and_then(|()| worker.store.replica());
        Some(replica.map_err(|error| self.shared.explain(error)))
    }

    fn forwards_without_replica(&self) -> bool {
        self.worker.as_ref().is_some_and(|worker| worker.forwards_without_replica())
    }

    fn identity(&self) -> Option<WorkerIdentity> {
        let assignment = self.worker.as_ref()?.assignment()?;
        Some(WorkerIdentity { index: assignment.index, group: assignment.group })
    }

    fn address(&self) -> &str {
        self.shared.address()
    }

    fn request_route_refresh(&self) {
        // A master always has the latest routes.
        if let Some(worker) = &self.worker {
            worker.heartbeat.wake();
        }
    }

    fn has_routes_since(&self, since: Instant) -> bool {
        self.worker.as_ref().is_none_or(|worker| worker.heartbeat.has_succeeded_since(since))
    }

    fn no_workers(&self) -> Error {
        // A cluster with a registered worker always has slots.
        let Some(master) = self.sole_master() else { return self.shared.explain(router::no_routes()) };
        if let Err(error) = master.confirm_no_workers() {
            return self.shared.explain(error);
        }
        Error::new(ErrorCode::NoWorkers, "the cluster has no workers with slots yet")
            .hint(format!("start one: catstore worker 3001 --master {}", self.address()))
    }

    fn is_stopping(&self) -> bool {
        self.shared.is_stopping()
    }
}
