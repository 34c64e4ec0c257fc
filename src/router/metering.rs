//! Tells an adapter the [`Cost`] of a request, however many calls to the router it takes.

use crate::kv::Cost;
use std::cell::Cell;
use std::pin::Pin;

thread_local! {
    /// The cost of the future that [`metered`] is polling. At other times, nobody reads it.
    static CURRENT: Cell<Cost> = Cell::default();
}

/// Runs `future`, and adds the cost of all transactions that it executes to `total`. If calls are nested, only
/// the innermost total is meaningful.
pub fn metered<F: Future>(total: &mut Cost, mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
    std::future::poll_fn(move |context| {
        CURRENT.set(*total);
        let poll = future.as_mut().poll(context);
        *total = CURRENT.get();
        poll
    })
}

/// Charges the request that is being executed.
pub(super) fn charge(mut cost: Cost) {
    cost += CURRENT.get();
    CURRENT.set(cost);
}
