//! One attempt: a request to one node over HTTP, and what came of it. Only this file knows `ureq`, which repeats nothing by itself.

use super::{Client, MAX_BUFFERED_BYTES};
use crate::cluster::view::Problem;
use crate::error::{Error, ErrorCode, Result};
use crate::tls::{CaBundle, connector};
use std::io::{self, Read};
use std::net::ToSocketAddrs;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use ureq::http::{Method, Request as HttpRequest, Response, StatusCode};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::{Agent, AsSendBody, Body, Timeout};

/// Which cluster a request is for, and which one answered it.
const CLUSTER: &str = "Catstore-Cluster";
/// A node that lives accepts a connection within this time.
const CONNECT: Duration = Duration::from_secs(2);
/// A body that is on its way makes some progress within this time.
const PROGRESS: Duration = Duration::from_secs(12);
/// So many idle connections are kept to a node.
const IDLE: usize = 512;

/// A request, ready to be sent any number of times.
#[derive(Clone)]
pub(super) struct NodeRequest<'a> {
    pub method: Method,
    /// Path and query, percent-encoded.
    pub path: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: Option<&'a [u8]>,
    /// It matters whether it was done.
    pub is_write: bool,
    /// It may be sent again when nobody knows whether it was done.
    pub is_idempotent: bool,
    /// Refusals that come from the state machine alone. It remembers ids: if an earlier attempt had been done, this one would have got
    /// its reply.
    pub definitive_errors: &'static [ErrorCode],
}

impl<'a> NodeRequest<'a> {
    /// A request that changes nothing, or the same however often it is sent.
    pub fn idempotent(method: Method, path: impl Into<String>) -> NodeRequest<'a> {
        let (headers, path) = (Vec::new(), path.into());
        NodeRequest {
            method,
            path,
            headers,
            body: None,
            is_write: false,
            is_idempotent: true,
            definitive_errors: &[],
        }
    }

    /// A request that changes something.
    pub fn write(
        method: Method,
        path: impl Into<String>,
        settled_by: &'static [ErrorCode],
    ) -> NodeRequest<'a> {
        NodeRequest {
            is_write: true,
            is_idempotent: false,
            definitive_errors: settled_by,
            ..NodeRequest::idempotent(method, path)
        }
    }

    /// The same with a body.
    pub fn body(mut self, content_type: &str, body: &'a [u8]) -> NodeRequest<'a> {
        self.headers.push(("Content-Type", content_type.to_owned()));
        self.body = Some(body);
        self
    }
}

/// A failed attempt.
#[derive(Debug)]
pub(super) struct AttemptError {
    pub error: Error,
    /// What the node says of when to ask again.
    pub retry_after: Duration,
    /// The node gave no answer.
    pub no_response: bool,
    /// Nothing is to be tried again, whatever the kind of the error.
    pub is_final: bool,
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> AttemptError {
        AttemptError { error, retry_after: Duration::ZERO, no_response: false, is_final: false }
    }
}

/// The connections of a client.
pub(super) fn build_agent(authorities: Option<&Arc<CaBundle>>) -> Agent {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        // Nodes are asked directly, whatever the environment says.
        .proxy(None)
        .user_agent(concat!("catstore/", env!("CARGO_PKG_VERSION")))
        .accept_encoding("")
        .timeout_per_read(Some(PROGRESS))
        .timeout_per_write(Some(PROGRESS))
        .max_idle_connections(8 * IDLE)
        .max_idle_connections_per_host(IDLE);
    Agent::with_parts(config.build(), connector(authorities), DefaultResolver::default())
}

impl Client {
    /// Sends `request` to `address` and waits at most `wait` for the head of the answer. Only 2xx of a node of our cluster, once that is
    /// known, is an answer.
    pub(super) fn send(
        &self,
        address: &str,
        request: &NodeRequest<'_>,
        wait: Duration,
    ) -> Result<NodeResponse, AttemptError> {
        // A name that leads nowhere is told from a connection that breaks.
        address.to_socket_addrs().map_err(|error| unreachable(address, error))?;
        let uri = format!("http://{address}{}", request.path);
        let mut builder = HttpRequest::builder().method(&request.method).uri(uri);
        for (name, value) in &request.headers {
            builder = builder.header(*name, value);
        }
        let view = self.cached_view();
        if !view.cluster.is_empty() {
            builder = builder.header(CLUSTER, &view.cluster);
        }
        if let Some(token) = &self.token {
            builder = builder.header("Authorization", format!("Bearer {token}"));
        }
        // A node that forwards has time to say why not.
        builder = builder.header("Catstore-Deadline", (wait * 4 / 5).as_millis().to_string());
        let sent = match request.body {
            Some(body) => self.exchange(builder.body(body), wait),
            None => self.exchange(builder.body(()), wait),
        };
        let response = sent.map_err(|error| unanswered(address, request.is_write, error, wait))?;
        NodeResponse { address: address.to_owned(), is_write: request.is_write, response }
            .check(&view.cluster)
    }

    fn exchange(
        &self,
        request: Result<HttpRequest<impl AsSendBody>, ureq::http::Error>,
        wait: Duration,
    ) -> Result<Response<Body>, ureq::Error> {
        let request = self.agent.configure_request(request?);
        let request = request.timeout_connect(Some(wait.min(CONNECT))).timeout_recv_response(Some(wait));
        self.agent.run(request.build())
    }

    /// Sends a request about the node at `address` to that node, once. Where it cannot be reached, the node that gave the routes sends it
    /// on: behind a mapped port no other address leads anywhere.
    pub(super) fn send_to_node(
        &self,
        address: &str,
        request: &NodeRequest<'_>,
        wait: Duration,
    ) -> Result<NodeResponse, AttemptError> {
        let contact = self.contact_address();
        match self.send(address, request, wait) {
            // Nobody was there, or somebody else: nothing was done.
            Err(failure) if failure.error.code() == ErrorCode::Unreachable && contact != address => {
                let mut relayed = request.clone();
                relayed.headers.push(("Catstore-Node", address.to_owned()));
                let relayed = self.send(&contact, &relayed, wait);
                relayed.map_err(
                    |relay| if relay.error.code() == ErrorCode::Unreachable { failure } else { relay },
                )
            }
            sent => sent,
        }
    }
}

/// An answer, with its body still to be read.
pub(super) struct NodeResponse {
    address: String,
    is_write: bool,
    response: Response<Body>,
}

impl NodeResponse {
    pub fn status(&self) -> StatusCode {
        self.response.status()
    }

    /// A header as text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }

    /// A header that is a number, or one in quotes.
    pub fn parse_header<T: FromStr>(&self, name: &str) -> Option<T> {
        self.header(name)?.trim_matches('"').parse().ok()
    }

    /// The body as a document.
    pub fn json<T: serde::de::DeserializeOwned>(mut self) -> Result<T, AttemptError> {
        serde_json::from_slice(&self.read()?).map_err(|error| {
            self.protocol_error("what it sent is no document of catstore").cause(error).into()
        })
    }

    /// The whole body.
    pub fn bytes(mut self) -> Result<Vec<u8>, AttemptError> {
        self.read()
    }

    fn read(&mut self) -> Result<Vec<u8>, AttemptError> {
        let bytes = self.response.body_mut().with_config().limit(MAX_BUFFERED_BYTES).read_to_vec();
        bytes.map_err(|error| unanswered(&self.address, self.is_write, error, PROGRESS))
    }

    /// The body as a stream.
    pub fn into_reader(self) -> impl Read + Send {
        self.response.into_body().into_with_config().limit(u64::MAX).reader()
    }

    /// The error for something that does not behave like a node of catstore.
    pub fn protocol_error(&self, why: &str) -> Error {
        Error::new(ErrorCode::Unreachable, format!("{} does not answer like catstore: {why}", self.address))
            .hint("check the address, or start a master with `catstore master 3000`")
    }

    /// What is no node of our cluster says nothing about our keys.
    fn check(self, cluster: &str) -> Result<NodeResponse, AttemptError> {
        let (status, theirs) = (self.status(), self.header(CLUSTER));
        // A node of ours that only begins to start does not know its cluster yet.
        let is_ours = cluster.is_empty() || theirs == Some(cluster) || (theirs.is_none() && status == 503);
        let who = format!("{} does not answer like a node of this cluster", self.address);
        match status.is_success() {
            true if is_ours => Ok(self),
            false if is_ours => Err(self.refusal()),
            // It may have passed the write on without its id: a repeat could do it twice.
            done if self.is_write && (done || status == 504) => {
                let error = unknown(format!("{who}; the change may have been made"));
                Err(AttemptError { is_final: true, ..error.into() })
            }
            _ => Err(Error::new(ErrorCode::Unreachable, who)
                .hint("`catstore status` says which nodes of this cluster are down")
                .into()),
        }
    }

    /// An answer that is no success: its problem document, else what its status says.
    fn refusal(mut self) -> AttemptError {
        let (status, address) = (self.status(), &self.address);
        let body = self.response.body_mut().with_config().limit(64 << 10).read_to_vec().unwrap_or_default();
        let problem: Option<Problem> = serde_json::from_slice(&body).ok();
        let error = match problem.and_then(|problem| Some((ErrorCode::parse(&problem.kind)?, problem))) {
            // A read has no outcome that could be unknown: a node that says so could not reach the owner.
            Some((ErrorCode::UnknownOutcome, problem)) if !self.is_write => {
                Error::new(ErrorCode::Unreachable, problem.detail)
            }
            Some((kind, Problem { detail, hint: Some(hint), .. })) => Error::new(kind, detail).hint(hint),
            Some((kind, problem)) => Error::new(kind, problem.detail),
            // A proxy that has lost the answer.
            None if self.is_write && status.is_server_error() => {
                unknown(format!("{address} answered {status}; the change may have been made"))
            }
            None => self.protocol_error(&format!("it said {status} and no reason that is known")),
        };
        // An election takes less than what nodes ask to wait for.
        let seconds = self.parse_header("Retry-After").filter(|_| error.code() == ErrorCode::Overloaded);
        AttemptError { retry_after: Duration::from_secs(seconds.unwrap_or_default()), ..error.into() }
    }
}

/// The failure of an attempt that brought no whole answer. What counts as not sent comes up only while connecting.
fn unanswered(address: &str, is_write: bool, error: ureq::Error, waited: Duration) -> AttemptError {
    use io::ErrorKind::{AddrNotAvailable, ConnectionRefused, HostUnreachable, NetworkUnreachable};
    const CONNECTING: [io::ErrorKind; 4] =
        [AddrNotAvailable, ConnectionRefused, HostUnreachable, NetworkUnreachable];
    let what = match &error {
        ureq::Error::Http(_) => {
            return Error::new(ErrorCode::BadRequest, "the request cannot be written as HTTP")
                .cause(error)
                .into();
        }
        ureq::Error::ConnectionFailed
        | ureq::Error::HostNotFound
        | ureq::Error::Timeout(Timeout::Connect) => {
            return unreachable(address, error);
        }
        // A refused handshake: the node lives, and was sent nothing.
        ureq::Error::Other(why) => {
            return Error::new(ErrorCode::Unreachable, format!("{address}: {why}")).into();
        }
        ureq::Error::Io(cause) if CONNECTING.contains(&cause.kind()) => return unreachable(address, error),
        ureq::Error::Timeout(Timeout::RecvResponse | Timeout::PerRead) => {
            format!("{address} did not answer within {} s", waited.as_secs_f64().ceil())
        }
        error => format!("{address} did not answer: {error}"),
    };
    let error = match is_write {
        true => unknown(format!("{what}; the change may have been made")),
        false => Error::new(ErrorCode::Unreachable, what).hint("`catstore status` says which nodes are up"),
    };
    AttemptError { no_response: true, ..error.into() }
}

fn unreachable(address: &str, cause: impl std::error::Error + Send + Sync + 'static) -> AttemptError {
    let error = Error::new(ErrorCode::Unreachable, format!("{address} cannot be reached")).cause(cause);
    AttemptError { no_response: true, ..error.into() }
}

/// The error for a write that may have been done.
fn unknown(detail: String) -> Error {
    Error::new(ErrorCode::UnknownOutcome, detail).hint("read it back before you write again")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_before_a_connection_count_as_not_sent() {
        let io = |kind: io::ErrorKind| ureq::Error::Io(kind.into());
        for (error, expected) in [
            (io(io::ErrorKind::ConnectionRefused), ErrorCode::Unreachable),
            (ureq::Error::Timeout(Timeout::Connect), ErrorCode::Unreachable),
            (io(io::ErrorKind::ConnectionReset), ErrorCode::UnknownOutcome),
            (io(io::ErrorKind::BrokenPipe), ErrorCode::UnknownOutcome),
            (io(io::ErrorKind::UnexpectedEof), ErrorCode::UnknownOutcome),
            (ureq::Error::Timeout(Timeout::RecvResponse), ErrorCode::UnknownOutcome),
            (ureq::Error::Timeout(Timeout::SendRequest), ErrorCode::UnknownOutcome),
        ] {
            let failure = unanswered("a:1", true, error, Duration::from_secs(5));
            assert_eq!(failure.error.code(), expected, "{}", failure.error);
        }
    }
}
