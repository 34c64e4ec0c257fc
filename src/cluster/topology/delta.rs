//! Incremental topology updates.
//!
//! The workers, the slot table and the migrations all grow with the cluster, and every worker must receive every
//! change. Sending them in full would make the cost of one change quadratic in the size of the cluster.
//!
//! The version does not uniquely identify a topology, because a restart updates a worker's entry without
//! incrementing the epoch. A delta therefore carries a checksum. If the checksum does not match after the delta is
//! applied, the worker requests the whole topology.

use super::Topology;
use crate::api::slots::{SlotRange, SlotTable};
use crate::api::{MigrationTask, NodeEntry};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::mem::take;

/// The entries of a map that have changed. `None` marks an entry that was removed.
type Changes<K, V> = BTreeMap<K, Option<V>>;
/// The last slot and the owner of a slot range.
type RangeEnd = (u16, u32);

/// A topology update that omits the workers, slot ranges and migrations that the receiver already has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TopologyDelta {
    /// The new topology, without its workers, slots and migrations.
    partial: Topology,
    /// Keyed by worker index.
    workers: Changes<u32, NodeEntry>,
    /// Keyed by the first slot of the range.
    slots: Changes<u16, RangeEnd>,
    /// Keyed by source group.
    migrations: Changes<u32, MigrationTask>,
    /// The checksum of all workers, slots and migrations in the new topology.
    checksum: u64,
}

impl TopologyDelta {
    /// Returns the [`Topology::version`] of the new topology.
    pub fn version(&self) -> (u64, u64) {
        self.partial.version()
    }

    /// Returns the new topology, or `None` if `base` lacks changes that this delta omits.
    pub fn apply(&self, base: Topology) -> Option<Topology> {
        let ranges = patch(ranges_by_first_slot(&base.slots), &self.slots).into_iter();
        let ranges = ranges.map(|(first, (last, group))| SlotRange { first, last, group });
        let migrations = patch(migrations_by_source(base.migrations), &self.migrations).into_values();
        let topology = Topology {
            workers: patch(base.workers, &self.workers),
            slots: SlotTable::from_ranges(ranges.collect()).ok()?,
            migrations: migrations.map(|task| (task.id, task)).collect(),
            ..self.partial.clone()
        };
        (checksum(&topology) == self.checksum).then_some(topology)
    }
}

fn ranges_by_first_slot(slots: &SlotTable) -> BTreeMap<u16, RangeEnd> {
    slots.ranges().iter().map(|range| (range.first, (range.last, range.group))).collect()
}

/// A group takes part in one migration at a time. Unlike migration IDs, these keys are reused, which bounds the
/// number of removals that a [`TrackedMap`] has to remember.
fn migrations_by_source(migrations: BTreeMap<u64, MigrationTask>) -> BTreeMap<u32, MigrationTask> {
    migrations.into_values().map(|task| (task.from, task)).collect()
}

fn patch<K: Ord + Copy, V: Clone>(mut map: BTreeMap<K, V>, changes: &Changes<K, V>) -> BTreeMap<K, V> {
    for (key, change) in changes {
        match change {
            Some(value) => map.insert(*key, value.clone()),
            None => map.remove(key),
        };
    }
    map
}

/// Hashes the parts of a topology that are sent incrementally. The hash function may differ between builds, but a
/// mismatch only causes the worker to request the whole topology.
fn checksum(topology: &Topology) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&topology.workers, topology.slots.ranges(), &topology.migrations).hash(&mut hasher);
    hasher.finish()
}

/// A map that records the epoch at which each entry was last seen to be added, changed or removed.
#[derive(Debug)]
struct TrackedMap<K, V> {
    entries: BTreeMap<K, V>,
    changed_at: BTreeMap<K, u64>,
}

impl<K, V> Default for TrackedMap<K, V> {
    fn default() -> Self {
        TrackedMap { entries: BTreeMap::new(), changed_at: BTreeMap::new() }
    }
}

impl<K: Ord + Copy, V: Clone + PartialEq> TrackedMap<K, V> {
    /// Replaces the entries, and records the differences under `epoch`.
    fn replace(&mut self, entries: BTreeMap<K, V>, epoch: u64) {
        let changed = entries.iter().filter(|(key, value)| self.entries.get(key) != Some(value));
        let removed = self.entries.iter().filter(|(key, _)| !entries.contains_key(key));
        self.changed_at.extend(changed.chain(removed).map(|(key, _)| (*key, epoch)));
        self.entries = entries;
    }

    /// Returns the changes that were recorded under `first_epoch` or later.
    fn changes_from(&self, first_epoch: u64) -> Changes<K, V> {
        let changed = self.changed_at.iter().filter(|(_, epoch)| **epoch >= first_epoch);
        changed.map(|(key, _)| (*key, self.entries.get(key).cloned())).collect()
    }
}

/// Tracks changes to a master's topology, and builds deltas from earlier versions to the latest one.
#[derive(Debug, Default)]
pub struct DeltaSource {
    /// The first topology version that was observed in the current incarnation.
    oldest_base: Option<(u64, u64)>,
    /// The latest topology, without its workers, slots and migrations.
    partial: Topology,
    workers: TrackedMap<u32, NodeEntry>,
    slots: TrackedMap<u16, RangeEnd>,
    migrations: TrackedMap<u32, MigrationTask>,
    checksum: u64,
}

impl DeltaSource {
    /// Records the latest topology.
    pub fn observe(&mut self, mut topology: Topology) {
        let (incarnation, mut epoch) = topology.version();
        if self.oldest_base.is_none_or(|oldest| oldest.0 != incarnation) {
            *self = DeltaSource { oldest_base: Some(topology.version()), ..DeltaSource::default() };
            // Every valid base already contains these entries, so record them as older than any base.
            epoch = 0;
        }
        self.checksum = checksum(&topology);
        self.workers.replace(take(&mut topology.workers), epoch);
        self.slots.replace(ranges_by_first_slot(&take(&mut topology.slots)), epoch);
        self.migrations.replace(migrations_by_source(take(&mut topology.migrations)), epoch);
        self.partial = topology;
    }

    /// Returns the changes since version `base`, or `None` if they are unknown.
    pub fn delta_since(&self, base: (u64, u64)) -> Option<TopologyDelta> {
        if base < self.oldest_base? {
            return None;
        }
        Some(TopologyDelta {
            partial: self.partial.clone(),
            // A worker's entry may have changed again at the base's epoch, after the receiver fetched it.
            workers: self.workers.changes_from(base.1),
            slots: self.slots.changes_from(base.1.saturating_add(1)),
            migrations: self.migrations.changes_from(base.1.saturating_add(1)),
            checksum: self.checksum,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{SlotSet, SlotSpan};
    use crate::cluster::topology::TopologyCommand;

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
        assert_eq!(delta.workers.keys().collect::<Vec<_>>(), [&1, &3]);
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

    #[test]
    fn delta_contains_only_the_slot_ranges_and_migrations_that_changed() {
        let member = |group: u32| {
            let name = format!("worker-{group}");
            (group, NodeEntry { uuid: name.clone(), address: name, group, ..NodeEntry::default() })
        };
        let mut latest = Topology {
            epoch: 1,
            workers: (0..3).map(member).collect(),
            next_worker_index: 3,
            slots: SlotTable::with_single_owner(0),
            ..Topology::default()
        };
        let start = |from, to, first, last| {
            let slots = SlotSet::from_spans([SlotSpan { first, last }]);
            TopologyCommand::StartMigration { from, to, slots }
        };
        let finish = |id| TopologyCommand::MigrationDone { id, aborted: false };
        let mut source = DeltaSource::default();
        let mut history = vec![latest.clone()];
        source.observe(latest.clone());
        // The last migration merges the ranges that the second one split.
        for command in [
            start(0, 1, 0, 99),
            finish(1),
            start(0, 2, 200, 299),
            finish(2),
            start(2, 0, 200, 299),
            finish(3),
        ] {
            latest.apply(&command);
            source.observe(latest.clone());
            for base in &history {
                let json = serde_json::to_vec(&source.delta_since(base.version())).unwrap();
                let delta: TopologyDelta = serde_json::from_slice(&json).unwrap();
                assert_eq!(delta.apply(base.clone()).as_ref(), Some(&latest));
            }
            history.push(latest.clone());
        }

        let delta = source.delta_since(history[5].version()).unwrap();
        assert_eq!(delta.slots, Changes::from([(100, Some((16637, 0))), (200, None), (300, None)]));
        assert_eq!(delta.migrations, Changes::from([(2, None)]));
        assert_eq!(delta.apply(history[0].clone()), None, "the base lacks the first migration");
    }
}
