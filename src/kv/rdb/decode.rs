//! Decodes values other than streams.

use super::compact::{Layout, Values};
use super::part::{Output, Part, Sink};
use super::primitives::Input;
use super::template::Templates;
use super::{DecodeError, Dialect, Spool, ensure, stream, types};
use crate::api::{Item, JsonBytes, KeyType};
use crate::kv::model::number::{format_double, parse_double_leniently};
use std::io::Read;

/// A string is passed on in parts of this size.
const STRING_PART_BYTES: u64 = 1 << 20;

/// Decodes a value of type `value_type`.
pub(super) fn read_value<E: From<DecodeError>>(
    input: &mut impl Read,
    (dialect, value_type): (Dialect, u8),
    max_bytes: usize,
    templates: &Templates,
    spool: &mut dyn Spool,
    sink: &mut Sink<'_, E>,
) -> Result<(), E> {
    let out = &mut Output { sink, is_rejected: false, max_bytes };
    let unknown = || DecodeError::Unknown(format!("the type {value_type}"));
    // Expiry times that count from 1 are absolute.
    let (value_type, first_expiry) = match (dialect, value_type) {
        (Dialect::Redis, types::HASH_WITH_TTLS_PRERELEASE) => (types::HASH_WITH_TTLS, 1),
        (Dialect::Redis, types::HASH_LISTPACK_WITH_TTLS_PRERELEASE) => (types::HASH_LISTPACK_WITH_TTLS, 1),
        (Dialect::Redis, types::HASH_WITH_TTLS | types::HASH_LISTPACK_WITH_TTLS) => {
            (value_type, u64::from_le_bytes(input.array().map_err(DecodeError::from)?))
        }
        (Dialect::Redis, _) | (Dialect::Valkey, ..=types::VALKEY_HASH_WITH_TTLS) => (value_type, 1),
        (Dialect::Valkey, _) => return Err(unknown().into()),
    };
    let key_type = match value_type {
        types::STRING => KeyType::String,
        types::LIST | types::LIST_ZIPLIST | types::LIST_ZIPLISTS | types::LIST_LISTPACKS => KeyType::List,
        types::SET | types::SET_INTSET | types::SET_LISTPACK => KeyType::Set,
        types::SORTED_SET
        | types::SORTED_SET_TEXT
        | types::SORTED_SET_ZIPLIST
        | types::SORTED_SET_LISTPACK => KeyType::SortedSet,
        types::HASH | types::HASH_ZIPMAP | types::HASH_ZIPLIST | types::HASH_LISTPACK => KeyType::Hash,
        types::HASH_WITH_TTLS | types::HASH_LISTPACK_WITH_TTLS | types::VALKEY_HASH_WITH_TTLS => {
            KeyType::Hash
        }
        types::STREAM_1 | types::STREAM_2 | types::STREAM_3 | types::STREAM_4 | types::STREAM_5 => {
            KeyType::Stream
        }
        types::MODULE_PRERELEASE => {
            return Err(DecodeError::Obsolete("a value of a module from before Redis 4.0").into());
        }
        types::MODULE => {
            out.reject(format!("it has the module type {}", module_name(input.length()?)))?;
            return Ok(skip_module_data(input)?);
        }
        types::ARRAY => return out.reject("it is an array").and_then(|()| Ok(skip_array(input)?)),
        types::TEMPLATE_LISTPACK
        | types::TEMPLATE_LISTPACK_BY_ID
        | types::TEMPLATE_ARRAY
        | types::TEMPLATE_ARRAY_BY_ID => return templates.read_hash(input, value_type, out),
        types::ROARING_BITMAP => {
            out.reject("it is a Roaring bitmap")?;
            return Ok(input.skip_lengths(1).and_then(|()| input.skip_string())?);
        }
        types::SET_LISTPACK_WITH_TTLS | types::SET_WITH_TTLS => {
            out.reject("it is a set whose members have TTLs")?;
            return Ok(skip_set_with_ttls(input, value_type)?);
        }
        _ => return Err(unknown().into()),
    };
    out.send(Part::Begin(key_type))?;
    if key_type == KeyType::Stream {
        return stream::read(input, value_type, spool, out);
    }
    match value_type {
        types::STRING => read_string(input, out),
        types::SET_INTSET => read_integers(input, out),
        types::HASH_ZIPMAP => read_zipmap(input, out),
        types::LIST_ZIPLIST | types::SORTED_SET_ZIPLIST | types::HASH_ZIPLIST => {
            read_compact(Values::open(input.text()?, Layout::Ziplist, max_bytes)?, key_type, false, out)
        }
        types::SET_LISTPACK
        | types::SORTED_SET_LISTPACK
        | types::HASH_LISTPACK
        | types::HASH_LISTPACK_WITH_TTLS => {
            let has_ttls = value_type == types::HASH_LISTPACK_WITH_TTLS;
            read_compact(Values::open(input.text()?, Layout::Listpack, max_bytes)?, key_type, has_ttls, out)
        }
        types::LIST_ZIPLISTS | types::LIST_LISTPACKS => (0..input.length()?).try_for_each(|_| {
            const PLAIN: u64 = 1;
            const PACKED: u64 = 2;
            let layout = if value_type == types::LIST_ZIPLISTS { Layout::Ziplist } else { Layout::Listpack };
            match if layout == Layout::Ziplist { PACKED } else { input.length()? } {
                PLAIN => out.item(input.string(max_bytes)?.map(value)),
                PACKED => read_compact(Values::open(input.text()?, layout, max_bytes)?, key_type, false, out),
                _ => Err(DecodeError::Malformed("a node of a list has an unknown type").into()),
            }
        }),
        _ => (0..input.length()?)
            .try_for_each(|_| out.item(read_item(input, value_type, first_expiry, max_bytes)?)),
    }
}

fn value(bytes: Vec<u8>) -> Item {
    Item::Value(JsonBytes(bytes))
}

fn field(name: Option<Vec<u8>>, value: Option<Vec<u8>>, expires_at_ms: Option<u64>) -> Option<Item> {
    Some(Item::Field { field: JsonBytes(name?), value: JsonBytes(value?), expires_at_ms })
}

fn scored(member: Option<Vec<u8>>, score: Option<f64>) -> Result<Option<Item>, DecodeError> {
    let score =
        score.filter(|score| !score.is_nan()).ok_or(DecodeError::Malformed("a score is not a number"))?;
    Ok(member.map(|member| Item::Scored { member: JsonBytes(member), score: format_double(score) }))
}

fn read_string<E: From<DecodeError>>(input: &mut impl Read, out: &mut Output<'_, '_, E>) -> Result<(), E> {
    let mut text = input.text()?;
    while text.len > 0 {
        let bytes = text.bounded(text.len.min(STRING_PART_BYTES), usize::MAX).map_err(DecodeError::from)?;
        out.send(Part::Bytes(bytes.unwrap_or_default()))?;
    }
    Ok(())
}

fn read_integers<E: From<DecodeError>>(input: &mut impl Read, out: &mut Output<'_, '_, E>) -> Result<(), E> {
    let mut text = input.text()?;
    let mut next = |width| text.signed(width).map_err(DecodeError::from);
    let width = next(4)?;
    let count = next(4)?;
    ensure([2, 4, 8].contains(&width) && count > 0, "a set of integers has an invalid header")?;
    (0..count).try_for_each(|_| out.item(Some(value(next(width as usize)?.to_string().into()))))?;
    Ok(ensure(text.len == 0, "a set of integers has the wrong size")?)
}

/// Reads a small hash from before Redis 2.6. See `zipmap.c` there.
fn read_zipmap<E: From<DecodeError>>(input: &mut impl Read, out: &mut Output<'_, '_, E>) -> Result<(), E> {
    let mut text = input.text()?;
    // The number of fields is only a hint.
    text.skip(1).map_err(DecodeError::from)?;
    while let Some(name_len) = read_zipmap_length(&mut text)? {
        let item = read_zipmap_field(&mut text, name_len, out.max_bytes)?;
        out.item(item)?;
    }
    Ok(ensure(text.len == 0, "a hash has bytes after its end")?)
}

/// Returns `None` at the end of the hash.
fn read_zipmap_length(input: &mut impl Read) -> Result<Option<u64>, DecodeError> {
    Ok(match input.byte()? {
        255 => None,
        254 => Some(u32::from_le_bytes(input.array()?).into()),
        len => Some(len.into()),
    })
}

fn read_zipmap_field(
    input: &mut impl Read,
    name_len: u64,
    max_bytes: usize,
) -> Result<Option<Item>, DecodeError> {
    let name = input.bounded(name_len, max_bytes)?;
    let value_len = read_zipmap_length(input)?.ok_or(DecodeError::Malformed("a field has no value"))?;
    let padding = input.byte()?;
    let value = input.bounded(value_len, max_bytes)?;
    input.skip(padding.into())?;
    Ok(field(name, value, None))
}

fn read_compact<E: From<DecodeError>>(
    mut values: Values<'_>,
    key_type: KeyType,
    has_ttls: bool,
    out: &mut Output<'_, '_, E>,
) -> Result<(), E> {
    while let Some(first) = values.next()? {
        let first = first.into_string();
        let item = match key_type {
            KeyType::Hash => {
                let value = values.expect()?.into_string();
                let time = if has_ttls { values.integer()? } else { 0 };
                field(first, value, u64::try_from(time).ok().filter(|time| *time != 0))
            }
            KeyType::SortedSet => {
                scored(first, values.expect()?.into_string().and_then(|text| parse_double_leniently(&text)))?
            }
            _ => first.map(value),
        };
        out.item(item)?;
    }
    Ok(())
}

/// Reads an item of a collection that has no compact encoding. Redis counts expiry times from `first_expiry`,
/// starting at 1.
fn read_item(
    input: &mut impl Read,
    value_type: u8,
    first_expiry: u64,
    max_bytes: usize,
) -> Result<Option<Item>, DecodeError> {
    let delay = if value_type == types::HASH_WITH_TTLS { input.length()?.checked_sub(1) } else { None };
    let first = input.string(max_bytes)?;
    Ok(match value_type {
        types::LIST | types::SET => first.map(value),
        types::SORTED_SET => scored(first, Some(f64::from_le_bytes(input.array()?)))?,
        types::SORTED_SET_TEXT => {
            let score = match input.byte()? {
                253 => None,
                254 => Some(f64::INFINITY),
                255 => Some(f64::NEG_INFINITY),
                len => input.bounded(len.into(), usize::MAX)?.and_then(|text| parse_double_leniently(&text)),
            };
            scored(first, score)?
        }
        types::VALKEY_HASH_WITH_TTLS => {
            field(first, input.string(max_bytes)?, input.signed(8)?.try_into().ok())
        }
        _ => field(first, input.string(max_bytes)?, delay.map(|delay| first_expiry.saturating_add(delay))),
    })
}

/// Returns the nine characters that the ID of a module's type holds, above its version.
pub(super) fn module_name(id: u64) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    (0..9).map(|number| char::from(ALPHABET[(id >> (58 - 6 * number)) as usize & 63])).collect()
}

/// Skips the tagged values that a module has written.
pub(super) fn skip_module_data(input: &mut impl Read) -> Result<(), DecodeError> {
    loop {
        match input.length()? {
            0 => return Ok(()),
            1 | 2 => input.skip_lengths(1)?,
            3 => input.skip(4)?,
            4 => input.skip(8)?,
            5 => input.skip_string()?,
            _ => return Err(DecodeError::Malformed("the data of a module has an unknown tag")),
        }
    }
}

fn skip_array(input: &mut impl Read) -> Result<(), DecodeError> {
    let count = input.length()?;
    let has_cursor = input.length()? != 0;
    input.skip_lengths(has_cursor.into())?;
    for _ in 0..count {
        match (input.length()?, input.length()?) {
            (_, 0 | 3) => input.skip_string()?,
            (_, 1 | 2) => input.skip(8)?,
            _ => return Err(DecodeError::Malformed("an element of an array has an unknown tag")),
        }
    }
    Ok(())
}

fn skip_set_with_ttls(input: &mut impl Read, value_type: u8) -> Result<(), DecodeError> {
    // The set begins with its first expiry time.
    input.skip(8)?;
    if value_type == types::SET_LISTPACK_WITH_TTLS {
        return input.skip_string();
    }
    for _ in 0..input.length()? {
        input.skip_lengths(1)?;
        input.skip_string()?;
    }
    Ok(())
}
