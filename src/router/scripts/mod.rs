//! What a node does for scripts outside its replica's thread.

pub mod cache;
pub(super) mod compile;
pub(super) mod threads;
