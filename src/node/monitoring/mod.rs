//! What a node says about itself and its cluster.

pub(super) mod health;
pub mod metrics;
pub(super) mod refusals;
pub(super) mod reports;
