//! Expiry: removes expired keys, unreferenced chunks and old request-id records, a bounded number per log entry.
//!
//! Only rows of slots that the group serves are removed. An imported row may be stale until the migration ends (the
//! source may since have removed its TTL), a frozen slot must not change because its outbox is final, and the rows of
//! a slot that was given away are removed by the migration's purge.
//!
//! Request-id records belong to no slot. Importing one restarts its retention period, so it is never forgotten
//! earlier on the target than on the source.

use super::{Keyspace, REMEMBER_MS, quotas};
use crate::cluster::slots::slot;
use crate::error::Result;
use crate::replica::changes::Changes;
use crate::replica::command::{Reply, Sweep};
use crate::replica::sessions::LastRequest;
use crate::store::keys;

/// A sweep removes at most so many records, and so many sessions.
pub(super) const SWEEP_ROWS: usize = 4000;

impl Keyspace {
    pub(super) fn sweep(&mut self, changes: &mut Changes<'_>, sweep: &Sweep) -> Result<Reply> {
        let (mut rows, mut full) = self.expire_keys(changes, &sweep.expiry_cursor)?;
        if let Some(until) = self.counters.clock.checked_sub(REMEMBER_MS) {
            let (forgotten, more) = self.forget_sessions(changes, until)?;
            (rows, full) = (rows + forgotten, full | more);
        }
        if self.counters.loose > 0 {
            let (parts, more) = self.sweep_parts(changes, sweep.noted, &sweep.read)?;
            (rows, full) = (rows + parts, full | more);
        }
        self.more_to_sweep = full;
        self.swept_at = self.counters.clock;
        Ok(Reply::Swept { rows })
    }

    /// Removes expired keys, visiting the expiry index from `cursor` on. Returns how many index rows were removed, and
    /// whether more may be due.
    pub(super) fn expire_keys(&mut self, changes: &mut Changes<'_>, cursor: &[u8]) -> Result<(u64, bool)> {
        let (first, to) = keys::expiries_until(self.counters.clock);
        let from = cursor.clamp(&first[..], &to[..]);
        let expiries = changes.first_rows(from, &to, SWEEP_ROWS)?;
        let (mut removed, full) = (0, expiries.len() >= SWEEP_ROWS);
        let last = expiries.last().cloned();
        for row in expiries {
            let Some((at, key)) = keys::decode_expiry(&row) else { continue };
            if !self.serves(slot(key)) {
                continue;
            }
            removed += 1;
            match self.current(changes, key)? {
                Some(meta) if meta.expires == Some(at) => {
                    self.counters.version += 1;
                    self.remove(changes, key, &meta);
                }
                _ => changes.delete(row),
            }
        }
        // A command that was proposed before the cursor was reset has skipped rows, and must not advance it.
        if cursor <= &self.expiry_cursor[..] {
            // Keys can still be written that expire in the current millisecond.
            let now = keys::expiry(self.counters.clock, &[]);
            self.expiry_cursor = match last.filter(|_| full) {
                Some(last) => [&last[..], &[0]].concat().min(now),
                None => now,
            };
        }
        Ok((removed, full))
    }

    /// Whether the group owns `slot` and has not frozen it.
    pub(super) fn serves(&self, slot: u16) -> bool {
        self.slots.owner(slot).is_some() && !self.migrations.freezes(slot)
    }

    /// Forgets sessions whose last request was up to `until`: how many, and whether there may be more.
    fn forget_sessions(&mut self, changes: &mut Changes<'_>, until: u64) -> Result<(u64, bool)> {
        let (from, to) = keys::session_ages_until(until);
        let ages = changes.first_rows(&from, &to, SWEEP_ROWS)?;
        let full = ages.len() >= SWEEP_ROWS;
        let mut rows = 0;
        for row in ages {
            if let Some((_, session)) = keys::decode_session_age(&row) {
                let last = changes
                    .get(&keys::session(&session))?
                    .map(|row| LastRequest::decode(&row))
                    .transpose()?;
                match last.as_ref().map(|last| last.at).filter(|at| *at > until) {
                    Some(at) => changes.put(keys::session_age(at, &session), Vec::new()),
                    None => {
                        changes.delete(keys::session(&session));
                        self.counters.requests = self.counters.requests.saturating_sub(1);
                        if let Some(last) = last {
                            quotas::count_session(changes, last.tenant, -1)?;
                        }
                        rows += 1;
                    }
                }
            }
            changes.delete(row);
        }
        Ok((rows, full))
    }
}
