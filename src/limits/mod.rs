//! Limits on a node's memory and concurrency, shared by the protocol adapters and the router.

mod fairness;
mod memory;

pub use fairness::{FairPermit, FairSemaphore, Quota, QuotaShare};
pub use memory::{MemoryBudget, Reservation};

use crate::error::{Error, ErrorCode, Result};
use std::sync::atomic::{AtomicU64, Ordering};

/// A guard that increments a gauge on creation and decrements it on drop.
pub struct GaugeGuard<'a>(&'a AtomicU64);

impl<'a> GaugeGuard<'a> {
    /// Increments `gauge` until the guard is dropped.
    pub fn new(gauge: &'a AtomicU64) -> GaugeGuard<'a> {
        gauge.fetch_add(1, Ordering::Relaxed);
        GaugeGuard(gauge)
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Runs `work` on the current runtime's blocking pool. It starts immediately, and keeps running if the returned
/// future is dropped.
///
/// # Errors
///
/// Returns any error from `work`, [`ErrorCode::Internal`] if it panics, or [`ErrorCode::Overloaded`] if the runtime
/// is shutting down.
pub fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> impl Future<Output = Result<T>> {
    let task = tokio::task::spawn_blocking(work);
    async move {
        task.await.unwrap_or_else(|error| match error.is_panic() {
            true => Err(Error::new(ErrorCode::Internal, format!("a blocking task failed: {error}"))),
            false => Err(Error::new(ErrorCode::Overloaded, "the node is stopping")),
        })
    }
}
