//! Picks a random row, although rows are stored in order and have no ranks.
//!
//! A *walk* descends the trie of the rows, by a random child at each branch, to a *leaf* of a few rows. That
//! favors sparse branches, so its row gets a weight: the inverse of its chance. The result is drawn by weight
//! from several walks.

use super::Txn;
use crate::kv::model::Failure;
use crate::store::keys::OwnedRange;
use foldhash::HashMap;

const LEAF_ROWS: usize = 48;
/// The walks end once their weights add up to this many times the number of rows, which is the mean weight.
const COVERAGE: f64 = 3.0;
const MAX_WALKS: usize = 48;

/// Returns what `accept` makes of a random row in `ranges`, which should have about `count` rows that it accepts.
/// Returns `None` if it has accepted none of those that were tried.
pub fn random_row<T>(
    txn: &Txn<'_>,
    ranges: &[OwnedRange],
    count: u64,
    accept: impl Fn(&[u8], &[u8]) -> Result<Option<T>, Failure>,
) -> Result<Option<T>, Failure> {
    let mut trie = Trie { txn, ranges, nodes: HashMap::default() };
    let mut chosen = None;
    let mut total = 0.0;
    for _ in 0..MAX_WALKS {
        let Some((row, weight)) = trie.walk()? else { break };
        if let Some(value) = txn.get_shared(&row)?
            && let Some(item) = accept(&row, &value)?
        {
            total += weight;
            if txn.random() as f64 / u64::MAX as f64 * total <= weight {
                chosen = Some(item);
            }
        }
        if total > COVERAGE * count as f64 || txn.is_half_spent() {
            break;
        }
    }
    Ok(chosen)
}

/// A child of a node of the trie.
#[derive(Clone)]
enum Child {
    Row(Vec<u8>),
    /// All rows that start with this.
    Branch(Vec<u8>),
}

struct Trie<'a> {
    txn: &'a Txn<'a>,
    ranges: &'a [OwnedRange],
    /// The children of the prefixes that a walk has passed.
    nodes: HashMap<Vec<u8>, Vec<Child>>,
}

impl Trie<'_> {
    /// Returns a row with its weight, unless there are none.
    fn walk(&mut self) -> Result<Option<(Vec<u8>, f64)>, Failure> {
        let mut prefix = Vec::new();
        let mut weight = 1.0;
        loop {
            if !self.nodes.contains_key(&prefix) {
                self.nodes.insert(prefix.clone(), self.children(&prefix)?);
            }
            let children = &self.nodes[&prefix];
            let Some(index) = (self.txn.random() as usize).checked_rem(children.len()) else {
                return Ok(None);
            };
            weight *= children.len() as f64;
            match children[index].clone() {
                Child::Row(row) => return Ok(Some((row, weight))),
                Child::Branch(longer) => prefix = longer,
            }
        }
    }

    fn children(&self, prefix: &[u8]) -> Result<Vec<Child>, Failure> {
        let rows = self.rows(prefix, prefix, LEAF_ROWS)?;
        // A trie can be as deep as a key is long.
        if rows.len() < LEAF_ROWS || self.txn.is_half_spent() {
            return Ok(rows.into_iter().map(Child::Row).collect());
        }

        // Find where the rows below the prefix branch, and the first row of each child.
        let first = &rows[0];
        let mut depth = common_length(first, &rows[LEAF_ROWS - 1]);
        while let Some(row) = self.beyond(prefix, &first[..depth])? {
            depth = common_length(first, &row);
        }
        // One row may be the prefix of all others.
        let mut children = Vec::from_iter((first.len() == depth).then(|| Child::Row(first.clone())));
        let mut next = rows.iter().find(|row| row.len() > depth).cloned();
        while let Some(mut child) = next {
            child.truncate(depth + 1);
            next = self.beyond(prefix, &child)?;
            children.push(Child::Branch(child));
        }
        Ok(children)
    }

    /// Returns the first row that starts with `prefix`, and follows all that start with `passed`.
    fn beyond(&self, prefix: &[u8], passed: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        let Some(last) = passed.iter().rposition(|byte| *byte < u8::MAX) else { return Ok(None) };
        Ok(self.rows(prefix, &[&passed[..last], &[passed[last] + 1]].concat(), 1)?.pop())
    }

    /// Returns up to `limit` rows that start with `prefix`, beginning at `from`.
    fn rows(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Vec<u8>>, Failure> {
        let mut rows = Vec::new();
        for (start, end) in self.ranges {
            if rows.len() < limit && from < &end[..] && from.starts_with(prefix) {
                rows.extend(self.txn.scan_keys(from.max(start), end, limit - rows.len())?);
            }
        }
        rows.retain(|row| row.starts_with(prefix));
        Ok(rows)
    }
}

fn common_length(left: &[u8], right: &[u8]) -> usize {
    left.iter().zip(right).take_while(|(left, right)| left == right).count()
}
