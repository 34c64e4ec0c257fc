//! Detects the changes that `WATCH` must report, although the version of a key does not show them: a key that
//! was created and then deleted, and a stream whose entries have changed, as opposed to only its consumer
//! groups.

use std::hash::BuildHasher as _;

const BUCKETS: usize = 1 << 16;

/// The versions of recently deleted records. Only the leader maintains this history.
///
/// Keys share buckets, and deletions that this replica did not evaluate are covered only by `floor`, so the history
/// can report false positives, but never misses a change.
#[derive(Debug, Default)]
pub struct DeletionHistory {
    /// The highest version among the deleted records of each bucket. Allocated on first use.
    buckets: Vec<u64>,
    /// Records up to this version may have been deleted without being recorded.
    floor: u64,
    /// No bucket has a higher version.
    highest: u64,
}

impl DeletionHistory {
    pub fn record(&mut self, key: &[u8], version: u64) {
        // Versions up to `floor` are already treated as possibly deleted.
        if version <= self.floor {
            return;
        }
        if self.buckets.is_empty() {
            self.buckets = vec![0; BUCKETS];
        }
        let bucket = &mut self.buckets[bucket_of(key)];
        *bucket = version.max(*bucket);
        self.highest = version.max(self.highest);
    }

    /// Forgets the records above the group's current `version`. Their transactions were rolled back, and they
    /// would count as recent until the group has caught up with them.
    #[inline]
    pub fn roll_back_to(&mut self, version: u64) {
        if self.highest > version {
            self.buckets.iter_mut().for_each(|bucket| *bucket = version.min(*bucket));
            self.highest = version;
        }
    }

    pub fn raise_floor(&mut self, version: u64) {
        self.floor = self.floor.max(version);
    }

    /// Returns whether a record of `key` that was written after `version` may have been deleted.
    pub fn may_have_existed_since(&self, key: &[u8], version: u64) -> bool {
        self.floor > version || self.buckets.get(bucket_of(key)).is_some_and(|deleted| *deleted > version)
    }
}

fn bucket_of(key: &[u8]) -> usize {
    foldhash::quality::FixedState::default().hash_one(key) as usize % BUCKETS
}
