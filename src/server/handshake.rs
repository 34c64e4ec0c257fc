//! TLS handshakes, which take turns with the established connections of their network thread.
//!
//! A handshake costs as much as hundreds of commands, and thousands of clients connect at once after a
//! deploy. So each step of a handshake waits in one of two queues, and each queue gets no more time than the
//! established connections need.
//!
//! New clients wait in the first queue. The second queue stays short: it has other nodes, health checks, and handshakes
//! that only have to be finished. Anyone can claim to be a node here, so within a queue the client addresses
//! take turns, and a flood delays only the machine that it comes from.

use crate::limits::Turn;
use crate::node::NodeTls;
use crate::rpc::ALPN_PROTOCOL;
use futures_util::FutureExt as _;
use rustls::server::Acceptor;
use std::cell::RefCell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::rc::{Rc, Weak};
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

/// Handshakes that run one at a time.
struct Queue {
    turn: Mutex<Turn>,
    /// A handshake holds the gate of its source while it waits for `turn`, so each source has one place in that line.
    gates: RefCell<HashMap<IpAddr, Weak<Mutex<()>>>>,
}

impl Queue {
    fn new() -> Rc<Queue> {
        Rc::new(Queue { turn: Mutex::new(Turn::start_shared()), gates: RefCell::default() })
    }

    /// Waits until a handshake from `source` may perform one step.
    async fn wait(&self, source: IpAddr) -> MutexGuard<'_, Turn> {
        let gate = self.gate_of(source);
        let _place = gate.lock().await;
        let mut turn = self.turn.lock().await;
        turn.yield_if_over().await;
        turn
    }

    fn gate_of(&self, source: IpAddr) -> Rc<Mutex<()>> {
        let mut gates = self.gates.borrow_mut();
        if let Some(gate) = gates.get(&source).and_then(Weak::upgrade) {
            return gate;
        }
        // Unused gates are removed instead of growing the table.
        if gates.len() == gates.capacity() {
            gates.retain(|_, gate| gate.strong_count() > 0);
        }
        let gate = Rc::default();
        gates.insert(source, Rc::downgrade(&gate));
        gate
    }
}

/// Performs the server's side of a handshake with a client from `source`.
pub async fn accept(tls: &NodeTls, tcp: TcpStream, source: IpAddr) -> io::Result<TlsStream<TcpStream>> {
    let hello = LazyConfigAcceptor::new(Acceptor::default(), tcp).await?;
    let is_node = hello.client_hello().alpn().into_iter().flatten().any(|name| name == ALPN_PROTOCOL);
    let urgent = URGENT.with(Rc::clone);
    let first_queue = if is_node { Rc::clone(&urgent) } else { NEW_CLIENTS.with(Rc::clone) };

    // A long queue is full of clients that have given up. Signing their handshakes would delay their next
    // attempts until those time out too.
    let mut turn = first_queue.wait(source).await;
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
        turn = urgent.wait(source).await;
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
