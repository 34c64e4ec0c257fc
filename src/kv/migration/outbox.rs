//! Records the changes that client transactions make to migrating slots.

use crate::kv::model::Failure;
use crate::kv::model::migrations::{OutPhase, Throttle};
use crate::kv::txn::Txn;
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
        if keys::decode_catalog(row).is_some() {
            return txn
                .migrations()
                .active_outgoing()
                .is_some_and(|out| keys::is_catalog_for(row, &out.slots));
        }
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
    let count = rows.len() as u64;
    txn.migrations_mut().outbox_end += count;
    if count > Throttle::MAX_SMALL_CHANGES
        && let Some(throttle) = &mut txn.migrations_mut().throttle
    {
        throttle.bulk_changes += count;
    }
    (first..).zip(rows).try_for_each(|(number, row)| txn.put(&keys::outbox(number), &row))
}
