//! The commands, with one file per data type. Each variant documents its reply.

pub mod internal;
pub mod key;
pub mod keyspace;
pub mod lock;
pub mod number;
pub mod string;
pub mod ttl;
pub mod upload;
