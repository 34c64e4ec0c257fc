//! The effects of the entries that a leader has proposed but not applied. Later batches are evaluated on top of them.
//!
//! They are read from the payload itself. Nothing here holds a value pointer, because garbage collection moves values.

use super::rows::linked_record;
use crate::encoding::codec;
use crate::error::Result;
use crate::kv::model::entry::{self, EntryItem, Mutation};
use crate::kv::model::{ControlState, Counters, KeyCount, KeyCounts, delta};
use crate::kv::txn::Published;
use crate::replica::parse_payload;
use crate::store::keys::{self, RowKey};
use crate::store::log::Position;
use crate::store::state::{View, Visitor};
use crate::store::value_log::ValueLog;
use bytes::Bytes;
use foldhash::HashMap;
use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, OnceLock};

/// The unapplied entries that a batch has looked at, oldest first.
#[derive(Debug, Default)]
pub struct PendingEntries(VecDeque<Arc<PendingEntry>>);

#[derive(Debug)]
struct PendingEntry {
    /// The in-memory state after this entry.
    published: Published,
    key_counts: HashMap<u16, KeyCount>,
    payload: Bytes,
    /// The last change of each row.
    rows: HashMap<RowKey, Change>,
    /// The keys of `rows`, once a scan needs them.
    sorted: OnceLock<Vec<RowKey>>,
}

/// A [`Mutation`], as ranges of the payload.
#[derive(Debug)]
enum Change {
    Delete,
    Put(Range<u32>),
    PutValue {
        header: Range<u32>,
        value: Range<u32>,
    },
    LinkValue {
        header: Range<u32>,
        source: Range<u32>,
    },
    /// The result of a [`Mutation::Patch`].
    Patched(Box<[u8]>),
}

impl Change {
    fn of(row: &[u8], mutation: Mutation<'_>, payload: &[u8], below: &dyn View) -> Result<Change> {
        let range = |part: &[u8]| {
            let start = codec::position(payload, part).unwrap_or_default() as u32;
            start..start + part.len() as u32
        };
        Ok(match mutation {
            Mutation::Delete => Change::Delete,
            Mutation::Put(value) => Change::Put(range(value)),
            Mutation::PutValue { header, value } => {
                Change::PutValue { header: range(header), value: range(value) }
            }
            Mutation::LinkValue { header, source } => {
                Change::LinkValue { header: range(header), source: range(source) }
            }
            Mutation::Patch(patch) => {
                Change::Patched(delta::apply(below.get_shared(row)?.as_deref(), patch)?.into())
            }
        })
    }
}

impl PendingEntries {
    /// Implements [`crate::replica::StateMachine::look_ahead`], given the in-memory state of the applied entries.
    pub fn look_ahead(
        &mut self,
        (applied, key_counts): (&Published, &KeyCounts),
        below: Arc<dyn View>,
        at: Position,
        payload: &Bytes,
    ) -> Result<Arc<dyn View>> {
        if let Some(entry) = self.0.iter().find(|entry| entry.position() == at) {
            return Ok(Arc::new(PendingView { entry: entry.clone(), below }));
        }

        // Index the rows of the entry, and derive the state that applying it will publish.
        let mut entry = PendingEntry {
            published: self.published(applied).clone(),
            key_counts: HashMap::default(),
            payload: payload.clone(),
            rows: HashMap::with_capacity_and_hasher((payload.len() / 128).min(1024), Default::default()),
            sorted: OnceLock::new(),
        };
        let Published { counters, databases, slots, control, .. } = &mut entry.published;
        assert_eq!(at.index, counters.index + 1, "a pending entry does not follow the previous one");
        for item in entry::items(parse_payload(payload, entry::FORMAT)?.1) {
            let EntryItem::Write { row, mutation, .. } = item? else { continue };
            let value = if let Mutation::Put(value) = mutation { Some(value) } else { None };
            if let Some(slot) = keys::decode_key_count(row) {
                let count = KeyCount::decode(value)?;
                databases.add_owned(slot, count - self.key_count(key_counts, slot), slots);
                entry.key_counts.insert(slot, count);
            } else if row == keys::COUNTERS_ROW {
                *counters = Counters::decode(value.unwrap_or_default())?;
            } else if row == keys::CONTROL_ROW {
                *control = Arc::new(ControlState::decode(value.unwrap_or_default())?);
            }
            entry.rows.insert(RowKey::from(row), Change::of(row, mutation, payload, &*below)?);
        }
        counters.index = at.index;
        counters.term = at.term;
        let entry = Arc::new(entry);
        self.0.push_back(entry.clone());
        Ok(Arc::new(PendingView { entry, below }))
    }

    /// Forgets the entries that have been applied or lost, now that the one at `applied` is.
    pub fn advance(&mut self, applied: Position) {
        self.0
            .retain(|entry| entry.position().term == applied.term && entry.position().index > applied.index);
    }

    /// Returns the in-memory state after these entries.
    pub fn published<'a>(&'a self, applied: &'a Published) -> &'a Published {
        self.0.back().map_or(applied, |entry| &entry.published)
    }

    /// Returns the count of `slot` after these entries.
    pub fn key_count(&self, applied: &KeyCounts, slot: u16) -> KeyCount {
        let pending = self.0.iter().rev().find_map(|entry| entry.key_counts.get(&slot).copied());
        pending.unwrap_or_else(|| applied.get(slot))
    }
}

impl PendingEntry {
    fn position(&self) -> Position {
        Position { index: self.published.counters.index, term: self.published.counters.term }
    }
}

/// The rows of `below`, as `entry` changes them.
struct PendingView {
    entry: Arc<PendingEntry>,
    below: Arc<dyn View>,
}

impl PendingView {
    fn contents(&self, change: &Change) -> Result<Option<Bytes>> {
        let payload = &self.entry.payload;
        let part = |range: &Range<u32>| &payload[range.start as usize..range.end as usize];
        Ok(Some(match change {
            Change::Delete => return Ok(None),
            // A slice would keep the whole entry in memory for as long as a reply refers to it.
            Change::Put(value) => Bytes::copy_from_slice(part(value)),
            Change::Patched(page) => Bytes::copy_from_slice(page),
            Change::PutValue { header, value } => [part(header), part(value)].concat().into(),
            Change::LinkValue { header, source } => {
                linked_record(part(header), part(source), self.below.get(part(source))?)?.into()
            }
        }))
    }

    /// Merges the entry's rows in `from..to` into `scan_below`.
    fn merge(
        &self,
        from: &[u8],
        to: &[u8],
        scan_below: impl FnOnce(&mut Visitor<'_>) -> Result<()>,
        visit: &mut Visitor<'_>,
    ) -> Result<()> {
        let sorted = self.entry.sorted.get_or_init(|| {
            let mut rows: Vec<RowKey> = self.entry.rows.keys().cloned().collect();
            rows.sort_unstable();
            rows
        });
        let rows = sorted[sorted.partition_point(|row| &row[..] < from)..].iter();
        let mut rows = rows.take_while(|row| &row[..] < to).peekable();
        if rows.peek().is_none() {
            return scan_below(visit);
        }
        // Visits the changed rows up to `next`, and then `next` unless it is one of them. `None` marks the end.
        let mut advance = |next: Option<(&[u8], &[u8])>| {
            let mut is_shadowed = false;
            while let Some(row) = rows.next_if(|row| next.is_none_or(|(next, _)| &row[..] <= next)) {
                is_shadowed = next.is_some_and(|(next, _)| &row[..] == next);
                if let Some(value) = self.contents(&self.entry.rows[row])?
                    && visit(row, &value).is_break()
                {
                    return Ok(ControlFlow::Break(()));
                }
            }
            match next {
                Some((row, value)) if !is_shadowed => Ok(visit(row, value)),
                _ => Ok(ControlFlow::Continue(())),
            }
        };
        let mut flow: Result<ControlFlow<()>> = Ok(ControlFlow::Continue(()));
        scan_below(&mut |row, value| {
            flow = advance(Some((row, value)));
            flow.as_ref().map_or(ControlFlow::Break(()), |flow| *flow)
        })?;
        if flow?.is_continue() { advance(None).map(drop) } else { Ok(()) }
    }
}

impl View for PendingView {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.get_shared(row)?.map(Vec::from))
    }

    fn get_shared(&self, row: &[u8]) -> Result<Option<Bytes>> {
        self.entry.rows.get(row).map_or_else(|| self.below.get_shared(row), |change| self.contents(change))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.merge(from, to, |visit| self.below.scan(from, to, visit), visit)
    }

    fn scan_guarded(&self, from: &[u8], guard: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let is_new = self.entry.rows.contains_key(guard) && self.below.get_shared(guard)?.is_none();
        self.merge(
            from,
            guard,
            |visit| if is_new { Ok(()) } else { self.below.scan_guarded(from, guard, visit) },
            visit,
        )
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        self.below.value_log()
    }
}
