//! catstore is a distributed key-value store. It shards keys across groups of workers and replicates each group with
//! Raft. This crate is the `catstore` program. Applications use the [`catstore_client`] crate.
//!
//! `docs/architecture/` explains the design, starting with a map of the modules. `tests/lints/layering.rs`
//! enforces which module may use which.
//!
//! # Cargo features
//!
//! - `jemalloc`: uses jemalloc in the binary, which reduces memory fragmentation.
//! - `internals` (default): exposes the modules to the simulator, the fuzz targets and the integration tests.

// The pattern `..DATABASE_COUNT` leaves out `u8::MAX` on purpose.
#![allow(non_contiguous_range_endpoints)]
// Some items are exported only for `internals`.
#![cfg_attr(not(feature = "internals"), allow(unused_imports))]

mod access;
mod activity;
mod clock;
mod cluster;
mod cmd;
mod encoding;
mod kv;
mod limits;
mod node;
mod push;
mod replica;
mod router;
mod rpc;
mod server;
mod store;
mod system;
mod telemetry;
mod transfer;
mod version;

pub use catstore_client::{self as client, error};
pub use cmd::main;

use catstore_client::{api, backoff, parallel, reload, tls};

/// The private modules, for this project's own tests. Nothing in here is stable.
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod internals {
    macro_rules! expose {
        ($($name:ident),*) => {$(
            pub mod $name {
                pub use crate::$name::*;
            }
        )*};
    }

    expose!(access, cluster, encoding, kv, limits, push, replica, router, rpc, node, server, store, version);
}
