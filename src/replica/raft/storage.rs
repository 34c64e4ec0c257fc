//! Adapts a [`RaftLog`] to the `Storage` trait of raft-rs.
//!
//! The initial rows of a group are not in any entry, so an empty member cannot be built from the log. The log
//! is therefore reported as compacted up to and including its first entry, which forces a snapshot.

use crate::error::Error;
use crate::store::log::RaftLog;
use raft::eraftpb::{Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use std::cell::{Cell, RefCell};

/// The `Storage` of one member.
pub struct LogStorage<L> {
    /// The underlying log.
    pub log: L,
    /// A leader's entries that follow those of `log`, and wait until its last frame is synced.
    pub unwritten: Vec<Entry>,
    commit: u64,
    /// The last applied index.
    pub applied: u64,
    /// The snapshot that is currently offered.
    pub offered: Option<Snapshot>,
    /// Set when Raft has requested a snapshot and none was suitable.
    pub requested: Cell<bool>,
    /// The last read error. raft-rs panics when a read fails, and the panic handler reports this error instead.
    pub error: RefCell<Option<Error>>,
}

impl<L: RaftLog> LogStorage<L> {
    /// Wraps `log`, whose stored commit index may lag. The commit index is raised to `applied`, because raft-rs
    /// rejects an applied index that exceeds it. It is also raised to the entry of the current membership,
    /// because other members may need to learn that this entry is committed after the former leader has left.
    pub fn new(log: L, applied: u64) -> LogStorage<L> {
        let membership_index = log.membership().index.min(log.last_index());
        let commit = log.hard_state().commit.max(applied).max(membership_index);
        let requested = Cell::default();
        let error = RefCell::default();
        LogStorage { log, unwritten: Vec::new(), commit, applied, offered: None, requested, error }
    }

    /// The hard state that Raft starts with.
    pub fn initial_hard_state(&self) -> HardState {
        let mut hard_state = self.log.hard_state();
        hard_state.commit = self.commit;
        hard_state
    }

    fn failed(&self, error: Error) -> raft::Error {
        let text = error.to_string();
        *self.error.borrow_mut() = Some(error);
        raft::Error::Store(StorageError::Other(text.into()))
    }

    /// The last index that counts as truncated.
    fn truncated_index(&self) -> u64 {
        self.log.truncated().index.max(self.applied.min(1))
    }
}

impl<L: RaftLog> Storage for LogStorage<L> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.initial_hard_state(), self.log.membership().config))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated_index() {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        let mut entries = self.log.entries(low, high, max_bytes).map_err(|error| self.failed(error))?;
        let next = low + entries.len() as u64;
        if next > self.log.last_index() {
            entries
                .extend(self.unwritten.iter().filter(|entry| (next..high).contains(&entry.index)).cloned());
            raft::util::limit_size(&mut entries, Some(max_bytes));
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.log.term(index) {
            Ok(Some(term)) => Ok(term),
            Ok(None) if index < self.log.truncated().index => {
                Err(raft::Error::Store(StorageError::Compacted))
            }
            Ok(None) => {
                let unwritten = self.unwritten.iter().find(|entry| entry.index == index);
                unwritten.map(|entry| entry.term).ok_or(raft::Error::Store(StorageError::Unavailable))
            }
            Err(error) => Err(self.failed(error)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated_index() + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.last_index() + self.unwritten.len() as u64)
    }

    /// Returns the offered snapshot, provided that it includes `request_index`, is contiguous with the log, and
    /// lists member `to`.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        if let Some(snapshot) = &self.offered {
            let meta = snapshot.get_metadata();
            let config = meta.get_conf_state();
            let lists_member = config.voters.contains(&to)
                || config.learners.contains(&to)
                || config.voters_outgoing.contains(&to);
            if lists_member && meta.index >= request_index && meta.index >= self.truncated_index() {
                return Ok(snapshot.clone());
            }
        }
        self.requested.set(true);
        Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::doubles::SimDisk;
    use crate::store::log::{LogWrite, Membership};
    use crate::store::state::WriteBatch;
    use raft::eraftpb::ConfState;

    #[test]
    fn membership_entry_counts_as_committed() {
        let membership = ConfState { voters: vec![1, 2, 3], ..ConfState::default() };
        let disk = SimDisk::new(1, membership.clone(), &WriteBatch::default());
        let mut log = disk.open().0;
        let entry = |index| Entry { index, term: 2, ..Entry::default() };
        let entries = (1..=12).map(entry).collect();
        let hard_state = Some(HardState { term: 2, vote: 1, commit: 7, ..HardState::default() });
        let membership = Some(Membership { config: membership, index: 10 });
        log.write(LogWrite { entries, hard_state, membership, ..LogWrite::default() }).unwrap();
        let log = LogStorage::new(log, 5);
        assert_eq!(log.initial_hard_state().commit, 10);
        assert_eq!(LogStorage::new(log.log, 11).initial_hard_state().commit, 11);
    }
}
