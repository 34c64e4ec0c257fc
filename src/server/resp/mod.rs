//! The Redis protocol adapter. It turns requests into [`crate::kv`] transactions for the router, and their
//! replies into RESP2 or RESP3.
//!
//! - [`parser`] splits the input into requests, and `commands` maps each request to a command.
//! - `connection` executes the requests of one client. Consecutive commands on keys, `MULTI` blocks and messages
//!   form one pipeline.
//! - `transport` buffers input and output, and applies backpressure.
//! - `journal` records the commands for the statistics, the slow log and `MONITOR`.
//! - `sentinel` answers the discovery commands of Redis Sentinel, on a port of its own.
//!
//! Replies are sent in the order of the requests. `docs/redis.md` describes the protocol for users.

mod clients;
mod commands;
mod connection;
mod console;
mod encoder;
mod errors;
mod export;
mod journal;
pub mod parser;
mod pause;
mod port;
pub(super) mod sentinel;
mod session;
mod transaction;
mod transport;

pub(super) use connection::serve;
pub(super) use console::run_command;
pub(super) use port::Port;
