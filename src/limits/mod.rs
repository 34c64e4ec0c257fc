//! The resource model: what a node shares among its callers, and how.
//!
//! - There is one identity, the [tenant](crate::access::Tenant).
//! - There is one accountant. Each resource is a [`Pool`], and [`pools`] lists them with their sizes.
//!   Whatever allocates memory for a caller takes a [`Reservation`] and stores it beside the memory, so both
//!   are released together.
//! - There is one rule for shares, [`is_within_share`]. It also divides the connection permits and the leader's queue.
//!
//! The leader's evaluation time is the only resource that is divided differently, by its fair queue.

mod offload;
mod pool;
pub mod pools;
mod turn;

pub use offload::{MAX_INLINE_ARGUMENTS, SpareThread, offload};
pub use pool::{Capacity, Pool, Reservation, full_share, is_within_share};
pub use pools::UNCHARGED_BYTES;
pub use turn::Turn;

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
        task.await.unwrap_or_else(|error| {
            if error.is_panic() {
                Err(Error::new(ErrorCode::Internal, format!("a blocking task failed: {error}")))
            } else {
                Err(Error::new(ErrorCode::Overloaded, "the node is stopping"))
            }
        })
    }
}
