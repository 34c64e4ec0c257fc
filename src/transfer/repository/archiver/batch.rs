//! Collects entries, and decides when they become a segment. This module performs no I/O.
//!
//! A group is *idle* while its entries only tell the time. Those can wait, because losing them loses no data.

use crate::encoding::codec::Blob;
use crate::kv::history::replay::EntrySummary;
use crate::transfer::repository::catalog::MAX_CLOCK_STEP_MS;
use std::time::{Duration, Instant};

/// A segment is written after this long, or at this size.
pub(super) const SEGMENT_INTERVAL: Duration = Duration::from_secs(2);
const SEGMENT_BYTES: usize = 8 << 20;
/// A group is idle this long after its last change, so the moments right after that change need not wait.
const IDLE_AFTER: Duration = Duration::from_secs(3);

/// The entries after the last segment.
#[derive(Default)]
pub(super) struct Batch {
    pub entries: Vec<Blob>,
    bytes: usize,
    /// The time of the last entry that has one, or else 0.
    pub until: u64,
    pub has_handover: bool,
    pub has_changes: bool,
}

pub(super) struct Batcher {
    batch: Batch,
    idle_interval: Duration,
    taken_at: Instant,
    active_at: Instant,
    /// The highest time of any entry.
    clock: u64,
}

impl Batcher {
    pub fn new(idle_interval: Duration, now: Instant) -> Batcher {
        Batcher { batch: Batch::default(), idle_interval, taken_at: now, active_at: now, clock: 0 }
    }

    pub fn add(&mut self, payload: Blob, summary: &EntrySummary, now: Instant) {
        // If a moment occurs twice, only short segments tell which is the real one.
        let is_clock_odd =
            summary.time.is_some_and(|time| time < self.clock || time - self.clock > MAX_CLOCK_STEP_MS);
        if summary.has_changes || is_clock_odd {
            self.wake(now);
        }
        self.clock = self.clock.max(summary.time.unwrap_or(0));
        self.batch.until = summary.time.unwrap_or(self.batch.until);
        self.batch.has_handover |= summary.handover.is_some();
        self.batch.has_changes |= summary.has_changes;
        self.batch.bytes += payload.len();
        self.batch.entries.push(payload);
    }

    /// Ends the idleness for a while.
    pub fn wake(&mut self, now: Instant) {
        self.active_at = now;
    }

    pub fn is_due(&self, now: Instant) -> bool {
        let is_idle = self.taken_at >= self.active_at + IDLE_AFTER;
        let interval = if is_idle { self.idle_interval.max(SEGMENT_INTERVAL) } else { SEGMENT_INTERVAL };
        now >= self.taken_at + interval || self.batch.bytes >= SEGMENT_BYTES
    }

    /// Returns the time up to which the data is known to be as after the last batch, or else 0.
    pub fn unchanged_until(&self) -> u64 {
        if self.batch.has_changes { 0 } else { self.batch.until }
    }

    pub fn take(&mut self, now: Instant) -> Option<Batch> {
        if self.batch.entries.is_empty() {
            return None;
        }
        self.taken_at = now;
        Some(std::mem::take(&mut self.batch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_and_readers_hurry_an_idle_group() {
        let start = Instant::now();
        let mut batcher = Batcher::new(Duration::from_secs(60), start);
        let mut written = Vec::new();
        for second in 0..260 {
            let now = start + Duration::from_secs(second);
            let summary = EntrySummary {
                time: Some(1000 * second),
                has_changes: second == 150,
                ..EntrySummary::default()
            };
            batcher.add(Blob::from(vec![0]), &summary, now);
            if second == 180 {
                batcher.wake(now);
            }
            if batcher.is_due(now) && batcher.take(now).is_some() {
                written.push(second);
            }
        }
        assert_eq!(written, [2, 4, 64, 124, 150, 152, 154, 180, 182, 184, 244]);
    }
}
