//! Moves of slots, as the masters order them and hear of them, and groups and members that leave.
//!
//! The masters say what is to move, and note what became of it; groups carry it out by themselves. So whatever a group
//! says of a migration is taken, however late, and a repeat changes nothing.

use super::{
    CommandResult, REMOVAL_REASON_DRAINED, RebalanceOptions, Topology, TopologyReply, format_ids, reject,
};
use crate::cluster::slot_migration::{MigrationTask, SlotSet};
use std::collections::BTreeSet;

impl Topology {
    /// The ids of all groups that there ever were, ascending.
    pub fn group_ids(&self) -> BTreeSet<u32> {
        self.workers.values().map(|worker| worker.group).collect()
    }

    /// The unfinished migration that `group` is in.
    pub fn migration_of(&self, group: u32) -> Option<&MigrationTask> {
        self.migrations.values().find(|order| order.from == group || order.to == group)
    }

    pub(super) fn start_migration(&mut self, from: u32, to: u32, slots: &SlotSet) -> CommandResult {
        self.check_group(from)?;
        self.check_group(to)?;
        if from == to || slots.validate().is_err() || slots.is_empty() {
            return reject("a migration takes slots from one group to another".into());
        }
        if self.group(to).draining {
            return reject(format!("group {to} is draining: it takes no slots"));
        }
        if let Some(MigrationTask { id, from, to, .. }) =
            self.migration_of(from).or_else(|| self.migration_of(to))
        {
            return reject(format!("groups {from} and {to} are in migration {id}"));
        }
        if let Some(slot) = slots.difference(&self.slots.slots_of(from)).iter().next() {
            return reject(format!("group {from} does not own slot {slot}"));
        }
        let id = self.next_migration_id.max(1);
        let order = MigrationTask { id, slots: slots.clone(), from, to, cancelled: false, switched: false };
        self.migrations.insert(id, order);
        self.next_migration_id = id + 1;
        self.epoch += 1;
        Ok(TopologyReply::MigrationStarted { id })
    }

    pub(super) fn migration_switched(&mut self, id: u64) -> CommandResult {
        self.check_migration(id)?;
        if let Some(order) = self.migrations.get_mut(&id).filter(|order| !order.switched) {
            (order.switched, order.cancelled) = (true, false);
            self.slots.assign(&order.slots, order.to);
            self.epoch += 1;
        }
        Ok(TopologyReply::Done)
    }

    /// Where the slots are in the end is for the groups to say. One that was withdrawn after all (a target that was
    /// revived from an older copy took the slots and has lost them again) gives them back.
    pub(super) fn migration_done(&mut self, id: u64, withdrawn: bool) -> CommandResult {
        self.check_migration(id)?;
        if let Some(order) = self.migrations.remove(&id) {
            self.slots.assign(&order.slots, if withdrawn { order.from } else { order.to });
            self.epoch += 1;
        }
        Ok(TopologyReply::Done)
    }

    pub(super) fn cancel_migration(&mut self, id: u64) -> CommandResult {
        self.check_migration(id)?;
        match self.migrations.get_mut(&id) {
            None => reject(format!("migration {id} is over")),
            Some(order) if order.switched => {
                reject(format!("migration {id} cannot be called off: its slots have changed hands"))
            }
            Some(order) => {
                self.epoch += u64::from(!order.cancelled);
                order.cancelled = true;
                Ok(TopologyReply::Done)
            }
        }
    }

    pub(super) fn drain_group(&mut self, group: u32, undo: bool) -> CommandResult {
        self.check_group(group)?;
        if !undo && !self.active_groups().any(|other| other != group) {
            return reject(format!(
                "there is no group that could take the slots of group {group}; start a new worker first, it founds one"
            ));
        }
        let mut entry = self.group(group);
        if entry.draining == undo {
            entry.draining = !undo;
            self.groups.insert(group, entry);
            self.epoch += 1;
            if !undo {
                self.cancel_migrations_to(group);
            }
        }
        Ok(TopologyReply::Done)
    }

    pub(super) fn drain_member(&mut self, index: u32) -> CommandResult {
        let worker = self.require_worker(index, "drain")?;
        let group = worker.group;
        if worker.removal_reason.is_some() {
            return Ok(TopologyReply::Done);
        }
        let mut entry = self.group(group);
        if self.members(group).count() == 1 {
            if !entry.draining {
                return reject(format!(
                    "worker {index} is the last member of group {group}; catstore drain --group {group} moves its slots to other groups first"
                ));
            }
            if self.slots.count(group) > 0 || self.migration_of(group).is_some() {
                return reject(format!(
                    "worker {index} is the last of group {group}, which still gives slots away"
                ));
            }
            entry.dissolved = true;
            self.groups.insert(group, entry);
        }
        self.remove_worker(index, REMOVAL_REASON_DRAINED.into());
        self.epoch += 1;
        Ok(TopologyReply::Done)
    }

    pub(super) fn rebalance(&mut self, wish: Option<RebalanceOptions>) -> CommandResult {
        self.epoch += u64::from(self.requested_rebalance != wish);
        self.requested_rebalance = wish;
        Ok(TopologyReply::Done)
    }

    /// Calls off the migration by which `group` is to take slots, unless it has them.
    pub(super) fn cancel_migrations_to(&mut self, group: u32) {
        for order in self.migrations.values_mut().filter(|order| order.to == group && !order.switched) {
            order.cancelled = true;
        }
    }

    /// The groups that neither drain nor are dissolved, ascending.
    pub(super) fn active_groups(&self) -> impl Iterator<Item = u32> {
        let stays = move |group: &u32| !self.group(*group).draining && !self.group(*group).dissolved;
        self.group_ids().into_iter().filter(stays)
    }

    fn check_group(&self, group: u32) -> Result<(), TopologyReply> {
        match self.group_ids().contains(&group) {
            true if self.group(group).dissolved => reject(format!("group {group} was dissolved")),
            true => Ok(()),
            false => {
                let there = format_ids(self.active_groups());
                reject(format!("there is no group {group}; groups of this cluster: {there}"))
            }
        }
    }

    /// Refuses a migration that was never ordered; one that is over is none of these.
    fn check_migration(&self, id: u64) -> Result<(), TopologyReply> {
        if (1..self.next_migration_id).contains(&id) {
            Ok(())
        } else {
            reject(format!("there is no migration {id}"))
        }
    }
}
