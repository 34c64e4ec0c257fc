//! Commands on keys of any type.

use super::args::TimeUnit;
use super::{ALL_KEYS, Args, ONE_KEY, ParseResult, Spec, TWO_KEYS, data, excerpt};
use crate::kv::{CommandError, ExpireFlags, KeyCommand};
use crate::server::resp::errors::{SYNTAX, wrong_arity};

const READ: &str = "readonly fast";
const WRITE: &str = "write fast";

pub(super) const COMMANDS: &[Spec] = &[
    data("copy", -3, "write denyoom", TWO_KEYS, copy),
    data("del", -2, "write", ALL_KEYS, delete),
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

/// `OBJECT ENCODING key` and `OBJECT REFCOUNT key`
fn object(args: &Args<'_>) -> ParseResult {
    match &args.option(1)[..] {
        "ENCODING" if args.len() == 3 => Ok(KeyCommand::Encoding(args.key(2)?).into()),
        "REFCOUNT" if args.len() == 3 => Ok(KeyCommand::ReferenceCount(args.key(2)?).into()),
        name @ ("ENCODING" | "REFCOUNT") => Err(wrong_arity(&format!("object|{}", name.to_lowercase()))),
        _ => Err(args.unknown_subcommand()),
    }
}

fn rename(args: &Args<'_>, replace: bool) -> ParseResult {
    Ok(KeyCommand::Rename { from: args.key(1)?, to: args.key(2)?, replace }.into())
}

fn ttl(args: &Args<'_>, unit: TimeUnit) -> ParseResult {
    let absolute = matches!(unit, TimeUnit::UnixSeconds | TimeUnit::UnixMilliseconds);
    let milliseconds = matches!(unit, TimeUnit::Milliseconds | TimeUnit::UnixMilliseconds);
    Ok(KeyCommand::Ttl { key: args.key(1)?, absolute, milliseconds }.into())
}
