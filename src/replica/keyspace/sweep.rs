//! Sweeps: what has expired or is too old goes, some thousands of rows at a time.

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
    /// While requests for slots wait, because another group is about to own them, nothing is removed: what follows the
    /// copy has come to its end.
    pub(super) fn sweep(&mut self, changes: &mut Changes<'_>, sweep: &Sweep) -> Result<Reply> {
        if self.migrations.freezes_any() {
            self.more_to_sweep = false;
            self.swept_at = self.counters.clock;
            return Ok(Reply::Swept { rows: 0 });
        }
        let (from, to) = keys::expiries_until(self.counters.clock);
        let expiries = changes.first_rows(&from, &to, SWEEP_ROWS)?;
        let (mut rows, mut full) = (expiries.len() as u64, expiries.len() >= SWEEP_ROWS);
        for row in expiries {
            let Some((at, key)) = keys::expiry_parts(&row) else { continue };
            match self.current(changes, key)? {
                Some(meta) if meta.expires == Some(at) => {
                    self.counters.version += 1;
                    let garbage =
                        meta.parts.map(|parts| changes.get(&keys::garbage(slot(key), parts.upload)));
                    // Of a slot that is being imported its parts may have come as garbage before the record is seen to be gone.
                    match garbage.transpose()?.flatten() {
                        Some(_) => self.remove_row(changes, keys::record(key))?,
                        None => self.remove(changes, key, &meta),
                    }
                }
                _ => changes.delete(row),
            }
        }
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

    /// Forgets sessions whose last request was up to `until`: how many, and whether there may be more.
    fn forget_sessions(&mut self, changes: &mut Changes<'_>, until: u64) -> Result<(u64, bool)> {
        let (from, to) = keys::session_ages_until(until);
        let ages = changes.first_rows(&from, &to, SWEEP_ROWS)?;
        let full = ages.len() >= SWEEP_ROWS;
        let mut rows = 0;
        for row in ages {
            if let Some((_, session)) = keys::session_age_parts(&row) {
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
