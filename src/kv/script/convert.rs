//! Conversions between replies and Lua values, following the same rules as Redis.
//!
//! Tables are accessed without their metamethods, so no Lua code runs during a conversion.

use super::library::Context;
use super::scalars::text;
use super::stack::{Item, Stack, Table};
use crate::encoding::codec::Blob;
use crate::kv::model::number::format_double;
use crate::kv::model::{CommandError, Reply, ValueData};
use std::ffi::CStr;

/// Maximum nesting of a script's reply. Encoding, decoding and dropping a reply are recursive.
const MAX_REPLY_DEPTH: usize = 32;
/// Longer status and error replies are truncated.
const MAX_LINE_BYTES: usize = 64 << 10;

/// A field that makes a table something other than an array.
#[derive(Clone, Copy)]
enum Tag {
    Error,
    Status,
    Double,
    BigNumber,
    Verbatim,
    Map,
    Set,
}

/// The names of the tags, in order of precedence.
const TAGS: [(&CStr, Tag); 7] = [
    (c"err", Tag::Error),
    (c"ok", Tag::Status),
    (c"double", Tag::Double),
    (c"big_number", Tag::BigNumber),
    (c"verbatim_string", Tag::Verbatim),
    (c"map", Tag::Map),
    (c"set", Tag::Set),
];

/// Pushes an array of `strings`.
pub(super) fn push_strings(stack: &mut Stack<'_>, strings: &[Blob], context: &Context) -> mlua::Result<()> {
    push_array(stack, strings.len(), context, |stack, index| {
        stack.push_string(&strings[index]);
        Ok(())
    })
}

/// Pushes a command's reply, using the protocol version that the script has selected.
pub(super) fn push_reply(stack: &mut Stack<'_>, reply: &Reply, context: &Context) -> mlua::Result<()> {
    let resp3 = context.resp3.get();
    match reply {
        Reply::Ok | Reply::Stored { .. } => push_line(stack, c"ok", "OK"),
        Reply::Status(text) => push_line(stack, c"ok", text),
        Reply::Error(error) => push_line(stack, c"err", &error.text()),
        Reply::Nil | Reply::NilArray | Reply::ConditionFailed { .. } if resp3 => stack.push_nil(),
        Reply::Nil | Reply::NilArray | Reply::ConditionFailed { .. } => stack.push_boolean(false),
        Reply::Integer(integer) => stack.push_number(*integer as f64),
        Reply::Double(double) if resp3 => {
            stack.push_number(*double);
            stack.wrap(c"double");
        }
        Reply::Double(double) => stack.push_string(format_double(*double).as_bytes()),
        Reply::Bytes(bytes) => stack.push_string(bytes),
        Reply::Value(value) => match &value.data {
            ValueData::Inline(bytes) => stack.push_string(bytes),
            ValueData::Chunked(_) | ValueData::Streamed(_) | ValueData::Omitted => {
                return Err(no_representation());
            }
        },
        Reply::Set(members) if resp3 => {
            stack.push_table(0);
            for member in members {
                context.meter.check()?;
                push_reply(stack, member, context)?;
                stack.push_boolean(true);
                stack.set_entry();
            }
            stack.wrap(c"set");
        }
        Reply::Map(pairs) | Reply::PairMap(pairs) if resp3 => {
            stack.push_table(0);
            for (key, value) in pairs {
                context.meter.check()?;
                push_reply(stack, key, context)?;
                push_reply(stack, value, context)?;
                stack.set_entry();
            }
            stack.wrap(c"map");
        }
        Reply::Pairs(pairs) if resp3 => push_nested(stack, pairs, context)?,
        Reply::PairMap(pairs) => push_nested(stack, pairs, context)?,
        Reply::Map(pairs) | Reply::Pairs(pairs) => push_flat(stack, pairs, context)?,
        Reply::Array(elements) | Reply::Set(elements) => {
            push_array(stack, elements.len(), context, |stack, index| {
                push_reply(stack, &elements[index], context)
            })?;
        }
        _ => return Err(no_representation()),
    }
    Ok(())
}

fn no_representation() -> mlua::Error {
    mlua::Error::runtime("the reply has no representation in Lua")
}

/// Pushes the table `{[tag] = line}`.
fn push_line(stack: &mut Stack<'_>, tag: &CStr, line: &str) {
    stack.push_string(line.as_bytes());
    stack.wrap(tag);
}

/// Pushes an array that has an array of two elements for each pair.
fn push_nested(stack: &mut Stack<'_>, pairs: &[(Reply, Reply)], context: &Context) -> mlua::Result<()> {
    push_array(stack, pairs.len(), context, |stack, index| push_flat(stack, &pairs[index..=index], context))
}

/// Pushes an array that has two elements for each pair.
fn push_flat(stack: &mut Stack<'_>, pairs: &[(Reply, Reply)], context: &Context) -> mlua::Result<()> {
    push_array(stack, 2 * pairs.len(), context, |stack, index| {
        let (first, second) = &pairs[index / 2];
        push_reply(stack, if index.is_multiple_of(2) { first } else { second }, context)
    })
}

/// Pushes an array of the values that `push_element` pushes for `0..length`.
fn push_array(
    stack: &mut Stack<'_>,
    length: usize,
    context: &Context,
    push_element: impl Fn(&mut Stack<'_>, usize) -> mlua::Result<()>,
) -> mlua::Result<()> {
    stack.push_table(length);
    for index in 0..length {
        context.meter.check()?;
        push_element(stack, index)?;
        stack.set_element(index + 1);
    }
    Ok(())
}

/// A callback that charges for a reply's memory before it is allocated. A small table can expand into a huge reply
/// by referring to the same value many times.
type Charge<'a> = dyn FnMut(usize) -> mlua::Result<()> + 'a;

/// Converts the result of a script into a reply.
pub(super) fn to_reply(value: Item<'_>, context: &Context, charge: &mut Charge<'_>) -> mlua::Result<Reply> {
    ReplyBuilder { context, charge }.value(value, 0)
}

struct ReplyBuilder<'a, 'c> {
    context: &'a Context,
    charge: &'a mut Charge<'c>,
}

impl ReplyBuilder<'_, '_> {
    fn value(&mut self, value: Item<'_>, depth: usize) -> mlua::Result<Reply> {
        self.context.meter.check()?;
        (self.charge)(size_of::<Reply>())?;
        Ok(match value {
            Item::String(bytes) => {
                (self.charge)(bytes.len())?;
                Reply::Bytes(bytes.to_vec().into())
            }
            Item::Boolean(boolean) if self.context.resp3.get() => Reply::Boolean(boolean),
            Item::Boolean(true) => Reply::Integer(1),
            Item::Table(_) if depth >= MAX_REPLY_DEPTH => {
                Reply::Error(CommandError::new("ERR reached lua stack limit"))
            }
            Item::Table(table) => self.table(table, depth + 1)?,
            // Redis leaves a number that is out of range to the processor.
            Item::Number(number)
                if cfg!(target_arch = "x86_64") && (number.is_nan() || number >= i64::MAX as f64) =>
            {
                Reply::Integer(i64::MIN)
            }
            Item::Number(number) => Reply::Integer(number as i64),
            Item::Boolean(false) | Item::Nil | Item::Null | Item::Function => Reply::Nil,
        })
    }

    fn table(&mut self, table: Table<'_>, depth: usize) -> mlua::Result<Reply> {
        for (name, tag) in TAGS {
            if let Some(reply) = table.field(name, |value| self.tagged(tag, value, depth))? {
                return Ok(reply);
            }
        }
        let mut elements = Vec::new();
        loop {
            let element = table.element(elements.len() + 1, |element| match element {
                Item::Nil => None,
                element => Some(self.value(element, depth)),
            });
            let Some(element) = element else { return Ok(Reply::Array(elements)) };
            elements.push(element?);
        }
    }

    /// Converts the field `tag` of a table. Returns `None` if its `value` is missing or has the wrong type.
    fn tagged(&mut self, tag: Tag, value: Item<'_>, depth: usize) -> mlua::Result<Option<Reply>> {
        let reply = match (tag, value) {
            (Tag::Error, Item::String(error)) => Reply::Error(self.line(error)?.into()),
            (Tag::Status, Item::String(status)) => Reply::Status(self.line(status)?.into()),
            (Tag::Double, Item::Number(double)) => Reply::Double(double),
            (Tag::BigNumber, Item::String(digits)) => {
                Reply::BigNumber(self.line(digits)?.replace(['\r', '\n'], " "))
            }
            (Tag::Verbatim, Item::Table(verbatim)) => {
                return verbatim.field(c"string", |string| match string {
                    Item::String(_) => self.value(string, depth).map(Some),
                    _ => Ok(None),
                });
            }
            (Tag::Map, Item::Table(map)) => {
                let mut pairs = Vec::new();
                map.for_each(|key, value| {
                    pairs.push((self.value(key, depth)?, self.value(value, depth)?));
                    Ok(())
                })?;
                Reply::Map(pairs)
            }
            (Tag::Set, Item::Table(set)) => {
                let mut members = Vec::new();
                set.for_each(|member, _| {
                    members.push(self.value(member, depth)?);
                    Ok(())
                })?;
                Reply::Set(members)
            }
            _ => return Ok(None),
        };
        Ok(Some(reply))
    }

    fn line(&mut self, bytes: &[u8]) -> mlua::Result<String> {
        let line = text(bytes, MAX_LINE_BYTES);
        (self.charge)(line.len())?;
        Ok(line)
    }
}
