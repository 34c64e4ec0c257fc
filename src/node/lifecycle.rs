//! Startup, supervision and graceful shutdown of a node process.
//!
//! The port is bound before the data directory is touched, so that a second node on the same port changes
//! nothing. A background thread then starts the node, while the main thread supervises it. Requests that
//! arrive before the node is ready fail with `Starting`.
//!
//! Shutdown takes at most five seconds: transfer leadership, stop accepting connections, finish the accepted
//! requests, and close the store.

use super::Node;
use super::config::NodeOptions;
use super::config::address::host_of;
use super::monitoring::health;
use super::shared::{Event, Exit, spawn_thread};
use super::start::start;
use super::storage::{CloseReason, Lifecycle};
use super::worker::verify;
use crate::api::{NodeKind, NodeState, Quarantine};
use crate::backoff::Backoff;
use crate::clock::{self, Instant};
use crate::error::{Error, ErrorCode, Result};
use crate::parallel::parallel_map;
use crate::store::data_dir::{quarantine, set_aside};
use crate::store::disk::sync_latencies;
use crate::system::{self, service_manager};
use crate::telemetry::stderr;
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
// Otherwise a slow leadership transfer would leave accepted requests no time to finish.
const _: () =
    assert!(SHUTDOWN_TIMEOUT.as_millis() > TRANSFER_TIMEOUT.as_millis() + CLOSE_RESERVE.as_millis());
/// Draining ends after this many consecutive polls without an open connection. A connection that was just
/// accepted may not be counted yet.
const IDLE_POLLS: u32 = 16;
/// How often the main thread checks the replica, the token file and the certificate.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ROUTER_TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Binds the node's port and serves it on background threads.
pub type Listen = fn(&Arc<Node>) -> Result<Box<dyn Listener>>;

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

/// Runs a node until SIGINT or SIGTERM. Prints the ready line on standard output.
///
/// # Errors
///
/// Fails if the options are invalid, the port or the data directory is unusable, the directory belongs to
/// another name or cluster, or the cluster rejects the node. A new worker also fails if no master is
/// reachable.
pub fn run(options: NodeOptions, listen: Listen) -> Result<Exit> {
    let node = &Node::new(options)?;
    raise_open_file_limit();
    stderr::init_non_blocking()
        .map_err(|error| Error::new(ErrorCode::Io, "cannot start the log thread").cause(error))?;
    handle_signals(node)?;
    spawn_thread("pauses", clock::watch_pauses)?;
    let listener = listen(node)?;
    service_manager::report_started_soon();
    health::start_probes(node)?;
    let repairing = Arc::clone(node);
    spawn_thread("libraries", move || super::libraries::keep_repairing(&repairing))?;
    super::affinity::start_checks(node)?;
    super::shards::start_updates(node)?;
    let starting = Arc::clone(node);
    let port = listener.port();
    spawn_thread("start", move || match start(&starting, port) {
        Ok(line) => {
            service_manager::report_started();
            // A blocked standard output stalls only this thread, and a closed one is no reason to stop.
            let _ = writeln!(io::stdout(), "{line}").and_then(|()| io::stdout().flush());
            report_when_open(&starting);
        }
        Err(error) => starting.shared.fail(error),
    })?;
    let outcome = supervise(node, &*listener);
    if let (Some(reason), Some(info)) = (outcome.as_ref().err().and_then(Quarantine::of), node.info())
        && let Err(error) = quarantine(&info.data, reason)
    {
        log::error!("do not start this node again with its data directory: {error}");
    }
    shut_down(node, listener);

    // A worker that starts again must not find its replica.
    let exit = outcome.map_err(|error| match error.code() {
        ErrorCode::Corrupt => error.hint(super::damage::remedy(node.options(), node.index())),
        _ => error,
    })?;
    match (exit, node.info()) {
        (Exit::StartAgain, _) => node.worker()?.store.discard()?,
        (Exit::SetAside, Some(info)) => set_aside(&info.data)?,
        (Exit::SetAside | Exit::Done, _) => {}
    }
    Ok(exit)
}

/// Does periodic housekeeping until the node must stop.
fn supervise(node: &Node, listener: &dyn Listener) -> Result<Exit> {
    let mut next_warning = Instant::now();
    let mut next_router_tick = Instant::now();
    let mut next_contact = Instant::now();
    let mut was_stalled = false;
    let mut observer = health::Observer::default();
    loop {
        match node.shared.next_event(POLL_INTERVAL) {
            Some(Event::Fatal(error)) => return Err(error),
            Some(Event::Stop(exit)) => {
                log::info!("stopping");
                return Ok(exit);
            }
            Some(Event::TokenRevoked) => listener.tokens_changed(),
            Some(Event::ListenerStopped) => {
                return Err(Error::new(ErrorCode::Io, "the HTTP server stopped unexpectedly"));
            }
            None => {}
        }
        system::retry_pending_spawns();
        node.refusals.tick();
        observer.poll(node);
        if let Some(worker) =
            node.as_worker().filter(|worker| worker.assignment().is_some() && Instant::now() >= next_contact)
        {
            next_contact = Instant::now() + node.shared.founding.contact_interval();
            for address in worker.configured_masters() {
                node.shared.peers.keep_in_contact(&address);
            }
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
            let rates = node.activity.samples.request_rates();
            *node.shared.request_rates.lock() = rates;
            let databases = node.activity.statistics.lock().databases(&node.view());
            *node.shared.lookups.lock() =
                databases.into_iter().map(|(number, stats)| (number, stats.lookups)).collect();
            if let Some(master) = node.roles.master()
                && master.check_started().is_ok()
                && node.activity.sizes.is_due()
            {
                node.activity.sizes.record(&node.cluster_status(&master).databases);
            }
        }
        if let Some(tokens) = &node.options().tokens {
            let before = tokens.get();
            tokens.reload();
            if !Arc::ptr_eq(&before, &tokens.get()) {
                listener.tokens_changed();
            }
        }
        // A new certificate cannot be checked before the node knows its own address.
        if let Some(tls) = &node.options().tls
            && !node.address().is_empty()
        {
            tls.reload(host_of(node.address()));
        }
        if Instant::now() > next_warning && !node.address().is_empty() {
            next_warning += Duration::from_secs(3600);
            if let Err(error) = node.shared.check_certificate(node.address(), 30) {
                log::warn!("in 30 days, {error}");
            }
        }
        let stalled = node.store().state() == NodeState::Stalled;
        match (std::mem::replace(&mut was_stalled, stalled), stalled) {
            (false, true) => log::warn!(
                "the store is stalled: its disk is not completing writes, or its replica thread is stuck"
            ),
            (true, false) => log::info!("the store is no longer stalled"),
            _ => {}
        }
        check_roles(node)?;
    }
}

/// Names the cluster to the service manager once it is open. A machine must not be tied to one that was created
/// because its volume was missing.
fn report_when_open(node: &Node) {
    if node.shared.routes.awaits_restore() {
        log::warn!("the cluster is new, and keeps applications out; {}", super::OPENING_HINT);
    }
    while node.shared.routes.awaits_restore() {
        std::thread::sleep(ROUTER_TICK_INTERVAL);
    }
    service_manager::report_joined(&node.view().cluster);
}

/// Fails if the node cannot continue, because of its main store or because it is a master that has been rejected.
fn check_roles(node: &Node) -> Result<()> {
    if let Some(rejection) = node.roles.sole_master().and_then(|master| master.take_rejection()) {
        return Err(rejection);
    }
    let Some(failure) = node.store().poll_failure() else { return Ok(()) };
    log::error!("the store stopped: {failure}");
    if failure.code() == ErrorCode::Corrupt {
        if let Some(worker) = node.as_worker() {
            verify::linger(worker);
        }
        return Err(failure);
    }
    let awaits_orders = node.as_worker().is_some_and(|worker| worker.awaits_orders(&failure));
    if Quarantine::of(&failure).is_some() && !awaits_orders {
        return Err(failure);
    }
    Ok(())
}

fn shut_down(node: &Arc<Node>, mut listener: Box<dyn Listener>) {
    let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
    // The node still accepts connections: its group needs them, and new requests go to the next leader.
    let stores = node.roles.stores();
    parallel_map(&stores, |store| {
        transfer_leadership(node, &**store, TRANSFER_TIMEOUT);
        Ok(())
    });
    node.push.say_farewell();
    // Stop accepting before closing connections, because a client whose connection is closed reconnects
    // immediately.
    listener.stop_accepting();
    node.shared.stopping.send_replace(true);
    let mut idle_polls = 0;
    let has_drained = wait_until((Instant::now() + DRAIN_TIMEOUT).min(deadline - CLOSE_RESERVE), || {
        let connections = [&node.metrics.connections, &node.draining_connections];
        let is_idle = connections.iter().all(|count| count.load(Ordering::Relaxed) == 0);
        idle_polls = if is_idle { idle_polls + 1 } else { 0 };
        idle_polls >= IDLE_POLLS && !node.push.is_delivering_messages()
    });
    if !has_drained {
        log::info!("timed out waiting for requests to finish; closing their connections");
    }
    listener.stop();
    let closing = spawn_thread("close", move || {
        for store in stores {
            match store.close(CloseReason::Shutdown) {
                Ok(()) => log::info!("closed the {}", store.kind().as_str()),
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
pub(super) fn transfer_leadership(node: &Node, store: &dyn Lifecycle, timeout: Duration) {
    let deadline = Instant::now() + timeout;
    if !store.transfer_leadership(timeout) && store.kind() == NodeKind::Worker {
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
    let shared = Arc::clone(&node.shared);
    let listen = move || {
        for (count, _) in signals.forever().filter(|signal| *signal != SIGHUP).enumerate() {
            if count > 0 {
                std::process::exit(130);
            }
            shared.request_stop(Exit::Done);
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
