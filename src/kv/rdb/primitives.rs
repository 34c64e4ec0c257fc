//! Lengths and strings.

use super::{DecodeError, ensure};
use std::io::{self, Read, Write};

/// How far back an LZF reference can point.
const LZF_WINDOW: usize = 8192;

/// A string that is being read. It yields exactly [`Text::len`] bytes, or fails.
pub struct Text<'a> {
    /// The number of bytes that have not been read yet.
    pub len: u64,
    source: ByteSource<'a>,
}

enum ByteSource<'a> {
    Plain(&'a mut dyn Read),
    Integer(io::Cursor<String>),
    Compressed(Lzf<'a>),
}

impl Read for Text<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = (buffer.len() as u64).min(self.len) as usize;
        let buffer = &mut buffer[..wanted];
        match &mut self.source {
            ByteSource::Plain(input) => input.read_exact(buffer),
            ByteSource::Integer(digits) => digits.read_exact(buffer),
            ByteSource::Compressed(lzf) => lzf.fill(buffer, self.len == wanted as u64),
        }?;
        self.len -= wanted as u64;
        Ok(wanted)
    }
}

/// Decompresses incrementally, unlike the crates for LZF. See `lzf_d.c` in Redis.
struct Lzf<'a> {
    input: io::Take<&'a mut dyn Read>,
    /// The latest output, of which the bytes from `position` on have not been read yet.
    output: Vec<u8>,
    position: usize,
}

impl Lzf<'_> {
    fn fill(&mut self, mut buffer: &mut [u8], is_last: bool) -> io::Result<()> {
        while !buffer.is_empty() {
            if self.position == self.output.len() {
                self.decode_next()?;
            }
            self.position += buffer.write(&self.output[self.position..])?;
        }
        let has_excess = is_last && (self.position < self.output.len() || self.input.limit() > 0);
        if has_excess { Err(io::ErrorKind::InvalidData.into()) } else { Ok(()) }
    }

    fn decode_next(&mut self) -> io::Result<()> {
        if self.position > 8 * LZF_WINDOW {
            self.output.drain(..self.position - LZF_WINDOW);
            self.position = LZF_WINDOW;
        }
        let control = usize::from(self.input.byte()?);
        if control < 32 {
            self.output.resize(self.position + control + 1, 0);
            return self.input.read_exact(&mut self.output[self.position..]);
        }
        let length = 2 + (control >> 5) + if control >> 5 == 7 { usize::from(self.input.byte()?) } else { 0 };
        let distance = 1 + ((control & 31) << 8 | usize::from(self.input.byte()?));
        let start = self.position.checked_sub(distance).ok_or(io::ErrorKind::InvalidData)?;
        // The source may overlap the bytes that are being added.
        (start..start + length).for_each(|index| self.output.push(self.output[index]));
        Ok(())
    }
}

/// Reads the primitives of the format.
pub trait Input: Read + Sized {
    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read_exact(&mut bytes).map(|()| bytes)
    }

    fn byte(&mut self) -> io::Result<u8> {
        self.array().map(|[byte]| byte)
    }

    /// Reads a little-endian signed integer of 1 to 8 bytes.
    fn signed(&mut self, width: usize) -> io::Result<i64> {
        let mut bytes = [0; 8];
        self.read_exact(&mut bytes[8 - width..])?;
        Ok(i64::from_le_bytes(bytes) >> (64 - 8 * width))
    }

    fn length(&mut self) -> Result<u64, DecodeError> {
        let first = self.byte()?;
        self.length_after(first)
    }

    fn length_after(&mut self, first: u8) -> Result<u64, DecodeError> {
        Ok(match first {
            0x00..0x40 => first.into(),
            0x40..0x80 => u16::from_be_bytes([first & 0x3f, self.byte()?]).into(),
            0x80 => u32::from_be_bytes(self.array()?).into(),
            0x81 => u64::from_be_bytes(self.array()?),
            0x82.. => return Err(DecodeError::Malformed("a length is invalid")),
        })
    }

    /// Starts reading a string. It must be read to its end before anything else.
    fn text(&mut self) -> Result<Text<'_>, DecodeError> {
        Ok(match self.byte()? {
            first @ 0xc0..=0xc2 => {
                let digits = self.signed(1 << (first & 3))?.to_string();
                Text { len: digits.len() as u64, source: ByteSource::Integer(io::Cursor::new(digits)) }
            }
            0xc3 => {
                let compressed_len = self.length()?;
                let len = self.length()?;
                ensure(len > 0, "a compressed string is empty")?;
                let input = (self as &mut dyn Read).take(compressed_len);
                Text { len, source: ByteSource::Compressed(Lzf { input, output: Vec::new(), position: 0 }) }
            }
            first => Text { len: self.length_after(first)?, source: ByteSource::Plain(self) },
        })
    }

    /// Reads `len` bytes, or skips them and returns `None` if they exceed `max_bytes`.
    fn bounded(&mut self, len: u64, max_bytes: usize) -> io::Result<Option<Vec<u8>>> {
        const STEP_BYTES: usize = 1 << 20;
        if len > max_bytes as u64 {
            return self.skip(len).map(|()| None);
        }
        let mut bytes = Vec::new();
        let len = len as usize;
        while bytes.len() < len {
            let start = bytes.len();
            bytes.resize(len.min(start + STEP_BYTES), 0);
            self.read_exact(&mut bytes[start..])?;
        }
        Ok(Some(bytes))
    }

    /// Reads a string like [`Input::bounded`].
    fn string(&mut self, max_bytes: usize) -> Result<Option<Vec<u8>>, DecodeError> {
        let mut text = self.text()?;
        Ok(text.bounded(text.len, max_bytes)?)
    }

    fn skip_string(&mut self) -> Result<(), DecodeError> {
        self.string(0).map(drop)
    }

    fn skip(&mut self, len: u64) -> io::Result<()> {
        let skipped = io::copy(&mut self.take(len), &mut io::sink())?;
        if skipped == len { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    fn skip_lengths(&mut self, count: usize) -> Result<(), DecodeError> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }
}

impl<T: Read> Input for T {}

pub fn write_length(out: &mut dyn Write, length: u64) -> io::Result<()> {
    match length {
        0..0x40 => out.write_all(&[length as u8]),
        0x40..0x4000 => out.write_all(&(0x4000 | length as u16).to_be_bytes()),
        0x4000..=0xffff_ffff => out.write_all(&(0x80 << 32 | length).to_be_bytes()[3..]),
        _ => out.write_all(&[0x81]).and_then(|()| out.write_all(&length.to_be_bytes())),
    }
}

pub fn write_string(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    write_length(out, bytes.len() as u64).and_then(|()| out.write_all(bytes))
}
