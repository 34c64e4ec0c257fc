//! Delivering, acknowledging, listing and claiming the entries of a consumer group.

use super::group::{Group, no_key_or_group};
use super::id::{StreamId, parse_id, parse_interval_end, parse_interval_start};
use super::{Deferred, Stream, StreamRead, integer};
use super::{StreamCommand, entries, fail, parse_clamped};
use crate::encoding::codec::Blob;
use crate::kv::model::number::parse_integer;
use crate::kv::model::{CommandError, Failure, Key, Order, Reply};
use crate::kv::txn::Txn;
use crate::kv::types::args::{Args, SYNTAX, excerpt};
use crate::kv::types::spec::ParseResult;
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

fn open<'k>(txn: &mut Txn<'_>, key: &'k Key, name: &Blob) -> Result<(Stream<'k>, Group), Failure> {
    let stream = Stream::open_or_new(txn, key)?;
    let group = Group::open(txn, &stream, name)?.ok_or_else(|| no_key_or_group(key, name, ""))?;
    Ok((stream, group))
}

pub(super) fn save_if_changed(txn: &mut Txn<'_>, mut stream: Stream<'_>) -> Result<(), Failure> {
    // Consumers must be able to work off the backlog that has filled the disk.
    stream.tree.excuse_small_elements();
    match (stream.tree.is_changed(), stream.state.has_new_consumer) {
        (false, _) => Ok(()),
        (true, false) => stream.save(txn),
        (true, true) => stream.save_as(txn, "xgroup-createconsumer"),
    }
}

fn stop_if(condition: bool) -> Result<ControlFlow<()>, Failure> {
    Ok(if condition { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
}

/// Delivers the entries after the group's position, until `is_full` returns `true`.
pub(super) fn deliver(
    txn: &Txn<'_>,
    stream: &mut Stream<'_>,
    group: &mut Group,
    consumer: &Blob,
    read: &StreamRead,
    is_full: &dyn Fn() -> bool,
) -> Result<Vec<Reply>, Failure> {
    let mut ids = Vec::new();
    let mut replies = Vec::new();
    let start = group.state.last_delivered.next();
    stream.tree.scan(
        txn,
        start.map_or(Ok(0..0), |start| entries::ranks(txn, stream, start..=StreamId::MAX))?,
        Order::Ascending,
        |element| {
            let id = entries::id_of(element)?;
            // Each delivery repeats the consumer's name.
            txn.charge_reply(consumer.len() as u64)?;
            replies.push(entries::reply(txn, id, &element.value()?)?);
            ids.push(id);
            stop_if(ids.len() as u64 >= read.count || is_full())
        },
    )?;
    if ids.is_empty() {
        return if read.waiting {
            Ok(replies)
        } else {
            group.note_attempt(txn, stream, consumer).map(|()| replies)
        };
    }
    let delivery = group.touch(txn, stream, consumer, !read.auto_acknowledge)?.delivery(txn.wall_clock(), 1);
    for id in ids {
        let previous_id = std::mem::replace(&mut group.state.last_delivered, id);
        let follows = previous_id >= stream.state.first_id && !stream.state.has_gap_from(previous_id);
        group.state.entries_read = match group.state.entries_read {
            Some(count) if follows => Some(count.saturating_add(1)),
            _ => stream.state.added_up_to(id),
        };
        if !read.auto_acknowledge {
            let previous = group.pending(txn, stream, id)?;
            group.assign(txn, stream, id, previous.as_ref(), &delivery)?;
        }
    }
    group.save(txn, stream).map(|()| replies)
}

/// Redelivers a consumer's pending entries from `start` on, until `is_full` returns `true`.
pub(super) fn redeliver(
    txn: &Txn<'_>,
    stream: &mut Stream<'_>,
    group: &Group,
    consumer: &Blob,
    start: StreamId,
    read: &StreamRead,
    is_full: &dyn Fn() -> bool,
) -> Result<Vec<Reply>, Failure> {
    let owner = group.touch(txn, stream, consumer, false)?;
    let mut redelivered = Vec::new();
    let mut replies = Vec::new();
    group.scan_pending(txn, stream, Some(&owner), start..=StreamId::MAX, |pending| {
        txn.charge_reply(consumer.len() as u64)?;
        match entries::get(txn, stream, pending.id)? {
            None => replies.push(Reply::Array(vec![pending.id.reply(txn)?, Reply::NilArray])),
            Some(fields) => {
                replies.push(entries::reply(txn, pending.id, &fields)?);
                redelivered.push(pending);
            }
        }
        stop_if(replies.len() as u64 >= read.count || is_full())
    })?;
    for pending in redelivered {
        let delivery = owner.delivery(txn.wall_clock(), pending.delivery.count.saturating_add(1));
        group.assign(txn, stream, pending.id, Some(&pending), &delivery)?;
    }
    Ok(replies)
}

pub(super) fn acknowledge(
    txn: &mut Txn<'_>,
    key: &Key,
    name: &Blob,
    ids: &Deferred<Vec<StreamId>>,
) -> Result<Reply, Failure> {
    let mut stream = Stream::open_or_new(txn, key)?;
    let Some(group) = Group::open(txn, &stream, name)? else { return Ok(integer(0)) };
    let mut count = 0;
    for &id in ids.as_ref().map_err(CommandError::clone)? {
        if group.acknowledge(txn, &mut stream, id)? {
            count += 1;
        }
    }
    save_if_changed(txn, stream).map(|()| integer(count))
}

pub(super) fn summarize(txn: &mut Txn<'_>, key: &Key, name: &Blob) -> Result<Reply, Failure> {
    let (stream, group) = open(txn, key, name)?;
    let txn = &*txn;
    let ranks = group.pending_ranks(txn, &stream, None, StreamId::ALL)?;
    if ranks.is_empty() {
        return Ok(Reply::Array(vec![integer(0), Reply::Nil, Reply::Nil, Reply::NilArray]));
    }
    let id = |rank| {
        stream.tree.at(txn, rank, |element| group.decode_pending(txn, &stream, None, element))?.id.reply(txn)
    };
    let owners = group.map_consumers(txn, &stream, |consumer| {
        Ok(match group.pending_count(txn, &stream, Some(&consumer))? {
            0 => None,
            count => Some(Reply::Array(vec![txn.bulk(consumer.name)?, txn.bulk(count.to_string().into())?])),
        })
    })?;
    let owners = Reply::Array(owners.into_iter().flatten().collect());
    Ok(Reply::Array(vec![integer(ranks.end - ranks.start), id(ranks.start)?, id(ranks.end - 1)?, owners]))
}

pub(super) fn list(
    txn: &mut Txn<'_>,
    key: &Key,
    name: &Blob,
    query: &PendingQuery,
) -> Result<Reply, Failure> {
    let (stream, group) = open(txn, key, name)?;
    let consumer = query.consumer.as_ref().map_or(Ok(None), |name| group.consumer(txn, &stream, name))?;
    let mut replies = Vec::new();
    if query.count == 0 || consumer.is_some() != query.consumer.is_some() {
        return Ok(Reply::Array(replies));
    }
    group.scan_pending(txn, &stream, consumer.as_ref(), query.ids.clone(), |pending| {
        let idle = pending.delivery.idle(txn.wall_clock());
        if idle >= query.min_idle_ms {
            txn.charge_reply(3 * size_of::<Reply>() as u64)?;
            let id = pending.id.reply(txn)?;
            let owner = txn.bulk(pending.delivery.consumer)?;
            replies.push(Reply::Array(vec![id, owner, integer(idle), integer(pending.delivery.count)]));
        }
        stop_if(replies.len() as u64 >= query.count)
    })?;
    Ok(Reply::Array(replies))
}

pub(super) fn claim(
    txn: &mut Txn<'_>,
    key: &Key,
    name: &Blob,
    claim: &Deferred<Box<Claim>>,
) -> Result<Reply, Failure> {
    let (mut stream, mut group) = open(txn, key, name)?;
    let claim = claim.as_ref().map_err(CommandError::clone)?;
    let now = txn.wall_clock();
    let mut owner = None;
    let mut replies = Vec::new();
    let time = claim.time.and_then(|time| match time {
        DeliveryTime::Ago(idle) => now.checked_sub(u64::try_from(idle).ok()?),
        DeliveryTime::At(time) => u64::try_from(time).ok(),
    });
    let time = time.map_or(now, |time| time.min(now));
    for &id in &claim.ids {
        let pending = group.pending(txn, &stream, id)?;
        let Some(fields) = entries::get(txn, &stream, id)? else {
            pending.map_or(Ok(()), |pending| group.release(txn, &mut stream, &pending))?;
            continue;
        };
        let count = match &pending {
            Some(pending) if pending.delivery.idle(now) >= claim.min_idle_ms => pending.delivery.count,
            None if claim.force => 1,
            _ => continue,
        };
        let count = claim.delivery_count.unwrap_or(count.saturating_add((!claim.ids_only).into()));
        let consumer =
            owner.take().map_or_else(|| group.touch(txn, &mut stream, &claim.consumer, true), Ok)?;
        group.assign(
            txn,
            &mut stream,
            id,
            pending.as_ref(),
            &owner.insert(consumer).delivery(time, count),
        )?;
        replies.push(claimed_reply(txn, id, &fields, claim.ids_only)?);
    }
    if owner.is_none() {
        group.note_attempt(txn, &mut stream, &claim.consumer)?;
    }
    if claim.last_delivered > group.state.last_delivered {
        group.state.last_delivered = claim.last_delivered;
        group.save(txn, &mut stream)?;
    }
    save_if_changed(txn, stream).map(|()| Reply::Array(replies))
}

pub(super) fn auto_claim(
    txn: &mut Txn<'_>,
    key: &Key,
    name: &Blob,
    claim: &AutoClaim,
) -> Result<Reply, Failure> {
    let (mut stream, group) = open(txn, key, name)?;
    let now = txn.wall_clock();
    let attempts = claim.count.saturating_mul(ATTEMPTS_PER_CLAIM).min(MAX_ATTEMPTS);
    let mut selected = Vec::new();
    let mut examined = 0;
    let mut cursor = StreamId::MIN;
    let mut claimed = Vec::new();
    let mut deleted = Vec::new();
    let max_reply_bytes = txn.budget.reply_bytes() + txn.config().long.written_bytes / 4;
    group.scan_pending(txn, &stream, None, claim.start..=StreamId::MAX, |pending| {
        if examined == attempts
            || selected.len() as u64 == claim.count
            || txn.budget.reply_bytes() > max_reply_bytes
        {
            cursor = pending.id;
            return stop_if(true);
        }
        examined += 1;
        match entries::get(txn, &stream, pending.id)? {
            Some(_) if pending.delivery.idle(now) < claim.min_idle_ms => {}
            Some(fields) => {
                claimed.push(claimed_reply(txn, pending.id, &fields, claim.ids_only)?);
                selected.push((pending, true));
            }
            None => {
                deleted.push(pending.id.reply(txn)?);
                selected.push((pending, false));
            }
        }
        stop_if(false)
    })?;
    let owner =
        (!claimed.is_empty()).then(|| group.touch(txn, &mut stream, &claim.consumer, true)).transpose()?;
    if owner.is_none() {
        group.note_attempt(txn, &mut stream, &claim.consumer)?;
    }
    for (pending, exists) in selected {
        let count = pending.delivery.count.saturating_add((!claim.ids_only).into());
        if exists && let Some(owner) = &owner {
            group.assign(txn, &mut stream, pending.id, Some(&pending), &owner.delivery(now, count))?;
        } else {
            group.release(txn, &mut stream, &pending)?;
        }
    }
    save_if_changed(txn, stream)?;
    Ok(Reply::Array(vec![cursor.reply(txn)?, Reply::Array(claimed), Reply::Array(deleted)]))
}

fn claimed_reply(txn: &Txn<'_>, id: StreamId, fields: &Blob, ids_only: bool) -> Result<Reply, Failure> {
    if ids_only { id.reply(txn) } else { entries::reply(txn, id, fields) }
}

/// `XPENDING key group [[IDLE min-idle-time] start end count [consumer]]`
pub(super) fn parse_pending(args: &Args<'_>) -> ParseResult {
    let query = match args.len() {
        3 => None,
        6..=9 => {
            let (min_idle_ms, index) =
                if args.option(3) == "IDLE" { (parse_clamped(args, 4)?, 5) } else { (0, 3) };
            if args.len() < index + 3 {
                return Err(SYNTAX);
            }
            Some(Box::new(PendingQuery {
                count: parse_clamped(args, index + 2)?,
                ids: parse_interval_start(args.get(index))?..=parse_interval_end(args.get(index + 1))?,
                min_idle_ms,
                consumer: (index + 3 < args.len()).then(|| args.blob(index + 3)),
            }))
        }
        _ => return Err(SYNTAX),
    };
    Ok(StreamCommand::Pending(args.key(1)?, args.blob(2), query).into())
}

/// `XCLAIM key group consumer min-idle-time id [id ...] [IDLE ms] [TIME time] [RETRYCOUNT count] [FORCE] [JUSTID]
/// [LASTID id]`
pub(super) fn parse_claim(args: &Args<'_>) -> Result<Box<Claim>, CommandError> {
    let mut claim = Box::new(Claim {
        consumer: args.blob(3),
        min_idle_ms: parse_clamped(args, 4).or(fail("ERR Invalid min-idle-time argument for XCLAIM"))?,
        ids: args.rest(5).iter().map_while(|text| parse_id(text).ok()).collect(),
        ..Claim::default()
    });
    let mut indexes = 5 + claim.ids.len()..args.len();
    while let Some(index) = indexes.next() {
        let option = args.option(index);
        let operand = if matches!(&option[..], "FORCE" | "JUSTID") { None } else { indexes.next() };
        let integer = |index| {
            let invalid = || CommandError::from(format!("ERR Invalid {option} option argument for XCLAIM"));
            parse_integer(args.get(index)).ok_or_else(invalid)
        };
        match (&option[..], operand) {
            ("FORCE", _) => claim.force = true,
            ("JUSTID", _) => claim.ids_only = true,
            ("IDLE", Some(operand)) => claim.time = Some(DeliveryTime::Ago(integer(operand)?)),
            ("TIME", Some(operand)) => claim.time = Some(DeliveryTime::At(integer(operand)?)),
            ("RETRYCOUNT", Some(operand)) => claim.delivery_count = u64::try_from(integer(operand)?).ok(),
            ("LASTID", Some(operand)) => claim.last_delivered = parse_id(args.get(operand))?,
            _ => return Err(format!("ERR Unrecognized XCLAIM option '{}'", excerpt(args.get(index))).into()),
        }
    }
    Ok(claim)
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`
pub(super) fn parse_auto_claim(args: &Args<'_>) -> ParseResult {
    const MAX_COUNT: i64 = i64::MAX / 16;
    let mut claim = Box::new(AutoClaim {
        consumer: args.blob(3),
        min_idle_ms: parse_clamped(args, 4).or(fail("ERR Invalid min-idle-time argument for XAUTOCLAIM"))?,
        start: parse_interval_start(args.get(5))?,
        count: 100,
        ids_only: false,
    });
    let mut index = 6;
    while index < args.len() {
        match &args.option(index)[..] {
            "COUNT" if index + 1 < args.len() => {
                index += 1;
                let Ok(count @ 1..=MAX_COUNT) = args.integer(index) else {
                    return fail("ERR COUNT must be > 0");
                };
                claim.count = count as u64;
            }
            "JUSTID" => claim.ids_only = true,
            _ => return Err(SYNTAX),
        }
        index += 1;
    }
    Ok(StreamCommand::AutoClaim(args.key(1)?, args.blob(2), claim).into())
}
