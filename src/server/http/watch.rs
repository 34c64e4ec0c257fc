//! `GET /watch`: changes as server-sent events (WHATWG HTML, section 9.2).
//!
//! The response body pulls a batch of events from the router only when the previous one has been written. A client
//! that stops reading therefore holds one batch, which the router accounts for, and one encoded slice of it.
//!
//! A stream ends after a `reset`, when the node stops, when the client closes its side, and when the token loses
//! its permissions. Any other failure simply ends it too: the client resumes from its last event, and that request
//! reports the error if it persists.

use super::call::Call;
use super::params::{Namespace, bad_request};
use crate::access::Caller;
use crate::api::{ChangedKey, JsonBytes, WatchReset};
use crate::error::Result;
use crate::kv::changes::{ChangeKind, CursorKey, Event, EventKind, Filter, KeyChange};
use crate::kv::types::export::key_type;
use crate::limits::{Reservation, blocking, pools};
use crate::node::Node;
use crate::push::{WatchOptions, Watcher};
use crate::server::admission::OpenConnection;
use crate::server::socket::ReadAhead;
use actix_web::HttpResponse;
use actix_web::http::Version;
use actix_web::http::header::HeaderName;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;

/// The media type of the stream.
pub const EVENT_STREAM: &str = "text/event-stream";
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// Events are encoded and passed to actix in slices of about this size.
const SLICE_BYTES: usize = 32 << 10;
/// A stream may hold this much encoded data without charging it to a memory budget, because the memory set aside
/// for each connection permit already covers it.
const UNCHARGED_BYTES: usize = 128 << 10;
/// Approximate size of an encoded event, excluding its key and value.
const EVENT_OVERHEAD: usize = 256;

/// Starts a watch. Every write that begins after the response head was sent is part of the stream.
pub async fn execute(mut call: Call<'_>) -> Result<HttpResponse> {
    let options = WatchOptions {
        filter: filter(&mut call)?,
        since: cursor(&mut call)?,
        initial: call.query.choice("initial", ["false", "true"])?,
        values: call.query.choice("values", ["false", "true"])?,
    };
    let watcher = call.node.push.watch(call.caller, options, call.options()?.timeout).await?;
    let connection = call.connection();
    let read_ahead: &Arc<ReadAhead> = call.request.conn_data().expect("set by on_connect");
    let sender = Box::new(Sender {
        node: Arc::clone(call.node),
        connection: Arc::clone(connection),
        caller: call.caller.clone(),
        database: call.database,
        watcher,
        events: VecDeque::new(),
        encoded: Bytes::new(),
        reservation: None,
        is_last_batch: false,
    });
    let slices = stream::unfold(sender, async |mut sender| {
        let slice = sender.next_slice().await.inspect_err(|error| log::debug!("ending a watch: {error}"));
        Some((Ok::<_, Infallible>(slice.ok()??), sender))
    });
    let interrupted = interrupted(Arc::clone(call.node), Arc::clone(connection), Arc::clone(read_ahead));

    let mut response = HttpResponse::Ok();
    // nginx would otherwise hold events back until its buffer is full.
    response.content_type(EVENT_STREAM).insert_header(("x-accel-buffering", "no")).force_close();
    let mut response = response.streaming(slices.take_until(interrupted));
    response.head_mut().no_chunking(call.request.version() < Version::HTTP_11);
    Ok(response)
}

fn filter(call: &mut Call<'_>) -> Result<Filter> {
    match (call.query.bytes("prefix"), call.query.bytes("key")) {
        (Some(_), Some(_)) => Err(bad_request("`prefix` and `key` cannot be combined").hint("send only one")),
        (None, Some(key)) => {
            Ok(Filter { exact: true, ..Filter::prefix(call.database.key(key)?.into_blob()) })
        }
        (prefix, None) => Ok(Filter::prefix(call.database.stored(prefix.unwrap_or_default()))),
    }
}

/// Returns the cursor to resume from. The `Last-Event-ID` header takes precedence over the `since` parameter,
/// because an `EventSource` reconnects with its original URL.
fn cursor(call: &mut Call<'_>) -> Result<Option<String>> {
    match call.header(LAST_EVENT_ID).filter(|id| !id.is_empty()) {
        Some(id) => Ok(Some(String::from_utf8_lossy(id).into_owned())),
        None => call.query.text("since"),
    }
}

/// Completes when the node stops or is cut off, the client closes its side, or the connection's token is revoked.
async fn interrupted(node: Arc<Node>, connection: Arc<OpenConnection>, read_ahead: Arc<ReadAhead>) {
    // The handler has returned by now, but the connection must not be closed as idle.
    connection.set_busy(true);
    connection.set_long_lived();
    // No waker needs to be registered, because these conditions wake the connection's task, which polls the body.
    let is_over = || read_ahead.is_at_end() || connection.is_input_closed() || !connection.is_admitted();
    let mut stopping = node.stopping();
    tokio::select! {
        _ = stopping.wait_for(|stopping| *stopping) => {}
        () = poll_fn(|_| if is_over() { Poll::Ready(()) } else { Poll::Pending }) => {}
    }
}

/// Turns the events of a watcher into slices of a response body.
struct Sender {
    node: Arc<Node>,
    connection: Arc<OpenConnection>,
    /// The permissions with which the watch was started.
    caller: Caller,
    database: Namespace,
    watcher: Watcher,
    /// The part of the current batch that has not been encoded.
    events: VecDeque<Event>,
    /// Encoded events that have not been sent.
    encoded: Bytes,
    /// The memory reserved for `encoded`, if it exceeds `UNCHARGED_BYTES`.
    reservation: Option<Reservation>,
    is_last_batch: bool,
}

impl Sender {
    /// Returns the next slice, or `None` at the end of the stream.
    async fn next_slice(&mut self) -> Result<Option<Bytes>> {
        if self.encoded.is_empty() {
            self.reservation = None;
            if !self.events.is_empty() {
                // Let the other connections of this thread run between the slices of a large batch.
                tokio::task::yield_now().await;
            } else if self.is_last_batch {
                return Ok(None);
            } else {
                self.fetch_batch().await?;
            }
            self.encoded = self.encode_slice().await?;
        }
        // A token's role can change while the token remains valid.
        let current = self.connection.with_token(|token| self.node.authenticate(token));
        if current.is_none_or(|current| {
            !current.covers(&self.caller) || current.sub_databases() != self.caller.sub_databases()
        }) {
            return Ok(None);
        }
        Ok(Some(match self.encoded.len() {
            0..=SLICE_BYTES => std::mem::take(&mut self.encoded),
            _ => self.encoded.split_to(SLICE_BYTES),
        }))
    }

    async fn fetch_batch(&mut self) -> Result<()> {
        // An idle watcher keeps no buffers.
        self.events = VecDeque::new();
        self.events = self.watcher.next().await?.into();
        if self.events.back().is_some_and(|event| matches!(event.kind, EventKind::Reset(_))) {
            self.node.metrics.watch_resets.fetch_add(1, Relaxed);
            self.is_last_batch = true;
        }
        Ok(())
    }

    /// Encodes the next slice, which holds either one large event or as many small events as fit.
    async fn encode_slice(&mut self) -> Result<Bytes> {
        let mut slice = Vec::new();
        let mut total = 0;
        let mut changes = 0;
        let key = self.watcher.cursor_key();
        let database = self.database;
        while let Some(event) = self.events.pop_front() {
            total += weight(&event);
            changes += u64::from(matches!(event.kind, EventKind::Change(_)));
            if weight(&event) > SLICE_BYTES {
                slice = blocking(move || Ok(encode(&event, &key, database, slice))).await?;
            } else {
                slice = encode(&event, &key, database, slice);
            }
            if total.max(slice.len()) >= SLICE_BYTES {
                break;
            }
        }
        // Escaping can expand a value to six times the size that the router has accounted for.
        if slice.len() > UNCHARGED_BYTES {
            slice.shrink_to_fit();
            self.reservation = Some(pools::REPLIES.reserve(self.caller.tenant(), slice.len())?);
        }
        self.node.metrics.watch_events.fetch_add(changes, Relaxed);
        Ok(slice.into())
    }
}

/// Estimates the encoded size of an event, ignoring JSON escaping.
fn weight(event: &Event) -> usize {
    let EventKind::Change(change) = &event.kind else { return EVENT_OVERHEAD };
    EVENT_OVERHEAD + change.key.len() + change.value.as_ref().map_or(0, |value| value.len())
}

/// Appends an event to `slice`. JSON escapes line breaks, so a key or value cannot forge an event.
fn encode(event: &Event, key: &CursorKey, database: Namespace, mut slice: Vec<u8>) -> Vec<u8> {
    // Writing to a vector cannot fail, and the API's types always serialize.
    let _ = write!(slice, "event: {}\nid: {}\ndata: ", event.kind.name(), event.cursor.encode(key));
    let _ = match &event.kind {
        EventKind::Change(change) => serde_json::to_writer(&mut slice, &changed_key(change, database)),
        EventKind::Reset(reason) => {
            serde_json::to_writer(&mut slice, &WatchReset { reason: reason.as_str().to_owned() })
        }
        // An `EventSource` ignores events without data.
        EventKind::Synced | EventKind::Progress | EventKind::Notification { .. } | EventKind::Flushed(_) => {
            serde_json::to_writer(&mut slice, &serde_json::Map::new())
        }
    };
    slice.extend_from_slice(b"\n\n");
    slice
}

fn changed_key(change: &KeyChange, database: Namespace) -> ChangedKey {
    let mut key = change.key.to_vec();
    database.strip(&mut key);
    ChangedKey {
        key: JsonBytes(key),
        key_type: key_type(change.value_type),
        version: change.version,
        size: matches!(change.kind, ChangeKind::Put).then_some(change.size),
        value: change.value.as_ref().map(|value| JsonBytes(value.to_vec())),
    }
}
