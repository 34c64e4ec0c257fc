//! Key-value operations: put, get, delete, scan and batch.

pub use crate::api::Condition;
use crate::api::{BatchBody, BatchOp, BatchReply, ListPage, ListedKey};
use crate::error::{Error, ErrorCode, Result};
use crate::http::{AttemptError, NodeRequest, NodeResponse};
use crate::routes::Target;
use crate::upload::CHUNK_SIZE;
use crate::{Client, MAX_BUFFERED_BYTES, ResumePoint};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};
use std::io::Cursor;
use std::time::Duration;
use ureq::http::Method;

/// Number of keys that a scan fetches per request.
const SCAN_PAGE_SIZE: usize = 1000;
/// The room that a URL has for an encoded prefix and an encoded cursor.
pub(crate) const MAX_QUERY_LEN: usize = 65_000;
/// A prefix of this length fits beside any key, even if all their bytes are escaped.
const SHORTENED_PREFIX_LEN: usize = MAX_QUERY_LEN / 3 - crate::MAX_KEY_LEN - 3;

/// Bytes to percent-encode: all except the unreserved characters of RFC 3986. Dots are encoded as well, so
/// that the keys `.` and `..` are not treated as relative path segments.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'~');

/// Options for [`Client::put_with`] and [`Client::put_file`].
#[derive(Clone, Default)]
pub struct PutOptions<'a> {
    /// The `Content-Type` to store with the value. Defaults to `application/octet-stream`. Text after a
    /// newline is stored as the `Content-Encoding`.
    pub content_type: Option<String>,
    /// Time to live, with millisecond resolution. By default, the key does not expire.
    pub ttl: Option<Duration>,
    /// The precondition for the write. By default, the write is unconditional.
    pub condition: Condition,
    /// Called during a chunked upload with the number of bytes uploaded so far, including any that were stored
    /// before the upload was resumed. The count starts over if the upload has to restart.
    pub progress: Option<&'a (dyn Fn(u64) + Sync)>,
    /// Identifies a chunked upload, so that a later put with the same ID can resume it. Must be 1 to 128
    /// bytes long and must not be reused for different content. Defaults to a random ID.
    pub upload_id: Option<String>,
}

/// The result of a successful put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct PutResponse {
    /// The version assigned to the value.
    pub version: u64,
    /// Whether the key was created rather than overwritten.
    pub created: bool,
}

/// A value and its metadata, as returned by [`Client::get`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Value {
    /// The contents of the value.
    pub bytes: Vec<u8>,
    /// The version, which changes with every write to the key. See [`Client::compare_and_swap`].
    pub version: u64,
    /// The content type, or an empty string if the node sent none.
    pub content_type: String,
}

impl Client {
    /// Stores `value` under `key`, replacing any existing value. Values larger than 1 MiB are uploaded in
    /// chunks.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::UnknownOutcome`] means that the write may or may not have been applied. Any other error,
    /// such as [`ErrorCode::ValueTooLarge`] or [`ErrorCode::DiskFull`], means that it was not.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// let response = client.put("A", "happy")?;
    /// println!("stored version {}", response.version);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<PutResponse> {
        self.put_with(key, value, PutOptions::default())
    }

    /// Like [`Client::put`], but with a content type, a TTL or a precondition.
    ///
    /// # Errors
    ///
    /// As for [`Client::put`]. Also returns [`ErrorCode::ConditionFailed`] if the precondition does not hold.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// use catstore_client::{Condition, PutOptions};
    /// use std::time::Duration;
    ///
    /// // Create a key that expires after an hour, unless it already exists.
    /// let options = PutOptions {
    ///     ttl: Some(Duration::from_secs(3600)),
    ///     condition: Condition::Absent,
    ///     ..PutOptions::default()
    /// };
    /// client.put_with("session/42", "alice", options)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn put_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        options: PutOptions<'_>,
    ) -> Result<PutResponse> {
        let value = value.as_ref();
        if value.len() > CHUNK_SIZE {
            return self.put_file(key, &mut Cursor::new(value), options);
        }
        let key = &self.stored_key(key.as_ref())?;
        let request = NodeRequest::write(
            Method::PUT,
            key_path(key) + &options.ttl_query('?'),
            &[ErrorCode::ConditionFailed],
        );
        self.execute_write(Target::Key(key), options.apply_to(request, value), |response| {
            parse_put_response(&response)
        })
    }

    /// Stores `value` only if `key` currently has the given `version`. A `version` of `None` requires that
    /// the key does not exist.
    ///
    /// Returns `None`, without writing, if the comparison fails.
    ///
    /// # Errors
    ///
    /// See [`Client::put`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// // Append to a value without losing concurrent updates.
    /// loop {
    ///     let current = client.get("log")?;
    ///     let version = current.as_ref().map(|value| value.version);
    ///     let mut bytes = current.map(|value| value.bytes).unwrap_or_default();
    ///     bytes.extend_from_slice(b"fed the cat\n");
    ///     if client.compare_and_swap("log", version, bytes)?.is_some() {
    ///         break;
    ///     }
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        version: Option<u64>,
        value: impl AsRef<[u8]>,
    ) -> Result<Option<PutResponse>> {
        let condition = version.map_or(Condition::Absent, Condition::Version);
        match self.put_with(key, value, PutOptions { condition, ..PutOptions::default() }) {
            Err(error) if error.code() == ErrorCode::ConditionFailed => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns the value of `key`, or `None` if the key does not exist. The read is linearizable.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::RequestTooLarge`] if the value is larger than [`MAX_BUFFERED_BYTES`]. Use
    ///   [`Client::download`] instead.
    /// - [`ErrorCode::BadRequest`] if the key is a collection. Use [`Client::collection_page`] instead.
    /// - [`ErrorCode::Corrupt`] if the value does not match its checksum.
    /// - [`ErrorCode::Conflict`] if the transfer was interrupted and the value changed before it could
    ///   resume.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// match client.get("A")? {
    ///     Some(value) => println!("A is {}", String::from_utf8_lossy(&value.bytes)),
    ///     None => println!("A does not exist"),
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        let Some(mut download) = self.download(key, false, ResumePoint::default())? else { return Ok(None) };
        let metadata = download.metadata().clone();
        if metadata.size > MAX_BUFFERED_BYTES {
            let detail = format!("the value is too large to buffer in memory ({} bytes)", metadata.size);
            return Err(
                Error::new(ErrorCode::RequestTooLarge, detail).hint("stream it with `Client::download`")
            );
        }
        let mut bytes = vec![0; metadata.size as usize];
        let mut length = 0;
        loop {
            match download.read(&mut bytes[length..])? {
                0 => break,
                count => length += count,
            }
        }
        Ok(Some(Value { bytes, version: metadata.version, content_type: metadata.content_type }))
    }

    /// Deletes `key` and returns whether it existed.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::UnknownOutcome`] means that the key may or may not have been deleted. Any other error
    /// means that it was not.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// client.put("A", "happy")?;
    /// assert!(client.delete("A")?);
    /// assert!(!client.delete("A")?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.delete_if(key, Condition::Any)
    }

    /// Like [`Client::delete`], but only if `condition` holds.
    ///
    /// # Errors
    ///
    /// As for [`Client::delete`]. Also returns [`ErrorCode::ConditionFailed`] if the condition does not hold.
    pub fn delete_if(&self, key: impl AsRef<[u8]>, condition: Condition) -> Result<bool> {
        let key = &self.stored_key(key.as_ref())?;
        let definitive_errors = &[ErrorCode::ConditionFailed, ErrorCode::NotFound];
        let mut request = NodeRequest::write(Method::DELETE, key_path(key), definitive_errors);
        request.headers.extend(condition_header(condition));
        Ok(not_found_as_none(self.execute_write(Target::Key(key), request, |_| Ok(())))?.is_some())
    }

    /// Returns an iterator over the keys that start with `prefix`, in byte order.
    ///
    /// Keys are fetched lazily, one page at a time. A scan is not a snapshot: it may or may not see
    /// concurrent writes. If a request fails, the iterator yields the error and ends.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// for entry in client.scan("photos/") {
    ///     let entry = entry?;
    ///     println!("{}: {} bytes", String::from_utf8_lossy(&entry.key.0), entry.size);
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn scan(&self, prefix: impl AsRef<[u8]>) -> Scan<'_> {
        let prefix = self.stored_prefix(prefix.as_ref());
        Scan { client: self, prefix, after: Some(Vec::new()), page: Vec::new().into_iter() }
    }

    /// Applies a batch of operations atomically.
    ///
    /// All keys must hash to the same slot. To ensure this, give them the same hash tag: if a key contains
    /// `{tag}`, only the tag is hashed.
    ///
    /// # Errors
    ///
    /// As for [`Client::put`], and:
    ///
    /// - [`ErrorCode::ConditionFailed`] if a [`BatchOp::Check`] fails.
    /// - [`ErrorCode::CrossSlot`] if the keys hash to different slots.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// use catstore_client::api::{BatchBody, BatchOp, JsonBytes};
    ///
    /// let bytes = |text: &str| JsonBytes(text.into());
    /// let ops = vec![
    ///     BatchOp::Delete { key: bytes("{user:1}/cart") },
    ///     BatchOp::Put { key: bytes("{user:1}/order"), value: bytes("tuna"), content_type: None, ttl: None },
    /// ];
    /// client.batch(&BatchBody { ops })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn batch(&self, body: &BatchBody) -> Result<BatchReply> {
        let body = &*self.stored_batch(body)?;
        let first = body.ops.first().map(|op| match op {
            BatchOp::Put { key, .. } | BatchOp::Delete { key } | BatchOp::Check { key, .. } => &key.0,
        });
        let json = crate::http::encode_json(body)?;
        let request = NodeRequest::write(Method::POST, "/batch", &[ErrorCode::ConditionFailed]);
        let target = first.map_or(Target::Any, |key| Target::Key(key));
        self.execute_write(target, request.body("application/json", &json), NodeResponse::json)
    }
}

/// An iterator over keys in byte order. Created by [`Client::scan`].
pub struct Scan<'a> {
    client: &'a Client,
    prefix: Vec<u8>,
    /// The stored key after which the next page starts, or `None` if there are no more pages.
    after: Option<Vec<u8>>,
    page: std::vec::IntoIter<ListedKey>,
}

impl Scan<'_> {
    /// Starts the scan after `key`. Call this before iterating.
    pub fn after(mut self, key: impl AsRef<[u8]>) -> Self {
        self.after = Some(self.client.stored_prefix(key.as_ref()));
        self
    }
}

impl Iterator for Scan<'_> {
    type Item = Result<ListedKey>;

    fn next(&mut self) -> Option<Result<ListedKey>> {
        loop {
            if let Some(entry) = self.page.next() {
                return Some(Ok(ListedKey { key: self.client.key_name(entry.key), ..entry }));
            }
            let mut prefix = percent_encode(&self.prefix);
            let after = percent_encode(&self.after.take()?);
            if prefix.len() + after.len() > MAX_QUERY_LEN {
                prefix = percent_encode(&self.prefix[..self.prefix.len().min(SHORTENED_PREFIX_LEN)]);
            }
            let request = NodeRequest::idempotent(
                Method::GET,
                format!("/kv?prefix={prefix}&after={after}&limit={SCAN_PAGE_SIZE}"),
            );
            let mut page: ListPage = match self.client.execute(Target::Any, &request, NodeResponse::json) {
                Ok(page) => page,
                Err(error) => return Some(Err(error)),
            };
            // A shortened prefix selects more keys.
            page.keys.retain(|listed| listed.key.0.starts_with(&self.prefix));
            self.page = page.keys.into_iter();
            self.after =
                page.after.map(|key| key.0).filter(|key| key.starts_with(&self.prefix) || *key < self.prefix);
        }
    }
}

/// Returns the HTTP precondition header for `condition`.
fn condition_header(condition: Condition) -> Option<(&'static str, String)> {
    match condition {
        Condition::Any => None,
        Condition::Absent => Some(("If-None-Match", "*".to_owned())),
        Condition::Exists => Some(("If-Match", "*".to_owned())),
        Condition::Version(version) => Some(("If-Match", format!("\"{version}\""))),
    }
}

impl PutOptions<'_> {
    /// Formats the TTL as a query parameter preceded by `separator`. Returns an empty string if there is no
    /// TTL.
    pub(crate) fn ttl_query(&self, separator: char) -> String {
        self.ttl.map_or_else(String::new, |ttl| format!("{separator}ttl={}ms", ttl.as_millis().max(1)))
    }

    /// Adds the body and the content and precondition headers to `request`.
    pub(crate) fn apply_to<'a>(&self, request: NodeRequest<'a>, value: &'a [u8]) -> NodeRequest<'a> {
        let content_headers = self.content_type.as_deref().unwrap_or_default();
        let (content_type, encoding) = content_headers.split_once('\n').unwrap_or((content_headers, ""));
        let content_type = if content_type.is_empty() { "application/octet-stream" } else { content_type };
        let mut request = request.body(content_type, value);
        request.headers.extend(
            Some(("Content-Encoding", encoding.to_owned())).filter(|(_, encoding)| !encoding.is_empty()),
        );
        request.headers.extend(condition_header(self.condition));
        request
    }
}

pub(crate) fn parse_put_response(response: &NodeResponse) -> Result<PutResponse, AttemptError> {
    let version = response.parse_header("ETag").ok_or_else(|| {
        Error::new(ErrorCode::UnknownOutcome, "the write was accepted, but the response has no version")
            .hint("read the key to check the result")
    })?;
    Ok(PutResponse { version, created: response.status() == 201 })
}

/// Converts [`ErrorCode::NotFound`] to `Ok(None)`.
pub(crate) fn not_found_as_none<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.code() == ErrorCode::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the URL path of `key`.
pub(crate) fn key_path(key: &[u8]) -> String {
    format!("/kv/{}", percent_encode(key))
}

/// Encodes `bytes` as a single path segment or query value.
pub(crate) fn percent_encode(bytes: &[u8]) -> String {
    percent_encoding::percent_encode(bytes, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_bytes_and_dots_are_percent_encoded() {
        assert_eq!(percent_encode(b"aZ0-_~"), "aZ0-_~");
        assert_eq!(percent_encode(b"a/b c%\0\xff"), "a%2Fb%20c%25%00%FF");
        assert_eq!(percent_encode("🐈".as_bytes()), "%F0%9F%90%88");
        assert_eq!((key_path(b"..").as_str(), key_path(b"A").as_str()), ("/kv/%2E%2E", "/kv/A"));
    }
}
