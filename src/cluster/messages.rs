//! What the masters are told and asked: registrations, heartbeats, promotions.

use super::slot_migration::{MigrationProgress, SlotSet};
use super::slots::SlotRange;
use super::topology::Topology;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What a worker says of itself: the answer of `/worker`, and the body of a heartbeat.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerReport {
    /// The id of its cluster.
    pub cluster: String,
    /// Its index.
    pub index: u32,
    /// Its group.
    pub group: u32,
    /// The uuid of its data folder.
    pub uuid: String,
    /// How often the folder was opened.
    pub start_count: u64,
    /// Where it serves: `host:port`.
    pub address: String,
    /// Its data folder.
    pub data: String,
    /// `open`, `stalled`, `closed` or `failed`.
    pub state: String,
    /// `leader`, `follower`, `candidate` or `learner`; empty when it is not open.
    pub role: String,
    /// Raft term.
    pub term: u64,
    /// Keys stored, expired ones that are not swept yet included.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
    /// The group's version counter.
    pub version: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// The version of catstore that it runs.
    pub software_version: String,
    /// The worker that leads the group, as far as this one knows.
    pub leader: Option<u32>,
    /// The voters of the group's configuration, by what this worker has applied; in a joint configuration the
    /// incoming ones. Empty when it is not open or holds no copy yet.
    pub voters: Vec<u32>,
    /// The outgoing voters of a joint configuration.
    pub outgoing_voters: Vec<u32>,
    /// The learners of the group's configuration.
    pub learners: Vec<u32>,
    /// Index of the last entry of its log.
    pub last_index: u64,
    /// Term of that entry.
    pub last_term: u64,
    /// The incarnation of the group that it belongs to; 0 is one that does not say, and means 1.
    pub incarnation: u64,
    /// The copy of its group's data that it makes or has made in this run.
    pub snapshot: Option<SnapshotProgress>,
    /// The slots that its group owns, by what it has applied.
    pub slots: SlotSet,
    /// The migration in which its group gives slots away, if it leads the group.
    pub migration: Option<MigrationProgress>,
    /// The last migration that its group has done with as its source, begun or declined.
    pub last_outgoing_migration: u64,
    /// The last migration in which its group was to take slots, if it did.
    pub last_incoming_migration: Option<u64>,
    /// True if its group goes on as another incarnation and has not heard yet which slots are its own: what it says of slots
    /// is what its copy holds.
    pub awaiting_slots: bool,
    /// Bytes of values that are not complete yet, or gone and not swept.
    pub unreferenced_bytes: u64,
    /// Damaged values that another member gave, since it was opened.
    pub repaired_values: u64,
    /// Damaged values that no member gave.
    pub unrecoverable_values: u64,
}

impl WorkerReport {
    /// True if the facts are of a member of `group` in that incarnation.
    pub fn belongs_to(&self, group: u32, incarnation: u64) -> bool {
        self.group == group && self.incarnation.max(1) == incarnation
    }

    /// True if the configuration that it has applied has a place for worker `index`.
    pub fn config_contains(&self, index: u32) -> bool {
        [&self.voters, &self.outgoing_voters, &self.learners].iter().any(|members| members.contains(&index))
    }

    /// True if the worker is open and holds a copy of its group's data. One that waits for its first copy knows no
    /// voters yet.
    pub fn has_replica(&self) -> bool {
        self.state == "open" && self.snapshot.is_none_or(|copy| copy.done) && !self.voters.is_empty()
    }
}

/// Of the facts of one group in one incarnation, those that name the newest configuration: of the member that had
/// applied most.
pub(super) fn latest_config_report<'a>(
    facts: impl IntoIterator<Item = &'a WorkerReport>,
) -> Option<&'a WorkerReport> {
    facts.into_iter().filter(|facts| !facts.voters.is_empty()).max_by_key(|facts| facts.applied)
}

/// Whether `group` may still count on worker `index`, by what live workers tell; none if nobody tells. Without one that votes no
/// majority may be left, and one that stands by may be made the voter. It may go once the newest configuration has no place for
/// it, and those who vote there know that: a majority of them says so of the configuration that it has applied itself, and none
/// that is alive still names it. A voter that holds the entry and has not heard that it is committed needs the vote of who
/// leaves, if it is to lead; whoever has applied it tells it by a vote (raft-rs, `maybe_commit_by_vote`).
pub fn is_still_needed<'a>(
    index: u32,
    group: u32,
    incarnation: u64,
    facts: impl IntoIterator<Item = &'a WorkerReport>,
) -> Option<bool> {
    let told: Vec<&WorkerReport> =
        facts.into_iter().filter(|facts| facts.belongs_to(group, incarnation)).collect();
    let newest = latest_config_report(told.iter().copied())?;
    let know = |half: &[u32]| {
        let of_half = told.iter().filter(|facts| half.contains(&facts.index) && !facts.voters.is_empty());
        let (naming, without): (Vec<&WorkerReport>, Vec<&WorkerReport>) =
            of_half.partition(|facts| facts.config_contains(index));
        half.is_empty() || (naming.is_empty() && 2 * without.len() > half.len())
    };
    Some(newest.config_contains(index) || !know(&newest.voters) || !know(&newest.outgoing_voters))
}

/// Of the facts of live members of one group in one incarnation: who leads.
pub(super) fn reported_leader<'a>(facts: impl IntoIterator<Item = &'a WorkerReport>) -> Option<u32> {
    let leads = |facts: &WorkerReport| facts.role == "leader";
    let said = facts.into_iter().filter(|facts| leads(facts) || facts.leader.is_some());
    let newest = said.max_by_key(|facts| (facts.term, leads(facts)))?;
    if leads(newest) { Some(newest.index) } else { newest.leader }
}

/// How far a new member is with the copy of its group's data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotProgress {
    /// Bytes that have arrived.
    pub bytes: u64,
    /// Bytes in all, as the source estimates them.
    pub total_bytes: u64,
    /// Rows that have arrived.
    pub rows: u64,
    /// True once the copy is installed.
    pub done: bool,
}

/// What a worker or a master sends to the leading master when it starts: it is idempotent by `uuid`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RegisterRequest {
    /// The uuid of its data folder.
    pub uuid: String,
    /// A random number of this run of the process; tells a second process on a copied folder from a repeat.
    pub run_id: u64,
    /// How often the folder was opened.
    pub start_count: u64,
    /// Where it serves: `host:port`.
    pub address: String,
    /// Its data folder.
    pub data: String,
    /// The index that it remembers, if it was registered before; the master that founded the cluster is 0.
    pub index: Option<u32>,
    /// The cluster that it remembers.
    pub cluster: Option<String>,
    /// The incarnation of its group that its folder is of; 0 if it does not say.
    pub group_incarnation: u64,
    /// The worker to clone.
    pub clone: Option<u32>,
    /// The lost worker whose place it takes.
    pub replace: Option<u32>,
    /// With `replace`: also where no majority of the group is left.
    pub accept_data_loss: bool,
    /// How new the topology is that it was told ([`Topology::rank`]). Masters that lead and know less are of the past.
    pub topology_version: (u64, u64),
}

/// The leading master's answer to a [`RegisterRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterReply {
    /// The node's index, for life; masters and workers are counted apart.
    pub index: u32,
    /// The group of a worker; 0 for a master.
    pub group: u32,
    /// A remark for the person at the terminal.
    pub note: Option<String>,
    /// The slots that a new founder starts with; none for a worker that joins.
    pub slots: Vec<SlotRange>,
    /// True: it founds `group` with its own folder. False: it joins `group` and copies what the others hold.
    pub bootstrap: bool,
    /// The incarnation of the group, or of the masters.
    pub incarnation: u64,
    /// What the masters have agreed on.
    pub topology: Topology,
}

/// `POST /internal/promote`, to the master that leads: revive a worker's group from its copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromoteRequest {
    /// The worker.
    pub index: u32,
    /// False: only say what may be missing.
    pub accept_data_loss: bool,
}

/// The answer to a [`PromoteRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromoteReply {
    /// The group.
    pub group: u32,
    /// The worker whose copy the group goes on from.
    pub index: u32,
    /// What may be missing, as a sentence; empty for a repeat.
    pub data_loss: String,
    /// The group's new incarnation; none if nothing was done yet.
    pub incarnation: Option<u64>,
    /// Members that are removed for good.
    pub removed: Vec<u32>,
}

/// A heartbeat of a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatRequest {
    /// The random number of this run, as in [`RegisterRequest`].
    pub run_id: u64,
    /// What the worker says of itself.
    pub report: WorkerReport,
    /// How new the topology is that it was told ([`Topology::rank`]).
    pub topology_version: (u64, u64),
}

/// The master's answer to a heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// True if the master does not know this run of the worker: it registers again.
    pub must_register: bool,
    /// What the masters have agreed on, if the worker knows less.
    pub topology: Option<Topology>,
    /// Which worker leads each group, as the master has heard.
    pub leaders: BTreeMap<u32, u32>,
    /// The workers whose heartbeats this master misses.
    #[serde(default)]
    pub down: BTreeSet<u32>,
    /// Set if this worker was removed for good: it stops, and says this.
    pub rejection: Option<String>,
    /// False if another master leads: its word counts for `register` and `refused`.
    pub is_leader: bool,
    /// The masters' incarnation; 0 is one that does not say, and means 1.
    pub incarnation: u64,
}

/// The answer of `GET /internal/facts`: what a worker knows, should the masters be lost. It is not opened for that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryReport {
    /// What it says of itself.
    pub report: WorkerReport,
    /// The random number of its run.
    pub run_id: u64,
    /// The newest topology that it was told.
    pub topology: Topology,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(index: u32, applied: u64, voters: &[u32], outgoing: &[u32], learners: &[u32]) -> WorkerReport {
        let (voters, outgoing, learners) = (voters.to_vec(), outgoing.to_vec(), learners.to_vec());
        WorkerReport {
            index,
            applied,
            voters,
            outgoing_voters: outgoing,
            learners,
            ..WorkerReport::default()
        }
    }

    fn counts(index: u32, told: &[WorkerReport]) -> Option<bool> {
        is_still_needed(index, 0, 1, told)
    }

    #[test]
    fn who_leaves_stays_until_those_who_vote_know_of_it() {
        assert_eq!(counts(3, &[]), None);
        // Worker 3 led, and has left the joint configuration; worker 2 has the entry, and not heard that it is committed.
        let left = facts(3, 256, &[2], &[], &[4]);
        let joint = facts(2, 254, &[2], &[3], &[4]);
        let new = facts(4, 0, &[], &[], &[]);
        assert_eq!(counts(3, &[joint.clone(), left.clone(), new.clone()]), Some(true));
        assert_eq!(counts(3, &[left.clone(), new.clone()]), Some(true), "worker 2 is silent");
        assert_eq!(counts(3, std::slice::from_ref(&joint)), Some(true));
        let knows = facts(2, 256, &[2], &[], &[4]);
        assert_eq!(counts(3, &[knows, left, new]), Some(false));
    }

    #[test]
    fn a_majority_of_each_half_knows_who_left_and_nobody_there_says_otherwise() {
        let knows = |index| facts(index, 9, &[0, 1, 2], &[], &[]);
        let behind = facts(2, 5, &[0, 1, 2], &[0, 1, 3], &[]);
        assert_eq!(counts(3, &[knows(0)]), Some(true), "one of three");
        assert_eq!(counts(3, &[knows(0), knows(1)]), Some(false));
        assert_eq!(
            counts(3, &[knows(0), knows(1), behind.clone()]),
            Some(true),
            "it may have the longest log"
        );
        let closed = facts(2, 5, &[], &[], &[]);
        assert_eq!(counts(3, &[knows(0), knows(1), closed]), Some(false));
        let learner = facts(4, 5, &[0, 1, 2], &[0, 1, 3], &[4]);
        assert_eq!(
            counts(3, &[knows(0), knows(1), learner]),
            Some(false),
            "who does not vote asks for no votes"
        );
        // Voters change again: the old half must know of it too.
        let next = |index| facts(index, 12, &[0, 5, 6], &[0, 1, 2], &[]);
        assert_eq!(counts(3, &[next(0), next(5), behind.clone()]), Some(true));
        assert_eq!(counts(3, &[next(0), next(5)]), Some(true), "one of the old three");
        assert_eq!(counts(3, &[next(0), next(5), next(1)]), Some(false));
        assert_eq!(counts(2, &[next(0), next(5), next(1)]), Some(true), "it is of the old half");
    }
}
