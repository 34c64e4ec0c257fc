//! Decodes streams.
//!
//! The entries are in *nodes*. A node is a listpack that starts with the fields that most of its entries share, and
//! whose IDs are relative to that of the node. See `t_stream.c` in Redis.

use super::compact::{Layout, Values};
use super::part::{Output, Part};
use super::primitives::Input;
use super::{DecodeError, Spool, ensure, types};
use crate::api::{Item, JsonBytes};
use crate::kv::model::MAX_KEY_LEN;
use std::cmp::Ordering;
use std::io::{Read, SeekFrom};

const DELETED: i64 = 1;
pub(super) const HAS_SHARED_FIELDS: i64 = 2;
/// The size of a delivery in the spool: the ID, the time and the count.
const DELIVERY_LEN: u64 = 32;
/// Replaces the time of a delivery once a consumer owns it.
const CLAIMED: u64 = u64::MAX;

/// An entry ID, with the time in the upper half.
type Id = u128;

fn format_id(id: Id) -> String {
    format!("{}-{}", id >> 64, id as u64)
}

fn read_id(input: &mut impl Read) -> Result<Id, DecodeError> {
    Ok(Id::from(input.length()?) << 64 | Id::from(input.length()?))
}

fn read_raw_id(input: &mut impl Read) -> Result<Id, DecodeError> {
    Ok(Id::from_be_bytes(input.array()?))
}

pub(super) fn read<E: From<DecodeError>>(
    input: &mut impl Read,
    version: u8,
    spool: &mut dyn Spool,
    out: &mut Output<'_, '_, E>,
) -> Result<(), E> {
    let mut found = 0;
    let mut newest = 0;
    for _ in 0..input.length()? {
        let base = input.string(size_of::<Id>())?.and_then(|id| id.try_into().ok()).map(Id::from_be_bytes);
        let base = base.ok_or(DecodeError::Malformed("a node of a stream has an invalid ID"))?;
        let mut values = Values::open(input.text()?, Layout::Listpack, out.max_bytes)?;
        let is_complete = read_node(&mut values, base, &mut |id, fields| {
            ensure(std::mem::replace(&mut newest, id) < id, "the entries of a stream are out of order")?;
            found += 1;
            out.item(Some(Item::Entry { id: format_id(id), fields }))
        })?;
        if !is_complete {
            out.send(Part::TooLarge)?;
            values.skip_rest()?;
        }
    }
    let length = input.length()?;
    let last_id = read_id(input)?;
    ensure(out.is_rejected || length == found && newest <= last_id, "a stream does not match its entries")?;
    let (_first_id, max_deleted, entries_added) = match version {
        types::STREAM_1 => (0, 0, length),
        _ => (read_id(input)?, read_id(input)?, input.length()?.max(length)),
    };
    let last_id = format_id(last_id);
    let max_deleted_id = format_id(max_deleted);
    out.item(Some(Item::StreamState { last_id, entries_added, max_deleted_id }))?;
    for _ in 0..input.length()? {
        read_group(input, version, spool, out)?;
    }
    if version >= types::STREAM_4 && skip_producers(input)? > 0 {
        out.send(Part::Omitted("the IDs of its idempotent producers"))?;
    }
    Ok(())
}

type Fields = Vec<(JsonBytes, JsonBytes)>;

/// Passes the entries of a node to `visit`. Returns `false` if it has stopped at an entry that is too large.
fn read_node<E: From<DecodeError>>(
    values: &mut Values<'_>,
    base: Id,
    visit: &mut dyn FnMut(Id, Fields) -> Result<(), E>,
) -> Result<bool, E> {
    let count = values.integer()?.saturating_add(values.integer()?);
    let shared_count = values.integer()?;
    let Some(shared) = read_strings(values, shared_count, 0)? else { return Ok(false) };
    let shared_bytes = Item::size_of(shared.iter().map(|name| name.0.len()));
    ensure(values.integer()? == 0, "a node of a stream has an invalid header")?;
    for _ in 0..count {
        let flags = values.integer()?;
        let mut add = |base: u64| values.integer().map(|offset| Id::from(base.wrapping_add_signed(offset)));
        let id = add((base >> 64) as u64)? << 64 | add(base as u64)?;
        let strings = match flags & HAS_SHARED_FIELDS {
            0 => values.integer().and_then(|pairs| read_strings(values, pairs.saturating_mul(2), 0))?,
            _ => read_strings(values, shared_count, shared_bytes)?,
        };
        let Some(mut strings) = strings.map(Vec::into_iter) else { return Ok(false) };
        // The number of elements, for iterating backwards.
        values.integer()?;
        if flags & DELETED == 0 {
            let fields: Fields = match flags & HAS_SHARED_FIELDS {
                0 => std::iter::from_fn(|| strings.next().zip(strings.next())).collect(),
                _ => shared.iter().cloned().zip(strings).collect(),
            };
            ensure(!fields.is_empty(), "an entry of a stream has no fields")?;
            visit(id, fields)?;
        }
    }
    Ok(ensure(values.next()?.is_none(), "a node of a stream has too many entries").map(|()| true)?)
}

/// Reads `count` strings of an entry that already has `bytes`. Stops and returns `None` if the entry is too large.
fn read_strings(
    values: &mut Values<'_>,
    count: i64,
    mut bytes: usize,
) -> Result<Option<Vec<JsonBytes>>, DecodeError> {
    let mut strings = Vec::new();
    for _ in 0..count {
        let Some(string) = values.expect()?.into_string() else { return Ok(None) };
        bytes += Item::size_of([string.len()]);
        if bytes > values.max_bytes {
            return Ok(None);
        }
        strings.push(JsonBytes(string));
    }
    Ok(Some(strings))
}

/// Reads a group. Its deliveries come first, and then the IDs that each consumer owns, so the deliveries are spooled.
fn read_group<E: From<DecodeError>>(
    input: &mut impl Read,
    version: u8,
    spool: &mut dyn Spool,
    out: &mut Output<'_, '_, E>,
) -> Result<(), E> {
    let group = input.string(MAX_KEY_LEN)?.map(JsonBytes);
    let last_delivered_id = format_id(read_id(input)?);
    let entries_read = if version == types::STREAM_1 { u64::MAX } else { input.length()? };
    let entries_read = Some(entries_read).filter(|count| *count != u64::MAX);
    out.item(group.clone().map(|group| Item::Group { group, last_delivered_id, entries_read }))?;
    let deliveries = spool_deliveries(input, spool)?;
    let consumers = input.length()?;
    let mut owned = 0u64;
    // The entries that `XNACK` has released have no owner. As in `XPENDING`, theirs is the empty name.
    for number in 0..consumers.saturating_add((version >= types::STREAM_5).into()) {
        let mut consumer = Some(JsonBytes::default());
        if number < consumers {
            consumer = input.string(out.max_bytes)?.map(JsonBytes);
            // The times when it was last seen and last active.
            input.skip(if version >= types::STREAM_3 { 16 } else { 8 }).map_err(DecodeError::from)?;
        }
        let names = group.clone().zip(consumer);
        let count = input.length()?;
        if number < consumers || count > 0 {
            out.item(names.clone().map(|(group, consumer)| Item::Consumer { group, consumer }))?;
        }
        owned = owned.saturating_add(count);
        for _ in 0..count {
            let raw_id = read_raw_id(input)?;
            let id = format_id(raw_id);
            let (delivered_at, deliveries) = claim_delivery(spool, deliveries, raw_id)?;
            let pending = |(group, consumer)| Item::Pending { group, consumer, id, delivered_at, deliveries };
            out.item(names.clone().map(pending))?;
        }
    }
    Ok(ensure(owned == deliveries, "a pending entry has no consumer")?)
}

/// Returns the number of deliveries.
fn spool_deliveries(input: &mut impl Read, spool: &mut dyn Spool) -> Result<u64, DecodeError> {
    let count = input.length()?;
    let mut previous = None;
    spool.rewind()?;
    for _ in 0..count {
        let id = read_raw_id(input)?;
        let time = input.signed(8)?.max(0);
        let deliveries = input.length()?;
        ensure(previous.replace(id) < Some(id), "the pending entries of a stream are out of order")?;
        spool.write_all(&[&id.to_be_bytes()[..], &time.to_le_bytes(), &deliveries.to_le_bytes()].concat())?;
    }
    Ok(count)
}

/// Returns the time and the count of the delivery of `id`, which is one of `count` in the spool.
/// Fails the second time.
fn claim_delivery(mut spool: &mut dyn Spool, count: u64, id: Id) -> Result<(u64, u64), DecodeError> {
    let mut low = 0;
    let mut high = count;
    while low < high {
        let middle = u64::midpoint(low, high);
        spool.seek(SeekFrom::Start(middle * DELIVERY_LEN))?;
        match read_raw_id(&mut spool)?.cmp(&id) {
            Ordering::Less => low = middle + 1,
            Ordering::Greater => high = middle,
            Ordering::Equal => {
                let mut next = || Input::array(&mut spool).map(u64::from_le_bytes);
                let time = next()?;
                let deliveries = next()?;
                ensure(time != CLAIMED, "a pending entry has several consumers")?;
                spool.seek(SeekFrom::Current(-16))?;
                spool.write_all(&CLAIMED.to_le_bytes())?;
                return Ok((time, deliveries));
            }
        }
    }
    Err(DecodeError::Malformed("a consumer owns an entry that is not pending"))
}

/// Skips the state of `XADD ... IDMP`, and returns the number of producers.
fn skip_producers(input: &mut impl Read) -> Result<u64, DecodeError> {
    input.skip_lengths(2)?;
    let producers = input.length()?;
    for _ in 0..producers {
        input.skip_string()?;
        for _ in 0..input.length()? {
            input.skip_string()?;
            read_id(input)?;
        }
    }
    input.skip_lengths(2).map(|()| producers)
}
