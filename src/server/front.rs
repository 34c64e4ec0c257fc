//! The front of a node: from an accepted socket to requests for the handler.
//!
//! actix parses and frames HTTP, and gives a first head its time. The front tells HTTP from the Redis protocol by the first
//! bytes, and ends connections that ask for nothing. That costs a request two cells and no timer: one task per thread
//! looks after all its connections now and then.

use super::handler::Handler;
use super::metrics::UnderWay;
use super::node::Node;
use super::socket::{Duplex, Socket};
use super::{error, redis};
use crate::error::{Error, Kind};
use actix_http::error::DispatchError;
use actix_http::{HttpService, KeepAlive};
use actix_service::map_config;
use actix_web::App;
use actix_web::dev::{AppConfig, Service, ServiceFactory, fn_factory, fn_service};
use actix_web::rt::net::TcpStream;
use actix_web::rt::task::spawn_blocking;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd, OwnedFd, RawFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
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

/// A connection of this thread.
pub struct HttpConnection {
    /// A second handle of its socket.
    socket: OwnedFd,
    /// True while a request is under way.
    busy: Cell<bool>,
    /// True if there was one since the last look.
    used: Cell<bool>,
}

type Connections = RefCell<HashMap<RawFd, Rc<HttpConnection>>>;

/// Serves accepted sockets: one such service per thread.
pub fn service(
    node: Arc<Node>,
    limits: Limits,
) -> impl ServiceFactory<TcpStream, Config = (), Response = (), Error = (), InitError = ()> {
    fn_factory(move || {
        let node = Arc::clone(&node);
        async move {
            let handler = Rc::new(Handler::new(Arc::clone(&node)));
            let own = Rc::clone(&handler);
            let app = App::new().default_service(fn_service(move |request| Rc::clone(&own).serve(request)));
            let connections = Rc::new(Connections::default());
            let known = Rc::clone(&connections);
            // actix would set a timer for each request to end idle connections.
            let http = HttpService::build()
                .keep_alive(KeepAlive::Os)
                .client_request_timeout(limits.head)
                .client_disconnect_timeout(LAST_WORD)
                .on_connect_ext(move |socket: &Socket, data| {
                    known.borrow().get(&socket.number).map(|it| data.insert(Rc::clone(it)));
                })
                .h1(map_config(app, |()| AppConfig::default()));
            let http = Rc::new(http.new_service(()).await?);
            actix_web::rt::spawn(keep_a_thread());
            actix_web::rt::spawn(end_idle(node, Rc::clone(&connections), limits.idle));
            Ok(fn_service(move |socket| {
                let (http, handler, connections) =
                    (Rc::clone(&http), Rc::clone(&handler), Rc::clone(&connections));
                async move {
                    let _open = UnderWay::begin(&handler.node.metrics.connections);
                    converse(&*http, &handler, &connections, socket, limits).await;
                    Ok::<_, ()>(())
                }
            }))
        }
    })
}

/// Serves one connection to its end.
async fn converse<H>(
    http: &H,
    handler: &Rc<Handler>,
    connections: &Connections,
    socket: TcpStream,
    limits: Limits,
) where
    H: Service<(Socket, Option<SocketAddr>), Response = (), Error = DispatchError>,
{
    if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(&socket, UNREAD_MS) {
        log::debug!("a connection keeps the system's own patience: {error}");
    }
    let _ = socket.set_nodelay(true);
    let Ok(second) = socket.as_fd().try_clone_to_owned() else { return };
    // No other connection gets this number before the second handle is closed.
    let (peer, number) = (socket.peer_addr().ok(), second.as_raw_fd());
    let connection = HttpConnection { socket: second, busy: Cell::new(false), used: Cell::new(true) };
    connections.borrow_mut().insert(number, Rc::new(connection));
    let served = match Box::pin(open(&handler.node, socket, limits)).await {
        Ok((stream, true)) => http.call((Socket { stream, number, peer }, peer)).await,
        Ok((stream, false)) => {
            connections.borrow_mut().remove(&number);
            return Box::pin(redis::converse(Rc::clone(handler), Socket { stream, number, peer })).await;
        }
        Err(error) => Err(error.into()),
    };
    if let Err(error) = served {
        log::debug!("a connection ended: {error}");
    }
    connections.borrow_mut().remove(&number);
}

/// Shakes hands where the node speaks TLS, and looks at the first bytes, which are left there: true if they are HTTP.
async fn open(node: &Node, mut tcp: TcpStream, limits: Limits) -> io::Result<(Pin<Box<dyn Duplex>>, bool)> {
    let mut first = [0; 32];
    let count = tcp.peek(&mut first).await?;
    let why = match (&node.tls, first[0] == TLS_HANDSHAKE) {
        (None, false) => return Ok((Box::pin(tcp), is_http(&first[..count]))),
        (Some(tls), true) => {
            let mut stream = timeout(limits.head, tls.accept(tcp)).await??;
            let speaks_http = is_http(stream.fill_buf().await?);
            return Ok((Box::pin(stream), speaks_http));
        }
        (Some(_), false) => "this node speaks only TLS; use --ca FILE, https:// or redis-cli --tls",
        (None, true) => "this node does not speak TLS",
    };
    let answer = match is_http(&first[..count]) {
        true => error::raw(&Error::new(Kind::Forbidden, why)),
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
            let used = connection.used.replace(false) && !stops;
            if !used && !connection.busy.get() {
                // It fails only where the client has gone.
                let _ = rustix::net::shutdown(&connection.socket, rustix::net::Shutdown::Read);
            }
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

impl HttpConnection {
    /// Notes whether a request is under way.
    pub fn set_busy(&self, busy: bool) {
        self.busy.set(busy);
        self.used.set(true);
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
