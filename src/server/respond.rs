//! Answers: their headers and their wording. Stored values never become web pages of ours, so every answer says
//! `nosniff` and is sandboxed; what was typed by hand must not come from a cache.
//!
//! Values in parts are sent part by part. What does not match its checksum
//! never leaves; where no member has a part whole, the answer is an error, or breaks off if it has begun. Clients may read as slowly as
//! they like, so all answers together hold a bounded number of parts. Where these are too many, an answer keeps nothing of a part but
//! the piece that it sends, and reads the part again for the next one: nobody is refused.

use super::body::{Budget, BudgetShare};
use super::handler::Context;
use super::node::Node;
use super::params::{TEXT, UNKNOWN, matches};
use super::route::Style;
use super::{blocking, error};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::reader::ValueParts;
use crate::replica::tenant::Tenant;
use crate::replica::{Meta, Record};
use actix_web::body::{BodySize, BoxBody, MessageBody as _, SizedStream};
use actix_web::http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_RANGE, CONTENT_SECURITY_POLICY, CONTENT_TYPE,
    CROSS_ORIGIN_RESOURCE_POLICY, ETAG, HeaderMap, HeaderName, HeaderValue, HttpDate, IF_MATCH,
    IF_NONE_MATCH, IF_RANGE, LAST_MODIFIED, RANGE, X_CONTENT_TYPE_OPTIONS,
};
use actix_web::http::{Method, StatusCode};
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use serde::Serialize;
use std::convert::Infallible;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// `Catstore-Checksum`.
pub const CHECKSUM: HeaderName = HeaderName::from_static("catstore-checksum");
/// `Catstore-Applied-Lag`: how many milliseconds a stale read may lag behind, or `unknown`.
pub const LAG: HeaderName = HeaderName::from_static("catstore-applied-lag");
/// `Catstore-TTL-Ms`: the remaining time to live of a key, in milliseconds.
pub const TTL: HeaderName = HeaderName::from_static("catstore-ttl-ms");
/// Answers of up to so many bytes are sent whatever else is under way.
const SHORT: usize = 64 << 10;
/// Longer ones are given away in pieces of this length: each connection holds a copy of one, or of two.
pub(super) const PIECE: usize = 32 << 10;

/// Adds the headers that every answer carries.
pub fn secure(response: &mut HttpResponse, style: Style) {
    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // Otherwise another site could embed a value as a script or an image, using the browser's cached credentials.
    headers.insert(CROSS_ORIGIN_RESOURCE_POLICY, HeaderValue::from_static("same-origin"));
    // The page of this node says more of what it may.
    if !headers.contains_key(CONTENT_SECURITY_POLICY) {
        headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    }
    // Without it a cache may guess from `Last-Modified` for how many days a value is good.
    let caching = if style == Style::Classic { "no-store" } else { "no-cache" };
    headers.insert(CACHE_CONTROL, HeaderValue::from_static(caching));
}

/// An answer of one line of text.
pub fn text(line: String) -> HttpResponse {
    HttpResponse::Ok().content_type(TEXT).body(line + "\n")
}

/// A document as JSON, laid out for eyes if `pretty`.
pub fn json<T: Serialize>(document: &T, pretty: bool) -> HttpResponse {
    let body = if pretty { serde_json::to_vec_pretty(document) } else { serde_json::to_vec(document) };
    // All documents of ours can be written as JSON.
    json_bytes(body.unwrap_or_default())
}

/// A document that is already JSON.
pub fn json_bytes(mut body: Vec<u8>) -> HttpResponse {
    body.push(b'\n');
    HttpResponse::Ok().content_type("application/json").body(body)
}

/// Sets a header to a text of ours, which is plain ASCII.
fn set(response: &mut HttpResponse, name: HeaderName, text: &str) {
    if let Ok(value) = HeaderValue::try_from(text) {
        response.headers_mut().insert(name, value);
    }
}

/// Adds `ETag: "version"`.
pub fn tag(response: &mut HttpResponse, version: u64) {
    set(response, ETAG, &format!("\"{version}\""));
}

/// Adds how many milliseconds the copy that was read may lag behind; `unknown` if nobody can tell.
pub fn lag(response: &mut HttpResponse, milliseconds: Option<u64>) {
    set(response, LAG, &milliseconds.map_or("unknown".to_owned(), |lag| lag.to_string()));
}

/// Adds the remaining time to live of a key that expires. `clock` returns the current time of the key's group.
pub fn ttl(response: &mut HttpResponse, expires: Option<u64>, clock: impl FnOnce() -> Option<u64>) {
    if let Some(remaining) = expires.and_then(|expires| Some(expires.saturating_sub(clock()?))) {
        set(response, TTL, &remaining.to_string());
    }
}

/// A key as a line of text shows it: control characters escaped, and not more than a line of it.
pub fn shown(key: &[u8]) -> String {
    let mut text = String::new();
    for character in String::from_utf8_lossy(key).chars().take(200) {
        if character.is_control() {
            text.extend(character.escape_default());
        } else {
            text.push(character);
        }
    }
    text
}

/// The answer to a read that found a record in memory, or nothing.
pub fn found(record: Option<Record>, key: &[u8], request: &HttpRequest, style: Style) -> HttpResponse {
    let Some(record) = record else { return error::respond(&absent(key)) };
    let meta = record.meta.clone();
    value(&meta, request, style, |range| {
        let (value, whole) = (record.into_value(), range == (0..meta.size));
        // A slice would keep all of the value in memory.
        BoxBody::new(match whole {
            true => value,
            false => Bytes::copy_from_slice(&value[range.start as usize..range.end as usize]),
        })
    })
}

/// The error of a key that does not exist.
pub fn absent(key: &[u8]) -> Error {
    Error::new(ErrorCode::NotFound, format!("key {} not found", shown(key)))
}

/// What a value answers to a read, wherever its bytes are: `body` is called for the range that the answer
/// has of them, if it has any. A body that is a stream must say its length.
pub fn value(
    meta: &Meta,
    request: &HttpRequest,
    style: Style,
    body: impl FnOnce(Range<u64>) -> BoxBody,
) -> HttpResponse {
    let (asked, version, size) = (request.headers(), meta.version, meta.size);
    let names_it = |header| asked.get(header).map(|tags| matches(tags.as_bytes(), version));
    if names_it(IF_MATCH) == Some(false) {
        let error = Error::new(ErrorCode::ConditionFailed, format!("the key has version {version}"));
        let mut response = error::respond(&error);
        tag(&mut response, version);
        return response;
    }
    let range = asked_range(asked, meta).filter(|_| *request.method() == Method::GET);
    let mut response = match range {
        _ if names_it(IF_NONE_MATCH) == Some(true) => HttpResponse::new(StatusCode::NOT_MODIFIED),
        None if *request.method() == Method::HEAD => {
            HttpResponse::Ok().body(SizedStream::new(size, nothing()))
        }
        None => HttpResponse::Ok().body(body(0..size)),
        Some(range) if range.is_empty() => {
            let detail = format!("the range is outside the value, which is {size} bytes long");
            let mut response = error::respond(&Error::new(ErrorCode::OutOfRange, detail));
            set(&mut response, CONTENT_RANGE, &format!("bytes */{size}"));
            response
        }
        Some(range) => {
            let place = format!("bytes {}-{}/{size}", range.start, range.end - 1);
            HttpResponse::PartialContent().insert_header((CONTENT_RANGE, place)).body(body(range))
        }
    };
    if response.status() != StatusCode::RANGE_NOT_SATISFIABLE {
        let (content_type, encoding) = meta.content_type_and_encoding();
        set(&mut response, CONTENT_TYPE, if content_type.is_empty() { UNKNOWN } else { content_type });
        encoding.into_iter().for_each(|encoding| set(&mut response, CONTENT_ENCODING, encoding));
    }
    tag(&mut response, version);
    set(&mut response, LAST_MODIFIED, &modified(meta).to_string());
    set(&mut response, CHECKSUM, &format!("crc32={:08X}", meta.checksum));
    if style == Style::Resource {
        set(&mut response, ACCEPT_RANGES, "bytes");
    }
    response
}

/// The bytes that `Range` and `If-Range` ask for (RFC 9110, sections 13.1.5 and 14): empty if they lie outside of the value.
/// None stands for all of them, also where several ranges are asked for, or what is not understood.
fn asked_range(headers: &HeaderMap, meta: &Meta) -> Option<Range<u64>> {
    let (first, last) = headers.get(RANGE)?.to_str().ok()?.trim().strip_prefix("bytes=")?.split_once('-')?;
    if let Some(validator) = headers.get(IF_RANGE)
        && *validator != format!("\"{}\"", meta.version)
        && *validator != modified(meta).to_string()
    {
        return None;
    }
    let number = |text: &str| text.parse::<u64>().ok();
    let range = match (first, last) {
        ("", last) => meta.size.saturating_sub(number(last)?)..meta.size,
        (first, "") => number(first)?..meta.size,
        (first, last) if number(first)? > number(last)? => return None,
        (first, last) => number(first)?..number(last)?.saturating_add(1).min(meta.size),
    };
    Some(range).filter(|_| meta.size > 0)
}

fn modified(meta: &Meta) -> HttpDate {
    HttpDate::from(SystemTime::UNIX_EPOCH + Duration::from_millis(meta.modified))
}

/// Puts a long answer that is whole in memory under the budget, and gives it away piece by piece, because the HTTP layer copies
/// what it is given: a reader that does not read costs its share of the budget and nothing else. Without room for it the answer
/// is 503, unless it says what was `done`: nobody may hear that nothing was written when it was.
pub fn hold(response: HttpResponse, budget: &Arc<Budget>, done: bool) -> HttpResponse {
    match response.body().size() {
        BodySize::Sized(size) if size > SHORT as u64 => {}
        _ => return response,
    }
    let (head, body) = response.into_parts();
    let mut bytes = match body.try_into_bytes() {
        Ok(bytes) => bytes,
        // A stream is bounded by its source.
        Err(body) => return head.set_body(body),
    };
    let (mut lease, length) = (budget.lease(), bytes.len());
    if done {
        lease.grow_unchecked(length);
    } else if let Err(full) = lease.grow(length) {
        return error::respond(&full);
    }
    let pieces = std::iter::from_fn(move || {
        let (_held, length) = (&lease, PIECE.min(bytes.len()));
        (length > 0).then(|| Ok::<_, Infallible>(bytes.split_to(length)))
    });
    head.set_body(BoxBody::new(SizedStream::new(length as u64, stream::iter(pieces))))
}

/// The body of an answer to HEAD, of which only the length is sent.
pub fn nothing() -> impl Stream<Item = std::io::Result<Bytes>> {
    stream::empty()
}

/// While few answers are under way, so much of a part goes to the socket at once: what is still in the processor's cache.
const LONG_PIECE: usize = 128 << 10;

/// A part of a value that is being read.
type PartRead = Pin<Box<dyn Future<Output = Result<(Bytes, BudgetShare)>>>>;

/// A value on its way. The next part is read while one is sent, unless many are.
struct ValueStream {
    parts: Arc<ValueParts>,
    /// The key, for errors.
    key: String,
    budget: Arc<Budget>,
    node: Arc<Node>,
    tenant: Tenant,
    /// What is still to be sent.
    left: Range<u64>,
    /// The part that is being sent, by its number.
    part: Option<(u64, Bytes, BudgetShare)>,
    /// The one behind it, while it is being read.
    next_part: Option<PartRead>,
}

/// Answers a read of a value in parts. Errors: `ValueUnrecoverable` if no member has the first part of the answer whole.
pub async fn in_parts(
    context: &Context<'_>,
    parts: ValueParts,
    meta: &Meta,
    key: &[u8],
    style: Style,
) -> Result<HttpResponse> {
    let mut left = 0..0;
    let response = value(meta, context.request, style, |range| {
        left = range;
        BoxBody::new(())
    });
    if left.is_empty() {
        return Ok(response);
    }
    let (node, tenant) = (Arc::clone(context.node), context.tenant);
    let length = left.end - left.start;
    let (parts, key, budget) =
        (Arc::new(parts), shown(key), context.node.answers.for_token(context.quota_id()));
    let mut download = ValueStream { parts, key, budget, node, tenant, left, part: None, next_part: None };
    let first = stream::iter(download.next().await?.map(Ok::<_, io::Error>));
    let rest = stream::try_unfold(download, |mut download| async move {
        let piece = download.next().await.map_err(|error| {
            log::error!("aborting a reply: {error}");
            io::Error::other(error.to_string())
        });
        Ok(piece?.map(|piece| (piece, download)))
    });
    Ok(response.set_body(BoxBody::new(SizedStream::new(length, first.chain(rest)))))
}

impl ValueStream {
    /// What is sent next.
    async fn next(&mut self) -> Result<Option<Bytes>> {
        let Range { start, end } = self.left;
        if start >= end {
            return Ok(None);
        }
        let length = u64::from(self.parts.length());
        let (number, from) = (start / length, start % length);
        let piece = if self.budget.is_idle() { LONG_PIECE } else { PIECE };
        let taken = (end - start).min(length - from).min(piece as u64);
        let range = from as usize..(from + taken) as usize;
        self.left.start += taken;
        if self.part.as_ref().is_none_or(|(held, ..)| *held != number) {
            self.part = None;
            let Some(part) = self.next_part.take().or_else(|| self.read(number)) else {
                let (parts, range) = (self.parts.clone(), range.clone());
                let permit = self.node.unbuffered_reads.acquire_for(self.tenant).await;
                let piece = blocking(move || {
                    let _permit = permit;
                    parts.read_piece(number as u32, range)
                });
                return piece.await.map(Some).map_err(|error| self.named(&error));
            };
            let (bytes, lease) = part.await.map_err(|error| self.named(&error))?;
            self.part = Some((number, bytes, lease));
            if (number + 1) * length < end && self.budget.is_idle() {
                self.next_part = self.read(number + 1);
            }
        }
        let piece = self.part.as_ref().filter(|(_, part, _)| part.len() >= range.end);
        let short = || {
            self.named(&Error::new(
                ErrorCode::Corrupt,
                "a chunk is shorter than the value's metadata specifies",
            ))
        };
        piece.map(|(_, part, _)| Some(part.slice(range))).ok_or_else(short)
    }

    /// Begins to read a part, if there is room for it.
    fn read(&self, number: u64) -> Option<PartRead> {
        let (mut lease, parts) = (self.budget.lease(), self.parts.clone());
        lease.grow(parts.length() as usize).ok()?;
        Some(Box::pin(blocking(move || parts.read(number as u32).map(|bytes| (bytes, lease)))))
    }

    /// The error of a read, with the key.
    fn named(&self, error: &Error) -> Error {
        let detail = format!("cannot read the value of {}: {}", self.key, error.detail());
        let hint = error.hint_text().unwrap_or("retry later").to_owned();
        // It is about the value, not about this node: nobody else has a better answer.
        let kind = match error.code() {
            kind @ (ErrorCode::Closed | ErrorCode::Overloaded) => kind,
            kind if kind.is_node_failure() => kind,
            // It was replaced meanwhile: the next answer is of the new one.
            ErrorCode::Conflict => ErrorCode::Interrupted,
            _ => ErrorCode::ValueUnrecoverable,
        };
        Error::new(kind, detail).hint(hint)
    }
}
