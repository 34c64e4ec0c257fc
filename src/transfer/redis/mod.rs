//! Reads the keys of a running Redis server.

pub mod connection;
pub mod ledger;
pub mod source;
