//! Commands on sets. See the `dictionary` module for the storage layout.

use super::args::{Args, SYNTAX};
use super::spec::{ALL_KEYS, CommandSpec, MOVABLE_KEYS, ONE_KEY, ParseResult, TWO_KEYS, spec};
use crate::encoding::codec::Blob;
use crate::kv::model::number::parse_integer;
use crate::kv::model::{CommandError, Failure, Key, Keys, NotifyFlags, Reply, Selection, malformed};
use crate::kv::txn::collection::dictionary::{Dictionary, Field};
use crate::kv::txn::collection::hashed::{ScanOptions, scan_reply};
use crate::kv::txn::{KeyEntry, Txn};
use foldhash::HashSet;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

type Members<'k> = Dictionary<'k, true>;

const READ: &str = "readonly fast";
const STORE: &str = "write denyoom";

pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("sadd", -3, "write denyoom fast", ONE_KEY.with("RW insert"), |args| {
        Ok(SetCommand::Add { key: args.key(1)?, members: args.blobs(2) }.into())
    }),
    spec("scard", 2, READ, ONE_KEY.with("RO"), |args| Ok(SetCommand::Length(args.key(1)?).into())),
    spec("sdiff", -2, "readonly", ALL_KEYS, |args| parse_combine(args, SetOperation::Difference)),
    spec("sdiffstore", -3, STORE, ALL_KEYS.with_first("OW update", "RO access"), |args| {
        parse_store(args, SetOperation::Difference)
    }),
    spec("sinter", -2, "readonly", ALL_KEYS, |args| parse_combine(args, SetOperation::Intersection)),
    spec("sintercard", -3, "readonly movablekeys", MOVABLE_KEYS, parse_intersection_length),
    spec("sinterstore", -3, STORE, ALL_KEYS.with_first("OW update", "RO access"), |args| {
        parse_store(args, SetOperation::Intersection)
    }),
    spec("sismember", 3, READ, ONE_KEY.with("RO"), |args| {
        Ok(SetCommand::Contains { key: args.key(1)?, member: args.blob(2) }.into())
    }),
    spec("smembers", 2, "readonly", ONE_KEY, |args| Ok(SetCommand::Members(args.key(1)?).into())),
    spec("smismember", -3, READ, ONE_KEY, |args| {
        Ok(SetCommand::ContainsMany { key: args.key(1)?, members: args.blobs(2) }.into())
    }),
    spec("smove", 4, "write fast", TWO_KEYS.with_first("RW access delete", "RW insert"), |args| {
        Ok(SetCommand::Move { from: args.key(1)?, to: args.key(2)?, member: args.blob(3) }.into())
    }),
    spec("spop", -2, "write fast", ONE_KEY.with("RW access delete"), parse_pop),
    spec("srandmember", -2, "readonly", ONE_KEY, parse_random),
    spec("srem", -3, "write fast", ONE_KEY.with("RW delete"), |args| {
        Ok(SetCommand::Remove { key: args.key(1)?, members: args.blobs(2) }.into())
    }),
    spec("sscan", -3, "readonly", ONE_KEY, |args| {
        Ok(SetCommand::Scan { options: args.scan_options()?, key: args.key(1)? }.into())
    }),
    spec("sunion", -2, "readonly", ALL_KEYS, |args| parse_combine(args, SetOperation::Union)),
    spec("sunionstore", -3, STORE, ALL_KEYS.with_first("OW update", "RO access"), |args| {
        parse_store(args, SetOperation::Union)
    }),
];

/// A command on sets.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SetCommand {
    /// `SADD`. Replies with the number of new members.
    Add {
        key: Key,
        /// The members to add.
        members: Vec<Blob>,
    },
    /// `SREM`. Replies with the number of members that existed.
    Remove {
        key: Key,
        /// The members to remove.
        members: Vec<Blob>,
    },
    /// `SMOVE`. Replies 1 or 0.
    Move {
        /// The source.
        from: Key,
        /// The destination.
        to: Key,
        /// The member to move.
        member: Blob,
    },
    /// `SCARD`. Replies with an integer.
    Length(Key),
    /// `SMEMBERS`. Replies with a set.
    Members(Key),
    /// `SISMEMBER`. Replies 1 or 0.
    Contains {
        key: Key,
        /// The member to look for.
        member: Blob,
    },
    /// `SMISMEMBER`. Replies with an array of 1 or 0.
    ContainsMany {
        key: Key,
        /// The members to look for.
        members: Vec<Blob>,
    },
    /// `SPOP`. Replies with a set if a count is given, and with a member or nil otherwise.
    Pop {
        key: Key,
        /// The maximum number of members.
        count: Option<u64>,
    },
    /// `SRANDMEMBER`. Replies with an array if a count is given, and with a member or nil otherwise.
    Random {
        key: Key,
        /// The maximum number of members. If it is negative, exactly `-count` members are returned, and the same
        /// member may appear more than once.
        count: Option<i64>,
    },
    /// `SSCAN`. Replies with the next cursor and an array of members.
    Scan {
        key: Key,
        /// The page to return.
        options: ScanOptions,
    },
    /// `SUNION`, `SINTER` and `SDIFF`, which reply with a set, and their `STORE` variants, which reply with its
    /// size.
    Combine {
        /// How the sets are combined.
        operation: SetOperation,
        keys: Vec<Key>,
        /// The key to store the result in. Any existing value is replaced.
        destination: Option<Key>,
    },
    /// `SINTERCARD`. Replies with an integer.
    IntersectionLength {
        keys: Vec<Key>,
        /// The count at which to stop. 0 means no limit.
        limit: u64,
    },
}

/// An operation on several sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetOperation {
    /// The members that are in at least one set.
    Union,
    /// The members that are in every set.
    Intersection,
    /// The members of the first set that are not in any other set.
    Difference,
}

impl SetCommand {
    pub(crate) fn keys(&self) -> Keys<'_> {
        match self {
            Self::Add { key, .. }
            | Self::Remove { key, .. }
            | Self::Length(key)
            | Self::Members(key)
            | Self::Contains { key, .. }
            | Self::ContainsMany { key, .. }
            | Self::Pop { key, .. }
            | Self::Random { key, .. }
            | Self::Scan { key, .. } => [key].into(),
            Self::Move { from, to, .. } => [from, to].into(),
            Self::Combine { keys, destination, .. } => destination.iter().chain(keys).collect(),
            Self::IntersectionLength { keys, .. } => keys.iter().collect(),
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Length(_)
            | Self::Members(_)
            | Self::Contains { .. }
            | Self::ContainsMany { .. }
            | Self::Random { .. }
            | Self::Scan { .. }
            | Self::Combine { destination: None, .. }
            | Self::IntersectionLength { .. } => true,
            Self::Add { .. }
            | Self::Remove { .. }
            | Self::Move { .. }
            | Self::Pop { .. }
            | Self::Combine { destination: Some(_), .. } => false,
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            Self::Add { key, members } => add(txn, key, members),
            Self::Remove { key, members } => Members::open(txn, key)?.remove_and_save(txn, members),
            Self::Move { from, to, member } => {
                txn.without_growth(|txn| move_member(txn, from, to, member)).map(Reply::from_bool)
            }
            Self::Length(key) => Ok(Reply::Integer(Members::open(txn, key)?.len() as i64)),
            Self::Members(key) => {
                let set = Members::open(txn, key)?;
                let selection = Selection::Set { cursor: 0, count: set.len() };
                txn.reply_with(key, selection, |selection, is_full| {
                    read_members(txn, &set, selection, is_full)
                })
            }
            Self::Contains { key, member } => {
                Members::open(txn, key)?.contains(txn, member).map(Reply::from_bool)
            }
            Self::ContainsMany { key, members } => {
                let set = Members::open(txn, key)?;
                let replies = members.iter().map(|member| set.contains(txn, member).map(Reply::from_bool));
                replies.collect::<Result<_, _>>().map(Reply::Array)
            }
            Self::Pop { key, count } => {
                let popped = pop(txn, key, count.unwrap_or(1))?;
                Ok(if count.is_some() { Reply::Set(popped) } else { first_or_nil(popped) })
            }
            Self::Random { key, count } => {
                let picked = Members::open(txn, key)?.sample(txn, count.unwrap_or(1))?;
                let picked = names(txn, &picked)?;
                Ok(if count.is_some() { Reply::Array(picked) } else { first_or_nil(picked) })
            }
            Self::Scan { key, options } => {
                let (cursor, members) = Members::open(txn, key)?.scan(txn, options)?;
                Ok(scan_reply(cursor, names(txn, &members)?))
            }
            Self::Combine { operation, keys, destination } => {
                let members = txn.with_scratch_memory(|txn| combine(txn, *operation, keys))?;
                match destination {
                    Some(destination) => store(txn, destination, &members, *operation),
                    None => members
                        .into_iter()
                        .map(|member| txn.bulk(member))
                        .collect::<Result<_, _>>()
                        .map(set_reply),
                }
            }
            Self::IntersectionLength { keys, limit } => txn.with_scratch_memory(|txn| {
                let sets = open_all(txn, keys)?;
                let mut count = 0;
                intersect(txn, sets, |_| {
                    count += 1;
                    Ok(if count == *limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
                })?;
                Ok(Reply::Integer(count as i64))
            }),
        }
    }
}

fn parse_combine(args: &Args<'_>, operation: SetOperation) -> ParseResult {
    Ok(SetCommand::Combine { operation, keys: args.keys(1..args.len())?, destination: None }.into())
}

fn parse_store(args: &Args<'_>, operation: SetOperation) -> ParseResult {
    let destination = Some(args.key(1)?);
    Ok(SetCommand::Combine { operation, keys: args.keys(2..args.len())?, destination }.into())
}

/// `SINTERCARD numkeys key [key ...] [LIMIT limit]`
fn parse_intersection_length(args: &Args<'_>) -> ParseResult {
    let count = args.at_least(1, 1, "ERR numkeys should be greater than 0")?;
    if count > args.len() as u64 - 2 {
        return Err(CommandError::new("ERR Number of keys can't be greater than number of args"));
    }
    let end = 2 + count as usize;
    let mut limit = 0;
    for index in (end..args.len()).step_by(2) {
        if args.option(index) != "LIMIT" || index + 1 == args.len() {
            return Err(SYNTAX);
        }
        limit = args.at_least(index + 1, 0, "ERR LIMIT can't be negative")?;
    }
    Ok(SetCommand::IntersectionLength { keys: args.keys(2..end)?, limit }.into())
}

/// `SPOP key [count]`
fn parse_pop(args: &Args<'_>) -> ParseResult {
    let count = match args.len() {
        2 => None,
        3 => Some(args.at_least(2, 0, "ERR value is out of range, must be positive")?),
        _ => return Err(SYNTAX),
    };
    Ok(SetCommand::Pop { key: args.key(1)?, count }.into())
}

/// `SRANDMEMBER key [count]`
fn parse_random(args: &Args<'_>) -> ParseResult {
    if args.len() > 3 {
        return Err(SYNTAX);
    }
    Ok(SetCommand::Random { count: args.random_count("")?.map(|(count, _)| count), key: args.key(1)? }.into())
}

/// A read-only view of a set. A missing key is treated as an empty set.
#[derive(Debug)]
pub(crate) struct SetReader<'k>(Members<'k>);

impl<'k> SetReader<'k> {
    /// Charges the set's memory usage to the transaction's budget, because a command can have thousands of sets
    /// open.
    pub(crate) fn from_entry(txn: &Txn<'_>, entry: KeyEntry<'k>) -> Result<SetReader<'k>, Failure> {
        let members = Members::from_entry(txn, entry)?;
        txn.budget.charge_work(members.packed_memory())?;
        txn.charge_reply(size_of::<SetReader<'_>>() as u64 + members.packed_memory())?;
        Ok(SetReader(members))
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.len()
    }

    pub(crate) fn contains(&self, txn: &Txn<'_>, member: &[u8]) -> Result<bool, Failure> {
        self.0.contains(txn, member)
    }

    pub(crate) fn for_each(
        &self,
        txn: &Txn<'_>,
        mut visit: impl FnMut(Blob) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        self.0.for_each(txn, |field| visit(field.name))
    }

    pub(super) fn is_integer_set(&self, txn: &Txn<'_>) -> Result<bool, Failure> {
        Ok(self.0.as_intset(txn)?.is_some())
    }
}

/// Implements [`super::pieces::read_piece`].
pub(super) fn read_piece(
    txn: &Txn<'_>,
    entry: KeyEntry<'_>,
    selection: &mut Selection,
    is_full: &dyn Fn() -> bool,
) -> Result<Reply, Failure> {
    read_members(txn, &Members::from_entry(txn, entry)?, selection, is_full)
}

fn read_members(
    txn: &Txn<'_>,
    set: &Members<'_>,
    selection: &mut Selection,
    is_full: &dyn Fn() -> bool,
) -> Result<Reply, Failure> {
    let Selection::Set { cursor, count } = selection else { return Err(malformed()) };
    set.read_piece(txn, (cursor, count), is_full, |member| member.name_reply(txn)).map(set_reply)
}

fn set_reply(mut members: Vec<Reply>) -> Reply {
    /// Redis returns sets of up to this many integers in ascending order, and some clients rely on it.
    const MAX_SORTED_LEN: usize = 512;
    let integer = |member: &Reply| if let Reply::Bytes(bytes) = member { parse_integer(bytes) } else { None };
    if members.len() <= MAX_SORTED_LEN && members.iter().all(|member| integer(member).is_some()) {
        members.sort_by_cached_key(integer);
    }
    Reply::Set(members)
}

fn names(txn: &Txn<'_>, members: &[Field]) -> Result<Vec<Reply>, Failure> {
    members.iter().map(|member| member.name_reply(txn)).collect()
}

fn first_or_nil(replies: Vec<Reply>) -> Reply {
    replies.into_iter().next().unwrap_or(Reply::Nil)
}

fn add(txn: &mut Txn<'_>, key: &Key, members: &[Blob]) -> Result<Reply, Failure> {
    let mut set = Members::open(txn, key)?;
    let added = insert_all(txn, &mut set, members)?;
    if added > 0 {
        set.save(txn, "sadd")?;
    }
    Ok(Reply::Integer(added))
}

fn insert_all(txn: &mut Txn<'_>, set: &mut Members<'_>, members: &[Blob]) -> Result<i64, Failure> {
    members.iter().map(|member| set.insert(txn, member, Blob::default()).map(i64::from)).sum()
}

fn move_member(txn: &mut Txn<'_>, from: &Key, to: &Key, member: &Blob) -> Result<bool, Failure> {
    let mut source = Members::open(txn, from)?;
    if from == to {
        return source.contains(txn, member);
    }
    if source.len() == 0 {
        return source.remove(txn, member);
    }
    let mut destination = Members::open(txn, to)?;
    if !source.remove(txn, member)? {
        return Ok(false);
    }
    source.save(txn, "srem")?;
    if destination.insert(txn, member, Blob::default())? {
        destination.save(txn, "sadd")?;
    }
    Ok(true)
}

fn pop(txn: &mut Txn<'_>, key: &Key, count: u64) -> Result<Vec<Reply>, Failure> {
    let mut set = Members::open(txn, key)?;
    let mut picked = txn.with_scratch_memory(|txn| set.sample(txn, count.min(set.len()) as i64))?;
    let replies = names(txn, &picked)?;
    if picked.is_empty() {
        return Ok(replies);
    }
    if count >= set.len() {
        txn.notify(NotifyFlags::SET, "spop", key)?;
        return set.destroy(txn).map(|()| replies);
    }
    picked.sort_by_cached_key(|member| member.position());
    picked.iter().try_for_each(|member| set.remove_found(txn, member))?;
    set.save(txn, "spop").map(|()| replies)
}

fn open_all<'k>(txn: &mut Txn<'_>, keys: &'k [Key]) -> Result<Vec<SetReader<'k>>, Failure> {
    keys.iter().map(|key| txn.lookup(key).and_then(|entry| SetReader::from_entry(txn, entry))).collect()
}

/// Charges the budget for the memory of the result.
fn combine(txn: &mut Txn<'_>, operation: SetOperation, keys: &[Key]) -> Result<Vec<Blob>, Failure> {
    let sets = open_all(txn, keys)?;
    let txn = &*txn;
    let mut members = HashSet::default();
    let mut add = |member: Blob| {
        // A slice would keep its row or header in memory.
        if !members.contains(&member) {
            txn.charge_reply((2 * size_of::<Blob>() + member.len()) as u64)?;
            members.insert(Blob::from(member.to_vec()));
        }
        Ok(ControlFlow::Continue(()))
    };
    match (operation, sets.split_first()) {
        (SetOperation::Union, _) | (_, None) => {
            sets.iter().try_for_each(|set| set.for_each(txn, &mut add))?
        }
        (SetOperation::Intersection, _) => intersect(txn, sets, add)?,
        (SetOperation::Difference, Some((first, others))) => {
            // Look the members up in the larger sets, and iterate over the smaller ones.
            let (larger, smaller): (Vec<_>, Vec<_>) =
                others.iter().partition(|other| other.len() >= first.len());
            first.for_each(txn, |member| {
                for other in &larger {
                    if other.contains(txn, &member)? {
                        return Ok(ControlFlow::Continue(()));
                    }
                }
                add(member)
            })?;
            for other in smaller {
                other.for_each(txn, |member| {
                    members.remove(&member);
                    Ok(ControlFlow::Continue(()))
                })?;
            }
        }
    }
    let mut members = Vec::from_iter(members);
    members.sort_unstable();
    Ok(members)
}

/// Visits the common members. The cost depends only on the smallest set.
fn intersect(
    txn: &Txn<'_>,
    mut sets: Vec<SetReader<'_>>,
    mut visit: impl FnMut(Blob) -> Result<ControlFlow<()>, Failure>,
) -> Result<(), Failure> {
    sets.sort_by_key(SetReader::len);
    let Some((smallest, others)) = sets.split_first() else { return Ok(()) };
    smallest.for_each(txn, |member| {
        for other in others {
            if !other.contains(txn, &member)? {
                return Ok(ControlFlow::Continue(()));
            }
        }
        visit(member)
    })
}

fn store(txn: &mut Txn<'_>, key: &Key, members: &[Blob], operation: SetOperation) -> Result<Reply, Failure> {
    let mut set = Members::replace(txn, key)?;
    let length = insert_all(txn, &mut set, members)?;
    let event = match operation {
        SetOperation::Union => "sunionstore",
        SetOperation::Intersection => "sinterstore",
        SetOperation::Difference => "sdiffstore",
    };
    set.save(txn, event).map(|()| Reply::Integer(length))
}
