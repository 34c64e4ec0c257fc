//! The start sequence of every node.
//!
//! It opens the [`directories`], finds the node's name and cluster through [`discovery`], checks that the directories
//! belong to that [`name`], and starts the master and then the worker. A node skips the steps of a role that it lacks.
//!
//! A server waits for as long as it takes, and fails only on input that waiting cannot correct. A separate
//! master or worker gives up if it cannot register for the first time.

mod directories;
mod discovery;
mod name;
mod votes;

use super::master::recovery::check_empty;
use super::master::{self, Master};
use super::shared::founding::Found;
use super::shared::{Shared, known_addresses, spawn_thread};
use super::storage::bootstrap::{is_creating_cluster, move_worker_to_copy, read_topology};
use super::{Node, supervisor, worker};
use crate::api::{NodeKind, Quarantine};
use crate::backoff::Backoff;
use crate::cluster::topology::Topology;
use crate::error::Result;
use crate::replica::Probation;
use crate::store::data_dir::DataDir;
use crate::store::identity::Identity;
use directories::{Directories, is_of_original};
use discovery::{check_peers_agree, find_cluster, find_own_address, keep_checking_peers};
use name::{Record, known_members};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The worker starts without the master's topology after this long, because that directory may be empty or damaged.
const LOADING_TIMEOUT: Duration = Duration::from_secs(3);
/// A worker that is known to come from a snapshot waits for every other member, because the last to start may have the
/// newest data.
const SNAPSHOT_PROBATION: Probation = Probation { millis: 30_000, alone_millis: 0 };

/// Starts `node`, which listens on `port`, and returns its ready line. Blocks.
pub fn start(node: &Arc<Node>, port: u16) -> Result<String> {
    let shared = &*node.shared;
    let options = &shared.options;

    // Read what the directories remember.
    let directories = Directories::open(options)?;
    let cluster = directories.cluster(options)?;
    let main_path = options.data_of(node.store().kind());
    let cached = read_topology(&main_path).unwrap_or_default();
    let record = cluster
        .as_ref()
        .and_then(|cluster| Record::find(shared, cluster, directories.worker.as_ref(), &cached));
    if directories.worker.as_ref().is_some_and(|dir| !is_of_original(options, dir)) {
        known_addresses::load(&main_path);
    }

    // Find the name. Until it has been checked, the node may be a copy, and contacts only its peers.
    let address = find_own_address(shared, port, record.as_ref().map(|record| &*record.name))?;
    shared.check_certificate(&address, 0)?;
    shared.set_address(address);
    let known = known_members(&cached);
    let mut is_confirmed = true;
    if let Some(cluster) = &cluster {
        is_confirmed = check_peers_agree(shared, cluster, &cached)?;
        if let Some(record) = &record
            && let Some(dir) = directories.main()
        {
            record.check(shared, dir, &cached)?;
        }
        shared.founding.set_cluster(cluster.clone(), None);
    }

    // Find a cluster if there is none, and bind the directories to it.
    let mut worker = node.as_worker().zip(directories.worker);
    if let Some((worker, dir)) = &worker {
        worker.store.set_info(dir, shared.instance_id);
    }
    let original = (options.from_cluster.as_ref() == Some(&cached.cluster)).then_some(cached);
    let mut master = node.roles.master().zip(directories.master);
    if let Some((role, dir)) = master {
        let dir = prepare_master(shared, &role, dir, original)?;
        master = Some((role, dir));
    } else if cluster.is_none()
        && let Some(Found::Cluster { cluster, .. }) = find_cluster(shared, None, original.as_ref())?
    {
        shared.founding.set_cluster(cluster, options.from_cluster.clone());
    }
    Record::update(shared)?;
    let mut probation = shared.probation();
    if let Some((_, dir)) = &mut worker
        && is_of_original(options, dir)
        && let Some(copy) = shared.founding.cluster()
    {
        move_worker_to_copy(dir, copy)?;
        probation = SNAPSHOT_PROBATION;
    }
    // The roles of a server share a disk, and the last run may have ended before the worker had met a witness too.
    if let Some((_, Ok(dir))) = &master
        && dir.quarantine() == Some(Quarantine::Outdated)
        && let Some((worker, worker_dir)) = &worker
        && worker_dir.is_bootstrapped()
    {
        worker.store.suspect()?;
    }
    // A suspect log from before its group grew names no witness to wait for.
    if worker.as_ref().is_some_and(|(_, dir)| dir.is_suspect()) {
        probation.millis = SNAPSHOT_PROBATION.millis;
    }

    // Start the roles.
    if let Some((master, dir)) = master {
        start_master(node, Arc::clone(&master), dir)?;
        if worker.as_ref().is_some_and(|(_, dir)| dir.is_bootstrapped()) {
            await_topology(shared, &master);
        }
    }
    if let Some((worker, dir)) = worker {
        worker::start::serve(worker, &node.router, dir, probation)?;
        // A new worker has only now learned its cluster.
        Record::update(shared)?;
    }
    if !is_confirmed {
        let shared = Arc::clone(&node.shared);
        spawn_thread("peer-check", move || keep_checking_peers(&shared, &known))?;
    }
    if shared.is_server() {
        votes::await_votes(node)?;
    }
    node.has_started.store(true, Ordering::Relaxed);
    Ok(ready_line(node))
}

/// Counts the start of `master`, and makes it a member of a cluster unless its node has one. `original` is
/// the topology of the cluster to copy, if this node has it.
///
/// An inner error, in the argument or in the result, is a damaged directory that the server's worker can do without.
fn prepare_master(
    shared: &Shared,
    master: &Master,
    dir: Result<DataDir>,
    original: Option<Topology>,
) -> Result<Result<DataDir>> {
    if let Some(recovered) = &master.options.recovered {
        let mut dir = master::start::begin(master, dir?)?;
        check_empty(&shared.options, dir.is_bootstrapped())?;
        master::start::initialize_recovered(master, &mut dir, recovered)?;
        shared.founding.set_cluster(recovered.topology.cluster.clone(), None);
        return Ok(Ok(dir));
    }
    // A server finishes an interrupted join in the background.
    let can_resume =
        shared.is_server() || dir.as_ref().is_ok_and(|dir| dir.is_bootstrapped() || is_creating_cluster(dir));
    if can_resume && let Some(cluster) = shared.founding.cluster() {
        let mut dir = dir.and_then(|dir| master::start::begin(master, dir));
        if let Ok(dir) = &mut dir
            && is_creating_cluster(dir)
        {
            master::start::create(master, dir, cluster, original)?;
        }
        return Ok(dir);
    }
    let dir = create_or_join(shared, master, dir.ok(), original)?;
    Ok(Ok(dir))
}

/// Finds a cluster for a node that has none, and makes its master a member. Nothing is changed until it is found.
fn create_or_join(
    shared: &Shared,
    master: &Master,
    dir: Option<DataDir>,
    original: Option<Topology>,
) -> Result<DataDir> {
    let options = &shared.options;
    let empty_dir = dir.as_ref().filter(|dir| !is_of_original(options, dir));
    let found = find_cluster(shared, empty_dir, original.as_ref())?;

    // A copy has new masters.
    let mut dir = match dir {
        Some(dir) if !is_of_original(options, &dir) => master::start::begin(master, dir)?,
        // The directory of a separate master may be a mount point, which cannot be set aside.
        Some(mut dir) if !shared.is_server() => {
            dir.save_identity(Identity::generate(NodeKind::Master)?)?;
            master::start::begin(master, dir)?
        }
        Some(_) | None => master::start::begin_anew(master)?,
    };
    match found {
        Some(Found::Nothing(cluster)) => master::start::create(master, &mut dir, cluster, original)?,
        Some(Found::Cluster { cluster, .. }) if shared.is_server() => {
            master::start::join_patiently(master, &mut dir, &cluster)?
        }
        Some(Found::Cluster { masters, .. }) => master::start::join(master, &mut dir, &masters)?,
        None => master::start::join(master, &mut dir, &options.peers)?,
    }
    let cluster = dir.identity().cluster.clone().unwrap_or_default();
    shared.founding.set_cluster(cluster, options.from_cluster.clone());
    Ok(dir)
}

/// Starts `master`. In a server it gets a thread of its own, so that nothing that happens to it stops the worker.
fn start_master(node: &Arc<Node>, master: Arc<Master>, dir: Result<DataDir>) -> Result<()> {
    if !node.shared.is_server() {
        return master::start::serve(&master, dir?);
    }
    let node = Arc::clone(node);
    spawn_thread("supervisor", move || supervisor::supervise(&node, master, dir)).map(drop)
}

/// Waits until `master` has failed, or has read its directory, from which the worker learns which runs and
/// nodes to trust.
fn await_topology(shared: &Shared, master: &Master) {
    let backoff = Backoff::up_to(Duration::from_millis(10)).within(LOADING_TIMEOUT);
    backoff.wait_for(|| shared.routes.local_topology().epoch > 0 || master.is_stopping());
}

fn ready_line(node: &Node) -> String {
    let mode = node.options().mode().as_str();
    let index = node.index().map(|index| format!(" {index}")).unwrap_or_default();
    let url = node.shared.url(node.address());
    format!("ready {mode}{index} at {url} data {}", node.options().data.display())
}
