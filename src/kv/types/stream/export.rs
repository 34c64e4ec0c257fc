//! Paginated export of a stream; see [`crate::kv::types::export`].

use super::group::Group;
use super::id::StreamId;
use super::{Stream, entries};
use crate::api::{Item, JsonBytes};
use crate::kv::model::{Failure, Key, Order};
use crate::kv::txn::Txn;
use crate::kv::types::export::{PageBuilder, PageCursor, invalid_cursor};
use std::ops::ControlFlow;

/// Fills `page` and returns the cursor for the next page. See [`Item`] for the order of the items.
pub(in crate::kv) fn export(
    txn: &mut Txn<'_>,
    key: &Key,
    cursor: Option<PageCursor>,
    with_state: bool,
    page: &mut PageBuilder,
) -> Result<Option<PageCursor>, Failure> {
    let stream = Stream::open_or_new(txn, key)?;
    let txn = &*txn;
    let mut start = StreamId::MIN;
    let mut next = match cursor {
        None if with_state => groups(txn, &stream, 0, 0, page)?,
        Some(PageCursor::Group(rank, skip)) if with_state => groups(txn, &stream, rank, skip, page)?,
        None => None,
        Some(PageCursor::Entry(id)) => {
            start = id;
            None
        }
        Some(_) => return Err(invalid_cursor()),
    };
    if next.is_some() {
        return Ok(next);
    }
    stream.tree.scan(
        txn,
        entries::ranks(txn, &stream, start..=StreamId::MAX)?,
        Order::Ascending,
        |element| {
            let id = entries::id_of(element)?;
            if page.is_full() {
                next = Some(PageCursor::Entry(id));
                return Ok(ControlFlow::Break(()));
            }
            let strings = entries::decode_fields(&element.value()?)?;
            let fields = strings.as_chunks::<2>().0.iter().map(|[field, value]| (json(field), json(value)));
            page.push(Item::Entry { id: id.to_string(), fields: fields.collect() });
            Ok(ControlFlow::Continue(()))
        },
    )?;
    if with_state && next.is_none() {
        page.push(Item::StreamState {
            last_id: stream.state.last_id.to_string(),
            entries_added: stream.state.entries_added,
            max_deleted_id: stream.state.max_deleted.to_string(),
        });
    }
    Ok(next)
}

/// Adds consumer groups to `page`, starting at the position given by a [`PageCursor::Group`]. Returns the cursor for
/// the next page, or `None` once all groups have been added.
fn groups(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    first: u64,
    mut skip: u64,
    page: &mut PageBuilder,
) -> Result<Option<PageCursor>, Failure> {
    for rank in first..Group::count(txn, stream)? {
        let group = Group::at_rank(txn, stream, rank)?;
        if let Some(skip) = group_items(txn, stream, &group, std::mem::take(&mut skip), page)? {
            return Ok(Some(PageCursor::Group(rank, skip)));
        }
    }
    Ok(None)
}

/// Adds the items of `group` to `page`, except for the first `skip`. If they do not all fit, returns how many have been
/// exported.
fn group_items(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    group: &Group,
    skip: u64,
    page: &mut PageBuilder,
) -> Result<Option<u64>, Failure> {
    let consumers = group.consumer_ranks(txn, stream)?;
    let pending = group.pending_ranks(txn, stream, None, StreamId::ALL)?;
    let consumer_count = consumers.end - consumers.start;
    for number in skip..1 + consumer_count + (pending.end - pending.start) {
        if page.is_full() {
            return Ok(Some(number));
        }
        let name = json(&group.name);
        page.push(if number == 0 {
            let last_delivered_id = group.state.last_delivered.to_string();
            let entries_read = group.state.entries_read;
            Item::Group { group: name, last_delivered_id, entries_read }
        } else if number <= consumer_count {
            let consumer = stream
                .tree
                .at(txn, consumers.start + number - 1, |element| group.decode_consumer(element))?;
            Item::Consumer { group: name, consumer: json(&consumer.name) }
        } else {
            let rank = pending.start + number - 1 - consumer_count;
            let pending =
                stream.tree.at(txn, rank, |element| group.decode_pending(txn, stream, None, element))?;
            Item::Pending {
                group: name,
                consumer: json(&pending.delivery.consumer),
                id: pending.id.to_string(),
                delivered_at: pending.delivery.time,
                deliveries: pending.delivery.count,
            }
        });
    }
    Ok(None)
}

fn json(bytes: &[u8]) -> JsonBytes {
    JsonBytes(bytes.to_vec())
}
