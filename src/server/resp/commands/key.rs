//! Commands on keys of any type.

use super::args::TimeUnit;
use super::{ALL_KEYS, Args, ONE_KEY, ParseResult, Spec, TWO_KEYS, data, excerpt};
use crate::kv::types::serialization::Restore;
use crate::kv::types::sort::Sort;
use crate::kv::{CommandError, ExpireFlags, KeyCommand, Order};
use crate::server::resp::errors::{SYNTAX, wrong_arity};

const READ: &str = "readonly fast";
const WRITE: &str = "write fast";

pub(super) const COMMANDS: &[Spec] = &[
    data("copy", -3, "write denyoom", TWO_KEYS, copy),
    data("del", -2, "write", ALL_KEYS, delete),
    data("dump", 2, "readonly", ONE_KEY, |args| Ok(KeyCommand::Dump(args.key(1)?).into())),
    data("exists", -2, READ, ALL_KEYS, exists),
    data("expire", -3, WRITE, ONE_KEY, |args| expire(args, TimeUnit::Seconds)),
    data("expireat", -3, WRITE, ONE_KEY, |args| expire(args, TimeUnit::UnixSeconds)),
    data("expiretime", 2, READ, ONE_KEY, |args| ttl(args, TimeUnit::UnixSeconds)),
    data("memory", -2, "readonly", (2, 2, 1), memory),
    data("move", 3, WRITE, ONE_KEY, move_key),
    data("object", -2, "readonly", (2, 2, 1), object),
    data("persist", 2, WRITE, ONE_KEY, |args| Ok(KeyCommand::Persist(args.key(1)?).into())),
    data("pexpire", -3, WRITE, ONE_KEY, |args| expire(args, TimeUnit::Milliseconds)),
    data("pexpireat", -3, WRITE, ONE_KEY, |args| expire(args, TimeUnit::UnixMilliseconds)),
    data("pexpiretime", 2, READ, ONE_KEY, |args| ttl(args, TimeUnit::UnixMilliseconds)),
    data("pttl", 2, READ, ONE_KEY, |args| ttl(args, TimeUnit::Milliseconds)),
    data("rename", 3, "write", TWO_KEYS, |args| rename(args, true)),
    data("renamenx", 3, WRITE, TWO_KEYS, |args| rename(args, false)),
    data("restore", -4, "write denyoom", ONE_KEY, restore),
    data("restore-asking", -4, "write denyoom asking", ONE_KEY, restore),
    data("sort", -2, "write denyoom movablekeys", ONE_KEY, |args| sort(args, true)),
    data("sort_ro", -2, "readonly movablekeys", ONE_KEY, |args| sort(args, false)),
    data("touch", -2, READ, ALL_KEYS, exists),
    data("ttl", 2, READ, ONE_KEY, |args| ttl(args, TimeUnit::Seconds)),
    data("type", 2, READ, ONE_KEY, |args| Ok(KeyCommand::Type(args.key(1)?).into())),
    data("unlink", -2, WRITE, ALL_KEYS, delete),
];

/// `COPY source destination [DB database] [REPLACE]`
fn copy(args: &Args<'_>) -> ParseResult {
    let (mut database, mut replace, mut index) = (args.database, false, 3);
    while index < args.len() {
        match &args.option(index)[..] {
            "REPLACE" => replace = true,
            "DB" if index + 1 < args.len() => {
                index += 1;
                database = args.database_at(index)?;
            }
            _ => return Err(SYNTAX),
        }
        index += 1;
    }
    let (from, to) = (args.key(1)?, args.key_in(database, 2)?);
    if from == to {
        return Err(CommandError::new("ERR source and destination objects are the same"));
    }
    Ok(KeyCommand::Copy { from, to, replace }.into())
}

fn delete(args: &Args<'_>) -> ParseResult {
    Ok(KeyCommand::Delete(args.keys(1..args.len())?).into())
}

fn exists(args: &Args<'_>) -> ParseResult {
    Ok(KeyCommand::Exists(args.keys(1..args.len())?).into())
}

/// `EXPIRE key time [NX | XX] [GT | LT]` and its variants.
fn expire(args: &Args<'_>, unit: TimeUnit) -> ParseResult {
    let mut flags = ExpireFlags { nx: false, xx: false, gt: false, lt: false };
    for index in 3..args.len() {
        match &args.option(index)[..] {
            "NX" => flags.nx = true,
            "XX" => flags.xx = true,
            "GT" => flags.gt = true,
            "LT" => flags.lt = true,
            _ => return Err(format!("ERR Unsupported option {}", excerpt(args.get(index))).into()),
        }
    }
    if flags.nx && (flags.xx || flags.gt || flags.lt) {
        return Err(CommandError::new("ERR NX and XX, GT or LT options at the same time are not compatible"));
    }
    if flags.gt && flags.lt {
        return Err(CommandError::new("ERR GT and LT options at the same time are not compatible"));
    }
    Ok(KeyCommand::Expire { expiry: args.expiry(2, unit)?, key: args.key(1)?, flags }.into())
}

/// `MEMORY USAGE key`
fn memory(args: &Args<'_>) -> ParseResult {
    match &args.option(1)[..] {
        "USAGE" => Ok(KeyCommand::MemoryUsage(args.key(2)?).into()),
        _ => Err(args.unknown_subcommand()),
    }
}

/// `MOVE key database`
fn move_key(args: &Args<'_>) -> ParseResult {
    let database = args.database_at(2)?;
    if database == args.database {
        return Err(CommandError::new("ERR source and destination objects are the same"));
    }
    Ok(KeyCommand::Move { from: args.key(1)?, to: args.key_in(database, 1)? }.into())
}

/// `OBJECT ENCODING | FREQ | IDLETIME | REFCOUNT key`
fn object(args: &Args<'_>) -> ParseResult {
    match &args.option(1)[..] {
        "ENCODING" if args.len() == 3 => Ok(KeyCommand::Encoding(args.key(2)?).into()),
        "REFCOUNT" if args.len() == 3 => Ok(KeyCommand::ReferenceCount(args.key(2)?).into()),
        "IDLETIME" if args.len() == 3 => Ok(KeyCommand::IdleTime(args.key(2)?).into()),
        "FREQ" if args.len() == 3 => Err(CommandError::new(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked.",
        )),
        name @ ("ENCODING" | "FREQ" | "IDLETIME" | "REFCOUNT") => {
            Err(wrong_arity(&format!("object|{}", name.to_lowercase())))
        }
        _ => Err(args.unknown_subcommand()),
    }
}

fn rename(args: &Args<'_>, replace: bool) -> ParseResult {
    Ok(KeyCommand::Rename { from: args.key(1)?, to: args.key(2)?, replace }.into())
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds | FREQ frequency]`. Nothing is evicted, so the last two
/// have no effect.
fn restore(args: &Args<'_>) -> ParseResult {
    let (mut replace, mut unit, mut eviction, mut index) = (false, TimeUnit::Milliseconds, None, 4);
    while index < args.len() {
        let option = args.option(index);
        match &option[..] {
            "REPLACE" => replace = true,
            "ABSTTL" => unit = TimeUnit::UnixMilliseconds,
            "IDLETIME" | "FREQ"
                if index + 1 < args.len() && *eviction.get_or_insert(option.clone()) == option =>
            {
                index += 1;
                match (&option[..], args.integer(index)?) {
                    ("IDLETIME", 0..) | ("FREQ", 0..=255) => {}
                    ("FREQ", _) => {
                        return Err(CommandError::new("ERR Invalid FREQ value, must be >= 0 and <= 255"));
                    }
                    _ => return Err(CommandError::new("ERR Invalid IDLETIME value, must be >= 0")),
                }
            }
            _ => return Err(SYNTAX),
        }
        index += 1;
    }
    let expiry = args.integer(2).and_then(|ttl| match ttl {
        ..0 => Err(CommandError::new("ERR Invalid TTL value, must be >= 0")),
        0 => Ok(None),
        1.. => args.expiry(2, unit).map(Some),
    });
    Ok(KeyCommand::Restore(Box::new(Restore { key: args.key(1)?, payload: args.blob(3), expiry, replace }))
        .into())
}

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC | DESC] [ALPHA] [STORE destination]`
fn sort(args: &Args<'_>, may_store: bool) -> ParseResult {
    let mut sort = Sort {
        key: args.key(1)?,
        by: None,
        get: Vec::new(),
        order: Order::Ascending,
        alphabetic: false,
        offset: 0,
        limit: u64::MAX,
        destination: None,
    };
    let mut index = 2;
    while index < args.len() {
        let (option, remaining) = (args.option(index), args.len() - index - 1);
        index += 1;
        match &option[..] {
            "ASC" => sort.order = Order::Ascending,
            "DESC" => sort.order = Order::Descending,
            "ALPHA" => sort.alphabetic = true,
            "LIMIT" if remaining >= 2 => {
                sort.offset = args.integer(index)?.try_into().unwrap_or(0);
                sort.limit = args.integer(index + 1)?.try_into().unwrap_or(u64::MAX);
                index += 2;
            }
            "STORE" if may_store && remaining >= 1 => {
                (sort.destination, index) = (Some(args.key(index)?), index + 1)
            }
            // Once a pattern has turned sorting off, it stays off.
            "BY" if remaining >= 1 => {
                sort.by = sort.by.filter(|earlier| !earlier.contains(&b'*')).or(Some(args.blob(index)));
                index += 1;
            }
            "GET" if remaining >= 1 => {
                sort.get.push(args.blob(index));
                index += 1;
            }
            _ => return Err(SYNTAX),
        }
    }
    Ok(KeyCommand::Sort(Box::new(sort)).into())
}

fn ttl(args: &Args<'_>, unit: TimeUnit) -> ParseResult {
    let key = args.key(1)?;
    Ok(KeyCommand::Ttl { key, absolute: unit.is_absolute(), milliseconds: unit.is_milliseconds() }.into())
}
