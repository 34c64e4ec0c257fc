//! The Redis connections of a node.

use crate::access::{Caller, DatabaseId, Role, Tenant};
use crate::push::Inbox;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

/// A report has at most this many clients of a node.
const MAX_REPORTED: usize = 1000;

/// A connection, as other connections see it.
pub struct Connected {
    pub id: i64,
    pub address: SocketAddr,
    pub local_address: Option<SocketAddr>,
    pub descriptor: i32,
    pub since: Instant,
    /// The invalidations for the client, and for those that redirect theirs to it.
    pub inbox: Arc<Inbox>,
    /// Closes the connection.
    pub abort: Box<dyn Fn() + Send + Sync>,
    pub settings: Mutex<Settings>,
    pub progress: Mutex<Progress>,
}

/// The state of a connection that changes rarely.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    pub tenant: Tenant,
    /// See [`Caller::database_id`].
    pub own_database: Option<DatabaseId>,
    pub token_name: Option<Arc<str>>,
    pub name: Arc<str>,
    /// The name and the version.
    pub library: [Arc<str>; 2],
    pub database: u8,
    pub resp3: bool,
    /// The numbers of channels, patterns and shard channels.
    pub subscriptions: [usize; 3],
    pub is_monitor: bool,
    pub is_blocked: bool,
    /// The ID to which invalidations are redirected, or 0. `None` unless the client tracks keys.
    pub redirect: Option<i64>,
}

/// The state of a connection as of its last command. Sizes are in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Progress {
    pub command: &'static str,
    pub commands: u64,
    pub active_at: Option<Instant>,
    /// The number and the size of the commands since `MULTI`.
    pub queued: Option<(usize, usize)>,
    pub input: usize,
    pub input_capacity: usize,
    pub arguments: usize,
    pub output: usize,
}

/// An element of the response to `GET /clients`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClientReport {
    node: String,
    id: i64,
    address: String,
    name: String,
    token: String,
    library: String,
    pub db: u8,
    age_seconds: u64,
    idle_seconds: u64,
    flags: String,
    command: String,
    commands: u64,
}

impl Connected {
    pub fn is_subscriber(&self) -> bool {
        self.settings.lock().subscriptions != [0; 3]
    }

    pub fn idle_seconds(&self) -> u64 {
        self.progress.lock().active_at.unwrap_or(self.since).elapsed().as_secs()
    }

    /// Returns the letters with which `CLIENT LIST` describes the state.
    pub fn flags(&self) -> String {
        let is_subscriber = self.is_subscriber();
        let is_queuing = self.progress.lock().queued.is_some();
        let Settings { is_monitor, is_blocked, redirect, .. } = *self.settings.lock();
        let flags =
            "OPxbt".chars().zip([is_monitor, is_subscriber, is_queuing, is_blocked, redirect.is_some()]);
        let flags: String = flags.filter_map(|(flag, is_set)| is_set.then_some(flag)).collect();
        if flags.is_empty() { "N".to_owned() } else { flags }
    }
}

/// The connections by ID.
#[derive(Default)]
pub struct Clients(Mutex<BTreeMap<i64, Arc<Connected>>>);

impl Clients {
    pub fn insert(&self, client: &Arc<Connected>) {
        self.0.lock().insert(client.id, Arc::clone(client));
    }

    pub fn remove(&self, id: i64) {
        self.0.lock().remove(&id);
    }

    pub fn get(&self, id: i64) -> Option<Arc<Connected>> {
        self.0.lock().get(&id).cloned()
    }

    /// Returns the clients of the viewer's tenant or of its own database, oldest first. An admin gets all.
    pub fn visible_to(&self, viewer: &Caller) -> Vec<Arc<Connected>> {
        let mut clients: Vec<_> = self.0.lock().values().cloned().collect();
        if viewer.role != Role::Admin {
            clients.retain(|client| {
                let Settings { tenant, own_database, .. } = *client.settings.lock();
                tenant == viewer.tenant() || own_database.is_some() && own_database == viewer.database_id()
            });
        }
        clients
    }

    /// Describes the most recently active clients that `viewer` may see. `node` is the address of this node.
    pub fn report(&self, viewer: &Caller, node: &str) -> Vec<ClientReport> {
        let mut clients = self.visible_to(viewer);
        clients.sort_by_cached_key(|client| client.idle_seconds());
        let describe = |client: &Arc<Connected>| {
            let Settings { name, token_name, library, database: db, .. } = client.settings.lock().clone();
            let Progress { command, commands, .. } = *client.progress.lock();
            ClientReport {
                node: node.to_owned(),
                id: client.id,
                address: client.address.to_string(),
                name: format!("{name:.128}"),
                token: token_name.as_deref().unwrap_or_default().to_owned(),
                library: format!("{:.128}", library.join(" ").trim()),
                db,
                age_seconds: client.since.elapsed().as_secs(),
                idle_seconds: client.idle_seconds(),
                flags: client.flags(),
                command: command.to_owned(),
                commands,
            }
        };
        clients.iter().take(MAX_REPORTED).map(describe).collect()
    }
}
