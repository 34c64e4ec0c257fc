//! Commands on sorted sets.
//!
//! The order of the members is a [tree](crate::kv::tree) whose keys are the score followed by the name, so every range
//! is a range of ranks. Each member also has a [`hashed`] row that holds its score. A small set is *packed*: it has no
//! such rows until it has grown.

mod combine;
mod export;
mod position;
mod range;
mod table;

pub use combine::{Aggregate, Combination, Operation};
pub(in crate::kv) use export::export;
pub use range::{Interval, LexBound, RangeQuery, ScoreBound};
pub(super) use table::{Member, SortedSet};

use crate::codec::Blob;
use crate::kv::model::number::format_double;
use crate::kv::model::{CommandError, Failure, Key, Keys, Order, Reply, Selection, malformed};
use crate::kv::txn::hashed::{self, SMALL_COLLECTION_LEN, ScanOptions, scan_reply};
use crate::kv::txn::{KeyEntry, Txn};
use serde::{Deserialize, Serialize};
use smallvec::smallvec;
use std::ops::ControlFlow;

/// One of the two ends of a sorted set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Extreme {
    /// The lowest score.
    Min,
    /// The highest score.
    Max,
}

/// The options of `ZADD`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddOptions {
    /// `NX`: never update a member.
    pub only_new: bool,
    /// `XX`: never add a member.
    pub only_existing: bool,
    /// `GT`: never lower a score.
    pub only_greater: bool,
    /// `LT`: never raise a score.
    pub only_less: bool,
    /// `CH`: also count updated members in the reply.
    pub count_updated: bool,
    /// `INCR`: add to the score, and reply with the result or nil.
    pub increment: bool,
}

/// A command on sorted sets. Members with scores are returned as [`Reply::Pairs`]. No score may be NaN.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SortedSetCommand {
    /// `ZADD` and `ZINCRBY`. Replies with the number of new members, unless `CH` or `INCR` is set.
    Add {
        key: Key,
        options: AddOptions,
        /// The scores and members.
        members: Vec<(f64, Blob)>,
    },
    /// `ZREM`. Replies with the number of removed members.
    Remove { key: Key, members: Vec<Blob> },
    /// `ZREMRANGEBYRANK`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX`. Replies like `Remove`.
    RemoveRange {
        key: Key,
        /// The members.
        interval: Interval,
    },
    /// `ZPOPMIN` and `ZPOPMAX`. Replies with pairs, or with a flat array if there is no count.
    Pop {
        key: Key,
        /// Where to remove members.
        end: Extreme,
        /// The maximum number of members.
        count: Option<u64>,
    },
    /// `BZPOPMIN`, `BZPOPMAX`, `ZMPOP` and `BZMPOP`. Pops from the first key that exists. Replies with that key's
    /// name followed by a member and its score or, if a count is given, by an array of such pairs. Replies with a
    /// nil array if none of the keys exist.
    PopFirst {
        keys: Vec<Key>,
        /// Where to remove members.
        end: Extreme,
        /// The maximum number of members.
        count: Option<u64>,
        /// See [`SortedSetCommand::block_timeout_ms`].
        timeout_ms: Option<u64>,
    },
    /// `ZCARD`. Replies with an integer.
    Length(Key),
    /// `ZSCORE`. Replies with a double or nil.
    Score { key: Key, member: Blob },
    /// `ZMSCORE`. Replies with an array in which each element is a double or nil.
    Scores { key: Key, members: Vec<Blob> },
    /// `ZRANK` and `ZREVRANK`. Replies with an integer or nil.
    Rank {
        key: Key,
        member: Blob,
        /// The end that has rank 0.
        from: Extreme,
        /// Whether to reply with an array of the rank and the score.
        with_score: bool,
    },
    /// `ZCOUNT` and `ZLEXCOUNT`. Replies with an integer.
    Count {
        key: Key,
        /// The members.
        interval: Interval,
    },
    /// `ZRANGE` and its older forms. Replies with the members.
    Range {
        key: Key,
        /// The members.
        query: RangeQuery,
        /// Whether to return scores.
        with_scores: bool,
    },
    /// `ZRANGESTORE`. Replies with the size of the result.
    StoreRange {
        /// The key to replace.
        destination: Key,
        /// The key to read.
        source: Key,
        /// The members.
        query: RangeQuery,
    },
    /// `ZUNION`, `ZINTER`, `ZDIFF`, their `STORE` forms and `ZINTERCARD`.
    Combine {
        /// The set to compute.
        combination: Combination,
        /// What to do with the result. Redis reports an invalid option only after it has checked the inputs' types.
        output: Result<Output, CommandError>,
    },
    /// `ZRANDMEMBER`. Replies with the members, or with one member or nil if there is no count.
    Random {
        key: Key,
        /// The number of members, and whether to return their scores. A negative number allows the same member to
        /// be returned more than once.
        count: Option<(i64, bool)>,
    },
    /// `ZSCAN`. Replies with a cursor and a flat array of members and scores.
    Scan {
        key: Key,
        /// The cursor and the options.
        options: ScanOptions,
    },
}

/// What to do with the result of a [`Combination`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Output {
    /// Replies with the members of the result.
    Members {
        /// Whether to return scores.
        with_scores: bool,
    },
    /// Replies with the size of the result.
    Count {
        /// The size at which an intersection stops. At least 1.
        limit: u64,
    },
    /// Stores the result in this key, replacing any existing value, and replies with the size of the result.
    Store(Key),
}

impl SortedSetCommand {
    /// Returns how long a blocking command waits for a member, or `None` for other commands. 0 means no limit.
    pub fn block_timeout_ms(&self) -> Option<u64> {
        if let Self::PopFirst { timeout_ms, .. } = self { *timeout_ms } else { None }
    }

    /// Returns the keys that a blocking command waits on.
    pub fn blocking_keys(&self) -> Keys<'_> {
        if let Self::PopFirst { keys, .. } = self { keys.iter().collect() } else { Keys::new() }
    }

    pub(crate) fn keys(&self) -> Keys<'_> {
        match self {
            Self::Add { key, .. }
            | Self::Remove { key, .. }
            | Self::RemoveRange { key, .. }
            | Self::Pop { key, .. }
            | Self::Length(key)
            | Self::Score { key, .. }
            | Self::Scores { key, .. }
            | Self::Rank { key, .. }
            | Self::Count { key, .. }
            | Self::Range { key, .. }
            | Self::Random { key, .. }
            | Self::Scan { key, .. } => smallvec![key],
            Self::PopFirst { keys, .. } => keys.iter().collect(),
            Self::StoreRange { destination, source, .. } => smallvec![destination, source],
            Self::Combine { combination, output } => {
                let destination = if let Ok(Output::Store(key)) = output { Some(key) } else { None };
                destination.into_iter().chain(combination.inputs.iter().map(|(key, _)| key)).collect()
            }
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Length(_)
            | Self::Score { .. }
            | Self::Scores { .. }
            | Self::Rank { .. }
            | Self::Count { .. }
            | Self::Range { .. }
            | Self::Combine { output: Ok(Output::Members { .. } | Output::Count { .. }) | Err(_), .. }
            | Self::Random { .. }
            | Self::Scan { .. } => true,
            Self::Add { .. }
            | Self::Remove { .. }
            | Self::RemoveRange { .. }
            | Self::Pop { .. }
            | Self::PopFirst { .. }
            | Self::StoreRange { .. }
            | Self::Combine { output: Ok(Output::Store(_)), .. } => false,
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            Self::Add { key, options, members } => add(txn, key, *options, members),
            Self::Remove { key, members } => remove(txn, key, members).map(integer),
            Self::RemoveRange { key, interval } => remove_range(txn, key, interval).map(integer),
            Self::Pop { key, end, count } => {
                let popped = pop(txn, key, *end, count.unwrap_or(1))?;
                Ok(if count.is_some() {
                    Reply::Pairs(popped)
                } else {
                    Reply::Array(flatten(popped).collect())
                })
            }
            Self::PopFirst { keys, end, count, .. } => pop_first(txn, keys, *end, *count),
            Self::Length(key) => Ok(integer(SortedSet::open_or_new(txn, key)?.len())),
            Self::Score { key, member } => {
                Ok(SortedSet::open_or_new(txn, key)?.score(txn, member)?.map_or(Reply::Nil, Reply::Double))
            }
            Self::Scores { key, members } => scores(txn, key, members),
            Self::Rank { key, member, from, with_score } => rank(txn, key, member, *from, *with_score),
            Self::Count { key, interval } => {
                let ranks = SortedSet::open_or_new(txn, key)?.ranks_of(txn, interval)?;
                Ok(integer(ranks.end - ranks.start))
            }
            Self::Range { key, query, with_scores } => {
                let set = SortedSet::open_or_new(txn, key)?;
                let (ranks, order) = set.select(txn, query)?;
                let selection = Selection::SortedSet { ranks, order, with_scores: *with_scores };
                txn.reply_with(key, selection, |selection, is_full| {
                    read_members(txn, &set, selection, is_full)
                })
            }
            Self::StoreRange { destination, source, query } => {
                let set = SortedSet::open_or_new(txn, source)?;
                let (ranks, _) = set.select(txn, query)?;
                let members = txn.with_scratch_memory(|txn| set.at_ranks(txn, ranks, Order::Ascending))?;
                store(txn, destination, &members, "zrangestore")
            }
            Self::Combine { combination, output } => combine(txn, combination, output),
            Self::Random { key, count } => random(txn, key, *count),
            Self::Scan { key, options } => scan(txn, key, options),
        }
    }
}

fn integer(count: u64) -> Reply {
    Reply::Integer(count as i64)
}

fn pair(txn: &Txn<'_>, member: Member) -> Result<(Reply, Reply), Failure> {
    txn.charge_reply(size_of::<Reply>() as u64)?;
    Ok((txn.bulk(member.name)?, Reply::Double(member.score)))
}

fn pairs(txn: &Txn<'_>, members: Vec<Member>) -> Result<Vec<(Reply, Reply)>, Failure> {
    members.into_iter().map(|member| pair(txn, member)).collect()
}

fn flatten(pairs: Vec<(Reply, Reply)>) -> impl Iterator<Item = Reply> {
    pairs.into_iter().flat_map(<[Reply; 2]>::from)
}

fn members_reply(txn: &Txn<'_>, members: Vec<Member>, with_scores: bool) -> Result<Reply, Failure> {
    if with_scores {
        return pairs(txn, members).map(Reply::Pairs);
    }
    members.into_iter().map(|member| txn.bulk(member.name)).collect::<Result<_, _>>().map(Reply::Array)
}

/// Implements [`super::pieces::read_piece`].
pub(super) fn read_piece(
    txn: &Txn<'_>,
    entry: KeyEntry<'_>,
    selection: &mut Selection,
    is_full: &dyn Fn() -> bool,
) -> Result<Reply, Failure> {
    read_members(txn, &SortedSet::from_entry(txn, entry)?, selection, is_full)
}

fn read_members(
    txn: &Txn<'_>,
    set: &SortedSet<'_>,
    selection: &mut Selection,
    is_full: &dyn Fn() -> bool,
) -> Result<Reply, Failure> {
    let Selection::SortedSet { ranks, order, with_scores } = selection else { return Err(malformed()) };
    let (mut names, mut pairs) = (Vec::new(), Vec::new());
    set.walk(txn, ranks.clone(), *order, |member| {
        order.next(ranks);
        match with_scores {
            true => pairs.push(pair(txn, member)?),
            false => names.push(txn.bulk(member.name)?),
        }
        Ok(if is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(if *with_scores { Reply::Pairs(pairs) } else { Reply::Array(names) })
}

/// Returns the score that `ZADD` gives a member, or `None` if an option prevents the change.
fn new_score(options: AddOptions, old: Option<f64>, argument: f64) -> Result<Option<f64>, CommandError> {
    let Some(old) = old else { return Ok((!options.only_existing).then_some(argument)) };
    if options.only_new {
        return Ok(None);
    }
    let score = if options.increment { old + argument } else { argument };
    if score.is_nan() {
        return Err(CommandError::new("ERR resulting score is not a number (NaN)"));
    }
    let is_prevented = (options.only_greater && score <= old) || (options.only_less && score >= old);
    Ok((!is_prevented).then_some(score))
}

fn add(txn: &mut Txn<'_>, key: &Key, options: AddOptions, members: &[(f64, Blob)]) -> Result<Reply, Failure> {
    let mut set = SortedSet::open_or_new(txn, key)?;
    let (old_len, mut changed, mut result) = (set.len(), 0, None);
    for (argument, name) in members {
        if argument.is_nan() {
            return Err(CommandError::NOT_A_FLOAT.into());
        }
        let old = set.score(txn, name)?;
        result = new_score(options, old, *argument)?;
        if let Some(score) = result.filter(|score| old != Some(*score)) {
            set.set_score(txn, name, old, score)?;
            changed += 1;
        }
    }
    let count = if options.count_updated { changed } else { set.len() - old_len };
    if changed > 0 {
        set.save_as(txn, if options.increment { "zincr" } else { "zadd" })?;
    }
    Ok(if options.increment { result.map_or(Reply::Nil, Reply::Double) } else { integer(count) })
}

fn remove(txn: &mut Txn<'_>, key: &Key, members: &[Blob]) -> Result<u64, Failure> {
    let Some(mut set) = SortedSet::open(txn, key)? else { return Ok(0) };
    let mut removed = 0;
    for name in members {
        if let Some(score) = set.score(txn, name)? {
            set.remove_member(txn, name, score)?;
            removed += 1;
        }
    }
    if removed > 0 {
        set.save_as(txn, "zrem")?;
    }
    Ok(removed)
}

fn remove_range(txn: &mut Txn<'_>, key: &Key, interval: &Interval) -> Result<u64, Failure> {
    let mut set = SortedSet::open_or_new(txn, key)?;
    let ranks = set.ranks_of(txn, interval)?;
    if !ranks.is_empty() {
        set.remove_ranks(txn, ranks.clone())?;
        let event = match interval {
            Interval::Rank(..) => "zremrangebyrank",
            Interval::Score(..) => "zremrangebyscore",
            Interval::Lex(..) => "zremrangebylex",
        };
        set.save_as(txn, event)?;
    }
    Ok(ranks.end - ranks.start)
}

fn pop(txn: &mut Txn<'_>, key: &Key, end: Extreme, count: u64) -> Result<Vec<(Reply, Reply)>, Failure> {
    let mut set = SortedSet::open_or_new(txn, key)?;
    let (ranks, order) = match end {
        Extreme::Min => (0..count.min(set.len()), Order::Ascending),
        Extreme::Max => (set.len().saturating_sub(count)..set.len(), Order::Descending),
    };
    let members = txn.with_scratch_memory(|txn| set.at_ranks(txn, ranks.clone(), order))?;
    if !ranks.is_empty() {
        set.remove_ranks(txn, ranks)?;
        set.save_as(txn, if end == Extreme::Min { "zpopmin" } else { "zpopmax" })?;
    }
    pairs(txn, members)
}

fn pop_first(txn: &mut Txn<'_>, keys: &[Key], end: Extreme, count: Option<u64>) -> Result<Reply, Failure> {
    for key in keys {
        let popped = pop(txn, key, end, count.unwrap_or(1))?;
        if popped.is_empty() {
            continue;
        }
        let mut reply = vec![txn.bulk(key.name().to_vec().into())?];
        if count.is_some() {
            let nested = popped.into_iter().map(|(member, score)| Reply::Array(vec![member, score]));
            reply.push(Reply::Array(nested.collect()));
        } else {
            reply.extend(flatten(popped));
        }
        return Ok(Reply::Array(reply));
    }
    Ok(Reply::NilArray)
}

fn scores(txn: &mut Txn<'_>, key: &Key, members: &[Blob]) -> Result<Reply, Failure> {
    let set = SortedSet::open_or_new(txn, key)?;
    txn.charge_reply((members.len() * size_of::<Reply>()) as u64)?;
    let scores = members.iter().map(|name| Ok(set.score(txn, name)?.map_or(Reply::Nil, Reply::Double)));
    scores.collect::<Result<_, _>>().map(Reply::Array)
}

fn rank(
    txn: &mut Txn<'_>,
    key: &Key,
    name: &[u8],
    from: Extreme,
    with_score: bool,
) -> Result<Reply, Failure> {
    let set = SortedSet::open_or_new(txn, key)?;
    let Some(score) = set.score(txn, name)? else {
        return Ok(if with_score { Reply::NilArray } else { Reply::Nil });
    };
    let below = set.tree.search(txn, &position::position(score, name))?.map_err(|_| malformed())?;
    let rank = integer(if from == Extreme::Min { below } else { set.len().saturating_sub(below + 1) });
    Ok(if with_score { Reply::Array(vec![rank, Reply::Double(score)]) } else { rank })
}

/// Replaces `key` with `members`, and replies with their number.
pub(super) fn store(
    txn: &mut Txn<'_>,
    key: &Key,
    members: &[Member],
    event: &'static str,
) -> Result<Reply, Failure> {
    let mut set = SortedSet::replace(txn, key)?;
    members.iter().try_for_each(|member| set.set_score(txn, &member.name, None, member.score))?;
    set.save_as(txn, event).map(|()| integer(members.len() as u64))
}

fn combine(
    txn: &mut Txn<'_>,
    combination: &Combination,
    output: &Result<Output, CommandError>,
) -> Result<Reply, Failure> {
    let output = match output {
        Ok(output) => output,
        Err(error) => return combination.check_types(txn).and(Err(error.clone().into())),
    };
    let limit = if let Output::Count { limit } = output { *limit } else { u64::MAX };
    let members = txn.with_scratch_memory(|txn| combination.evaluate(txn, limit))?;
    match output {
        Output::Members { with_scores } => members_reply(txn, members, *with_scores),
        Output::Count { .. } => Ok(integer(members.len() as u64)),
        Output::Store(destination) => {
            let event = match combination.operation {
                Operation::Union => "zunionstore",
                Operation::Intersection => "zinterstore",
                Operation::Difference => "zdiffstore",
            };
            store(txn, destination, &members, event)
        }
    }
}

fn random(txn: &mut Txn<'_>, key: &Key, count: Option<(i64, bool)>) -> Result<Reply, Failure> {
    let set = SortedSet::open_or_new(txn, key)?;
    let mut members = txn.with_scratch_memory(|txn| {
        let wanted = count.map_or(1, |(count, _)| count);
        if set.is_packed() {
            return hashed::pick(txn, set.at_ranks(txn, 0..set.len(), Order::Ascending)?, wanted);
        }
        hashed::sample(txn, &set.members, wanted)?.iter().map(|row| Member::from_row(txn, row)).collect()
    })?;
    match count {
        Some((_, with_scores)) => members_reply(txn, members, with_scores),
        None => members.pop().map_or(Ok(Reply::Nil), |member| txn.bulk(member.name)),
    }
}

fn scan(txn: &mut Txn<'_>, key: &Key, options: &ScanOptions) -> Result<Reply, Failure> {
    /// Redis returns a set of short members in the order of their scores, and some clients rely on it.
    const MAX_ORDERED_BYTES: u64 = 64 << 10;
    let set = SortedSet::open_or_new(txn, key)?;
    let is_small =
        options.cursor == 0 && set.len() <= SMALL_COLLECTION_LEN && set.tree.size()? <= MAX_ORDERED_BYTES;
    let (cursor, members) = if is_small || set.is_packed() {
        let members = set.at_ranks(txn, 0..set.len(), Order::Ascending)?;
        (0, options.filter(txn, members, |member| Ok(member.name.clone()))?)
    } else {
        let (cursor, rows) = hashed::scan(txn, &set.members, options)?;
        (cursor, rows.iter().map(|row| Member::from_row(txn, row)).collect::<Result<_, _>>()?)
    };
    let mut elements = Vec::new();
    for Member { name, score } in members {
        elements.extend([txn.bulk(name)?, txn.bulk(format_double(score).into())?]);
    }
    Ok(scan_reply(cursor, elements))
}
