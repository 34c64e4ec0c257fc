//! What a client sends, cut into requests: arrays of bulk strings, or lines of words as one types them (`inline`).
//! A parser goes on where it stopped when more bytes come.
//!
//! Source: the Redis serialization protocol specification; the texts of errors are those of Redis, which clients show.

use crate::replica::operation::integer;
use bytes::{Buf, Bytes, BytesMut};
use std::ops::Range;

/// A request has so many bytes at most. Longer values go over HTTP.
const LONGEST: usize = 64 << 20;
/// A request has so many words at most.
const MOST_WORDS: i64 = 1 << 17;
/// After a request of more than this many bytes, the buffers are reallocated so that an idle connection does not keep them.
const MAX_RETAINED: usize = 64 << 10;
/// The number of word ranges whose allocation is kept between requests.
const MAX_RETAINED_WORDS: usize = 64;
/// A line has so many bytes at most.
const LONGEST_LINE: usize = 64 << 10;
/// The same limits before a client has said its password.
const STRANGERS: (i64, i64) = (10, 16 << 10);

/// The words of a request: the command's name and its arguments.
pub type Words = Vec<Bytes>;

/// What came and is not a request yet.
#[derive(Debug, Default)]
pub struct Parser {
    /// The bytes, from the beginning of a request on.
    pub buffer: BytesMut,
    /// Where in the buffer the next line or word begins.
    at: usize,
    /// Words that are still to come.
    missing: usize,
    /// Where in the buffer the words are that came.
    words: Vec<Range<usize>>,
}

impl Parser {
    /// A parser that begins with these bytes.
    pub fn new(buffer: BytesMut) -> Parser {
        Parser { buffer, ..Parser::default() }
    }

    /// Returns the memory that the incomplete requests take, in bytes.
    pub fn bytes(&self) -> usize {
        self.buffer.len() + self.words.capacity() * size_of::<Range<usize>>()
    }

    /// The next request, if it is there whole; `stranger`: the client has not said its password. Errors with why the
    /// connection cannot go on.
    pub fn next(&mut self, stranger: bool) -> Result<Option<Words>, String> {
        let (most, longest) = if stranger { STRANGERS } else { (MOST_WORDS, LONGEST as i64) };
        loop {
            if self.missing == 0 {
                match self.buffer.first() {
                    None => return Ok(None),
                    Some(b'*') => {}
                    Some(_) => match self.line("inline request")? {
                        None => return Ok(None),
                        Some(line) => {
                            let words = inline(&self.buffer[line])?;
                            self.buffer.advance(std::mem::take(&mut self.at));
                            if words.is_empty() {
                                continue;
                            }
                            return Ok(Some(words));
                        }
                    },
                }
                let Some(line) = self.line("mbulk count string")? else { return Ok(None) };
                match integer(&self.buffer[line.start + 1..line.end]) {
                    Some(count) if count <= 0 => {
                        self.buffer.advance(std::mem::take(&mut self.at));
                        continue;
                    }
                    Some(count) if count <= most => self.missing = count as usize,
                    Some(count) if count <= i32::MAX.into() => {
                        return Err(match stranger {
                            true => "unauthenticated multibulk length".into(),
                            false => format!("invalid multibulk length: the limit is {MOST_WORDS} arguments"),
                        });
                    }
                    _ => return Err("invalid multibulk length".into()),
                }
            }
            while self.missing > 0 {
                let begin = self.at;
                let Some(line) = self.line("bulk count string")? else { return Ok(None) };
                let first = self.buffer[line.start];
                if first != b'$' {
                    return Err(format!("expected '$', got '{}'", char::from(first).escape_default()));
                }
                let length = match integer(&self.buffer[line.start + 1..line.end]) {
                    Some(length) if (0..=longest).contains(&length) => length as usize,
                    Some(length) if stranger && length > longest => {
                        return Err("unauthenticated bulk length".into());
                    }
                    _ => return Err("invalid bulk length".into()),
                };
                let end = self.at + length;
                if end + 2 > LONGEST {
                    return Err(format!("invalid bulk length: a request is limited to {LONGEST} bytes"));
                }
                if self.buffer.len() < end + 2 {
                    self.buffer.reserve((end + 2 - self.buffer.len()).min(1 << 20));
                    self.at = begin;
                    return Ok(None);
                }
                if self.buffer[end..end + 2] != *b"\r\n" {
                    return Err("bulk string is longer than its declared length".into());
                }
                self.words.push(self.at..end);
                self.at = end + 2;
                self.missing -= 1;
            }
            let request = self.buffer.split_to(std::mem::take(&mut self.at)).freeze();
            let words = self.words.drain(..).map(|word| request.slice(word)).collect();
            self.words.shrink_to(MAX_RETAINED_WORDS);
            if request.len() > MAX_RETAINED && self.buffer.len() < request.len() {
                (self.buffer, self.words) = (BytesMut::from(&self.buffer[..]), Vec::new());
            }
            return Ok(Some(words));
        }
    }

    /// The line that begins at the current place, without its end; then the place is behind it.
    fn line(&mut self, what: &str) -> Result<Option<Range<usize>>, String> {
        let rest = &self.buffer[self.at..];
        match rest.iter().take(LONGEST_LINE + 1).position(|byte| *byte == b'\n') {
            Some(length) => {
                let begin = self.at;
                self.at += length + 1;
                let end = begin + length - usize::from(length > 0 && rest[length - 1] == b'\r');
                // Whoever asks for its first byte finds the line's end if it is empty.
                Ok(Some(begin..end))
            }
            None if rest.len() > LONGEST_LINE => Err(format!("too big {what}")),
            None => Ok(None),
        }
    }
}

/// Rejects a line of another protocol, which a web page may have sent. After DNS rebinding a page can choose any
/// method and path, so `del /key HTTP/1.1` would be a valid command. WebRTC's binary messages contain NUL bytes.
/// The error closes the connection, so whatever follows the line is not executed either.
fn check_protocol(line: &[u8]) -> Result<(), String> {
    let last_word = line.trim_ascii_end().rsplit(u8::is_ascii_whitespace).next().unwrap_or_default();
    let is_http = last_word.split_at_checked(5).is_some_and(|(name, version)| {
        name.eq_ignore_ascii_case(b"HTTP/") && matches!(version, [b'0'..=b'9', b'.', b'0'..=b'9'])
    });
    if is_http {
        return Err("inline request looks like HTTP; quote the last argument if it is a command".into());
    }
    if line.contains(&0) {
        return Err("NUL byte in inline request".into());
    }
    Ok(())
}

/// The words of a line. Quotes hold words together as in a shell; in double ones `\n` is a line's end.
fn inline(line: &[u8]) -> Result<Words, String> {
    check_protocol(line)?;
    let unbalanced = || "unbalanced quotes in request".to_owned();
    let mut words = Words::new();
    let mut rest = line.iter().copied().peekable();
    loop {
        while rest.next_if(u8::is_ascii_whitespace).is_some() {}
        if rest.peek().is_none() {
            return Ok(words);
        }
        let mut word = Vec::new();
        while let Some(byte) = rest.next_if(|byte| !byte.is_ascii_whitespace()) {
            if !matches!(byte, b'"' | b'\'') {
                word.push(byte);
                continue;
            }
            loop {
                match rest.next().ok_or_else(unbalanced)? {
                    end if end == byte => break,
                    b'\\' if byte == b'"' => word.push(match rest.next().ok_or_else(unbalanced)? {
                        b'n' => b'\n',
                        b'r' => b'\r',
                        b't' => b'\t',
                        other => other,
                    }),
                    b'\\' if rest.next_if_eq(&b'\'').is_some() => word.push(b'\''),
                    other => word.push(other),
                }
            }
            if rest.peek().is_some_and(|next| !next.is_ascii_whitespace()) {
                return Err(unbalanced());
            }
        }
        words.push(word.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The requests in `bytes`, which come in pieces of `piece`, and the error behind them.
    fn parse(bytes: &[u8], piece: usize) -> (Vec<Vec<Vec<u8>>>, Option<String>) {
        let (mut parser, mut requests) = (Parser::default(), Vec::new());
        for piece in bytes.chunks(piece) {
            parser.buffer.extend_from_slice(piece);
            loop {
                match parser.next(false) {
                    Ok(None) => break,
                    Ok(Some(words)) => requests.push(words.iter().map(|word| word.to_vec()).collect()),
                    Err(error) => return (requests, Some(error)),
                }
            }
        }
        (requests, None)
    }

    #[test]
    fn requests_are_cut_as_redis_cuts_them() {
        type Case = (&'static str, &'static [&'static [&'static str]], Option<&'static str>);
        let table: [Case; 15] = [
            ("*2\r\n$3\r\nGET\r\n$1\r\nA\r\nPING\r\n", &[&["GET", "A"], &["PING"]], None),
            ("\r\n*0\r\n*-1\r\n  SET  a\t'b c'\r\n", &[&["SET", "a", "b c"]], None),
            ("set \"a\\\"\\n\" 'it\\'s' \"\"\n", &[&["set", "a\"\n", "it's", ""]], None),
            ("set \"a\"b\r\n", &[], Some("unbalanced quotes in request")),
            ("set 'a\r\n", &[], Some("unbalanced quotes in request")),
            ("*3000000000\r\n", &[], Some("invalid multibulk length")),
            ("*cat\r\n", &[], Some("invalid multibulk length")),
            ("*2\r\n$4\r\nPING\r\nfoo\r\n", &[], Some("expected '$', got 'f'")),
            ("*1\r\n\r\n", &[], Some("expected '$', got '\\r'")),
            ("*1\r\n$-10\r\n", &[], Some("invalid bulk length")),
            ("*1\r\n$9223372036854775807\r\n", &[], Some("invalid bulk length")),
            ("*1\r\n$9223372036854775808\r\n", &[], Some("invalid bulk length")),
            ("*1\r\n$cat\r\n", &[], Some("invalid bulk length")),
            ("*1\r\n$4\r\nPI", &[], None),
            ("*1\r\n$1\r\nPING\r\n", &[], Some("bulk string is longer than its declared length")),
        ];
        for (bytes, requests, error) in table {
            for piece in [1, 3, bytes.len()] {
                let (got, why) = parse(bytes.as_bytes(), piece);
                let expected: Vec<Vec<Vec<u8>>> = requests
                    .iter()
                    .map(|words| words.iter().map(|word| word.as_bytes().to_vec()).collect())
                    .collect();
                assert_eq!((got, why.as_deref()), (expected, error), "{bytes:?} by {piece}");
            }
        }
        let endless = vec![b'a'; LONGEST_LINE + 1];
        assert_eq!(parse(&endless, 1000).1.as_deref(), Some("too big inline request"));
    }

    #[test]
    fn strangers_are_heard_briefly() {
        for (bytes, error) in [
            (&b"*11\r\n"[..], "unauthenticated multibulk length"),
            (b"*2\r\n$16385\r\n", "unauthenticated bulk length"),
        ] {
            let mut parser = Parser::new(bytes.into());
            assert_eq!(parser.next(true).unwrap_err(), error);
        }
    }

    proptest! {
        #[test]
        fn what_is_written_is_read(words in proptest::collection::vec(any::<Vec<u8>>(), 1..8), piece in 1usize..9) {
            let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
            for word in &words {
                bytes.extend(format!("${}\r\n", word.len()).bytes().chain(word.iter().copied()).chain(*b"\r\n"));
            }
            prop_assert_eq!(parse(&bytes, piece), (vec![words], None));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>, piece in 1usize..9) {
            parse(&bytes, piece);
        }
    }
}
