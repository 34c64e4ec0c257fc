//! Records the changes that client transactions make to migrating slots, and throttles them if necessary.

use super::OutPhase;
use crate::error::{Error, ErrorCode};
use crate::kv::{Failure, Txn};
use crate::store::keys;

/// Appends to the outbox the migrating rows that `txn` has written since the last call.
///
/// A session row does not belong to any slot. It is included if the transaction touched a migrating slot, so that
/// the target can recognize a retry of the request.
///
/// # Errors
///
/// Fails if the outbox entries exceed the transaction's budget.
pub fn record_changes(txn: &mut Txn<'_>) -> Result<(), Failure> {
    if txn.migrations().outgoing_in(OutPhase::Transferring).is_none() {
        return Ok(());
    }
    let mut rows = txn.take_written_rows();
    rows.retain(|row| {
        keys::kind_of(row).is_some_and(|kind| kind.migrates)
            && keys::slot_of(row).map_or_else(
                || txn.touched_migrating_slot(),
                |slot| txn.migrations().records_changes_to(slot),
            )
    });
    if rows.is_empty() {
        return Ok(());
    }
    let first = txn.migrations().outbox_end;
    txn.migrations_mut().outbox_end += rows.len() as u64;
    (first..).zip(rows).try_for_each(|(number, row)| txn.put(&keys::outbox(number), row))
}

/// Checks whether a client may write to `slot` now.
///
/// # Errors
///
/// Returns [`Failure::Retry`] if the slot is migrating and the outbox has reached the limit set by its
/// [`Throttle`](super::Throttle).
pub fn throttle(txn: &Txn<'_>, slot: u16) -> Result<(), Failure> {
    let migrations = txn.migrations();
    let is_limited = migrations
        .throttle
        .is_some_and(|throttle| migrations.outbox_end >= throttle.limit && txn.now() < throttle.expires);
    if !is_limited || !migrations.records_changes_to(slot) {
        return Ok(());
    }
    let detail = format!("writes to slot {slot} are throttled until its migration has caught up");
    Err(Failure::Retry(Error::new(ErrorCode::Migrating, detail).hint("retry in a moment")))
}
