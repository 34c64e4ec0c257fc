//! The handshake that precedes the first request on a connection.
//!
//! The client sends [`PREAMBLE`] and a `Hello` frame, and waits. The server replies with [`PREAMBLE`] and either
//! `Welcome` or `Goodbye`. Later protocol versions must preserve this exchange, so that a version mismatch can be
//! reported.

use super::endpoint::Channel;
use serde::{Deserialize, Serialize};

/// The version of the node-to-node protocol. Increment it when nodes of two releases would interpret a message or a
/// log entry differently.
pub const PROTOCOL_VERSION: u64 = 9;

/// The bytes that each side sends first. No HTTP, RESP or TLS connection starts with the same byte. The trailing
/// blank line makes a text-based server reply instead of waiting for more input.
pub const PREAMBLE: &[u8; 16] = b"\xCAtstore rpc \r\n\r\n";
/// Maximum size of a frame's body during the handshake.
pub const MAX_HANDSHAKE_BYTES: usize = 4 << 10;

/// Returns `true` if a connection that starts with `first_bytes` should be handled by [`super::accept`].
/// One byte is enough to tell.
pub fn is_rpc(first_bytes: &[u8]) -> bool {
    !first_bytes.is_empty() && first_bytes.iter().zip(PREAMBLE).all(|(byte, expected)| byte == expected)
}

/// The body of a `Hello` frame.
#[derive(Serialize, Deserialize)]
pub struct Hello {
    pub channel: Channel,
    pub token: Option<String>,
    pub cluster: Option<String>,
    /// The address that the client's node advertises.
    pub address: Option<String>,
}
