//! A group's replicated migration state.

use crate::api::slots::{database_slots, databases_of};
use crate::api::{ClusterView, SlotSet};
use serde::{Deserialize, Serialize};

/// What a group knows about its migrations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migrations {
    /// The latest migration with this group as the source.
    pub outgoing: Option<Outgoing>,
    /// The latest migration with this group as the target.
    pub incoming: Option<Incoming>,
    /// Slots that the group does not own, but for which it may still store rows.
    pub purge: SlotSet,
    /// The last row that the purge has examined, or empty if it has not started.
    #[serde(with = "serde_bytes")]
    pub purge_cursor: Vec<u8>,
    /// The sequence number of the next outbox entry.
    pub outbox_end: u64,
    /// The sequence number of the first outbox entry that has not been deleted.
    pub outbox_start: u64,
    /// The latest incarnation that has adopted the masters' slot assignment, or 0.
    pub adopted: u64,
    /// The limit on writes to the outgoing slots.
    pub throttle: Option<Throttle>,
    /// The start of the group's current period of slot ownership. A watcher that discovers the group starts reading
    /// from this point.
    pub ownership_period: OwnershipPeriod,
    /// The same for each database, which is named by all of its slots. Databases that arrived together share
    /// an element.
    pub database_periods: Vec<(SlotSet, OwnershipPeriod)>,
    /// The size of the keys and values that the current purge has removed.
    pub purged_bytes: u64,
}

/// The source's view of a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outgoing {
    /// The migration ID.
    pub id: u64,
    /// The migrating slots.
    pub slots: SlotSet,
    /// The target group.
    pub to: u32,
    /// The current phase.
    pub phase: OutPhase,
    /// The sequence number of this migration's first outbox entry.
    pub first: u64,
    /// Whether the source was promoted from an old replica. The target's rows may then come from a history that
    /// has been lost, so nothing may be added to them.
    pub is_source_promoted: bool,
}

/// The phase of a migration at its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutPhase {
    /// The source serves the slots and records their changes.
    Transferring,
    /// Requests for the slots wait.
    Frozen,
    /// Final: the target owns the slots.
    Transferred,
    /// Final: the source has kept the slots.
    Cancelled,
}

/// The target's view of a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incoming {
    /// The migration ID.
    pub id: u64,
    /// The migrating slots.
    pub slots: SlotSet,
    /// The current phase.
    pub phase: InPhase,
    /// The position at which the next chunk must start.
    pub at: TransferPosition,
    /// How far this group's clock is ahead of the source's, in milliseconds. It is the time here when the latest
    /// rows were imported, minus the time at the source when they were read.
    pub clock_offset: i64,
}

/// The phase of a migration at its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum InPhase {
    /// The target accepts rows.
    Receiving,
    /// Final: the target owns the slots.
    Owned,
    /// Final: the target will not take the slots in this migration.
    Aborted,
}

/// A position in the stream that the source sends: all rows in key order, then those that have changed since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferPosition {
    /// In the initial copy, just after this row. An empty row denotes the start of the copy.
    Copy(#[serde(with = "serde_bytes")] Vec<u8>),
    /// At the outbox entry with this number.
    Changes(u64),
}

impl Default for TransferPosition {
    fn default() -> TransferPosition {
        TransferPosition::Copy(Vec::new())
    }
}

/// The state of a migration as its target reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TargetState {
    /// The target cannot start yet: it still has rows of these slots, or has seen a later migration.
    Busy,
    /// The target expects the rows at this position.
    Receiving(TransferPosition),
    /// The target owns the slots.
    Owned,
    /// The target will not take the slots in this migration.
    Aborted,
}

/// A temporary limit on the growth of the outbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Throttle {
    /// Writes to the migrating slots wait while [`Migrations::outbox_end`] is at or above this.
    pub limit: u64,
    /// The time on the group clock at which the limit expires, so that an unresponsive target cannot block writes.
    pub expires: u64,
    /// How much of the outbox large transactions have added while the throttle was in effect. It does not count against
    /// small ones, so that only the heavy writer waits.
    pub bulk_changes: u64,
}

impl Throttle {
    /// A transaction that changes more rows than this is large.
    pub const MAX_SMALL_CHANGES: u64 = 256;
}

impl Outgoing {
    /// Returns `true` if the outcome is final.
    pub fn is_finished(&self) -> bool {
        matches!(self.phase, OutPhase::Transferred | OutPhase::Cancelled)
    }
}

impl Migrations {
    /// Aborts the incoming migration, if there is one, and purges its rows.
    pub fn abandon_import(&mut self) {
        if let Some(incoming) = self.incoming.as_mut().filter(|incoming| incoming.phase == InPhase::Receiving)
        {
            incoming.phase = InPhase::Aborted;
            let slots = incoming.slots.clone();
            self.schedule_purge(&slots);
        }
    }

    pub fn schedule_purge(&mut self, slots: &SlotSet) {
        self.purge = self.purge.union(slots);
        self.purge_cursor = Vec::new();
    }

    /// Returns the unfinished outgoing migration.
    pub fn active_outgoing(&self) -> Option<&Outgoing> {
        self.outgoing.as_ref().filter(|out| !out.is_finished())
    }

    /// Returns the unfinished incoming migration.
    pub fn active_incoming(&self) -> Option<&Incoming> {
        self.incoming.as_ref().filter(|incoming| incoming.phase == InPhase::Receiving)
    }

    /// Returns `true` if `slot` is frozen.
    pub fn is_slot_frozen(&self, slot: u16) -> bool {
        self.outgoing_in(OutPhase::Frozen).is_some_and(|out| out.slots.contains(slot))
    }

    /// Returns `true` if any slot is frozen or has its changes recorded.
    pub fn is_giving_up_slots(&self) -> bool {
        self.outgoing
            .as_ref()
            .is_some_and(|out| matches!(out.phase, OutPhase::Transferring | OutPhase::Frozen))
    }

    /// Returns `true` if any slot is frozen.
    pub fn has_frozen_slots(&self) -> bool {
        self.outgoing_in(OutPhase::Frozen).is_some()
    }

    /// Returns the slots that are frozen.
    pub fn frozen_slots(&self) -> SlotSet {
        self.outgoing_in(OutPhase::Frozen).map(|out| out.slots.clone()).unwrap_or_default()
    }

    /// Returns `true` if changes to `slot` are recorded in the outbox.
    pub fn records_changes_to(&self, slot: u16) -> bool {
        self.outgoing_in(OutPhase::Transferring).is_some_and(|out| out.slots.contains(slot))
    }

    /// Returns the latest outgoing migration, if it has moved its slots.
    pub fn departure(&self) -> Option<Departure> {
        let out = self.outgoing_in(OutPhase::Transferred)?;
        Some(Departure { migration: out.id, slots: out.slots.clone(), to: out.to })
    }

    pub fn outgoing_in(&self, phase: OutPhase) -> Option<&Outgoing> {
        self.outgoing.as_ref().filter(|out| out.phase == phase)
    }

    /// Returns the ID of an unfinished migration in either direction. The group must not be cleared during one.
    pub fn active_id(&self) -> Option<u64> {
        self.active_outgoing().map(|out| out.id).or(self.active_incoming().map(|incoming| incoming.id))
    }

    /// Returns `true` if finished migrations have left rows that
    /// [`Step::Purge`](crate::kv::migration::Step::Purge) must delete.
    pub fn needs_purge(&self) -> bool {
        !self.purge.is_empty() || self.outbox_start < self.first_needed_change()
    }

    /// Returns the number of the first outbox entry that is still needed. Earlier ones belong to finished
    /// migrations.
    pub fn first_needed_change(&self) -> u64 {
        self.active_outgoing().map_or(self.outbox_end, |out| out.first)
    }

    /// Returns `true` if the group has yet to adopt the masters' slot assignment after a forced promotion. Until
    /// then it serves nothing and accepts no members. `promoted_incarnation` is the incarnation that this member
    /// started, or 0.
    pub fn awaits_slots(&self, promoted_incarnation: u64) -> bool {
        self.adopted < promoted_incarnation
    }

    /// Starts `period` for the databases that are new to a group which has `owned` slots, and gets the `acquired` ones.
    pub fn start_period(&mut self, period: OwnershipPeriod, owned: &SlotSet, acquired: &SlotSet) {
        if owned.is_empty() {
            self.ownership_period = period;
        }
        let databases = databases_of(acquired).into_iter().map(database_slots);
        let new = databases
            .filter(|slots| !slots.overlaps(owned))
            .fold(SlotSet::default(), |all, slots| all.union(&slots));
        for (slots, _) in &mut self.database_periods {
            *slots = slots.difference(&new);
        }
        self.database_periods.push((new, period));
        self.database_periods.retain(|(slots, _)| !slots.is_empty());
    }

    /// Returns the incarnation that the group's keys belong to.
    pub fn incarnation(&self) -> u64 {
        self.adopted.max(1)
    }

    /// Returns the highest migration ID that the group has seen, or 0.
    pub fn latest(&self) -> u64 {
        let outgoing = self.outgoing.as_ref().map_or(0, |out| out.id);
        outgoing.max(self.incoming.as_ref().map_or(0, |incoming| incoming.id))
    }

    /// Returns the ID of the latest outgoing migration if it is over, and 0 otherwise.
    pub fn done(&self) -> u64 {
        self.outgoing.as_ref().filter(|out| out.is_finished()).map_or(0, |out| out.id)
    }

    /// Returns the ID of the latest incoming migration if the group has taken its slots.
    pub fn received(&self) -> Option<u64> {
        self.incoming.as_ref().filter(|incoming| incoming.phase == InPhase::Owned).map(|incoming| incoming.id)
    }

    /// Returns this group's state as the target of migration `id`.
    pub fn target_state(&self, id: u64) -> TargetState {
        match self.incoming.as_ref().filter(|incoming| incoming.id == id) {
            None => TargetState::Busy,
            Some(Incoming { phase: InPhase::Owned, .. }) => TargetState::Owned,
            Some(Incoming { phase: InPhase::Aborted, .. }) => TargetState::Aborted,
            Some(Incoming { at, .. }) => TargetState::Receiving(at.clone()),
        }
    }
}

/// A group's word that it has given slots to another group. It lets requests follow the slots until the masters have
/// told every node.
///
/// The group repeats it until its next migration, however often the slots move on. It therefore counts only for a
/// node whose view has not [recorded](ClusterView::has_recorded) the migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    /// The migration ID.
    pub migration: u64,
    /// The slots that have moved.
    pub slots: SlotSet,
    /// The group that received them.
    pub to: u32,
}

impl Departure {
    /// Returns the group that has received any of the `wanted` slots, unless `view` knows better.
    pub fn new_owner(&self, wanted: &SlotSet, view: &ClusterView) -> Option<u32> {
        (self.slots.overlaps(wanted) && !view.has_recorded(self.migration)).then_some(self.to)
    }
}

/// An entry in the log of a migration's source group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceEntry {
    pub group: u32,
    /// The group's incarnation.
    pub incarnation: u64,
    /// The index of the entry.
    pub index: u64,
}

/// The period during which a group has owned slots without interruption. Zero for a cluster's first group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnershipPeriod {
    /// The ID of the migration that started the period.
    pub migration: u64,
    /// The index of the entry that started the period.
    pub index: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::SlotSpan;
    use crate::error::ErrorCode;
    use crate::kv::model::ControlState;
    use proptest::prelude::*;

    fn migrations() -> Migrations {
        let slots = SlotSet::from_spans([SlotSpan { first: 3, last: 9 }]);
        let phase = InPhase::Receiving;
        let at = TransferPosition::Changes(300);
        let incoming = Incoming { id: 8, slots: slots.clone(), phase, at, clock_offset: -2 };
        let phase = OutPhase::Frozen;
        Migrations {
            outgoing: Some(Outgoing { id: 7, slots, to: 1, phase, first: 4, is_source_promoted: false }),
            incoming: Some(incoming),
            purge_cursor: vec![2, 9],
            outbox_end: 6,
            outbox_start: 4,
            ..Migrations::default()
        }
    }

    #[test]
    fn golden_row() {
        let state = ControlState { migrations: migrations(), ..ControlState::default() };
        let row = state.encode().unwrap();
        assert_eq!(
            row,
            [
                8, 0, 1, 7, 1, 3, 9, 1, 1, 4, 0, 1, 8, 1, 3, 9, 0, 1, 172, 2, 3, 0, 2, 2, 9, 6, 4, 0, 0, 0,
                0, 0, 0, 0, 0, 0, 0, 0, 0, 0
            ]
        );
        assert_eq!(ControlState::decode(&row).unwrap(), state);
        assert_eq!(ControlState::decode(&[2]).unwrap_err().code(), ErrorCode::IncompatibleDataDir);
        assert_eq!(ControlState::decode(&row[..row.len() - 1]).unwrap_err().code(), ErrorCode::Corrupt);
    }

    #[test]
    fn the_phase_determines_how_a_slot_is_served() {
        let mut migrations = migrations();
        assert!(
            migrations.is_slot_frozen(3)
                && !migrations.is_slot_frozen(10)
                && !migrations.records_changes_to(3)
                && !migrations.needs_purge()
        );
        let set = |migrations: &mut Migrations, phase| migrations.outgoing.as_mut().unwrap().phase = phase;
        set(&mut migrations, OutPhase::Transferring);
        assert!(
            !migrations.is_slot_frozen(3)
                && migrations.records_changes_to(3)
                && migrations.departure().is_none()
        );
        set(&mut migrations, OutPhase::Transferred);
        let slots = SlotSet::from_spans([SlotSpan { first: 3, last: 9 }]);
        assert_eq!(migrations.departure(), Some(Departure { migration: 7, slots, to: 1 }));
        assert_eq!(migrations.active_id(), Some(8));
        assert!(migrations.needs_purge());
    }

    proptest! {
        #[test]
        fn an_edited_row_is_refused_or_decodes_to_what_it_says(
            at in any::<prop::sample::Index>(),
            byte in prop_oneof![0..4u8, any::<u8>()],
        ) {
            let state = ControlState { migrations: migrations(), ..ControlState::default() };
            let intact = state.encode().unwrap();
            let at = at.index(intact.len());
            let mut row = intact.clone();
            row[at] = byte;
            match ControlState::decode(&row) {
                Ok(decoded) => {
                    prop_assert_eq!(decoded == state, row == intact);
                    prop_assert_eq!(ControlState::decode(&decoded.encode().unwrap()).unwrap(), decoded);
                }
                Err(error) if at == 0 => prop_assert_eq!(error.code(), ErrorCode::IncompatibleDataDir),
                Err(error) => prop_assert!(row != intact && error.code() == ErrorCode::Corrupt),
            }
        }
    }
}
