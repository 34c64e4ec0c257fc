//! Incremental topology updates.
//!
//! Most of a topology is its list of workers, and every worker must receive every change. Sending the whole list
//! would make the cost of one change quadratic in the size of the cluster.
//!
//! The version does not uniquely identify the list, because a restart updates a worker's entry without incrementing
//! the epoch. A delta therefore carries a checksum. If the checksum does not match after the delta is applied, the
//! worker requests the whole topology.

use super::{NodeEntry, Topology};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

/// A topology update that omits the worker entries that the receiver already has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopologyDelta {
    /// The new topology, with only the workers that have changed.
    partial: Topology,
    /// The checksum of the complete list of workers in the new topology.
    checksum: u64,
}

impl TopologyDelta {
    /// Returns the [`Topology::version`] of the new topology.
    pub fn version(&self) -> (u64, u64) {
        self.partial.version()
    }

    /// Returns the new topology, or `None` if `base` lacks changes that this delta omits.
    pub fn apply(&self, base: Topology) -> Option<Topology> {
        let mut workers = base.workers;
        workers.extend(self.partial.workers.clone());
        (checksum(&workers) == self.checksum).then(|| Topology { workers, ..self.partial.clone() })
    }
}

/// Hashes the list of workers. The hash function may differ between builds, but a mismatch only causes the worker
/// to request the whole topology.
fn checksum(workers: &BTreeMap<u32, NodeEntry>) -> u64 {
    let mut hasher = DefaultHasher::new();
    workers.hash(&mut hasher);
    hasher.finish()
}

/// Tracks changes to a master's topology, and builds deltas from earlier versions to the latest one.
#[derive(Debug, Default)]
pub struct DeltaSource {
    /// The first topology version that was observed in the current incarnation.
    oldest_base: Option<(u64, u64)>,
    /// The latest topology, without its workers.
    header: Topology,
    workers: BTreeMap<u32, NodeEntry>,
    checksum: u64,
    /// The epoch at which a change to each worker's entry was last observed.
    changed_at: BTreeMap<u32, u64>,
}

impl DeltaSource {
    /// Records the latest topology.
    pub fn observe(&mut self, mut topology: Topology) {
        let workers = std::mem::take(&mut topology.workers);
        if self.oldest_base.is_some_and(|(incarnation, _)| incarnation == topology.version().0) {
            let changed = workers.iter().filter(|(index, entry)| self.workers.get(index) != Some(entry));
            self.changed_at.extend(changed.map(|(index, _)| (*index, topology.epoch)));
        } else {
            (self.oldest_base, self.changed_at) = (Some(topology.version()), BTreeMap::new());
        }
        (self.checksum, self.workers, self.header) = (checksum(&workers), workers, topology);
    }

    /// Returns the changes since version `base`, or `None` if they are unknown.
    pub fn delta_since(&self, base: (u64, u64)) -> Option<TopologyDelta> {
        if base < self.oldest_base? {
            return None;
        }
        // An entry may have changed again at the base's epoch, after the receiver fetched it.
        let changed = self.changed_at.iter().filter(|(_, epoch)| **epoch >= base.1);
        let workers = changed.filter_map(|(index, _)| Some((*index, self.workers.get(index)?.clone())));
        let partial = Topology { workers: workers.collect(), ..self.header.clone() };
        Some(TopologyDelta { partial, checksum: self.checksum })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology(epoch: u64, run_ids: &[u64]) -> Topology {
        let entry = |run_id: &u64| NodeEntry { run_id: *run_id, ..NodeEntry::default() };
        Topology { epoch, workers: (0..).zip(run_ids.iter().map(entry)).collect(), ..Topology::default() }
    }

    #[test]
    fn delta_reproduces_the_topology_or_is_rejected() {
        // Worker 1 restarts without a new epoch, and then worker 3 joins.
        let history = [topology(5, &[1, 1, 1]), topology(5, &[1, 2, 1]), topology(6, &[1, 2, 1, 1])];
        let mut source = DeltaSource::default();
        assert_eq!(source.delta_since((1, 5)), None);
        history.iter().for_each(|topology| source.observe(topology.clone()));

        let delta = source.delta_since((1, 5)).unwrap();
        assert_eq!(delta.partial.workers.keys().collect::<Vec<_>>(), [&1, &3]);
        for base in &history {
            assert_eq!(delta.apply(base.clone()).as_ref(), history.last());
        }
        assert_eq!(
            delta.apply(topology(5, &[0, 1, 1])),
            None,
            "worker 0 restarted before the first observed topology"
        );
        assert_eq!(source.delta_since((1, 4)), None);

        source.observe(Topology { incarnation: 2, ..topology(7, &[1]) });
        assert_eq!(source.delta_since((1, 6)), None, "the masters were recovered");
    }
}
