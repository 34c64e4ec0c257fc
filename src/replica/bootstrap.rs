//! Founding: what a folder holds before its replica is opened for the first time, and the routes that it remembers.

use super::handle::Options;
use super::{keyspace, topology};
use crate::cluster::membership::raft_id;
use crate::cluster::slots::SlotTable;
use crate::cluster::topology::Topology;
use crate::cluster::view::RegisterReply;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::{DataDir, Identity};
use crate::store::identity::{self, FIRST_INCARNATION};
use crate::store::{verify_checksummed, write_checksummed};
use raft::eraftpb::ConfState;
use std::path::Path;

/// The file that holds the topology as it was told last. Its routes are hints, but masters of a lower incarnation are not believed.
const ROUTES: &str = "routes.json";
/// The index of the master that founds a cluster.
const FIRST_MASTER: u32 = 0;

/// Founds a new cluster in a master's folder: a fresh cluster id, an empty topology with `address` as its master.
/// Does nothing if it was founded before.
pub fn bootstrap_master(folder: &mut DataDir, address: &str, options: &Options) -> Result<()> {
    if folder.is_bootstrapped() {
        return Ok(());
    }
    if folder.identity().incarnation > FIRST_INCARNATION {
        let detail = format!("master recovery into {} was interrupted", folder.path().display());
        return Err(Error::new(ErrorCode::Conflict, detail).hint("start the master with --recover again"));
    }
    if folder.identity().cluster.is_none() {
        let (cluster, index) = (Some(identity::random_id()?), Some(FIRST_MASTER));
        folder.save_identity(Identity { cluster, index, ..folder.identity().clone() })?;
    }
    let topology = Topology {
        cluster: folder.identity().cluster.clone().unwrap_or_default(),
        epoch: 1,
        incarnation: 1,
        masters: vec![address.to_owned()],
        ..Topology::default()
    };
    folder.bootstrap(lone_voter(FIRST_MASTER), &topology::initial_rows(&topology)?, options.cache)
}

/// Makes the stores of a master whose topology was recovered from what the workers know; it is the only master, with
/// this index. Errors: `Conflict` if the folder belongs to another cluster or has stores.
pub fn recover_master(
    folder: &mut DataDir,
    topology: &Topology,
    index: u32,
    options: &Options,
) -> Result<()> {
    if let Some(cluster) = folder.identity().cluster.as_ref().filter(|cluster| **cluster != topology.cluster)
    {
        let detail =
            format!("{} belongs to cluster {cluster}, not to {}", folder.path().display(), topology.cluster);
        return Err(Error::new(ErrorCode::Conflict, detail).hint("use an empty directory for --data"));
    }
    let (cluster, incarnation) = (Some(topology.cluster.clone()), topology.incarnation);
    folder.save_identity(Identity {
        cluster,
        index: Some(index),
        incarnation,
        ..folder.identity().clone()
    })?;
    folder.bootstrap(lone_voter(index), &topology::initial_rows(topology)?, options.cache)
}

/// True if `path` is a data folder with stores in it. Nothing is created.
pub fn holds_stores(path: &Path) -> Result<bool> {
    Ok(identity::read(path)?.is_some_and(|identity| identity.bootstrapped))
}

/// Makes the stores of a worker that the master registered: those of a group of its own (`found`, with the `slots` of
/// the reply), or empty ones that the group's leader fills. Does nothing if they were made before.
pub fn bootstrap_worker(folder: &mut DataDir, reply: &RegisterReply, options: &Options) -> Result<()> {
    if folder.is_bootstrapped() {
        return Ok(());
    }
    let adopts = (reply.bootstrap && reply.incarnation > FIRST_INCARNATION).then_some(reply.incarnation);
    register(
        folder,
        reply,
        Identity { group: Some(reply.group), promoted_incarnation: adopts, ..folder.identity().clone() },
    )?;
    let slots = SlotTable::from_ranges(reply.slots.clone())
        .map_err(|why| Error::new(ErrorCode::BadRequest, format!("invalid reply from the master: {why}")))?;
    let membership = if reply.bootstrap { lone_voter(reply.index) } else { ConfState::default() };
    folder.bootstrap(membership, &keyspace::initial_rows(&slots)?, options.cache)
}

/// Makes the empty stores of a master that the others registered; their leader fills them. Does nothing if they were
/// made before.
pub fn join_master(folder: &mut DataDir, reply: &RegisterReply, options: &Options) -> Result<()> {
    if folder.is_bootstrapped() {
        return Ok(());
    }
    register(folder, reply, folder.identity().clone())?;
    let topology = Topology { cluster: reply.topology.cluster.clone(), ..Topology::default() };
    folder.bootstrap(ConfState::default(), &topology::initial_rows(&topology)?, options.cache)
}

/// Notes in the folder what a master says of its node.
fn register(folder: &mut DataDir, reply: &RegisterReply, identity: Identity) -> Result<()> {
    let (cluster, index) = (Some(reply.topology.cluster.clone()), Some(reply.index));
    folder.save_identity(Identity { cluster, index, incarnation: reply.incarnation, ..identity })
}

/// Makes a worker's copy the beginning of a new incarnation of its group: it is the only voter from now on. The caller
/// has just been told so by the masters. Nothing is lost that this copy holds. After a crash in the middle the folder is
/// not opened until the masters say it again.
pub fn promote_worker(folder: &mut DataDir, incarnation: u64) -> Result<()> {
    let Identity { incarnation: noted, pending_promotion: promoting, index, .. } = folder.identity();
    if *noted >= incarnation && promoting.is_none() || !folder.is_bootstrapped() {
        return Ok(());
    }
    let index = index.ok_or_else(|| {
        Error::new(ErrorCode::StorageFailure, "this data directory has not been assigned a node index yet")
    })?;
    folder.promote(raft_id(index), incarnation)
}

fn lone_voter(index: u32) -> ConfState {
    ConfState { voters: vec![u64::from(index) + 1], ..ConfState::default() }
}

/// The topology that the data folder `path` remembers, if any.
pub fn read_topology(path: &Path) -> Option<Topology> {
    let bytes = std::fs::read(path.join(ROUTES)).ok()?;
    let topology: Topology = serde_json::from_str(verify_checksummed(&bytes)?).ok()?;
    topology.slots.validate().is_ok().then_some(topology)
}

/// Remembers the topology for the next start, and for masters that have lost it; errors are only logged. `path` is the
/// data folder.
pub fn save_topology(path: &Path, topology: &Topology) {
    let document = serde_json::to_string(topology)
        .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode the topology").cause(error));
    let written = document.and_then(|document| write_checksummed(path, ROUTES, &format!("{document}\n")));
    if let Err(error) = written {
        log::warn!("cannot cache the routing table in {}: {error}", path.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_with_a_flipped_bit_are_not_believed() {
        let root = tempfile::tempdir().unwrap();
        let topology = Topology { epoch: 5, slots: SlotTable::with_single_owner(3), ..Topology::default() };
        save_topology(root.path(), &topology);
        assert_eq!(read_topology(root.path()).as_ref(), Some(&topology));
        let whole = std::fs::read(root.path().join(ROUTES)).unwrap();
        for place in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[place] ^= 1 << (place % 8);
            std::fs::write(root.path().join(ROUTES), flipped).unwrap();
            assert_eq!(read_topology(root.path()), None, "byte {place}");
        }
    }
}
