//! HTTP: endpoints, guards, errors, forwarding. No decisions about data.
//!
//! The way of a request: `front` looks after its connection (`socket`: plain or TLS) while actix reads its head. `handler` asks for the token (`guard`, `tokens`), finds
//! its endpoint (`route`) and refuses what another web site sent. A read of our own key is answered on the spot. A write is read whole
//! (`body`), handed to the replica (`values`), and answered when that has replied. What only the leader of a group can answer is a
//! `proxy::Proxy`: one loop that looks who answers for the slot, forwards the request with the time that is left, and looks
//! again where somebody else came to lead or to own the slot. A list is one such request for each group that owns slots (`lists`).
//! Every error becomes a problem document in `error`, the only place that knows statuses; `respond` words the rest.
//!
//! A connection that does not begin like HTTP speaks the Redis protocol ([`redis`]), which asks the replica the same way (`operate`).
//!
//! The life of a node: `run` binds the port, has it started (`worker`, `master`), watches over it and stops it; `node` has its store, which
//! `/close` and `/worker` close and open.
//!
//! Invariants: nothing waits without a deadline; bodies, forwarded requests and answers in memory are bounded; a
//! write without a request id is sent until somebody may have done it, and never again; only 504 leaves open whether
//! it happened; no lock is held across an await; keys and values are bytes and the router never decodes before it splits.
//!
//! Left out: what commands mean (`replica`), who owns what (`cluster`), the command line (`cmd`).

mod admission;
pub mod batch;
mod body;
mod error;
mod failed_logins;
mod fairness;
mod front;
mod guard;
mod guarded_body;
mod handler;
mod health;
mod lists;
mod master;
mod metrics;
mod migration;
mod node;
mod openapi;
mod operate;
mod options;
pub mod params;
mod peers;
mod proxy;
mod read_ahead;
pub mod redis;
mod respond;
mod route;
mod routing;
mod run;
mod secret_files;
mod socket;
mod status;
#[cfg(test)]
mod tests;
mod tokens;
mod upload;
mod values;
mod verify;
mod worker;

pub use crate::replica::{backup, database_prefix, inspect};
pub use master::survey;
pub use options::{MasterOptions, NodeOptions, WorkerOptions, quote};
pub use run::raise_open_files;
pub use socket::NodeTls;
pub use tokens::Tokens;
pub use upload::MOST_BYTES;

use crate::error::{Error, ErrorCode, Result};
use crate::replica::handle::Options;
use actix_web::web;
use master::Master;
use node::{Event, Node, NodeRole, Store};
use peers::HttpWire;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::{Builder, JoinHandle};
use tokio::runtime::Runtime;
use worker::Worker;

/// Free bytes of its disk below which a master takes no changes. A compaction of LevelDB writes four memtables and what they lie over
/// before it removes them.
const MASTERS_RESERVE: u64 = 192 << 20;

/// Runs a master until SIGINT or SIGTERM; prints its ready line on standard output.
///
/// Errors: `Usage`, `System` (the port), `IncompatibleDataDir`, `Corrupt`.
pub fn run_master(options: MasterOptions) -> Result<()> {
    options.node.check()?;
    let (events, ear) = channel();
    let node = new_master(&options.node, events);
    run::run(&options.node.clone(), node, ear, move |node, port| master::start(node, &options, port))
}

/// Runs a worker until SIGINT or SIGTERM; prints its ready line on standard output.
///
/// Errors: as [`run_master`], and `Unreachable` (no master), `Conflict` (the master refuses).
pub fn run_worker(options: WorkerOptions) -> Result<()> {
    options.node.check()?;
    let (events, ear) = channel();
    let node = new_worker(&options, events)?;
    run::run(&options.node.clone(), node, ear, move |node, port| worker::start(node, &options, port))
}

/// A master that has not started.
fn new_master(options: &NodeOptions, events: Sender<Event>) -> Arc<Node> {
    let wire = Arc::new(HttpWire::new(options));
    let (cache, reserve) = (options.cache, MASTERS_RESERVE);
    let replica = Options { cache, wire: wire.clone(), quorum_reads: false, reserve };
    let master = NodeRole::Master(Box::new(Master::new(Store::new("master", replica))));
    Arc::new(Node::new(options, master, wire, events))
}

/// A worker that has not started. Errors: `Usage` (its folder of files).
fn new_worker(options: &WorkerOptions, events: Sender<Event>) -> Result<Arc<Node>> {
    let wire = Arc::new(HttpWire::new(&options.node));
    let WorkerOptions { quorum_reads, reserve, .. } = *options;
    let replica = Options { cache: options.node.cache, wire: wire.clone(), quorum_reads, reserve };
    let worker = NodeRole::Worker(Box::new(Worker::new(options, Store::new("worker", replica))?));
    Ok(Arc::new(Node::new(&options.node, worker, wire, events)))
}

/// Does `work` on a thread that may block, from now on.
fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> impl Future<Output = Result<T>> {
    let stopping = |error| Err(Error::new(ErrorCode::Overloaded, "the node is stopping").cause(error));
    let work = web::block(work);
    async move { work.await.unwrap_or_else(stopping) }
}

/// Begins a thread.
fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>> {
    let failed = |error| Error::new(ErrorCode::Io, format!("cannot start the {name} thread")).cause(error);
    Builder::new().name(name.to_owned()).spawn(work).map_err(failed)
}

/// What a thread of its own waits with for a replica.
fn runtime() -> Result<Runtime> {
    let failed = |error| Error::new(ErrorCode::Io, "cannot wait for the replica").cause(error);
    tokio::runtime::Builder::new_current_thread().enable_time().build().map_err(failed)
}

/// A random number.
fn random() -> Result<u64> {
    let failed = |error| {
        Error::new(ErrorCode::Io, format!("cannot get random numbers from the operating system: {error}"))
    };
    getrandom::u64().map_err(failed)
}
