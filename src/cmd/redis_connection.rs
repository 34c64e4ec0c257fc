//! A pipelined connection to Redis or to a catstore node.
//!
//! The `redis` crate encodes the commands and parses the replies. The socket is opened here, so that TLS uses the
//! same certificate handling as the other commands.

use crate::tls::CaBundle;
use redis::{Cmd, Parser, Value};
use rustls::{ClientConnection, StreamOwned};
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a read or write that makes no progress.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

trait Socket: Read + Write {}

impl<T: Read + Write> Socket for T {}

/// Commands that are sent together.
#[derive(Default)]
pub struct Pipeline {
    bytes: Vec<u8>,
    commands: usize,
}

impl Pipeline {
    /// Appends a command.
    pub fn push(&mut self, command: &Cmd) {
        command.write_packed_command(&mut self.bytes);
        self.commands += 1;
    }

    /// Returns the number of commands.
    pub fn commands(&self) -> usize {
        self.commands
    }
}

/// A connection that speaks RESP2. It must not be used after an I/O error.
pub struct Connection {
    socket: Box<dyn Socket>,
    parser: Parser,
}

impl Connection {
    /// Connects to `address` (`host:port`), with TLS if `ca` is given.
    pub fn open(address: &str, ca: Option<&Arc<CaBundle>>) -> io::Result<Connection> {
        let mut result = Err(io::Error::other("the host name did not resolve to any address"));
        for candidate in address.to_socket_addrs()? {
            result = result.or_else(|_| TcpStream::connect_timeout(&candidate, CONNECT_TIMEOUT));
        }
        let mut tcp = result?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(IO_TIMEOUT))?;
        tcp.set_write_timeout(Some(IO_TIMEOUT))?;
        let socket: Box<dyn Socket> = match ca {
            None => Box::new(tcp),
            Some(ca) => {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
                let name = host.trim_matches(['[', ']']).to_owned().try_into().map_err(io::Error::other)?;
                let mut tls = ClientConnection::new(ca.client_config(), name).map_err(io::Error::other)?;
                handshake(&mut tls, &mut tcp)?;
                Box::new(StreamOwned::new(tls, tcp))
            }
        };
        Ok(Connection { socket, parser: Parser::new() })
    }

    /// Sends `pipeline`. The caller must then receive one reply per command.
    pub fn send(&mut self, pipeline: &Pipeline) -> io::Result<()> {
        self.socket.write_all(&pipeline.bytes)?;
        self.socket.flush()
    }

    /// Reads the next reply. An error reply is returned as [`Value::ServerError`].
    pub fn receive(&mut self) -> io::Result<Value> {
        self.parser.parse_value(&mut self.socket).map_err(|error| match error.is_timeout() {
            true => io::Error::other(format!("no reply within {} seconds", IO_TIMEOUT.as_secs())),
            false => io::Error::other(error),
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
fn handshake(tls: &mut ClientConnection, tcp: &mut TcpStream) -> io::Result<()> {
    tcp.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    while tls.is_handshaking() {
        tls.complete_io(tcp).map_err(|error| {
            let reason = match error.kind() {
                io::ErrorKind::WouldBlock => "timed out".to_owned(),
                _ => format!("failed: {error}"),
            };
            io::Error::other(format!("the TLS handshake {reason}; check that this port uses TLS"))
        })?;
    }
    tcp.set_read_timeout(Some(IO_TIMEOUT))
}

/// Returns the text of an error reply, starting with its class, or `None` for any other reply.
pub fn error_text(reply: &Value) -> Option<String> {
    let Value::ServerError(error) = reply else { return None };
    Some(format!("{} {}", error.code(), error.details().unwrap_or_default()))
}
