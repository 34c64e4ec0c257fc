//! Keeps databases within their size limits while a batch is evaluated.
//!
//! Eviction or expiry directly follows the write that needs it, as a transaction of its own in the same
//! entry. The queue charges its time to the writer, so a cache that is written quickly slows down its own
//! clients.

use super::Batch;
use crate::access::Caller;
use crate::encoding::text::format_bytes;
use crate::error::Error;
use crate::kv::eval::execute;
use crate::kv::eval::request::{Atomicity, Transaction};
use crate::kv::migration;
use crate::kv::model::{Failure, entry, is_staging_key};
use crate::kv::txn::reclaim::uploads::IDLE_WHEN_FULL_MS;
use crate::kv::txn::{Budget, Environment, Shortage, Txn};
use crate::kv::types::command::Command;
use std::cmp::Reverse;

/// The number of databases that the error for a full disk names.
const NAMED_DATABASES: usize = 3;

/// Returns whether `transaction` is a part of a restore or an import, which no size limit refuses. Any client can send
/// such a transaction, so that is believed only of a caller that may write everywhere anyway.
pub(super) fn is_exempt(caller: &Caller, transaction: &Transaction) -> bool {
    let is_load = match &transaction.commands[..] {
        [Command::Upload(upload)] => upload.keys().iter().all(|key| is_staging_key(key)),
        _ => transaction.atomicity == Atomicity::AllOrNothing,
    };
    is_load && caller.has_all_databases()
}

/// Returns the least size of the key and the value that `transaction` is uploading, or 0 if it is no upload.
pub(super) fn upload_bytes(transaction: &Transaction) -> u64 {
    let [Command::Upload(upload)] = &transaction.commands[..] else { return 0 };
    let key_bytes: usize = upload.keys().iter().map(|key| key.len()).sum();
    upload.value_size().saturating_add(key_bytes as u64)
}

impl Batch<'_> {
    /// Takes one step against each shortage that the last transaction has met. Cleanup, or the next writer, does what
    /// remains. Returns whether a write that was rejected at a limit may fit now, or soon.
    #[inline(never)]
    pub(super) fn make_room(&mut self) -> bool {
        let mut may_fit = false;
        while let Some(shortage) = self.shortages.pop() {
            match shortage {
                Shortage::Overfull(database) => {
                    if self.take_step(|txn| txn.evict_overshoot(database)) != Some(false) {
                        self.hints.request_cleanup(database);
                    }
                }
                Shortage::Garbage(database) => self.hints.request_cleanup(database),
                Shortage::Full { database, missing_bytes } => {
                    may_fit = self.expire_for(database, missing_bytes)
                        || self.take_step(|txn| txn.discard_idle_uploads(database, IDLE_WHEN_FULL_MS))
                            == Some(true);
                    if !may_fit {
                        let Environment { applied, now, wall_offset, .. } = self.environment;
                        applied
                            .config
                            .rejected_at
                            .lock()
                            .insert(database, now.saturating_add_signed(wall_offset));
                    }
                }
            }
        }
        may_fit
    }

    /// Removes expired keys of `database`. Returns whether that has freed `bytes`, or may yet do so.
    fn expire_for(&mut self, database: u8, bytes: u64) -> bool {
        let cursors = self.environment.expiry_cursors;
        if !cursors.is_due(database, self.environment.now) || self.fully_expired.contains(&database) {
            return false;
        }
        let step = self.take_step(|txn| {
            let bytes_before = txn.count_of(database).bytes;
            let has_more =
                txn.expire_keys(database, &mut { txn.config().step_rows }, txn.environment.turn_us)?;
            Ok((has_more, bytes_before - txn.count_of(database).bytes))
        });
        let Some((has_more, freed_bytes)) = step else { return false };
        if !has_more {
            self.fully_expired.push(database);
        }
        has_more || freed_bytes >= bytes as i64
    }

    /// Runs `step` as a transaction that only removes data. Returns `None` if it has failed.
    fn take_step<T>(&mut self, step: impl FnOnce(&mut Txn<'_>) -> Result<T, Failure>) -> Option<T> {
        let caller = Caller::admin();
        let budget = Budget::internal(self.elapsed_us);
        let capacity = entry::MAX_BYTES.saturating_sub(self.overlay.committed_bytes());
        let deletions = Some(&mut self.hints.deletions);
        let mut txn =
            Txn::new(&self.environment, &caller, &budget, &self.state, &mut self.overlay, deletions);
        txn.max_written_bytes = capacity as u64;
        let result = execute::catch_panic(|| {
            let value = step(&mut txn)?;
            migration::record_changes(&mut txn)?;
            Ok(value)
        });
        let changes = txn.into_changes();
        let result = result.and_then(|value| {
            if self.overlay.has_pending() {
                self.space.admit(self.overlay.pending_bytes(), false)?;
                self.commit(changes)?;
            }
            Ok(value)
        });
        self.overlay.abort();
        if let Err(Failure::Storage(error)) = result {
            self.fail(error);
            return None;
        }
        result.ok()
    }

    /// Adds the group's largest databases to the error for a full disk, if `caller` may know all of them.
    #[cold]
    pub(super) fn name_largest_databases(&self, error: Error, caller: &Caller) -> Error {
        let applied = self.environment.applied;
        let mut counts: Vec<_> = applied.databases.iter().collect();
        if counts.is_empty() || !caller.has_all_databases() {
            return error;
        }
        counts.sort_by_key(|(_, count)| Reverse(count.bytes));
        let mut largest = Vec::new();
        for (database, count) in counts.into_iter().take(NAMED_DATABASES) {
            let name = applied.config.database_names.label(database);
            largest.push(format!("{name} ({})", format_bytes(count.bytes.unsigned_abs())));
        }
        let advice = error.hint_text().unwrap_or("free some disk space");
        let hint = format!("{advice}; largest databases in this group: {}", largest.join(", "));
        error.hint(hint)
    }
}
