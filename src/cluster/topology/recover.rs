//! A new topology for a cluster whose masters have all lost their disks.
//!
//! Every worker keeps the topology that it was told last, and the newest of these is gone on from. What changed since is
//! told by the leaders of the groups: which slots their groups own. Where their words do not fit together it is refused,
//! never guessed. Numbers that the lost masters may have given in their last second are left out.
//!
//! - **Slots.** What became of migrations is noted as any master notes it that was away for a while. Then every leader that answers has to
//!   say of its slots what the topology says, but for those that are on their way; else it is refused. A group whose leader is silent
//!   keeps what it had.
//! - **Numbers.** The next index is 16 more than the highest that anybody has heard of: the masters may have
//!   given one in their last second to somebody who is silent now. The next migration is 2^32 more, as numbers of migrations do not run out: a
//!   target that has done with a number would take a second migration under it for the first, and say that it has all of it. The epoch rises by 1000. The new master gets an index that
//!   no master had.
//! - **Members.** Who was removed stays removed. Who answers keeps its start counter, so that old copies of its folder are still refused.
//! - **The fence.** The masters' incarnation rises, by a random step: two recoveries at once choose different ones, and the
//!   higher wins. Workers take routes, and the word of a master, of the highest incarnation that they have seen only; they keep
//!   it with the routes. Registrations and heartbeats name it. A master that hears of a higher one asks its workers, as it does when it starts, and
//!   ends if they follow that one. The recovered master
//!   serves where a lost one was, so that workers find it; or they are started again with `--master`.
//! - **A crash in between.** The identity of the new master's folder, with the incarnation, is written before its stores; a
//!   folder with the one and not the other founds nothing and asks for `--recover` again.

use super::Topology;
use crate::cluster::planning::{GroupReports, collect_reports, migration_update};
use crate::cluster::view::{RecoveryReport, WorkerReport};
use crate::error::{Error, ErrorCode, Result};
use std::collections::{BTreeMap, BTreeSet};

/// So many indices of workers are left out.
const INDICES: u32 = 16;
/// The same for the numbers of migrations, which do not run out: a target that has done with a number takes a second migration under it
/// for the first, and says that it has all of it.
const MIGRATIONS: u64 = 1 << 32;
/// The same for epochs.
const EPOCHS: u64 = 1000;

/// A topology that was recovered, and what a person should know before it is used.
#[derive(Debug, Clone, PartialEq)]
pub struct RecoveredTopology {
    /// The topology, without any master that lives.
    pub topology: Topology,
    /// What was found and what was assumed: one line each.
    pub notes: Vec<String>,
}

/// Builds a topology from the answers of workers. `step` is by how much the masters' incarnation is raised, at least 1:
/// two recoveries at once should choose different ones, so that one of them fences the other.
///
/// Errors: `Unreachable` if nobody answered, `Conflict` if the answers do not fit together; each says what to do.
pub fn recover(told: &[RecoveryReport], step: u64) -> Result<RecoveredTopology> {
    let refuse = |detail: String, hint: &str| Err(Error::new(ErrorCode::Conflict, detail).hint(hint));
    let newest = told.iter().map(|reply| &reply.topology).max_by_key(|topology| topology.version());
    let mut topology = newest.cloned().ok_or_else(|| {
        Error::new(ErrorCode::Unreachable, "no worker has answered").hint("start the workers first")
    })?;
    let mut answered = BTreeSet::new();
    for RecoveryReport { report: facts, run_id: run, .. } in told {
        let WorkerReport { index, address, data, .. } = facts;
        let known = topology.workers.get_mut(index).filter(|entry| entry.uuid == facts.uuid);
        let Some(entry) = known.filter(|_| facts.cluster == topology.cluster) else {
            let detail = format!("{address} ({data}) is no worker of cluster {}", topology.cluster);
            return refuse(detail, "stop it, or name workers of one cluster only");
        };
        if !answered.insert(*index) {
            let detail = format!("there are two workers {index}, one of them at {address} ({data})");
            return refuse(detail, "one of the folders is a copy: stop that process");
        }
        (entry.address, entry.data) = (address.clone(), data.clone());
        (entry.start_count, entry.run_id) = (facts.start_count, *run);
    }
    let heard = collect_reports(&topology, told.iter().map(|reply| (&reply.report, true)));
    let news: Vec<_> =
        topology.migrations.values().filter_map(|order| migration_update(order, &heard)).collect();
    news.iter().for_each(|command| drop(topology.apply(command)));
    if let Err(why) = check_slots(&topology, &heard).and_then(|()| topology.validate()) {
        return refuse(format!("what the workers say does not fit together: {why}"), "start more of them");
    }
    topology.incarnation = topology.version().0 + step.max(1);
    topology.epoch += EPOCHS;
    topology.next_worker_index += INDICES;
    topology.next_migration_id = topology.next_migration_id.max(1) + MIGRATIONS;
    topology.masters.clear();
    for master in topology.master_nodes.values_mut() {
        master.removal_reason.get_or_insert("the masters were recovered without it".into());
    }
    let remarks = remarks(&topology, &answered, &heard);
    Ok(RecoveredTopology { topology, notes: remarks })
}

/// Errors: a leader says something else of slots that are in no migration. One that was promoted and does not know its slots yet has no word
/// on them.
fn check_slots(topology: &Topology, heard: &BTreeMap<u32, GroupReports>) -> Result<(), String> {
    for leader in
        heard.values().filter_map(|facts| facts.leader.as_ref()).filter(|leader| !leader.awaiting_slots)
    {
        let owned = topology.slots.slots_of(leader.group);
        let differ = owned.difference(&leader.slots).union(&leader.slots.difference(&owned));
        let moving = topology.migration_of(leader.group).map(|order| order.slots.clone()).unwrap_or_default();
        if let Some(slot) = differ.difference(&moving).iter().next() {
            return Err(format!("group {} and the topology differ about slot {slot}", leader.group));
        }
    }
    Ok(())
}

fn remarks(
    topology: &Topology,
    answered: &BTreeSet<u32>,
    heard: &BTreeMap<u32, GroupReports>,
) -> Vec<String> {
    let mut remarks = Vec::new();
    for (index, entry) in topology.workers.iter().filter(|(_, entry)| entry.removal_reason.is_none()) {
        let word = if answered.contains(index) { "has answered" } else { "is SILENT: it may come back" };
        remarks.push(format!("worker {index} of group {} ({}) {word}", entry.group, entry.address));
    }
    for group in topology.group_ids().into_iter().filter(|group| !topology.group(*group).dissolved) {
        let word = match heard.get(&group).and_then(|facts| facts.leader.as_ref()) {
            Some(leader) => format!("and worker {} leads it", leader.index),
            None => "and WHO LEADS IT HAS NOT ANSWERED: if it lives, start it first".into(),
        };
        remarks.push(format!("group {group} owns {} slots, {word}", topology.slots.count(group)));
    }
    remarks.push("the former masters never come back: their folders are refused from now on".into());
    remarks.push(format!("the next new worker gets the index {}", topology.next_worker_index));
    remarks
}

#[cfg(test)]
#[path = "recover_tests.rs"]
mod tests;
