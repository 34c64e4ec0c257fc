//! The order of the rows of a table, worked out only where scans need it.
//!
//! Sorting all rows of a burst of writes would stall the first scan, and its thread, for a third of a second. So new
//! rows arrive in *piles*, which are unsorted but have bounds. A scan splits the pile at its position in halves, until
//! the half that it needs is small, and sorts only that. This is an incremental quicksort, as in Idreos et al.,
//! "Database Cracking", CIDR 2007.

use crate::store::keys::RowKey;
use std::collections::BTreeSet;

/// A pile of more rows than this is split before it is sorted.
const MAX_SORTED_AT_ONCE: usize = 512;

/// Rows that were added or removed. Each is at least `start`, and at most `end`. If one equals `end`, another pile
/// has that row too.
struct Pile {
    start: RowKey,
    end: RowKey,
    rows: Vec<RowKey>,
}

#[derive(Default)]
pub(super) struct Index {
    pub sorted: BTreeSet<RowKey>,
    piles: Vec<Pile>,
}

impl Index {
    /// Adds changed `rows`, which all begin with the byte `first`.
    pub fn add(&mut self, first: u8, rows: Vec<RowKey>) {
        let start = RowKey::from(&[first][..]);
        let end = first.checked_add(1).map_or_else(|| past(&rows), |next| RowKey::from(&[next][..]));
        self.piles.push(Pile { start: if first == 0 { RowKey::new() } else { start }, end, rows });
    }

    /// Removes a few changed rows that may include `row` or its successors. Once it returns `None`, `sorted` lacks no
    /// change from `row` up to [`Index::next_pile`].
    pub fn take_changes_at(&mut self, row: &[u8]) -> Option<Vec<RowKey>> {
        loop {
            let position = self.piles.iter().position(|pile| *pile.start <= *row && *row < *pile.end)?;
            let Pile { start, end, mut rows } = self.piles.swap_remove(position);
            if rows.len() <= MAX_SORTED_AT_ONCE {
                return Some(rows);
            }
            let middle = rows.len() / 2;
            let pivot = rows.select_nth_unstable(middle).1.clone();
            self.piles.push(Pile { start: pivot.clone(), end, rows: rows.split_off(middle) });
            rows.shrink_to_fit();
            self.piles.push(Pile { start, end: pivot, rows });
        }
    }

    /// Returns the start of the first pile after `row`.
    pub fn next_pile(&self, row: &[u8]) -> Option<&[u8]> {
        self.piles.iter().map(|pile| &pile.start[..]).filter(|start| *start > row).min()
    }
}

/// Returns a key that follows all of `rows`.
fn past(rows: &[RowKey]) -> RowKey {
    rows.iter().max().into_iter().flatten().chain(&[0]).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::doubles::SeededRng;

    #[test]
    fn scan_sorts_few_rows_at_a_time_and_misses_none() {
        let mut random = SeededRng::new(1);
        for (first, distinct) in [(0, 3), (7, 900), (7, 1 << 30), (u8::MAX, 5000)] {
            let mut row = || RowKey::from([&[first][..], &random.up_to(distinct).to_be_bytes()].concat());
            let mut index = Index::default();
            let mut all = BTreeSet::new();
            for burst in 0..20 {
                if burst < 2 {
                    let rows = Vec::from_iter(std::iter::repeat_with(&mut row).take(8000));
                    all.extend(rows.clone());
                    index.add(first, rows);
                }
                let from = row();
                let mut sorted = 0;
                while let Some(changes) = index.take_changes_at(&from) {
                    sorted += changes.len();
                    index.sorted.extend(changes);
                }
                assert!(sorted <= 2 * MAX_SORTED_AT_ONCE, "{sorted} rows were sorted at once");
                let is_covered = |row: &&RowKey| index.next_pile(&from).is_none_or(|end| row[..] < *end);
                let expected = all.range(from.clone()..).take_while(is_covered);
                assert!(index.sorted.range(from.clone()..).take_while(is_covered).eq(expected));
            }
        }
    }
}
