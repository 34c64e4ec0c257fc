//! Server startup. It waits for as long as it takes, and fails only on input that waiting cannot correct.

pub mod discovery;
mod name;

use super::supervisor::{self, Opened};
use crate::clock::Instant;
use crate::cluster::membership::{DesiredMembership, desired_master_membership, desired_membership, raft_id};
use crate::cluster::topology::Topology;
use crate::error::{Error, ErrorCode, Result};
use crate::node::config::ServerOptions;
use crate::node::server::Server;
use crate::node::shared::founding::{Found, Wanted};
use crate::node::shared::known_addresses;
use crate::node::shared::registration::{Waiter, union};
use crate::node::storage::bootstrap::{
    bootstrap_master, is_creating_cluster, move_worker_to_copy, read_topology,
};
use crate::node::storage::has_current_state;
use crate::node::{Node, spawn_thread, worker};
use crate::replica::{Probation, ReplicaStats};
use crate::store::data_dir::DataDir;
use crate::store::identity::{self, NodeKind};
use crate::system::random_u64;
use discovery::{check_peers_agree, find_cluster, find_own_address, join};
use name::Record;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a new learner waits to be promoted together with another one, which may be down.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(10);
/// A server is ready without its master if that has found no leader for this long.
const MASTER_TIMEOUT: Duration = Duration::from_secs(5);
/// The worker starts without the master's topology after this long, because that directory may be empty or damaged.
const LOADING_TIMEOUT: Duration = Duration::from_secs(3);
/// The first election in a copy of a cluster waits for every snapshot, because the slowest to open may be the newest.
const COPY_PROBATION: Probation = Probation { millis: 30_000, alone_millis: 0 };
const PEER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the server and returns its ready line. Blocks.
pub fn start(node: &Arc<Node>, port: u16) -> Result<String> {
    let Some(server) = &node.server else {
        return Err(Error::new(ErrorCode::Internal, "this node is not a server"));
    };
    let options = &server.options;
    check_layout(&options.data)?;
    crate::store::identity::check_format(&options.master.node.data)?;
    let mut worker_dir = DataDir::open(&options.worker.node.data, NodeKind::Worker)?;
    let master_dir = DataDir::open(&options.master.node.data, NodeKind::Master);
    // The worker can do without a damaged master, but a damaged master does not count as empty.
    let master_dir = match master_dir {
        Err(error) if error.code() != ErrorCode::Corrupt || !worker_dir.is_bootstrapped() => {
            return Err(error);
        }
        opened => opened,
    };
    let cluster = cluster_of(options, &worker_dir, master_dir.as_ref().ok())?;
    let is_copied = options.from_cluster.is_some() && worker_dir.identity().cluster == options.from_cluster;
    let cached = read_topology(worker_dir.path()).unwrap_or_default();
    let record =
        cluster.as_ref().and_then(|cluster| find_record(&options.data, cluster, &worker_dir, &cached));
    if !is_copied {
        known_addresses::load(worker_dir.path());
    }
    let address = find_own_address(node, server, port, record.as_ref().map(|record| &*record.name))?;
    node.check_certificate(&address, 0)?;
    node.set_info(&address, &worker_dir, random_u64()?);
    let current = cached.workers.values().filter(|entry| entry.removal_reason.is_none());
    let known = union(&current.map(|entry| entry.address.clone()).collect::<Vec<_>>(), &cached.masters);
    let is_confirmed =
        cluster.as_ref().map_or(Ok(true), |cluster| check_peers_agree(node, server, cluster, &known))?;
    record.iter().try_for_each(|record| record.check(node, server, &known))?;

    let original = is_copied.then_some(cached);
    let (cluster, opened) = match cluster {
        Some(cluster) => {
            node.founding.set_cluster(cluster.clone(), None);
            let mut opened = master_dir.and_then(|dir| supervisor::begin(node, server, dir));
            if let Some(Opened { dir, .. }) =
                opened.as_mut().ok().filter(|opened| is_creating_cluster(&opened.dir))
            {
                create(node, options, dir, cluster.clone(), original)?;
            }
            (cluster, opened)
        }
        None => create_or_join(node, server, master_dir, original)
            .map(|(cluster, opened)| (cluster, Ok(opened)))?,
    };
    Record { cluster: cluster.clone(), name: address.clone(), peers: options.peers.clone() }
        .write(&options.data)?;
    if is_copied {
        move_worker_to_copy(&mut worker_dir, cluster)?;
    }
    spawn_master(node, opened)?;
    if worker_dir.is_bootstrapped() {
        await_topology(node);
    }
    let (keeper, data) = (Arc::clone(node), worker_dir.path().to_owned());
    spawn_thread("set-aside", move || {
        keeper.as_worker().iter().for_each(|worker| worker.keep_set_aside(&keeper, &data))
    })?;
    let _ = node.worker()?.masters.set(union(std::slice::from_ref(&address), &options.peers));
    worker::start::serve(
        node,
        &options.worker,
        worker_dir,
        if is_copied { COPY_PROBATION } else { server.probation() },
    )?;
    if !is_confirmed {
        let node = Arc::clone(node);
        spawn_thread("peer-check", move || keep_checking_peers(&node, &known))?;
    }
    await_votes(node, server)?;
    server.is_ready.store(true, Ordering::Relaxed);
    let index = node.index().unwrap_or_default();
    Ok(format!("ready server {index} at {} data {}", node.url(&address), options.data.display()))
}

/// Rejects a directory that holds no server, but other files than those that come with an empty volume.
fn check_layout(data: &Path) -> Result<()> {
    let entries = std::fs::read_dir(data).into_iter().flatten().flatten();
    let names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    let is_server = names.iter().any(|name| ["master", "worker", "server.json"].contains(&name.as_str()));
    let is_foreign =
        |name: &&String| ![".", "lost+found", "aquota."].iter().any(|prefix| name.starts_with(prefix));
    let Some(name) = names.iter().find(is_foreign).filter(|_| !is_server) else { return Ok(()) };
    let (what, hint) = match identity::read(data).ok().flatten().map(|identity| identity.role) {
        Some(NodeKind::Master) => {
            ("belongs to a master".to_owned(), "move it to DIR/master and pass --data DIR")
        }
        Some(NodeKind::Worker) => {
            ("belongs to a worker".to_owned(), "move it to DIR/worker and pass --data DIR")
        }
        None => (
            format!("is not a catstore data directory, and contains {name:?}"),
            "choose an empty --data directory",
        ),
    };
    Err(Error::new(ErrorCode::IncompatibleDataDir, format!("{} {what}", data.display())).hint(hint))
}

/// Returns the cluster of the halves, unless they are empty or are about to become part of a copy.
fn cluster_of(options: &ServerOptions, worker: &DataDir, master: Option<&DataDir>) -> Result<Option<String>> {
    let data = options.data.display();
    let clusters = [Some(worker), master].map(|dir| {
        dir?.identity().cluster.clone().filter(|cluster| Some(cluster) != options.from_cluster.as_ref())
    });
    match (clusters, &options.cluster_id) {
        ([Some(first), Some(second)], _) if first != second => {
            let detail = format!("the master and the worker in {data} belong to different clusters");
            Err(Error::new(ErrorCode::Conflict, detail).hint("remove the directory `master` from it"))
        }
        ([Some(cluster), _] | [_, Some(cluster)], Some(pinned)) if cluster != *pinned => Err(Error::new(
            ErrorCode::Conflict,
            format!("{data} belongs to cluster {cluster}, not to {pinned}"),
        )
        .hint("correct --cluster-id or --data")),
        ([of_worker, of_master], _) => Ok(of_worker.or(of_master)),
    }
}

/// Returns the record of the directory `data` in `cluster`. If only the halves were copied, the topology has the name.
fn find_record(data: &Path, cluster: &str, worker: &DataDir, cached: &Topology) -> Option<Record> {
    Record::read(data).filter(|record| record.cluster == cluster).or_else(|| {
        let entry = cached
            .workers
            .get(&worker.identity().index?)
            .filter(|entry| entry.server && cached.cluster == cluster)?;
        Some(Record { cluster: cluster.to_owned(), name: entry.address.clone(), peers: Vec::new() })
    })
}

/// Finds a cluster for a server that has none, and makes its master a member. Nothing is changed until it is found.
/// `original` is the topology of the cluster to copy, if this server has it.
fn create_or_join(
    node: &Node,
    server: &Server,
    master_dir: Result<DataDir>,
    original: Option<Topology>,
) -> Result<(String, Opened)> {
    let options = &server.options;
    let empty_dir = master_dir.ok().filter(|dir| dir.identity().cluster.is_none());
    let wanted = match (&options.cluster_id, &options.from_cluster) {
        (Some(cluster), _) => Wanted::Cluster(cluster.clone()),
        (None, from_cluster) => {
            // Two copies of the same snapshots must not arrive at the same ID.
            let uuid =
                empty_dir.as_ref().map_or_else(identity::random_id, |dir| Ok(dir.identity().uuid.clone()))?;
            let version = original
                .as_ref()
                .filter(|topology| topology.epoch > 0)
                .map(Topology::version)
                .unwrap_or_default();
            node.founding.set_empty(uuid, from_cluster.clone().zip(Some(version)));
            from_cluster.clone().map_or(Wanted::Any, Wanted::CopyOf)
        }
    };
    let found = find_cluster(node, server, &wanted)?;
    let mut opened = match empty_dir {
        Some(dir) => supervisor::begin(node, server, dir)?,
        None => supervisor::begin_anew(node, server)?,
    };
    let cluster = match found {
        Found::Nothing(cluster) => {
            create(node, options, &mut opened.dir, cluster.clone(), original).map(|()| cluster)?
        }
        Found::Cluster { cluster, .. } => {
            join(node, &server.master(), &mut opened.dir, opened.run_id, &cluster, options.master.node.cache)
                .map(|()| cluster)?
        }
    };
    node.founding.set_cluster(cluster.clone(), options.from_cluster.clone());
    Ok((cluster, opened))
}

/// Initializes `dir` as the first master of `cluster`.
fn create(
    node: &Node,
    options: &ServerOptions,
    dir: &mut DataDir,
    cluster: String,
    original: Option<Topology>,
) -> Result<()> {
    let founders = options.peers.len();
    let forming = (founders > 1 || original.is_some()).then_some(founders);
    let mut base = Topology { cluster, forming, ..original.map(Topology::into_copy).unwrap_or_default() };
    base.settings.awaits_restore = options.master.node.awaits_restore;
    bootstrap_master(dir, node.address(), base, options.master.node.cache)
}

fn spawn_master(node: &Arc<Node>, opened: Result<Opened>) -> Result<()> {
    let node = Arc::clone(node);
    let run = move || {
        node.server
            .iter()
            .zip([opened])
            .for_each(|(server, opened)| supervisor::supervise(&node, server, opened))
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
        let stats = match node.replica() {
            Ok(replica) => replica.stats(),
            Err(error) => {
                waiter.wait(&error.to_string())?;
                continue;
            }
        };
        let view = node.view();
        let is_impatient = waiter.elapsed() > GROWTH_TIMEOUT;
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
            () if view.forming => {
                "the new cluster serves requests once all of its servers have joined; see `catstore status`"
            }
            () if stats.is_on_probation => "the other members have not answered yet",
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
