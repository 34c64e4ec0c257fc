//! System clocks. The simulator supplies its own time instead.
//!
//! | Clock | For | While the process is paused |
//! |---|---|---|
//! | [`Instant`] | Deadlines, and judging whether a peer is silent | It stands still |
//! | [`now_ms`] | Leases and promises | It runs |
//! | [`wall_clock_ms`] | TTLs and timestamps | It runs |

mod instant;
mod pauses;
mod rate_limit;

pub use instant::{Instant, timeout, timeout_at};
pub use pauses::{cpu_health, watch_pauses};
pub use rate_limit::RateLimit;

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the monotonic time in milliseconds, used for leases. It keeps running while the machine is suspended.
pub fn now_ms() -> u64 {
    let time = rustix::time::clock_gettime(crate::system::LEASE_CLOCK);
    u64::try_from(time.tv_sec).unwrap_or(0) * 1000 + u64::try_from(time.tv_nsec).unwrap_or(0) / 1_000_000
}

/// Returns the wall-clock time in milliseconds since the Unix epoch. It may be inaccurate and can jump in either
/// direction.
pub fn wall_clock_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Like [`wall_clock_ms`], in microseconds.
pub fn wall_clock_us() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}

/// Returns [`now_ms`] and [`wall_clock_ms`] as of the same moment, even if the thread is preempted between them.
pub fn read_both() -> (u64, u64) {
    loop {
        let now = now_ms();
        let wall_clock = wall_clock_ms();
        if now_ms() == now {
            return (now, wall_clock);
        }
    }
}
