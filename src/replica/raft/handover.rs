//! Decides when a leader with a full or slow disk transfers leadership. No I/O.

use super::space::Space;
use serde::{Deserialize, Serialize};

/// The typical duration of a sync is the median of this many.
const SYNC_SAMPLES: usize = 9;
/// A disk is slow if its syncs take this many times as long as those of a quorum without it.
const SLOW_FACTOR: u64 = 4;
/// Smaller differences are not worth an election.
const MIN_SLOW_US: u64 = 20_000;
/// How long a leader must have been slow, so that a compaction does not depose it.
const SLOW_PERIOD_MS: u64 = 5000;
/// The time between two attempts. A transfer that fails has paused the writes for an election timeout.
const RETRY_MS: u64 = 10_000;

/// The condition of a member's disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskHealth {
    pub space: Space,
    /// The typical duration of a sync of the log, in microseconds.
    pub sync_us: u64,
}

/// A member's own disk, and its attempts to hand over.
#[derive(Debug, Default)]
pub struct Handover {
    pub disk: DiskHealth,
    /// The duration of the fastest sync so far, in microseconds. This is the disk's latency, without the time that it takes
    /// to transfer a large frame.
    pub fastest_sync_us: Option<u64>,
    syncs_us: [u64; SYNC_SAMPLES],
    /// The term in which this leader was first found slow, and when.
    slow_since: Option<(u64, u64)>,
    next_attempt: u64,
}

impl Handover {
    pub fn record_sync(&mut self, duration_us: u64) {
        self.fastest_sync_us = Some(self.fastest_sync_us.unwrap_or(u64::MAX).min(duration_us));
        self.syncs_us.rotate_right(1);
        self.syncs_us[0] = duration_us;
        let mut sorted = self.syncs_us;
        self.disk.sync_us = *sorted.select_nth_unstable(SYNC_SAMPLES / 2).1;
    }

    /// Returns the member that should lead instead, and why. `others` are the other voters that keep up, and `quorum`
    /// is the size of a majority.
    pub fn successor(
        &mut self,
        now: u64,
        term: u64,
        mut others: Vec<(u64, DiskHealth)>,
        quorum: usize,
    ) -> Option<(u64, &'static str)> {
        let own = self.disk;
        others.sort_by_key(|(_, disk)| disk.sync_us);
        let is_slow = others
            .get(quorum - 1)
            .is_some_and(|(_, disk)| own.sync_us >= (SLOW_FACTOR * disk.sync_us).max(MIN_SLOW_US));
        let since =
            self.slow_since.filter(|(slow_term, _)| *slow_term == term).map_or(now, |(_, since)| since);
        self.slow_since = is_slow.then_some((term, since));
        let (needed, reason) = match own.space {
            _ if now < self.next_attempt => return None,
            Space::Exhausted => (Space::Full, "full"),
            Space::Full => (Space::Ample, "full"),
            Space::Low | Space::Ample if is_slow && now >= since + SLOW_PERIOD_MS => {
                others.truncate(quorum);
                (Space::Ample, "slow")
            }
            Space::Low | Space::Ample => return None,
        };
        let (successor, _) = others
            .iter()
            .rev()
            .filter(|(_, disk)| disk.space >= needed)
            .max_by_key(|(_, disk)| disk.space)?;
        self.next_attempt = now + RETRY_MS;
        Some((*successor, reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Space::{Ample, Exhausted, Full, Low};

    #[test]
    fn leader_hands_over_only_to_a_clearly_better_disk() {
        // The first disk is the leader's. Durations are in milliseconds.
        for (disks, expected) in [
            ([(Ample, 300), (Ample, 5), (Ample, 3)], Some((SLOW_PERIOD_MS, 2))),
            ([(Ample, 300), (Ample, 3), (Ample, 200)], None),
            ([(Ample, 9), (Ample, 1), (Ample, 1)], None),
            ([(Ample, 300), (Full, 3), (Low, 3)], None),
            ([(Full, 3), (Low, 3), (Ample, 300)], Some((0, 2))),
            ([(Full, 3), (Low, 3), (Full, 3)], None),
            ([(Exhausted, 3), (Full, 3), (Exhausted, 3)], Some((0, 1))),
        ] {
            let [disk, first, second] = disks.map(|(space, ms)| DiskHealth { space, sync_us: 1000 * ms });
            let mut handover = Handover { disk, ..Handover::default() };
            let attempts = (0..RETRY_MS).step_by(100).filter_map(|now| {
                Some((now, handover.successor(now, 1, vec![(1, first), (2, second)], 2)?.0))
            });
            assert_eq!(attempts.collect::<Vec<_>>(), Vec::from_iter(expected), "{disks:?}");
        }
    }
}
