//! A blocking client for catstore, a distributed key-value store.
//!
//! # Getting started
//!
//! Start a local cluster with `catstore demo`, then connect to any of its nodes:
//!
//! ```no_run
//! use catstore_client::Client;
//!
//! let client = Client::connect("localhost:3000")?;
//! client.put("A", "happy")?;
//!
//! let value = client.get("A")?.expect("A was just written");
//! assert_eq!(value.bytes, b"happy");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Given the URL `redis://default:TOKEN@HOST:PORT` of a database, connect to `HOST:PORT`, and pass the token to the
//! [`builder`](Client::builder). The client then works in that database.
//!
//! Keys and values are arbitrary bytes. The client is blocking, can be shared between threads, and handles
//! routing, failover and retries.
//!
//! | Task | Method |
//! |---|---|
//! | Authenticate, enable TLS or set a timeout | [`builder`](Client::builder) |
//! | Use another database | [`find_database`](Client::find_database), and then [`database`](Client::database) |
//! | Set a TTL, a content type or a precondition | [`put_with`](Client::put_with) |
//! | Update a value without losing concurrent writes | [`compare_and_swap`](Client::compare_and_swap) |
//! | Write several keys atomically | [`batch`](Client::batch) |
//! | List keys by prefix | [`scan`](Client::scan) |
//! | Delete keys by prefix | [`delete_prefix`](Client::delete_prefix) |
//! | Follow changes to keys | [`watch`](Client::watch) |
//! | Upload a large value | [`put_file`](Client::put_file) |
//! | Stream a large value, or read from a follower | [`download`](Client::download) |
//!
//! To administer a cluster, use the `catstore` command or the HTTP API. What this crate has for that is hidden from the
//! documentation, and may change in any release.
//!
//! # Handling errors
//!
//! Every [`Error`] has an [`ErrorCode`] to match on. The client retries
//! transient failures until its timeout, and a retried write is never applied twice.
//!
//! A failed write has had no effect, with one exception: [`UnknownOutcome`](error::ErrorCode::UnknownOutcome)
//! means that it may have been applied, for example because the leader crashed before replying. Calling the
//! method again starts a new write, so check the key first unless the write is safe to repeat.
//!
//! ```no_run
//! # let client = catstore_client::Client::connect("localhost:3000")?;
//! use catstore_client::error::ErrorCode;
//!
//! match client.put("A", "happy") {
//!     Ok(response) => println!("stored version {}", response.version),
//!     Err(error) if error.code() == ErrorCode::UnknownOutcome => {
//!         println!("the write may have been applied; A is now {:?}", client.get("A")?);
//!     }
//!     Err(error) => eprintln!("nothing was written: {error}"),
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Routing
//!
//! The client fetches the topology (`GET /cluster`) from the addresses it is given, and then sends
//! each request directly to the leader of the group that owns the key. If that node fails, the client tries
//! the other members of the group, followed by any node that can forward the request. It refreshes the
//! topology after a retry, and when a response reports a newer epoch.
//!
//! # Guarantees
//!
//! - A write is applied at most once. Every attempt carries the same request ID, which the group uses to
//!   detect duplicates.
//! - If a write may have been applied and no later attempt confirms the result, it fails with
//!   [`ErrorCode::UnknownOutcome`].
//! - Once connected, every request carries the cluster ID, so a node of another cluster never executes it.
//! - Reading a value never completes successfully if the data does not match its checksum.

// The pattern `..DATABASE_COUNT` leaves out `u8::MAX` on purpose.
#![allow(non_contiguous_range_endpoints)]
#![warn(missing_docs)]

mod address;
mod admin;
pub mod api;
#[doc(hidden)]
pub mod backoff;
mod collection;
mod database;
mod database_admin;
mod delete_prefix;
mod download;
pub mod error;
mod event_stream;
mod http;
mod kv;
#[doc(hidden)]
pub mod parallel;
#[doc(hidden)]
pub mod reload;
mod retry;
mod routes;
mod stat;
#[doc(hidden)]
pub mod tls;
mod upload;
mod usage;
mod watch;

#[cfg(test)]
mod tests;

pub use crate::api::{ChangedKey, CollectionPage, Condition, Item, KeyType, WatchReset};
pub use address::{DEFAULT_PORT, parse_address};
#[doc(hidden)]
pub use address::{hide_credentials, without_http};
pub use download::{Download, ResumePoint, ValueMetadata};
pub use kv::{PutOptions, PutResponse, Scan, Value};
pub use stat::KeyStat;
pub use upload::ReadSeek;
pub use usage::UsageOptions;
pub use watch::{Watch, WatchEvent, WatchEventKind, WatchOptions};

use crate::backoff::Backoff;
use crate::error::{Error, ErrorCode, Result};
use crate::tls::CaBundle;
use parking_lot::Mutex;
use retry::{RetryCallback, SessionPool};
use routes::RoutingTable;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use ureq::Agent;

/// Maximum length of a key, in bytes.
pub const MAX_KEY_LEN: usize = 16 << 10;
/// Maximum size of a value returned by [`Client::get`], in bytes. Use [`Client::download`] for larger values.
pub const MAX_BUFFERED_BYTES: u64 = 64 << 20;
/// Upper bound on the request timeout. Retries must end well before the request ID expires on the server, which
/// happens after ten minutes.
#[doc(hidden)]
pub const MAX_TIMEOUT: Duration = Duration::from_secs(300);

/// See [`ClientBuilder::cross_check`].
const DEFAULT_CROSS_CHECK: Duration = Duration::from_millis(100);
/// Longest delay between connection attempts while the node is still starting.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A blocking client for one catstore cluster.
///
/// The client pools connections, caches the cluster topology and retries failed requests. It is `Send` and
/// `Sync`, so create one and share it between threads. In asynchronous code, call it from a blocking task.
///
/// # Errors
///
/// Any method that contacts the cluster can fail with the following errors, in addition to those listed in its
/// own documentation:
///
/// - [`ErrorCode::Unreachable`], [`ErrorCode::NoQuorum`] or another transient error, if no attempt succeeded
///   before the [timeout](ClientBuilder::timeout).
/// - [`ErrorCode::Unauthorized`] if the token is missing or wrong.
/// - [`ErrorCode::KeyEmpty`] or [`ErrorCode::KeyTooLong`] unless the key is 1 to [`MAX_KEY_LEN`] bytes long.
///
/// # Examples
///
/// ```no_run
/// use catstore_client::Client;
///
/// let client = Client::connect("localhost:3000")?;
/// std::thread::scope(|scope| {
///     let writer = scope.spawn(|| client.put("A", "happy"));
///     client.put("B", "sleepy")?;
///     writer.join().expect("the writer panicked")
/// })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Client {
    agent: Agent,
    token: Option<String>,
    seeds: Vec<String>,
    /// See [`ClientBuilder::without_routing`].
    uses_only_seeds: bool,
    timeout: Duration,
    on_retry: Option<RetryCallback>,
    routes: Arc<Mutex<RoutingTable>>,
    sessions: Arc<SessionPool>,
    /// The start of every stored key of the selected database. Empty for database 0.
    database_prefix: Vec<u8>,
}

/// Configures and connects a [`Client`]. Created by [`Client::builder`].
pub struct ClientBuilder {
    nodes: String,
    ca_file: Option<PathBuf>,
    cross_check: Duration,
    startup_wait: Duration,
    client: Client,
}

impl ClientBuilder {
    /// Sets the bearer token that is sent with every request. By default, no token is sent. With the token of a
    /// database, the client starts in that database.
    pub fn token(mut self, token: Option<String>) -> ClientBuilder {
        self.client.token = token;
        self
    }

    /// Enables TLS and trusts only the certificate authorities in the given PEM file. `None`, the default,
    /// uses plain HTTP.
    ///
    /// The file is reloaded for each new connection, so it can be replaced while the client is in use.
    pub fn ca_file(mut self, file: Option<PathBuf>) -> ClientBuilder {
        self.ca_file = file;
        self
    }

    /// Sends requests only to the given addresses, which forward them. Use this behind a load balancer, if the nodes
    /// themselves may be unreachable.
    pub fn without_routing(mut self) -> ClientBuilder {
        self.client.uses_only_seeds = true;
        self
    }

    /// Sets the time limit for a write, including retries. The limit for reads and topology changes is a third of
    /// this value.
    ///
    /// The default is 30 seconds, and values above 5 minutes are clamped. For a large upload, the limit
    /// applies to each chunk separately.
    pub fn timeout(mut self, timeout: Duration) -> ClientBuilder {
        self.client.timeout = timeout.min(MAX_TIMEOUT);
        self
    }

    /// Sets a callback that reports slow requests, for example in a status line.
    ///
    /// Once a request has taken more than a second, the callback receives the reason for each retry, and
    /// `None` when the request ends.
    pub fn on_retry(mut self, callback: impl Fn(Option<&str>) + Send + Sync + 'static) -> ClientBuilder {
        self.client.on_retry = Some(Arc::new(callback));
        self
    }

    /// Sets how long [`connect`](Self::connect) waits for the other addresses once one has responded, to check that
    /// they belong to the same cluster. The default is 100 ms. An address that refuses connections causes no delay.
    pub fn cross_check(mut self, limit: Duration) -> ClientBuilder {
        self.cross_check = limit;
        self
    }

    /// Shortens the time for which [`connect`](Self::connect) retries while the nodes reply that they cannot serve yet.
    pub fn startup_wait(mut self, limit: Duration) -> ClientBuilder {
        self.startup_wait = limit;
        self
    }

    /// Fetches the cluster topology and returns the client. Waits at most a third of the
    /// [timeout](Self::timeout).
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::Usage`] if an address, the token or the CA file is invalid.
    /// - [`ErrorCode::Unreachable`] if no node responds or the TLS handshake fails.
    /// - [`ErrorCode::Unauthorized`] if the node rejects the token.
    /// - [`ErrorCode::Conflict`] if the addresses belong to more than one cluster.
    pub fn connect(self) -> Result<Client> {
        let ClientBuilder { mut nodes, ca_file, cross_check, startup_wait, mut client } = self;
        if let Some(file) = ca_file {
            client.agent = http::build_agent(Some(&CaBundle::open(&file)?));
            nodes = nodes.replace("https://", "");
        }
        if nodes.starts_with("redis://") || nodes.starts_with("rediss://") {
            return Err(Error::new(ErrorCode::Usage, "the address is a Redis URL")
                .hint("give its host and port as the address, and its password as the token"));
        }
        client.seeds = nodes.split(',').map(parse_address).collect::<Result<_>>()?;
        let is_valid =
            |token: &String| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
        if !client.token.as_ref().is_none_or(is_valid) {
            return Err(Error::new(
                ErrorCode::Usage,
                "the token must be a non-empty string of visible ASCII characters",
            ));
        }
        let deadline = Instant::now() + client.timeout / 3;
        let backoff = Backoff::up_to(STARTUP_POLL_INTERVAL).within(startup_wait.min(client.timeout / 3));
        let mut last_reply: Option<Error> = None;
        let discover = || {
            let until = deadline.max(Instant::now() + STARTUP_POLL_INTERVAL);
            let Err(error) = client.discover_routes(until, cross_check) else { return Ok(()) };
            // The last attempt may have too little time for a reply, which does not make a waiting node absent.
            if error.code() == ErrorCode::Unreachable && Instant::now() >= deadline {
                return Err(last_reply.clone().unwrap_or(error));
            }
            last_reply = Some(error.clone());
            Err(error)
        };
        backoff.retry(|error| error.code().is_unavailable(), discover)?;
        client.database_prefix =
            api::slots::database_prefix(client.cached_view().token_database.unwrap_or(0));
        Ok(client)
    }
}

impl Client {
    /// Connects to a cluster with the default settings.
    ///
    /// `nodes` is a comma-separated list of masters or workers, in any form that [`parse_address`] accepts.
    /// One reachable node is enough to discover the others.
    ///
    /// # Errors
    ///
    /// See [`ClientBuilder::connect`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use catstore_client::Client;
    ///
    /// let client = Client::connect("db1:3000,db2:3000,db3:3000")?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn connect(nodes: &str) -> Result<Client> {
        Client::builder(nodes).connect()
    }

    /// Returns a builder for a client with custom settings. See [`Client::connect`] for the format of
    /// `nodes`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use catstore_client::Client;
    /// use std::time::Duration;
    ///
    /// let token = std::fs::read_to_string("catstore-token")?;
    /// let client = Client::builder("db1:3000")
    ///     .token(Some(token.trim().to_owned()))
    ///     .ca_file(Some("catstore-ca.pem".into()))
    ///     .timeout(Duration::from_secs(10))
    ///     .connect()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn builder(nodes: &str) -> ClientBuilder {
        let client = Client {
            agent: http::build_agent(None),
            token: None,
            seeds: Vec::new(),
            uses_only_seeds: false,
            timeout: Duration::from_secs(30),
            on_retry: None,
            routes: Arc::default(),
            sessions: Arc::default(),
            database_prefix: Vec::new(),
        };
        ClientBuilder {
            nodes: nodes.to_owned(),
            ca_file: None,
            cross_check: DEFAULT_CROSS_CHECK,
            startup_wait: MAX_TIMEOUT,
            client,
        }
    }
}
