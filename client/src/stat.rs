//! Reading the metadata of a key without downloading its value.

use crate::Client;
use crate::api::KeyType;
use crate::collection::key_type;
use crate::error::Result;
use crate::http::NodeRequest;
use crate::kv::{key_path, not_found_as_none};
use crate::routes::Target;
use std::time::Duration;
use ureq::http::Method;

/// The metadata of a key, as returned by [`Client::stat`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyStat {
    /// The type of the key.
    pub key_type: KeyType,
    /// The number of elements, or `None` for a string.
    pub length: Option<u64>,
    /// Size of the value in bytes. For a collection, the approximate size of its contents.
    pub size: u64,
    /// Version of the value.
    pub version: u64,
    /// Content type of the value. Empty for a collection.
    pub content_type: String,
    /// Time of the last write, as an HTTP date such as `Sun, 06 Nov 1994 08:49:37 GMT`.
    pub last_modified: Option<String>,
    /// Remaining time to live, or `None` if the key does not expire.
    pub ttl: Option<Duration>,
}

impl Client {
    /// Returns the metadata of `key`, or `None` if it does not exist. The read is linearizable.
    ///
    /// # Errors
    ///
    /// Fails if the key is invalid, the token may not read it, or its group is unavailable.
    pub fn stat(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyStat>> {
        let key = &self.stored_key(key.as_ref())?;
        // Request one byte instead of using HEAD, whose error responses have no problem document.
        let mut request = NodeRequest::idempotent(Method::GET, key_path(key));
        request.headers.push(("Range", "bytes=0-0".to_owned()));
        not_found_as_none(self.execute(Target::Key(key), &request, |response| {
            // An empty value has no range, so it is returned in full.
            let size = match response.header("Content-Range") {
                Some(range) => range.rsplit_once('/').and_then(|(_, size)| size.parse().ok()),
                None => {
                    response.parse_header("Catstore-Size").or_else(|| response.parse_header("Content-Length"))
                }
            };
            let key_type = key_type(&response);
            let content_type =
                if key_type == KeyType::String { response.header("Content-Type") } else { None };
            let (Some(size), Some(version)) = (size, response.parse_header("ETag")) else {
                return Err(response.protocol_error("the response lacks a version or a length").into());
            };
            let stat = KeyStat {
                key_type,
                length: response.parse_header("Catstore-Length"),
                size,
                version,
                content_type: content_type.unwrap_or_default().to_owned(),
                last_modified: response.header("Last-Modified").map(str::to_owned),
                ttl: response.parse_header("Catstore-TTL-Ms").map(Duration::from_millis),
            };
            // Consume the body so that the connection can be reused. A page with a huge element is too long for that.
            let _ = response.bytes();
            Ok(stat)
        }))
    }
}
