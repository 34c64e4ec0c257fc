//! Phases in which nodes are slow, but none fails.

use catstore_harness::probes::{Complaints, Probes};
use catstore_harness::slow_faults::{set_cpu_quota, set_sync_delay};
use catstore_harness::{Fleet, Rng, sleep_ms};
use rustix::process::Signal;
use std::time::{Duration, Instant};

/// Once requests have been failing for this long, `status --check` must say so.
const DETECTION_TIME: Duration = Duration::from_secs(10);

/// A fault that slows nodes down.
#[derive(Debug)]
pub enum SlowFault {
    Disks { nodes: Vec<usize>, sync_ms: u64 },
    CpuQuota { node: usize, percent: u64 },
    Pause { node: usize },
}

impl SlowFault {
    /// Chooses a slow disk of `node` and perhaps of others, or a CPU quota of `node`. Half of them are the worst that
    /// must be tolerated.
    pub fn throttle(rng: &mut Rng, fleet: &Fleet, node: usize) -> SlowFault {
        let is_worst = rng.below(2) == 0;
        if rng.below(2) == 0 {
            return SlowFault::CpuQuota { node, percent: if is_worst { 5 } else { 5 + rng.below(45) } };
        }
        let nodes = (0..fleet.members.len()).filter(|other| *other == node || rng.below(2) == 0).collect();
        SlowFault::Disks { nodes, sync_ms: if is_worst { 600 } else { 10 + rng.below(590) } }
    }

    /// Chooses any fault, more often of the leader, and how many milliseconds it lasts.
    fn random(rng: &mut Rng, fleet: &Fleet, leader: usize) -> (SlowFault, u64) {
        let node = if rng.below(3) == 0 { leader } else { rng.below(fleet.members.len() as u64) as usize };
        match rng.below(5) {
            0 => (SlowFault::Pause { node }, 5000),
            1 => (SlowFault::Pause { node }, 100 + rng.below(4900)),
            _ => (SlowFault::throttle(rng, fleet, node), 3000 + rng.below(12_000)),
        }
    }

    pub fn name(&self) -> &'static str {
        match self {
            SlowFault::Disks { .. } => "slow disks",
            SlowFault::CpuQuota { .. } => "CPU quota",
            SlowFault::Pause { .. } => "pause",
        }
    }

    pub fn begin(&self, fleet: &Fleet) {
        match self {
            SlowFault::Disks { nodes, sync_ms } => {
                nodes.iter().for_each(|node| set_sync_delay(&fleet.members[*node], *sync_ms));
            }
            SlowFault::CpuQuota { node, percent } => set_cpu_quota(&fleet.members[*node], Some(*percent)),
            SlowFault::Pause { node } => fleet.members[*node].signal(Signal::STOP),
        }
    }

    pub fn end(&self, fleet: &Fleet) {
        match self {
            SlowFault::Disks { nodes, .. } => {
                nodes.iter().for_each(|node| set_sync_delay(&fleet.members[*node], 0))
            }
            SlowFault::CpuQuota { node, .. } => set_cpu_quota(&fleet.members[*node], None),
            SlowFault::Pause { node } => fleet.members[*node].signal(Signal::CONT),
        }
    }
}

/// Injects one fault at a time, during which no client may notice more than a delay. Returns the number of faults.
pub fn one_at_a_time(fleet: &Fleet, rng: &mut Rng, duration: Duration) -> u64 {
    let end = Instant::now() + duration;
    let mut count = 0;
    while Instant::now() < end {
        let probes = Probes::start(&fleet.ports());
        let leader = fleet.leader();
        let (fault, milliseconds) = SlowFault::random(rng, fleet, leader);
        fault.begin(fleet);
        sleep_ms(milliseconds);
        fault.end(fleet);
        fleet.wait_for_catch_up();
        assert_eq!(
            probes.finish(),
            Complaints::default(),
            "{fault:?} for {milliseconds} ms, with leader {leader}"
        );
        count += 1;
    }
    count
}

/// Lets faults overlap. Errors must be honest and show in the status, and subscribers must miss nothing while they are
/// connected. Returns the number of faults.
pub fn overlapping(fleet: &Fleet, rng: &mut Rng, duration: Duration) -> u64 {
    let probes = Probes::start(&fleet.ports());
    let leader = fleet.leader();
    let end = Instant::now() + duration;
    let mut active: Vec<(SlowFault, Instant)> = Vec::new();
    let mut count = 0;
    while Instant::now() < end || !active.is_empty() {
        if Instant::now() < end && rng.below(20) == 0 {
            let (fault, milliseconds) = SlowFault::random(rng, fleet, leader);
            fault.begin(fleet);
            active.push((fault, Instant::now() + Duration::from_millis(milliseconds)));
            count += 1;
        }
        if probes.failing_for() > DETECTION_TIME {
            let status = fleet.env.run_at(&fleet.members[0], &["status", "--check"]);
            let is_failing = probes.failing_for() > DETECTION_TIME;
            assert!(
                status.code != 0 || !is_failing,
                "requests keep failing, but the status is {}",
                status.text()
            );
        }
        sleep_ms(100);
        active.extract_if(.., |(_, until)| *until <= Instant::now()).for_each(|(fault, _)| fault.end(fleet));
    }
    let Complaints { errors, disconnected } = probes.finish();
    println!(
        "{count} overlapping slow faults: {} errors, {} subscribers disconnected",
        errors.len(),
        disconnected.len()
    );
    count
}
