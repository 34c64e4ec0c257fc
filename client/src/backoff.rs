//! Delays between the attempts of an operation, or between checks of a condition.

use crate::error::{Error, Result};
use std::time::{Duration, Instant};

/// The first delay is the longest delay divided by two to this power.
const DOUBLINGS: u32 = 4;
/// How many separate outages [`Backoff::retry_outages`] accepts.
const MAX_OUTAGES: u32 = 5;

/// An exponential backoff with jitter. As an iterator, it yields the delays until its deadline.
///
/// Each delay is between half and all of its nominal length, so that callers do not retry in lockstep.
#[derive(Debug, Clone)]
pub struct Backoff {
    longest: Duration,
    deadline: Option<Instant>,
    count: u32,
}

impl Backoff {
    /// Returns an endless backoff whose delays grow to `longest`.
    pub fn up_to(longest: Duration) -> Backoff {
        Backoff { longest, deadline: None, count: 0 }
    }

    /// Ends the backoff at `deadline`. The last delay is shortened, so that the last attempt takes place then.
    pub fn until(self, deadline: Instant) -> Backoff {
        Backoff { deadline: Some(deadline), ..self }
    }

    /// Like [`Backoff::until`], with a deadline of `timeout` from now.
    pub fn within(self, timeout: Duration) -> Backoff {
        self.until(Instant::now() + timeout)
    }

    /// Returns the number of delays so far.
    pub fn delays(&self) -> u32 {
        self.count
    }

    /// Blocks for the next delay. Returns `false`, without blocking, if the backoff has ended.
    pub fn sleep(&mut self) -> bool {
        self.next().map(std::thread::sleep).is_some()
    }

    /// Calls `attempt` until it succeeds, and blocks in between.
    ///
    /// # Errors
    ///
    /// The first error that is not transient, or the last error once the backoff has ended.
    pub fn retry<T>(
        mut self,
        is_transient: impl Fn(&Error) -> bool,
        mut attempt: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        loop {
            match attempt() {
                Err(error) if is_transient(&error) && self.sleep() => {}
                result => return result,
            }
        }
    }

    /// Like [`Backoff::retry`], but gives up only after failures that have lasted for `patience`. An attempt
    /// that takes longer than that has found the other side available, so its failure begins a new outage.
    /// The number of outages is limited too, because such an attempt may fail at the same point each time.
    ///
    /// # Errors
    ///
    /// The first error that is not transient, or the last error once an outage is too long or there are too many.
    pub fn retry_outages<T>(
        mut self,
        patience: Duration,
        is_transient: impl Fn(&Error) -> bool,
        mut attempt: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let mut outages = 0;
        loop {
            let started = Instant::now();
            let error = match attempt() {
                Err(error) if is_transient(&error) => error,
                result => return result,
            };
            if outages == 0 || started.elapsed() > patience {
                outages += 1;
                self = self.within(patience);
            }
            if outages > MAX_OUTAGES || !self.sleep() {
                return Err(error);
            }
        }
    }

    /// Calls `check` until it returns a value, and blocks in between. Returns `None` once the backoff has ended.
    pub fn poll<T>(mut self, mut check: impl FnMut() -> Option<T>) -> Option<T> {
        loop {
            match check() {
                None if self.sleep() => {}
                value => return value,
            }
        }
    }

    /// Blocks until `is_done` returns `true` or the backoff ends, and returns its last result.
    pub fn wait_for(self, mut is_done: impl FnMut() -> bool) -> bool {
        self.poll(|| is_done().then_some(())).is_some()
    }
}

impl Iterator for Backoff {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        let nominal = self.longest / (1 << DOUBLINGS.saturating_sub(self.count));
        let jitter = getrandom::u32().map_or(0.5, |random| f64::from(random) / f64::from(u32::MAX));
        let delay = nominal.mul_f64(0.5 + 0.5 * jitter);
        self.count = self.count.saturating_add(1);
        let Some(deadline) = self.deadline else { return Some(delay) };
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return None;
        }
        Some(delay.min(remaining))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorCode;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn delays_grow_to_the_limit_and_end_at_the_deadline() {
        let delays: Vec<Duration> = Backoff::up_to(SECOND).take(40).collect();
        assert!(delays[0] <= SECOND / 16 && (SECOND / 2..=SECOND).contains(&delays[39]), "{delays:?}");
        assert_eq!(Backoff::up_to(SECOND).within(Duration::ZERO).next(), None);
    }

    #[test]
    fn attempt_that_always_fails_late_is_not_repeated_for_ever() {
        let patience = Duration::from_millis(20);
        let mut attempts = 0;
        let result: Result<()> =
            Backoff::up_to(Duration::ZERO).retry_outages(patience, Error::is_transient, || {
                attempts += 1;
                assert!(attempts <= MAX_OUTAGES + 1);
                std::thread::sleep(2 * patience);
                Err(Error::new(ErrorCode::NoQuorum, ""))
            });
        assert!(result.is_err());
    }

    #[test]
    fn only_transient_errors_are_retried() {
        let mut codes = vec![ErrorCode::NoQuorum, ErrorCode::Conflict, ErrorCode::NoQuorum];
        let result: Result<()> = Backoff::up_to(Duration::ZERO)
            .retry(Error::is_transient, || Err(Error::new(codes.pop().unwrap(), "")));
        assert_eq!(result.unwrap_err().code(), ErrorCode::Conflict);
    }
}
