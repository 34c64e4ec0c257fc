//! The `struct` library, which packs numbers and strings according to a format string.

use super::{Context, MAX_RESULTS, Module, fail};
use crate::kv::script::scalars::number;
use mlua::{Lua, LuaString, MultiValue, Value};

const MAX_INTEGER_BYTES: usize = 32;

pub(super) fn define(structs: &Module<'_>) -> mlua::Result<()> {
    structs.define("pack", |lua, context, (format, values): (LuaString, MultiValue)| {
        lua.create_string(pack(lua, Format::new(&format.as_bytes(), context), values)?)
    })?;
    structs.define(
        "unpack",
        |lua, context, (format, data, start): (LuaString, LuaString, Option<f64>)| {
            let Ok(offset) = usize::try_from((start.unwrap_or(1.0) as i64).saturating_sub(1)) else {
                return fail("bad argument #3 to 'unpack' (offset must be 1 or greater)");
            };
            unpack(lua, Format::new(&format.as_bytes(), context), &data.as_bytes(), offset)
        },
    )?;
    structs.define("size", |_, context, format: LuaString| {
        let format = format.as_bytes();
        let mut format = Format::new(&format, context);
        let mut total = 0;
        while let Some(field) = format.next_field(total)? {
            if matches!(field.kind, Kind::Terminated | Kind::Bytes) && field.size == 0 {
                return fail("bad argument #1 to 'size' (option has no fixed size)");
            }
            total = field.offset + field.size;
        }
        Ok(total)
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// A string of `size` bytes. A size of 0 means the whole string when packing. When unpacking, it means that the
    /// previously unpacked number is the length.
    Bytes,
    /// A string that ends with a zero byte.
    Terminated,
}

struct Field {
    kind: Kind,
    /// The position after alignment.
    offset: usize,
    size: usize,
}

/// The unread part of a format string, and the options parsed so far.
struct Format<'a> {
    rest: &'a [u8],
    context: &'a Context,
    big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(rest: &'a [u8], context: &'a Context) -> Format<'a> {
        Format { rest, context, big_endian: false, alignment: 1 }
    }

    /// Returns the next field, given that the previous one ended at `end`.
    fn next_field(&mut self, end: usize) -> mlua::Result<Option<Field>> {
        while let Some(&option) = self.rest.split_off_first() {
            self.context.meter.check()?;
            let integer = if option.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
            let (kind, size) = match option {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => match self.count(4)? {
                    size @ 1..=MAX_INTEGER_BYTES => (integer, size),
                    size => return fail(format_args!("integral size {size} is not between 1 and 32")),
                },
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Float, 8),
                b'x' => (Kind::Padding, 1),
                b'c' => (Kind::Bytes, self.count(1)?),
                b's' => (Kind::Terminated, 0),
                _ => {
                    self.set_option(option)?;
                    continue;
                }
            };
            let alignment = if kind == Kind::Bytes { 1 } else { size.clamp(1, self.alignment) };
            // Redis uses this mask even if the size is no power of two.
            let mask = alignment - 1;
            return Ok(Some(Field { kind, offset: end + ((alignment - (end & mask)) & mask), size }));
        }
        Ok(None)
    }

    fn set_option(&mut self, option: u8) -> mlua::Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.big_endian = option == b'>',
            b'!' => match self.count(8)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                alignment => return fail(format_args!("alignment {alignment} is not a power of 2")),
            },
            _ => return fail(format_args!("invalid format option '{}'", char::from(option))),
        }
        Ok(())
    }

    /// Reads the number after an option.
    fn count(&mut self, default: usize) -> mlua::Result<usize> {
        let (digits, rest) =
            self.rest.split_at(self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        self.rest = rest;
        if digits.is_empty() {
            return Ok(default);
        }
        match String::from_utf8_lossy(digits).parse::<i32>() {
            Ok(count) => Ok(count as usize),
            Err(_) => fail("integral size overflow"),
        }
    }

    /// Converts between little-endian and the selected byte order.
    fn reorder(&self, bytes: &mut [u8]) {
        if self.big_endian {
            bytes.reverse();
        }
    }
}

fn pack(lua: &Lua, mut format: Format<'_>, mut values: MultiValue) -> mlua::Result<Vec<u8>> {
    let mut output = Vec::new();
    while let Some(Field { kind, offset, size }) = format.next_field(output.len())? {
        format.context.reserve(&output, 2 * MAX_INTEGER_BYTES)?;
        output.resize(offset, 0);
        match kind {
            Kind::Padding => output.push(0),
            Kind::Bytes | Kind::Terminated => {
                let Some(string) = lua.coerce_string(values.pop_front().unwrap_or_default())? else {
                    return fail("bad argument to 'pack' (string expected)");
                };
                let string = string.as_bytes();
                let Some(bytes) = string.get(..if size == 0 { string.len() } else { size }) else {
                    return fail("bad argument to 'pack' (string too short)");
                };
                format.context.reserve(&output, bytes.len())?;
                output.extend_from_slice(bytes);
                output.extend((kind == Kind::Terminated).then_some(0));
            }
            Kind::Signed | Kind::Unsigned | Kind::Float => {
                let Some(number) = lua.coerce_number(values.pop_front().unwrap_or_default())? else {
                    return fail("bad argument to 'pack' (number expected)");
                };
                let bits = match (kind, size) {
                    (Kind::Float, 4) => (number as f32).to_bits().into(),
                    (Kind::Float, _) => number.to_bits(),
                    _ => {
                        if number < 0.0 {
                            number as i64 as u64
                        } else {
                            number as u64
                        }
                    }
                };
                output.extend(bits.to_le_bytes());
                output.resize(offset + size, 0);
                format.reorder(&mut output[offset..]);
            }
        }
    }
    Ok(output)
}

/// Returns the values, followed by the position of the first unread byte.
fn unpack(lua: &Lua, mut format: Format<'_>, data: &[u8], mut end: usize) -> mlua::Result<MultiValue> {
    const TOO_SHORT: &str = "bad argument #2 to 'unpack' (data string too short)";
    let mut values = MultiValue::new();
    loop {
        if end > data.len() {
            return fail(TOO_SHORT);
        }
        let Some(Field { kind, offset, mut size }) = format.next_field(end)? else { break };
        if values.len() >= MAX_RESULTS {
            return fail("too many results to unpack");
        }
        let rest = data.get(offset..).unwrap_or_default();
        if kind == Kind::Terminated {
            let Some(length) = memchr::memchr(0, rest) else { return fail("unfinished string in data") };
            size = length;
        } else if kind == Kind::Bytes && size == 0 {
            let Some(length) = values.pop_back().as_ref().and_then(number) else {
                return fail("format 'c0' needs a previous size");
            };
            size = length as usize;
        }
        let Some(bytes) = rest.get(..size) else { return fail(TOO_SHORT) };
        end = offset + size + usize::from(kind == Kind::Terminated);
        match kind {
            Kind::Padding => {}
            Kind::Bytes | Kind::Terminated => values.push_back(Value::String(lua.create_string(bytes)?)),
            Kind::Signed | Kind::Unsigned | Kind::Float => {
                let mut bytes = bytes.to_vec();
                format.reorder(&mut bytes);
                let bits = bytes.iter().rev().fold(0_u64, |bits, byte| bits << 8 | u64::from(*byte));
                let unused = 64 - 8 * size.min(8);
                values.push_back(Value::Number(match (kind, size) {
                    (Kind::Float, 4) => f32::from_bits(bits as u32).into(),
                    (Kind::Float, _) => f64::from_bits(bits),
                    (Kind::Signed, _) => ((bits << unused) as i64 >> unused) as f64,
                    _ => bits as f64,
                }));
            }
        }
    }
    values.push_back(Value::Number((end + 1) as f64));
    Ok(values)
}
