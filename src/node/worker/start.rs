//! Worker startup.
//!
//! A new worker waits for the masters to assign its index. A restarted worker waits only briefly, which gives the
//! masters a chance to reject a copied data directory, and then starts serving with its cached topology.

use super::verify::await_first_snapshot;
use super::{Assignment, Worker};
use crate::api::{NodeKind, Quarantine};
use crate::cluster::membership::raft_id;
use crate::cluster::messages::{RegisterReply, RegisterRequest};
use crate::cluster::waiting::{Cause, Wait};
use crate::error::{Error, ErrorCode, Result};
use crate::node::shared::registration::{
    Waiter, check_not_a_copy, is_rejection, register, register_new, register_request,
};
use crate::node::shared::{Exit, Shared, spawn_thread};
use crate::node::storage::Lifecycle as _;
use crate::node::storage::bootstrap::{bootstrap_worker, promote_worker, read_topology, save_topology};
use crate::replica::Probation;
use crate::router::Router;
use crate::store::data_dir::{DataDir, quarantine};
use crate::store::identity::Identity;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a restarted worker waits for each master before it starts serving.
const RESTART_TIMEOUT: Duration = Duration::from_secs(1);

/// Registers the worker, opens its store in `dir`, and waits until that has a replica. Blocks.
pub fn serve(
    worker: &Arc<Worker>,
    router: &Arc<Router>,
    mut dir: DataDir,
    mut probation: Probation,
) -> Result<()> {
    let shared = &*worker.shared;
    let path = dir.path().to_owned();
    let is_new = !dir.is_bootstrapped();
    let tolerate = |error| quarantine_or_fail(worker, &path, error);
    if shared.is_server() {
        let worker = Arc::clone(worker);
        let path = path.clone();
        spawn_thread("set-aside", move || worker.keep_set_aside(&path))?;
    }
    dir.check_not_quarantined().or_else(tolerate)?;
    if let Some(cached) = read_topology(&path)
        && dir.identity().cluster.as_ref() == Some(&cached.cluster)
    {
        shared.adopt(&cached);
    }

    // Check before incrementing the start count, or a copy's start count could catch up with the original's.
    if let Some(index) = dir.identity().index
        && let Some((_, last)) = shared.view().worker(index)
    {
        check_not_a_copy(shared, NodeKind::Worker, &dir.identity().uuid, &last.address)?;
    }
    // The new start count must be on disk before a master learns of it.
    let run_id = dir.record_start(shared.instance_id)?;
    // If the masters never confirmed an earlier run, its run ID is reused. Any copy of the data directory made
    // since then has the same ID.
    let reuses_run_id = run_id != shared.instance_id;
    worker.store.run_id.store(run_id, Ordering::Relaxed);

    // Register, and store what the masters have decided.
    let mut request = first_request(worker, run_id, &dir);
    let reply = register_at_start(worker, &dir, &request)?;
    if let Some(reply) = &reply {
        if !reuses_run_id {
            dir.confirm_start()?;
        }
        bootstrap_worker(&mut dir, reply, shared.options.cache)?;
        if reply.topology.group(reply.group).promoted == Some(reply.index) && dir.quarantine().is_none() {
            promote_worker(&mut dir, reply.incarnation)?;
        }
        if shared.adopt(&reply.topology) {
            save_topology(&path, &reply.topology);
        }
        worker.confirm_topology();
    }
    let Assignment { cluster, index, group } = publish_assignment(worker, &dir)?;
    request.index = Some(index);
    request.cluster = Some(cluster);
    worker.check_not_fenced().or_else(tolerate)?;
    worker.apply_view();

    // Open the store. A sole voter may be a snapshot from before its group grew. So may the master of its server.
    probation.alone_millis = if is_new {
        0
    } else if shared.view().group(group).is_some_and(|group| group.members.len() > 1) {
        probation.millis
    } else if reply.is_some() && !shared.is_server() {
        0
    } else {
        probation.alone_millis.max(shared.founding.listening_time.as_millis() as u64)
    };
    worker.store.start(dir, probation).or_else(tolerate)?;
    worker.apply_view();
    let is_registered = reply.is_some() && !reuses_run_id;
    worker.heartbeat.spawn(Arc::clone(worker), Arc::clone(router), request, is_registered)?;
    worker.migration.spawn(Arc::clone(worker), Arc::clone(router))?;

    await_replica(worker, index)?;
    explain_missing_slots(shared, group, index);
    Ok(())
}

/// Puts the directory `path` in quarantine if the worker keeps running after `error`, and fails with it otherwise.
fn quarantine_or_fail(worker: &Worker, path: &Path, error: Error) -> Result<()> {
    match Quarantine::of(&error) {
        Some(reason) if worker.awaits_orders(&error) => quarantine(path, reason),
        Some(_) | None => Err(error),
    }
}

fn first_request(worker: &Worker, run_id: u64, dir: &DataDir) -> RegisterRequest {
    let Worker { shared, options, .. } = worker;
    let identity = dir.identity();
    RegisterRequest {
        group_incarnation: identity.incarnation,
        cluster: identity.cluster.clone().or_else(|| shared.founding.cluster()),
        sentinel_port: shared.options.sentinel.as_ref().map(|sentinel| sentinel.port),
        sentinel_data_port: shared.options.sentinel.as_ref().map(|sentinel| sentinel.data_port),
        cluster_port: shared.options.cluster_port,
        clone: options.clone,
        replace: options.replace.as_ref().and_then(|index| index.parse().ok()),
        replace_name: options.replace.clone().filter(|name| name.parse::<u32>().is_err()),
        quarantine: dir.quarantine(),
        accept_data_loss: options.accept_data_loss,
        topology_version: shared.routes.version(),
        ..register_request(shared, run_id, dir)
    }
}

/// Returns the reply of the masters, or `None` if the worker starts without one.
fn register_at_start(
    worker: &Worker,
    dir: &DataDir,
    request: &RegisterRequest,
) -> Result<Option<RegisterReply>> {
    const HINT: &str = "start a master with `catstore master PORT`, or specify one with --master ADDR";
    let shared = &*worker.shared;
    let masters = worker.configured_masters();
    let identity = dir.identity();
    // An interrupted promotion must also be confirmed by a master before the worker starts serving.
    let needs_reply =
        identity.index.is_none() || !dir.is_bootstrapped() || identity.pending_promotion.is_some();
    let result = if needs_reply {
        register_new(shared, NodeKind::Worker, &masters, request, HINT)
    } else {
        register(shared, NodeKind::Worker, &masters, &shared.view().masters, request, RESTART_TIMEOUT)
    };
    let error = match result {
        Ok(reply) => return Ok(Some(reply)),
        Err(error) => error,
    };
    // The member was removed before it had a replica.
    if worker.awaits_orders(&error) && !dir.is_bootstrapped() {
        shared.request_stop(Exit::SetAside);
        return Err(error);
    }
    if needs_reply || is_rejection(&error) {
        quarantine_or_fail(worker, dir.path(), error)?;
    }
    Ok(None)
}

/// Makes the identity in `dir` known to the rest of the node.
fn publish_assignment(worker: &Worker, dir: &DataDir) -> Result<Assignment> {
    let shared = &*worker.shared;
    let Identity { index: Some(index), group: Some(group), cluster: Some(cluster), incarnation, .. } =
        dir.identity().clone()
    else {
        let detail = format!("{} does not contain a worker identity", dir.path().display());
        return Err(Error::new(ErrorCode::Corrupt, detail));
    };
    if shared.founding.cluster().is_none() {
        shared.founding.set_cluster(cluster.clone(), None);
    }
    shared.peers.set_identity(&cluster, shared.address());
    worker.store.transport().set_local_member(raft_id(index));
    worker.incarnation.store(incarnation, Ordering::Relaxed);
    Ok(worker.assignment.get_or_init(|| Assignment { cluster, index, group }).clone())
}

/// Waits until worker `index` has the data of its group, and leads it if no other member can.
fn await_replica(worker: &Worker, index: u32) -> Result<()> {
    let mut waiter = Waiter::new(&worker.shared);
    while worker.store.stats().is_some_and(|stats| stats.is_on_probation && stats.voters == [index]) {
        waiter.wait(worker.shared.probation_wait())?;
    }
    // Only a new clone, or one whose first snapshot was interrupted, has no Raft configuration.
    if worker.store.stats().is_none_or(|stats| !stats.voters.is_empty()) {
        return Ok(());
    }
    let copying = Wait::new(Cause::Admission, "this node is waiting for a copy of the data of its group");
    waiter.announce(
        copying.remedy("use another node; `catstore status` shows the progress, or what prevents it"),
    );
    match await_first_snapshot(worker) {
        // The replica's own failure is handled where it is found, and may lead to a quarantine.
        Err(error) if worker.shared.is_server() && error.code() != ErrorCode::Corrupt => Ok(()),
        result => result,
    }
}

/// Logs what to do if `group` has no slots and too few members to receive any.
fn explain_missing_slots(shared: &Shared, group: u32, index: u32) {
    let view = shared.view();
    let owners = view.groups.iter().filter(|owner| view.slots.count(owner.group) > 0);
    let sizes = owners.map(|owner| owner.members.iter().filter(|member| member.vote_eligible).count());
    // The number of voters in a group is the largest odd number that does not exceed its count of eligible members.
    let voters = sizes.max().unwrap_or_default().saturating_sub(1) | 1;
    let missing = view.group(group).map_or(0, |group| voters.saturating_sub(group.members.len()));
    if missing > 0 && view.slots.count(group) == 0 {
        let master = view.masters.first().map_or("ADDR", String::as_str);
        let advice = match &shared.options.server_group {
            Some(name) => format!("start {missing} more of the servers of group {name}"),
            None => format!(
                "add {missing} more with `catstore worker PORT --master {master} --clone {index}`, or run \
                 `catstore rebalance --accept-fewer-copies`"
            ),
        };
        log::info!(
            "group {group} receives no slots until it has {voters} voters like the existing groups; {advice}"
        );
    }
}
