//! The time limit of a running script, and the reasons for stopping one.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// How many steps count as a microsecond if time is not measured with a clock.
const STEPS_PER_US: u64 = 10;

/// Why a script is being stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stopped {
    Time,
    Memory,
    /// An operation is too large. The text describes the limit.
    Size(&'static str),
    /// A command has aborted the transaction.
    Aborted,
}

/// Decides whether a script may continue. Once a checkpoint has failed, all later ones fail too, so a script gains
/// nothing by catching the error.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// `None` if steps are counted instead.
    deadline: Cell<Option<Instant>>,
    steps_left: Cell<u64>,
    stopped: Cell<Option<Stopped>>,
}

impl Meter {
    /// Starts the meter with a time limit of `time_us` microseconds.
    pub(super) fn start(&self, time_us: u64, real_time: bool) {
        let deadline = real_time.then(|| Instant::now().checked_add(Duration::from_micros(time_us)));
        self.deadline.set(deadline.flatten());
        self.steps_left.set(time_us.saturating_mul(STEPS_PER_US));
        self.stopped.set(None);
    }

    /// A checkpoint. The work between two of them must be at most linear in the size of the heap.
    pub(super) fn check(&self) -> mlua::Result<()> {
        let is_late = match self.deadline.get() {
            Some(deadline) => Instant::now() >= deadline,
            None => self.steps_left.replace(self.steps_left.get().saturating_sub(1)) == 0,
        };
        if is_late || self.stopped.get().is_some() { Err(self.stop(Stopped::Time)) } else { Ok(()) }
    }

    /// Stops the script, and returns the error that unwinds it. The first reason is kept.
    pub(super) fn stop(&self, reason: Stopped) -> mlua::Error {
        self.stopped.set(self.stopped.get().or(Some(reason)));
        mlua::Error::runtime("the script was stopped")
    }

    pub(super) fn stopped(&self) -> Option<Stopped> {
        self.stopped.get()
    }

    /// The remaining time budget in microseconds.
    pub(super) fn remaining_us(&self) -> u64 {
        self.remaining()
            .map_or(self.steps_left.get() / STEPS_PER_US, |remaining| remaining.as_micros() as u64)
    }

    /// The time until the deadline, if a clock is used.
    pub(super) fn remaining(&self) -> Option<Duration> {
        self.deadline.get().map(|deadline| deadline.saturating_duration_since(Instant::now()))
    }
}
