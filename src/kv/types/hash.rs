//! Commands on hashes. See the `dictionary` module for the storage layout.

use super::args::{Args, TimeUnit, excerpt, wrong_arity};
use super::key::ExpireFlags;
use super::spec::{CommandSpec, ONE_KEY, ParseResult, spec};
use super::ttl::{Expiry, Ttl};
use crate::api::{Condition, Item, JsonBytes};
use crate::encoding::codec::Blob;
use crate::kv::model::number::{MAX_FLOAT_LEN, MAX_INTEGER_LEN, add_decimals, parse_integer};
use crate::kv::model::{CommandError, Failure, Key, Keys, NotifyFlags, Reply, Selection, malformed};
use crate::kv::txn::collection::dictionary::{Dictionary, Field};
use crate::kv::txn::collection::hashed::{ScanOptions, scan_reply};
use crate::kv::txn::{KeyEntry, Txn};
use serde::{Deserialize, Serialize};
use std::ops::Range;

type Hash<'k> = Dictionary<'k, false>;

/// The replies of the commands on TTLs for a field that does not exist, and for one that has no TTL.
const NO_FIELD: i64 = -2;
const NO_TTL: i64 = -1;
const NOT_AN_INTEGER: CommandError = CommandError::new("ERR hash value is not an integer");
const NOT_A_FLOAT: CommandError = CommandError::new("ERR hash value is not a float");

/// The latest time at which a field can expire, in Unix milliseconds. This is the limit of Redis.
pub(crate) const MAX_EXPIRY_MS: i64 = (1 << 46) - 1;
const READ: &str = "readonly fast";
const WRITE: &str = "write denyoom fast";

pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("hdel", -3, "write fast", ONE_KEY.with("RW delete"), |args| {
        Ok(HashCommand::Delete { key: args.key(1)?, fields: args.blobs(2) }.into())
    }),
    spec("hexists", 3, READ, ONE_KEY.with("RO"), |args| {
        Ok(HashCommand::Exists { key: args.key(1)?, field: args.blob(2) }.into())
    }),
    spec("hexpire", -6, "write fast", ONE_KEY.with("RW update"), |args| {
        parse_expire(args, TimeUnit::Seconds)
    }),
    spec("hexpireat", -6, "write fast", ONE_KEY.with("RW update"), |args| {
        parse_expire(args, TimeUnit::UnixSeconds)
    }),
    spec("hexpiretime", -5, READ, ONE_KEY, |args| parse_ttl(args, TimeUnit::UnixSeconds)),
    spec("hget", 3, READ, ONE_KEY, |args| {
        Ok(HashCommand::Get { key: args.key(1)?, field: args.blob(2) }.into())
    }),
    spec("hgetall", 2, "readonly", ONE_KEY, |args| Ok(HashCommand::GetAll(args.key(1)?).into())),
    spec("hgetdel", -5, "write fast", ONE_KEY.with("RW access delete"), |args| {
        Ok(HashCommand::GetDelete { fields: parse_fields(args)?, key: args.key(1)? }.into())
    }),
    spec("hgetex", -5, "write fast", ONE_KEY, parse_get_expire),
    spec("hincrby", 4, WRITE, ONE_KEY, |args| {
        Ok(HashCommand::Increment { by: args.integer(3)?, key: args.key(1)?, field: args.blob(2) }.into())
    }),
    spec("hincrbyfloat", 4, WRITE, ONE_KEY, parse_increment_float),
    spec("hkeys", 2, "readonly", ONE_KEY, |args| Ok(HashCommand::Fields(args.key(1)?).into())),
    spec("hlen", 2, READ, ONE_KEY.with("RO"), |args| Ok(HashCommand::Length(args.key(1)?).into())),
    spec("hmget", -3, READ, ONE_KEY, |args| {
        Ok(HashCommand::GetMany { key: args.key(1)?, fields: args.blobs(2) }.into())
    }),
    spec("hmset", -4, WRITE, ONE_KEY.with("RW update"), |args| parse_set(args, true)),
    spec("hpersist", -5, "write fast", ONE_KEY.with("RW update"), |args| {
        Ok(HashCommand::Persist { fields: parse_fields(args)?, key: args.key(1)? }.into())
    }),
    spec("hpexpire", -6, "write fast", ONE_KEY.with("RW update"), |args| {
        parse_expire(args, TimeUnit::Milliseconds)
    }),
    spec("hpexpireat", -6, "write fast", ONE_KEY.with("RW update"), |args| {
        parse_expire(args, TimeUnit::UnixMilliseconds)
    }),
    spec("hpexpiretime", -5, READ, ONE_KEY, |args| parse_ttl(args, TimeUnit::UnixMilliseconds)),
    spec("hpttl", -5, READ, ONE_KEY, |args| parse_ttl(args, TimeUnit::Milliseconds)),
    spec("hrandfield", -2, "readonly", ONE_KEY, parse_random),
    spec("hscan", -3, "readonly", ONE_KEY, |args| {
        let (options, no_values) = args.scan_options_with(Some("NOVALUES"))?;
        Ok(HashCommand::Scan { options, key: args.key(1)?, with_values: !no_values }.into())
    }),
    spec("hset", -4, WRITE, ONE_KEY.with("RW update"), |args| parse_set(args, false)),
    spec("hsetex", -6, WRITE, ONE_KEY.with("RW update"), parse_set_expire),
    spec("hsetnx", 4, WRITE, ONE_KEY.with("RW insert"), |args| {
        Ok(HashCommand::SetIfAbsent { key: args.key(1)?, field: args.blob(2), value: args.blob(3) }.into())
    }),
    spec("hstrlen", 3, READ, ONE_KEY.with("RO"), |args| {
        Ok(HashCommand::ValueLength { key: args.key(1)?, field: args.blob(2) }.into())
    }),
    spec("httl", -5, READ, ONE_KEY, |args| parse_ttl(args, TimeUnit::Seconds)),
    spec("hvals", 2, "readonly", ONE_KEY, |args| Ok(HashCommand::Values(args.key(1)?).into())),
];

/// A command on hashes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum HashCommand {
    /// `HSET`, which replies with the number of new fields, and `HMSET`, which replies `OK`.
    Set {
        key: Key,
        /// The fields and their values.
        pairs: Vec<(Blob, Blob)>,
        /// Whether to reply `OK`.
        reply_ok: bool,
    },
    /// `HSETNX`. Replies 1 or 0.
    SetIfAbsent { key: Key, field: Blob, value: Blob },
    /// `HDEL`. Replies with the number of fields that existed.
    Delete {
        key: Key,
        /// The fields to remove.
        fields: Vec<Blob>,
    },
    /// `HINCRBY`. Replies with the new value as an integer.
    Increment {
        key: Key,
        field: Blob,
        /// The amount to add.
        by: i64,
    },
    /// `HINCRBYFLOAT`. Replies with the new value as bytes.
    IncrementFloat {
        key: Key,
        field: Blob,
        /// The amount to add, as decimal text.
        by: Blob,
    },
    /// `HGET`. Replies with bytes or nil.
    Get { key: Key, field: Blob },
    /// `HMGET`. Replies with an array in which each element is a byte string or nil.
    GetMany { key: Key, fields: Vec<Blob> },
    /// `HEXISTS`. Replies 1 or 0.
    Exists { key: Key, field: Blob },
    /// `HSTRLEN`. Replies with an integer.
    ValueLength { key: Key, field: Blob },
    /// `HLEN`. Replies with an integer.
    Length(Key),
    /// `HGETALL`. Replies with a map.
    GetAll(Key),
    /// `HKEYS`. Replies with an array.
    Fields(Key),
    /// `HVALS`. Replies with an array.
    Values(Key),
    /// `HRANDFIELD`. Replies with an array if a count is given, and with a field or nil otherwise.
    Random {
        key: Key,
        /// The maximum number of fields. If it is negative, exactly `-count` fields are returned, and the same
        /// field may appear more than once.
        count: Option<i64>,
        /// Whether to reply with pairs of fields and values.
        with_values: bool,
    },
    /// `HSCAN`. Replies with the next cursor and an array of alternating fields and values.
    Scan {
        key: Key,
        /// The page to return.
        options: ScanOptions,
        /// If this is not set, the array has only the fields.
        with_values: bool,
    },
    /// `HSETEX`. Sets nothing unless every field satisfies the condition. Replies 1 or 0.
    SetExpire { key: Key, pairs: Vec<(Blob, Blob)>, ttl: Ttl, condition: Condition },
    /// `HGETEX`. Replies like `GetMany`.
    GetExpire { key: Key, fields: Vec<Blob>, ttl: Ttl },
    /// `HGETDEL`. Replies like `GetMany`.
    GetDelete { key: Key, fields: Vec<Blob> },
    /// `HEXPIRE` and its variants. Replies for each field with 1, 0 if the flags do not allow it, 2 if the time is in
    /// the past, or -2.
    Expire { key: Key, fields: Vec<Blob>, expiry: Expiry, flags: ExpireFlags },
    /// `HPERSIST`. Replies for each field with 1, -1 or -2.
    Persist { key: Key, fields: Vec<Blob> },
    /// `HTTL` and its variants. Replies for each field like [`KeyCommand::Ttl`](super::key::KeyCommand::Ttl).
    Ttl { key: Key, fields: Vec<Blob>, absolute: bool, milliseconds: bool },
}

impl HashCommand {
    fn key(&self) -> &Key {
        match self {
            Self::Set { key, .. }
            | Self::SetIfAbsent { key, .. }
            | Self::Delete { key, .. }
            | Self::Increment { key, .. }
            | Self::IncrementFloat { key, .. }
            | Self::Get { key, .. }
            | Self::GetMany { key, .. }
            | Self::Exists { key, .. }
            | Self::ValueLength { key, .. }
            | Self::Length(key)
            | Self::GetAll(key)
            | Self::Fields(key)
            | Self::Values(key)
            | Self::Random { key, .. }
            | Self::Scan { key, .. }
            | Self::SetExpire { key, .. }
            | Self::GetExpire { key, .. }
            | Self::GetDelete { key, .. }
            | Self::Expire { key, .. }
            | Self::Persist { key, .. }
            | Self::Ttl { key, .. } => key,
        }
    }

    pub(crate) fn keys(&self) -> Keys<'_> {
        [self.key()].into()
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Get { .. }
            | Self::GetMany { .. }
            | Self::Exists { .. }
            | Self::ValueLength { .. }
            | Self::Length(_)
            | Self::GetAll(_)
            | Self::Fields(_)
            | Self::Values(_)
            | Self::Random { .. }
            | Self::Scan { .. }
            | Self::Ttl { .. } => true,
            Self::Set { .. }
            | Self::SetIfAbsent { .. }
            | Self::Delete { .. }
            | Self::Increment { .. }
            | Self::IncrementFloat { .. }
            | Self::SetExpire { .. }
            | Self::GetExpire { .. }
            | Self::GetDelete { .. }
            | Self::Expire { .. }
            | Self::Persist { .. } => false,
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        let hash = Hash::open(txn, self.key())?;
        match self {
            Self::Set { pairs, reply_ok, .. } => {
                let added = set(txn, hash, pairs)?;
                Ok(if *reply_ok { Reply::Ok } else { Reply::Integer(added) })
            }
            Self::SetIfAbsent { field, .. } if hash.contains(txn, field)? => Ok(Reply::Integer(0)),
            Self::SetIfAbsent { field, value, .. } => {
                set(txn, hash, &[(field.clone(), value.clone())]).map(Reply::Integer)
            }
            Self::Delete { fields, .. } => hash.remove_and_save(txn, fields),
            Self::Increment { field, by, .. } => increment(txn, hash, field, *by),
            Self::IncrementFloat { field, by, .. } => increment_float(txn, hash, field, by),
            Self::Get { field, .. } => get(txn, &hash, field),
            Self::GetMany { fields, .. } => {
                fields.iter().map(|field| get(txn, &hash, field)).collect::<Result<_, _>>().map(Reply::Array)
            }
            Self::Exists { field, .. } => hash.contains(txn, field).map(Reply::from_bool),
            Self::ValueLength { field, .. } => {
                Ok(Reply::Integer(hash.get(txn, field)?.map_or(0, |field| field.size() as i64)))
            }
            Self::Length(_) => Ok(Reply::Integer(hash.len() as i64)),
            Self::GetAll(key) | Self::Fields(key) | Self::Values(key) => {
                let names = !matches!(self, Self::Values(_));
                let values = !matches!(self, Self::Fields(_));
                let selection = Selection::Hash { cursor: 0, count: hash.len(), names, values };
                txn.reply_with(key, selection, |selection, is_full| {
                    read_fields(txn, &hash, selection, is_full)
                })
            }
            Self::Random { count: None, .. } => {
                hash.sample(txn, 1)?.first().map_or(Ok(Reply::Nil), |field| field.name_reply(txn))
            }
            Self::Random { count: Some(count), with_values, .. } => {
                let fields = hash.sample(txn, *count)?;
                if *with_values {
                    pairs(txn, &fields).map(Reply::Pairs)
                } else {
                    fields
                        .iter()
                        .map(|field| field.name_reply(txn))
                        .collect::<Result<_, _>>()
                        .map(Reply::Array)
                }
            }
            Self::Scan { options, with_values, .. } => {
                let (cursor, fields) = hash.scan(txn, options)?;
                let elements = if *with_values {
                    pairs(txn, &fields)?.into_iter().flat_map(<[Reply; 2]>::from).collect()
                } else {
                    fields.iter().map(|field| field.name_reply(txn)).collect::<Result<_, _>>()?
                };
                Ok(scan_reply(cursor, elements))
            }
            Self::SetExpire { pairs, ttl, condition, .. } => {
                set_expire(txn, hash, self.key(), pairs, *ttl, *condition).map(Reply::from_bool)
            }
            Self::GetExpire { fields, ttl, .. } => get_expire(txn, hash, fields, *ttl),
            Self::GetDelete { fields, .. } => update_each(txn, hash, fields, "hdel", |txn, hash, field| {
                Ok((get(txn, hash, field)?, hash.remove(txn, field)?))
            }),
            Self::Expire { fields, expiry, flags, .. } => expire(txn, hash, fields, *expiry, *flags),
            Self::Persist { fields, .. } => update_each(txn, hash, fields, "hpersist", |txn, hash, field| {
                let reply = match deadline(txn, hash, field)? {
                    Ok(_) => hash.set_deadline(txn, field, None).map(|()| 1)?,
                    Err(reply) => reply,
                };
                Ok((Reply::Integer(reply), reply == 1))
            }),
            Self::Ttl { fields, absolute, milliseconds, .. } => {
                let origin = if *absolute { -txn.wall_clock_offset() } else { txn.now() as i64 };
                let unit = if *milliseconds { 1 } else { 1000 };
                let convert = |time: u64| (time as i64 - origin + unit - 1) / unit;
                let reply = |field: &Blob| {
                    Ok(Reply::Integer(deadline(txn, &hash, field)?.map_or_else(|reply| reply, convert)))
                };
                fields.iter().map(reply).collect::<Result<_, _>>().map(Reply::Array)
            }
        }
    }
}

/// `HSET key field value [field value ...]` and `HMSET`.
fn parse_set(args: &Args<'_>, reply_ok: bool) -> ParseResult {
    if !args.len().is_multiple_of(2) {
        return Err(wrong_arity(&args.name()));
    }
    let pairs = (2..args.len()).step_by(2).map(|index| (args.blob(index), args.blob(index + 1))).collect();
    Ok(HashCommand::Set { key: args.key(1)?, pairs, reply_ok }.into())
}

/// `HINCRBYFLOAT key field increment`
fn parse_increment_float(args: &Args<'_>) -> ParseResult {
    let text = std::str::from_utf8(args.get(3)).ok().filter(|text| text.len() <= MAX_FLOAT_LEN);
    let by = text.and_then(|text| text.parse::<f64>().ok()).filter(|by| !by.is_nan());
    if by.ok_or(CommandError::NOT_A_FLOAT)?.is_infinite() {
        return Err(CommandError::new("ERR value is NaN or Infinity"));
    }
    Ok(HashCommand::IncrementFloat { key: args.key(1)?, field: args.blob(2), by: args.blob(3) }.into())
}

/// `HRANDFIELD key [count [WITHVALUES]]`
fn parse_random(args: &Args<'_>) -> ParseResult {
    let (count, with_values) = args.random_count("WITHVALUES")?.unzip();
    Ok(HashCommand::Random { key: args.key(1)?, count, with_values: with_values == Some(true) }.into())
}

/// The form of a command's list of fields, and the words in which Redis rejects it.
struct FieldList {
    /// The number of arguments for each field.
    width: usize,
    invalid_count: &'static str,
    wrong_length: &'static str,
    /// Returns the error for an unknown argument before the list.
    unexpected: fn(&[u8]) -> CommandError,
}

impl FieldList {
    const NAMES: FieldList = FieldList {
        width: 1,
        invalid_count: "ERR Number of fields must be a positive integer",
        wrong_length: "ERR The `numfields` parameter must match the number of arguments",
        unexpected: |_| {
            CommandError::new("ERR Mandatory argument FIELDS is missing or not at the right position")
        },
    };
    const NAMES_TO_EXPIRE: FieldList =
        FieldList { invalid_count: "ERR Parameter `numFields` should be greater than 0", ..FieldList::NAMES };
    const PAIRS: FieldList = FieldList {
        width: 2,
        invalid_count: "ERR invalid number of fields",
        wrong_length: "ERR wrong number of arguments for 'hsetex' command",
        unexpected: |argument| format!("ERR unknown argument: {}", excerpt(argument)).into(),
    };

    /// Parses the arguments from `index` on: `FIELDS count field ...`, with options before or after it. Returns the
    /// indexes of the list. `parse_option` takes an index, and returns the length of the option there, if it knows it.
    fn parse(
        &self,
        args: &Args<'_>,
        mut index: usize,
        mut parse_option: impl FnMut(usize) -> Result<Option<usize>, CommandError>,
    ) -> Result<Range<usize>, CommandError> {
        let wrong_length = || CommandError::new(self.wrong_length);
        while args.option(index) != "FIELDS" {
            index += parse_option(index)?.ok_or_else(|| (self.unexpected)(args.get(index)))?;
        }
        let count = args.at_least(index + 1, 1, self.invalid_count)? as usize;
        let start = index + 2;
        if count > args.rest(start).len() / self.width {
            return Err(wrong_length());
        }
        let end = start + count * self.width;
        index = end;
        while index < args.len() {
            index += parse_option(index)?.ok_or_else(wrong_length)?;
        }
        Ok(start..end)
    }
}

/// Parses the fields of a command that has no options.
fn parse_fields(args: &Args<'_>) -> Result<Vec<Blob>, CommandError> {
    let list = FieldList::NAMES.parse(args, 2, |_| Ok(None))?;
    Ok(args.blobs(list.start))
}

/// Stores the option at `index` in `ttl` and returns its length, if it is a time or the `flag` that stands
/// for `flag_ttl`.
fn parse_ttl_option(
    args: &Args<'_>,
    index: usize,
    (flag, flag_ttl): (&str, Ttl),
    ttl: &mut Option<Ttl>,
) -> Result<Option<usize>, CommandError> {
    let option = args.option(index);
    let unit = TimeUnit::of_option(&option);
    if unit.is_none() && option != flag {
        return Ok(None);
    }
    // Valkey lets a repeated option replace the earlier one.
    if ttl.is_some() && !args.is_replicated {
        return Err(format!("ERR Only one of EX, PX, EXAT, PXAT or {flag} arguments can be specified").into());
    }
    let Some(unit) = unit else {
        *ttl = Some(flag_ttl);
        return Ok(Some(1));
    };
    if index + 1 == args.len() {
        return Err(CommandError::new("ERR missing expire time"));
    }
    *ttl = Some(Ttl::Until(parse_field_expiry(args, index + 1, unit)?));
    Ok(Some(2))
}

fn parse_field_expiry(args: &Args<'_>, index: usize, unit: TimeUnit) -> Result<Expiry, CommandError> {
    if args.integer(index)? < 0 {
        return Err(CommandError::new("ERR invalid expire time, must be >= 0"));
    }
    let expiry = args.expiry(index, unit)?;
    let time = match expiry {
        Expiry::In(delay) => delay.saturating_add(args.now_ms()),
        Expiry::At(time) => time,
    };
    // Valkey allows later times, which are shortened when they are stored.
    if time <= MAX_EXPIRY_MS || args.is_replicated { Ok(expiry) } else { Err(args.invalid_expiry()) }
}

/// `HEXPIRE key time [NX | XX | GT | LT] FIELDS count field [field ...]` and its variants.
fn parse_expire(args: &Args<'_>, unit: TimeUnit) -> ParseResult {
    const FLAGS: [&str; 4] = ["NX", "XX", "GT", "LT"];
    let expiry = parse_field_expiry(args, 2, unit)?;
    let mut chosen = [false; FLAGS.len()];
    let list = FieldList::NAMES_TO_EXPIRE.parse(args, 3, |index| {
        let option = args.option(index);
        let Some(flag) = FLAGS.iter().position(|flag| *flag == option) else { return Ok(None) };
        // Valkey allows `XX` together with `GT` or `LT`.
        if !chosen[flag] && chosen.contains(&true) && !args.is_replicated {
            return Err(CommandError::new("ERR Multiple condition flags specified"));
        }
        chosen[flag] = true;
        Ok(Some(1))
    })?;
    let [nx, xx, gt, lt] = chosen;
    let fields = list.map(|index| args.blob(index)).collect();
    Ok(HashCommand::Expire { key: args.key(1)?, fields, expiry, flags: ExpireFlags { nx, xx, gt, lt } }
        .into())
}

fn parse_ttl(args: &Args<'_>, unit: TimeUnit) -> ParseResult {
    let fields = parse_fields(args)?;
    let key = args.key(1)?;
    Ok(HashCommand::Ttl { key, fields, absolute: unit.is_absolute(), milliseconds: unit.is_milliseconds() }
        .into())
}

/// `HGETEX key [EX seconds | PX milliseconds | EXAT time | PXAT time | PERSIST] FIELDS count field [field ...]`
fn parse_get_expire(args: &Args<'_>) -> ParseResult {
    let mut ttl = None;
    let list = FieldList::NAMES
        .parse(args, 2, |index| parse_ttl_option(args, index, ("PERSIST", Ttl::Never), &mut ttl))?;
    let fields = list.map(|index| args.blob(index)).collect();
    Ok(HashCommand::GetExpire { key: args.key(1)?, fields, ttl: ttl.unwrap_or(Ttl::Keep) }.into())
}

/// `HSETEX key [FNX | FXX] [EX seconds | PX milliseconds | EXAT time | PXAT time | KEEPTTL] FIELDS count
/// field value ...`
fn parse_set_expire(args: &Args<'_>) -> ParseResult {
    let mut ttl = None;
    let mut condition = Condition::Any;
    let list = FieldList::PAIRS.parse(args, 2, |index| {
        let chosen = match &args.option(index)[..] {
            "FNX" => Condition::Absent,
            "FXX" => Condition::Exists,
            _ => return parse_ttl_option(args, index, ("KEEPTTL", Ttl::Keep), &mut ttl),
        };
        if condition != Condition::Any {
            return Err(CommandError::new("ERR Only one of FXX or FNX arguments can be specified"));
        }
        condition = chosen;
        Ok(Some(1))
    })?;
    let pairs = list.step_by(2).map(|index| (args.blob(index), args.blob(index + 1))).collect();
    let ttl = ttl.unwrap_or(Ttl::Never);
    Ok(HashCommand::SetExpire { key: args.key(1)?, pairs, ttl, condition }.into())
}

/// Returns when a field expires, or else [`NO_FIELD`] or [`NO_TTL`].
fn deadline(txn: &Txn<'_>, hash: &Hash<'_>, field: &[u8]) -> Result<Result<u64, i64>, Failure> {
    Ok(if hash.contains(txn, field)? { hash.deadline(txn, field)?.ok_or(NO_TTL) } else { Err(NO_FIELD) })
}

/// Calls `update` for each field, which returns its reply and whether it has changed the hash. If one has,
/// saves the hash and reports `event`.
fn update_each<'k>(
    txn: &mut Txn<'_>,
    mut hash: Hash<'k>,
    fields: &[Blob],
    event: &'static str,
    update: impl Fn(&mut Txn<'_>, &mut Hash<'k>, &Blob) -> Result<(Reply, bool), Failure>,
) -> Result<Reply, Failure> {
    let mut replies = Vec::with_capacity(fields.len());
    let mut is_changed = false;
    for field in fields {
        let (reply, has_changed) = update(txn, &mut hash, field)?;
        replies.push(reply);
        is_changed |= has_changed;
    }
    if is_changed {
        hash.save(txn, event)?;
    }
    Ok(Reply::Array(replies))
}

/// Returns the event for setting the expiry time `time`.
fn expiry_event(txn: &Txn<'_>, time: Option<u64>) -> &'static str {
    match time {
        None => "hpersist",
        Some(time) if txn.is_past(time) => "hdel",
        Some(_) => "hexpire",
    }
}

fn expire(
    txn: &mut Txn<'_>,
    hash: Hash<'_>,
    fields: &[Blob],
    expiry: Expiry,
    flags: ExpireFlags,
) -> Result<Reply, Failure> {
    let time = limit_deadline(txn, expiry.resolve(txn));
    update_each(txn, hash, fields, expiry_event(txn, Some(time)), |txn, hash, field| {
        let reply = match deadline(txn, hash, field)? {
            Err(NO_FIELD) if txn.is_past(time) => hash.remove(txn, field).map(|_| NO_FIELD)?,
            Err(NO_FIELD) => NO_FIELD,
            current if !flags.allow(current.ok(), time) => 0,
            _ => hash.set_deadline(txn, field, Some(time)).map(|()| if txn.is_past(time) { 2 } else { 1 })?,
        };
        Ok((Reply::Integer(reply), reply > 0))
    })
}

/// Keeps a time on the group clock within what Redis loads from an export. Scripts may ask for slightly more.
fn limit_deadline(txn: &Txn<'_>, time: u64) -> u64 {
    time.min(Expiry::At(MAX_EXPIRY_MS).resolve(txn))
}

fn get_expire(txn: &mut Txn<'_>, hash: Hash<'_>, fields: &[Blob], ttl: Ttl) -> Result<Reply, Failure> {
    let time = ttl.resolve(txn, None).map(|time| limit_deadline(txn, time));
    update_each(txn, hash, fields, expiry_event(txn, time), |txn, hash, field| {
        let reply = get(txn, hash, field)?;
        let has_effect = match ttl {
            Ttl::Keep => false,
            Ttl::Never => deadline(txn, hash, field)?.is_ok(),
            Ttl::Until(_) => reply != Reply::Nil,
        };
        if has_effect || time.is_some_and(|time| txn.is_past(time)) {
            hash.set_deadline(txn, field, time)?;
        }
        Ok((reply, has_effect))
    })
}

fn set_expire(
    txn: &mut Txn<'_>,
    mut hash: Hash<'_>,
    key: &Key,
    pairs: &[(Blob, Blob)],
    ttl: Ttl,
    condition: Condition,
) -> Result<bool, Failure> {
    if condition != Condition::Any {
        for (field, _) in pairs {
            if hash.contains(txn, field)? != (condition == Condition::Exists) {
                return Ok(false);
            }
        }
    }
    let time = ttl.resolve(txn, None).map(|time| limit_deadline(txn, time));
    let is_new = hash.len() == 0;
    for (field, value) in pairs {
        hash.insert(txn, field, value.clone())?;
        if ttl != Ttl::Keep {
            hash.set_deadline(txn, field, time)?;
        }
    }
    match time {
        None => hash.save(txn, "hset")?,
        Some(time) if txn.is_past(time) => {
            txn.notify(NotifyFlags::HASH, "hset", key)?;
            if is_new {
                txn.notify(NotifyFlags::HASH, "hdel", key)?;
                txn.notify(NotifyFlags::GENERIC, "del", key)?;
            } else {
                hash.save(txn, "hdel")?;
            }
        }
        Some(_) => {
            hash.save(txn, "hset")?;
            txn.notify(NotifyFlags::HASH, "hexpire", key)?;
        }
    }
    Ok(true)
}

/// Returns the next cursor and a page of fields in their logical form.
pub(super) fn export(
    txn: &mut Txn<'_>,
    key: &Key,
    options: &ScanOptions,
) -> Result<(u64, Vec<Item>), Failure> {
    let hash = Hash::open(txn, key)?;
    let (cursor, fields) = hash.scan(txn, options)?;
    let items = fields.into_iter().map(|field| field_item(txn, &hash, field));
    Ok((cursor, items.collect::<Result<_, Failure>>()?))
}

/// Returns one field in its logical form.
pub(super) fn export_field(txn: &Txn<'_>, entry: KeyEntry<'_>, name: &[u8]) -> Result<Option<Item>, Failure> {
    let hash = Hash::from_entry(txn, entry)?;
    hash.get(txn, name)?.map(|field| field_item(txn, &hash, field)).transpose()
}

fn field_item(txn: &Txn<'_>, hash: &Hash<'_>, field: Field) -> Result<Item, Failure> {
    txn.charge_reply(field.name.len() as u64 + field.size())?;
    let deadline = hash.deadline(txn, &field.name)?;
    Ok(Item::Field {
        value: JsonBytes(field.value(txn)?.0.into()),
        field: JsonBytes(field.name.0.into()),
        expires_at_ms: deadline.map(|time| time.saturating_add_signed(txn.wall_clock_offset())),
    })
}

/// Adds fields with their expiry times in Unix milliseconds. Returns the number of new ones.
pub(super) fn load(
    txn: &mut Txn<'_>,
    key: &Key,
    fields: Vec<(Blob, Blob, Option<u64>)>,
) -> Result<i64, Failure> {
    let mut hash = Hash::open(txn, key)?;
    let mut added = 0;
    for (field, value, expires_at_ms) in fields {
        added += i64::from(hash.insert(txn, &field, value)?);
        let expiry = expires_at_ms.map(|time| Expiry::At(time.try_into().unwrap_or(i64::MAX)));
        hash.set_deadline(txn, &field, expiry.map(|expiry| expiry.resolve(txn)))?;
    }
    hash.save(txn, "hset").map(|()| added)
}

fn get(txn: &Txn<'_>, hash: &Hash<'_>, field: &[u8]) -> Result<Reply, Failure> {
    hash.get(txn, field)?.map_or(Ok(Reply::Nil), |field| field.value_reply(txn))
}

/// Implements [`super::pieces::read_piece`].
pub(super) fn read_piece(
    txn: &Txn<'_>,
    entry: KeyEntry<'_>,
    selection: &mut Selection,
    is_full: &dyn Fn() -> bool,
) -> Result<Reply, Failure> {
    read_fields(txn, &Hash::from_entry(txn, entry)?, selection, is_full)
}

fn read_fields(
    txn: &Txn<'_>,
    hash: &Hash<'_>,
    selection: &mut Selection,
    is_full: &dyn Fn() -> bool,
) -> Result<Reply, Failure> {
    let Selection::Hash { cursor, count, names, values } = selection else { return Err(malformed()) };
    if *names && *values {
        let pair = |field: &Field| Ok((field.name_reply(txn)?, field.value_reply(txn)?));
        return hash.read_piece(txn, (cursor, count), is_full, pair).map(Reply::Map);
    }
    let element = if *names { Field::name_reply } else { Field::value_reply };
    hash.read_piece(txn, (cursor, count), is_full, |field| element(field, txn)).map(Reply::Array)
}

fn pairs(txn: &Txn<'_>, fields: &[Field]) -> Result<Vec<(Reply, Reply)>, Failure> {
    fields.iter().map(|field| Ok((field.name_reply(txn)?, field.value_reply(txn)?))).collect()
}

/// Sets fields without a TTL, and saves the hash. Returns the number of new fields.
fn set(txn: &mut Txn<'_>, mut hash: Hash<'_>, pairs: &[(Blob, Blob)]) -> Result<i64, Failure> {
    let mut added = 0;
    for (field, value) in pairs {
        added += i64::from(hash.insert(txn, field, value.clone())?);
        hash.set_deadline(txn, field, None)?;
    }
    hash.save(txn, "hset").map(|()| added)
}

/// Reads a value that should be a number. A missing field is treated as 0. If the value is longer than `max_len`,
/// returns `error` without reading it.
fn read_number(
    txn: &Txn<'_>,
    field: Option<Field>,
    max_len: usize,
    error: CommandError,
) -> Result<Blob, Failure> {
    match field {
        None => Ok("0".into()),
        Some(field) if field.size() > max_len as u64 => Err(error.into()),
        Some(field) => field.value(txn),
    }
}

fn increment(txn: &mut Txn<'_>, mut hash: Hash<'_>, field: &Blob, by: i64) -> Result<Reply, Failure> {
    let text = read_number(txn, hash.get(txn, field)?, MAX_INTEGER_LEN, NOT_AN_INTEGER)?;
    let current = parse_integer(&text).ok_or(NOT_AN_INTEGER)?;
    let sum =
        current.checked_add(by).ok_or(CommandError::new("ERR increment or decrement would overflow"))?;
    hash.insert(txn, field, sum.to_string().into())?;
    hash.save(txn, "hincrby").map(|()| Reply::Integer(sum))
}

fn increment_float(txn: &mut Txn<'_>, mut hash: Hash<'_>, field: &Blob, by: &[u8]) -> Result<Reply, Failure> {
    let text = read_number(txn, hash.get(txn, field)?, MAX_FLOAT_LEN, NOT_A_FLOAT)?;
    // The parser has already validated the increment, so a parse error must come from the stored value.
    let sum = Blob::from(add_decimals(&text, by, NOT_A_FLOAT)?);
    hash.insert(txn, field, sum.clone())?;
    hash.save(txn, "hincrbyfloat").map(|()| Reply::Bytes(sum))
}
