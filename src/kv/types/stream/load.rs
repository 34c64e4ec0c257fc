//! Rebuilds a stream from the items of an [export](mod@super::export) or of another server.

use super::group::Group;
use super::{Stream, StreamId, entries};
use crate::api::{Item, JsonBytes};
use crate::encoding::codec::Blob;
use crate::kv::model::{CommandError, Failure, Key};
use crate::kv::txn::Txn;

/// The greatest counter that the Redis protocol can report.
const MAX_COUNTER: u64 = i64::MAX.unsigned_abs();

/// Adds `items` to a stream, which is created if necessary. A group must precede its consumers and pending entries. A
/// pending entry need not exist in the stream.
pub(in crate::kv::types) fn load(txn: &mut Txn<'_>, key: &Key, items: Vec<Item>) -> Result<(), Failure> {
    let mut stream = Stream::open_or_new(txn, key)?;
    items.into_iter().try_for_each(|item| load_item(txn, &mut stream, item))?;
    stream.save(txn)
}

fn load_item(txn: &Txn<'_>, stream: &mut Stream<'_>, item: Item) -> Result<(), Failure> {
    let open = |stream: &Stream<'_>, name: JsonBytes| {
        Group::open(txn, stream, &name.0.into())?.ok_or_else(|| invalid("a consumer has no group"))
    };
    match item {
        Item::Entry { id, fields } if !fields.is_empty() => {
            let fields: Vec<Blob> =
                fields.into_iter().flat_map(|(name, value)| [name.0.into(), value.0.into()]).collect();
            entries::append(txn, stream, entries::NewId::Exact(parse_id(&id)?), &fields).map(drop)
        }
        Item::Group { group, last_delivered_id, entries_read } => {
            let entries_read = entries_read.map(|count| count.min(MAX_COUNTER));
            Group::create(txn, stream, &group.0.into(), parse_id(&last_delivered_id)?, entries_read)
        }
        Item::Consumer { group, consumer } => {
            open(stream, group)?.touch(txn, stream, &consumer.0.into(), false).map(drop)
        }
        Item::Pending { group, consumer, id, delivered_at, deliveries } => {
            let group = open(stream, group)?;
            let id = parse_id(&id)?;
            let owner = group.touch(txn, stream, &consumer.0.into(), true)?;
            let previous = group.pending(txn, stream, id)?;
            let delivery = owner.delivery(delivered_at.min(txn.wall_clock()), deliveries.min(MAX_COUNTER));
            group.assign(txn, stream, id, previous.as_ref(), &delivery)
        }
        Item::StreamState { last_id, entries_added, max_deleted_id } => {
            // The greatest deleted ID can exceed the last ID, because `XSETID` could lower the latter in Redis 7.0.
            let last_id = parse_id(&last_id)?;
            let max_deleted = parse_id(&max_deleted_id)?;
            entries::set_counters(txn, stream, last_id, Some(entries_added.min(MAX_COUNTER)), max_deleted)
        }
        Item::Entry { .. } | Item::Value(_) | Item::Field { .. } | Item::Scored { .. } => {
            Err(invalid("an item does not fit the type of its key"))
        }
    }
}

fn parse_id(id: &str) -> Result<StreamId, Failure> {
    let numbers = id.split_once('-').and_then(|(ms, sequence)| ms.parse().ok().zip(sequence.parse().ok()));
    numbers.map(|(ms, sequence)| StreamId { ms, sequence }).ok_or_else(|| invalid("invalid stream ID"))
}

fn invalid(reason: &str) -> Failure {
    CommandError::from(format!("ERR {reason}")).into()
}
