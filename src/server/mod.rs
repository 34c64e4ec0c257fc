//! The client protocols: adapters that turn HTTP and Redis requests into transactions, and results into replies.
//!
//! A node has one port. `listener` accepts connections, completes the TLS `handshake`, and detects from the first
//! bytes whether a connection speaks [`http`], [`resp`] or the node-to-node protocol, which it hands to the node.
//! `admission` decides which connections are kept at the connection limit, and `auth` maps a token to its caller.
//!
//! The adapters only parse requests and format replies. The [router](crate::router) handles leader discovery,
//! forwarding and retries, and [`kv`](crate::kv) implements the commands.

mod admission;
mod auth;
mod handshake;
pub mod http;
mod listener;
pub mod resp;
mod socket;

pub use listener::listen;
