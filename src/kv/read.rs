//! Read-only transactions, which run on a snapshot without a log entry.

use super::budget::Budget;
use super::overlay::Overlay;
use super::txn::{Environment, GroupState};
use super::{Failure, Outcome, Request, Response, Snapshot, Stop, Txn, execute};
use crate::error::Result;
use std::cell::Cell;

/// How much one call of [`read`] may read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadBudget {
    /// What a network thread can read without delaying other connections.
    Small,
    /// The budget on the blocking pool. A transaction that exceeds it fails.
    Large,
}

/// Why [`read`] returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadProgress {
    /// The response is complete: it has all results, or a reason to stop.
    Done,
    /// The next transaction needs [`ReadBudget::Large`].
    OutOfBudget,
    /// The next transaction must be submitted to the leader's log: it writes, has a request ID, watches an
    /// absent key, or found a key whose expiry the log does not show yet.
    NeedsLog,
}

/// Runs those transactions of `request` that have no result in `response` yet, and appends their results.
/// `clock` is the current time on the group clock. Both clocks are ignored for a stale read.
///
/// # Errors
///
/// The store is corrupt or has failed, which the caller should report to the replica.
pub fn read(
    snapshot: &Snapshot,
    request: &Request,
    response: &mut Response,
    clock: u64,
    wall_clock: u64,
    budget: ReadBudget,
) -> Result<ReadProgress> {
    let applied = &snapshot.published;
    let logged_clock = applied.counters.clock;
    let now = if request.stale { logged_clock } else { clock.max(logged_clock) };
    let environment = Environment {
        view: &*snapshot.view,
        applied,
        now,
        wall_clock: if request.stale { now } else { wall_clock },
        stale: request.stale,
        expiry_cursor: &[],
        saw_unlogged_expiry: Cell::new(false),
    };
    let state = GroupState::of(applied);
    let (config, mut overlay) = (&applied.config, Overlay::default());
    let small = Budget::reduced(config.small_read, &|| 0);
    let reply_target = request.reply_target_bytes.min(config.large_read.reply_bytes as usize);
    let mut reply_bytes: usize = response.results.iter().flatten().map(Outcome::size).sum();
    let mut work_bytes = 0;
    for transaction in request.transactions.iter().skip(response.results.len()) {
        if reply_bytes > reply_target || work_bytes > config.large_read.work_bytes {
            response.stop = Some(Stop::Yield);
        }
        if response.stop.is_some() {
            break;
        }
        if transaction.id.is_some() || !transaction.is_read_only() {
            return Ok(ReadProgress::NeedsLog);
        }
        let large = Budget::full(config.large_read, &|| 0);
        let budget = if budget == ReadBudget::Small { &small } else { &large };
        let mut txn = Txn::new(&environment, &request.caller, budget, &state, &mut overlay, None);
        let result = execute::catch_panic(|| {
            execute::admit(&txn, transaction)?;
            execute::run(&mut txn, transaction)
        });
        if environment.saw_unlogged_expiry.get() && !matches!(result, Err(Failure::Storage(_))) {
            return Ok(ReadProgress::NeedsLog);
        }
        reply_bytes += result.as_ref().map_or(0, Outcome::size);
        work_bytes += large.work_bytes();
        match response.add(result, applied) {
            Ok(()) => {}
            Err(Failure::Storage(error)) => return Err(error),
            Err(Failure::NeedsFullBudget) => return Ok(ReadProgress::OutOfBudget),
            Err(_) => return Ok(ReadProgress::NeedsLog),
        }
    }
    Ok(ReadProgress::Done)
}
