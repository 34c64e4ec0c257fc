//! Runs the master of a server, and replaces it if the cluster rejects it.
//!
//! A master holds nothing that the others lack. If it was excluded by a recovery, or its directory is stale or corrupt,
//! the server sets the directory aside and joins with a new one, while its worker keeps serving.

use super::Node;
use super::damage::stopped_master;
use super::master::recovery::rebuild_topology;
use super::master::start::{begin_anew, initialize_recovered, join_patiently, serve};
use super::master::{HEARTBEAT_TIMEOUT, Master};
use super::shared::Shared;
use super::shared::registration::{is_rejection, union};
use super::storage::{CloseReason, Lifecycle as _};
use super::worker::heartbeat;
use crate::api::{NodeKind, Quarantine};
use crate::clock::wall_clock_ms;
use crate::error::{Error, ErrorCode, Result};
use crate::parallel::parallel_map;
use crate::store::data_dir::DataDir;
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// Covers a round of heartbeats that waits for a silent master, and the next one.
const RECOVERY_LISTENING_TIME: Duration = Duration::from_secs(3);
/// A round of heartbeats that waits for a silent master, and the wait for the next one, in milliseconds.
const SLOW_ROUND_MS: u128 = heartbeat::TIMEOUT.as_millis() + heartbeat::INTERVAL.as_millis();
// Otherwise a recovery could begin before every live server has been in contact.
const _: () = assert!(RECOVERY_LISTENING_TIME.as_millis() > SLOW_ROUND_MS);
// Otherwise one silent master would make live workers look down to the other masters.
const _: () = assert!(HEARTBEAT_TIMEOUT.as_millis() > SLOW_ROUND_MS);

/// Rebuilds the topology from the workers, and returns the findings. Unless this is a dry run, the master of the server
/// `node` then starts anew with that topology, as the only one. Blocks.
///
/// # Errors
///
/// [`ErrorCode::Conflict`] if the masters have a quorum, or the reports are inconsistent.
pub fn recover_masters(node: &Node, dry_run: bool) -> Result<Vec<String>> {
    if !node.shared.is_server() {
        return Err(Error::new(ErrorCode::Conflict, "this node is not a server")
            .hint("start a master with --recover"));
    }
    let (index, group) = node.index().zip(node.group()).ok_or_else(|| {
        Error::new(ErrorCode::Conflict, "this server has not opened a replica")
            .hint("promote one that has its data")
    })?;
    // This server may have missed that others have joined, but they contact their peers.
    std::thread::sleep(RECOVERY_LISTENING_TIME.saturating_sub(node.started_at.elapsed()));
    let others = union(&node.options().peers, &node.shared.founding.recent_contacts());
    let recovered = rebuild_topology(&node.shared.peers, &[node.address().to_owned()], &others)?;
    let loss = recovered.assess_survivor(index, group, wall_clock_ms())?;
    let mut notes = recovered.notes.clone();
    if dry_run {
        // Otherwise, the promotion that follows reports it.
        notes.push(loss);
    } else {
        let mut pending = node.roles.recovered.lock();
        *pending = Some(recovered);
        node.master()?.retire();
    }
    Ok(notes)
}

/// Runs `master` in `dir`, and then its successors, until the server stops. `dir` is an error if it is damaged.
pub fn supervise(node: &Node, mut master: Arc<Master>, mut dir: Result<DataDir>) {
    loop {
        let (is_replaceable, error) = match dir.and_then(|dir| start(&node.shared, &master, dir)) {
            Ok(()) => {
                let error = wait_for_failure(node, &master);
                (is_rejection(&error), error)
            }
            Err(error) => {
                // A call to a replica that has failed says only that it has stopped.
                let error = poll_failure(node, &master).unwrap_or(error);
                (is_rejection(&error) || error.code() == ErrorCode::Corrupt, error)
            }
        };
        if node.is_stopping() {
            return;
        }
        log::warn!("this server's master has stopped, but its worker continues: {}", error.detail());
        master.retire();
        if let Some(reason) = Quarantine::of(&error) {
            master.store.quarantine(reason);
        } else if let Err(error) = master.store.close(CloseReason::Restart) {
            log::debug!("cannot close the master: {error}");
        }
        dir = replace(node, &mut master, is_replaceable, &error);
    }
}

/// Waits until a new master may start, puts it in the place of `master`, which `cause` has stopped, and
/// returns its directory.
fn replace(node: &Node, master: &mut Arc<Master>, is_replaceable: bool, cause: &Error) -> Result<DataDir> {
    let roles = &node.roles;
    if is_replaceable {
        // The old one would keep answering from its last topology.
        *master = roles.replace_master(master);
    }
    while roles.recovered.lock().is_none() && !(is_replaceable && is_dispensable(node)) {
        if is_replaceable {
            // The worker knows the masters only once it has read its directory.
            master.store.explain_absence(stopped_master(
                cause,
                node.address(),
                node.view().masters.len() != 1,
            ));
        }
        if node.is_stopping() {
            return Err(Error::new(ErrorCode::Closed, "this server is stopping"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    // Under the lock, so that a recovery either is taken here or retires the new master.
    let mut pending = roles.recovered.lock();
    let recovered = pending.take();
    *master = roles.replace_master(master);
    drop(pending);
    let mut dir = begin_anew(master)?;
    match recovered {
        Some(recovered) => initialize_recovered(master, &mut dir, &recovered)?,
        None => log::info!("joining the masters again, with a new directory"),
    }
    Ok(dir)
}

fn start(shared: &Shared, master: &Arc<Master>, mut dir: DataDir) -> Result<()> {
    if !dir.is_bootstrapped() {
        join_patiently(master, &mut dir, &shared.founding.cluster().unwrap_or_default())?;
    }
    serve(master, dir)
}

/// Returns why `master` must stop.
fn wait_for_failure(node: &Node, master: &Master) -> Error {
    let shared = &*node.shared;
    let mut must_warn = shared.options.peers.is_empty() && shared.options.cluster_id.is_none();
    while !master.is_stopping() {
        if must_warn && shared.view().masters.len() > 1 {
            must_warn = false;
            log::warn!(
                "this server has no --peers, although it is not alone; add the option before the next start, or it \
                 may create a second cluster if it loses its disk"
            );
        }
        std::thread::sleep(POLL_INTERVAL);
        if let Some(error) = master.take_rejection() {
            return error;
        }
        if shared.routes.version().0 > master.topology().version().0 {
            return Error::new(ErrorCode::Conflict, "it was excluded by master recovery");
        }
        if let Some(failure) = poll_failure(node, master) {
            return failure;
        }
    }
    Error::new(ErrorCode::Closed, "it was told to stop")
}

/// Returns the error that has stopped the replica of `master`, if any. If that is an old copy, the worker
/// becomes suspect: it is on the same disk, and its own witnesses may be down.
fn poll_failure(node: &Node, master: &Master) -> Option<Error> {
    let failure = master.store.poll_failure()?;
    if failure.code() == ErrorCode::Outdated
        && !node.is_stopping()
        && let Some(worker) = node.as_worker()
        && let Err(error) = worker.store.suspect()
    {
        log::error!("do not restart this server until its worker has caught up: {error}");
    }
    Some(failure)
}

/// Returns whether the other masters have a leader, and have accepted the worker. If they reject the worker too, the
/// whole directory is at fault.
fn is_dispensable(node: &Node) -> bool {
    let is_removed = node.index().is_some_and(|index| node.view().is_removed(index));
    if is_removed || !node.as_worker().is_some_and(|worker| worker.heartbeat.is_registered()) {
        return false;
    }
    let peers = &node.shared.peers;
    let identify = |address: &String| peers.identify(NodeKind::Master, address, IDENTIFY_TIMEOUT);
    let mut replies = parallel_map(&node.view().masters, identify).into_iter().flatten();
    replies.any(|reply| reply.has_leader && Some(&*reply.view.cluster) == peers.cluster())
}
