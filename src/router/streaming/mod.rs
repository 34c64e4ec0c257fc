//! Values and replies that are too large to hold in memory.

pub(super) mod chunks;
pub(super) mod leases;
pub(super) mod pieces;
pub(super) mod upload;
