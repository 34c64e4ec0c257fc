//! Keeps a lasting condition from flooding the log.

use super::now_ms;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Allows one event per interval.
#[derive(Debug)]
pub struct RateLimit {
    interval: Duration,
    /// The earliest [`now_ms`] of the next event.
    next_ms: AtomicU64,
}

impl RateLimit {
    pub const fn new(interval: Duration) -> RateLimit {
        RateLimit { interval, next_ms: AtomicU64::new(0) }
    }

    /// Returns whether an event is allowed now, and if so, starts the next interval.
    pub fn allows(&self) -> bool {
        let now = now_ms();
        let advance = |next| (now >= next).then_some(now + self.interval.as_millis() as u64);
        self.next_ms.try_update(Ordering::Relaxed, Ordering::Relaxed, advance).is_ok()
    }
}
