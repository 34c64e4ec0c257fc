//! TLS handshakes, which take turns with the established connections of their network thread.
//!
//! A handshake costs as much as hundreds of commands, and thousands of clients connect at once after a deploy. So each step
//! of a handshake waits in one of two queues, and each queue gets no more time than the established connections need.
//!
//! New clients wait in the first queue. The second queue stays short: it has other nodes, health checks, and handshakes
//! that only have to be finished. Anyone can claim to be a node here, and gains only an earlier turn.

use crate::limits::Turn;
use crate::node::NodeTls;
use crate::rpc::ALPN_PROTOCOL;
use futures_util::FutureExt as _;
use rustls::server::Acceptor;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::Poll;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::{Mutex, MutexGuard};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

thread_local! {
    static NEW_CLIENTS: Rc<Queue> = Queue::new();
    static URGENT: Rc<Queue> = Queue::new();
}

/// Handshakes that run one at a time, in the order of their arrival.
struct Queue(Mutex<Turn>);

impl Queue {
    fn new() -> Rc<Queue> {
        Rc::new(Queue(Mutex::new(Turn::start_shared())))
    }

    /// Waits until the caller may perform one step.
    async fn wait(&self) -> MutexGuard<'_, Turn> {
        let mut turn = self.0.lock().await;
        turn.yield_if_over().await;
        turn
    }
}

/// Performs the server's side of a handshake.
pub async fn accept(tls: &NodeTls, tcp: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let hello = LazyConfigAcceptor::new(Acceptor::default(), tcp).await?;
    let is_node = hello.client_hello().alpn().into_iter().flatten().any(|name| name == ALPN_PROTOCOL);
    let urgent = URGENT.with(Rc::clone);
    let first_queue = if is_node { Rc::clone(&urgent) } else { NEW_CLIENTS.with(Rc::clone) };

    // A long queue is full of clients that have given up. Signing their handshakes would delay their next attempts until
    // those time out too.
    let mut turn = first_queue.wait().await;
    if is_closed_by_client(&hello.io) {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    // A client can postpone the signature to a later step, so every step needs a turn.
    let mut handshake = hello.into_stream(tls.server_config());
    loop {
        if let Poll::Ready(result) = poll_fn(|context| Poll::Ready(handshake.poll_unpin(context))).await {
            return result;
        }
        drop(turn);
        next_wakeup().await;
        turn = urgent.wait().await;
    }
}

/// Completes when the task is next woken.
async fn next_wakeup() {
    let mut has_waited = false;
    poll_fn(|_| if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// Returns whether the client is known to have closed its side, even if some of its input is unread.
fn is_closed_by_client(tcp: &TcpStream) -> bool {
    let readiness = tcp.ready(Interest::READABLE).now_or_never();
    matches!(readiness, Some(Ok(ready)) if ready.is_read_closed())
}
