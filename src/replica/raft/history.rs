//! Decides how much of the log is retained for readers of past changes: watchers, and an archiver. This
//! module performs no I/O.

use super::space::BATCH_MARGIN;
use crate::store::log::{RaftLog, SEGMENT_SIZE};
use std::collections::VecDeque;

/// The applied index is sampled this many times per retention period.
const SAMPLES: u64 = 300;
/// History is retained only while this many bytes are free in addition to the disk reserve, so that it is released
/// before writes are rejected.
const FREE_MARGIN: u64 = 256 << 20;

/// The most that is retained for an archiver. The whole log is read at startup.
const MAX_UNARCHIVED_BYTES: u64 = 4 << 30;
/// While space is short, entries are retained for an archiver only if the whole log is no larger than this. That
/// costs next to nothing, and keeps the deletions that make room restorable.
const MAX_LOG_BYTES_WHEN_SHORT: u64 = 8 << 20;

/// Limits on log retention. An entry is retained until either limit is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryLimits {
    /// The maximum age of an entry in milliseconds, measured from when it was applied or the member was opened.
    pub millis: u64,
    /// The maximum total size on disk of the retained entries.
    pub bytes: u64,
}

impl HistoryLimits {
    /// Retains nothing.
    pub const NONE: HistoryLimits = HistoryLimits { millis: 0, bytes: 0 };
}

impl Default for HistoryLimits {
    fn default() -> HistoryLimits {
        HistoryLimits { millis: 5 * 60 * 1000, bytes: 256 << 20 }
    }
}

/// Tracks which entries have exceeded the [`HistoryLimits`].
#[derive(Debug)]
pub struct History {
    limits: HistoryLimits,
    /// How many bytes the disk has room for.
    room: u64,
    /// The same for an archiver. Its last seconds are needed even on a nearly full disk, where a flush is most likely.
    archiver_room: u64,
    /// Whether writes are about to be rejected.
    is_short: bool,
    /// The applied index at earlier times, oldest first.
    samples: VecDeque<TimedIndex>,
    /// The last index that is known to be too old.
    aged: u64,
}

/// A log index, and the time in milliseconds at which this member saw it.
#[derive(Debug, Default, Clone, Copy)]
pub struct TimedIndex {
    pub index: u64,
    pub at: u64,
}

/// Returns the approximate number of bytes that were logged before entry `index`. Assumes that every segment
/// is full, which is true of all but a few.
fn log_offset(log: &dyn RaftLog, index: u64) -> u64 {
    let Some(pointer) = log.data_pointer(index) else { return 0 };
    u64::from(pointer.file) * u64::from(SEGMENT_SIZE) + u64::from(pointer.offset)
}

impl History {
    pub fn new(limits: HistoryLimits) -> History {
        History {
            limits,
            room: u64::MAX,
            archiver_room: u64::MAX,
            is_short: false,
            samples: VecDeque::new(),
            aged: 0,
        }
    }

    pub fn tick(&mut self, now: u64, applied: u64) {
        let HistoryLimits { millis, .. } = self.limits;
        if self.samples.back().is_none_or(|last| now >= last.at.saturating_add(millis / SAMPLES)) {
            self.samples.push_back(TimedIndex { index: applied, at: now });
        }
        while let Some(oldest) = self.samples.front()
            && now >= oldest.at.saturating_add(millis)
        {
            self.aged = oldest.index;
            self.samples.pop_front();
        }
    }

    pub fn set_free_space(&mut self, free: Option<u64>, reserve: u64) {
        let spare = free.map_or(u64::MAX, |free| free.saturating_sub(reserve).saturating_sub(FREE_MARGIN));
        self.room = spare / 2;
        self.archiver_room = self.room.max(free.unwrap_or(0).min(FREE_MARGIN) / 8);
        self.is_short = free.is_some_and(|free| free < reserve.saturating_add(BATCH_MARGIN));
    }

    /// Returns the last index that may be discarded. `archived` is the last one that the archiver does not
    /// need, if there is an archiver.
    pub fn expired(&self, log: &dyn RaftLog, archived: Option<u64>) -> u64 {
        let bytes = if self.limits.millis == 0 { 0 } else { self.limits.bytes };
        History::beyond(log, bytes.min(self.room))
            .max(self.aged)
            .min(self.expired_for_archiver(log, archived))
    }

    /// Like [`History::expired`], but disregards the watchers.
    fn expired_for_archiver(&self, log: &dyn RaftLog, archived: Option<u64>) -> u64 {
        let Some(archived) = archived else { return u64::MAX };
        if self.is_short && History::beyond(log, MAX_LOG_BYTES_WHEN_SHORT) > log.truncated().index {
            return u64::MAX;
        }
        archived.max(History::beyond(log, MAX_UNARCHIVED_BYTES.min(self.archiver_room)))
    }

    /// Returns the last index that is not among the last `allowance` bytes of the log.
    fn beyond(log: &dyn RaftLog, allowance: u64) -> u64 {
        if allowance == 0 {
            return u64::MAX;
        }
        let oldest = log_offset(log, log.last_index()).saturating_sub(allowance);
        let mut expired = log.truncated().index;
        let mut retained = log.last_index();
        while expired + 1 < retained {
            let middle = expired.midpoint(retained);
            if log_offset(log, middle) < oldest {
                expired = middle;
            } else {
                retained = middle;
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::doubles::SimDisk;
    use crate::store::log::LogWrite;
    use crate::store::state::WriteBatch;
    use raft::eraftpb::{ConfState, Entry};

    #[test]
    fn entries_expire_by_age_size_or_disk_pressure() {
        let mut log = SimDisk::new(1, ConfState::default(), &WriteBatch::default()).open().0;
        let entry = |index| Entry { index, term: 1, data: vec![0; 100].into(), ..Entry::default() };
        log.write(LogWrite { entries: (1..=10).map(entry).collect(), ..LogWrite::default() }).unwrap();

        let mut history = History::new(HistoryLimits { millis: 3000, bytes: 1 << 20 });
        history.tick(0, 2);
        history.tick(2999, 10);
        assert_eq!(history.expired(&log, None), 0);
        history.tick(3000, 10);
        assert_eq!(history.expired(&log, None), 2);
        assert_eq!(history.expired(&log, Some(1)), 1);
        history.set_free_space(Some(1000 + FREE_MARGIN + 600), 1000);
        assert_eq!([history.expired(&log, None), history.expired(&log, Some(1))], [6, 1]);
        history.set_free_space(Some(2400), 1000);
        assert_eq!(history.expired(&log, Some(1)), 6);
        history.set_free_space(Some(1000 + FREE_MARGIN), 1000);
        assert_eq!(history.expired(&log, None), u64::MAX);
    }
}
