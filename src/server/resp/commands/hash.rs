//! Commands on hashes.

use super::{Args, ONE_KEY, ParseResult, Spec, data};
use crate::kv::number::MAX_FLOAT_LEN;
use crate::kv::{CommandError, HashCommand};
use crate::server::resp::errors::wrong_arity;

const READ: &str = "readonly fast";
const WRITE: &str = "write denyoom fast";

pub(super) const COMMANDS: &[Spec] = &[
    data("hdel", -3, "write fast", ONE_KEY, |args| {
        Ok(HashCommand::Delete { key: args.key(1)?, fields: args.blobs(2) }.into())
    }),
    data("hexists", 3, READ, ONE_KEY, |args| {
        Ok(HashCommand::Exists { key: args.key(1)?, field: args.blob(2) }.into())
    }),
    data("hget", 3, READ, ONE_KEY, |args| {
        Ok(HashCommand::Get { key: args.key(1)?, field: args.blob(2) }.into())
    }),
    data("hgetall", 2, "readonly", ONE_KEY, |args| Ok(HashCommand::GetAll(args.key(1)?).into())),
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
    data("hrandfield", -2, "readonly", ONE_KEY, random),
    data("hscan", -3, "readonly", ONE_KEY, |args| {
        Ok(HashCommand::Scan { options: args.scan_options()?, key: args.key(1)? }.into())
    }),
    data("hset", -4, WRITE, ONE_KEY, |args| set(args, false)),
    data("hsetnx", 4, WRITE, ONE_KEY, |args| {
        Ok(HashCommand::SetIfAbsent { key: args.key(1)?, field: args.blob(2), value: args.blob(3) }.into())
    }),
    data("hstrlen", 3, READ, ONE_KEY, |args| {
        Ok(HashCommand::ValueLength { key: args.key(1)?, field: args.blob(2) }.into())
    }),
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
