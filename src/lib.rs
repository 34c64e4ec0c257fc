//! catstore is a distributed key-value store. It shards keys across groups of workers and replicates each
//! group with Raft. This crate contains the client library and the server.
//!
//! # Getting started
//!
//! Applications need only the [`client`] module. Depend on the crate with `default-features = false` to leave
//! out the server. Start a local cluster with `catstore demo`, then connect to any of its nodes:
//!
//! ```no_run
//! use catstore::client::Client;
//!
//! let client = Client::connect("localhost:3000")?;
//! client.put("A", "happy")?;
//!
//! let value = client.get("A")?.expect("A was just written");
//! assert_eq!(value.bytes, b"happy");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Keys and values are arbitrary bytes. The client is blocking, can be shared between threads, and handles
//! routing, failover and retries.
//!
//! | Task | Method |
//! |---|---|
//! | Authenticate, enable TLS or set a timeout | [`builder`](client::Client::builder) |
//! | Set a TTL, a content type or a precondition | [`put_with`](client::Client::put_with) |
//! | Update a value without losing concurrent writes | [`compare_and_swap`](client::Client::compare_and_swap) |
//! | Write several keys atomically | [`batch`](client::Client::batch) |
//! | List keys by prefix | [`scan`](client::Client::scan) |
//! | Delete keys by prefix | [`delete_prefix`](client::Client::delete_prefix) |
//! | Follow changes to keys | [`watch`](client::Client::watch) |
//! | Upload a large value | [`put_file`](client::Client::put_file) |
//! | Stream a large value, or read from a follower | [`download`](client::Client::download) |
//!
//! # Handling errors
//!
//! Every [`Error`](error::Error) has an [`ErrorCode`](error::ErrorCode) to match on. The client retries
//! transient failures until its timeout, and a retried write is never applied twice.
//!
//! A failed write has had no effect, with one exception: [`UnknownOutcome`](error::ErrorCode::UnknownOutcome)
//! means that it may have been applied, for example because the leader crashed before replying. Calling the
//! method again starts a new write, so check the key first unless the write is safe to repeat.
//!
//! ```no_run
//! # let client = catstore::client::Client::connect("localhost:3000")?;
//! use catstore::error::ErrorCode;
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
//! # Cargo features
//!
//! - `server` (default): the master, the worker and the command-line interface. Requires a C++ compiler to
//!   build LevelDB.
//! - `jemalloc`: uses jemalloc in the `catstore` binary, which reduces memory fragmentation. Implies
//!   `server`.
//!
//! # Code layout
//!
//! | Module | Responsibility | Feature |
//! |---|---|---|
//! | [`client`] | The HTTP client: routing, retries and streaming | |
//! | [`cluster`] | Slots, the topology and the JSON types of the API; no I/O | |
//! | [`error`] | The error type and its codes | |
//! | [`tls`] | TLS for outgoing connections | |
//! | [`reload`] | Files that can be replaced at run time | |
//! | [`system`] | Memory limits and thread helpers | |
//! | `cmd` | Subcommands: arguments and output | `server` |
//! | `server` | The listener, and the HTTP and Redis adapters | `server` |
//! | `node` | A running master or worker process | `server` |
//! | `router` | Finding leaders, forwarding and retrying requests | `server` |
//! | `rpc` | The node-to-node transport | `server` |
//! | `kv` | Commands, transactions and the keyspace state machine | `server` |
//! | `replica` | One member of a Raft group, generic over its state machine | `server` |
//! | `store` | On-disk storage: LevelDB, the value log and the Raft log | `server` |
//! | `access` | Roles and key prefixes of callers | `server` |
//! | `codec` | Binary encoding with zero-copy byte strings | `server` |
//! | `limits` | Memory budgets, quotas and fair semaphores | `server` |
//! | `stderr` | Non-blocking standard error | `server` |
//!
//! Dependencies point one way, `cmd → client`, `cmd → server → node → router → kv → replica → store` and
//! `router → rpc`, with the remaining modules shared below them. `tests/layering.rs` enforces this.

// The storage test doubles are shared with the simulation tests, so they refer to this crate by name.
#[cfg(test)]
extern crate self as catstore;

#[cfg(feature = "server")]
pub mod access;
pub mod client;
#[cfg(feature = "server")]
pub mod clock;
pub mod cluster;
#[cfg(feature = "server")]
pub mod cmd;
#[cfg(feature = "server")]
pub mod codec;
pub mod error;
#[cfg(feature = "server")]
pub mod kv;
#[cfg(feature = "server")]
pub mod limits;
#[cfg(feature = "server")]
pub mod node;
pub mod reload;
#[cfg(feature = "server")]
pub mod replica;
#[cfg(feature = "server")]
pub mod router;
#[cfg(feature = "server")]
pub mod rpc;
#[cfg(feature = "server")]
pub mod server;

#[cfg(feature = "server")]
pub mod stderr;
#[cfg(feature = "server")]
pub mod store;
pub mod system;
pub mod tls;
