//! The server: a worker and a master that share a process, a port and a data directory.
//!
//! Each of these *halves* is a [`Node`] with its own identity, store and peers. The listener serves the worker, which
//! passes on the requests that are meant for the master; see [`Node::half`].
//!
//! [`start`] finds the server's name and its cluster with the help of [`discovery`]. [`master_half`] runs the master on
//! a thread of its own, so that nothing that happens to the master stops the worker.

mod discovery;
mod master_half;
pub mod start;

use super::Node;
use super::config::ServerOptions;
use crate::cluster::founding::{Announcement, DirectoryState};
use crate::error::{Error, ErrorCode, Result};
use crate::system::random_u64;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// After listening for this long, a server has received a heartbeat from every worker that takes it for a master.
const LISTENING_TIME: Duration = Duration::from_millis(1200);
/// For this long, such a heartbeat keeps the server from creating a cluster.
const CONTACT_LIFETIME: Duration = Duration::from_secs(5);

/// The state that only the worker half of a server has.
pub struct Server {
    options: ServerOptions,
    /// Replaced if the cluster rejects the master.
    pub(super) master: Arc<RwLock<Arc<Node>>>,
    instance_id: u64,
    /// `masters` and `is_quiet` are filled in when the state is announced.
    state: Mutex<DirectoryState>,
    /// The addresses of the workers that have sent a heartbeat during startup, and when each last did.
    contacts: Mutex<BTreeMap<String, Instant>>,
    is_ready: AtomicBool,
}

impl Server {
    pub fn new(options: ServerOptions) -> Result<Server> {
        Ok(Server {
            master: Arc::new(RwLock::new(Node::new_master(&options.master)?)),
            options,
            instance_id: random_u64()?,
            state: Mutex::new(DirectoryState::Unknown),
            contacts: Mutex::default(),
            is_ready: AtomicBool::new(false),
        })
    }

    /// Returns the master half.
    pub fn master(&self) -> Arc<Node> {
        Arc::clone(&self.master.read())
    }

    /// Records that the worker at `address` has sent a heartbeat.
    pub fn record_contact(&self, address: &str) {
        if !self.is_ready.load(Ordering::Relaxed) {
            self.contacts.lock().insert(address.to_owned(), Instant::now());
        }
    }

    fn recent_contacts(&self) -> Vec<String> {
        let mut contacts = self.contacts.lock();
        contacts.retain(|_, at| at.elapsed() < CONTACT_LIFETIME);
        contacts.keys().cloned().collect()
    }

    /// Fails with `Starting` until the server has printed its ready line.
    pub fn check_ready(&self) -> Result<()> {
        if self.is_ready.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(Error::new(ErrorCode::Starting, "this server is starting")
            .hint("its log says what it is waiting for"))
    }

    fn cluster(&self) -> Option<String> {
        match &*self.state.lock() {
            DirectoryState::Member { cluster, .. } => Some(cluster.clone()),
            DirectoryState::Unknown | DirectoryState::Empty { .. } => None,
        }
    }

    fn set_cluster(&self, cluster: String) {
        *self.state.lock() = DirectoryState::Member { cluster, masters: Vec::new() };
    }
}

/// Returns what `node`, which need not be a server, tells a starting server.
pub fn announce(node: &Node) -> Announcement {
    let known_masters = node.view().masters.clone();
    let Some(server) = &node.server else {
        let member =
            |cluster: &str| DirectoryState::Member { cluster: cluster.to_owned(), masters: known_masters };
        let state = node.peers.cluster().map_or(DirectoryState::Unknown, member);
        return Announcement { instance_id: 0, peers: Vec::new(), state };
    };
    let mut state = server.state.lock().clone();
    match &mut state {
        DirectoryState::Unknown => {}
        DirectoryState::Empty { is_quiet, .. } => {
            *is_quiet = node.started_at.elapsed() > LISTENING_TIME && server.recent_contacts().is_empty();
        }
        DirectoryState::Member { masters, .. } => *masters = known_masters,
    }
    Announcement { instance_id: server.instance_id, peers: server.options.peers.clone(), state }
}
