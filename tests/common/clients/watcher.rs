//! A strict client for `GET /watch`, and a watcher that reconnects to other nodes and resumes from its last event,
//! like a browser's `EventSource`.

use crate::http_client::{Reply, connect, encode_request, invalid_data, read_chunks, read_head, read_line};
use crate::{sleep_ms, wait_until};
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{self, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// A server-sent event.
#[derive(Debug, Clone, Default)]
pub struct Event {
    pub name: String,
    /// The cursor.
    pub id: Option<String>,
    pub data: Value,
}

impl Event {
    /// Returns the key that changed, or `None` if the event does not describe a change.
    pub fn key(&self) -> Option<&str> {
        self.data["key"].as_str()
    }
}

/// One connection to `/watch`.
pub struct EventStream {
    socket: BufReader<TcpStream>,
    /// The number of unread bytes in the current HTTP chunk.
    chunk_remaining: usize,
    is_first_chunk: bool,
}

impl EventStream {
    /// Sends `GET /watch?QUERY`. Returns the reply as the inner error unless its status is 200.
    pub fn try_open(port: u16, query: &str, headers: &[(&str, &str)]) -> io::Result<Result<Self, Reply>> {
        EventStream::request(connect(port)?, port, query, headers)
    }

    /// Like [`EventStream::try_open`], but panics if the request fails.
    #[track_caller]
    pub fn open(port: u16, query: &str) -> EventStream {
        let opened = EventStream::try_open(port, query, &[]).expect("the connection works");
        opened.unwrap_or_else(|reply| panic!("GET /watch?{query}: {} {}", reply.status, reply.text()))
    }

    fn request(
        mut socket: TcpStream,
        port: u16,
        query: &str,
        headers: &[(&str, &str)],
    ) -> io::Result<Result<Self, Reply>> {
        socket.write_all(&encode_request(port, "GET", &format!("/watch?{query}"), headers, None))?;
        let mut socket = BufReader::new(socket);
        let (status, headers) = read_head(&mut socket)?;
        if status == 200 {
            return Ok(Ok(EventStream { socket, chunk_remaining: 0, is_first_chunk: true }));
        }
        let mut reply = Reply { status, headers, body: Vec::new() };
        match reply.header("content-length").and_then(|length| length.parse().ok()) {
            Some(length) => drop(socket.take(length).read_to_end(&mut reply.body)?),
            None => reply.body = read_chunks(&mut socket)?,
        }
        Ok(Err(reply))
    }

    /// Reads the next complete event. The end of the stream is an error.
    pub fn read(&mut self) -> io::Result<Event> {
        let mut event = Event::default();
        loop {
            let line = self.read_body_line()?;
            if line.is_empty() && !event.name.is_empty() {
                return Ok(event);
            }
            let (field, value) = line.split_once(':').unwrap_or((&line, ""));
            let value = value.strip_prefix(' ').unwrap_or(value);
            match field {
                "event" => event.name = value.to_owned(),
                "id" => event.id = Some(value.to_owned()),
                "data" => event.data = serde_json::from_str(value).expect("the data is JSON"),
                _ => {}
            }
        }
    }

    /// Reads the next event other than `progress`.
    #[track_caller]
    pub fn next_event(&mut self) -> Event {
        wait_until("an event arrives", || {
            Some(self.read().expect("the stream continues")).filter(|event| event.name != "progress")
        })
    }

    fn read_body_line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        while line.last() != Some(&b'\n') {
            if self.chunk_remaining == 0 {
                if !std::mem::take(&mut self.is_first_chunk) {
                    read_line(&mut self.socket)?;
                }
                let size = usize::from_str_radix(&read_line(&mut self.socket)?, 16);
                self.chunk_remaining = size.map_err(|_| invalid_data("invalid chunk size"))?;
            }
            let mut chunk = (&mut self.socket).take(self.chunk_remaining as u64);
            match io::BufRead::read_until(&mut chunk, b'\n', &mut line)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                length => self.chunk_remaining -= length,
            }
        }
        line.pop();
        String::from_utf8(line).map_err(|_| invalid_data("an event is not UTF-8"))
    }
}

/// A change to a key, as received by a watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// A `put` with this version.
    Put(u64),
    Delete,
    Expire,
}

/// Everything that a [`Watcher`] has received.
#[derive(Debug, Clone, Default)]
pub struct Received {
    /// The changes to each key in order, including the `put` from the initial listing.
    pub changes: BTreeMap<String, Vec<Change>>,
    /// The values of `put` events, by key and version.
    pub values: BTreeMap<(String, u64), String>,
    pub is_synced: bool,
    /// The number of streams that were resumed from a cursor.
    pub resumptions: u64,
    cursor: Option<String>,
}

impl Received {
    /// Returns the version of each key that exists after applying the changes.
    pub fn contents(&self) -> BTreeMap<String, u64> {
        let existing = |(key, changes): (&String, &Vec<Change>)| match changes.last() {
            Some(Change::Put(version)) => Some((key.clone(), *version)),
            _ => None,
        };
        self.changes.iter().filter_map(existing).collect()
    }

    fn apply(&mut self, event: &Event) {
        let change = match event.name.as_str() {
            "put" => Some(Change::Put(event.data["version"].as_u64().expect("a put has a version"))),
            "delete" => Some(Change::Delete),
            "expire" => Some(Change::Expire),
            "progress" => None,
            "synced" if !std::mem::replace(&mut self.is_synced, true) => None,
            _ => panic!("unexpected {event:?} after cursor {:?}", self.cursor),
        };
        if let Some(change) = change {
            let key = event.key().expect("a change has a key");
            self.changes.entry(key.to_owned()).or_default().push(change);
            if let (Change::Put(version), Some(value)) = (change, event.data["value"].as_str()) {
                self.values.insert((key.to_owned(), version), value.to_owned());
            }
        }
        // The initial listing cannot be resumed.
        if self.is_synced {
            self.cursor = Some(event.id.clone().expect("an event has a cursor"));
        }
    }
}

#[derive(Default)]
struct WatcherState {
    received: Received,
    ports: Vec<u16>,
    /// The current connection, so that another thread can interrupt it.
    socket: Option<TcpStream>,
    is_stopped: bool,
}

/// Watches a prefix with `initial=true` on a background thread. Panics if it receives a `reset` event or its
/// cursor is rejected.
pub struct Watcher {
    state: Arc<Mutex<WatcherState>>,
    thread: Option<JoinHandle<()>>,
}

impl Watcher {
    /// A node that sends no `progress` event within this time is considered unreachable.
    const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

    /// Starts watching on the first of `ports`. Switches to the next port whenever the stream ends, and after every
    /// `events_per_stream` events.
    pub fn start(ports: &[u16], query: &str, events_per_stream: usize) -> Watcher {
        let state = Arc::new(Mutex::new(WatcherState { ports: ports.to_vec(), ..WatcherState::default() }));
        let shared = Arc::clone(&state);
        let query = format!("{query}&initial=true");
        let thread = std::thread::spawn(move || {
            for attempt in (0..).take_while(|_| !shared.lock().is_stopped) {
                if Watcher::follow(&shared, attempt, &query, events_per_stream).is_err() {
                    sleep_ms(20);
                }
            }
        });
        Watcher { state, thread: Some(thread) }
    }

    fn follow(shared: &Mutex<WatcherState>, attempt: usize, query: &str, events: usize) -> io::Result<()> {
        let mut state = shared.lock();
        let port = state.ports[attempt % state.ports.len()];
        let cursor = state.received.cursor.clone();
        if state.is_stopped {
            return Ok(());
        }
        let socket = connect(port)?;
        socket.set_read_timeout(Some(Watcher::SILENCE_TIMEOUT))?;
        state.socket = Some(socket.try_clone()?);
        if cursor.is_none() {
            state.received = Received::default();
        }
        drop(state);
        let headers: Vec<_> = cursor.iter().map(|cursor| ("Last-Event-ID", cursor.as_str())).collect();
        let mut stream = EventStream::request(socket, port, query, &headers)?.map_err(|reply| {
            // 408: the node was paused before it had read the request head.
            assert!(
                reply.status >= 500 || reply.status == 408,
                "port {port} rejected {cursor:?}: {}",
                reply.text()
            );
            io::Error::other(reply.text())
        })?;
        shared.lock().received.resumptions += u64::from(cursor.is_some());
        for count in 1.. {
            let event = stream.read()?;
            let received = &mut shared.lock().received;
            received.apply(&event);
            if count >= events && received.is_synced {
                break;
            }
        }
        Ok(())
    }

    /// Calls `inspect` with what has been received so far. Panics if the watcher has failed.
    #[track_caller]
    pub fn inspect<T>(&self, inspect: impl FnOnce(&Received) -> T) -> T {
        assert!(self.thread.as_ref().is_some_and(|thread| !thread.is_finished()), "a watcher has failed");
        inspect(&self.state.lock().received)
    }

    /// Waits for the `synced` event.
    pub fn wait_until_synced(&self) {
        wait_until("the watcher is synced", || self.inspect(|received| received.is_synced).then_some(()));
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.is_stopped = true;
        // The connection may already be closed.
        let _ = state.socket.take().map(|socket| socket.shutdown(Shutdown::Both));
        drop(state);
        let failed = self.thread.take().is_some_and(|thread| thread.join().is_err());
        assert!(!failed || std::thread::panicking(), "a watcher has failed");
    }
}
