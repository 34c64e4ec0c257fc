//! Removes expired keys and fields, idle sessions and uploads, and unreferenced chunks and members. Each log entry removes a
//! bounded number of them.
//!
//! Only rows of slots that the group serves are removed. An imported row may be stale until the migration ends
//! (the source may since have removed its TTL), a frozen slot must not change because its outbox is final, and
//! the rows of a slot that was migrated away are removed when the migration purges them. Each scan resumes from a
//! cursor, so that rows that must be kept do not prevent it from reaching later ones.

use super::garbage::{Dropped, Garbage, ROWS_PER_LOOKUP};
use crate::api::slots::{database_of_slot, slot, split_database};
use crate::error::ErrorCode;
use crate::kv::model::entry::{Change, Instruction};
use crate::kv::model::{CommandError, Failure, Key, MAX_CLOCK_STEP_MS};
use crate::kv::txn::clients::sessions;
use crate::kv::txn::collection::dictionary::Dictionary;
use crate::kv::txn::strings::chunks::{Upload, UploadId, discard_upload};
use crate::kv::txn::{Txn, is_expired};
use crate::store::keys::{self, RowRange};

/// An idle group logs its clock this often, in milliseconds, so that a long idle period is not mistaken for an
/// implausibly long downtime.
const MAX_UNLOGGED_MS: u64 = 3600 * 1000;
/// One step deletes garbage in up to this many slices of [`step_rows`](crate::kv::txn::config::Config::step_rows) rows.
const MAX_SLICES: u32 = 4;

/// Executes [`crate::kv::types::internal::InternalCommand::Cleanup`].
pub fn run(txn: &mut Txn<'_>) -> Result<(), Failure> {
    // This step is first because it is bounded by time, whereas the others always do a fixed amount of work.
    let mut more = txn.shrink_databases()?;
    more |= txn.expire_keys()?;
    more |= sessions::expire(txn)?;
    if txn.counters().unreferenced > 0 {
        expire_uploads(txn)?;
        more |= collect_garbage(txn)?;
    }
    if more {
        txn.push_instruction(Instruction::ContinueCleanup);
    }
    Ok(())
}

impl Txn<'_> {
    /// Removes a bounded number of expired keys. Returns whether more expired keys may remain.
    pub fn expire_keys(&mut self) -> Result<bool, Failure> {
        let (first, end) = keys::expiries_until(self.now());
        let from = self.environment.expiry_cursor.clamp(&first[..], &end[..]);
        let rows = match self.counters().expiring {
            0 => Vec::new(),
            _ => self.scan_keys(from, &end, self.config().step_rows)?,
        };
        // Entries since the cursor last moved may have left tombstones, which the next scan should not have to skip.
        let is_cursor_behind =
            self.counters().expiring > 0 && *from < *keys::expiry(self.logged_clock(), &[]);
        if rows.is_empty() && !is_cursor_behind && !self.must_log_clock() {
            return Ok(false);
        }
        // Later transactions can still write keys that expire in the current millisecond.
        let mut cursor = keys::expiry(self.now(), &[]);
        let mut more = false;
        let mut allowance = self.config().step_rows;
        for row in rows {
            allowance -= self.expire_key(&row, allowance)?;
            if allowance == 0 || self.is_half_spent() {
                cursor = cursor.min([&row[..], &[0]].concat());
                more = true;
                break;
            }
        }
        // This also forces a log entry, which records the clock.
        self.push_instruction(Instruction::AdvanceExpiryCursor(cursor.into()));
        Ok(more)
    }

    /// Whether the current time has to be logged even if nothing else changes.
    fn must_log_clock(&self) -> bool {
        let interval = if self.migrations().active_outgoing().is_some() {
            // The target converts expiry times using the source's logged clock.
            0
        } else if self.counters().sessions > 0 {
            // A longer gap would be treated as downtime, and the session clock would not advance.
            MAX_CLOCK_STEP_MS / 2
        } else {
            MAX_UNLOGGED_MS
        };
        self.now() - self.logged_clock() >= interval
            || self.wall_clock_offset() != self.environment.applied.counters.wall_offset
    }

    /// Handles a row of the expiry index. Returns how much of the `allowance` of keys and fields that took, at least 1.
    fn expire_key(&mut self, row: &[u8], allowance: usize) -> Result<usize, Failure> {
        let Some((time, key)) = keys::decode_expiry(row) else { return Ok(1) };
        if !self.serves(slot(key)) || self.control().lock_of(split_database(key).0).is_some() {
            return Ok(1);
        }
        match self.load(&keys::record(key))?.filter(|stored| stored.meta.due_at() == Some(time)) {
            None => self.delete_row(row).map(|()| 1),
            Some(stored) if is_expired(&stored.meta, self.now()) => {
                self.delete_record(key, &stored, Change::Expired).map(|()| 1)
            }
            Some(_) => self.expire_fields(&Key::from_stored(key.to_vec().into())?, allowance),
        }
    }

    /// A damaged hash is skipped, so that it does not keep other keys from expiring.
    fn expire_fields(&mut self, key: &Key, allowance: usize) -> Result<usize, Failure> {
        let result = self.with_savepoint(|txn| {
            match Dictionary::<false>::open(txn, key).and_then(|hash| hash.remove_expired(txn, allowance)) {
                Err(Failure::Abort(error))
                    if matches!(
                        error.code(),
                        ErrorCode::Corrupt | ErrorCode::ValueUnrecoverable | ErrorCode::Internal
                    ) =>
                {
                    Err(CommandError::new("ERR the hash is damaged").into())
                }
                result => result,
            }
        });
        match result {
            Err(Failure::Command(_)) => Ok(1),
            result => result.map(|removed| removed.max(1)),
        }
    }
}

/// Returns the next rows of `range`. Successive calls cycle through all of them.
fn next_rows(txn: &mut Txn<'_>, range: RowRange) -> Result<Vec<Vec<u8>>, Failure> {
    let cursor_row = keys::cleanup_cursor(range);
    let limit = txn.config().step_rows;
    let cursor = txn.get(&cursor_row)?;
    let rows = txn.scan_keys(cursor.as_deref().unwrap_or(range.0), range.1, limit)?;
    if rows.len() >= limit
        && let Some(last) = rows.last()
    {
        txn.put(&cursor_row, &[&last[..], &[0]].concat())?;
    } else if cursor.is_some() {
        txn.delete_row(&cursor_row)?;
    }
    Ok(rows)
}

fn expire_uploads(txn: &mut Txn<'_>) -> Result<(), Failure> {
    for row in next_rows(txn, keys::UPLOADS)? {
        let Some((slot, id)) = keys::decode_slot(&row).zip(keys::upload_name(&row)) else { continue };
        let Some(state) = txn.get(&row)?.map(|row| Upload::decode(&row)).transpose()? else { continue };
        let is_due = state.expires <= txn.now() || txn.control().policy(database_of_slot(slot)).dropping;
        if txn.serves(slot) && is_due {
            discard_upload(txn, slot, UploadId(*id), &state)?;
        }
    }
    Ok(())
}

/// Deletes a bounded number of unreferenced rows. Returns whether it stopped at the limit.
///
/// No further slice begins after half of a batch's time. Writes wait for the step, and every replica has to apply and
/// compact what it deletes, so a busy machine must get less to do.
fn collect_garbage(txn: &mut Txn<'_>) -> Result<bool, Failure> {
    let applied = txn.environment.applied;
    let slice = u32::try_from(txn.config().step_rows).unwrap_or(u32::MAX);
    let mut allowance = slice;
    let mut slices = 1;
    for row in next_rows(txn, keys::GARBAGE_ROWS)? {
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
                || !applied.pins.try_collect(slot, id, unreferenced_since))
        {
            continue;
        }
        let bytes_before = garbage.bytes;
        let mut is_done = false;
        while !is_done && allowance > 0 {
            is_done = garbage.delete_some(txn, (slot, id), &mut allowance)?;
            allowance = allowance.saturating_sub(ROWS_PER_LOOKUP);
            if allowance == 0 && slices < MAX_SLICES && txn.budget.spent_us() < txn.config().batch_time_us / 2
            {
                allowance = slice;
                slices += 1;
            }
        }
        txn.counters_mut().remove_unreferenced(is_done.into(), bytes_before - garbage.bytes);
        if is_done {
            txn.delete_row(&row)?;
        } else {
            txn.put(&row, &garbage.encode()?)?;
        }
        if allowance == 0 {
            return Ok(true);
        }
    }
    Ok(false)
}
