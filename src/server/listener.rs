//! The node's ports: accepts connections and hands each one to the protocol that its first bytes indicate.
//!
//! actix provides the acceptor and the network threads. A connection stays on the thread it was assigned to.

use super::admission::{Admission, OpenConnection};
use super::resp::Port;
use super::resp::sentinel::{self, Sentinel};
use super::socket::{Duplex, Socket};
use super::{handshake, http, resp};
use crate::clock::Instant;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::limits::GaugeGuard;
use crate::node::{self, Node, NodeOptions, spawn_thread, wait_until};
use crate::{rpc, system};
use actix_http::error::DispatchError;
use actix_http::{HttpService, KeepAlive};
use actix_service::map_config;
use actix_web::App;
use actix_web::dev::{AppConfig, Server, ServerHandle, Service, ServiceFactory, fn_factory, fn_service};
use actix_web::rt::System;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use rustix::io::{Errno, FdFlags};
use rustix::net::{AddressFamily, RecvFlags, SocketType, sockopt};
use rustix::process::{Resource, getrlimit};
use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::future::poll_fn;
use std::io::{self, Write as _};
use std::net::{self, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, ToSocketAddrs as _};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::thread::{self, JoinHandle};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};

/// Length of the kernel's queue of connections that have not been accepted yet.
const BACKLOG: i32 = 4096;
const MAX_CLIENT_PERMITS: usize = 50_000;
/// Memory per client permit. A connection can hold about half of this in buffers that no budget covers.
const MEMORY_PER_PERMIT: usize = 512 << 10;
/// The number of connections that may be accepted beyond capacity. Each one causes an eviction.
const ACCEPT_HEADROOM: usize = 8;
/// Estimated size of the TLS and protocol buffers of a connection that has started to send.
const BUFFER_OVERHEAD: usize = 32 << 10;

/// Time limit for the TLS handshake, and for the first HTTP request head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// An idle HTTP connection is closed after at least this long, and at most twice this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long a client may take to close its side after the final response.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a connection may take to authenticate. This exceeds `HEAD_TIMEOUT`, so that a client that is slow to
/// send its HTTP request head receives a 408 response before it is disconnected.
const AUTH_TIMEOUT: Duration = HEAD_TIMEOUT.saturating_add(DISCONNECT_TIMEOUT);
/// How long an idle connection is kept at shutdown, so that a request that is already in transit is answered.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(100);
/// How long to wait for actix to carry out a command.
const COMMAND_TIMEOUT: Duration = Duration::from_millis(100);
/// Time for a paused acceptor to pass on the connections that it has already accepted.
const ACCEPTOR_DELAY: Duration = Duration::from_millis(10);

/// The kernel drops a connection whose output stays unacknowledged for this long (`TCP_USER_TIMEOUT`). This also
/// applies when a client stops reading. A [download](super::socket::ReadAhead::expect_slow_reader) gets longer.
const USER_TIMEOUT_MS: u32 = 30_000;
/// TCP keepalive probes start after a connection has been idle for this long. An unresponsive peer is dropped once
/// it has been silent for [`USER_TIMEOUT_MS`], which overrides the probe count (see tcp(7)).
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
// Otherwise one lost keepalive probe would drop an idle connection.
const _: () = assert!(USER_TIMEOUT_MS as u128 > KEEPALIVE_IDLE.as_millis() + KEEPALIVE_INTERVAL.as_millis());
/// The first byte that a TLS client sends (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;

/// Binds the node's ports and serves them on background threads.
///
/// # Errors
///
/// [`ErrorCode::Io`] if a port cannot be bound or a thread cannot be started.
pub fn listen(node: &Arc<Node>) -> Result<Box<dyn node::Listener>> {
    let options = node.options();
    let NodeOptions { host, port, .. } = options;
    let failed_on = |port: u16, option: &'static str| {
        move |error: io::Error| {
            Error::new(ErrorCode::Io, format!("cannot listen on port {port} of {host}"))
                .cause(error)
                .hint(format!("choose another {option} or --host, or stop the process that is using it"))
        }
    };
    // One CPU is left for the replica thread and LevelDB. A network thread that competes with them is often
    // preempted, which delays all of its connections.
    let default_threads = || system::cpu_count() - 1;
    let threads = options.threads.unwrap_or_else(default_threads).max(1);

    // Create what all network threads share.
    let permits = client_permits(getrlimit(Resource::Nofile).current, system::memory_limit());
    let admission =
        Arc::new(Admission::new(permits, node.options().tokens.is_some().then_some(AUTH_TIMEOUT)));
    let handler = Arc::new(http::Handler::new(Arc::clone(node), resp::run_command));
    // Sentinel connections are never admitted, so the oldest ones make room for new ones.
    let sentinel_admission = Arc::new(Admission::new(permits / 10, None));

    // Each network thread calls the factory to get a service of its own.
    let mut server = Server::build()
        .workers(threads)
        .max_concurrent_connections((admission.capacity() + ACCEPT_HEADROOM).div_ceil(threads))
        .disable_signals();
    let mut sockets = Vec::new();
    for (port, option) in [
        (Port::Main, "port"),
        (Port::SentinelData, "--sentinel-data-port"),
        (Port::Cluster, "--cluster-port"),
    ] {
        let Some(number) = port.number(options) else { continue };
        let failed = failed_on(number, option);
        for socket in bind(host, number).map_err(failed)? {
            let node = Arc::clone(node);
            let admission = Arc::clone(&admission);
            let handler = Arc::clone(&handler);
            let factory =
                move || service(Arc::clone(&node), Arc::clone(&admission), Arc::clone(&handler), port);
            server =
                server.listen("catstore", socket.try_clone().map_err(failed)?, factory).map_err(failed)?;
            sockets.push(socket);
        }
    }
    let address =
        sockets.first().map(TcpListener::local_addr).transpose().map_err(failed_on(*port, "port"))?;

    // Sentinel clients need no token, so they have a thread of their own.
    let mut sentinel_server = None;
    if let Some(options) = &options.sentinel {
        let sentinel = Sentinel::start(node, options)?;
        let failed = failed_on(options.port, "--sentinel-port");
        let capacity = sentinel_admission.capacity() + ACCEPT_HEADROOM;
        let mut server = Server::build().workers(1).max_concurrent_connections(capacity).disable_signals();
        for socket in bind(host, options.port).map_err(failed)? {
            let shared = (Arc::clone(node), Arc::clone(&sentinel_admission), Arc::clone(&sentinel));
            let factory = move || {
                let shared = shared.clone();
                fn_service(move |tcp| serve_sentinel(shared.clone(), tcp))
            };
            server = server.listen("sentinel", socket, factory).map_err(failed)?;
        }
        sentinel_server = Some(server.run());
    }

    // One more thread drives both servers and enforces the limits on connections.
    let server = server.run();
    let handles = sentinel_server.iter().chain([&server]).map(Server::handle).collect();
    let thread = spawn_thread("http", {
        let node = Arc::clone(node);
        let admission = Arc::clone(&admission);
        let sentinel_admission = Arc::clone(&sentinel_admission);
        move || {
            let system = System::new();
            system.runtime().spawn(admission.enforce());
            system.runtime().spawn(sentinel_admission.enforce());
            if let Some(server) = sentinel_server {
                system.runtime().spawn(server);
            }
            if let Err(error) = system.block_on(server) {
                log::error!("HTTP server error: {error}");
            }
            node.listener_stopped();
        }
    })?;
    let node = Arc::clone(node);
    let port = address.map_or(*port, |address| address.port());
    Ok(Box::new(Listener {
        node,
        port,
        handles,
        thread,
        sockets,
        admission,
        sentinel_admission,
        rejected: Vec::new(),
    }))
}

/// Binds every address that `host` resolves to, and that this machine has. `::` stands for those of IPv4 too.
fn bind(host: &str, mut port: u16) -> io::Result<Vec<TcpListener>> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let mut addresses = BTreeSet::from_iter((host, port).to_socket_addrs()?.map(|address| address.ip()));
    // One socket for both would fail without IPv6, and would show IPv4 clients with addresses of IPv6.
    if addresses.contains(&Ipv6Addr::UNSPECIFIED.into()) {
        addresses.insert(Ipv4Addr::UNSPECIFIED.into());
    }
    let mut sockets = Vec::new();
    let mut last_error = Errno::ADDRNOTAVAIL;
    for address in addresses {
        match bind_address(SocketAddr::new(address, port)) {
            Ok(socket) => {
                port = socket.local_addr()?.port();
                sockets.push(socket);
            }
            Err(error @ (Errno::AFNOSUPPORT | Errno::ADDRNOTAVAIL)) => last_error = error,
            Err(error) => return Err(error.into()),
        }
    }
    if sockets.is_empty() { Err(last_error.into()) } else { Ok(sockets) }
}

fn bind_address(address: SocketAddr) -> rustix::io::Result<TcpListener> {
    let family = if address.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
    let socket = rustix::net::socket(family, SocketType::STREAM, None)?;
    rustix::io::fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    rustix::io::ioctl_fionbio(&socket, true)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

/// Computes the number of client permits from the limits on open files and memory. Client permits may use a third of
/// the file descriptors, and reserved permits another 27%. The rest are left for the store and for outgoing
/// connections.
fn client_permits(open_files: Option<u64>, memory: usize) -> usize {
    let by_files = open_files.and_then(|files| usize::try_from(files / 3).ok()).unwrap_or(usize::MAX);
    by_files.min(memory / MEMORY_PER_PERMIT).min(MAX_CLIENT_PERMITS)
}

struct Listener {
    node: Arc<Node>,
    port: u16,
    handles: Vec<ServerHandle>,
    thread: JoinHandle<()>,
    /// Duplicates of the sockets that actix accepts from.
    sockets: Vec<TcpListener>,
    admission: Arc<Admission>,
    sentinel_admission: Arc<Admission>,
    /// Connections that were rejected at shutdown. Closing them with unread input could discard the response.
    rejected: Vec<net::TcpStream>,
}

impl node::Listener for Listener {
    fn port(&self) -> u16 {
        self.port
    }

    fn tokens_changed(&self) {
        self.admission.demote_revoked(|token| self.node.authenticate(token).is_some());
    }

    fn dismiss_clients(&self) {
        self.admission.dismiss_clients();
        self.sentinel_admission.dismiss_clients();
    }

    /// Closing a listening socket resets the connections in its backlog, and their clients could not tell whether a
    /// request was executed. They are therefore accepted, and HTTP clients are told that it was not.
    fn stop_accepting(&mut self) {
        let mut paused = pin!(join_all(self.handles.iter().map(ServerHandle::pause)));
        wait_until(Instant::now() + COMMAND_TIMEOUT, || paused.as_mut().now_or_never().is_some());
        thread::sleep(ACCEPTOR_DELAY);
        // Respond only after every socket is shut down, because a client may reconnect immediately.
        for socket in &self.sockets {
            self.rejected.extend(std::iter::from_fn(|| socket.accept().ok()).map(|(stream, _)| stream));
            if let Err(error) = rustix::net::shutdown(socket, rustix::net::Shutdown::Read) {
                log::debug!("cannot stop listening on a socket: {error}");
            }
        }
        let error = Error::new(ErrorCode::Closed, "this node is stopping").outcome(ErrorOutcome::NotExecuted);
        let response = http::raw_response(&error.hint("use another node"));
        if !self.rejected.is_empty() {
            // The first bytes tell the protocol.
            thread::sleep(ACCEPTOR_DELAY);
        }
        for stream in &mut self.rejected {
            let mut first = [0; 16];
            let peeked = rustix::net::recv(&*stream, &mut first, RecvFlags::PEEK | RecvFlags::DONTWAIT);
            // Redis also just closes its connections.
            let response = match detect(&first[..peeked.map_or(0, |(length, _)| length)]) {
                Protocol::Http => response.as_str(),
                Protocol::Resp | Protocol::Rpc => "",
            };
            // The send buffer is empty, so this does not block. It fails only if the client is gone.
            let _ = stream.write_all(response.as_bytes()).and_then(|()| stream.shutdown(Shutdown::Write));
        }
    }

    fn stop(self: Box<Self>) {
        // The call sends the command; the future only waits for it.
        for handle in &self.handles {
            drop(handle.stop(false));
        }
        wait_until(Instant::now() + COMMAND_TIMEOUT, || self.thread.is_finished());
    }
}

/// A thread's HTTP connections, and those whose protocol is not known yet. One task checks all of them periodically
/// and at shutdown, which is cheaper than actix's per-request timer.
type IdleTracked = RefCell<HashMap<u64, Arc<OpenConnection>>>;

/// The state of one network thread for one listening socket.
struct NetworkThread<H> {
    node: Arc<Node>,
    admission: Arc<Admission>,
    http: H,
    port: Port,
    idle_tracked: Rc<IdleTracked>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Http,
    Resp,
    Rpc,
}

/// Creates the service that handles the accepted sockets of one thread.
fn service(
    node: Arc<Node>,
    admission: Arc<Admission>,
    handler: Arc<http::Handler>,
    port: Port,
) -> impl ServiceFactory<TcpStream, Config = (), Response = (), Error = (), InitError = ()> {
    fn_factory(move || {
        let node = Arc::clone(&node);
        let admission = Arc::clone(&admission);
        // The `Rc` spares each request an atomic operation on a shared cache line.
        let handler = Rc::new(Arc::clone(&handler));
        async move {
            let app = App::new().default_service(fn_service(move |request| {
                let handler = Rc::clone(&handler);
                async move { handler.serve(request).await }
            }));
            let http = HttpService::build()
                .keep_alive(KeepAlive::Os)
                .client_request_timeout(HEAD_TIMEOUT)
                .client_disconnect_timeout(DISCONNECT_TIMEOUT)
                .on_connect_ext(http::on_connect)
                .h1(map_config(app, |()| AppConfig::default()));
            let http = http.new_service(()).await?;
            let idle_tracked = Rc::default();
            spawn_local(keep_blocking_pool_alive());
            spawn_local(close_idle_connections(Arc::clone(&node), Rc::clone(&idle_tracked)));
            let thread = Rc::new(NetworkThread { node, admission, http, port, idle_tracked });
            Ok(fn_service(move |tcp| Rc::clone(&thread).accept(tcp)))
        }
    })
}

/// Unregisters a connection when its task ends, even if the task panics.
struct Registration<'a> {
    connection: &'a OpenConnection,
    idle_tracked: &'a IdleTracked,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.idle_tracked.borrow_mut().remove(&self.connection.id);
        self.connection.release();
    }
}

impl<H> NetworkThread<H>
where
    H: Service<(Socket, Option<SocketAddr>), Response = (), Error = DispatchError>,
{
    /// Serves a connection until it ends or is evicted.
    async fn accept(self: Rc<Self>, tcp: TcpStream) -> Result<(), ()> {
        // This fails only if the client has already reset the connection.
        let connection = self.admission.register(tcp.peer_addr().map_err(drop)?);
        self.idle_tracked.borrow_mut().insert(connection.id, Arc::clone(&connection));
        let _registration = Registration { connection: &connection, idle_tracked: &self.idle_tracked };
        tokio::select! {
            biased;
            () = connection.aborted() => {}
            served = self.serve(&connection, tcp) => {
                if let Err(error) = served {
                    log::debug!("connection closed: {error}");
                }
            }
        }
        Ok(())
    }

    async fn serve(&self, connection: &Arc<OpenConnection>, tcp: TcpStream) -> Result<(), DispatchError> {
        let counted = GaugeGuard::new(&self.node.metrics.connections);
        if let Err(error) = configure(&tcp) {
            log::debug!("cannot set the TCP options of a connection: {error}");
        }
        // No waker needs to be registered, because closing the input wakes this task.
        let input_closed =
            poll_fn(|_| if connection.is_input_closed() { Poll::Ready(()) } else { Poll::Pending });
        let (stream, protocol) = tokio::select! {
            biased;
            opened = Box::pin(negotiate(&self.node, connection, tcp)) => opened?,
            () = input_closed => return Ok(()),
        };
        // Opening another port in a firewall must not expose the HTTP API or the protocol of the nodes.
        let protocol = if self.port == Port::Main { protocol } else { Protocol::Resp };
        let socket = Socket::new(stream, Arc::clone(connection));
        match protocol {
            Protocol::Http => connection.set_http(),
            Protocol::Resp | Protocol::Rpc => _ = self.idle_tracked.borrow_mut().remove(&connection.id),
        }
        match protocol {
            Protocol::Http => self.http.call((socket.with_backpressure(), Some(connection.address))).await?,
            Protocol::Resp => {
                connection.set_long_lived();
                Box::pin(resp::serve(Arc::clone(&self.node), socket, self.port)).await
            }
            Protocol::Rpc => {
                // Shutdown waits for the client connections in this gauge. Peer connections are excluded, because
                // the node drains them separately.
                drop(counted);
                let admit = |_: &rpc::Peer| connection.admit_peer();
                Box::pin(self.node.serve_rpc(socket, Socket::reregister, Some(connection.address), admit))
                    .await;
            }
        }
        Ok(())
    }
}

/// Serves a connection to the Sentinel port until it ends or is evicted.
async fn serve_sentinel(
    (node, admission, sentinel): (Arc<Node>, Arc<Admission>, Arc<Sentinel>),
    tcp: TcpStream,
) -> Result<(), ()> {
    let connection = admission.register(tcp.peer_addr().map_err(drop)?);
    let _registration = Registration { connection: &connection, idle_tracked: &IdleTracked::default() };
    let serve = async {
        configure(&tcp)?;
        connection.set_long_lived();
        match negotiate(&node, &connection, tcp).await? {
            (stream, Protocol::Resp) => {
                sentinel::serve(&sentinel, Socket::new(stream, Arc::clone(&connection))).await
            }
            (_, Protocol::Http | Protocol::Rpc) => Ok(()),
        }
    };
    tokio::select! {
        () = connection.aborted() => Ok(()),
        served = serve => served.map_err(|error| log::debug!("Sentinel connection closed: {error}")),
    }
}

/// Disables Nagle's algorithm and makes the kernel detect peers that vanish, with or without data in flight.
fn configure(tcp: &TcpStream) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    sockopt::set_tcp_keepidle(tcp, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(tcp, KEEPALIVE_INTERVAL)?;
    sockopt::set_socket_keepalive(tcp, true)?;
    crate::system::set_user_timeout(tcp, USER_TIMEOUT_MS)
}

/// Completes the TLS handshake, if any, and detects the protocol without consuming its first bytes. A node either
/// requires TLS or does not offer it; a mismatch is reported to the client.
async fn negotiate(
    node: &Node,
    connection: &OpenConnection,
    mut tcp: TcpStream,
) -> io::Result<(Pin<Box<dyn Duplex>>, Protocol)> {
    let mut first = [0; 32];
    let count = tcp.peek(&mut first).await?;
    connection.charge(BUFFER_OVERHEAD);
    let protocol = detect(&first[..count]);
    let reason = match (&node.options().tls, first[0] == TLS_HANDSHAKE) {
        (None, false) => return Ok((Box::pin(tcp), protocol)),
        (Some(tls), true) => {
            let mut stream = timeout(HEAD_TIMEOUT, handshake::accept(tls, tcp, connection.source)).await??;
            let protocol = detect(stream.fill_buf().await?);
            return Ok((Box::pin(stream), protocol));
        }
        (Some(_), false) => "this node requires TLS; use --ca FILE, https:// or redis-cli --tls",
        (None, true) => "TLS is not enabled on this node",
    };
    let response = match protocol {
        Protocol::Http => http::raw_response(&Error::new(ErrorCode::Forbidden, reason)),
        Protocol::Resp | Protocol::Rpc => format!("-ERR {reason}\r\n"),
    };
    tcp.write_all(response.as_bytes()).await.and(tcp.shutdown().await)?;
    // Closing with unread input would reset the connection, which can discard the response.
    timeout(DISCONNECT_TIMEOUT, tokio::io::copy(&mut tcp, &mut tokio::io::sink())).await??;
    Err(io::Error::other(reason))
}

/// Identifies a protocol by the first bytes of a connection. Redis accepts arbitrary inline commands, so it is the
/// fallback for anything that cannot be the start of an HTTP request line.
fn detect(first: &[u8]) -> Protocol {
    if rpc::is_rpc(first) {
        return Protocol::Rpc;
    }
    let first = first.trim_ascii_start();
    let method_len = first.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
    let rest = &first[method_len..];
    let fits = |target: &&[u8]| rest.starts_with(target) || target.starts_with(rest);
    let is_http =
        first.is_empty() || method_len > 0 && [&b" /"[..], b" http://", b" * HTTP/"].iter().any(fits);
    if is_http { Protocol::Http } else { Protocol::Resp }
}

/// Closes HTTP connections that have been idle for [`IDLE_TIMEOUT`]. At shutdown, closes every connection that has no
/// request in flight. Only the read side is closed, so requests that have already arrived are still answered.
async fn close_idle_connections(node: Arc<Node>, connections: Rc<IdleTracked>) {
    let mut stopping = node.stopping();
    loop {
        let is_stopping = timeout(IDLE_TIMEOUT, stopping.wait_for(|stopping| *stopping)).await.is_ok();
        if is_stopping {
            sleep(SHUTDOWN_GRACE).await;
        }
        for connection in connections.borrow().values() {
            connection.close_if_idle(is_stopping);
        }
    }
}

/// Keeps one thread of this runtime's blocking pool alive. Tokio stops blocking threads that have been idle for ten
/// seconds, and panics if the pool is empty and the system cannot create a thread.
async fn keep_blocking_pool_alive() {
    loop {
        let _ = spawn_blocking(|| ()).await;
        sleep(Duration::from_secs(5)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_permits_leave_files_and_memory_for_the_store() {
        let permits =
            [Some(1024), Some(65_536), Some(1 << 20), None].map(|files| client_permits(files, 1 << 40));
        assert_eq!(permits, [341, 21_845, MAX_CLIENT_PERMITS, MAX_CLIENT_PERMITS]);
        assert_eq!(client_permits(None, 256 << 20), 512);
    }

    #[test]
    fn protocol_is_detected_from_a_partial_request() {
        for first in ["", "G", "GET ", "\r\nGET /kv", "GET ht", "OPTIONS * HTTP/1.1"] {
            assert_eq!(detect(first.as_bytes()), Protocol::Http, "{first}");
        }
        for first in ["*1\r\n", "PING\r\n", "GET key", "get /", "KEYS *\r\n"] {
            assert_eq!(detect(first.as_bytes()), Protocol::Resp, "{first}");
        }
    }
}
