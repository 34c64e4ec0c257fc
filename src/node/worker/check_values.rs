//! Online verification: checks that every value of one replica is complete and matches its checksum.

use crate::api::VerificationStats;
use crate::api::slots::slot;
use crate::backoff::Backoff;
use crate::error::Result;
use crate::kv::{Keyspace, MAX_KEY_LEN, verify};
use crate::replica::Replica;
use crate::store::keys;
use crate::store::leveldb::without_caching;
use crate::store::record::Record;
use crate::store::state::try_scan;
use crate::system::lower_thread_priority;
use parking_lot::Mutex;
use std::ops::ControlFlow;
use std::time::Duration;

/// The number of keys listed per snapshot, which take at most 8 MiB. Holding a snapshot for long would delay
/// value-log GC and shutdown.
const PAGE_ROWS: usize = (8 << 20) / MAX_KEY_LEN;
/// How long to wait for a corrupt value to be repaired from another replica, and how often to check.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Verifies the values in the slots that the group owns, and updates `stats` as it goes. Reading a corrupt value
/// triggers its repair.
///
/// Blocks until it is done, and permanently lowers the priority of the calling thread.
///
/// # Errors
///
/// `Corrupt` if the index itself is corrupt; `Closed` or `StorageFailure` if the replica stops.
pub fn run(replica: &Replica<Keyspace>, stats: &Mutex<VerificationStats>) -> Result<()> {
    lower_thread_priority();
    replica.snapshot()?.state.value_log().clear_unrecoverable();
    let repaired_before = replica.stats().repaired;
    check_counts(replica, stats)?;
    let owned = || replica.snapshot().map(|snapshot| snapshot.published.slots.assigned_slots());
    let initial_slots = owned()?;
    let (first, to) = keys::RECORDS;
    let mut from = first.to_vec();
    let list = |from: &[u8], to: &[u8], limit| replica.snapshot()?.view.scan_keys(from, to, limit);
    loop {
        let rows = list(&from, to, PAGE_ROWS)?;
        for key in rows.iter().filter_map(|row| keys::record_key(row)) {
            let snapshot = replica.snapshot()?;
            if snapshot.published.slots.owner(slot(key)).is_none() {
                continue;
            }
            let parts = without_caching(|| {
                verify::check_parts(&*snapshot.view, key, &|| replica.snapshot().map(drop))
            });
            let state = snapshot.state.clone();
            drop(snapshot);
            let read = &mut |row: &[u8]| read_repaired(replica, row);
            let result = parts.and_then(|()| verify::read_value(key, read, &list, stats));
            verify::record_result(key, result, &*state, stats)?;
        }
        stats.lock().repaired = replica.stats().repaired - repaired_before;
        let Some(last) = rows.last() else { break };
        from = [&last[..], &[0]].concat();
    }
    let final_slots = owned()?;
    stats.lock().migrated_slots = initial_slots.union(&final_slots).count() - final_slots.count();
    Ok(())
}

/// Compares the number of records with the counter that is updated together with them, and looks for rows that belong
/// to no key.
fn check_counts(replica: &Replica<Keyspace>, stats: &Mutex<VerificationStats>) -> Result<()> {
    let snapshot = replica.snapshot()?;
    let (from, to) = keys::RECORDS;
    let mut found = 0;
    let count = |_: &[u8], _: &[u8]| {
        found += 1;
        replica.snapshot().map(|_| ControlFlow::Continue(()))
    };
    try_scan(|visit| snapshot.view.scan(from, to, visit), count)?;
    stats.lock().missing_keys = snapshot.published.counters.keys as i64 - found;
    let is_owned = |slot| snapshot.published.slots.owner(slot).is_some();
    let leaked_rows =
        verify::count_leaked_rows(&*snapshot.view, &is_owned, &|| replica.snapshot().map(drop))?;
    stats.lock().leaked_rows = leaked_rows;
    Ok(())
}

/// Reads a row with its value, waiting for a repair if necessary.
fn read_repaired(replica: &Replica<Keyspace>, row: &[u8]) -> Result<Option<Record>> {
    let mut backoff = Backoff::up_to(REPAIR_POLL_INTERVAL).within(REPAIR_TIMEOUT);
    loop {
        // Bypass the snapshot's view, because a repair changes the row without a log entry.
        let read = replica.snapshot()?.state.record_at(row);
        let is_repairing = read.as_ref().is_err_and(|error| error.code().is_data_in_transit());
        if !is_repairing || !backoff.sleep() {
            return read;
        }
    }
}
