//! Remembers which keys a window of the logs has changed, and what has happened to them since. There can be
//! too many for memory, so they are kept in a temporary directory. Events have versions, so the groups can be
//! read in any order.
//!
//! Each key has a [`Mark`], whose module gives an example. This one stores the marks, together with what is no event
//! of a single key: flushes, and the elements that clients have withdrawn or an earlier undo has written.

mod mark;

pub use self::mark::{Deletion, Doubt, DoubtCause, Repair, Since, Withdrawn};
use self::mark::{LastFlushes, Mark, Verdict};
use super::events::{Effect, KeyEvent};
use crate::api::SlotSet;
use crate::api::slots::split_database;
use crate::api::slots::{SLOT_COUNT, slot};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::entry::{Extent, MemberSpan};
use crate::kv::model::entry::{Flush, UndoTag, Withdrawal, encoding_error};
use crate::store::bloom::BloomFilter;
use crate::store::keys;
use crate::store::scratch::ScratchState;
use crate::store::state::{WriteBatch, try_scan};
use std::collections::HashSet;
use std::ops::ControlFlow;
use std::path::Path;

/// The largest layer of [`Marks::written_later`], in bytes. That is enough for four million keys.
const MAX_FILTER_BYTES: usize = 8 << 20;

/// The keys of a flush whose marks are written together. They take at most 16 MiB.
const FLUSHED_BATCH_KEYS: usize = 1024;
/// With more separate ranges removed from a sorted set, any of its members counts as withdrawn.
const MAX_WITHDRAWN_SPANS: usize = 64;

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
    /// The latest marks of the keys of a flush. They come in order, so they need not pass through the write buffer.
    flushed: WriteBatch,
    /// Describes the window. Its ID is not used.
    own: UndoTag,
    /// A hash of the key and the name of each element that an undo of this window has written.
    undone_elements: HashSet<u128>,
    flushes: Flushes,
    later_flushes: Flushes,
    /// The keys that have an event after the window. Most have none, and their marks need not be read again.
    written_later: BloomFilter,
    /// The number of keys in each slot that events have changed. It includes those that were evicted afterwards.
    counts: Vec<u64>,
}

impl Marks {
    pub fn new(dir: &Path, own: UndoTag) -> Result<Marks> {
        let rows = ScratchState::create(dir)?;
        let written_later = BloomFilter::new(MAX_FILTER_BYTES);
        written_later.mark_complete();
        Ok(Marks {
            rows,
            flushed: WriteBatch::default(),
            own,
            undone_elements: HashSet::new(),
            flushes: Flushes::new(),
            later_flushes: Flushes::new(),
            written_later,
            counts: vec![0; SLOT_COUNT.into()],
        })
    }

    fn get(&self, key: &[u8]) -> Result<Option<Mark>> {
        self.rows.state().get(&keys::record(key))?.map(|row| decode(&row)).transpose()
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
        let was_counted = mark.is_to_revert();
        mark.add(event);
        self.counts[usize::from(slot(event.key))] += u64::from(mark.is_to_revert() && !was_counted);
        self.put(event.key, mark)
    }

    /// Adds a flush of the window. It does not name its keys, so call [`Marks::add_flushed_key`] too.
    pub fn add_flush(&mut self, flush: &Flush) {
        self.flushes.add(flush);
    }

    /// Adds a key that existed before a period. Returns whether the period has flushed it, and has done nothing else to
    /// it. Such a key is left out of [`Marks::for_each`]. Call [`Marks::end_flushed_keys`] after the last one.
    pub fn add_flushed_key(&mut self, key: &[u8]) -> Result<bool> {
        if self.flushes.last(slot(key)) == 0 || self.get(key)?.is_some() {
            return Ok(false);
        }
        self.put_flushed(key, Mark::flushed()).map(|()| true)
    }

    /// Like [`Marks::add_deletion`], for each key of a flush. Call [`Marks::end_flushed_keys`] after the last one.
    pub fn add_flush_as_deletion(&mut self, key: &[u8], version: u64, deletion: Deletion) -> Result<bool> {
        let mut mark = self.get(key)?.unwrap_or_default();
        let is_revertible = mark.add_deletion(version, deletion);
        self.put_flushed(key, mark).map(|()| is_revertible)
    }

    fn put_flushed(&mut self, key: &[u8], mark: Mark) -> Result<()> {
        self.flushed.put(keys::record(key), postcard::to_vec(&mark).map_err(encoding_error)?);
        if self.flushed.changes.len() < FLUSHED_BATCH_KEYS { Ok(()) } else { self.end_flushed_keys() }
    }

    /// Makes the marks of the keys of a flush readable.
    pub fn end_flushed_keys(&mut self) -> Result<()> {
        self.rows.write_sorted(std::mem::take(&mut self.flushed))
    }

    /// Notes that the window has created a key. All creations must be added before any deletion.
    pub fn add_creation(&mut self, event: KeyEvent<'_>) -> Result<()> {
        let mut mark = self.get(event.key)?.unwrap_or_default();
        mark.add_creation(event.version);
        self.put(event.key, mark)
    }

    /// See [`Mark::add_deletion`].
    pub fn add_deletion(&mut self, key: &[u8], version: u64, deletion: Deletion) -> Result<bool> {
        let mut mark = self.get(key)?.unwrap_or_default();
        let is_revertible = mark.add_deletion(version, deletion);
        self.put(key, mark).map(|()| is_revertible)
    }

    /// Visits the keys that have only doubtful deletions.
    pub fn for_each_doubt(&self, mut visit: impl FnMut(&[u8], Doubt) -> Result<()>) -> Result<()> {
        self.scan(|key, mark| match mark.verdict {
            Verdict::Report(doubt) => visit(key, doubt),
            Verdict::Ignore | Verdict::Revert => Ok(()),
        })
    }

    fn scan(&self, mut visit: impl FnMut(&[u8], Mark) -> Result<()>) -> Result<()> {
        try_scan(
            |visit| self.rows.state().scan(keys::RECORDS.0, keys::RECORDS.1, visit),
            |row, mark| {
                visit(keys::record_key(row).unwrap_or_default(), decode(mark)?)?;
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

    /// Visits the keys of `slots` that events have changed, in byte order, except those that the window has
    /// left evicted. `visit` is also told whether a flush came after the last event of the key.
    pub fn for_each(&self, slots: &SlotSet, mut visit: impl FnMut(&[u8], bool) -> Result<()>) -> Result<()> {
        self.scan(|key, mark| {
            let slot = slot(key);
            if !slots.contains(slot) || !mark.is_to_revert() || mark.window_end == 0 {
                return Ok(());
            }
            visit(key, mark.precedes(self.flushes.last(slot)))
        })
    }

    /// Returns whether the window includes `event`, or a later one of its key.
    pub fn covers(&self, event: KeyEvent<'_>) -> Result<bool> {
        Ok(self.get(event.key)?.is_some_and(|mark| mark.window_end >= event.version))
    }

    /// Adds an event that may be after the window of its key.
    pub fn add_later(&mut self, event: KeyEvent<'_>) -> Result<()> {
        let Some(mut mark) = self.get(event.key)? else { return Ok(()) };
        if !mark.is_to_revert() || event.version <= mark.window_end {
            return Ok(());
        }
        mark.add_later(event, self.own);
        self.written_later.insert(event.key);
        self.put(event.key, mark)
    }

    /// Adds a withdrawal that may be after the window of its key.
    pub fn add_withdrawal(&mut self, Withdrawal { key, extent, version, .. }: &Withdrawal) -> Result<()> {
        if *extent != Extent::Prefix {
            return self.withdraw(key, extent, *version);
        }
        // As in a listing, a prefix selects from database 0 unless it names another.
        let database = split_database(key).0;
        let (from, to) = keys::records_with_prefix(key);
        try_scan(
            |visit| self.rows.state().scan(&from, &to, visit),
            |row, _| {
                let key = keys::record_key(row).unwrap_or_default();
                if split_database(key).0 == database {
                    self.withdraw(key, extent, *version)?;
                }
                Ok(ControlFlow::Continue(()))
            },
        )
    }

    fn withdraw(&self, key: &[u8], extent: &Extent, version: u64) -> Result<()> {
        let Some(mut mark) = self.get(key)? else { return Ok(()) };
        if !mark.is_to_revert() || version < mark.window_end.max(self.flushes.last(slot(key))) {
            return Ok(());
        }
        let mut batch = WriteBatch::default();
        match extent {
            Extent::Key | Extent::Prefix => mark.withdraw_key(),
            Extent::Elements(names) => {
                mark.withdraw_elements(Withdrawn::SomeElements);
                names.iter().for_each(|name| batch.put(withdrawn_row(key, name), Vec::new()));
            }
            Extent::Members(span) => {
                // A trim by time covers all earlier ones.
                let mut spans = self.withdrawn_spans(key)?;
                spans.retain(|earlier| !span.covers(earlier));
                spans.push(span.clone());
                let are_known = spans.len() <= MAX_WITHDRAWN_SPANS;
                mark.withdraw_elements(if are_known {
                    Withdrawn::SomeElements
                } else {
                    Withdrawn::Everything
                });
                spans.truncate(MAX_WITHDRAWN_SPANS);
                batch.put(spans_row(key), postcard::to_vec(&spans).map_err(encoding_error)?);
            }
        }
        self.rows.state().write_owned(batch)?;
        self.written_later.insert(key);
        self.put(key, mark)
    }

    fn withdrawn_spans(&self, key: &[u8]) -> Result<Vec<MemberSpan>> {
        let Some(row) = self.rows.state().get(&spans_row(key))? else { return Ok(Vec::new()) };
        postcard::from_bytes(&row).map_err(encoding_error)
    }

    /// Returns whether a client has asked to remove an element since the window, by its name or by a range.
    pub fn is_withdrawn(&self, key: &[u8], name: &[u8], score: Option<f64>) -> Result<bool> {
        if self.rows.state().get(&withdrawn_row(key, name))?.is_some() {
            return Ok(true);
        }
        let Some(score) = score else { return Ok(false) };
        Ok(self.withdrawn_spans(key)?.iter().any(|span| span.contains(name, score)))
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
        let slot = slot(key);
        let flushes =
            LastFlushes { in_window: self.flushes.last(slot), later: self.later_flushes.last(slot) };
        // A flush cannot touch a key that the window has deleted, unless a later event has brought the key back.
        let may_be_flushed = flushes.later > 0 && !self.own.is_of_deletions;
        if !may_be_flushed && self.written_later.is_definitely_absent(key) {
            return Ok(Since::default());
        }
        Ok(self.get(key)?.unwrap_or_default().since(flushes))
    }
}

fn decode(row: &[u8]) -> Result<Mark> {
    postcard::from_bytes(row).map_err(|_| Error::new(ErrorCode::Io, "a temporary file is damaged"))
}

/// Returns a row that follows all marks.
fn withdrawn_row(key: &[u8], name: &[u8]) -> Vec<u8> {
    [keys::RECORDS.1, &element_hash(key, name).to_ne_bytes()].concat()
}

fn spans_row(key: &[u8]) -> Vec<u8> {
    [&withdrawn_row(key, b"")[..], b"spans"].concat()
}

fn element_hash(key: &[u8], name: &[u8]) -> u128 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&key.len().to_ne_bytes()).update(key).update(name);
    let mut hash = [0; 16];
    hasher.finalize_xof().fill(&mut hash);
    u128::from_ne_bytes(hash)
}
