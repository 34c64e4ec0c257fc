//! Deletes expired and unreferenced rows, a bounded number at a time.

pub mod cleanup;
pub mod garbage;
