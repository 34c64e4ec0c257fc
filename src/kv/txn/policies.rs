//! Sets the policies of databases, and enforces their size limits.
//!
//! A transaction is judged by its net effect on each database, after its last command. One that does not grow a
//! database is always admitted. As in Redis, so is the one that crosses the limit. Beyond the limit, those with the flag
//! `denyoom` are refused, and the others share a small headroom.

use super::Txn;
use crate::api::slots::split_database;
use crate::api::{DatabasePolicy, Eviction};
use crate::encoding::text::format_bytes;
use crate::error::{Error, ErrorCode, ErrorOutcome};
use crate::kv::model::{DatabaseCounts, DatabaseState, Failure, GroupSettings, KeyCount, first_slot};
use crate::store::keys;

/// What has to be removed from a database for the sake of its writers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shortage {
    /// It evicts, and is above its limit.
    Overfull(u8),
    /// A write has been rejected, but the database may have expired keys or idle uploads.
    Full { database: u8, missing_bytes: u64 },
    /// See [`Txn::has_too_much_garbage`].
    Garbage(u8),
}

impl Txn<'_> {
    /// Takes over those of the masters' `settings` that are newer than the group's. A leader may have an outdated view.
    pub fn configure(&mut self, settings: &GroupSettings) -> Result<(), Failure> {
        if !self.control().supports(settings.cluster_version) {
            self.control_mut().cluster_version = settings.cluster_version;
        }
        for (database, policy) in &settings.policies {
            if self.control().accepts_policy(*database, policy) {
                self.set_policy(*database, *policy);
            }
        }
        self.empty_dropped_catalogs()
    }

    /// Replaces the policy of `database`, unless the group has a newer one.
    pub fn set_policy(&mut self, database: u8, policy: DatabasePolicy) {
        if policy.revision <= self.control().policy(database).revision {
            return;
        }
        let count = self.count_of(database);
        let state = self.control_mut().databases.entry(database).or_default();
        let has_new_owner = policy.dropping || policy.generation != state.policy.generation;
        let old = std::mem::replace(&mut state.policy, policy);
        // A client can change the notifications, which must not renew its headroom.
        if (old.max_size, old.evict) != (policy.max_size, policy.evict) {
            state.excess = state.overshoot(count);
            state.excess_garbage = state.overshoot_with_garbage(count);
        }
        self.update_notify_flags();
        if has_new_owner {
            self.reset_statistics(database);
        }
        self.prepare_for_eviction(database);
    }

    fn update_notify_flags(&mut self) {
        let control = self.control_mut();
        control.notify_flags =
            control.databases.values().fold(0, |union, state| union | state.policy.notify_flags);
    }

    /// Sets the numbers of evicted and expired keys to 0.
    pub fn reset_statistics(&mut self, database: u8) {
        let KeyCount { evicted, expired, .. } = self.count_of(database);
        self.count_for_database(
            database,
            KeyCount { evicted: -evicted, expired: -expired, ..KeyCount::default() },
        );
    }

    /// Adds to the [fields](KeyCount::of_database) that are kept for `database` as a whole.
    #[inline]
    pub fn count_for_database(&mut self, database: u8, delta: KeyCount) {
        self.overlay.count_deltas.push((first_slot(database), delta));
    }

    /// Takes over the state of a database that has migrated here. The newer of the two groups' policies wins.
    pub fn import_database(&mut self, database: u8, state: DatabaseState) {
        let known = self.control().policy(database);
        self.control_mut().databases.insert(database, state);
        self.set_policy(database, known);
        self.update_notify_flags();
    }

    /// Returns the count of `database`, including this transaction's changes.
    pub fn count_of(&mut self, database: u8) -> KeyCount {
        let mut count = self.environment.applied.databases.get(database);
        count += self.overlay.delta_of(database);
        count
    }

    /// Returns the state of `database` if this group has to keep it from growing. The limit of database 0 applies
    /// only once it has been gathered.
    pub(super) fn limited(&self, database: u8) -> Option<DatabaseState> {
        let state = self.control().databases.get(&database)?;
        (state.policy.dropping || state.policy.max_size.is_some() && self.slots().is_whole(database))
            .then_some(*state)
    }

    /// Checks the writes so far against the policies of their databases, and adds what has to be removed to
    /// `shortages`. `upload_bytes` is the least size that the key will have if the transaction is a step of an upload, and
    /// otherwise 0. `is_exempt` tells whether the transaction may exceed a limit.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::DatabaseFull`], [`ErrorCode::Locked`] if a database is being dropped, and [`Failure::Throttled`] if
    /// eviction or cleanup has yet to catch up with earlier writes.
    pub fn check_sizes(
        &mut self,
        upload_bytes: u64,
        is_exempt: impl Fn() -> bool,
        shortages: &mut Vec<Shortage>,
    ) -> Result<(), Failure> {
        let deltas = self.overlay.pending_deltas();
        let changes: DatabaseCounts =
            deltas.filter(|(database, _)| self.limited(*database).is_some()).collect();
        for (database, change) in changes.iter() {
            let Some(state) = self.limited(database) else { continue };
            let garbage_before = (self.count_of(database) - change).garbage.unsigned_abs();
            if self.grows && garbage_before > state.garbage_budget() && !is_exempt() {
                shortages.push(Shortage::Garbage(database));
                return Err(Failure::Throttled);
            }
            // The end of an upload adds nothing to the size, but may need eviction.
            if change.bytes <= 0 && !(state.policy.evict.is_on() && change.key_bytes() > 0) {
                continue;
            }
            if state.policy.dropping {
                let detail =
                    format!("database {} is being dropped", self.config().database_names.label(database));
                return Err(Error::new(ErrorCode::Locked, detail)
                    .outcome(ErrorOutcome::NothingWritten)
                    .into());
            }
            let count = self.count_of(database);
            if count.bytes.unsigned_abs().max(upload_bytes) <= state.limit() {
                continue;
            }

            // A write cannot make room with a key of its own. Nor may it bring more than the limit that could never be evicted.
            let overshoot = state.overshoot(count);
            let is_too_large = state.policy.evict == Eviction::Volatile
                && change.key_bytes() > state.limit().try_into().unwrap_or(i64::MAX);
            if is_exempt() {
                self.control_mut().databases.insert(database, DatabaseState { excess: overshoot, ..state });
            } else if upload_bytes > state.limit() {
                return Err(self.database_full(database, "the value alone", "store a smaller one"));
            } else if !state.evicts(count - change) || is_too_large {
                self.check_growth_beyond_limit(database, change, upload_bytes, shortages)?;
            } else if self.has_written_more_than(database, state.limit())? {
                return Err(self.database_full(database, "the value alone", "store a smaller one"));
            } else if change.uploading > 0 && count.uploading.unsigned_abs() > state.limit() {
                let missing_bytes = count.uploading.unsigned_abs() - state.limit();
                shortages.push(Shortage::Full { database, missing_bytes });
                return Err(self.database_full(database, "the values being uploaded", "upload less"));
            } else if overshoot > state.excess {
                shortages.push(Shortage::Overfull(database));
                if state.overshoot(count - change) > state.excess {
                    return Err(Failure::Throttled);
                }
            }
        }
        Ok(())
    }

    /// Checks a `change` that leaves `database` beyond its limit, with nothing to evict.
    fn check_growth_beyond_limit(
        &mut self,
        database: u8,
        change: KeyCount,
        upload_bytes: u64,
        shortages: &mut Vec<Shortage>,
    ) -> Result<(), Failure> {
        let Some(state) = self.limited(database) else { return Ok(()) };
        let count = self.count_of(database);
        let overshoot = count.bytes.unsigned_abs().saturating_sub(state.limit());
        // The steps of an upload are one write.
        let added = change.bytes.unsigned_abs().max(upload_bytes.min(count.uploading.unsigned_abs()));
        let is_crossing = overshoot <= added && added <= state.limit();
        if is_crossing {
            if overshoot > state.headroom() / 2 {
                self.control_mut().databases.insert(database, DatabaseState { excess: overshoot, ..state });
            }
        } else if self.is_refused_when_full || overshoot > state.excess + state.headroom() {
            shortages
                .push(Shortage::Full { database, missing_bytes: overshoot.saturating_sub(added).max(1) });
            // The writer's own upload is no news to it.
            let has_other_uploads = count.uploading.unsigned_abs() > upload_bytes;
            let advice = if has_other_uploads {
                "delete keys, retry once the unfinished uploads have ended (see `catstore uploads`)"
            } else {
                "delete keys"
            };
            return Err(self.database_full(database, "the data", advice));
        }
        Ok(())
    }

    /// Returns whether the deleted values of `database` take more space than their budget. Writers then wait for cleanup.
    pub(super) fn has_too_much_garbage(&mut self, database: u8) -> bool {
        let garbage = self.count_of(database).garbage.unsigned_abs();
        self.limited(database).is_some_and(|state| garbage > state.garbage_budget())
    }

    /// Returns whether the transaction has written a key of `database` that takes more than `bytes`.
    fn has_written_more_than(&self, database: u8, bytes: u64) -> Result<bool, Failure> {
        for row in self.overlay.pending_rows() {
            if let Some(key) = keys::record_key(row)
                && split_database(key).0 == database
                && let Some(stored) = self.load(row)?
                && key.len() as u64 + stored.meta.logical_size() > bytes
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn database_full(&self, database: u8, subject: &str, advice: &str) -> Failure {
        let name = self.config().database_names.label(database);
        let limit = format_bytes(self.control().policy(database).max_size.unwrap_or_default());
        let detail = format!("{subject} would exceed the limit of database {name}, which is {limit}");
        Error::new(ErrorCode::DatabaseFull, detail)
            .outcome(ErrorOutcome::NothingWritten)
            .hint(format!("{advice}, or raise the limit with `catstore database set {name} --max-size SIZE`"))
            .into()
    }
}
