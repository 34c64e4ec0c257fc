//! What is remembered for clients and routers between their requests.

pub(super) mod deletions;
pub mod quotas;
pub mod receipts;
pub(super) mod scan_cursors;
pub mod sessions;
