//! Rows that are ordered by a hash of the member. They store hashes, sets, and the scores of sorted sets.
//!
//! The subkey is `tag | position | member`, where the *position* is a 48-bit hash of the member. A `*SCAN` cursor
//! is simply a position, so it needs no state, stays valid on every node, and can be represented exactly as a
//! JavaScript number. A scan returns each member at most once. Random members are found by seeking to a random
//! position.

use super::Txn;
use super::collection::{Collection, HeaderState, Order, Row};
use crate::codec::Blob;
use crate::kv::model::{Failure, Reply};
use crate::store::keys::Space;
use serde::{Deserialize, Serialize};
use std::ops::{Bound, ControlFlow};

const POSITION_LEN: usize = 6;
const MAX_POSITION: u64 = (1 << (8 * POSITION_LEN)) - 1;
/// For a collection of at most this many members, a scan ignores the requested count.
const SMALL_COLLECTION_LEN: u64 = 128;
/// A page ends after this many members or bytes.
const MAX_PAGE_LEN: u64 = 10_000;
const MAX_PAGE_BYTES: u64 = 1 << 20;
/// Bounds on the number of extra rows, beyond the requested count, from which random members are picked. Always
/// taking the first row after a random position would favor members that follow a large gap.
const MIN_EXTRA_CANDIDATES: u64 = 15;
const MAX_EXTRA_CANDIDATES: u64 = 1024;

/// The arguments of `HSCAN`, `SSCAN` and `ZSCAN`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanOptions {
    /// Zero, or the cursor that the previous call returned.
    pub cursor: u64,
    /// A glob pattern that the returned members must match.
    pub pattern: Option<Blob>,
    /// The approximate number of members to examine.
    pub count: u64,
}

impl ScanOptions {
    /// Keeps the items whose member matches the pattern.
    pub(crate) fn filter<T>(
        &self,
        txn: &Txn<'_>,
        items: Vec<T>,
        member: impl Fn(&T) -> Blob,
    ) -> Result<Vec<T>, Failure> {
        let Some(pattern) = &self.pattern else { return Ok(items) };
        let (mut matcher, mut matching) = (txn.budget.matcher(), Vec::new());
        for item in items {
            if matcher.matches(pattern, &member(&item))? {
                matching.push(item);
            }
        }
        Ok(matching)
    }
}

/// A table with one row per element of its collection.
#[derive(Debug, Clone, Copy)]
pub struct Hashed {
    /// Where the rows are stored.
    pub space: Space,
    /// A prefix for each subkey, which separates this table from others in the same space.
    pub tag: &'static [u8],
}

impl Hashed {
    /// Returns the subkey of `member`.
    pub fn subkey(&self, member: &[u8]) -> Vec<u8> {
        // A cryptographic hash keeps clients from giving many members the same position.
        [self.tag, &blake3::hash(member).as_bytes()[..POSITION_LEN], member].concat()
    }

    /// Returns the member that `row` belongs to.
    pub fn member(&self, row: &Row) -> Blob {
        Blob(row.subkey.0.slice((self.tag.len() + POSITION_LEN).min(row.subkey.len())..))
    }

    fn position(&self, row: &Row) -> u64 {
        decode_position(row.subkey.get(self.tag.len()..).unwrap_or_default())
    }

    /// Visits at most `limit` rows, starting at `position`.
    pub(crate) fn visit<S: HeaderState>(
        &self,
        txn: &Txn<'_>,
        collection: &Collection<'_, S>,
        position: u64,
        mut limit: u64,
        mut visit: impl FnMut(Row) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        if limit == 0 || position > MAX_POSITION {
            return Ok(());
        }
        let from = [self.tag, &position.to_be_bytes()[8 - POSITION_LEN..]].concat();
        collection.scan(
            txn,
            self.space,
            (Bound::Included(&from), Bound::Unbounded),
            Order::Ascending,
            |row| {
                if !row.subkey.starts_with(self.tag) {
                    return Ok(ControlFlow::Break(()));
                }
                limit -= 1;
                visit(row).map(|flow| if limit == 0 { ControlFlow::Break(()) } else { flow })
            },
        )
    }

    fn collect<S: HeaderState>(
        &self,
        txn: &Txn<'_>,
        collection: &Collection<'_, S>,
        position: u64,
        limit: u64,
    ) -> Result<Vec<Row>, Failure> {
        let mut rows = Vec::new();
        self.visit(txn, collection, position, limit, |row| {
            rows.push(row);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(rows)
    }

    /// Returns the row of the member with this BLAKE3 hash.
    pub(crate) fn find<S: HeaderState>(
        &self,
        txn: &Txn<'_>,
        collection: &Collection<'_, S>,
        hash: &[u8; blake3::OUT_LEN],
    ) -> Result<Option<Row>, Failure> {
        let (position, mut found) = (decode_position(hash), None);
        self.visit(txn, collection, position, collection.len, |row| {
            if self.position(&row) == position {
                found = Some(row).filter(|row| blake3::hash(&self.member(row)) == *hash);
                if found.is_none() {
                    return Ok(ControlFlow::Continue(()));
                }
            }
            Ok(ControlFlow::Break(()))
        })?;
        Ok(found)
    }

    /// Returns every row.
    pub(crate) fn all<S: HeaderState>(
        &self,
        txn: &Txn<'_>,
        collection: &Collection<'_, S>,
    ) -> Result<Vec<Row>, Failure> {
        txn.budget.check_collection_rows(collection.len)?;
        self.collect(txn, collection, 0, collection.len)
    }

    /// Returns the cursor of the next page (zero if this is the last page) and the matching rows of this page.
    pub(crate) fn scan<S: HeaderState>(
        &self,
        txn: &Txn<'_>,
        collection: &Collection<'_, S>,
        options: &ScanOptions,
    ) -> Result<(u64, Vec<Row>), Failure> {
        let is_small = collection.len <= SMALL_COLLECTION_LEN;
        let count = if is_small { collection.len } else { options.count.clamp(1, MAX_PAGE_LEN) };
        let (mut rows, mut bytes, mut next) = (Vec::new(), 0, 0);
        self.visit(txn, collection, options.cursor, collection.len, |row| {
            // Rows with the same position must be on the same page, because a cursor cannot point between them.
            let is_full = rows.len() as u64 >= count || bytes >= MAX_PAGE_BYTES;
            if is_full && rows.last().is_some_and(|last| self.position(last) != self.position(&row)) {
                next = self.position(&row);
                return Ok(ControlFlow::Break(()));
            }
            bytes += row.subkey.len() as u64 + row.size();
            rows.push(row);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((next, options.filter(txn, rows, |row| self.member(row))?))
    }

    /// Returns random rows, as described for [`pick`].
    pub(crate) fn sample<S: HeaderState>(
        &self,
        txn: &Txn<'_>,
        collection: &Collection<'_, S>,
        count: i64,
    ) -> Result<Vec<Row>, Failure> {
        if count == 0 {
            return Ok(Vec::new());
        }
        let wanted = count.unsigned_abs();
        let extra = wanted.saturating_mul(3).clamp(MIN_EXTRA_CANDIDATES, MAX_EXTRA_CANDIDATES);
        let run = wanted + extra;
        if run >= collection.len {
            return pick(txn, self.all(txn, collection)?, count);
        }
        let mut rows = self.collect(txn, collection, txn.random() & MAX_POSITION, run)?;
        rows.extend(self.collect(txn, collection, 0, run - rows.len() as u64)?);
        pick(txn, rows, count)
    }
}

fn decode_position(bytes: &[u8]) -> u64 {
    bytes.iter().take(POSITION_LEN).fold(0, |position, byte| position << 8 | u64::from(*byte))
}

/// Picks up to `count` distinct candidates at random. A negative count picks exactly that many, with repeats.
pub(crate) fn pick<T: Clone>(txn: &Txn<'_>, mut candidates: Vec<T>, count: i64) -> Result<Vec<T>, Failure> {
    let (len, wanted) = (candidates.len(), count.unsigned_abs());
    let below = |bound: usize| (txn.random() % bound as u64) as usize;
    if count < 0 && len > 0 {
        txn.charge_rows(wanted)?;
        return Ok((0..wanted).map(|_| candidates[below(len)].clone()).collect());
    }
    if wanted < len as u64 {
        for index in 0..wanted as usize {
            candidates.swap(index, index + below(len - index));
        }
        candidates.truncate(wanted as usize);
    }
    Ok(candidates)
}

/// Builds the reply to a `*SCAN` command.
pub(crate) fn scan_reply(cursor: u64, elements: Vec<Reply>) -> Reply {
    Reply::Array(vec![Reply::Bytes(cursor.to_string().into()), Reply::Array(elements)])
}
