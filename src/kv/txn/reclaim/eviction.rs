//! Evicts the keys of a database that have not been used for long.
//!
//! This is a variant of CLOCK (Corbató, 1968). A *sweep* passes over the records in key order, lap after lap. A key's
//! *last use* is its version, or the version counter at its last remembered read. Each lap samples the last uses of the
//! keys that it keeps, and their first quartile is the *horizon* of the next lap, which evicts the keys that have not
//! been used since. With `volatile-lru`, the sweep passes over the expiry index instead.
//! `docs/decisions/eviction.md` has the alternatives.

use super::recent_reads::RecentReads;
use crate::api::Eviction;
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

/// The number of rows in one scan.
const WINDOW_ROWS: usize = 256;
/// If the sweep has found no victim for this many milliseconds, it evicts the oldest keys that it has seen, so that a
/// writer never waits for a whole lap.
const MAX_FRUITLESS_MS: u64 = 1000;
/// The rows of those keys take up to this many bytes.
const MAX_CANDIDATE_BYTES: usize = 128 << 10;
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
    /// Which keys it passes over.
    eviction: Eviction,
    /// The row at which the next scan starts.
    hand: Vec<u8>,
    horizon: u64,
    victims: BTreeSet<Victim>,
    adjacent_victims: usize,
    /// When the search for the next victim began, on the group clock.
    searching_since: Option<u64>,
    /// The oldest keys that this search has kept, and the size of their rows.
    candidates: BTreeSet<Victim>,
    candidate_bytes: usize,
    /// The number of keys that this lap has kept, and a uniform sample of their last uses.
    kept: u64,
    sample: Vec<u64>,
}

impl Sweep {
    /// Scans the next rows of `database` for victims. Returns whether that has completed a lap.
    fn advance(&mut self, txn: &Txn<'_>, database: u8) -> Result<bool, Failure> {
        let searching_since = *self.searching_since.get_or_insert(txn.now());
        let is_lap_complete = self.scan(txn, database)?;
        if is_lap_complete {
            self.sample.sort_unstable();
            self.horizon = self.sample.get(self.sample.len() / 4).copied().unwrap_or(0);
            self.sample.clear();
            self.kept = 0;
        }
        if self.victims.is_empty() && txn.now() - searching_since.min(txn.now()) >= MAX_FRUITLESS_MS {
            // The newer half is too likely to be in use.
            let count = self.candidates.len().div_ceil(2);
            self.victims = std::mem::take(&mut self.candidates).into_iter().take(count).collect();
        }
        if !self.victims.is_empty() {
            self.end_search();
        }
        Ok(is_lap_complete)
    }

    fn end_search(&mut self) {
        self.searching_since = None;
        self.candidates.clear();
        self.candidate_bytes = 0;
    }

    fn scan(&mut self, txn: &Txn<'_>, database: u8) -> Result<bool, Failure> {
        let ranges = if self.eviction == Eviction::Volatile {
            vec![(txn.environment.expiry_cursors.start(database), keys::expiries_from(database, u64::MAX))]
        } else {
            keys::database_ranges(database)
        };
        let hand = std::mem::take(&mut self.hand);
        let mut rows = 0;
        let mut victim_bytes = 0;
        for (from, to) in ranges {
            txn.scan(from.as_slice().max(&hand), &to, |row, value| {
                if let Some((key, meta)) = txn.scanned_key(row, value)?
                    && txn.may_evict(self.eviction, key, &meta)
                {
                    let last_use = txn.last_use(key, &meta);
                    if last_use <= self.horizon && self.adjacent_victims < MAX_ADJACENT_VICTIMS {
                        self.victims.insert(Victim { last_use, row: keys::record(key) });
                        self.adjacent_victims += 1;
                        victim_bytes += key.len();
                    } else {
                        self.keep(key, last_use, txn.random());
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
        Ok(true)
    }

    fn keep(&mut self, key: &[u8], last_use: u64, random: u64) {
        // Reservoir sampling (Vitter, 1985).
        self.kept += 1;
        if self.sample.len() < SAMPLE_SIZE {
            self.sample.push(last_use);
        } else if let Some(sampled) = self.sample.get_mut((random % self.kept) as usize) {
            *sampled = last_use;
        }
        self.adjacent_victims = 0;

        let is_full = self.candidate_bytes >= MAX_CANDIDATE_BYTES;
        if is_full && self.candidates.last().is_some_and(|newest| newest.last_use <= last_use) {
            return;
        }
        let row = keys::record(key);
        let bytes = row.len();
        if self.candidates.insert(Victim { last_use, row }) {
            self.candidate_bytes += bytes;
        }
        if is_full && let Some(newest) = self.candidates.pop_last() {
            self.candidate_bytes -= newest.row.len();
        }
    }
}

impl Txn<'_> {
    /// Starts to remember reads, if the group serves `database` and may evict from it.
    pub(in crate::kv::txn) fn prepare_for_eviction(&self, database: u8) {
        if self.control().policy(database).evict.is_on() && self.serves(first_slot(database)) {
            self.environment
                .applied
                .evictor
                .reads
                .get_or_init(|| RecentReads::new(self.config().remembered_reads));
        }
    }

    #[inline(never)]
    pub(in crate::kv::txn) fn remember_read(&self, key: &Key) {
        if self.control().policy(key.database()).evict.is_on()
            && let Some(reads) = self.environment.applied.evictor.reads.get()
        {
            // A version of this transaction would lie in the future after a rollback.
            reads.record(key, self.initial_version);
        }
    }

    /// Takes one step to evict what writers have added to `database` beyond its limit. Returns whether more remains.
    pub fn evict_overshoot(&mut self, database: u8) -> Result<bool, Failure> {
        let Some(state) = self.limited(database) else { return Ok(false) };
        let bytes = self.evictable_bytes(database).saturating_sub(state.excess);
        Ok(self.evict(database, state.policy.evict, bytes)? < bytes)
    }

    /// Takes one step to evict all that `database` has beyond its limit. Returns whether more remains.
    pub(super) fn evict_excess(&mut self, database: u8) -> Result<bool, Failure> {
        let bytes = self.evictable_bytes(database);
        Ok(self.evict(database, self.control().policy(database).evict, bytes)? < bytes)
    }

    /// Keeps writers from taking back what `database` has lost of its excess.
    pub(super) fn lower_excess(&mut self, database: u8) {
        let Some(state) = self.limited(database) else { return };
        let count = self.count_of(database);
        // What the keys have lost may still be on the disk as garbage.
        let lowered = DatabaseState {
            excess: state.excess.min(state.overshoot(count)),
            excess_garbage: state.excess_garbage.max(state.excess).min(state.overshoot_with_garbage(count)),
            ..state
        };
        if lowered != state {
            self.control_mut().databases.insert(database, lowered);
        }
    }

    /// Returns how many bytes of keys the policy of `database` tells this group to evict now. A database that the
    /// group is still importing has no count, and so none.
    fn evictable_bytes(&mut self, database: u8) -> u64 {
        let Some(state) = self.limited(database) else { return 0 };
        let count = self.count_of(database);
        let is_held = self.control().is_frozen(database) || self.control().lock_of(database).is_some();
        if state.evicts(count) && !is_held { state.overshoot(count) } else { 0 }
    }

    /// Evicts keys until they add up to `bytes`, or the step is over. Returns their size.
    fn evict(&mut self, database: u8, eviction: Eviction, bytes: u64) -> Result<u64, Failure> {
        /// One lap is finished, the next finds a horizon, and the third must find a victim if there can be any.
        const MAX_FRUITLESS_LAPS: usize = 3;
        let mut sweeps = self.environment.applied.evictor.sweeps.lock();
        let sweep = sweeps.entry(database).or_default();
        if sweep.eviction != eviction {
            *sweep = Sweep { eviction, ..Sweep::default() };
        }
        if bytes == 0 {
            sweep.end_search();
        }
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
                fruitless_laps += usize::from(sweep.advance(self, database)?);
                continue;
            };
            // A victim is only a hint: the scan may have seen writes that were lost. The record decides.
            let Some((key, stored)) = keys::record_key(&row).zip(self.load(&row)?) else { continue };
            let is_used_again = self.last_use(key, &stored.meta) > last_use;
            if is_used_again || !self.may_evict(eviction, key, &stored.meta) || !self.serves(slot(key)) {
                continue;
            }
            let change = if is_expired(&stored.meta, self.now()) { Change::Expired } else { Change::Evicted };
            self.delete_record(key, &stored, change)?;
            removed += key.len() as u64 + stored.meta.logical_size();
            fruitless_laps = 0;
        }
        Ok(removed)
    }

    /// Returns the key and the metadata for a record or a row of the expiry index.
    fn scanned_key<'r>(&self, row: &'r [u8], value: &[u8]) -> Result<Option<(&'r [u8], Meta)>, Failure> {
        match keys::decode_expiry(row) {
            Some((_, key)) => Ok(self.load(&keys::record(key))?.map(|stored| (key, stored.meta))),
            None => Ok(Some((keys::record_key(row).unwrap_or_default(), record::decode_meta(value)?.0))),
        }
    }

    /// Returns whether the policy `eviction` permits deleting `key`, however long it has been unused.
    fn may_evict(&self, eviction: Eviction, key: &[u8], meta: &Meta) -> bool {
        let is_covered = match eviction {
            Eviction::Off => false,
            Eviction::AllKeys => true,
            // A TTL on the fields of a hash is not enough.
            Eviction::Volatile => meta.expires.is_some(),
        };
        is_covered && !self.is_being_staged(key, meta) && !self.control().is_dead(key, meta)
    }

    pub(super) fn is_step_over(&self) -> bool {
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
