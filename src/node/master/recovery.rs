//! Recovery from the loss of all masters, and detection of stale masters.
//!
//! Every worker caches the topology, so [`recover_topology`] can rebuild it from the workers' reports. A
//! master that was left out of a recovery, or runs on an old copy of its data directory, stops as soon as
//! [`check_with_workers`] finds workers with a newer topology.

use super::Master;
use crate::api::NodeKind;
use crate::clock::{Instant, wall_clock_ms};
use crate::cluster::founding::pin_accepts;
use crate::cluster::messages::RecoveryReport;
use crate::cluster::topology::{RecoveredTopology, Topology, recover};
use crate::error::{Error, ErrorCode, Result};
use crate::node::config::NodeOptions;
use crate::node::peers::Peers;
use crate::node::peers::endpoints::Identification;
use crate::node::shared::registration::{check_not_a_copy, union};
use crate::node::storage::Lifecycle as _;
use crate::node::storage::bootstrap::has_stores;
use crate::parallel::parallel_map;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Timeout of a request during recovery.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a request during the staleness check, which delays startup and the control loop.
const CHECK_TIMEOUT: Duration = Duration::from_millis(700);

/// Rebuilds the topology from `workers` and all other workers known to them. Does not modify
/// any state.
///
/// # Errors
///
/// Returns [`ErrorCode::Conflict`] if the data directory has a topology, a master of the cluster is running,
/// or the reports are inconsistent, and [`ErrorCode::Unreachable`] if a listed worker does not respond.
pub fn recover_topology(options: &NodeOptions, workers: &[String]) -> Result<RecoveredTopology> {
    options.check()?;
    check_empty(options, has_stores(&options.data)?)?;
    let recovered = rebuild_topology(&Peers::new(options)?, workers, &[])?;
    let cluster = &recovered.topology.cluster;
    if options.cluster_id.as_ref().is_some_and(|pinned| !pin_accepts(pinned, cluster))
        || options.from_cluster.as_ref() == Some(cluster)
    {
        let detail = format!("the workers belong to cluster {cluster}, which this master must not join");
        return Err(
            Error::new(ErrorCode::Conflict, detail).hint("correct --recover, --cluster-id or --from-cluster")
        );
    }
    Ok(recovered)
}

/// Like [`recover_topology`], starting from `workers`, and from those `candidates` that respond. The masters of servers
/// may keep running if they have no leader, because they replace themselves afterwards.
pub fn rebuild_topology(
    peers: &Peers,
    workers: &[String],
    candidates: &[String],
) -> Result<RecoveredTopology> {
    let reports = collect_reports(workers, candidates, peers)?;
    let masters: BTreeSet<&String> = reports.iter().flat_map(|reply| &reply.topology.masters).collect();
    let masters: Vec<&String> = masters.into_iter().collect();
    let replies = parallel_map(&masters, |master| peers.identify(NodeKind::Master, master, REPORT_TIMEOUT));
    for (master, reply) in masters.iter().zip(replies) {
        let Ok(Identification { view, kind: NodeKind::Master, is_server, has_leader, .. }) = reply else {
            continue;
        };
        if reports.iter().any(|reply| reply.report.cluster != view.cluster) {
            continue;
        }
        if is_server && has_leader {
            let detail = format!("the masters need no recovery: the one at {master} has a quorum");
            return Err(Error::new(ErrorCode::Conflict, detail).hint("see `catstore status`"));
        }
        if !is_server {
            return Err(Error::new(ErrorCode::Conflict, format!("the master at {master} is running")).hint(
                "join it with --join; if a majority of the masters is permanently lost, stop the remaining \
                 ones before recovering",
            ));
        }
    }
    // Of two recoveries that know nothing of each other, the later one is what the operator wants.
    let newest = reports.iter().map(|reply| reply.topology.version().0).max().unwrap_or_default();
    recover(&reports, wall_clock_ms().saturating_sub(newest))
}

/// Rejects an initialized data directory: a stored topology is never replaced by a reconstructed one.
pub fn check_empty(options: &NodeOptions, has_stores: bool) -> Result<()> {
    if !has_stores {
        return Ok(());
    }
    let data = options.data.display();
    Err(Error::new(
        ErrorCode::Conflict,
        format!("cannot recover into {data}: it already contains a topology"),
    )
    .hint("start this master without --recover, or recover into an empty --data directory"))
}

/// Queries the `required` workers, which must respond, the `candidates`, and then every worker that a report mentions.
fn collect_reports(required: &[String], candidates: &[String], peers: &Peers) -> Result<Vec<RecoveryReport>> {
    let mut queried: BTreeSet<String> = BTreeSet::new();
    let mut reports: Vec<RecoveryReport> = Vec::new();
    let mut next: Vec<String> = union(required, candidates);
    while !next.is_empty() {
        let replies = parallel_map(&next, |address| peers.recovery_report(address, REPORT_TIMEOUT));
        for (address, result) in next.iter().zip(replies) {
            match result {
                // One worker may be reachable at two addresses.
                Ok(reply) if reports.iter().any(|other| other.run_id == reply.run_id) => {}
                Ok(reply) => reports.push(reply),
                Err(error) if required.contains(address) => {
                    return Err(Error::new(error.code(), format!("{address}: {}", error.detail())).hint(
                        "--recover needs the addresses of running workers; workers keep serving \
                             without a master",
                    ));
                }
                Err(error) => log::debug!("{address}: {error}"),
            }
        }
        queried.extend(next);
        let known: BTreeSet<String> =
            reports.iter().flat_map(|reply| worker_addresses(&reply.topology)).collect();
        next = known.difference(&queried).cloned().collect();
    }
    Ok(reports)
}

fn worker_addresses(topology: &Topology) -> Vec<String> {
    let current = topology.workers.values().filter(|entry| entry.removal_reason.is_none());
    current.map(|entry| entry.address.clone()).collect()
}

/// Fails with `Conflict` if the workers have a newer topology than this master, or if another process serves
/// this master's data directory. Blocks.
///
/// Workers only receive committed topologies, so a leader with an older topology must be running on a stale copy of
/// its data directory and would miss nodes that have since joined or been removed. A follower may simply be
/// lagging.
pub fn check_with_workers(master: &Master, claimant: Option<String>) -> Result<()> {
    let topology = master.topology();
    let addresses = union(&worker_addresses(&topology), claimant.as_slice());
    let reports =
        parallel_map(&addresses, |address| master.shared.peers.recovery_report(address, CHECK_TIMEOUT));
    let reports = reports.into_iter().flatten().map(|reply| reply.topology);
    let reports: Vec<Topology> = reports.filter(|other| other.cluster == topology.cluster).collect();
    // The leader may have replicated a change to others before applying it.
    let committed = committed_topology(master);
    let own = topology.version().0;
    let newest = reports.iter().map(Topology::version).max().unwrap_or_default();
    if newest.0 > own {
        let detail = format!(
            "this master was excluded by master recovery: the workers follow incarnation {}, but it has \
             incarnation {own}",
            newest.0
        );
        return Err(Error::new(ErrorCode::Conflict, detail)
            .hint("its data directory cannot be reused; rejoin with an empty --data directory and --join"));
    }
    if let Some(committed) = committed.filter(|committed| newest > committed.version()) {
        let detail = format!(
            "this master's data directory is stale: it ends at epoch {}, but the workers have seen epoch {}",
            committed.epoch, newest.1
        );
        return Err(Error::new(ErrorCode::Conflict, detail).hint(
            "recover the topology from the workers: use an empty --data directory and pass a worker's \
             address to --recover",
        ));
    }
    let Some(info) = master.store.info() else { return Ok(()) };
    let mut masters: BTreeSet<String> = reports.into_iter().flat_map(|other| other.masters).collect();
    masters.extend(master.addresses(|index| Some(&index) == master.index.get()));
    let masters: Vec<String> = masters.into_iter().collect();
    parallel_map(&masters, |address| check_not_a_copy(&master.shared, NodeKind::Master, &info.uuid, address))
        .into_iter()
        .collect()
}

/// Returns the topology with all committed changes, or `None` unless this master is the leader. Blocks.
fn committed_topology(master: &Master) -> Option<Arc<Topology>> {
    let replica = master.store.replica().ok()?;
    let snapshot = replica.confirmed_snapshot_blocking(Instant::now() + REPORT_TIMEOUT).ok()?;
    Some(Arc::clone(&snapshot.published))
}
