//! The node-to-node transport: typed calls and one-way notifications over persistent, multiplexed connections.
//!
//! A user of this module declares an [`Endpoint`], calls it through a [`Client`], and implements it in a
//! [`Service`]. Payloads are opaque to the transport.
//!
//! # Connections
//!
//! A node has a separate connection to each peer for each [`Channel`], so a Raft heartbeat never queues behind a
//! snapshot. Connections use the node's only port, where [`is_rpc`] recognizes them. The handshake checks the
//! protocol version, the admin token and the cluster ID; [`frame`] describes the wire format.
//!
//! # Failures
//!
//! A failed call reports whether the peer may have executed it ([`CallError`]). The call is guaranteed not to have
//! been executed if
//!
//! - the last byte of the request was never written, or
//! - the request came after the last accepted request, which the peer identifies in its `Goodbye` frame.
//!
//! # Liveness
//!
//! A server that is receiving or executing requests sends a keepalive five times a second. A client that
//! expects one and receives nothing for a second *retires* the connection: calls in flight keep waiting for their
//! replies, because the peer may only be slow, but new calls use a new connection. After a partition, traffic
//! therefore resumes without waiting for TCP's retransmission backoff. A caller that has somewhere else to turn
//! [limits the silence](Client::call_while_alive), not the duration of its call.
//!
//! The deadlines of forwarded requests are extended while the server reports that it is busy, and while a large frame
//! is being transferred on their connection.

mod client;
mod connect;
mod connection;
mod endpoint;
pub mod frame;
pub mod handshake;
pub mod resolver;
mod serve;
mod wire;

pub use client::{Client, block_on};
pub use connection::Observer;
pub use endpoint::{CallError, Channel, Endpoint, Json, Method};
pub use handshake::{ALPN_PROTOCOL, PROTOCOL_VERSION, TokenKey, is_rpc};
pub use serve::{Accepted, Peer, RpcReply, RpcRequest, Service, accept};

// Otherwise a client would retire a healthy connection between two keepalives.
const _: () =
    assert!(connection::SILENCE_TICKS as u128 * connection::TICK.as_millis() > serve::TICK.as_millis());
// Otherwise a server would close an idle connection that its client may be about to use.
const _: () = assert!(
    serve::IDLE_TICKS as u128 * serve::TICK.as_millis()
        > connection::IDLE_TICKS as u128 * connection::TICK.as_millis()
);

#[cfg(test)]
mod tests;
