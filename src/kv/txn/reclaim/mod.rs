//! Deletes expired, evicted and unreferenced rows, a bounded number at a time.

pub mod cleanup;
pub mod eviction;
pub mod expiry;
mod flush;
pub mod garbage;
mod recent_reads;
pub mod uploads;
