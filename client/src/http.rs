//! The HTTP transport: sends one request to one node and classifies the result.
//!
//! `ureq` never retries on its own. Retry decisions are made in [`crate::retry`].

use crate::api::Problem;
use crate::error::{Error, ErrorCode, Result};
use crate::tls::{CaBundle, connector};
use crate::{Client, MAX_BUFFERED_BYTES};
use serde::Serialize;
use std::io::{self, Read};
use std::net::ToSocketAddrs;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use ureq::http::{Method, Request as HttpRequest, Response, StatusCode};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::{Agent, AsSendBody, Body, Timeout};

/// Header that carries the cluster ID in requests and responses.
const CLUSTER_HEADER: &str = "Catstore-Cluster";
/// Time limit for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for each socket read or write, which detects stalled transfers.
const IO_TIMEOUT: Duration = Duration::from_secs(12);
// Otherwise the wait for a slow response would be taken for a stalled transfer.
const _: () = assert!(IO_TIMEOUT.as_millis() > crate::api::MAX_RESPONSE_MS);
const MAX_IDLE_CONNECTIONS_PER_NODE: usize = 512;

/// A request that can be sent to any node, any number of times.
#[derive(Clone)]
pub(crate) struct NodeRequest<'a> {
    pub method: Method,
    /// Path and query, percent-encoded.
    pub path: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: Option<&'a [u8]>,
    /// Whether the request changes state, so that a lost response leaves its outcome unknown.
    pub is_write: bool,
    /// Whether the request is safe to resend after an attempt with an unknown outcome.
    pub is_idempotent: bool,
    /// Errors that only the state machine returns. The state machine deduplicates by request ID and would
    /// have replayed the reply of an earlier successful attempt, so these errors prove that no earlier attempt
    /// was applied.
    pub definitive_errors: &'static [ErrorCode],
}

impl<'a> NodeRequest<'a> {
    /// Creates a read, or any other request that has the same effect no matter how many times it is sent.
    pub fn idempotent(method: Method, path: impl Into<String>) -> NodeRequest<'a> {
        let headers = Vec::new();
        let path = path.into();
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

    /// Creates a write, which is not safe to resend until it is given a request ID.
    pub fn write(
        method: Method,
        path: impl Into<String>,
        definitive_errors: &'static [ErrorCode],
    ) -> NodeRequest<'a> {
        NodeRequest {
            is_write: true,
            is_idempotent: false,
            definitive_errors,
            ..NodeRequest::idempotent(method, path)
        }
    }

    /// Sets the body and its content type.
    pub fn body(mut self, content_type: &str, body: &'a [u8]) -> NodeRequest<'a> {
        self.headers.push(("Content-Type", content_type.to_owned()));
        self.body = Some(body);
        self
    }
}

/// The failure of a single attempt.
#[derive(Debug)]
pub(crate) struct AttemptError {
    pub error: Error,
    /// The minimum backoff that the node requested with `Retry-After`.
    pub retry_after: Duration,
    /// Whether the node failed to respond at all.
    pub no_response: bool,
    /// Whether the node's host name could not be resolved. Implies `no_response`.
    pub is_unresolved: bool,
    /// Whether something accepted the connection, but then closed it or spoke another protocol. Implies `no_response`.
    pub is_not_http: bool,
    /// Whether retrying is forbidden, regardless of the error code.
    pub is_final: bool,
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> AttemptError {
        AttemptError {
            error,
            retry_after: Duration::ZERO,
            no_response: false,
            is_unresolved: false,
            is_not_http: false,
            is_final: false,
        }
    }
}

/// Creates the connection pool. All connections use TLS if `ca_bundle` is given.
pub(crate) fn build_agent(ca_bundle: Option<&Arc<CaBundle>>) -> Agent {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        // Ignore proxy settings in the environment.
        .proxy(None)
        .user_agent(concat!("catstore/", env!("CARGO_PKG_VERSION")))
        .accept_encoding("")
        .timeout_per_read(Some(IO_TIMEOUT))
        .timeout_per_write(Some(IO_TIMEOUT))
        .max_idle_connections(8 * MAX_IDLE_CONNECTIONS_PER_NODE)
        .max_idle_connections_per_host(MAX_IDLE_CONNECTIONS_PER_NODE);
    Agent::with_parts(config.build(), connector(ca_bundle), DefaultResolver::default())
}

impl Client {
    /// Sends `request` to `address` and waits up to `timeout` for the response headers.
    ///
    /// Succeeds only on a 2xx response. Once the cluster ID is known, the response must also carry that ID.
    pub(crate) fn send(
        &self,
        address: &str,
        request: &NodeRequest<'_>,
        timeout: Duration,
    ) -> Result<NodeResponse, AttemptError> {
        // Resolve the name first, so that a DNS failure is not mistaken for a broken connection.
        address.to_socket_addrs().map_err(|error| unresolved(address, error))?;
        let uri = format!("http://{address}{}", request.path);
        let mut builder = HttpRequest::builder().method(&request.method).uri(uri);
        // This client routes by the numbers of the cluster, and sends keys in their stored form.
        builder = builder.header(crate::api::NUMBERS_HEADER, "cluster");
        for (name, value) in &request.headers {
            builder = builder.header(*name, value);
        }
        let view = self.cached_view();
        if !view.cluster.is_empty() {
            builder = builder.header(CLUSTER_HEADER, &view.cluster);
        }
        if let Some(token) = &self.token {
            builder = builder.header("Authorization", format!("Bearer {token}"));
        }
        // Send a shorter deadline, so that an error from a forwarding node arrives before this attempt times out.
        builder = builder.header("Catstore-Deadline", (timeout * 4 / 5).as_millis().to_string());
        let result = match request.body {
            Some(body) => self.exchange(builder.body(body), timeout),
            None => self.exchange(builder.body(()), timeout),
        };
        let response = result.map_err(|error| transport_error(address, request.is_write, error, timeout))?;
        let response = NodeResponse {
            address: address.to_owned(),
            is_write: request.is_write,
            response,
            limit: MAX_BUFFERED_BYTES,
        };
        // A node that rejects the token does not name its cluster, and an address in the topology may since have
        // passed to another one. Only the nodes through which the client found the cluster are believed.
        if response.status() == StatusCode::UNAUTHORIZED
            && (self.seeds.iter().any(|seed| seed == address) || self.contact_address() == address)
        {
            return Err(response.into_error());
        }
        response.check(&view.cluster)
    }

    fn exchange(
        &self,
        request: Result<HttpRequest<impl AsSendBody>, ureq::http::Error>,
        timeout: Duration,
    ) -> Result<Response<Body>, ureq::Error> {
        let request = self.agent.configure_request(request?);
        let request =
            request.timeout_connect(Some(timeout.min(CONNECT_TIMEOUT))).timeout_recv_response(Some(timeout));
        self.agent.run(request.build())
    }

    /// Sends a request that only the node at `address` can handle, without retries.
    ///
    /// If that node is unreachable, the request is relayed through the node that supplied the topology.
    /// Behind port forwarding, that may be the only node the client can reach.
    pub(crate) fn send_to_node(
        &self,
        address: &str,
        request: &NodeRequest<'_>,
        timeout: Duration,
    ) -> Result<NodeResponse, AttemptError> {
        let contact = self.contact_address();
        match self.send(address, request, timeout) {
            // The request did not reach the intended node, so relaying cannot apply it twice.
            Err(failure) if failure.error.code() == ErrorCode::Unreachable && contact != address => {
                let mut relayed = request.clone();
                relayed.headers.push(("Catstore-Node", address.to_owned()));
                let relayed = self.send(&contact, &relayed, timeout);
                relayed.map_err(
                    |relay| if relay.error.code() == ErrorCode::Unreachable { failure } else { relay },
                )
            }
            result => result,
        }
    }
}

/// A response whose body has not been read yet.
pub(crate) struct NodeResponse {
    address: String,
    is_write: bool,
    response: Response<Body>,
    /// The most bytes that are read into memory.
    limit: u64,
}

impl NodeResponse {
    /// Lifts the limit on the body, for one that may hold an element of a collection.
    pub fn unlimited(self) -> NodeResponse {
        NodeResponse { limit: u64::MAX, ..self }
    }

    pub fn status(&self) -> StatusCode {
        self.response.status()
    }

    /// Returns a header value, or `None` if it is missing or not ASCII.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }

    /// Parses a header value, ignoring surrounding quotes such as those of an `ETag`.
    pub fn parse_header<T: FromStr>(&self, name: &str) -> Option<T> {
        self.header(name)?.trim_matches('"').parse().ok()
    }

    /// Reads the body and parses it as JSON.
    pub fn json<T: serde::de::DeserializeOwned>(mut self) -> Result<T, AttemptError> {
        serde_json::from_slice(&self.read()?)
            .map_err(|error| self.protocol_error("unexpected response body").cause(error).into())
    }

    /// Reads the body, up to [`MAX_BUFFERED_BYTES`].
    pub fn bytes(mut self) -> Result<Vec<u8>, AttemptError> {
        self.read()
    }

    fn read(&mut self) -> Result<Vec<u8>, AttemptError> {
        let bytes = self.response.body_mut().with_config().limit(self.limit).read_to_vec();
        bytes.map_err(|error| transport_error(&self.address, self.is_write, error, IO_TIMEOUT))
    }

    /// Returns a reader for the body, with no size limit.
    pub fn into_reader(self) -> impl Read + Send {
        self.response.into_body().into_with_config().limit(u64::MAX).reader()
    }

    /// Builds the error for a response that a catstore node would not send.
    pub fn protocol_error(&self, reason: &str) -> Error {
        Error::new(
            ErrorCode::Unreachable,
            format!("{} did not respond like a catstore node: {reason}", self.address),
        )
        .hint("check the address, or start a master with `catstore master 3000`")
    }

    /// Checks the status and the cluster ID. A response from outside the cluster is never trusted: its 404,
    /// for example, does not mean that the key is missing.
    fn check(self, cluster: &str) -> Result<NodeResponse, AttemptError> {
        let status = self.status();
        let peer_cluster = self.header(CLUSTER_HEADER);
        // A node that is still starting does not know its cluster ID yet.
        let is_same_cluster =
            cluster.is_empty() || peer_cluster == Some(cluster) || (peer_cluster.is_none() && status == 503);
        let detail = format!("{} did not identify itself as a node of this cluster", self.address);
        match status.is_success() {
            true if is_same_cluster => Ok(self),
            false if is_same_cluster => Err(self.into_error()),
            // The peer may have forwarded the write without its request ID, so a retry could apply it twice.
            succeeded if self.is_write && (succeeded || status == 504) => {
                let error = unknown_outcome(format!("{detail}; the write may have been applied"));
                Err(AttemptError { is_final: true, ..error.into() })
            }
            _ => Err(Error::new(ErrorCode::Unreachable, detail)
                .hint("run `catstore status` to see which nodes are missing, and why")
                .into()),
        }
    }

    /// Converts an error response, using its problem document if it has one and its status otherwise.
    fn into_error(mut self) -> AttemptError {
        let status = self.status();
        let address = &self.address;
        let body = self.response.body_mut().with_config().limit(64 << 10).read_to_vec().unwrap_or_default();
        let problem: Option<Problem> = serde_json::from_slice(&body).ok();
        let error = match problem.and_then(Problem::into_error) {
            // For a read, this only means that the forwarding node could not reach the owning group.
            Some(error) if error.code() == ErrorCode::UnknownOutcome && !self.is_write => {
                Error::new(ErrorCode::Unreachable, error.detail())
            }
            Some(error) => error,
            // Probably a proxy that forwarded the write and lost the response.
            None if self.is_write && status.is_server_error() => {
                unknown_outcome(format!("{address} returned {status}; the write may have been applied"))
            }
            None => self.protocol_error(&format!("status {status} without a known error code")),
        };
        // Honor `Retry-After` only for overload. A leader election usually takes less time than the header
        // suggests.
        let seconds =
            if error.code() == ErrorCode::Overloaded { self.parse_header("Retry-After") } else { None };
        AttemptError { retry_after: Duration::from_secs(seconds.unwrap_or_default()), ..error.into() }
    }
}

/// Classifies an attempt that did not produce a complete response.
///
/// An error proves that nothing was sent only if it cannot occur after the connection is established. After any
/// other transport error, the outcome of a write is unknown.
fn transport_error(address: &str, is_write: bool, error: ureq::Error, timeout: Duration) -> AttemptError {
    use io::ErrorKind::{AddrNotAvailable, ConnectionRefused, HostUnreachable, NetworkUnreachable};
    const CONNECT_ERRORS: [io::ErrorKind; 4] =
        [AddrNotAvailable, ConnectionRefused, HostUnreachable, NetworkUnreachable];
    let detail = match &error {
        ureq::Error::Http(_) => {
            return Error::new(ErrorCode::BadRequest, "cannot encode the request as HTTP")
                .cause(error)
                .into();
        }
        ureq::Error::ConnectionFailed
        | ureq::Error::HostNotFound
        | ureq::Error::Timeout(Timeout::Connect) => {
            return unreachable(address, error);
        }
        // The TLS handshake was rejected: the node is up, but the request was not sent.
        ureq::Error::Other(reason) => {
            return Error::new(ErrorCode::Unreachable, format!("{address}: {reason}")).into();
        }
        ureq::Error::Io(cause) if CONNECT_ERRORS.contains(&cause.kind()) => {
            return unreachable(address, error);
        }
        ureq::Error::Timeout(Timeout::RecvResponse | Timeout::PerRead) => {
            format!("{address} did not respond within {} s", timeout.as_secs_f64().ceil())
        }
        error => format!("{address} did not respond: {error}"),
    };
    let is_not_http = match &error {
        ureq::Error::Protocol(_) => true,
        ureq::Error::Io(cause) => {
            matches!(cause.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
        }
        _ => false,
    };
    let error = if is_write {
        unknown_outcome(format!("{detail}; the write may have been applied"))
    } else {
        Error::new(ErrorCode::Unreachable, detail)
            .hint("run `catstore status` to see which nodes are missing, and why")
    };
    AttemptError { no_response: true, is_not_http, ..error.into() }
}

fn unreachable(address: &str, cause: impl std::error::Error + Send + Sync + 'static) -> AttemptError {
    let error = Error::new(ErrorCode::Unreachable, format!("cannot connect to {address}")).cause(cause);
    AttemptError { no_response: true, ..error.into() }
}

fn unresolved(address: &str, cause: io::Error) -> AttemptError {
    let error = Error::new(ErrorCode::Unreachable, format!("cannot resolve {address}")).cause(cause);
    AttemptError { no_response: true, is_unresolved: true, ..error.into() }
}

/// Builds the error for a write that may have been applied.
fn unknown_outcome(detail: String) -> Error {
    Error::new(ErrorCode::UnknownOutcome, detail).hint("check whether it was applied before retrying")
}

pub(crate) fn encode_json(document: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(document)
        .map_err(|error| Error::new(ErrorCode::BadRequest, "cannot encode the request as JSON").cause(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connect_errors_prove_that_a_write_was_not_sent() {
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
            let failure = transport_error("a:1", true, error, Duration::from_secs(5));
            assert_eq!(failure.error.code(), expected, "{}", failure.error);
        }
    }
}
