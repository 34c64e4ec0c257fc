//! Streams and their consumer groups.
//!
//! All of a stream is one [tree](crate::kv::tree), so every count is a difference of ranks.
//!
//! | Key | Value |
//! |---|---|
//! | `0`, group name | the group's number and position |
//! | `1`, group number, `c`, consumer name | the consumer's number, and when it was last seen |
//! | `1`, group number, `o`, consumer number, entry ID | empty; lists the deliveries of one consumer |
//! | `1`, group number, `p`, entry ID | the owner, time and count of an unacknowledged delivery |
//! | `2`, entry ID | the entry's fields and values |
//!
//! Timestamps use wall-clock time, as entry IDs do, because clients can read and set them.

mod entries;
mod export;
mod group;
mod id;
mod info;
mod load;
mod pending;
mod references;

pub(super) use entries::read_piece;
pub use entries::{NewId, Threshold, Trim};
pub(in crate::kv) use export::export;
pub use group::GroupAction;
pub use id::StreamId;
pub use info::StreamInfo;
pub(super) use load::load;
pub use pending::{AutoClaim, Claim, DeliveryTime, PendingQuery};
pub use references::{Deletion, References};

use super::args::{Args, SYNTAX, excerpt, wrong_arity};
use super::spec::{CommandSpec, KeySpec, MOVABLE_KEYS, ONE_KEY, ParseResult, spec};
use crate::encoding::codec::{self, Blob};
use crate::kv::model::number::parse_integer;
use crate::kv::model::{CommandError, Failure, Key, Keys, Order, Reply, malformed};
use crate::kv::txn::Txn;
use crate::kv::txn::collection::{Collection, HeaderState};
use crate::store::record::ValueType;
use group::Group;
use id::{parse_id, parse_ids};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

const NO_SUCH_KEY: CommandError = CommandError::new("ERR no such key");

/// An argument that may have failed to parse. As in Redis, the error is reported only after the key has been looked
/// up.
pub type Deferred<T> = Result<T, CommandError>;

pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("xack", -4, "write fast", ONE_KEY.with("RW update"), |args| {
        Ok(StreamCommand::Acknowledge(args.key(1)?, args.blob(2), parse_ids(args, 3)).into())
    }),
    spec("xackdel", -6, "write fast", ONE_KEY.with("RW update delete"), |args| {
        Ok(StreamCommand::DeleteEach(args.key(1)?, references::parse_deletion(args, Some(args.blob(2))))
            .into())
    }),
    spec("xadd", -5, "write denyoom fast", ONE_KEY.with("RW update"), entries::parse_add),
    spec("xautoclaim", -6, "write fast", ONE_KEY.with("RW delete"), pending::parse_auto_claim),
    spec("xclaim", -6, "write fast", ONE_KEY.with("RW update"), |args| {
        Ok(StreamCommand::Claim(args.key(1)?, args.blob(2), pending::parse_claim(args)).into())
    }),
    spec("xdel", -3, "write fast", ONE_KEY.with("RW delete"), |args| {
        Ok(StreamCommand::Delete(args.key(1)?, parse_ids(args, 2)).into())
    }),
    spec("xdelex", -5, "write fast", ONE_KEY.with("RW delete"), |args| {
        Ok(StreamCommand::DeleteEach(args.key(1)?, references::parse_deletion(args, None)).into())
    }),
    spec("xgroup", -2, "write", KeySpec::new(2, 2, 1), group::parse_group).with_help(group::XGROUP_HELP),
    spec("xinfo", -2, "readonly", KeySpec::new(2, 2, 1), info::parse_info).with_help(info::XINFO_HELP),
    spec("xlen", 2, "readonly fast", ONE_KEY.with("RO"), |args| {
        Ok(StreamCommand::Length(args.key(1)?).into())
    }),
    spec("xpending", -3, "readonly", ONE_KEY, pending::parse_pending),
    spec("xrange", -4, "readonly", ONE_KEY, |args| entries::parse_range(args, false)),
    spec("xread", -4, "readonly blocking movablekeys", MOVABLE_KEYS, |args| parse_read(args, false)),
    spec("xreadgroup", -7, "write blocking movablekeys", MOVABLE_KEYS.with("RO access"), |args| {
        parse_read(args, true)
    }),
    spec("xrevrange", -4, "readonly", ONE_KEY, |args| entries::parse_range(args, true)),
    spec("xsetid", -3, "write denyoom fast", ONE_KEY.with("RW update"), entries::parse_set_id),
    spec("xtrim", -4, "write", ONE_KEY.with("RW delete"), entries::parse_trim),
];

/// A command on streams. An entry is returned as an array of its ID and an array of its fields and values.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum StreamCommand {
    /// `XADD`. Replies with the ID, or nil if there is no stream.
    Add {
        key: Key,
        /// The ID of the new entry.
        id: NewId,
        /// Fields and values, alternating.
        fields: Vec<Blob>,
        /// Whether to create a missing stream.
        create: bool,
        /// What to remove afterwards.
        trim: Option<Trim>,
    },
    /// `XTRIM`. Replies with the number of removed entries.
    Trim(Key, Trim),
    /// `XDEL`. Replies with the number of removed entries.
    Delete(Key, Deferred<Vec<StreamId>>),
    /// `XLEN`. Replies with an integer.
    Length(Key),
    /// `XRANGE` and `XREVRANGE`. Replies with an array of entries.
    Range {
        key: Key,
        /// The IDs to return.
        ids: RangeInclusive<StreamId>,
        /// Whether the newest entry comes first.
        reverse: bool,
        /// The maximum number of entries.
        count: u64,
    },
    /// `XSETID`. Replies `OK`.
    SetId {
        key: Key,
        /// The ID that later entries must exceed.
        last_id: StreamId,
        /// The total number of entries ever added to the stream.
        entries_added: Option<u64>,
        /// The greatest ID that was deleted. `0-0` leaves it unchanged.
        max_deleted: StreamId,
    },
    /// `XREAD` and `XREADGROUP`. Replies with [`Reply::PairMap`] from keys to entries, or a nil array.
    Read(Box<StreamRead>),
    /// `XGROUP`, with the name of the group.
    Group(Key, Blob, GroupAction),
    /// `XACK`, with the name of the group. Replies with the number of acknowledged entries.
    Acknowledge(Key, Blob, Deferred<Vec<StreamId>>),
    /// `XPENDING`, with the name of the group. Replies with a summary if there is no query.
    Pending(Key, Blob, Option<Box<PendingQuery>>),
    /// `XCLAIM`, with the name of the group. Replies with an array of entries or IDs.
    Claim(Key, Blob, Deferred<Box<Claim>>),
    /// `XAUTOCLAIM`, with the name of the group. Replies with the cursor, the entries and the deleted IDs.
    AutoClaim(Key, Blob, Box<AutoClaim>),
    /// `XINFO`.
    Info(Key, Deferred<StreamInfo>),
    /// `XDELEX` and `XACKDEL`. Replies for each ID with 1, 2 if a group still refers to it, or -1 if it was not found.
    DeleteEach(Key, Deferred<Box<Deletion>>),
}

/// The arguments of `XREAD` and `XREADGROUP`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StreamRead {
    pub streams: Vec<(Key, Deferred<ReadPosition>)>,
    /// The maximum number of entries per stream.
    pub count: u64,
    /// The names of the group and the consumer.
    pub consumer: Option<(Blob, Blob)>,
    /// Whether delivered entries count as acknowledged (`NOACK`).
    pub auto_acknowledge: bool,
    /// How long to wait for entries. 0 means no limit.
    pub block_ms: Option<u64>,
    /// Whether the client is already waiting, in which case `XREAD` ignores a key that is not a stream.
    pub waiting: bool,
}

/// Where a [`StreamRead`] starts in a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadPosition {
    After(StreamId),
    /// `$`, or `>` in a group.
    New,
    /// `+`: at the last entry.
    Last,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Header {
    /// The number of entries.
    len: u64,
    /// The ID of the oldest entry, or `0-0` if there is none.
    first_id: StreamId,
    /// The ID that the next entry must exceed.
    last_id: StreamId,
    /// The greatest ID that `XDEL` removed.
    max_deleted: StreamId,
    entries_added: u64,
    /// The number most recently assigned to a group or a consumer.
    last_number: u64,
    /// Whether the current command has created a consumer.
    #[serde(skip)]
    has_new_consumer: bool,
}

impl HeaderState for Header {
    const TYPE: ValueType = ValueType::Stream;
    const KEEP_EMPTY: bool = true;

    fn len(stream: &Stream<'_>) -> u64 {
        stream.state.len
    }
}

type Stream<'k> = Collection<'k, Header>;

impl StreamCommand {
    pub(crate) fn keys(&self) -> Keys<'_> {
        match self {
            Self::Add { key, .. }
            | Self::Trim(key, _)
            | Self::Delete(key, _)
            | Self::DeleteEach(key, _)
            | Self::Length(key)
            | Self::Range { key, .. }
            | Self::SetId { key, .. }
            | Self::Group(key, ..)
            | Self::Acknowledge(key, ..)
            | Self::Pending(key, ..)
            | Self::Claim(key, ..)
            | Self::AutoClaim(key, ..)
            | Self::Info(key, _) => [key].into(),
            Self::Read(read) => read.streams.iter().map(|(key, _)| key).collect(),
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Read(read) => read.consumer.is_none(),
            Self::Length(_) | Self::Range { .. } | Self::Pending(..) | Self::Info(..) => true,
            Self::Add { .. }
            | Self::Trim(..)
            | Self::Delete(..)
            | Self::DeleteEach(..)
            | Self::SetId { .. }
            | Self::Group(..)
            | Self::Acknowledge(..)
            | Self::Claim(..)
            | Self::AutoClaim(..) => false,
        }
    }

    /// Returns how long a blocking command waits for entries, or `None` for other commands. 0 means no limit.
    pub fn block_timeout_ms(&self) -> Option<u64> {
        if let Self::Read(read) = self { read.block_ms } else { None }
    }

    /// Returns the keys that a blocking command waits on.
    pub fn blocking_keys(&self) -> Keys<'_> {
        if self.block_timeout_ms().is_some() { self.keys() } else { Keys::new() }
    }

    /// Returns the command to evaluate while the client waits, in which `$` and `+` are replaced by the last ID.
    pub(crate) fn resolve_positions(&self, txn: &mut Txn<'_>) -> Result<StreamCommand, Failure> {
        let Self::Read(read) = self else { return Ok(self.clone()) };
        let mut resolved = Box::new(StreamRead { waiting: true, ..StreamRead::clone(read) });
        for (key, position) in &mut resolved.streams {
            let Some(stream) = read.open(txn, key)? else { continue };
            if read.consumer.is_some() {
                read.open_group(txn, &stream, key)?;
            } else if *position == Ok(ReadPosition::New)
                || *position == Ok(ReadPosition::Last) && stream.is_empty()
            {
                *position = Ok(ReadPosition::After(stream.state.last_id));
            }
        }
        Ok(Self::Read(resolved))
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        txn.spares_watchers =
            !matches!(self, Self::Add { .. } | Self::Trim(..) | Self::Delete(..) | Self::DeleteEach(..));
        let reply = self.run(txn);
        txn.spares_watchers = false;
        reply
    }

    fn run(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            Self::Add { key, id, fields, create, trim } => {
                entries::add(txn, key, *id, fields, *create, *trim)
            }
            Self::Trim(key, trim) => entries::trim(txn, key, *trim),
            Self::Delete(key, ids) => entries::delete(txn, key, ids),
            Self::DeleteEach(key, deletion) => references::delete(txn, key, deletion),
            Self::Length(key) => Ok(integer(Stream::open(txn, key)?.map_or(0, |stream| stream.len()))),
            Self::Range { key, ids, reverse, count } => match Stream::open(txn, key)? {
                None => Ok(Reply::Array(Vec::new())),
                Some(_) if *count == 0 => Ok(Reply::NilArray),
                Some(stream) => {
                    let order = if *reverse { Order::Descending } else { Order::Ascending };
                    entries::range(txn, &stream, ids.clone(), order, *count)
                }
            },
            Self::SetId { key, last_id, entries_added, max_deleted } => {
                entries::set_id(txn, key, *last_id, *entries_added, *max_deleted)
            }
            Self::Read(read) => read.execute(txn),
            Self::Group(key, name, action) => group::execute(txn, key, name, action),
            Self::Acknowledge(key, name, ids) => pending::acknowledge(txn, key, name, ids),
            Self::Pending(key, name, None) => pending::summarize(txn, key, name),
            Self::Pending(key, name, Some(query)) => pending::list(txn, key, name, query),
            Self::Claim(key, name, claim) => pending::claim(txn, key, name, claim),
            Self::AutoClaim(key, name, claim) => pending::auto_claim(txn, key, name, claim),
            Self::Info(key, info) => info::execute(txn, key, info),
        }
    }
}

fn fail<T>(text: &'static str) -> Result<T, CommandError> {
    Err(CommandError::new(text))
}

/// Parses an integer, clamping negative values to 0.
fn parse_clamped(args: &Args<'_>, index: usize) -> Result<u64, CommandError> {
    Ok(args.integer(index)?.max(0) as u64)
}

fn parse_non_negative(args: &Args<'_>, index: usize, error: &'static str) -> Result<u64, CommandError> {
    u64::try_from(args.integer(index)?).or(fail(error))
}

fn zero_is_unlimited(count: u64) -> u64 {
    if count == 0 { u64::MAX } else { count }
}

/// `XREAD [COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]`. `XREADGROUP` also takes
/// `GROUP group consumer` and `NOACK`.
fn parse_read(args: &Args<'_>, in_group: bool) -> ParseResult {
    let mut count = u64::MAX;
    let mut consumer = None;
    let mut auto_acknowledge = false;
    let mut block_ms = None;
    let mut index = 1;
    let stream_count = loop {
        let remaining = args.len().saturating_sub(index + 1);
        index += match (&args.option(index)[..], remaining) {
            ("BLOCK", 1..) => {
                block_ms = Some(parse_block_timeout(args, args.get(index + 1))?);
                2
            }
            ("COUNT", 1..) => {
                count = zero_is_unlimited(parse_clamped(args, index + 1)?);
                2
            }
            ("STREAMS", 1..) if remaining.is_multiple_of(2) => break remaining / 2,
            ("STREAMS", 1..) => {
                let expected = if in_group { "ID or '>'" } else { "ID, '+', or '$'" };
                let name = args.name();
                return Err(format!(
                    "ERR Unbalanced '{name}' list of streams: for each stream key an {expected} must be specified."
                )
                .into());
            }
            (option @ "GROUP", 2..) | (option @ "NOACK", _) if !in_group => {
                let text = format!(
                    "ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."
                );
                return Err(text.into());
            }
            ("GROUP", 2..) => {
                consumer = Some((args.blob(index + 1), args.blob(index + 2)));
                3
            }
            ("NOACK", _) => {
                auto_acknowledge = true;
                1
            }
            _ => return Err(SYNTAX),
        };
    };
    if in_group && consumer.is_none() {
        return fail("ERR Missing GROUP option for XREADGROUP");
    }
    let streams = (index + 1..=index + stream_count)
        .map(|index| Ok((args.key(index)?, parse_read_position(args.get(index + stream_count), in_group))))
        .collect::<Result<_, CommandError>>()?;
    let read = StreamRead { streams, count, consumer, auto_acknowledge, block_ms, waiting: false };
    Ok(StreamCommand::Read(Box::new(read)).into())
}

fn parse_block_timeout(args: &Args<'_>, text: &[u8]) -> Result<u64, CommandError> {
    match parse_integer(text) {
        None => fail("ERR timeout is not an integer or out of range"),
        Some(..0) => fail("ERR timeout is negative"),
        Some(timeout) if timeout.checked_add(args.now_ms()).is_none() => fail("ERR timeout is out of range"),
        Some(timeout) => Ok(timeout as u64),
    }
}

fn parse_read_position(text: &[u8], in_group: bool) -> Result<ReadPosition, CommandError> {
    match (text, in_group) {
        (b"$", false) | (b">", true) => Ok(ReadPosition::New),
        (b"+", false) => Ok(ReadPosition::Last),
        (b"$" | b"+", true) => Err(format!(
            "ERR The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this \
             consumer by specifying a proper ID, or use the > ID to get new messages. The {0} ID would just \
             return an empty result set.",
            excerpt(text)
        )
        .into()),
        (b">", false) => fail(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
        ),
        _ => parse_id(text).map(ReadPosition::After),
    }
}

fn subcommand_arity(args: &Args<'_>) -> CommandError {
    wrong_arity(&format!("{}|{}", args.name(), args.option(1).to_ascii_lowercase()))
}

fn subcommand_syntax(args: &Args<'_>) -> CommandError {
    let command = args.option(0);
    let subcommand = excerpt(args.get(1));
    format!("ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP.")
        .into()
}

impl StreamRead {
    fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        let mut found = Vec::new();
        let reply_start = txn.budget.reply_bytes();
        for (key, position) in &self.streams {
            let Some(mut stream) = self.open(txn, key)? else { continue };
            let group = self.open_group(txn, &stream, key)?;
            let start = match position.clone()? {
                ReadPosition::After(id) => id.next(),
                ReadPosition::New => None,
                ReadPosition::Last if stream.is_empty() => None,
                ReadPosition::Last => Some(stream.tree.at(txn, stream.tree.len() - 1, entries::id_of)?),
            };
            let is_history = group.is_some() && start.is_some();
            let allowance = self.max_bytes(txn, is_history);
            let is_full = &|| txn.budget.reply_bytes() - reply_start >= allowance;
            let entries = match (group.zip(self.consumer.as_ref()), start) {
                (None, None) => continue,
                (None, Some(start)) if txn.may_stream => {
                    entries::range(txn, &stream, start..=StreamId::MAX, Order::Ascending, self.count)?
                }
                (None, Some(start)) => entries::oldest(txn, &stream, start, self.count, is_full)?,
                (Some((mut group, (_, consumer))), _) => {
                    let entries = match start {
                        Some(start) => {
                            pending::redeliver(txn, &mut stream, &group, consumer, start, self, is_full)?
                        }
                        None => pending::deliver(txn, &mut stream, &mut group, consumer, self, is_full)?,
                    };
                    pending::save_if_changed(txn, stream)?;
                    Reply::Array(entries)
                }
            };
            if is_history || !matches!(&entries, Reply::Array(entries) if entries.is_empty()) {
                found.push((txn.bulk(key.name().to_vec().into())?, entries));
            }
        }
        Ok(if found.is_empty() { Reply::NilArray } else { Reply::PairMap(found) })
    }

    /// Returns the size of the reply after which each further stream contributes only one entry. A reader continues
    /// where it stopped, so it is better served with fewer entries than with an error.
    fn max_bytes(&self, txn: &Txn<'_>, is_history: bool) -> u64 {
        /// The other writes wait while a consumer takes this much.
        const MAX_BYTES_WITHOUT_COUNT: u64 = 8 << 20;
        let max_bytes = txn.config().long.written_bytes / 4;
        let continues =
            self.count == u64::MAX && !is_history && (self.consumer.is_some() || self.block_ms.is_some());
        if continues { max_bytes.min(MAX_BYTES_WITHOUT_COUNT) } else { max_bytes }
    }

    /// Opens the stream at `key`, treating a missing key as an empty stream. If the client is already waiting in
    /// `XREAD`, returns `None` instead for any key that does not hold a stream.
    fn open<'k>(&self, txn: &mut Txn<'_>, key: &'k Key) -> Result<Option<Stream<'k>>, Failure> {
        let entry = txn.lookup(key)?;
        let is_stream = entry.meta().is_some_and(|meta| meta.value_type == ValueType::Stream);
        if self.waiting && self.consumer.is_none() && !is_stream {
            return Ok(None);
        }
        Stream::from_entry(txn, entry).map(Some)
    }

    /// Opens the consumer group for `XREADGROUP`. Returns `None` for `XREAD`.
    fn open_group(&self, txn: &Txn<'_>, stream: &Stream<'_>, key: &Key) -> Result<Option<Group>, Failure> {
        let Some((name, _)) = &self.consumer else { return Ok(None) };
        match Group::open(txn, stream, name)? {
            None => Err(group::no_key_or_group(key, name, " in XREADGROUP with GROUP option")),
            group => Ok(group),
        }
    }
}

fn integer(number: u64) -> Reply {
    Reply::Integer(number.try_into().unwrap_or(i64::MAX))
}

fn encode(value: &impl Serialize) -> Result<Blob, Failure> {
    codec::encode(value).map(Blob::from).map_err(|_| malformed())
}

fn decode<T: DeserializeOwned>(bytes: &Blob) -> Result<T, Failure> {
    codec::decode(&bytes.0).map_err(|_| malformed())
}
