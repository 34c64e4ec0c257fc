//! Work that a member hands to its host, because it may take seconds.

use crate::error::{Error, ErrorCode, Result};
use std::sync::mpsc::{Receiver, TryRecvError, channel};

/// Returns the microseconds since a task began.
type Elapsed<'a> = &'a dyn Fn() -> u64;

/// Instructs the host to call [`Task::run`] in the background, and to run a round of the member afterwards.
pub struct Task(Box<dyn FnOnce(Elapsed<'_>) + Send>);

impl Task {
    pub(super) fn new<T: Send + 'static>(
        work: impl FnOnce(Elapsed<'_>) -> T + Send + 'static,
    ) -> (Task, Pending<T>) {
        let (sender, receiver) = channel();
        // The member may have been closed.
        (
            Task(Box::new(move |elapsed_us| drop(sender.send(work(elapsed_us))))),
            Pending { receiver, received: None },
        )
    }

    /// Does the work. `elapsed_us` returns the microseconds since this call began.
    pub fn run(self, elapsed_us: &dyn Fn() -> u64) {
        (self.0)(elapsed_us);
    }
}

/// The result of a [`Task`].
pub(super) struct Pending<T> {
    receiver: Receiver<T>,
    received: Option<T>,
}

impl<T> Pending<T> {
    /// Takes the result if the task has finished. Fails if it has panicked.
    pub(super) fn poll(&mut self) -> Result<Option<T>> {
        match self.received.take().map_or_else(|| self.receiver.try_recv(), Ok) {
            Ok(result) => Ok(Some(result)),
            Err(TryRecvError::Empty) => Ok(None),
            Err(TryRecvError::Disconnected) => {
                Err(Error::new(ErrorCode::Internal, "a long transaction has panicked"))
            }
        }
    }

    /// Blocks until the task has finished.
    pub(super) fn wait(&mut self) {
        self.received = self.received.take().or_else(|| self.receiver.recv().ok());
    }
}
