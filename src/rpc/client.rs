//! The RPC client, which makes calls and manages the connection pools.

use super::connect::connect;
use super::connection::{Completion, Connection, Observer};
use super::endpoint::{CallError, Channel, Endpoint};
use super::handshake::{ALPN_PROTOCOL, Hello, TokenKey};
use crate::clock::Instant;
use crate::encoding::codec;
use crate::error::{Error, ErrorCode, Result};
use crate::tls::CaBundle;
use bytes::Bytes;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

/// Maximum time between connection attempts on a Raft channel.
const MAX_RAFT_BACKOFF: Duration = Duration::from_millis(160);
/// Maximum time between connection attempts on other channels. It is short because a caller is waiting to try
/// another node.
const MAX_CALL_BACKOFF: Duration = Duration::from_millis(10);
/// A retired connection stays in the pool for this long after it was opened, to preserve its backoff.
const RETENTION: Duration = Duration::from_secs(10);

static NEXT_CLIENT_ID: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The [`Channel::Forward`] and [`Channel::Wait`] connections whose tasks run on this thread.
    static LOCAL_POOL: RefCell<Pool> = RefCell::default();
}

/// A node's handle for calling other nodes. Clones share their connections.
///
/// Connections are opened on demand. [`Channel::Forward`] and [`Channel::Wait`] connections belong to the calling
/// thread, so that a forwarded request stays on one thread. Raft messages have a background thread that nothing else
/// uses, and the other channels share a second one. Both exit when the last clone is dropped.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    /// Handles with the same ID share their connections.
    id: u64,
    sends_cluster: bool,
}

struct Shared {
    tls: Option<TlsConnector>,
    token: Box<dyn Fn() -> Option<String> + Send + Sync>,
    identity: Mutex<Identity>,
    /// Incremented when `identity` changes.
    generation: AtomicU64,
    pool: Mutex<Pool>,
    background: Background,
    raft: Background,
}

/// A thread that runs tasks until this is dropped.
struct Background {
    handle: Handle,
    _stop: oneshot::Sender<()>,
}

impl Background {
    fn start(name: &str) -> Result<Background> {
        let failed =
            |error| Error::new(ErrorCode::Io, format!("cannot start the {name} thread")).cause(error);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::Builder::new().name(name.to_owned());
        thread.spawn(move || runtime.block_on(stopped)).map_err(failed)?;
        Ok(Background { handle, _stop: stop })
    }
}

#[derive(Clone, Default, PartialEq)]
struct Identity {
    cluster: Option<String>,
    address: Option<String>,
}

/// Connections by peer address.
type Pool = foldhash::HashMap<String, Vec<PoolEntry>>;

/// Distinguishes the connections to one address.
#[derive(Clone, Copy, PartialEq)]
struct PoolKey {
    client: u64,
    channel: Channel,
    sends_cluster: bool,
}

struct PoolEntry {
    key: PoolKey,
    connection: Arc<Connection>,
    generation: u64,
    /// When the connection attempt started, or will start.
    started: Instant,
    /// Minimum time between the start of this attempt and the next one, if this one fails.
    backoff: Duration,
}

/// Where the task of a connection runs.
#[derive(Clone, Copy)]
enum Placement {
    CallingThread,
    Background,
}

impl Client {
    /// Creates a client that uses TLS if `ca_bundle` is given. `token` is called for each new connection.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Io`] if a background thread cannot be started.
    pub fn new(
        ca_bundle: Option<&Arc<CaBundle>>,
        token: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> Result<Client> {
        let shared = Shared {
            tls: ca_bundle.map(tls_connector),
            token: Box::new(token),
            identity: Mutex::default(),
            generation: AtomicU64::new(0),
            pool: Mutex::default(),
            background: Background::start("rpc")?,
            raft: Background::start("rpc-raft")?,
        };
        let id = NEXT_CLIENT_ID.fetch_add(1, Ordering::Relaxed);
        Ok(Client { shared: Arc::new(shared), id, sends_cluster: true })
    }

    /// Returns a handle that does not send the cluster ID, and so can reach a node of any cluster.
    pub fn without_cluster(&self) -> Client {
        Client { sends_cluster: false, ..self.clone() }
    }

    /// Returns a handle with the same threads and identity, but with connections of its own.
    pub fn with_own_connections(&self) -> Client {
        Client { id: NEXT_CLIENT_ID.fetch_add(1, Ordering::Relaxed), ..self.clone() }
    }

    /// Runs `task` on the thread of the channels that are shared, other than those of Raft.
    pub fn spawn(&self, task: impl Future<Output: Send> + Send + 'static) {
        self.shared.background.handle.spawn(task);
    }

    /// Runs `task` on the thread that sends Raft messages.
    pub fn spawn_with_raft<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.shared.raft.handle.spawn(task)
    }

    /// Sets this node's cluster ID. All subsequent requests carry it, and are rejected by nodes of other clusters.
    pub fn set_cluster(&self, cluster: &str) {
        self.update_identity(|identity| identity.cluster = Some(cluster.to_owned()));
    }

    /// Sets the address that peers see as the sender of all later requests.
    pub fn set_address(&self, address: &str) {
        self.update_identity(|identity| identity.address = Some(address.to_owned()));
    }

    fn update_identity(&self, update: impl FnOnce(&mut Identity)) {
        let mut identity = self.shared.identity.lock();
        let previous = identity.clone();
        update(&mut identity);
        if *identity != previous {
            self.shared.generation.fetch_add(1, Ordering::Release);
        }
    }

    /// Calls `E` on the node at `address`. Dropping the future cancels the call.
    ///
    /// A [`Channel::Forward`] or [`Channel::Wait`] call must be made on a Tokio runtime that has I/O enabled and
    /// keeps running.
    ///
    /// # Errors
    ///
    /// See [`CallError`]. A call that reaches `deadline` fails with [`ErrorCode::Unreachable`].
    pub async fn call<E: Endpoint>(
        &self,
        address: &str,
        request: &E::Request,
        deadline: Instant,
    ) -> Result<E::Response, CallError> {
        self.call_while_alive::<E>(address, request, deadline, Duration::MAX).await
    }

    /// Like [`Client::call`], but also fails once the node has sent nothing for `max_silence`. A node that is
    /// merely slow sends keepalives, and is waited for until `deadline`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Client::call`].
    pub async fn call_while_alive<E: Endpoint>(
        &self,
        address: &str,
        request: &E::Request,
        deadline: Instant,
        max_silence: Duration,
    ) -> Result<E::Response, CallError> {
        let placement =
            if E::CHANNEL.is_forwarding() { Placement::CallingThread } else { Placement::Background };
        self.call_on::<E>(placement, address, request, deadline, max_silence).await
    }

    /// Like [`Client::call_while_alive`], but blocks the calling thread. Does not require a Tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Client::call`].
    pub fn call_blocking<E: Endpoint>(
        &self,
        address: &str,
        request: &E::Request,
        deadline: Instant,
        max_silence: Duration,
    ) -> Result<E::Response, CallError> {
        block_on(self.call_on::<E>(Placement::Background, address, request, deadline, max_silence))
    }

    /// Sends `request` as a notification, without waiting for a reply. Notifications on one connection arrive in
    /// order, but may be lost. Losses are reported to `observer`.
    pub fn notify<E: Endpoint>(&self, address: &str, request: &E::Request, observer: Option<&Observer>) {
        let queued = encode::<E>(request).and_then(|body| {
            self.connection(Placement::Background, address, E::CHANNEL).notify(E::METHOD, body, observer)
        });
        if let (Err(error), Some(observer)) = (queued, observer) {
            observer(Err(&error));
        }
    }

    /// Starts to connect to `address`, unless `channel` has a connection to it.
    pub fn keep_connected(&self, address: &str, channel: Channel) {
        self.connection(Placement::Background, address, channel);
    }

    async fn call_on<E: Endpoint>(
        &self,
        placement: Placement,
        address: &str,
        request: &E::Request,
        deadline: Instant,
        max_silence: Duration,
    ) -> Result<E::Response, CallError> {
        if deadline <= Instant::now() {
            let detail = "the deadline passed before the request could be sent";
            return Err(CallError::NotSent(Error::new(ErrorCode::DeadlineExceeded, detail)));
        }
        let mut reconnected = false;
        let reply = loop {
            let body = encode::<E>(request).map_err(CallError::NotSent)?;
            let connection = self.connection(placement, address, E::CHANNEL);
            let completion = match connection.call(E::METHOD, body, deadline, max_silence) {
                Ok(pending) => pending.await,
                Err(completion) => completion,
            };
            match completion {
                Completion::Done(result) => break result?,
                Completion::Reconnect(error) if reconnected => return Err(CallError::NotSent(error)),
                Completion::Reconnect(_) => reconnected = true,
            }
        };
        codec::decode(&reply).map_err(|error| {
            let detail = format!("cannot decode the {:?} reply from {address}", E::METHOD);
            CallError::NoReply(Error::new(ErrorCode::Internal, detail).cause(error))
        })
    }

    /// Returns the current connection to `address`, opening one if necessary.
    fn connection(&self, placement: Placement, address: &str, channel: Channel) -> Arc<Connection> {
        let key = PoolKey { client: self.id, channel, sends_cluster: self.sends_cluster };
        let generation = self.shared.generation.load(Ordering::Acquire);
        let find_or_open = |pool: &mut Pool| {
            let entry = pool.get(address).and_then(|entries| entries.iter().find(|entry| entry.key == key));
            if let Some(entry) =
                entry.filter(|entry| entry.generation >= generation && !entry.connection.is_retired())
            {
                return Arc::clone(&entry.connection);
            }
            // A connection with an outdated identity finishes its calls and closes when it becomes idle.
            let entry = self.open(placement, address, key, generation, entry);
            let connection = Arc::clone(&entry.connection);
            insert(pool, address, entry);
            connection
        };
        match placement {
            Placement::CallingThread => LOCAL_POOL.with_borrow_mut(find_or_open),
            Placement::Background => find_or_open(&mut self.shared.pool.lock()),
        }
    }

    fn open(
        &self,
        placement: Placement,
        address: &str,
        key: PoolKey,
        generation: u64,
        previous: Option<&PoolEntry>,
    ) -> PoolEntry {
        let now = Instant::now();
        let max_backoff = if key.channel.is_raft() { MAX_RAFT_BACKOFF } else { MAX_CALL_BACKOFF };
        let (started, backoff) = match previous.filter(|entry| !entry.connection.was_established()) {
            Some(failed) => (now.max(failed.started + failed.backoff), max_backoff.min(2 * failed.backoff)),
            None => (now, max_backoff / 8),
        };
        let Identity { cluster, address: own_address } = self.shared.identity.lock().clone();
        let hello = Hello {
            channel: key.channel,
            cluster: if key.sends_cluster { cluster } else { None },
            address: own_address,
            recipient: address.to_owned(),
            nonce: Default::default(),
        };
        let token_key = (self.shared.token)().as_deref().map(TokenKey::new);
        let connection = Connection::new(address, key.channel);
        let address = address.to_owned();
        let tls = self.shared.tls.clone();
        let waiting = Arc::clone(&connection);
        let on_delay = move |error: &Error| waiting.fail_queued(error);
        let connecting = async move { connect(&address, tls.as_ref(), hello, token_key, on_delay).await };
        let task = Arc::clone(&connection).run(started - now, connecting);
        match placement {
            Placement::CallingThread => tokio::spawn(task),
            Placement::Background if key.channel.is_raft() => self.shared.raft.handle.spawn(task),
            Placement::Background => self.shared.background.handle.spawn(task),
        };
        PoolEntry { key, connection, generation, started, backoff }
    }
}

fn tls_connector(authorities: &Arc<CaBundle>) -> TlsConnector {
    let mut config = Arc::unwrap_or_clone(authorities.client_config());
    config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
    Arc::new(config).into()
}

/// Adds `entry` in place of its predecessor, and removes peers that are no longer in use.
fn insert(pool: &mut Pool, address: &str, entry: PoolEntry) {
    pool.retain(|_, entries| {
        entries.retain(|entry| !entry.connection.is_retired() || entry.started.elapsed() < RETENTION);
        !entries.is_empty()
    });
    let entries = pool.entry(address.to_owned()).or_default();
    entries.retain(|other| other.key != entry.key);
    entries.push(entry);
}

fn encode<E: Endpoint>(request: &E::Request) -> Result<Bytes> {
    let body = codec::encode(request).map_err(|error| {
        Error::new(ErrorCode::Internal, format!("cannot encode a {:?} request", E::METHOD)).cause(error)
    })?;
    let limit = E::CHANNEL.max_request_bytes();
    if body.len() > limit {
        let detail = format!("the request exceeds the limit of {limit} bytes for messages between nodes");
        return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("split it into smaller requests"));
    }
    Ok(body.into())
}

/// Runs a future that needs no runtime. Unlike Tokio's `block_on`, this works on any thread.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut future = pin!(tokio::task::unconstrained(future));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::park(),
        }
    }
}
