//! Server startup. It waits for as long as it takes, and fails only on input that waiting cannot correct.

use super::Server;
use super::discovery::{check_peers_agree, create_or_join, find_own_address};
use super::master_half::{self, Opened, REPLACED_DIR};
use crate::cluster::founding::DirectoryState;
use crate::cluster::membership::{DesiredMembership, desired_master_membership, desired_membership, raft_id};
use crate::error::{Error, ErrorCode, Result};
use crate::node::master::recovery::rebuild_topology;
use crate::node::master::start::initialize_recovered;
use crate::node::peers::endpoints::Standing;
use crate::node::peers::known_addresses;
use crate::node::peers::registration::{Waiter, union};
use crate::node::storage::bootstrap::{bootstrap_master, is_creating_cluster, read_topology};
use crate::node::storage::has_current_state;
use crate::node::{Node, spawn_thread, worker};
use crate::replica::ReplicaStats;
use crate::store::data_dir::DataDir;
use crate::store::identity::{self, NodeKind};
use crate::system::random_u64;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long a new learner waits to be promoted together with another one, which may be down.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(10);
/// A server is ready without its master if that has found no leader for this long.
const MASTER_TIMEOUT: Duration = Duration::from_secs(5);
/// The worker starts without the master's topology after this long, because that directory may be empty or damaged.
const LOADING_TIMEOUT: Duration = Duration::from_secs(3);
/// Covers a round of heartbeats that waits for a silent master, and the next one.
const RECOVERY_LISTENING_TIME: Duration = Duration::from_secs(4);
const PEER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the server and returns its ready line. Blocks.
pub fn start(node: &Arc<Node>, port: u16) -> Result<String> {
    let Some(server) = &node.server else {
        return Err(Error::new(ErrorCode::Internal, "this node is not a server"));
    };
    let options = &server.options;
    check_layout(&options.data)?;
    let worker_dir = DataDir::open(&options.worker.node.data, NodeKind::Worker)?;
    let master_dir = DataDir::open(&options.master.node.data, NodeKind::Master);
    // The worker can do without a damaged master, but a damaged master does not count as empty.
    let master_dir = match master_dir {
        Err(error) if error.code() != ErrorCode::Corrupt || !worker_dir.is_bootstrapped() => {
            return Err(error);
        }
        opened => opened,
    };
    *server.state.lock() = directory_state(&options.data, &worker_dir, master_dir.as_ref().ok())?;
    known_addresses::load(worker_dir.path());
    let cached = read_topology(worker_dir.path()).unwrap_or_default();
    let previous = worker_dir.identity().index.and_then(|index| cached.workers.get(&index));
    let address = find_own_address(node, server, port, previous.map(|entry| &*entry.address))?;
    node.check_certificate(&address, 0)?;
    let known: Vec<String> = cached.workers.values().map(|entry| entry.address.clone()).collect();
    let is_confirmed = match server.cluster() {
        Some(cluster) => check_peers_agree(node, server, &cluster, &known)?,
        None => true,
    };
    if options.recover.is_some() && !worker_dir.is_bootstrapped() {
        let detail = format!("cannot recover from {}, which holds no data", options.data.display());
        return Err(
            Error::new(ErrorCode::Conflict, detail).hint("pass --recover only to a server that has its data")
        );
    }
    node.set_info(&address, &worker_dir, random_u64()?, Standing::Joining);

    let masters = union(std::slice::from_ref(&address), &options.peers);
    let start_worker = || {
        let _ = node.worker()?.masters.set(masters);
        worker::start::serve(node, &options.worker, worker_dir, server.cluster())
    };
    if let Some(confirm) = options.recover {
        drop(master_dir);
        start_worker()?;
        // This server may have missed that others have joined, but they send heartbeats to their peers.
        std::thread::sleep(RECOVERY_LISTENING_TIME.saturating_sub(node.started_at.elapsed()));
        let others = union(&options.peers, &server.recent_contacts());
        let recovered = rebuild_topology(&node.peers, std::slice::from_ref(&address), &others)?;
        confirm(&recovered)?;
        let Opened { mut dir, run_id } = master_half::begin_anew(node, server)?;
        initialize_recovered(&server.master(), &mut dir, &recovered, run_id, options.master.node.cache)?;
        spawn_master(node, Ok(Opened { dir, run_id }))?;
    } else {
        let mut opened = master_dir.and_then(|dir| master_half::begin(node, server, dir));
        match &mut opened {
            Ok(Opened { dir, .. }) if is_creating_cluster(dir) => {
                let founders = dir.identity().cluster.clone().zip(Some(options.peers.len()));
                bootstrap_master(dir, &address, founders, options.master.node.cache)?;
            }
            Ok(Opened { dir, run_id }) if server.cluster().is_none() => {
                create_or_join(node, server, &server.master(), dir, *run_id)?;
                server.set_cluster(dir.identity().cluster.clone().unwrap_or_default());
            }
            Err(error) if server.cluster().is_none() => return Err(error.clone()),
            Ok(_) | Err(_) => {}
        }
        spawn_master(node, opened)?;
        if previous.is_some() {
            await_topology(node);
        }
        start_worker()?;
    }
    if !is_confirmed {
        let node = Arc::clone(node);
        spawn_thread("peer-check", move || keep_checking_peers(&node, &known))?;
    }
    await_votes(node, server)?;
    server.is_ready.store(true, Ordering::Relaxed);
    let index = node.index().unwrap_or_default();
    Ok(format!("ready server {index} at {} data {}", node.url(&address), options.data.display()))
}

/// Rejects a directory that holds anything but the halves of a server.
fn check_layout(data: &Path) -> Result<()> {
    let expected = ["master", "worker", REPLACED_DIR, "lost+found"];
    let mut entries = std::fs::read_dir(data).into_iter().flatten().flatten();
    if entries.all(|entry| expected.iter().any(|name| entry.file_name() == *name)) {
        return Ok(());
    }
    let (what, hint) = match identity::read(data).ok().flatten().map(|identity| identity.role) {
        Some(NodeKind::Master) => ("belongs to a master", "move it to DIR/master and pass --data DIR"),
        Some(NodeKind::Worker) => ("belongs to a worker", "move it to DIR/worker and pass --data DIR"),
        None => ("is not a catstore data directory", "choose another --data directory"),
    };
    Err(Error::new(ErrorCode::IncompatibleDataDir, format!("{} {what}", data.display())).hint(hint))
}

fn directory_state(data: &Path, worker: &DataDir, master: Option<&DataDir>) -> Result<DirectoryState> {
    match (worker.identity().cluster.clone(), master.and_then(|dir| dir.identity().cluster.clone())) {
        (Some(first), Some(second)) if first != second => {
            let detail =
                format!("the master and the worker in {} belong to different clusters", data.display());
            Err(Error::new(ErrorCode::Conflict, detail).hint("remove the directory `master` from it"))
        }
        (Some(cluster), _) | (_, Some(cluster)) => {
            Ok(DirectoryState::Member { cluster, masters: Vec::new() })
        }
        (None, None) => {
            let uuid = master.unwrap_or(worker).identity().uuid.clone();
            Ok(DirectoryState::Empty { uuid, promise: None, is_quiet: false })
        }
    }
}

fn spawn_master(node: &Arc<Node>, opened: Result<Opened>) -> Result<()> {
    let node = Arc::clone(node);
    let run = move || {
        node.server
            .iter()
            .zip([opened])
            .for_each(|(server, opened)| master_half::supervise(&node, server, opened))
    };
    spawn_thread("master-half", run).map(drop)
}

/// Waits until the master has read its directory, from which the worker learns which runs and nodes to trust.
fn await_topology(node: &Node) {
    let deadline = Instant::now() + LOADING_TIMEOUT;
    while node.master_half_topology().is_some_and(|topology| topology.epoch == 0) && Instant::now() < deadline
    {
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Stops the server if its peers, none of which has answered so far, turn out to belong to another cluster.
fn keep_checking_peers(node: &Node, known: &[String]) {
    let (Some(server), Some(cluster)) = (&node.server, node.peers.cluster()) else { return };
    while !node.is_stopping() {
        std::thread::sleep(PEER_CHECK_INTERVAL);
        match check_peers_agree(node, server, cluster, known) {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => return node.fail(error),
        }
    }
}

/// Waits until both halves vote, or are not needed as voters. Once a server is ready, another one may be stopped.
fn await_votes(node: &Node, server: &Server) -> Result<()> {
    let (mut waiter, mut master_seen_at) = (Waiter::new(node), Instant::now());
    loop {
        let (view, stats, is_impatient) =
            (node.view(), node.replica()?.stats(), waiter.elapsed() > GROWTH_TIMEOUT);
        let desired = desired_membership(&view, node.group().unwrap_or_default());
        let half = server.master();
        let master = half.master()?;
        let replica = master.store.replica().ok();
        if replica.as_ref().is_some_and(|replica| has_current_state(replica)) {
            master_seen_at = Instant::now();
        }
        let is_master_settled = replica.is_some_and(|replica| {
            let desired = desired_master_membership(&master.topology());
            master.check_started().is_ok()
                && is_settled(master.index(), &desired, &replica.stats(), is_impatient)
        });
        waiter.wait(match () {
            () if view.forming => "the new cluster serves requests once all of its peers have joined",
            () if !is_settled(node.index(), &desired, &stats, is_impatient) => {
                "this server's worker does not vote yet"
            }
            () if !is_master_settled && master_seen_at.elapsed() < MASTER_TIMEOUT => {
                "this server's master does not vote yet"
            }
            () => return Ok(()),
        })?;
    }
}

/// Returns whether member `index` votes, or is a learner in a group that has all its voters.
fn is_settled(
    index: Option<u32>,
    desired: &DesiredMembership,
    stats: &ReplicaStats,
    is_impatient: bool,
) -> bool {
    let has_its_voters = stats.voters.iter().all(|voter| !desired.removed.contains(&raft_id(*voter)))
        && (stats.voters.len() >= desired.voter_count() || is_impatient);
    let has_its_role =
        |index| stats.voters.contains(&index) || stats.learners.contains(&index) && has_its_voters;
    stats.outgoing.is_empty() && index.is_some_and(has_its_role)
}
