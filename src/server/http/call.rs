//! An authenticated request, and accessors for the parts that several endpoints share.

use super::conditions::write_condition;
use super::params::{Namespace, Query, bad_request, number};
use crate::access::{Caller, Numbering};
use crate::api::{Condition, NUMBERS_HEADER};
use crate::encoding::percent;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Key;
use crate::node::Node;
use crate::router::{DEFAULT_TIMEOUT, Options};
use crate::server::admission::OpenConnection;
use crate::server::auth;
use actix_web::HttpRequest;
use actix_web::dev::Payload;
use actix_web::http::header::{
    CONTENT_LENGTH, CONTENT_RANGE, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH,
};
use std::sync::Arc;
use std::time::Duration;

/// `Catstore-Deadline`: the time that the client allows for the request, in milliseconds.
const DEADLINE: HeaderName = HeaderName::from_static("catstore-deadline");
/// `Catstore-Request-Id`: makes a write safe to retry.
const REQUEST_ID: HeaderName = HeaderName::from_static("catstore-request-id");
const MAX_REQUEST_ID_LEN: usize = 128;

/// A request that has been authenticated and matched to an endpoint.
pub struct Call<'a> {
    pub node: &'a Arc<Node>,
    pub request: &'a HttpRequest,
    /// The unread body.
    pub payload: Payload,
    pub caller: &'a Caller,
    /// The raw path after the endpoint's prefix.
    pub rest: &'a str,
    pub query: Query,
    pub database: Namespace,
    pub numbering: Numbering,
}

/// Returns the numbers of databases in a request and its response. The Rust client asks for those of the cluster.
pub fn numbering(request: &HttpRequest, caller: &Caller) -> Numbering {
    if caller.has_all_databases() || request.headers().contains_key(NUMBERS_HEADER) {
        Numbering::default()
    } else {
        caller.numbering()
    }
}

impl<'a> Call<'a> {
    /// Returns the first value of a request header.
    pub fn header(&self, name: HeaderName) -> Option<&'a [u8]> {
        header(self.request, name)
    }

    pub fn connection(&self) -> &'a Arc<OpenConnection> {
        self.request.conn_data().expect("set by on_connect")
    }

    /// See [`auth::audited`].
    pub async fn audited<T>(&self, what: String, action: impl Future<Output = Result<T>>) -> Result<T> {
        auth::audited(self.node, self.connection(), what, action).await
    }

    /// Returns the routing options. The timeout starts when the router is called, so it excludes reading the body.
    pub fn options(&self) -> Result<Options> {
        self.timeout().map(Options::new)
    }

    /// Returns the request timeout, which the client can shorten with `Catstore-Deadline`.
    pub fn timeout(&self) -> Result<Duration> {
        let Some(remaining) = self.request.headers().get(DEADLINE) else {
            return Ok(DEFAULT_TIMEOUT);
        };
        match remaining.to_str().ok().and_then(|text| text.parse().ok()) {
            Some(0) => Err(Error::new(ErrorCode::DeadlineExceeded, "the request's deadline has passed")
                .hint("retry later")),
            Some(remaining) => Ok(DEFAULT_TIMEOUT.min(Duration::from_millis(remaining))),
            None => Err(bad_request("Catstore-Deadline must be a number of milliseconds")),
        }
    }

    /// Decodes a key from a part of the raw path, and checks that the caller may use it.
    pub fn key(&self, encoded: &str) -> Result<Key> {
        let key = self.database.key(percent::decode(encoded.as_bytes())?)?;
        self.caller.check_key(&key).map(|()| key)
    }

    /// Parses the worker or group index at the end of the path.
    pub fn index(&self) -> Result<u32> {
        number(self.rest.strip_suffix('/').unwrap_or(self.rest))
            .map_err(|error| error.hint("an index must be a number such as 0; /cluster lists the indexes"))
    }

    /// Like [`Call::index`], but returns `None` if the path has no index.
    pub fn optional_index(&self) -> Result<Option<u32>> {
        if self.rest.is_empty() { Ok(None) } else { self.index().map(Some) }
    }

    /// Parses the condition and the request ID from the headers of a write.
    pub fn write_headers(&self) -> Result<(Condition, Option<String>)> {
        if self.header(CONTENT_RANGE).is_some() {
            // `curl -C` sends this. Ignoring it would replace the value with the fragment (RFC 9110, section 14.5).
            return Err(bad_request("partial updates of a value are not supported")
                .hint("send the whole value; `catstore put-file KEY FILE` resumes an interrupted upload"));
        }
        let condition = write_condition(self.header(IF_MATCH), self.header(IF_NONE_MATCH))?;
        let Some(id) = self.header(REQUEST_ID) else { return Ok((condition, None)) };
        if !(1..=MAX_REQUEST_ID_LEN).contains(&id.len()) || !id.iter().all(u8::is_ascii_graphic) {
            let detail =
                format!("Catstore-Request-Id must be 1 to {MAX_REQUEST_ID_LEN} printable characters");
            return Err(bad_request(detail));
        }
        Ok((condition, Some(String::from_utf8_lossy(id).into_owned())))
    }

    /// Returns the request ID of a write that does not support conditions. If the request has a condition, returns
    /// an error with the given `hint`.
    pub fn unconditional_request_id(&self, hint: &str) -> Result<Option<String>> {
        match self.write_headers()? {
            (Condition::Any, id) => Ok(id),
            _ => Err(bad_request("If-Match and If-None-Match are not supported for this request").hint(hint)),
        }
    }
}

/// Returns the first value of the header `name` in `request`.
pub fn header(request: &HttpRequest, name: HeaderName) -> Option<&[u8]> {
    request.headers().get(name).map(HeaderValue::as_bytes)
}

/// Returns the `Content-Length` of `request`.
pub fn content_length(request: &HttpRequest) -> Option<u64> {
    request.headers().get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}
