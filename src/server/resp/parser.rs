//! An incremental parser for Redis requests: arrays of bulk strings, and inline commands.
//!
//! It follows the Redis serialization protocol specification, and uses the same error messages as Redis.

use crate::kv::{CommandError, CommandErrorKind, parse_integer};
use crate::limits::MAX_INLINE_ARGUMENTS;
use bytes::{Buf, Bytes, BytesMut};
use std::ops::Range;

/// Maximum size of an argument in bytes, as in Redis.
const MAX_ARGUMENT_BYTES: usize = 512 << 20;
/// Maximum size of a request in bytes. It has room for the largest value, with its key and options.
pub const MAX_REQUEST_BYTES: usize = MAX_ARGUMENT_BYTES + (64 << 10);
/// Maximum number of arguments in a request.
const MAX_ARGUMENTS: i64 = 1 << 22;
/// After a request of more than this many bytes, the buffers are reallocated so that an idle connection does not
/// hold on to the memory.
const MAX_RETAINED_BYTES: usize = 64 << 10;
/// Maximum capacity of the argument list that is retained between requests.
pub const MAX_RETAINED_ARGUMENTS: usize = 64;
/// Maximum length of an inline command or a length header, in bytes.
const MAX_LINE_BYTES: usize = 64 << 10;
/// Maximum number and length of arguments before the client has authenticated.
const ANONYMOUS_LIMITS: (i64, i64) = (10, 16 << 10);

/// The arguments of a request, starting with the command name.
pub type Arguments = Vec<Bytes>;

/// Buffers input until it forms complete requests.
#[derive(Debug, Default)]
pub struct Parser {
    /// Whether the connection is [offloaded](crate::limits::offload). If not, parsing stops before a large request.
    pub is_offloaded: bool,
    /// Whether the current request has more than [`MAX_INLINE_ARGUMENTS`].
    pub is_large: bool,
    /// The unparsed input. It starts at the beginning of a request.
    pub buffer: BytesMut,
    /// The bytes that were consumed without becoming arguments: empty requests, and the text of inline
    /// commands. The caller resets it.
    pub skipped_bytes: usize,
    /// The offset in `buffer` at which parsing resumes.
    position: usize,
    /// The number of arguments of the current request that have not been parsed yet.
    missing: usize,
    /// The positions in `buffer` of the arguments parsed so far.
    arguments: Vec<Range<usize>>,
}

impl Parser {
    /// Creates a parser with some initial input.
    #[cfg(test)]
    pub fn new(buffer: BytesMut) -> Parser {
        Parser { buffer, is_offloaded: true, ..Parser::default() }
    }

    /// Returns the memory used by incomplete requests, in bytes.
    pub fn bytes(&self) -> usize {
        self.buffer.len() + self.arguments.capacity() * size_of::<Range<usize>>()
    }

    /// Appends the arguments of the next request to `arguments`, which must be empty. Returns `false` if no request is
    /// complete. Stricter limits apply while the client is `anonymous`.
    ///
    /// # Errors
    ///
    /// The reply to a protocol error. The connection must then be closed.
    pub fn next(&mut self, anonymous: bool, arguments: &mut Arguments) -> Result<bool, CommandError> {
        let (max_arguments, max_length) =
            if anonymous { ANONYMOUS_LIMITS } else { (MAX_ARGUMENTS, MAX_ARGUMENT_BYTES as i64) };
        loop {
            if self.missing == 0 {
                match self.buffer.first() {
                    None => return Ok(false),
                    Some(b'*') => {}
                    Some(_) => match self.line("inline request")? {
                        None => return Ok(false),
                        Some(line) => {
                            *arguments = inline(&self.buffer[line])?;
                            self.skip();
                            if arguments.is_empty() {
                                continue;
                            }
                            return Ok(true);
                        }
                    },
                }
                let Some((_, count)) = self.header("mbulk count string")? else { return Ok(false) };
                match count {
                    Some(count) if count <= 0 => {
                        self.skip();
                        continue;
                    }
                    Some(count) if count <= max_arguments => {
                        self.is_large = count > MAX_INLINE_ARGUMENTS as i64;
                        if self.is_large && !self.is_offloaded {
                            self.position = 0;
                            return Ok(false);
                        }
                        self.missing = count as usize;
                    }
                    Some(count) if count <= i32::MAX.into() => {
                        return Err(if anonymous {
                            too_large("unauthenticated multibulk length")
                        } else {
                            too_large(&format!(
                                "invalid multibulk length: the limit is {max_arguments} arguments"
                            ))
                        });
                    }
                    _ => return Err(protocol_error("invalid multibulk length")),
                }
            }
            while self.missing > 0 {
                let begin = self.position;
                let Some((first, length)) = self.header("bulk count string")? else { return Ok(false) };
                if first != b'$' {
                    return Err(protocol_error(&format!(
                        "expected '$', got '{}'",
                        char::from(first).escape_default()
                    )));
                }
                let length = match length {
                    Some(length) if (0..=max_length).contains(&length) => length as usize,
                    Some(length) if anonymous && length > max_length => {
                        return Err(too_large("unauthenticated bulk length"));
                    }
                    Some(length) if length > max_length => return Err(too_large("invalid bulk length")),
                    _ => return Err(protocol_error("invalid bulk length")),
                };
                let end = self.position + length;
                if end + 2 > MAX_REQUEST_BYTES {
                    return Err(too_large(&format!(
                        "invalid bulk length: a request is limited to {MAX_REQUEST_BYTES} bytes"
                    )));
                }
                if self.buffer.len() < end + 2 {
                    self.buffer.reserve((end + 2 - self.buffer.len()).min(1 << 20));
                    self.position = begin;
                    return Ok(false);
                }
                if self.buffer[end..end + 2] != *b"\r\n" {
                    return Err(protocol_error("bulk string is longer than its declared length"));
                }
                self.arguments.push(self.position..end);
                self.position = end + 2;
                self.missing -= 1;
            }
            let request = self.buffer.split_to(std::mem::take(&mut self.position)).freeze();
            arguments.extend(self.arguments.iter().map(|argument| request.slice(argument.clone())));
            self.is_large = false;
            self.arguments.clear();
            self.arguments.shrink_to(MAX_RETAINED_ARGUMENTS);
            if request.len() > MAX_RETAINED_BYTES && self.buffer.len() < request.len() {
                self.buffer = BytesMut::from(&self.buffer[..]);
                self.arguments = Vec::new();
            }
            return Ok(true);
        }
    }

    /// Drops the input that has been parsed.
    fn skip(&mut self) {
        self.skipped_bytes += self.position;
        self.buffer.advance(std::mem::take(&mut self.position));
    }

    /// Consumes a line such as `$3`, and returns its first byte and its number, if that is valid.
    #[inline(always)]
    fn header(&mut self, what: &str) -> Result<Option<(u8, Option<i64>)>, CommandError> {
        // Nearly all headers have at most three digits.
        let digit = |byte: u8| i64::from(byte - b'0');
        let (first, number, length) = match self.buffer[self.position..] {
            [first @ (b'$' | b'*'), a @ b'1'..=b'9', b'\r', b'\n', ..] => (first, digit(a), 4),
            [first @ (b'$' | b'*'), a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', b'\n', ..] => {
                (first, 10 * digit(a) + digit(b), 5)
            }
            [first @ (b'$' | b'*'), a @ b'1'..=b'9', b @ b'0'..=b'9', c @ b'0'..=b'9', b'\r', b'\n', ..] => {
                (first, 100 * digit(a) + 10 * digit(b) + digit(c), 6)
            }
            _ => {
                let Some(line) = self.line(what)? else { return Ok(None) };
                let digits = self.buffer.get(line.start + 1..line.end);
                return Ok(Some((self.buffer[line.start], digits.and_then(parse_integer))));
            }
        };
        self.position += length;
        Ok(Some((first, Some(number))))
    }

    /// Consumes a line and returns its position, excluding the terminator.
    fn line(&mut self, what: &str) -> Result<Option<Range<usize>>, CommandError> {
        let rest = &self.buffer[self.position..];
        match rest.iter().take(MAX_LINE_BYTES + 1).position(|byte| *byte == b'\n') {
            Some(length) => {
                let begin = self.position;
                self.position += length + 1;
                let end = begin + length - usize::from(length > 0 && rest[length - 1] == b'\r');
                // `begin` is a valid index even for an empty line, where it points at the terminator.
                Ok(Some(begin..end))
            }
            None if rest.len() > MAX_LINE_BYTES => Err(too_large(&format!("too big {what}"))),
            None => Ok(None),
        }
    }
}

#[cold]
fn protocol_error(reason: &str) -> CommandError {
    format!("ERR Protocol error: {reason}").into()
}

fn too_large(reason: &str) -> CommandError {
    protocol_error(reason).with_kind(CommandErrorKind::Limit)
}

/// Rejects a line from another protocol, which a web page may have sent. After DNS rebinding a page can choose any
/// method and path, so `del /key HTTP/1.1` would be a valid command. A page can also send binary WebRTC messages,
/// which are recognized by their NUL bytes. The error closes the connection, so whatever follows the line is not
/// executed either.
fn check_protocol(line: &[u8]) -> Result<(), CommandError> {
    let last_argument = line.trim_ascii_end().rsplit(u8::is_ascii_whitespace).next().unwrap_or_default();
    let is_http = last_argument.split_at_checked(5).is_some_and(|(name, version)| {
        name.eq_ignore_ascii_case(b"HTTP/") && matches!(version, [b'0'..=b'9', b'.', b'0'..=b'9'])
    });
    if is_http {
        return Err(protocol_error(
            "inline request looks like HTTP; quote the last argument if it is a command",
        ));
    }
    if line.contains(&0) {
        return Err(protocol_error("NUL byte in inline request"));
    }
    Ok(())
}

/// Splits an inline command into arguments, with the quoting rules of Redis.
fn inline(line: &[u8]) -> Result<Arguments, CommandError> {
    check_protocol(line)?;
    let unbalanced = || protocol_error("unbalanced quotes in request");
    let mut arguments = Arguments::new();
    let mut rest = line.iter().copied().peekable();
    loop {
        while rest.next_if(u8::is_ascii_whitespace).is_some() {}
        if rest.peek().is_none() {
            return Ok(arguments);
        }
        let mut argument = Vec::new();
        while let Some(byte) = rest.next_if(|byte| !byte.is_ascii_whitespace()) {
            if !matches!(byte, b'"' | b'\'') {
                argument.push(byte);
                continue;
            }
            loop {
                match rest.next().ok_or_else(unbalanced)? {
                    end if end == byte => break,
                    b'\\' if byte == b'"' => argument.push(match rest.next().ok_or_else(unbalanced)? {
                        b'n' => b'\n',
                        b'r' => b'\r',
                        b't' => b'\t',
                        other => other,
                    }),
                    b'\\' if rest.next_if_eq(&b'\'').is_some() => argument.push(b'\''),
                    other => argument.push(other),
                }
            }
            if rest.peek().is_some_and(|next| !next.is_ascii_whitespace()) {
                return Err(unbalanced());
            }
        }
        arguments.push(argument.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn reason_of(error: &CommandError) -> String {
        error.text().strip_prefix("ERR Protocol error: ").unwrap().to_owned()
    }

    /// Parses `bytes` in slices of the given size. Returns the requests and the error that follows them.
    fn parse(bytes: &[u8], slice: usize) -> (Vec<Vec<Vec<u8>>>, Option<String>) {
        let mut parser = Parser::default();
        let mut requests = Vec::new();
        for slice in bytes.chunks(slice) {
            parser.buffer.extend_from_slice(slice);
            loop {
                let mut arguments = Arguments::new();
                match parser.next(false, &mut arguments) {
                    Ok(false) => break,
                    Ok(true) => requests.push(arguments.iter().map(|argument| argument.to_vec()).collect()),
                    Err(error) => return (requests, Some(reason_of(&error))),
                }
            }
        }
        (requests, None)
    }

    #[test]
    fn parses_requests_like_redis() {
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
            for slice in [1, 3, bytes.len()] {
                let (got, message) = parse(bytes.as_bytes(), slice);
                let expected: Vec<Vec<Vec<u8>>> = requests
                    .iter()
                    .map(|arguments| arguments.iter().map(|argument| argument.as_bytes().to_vec()).collect())
                    .collect();
                assert_eq!((got, message.as_deref()), (expected, error), "{bytes:?} in {slice}-byte slices");
            }
        }
        let endless = vec![b'a'; MAX_LINE_BYTES + 1];
        assert_eq!(parse(&endless, 1000).1.as_deref(), Some("too big inline request"));
    }

    #[test]
    fn input_between_requests_is_counted() {
        let padding = "  \n*0\r\n\r\n*-1\r\n";
        let mut parser = Parser::new(format!("{padding}*1\r\n$4\r\nPING\r\n").as_bytes().into());
        assert!(parser.next(false, &mut Arguments::new()).unwrap());
        assert_eq!(parser.skipped_bytes, padding.len());
    }

    #[test]
    fn anonymous_clients_have_stricter_limits() {
        for (bytes, error) in [
            (&b"*11\r\n"[..], "unauthenticated multibulk length"),
            (b"*2\r\n$16385\r\n", "unauthenticated bulk length"),
        ] {
            let mut parser = Parser::new(bytes.into());
            assert_eq!(reason_of(&parser.next(true, &mut Arguments::new()).unwrap_err()), error);
        }
    }

    #[test]
    fn a_large_request_is_parsed_only_off_the_network_thread_and_not_for_a_token_with_a_prefix() {
        let request = format!("*200000\r\n{}", "$1\r\nk\r\n".repeat(200_000));
        let mut parser = Parser::default();
        let mut arguments = Arguments::new();
        parser.buffer.extend_from_slice(request.as_bytes());
        assert_eq!((parser.next(false, &mut arguments), parser.is_large), (Ok(false), true));
        parser.is_offloaded = true;
        assert_eq!((parser.next(false, &mut arguments), arguments.len()), (Ok(true), 200_000));
    }

    proptest! {
        #[test]
        fn encoded_requests_round_trip(
            arguments in proptest::collection::vec(any::<Vec<u8>>(), 1..8),
            slice in 1usize..9,
        ) {
            let mut bytes = format!("*{}\r\n", arguments.len()).into_bytes();
            for argument in &arguments {
                bytes.extend(format!("${}\r\n", argument.len()).bytes());
                bytes.extend(argument);
                bytes.extend(b"\r\n");
            }
            prop_assert_eq!(parse(&bytes, slice), (vec![arguments], None));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>, slice in 1usize..9) {
            parse(&bytes, slice);
        }
    }
}
