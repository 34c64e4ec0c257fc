//! The background work of a group, in bounded steps. Each database has steps of its own, for which it pays:
//! they remove its expired, evicted, flushed and unreferenced rows, and its idle uploads.
//!
//! Only rows of slots that the group serves are removed. An imported row may be stale until the migration ends
//! (the source may since have removed its TTL), a frozen slot must not change because its outbox is final, and
//! the rows of a slot that was migrated away are removed when the migration purges them. Each scan resumes from a
//! cursor, so that rows that must be kept do not prevent it from reaching later ones.

use super::garbage::{Dropped, Garbage, ROWS_PER_LOOKUP};
use crate::kv::model::entry::FlushCause;
use crate::kv::model::{Failure, MAX_CLOCK_STEP_MS, first_slot};
use crate::kv::txn::clients::sessions;
use crate::kv::txn::{ExpiryCursors, Published, Txn};
use crate::store::keys::{self, RowRange};

/// An idle group logs its clock this often, in milliseconds, so that a long idle period is not mistaken for an
/// implausibly long downtime.
const MAX_UNLOGGED_MS: u64 = 3600 * 1000;
/// One step deletes garbage in slices, which are this fraction of
/// [`step_rows`](crate::kv::txn::config::Config::step_rows).
const SLICES_PER_STEP_ROWS: usize = 4;
const MAX_SLICES: u32 = 16;

/// Executes [`InternalCommand::Cleanup`](crate::kv::types::internal::InternalCommand::Cleanup). Returns
/// whether more remains.
pub fn clean_group(txn: &mut Txn<'_>) -> Result<bool, Failure> {
    for database in txn.control().databases.keys() {
        txn.prepare_for_eviction(*database);
    }
    if must_log_clock(txn) {
        txn.log_clock();
    }
    sessions::expire(txn)
}

/// Whether the current time has to be logged even if nothing else changes.
fn must_log_clock(txn: &Txn<'_>) -> bool {
    let interval = if txn.migrations().active_outgoing().is_some() {
        // The target converts expiry times using the source's logged clock.
        0
    } else if txn.counters().sessions > 0 {
        // A longer gap would be treated as downtime, and the session clock would not advance.
        MAX_CLOCK_STEP_MS / 2
    } else {
        MAX_UNLOGGED_MS
    };
    txn.now() - txn.logged_clock() >= interval
        || txn.wall_clock_offset() != txn.environment.applied.counters.wall_offset
}

/// Returns whether [`clean_database`] may have something to do at the time `now`.
pub fn is_due(applied: &Published, cursors: &ExpiryCursors, database: u8, now: u64) -> bool {
    let count = applied.databases.get(database);
    let must_shrink = applied.control.databases.get(&database).is_some_and(|state| {
        let is_overfull = state.evicts(count) && state.overshoot(count) > 0;
        is_overfull
            || state.excess > 0
            || state.excess_garbage > 0
            || state.policy.dropping && count.bytes > 0
    });
    must_shrink
        || applied.control.floors.contains_key(&database)
        || count.garbage > 0
        || count.uploading > 0
        || count.has_expiry_times() && cursors.is_due(database, now)
}

/// Executes [`InternalCommand::CleanDatabase`](crate::kv::types::internal::InternalCommand::CleanDatabase).
/// Returns whether more remains. Each kind of work makes some progress, even if the others have used up the
/// time.
pub fn clean_database(txn: &mut Txn<'_>, database: u8) -> Result<bool, Failure> {
    let control = txn.control();
    if control.policy(database).dropping
        && !control.is_frozen(database)
        && control.lock_of(database).is_none()
    {
        txn.flush([database].into_iter(), FlushCause::Drop)?;
    }
    // The deletions would keep a migration from catching up.
    let is_throttled =
        txn.active_throttle().is_some() && txn.migrations().records_changes_to(first_slot(database));
    let mut has_more = false;
    if !is_throttled {
        has_more |= txn.evict_excess(database)?;
        has_more |= txn.sweep_dead_records(database)?;
    }
    txn.lower_excess(database);
    if txn.environment.expiry_cursors.is_due(database, txn.now()) {
        has_more |= txn.expire_keys(database, &mut { txn.config().step_rows }, txn.environment.turn_us)?;
    }
    let max_idle_ms = if txn.control().policy(database).dropping { 0 } else { u64::MAX };
    txn.discard_idle_uploads(database, max_idle_ms)?;
    if txn.count_of(database).garbage > 0 {
        has_more |= collect_garbage(txn, database)?;
    }
    Ok(has_more)
}

/// Returns the next rows of `database` in `range`. Successive calls cycle through all of them.
pub(super) fn next_rows(txn: &mut Txn<'_>, range: RowRange, database: u8) -> Result<Vec<Vec<u8>>, Failure> {
    let cursor_row = keys::cleanup_cursor(range, database);
    let limit = txn.config().step_rows;
    let cursor = txn.get(&cursor_row)?;
    let (first, end) = keys::rows_of_database(range, database);
    let rows = txn.scan_keys(cursor.as_deref().unwrap_or(&first), &end, limit)?;
    if rows.len() >= limit
        && let Some(last) = rows.last()
    {
        txn.put(&cursor_row, &[&last[..], &[0]].concat())?;
    } else if cursor.is_some() {
        txn.delete_row(&cursor_row)?;
    }
    Ok(rows)
}

/// Deletes a bounded number of unreferenced rows. Returns whether it stopped at the limit.
///
/// No further slice begins after half of a turn. Writes wait for the step, and every replica has to apply and
/// compact what it deletes, so a busy machine must get less to do.
fn collect_garbage(txn: &mut Txn<'_>, database: u8) -> Result<bool, Failure> {
    let applied = txn.environment.applied;
    let slice = u32::try_from(txn.config().step_rows.div_ceil(SLICES_PER_STEP_ROWS)).unwrap_or(u32::MAX);
    let mut allowance = slice;
    let mut slices = 1;
    // The writers of the database are waiting for this, so its slow downloads give way.
    let ignores_pins = txn.has_too_much_garbage(database);
    for row in next_rows(txn, keys::GARBAGE_ROWS, database)? {
        // The deletions would keep a migration from catching up.
        let is_throttled =
            |slot| txn.active_throttle().is_some() && txn.migrations().records_changes_to(slot);
        let is_due = |(slot, _): &(u16, u64)| txn.serves(*slot) && !is_throttled(*slot);
        let Some((slot, id)) = keys::decode_garbage(&row).filter(is_due) else {
            continue;
        };
        let Some(mut garbage) = txn.get(&row)?.map(|row| Garbage::decode(&row)).transpose()? else {
            continue;
        };
        // Only chunks need a pin. Other rows are read from the snapshot in which their header was found. Chunks that
        // became garbage in an unapplied entry are still referenced in the latest snapshot.
        if let Dropped::Chunks { unreferenced_since, .. } = garbage.rows
            && (unreferenced_since > txn.environment.published_version
                || !applied.pins.try_collect((slot, id), unreferenced_since, ignores_pins))
        {
            continue;
        }
        txn.uncount_garbage(slot, &garbage);
        let mut is_done = false;
        while !is_done && allowance > 0 {
            is_done = garbage.delete_some(txn, (slot, id), &mut allowance)?;
            allowance = allowance.saturating_sub(ROWS_PER_LOOKUP);
            if allowance == 0 && slices < MAX_SLICES && txn.budget.spent_us() < txn.environment.turn_us / 2 {
                allowance = slice;
                slices += 1;
            }
        }
        if is_done {
            txn.delete_row(&row)?;
        } else {
            txn.count_garbage(slot, &garbage);
            txn.put(&row, &garbage.encode()?)?;
        }
        if allowance == 0 {
            return Ok(true);
        }
    }
    Ok(false)
}
