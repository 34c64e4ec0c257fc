//! Reads applied entries back from the log, and releases them when their retention expires and no member claims them.

use super::{Member, Part};
use crate::error::Result;
use crate::replica::machine::StateMachine;
use crate::replica::raft::claims::{Claim, Room};
use crate::store::log::{LogRead, RaftLog};
use crate::store::state::Generations;
use raft::eraftpb::Entry;

/// Truncation is postponed while fewer than this many bytes are free, because it has to write to the log.
pub const MIN_FREE_TO_TRUNCATE: u64 = 4 << 20;

/// Empties the parts of a transaction whose last part is not before index `end`. Such a transaction was never
/// completed: `end` is the end of a term or of the applied entries, and neither lies within a transaction
/// that is going to be completed.
fn blank_incomplete_parts(mut entries: Vec<Entry>, end: u64) -> Vec<Entry> {
    for entry in &mut entries {
        let Some(part) = Part::of(entry) else { continue };
        let last_part = entry.index + u64::from(part.count - part.number);
        if last_part >= end {
            entry.data = Default::default();
        }
    }
    entries
}

impl<M: StateMachine, L: RaftLog, G: Generations> Member<M, L, G> {
    /// Starts reading applied entries at index `from`, up to about `max_bytes`. Returns `None` if that entry has
    /// been discarded. The parts of a transaction that was never completed are returned without their payloads.
    pub fn read_log(&self, from: u64, max_bytes: u64) -> Option<LogRead> {
        let log = self.core.log();
        let end = self.machine.position().index + 1;
        if from <= log.truncated().index {
            return None;
        }
        if from >= end {
            return Some(LogRead::Ready(Vec::new()));
        }
        let end = self.end_of_term(from, end);
        Some(match log.read_detached(from, end, max_bytes) {
            LogRead::Ready(entries) => LogRead::Ready(blank_incomplete_parts(entries, end)),
            LogRead::Deferred(read) => {
                LogRead::Deferred(Box::new(move || Ok(blank_incomplete_parts(read()?, end))))
            }
        })
    }

    /// Returns the first index after `index` that has another term, or `end`.
    fn end_of_term(&self, mut index: u64, mut end: u64) -> u64 {
        let term_at = |index| self.core.log().term(index).ok().flatten();
        let term = term_at(index);
        if term == term_at(end - 1) {
            return end;
        }
        while index + 1 < end {
            let middle = index.midpoint(end);
            if term_at(middle) == term {
                index = middle;
            } else {
                end = middle;
            }
        }
        end
    }

    /// Whether the log has entries that are retained only as history, or for a claim.
    pub(in crate::replica) fn holds_history(&self) -> bool {
        self.replicated > self.core.log().truncated().index
    }

    /// Whether the log may contain history. Unlike [`Member::holds_history`], this includes history from the
    /// previous run, which is not known until the first flush.
    pub(in crate::replica) fn may_hold_history(&self) -> bool {
        let has_applied_entries = self.machine.position().index > self.core.log().truncated().index;
        let has_readers = self.config.history.millis > 0 || self.machine.archived().is_some();
        self.holds_history() || self.flushed == 0 && has_readers && has_applied_entries
    }

    /// Keeps the log that other members claim, as far as there is room for it, and discards what they no longer claim.
    pub(super) fn honor_claims(&mut self, now: u64) {
        let mut claims = self.claims(now);
        // The member that was offered a snapshot has yet to say that it fetches that one.
        claims.extend(self.core.pending_snapshots().map(|after| Claim { after, is_present: true }));
        let room = Room {
            limits: self.config.claims,
            spare_bytes: self.space.spare_bytes(),
            guaranteed_bytes: self.config.retained_log_bytes,
            data_bytes: self.machine.size_of_state(),
            pinned_after: self.offers.oldest_index(),
        };
        let index = room.kept_after(self.core.log(), &claims);
        self.core.log_mut().keep_after(index);
    }

    /// Marks the entries up to `index` as no longer needed for recovery. They are discarded as
    /// soon as their retention period has expired.
    pub(super) fn release_log(&mut self, index: u64) -> Result<()> {
        self.replicated = index;
        self.core.truncate_log(index.min(self.history.expired(self.core.log(), self.machine.archived())))
    }

    /// Discards expired history. Each truncation costs a sync, so the log is truncated only if that frees a segment
    /// or discards all remaining history.
    pub(in crate::replica) fn expire_history(&mut self, free: Option<u64>, reserve: u64) -> Result<()> {
        self.history.set_free_space(free, reserve);
        if !self.holds_history() || free.is_some_and(|free| free < MIN_FREE_TO_TRUNCATE) {
            return Ok(());
        }
        let log = self.core.log();
        let index = self.replicated.min(self.history.expired(log, self.machine.archived()));
        let first_segment = log.data_after(log.compacted()).file;
        let frees_segment = log.data_pointer(index + 1).is_some_and(|next| next.file > first_segment);
        if frees_segment || index == self.replicated { self.core.truncate_log(index) } else { Ok(()) }
    }
}
