//! Continuous backup: the [`archiver`] copies the groups' logs to a *repository*, and [`restore`] replays them up to any moment.
//!
//! - **Timeline**: an unbroken stretch of one group's history. A gap, a promotion or a rollback starts another.
//! - **Segment**: some consecutive log entries. Its name has its hash, and that of its predecessor.
//! - **Base**: the rows of a Raft snapshot, in *parts*. Its *manifest* lists their hashes, and is written last.
//! - **Chain**: a base and the segments after it. The chains of a timeline share its segments.
//!
//! ```text
//! repository.json
//! databases/NUMBER-TIME-CLUSTER.json
//! group-0/000001-CLUSTER/base-INDEX/000000
//! group-0/000001-CLUSTER/base-INDEX/manifest.json
//! group-0/000001-CLUSTER/log/FIRST-LAST-UNTIL-PREVIOUS-HASH[_PENDING][.handover]
//! ```
//!
//! No object is ever changed. The names alone tell which segments a moment needs. See [`catalog`].

pub mod archiver;
pub mod catalog;
mod format;
mod log_reader;
pub mod objects;
pub mod recent;
pub mod restore;
mod route;
mod settings;
mod share;
