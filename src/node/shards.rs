//! Keeps the [`ShardMap`] of a node with a cluster port up to date.
//!
//! The masters need seconds to call a worker down, and a client that is redirected to it meanwhile runs out
//! of attempts. The node therefore probes its own primary, and the others whenever it has named one to a
//! client.

use super::peers::endpoints::Ready;
use super::{Node, spawn_thread};
use crate::api::MemberView;
use crate::clock::Instant;
use crate::cluster::shards::ShardMap;
use crate::error::{ErrorCode, Result};
use crate::replica::Leader;
use crate::rpc::{CallError, block_on};
use futures_util::future::join_all;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const UPDATE_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Shards {
    map: RwLock<Arc<ShardMap>>,
    /// The workers that have failed their last probe. Locked during an update, so that the maps stay in order.
    silent: Mutex<BTreeSet<u32>>,
    must_probe_all: AtomicBool,
}

impl Node {
    /// Returns a recent map. It is empty on a node without a cluster port.
    pub fn shards(&self) -> Arc<ShardMap> {
        Arc::clone(&self.shards.map.read())
    }

    /// Updates the map, and returns it. Does no I/O.
    pub fn current_shards(&self) -> Arc<ShardMap> {
        let silent = self.shards.silent.lock();
        let mut view = self.current_view();
        let replica = self.replica().ok();
        let is_electing = replica.as_ref().is_some_and(|replica| replica.leader() == Leader::Unknown);
        for group in &mut view.groups {
            if is_electing && Some(group.group) == self.group() {
                group.leader = None;
            }
            for member in group.members.iter_mut().filter(|member| silent.contains(&member.index)) {
                member.alive = Some(false);
            }
        }
        let snapshot = replica.and_then(|replica| replica.snapshot().ok());
        let own_slots =
            snapshot.map(|snapshot| snapshot.published.slots.assigned_slots()).unwrap_or_default();
        let map = Arc::new(self.shards().next(&view, self.index(), &own_slots, self.started_at.elapsed()));
        *self.shards.map.write() = Arc::clone(&map);
        map
    }

    /// Makes the next update check that all primaries are alive, because a client has been told to use them.
    pub fn request_primary_probes(&self) {
        self.shards.must_probe_all.store(true, Ordering::Relaxed);
    }
}

async fn responds(node: &Node, member: &MemberView) -> bool {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    match node.shared.peers.client().call::<Ready>(&member.address, &(), deadline).await {
        Ok(()) => true,
        // A member that waits for an election holds the requests of its clients until it is over.
        Err(CallError::Remote(error)) => !matches!(error.code(), ErrorCode::Closed | ErrorCode::Starting),
        Err(CallError::NotSent(_) | CallError::NoReply(_)) => false,
    }
}

/// Probes the primaries that are due, and the workers that were silent. Blocks.
fn probe(node: &Node, map: &ShardMap) {
    let probes_all = node.shards.must_probe_all.swap(false, Ordering::Relaxed);
    let mut due = node.shards.silent.lock().clone();
    for shard in map.shards.iter().filter(|shard| probes_all || shard.contains(map.own_index)) {
        due.insert(shard.primary.index);
    }
    due.retain(|index| Some(*index) != map.own_index);
    if due.is_empty() {
        return;
    }

    // Once the masters call a worker down, they also report its return.
    let members = node.current_view().groups.into_iter().flat_map(|group| group.members);
    let members = members.filter(|member| due.contains(&member.index) && member.alive != Some(false));
    let probes = members.map(async |member| (!responds(node, &member).await).then_some(member.index));
    let silent = block_on(join_all(probes)).into_iter().flatten().collect();
    *node.shards.silent.lock() = silent;
}

/// Starts the thread that updates the map until the node stops, if it has a cluster port.
pub(super) fn start_updates(node: &Arc<Node>) -> Result<()> {
    if node.options().cluster_port.is_none() {
        return Ok(());
    }
    let node = Arc::clone(node);
    let run = move || {
        while !node.is_stopping() {
            probe(&node, &node.shards());
            node.current_shards();
            std::thread::sleep(UPDATE_INTERVAL);
        }
    };
    spawn_thread("shards", run).map(drop)
}
