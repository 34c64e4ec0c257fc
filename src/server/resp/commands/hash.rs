//! Commands on hashes.

use super::args::{EARLIEST_NOW_MS, TimeUnit};
use super::{Args, ONE_KEY, ParseResult, Spec, data, excerpt};
use crate::api::Condition;
use crate::codec::Blob;
use crate::kv::number::MAX_FLOAT_LEN;
use crate::kv::{CommandError, ExpireFlags, Expiry, HashCommand, Ttl};
use crate::server::resp::errors::wrong_arity;

/// The latest time at which a field can expire, in Unix milliseconds. This is the limit of Redis.
const MAX_EXPIRY_MS: i64 = (1 << 46) - 1;
const NOT_POSITIVE: &str = "ERR Number of fields must be a positive integer";
const READ: &str = "readonly fast";
const WRITE: &str = "write denyoom fast";

pub(super) const COMMANDS: &[Spec] = &[
    data("hdel", -3, "write fast", ONE_KEY, |args| {
        Ok(HashCommand::Delete { key: args.key(1)?, fields: args.blobs(2) }.into())
    }),
    data("hexists", 3, READ, ONE_KEY, |args| {
        Ok(HashCommand::Exists { key: args.key(1)?, field: args.blob(2) }.into())
    }),
    data("hexpire", -6, "write fast", ONE_KEY, |args| expire(args, TimeUnit::Seconds)),
    data("hexpireat", -6, "write fast", ONE_KEY, |args| expire(args, TimeUnit::UnixSeconds)),
    data("hexpiretime", -5, READ, ONE_KEY, |args| ttl(args, TimeUnit::UnixSeconds)),
    data("hget", 3, READ, ONE_KEY, |args| {
        Ok(HashCommand::Get { key: args.key(1)?, field: args.blob(2) }.into())
    }),
    data("hgetall", 2, "readonly", ONE_KEY, |args| Ok(HashCommand::GetAll(args.key(1)?).into())),
    data("hgetdel", -5, "write fast", ONE_KEY, |args| {
        Ok(HashCommand::GetDelete { fields: fields(args, 2, NOT_POSITIVE)?, key: args.key(1)? }.into())
    }),
    data("hgetex", -5, "write fast", ONE_KEY, get_expire),
    data("hincrby", 4, WRITE, ONE_KEY, |args| {
        Ok(HashCommand::Increment { by: args.integer(3)?, key: args.key(1)?, field: args.blob(2) }.into())
    }),
    data("hincrbyfloat", 4, WRITE, ONE_KEY, increment_float),
    data("hkeys", 2, "readonly", ONE_KEY, |args| Ok(HashCommand::Fields(args.key(1)?).into())),
    data("hlen", 2, READ, ONE_KEY, |args| Ok(HashCommand::Length(args.key(1)?).into())),
    data("hmget", -3, READ, ONE_KEY, |args| {
        Ok(HashCommand::GetMany { key: args.key(1)?, fields: args.blobs(2) }.into())
    }),
    data("hmset", -4, WRITE, ONE_KEY, |args| set(args, true)),
    data("hpersist", -5, "write fast", ONE_KEY, |args| {
        Ok(HashCommand::Persist { fields: fields(args, 2, NOT_POSITIVE)?, key: args.key(1)? }.into())
    }),
    data("hpexpire", -6, "write fast", ONE_KEY, |args| expire(args, TimeUnit::Milliseconds)),
    data("hpexpireat", -6, "write fast", ONE_KEY, |args| expire(args, TimeUnit::UnixMilliseconds)),
    data("hpexpiretime", -5, READ, ONE_KEY, |args| ttl(args, TimeUnit::UnixMilliseconds)),
    data("hpttl", -5, READ, ONE_KEY, |args| ttl(args, TimeUnit::Milliseconds)),
    data("hrandfield", -2, "readonly", ONE_KEY, random),
    data("hscan", -3, "readonly", ONE_KEY, |args| {
        let (options, no_values) = args.scan_options_with(Some("NOVALUES"))?;
        Ok(HashCommand::Scan { options, key: args.key(1)?, with_values: !no_values }.into())
    }),
    data("hset", -4, WRITE, ONE_KEY, |args| set(args, false)),
    data("hsetex", -6, WRITE, ONE_KEY, set_expire),
    data("hsetnx", 4, WRITE, ONE_KEY, |args| {
        Ok(HashCommand::SetIfAbsent { key: args.key(1)?, field: args.blob(2), value: args.blob(3) }.into())
    }),
    data("hstrlen", 3, READ, ONE_KEY, |args| {
        Ok(HashCommand::ValueLength { key: args.key(1)?, field: args.blob(2) }.into())
    }),
    data("httl", -5, READ, ONE_KEY, |args| ttl(args, TimeUnit::Seconds)),
    data("hvals", 2, "readonly", ONE_KEY, |args| Ok(HashCommand::Values(args.key(1)?).into())),
];

/// `HSET key field value [field value ...]` and `HMSET`.
fn set(args: &Args<'_>, reply_ok: bool) -> ParseResult {
    if !args.len().is_multiple_of(2) {
        return Err(wrong_arity(&args.name()));
    }
    let pairs = (2..args.len()).step_by(2).map(|index| (args.blob(index), args.blob(index + 1))).collect();
    Ok(HashCommand::Set { key: args.key(1)?, pairs, reply_ok }.into())
}

/// `HINCRBYFLOAT key field increment`
fn increment_float(args: &Args<'_>) -> ParseResult {
    let text = std::str::from_utf8(args.get(3)).ok().filter(|text| text.len() <= MAX_FLOAT_LEN);
    let by = text.and_then(|text| text.parse::<f64>().ok()).filter(|by| !by.is_nan());
    if by.ok_or(CommandError::NOT_A_FLOAT)?.is_infinite() {
        return Err(CommandError::new("ERR value is NaN or Infinity"));
    }
    Ok(HashCommand::IncrementFloat { key: args.key(1)?, field: args.blob(2), by: args.blob(3) }.into())
}

/// `HRANDFIELD key [count [WITHVALUES]]`
fn random(args: &Args<'_>) -> ParseResult {
    let (count, with_values) = args.random_count("WITHVALUES")?.unzip();
    Ok(HashCommand::Random { key: args.key(1)?, count, with_values: with_values == Some(true) }.into())
}

/// Parses `FIELDS count field [field ...]`, which starts at `index` and ends the command.
fn fields(args: &Args<'_>, index: usize, invalid_count: &'static str) -> Result<Vec<Blob>, CommandError> {
    if args.option(index) != "FIELDS" {
        return Err(CommandError::new(
            "ERR Mandatory argument FIELDS is missing or not at the right position",
        ));
    }
    if args.at_least(index + 1, 1, invalid_count)? != args.rest(index + 2).len() as u64 {
        return Err(CommandError::new("ERR The `numfields` parameter must match the number of arguments"));
    }
    Ok(args.blobs(index + 2))
}

fn field_expiry(args: &Args<'_>, index: usize, unit: TimeUnit) -> Result<Expiry, CommandError> {
    if args.integer(index)? < 0 {
        return Err(CommandError::new("ERR invalid expire time, must be >= 0"));
    }
    let expiry = args.expiry(index, unit)?;
    let time = match expiry {
        Expiry::In(delay) => delay.saturating_add(EARLIEST_NOW_MS),
        Expiry::At(time) => time,
    };
    if time <= MAX_EXPIRY_MS { Ok(expiry) } else { Err(args.invalid_expiry()) }
}

/// `HEXPIRE key time [NX | XX | GT | LT] FIELDS count field [field ...]` and its variants.
fn expire(args: &Args<'_>, unit: TimeUnit) -> ParseResult {
    let expiry = field_expiry(args, 2, unit)?;
    let [nx, xx, gt, lt] = ["NX", "XX", "GT", "LT"].map(|flag| args.option(3) == flag);
    let index = if nx || xx || gt || lt { 4 } else { 3 };
    let fields = fields(args, index, "ERR Parameter `numFields` should be greater than 0")?;
    Ok(HashCommand::Expire { key: args.key(1)?, fields, expiry, flags: ExpireFlags { nx, xx, gt, lt } }
        .into())
}

fn ttl(args: &Args<'_>, unit: TimeUnit) -> ParseResult {
    let fields = fields(args, 2, NOT_POSITIVE)?;
    let key = args.key(1)?;
    Ok(HashCommand::Ttl { key, fields, absolute: unit.is_absolute(), milliseconds: unit.is_milliseconds() }
        .into())
}

/// `HGETEX key [EX seconds | PX milliseconds | EXAT time | PXAT time | PERSIST] FIELDS count field [field ...]`
fn get_expire(args: &Args<'_>) -> ParseResult {
    let option = args.option(2);
    let (ttl, index) = match TimeUnit::of_option(&option) {
        Some(unit) => (Ttl::Until(field_expiry(args, 3, unit)?), 4),
        None if option == "PERSIST" => (Ttl::Never, 3),
        None => (Ttl::Keep, 2),
    };
    Ok(HashCommand::GetExpire { fields: fields(args, index, NOT_POSITIVE)?, key: args.key(1)?, ttl }.into())
}

/// `HSETEX key [FNX | FXX] [EX seconds | PX milliseconds | EXAT time | PXAT time | KEEPTTL] FIELDS count field value ...`
fn set_expire(args: &Args<'_>) -> ParseResult {
    const TWO_TTLS: &str = "ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified";
    let mut ttl = Ttl::Never;
    let mut condition = Condition::Any;
    let mut index = 2;
    loop {
        let option = args.option(index);
        match (&option[..], TimeUnit::of_option(&option)) {
            _ if index >= args.len() => return Err(wrong_arity("hsetex")),
            ("FIELDS", _) => break,
            ("FNX" | "FXX", _) if condition != Condition::Any => {
                return Err(CommandError::new("ERR Only one of FXX or FNX arguments can be specified"));
            }
            ("FNX", _) => condition = Condition::Absent,
            ("FXX", _) => condition = Condition::Exists,
            ("KEEPTTL", _) | (_, Some(_)) if ttl != Ttl::Never => return Err(CommandError::new(TWO_TTLS)),
            ("KEEPTTL", _) => ttl = Ttl::Keep,
            (_, Some(_)) if index + 1 == args.len() => {
                return Err(CommandError::new("ERR missing expire time"));
            }
            (_, Some(unit)) => {
                index += 1;
                ttl = Ttl::Until(field_expiry(args, index, unit)?);
            }
            (_, None) => return Err(format!("ERR unknown argument: {}", excerpt(args.get(index))).into()),
        }
        index += 1;
    }
    let count = args.rest(index + 2).len() as u64;
    if count < 2 || 2 * args.at_least(index + 1, 1, "ERR invalid number of fields")? != count {
        return Err(wrong_arity("hsetex"));
    }
    let pairs =
        (index + 2..args.len()).step_by(2).map(|index| (args.blob(index), args.blob(index + 1))).collect();
    Ok(HashCommand::SetExpire { key: args.key(1)?, pairs, ttl, condition }.into())
}
