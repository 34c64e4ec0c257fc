//! A directory belongs to a name.
//!
//! A server records its name and its peers. Under others it may be a copy, so it contacts none of the members that it
//! remembers until an option has said what happened, and one of its present peers has vouched for the cluster.

use crate::api::is_name_of;
use crate::cluster::founding::members;
use crate::error::{Error, ErrorCode, Result};
use crate::node::Node;
use crate::node::server::Server;
use crate::node::shared::founding::ask;
use crate::node::shared::registration::{Waiter, check_not_a_copy};
use crate::store::{read_checksummed, write_checksummed};
use serde::{Deserialize, Serialize};
use std::path::Path;

const FILE: &str = "server.json";

/// The name and the peers with which a directory was last used in a cluster.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    pub cluster: String,
    pub name: String,
    pub peers: Vec<String>,
}

impl Record {
    /// Returns the record in the server's directory `data`, if it is intact.
    pub fn read(data: &Path) -> Option<Record> {
        serde_json::from_str(&read_checksummed(&data.join(FILE)).ok()??).ok()
    }

    pub fn write(&self, data: &Path) -> Result<()> {
        if Record::read(data).as_ref() == Some(self) {
            return Ok(());
        }
        write_checksummed(data, FILE, &format!("{}\n", serde_json::json!(self)))
    }

    /// Waits until the server may use its directory. `known` are the addresses of the members that it remembers. Blocks.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Conflict`] if the directory belongs to another name.
    pub fn check(&self, node: &Node, server: &Server, known: &[String]) -> Result<()> {
        let Record { cluster, name, .. } = self;
        let options = &server.options;
        let is_familiar = |peer: &String| peer != name && (self.peers.contains(peer) || known.contains(peer));
        let has_same_peers =
            options.peers.iter().all(|peer| peer == name) || options.peers.iter().any(is_familiar);
        let was_alone = !known.is_empty() && known.iter().all(|member| member == name);
        if name == node.address() && has_same_peers || was_alone {
            return Ok(());
        }
        let for_copy = format!(
            "if the whole cluster was moved or copied, start each of its servers with --from-cluster {cluster}"
        );
        if name != node.address() && !options.renamed_from.as_ref().is_some_and(|old| is_name_of(old, name)) {
            let mismatch = options.renamed_from.as_ref().or(options.from_cluster.as_ref());
            let mismatch =
                mismatch.map(|value| format!(", and {value} does not match it")).unwrap_or_default();
            let detail = format!(
                "{} belongs to the server {name}{mismatch}; this server is {}",
                options.data.display(),
                node.address()
            );
            return Err(Error::new(ErrorCode::Conflict, detail)
                .hint(format!("if only this server has a new name, add --renamed-from {name}; {for_copy}")));
        }
        let mut waiter = Waiter::new(node);
        while !members(&ask(node, &options.peers)).any(|(_, other, _)| other == cluster) {
            waiter.wait(&format!("this server has a new name or new peers, so one of its --peers must be a running member of its cluster; {for_copy}"))?;
        }
        check_not_a_copy(node, name)
    }
}
