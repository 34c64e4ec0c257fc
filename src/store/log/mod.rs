//! The Raft log. [`SegmentLog`] keeps it in files, in production and in the simulation, where a bug can stand between the two
//! and this trait.

mod frame;
mod segments;
#[cfg(test)]
mod tests;

pub use segments::{MAX_ENTRY_SIZE, SEGMENT_SIZE, SegmentLog};
pub(super) use segments::{recycle_or_remove, remove_recycled, segment_file_name};

use super::value_log::ValuePointer;
use crate::error::{Error, ErrorCode, Result};
use raft::eraftpb::{ConfState, Entry, HardState};

/// Everything that one `Ready` of Raft wants on disk; written atomically, and synced.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LogWrite {
    /// Entries to append, contiguous; entries beyond the last of them are deleted.
    pub entries: Vec<Entry>,
    /// Term, vote and commit index.
    pub hard_state: Option<HardState>,
    /// Membership and the index of the entry that made it.
    pub membership: Option<(ConfState, u64)>,
    /// The generation of the state that is live from here on.
    pub generation: Option<u32>,
}

/// Checks that `log` goes on from a state that has applied the entry `index` of this term. Errors: `Damaged`.
pub fn check_matches_state(log: &dyn RaftLog, index: u64, term: u64) -> Result<()> {
    let damaged = |what: String| Err(Error::new(ErrorCode::Corrupt, what).hint(super::CORRUPTION_HINT));
    let (last, needed) = (log.last_index(), index.max(log.hard_state().commit));
    if last < needed {
        return damaged(format!(
            "the log is shorter than the state or its own commit index: it ends at entry {last}, not {needed}"
        ));
    }
    if log.term(index)? != Some(term) {
        return damaged(format!(
            "entry {index} of term {term}, which the state has applied, is not in the log"
        ));
    }
    Ok(())
}

/// The entries, the hard state and the membership of one member. One thread owns it.
///
/// Indices start at 1. `truncated` is the (index, term) before the first entry: (0, 0) in a new log. Errors are as
/// for [`super::state::State`]; after an error of a write every later write fails.
pub trait RaftLog: Send {
    /// (index, term) of the entry before the first one that is kept.
    fn truncated(&self) -> (u64, u64);

    /// Index of the last entry; `truncated().0` if there is none.
    fn last_index(&self) -> u64;

    /// Entries with `low <= index < high`, at least one if any exists, at most about `max_bytes`.
    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>>;

    /// The term of the entry at `index`, for `truncated().0 <= index <= last_index()`; `None` outside.
    fn term(&self, index: u64) -> Result<Option<u64>>;

    /// Term, vote and commit index as last written.
    fn hard_state(&self) -> HardState;

    /// Membership as last written, and the index of the entry that made it.
    fn membership(&self) -> (ConfState, u64);

    /// Returns once the disk has it. A commit index that comes alone waits in memory for the next write.
    fn write(&mut self, write: LogWrite) -> Result<()>;

    /// Forgets entries up to and including `index`. They must be applied and in tables. Their data stay where they are.
    fn compact_to(&mut self, index: u64) -> Result<()>;

    /// Forgets every entry, starts behind (index, term), and writes the membership and which generation of the state is
    /// live, in one synced step: the install of a snapshot. Term and vote stay, the commit index is raised to `index` at least.
    fn reset(&mut self, index: u64, term: u64, membership: (ConfState, u64), generation: u32) -> Result<()>;

    /// Where the data of the entry at `index` begin, while the log has that entry.
    fn data_pointer(&self, index: u64) -> Option<ValuePointer>;

    /// The first segment that the log needs. Those before it hold nothing but values that rows may name.
    fn first_segment(&self) -> u32;

    /// How many syncs this log did since it was opened.
    fn sync_count(&self) -> u64;

    /// Bytes that the log takes on disk, about.
    fn size_bytes(&self) -> u64;

    /// Called now and then. Where nothing was written since the last time, it says in the log that all was synced: damage of the last
    /// entries cannot pass for a torn end then.
    fn seal_if_idle(&mut self) -> Result<()>;
}

/// Bugs that a test plants for its own thread, to show that it would find them.
#[cfg(test)]
pub(super) mod injected_bugs {
    use std::cell::Cell;

    thread_local! {
        /// All segments have the same salt.
        pub static SAME_SALT: Cell<bool> = const { Cell::new(false) };
        /// A frame that is not whole is the end, whatever follows it.
        pub static ALWAYS_TORN: Cell<bool> = const { Cell::new(false) };
    }
}
