//! The front of a node: from an accepted socket to requests for the handler.
//!
//! actix parses and frames HTTP, and gives a first head its time. The front tells HTTP from the Redis protocol by the first
//! bytes, and ends connections that ask for nothing. That costs a request two cells and no timer: one task per thread
//! looks after all its connections now and then.

use super::admission::{Admission, Connection};
use super::handler::Handler;
use super::metrics::UnderWay;
use super::node::Node;
use super::socket::{Duplex, Socket};
use super::{error, redis};
use crate::error::{Error, ErrorCode};
use actix_http::error::DispatchError;
use actix_http::{HttpService, KeepAlive};
use actix_service::map_config;
use actix_web::App;
use actix_web::dev::{AppConfig, Service, ServiceFactory, fn_factory, fn_service};
use actix_web::rt::net::TcpStream;
use actix_web::rt::task::spawn_blocking;
use rustix::net::sockopt;
use std::cell::RefCell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

/// How long a client may take to hang up once it was told to.
const LAST_WORD: Duration = Duration::from_secs(2);
/// How long a connection between two requests is kept when the node stops: what was sent meanwhile is answered.
const GRACE: Duration = Duration::from_millis(100);
/// A client that takes nothing of its answer for so many milliseconds is cut off by the system (TCP_USER_TIMEOUT counts
/// bytes that are not acknowledged, also while the client's window is closed).
const UNREAD_MS: u32 = 30_000;
/// TCP keepalive probes start after this much silence. A peer that answers none is dropped once it has been
/// silent for [`UNREAD_MS`], which takes the place of the probe count (tcp(7)).
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Estimated size of the TLS and protocol buffers of a connection that has started to send.
const BUFFER_OVERHEAD: usize = 32 << 10;
/// A forwarder's idle connection is closed after this many check intervals, in 20 to 25 s. Its pool stops reusing it
/// after 15 s, but does not close it.
const FORWARDER_IDLE_CHECKS: u32 = 4;
const FORWARDER_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The first byte of a TLS client (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;

/// How long a client may take.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// For the first head of a connection.
    pub head: Duration,
    /// Without a request, before the connection is closed; up to twice as long may pass.
    pub idle: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { head: Duration::from_secs(10), idle: Duration::from_secs(75) }
    }
}

impl Limits {
    /// How long a connection may take to authenticate. A slow HTTP head gets its 408 first.
    pub fn auth_timeout(self) -> Duration {
        self.head + LAST_WORD
    }
}

/// The connections of this thread that are closed when idle: all that do not speak the Redis protocol.
type Connections = RefCell<HashMap<u64, Arc<Connection>>>;

/// Serves accepted sockets: one such service per thread.
pub fn service(
    node: Arc<Node>,
    admission: Arc<Admission>,
    limits: Limits,
) -> impl ServiceFactory<TcpStream, Config = (), Response = (), Error = (), InitError = ()> {
    fn_factory(move || {
        let (node, admission) = (Arc::clone(&node), Arc::clone(&admission));
        async move {
            let handler = Rc::new(Handler::new(Arc::clone(&node)));
            let own = Rc::clone(&handler);
            let app = App::new().default_service(fn_service(move |request| Rc::clone(&own).serve(request)));
            let connections = Rc::new(Connections::default());
            // actix would set a timer for each request to end idle connections.
            let http = HttpService::build()
                .keep_alive(KeepAlive::Os)
                .client_request_timeout(limits.head)
                .client_disconnect_timeout(LAST_WORD)
                .on_connect_ext(|socket: &Socket, data| {
                    data.insert(Arc::clone(&socket.connection));
                })
                .h1(map_config(app, |()| AppConfig::default()));
            let http = Rc::new(http.new_service(()).await?);
            actix_web::rt::spawn(keep_a_thread());
            actix_web::rt::spawn(close_idle_forwarders(Rc::clone(&connections)));
            actix_web::rt::spawn(end_idle(node, Rc::clone(&connections), limits.idle));
            Ok(fn_service(move |socket: TcpStream| {
                let (http, handler, connections, admission) =
                    (Rc::clone(&http), Rc::clone(&handler), Rc::clone(&connections), Arc::clone(&admission));
                async move {
                    let _open = UnderWay::begin(&handler.node.metrics.connections);
                    // This fails only if the client has already reset the connection.
                    let peer = socket.peer_addr().map_err(drop)?;
                    let connection = admission.register(peer);
                    connections.borrow_mut().insert(connection.id, Arc::clone(&connection));
                    let _registered = Registration { connection: &connection, connections: &connections };
                    tokio::select! {
                        biased;
                        () = connection.aborted() => {}
                        served = converse(&*http, &handler, &connections, &connection, socket, limits) => {
                            if let Err(error) = served {
                                log::debug!("connection closed: {error}");
                            }
                        }
                    }
                    Ok::<_, ()>(())
                }
            }))
        }
    })
}

/// Unregisters a connection when its task ends, even by a panic.
struct Registration<'a> {
    connection: &'a Connection,
    connections: &'a Connections,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.connections.borrow_mut().remove(&self.connection.id);
        self.connection.release();
    }
}

/// Serves one connection to its end.
async fn converse<H>(
    http: &H,
    handler: &Rc<Handler>,
    connections: &Connections,
    connection: &Arc<Connection>,
    socket: TcpStream,
    limits: Limits,
) -> Result<(), DispatchError>
where
    H: Service<(Socket, Option<SocketAddr>), Response = (), Error = DispatchError>,
{
    if let Err(error) = configure(&socket) {
        log::debug!("cannot set the TCP options of a connection: {error}");
    }
    // Needs no waker of its own: closing the input wakes this task.
    let input_closed =
        poll_fn(|_| if connection.is_input_closed() { Poll::Ready(()) } else { Poll::Pending });
    let (stream, speaks_http) = tokio::select! {
        biased;
        opened = Box::pin(open(&handler.node, connection, socket, limits)) => opened?,
        () = input_closed => return Ok(()),
    };
    let socket = Socket::new(stream, Arc::clone(connection), speaks_http);
    if speaks_http {
        return http.call((socket, Some(connection.address))).await;
    }
    connections.borrow_mut().remove(&connection.id);
    Box::pin(redis::converse(Rc::clone(handler), socket)).await;
    Ok(())
}

/// Disables Nagle's algorithm and makes the kernel detect peers that vanish, with or without data in flight.
fn configure(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_socket_keepalive(socket, true)?;
    Ok(sockopt::set_tcp_user_timeout(socket, UNREAD_MS)?)
}

/// Shakes hands where the node speaks TLS, and looks at the first bytes, which are left there: true if they are HTTP.
async fn open(
    node: &Node,
    connection: &Connection,
    mut tcp: TcpStream,
    limits: Limits,
) -> io::Result<(Pin<Box<dyn Duplex>>, bool)> {
    let mut first = [0; 32];
    let count = tcp.peek(&mut first).await?;
    connection.charge(BUFFER_OVERHEAD);
    let why = match (&node.tls, first[0] == TLS_HANDSHAKE) {
        (None, false) => return Ok((Box::pin(tcp), is_http(&first[..count]))),
        (Some(tls), true) => {
            let mut stream = timeout(limits.head, tls.accept(tcp)).await??;
            let speaks_http = is_http(stream.fill_buf().await?);
            return Ok((Box::pin(stream), speaks_http));
        }
        (Some(_), false) => "this node requires TLS; use --ca FILE, https:// or redis-cli --tls",
        (None, true) => "TLS is not enabled on this node",
    };
    let answer = match is_http(&first[..count]) {
        true => error::raw(&Error::new(ErrorCode::Forbidden, why)),
        false => format!("-ERR {why}\r\n"),
    };
    tcp.write_all(answer.as_bytes()).await.and(tcp.shutdown().await)?;
    // To close with unread bytes could take the answer back.
    timeout(LAST_WORD, tokio::io::copy(&mut tcp, &mut tokio::io::sink())).await??;
    Err(io::Error::other(why))
}

/// Ends connections that had no request for `idle`, and when the node stops all that have none under way. Only their reading
/// ends: what has arrived is still answered.
async fn end_idle(node: Arc<Node>, connections: Rc<Connections>, idle: Duration) {
    let mut stopping = node.stopping.subscribe();
    loop {
        let stops = timeout(idle, stopping.wait_for(|stopping| *stopping)).await.is_ok();
        if stops {
            sleep(GRACE).await;
        }
        for connection in connections.borrow().values() {
            connection.close_if_idle(stops);
        }
    }
}

async fn close_idle_forwarders(connections: Rc<Connections>) {
    loop {
        sleep(FORWARDER_CHECK_INTERVAL).await;
        for connection in connections.borrow().values() {
            connection.close_if_unused_by_forwarder(FORWARDER_IDLE_CHECKS);
        }
    }
}

/// Sees to it that this thread has another one that may block, which ends when it is idle for ten seconds: tokio panics where there
/// is none and the system makes none.
async fn keep_a_thread() {
    loop {
        let _ = spawn_blocking(|| ()).await;
        sleep(Duration::from_secs(5)).await;
    }
}

/// True if these first bytes of a connection may be those of an HTTP request: a method, a blank, a path.
fn is_http(first: &[u8]) -> bool {
    let first = first.trim_ascii_start();
    let method = first.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
    let rest = &first[method..];
    let begins = |target: &&[u8]| rest.starts_with(target) || target.starts_with(rest);
    first.is_empty() || method > 0 && [&b" /"[..], b" http://", b" * HTTP/"].iter().any(begins)
}
