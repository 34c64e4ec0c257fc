//! Initialization of a data directory before its replica first opens, and the cached topology.

use super::topology;
use crate::api::slots::SlotTable;
use crate::cluster::membership::raft_id;
use crate::cluster::messages::RegisterReply;
use crate::cluster::topology::{Secret, Topology};
use crate::error::{Error, ErrorCode, Result};
use crate::kv;
use crate::store::data_dir::DataDir;
use crate::store::identity::{self, FIRST_INCARNATION, Identity};
use crate::store::{verify_checksummed, write_checksummed};
use crate::version::NEWEST_VERSION;
use raft::eraftpb::ConfState;
use std::path::Path;

/// The file that caches the latest topology. Its routes are only hints, but its incarnation fences older
/// masters.
const TOPOLOGY_FILE: &str = "routes.json";
/// The index of the master that creates a cluster.
const FIRST_MASTER: u32 = 0;

/// Creates a cluster with a new secret. The master at `address` is its only node. Does nothing if `dir` is already
/// initialized. `base` has the ID that the founders have agreed on, and whatever else the cluster starts with.
///
/// # Errors
///
/// Returns [`ErrorCode::Conflict`] if a master recovery into `dir`, or a join, was interrupted.
pub fn bootstrap_master(dir: &mut DataDir, address: &str, mut base: Topology, cache: usize) -> Result<()> {
    if dir.is_bootstrapped() {
        return Ok(());
    }
    if dir.identity().incarnation > FIRST_INCARNATION {
        let detail = format!("master recovery into {} was interrupted", dir.path().display());
        return Err(Error::new(ErrorCode::Conflict, detail).hint("start the master with --recover again"));
    }
    if dir.identity().index.is_some_and(|index| index != FIRST_MASTER) {
        let detail = format!("{} belongs to a master that has not finished joining", dir.path().display());
        return Err(Error::new(ErrorCode::Conflict, detail).hint("start the master with --join"));
    }
    if dir.identity().cluster.is_none() {
        let cluster = Some(base.cluster.clone());
        let index = Some(FIRST_MASTER);
        dir.save_identity(Identity { cluster, index, ..dir.identity().clone() })?;
    }
    // A new cluster has no older node to wait for. A copy keeps the version of its original.
    if base.cluster_version == 0 {
        base.cluster_version = dir.raise_format(NEWEST_VERSION)?;
        base.supported_version = base.cluster_version;
    }
    let topology = Topology {
        cluster: dir.identity().cluster.clone().unwrap_or_default(),
        secret: Secret::new(identity::random_id()?),
        epoch: 1,
        incarnation: 1,
        masters: vec![address.to_owned()],
        ..base
    };
    dir.bootstrap(single_voter(FIRST_MASTER), &topology::initial_rows(&topology)?, cache)
}

/// Returns whether [`bootstrap_master`] was interrupted in `dir`.
pub fn is_creating_cluster(dir: &DataDir) -> bool {
    let Identity { index, incarnation, bootstrapped, .. } = *dir.identity();
    index == Some(FIRST_MASTER) && incarnation == FIRST_INCARNATION && !bootstrapped
}

/// Initializes `dir` with a recovered topology, whose only master is `index`.
///
/// # Errors
///
/// Returns [`ErrorCode::Conflict`] if `dir` belongs to another cluster or is already initialized.
pub fn recover_master(dir: &mut DataDir, topology: &Topology, index: u32, cache: usize) -> Result<()> {
    if let Some(cluster) = dir.identity().cluster.as_ref().filter(|cluster| **cluster != topology.cluster) {
        let detail =
            format!("{} belongs to cluster {cluster}, not to {}", dir.path().display(), topology.cluster);
        return Err(Error::new(ErrorCode::Conflict, detail).hint("use an empty directory for --data"));
    }
    if dir.raise_format(topology.cluster_version)? < topology.cluster_version {
        let detail = format!(
            "the cluster has version {}, which this catstore does not support",
            topology.cluster_version
        );
        return Err(Error::new(ErrorCode::Conflict, detail).hint("use a newer catstore"));
    }
    let cluster = Some(topology.cluster.clone());
    let incarnation = topology.incarnation;
    dir.save_identity(Identity { cluster, index: Some(index), incarnation, ..dir.identity().clone() })?;
    dir.bootstrap(single_voter(index), &topology::initial_rows(topology)?, cache)
}

/// Returns whether `path` is an initialized data directory, without creating it.
pub fn has_stores(path: &Path) -> Result<bool> {
    Ok(identity::read(path)?.is_some_and(|identity| identity.bootstrapped))
}

/// Initializes the directory of a newly registered worker, either as the only member of a new group or as an empty
/// replica that will receive a snapshot from the leader. Does nothing if `dir` is already initialized.
pub fn bootstrap_worker(dir: &mut DataDir, reply: &RegisterReply, cache: usize) -> Result<()> {
    if dir.is_bootstrapped() {
        return Ok(());
    }
    let promoted_incarnation =
        (reply.bootstrap && reply.incarnation > FIRST_INCARNATION).then_some(reply.incarnation);
    save_registration(
        dir,
        reply,
        Identity { group: Some(reply.group), promoted_incarnation, ..dir.identity().clone() },
    )?;
    let slots = SlotTable::from_ranges(reply.slots.clone()).map_err(|reason| {
        Error::new(ErrorCode::BadRequest, format!("invalid reply from the master: {reason}"))
    })?;
    let membership = if reply.bootstrap { single_voter(reply.index) } else { ConfState::default() };
    dir.bootstrap(membership, &kv::initial_rows(&slots)?, cache)
}

/// Initializes the directory of a joining master, which will receive the topology from the leader. Does
/// nothing if `dir` is already initialized.
pub fn join_master(dir: &mut DataDir, reply: &RegisterReply, cache: usize) -> Result<()> {
    if dir.is_bootstrapped() {
        return Ok(());
    }
    save_registration(dir, reply, dir.identity().clone())?;
    let topology = Topology { cluster: reply.topology.cluster.clone(), ..Topology::default() };
    dir.bootstrap(ConfState::default(), &topology::initial_rows(&topology)?, cache)
}

/// Persists the identity that the masters assigned.
fn save_registration(dir: &mut DataDir, reply: &RegisterReply, identity: Identity) -> Result<()> {
    let cluster = Some(reply.topology.cluster.clone());
    let index = Some(reply.index);
    dir.save_identity(Identity { cluster, index, incarnation: reply.incarnation, ..identity })?;
    dir.raise_format(reply.topology.cluster_version).map(drop)
}

/// Makes the worker in `dir` a member of `cluster`, which is a copy of its own. It forgets every address.
pub fn move_worker_to_copy(dir: &mut DataDir, cluster: String) -> Result<()> {
    // An empty file is no topology.
    write_checksummed(dir.path(), TOPOLOGY_FILE, "\n")?;
    dir.save_identity(Identity { cluster: Some(cluster), pending_run: None, ..dir.identity().clone() })
}

/// Starts a new incarnation of the worker's group, with this replica as the only voter and all its data
/// intact.
///
/// The master leader must have just ordered the promotion. If the process crashes partway, the directory
/// cannot be opened until the masters repeat the order.
pub fn promote_worker(dir: &mut DataDir, incarnation: u64) -> Result<()> {
    let Identity { incarnation: current, pending_promotion, index, .. } = dir.identity();
    if *current >= incarnation && pending_promotion.is_none() || !dir.is_bootstrapped() {
        return Ok(());
    }
    let index = index.ok_or_else(|| {
        Error::new(ErrorCode::StorageFailure, "this data directory has not been assigned a node index yet")
    })?;
    dir.promote(raft_id(index), incarnation)
}

fn single_voter(index: u32) -> ConfState {
    ConfState { voters: vec![raft_id(index)], ..ConfState::default() }
}

/// Returns the topology cached in the data directory `path`, if it is intact.
pub fn read_topology(path: &Path) -> Option<Topology> {
    let bytes = std::fs::read(path.join(TOPOLOGY_FILE)).ok()?;
    let topology: Topology = serde_json::from_str(verify_checksummed(&bytes)?).ok()?;
    topology.slots.validate().is_ok().then_some(topology)
}

/// Caches the topology in the data directory `path`, for the next start and for master recovery. Errors are
/// only logged.
pub fn save_topology(path: &Path, topology: &Topology) {
    let document = serde_json::to_string(topology)
        .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode the topology").cause(error));
    let written =
        document.and_then(|document| write_checksummed(path, TOPOLOGY_FILE, &format!("{document}\n")));
    if let Err(error) = written {
        log::warn!("cannot cache the routing table in {}: {error}", path.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_topology_cache_is_ignored() {
        let root = tempfile::tempdir().unwrap();
        let topology = Topology { epoch: 5, slots: SlotTable::with_single_owner(3), ..Topology::default() };
        save_topology(root.path(), &topology);
        assert_eq!(read_topology(root.path()).as_ref(), Some(&topology));
        let intact = std::fs::read(root.path().join(TOPOLOGY_FILE)).unwrap();
        for offset in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[offset] ^= 1 << (offset % 8);
            std::fs::write(root.path().join(TOPOLOGY_FILE), flipped).unwrap();
            assert_eq!(read_topology(root.path()), None, "byte {offset}");
        }
    }
}
