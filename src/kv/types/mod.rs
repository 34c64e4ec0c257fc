//! The commands, with one file per data type.
//!
//! A type's file has its table of Redis commands, an enum whose variants document their replies, the parsers,
//! and the code. `spec` defines the rows of those tables, `args` is what a parser reads, and `table` finds a
//! row by name.

pub mod archive;
pub(crate) mod args;
pub mod bitmap;
pub mod command;
pub mod cursor;
pub mod export;
pub mod function;
pub mod geo;
pub mod hash;
pub mod hyperloglog;
pub(crate) mod info;
pub mod internal;
pub mod items;
pub mod key;
pub mod keyspace;
pub mod list;
pub mod lock;
pub mod pieces;
mod publish;
pub mod restore;
pub mod scan;
pub mod script_call;
pub mod serialization;
pub mod set;
pub mod sort;
pub mod sorted_set;
pub(crate) mod spec;
pub mod stream;
pub mod string;
pub mod subsequence;
pub mod table;
pub mod ttl;
pub mod undo;
pub mod upload;
pub mod usage;
