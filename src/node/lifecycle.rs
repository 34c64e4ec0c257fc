//! Startup, supervision and graceful shutdown of a node process.
//!
//! The port is bound before the data directory is touched, so that a second node on the same port changes
//! nothing. A background thread then starts the node, while the main thread supervises it. Requests that
//! arrive before the node is ready fail with `Starting`.
//!
//! Shutdown takes at most five seconds: transfer leadership, stop accepting connections, finish the accepted
//! requests, and close the store.

use super::config::NodeOptions;
use super::config::address::host_of;
use super::monitoring::health;
use super::server::Server;
use super::worker::awaits_orders;
use super::{Event, Node, spawn_thread};
use crate::api::Quarantine;
use crate::backoff::Backoff;
use crate::clock::{self, Instant};
use crate::error::{Error, ErrorCode, Result};
use crate::parallel::parallel_map;
use crate::store::data_dir::quarantine;
use crate::store::disk::sync_latencies;
use crate::{stderr, system};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

/// The time limit for the entire shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(4800);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long accepted requests may take to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The part of [`SHUTDOWN_TIMEOUT`] that is reserved for closing the store.
const CLOSE_RESERVE: Duration = Duration::from_millis(1200);
/// Draining ends after this many consecutive polls without an open connection. A connection that was just
/// accepted may not be counted yet.
const IDLE_POLLS: u32 = 16;
/// How often the main thread checks the replica, the token file and the certificate.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ROUTER_TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Binds the node's port and serves it on background threads.
pub type Listen = fn(&NodeOptions, &Arc<Node>) -> Result<Box<dyn Listener>>;

/// What the process does after a node has stopped without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// It exits.
    Done,
    /// It executes its command line again, because the worker has given up its place and needs a new one.
    StartAgain,
    /// Likewise, but the worker's directory is kept under another name.
    SetAside,
}

/// A running network listener.
pub trait Listener {
    /// Returns the bound port.
    fn port(&self) -> u16;
    /// Called after the token file was reloaded, so that connections with revoked tokens release their connection
    /// slots.
    fn tokens_changed(&self);
    /// Called every second while the node [is cut off](Node::is_cut_off), so that long-lived clients go elsewhere.
    fn dismiss_clients(&self);
    /// Stops accepting connections. Those that are already open are still served.
    fn stop_accepting(&mut self);
    /// Closes all connections and stops the network threads.
    fn stop(self: Box<Self>);
}

/// Runs `node` until it stops. `start` receives the bound port and returns the line to print once the node
/// is ready.
pub(super) fn run(
    options: &NodeOptions,
    node: &Arc<Node>,
    listen: Listen,
    start: impl FnOnce(&Arc<Node>, u16) -> Result<String> + Send + 'static,
) -> Result<Exit> {
    raise_open_file_limit();
    stderr::init_non_blocking()
        .map_err(|error| Error::new(ErrorCode::Io, "cannot start the log thread").cause(error))?;
    handle_signals(node)?;
    spawn_thread("pauses", clock::watch_pauses)?;
    let listener = listen(options, node)?;
    health::start_probes(node)?;
    super::affinity::start_checks(node)?;
    let (starting, port) = (Arc::clone(node), listener.port());
    spawn_thread("start", move || match start(&starting, port) {
        Ok(line) => {
            // A blocked standard output stalls only this thread, and a closed one is no reason to stop.
            let mut out = io::stdout().lock();
            let _ = writeln!(out, "{line}").and_then(|()| out.flush());
        }
        Err(error) => starting.fail(error),
    })?;
    let outcome = supervise(node, &*listener);
    if let (Some(reason), Some(info)) = (outcome.as_ref().err().and_then(Quarantine::of), node.info())
        && let Err(error) = quarantine(&info.data, reason)
    {
        log::error!("do not start this node again with its data directory: {error}");
    }
    shut_down(node, listener);
    outcome
}

/// Does periodic housekeeping until the node must stop.
fn supervise(node: &Node, listener: &dyn Listener) -> Result<Exit> {
    let mut next_warning = Instant::now();
    let mut next_router_tick = Instant::now();
    let mut next_contact = Instant::now();
    let mut was_stalled = false;
    let mut observer = health::Observer::default();
    loop {
        match node.next_event(POLL_INTERVAL) {
            Some(Event::Fatal(error)) => return Err(error),
            Some(Event::Stop(exit)) => {
                log::info!("stopping");
                return Ok(exit);
            }
            Some(Event::ListenerStopped) => {
                return Err(Error::new(ErrorCode::Io, "the HTTP server stopped unexpectedly"));
            }
            None => {}
        }
        system::retry_pending_spawns();
        node.failed_logins.tick();
        observer.poll(node);
        if let Some(worker) =
            node.as_worker().filter(|worker| worker.assignment().is_some() && Instant::now() >= next_contact)
        {
            next_contact = Instant::now() + node.founding.contact_interval();
            worker.configured_masters().iter().for_each(|address| node.peers.keep_in_contact(address));
        }
        if Instant::now() >= next_router_tick {
            next_router_tick = Instant::now() + ROUTER_TICK_INTERVAL;
            node.router.tick();
            if node.is_cut_off() {
                listener.dismiss_clients();
            }
            node.activity.tick(
                sync_latencies(),
                node.metrics.connections.load(Ordering::Relaxed),
                system::resident_bytes,
            );
        }
        if let Some(tokens) = &node.tokens {
            let before = tokens.get();
            tokens.reload();
            if !Arc::ptr_eq(&before, &tokens.get()) {
                listener.tokens_changed();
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
            (false, true) => log::warn!(
                "the store is stalled: its disk is not completing writes, or its replica thread is stuck"
            ),
            (true, false) => log::info!("the store is no longer stalled"),
            _ => {}
        }
        if let Some(failure) = node.store().poll_failure() {
            log::error!("the store stopped: {failure}");
            if failure.code() == ErrorCode::Corrupt {
                node.as_worker().into_iter().for_each(super::worker::verify::linger);
                return Err(failure);
            }
            if Quarantine::of(&failure).is_some() && !awaits_orders(node, &failure) {
                return Err(failure);
            }
        }
    }
}

fn shut_down(node: &Arc<Node>, mut listener: Box<dyn Listener>) {
    let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
    // The node still accepts connections: its group needs them, and new requests go to the next leader.
    let halves: Vec<_> =
        [Arc::clone(node)].into_iter().chain(node.server.as_ref().map(Server::master)).collect();
    parallel_map(&halves, |half| {
        transfer_leadership(half, TRANSFER_TIMEOUT);
        Ok(())
    });
    // Stop accepting before closing connections, because a client whose connection is closed reconnects
    // immediately.
    listener.stop_accepting();
    halves.iter().for_each(|half| _ = half.stopping.send_replace(true));
    let mut idle_polls = 0;
    wait_until((Instant::now() + DRAIN_TIMEOUT).min(deadline - CLOSE_RESERVE), || {
        let connections = [&node.metrics.connections, &node.draining_connections];
        let is_idle = connections.iter().all(|count| count.load(Ordering::Relaxed) == 0);
        idle_polls = if is_idle { idle_polls + 1 } else { 0 };
        idle_polls >= IDLE_POLLS && !node.router.is_delivering_messages()
    });
    listener.stop();
    let closing = spawn_thread("close", move || {
        for half in halves {
            match half.store().close() {
                Ok(()) => log::info!("closed the {}", half.kind().as_str()),
                Err(error) => log::debug!("cannot close the store: {error}"),
            }
        }
    });
    if !wait_until(deadline, || closing.as_ref().map_or(true, JoinHandle::is_finished)) {
        log::warn!("timed out closing the store; the next start will replay its log");
    }
}

/// Transfers leadership if possible, and waits for the requests that this node accepted as the leader. Blocks
/// for up to `timeout`.
pub(super) fn transfer_leadership(node: &Node, timeout: Duration) {
    let deadline = Instant::now() + timeout;
    if !node.store().transfer_leadership(timeout) {
        wait_until(deadline, || node.router.stats().submitting == 0);
    }
}

/// Blocks until `done` returns `true` or `deadline` passes. Returns whether it became true.
pub fn wait_until(deadline: Instant, done: impl FnMut() -> bool) -> bool {
    Backoff::up_to(Duration::from_millis(5)).within(deadline.remaining()).wait_for(done)
}

/// The first SIGINT or SIGTERM starts a graceful shutdown, and the second exits immediately. SIGHUP is
/// ignored, so that closing the terminal does not stop the node.
fn handle_signals(node: &Node) -> Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP])
        .map_err(|error| Error::new(ErrorCode::Io, "cannot install the signal handlers").cause(error))?;
    let events = node.events.clone();
    let listen = move || {
        for (count, _) in signals.forever().filter(|signal| *signal != SIGHUP).enumerate() {
            if count > 0 || events.send(Event::Stop(Exit::Done)).is_err() {
                std::process::exit(130);
            }
        }
    };
    spawn_thread("signals", listen).map(drop)
}

/// Raises the soft limit on open files to the hard limit.
pub fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        log::debug!("cannot raise the open file limit from {:?}: {error}", limit.current);
    }
}
