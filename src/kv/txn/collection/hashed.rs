//! [`Members`] that are ordered by a hash of their name. They store hashes, sets, and the scores of sorted sets.
//!
//! The subkey is `position | name`, where the *position* is a 48-bit hash of the name. A `*SCAN` cursor is simply a
//! position, so it needs no state, stays valid on every node, and can be represented exactly as a JavaScript number. A
//! scan returns each member at most once. Random members are found by seeking to a random position.

use super::members::{Members, Row};
use crate::encoding::codec::Blob;
use crate::kv::model::{Failure, Reply};
use crate::kv::txn::Txn;
use foldhash::{HashMap, HashSet, HashSetExt as _};
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

pub(crate) const POSITION_LEN: usize = 6;
const MAX_POSITION: u64 = (1 << (8 * POSITION_LEN)) - 1;
/// The maximum number of members in a packed sorted set, and in a set or sorted set that is scanned in one page.
pub const SMALL_COLLECTION_LEN: u64 = 128;
/// A page ends after this many members or bytes.
const MAX_PAGE_LEN: u64 = 10_000;
const MAX_PAGE_BYTES: u64 = 1 << 20;
/// Drawing one random row costs about as much as scanning this many.
const ROWS_PER_DRAW: u64 = 16;
/// A larger sample takes a run of rows with each draw, so that it needs far fewer draws than rows. Runs grow only
/// with the square root of the sample, because a pop leaves them as gaps, which make later draws less even.
const MAX_SINGLE_DRAWS: u64 = 1024;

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
        member: impl Fn(&T) -> Result<Blob, Failure>,
    ) -> Result<Vec<T>, Failure> {
        let Some(pattern) = &self.pattern else { return Ok(items) };
        let mut matcher = txn.budget.matcher();
        let mut matching = Vec::new();
        for item in items {
            if matcher.matches(pattern, &member(&item)?)? {
                matching.push(item);
            }
        }
        Ok(matching)
    }
}

/// Returns the subkey of the member `name`.
pub(crate) fn subkey(txn: &Txn<'_>, name: &[u8]) -> Result<Vec<u8>, Failure> {
    txn.budget.charge_work(name.len() as u64)?;
    // A cryptographic hash keeps clients from giving many members the same position.
    Ok([&blake3::hash(name).as_bytes()[..POSITION_LEN], name].concat())
}

/// Returns the name of the member that `row` belongs to.
pub(crate) fn name_of(txn: &Txn<'_>, row: &Row) -> Result<Blob, Failure> {
    row.subkey_after(txn, POSITION_LEN)
}

pub(super) fn position_of(row: &Row) -> u64 {
    decode_position(row.subkey())
}

fn decode_position(bytes: &[u8]) -> u64 {
    bytes.iter().take(POSITION_LEN).fold(0, |position, byte| position << 8 | u64::from(*byte))
}

/// Like [`scan`], but for members that have no rows, and without applying the pattern. The cursors are compatible.
pub(crate) fn page_of<T>(members: Vec<T>, options: &ScanOptions, name: impl Fn(&T) -> Blob) -> (u64, Vec<T>) {
    if options.cursor == 0 && members.len() as u64 <= options.count {
        return (0, members);
    }
    let position = |member: &T| decode_position(blake3::hash(&name(member)).as_bytes());
    let mut rest: Vec<_> = members.into_iter().map(|member| (position(&member), member)).collect();
    rest.retain(|(position, _)| *position >= options.cursor);
    rest.sort_by_key(|(position, _)| *position);
    let last = rest
        .get(options.count.clamp(1, MAX_PAGE_LEN) as usize - 1)
        .map_or(u64::MAX, |(position, _)| *position);
    let later = rest.split_off(rest.partition_point(|(position, _)| *position <= last));
    (later.first().map_or(0, |(position, _)| *position), rest.into_iter().map(|(_, member)| member).collect())
}

/// Passes the rows from `position` on to `add`, until it returns that it is full. Returns the position at which to
/// continue, or `None` at the end.
pub(crate) fn read_from(
    txn: &Txn<'_>,
    members: &Members,
    position: u64,
    mut add: impl FnMut(Row) -> Result<bool, Failure>,
) -> Result<Option<u64>, Failure> {
    if position > MAX_POSITION {
        return Ok(None);
    }
    let mut full_at = None;
    let mut next = None;
    members.scan(txn, &position.to_be_bytes()[8 - POSITION_LEN..], |row| {
        let position = position_of(&row);
        // A position cannot point between rows that share it.
        if full_at.is_some_and(|last| last != position) {
            next = Some(position);
            return Ok(ControlFlow::Break(()));
        }
        full_at = (add(row)? || full_at.is_some()).then_some(position);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(next)
}

/// Returns the cursor of the next page (zero if this is the last page) and the matching rows of this page.
pub(crate) fn scan(
    txn: &Txn<'_>,
    members: &Members,
    options: &ScanOptions,
) -> Result<(u64, Vec<Row>), Failure> {
    let count = options.count.clamp(1, MAX_PAGE_LEN);
    let mut rows = Vec::new();
    let mut bytes = 0;
    let next = read_from(txn, members, options.cursor, |row| {
        bytes += row.subkey_len() + row.size();
        rows.push(row);
        Ok(rows.len() as u64 >= count || bytes >= MAX_PAGE_BYTES)
    })?;
    Ok((next.unwrap_or(0), options.filter(txn, rows, |row| name_of(txn, row))?))
}

/// Returns random rows, as described for [`pick`].
pub(crate) fn sample(txn: &Txn<'_>, members: &Members, count: i64) -> Result<Vec<Row>, Failure> {
    sample_among(txn, members, members.len(), |_| Ok(true), count)
}

/// Like [`sample`], for the `len` rows that are `included`.
pub(super) fn sample_among(
    txn: &Txn<'_>,
    members: &Members,
    len: u64,
    included: impl Fn(&Row) -> Result<bool, Failure>,
    count: i64,
) -> Result<Vec<Row>, Failure> {
    if count == 0 {
        return Ok(Vec::new());
    }
    let wanted = count.unsigned_abs();
    let mut picked = Vec::new();
    let run = wanted.div_ceil(MAX_SINGLE_DRAWS).isqrt();
    if len / ROWS_PER_DRAW <= wanted / run + 1 || len / 2 <= wanted {
        txn.charge_rows(len / ROWS_PER_DRAW)?;
        let indexes = pick(txn, (0..len).collect(), count)?;
        let mut rows: HashMap<u64, Option<Row>> = indexes.iter().map(|index| (*index, None)).collect();
        let mut index = 0;
        members.scan(txn, &[], |row| {
            if included(&row)? {
                if let Some(place) = rows.get_mut(&index) {
                    txn.charge_reply(row.memory() as u64)?;
                    *place = Some(row);
                }
                index += 1;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        txn.charge_reply((indexes.len() * size_of::<Row>()) as u64)?;
        picked.extend(indexes.iter().filter_map(|index| rows[index].clone()));
    } else {
        let mut seen = HashSet::new();
        let mut misses = 0;
        // A client that removes members in the order of a scan leaves the first positions empty.
        let lowest = first_position(txn, members)?;
        while (picked.len() as u64) < wanted {
            let spacing = (MAX_POSITION - lowest) / len + 1;
            let width = (spacing * (ROWS_PER_DRAW / 2)).saturating_mul(1 << (misses / 16).min(48));
            txn.charge_rows(1)?;
            let rows = draw(txn, members, (lowest, width.min(MAX_POSITION)), run as usize, &included)?;
            misses = if rows.is_empty() { misses + 1 } else { 0 };
            for row in rows.into_iter().take(wanted as usize - picked.len()) {
                if count < 0 || seen.insert(row.subkey().to_vec()) {
                    txn.charge_reply(row.memory() as u64)?;
                    picked.push(row);
                    // Shuffles the runs.
                    let last = picked.len() - 1;
                    picked.swap(last, txn.random() as usize % (last + 1));
                }
            }
        }
    }
    // The caller reads the tails of their names.
    txn.check_work(picked.iter().map(|row| row.subkey_len() - row.subkey().len() as u64).sum())?;
    Ok(picked)
}

fn first_position(txn: &Txn<'_>, members: &Members) -> Result<u64, Failure> {
    let mut first = 0;
    members.scan(txn, &[], |row| {
        first = position_of(&row);
        Ok(ControlFlow::Break(()))
    })?;
    Ok(first)
}

/// Returns the row with a random rank in a random window of `width` positions, which ends after `lowest`, if
/// it has one, and its successors up to a `run` of rows. Rows have the same chance while no window holds more
/// than [`ROWS_PER_DRAW`], whereas the first row after a random position would more often follow a large gap.
fn draw(
    txn: &Txn<'_>,
    members: &Members,
    (lowest, width): (u64, u64),
    run: usize,
    included: impl Fn(&Row) -> Result<bool, Failure>,
) -> Result<Vec<Row>, Failure> {
    let end = lowest + txn.random() % (MAX_POSITION - lowest + width) + 1;
    let mut skipped = txn.random() % ROWS_PER_DRAW;
    let mut found = Vec::new();
    // A run that reaches the last row continues with the first.
    for start in [end.saturating_sub(width), lowest] {
        members.scan(txn, &start.to_be_bytes()[8 - POSITION_LEN..], |row| {
            if found.is_empty() && position_of(&row) >= end {
                return Ok(ControlFlow::Break(()));
            }
            if included(&row)? {
                match skipped {
                    0 => found.push(row),
                    _ => skipped -= 1,
                }
            }
            Ok(if found.len() < run { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        if found.is_empty() || found.len() == run {
            break;
        }
    }
    Ok(found)
}

/// Picks up to `count` distinct candidates at random. A negative count picks exactly that many, with repeats.
pub(crate) fn pick<T: Clone>(txn: &Txn<'_>, mut candidates: Vec<T>, count: i64) -> Result<Vec<T>, Failure> {
    let len = candidates.len();
    let wanted = count.unsigned_abs();
    let below = |bound: usize| (txn.random() % bound as u64) as usize;
    if count < 0 && len > 0 {
        txn.charge_reply(wanted.saturating_mul(size_of::<T>() as u64))?;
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
