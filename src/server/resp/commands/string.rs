//! Commands on strings.

use super::args::TimeUnit;
use super::{ALL_KEYS, Args, NO_KEYS, ONE_KEY, ParseResult, Spec, TWO_KEYS, data};
use crate::api::Condition;
use crate::codec::Blob;
use crate::kv::types::subsequence::SubsequenceOutput;
use crate::kv::{CommandError, Key, KeyCommand, Set, StringCommand, Ttl};
use crate::server::resp::errors::{SYNTAX, wrong_arity};

const READ: &str = "readonly fast";
const WRITE: &str = "write denyoom fast";

pub(super) const COMMANDS: &[Spec] = &[
    data("append", 3, WRITE, ONE_KEY, append),
    data("decr", 2, WRITE, ONE_KEY, |args| increment(args, -1)),
    data("decrby", 3, WRITE, ONE_KEY, decrement_by),
    data("delex", -2, "write fast", ONE_KEY, delete_if),
    data("get", 2, READ, ONE_KEY, |args| Ok(StringCommand::Get(args.key(1)?).into())),
    data("getdel", 2, "write fast", ONE_KEY, |args| Ok(StringCommand::GetDelete(args.key(1)?).into())),
    data("getex", -2, "write fast", ONE_KEY, get_expire),
    data("getrange", 4, "readonly", ONE_KEY, get_range),
    data("getset", 3, WRITE, ONE_KEY, |args| {
        Ok(Set { get: true, ..Set::new(args.key(1)?, args.blob(2)) }.into())
    }),
    data("incr", 2, WRITE, ONE_KEY, |args| increment(args, 1)),
    data("incrby", 3, WRITE, ONE_KEY, |args| increment(args, args.integer(2)?)),
    data("incrbyfloat", 3, WRITE, ONE_KEY, increment_float),
    data("lcs", -3, "readonly", TWO_KEYS, common_subsequence),
    data("mget", -2, READ, ALL_KEYS, |args| Ok(StringCommand::GetMany(args.keys(1..args.len())?).into())),
    data("mset", -3, "write denyoom", (1, -1, 2), |args| Ok(StringCommand::SetMany(pairs(args)?).into())),
    data("msetex", -4, "write denyoom movablekeys", NO_KEYS, set_many_expire),
    data("msetnx", -3, "write denyoom", (1, -1, 2), set_many_if_absent),
    data("psetex", 4, "write denyoom", ONE_KEY, |args| set_with_ttl(args, TimeUnit::Milliseconds)),
    data("set", -3, "write denyoom", ONE_KEY, set),
    data("setex", 4, "write denyoom", ONE_KEY, |args| set_with_ttl(args, TimeUnit::Seconds)),
    data("setnx", 3, WRITE, ONE_KEY, set_many_if_absent),
    data("setrange", 4, "write denyoom", ONE_KEY, set_range),
    data("strlen", 2, READ, ONE_KEY, |args| Ok(StringCommand::Length(args.key(1)?).into())),
    data("substr", 4, "readonly", ONE_KEY, get_range),
];

fn append(args: &Args<'_>) -> ParseResult {
    Ok(StringCommand::Append { key: args.key(1)?, value: args.blob(2) }.into())
}

fn increment(args: &Args<'_>, by: i64) -> ParseResult {
    Ok(StringCommand::Increment { key: args.key(1)?, by }.into())
}

fn decrement_by(args: &Args<'_>) -> ParseResult {
    increment(args, args.integer(2)?.checked_neg().ok_or(CommandError::new("ERR decrement would overflow"))?)
}

fn increment_float(args: &Args<'_>) -> ParseResult {
    Ok(StringCommand::IncrementFloat { key: args.key(1)?, by: args.blob(2) }.into())
}

/// `DELEX key [IFEQ value]`
fn delete_if(args: &Args<'_>) -> ParseResult {
    match (&args.option(2)[..], args.len()) {
        (_, 2) => Ok(KeyCommand::Delete(vec![args.key(1)?]).into()),
        ("IFEQ", 4) => Ok(StringCommand::DeleteIfEqual { key: args.key(1)?, value: args.blob(3) }.into()),
        _ => Err(SYNTAX),
    }
}

/// `GETEX key [EX seconds | PX milliseconds | EXAT time | PXAT time | PERSIST]`
fn get_expire(args: &Args<'_>) -> ParseResult {
    let option = args.option(2);
    let ttl = match (TimeUnit::of_option(&option), args.len()) {
        (_, 2) => return Ok(StringCommand::Get(args.key(1)?).into()),
        (_, 3) if option == "PERSIST" => Ok(Ttl::Never),
        (Some(unit), 4) => ttl(args, 3, unit),
        _ => return Err(SYNTAX),
    };
    Ok(StringCommand::GetExpire { key: args.key(1)?, ttl }.into())
}

fn get_range(args: &Args<'_>) -> ParseResult {
    Ok(StringCommand::GetRange { start: args.integer(2)?, end: args.integer(3)?, key: args.key(1)? }.into())
}

fn set_range(args: &Args<'_>) -> ParseResult {
    let offset =
        u64::try_from(args.integer(2)?).map_err(|_| CommandError::new("ERR offset is out of range"))?;
    Ok(StringCommand::SetRange { key: args.key(1)?, offset, value: args.blob(3) }.into())
}

/// `SET key value [NX | XX | IFEQ value] [GET] [EX seconds | PX milliseconds | EXAT time | PXAT time | KEEPTTL]`
fn set(args: &Args<'_>) -> ParseResult {
    set_options(args, 3, Set::new(args.key(1)?, args.blob(2))).map(Set::into)
}

/// Adds the options of `SET` from `index` on to `set`.
#[inline]
fn set_options(args: &Args<'_>, mut index: usize, mut set: Set) -> Result<Set, CommandError> {
    // As in Redis, an option may be repeated, and the time is parsed only after the syntax has been checked.
    let mut expiry = None;
    while index < args.len() {
        let (option, has_operand) = (args.option(index), index + 1 < args.len());
        let allows =
            |condition| [Condition::Any, condition].contains(&set.condition) && set.if_value.is_none();
        match (&option[..], TimeUnit::of_option(&option)) {
            ("NX", _) if allows(Condition::Absent) => set.condition = Condition::Absent,
            ("XX", _) if allows(Condition::Exists) => set.condition = Condition::Exists,
            ("IFEQ", _) if allows(Condition::Any) && has_operand => {
                index += 1;
                set.if_value = Some(args.blob(index));
            }
            ("GET", _) => set.get = true,
            ("KEEPTTL", _) if expiry.is_none() => set.ttl = Ttl::Keep,
            (_, Some(unit))
                if has_operand
                    && set.ttl != Ttl::Keep
                    && expiry.is_none_or(|(_, earlier)| earlier == unit) =>
            {
                index += 1;
                expiry = Some((index, unit));
            }
            _ => return Err(SYNTAX),
        }
        index += 1;
    }
    if let Some((index, unit)) = expiry {
        set.ttl = ttl(args, index, unit)?;
    }
    Ok(set)
}

/// `SETEX` and `PSETEX`.
fn set_with_ttl(args: &Args<'_>, unit: TimeUnit) -> ParseResult {
    Ok(Set { ttl: ttl(args, 2, unit)?, ..Set::new(args.key(1)?, args.blob(3)) }.into())
}

fn set_many_if_absent(args: &Args<'_>) -> ParseResult {
    Ok(StringCommand::SetManyIfAbsent(pairs(args)?).into())
}

fn pairs(args: &Args<'_>) -> Result<Vec<(Key, Blob)>, CommandError> {
    if args.len().is_multiple_of(2) {
        return Err(wrong_arity(&args.name()));
    }
    (1..args.len()).step_by(2).map(|index| Ok((args.key(index)?, args.blob(index + 1)))).collect()
}

/// `MSETEX count key value ... [NX | XX] [EX seconds | PX milliseconds | EXAT time | PXAT time | KEEPTTL]`
fn set_many_expire(args: &Args<'_>) -> ParseResult {
    let count = args.at_least(1, 1, "ERR invalid numkeys value")?;
    if count > args.rest(2).len() as u64 / 2 {
        return Err(CommandError::new("ERR wrong number of key-value pairs"));
    }
    let end = 2 + 2 * count as usize;
    let Set { get: false, if_value: None, ttl, condition, .. } =
        set_options(args, end, Set::new(args.key(2)?, Blob::default()))?
    else {
        return Err(SYNTAX);
    };
    let pairs = (2..end).step_by(2).map(|index| Ok((args.key(index)?, args.blob(index + 1))));
    Ok(StringCommand::SetManyExpire { pairs: pairs.collect::<Result<_, CommandError>>()?, ttl, condition }
        .into())
}

/// Parses the TTL of a value that is being stored. The TTL must be positive.
fn ttl(args: &Args<'_>, index: usize, unit: TimeUnit) -> Result<Ttl, CommandError> {
    if args.integer(index)? <= 0 {
        return Err(args.invalid_expiry());
    }
    args.expiry(index, unit).map(Ttl::Until)
}

/// `LCS key key [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]`
fn common_subsequence(args: &Args<'_>) -> ParseResult {
    let (mut length, mut indexes, mut with_lengths, mut min_len, mut index) = (false, false, false, 0, 3);
    while index < args.len() {
        match &args.option(index)[..] {
            "LEN" => length = true,
            "IDX" => indexes = true,
            "WITHMATCHLEN" => with_lengths = true,
            "MINMATCHLEN" if index + 1 < args.len() => {
                index += 1;
                min_len = args.integer(index)?.try_into().unwrap_or(0);
            }
            _ => return Err(SYNTAX),
        }
        index += 1;
    }
    let output = match (length, indexes) {
        (true, true) => {
            return Err(CommandError::new(
                "ERR If you want both the length and indexes, please just use IDX.",
            ));
        }
        (true, false) => SubsequenceOutput::Length,
        (false, true) => SubsequenceOutput::Matches { min_len, with_lengths },
        (false, false) => SubsequenceOutput::Bytes,
    };
    Ok(StringCommand::CommonSubsequence([args.key(1)?, args.key(2)?], output).into())
}
