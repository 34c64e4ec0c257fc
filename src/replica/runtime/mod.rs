//! The threads and the I/O around a member.

pub mod compaction;
pub mod digest;
pub mod driver;
pub mod fetch;
pub mod handle;
pub mod inbox;
pub mod shared;
pub mod transport;
pub mod watchdog;
