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
pub(in crate::kv) use export::{export, scored_item};
pub use range::{Interval, LexBound, RangeQuery, ScoreBound};
pub(super) use table::{Member, SortedSet};

use super::args::{Args, MultiPop, SYNTAX, pop_count, wrong_arity};
use super::spec::{CommandSpec, KEYS_AND_TIMEOUT, MOVABLE_KEYS, ONE_KEY, ParseResult, TWO_KEYS, spec};
use crate::encoding::codec::Blob;
use crate::kv::model::entry::Extent;
use crate::kv::model::number::{format_double, parse_double};
use crate::kv::model::{CommandError, Failure, Key, Keys, Order, Reply, Selection, malformed};
use crate::kv::txn::collection::hashed::{self, SMALL_COLLECTION_LEN, ScanOptions, scan_reply};
use crate::kv::txn::{KeyEntry, Txn};
use range::{By, parse_interval, parse_range_query};
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

const READ: &str = "readonly fast";
const ADD: &str = "write denyoom fast";
const BLOCKING_POP: &str = "write blocking fast";
const COMBINE: &str = "readonly movablekeys";
const STORE: &str = "write denyoom movablekeys";

pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("bzmpop", -5, "write blocking movablekeys", MOVABLE_KEYS.with("RW access delete"), |args| {
        parse_pop_many(args, true)
    }),
    spec("bzpopmax", -3, BLOCKING_POP, KEYS_AND_TIMEOUT.with("RW access delete"), |args| {
        parse_blocking_pop(args, Extreme::Max)
    }),
    spec("bzpopmin", -3, BLOCKING_POP, KEYS_AND_TIMEOUT.with("RW access delete"), |args| {
        parse_blocking_pop(args, Extreme::Min)
    }),
    spec("zadd", -4, ADD, ONE_KEY.with("RW update"), |args| parse_add(args, false)),
    spec("zcard", 2, READ, ONE_KEY.with("RO"), |args| Ok(SortedSetCommand::Length(args.key(1)?).into())),
    spec("zcount", 4, READ, ONE_KEY, |args| parse_count(args, By::Score)),
    spec("zdiff", -3, COMBINE, MOVABLE_KEYS, |args| parse_combine(args, Operation::Difference, MEMBERS)),
    spec("zdiffstore", -4, STORE, ONE_KEY.with_first("OW update", "RO access"), |args| {
        parse_store(args, Operation::Difference)
    }),
    spec("zincrby", 4, ADD, ONE_KEY, |args| parse_add(args, true)),
    spec("zinter", -3, COMBINE, MOVABLE_KEYS, |args| parse_combine(args, Operation::Intersection, MEMBERS)),
    spec("zintercard", -3, COMBINE, MOVABLE_KEYS, |args| {
        parse_combine(args, Operation::Intersection, Output::Count { limit: u64::MAX })
    }),
    spec("zinterstore", -4, STORE, ONE_KEY.with_first("OW update", "RO access"), |args| {
        parse_store(args, Operation::Intersection)
    }),
    spec("zlexcount", 4, READ, ONE_KEY, |args| parse_count(args, By::Lex)),
    spec("zmpop", -4, "write movablekeys", MOVABLE_KEYS.with("RW access delete"), |args| {
        parse_pop_many(args, false)
    }),
    spec("zmscore", -3, READ, ONE_KEY, |args| {
        Ok(SortedSetCommand::Scores { key: args.key(1)?, members: args.blobs(2) }.into())
    }),
    spec("zpopmax", -2, "write fast", ONE_KEY.with("RW access delete"), |args| parse_pop(args, Extreme::Max)),
    spec("zpopmin", -2, "write fast", ONE_KEY.with("RW access delete"), |args| parse_pop(args, Extreme::Min)),
    spec("zrandmember", -2, "readonly", ONE_KEY, |args| {
        Ok(SortedSetCommand::Random { count: args.random_count("WITHSCORES")?, key: args.key(1)? }.into())
    }),
    spec("zrange", -4, "readonly", ONE_KEY, |args| parse_range(args, None, None)),
    spec("zrangebylex", -4, "readonly", ONE_KEY, |args| parse_range(args, Some(By::Lex), Some(false))),
    spec("zrangebyscore", -4, "readonly", ONE_KEY, |args| parse_range(args, Some(By::Score), Some(false))),
    spec(
        "zrangestore",
        -5,
        "write denyoom",
        TWO_KEYS.with_first("OW update", "RO access"),
        parse_store_range,
    ),
    spec("zrank", -3, READ, ONE_KEY, |args| parse_rank(args, Extreme::Min)),
    spec("zrem", -3, "write fast", ONE_KEY.with("RW delete"), |args| {
        Ok(SortedSetCommand::Remove { key: args.key(1)?, members: args.blobs(2) }.into())
    }),
    spec("zremrangebylex", 4, "write", ONE_KEY.with("RW delete"), |args| parse_remove_range(args, By::Lex)),
    spec("zremrangebyrank", 4, "write", ONE_KEY.with("RW delete"), |args| parse_remove_range(args, By::Rank)),
    spec("zremrangebyscore", 4, "write", ONE_KEY.with("RW delete"), |args| {
        parse_remove_range(args, By::Score)
    }),
    spec("zrevrange", -4, "readonly", ONE_KEY, |args| parse_range(args, Some(By::Rank), Some(true))),
    spec("zrevrangebylex", -4, "readonly", ONE_KEY, |args| parse_range(args, Some(By::Lex), Some(true))),
    spec("zrevrangebyscore", -4, "readonly", ONE_KEY, |args| parse_range(args, Some(By::Score), Some(true))),
    spec("zrevrank", -3, READ, ONE_KEY, |args| parse_rank(args, Extreme::Max)),
    spec("zscan", -3, "readonly", ONE_KEY, |args| {
        Ok(SortedSetCommand::Scan { options: args.scan_options()?, key: args.key(1)? }.into())
    }),
    spec("zscore", 3, READ, ONE_KEY, |args| {
        Ok(SortedSetCommand::Score { key: args.key(1)?, member: args.blob(2) }.into())
    }),
    spec("zunion", -3, COMBINE, MOVABLE_KEYS, |args| parse_combine(args, Operation::Union, MEMBERS)),
    spec("zunionstore", -4, STORE, ONE_KEY.with_first("OW update", "RO access"), |args| {
        parse_store(args, Operation::Union)
    }),
];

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
            | Self::Scan { key, .. } => [key].into(),
            Self::PopFirst { keys, .. } => keys.iter().collect(),
            Self::StoreRange { destination, source, .. } => [destination, source].into(),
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

const MEMBERS: Output = Output::Members { with_scores: false };

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]`
fn parse_add(args: &Args<'_>, increment: bool) -> ParseResult {
    let mut options = AddOptions { increment, ..AddOptions::default() };
    let mut first = 2;
    loop {
        match &args.option(first)[..] {
            "NX" => options.only_new = true,
            "XX" => options.only_existing = true,
            "GT" => options.only_greater = true,
            "LT" => options.only_less = true,
            "CH" => options.count_updated = true,
            "INCR" => options.increment = true,
            _ => break,
        }
        first += 1;
    }
    let remaining = args.len() - first;
    if remaining == 0 || !remaining.is_multiple_of(2) {
        return Err(SYNTAX);
    }
    if options.only_new && options.only_existing {
        return Err(CommandError::new("ERR XX and NX options at the same time are not compatible"));
    }
    if u8::from(options.only_new) + u8::from(options.only_greater) + u8::from(options.only_less) > 1 {
        return Err(CommandError::new("ERR GT, LT, and/or NX options at the same time are not compatible"));
    }
    if options.increment && remaining > 2 {
        return Err(CommandError::new("ERR INCR option supports a single increment-element pair"));
    }
    let pair = |index| Some((parse_double(args.get(index))?, args.blob(index + 1)));
    let members =
        (first..args.len()).step_by(2).map(pair).collect::<Option<_>>().ok_or(CommandError::NOT_A_FLOAT)?;
    Ok(SortedSetCommand::Add { key: args.key(1)?, options, members }.into())
}

fn parse_rank(args: &Args<'_>, from: Extreme) -> ParseResult {
    let with_score = match args.len() {
        3 => false,
        4 if args.option(3) == "WITHSCORE" => true,
        4 => return Err(SYNTAX),
        _ => return Err(wrong_arity(&args.name())),
    };
    Ok(SortedSetCommand::Rank { key: args.key(1)?, member: args.blob(2), from, with_score }.into())
}

fn parse_count(args: &Args<'_>, by: By) -> ParseResult {
    Ok(SortedSetCommand::Count { interval: parse_interval(args, by, 2, 3)?, key: args.key(1)? }.into())
}

fn parse_remove_range(args: &Args<'_>, by: By) -> ParseResult {
    Ok(SortedSetCommand::RemoveRange { interval: parse_interval(args, by, 2, 3)?, key: args.key(1)? }.into())
}

fn parse_pop(args: &Args<'_>, end: Extreme) -> ParseResult {
    if args.len() > 3 {
        return Err(SYNTAX);
    }
    Ok(SortedSetCommand::Pop { count: pop_count(args)?, key: args.key(1)?, end }.into())
}

fn parse_blocking_pop(args: &Args<'_>, end: Extreme) -> ParseResult {
    let last = args.len() - 1;
    let timeout_ms = Some(args.timeout_ms(last)?);
    Ok(SortedSetCommand::PopFirst { keys: args.keys(1..last)?, end, count: None, timeout_ms }.into())
}

fn parse_pop_many(args: &Args<'_>, blocks: bool) -> ParseResult {
    let MultiPop { keys, end, count, timeout_ms } =
        MultiPop::parse(args, blocks, |args, index| match &args.option(index)[..] {
            "MIN" => Ok(Extreme::Min),
            "MAX" => Ok(Extreme::Max),
            _ => Err(SYNTAX),
        })?;
    Ok(SortedSetCommand::PopFirst { keys, end, count: Some(count), timeout_ms }.into())
}

fn parse_range(args: &Args<'_>, by: Option<By>, reverse: Option<bool>) -> ParseResult {
    let (query, with_scores) = parse_range_query(args, false, by, reverse)?;
    Ok(SortedSetCommand::Range { key: args.key(1)?, query, with_scores }.into())
}

fn parse_store_range(args: &Args<'_>) -> ParseResult {
    let (query, _) = parse_range_query(args, true, None, None)?;
    Ok(SortedSetCommand::StoreRange { destination: args.key(1)?, source: args.key(2)?, query }.into())
}

fn parse_store(args: &Args<'_>, operation: Operation) -> ParseResult {
    parse_combine(args, operation, Output::Store(args.key(1)?))
}

/// Parses `[destination] numkeys key [key ...]` and the options.
fn parse_combine(args: &Args<'_>, operation: Operation, output: Output) -> ParseResult {
    let first_key = 2 + usize::from(matches!(output, Output::Store(_)));
    let key_count = args.integer(first_key - 1)?;
    if key_count < 1 {
        return Err(format!("ERR at least 1 input key is needed for '{}' command", args.name()).into());
    }
    if key_count > (args.len() - first_key) as i64 {
        return Err(SYNTAX);
    }
    let first_option = first_key + key_count as usize;
    let inputs = args.keys(first_key..first_option)?.into_iter().map(|key| (key, 1.0)).collect();
    let mut combination = Combination { operation, inputs, aggregate: Aggregate::Sum };
    let output = parse_combine_options(args, first_option, &mut combination, output);
    Ok(SortedSetCommand::Combine { combination, output }.into())
}

/// Parses `[WEIGHTS weight ...] [AGGREGATE SUM | MIN | MAX] [WITHSCORES] [LIMIT limit]`, where applicable.
fn parse_combine_options(
    args: &Args<'_>,
    mut index: usize,
    combination: &mut Combination,
    mut output: Output,
) -> Result<Output, CommandError> {
    let merges_scores =
        combination.operation != Operation::Difference && !matches!(output, Output::Count { .. });
    while index < args.len() {
        let operands = args.len() - index - 1;
        match (&args.option(index)[..], &mut output) {
            ("WEIGHTS", _) if merges_scores && operands >= combination.inputs.len() => {
                for (_, weight) in &mut combination.inputs {
                    index += 1;
                    *weight = parse_double(args.get(index))
                        .ok_or(CommandError::new("ERR weight value is not a float"))?;
                }
            }
            ("AGGREGATE", _) if merges_scores => {
                index += 1;
                combination.aggregate = match &args.option(index)[..] {
                    "SUM" => Aggregate::Sum,
                    "MIN" => Aggregate::Min,
                    "MAX" => Aggregate::Max,
                    "COUNT" => Aggregate::Count,
                    _ => return Err(SYNTAX),
                };
            }
            ("WITHSCORES", Output::Members { with_scores }) => *with_scores = true,
            ("LIMIT", Output::Count { limit }) if operands > 0 => {
                index += 1;
                *limit = match args.at_least(index, 0, "ERR LIMIT can't be negative")? {
                    0 => u64::MAX,
                    limit => limit,
                };
            }
            _ => return Err(SYNTAX),
        }
        index += 1;
    }
    Ok(output)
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
    let mut names = Vec::new();
    let mut pairs = Vec::new();
    set.walk(txn, ranks.clone(), *order, |member| {
        order.next(ranks);
        if *with_scores {
            pairs.push(pair(txn, member)?)
        } else {
            names.push(txn.bulk(member.name)?)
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
    let old_len = set.len();
    let mut changed = 0;
    let mut result = None;
    if members.iter().any(|(argument, _)| argument.is_nan()) {
        return Err(CommandError::NOT_A_FLOAT.into());
    }
    if old_len == 0 && members.len() > 1 && options == AddOptions::default() {
        // The last score of a member counts.
        txn.charge_rows(members.len() as u64)?;
        let scores = foldhash::HashMap::from_iter(members.iter().map(|(score, name)| (name, *score)));
        let distinct = scores.into_iter().map(|(name, score)| Member { name: name.clone(), score });
        set.fill(txn, &Vec::from_iter(distinct))?;
        changed = set.len();
    } else {
        for (argument, name) in members {
            let old = set.score(txn, name)?;
            result = new_score(options, old, *argument)?;
            if let Some(score) = result.filter(|score| old != Some(*score)) {
                set.set_score(txn, name, old, score)?;
                changed += 1;
            }
        }
    }
    let count = if options.count_updated { changed } else { set.len() - old_len };
    if changed > 0 {
        set.save_as(txn, if options.increment { "zincr" } else { "zadd" })?;
    }
    Ok(if options.increment { result.map_or(Reply::Nil, Reply::Double) } else { integer(count) })
}

fn remove(txn: &mut Txn<'_>, key: &Key, members: &[Blob]) -> Result<u64, Failure> {
    let mut set = SortedSet::open_or_new(txn, key)?;
    let mut removed = 0;
    for name in members {
        txn.withdraw(key, Some(name));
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
    if txn.logs_withdrawals()
        && let Some(span) = interval.span()
    {
        txn.withdraw_all(key, Extent::Members(span));
    }
    if !ranks.is_empty() {
        if ranks.end - ranks.start > SMALL_COLLECTION_LEN {
            txn.withdraw(key, None);
        } else if txn.logs_withdrawals() {
            let members =
                txn.with_scratch_memory(|txn| set.at_ranks(txn, ranks.clone(), Order::Ascending))?;
            members.iter().for_each(|member| txn.withdraw(key, Some(&member.name)));
        }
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
        members.iter().for_each(|member| txn.withdraw(key, Some(&member.name)));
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
    set.fill(txn, members)?;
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
