//! Evicts the keys of a database that have not been used for long, and empties databases that are being dropped.
//!
//! This is a variant of CLOCK (Corbató, 1968). A *sweep* passes over the records in key order, lap after lap. A key's
//! *last use* is its version, or the version counter at its last remembered read. Each lap samples the last uses of the
//! keys that it keeps, and their first quartile is the *horizon* of the next lap, which evicts the keys that have not
//! been used since. `docs/decisions/eviction.md` has the alternatives.

use super::recent_reads::RecentReads;
use crate::api::slots::slot;
use crate::kv::model::entry::Change;
use crate::kv::model::{DatabaseState, Failure, Key, first_slot, is_staging_key};
use crate::kv::txn::{Txn, is_expired};
use crate::store::keys;
use crate::store::record::{self, Meta};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::OnceLock;

/// The number of rows in one scan. If this many in a row are newer than the horizon, the oldest of them is evicted, so
/// that a writer never waits for a whole lap.
const WINDOW_ROWS: usize = 256;
/// A scan ends once the rows of its victims take this many bytes.
const MAX_VICTIM_BYTES: usize = 8 << 10;
/// The number of last uses from which a horizon is chosen.
const SAMPLE_SIZE: usize = 128;
/// After this many adjacent victims, one key is left for the next lap. The store cannot interrupt a scan between two
/// live rows, however many tombstones separate them.
const MAX_ADJACENT_VICTIMS: usize = 1024;
/// A step ends once it has added this many bytes to the log entry.
const MAX_STEP_BYTES: u64 = 512 << 10;
/// A staging key is not evicted for this many milliseconds after a write, because its restore would fail.
const STAGING_GRACE_MS: u64 = 60_000;

/// What a leader knows about the use of keys. Losing it only makes the choice of victims worse for a while.
#[derive(Debug, Default)]
pub struct Evictor {
    /// Allocated once this replica leads a database that evicts.
    reads: OnceLock<RecentReads>,
    sweeps: Mutex<BTreeMap<u8, Sweep>>,
}

impl Evictor {
    /// Returns whether any reads may have to be remembered.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.reads.get().is_some()
    }
}

/// A record that is evicted unless it is used again first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Victim {
    last_use: u64,
    row: Vec<u8>,
}

#[derive(Debug, Default)]
struct Sweep {
    /// The row at which the next scan starts.
    hand: Vec<u8>,
    horizon: u64,
    victims: BTreeSet<Victim>,
    adjacent_victims: usize,
    /// The number of keys that were kept since the last victim, and the oldest of them.
    adjacent_kept: usize,
    oldest_kept: Option<Victim>,
    /// The number of keys that this lap has kept, and a uniform sample of their last uses.
    kept: u64,
    sample: Vec<u64>,
}

impl Sweep {
    /// Scans the next records of `database` for victims. Returns whether that has completed a lap.
    fn advance(&mut self, txn: &Txn<'_>, database: u8, is_dropping: bool) -> Result<bool, Failure> {
        let hand = std::mem::take(&mut self.hand);
        let mut rows = 0;
        let mut victim_bytes = 0;
        for (from, to) in keys::database_ranges(database) {
            txn.scan(from.as_slice().max(&hand), &to, |row, value| {
                let key = keys::record_key(row).unwrap_or_default();
                let (meta, _) = record::decode_meta(value)?;
                if is_dropping || !txn.is_being_staged(key, &meta) {
                    let last_use = txn.last_use(key, &meta);
                    if (is_dropping || last_use <= self.horizon)
                        && self.adjacent_victims < MAX_ADJACENT_VICTIMS
                    {
                        self.choose(Victim { last_use, row: row.to_vec() });
                        victim_bytes += row.len();
                    } else {
                        self.keep(row, last_use, txn.random());
                    }
                }
                rows += 1;
                if rows < WINDOW_ROWS && victim_bytes < MAX_VICTIM_BYTES && !txn.is_step_over() {
                    return Ok(ControlFlow::Continue(()));
                }
                self.hand = [row, &[0]].concat();
                Ok(ControlFlow::Break(()))
            })?;
            if !self.hand.is_empty() {
                return Ok(false);
            }
        }
        self.sample.sort_unstable();
        self.horizon = self.sample.get(self.sample.len() / 4).copied().unwrap_or(0);
        self.sample.clear();
        self.kept = 0;
        Ok(true)
    }

    fn choose(&mut self, victim: Victim) {
        self.victims.insert(victim);
        self.adjacent_victims += 1;
        self.adjacent_kept = 0;
        self.oldest_kept = None;
    }

    fn keep(&mut self, row: &[u8], last_use: u64, random: u64) {
        // Reservoir sampling (Vitter, 1985).
        self.kept += 1;
        if self.sample.len() < SAMPLE_SIZE {
            self.sample.push(last_use);
        } else if let Some(sampled) = self.sample.get_mut((random % self.kept) as usize) {
            *sampled = last_use;
        }

        self.adjacent_victims = 0;
        self.adjacent_kept += 1;
        if self.oldest_kept.as_ref().is_none_or(|oldest| last_use < oldest.last_use) {
            self.oldest_kept = Some(Victim { last_use, row: row.to_vec() });
        }
        if self.adjacent_kept >= WINDOW_ROWS
            && let Some(oldest) = self.oldest_kept.take()
        {
            self.choose(oldest);
        }
    }
}

impl Txn<'_> {
    /// Starts to remember reads, if the group serves `database` and may evict from it.
    pub(in crate::kv::txn) fn prepare_for_eviction(&self, database: u8) {
        if self.control().policy(database).evict && self.serves(first_slot(database)) {
            self.environment
                .applied
                .evictor
                .reads
                .get_or_init(|| RecentReads::new(self.config().remembered_reads));
        }
    }

    #[inline(never)]
    pub(in crate::kv::txn) fn remember_read(&self, key: &Key) {
        if self.control().policy(key.database()).evict
            && let Some(reads) = self.environment.applied.evictor.reads.get()
        {
            reads.record(key, self.counters().version);
        }
    }

    /// Takes one step to evict what writers have added to `database` beyond its limit. Returns whether more remains.
    pub fn evict_overshoot(&mut self, database: u8) -> Result<bool, Failure> {
        let Some(state) = self.limited(database) else { return Ok(false) };
        let bytes = self.removable_bytes(database).saturating_sub(state.excess);
        Ok(self.remove_keys(database, state, bytes)? < bytes)
    }

    /// Takes one step to shrink `database` if it is above its limit or is being dropped. Returns whether to continue.
    pub(super) fn shrink_database(&mut self, database: u8) -> Result<bool, Failure> {
        let Some(state) = self.limited(database) else { return Ok(false) };
        // The deletions would keep a migration from catching up.
        let is_throttled =
            self.active_throttle().is_some() && self.migrations().records_changes_to(first_slot(database));
        let bytes = if is_throttled { 0 } else { self.removable_bytes(database) };
        let removed = if bytes > 0 { self.remove_keys(database, state, bytes)? } else { 0 };
        if removed > 0 && removed >= bytes && state.policy.dropping {
            self.request_compaction();
        }

        // Writers must not take back what the database has lost of its excess.
        if let Some(state) = self.limited(database) {
            let excess = state.overshoot(self.count_of(database));
            if excess < state.excess {
                self.control_mut().databases.insert(database, DatabaseState { excess, ..state });
            }
        }
        Ok(removed < bytes)
    }

    /// Returns how many bytes of keys the policy of `database` tells this group to remove now. A database that the
    /// group is still importing has no count, and so none.
    fn removable_bytes(&mut self, database: u8) -> u64 {
        let Some(state) = self.limited(database) else { return 0 };
        if self.control().is_frozen(database) || self.control().lock_of(database).is_some() {
            return 0;
        }
        let count = self.count_of(database);
        let key_bytes = count.key_bytes().unsigned_abs();
        if state.policy.dropping {
            key_bytes
        } else if state.policy.evict {
            state.overshoot(count).min(key_bytes)
        } else {
            0
        }
    }

    /// Removes keys until they add up to `bytes`, or the step is over. Returns their size.
    fn remove_keys(&mut self, database: u8, state: DatabaseState, bytes: u64) -> Result<u64, Failure> {
        /// One lap is finished, the next finds a horizon, and the third must find a victim if there can be any.
        const MAX_FRUITLESS_LAPS: usize = 3;
        let mut sweeps = self.environment.applied.evictor.sweeps.lock();
        let sweep = sweeps.entry(database).or_default();
        let mut removed = 0;
        let mut fruitless_laps = 0;
        for turn in 0..self.config().step_rows {
            if removed >= bytes || turn > 0 && self.is_step_over() {
                break;
            }
            let Some(Victim { last_use, row }) = sweep.victims.pop_first() else {
                if fruitless_laps == MAX_FRUITLESS_LAPS {
                    break;
                }
                fruitless_laps += usize::from(sweep.advance(self, database, state.policy.dropping)?);
                continue;
            };
            let Some((key, stored)) = keys::record_key(&row).zip(self.load(&row)?) else { continue };
            let is_used_again = !state.policy.dropping && self.last_use(key, &stored.meta) > last_use;
            if is_used_again || !self.serves(slot(key)) {
                continue;
            }
            if state.policy.dropping {
                self.without_notifications(|txn| txn.delete_record(key, &stored, Change::Delete))?;
            } else if is_expired(&stored.meta, self.now()) {
                self.delete_record(key, &stored, Change::Expired)?;
            } else {
                self.delete_record(key, &stored, Change::Evicted)?;
            }
            removed += key.len() as u64 + stored.meta.logical_size();
            fruitless_laps = 0;
        }
        Ok(removed)
    }

    fn is_step_over(&self) -> bool {
        self.overlay.pending_bytes() >= MAX_STEP_BYTES
            || self.budget.spent_us() >= self.environment.turn_us / 2
    }

    fn last_use(&self, key: &[u8], meta: &Meta) -> u64 {
        if is_expired(meta, self.now()) {
            return 0;
        }
        let reads = self.environment.applied.evictor.reads.get();
        meta.version.max(reads.map_or(0, |reads| reads.last_read(key)))
    }

    fn is_being_staged(&self, key: &[u8], meta: &Meta) -> bool {
        is_staging_key(key) && self.wall_clock().abs_diff(meta.modified) < STAGING_GRACE_MS
    }
}
