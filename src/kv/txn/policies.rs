//! Sets the policies of databases, and enforces their size limits.
//!
//! A write's size is known only once it has run, so a transaction is judged after its last command, by its
//! net effect on each database. Take a database with a limit of 100 MB that holds 99 MB, and does not evict:
//!
//! | Next write | Outcome | Reason |
//! |---|---|---|
//! | `SET` of 2 MB | Admitted | As in Redis, the write that *crosses* the limit succeeds |
//! | Another `SET` | `OOM` | The database is full, and the command has the flag `denyoom` |
//! | `LMOVE` of a job | Admitted | Commands without that flag share a small *headroom*, so a full queue can be drained |
//! | `DEL` | Admitted | A transaction that does not grow the database always is |
//!
//! A *cache* is a database that evicts. It admits the write that crosses its limit too, and reports a
//! [`Shortage`] so that keys are evicted. Further writers wait for that instead of failing.
//!
//! The *excess* of a database is what it may hold beyond its limit through no fault of its writers, for
//! example because the limit has been lowered. See [`DatabaseState::excess`].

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

/// What a transaction has done to a database with a limit.
struct Growth {
    database: u8,
    state: DatabaseState,
    change: KeyCount,
    /// The count with the change.
    after: KeyCount,
    /// If the transaction is a step of an upload, the least size that the key will have. Otherwise 0.
    upload_bytes: u64,
}

impl Growth {
    fn before(&self) -> KeyCount {
        self.after - self.change
    }

    /// Returns whether eviction can make room for the change.
    fn can_evict(&self) -> bool {
        // Keys without a TTL stay in a volatile cache, so it must not take more than its limit at once.
        let is_volatile = self.state.policy.evict == Eviction::Volatile;
        let added_bytes = u64::try_from(self.change.key_bytes()).unwrap_or(0);
        if is_volatile && added_bytes > self.state.limit() {
            return false;
        }
        // Only keys that were there before count, or a write would make room by evicting itself.
        self.state.evicts(self.before())
    }

    /// Returns the size of the write in bytes. All steps of an upload so far count as one write.
    fn written_bytes(&self) -> u64 {
        let uploaded_bytes = self.upload_bytes.min(self.after.uploading.unsigned_abs());
        uploaded_bytes.max(self.change.bytes.unsigned_abs())
    }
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
    /// `shortages`. `upload_bytes` is the least size that the key will have if the transaction is a step of
    /// an upload, and otherwise 0. `is_exempt` tells whether the transaction may exceed a limit.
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
            let growth = Growth { database, state, change, after: self.count_of(database), upload_bytes };
            self.check_size(&growth, &is_exempt, shortages)?;
        }
        Ok(())
    }

    /// Does the work of [`Txn::check_sizes`] for one database.
    fn check_size(
        &mut self,
        growth: &Growth,
        is_exempt: impl Fn() -> bool,
        shortages: &mut Vec<Shortage>,
    ) -> Result<(), Failure> {
        let &Growth { database, state, change, after, upload_bytes } = growth;

        // Deleted values take disk space too, so writers must not outrun the cleanup.
        if self.grows && growth.before().garbage.unsigned_abs() > state.garbage_budget() && !is_exempt() {
            shortages.push(Shortage::Garbage(database));
            return Err(Failure::Throttled);
        }

        // The end of an upload adds nothing to the size, but turns its bytes into a key, for which a cache
        // has to make room.
        let grows_cache = state.policy.evict.is_on() && change.key_bytes() > 0;
        if change.bytes <= 0 && !grows_cache {
            return Ok(());
        }
        if state.policy.dropping {
            let detail =
                format!("database {} is being dropped", self.config().database_names.label(database));
            return Err(Error::new(ErrorCode::Locked, detail).outcome(ErrorOutcome::NothingWritten).into());
        }
        if after.bytes.unsigned_abs() <= state.limit() && upload_bytes <= state.limit() {
            return Ok(());
        }

        // The database is now beyond its limit.
        if is_exempt() {
            self.set_excess(growth, state.overshoot(after));
            return Ok(());
        }
        if upload_bytes > state.limit() {
            return Err(self.value_too_large(database));
        }
        if growth.can_evict() {
            self.check_overfull_cache(growth, shortages)
        } else {
            self.check_full_database(growth, shortages)
        }
    }

    /// Checks a write that leaves a cache beyond its limit.
    fn check_overfull_cache(&self, growth: &Growth, shortages: &mut Vec<Shortage>) -> Result<(), Failure> {
        let &Growth { database, state, change, after, .. } = growth;
        if self.has_written_more_than(database, state.limit())? {
            return Err(self.value_too_large(database));
        }

        // Nothing is evicted for unfinished uploads, so they have a limit of their own.
        let missing_bytes = after.uploading.unsigned_abs().saturating_sub(state.limit());
        if change.uploading > 0 && missing_bytes > 0 {
            shortages.push(Shortage::Full { database, missing_bytes });
            return Err(self.database_full(database, "the values being uploaded", "upload less"));
        }

        if state.overshoot(after) <= state.excess {
            return Ok(());
        }
        shortages.push(Shortage::Overfull(database));
        let was_overfull = state.overshoot(growth.before()) > state.excess;
        if was_overfull { Err(Failure::Throttled) } else { Ok(()) }
    }

    /// Checks a write that leaves a database beyond its limit, with nothing to evict.
    fn check_full_database(&mut self, growth: &Growth, shortages: &mut Vec<Shortage>) -> Result<(), Failure> {
        let &Growth { database, state, after, upload_bytes, .. } = growth;
        let overshoot = after.bytes.unsigned_abs().saturating_sub(state.limit());
        let written_bytes = growth.written_bytes();

        let is_crossing = overshoot <= written_bytes && written_bytes <= state.limit();
        if is_crossing {
            // One large write must not use up the headroom that is needed to drain the database.
            if overshoot > state.headroom() / 2 {
                self.set_excess(growth, overshoot);
            }
            return Ok(());
        }
        if !self.is_refused_when_full && overshoot <= state.excess + state.headroom() {
            return Ok(());
        }

        let missing_bytes = overshoot.saturating_sub(written_bytes).max(1);
        shortages.push(Shortage::Full { database, missing_bytes });
        // The writer's own upload is no news to it.
        let has_other_uploads = after.uploading.unsigned_abs() > upload_bytes;
        let advice = if has_other_uploads {
            "delete keys, retry once the unfinished uploads have ended (see `catstore uploads`)"
        } else {
            "delete keys"
        };
        Err(self.database_full(database, "the data", advice))
    }

    fn set_excess(&mut self, growth: &Growth, excess: u64) {
        self.control_mut().databases.insert(growth.database, DatabaseState { excess, ..growth.state });
    }

    /// Returns whether the deleted values of `database` take more space than their budget. Writers then wait
    /// for cleanup.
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

    fn value_too_large(&self, database: u8) -> Failure {
        self.database_full(database, "the value alone", "store a smaller one")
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
