//! The `cmsgpack` library: MessagePack without the binary and extension types.

use super::{Context, MAX_RESULTS, Module, array_shape, fail, input_argument, integer_argument};
use crate::kv::script::stack::{Item, Stack, Table};

/// Tables at this depth are encoded as nil, which also breaks cycles.
const MAX_ENCODED_DEPTH: usize = 16;

pub(super) fn define(cmsgpack: &Module<'_>) -> mlua::Result<()> {
    cmsgpack.define_native("pack", |stack, context| {
        if stack.arguments().next().is_none() {
            return fail("MessagePack pack needs input.");
        }
        let mut encoder = Encoder { context, output: Vec::new() };
        stack.arguments().try_for_each(|value| encoder.value(value, 0))?;
        stack.push_string(&encoder.output);
        Ok(())
    })?;
    cmsgpack.define_native("unpack", |stack, context| {
        let input = input_argument(stack)?;
        Decoder { context, input }.values(stack, usize::MAX)
    })?;
    cmsgpack.define_native("unpack_one", |stack, context| {
        let input = input_argument(stack)?;
        let offset = offset_argument(stack, 2)?;
        unpack_from(stack, context, input, 1, offset)
    })?;
    cmsgpack.define_native("unpack_limit", |stack, context| {
        let input = input_argument(stack)?;
        let limit = integer_argument(stack, 2)?;
        let offset = offset_argument(stack, 3)?;
        unpack_from(stack, context, input, limit, offset)
    })
}

fn offset_argument(stack: &Stack<'_>, position: i32) -> mlua::Result<i64> {
    if let Item::Nil = stack.argument(position) { Ok(0) } else { integer_argument(stack, position) }
}

/// Pushes the offset of the next value, or -1 at the end, followed by up to `limit` values.
fn unpack_from(
    stack: &mut Stack<'_>,
    context: &Context,
    input: &[u8],
    limit: i64,
    offset: i64,
) -> mlua::Result<()> {
    let (Ok(limit), Ok(start)) = (usize::try_from(limit), usize::try_from(offset)) else {
        return fail(format_args!("Invalid request to unpack with offset of {offset} and limit of {limit}."));
    };
    let Some(rest) = input.get(start..) else {
        return fail(format_args!("Start offset {offset} greater than input length {}.", input.len()));
    };
    let mut decoder = Decoder { context, input: rest };
    // Redis takes this for `unpack`.
    if limit == 0 && start == 0 {
        return decoder.values(stack, usize::MAX);
    }
    decoder.values(stack, limit)?;
    let next = if decoder.input.is_empty() { -1.0 } else { (input.len() - decoder.input.len()) as f64 };
    stack.push_number(next);
    stack.move_to_front();
    Ok(())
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

    fn value(&mut self, value: Item<'_>, depth: usize) -> mlua::Result<()> {
        self.context.meter.check()?;
        match value {
            Item::Boolean(boolean) => self.write(&[0xc2 + u8::from(boolean)]),
            Item::String(bytes) => {
                match bytes.len() as u64 {
                    length @ ..32 => self.write(&[0xa0 | length as u8])?,
                    length @ 32..0x100 => self.tagged(0xd9, length, 1)?,
                    length @ 0x100..0x1_0000 => self.tagged(0xda, length, 2)?,
                    length => self.tagged(0xdb, length, 4)?,
                }
                self.write(bytes)
            }
            Item::Table(table) if depth < MAX_ENCODED_DEPTH => self.table(table, depth + 1),
            Item::Number(number) => self.number(number),
            Item::Table(_) | Item::Nil | Item::Null | Item::Function => self.write(&[0xc0]),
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

    fn table(&mut self, table: Table<'_>, depth: usize) -> mlua::Result<()> {
        let (count, largest) = array_shape(table, self.context)?;
        let is_array = largest == Some(count);
        let (short, long) = if is_array { (0x90, 0xdc) } else { (0x80, 0xde) };
        match count as u64 {
            count @ ..16 => self.write(&[short | count as u8])?,
            count @ 16..0x1_0000 => self.tagged(long, count, 2)?,
            count => self.tagged(long + 1, count, 4)?,
        }
        if is_array {
            (1..=count).try_for_each(|index| table.element(index, |element| self.value(element, depth)))
        } else {
            table.for_each(|key, value| self.value(key, depth).and_then(|()| self.value(value, depth)))
        }
    }
}

/// Pushes the values that it decodes.
struct Decoder<'a> {
    context: &'a Context,
    input: &'a [u8],
}

impl<'a> Decoder<'a> {
    fn values(&mut self, stack: &mut Stack<'_>, limit: usize) -> mlua::Result<()> {
        let mut count = 0;
        while !self.input.is_empty() && count < limit {
            if count >= MAX_RESULTS {
                return fail("too many return values at once; use unpack_one or unpack_limit instead.");
            }
            self.value(stack, 0)?;
            count += 1;
        }
        Ok(())
    }

    fn take(&mut self, length: usize) -> mlua::Result<&'a [u8]> {
        self.input.split_off(..length).map_or_else(|| fail("Missing bytes in input."), Ok)
    }

    fn unsigned(&mut self, width: usize) -> mlua::Result<u64> {
        Ok(self.take(width)?.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte)))
    }

    fn value(&mut self, stack: &mut Stack<'_>, depth: usize) -> mlua::Result<()> {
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
        match tag {
            ..=0x7f | 0xe0.. => stack.push_number((tag as i8).into()),
            0xc0 => stack.push_nil(),
            0xc2 | 0xc3 => stack.push_boolean(tag == 0xc3),
            0xca => stack.push_number(f32::from_bits(self.unsigned(4)? as u32).into()),
            0xcb => stack.push_number(f64::from_bits(self.unsigned(8)?)),
            0xcc..=0xcf => stack.push_number(self.unsigned(1 << (tag - 0xcc))? as f64),
            0xd0..=0xd3 => {
                let width = 1 << (tag - 0xd0);
                let unused = 64 - 8 * width;
                stack.push_number(((self.unsigned(width)? << unused) as i64 >> unused) as f64)
            }
            0xa0..=0xbf | 0xd9..=0xdb => stack.push_string(self.take(length)?),
            0x90..=0x9f | 0xdc | 0xdd => self.table(stack, length, false, depth + 1)?,
            0x80..=0x8f | 0xde | 0xdf => self.table(stack, length, true, depth + 1)?,
            _ => return fail("Bad data format in input."),
        }
        Ok(())
    }

    /// Decodes the entries of an array or a map. `length` is untrusted, so it is not used to preallocate the table.
    fn table(
        &mut self,
        stack: &mut Stack<'_>,
        length: usize,
        is_map: bool,
        depth: usize,
    ) -> mlua::Result<()> {
        self.context.check_depth(depth)?;
        stack.push_table(0);
        for index in 1..=length {
            if is_map {
                self.value(stack, depth)?;
            } else {
                stack.push_number(index as f64);
            }
            self.value(stack, depth)?;
            stack.set_entry();
        }
        Ok(())
    }
}
