//! Key-to-slot hashing and slot ownership.
//!
//! A key's slot is the CRC-16/XMODEM of the key, or of its `{tag}` if it has one, modulo 16384. This matches
//! the Redis Cluster specification ("Key distribution model" and "Hash tags"), so Redis Cluster clients can
//! route requests correctly.
//!
//! Redis Cluster has only database 0. Here, each of the databases 1 to 254 has a slot of its own, so that
//! transactions in those databases work regardless of the cluster topology.

use super::slot_migration::{SlotSet, SlotSpan};
use crc::{CRC_16_XMODEM, Crc, Table};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The number of slots that the keys of database 0 hash to. They are the first ones.
pub const HASH_SLOT_COUNT: u16 = 16384;

/// The number of slots in a cluster: those of database 0, and one for each other database.
pub const SLOT_COUNT: u16 = HASH_SLOT_COUNT + DATABASE_COUNT as u16 - 1;

static CRC: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

/// The number of Redis databases.
pub const DATABASE_COUNT: u8 = 255;

/// Keys in Redis databases 1 to 254 start with this marker and the database number. All other keys belong to
/// database 0. The marker is invalid UTF-8, so it cannot collide with a text key.
pub const DATABASE_MARKER: [u8; 2] = [0xff, 0xdb];

/// Returns the prefix of the stored keys of a Redis database. It is empty for database 0.
pub fn database_prefix(database: u8) -> Vec<u8> {
    if database == 0 { Vec::new() } else { [&DATABASE_MARKER[..], &[database]].concat() }
}

/// Returns the stored form of the key `name` in a Redis database. It is never empty: the empty name in database 0 is
/// stored as the marker followed by a zero.
pub fn stored_key(database: u8, name: &[u8]) -> Vec<u8> {
    if database == 0 && !name.is_empty() {
        name.to_vec()
    } else {
        [&DATABASE_MARKER[..], &[database], name].concat()
    }
}

/// Splits a stored key into its Redis database and its name within that database.
pub fn split_database(key: &[u8]) -> (u8, &[u8]) {
    match key.strip_prefix(&DATABASE_MARKER) {
        Some([database @ 1..DATABASE_COUNT, name @ ..]) => (*database, name),
        Some([0]) => (0, &[]),
        _ => (0, key),
    }
}

/// Returns the database that a listing or a watch of this stored prefix covers, or `None` if it covers several.
pub fn database_of_prefix(prefix: &[u8]) -> Option<u8> {
    (prefix != DATABASE_MARKER).then(|| split_database(prefix).0)
}

/// Returns the slots of `database`, or all slots if it is `None`.
pub fn slots_in(database: Option<u8>) -> SlotSet {
    database.map_or_else(SlotSet::all, database_slots)
}

/// Returns the slot that holds all keys of `database`, or `None` for database 0, which is sharded by key.
pub fn database_slot(database: u8) -> Option<u16> {
    (1..DATABASE_COUNT).contains(&database).then(|| HASH_SLOT_COUNT + u16::from(database - 1))
}

/// Returns the slots that hold the keys of `database`, and no others.
pub fn database_slots(database: u8) -> SlotSet {
    let span = match database_slot(database) {
        Some(slot) => SlotSpan { first: slot, last: slot },
        None => SlotSpan { first: 0, last: HASH_SLOT_COUNT - 1 },
    };
    SlotSet::from_spans([span])
}

/// Returns the database that `slot` belongs to. `slot` must be below [`SLOT_COUNT`].
pub fn database_of_slot(slot: u16) -> u8 {
    slot.saturating_sub(HASH_SLOT_COUNT - 1) as u8
}

/// Returns the databases that any of `slots` belongs to, in ascending order.
pub fn databases_of(slots: &SlotSet) -> Vec<u8> {
    let spans = slots.spans().iter();
    let mut databases: Vec<u8> =
        spans.flat_map(|span| database_of_slot(span.first)..=database_of_slot(span.last)).collect();
    databases.dedup();
    databases
}

/// Returns the slot of a stored key, in `0..SLOT_COUNT`.
pub fn slot(key: &[u8]) -> u16 {
    database_slot(split_database(key).0).unwrap_or_else(|| hash_slot(key))
}

/// Returns the slot that Redis Cluster assigns to `key`, in `0..HASH_SLOT_COUNT`.
#[inline]
pub fn hash_slot(key: &[u8]) -> u16 {
    CRC.checksum(tag(key)) % HASH_SLOT_COUNT
}

/// Returns the part of `key` to hash: the bytes between the first `{` and the next `}`, or the entire key if
/// there are none.
fn tag(key: &[u8]) -> &[u8] {
    if let Some(open) = key.iter().position(|byte| *byte == b'{') {
        let rest = &key[open + 1..];
        if let Some(close) = rest.iter().position(|byte| *byte == b'}')
            && close > 0
        {
            return &rest[..close];
        }
    }
    key
}

/// An inclusive range of slots with a single owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SlotRange {
    /// The first slot.
    pub first: u16,
    /// The last slot.
    pub last: u16,
    /// The ID of the owning group.
    pub group: u32,
}

/// Maps slots to groups as sorted, disjoint ranges. Slots outside all ranges are unassigned.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SlotTable {
    ranges: Vec<SlotRange>,
}

impl SlotTable {
    /// Creates a table in which `group` owns every slot.
    pub fn with_single_owner(group: u32) -> SlotTable {
        SlotTable { ranges: vec![SlotRange { first: 0, last: SLOT_COUNT - 1, group }] }
    }

    /// Creates a table from ranges in any order.
    ///
    /// # Errors
    ///
    /// Fails if the ranges overlap or are out of bounds.
    pub fn from_ranges(mut ranges: Vec<SlotRange>) -> Result<SlotTable, String> {
        ranges.sort_by_key(|range| range.first);
        let table = SlotTable { ranges };
        table.validate().map(|()| table)
    }

    /// Returns the group that owns `slot`.
    pub fn owner(&self, slot: u16) -> Option<u32> {
        let after = self.ranges.partition_point(|range| range.last < slot);
        self.ranges.get(after).filter(|range| range.first <= slot).map(|range| range.group)
    }

    /// Returns whether one group owns all slots.
    #[inline]
    pub fn has_sole_owner(&self) -> bool {
        matches!(self.ranges[..], [SlotRange { first: 0, last, .. }] if last == SLOT_COUNT - 1)
    }

    /// Returns the groups that own any of `slots`.
    pub fn groups_owning(&self, slots: &SlotSet) -> BTreeSet<u32> {
        let is_wanted = |range: &&SlotRange| {
            slots.spans().iter().any(|span| span.first <= range.last && range.first <= span.last)
        };
        self.ranges.iter().filter(is_wanted).map(|range| range.group).collect()
    }

    /// Returns whether one group owns all slots of `database`.
    pub fn is_whole(&self, database: u8) -> bool {
        match database_slot(database) {
            Some(slot) => self.owner(slot).is_some(),
            None => {
                matches!(self.ranges[..], [SlotRange { first: 0, last, .. }, ..] if last >= HASH_SLOT_COUNT - 1)
            }
        }
    }

    /// Returns the slots that `group` owns.
    pub fn slots_of(&self, group: u32) -> SlotSet {
        let owned = self.ranges.iter().filter(|range| range.group == group);
        SlotSet::from_spans(owned.map(|range| SlotSpan { first: range.first, last: range.last }))
    }

    /// Returns the slots that have an owner.
    pub fn assigned_slots(&self) -> SlotSet {
        SlotSet::from_spans(self.ranges.iter().map(|range| SlotSpan { first: range.first, last: range.last }))
    }

    /// Assigns `slots` to `group`, replacing any previous owners.
    pub fn assign(&mut self, slots: &SlotSet, group: u32) {
        self.set_owner(slots, Some(group));
    }

    /// Marks `slots` as unassigned.
    pub fn unassign(&mut self, slots: &SlotSet) {
        self.set_owner(slots, None);
    }

    fn set_owner(&mut self, slots: &SlotSet, owner: Option<u32>) {
        let mut owners = vec![None; usize::from(SLOT_COUNT)];
        let before = self.ranges.iter().map(|range| (range.first, range.last, Some(range.group)));
        for (first, last, owner) in
            before.chain(slots.spans().iter().map(|span| (span.first, span.last, owner)))
        {
            owners[usize::from(first)..=usize::from(last)].fill(owner);
        }
        let mut first = 0;
        self.ranges.clear();
        for run in owners.chunk_by(|a, b| a == b) {
            let next = first + run.len() as u16;
            self.ranges.extend(run[0].map(|group| SlotRange { first, last: next - 1, group }));
            first = next;
        }
    }

    /// Returns the groups that own slots of `database`.
    pub fn owners_of(&self, database: u8) -> BTreeSet<u32> {
        self.groups_owning(&database_slots(database))
    }

    /// Returns the ranges in ascending order.
    pub fn ranges(&self) -> &[SlotRange] {
        &self.ranges
    }

    /// Returns the number of slots that `group` owns.
    pub fn count(&self, group: u32) -> u16 {
        self.slots_of(group).count()
    }

    /// Checks that the ranges are well formed and that no slot has two owners.
    ///
    /// # Errors
    ///
    /// Returns a message that lists the ranges if they are invalid.
    pub fn validate(&self) -> Result<(), String> {
        let is_valid = |range: &SlotRange| range.first <= range.last && range.last < SLOT_COUNT;
        let is_disjoint = |pair: &[SlotRange]| pair[0].last < pair[1].first;
        if self.ranges.iter().all(is_valid) && self.ranges.windows(2).all(is_disjoint) {
            Ok(())
        } else {
            Err(format!("slots overlap or are out of range: {:?}", self.ranges))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn slots_match_the_redis_cluster_specification() {
        assert_eq!(CRC.checksum(b"123456789"), 0x31C3);
        assert_eq!(slot(b"123456789"), 12739);
        assert_eq!(slot(b"foo"), 12182);
        assert_eq!(slot(b"bar"), 5061);
        assert_eq!(slot(b"hello"), 866);
        assert_eq!(slot(b""), 0);
    }

    #[test]
    fn each_nonzero_database_maps_to_one_slot() {
        let key = |database, name: &str| [&database_prefix(database), name.as_bytes()].concat();
        for database in 1..DATABASE_COUNT {
            assert_eq!(split_database(&key(database, "a")), (database, &b"a"[..]));
            for name in ["", "a", "{tag}b"] {
                assert_eq!(Some(slot(&key(database, name))), database_slot(database));
            }
        }
        let slots: Vec<u16> = (0..=DATABASE_COUNT).filter_map(database_slot).collect();
        assert_eq!((slots.len(), slots[0], slots[253]), (254, HASH_SLOT_COUNT, SLOT_COUNT - 1));
        assert!(slots.into_iter().map(database_of_slot).eq(1..DATABASE_COUNT));
        for key in [&b"\xff\xdb"[..], b"\xff\xdb\x00a", b"\xff\xdb\xffa"] {
            assert_eq!(split_database(key), (0, key));
        }
    }

    #[test]
    fn tags_follow_the_specification() {
        assert_eq!(slot(b"{user1000}.following"), slot(b"{user1000}.followers"));
        assert_eq!(slot(b"{user1000}.following"), slot(b"user1000"));
        assert_eq!(tag(b"foo{}{bar}"), b"foo{}{bar}");
        assert_eq!(tag(b"foo{{bar}}zap"), b"{bar");
        assert_eq!(tag(b"foo{bar}{zap}"), b"bar");
        assert_eq!(tag(b"foo{bar"), b"foo{bar");
        assert_eq!(tag(b"foo}bar{"), b"foo}bar{");
    }

    proptest! {
        #[test]
        fn assignments_affect_only_the_given_slots(
            assignments in prop::collection::vec(
                (prop::collection::vec((0..SLOT_COUNT, 0..3000u16), 1..4), 0..5u32),
                1..8,
            ),
        ) {
            let mut table = SlotTable::with_single_owner(0);
            let mut owners = vec![Some(0u32); usize::from(SLOT_COUNT)];
            for (spans, group) in assignments {
                let set = SlotSet::from_spans(spans.iter().map(|(first, extra)| {
                    SlotSpan { first: *first, last: (first + extra).min(SLOT_COUNT - 1) }
                }));
                let unassign = group == 4;
                if unassign { table.unassign(&set) } else { table.assign(&set, group) }
                set.iter().for_each(|slot| owners[usize::from(slot)] = (!unassign).then_some(group));
                prop_assert_eq!(table.validate(), Ok(()));
            }
            for slot in 0..SLOT_COUNT {
                prop_assert_eq!(table.owner(slot), owners[usize::from(slot)]);
            }
            prop_assert!(table.ranges().windows(2).all(|pair| {
                pair[0].group != pair[1].group || pair[0].last + 1 != pair[1].first
            }), "adjacent ranges with the same owner are merged");
            for group in 0..4 {
                prop_assert_eq!(table.slots_of(group).count(), table.count(group));
            }
        }
    }

    #[test]
    fn table_finds_owners_and_detects_overlaps() {
        let table = SlotTable::with_single_owner(3);
        assert_eq!(table.owner(0), Some(3));
        assert_eq!(table.owner(16383), Some(3));
        assert_eq!(table.count(3), SLOT_COUNT);
        assert_eq!(table.validate(), Ok(()));
        assert_eq!(SlotTable::default().owner(5), None);
        let overlapping = SlotTable {
            ranges: vec![
                SlotRange { first: 0, last: 9, group: 0 },
                SlotRange { first: 9, last: 12, group: 1 },
            ],
        };
        assert!(overlapping.validate().is_err());
        let gap = SlotTable {
            ranges: vec![
                SlotRange { first: 0, last: 3, group: 0 },
                SlotRange { first: 9, last: 12, group: 1 },
            ],
        };
        assert_eq!(gap.owner(4), None);
        assert_eq!(gap.owner(9), Some(1));
        assert_eq!(gap.validate(), Ok(()));
    }
}
