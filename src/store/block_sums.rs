//! Checksums for the blocks of large values, so that a short range can be verified without the rest.
//!
//! A stored value has one checksum. The first ranged read verifies the whole value against it, and leaves the
//! checksums of its blocks here. They exist only in memory.

use super::record::{ValuePointer, checksum};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use std::ops::Range;
use std::sync::Arc;

/// The size of a block in bytes.
pub(super) const BLOCK_SIZE: usize = 4 << 10;
/// The memory for the checksums, which is enough for about 7 GiB of values.
const CAPACITY_BYTES: usize = 8 << 20;

/// Where a value is stored, and its checksum. A place in the Raft log can be written again after a truncation.
pub(super) type ValueId = (ValuePointer, u32);

#[derive(Clone)]
struct SumsWeighter;

impl Weighter<ValueId, Arc<[u32]>> for SumsWeighter {
    fn weight(&self, _: &ValueId, sums: &Arc<[u32]>) -> u64 {
        size_of_val(&**sums) as u64 + 128
    }
}

pub(super) struct BlockSums(Cache<ValueId, Arc<[u32]>, SumsWeighter>);

impl BlockSums {
    pub fn new() -> BlockSums {
        let capacity = crate::system::scale_to_memory(CAPACITY_BYTES);
        BlockSums(Cache::with_weighter(capacity >> 10, capacity as u64, SumsWeighter))
    }

    pub fn get(&self, value: ValueId) -> Option<Arc<[u32]>> {
        self.0.get(&value)
    }

    pub fn insert(&self, value: ValueId, sums: Vec<u32>) {
        self.0.insert(value, sums.into());
    }
}

/// Returns the checksum of each block of `bytes`.
pub(super) fn sums_of(bytes: &[u8]) -> impl Iterator<Item = u32> {
    bytes.chunks(BLOCK_SIZE).map(checksum)
}

/// Widens `range` to whole blocks of a value of `length` bytes.
pub(super) fn blocks_around(range: &Range<usize>, length: usize) -> Range<usize> {
    range.start / BLOCK_SIZE * BLOCK_SIZE..range.end.next_multiple_of(BLOCK_SIZE).min(length)
}
