//! Deletion by prefix.

use crate::Client;
use crate::api::DeletedKeys;
use crate::error::{Error, ErrorCode, Result};
use crate::http::{NodeRequest, NodeResponse};
use crate::kv::{MAX_QUERY_LEN, percent_encode};
use crate::routes::Target;
use ureq::http::Method;

/// Maximum number of keys deleted per request. The limit keeps each request short.
const KEYS_PER_REQUEST: usize = 1000;

impl Client {
    /// Deletes every key that starts with `prefix`, and returns the number of keys deleted.
    ///
    /// The deletion is not atomic. Keys are deleted in batches, and a key that is written concurrently may or may
    /// not be deleted. The [timeout](crate::ClientBuilder::timeout) applies to each batch.
    ///
    /// # Errors
    ///
    /// - [`BadRequest`](ErrorCode::BadRequest) if `prefix` is empty.
    /// - [`UnknownOutcome`](ErrorCode::UnknownOutcome) if some keys may have been deleted and others
    ///   may remain. Call the method again to finish. Any other error means that nothing was deleted.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// let count = client.delete_prefix("sessions/")?;
    /// println!("deleted {count} sessions");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<u64> {
        // The server cannot check this: the stored form of an empty prefix selects a whole database.
        if prefix.as_ref().is_empty() {
            return Err(Error::new(ErrorCode::BadRequest, "the prefix is empty; nothing was deleted"));
        }
        let prefix = percent_encode(&self.stored_prefix(prefix.as_ref()));
        let mut after = String::new();
        let mut deleted = 0;
        loop {
            // A request with an unknown outcome is not resent. Otherwise, the original request could be executed
            // after this method has reported success, and delete keys that the caller has written since.
            let path = format!("/kv?prefix={prefix}&after={after}&limit={KEYS_PER_REQUEST}");
            let request = NodeRequest::write(Method::DELETE, path, &[]);
            let page: DeletedKeys = self
                .execute(Target::Any, &request, NodeResponse::json)
                .map_err(|error| DeletedKeys::partial_failure(deleted, error))?;
            deleted += page.deleted;
            match page.after {
                Some(key) => after = percent_encode(&key.0),
                None => return Ok(deleted),
            }
            // The cursor only saves time, because the keys before it are gone.
            if prefix.len() + after.len() > MAX_QUERY_LEN {
                after.clear();
            }
        }
    }
}
