//! The `cjson` library. Unlike a strict JSON implementation, it passes through strings that are not valid UTF-8.

use super::{Context, MAX_DEPTH, Module, fail, input_argument};
use crate::kv::script::scalars::format_number;
use crate::kv::script::stack::{Item, Stack, Table};
use mlua::Value;

/// The options that a script can change. They are reset before the next script runs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Settings {
    encode_depth: usize,
    decode_depth: usize,
    precision: usize,
    invalid_numbers: InvalidNumbers,
    decodes_invalid_numbers: bool,
    /// Whether an excessively sparse array is encoded as an object instead of causing an error.
    converts_sparse_arrays: bool,
    /// An array is that sparse if its length exceeds both this many times its elements, and `sparse_safe`. A ratio of
    /// 0 allows any array.
    sparse_ratio: usize,
    sparse_safe: usize,
}

/// How NaN and the infinities are encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InvalidNumbers {
    Error,
    Text,
    Null,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            encode_depth: MAX_DEPTH,
            decode_depth: MAX_DEPTH,
            precision: 14,
            invalid_numbers: InvalidNumbers::Error,
            decodes_invalid_numbers: true,
            converts_sparse_arrays: false,
            sparse_ratio: 2,
            sparse_safe: 10,
        }
    }
}

pub(super) fn define(cjson: &Module<'_>) -> mlua::Result<()> {
    cjson.table.raw_set("null", Value::NULL)?;
    cjson.define_native("encode", |stack, context| {
        let mut encoder = Encoder { context, settings: context.json.get(), output: Vec::new() };
        encoder.value(stack.argument(1), 0)?;
        stack.push_string(&encoder.output);
        Ok(())
    })?;
    cjson.define_native("decode", |stack, context| {
        let mut decoder = Decoder { context, input: input_argument(stack)?, position: 0 };
        decoder.value(stack, 0)?;
        if decoder.peek().is_some() { decoder.expected("the end") } else { Ok(()) }
    })?;

    let limit = |name, max: usize, field: fn(&mut Settings) -> &mut usize| {
        cjson.define(name, move |_, context, value: Option<usize>| {
            let mut settings = context.json.get();
            *field(&mut settings) = value.map_or(*field(&mut settings), |value| value.clamp(1, max));
            context.json.set(settings);
            Ok(*field(&mut settings))
        })
    };
    limit("encode_max_depth", MAX_DEPTH, |settings| &mut settings.encode_depth)?;
    limit("decode_max_depth", MAX_DEPTH, |settings| &mut settings.decode_depth)?;
    limit("encode_number_precision", 14, |settings| &mut settings.precision)?;

    cjson.define("encode_invalid_numbers", |lua, context, value: Value| {
        let mut settings = context.json.get();
        settings.invalid_numbers = match switch(&value) {
            _ if value.as_string().is_some_and(|word| *word == "null") => InvalidNumbers::Null,
            Some(true) => InvalidNumbers::Text,
            Some(false) => InvalidNumbers::Error,
            None => settings.invalid_numbers,
        };
        context.json.set(settings);
        match settings.invalid_numbers {
            InvalidNumbers::Null => lua.create_string("null").map(Value::String),
            other => Ok(Value::Boolean(other == InvalidNumbers::Text)),
        }
    })?;
    cjson.define("decode_invalid_numbers", |_, context, value: Value| {
        let mut settings = context.json.get();
        settings.decodes_invalid_numbers = switch(&value).unwrap_or(settings.decodes_invalid_numbers);
        context.json.set(settings);
        Ok(settings.decodes_invalid_numbers)
    })?;
    cjson.define(
        "encode_sparse_array",
        |_, context, (value, ratio, safe): (Value, Option<usize>, Option<usize>)| {
            let mut settings = context.json.get();
            settings.converts_sparse_arrays = switch(&value).unwrap_or(settings.converts_sparse_arrays);
            settings.sparse_ratio = ratio.unwrap_or(settings.sparse_ratio);
            settings.sparse_safe = safe.unwrap_or(settings.sparse_safe);
            context.json.set(settings);
            Ok((settings.converts_sparse_arrays, settings.sparse_ratio, settings.sparse_safe))
        },
    )?;
    cjson.define("encode_keep_buffer", |_, _, value: Value| Ok(switch(&value).unwrap_or(true)))
}

/// Returns the new state of an option, or `None` if the script only asks for it.
fn switch(value: &Value) -> Option<bool> {
    match value {
        Value::Boolean(enabled) => Some(*enabled),
        Value::String(word) => Some(*word != "off"),
        _ => None,
    }
}

struct Encoder<'a> {
    context: &'a Context,
    settings: Settings,
    output: Vec<u8>,
}

impl Encoder<'_> {
    fn write(&mut self, bytes: &[u8]) -> mlua::Result<()> {
        self.context.reserve(&self.output, bytes.len())?;
        self.output.extend_from_slice(bytes);
        Ok(())
    }

    fn value(&mut self, value: Item<'_>, depth: usize) -> mlua::Result<()> {
        self.context.meter.check()?;
        match value {
            Item::Boolean(true) => self.write(b"true"),
            Item::Boolean(false) => self.write(b"false"),
            Item::Number(number) => self.number(number),
            Item::String(string) => self.string(string),
            Item::Table(table) => self.table(table, depth + 1),
            Item::Nil | Item::Null => self.write(b"null"),
            Item::Function => fail("Cannot serialise function: type not supported"),
        }
    }

    fn number(&mut self, number: f64) -> mlua::Result<()> {
        self.write(self.number_text(number)?.as_bytes())
    }

    fn number_text(&self, number: f64) -> mlua::Result<String> {
        match self.settings.invalid_numbers {
            InvalidNumbers::Error if !number.is_finite() => {
                fail("Cannot serialise number: must not be NaN or Inf")
            }
            InvalidNumbers::Null if !number.is_finite() => Ok("null".into()),
            _ => Ok(format_number(number, self.settings.precision)),
        }
    }

    fn string(&mut self, mut rest: &[u8]) -> mlua::Result<()> {
        self.write(b"\"")?;
        while let Some(at) = rest.iter().position(|byte| matches!(byte, ..0x20 | b'"' | b'\\' | b'/' | 0x7f))
        {
            self.context.meter.check()?;
            self.write(&rest[..at])?;
            match ESCAPES.iter().find(|(_, byte)| *byte == rest[at]) {
                Some((letter, _)) => self.write(&[b'\\', *letter])?,
                None => self.write(format!("\\u{:04x}", rest[at]).as_bytes())?,
            }
            rest = &rest[at + 1..];
        }
        self.write(rest)?;
        self.write(b"\"")
    }

    fn table(&mut self, table: Table<'_>, depth: usize) -> mlua::Result<()> {
        self.context.check_depth(depth)?;
        if depth > self.settings.encode_depth {
            return fail(format_args!("Cannot serialise, excessive nesting ({depth})"));
        }
        if let Some(length) = self.array_length(table)? {
            for index in 1..=length {
                self.write(if index == 1 { b"[" } else { b"," })?;
                table.element(index, |element| self.value(element, depth))?;
            }
            return self.write(b"]");
        }
        self.write(b"{")?;
        let mut separator = &b""[..];
        table.for_each(|key, value| {
            self.write(std::mem::replace(&mut separator, b","))?;
            match key {
                Item::String(name) => self.string(name)?,
                Item::Number(number) => self.string(self.number_text(number)?.as_bytes())?,
                _ => {
                    let kind = key.type_name();
                    return fail(format_args!(
                        "Cannot serialise {kind}: table key must be a number or string"
                    ));
                }
            }
            self.write(b":")?;
            self.value(value, depth)
        })?;
        self.write(b"}")
    }

    /// Returns the length of `table` if it is encoded as an array. An empty table is encoded as an object.
    fn array_length(&self, table: Table<'_>) -> mlua::Result<Option<usize>> {
        let Settings { sparse_ratio, sparse_safe, .. } = self.settings;
        match super::array_shape(table, self.context)? {
            (count, Some(length))
                if sparse_ratio > 0 && length > sparse_safe.max(count.saturating_mul(sparse_ratio)) =>
            {
                if self.settings.converts_sparse_arrays {
                    return Ok(None);
                }
                fail("Cannot serialise table: excessively sparse array")
            }
            (_, length) => Ok(length.filter(|length| *length > 0)),
        }
    }
}

/// The letters that may follow a backslash, and the bytes that they stand for.
const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (b'b', 8),
    (b'f', 12),
    (b'n', b'\n'),
    (b'r', b'\r'),
    (b't', b'\t'),
];

/// Pushes the values that it decodes.
struct Decoder<'a> {
    context: &'a Context,
    input: &'a [u8],
    position: usize,
}

impl<'a> Decoder<'a> {
    fn rest(&self) -> &'a [u8] {
        self.input.get(self.position..).unwrap_or_default()
    }

    /// Skips whitespace, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        self.position = self.input.len() - self.rest().trim_ascii_start().len();
        self.rest().first().copied()
    }

    /// Consumes the next token if it is `token`.
    fn accept(&mut self, token: u8) -> bool {
        let is_next = self.peek() == Some(token);
        self.position += usize::from(is_next);
        is_next
    }

    fn expected<T>(&self, what: &str) -> mlua::Result<T> {
        let found = if self.rest().is_empty() { "T_END" } else { "invalid token" };
        fail(format_args!("Expected {what} but found {found} at character {}", self.position + 1))
    }

    fn value(&mut self, stack: &mut Stack<'_>, depth: usize) -> mlua::Result<()> {
        self.context.meter.check()?;
        if self.accept(b'"') {
            self.string(stack)
        } else if self.accept(b'[') {
            self.table(stack, b']', depth + 1)
        } else if self.accept(b'{') {
            self.table(stack, b'}', depth + 1)
        } else {
            self.literal(stack)
        }
    }

    fn literal(&mut self, stack: &mut Stack<'_>) -> mlua::Result<()> {
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
        let word = &self.rest()[..self.rest().iter().take_while(is_part).count()];
        match word {
            b"true" => stack.push_boolean(true),
            b"false" => stack.push_boolean(false),
            b"null" => stack.push_null(),
            _ if is_invalid_number(word) && !self.context.json.get().decodes_invalid_numbers => {
                return self.expected("value");
            }
            _ => match str::from_utf8(word).ok().and_then(|word| word.parse().ok()) {
                Some(number) => stack.push_number(number),
                None => return self.expected("value"),
            },
        }
        self.position += word.len();
        Ok(())
    }

    /// Decodes the rest of an array or an object, which ends with `close`.
    fn table(&mut self, stack: &mut Stack<'_>, close: u8, depth: usize) -> mlua::Result<()> {
        self.context.check_depth(depth)?;
        if depth > self.context.json.get().decode_depth {
            let at = self.position;
            return fail(format_args!("Found too many nested data structures ({depth}) at character {at}"));
        }
        stack.push_table(0);
        let mut length = 0;
        while !self.accept(close) {
            if length > 0 && !self.accept(b',') {
                return self.expected(if close == b']' {
                    "comma or array end"
                } else {
                    "comma or object end"
                });
            }
            length += 1;
            if close == b']' {
                stack.push_number(f64::from(length));
            } else {
                self.key(stack)?;
            }
            self.value(stack, depth)?;
            stack.set_entry();
        }
        Ok(())
    }

    fn key(&mut self, stack: &mut Stack<'_>) -> mlua::Result<()> {
        if !self.accept(b'"') {
            return self.expected("object key string");
        }
        self.string(stack)?;
        if self.accept(b':') { Ok(()) } else { self.expected("colon") }
    }

    /// Decodes the rest of a string.
    fn string(&mut self, stack: &mut Stack<'_>) -> mlua::Result<()> {
        let mut bytes = Vec::new();
        while let Some(at) = memchr::memchr2(b'"', b'\\', self.rest()) {
            let rest = self.rest();
            bytes.extend_from_slice(&rest[..at]);
            self.position += at + 1;
            if rest[at] == b'"' {
                stack.push_string(&bytes);
                return Ok(());
            }
            self.context.meter.check()?;
            let Some((character, length)) = unescape(&rest[at..]) else { break };
            bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            self.position += length - 1;
        }
        self.expected("value")
    }
}

/// Decodes the escape sequence at the start of `text`. Returns the character and the length of the sequence.
fn unescape(text: &[u8]) -> Option<(char, usize)> {
    if let Some((_, byte)) = ESCAPES.iter().find(|(letter, _)| text.get(1) == Some(letter)) {
        return Some((char::from(*byte), 2));
    }
    let unit_at = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        digits.iter().try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
    };
    let character = char::decode_utf16([0, 6].into_iter().map_while(unit_at)).next()?.ok()?;
    Some((character, 6 * character.len_utf16()))
}

/// Returns whether `word` begins like a number that JSON forbids, such as `+1`, `01` or `nan`.
fn is_invalid_number(word: &[u8]) -> bool {
    match word.strip_prefix(b"-").unwrap_or(word) {
        [b'0', next, ..] => next.is_ascii_digit(),
        [first, ..] => *first == b'+' || first.is_ascii_alphabetic(),
        [] => false,
    }
}
