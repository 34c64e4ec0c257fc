//! Remembers which keys a window of the logs has changed, and what has happened to them since. There can be
//! too many for memory, so they are kept in a temporary directory. Events have versions, so the groups can be
//! read in any order.

use super::events::{Effect, KeyEvent};
use crate::api::slots::{SLOT_COUNT, slot};
use crate::api::{KeyType, SlotSet};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::eval::Snapshot;
use crate::kv::model::entry::{Flush, UndoTag, encoding_error};
use crate::kv::model::is_staging_key;
use crate::kv::txn::is_expired;
use crate::kv::types::export::key_type;
use crate::store::bloom::BloomFilter;
use crate::store::keys;
use crate::store::record::decode_meta;
use crate::store::scratch::ScratchState;
use crate::store::state::{WriteBatch, try_scan};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::ops::ControlFlow;
use std::path::Path;

/// The largest layer of [`Marks::written_later`], in bytes. That is enough for four million keys.
const MAX_FILTER_BYTES: usize = 8 << 20;

/// A deletion that may be the ordinary work of an application, such as a finished job or a released lock.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Doubt {
    pub cause: DoubtCause,
    pub key_type: KeyType,
    /// In Unix milliseconds.
    pub time: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DoubtCause {
    Emptied,
    CreatedInWindow,
    /// The log has no state between its last write and its deletion.
    WrittenInSameEntry,
}

/// What has happened to a key since the window.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Since {
    /// Whether anyone has written it, including an undo.
    pub is_written: bool,
    /// Whether anyone may have set its deadline.
    pub has_new_deadline: bool,
    /// Whether a client other than an undo has written or flushed it. The next two also ignore undos.
    pub is_touched: bool,
    /// Whether it has been created, or replaced by another key.
    pub is_recreated: bool,
    /// Whether it has been removed or replaced, other than by losing its last element.
    pub is_deleted: bool,
    /// Whether an undo of this window has put all of it back, and a client has written it afterwards.
    pub is_repaired: bool,
    /// Like `is_repaired`, but that undo has only added the elements of a deleted collection to its successor.
    pub is_merged: bool,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct Mark {
    /// Otherwise the key was only evicted, so that no flush has removed it.
    is_changed: bool,
    /// The version of its last event in the window, and of its last event so far.
    version: u64,
    last_version: u64,
    /// Whether the last event has removed it.
    is_removed: bool,
    /// Whether its last event in the window is an eviction, which leaves nothing of the changes to undo.
    is_evicted: bool,
    /// The version of its first creation in the window, if only deletions are selected.
    created: Option<u64>,
    doubt: Option<Doubt>,
    since: Since,
    /// The versions of the last writes since the window, by a client and by an undo.
    client_version: u64,
    undo_version: u64,
    /// What that undo has done for this window.
    repair: Repair,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Repair {
    #[default]
    None,
    /// It has put the whole key back, as this undo would.
    PutBack,
    Merged,
}

impl Repair {
    /// Returns what `event`, a write of the undo `earlier`, has done for the undo `own`.
    fn of(event: KeyEvent<'_>, earlier: UndoTag, own: UndoTag) -> Repair {
        // A key that has returned to just before its deletion still has the other damage of the period.
        let is_same_goal = earlier.since <= own.since && (own.is_of_deletions || !earlier.is_of_deletions);
        if !is_same_goal || event.is_partial {
            return Repair::None;
        }
        match event.effect {
            Effect::Created | Effect::Replaced => Repair::PutBack,
            Effect::Changed if event.key_type == KeyType::String => Repair::PutBack,
            // A deadline comes before the elements of its key, which an interrupted undo may not have reached.
            Effect::Changed if !event.may_set_deadline => Repair::Merged,
            _ => Repair::None,
        }
    }
}

impl Mark {
    fn follow(&mut self, event: KeyEvent<'_>) {
        if event.version > self.last_version {
            self.last_version = event.version;
            self.is_removed = event.effect.is_removal();
        }
    }

    /// Adds an event after the window of the undo `own`.
    fn add_later(&mut self, event: KeyEvent<'_>, own: UndoTag) {
        self.follow(event);
        let is_new_key = matches!(event.effect, Effect::Created | Effect::Replaced);
        let is_changed = event.effect == Effect::Changed;
        self.since.is_written |= event.effect.is_requested();
        self.since.has_new_deadline |= is_new_key || is_changed && event.may_set_deadline;
        if let Some(undo) = event.undo {
            if event.version > self.undo_version {
                self.undo_version = event.version;
                self.repair = Repair::of(event, undo, own);
            }
            return;
        }
        self.since.is_recreated |= is_new_key;
        self.since.is_deleted |=
            event.effect == Effect::Replaced || event.effect.is_removal() && event.effect != Effect::Emptied;
        if event.effect.is_requested() {
            self.since.is_touched = true;
            self.client_version = self.client_version.max(event.version);
        }
    }

    fn decode(row: &[u8]) -> Result<Mark> {
        postcard::from_bytes(row).map_err(|_| Error::new(ErrorCode::Io, "a temporary file is damaged"))
    }
}

/// The version of the last flush of each slot, or 0.
struct Flushes(Vec<u64>);

impl Flushes {
    fn new() -> Flushes {
        Flushes(vec![0; SLOT_COUNT.into()])
    }

    fn add(&mut self, flush: &Flush) {
        for slot in flush.emptied_slots().iter().map(usize::from) {
            self.0[slot] = self.0[slot].max(flush.version);
        }
    }

    fn last(&self, slot: u16) -> u64 {
        self.0[usize::from(slot)]
    }
}

/// All events of the window must be added before any later one. Methods fail only if the temporary files do.
pub struct Marks {
    rows: ScratchState,
    /// Describes the window. Its ID is not used.
    own: UndoTag,
    /// A hash of the key and the name of each element that an undo of this window has written.
    undone_elements: HashSet<u128>,
    flushes: Flushes,
    later_flushes: Flushes,
    /// The keys that have an event after the window. Most have none, and their marks need not be read again.
    written_later: BloomFilter,
    /// The number of changed keys in each slot.
    counts: Vec<u64>,
}

impl Marks {
    pub fn new(dir: &Path, own: UndoTag) -> Result<Marks> {
        let rows = ScratchState::create(dir)?;
        let written_later = BloomFilter::new(MAX_FILTER_BYTES);
        written_later.mark_complete();
        Ok(Marks {
            rows,
            own,
            undone_elements: HashSet::new(),
            flushes: Flushes::new(),
            later_flushes: Flushes::new(),
            written_later,
            counts: vec![0; SLOT_COUNT.into()],
        })
    }

    fn get(&self, key: &[u8]) -> Result<Option<Mark>> {
        self.rows.state().get(&keys::record(key))?.map(|row| Mark::decode(&row)).transpose()
    }

    fn put(&self, key: &[u8], mark: Mark) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.put(keys::record(key), postcard::to_vec(&mark).map_err(encoding_error)?);
        self.rows.state().write_owned(batch)
    }

    /// Adds an event of the window.
    pub fn add(&mut self, event: KeyEvent<'_>) -> Result<()> {
        let known = self.get(event.key)?;
        if known.is_none() && !event.effect.is_requested() && event.effect != Effect::Evicted {
            return Ok(());
        }
        let mut mark = known.unwrap_or_default();
        if event.effect.is_requested() && !mark.is_changed {
            mark.is_changed = true;
            self.counts[usize::from(slot(event.key))] += 1;
        }
        if event.version >= mark.version {
            mark.version = event.version;
            mark.is_evicted = event.effect == Effect::Evicted;
        }
        mark.follow(event);
        self.put(event.key, mark)
    }

    /// Adds a flush of the window. It does not name its keys, so call [`Marks::add_flushed_keys`] too.
    pub fn add_flush(&mut self, flush: &Flush) {
        self.flushes.add(flush);
    }

    /// Adds the keys of `slots` that existed `before` the window and were flushed, if `selects` accepts them.
    pub fn add_flushed_keys(
        &mut self,
        before: &Snapshot,
        slots: &SlotSet,
        selects: impl Fn(&[u8]) -> bool,
    ) -> Result<()> {
        if !self.has_flush(slots) {
            return Ok(());
        }
        for_each_key(before, slots, |key, _| {
            if self.flushes.last(slot(key)) > 0 && selects(key) && self.get(key)?.is_none() {
                self.counts[usize::from(slot(key))] += 1;
                self.put(key, Mark { is_changed: true, ..Mark::default() })?;
            }
            Ok(())
        })
    }

    /// Notes that the window has created a key. All creations must be added before any deletion.
    pub fn add_creation(&mut self, event: KeyEvent<'_>) -> Result<()> {
        let mark = self.get(event.key)?.unwrap_or_default();
        if mark.created.is_some_and(|first| first < event.version) {
            return Ok(());
        }
        self.put(event.key, Mark { created: Some(event.version), ..mark })
    }

    /// Adds the deletion of `key` at `version`. Returns whether it can be
    /// reverted, in which case the window of this key ends here. That holds for one deletion of a key at
    /// most, because any further one follows a creation.
    pub fn add_deletion(&mut self, key: &[u8], version: u64, deletion: Deletion) -> Result<bool> {
        let mark = self.get(key)?.unwrap_or_default();
        let is_new = mark.created.is_some_and(|created| created < version);
        let Some(cause) = deletion.doubt.or(is_new.then_some(DoubtCause::CreatedInWindow)) else {
            let deleted = Mark { is_changed: true, version, last_version: version, is_removed: true, ..mark };
            return self.put(key, deleted).map(|()| true);
        };
        // A busy queue is emptied all the time, which must not hide the moment when it was deleted.
        if mark.doubt.is_none_or(|known| known.cause == DoubtCause::Emptied && cause != known.cause) {
            let doubt = Doubt { cause, key_type: deletion.key_type, time: deletion.time };
            self.put(key, Mark { doubt: Some(doubt), ..mark })?;
        }
        Ok(false)
    }

    /// Visits the keys that have only doubtful deletions.
    pub fn for_each_doubt(&self, mut visit: impl FnMut(&[u8], Doubt) -> Result<()>) -> Result<()> {
        self.scan(|key, mark| match mark.doubt {
            Some(doubt) if !mark.is_changed => visit(key, doubt),
            _ => Ok(()),
        })
    }

    fn scan(&self, mut visit: impl FnMut(&[u8], Mark) -> Result<()>) -> Result<()> {
        try_scan(
            |visit| self.rows.state().scan(keys::RECORDS.0, keys::RECORDS.1, visit),
            |row, mark| {
                visit(keys::record_key(row).unwrap_or_default(), Mark::decode(mark)?)?;
                Ok(ControlFlow::Continue(()))
            },
        )
    }

    /// Returns whether the window has flushed any of `slots`.
    pub fn has_flush(&self, slots: &SlotSet) -> bool {
        slots.iter().any(|slot| self.flushes.last(slot) > 0)
    }

    /// Returns the number of changed keys in `slots`.
    pub fn count(&self, slots: &SlotSet) -> u64 {
        slots.iter().map(|slot| self.counts[usize::from(slot)]).sum()
    }

    /// Visits the changed keys of `slots` in byte order, except those that the window has left evicted. `visit` is also
    /// told whether a flush came after the last event of the key.
    pub fn for_each(&self, slots: &SlotSet, mut visit: impl FnMut(&[u8], bool) -> Result<()>) -> Result<()> {
        self.scan(|key, mark| {
            let slot = slot(key);
            if !slots.contains(slot) || !mark.is_changed || mark.is_evicted {
                return Ok(());
            }
            visit(key, self.flushes.last(slot) > mark.last_version)
        })
    }

    /// Returns whether the window includes `event`, or a later one of its key.
    pub fn covers(&self, event: KeyEvent<'_>) -> Result<bool> {
        Ok(self.get(event.key)?.is_some_and(|mark| mark.version >= event.version))
    }

    /// Adds an event that may be after the window of its key.
    pub fn add_later(&mut self, event: KeyEvent<'_>) -> Result<()> {
        let Some(mut mark) = self.get(event.key)? else { return Ok(()) };
        if !mark.is_changed || event.version <= mark.version {
            return Ok(());
        }
        mark.add_later(event, self.own);
        self.written_later.insert(event.key);
        self.put(event.key, mark)
    }

    pub fn add_later_flush(&mut self, flush: &Flush) {
        self.later_flushes.add(flush);
    }

    /// Notes that `undo` has written an element. An undo of a later window may have reverted one of this window.
    pub fn add_undone_element(&mut self, undo: UndoTag, key: &[u8], name: &[u8]) {
        if undo.since <= self.own.since {
            self.undone_elements.insert(element_hash(key, name));
        } else {
            self.undone_elements.remove(&element_hash(key, name));
        }
    }

    /// Returns whether an undo of this window has written an element already.
    pub fn is_undone(&self, key: &[u8], name: &[u8]) -> bool {
        !self.undone_elements.is_empty() && self.undone_elements.contains(&element_hash(key, name))
    }

    /// Returns what has happened since the window to `key`, which the window has changed.
    pub fn since(&self, key: &[u8]) -> Result<Since> {
        let flush = self.later_flushes.last(slot(key));
        // A flush cannot touch a key that the window has deleted, unless a later event has brought the key back.
        let may_be_flushed = flush > 0 && !self.own.is_of_deletions;
        if !may_be_flushed && self.written_later.is_definitely_absent(key) {
            return Ok(Since::default());
        }
        let mark = self.get(key)?.unwrap_or_default();
        let mut since = mark.since;
        if mark.client_version > mark.undo_version {
            since.is_repaired = mark.repair == Repair::PutBack;
            since.is_merged = mark.repair == Repair::Merged;
        }

        // A flush does not name its keys.
        let was_present = !mark.is_removed && self.flushes.last(slot(key)) <= mark.last_version;
        since.is_touched |= was_present && flush > mark.last_version;
        since.is_deleted |= since.is_touched && flush > mark.version;
        Ok(since)
    }
}

/// What the entry of a deletion says about it.
#[derive(Debug, Clone, Copy)]
pub struct Deletion {
    pub key_type: KeyType,
    /// In Unix milliseconds.
    pub time: u64,
    pub doubt: Option<DoubtCause>,
}

/// Visits the keys that `snapshot` has in `slots`, in byte order.
pub fn for_each_key(
    snapshot: &Snapshot,
    slots: &SlotSet,
    mut visit: impl FnMut(&[u8], KeyType) -> Result<()>,
) -> Result<()> {
    let published = &snapshot.published;
    try_scan(
        |visit| snapshot.view.scan(keys::RECORDS.0, keys::RECORDS.1, visit),
        |row, record| {
            let key = keys::record_key(row).unwrap_or_default();
            let (meta, _) = decode_meta(record)?;
            let is_hidden =
                published.control.is_dead(key, &meta) || is_expired(&meta, published.counters.clock);
            if slots.contains(slot(key)) && !is_hidden && !is_staging_key(key) {
                visit(key, key_type(meta.value_type))?;
            }
            Ok(ControlFlow::Continue(()))
        },
    )
}

fn element_hash(key: &[u8], name: &[u8]) -> u128 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&key.len().to_ne_bytes()).update(key).update(name);
    let mut hash = [0; 16];
    hasher.finalize_xof().fill(&mut hash);
    u128::from_ne_bytes(hash)
}
