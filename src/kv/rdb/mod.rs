//! The RDB format of Redis and Valkey, for `DUMP`, `RESTORE`, and importing and exporting files.
//!
//! Values are decoded and encoded as a stream of [`Item`](crate::api::Item)s, so a huge key needs no more memory than a
//! small one. Input is not trusted: the reader says how large an item may be, and memory is allocated only for
//! bytes that have arrived.
//!
//! The format has no specification other than `rdb.c`, `listpack.c` and `ziplist.c` in Redis. Every released version
//! can be read. What is written has version 10, that of Redis 7.0, which later servers load too. The
//! exception is a hash with field TTLs, which needs Redis 7.4, or the [`Dialect`] of Valkey 9.

mod compact;
mod decode;
mod encode;
mod file;
mod part;
mod primitives;
mod stream;
mod template;
#[cfg(test)]
mod tests;

pub use compact::Trailers;
pub use encode::{Encoder, type_of};
pub use file::{
    FileReader, FileWriter, KeyHeader, Record, dump_libraries, read_libraries, read_payload, seal_payload,
    verify_payload,
};
pub use part::{Part, Sink};

use std::fmt;
use std::io::{self, Read, Seek, Write};

/// A longer name of a key or source of a function is skipped.
const MAX_NAME_BYTES: usize = 1 << 20;

/// Temporary storage for the parts of a stream that are needed in another order than they arrive in.
pub trait Spool: Read + Write + Seek {}

impl<T: Read + Write + Seek> Spool for T {}

/// Why input cannot be decoded any further.
#[derive(Debug)]
pub enum DecodeError {
    Io(io::Error),
    /// The input is truncated or corrupt. Names the part that is wrong.
    Malformed(&'static str),
    /// The input has a type or an opcode whose layout is not known, so it cannot be skipped.
    Unknown(String),
    /// The input has something that only release candidates wrote, and that Redis no longer reads either.
    Obsolete(&'static str),
}

impl From<io::Error> for DecodeError {
    fn from(error: io::Error) -> DecodeError {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => DecodeError::Malformed("it ends too early"),
            io::ErrorKind::InvalidData => DecodeError::Malformed("a compressed string is invalid"),
            _ => DecodeError::Io(error),
        }
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DecodeError::Io(error) => error.fmt(formatter),
            DecodeError::Malformed(reason) => write!(formatter, "the data is corrupt: {reason}"),
            DecodeError::Unknown(what) => write!(formatter, "{what} is not supported"),
            DecodeError::Obsolete(what) => write!(formatter, "{what} is obsolete"),
        }
    }
}

fn ensure(condition: bool, reason: &'static str) -> Result<(), DecodeError> {
    if condition { Ok(()) } else { Err(DecodeError::Malformed(reason)) }
}

/// The two servers assign different meanings to the types and opcodes that are newer than Redis 7.2.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Dialect {
    #[default]
    Redis,
    Valkey,
}

/// The types of values.
mod types {
    pub const STRING: u8 = 0;
    pub const LIST: u8 = 1;
    pub const SET: u8 = 2;
    pub const SORTED_SET_TEXT: u8 = 3;
    pub const HASH: u8 = 4;
    pub const SORTED_SET: u8 = 5;
    pub const MODULE_PRERELEASE: u8 = 6;
    pub const MODULE: u8 = 7;
    pub const HASH_ZIPMAP: u8 = 9;
    pub const LIST_ZIPLIST: u8 = 10;
    pub const SET_INTSET: u8 = 11;
    pub const SORTED_SET_ZIPLIST: u8 = 12;
    pub const HASH_ZIPLIST: u8 = 13;
    pub const LIST_ZIPLISTS: u8 = 14;
    pub const STREAM_1: u8 = 15;
    pub const HASH_LISTPACK: u8 = 16;
    pub const SORTED_SET_LISTPACK: u8 = 17;
    pub const LIST_LISTPACKS: u8 = 18;
    /// Adds the counters.
    pub const STREAM_2: u8 = 19;
    pub const SET_LISTPACK: u8 = 20;
    /// Adds the time when each consumer was active.
    pub const STREAM_3: u8 = 21;
    pub const VALKEY_HASH_WITH_TTLS: u8 = 22;
    /// The release candidates of Redis 7.4 did not start a hash with its first expiry time.
    pub const HASH_WITH_TTLS_PRERELEASE: u8 = 22;
    pub const HASH_LISTPACK_WITH_TTLS_PRERELEASE: u8 = 23;
    pub const HASH_WITH_TTLS: u8 = 24;
    pub const HASH_LISTPACK_WITH_TTLS: u8 = 25;
    /// Adds the IDs of idempotent producers.
    pub const STREAM_4: u8 = 26;
    /// Adds pending entries without an owner.
    pub const STREAM_5: u8 = 27;
    pub const ARRAY: u8 = 28;
    pub const TEMPLATE_LISTPACK: u8 = 29;
    pub const TEMPLATE_LISTPACK_BY_ID: u8 = 30;
    pub const TEMPLATE_ARRAY: u8 = 31;
    pub const TEMPLATE_ARRAY_BY_ID: u8 = 32;
    pub const ROARING_BITMAP: u8 = 33;
    pub const SET_LISTPACK_WITH_TTLS: u8 = 34;
    pub const SET_WITH_TTLS: u8 = 35;
}
