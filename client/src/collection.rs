//! Reading hashes, lists, sets, sorted sets and streams. Use a Redis client to write them.

use crate::Client;
use crate::api::{CollectionPage, KeyType};
use crate::error::{Error, ErrorCode, Result};
use crate::http::{NodeRequest, NodeResponse};
use crate::kv::{key_path, not_found_as_none, percent_encode};
use crate::routes::Target;
use ureq::http::Method;

impl Client {
    /// Returns a page of the collection `key`, or `None` if the key does not exist. `cursor` comes from the
    /// previous page. If `allow_stale` is set, any replica may serve the read.
    ///
    /// The collection may change between pages. Pages with the same version are consistent with each other.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::BadRequest`] if the key holds a string, or if the cursor is invalid.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// let mut cursor = None;
    /// while let Some(page) = client.collection_page("queue", cursor.as_deref(), false)? {
    ///     println!("{:?}", page.items);
    ///     cursor = page.cursor;
    ///     if cursor.is_none() {
    ///         break;
    ///     }
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn collection_page(
        &self,
        key: impl AsRef<[u8]>,
        cursor: Option<&str>,
        allow_stale: bool,
    ) -> Result<Option<CollectionPage>> {
        let key = &self.stored_key(key.as_ref())?;
        let (target, consistency) =
            if allow_stale { (Target::Replica(key), "stale") } else { (Target::Key(key), "linearizable") };
        let cursor =
            cursor.map(|text| format!("&cursor={}", percent_encode(text.as_bytes()))).unwrap_or_default();
        let path = format!("{}?consistency={consistency}{cursor}", key_path(key));
        let request = NodeRequest::idempotent(Method::GET, path);
        not_found_as_none(self.execute(target, &request, |response| match key_type(&response) {
            KeyType::String => {
                Err(Error::new(ErrorCode::BadRequest, "the key holds a string, not a collection").into())
            }
            _ => response.unlimited().json(),
        }))
    }
}

/// Returns the key type reported in the response headers.
pub(crate) fn key_type(response: &NodeResponse) -> KeyType {
    response.header("Catstore-Type").and_then(KeyType::from_name).unwrap_or_default()
}
