//! Worker startup.
//!
//! A new worker waits for the masters to assign its index. A restarted worker waits only briefly, which gives the
//! masters a chance to reject a copied data directory, and then starts serving with its cached topology.

use super::verify::await_first_snapshot;
use super::{Assignment, awaits_orders};
use crate::api::Quarantine;
use crate::cluster::founding::DirectoryState;
use crate::cluster::membership::raft_id;
use crate::cluster::messages::RegisterRequest;
use crate::cluster::topology::Topology;
use crate::error::{Error, ErrorCode, Result};
use crate::node::config::WorkerOptions;
use crate::node::config::address::check_same_scope;
use crate::node::shared::known_addresses;
use crate::node::shared::registration::{
    Waiter, check_not_a_copy, is_rejection, register, register_new, register_request,
};
use crate::node::storage::Lifecycle as _;
use crate::node::storage::bootstrap::{bootstrap_worker, promote_worker, read_topology, save_topology};
use crate::node::{Exit, Node};
use crate::replica::Probation;
use crate::store::data_dir::{DataDir, quarantine};
use crate::store::identity::NodeKind;
use crate::system::random_u64;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a restarted worker waits for each master before it starts serving.
const RESTART_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the worker and returns the line to print once it is ready. Blocks.
pub fn start(node: &Arc<Node>, options: &WorkerOptions, port: u16) -> Result<String> {
    let address = options.node.advertised_address(port, options.masters.first().map(String::as_str));
    options.masters.iter().try_for_each(|master| check_same_scope(&address, master))?;
    node.check_certificate(&address, 0)?;
    let dir = DataDir::open(&options.node.data, NodeKind::Worker)?;
    known_addresses::load(dir.path());
    node.set_info(&address, &dir, random_u64()?);
    match dir.identity().cluster.clone() {
        Some(cluster) => node.founding.set_cluster(cluster, None),
        None => node.founding.set_state(DirectoryState::Joining),
    }
    // A worker starts once per process.
    let _ = node.worker()?.masters.set(options.masters.clone());
    serve(node, options, dir, Probation::default())?;
    let index = node.index().unwrap_or_default();
    Ok(format!("ready worker {index} at {} data {}", node.url(&address), node.data_dir()))
}

/// Registers the worker, opens its store in `dir`, and waits until that has a replica. Blocks.
pub fn serve(
    node: &Arc<Node>,
    options: &WorkerOptions,
    mut dir: DataDir,
    mut probation: Probation,
) -> Result<()> {
    let (worker, instance_id) = (node.worker()?, node.info().map_or(0, |info| info.instance_id));
    let masters = worker.configured_masters();
    let path = dir.path().to_owned();
    let is_new = !dir.is_bootstrapped();
    let quarantine_or_fail =
        |error: Error| match Quarantine::of(&error).filter(|_| awaits_orders(node, &error)) {
            Some(reason) => quarantine(&path, reason),
            None => Err(error),
        };
    dir.check_not_quarantined().or_else(quarantine_or_fail)?;
    let cached = read_topology(dir.path());
    let is_same_cluster = |topology: &Topology| dir.identity().cluster.as_ref() == Some(&topology.cluster);
    if let Some(topology) = cached.filter(is_same_cluster) {
        node.update_view(&topology);
    }
    // Check before incrementing the start count, or a copy's start count could catch up with the original's.
    let view = node.view();
    if let Some((_, last)) = dir.identity().index.and_then(|index| view.worker(index)) {
        check_not_a_copy(node, &last.address)?;
    }
    // The new start count must be on disk before a master learns of it.
    let run_id = dir.record_start(instance_id)?;
    // If the masters never confirmed an earlier run, its run ID is reused. Any copy of the data directory made
    // since then has the same ID.
    let reuses_run_id = run_id != instance_id;
    worker.store.run_id.store(run_id, Ordering::Relaxed);
    let identity = dir.identity();
    let mut request = RegisterRequest {
        group_incarnation: identity.incarnation,
        cluster: identity.cluster.clone().or_else(|| node.founding.cluster()),
        sentinel_port: options.node.sentinel.as_ref().map(|sentinel| sentinel.port),
        clone: options.clone,
        replace: options.replace.as_ref().and_then(|index| index.parse().ok()),
        replace_name: options.replace.clone().filter(|name| name.parse::<u32>().is_err()),
        quarantine: dir.quarantine(),
        accept_data_loss: options.accept_data_loss,
        topology_version: node.topology_version(),
        ..register_request(node, run_id, identity)
    };
    // An interrupted promotion must also be confirmed by a master before the worker starts serving.
    let reply = if identity.index.is_none() || !dir.is_bootstrapped() || identity.pending_promotion.is_some()
    {
        const HINT: &str = "start a master with `catstore master PORT`, or specify one with --master ADDR";
        match register_new(node, NodeKind::Worker, masters, &request, HINT) {
            // The member was removed before it had a replica.
            Err(error) if awaits_orders(node, &error) && !dir.is_bootstrapped() => {
                node.request_stop(Exit::SetAside);
                return Err(error);
            }
            Err(error) => quarantine_or_fail(error).map(|()| None)?,
            reply => reply.ok(),
        }
    } else {
        match register(node, NodeKind::Worker, masters, &view.masters, &request, RESTART_TIMEOUT) {
            Err(error) if is_rejection(&error) => quarantine_or_fail(error).map(|()| None)?,
            reply => reply.ok(),
        }
    };
    if let Some(reply) = &reply {
        if !reuses_run_id {
            dir.confirm_start()?;
        }
        bootstrap_worker(&mut dir, reply, options.node.cache)?;
        if reply.topology.group(reply.group).promoted == Some(reply.index) && dir.quarantine().is_none() {
            promote_worker(&mut dir, reply.incarnation)?;
        }
        if node.update_view(&reply.topology) {
            save_topology(dir.path(), &reply.topology);
        }
    }
    let identity = dir.identity().clone();
    let (Some(index), Some(group), Some(cluster)) = (identity.index, identity.group, identity.cluster) else {
        let detail = format!("{} does not contain a worker identity", dir.path().display());
        return Err(Error::new(ErrorCode::Corrupt, detail));
    };
    (request.index, request.cluster) = (Some(index), Some(cluster.clone()));
    if node.founding.cluster().is_none() {
        node.founding.set_cluster(cluster.clone(), None);
    }
    node.peers.set_identity(&cluster, raft_id(index), node.address());
    // A worker starts once per process.
    let _ = worker.assignment.set(Assignment { cluster, index, group });
    worker.incarnation.store(identity.incarnation, Ordering::Relaxed);
    worker.check_not_fenced(node).or_else(quarantine_or_fail)?;
    worker.apply_view(node);
    // A sole voter may be a snapshot from before its group grew. So may the master of its server.
    probation.alone_millis = match () {
        () if is_new => 0,
        () if node.view().group(group).is_some_and(|group| group.members.len() > 1) => probation.millis,
        () if reply.is_some() && node.server.is_none() => 0,
        () => probation.alone_millis.max(node.founding.listening_time.as_millis() as u64),
    };
    worker.store.start(dir, probation).or_else(quarantine_or_fail)?;
    worker.apply_view(node);
    worker.heartbeat.spawn(Arc::clone(node), request, reply.is_some() && !reuses_run_id)?;
    worker.migration.spawn(Arc::clone(node))?;
    let mut waiter = Waiter::new(node);
    // A sole voter is ready only once it leads.
    while worker.store.stats().is_some_and(|stats| stats.is_on_probation && stats.voters == [index]) {
        waiter.wait("the other members have not answered yet")?;
    }
    // Only a new clone, or one whose first snapshot was interrupted, has no Raft configuration.
    if worker.store.replica().is_ok_and(|replica| replica.stats().voters.is_empty()) {
        // The replica's own failure is handled where it is found, and may lead to a quarantine.
        await_first_snapshot(node).or_else(|error| {
            if node.server.is_some() && error.code() != ErrorCode::Corrupt { Ok(()) } else { Err(error) }
        })?;
    }
    explain_missing_slots(node, group, index);
    Ok(())
}

/// Logs what to do if `group` has no slots and too few members to receive any.
fn explain_missing_slots(node: &Node, group: u32, index: u32) {
    let view = node.view();
    let owners = view.groups.iter().filter(|owner| view.slots.count(owner.group) > 0);
    let sizes = owners.map(|owner| owner.members.iter().filter(|member| member.vote_eligible).count());
    // The number of voters in a group is the largest odd number that does not exceed its count of eligible members.
    let voters = sizes.max().unwrap_or_default().saturating_sub(1) | 1;
    let missing = view.group(group).map_or(0, |group| voters.saturating_sub(group.members.len()));
    if missing > 0 && view.slots.count(group) == 0 {
        let master = view.masters.first().map_or("ADDR", String::as_str);
        let command = match &node.server_group {
            Some(name) => format!("catstore server --group {name}"),
            None => format!("catstore worker PORT --master {master} --clone {index}"),
        };
        log::info!(
            "group {group} receives no slots until it has {voters} voters like the existing groups; add \
             {missing} more with `{command}`, or run `catstore rebalance --accept-fewer-copies`"
        );
    }
}
