//! Integration tests that run the `catstore` binary as real processes, and kill, pause, partition and restart
//! them.
//!
//! The modules form one test binary, so that it is linked only once and all tests share one thread pool. To
//! run a single module: `make test-all ONLY=replica_failures`.

// Helper functions may panic too.
#![allow(clippy::unwrap_used)]

mod access;
mod cli;
mod cluster;
mod failover;
mod http;
mod limits;
mod migration;
mod redis;
mod storage;
mod transfer;
mod watch;

/// `catstore demo` uses ports starting at 3000 if they are free, so only one test may run it at a time.
static DEMO_PORTS: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
