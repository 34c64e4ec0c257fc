//! The commands, with one file per data type. Each variant documents its reply.

pub mod archive;
pub mod bitmap;
pub mod command;
pub mod export;
pub mod geo;
pub mod hash;
pub mod hyperloglog;
pub mod internal;
pub mod items;
pub mod key;
pub mod keyspace;
pub mod list;
pub mod lock;
pub mod pieces;
pub mod script_call;
pub mod serialization;
pub mod set;
pub mod sort;
pub mod sorted_set;
pub mod stream;
pub mod string;
pub mod subsequence;
pub mod ttl;
pub mod upload;
