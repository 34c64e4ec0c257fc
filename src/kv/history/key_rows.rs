//! Finds the rows of a few keys while they are replayed, so that the rest of a base need not be read.
//!
//! The rows of elements and chunks do not name their key. They have an ID, which is found in the key's
//! record, or for a large element in that element's row. So a base is read in stages, each of which follows
//! the IDs that the last one has found. In the log, an ID can be followed only if it is new. Otherwise some
//! of its rows have been ignored, and the replay has to be repeated with the whole database.

use super::items;
use crate::api::SlotSet;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::eval::decode_slots;
use crate::kv::model::Counters;
use crate::kv::model::entry::{EntryItem, Mutation};
use crate::kv::txn::collection::{Layout, space_of};
use crate::store::keys::{self, OwnedRange};
use crate::store::record::decode_meta;
use std::collections::BTreeMap;
use std::ops::Bound;

/// Keeps the memory at about 15 MiB.
const MAX_RANGES: usize = 100_000;

/// The rows of some keys, as far as they are known.
#[derive(Debug, Clone, Default)]
pub struct KeyRows {
    /// The end of each range, by its start. They do not overlap.
    ranges: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Those that have yet to be read from the base.
    unread: Vec<OwnedRange>,
    /// No ignored row of `slots` has a higher ID. IDs are versions, so they only grow while a group owns a slot.
    highest_id: u64,
    /// The slots of the base.
    slots: SlotSet,
}

impl KeyRows {
    /// Starts with these ranges of records, which must not overlap.
    pub fn new(records: Vec<OwnedRange>) -> KeyRows {
        KeyRows { ranges: records.iter().cloned().collect(), unread: records, ..KeyRows::default() }
    }

    /// Returns whether `row` belongs to some other key.
    pub(super) fn excludes(&self, row: &[u8]) -> bool {
        if keys::record_key(row).is_none() && keys::decode_id(row).is_none() {
            return false;
        }
        let previous = self.ranges.range::<[u8], _>((Bound::Unbounded, Bound::Included(row))).next_back();
        previous.is_none_or(|(_, end)| row >= end.as_slice())
    }

    /// Returns whether there are too many IDs to follow.
    pub(super) fn is_full(&self) -> bool {
        self.ranges.len() > MAX_RANGES
    }

    /// Returns the ranges that were found since the last call.
    pub(super) fn take_unread(&mut self) -> Vec<OwnedRange> {
        std::mem::take(&mut self.unread)
    }

    /// Follows the IDs in a row of the base that is not excluded.
    pub(super) fn follow_row(&mut self, row: &[u8], value: &[u8]) -> Result<()> {
        if row == keys::COUNTERS_ROW {
            self.highest_id = Counters::decode(value)?.version;
        } else if row == keys::SLOTS_ROW {
            self.slots = decode_slots(value)?.assigned_slots();
        }
        for (from, to) in references(row, value)? {
            if self.ranges.insert(from.clone(), to.clone()).is_none() {
                self.unread.push((from, to));
            }
        }
        Ok(())
    }

    /// Follows the IDs in the next entry. Returns `false` if the keys now need rows that were ignored.
    pub(super) fn follow_entry(&mut self, payload: &[u8]) -> Result<bool> {
        // A row can come before the one that has its ID, so this is repeated until nothing is added.
        loop {
            let known = self.ranges.len();
            let mut highest_ignored = self.highest_id;
            let mut lacks_source = false;
            for item in items(payload)? {
                let EntryItem::Write { row, mutation, .. } = item? else { continue };
                if self.excludes(row) {
                    highest_ignored = highest_ignored.max(keys::decode_id(row).map_or(0, |(_, id)| id));
                    continue;
                }
                match mutation {
                    Mutation::Put(value) => {
                        if !self.add_new(references(row, value)?) {
                            return Ok(false);
                        }
                    }
                    Mutation::LinkValue { source, .. } => lacks_source |= self.excludes(source),
                    // The first is a string in one piece, and the second a page of a tree. Neither has an ID.
                    Mutation::PutValue { .. } | Mutation::Patch(_) | Mutation::Delete => {}
                }
            }
            if self.ranges.len() == known {
                self.highest_id = highest_ignored;
                return Ok(!lacks_source && !self.is_full());
            }
        }
    }

    /// Returns `false` if one of `ranges` is neither known nor new.
    fn add_new(&mut self, ranges: Vec<OwnedRange>) -> bool {
        for (from, to) in ranges {
            let is_new = keys::decode_id(&from)
                .is_some_and(|(slot, id)| id > self.highest_id && self.slots.contains(slot));
            if self.ranges.insert(from, to).is_none() && !is_new {
                return false;
            }
        }
        true
    }
}

/// Returns the ranges of the chunks, the tables and the tree that the `value` of `row` refers to.
fn references(row: &[u8], value: &[u8]) -> Result<Vec<OwnedRange>> {
    let (true, Some(slot)) = (keys::holds_value(row), keys::slot_of(row)) else { return Ok(Vec::new()) };
    let (meta, offset) = decode_meta(value)?;
    let mut ranges = Vec::from_iter(meta.chunks.map(|layout| keys::chunks(slot, layout.upload)));
    if meta.collection.is_none() {
        return Ok(ranges);
    }
    let malformed = || Error::new(ErrorCode::Corrupt, "the header of a collection is malformed");
    let (layout, _) = Layout::decode(&value[offset..]).ok_or_else(malformed)?;
    for table in layout.tables.iter() {
        let (from, guard) = keys::table_range(space_of(meta.value_type), slot, table.id, &[]);
        // This includes the guard.
        ranges.push((from, [&guard[..], &[0]].concat()));
        ranges.push(keys::tails(slot, table.id));
    }
    if layout.root.id != 0 {
        ranges.extend(keys::tree_ranges(slot, layout.root.id));
    }
    Ok(ranges)
}
