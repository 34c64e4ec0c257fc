//! Commands on lists.

use super::{Args, KeyPositions, NO_KEYS, ONE_KEY, ParseResult, Spec, TWO_KEYS, data};
use crate::kv::types::list::{End, Search};
use crate::kv::{CommandError, Key, ListCommand};
use crate::server::resp::errors::{SYNTAX, wrong_arity};

const PUSH: &str = "write denyoom fast";
const BLOCKING_POP: &str = "write blocking";
const BLOCKING_MOVE: &str = "write denyoom blocking";
/// Every argument but the last is a key.
pub(super) const KEYS_AND_TIMEOUT: KeyPositions = (1, -2, 1);

pub(super) const COMMANDS: &[Spec] = &[
    data("blmove", 6, BLOCKING_MOVE, TWO_KEYS, |args| {
        move_element(args, end(args, 3)?, end(args, 4)?, Some(5))
    }),
    data("blmpop", -5, "write blocking movablekeys", NO_KEYS, |args| pop_many(args, true)),
    data("blpop", -3, BLOCKING_POP, KEYS_AND_TIMEOUT, |args| blocking_pop(args, End::Left)),
    data("brpop", -3, BLOCKING_POP, KEYS_AND_TIMEOUT, |args| blocking_pop(args, End::Right)),
    data("brpoplpush", 4, BLOCKING_MOVE, TWO_KEYS, |args| move_element(args, End::Right, End::Left, Some(3))),
    data("lindex", 3, "readonly", ONE_KEY, |args| {
        Ok(ListCommand::Get { key: args.key(1)?, index: args.integer(2).ok() }.into())
    }),
    data("linsert", 5, "write denyoom", ONE_KEY, insert),
    data("llen", 2, "readonly fast", ONE_KEY, |args| Ok(ListCommand::Length(args.key(1)?).into())),
    data("lmove", 5, "write denyoom", TWO_KEYS, |args| {
        move_element(args, end(args, 3)?, end(args, 4)?, None)
    }),
    data("lmpop", -4, "write movablekeys", NO_KEYS, |args| pop_many(args, false)),
    data("lpop", -2, "write fast", ONE_KEY, |args| pop(args, End::Left)),
    data("lpos", -3, "readonly", ONE_KEY, position),
    data("lpush", -3, PUSH, ONE_KEY, |args| push(args, End::Left, false)),
    data("lpushx", -3, PUSH, ONE_KEY, |args| push(args, End::Left, true)),
    data("lrange", 4, "readonly", ONE_KEY, |args| {
        Ok(ListCommand::Range { start: args.integer(2)?, stop: args.integer(3)?, key: args.key(1)? }.into())
    }),
    data("lrem", 4, "write", ONE_KEY, remove),
    data("lset", 4, "write denyoom", ONE_KEY, |args| {
        Ok(ListCommand::Set { key: args.key(1)?, index: args.integer(2).ok(), element: args.blob(3) }.into())
    }),
    data("ltrim", 4, "write", ONE_KEY, |args| {
        Ok(ListCommand::Trim { start: args.integer(2)?, stop: args.integer(3)?, key: args.key(1)? }.into())
    }),
    data("rpop", -2, "write fast", ONE_KEY, |args| pop(args, End::Right)),
    data("rpoplpush", 3, "write denyoom", TWO_KEYS, |args| move_element(args, End::Right, End::Left, None)),
    data("rpush", -3, PUSH, ONE_KEY, |args| push(args, End::Right, false)),
    data("rpushx", -3, PUSH, ONE_KEY, |args| push(args, End::Right, true)),
];

/// The arguments of `LMPOP`, `ZMPOP` and their blocking forms.
pub(super) struct MultiPop<E> {
    pub keys: Vec<Key>,
    pub end: E,
    pub count: u64,
    pub timeout_ms: Option<u64>,
}

impl<E> MultiPop<E> {
    /// Parses `[timeout] numkeys key [key ...] end [COUNT count]`.
    pub(super) fn parse(
        args: &Args<'_>,
        blocks: bool,
        parse_end: fn(&Args<'_>, usize) -> Result<E, CommandError>,
    ) -> Result<MultiPop<E>, CommandError> {
        let first_key = 2 + usize::from(blocks);
        let key_count = args.at_least(first_key - 1, 1, "ERR numkeys should be greater than 0")?;
        let end_index = first_key + key_count.min(args.len() as u64) as usize;
        let end = parse_end(args, end_index)?;
        let (mut count, mut next) = (1, end_index + 1);
        if args.option(next) == "COUNT" && next + 1 < args.len() {
            count = args.at_least(next + 1, 1, "ERR count should be greater than 0")?;
            next += 2;
        }
        if next < args.len() {
            return Err(SYNTAX);
        }
        let timeout_ms = blocks.then(|| args.timeout_ms(1)).transpose()?;
        Ok(MultiPop { keys: args.keys(first_key..end_index)?, end, count, timeout_ms })
    }
}

/// Parses the optional count of `LPOP`, `ZPOPMIN` and the like.
pub(super) fn pop_count(args: &Args<'_>) -> Result<Option<u64>, CommandError> {
    (args.len() > 2).then(|| args.at_least(2, 0, "ERR value is out of range, must be positive")).transpose()
}

fn end(args: &Args<'_>, index: usize) -> Result<End, CommandError> {
    match &args.option(index)[..] {
        "LEFT" => Ok(End::Left),
        "RIGHT" => Ok(End::Right),
        _ => Err(SYNTAX),
    }
}

/// Returns the end of the list to start from, given the sign of a count or rank.
fn end_from_sign(number: i64) -> End {
    if number < 0 { End::Right } else { End::Left }
}

fn unlimited_if_zero(limit: u64) -> u64 {
    if limit == 0 { u64::MAX } else { limit }
}

fn push(args: &Args<'_>, end: End, only_if_exists: bool) -> ParseResult {
    let elements = (2..args.len()).map(|index| args.blob(index)).collect();
    Ok(ListCommand::Push { key: args.key(1)?, end, elements, only_if_exists }.into())
}

fn pop(args: &Args<'_>, end: End) -> ParseResult {
    if args.len() > 3 {
        return Err(wrong_arity(&args.name()));
    }
    Ok(ListCommand::Pop { count: pop_count(args)?, key: args.key(1)?, end }.into())
}

fn blocking_pop(args: &Args<'_>, end: End) -> ParseResult {
    let last = args.len() - 1;
    let timeout_ms = Some(args.timeout_ms(last)?);
    Ok(ListCommand::PopFirst { keys: args.keys(1..last)?, end, count: None, timeout_ms }.into())
}

fn pop_many(args: &Args<'_>, blocks: bool) -> ParseResult {
    let MultiPop { keys, end, count, timeout_ms } = MultiPop::parse(args, blocks, end)?;
    Ok(ListCommand::PopFirst { keys, end, count: Some(count), timeout_ms }.into())
}

fn move_element(args: &Args<'_>, from: End, to: End, timeout_index: Option<usize>) -> ParseResult {
    let timeout_ms = timeout_index.map(|index| args.timeout_ms(index)).transpose()?;
    Ok(ListCommand::Move { source: args.key(1)?, destination: args.key(2)?, from, to, timeout_ms }.into())
}

/// `LINSERT key BEFORE|AFTER pivot element`
fn insert(args: &Args<'_>) -> ParseResult {
    let side = match &args.option(2)[..] {
        "BEFORE" => End::Left,
        "AFTER" => End::Right,
        _ => return Err(SYNTAX),
    };
    Ok(ListCommand::Insert { key: args.key(1)?, side, pivot: args.blob(3), element: args.blob(4) }.into())
}

/// `LREM key count element`
fn remove(args: &Args<'_>) -> ParseResult {
    let count = args.integer(2)?;
    let (from, max_matches) = (end_from_sign(count), unlimited_if_zero(count.unsigned_abs()));
    let search = Search { from, max_matches, ..Search::first(args.blob(3)) };
    Ok(ListCommand::Remove { key: args.key(1)?, search }.into())
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN length]`
fn position(args: &Args<'_>) -> ParseResult {
    const ZERO_RANK: CommandError = CommandError::new(
        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to \
         start from the end of the list",
    );
    let (mut search, mut as_array) = (Search::first(args.blob(2)), false);
    for index in (3..args.len()).step_by(2) {
        let limit = |error| args.at_least(index + 1, 0, error).map(unlimited_if_zero);
        match &args.option(index)[..] {
            _ if index + 1 == args.len() => return Err(SYNTAX),
            "RANK" => {
                let rank = args.integer(index + 1)?;
                if rank == i64::MIN {
                    return Err(format!(
                        "ERR value is out of range, value must between {} and {}",
                        -i64::MAX,
                        i64::MAX
                    )
                    .into());
                }
                search.skip = rank.unsigned_abs().checked_sub(1).ok_or(ZERO_RANK)?;
                search.from = end_from_sign(rank);
            }
            "COUNT" => (search.max_matches, as_array) = (limit("ERR COUNT can't be negative")?, true),
            "MAXLEN" => search.max_compared = limit("ERR MAXLEN can't be negative")?,
            _ => return Err(SYNTAX),
        }
    }
    Ok(ListCommand::Position { key: args.key(1)?, search, as_array }.into())
}
