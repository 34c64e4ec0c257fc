//! The `XINFO` command.

use super::group::{Consumer, Group, no_group};
use super::id::StreamId;
use super::{
    Deferred, NO_SUCH_KEY, Stream, StreamCommand, entries, integer, subcommand_arity, subcommand_syntax,
    zero_is_unlimited,
};
use crate::encoding::codec::Blob;
use crate::kv::model::{Failure, Key, Order, Reply};
use crate::kv::txn::Txn;
use crate::kv::types::args::Args;
use crate::kv::types::spec::ParseResult;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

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

const NEVER: Reply = Reply::Integer(-1);

type Fields = Vec<(&'static str, Reply)>;

pub(super) fn execute(txn: &mut Txn<'_>, key: &Key, info: &Deferred<StreamInfo>) -> Result<Reply, Failure> {
    let stream = Stream::open(txn, key)?.ok_or(NO_SUCH_KEY)?;
    let txn = &*txn;
    let stream = &stream;
    match info.clone()? {
        StreamInfo::Summary => {
            let edge = |order| {
                entries::range(txn, stream, StreamId::ALL, order, 1).map(|found| match found {
                    Reply::Array(mut found) => found.pop().unwrap_or(Reply::Nil),
                    _ => Reply::Nil,
                })
            };
            let mut fields = stream_fields(txn, stream)?;
            fields.extend([
                ("groups", integer(Group::count(txn, stream)?)),
                ("first-entry", edge(Order::Ascending)?),
                ("last-entry", edge(Order::Descending)?),
            ]);
            map(txn, fields)
        }
        StreamInfo::Full(count) => {
            let mut fields = stream_fields(txn, stream)?;
            fields.extend([
                ("entries", entries::range(txn, stream, StreamId::ALL, Order::Ascending, count)?),
                ("groups", describe_groups(txn, stream, |group| full_group(txn, stream, &group, count))?),
            ]);
            map(txn, fields)
        }
        StreamInfo::Groups => describe_groups(txn, stream, |group| {
            let consumers = group.consumer_ranks(txn, stream)?;
            let mut fields = vec![
                ("name", txn.bulk(group.name.clone())?),
                ("consumers", integer(consumers.end - consumers.start)),
                ("pending", integer(group.pending_count(txn, stream, None)?)),
            ];
            fields.extend(progress(txn, stream, &group)?);
            Ok(fields)
        }),
        StreamInfo::Consumers(name) => {
            let group = Group::open(txn, stream, &name)?.ok_or_else(|| no_group(key, &name))?;
            let describe = |consumer: Consumer| {
                let fields = vec![
                    ("name", txn.bulk(consumer.name.clone())?),
                    ("pending", integer(group.pending_count(txn, stream, Some(&consumer))?)),
                    ("idle", integer(consumer.idle(txn.wall_clock()))),
                    (
                        "inactive",
                        consumer.active.map_or(NEVER, |time| integer(txn.wall_clock().saturating_sub(time))),
                    ),
                ];
                map(txn, fields)
            };
            group.map_consumers(txn, stream, describe).map(Reply::Array)
        }
    }
}

fn map(txn: &Txn<'_>, fields: Fields) -> Result<Reply, Failure> {
    let pairs = fields.into_iter().map(|(name, value)| Ok((txn.bulk(name.into())?, value)));
    pairs.collect::<Result<_, _>>().map(Reply::Map)
}

fn describe_groups(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    describe: impl Fn(Group) -> Result<Fields, Failure>,
) -> Result<Reply, Failure> {
    let describe = |rank| map(txn, describe(Group::at_rank(txn, stream, rank)?)?);
    (0..Group::count(txn, stream)?).map(describe).collect::<Result<_, _>>().map(Reply::Array)
}

fn stream_fields(txn: &Txn<'_>, stream: &Stream<'_>) -> Result<Fields, Failure> {
    let header = &stream.state;
    Ok(vec![
        ("length", integer(stream.len())),
        // There is no radix tree, but clients expect these fields.
        ("radix-tree-keys", integer(stream.len())),
        ("radix-tree-nodes", integer(stream.len() + 1)),
        ("last-generated-id", header.last_id.reply(txn)?),
        ("max-deleted-entry-id", header.max_deleted.reply(txn)?),
        ("entries-added", integer(header.entries_added)),
        ("recorded-first-entry-id", header.first_id.reply(txn)?),
    ])
}

fn progress(txn: &Txn<'_>, stream: &Stream<'_>, group: &Group) -> Result<Fields, Failure> {
    let header = &stream.state;
    let position = group.state.last_delivered;
    let read = if header.entries_added == 0 || header.len == 0 {
        Some(header.entries_added)
    } else if position.max(header.max_deleted) < header.first_id {
        // Everything that the stream holds is still to be read.
        Some(header.entries_added.wrapping_sub(header.len))
    } else if let Some(count) = group.state.entries_read
        && !header.has_gap_from(position)
    {
        Some(count)
    } else {
        header.added_up_to(position)
    };
    Ok(vec![
        ("last-delivered-id", position.reply(txn)?),
        ("entries-read", group.state.entries_read.map_or(Reply::Nil, integer)),
        // The lag is negative if `XSETID` has lowered the number of added entries.
        (
            "lag",
            read.map_or(Reply::Nil, |read| Reply::Integer(header.entries_added.wrapping_sub(read) as i64)),
        ),
    ])
}

fn full_group(txn: &Txn<'_>, stream: &Stream<'_>, group: &Group, count: u64) -> Result<Fields, Failure> {
    let list_pending = |consumer: Option<&Consumer>| {
        let mut replies = Vec::new();
        group.scan_pending(txn, stream, consumer, StreamId::ALL, |pending| {
            txn.charge_reply(3 * size_of::<Reply>() as u64)?;
            let mut columns = vec![pending.id.reply(txn)?];
            if consumer.is_none() {
                columns.push(txn.bulk(pending.delivery.consumer)?);
            }
            columns.extend([integer(pending.delivery.time), integer(pending.delivery.count)]);
            replies.push(Reply::Array(columns));
            Ok(if (replies.len() as u64) < count {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        })?;
        Ok::<_, Failure>(Reply::Array(replies))
    };
    let consumers = group.map_consumers(txn, stream, |consumer| {
        let fields = vec![
            ("name", txn.bulk(consumer.name.clone())?),
            ("seen-time", integer(consumer.seen)),
            ("active-time", consumer.active.map_or(NEVER, integer)),
            ("pel-count", integer(group.pending_count(txn, stream, Some(&consumer))?)),
            ("pending", list_pending(Some(&consumer))?),
        ];
        map(txn, fields)
    })?;
    let mut fields = vec![("name", txn.bulk(group.name.clone())?)];
    fields.extend(progress(txn, stream, group)?);
    fields.extend([
        ("pel-count", integer(group.pending_count(txn, stream, None)?)),
        ("pending", list_pending(None)?),
        ("consumers", Reply::Array(consumers)),
    ]);
    Ok(fields)
}

pub(super) const XINFO_HELP: &str = "XINFO <subcommand> [<arg> ...]. Subcommands are:
CONSUMERS <key> <group>
    Return the consumers of a group.
GROUPS <key>
    Return the consumer groups of a stream.
STREAM <key> [FULL [COUNT <count>]]
    Return information about a stream.";

/// `XINFO STREAM key [FULL [COUNT count]]`, `XINFO GROUPS key` and `XINFO CONSUMERS key group`
pub(super) fn parse_info(args: &Args<'_>) -> ParseResult {
    const DEFAULT_COUNT: u64 = 10;
    let is_full = args.option(3) == "FULL";
    let info = match (&args.option(1)[..], args.len()) {
        ("STREAM", 3) => Ok(StreamInfo::Summary),
        ("STREAM", 4) if is_full => Ok(StreamInfo::Full(DEFAULT_COUNT)),
        ("STREAM", 6) if is_full && args.option(4) == "COUNT" => args
            .integer(5)
            .map(|count| StreamInfo::Full(u64::try_from(count).map_or(DEFAULT_COUNT, zero_is_unlimited))),
        ("STREAM", 4..) => Err(subcommand_syntax(args)),
        ("GROUPS", 3) => Ok(StreamInfo::Groups),
        ("CONSUMERS", 4) => Ok(StreamInfo::Consumers(args.blob(3))),
        ("STREAM" | "GROUPS" | "CONSUMERS" | "HELP", _) => return Err(subcommand_arity(args)),
        _ => return Err(args.unknown_subcommand()),
    };
    Ok(StreamCommand::Info(args.key(2)?, info).into())
}
