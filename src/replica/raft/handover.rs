//! Decides when a leader with a full disk, a slow disk or too little CPU transfers leadership, and when a
//! healthy one may do so to spread the leaders over the hosts. No I/O.

use super::space::Space;
use crate::system::CpuHealth;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The typical duration of a sync is the median of this many.
const SYNC_SAMPLES: usize = 9;
/// The latency of a disk is that of the fastest sync in the last one or two periods of this length.
const LATENCY_PERIOD_MS: u64 = 1000;
/// Syncs say nothing about a disk that has been idle for this long.
const SYNC_LIFETIME_MS: u64 = 15_000;
/// The most syncs that one step of a member waits for. It needs them to begin a segment of its log.
const MAX_SYNCS_PER_STEP: u64 = 4;
/// A longer silence counts as a failure, however slow the disk is.
const MAX_SILENCE_MS: u64 = 3000;
/// A disk is slow if its syncs take this many times as long as those of a quorum without it.
const SLOW_FACTOR: u64 = 4;
/// Smaller differences between syncs are not worth an election.
const MIN_SLOW_US: u64 = 20_000;
/// How long a leader must have been slow, so that a compaction does not depose it.
const SLOW_PERIOD_MS: u64 = 5000;
/// The time between two attempts. A transfer that fails has paused the writes for an election timeout, so for
/// a slow leader it doubles with each attempt in a term.
const RETRY_MS: u64 = 10_000;
/// After a handover that did not help, the new leader makes none until it has not been slow for this long.
const FUTILE_PERIOD_MS: u64 = 60_000;
/// How long a member on a less busy host must have been healthy before it is made the leader.
const SPREAD_DELAY_MS: u64 = 20_000;
/// The time between two such attempts of a member.
const SPREAD_RETRY_MS: u64 = 600_000;
/// For how long they pass over a member that was a slow leader. As a follower, it may look healthy.
const DISTRUST_MS: u64 = 24 * 3_600_000;

/// The condition of a member's disk and CPU.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    pub space: Space,
    /// The typical duration of a sync of the log, in microseconds.
    pub sync_us: u64,
    pub cpu: CpuHealth,
    /// Set on a leader that has been much slower than its followers for some time.
    pub bottleneck: Option<Bottleneck>,
}

/// What a slow leader waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Bottleneck {
    Disk,
    Cpu,
}

impl Health {
    /// Returns for how many milliseconds the disk alone may keep the member from sending anything.
    pub fn max_silence_ms(&self) -> u64 {
        (MAX_SYNCS_PER_STEP * self.sync_us / 1000).min(MAX_SILENCE_MS)
    }

    /// Returns whether this member waits for `resource` much longer than `other` would in its place.
    fn is_slower_than(&self, other: &Health, resource: Bottleneck) -> bool {
        match resource {
            // Followers sync the same entries, so load slows them as much.
            Bottleneck::Disk => self.sync_us >= (SLOW_FACTOR * other.sync_us).max(MIN_SLOW_US),
            // A leader does more work than its followers. If it uses much of what they may use, the cause is the load.
            Bottleneck::Cpu => self.cpu.is_starved_beside(&other.cpu) && 2 * self.cpu.used < other.cpu.limit,
        }
    }
}

/// The recent syncs of a member's log.
#[derive(Debug, Default)]
struct Syncs {
    /// Their durations in microseconds, newest first.
    latest_us: [u64; SYNC_SAMPLES],
    /// The fastest of the period that began at `period_start`, and of the period before.
    fastest_us: [Option<u64>; 2],
    period_start: u64,
}

/// What a leader has observed in its term.
#[derive(Debug, Default)]
struct Term {
    number: u64,
    started: u64,
    /// What the previous leader had been waiting for when it handed over.
    inherited: Option<Bottleneck>,
    slow_since: Option<u64>,
    /// Until this time, a handover is known not to help.
    futile_until: u64,
    attempts: u32,
    /// The healthy member on a less busy host.
    relief: Option<u64>,
    /// Since when `relief` has been that member.
    relief_since: u64,
}

/// A member's own health, and its attempts to hand over.
#[derive(Debug, Default)]
pub struct Handover {
    pub health: Health,
    syncs: Syncs,
    /// The bottleneck that the last other leader has reported.
    leader_bottleneck: Option<Bottleneck>,
    term: Term,
    last_attempt: Option<u64>,
    last_spread: Option<u64>,
    /// When each member was last seen to be a slow leader.
    slow_leaders: BTreeMap<u64, u64>,
}

impl Handover {
    pub fn record_sync(&mut self, now: u64, duration_us: u64) {
        let syncs = &mut self.syncs;
        if now >= syncs.period_start + LATENCY_PERIOD_MS {
            syncs.period_start = now;
            syncs.fastest_us = [None, syncs.fastest_us[0]];
        }
        syncs.fastest_us[0] = Some(syncs.fastest_us[0].unwrap_or(u64::MAX).min(duration_us));
        syncs.latest_us.rotate_right(1);
        syncs.latest_us[0] = duration_us;
        let mut sorted = syncs.latest_us;
        self.health.sync_us = *sorted.select_nth_unstable(SYNC_SAMPLES / 2).1;
    }

    /// Forgets the syncs of a disk that has been idle for some time.
    pub fn tick(&mut self, now: u64) {
        if now >= self.syncs.period_start + SYNC_LIFETIME_MS {
            self.syncs.latest_us = [0; SYNC_SAMPLES];
            self.health.sync_us = 0;
        }
    }

    /// Returns the duration of the fastest recent sync in microseconds, or 0 if there has been none. This is the disk's
    /// latency, without the time that it takes to transfer a large frame.
    pub fn sync_latency_us(&self) -> u64 {
        self.syncs.fastest_us.into_iter().flatten().min().unwrap_or(0)
    }

    /// Records the health of the leader that this member follows.
    pub fn follow(&mut self, now: u64, id: u64, leader: &Health) {
        if leader.bottleneck.is_some() {
            self.slow_leaders.insert(id, now);
        }
        self.leader_bottleneck = leader.bottleneck;
        self.health.bottleneck = None;
    }

    /// Returns the member that should lead instead, and why. `others` are the other voters that keep up, and `quorum`
    /// is the size of a majority.
    pub fn successor(
        &mut self,
        now: u64,
        term: u64,
        mut others: Vec<(u64, Health)>,
        quorum: usize,
    ) -> Option<(u64, &'static str)> {
        if self.term.number != term {
            let inherited = self.leader_bottleneck.take();
            self.term = Term { number: term, started: now, inherited, ..Term::default() };
        }
        self.assess(now, &others, quorum);

        let own = self.health;
        let (needed_space, retry_ms, reason) = match (own.space, own.bottleneck) {
            (Space::Exhausted, _) => (Space::Full, RETRY_MS, "its disk is full"),
            (Space::Full, _) => (Space::Ample, RETRY_MS, "its disk is full"),
            (Space::Low | Space::Ample, Some(resource)) if now >= self.term.futile_until => {
                others.retain(|(_, other)| own.is_slower_than(other, resource));
                let reason = match resource {
                    Bottleneck::Disk => "its disk is slow",
                    Bottleneck::Cpu => "it gets too little CPU time",
                };
                (Space::Ample, RETRY_MS << self.term.attempts.saturating_sub(1).min(u32::BITS), reason)
            }
            (Space::Low | Space::Ample, _) => return None,
        };
        if self.last_attempt.is_some_and(|at| now < at + retry_ms) {
            return None;
        }
        others.retain(|(_, other)| other.space >= needed_space);
        let rank = |other: &Health| (std::cmp::Reverse(other.space), other.cpu.is_starved(), other.sync_us);
        let (successor, _) = others.iter().min_by_key(|(_, other)| rank(other))?;
        self.last_attempt = Some(now);
        self.term.attempts += 1;
        Some((*successor, reason))
    }

    /// Returns the first of `preferred` that is fit to lead, once it has been so for some time. Call this whenever
    /// [`Handover::successor`] has returned none, with the same `others`.
    pub fn spread(&mut self, now: u64, preferred: &[u64], others: &[(u64, Health)]) -> Option<u64> {
        self.slow_leaders.retain(|_, seen| now < *seen + DISTRUST_MS);
        let candidate = preferred.iter().copied().find(|id| self.is_fit_to_lead(*id, others));
        if self.term.relief != candidate {
            self.term.relief = candidate;
            self.term.relief_since = now;
        }
        let successor = self.term.relief?;
        if now < self.term.relief_since + SPREAD_DELAY_MS
            || self.last_spread.is_some_and(|at| now < at + SPREAD_RETRY_MS)
        {
            return None;
        }
        self.last_spread = Some(now);
        Some(successor)
    }

    /// Returns whether member `id` is among `others`, is as healthy as this one, and has not been a slow leader lately.
    fn is_fit_to_lead(&self, id: u64, others: &[(u64, Health)]) -> bool {
        let Some((_, health)) = others.iter().find(|(other, _)| *other == id) else { return false };
        !self.slow_leaders.contains_key(&id)
            && health.space == Space::Ample
            && !health.cpu.is_starved_beside(&self.health.cpu)
            && !health.is_slower_than(&self.health, Bottleneck::Disk)
    }

    /// Returns the number of `others` that have more of `resource` than this member.
    fn count_faster(&self, others: &[(u64, Health)], resource: Bottleneck) -> usize {
        others.iter().filter(|(_, other)| self.health.is_slower_than(other, resource)).count()
    }

    /// Updates [`Health::bottleneck`] of this leader.
    fn assess(&mut self, now: u64, others: &[(u64, Health)], quorum: usize) {
        // A leader holds its group back only if a quorum would be faster without it.
        let mut resources = [Bottleneck::Disk, Bottleneck::Cpu].into_iter();
        let Some(resource) = resources.find(|resource| self.count_faster(others, *resource) >= quorum) else {
            self.term.slow_since = None;
            self.health.bottleneck = None;
            return;
        };
        let term = &mut self.term;
        let slow_since = *term.slow_since.get_or_insert(now);
        // If the slowness has moved here together with the leadership, it would move on with it.
        let has_followed = term.inherited == Some(resource) && now < term.started + SLOW_PERIOD_MS;
        if has_followed || now < term.futile_until {
            term.futile_until = now + FUTILE_PERIOD_MS;
        }
        self.health.bottleneck = (now >= slow_since + SLOW_PERIOD_MS).then_some(resource);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Space::{Ample, Exhausted, Full, Low};

    fn disk(space: Space, sync_ms: u64) -> Health {
        Health { space, sync_us: 1000 * sync_ms, ..Health::default() }
    }

    fn cpu(waiting: u32, used: u32, limit: u32) -> Health {
        Health { cpu: CpuHealth { waiting, used, limit }, ..Health::default() }
    }

    /// Returns the time and the successor of each attempt. The first of `members` is the leader.
    fn attempts(
        handover: &mut Handover,
        members: [Health; 3],
        times: std::ops::Range<u64>,
    ) -> Vec<(u64, u64)> {
        handover.health = members[0];
        let attempt = |now| {
            let (successor, _) = handover.successor(now, 1, vec![(1, members[1]), (2, members[2])], 2)?;
            Some((now, successor))
        };
        times.step_by(100).filter_map(attempt).collect()
    }

    #[test]
    fn leader_hands_over_only_to_a_clearly_better_member() {
        for (members, expected) in [
            ([disk(Ample, 300), disk(Ample, 5), disk(Ample, 3)], Some((SLOW_PERIOD_MS, 2))),
            ([disk(Ample, 300), disk(Ample, 3), disk(Ample, 200)], None),
            ([disk(Ample, 9), disk(Ample, 1), disk(Ample, 1)], None),
            ([disk(Ample, 300), disk(Full, 3), disk(Low, 3)], None),
            ([disk(Full, 3), disk(Low, 3), disk(Ample, 300)], Some((0, 2))),
            ([disk(Full, 3), disk(Low, 3), disk(Full, 3)], None),
            ([disk(Exhausted, 3), disk(Full, 3), disk(Exhausted, 3)], Some((0, 1))),
            // A low quota, and a noisy neighbor.
            ([cpu(80, 3, 3), cpu(1, 2, 200), cpu(1, 2, 200)], Some((SLOW_PERIOD_MS, 1))),
            ([cpu(60, 10, 200), cpu(1, 5, 200), cpu(1, 5, 200)], Some((SLOW_PERIOD_MS, 1))),
            // Load under equal quotas, and on a shared machine.
            ([cpu(60, 20, 20), cpu(0, 8, 20), cpu(0, 8, 20)], None),
            ([cpu(40, 30, 200), cpu(30, 10, 200), cpu(30, 10, 200)], None),
        ] {
            let attempts = attempts(&mut Handover::default(), members, 0..RETRY_MS);
            assert_eq!(attempts, Vec::from_iter(expected), "{members:?}");
        }
    }

    #[test]
    fn handover_that_did_not_help_is_not_repeated() {
        let slow = [disk(Ample, 300), disk(Ample, 3), disk(Ample, 3)];
        let well = [disk(Ample, 3); 3];
        let failed = attempts(&mut Handover::default(), slow, 0..100_000);
        assert_eq!(failed, [(5000, 1), (15_000, 1), (35_000, 1), (75_000, 1)]);

        let mut successor = Handover::default();
        successor.follow(0, 1, &Health { bottleneck: Some(Bottleneck::Disk), ..slow[0] });
        assert_eq!(attempts(&mut successor, slow, 0..500_000), []);
        assert_eq!(successor.health.bottleneck, Some(Bottleneck::Disk), "the status must tell");
        assert_eq!(attempts(&mut successor, well, 500_000..600_000), []);
        assert_eq!(attempts(&mut successor, slow, 600_000..610_000), [(605_000, 1)]);
    }

    #[test]
    fn leaders_spread_rarely_and_only_to_healthy_members() {
        let spreads = |mut handover: Handover, first: Health| -> Vec<(u64, u64)> {
            let others = [(1, first), (2, disk(Ample, 3))];
            let times = (0..SPREAD_RETRY_MS).step_by(1000);
            times.filter_map(|now| Some((now, handover.spread(now, &[1, 2], &others)?))).collect()
        };
        assert_eq!(spreads(Handover::default(), disk(Ample, 3)), [(SPREAD_DELAY_MS, 1)]);
        for sick in [disk(Low, 3), disk(Ample, 300), cpu(80, 3, 3)] {
            assert_eq!(spreads(Handover::default(), sick), [(SPREAD_DELAY_MS, 2)]);
        }
        let mut successor = Handover::default();
        successor.follow(0, 1, &Health { bottleneck: Some(Bottleneck::Cpu), ..Health::default() });
        assert_eq!(spreads(successor, disk(Ample, 3)), [(SPREAD_DELAY_MS, 2)], "member 1 has handed over");
    }

    #[test]
    fn latency_follows_a_disk_that_becomes_slow() {
        let mut handover = Handover::default();
        handover.record_sync(10_000, 50);
        handover.record_sync(10_600, 600_000);
        assert_eq!(handover.sync_latency_us(), 50);
        for now in [11_200, 11_800, 12_400] {
            handover.record_sync(now, 600_000);
        }
        assert_eq!(handover.sync_latency_us(), 600_000);
    }
}
