//! The `cmsgpack` library: MessagePack without the binary and extension types.

use super::{Context, MAX_RESULTS, Module, array_shape, fail};
use crate::kv::script::scalars::number;
use mlua::{Lua, LuaString, MultiValue, Table, Value};

/// Tables at this depth are encoded as nil, which also breaks cycles.
const MAX_ENCODED_DEPTH: usize = 16;

pub(super) fn define(cmsgpack: &Module<'_>) -> mlua::Result<()> {
    cmsgpack.define("pack", |lua, context, values: MultiValue| {
        if values.is_empty() {
            return fail("MessagePack pack needs input.");
        }
        let mut encoder = Encoder { context, output: Vec::new() };
        values.iter().try_for_each(|value| encoder.value(value, 0))?;
        lua.create_string(encoder.output)
    })?;
    cmsgpack.define("unpack", |lua, context, input: LuaString| {
        let input = &input.as_bytes();
        context.convert(lua, input.len(), || Decoder { lua, context, input }.values(usize::MAX))
    })?;
    cmsgpack.define("unpack_one", |lua, context, (input, offset): (LuaString, Option<i64>)| {
        unpack_from(lua, context, &input.as_bytes(), 1, offset.unwrap_or(0))
    })?;
    cmsgpack.define("unpack_limit", |lua, context, (input, limit, offset): (LuaString, i64, Option<i64>)| {
        unpack_from(lua, context, &input.as_bytes(), limit, offset.unwrap_or(0))
    })
}

/// Returns the offset of the next value, or -1 at the end, followed by up to `limit` values.
fn unpack_from(
    lua: &Lua,
    context: &Context,
    input: &[u8],
    limit: i64,
    offset: i64,
) -> mlua::Result<MultiValue> {
    let (Ok(limit), Ok(start)) = (usize::try_from(limit), usize::try_from(offset)) else {
        return fail(format_args!("Invalid request to unpack with offset of {offset} and limit of {limit}."));
    };
    let Some(rest) = input.get(start..) else {
        return fail(format_args!("Start offset {offset} greater than input length {}.", input.len()));
    };
    let mut decoder = Decoder { lua, context, input: rest };
    let mut values = decoder.values(limit)?;
    let next = if decoder.input.is_empty() { -1.0 } else { (input.len() - decoder.input.len()) as f64 };
    values.push_front(Value::Number(next));
    Ok(values)
}

struct Encoder<'a> {
    context: &'a Context,
    output: Vec<u8>,
}

impl Encoder<'_> {
    fn write(&mut self, bytes: &[u8]) -> mlua::Result<()> {
        self.context.reserve(&self.output, bytes.len())?;
        self.output.extend_from_slice(bytes);
        Ok(())
    }

    /// Writes `tag` and the lowest `width` bytes of `bits`.
    fn tagged(&mut self, tag: u8, bits: u64, width: usize) -> mlua::Result<()> {
        self.write(&[tag])?;
        self.write(&bits.to_be_bytes()[8 - width..])
    }

    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        self.context.meter.check()?;
        match value {
            Value::Boolean(boolean) => self.write(&[0xc2 + u8::from(*boolean)]),
            Value::String(string) => {
                let bytes = string.as_bytes();
                match bytes.len() as u64 {
                    length @ ..32 => self.write(&[0xa0 | length as u8])?,
                    length @ 32..0x100 => self.tagged(0xd9, length, 1)?,
                    length @ 0x100..0x1_0000 => self.tagged(0xda, length, 2)?,
                    length => self.tagged(0xdb, length, 4)?,
                }
                self.write(&bytes)
            }
            Value::Table(table) if depth < MAX_ENCODED_DEPTH => self.table(table, depth + 1),
            _ => match number(value) {
                Some(number) => self.number(number),
                None => self.write(&[0xc0]),
            },
        }
    }

    fn number(&mut self, number: f64) -> mlua::Result<()> {
        let integer = number as i64;
        if integer as f64 != number || integer == i64::MAX {
            return if f64::from(number as f32) == number {
                self.tagged(0xca, (number as f32).to_bits().into(), 4)
            } else {
                self.tagged(0xcb, number.to_bits(), 8)
            };
        }
        let (tag, width) = match integer {
            -32..0x80 => return self.write(&[integer as u8]),
            0x80..0x100 => (0xcc, 1),
            0x100..0x1_0000 => (0xcd, 2),
            0x1_0000..0x1_0000_0000 => (0xce, 4),
            0x1_0000_0000.. => (0xcf, 8),
            -0x80..-32 => (0xd0, 1),
            -0x8000..-0x80 => (0xd1, 2),
            -0x8000_0000..-0x8000 => (0xd2, 4),
            _ => (0xd3, 8),
        };
        self.tagged(tag, integer as u64, width)
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        let (count, largest) = array_shape(table, self.context)?;
        let is_array = largest == Some(count);
        let (short, long) = if is_array { (0x90, 0xdc) } else { (0x80, 0xde) };
        match count as u64 {
            count @ ..16 => self.write(&[short | count as u8])?,
            count @ 16..0x1_0000 => self.tagged(long, count, 2)?,
            count => self.tagged(long + 1, count, 4)?,
        }
        if is_array {
            (1..=count).try_for_each(|index| self.value(&table.raw_get(index)?, depth))
        } else {
            table.for_each(|key: Value, value: Value| {
                self.value(&key, depth).and_then(|()| self.value(&value, depth))
            })
        }
    }
}

struct Decoder<'a> {
    lua: &'a Lua,
    context: &'a Context,
    input: &'a [u8],
}

impl<'a> Decoder<'a> {
    fn values(&mut self, limit: usize) -> mlua::Result<MultiValue> {
        let mut values = MultiValue::new();
        while !self.input.is_empty() && values.len() < limit {
            if values.len() >= MAX_RESULTS {
                return fail("too many return values at once; use unpack_one or unpack_limit instead.");
            }
            values.push_back(self.value(0)?);
        }
        Ok(values)
    }

    fn take(&mut self, length: usize) -> mlua::Result<&'a [u8]> {
        self.input.split_off(..length).map_or_else(|| fail("Missing bytes in input."), Ok)
    }

    fn unsigned(&mut self, width: usize) -> mlua::Result<u64> {
        Ok(self.take(width)?.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte)))
    }

    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        self.context.meter.check()?;
        let tag = self.unsigned(1)? as u8;
        let length = match tag {
            0x80..=0x9f => u64::from(tag & 0x0f),
            0xa0..=0xbf => u64::from(tag & 0x1f),
            0xd9 => self.unsigned(1)?,
            0xda | 0xdc | 0xde => self.unsigned(2)?,
            0xdb | 0xdd | 0xdf => self.unsigned(4)?,
            _ => 0,
        } as usize;
        Ok(match tag {
            ..=0x7f | 0xe0.. => Value::Number((tag as i8).into()),
            0xc0 => Value::Nil,
            0xc2 | 0xc3 => Value::Boolean(tag == 0xc3),
            0xca => Value::Number(f32::from_bits(self.unsigned(4)? as u32).into()),
            0xcb => Value::Number(f64::from_bits(self.unsigned(8)?)),
            0xcc..=0xcf => Value::Number(self.unsigned(1 << (tag - 0xcc))? as f64),
            0xd0..=0xd3 => {
                let width = 1 << (tag - 0xd0);
                let unused = 64 - 8 * width;
                Value::Number(((self.unsigned(width)? << unused) as i64 >> unused) as f64)
            }
            0xa0..=0xbf | 0xd9..=0xdb => Value::String(self.lua.create_string(self.take(length)?)?),
            0x90..=0x9f | 0xdc | 0xdd => self.table(length, false, depth + 1)?,
            0x80..=0x8f | 0xde | 0xdf => self.table(length, true, depth + 1)?,
            _ => return fail("Bad data format in input."),
        })
    }

    /// Decodes the entries of an array or a map. `length` is untrusted, so it is not used to preallocate the table.
    fn table(&mut self, length: usize, is_map: bool, depth: usize) -> mlua::Result<Value> {
        self.context.check_depth(depth)?;
        let table = self.lua.create_table()?;
        for index in 1..=length {
            let key = if is_map { self.value(depth)? } else { Value::Number(index as f64) };
            table.raw_set(key, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }
}
