//! The `XINFO` command.

use super::group::{Consumer, Group, no_group};
use super::id::StreamId;
use super::{Deferred, NO_SUCH_KEY, Stream, entries, integer};
use crate::codec::Blob;
use crate::kv::model::{Failure, Key, Reply};
use crate::kv::txn::Txn;
use crate::kv::txn::collection::Order;
use serde::{Deserialize, Serialize};

/// A subcommand of `XINFO`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum StreamInfo {
    /// `STREAM`. Replies with a map.
    Summary,
    /// `STREAM FULL`, with the maximum length of each list of entries. Replies with a map.
    Full(u64),
    /// `GROUPS`. Replies with an array of maps.
    Groups,
    /// `CONSUMERS`, with the name of the group. Replies with an array of maps.
    Consumers(Blob),
}

type Fields = Vec<(&'static str, Reply)>;

pub(super) fn execute(txn: &mut Txn<'_>, key: &Key, info: &Deferred<StreamInfo>) -> Result<Reply, Failure> {
    let stream = Stream::open(txn, key)?.ok_or(NO_SUCH_KEY)?;
    let (txn, stream) = (&*txn, &stream);
    match info.clone()? {
        StreamInfo::Summary => {
            let edge = |order| {
                entries::range(txn, stream, StreamId::ALL, order, 1)
                    .map(|mut found| found.pop().unwrap_or(Reply::Nil))
            };
            let mut fields = stream_fields(txn, stream)?;
            fields.extend([
                ("groups", integer(stream.state.groups)),
                ("first-entry", edge(Order::Ascending)?),
                ("last-entry", edge(Order::Descending)?),
            ]);
            map(txn, fields)
        }
        StreamInfo::Full(count) => {
            let mut fields = stream_fields(txn, stream)?;
            fields.extend([
                (
                    "entries",
                    Reply::Array(entries::range(txn, stream, StreamId::ALL, Order::Ascending, count)?),
                ),
                (
                    "groups",
                    maps(txn, Group::all(txn, stream)?, |group| full_group(txn, stream, &group, count))?,
                ),
            ]);
            map(txn, fields)
        }
        StreamInfo::Groups => maps(txn, Group::all(txn, stream)?, |group| {
            let mut fields = vec![
                ("name", txn.bulk(group.name.clone())?),
                ("consumers", integer(group.state.consumers)),
                ("pending", integer(group.state.pending.len)),
            ];
            fields.extend(progress(txn, stream, &group)?);
            Ok(fields)
        }),
        StreamInfo::Consumers(name) => {
            let group = Group::open(txn, stream, &name)?.ok_or_else(|| no_group(key, &name))?;
            maps(txn, group.consumers(txn, stream)?, |(name, consumer)| {
                Ok(vec![
                    ("name", txn.bulk(name)?),
                    ("pending", integer(consumer.pending.len)),
                    ("idle", integer(consumer.idle(txn.wall_clock()))),
                ])
            })
        }
    }
}

fn map(txn: &Txn<'_>, fields: Fields) -> Result<Reply, Failure> {
    let pairs = fields.into_iter().map(|(name, value)| Ok((txn.bulk(name.into())?, value)));
    pairs.collect::<Result<_, _>>().map(Reply::Map)
}

fn maps<T>(
    txn: &Txn<'_>,
    items: Vec<T>,
    describe: impl Fn(T) -> Result<Fields, Failure>,
) -> Result<Reply, Failure> {
    items.into_iter().map(|item| map(txn, describe(item)?)).collect::<Result<_, _>>().map(Reply::Array)
}

fn stream_fields(txn: &Txn<'_>, stream: &Stream<'_>) -> Result<Fields, Failure> {
    let header = &stream.state;
    Ok(vec![
        ("length", integer(stream.len)),
        // There is no radix tree, but clients expect these fields.
        ("radix-tree-keys", integer(stream.len)),
        ("radix-tree-nodes", integer(stream.len + 1)),
        ("last-generated-id", header.last_id.reply(txn)?),
        ("max-deleted-entry-id", header.max_deleted.reply(txn)?),
        ("entries-added", integer(header.entries_added)),
        ("recorded-first-entry-id", header.entries.first.reply(txn)?),
    ])
}

fn progress(txn: &Txn<'_>, stream: &Stream<'_>, group: &Group) -> Result<Fields, Failure> {
    let (header, position) = (&stream.state, group.state.last_delivered);
    let counted =
        group.state.entries_read.filter(|_| header.entries_added > 0 && !header.has_gap_from(position));
    let read = counted.or_else(|| header.added_up_to(position));
    Ok(vec![
        ("last-delivered-id", position.reply(txn)?),
        ("entries-read", group.state.entries_read.map_or(Reply::Nil, integer)),
        // The lag is negative if a client has set `entries_read` too high.
        (
            "lag",
            read.map_or(Reply::Nil, |read| Reply::Integer(header.entries_added.wrapping_sub(read) as i64)),
        ),
    ])
}

fn full_group(txn: &Txn<'_>, stream: &Stream<'_>, group: &Group, count: u64) -> Result<Fields, Failure> {
    let list_pending = |consumer: Option<&Consumer>| {
        let mut replies = Vec::new();
        for pending in group.pending_range(txn, stream, consumer, StreamId::ALL, count)? {
            let mut columns = vec![pending.id.reply(txn)?];
            if consumer.is_none() {
                columns.push(txn.bulk(pending.delivery.consumer)?);
            }
            columns.extend([integer(pending.delivery.time), integer(pending.delivery.count)]);
            replies.push(Reply::Array(columns));
        }
        Ok::<_, Failure>(Reply::Array(replies))
    };
    let consumers = maps(txn, group.consumers(txn, stream)?, |(name, consumer)| {
        Ok(vec![
            ("name", txn.bulk(name)?),
            ("seen-time", integer(consumer.seen)),
            ("pel-count", integer(consumer.pending.len)),
            ("pending", list_pending(Some(&consumer))?),
        ])
    })?;
    let mut fields = vec![("name", txn.bulk(group.name.clone())?)];
    fields.extend(progress(txn, stream, group)?);
    fields.extend([
        ("pel-count", integer(group.state.pending.len)),
        ("pending", list_pending(None)?),
        ("consumers", consumers),
    ]);
    Ok(fields)
}
