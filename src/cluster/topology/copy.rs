//! A cluster that starts from the data directories of another, because that has moved or was restored from snapshots.
//!
//! The copy has new masters and keeps the groups. It knows no address of the original: a worker is *absent* until it
//! registers at its new one. The snapshots may be of different times, so each group continues from its most recent one.

use super::{GroupHealth, Topology, TopologyCommand};
use crate::api::NodeEntry;
use serde::{Deserialize, Serialize};

/// The cluster that a copy was made of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub cluster: String,
    /// Workers from this index on have joined the copy with an empty directory.
    pub next_worker_index: u32,
}

impl Topology {
    /// Returns what a copy inherits from this topology. It has no ID and no masters yet.
    pub fn into_copy(mut self) -> Topology {
        for worker in self.workers.values_mut() {
            *worker = NodeEntry {
                address: String::new(),
                start_count: 0,
                dead: false,
                quarantine: None,
                ..worker.clone()
            };
        }
        // A snapshot from before a promotion must not carry it out a second time.
        self.groups.values_mut().for_each(|group| group.promoted = None);
        let origin =
            Origin { cluster: std::mem::take(&mut self.cluster), next_worker_index: self.next_worker_index };
        Topology { origin: Some(origin), master_nodes: Default::default(), next_master_index: 0, ..self }
    }

    /// Returns whether the server at `address` was given a snapshot of `worker`, but another has taken that
    /// place in this new copy. It must then join as an empty server.
    pub fn is_duplicate_snapshot(&self, worker: &NodeEntry, address: &str) -> bool {
        self.origin.is_some()
            && self.forming.is_some()
            && !worker.address.is_empty()
            && worker.address != address
    }

    /// Returns the commands that let the groups of a new copy do without their absent members, once it is certain that
    /// those will not come: empty servers have taken their places, or the copy is a single server without peers.
    pub fn complete_copy(&self, health_of: impl Fn(u32) -> GroupHealth) -> Vec<TopologyCommand> {
        let (Some(origin), Some(founders)) = (&self.origin, self.forming) else { return Vec::new() };
        let mut commands = Vec::new();
        for group in self.group_sizes().into_keys() {
            let health = health_of(group);
            let (absent, present): (Vec<u32>, Vec<u32>) =
                self.members(group).partition(|index| self.workers[index].address.is_empty());
            let newcomers = present.iter().filter(|index| **index >= origin.next_worker_index).count();
            let is_complete = newcomers >= absent.len() || founders == 0 && self.masters.len() == 1;
            let have_reported = present
                .iter()
                .all(|index| health.available.contains(index) || health.quarantined.contains(index));
            if !is_complete || !have_reported {
                continue;
            }
            let Some(best) = health.most_up_to_date(None) else { continue };
            if self.has_majority(group, &health, None) {
                for index in absent {
                    commands.push(TopologyCommand::DrainMember { index, accept_fewer_copies: true });
                }
            } else {
                commands.push(TopologyCommand::Promote { index: best, health });
            }
        }
        commands
    }
}
