//! Whether a request to this node can succeed. `/health`, `/readyz`, `PING` and `ROLE` all use [`check`].
//!
//! A node is healthy if its own replica works and knows a leader, and if the nodes that it forwards to respond.
//! For a member of a group that owns slots, that is the group's leader. For a master, or a worker without
//! slots, it is any group that owns slots: requiring all of them would let one failed group take every node
//! out of a load balancer. A cluster without workers has nothing to reach, and is healthy.
//!
//! [`check`] only reads state. Two background threads do the I/O: one probes the disk, the other the upstream
//! nodes.

use super::admission::Connection;
use super::node::{Node, NodeRole};
use super::proxy::WAY_OUT;
use super::route::Call;
use super::routing::Route;
use super::{respond, spawn};
use crate::error::{Error, ErrorCode, Result};
use actix_web::HttpResponse;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(3);
const UPSTREAM_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The interval after a failed probe. It is short so that recovery is noticed quickly.
const UPSTREAM_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const UPSTREAM_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A node is unhealthy after this long without a successful probe. An election takes less.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(3);

/// Checks that a request to this node can succeed now. Does no I/O.
///
/// # Errors
///
/// The obstacle: [`ErrorCode::Closed`], the error that stopped the store, or else [`ErrorCode::NoQuorum`].
pub fn check(node: &Node) -> Result<()> {
    if *node.stopping.borrow() {
        return Err(Error::new(ErrorCode::Closed, "this node is stopping").hint("use another node"));
    }
    node.store().check_health()?;
    if let Some(worker) = node.as_worker() {
        let replica = worker.store.replica()?;
        if replica.is_catching_up() || replica.awaits()? {
            return Err(Error::new(ErrorCode::NotReady, "this worker is still catching up with its group")
                .hint("use another node; catstore status shows the progress"));
        }
    }
    if node.upstream_seen.lock().is_some_and(|seen| seen.elapsed() > UPSTREAM_TIMEOUT) {
        let detail = "this node cannot reach a worker that is able to serve its requests";
        return Err(Error::new(ErrorCode::NoQuorum, detail).hint(WAY_OUT));
    }
    Ok(())
}

/// Checks that a new client would get a connection slot. This is not part of [`check`], because other nodes and
/// clients that are already connected are still served.
pub fn check_client_slots(call: &Call<'_>) -> Result<()> {
    let connection = call.context.request.conn_data::<Arc<Connection>>();
    connection.map_or(Ok(()), |connection| connection.check_client_slots())
}

/// `GET /livez`: the process responds. It ignores the disk and other nodes, which a restart would not repair.
pub async fn live() -> Result<HttpResponse> {
    Ok(respond::text("ok".to_owned()))
}

/// `GET /readyz`: [`check`] without the reason, because the caller may have no token.
pub async fn ready(call: Call<'_>) -> Result<HttpResponse> {
    check_client_slots(&call).map_err(|_| Error::new(ErrorCode::NotReady, "not ready"))?;
    ready_for_nodes(call).await
}

/// `GET /internal/ready`: like [`ready`], but regardless of the client slots.
pub async fn ready_for_nodes(call: Call<'_>) -> Result<HttpResponse> {
    check(call.context.node).map_err(|_| Error::new(ErrorCode::NotReady, "not ready"))?;
    live().await
}

/// Starts the threads that probe the disk and the upstream nodes until the node stops.
pub fn start_probes(node: &Arc<Node>) -> Result<()> {
    let (for_disk, for_upstream) = (Arc::clone(node), Arc::clone(node));
    spawn("disk-probe", move || probe_disk(&for_disk))?;
    spawn("upstream-probe", move || probe_upstream(&for_upstream)).map(drop)
}

fn probe_disk(node: &Node) {
    while !*node.stopping.borrow() {
        // A store that is not open is unhealthy anyway.
        let _ = match &node.member {
            NodeRole::Worker(worker) => worker.store.replica().map(|replica| replica.probe_disk()),
            NodeRole::Master(master) => master.store.replica().map(|replica| replica.probe_disk()),
        };
        sleep(DISK_PROBE_INTERVAL);
    }
}

fn probe_upstream(node: &Node) {
    let responds =
        |address: &String| node.wire.get_bytes(address, "/internal/ready", UPSTREAM_PROBE_TIMEOUT).is_ok();
    let mut last_good = None;
    *node.upstream_seen.lock() = Some(Instant::now());
    while !*node.stopping.borrow() {
        let reachable = upstream(node).is_none_or(|mut addresses| {
            // Otherwise every round would wait for the same unresponsive nodes first.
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

/// The addresses of which one must be healthy for this node to serve; `None` if it depends on no other node.
fn upstream(node: &Node) -> Option<Vec<String>> {
    let groups = node.groups_with_slots().ok()?;
    if node.group().is_some_and(|own| groups.contains(&own)) {
        return match node.route_of_member(0).ok()? {
            Route::Here(_) => None,
            Route::There(leader) => Some(vec![leader.address]),
            Route::Nobody => Some(Vec::new()),
        };
    }
    let view = node.view();
    let groups = groups.into_iter().filter_map(|group| view.group(group));
    let members = groups.flat_map(|group| group.preferred_member().into_iter().chain(&group.members));
    Some(members.map(|member| member.address.clone()).collect())
}
