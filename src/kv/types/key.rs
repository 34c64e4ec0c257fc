//! Commands that apply to keys of any type.

use super::args::{Args, SYNTAX, TimeUnit, excerpt, wrong_arity};
use super::export::PageQuery;
use super::items::{self, Element};
use super::serialization::{self, Restore};
use super::set::SetReader;
use super::sort::Sort;
use super::spec::{ALL_KEYS, CommandSpec, KeySpec, ONE_KEY, ParseResult, TWO_KEYS, spec};
use super::ttl::Expiry;
use crate::api::{Condition, KeyType};
use crate::kv::model::entry::Change;
use crate::kv::model::number::{MAX_INTEGER_LEN, parse_integer};
use crate::kv::model::{CommandError, Failure, Key, Keys, NotifyFlags, Order, Reply, ValueData};
use crate::kv::txn::Txn;
use crate::kv::txn::collection::dictionary::{self, MAX_LISTPACK_FIELDS, MAX_LISTPACK_VALUE};
use crate::kv::txn::collection::hashed::SMALL_COLLECTION_LEN;
use crate::kv::txn::strings::blocks::visible_meta;
use crate::store::record::ValueType;
use serde::{Deserialize, Serialize};

/// The per-key overhead, in bytes, that `MEMORY USAGE` adds to the size of a value.
const KEY_OVERHEAD: i64 = 64;

const READ: &str = "readonly fast";
const WRITE: &str = "write fast";

pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("copy", -3, "write denyoom", TWO_KEYS.with_first("RO access", "OW update"), parse_copy),
    spec("del", -2, "write", ALL_KEYS.with("RM delete"), parse_delete),
    spec("dump", 2, "readonly", ONE_KEY, |args| Ok(KeyCommand::Dump(args.key(1)?).into())),
    spec("exists", -2, READ, ALL_KEYS.with("RO"), parse_exists),
    spec("expire", -3, WRITE, ONE_KEY.with("RW update"), |args| parse_expire(args, TimeUnit::Seconds)),
    spec("expireat", -3, WRITE, ONE_KEY.with("RW update"), |args| parse_expire(args, TimeUnit::UnixSeconds)),
    spec("expiretime", 2, READ, ONE_KEY, |args| parse_ttl(args, TimeUnit::UnixSeconds)),
    spec("memory", -2, "readonly", KeySpec::new(2, 2, 1).with("RO"), parse_memory),
    spec("move", 3, WRITE, ONE_KEY, parse_move_key),
    spec("object", -2, "readonly", KeySpec::new(2, 2, 1).with("RO"), parse_object).with_help(OBJECT_HELP),
    spec("persist", 2, WRITE, ONE_KEY.with("RW update"), |args| Ok(KeyCommand::Persist(args.key(1)?).into())),
    spec("pexpire", -3, WRITE, ONE_KEY.with("RW update"), |args| parse_expire(args, TimeUnit::Milliseconds)),
    spec("pexpireat", -3, WRITE, ONE_KEY.with("RW update"), |args| {
        parse_expire(args, TimeUnit::UnixMilliseconds)
    }),
    spec("pexpiretime", 2, READ, ONE_KEY, |args| parse_ttl(args, TimeUnit::UnixMilliseconds)),
    spec("pttl", 2, READ, ONE_KEY, |args| parse_ttl(args, TimeUnit::Milliseconds)),
    spec("rename", 3, "write", TWO_KEYS.with_first("RW access delete", "OW update"), |args| {
        parse_rename(args, true)
    }),
    spec("renamenx", 3, WRITE, TWO_KEYS.with_first("RW access delete", "OW insert"), |args| {
        parse_rename(args, false)
    }),
    spec("restore", -4, "write denyoom", ONE_KEY.with("OW update"), parse_restore),
    spec("restore-asking", -4, "write denyoom asking", ONE_KEY.with("OW update"), parse_restore),
    spec("sort", -2, "write denyoom movablekeys", ONE_KEY.with_first("RO access", "OW update"), |args| {
        parse_sort(args, true)
    }),
    spec("sort_ro", -2, "readonly movablekeys", ONE_KEY, |args| parse_sort(args, false)),
    spec("touch", -2, READ, ALL_KEYS.with("RO"), parse_exists),
    spec("ttl", 2, READ, ONE_KEY, |args| parse_ttl(args, TimeUnit::Seconds)),
    spec("type", 2, READ, ONE_KEY.with("RO"), |args| Ok(KeyCommand::Type(args.key(1)?).into())),
    spec("unlink", -2, WRITE, ALL_KEYS.with("RM delete"), parse_delete),
];

/// A command on keys of any type.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum KeyCommand {
    /// `DEL` and `UNLINK`. Replies with the number of keys that existed.
    Delete(Vec<Key>),
    /// HTTP `DELETE`. Replies 1 if the key was deleted, 0 if it does not exist, or [`Reply::ConditionFailed`].
    DeleteIf {
        key: Key,
        /// The condition that the key must satisfy.
        condition: Condition,
    },
    /// A delete in an HTTP batch. Replies nil. It consumes a version even if the key does not exist, so that the
    /// operations in a batch have consecutive versions.
    BatchDelete(Key),
    /// `EXISTS` and `TOUCH`. Replies with the number of keys that exist.
    Exists(Vec<Key>),
    /// HTTP `HEAD`. Replies with a [`Reply::Value`] that omits the data, or nil.
    Stat(Key),
    /// HTTP `GET` of a collection. Replies with a page in JSON, or nil if the key is absent or a string.
    Page(Box<PageQuery>),
    /// `WATCH`. Replies with an array that is decoded by [`crate::kv::eval::Expected::from_versions_reply`].
    Versions(Vec<Key>),
    /// `TYPE`. Replies with a status.
    Type(Key),
    /// `MEMORY USAGE`. Replies with an integer or nil.
    MemoryUsage(Key),
    /// `OBJECT ENCODING`. Replies with the name that Redis would probably report, or nil.
    Encoding(Key),
    /// `OBJECT REFCOUNT`. Replies 1 or nil.
    ReferenceCount(Key),
    /// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`. Replies -1 if the key has no TTL, and -2 if it does not
    /// exist.
    Ttl {
        key: Key,
        /// Whether to reply with a Unix time rather than the remaining time.
        absolute: bool,
        /// Whether to reply in milliseconds rather than seconds.
        milliseconds: bool,
    },
    /// `EXPIRE` and its variants. A time in the past deletes the key. Replies 1 or 0.
    Expire {
        key: Key,
        /// The new expiry time.
        expiry: Expiry,
        /// Conditions on the current expiry time.
        flags: ExpireFlags,
    },
    /// `PERSIST`. Replies 1 or 0.
    Persist(Key),
    /// `RENAME`, which replies `OK`, or `RENAMENX`, which replies 1 or 0.
    Rename {
        /// The source.
        from: Key,
        /// The destination.
        to: Key,
        /// Whether an existing destination is overwritten (`RENAME`).
        replace: bool,
    },
    /// `MOVE`. Does nothing if the destination exists. Replies 1 or 0.
    Move {
        /// The source.
        from: Key,
        /// The destination, which is the key with the same name in another database.
        to: Key,
    },
    /// `COPY`. Replies 1 or 0.
    Copy {
        /// The source.
        from: Key,
        /// The destination.
        to: Key,
        /// Whether an existing destination is overwritten.
        replace: bool,
    },
    Sort(Box<Sort>),
    /// `DUMP`. Replies with the value in the RDB format, or nil.
    Dump(Key),
    /// `RESTORE`. Replies `OK`.
    Restore(Box<Restore>),
    /// A step of a load. Adds items to a collection, and replies `OK`.
    AddItems {
        key: Key,
        key_type: KeyType,
        items: Vec<Element>,
        /// Whether it is an error if a field or a member exists already.
        are_distinct: bool,
    },
    /// `OBJECT IDLETIME`. Fails if the key exists, because reads leave no trace.
    IdleTime(Key),
}

/// The options of `EXPIRE`. A key without a TTL is treated as having an infinite TTL.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpireFlags {
    /// Only if the key has no TTL.
    pub nx: bool,
    /// Only if the key has a TTL.
    pub xx: bool,
    /// Only if the new time is later.
    pub gt: bool,
    /// Only if the new time is earlier.
    pub lt: bool,
}

impl ExpireFlags {
    pub(super) fn allow(self, current: Option<u64>, new: u64) -> bool {
        match current {
            None => !self.xx && !self.gt,
            Some(current) => !self.nx && (!self.gt || new > current) && (!self.lt || new < current),
        }
    }
}

impl KeyCommand {
    pub(crate) fn keys(&self) -> Keys<'_> {
        match self {
            Self::DeleteIf { key, .. }
            | Self::BatchDelete(key)
            | Self::Stat(key)
            | Self::Type(key)
            | Self::MemoryUsage(key)
            | Self::Encoding(key)
            | Self::ReferenceCount(key)
            | Self::Ttl { key, .. }
            | Self::Expire { key, .. }
            | Self::Dump(key)
            | Self::IdleTime(key)
            | Self::AddItems { key, .. }
            | Self::Persist(key) => [key].into(),
            Self::Sort(sort) => sort.keys(),
            Self::Restore(restore) => [&restore.key].into(),
            Self::Page(query) => [&query.key].into(),
            Self::Delete(keys) | Self::Exists(keys) | Self::Versions(keys) => keys.iter().collect(),
            Self::Rename { from, to, .. } | Self::Move { from, to } | Self::Copy { from, to, .. } => {
                [from, to].into()
            }
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Exists(_)
            | Self::Stat(_)
            | Self::Page(_)
            | Self::Versions(_)
            | Self::Type(_)
            | Self::MemoryUsage(_)
            | Self::Encoding(_)
            | Self::ReferenceCount(_)
            | Self::Dump(_)
            | Self::IdleTime(_)
            | Self::Ttl { .. } => true,
            Self::Sort(sort) => sort.destination.is_none(),
            Self::Delete(_)
            | Self::DeleteIf { .. }
            | Self::BatchDelete(_)
            | Self::Expire { .. }
            | Self::Persist(_)
            | Self::Rename { .. }
            | Self::Move { .. }
            | Self::Restore(_)
            | Self::AddItems { .. }
            | Self::Copy { .. } => false,
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            Self::Delete(keys) => count(keys, |key| delete(txn, key)),
            Self::DeleteIf { key, condition } => delete_if(txn, key, *condition),
            Self::BatchDelete(key) => batch_delete(txn, key),
            Self::Exists(keys) => count(keys, |key| Ok(txn.lookup(key)?.exists())),
            Self::Stat(key) => stat(txn, key),
            Self::Page(query) => query.execute(txn),
            Self::Versions(keys) => {
                keys.iter().map(|key| watch(txn, key)).collect::<Result<_, _>>().map(Reply::Array)
            }
            Self::Type(key) => value_type(txn, key),
            Self::MemoryUsage(key) => memory_usage(txn, key),
            Self::Encoding(key) => encoding(txn, key),
            Self::ReferenceCount(key) => {
                Ok(txn.lookup(key)?.meta().map_or(Reply::Nil, |_| Reply::Integer(1)))
            }
            Self::Ttl { key, absolute, milliseconds } => ttl(txn, key, *absolute, *milliseconds),
            Self::Expire { key, expiry, flags } => expire(txn, key, *expiry, *flags).map(Reply::from_bool),
            Self::Persist(key) => persist(txn, key).map(Reply::from_bool),
            Self::Rename { from, to, replace } => rename(txn, from, to, *replace),
            Self::Move { from, to } => move_key(txn, from, to).map(Reply::from_bool),
            Self::Copy { from, to, replace } => copy(txn, from, to, *replace).map(Reply::from_bool),
            Self::Sort(sort) => sort.execute(txn),
            Self::Dump(key) => serialization::dump(txn, key),
            Self::Restore(restore) => restore.execute(txn),
            Self::AddItems { key, key_type, items, are_distinct } => {
                let items = items.iter().map(|Element(item)| item.clone()).collect();
                if items::add(txn, key, *key_type, items)? || !are_distinct {
                    Ok(Reply::Ok)
                } else {
                    Err(CommandError::new("ERR a field or a member is repeated").into())
                }
            }
            Self::IdleTime(key) if txn.lookup(key)?.exists() => Err(CommandError::limit(
                "the time of the last access is not tracked; give keys a TTL instead",
            )
            .into()),
            Self::IdleTime(_) => Ok(Reply::Nil),
        }
    }
}

const OBJECT_HELP: &str = "OBJECT <subcommand> [<arg> ...]. Subcommands are:
ENCODING <key>
    Return the encoding that Redis would typically use for the value of <key>.
FREQ <key>
    Fail, because accesses are not counted.
IDLETIME <key>
    Fail if <key> exists, because the time of the last access is not tracked.
REFCOUNT <key>
    Accepted for compatibility. Returns 1 if <key> exists.";

/// `COPY source destination [DB database] [REPLACE]`
fn parse_copy(args: &Args<'_>) -> ParseResult {
    let mut database = args.database;
    let mut replace = false;
    let mut index = 3;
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
    let from = args.key(1)?;
    let to = args.key_in(database, 2)?;
    if from == to {
        return Err(CommandError::new("ERR source and destination objects are the same"));
    }
    Ok(KeyCommand::Copy { from, to, replace }.into())
}

fn parse_delete(args: &Args<'_>) -> ParseResult {
    Ok(KeyCommand::Delete(args.keys(1..args.len())?).into())
}

fn parse_exists(args: &Args<'_>) -> ParseResult {
    Ok(KeyCommand::Exists(args.keys(1..args.len())?).into())
}

/// `EXPIRE key time [NX | XX] [GT | LT]` and its variants.
fn parse_expire(args: &Args<'_>, unit: TimeUnit) -> ParseResult {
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
fn parse_memory(args: &Args<'_>) -> ParseResult {
    match &args.option(1)[..] {
        "USAGE" => Ok(KeyCommand::MemoryUsage(args.key(2)?).into()),
        _ => Err(args.unknown_subcommand()),
    }
}

/// `MOVE key database`
fn parse_move_key(args: &Args<'_>) -> ParseResult {
    let database = args.database_at(2)?;
    if database == args.database {
        return Err(CommandError::new("ERR source and destination objects are the same"));
    }
    Ok(KeyCommand::Move { from: args.key(1)?, to: args.key_in(database, 1)? }.into())
}

/// `OBJECT ENCODING | FREQ | IDLETIME | REFCOUNT key`
fn parse_object(args: &Args<'_>) -> ParseResult {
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

fn parse_rename(args: &Args<'_>, replace: bool) -> ParseResult {
    Ok(KeyCommand::Rename { from: args.key(1)?, to: args.key(2)?, replace }.into())
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds | FREQ frequency]`. The write counts as a
/// use, so the last two have no effect.
fn parse_restore(args: &Args<'_>) -> ParseResult {
    let mut replace = false;
    let mut unit = TimeUnit::Milliseconds;
    let mut eviction = None;
    let mut index = 4;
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
fn parse_sort(args: &Args<'_>, may_store: bool) -> ParseResult {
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
        let option = args.option(index);
        let remaining = args.len() - index - 1;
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
                sort.destination = Some(args.key(index)?);
                index += 1;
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

fn parse_ttl(args: &Args<'_>, unit: TimeUnit) -> ParseResult {
    let key = args.key(1)?;
    Ok(KeyCommand::Ttl { key, absolute: unit.is_absolute(), milliseconds: unit.is_milliseconds() }.into())
}

/// Replies with the number of keys for which `action` returns `true`.
pub(super) fn count(
    keys: &[Key],
    mut action: impl FnMut(&Key) -> Result<bool, Failure>,
) -> Result<Reply, Failure> {
    keys.iter().map(|key| action(key).map(i64::from)).sum::<Result<_, _>>().map(Reply::Integer)
}

fn delete(txn: &mut Txn<'_>, key: &Key) -> Result<bool, Failure> {
    let entry = txn.lookup(key)?;
    txn.delete(&entry, Change::Delete)
}

fn delete_if(txn: &mut Txn<'_>, key: &Key, condition: Condition) -> Result<Reply, Failure> {
    let entry = txn.lookup(key)?;
    if !entry.satisfies(condition) {
        if !entry.exists() {
            txn.withdraw(key, None);
        }
        return Ok(Reply::ConditionFailed { current: entry.version() });
    }
    txn.delete(&entry, Change::Delete).map(Reply::from_bool)
}

fn batch_delete(txn: &mut Txn<'_>, key: &Key) -> Result<Reply, Failure> {
    let version = txn.counters().version + 1;
    delete(txn, key)?;
    txn.counters_mut().version = version;
    Ok(Reply::Nil)
}

fn stat(txn: &mut Txn<'_>, key: &Key) -> Result<Reply, Failure> {
    let entry = txn.lookup(key)?;
    Ok(visible_meta(txn, &entry)?.map_or(Reply::Nil, |meta| txn.describe(meta, ValueData::Omitted)))
}

/// Replies with the key's version, or with the negated version of the group if the key does not exist.
fn watch(txn: &mut Txn<'_>, key: &Key) -> Result<Reply, Failure> {
    let version = txn.lookup(key)?.version();
    Ok(Reply::Integer(version.map_or(-(txn.counters().version as i64), |version| version as i64)))
}

fn value_type(txn: &mut Txn<'_>, key: &Key) -> Result<Reply, Failure> {
    Ok(Reply::Status(txn.lookup(key)?.meta().map_or("none", |meta| meta.value_type.as_str()).into()))
}

fn memory_usage(txn: &mut Txn<'_>, key: &Key) -> Result<Reply, Failure> {
    Ok(txn.lookup(key)?.meta().map_or(Reply::Nil, |meta| Reply::Integer(meta.size as i64 + KEY_OVERHEAD)))
}

fn encoding(txn: &mut Txn<'_>, key: &Key) -> Result<Reply, Failure> {
    // Redis embeds a string of up to this length in its object.
    const MAX_EMBSTR_LEN: u64 = 44;
    let entry = txn.lookup(key)?;
    let Some(meta) = entry.meta() else { return Ok(Reply::Nil) };
    let length = meta.collection.map_or(0, |collection| collection.length);
    let max_length =
        if meta.value_type == ValueType::Hash { MAX_LISTPACK_FIELDS } else { SMALL_COLLECTION_LEN };
    let is_listpack = length <= max_length && meta.size <= length * 2 * MAX_LISTPACK_VALUE;
    let name = match meta.value_type {
        ValueType::String
            if meta.size <= MAX_INTEGER_LEN as u64 && parse_integer(&txn.read_value(&entry)?).is_some() =>
        {
            "int"
        }
        ValueType::String if meta.size <= MAX_EMBSTR_LEN => "embstr",
        ValueType::String | ValueType::BlockString => "raw",
        ValueType::Hash | ValueType::SortedSet if is_listpack => "listpack",
        ValueType::Set if SetReader::from_entry(txn, entry.clone())?.is_integer_set(txn)? => "intset",
        ValueType::Hash | ValueType::Set => "hashtable",
        ValueType::SortedSet => "skiplist",
        ValueType::List => "quicklist",
        ValueType::Stream => "stream",
    };
    Ok(Reply::Bytes(name.into()))
}

fn ttl(txn: &mut Txn<'_>, key: &Key, absolute: bool, milliseconds: bool) -> Result<Reply, Failure> {
    let entry = txn.lookup(key)?;
    let Some(expires) = entry.expires() else {
        return Ok(Reply::Integer(if entry.exists() { -1 } else { -2 }));
    };
    let time = if absolute {
        expires.saturating_add_signed(txn.wall_clock_offset())
    } else {
        expires.saturating_sub(txn.now())
    };
    let time = if milliseconds { time } else { time.saturating_add(500) / 1000 };
    Ok(Reply::Integer(time.try_into().unwrap_or(i64::MAX)))
}

fn expire(txn: &mut Txn<'_>, key: &Key, expiry: Expiry, flags: ExpireFlags) -> Result<bool, Failure> {
    let entry = txn.lookup(key)?;
    let time = expiry.resolve(txn);
    if !entry.exists() && txn.is_past(time) {
        txn.withdraw(key, None);
    }
    if !entry.exists() || !flags.allow(entry.expires(), time) {
        return Ok(false);
    }
    let is_renewal = entry.expires().is_some() && !txn.is_past(time);
    let entry = if is_renewal { dictionary::before_renewal(txn, entry)? } else { entry };
    txn.set_expiry(&entry, Some(time)).map(|()| true)
}

fn persist(txn: &mut Txn<'_>, key: &Key) -> Result<bool, Failure> {
    let entry = txn.lookup(key)?;
    if entry.expires().is_none() {
        return Ok(false);
    }
    txn.set_expiry(&entry, None).map(|()| true)
}

fn rename(txn: &mut Txn<'_>, from: &Key, to: &Key, replace: bool) -> Result<Reply, Failure> {
    let source = txn.lookup(from)?;
    let destination = txn.lookup(to)?;
    if !source.exists() {
        return Err(CommandError::new("ERR no such key").into());
    }
    if !replace && destination.exists() {
        return Ok(Reply::Integer(0));
    }
    if from != to {
        txn.rename(&source, &destination)?;
        txn.notify(NotifyFlags::GENERIC, "rename_from", from)?;
        txn.notify(NotifyFlags::GENERIC, "rename_to", to)?;
    }
    Ok(if replace { Reply::Ok } else { Reply::Integer(1) })
}

fn move_key(txn: &mut Txn<'_>, from: &Key, to: &Key) -> Result<bool, Failure> {
    let source = txn.lookup(from)?;
    let destination = txn.lookup(to)?;
    if !source.exists() || destination.exists() {
        return Ok(false);
    }
    txn.rename(&source, &destination)?;
    txn.notify(NotifyFlags::GENERIC, "move_from", from)?;
    txn.notify(NotifyFlags::GENERIC, "move_to", to).map(|()| true)
}

fn copy(txn: &mut Txn<'_>, from: &Key, to: &Key, replace: bool) -> Result<bool, Failure> {
    if from == to {
        return Err(CommandError::new("ERR source and destination objects are the same").into());
    }
    let source = txn.lookup(from)?;
    let destination = txn.lookup(to)?;
    if !source.exists() || (!replace && destination.exists()) {
        return Ok(false);
    }
    txn.copy(&source, &destination)?;
    txn.notify(NotifyFlags::GENERIC, "copy_to", to).map(|()| true)
}
