//! Commands on sets.

use super::{ALL_KEYS, Args, NO_KEYS, ONE_KEY, ParseResult, Spec, TWO_KEYS, data};
use crate::kv::types::set::SetOperation::{self, Difference, Intersection, Union};
use crate::kv::{CommandError, SetCommand};
use crate::server::resp::errors::SYNTAX;

const READ: &str = "readonly fast";
const STORE: &str = "write denyoom";

pub(super) const COMMANDS: &[Spec] = &[
    data("sadd", -3, "write denyoom fast", ONE_KEY, |args| {
        Ok(SetCommand::Add { key: args.key(1)?, members: args.blobs(2) }.into())
    }),
    data("scard", 2, READ, ONE_KEY, |args| Ok(SetCommand::Length(args.key(1)?).into())),
    data("sdiff", -2, "readonly", ALL_KEYS, |args| combine(args, Difference)),
    data("sdiffstore", -3, STORE, ALL_KEYS, |args| store(args, Difference)),
    data("sinter", -2, "readonly", ALL_KEYS, |args| combine(args, Intersection)),
    data("sintercard", -3, "readonly movablekeys", NO_KEYS, intersection_length),
    data("sinterstore", -3, STORE, ALL_KEYS, |args| store(args, Intersection)),
    data("sismember", 3, READ, ONE_KEY, |args| {
        Ok(SetCommand::Contains { key: args.key(1)?, member: args.blob(2) }.into())
    }),
    data("smembers", 2, "readonly", ONE_KEY, |args| Ok(SetCommand::Members(args.key(1)?).into())),
    data("smismember", -3, READ, ONE_KEY, |args| {
        Ok(SetCommand::ContainsMany { key: args.key(1)?, members: args.blobs(2) }.into())
    }),
    data("smove", 4, "write fast", TWO_KEYS, |args| {
        Ok(SetCommand::Move { from: args.key(1)?, to: args.key(2)?, member: args.blob(3) }.into())
    }),
    data("spop", -2, "write fast", ONE_KEY, pop),
    data("srandmember", -2, "readonly", ONE_KEY, random),
    data("srem", -3, "write fast", ONE_KEY, |args| {
        Ok(SetCommand::Remove { key: args.key(1)?, members: args.blobs(2) }.into())
    }),
    data("sscan", -3, "readonly", ONE_KEY, |args| {
        Ok(SetCommand::Scan { options: args.scan_options()?, key: args.key(1)? }.into())
    }),
    data("sunion", -2, "readonly", ALL_KEYS, |args| combine(args, Union)),
    data("sunionstore", -3, STORE, ALL_KEYS, |args| store(args, Union)),
];

fn combine(args: &Args<'_>, operation: SetOperation) -> ParseResult {
    Ok(SetCommand::Combine { operation, keys: args.keys(1..args.len())?, destination: None }.into())
}

fn store(args: &Args<'_>, operation: SetOperation) -> ParseResult {
    let destination = Some(args.key(1)?);
    Ok(SetCommand::Combine { operation, keys: args.keys(2..args.len())?, destination }.into())
}

/// `SINTERCARD numkeys key [key ...] [LIMIT limit]`
fn intersection_length(args: &Args<'_>) -> ParseResult {
    let count = args.at_least(1, 1, "ERR numkeys should be greater than 0")?;
    if count > args.len() as u64 - 2 {
        return Err(CommandError::new("ERR Number of keys can't be greater than number of args"));
    }
    let (end, mut limit) = (2 + count as usize, 0);
    for index in (end..args.len()).step_by(2) {
        if args.option(index) != "LIMIT" || index + 1 == args.len() {
            return Err(SYNTAX);
        }
        limit = args.at_least(index + 1, 0, "ERR LIMIT can't be negative")?;
    }
    Ok(SetCommand::IntersectionLength { keys: args.keys(2..end)?, limit }.into())
}

/// `SPOP key [count]`
fn pop(args: &Args<'_>) -> ParseResult {
    let count = match args.len() {
        2 => None,
        3 => Some(args.at_least(2, 0, "ERR value is out of range, must be positive")?),
        _ => return Err(SYNTAX),
    };
    Ok(SetCommand::Pop { key: args.key(1)?, count }.into())
}

/// `SRANDMEMBER key [count]`
fn random(args: &Args<'_>) -> ParseResult {
    if args.len() > 3 {
        return Err(SYNTAX);
    }
    Ok(SetCommand::Random { count: args.random_count("")?.map(|(count, _)| count), key: args.key(1)? }.into())
}
