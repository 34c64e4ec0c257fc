//! The server side of a connection.

use super::endpoint::{Channel, Endpoint, Method};
use super::frame::{Frame, Kind, malformed, unreachable};
use super::handshake::{
    HANDSHAKE_TIMEOUT, Hello, MAX_HANDSHAKE_BYTES, PREAMBLE, PROTOCOL_VERSION, Prover, TokenKey,
    check_version, nonce,
};
use super::wire::Wire;
use crate::clock::{Instant, timeout, timeout_at};
use crate::encoding::codec;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::system::scale_to_memory;
use bytes::Bytes;
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{MissedTickBehavior, interval};

/// How long a client may take to close the connection after the server's last frame.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout used to compute the deadline of a notification.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between keepalives.
pub(super) const TICK: Duration = Duration::from_millis(200);
/// The token, the recipient and the cluster ID are checked again after this many ticks.
const RECHECK_TICKS: u64 = 5;
/// A connection without requests is closed after this many ticks. A live client closes it much earlier.
pub(super) const IDLE_TICKS: u64 = 300;
/// A connection whose client reads nothing for this many ticks is dropped.
const STALLED_TICKS: u64 = 150;

/// Reading pauses once the total size of in-flight requests reaches this limit. Scaled down on machines with little
/// memory.
const MAX_IN_FLIGHT_BYTES: usize = 128 << 20;
/// Reading pauses while this much output is waiting to be written to the socket.
const PAUSE_READING_BYTES: usize = 4 << 20;
/// In-flight handlers are also paused while this much output is waiting to be written. The limit is higher than the
/// one for reading because handlers may hold resources that other connections need. Scaled down on machines with
/// little memory.
const PAUSE_HANDLERS_BYTES: usize = 64 << 20;
/// After this many frames, the session flushes its pending replies and yields to other tasks.
const FRAMES_PER_TURN: usize = 128;

/// The authenticated client of a connection.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The kind of traffic that the connection carries.
    pub channel: Channel,
    /// The address that the client's node advertises, or `None` if that node does not know its address yet.
    pub address: Option<String>,
    /// The client's cluster ID, if it sent one.
    pub cluster: Option<String>,
    /// The address that the client has connected to.
    pub recipient: String,
}

/// Answers the requests of other nodes.
pub trait Service {
    /// Returns this node's cluster ID, or `None` while it is unknown. A connection from another cluster is closed
    /// as soon as this returns an ID.
    fn cluster(&self) -> Option<String>;

    /// Returns the keys of the tokens that other nodes may use, or `None` if they need no token. Called every
    /// second, so that revoking a token closes its connections.
    fn keys(&self) -> Option<Vec<TokenKey>>;

    /// Fails if the connection was meant for another node. Called every second, because a node that has just
    /// started does not know the others yet, and the client would keep its connection for good.
    fn check_recipient(&self, peer: &Peer) -> Result<()>;

    /// Completes when connections on `channel` should stop taking requests.
    fn stopping(&self, channel: Channel) -> impl Future<Output = ()>;

    /// Returns the time before which no forwarded request should time out, if this node is slow for a good reason.
    fn min_deadline(&self) -> Option<Instant> {
        None
    }

    /// Handles a call or a notification. The returned futures are first polled in the order in which the requests
    /// arrived. A future is dropped if the client cancels the call or disconnects.
    fn handle(&self, peer: &Peer, request: RpcRequest) -> impl Future<Output = Result<RpcReply>>;
}

/// A request that has not been decoded yet.
#[derive(Debug)]
pub struct RpcRequest {
    /// The endpoint that is called.
    pub method: Method,
    /// When the caller stops waiting. A reply must be sent earlier to arrive in time.
    pub deadline: Instant,
    body: Bytes,
}

impl RpcRequest {
    /// Returns the encoded size in bytes.
    pub fn size(&self) -> usize {
        self.body.len()
    }

    /// Decodes the argument, without copying its byte strings.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::BadRequest`] if the body is not a valid request for `E`.
    pub fn decode<E: Endpoint>(&self) -> Result<E::Request> {
        codec::decode(&self.body).map_err(|error| {
            Error::new(ErrorCode::BadRequest, format!("malformed {:?} request", self.method)).cause(error)
        })
    }

    /// Decodes the argument, passes it to `handler`, and encodes the response.
    ///
    /// # Errors
    ///
    /// Returns any error from [`RpcRequest::decode`] or `handler`.
    #[cfg(test)]
    pub async fn answer<E: Endpoint>(
        self,
        handler: impl AsyncFnOnce(E::Request) -> Result<E::Response>,
    ) -> Result<RpcReply> {
        Ok(RpcReply::new::<E>(&handler(self.decode::<E>()?).await?))
    }
}

/// An encoded response.
#[derive(Debug)]
pub struct RpcReply(
    /// An error if the request may have been executed, but there is no response to send.
    Result<Bytes>,
);

impl RpcReply {
    /// Encodes a response. If that fails, the caller gets [`CallError::NoReply`](super::CallError::NoReply).
    pub fn new<E: Endpoint>(response: &E::Response) -> RpcReply {
        let failed = |reason: &dyn std::fmt::Display| {
            Error::new(ErrorCode::Internal, format!("cannot encode the {:?} reply: {reason}", E::METHOD))
        };
        RpcReply(match codec::encode(response) {
            Ok(body) if body.len() > E::CHANNEL.max_reply_bytes() => Err(failed(&"it is too large")),
            Ok(body) => Ok(body.into()),
            Err(error) => Err(failed(&error)),
        })
    }

    /// Keeps `guard`, such as a memory reservation, alive for as long as the encoded response.
    pub fn holding(self, guard: impl Send + 'static) -> RpcReply {
        struct Guarded<G> {
            body: Bytes,
            _guard: G,
        }

        impl<G> AsRef<[u8]> for Guarded<G> {
            fn as_ref(&self) -> &[u8] {
                &self.body
            }
        }

        RpcReply(self.0.map(|body| Bytes::from_owner(Guarded { body, _guard: guard })))
    }
}

/// A connection whose handshake has succeeded.
pub struct Accepted<T> {
    wire: Wire<T>,
    peer: Peer,
    token: Option<TokenKey>,
}

fn failed(error: io::Error) -> Error {
    unreachable("the calling node", error)
}

/// Performs the handshake on a connection for which [`is_rpc`](super::is_rpc) returned `true`.
///
/// `admit` is called once the client has authenticated, and may still reject it.
///
/// # Errors
///
/// The reason why the handshake was rejected, or [`ErrorCode::Unreachable`] if the connection failed or the client
/// violated the protocol.
pub async fn accept<T: AsyncRead + AsyncWrite + Unpin>(
    stream: T,
    service: &impl Service,
    admit: impl FnOnce(&Peer) -> Result<()>,
) -> Result<Accepted<T>> {
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let opening = timeout_at(deadline, read_hello(stream)).await;
    let (mut wire, hello) = opening.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(failed)?;
    wire.push_raw(PREAMBLE);
    let checks = async {
        let peer = decode_hello(&hello)?;
        let credentials = match service.keys() {
            Some(keys) => Some(authenticate(&mut wire, &hello.body, keys).await?),
            None => None,
        };
        check_cluster(service, &peer)?;
        service.check_recipient(&peer)?;
        if service.stopping(peer.channel).now_or_never().is_some() {
            return Err(stopping_error());
        }
        admit(&peer).map(|()| (peer, credentials.unzip()))
    };
    let accepted = timeout_at(deadline, checks).await.unwrap_or_else(|elapsed| Err(failed(elapsed.into())));
    let (peer, (token, proof)) = match accepted {
        Ok(accepted) => accepted,
        Err(error) => {
            wire.push(Frame::with_error(Kind::Goodbye, 0, &error));
            linger(&mut wire).await;
            return Err(error);
        }
    };
    wire.push(Frame::new(Kind::Welcome, PROTOCOL_VERSION, proof.unwrap_or_default()));
    wire.set_max_body_bytes(peer.channel.max_request_bytes());
    Ok(Accepted { wire, peer, token })
}

impl<T: AsyncRead + AsyncWrite + Unpin> Accepted<T> {
    pub fn channel(&self) -> Channel {
        self.peer.channel
    }

    pub fn stream(&mut self) -> &mut T {
        self.wire.stream()
    }

    /// Serves the connection on the calling task, until it closes.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Unreachable`] if the connection failed or the client violated the protocol.
    pub async fn serve(self, service: &impl Service) -> Result<()> {
        let Accepted { wire, peer, token } = self;
        let mut session =
            PeerSession::new(wire, service, &peer, token, |request| service.handle(&peer, request));
        let mut stopping = pin!(service.stopping(peer.channel).fuse());
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let served = poll_fn(|cx| {
            if stopping.as_mut().poll(cx).is_ready() {
                session.send_goodbye(&stopping_error());
            }
            while ticks.poll_tick(cx).is_ready() {
                session.tick()?;
            }
            session.poll(cx)
        });
        match served.await {
            Ok(()) => linger(&mut session.wire).await,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            Err(error) => return Err(failed(error)),
        }
        Ok(())
    }
}

async fn read_hello<T: AsyncRead + AsyncWrite + Unpin>(mut stream: T) -> io::Result<(Wire<T>, Frame)> {
    let mut preamble = [0; PREAMBLE.len()];
    stream.read_exact(&mut preamble).await?;
    if &preamble != PREAMBLE {
        return Err(malformed("wrong preamble"));
    }
    let mut wire = Wire::new(stream, MAX_HANDSHAKE_BYTES);
    let frame = wire.read_frame().await?;
    if frame.kind != Kind::Hello {
        return Err(malformed("expected a handshake"));
    }
    Ok((wire, frame))
}

fn decode_hello(frame: &Frame) -> Result<Peer> {
    check_version(frame.id)?;
    let Hello { channel, cluster, address, recipient, .. } = codec::decode(&frame.body)
        .map_err(|error| Error::new(ErrorCode::BadRequest, "malformed handshake").cause(error))?;
    Ok(Peer { channel, address, cluster, recipient })
}

/// Challenges the client. Returns the one of `keys` that it knows, and the proof that the server knows it too.
async fn authenticate<T: AsyncRead + AsyncWrite + Unpin>(
    wire: &mut Wire<T>,
    hello: &[u8],
    keys: Vec<TokenKey>,
) -> Result<(TokenKey, Bytes)> {
    let challenge = nonce().map_err(failed)?;
    wire.push(Frame::new(Kind::Challenge, 0, Bytes::copy_from_slice(&challenge)));
    wire.flush().await.map_err(failed)?;
    let proof = wire.read_frame().await.map_err(failed)?;
    if proof.kind != Kind::Proof || proof.body.is_empty() {
        return Err(
            Error::new(ErrorCode::Unauthorized, "this node requires a token").hint("pass --token-file FILE")
        );
    }
    let is_proved = |key: &TokenKey| key.prove(Prover::Client, hello, &challenge) == *proof.body;
    let key = keys.into_iter().find(is_proved).ok_or_else(invalid_token)?;
    Ok((key, Bytes::copy_from_slice(key.prove(Prover::Server, hello, &challenge).as_bytes())))
}

fn invalid_token() -> Error {
    Error::new(ErrorCode::Unauthorized, "the token is not valid for this cluster")
        .hint("use an admin token from the node's token file")
}

/// Checks the client's cluster ID. Returns `false` if the client sent one but this node does not know its own yet.
fn check_cluster(service: &impl Service, peer: &Peer) -> Result<bool> {
    let Some(expected) = &peer.cluster else { return Ok(true) };
    match service.cluster() {
        Some(own) if own != *expected => {
            let expected: String = expected.escape_debug().take(64).collect();
            let detail = format!("this node belongs to cluster {own}, not {expected}");
            Err(Error::new(ErrorCode::WrongCluster, detail)
                .outcome(ErrorOutcome::NotExecuted)
                .hint("refresh your routes from a node of your cluster, for example with `catstore status`"))
        }
        own => Ok(own.is_some()),
    }
}

fn stopping_error() -> Error {
    Error::new(ErrorCode::Closed, "this node is stopping")
}

/// Writes the remaining output and waits for the client to close. Closing a socket that has unread input resets
/// the connection, which could cause the last frames to be lost.
async fn linger<T: AsyncRead + AsyncWrite + Unpin>(wire: &mut Wire<T>) {
    let closing = async {
        wire.flush().await?;
        wire.stream().shutdown().await?;
        tokio::io::copy(wire.stream(), &mut tokio::io::sink()).await
    };
    // The connection is closed either way.
    let _ = timeout(LINGER_TIMEOUT, closing).await;
}

/// The future of one request. Its allocation can be reused for another request.
struct Handler<F> {
    /// Unique within the session, unlike the ID of a notification.
    key: u64,
    future: Pin<Box<Option<F>>>,
}

impl<F: Future<Output = Result<RpcReply>>> Future for Handler<F> {
    type Output = (u64, Result<RpcReply>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(future) = self.future.as_mut().as_pin_mut() else { return Poll::Pending };
        // A panic must not fail the other requests on the connection.
        let result = ready!(catch_unwind(AssertUnwindSafe(|| future.poll(cx))).unwrap_or_else(|_| {
            Poll::Ready(Ok(RpcReply(Err(Error::new(ErrorCode::Internal, "the request handler panicked")))))
        }));
        self.future.set(None);
        Poll::Ready((self.key, result))
    }
}

/// Handler keys for notifications count down from this value. Calls use their IDs as keys, which are always
/// smaller.
const FIRST_NOTIFICATION_KEY: u64 = u64::MAX;
const MAX_CALL_ID: u64 = u64::MAX / 2;

/// The state of an authenticated connection.
struct PeerSession<'a, T, S, H, F> {
    wire: Wire<T>,
    service: &'a S,
    peer: &'a Peer,
    token: Option<TokenKey>,
    /// [`Service::handle`], whose future type cannot be named otherwise.
    handle: H,
    handlers: FuturesUnordered<Abortable<Handler<F>>>,
    /// The abort handle and request size for each entry in `handlers`.
    in_flight: foldhash::HashMap<u64, (AbortHandle, usize)>,
    in_flight_bytes: usize,
    spare: Option<Pin<Box<Option<F>>>>,
    last_call_id: u64,
    next_notification_key: u64,
    cluster_checked: bool,
    said_goodbye: bool,
    ticks: u64,
    /// The last tick with input or a request in flight.
    active_at: u64,
    /// The last tick at which output was not stuck, and the number of bytes written by then.
    flowing_at: (u64, u64),
}

impl<'a, T, S, H, F> PeerSession<'a, T, S, H, F>
where
    T: AsyncRead + AsyncWrite + Unpin,
    S: Service,
    H: Fn(RpcRequest) -> F,
    F: Future<Output = Result<RpcReply>>,
{
    fn new(wire: Wire<T>, service: &'a S, peer: &'a Peer, token: Option<TokenKey>, handle: H) -> Self {
        PeerSession {
            wire,
            service,
            peer,
            token,
            handle,
            handlers: FuturesUnordered::new(),
            in_flight: foldhash::HashMap::default(),
            in_flight_bytes: 0,
            spare: None,
            last_call_id: 0,
            next_notification_key: FIRST_NOTIFICATION_KEY,
            cluster_checked: false,
            said_goodbye: false,
            ticks: 0,
            active_at: 0,
            flowing_at: (0, 0),
        }
    }

    /// Makes all possible progress. Completes once `Goodbye` has been sent and every accepted request has been
    /// answered.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let drained_input = self.read_requests(cx)?;
        let drained_handlers = self.poll_handlers(cx);
        let flushed = self.wire.poll_flush(cx)?.is_ready();
        if self.said_goodbye && self.in_flight.is_empty() && flushed {
            return Poll::Ready(Ok(()));
        }
        // A source wakes this task only after it has returned `Pending`, so reschedule if one was not drained.
        if !drained_input && self.may_read() || !drained_handlers && self.may_run_handlers() {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn may_read(&self) -> bool {
        // The client enforces the same limit on calls. Keep reading at the limit, so that it can still cancel one.
        self.in_flight.len() <= self.peer.channel.max_calls()
            && self.in_flight_bytes < scale_to_memory(MAX_IN_FLIGHT_BYTES)
            && self.wire.backlog() < PAUSE_READING_BYTES
    }

    fn may_run_handlers(&self) -> bool {
        self.wire.backlog() < scale_to_memory(PAUSE_HANDLERS_BYTES)
    }

    /// Reads and dispatches incoming frames. Returns `true` if all available input was consumed.
    fn read_requests(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let mut now = None;
        for _ in 0..FRAMES_PER_TURN {
            if !self.may_read() {
                break;
            }
            let Poll::Ready(frame) = self.wire.poll_frame(cx)? else { return Ok(true) };
            match frame.kind {
                Kind::Call | Kind::Notify => self.start(frame, *now.get_or_insert_with(Instant::now))?,
                Kind::Cancel => self.forget(frame.id).iter().for_each(AbortHandle::abort),
                _ => return Err(malformed("unexpected kind")),
            }
        }
        Ok(false)
    }

    /// Polls the handlers and queues their replies. Returns `true` if no more handlers are ready.
    fn poll_handlers(&mut self, cx: &mut Context<'_>) -> bool {
        while self.may_run_handlers() {
            let Poll::Ready(Some(completed)) = self.handlers.poll_next_unpin(cx) else { return true };
            if let Ok((key, result)) = completed {
                self.forget(key);
                self.reply(key, result);
            }
        }
        false
    }

    fn start(&mut self, frame: Frame, now: Instant) -> io::Result<()> {
        if !self.cluster_checked {
            self.recheck();
        }
        if self.said_goodbye {
            return Ok(());
        }
        let method =
            *Method::ALL.get(usize::from(frame.method)).ok_or_else(|| malformed("unknown method"))?;
        let (key, timeout) = if frame.kind == Kind::Notify {
            self.next_notification_key -= 1;
            (self.next_notification_key, NOTIFICATION_TIMEOUT)
        } else if frame.id > self.last_call_id && frame.id <= MAX_CALL_ID {
            self.last_call_id = frame.id;
            (frame.id, Duration::from_millis(frame.timeout_ms.into()))
        } else {
            return Err(malformed("call ID out of order"));
        };
        let size = frame.body.len();
        let mut future = self.spare.take().unwrap_or_else(|| Box::pin(None));
        future.set(Some((self.handle)(RpcRequest { method, deadline: now + timeout, body: frame.body })));
        let mut handler = Handler { key, future };
        // No waker is needed yet: `handlers` polls a new future again.
        if let Poll::Ready((_, result)) = handler.poll_unpin(&mut Context::from_waker(Waker::noop())) {
            self.spare = Some(handler.future);
            self.reply(key, result);
        } else {
            let (abort, registration) = AbortHandle::new_pair();
            self.handlers.push(Abortable::new(handler, registration));
            self.in_flight.insert(key, (abort, size));
            self.in_flight_bytes += size;
        }
        Ok(())
    }

    fn forget(&mut self, key: u64) -> Option<AbortHandle> {
        let (abort, size) = self.in_flight.remove(&key)?;
        self.in_flight_bytes -= size;
        Some(abort)
    }

    fn reply(&mut self, key: u64, result: Result<RpcReply>) {
        let is_notification = key > MAX_CALL_ID;
        self.wire.push(match result {
            Ok(_) if is_notification => return,
            Err(error) if is_notification => Frame::with_error(Kind::Failure, 0, &error),
            Ok(RpcReply(Ok(body))) => Frame::new(Kind::Reply, key, body),
            Ok(RpcReply(Err(error))) => Frame::with_error(Kind::Abandoned, key, &error),
            Err(error) => Frame::with_error(Kind::Failure, key, &error),
        });
    }

    fn send_goodbye(&mut self, reason: &Error) {
        if !std::mem::replace(&mut self.said_goodbye, true) {
            self.wire.push(Frame::with_error(Kind::Goodbye, self.last_call_id, reason));
        }
    }

    /// Repeats the handshake checks whose outcome can change over time.
    fn recheck(&mut self) {
        let is_revoked =
            self.token.is_some_and(|key| !self.service.keys().unwrap_or_default().contains(&key));
        let authenticated = if is_revoked { Err(invalid_token()) } else { Ok(()) };
        let addressed = authenticated.and_then(|()| self.service.check_recipient(self.peer));
        match addressed.and_then(|()| check_cluster(self.service, self.peer)) {
            Ok(checked) => self.cluster_checked = checked,
            Err(error) => self.send_goodbye(&error),
        }
    }

    fn tick(&mut self) -> io::Result<()> {
        self.ticks += 1;
        if self.wire.backlog() == 0 || self.wire.written() != self.flowing_at.1 {
            self.flowing_at = (self.ticks, self.wire.written());
        } else if self.ticks - self.flowing_at.0 >= STALLED_TICKS {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "it has stopped reading"));
        }
        if self.wire.take_progress() || !self.in_flight.is_empty() {
            self.active_at = self.ticks;
            if self.wire.backlog() == 0 {
                let min_deadline =
                    if self.peer.channel.is_forwarding() { self.service.min_deadline() } else { None };
                // The next keepalive must arrive in time too.
                let timeout = min_deadline.map(|deadline| deadline.remaining() + 3 * TICK);
                let timeout_ms = timeout.map_or(0, |timeout| timeout.as_millis() as u32);
                self.wire.push(Frame { timeout_ms, ..Frame::new(Kind::KeepAlive, 0, Bytes::new()) });
            }
        } else if self.ticks - self.active_at >= IDLE_TICKS {
            self.send_goodbye(&Error::new(ErrorCode::Unreachable, "the connection was idle for too long"));
        }
        if self.ticks.is_multiple_of(RECHECK_TICKS) {
            self.recheck();
        }
        Ok(())
    }
}
