//! An in-memory Bloom filter over all rows of one LevelDB.
//!
//! Every put looks up the previous value, and for a new key the filter avoids that lookup. LevelDB's own
//! filters avoid reading blocks, but it would still search its memtable and the index of one table per level.
//!
//! The filter contains every current row. A deleted row stays in it, so a small database whose keys come and
//! go fills it too. It is then [cleared](BloomFilter::clear) and loaded again.
//!
//! The filter grows by adding layers (Almeida et al., "Scalable Bloom Filters", 2007).

use foldhash::quality::RandomState;
use std::hash::BuildHasher as _;
use std::sync::OnceLock;
use std::sync::atomic::{
    AtomicBool, AtomicU64, AtomicUsize,
    Ordering::{Acquire, Relaxed, Release},
    fence,
};

/// Capacity of the first layer, in rows. Each further layer is [`GROWTH_FACTOR`] times larger. A smaller factor
/// would waste less of the last layer, but a lookup costs a memory access for each.
const INITIAL_CAPACITY: usize = 1 << 16;
const GROWTH_FACTOR: usize = 4;
const ROWS_PER_WORD: usize = 4;
/// All bits of a row are in the same word, so a lookup costs one memory access per layer.
const BITS_PER_ROW: u32 = 5;

/// A set of rows with no false negatives and a false-positive rate of 0.5% for each full layer.
pub(crate) struct BloomFilter {
    layers: [OnceLock<Layer>; 8],
    /// Maximum size of all layers, in bytes.
    max_bytes: usize,
    hasher: RandomState,
    /// Whether all existing rows have been inserted.
    complete: AtomicBool,
    /// Whether an insert was dropped for lack of capacity.
    full: AtomicBool,
    /// How often it has been cleared.
    clears: AtomicU64,
}

struct Layer {
    words: Box<[AtomicU64]>,
    rows: AtomicUsize,
}

impl BloomFilter {
    /// Creates an empty filter that takes at most `max_bytes`. It does not report any row as
    /// absent until [`BloomFilter::mark_complete`] is called.
    pub(crate) fn new(max_bytes: usize) -> BloomFilter {
        BloomFilter {
            layers: Default::default(),
            max_bytes,
            hasher: RandomState::default(),
            complete: AtomicBool::default(),
            full: AtomicBool::default(),
            clears: AtomicU64::default(),
        }
    }

    /// Declares that all existing rows have been inserted.
    pub(crate) fn mark_complete(&self) {
        // Release ordering publishes the earlier inserts to every thread that sees the flag.
        self.complete.store(true, Release);
    }

    /// Removes all rows, and makes the filter incomplete. Lookups may run meanwhile, but no insert.
    pub(super) fn clear(&self) {
        self.complete.store(false, Relaxed);
        self.clears.fetch_add(1, Release);
        // A lookup that sees a cleared word also sees the new count.
        fence(Release);
        for layer in self.layers() {
            layer.words.iter().for_each(|word| word.store(0, Relaxed));
            layer.rows.store(0, Relaxed);
        }
        self.full.store(false, Release);
    }

    /// Returns the approximate number of rows.
    pub(super) fn rows(&self) -> usize {
        self.layers().map(|layer| layer.rows.load(Relaxed)).sum()
    }

    /// Returns whether the filter has overflowed. A full filter never reports a row as absent.
    pub(super) fn is_full(&self) -> bool {
        self.full.load(Relaxed)
    }

    /// Inserts a row, and returns whether the filter had it already. Must be called before the row becomes visible
    /// to readers.
    pub(crate) fn insert(&self, row: &[u8]) -> bool {
        let hash = self.hasher.hash_one(row);
        let was_present = self.layers().any(|layer| layer.may_contain(hash));
        if was_present || self.is_full() {
            return was_present;
        }
        let mut free_words = self.max_bytes / size_of::<u64>();
        for (number, cell) in (0..).zip(&self.layers) {
            let words = free_words.min(INITIAL_CAPACITY / ROWS_PER_WORD * GROWTH_FACTOR.pow(number));
            if words == 0 {
                break;
            }
            free_words -= words;
            let new = || Layer {
                words: std::iter::repeat_with(AtomicU64::default).take(words).collect(),
                rows: AtomicUsize::default(),
            };
            let layer = cell.get_or_init(new);
            if layer.rows.load(Relaxed) < ROWS_PER_WORD * words {
                layer.rows.fetch_add(1, Relaxed);
                layer.word(hash).fetch_or(mask(hash), Relaxed);
                return false;
            }
        }
        self.full.store(true, Relaxed);
        false
    }

    /// Returns `true` only if `row` has not been inserted since the filter was created or cleared.
    pub(crate) fn is_definitely_absent(&self, row: &[u8]) -> bool {
        let clears = self.clears.load(Acquire);
        if !self.complete.load(Acquire) || self.full.load(Acquire) {
            return false;
        }
        let hash = self.hasher.hash_one(row);
        let is_absent = !self.layers().any(|layer| layer.may_contain(hash));
        fence(Acquire);
        is_absent && self.clears.load(Relaxed) == clears
    }

    fn layers(&self) -> impl Iterator<Item = &Layer> {
        self.layers.iter().map_while(OnceLock::get)
    }
}

impl Layer {
    fn word(&self, hash: u64) -> &AtomicU64 {
        // The upper half of the hash selects the word; the lower half selects the bits.
        &self.words[(((hash >> 32) * self.words.len() as u64) >> 32) as usize]
    }

    fn may_contain(&self, hash: u64) -> bool {
        let mask = mask(hash);
        self.word(hash).load(Relaxed) & mask == mask
    }
}

fn mask(hash: u64) -> u64 {
    (0..BITS_PER_ROW).fold(0, |mask, bit| mask | 1 << (hash >> (6 * bit) & 63))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn has_no_false_negatives_and_few_false_positives() {
        let filter = BloomFilter::new(1 << 20);
        let rows = 3 * INITIAL_CAPACITY;
        let row = |number: usize| format!("row {number}").into_bytes();
        filter.insert(&row(0));
        assert!(!filter.is_definitely_absent(b"other"), "an incomplete filter reported a row as absent");
        filter.mark_complete();
        for number in 0..rows {
            filter.insert(&row(number));
            assert!(!filter.is_definitely_absent(&row(number)));
        }
        assert!((0..rows).all(|number| !filter.is_definitely_absent(&row(number))));
        let false_positives =
            (rows..2 * rows).filter(|number| !filter.is_definitely_absent(&row(*number))).count();
        assert!(false_positives < rows / 50, "{false_positives} false positives in {rows} lookups");
        (rows..).take_while(|_| !filter.is_full()).for_each(|number| _ = filter.insert(&row(number)));
        assert!(!filter.is_definitely_absent(b"other"), "a full filter reported a row as absent");
    }
}
