//! The committed changes of every key, and checks that compare a watcher's events with those changes.
//!
//! The history is derived from the rows written when an entry is applied, not from the tags that the change feed
//! reads. Every write to a record in a slot that the group owns is a change.

use crate::cluster::watch_feed::RetentionGuarantee;
use catstore::internals::kv::Published;
use catstore::internals::kv::changes::{ChangeKind, Filter, KeyChange};
use catstore::internals::store::keys::record_key;
use catstore::internals::store::record::{Meta, ValueType, checksum, decode_meta};
use catstore::internals::store::state::WriteBatch;
use catstore_client::api::slots::slot;
use std::collections::BTreeMap;

/// What an entry did to a key.
#[derive(Debug, Clone)]
enum Outcome {
    Stored(Meta),
    Removed,
    /// The database was flushed. No change event represents this, so a watcher must be reset.
    Cleared,
}

#[derive(Debug, Clone)]
struct Committed {
    group: u32,
    index: u64,
    outcome: Outcome,
}

impl Committed {
    fn is_cleared(&self) -> bool {
        matches!(self.outcome, Outcome::Cleared)
    }

    fn stored(&self) -> Option<&Meta> {
        if let Outcome::Stored(meta) = &self.outcome { Some(meta) } else { None }
    }
}

/// What is known about one group's log.
#[derive(Debug, Default, Clone, Copy)]
pub struct GroupLog {
    /// The highest index that any member has applied.
    pub applied: u64,
    /// The last entry that was applied while the group owned a slot.
    pub last_index_with_slots: u64,
}

/// An offset into each key's list of changes.
pub type Offsets = BTreeMap<Vec<u8>, usize>;

/// The changes of all groups. Each key's changes are in commit order.
#[derive(Default)]
pub struct ChangeHistory {
    changes: BTreeMap<Vec<u8>, Vec<Committed>>,
    groups: BTreeMap<u32, GroupLog>,
    /// The records that migrations wrote, by group and log index.
    pub imported: BTreeMap<(u32, u64), (Vec<u8>, Meta)>,
    /// What each member must retain, by Raft ID.
    pub retention: BTreeMap<u64, RetentionGuarantee>,
}

impl ChangeHistory {
    /// Records the effect of an entry on the state `before`, unless another member has applied it already.
    pub fn record(
        &mut self,
        group: u32,
        index: u64,
        (before, after): (&Published, &Published),
        rows: &WriteBatch,
    ) {
        let log = self.groups.entry(group).or_default();
        if index <= log.applied {
            return;
        }
        log.applied = index;
        if !before.slots.assigned_slots().is_empty() {
            log.last_index_with_slots = index;
        }
        let owns = |key: &[u8]| before.slots.owner(slot(key)).is_some();
        for (key, value) in rows.changes.iter().filter_map(|(row, value)| Some((record_key(row)?, value))) {
            let meta = value.as_ref().map(|value| decode_meta(value).expect("a record has a header").0);
            if owns(key) {
                let outcome = meta.map_or(Outcome::Removed, Outcome::Stored);
                let changes = self.changes.entry(key.to_vec()).or_default();
                let is_swept = value.is_none() && changes.last().is_some_and(Committed::is_cleared);
                if !is_swept {
                    changes.push(Committed { group, index, outcome });
                }
            } else if let Some(meta) = meta {
                self.imported.insert((group, index), (key.to_vec(), meta));
            }
        }
        if after.control.floors != before.control.floors {
            for (key, changes) in self.changes.iter_mut().filter(|(key, _)| owns(key)) {
                if changes
                    .last()
                    .and_then(Committed::stored)
                    .is_some_and(|meta| after.control.is_dead(key, meta))
                {
                    changes.push(Committed { group, index, outcome: Outcome::Cleared });
                }
            }
        }
    }

    pub fn group(&self, group: u32) -> GroupLog {
        self.groups.get(&group).copied().unwrap_or_default()
    }

    /// Returns the number of changes to each key so far.
    pub fn now(&self) -> Offsets {
        self.changes.iter().map(|(key, changes)| (key.clone(), changes.len())).collect()
    }

    /// Returns the number of changes to each key up to the log `indexes`, which must be more recent than `earlier`.
    /// For groups that are not in `indexes`, only the changes included in `earlier` are counted.
    pub fn at(&self, indexes: &BTreeMap<u32, u64>, earlier: &Offsets) -> Offsets {
        let count = |(key, changes): (&Vec<u8>, &Vec<Committed>)| {
            let is_included = |count: &usize| match indexes.get(&changes[count - 1].group) {
                Some(index) => changes[count - 1].index <= *index,
                None => Some(count) <= earlier.get(key),
            };
            (key.clone(), (1..=changes.len()).rfind(is_included).unwrap_or(0))
        };
        self.changes.iter().map(count).collect()
    }

    /// Returns the last of the first `count` changes to `key`.
    fn nth_change(&self, key: &[u8], count: usize) -> Option<&Committed> {
        self.changes.get(key)?.get(count.checked_sub(1)?)
    }
}

/// A watcher's copy of the keys with a prefix.
pub struct Mirror {
    filter: Filter,
    /// The changes that precede the watch or have been delivered.
    seen: Offsets,
    /// The version of the last event of each key, and whether the key exists.
    latest: BTreeMap<Vec<u8>, (u64, bool)>,
}

impl Mirror {
    pub fn new(prefix: &[u8], start: Offsets) -> Mirror {
        Mirror { filter: Filter::prefix(prefix.to_vec()), seen: start, latest: BTreeMap::new() }
    }

    /// Applies an event from the initial listing, which must match the key's state when the watch started.
    pub fn apply_listed(&mut self, history: &ChangeHistory, event: &KeyChange) -> Result<(), String> {
        let expected = history.nth_change(&event.key, self.seen(&event.key));
        self.apply(event, expected)
    }

    /// Applies `event`, which must be the next change to its key. Returns whether the previous change was made by
    /// a different group.
    pub fn apply_change(&mut self, history: &ChangeHistory, event: &KeyChange) -> Result<bool, String> {
        let seen = self.seen(&event.key);
        let previous = history.nth_change(&event.key, seen);
        let expected = history.nth_change(&event.key, seen + 1);
        // In the rows, a transaction that creates and deletes a key looks like the sweep of its dead record.
        if event.kind == ChangeKind::Delete && previous.is_some_and(Committed::is_cleared) {
            return Ok(false);
        }
        self.apply(event, expected)?;
        self.seen.insert(event.key.to_vec(), seen + 1);
        let had_ttl = previous.and_then(Committed::stored).is_some_and(|meta| meta.expires.is_some());
        if event.kind == ChangeKind::Expire && !had_ttl {
            return Err(format!("received {event:?}, but the key had no TTL"));
        }
        Ok(previous.zip(expected).is_some_and(|(previous, next)| previous.group != next.group))
    }

    fn apply(&mut self, event: &KeyChange, expected: Option<&Committed>) -> Result<(), String> {
        let exists = event.kind == ChangeKind::Put;
        let matches = match expected.map(|change| &change.outcome) {
            Some(Outcome::Stored(meta)) => {
                // The checksum of a string that is stored in blocks does not cover its value.
                let is_intact =
                    |value: &[u8]| meta.value_type != ValueType::String || checksum(value) == meta.checksum;
                exists
                    && (event.version, event.size) == (meta.version, meta.size)
                    && event.value.as_deref().is_none_or(is_intact)
            }
            Some(Outcome::Removed) => !exists,
            Some(Outcome::Cleared) | None => false,
        };
        if !matches || !self.filter.matches(&event.key) {
            return Err(format!("received {event:?}, but the committed change is {expected:?}"));
        }
        match self.latest.insert(event.key.to_vec(), (event.version, exists)) {
            Some((version, _)) if version >= event.version => {
                Err(format!("received {event:?} after version {version}"))
            }
            _ => Ok(()),
        }
    }

    fn seen(&self, key: &[u8]) -> usize {
        self.seen.get(key).copied().unwrap_or(0)
    }

    /// Checks that the changes up to `offsets` have been delivered, and that the listing missed no key.
    pub fn check_reached(&self, history: &ChangeHistory, offsets: &Offsets) -> Result<(), String> {
        for (key, count) in offsets.iter().filter(|(key, _)| self.filter.matches(key)) {
            let seen = self.seen(key);
            // A listing leaves out keys that have expired but have not been removed yet.
            let is_permanent =
                |change: &&Committed| change.stored().is_some_and(|meta| meta.expires.is_none());
            let missed = if seen < *count {
                history.nth_change(key, seen + 1)
            } else if self.latest.contains_key(key) {
                None
            } else {
                history.nth_change(key, seen).filter(is_permanent)
            };
            if let Some(missed) = missed {
                return Err(format!("missed a change to {}: {missed:?}", key.escape_ascii()));
            }
        }
        Ok(())
    }

    /// Checks the copy against the records in the store.
    pub fn check_contents(&self, records: &BTreeMap<Vec<u8>, Meta>) -> Result<(), String> {
        let is_expected = |(key, meta): &(&Vec<u8>, &Meta)| {
            self.filter.matches(key) && (meta.expires.is_none() || self.latest.contains_key(*key))
        };
        let stored: Vec<_> =
            records.iter().filter(is_expected).map(|(key, meta)| (key, meta.version)).collect();
        let existing = self.latest.iter().filter(|(_, (_, exists))| *exists);
        let held: Vec<_> = existing.map(|(key, (version, _))| (key, *version)).collect();
        if held == stored { Ok(()) } else { Err(format!("ends with {held:?}, but the store has {stored:?}")) }
    }
}
