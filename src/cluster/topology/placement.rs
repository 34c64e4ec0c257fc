//! Assigns the workers that name no group to groups, so that each group is spread over zones and hosts.
//!
//! Workers start in any order, and nothing tells the masters that more hosts will follow. A group is therefore filled
//! at once, even from a single host. A later worker that would spread it better joins it and *displaces* a member. Once
//! the newcomer has a replica, that member leaves the group, and registers again as a new worker.

use super::Topology;
use crate::api::{Location, NodeEntry, WorkerReport};
use std::collections::BTreeMap;

/// The group that a new worker is assigned to.
#[derive(Debug, Default)]
pub(super) struct GroupAssignment {
    /// The group to join. With `None`, the worker creates a group whose ID is its own index.
    pub(super) group: Option<u32>,
    /// Whether the group has lost all replicas and restarts empty.
    pub(super) resets_group: bool,
    /// An informational message for the operator.
    pub(super) note: Option<String>,
    /// The member that will move to another group.
    pub(super) displaces: Option<u32>,
}

/// The place of a new worker in an existing group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) group: u32,
    pub(super) displaces: Option<u32>,
}

impl Topology {
    /// Returns the place of a new worker at `location`, or `None` if it should create a group.
    pub(super) fn place(&self, location: &Location) -> Option<Place> {
        let replicas = self.settings.replicas as usize;
        if replicas <= 1 {
            return None;
        }
        let unnamed = self.active_groups().filter(|group| self.group(*group).name.is_none());
        let mut undersized = Vec::new();
        let mut improvable = Vec::new();
        // In one pass, because `members` scans all workers.
        let mut staying: BTreeMap<u32, Vec<(u32, &NodeEntry)>> = BTreeMap::new();
        for (index, entry) in &self.workers {
            if entry.removal_reason.is_none() && !entry.displaced {
                staying.entry(entry.group).or_default().push((*index, entry));
            }
        }
        for group in unnamed {
            let members = staying.remove(&group).unwrap_or_default();
            let crowding = |location: &Location, without: Option<u32>| {
                let others = members.iter().filter(|(index, _)| Some(*index) != without);
                location.crowding(others.map(|(_, entry)| &entry.location))
            };
            if members.len() < replicas {
                let (in_zone, on_host) = crowding(location, None);
                undersized.push(((in_zone > 0, on_host > 0), group));
            } else if members.len() == replicas && self.settings.rebalance {
                let movable = members.iter().filter(|(_, entry)| entry.movable);
                let crowded = movable.map(|(index, entry)| (crowding(&entry.location, Some(*index)), *index));
                let worst = crowded.filter(|(now, index)| crowding(location, Some(*index)) < *now).max();
                improvable.extend(worst.map(|(_, index)| Place { group, displaces: Some(index) }));
            }
        }
        let fill = undersized.into_iter().min().map(|(_, group)| Place { group, displaces: None });
        improvable.first().copied().or(fill)
    }

    /// Returns the displaced workers whose groups can do without them. `report` returns the report of a live worker.
    pub fn dispensable_workers<'a>(&self, report: impl Fn(u32) -> Option<&'a WorkerReport>) -> Vec<u32> {
        let displaced =
            self.workers.iter().filter(|(_, entry)| entry.displaced && entry.removal_reason.is_none());
        let is_complete = |group: u32| {
            let staying: Vec<u32> =
                self.members(group).filter(|index| !self.workers[index].displaced).collect();
            staying.len() >= self.settings.replicas as usize
                && staying.iter().all(|index| report(*index).is_some_and(WorkerReport::has_replica))
        };
        displaced.filter(|(_, entry)| is_complete(entry.group)).map(|(index, _)| *index).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{GroupHealth, Settings, TopologyCommand};
    use super::*;
    use crate::api::NodeState;
    use crate::cluster::messages::RegisterRequest;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn register(topology: &mut Topology, location: Location) {
        let name = topology.next_worker_index.to_string();
        let request = RegisterRequest { uuid: name.clone(), address: name, location, ..Default::default() };
        topology.apply(&TopologyCommand::RegisterWorker {
            request,
            alive: vec![],
            health: GroupHealth::default(),
        });
    }

    /// Makes a displaced worker leave and register again. Returns whether there was one.
    fn move_one(topology: &mut Topology) -> bool {
        let report = WorkerReport { state: NodeState::Open, voters: vec![0], ..WorkerReport::default() };
        let Some(&index) = topology.dispensable_workers(|_| Some(&report)).first() else { return false };
        topology.apply(&TopologyCommand::DrainMember { index, accept_fewer_copies: true });
        register(topology, topology.workers[&index].location.clone());
        true
    }

    fn with_three_replicas() -> Topology {
        Topology { settings: Settings { replicas: 3, ..Settings::default() }, ..Topology::default() }
    }

    #[test]
    fn workers_on_one_host_fill_their_groups() {
        let mut topology = with_three_replicas();
        (0..6).for_each(|_| register(&mut topology, Location::default()));
        assert_eq!(topology.group_sizes(), [(0, 3), (3, 3)].into());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn every_group_spans_three_domains_in_any_order(
            domains in Just([0, 0, 0, 1, 1, 1, 2, 2, 2]).prop_shuffle(),
            moves_now: [bool; 9],
            has_zones: bool,
        ) {
            let mut topology = with_three_replicas();
            for (number, (domain, moves_now)) in domains.into_iter().zip(moves_now).enumerate() {
                let location = if has_zones {
                    Location { zone: Some(domain.to_string()), host: number.to_string() }
                } else {
                    Location { zone: None, host: domain.to_string() }
                };
                register(&mut topology, location);
                if moves_now {
                    move_one(&mut topology);
                }
            }
            prop_assert!((0..20).any(|_| !move_one(&mut topology)));
            prop_assert_eq!(topology.group_sizes().into_values().collect::<Vec<_>>(), [3, 3, 3]);
            for group in topology.group_ids() {
                let locations = topology.members(group).map(|index| &topology.workers[&index].location);
                let domains: BTreeSet<_> = locations.map(|at| at.zone.as_ref().unwrap_or(&at.host)).collect();
                prop_assert_eq!(domains.len(), 3);
            }
        }
    }
}
