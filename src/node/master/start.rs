//! Master startup: creating a cluster, joining one, or resuming from the data directory.

use super::control::ControlLoop;
use super::recovery::{check_empty, check_with_workers};
use super::{Master, applied_topology};
use crate::clock::Instant;
use crate::cluster::founding::{Answer, DirectoryState, members};
use crate::cluster::membership::raft_id;
use crate::cluster::messages::RegisterRequest;
use crate::cluster::topology::{RecoveredTopology, Settings, Topology};
use crate::error::{Error, ErrorCode, Result};
use crate::node::config::{MasterOptions, address};
use crate::node::peers::endpoints::Identification;
use crate::node::shared::founding::{Found, Wanted, ask, is_own, search};
use crate::node::shared::registration::{Waiter, is_rejection, register_new, register_request, union};
use crate::node::storage::bootstrap::{bootstrap_master, join_master, recover_master};
use crate::node::storage::has_current_state;
use crate::node::{Node, spawn_thread};
use crate::parallel::parallel_map;
use crate::replica::Probation;
use crate::store::data_dir::DataDir;
use crate::store::identity::NodeKind;
use crate::system::random_u64;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a joining master waits for the topology.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a restarted master waits for the other masters before it starts serving requests.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// Starts the master and returns its ready line. Blocks.
pub fn start(node: &Arc<Node>, options: &MasterOptions, port: u16) -> Result<String> {
    let master = node.master()?;
    let address = options.node.advertised_address(port, options.join.first().map(String::as_str));
    node.check_certificate(&address, 0)?;
    let mut dir = DataDir::open(&options.node.data, NodeKind::Master)?;
    let instance_id = random_u64()?;
    node.set_info(&address, &dir, instance_id);
    let run_id = dir.record_start(instance_id)?;
    master.store.run_id.store(run_id, Ordering::Relaxed);
    if dir.is_bootstrapped() {
        check_cluster(node, options, &dir)?;
    }
    if let Some(recovered) = &options.recovered {
        check_empty(options, dir.is_bootstrapped())?;
        initialize_recovered(node, &mut dir, recovered, run_id, options.node.cache)?;
    } else if !dir.is_bootstrapped() {
        create_or_join(node, options, &mut dir, run_id)?;
    }
    node.founding.set_cluster(dir.identity().cluster.clone().unwrap_or_default(), None);
    serve(node, options, dir, run_id, Probation::default())?;
    Ok(format!("ready master at {} data {}", node.url(&address), node.data_dir()))
}

/// Opens the store in the initialized directory `dir`, registers the master, and starts its background loop. Blocks.
pub fn serve(
    node: &Arc<Node>,
    options: &MasterOptions,
    dir: DataDir,
    run_id: u64,
    probation: Probation,
) -> Result<()> {
    let (master, identity) = (node.master()?, dir.identity().clone());
    if let (Some(index), Some(cluster)) = (identity.index, &identity.cluster) {
        // A master starts only once.
        let _ = master.index.set(index);
        node.peers.set_identity(cluster, raft_id(index), node.address());
    }
    master.store.start(dir, probation)?;
    master.refresh(node);
    master.restart_warm_up();
    check_with_workers(node, master, None)?;
    let start_count = master.store.start_count.load(Ordering::Relaxed);
    let request = RegisterRequest {
        start_count,
        topology_version: master.topology().version(),
        ..register_request(node, run_id, &identity)
    };
    let mut control = ControlLoop::new(Arc::clone(node), request, options.clone());
    await_registration(node, master, &mut control)?;
    master.refresh(node);
    master.has_started.store(true, Ordering::Release);
    spawn_thread("master", move || control.run()).map(drop)
}

/// Initializes the empty directory `dir`, as a member of an existing cluster or else of a new one.
fn create_or_join(node: &Node, options: &MasterOptions, dir: &mut DataDir, run_id: u64) -> Result<()> {
    let (masters, hint) = match options.join.is_empty() {
        true => (
            match find_cluster(node, &options.known_nodes, dir)? {
                Found::Cluster { masters, .. } => masters,
                Found::Nothing(cluster) => {
                    let settings =
                        Settings { awaits_restore: options.node.awaits_restore, ..Settings::default() };
                    return bootstrap_master(
                        dir,
                        node.address(),
                        Topology { cluster, settings, ..Topology::default() },
                        options.node.cache,
                    );
                }
            },
            "start the other masters; if a majority of them is lost, stop the rest and start this one with \
             --recover and the address of a worker",
        ),
        false => (
            options.join.clone(),
            "pass the address of a running master to --join, or omit --join to create a new cluster",
        ),
    };
    if masters.iter().all(|master| master == node.address()) {
        let detail = format!("the master at {} cannot join itself", node.address());
        return Err(Error::new(ErrorCode::Usage, detail).hint(hint));
    }
    node.founding.set_state(DirectoryState::Joining);
    let request =
        RegisterRequest { replace: options.replace, ..register_request(node, run_id, dir.identity()) };
    let reply = register_new(node, NodeKind::Master, &masters, &request, hint)?;
    dir.confirm_start()?;
    join_master(dir, &reply, options.node.cache)
}

/// Asks the `known` nodes. If this master is one of them, a new cluster needs all of them. Otherwise, it needs none,
/// because the variable may just be set for client commands.
fn find_cluster(node: &Node, known: &[String], dir: &DataDir) -> Result<Found> {
    node.founding.set_empty(dir.identity().uuid.clone(), None);
    let listed_as = ask(node, known).into_iter().find(is_own).map(|(address, _)| address);
    let own_address = listed_as.clone().unwrap_or_else(|| node.address().to_owned());
    let founders = if listed_as.is_some() { known } else { std::slice::from_ref(&own_address) };
    let mut waiter = Waiter::new(node);
    loop {
        let found = search(node, &own_address, founders, &Wanted::Any, &mut waiter)?;
        match &found {
            Found::Cluster { answers, .. } if !may_rejoin(node.address(), listed_as.is_some(), answers)? => {
                waiter.wait("the members are starting")?
            }
            Found::Cluster { .. } | Found::Nothing(_) => return Ok(found),
        }
    }
}

/// Returns whether the members among `answers` know their masters yet. Fails unless there are other masters, and this one
/// is listed or has been one of them.
fn may_rejoin(own_address: &str, is_listed: bool, answers: &[Answer]) -> Result<bool> {
    let known = members(answers)
        .filter(|(.., masters)| !masters.is_empty())
        .max_by_key(|(.., masters)| masters.len());
    let Some((member, cluster, masters)) = known else { return Ok(false) };
    let hint = if masters == &[own_address] {
        let port = address::split(own_address).1.unwrap_or_default();
        format!(
            "restore the data directory of its only master, or run: catstore master {port} --recover {member}"
        )
    } else if !is_listed && !masters.iter().any(|master| master == own_address) {
        format!("to add this master to it, pass --join {}", masters.join(","))
    } else {
        return Ok(true);
    };
    Err(Error::new(
        ErrorCode::Conflict,
        format!("the data directory is empty, but {member} belongs to cluster {cluster}"),
    )
    .hint(format!(
        "{hint}; to create a separate cluster, stop that node, or use another port without CATSTORE_MASTER"
    )))
}

/// Initializes `dir` as the first master of a recovered topology.
pub fn initialize_recovered(
    node: &Node,
    dir: &mut DataDir,
    recovered: &RecoveredTopology,
    run_id: u64,
    cache: usize,
) -> Result<()> {
    let mut topology = recovered.topology.clone();
    let entry = register_request(node, run_id, dir.identity()).entry(0);
    let index = topology.next_master_index;
    topology.next_master_index += 1;
    topology.masters = vec![node.address().to_owned()];
    topology.master_nodes.insert(index, entry);
    recover_master(dir, &topology, index, cache)?;
    log::warn!("recovered the topology; starting master incarnation {}", topology.incarnation);
    Ok(())
}

/// Rejects `--join` addresses that belong to a different cluster than `dir`. Unreachable ones are ignored. So are all of
/// them if this master's own cluster answers, because then it is the other node that is misplaced.
fn check_cluster(node: &Node, options: &MasterOptions, dir: &DataDir) -> Result<()> {
    let cluster = dir.identity().cluster.clone().unwrap_or_default();
    let identify = |address: &String| node.peers.identify(NodeKind::Master, address, LEADER_TIMEOUT);
    let is_own_cluster_up = || {
        let addresses = union(&options.join, &options.known_nodes);
        parallel_map(&addresses, identify).into_iter().flatten().any(|other| other.view.cluster == cluster)
    };
    for master in &options.join {
        let Ok(Identification { view, .. }) = identify(master) else { continue };
        if !view.cluster.is_empty() && cluster != view.cluster && !is_own_cluster_up() {
            let detail = format!(
                "{} belongs to cluster {cluster}, but {master} belongs to cluster {}",
                node.data_dir(),
                view.cluster
            );
            return Err(Error::new(ErrorCode::Conflict, detail)
                .hint("omit --join to rejoin the cluster of this directory, or use a different --data to add a master to the other one"));
        }
    }
    Ok(())
}

/// Registers this master before it starts serving requests.
///
/// A single master registers with itself. If there are several, it waits briefly for the leader, so that a stale
/// copy of a data directory is rejected, and missed changes are applied, before it serves requests. A joining master
/// waits until it has the current topology, without a time limit if it is part of a server.
fn await_registration(node: &Node, master: &Master, control: &mut ControlLoop) -> Result<()> {
    let replica = master.store.replica()?;
    let is_joining = applied_topology(&replica)?.epoch == 0;
    let deadline = Instant::now() + if is_joining { JOIN_TIMEOUT } else { LEADER_TIMEOUT };
    let mut is_registered = false;
    loop {
        if let Some(error) = replica.failure() {
            return Err(error);
        }
        if node.is_stopping() {
            return Err(Error::new(ErrorCode::Closed, "this master is stopping"));
        }
        master.refresh(node);
        let topology = applied_topology(&replica)?;
        let is_alone = topology.master_indices().count() <= 1 && !is_joining;
        if topology.epoch > 0 && !is_registered {
            match control.register(master, &replica) {
                Ok(()) => is_registered = true,
                Err(error) if is_rejection(&error) => return Err(error),
                // Keys must be deleted to make room, so the node has to serve. The control loop registers later.
                Err(error) if error.code() == ErrorCode::DiskFull && !is_joining => return Ok(()),
                Err(error) => log::debug!("registration failed: {error}"),
            }
        }
        if is_registered && has_current_state(&replica) {
            return Ok(());
        }
        if Instant::now() > deadline && !is_alone && !(is_joining && node.server_group.is_some()) {
            let timeout = Error::new(
                ErrorCode::Unreachable,
                "timed out waiting for the topology from the leader of the masters",
            )
            .hint("restart this master with the same options");
            return if is_joining { Err(timeout) } else { Ok(()) };
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
