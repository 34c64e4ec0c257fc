//! The result of a deletion by prefix.

use super::json::JsonBytes;
use crate::error::Error;
use serde::{Deserialize, Serialize};

/// The response to `DELETE /kv?prefix=P`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedKeys {
    /// The number of keys that this request deleted.
    pub deleted: u64,
    /// The cursor for the next request. Present only if the request had a `limit` and more keys may remain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<JsonBytes>,
}

impl DeletedKeys {
    /// Returns the error for a deletion that failed with `error` after it had deleted `deleted` keys.
    pub fn partial_failure(deleted: u64, error: Error) -> Error {
        if deleted == 0 {
            return error;
        }
        let progress = format!("at least {deleted} keys were deleted, others may remain");
        Error::partially_applied(&progress, &error).hint("repeat the deletion")
    }
}
