//! Requests that only the leader of a group can answer: done here if this member leads, forwarded if another one does, and while
//! nobody leads they wait. A change of leader costs a client time and no error. So does a migration: while a slot is on its way the
//! request waits, and where the group that was asked does not own the slot any more it goes on to the one that does. Only the first
//! node turns to another group; a node that another one sent a request to says that its group does not own the slot, and which one
//! does, if it knows.
//!
//! The HTTP client underneath sends a request once: it looks whether a kept connection is still open before it writes to it. So a
//! failure to connect means that nothing was written, and any failure after that means that nobody knows. A write whose outcome is
//! unknown is never tried again, unless it carries a request id: then every repeat is exact, but the last word must not be "not
//! written" any more. What waits here waits without a thread, in bounded number, and ends within its deadline.

use super::body;
use super::error::{self, ERROR};
use super::fairness::QuotaShare;
use super::guarded_body::keep_while_streaming;
use super::handler::Context;
use super::node::Node;
use super::peers::{PROTOCOL, PROTOCOL_VERSION};
use super::respond;
use super::routing::{PeerAddress, Route};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::handle::KeyspaceHandle;
use actix_web::HttpResponse;
use actix_web::body::{BoxBody, SizedStream, to_bytes_limited};
use actix_web::error::PayloadError;
use actix_web::http::header::{
    ACCEPT_RANGES, AUTHORIZATION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG,
    HeaderMap, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH, IF_RANGE, LAST_MODIFIED, RANGE, RETRY_AFTER,
};
use actix_web::http::{Method, StatusCode};
use awc::error::{ConnectError, SendRequestError};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Requests that may wait for other nodes at once, or for somebody to lead.
pub const MAX_PENDING_FORWARDS: usize = 2048;
/// Through so many other nodes a request goes at most: from any node to a member, and from there to its leader.
pub const MOST_HOPS: u32 = 2;
/// How long a connection may take to come up.
const CONNECT: Duration = Duration::from_secs(2);
/// How long an answer may take to begin before another member is asked, where that is harmless.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a request that another node sent on waits for somebody to lead, or for slots to be served again.
const MOMENT: Duration = Duration::from_secs(1);
/// Time that the next node is given less than we have, so that its answer comes back in time. No attempt begins with less.
pub const MARGIN: Duration = Duration::from_millis(300);
/// The longest pause between two attempts, in milliseconds.
const PAUSE: u64 = 50;
/// Where no member of a group answers, newer routes are waited for during so many pauses: about a second.
const LOOKS: u64 = 25;
/// Answers up to this length are read before they are passed on.
const SMALL: u64 = 64 << 10;
/// Answers of unknown length are refused beyond this.
const LARGEST: usize = 32 << 20;

/// `Catstore-Forwarded`: through how many nodes this request came.
pub const FORWARDED: HeaderName = HeaderName::from_static("catstore-forwarded");
/// `Catstore-Deadline`: milliseconds that are left for the request.
pub const DEADLINE: HeaderName = HeaderName::from_static("catstore-deadline");
/// `Catstore-Request-Id`.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("catstore-request-id");
/// `Catstore-Cluster`: the cluster that a request is for, and the one that answered it.
pub const CLUSTER: HeaderName = HeaderName::from_static("catstore-cluster");
/// `Catstore-Epoch`, in answers to requests that name their cluster: the epoch of the answering node's routes.
pub const EPOCH: HeaderName = HeaderName::from_static("catstore-epoch");
/// `Catstore-Owner`, in answers between nodes: the slot that the group of the answering worker does not own, and the group
/// that it gave it to, if it knows: `SLOT` or `SLOT:GROUP`.
pub const OWNER: HeaderName = HeaderName::from_static("catstore-owner");
/// `Catstore-Quota`, in forwarded requests: the id of the client's token, if that has a memory quota.
pub const QUOTA: HeaderName = HeaderName::from_static("catstore-quota");
/// `Catstore-Tenant`, in requests between nodes: the tenant of the client's token.
pub const TENANT: HeaderName = HeaderName::from_static("catstore-tenant");
/// `Catstore-Node`: the address in its cluster of the node that a request is about.
const NODE: HeaderName = HeaderName::from_static("catstore-node");

/// Maximum length of each header in [`PASSED_ON`].
const MAX_HEADER_BYTES: usize = 8 << 10;
const PASSED_ON: [HeaderName; 4] = [IF_MATCH, IF_NONE_MATCH, IF_RANGE, RANGE];
const PASSED_BACK: [HeaderName; 11] = [
    CONTENT_TYPE,
    CONTENT_ENCODING,
    ETAG,
    LAST_MODIFIED,
    CONTENT_RANGE,
    ACCEPT_RANGES,
    RETRY_AFTER,
    respond::CHECKSUM,
    respond::LAG,
    respond::TTL,
    ERROR,
];

/// Who answers a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The group that owns this slot, whichever it is by then.
    Slot(u16),
    /// This group.
    Group(u32),
}

/// What a request may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// Read at the leader.
    Read,
    /// Read at any member.
    StaleRead,
    /// Write; `repeatable` if it may be sent again without being done twice.
    Write { repeatable: bool },
}

/// A request as another node gets it, beside some headers of the client's.
pub struct Message {
    pub method: Method,
    /// The raw path and query.
    pub path: String,
    pub body: Bytes,
}

impl Message {
    /// The client's request as it came, with `body`.
    pub fn of(context: &Context<'_>, body: Bytes) -> Message {
        let path = context.request.uri().path_and_query().map_or("/", |path| path.as_str()).to_owned();
        Message { method: context.request.method().clone(), path, body }
    }
}

/// A request for the leader of a group.
pub struct Proxy<'a> {
    pub context: &'a Context<'a>,
    pub target: Target,
    pub intent: Intent,
    /// When it must be answered.
    pub deadline: Instant,
    /// How it is forwarded, if it is.
    pub message: Box<dyn Fn() -> Message + 'a>,
}

/// Where a request was answered.
pub enum ProxyAnswer<T> {
    /// At this member, with this.
    Here(T),
    /// At another node, which gave this answer.
    There(HttpResponse),
}

/// Why a node did not do what it was asked. Unless the error is `UnknownOutcome` it was certainly not done.
struct Refused {
    error: Error,
    /// If its group does not own the slot: the group that it gave it to, if it knows.
    given_to: Option<Option<u32>>,
}

/// What came of the attempts so far.
#[derive(Default)]
struct RetryState {
    /// The group that is asked, once one is.
    group: Option<u32>,
    /// The group that was said to own the slot by one that does not.
    given_to: Option<u32>,
    /// How often one group has named another.
    redirects: u32,
    /// Members that were asked in this round.
    tried: Vec<u32>,
    /// True once somebody in this round was not dead.
    lives: bool,
    /// True once it may have been written.
    unknown: bool,
    /// What the client hears if there is no time for another attempt.
    last: Option<Error>,
    pauses: u64,
    /// How new the routes are by which members were asked.
    known: (u64, u64),
    /// When this node gives up.
    end: Option<Instant>,
}

impl RetryState {
    /// `error`, or that the outcome is unknown, if it is.
    fn last_word(&self, error: Error) -> Error {
        if self.unknown && error.code() != ErrorCode::UnknownOutcome {
            let detail = format!(
                "the write was sent to a member that did not reply, and the retry failed: {}",
                error.detail()
            );
            return Error::new(ErrorCode::UnknownOutcome, detail).hint(
                "retry with the same Catstore-Request-Id, or read the key to check whether the write was \
                 applied",
            );
        }
        // Clients are told of the group, not of one node.
        let is_silent = error.code() == ErrorCode::Unreachable;
        if !is_silent {
            return error;
        }
        let detail = format!("group {} has no quorum: {}", self.group.unwrap_or_default(), error.detail());
        Error::new(ErrorCode::NoQuorum, detail).hint(WAY_OUT)
    }

    /// The answer of another node. After an attempt of unknown outcome only a reply counts.
    fn pass(&self, answer: HttpResponse) -> Result<HttpResponse> {
        let status = answer.status();
        if self.unknown && !status.is_success() {
            return Err(Error::new(ErrorCode::NoQuorum, format!("a later attempt returned {status}")));
        }
        Ok(answer)
    }
}

impl<'a> Proxy<'a> {
    /// A read that is forwarded as it came.
    pub fn read(context: &'a Context<'a>, target: Target, stale: bool) -> Result<Proxy<'a>> {
        let intent = if stale { Intent::StaleRead } else { Intent::Read };
        let message = Box::new(|| Message::of(context, Bytes::new()));
        Ok(Proxy { context, target, intent, deadline: context.deadline()?, message })
    }

    /// Has the request answered; `here` does it at this member while it leads, and a stale read also where it does not.
    ///
    /// Errors: `NoQuorum` (nobody led in time), `Frozen` (a migration did not come to its end in time), `Moved`,
    /// `UnknownOutcome`, `Overloaded`, and those of `here`.
    pub async fn run<T>(
        &self,
        here: impl AsyncFnMut(&KeyspaceHandle) -> Result<T>,
    ) -> Result<ProxyAnswer<T>> {
        let moment = if self.context.hops() > 0 { Instant::now() + MOMENT } else { self.deadline };
        let (known, end) = (self.context.node.known(), Some(self.deadline.min(moment)));
        let mut state = RetryState { known, end, ..RetryState::default() };
        let answered = self.try_all(&mut state, here).await;
        answered.map_err(|error| state.last_word(error))
    }

    async fn try_all<T>(
        &self,
        state: &mut RetryState,
        mut here: impl AsyncFnMut(&KeyspaceHandle) -> Result<T>,
    ) -> Result<ProxyAnswer<T>> {
        loop {
            let refused = match self.route(state)? {
                Route::Here(replica) => match here(&replica).await {
                    Ok(done) => return Ok(ProxyAnswer::Here(done)),
                    Err(error) => self.refused_here(&replica, error)?,
                },
                // Boxed: it is large, and few requests need it.
                Route::There(peer) => match Box::pin(self.attempt(state, &peer)).await? {
                    Ok(answer) => return state.pass(answer).map(ProxyAnswer::There),
                    Err(refused) => refused,
                },
                Route::Nobody => {
                    self.pause(state).await?;
                    continue;
                }
            };
            if !self.note(state, refused)? {
                self.pause(state).await?;
            }
        }
    }

    /// Who is to be asked next.
    fn route(&self, state: &mut RetryState) -> Result<Route> {
        let (node, hops) = (self.context.node, self.context.hops());
        let group = match self.target {
            Target::Group(group) => group,
            // The node that sent it here believes that it is ours, and may know more than this node's routes.
            Target::Slot(_) if hops > 0 => node.own_group()?,
            Target::Slot(slot) => state.given_to.map_or_else(|| node.owners()(slot), Ok)?,
        };
        if state.group.replace(group) != Some(group) {
            state.lives = false;
            state.tried.clear();
        }
        let is_member = node.group() == Some(group);
        let is_stale_read = self.intent == Intent::StaleRead;
        if is_member && !is_stale_read && !node.is_replica_stuck() {
            return node.route_of_member(hops);
        }
        if is_member
            && is_stale_read
            && let Some(own) = node.index().filter(|own| !state.tried.contains(own))
        {
            state.tried.push(own);
            if let Ok(replica) = node.worker()?.store.replica() {
                return Ok(Route::Here(replica));
            }
        }
        if hops >= MOST_HOPS || hops > 0 && !is_member {
            return Err(moved());
        }
        if let Some(peer) = node.next_member(group, &state.tried) {
            return Ok(Route::There(peer));
        }
        if node.view().group(group).is_none() {
            // It is newer than the routes.
            state.last = Some(moved());
        } else if state.lives {
            return Ok(Route::Nobody);
        } else if state.pauses >= LOOKS {
            return Err(state.last.take().unwrap_or_else(|| no_leader(group)));
        }
        // All may have come back at other addresses.
        node.want_routes();
        Ok(Route::Nobody)
    }

    /// Why this member did not do it. Errors with what is no reason to ask anybody else.
    fn refused_here(&self, replica: &KeyspaceHandle, error: Error) -> Result<Refused> {
        let given_to = match (error.code(), self.target) {
            (code, Target::Slot(slot)) if code.is_misdirected() => {
                let published = replica.applied()?.published;
                published.slots.owner(slot).is_none().then(|| published.migrations.given_to(slot))
            }
            (code, _) if code.is_misdirected() || code.is_data_in_transit() => None,
            (ErrorCode::UnknownOutcome, _) => None,
            _ => return Err(error),
        };
        Ok(Refused { error, given_to })
    }

    /// Notes why somebody did not do it. True if somebody else can be asked at once.
    fn note(&self, state: &mut RetryState, refused: Refused) -> Result<bool> {
        let (node, group) = (self.context.node, state.group.unwrap_or_default());
        let Refused { error, given_to } = refused;
        state.lives |= !is_dead(&error);
        match (error.code(), given_to, self.target) {
            (ErrorCode::UnknownOutcome, ..)
                if !self.is_repeatable() || state.end.is_some_and(|end| Instant::now() >= end) =>
            {
                return Err(error);
            }
            (ErrorCode::UnknownOutcome, ..) => {
                state.unknown |= self.writes();
                state.last = Some(error);
            }
            // The same member does it a little later.
            (code, ..) if code.is_data_in_transit() => {
                state.last = Some(error);
                return Ok(false);
            }
            (code, Some(given_to), Target::Slot(slot)) if code.is_misdirected() => {
                if given_to.is_none() && node.view().slots.ranges().is_empty() {
                    return Err(node.no_worker());
                }
                if self.context.hops() > 0 {
                    let owner = given_to.map_or_else(|| slot.to_string(), |to| format!("{slot}:{to}"));
                    self.context.owner.set(HeaderValue::try_from(owner).ok());
                    return Err(moved());
                }
                (state.last, state.given_to) = (Some(moved()), given_to);
                state.redirects += 1;
                if given_to.is_none() {
                    node.want_routes();
                }
                // A copy that names nobody may only be behind. Two groups that name each other are given time.
                let is_behind = given_to.is_none() && self.intent == Intent::StaleRead;
                return Ok(is_behind || given_to.is_some() && !state.redirects.is_multiple_of(4));
            }
            (code, ..) if code.is_misdirected() => state.last = Some(no_leader(group)),
            // An earlier error explains why the time ran out, so it is the more useful one to report.
            (ErrorCode::DeadlineExceeded, ..) if state.last.is_some() => {}
            (ErrorCode::DeadlineExceeded, ..) if state.pauses > 0 => state.last = Some(no_leader(group)),
            _ => state.last = Some(error),
        }
        // A member knows one leader at most; any other node has the other members to ask, and so has a stale read.
        Ok(self.intent == Intent::StaleRead || node.group() != Some(group))
    }

    /// Waits a little before everybody is asked again.
    async fn pause(&self, state: &mut RetryState) -> Result<()> {
        state.pauses += 1;
        let pause = Duration::from_millis((5 * state.pauses).min(PAUSE));
        if state.end.is_some_and(|end| Instant::now() + pause + MARGIN >= end) {
            return Err(state.last.take().unwrap_or_else(|| no_leader(state.group.unwrap_or_default())));
        }
        let _waiting = wait(self.context)?;
        tokio::time::sleep(pause).await;
        // Where nobody answers, only newer routes are a reason to ask again.
        let known = self.context.node.known();
        if state.lives || state.known != known {
            (state.known, state.lives) = (known, false);
            state.tried.clear();
        }
        Ok(())
    }

    fn writes(&self) -> bool {
        matches!(self.intent, Intent::Write { .. })
    }

    fn is_repeatable(&self) -> bool {
        self.intent != Intent::Write { repeatable: false }
    }

    /// Asks `peer`. A silent node is left for another one where the request may be repeated and there is another one. Errors:
    /// `Overloaded`; if no time is left, why nobody did it.
    async fn attempt(
        &self,
        state: &mut RetryState,
        peer: &PeerAddress,
    ) -> Result<Result<HttpResponse, Refused>> {
        let waiting = wait(self.context)?;
        if Instant::now() + MARGIN >= self.deadline {
            // That says nothing of the node.
            return Err(state.last.take().unwrap_or_else(|| match state.pauses {
                0 => {
                    let detail = "the deadline passed before the request could be forwarded";
                    Error::new(ErrorCode::DeadlineExceeded, detail).hint("retry with a longer deadline")
                }
                _ => no_leader(state.group.unwrap_or_default()),
            }));
        }
        state.tried.push(peer.index);
        let (node, view) = (self.context.node, self.context.node.view());
        let others = state.group.and_then(|group| view.group(group)).is_some_and(|it| it.members.len() > 1);
        let patience = match others && self.is_repeatable() && self.context.hops() == 0 {
            // Who is silent the second time may only need longer.
            true if state.last.is_some() => {
                PATIENCE.max(self.deadline.saturating_duration_since(Instant::now()) / 2)
            }
            true => PATIENCE,
            // The node that sent it here asks another one.
            false => Duration::MAX,
        };
        let authorization = node.wire.authorization().and_then(|text| text.try_into().ok());
        let answer = self.forward(peer, patience, authorization).await;
        if answer.as_ref().is_err_and(|it| is_dead(&it.error) || it.error.code() == ErrorCode::UnknownOutcome)
        {
            node.avoid(peer.index);
        }
        Ok(answer.map(|answer| keep_while_streaming(answer, waiting)))
    }

    /// Sends the request to `peer`, once. The answer may take `patience` to begin.
    async fn forward(
        &self,
        peer: &PeerAddress,
        patience: Duration,
        authorization: Option<HeaderValue>,
    ) -> Result<HttpResponse, Refused> {
        let (context, message) = (self.context, (self.message)());
        let undone = || Refused { error: starting(), given_to: None };
        let cluster = context.node.cluster().ok_or_else(undone)?;
        let left = self.deadline.saturating_duration_since(Instant::now());
        context.node.metrics.forwards.fetch_add(1, Ordering::Relaxed);
        let uri = context.node.url(&peer.address) + &message.path;
        let mut request = context.handler.client.request(message.method.clone(), uri);
        let headers = request.headers_mut();
        for name in PASSED_ON {
            if let Some(value) = context.request.headers().get(&name) {
                headers.insert(name, value.clone());
            }
        }
        if let Some(authorization) = authorization {
            headers.insert(AUTHORIZATION, authorization);
        }
        if let Some(quota) = context.quota_id() {
            headers.insert(QUOTA, HeaderValue::from(quota));
        }
        headers.insert(PROTOCOL, HeaderValue::from_static(PROTOCOL_VERSION));
        headers.insert(CLUSTER, cluster.clone());
        headers.insert(TENANT, HeaderValue::from(context.tenant.0));
        headers.insert(FORWARDED, HeaderValue::from(context.hops() + 1));
        headers.insert(DEADLINE, HeaderValue::from(left.saturating_sub(MARGIN).as_millis() as u64));
        let is_head = message.method == Method::HEAD;
        let bare = message.body.is_empty() && !self.writes();
        let sending = if bare { request.send() } else { request.send_body(message.body) };
        let answer = match tokio::time::timeout(left.min(patience), sending).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => return Err(self.failed(peer, &error.to_string(), !never_sent(&error))),
            Err(_) => return Err(self.failed(peer, "timed out waiting for a reply", true)),
        };
        if !is_of(&cluster, &answer) {
            // It says nothing about our keys; but what took a write may have passed it on, unless it says that it did not.
            let status = answer.status().as_u16();
            let why = format!("the server that replied ({status}) is not a node of this cluster");
            return Err(self.failed(peer, &why, !matches!(status, 300..=499)));
        }
        self.take(peer, is_head, answer).await
    }

    /// The refusal of a worker that did not answer as it should; `sent`: it may have got the request.
    fn failed(&self, peer: &PeerAddress, why: &str, sent: bool) -> Refused {
        let PeerAddress { index, address } = peer;
        let error = if sent && self.writes() {
            let detail = format!(
                "the write was sent to worker {index} at {address}, but its outcome is unknown: {why}"
            );
            Error::new(ErrorCode::UnknownOutcome, detail)
                .hint("read the key to check whether the write was applied")
        } else {
            Error::new(ErrorCode::Unreachable, format!("worker {index} at {address} is unreachable: {why}"))
        };
        Refused { error, given_to: None }
    }

    /// Takes the answer of a node of this cluster: short ones are read first, long ones flow through.
    async fn take<S>(
        &self,
        peer: &PeerAddress,
        is_head: bool,
        mut answer: awc::ClientResponse<S>,
    ) -> Result<HttpResponse, Refused>
    where
        S: Stream<Item = Result<Bytes, PayloadError>> + Unpin + 'static,
    {
        let mut response = HttpResponse::new(answer.status());
        for name in PASSED_BACK {
            if let Some(value) = answer.headers().get(&name) {
                response.headers_mut().insert(name, value.clone());
            }
        }
        let given_to = answer.headers().get(OWNER).and_then(parse_owner);
        let length = answer.headers().get(CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
        let body = match length {
            _ if is_head => Bytes::new(),
            Some(length) if length > if self.writes() { LARGEST as u64 } else { SMALL } => {
                let body = SizedStream::new(length, flow(answer));
                return Ok(response.set_body(BoxBody::new(body)));
            }
            _ => {
                let left = self.deadline.saturating_duration_since(Instant::now());
                match tokio::time::timeout(left, answer.body().limit(LARGEST)).await {
                    // The client of HTTP takes a connection that ends early for the end of the answer.
                    Ok(Ok(body)) if length.is_none_or(|length| length == body.len() as u64) => body,
                    // The status of a write has arrived, and with it the outcome.
                    _ if self.writes() => Bytes::new(),
                    _ => return Err(self.failed(peer, "the reply was truncated", true)),
                }
            }
        };
        if let Some(error) = refusal(response.status(), response.headers().get(ERROR), &body) {
            return Err(Refused { error, given_to });
        }
        Ok(response.set_body(match length {
            Some(length) if is_head => BoxBody::new(SizedStream::new(length, respond::nothing())),
            _ => BoxBody::new(body),
        }))
    }
}

/// The error of an answer that says that another node, or the same one later, may do what was asked.
fn refusal(status: StatusCode, word: Option<&HeaderValue>, body: &[u8]) -> Option<Error> {
    let error = error::stated(word, body).filter(|_| matches!(status.as_u16(), 503 | 504))?;
    let code = error.code();
    let lives = code == ErrorCode::UnknownOutcome
        || code.is_misdirected()
        || code.is_unavailable()
        || code.is_data_in_transit();
    (lives || is_dead(&error)).then_some(error)
}

/// True for the error of a node that will not do it soon: it does not answer, or is closed.
fn is_dead(error: &Error) -> bool {
    use ErrorCode::{Closed, Corrupt, Io, Unreachable};
    let code = error.code();
    matches!(code, Closed | Corrupt | Io | Unreachable)
        || code.is_node_failure()
        || code.is_data_dir_rejected()
}

/// A long answer as it comes, judged by its progress.
fn flow<S>(answer: awc::ClientResponse<S>) -> impl Stream<Item = io::Result<Bytes>>
where
    S: Stream<Item = Result<Bytes, PayloadError>> + Unpin,
{
    stream::unfold(answer, async |mut answer| {
        let chunk = match tokio::time::timeout(body::SILENCE, answer.next()).await {
            Ok(chunk) => chunk?.map_err(io::Error::other),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        };
        Some((chunk, answer))
    })
}

/// True if a node of `cluster` answered. One that only begins to start does not know its cluster, and says 503.
fn is_of<S>(cluster: &HeaderValue, answer: &awc::ClientResponse<S>) -> bool {
    match answer.headers().get(CLUSTER) {
        Some(named) => named == cluster,
        // Not what a proxy says in between, which may have lost the answer.
        None => {
            let kind = answer.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes);
            answer.status() == StatusCode::SERVICE_UNAVAILABLE && kind == Some(error::PROBLEM.as_bytes())
        }
    }
}

/// Reads [`OWNER`]; none if it is not readable.
fn parse_owner(header: &HeaderValue) -> Option<Option<u32>> {
    match header.to_str().ok()?.split_once(':') {
        Some((_, group)) => group.parse().ok().map(Some),
        None => Some(None),
    }
}

/// True if an error came before the first byte of the request was written. `Disconnected` does not count: the
/// client also means by it that a connection closed while it waited for the answer.
fn never_sent(error: &SendRequestError) -> bool {
    match error {
        SendRequestError::Connect(error) => !matches!(error, ConnectError::Disconnected),
        SendRequestError::Url(_) => true,
        _ => false,
    }
}

/// Rejects conditional and range headers that are too long to forward: the next node would reject the request head, and be taken
/// for unreachable.
pub fn check_forwarded_headers(headers: &HeaderMap) -> Result<()> {
    let is_too_long =
        |name: &HeaderName| headers.get(name).is_some_and(|value| value.len() > MAX_HEADER_BYTES);
    let Some(name) = PASSED_ON.into_iter().find(is_too_long) else { return Ok(()) };
    Err(Error::new(
        ErrorCode::RequestTooLarge,
        format!("the header {name} is longer than {MAX_HEADER_BYTES} bytes"),
    )
    .hint("send fewer tags or ranges"))
}

/// Counts a request among those that wait for other nodes, or for somebody to lead. Errors: `Overloaded`.
pub fn wait(context: &Context<'_>) -> Result<QuotaShare> {
    context.node.forwarding.try_take(context.tenant, 1).ok_or_else(|| {
        Error::new(
            ErrorCode::Overloaded,
            format!("{} requests are already waiting for other nodes", context.node.forwarding.limit()),
        )
    })
}

/// The body of a good answer; the error that any other states.
pub async fn body_of(answer: HttpResponse, limit: usize) -> Result<Bytes> {
    let status = answer.status();
    let broken = || Error::new(ErrorCode::UnknownOutcome, "the reply was truncated or too long");
    let word = answer.headers().get(ERROR).cloned();
    let body = to_bytes_limited(answer.into_body(), limit).await;
    let body = body.ok().and_then(Result::ok).ok_or_else(broken)?;
    if status.is_success() {
        return Ok(body);
    }
    let detail = format!("another node replied with status {} and no error code", status.as_u16());
    Err(error::stated(word.as_ref(), &body).unwrap_or_else(|| Error::new(ErrorCode::UnknownOutcome, detail)))
}

/// The client of one thread.
pub fn client(node: &Node) -> awc::Client {
    let mut connector = awc::Connector::new()
        .limit(0)
        .timeout(CONNECT)
        .handshake_timeout(CONNECT)
        .conn_keep_alive(Duration::from_secs(15))
        .conn_lifetime(Duration::from_secs(3600));
    if let Some(tls) = &node.tls {
        connector = connector.rustls_0_23(tls.authorities.client_config());
    }
    awc::Client::builder()
        .connector(connector)
        .disable_timeout()
        .disable_redirects()
        .no_default_headers()
        .finish()
}

/// The error of a node that was asked for a cluster before it knows its own.
pub fn starting() -> Error {
    Error::new(ErrorCode::Starting, "this node is starting and does not know its cluster ID yet")
        .hint("retry in a moment")
}

/// The address of the node that a request is about, if that is another one ([`NODE`]). Clients name it that cannot reach it
/// themselves: so `status`, `close` and `verify` work behind a mapped port too.
pub fn other_node(context: &Context<'_>) -> Option<String> {
    let address = std::str::from_utf8(context.header(NODE)?).ok()?;
    (address != context.node.address()).then(|| address.to_owned())
}

/// Sends the request on to the node at `address`, once. Errors: `NotFound` if the cluster has none there; `Unreachable`;
/// `UnknownOutcome`.
pub async fn relay(context: &Context<'_>, address: String, writes: bool) -> Result<HttpResponse> {
    let view = context.node.view_for_others();
    let mut members = view.groups.iter().flat_map(|group| &group.members);
    if !view.masters.contains(&address) && !members.any(|member| member.address == address) {
        return Err(Error::new(
            ErrorCode::NotFound,
            "the cluster has no node at the address in Catstore-Node",
        ));
    }
    let body = body::read(context, 64 << 10).await?;
    let bytes = Bytes::from(body.bytes);
    let message = Box::new(|| Message::of(context, bytes.clone()));
    let intent = if writes { Intent::Write { repeatable: false } } else { Intent::Read };
    let proxy = Proxy { context, target: Target::Group(0), intent, deadline: context.deadline()?, message };
    let peer = PeerAddress { index: 0, address };
    let waiting = wait(context)?;
    // With the client's own token: the other node decides by its role what is done.
    let authorization = context.request.headers().get(AUTHORIZATION).cloned();
    let answer = proxy.forward(&peer, Duration::MAX, authorization).await.map_err(|refused| refused.error)?;
    Ok(keep_while_streaming(answer, waiting))
}

/// Reads an internal `path` of the node at `address` with a single request. The reply has at most `limit` bytes.
///
/// # Errors
///
/// `Unreachable`, `Overloaded`, and the error that the node replies with.
pub async fn get(
    context: &Context<'_>,
    address: &str,
    path: &str,
    limit: usize,
    deadline: Instant,
) -> Result<Bytes> {
    let message = Box::new(|| Message { method: Method::GET, path: path.to_owned(), body: Bytes::new() });
    let proxy = Proxy { context, target: Target::Group(0), intent: Intent::Read, deadline, message };
    let peer = PeerAddress { index: 0, address: address.to_owned() };
    let _waiting = wait(context)?;
    let authorization = context.node.wire.authorization().and_then(|text| text.try_into().ok());
    let reply = proxy.forward(&peer, Duration::MAX, authorization).await.map_err(|refused| refused.error)?;
    body_of(reply, limit).await
}

/// What to do about workers that do not answer.
pub const WAY_OUT: &str = "run catstore status to see which workers are down and how to restart them; \
    if a majority is permanently lost, run catstore promote IDX";

/// The error of a group that nobody leads.
pub fn no_leader(group: u32) -> Error {
    Error::new(ErrorCode::NoQuorum, format!("group {group} has no quorum: no leader is reachable"))
        .hint(WAY_OUT)
}

/// The error of a request for a key of a group that this node is not in, or whose slots it does not own.
pub fn moved() -> Error {
    Error::new(ErrorCode::Moved, "the key is served by a different worker")
        .hint("refresh your routes from /cluster")
}

/// The error of a member that was asked for something that only its leader can do: certainly not done.
pub fn does_not_lead() -> Error {
    Error::new(ErrorCode::NotLeader, "this member is not the leader of its group")
        .hint("refresh your routes from /cluster")
}

#[cfg(test)]
mod tests;
