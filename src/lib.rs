//! catstore: a simple distributed key-value store. This page is the map of the house.
//!
//! | room | what it is for |
//! |---|---|
//! | [`cmd`] | one file per subcommand: its arguments and what it prints |
//! | [`client`] | the HTTP client: finds the owner of a key, retries; used by `cmd`, tests and examples |
//! | [`server`] | HTTP: routes, guards, errors, forwarding; no decisions about data |
//! | [`replica`] | one member of one Raft group: the core without I/O, the thread that drives it, the machines |
//! | [`store`] | LevelDB and the Raft log on disk; keys, records, generations |
//! | [`cluster`] | slots, the topology, the documents that describe a cluster; no I/O |
//! | [`error`] | one error type that says what the caller does next |
//! | [`tls`], [`reload`] | the calling side of TLS; files that may be replaced while a process runs |
//! | [`stderr`] | standard error of a node, which never waits for its reader |
//! | [`system`] | what the system gives a process: memory and threads |
//!
//! Arrows point one way: `cmd → client`, `cmd → server → replica → store`, and all may use `cluster`, `error` and `system`.
//! What prints may use `stderr`.
//! `tests/arrows.rs` checks them.

// The doubles of the stores name this crate as the simulation does, which shares them.
#[cfg(test)]
extern crate self as catstore;

pub mod client;
pub mod cluster;
#[cfg(feature = "server")]
pub mod cmd;
pub mod error;
pub mod reload;
#[cfg(feature = "server")]
pub mod replica;
#[cfg(feature = "server")]
pub mod server;
#[cfg(feature = "server")]
pub mod stderr;
#[cfg(feature = "server")]
pub mod store;
pub mod system;
pub mod tls;
