//! The sync of a frame, which any thread may perform.

use crate::store::disk::DiskFile;
use std::io;
use std::sync::{Arc, OnceLock};

/// Makes the last frame of a log durable. The file is synced only once, because only one sync reports a failure.
pub struct LogSync {
    file: Arc<dyn DiskFile>,
    /// The result, and the duration in microseconds if it was measured.
    outcome: OnceLock<(io::Result<()>, Option<u64>)>,
}

impl LogSync {
    pub(super) fn new(file: Arc<dyn DiskFile>) -> Arc<LogSync> {
        Arc::new(LogSync { file, outcome: OnceLock::new() })
    }

    /// Performs the sync, or waits for the thread that does. `elapsed_us` returns the microseconds since this
    /// call began.
    pub fn run(&self, elapsed_us: &dyn Fn() -> u64) {
        self.outcome.get_or_init(|| (self.file.sync(), Some(elapsed_us())));
    }

    /// Returns whether the sync has ended. [`RaftLog::finish_sync`](super::RaftLog) tells whether it succeeded.
    pub fn has_ended(&self) -> bool {
        self.outcome.get().is_some()
    }

    /// Returns how many microseconds [`LogSync::run`] took, if that has performed the sync.
    pub fn duration_us(&self) -> Option<u64> {
        self.outcome.get()?.1
    }

    pub(super) fn finish(&self) -> io::Result<()> {
        let (result, _) = self.outcome.get_or_init(|| (self.file.sync(), None));
        result.as_ref().copied().map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }
}
