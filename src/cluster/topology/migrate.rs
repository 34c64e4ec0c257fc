//! Topology commands for slot migration and for draining groups and members.
//!
//! The masters only schedule migrations and record their outcome; the groups carry them out. A group's report
//! is therefore accepted no matter how late it arrives, and applying it twice has no effect.

use super::{CommandResult, RebalanceOptions, SEE_STATUS, Topology, TopologyReply, format_ids, reject};
use crate::api::slots::database_slots;
use crate::api::{Layout, MigrationTask, RemovalReason, SlotSet};
use std::collections::BTreeSet;

impl Topology {
    /// Returns the IDs of all groups, including dissolved ones.
    pub fn group_ids(&self) -> BTreeSet<u32> {
        self.workers.values().map(|worker| worker.group).collect()
    }

    /// Returns the unfinished migration that has `group` as its source or target.
    pub fn migration_of(&self, group: u32) -> Option<&MigrationTask> {
        self.migrations.values().find(|task| task.from == group || task.to == group)
    }

    /// Returns how messages and commands refer to `database`, such as `shop` or `7`.
    pub fn database_label(&self, database: u8) -> String {
        let name = self.databases.get(&database).and_then(|settings| settings.name.clone());
        name.unwrap_or_else(|| database.to_string())
    }

    /// Returns whether `task` serves a drain, a pin or a layout, and so would start again if it were cancelled.
    pub fn is_ordered(&self, task: &MigrationTask) -> bool {
        let mut moving =
            self.databases.iter().filter(|(database, _)| task.slots.overlaps(&database_slots(**database)));
        self.group(task.from).draining
            || moving.any(|(database, settings)| {
                let is_partial = *database == 0 && !database_slots(0).difference(&task.slots).is_empty();
                settings.pinned_to == Some(task.to) || is_partial && settings.policy.layout != Layout::Auto
            })
    }

    /// Returns whether `group` may hold acknowledged writes.
    pub(super) fn has_data(&self, group: u32) -> bool {
        let has_served = self.forming.is_none() || self.origin.is_some();
        has_served && (self.slots.count(group) > 0 || self.migration_of(group).is_some())
    }

    pub(super) fn start_migration(&mut self, from: u32, to: u32, slots: &SlotSet) -> CommandResult {
        self.check_group(from)?;
        self.check_group(to)?;
        if from == to || slots.validate().is_err() || slots.is_empty() {
            return reject("a migration requires valid slots and two different groups", SEE_STATUS);
        }
        if self.group(to).draining {
            return reject(format!("group {to} is draining and cannot receive slots"), SEE_STATUS);
        }
        if let Some(MigrationTask { id, from, to, .. }) =
            self.migration_of(from).or_else(|| self.migration_of(to))
        {
            return reject(format!("groups {from} and {to} are busy with migration {id}"), SEE_STATUS);
        }
        if let Some(slot) = slots.difference(&self.slots.slots_of(from)).iter().next() {
            return reject(format!("group {from} does not own slot {slot}"), SEE_STATUS);
        }
        let id = self.next_migration_id.max(1);
        let task = MigrationTask { id, slots: slots.clone(), from, to, cancelled: false, switched: false };
        self.migrations.insert(id, task);
        self.next_migration_id = id + 1;
        self.epoch += 1;
        Ok(TopologyReply::MigrationStarted { id })
    }

    pub(super) fn migration_switched(&mut self, id: u64) -> CommandResult {
        self.check_migration(id)?;
        if let Some(task) = self.migrations.get_mut(&id).filter(|task| !task.switched) {
            task.switched = true;
            task.cancelled = false;
            self.slots.assign(&task.slots, task.to);
            self.epoch += 1;
        }
        Ok(TopologyReply::Done)
    }

    /// Records the outcome of a migration, as reported by the groups. A migration can be aborted even after
    /// ownership has switched, if the target was later restarted from an older replica and lost the slots. In that
    /// case, the slots return to the source.
    pub(super) fn migration_done(&mut self, id: u64, aborted: bool) -> CommandResult {
        self.check_migration(id)?;
        if let Some(task) = self.migrations.remove(&id) {
            self.slots.assign(&task.slots, if aborted { task.from } else { task.to });
            self.epoch += 1;
        }
        Ok(TopologyReply::Done)
    }

    pub(super) fn cancel_migration(&mut self, id: u64) -> CommandResult {
        self.check_migration(id)?;
        match self.migrations.get_mut(&id) {
            None => reject(format!("migration {id} has already finished"), SEE_STATUS),
            Some(task) if task.switched => reject(
                format!("migration {id} cannot be cancelled: the target already owns the slots"),
                SEE_STATUS,
            ),
            Some(task) => {
                if !task.cancelled {
                    task.cancelled = true;
                    self.epoch += 1;
                }
                Ok(TopologyReply::Done)
            }
        }
    }

    pub(super) fn drain_group(&mut self, group: u32, undo: bool) -> CommandResult {
        self.check_group(group)?;
        if !undo && !self.active_groups().any(|other| other != group) {
            return reject(
                format!("no other group can take the slots of group {group}"),
                "start a new worker to create one",
            );
        }
        let mut entry = self.group(group);
        let pinned = self.databases.iter().find(|(_, settings)| settings.pinned_to == Some(group));
        if !undo
            && !entry.draining
            && let Some((database, _)) = pinned
        {
            let label = self.database_label(*database);
            return reject(
                format!("database {label} is pinned to group {group}"),
                format!("first run `catstore database set {label} --unpin`, or move it with --group"),
            );
        }
        if entry.draining == undo {
            entry.draining = !undo;
            self.groups.insert(group, entry);
            self.epoch += 1;
            if undo {
                for task in self.migrations.values_mut().filter(|task| task.from == group && !task.switched) {
                    task.cancelled = true;
                }
            } else {
                self.cancel_migrations_to(group);
            }
        }
        Ok(TopologyReply::Done)
    }

    pub(super) fn drain_member(&mut self, index: u32, accept_fewer_copies: bool) -> CommandResult {
        let worker = self.require_worker(index, "drain")?;
        let group = worker.group;
        if worker.removal_reason.is_some() {
            self.remove_master_of(index);
            return Ok(TopologyReply::Done);
        }
        let label = self.label(index);
        if self.members(group).count() == 3 && self.has_data(group) && !accept_fewer_copies {
            return reject(
                format!(
                    "without {label}, group {group} would have a single voter, and acknowledge writes from \
                     one disk"
                ),
                "add another member first, or pass --accept-fewer-copies",
            );
        }
        let mut entry = self.group(group);
        if self.members(group).count() == 1 {
            if !entry.draining {
                return reject(
                    format!("{label} is the last member of group {group}"),
                    format!("run `catstore drain --group {group}` to migrate its slots first"),
                );
            }
            if self.slots.count(group) > 0 || self.migration_of(group).is_some() {
                return reject(
                    format!(
                        "{label} is the last member of group {group}, which is still migrating its slots"
                    ),
                    SEE_STATUS,
                );
            }
            entry.dissolved = true;
            self.groups.insert(group, entry);
        }
        self.remove_worker(index, RemovalReason::Drained);
        self.remove_master_of(index);
        self.epoch += 1;
        Ok(TopologyReply::Done)
    }

    pub(super) fn rebalance(&mut self, options: Option<RebalanceOptions>) -> CommandResult {
        if self.requested_rebalance != options {
            self.requested_rebalance = options;
            self.epoch += 1;
        }
        Ok(TopologyReply::Done)
    }

    /// Cancels the migration into `group`, unless ownership of the slots has already switched.
    pub(super) fn cancel_migrations_to(&mut self, group: u32) {
        for task in self.migrations.values_mut().filter(|task| task.to == group && !task.switched) {
            task.cancelled = true;
        }
    }

    /// Returns the groups that are neither draining nor dissolved, in ascending order.
    pub(super) fn active_groups(&self) -> impl Iterator<Item = u32> {
        let is_active = move |group: &u32| !self.group(*group).draining && !self.group(*group).dissolved;
        self.group_ids().into_iter().filter(is_active)
    }

    fn check_group(&self, group: u32) -> Result<(), TopologyReply> {
        if !self.group_ids().contains(&group) {
            let active = format_ids(self.active_groups());
            return reject(format!("there is no group {group}"), format!("active groups: {active}"));
        }
        if self.group(group).dissolved {
            return reject(format!("group {group} was dissolved"), SEE_STATUS);
        }
        Ok(())
    }

    /// Rejects IDs that were never allocated. The IDs of finished migrations are accepted.
    fn check_migration(&self, id: u64) -> Result<(), TopologyReply> {
        if (1..self.next_migration_id).contains(&id) {
            Ok(())
        } else {
            reject(format!("there is no migration {id}"), SEE_STATUS)
        }
    }
}
