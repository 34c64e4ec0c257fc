//! The life of a node's process: bind, start, serve, stop.
//!
//! The port is bound before anything else is touched, so that a second node on it changes nothing; requests that
//! come before the node is ready get 503. A thread starts the node while the main thread listens to events. To
//! stop: the lead of its group is handed over, then no new connections, the requests that were accepted are answered (bodies that are still arriving are
//! dropped), then the replica is closed, all within five seconds. A listening socket that is closed resets the connections that wait in
//! it: so they are taken out to the last and told that nothing was done, instead of being left to wonder.

use super::admission::{Admission, forwarder_slots};
use super::front::{self, Limits};
use super::guard::host_of;
use super::node::{Event, Node};
use super::options::NodeOptions;
use super::proxy::MAX_PENDING_FORWARDS;
use super::{error, health, spawn};
use crate::error::{Error, ErrorCode, Result};
use crate::{stderr, system};
use actix_web::dev::{Server, ServerHandle};
use actix_web::rt::System;
use futures_util::FutureExt;
use rustix::net::{listen, shutdown};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::io::{self, Write};
use std::net::{Shutdown, TcpListener, TcpStream, ToSocketAddrs as _};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// How many connections may wait to be accepted.
const BACKLOG: i32 = 4096;
/// How long accepted requests may take when the node stops.
const DRAIN: Duration = Duration::from_secs(3);
/// When the whole process should be gone after a signal.
const STOP: Duration = Duration::from_millis(4800);
/// How long this node may take to hand over the lead, while it takes connections: the others still need it.
const HAND_OVER: Duration = Duration::from_secs(3);
/// How much of that is kept for closing the store.
const CLOSE: Duration = Duration::from_millis(1200);
/// How long the acceptor has to pass on what it took, once it was told to accept no more.
const PAUSE: Duration = Duration::from_millis(10);
/// How often in a row no connection must have been seen before the store is closed.
const QUIET: u32 = 10;
/// How often the main thread looks after the replica, and whether tokens or the certificate were replaced.
const LOOK: Duration = Duration::from_millis(100);
/// The maximum number of client connections.
const CONNECTIONS: usize = 50_000;
/// Memory per client slot. A connection can hold about half of this in buffers that no budget covers.
const MEMORY_PER_SLOT: usize = 512 << 10;
/// Connections that are accepted beyond the capacity. Each of them causes an eviction.
const ACCEPT_HEADROOM: usize = 8;

/// A server that runs.
pub struct Serving {
    /// Stops it.
    pub handle: ServerHandle,
    /// The port that it got.
    pub port: u16,
    /// The thread that ends with it.
    pub thread: JoinHandle<()>,
    /// Second handles of what it listens on.
    listeners: Vec<TcpListener>,
    admission: Arc<Admission>,
}

/// Runs a node until it is told to stop. `start` gets the port and returns the ready line.
pub fn run(
    options: &NodeOptions,
    node: Arc<Node>,
    events: Receiver<Event>,
    start: impl FnOnce(&Arc<Node>, u16) -> Result<String> + Send + 'static,
) -> Result<()> {
    raise_open_files();
    stderr::init_non_blocking()
        .map_err(|error| Error::new(ErrorCode::Io, "cannot start the log thread").cause(error))?;
    listen_for_signals(&node)?;
    let serving = serve(options, &node, Limits::default())?;
    health::start_probes(&node)?;
    let (starting, port) = (Arc::clone(&node), serving.port);
    spawn("start", move || match start(&starting, port) {
        Ok(line) => {
            // Whoever does not read it holds up nobody but this thread, and a reader that went away is no reason to stop.
            let mut out = io::stdout().lock();
            let _ = writeln!(out, "{line}").and_then(|()| out.flush());
        }
        // The main thread may be gone already; then nobody needs to be told.
        Err(error) => drop(starting.events.send(Event::Fatal(error))),
    })?;
    let outcome = watch(&node, &serving.admission, &events);
    stop(&node, serving);
    outcome
}

/// Waits for the event that ends the process.
fn watch(node: &Node, admission: &Admission, events: &Receiver<Event>) -> Result<()> {
    let mut next_warning = Instant::now();
    let mut was_stalled = false;
    loop {
        match events.recv_timeout(LOOK) {
            Ok(Event::Fatal(error)) => return Err(error),
            Ok(Event::Signal) => {
                log::info!("stopping");
                return Ok(());
            }
            Ok(Event::ServerEnded) | Err(RecvTimeoutError::Disconnected) => {
                return Err(Error::new(ErrorCode::Io, "the HTTP server stopped unexpectedly"));
            }
            Err(RecvTimeoutError::Timeout) => {}
        }
        system::retry_pending_spawns();
        node.failed_logins.tick();
        if let Some(tokens) = &node.guard.tokens {
            let before = tokens.get();
            tokens.reload();
            if !Arc::ptr_eq(&before, &tokens.get()) {
                admission.demote_revoked(|token| node.guard.grant(token).is_some());
            }
        }
        // A new certificate cannot be checked before the node knows its own address.
        if !node.address().is_empty() {
            node.tls.iter().for_each(|tls| tls.reload(host_of(node.address())));
        }
        if Instant::now() > next_warning && !node.address().is_empty() {
            next_warning += Duration::from_secs(3600);
            if let Err(error) = node.check_certificate(node.address(), 30) {
                log::warn!("in 30 days, {error}");
            }
        }
        let stalled = node.store().state() == "stalled";
        match (std::mem::replace(&mut was_stalled, stalled), stalled) {
            (false, true) => log::warn!("the store is stalled: its disk is not completing writes"),
            (true, false) => log::info!("the store is no longer stalled"),
            _ => {}
        }
        if let Some(failure) = node.store().check() {
            log::error!("the store stopped: {failure}");
            if failure.code() == ErrorCode::Corrupt {
                return Err(failure);
            }
        }
    }
}

fn stop(node: &Arc<Node>, serving: Serving) {
    let deadline = Instant::now() + STOP;
    // While this node still serves: what comes meanwhile goes to the next leader.
    node.leave(HAND_OVER);
    // New connections end first: a client that hears that this one closes would come back at once.
    let mut paused = pin!(serving.handle.pause());
    wait(Instant::now() + LOOK, || paused.as_mut().now_or_never().is_some());
    thread::sleep(PAUSE);
    // To close these at once could take the answers back.
    let late = turn_away(&serving.listeners);
    node.stopping.send_replace(true);
    let mut quiet = 0;
    wait((Instant::now() + DRAIN).min(deadline - CLOSE), || {
        quiet = if node.metrics.connections.load(Ordering::Relaxed) == 0 { quiet + 1 } else { 0 };
        quiet >= QUIET
    });
    // The command is sent by the call; what it returns only waits.
    drop(serving.handle.stop(false));
    wait(Instant::now() + LOOK, || serving.thread.is_finished());
    drop(late);
    let closing = spawn("close", {
        let node = Arc::clone(node);
        move || match node.store().close() {
            Ok(()) => log::info!("closed"),
            Err(error) => log::debug!("cannot close the store: {error}"),
        }
    });
    if !wait(deadline, || closing.as_ref().map_or(true, JoinHandle::is_finished)) {
        log::warn!("timed out closing the store; the next start will replay its log");
    }
}

/// Ends the listening, and tells those who still wait to be accepted that nothing was done. Nobody else may accept at the same time.
fn turn_away(listeners: &[TcpListener]) -> Vec<TcpStream> {
    let mut late = Vec::new();
    for listener in listeners {
        // All of them first, answers later: who is answered might come back at once.
        late.extend(std::iter::from_fn(|| listener.accept().ok()).map(|(stream, _)| stream));
        if let Err(error) = shutdown(listener, rustix::net::Shutdown::Read) {
            log::debug!("cannot stop listening on a socket: {error}");
        }
    }
    let stopping =
        Error::new(ErrorCode::Closed, "this node is stopping; nothing was done").hint("use another node");
    let answer = error::raw(&stopping);
    for stream in &mut late {
        // A new socket has room for it; a client that went away needs no answer.
        let _ = stream.write_all(answer.as_bytes()).and_then(|()| stream.shutdown(Shutdown::Write));
    }
    late
}

/// Waits until `done`, which is asked every few milliseconds, or `deadline`; true if it was done.
fn wait(deadline: Instant, mut done: impl FnMut() -> bool) -> bool {
    while !done() {
        if Instant::now() >= deadline {
            return false;
        }
        thread::sleep(Duration::from_millis(5));
    }
    true
}

/// Binds the port and serves on threads of their own.
pub fn serve(options: &NodeOptions, node: &Arc<Node>, limits: Limits) -> Result<Serving> {
    let NodeOptions { host, port, .. } = options;
    let failed = |error: io::Error| {
        Error::new(ErrorCode::Io, format!("cannot listen on port {port} of {host}"))
            .cause(error)
            .hint("choose another port or --host, or stop the process that is using it")
    };
    let listeners = bind(host, *port).map_err(failed)?;
    let port = listeners.first().map(TcpListener::local_addr).transpose().map_err(failed)?;
    let port = port.map_or(options.port, |address| address.port());
    let threads = options.threads.or_else(|| thread::available_parallelism().ok().map(Into::into));
    let threads = threads.unwrap_or(2).max(1);
    let auth_timeout = node.guard.tokens.is_some().then(|| limits.auth_timeout());
    let admission = Arc::new(Admission::new(client_slots(), auth_timeout));
    let mut server = Server::build()
        .workers(threads)
        .max_concurrent_connections((admission.capacity() + ACCEPT_HEADROOM).div_ceil(threads))
        .disable_signals();
    for listener in &listeners {
        let (node, listener) = (Arc::clone(node), listener.try_clone().map_err(failed)?);
        let admission = Arc::clone(&admission);
        let service = move || front::service(Arc::clone(&node), Arc::clone(&admission), limits);
        server = server.listen("http", listener, service).map_err(failed)?;
    }
    let (server, node) = (server.run(), Arc::clone(node));
    let handle = server.handle();
    let enforce = Arc::clone(&admission).enforce();
    let thread = spawn("http", move || {
        let system = System::new();
        system.runtime().spawn(enforce);
        if let Err(error) = system.block_on(server) {
            log::error!("HTTP server error: {error}");
        }
        let _ = node.events.send(Event::ServerEnded);
    })?;
    Ok(Serving { handle, port, thread, listeners, admission })
}

/// Binds every address that `host` stands for, as far as they can be bound.
fn bind(host: &str, port: u16) -> io::Result<Vec<TcpListener>> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let (mut listeners, mut refused) = (Vec::new(), None);
    for address in (host, port).to_socket_addrs()? {
        match TcpListener::bind(address) {
            Ok(listener) => {
                listener.set_nonblocking(true)?;
                listen(&listener, BACKLOG)?;
                listeners.push(listener);
            }
            Err(error) => refused = Some(error),
        }
    }
    refused.filter(|_| listeners.is_empty()).map_or(Ok(listeners), Err)
}

/// SIGINT or SIGTERM asks the node to stop; the second one ends the process at once. SIGHUP, as from a terminal that is closed, does
/// nothing.
fn listen_for_signals(node: &Node) -> Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP])
        .map_err(|error| Error::new(ErrorCode::Io, "cannot install the signal handlers").cause(error))?;
    let events = node.events.clone();
    let listen = move || {
        for (round, _) in signals.forever().filter(|signal| *signal != SIGHUP).enumerate() {
            if round > 0 || events.send(Event::Signal).is_err() {
                std::process::exit(130);
            }
        }
    };
    spawn("signals", listen).map(drop)
}

/// The number of client slots that this process has the files and the memory for.
fn client_slots() -> usize {
    raise_open_files();
    most_connections(open_files()).min(system::memory_limit() / MEMORY_PER_SLOT)
}

/// The number of requests that this node forwards concurrently. Together with the shares that tenants are guaranteed
/// beyond it, this stays below the forwarder slots of a node with the same limits.
pub fn max_pending_forwards() -> usize {
    (forwarder_slots(client_slots()) * 3 / 4).min(MAX_PENDING_FORWARDS)
}

/// The number of client slots for a limit of open files: a third of it. Reserved slots take another 27%. The
/// rest is for the store and for outgoing connections.
fn most_connections(files: Option<u64>) -> usize {
    let third = files.and_then(|files| usize::try_from(files / 3).ok());
    third.map_or(CONNECTIONS, |third| third.min(CONNECTIONS))
}

/// How many files and sockets this process may open; none if there is no limit.
fn open_files() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Raises the number of files and sockets that this process may open to what the system allows it.
pub fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        log::debug!("cannot raise the open file limit from {:?}: {error}", limit.current);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_files_for_the_store() {
        let most = [Some(1024), Some(65_536), Some(1 << 20), None].map(most_connections);
        assert_eq!(most, [341, 21_845, CONNECTIONS, CONNECTIONS]);
    }
}
