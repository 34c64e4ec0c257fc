//! Master startup: creating a cluster, joining one, or resuming from the data directory.

use super::control::ControlLoop;
use super::recovery::check_with_workers;
use super::{Master, absences, applied_topology};
use crate::api::NodeKind;
use crate::clock::Instant;
use crate::cluster::founding::{Answer, members};
use crate::cluster::membership::raft_id;
use crate::cluster::messages::RegisterRequest;
use crate::cluster::topology::{RecoveredTopology, Topology};
use crate::cluster::waiting::{Cause, Wait};
use crate::error::{Error, ErrorCode, Result};
use crate::node::shared::founding::{ANSWER_TIMEOUT, Found, Wanted, search};
use crate::node::shared::registration::{Waiter, is_rejection, register, register_new, register_request};
use crate::node::shared::spawn_thread;
use crate::node::storage::bootstrap::{bootstrap_master, join_master, recover_master};
use crate::node::storage::{Lifecycle as _, has_current_state};
use crate::replica::MAX_ELECTION_MS;
use crate::store::data_dir::{DataDir, set_aside};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a joining master waits for the topology.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a restarted master waits for the other masters before it starts serving requests.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// For this long, masters without a leader may just be starting or holding an election.
const ELECTION_GRACE: Duration = Duration::from_secs(10);
// Otherwise an ordinary election would prompt the advice to accept data loss.
const _: () = assert!(ELECTION_GRACE.as_millis() > MAX_ELECTION_MS as u128);
const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// Counts the start of `master` in `dir`. Every other function of this module needs that.
pub fn begin(master: &Master, mut dir: DataDir) -> Result<DataDir> {
    master.store.set_info(&dir, master.shared.instance_id);
    let run_id = dir.record_start(master.shared.instance_id)?;
    master.store.run_id.store(run_id, Ordering::Relaxed);
    Ok(dir)
}

/// Sets the directory of a server's master aside, and begins in an empty one. No master must be running in it.
pub fn begin_anew(master: &Master) -> Result<DataDir> {
    let path = master.shared.options.data_of(NodeKind::Master);
    set_aside(&path)?;
    begin(master, DataDir::open(&path, NodeKind::Master)?)
}

fn request(master: &Master, dir: &DataDir) -> RegisterRequest {
    register_request(&master.shared, master.store.run_id.load(Ordering::Relaxed), dir)
}

/// Opens the store in the initialized directory `dir`, registers the master, and starts its background loop. Blocks.
pub fn serve(master: &Arc<Master>, dir: DataDir) -> Result<()> {
    let shared = &*master.shared;
    let mut request = request(master, &dir);
    if let Some(index) = request.index
        && let Some(cluster) = &request.cluster
    {
        // A master starts only once.
        let _ = master.index.set(index);
        master.store.transport().set_local_member(raft_id(index));
        shared.peers.set_identity(cluster, shared.address());
    }
    master.store.start(dir, shared.probation())?;
    master.refresh();
    master.restart_warm_up();
    check_with_workers(master, None)?;

    request.start_count = master.store.start_count.load(Ordering::Relaxed);
    request.topology_version = master.topology().version();
    let mut control = ControlLoop::new(request);
    await_registration(master, &mut control)?;
    master.refresh();
    master.has_started.store(true, Ordering::Release);
    let asking = Arc::clone(master);
    spawn_thread("absences", move || absences::keep_asking(&asking))?;
    let master = Arc::clone(master);
    spawn_thread("master", move || control.run(&master)).map(drop)
}

/// Initializes `dir` as the first master of `cluster`, which is a copy if there is an `original`.
pub fn create(master: &Master, dir: &mut DataDir, cluster: String, original: Option<Topology>) -> Result<()> {
    let shared = &*master.shared;
    // A cluster does not wait for further masters unless they bring workers.
    let founders = if shared.is_server() { shared.options.peers.len() } else { 1 };
    let forming = (founders > 1 || original.is_some()).then_some(founders);
    let mut base = Topology { cluster, forming, ..original.map(Topology::into_copy).unwrap_or_default() };
    base.settings.awaits_restore = shared.options.creates_closed_cluster();
    bootstrap_master(dir, shared.address(), base, shared.options.master_cache())
}

/// Initializes the empty directory `dir` as one of `masters`. Fails if they reject it, or do not answer in time.
pub fn join(master: &Master, dir: &mut DataDir, masters: &[String]) -> Result<()> {
    let shared = &*master.shared;
    let hint = if shared.options.peers.is_empty() {
        "start the other masters; if a majority of them is lost, stop the rest and start this one with \
         --recover and the address of a worker"
    } else {
        "pass the address of a running master to --join, or omit --join to create a new cluster"
    };
    if masters.iter().all(|other| other == shared.address()) {
        let detail = format!("the master at {} cannot join itself", shared.address());
        return Err(Error::new(ErrorCode::Usage, detail).hint(hint));
    }
    let request = RegisterRequest { replace: master.options.replace, ..request(master, dir) };
    let reply = register_new(shared, NodeKind::Master, masters, &request, hint)?;
    dir.confirm_start()?;
    join_master(dir, &reply, shared.options.master_cache())
}

/// Like [`join`], but looks for the masters of `cluster`, and retries until `master` stops, as a server must.
pub fn join_patiently(master: &Master, dir: &mut DataDir, cluster: &str) -> Result<()> {
    let shared = &*master.shared;
    let mut waiter = Waiter::new(shared).canceled_by(&master.is_retired);
    let wanted = Wanted::Cluster(cluster.to_owned());
    let request = RegisterRequest { cluster: Some(cluster.to_owned()), ..request(master, dir) };
    let mut leaderless_since = None;
    while let Found::Cluster { masters, answers, .. } =
        search(shared, shared.address(), &[], &wanted, &mut waiter)?
    {
        let wait = match register(shared, NodeKind::Master, &[], &masters, &request, ANSWER_TIMEOUT) {
            Ok(reply) => {
                dir.confirm_start()?;
                return join_master(dir, &reply, shared.options.master_cache());
            }
            Err(error)
                if is_rejection(&error)
                    || matches!(error.code(), ErrorCode::NotReady | ErrorCode::DiskFull) =>
            {
                leaderless_since = None;
                Wait::new(Cause::Admission, format!("this server is waiting to join its cluster: {error}"))
            }
            Err(error) => {
                let waited = leaderless_since.get_or_insert_with(Instant::now).elapsed();
                describe_missing_quorum(cluster, &answers, shared.address(), &error, waited)
            }
        };
        waiter.wait(wait)?;
    }
    Err(Error::new(ErrorCode::Internal, "a server that wants to join was told to create a cluster"))
}

fn describe_missing_quorum(
    cluster: &str,
    answers: &[Answer],
    own_address: &str,
    error: &Error,
    waited: Duration,
) -> Wait {
    let mut others =
        members(answers).filter(|(.., masters)| !masters.is_empty()).map(|(address, ..)| address.as_str());
    let survivor = others.find(|address| *address != own_address).unwrap_or(own_address);
    let mut detail =
        format!("this server is waiting to join cluster {cluster}, which needs a majority of its masters");
    if error.code() == ErrorCode::Unreachable {
        detail += &format!(" ({})", error.detail());
    }
    let wait = Wait::new(Cause::Admission, detail);
    if waited < ELECTION_GRACE {
        return wait.remedy("start any servers that are down, and retry in a moment");
    }
    wait.remedy(format!(
        "start the other servers, or, if a majority has lost its data, run \
         `catstore promote {survivor} --accept-data-loss --master {survivor}`; if the cluster was only just being \
         created, start all servers with empty directories"
    ))
}

/// Initializes `dir` as the first master of a recovered topology.
pub fn initialize_recovered(master: &Master, dir: &mut DataDir, recovered: &RecoveredTopology) -> Result<()> {
    let mut topology = recovered.topology.clone();
    let entry = request(master, dir).entry(0);
    let index = topology.next_master_index;
    topology.next_master_index += 1;
    topology.masters = vec![master.shared.address().to_owned()];
    topology.master_nodes.insert(index, entry);
    recover_master(dir, &topology, index, master.shared.options.master_cache())?;
    log::warn!("recovered the topology; starting master incarnation {}", topology.incarnation);
    Ok(())
}

/// Registers this master before it starts serving requests.
///
/// A single master registers with itself. If there are several, it waits briefly for the leader, so that a stale
/// copy of a data directory is rejected, and missed changes are applied, before it serves requests. A joining master
/// waits until it has the current topology, without a time limit if it is part of a server.
fn await_registration(master: &Master, control: &mut ControlLoop) -> Result<()> {
    let replica = master.store.replica()?;
    let is_joining = applied_topology(&replica)?.epoch == 0;
    let deadline = Instant::now() + if is_joining { JOIN_TIMEOUT } else { LEADER_TIMEOUT };
    let mut is_registered = false;
    loop {
        if let Some(error) = replica.failure() {
            return Err(error);
        }
        if master.is_stopping() {
            return Err(Error::new(ErrorCode::Closed, "this master is stopping"));
        }
        master.refresh();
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
        if Instant::now() > deadline && !is_alone && !(is_joining && master.shared.is_server()) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_is_no_reason_to_advise_a_promotion() {
        let error = Error::new(ErrorCode::Starting, "this master is starting");
        let advice = |waited| describe_missing_quorum("id", &[], "gamma", &error, waited).error().to_string();
        assert!(!advice(Duration::from_secs(3)).contains("--accept-data-loss"));
        assert!(advice(ELECTION_GRACE).contains("--accept-data-loss"));
    }
}
