//! Hashes that share the names of their fields. Since Redis 8.10, those names can be stored once, in a *template*.
//!
//! A file has its templates before its keys, and a hash refers to one by its ID. A payload of `DUMP` has no such
//! section, so its hash begins with the names. Either way, the values follow in the order of the names.

use super::compact::{Layout, Values};
use super::part::{Output, Part};
use super::primitives::Input as _;
use super::{DecodeError, ensure, types};
use crate::api::{Item, JsonBytes, KeyType};
use std::collections::HashMap;
use std::io::Read;

const TOO_LARGE: DecodeError = DecodeError::Malformed("the templates of its hashes are too large");

type Names = Vec<Vec<u8>>;

/// The templates of a file.
pub(super) struct Templates {
    by_id: HashMap<u64, Names>,
    /// The memory that further names may take, in bytes.
    room: usize,
}

impl Templates {
    pub fn new(room: usize) -> Templates {
        Templates { by_id: HashMap::new(), room }
    }

    /// Reads the record of a template.
    pub fn read(&mut self, input: &mut impl Read) -> Result<(), DecodeError> {
        let id = input.length()?;
        let names = read_names(input, &mut self.room)?;
        ensure(!names.is_empty() && self.by_id.insert(id, names).is_none(), "a template is invalid")
    }

    fn get(&self, id: u64) -> Result<&Names, DecodeError> {
        self.by_id.get(&id).ok_or(DecodeError::Malformed("a hash refers to an unknown template"))
    }

    /// Decodes a hash of one of the four types that have a template.
    pub fn read_hash<E: From<DecodeError>>(
        &self,
        input: &mut impl Read,
        value_type: u8,
        out: &mut Output<'_, '_, E>,
    ) -> Result<(), E> {
        out.send(Part::Begin(KeyType::Hash))?;
        let max_bytes = out.max_bytes;
        let own = match value_type {
            types::TEMPLATE_LISTPACK | types::TEMPLATE_ARRAY => Some(read_own_names(input, max_bytes)?),
            _ => None,
        };
        if matches!(value_type, types::TEMPLATE_ARRAY | types::TEMPLATE_ARRAY_BY_ID) {
            let names = own.as_ref().map_or_else(|| self.get(input.length()?), Ok)?;
            return send_fields(names, out, || input.string(max_bytes));
        }

        // The listpack of a payload starts with an ID too, which only the server that wrote it knows.
        let mut values = Values::open(input.text()?, Layout::Listpack, max_bytes)?;
        let id = values.integer()?.cast_unsigned();
        let names = own.as_ref().map_or_else(|| self.get(id), Ok)?;
        send_fields(names, out, || Ok(values.expect()?.into_string()))?;
        Ok(ensure(values.next()?.is_none(), "a hash has more values than its template")?)
    }
}

fn send_fields<E: From<DecodeError>>(
    names: &Names,
    out: &mut Output<'_, '_, E>,
    mut next_value: impl FnMut() -> Result<Option<Vec<u8>>, DecodeError>,
) -> Result<(), E> {
    for name in names {
        let field = JsonBytes(name.clone());
        let value = next_value()?.map(JsonBytes);
        out.item(value.map(|value| Item::Field { field, value, expires_at_ms: None }))?;
    }
    Ok(())
}

/// Reads the names that the hash of a payload begins with.
fn read_own_names(input: &mut impl Read, mut room: usize) -> Result<Names, DecodeError> {
    const LISTPACK: u64 = 0;
    const STRINGS: u64 = 1;
    match input.length()? {
        STRINGS => read_names(input, &mut room),
        LISTPACK => {
            let mut values = Values::open(input.text()?, Layout::Listpack, room)?;
            let mut names = Names::new();
            while let Some(value) = values.next()? {
                names.push(charge(value.into_string(), &mut room)?);
            }
            Ok(names)
        }
        _ => Err(DecodeError::Malformed("the names of a hash have an unknown encoding")),
    }
}

/// Reads a number of names, and then each of them.
fn read_names(input: &mut impl Read, room: &mut usize) -> Result<Names, DecodeError> {
    let mut names = Names::new();
    for _ in 0..input.length()? {
        names.push(charge(input.string(*room)?, room)?);
    }
    Ok(names)
}

fn charge(name: Option<Vec<u8>>, room: &mut usize) -> Result<Vec<u8>, DecodeError> {
    // An empty name takes one byte of input, but an allocation and a place in a vector that may be half empty.
    const OVERHEAD: usize = 3 * size_of::<Vec<u8>>();
    let name = name.ok_or(TOO_LARGE)?;
    *room = room.checked_sub(OVERHEAD + name.len()).ok_or(TOO_LARGE)?;
    Ok(name)
}
