//! Paginated export of a stream; see [`crate::kv::types::export`].

use super::entries::ENTRIES;
use super::group::{Group, Pending};
use super::id::StreamId;
use super::{Stream, decode};
use crate::api::{Item, JsonBytes};
use crate::codec::Blob;
use crate::kv::model::{Failure, Key};
use crate::kv::txn::Txn;
use crate::kv::txn::collection::Order;
use crate::kv::types::export::{GroupItem, PageBuilder, PageCursor, invalid_cursor};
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
    let (txn, mut start) = (&*txn, StreamId::MIN);
    let mut next = match cursor {
        None if with_state => groups(txn, &stream, (0, Vec::new(), GroupItem::Header), page)?,
        Some(PageCursor::Group(rank, name, item)) if with_state => {
            groups(txn, &stream, (rank, name, item), page)?
        }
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
    ENTRIES.scan(
        txn,
        &stream,
        stream.state.entries,
        start..=StreamId::MAX,
        Order::Ascending,
        |id, row| {
            if page.is_full() {
                next = Some(PageCursor::Entry(id));
                return Ok(ControlFlow::Break(()));
            }
            let strings: Vec<Blob> = decode(&row.value(txn)?)?;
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
    (first, mut name, mut item): (u64, Vec<u8>, GroupItem),
    page: &mut PageBuilder,
) -> Result<Option<PageCursor>, Failure> {
    for rank in first..stream.state.groups {
        let group = Group::first_from(txn, stream, &name)?.ok_or_else(invalid_cursor)?;
        if let Some(next) = group_items(txn, stream, &group, item, page)? {
            return Ok(Some(PageCursor::Group(rank, group.name.to_vec(), next)));
        }
        (name, item) = ([&group.name[..], &[0]].concat(), GroupItem::Header);
    }
    Ok(None)
}

/// Adds the items of `group` to `page`, starting at `first`. Returns the first item that did not fit, if any.
fn group_items(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    group: &Group,
    first: GroupItem,
    page: &mut PageBuilder,
) -> Result<Option<GroupItem>, Failure> {
    let (mut rank, name, start) = match first {
        GroupItem::Header if page.is_full() => return Ok(Some(first)),
        GroupItem::Header => {
            let (last_delivered_id, entries_read) =
                (group.state.last_delivered.to_string(), group.state.entries_read);
            page.push(Item::Group { group: json(&group.name), last_delivered_id, entries_read });
            (0, Vec::new(), StreamId::MIN)
        }
        GroupItem::Consumer(rank, name) => (rank, name, StreamId::MIN),
        GroupItem::Pending(id) => (group.state.consumers, Vec::new(), id),
    };
    let mut next = None;
    if rank < group.state.consumers {
        group.scan_consumer_names(txn, stream, &name, |name| {
            if page.is_full() {
                next = Some(GroupItem::Consumer(rank, name.to_vec()));
                return ControlFlow::Break(());
            }
            page.push(Item::Consumer { group: json(&group.name), consumer: json(name) });
            rank += 1;
            if rank < group.state.consumers { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
    }
    if next.is_some() {
        return Ok(next);
    }
    group.table().scan(
        txn,
        stream,
        group.state.pending,
        start..=StreamId::MAX,
        Order::Ascending,
        |id, row| {
            if page.is_full() {
                next = Some(GroupItem::Pending(id));
                return Ok(ControlFlow::Break(()));
            }
            let delivery = Pending::decode(txn, id, row)?.delivery;
            page.push(Item::Pending {
                group: json(&group.name),
                consumer: json(&delivery.consumer),
                id: id.to_string(),
                delivered_at: delivery.time,
                deliveries: delivery.count,
            });
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(next)
}

fn json(bytes: &[u8]) -> JsonBytes {
    JsonBytes(bytes.to_vec())
}
