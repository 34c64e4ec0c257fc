//! A connection to Redis, and the parts of RESP2 that an import needs. The client libraries have no limits on
//! what a server may send, and cannot read a replication stream.

use crate::encoding::text;
use bytes::Bytes;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long Redis may be silent. It pings its replicas every ten seconds.
pub const IO_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_LINE_BYTES: u64 = 4 << 10;
/// The longest reply is that of `INFO`.
const MAX_REPLY_BYTES: usize = 4 << 20;
/// The memory that each string of an array takes, apart from its contents.
const STRING_OVERHEAD: usize = 64;

trait Socket: Read + Write + Send {}

impl<T: Read + Write + Send> Socket for T {}

/// A reply, or the printable text of an error reply.
pub type Reply<T = String> = Result<T, String>;

/// The strings and integers of a reply, without the arrays around them. `None` is nil.
pub type Values = Vec<Option<Bytes>>;

/// A connection. It must not be used after an I/O error other than a timeout.
pub struct Connection {
    socket: BufReader<Box<dyn Socket>>,
    /// The socket beneath TLS.
    tcp: TcpStream,
}

impl Connection {
    /// Connects to `address` (`host:port`), with TLS if there is a `config`.
    pub fn open(address: &str, config: Option<Arc<ClientConfig>>) -> io::Result<Connection> {
        let mut result = Err(io::Error::other("the host name did not resolve to any address"));
        for candidate in address.to_socket_addrs()? {
            result = result.or_else(|_| TcpStream::connect_timeout(&candidate, CONNECT_TIMEOUT));
        }
        let tcp = result?;
        tcp.set_nodelay(true)?;
        tcp.set_write_timeout(Some(IO_TIMEOUT))?;
        let mut stream = tcp.try_clone()?;
        let socket: Box<dyn Socket> = match config {
            None => Box::new(stream),
            Some(config) => {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
                let name = host.trim_matches(['[', ']']).to_owned().try_into().map_err(io::Error::other)?;
                let mut tls = ClientConnection::new(config, name).map_err(io::Error::other)?;
                handshake(&mut tls, &mut stream)?;
                Box::new(StreamOwned::new(tls, stream))
            }
        };
        tcp.set_read_timeout(Some(IO_TIMEOUT))?;
        Ok(Connection { socket: BufReader::with_capacity(256 << 10, socket), tcp })
    }

    /// Sets how long a read may wait before it fails with [`io::ErrorKind::WouldBlock`].
    pub fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.tcp.set_read_timeout(Some(timeout))
    }

    pub fn input(&mut self) -> &mut impl BufRead {
        &mut self.socket
    }

    pub fn send(&mut self, command: &[impl AsRef<[u8]>]) -> io::Result<()> {
        let mut bytes = format!("*{}\r\n", command.len()).into_bytes();
        for argument in command.iter().map(AsRef::as_ref) {
            bytes.extend([format!("${}\r\n", argument.len()).as_bytes(), argument, b"\r\n"].concat());
        }
        self.socket.get_mut().write_all(&bytes)?;
        self.socket.get_mut().flush()
    }

    /// Sends one command, and returns the last value of its reply.
    pub fn call(&mut self, command: &[impl AsRef<[u8]>]) -> io::Result<Reply> {
        let reply = self.call_for_values(command, MAX_REPLY_BYTES)?;
        Ok(reply.map(|mut values| {
            String::from_utf8_lossy(&values.pop().flatten().unwrap_or_default()).into_owned()
        }))
    }

    /// Sends one command, and returns its reply, which may take `room` bytes of memory.
    pub fn call_for_values(
        &mut self,
        command: &[impl AsRef<[u8]>],
        mut room: usize,
    ) -> io::Result<Reply<Values>> {
        self.send(command)?;
        let mut line = self.next_line()?;
        if let Some(reason) = line.strip_prefix(b"-") {
            return Ok(Err(text::excerpt(reason)));
        }
        let mut values = Vec::new();
        let mut remaining = 0usize;
        loop {
            room = room.checked_sub(line.len() + STRING_OVERHEAD).ok_or(io::ErrorKind::FileTooLarge)?;
            match line.split_first() {
                Some((b'+' | b':', rest)) => values.push(Some(Bytes::copy_from_slice(rest))),
                Some((b'$' | b'*', b"-1")) => values.push(None),
                Some((b'$', _)) => values.push(Some(read_string(&mut self.socket, &line, &mut room)?)),
                _ => remaining = remaining.saturating_add(parse_length(&line, b'*')?),
            }
            if remaining == 0 {
                return Ok(Ok(values));
            }
            remaining -= 1;
            line = read_line(&mut self.socket)?;
        }
    }

    /// Returns the next line that is not empty. Redis sends empty ones while it prepares a snapshot.
    pub fn next_line(&mut self) -> io::Result<Vec<u8>> {
        loop {
            match read_line(&mut self.socket)? {
                line if line.is_empty() => {}
                line => return Ok(line),
            }
        }
    }
}

/// Completes the TLS handshake. A Redis server without TLS may never respond, so the timeout is short.
fn handshake(tls: &mut ClientConnection, socket: &mut TcpStream) -> io::Result<()> {
    socket.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    while tls.is_handshaking() {
        tls.complete_io(socket).map_err(|error| {
            let reason = match error.kind() {
                io::ErrorKind::WouldBlock => "timed out".to_owned(),
                _ => format!("failed: {error}"),
            };
            let advice = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                Some(rustls::Error::InvalidCertificate(_)) => {
                    "check the host name, and give its CA with --source-ca"
                }
                Some(rustls::Error::AlertReceived(_)) => "it may need --source-cert and --source-key",
                _ => "check that this port uses TLS",
            };
            io::Error::other(format!("the TLS handshake {reason}; {advice}"))
        })?;
    }
    Ok(())
}

/// Reads the next command of a replication stream or an append-only file. It is empty for an annotation.
///
/// # Errors
///
/// [`io::ErrorKind::UnexpectedEof`] if the input ends first, [`io::ErrorKind::InvalidData`] if it is malformed, and
/// [`io::ErrorKind::FileTooLarge`] if the command would take more than `max_bytes` of memory.
pub fn read_command(input: &mut impl BufRead, max_bytes: usize) -> io::Result<Vec<Bytes>> {
    match read_line(input)? {
        line if line.first().is_none_or(|first| *first == b'#') => Ok(Vec::new()),
        line => read_array(input, &line, max_bytes),
    }
}

fn read_array(input: &mut impl BufRead, header: &[u8], mut room: usize) -> io::Result<Vec<Bytes>> {
    let mut strings = Vec::new();
    for _ in 0..parse_length(header, b'*')? {
        let header = read_line(input)?;
        strings.push(read_string(input, &header, &mut room)?);
    }
    Ok(strings)
}

/// Reads the string that follows `header`, and subtracts its memory from `room`.
fn read_string(input: &mut impl BufRead, header: &[u8], room: &mut usize) -> io::Result<Bytes> {
    const MAX_UNSEEN_BYTES: usize = 1 << 20;
    let length = parse_length(header, b'$')?;
    *room = room.checked_sub(length.saturating_add(STRING_OVERHEAD)).ok_or(io::ErrorKind::FileTooLarge)?;
    let mut bytes = Vec::with_capacity(length.min(MAX_UNSEEN_BYTES));
    input.take(length as u64).read_to_end(&mut bytes)?;
    let mut end = [0; 2];
    input.read_exact(&mut end)?;
    if end == *b"\r\n" { Ok(bytes.into()) } else { Err(malformed()) }
}

pub fn parse_length(header: &[u8], kind: u8) -> io::Result<usize> {
    let digits = header.strip_prefix(&[kind]).and_then(|digits| std::str::from_utf8(digits).ok());
    digits.and_then(|digits| digits.parse().ok()).ok_or_else(malformed)
}

fn read_line(input: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    let length = input.take(MAX_LINE_BYTES).read_until(b'\n', &mut line)?;
    if line.pop() != Some(b'\n') {
        return Err(if length as u64 == MAX_LINE_BYTES {
            malformed()
        } else {
            io::ErrorKind::UnexpectedEof.into()
        });
    }
    line.pop_if(|last| *last == b'\r');
    Ok(line)
}

pub fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the data does not follow the Redis protocol")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_commands_are_rejected() {
        for start in
            ["*", "#", "*1\r\n$90000000000\r\n", "*1\r\n$1\r\n", "*9223372036854775807\r\n", "*1\r\n*1\r\n"]
        {
            let mut input = BufReader::new(start.as_bytes().chain(io::repeat(b'1')));
            assert!(read_command(&mut input, 1 << 20).is_err(), "{start}");
        }
    }

    #[test]
    fn every_prefix_of_a_command_is_truncated() {
        let command = b"*2\r\n$3\r\nDEL\r\n$0\r\n\r\n";
        assert_eq!(read_command(&mut &command[..], 1000).unwrap(), ["DEL", ""]);
        for length in 0..command.len() {
            assert_eq!(
                read_command(&mut &command[..length], 1000).unwrap_err().kind(),
                io::ErrorKind::UnexpectedEof
            );
        }
    }
}
