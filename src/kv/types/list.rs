//! Commands on lists.
//!
//! Each element is a row in [`Space::Values`] whose subkey is a position. Positions are consecutive, and the header
//! holds the first position and the length. The rows that a read needs are therefore known in advance, so reads
//! never have to skip deleted rows. An insertion or removal in the middle shifts the shorter side of the list.

use crate::codec::Blob;
use crate::error::{Error, ErrorCode};
use crate::kv::model::{CommandError, Failure, Key, Keys, Reply};
use crate::kv::txn::Txn;
use crate::kv::txn::collection::{Collection, HeaderState, Order, Row, malformed};
use crate::store::keys::Space;
use crate::store::record::ValueType;
use serde::{Deserialize, Serialize};
use smallvec::smallvec;
use std::ops::{Bound, ControlFlow, Range};

/// Up to this many rows are looked up one by one, which is cheaper than a scan.
const MAX_LOOKUPS: u64 = 4;
/// The maximum number of rows that a search reads ahead.
const MAX_SEARCH_STEP: u64 = 1024;

/// One of the two ends of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// The head, at index 0.
    Left,
    /// The tail, at index -1.
    Right,
}

/// A command on lists. Negative indexes count from the tail.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ListCommand {
    /// `LPUSH`, `RPUSH`, `LPUSHX` and `RPUSHX`. Replies with the new length.
    Push {
        key: Key,
        /// Where to add the elements.
        end: End,
        /// The elements, which are added one after the other.
        elements: Vec<Blob>,
        /// Whether to push only if the key already exists.
        only_if_exists: bool,
    },
    /// `LPOP` and `RPOP`. Replies with an element, or with an array if there is a count.
    Pop {
        key: Key,
        /// Where to remove elements.
        end: End,
        /// The maximum number of elements.
        count: Option<u64>,
    },
    /// `BLPOP`, `BRPOP`, `LMPOP` and `BLMPOP`. Pops from the first key that exists, and replies with that key's
    /// name followed by what `Pop` would return. Replies with a nil array if none of the keys exist.
    PopFirst {
        keys: Vec<Key>,
        /// Where to remove elements.
        end: End,
        /// The maximum number of elements.
        count: Option<u64>,
        /// See [`ListCommand::block_timeout_ms`].
        timeout_ms: Option<u64>,
    },
    /// `LMOVE`, `RPOPLPUSH` and their blocking forms. Replies with the element or nil.
    Move {
        /// The list to pop from.
        source: Key,
        /// The list to push to.
        destination: Key,
        /// The end of the source list to pop from.
        from: End,
        /// The end of the destination list to push to.
        to: End,
        /// See [`ListCommand::block_timeout_ms`].
        timeout_ms: Option<u64>,
    },
    /// `LLEN`. Replies with an integer.
    Length(Key),
    /// `LINDEX`. Replies with an element or nil.
    Get {
        key: Key,
        /// The index, or `None` if the argument is not an integer. An invalid index is an error only if the list
        /// exists.
        index: Option<i64>,
    },
    /// `LSET`. Replies `OK`.
    Set {
        key: Key,
        /// The index, as in `Get`.
        index: Option<i64>,
        element: Blob,
    },
    /// `LRANGE`. Replies with an array.
    Range {
        key: Key,
        /// The first index.
        start: i64,
        /// The last index.
        stop: i64,
    },
    /// `LTRIM`. Replies `OK`.
    Trim {
        key: Key,
        /// The first index to keep.
        start: i64,
        /// The last index to keep.
        stop: i64,
    },
    /// `LINSERT`. Replies with the new length, 0 if the key does not exist, or -1 if the pivot is not found.
    Insert {
        key: Key,
        /// The side of the pivot on which to insert the element.
        side: End,
        /// The element to search for, from the head.
        pivot: Blob,
        element: Blob,
    },
    /// `LREM`. Replies with the number of removed elements.
    Remove {
        key: Key,
        /// The elements to remove.
        search: Search,
    },
    /// `LPOS`. Replies with an array of indexes, or with one index or nil.
    Position {
        key: Key,
        /// The elements to report.
        search: Search,
        /// Whether to reply with an array.
        as_array: bool,
    },
}

/// A search for the occurrences of an element.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Search {
    pub element: Blob,
    /// Where to start.
    pub from: End,
    /// The number of matches to ignore.
    pub skip: u64,
    /// The maximum number of matches to return. At least 1.
    pub max_matches: u64,
    /// The maximum number of elements to compare.
    pub max_compared: u64,
}

impl Search {
    /// Creates a search for the occurrence that is closest to the head.
    pub fn first(element: Blob) -> Search {
        Search { element, from: End::Left, skip: 0, max_matches: 1, max_compared: u64::MAX }
    }
}

impl ListCommand {
    /// Returns how long a blocking command waits for an element, or `None` for other commands. 0 means no limit.
    pub fn block_timeout_ms(&self) -> Option<u64> {
        match self {
            Self::PopFirst { timeout_ms, .. } | Self::Move { timeout_ms, .. } => *timeout_ms,
            _ => None,
        }
    }

    /// Returns the keys that a blocking command waits on.
    pub fn blocking_keys(&self) -> Keys<'_> {
        match self {
            Self::PopFirst { keys, .. } => keys.iter().collect(),
            Self::Move { source, .. } => smallvec![source],
            _ => Keys::new(),
        }
    }

    pub(crate) fn keys(&self) -> Keys<'_> {
        match self {
            Self::Push { key, .. }
            | Self::Pop { key, .. }
            | Self::Length(key)
            | Self::Get { key, .. }
            | Self::Set { key, .. }
            | Self::Range { key, .. }
            | Self::Trim { key, .. }
            | Self::Insert { key, .. }
            | Self::Remove { key, .. }
            | Self::Position { key, .. } => smallvec![key],
            Self::PopFirst { keys, .. } => keys.iter().collect(),
            Self::Move { source, destination, .. } => smallvec![source, destination],
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Length(_) | Self::Get { .. } | Self::Range { .. } | Self::Position { .. } => true,
            Self::Push { .. }
            | Self::Pop { .. }
            | Self::PopFirst { .. }
            | Self::Move { .. }
            | Self::Set { .. }
            | Self::Trim { .. }
            | Self::Insert { .. }
            | Self::Remove { .. } => false,
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            Self::Push { key, end, elements, only_if_exists } => {
                push(txn, key, *end, elements, *only_if_exists)
            }
            Self::Pop { key, end, count } => {
                let absent = if count.is_some() { Reply::NilArray } else { Reply::Nil };
                Ok(pop(txn, key, *end, *count)?.unwrap_or(absent))
            }
            Self::PopFirst { keys, end, count, .. } => pop_first(txn, keys, *end, *count),
            Self::Move { source, destination, from, to, .. } => {
                move_element(txn, source, destination, *from, *to)
            }
            Self::Length(key) => Ok(Reply::Integer(List::open_or_new(txn, key)?.len as i64)),
            Self::Get { key, index } => get(txn, key, *index),
            Self::Set { key, index, element } => set(txn, key, *index, element),
            Self::Range { key, start, stop } => {
                let list = List::open_or_new(txn, key)?;
                let rows = list.read(txn, index_range(*start, *stop, list.len))?;
                rows.iter().map(|row| row.reply(txn)).collect::<Result<_, _>>().map(Reply::Array)
            }
            Self::Trim { key, start, stop } => trim(txn, key, *start, *stop).map(|()| Reply::Ok),
            Self::Insert { key, side, pivot, element } => insert(txn, key, *side, pivot, element),
            Self::Remove { key, search } => remove(txn, key, search),
            Self::Position { key, search, as_array } => {
                let found = List::open_or_new(txn, key)?.search(txn, search)?;
                txn.charge_reply((found.len() * size_of::<Reply>()) as u64)?;
                let mut found = found.into_iter().map(|index| Reply::Integer(index as i64));
                Ok(if *as_array { Reply::Array(found.collect()) } else { found.next().unwrap_or(Reply::Nil) })
            }
        }
    }
}

/// The list-specific part of the header.
#[derive(Default, Serialize, Deserialize)]
struct ListState {
    /// The position of the element at index 0.
    head: i64,
}

impl HeaderState for ListState {
    const TYPE: ValueType = ValueType::List;
}

type List<'k> = Collection<'k, ListState>;

impl List<'_> {
    fn subkey(&self, index: u64) -> [u8; 8] {
        // Flipping the sign bit makes negative positions sort first.
        (self.state.head.wrapping_add_unsigned(index) ^ i64::MIN).to_be_bytes()
    }

    fn row_at(&self, txn: &Txn<'_>, index: u64) -> Result<Row, Failure> {
        self.get(txn, Space::Values, &self.subkey(index))?.ok_or_else(malformed)
    }

    /// Looks up the row at an index that a client supplied.
    fn find_row(&self, txn: &Txn<'_>, index: Option<i64>) -> Result<Option<Row>, Failure> {
        let index = index.ok_or(CommandError::NOT_AN_INTEGER)?;
        let index = if index < 0 { self.len.checked_add_signed(index) } else { Some(index as u64) };
        index.filter(|index| *index < self.len).map(|index| self.row_at(txn, index)).transpose()
    }

    /// Returns the rows at `indexes`, which must exist.
    fn read(&self, txn: &Txn<'_>, indexes: Range<u64>) -> Result<Vec<Row>, Failure> {
        let count = indexes.end - indexes.start;
        check_range_len(txn, count)?;
        if count <= MAX_LOOKUPS {
            return indexes.map(|index| self.row_at(txn, index)).collect();
        }
        let (first, last) = (self.subkey(indexes.start), self.subkey(indexes.end - 1));
        let bounds = (Bound::Included(&first[..]), Bound::Included(&last[..]));
        let rows = self.range(txn, Space::Values, bounds, Order::Ascending, count)?;
        if rows.len() as u64 == count { Ok(rows) } else { Err(malformed()) }
    }

    /// Returns the rows at the given distances from `end`, nearest first.
    fn read_from(&self, txn: &Txn<'_>, end: End, distances: Range<u64>) -> Result<Vec<Row>, Failure> {
        if end == End::Left {
            return self.read(txn, distances);
        }
        let mut rows = self.read(txn, self.len - distances.end..self.len - distances.start)?;
        rows.reverse();
        Ok(rows)
    }

    /// Calls `visit` with the index and row of the first `count` elements from `end`. Rows are read ahead in
    /// batches of increasing size.
    fn walk(
        &self,
        txn: &Txn<'_>,
        end: End,
        count: u64,
        mut visit: impl FnMut(u64, Row) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        let mut next = 0;
        while next < count {
            let distances = next..count.min(next + (3 * next).clamp(1, MAX_SEARCH_STEP));
            next = distances.end;
            for (distance, row) in distances.clone().zip(self.read_from(txn, end, distances)?) {
                if visit(if end == End::Left { distance } else { self.len - 1 - distance }, row)?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Returns the indexes of the matches, in the order in which they were found.
    fn search(&self, txn: &Txn<'_>, search: &Search) -> Result<Vec<u64>, Failure> {
        let (mut found, mut skip) = (Vec::new(), search.skip);
        self.walk(txn, search.from, self.len.min(search.max_compared), |index, row| {
            if row.size() == search.element.len() as u64 && row.value(txn)? == search.element {
                match skip {
                    0 => found.push(index),
                    _ => skip -= 1,
                }
            }
            let is_done = found.len() as u64 >= search.max_matches;
            Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        Ok(found)
    }

    fn push(&mut self, txn: &mut Txn<'_>, end: End, element: Blob) -> Result<(), Failure> {
        if end == End::Left {
            self.state.head -= 1;
        }
        let subkey = self.subkey(if end == End::Left { 0 } else { self.len });
        self.len += 1;
        self.insert(txn, Space::Values, &subkey, element)
    }

    /// Removes `rows`, which must be the outermost ones at `end`.
    fn shrink(&mut self, txn: &mut Txn<'_>, end: End, rows: &[Row]) -> Result<(), Failure> {
        if end == End::Left {
            self.state.head += rows.len() as i64;
        }
        self.len -= rows.len() as u64;
        rows.iter().try_for_each(|row| self.remove_row(txn, row))
    }

    /// Replaces the `count` outermost elements at `end` with the result of `edit`. The elements are passed to
    /// `edit` starting with the outermost.
    fn rewrite(
        &mut self,
        txn: &mut Txn<'_>,
        end: End,
        count: u64,
        edit: impl FnOnce(&mut Vec<Blob>),
    ) -> Result<(), Failure> {
        let mut rows = self.read_from(txn, end, 0..count)?;
        let mut elements = rows.iter().map(|row| row.value(txn)).collect::<Result<Vec<_>, _>>()?;
        edit(&mut elements);
        for element in elements.into_iter().rev() {
            match rows.pop() {
                Some(row) => self.update(txn, Space::Values, &row.subkey, row.size(), element)?,
                None => self.push(txn, end, element)?,
            }
        }
        self.shrink(txn, end, &rows)
    }
}

/// Converts inclusive indexes, which count from the end if they are negative, to a range within `0..length`.
pub(super) fn index_range(start: i64, stop: i64, length: u64) -> Range<u64> {
    let absolute = |index: i64| if index < 0 { index + length as i64 } else { index };
    let (start, stop) = (absolute(start).max(0), absolute(stop).min(length as i64 - 1));
    if start > stop { 0..0 } else { start as u64..stop as u64 + 1 }
}

/// Fails before any row is read if a range of `count` elements cannot fit into a transaction.
pub(super) fn check_range_len(txn: &Txn<'_>, count: u64) -> Result<(), Failure> {
    let limit = txn.config().full.rows.max(txn.config().large_read.rows);
    if count <= limit {
        return Ok(());
    }
    let detail = format!("the command would visit {count} elements, but the limit is {limit} rows");
    Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("use smaller ranges or counts").into())
}

/// Returns `true` if rebuilding a collection is cheaper than deleting `removed` members one by one. Rebuilding
/// copies the remaining members to a new collection, and the old collection is deleted in the background.
pub(super) fn is_cheaper_to_rebuild(kept: u64, removed: u64) -> bool {
    const MIN_REMOVED: u64 = 128;
    kept == 0 || removed > MIN_REMOVED.max(2 * kept)
}

fn push(
    txn: &mut Txn<'_>,
    key: &Key,
    end: End,
    elements: &[Blob],
    only_if_exists: bool,
) -> Result<Reply, Failure> {
    let mut list = List::open_or_new(txn, key)?;
    if only_if_exists && !list.exists() {
        return Ok(Reply::Integer(0));
    }
    elements.iter().try_for_each(|element| list.push(txn, end, element.clone()))?;
    save_with_length(txn, list)
}

fn save_with_length(txn: &mut Txn<'_>, list: List<'_>) -> Result<Reply, Failure> {
    let length = Reply::Integer(list.len as i64);
    list.save(txn).map(|()| length)
}

/// Returns `None` if the key is absent.
fn pop(txn: &mut Txn<'_>, key: &Key, end: End, count: Option<u64>) -> Result<Option<Reply>, Failure> {
    let Some(mut list) = List::open(txn, key)? else { return Ok(None) };
    let rows = list.read_from(txn, end, 0..list.len.min(count.unwrap_or(1)))?;
    let mut elements = rows.iter().map(|row| row.reply(txn)).collect::<Result<Vec<_>, _>>()?;
    if !rows.is_empty() {
        list.shrink(txn, end, &rows)?;
        list.save(txn)?;
    }
    Ok(if count.is_some() { Some(Reply::Array(elements)) } else { elements.pop() })
}

fn pop_first(txn: &mut Txn<'_>, keys: &[Key], end: End, count: Option<u64>) -> Result<Reply, Failure> {
    for key in keys {
        if let Some(popped) = pop(txn, key, end, count)? {
            return Ok(Reply::Array(vec![txn.bulk(key.name().to_vec().into())?, popped]));
        }
    }
    Ok(Reply::NilArray)
}

fn move_element(
    txn: &mut Txn<'_>,
    source: &Key,
    destination: &Key,
    from: End,
    to: End,
) -> Result<Reply, Failure> {
    let Some(mut list) = List::open(txn, source)? else { return Ok(Reply::Nil) };
    let row = list.row_at(txn, if from == End::Left { 0 } else { list.len.saturating_sub(1) })?;
    let element = row.value(txn)?;
    list.shrink(txn, from, &[row])?;
    if source != destination {
        let target = List::open_or_new(txn, destination)?;
        std::mem::replace(&mut list, target).save(txn)?;
    }
    list.push(txn, to, element.clone())?;
    list.save(txn)?;
    txn.bulk(element)
}

fn get(txn: &mut Txn<'_>, key: &Key, index: Option<i64>) -> Result<Reply, Failure> {
    let Some(list) = List::open(txn, key)? else { return Ok(Reply::Nil) };
    list.find_row(txn, index)?.map_or(Ok(Reply::Nil), |row| row.reply(txn))
}

fn set(txn: &mut Txn<'_>, key: &Key, index: Option<i64>, element: &Blob) -> Result<Reply, Failure> {
    let mut list = List::open(txn, key)?.ok_or(CommandError::new("ERR no such key"))?;
    let row = list.find_row(txn, index)?.ok_or(CommandError::new("ERR index out of range"))?;
    list.update(txn, Space::Values, &row.subkey, row.size(), element.clone())?;
    list.save(txn).map(|()| Reply::Ok)
}

fn trim(txn: &mut Txn<'_>, key: &Key, start: i64, stop: i64) -> Result<(), Failure> {
    let Some(mut list) = List::open(txn, key)? else { return Ok(()) };
    let kept = index_range(start, stop, list.len);
    let (left, right) = (kept.start, list.len - kept.end);
    // The cost of deleting a row is independent of its size, but the cost of copying it is not.
    let kept_cost = (kept.end - kept.start) * (1 + list.size() / list.len.max(1) / 64);
    if is_cheaper_to_rebuild(kept_cost, left + right) {
        let mut rebuilt = List::replace(txn, key)?;
        rebuilt.expires = list.expires;
        for row in list.read(txn, kept)? {
            let element = row.value(txn)?;
            rebuilt.push(txn, End::Right, element)?;
        }
        return rebuilt.save(txn);
    }
    for (end, count) in [(End::Left, left), (End::Right, right)] {
        let rows = list.read_from(txn, end, 0..count)?;
        list.shrink(txn, end, &rows)?;
    }
    // As in Redis, the key counts as modified even if nothing was removed.
    list.save(txn)
}

fn insert(txn: &mut Txn<'_>, key: &Key, side: End, pivot: &Blob, element: &Blob) -> Result<Reply, Failure> {
    let Some(mut list) = List::open(txn, key)? else { return Ok(Reply::Integer(0)) };
    let Some(index) = list.search(txn, &Search::first(pivot.clone()))?.pop() else {
        return Ok(Reply::Integer(-1));
    };
    let left = index + u64::from(side == End::Right);
    let (end, count) =
        if left <= list.len - left { (End::Left, left) } else { (End::Right, list.len - left) };
    list.rewrite(txn, end, count, |elements| elements.push(element.clone()))?;
    save_with_length(txn, list)
}

fn remove(txn: &mut Txn<'_>, key: &Key, search: &Search) -> Result<Reply, Failure> {
    let mut list = List::open_or_new(txn, key)?;
    let mut found = list.search(txn, search)?;
    if found.is_empty() {
        return Ok(Reply::Integer(0));
    }
    found.sort_unstable();
    // The longest sequence of elements without a match stays in place, and the elements on both sides move towards
    // it.
    let starts = std::iter::once(0).chain(found.iter().map(|index| index + 1));
    let stretches = starts.zip(found.iter().copied().chain([list.len]));
    let (start, stop) = stretches.max_by_key(|(start, stop)| stop - start).unwrap_or_default();
    let length = list.len;
    for (end, count) in [(End::Left, start), (End::Right, length - stop)] {
        let mut indexes =
            (0..count).map(|distance| if end == End::Left { distance } else { length - 1 - distance });
        list.rewrite(txn, end, count, |elements| {
            elements.retain(|_| indexes.next().is_some_and(|index| found.binary_search(&index).is_err()));
        })?;
    }
    list.save(txn).map(|()| Reply::Integer(found.len() as i64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_ranges_are_clamped() {
        for ((start, stop), expected) in [
            ((0, -1), 0..5),
            ((-2, 100), 3..5),
            ((3, 2), 0..0),
            ((5, 9), 0..0),
            ((0, -6), 0..0),
            ((i64::MIN, i64::MAX), 0..5),
        ] {
            assert_eq!(index_range(start, stop, 5), expected, "{start} {stop}");
        }
        assert_eq!(index_range(0, -1, 0), 0..0);
    }
}
