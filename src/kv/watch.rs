//! Detects that a key was created and deleted again, which `WATCH` must notice although no row shows it.

use std::hash::BuildHasher as _;

const BUCKETS: usize = 1 << 16;

/// The versions of recently deleted records. Only the leader keeps it.
///
/// Keys share buckets, and deletions that this replica did not evaluate are summarized in a floor, so the
/// history can err on the side of reporting a change.
#[derive(Debug, Default)]
pub(super) struct DeletionHistory {
    /// The highest version among the deleted records of each bucket. Allocated on first use.
    buckets: Vec<u64>,
    /// Records up to this version may have been deleted without being recorded.
    floor: u64,
}

impl DeletionHistory {
    pub(super) fn record(&mut self, key: &[u8], version: u64) {
        // Such a record is covered by the floor already.
        if version <= self.floor {
            return;
        }
        if self.buckets.is_empty() {
            self.buckets = vec![0; BUCKETS];
        }
        let bucket = &mut self.buckets[bucket_of(key)];
        *bucket = version.max(*bucket);
    }

    pub(super) fn raise_floor(&mut self, version: u64) {
        self.floor = self.floor.max(version);
    }

    /// Whether a record of `key` that was written after `version` may have been deleted.
    pub(super) fn may_have_existed_since(&self, key: &[u8], version: u64) -> bool {
        self.floor > version || self.buckets.get(bucket_of(key)).is_some_and(|deleted| *deleted > version)
    }
}

fn bucket_of(key: &[u8]) -> usize {
    foldhash::quality::FixedState::default().hash_one(key) as usize % BUCKETS
}
