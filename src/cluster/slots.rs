//! Slots: CRC-16/XMODEM of the key modulo 16384, of the `{tag}` if the key has one. It is the function of the
//! Redis Cluster specification ("Key distribution model", "Hash tags"), so that its clients can route here.

use super::slot_migration::{SlotSet, SlotSpan};
use crc::{CRC_16_XMODEM, Crc, Table};
use serde::{Deserialize, Serialize};

/// The number of slots of a cluster.
pub const SLOT_COUNT: u16 = 16384;

static CRC: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

/// The slot of `key`, in `0..SLOTS`.
pub fn slot(key: &[u8]) -> u16 {
    CRC.checksum(tag(key)) % SLOT_COUNT
}

/// The bytes that decide the slot: what stands between the first `{` and the first `}` after it, if that is not
/// empty; else the whole key.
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

/// A run of slots with one owner; both ends are included.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotRange {
    /// The first slot.
    pub first: u16,
    /// The last slot.
    pub last: u16,
    /// The owner.
    pub group: u32,
}

/// Who owns which slot: disjoint ranges in ascending order. Slots without a range have no owner yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SlotTable {
    ranges: Vec<SlotRange>,
}

impl SlotTable {
    /// A table in which `group` owns every slot.
    pub fn with_single_owner(group: u32) -> SlotTable {
        SlotTable { ranges: vec![SlotRange { first: 0, last: SLOT_COUNT - 1, group }] }
    }

    /// A table of these ranges. Errors say which of them overlap or are out of range.
    pub fn from_ranges(mut ranges: Vec<SlotRange>) -> Result<SlotTable, String> {
        ranges.sort_by_key(|range| range.first);
        let table = SlotTable { ranges };
        table.validate().map(|()| table)
    }

    /// The owner of `slot`.
    pub fn owner(&self, slot: u16) -> Option<u32> {
        let after = self.ranges.partition_point(|range| range.last < slot);
        self.ranges.get(after).filter(|range| range.first <= slot).map(|range| range.group)
    }

    /// The slots that `group` owns.
    pub fn slots_of(&self, group: u32) -> SlotSet {
        let own = self.ranges.iter().filter(|range| range.group == group);
        SlotSet::from_spans(own.map(|range| SlotSpan { first: range.first, last: range.last }))
    }

    /// The slots that have an owner.
    pub fn assigned_slots(&self) -> SlotSet {
        SlotSet::from_spans(self.ranges.iter().map(|range| SlotSpan { first: range.first, last: range.last }))
    }

    /// Gives `slots` to `group`, whoever owned them, and nobody else anything.
    pub fn assign(&mut self, slots: &SlotSet, group: u32) {
        self.change(slots, Some(group));
    }

    /// Leaves `slots` without an owner.
    pub fn unassign(&mut self, slots: &SlotSet) {
        self.change(slots, None);
    }

    fn change(&mut self, slots: &SlotSet, owner: Option<u32>) {
        let mut owners = vec![None; usize::from(SLOT_COUNT)];
        let before = self.ranges.iter().map(|range| (range.first, range.last, Some(range.group)));
        for (first, last, owner) in
            before.chain(slots.spans().iter().map(|span| (span.first, span.last, owner)))
        {
            owners[usize::from(first)..=usize::from(last)].fill(owner);
        }
        let mut first = 0;
        self.ranges.clear();
        for run in owners.chunk_by(|one, two| one == two) {
            let next = first + run.len() as u16;
            self.ranges.extend(run[0].map(|group| SlotRange { first, last: next - 1, group }));
            first = next;
        }
    }

    /// The ranges in ascending order.
    pub fn ranges(&self) -> &[SlotRange] {
        &self.ranges
    }

    /// How many slots `group` owns.
    pub fn count(&self, group: u32) -> u16 {
        self.slots_of(group).count()
    }

    /// Proves that no slot has two owners and that the ranges are well formed; says what is wrong otherwise.
    pub fn validate(&self) -> Result<(), String> {
        let is_range = |range: &SlotRange| range.first <= range.last && range.last < SLOT_COUNT;
        let is_apart = |pair: &[SlotRange]| pair[0].last < pair[1].first;
        match self.ranges.iter().all(is_range) && self.ranges.windows(2).all(is_apart) {
            true => Ok(()),
            false => Err(format!("slots overlap or are out of range: {:?}", self.ranges)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn slots_are_those_of_the_redis_cluster_specification() {
        assert_eq!(CRC.checksum(b"123456789"), 0x31C3);
        assert_eq!(slot(b"123456789"), 12739);
        assert_eq!(slot(b"foo"), 12182);
        assert_eq!(slot(b"bar"), 5061);
        assert_eq!(slot(b"hello"), 866);
        assert_eq!(slot(b""), 0);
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
        fn slots_change_hands_and_nothing_else_does(
            gifts in prop::collection::vec((prop::collection::vec((0..SLOT_COUNT, 0..3000u16), 1..4), 0..5u32), 1..8),
        ) {
            let mut table = SlotTable::with_single_owner(0);
            let mut owners = vec![Some(0u32); usize::from(SLOT_COUNT)];
            for (spans, group) in gifts {
                let set = SlotSet::from_spans(spans.iter().map(|(first, more)| {
                    SlotSpan { first: *first, last: (first + more).min(SLOT_COUNT - 1) }
                }));
                let takes = group == 4;
                if takes { table.unassign(&set) } else { table.assign(&set, group) }
                set.iter().for_each(|slot| owners[usize::from(slot)] = (!takes).then_some(group));
                prop_assert_eq!(table.validate(), Ok(()));
            }
            for slot in 0..SLOT_COUNT {
                prop_assert_eq!(table.owner(slot), owners[usize::from(slot)]);
            }
            prop_assert!(table.ranges().windows(2).all(|pair| {
                pair[0].group != pair[1].group || pair[0].last + 1 != pair[1].first
            }), "neighbours are joined");
            for group in 0..4 {
                prop_assert_eq!(table.slots_of(group).count(), table.count(group));
            }
        }
    }

    #[test]
    fn a_table_knows_owners_and_checks_itself() {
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
