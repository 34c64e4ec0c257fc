//! Enforces the time limit of a running script and records why it was stopped.

use super::compiler::Unfinished;
use crate::clock::Instant;
use crate::system::COARSE_CLOCK;
use rustix::time::clock_gettime;
use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The number of steps that count as one microsecond when the real-time clock is not used.
const STEPS_PER_US: u64 = 10;

/// Why a script is being stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stopped {
    Time,
    Memory,
    /// An operation is too large. The text describes the limit.
    Size(&'static str),
    /// The compiler has failed.
    Compiler(Unfinished),
    /// A command has aborted the transaction.
    Aborted,
}

/// Decides whether a script may continue. Once a checkpoint has failed, all later ones fail too, so a script gains
/// nothing by catching the error.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// The deadline, or `None` if the limit is enforced by counting steps.
    deadline: Cell<Option<Instant>>,
    /// The nanoseconds of a clock that advances every few milliseconds, at the last check.
    tick: Cell<i64>,
    steps_left: Cell<u64>,
    limit_us: Cell<u64>,
    stopped: Cell<Option<Stopped>>,
    cancelled: RefCell<Option<Arc<AtomicBool>>>,
}

impl Meter {
    /// Starts the meter with a time limit of `time_us` microseconds, which ends early if `cancelled` is set.
    pub(super) fn start(&self, time_us: u64, real_time: bool, cancelled: Option<&Arc<AtomicBool>>) {
        self.cancelled.replace(cancelled.cloned());
        let deadline = real_time.then(|| Instant::now() + Duration::from_micros(time_us));
        self.deadline.set(deadline);
        self.steps_left.set(time_us.saturating_mul(STEPS_PER_US));
        self.limit_us.set(self.remaining_us());
        self.stopped.set(None);
    }

    /// Fails if the script has run out of time or has been stopped. This is called at each checkpoint. The work
    /// between two calls must be at most linear in the size of the heap.
    pub(super) fn check(&self) -> mlua::Result<()> {
        let is_late = match self.deadline.get() {
            Some(deadline) => {
                // Reading the exact time would take most of the time of a tight loop.
                let tick = clock_gettime(COARSE_CLOCK).tv_nsec;
                if self.tick.replace(tick) == tick && self.stopped.get().is_none() {
                    return Ok(());
                }
                Instant::now() >= deadline
            }
            None => self.steps_left.replace(self.steps_left.get().saturating_sub(1)) == 0,
        };
        let is_cancelled = self.cancelled.borrow().as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed));
        if is_late || is_cancelled || self.stopped.get().is_some() {
            Err(self.stop(Stopped::Time))
        } else {
            Ok(())
        }
    }

    /// Stops the script, and returns the error that unwinds it. If the script was already stopped, the original
    /// reason is kept.
    pub(super) fn stop(&self, reason: Stopped) -> mlua::Error {
        self.stopped.set(self.stopped.get().or(Some(reason)));
        mlua::Error::runtime("the script was stopped")
    }

    pub(super) fn stopped(&self) -> Option<Stopped> {
        self.stopped.get()
    }

    /// Returns the microseconds since the start.
    pub(super) fn elapsed_us(&self) -> u64 {
        self.limit_us.get().saturating_sub(self.remaining_us())
    }

    /// Returns the remaining time budget in microseconds.
    pub(super) fn remaining_us(&self) -> u64 {
        self.remaining()
            .map_or(self.steps_left.get() / STEPS_PER_US, |remaining| remaining.as_micros() as u64)
    }

    /// Returns the time until the deadline, or `None` if steps are counted instead.
    pub(super) fn remaining(&self) -> Option<Duration> {
        self.deadline.get().map(Instant::remaining)
    }
}
