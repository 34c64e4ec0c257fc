//! Listpacks, and the ziplists that preceded them. Both are strings that hold a sequence of integers and strings.

use super::primitives::{Input, Text};
use super::{DecodeError, ensure};

const END: u8 = 0xff;

/// An element of a listpack or a ziplist.
#[derive(Debug)]
pub enum Value {
    Integer(i64),
    /// `None` if it was too long.
    String(Option<Vec<u8>>),
}

impl Value {
    pub fn into_string(self) -> Option<Vec<u8>> {
        match self {
            Value::Integer(integer) => Some(integer.to_string().into()),
            Value::String(string) => string,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    Listpack,
    Ziplist,
}

/// Reads the elements of a listpack or a ziplist.
pub struct Values<'a> {
    text: Text<'a>,
    layout: Layout,
    /// A longer string is skipped.
    pub max_bytes: usize,
}

impl<'a> Values<'a> {
    pub fn open(mut text: Text<'a>, layout: Layout, max_bytes: usize) -> Result<Values<'a>, DecodeError> {
        ensure(text.len == u64::from(u32::from_le_bytes(text.array()?)), "a list has the wrong size")?;
        // The number of elements and the offset of the last one are only hints.
        text.skip(if layout == Layout::Listpack { 2 } else { 6 })?;
        Ok(Values { text, layout, max_bytes })
    }

    pub fn next(&mut self) -> Result<Option<Value>, DecodeError> {
        match (self.text.byte()?, self.layout) {
            (END, _) => ensure(self.text.len == 0, "a list has bytes after its end").map(|()| None),
            (first, Layout::Listpack) => self.listpack_value(first).map(Some),
            (first, Layout::Ziplist) => self.ziplist_value(first).map(Some),
        }
    }

    /// Reads an element that must be there.
    pub fn expect(&mut self) -> Result<Value, DecodeError> {
        self.next()?.ok_or(DecodeError::Malformed("a list lacks an element"))
    }

    pub fn integer(&mut self) -> Result<i64, DecodeError> {
        let value = self.expect()?;
        if let Value::Integer(integer) = value { Ok(integer) } else { Err(NOT_AN_INTEGER) }
    }

    pub fn skip_rest(mut self) -> Result<(), DecodeError> {
        Ok(self.text.skip(self.text.len)?)
    }

    fn listpack_value(&mut self, first: u8) -> Result<Value, DecodeError> {
        let before = self.text.len + 1;
        let text = &mut self.text;
        let value = match first {
            0x00..0x80 => Value::Integer(first.into()),
            0xc0..0xe0 => Value::Integer((i16::from_be_bytes([first, text.byte()?]) << 3 >> 3).into()),
            0xf1..=0xf4 => Value::Integer(text.signed([2, 3, 4, 8][usize::from(first - 0xf1)])?),
            0x80..0xc0 | 0xe0..=0xf0 => {
                let len = match first {
                    0x80..0xc0 => (first & 0x3f).into(),
                    0xe0..0xf0 => u16::from_be_bytes([first & 0x0f, text.byte()?]).into(),
                    _ => u32::from_le_bytes(text.array()?).into(),
                };
                Value::String(text.bounded(len, self.max_bytes)?)
            }
            0xf5.. => return Err(UNKNOWN_ENCODING),
        };
        let digits = trailer_len(before - text.len, Trailers::Current);
        // Only the older form begins with a zero, and then it has one digit more.
        let is_older = text.byte()? == 0;
        text.skip((digits - u32::from(!is_older)).into())?;
        Ok(value)
    }

    fn ziplist_value(&mut self, previous_len: u8) -> Result<Value, DecodeError> {
        let text = &mut self.text;
        text.skip(if previous_len == 0xfe { 4 } else { 0 })?;
        let width = match text.byte()? {
            first @ 0x00..=0x80 => {
                let len = text.length_after(first)?;
                return Ok(Value::String(text.bounded(len, self.max_bytes)?));
            }
            first @ 0xf1..=0xfd => return Ok(Value::Integer((first - 0xf1).into())),
            0xfe => 1,
            0xc0 => 2,
            0xf0 => 3,
            0xd0 => 4,
            0xe0 => 8,
            _ => return Err(UNKNOWN_ENCODING),
        };
        Ok(Value::Integer(text.signed(width)?))
    }
}

const UNKNOWN_ENCODING: DecodeError = DecodeError::Malformed("an element has an unknown encoding");
const NOT_AN_INTEGER: DecodeError = DecodeError::Malformed("an element is not an integer");

/// How many digits repeat the length of an element, if that is one of [`TRAILER_BOUNDS`]. A server misreads
/// the other form.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Trailers {
    /// As in Redis 8.8 and Valkey 9.1.
    #[default]
    Current,
    /// One more, as in earlier versions.
    Older,
}

/// The greatest lengths that 2, 3 and 4 digits can express.
const TRAILER_BOUNDS: [u64; 3] = [16_383, 2_097_151, 268_435_455];

/// Returns the length of the trailer that repeats the length of an element.
fn trailer_len(len: u64, form: Trailers) -> u32 {
    let is_longer = form == Trailers::Older && TRAILER_BOUNDS.contains(&len);
    len.ilog2() / 7 + 1 + u32::from(is_longer)
}

/// Returns whether the [`Trailers`] differ for this string. At that length, its header has 5 bytes.
pub fn has_two_forms(string: &[u8]) -> bool {
    TRAILER_BOUNDS.contains(&(string.len() as u64 + 5))
}

/// Builds a listpack.
#[derive(Debug, Default)]
pub struct Listpack {
    pub elements: Vec<u8>,
    count: usize,
    trailers: Trailers,
}

impl Listpack {
    pub fn new(trailers: Trailers) -> Listpack {
        Listpack { trailers, ..Listpack::default() }
    }

    pub fn push_integer(&mut self, integer: i64) {
        match integer {
            0..0x80 => self.push(&[integer as u8], &[]),
            -0x8000..0x8000 => self.push(&[0xf1], &integer.to_le_bytes()[..2]),
            _ => self.push(&[0xf4], &integer.to_le_bytes()),
        }
    }

    pub fn push_string(&mut self, bytes: &[u8]) {
        match bytes.len() {
            len @ 0..0x40 => self.push(&[0x80 | len as u8], bytes),
            len @ 0x40..0x1000 => self.push(&(0xe000 | len as u16).to_be_bytes(), bytes),
            len => self.push(&((len as u64) << 8 | 0xf0).to_le_bytes()[..5], bytes),
        }
    }

    fn push(&mut self, header: &[u8], contents: &[u8]) {
        let len = (header.len() + contents.len()) as u64;
        self.elements.extend_from_slice(header);
        self.elements.extend_from_slice(contents);
        let digits = trailer_len(len, self.trailers);
        let digit =
            |number: u32| (len >> (7 * (digits - 1 - number))) as u8 & 0x7f | u8::from(number > 0) << 7;
        self.elements.extend((0..digits).map(digit));
        self.count += 1;
    }

    /// Returns the listpack that has these elements followed by those of `rest`.
    pub fn finish(&self, rest: &Listpack) -> Vec<u8> {
        let size = (7 + self.elements.len() + rest.elements.len()) as u32;
        let count = u16::try_from(self.count + rest.count).unwrap_or(u16::MAX);
        [&size.to_le_bytes()[..], &count.to_le_bytes(), &self.elements, &rest.elements, &[END]].concat()
    }
}
