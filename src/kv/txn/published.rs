//! The part of the state that is kept in memory, and that readers see together with the rows.

use super::config::Config;
use super::reclaim::eviction::Evictor;
use super::strings::chunks::ChunkPins;
use crate::api::DatabaseReport;
use crate::api::slots::SlotTable;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::kv::model::{ControlState, Counters, DatabaseCounts, Head, migrating, not_owner, owns_part_of};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// The in-memory state of a keyspace at one applied index.
#[derive(Debug, Clone, Default)]
pub struct Published {
    /// The group's totals.
    pub counters: Counters,
    /// The number of keys in the slots that the group owns, per Redis database.
    pub databases: DatabaseCounts,
    /// The slots that the group owns.
    pub slots: Arc<SlotTable>,
    /// The group's migrations, policies, locks and archive hold.
    pub control: Arc<ControlState>,
    /// The replica's settings.
    pub config: Arc<Config>,
    pub pins: Arc<ChunkPins>,
    pub evictor: Arc<Evictor>,
    pub estimates: Arc<Estimates>,
    /// [`Config::random_seed`] plus the number of calls to [`super::Txn::random`] on this replica.
    pub random_draws: Arc<AtomicU64>,
    /// The last [unique time](super::Txn::unique_time_us) of this replica, in microseconds on the group clock.
    pub last_unique_us: Arc<AtomicU64>,
    /// The number of rows that reads from snapshots have visited on this replica.
    pub rows_read: Arc<AtomicU64>,
}

/// The results of `PFCOUNT`, by the version and the checksum of the key. Redis writes them into the value instead.
#[derive(Debug)]
pub struct Estimates(pub quick_cache::sync::Cache<(u64, u32), i64>);

impl Default for Estimates {
    fn default() -> Estimates {
        Estimates(quick_cache::sync::Cache::new(4096))
    }
}

impl Published {
    /// Returns the number of records that are not dead, including those of slots that are being imported or purged.
    pub fn live_records(&self) -> u64 {
        self.counters.keys.saturating_sub(self.databases.total().dead.unsigned_abs())
    }

    /// Describes the databases that have data or a policy in the group's slots, sorted by number.
    pub fn database_reports(&self) -> Vec<DatabaseReport> {
        let counts = &self.databases;
        let mut numbers: BTreeSet<u8> = counts.iter().map(|(number, _)| number).collect();
        numbers.extend(self.control.databases.keys().filter(|number| owns_part_of(&self.slots, **number)));
        let describe = |number| {
            let count = counts.get(number);
            // A drop is complete once the next owner of the number inherits no rows.
            let dead = if self.control.policy(number).dropping { count.dead } else { 0 };
            DatabaseReport {
                number,
                keys: (count.keys + dead).unsigned_abs(),
                bytes: count.bytes.unsigned_abs(),
                upload_bytes: count.uploading.unsigned_abs(),
                evicted_keys: count.evicted.unsigned_abs(),
                revision: self.control.policy(number).revision,
            }
        };
        numbers.into_iter().map(describe).collect()
    }

    /// Whether the group was promoted and has not adopted its slots yet. It does not serve clients until it has.
    pub fn awaits_slots(&self) -> bool {
        self.control.migrations.awaits_slots(self.config.promoted_incarnation)
    }

    /// Checks that the group knows which slots it owns.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Migrating`] if it [awaits them](Published::awaits_slots).
    pub fn check_adopted(&self) -> Result<()> {
        if !self.awaits_slots() {
            return Ok(());
        }
        let detail = "this group is waiting for its slot assignment after a promotion";
        Err(Error::new(ErrorCode::Migrating, detail)
            .outcome(ErrorOutcome::NotExecuted)
            .hint("retry in a moment; if the error persists, check that a master is running"))
    }

    /// Checks that the group serves `slot`.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Moved`] if it does not own the slot, [`ErrorCode::Migrating`] if the slot is frozen.
    #[cfg(feature = "internals")]
    pub fn check_serves(&self, slot: u16) -> Result<()> {
        self.check_adopted()?;
        if self.slots.owner(slot).is_none() {
            return Err(not_owner(slot));
        }
        if self.control.migrations.is_slot_frozen(slot) { Err(migrating(slot)) } else { Ok(()) }
    }
}

/// Returns the head that corresponds to a member's applied state.
pub fn head(applied: &Published) -> Head {
    let migrations = &applied.control.migrations;
    let outgoing = migrations.outgoing.as_ref().map_or(0, |outgoing| outgoing.id);
    Head {
        incarnation: migrations.incarnation(),
        index: applied.counters.index,
        version: applied.counters.version,
        slots: applied.slots.assigned_slots(),
        frozen: migrations.frozen_slots(),
        departure: migrations.departure(),
        migrations: (outgoing, migrations.incoming.as_ref().map_or(0, |incoming| incoming.id)),
        ownership_period: migrations.ownership_period,
        database_periods: migrations.database_periods.clone(),
    }
}
