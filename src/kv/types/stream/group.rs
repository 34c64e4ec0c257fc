//! Consumer groups, their consumers, and the elements that record deliveries.

use super::id::{StreamId, TreeKey, parse_bound, parse_id, ranks_of_ids, with_number};
use super::{
    Deferred, Stream, StreamCommand, decode, encode, fail, integer, subcommand_arity, subcommand_syntax,
};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode};
use crate::kv::model::{CommandError, Failure, Key, MAX_KEY_LEN, Order, Reply, malformed};
use crate::kv::tree::Element;
use crate::kv::txn::Txn;
use crate::kv::types::args::Args;
use crate::kv::types::spec::ParseResult;
use serde::{Deserialize, Serialize};
use std::ops::{ControlFlow, Range, RangeInclusive};

const GROUPS: u8 = 0;
/// The prefix of everything that belongs to a group. The group's number and one of the tags below follow.
const GROUP_CONTENTS: u8 = 1;
const CONSUMERS: u8 = b'c';
const OWNED: u8 = b'o';
const PENDING: u8 = b'p';

/// A subcommand of `XGROUP`. A position of `None` stands for `$`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum GroupAction {
    /// `CREATE`. Replies `OK`.
    Create {
        /// The ID of the last entry that counts as delivered.
        position: Deferred<Option<StreamId>>,
        /// The number of entries that count as read.
        entries_read: Option<u64>,
        /// Whether to create a missing stream.
        create_stream: bool,
    },
    /// `SETID`. Replies `OK`.
    SetId {
        /// The ID of the last entry that counts as delivered.
        position: Deferred<Option<StreamId>>,
        /// The number of entries that count as read.
        entries_read: Option<u64>,
    },
    /// `DESTROY`. Replies 1 or 0.
    Destroy,
    /// `CREATECONSUMER`. Replies 1 or 0.
    CreateConsumer(Blob),
    /// `DELCONSUMER`. Replies with the number of entries that were pending for the consumer.
    DeleteConsumer(Blob),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct GroupState {
    number: u64,
    pub(super) last_delivered: StreamId,
    /// The total number of entries ever added with an ID up to and including `last_delivered`, if known.
    pub(super) entries_read: Option<u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Consumer {
    /// Stored in the key.
    #[serde(skip)]
    pub(super) name: Blob,
    number: u64,
    /// When the consumer last tried to read or claim entries, and when it last got any.
    pub(super) seen: u64,
    pub(super) active: Option<u64>,
}

impl Consumer {
    pub(super) fn idle(&self, now: u64) -> u64 {
        now.saturating_sub(self.seen)
    }

    /// Returns a delivery to this consumer, which is the entry's `count`th.
    pub(super) fn delivery(&self, time: u64, count: u64) -> Delivery {
        Delivery { consumer: self.name.clone(), consumer_number: self.number, time, count }
    }
}

/// The delivery of an entry that has not been acknowledged.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Delivery {
    pub(super) consumer: Blob,
    consumer_number: u64,
    pub(super) time: u64,
    pub(super) count: u64,
}

impl Delivery {
    pub(super) fn idle(&self, now: u64) -> u64 {
        now.saturating_sub(self.time)
    }
}

/// A [`Delivery`] with the ID of its entry.
pub(super) struct Pending {
    pub(super) id: StreamId,
    pub(super) delivery: Delivery,
}

/// A consumer group. Its methods change the stream's tree, which the caller must save afterwards.
pub(super) struct Group {
    pub(super) name: Blob,
    pub(super) state: GroupState,
}

fn group_key(name: &[u8]) -> Vec<u8> {
    [&[GROUPS], name].concat()
}

fn allocate_number(stream: &mut Stream<'_>) -> u64 {
    stream.state.last_number += 1;
    stream.state.last_number
}

impl Group {
    pub(super) fn open(txn: &Txn<'_>, stream: &Stream<'_>, name: &Blob) -> Result<Option<Group>, Failure> {
        txn.budget.charge_work(name.len() as u64)?;
        let Some((_, state)) = stream.tree.find(txn, &group_key(name))? else { return Ok(None) };
        Ok(Some(Group { name: name.clone(), state: decode(&state)? }))
    }

    pub(super) fn create(
        txn: &Txn<'_>,
        stream: &mut Stream<'_>,
        name: &Blob,
        last_delivered: StreamId,
        entries_read: Option<u64>,
    ) -> Result<(), Failure> {
        if Group::open(txn, stream, name)?.is_some() {
            return Err(CommandError::new("BUSYGROUP Consumer Group name already exists").into());
        }
        // A backup repeats the name for each pending entry.
        if name.len() > MAX_KEY_LEN {
            let detail = format!("the name of a consumer group is limited to {MAX_KEY_LEN} bytes");
            return Err(Error::new(ErrorCode::RequestTooLarge, detail).into());
        }
        let state = GroupState { number: allocate_number(stream), last_delivered, entries_read };
        Group { name: name.clone(), state }.save(txn, stream)
    }

    /// Returns the number of groups.
    pub(super) fn count(txn: &Txn<'_>, stream: &Stream<'_>) -> Result<u64, Failure> {
        stream.tree.lower_bound(txn, &[GROUP_CONTENTS])
    }

    /// Returns the group that has `rank` in the order of names.
    pub(super) fn at_rank(txn: &Txn<'_>, stream: &Stream<'_>, rank: u64) -> Result<Group, Failure> {
        stream.tree.at(txn, rank, |element| {
            let name = element.key()?.strip_prefix(&[GROUPS]).ok_or_else(malformed)?.to_vec().into();
            Ok(Group { name, state: decode(&element.value()?)? })
        })
    }

    /// Writes the group's state.
    pub(super) fn save(&self, txn: &Txn<'_>, stream: &mut Stream<'_>) -> Result<(), Failure> {
        stream.tree.put(txn, &group_key(&self.name), encode(&self.state)?)
    }

    fn prefix(&self, tag: u8) -> TreeKey {
        let mut prefix = with_number(TreeKey::from([GROUP_CONTENTS]), self.state.number);
        prefix.push(tag);
        prefix
    }

    /// Returns the prefix of the pending entries of the consumer with this number, or of the whole group.
    fn pending_prefix(&self, consumer: Option<u64>) -> TreeKey {
        consumer.map_or_else(|| self.prefix(PENDING), |number| with_number(self.prefix(OWNED), number))
    }

    /// Returns the ranks of the group's elements with `tags`.
    fn ranks(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        tags: RangeInclusive<u8>,
    ) -> Result<Range<u64>, Failure> {
        let rank = |tag| stream.tree.lower_bound(txn, &self.prefix(tag));
        Ok(rank(*tags.start())?..rank(*tags.end() + 1)?)
    }

    fn consumer_key(&self, name: &[u8]) -> Vec<u8> {
        [&self.prefix(CONSUMERS), name].concat()
    }

    pub(super) fn consumer(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        name: &Blob,
    ) -> Result<Option<Consumer>, Failure> {
        txn.budget.charge_work(name.len() as u64)?;
        let Some((_, state)) = stream.tree.find(txn, &self.consumer_key(name))? else { return Ok(None) };
        Ok(Some(Consumer { name: name.clone(), ..decode(&state)? }))
    }

    /// Returns the ranks of the consumers, which are ordered by name.
    pub(super) fn consumer_ranks(&self, txn: &Txn<'_>, stream: &Stream<'_>) -> Result<Range<u64>, Failure> {
        self.ranks(txn, stream, CONSUMERS..=CONSUMERS)
    }

    /// Decodes an element at one of [`Group::consumer_ranks`].
    pub(super) fn decode_consumer(&self, element: &Element<'_>) -> Result<Consumer, Failure> {
        let name = element.key()?.strip_prefix(&self.prefix(CONSUMERS)[..]).ok_or_else(malformed)?.to_vec();
        Ok(Consumer { name: name.into(), ..decode(&element.value()?)? })
    }

    /// Converts each consumer, in the order of their names.
    pub(super) fn map_consumers<T>(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        convert: impl Fn(Consumer) -> Result<T, Failure>,
    ) -> Result<Vec<T>, Failure> {
        let mut converted = Vec::new();
        stream.tree.scan(txn, self.consumer_ranks(txn, stream)?, Order::Ascending, |element| {
            converted.push(convert(self.decode_consumer(element)?)?);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(converted)
    }

    /// Records that a consumer has got nothing, and creates it if necessary. Polling writes at most once a second.
    pub(super) fn note_attempt(
        &self,
        txn: &Txn<'_>,
        stream: &mut Stream<'_>,
        name: &Blob,
    ) -> Result<(), Failure> {
        const RESOLUTION_MS: u64 = 1000;
        match self.consumer(txn, stream, name)? {
            Some(known) if known.idle(txn.wall_clock()) < RESOLUTION_MS => Ok(()),
            _ => self.touch(txn, stream, name, false).map(drop),
        }
    }

    /// Records that a consumer was seen, and whether it `is_active`. Creates it if necessary.
    pub(super) fn touch(
        &self,
        txn: &Txn<'_>,
        stream: &mut Stream<'_>,
        name: &Blob,
        is_active: bool,
    ) -> Result<Consumer, Failure> {
        // The name is stored once more with each delivery.
        txn.check_item([self.name.len(), name.len(), name.len()])?;
        let known = self.consumer(txn, stream, name)?;
        stream.state.has_new_consumer |= known.is_none();
        let seen = txn.wall_clock();
        let active = if is_active { Some(seen) } else { known.as_ref().and_then(|known| known.active) };
        let number = known.map_or_else(|| allocate_number(stream), |known| known.number);
        let consumer = Consumer { name: name.clone(), number, seen, active };
        stream.tree.put(txn, &self.consumer_key(name), encode(&consumer)?).map(|()| consumer)
    }

    pub(super) fn pending(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        id: StreamId,
    ) -> Result<Option<Pending>, Failure> {
        let found = stream.tree.find(txn, &id.key(&self.prefix(PENDING)))?;
        found.map(|(_, delivery)| Ok(Pending { id, delivery: decode(&delivery)? })).transpose()
    }

    /// Returns the ranks of the pending entries with `ids`, of `consumer` or of the whole group.
    pub(super) fn pending_ranks(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        consumer: Option<&Consumer>,
        ids: RangeInclusive<StreamId>,
    ) -> Result<Range<u64>, Failure> {
        ranks_of_ids(txn, stream, &self.pending_prefix(consumer.map(|consumer| consumer.number)), ids)
    }

    /// Returns the number of pending entries of `consumer` or of the whole group.
    pub(super) fn pending_count(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        consumer: Option<&Consumer>,
    ) -> Result<u64, Failure> {
        self.pending_ranks(txn, stream, consumer, StreamId::ALL).map(|ranks| ranks.end - ranks.start)
    }

    /// Decodes an element at one of [`Group::pending_ranks`].
    pub(super) fn decode_pending(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        consumer: Option<&Consumer>,
        element: &Element<'_>,
    ) -> Result<Pending, Failure> {
        let prefix = self.pending_prefix(consumer.map(|consumer| consumer.number));
        let id = StreamId::from_key(&element.key()?, prefix.len())?;
        match consumer {
            Some(_) => self.pending(txn, stream, id)?.ok_or_else(malformed),
            None => Ok(Pending { id, delivery: decode(&element.value()?)? }),
        }
    }

    /// Visits the pending entries with `ids`, of `consumer` or of the whole group.
    pub(super) fn scan_pending(
        &self,
        txn: &Txn<'_>,
        stream: &Stream<'_>,
        consumer: Option<&Consumer>,
        ids: RangeInclusive<StreamId>,
        mut visit: impl FnMut(Pending) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        stream.tree.scan(txn, self.pending_ranks(txn, stream, consumer, ids)?, Order::Ascending, |element| {
            visit(self.decode_pending(txn, stream, consumer, element)?)
        })
    }

    /// Records a delivery. `previous` is the current pending entry with that ID.
    pub(super) fn assign(
        &self,
        txn: &Txn<'_>,
        stream: &mut Stream<'_>,
        id: StreamId,
        previous: Option<&Pending>,
        delivery: &Delivery,
    ) -> Result<(), Failure> {
        stream.tree.put(txn, &id.key(&self.prefix(PENDING)), encode(delivery)?)?;
        let previous_owner = previous.map(|previous| previous.delivery.consumer_number);
        let owner = delivery.consumer_number;
        if previous_owner == Some(owner) {
            return Ok(());
        }
        if previous_owner.is_some() {
            stream.tree.remove(txn, &id.key(&self.pending_prefix(previous_owner)))?;
        }
        stream.tree.put(txn, &id.key(&self.pending_prefix(Some(owner))), Blob::default())
    }

    /// Removes the pending entry with `id`, and returns whether there was one.
    pub(super) fn acknowledge(
        &self,
        txn: &Txn<'_>,
        stream: &mut Stream<'_>,
        id: StreamId,
    ) -> Result<bool, Failure> {
        let Some(pending) = self.pending(txn, stream, id)? else { return Ok(false) };
        self.release(txn, stream, &pending)?;
        Ok(true)
    }

    /// Removes a pending entry.
    pub(super) fn release(
        &self,
        txn: &Txn<'_>,
        stream: &mut Stream<'_>,
        pending: &Pending,
    ) -> Result<(), Failure> {
        for owner in [None, Some(pending.delivery.consumer_number)] {
            if !stream.tree.remove(txn, &pending.id.key(&self.pending_prefix(owner)))? {
                return Err(malformed());
            }
        }
        Ok(())
    }

    /// Removes a consumer and its pending entries, and returns their number.
    fn delete_consumer(
        &self,
        txn: &Txn<'_>,
        stream: &mut Stream<'_>,
        consumer: &Consumer,
    ) -> Result<u64, Failure> {
        let owned = self.pending_ranks(txn, stream, Some(consumer), StreamId::ALL)?;
        let all = self.ranks(txn, stream, PENDING..=PENDING)?;
        let count = owned.end - owned.start;
        // The pending entries of the group follow those of the consumers, whose ranks therefore stay the same.
        if all.end - all.start == count {
            stream.tree.remove_range(txn, all)?;
        } else {
            let prefix = self.prefix(PENDING);
            let owned_prefix = self.pending_prefix(Some(consumer.number));
            for rank in owned.clone() {
                let id = stream
                    .tree
                    .at(txn, rank, |element| StreamId::from_key(&element.key()?, owned_prefix.len()))?;
                stream.tree.remove(txn, &id.key(&prefix))?;
            }
        }
        stream.tree.remove_range(txn, owned)?;
        stream.tree.remove(txn, &self.consumer_key(&consumer.name)).map(|_| count)
    }
}

pub(super) fn execute(
    txn: &mut Txn<'_>,
    key: &Key,
    name: &Blob,
    action: &GroupAction,
) -> Result<Reply, Failure> {
    const NO_STREAM: CommandError = CommandError::new(
        "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the \
         MKSTREAM option to create an empty stream automatically.",
    );
    let mut stream = Stream::open_or_new(txn, key)?;
    if !stream.exists() && !matches!(action, GroupAction::Create { create_stream: true, .. }) {
        return Err(NO_STREAM.into());
    }
    let added = stream.state.entries_added;
    let reply = match (action, Group::open(txn, &stream, name)?) {
        (GroupAction::Create { position, entries_read, .. }, _) => {
            let last_delivered = position.clone()?.unwrap_or(stream.state.last_id);
            let entries_read = entries_read.map(|count| count.min(added));
            Group::create(txn, &mut stream, name, last_delivered, entries_read).map(|()| Reply::Ok)?
        }
        (GroupAction::Destroy, None) => return Ok(integer(0)),
        (_, None) => return Err(no_group(key, name)),
        (GroupAction::Destroy, Some(group)) => {
            let contents = group.ranks(txn, &stream, CONSUMERS..=PENDING)?;
            stream.tree.remove_range(txn, contents)?;
            stream.tree.remove(txn, &group_key(name)).map(|_| integer(1))?
        }
        (GroupAction::SetId { position, entries_read }, Some(mut group)) => {
            group.state.last_delivered = position.clone()?.unwrap_or(stream.state.last_id);
            group.state.entries_read = entries_read.map(|count| count.min(added));
            group.save(txn, &mut stream)?;
            stream.tree.excuse_small_elements();
            Reply::Ok
        }
        (GroupAction::CreateConsumer(consumer), Some(group)) => {
            if group.consumer(txn, &stream, consumer)?.is_some() {
                return Ok(integer(0));
            }
            group.touch(txn, &mut stream, consumer, false).map(|_| integer(1))?
        }
        (GroupAction::DeleteConsumer(consumer), Some(group)) => {
            let Some(consumer) = group.consumer(txn, &stream, consumer)? else { return Ok(integer(0)) };
            integer(group.delete_consumer(txn, &mut stream, &consumer)?)
        }
    };
    let event = match action {
        GroupAction::Create { .. } => "xgroup-create",
        GroupAction::SetId { .. } => "xgroup-setid",
        GroupAction::Destroy => "xgroup-destroy",
        GroupAction::CreateConsumer(_) => "xgroup-createconsumer",
        GroupAction::DeleteConsumer(_) => "xgroup-delconsumer",
    };
    stream.save_as(txn, event).map(|()| reply)
}

/// Truncates `name` for use in an error message.
fn excerpt(name: &[u8]) -> impl std::fmt::Display {
    String::from_utf8_lossy(&name[..name.len().min(1024)])
}

pub(super) fn no_group(key: &Key, name: &[u8]) -> Failure {
    let key = excerpt(key.name());
    let name = excerpt(name);
    Failure::Command(format!("NOGROUP No such consumer group '{name}' for key name '{key}'").into())
}

pub(super) fn no_key_or_group(key: &Key, name: &[u8], context: &str) -> Failure {
    let key = excerpt(key.name());
    let name = excerpt(name);
    Failure::Command(format!("NOGROUP No such key '{key}' or consumer group '{name}'{context}").into())
}

pub(super) const XGROUP_HELP: &str = "XGROUP <subcommand> [<arg> ...]. Subcommands are:
CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]
    Create a consumer group. MKSTREAM also creates a missing stream.
CREATECONSUMER <key> <group> <consumer>
    Create a consumer.
DELCONSUMER <key> <group> <consumer>
    Remove a consumer and its pending entries.
DESTROY <key> <group>
    Remove a consumer group.
SETID <key> <group> <id|$> [ENTRIESREAD <count>]
    Set the last delivered ID of a consumer group.";

/// `XGROUP subcommand key group ...`
pub(super) fn parse_group(args: &Args<'_>) -> ParseResult {
    let action = match (&args.option(1)[..], args.len()) {
        ("CREATE", 5..) => parse_group_position(args, true)?,
        ("SETID", 5..) => parse_group_position(args, false)?,
        ("DESTROY", 4) => GroupAction::Destroy,
        ("CREATECONSUMER", 5) => GroupAction::CreateConsumer(args.blob(4)),
        ("DELCONSUMER", 5) => GroupAction::DeleteConsumer(args.blob(4)),
        ("CREATE" | "SETID" | "DESTROY" | "CREATECONSUMER" | "DELCONSUMER" | "HELP", _) => {
            return Err(subcommand_arity(args));
        }
        _ => return Err(args.unknown_subcommand()),
    };
    Ok(StreamCommand::Group(args.key(2)?, args.blob(3), action).into())
}

/// `XGROUP CREATE | SETID key group id | $ [MKSTREAM] [ENTRIESREAD count]`
fn parse_group_position(args: &Args<'_>, create: bool) -> Result<GroupAction, CommandError> {
    let mut create_stream = false;
    let mut entries_read = None;
    let mut index = 5;
    while index < args.len() {
        match &args.option(index)[..] {
            "MKSTREAM" if create => create_stream = true,
            "ENTRIESREAD" if index + 1 < args.len() => {
                index += 1;
                entries_read = match args.integer(index)? {
                    ..-1 => return fail("ERR value for ENTRIESREAD must be positive or -1"),
                    count => u64::try_from(count).ok(),
                };
            }
            _ => return Err(subcommand_syntax(args)),
        }
        index += 1;
    }
    let text = args.get(4);
    let position = if args.len() > 8 {
        Err(subcommand_syntax(args))
    } else if text == b"$" {
        Ok(None)
    } else if create {
        parse_id(text).map(Some)
    } else {
        parse_bound(text, 0).map(Some)
    };
    Ok(if create {
        GroupAction::Create { position, entries_read, create_stream }
    } else {
        GroupAction::SetId { position, entries_read }
    })
}
