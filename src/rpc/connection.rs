//! The client side of one connection: a queue that callers fill, and the task that drives the socket.

use super::connect::{Stream, has_unread_input};
use super::endpoint::{CallError, Channel, Method};
use super::frame::{Frame, Kind, malformed, unreachable};
use super::wire::Wire;
use crate::clock::Instant;
use crate::error::{Error, ErrorCode, Result};
use crate::system::scale_to_memory;
use bytes::Bytes;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval, sleep};

/// Maximum size of the queue on a machine with plenty of memory. Callers account for their own requests, so the
/// limit for calls is only a backstop.
const MAX_QUEUED_CALL_BYTES: usize = 256 << 20;
const MAX_QUEUED_NOTIFICATION_BYTES: usize = 48 << 20;
/// Requests stay in the queue, where they can be withdrawn, while this much output is waiting for the socket.
const MAX_BACKLOG_BYTES: usize = 128 << 10;

/// Transferring a frame of this size does not count toward the deadlines of calls.
const LARGE_FRAME_BYTES: usize = 4 << 20;

pub(super) const TICK: Duration = Duration::from_millis(100);
/// A connection is retired after this many ticks without input while a response is expected. Ticks are counted
/// instead of time, so that a pause of this process is not mistaken for a peer failure.
pub(super) const SILENCE_TICKS: u32 = 10;
/// An unused connection is closed after this many ticks.
pub(super) const IDLE_TICKS: u32 = 200;
/// Before writing to a connection that has been quiet for this long, check that the socket is still open.
const PROBE_AFTER: Duration = Duration::from_millis(2);

/// Receives the delivery status of the notifications sent to one peer: an error when some may have been lost, and
/// `Ok` a few times a second while they are being delivered. It must not block.
pub type Observer = Arc<dyn Fn(Result<(), &Error>) + Send + Sync>;

/// How a call ended.
pub enum Completion {
    Done(Result<Bytes, CallError>),
    /// The request was not sent because an established connection went away. A new one may work.
    Reconnect(Error),
}

/// The part of a connection that is shared between its callers and its task.
pub struct Connection {
    address: String,
    channel: Channel,
    retired: AtomicBool,
    state: Mutex<ConnectionState>,
    task: AtomicWaker,
}

#[derive(Default)]
struct ConnectionState {
    queue: VecDeque<Frame>,
    queued_bytes: usize,
    calls: foldhash::HashMap<u64, Call>,
    last_id: u64,
    /// A lower bound on the times at which the `calls` expire.
    next_deadline: Option<Instant>,
    /// When the peer last sent anything, as of the last tick.
    heard_at: Option<Instant>,
    observer: Option<Observer>,
    established: bool,
    /// The reason why the connection no longer accepts requests, if it is retired.
    retired: Option<Error>,
}

struct Call {
    deadline: Instant,
    started: Instant,
    max_silence: Duration,
    /// The offset in the output at which the request ends; `None` while it is in the queue.
    end: Option<u64>,
    completion: oneshot::Sender<Completion>,
}

/// A call that is queued or in flight. Dropping it cancels the call.
pub struct PendingCall {
    connection: Arc<Connection>,
    /// `None` once the call is complete.
    id: Option<u64>,
    completion: oneshot::Receiver<Completion>,
}

impl Future for PendingCall {
    type Output = Completion;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Completion> {
        let completion = ready!(Pin::new(&mut self.completion).poll(cx));
        self.id = None;
        Poll::Ready(
            completion
                .unwrap_or_else(|_| Completion::Done(Err(CallError::NoReply(self.connection.closed())))),
        )
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.connection.state.lock().cancel(id);
            self.connection.task.wake();
        }
    }
}

impl ConnectionState {
    fn enqueue(&mut self, frame: Frame, limit: usize) -> Result<()> {
        let size = size_of::<Frame>() + frame.body.len();
        if self.queued_bytes > 0 && self.queued_bytes + size > scale_to_memory(limit) {
            return Err(Error::new(ErrorCode::Overloaded, "the send queue is full"));
        }
        self.queued_bytes += size;
        self.queue.push_back(frame);
        Ok(())
    }

    fn dequeue(&mut self) -> Option<Frame> {
        let frame = self.queue.pop_front()?;
        self.queued_bytes -= size_of::<Frame>() + frame.body.len();
        Some(frame)
    }

    /// Removes a call, and notifies the peer if it may have received the request. A queued request is skipped when
    /// it is dequeued.
    fn cancel(&mut self, id: u64) -> Option<Call> {
        let call = self.calls.remove(&id)?;
        if call.end.is_some() {
            // Best effort: the handler also knows the deadline.
            let _ = self.enqueue(Frame::new(Kind::Cancel, id, Bytes::new()), MAX_QUEUED_CALL_BYTES);
        }
        Some(call)
    }

    fn not_sent(&self, reason: &Error) -> Completion {
        if self.established {
            Completion::Reconnect(reason.clone())
        } else {
            Completion::Done(Err(CallError::NotSent(reason.clone())))
        }
    }
}

impl Call {
    /// Returns when the call fails, unless the peer sends more than it had at `heard_at`.
    fn expires_at(&self, heard_at: Option<Instant>) -> Instant {
        let silent_since = heard_at.map_or(self.started, |at| at.max(self.started));
        self.deadline.min(silent_since + self.max_silence)
    }

    fn complete(self, completion: Completion) {
        // The caller may have just given up.
        let _ = self.completion.send(completion);
    }
}

impl Connection {
    pub fn new(address: &str, channel: Channel) -> Arc<Connection> {
        Arc::new(Connection {
            address: address.to_owned(),
            channel,
            retired: AtomicBool::new(false),
            state: Mutex::default(),
            task: AtomicWaker::new(),
        })
    }

    pub fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Relaxed)
    }

    pub fn was_established(&self) -> bool {
        self.state.lock().established
    }

    /// Queues a call. If it cannot be queued, returns its completion as the error.
    pub fn call(
        self: Arc<Self>,
        method: Method,
        body: Bytes,
        deadline: Instant,
        max_silence: Duration,
    ) -> Result<PendingCall, Completion> {
        let rejected = |error: Error| Completion::Done(Err(CallError::NotSent(error.context(&self.address))));
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        if let Some(reason) = &state.retired {
            return Err(state.not_sent(reason));
        }
        if state.calls.len() >= self.channel.max_calls() {
            return Err(rejected(Error::new(ErrorCode::Overloaded, "too many requests are in flight")));
        }
        state.last_id += 1;
        let id = state.last_id;
        let frame = Frame { method: method as u8, ..Frame::new(Kind::Call, id, body) };
        state.enqueue(frame, MAX_QUEUED_CALL_BYTES).map_err(rejected)?;
        let call = Call { deadline, started: Instant::now(), max_silence, end: None, completion: sender };
        let expires_at = call.expires_at(None);
        state.calls.insert(id, call);
        state.next_deadline = Some(state.next_deadline.map_or(expires_at, |next| next.min(expires_at)));
        drop(state);
        self.task.wake();
        Ok(PendingCall { connection: self, id: Some(id), completion: receiver })
    }

    /// Queues a notification. If `observer` is set, it replaces the current observer.
    pub fn notify(&self, method: Method, body: Bytes, observer: Option<&Observer>) -> Result<()> {
        let mut state = self.state.lock();
        if let Some(reason) = &state.retired {
            return Err(reason.clone());
        }
        if let Some(observer) = observer {
            state.observer = Some(Arc::clone(observer));
        }
        let frame = Frame { method: method as u8, ..Frame::new(Kind::Notify, 0, body) };
        state.enqueue(frame, MAX_QUEUED_NOTIFICATION_BYTES).map_err(|error| error.context(&self.address))?;
        drop(state);
        self.task.wake();
        Ok(())
    }

    /// Fails the requests of a connection that is not established yet. It still accepts new ones.
    pub fn fail_queued(&self, reason: &Error) {
        let mut state = self.state.lock();
        assert!(!state.established, "a request may have been sent");
        state.queue = VecDeque::new();
        state.queued_bytes = 0;
        for (_, call) in state.calls.drain() {
            call.complete(Completion::Done(Err(CallError::NotSent(reason.clone()))));
        }
        drop(state);
        self.observe(Err(reason));
    }

    /// Stops accepting requests and fails those in the queue. The connection closes once no call is in flight.
    fn retire(&self, reason: &Error) {
        self.retire_with(reason, |_, call| call.end.is_none());
    }

    /// Retires the connection, and fails the calls for which `is_unsent` holds.
    fn retire_with(&self, reason: &Error, is_unsent: impl Fn(u64, &Call) -> bool) {
        let mut state = self.state.lock();
        self.retired.store(true, Ordering::Relaxed);
        state.retired.get_or_insert_with(|| reason.clone());
        state.queue = VecDeque::new();
        state.queued_bytes = 0;
        let unsent: Vec<_> = state.calls.extract_if(|id, call| is_unsent(*id, call)).collect();
        for (_, call) in unsent {
            call.complete(state.not_sent(reason));
        }
        let observer = state.observer.take();
        drop(state);
        self.task.wake();
        if let Some(observer) = observer {
            observer(Err(reason));
        }
    }

    /// Fails all calls after the socket has been closed with `written` bytes sent. The peer ignores an incomplete
    /// frame.
    fn close(&self, reason: &Error, written: u64) {
        self.retire_with(reason, |_, call| call.end.is_none_or(|end| end > written));
        for (_, call) in self.state.lock().calls.drain() {
            call.complete(Completion::Done(Err(CallError::NoReply(reason.clone()))));
        }
    }

    /// Retires the connection if it has no requests. Nothing is lost, so the observer is not notified.
    fn retire_if_unused(&self) {
        let mut state = self.state.lock();
        if state.calls.is_empty() && state.queue.is_empty() {
            self.retired.store(true, Ordering::Relaxed);
            state.retired = Some(self.closed());
            state.observer = None;
        }
    }

    fn observe(&self, status: Result<(), &Error>) {
        let observer = self.state.lock().observer.clone();
        if let Some(observer) = observer {
            observer(status);
        }
    }

    fn closed(&self) -> Error {
        unreachable(&self.address, io::Error::other("the connection was closed"))
    }

    fn timed_out(&self, message: &'static str) -> Error {
        unreachable(&self.address, io::Error::new(io::ErrorKind::TimedOut, message))
    }

    /// Returns the task that runs `connect` after `delay`, and then drives the connection until it closes.
    pub fn run<F: Future<Output = Result<Wire<Stream>>>>(
        self: Arc<Self>,
        delay: Duration,
        connect: F,
    ) -> impl Future<Output = ()> {
        // Created outside of the future, so that it also takes effect if the task never starts.
        let guard = CloseOnDrop(self);
        async move {
            let connection = &*guard.0;
            let drive = async {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                match connect.await {
                    Ok(wire) => Driver::new(connection, wire).run().await,
                    Err(error) => connection.close(&error, 0),
                }
            };
            tokio::select! {
                biased;
                () = drive => {}
                never = connection.enforce_deadlines() => match never {},
            }
        }
    }

    /// Fails calls when they expire. All calls share a single timer.
    async fn enforce_deadlines(&self) -> Infallible {
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut timer_set_for = None;
        poll_fn(|cx| {
            self.task.register(cx.waker());
            let mut state = self.state.lock();
            while let Some(deadline) = state.next_deadline {
                if timer_set_for.replace(deadline) != Some(deadline) {
                    timer.set(sleep(deadline.remaining()));
                }
                ready!(timer.as_mut().poll(cx));
                // After a pause of this process, the deadline is still ahead.
                timer_set_for = None;
                self.expire(&mut state, Instant::now());
            }
            Poll::Pending
        })
        .await
    }

    fn expire(&self, state: &mut ConnectionState, now: Instant) {
        let heard_at = state.heard_at;
        let is_overdue = |(id, call): (&u64, &Call)| (call.expires_at(heard_at) <= now).then_some(*id);
        for id in state.calls.iter().filter_map(is_overdue).collect::<Vec<_>>() {
            let Some(call) = state.cancel(id) else { continue };
            let error = match call.end {
                Some(_) => CallError::NoReply(self.timed_out("timed out waiting for a reply")),
                None => CallError::NotSent(self.timed_out("timed out before the request could be sent")),
            };
            call.complete(Completion::Done(Err(error)));
        }
        state.next_deadline = state.calls.values().map(|call| call.expires_at(heard_at)).min();
    }
}

/// Fails the remaining calls if the task panics or its runtime shuts down.
struct CloseOnDrop(Arc<Connection>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close(&self.0.closed(), u64::MAX);
    }
}

/// Drives an established connection.
struct Driver<'a> {
    connection: &'a Connection,
    wire: Wire<Stream>,
    last_received: Instant,
    /// Whether a request has been sent since the last input.
    awaits_input: bool,
    silent_ticks: u32,
    idle_ticks: u32,
    /// Whether the peer has rejected a notification since its last keepalive.
    rejected: bool,
    /// The time of the last tick, with the bytes of output that had been written and of input that were unread.
    last_tick: (Instant, u64, usize),
}

impl<'a> Driver<'a> {
    fn new(connection: &'a Connection, wire: Wire<Stream>) -> Driver<'a> {
        connection.state.lock().established = true;
        let last_received = Instant::now();
        Driver {
            connection,
            wire,
            last_received,
            awaits_input: false,
            silent_ticks: 0,
            idle_ticks: 0,
            rejected: false,
            last_tick: (last_received, 0, 0),
        }
    }

    async fn run(mut self) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let result = poll_fn(|cx| {
            self.receive(cx)?;
            while ticks.poll_tick(cx).is_ready() {
                self.tick();
            }
            self.send(cx)?;
            let is_drained = self.connection.is_retired() && self.connection.state.lock().calls.is_empty();
            if is_drained { Poll::Ready(Ok(())) } else { Poll::Pending }
        });
        if let Err(error) = result.await {
            let Driver { connection, wire, .. } = self;
            let written = wire.written();
            drop(wire);
            let error = unreachable(&connection.address, error);
            log::debug!("{:?} connection closed: {error}", connection.channel);
            connection.close(&error, written);
        }
    }

    fn receive(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while let Poll::Ready(frame) = self.wire.poll_frame(cx) {
            self.handle(frame?)?;
        }
        if self.wire.take_progress() {
            self.last_received = Instant::now();
            self.awaits_input = false;
            self.silent_ticks = 0;
        }
        Ok(())
    }

    fn handle(&mut self, frame: Frame) -> io::Result<()> {
        let connection = self.connection;

        // A frame either ends one call, or concerns the whole connection.
        let result = match frame.kind {
            Kind::Reply => Ok(frame.body),
            Kind::Failure if frame.id == 0 => {
                self.rejected = true;
                connection
                    .observe(Err(&frame.error()?.context(&format!("error from {}", connection.address))));
                return Ok(());
            }
            Kind::Failure => Err(CallError::Remote(frame.error()?)),
            Kind::Abandoned => Err(CallError::NoReply(frame.error()?.context(&connection.address))),
            Kind::KeepAlive => {
                // A busy server extends the deadlines of all calls.
                if frame.timeout_ms > 0 {
                    let extended = Instant::now() + Duration::from_millis(frame.timeout_ms.into());
                    for call in connection.state.lock().calls.values_mut() {
                        call.deadline = call.deadline.max(extended);
                    }
                }
                if !std::mem::take(&mut self.rejected) {
                    connection.observe(Ok(()));
                }
                return Ok(());
            }
            Kind::Goodbye => {
                let reason = frame.error()?.context(&format!("error from {}", connection.address));
                connection.retire_with(&reason, |id, call| id > frame.id || call.end.is_none());
                return Ok(());
            }
            _ => return Err(malformed("unexpected kind")),
        };

        // The call is gone if it has timed out or was cancelled.
        let call = connection.state.lock().calls.remove(&frame.id);
        if let Some(call) = call {
            call.complete(Completion::Done(result));
        }
        Ok(())
    }

    fn tick(&mut self) {
        let now = Instant::now();
        let written = self.wire.written();
        let unread = self.wire.unread();
        let before = std::mem::replace(&mut self.last_tick, (now, written, unread));
        let is_sending = written != before.1 && self.wire.backlog() >= LARGE_FRAME_BYTES;
        let is_receiving = unread != before.2 && unread >= LARGE_FRAME_BYTES;
        if is_sending || is_receiving {
            for call in self.connection.state.lock().calls.values_mut() {
                call.deadline += now - before.0;
            }
        }
        let mut state = self.connection.state.lock();
        state.heard_at = Some(self.last_received);
        let has_calls = !state.calls.is_empty();
        drop(state);
        if self.awaits_input || has_calls || self.wire.backlog() > 0 {
            self.silent_ticks = self.silent_ticks.saturating_add(1);
            if self.silent_ticks == SILENCE_TICKS {
                let reason = self.connection.timed_out("it has stopped responding");
                match self.connection.channel {
                    // Fail these calls now: their deadlines are long, and the leader may have changed.
                    Channel::Wait => self.connection.close(&reason, u64::MAX),
                    _ => self.connection.retire(&reason),
                }
            }
        } else {
            self.silent_ticks = 0;
            self.idle_ticks += 1;
            if self.idle_ticks >= IDLE_TICKS {
                self.connection.retire_if_unused();
            }
        }
    }

    /// Writes queued requests until the queue is empty or the socket is full.
    fn send(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        loop {
            let has_more = self.fill_output();
            if self.wire.poll_flush(cx)?.is_pending() || !has_more {
                return Ok(());
            }
        }
    }

    /// Moves requests from the queue to the output. Returns `true` if it stopped because the output is full.
    fn fill_output(&mut self) -> bool {
        let mut state = self.connection.state.lock();
        if state.queue.is_empty() {
            return false;
        }
        let now = Instant::now();
        // A write to a connection that the peer has already closed would have an unknown outcome. If there is
        // unread input, read it first; the runtime will wake this task because the socket is readable.
        let is_quiet = !self.awaits_input && now - self.last_received > PROBE_AFTER;
        if is_quiet && has_unread_input(self.wire.stream()) {
            return false;
        }
        while self.wire.backlog() < MAX_BACKLOG_BYTES {
            let Some(mut frame) = state.dequeue() else { return false };
            if frame.kind == Kind::Call {
                let Some(call) = state.calls.get_mut(&frame.id).filter(|call| call.deadline > now) else {
                    continue;
                };
                frame.timeout_ms = u32::try_from((call.deadline - now).as_millis()).unwrap_or(u32::MAX);
                call.end = Some(self.wire.push(frame));
            } else {
                self.wire.push(frame);
            }
            self.awaits_input = true;
            self.idle_ticks = 0;
        }
        true
    }
}
