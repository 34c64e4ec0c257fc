//! A node's cached view of the topology.

use crate::api::ClusterView;
use crate::cluster::topology::Topology;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::changes::CursorKey;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, OnceLock};

/// The routes of a node. Its worker updates them, because it must also store them. Without a worker, the master does.
#[derive(Default)]
pub struct Routes {
    view: RwLock<Arc<ClusterView>>,
    local: RwLock<Local>,
    /// Set together with the first view, but stored separately because clients can read the view.
    cursor_key: OnceLock<CursorKey>,
    decoy_key: OnceLock<[u8; 32]>,
    /// A copy of [`ClusterView::forming`], which every request checks.
    is_forming: AtomicBool,
    /// A copy of [`ClusterView::awaits_restore`], or the option until there is a view.
    awaits_restore: AtomicBool,
    /// A copy of [`ClusterView::notify_flags`], which is shared with the worker's state machine.
    pub notify_flags: Arc<AtomicU16>,
}

/// What the node's own master has applied. Both are empty without one.
#[derive(Default)]
struct Local {
    topology: Arc<Topology>,
    view: Arc<ClusterView>,
}

impl Routes {
    pub fn new(awaits_restore: bool) -> Routes {
        Routes { awaits_restore: AtomicBool::new(awaits_restore), ..Routes::default() }
    }

    pub fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.view.read())
    }

    /// Like [`Routes::view`], but includes what the node's own master has yet to tell its worker.
    pub fn newest_view(&self) -> Arc<ClusterView> {
        let view = self.view();
        let local = self.local.read();
        if local.view.version() > view.version() { Arc::clone(&local.view) } else { view }
    }

    /// Returns the version of the view, or `(0, 0)` if there is none.
    pub fn version(&self) -> (u64, u64) {
        let view = self.view();
        if view.cluster.is_empty() { (0, 0) } else { view.version() }
    }

    pub fn cursor_key(&self) -> Option<CursorKey> {
        self.cursor_key.get().copied()
    }

    pub fn awaits_restore(&self) -> bool {
        self.awaits_restore.load(Ordering::Relaxed)
    }

    /// Returns the group in which a database `name` that does not exist seems to be. All nodes pick the same one, and a
    /// stranger cannot predict it.
    pub fn decoy_group(&self, name: &str) -> Option<u32> {
        let key = self.decoy_key.get()?;
        let rank = |group: &u32| *blake3::keyed_hash(key, format!("{group} {name}").as_bytes()).as_bytes();
        let view = self.view.read();
        view.groups.iter().filter(|group| !group.members.is_empty()).map(|group| group.group).max_by_key(rank)
    }

    /// Fails while a new cluster waits for its founders.
    pub fn check_formed(&self) -> Result<()> {
        if !self.is_forming.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(Error::new(ErrorCode::Starting, "the cluster is new, and not all of its peers have joined yet")
            .hint("start every server in --peers, or every worker of a copy"))
    }

    /// Replaces the view if `topology` is newer, keeping the known leaders. Returns whether it was replaced.
    pub(super) fn update(&self, topology: &Topology) -> bool {
        self.cursor_key.get_or_init(|| CursorKey::new(&topology.secret));
        self.decoy_key
            .get_or_init(|| blake3::derive_key("catstore decoy database", topology.secret.expose()));
        let mut view = topology.view();
        let mut cached = self.view.write();
        let is_newer = cached.cluster.is_empty() || view.version() > cached.version();
        if is_newer {
            view.set_leaders(&cached.leaders());
            self.awaits_restore.store(view.awaits_restore, Ordering::Relaxed);
            self.is_forming.store(view.forming, Ordering::Relaxed);
            self.notify_flags.store(view.notify_flags, Ordering::Relaxed);
            *cached = Arc::new(view);
        }
        is_newer
    }

    pub fn update_leaders(&self, leaders: &BTreeMap<u32, u32>) {
        let mut cached = self.view.write();
        if cached.leaders() != *leaders {
            Arc::make_mut(&mut cached).set_leaders(leaders);
        }
    }

    /// Returns the topology that the node's own master has applied, or an empty one.
    pub fn local_topology(&self) -> Arc<Topology> {
        Arc::clone(&self.local.read().topology)
    }

    pub fn set_local_topology(&self, topology: Arc<Topology>) {
        let mut view = self.newest_view();
        if view.version() != topology.version() {
            view = Arc::new(topology.view());
        }
        *self.local.write() = Local { topology, view };
    }
}
