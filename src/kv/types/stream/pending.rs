//! Delivering, acknowledging, listing and claiming the entries of a consumer group.

use super::entries::{self, ENTRIES};
use super::group::{Delivery, Group, Pending, no_key_or_group};
use super::id::StreamId;
use super::{Deferred, Stream, StreamRead, integer};
use crate::codec::Blob;
use crate::kv::model::{CommandError, Failure, Key, Reply};
use crate::kv::txn::Txn;
use crate::kv::txn::collection::{Order, Row};
use serde::{Deserialize, Serialize};
use std::ops::{ControlFlow, RangeInclusive};

/// The number of pending entries that `XAUTOCLAIM` examines for each one that it may claim.
const ATTEMPTS_PER_CLAIM: u64 = 10;
/// Maximum number of pending entries that one `XAUTOCLAIM` examines. The client continues from its cursor.
const MAX_ATTEMPTS: u64 = 20_000;

/// The arguments of the extended form of `XPENDING`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PendingQuery {
    /// The IDs to list.
    pub ids: RangeInclusive<StreamId>,
    /// The maximum number of entries.
    pub count: u64,
    /// Skips entries that were delivered more recently than this.
    pub min_idle_ms: u64,
    /// Lists only the entries of this consumer.
    pub consumer: Option<Blob>,
}

/// The arguments of `XCLAIM`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Claim {
    /// The new owner.
    pub consumer: Blob,
    /// Skips entries that were delivered more recently than this.
    pub min_idle_ms: u64,
    /// The entries to claim.
    pub ids: Vec<StreamId>,
    /// The delivery time to record instead of the current time.
    pub time: Option<DeliveryTime>,
    /// The delivery count to record.
    pub delivery_count: Option<u64>,
    /// Whether to claim entries that are not pending.
    pub force: bool,
    /// Whether to reply with IDs only, which does not count as a delivery.
    pub ids_only: bool,
    /// Advances the group's position to this ID.
    pub last_delivered: StreamId,
}

/// A delivery time. A time in the future or before 1970 is replaced by the current time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeliveryTime {
    /// A number of milliseconds before the current time.
    Ago(i64),
    /// A Unix time in milliseconds.
    At(i64),
}

/// The arguments of `XAUTOCLAIM`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AutoClaim {
    /// The new owner.
    pub consumer: Blob,
    /// Skips entries that were delivered more recently than this.
    pub min_idle_ms: u64,
    /// The first ID to examine.
    pub start: StreamId,
    /// The maximum number of entries to claim.
    pub count: u64,
    /// Whether to reply with IDs only, which does not count as a delivery.
    pub ids_only: bool,
}

fn open<'k>(txn: &mut Txn<'_>, key: &'k Key, name: &[u8]) -> Result<(Stream<'k>, Group), Failure> {
    let stream = Stream::open_or_new(txn, key)?;
    let group = Group::open(txn, &stream, name)?.ok_or_else(|| no_key_or_group(key, name, ""))?;
    Ok((stream, group))
}

fn save(txn: &mut Txn<'_>, mut stream: Stream<'_>, group: Group) -> Result<(), Failure> {
    group.save(txn, &mut stream)?;
    stream.save(txn)
}

/// Delivers the entries after the group's position. Changes nothing if there are none.
pub(super) fn deliver(
    txn: &mut Txn<'_>,
    stream: &mut Stream<'_>,
    group: &mut Group,
    consumer: &Blob,
    read: &StreamRead,
) -> Result<Vec<Reply>, Failure> {
    let Some(start) = group.state.last_delivered.next() else { return Ok(Vec::new()) };
    let rows = ENTRIES.range(
        txn,
        stream,
        stream.state.entries,
        start..=StreamId::MAX,
        Order::Ascending,
        read.count,
    )?;
    if !rows.is_empty() {
        group.touch(txn, stream, consumer)?;
    }
    let delivery = Delivery { consumer: consumer.clone(), time: txn.wall_clock(), count: 1 };
    let mut replies = Vec::new();
    for (id, row) in rows {
        group.state.last_delivered = id;
        group.state.entries_read = match group.state.entries_read {
            Some(count) if !stream.state.has_gap_from(id) => Some(count.saturating_add(1)),
            _ => stream.state.added_up_to(id),
        };
        if !read.auto_acknowledge {
            let previous = group.pending(txn, stream, id)?;
            group.assign(txn, stream, id, previous.as_ref(), &delivery)?;
        }
        replies.push(entries::reply(txn, id, &row)?);
    }
    Ok(replies)
}

/// Redelivers a consumer's pending entries, beginning at `start`.
pub(super) fn redeliver(
    txn: &mut Txn<'_>,
    stream: &mut Stream<'_>,
    group: &mut Group,
    consumer: &Blob,
    start: StreamId,
    read: &StreamRead,
) -> Result<Vec<Reply>, Failure> {
    let (owner, mut replies) = (group.touch(txn, stream, consumer)?, Vec::new());
    for pending in group.pending_range(txn, stream, Some(&owner), start..=StreamId::MAX, read.count)? {
        let Some(row) = entries::get(txn, stream, pending.id)? else {
            replies.push(Reply::Array(vec![pending.id.reply(txn)?, Reply::NilArray]));
            continue;
        };
        let count = pending.delivery.count.saturating_add(1);
        let delivery = Delivery { consumer: consumer.clone(), time: txn.wall_clock(), count };
        group.assign(txn, stream, pending.id, Some(&pending), &delivery)?;
        replies.push(entries::reply(txn, pending.id, &row)?);
    }
    Ok(replies)
}

pub(super) fn acknowledge(
    txn: &mut Txn<'_>,
    key: &Key,
    name: &[u8],
    ids: &Deferred<Vec<StreamId>>,
) -> Result<Reply, Failure> {
    let mut stream = Stream::open_or_new(txn, key)?;
    let Some(mut group) = Group::open(txn, &stream, name)? else { return Ok(integer(0)) };
    let mut count = 0;
    for &id in ids.as_ref().map_err(CommandError::clone)? {
        if let Some(pending) = group.pending(txn, &stream, id)? {
            group.release(txn, &mut stream, &pending)?;
            count += 1;
        }
    }
    if count > 0 {
        save(txn, stream, group)?;
    }
    Ok(integer(count))
}

pub(super) fn summarize(txn: &mut Txn<'_>, key: &Key, name: &[u8]) -> Result<Reply, Failure> {
    let (stream, group) = open(txn, key, name)?;
    let extent = group.state.pending;
    let Some((last, _)) = group.table().edge(txn, &stream, extent, Order::Descending)? else {
        return Ok(Reply::Array(vec![integer(0), Reply::Nil, Reply::Nil, Reply::NilArray]));
    };
    let mut owners = Vec::new();
    for (name, consumer) in group.consumers(txn, &stream)? {
        if consumer.pending.len > 0 {
            owners.push(Reply::Array(vec![
                txn.bulk(name)?,
                txn.bulk(consumer.pending.len.to_string().into())?,
            ]));
        }
    }
    Ok(Reply::Array(vec![
        integer(extent.len),
        extent.first.reply(txn)?,
        last.reply(txn)?,
        Reply::Array(owners),
    ]))
}

pub(super) fn list(
    txn: &mut Txn<'_>,
    key: &Key,
    name: &[u8],
    query: &PendingQuery,
) -> Result<Reply, Failure> {
    let (stream, group) = open(txn, key, name)?;
    let consumer = match &query.consumer {
        Some(name) => group.stored_consumer(txn, &stream, name)?.map(|(consumer, _)| consumer),
        None => None,
    };
    let (txn, mut replies) = (&*txn, Vec::new());
    if query.count == 0 || consumer.is_some() != query.consumer.is_some() {
        return Ok(Reply::Array(replies));
    }
    let (table, extent) = group.index(consumer.as_ref());
    table.scan(txn, &stream, extent, query.ids.clone(), Order::Ascending, |id, row| {
        let delivery = group.resolve(txn, &stream, consumer.as_ref(), id, row)?.delivery;
        let idle = delivery.idle(txn.wall_clock());
        if idle >= query.min_idle_ms {
            let owner = txn.bulk(delivery.consumer)?;
            replies.push(Reply::Array(vec![id.reply(txn)?, owner, integer(idle), integer(delivery.count)]));
        }
        Ok(if (replies.len() as u64) < query.count {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(Reply::Array(replies))
}

pub(super) fn claim(
    txn: &mut Txn<'_>,
    key: &Key,
    name: &[u8],
    claim: &Deferred<Box<Claim>>,
) -> Result<Reply, Failure> {
    let (mut stream, mut group) = open(txn, key, name)?;
    let claim = claim.as_ref().map_err(CommandError::clone)?;
    let (now, mut replies) = (txn.wall_clock(), Vec::new());
    let time = claim.time.and_then(|time| match time {
        DeliveryTime::Ago(idle) => now.checked_sub(u64::try_from(idle).ok()?),
        DeliveryTime::At(time) => u64::try_from(time).ok(),
    });
    let time = time.map_or(now, |time| time.min(now));
    for &id in &claim.ids {
        let pending = group.pending(txn, &stream, id)?;
        let Some(row) = entries::get(txn, &stream, id)? else {
            pending.map_or(Ok(()), |pending| group.release(txn, &mut stream, &pending))?;
            continue;
        };
        let count = match &pending {
            Some(pending) if pending.delivery.idle(now) >= claim.min_idle_ms => pending.delivery.count,
            None if claim.force => 1,
            _ => continue,
        };
        let count = claim.delivery_count.unwrap_or(count.saturating_add((!claim.ids_only).into()));
        group.touch(txn, &mut stream, &claim.consumer)?;
        let delivery = Delivery { consumer: claim.consumer.clone(), time, count };
        group.assign(txn, &mut stream, id, pending.as_ref(), &delivery)?;
        replies.push(claimed_reply(txn, id, &row, claim.ids_only)?);
    }
    if group.has_changed_consumers() || claim.last_delivered > group.state.last_delivered {
        group.state.last_delivered = group.state.last_delivered.max(claim.last_delivered);
        save(txn, stream, group)?;
    }
    Ok(Reply::Array(replies))
}

pub(super) fn auto_claim(
    txn: &mut Txn<'_>,
    key: &Key,
    name: &[u8],
    claim: &AutoClaim,
) -> Result<Reply, Failure> {
    let (mut stream, mut group) = open(txn, key, name)?;
    let (now, attempts) =
        (txn.wall_clock(), claim.count.saturating_mul(ATTEMPTS_PER_CLAIM).min(MAX_ATTEMPTS));
    let (mut selected, mut examined, mut cursor) = (Vec::new(), 0, StreamId::MIN);
    group.table().scan(
        txn,
        &stream,
        group.state.pending,
        claim.start..=StreamId::MAX,
        Order::Ascending,
        |id, row| {
            if examined == attempts || selected.len() as u64 == claim.count {
                cursor = id;
                return Ok(ControlFlow::Break(()));
            }
            examined += 1;
            let (pending, entry) = (Pending::decode(txn, id, row)?, entries::get(txn, &stream, id)?);
            if entry.is_none() || pending.delivery.idle(now) >= claim.min_idle_ms {
                selected.push((pending, entry));
            }
            Ok(ControlFlow::Continue(()))
        },
    )?;
    let (mut claimed, mut deleted) = (Vec::new(), Vec::new());
    for (pending, entry) in selected {
        let Some(row) = entry else {
            group.release(txn, &mut stream, &pending)?;
            deleted.push(pending.id.reply(txn)?);
            continue;
        };
        group.touch(txn, &mut stream, &claim.consumer)?;
        let count = pending.delivery.count.saturating_add((!claim.ids_only).into());
        let delivery = Delivery { consumer: claim.consumer.clone(), time: now, count };
        group.assign(txn, &mut stream, pending.id, Some(&pending), &delivery)?;
        claimed.push(claimed_reply(txn, pending.id, &row, claim.ids_only)?);
    }
    if group.has_changed_consumers() {
        save(txn, stream, group)?;
    }
    Ok(Reply::Array(vec![cursor.reply(txn)?, Reply::Array(claimed), Reply::Array(deleted)]))
}

fn claimed_reply(txn: &Txn<'_>, id: StreamId, row: &Row, ids_only: bool) -> Result<Reply, Failure> {
    if ids_only { id.reply(txn) } else { entries::reply(txn, id, row) }
}
