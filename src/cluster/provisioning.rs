//! The life of a database, judged by the reports of the groups: which number it gets, when its settings are
//! in effect, and when it is gone.
//!
//! Nobody sends a flush to drop a database. Its owners delete its data for as long as the policy in their logs says so,
//! and the policy of the next owner comes later in the same logs.

use super::planning::{Reports, check_placement, room_by_group};
use super::topology::{DatabaseCommand, Topology};
use crate::api::slots::{DATABASE_COUNT, database_slot, database_slots};
use crate::api::{DatabaseReport, Layout, MigrationPhase, WorkerReport};
use std::cmp::Reverse;

/// The number of databases that Redis has by default. Applications select these without asking anyone.
pub const REDIS_DATABASES: u8 = 16;

fn leader(reports: &Reports, group: u32) -> Option<&WorkerReport> {
    reports.get(&group)?.leader.as_ref()
}

fn part(reports: &Reports, group: u32, number: u8) -> Option<&DatabaseReport> {
    leader(reports, group)?.databases.iter().find(|part| part.number == number)
}

/// Returns the numbers that a new database may get if they are empty, the best first.
pub fn free_numbers(topology: &Topology, reports: &Reports, group: Option<u32>) -> Vec<u8> {
    let room = room_by_group(topology, reports);
    let mut ranked = Vec::new();
    for number in REDIS_DATABASES..DATABASE_COUNT {
        let Some(owner) = database_slot(number).and_then(|slot| topology.slots.owner(slot)) else { continue };
        let has_data = part(reports, owner, number).is_some_and(|part| part.bytes > 0);
        if has_data || !topology.is_unclaimed(number) {
            continue;
        }
        // The clients of a former owner may still be running, so that number is reused as late as possible.
        let last_used = topology.databases.get(&number).map(|settings| settings.policy.revision);
        let is_down = leader(reports, owner).is_none();
        ranked.push(((is_down, last_used, group != Some(owner), Reverse(room.get(&owner))), number));
    }
    ranked.sort();
    ranked.into_iter().map(|(_, number)| number).collect()
}

/// Returns the groups that may serve a database with an earlier policy than that in the topology.
pub fn pending_groups(topology: &Topology, reports: &Reports, number: u8) -> Vec<u32> {
    let mut groups = topology.slots.owners_of(number);
    // The target of a migration begins to serve before the topology says so.
    for task in topology.migrations.values().filter(|task| task.slots.overlaps(&database_slots(number))) {
        let progress = leader(reports, task.from).and_then(|source| source.migration.as_ref());
        if progress.is_some_and(|progress| progress.id == task.id && progress.phase == MigrationPhase::Frozen)
        {
            groups.insert(task.to);
        }
    }
    let revision = topology.settings_of(number).policy.revision;
    let enforced = |group| part(reports, group, number).map(|part| part.revision).unwrap_or_default();
    groups.into_iter().filter(|group| enforced(*group) != revision).collect()
}

/// Returns whether a database has yet to settle where its settings put it.
pub fn is_moving(topology: &Topology, number: u8) -> bool {
    let settings = topology.settings_of(number);
    if let Some(parent) = settings.policy.parent {
        return topology.slots.owners_of(number) != topology.slots.owners_of(parent.database);
    }
    if settings.pinned_to.is_none() && settings.policy.layout != Layout::Whole {
        return false;
    }
    let owners = topology.slots.owners_of(number);
    let is_elsewhere = settings.pinned_to.is_some_and(|group| !owners.contains(&group));
    owners.len() > 1 || is_elsewhere || is_migrating(topology, number)
}

/// Returns why a database cannot move to where its settings put it.
pub fn obstacle(topology: &Topology, reports: &Reports, number: u8) -> Option<String> {
    let settings = topology.settings_of(number);
    let mut groups = topology.slots.owners_of(number).into_iter().chain(settings.pinned_to);
    if let Some(group) = groups.find(|group| leader(reports, *group).is_none()) {
        return Some(format!("group {group} has no leader"));
    }
    check_placement(topology, reports, number, &settings).err().map(|error| error.to_string())
}

fn is_migrating(topology: &Topology, number: u8) -> bool {
    topology.migrations.values().any(|task| task.slots.overlaps(&database_slots(number)))
}

/// Returns the commands that the master leader should propose now.
pub fn next_commands(topology: &Topology, reports: &Reports) -> Vec<DatabaseCommand> {
    let mut commands = Vec::new();
    for (&number, settings) in topology.databases.iter().filter(|(_, settings)| settings.policy.dropping) {
        let revision = settings.policy.revision;
        let is_empty = |group| {
            part(reports, group, number)
                .is_some_and(|part| part.revision == revision && part.keys == 0 && part.bytes == 0)
        };
        let has_sub_databases = topology.family_of(number).len() > 1;
        if !has_sub_databases
            && !is_migrating(topology, number)
            && topology.slots.owners_of(number).into_iter().all(is_empty)
        {
            commands.push(DatabaseCommand::FinishDrop { number, revision });
        }
    }
    // A rebalance could take a database away again before the import that has gathered it locks it.
    if topology.migrations.is_empty() && topology.requested_rebalance.is_none() {
        for (&number, settings) in &topology.databases {
            if settings.temporary_pin && !is_moving(topology, number) {
                commands.push(DatabaseCommand::EndTemporaryPin { number });
            }
        }
    }
    for part in reports.values().flat_map(|group| &group.leader).flat_map(|leader| &leader.databases) {
        if part.revision > topology.settings_of(part.number).policy.revision {
            commands.push(DatabaseCommand::Supersede { number: part.number, revision: part.revision });
        }
    }
    commands
}
