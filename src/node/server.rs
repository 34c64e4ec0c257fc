//! The server: a worker and a master that share a process, a port and a data directory.
//!
//! Each of these *halves* is a [`Node`] with its own identity, store and peers. The listener serves the worker, which
//! passes on the requests that are meant for the master; see [`Node::half`].

use super::Node;
use super::config::ServerOptions;
use crate::cluster::topology::RecoveredTopology;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::Probation;
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The state that only the worker half of a server has.
pub struct Server {
    pub(super) options: ServerOptions,
    /// Replaced if the cluster rejects the master.
    pub(super) master: Arc<RwLock<Arc<Node>>>,
    /// The topology with which the master must start anew, until it has done so.
    pub(super) recovered: Mutex<Option<RecoveredTopology>>,
    pub(super) is_ready: AtomicBool,
}

impl Server {
    pub fn new(options: ServerOptions) -> Result<Server> {
        Ok(Server {
            master: Arc::new(RwLock::new(Node::new_master(&options.master)?)),
            options,
            recovered: Mutex::default(),
            is_ready: AtomicBool::new(false),
        })
    }

    /// Returns the master half.
    pub fn master(&self) -> Arc<Node> {
        Arc::clone(&self.master.read())
    }

    /// Fails with `Starting` until the server has printed its ready line.
    pub fn check_ready(&self) -> Result<()> {
        if self.is_ready.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(Error::new(ErrorCode::Starting, "this server is starting")
            .hint("its log says what it is waiting for"))
    }

    pub fn probation(&self) -> Probation {
        if self.options.peers.len() > 1 { Probation::among_others() } else { Probation::default() }
    }
}
