//! Values and replies that are too large to hold in memory.
//!
//! A large value is written one chunk at a time, by an [`upload`]. A reply refers to a large value or
//! collection instead of containing it, and holds a *pin* that keeps its rows readable. The [`Reader`]
//! fetches the rest on demand, from this node's replica, or from the node that keeps the pin under one of its
//! [`leases`]. A [`download`] reads ahead.

pub(super) mod download;
mod leases;
mod reader;
pub(super) mod upload;

pub use leases::DOWNLOAD_TIMEOUT_MS;
pub use reader::Reader;
pub(super) use reader::pin_snapshot;
