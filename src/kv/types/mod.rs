//! The commands, with one file per data type. Each variant documents its reply.

pub mod bitmap;
pub mod command;
mod dictionary;
pub mod export;
pub mod hash;
pub mod internal;
pub mod key;
pub mod keyspace;
pub mod list;
pub mod pieces;
pub mod script_call;
pub mod set;
pub mod sorted_set;
pub mod stream;
pub mod string;
pub mod ttl;
pub mod upload;
