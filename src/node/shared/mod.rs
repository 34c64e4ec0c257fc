//! What the roles of a node share: its options, name, routes and connections, and the steps by which either role finds
//! its cluster and registers with it.

pub mod database_tokens;
pub mod founding;
pub mod known_addresses;
pub mod registration;
mod routes;

use super::config::{Mode, NodeOptions, address};
use super::peers::Peers;
use crate::access::Generation;
use crate::api::ClusterView;
use crate::cluster::topology::Topology;
use crate::cluster::waiting::{Cause, Wait};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::Probation;
use crate::system::random_u64;
use database_tokens::DatabaseTokens;
use founding::Founding;
use parking_lot::Mutex;
use routes::Routes;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::thread::{Builder, JoinHandle, ThreadId};
use std::time::Duration;
use tokio::sync::watch;

/// The version of catstore.
pub const SOFTWARE_VERSION: &str = env!("CARGO_PKG_VERSION");

/// What the process does after a node has stopped without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// It exits.
    Done,
    /// It executes its command line again, because the worker has given up its place and needs a new one.
    StartAgain,
    /// Likewise, but the worker's directory is kept under another name.
    SetAside,
}

/// Something that the main thread must act on.
pub enum Event {
    /// A signal arrived, or the worker has left its group.
    Stop(Exit),
    /// The process must exit with this error.
    Fatal(Error),
    /// The listener stopped accepting connections.
    ListenerStopped,
    /// A database's token is no longer valid, so its connections must be closed.
    TokenRevoked,
}

/// The parts of a node that do not belong to one role.
pub struct Shared {
    pub options: NodeOptions,
    /// A random ID of this process.
    pub instance_id: u64,
    pub peers: Peers,
    pub routes: Routes,
    pub database_tokens: DatabaseTokens,
    /// See [`Config::refuses_flush_of_all`](crate::kv::Config::refuses_flush_of_all).
    pub refuses_flush_of_all: Arc<AtomicBool>,
    pub founding: Founding,
    /// Becomes true at shutdown, after leadership was transferred and the listener stopped accepting.
    pub stopping: watch::Sender<bool>,
    /// The requests per second of this node's clients, by database.
    pub request_rates: Mutex<BTreeMap<u8, u64>>,
    /// The lookups of this node's clients, by database.
    pub lookups: Mutex<BTreeMap<u8, crate::api::Lookups>>,
    /// What each [`Waiter`](registration::Waiter) is waiting for. The two roles of a server start on separate threads.
    waits: Mutex<HashMap<ThreadId, Wait>>,
    address: OnceLock<String>,
    events: Sender<Event>,
    pending_events: Mutex<Receiver<Event>>,
}

impl Shared {
    pub fn new(options: NodeOptions) -> Result<Shared> {
        let (events, pending_events) = channel();
        Ok(Shared {
            instance_id: random_u64()?,
            peers: Peers::new(&options)?,
            routes: Routes::new(options.creates_closed_cluster()),
            database_tokens: DatabaseTokens::default(),
            refuses_flush_of_all: Arc::default(),
            founding: Founding::new(&options.host, &options.founders()),
            stopping: watch::Sender::new(false),
            request_rates: Mutex::default(),
            lookups: Mutex::default(),
            waits: Mutex::default(),
            address: OnceLock::new(),
            events,
            pending_events: Mutex::new(pending_events),
            options,
        })
    }

    /// Returns whether the node has both roles. A server can replace either one by itself, so it waits or
    /// starts anew where a separate master or worker exits.
    pub fn is_server(&self) -> bool {
        self.options.mode() == Mode::Server
    }

    pub fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Returns what the node is waiting for, if anything.
    pub fn wait(&self) -> Option<Wait> {
        self.waits.lock().values().max_by_key(|wait| wait.cause).cloned()
    }

    /// Replaces an error which says only that the node is starting by one that says what it is waiting for.
    ///
    /// Replies to registrations must not pass through here: a wait quotes them, and would come to quote itself.
    #[cold]
    pub fn explain(&self, error: Error) -> Error {
        if !says_only_starting(&error) {
            return error;
        }
        self.wait().map_or(error, |wait| wait.error())
    }

    /// Returns the advertised address, which is the name of the node, or an empty string before it is known.
    pub fn address(&self) -> &str {
        self.address.get().map_or("", String::as_str)
    }

    /// Sets the advertised address, which never changes.
    pub fn set_address(&self, address: String) {
        let _ = self.address.set(address);
    }

    /// Adopts the tokens and the routes of `topology`, if that is newer. Returns whether it was.
    pub fn adopt(&self, topology: &Topology) -> bool {
        // The tokens come first, because the version of the routes confirms them.
        self.adopt_tokens(topology);
        self.routes.update(topology)
    }

    /// Adopts only the tokens of `topology`, if that is newer.
    pub fn adopt_tokens(&self, topology: &Topology) {
        if self.database_tokens.update(topology) {
            self.notify(Event::TokenRevoked);
        }
        let refuses = self.options.tokens.is_none() && !self.database_tokens.is_empty();
        self.refuses_flush_of_all.store(refuses, Ordering::Relaxed);
    }

    /// See [`DatabaseTokens::retire`].
    pub fn retire_tokens(&self, generations: &[Generation]) {
        if self.database_tokens.retire(generations) {
            self.notify(Event::TokenRevoked);
        }
    }

    /// Returns the cached routes.
    pub fn view(&self) -> Arc<ClusterView> {
        self.routes.view()
    }

    /// Returns how long a starting replica listens for members that have seen a later state of it.
    pub fn probation(&self) -> Probation {
        // Only the peers of a server are known to have been members.
        if self.is_server() && self.options.peers.len() > 1 {
            Probation::among_others()
        } else {
            Probation::default()
        }
    }

    /// Describes the wait of a replica during its [probation](Shared::probation).
    pub fn probation_wait(&self) -> Wait {
        if self.options.peers.is_empty() {
            return Wait::new(Cause::Startup, "this node is listening for other members of its cluster");
        }
        Wait::for_peers("the other members have not answered yet", &[])
    }

    /// Returns the URL of the node at `address`.
    pub fn url(&self, address: &str) -> String {
        format!("{}://{address}", if self.options.tls.is_some() { "https" } else { "http" })
    }

    /// Checks that other nodes would accept this node's certificate at `address` in `days` days.
    pub fn check_certificate(&self, address: &str, days: u64) -> Result<()> {
        let checked =
            self.options.tls.as_ref().map_or(Ok(()), |tls| tls.check(address::host_of(address), days));
        checked.map_err(|error| {
            error.context(&format!("peers would reject this node's certificate for {address}"))
        })
    }

    /// Makes the process shut down and exit with `error`.
    pub fn fail(&self, error: Error) {
        self.notify(Event::Fatal(error));
    }

    /// Makes the process shut down without an error.
    pub fn request_stop(&self, exit: Exit) {
        self.notify(Event::Stop(exit));
    }

    pub fn next_event(&self, timeout: Duration) -> Option<Event> {
        self.pending_events.lock().recv_timeout(timeout).ok()
    }

    pub fn notify(&self, event: Event) {
        // `self` owns the receiver, so sending cannot fail.
        let _ = self.events.send(event);
    }
}

/// Returns the error reported while this node has not yet registered.
pub fn starting_error() -> Error {
    Error::new(ErrorCode::Starting, "this node is starting and does not know its cluster ID yet")
        .hint("retry in a moment")
}

/// An error with a cause, such as damage, is not resolved by the end of a wait.
pub(super) fn says_only_starting(error: &Error) -> bool {
    error.code() == ErrorCode::Starting && std::error::Error::source(error).is_none()
}

pub fn not_leader_error() -> Error {
    Error::new(ErrorCode::NotLeader, "this member is not the leader of its group")
        .hint("refresh your routes from /cluster")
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
