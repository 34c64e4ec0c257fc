//! The simulated machines, and the stand-ins for the server around the production code.
//!
//! `node` hosts a Raft member. `worker`, `operator` and `migrator` do what the server does asynchronously.

pub mod confirmation;
pub mod instrumented;
pub mod migrator;
pub mod node;
pub mod operator;
pub mod snapshot_transfer;
pub mod watch_feed;
pub mod worker;
