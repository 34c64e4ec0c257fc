//! Decides how much of the log is retained for readers of past changes. This module performs no I/O.

use crate::store::log::{RaftLog, SEGMENT_SIZE};
use std::collections::VecDeque;

/// The applied index is sampled this many times per retention period.
const SAMPLES: u64 = 300;
/// History is retained only while this many bytes are free in addition to the disk reserve, so that it is released
/// before writes are rejected.
const FREE_MARGIN: u64 = 256 << 20;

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
    /// The effective size limit, reduced if the disk is filling up.
    allowance: u64,
    /// Pairs of a time and the applied index at that time.
    samples: VecDeque<(u64, u64)>,
    /// The last index that is known to be too old.
    aged: u64,
}

impl History {
    pub fn new(limits: HistoryLimits) -> History {
        History { limits, allowance: limits.bytes, samples: VecDeque::new(), aged: 0 }
    }

    pub fn tick(&mut self, now: u64, applied: u64) {
        let HistoryLimits { millis, .. } = self.limits;
        if self.samples.back().is_none_or(|(time, _)| now >= time.saturating_add(millis / SAMPLES)) {
            self.samples.push_back((now, applied));
        }
        while let Some(&(time, index)) = self.samples.front()
            && now >= time.saturating_add(millis)
        {
            self.aged = index;
            self.samples.pop_front();
        }
    }

    pub fn set_free_space(&mut self, free: Option<u64>, reserve: u64) {
        let spare = free.map_or(u64::MAX, |free| free.saturating_sub(reserve).saturating_sub(FREE_MARGIN));
        self.allowance = self.limits.bytes.min(spare / 2);
    }

    /// Returns the last index that may be discarded.
    pub fn expired(&self, log: &dyn RaftLog) -> u64 {
        if self.allowance == 0 || self.limits.millis == 0 {
            return u64::MAX;
        }
        // Assumes that every segment is full, which is true of all but a few.
        let offset = |index| {
            let pointer = log.data_pointer(index);
            pointer.map_or(0, |at| u64::from(at.file) * u64::from(SEGMENT_SIZE) + u64::from(at.offset))
        };
        let oldest = offset(log.last_index()).saturating_sub(self.allowance);
        let (mut expired, mut retained) = (log.truncated().0, log.last_index());
        while expired + 1 < retained {
            let middle = expired.midpoint(retained);
            *(if offset(middle) < oldest { &mut expired } else { &mut retained }) = middle;
        }
        expired.max(self.aged)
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
        assert_eq!(history.expired(&log), 0);
        history.tick(3000, 10);
        assert_eq!(history.expired(&log), 2);
        history.set_free_space(Some(1000 + FREE_MARGIN + 600), 1000);
        assert_eq!(history.expired(&log), 6);
        history.set_free_space(Some(1000 + FREE_MARGIN), 1000);
        assert_eq!(history.expired(&log), u64::MAX);
    }
}
