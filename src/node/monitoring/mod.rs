//! What a node says about itself and its cluster.

pub(super) mod failed_logins;
pub(super) mod health;
pub mod metrics;
pub(super) mod reports;
