//! Slot sets and the types that describe a migration of slots between two groups.

use super::slots::{HASH_SLOT_COUNT, SLOT_COUNT, database_of_slot};
use serde::{Deserialize, Serialize};

/// An inclusive range of slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SlotSpan {
    /// The first slot.
    pub first: u16,
    /// The last slot.
    pub last: u16,
}

impl SlotSpan {
    /// Returns the number of its slots that belong to database 0.
    pub fn hash_count(&self) -> u16 {
        (self.last.min(HASH_SLOT_COUNT - 1) + 1).saturating_sub(self.first)
    }
}

/// A set of slots, stored as sorted, non-overlapping, non-adjacent spans.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SlotSet {
    spans: Vec<SlotSpan>,
}

impl SlotSet {
    /// Returns the set of all slots.
    pub fn all() -> SlotSet {
        SlotSet { spans: vec![SlotSpan { first: 0, last: SLOT_COUNT - 1 }] }
    }

    /// Creates a set from spans, which may be unsorted and may overlap.
    pub fn from_spans(spans: impl IntoIterator<Item = SlotSpan>) -> SlotSet {
        let mut spans: Vec<SlotSpan> = spans.into_iter().filter(|span| span.first <= span.last).collect();
        spans.sort_by_key(|span| span.first);
        let mut set = SlotSet::default();
        for span in spans {
            match set.spans.last_mut() {
                Some(last) if span.first <= last.last.saturating_add(1) => {
                    last.last = last.last.max(span.last)
                }
                _ => set.spans.push(span),
            }
        }
        set
    }

    /// Returns whether `slot` is in the set.
    pub fn contains(&self, slot: u16) -> bool {
        let position = self.spans.partition_point(|span| span.last < slot);
        self.spans.get(position).is_some_and(|span| span.first <= slot)
    }

    /// Returns the number of slots in the set.
    pub fn count(&self) -> u16 {
        self.spans.iter().map(|span| span.last - span.first + 1).sum()
    }

    /// Returns the number of slots in the set that belong to database 0.
    pub fn hash_count(&self) -> u16 {
        self.spans.iter().map(SlotSpan::hash_count).sum()
    }

    /// Iterates over the databases other than 0 whose slots are in the set, in ascending order.
    pub fn databases(&self) -> impl Iterator<Item = u8> + '_ {
        self.spans.iter().flat_map(|span| span.first.max(HASH_SLOT_COUNT)..=span.last).map(database_of_slot)
    }

    /// Returns whether the set contains no slots.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Returns the spans in ascending order.
    pub fn spans(&self) -> &[SlotSpan] {
        &self.spans
    }

    /// Iterates over the slots in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u16> + '_ {
        self.spans.iter().flat_map(|span| span.first..=span.last)
    }

    /// Returns the slots that are in either set.
    pub fn union(&self, other: &SlotSet) -> SlotSet {
        SlotSet::from_spans(self.spans.iter().chain(&other.spans).copied())
    }

    /// Returns the slots that are in this set but not in `other`.
    pub fn difference(&self, other: &SlotSet) -> SlotSet {
        let mut remaining = Vec::new();
        for span in &self.spans {
            let mut first = span.first;
            let holes = &other.spans[other.spans.partition_point(|hole| hole.last < span.first)..];
            for hole in holes.iter().take_while(|hole| hole.first <= span.last) {
                if hole.first > first {
                    remaining.push(SlotSpan { first, last: hole.first - 1 });
                }
                first = hole.last.saturating_add(1);
            }
            remaining.push(SlotSpan { first, last: span.last });
        }
        // This drops the spans that have become empty.
        SlotSet::from_spans(remaining)
    }

    /// Returns the slots that are in both sets.
    pub fn intersection(&self, other: &SlotSet) -> SlotSet {
        let mut spans = Vec::new();
        for span in &self.spans {
            let start = other.spans.partition_point(|other| other.last < span.first);
            for other in other.spans[start..].iter().take_while(|other| other.first <= span.last) {
                spans.push(SlotSpan { first: span.first.max(other.first), last: span.last.min(other.last) });
            }
        }
        SlotSet::from_spans(spans)
    }

    /// Returns whether the sets have a slot in common.
    pub fn overlaps(&self, other: &SlotSet) -> bool {
        // Of two spans that overlap, one starts within the other.
        self.spans.iter().any(|span| other.contains(span.first))
            || other.spans.iter().any(|span| self.contains(span.first))
    }

    /// Checks that the spans are in bounds and in canonical form, which deserialization does not guarantee.
    ///
    /// # Errors
    ///
    /// Returns a message that lists the spans if they are invalid.
    pub fn validate(&self) -> Result<(), String> {
        let is_valid = self.spans.iter().all(|span| span.last < SLOT_COUNT)
            && *self == SlotSet::from_spans(self.spans.clone());
        if is_valid { Ok(()) } else { Err(format!("slots overlap or are out of range: {:?}", self.spans)) }
    }
}

/// An unfinished migration scheduled by the masters. A group takes part in at most one at a time.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MigrationTask {
    /// The migration ID. IDs increase monotonically.
    pub id: u64,
    /// The slots to migrate.
    pub slots: SlotSet,
    /// The source group.
    pub from: u32,
    /// The target group.
    pub to: u32,
    /// Whether the migration was cancelled. If so, the source asks the target to reject the migration. The target
    /// rejects it unless it already owns the slots.
    pub cancelled: bool,
    /// Whether the masters know that the target owns the slots. Only cleanup on the source remains.
    pub switched: bool,
}

/// The phase of a migration, as seen by the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MigrationPhase {
    /// The source copies existing records and keeps serving requests.
    Copy,
    /// The source sends the changes made during the copy and keeps serving requests.
    CatchUp,
    /// Requests for the slots are blocked while ownership is transferred.
    Frozen,
    /// The target owns the slots, and the source deletes its copy of their data.
    Release,
    /// The target rejected the migration. The source keeps the slots, and data written for the migration is
    /// deleted.
    Abort,
    /// The migration has finished and only needs to be reported to the masters.
    Done,
}

/// Migration progress, as reported in the heartbeats of the source group's leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationProgress {
    /// The migration ID.
    pub id: u64,
    /// The current phase.
    pub phase: MigrationPhase,
    /// Whether the target rejected the migration.
    pub aborted: bool,
    /// Records sent so far by this leader.
    pub keys: u64,
    /// Bytes sent so far by this leader.
    pub bytes: u64,
    /// The estimated total number of bytes to send.
    pub total_bytes: u64,
    /// The number of changes queued for the catch-up phase.
    pub pending_changes: u64,
    /// The recent transfer rate.
    pub bytes_per_second: u64,
}

/// An unfinished migration and its progress, for display.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationStatus {
    /// The migration as scheduled by the masters.
    #[serde(flatten)]
    pub task: MigrationTask,
    /// What the slots hold, such as `database shop` or `8192 slots of database 0`.
    pub subject: String,
    /// The progress, if the source group's leader has reported any.
    pub progress: Option<MigrationProgress>,
}

impl MigrationStatus {
    /// Estimates the seconds left in the copy phase at the recent transfer rate. Returns `None` in other
    /// phases or if the rate is unknown.
    pub fn eta_seconds(&self) -> Option<u64> {
        let progress = self.progress.as_ref().filter(|progress| progress.phase == MigrationPhase::Copy)?;
        progress.total_bytes.saturating_sub(progress.bytes).checked_div(progress.bytes_per_second)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn set(spans: &[(u16, u16)]) -> SlotSet {
        SlotSet::from_spans(spans.iter().map(|(first, last)| SlotSpan { first: *first, last: *last }))
    }

    #[test]
    fn adjacent_spans_are_merged() {
        let merged = set(&[(10, 12), (0, 3), (4, 5), (11, 20)]);
        assert_eq!(merged.spans(), [SlotSpan { first: 0, last: 5 }, SlotSpan { first: 10, last: 20 }]);
        assert_eq!((merged.count(), merged.validate()), (17, Ok(())));
        assert!(merged.contains(0) && merged.contains(20) && !merged.contains(6) && !merged.contains(21));
        assert_eq!(SlotSet::all().count(), SLOT_COUNT);
        assert!(SlotSet { spans: vec![SlotSpan { first: 3, last: 2 }] }.validate().is_err());
        assert!(SlotSet { spans: vec![SlotSpan { first: 0, last: SLOT_COUNT }] }.validate().is_err());
    }

    #[test]
    fn eta_requires_the_copy_phase_and_a_known_rate() {
        let task =
            MigrationTask { id: 1, slots: set(&[(0, 1)]), from: 0, to: 1, cancelled: false, switched: false };
        let progress = MigrationProgress {
            id: 1,
            phase: MigrationPhase::Copy,
            aborted: false,
            keys: 1,
            bytes: 100,
            total_bytes: 1000,
            pending_changes: 0,
            bytes_per_second: 300,
        };
        let eta = |progress: Option<MigrationProgress>| {
            MigrationStatus { task: task.clone(), subject: String::new(), progress }.eta_seconds()
        };
        assert_eq!(eta(Some(progress.clone())), Some(3));
        assert_eq!(eta(Some(MigrationProgress { bytes_per_second: 0, ..progress.clone() })), None);
        assert_eq!(eta(Some(MigrationProgress { phase: MigrationPhase::CatchUp, ..progress })), None);
        assert_eq!(eta(None), None);
    }

    proptest! {
        #[test]
        fn set_operations_match_btree_set(
            first_spans in prop::collection::vec((0..200u16, 0..20u16), 0..8),
            second_spans in prop::collection::vec((0..200u16, 0..20u16), 0..8),
        ) {
            let slots = |spans: &[(u16, u16)]| -> BTreeSet<u16> {
                spans.iter().flat_map(|(first, extra)| *first..=first + extra).collect()
            };
            let to_set = |spans: &[(u16, u16)]| SlotSet::from_spans(
                spans.iter().map(|(first, extra)| SlotSpan { first: *first, last: first + extra }));
            let a = to_set(&first_spans);
            let b = to_set(&second_spans);
            let x = slots(&first_spans);
            let y = slots(&second_spans);
            prop_assert_eq!(a.iter().collect::<BTreeSet<_>>(), x.clone());
            prop_assert_eq!(a.count() as usize, x.len());
            prop_assert_eq!(a.union(&b).iter().collect::<BTreeSet<_>>(), x.union(&y).copied().collect());
            let difference: BTreeSet<_> = a.difference(&b).iter().collect();
            prop_assert_eq!(difference, x.difference(&y).copied().collect());
            prop_assert_eq!(a.overlaps(&b), x.intersection(&y).next().is_some());
            prop_assert_eq!(a.union(&b).validate(), Ok(()));
        }
    }
}
