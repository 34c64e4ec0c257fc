//! Deadlines that do not count the pauses of this process.

use super::pauses::{nanos, running_ns};
use std::ops::{Add, AddAssign, Sub};
use std::pin::pin;
use std::time::Duration;
use tokio::time::error::Elapsed;

/// Like [`std::time::Instant`], on a clock that stands still while this process is paused.
///
/// A process that resumes has not read what arrived meanwhile. On an ordinary clock, its timers would fire first, and
/// fail requests whose answers are waiting in a socket. Arithmetic saturates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(u64);

impl Instant {
    pub fn now() -> Instant {
        Instant(running_ns())
    }

    /// Returns the time since this instant, or zero if it is in the future.
    pub fn elapsed(self) -> Duration {
        Instant::now() - self
    }

    /// Returns the time until this instant, or zero if it has passed.
    pub fn remaining(self) -> Duration {
        self - Instant::now()
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    fn add(self, duration: Duration) -> Instant {
        Instant(self.0.saturating_add(nanos(duration)))
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for Instant {
    type Output = Instant;

    fn sub(self, duration: Duration) -> Instant {
        Instant(self.0.saturating_sub(nanos(duration)))
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Like [`tokio::time::timeout`], on the clock of [`Instant`].
///
/// # Errors
///
/// Fails if `future` has not completed within `duration`.
pub fn timeout<F: Future>(duration: Duration, future: F) -> impl Future<Output = Result<F::Output, Elapsed>> {
    timeout_at(Instant::now() + duration, future)
}

/// Like [`tokio::time::timeout_at`], on the clock of [`Instant`].
///
/// # Errors
///
/// Fails if `future` has not completed by `deadline`.
pub async fn timeout_at<F: Future>(deadline: Instant, future: F) -> Result<F::Output, Elapsed> {
    let mut future = pin!(future);
    loop {
        let result = tokio::time::timeout(deadline.remaining(), &mut future).await;
        if result.is_ok() || Instant::now() >= deadline {
            return result;
        }
    }
}
