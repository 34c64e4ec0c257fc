//! Reads the keys of a running Redis server.

mod connection;
pub mod ledger;
pub mod source;
