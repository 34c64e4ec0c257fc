//! Commands on strings.

use super::args::{Args, SYNTAX, TimeUnit, wrong_arity};
use super::key::KeyCommand;
use super::spec::{ALL_KEYS, CommandSpec, KeySpec, MOVABLE_KEYS, ONE_KEY, ParseResult, TWO_KEYS, spec};
use super::subsequence::{self, SubsequenceOutput};
use super::ttl::Ttl;
use crate::api::Condition;
use crate::encoding::codec::Blob;
use crate::kv::model::entry::Change;
use crate::kv::model::number::{MAX_FLOAT_LEN, MAX_INTEGER_LEN, add_decimals, parse_integer};
use crate::kv::model::{CommandError, Failure, Key, Keys, NotifyFlags, Reply};
use crate::kv::txn::strings::blocks::{self, Editor};
use crate::kv::txn::{KeyEntry, Txn, store_plain};
use crate::store::record::{Meta, checksum};
use serde::{Deserialize, Serialize};
use std::ops::Range;

const READ: &str = "readonly fast";
const WRITE: &str = "write denyoom fast";

pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("append", 3, WRITE, ONE_KEY.with("RW insert"), parse_append),
    spec("decr", 2, WRITE, ONE_KEY, |args| parse_increment(args, -1)),
    spec("decrby", 3, WRITE, ONE_KEY, parse_decrement_by),
    spec("delex", -2, "write fast", ONE_KEY.with("RW delete"), parse_delete_if),
    spec("get", 2, READ, ONE_KEY, |args| Ok(StringCommand::Get(args.key(1)?).into())),
    spec("getdel", 2, "write fast", ONE_KEY.with("RW access delete"), |args| {
        Ok(StringCommand::GetDelete(args.key(1)?).into())
    }),
    spec("getex", -2, "write fast", ONE_KEY, parse_get_expire),
    spec("getrange", 4, "readonly", ONE_KEY, parse_get_range),
    spec("getset", 3, WRITE, ONE_KEY, |args| {
        Ok(Set { get: true, ..Set::new(args.key(1)?, args.blob(2)) }.into())
    }),
    spec("incr", 2, WRITE, ONE_KEY, |args| parse_increment(args, 1)),
    spec("incrby", 3, WRITE, ONE_KEY, |args| parse_increment(args, args.integer(2)?)),
    spec("incrbyfloat", 3, WRITE, ONE_KEY, parse_increment_float),
    spec("lcs", -3, "readonly", TWO_KEYS, parse_common_subsequence),
    spec("mget", -2, READ, ALL_KEYS, |args| Ok(StringCommand::GetMany(args.keys(1..args.len())?).into())),
    spec("mset", -3, "write denyoom", KeySpec::new(1, -1, 2).with("OW update"), |args| {
        Ok(StringCommand::SetMany(parse_pairs(args)?).into())
    }),
    spec("msetex", -4, "write denyoom movablekeys", MOVABLE_KEYS.with("OW update"), parse_set_many_expire),
    spec("msetnx", -3, "write denyoom", KeySpec::new(1, -1, 2).with("OW insert"), parse_set_many_if_absent),
    spec("psetex", 4, "write denyoom", ONE_KEY.with("OW update"), |args| {
        parse_set_with_ttl(args, TimeUnit::Milliseconds)
    })
    .with_uploads(),
    spec("set", -3, "write denyoom", ONE_KEY.with("OW update"), parse_set).with_uploads(),
    spec("setex", 4, "write denyoom", ONE_KEY.with("OW update"), |args| {
        parse_set_with_ttl(args, TimeUnit::Seconds)
    })
    .with_uploads(),
    spec("setnx", 3, WRITE, ONE_KEY.with("OW insert"), parse_set_many_if_absent).with_uploads(),
    spec("setrange", 4, "write denyoom", ONE_KEY.with("RW update"), parse_set_range),
    spec("strlen", 2, READ, ONE_KEY.with("RO"), |args| Ok(StringCommand::Length(args.key(1)?).into())),
    spec("substr", 4, "readonly", ONE_KEY, parse_get_range),
];

/// A command on string values.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum StringCommand {
    /// `GET`. Replies with bytes or nil, or like `Fetch` if the value is large.
    Get(Key),
    /// `MGET`. Replies with an array of [`Reply::Value`] or nil.
    GetMany(Vec<Key>),
    /// `GETDEL`. Replies like `Fetch`.
    GetDelete(Key),
    /// `GETEX`. Replies like `Fetch`.
    GetExpire {
        key: Key,
        /// The new TTL. As in Redis, an invalid one is reported only if the key holds a string.
        ttl: Result<Ttl, CommandError>,
    },
    /// `GETRANGE`. Replies with bytes, or like `GetPart` if they are many. Negative offsets count from the end.
    GetRange {
        key: Key,
        /// The offset of the first byte.
        start: i64,
        /// The offset of the last byte.
        end: i64,
    },
    /// HTTP `GET` with a range. Replies like `Fetch`, except that only the requested bytes are returned if the string
    /// is stored as blocks.
    GetPart {
        key: Key,
        /// The offset of the first byte, as in `GetRange`.
        start: i64,
        /// The offset of the last byte.
        end: i64,
    },
    /// `STRLEN`. Replies with an integer.
    Length(Key),
    /// `SET`, `SETEX`, `GETSET` and HTTP `PUT`.
    Set(Set),
    /// `MSET`. Replies `OK`.
    SetMany(Vec<(Key, Blob)>),
    /// `MSETNX` and `SETNX`. Stores nothing if any key exists. Replies 1 or 0.
    SetManyIfAbsent(Vec<(Key, Blob)>),
    /// `DELEX` with a condition. Replies 1 or 0.
    DeleteIf { key: Key, condition: ValueCondition },
    /// `INCR`, `DECR`, `INCRBY` and `DECRBY`. Replies with the new value as an integer.
    Increment {
        key: Key,
        /// The amount to add.
        by: i64,
    },
    /// `INCRBYFLOAT`. Replies with the new value as bytes.
    IncrementFloat {
        key: Key,
        /// The amount to add, as decimal text.
        by: Blob,
    },
    /// `APPEND`. Replies with the new length.
    Append {
        key: Key,
        /// The bytes to append.
        value: Blob,
    },
    /// `SETRANGE`. Replies with the new length.
    SetRange {
        key: Key,
        /// Where to write. A gap is filled with zeros.
        offset: u64,
        /// The bytes to write.
        value: Blob,
    },
    /// HTTP `GET`. Replies with [`Reply::Value`], which includes the metadata, or nil.
    Fetch(Key),
    /// `LCS`.
    CommonSubsequence([Key; 2], SubsequenceOutput),
    /// `MSETEX`. Stores nothing unless every key satisfies the condition. Replies 1 or 0.
    SetManyExpire { pairs: Vec<(Key, Blob)>, ttl: Ttl, condition: Condition },
}

/// `IFEQ` or `IFNE`. A missing key differs from every value.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ValueCondition {
    pub value: Blob,
    pub must_equal: bool,
}

impl ValueCondition {
    fn holds(&self, txn: &Txn<'_>, entry: &KeyEntry<'_>) -> Result<bool, Failure> {
        Ok(txn.value_equals(entry, &self.value)? == self.must_equal)
    }
}

/// Stores a value. Replies with [`Reply::Stored`] or [`Reply::ConditionFailed`], unless `get` is set.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Set {
    pub key: Key,
    pub value: Blob,
    /// The CRC-32 of the value, computed by the node that received it from the client.
    pub checksum: u32,
    /// The content type, or empty. An optional second line holds the content encoding.
    pub content_type: String,
    pub ttl: Ttl,
    /// The required state of the key.
    pub condition: Condition,
    /// The value that the key must have, or must not have.
    pub if_value: Option<Box<ValueCondition>>,
    /// Whether to reply with the previous value, like [`StringCommand::Fetch`].
    pub get: bool,
}

impl Set {
    /// Creates an unconditional write without a TTL or a content type.
    pub fn new(key: Key, value: Blob) -> Set {
        Set {
            key,
            checksum: checksum(&value),
            value,
            content_type: String::new(),
            ttl: Ttl::Never,
            condition: Condition::Any,
            if_value: None,
            get: false,
        }
    }
}

impl StringCommand {
    pub(crate) fn keys(&self) -> Keys<'_> {
        match self {
            Self::Get(key)
            | Self::Fetch(key)
            | Self::GetDelete(key)
            | Self::GetExpire { key, .. }
            | Self::GetRange { key, .. }
            | Self::GetPart { key, .. }
            | Self::Length(key)
            | Self::Set(Set { key, .. })
            | Self::DeleteIf { key, .. }
            | Self::Increment { key, .. }
            | Self::IncrementFloat { key, .. }
            | Self::Append { key, .. }
            | Self::SetRange { key, .. } => [key].into(),
            Self::GetMany(keys) => keys.iter().collect(),
            Self::CommonSubsequence(keys, _) => keys.iter().collect(),
            Self::SetMany(pairs) | Self::SetManyIfAbsent(pairs) | Self::SetManyExpire { pairs, .. } => {
                pairs.iter().map(|(key, _)| key).collect()
            }
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Get(_)
            | Self::Fetch(_)
            | Self::GetMany(_)
            | Self::GetRange { .. }
            | Self::GetPart { .. }
            | Self::Length(_)
            | Self::CommonSubsequence(..)
            | Self::GetExpire { ttl: Ok(Ttl::Keep) | Err(_), .. } => true,
            Self::GetDelete(_)
            | Self::GetExpire { ttl: Ok(Ttl::Never | Ttl::Until(_)), .. }
            | Self::Set(_)
            | Self::SetMany(_)
            | Self::SetManyIfAbsent(_)
            | Self::SetManyExpire { .. }
            | Self::DeleteIf { .. }
            | Self::Increment { .. }
            | Self::IncrementFloat { .. }
            | Self::Append { .. }
            | Self::SetRange { .. } => false,
        }
    }

    pub(crate) fn value_size(&self) -> u64 {
        match self {
            Self::Set(set) => set.value.len() as u64,
            Self::SetMany(pairs) | Self::SetManyIfAbsent(pairs) | Self::SetManyExpire { pairs, .. } => {
                pairs.iter().map(|(_, value)| value.len() as u64).max().unwrap_or(0)
            }
            _ => 0,
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            Self::Get(key) => get(txn, key),
            Self::Fetch(key) => txn.lookup_string(key).and_then(|entry| txn.value_reply(entry)),
            Self::GetMany(keys) => {
                keys.iter().map(|key| get_if_string(txn, key)).collect::<Result<_, _>>().map(Reply::Array)
            }
            Self::GetDelete(key) => get_delete(txn, key),
            Self::GetExpire { key, ttl } => get_expire(txn, key, ttl),
            Self::GetRange { key, start, end } => get_range(txn, key, *start, *end),
            Self::GetPart { key, start, end } => get_part(txn, key, *start, *end),
            Self::Length(key) => Ok(Reply::Integer(txn.lookup_string(key)?.size() as i64)),
            Self::Set(arguments) => set(txn, arguments),
            Self::SetMany(pairs) => set_many(txn, pairs, Ttl::Never, Condition::Any).map(|_| Reply::Ok),
            Self::SetManyIfAbsent(pairs) => {
                set_many(txn, pairs, Ttl::Never, Condition::Absent).map(Reply::from_bool)
            }
            Self::SetManyExpire { pairs, ttl, condition } => {
                set_many(txn, pairs, *ttl, *condition).map(Reply::from_bool)
            }
            Self::DeleteIf { key, condition } => delete_if(txn, key, condition).map(Reply::from_bool),
            Self::Increment { key, by } => increment(txn, key, *by),
            Self::IncrementFloat { key, by } => increment_float(txn, key, by),
            Self::Append { key, value } => append(txn, key, value),
            Self::SetRange { key, offset, value } => set_range(txn, key, *offset, value),
            Self::CommonSubsequence(keys, output) => subsequence::execute(txn, keys, *output),
        }
    }
}

fn parse_append(args: &Args<'_>) -> ParseResult {
    Ok(StringCommand::Append { key: args.key(1)?, value: args.blob(2) }.into())
}

fn parse_increment(args: &Args<'_>, by: i64) -> ParseResult {
    Ok(StringCommand::Increment { key: args.key(1)?, by }.into())
}

fn parse_decrement_by(args: &Args<'_>) -> ParseResult {
    parse_increment(
        args,
        args.integer(2)?.checked_neg().ok_or(CommandError::new("ERR decrement would overflow"))?,
    )
}

fn parse_increment_float(args: &Args<'_>) -> ParseResult {
    Ok(StringCommand::IncrementFloat { key: args.key(1)?, by: args.blob(2) }.into())
}

/// `DELEX key [IFEQ value | IFNE value]`
fn parse_delete_if(args: &Args<'_>) -> ParseResult {
    match (&args.option(2)[..], args.len()) {
        (_, 2) => Ok(KeyCommand::Delete(vec![args.key(1)?]).into()),
        (option @ ("IFEQ" | "IFNE"), 4) => {
            let condition = ValueCondition { value: args.blob(3), must_equal: option == "IFEQ" };
            Ok(StringCommand::DeleteIf { key: args.key(1)?, condition }.into())
        }
        _ => Err(SYNTAX),
    }
}

/// `GETEX key [EX seconds | PX milliseconds | EXAT time | PXAT time | PERSIST]`
fn parse_get_expire(args: &Args<'_>) -> ParseResult {
    let option = args.option(2);
    let ttl = match (TimeUnit::of_option(&option), args.len()) {
        (_, 2) => return Ok(StringCommand::Get(args.key(1)?).into()),
        (_, 3) if option == "PERSIST" => Ok(Ttl::Never),
        (Some(unit), 4) => parse_ttl(args, 3, unit),
        _ => return Err(SYNTAX),
    };
    Ok(StringCommand::GetExpire { key: args.key(1)?, ttl }.into())
}

fn parse_get_range(args: &Args<'_>) -> ParseResult {
    Ok(StringCommand::GetRange { start: args.integer(2)?, end: args.integer(3)?, key: args.key(1)? }.into())
}

fn parse_set_range(args: &Args<'_>) -> ParseResult {
    let offset =
        u64::try_from(args.integer(2)?).map_err(|_| CommandError::new("ERR offset is out of range"))?;
    Ok(StringCommand::SetRange { key: args.key(1)?, offset, value: args.blob(3) }.into())
}

/// `SET key value [NX | XX | IFEQ value | IFNE value] [GET]
/// [EX seconds | PX milliseconds | EXAT time | PXAT time | KEEPTTL]`
fn parse_set(args: &Args<'_>) -> ParseResult {
    parse_set_options(args, 3, Set::new(args.key(1)?, args.blob(2))).map(Set::into)
}

/// Adds the options of `SET` from `index` on to `set`.
#[inline]
fn parse_set_options(args: &Args<'_>, mut index: usize, mut set: Set) -> Result<Set, CommandError> {
    // As in Redis, an option may be repeated, and the time is parsed only after the syntax has been checked.
    let mut expiry = None;
    while index < args.len() {
        let option = args.option(index);
        let has_operand = index + 1 < args.len();
        let allows =
            |condition| [Condition::Any, condition].contains(&set.condition) && set.if_value.is_none();
        match (&option[..], TimeUnit::of_option(&option)) {
            ("NX", _) if allows(Condition::Absent) => set.condition = Condition::Absent,
            ("XX", _) if allows(Condition::Exists) => set.condition = Condition::Exists,
            ("IFEQ" | "IFNE", _) if set.condition == Condition::Any && has_operand => {
                let must_equal = option == "IFEQ";
                if set.if_value.as_ref().is_some_and(|earlier| earlier.must_equal != must_equal) {
                    return Err(SYNTAX);
                }
                index += 1;
                set.if_value = Some(Box::new(ValueCondition { value: args.blob(index), must_equal }));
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
        set.ttl = parse_ttl(args, index, unit)?;
    }
    Ok(set)
}

/// `SETEX` and `PSETEX`.
fn parse_set_with_ttl(args: &Args<'_>, unit: TimeUnit) -> ParseResult {
    Ok(Set { ttl: parse_ttl(args, 2, unit)?, ..Set::new(args.key(1)?, args.blob(3)) }.into())
}

fn parse_set_many_if_absent(args: &Args<'_>) -> ParseResult {
    Ok(StringCommand::SetManyIfAbsent(parse_pairs(args)?).into())
}

fn parse_pairs(args: &Args<'_>) -> Result<Vec<(Key, Blob)>, CommandError> {
    if args.len().is_multiple_of(2) {
        return Err(wrong_arity(&args.name()));
    }
    (1..args.len()).step_by(2).map(|index| Ok((args.creatable_key(index)?, args.blob(index + 1)))).collect()
}

/// `MSETEX count key value ... [NX | XX] [EX seconds | PX milliseconds | EXAT time | PXAT time | KEEPTTL]`
fn parse_set_many_expire(args: &Args<'_>) -> ParseResult {
    let count = args.at_least(1, 1, "ERR invalid numkeys value")?;
    if count > args.rest(2).len() as u64 / 2 {
        return Err(CommandError::new("ERR wrong number of key-value pairs"));
    }
    let end = 2 + 2 * count as usize;
    let Set { get: false, if_value: None, ttl, condition, .. } =
        parse_set_options(args, end, Set::new(args.key(2)?, Blob::default()))?
    else {
        return Err(SYNTAX);
    };
    let pairs = (2..end).step_by(2).map(|index| Ok((args.creatable_key(index)?, args.blob(index + 1))));
    Ok(StringCommand::SetManyExpire { pairs: pairs.collect::<Result<_, CommandError>>()?, ttl, condition }
        .into())
}

/// Parses the TTL of a value that is being stored. The TTL must be positive.
fn parse_ttl(args: &Args<'_>, index: usize, unit: TimeUnit) -> Result<Ttl, CommandError> {
    if args.integer(index)? <= 0 {
        return Err(args.invalid_expiry());
    }
    args.expiry(index, unit).map(Ttl::Until)
}

/// `LCS key key [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]`
fn parse_common_subsequence(args: &Args<'_>) -> ParseResult {
    let mut length = false;
    let mut indexes = false;
    let mut with_lengths = false;
    let mut min_len = 0;
    let mut index = 3;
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

fn get(txn: &mut Txn<'_>, key: &Key) -> Result<Reply, Failure> {
    let entry = txn.lookup_string(key)?;
    txn.bytes_reply(entry)
}

fn get_if_string(txn: &mut Txn<'_>, key: &Key) -> Result<Reply, Failure> {
    let entry = txn.lookup(key)?;
    if entry.is_other_than_string() { Ok(Reply::Nil) } else { txn.value_reply(entry) }
}

/// Looks up a string for a command that returns it, but may also write. That counts as a hit or a miss, as in Redis.
fn lookup_to_return<'k>(txn: &mut Txn<'_>, key: &'k Key) -> Result<KeyEntry<'k>, Failure> {
    txn.count_hits(true);
    let entry = txn.lookup_string(key);
    txn.count_hits(false);
    entry
}

fn get_delete(txn: &mut Txn<'_>, key: &Key) -> Result<Reply, Failure> {
    let entry = lookup_to_return(txn, key)?;
    let reply = txn.value_reply(entry.clone())?;
    txn.delete(&entry, Change::Delete)?;
    Ok(reply)
}

fn get_expire(txn: &mut Txn<'_>, key: &Key, ttl: &Result<Ttl, CommandError>) -> Result<Reply, Failure> {
    let entry = lookup_to_return(txn, key)?;
    if !entry.exists() {
        if matches!(ttl, Ok(Ttl::Until(expiry)) if txn.is_past(expiry.resolve(txn))) {
            txn.withdraw(key, None);
        }
        return Ok(Reply::Nil);
    }
    let ttl = ttl.clone()?;
    let reply = txn.value_reply(entry.clone())?;
    match ttl {
        Ttl::Until(expiry) => txn.set_expiry(&entry, Some(expiry.resolve(txn)))?,
        Ttl::Never if entry.expires().is_some() => txn.set_expiry(&entry, None)?,
        Ttl::Never | Ttl::Keep => {}
    }
    Ok(reply)
}

fn get_range(txn: &mut Txn<'_>, key: &Key, start: i64, end: i64) -> Result<Reply, Failure> {
    let entry = txn.lookup_string(key)?;
    let range = byte_range(start, end, entry.size());
    if blocks::is_block_string(&entry) && range.end - range.start > txn.config().max_unstreamed_bytes {
        return blocks::value_reply(txn, &entry, range);
    }
    txn.charge_reply(range.end - range.start)?;
    txn.read_range(&entry, range).map(Reply::Bytes)
}

fn get_part(txn: &mut Txn<'_>, key: &Key, start: i64, end: i64) -> Result<Reply, Failure> {
    let entry = txn.lookup_string(key)?;
    if blocks::is_block_string(&entry) {
        return blocks::value_reply(txn, &entry, byte_range(start, end, entry.size()));
    }
    txn.value_reply(entry)
}

/// Converts the inclusive offsets of `GETRANGE` to a range within a value of `length` bytes.
fn byte_range(start: i64, end: i64, length: u64) -> Range<u64> {
    let length = length as i64;
    let absolute = |offset: i64| if offset < 0 { (length + offset).max(0) } else { offset };
    if start < 0 && end < 0 && start > end {
        return 0..0;
    }
    let start = absolute(start);
    let end = absolute(end).min(length - 1);
    if start > end { 0..0 } else { start as u64..end as u64 + 1 }
}

fn set(txn: &mut Txn<'_>, set: &Set) -> Result<Reply, Failure> {
    let entry = if set.get {
        lookup_to_return(txn, &set.key)?
    } else if set.if_value.is_some() {
        txn.lookup_string(&set.key)?
    } else {
        txn.lookup(&set.key)?
    };
    let previous = set.get.then(|| txn.value_reply(entry.clone())).transpose()?;
    let allowed = entry.satisfies(set.condition)
        && set.if_value.as_ref().map_or(Ok(true), |condition| condition.holds(txn, &entry))?;
    if !allowed {
        return Ok(previous.unwrap_or(Reply::ConditionFailed { current: entry.version() }));
    }
    let meta = Meta {
        expires: set.ttl.resolve(txn, entry.expires()),
        checksum: set.checksum,
        content_type: set.content_type.clone(),
        ..Meta::default()
    };
    let version = txn.store(&entry, meta, set.value.clone())?;
    notify_set(txn, &set.key, set.ttl)?;
    Ok(previous.unwrap_or(Reply::Stored { version, created: !entry.exists() }))
}

#[inline]
pub(super) fn notify_set(txn: &mut Txn<'_>, key: &Key, ttl: Ttl) -> Result<(), Failure> {
    txn.notify(NotifyFlags::STRING, "set", key)?;
    if let Ttl::Until(_) = ttl { txn.notify(NotifyFlags::GENERIC, "expire", key) } else { Ok(()) }
}

fn set_many(
    txn: &mut Txn<'_>,
    pairs: &[(Key, Blob)],
    ttl: Ttl,
    condition: Condition,
) -> Result<bool, Failure> {
    if condition != Condition::Any {
        for (key, _) in pairs {
            if !txn.lookup(key)?.satisfies(condition) {
                return Ok(false);
            }
        }
    }
    for (key, value) in pairs {
        let entry = txn.lookup(key)?;
        store_plain(txn, &entry, value.clone(), ttl.resolve(txn, entry.expires()))?;
        notify_set(txn, key, ttl)?;
    }
    Ok(true)
}

fn delete_if(txn: &mut Txn<'_>, key: &Key, condition: &ValueCondition) -> Result<bool, Failure> {
    let entry = txn.lookup_string(key)?;
    // Deleting a missing key withdraws it.
    Ok((!entry.exists() || condition.holds(txn, &entry)?) && txn.delete(&entry, Change::Delete)?)
}

/// Reads a value that should be a number. A missing key is treated as 0. If the value is longer than `max_len`,
/// returns `error` without reading it.
fn read_number(
    txn: &mut Txn<'_>,
    entry: &KeyEntry<'_>,
    max_len: usize,
    error: CommandError,
) -> Result<Blob, Failure> {
    match entry.meta() {
        None => Ok("0".into()),
        Some(meta) if meta.size > max_len as u64 => Err(error.into()),
        Some(_) => txn.read_value(entry),
    }
}

fn increment(txn: &mut Txn<'_>, key: &Key, by: i64) -> Result<Reply, Failure> {
    let entry = txn.lookup_string(key)?;
    let text = read_number(txn, &entry, MAX_INTEGER_LEN, CommandError::NOT_AN_INTEGER)?;
    let current = parse_integer(&text).ok_or(CommandError::NOT_AN_INTEGER)?;
    let sum =
        current.checked_add(by).ok_or(CommandError::new("ERR increment or decrement would overflow"))?;
    store_plain(txn, &entry, sum.to_string().into(), entry.expires())?;
    txn.notify(NotifyFlags::STRING, "incrby", key).map(|()| Reply::Integer(sum))
}

fn increment_float(txn: &mut Txn<'_>, key: &Key, by: &[u8]) -> Result<Reply, Failure> {
    let entry = txn.lookup_string(key)?;
    let text = read_number(txn, &entry, MAX_FLOAT_LEN, CommandError::NOT_A_FLOAT)?;
    let sum = Blob::from(add_decimals(&text, by, CommandError::NOT_A_FLOAT)?);
    store_plain(txn, &entry, sum.clone(), entry.expires())?;
    txn.notify(NotifyFlags::STRING, "incrbyfloat", key).map(|()| Reply::Bytes(sum))
}

fn append(txn: &mut Txn<'_>, key: &Key, bytes: &[u8]) -> Result<Reply, Failure> {
    let entry = txn.lookup_string(key)?;
    let offset = entry.size();
    write_at(txn, entry, offset, bytes, "append")
}

fn set_range(txn: &mut Txn<'_>, key: &Key, offset: u64, bytes: &[u8]) -> Result<Reply, Failure> {
    let entry = txn.lookup_string(key)?;
    if bytes.is_empty() {
        return Ok(Reply::Integer(entry.size() as i64));
    }
    write_at(txn, entry, offset, bytes, "setrange")
}

/// Overwrites part of a value and replies with its new length.
fn write_at(
    txn: &mut Txn<'_>,
    entry: KeyEntry<'_>,
    offset: u64,
    bytes: &[u8],
    event: &'static str,
) -> Result<Reply, Failure> {
    let key = entry.key();
    let length = offset.saturating_add(bytes.len() as u64).max(entry.size());
    let mut editor = Editor::open(txn, entry, length)?;
    editor.write(txn, offset, bytes)?;
    editor.save(txn)?;
    txn.notify(NotifyFlags::STRING, event, key).map(|()| Reply::Integer(length as i64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_ranges_match_redis() {
        let value = "This is a string";
        for ((start, end), expected) in [
            ((0, 3), "This"),
            ((0, -1), value),
            ((-3, -1), "ing"),
            ((10, 100), "string"),
            ((5, 3), ""),
            ((-1, -100), ""),
            ((-100, 3), "This"),
            ((16, 20), ""),
            ((i64::MIN, i64::MAX), value),
        ] {
            let range = byte_range(start, end, value.len() as u64);
            assert_eq!(&value[range.start as usize..range.end as usize], expected, "{start} {end}");
        }
        assert_eq!((byte_range(0, -1, 0), byte_range(-1, 0, 0)), (0..0, 0..0));
    }
}
