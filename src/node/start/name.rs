//! A directory belongs to a name.
//!
//! A node records its name and its peers. Under others it may be a copy, so it contacts none of the members that it
//! remembers until an option has said what happened, and one of its present peers has vouched for the cluster.

use crate::api::is_name_of;
use crate::cluster::founding::members;
use crate::cluster::topology::Topology;
use crate::cluster::waiting::{Cause, Wait};
use crate::error::{Error, ErrorCode, Result};
use crate::node::config::Mode;
use crate::node::config::address::{host_of, is_loopback};
use crate::node::shared::Shared;
use crate::node::shared::founding::ask;
use crate::node::shared::registration::{Waiter, check_not_a_copy, union};
use crate::store::data_dir::DataDir;
use crate::store::{read_checksummed, write_checksummed};
use serde::{Deserialize, Serialize};
use std::path::Path;

pub const FILE: &str = "name.json";

/// The name and the peers with which a directory was last used in a cluster.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    cluster: String,
    pub name: String,
    peers: Vec<String>,
    /// The path of the directory.
    data: String,
}

impl Record {
    /// Returns the record in the node's directory `data`, if it is intact.
    fn read(data: &Path) -> Option<Record> {
        serde_json::from_str(&read_checksummed(&data.join(FILE)).ok()??).ok()
    }

    /// Returns the record of the node's directory in `cluster`. Without the file, the `cached` topology has
    /// the name of the `worker`, unless that is being turned into a server.
    pub fn find(
        shared: &Shared,
        cluster: &str,
        worker: Option<&DataDir>,
        cached: &Topology,
    ) -> Option<Record> {
        if let Some(record) = Record::read(&shared.options.data)
            && record.cluster == cluster
        {
            return Some(record);
        }
        let entry = cached.workers.get(&worker?.identity().index?)?;
        if cached.cluster != cluster || shared.is_server() && !entry.server {
            return None;
        }
        Some(Record {
            cluster: cluster.to_owned(),
            name: entry.address.clone(),
            peers: Vec::new(),
            data: entry.data.clone(),
        })
    }

    /// Records the present name and peers of the node, if it has a cluster.
    pub fn update(shared: &Shared) -> Result<()> {
        let Some(cluster) = shared.founding.cluster() else { return Ok(()) };
        let data = &shared.options.data;
        let record = Record {
            cluster,
            name: shared.address().to_owned(),
            peers: shared.options.peers.clone(),
            data: data.display().to_string(),
        };
        if Record::read(data).as_ref() == Some(&record) {
            return Ok(());
        }
        write_checksummed(data, FILE, &format!("{}\n", serde_json::json!(record)))
    }

    /// Waits until the node may use `dir`, in which the topology `cached` was found. Blocks.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Conflict`] if the directory belongs to another name.
    pub fn check(&self, shared: &Shared, dir: &DataDir, cached: &Topology) -> Result<()> {
        let Record { cluster, name, .. } = self;
        let options = &shared.options;
        let known = known_members(cached);
        let is_familiar = |peer: &String| peer != name && (self.peers.contains(peer) || known.contains(peer));
        let has_same_peers =
            options.peers.iter().all(|peer| peer == name) || options.peers.iter().any(is_familiar);
        let was_alone = !known.is_empty() && known.iter().all(|member| member == name);
        if name == shared.address() && has_same_peers || was_alone {
            return Ok(());
        }

        // In a cluster on one machine, a copy has another path. Its separate nodes find each other on any ports.
        let is_local = is_loopback(host_of(name)) && is_loopback(host_of(shared.address()));
        if is_local && !shared.is_server() && Path::new(&self.data) == options.data {
            return Ok(());
        }

        // Only the operator knows why the name has changed.
        let mode = options.mode().as_str();
        let for_copy = format!(
            "if the whole cluster was moved or copied, start each of its nodes with --from-cluster {cluster}"
        );
        if name != shared.address() && !options.renamed_from.as_ref().is_some_and(|old| is_name_of(old, name))
        {
            let mismatch = options.renamed_from.as_ref().or(options.from_cluster.as_ref());
            let mismatch =
                mismatch.map(|value| format!(", and {value} does not match it")).unwrap_or_default();
            let detail = format!(
                "{} belongs to the {mode} {name}{mismatch}; this {mode} is {}",
                options.data.display(),
                shared.address()
            );
            return Err(Error::new(ErrorCode::Conflict, detail)
                .hint(format!("if only this {mode} has a new name, add --renamed-from {name}; {for_copy}")));
        }

        // The only master of a cluster has nobody to ask: its workers wait for it to vouch for them.
        let is_only_master = options.mode() == Mode::Master && cached.masters.len() == 1;
        let mut reason = format!(
            "this {mode} has a new name or new peers, so {} must name a running member of its cluster, \
             whose masters were {}; {for_copy}",
            options.mode().peers_option(),
            cached.masters.join(",")
        );
        if options.mode() == Mode::Worker && name == shared.address() {
            reason += "; if a new master is to --recover from this worker, add one of those to --master";
        }
        let witnesses = union(&options.peers, &shared.founding.peers);
        let mut waiter = Waiter::new(shared);
        while !is_only_master && !members(&ask(shared, &witnesses)).any(|(_, other, _)| other == cluster) {
            waiter.wait(Wait::new(Cause::Options, &reason))?;
        }
        check_not_a_copy(shared, dir.identity().role, &dir.identity().uuid, name)
    }
}

/// Returns the addresses of the nodes in `topology`.
pub fn known_members(topology: &Topology) -> Vec<String> {
    let current = topology.workers.values().filter(|entry| entry.removal_reason.is_none());
    let workers: Vec<String> = current.map(|entry| entry.address.clone()).collect();
    union(&workers, &topology.masters)
}
