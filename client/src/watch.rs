//! Watches: iterators over changes that resume on another node when a connection is lost.

use crate::Client;
use crate::api::{ChangedKey, WatchReset};
use crate::backoff::Backoff;
use crate::error::{Error, ErrorCode, Result, RetryAdvice};
use crate::event_stream::{EventStream, RawEvent};
use crate::http::{AttemptError, NodeRequest};
use crate::kv::percent_encode;
use crate::retry::{MAX_ATTEMPT_TIMEOUT, MAX_BACKOFF};
use crate::routes::{METADATA_TIMEOUT, Target};
use std::time::{Duration, Instant};
use ureq::http::Method;

/// If a stream stays open for less than this duration, the client backs off before reopening it.
const MIN_HEALTHY_STREAM: Duration = Duration::from_secs(1);

/// Options for [`Client::watch_with`] and [`Client::watch_key`].
#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    /// Resumes after the event with this [cursor](WatchEvent::cursor). By default, the watch starts now.
    pub since: Option<String>,
    /// Reports every existing key as a [`Put`](WatchEventKind::Put), followed by
    /// [`Synced`](WatchEventKind::Synced). This is repeated after each [`Reset`](WatchEventKind::Reset). If `since`
    /// is set, the keys are listed only after a reset.
    pub initial: bool,
    /// Includes string values of up to 1 MiB; see [`ChangedKey::value`].
    pub values: bool,
    /// Also yields [`Progress`](WatchEventKind::Progress) events.
    pub progress: bool,
}

/// An item of a [`Watch`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchEvent {
    /// What happened.
    pub kind: WatchEventKind,
    /// The position after this event. Pass it as [`WatchOptions::since`] to resume from here.
    pub cursor: String,
}

/// The kinds of [`WatchEvent`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEventKind {
    /// A key was created, or its value, elements or TTL changed.
    Put(ChangedKey),
    /// A key was deleted.
    Delete(ChangedKey),
    /// A key was removed because its TTL ran out.
    Expire(ChangedKey),
    /// A key was removed to keep its database within the size limit.
    Evict(ChangedKey),
    /// All existing keys have been reported.
    Synced,
    /// The cursor has advanced. An idle watch receives this at least every ten seconds, as long as its node is in
    /// contact with every group.
    Progress,
    /// Changes were missed, so discard everything that earlier events reported. With [`WatchOptions::initial`],
    /// the existing keys are then reported again. Otherwise the watch ends with [`ErrorCode::CursorExpired`].
    Reset(WatchReset),
}

impl WatchEventKind {
    /// Returns the name of the event in the HTTP API, such as `put`.
    pub fn name(&self) -> &'static str {
        match self {
            WatchEventKind::Put(_) => "put",
            WatchEventKind::Delete(_) => "delete",
            WatchEventKind::Expire(_) => "expire",
            WatchEventKind::Evict(_) => "evict",
            WatchEventKind::Synced => "synced",
            WatchEventKind::Progress => "progress",
            WatchEventKind::Reset(_) => "reset",
        }
    }
}

impl Client {
    /// Returns an iterator over the changes to keys that start with `prefix`.
    ///
    /// Every write that starts after this method returns is reported. Changes to each key arrive exactly once
    /// and in order. See [`Watch`] for how failures are handled.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Forbidden`] if the token may not read the database.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// use catstore_client::WatchEventKind;
    ///
    /// for event in client.watch("config/")? {
    ///     if let WatchEventKind::Put(change) = event?.kind {
    ///         println!("{} has version {}", String::from_utf8_lossy(&change.key.0), change.version);
    ///     }
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn watch(&self, prefix: impl AsRef<[u8]>) -> Result<Watch<'_>> {
        self.watch_with(prefix, WatchOptions::default())
    }

    /// Like [`Client::watch`], but can start with the existing keys or at a cursor, and include values.
    ///
    /// # Errors
    ///
    /// As for [`Client::watch`], and:
    ///
    /// - [`ErrorCode::BadRequest`] if the cursor is malformed.
    /// - [`ErrorCode::CursorExpired`] if the watch cannot be continued from the cursor, unless
    ///   [`WatchOptions::initial`] is set.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// use catstore_client::{WatchEventKind, WatchOptions};
    /// use std::collections::BTreeSet;
    ///
    /// // Keep a copy of the set of keys.
    /// let mut keys = BTreeSet::new();
    /// for event in client.watch_with("services/", WatchOptions { initial: true, ..WatchOptions::default() })? {
    ///     match event?.kind {
    ///         WatchEventKind::Put(change) => _ = keys.insert(change.key.0),
    ///         WatchEventKind::Delete(change) | WatchEventKind::Expire(change) | WatchEventKind::Evict(change) => {
    ///             keys.remove(&change.key.0);
    ///         }
    ///         WatchEventKind::Reset(_) => keys.clear(),
    ///         WatchEventKind::Synced | WatchEventKind::Progress => {}
    ///     }
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn watch_with(&self, prefix: impl AsRef<[u8]>, options: WatchOptions) -> Result<Watch<'_>> {
        Watch::start(
            self,
            &format!("prefix={}", percent_encode(&self.stored_prefix(prefix.as_ref()))),
            options,
        )
    }

    /// Like [`Client::watch_with`], but for a single key.
    ///
    /// # Errors
    ///
    /// See [`Client::watch_with`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// let first_change = client.watch_key("leader", Default::default())?.next();
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn watch_key(&self, key: impl AsRef<[u8]>, options: WatchOptions) -> Result<Watch<'_>> {
        Watch::start(self, &format!("key={}", percent_encode(&self.stored_key(key.as_ref())?)), options)
    }
}

/// A blocking iterator over changes. Created by [`Client::watch`]; drop it to stop watching.
///
/// If the connection breaks or is silent for 12 seconds (nodes report progress every 10 seconds), the iterator
/// reconnects to another node and resumes after its last event. A node that cannot reach a group closes the connection
/// after ten seconds. The iterator keeps trying for as long as the cluster is
/// unavailable.
///
/// The iterator ends only after it has yielded an error that retrying cannot fix, such as
/// [`ErrorCode::Unauthorized`] for a revoked token, or [`ErrorCode::CursorExpired`].
pub struct Watch<'a> {
    client: &'a Client,
    /// The path and query, without the cursor.
    path: String,
    /// The options of the watch. `since` is updated to the cursor of each event as it is received.
    options: WatchOptions,
    state: State,
    /// An event that was produced while connecting.
    pending: Option<WatchEvent>,
    /// The nodes that have been tried, least recently first. Several of them may be cut off together, so each node
    /// gets a turn before any is tried again.
    tried: Vec<String>,
    /// When the most recent stream was opened.
    opened_at: Option<Instant>,
    /// Grows with each consecutive stream that ends sooner than [`MIN_HEALTHY_STREAM`].
    short_stream_backoff: Backoff,
    /// Whether the connection was lost and has not been restored.
    is_interrupted: bool,
    on_connection_change: fn(bool),
}

enum State {
    Disconnected,
    Connected(EventStream),
    /// The iterator yields this error next and then ends.
    Failed(Error),
    Ended,
}

impl<'a> Watch<'a> {
    /// Sets a callback that receives `false` when the connection is lost, and `true` when it has been restored.
    #[must_use]
    pub fn on_connection_change(mut self, callback: fn(bool)) -> Watch<'a> {
        self.on_connection_change = callback;
        self
    }

    fn start(client: &'a Client, filter: &str, options: WatchOptions) -> Result<Watch<'a>> {
        let path = format!("/watch?{filter}&initial={}&values={}", options.initial, options.values);
        let state = State::Disconnected;
        let mut watch = Watch {
            client,
            path,
            options,
            state,
            pending: None,
            tried: Vec::new(),
            opened_at: None,
            short_stream_backoff: Backoff::up_to(MAX_BACKOFF),
            is_interrupted: false,
            on_connection_change: |_| {},
        };
        match watch.connect(Some(Instant::now() + client.timeout / 3)) {
            Err(error) if error.code() == ErrorCode::CursorExpired && watch.options.initial => {
                watch.pending = Some(watch.cursor_expired());
            }
            result => result?,
        }
        Ok(watch)
    }

    /// Tries all known nodes in rounds until one opens a stream, the error is permanent, or `deadline` passes.
    fn connect(&mut self, deadline: Option<Instant>) -> Result<()> {
        let client = self.client;
        let mut backoff = Backoff::up_to(MAX_BACKOFF);
        let result = 'rounds: loop {
            let mut nodes = client.candidates(Target::Any).addresses;
            nodes.extend(client.seeds.iter().cloned());
            self.tried.retain(|node| nodes.contains(node));
            nodes.sort_by_key(|node| self.tried.iter().position(|tried| tried == node));
            for (index, node) in nodes.iter().enumerate() {
                if nodes[..index].contains(node) {
                    continue;
                }
                let timeout = (METADATA_TIMEOUT * (backoff.delays().min(3) + 1)).min(MAX_ATTEMPT_TIMEOUT);
                self.tried.retain(|tried| tried != node);
                self.tried.push(node.clone());
                let opened = self.open(node, timeout);
                client.record_attempt(node, opened.as_ref().is_err_and(|failure| failure.no_response));
                let Err(AttemptError { error, .. }) = opened else { break 'rounds Ok(()) };
                if error.code().retry_advice() == RetryAdvice::Never
                    || deadline.is_some_and(|deadline| Instant::now() >= deadline)
                {
                    break 'rounds Err(error);
                }
                log::debug!("{node}: {error}");
                if let Some(callback) = &client.on_retry
                    && backoff.delays() > 0
                {
                    callback(Some(&format!("{}; retrying", error.summary())));
                }
            }
            backoff.sleep();
            // If the refresh fails, the cached topology may still work.
            let _ = client.refresh_routes(Instant::now() + METADATA_TIMEOUT);
        };
        if let Some(callback) = &client.on_retry
            && backoff.delays() > 0
        {
            callback(None);
        }
        result
    }

    fn open(&mut self, node: &str, timeout: Duration) -> Result<(), AttemptError> {
        let since = self.options.since.as_ref().map(|cursor| percent_encode(cursor.as_bytes()));
        let path = since.map_or_else(|| self.path.clone(), |since| format!("{}&since={since}", self.path));
        let response = self.client.send(node, &NodeRequest::idempotent(Method::GET, path), timeout)?;
        let mut stream = EventStream::new(response.into_reader());
        if self.options.since.is_none() && !self.options.initial {
            // The watch has started only once it has a cursor. Reconnecting without one would skip changes.
            let first = stream.read().map_err(|error| {
                Error::new(ErrorCode::Unreachable, format!("{node} did not start the watch")).cause(error)
            })?;
            self.pending = self.accept(first)?;
        }
        self.state = State::Connected(stream);
        self.opened_at = Some(Instant::now());
        Ok(())
    }

    fn reconnect(&mut self) -> Result<Option<WatchEvent>> {
        if self.opened_at.is_some_and(|opened| opened.elapsed() < MIN_HEALTHY_STREAM) {
            self.short_stream_backoff.sleep();
        } else {
            self.short_stream_backoff = Backoff::up_to(MAX_BACKOFF);
        }
        match self.connect(None) {
            Err(error) if error.code() == ErrorCode::CursorExpired => Ok(Some(self.cursor_expired())),
            Err(error) => Err(error),
            Ok(()) => {
                if std::mem::take(&mut self.is_interrupted) {
                    (self.on_connection_change)(true);
                }
                Ok(None)
            }
        }
    }

    /// Parses an event and advances the cursor. Returns `None` if the event should be skipped.
    fn accept(&mut self, RawEvent { name, id: cursor, data }: RawEvent) -> Result<Option<WatchEvent>> {
        let change = || {
            parse(&data)
                .map(|change: ChangedKey| ChangedKey { key: self.client.key_name(change.key), ..change })
        };
        let kind = match name.as_str() {
            "put" => Some(WatchEventKind::Put(change()?)),
            "delete" => Some(WatchEventKind::Delete(change()?)),
            "expire" => Some(WatchEventKind::Expire(change()?)),
            "evict" => Some(WatchEventKind::Evict(change()?)),
            "synced" => Some(WatchEventKind::Synced),
            "progress" if self.options.progress => Some(WatchEventKind::Progress),
            "reset" => return Ok(Some(self.reset(parse(&data)?, cursor))),
            _ => None,
        };
        self.options.since = Some(cursor.clone());
        Ok(kind.map(|kind| WatchEvent { kind, cursor }))
    }

    fn cursor_expired(&mut self) -> WatchEvent {
        let cursor = self.options.since.take().unwrap_or_default();
        self.reset(WatchReset { reason: ErrorCode::CursorExpired.as_str().to_owned() }, cursor)
    }

    /// Sets up the watch to either list the keys again or fail, and returns the `Reset` event.
    fn reset(&mut self, reset: WatchReset, cursor: String) -> WatchEvent {
        self.options.since = None;
        self.state = if self.options.initial {
            State::Disconnected
        } else {
            let detail = format!("the watch cannot be continued ({}), so changes were missed", reset.reason);
            let hint = "start a new watch that lists the existing keys first";
            State::Failed(Error::new(ErrorCode::CursorExpired, detail).hint(hint))
        };
        WatchEvent { kind: WatchEventKind::Reset(reset), cursor }
    }
}

impl Iterator for Watch<'_> {
    type Item = Result<WatchEvent>;

    fn next(&mut self) -> Option<Result<WatchEvent>> {
        loop {
            if let Some(event) = self.pending.take() {
                return Some(Ok(event));
            }
            let step = match &mut self.state {
                State::Ended => return None,
                State::Failed(error) => Err(error.clone()),
                State::Disconnected => self.reconnect(),
                State::Connected(stream) => match stream.read() {
                    Ok(event) => self.accept(event),
                    Err(error) => {
                        log::debug!("the watch was interrupted: {error}");
                        self.state = State::Disconnected;
                        self.is_interrupted = true;
                        (self.on_connection_change)(false);
                        Ok(None)
                    }
                },
            };
            if step.is_err() {
                self.state = State::Ended;
            }
            if let Some(item) = step.transpose() {
                return Some(item);
            }
        }
    }
}

fn parse<T: serde::de::DeserializeOwned>(data: &str) -> Result<T> {
    serde_json::from_str(data).map_err(|error| {
        Error::new(ErrorCode::Internal, "a node sent a malformed watch event")
            .hint("check that the client and the nodes have compatible versions")
            .cause(error)
    })
}
