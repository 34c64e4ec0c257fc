//! Commands on sorted sets.

use super::list::{KEYS_AND_TIMEOUT, MultiPop, pop_count};
use super::{Args, NO_KEYS, ONE_KEY, ParseResult, Spec, TWO_KEYS, data};
use crate::codec::Blob;
use crate::kv::types::sorted_set::{
    AddOptions, Aggregate, Combination, Extreme, Interval, LexBound, Operation, Output, RangeQuery,
    ScoreBound,
};
use crate::kv::{CommandError, SortedSetCommand, parse_double, parse_score_bound};
use crate::server::resp::errors::{SYNTAX, wrong_arity};

const READ: &str = "readonly fast";
const ADD: &str = "write denyoom fast";
const BLOCKING_POP: &str = "write blocking fast";
const COMBINE: &str = "readonly movablekeys";
const STORE: &str = "write denyoom movablekeys";

pub(super) const COMMANDS: &[Spec] = &[
    data("bzmpop", -5, "write blocking movablekeys", NO_KEYS, |args| pop_many(args, true)),
    data("bzpopmax", -3, BLOCKING_POP, KEYS_AND_TIMEOUT, |args| blocking_pop(args, Extreme::Max)),
    data("bzpopmin", -3, BLOCKING_POP, KEYS_AND_TIMEOUT, |args| blocking_pop(args, Extreme::Min)),
    data("zadd", -4, ADD, ONE_KEY, |args| add(args, false)),
    data("zcard", 2, READ, ONE_KEY, |args| Ok(SortedSetCommand::Length(args.key(1)?).into())),
    data("zcount", 4, READ, ONE_KEY, |args| count(args, By::Score)),
    data("zdiff", -3, COMBINE, NO_KEYS, |args| combine(args, Operation::Difference, MEMBERS)),
    data("zdiffstore", -4, STORE, ONE_KEY, |args| store(args, Operation::Difference)),
    data("zincrby", 4, ADD, ONE_KEY, |args| add(args, true)),
    data("zinter", -3, COMBINE, NO_KEYS, |args| combine(args, Operation::Intersection, MEMBERS)),
    data("zintercard", -3, COMBINE, NO_KEYS, |args| {
        combine(args, Operation::Intersection, Output::Count { limit: u64::MAX })
    }),
    data("zinterstore", -4, STORE, ONE_KEY, |args| store(args, Operation::Intersection)),
    data("zlexcount", 4, READ, ONE_KEY, |args| count(args, By::Lex)),
    data("zmpop", -4, "write movablekeys", NO_KEYS, |args| pop_many(args, false)),
    data("zmscore", -3, READ, ONE_KEY, |args| {
        Ok(SortedSetCommand::Scores { key: args.key(1)?, members: members(args) }.into())
    }),
    data("zpopmax", -2, "write fast", ONE_KEY, |args| pop(args, Extreme::Max)),
    data("zpopmin", -2, "write fast", ONE_KEY, |args| pop(args, Extreme::Min)),
    data("zrandmember", -2, "readonly", ONE_KEY, |args| {
        Ok(SortedSetCommand::Random { count: args.random_count("WITHSCORES")?, key: args.key(1)? }.into())
    }),
    data("zrange", -4, "readonly", ONE_KEY, |args| range(args, None, None)),
    data("zrangebylex", -4, "readonly", ONE_KEY, |args| range(args, Some(By::Lex), Some(false))),
    data("zrangebyscore", -4, "readonly", ONE_KEY, |args| range(args, Some(By::Score), Some(false))),
    data("zrangestore", -5, "write denyoom", TWO_KEYS, store_range),
    data("zrank", -3, READ, ONE_KEY, |args| rank(args, Extreme::Min)),
    data("zrem", -3, "write fast", ONE_KEY, |args| {
        Ok(SortedSetCommand::Remove { key: args.key(1)?, members: members(args) }.into())
    }),
    data("zremrangebylex", 4, "write", ONE_KEY, |args| remove_range(args, By::Lex)),
    data("zremrangebyrank", 4, "write", ONE_KEY, |args| remove_range(args, By::Rank)),
    data("zremrangebyscore", 4, "write", ONE_KEY, |args| remove_range(args, By::Score)),
    data("zrevrange", -4, "readonly", ONE_KEY, |args| range(args, Some(By::Rank), Some(true))),
    data("zrevrangebylex", -4, "readonly", ONE_KEY, |args| range(args, Some(By::Lex), Some(true))),
    data("zrevrangebyscore", -4, "readonly", ONE_KEY, |args| range(args, Some(By::Score), Some(true))),
    data("zrevrank", -3, READ, ONE_KEY, |args| rank(args, Extreme::Max)),
    data("zscan", -3, "readonly", ONE_KEY, |args| {
        Ok(SortedSetCommand::Scan { options: args.scan_options()?, key: args.key(1)? }.into())
    }),
    data("zscore", 3, READ, ONE_KEY, |args| {
        Ok(SortedSetCommand::Score { key: args.key(1)?, member: args.blob(2) }.into())
    }),
    data("zunion", -3, COMBINE, NO_KEYS, |args| combine(args, Operation::Union, MEMBERS)),
    data("zunionstore", -4, STORE, ONE_KEY, |args| store(args, Operation::Union)),
];

const MEMBERS: Output = Output::Members { with_scores: false };

/// What the bounds of a range refer to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Lex,
}

fn members(args: &Args<'_>) -> Vec<Blob> {
    (2..args.len()).map(|index| args.blob(index)).collect()
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]`
fn add(args: &Args<'_>, increment: bool) -> ParseResult {
    let (mut options, mut first) = (AddOptions { increment, ..AddOptions::default() }, 2);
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

fn rank(args: &Args<'_>, from: Extreme) -> ParseResult {
    let with_score = match args.len() {
        3 => false,
        4 if args.option(3) == "WITHSCORE" => true,
        4 => return Err(SYNTAX),
        _ => return Err(wrong_arity(&args.name())),
    };
    Ok(SortedSetCommand::Rank { key: args.key(1)?, member: args.blob(2), from, with_score }.into())
}

fn count(args: &Args<'_>, by: By) -> ParseResult {
    Ok(SortedSetCommand::Count { interval: interval(args, by, 2, 3)?, key: args.key(1)? }.into())
}

fn remove_range(args: &Args<'_>, by: By) -> ParseResult {
    Ok(SortedSetCommand::RemoveRange { interval: interval(args, by, 2, 3)?, key: args.key(1)? }.into())
}

fn pop(args: &Args<'_>, end: Extreme) -> ParseResult {
    if args.len() > 3 {
        return Err(SYNTAX);
    }
    Ok(SortedSetCommand::Pop { count: pop_count(args)?, key: args.key(1)?, end }.into())
}

fn blocking_pop(args: &Args<'_>, end: Extreme) -> ParseResult {
    let last = args.len() - 1;
    let timeout_ms = Some(args.timeout_ms(last)?);
    Ok(SortedSetCommand::PopFirst { keys: args.keys(1..last)?, end, count: None, timeout_ms }.into())
}

fn pop_many(args: &Args<'_>, blocks: bool) -> ParseResult {
    let MultiPop { keys, end, count, timeout_ms } =
        MultiPop::parse(args, blocks, |args, index| match &args.option(index)[..] {
            "MIN" => Ok(Extreme::Min),
            "MAX" => Ok(Extreme::Max),
            _ => Err(SYNTAX),
        })?;
    Ok(SortedSetCommand::PopFirst { keys, end, count: Some(count), timeout_ms }.into())
}

/// Parses the arguments at the indexes `min` and `max` as a range.
fn interval(args: &Args<'_>, by: By, min: usize, max: usize) -> Result<Interval, CommandError> {
    Ok(match by {
        By::Rank => Interval::Rank(args.integer(min)?, args.integer(max)?),
        By::Score => Interval::Score(score_bound(args.get(min))?, score_bound(args.get(max))?),
        By::Lex => Interval::Lex(lex_bound(args.blob(min))?, lex_bound(args.blob(max))?),
    })
}

fn score_bound(text: &[u8]) -> Result<ScoreBound, CommandError> {
    let exclusive = text.strip_prefix(b"(");
    let score = parse_score_bound(exclusive.unwrap_or(text))
        .ok_or(CommandError::new("ERR min or max is not a float"))?;
    Ok(ScoreBound { score, exclusive: exclusive.is_some() })
}

fn lex_bound(text: Blob) -> Result<LexBound, CommandError> {
    match &text[..] {
        b"-" => Ok(LexBound::Lowest),
        b"+" => Ok(LexBound::Highest),
        [b'[', ..] => Ok(LexBound::Included(Blob(text.0.slice(1..)))),
        [b'(', ..] => Ok(LexBound::Excluded(Blob(text.0.slice(1..)))),
        _ => Err(CommandError::new("ERR min or max not valid string range item")),
    }
}

fn range(args: &Args<'_>, by: Option<By>, reverse: Option<bool>) -> ParseResult {
    let (query, with_scores) = range_query(args, false, by, reverse)?;
    Ok(SortedSetCommand::Range { key: args.key(1)?, query, with_scores }.into())
}

fn store_range(args: &Args<'_>) -> ParseResult {
    let (query, _) = range_query(args, true, None, None)?;
    Ok(SortedSetCommand::StoreRange { destination: args.key(1)?, source: args.key(2)?, query }.into())
}

/// Parses `start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`, and returns whether scores
/// were requested. `by` and `reverse` are set if the name of the command implies them.
fn range_query(
    args: &Args<'_>,
    stores: bool,
    mut by: Option<By>,
    mut reverse: Option<bool>,
) -> Result<(RangeQuery, bool), CommandError> {
    let start = 2 + usize::from(stores);
    let (mut index, mut with_scores, mut offset, mut limit) = (start + 2, false, 0, -1);
    while index < args.len() {
        match &args.option(index)[..] {
            "WITHSCORES" if !stores => with_scores = true,
            "LIMIT" if index + 2 < args.len() => {
                (offset, limit) = (args.integer(index + 1)?, args.integer(index + 2)?);
                index += 2;
            }
            "REV" if reverse.is_none() => reverse = Some(true),
            "BYLEX" if by.is_none() => by = Some(By::Lex),
            "BYSCORE" if by.is_none() => by = Some(By::Score),
            _ => return Err(SYNTAX),
        }
        index += 1;
    }
    let (by, reverse) = (by.unwrap_or(By::Rank), reverse.unwrap_or(false));
    if limit != -1 && by == By::Rank {
        return Err(CommandError::new(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if with_scores && by == By::Lex {
        return Err(CommandError::new(
            "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
        ));
    }
    let (min, max) = if reverse && by != By::Rank { (start + 1, start) } else { (start, start + 1) };
    // A negative offset skips all members, and a negative count means no limit.
    let [offset, limit] = [offset, limit].map(|number| u64::try_from(number).unwrap_or(u64::MAX));
    Ok((RangeQuery { interval: interval(args, by, min, max)?, reverse, offset, limit }, with_scores))
}

fn store(args: &Args<'_>, operation: Operation) -> ParseResult {
    combine(args, operation, Output::Store(args.key(1)?))
}

/// Parses `[destination] numkeys key [key ...]` and the options.
fn combine(args: &Args<'_>, operation: Operation, output: Output) -> ParseResult {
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
    let output = combine_options(args, first_option, &mut combination, output);
    Ok(SortedSetCommand::Combine { combination, output }.into())
}

/// Parses `[WEIGHTS weight ...] [AGGREGATE SUM | MIN | MAX] [WITHSCORES] [LIMIT limit]`, where applicable.
fn combine_options(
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
