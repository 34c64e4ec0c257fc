//! Writes several objects at a time, so that the latency of a bucket does not limit the throughput.

use super::Archiver;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{Scope, ScopedJoinHandle};

/// The most uploads of one log or one base. A directory gets one at a time.
const MAX_UPLOADS: usize = 16;
/// While the uploads of all groups hold this many bytes, only a log or a base that has none may start another.
const MAX_UPLOAD_BYTES: u64 = 96 << 20;

/// Uploads, whose results are taken in the order in which they were started.
pub(super) struct Uploads<'scope, 'env, T> {
    scope: &'scope Scope<'scope, 'env>,
    running: VecDeque<ScopedJoinHandle<'scope, T>>,
    limit: usize,
    total_bytes: &'scope AtomicU64,
}

impl<'scope, 'env, T: Send + 'scope> Uploads<'scope, 'env, T> {
    pub fn new(scope: &'scope Scope<'scope, 'env>, archiver: &'scope Archiver<'_>) -> Self {
        let limit = if archiver.settings.objects.is_remote() { MAX_UPLOADS } else { 1 };
        Uploads { scope, running: VecDeque::new(), limit, total_bytes: &archiver.upload_bytes }
    }

    /// Runs `upload`, which holds this many `bytes`. Call [`Uploads::make_room`] first.
    pub fn start(&mut self, bytes: u64, upload: impl FnOnce() -> T + Send + 'scope) {
        let total_bytes = self.total_bytes;
        total_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.running.push_back(self.scope.spawn(move || {
            let result = upload();
            total_bytes.fetch_sub(bytes, Ordering::Relaxed);
            result
        }));
    }

    /// Returns the result of the oldest upload if it is ready, and waits for it if no other upload may start.
    pub fn make_room(&mut self) -> Option<T> {
        let is_full =
            self.running.len() >= self.limit || self.total_bytes.load(Ordering::Relaxed) >= MAX_UPLOAD_BYTES;
        if is_full || self.running.front()?.is_finished() { self.wait() } else { None }
    }

    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Waits for the oldest upload, if there is one.
    pub fn wait(&mut self) -> Option<T> {
        let result = self.running.pop_front()?.join();
        Some(result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    }
}
