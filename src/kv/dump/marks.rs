//! Remembers which keys a window of the logs has changed, and which of them were touched later. There can be too many for
//! memory, so they are kept in a temporary directory. Events have versions, so the groups can be read in any order.

use super::events::{Effect, KeyEvent};
use crate::api::SlotSet;
use crate::api::slots::{SLOT_COUNT, slot};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::eval::Snapshot;
use crate::kv::model::entry::{Flush, encoding_error};
use crate::kv::model::is_staging_key;
use crate::store::keys;
use crate::store::record::decode_meta;
use crate::store::scratch::ScratchState;
use crate::store::state::{WriteBatch, try_scan};
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;
use std::path::Path;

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
    is_touched_later: bool,
}

impl Mark {
    fn follow(&mut self, event: KeyEvent<'_>) {
        if event.version > self.last_version {
            self.last_version = event.version;
            self.is_removed = event.effect.is_removal();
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
    flushes: Flushes,
    later_flushes: Flushes,
    /// The number of changed keys in each slot.
    counts: Vec<u64>,
}

impl Marks {
    pub fn new(dir: &Path) -> Result<Marks> {
        let rows = ScratchState::create(dir)?;
        Ok(Marks {
            rows,
            flushes: Flushes::new(),
            later_flushes: Flushes::new(),
            counts: vec![0; SLOT_COUNT.into()],
        })
    }

    fn get(&self, key: &[u8]) -> Result<Option<Mark>> {
        self.rows.state().get(&keys::record(key))?.map(|row| Mark::decode(&row)).transpose()
    }

    fn put(&self, key: &[u8], mark: Mark) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.put(keys::record(key), postcard::to_allocvec(&mark).map_err(encoding_error)?);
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
        try_scan(
            |visit| before.view.scan(keys::RECORDS.0, keys::RECORDS.1, visit),
            |row, record| {
                let key = keys::record_key(row).unwrap_or_default();
                let is_flushed = slots.contains(slot(key))
                    && self.flushes.last(slot(key)) > 0
                    && !before.published.control.is_dead(key, &decode_meta(record)?.0);
                if is_flushed && selects(key) && !is_staging_key(key) && self.get(key)?.is_none() {
                    self.counts[usize::from(slot(key))] += 1;
                    self.put(key, Mark { is_changed: true, ..Mark::default() })?;
                }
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

    /// Visits the changed keys of `slots` in byte order, except those that the window has left evicted.
    pub fn for_each(&self, slots: &SlotSet, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        try_scan(
            |visit| self.rows.state().scan(keys::RECORDS.0, keys::RECORDS.1, visit),
            |row, mark| {
                let key = keys::record_key(row).unwrap_or_default();
                let mark = Mark::decode(mark)?;
                if slots.contains(slot(key)) && mark.is_changed && !mark.is_evicted {
                    visit(key)?;
                }
                Ok(ControlFlow::Continue(()))
            },
        )
    }

    /// Returns whether the window includes `event`, or a later one of its key.
    pub fn covers(&self, event: KeyEvent<'_>) -> Result<bool> {
        Ok(self.get(event.key)?.is_some_and(|mark| mark.version >= event.version))
    }

    /// Adds an event after the window. The writes of an undo do not touch a key, so that it can be reverted and run again.
    pub fn add_later(&mut self, event: KeyEvent<'_>) -> Result<()> {
        let Some(mut mark) = self.get(event.key)? else { return Ok(()) };
        if mark.is_touched_later || event.version <= mark.version {
            return Ok(());
        }
        mark.is_touched_later = event.effect.is_requested() && event.undo.is_none();
        mark.follow(event);
        self.put(event.key, mark)
    }

    pub fn add_later_flush(&mut self, flush: &Flush) {
        self.later_flushes.add(flush);
    }

    /// Returns whether a client has written or flushed a changed key after the window.
    pub fn is_touched_later(&self, key: &[u8]) -> Result<bool> {
        let mark = self.get(key)?.unwrap_or_default();
        let was_present = !mark.is_removed && self.flushes.last(slot(key)) <= mark.last_version;
        Ok(mark.is_touched_later || was_present && self.later_flushes.last(slot(key)) > mark.last_version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_does_not_turn_a_change_into_a_deletion() {
        let dir = tempfile::tempdir().unwrap();
        let mut marks = Marks::new(dir.path()).unwrap();
        for (key, effect, version) in [
            ("evicted", Effect::Changed, 1),
            ("evicted", Effect::Evicted, 2),
            ("refilled", Effect::Created, 4),
            ("refilled", Effect::Evicted, 3),
        ] {
            marks.add(KeyEvent { key: key.as_bytes(), effect, version, undo: None }).unwrap();
        }
        let mut visited = Vec::new();
        let visit = |key: &[u8]| {
            visited.push(key.to_vec());
            Ok(())
        };
        marks.for_each(&SlotSet::all(), visit).unwrap();
        assert_eq!(visited, [b"refilled".to_vec()]);
    }
}
