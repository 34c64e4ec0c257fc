//! Completes the changes to libraries of functions that did not reach every group, because a group was
//! unavailable or the client's node has failed.

use super::Node;
use crate::limits::offload;
use crate::rpc::block_on;
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node stops. It sends nothing while all groups are known to have the libraries.
pub(super) fn keep_repairing(node: &Arc<Node>) {
    let mut checked_topology = None;
    while !node.is_stopping() {
        std::thread::sleep(CHECK_INTERVAL);
        let topology = Some(node.shared.routes.version());
        let Some(owners) = node.router.catalogs_to_repair(topology != checked_topology) else { continue };
        checked_topology = topology;
        for owner in owners {
            let router = Arc::clone(&node.router);
            if let Err(error) = block_on(offload(async move || router.repair_catalog(owner).await)).flatten()
            {
                log::debug!("cannot copy the libraries of {owner} to every group: {error}");
                checked_topology = None;
            }
        }
    }
}
