//! Builds responses: text, JSON and stored values, with their headers and their memory accounting.

use super::params::{DEFAULT_CONTENT_TYPE, TEXT_CONTENT_TYPE};
use super::{conditions, error};
use crate::error::{Error, ErrorCode};
use crate::limits::{Reservation, UNCHARGED_BYTES, pools};
use crate::store::record::{CHUNK_SIZE, Meta};
use actix_web::HttpResponse;
use actix_web::body::{BodySize, BoxBody, MessageBody, SizedStream};
use actix_web::http::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_RANGE, CONTENT_SECURITY_POLICY, CONTENT_TYPE,
    CROSS_ORIGIN_RESOURCE_POLICY, ETAG, HeaderMap, HeaderName, HeaderValue, HttpDate, LAST_MODIFIED, RANGE,
    X_CONTENT_TYPE_OPTIONS,
};
use actix_web::http::{Method, StatusCode};
use bytes::Bytes;
use futures_util::stream;
use serde::Serialize;
use std::convert::Infallible;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

/// `Catstore-Checksum`: the CRC-32 of the complete value.
const CHECKSUM: HeaderName = HeaderName::from_static("catstore-checksum");
/// `Catstore-Applied-Lag`: how many milliseconds a stale read may lag behind the leader, or `unknown`.
const LAG: HeaderName = HeaderName::from_static("catstore-applied-lag");
/// `Catstore-TTL-Ms`: the remaining time to live of a key, in milliseconds.
pub const TTL: HeaderName = HeaderName::from_static("catstore-ttl-ms");
/// `Catstore-Type`: the type of a key, as the Redis `TYPE` command reports it.
pub const TYPE: HeaderName = HeaderName::from_static("catstore-type");
/// `Catstore-Length`: the number of elements of a collection.
const LENGTH: HeaderName = HeaderName::from_static("catstore-length");
/// `Catstore-Size`: the approximate size of a collection in bytes.
const SIZE: HeaderName = HeaderName::from_static("catstore-size");
/// Larger bodies are passed to actix in slices of this size. Each connection buffers copies of up to two slices.
const SLICE_BYTES: usize = 32 << 10;

/// Adds the headers that every response carries. They prevent a browser from treating a stored value as a
/// same-origin page. If the response `is_embeddable`, the other host names of the same site may show it.
pub fn add_security_headers(response: &mut HttpResponse, cacheable: bool, is_embeddable: bool) {
    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // Otherwise another site could embed a value as a script or an image, using the browser's cached credentials.
    let policy = if is_embeddable { "same-site" } else { "same-origin" };
    headers.insert(CROSS_ORIGIN_RESOURCE_POLICY, HeaderValue::from_static(policy));
    // The node's web page sets its own policy.
    if !headers.contains_key(CONTENT_SECURITY_POLICY) {
        headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    }
    // Without `no-cache`, a cache may derive a lifetime of days from `Last-Modified`.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static(if cacheable { "no-cache" } else { "no-store" }));
}

/// Builds a response with one line of text.
pub fn text(line: String) -> HttpResponse {
    HttpResponse::Ok().content_type(TEXT_CONTENT_TYPE).body(line + "\n")
}

/// Builds a JSON response, indented if `pretty` is set.
pub fn json<T: Serialize>(document: &T, pretty: bool) -> HttpResponse {
    let body = if pretty { serde_json::to_vec_pretty(document) } else { serde_json::to_vec(document) };
    // The API's types always serialize.
    json_bytes(body.unwrap_or_default())
}

/// Builds a response from JSON that is already serialized.
pub fn json_bytes(mut body: Vec<u8>) -> HttpResponse {
    body.push(b'\n');
    HttpResponse::Ok().content_type("application/json").body(body)
}

/// Sets a header. The header is omitted unless `text` is printable ASCII.
pub fn set_header(response: &mut HttpResponse, name: HeaderName, text: &str) {
    if let Ok(value) = HeaderValue::try_from(text) {
        response.headers_mut().insert(name, value);
    }
}

/// Sets `ETag` to a key's version.
pub fn set_etag(response: &mut HttpResponse, version: u64) {
    set_header(response, ETAG, &format!("\"{version}\""));
}

/// Reports the lag of a stale read.
pub fn set_lag(response: &mut HttpResponse, milliseconds: Option<u64>) {
    response.headers_mut().insert(LAG, milliseconds.map_or(HeaderValue::from_static("unknown"), Into::into));
}

/// Evaluates a read's conditional and range headers against `meta`. Returns the response, and the bytes of the
/// value that the caller must set as its body, if any.
pub fn value(meta: &Meta, method: &Method, headers: &HeaderMap) -> (HttpResponse, Option<Range<u64>>) {
    let version = meta.version;
    let size = meta.size;
    let failed = conditions::evaluate(headers, meta);
    if failed == Some(StatusCode::PRECONDITION_FAILED) {
        return (version_mismatch(version), None);
    }
    let (mut response, body) = if let Some(status) = failed {
        (HttpResponse::new(status), None)
    } else if method == Method::HEAD {
        // Only the length is sent.
        let body = SizedStream::new(size, stream::empty::<Result<Bytes, Infallible>>());
        (HttpResponse::Ok().body(body), None)
    } else {
        match requested_range(headers, meta) {
            None => (HttpResponse::new(StatusCode::OK), Some(0..size)),
            Some(range) if range.is_empty() => {
                let detail = format!("the range is outside the value, which is {size} bytes long");
                let mut response = error::respond(&Error::new(ErrorCode::OutOfRange, detail));
                set_header(&mut response, CONTENT_RANGE, &format!("bytes */{size}"));
                (response, None)
            }
            Some(range) => {
                let mut response = HttpResponse::new(StatusCode::PARTIAL_CONTENT);
                set_header(
                    &mut response,
                    CONTENT_RANGE,
                    &format!("bytes {}-{}/{size}", range.start, range.end - 1),
                );
                (response, Some(range))
            }
        }
    };
    if response.status() != StatusCode::RANGE_NOT_SATISFIABLE {
        let (content_type, encoding) = meta.content_type_and_encoding();
        let content_type = if content_type.is_empty() { DEFAULT_CONTENT_TYPE } else { content_type };
        set_header(&mut response, CONTENT_TYPE, content_type);
        if let Some(encoding) = encoding {
            set_header(&mut response, CONTENT_ENCODING, encoding);
        }
    }
    describe_key(&mut response, meta);
    set_header(&mut response, CHECKSUM, &format!("crc32={:08X}", meta.checksum));
    (response, body)
}

/// Evaluates the conditional headers of a collection read, and returns `page` if the conditions are met. Ranges are
/// ignored.
pub fn collection(meta: &Meta, page: Bytes, headers: &HeaderMap) -> HttpResponse {
    let mut response = match conditions::evaluate(headers, meta) {
        Some(StatusCode::PRECONDITION_FAILED) => return version_mismatch(meta.version),
        Some(status) => HttpResponse::new(status),
        None => HttpResponse::Ok().content_type("application/json").body(page),
    };
    describe_key(&mut response, meta);
    response.headers_mut().insert(LENGTH, meta.collection.map_or(0, |rows| rows.length).into());
    response.headers_mut().insert(SIZE, meta.size.into());
    response
}

fn version_mismatch(version: u64) -> HttpResponse {
    let error = Error::new(ErrorCode::ConditionFailed, format!("the key has version {version}"));
    let mut response = error::respond(&error);
    set_etag(&mut response, version);
    response
}

/// Sets the headers that are common to all key types.
fn describe_key(response: &mut HttpResponse, meta: &Meta) {
    set_etag(response, meta.version);
    set_header(response, LAST_MODIFIED, &last_modified(meta));
    response.headers_mut().insert(TYPE, HeaderValue::from_static(meta.value_type.as_str()));
}

/// Returns the byte range that `Range` and `If-Range` select (RFC 9110, sections 13.1.5 and 14). The range is empty
/// if it lies outside the value. `None` selects the whole value, which is also the result for multiple or malformed
/// ranges.
fn requested_range(headers: &HeaderMap, meta: &Meta) -> Option<Range<u64>> {
    let (first, last) = range_header(headers)?;
    if !conditions::allows_range(headers, meta.version) {
        return None;
    }
    let range = match (first, last) {
        (None, last) => meta.size.saturating_sub(last?)..meta.size,
        (Some(first), None) => first..meta.size,
        (Some(first), Some(last)) => first..last.saturating_add(1).min(meta.size),
    };
    if meta.size > 0 { Some(range) } else { None }
}

/// Parses the bounds of a `Range` header that contains a single well-formed range.
fn range_header(headers: &HeaderMap) -> Option<(Option<u64>, Option<u64>)> {
    let (first, last) = headers.get(RANGE)?.to_str().ok()?.trim().strip_prefix("bytes=")?.split_once('-')?;
    let number = |text: &str| if text.is_empty() { Some(None) } else { text.parse::<u64>().ok().map(Some) };
    let first = number(first)?;
    let last = number(last)?;
    first.zip(last).is_none_or(|(first, last)| first <= last).then_some((first, last))
}

/// Converts the `Range` header to `GETRANGE` offsets.
pub fn range_offsets(headers: &HeaderMap) -> Option<(i64, i64)> {
    let offset = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    match range_header(headers)? {
        (None, Some(0)) => Some((i64::MAX, -1)),
        (None, suffix) => Some((-offset(suffix?), -1)),
        (Some(first), last) => Some((offset(first), last.map_or(-1, offset))),
    }
}

fn last_modified(meta: &Meta) -> String {
    HttpDate::from(SystemTime::UNIX_EPOCH + Duration::from_millis(meta.modified)).to_string()
}

/// Returns whether `response` has a value that may take long to read, and the node can afford to wait. A
/// value of up to a chunk stays in memory meanwhile, so such downloads get at most half of the memory for
/// replies.
pub fn may_wait_for_reader(response: &HttpResponse) -> bool {
    let BodySize::Sized(size) = response.body().size() else { return false };
    size > CHUNK_SIZE as u64 || size > UNCHARGED_BYTES as u64 && pools::REPLIES.is_half_free()
}

/// Charges a large in-memory body to the caller's share of `budget` until it has been sent, and streams it in
/// slices because actix copies what it is given.
///
/// If the body does not fit, the response becomes a 503, which means that nothing was written. Set
/// `may_have_written` to exceed the budget instead; such an endpoint must reserve the memory of a large body before it
/// produces one.
pub fn charge(response: HttpResponse, mut reservation: Reservation, may_have_written: bool) -> HttpResponse {
    if !matches!(response.body().size(), BodySize::Sized(size) if size > UNCHARGED_BYTES as u64) {
        return response;
    }
    let (head, body) = response.into_parts();
    let mut bytes = match body.try_into_bytes() {
        Ok(bytes) => bytes,
        // A stream is bounded by its source.
        Err(body) => return head.set_body(body),
    };
    let length = bytes.len();
    if may_have_written {
        reservation.set_unchecked(length);
    } else if let Err(error) = reservation.grow(length) {
        return error::respond(&error);
    }
    let slices = std::iter::from_fn(move || {
        let _held = &reservation;
        let length = SLICE_BYTES.min(bytes.len());
        (length > 0).then(|| Ok::<_, Infallible>(bytes.split_to(length)))
    });
    head.set_body(BoxBody::new(SizedStream::new(length as u64, stream::iter(slices))))
}

/// Keeps `guard` until the body of `response` has been produced. Drops it immediately unless the body is a stream.
pub fn keep_while_streaming<G: Unpin + 'static>(response: HttpResponse, guard: G) -> HttpResponse {
    if response.body().size().is_eof() {
        return response;
    }
    response.map_body(|_, body| match body.try_into_bytes() {
        Ok(bytes) => BoxBody::new(bytes),
        Err(body) => BoxBody::new(GuardedBody { body, _guard: guard }),
    })
}

struct GuardedBody<G> {
    body: BoxBody,
    _guard: G,
}

impl<G: Unpin> MessageBody for GuardedBody<G> {
    type Error = <BoxBody as MessageBody>::Error;

    fn size(&self) -> BodySize {
        self.body.size()
    }

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Self::Error>>> {
        Pin::new(&mut self.body).poll_next(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Tenant;
    use crate::limits::{Capacity, Pool};
    use crate::store::record::ValueType;

    const DATE: &str = "Sun, 06 Nov 1994 08:49:37 GMT";

    /// Reads a value of 10 bytes at version 7. Returns the status and the selected bytes.
    fn read(method: &Method, headers: &[(&'static str, &str)]) -> (u16, Option<Range<u64>>) {
        let meta = Meta {
            value_type: ValueType::String,
            version: 7,
            modified: 784_111_777_250,
            expires: None,
            checksum: 0,
            content_type: String::new(),
            size: 10,
            chunks: None,
            field_expiry: None,
            indirect: false,
            collection: None,
        };
        let headers =
            headers.iter().map(|(name, text)| (HeaderName::from_static(name), text.parse().unwrap()));
        let (response, range) = value(&meta, method, &headers.collect());
        assert_eq!(response.headers().get(ETAG).unwrap(), "\"7\"");
        (response.status().as_u16(), range)
    }

    #[test]
    fn single_ranges_are_served_and_others_ignored() {
        let get = |range| read(&Method::GET, &[("range", range)]);
        for (range, bytes) in [
            ("bytes=0-4", 0..5),
            ("bytes=5-", 5..10),
            ("bytes=-3", 7..10),
            ("bytes=-30", 0..10),
            ("bytes=9-18446744073709551615", 9..10),
        ] {
            assert_eq!(get(range), (206, Some(bytes)), "{range}");
        }
        for range in ["", "bytes=-", "bytes=4-2", "bytes=a-b", "bytes=1", "bytes=0-1,5-6", "lines=0-1"] {
            assert_eq!(get(range), (200, Some(0..10)), "{range}");
        }
        for range in ["bytes=10-", "bytes=10-12", "bytes=-0"] {
            assert_eq!(get(range), (416, None), "{range}");
        }
        assert_eq!(read(&Method::HEAD, &[("range", "bytes=0-1")]), (200, None));
    }

    #[test]
    fn conditions_take_precedence_over_ranges() {
        for (condition, expected) in [
            (("if-none-match", "\"7\""), (304, None)),
            (("if-match", "\"8\""), (412, None)),
            (("if-range", "\"7\""), (206, Some(0..2))),
            (("if-range", DATE), (200, Some(0..10))),
            (("if-range", "\"8\""), (200, Some(0..10))),
            (("if-range", "W/\"7\""), (200, Some(0..10))),
        ] {
            assert_eq!(read(&Method::GET, &[("range", "bytes=0-1"), condition]), expected, "{condition:?}");
        }
    }

    #[test]
    fn full_budget_rejects_only_large_reads() {
        static POOL: Pool = Pool::new("replies", Capacity::Fixed(64 << 20));
        let respond = |size, may_have_written| {
            charge(HttpResponse::Ok().body(vec![0; size]), POOL.empty(Tenant::ADMIN), may_have_written)
        };
        let held: Vec<_> = (0..100)
            .map(|_| respond(8 << 20, false))
            .take_while(|response| response.status() == 200)
            .collect();
        assert_eq!(POOL.held(), held.len() * (8 << 20));
        assert_eq!(respond(8 << 20, false).status(), 503);
        assert_eq!(respond(100, false).status(), 200);
        assert_eq!(respond(8 << 20, true).status(), 200);
        drop(held);
        assert_eq!(POOL.held(), 0);
    }
}
