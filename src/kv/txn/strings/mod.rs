//! Strings that take more than one row: large ones, and those that are modified in place.

pub mod blocks;
pub mod chunks;
