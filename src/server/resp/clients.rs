//! The Redis clients of this process, for `CLIENT LIST`. Job queues use it to find their workers by name.

use super::session::Session;
use crate::access::{Role, Tenant};
use crate::kv::CommandError;
use crate::router::Inbox;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

/// Limits the size of a `CLIENT LIST` reply, and thus the time spent building it on a network thread.
const MAX_LISTED_CLIENTS: usize = 10_000;

/// The connected clients, keyed by client ID.
static CLIENTS: Mutex<BTreeMap<i64, (ClientInfo, Arc<Inbox>)>> = Mutex::new(BTreeMap::new());

#[derive(Clone, PartialEq, Eq)]
struct ClientInfo {
    tenant: Tenant,
    address: SocketAddr,
    name: Bytes,
    database: u8,
    resp3: bool,
}

impl ClientInfo {
    fn of(session: &Session) -> ClientInfo {
        ClientInfo {
            tenant: session.tenant(),
            address: session.connection.address,
            name: session.name.clone(),
            database: session.database,
            resp3: session.resp3,
        }
    }

    fn describe(&self, id: i64) -> String {
        let ClientInfo { address, database, .. } = self;
        let (name, resp) = (String::from_utf8_lossy(&self.name), if self.resp3 { 3 } else { 2 });
        format!("id={id} addr={address} name={name} db={database} resp={resp}\n")
    }
}

/// A guard that keeps a client listed until the guard is dropped.
pub(super) struct ListedClient {
    id: i64,
    /// A copy of the listed entry, so that commands that change nothing do not take the lock.
    entry: ClientInfo,
    /// The invalidations for the client, and for those that redirect theirs to it.
    pub inbox: Arc<Inbox>,
}

impl ListedClient {
    pub(super) fn new(session: &Session) -> ListedClient {
        let listing = ListedClient { id: session.id, entry: ClientInfo::of(session), inbox: Arc::default() };
        CLIENTS.lock().insert(listing.id, (listing.entry.clone(), Arc::clone(&listing.inbox)));
        listing
    }

    /// Publishes the changes that a command made to `session`.
    pub(super) fn update(&mut self, session: &Session) {
        let entry = ClientInfo::of(session);
        if entry != self.entry {
            CLIENTS.lock().insert(self.id, (entry.clone(), Arc::clone(&self.inbox)));
            self.entry = entry;
        }
    }
}

impl Drop for ListedClient {
    fn drop(&mut self) {
        CLIENTS.lock().remove(&self.id);
        self.inbox.close();
    }
}

/// Returns the ID of the connection with this `number`. Its upper bits are specific to this process, so that an ID that
/// a load balancer takes to another node means nobody there. It fits into a double.
pub(super) fn id_of_connection(number: u64) -> i64 {
    static BASE: LazyLock<u64> =
        LazyLock::new(|| RandomState::new().hash_one(std::process::id()) >> 44 << 32);
    (*BASE + number) as i64
}

/// Returns the inbox of client `id`, if that is connected to this node with the same token as `session`.
pub(super) fn inbox(session: &Session, id: i64) -> Option<Arc<Inbox>> {
    let clients = CLIENTS.lock();
    clients.get(&id).filter(|(entry, _)| entry.tenant == session.tenant()).map(|(_, inbox)| Arc::clone(inbox))
}

/// Builds the reply to `CLIENT INFO`.
pub(super) fn describe(session: &Session) -> String {
    ClientInfo::of(session).describe(session.id)
}

/// Builds the reply to `CLIENT LIST`. Admins see all clients; other callers see only those that use the same token.
pub(super) fn list(session: &Session) -> Result<String, CommandError> {
    let caller = session.caller()?;
    let clients: Vec<(i64, ClientInfo)> = CLIENTS
        .lock()
        .iter()
        .filter(|(_, (entry, _))| caller.role == Role::Admin || entry.tenant == caller.tenant())
        .take(MAX_LISTED_CLIENTS + 1)
        .map(|(id, (entry, _))| (*id, entry.clone()))
        .collect();
    if clients.len() > MAX_LISTED_CLIENTS {
        return Err(
            format!("ERR CLIENT LIST is limited to {MAX_LISTED_CLIENTS} clients; use INFO clients").into()
        );
    }
    Ok(clients.iter().map(|(id, entry)| entry.describe(*id)).collect())
}
