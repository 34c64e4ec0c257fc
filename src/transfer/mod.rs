//! Moves data into and out of a cluster. This code runs in the CLI, and a node also exports with it for
//! `redis-cli --rdb`.
//!
//! Keys travel as one logical stream, a [`crate::kv::dump::KeyInfo`] followed by
//! [`crate::kv::types::cursor::Fragment`]s, between these sources and sinks:
//!
//! | Command | Source | Sink |
//! |---|---|---|
//! | `backup` | the snapshots of the groups | an [`archive`] |
//! | `restore` | an [`archive`] | the [`loader`] |
//! | `restore` | the replayed groups of a [`repository`] | the [`loader`] |
//! | `export` | the snapshots of the groups | an [`rdb`] file |
//! | `import` | a [`redis`] server or its files | the [`loader`] |

pub mod archive;
pub mod archive_file;
pub mod backup;
pub mod conditional;
pub mod destination;
pub mod groups;
mod gzip;
pub mod libraries;
mod liveness;
pub mod loader;
pub mod lock;
pub mod overlap;
pub mod rdb;
pub mod redis;
pub mod repository;
pub mod requests;
pub mod restore;
mod temp_file;
pub mod undo;
mod volume;

// Otherwise a client's retry could outlive its request ID and be applied twice.
const _: () = assert!(crate::kv::sessions::RETENTION_MS as u128 > crate::client::MAX_TIMEOUT.as_millis());
