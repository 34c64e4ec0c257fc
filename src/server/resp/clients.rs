//! Keeps a connection in the node's list of [clients](crate::activity::clients).

use super::session::Session;
use crate::activity::clients::Connected;
use crate::node::Node;
use crate::push::Inbox;
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Deref;
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, LazyLock};
use std::time::Instant;
use tokio::net::TcpStream;

/// A guard that keeps a client listed until the guard is dropped.
pub(super) struct ListedClient {
    node: Arc<Node>,
    client: Arc<Connected>,
}

impl ListedClient {
    pub(super) fn new(session: &Session, socket: &TcpStream) -> ListedClient {
        let connection = Arc::clone(&session.connection);
        let client = Arc::new(Connected {
            id: session.id,
            address: connection.address,
            local_address: socket.local_addr().ok(),
            descriptor: socket.as_raw_fd(),
            since: Instant::now(),
            inbox: Arc::default(),
            abort: Box::new(move || connection.abort()),
            settings: Default::default(),
            progress: Default::default(),
        });
        session.node.activity.clients.insert(&client);
        ListedClient { node: Arc::clone(&session.node), client }
    }
}

impl Deref for ListedClient {
    type Target = Arc<Connected>;

    fn deref(&self) -> &Arc<Connected> {
        &self.client
    }
}

impl Drop for ListedClient {
    fn drop(&mut self) {
        self.node.activity.clients.remove(self.id);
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
    let client = session.node.activity.clients.get(id)?;
    let is_own = client.settings.lock().tenant == session.tenant();
    is_own.then(|| Arc::clone(&client.inbox))
}
