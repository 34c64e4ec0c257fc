//! What lies on the disk of a node: the Raft log, and LevelDB, which only this room names.
//!
//! A worker's (or master's) folder holds `identity.json` ([`identity`]), `log/` (the Raft log, [`log`], and values, [`values`]),
//! and `state/NNNNNN/` (LevelDB, [`generation`]). [`folder`] opens it and holds its lock.
//!
//! The way of a write: the replica appends entries to the [`log::RaftLog`] in one synced write; later it applies
//! them as one [`state::Batch`], unsynced, that holds the records, the applied index and term and the counters
//! together. The way of a read: [`state::State::get`] on the caller's thread.
//!
//! The way of a snapshot: the leader reads a [`state::View`], all rows as of one moment; the follower fills a
//! [`state::Building`] beside its live generation, and one frame of the log makes that the live one.
//!
//! The way of a start: [`folder`] takes the lock, reads the identity, opens the log and the state that the log names, and
//! holds one against the other. The way of a close: flush, close both.
//!
//! Invariants: state and applied index change in one batch; the log is cut only up to an index that is known to be
//! in the state's tables; after any error of a write nothing is written to that store again; no scan takes an
//! iterator's error for the end of the data, nor a row behind an error for the newest; a folder that is found
//! damaged is found damaged again.
//!
//! The simulation runs the log on a disk in memory that loses what was not synced, and has a double of the state
//! (`tests/common/doubles`); one suite tests both.
//!
//! A closed folder is read without changing it by [`inspect`].
//!
//! Left out: what commands mean and when entries are committed (`replica`).
//!
//! # What a crash leaves
//!
//! The state is not synced, and comes back as LevelDB's tables have it. Its write-ahead logs are no help: LevelDB drops the one of a full
//! memtable without ever syncing it, so that after a power loss new writes may be there and older ones gone. Two rules, whether the node was
//! stopped, killed, or lost its power:
//!
//! 1. LevelDB's write-ahead logs are removed before it is opened. What is left, its tables, is a true prefix of history, and
//!    the Raft log replays the rest. A clean stop writes everything into tables first.
//! 2. The Raft log is cut only up to an index that is known to be in tables. After every 32 MiB of entries the member
//!    notes its applied index, makes LevelDB write its memtable into a table, waits for a synced write to succeed, and for the
//!    memtable's write-ahead log to be gone. LevelDB asks itself for the table by an empty write, and forgets it where that
//!    shares the turn of another thread's write, which happens while it slows writes down; it removes the log only when the table is
//!    named in a synced manifest.
//!
//! **The end of the log.** A frame begins only once the one before it is synced, so a crash tears off the last one at most. A start reads
//! until a frame is not whole. If a whole one follows, or the state has applied more, the log is damaged: exit code 5, and the file's name. Else
//! it is what a crash tore off. A log that rests for a second, and one that is closed, ends with an empty frame: from then on no damage of an
//! acknowledged entry can pass for a torn end.
//!
//! After a sync that failed, the page cache shows what the disk does not hold, until the power goes. That can be the last frame only: a
//! start writes it once more, in its place, and syncs it before it is trusted.
//!
//! **In the middle of a snapshot install.** The new generation is made durable beside the live one. Then one synced frame of the log does
//! everything at once: it names the generation, and begins the log anew where that stands, with its membership; term and vote stay. A crash
//! before it leaves the old state with the old log, one behind it the new ones. A start removes the generations that the log does not name.
//!
//! # What a start checks
//!
//! Before a node serves, in this order:
//!
//! 1. `identity.json` is whole (it has a checksum of its own) and says that the folder is ours.
//! 2. The start is counted, durably. A worker counts its start, and draws a random
//!    number for this run, before a master hears of it; until a master has confirmed that run, further starts repeat
//!    both and count nothing. The master refuses a uuid that lives elsewhere, a start counter lower than the last one it
//!    saw, and an equal one from another run: an old copy of a folder has forgotten its votes. (Counting alone would let
//!    a refused copy catch up by starting again and again, and would take a start that died half-way for a copy.) A folder
//!    that was never registered has no votes to forget and counts each start, so that of two copies of it one is refused.
//! 3. The log is as long as it must be: it reaches what the state has applied, and what its own commit index names.
//! 4. State and log fit together: the entry that the state has applied is in the log with the same term, and
//!    everything behind it can be read.
//!
//! A folder that fails 3 or 4 is damaged: exit code 5, and the file's name where it is known.

pub mod clock;
#[cfg(test)]
mod crash_test;
#[cfg(test)]
mod damage_test;
pub mod disk;
#[cfg(test)]
#[path = "../../tests/common/doubles/mod.rs"]
pub mod doubles;
#[cfg(test)]
mod failure_test;
mod fs_util;
pub(crate) use fs_util::CORRUPTION_HINT;
pub use fs_util::{verify_checksummed, write_checksummed};
mod bloom;
pub mod data_dir;
pub mod gc;
pub mod generation;
pub mod identity;
pub mod inspect;
#[cfg(test)]
mod install_test;
pub mod keys;
pub mod leveldb;
pub mod log;
pub mod memtable;
pub mod record;
pub mod state;
#[cfg(test)]
mod suite_test;
pub mod value_log;
#[cfg(test)]
mod view_test;
