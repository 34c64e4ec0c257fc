//! Commands on hashes. See the `dictionary` module for the storage layout.

use super::dictionary::{Dictionary, Field};
use crate::codec::Blob;
use crate::kv::model::number::{MAX_FLOAT_LEN, MAX_INTEGER_LEN, add_decimals, parse_integer};
use crate::kv::model::{CommandError, Failure, Key, Keys, Reply, Selection, malformed};
use crate::kv::txn::hashed::{ScanOptions, scan_reply};
use crate::kv::txn::{KeyEntry, Txn};
use serde::{Deserialize, Serialize};
use smallvec::smallvec;

type Hash<'k> = Dictionary<'k, false>;

const NOT_AN_INTEGER: CommandError = CommandError::new("ERR hash value is not an integer");
const NOT_A_FLOAT: CommandError = CommandError::new("ERR hash value is not a float");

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
    },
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
            | Self::Scan { key, .. } => key,
        }
    }

    pub(crate) fn keys(&self) -> Keys<'_> {
        smallvec![self.key()]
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
            | Self::Scan { .. } => true,
            Self::Set { .. }
            | Self::SetIfAbsent { .. }
            | Self::Delete { .. }
            | Self::Increment { .. }
            | Self::IncrementFloat { .. } => false,
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        let hash = Hash::open(txn, self.key())?;
        match self {
            Self::Set { pairs, reply_ok, .. } => {
                let added = set(txn, hash, pairs, "hset")?;
                Ok(if *reply_ok { Reply::Ok } else { Reply::Integer(added) })
            }
            Self::SetIfAbsent { field, .. } if hash.contains(txn, field)? => Ok(Reply::Integer(0)),
            Self::SetIfAbsent { field, value, .. } => {
                set(txn, hash, &[(field.clone(), value.clone())], "hset").map(Reply::Integer)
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
                let (names, values) = (!matches!(self, Self::Values(_)), !matches!(self, Self::Fields(_)));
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
            Self::Scan { options, .. } => {
                let (cursor, fields) = hash.scan(txn, options)?;
                Ok(scan_reply(
                    cursor,
                    pairs(txn, &fields)?.into_iter().flat_map(<[Reply; 2]>::from).collect(),
                ))
            }
        }
    }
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

/// Sets fields and saves the hash. Returns the number of new fields.
fn set(
    txn: &mut Txn<'_>,
    mut hash: Hash<'_>,
    pairs: &[(Blob, Blob)],
    event: &'static str,
) -> Result<i64, Failure> {
    let mut added = 0;
    for (field, value) in pairs {
        added += i64::from(hash.insert(txn, field, value.clone())?);
    }
    hash.save(txn, event).map(|()| added)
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

fn increment(txn: &mut Txn<'_>, hash: Hash<'_>, field: &Blob, by: i64) -> Result<Reply, Failure> {
    let text = read_number(txn, hash.get(txn, field)?, MAX_INTEGER_LEN, NOT_AN_INTEGER)?;
    let current = parse_integer(&text).ok_or(NOT_AN_INTEGER)?;
    let sum =
        current.checked_add(by).ok_or(CommandError::new("ERR increment or decrement would overflow"))?;
    set(txn, hash, &[(field.clone(), sum.to_string().into())], "hincrby").map(|_| Reply::Integer(sum))
}

fn increment_float(txn: &mut Txn<'_>, hash: Hash<'_>, field: &Blob, by: &[u8]) -> Result<Reply, Failure> {
    let text = read_number(txn, hash.get(txn, field)?, MAX_FLOAT_LEN, NOT_A_FLOAT)?;
    // The parser has already validated the increment, so a parse error must come from the stored value.
    let sum = add_decimals(&text, by)
        .map_err(|error| if error == CommandError::NOT_A_FLOAT { NOT_A_FLOAT } else { error })?;
    let sum = Blob::from(sum);
    set(txn, hash, &[(field.clone(), sum.clone())], "hincrbyfloat").map(|_| Reply::Bytes(sum))
}
