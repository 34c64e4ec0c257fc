//! Counts the followers that have every acknowledged write on disk, for `WAIT`.
//!
//! A majority always has. Only the leader knows about the other voters, so it is polled. A write therefore
//! need not tell its connection its log index, and the leader keeps no state for those who wait.

use super::Node;
use super::peers::endpoints::{Copies, LogProgress};
use crate::api::GroupView;
use crate::clock::Instant;
use crate::replica::Leader;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;

/// After this long, the group may have another leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Counts the copies of the writes that were acknowledged before it was created.
#[derive(Default)]
pub struct CopyCounter {
    /// By group, once its leader has answered.
    tallies: BTreeMap<u32, Tally>,
}

struct Tally {
    /// The log index that a follower must have. Later writes do not raise it.
    index: u64,
    followers: usize,
}

impl CopyCounter {
    /// Returns how many followers in `group` are known to have the writes.
    pub fn count(&self, group: &GroupView) -> usize {
        let confirmed = self.tallies.get(&group.group).map_or(0, |tally| tally.followers);
        confirmed.max(voters(group) / 2)
    }

    /// Returns whether `wanted` followers in `group` have the writes, or all of them if it has fewer.
    pub fn has_reached(&self, group: &GroupView, wanted: usize) -> bool {
        self.count(group) >= wanted.min(voters(group).saturating_sub(1))
    }

    /// Asks the leaders of `groups` once. A group whose leader does not answer keeps its count.
    pub async fn poll(&mut self, node: &Node, groups: &[GroupView]) {
        let answers = join_all(groups.iter().map(|group| ask_leader(node, group))).await;
        for (group, answer) in groups.iter().zip(answers) {
            let Some(progress) = answer else { continue };
            let tally =
                self.tallies.entry(group.group).or_insert(Tally { index: progress.applied, followers: 0 });
            tally.followers =
                progress.synced_by_followers.iter().filter(|synced| **synced >= tally.index).count();
        }
    }
}

fn voters(group: &GroupView) -> usize {
    group.members.iter().filter(|member| member.voter).count()
}

async fn ask_leader(node: &Node, group: &GroupView) -> Option<LogProgress> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    if let Some(progress) = own_progress(node, group.group, deadline).await {
        return Some(progress);
    }
    // Without a master, this node does not know who leads another group.
    let candidates =
        group.members.iter().filter(|member| group.leader.is_none_or(|leader| leader == member.index));
    let client = node.shared.peers.client();
    let calls = candidates.map(|member| client.call::<Copies>(&member.address, &group.group, deadline));
    join_all(calls).await.into_iter().find_map(|answer| answer.ok().flatten())
}

/// Returns the progress of `group` if this node leads it, and has applied every acknowledged write.
pub(super) async fn own_progress(node: &Node, group: u32, deadline: Instant) -> Option<LogProgress> {
    let replica = node.replica().ok()?;
    if node.group() != Some(group) || !matches!(replica.leader(), Leader::Local) {
        return None;
    }
    replica.confirmed_snapshot(deadline).await.ok()?;
    let stats = replica.stats();
    Some(LogProgress { applied: stats.applied, synced_by_followers: stats.synced_by_followers })
}
