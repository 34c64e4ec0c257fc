//! Stores rows of any length under short LevelDB keys, in the same order.
//!
//! LevelDB keeps keys in memory: one for each block of an open table, and two for each table. A row contains a client's
//! key or member, so with rows as keys, memory use would grow with the data.
//!
//! A row that is shorter than [`ROOT_WIDTH`] is its own key. Longer rows form a radix tree whose alphabet is
//! *strides* of a fixed width. Each [`Level`] of the tree consumes one stride, and stores under it:
//!
//! - the row's value, if the row ends before the stride is full;
//! - otherwise a [`Node`], whose *label* holds the bytes that follow the stride. A leaf is the only row that
//!   starts with the stride. A branch stands for several rows, which share its label and continue on a level
//!   of their own.
//!
//! The keys of all lower levels start with the root's stride, so a range of rows is also a range of keys.
//!
//! The tree can be thousands of levels deep, so passing through a level must be cheap. A large node of a lower level is
//! therefore *spilled*: its key is empty, and its contents are under another key, apart from those of all levels.

use crate::error::{Error, ErrorCode, Result};
use crate::store::state::{Visitor, WriteBatch, is_successor, try_scan};
use foldhash::HashMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The width of a row's first stride, in bytes. Most rows are shorter, and do not pay for the tree.
const ROOT_WIDTH: usize = 256;
/// The width of every other stride.
const WIDTH: usize = 128;
/// In the keys of a lower level, this byte separates the root's stride from the level's ID.
const SEPARATOR: u8 = 1;
/// Takes the place of [`SEPARATOR`] in the key that holds a spilled node.
const SPILL_SEPARATOR: u8 = 2;
const MAX_UNSPILLED_BYTES: usize = 512;
/// The length of the longest key that this module produces.
const MAX_KEY_LEN: usize = ROOT_WIDTH + 1 + size_of::<LevelId>() + WIDTH;

/// A hash of the bytes that all rows of a level start with.
type LevelId = [u8; 16];

/// LevelDB's keys and values as of one point in time.
pub(super) trait RawKeys {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>>;
    /// Visits the keys with `from <= key < to`.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()>;
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Node<'a> {
    #[serde(with = "serde_bytes")]
    label: &'a [u8],
    #[serde(borrow)]
    kind: Kind<'a>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Kind<'a> {
    /// The value of the row that ends with the label.
    Leaf(#[serde(with = "serde_bytes")] &'a [u8]),
    /// The label is a whole number of strides. The branch is removed with the last key of its level.
    Branch { level: LevelId, keys: u64 },
}

impl<'a> Node<'a> {
    fn decode(bytes: &'a [u8]) -> Result<Node<'a>> {
        postcard::from_bytes(bytes).map_err(|error| {
            Error::new(ErrorCode::Corrupt, "cannot decode a long row of the index").cause(error)
        })
    }

    fn encode(self) -> Result<Vec<u8>> {
        postcard::to_vec(&self)
            .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode a long row").cause(error))
    }
}

/// The rows that share their first `depth` bytes. Their keys consist of `prefix` and the next stride.
struct Level {
    prefix: Vec<u8>,
    depth: usize,
    width: usize,
}

impl Level {
    const ROOT: Level = Level { prefix: Vec::new(), depth: 0, width: ROOT_WIDTH };

    /// Returns the level of a branch on this level, which `row` passes through.
    fn below(&self, row: &[u8], label: &[u8], id: &LevelId) -> Level {
        let prefix = [&row[..ROOT_WIDTH], &[SEPARATOR], id].concat();
        Level { prefix, depth: self.depth + self.width + label.len(), width: WIDTH }
    }

    /// Returns the key for a row that continues with `rest` and, if that key holds a node, the bytes after the stride.
    fn key<'a>(&self, rest: &'a [u8]) -> (Vec<u8>, Option<&'a [u8]>) {
        let stride = &rest[..rest.len().min(self.width)];
        ([&self.prefix, stride].concat(), rest.get(self.width..))
    }

    /// Returns the keys that may lead to rows with `from <= row < to`, given the bytes that this level's rows share.
    fn range(&self, shared: &[u8], from: &[u8], to: &[u8]) -> (Vec<u8>, Vec<u8>) {
        let bound = |row: &[u8]| match row.strip_prefix(shared) {
            Some(rest) => self.key(rest).0,
            None if row < shared => self.prefix.clone(),
            None => [&self.prefix[..], &[0xff; WIDTH + 1]].concat(),
        };
        let mut end = bound(to);
        if to.starts_with(shared) && to.len() > self.depth + self.width {
            end.push(0);
        }
        (bound(from), end)
    }
}

/// Returns the part of a row, or of a key, that its key on the root level consists of.
pub(super) fn root_key(row: &[u8]) -> &[u8] {
    &row[..row.len().min(ROOT_WIDTH)]
}

/// Returns whether `row` is its own key.
pub(super) fn is_short(row: &[u8]) -> bool {
    row.len() < ROOT_WIDTH
}

/// Returns a key that sorts just after `key` and is too long to belong to any row.
pub(super) fn unused_key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0; MAX_KEY_LEN + 1]].concat()
}

/// Returns whether `key` belongs to a lower level, whose blocks are read again and again.
pub(super) fn is_inner(key: &[u8]) -> bool {
    key.get(ROOT_WIDTH) == Some(&SEPARATOR)
}

/// Returns the key for the contents of a spilled node, if `key` holds a node of a lower level.
fn spill_key(key: &[u8]) -> Option<Vec<u8>> {
    (key.len() == MAX_KEY_LEN)
        .then(|| [&key[..ROOT_WIDTH], &[SPILL_SEPARATOR], &key[ROOT_WIDTH + 1..]].concat())
}

/// Returns the contents of the node at `key` if it is spilled.
fn read_spilled(keys: &dyn RawKeys, key: &[u8], stored: &[u8]) -> Result<Option<Vec<u8>>> {
    if !stored.is_empty() {
        return Ok(None);
    }
    spill_key(key).map_or(Ok(None), |key| keys.get(&key))
}

fn read_key(keys: &dyn RawKeys, key: &[u8]) -> Result<Option<Vec<u8>>> {
    let Some(stored) = keys.get(key)? else { return Ok(None) };
    Ok(read_spilled(keys, key, &stored)?.or(Some(stored)))
}

/// Returns the value of `row`.
pub(super) fn get(keys: &dyn RawKeys, row: &[u8]) -> Result<Option<Vec<u8>>> {
    let mut level = Level::ROOT;
    loop {
        let (key, tail) = level.key(&row[level.depth..]);
        let stored = read_key(keys, &key)?;
        let (Some(bytes), Some(tail)) = (&stored, tail) else { return Ok(stored) };
        let Node { label, kind } = Node::decode(bytes)?;
        match kind {
            Kind::Leaf(value) => return Ok((tail == label).then(|| value.to_vec())),
            Kind::Branch { level: id, .. } if tail.starts_with(label) => level = level.below(row, label, &id),
            Kind::Branch { .. } => return Ok(None),
        }
    }
}

/// Visits the rows with `from <= row < to`.
pub(super) fn scan(keys: &dyn RawKeys, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
    // The levels that are being scanned, with the keys that remain. The tree can be too deep for recursion.
    let mut stack = vec![(Level::ROOT, Level::ROOT.range(&[], from, to))];
    let mut row = Vec::new();
    while let Some((level, (start, end))) = stack.pop() {
        if start >= end {
            continue;
        }

        // Scan this level up to its next branch.
        let mut flow = ControlFlow::Continue(());
        let mut resume = None;
        let mut child = None;
        let visit_key = |key: &[u8], stored: &[u8]| {
            if is_short(key) {
                flow = visit(key, stored);
                return Ok(flow);
            }
            let stride = &key[level.prefix.len()..];
            let spilled = read_spilled(keys, key, stored)?;
            let Node { label, kind } = if stride.len() == level.width {
                Node::decode(spilled.as_deref().unwrap_or(stored))?
            } else {
                Node { label: &[], kind: Kind::Leaf(stored) }
            };
            row.truncate(level.depth);
            row.extend_from_slice(stride);
            row.extend_from_slice(label);
            match kind {
                Kind::Leaf(value) if (from..to).contains(&&row[..]) => {
                    // Stepping beyond the last possible row could mean skipping many tombstones.
                    let is_last = is_successor(&row, to);
                    if visit(&row, value).is_break() || is_last {
                        flow = ControlFlow::Break(());
                    }
                    Ok(flow)
                }
                Kind::Leaf(_) => Ok(flow),
                Kind::Branch { level: id, .. } => {
                    child = Some(level.below(&row, label, &id));
                    resume = Some(([key, &[SPILL_SEPARATOR + 1]].concat(), end.clone()));
                    Ok(ControlFlow::Break(()))
                }
            }
        };
        try_scan(|visit| keys.scan(&start, &end, visit), visit_key)?;
        if flow.is_break() {
            break;
        }

        // Descend into the branch, and resume this level afterwards.
        if let Some(range) = resume {
            stack.push((level, range));
        }
        if let Some(child) = child {
            let range = child.range(&row, from, to);
            stack.push((child, range));
        }
    }
    Ok(())
}

/// Returns the changes of keys that apply the changes of the long rows in `batch`. No other thread may write long rows
/// until they are written.
pub(super) fn translate(
    keys: &dyn RawKeys,
    batch: &WriteBatch,
) -> Result<BTreeMap<Vec<u8>, Option<Vec<u8>>>> {
    let mut writer = Writer { keys, changes: BTreeMap::new(), branches: HashMap::default() };
    for (row, value) in batch.changes.iter().filter(|(row, _)| !is_short(row)) {
        writer.write(row, value.as_deref())?;
    }
    let mut spills = Vec::new();
    for (key, node) in &mut writer.changes {
        let Some(spill_key) = spill_key(key) else { continue };
        let contents = node.as_mut().filter(|node| node.len() > MAX_UNSPILLED_BYTES).map(std::mem::take);
        if contents.is_some() || keys.get(key)?.is_some_and(|old| old.is_empty()) {
            spills.push((spill_key, contents));
        }
    }
    writer.changes.extend(spills);
    Ok(writer.changes)
}

struct Writer<'a> {
    keys: &'a dyn RawKeys,
    changes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The stored branches that have been read, because the rows of a batch often pass through the same ones.
    branches: HashMap<Vec<u8>, Vec<u8>>,
}

impl Writer<'_> {
    fn get(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        if let Some(known) =
            self.changes.get(key).cloned().or_else(|| self.branches.get(key).cloned().map(Some))
        {
            return Ok(known);
        }
        let stored = read_key(self.keys, key)?;
        if key.len() == MAX_KEY_LEN
            && let Some(node) = &stored
            && matches!(Node::decode(node), Ok(Node { kind: Kind::Branch { .. }, .. }))
        {
            self.branches.insert(key.to_vec(), node.clone());
        }
        Ok(stored)
    }

    /// Sets a row, or deletes it.
    fn write(&mut self, row: &[u8], value: Option<&[u8]>) -> Result<()> {
        // Descend to the level of the row. An insertion splits the node whose label differs from it.
        let mut level = Level::ROOT;
        let mut branches = Vec::new();
        let existed = loop {
            let (key, tail) = level.key(&row[level.depth..]);
            let stored = self.get(&key)?;
            let (Some(bytes), Some(tail)) = (&stored, tail) else { break stored.is_some() };
            let node = Node::decode(bytes)?;
            match node.kind {
                Kind::Leaf(_) if tail == node.label => break true,
                Kind::Branch { level: id, .. } if tail.starts_with(node.label) => {
                    level = level.below(row, node.label, &id);
                    branches.push(key);
                }
                Kind::Leaf(_) | Kind::Branch { .. } if value.is_none() => return Ok(()),
                Kind::Leaf(_) | Kind::Branch { .. } => self.split(&level, row, node)?,
            }
        };

        // Change the leaf.
        let rest = &row[level.depth..];
        match value {
            Some(value) => self.put(&level, rest, Kind::Leaf(value))?,
            None if existed => {
                self.changes.insert(level.key(rest).0, None);
            }
            None => {}
        }

        // Update the count of its branch. A branch that becomes empty is subtracted from the one above it.
        let delta = i64::from(value.is_some()) - i64::from(existed);
        if delta == 0 {
            return Ok(());
        }
        for key in branches.into_iter().rev() {
            if self.count(key, delta)? > 0 {
                break;
            }
        }
        Ok(())
    }

    /// Stores a leaf or a branch whose rows continue with `rest`.
    fn put(&mut self, level: &Level, rest: &[u8], kind: Kind<'_>) -> Result<()> {
        let (key, label) = level.key(rest);
        let stored = match (label, kind) {
            (None, Kind::Leaf(value)) => value.to_vec(),
            (label, kind) => Node { label: label.unwrap_or_default(), kind }.encode()?,
        };
        self.changes.insert(key, Some(stored));
        Ok(())
    }

    /// Moves `node`, which is in the way of `row`, below a new branch that holds the strides that they share.
    fn split(&mut self, level: &Level, row: &[u8], node: Node<'_>) -> Result<()> {
        let start = level.depth + level.width;
        let common = row[start..].iter().zip(node.label).take_while(|(left, right)| left == right).count();
        let (label, rest) = node.label.split_at(common - common % WIDTH);
        let shared = &row[..start + label.len()];
        let mut id = LevelId::default();
        blake3::Hasher::new().update(shared).finalize_xof().fill(&mut id);
        self.put(&level.below(row, label, &id), rest, node.kind)?;
        self.put(level, &shared[level.depth..], Kind::Branch { level: id, keys: 1 })
    }

    /// Adds `delta` to the number of keys below the branch at `key`, and returns the result.
    fn count(&mut self, key: Vec<u8>, delta: i64) -> Result<u64> {
        let stored = self.get(&key)?.unwrap_or_default();
        let Node { label, kind: Kind::Branch { level, keys } } = Node::decode(&stored)? else {
            return Err(Error::new(ErrorCode::Internal, "a branch of the index has turned into a leaf"));
        };
        let keys = keys.saturating_add_signed(delta);
        let branch = Node { label, kind: Kind::Branch { level, keys } };
        self.changes.insert(key, (keys > 0).then(|| branch.encode()).transpose()?);
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    type Map = BTreeMap<Vec<u8>, Vec<u8>>;

    impl RawKeys for Map {
        fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
            Ok(Map::get(self, key).cloned())
        }

        fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
            let _ = self.range(from.to_vec()..to.to_vec()).try_for_each(|(key, value)| visit(key, value));
            Ok(())
        }
    }

    fn apply(map: &mut Map, changes: impl IntoIterator<Item = (Vec<u8>, Option<Vec<u8>>)>) {
        for (key, value) in changes {
            match value {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            };
        }
    }

    fn write(keys: &mut Map, changes: Vec<(Vec<u8>, Option<Vec<u8>>)>) {
        let batch = WriteBatch { changes };
        let long = translate(keys, &batch).unwrap();
        apply(keys, batch.changes.into_iter().filter(|(row, _)| is_short(row)).chain(long));
    }

    /// Rows that share long prefixes, and end or diverge next to the boundaries of strides.
    fn row() -> impl Strategy<Value = Vec<u8>> {
        let position =
            || (0..6usize, 0..3usize).prop_map(|(strides, offset)| (strides + 1) * WIDTH + offset - 1);
        let edits = prop::collection::vec((position(), prop::sample::select(&[1, 2, 0xff][..])), 0..2);
        (position(), edits, 0..2usize).prop_map(|(length, edits, padding)| {
            let mut row = vec![0; length + padding * MAX_UNSPILLED_BYTES];
            edits.into_iter().filter(|(at, _)| *at < length).for_each(|(at, byte)| row[at] = byte);
            row
        })
    }

    #[test]
    fn descending_a_chain_of_shared_prefixes_does_not_read_the_rows_beside_it() {
        let row = |strides| [vec![0; ROOT_WIDTH + strides * WIDTH], vec![1; 10_000]].concat();
        let mut keys = Map::new();
        write(&mut keys, (0..100).map(|strides| (row(strides), Some(Vec::new()))).collect());
        let on_levels = keys.iter().filter(|(key, _)| is_inner(key)).map(|(_, node)| node.len());
        assert!(on_levels.sum::<usize>() < 10_000);
        assert_eq!(get(&keys, &row(99)).unwrap(), Some(Vec::new()));
    }

    proptest! {
        #[test]
        fn behaves_like_an_ordered_map(
            batches in prop::collection::vec(
                prop::collection::vec((row(), prop::option::weighted(0.7, any::<u8>())), 0..20), 1..6),
            queries in prop::collection::vec((row(), row(), 1..30usize), 10),
        ) {
            let mut keys = Map::new();
            let mut model = Map::new();
            for batch in batches {
                let changes: Vec<_> =
                    batch.into_iter().map(|(row, value)| (row, value.map(|byte| vec![byte]))).collect();
                apply(&mut model, changes.clone());
                write(&mut keys, changes);
                prop_assert!(keys.keys().all(|key| key.len() <= MAX_KEY_LEN));
            }
            for (from, to, limit) in queries.into_iter().chain([(Vec::new(), vec![0xff], usize::MAX)]) {
                prop_assert_eq!(get(&keys, &from).unwrap(), Map::get(&model, &from).cloned());
                let expected: Vec<_> =
                    model.clone().into_iter().filter(|(row, _)| (&from..&to).contains(&row)).collect();
                let mut found = Vec::new();
                scan(&keys, &from, &to, &mut |row, value| {
                    found.push((row.to_vec(), value.to_vec()));
                    if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                }).unwrap();
                prop_assert!(found[..] == expected[..limit.min(expected.len())]);
            }
            for (row, value) in model {
                prop_assert_eq!(get(&keys, &row).unwrap(), Some(value));
                write(&mut keys, vec![(row, None)]);
            }
            prop_assert!(keys.is_empty(), "{} keys were left behind", keys.len());
        }
    }
}
