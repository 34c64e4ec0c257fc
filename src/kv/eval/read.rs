//! Read-only transactions, which run on a snapshot without a log entry.

use super::execute;
use super::machine::Snapshot;
use super::request::{Request, Transaction};
use super::response::{Response, Stop};
use crate::access::Caller;
use crate::error::Result;
use crate::kv::model::migrations::Migrations;
use crate::kv::model::{Failure, Key, Outcome, Reply, Selection};
use crate::kv::txn::{Budget, Environment, ExpiryCursors, GroupState, Limits, Overlay, Published, Txn};
use crate::kv::types::command::Command;
use crate::kv::types::pieces;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A call begins no further transaction once it has read this many bytes of values, or has run for this long.
const MAX_CALL_BYTES: u64 = 64 << 20;
const MAX_CALL_US: u64 = 1_500_000;

/// How much one call of [`read`] may read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadBudget {
    /// The budget on a network thread, which is small enough not to delay other connections.
    Small,
    /// The budget on the blocking pool. A transaction that exceeds it fails.
    Large,
    /// Like `Large`, but can also run one script, after which the call returns. Lua virtual machines are cached per
    /// thread, so use a small pool of long-lived threads.
    Script,
}

impl ReadBudget {
    /// Returns the budget that the first transaction of `request` needs if `Small` is not enough.
    pub fn escalated(request: &Request) -> ReadBudget {
        let has_script = request.transactions.first().is_some_and(Transaction::has_script);
        if has_script { ReadBudget::Script } else { ReadBudget::Large }
    }
}

/// Why [`read`] returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadProgress {
    /// The response is complete: it has all results, or a reason to stop.
    Done,
    /// The next transaction needs another call, with [`ReadBudget::escalated`].
    OutOfBudget,
    /// The next transaction must be submitted to the leader's log: it writes, has a request ID, watches an absent
    /// key, found a key whose expiry has not been logged yet, or has set [`Response::missing_mark`].
    NeedsLog,
}

/// Runs the transactions of `request` that do not have a result in `response` yet, and appends their results.
/// `clock` is the current time on the group clock. A stale read ignores it. `elapsed_us` returns
/// the number of microseconds since the call began, and is used to enforce the time limits.
///
/// # Errors
///
/// Fails if the store is corrupt or has failed. The caller should report the error to the replica.
pub fn read(
    snapshot: &Snapshot,
    request: &Request,
    response: &mut Response,
    clock: u64,
    budget: ReadBudget,
    elapsed_us: &dyn Fn() -> u64,
) -> Result<ReadProgress> {
    read_until_cancelled(snapshot, request, response, clock, budget, (elapsed_us, None))
}

/// Like [`read`], but also stops a running script when the flag is set.
///
/// # Errors
///
/// Returns the same errors as [`read`].
pub fn read_until_cancelled(
    snapshot: &Snapshot,
    request: &Request,
    response: &mut Response,
    clock: u64,
    budget: ReadBudget,
    stopwatch: (&dyn Fn() -> u64, Option<&Arc<AtomicBool>>),
) -> Result<ReadProgress> {
    let progress = run_reads(snapshot, request, response, clock, budget, stopwatch)?;
    // A receipt begins with the first transaction of its request, so the writes must be sent in another one.
    if progress == ReadProgress::NeedsLog && request.receipt.is_some() && !response.results.is_empty() {
        response.stop = Some(Stop::Yield);
        return Ok(ReadProgress::Done);
    }
    Ok(progress)
}

fn run_reads(
    snapshot: &Snapshot,
    request: &Request,
    response: &mut Response,
    clock: u64,
    budget: ReadBudget,
    (elapsed_us, cancelled): (&dyn Fn() -> u64, Option<&Arc<AtomicBool>>),
) -> Result<ReadProgress> {
    let applied = &snapshot.published;
    let environment = Environment { cancelled, ..environment(snapshot, clock, request.stale) };
    let state = GroupState::of(applied);
    let config = &applied.config;
    let mut overlay = Overlay::default();
    let small = Budget::reduced(config.small_read, elapsed_us);
    let reply_target = request.reply_target_bytes.min(MAX_CALL_BYTES as usize);
    let mut reply_bytes: usize = response.results.iter().flatten().map(Outcome::size).sum();
    let mut work_bytes = 0;
    let mut has_run_script = false;
    let mut is_late = false;
    // Only large reads are timed, because reading the clock would be a large part of a small one.
    let mut finished_us = small.started_us();
    // A stale read must not need the leader, and further examples are not worth a log entry.
    let may_mark = !request.stale && applied.control.whole_uses.is_empty();
    for transaction in request.transactions.iter().skip(response.results.len()) {
        // Stop if the response is full, or if the transaction needs the log or another budget.
        if reply_bytes > reply_target || work_bytes > MAX_CALL_BYTES || is_late {
            response.stop = Some(Stop::Yield);
        }
        if response.stop.is_some() {
            break;
        }
        if transaction.id.is_some() || !transaction.is_read_only() {
            return Ok(ReadProgress::NeedsLog);
        }
        if has_run_script || transaction.has_script() && budget != ReadBudget::Script {
            return Ok(ReadProgress::OutOfBudget);
        }
        has_run_script = transaction.has_script();

        // Run it on the snapshot.
        let large =
            (budget != ReadBudget::Small).then(|| large_budget(applied, request, transaction, elapsed_us));
        let budget = large.as_ref().unwrap_or(&small);
        let mut txn = Txn::new(&environment, &request.caller, budget, &state, &mut overlay, None);
        txn.may_stream = large.is_some() && !has_run_script;
        let result = execute::catch_panic(|| {
            execute::admit(&txn, transaction)?;
            if may_mark {
                execute::observe(&mut txn, transaction);
            }
            execute::run(&mut txn, transaction)
        });
        if let Some(example) = txn.take_whole_use()
            && result.is_ok()
        {
            response.missing_mark = Some(Box::new(example));
            return Ok(ReadProgress::NeedsLog);
        }

        // A client may see that a key has expired only once that time is in the log.
        let is_repeated = matches!(result, Err(Failure::Storage(_) | Failure::NeedsFullBudget));
        if environment.saw_unlogged_expiry.get() && !is_repeated {
            return Ok(ReadProgress::NeedsLog);
        }

        // Record its cost and its result.
        reply_bytes += result.as_ref().map_or(0, Outcome::size);
        if let Some(large) = &large {
            work_bytes += large.work_bytes();
            let started_us = finished_us;
            let now_us = elapsed_us();
            response.cost.add_evaluation(now_us.saturating_sub(started_us), || transaction.fingerprint());
            finished_us = now_us;
            is_late = now_us > MAX_CALL_US;
            applied.rows_read.fetch_add(large.rows(), Ordering::Relaxed);
        }
        match response.add(result, applied) {
            Ok(()) => response.cost.work += budget.take_work(),
            Err(Failure::Storage(error)) => return Err(error),
            Err(Failure::NeedsFullBudget) => return Ok(ReadProgress::OutOfBudget),
            Err(_) => return Ok(ReadProgress::NeedsLog),
        }
    }
    applied.rows_read.fetch_add(small.rows(), Ordering::Relaxed);
    Ok(ReadProgress::Done)
}

/// Reads the next piece of a streamed reply from the snapshot that its command ran on, and removes that piece from
/// `selection`.
///
/// # Errors
///
/// [`RequestTooLarge`](crate::error::ErrorCode::RequestTooLarge) if an element makes the piece exceed `max_bytes`. Also
/// fails if the store or a value is corrupt.
pub fn read_piece(
    snapshot: &Snapshot,
    key: &Key,
    selection: &mut Selection,
    max_bytes: u64,
) -> Result<Reply> {
    inspect_within(snapshot, max_bytes, |txn| pieces::read_piece(txn, key, selection))
}

/// Runs `read` on `snapshot` with an admin's permissions, at the time of the snapshot. It must bound its own work.
///
/// # Errors
///
/// The error that `read` failed with.
pub fn inspect<T>(snapshot: &Snapshot, read: impl FnOnce(&mut Txn<'_>) -> Result<T, Failure>) -> Result<T> {
    inspect_within(snapshot, u64::MAX, read)
}

fn inspect_within<T>(
    snapshot: &Snapshot,
    reply_bytes: u64,
    read: impl FnOnce(&mut Txn<'_>) -> Result<T, Failure>,
) -> Result<T> {
    let environment = environment(snapshot, 0, true);
    let caller = Caller::admin();
    let mut state = GroupState::of(&snapshot.published);
    // A freeze keeps clients from reading what may be outdated. This read is of the past anyway.
    if state.control.migrations.has_frozen_slots() {
        state.control.to_mut().migrations = Migrations::default();
    }
    let mut overlay = Overlay::default();
    let budget = Budget::full(Limits { reply_bytes, ..snapshot.published.config.long }, &|| 0);
    let mut txn = Txn::new(&environment, &caller, &budget, &state, &mut overlay, None);
    execute::catch_panic(|| txn.without_writes(read)).map_err(Failure::into_error)
}

fn environment(snapshot: &Snapshot, clock: u64, stale: bool) -> Environment<'_> {
    let applied = &snapshot.published;
    let logged_clock = applied.counters.clock;
    Environment {
        view: &*snapshot.view,
        applied,
        published_version: applied.counters.version,
        turn_us: u64::MAX,
        now: if stale { logged_clock } else { clock.max(logged_clock) },
        wall_offset: applied.counters.wall_offset,
        stale,
        expiry_cursors: ExpiryCursors::NONE,
        saw_unlogged_expiry: Cell::new(false),
        cancelled: None,
    }
}

fn large_budget<'a>(
    applied: &Published,
    request: &Request,
    transaction: &Transaction,
    elapsed_us: &'a dyn Fn() -> u64,
) -> Budget<'a> {
    // Listings have no time limit: they seek at most twice and limit their own page size, so a client would have no
    // way to avoid a timeout.
    let is_listing = matches!(transaction.commands[..], [Command::Keyspace(_)]);
    let mut limits = applied.config.long;
    if transaction.has_script() {
        limits.time_us = limits.time_us.min(request.time_limit_us(&applied.control));
    }
    Budget::full(limits, if is_listing { &|| 0 } else { elapsed_us })
}
