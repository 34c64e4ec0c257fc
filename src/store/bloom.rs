//! Which rows a LevelDB certainly does not have: a Bloom filter in memory of all that it was given. LevelDB can keep one for each table,
//! but the bindings cannot ask for them; and this one spares the search of its memtable too. A put of a new key looks for an
//! old value each time.

use foldhash::quality::RandomState;
use std::hash::BuildHasher as _;
use std::sync::OnceLock;
use std::sync::atomic::{
    AtomicBool, AtomicU64, AtomicUsize,
    Ordering::{Acquire, Relaxed, Release},
};

/// So many rows fit into the first table, and into each table [`GROWTH`] times as many as into the one before it.
const ROWS: usize = 1 << 16;
const GROWTH: usize = 8;
/// A word of a table is for so many rows; each has [`BITS`] bits in one word, so that it costs one look into memory.
const SHARE: usize = 4;
const BITS: u32 = 5;

/// Rows that were added, or may have been: fewer than one in fifty that was not is taken for one that was.
pub(super) struct BloomFilter {
    tables: [OnceLock<Table>; 4],
    /// Bytes of memory for the largest table.
    limit: usize,
    hasher: RandomState,
    /// True once all rows are in it.
    mark_complete: AtomicBool,
    /// True once there was no room for a row.
    full: AtomicBool,
}

struct Table {
    words: Box<[AtomicU64]>,
    rows: AtomicUsize,
}

impl BloomFilter {
    /// Without rows; it says nothing before [`Filter::complete`]. The largest of its tables takes `limit` bytes at most.
    pub(super) fn new(limit: usize) -> BloomFilter {
        BloomFilter {
            tables: Default::default(),
            limit,
            hasher: RandomState::default(),
            mark_complete: AtomicBool::default(),
            full: AtomicBool::default(),
        }
    }

    /// All rows that were there before are added.
    pub(super) fn mark_complete(&self) {
        // A thread that sees it sees all rows, too.
        self.mark_complete.store(true, Release);
    }

    /// True if there was no room for a row: it says nothing any more.
    pub(super) fn is_full(&self) -> bool {
        self.full.load(Relaxed)
    }

    /// Adds a row, before it can be read.
    pub(super) fn insert(&self, row: &[u8]) {
        let hash = self.hasher.hash_one(row);
        if self.is_full() || self.tables().any(|table| table.has(hash)) {
            return;
        }
        for (number, place) in (0..).zip(&self.tables) {
            let words = ROWS / SHARE * GROWTH.pow(number);
            if size_of::<u64>() * words > self.limit {
                break;
            }
            let new = || Table {
                words: std::iter::repeat_with(AtomicU64::default).take(words).collect(),
                rows: AtomicUsize::default(),
            };
            let table = place.get_or_init(new);
            if table.rows.load(Relaxed) < SHARE * words {
                table.rows.fetch_add(1, Relaxed);
                table.word(hash).fetch_or(mask(hash), Relaxed);
                return;
            }
        }
        self.full.store(true, Relaxed);
    }

    /// True if `row` was certainly never added.
    pub(super) fn is_definitely_absent(&self, row: &[u8]) -> bool {
        self.mark_complete.load(Acquire) && !self.is_full() && {
            let hash = self.hasher.hash_one(row);
            !self.tables().any(|table| table.has(hash))
        }
    }

    fn tables(&self) -> impl Iterator<Item = &Table> {
        self.tables.iter().map_while(OnceLock::get)
    }
}

impl Table {
    fn word(&self, hash: u64) -> &AtomicU64 {
        // The upper half of the hash; the lower one says which bits.
        &self.words[(hash >> 32) as usize % self.words.len()]
    }

    fn has(&self, hash: u64) -> bool {
        let mask = mask(hash);
        self.word(hash).load(Relaxed) & mask == mask
    }
}

fn mask(hash: u64) -> u64 {
    (0..BITS).fold(0, |mask, bit| mask | 1 << (hash >> (6 * bit) & 63))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_row_that_was_added_is_denied_and_most_others_are() {
        let (filter, rows) = (BloomFilter::new(1 << 20), 3 * ROWS);
        let row = |number: usize| format!("row {number}").into_bytes();
        filter.insert(&row(0));
        assert!(!filter.is_definitely_absent(b"other"), "it denies a row before it knows all of them");
        filter.mark_complete();
        for number in 0..rows {
            filter.insert(&row(number));
            assert!(!filter.is_definitely_absent(&row(number)));
        }
        assert!((0..rows).all(|number| !filter.is_definitely_absent(&row(number))));
        let taken = (rows..2 * rows).filter(|number| !filter.is_definitely_absent(&row(*number))).count();
        assert!(
            taken < rows / 50,
            "{taken} of {rows} rows that are not there are taken for some that may be"
        );
        (rows..).take_while(|_| !filter.is_full()).for_each(|number| filter.insert(&row(number)));
        assert!(!filter.is_definitely_absent(b"other"), "it denies a row although it has forgotten some");
    }
}
