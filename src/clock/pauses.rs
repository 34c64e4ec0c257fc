//! Notices when this process gets no CPU: it is stopped, its quota is used up, or its machine is busy or paused.
//!
//! A thread wakes at short intervals, called *beats*. It needs almost no CPU, so the scheduler favors it, and
//! it is late only if the whole process is. The JVM's jHiccup measures pauses in the same way.

use crate::system::{self, CpuHealth};
use parking_lot::Mutex;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// It is short enough to fall into the throttled part of each 100 ms period of a CPU quota.
const BEAT: Duration = Duration::from_millis(25);
/// A pause counts for no more than this against a deadline.
const MAX_COUNTED_PAUSE: Duration = Duration::from_millis(200);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Each sample replaces one part in this many of an average.
const SMOOTHING: f64 = 3.0;

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);
/// The nanoseconds since [`STARTED`] that [`running_ns`] has left out.
static PAUSED_NS: AtomicU64 = AtomicU64::new(0);
/// The highest reading of [`running_ns`] before the next beat. It makes the clock right for a thread that
/// resumes first.
static CEILING_NS: AtomicU64 = AtomicU64::new(u64::MAX);
static CPU_HEALTH: Mutex<CpuHealth> = Mutex::new(CpuHealth { waiting: 0, used: 0, limit: 0 });

/// Returns the condition of this process. It is all zeros unless [`watch_pauses`] runs.
pub fn cpu_health() -> CpuHealth {
    *CPU_HEALTH.lock()
}

/// Returns the nanoseconds for which this process has been running. They never decrease.
pub(super) fn running_ns() -> u64 {
    // A beat stores these in the opposite order, so a new ceiling is never paired with old pauses.
    let ceiling = CEILING_NS.load(Ordering::Acquire);
    let paused = PAUSED_NS.load(Ordering::Acquire);
    nanos(STARTED.elapsed()).saturating_sub(paused).min(ceiling)
}

/// Never returns. One thread of a node runs this. In other processes, pauses count like any other time.
pub fn watch_pauses() {
    let mut sampled_at = Instant::now();
    let mut cpu_time = system::process_cpu_time();
    let mut lateness = Duration::ZERO;
    let mut waiting = Share::default();
    let mut used = Share::default();
    loop {
        leave_out_pause();
        let asleep_at = Instant::now();
        std::thread::sleep(BEAT);
        lateness += asleep_at.elapsed().saturating_sub(BEAT);

        let interval = sampled_at.elapsed();
        if interval >= SAMPLE_INTERVAL {
            let previous_cpu_time = std::mem::replace(&mut cpu_time, system::process_cpu_time());
            let health = CpuHealth {
                waiting: waiting.update(lateness, interval),
                used: used.update(cpu_time.saturating_sub(previous_cpu_time), interval),
                limit: system::cpu_limit_percent(),
            };
            *CPU_HEALTH.lock() = health;
            sampled_at = Instant::now();
            lateness = Duration::ZERO;
        }
    }
}

/// Lets [`running_ns`] continue from its current reading.
fn leave_out_pause() {
    let elapsed = nanos(STARTED.elapsed());
    let running = (elapsed - PAUSED_NS.load(Ordering::Relaxed)).min(CEILING_NS.load(Ordering::Relaxed));
    PAUSED_NS.store(elapsed - running, Ordering::Release);
    CEILING_NS.store(running + nanos(MAX_COUNTED_PAUSE), Ordering::Release);
}

/// A moving average of the share of the time that something takes.
#[derive(Default)]
struct Share(f64);

impl Share {
    /// Adds a sample, and returns the average in percent.
    fn update(&mut self, time: Duration, interval: Duration) -> u32 {
        self.0 += (time.div_duration_f64(interval) - self.0) / SMOOTHING;
        (100.0 * self.0).round() as u32
    }
}

pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_share_is_not_rounded_away() {
        let mut share = Share::default();
        let samples = (0..20).map(|_| share.update(Duration::from_millis(48), Duration::from_secs(1)));
        assert_eq!(samples.last(), Some(5));
    }
}
