//! Establishes an outgoing connection: name resolution, TCP, TLS and the handshake.

use super::frame::{Frame, Kind, malformed, unreachable};
use super::handshake::{
    HANDSHAKE_TIMEOUT, Hello, MAX_HANDSHAKE_BYTES, PREAMBLE, PROTOCOL_VERSION, Prover, TokenKey,
    check_version, nonce,
};
use super::resolver::resolve;
use super::wire::Wire;
use crate::clock::timeout;
use crate::encoding::codec;
use crate::error::{Error, ErrorCode, Result};
use crate::tls::handshake_error;
use bytes::Bytes;
use rustix::net::{RecvFlags, recv};
use std::io;
use std::io::ErrorKind::{HostUnreachable, NotFound, TimedOut};
use std::pin::pin;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

/// The TCP connect timeout for each IP address. A new attempt detects a healed partition sooner than the kernel's
/// SYN retransmissions, whose interval doubles from one second.
const TCP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long requests wait for a handshake. The handshake itself goes on: starting over would give a busy node more to
/// sign, and it might never catch up.
const HANDSHAKE_PATIENCE: Duration = Duration::from_secs(2);
// Otherwise a slow handshake would time out before its delay is reported.
const _: () = assert!(HANDSHAKE_TIMEOUT.as_millis() > HANDSHAKE_PATIENCE.as_millis());
/// The start of the reply that a node sends to a plaintext connection if it requires TLS.
const TLS_REQUIRED: &[u8] = b"-ERR this node r";
/// The start of the reply that a stopping node sends to reject a connection before detecting its protocol.
const UNAVAILABLE: &[u8] = b"HTTP/1.1 503";

pub type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Connects to the node at `address`. The nonce of `hello` is replaced. `on_delay` is called each time the handshake
/// has taken another [`HANDSHAKE_PATIENCE`].
///
/// # Errors
///
/// Returns the node's error if it rejected the handshake, and otherwise [`ErrorCode::Unreachable`]. Its
/// cause is of the kind [`TimedOut`] only if something has accepted the connection.
pub async fn connect(
    address: &str,
    tls: Option<&TlsConnector>,
    hello: Hello,
    key: Option<TokenKey>,
    on_delay: impl Fn(&Error),
) -> Result<Wire<Stream>> {
    let failed = |error: io::Error| match error.downcast::<rustls::Error>() {
        Ok(error) => handshake_error(&error).context(address),
        Err(error) => unreachable(address, error),
    };
    let tcp = connect_tcp(address).await.map_err(failed)?;
    let handshake = async {
        let stream = match tls {
            Some(tls) => Either::Right(Box::new(connect_tls(tls, address, tcp).await?)),
            None => Either::Left(tcp),
        };
        perform_handshake(address, stream, hello, key).await
    };
    let message = "the handshake timed out";
    let mut handshake = pin!(with_timeout(HANDSHAKE_TIMEOUT, (TimedOut, message), handshake));
    loop {
        match timeout(HANDSHAKE_PATIENCE, &mut handshake).await {
            Ok(result) => return result.map_err(failed)?,
            Err(_) => on_delay(&failed(io::Error::new(TimedOut, message))),
        }
    }
}

/// Returns `true` if the kernel has input, an end of stream or an error that the runtime has not reported yet.
pub fn has_unread_input(stream: &Stream) -> bool {
    let tcp = match stream {
        Either::Left(tcp) => tcp,
        Either::Right(tls) => tls.get_ref().0,
    };
    recv(tcp, &mut [0u8; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT).err() != Some(rustix::io::Errno::AGAIN)
}

async fn with_timeout<T>(
    limit: Duration,
    (kind, message): (io::ErrorKind, &'static str),
    future: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, future).await.unwrap_or_else(|_| Err(io::Error::new(kind, message)))
}

async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    let mut last_error = io::Error::new(NotFound, "the name has no IP address");
    for candidate in resolve(address).await? {
        match with_timeout(
            TCP_TIMEOUT,
            (HostUnreachable, "connecting timed out"),
            TcpStream::connect(candidate),
        )
        .await
        {
            Ok(tcp) => return tcp.set_nodelay(true).map(|()| tcp),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

async fn connect_tls(tls: &TlsConnector, address: &str, tcp: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = host.to_owned().try_into().map_err(io::Error::other)?;
    tls.connect(name, tcp).await
}

/// Performs the handshake. The inner error means that one side has rejected the other.
async fn perform_handshake(
    address: &str,
    stream: Stream,
    hello: Hello,
    key: Option<TokenKey>,
) -> io::Result<Result<Wire<Stream>>> {
    // Introduce this node. The nonce keeps an earlier proof of the server from being replayed.
    let channel = hello.channel;
    let hello = Bytes::from(codec::encode(&Hello { nonce: nonce()?, ..hello }).map_err(io::Error::other)?);
    let mut wire = Wire::new(stream, MAX_HANDSHAKE_BYTES);
    wire.push_raw(PREAMBLE);
    wire.push(Frame::new(Kind::Hello, PROTOCOL_VERSION, hello.clone()));
    wire.flush().await?;

    if let Err(error) = read_preamble(address, wire.stream()).await? {
        return Ok(Err(error));
    }

    // If the server sends a challenge, prove that this node knows the token.
    let mut frame = wire.read_frame().await?;
    let mut challenge = Bytes::new();
    if frame.kind == Kind::Challenge {
        challenge = frame.body;
        let proof = key.map(|key| key.prove(Prover::Client, &hello, &challenge).as_bytes().to_vec());
        wire.push(Frame::new(Kind::Proof, 0, proof.unwrap_or_default().into()));
        wire.flush().await?;
        frame = wire.read_frame().await?;
    }

    // The server accepts or rejects the connection. It must prove in turn that it knows the token, if there is one.
    match frame.kind {
        Kind::Welcome
            if key.is_some_and(|key| key.prove(Prover::Server, &hello, &challenge) != *frame.body) =>
        {
            let detail = format!("the node at {address} does not know this node's admin token");
            Ok(Err(Error::new(ErrorCode::Unauthorized, detail).hint("give every node the same --token-file")))
        }
        Kind::Welcome => {
            wire.set_max_body_bytes(channel.max_reply_bytes());
            Ok(check_version(frame.id).map(|()| wire).map_err(|error| distrust(error).context(address)))
        }
        Kind::Goodbye => Ok(Err(distrust(frame.error()?).context(&format!("error from {address}")))),
        _ => Err(malformed("expected the end of the handshake")),
    }
}

/// Limits the rejection of a server that has proved nothing to codes that do not make a node stop.
fn distrust(error: Error) -> Error {
    use ErrorCode::{Closed, Overloaded, Unauthorized, Unreachable, WrongCluster};
    match error.code() {
        Closed | Overloaded | Unauthorized | Unreachable | WrongCluster => error,
        _ => Error::new(ErrorCode::Forbidden, error.to_string()),
    }
}

/// Reads the server's preamble. Stops as early as possible, because another kind of server may send less than a
/// preamble and then wait.
async fn read_preamble(address: &str, stream: &mut Stream) -> io::Result<Result<()>> {
    let mut buffer = [0; PREAMBLE.len()];
    let mut length = 0;
    let is_incomplete = |received: &[u8]| {
        let continues = |known: &&[u8]| known.len() > received.len() && known.starts_with(received);
        [PREAMBLE, TLS_REQUIRED, UNAVAILABLE].iter().any(continues)
    };
    while is_incomplete(&buffer[..length]) {
        match stream.read(&mut buffer[length..]).await? {
            0 => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed")),
            count => length += count,
        }
    }
    Ok(match &buffer[..length] {
        received if received == PREAMBLE => Ok(()),
        TLS_REQUIRED => Err(Error::new(ErrorCode::Forbidden, format!("the node at {address} requires TLS"))
            .hint("start this node with --ca, --tls-cert and --tls-key")),
        received if received.starts_with(UNAVAILABLE) => Err(Error::new(
            ErrorCode::Unreachable,
            format!("the server at {address} is stopping or unavailable"),
        )),
        _ => {
            Err(Error::new(ErrorCode::Unreachable, format!("the server at {address} is not a catstore node"))
                .hint("check its address"))
        }
    })
}
