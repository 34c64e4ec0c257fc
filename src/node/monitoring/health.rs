//! Decides whether this node is healthy, whether it serves clients, and whether they should go elsewhere.
//!
//! | Function | Question | Asked by |
//! |---|---|---|
//! | [`check`] | Does everything on this node work? | `/health`, and other nodes |
//! | [`check_ready`] | Should new clients come here? | `/readyz` |
//! | [`check_serving`] | Can it execute or forward a request? | `PING`, `ROLE` and `INFO` |
//! | [`is_cut_off`] | Should its clients leave? | Every Redis connection |
//!
//! A node is healthy if its own replica works and has a known leader, and if the nodes that it forwards to
//! respond. A member of a group that owns slots must be able to reach the group's leader. Any other node must
//! be able to reach at least one group that owns slots; requiring all of them would let one failed group take
//! every node out of a load balancer. A cluster without workers has nothing to reach, and is healthy.
//!
//! **A node forwards, or hangs up.** Clients turn to another node when their connection closes, but not after an error
//! reply. So a node whose replica is unavailable forwards requests, and a node that cannot even forward
//! closes its Redis connections. The only worker of a cluster replies with its error instead.
//!
//! These functions only read state. Two background threads do the I/O: one probes the disk, the other the upstream
//! nodes.

use crate::api::slots::database_slots;
use crate::api::{NodeKind, RaftRole, SlotSet, short_name};
use crate::clock::Instant;
use crate::error::{Error, ErrorCode, Result};
use crate::node::worker::awaits_slots;
use crate::node::{Node, spawn_thread};
use crate::replica::{Leader, MAX_ELECTION_MS, ReplicaStats};
use crate::router::{Host as _, NO_QUORUM_HINT};
use crate::telemetry::audit;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::Duration;

const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(3);
const UPSTREAM_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The interval after a failed probe. It is short so that recovery is noticed quickly.
const UPSTREAM_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const UPSTREAM_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A node is unhealthy after this long without a successful probe. This is longer than an election takes.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(3);
// Otherwise an election upstream would make this node unhealthy.
const _: () = assert!(UPSTREAM_TIMEOUT.as_millis() > MAX_ELECTION_MS as u128);
// Otherwise a node would be unhealthy between two successful probes.
const _: () = assert!(
    UPSTREAM_TIMEOUT.as_millis() > UPSTREAM_PROBE_INTERVAL.as_millis() + UPSTREAM_PROBE_TIMEOUT.as_millis()
);
/// A node that has been unable to serve for this long is cut off. This is longer than two rounds of an election.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);
// Otherwise a split vote would make a node count as cut off.
const _: () = assert!(CUT_OFF_AFTER.as_millis() > 2 * MAX_ELECTION_MS as u128);

/// Checks that this node works, and that a request to it can succeed now.
pub fn check(node: &Node) -> Result<()> {
    check_running(node)?;
    node.check_open()?;
    if node.shared.is_server() && !node.has_started.load(Ordering::Relaxed) {
        let error = Error::new(ErrorCode::Starting, "this server is starting").hint("retry in a moment");
        return Err(node.shared.explain(error));
    }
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
    check_upstream(node)
}

/// Like [`check`], but a node that was healthy stays ready during an election. All members of a group would
/// otherwise leave their load balancer at once, although requests only have to wait.
pub fn check_ready(node: &Node) -> Result<()> {
    let Err(error) = check(node) else { return Ok(()) };
    let was_healthy = node.healthy_at.lock().is_some_and(|at| at.elapsed() < CUT_OFF_AFTER);
    if error.code() == ErrorCode::NoQuorum && was_healthy { Ok(()) } else { Err(error) }
}

/// Returns whether this node leads a group that has keys of the `database` with this name or number. The answer needs
/// no token, so a name that does not exist gets that of a database in some group.
pub fn leads(node: &Node, database: &str) -> bool {
    let Some(group) = node.group() else { return false };
    let owners = match node.view().find_database(database) {
        Ok(number) => node.router.groups_owning(&database_slots(number)).unwrap_or_default(),
        Err(_) => node.shared.routes.decoy_group(database).into_iter().collect(),
    };
    owners.contains(&group) && node.replica().is_ok_and(|replica| replica.leader() == Leader::Local)
}

/// Checks that this node can execute or forward a request now.
pub fn check_serving(node: &Node) -> Result<()> {
    check_running(node)?;
    if !node.is_worker() {
        node.check_routes()?;
    } else if has_replica(node) || !node.roles.forwards_without_replica() {
        node.check_open()?;
        node.store().check_health()?;
    }
    check_upstream(node)
}

fn check_running(node: &Node) -> Result<()> {
    if node.is_stopping() {
        return Err(Error::new(ErrorCode::Closed, "this node is stopping").hint("use another node"));
    }
    if node.as_worker().is_some_and(|worker| worker.heartbeat.has_left()) {
        return Err(Error::new(ErrorCode::Closed, "this node has left its group").hint("use another node"));
    }
    node.shared.routes.check_formed()
}

/// Returns whether the node has a worker's replica that is open and has not failed.
fn has_replica(node: &Node) -> bool {
    node.replica().is_ok_and(|replica| replica.failure().is_none())
}

fn check_upstream(node: &Node) -> Result<()> {
    if node.upstream_seen.lock().is_some_and(|seen| seen.elapsed() > UPSTREAM_TIMEOUT) {
        let detail = "this node cannot reach a worker that is able to serve its requests";
        return Err(Error::new(ErrorCode::NoQuorum, detail).hint(NO_QUORUM_HINT));
    }
    Ok(())
}

/// Returns whether this node has been of no use for longer than an election takes.
#[inline]
pub fn is_cut_off(node: &Node) -> bool {
    // The flag is only updated now and then, and must not turn away the clients of a node that has just recovered.
    node.is_cut_off.load(Ordering::Relaxed) && !is_of_use(node)
}

/// Returns whether a request that has just failed for lack of a leader might have succeeded at another node.
pub fn is_at_fault(node: &Node) -> bool {
    // The writes of a leader whose replica fails have unknown outcomes, even if it forwards the next ones.
    let has_lost_replica = node.is_worker() && !has_replica(node);
    has_lost_replica && has_alternatives(node) || !is_of_use(node)
}

/// Returns whether another node could serve clients while this one cannot.
pub fn has_alternatives(node: &Node) -> bool {
    let view = node.view();
    if view.cluster.is_empty() {
        return node.options().peers.iter().any(|peer| peer != node.address());
    }
    let workers: usize = view.groups.iter().map(|group| group.members.len()).sum();
    workers > 1 && !view.forming
}

/// Returns whether clients are as well off at this node as at any other.
fn is_of_use(node: &Node) -> bool {
    let Err(error) = check_serving(node) else { return true };
    if !has_alternatives(node) {
        return true;
    }

    // Its own group may be down for everyone, while it still forwards to the others.
    let Some(own) = node.group() else { return false };
    let view = node.current_view();
    let leaders = view.leaders();
    let others_serve = leaders.keys().any(|group| view.slots.count(*group) > 0);
    error.code() == ErrorCode::NoQuorum && others_serve && !leaders.contains_key(&own)
}

/// Acts on changes in the health of a node.
#[derive(Default)]
pub struct Observer {
    useless_since: Option<Instant>,
    /// Since when the worker has known of no leader, and whether that has become an event.
    leaderless_since: Option<Instant>,
    has_lost_majority: bool,
    /// The parts of the replica's statistics that the verdict on its group rests on.
    replication: ReplicaStats,
}

impl Observer {
    /// Does no I/O. Call it several times a second.
    pub fn poll(&mut self, node: &Node) {
        if check(node).is_ok() {
            *node.healthy_at.lock() = Some(Instant::now());
        }
        self.useless_since = (!is_of_use(node)).then(|| self.useless_since.unwrap_or_else(Instant::now));
        let is_cut_off = self.useless_since.is_some_and(|since| since.elapsed() > CUT_OFF_AFTER);
        if !node.is_cut_off.swap(is_cut_off, Ordering::Relaxed) && is_cut_off && node.index().is_some() {
            log::warn!("this node cannot serve requests, and disconnects its clients until it can");
        }

        let Some(worker) = node.as_worker() else { return };
        let ReplicaStats { role, term, voters, outgoing, keeping_up, in_contact, is_disk_full, .. } =
            node.store().stats().unwrap_or_default();
        let replication = ReplicaStats {
            role,
            term,
            voters,
            outgoing,
            keeping_up,
            in_contact,
            is_disk_full,
            ..ReplicaStats::default()
        };
        let record = |event: &str| {
            let view = node.view();
            let members = view.groups.iter().flat_map(|group| &group.members);
            let name = short_name(node.address(), members.map(|member| member.address.as_str()));
            audit::record(audit::CLUSTER, format_args!("{name} {event}"));
        };
        if role == Some(RaftRole::Leader) && (role, term) != (self.replication.role, self.replication.term) {
            record(&format!("was elected leader of group {}", node.group().unwrap_or_default()));
        }
        // The masters, which record most events, may have lost their majority too.
        let is_leaderless = !replication.voters.is_empty()
            && worker.store.replica().is_ok_and(|replica| replica.leader() == Leader::Unknown);
        self.leaderless_since = is_leaderless.then(|| self.leaderless_since.unwrap_or_else(Instant::now));
        let has_lost_majority = self.leaderless_since.is_some_and(|since| since.elapsed() > CUT_OFF_AFTER);
        if has_lost_majority && !self.has_lost_majority {
            record(&format!("lost contact with the majority of group {}", node.group().unwrap_or_default()));
        }
        self.has_lost_majority = has_lost_majority;
        if is_disk_full && !self.replication.is_disk_full {
            record("has a full disk");
        }
        if replication != self.replication {
            self.replication = replication;
            worker.heartbeat.wake();
        }
    }
}

/// Starts the threads that probe the disk and the upstream nodes until the node stops.
pub fn start_probes(node: &Arc<Node>) -> Result<()> {
    for store in node.roles.stores() {
        let node = Arc::clone(node);
        let kind = store.kind();
        spawn_thread("disk-probe", move || probe_disk(&node, kind))?;
    }
    let node = Arc::clone(node);
    spawn_thread("upstream-probe", move || probe_upstream(&node)).map(drop)
}

fn probe_disk(node: &Node, kind: NodeKind) {
    while !node.is_stopping() {
        if let Some(store) = node.roles.store(kind) {
            store.probe_disk();
        }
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
    let groups = node.router.groups_owning(&SlotSet::all()).ok()?;
    let view = node.view();
    if let Some(group) = node.group().filter(|group| groups.contains(group))
        && let Ok(replica) = node.replica()
    {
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
