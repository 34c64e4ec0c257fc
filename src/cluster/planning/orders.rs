//! The moves that the operator has ordered: to pin a database, to gather database 0, or to drain a group.
//!
//! Each order is planned completely or not at all. Half of one would only fill a disk.

use super::capacity::Size;
use super::draft::{Draft, Goal, NEGLIGIBLE_BYTES, Refusal};
use super::slots_of;
use crate::api::SlotSet;
use crate::api::slots::database_slots;
use std::cmp::Reverse;

impl Draft<'_> {
    pub(super) fn follow_orders(&mut self) {
        for database in self.topology.databases.keys().copied() {
            if let Err(refusal) = self.place(database) {
                self.refusals.insert(Goal::Place(database), refusal);
            }
        }
        let draining: Vec<u32> =
            self.groups.keys().copied().filter(|id| self.groups[id].is_draining).collect();
        for group in draining {
            let mut attempt = self.clone();
            match attempt.drain(group) {
                Ok(()) => *self = attempt,
                Err(refusal) => {
                    self.refusals.insert(Goal::Drain(group), self.refusal_of_drain(group, refusal));
                }
            }
        }
    }

    /// Brings `database` into the group that it is pinned to or that has its parent, or database 0 into one
    /// group if it must be whole.
    fn place(&mut self, database: u8) -> Result<(), Refusal> {
        if let Some(group) = self.pin(database) {
            return self.gather(database, group);
        }
        // A sub-database is elsewhere only if its number was when it was created.
        if let Some(parent) = self.topology.settings_of(database).policy.parent {
            let slots = database_slots(parent.database);
            let home = self.groups.iter().find(|(_, group)| group.slots.overlaps(&slots)).map(|(id, _)| *id);
            return home.map_or(Ok(()), |home| self.gather(database, home));
        }
        if database != 0 || !self.is_whole {
            return Ok(());
        }
        // The group with the most slots has the least to receive, and is still the first choice after each migration.
        let mut targets: Vec<u32> = self.groups.keys().copied().collect();
        targets.sort_by_key(|id| Reverse(self.groups[id].slots.hash_count()));
        let mut outcome = Ok(());
        for target in targets {
            match self.gather(0, target) {
                Ok(()) => return Ok(()),
                // An election must not send the data elsewhere.
                Err(refusal @ Refusal::NoLeader { .. }) if self.groups[&target].slots.hash_count() > 0 => {
                    return Err(refusal);
                }
                Err(refusal) => outcome = outcome.and(Err(refusal)),
            }
        }
        outcome
    }

    fn gather(&mut self, database: u8, target: u32) -> Result<(), Refusal> {
        let missing = database_slots(database).difference(&self.groups[&target].slots);
        if missing.is_empty() {
            return Ok(());
        }
        let mut parts = Vec::new();
        let mut size = Size::default();
        let mut voters = 0;
        for (id, source) in self.groups.iter().filter(|(_, group)| group.slots.overlaps(&missing)) {
            let part = missing.intersection(&source.slots);
            size = size.plus(self.size_of(*id, &part));
            voters = voters.max(source.voters.unwrap_or_default());
            parts.push((*id, part));
        }
        self.check_target(target, size, voters.min(self.required_voters))?;
        for (source, part) in parts {
            self.add_move(source, target, part);
        }
        Ok(())
    }

    fn drain(&mut self, group: u32) -> Result<(), Refusal> {
        // Large databases go first, because they are the hardest to fit.
        for database in self.whole_databases(group) {
            if self.size(database).bytes >= NEGLIGIBLE_BYTES {
                self.evacuate(group, database_slots(database))?;
            }
        }

        // Each target takes its share of the hash slots, and then those for which another has no room.
        let targets = self.targets();
        let shares = self.slot_shares(&[group], &targets);
        for is_limited_to_share in [true, false] {
            for target in &targets {
                let mut count =
                    if self.is_whole { 0 } else { self.slots_that_fit(group, self.room(*target)) };
                if is_limited_to_share {
                    count = count.min(shares[target] - self.groups[target].slots.hash_count());
                }
                self.add_move(group, *target, self.last_hash_slots(group, count));
            }
        }

        // The small and the empty databases stay together.
        self.evacuate(group, slots_of(self.whole_databases(group)))?;
        self.evacuate(group, self.groups[&group].slots.clone())
    }

    /// Moves `slots` to the group that is the least full with them.
    fn evacuate(&mut self, from: u32, slots: SlotSet) -> Result<(), Refusal> {
        if slots.is_empty() {
            return Ok(());
        }
        let size = self.size_of(from, &slots);
        let fill = |id: &u32| self.groups[id].fill(self.groups[id].load + size.bytes);
        let fitting = self.targets().into_iter().filter(|id| self.room(*id).fits(size));
        // If none fits, the one that comes closest gives the reason.
        let rank = |id: &u32| (!self.groups[id].is_draining, self.is_eligible(*id), self.room(*id));
        let closest = || self.groups.keys().copied().max_by_key(rank);
        let target = fitting.min_by(|a, b| fill(a).total_cmp(&fill(b))).or_else(closest).unwrap_or(from);
        self.check_target(target, size, self.required_voters)?;
        self.add_move(from, target, slots);
        Ok(())
    }

    /// Restates a lack of room for all the data of `group`, rather than for the piece that was left over.
    fn refusal_of_drain(&self, group: u32, refusal: Refusal) -> Refusal {
        let Refusal::Room { target, .. } = refusal else { return refusal };
        Refusal::Room {
            target,
            size: self.size_of(group, &self.groups[&group].slots),
            room: self.room(target),
        }
    }
}
