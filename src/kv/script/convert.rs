//! Conversions between replies and Lua values, following the same rules as Redis.
//!
//! Tables are accessed without their metamethods, so no Lua code runs during a conversion.

use super::library::Context;
use super::scalars::{number, text};
use crate::kv::model::number::format_double;
use crate::kv::model::{CommandError, Reply, ValueData};
use mlua::{IntoLua, Lua, Table, Value};

/// Maximum nesting of a script's reply. Encoding, decoding and dropping a reply are recursive.
const MAX_REPLY_DEPTH: usize = 32;
/// Longer status and error replies are truncated.
const MAX_LINE_BYTES: usize = 64 << 10;

/// Converts a command's reply into a Lua value, using the protocol version that the script has selected.
pub(super) fn to_lua(lua: &Lua, reply: Reply, context: &Context) -> mlua::Result<Value> {
    let resp3 = context.resp3.get();
    let string = |bytes: &[u8]| lua.create_string(bytes).map(Value::String);
    let convert = |reply| context.meter.check().and_then(|()| to_lua(lua, reply, context));
    match reply {
        Reply::Ok | Reply::Stored { .. } => tagged(lua, "ok", "OK"),
        Reply::Status(text) => tagged(lua, "ok", &*text),
        Reply::Error(error) => tagged(lua, "err", &*error.text()),
        Reply::Nil | Reply::NilArray | Reply::ConditionFailed { .. } => {
            Ok(if resp3 { Value::Nil } else { Value::Boolean(false) })
        }
        Reply::Integer(integer) => Ok(Value::Number(integer as f64)),
        Reply::Double(double) if resp3 => tagged(lua, "double", double),
        Reply::Double(double) => string(format_double(double).as_bytes()),
        Reply::Bytes(bytes) => string(&bytes),
        Reply::Value(value) => match value.data {
            ValueData::Inline(bytes) => string(&bytes),
            ValueData::Chunked(_) | ValueData::Streamed(_) | ValueData::Omitted => Err(no_representation()),
        },
        Reply::Set(members) if resp3 => {
            let table = lua.create_table()?;
            members.into_iter().try_for_each(|member| table.raw_set(convert(member)?, true))?;
            tagged(lua, "set", table)
        }
        Reply::Map(pairs) | Reply::PairMap(pairs) if resp3 => {
            let table = lua.create_table()?;
            pairs.into_iter().try_for_each(|(key, value)| table.raw_set(convert(key)?, convert(value)?))?;
            tagged(lua, "map", table)
        }
        Reply::Pairs(pairs) if resp3 => convert(nest(pairs)),
        Reply::PairMap(pairs) => convert(nest(pairs)),
        Reply::Map(pairs) | Reply::Pairs(pairs) => {
            convert(Reply::Array(pairs.into_iter().flat_map(<[Reply; 2]>::from).collect()))
        }
        Reply::Array(elements) | Reply::Set(elements) => {
            let table = lua.create_table_with_capacity(elements.len(), 0)?;
            for (index, element) in elements.into_iter().enumerate() {
                table.raw_seti(index + 1, convert(element)?)?;
            }
            Ok(Value::Table(table))
        }
        _ => Err(no_representation()),
    }
}

fn no_representation() -> mlua::Error {
    mlua::Error::runtime("the reply has no representation in Lua")
}

fn nest(pairs: Vec<(Reply, Reply)>) -> Reply {
    Reply::Array(pairs.into_iter().map(|(first, second)| Reply::Array(vec![first, second])).collect())
}

/// Returns the table `{[tag] = value}`.
fn tagged(lua: &Lua, tag: &str, value: impl IntoLua) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(0, 1)?;
    table.raw_set(tag, value)?;
    Ok(Value::Table(table))
}

/// A callback that charges for a reply's memory before it is allocated. A small table can expand into a huge reply
/// by referring to the same value many times.
type Charge<'a> = dyn FnMut(usize) -> mlua::Result<()> + 'a;

/// Converts the result of a script into a reply.
pub(super) fn to_reply(value: Value, context: &Context, charge: &mut Charge<'_>) -> mlua::Result<Reply> {
    ReplyBuilder { context, charge }.value(value, 0)
}

struct ReplyBuilder<'a, 'c> {
    context: &'a Context,
    charge: &'a mut Charge<'c>,
}

impl ReplyBuilder<'_, '_> {
    fn value(&mut self, value: Value, depth: usize) -> mlua::Result<Reply> {
        self.context.meter.check()?;
        (self.charge)(size_of::<Reply>())?;
        Ok(match value {
            Value::String(string) => {
                let bytes = string.as_bytes();
                (self.charge)(bytes.len())?;
                Reply::Bytes(bytes.to_vec().into())
            }
            Value::Boolean(boolean) if self.context.resp3.get() => Reply::Boolean(boolean),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Table(_) if depth >= MAX_REPLY_DEPTH => {
                Reply::Error(CommandError::new("ERR reached lua stack limit"))
            }
            Value::Table(table) => self.table(&table, depth + 1)?,
            value => number(&value).map_or(Reply::Nil, |number| Reply::Integer(number as i64)),
        })
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<Reply> {
        if let Some(error) = self.line(table, "err")? {
            return Ok(Reply::Error(error.into()));
        }
        if let Some(status) = self.line(table, "ok")? {
            return Ok(Reply::Status(status.into()));
        }
        if let Some(double) = number(&table.raw_get("double")?) {
            return Ok(Reply::Double(double));
        }
        if let Some(digits) = self.line(table, "big_number")? {
            return Ok(Reply::BigNumber(digits.replace(['\r', '\n'], " ")));
        }
        if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
            && let string @ Value::String(_) = verbatim.raw_get("string")?
        {
            return self.value(string, depth);
        }
        if let Value::Table(map) = table.raw_get("map")? {
            let mut pairs = Vec::new();
            map.for_each(|key, value| {
                pairs.push((self.value(key, depth)?, self.value(value, depth)?));
                Ok(())
            })?;
            return Ok(Reply::Map(pairs));
        }
        let mut elements = Vec::new();
        if let Value::Table(set) = table.raw_get("set")? {
            set.for_each(|member, _: Value| self.value(member, depth).map(|member| elements.push(member)))?;
            return Ok(Reply::Set(elements));
        }
        loop {
            match table.raw_get(elements.len() + 1)? {
                Value::Nil => return Ok(Reply::Array(elements)),
                element => elements.push(self.value(element, depth)?),
            }
        }
    }

    /// Returns a field of `table` if it is a string.
    fn line(&mut self, table: &Table, field: &str) -> mlua::Result<Option<String>> {
        let Value::String(string) = table.raw_get(field)? else { return Ok(None) };
        let line = text(&string.as_bytes(), MAX_LINE_BYTES);
        (self.charge)(line.len())?;
        Ok(Some(line))
    }
}
