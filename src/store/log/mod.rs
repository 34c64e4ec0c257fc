//! The Raft log.
//!
//! [`SegmentLog`] implements it on files, both in production and in the simulator. The [`RaftLog`] trait lets
//! the simulator wrap it to inject bugs.

mod end;
mod frame;
mod segments;
mod sync;
#[cfg(test)]
mod tests;

pub use segments::{MAX_ENTRY_SIZE, MEMORY_PER_ENTRY, SEGMENT_SIZE, SegmentLog};
pub(super) use segments::{recycle_or_remove, remove_recycled, segment_file_name};
pub use sync::LogSync;

use super::record::ValuePointer;
use crate::error::{Error, ErrorCode, Result};
use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState};
use std::sync::Arc;

/// The position of an entry in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct Position {
    /// The log index.
    pub index: u64,
    /// The term in which the entry was proposed.
    pub term: u64,
}

impl Position {
    /// Returns whether a log that ends here is less up to date than one that ends at `other`.
    pub fn is_behind(self, other: Position) -> bool {
        (self.term, self.index) < (other.term, other.index)
    }
}

/// The members of a group, as its log stores them.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Membership {
    /// The Raft ids of the voters and the learners.
    pub config: ConfState,
    /// The index of the entry that established `config`, or 0 for the configuration that the log was created with.
    pub index: u64,
}

/// Everything that one Raft `Ready` needs to persist. It is written atomically and synced.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LogWrite {
    /// Contiguous entries to append. They replace all existing entries from their first index on.
    pub entries: Vec<Entry>,
    /// Term, vote and commit index.
    pub hard_state: Option<HardState>,
    /// The membership, if it has changed.
    pub membership: Option<Membership>,
    /// The generation of the state that becomes live with this write.
    pub generation: Option<u32>,
}

/// A read of consecutive entries that does not borrow the log.
pub enum LogRead {
    /// The entries were in memory.
    Ready(Vec<Entry>),
    /// The entries must be read from disk by calling this function.
    Deferred(Box<dyn FnOnce() -> Result<Vec<Entry>> + Send>),
}

impl LogRead {
    /// Returns whether the entries are in memory and hold at most `bytes` of data.
    pub fn is_within(&self, bytes: usize) -> bool {
        matches!(self, LogRead::Ready(all) if all.iter().map(|entry| entry.data.len()).sum::<usize>() <= bytes)
    }

    /// Returns the index and the payload of each entry. A membership change has an empty payload. May block.
    ///
    /// # Errors
    ///
    /// Fails if the entries are corrupt, or have been discarded since the read was started.
    pub fn finish(self) -> Result<Vec<(u64, Bytes)>> {
        let entries = match self {
            LogRead::Ready(entries) => entries,
            LogRead::Deferred(read) => read()?,
        };
        let mut payloads = Vec::with_capacity(entries.len());
        for entry in entries {
            let payload = match entry.get_entry_type() {
                EntryType::EntryNormal => entry.data,
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => Bytes::new(),
            };
            payloads.push((entry.index, payload));
        }
        Ok(payloads)
    }
}

/// Checks that `log` is consistent with a state whose last applied entry is at `applied`.
///
/// # Errors
///
/// [`ErrorCode::Corrupt`] if the log ends before that entry or before its own commit index, or does not
/// contain the entry with that term.
pub fn check_matches_state(log: &dyn RaftLog, applied: Position) -> Result<()> {
    let Position { index, term } = applied;
    let last = log.last_index();
    let needed = index.max(log.hard_state().commit);
    if last < needed {
        let detail = format!(
            "the log ends before the applied or committed index: last entry {last}, expected {needed}"
        );
        return Err(Error::new(ErrorCode::Corrupt, detail).hint(super::CORRUPTION_HINT));
    }
    if log.term(index)? != Some(term) {
        let detail = format!("the last applied entry (index {index}, term {term}) is not in the log");
        return Err(Error::new(ErrorCode::Corrupt, detail).hint(super::CORRUPTION_HINT));
    }
    Ok(())
}

/// The durable Raft state of one replica: entries, hard state and membership. It is owned by one thread.
///
/// Indices start at 1. Methods return the same errors as those of [`super::state::State`], and after a failed
/// write all later writes fail too.
pub trait RaftLog: Send {
    /// Returns the position of the entry just before the first retained one. In a new log, its index and term are 0.
    fn truncated(&self) -> Position;

    /// Returns the index of the last entry that is gone after a restart. It is at least `truncated().index`.
    fn compacted(&self) -> u64;

    /// Returns the index of the last entry, or `truncated().index` if the log is empty.
    fn last_index(&self) -> u64;

    /// Returns the entries with `low <= index < high`, limited to about `max_bytes`. At least one is returned
    /// if any exists.
    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>>;

    /// Like [`RaftLog::entries`], but may leave the disk access to another thread. The entries must be committed.
    fn read_detached(&self, low: u64, high: u64, max_bytes: u64) -> LogRead {
        match self.entries(low, high, max_bytes) {
            Ok(entries) => LogRead::Ready(entries),
            Err(error) => LogRead::Deferred(Box::new(|| Err(error))),
        }
    }

    /// Returns the term of the entry at `index`, or `None` if `index` is outside `truncated().index..=last_index()`.
    fn term(&self, index: u64) -> Result<Option<u64>>;

    /// Returns the most recently written term, vote and commit index.
    fn hard_state(&self) -> HardState;

    /// Returns the most recently written membership.
    fn membership(&self) -> Membership;

    /// Persists `write` and syncs it. A write that changes only the commit index is deferred until the next
    /// write.
    ///
    /// # Panics
    ///
    /// Before anything is written, if `write` would lower a term, change a vote, or replace a committed entry.
    fn write(&mut self, write: LogWrite) -> Result<()>;

    /// Like [`RaftLog::write`], but leaves the sync to the caller. Every later write waits for it, or performs it.
    fn write_unsynced(&mut self, write: LogWrite) -> Result<Arc<LogSync>>;

    /// Completes the sync of [`RaftLog::write_unsynced`], if there is one, and reports its failure.
    fn finish_sync(&mut self) -> Result<()>;

    /// Discards the entries up to and including `index`, which must be applied and flushed. Their data stays
    /// on disk as part of the value log.
    fn compact_to(&mut self, index: u64) -> Result<()>;

    /// Keeps the entries after `index` readable although they are compacted, until the next call or a
    /// restart. Entries that have been discarded do not come back. Does no I/O.
    fn keep_after(&mut self, index: u64);

    /// Installs a snapshot in one synced step: discards all entries, continues after `snapshot`, and
    /// records the membership and the live generation. The current term and vote are kept, and the commit
    /// index is raised to at least that of `snapshot`.
    fn reset(&mut self, snapshot: Position, membership: Membership, generation: u32) -> Result<()>;

    /// Returns the location of the data of the entry at `index`, or `None` if the log does not contain it.
    fn data_pointer(&self, index: u64) -> Option<ValuePointer>;

    /// Returns a location that is after the data of the entries up to `index`, and not after that of any
    /// later entry, present or future. `index` must be at least `truncated().index`.
    fn data_after(&self, index: u64) -> ValuePointer;

    /// Returns the oldest segment that the log needs. Earlier segments matter only to the value log.
    fn first_segment(&self) -> u32;

    /// Returns the number of synced writes since the log was opened.
    fn sync_count(&self) -> u64;

    /// Returns the approximate size of the log on disk.
    fn size_bytes(&self) -> u64;

    /// Returns the part of that size that the entries after `index` take. `index` must be at least `truncated().index`.
    fn bytes_after(&self, index: u64) -> u64;

    /// Stores a commit index that [`RaftLog::write`] has deferred, if nothing was written since the previous
    /// call. Call this periodically. A member can defend only those entries against another history that it
    /// knows to be committed.
    fn save_commit_if_idle(&mut self) -> Result<()>;

    /// Notes how far the log is synced, so that recovery cannot mistake damage to the last entries for a torn
    /// write. Call this periodically. It does not sync.
    fn record_end(&mut self);
}

/// Thread-local switches that inject bugs, to prove that the tests detect them.
#[cfg(test)]
pub(super) mod injected_bugs {
    use std::cell::Cell;

    thread_local! {
        /// Leaves the segment number out of the salt.
        pub static SAME_SALT: Cell<bool> = const { Cell::new(false) };
        /// Treats the first invalid frame as the end of the log, even if valid frames follow.
        pub static ALWAYS_TORN: Cell<bool> = const { Cell::new(false) };
    }
}
