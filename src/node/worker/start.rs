//! Worker startup.
//!
//! A new worker waits for the masters to assign its index. A restarted worker waits only briefly, which gives the
//! masters a chance to reject a copied data directory, and then starts serving with its cached topology.

use super::Assignment;
use super::verify::await_first_snapshot;
use crate::cluster::membership::raft_id;
use crate::cluster::messages::RegisterRequest;
use crate::cluster::topology::Topology;
use crate::error::{Error, ErrorCode, Result};
use crate::node::Node;
use crate::node::config::WorkerOptions;
use crate::node::config::address::check_same_scope;
use crate::node::peers::endpoints::Standing;
use crate::node::peers::known_addresses;
use crate::node::peers::registration::{
    check_not_a_copy, is_rejection, register, register_new, register_request,
};
use crate::node::storage::bootstrap::{bootstrap_worker, promote_worker, read_topology, save_topology};
use crate::store::data_dir::DataDir;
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
    node.set_info(&address, &dir, random_u64()?, Standing::Joining);
    // A worker starts once per process.
    let _ = node.worker()?.masters.set(options.masters.clone());
    serve(node, options, dir, None)?;
    let index = node.index().unwrap_or_default();
    Ok(format!("ready worker {index} at {} data {}", node.url(&address), node.data_dir()))
}

/// Registers the worker, opens its store in `dir`, and waits until that has a replica. If `cluster` is set, an empty
/// directory joins no other. Blocks.
pub fn serve(
    node: &Arc<Node>,
    options: &WorkerOptions,
    mut dir: DataDir,
    cluster: Option<String>,
) -> Result<()> {
    let (worker, instance_id) = (node.worker()?, node.info().map_or(0, |info| info.instance_id));
    let masters = worker.configured_masters();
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
        cluster: identity.cluster.clone().or(cluster),
        sentinel_port: options.node.sentinel.as_ref().map(|sentinel| sentinel.port),
        clone: options.clone,
        replace: options.replace,
        accept_data_loss: options.accept_data_loss,
        topology_version: node.topology_version(),
        ..register_request(node, run_id, identity)
    };
    // An interrupted promotion must also be confirmed by a master before the worker starts serving.
    let reply = if identity.index.is_none() || !dir.is_bootstrapped() || identity.pending_promotion.is_some()
    {
        const HINT: &str = "start a master with `catstore master PORT`, or specify one with --master ADDR";
        Some(register_new(node, NodeKind::Worker, masters, &request, HINT)?)
    } else {
        match register(node, NodeKind::Worker, masters, &view.masters, &request, RESTART_TIMEOUT) {
            Err(error) if is_rejection(&error) => return Err(error),
            reply => reply.ok(),
        }
    };
    if let Some(reply) = &reply {
        if !reuses_run_id {
            dir.confirm_start()?;
        }
        bootstrap_worker(&mut dir, reply, options.node.cache)?;
        if reply.topology.group(reply.group).promoted == Some(reply.index) {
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
    node.peers.set_identity(&cluster, raft_id(index), node.address());
    // A worker starts once per process.
    let _ = worker.assignment.set(Assignment { cluster, index, group });
    worker.incarnation.store(identity.incarnation, Ordering::Relaxed);
    // A fenced worker would serve stale data, and lose any write that it acknowledged.
    if node.view().is_fenced(group, index, identity.incarnation) {
        return Err(worker.removal_error(node, &format!("fenced: group {group} has continued without it")));
    }
    worker.apply_view(node);
    worker.store.start(dir)?;
    worker.apply_view(node);
    worker.heartbeat.spawn(Arc::clone(node), request, reply.is_some() && !reuses_run_id)?;
    worker.migration.spawn(Arc::clone(node))?;
    // Only a new clone, or one whose first snapshot was interrupted, has no Raft configuration.
    if worker.store.replica().is_ok_and(|replica| replica.stats().voters.is_empty()) {
        await_first_snapshot(node)?;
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
