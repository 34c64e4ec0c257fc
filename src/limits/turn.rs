//! Keeps long work on a network thread from holding up the other connections.

use crate::clock::Instant;
use std::time::Duration;

const TURN_LENGTH: Duration = Duration::from_micros(250);

/// The time for which a task has been running without yielding.
pub struct Turn(Instant);

impl Turn {
    pub fn start() -> Turn {
        Turn(Instant::now())
    }

    /// Lets the other tasks of this thread run if the turn is over, and begins the next one.
    pub async fn yield_if_over(&mut self) {
        if self.0.elapsed() >= TURN_LENGTH {
            tokio::task::yield_now().await;
            *self = Turn::start();
        }
    }
}
