//! What is done with keys.

use super::http::{AttemptError, NodeRequest, NodeResponse};
use super::routes::Target;
use super::upload::CHUNK_SIZE;
use super::{Client, MAX_BUFFERED_BYTES, MAX_KEY_LEN, ResumePoint};
pub use crate::cluster::view::Condition;
use crate::cluster::view::{BatchBody, BatchOp, BatchReply, ListPage, ListedKey};
use crate::error::{Error, ErrorCode, Result};
use std::io::Cursor;
use std::time::Duration;
use ureq::http::Method;

/// So many keys of a list are fetched at once.
const PAGE: usize = 1000;

/// How to put.
#[derive(Clone, Default)]
pub struct PutOptions<'a> {
    /// What comes back as `Content-Type`; `application/octet-stream` if absent. A second line comes back as `Content-Encoding`.
    pub content_type: Option<String>,
    /// The record expires after this time.
    pub ttl: Option<Duration>,
    /// What must hold.
    pub condition: Condition,
    /// Told how many bytes of a long value are there, those of an earlier put included; it starts over when the put begins anew.
    pub progress: Option<&'a (dyn Fn(u64) + Sync)>,
    /// What a long value is called while it is on its way, so that another put of the same name goes on from there; 1 to 128 bytes.
    /// It has to name this value and no other.
    pub upload_id: Option<String>,
}

/// What a put did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PutResponse {
    /// The new version.
    pub version: u64,
    /// True if the key did not exist before.
    pub created: bool,
}

/// A record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// The value.
    pub bytes: Vec<u8>,
    /// Its version.
    pub version: u64,
    /// Its content type; empty if the node named none.
    pub content_type: String,
}

impl Client {
    /// Stores `value` under `key`.
    ///
    /// Errors: `UnknownOutcome` if it may have been written; all others: it was not.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<PutResponse> {
        self.put_with(key, value, PutOptions::default())
    }

    /// The same with options. Errors: also `ConditionFailed`.
    pub fn put_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        options: PutOptions<'_>,
    ) -> Result<PutResponse> {
        let (key, value) = (validate_key(key.as_ref())?, value.as_ref());
        if value.len() > CHUNK_SIZE {
            return self.put_file(key, &mut Cursor::new(value), options);
        }
        let request =
            NodeRequest::write(Method::PUT, key_path(key) + &options.ttl('?'), &[ErrorCode::ConditionFailed]);
        self.execute_write(Target::Key(key), options.apply_to(request, value), |answer| {
            parse_put_response(&answer)
        })
    }

    /// Stores `value` under `key` if that still has this version, or does not exist where that is `None`. `None` if it was changed
    /// meanwhile, and nothing was written.
    pub fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        version: Option<u64>,
        value: impl AsRef<[u8]>,
    ) -> Result<Option<PutResponse>> {
        let condition = version.map_or(Condition::Absent, Condition::Version);
        match self.put_with(key, value, PutOptions { condition, ..PutOptions::default() }) {
            Err(error) if error.code() == ErrorCode::ConditionFailed => Ok(None),
            stored => stored.map(Some),
        }
    }

    /// The record of `key`, if it exists.
    ///
    /// Errors: `TooLarge` for a value above [`MAX_HELD`]; `Damaged` if it does not match its checksum.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        let Some(mut download) = self.download(key, false, ResumePoint::default())? else { return Ok(None) };
        let info = download.info().clone();
        if info.size > MAX_BUFFERED_BYTES {
            let detail = format!("the value has {} bytes, too many to hold in memory", info.size);
            return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("read it as a stream"));
        }
        let (mut bytes, mut length) = (vec![0; info.size as usize], 0);
        loop {
            match download.read(&mut bytes[length..])? {
                0 => break,
                count => length += count,
            }
        }
        Ok(Some(Value { bytes, version: info.version, content_type: info.content_type }))
    }

    /// Removes `key`; false if it did not exist.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.delete_if(key, Condition::Any)
    }

    /// The same under a condition. Errors: also `ConditionFailed`.
    pub fn delete_if(&self, key: impl AsRef<[u8]>, condition: Condition) -> Result<bool> {
        let key = validate_key(key.as_ref())?;
        let settled_by = &[ErrorCode::ConditionFailed, ErrorCode::NotFound];
        let mut request = NodeRequest::write(Method::DELETE, key_path(key), settled_by);
        request.headers.extend(header_of(condition));
        Ok(not_found_as_none(self.execute_write(Target::Key(key), request, |_| Ok(())))?.is_some())
    }

    /// The keys that begin with `prefix`, in byte order.
    pub fn scan(&self, prefix: impl AsRef<[u8]>) -> Scan<'_> {
        let prefix = prefix.as_ref().to_owned();
        Scan { client: self, prefix, after: Some(Vec::new()), page: Vec::new().into_iter() }
    }

    /// Applies all operations of a batch, or none. All keys must lie in one slot.
    ///
    /// Errors: `ConditionFailed`; `CrossSlot`; as [`Client::put`].
    pub fn batch(&self, body: &BatchBody) -> Result<BatchReply> {
        let first = body.ops.first().map(|op| match op {
            BatchOp::Put { key, .. } | BatchOp::Delete { key } | BatchOp::Check { key, .. } => &key.0,
        });
        let json = super::admin::encode_json(body)?;
        let request = NodeRequest::write(Method::POST, "/batch", &[ErrorCode::ConditionFailed]);
        let target = first.map_or(Target::Any, |key| Target::Key(key));
        self.execute_write(target, request.body("application/json", &json), NodeResponse::json)
    }
}

/// Keys in byte order, fetched as they are asked for; ends after the last one or the first error.
pub struct Scan<'a> {
    client: &'a Client,
    prefix: Vec<u8>,
    /// Where the next page begins, unless this is the last one.
    after: Option<Vec<u8>>,
    page: std::vec::IntoIter<ListedKey>,
}

impl Scan<'_> {
    /// Only keys behind this one.
    pub fn after(mut self, key: impl AsRef<[u8]>) -> Self {
        self.after = Some(key.as_ref().to_owned());
        self
    }
}

impl Iterator for Scan<'_> {
    type Item = Result<ListedKey>;

    fn next(&mut self) -> Option<Result<ListedKey>> {
        loop {
            if let Some(listed) = self.page.next() {
                return Some(Ok(listed));
            }
            let (prefix, after) = (percent_encode(&self.prefix), percent_encode(&self.after.take()?));
            let request = NodeRequest::idempotent(
                Method::GET,
                format!("/kv?prefix={prefix}&after={after}&limit={PAGE}"),
            );
            let page: ListPage = match self.client.execute(Target::Any, &request, NodeResponse::json) {
                Ok(page) => page,
                Err(error) => return Some(Err(error)),
            };
            (self.page, self.after) = (page.keys.into_iter(), page.after.map(|key| key.0));
        }
    }
}

/// The header that states a condition.
fn header_of(condition: Condition) -> Option<(&'static str, String)> {
    match condition {
        Condition::Any => None,
        Condition::Absent => Some(("If-None-Match", "*".to_owned())),
        Condition::Exists => Some(("If-Match", "*".to_owned())),
        Condition::Version(version) => Some(("If-Match", format!("\"{version}\""))),
    }
}

impl PutOptions<'_> {
    /// The time to live as a part of the query.
    pub(super) fn ttl(&self, joint: char) -> String {
        self.ttl.map_or_else(String::new, |ttl| format!("{joint}ttl={}ms", ttl.as_millis().max(1)))
    }

    /// Adds a value, and what the headers say of it.
    pub(super) fn apply_to<'a>(&self, request: NodeRequest<'a>, value: &'a [u8]) -> NodeRequest<'a> {
        let types = self.content_type.as_deref().unwrap_or("application/octet-stream");
        let (content_type, encoding) = types.split_once('\n').unwrap_or((types, ""));
        let mut request = request.body(content_type, value);
        request
            .headers
            .extend(Some(("Content-Encoding", encoding.to_owned())).filter(|(_, it)| !it.is_empty()));
        request.headers.extend(header_of(self.condition));
        request
    }
}

/// What the answer to a put says.
pub(super) fn parse_put_response(answer: &NodeResponse) -> Result<PutResponse, AttemptError> {
    let version = answer.parse_header("ETag").ok_or_else(|| {
        Error::new(ErrorCode::UnknownOutcome, "the value was taken, but no version was named")
            .hint("read it back")
    })?;
    Ok(PutResponse { version, created: answer.status() == 201 })
}

/// A key that does not exist is no error.
pub(super) fn not_found_as_none<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.code() == ErrorCode::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// A key that a node can take. Checked here because an empty one would be another path.
pub(super) fn validate_key(key: &[u8]) -> Result<&[u8]> {
    let kind = match key.len() {
        0 => ErrorCode::KeyEmpty,
        1..=MAX_KEY_LEN => return Ok(key),
        _ => ErrorCode::KeyTooLong,
    };
    Err(Error::new(kind, format!("the key has {} bytes", key.len())).hint("a key has 1 to 4096 bytes"))
}

/// The path of `key`'s resource.
pub(super) fn key_path(key: &[u8]) -> String {
    format!("/kv/{}", percent_encode(key))
}

/// Encodes all but letters, digits, `-`, `_` and `~` (RFC 3986), so that `bytes` are one path segment, or one value in a query. A
/// segment of dots would be taken for a folder if they stood there plainly.
pub(super) fn percent_encode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for byte in bytes {
        match char::from(*byte) {
            plain if plain.is_ascii_alphanumeric() || "-_~".contains(plain) => text.push(plain),
            _ => text += &format!("%{byte:02X}"),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_could_be_misread_is_encoded() {
        assert_eq!(percent_encode(b"aZ0-_~"), "aZ0-_~");
        assert_eq!(percent_encode(b"a/b c%\0\xff"), "a%2Fb%20c%25%00%FF");
        assert_eq!(percent_encode("🐈".as_bytes()), "%F0%9F%90%88");
        assert_eq!((key_path(b"..").as_str(), key_path(b"A").as_str()), ("/kv/%2E%2E", "/kv/A"));
    }
}
