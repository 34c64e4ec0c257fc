//! Adding, reading and removing entries.

use super::id::{Extent, IdRows, StreamId};
use super::{Deferred, Header, MAX_REMOVALS, NO_SUCH_KEY, Stream, check_removals, decode, encode, integer};
use crate::codec::Blob;
use crate::kv::model::{CommandError, Failure, Key, Reply};
use crate::kv::txn::Txn;
use crate::kv::txn::collection::{Order, Row};
use crate::store::keys::Space;
use serde::{Deserialize, Serialize};
use std::ops::{ControlFlow, RangeInclusive};

pub(super) const ENTRIES: IdRows = IdRows { space: Space::Values, prefix: Vec::new() };

/// Maximum number of entries that approximate trimming removes. This is also the default in Redis.
const MAX_APPROXIMATE_REMOVALS: u64 = 10_000;
/// `MAXLEN ~` removes entries in batches the size of a Redis stream node, so that most additions need no scan.
const BATCH_ENTRIES: u64 = 100;
const BATCH_BYTES: u64 = 4096;

/// The ID argument of `XADD`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewId {
    /// `*`
    Automatic,
    /// `<ms>-*`
    NextIn(u64),
    /// `<ms>-<sequence>`
    Exact(StreamId),
}

/// Which of the oldest entries to remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    /// The entries to keep.
    pub threshold: Threshold,
    /// For approximate trimming, the maximum number of entries to remove. `None` trims exactly.
    pub limit: Option<u64>,
}

/// The entries that trimming keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Threshold {
    /// This many of the newest entries.
    MaxLength(u64),
    /// The entries with at least this ID.
    MinId(StreamId),
}

pub(super) fn get(txn: &Txn<'_>, stream: &Stream<'_>, id: StreamId) -> Result<Option<Row>, Failure> {
    ENTRIES.get(txn, stream, stream.state.entries, id)
}

pub(super) fn reply(txn: &Txn<'_>, id: StreamId, row: &Row) -> Result<Reply, Failure> {
    let fields: Vec<Blob> = decode(&row.value(txn)?)?;
    let fields = fields.into_iter().map(|field| txn.bulk(field)).collect::<Result<_, _>>()?;
    Ok(Reply::Array(vec![id.reply(txn)?, Reply::Array(fields)]))
}

pub(super) fn range(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    ids: RangeInclusive<StreamId>,
    order: Order,
    count: u64,
) -> Result<Vec<Reply>, Failure> {
    if stream.state.has_gap_from(*ids.start()) {
        stream.expect_tombstones(txn)?;
    }
    let rows = ENTRIES.range(txn, stream, stream.state.entries, ids, order, count)?;
    rows.into_iter().map(|(id, row)| reply(txn, id, &row)).collect()
}

pub(super) fn add(
    txn: &mut Txn<'_>,
    key: &Key,
    id: NewId,
    fields: &[Blob],
    create: bool,
    trim: Option<Trim>,
) -> Result<Reply, Failure> {
    let mut stream = Stream::open_or_new(txn, key)?;
    if !create && !stream.exists() {
        return Ok(Reply::Nil);
    }
    let id = choose_id(id, stream.state.last_id, txn.wall_clock())?;
    let mut extent = stream.state.entries;
    ENTRIES.insert(txn, &mut stream, &mut extent, id, encode(&fields)?)?;
    stream.state.last_id = id;
    stream.state.entries_added = stream.state.entries_added.saturating_add(1);
    if let Some(trim) = trim {
        remove_oldest(txn, &mut stream, &mut extent, trim)?;
    }
    save(txn, stream, extent)?;
    id.reply(txn)
}

fn choose_id(requested: NewId, last: StreamId, now: u64) -> Result<StreamId, CommandError> {
    const EXHAUSTED: CommandError =
        CommandError::new("ERR The stream has exhausted the last possible ID, unable to add more items");
    const TOO_SMALL: CommandError =
        CommandError::new("ERR The ID specified in XADD is equal or smaller than the target stream top item");
    let next = last.next().ok_or(EXHAUSTED)?;
    let id = match requested {
        NewId::Automatic => next.max(StreamId { ms: now, sequence: 0 }),
        NewId::NextIn(ms) if ms == next.ms => next,
        NewId::NextIn(ms) => StreamId { ms, sequence: 0 },
        NewId::Exact(id) => id,
    };
    if id > last { Ok(id) } else { Err(TOO_SMALL) }
}

fn save(txn: &mut Txn<'_>, mut stream: Stream<'_>, mut extent: Extent) -> Result<(), Failure> {
    ENTRIES.settle(txn, &stream, &mut extent)?;
    (stream.len, stream.state.entries) = (extent.len, extent);
    stream.save(txn)
}

pub(super) fn trim(txn: &mut Txn<'_>, key: &Key, trim: Trim) -> Result<Reply, Failure> {
    let Some(mut stream) = Stream::open(txn, key)? else { return Ok(integer(0)) };
    let mut extent = stream.state.entries;
    let clears = trim == Trim { threshold: Threshold::MaxLength(0), limit: None };
    if clears && extent.len > BATCH_ENTRIES && stream.state.groups == 0 {
        // No rows are kept, so replace the stream and let the old rows be deleted in the background.
        let mut empty = Stream::replace(txn, key)?;
        (empty.state, empty.expires) = (stream.state.clone(), stream.expires);
        return save(txn, empty, Extent::default()).map(|()| integer(extent.len));
    }
    let removed = remove_oldest(txn, &mut stream, &mut extent, trim)?;
    if removed > 0 {
        save(txn, stream, extent)?;
    }
    Ok(integer(removed))
}

fn remove_oldest(
    txn: &mut Txn<'_>,
    stream: &mut Stream<'_>,
    extent: &mut Extent,
    trim: Trim,
) -> Result<u64, Failure> {
    const HINT: &str = "trim in several steps, or with ~";
    let limit = trim.limit.map(|limit| limit.clamp(1, MAX_APPROXIMATE_REMOVALS));
    let (count, min_id) = match (trim.threshold, limit) {
        (Threshold::MinId(id), _) => (limit.unwrap_or(MAX_REMOVALS + 1), Some(id)),
        (Threshold::MaxLength(0), Some(limit)) => (extent.len.min(limit), None),
        (Threshold::MaxLength(length), Some(limit)) => {
            let entry_size = (stream.size() / extent.len.max(1)).max(1);
            let batch = (BATCH_BYTES / entry_size).clamp(1, BATCH_ENTRIES.min(limit));
            let excess = extent.len.saturating_sub(length).min(limit);
            let removed_before = stream.state.entries_added.saturating_sub(extent.len);
            (excess.saturating_sub((removed_before % batch + excess) % batch), None)
        }
        (Threshold::MaxLength(length), None) => {
            let count = extent.len.saturating_sub(length);
            check_removals(count, HINT)?;
            (count, None)
        }
    };
    if count == 0 || min_id.is_some_and(|id| id <= extent.first) {
        return Ok(0);
    }
    let (mut removed, mut first_kept) = (Vec::new(), None);
    ENTRIES.scan(txn, stream, *extent, StreamId::ALL, Order::Ascending, |id, row| {
        if removed.len() as u64 == count || min_id.is_some_and(|min_id| id >= min_id) {
            first_kept = Some(id);
            return Ok(ControlFlow::Break(()));
        }
        removed.push((id, row.size()));
        Ok(ControlFlow::Continue(()))
    })?;
    check_removals(removed.len() as u64, HINT)?;
    for (id, size) in &removed {
        ENTRIES.remove(txn, stream, extent, *id, *size)?;
    }
    if let Some(id) = first_kept {
        extent.set_first(id);
    }
    Ok(removed.len() as u64)
}

pub(super) fn delete(txn: &mut Txn<'_>, key: &Key, ids: &Deferred<Vec<StreamId>>) -> Result<Reply, Failure> {
    let Some(mut stream) = Stream::open(txn, key)? else { return Ok(integer(0)) };
    let mut extent = stream.state.entries;
    for &id in ids.as_ref().map_err(CommandError::clone)? {
        if let Some(row) = ENTRIES.get(txn, &stream, extent, id)? {
            ENTRIES.remove(txn, &mut stream, &mut extent, id, row.size())?;
            stream.state.max_deleted = stream.state.max_deleted.max(id);
        }
    }
    let removed = stream.state.entries.len - extent.len;
    if removed > 0 {
        save(txn, stream, extent)?;
    }
    Ok(integer(removed))
}

pub(super) fn set_id(
    txn: &mut Txn<'_>,
    key: &Key,
    last_id: StreamId,
    entries_added: Option<u64>,
    max_deleted: StreamId,
) -> Result<Reply, Failure> {
    const ID_TOO_SMALL: CommandError =
        CommandError::new("ERR The ID specified in XSETID is smaller than the target stream top item");
    const COUNT_TOO_SMALL: CommandError = CommandError::new(
        "ERR The entries_added specified in XSETID is smaller than the target stream length",
    );
    let mut stream = Stream::open(txn, key)?.ok_or(NO_SUCH_KEY)?;
    if ENTRIES
        .edge(txn, &stream, stream.state.entries, Order::Descending)?
        .is_some_and(|(id, _)| last_id < id)
    {
        return Err(ID_TOO_SMALL.into());
    }
    if entries_added.is_some_and(|added| added < stream.len) {
        return Err(COUNT_TOO_SMALL.into());
    }
    stream.state.last_id = last_id;
    stream.state.entries_added = entries_added.unwrap_or(stream.state.entries_added);
    if max_deleted != StreamId::MIN {
        stream.state.max_deleted = max_deleted;
    }
    stream.save(txn).map(|()| Reply::Ok)
}

impl Header {
    /// Returns `true` if `XDEL` may have left a gap at or after `id`.
    pub(super) fn has_gap_from(&self, id: StreamId) -> bool {
        self.entries.len > 0 && self.max_deleted >= self.entries.first.max(id)
    }

    /// Returns the total number of entries ever added with an ID up to and including `id`, or `None` if this cannot
    /// be derived from the header.
    pub(super) fn added_up_to(&self, id: StreamId) -> Option<u64> {
        let Extent { len, first, .. } = self.entries;
        if self.entries_added == 0 || id == self.last_id || (len == 0 && id < self.last_id) {
            return Some(self.entries_added);
        }
        let is_known = id < self.last_id && id <= first && self.max_deleted < first;
        is_known.then(|| self.entries_added.saturating_sub(len) + u64::from(id == first))
    }
}
