//! Accounting for the memory that requests and replies occupy.

use crate::error::{Error, ErrorCode, Result};
use crate::system::scale_to_memory;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Size of a budget on a machine with plenty of memory.
const FULL_SIZE: usize = 256 << 20;
/// A read or write token may hold at most this multiple of the remaining free memory, so a single token can use up
/// to two thirds of the budget. This leaves some memory free no matter how many tokens use their full share. This
/// is the dynamic threshold of Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet
/// switches", 1998.
const TOKEN_RATIO: usize = 2;
/// How long [`Reservation::grow_when_available`] waits, and how often it checks.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A limit on the total size of the buffers of one kind, such as request bodies or unsent replies.
#[derive(Debug, Default)]
pub struct MemoryBudget {
    /// Bytes held through this budget and all of its per-token views.
    total: Arc<AtomicUsize>,
    /// Bytes held through this budget or view alone.
    own: AtomicUsize,
    /// Whether this is a per-token view, to which [`TOKEN_RATIO`] applies.
    has_quota: bool,
    /// Whether the limit is half of the usual one.
    is_half: bool,
    views: Mutex<HashMap<u64, Arc<MemoryBudget>>>,
}

/// Bytes taken from a [`MemoryBudget`]; released on drop.
pub struct Reservation {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl MemoryBudget {
    /// Creates a budget of half the usual size.
    pub fn half() -> MemoryBudget {
        MemoryBudget { is_half: true, ..MemoryBudget::default() }
    }

    fn limit(&self) -> usize {
        scale_to_memory(if self.is_half { FULL_SIZE / 2 } else { FULL_SIZE })
    }

    /// Returns the view of this budget for a token, or the budget itself for an admin token (`None`).
    pub fn for_token(self: &Arc<MemoryBudget>, token_id: Option<u64>) -> Arc<MemoryBudget> {
        let Some(id) = token_id else { return Arc::clone(self) };
        let mut views = self.views.lock();
        if let Some(view) = views.get(&id) {
            return Arc::clone(view);
        }
        views.retain(|_, view| Arc::strong_count(view) > 1);
        let view = MemoryBudget {
            total: Arc::clone(&self.total),
            has_quota: true,
            is_half: self.is_half,
            ..MemoryBudget::default()
        };
        Arc::clone(views.entry(id).or_insert(Arc::new(view)))
    }

    /// Returns whether, after reserving `more` bytes, this budget would hold at most `ratio` times the remaining
    /// free memory.
    fn fits(&self, more: usize, ratio: usize) -> bool {
        let free = self.limit().checked_sub(self.held() + more);
        free.is_some_and(|free| self.own.load(Ordering::Relaxed) + more <= ratio * free)
    }

    /// Returns whether the token could currently reserve an additional `bytes`. An idle budget admits any amount,
    /// even beyond its limit.
    pub fn admits(self: &Arc<MemoryBudget>, token_id: Option<u64>, bytes: usize) -> bool {
        self.is_idle() || self.for_token(token_id).reserve().grow(bytes).is_ok()
    }

    /// Creates an empty reservation.
    pub fn reserve(self: &Arc<MemoryBudget>) -> Reservation {
        Reservation { budget: Arc::clone(self), bytes: 0 }
    }

    /// Returns the number of bytes reserved, including those of all tokens.
    pub fn held(&self) -> usize {
        self.total.load(Ordering::Relaxed)
    }

    /// Returns `true` if so little is reserved that memory can be spent on optimizations such as prefetching.
    pub fn is_idle(&self) -> bool {
        self.held() < scale_to_memory(FULL_SIZE) / 8
    }
}

impl Reservation {
    /// Waits until reserving `more` bytes would leave half of the budget for requests that cannot wait, then
    /// reserves them.
    ///
    /// # Errors
    ///
    /// Stops waiting after ten seconds, and then fails under the same conditions as [`Reservation::grow`].
    pub async fn grow_when_available(&mut self, more: usize) -> Result<()> {
        let began = Instant::now();
        while !self.budget.fits(more, 1) && began.elapsed() < WAIT_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.grow(more)
    }

    /// Grows the reservation to at least `bytes`.
    ///
    /// # Errors
    ///
    /// See [`Reservation::grow`].
    pub fn grow_to(&mut self, bytes: usize) -> Result<()> {
        self.grow(bytes.saturating_sub(self.bytes))
    }

    /// Reserves `more` bytes.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Overloaded`], and reserves nothing, if that exceeds the budget or the token's share.
    pub fn grow(&mut self, more: usize) -> Result<()> {
        // Reserve first and check afterwards, so that two threads cannot both get the last bytes.
        self.grow_unchecked(more);
        let detail = if self.budget.held() > self.budget.limit() {
            "this node has too much request and reply data in flight"
        } else if self.budget.has_quota && !self.budget.fits(0, TOKEN_RATIO) {
            "this token has used up its share of the node's memory for requests and unread replies"
        } else {
            return Ok(());
        };
        self.shrink(more);
        Err(Error::new(ErrorCode::Overloaded, detail).hint("send fewer or smaller requests concurrently"))
    }

    /// Reserves `more` bytes regardless of the limits, for memory that is already allocated.
    pub fn grow_unchecked(&mut self, more: usize) {
        self.budget.total.fetch_add(more, Ordering::Relaxed);
        self.budget.own.fetch_add(more, Ordering::Relaxed);
        self.bytes += more;
    }

    /// Shrinks the reservation to at most `bytes`.
    pub fn shrink_to(&mut self, bytes: usize) {
        self.shrink(self.bytes.saturating_sub(bytes));
    }

    fn shrink(&mut self, less: usize) {
        self.budget.total.fetch_sub(less, Ordering::Relaxed);
        self.budget.own.fetch_sub(less, Ordering::Relaxed);
        self.bytes -= less;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_are_bounded_and_released_on_drop() {
        let (budget, total) = (Arc::new(MemoryBudget::default()), scale_to_memory(FULL_SIZE));
        let mut first = budget.reserve();
        first.grow(total).unwrap();
        let mut second = budget.reserve();
        assert_eq!(second.grow(1).unwrap_err().code(), ErrorCode::Overloaded);
        drop(second);
        assert_eq!(budget.held(), total);
        drop(first);
        assert_eq!(budget.held(), 0);
    }
}
