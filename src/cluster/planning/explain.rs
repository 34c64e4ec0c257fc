//! Tells the operator what moves, what does not, and what to run.

use super::Reports;
use super::draft::{Draft, Goal, NEGLIGIBLE_BYTES, Refusal};
use crate::api::slots::HASH_SLOT_COUNT;
use crate::api::{Obstacle, SlotSet};
use crate::cluster::topology::Topology;
use crate::encoding::text::{format_bytes, pluralize};
use crate::error::{Error, ErrorCode};
use std::collections::BTreeSet;

/// Further databases in a migration are only counted.
const MAX_LISTED_DATABASES: usize = 8;

/// Describes the contents of `slots`, such as `8192 slots of database 0, databases 3, shop and 119 empty databases`.
pub fn describe_slots(topology: &Topology, reports: &Reports, slots: &SlotSet) -> String {
    let reported = reports.values().filter_map(|group| group.latest()).flat_map(|report| &report.databases);
    let filled: BTreeSet<u8> = reported.filter(|part| part.bytes > 0).map(|part| part.number).collect();
    let is_used = |database: &u8| {
        let has_name = topology.databases.get(database).is_some_and(|settings| settings.name.is_some());
        has_name || filled.contains(database) || slots.count() == 1
    };
    let (mut used, empty): (Vec<u8>, Vec<u8>) = slots.databases().partition(is_used);
    let mut parts = Vec::new();
    match slots.hash_count() {
        0 => {}
        HASH_SLOT_COUNT => used.insert(0, 0),
        count => parts.push(format!("{} of database 0", pluralize(count.into(), "slot"))),
    }
    let first_prefix = if used.len() == 1 { "database " } else { "databases " };
    for (position, database) in used.iter().take(MAX_LISTED_DATABASES).enumerate() {
        let prefix = if position == 0 { first_prefix } else { "" };
        parts.push(format!("{prefix}{}", topology.database_label(*database)));
    }
    if used.len() > MAX_LISTED_DATABASES {
        parts.push(format!("{} more", used.len() - MAX_LISTED_DATABASES));
    }
    if !empty.is_empty() {
        parts.push(pluralize(empty.len() as u64, "empty database"));
    }
    let last = parts.pop().unwrap_or_default();
    if parts.is_empty() { last } else { format!("{} and {last}", parts.join(", ")) }
}

impl Draft<'_> {
    /// Explains the moves that were refused, and the groups that get no share.
    pub(super) fn obstacles(&self) -> Vec<Obstacle> {
        let mut obstacles = Vec::new();
        for (goal, refusal) in &self.refusals {
            let mut obstacle = self.explain(*goal, *refusal);
            obstacle.advice.extend(self.way_back(*goal));
            obstacles.push(obstacle);
        }
        let most = self.groups.values().map(|group| group.slots.hash_count()).max().unwrap_or_default();
        for (id, group) in
            self.groups.iter().filter(|(_, group)| !group.is_draining && group.voters.is_some())
        {
            let lacks_share = group.slots.is_empty() || !self.is_whole && group.slots.hash_count() + 1 < most;
            if lacks_share && !self.is_eligible(*id) {
                let refusal = Refusal::Voters { target: *id, required: self.required_voters };
                obstacles.push(self.explain(Goal::Fill(*id), refusal));
            }
        }
        obstacles
    }

    /// Returns the error that refuses an order.
    pub(super) fn error(&self, goal: Goal, refusal: Refusal) -> Error {
        let Obstacle { detail, advice, .. } = self.explain(goal, refusal);
        Error::new(ErrorCode::Conflict, detail).hint(advice.join("; "))
    }

    fn explain(&self, goal: Goal, refusal: Refusal) -> Obstacle {
        let (target, reason, mut advice) = self.reason(refusal);
        if let (Goal::Drain(_) | Goal::Fill(_), Refusal::Voters { .. }) = (goal, refusal) {
            advice.push("or move it anyway: catstore rebalance --accept-fewer-copies".to_owned());
        }
        let (group, detail) = match (goal, refusal) {
            (Goal::Place(database), _) => {
                let label = self.topology.database_label(database);
                (target, format!("database {label} cannot move to group {target}: {reason}"))
            }
            (Goal::Drain(group), _) => (group, format!("group {group} cannot be drained: {reason}")),
            (Goal::Fill(group), Refusal::Voters { .. }) => (group, reason),
            (Goal::Fill(group), _) => (group, format!("group {group} cannot take its share: {reason}")),
        };
        Obstacle { group, detail, advice }
    }

    /// Returns the group that refuses, why, and what would help.
    fn reason(&self, refusal: Refusal) -> (u32, String, Vec<String>) {
        match refusal {
            Refusal::Room { target, size, room } => {
                let worker = self.topology.label(room.worker);
                let reason = if self.groups[&target].disks.iter().any(|disk| disk.refuses_migrations) {
                    format!(
                        "{worker} ran short of disk space during a migration, which will be tried again later"
                    )
                } else {
                    format!(
                        "{} of data needs about {} of disk space, and {worker} of group {target} can spare {}",
                        format_bytes(size.bytes),
                        format_bytes(size.on_disk()),
                        format_bytes(room.bytes)
                    )
                };
                let advice = vec![
                    format!("delete data, enlarge the disk of {worker}, or add a group"),
                    "the space of deleted or moved data comes back within minutes".to_owned(),
                ];
                (target, reason, advice)
            }
            Refusal::Voters { target, required } => {
                let needed = match required.saturating_sub(self.topology.members(target).count()) {
                    0 => format!("{required} voters"),
                    missing => pluralize(missing as u64, "more member"),
                };
                let master = self.topology.masters.first().map_or("ADDR", String::as_str);
                let member = self.topology.members(target).next().unwrap_or(target);
                let command = match self.topology.group(target).name {
                    Some(name) => format!("catstore server --group {name}, with the same --peers"),
                    None => format!("catstore worker PORT --master {master} --clone {member}"),
                };
                let advice = vec![
                    "moving data to a group with fewer voters would reduce its fault tolerance".to_owned(),
                    format!("add a replica: {command}"),
                ];
                (target, format!("group {target} needs {needed} before it receives slots"), advice)
            }
            Refusal::Draining { target } => {
                let advice = format!("to keep that group: catstore drain cancel {target}");
                (target, format!("group {target} is draining"), vec![advice])
            }
            Refusal::NoLeader { target } => {
                (target, format!("group {target} has no leader"), vec!["start its members".to_owned()])
            }
        }
    }

    /// Returns how to withdraw an order.
    fn way_back(&self, goal: Goal) -> Option<String> {
        let command = match goal {
            Goal::Place(database) if self.pin(database).is_some() => {
                format!("database set {} --unpin", self.topology.database_label(database))
            }
            Goal::Place(_) => "database set 0 --spread".to_owned(),
            Goal::Drain(group) => format!("drain cancel {group}"),
            Goal::Fill(_) => return None,
        };
        Some(format!("or give up: catstore {command}"))
    }

    /// Explains the groups that a rebalance leaves next to empty, because the data is in a database that
    /// cannot be split.
    pub(super) fn empty_groups(&self) -> Vec<Obstacle> {
        let databases = self.groups.keys().flat_map(|id| self.whole_databases(*id));
        let notable =
            databases.filter(|database| *database == 0 || self.size(*database).bytes >= NEGLIGIBLE_BYTES);
        let Some(largest) = notable.max_by_key(|database| self.size(*database)) else { return Vec::new() };
        let label = self.topology.database_label(largest);
        let bytes = self.size(largest).bytes;
        let why = match self.pin(largest) {
            Some(group) => format!("is pinned to group {group}"),
            None if largest == 0 && self.is_marked() => "is used as a whole".to_owned(),
            None => "moves only as a whole".to_owned(),
        };
        let mut obstacles = Vec::new();
        for group in self.targets() {
            let is_empty = self.groups[&group].load <= (bytes / 100).min(NEGLIGIBLE_BYTES);
            let is_explained = self.refusals.contains_key(&Goal::Fill(group))
                || self.pin(largest) == Some(group)
                || self.whole_databases(group).iter().any(|database| self.pin(*database) == Some(group))
                || self.topology.migration_of(group).is_some();
            if !is_empty || is_explained || self.whole_databases(group).contains(&largest) {
                continue;
            }
            let size = format_bytes(bytes);
            let detail = format!("group {group} stays empty: database {label} ({size}) {why}");
            let whole = if largest == 0 { " --whole" } else { "" };
            let mut advice = vec![
                format!("put another application there: catstore database create NAME --group {group}"),
                format!("or move this one: catstore database set {label}{whole} --group {group}"),
            ];
            if largest == 0 {
                advice
                    .push("or see what would fail if it spread: catstore database set 0 --spread".to_owned());
            }
            obstacles.push(Obstacle { group, detail, advice });
        }
        obstacles
    }
}
