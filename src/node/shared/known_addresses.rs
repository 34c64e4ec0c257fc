//! Keeps the IP addresses of the other nodes on disk, so that a node can restart while DNS fails.
//!
//! They are valid only on the machine that has resolved them. A copy of the directory may run where the same names mean
//! other machines, and must not fall back to the originals.

use crate::api::ClusterView;
use crate::node::config::address::local_ip_for;
use crate::rpc::resolver;
use crate::store::{verify_checksummed, write_checksummed};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

const FILE: &str = "addresses.json";

/// The IP addresses of each name.
pub type KnownAddresses = BTreeMap<String, Vec<SocketAddr>>;
/// The same, with the local addresses of the routes to them.
type Stored = BTreeMap<String, Vec<(SocketAddr, Option<IpAddr>)>>;

/// Passes the addresses in the data directory `path` to the resolver.
pub fn load(path: &Path) {
    let read =
        || serde_json::from_str::<Stored>(verify_checksummed(&std::fs::read(path.join(FILE)).ok()?)?).ok();
    for (name, routes) in read().unwrap_or_default() {
        let valid = routes.into_iter().filter(|(remote, local)| local_ip_for(remote) == *local);
        resolver::remember(&name, valid.map(|(remote, _)| remote).collect());
    }
}

/// Stores the addresses of the members and of `configured` in `path`, if they differ from `saved`. Blocks.
pub fn save(path: &Path, view: &ClusterView, configured: &[String], saved: &mut KnownAddresses) {
    let workers = view.groups.iter().flat_map(|group| &group.members).map(|member| &member.address);
    let answers = configured.iter().chain(&view.masters).chain(workers).filter_map(|name| {
        let mut answer = resolver::last_answer(name);
        answer.sort_unstable();
        (!answer.is_empty()).then(|| (name.clone(), answer))
    });
    let current: KnownAddresses = answers.collect();
    if current == *saved {
        return;
    }
    let routes =
        |answer: &[SocketAddr]| answer.iter().map(|remote| (*remote, local_ip_for(remote))).collect();
    let stored: Stored = current.iter().map(|(name, answer)| (name.clone(), routes(answer))).collect();
    match write_checksummed(path, FILE, &format!("{}\n", serde_json::json!(stored))) {
        Ok(()) => *saved = current,
        Err(error) => log::debug!("cannot store the addresses of the other nodes: {error}"),
    }
}
