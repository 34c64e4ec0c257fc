//! Keeps long work on a network thread from holding up the other connections.

use crate::clock::Instant;
use std::time::Duration;

const TURN_LENGTH: Duration = Duration::from_micros(250);
/// The longest turn of a task that serves all clients.
const MAX_SHARED_TURN_LENGTH: Duration = Duration::from_millis(10);

/// The time for which a task has been running without yielding.
pub struct Turn {
    started: Instant,
    length: Duration,
    max_length: Duration,
}

impl Turn {
    /// Starts the turn of a task that serves one client.
    pub fn start() -> Turn {
        Turn { started: Instant::now(), length: TURN_LENGTH, max_length: TURN_LENGTH }
    }

    /// Starts the turn of a task that serves all clients. It may run for as long as it has let the others run, so that
    /// many busy connections cannot starve it.
    pub fn start_shared() -> Turn {
        Turn { max_length: MAX_SHARED_TURN_LENGTH, ..Turn::start() }
    }

    /// Lets the other tasks of this thread run if the turn is over, and begins the next one.
    pub async fn yield_if_over(&mut self) {
        if self.started.elapsed() < self.length {
            return;
        }
        let yielded = Instant::now();
        tokio::task::yield_now().await;
        self.length = yielded.elapsed().clamp(TURN_LENGTH, self.max_length);
        self.started = Instant::now();
    }
}
