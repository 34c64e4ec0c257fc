//! A pipelined connection to Redis.
//!
//! The `redis` crate encodes the commands. Replies are read here, because the crate's parser has no limits and the
//! server may be hostile. The socket is opened here too, so that TLS uses the same certificate handling as the other
//! commands.

use crate::text;
use crate::tls::CaBundle;
use redis::{Cmd, Value};
use rustls::{ClientConnection, StreamOwned};
use std::cell::Cell;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a read or write that makes no progress.
const IO_TIMEOUT: Duration = Duration::from_secs(30);
/// After [`IO_TIMEOUT`], a pipeline or a reply must have averaged this many bytes per second.
const MIN_RATE: u32 = 16 << 10;

/// The longest string that Redis stores.
const MAX_STRING_BYTES: u64 = 512 << 20;
/// The memory that a reply may take, unless a whole string was asked for. A larger reply is skipped.
const MAX_REPLY_BYTES: u64 = 64 << 20;
/// The size at which skipping gives up.
const MAX_SKIPPED_BYTES: u64 = 9 << 30;
/// The memory that each element of a reply is assumed to take, apart from its contents.
const ELEMENT_BYTES: u64 = 128;
const MAX_LINE_BYTES: u64 = 64 << 10;
const MAX_DEPTH: usize = 8;
/// The error that takes the place of a skipped reply.
pub const REPLY_TOO_LARGE: &str = "ERR the reply is too large";

trait Socket: Read + Write {}

impl<T: Read + Write> Socket for T {}

/// A socket that fails once a deadline has passed. Each byte that is transferred extends the deadline.
struct PacedSocket {
    tcp: TcpStream,
    deadline: Rc<Cell<Instant>>,
}

impl PacedSocket {
    fn account(&self, bytes: usize) -> io::Result<usize> {
        self.deadline.set(self.deadline.get() + Duration::from_secs(bytes as u64) / MIN_RATE);
        if Instant::now() > self.deadline.get() { Err(io::Error::other("it is too slow")) } else { Ok(bytes) }
    }
}

impl Read for PacedSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.tcp.read(buffer).and_then(|count| self.account(count))
    }
}

impl Write for PacedSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.tcp.write(bytes).and_then(|count| self.account(count))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Commands that are sent together.
#[derive(Default)]
pub struct Pipeline {
    bytes: Vec<u8>,
}

impl Pipeline {
    /// Appends a command.
    pub fn push(&mut self, command: &Cmd) {
        command.write_packed_command(&mut self.bytes);
    }
}

/// A connection that speaks RESP2. It must not be used after an I/O error.
pub struct Connection {
    socket: BufReader<Box<dyn Socket>>,
    /// The deadline of the [`PacedSocket`], which lies beneath TLS.
    deadline: Rc<Cell<Instant>>,
}

impl Connection {
    /// Connects to `address` (`host:port`), with TLS if `ca` is given.
    pub fn open(address: &str, ca: Option<&Arc<CaBundle>>) -> io::Result<Connection> {
        let mut result = Err(io::Error::other("the host name did not resolve to any address"));
        for candidate in address.to_socket_addrs()? {
            result = result.or_else(|_| TcpStream::connect_timeout(&candidate, CONNECT_TIMEOUT));
        }
        let tcp = result?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(IO_TIMEOUT))?;
        tcp.set_write_timeout(Some(IO_TIMEOUT))?;
        let deadline = Rc::new(Cell::new(Instant::now() + IO_TIMEOUT));
        let mut paced = PacedSocket { tcp, deadline: Rc::clone(&deadline) };
        let socket: Box<dyn Socket> = match ca {
            None => Box::new(paced),
            Some(ca) => {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
                let name = host.trim_matches(['[', ']']).to_owned().try_into().map_err(io::Error::other)?;
                let mut tls = ClientConnection::new(ca.client_config(), name).map_err(io::Error::other)?;
                handshake(&mut tls, &mut paced)?;
                Box::new(StreamOwned::new(tls, paced))
            }
        };
        Ok(Connection { socket: BufReader::with_capacity(64 << 10, socket), deadline })
    }

    /// Sends `pipeline`. The caller must then receive one reply per command.
    pub fn send(&mut self, pipeline: &Pipeline) -> io::Result<()> {
        self.deadline.set(Instant::now() + IO_TIMEOUT);
        self.socket.get_mut().write_all(&pipeline.bytes)?;
        self.socket.get_mut().flush()
    }

    /// Reads the next reply. An error reply is returned as [`Value::ServerError`].
    pub fn receive(&mut self) -> io::Result<Value> {
        self.receive_up_to(MAX_REPLY_BYTES)
    }

    /// Like [`Connection::receive`], for a reply that may be a string of any length.
    pub fn receive_string(&mut self) -> io::Result<Value> {
        self.receive_up_to(MAX_STRING_BYTES + MAX_LINE_BYTES)
    }

    fn receive_up_to(&mut self, max_bytes: u64) -> io::Result<Value> {
        self.deadline.set(Instant::now() + IO_TIMEOUT);
        read_reply(&mut self.socket, max_bytes).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => {
                io::Error::other(format!("no reply within {} seconds", IO_TIMEOUT.as_secs()))
            }
            _ => error,
        })
    }

    /// Sends one command and returns its reply.
    pub fn call(&mut self, command: &Cmd) -> io::Result<Value> {
        let mut pipeline = Pipeline::default();
        pipeline.push(command);
        self.send(&pipeline)?;
        self.receive()
    }
}

/// Completes the TLS handshake. A Redis server without TLS may never respond, so the timeout is short.
fn handshake(tls: &mut ClientConnection, socket: &mut PacedSocket) -> io::Result<()> {
    socket.tcp.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    while tls.is_handshaking() {
        tls.complete_io(socket).map_err(|error| {
            let reason = match error.kind() {
                io::ErrorKind::WouldBlock => "timed out".to_owned(),
                _ => format!("failed: {error}"),
            };
            io::Error::other(format!("the TLS handshake {reason}; check that this port uses TLS"))
        })?;
    }
    socket.tcp.set_read_timeout(Some(IO_TIMEOUT))
}

/// Reads one reply. If it would take more than `max_bytes` of memory, skips it and returns [`REPLY_TOO_LARGE`].
fn read_reply(input: &mut impl BufRead, max_bytes: u64) -> io::Result<Value> {
    let mut reader = ReplyReader { input, bytes: 0, max_bytes };
    let reply = reader.read(0)?;
    if reader.bytes <= max_bytes { Ok(reply) } else { error_reply(REPLY_TOO_LARGE) }
}

struct ReplyReader<'a, R> {
    input: &'a mut R,
    /// The size of the reply so far. Nothing is kept once it exceeds `max_bytes`.
    bytes: u64,
    max_bytes: u64,
}

impl<R: BufRead> ReplyReader<'_, R> {
    fn read(&mut self, depth: usize) -> io::Result<Value> {
        let line = self.line()?;
        let (kind, rest) = line.split_at_checked(1).ok_or_else(malformed)?;
        match (kind, rest.parse::<i64>()) {
            ("+", _) => Ok(Value::SimpleString(rest.to_owned())),
            ("-", _) => error_reply(rest),
            (":", Ok(number)) => Ok(Value::Int(number)),
            ("$" | "*", Ok(-1)) => Ok(Value::Nil),
            ("$", Ok(length @ 0..)) => self.string(length.unsigned_abs()),
            ("*", Ok(length @ 0..)) if depth < MAX_DEPTH => {
                self.charge(length.unsigned_abs().saturating_mul(ELEMENT_BYTES))?;
                let mut elements = Vec::new();
                for _ in 0..length {
                    let element = self.read(depth + 1)?;
                    elements.extend(Some(element).filter(|_| self.bytes <= self.max_bytes));
                }
                Ok(Value::Array(elements))
            }
            _ => Err(malformed()),
        }
    }

    fn string(&mut self, length: u64) -> io::Result<Value> {
        if length > MAX_STRING_BYTES {
            return Err(io::Error::other("it sent a string of more than 512 MiB"));
        }
        self.charge(length)?;
        let mut bytes = Vec::new();
        if self.bytes <= self.max_bytes {
            bytes = vec![0; length as usize];
            self.input.read_exact(&mut bytes)?;
        } else {
            io::copy(&mut self.input.take(length), &mut io::sink())?;
        }
        if self.line()?.is_empty() { Ok(Value::BulkString(bytes)) } else { Err(malformed()) }
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        if self.input.take(MAX_LINE_BYTES).read_until(b'\n', &mut line)? == 0 {
            return Err(io::Error::other("it was closed"));
        }
        self.charge(line.len() as u64)?;
        Ok(String::from_utf8_lossy(line.strip_suffix(b"\r\n").ok_or_else(malformed)?).into_owned())
    }

    fn charge(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > MAX_SKIPPED_BYTES {
            Err(io::Error::other("it sent an endless reply"))
        } else {
            Ok(())
        }
    }
}

/// Builds an error reply, for which the `redis` crate has no constructor.
fn error_reply(text: &str) -> io::Result<Value> {
    redis::parse_redis_value(format!("-{text}\r\n").as_bytes()).map_err(|_| malformed())
}

fn malformed() -> io::Error {
    io::Error::other("it sent a malformed reply")
}

/// Returns the printable text of an error reply, starting with its class, or `None` for any other reply.
pub fn error_text(reply: &Value) -> Option<String> {
    let Value::ServerError(error) = reply else { return None };
    Some(text::excerpt(format!("{} {}", error.code(), error.details().unwrap_or_default()).as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_that_is_too_large_is_skipped() {
        let input = format!("*2\r\n$900\r\n{0}\r\n$900\r\n{0}\r\n*2\r\n:1\r\n$-1\r\n", "x".repeat(900));
        let mut input = input.as_bytes();
        assert_eq!(error_text(&read_reply(&mut input, 1500).unwrap()).unwrap(), REPLY_TOO_LARGE);
        assert_eq!(read_reply(&mut input, 1500).unwrap(), Value::Array(vec![Value::Int(1), Value::Nil]));
    }

    #[test]
    fn endless_replies_are_rejected() {
        for start in ["+", "-", "$90000000000\r\n", "$1\r\n", "*9223372036854775807\r\n", &"*1\r\n".repeat(9)]
        {
            let mut input = BufReader::new(start.as_bytes().chain(io::repeat(b'1')));
            assert!(read_reply(&mut input, MAX_REPLY_BYTES).is_err(), "{start}");
        }
    }

    #[test]
    fn trickle_does_not_extend_the_deadline_enough() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let tcp = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let socket =
            PacedSocket { tcp, deadline: Rc::new(Cell::new(Instant::now() - Duration::from_secs(1))) };
        assert!(socket.account(1).is_err() && socket.account(1 << 30).is_ok());
    }
}
