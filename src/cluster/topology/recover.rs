//! Rebuilds the topology from the workers after all masters have lost their data.
//!
//! Every worker stores the latest topology that it has received. Recovery starts from the newest of these and
//! updates it with the slot ownership reported by the group leaders. If the reports are inconsistent,
//! recovery fails rather than guessing.
//!
//! - **Slots.** Migration outcomes are recorded in the same way as when a master catches up after being offline.
//!   Each responding leader must then agree with the topology on all slots that are not being migrated. A group
//!   whose leader does not respond keeps its slots.
//! - **Counters.** The lost masters may have allocated worker indices, migration IDs and epochs that no
//!   responding worker has seen, so each counter skips ahead. The new master receives an unused index.
//! - **Members.** Removed workers stay removed. Responding workers keep their start counts, so old copies of
//!   their data directories are still rejected.
//! - **Fencing.** The masters' incarnation increases to the current time, so that concurrent recoveries produce
//!   different incarnations and the later one wins. Workers persist the highest incarnation that they have
//!   seen, ignore topologies and replies from lower ones, and include it in registrations and heartbeats. A master
//!   that sees a higher incarnation queries its workers, as it does at startup, and exits if they have adopted that
//!   incarnation.
//! - **Discovery.** The new master must listen on the address of a lost master, or the workers must be restarted
//!   with a new `--master`.
//! - **Crash safety.** The new master writes its identity, including the incarnation, before it creates its
//!   stores. A master that finds an identity but no stores never bootstraps a cluster and must be restarted with
//!   `--recover`.

use super::{Topology, TopologyReply};
use crate::api::RemovalReason;
use crate::api::WorkerReport;
use crate::cluster::messages::RecoveryReport;
use crate::cluster::overview::describe_last_write;
use crate::cluster::planning::{GroupReports, collect_reports, describe_slots, migration_update};
use crate::encoding::text::pluralize;
use crate::error::{Error, ErrorCode, Result};
use std::collections::{BTreeMap, BTreeSet};

/// The number of worker indices that recovery skips.
const WORKER_INDEX_GAP: u32 = 16;
/// The number of migration IDs that recovery skips. The gap is large because IDs are plentiful and reuse is
/// dangerous: a target would mistake a new migration for one that it has completed and report that it has all
/// of the data.
const MIGRATION_ID_GAP: u64 = 1 << 32;
/// The number of epochs that recovery skips.
const EPOCH_GAP: u64 = 1000;

/// The result of [`recover`].
#[derive(Debug, Clone, PartialEq)]
pub struct RecoveredTopology {
    /// The recovered topology, in which all previous masters are removed.
    pub topology: Topology,
    /// Findings and assumptions for the operator to review, one line each.
    pub notes: Vec<String>,
    reports: Vec<WorkerReport>,
}

impl RecoveredTopology {
    /// Describes what the group of worker `index` loses if it continues from that member. `now` is in Unix
    /// milliseconds.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Conflict`] if the group needs a promotion, but of another member.
    pub fn assess_survivor(&self, index: u32, group: u32, now: u64) -> Result<String> {
        let health = self.topology.group_health(group, self.reports.iter().map(|report| (report, true)));
        let label = self.topology.label(index);
        if self.topology.has_majority(group, &health, None) {
            return Ok(format!("the group of {label} still has a majority"));
        }
        if let Err(TopologyReply::Rejected { detail, hint }) =
            self.topology.check_promotion(index, group, &health)
        {
            return Err(hint.into_iter().fold(Error::new(ErrorCode::Conflict, detail), Error::hint));
        }
        let report = self.reports.iter().find(|report| report.index == index);
        Ok(describe_last_write(&label, report.and_then(|report| report.last_write_ms), now))
    }
}

/// Rebuilds the topology from the workers' reports.
///
/// The masters' incarnation increases by `step`, or by 1 if `step` is 0. Choose `step` so that one of two
/// concurrent recoveries fences the other.
///
/// # Errors
///
/// Returns [`ErrorCode::Unreachable`] if `replies` is empty, and [`ErrorCode::Conflict`] if the reports are
/// inconsistent.
pub fn recover(replies: &[RecoveryReport], step: u64) -> Result<RecoveredTopology> {
    let conflict = |detail: String, hint: &str| Err(Error::new(ErrorCode::Conflict, detail).hint(hint));
    let newest = replies.iter().map(|reply| &reply.topology).max_by_key(|topology| topology.version());
    let mut topology = newest.cloned().ok_or_else(|| {
        Error::new(ErrorCode::Unreachable, "no worker responded").hint("start the workers first")
    })?;
    let mut responded = BTreeSet::new();
    for RecoveryReport { report, run_id, .. } in replies {
        let WorkerReport { index, address, data, .. } = report;
        let entry = match topology.workers.get_mut(index) {
            Some(entry) if entry.uuid == report.uuid && report.cluster == topology.cluster => entry,
            _ => {
                let detail = format!("{address} ({data}) is not a worker of cluster {}", topology.cluster);
                return conflict(detail, "stop it, or list only workers of the same cluster");
            }
        };
        if !responded.insert(*index) {
            let detail =
                format!("two processes claim to be worker {index}, one of them at {address} ({data})");
            return conflict(detail, "stop the process that runs on a copy of the data directory");
        }
        entry.address = address.clone();
        entry.data = data.clone();
        entry.start_count = report.start_count;
        entry.run_id = *run_id;
        entry.quarantine = entry.quarantine.or(report.quarantine());
    }
    let reports = collect_reports(&topology, replies.iter().map(|reply| (&reply.report, true)));
    let updates: Vec<_> =
        topology.migrations.values().filter_map(|task| migration_update(task, &reports)).collect();
    updates.iter().for_each(|command| drop(topology.apply(command)));
    if let Err(reason) = check_slots(&topology, &reports).and_then(|()| topology.validate()) {
        return conflict(
            format!("the workers' reports are inconsistent: {reason}"),
            "start more workers and try again",
        );
    }
    topology.incarnation = topology.version().0 + step.max(1);
    topology.epoch += EPOCH_GAP;
    topology.next_worker_index += WORKER_INDEX_GAP;
    topology.next_migration_id = topology.next_migration_id.max(1) + MIGRATION_ID_GAP;
    topology.masters.clear();
    for master in topology.master_nodes.values_mut() {
        master.removal_reason.get_or_insert(RemovalReason::MasterRecovery);
    }
    let notes = if topology.workers.values().all(|worker| worker.server)
        && topology.master_nodes.values().all(|master| master.server)
    {
        server_notes(&topology, &responded, &reports)
    } else {
        recovery_notes(&topology, &responded, &reports)
    };
    Ok(RecoveredTopology {
        topology,
        notes,
        reports: replies.iter().map(|reply| reply.report.clone()).collect(),
    })
}

/// Checks that each leader agrees with the topology on all slots that are not being migrated. Leaders that
/// are still waiting for their slot assignment after a promotion are skipped.
fn check_slots(topology: &Topology, reports: &BTreeMap<u32, GroupReports>) -> Result<(), String> {
    for leader in
        reports.values().filter_map(|report| report.leader.as_ref()).filter(|leader| !leader.awaiting_slots)
    {
        let owned = topology.slots.slots_of(leader.group);
        let disputed = owned.difference(&leader.slots).union(&leader.slots.difference(&owned));
        let migrating =
            topology.migration_of(leader.group).map(|task| task.slots.clone()).unwrap_or_default();
        let disputed = disputed.difference(&migrating);
        if !disputed.is_empty() {
            let subject = describe_slots(topology, reports, &disputed);
            return Err(format!("group {} disagrees with the topology about {subject}", leader.group));
        }
    }
    Ok(())
}

/// Describes each group of a cluster of servers. A server that runs without its data sends no report.
fn server_notes(
    topology: &Topology,
    responded: &BTreeSet<u32>,
    reports: &BTreeMap<u32, GroupReports>,
) -> Vec<String> {
    let describe = |index: u32| {
        let label = topology.label(index);
        if !responded.contains(&index) {
            return format!("{label} is unreachable or empty");
        }
        match topology.workers[&index].quarantine {
            Some(reason) => format!("{label} is {}", reason.as_str()),
            None => format!("{label} is up"),
        }
    };
    let mut notes = Vec::new();
    for group in topology.group_ids().into_iter().filter(|group| !topology.group(*group).dissolved) {
        let has_leader = reports.get(&group).is_some_and(|report| report.leader.is_some());
        let state = if has_leader { "is serving" } else { "has no leader" };
        let members: Vec<String> = topology.members(group).map(describe).collect();
        notes.push(format!("group {group} {state}: {}", members.join(", ")));
    }
    notes
}

fn recovery_notes(
    topology: &Topology,
    responded: &BTreeSet<u32>,
    reports: &BTreeMap<u32, GroupReports>,
) -> Vec<String> {
    let mut notes = Vec::new();
    for (index, entry) in topology.workers.iter().filter(|(_, entry)| entry.removal_reason.is_none()) {
        let status = if !responded.contains(index) {
            "DID NOT RESPOND and may rejoin later".to_owned()
        } else if let Some(reason) = entry.quarantine {
            format!("responded, but is {}", reason.as_str())
        } else {
            "responded".to_owned()
        };
        notes.push(format!(
            "{} of group {} ({}) {status}",
            topology.label(*index),
            entry.group,
            entry.address
        ));
    }
    for group in topology.group_ids().into_iter().filter(|group| !topology.group(*group).dissolved) {
        let status = match reports.get(&group).and_then(|report| report.leader.as_ref()) {
            Some(leader) => format!("and is led by {}", topology.label(leader.index)),
            None if topology.members(group).all(|index| responded.contains(&index)) => {
                "and has no leader".into()
            }
            None => "but its LEADER DID NOT RESPOND; if possible, start it first".into(),
        };
        let slots = topology.slots.slots_of(group);
        let others = pluralize(slots.databases().count() as u64, "other database");
        notes.push(format!(
            "group {group} owns {} slots of database 0 and {others} {status}",
            slots.hash_count()
        ));
    }
    if topology.master_nodes.values().all(|master| master.server) {
        return notes;
    }
    notes.push("the previous masters are removed; their data directories will be rejected".into());
    let next = topology.next_worker_index;
    notes.push(format!(
        "the next new worker will receive index {next}; some indices are skipped in case the previous \
         masters had already assigned them"
    ));
    notes
}

#[cfg(test)]
mod tests;
