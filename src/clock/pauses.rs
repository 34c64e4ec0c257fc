//! Notices when this process gets no CPU: it is stopped, its quota is used up, or its machine is busy or paused.
//!
//! A thread wakes at short intervals, called *beats*. It needs almost no CPU, so the scheduler favors it, and it is late only
//! if the whole process is. The JVM's jHiccup measures pauses in the same way.

use super::instant::nanos;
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
const SMOOTHING: u32 = 3;

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);
/// The nanoseconds since [`STARTED`] that [`running_ns`] has left out.
static PAUSED_NS: AtomicU64 = AtomicU64::new(0);
/// The highest reading of [`running_ns`] before the next beat. It makes the clock right for a thread that resumes first.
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
    loop {
        leave_out_pause();
        let asleep_at = Instant::now();
        std::thread::sleep(BEAT);
        lateness += asleep_at.elapsed().saturating_sub(BEAT);

        let interval = sampled_at.elapsed();
        if interval >= SAMPLE_INTERVAL {
            let previous_cpu_time = std::mem::replace(&mut cpu_time, system::process_cpu_time());
            record_sample(interval, lateness, cpu_time.saturating_sub(previous_cpu_time));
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

fn record_sample(interval: Duration, waited: Duration, used: Duration) {
    let average = |previous: u32, time: Duration| {
        let percent = (100.0 * time.div_duration_f64(interval)) as u32;
        ((SMOOTHING - 1) * previous + percent) / SMOOTHING
    };
    let limit = system::cpu_limit_percent();
    let mut health = CPU_HEALTH.lock();
    *health = CpuHealth { waiting: average(health.waiting, waited), used: average(health.used, used), limit };
}
