//! Admission control: which connections a node keeps when connection permits or memory run short.
//!
//! A new connection is *pending*. Its first authenticated request *admits* it (without a token file, every
//! request is authenticated). An admitted connection owns a permit and is never closed to make room.
//!
//! Clients can use only some of the permits. The rest are reserved for RPC connections from other nodes and for
//! pending connections, so the node can always read one more request and authenticate its sender. Health checks
//! are answered without a permit.
//!
//! Pending connections are closed when they miss the authentication deadline, and evicted when there are too
//! many or they buffer too much. Eviction picks the oldest connection from the address with the most pending
//! connections, so a client that reconnects in a loop mostly evicts its own connections.

use crate::access::Tenant;
use crate::api::is_database_token;
use crate::error::{Error, ErrorCode, Result};
use crate::limits::is_within_share;
use crate::node::Login;
use crate::system::scale_to_memory;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::future::poll_fn;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Total memory limit for pending connections. Scaled down on machines with little memory.
const PENDING_MEMORY: usize = 128 << 20;
/// Maximum number of bytes charged to one pending connection. None of the protocols buffers more than this before
/// authentication.
const MAX_PENDING_CHARGE: usize = 256 << 10;
/// A pending connection is not evicted before it has had this long to send its first request. New connections
/// wait in the listen backlog meanwhile.
const EVICTION_GRACE: Duration = Duration::from_millis(100);
/// How often authentication deadlines are checked.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two warnings about the limits.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A node is unhealthy once no client permit has been free for this long.
const MAX_TIME_WITHOUT_FREE_PERMIT: Duration = Duration::from_secs(5);

/// The kinds of permits, which are counted separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PermitKind {
    Clients,
    Peers,
}

/// The connections of one node.
pub struct Admission {
    client_permits: usize,
    /// How long a connection may stay pending; `None` if the node requires no token.
    auth_timeout: Option<Duration>,
    next_id: AtomicU64,
    table: Mutex<ConnectionTable>,
    /// Wakes [`Admission::enforce`].
    over_limit: Notify,
}

#[derive(Default)]
struct ConnectionTable {
    /// Every connection that is open and has not been evicted.
    entries: HashMap<u64, (Arc<OpenConnection>, ConnectionPhase)>,
    /// Pending connections by source, oldest first. No set is empty.
    pending: HashMap<IpAddr, BTreeSet<(Instant, u64)>>,
    pending_bytes: usize,
    /// Indexed by [`PermitKind`].
    admitted: [usize; 2],
    admitted_by_tenant: HashMap<Tenant, usize>,
    /// When the last client permit was taken, if none has been freed since.
    full_since: Option<Instant>,
    warned: Option<Instant>,
}

enum ConnectionPhase {
    Pending { since: Instant, bytes: usize },
    Admitted { pool: PermitKind, tenant: Tenant },
}

/// One accepted connection, shared by the task that serves it and the tasks that may close it.
pub struct OpenConnection {
    /// Unique within this process.
    pub id: u64,
    /// The client's address.
    pub address: SocketAddr,
    /// The machine that the client is on. See [`source_of`].
    pub source: IpAddr,
    admission: Arc<Admission>,
    admitted: AtomicBool,
    /// What the connection last authenticated with.
    login: Mutex<Login>,
    /// Whether the connection speaks HTTP, which is the only protocol with an idle timeout.
    is_http: AtomicBool,
    /// Whether an HTTP request is in flight.
    busy: AtomicBool,
    /// Whether there was an HTTP request since the last idle check.
    used: AtomicBool,
    /// Whether the client keeps the connection for as long as it stays open, as Redis clients and watchers do.
    is_long_lived: AtomicBool,
    /// The number of calls to [`Admission::dismiss_clients`] that the connection has seen.
    dismissals: AtomicU32,
    input_closed: AtomicBool,
    aborted: AtomicBool,
    /// The task that serves the connection; registered by [`OpenConnection::aborted`].
    task: AtomicWaker,
}

impl Admission {
    /// Creates an empty table. `auth_timeout` is `None` if the node requires no token.
    pub fn new(client_permits: usize, auth_timeout: Option<Duration>) -> Admission {
        Admission {
            client_permits,
            auth_timeout,
            next_id: AtomicU64::default(),
            table: Mutex::default(),
            over_limit: Notify::new(),
        }
    }

    /// Returns the limit on open connections. Pending connections are evicted when it is exceeded.
    pub fn capacity(&self) -> usize {
        self.client_permits * 12 / 10 + self.peer_permits()
    }

    fn peer_permits(&self) -> usize {
        self.client_permits * 6 / 10
    }

    fn free_permits(&self, table: &ConnectionTable, pool: PermitKind) -> usize {
        let permits = match pool {
            PermitKind::Clients => self.client_permits,
            PermitKind::Peers => self.peer_permits(),
        };
        permits.saturating_sub(table.admitted[pool as usize])
    }

    /// Registers a new connection as pending. The caller must call [`OpenConnection::release`] when it ends.
    pub fn register(self: &Arc<Admission>, address: SocketAddr) -> Arc<OpenConnection> {
        let connection = Arc::new(OpenConnection {
            id: self.next_id.fetch_add(1, Relaxed),
            address,
            source: source_of(address.ip()),
            admission: Arc::clone(self),
            admitted: AtomicBool::new(false),
            login: Mutex::default(),
            is_http: AtomicBool::new(false),
            busy: AtomicBool::new(false),
            used: AtomicBool::new(true),
            is_long_lived: AtomicBool::new(false),
            dismissals: AtomicU32::new(0),
            input_closed: AtomicBool::new(false),
            aborted: AtomicBool::new(false),
            task: AtomicWaker::new(),
        });
        let mut table = self.table.lock();
        table.insert_pending(Arc::clone(&connection));
        self.notify_if_over_limit(&table);
        connection
    }

    /// Closes pending connections that are overdue or over the limits. Never returns.
    pub async fn enforce(self: Arc<Admission>) {
        let mut next_expiry = Instant::now();
        loop {
            let now = Instant::now();
            if now >= next_expiry {
                self.expire(now);
                next_expiry = now + EXPIRY_INTERVAL;
            }
            let wake_at = self.evict(now).map_or(next_expiry, |retry| retry.min(next_expiry));
            let _ = tokio::time::timeout_at(wake_at.into(), self.over_limit.notified()).await;
        }
    }

    /// Frees the client permits of connections whose token is no longer valid. Like any pending connection, they are
    /// closed unless they authenticate in time. Those of a database's token are closed at once.
    pub fn demote_revoked(&self, is_valid: impl Fn(&[u8]) -> bool) {
        let table = self.table.lock();
        let clients = table.entries.values().filter(|(_, state)| {
            matches!(state, ConnectionPhase::Admitted { pool: PermitKind::Clients, .. })
        });
        let clients: Vec<_> = clients.map(|(connection, _)| Arc::clone(connection)).collect();
        drop(table);
        for connection in clients {
            // Hold the lock until after the demotion, so that a connection that is switching to a valid token keeps
            // its permit.
            let login = connection.login.lock();
            if is_valid(&login.token) {
                continue;
            }
            if is_database_token(&login.token) {
                connection.abort();
            } else {
                connection.demote();
            }
        }
    }

    /// Ends long-lived connections, if it is called every second. Each has three seconds to finish the requests
    /// that have arrived.
    pub fn dismiss_clients(&self) {
        let table = self.table.lock();
        let connections = table.entries.values().map(|(connection, _)| connection);
        for connection in connections.filter(|connection| connection.is_long_lived.load(Relaxed)) {
            match connection.dismissals.fetch_add(1, Relaxed) {
                0..3 => connection.close_input(),
                3.. => connection.abort(),
            }
        }
    }

    fn expire(&self, now: Instant) {
        let Some(timeout) = self.auth_timeout else { return };
        let mut table = self.table.lock();
        let queues = table.pending.values();
        let overdue = queues.flat_map(|queue| queue.iter().take_while(|(since, _)| *since + timeout <= now));
        for id in overdue.map(|(_, id)| *id).collect::<Vec<_>>() {
            table.abort(id);
        }
    }

    /// Evicts pending connections until usage is within the limits. If the next candidate is still in its grace
    /// period, returns the time at which to retry.
    fn evict(&self, now: Instant) -> Option<Instant> {
        loop {
            // Release the lock after each eviction, so that the network threads are not kept waiting.
            let mut table = self.table.lock();
            if !self.is_over_limit(&table) {
                return None;
            }
            let longest = table.pending.values().max_by_key(|queue| (queue.len(), Reverse(queue.first())));
            let (since, id) = *longest?.first()?;
            if now < since + EVICTION_GRACE {
                return Some(since + EVICTION_GRACE);
            }
            table.warn("too many connections have not authenticated; closing the oldest");
            table.abort(id);
        }
    }

    fn is_over_limit(&self, table: &ConnectionTable) -> bool {
        table.entries.len() > self.capacity() || table.pending_bytes > scale_to_memory(PENDING_MEMORY)
    }

    fn notify_if_over_limit(&self, table: &ConnectionTable) {
        if self.is_over_limit(table) {
            self.over_limit.notify_one();
        }
    }
}

impl ConnectionTable {
    fn insert_pending(&mut self, connection: Arc<OpenConnection>) {
        let since = Instant::now();
        self.pending.entry(connection.source).or_default().insert((since, connection.id));
        self.entries.insert(connection.id, (connection, ConnectionPhase::Pending { since, bytes: 0 }));
    }

    fn insert_admitted(&mut self, connection: Arc<OpenConnection>, pool: PermitKind, tenant: Tenant) {
        self.admitted[pool as usize] += 1;
        *self.admitted_by_tenant.entry(tenant).or_default() += 1;
        connection.admitted.store(true, Relaxed);
        self.entries.insert(connection.id, (connection, ConnectionPhase::Admitted { pool, tenant }));
    }

    fn remove(&mut self, id: u64) -> Option<Arc<OpenConnection>> {
        let (connection, state) = self.entries.remove(&id)?;
        match state {
            ConnectionPhase::Pending { since, bytes } => {
                self.pending_bytes -= bytes;
                let queue = self.pending.entry(connection.source).or_default();
                queue.remove(&(since, id));
                if queue.is_empty() {
                    self.pending.remove(&connection.source);
                }
            }
            ConnectionPhase::Admitted { pool, tenant } => {
                self.admitted[pool as usize] -= 1;
                if pool == PermitKind::Clients {
                    self.full_since = None;
                }
                self.admitted_by_tenant.entry(tenant).and_modify(|count| *count -= 1);
                connection.admitted.store(false, Relaxed);
            }
        }
        Some(connection)
    }

    fn abort(&mut self, id: u64) {
        if let Some(connection) = self.remove(id) {
            connection.abort();
        }
    }

    fn warn(&mut self, message: &str) {
        if self.warned.is_none_or(|warned| warned.elapsed() > WARNING_INTERVAL) {
            self.warned = Some(Instant::now());
            log::warn!("{message}");
        }
    }
}

impl OpenConnection {
    /// Returns `true` if the connection owns a permit.
    pub fn is_admitted(&self) -> bool {
        self.admitted.load(Relaxed)
    }

    /// Records what the connection has authenticated with.
    pub fn set_login(&self, login: Login) {
        *self.login.lock() = login;
    }

    /// Returns the name of the connection's token, if it has one.
    pub fn token_name(&self) -> Option<Arc<str>> {
        self.login.lock().name.clone()
    }

    /// Calls `inspect` with the token that the connection has authenticated with.
    pub fn with_token<T>(&self, inspect: impl FnOnce(&[u8]) -> T) -> T {
        inspect(&self.login.lock().token)
    }

    /// Takes a client permit, unless the connection already has one.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Overloaded`] if no permit is left, or the token holds too many.
    pub fn admit_client(&self, tenant: Tenant) -> Result<()> {
        if self.is_admitted() { Ok(()) } else { self.admit(PermitKind::Clients, tenant) }
    }

    /// Takes a permit for an authenticated RPC connection: a reserved permit if possible, otherwise a client permit.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Overloaded`] if no permit of either kind is left.
    pub fn admit_peer(&self) -> Result<()> {
        self.admit(PermitKind::Peers, Tenant::ADMIN)
    }

    fn admit(&self, preferred: PermitKind, tenant: Tenant) -> Result<()> {
        let mut table = self.admission.table.lock();
        let pool =
            if self.admission.free_permits(&table, preferred) > 0 { preferred } else { PermitKind::Clients };
        let free = self.admission.free_permits(&table, pool);
        let held = table.admitted_by_tenant.get(&tenant).copied().unwrap_or(0);
        if is_within_share(tenant, held, 1, free)
            && let Some(connection) = table.remove(self.id)
        {
            table.insert_admitted(connection, pool, tenant);
            if pool == PermitKind::Clients && free == 1 {
                table.full_since = Some(Instant::now());
            }
            return Ok(());
        }
        let permits = self.admission.client_permits;
        let detail = match free {
            0 => format!("max number of clients reached: all {permits} connections are in use"),
            _ => {
                format!("max number of clients reached: this token holds {held} of {permits} connections")
            }
        };
        table.warn(&detail);
        Err(Error::new(ErrorCode::Overloaded, detail)
            .hint("close idle connections, or raise the node's open file limit"))
    }

    /// Checks that this connection's node accepts new clients.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Overloaded`] if no client permit has been free for [`MAX_TIME_WITHOUT_FREE_PERMIT`].
    pub fn check_client_permits(&self) -> Result<()> {
        let full_since = self.admission.table.lock().full_since;
        if full_since.is_none_or(|since| since.elapsed() < MAX_TIME_WITHOUT_FREE_PERMIT) {
            return Ok(());
        }
        let detail = format!("all {} client connections are in use", self.admission.client_permits);
        Err(Error::new(ErrorCode::Overloaded, detail).hint("use another node, or close idle connections"))
    }

    /// Makes an admitted connection pending again because it is no longer authenticated.
    pub fn demote(&self) {
        if self.is_admitted() {
            let mut table = self.admission.table.lock();
            if let Some(connection) = table.remove(self.id) {
                table.insert_pending(connection);
            }
            // Wake the task so that an idle watch ends immediately.
            self.task.wake();
        }
    }

    /// Charges a pending connection for `more` bytes of buffers.
    pub fn charge(&self, more: usize) {
        if self.is_admitted() {
            return;
        }
        let mut table = self.admission.table.lock();
        if let Some((_, ConnectionPhase::Pending { bytes, .. })) = table.entries.get_mut(&self.id) {
            let more = more.min(MAX_PENDING_CHARGE - *bytes);
            *bytes += more;
            table.pending_bytes += more;
            self.admission.notify_if_over_limit(&table);
        }
    }

    /// Unregisters the connection, releasing its permit or the memory charged to it.
    pub fn release(&self) {
        self.admission.table.lock().remove(self.id);
        self.set_login(Login::default());
    }

    pub fn is_http(&self) -> bool {
        self.is_http.load(Relaxed)
    }

    /// Returns the number of clients that the node admits.
    pub fn client_permits(&self) -> usize {
        self.admission.client_permits
    }

    /// Returns the number of connections that `tenant` has to the node.
    pub fn connections_of(&self, tenant: Tenant) -> usize {
        self.admission.table.lock().admitted_by_tenant.get(&tenant).copied().unwrap_or(0)
    }

    /// Records that the client speaks HTTP.
    pub fn set_http(&self) {
        self.is_http.store(true, Relaxed);
    }

    /// Records whether an HTTP request is in flight.
    pub fn set_busy(&self, busy: bool) {
        self.busy.store(busy, Relaxed);
        self.used.store(true, Relaxed);
    }

    /// Closes the read side if no request is in flight and, unless `force` is set, none arrived since the last
    /// call. Requests that have already arrived are still answered.
    ///
    /// A connection that has sent nothing may belong to the pool of a Redis client, which expects no timeout, so only
    /// `force` closes it. It is pending, and can therefore be evicted.
    pub fn close_if_idle(&self, force: bool) {
        let is_idle = force || (self.is_http.load(Relaxed) && !self.used.swap(false, Relaxed));
        if is_idle && !self.busy.load(Relaxed) {
            self.close_input();
        }
    }

    /// Ends the connection after the requests that have arrived.
    pub fn close_input(&self) {
        self.input_closed.store(true, Relaxed);
        self.task.wake();
    }

    /// Subjects the connection to [`Admission::dismiss_clients`].
    pub fn set_long_lived(&self) {
        self.is_long_lived.store(true, Relaxed);
    }

    /// Returns `true` if reads must report the end of the stream instead of waiting.
    pub fn is_input_closed(&self) -> bool {
        self.input_closed.load(Relaxed)
    }

    /// Closes the connection without sending anything more.
    pub fn abort(&self) {
        self.aborted.store(true, Relaxed);
        self.task.wake();
    }

    /// Completes after [`OpenConnection::abort`]. The task that serves the connection must poll this for as long as the
    /// connection is open.
    pub async fn aborted(&self) {
        poll_fn(|context| {
            self.task.register(context.waker());
            if self.aborted.load(Relaxed) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

/// Treats an IPv6 /64 network as one source, because a single host can use all of its addresses.
fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_http_connection_is_closed_after_a_full_period_without_requests() {
        let connection = Arc::new(Admission::new(10, None)).register(([127, 0, 0, 1], 1).into());
        (0..3).for_each(|_| connection.close_if_idle(false));
        assert!(!connection.is_input_closed(), "the connection has not been used yet");
        connection.set_http();
        for (is_busy, is_closed) in [(false, false), (true, false), (false, true)] {
            connection.busy.store(is_busy, Relaxed);
            connection.close_if_idle(false);
            assert_eq!(connection.is_input_closed(), is_closed);
        }
    }

    #[test]
    fn clients_cannot_use_up_the_peer_permits() {
        let admission = Arc::new(Admission::new(10, None));
        let connect = || admission.register(([127, 0, 0, 1], 1).into());
        let clients: Vec<_> = (0..10).map(|_| connect()).collect();
        clients.iter().for_each(|client| client.admit_client(Tenant::ADMIN).unwrap());
        assert_eq!(connect().admit_client(Tenant::ADMIN).unwrap_err().code(), ErrorCode::Overloaded);

        (0..admission.peer_permits()).for_each(|_| connect().admit_peer().unwrap());
        assert!(connect().admit_peer().is_err());
        clients[0].release();
        connect().admit_peer().expect("a peer may take a free client permit");
    }
}
