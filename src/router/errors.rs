//! Errors that several parts of the router report.

use crate::api::slots::database_of_slot;
use crate::error::{Error, ErrorCode};
use crate::kv::{self, Transaction};

/// The hint for errors that are caused by unreachable workers.
pub const NO_QUORUM_HINT: &str = "run `catstore status` to see which nodes are missing, and why; \
                                  if a majority is permanently lost, it names a member for `catstore promote`";

/// Returns the error for a group without a reachable leader.
pub fn no_leader(group: u32) -> Error {
    Error::new(ErrorCode::NoQuorum, format!("group {group} has no leader that this node can reach"))
        .hint(NO_QUORUM_HINT)
}

pub fn moved() -> Error {
    Error::new(ErrorCode::Moved, "the key is served by a different worker")
        .hint("refresh your routes from /cluster")
}

pub(super) fn cross_slot(transaction: &Transaction) -> Error {
    let first = database_of_slot(transaction.home_slot());
    let second = transaction.slots().map(database_of_slot).find(|database| *database != first);
    let detail = "Keys in request don't hash to the same slot and belong to different groups";
    kv::cross_slot(detail, [first, second.unwrap_or(first)])
}

/// Returns the error for a reply that does not match its command, which may have been applied.
pub(super) fn unexpected_reply() -> Error {
    Error::new(ErrorCode::UnknownOutcome, "the replica's reply does not match the request")
        .hint("check that the Catstore-Request-Id was not used for another request")
}

/// Returns the error for a request that needs a routing table which this node does not have yet.
pub fn no_routes() -> Error {
    Error::new(ErrorCode::Starting, "this node has not loaded the routing table yet")
        .hint("retry in a moment, or use another node")
}
