//! Health checking: determines whether this node can serve requests. `/health`, `/readyz`, `PING` and `ROLE` all
//! use [`check`].
//!
//! A node is healthy if its own replica works and has a known leader, and if the nodes that it forwards to
//! respond. A member of a group that owns slots must be able to reach the group's leader. A master, or a worker
//! without slots, must be able to reach at least one group that owns slots; requiring all of them would let one
//! failed group take every node out of a load balancer. A cluster without workers has nothing to reach, and is
//! healthy.
//!
//! [`check`] only reads state. Two background threads do the I/O: one probes the disk, the other the upstream
//! nodes.

use crate::error::{Error, ErrorCode, Result};
use crate::node::worker::awaits_slots;
use crate::node::{Node, spawn_thread};
use crate::replica::Leader;
use crate::router::NO_QUORUM_HINT;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(3);
const UPSTREAM_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The interval after a failed probe. It is short so that recovery is noticed quickly.
const UPSTREAM_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const UPSTREAM_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A node is unhealthy after this long without a successful probe. This is longer than an election takes.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(3);

/// Checks that a request to this node can succeed now. Does no I/O.
pub fn check(node: &Node) -> Result<()> {
    if node.is_stopping() {
        return Err(Error::new(ErrorCode::Closed, "this node is stopping").hint("use another node"));
    }
    node.state.check_formed()?;
    node.check_server_ready()?;
    node.store().check_health()?;
    if !node.is_worker() {
        node.check_routes()?;
    }
    if let Some(worker) = node.as_worker() {
        let replica = worker.store.replica()?;
        if replica.is_catching_up() || awaits_slots(&replica)? {
            return Err(Error::new(ErrorCode::NotReady, "this worker is still catching up with its group")
                .hint("use another node; run `catstore status` to see the progress"));
        }
    }
    if node.upstream_seen.lock().is_some_and(|seen| seen.elapsed() > UPSTREAM_TIMEOUT) {
        let detail = "this node cannot reach a worker that is able to serve its requests";
        return Err(Error::new(ErrorCode::NoQuorum, detail).hint(NO_QUORUM_HINT));
    }
    Ok(())
}

/// Starts the threads that probe the disk and the upstream nodes until the node stops.
pub fn start_probes(node: &Arc<Node>) -> Result<()> {
    start_disk_probe(node)?;
    let node = Arc::clone(node);
    spawn_thread("upstream-probe", move || probe_upstream(&node)).map(drop)
}

/// Starts the thread that probes the disk until the node stops.
pub fn start_disk_probe(node: &Arc<Node>) -> Result<()> {
    let node = Arc::clone(node);
    spawn_thread("disk-probe", move || probe_disk(&node)).map(drop)
}

fn probe_disk(node: &Node) {
    while !node.is_stopping() {
        node.store().probe_disk();
        sleep(DISK_PROBE_INTERVAL);
    }
}

fn probe_upstream(node: &Node) {
    let responds = |address: &String| node.probe(address, UPSTREAM_PROBE_TIMEOUT).is_ok();
    let mut last_good = None;
    *node.upstream_seen.lock() = Some(Instant::now());
    while !node.is_stopping() {
        let reachable = upstream(node).is_none_or(|mut addresses| {
            // Try the last responsive node first, so that each round does not wait for the same unresponsive nodes.
            addresses.sort_by_key(|address| Some(address) != last_good.as_ref());
            last_good = addresses.into_iter().find(responds);
            last_good.is_some()
        });
        if reachable {
            *node.upstream_seen.lock() = Some(Instant::now());
        }
        sleep(if reachable { UPSTREAM_PROBE_INTERVAL } else { UPSTREAM_RETRY_INTERVAL });
    }
}

/// Returns the upstream addresses, at least one of which must be healthy, or `None` if this node depends on no
/// other node.
fn upstream(node: &Node) -> Option<Vec<String>> {
    let (groups, view) = (node.router.groups_with_slots().ok()?, node.view());
    if let Some(group) = node.group().filter(|group| groups.contains(group)) {
        let replica = node.replica().ok()?;
        return match replica.leader() {
            Leader::Local => None,
            // If a stuck member is the only voter, no other leader can have been elected, so it can still serve
            // reads.
            Leader::Unknown if replica.is_thread_stuck() && replica.has_lease() => None,
            Leader::Unknown => Some(Vec::new()),
            Leader::Remote(leader) => {
                // A drained member may remain the leader until its removal is committed.
                let group = view.group(group).into_iter();
                let members = group.flat_map(|group| group.members.iter().chain(&group.drained));
                let leader = members.filter(|member| member.index == leader);
                Some(leader.map(|member| member.address.clone()).collect())
            }
        };
    }
    let groups = groups.into_iter().filter_map(|group| view.group(group));
    let members = groups.flat_map(|group| group.preferred_member().into_iter().chain(&group.members));
    Some(members.map(|member| member.address.clone()).collect())
}
