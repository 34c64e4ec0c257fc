//! Continuous backup: the [`archiver`] copies the groups' logs to a *repository*, and [`restore`] replays
//! them up to any moment.
//!
//! - **Session**: one run of an archiver. A **branch** is the sessions of one cluster, as opposed to its
//!   copies. See [`branches`].
//! - **Timeline**: an unbroken stretch of one group's history. Its name says why it began, such as a gap or a
//!   promotion.
//! - **Segment**: some consecutive log entries. Its name has its hash, and that of its predecessor.
//! - **Base**: the rows of a Raft snapshot, in *parts*. Its *manifest* lists their hashes, and is written last.
//! - **Chain**: a base and the segments after it. The chains of a timeline share its segments.
//!
//! ```text
//! repository.json
//! sessions/SESSION.json
//! databases/NUMBER-TIME-SESSION.json
//! group-0/000001-CAUSE/base-INDEX-SESSION/000000
//! group-0/000001-CAUSE/base-INDEX-SESSION/manifest.json
//! group-0/000001-CAUSE/log/FIRST-LAST-UNTIL-PREVIOUS-HASH-SESSION[_PENDING][.handover]
//! ```
//!
//! No object is ever changed. The names alone tell which segments a moment needs. See [`catalog`].

pub mod archiver;
pub mod branches;
pub mod catalog;
pub mod changes;
pub mod chart;
mod choice;
mod format;
pub mod key_history;
mod log_reader;
pub mod objects;
mod playback;
pub mod recent;
pub mod restore;
mod retention;
mod revocations;
mod route;
mod settings;
mod share;
pub mod window;
