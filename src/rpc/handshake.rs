//! The handshake that precedes the first request on a connection.
//!
//! 1. The client sends [`PREAMBLE`] and a `Hello` frame with a nonce.
//! 2. The server sends [`PREAMBLE`]. If it has tokens, it sends a `Challenge` with a nonce of its own, and the client
//!    answers with a `Proof`.
//! 3. The server sends `Welcome` with its own proof, or `Goodbye`.
//!
//! A proof is a BLAKE3 hash of the `Hello` and the challenge, keyed with an admin token. It reveals no token, and is
//! useless on another connection. Later protocol versions must preserve `Hello` and `Goodbye`, so that a
//! version mismatch can be reported.

use super::endpoint::Channel;
use crate::error::{Error, ErrorCode, Result};
use crate::version::{NEWEST_VERSION, OLDEST_VERSION};
use serde::{Deserialize, Serialize};
use std::io;
use std::time::Duration;

/// The ID of a `Hello` or `Welcome` frame: the newest [version](crate::version) that its sender supports.
pub const PROTOCOL_VERSION: u64 = NEWEST_VERSION as u64;

/// Fails unless this node can talk to one that supports the versions up to `newest`.
pub fn check_version(newest: u64) -> Result<()> {
    if newest >= u64::from(OLDEST_VERSION) {
        return Ok(());
    }
    // The peer may not be authenticated, so the error does not reveal the release.
    let detail =
        format!("one node supports cluster version {newest}, and the other needs at least {OLDEST_VERSION}");
    Err(Error::new(ErrorCode::Conflict, detail).hint("upgrade all nodes to one release before the next"))
}

/// The bytes that each side sends first. No HTTP, RESP or TLS connection starts with the same byte. The trailing
/// blank line makes a text-based server reply instead of waiting for more input.
pub const PREAMBLE: &[u8; 16] = b"\xCAtstore rpc \r\n\r\n";
/// The protocol that nodes name in a TLS handshake (RFC 7301), so that they need not wait behind new clients.
pub const ALPN_PROTOCOL: &[u8] = b"catstore";
/// Maximum size of a frame's body during the handshake.
pub const MAX_HANDSHAKE_BYTES: usize = 4 << 10;
/// Either side closes a connection whose handshake takes longer.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns `true` if a connection that starts with `first_bytes` should be handled by [`super::accept`].
/// One byte is enough to tell.
pub fn is_rpc(first_bytes: &[u8]) -> bool {
    !first_bytes.is_empty() && first_bytes.iter().zip(PREAMBLE).all(|(byte, expected)| byte == expected)
}

/// The body of a `Hello` frame.
#[derive(Serialize, Deserialize)]
pub struct Hello {
    pub channel: Channel,
    pub cluster: Option<String>,
    /// The address that the client's node advertises.
    pub address: Option<String>,
    /// The address that the client has connected to.
    pub recipient: String,
    pub nonce: [u8; 16],
}

/// The side of a connection that gives a proof.
#[derive(Clone, Copy)]
pub enum Prover {
    Client,
    Server,
}

/// The key that a token stands for. Keys and proofs are compared in constant time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TokenKey(blake3::Hash);

impl TokenKey {
    pub fn new(token: &str) -> TokenKey {
        TokenKey(blake3::derive_key("catstore node handshake", token.as_bytes()).into())
    }

    /// Returns the proof for the handshake with these bodies of `Hello` and `Challenge`.
    pub fn prove(&self, prover: Prover, hello: &[u8], challenge: &[u8]) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(self.0.as_bytes());
        hasher.update(&[prover as u8]).update(blake3::hash(hello).as_bytes()).update(challenge).finalize()
    }
}

pub fn nonce() -> io::Result<[u8; 16]> {
    let mut nonce = [0; 16];
    getrandom::fill(&mut nonce).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(nonce)
}
