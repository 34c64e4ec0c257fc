//! Runs the master of a server, and replaces it if the cluster rejects it.
//!
//! A master holds nothing that the others lack. If it was excluded by a recovery, or its directory is stale or corrupt,
//! the server sets the directory aside and joins with a new one, while its worker keeps serving.

use super::start::discovery::join;
use crate::api::Quarantine;
use crate::error::{Error, ErrorCode, Result};
use crate::node::master::recovery::rebuild_topology;
use crate::node::master::start::{initialize_recovered, serve};
use crate::node::monitoring::health;
use crate::node::server::Server;
use crate::node::shared::registration::{is_rejection, union};
use crate::node::{Event, Node};
use crate::parallel::parallel_map;
use crate::store::data_dir::{DataDir, set_aside};
use crate::store::identity::NodeKind;
use crate::system::random_u64;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// Covers a round of heartbeats that waits for a silent master, and the next one.
const RECOVERY_LISTENING_TIME: Duration = Duration::from_secs(3);

/// The open directory of a master, whose start has been counted.
pub struct Opened {
    pub dir: DataDir,
    pub run_id: u64,
}

/// Counts the start of the current master half with the directory `dir`.
pub fn begin(node: &Node, server: &Server, mut dir: DataDir) -> Result<Opened> {
    let (master, instance_id) = (server.master(), random_u64()?);
    master.set_info(node.address(), &dir, instance_id);
    let run_id = dir.record_start(instance_id)?;
    master.master()?.store.run_id.store(run_id, Ordering::Relaxed);
    Ok(Opened { dir, run_id })
}

/// Sets the directory of the master aside, and opens an empty one. The master must not be running.
pub fn begin_anew(node: &Node, server: &Server) -> Result<Opened> {
    let path = &server.options.master.node.data;
    set_aside(path)?;
    begin(node, server, DataDir::open(path, NodeKind::Master)?)
}

/// Rebuilds the topology from the workers, and returns the findings. Unless this is a dry run, the master of the server
/// `node` then starts anew with that topology, as the only one. Blocks.
///
/// # Errors
///
/// [`ErrorCode::Conflict`] if the masters have a quorum, or the reports are inconsistent.
pub fn recover_masters(node: &Node, dry_run: bool) -> Result<Vec<String>> {
    let server = node.server.as_ref().ok_or_else(|| {
        Error::new(ErrorCode::Conflict, "this node is not a server").hint("start a master with --recover")
    })?;
    let (index, group) = node.index().zip(node.group()).ok_or_else(|| {
        Error::new(ErrorCode::Conflict, "this server has not opened a replica")
            .hint("promote one that has its data")
    })?;
    // This server may have missed that others have joined, but they contact their peers.
    std::thread::sleep(RECOVERY_LISTENING_TIME.saturating_sub(node.started_at.elapsed()));
    let others = union(&server.options.peers, &node.founding.recent_contacts());
    let recovered = rebuild_topology(&node.peers, &[node.address().to_owned()], &others)?;
    recovered.check_survivor(index, group)?;
    let notes = recovered.notes.clone();
    if !dry_run {
        let mut pending = server.recovered.lock();
        *pending = Some(recovered);
        server.master().stopping.send_replace(true);
    }
    Ok(notes)
}

/// Runs the master until the server stops.
pub fn supervise(node: &Node, server: &Server, mut opened: Result<Opened>) {
    loop {
        let master = server.master();
        let (is_replaceable, error) = match opened.and_then(|opened| start(node, server, &master, opened)) {
            Ok(()) => {
                let error = wait_for_failure(node, server, &master);
                (is_rejection(&error), error)
            }
            Err(error) => {
                // A call to a replica that has failed says only that it has stopped.
                let error = master.store().poll_failure().unwrap_or(error);
                (is_rejection(&error) || error.code() == ErrorCode::Corrupt, error)
            }
        };
        if node.is_stopping() {
            return;
        }
        log::warn!("this server's master has stopped, but its worker continues: {}", error.detail());
        master.stopping.send_replace(true);
        if let Some(reason) = Quarantine::of(&error) {
            master.store().quarantine(reason);
        } else if let Err(error) = master.store().close() {
            log::debug!("cannot close the master: {error}");
        }
        opened = replace(node, server, is_replaceable);
    }
}

/// Waits until the master may start anew, and returns its new directory.
fn replace(node: &Node, server: &Server, is_replaceable: bool) -> Result<Opened> {
    if is_replaceable {
        // The old one would keep answering from its last topology.
        *server.master.write() = Node::new_master(&server.options.master)?;
    }
    while server.recovered.lock().is_none() && !(is_replaceable && is_dispensable(node)) {
        if node.is_stopping() {
            return Err(Error::new(ErrorCode::Closed, "this server is stopping"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let mut pending = server.recovered.lock();
    let recovered = pending.take();
    *server.master.write() = Node::new_master(&server.options.master)?;
    drop(pending);
    let mut opened = begin_anew(node, server)?;
    match recovered {
        Some(recovered) => initialize_recovered(
            &server.master(),
            &mut opened.dir,
            &recovered,
            opened.run_id,
            server.options.master.node.cache,
        )?,
        None => log::info!("joining the masters again, with a new directory"),
    }
    Ok(opened)
}

fn start(node: &Node, server: &Server, master: &Arc<Node>, Opened { mut dir, run_id }: Opened) -> Result<()> {
    let options = &server.options.master;
    if !dir.is_bootstrapped() {
        join(
            node,
            master,
            &mut dir,
            run_id,
            &node.founding.cluster().unwrap_or_default(),
            options.node.cache,
        )?;
    }
    health::start_disk_probe(master)?;
    serve(master, options, dir, run_id, server.probation())
}

/// Returns why `master` must stop.
fn wait_for_failure(node: &Node, server: &Server, master: &Node) -> Error {
    let mut lacks_peers = server.options.peers.is_empty() && server.options.cluster_id.is_none();
    while !master.is_stopping() {
        if node.view().masters.len() > 1 && std::mem::take(&mut lacks_peers) {
            log::warn!(
                "this server has no --peers, although it is not alone; add the option before the next start, or it \
                 may create a second cluster if it loses its disk"
            );
        }
        if let Some(Event::Fatal(error)) = master.next_event(POLL_INTERVAL) {
            return error;
        }
        if node.topology_version().0 > master.topology_version().0.max(1) {
            return Error::new(ErrorCode::Conflict, "it was excluded by master recovery");
        }
        if let Some(failure) = master.store().poll_failure() {
            return failure;
        }
    }
    Error::new(ErrorCode::Closed, "it was told to stop")
}

/// Returns whether the other masters have a leader, and have accepted the worker. If they reject the worker too, the
/// whole directory is at fault.
fn is_dispensable(node: &Node) -> bool {
    let have_leader = || {
        let identify = |address: &String| node.peers.identify(NodeKind::Master, address, IDENTIFY_TIMEOUT);
        let mut replies = parallel_map(&node.view().masters, identify).into_iter().flatten();
        replies.any(|reply| reply.has_leader && Some(&*reply.view.cluster) == node.peers.cluster())
    };
    node.as_worker().is_some_and(|worker| worker.heartbeat.is_registered()) && have_leader()
}
