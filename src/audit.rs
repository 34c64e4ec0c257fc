//! The audit trail: a log line for each request that deletes or replaces many keys, and for each change of the topology.

use std::fmt::Display;

/// The log target. It is enabled at every level of `RUST_LOG`, unless that names it.
pub const TARGET: &str = "audit";

/// Logs that `who` has done or asked for `what`. Neither may contain a secret or a line break.
pub fn record(who: impl Display, what: impl Display) {
    log::info!(target: TARGET, "{who}: {what}");
}
