//! The client library: `Client::connect("localhost:3000")?.put("A", "happy")?`.
//!
//! A client asks the nodes that it is told of for `GET /cluster`, and from then on knows who owns which key (`routes`). `http`
//! makes one attempt at one node; whether and where there is another one, `retry` decides by its one rule. `values` has what is done
//! with keys, `upload` and `download` bring values of any size in constant memory, and `admin` has what operators ask for.
//!
//! Invariants: a write is sent again only under its id, by which it is done once, and ends as `unknown_outcome` if it may have
//! been done and nobody could tell; every request names the cluster, so that no node of another one acts on it; a value that does
//! not match its checksum is never returned whole.
//!
//! Left out: what commands print (`cmd`).

mod address;
mod admin;
mod download;
mod http;
mod kv;
mod retry;
mod routes;
mod upload;

#[cfg(test)]
mod tests;

pub use address::parse_address;
pub use download::{Download, ResumePoint, ValueMetadata};
pub use kv::{Condition, PutOptions, PutResponse, Scan, Value};
pub use upload::ReadSeek;

use crate::error::{Error, ErrorCode, Result};
use crate::tls::CaBundle;
use parking_lot::Mutex;
use retry::{RetryCallback, SessionPool};
use routes::RoutingTable;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use ureq::Agent;

/// The longest key in bytes.
pub const MAX_KEY_LEN: usize = 4096;
/// The largest value that [`Client::get`] returns, in bytes; [`Client::download`] brings larger ones.
pub const MAX_BUFFERED_BYTES: u64 = 64 << 20;
/// No request goes on for longer than this: its id is forgotten after ten minutes.
const LONGEST_DEADLINE: Duration = Duration::from_secs(300);

/// A node that only begins to start is asked again after this time.
const STARTING: Duration = Duration::from_millis(200);

/// A client of one cluster. Blocking; may be shared between threads.
pub struct Client {
    agent: Agent,
    token: Option<String>,
    seeds: Vec<String>,
    timeout: Duration,
    on_retry: Option<RetryCallback>,
    routes: Mutex<RoutingTable>,
    sessions: SessionPool,
}

/// How to make a [`Client`].
pub struct ClientBuilder {
    nodes: String,
    ca: Option<PathBuf>,
    client: Client,
}

impl ClientBuilder {
    /// The token that every request carries.
    pub fn token(mut self, token: Option<String>) -> ClientBuilder {
        self.client.token = token;
        self
    }

    /// Speaks TLS, and only to nodes that an authority in this PEM file vouches for. The file may be replaced while the client lives.
    pub fn ca(mut self, file: Option<PathBuf>) -> ClientBuilder {
        self.ca = file;
        self
    }

    /// A write ends within this time, a read within a third of it; 30 s by default, 5 minutes at most. Each part of a long
    /// value is a write.
    pub fn timeout(mut self, deadline: Duration) -> ClientBuilder {
        self.client.timeout = deadline.min(LONGEST_DEADLINE);
        self
    }

    /// Called with what a request waits for, if it takes longer than a second, and with `None` once it ends.
    pub fn on_retry(mut self, tell: impl Fn(Option<&str>) + Send + Sync + 'static) -> ClientBuilder {
        self.client.on_retry = Some(Arc::new(tell));
        self
    }

    /// Finds the cluster, within the time of a read.
    ///
    /// Errors: [`Kind::Usage`] for an address, a token or a file of authorities that is none; [`Kind::Unreachable`] if no node answers.
    pub fn connect(self) -> Result<Client> {
        let ClientBuilder { mut nodes, ca, mut client } = self;
        if let Some(file) = ca {
            client.agent = http::build_agent(Some(&CaBundle::open(&file)?));
            nodes = nodes.replace("https://", "");
        }
        client.seeds = nodes.split(',').map(parse_address).collect::<Result<_>>()?;
        let visible = |token: &String| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
        if !client.token.as_ref().is_none_or(visible) {
            return Err(Error::new(
                ErrorCode::Usage,
                "the token is empty or not of visible ASCII characters",
            ));
        }
        let end = Instant::now() + client.timeout / 3;
        loop {
            match client.refresh_routes(end) {
                Err(error) if error.code() == ErrorCode::NoQuorum && Instant::now() < end => {
                    std::thread::sleep(STARTING);
                }
                found => return found.map(|()| client),
            }
        }
    }
}

impl Client {
    /// A client of the cluster that `nodes` belong to: any of them, as `localhost:3000`, several with commas.
    ///
    /// Errors: as [`Builder::connect`].
    pub fn connect(nodes: &str) -> Result<Client> {
        Client::builder(nodes).connect()
    }

    /// The same with options.
    pub fn builder(nodes: &str) -> ClientBuilder {
        let client = Client {
            agent: http::build_agent(None),
            token: None,
            seeds: Vec::new(),
            timeout: Duration::from_secs(30),
            on_retry: None,
            routes: Mutex::default(),
            sessions: SessionPool::default(),
        };
        ClientBuilder { nodes: nodes.to_owned(), ca: None, client }
    }
}
