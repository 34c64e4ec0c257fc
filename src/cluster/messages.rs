//! Messages exchanged with the masters: registration, heartbeats, promotion and recovery.

use super::slot_migration::{MigrationProgress, SlotSet};
use super::slots::SlotRange;
use super::topology::{Topology, TopologyDelta};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A worker's status, as returned by `GET /worker` and sent in heartbeats.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerReport {
    /// The cluster ID.
    pub cluster: String,
    /// The worker's index.
    pub index: u32,
    /// The ID of the worker's group.
    pub group: u32,
    /// The UUID of the data directory.
    pub uuid: String,
    /// The number of times the data directory has been opened.
    pub start_count: u64,
    /// The worker's address (`host:port`).
    pub address: String,
    /// The path of the data directory.
    pub data: String,
    /// `open`, `stalled`, `closed` or `failed`.
    pub state: String,
    /// `leader`, `follower`, `candidate` or `learner`. Empty if the worker is not open.
    pub role: String,
    /// The current Raft term.
    pub term: u64,
    /// The number of stored keys, including expired keys that have not been deleted yet. `None` unless the
    /// worker is open and has a replica.
    pub keys: Option<u64>,
    /// The total size of keys and values in bytes, if `keys` is known.
    pub bytes: Option<u64>,
    /// The group's version counter.
    pub version: u64,
    /// The index of the last applied log entry.
    pub applied: u64,
    /// The catstore version.
    pub software_version: String,
    /// The index of the group's leader, if this worker knows it.
    pub leader: Option<u32>,
    /// The voters in the applied Raft configuration (the incoming voters, if it is joint). Empty if the
    /// worker is not open or has no replica yet.
    pub voters: Vec<u32>,
    /// The outgoing voters of a joint configuration.
    pub outgoing_voters: Vec<u32>,
    /// The learners in the applied Raft configuration.
    pub learners: Vec<u32>,
    /// The index of the last log entry.
    pub last_index: u64,
    /// The term of the last log entry.
    pub last_term: u64,
    /// The group incarnation that the worker belongs to. 0 means unset and is treated as 1.
    pub incarnation: u64,
    /// Progress of the snapshot that the worker is receiving, or has received since it started.
    pub snapshot: Option<SnapshotProgress>,
    /// The slots that the group owns, according to the applied state.
    pub slots: SlotSet,
    /// Progress of the group's outgoing migration. Only the leader reports it.
    pub migration: Option<MigrationProgress>,
    /// The ID of the last outgoing migration that the group finished or declined.
    pub last_outgoing_migration: u64,
    /// The ID of the last incoming migration, if the group took ownership of its slots.
    pub last_incoming_migration: Option<u64>,
    /// Whether the group has started a new incarnation and is waiting for its slot assignment. If so, `slots`
    /// describes only what the replica contains and is not authoritative.
    pub awaiting_slots: bool,
    /// Bytes held by incomplete values and by deleted values that await garbage collection.
    pub unreferenced_bytes: u64,
    /// The number of corrupt values repaired from other members since the worker was opened.
    pub repaired_values: u64,
    /// The number of corrupt values that no member could supply.
    pub unrecoverable_values: u64,
}

impl WorkerReport {
    /// Returns whether this report comes from the given incarnation of `group`.
    pub fn belongs_to(&self, group: u32, incarnation: u64) -> bool {
        self.group == group && self.incarnation.max(1) == incarnation
    }

    /// Returns whether the applied Raft configuration includes worker `index` in any role.
    pub fn config_contains(&self, index: u32) -> bool {
        [&self.voters, &self.outgoing_voters, &self.learners].iter().any(|members| members.contains(&index))
    }

    /// Returns whether the worker is open and holds a complete replica. A worker that is waiting for its
    /// first snapshot reports no voters.
    pub fn has_replica(&self) -> bool {
        self.state == "open" && self.snapshot.is_none_or(|snapshot| snapshot.done) && !self.voters.is_empty()
    }
}

/// Returns the report with the latest Raft configuration, which is the one with the highest applied index.
/// All reports must come from the same incarnation of one group.
pub(super) fn latest_config_report<'a>(
    reports: impl IntoIterator<Item = &'a WorkerReport>,
) -> Option<&'a WorkerReport> {
    reports.into_iter().filter(|report| !report.voters.is_empty()).max_by_key(|report| report.applied)
}

/// Returns whether `group` may still depend on worker `index`, judging by the reports of live workers, or
/// `None` if no report contains a configuration.
///
/// Stopping a voter may cost the group its quorum, and a learner may be about to become a voter. The worker
/// is therefore needed until it is absent from the latest configuration and the voters are aware of its removal.
/// That is, among both the incoming and the outgoing voters, a majority must have applied the removal, and no live
/// voter may still list the worker.
///
/// Otherwise, a voter that has the removal entry but does not know that it is committed would need the
/// departing worker's vote to win an election. A voter that has applied the entry passes on the commit index
/// in its vote messages (see `maybe_commit_by_vote` in raft-rs).
pub fn is_still_needed<'a>(
    index: u32,
    group: u32,
    incarnation: u64,
    reports: impl IntoIterator<Item = &'a WorkerReport>,
) -> Option<bool> {
    let reports: Vec<&WorkerReport> =
        reports.into_iter().filter(|report| report.belongs_to(group, incarnation)).collect();
    let latest = latest_config_report(reports.iter().copied())?;
    let removal_is_known = |half: &[u32]| {
        let voters =
            reports.iter().filter(|report| half.contains(&report.index) && !report.voters.is_empty());
        let (unaware, aware): (Vec<&WorkerReport>, Vec<&WorkerReport>) =
            voters.partition(|report| report.config_contains(index));
        half.is_empty() || (unaware.is_empty() && 2 * aware.len() > half.len())
    };
    Some(
        latest.config_contains(index)
            || !removal_is_known(&latest.voters)
            || !removal_is_known(&latest.outgoing_voters),
    )
}

/// Returns the leader according to the report with the highest term. All reports must come from live members
/// of the same incarnation of one group.
pub(super) fn reported_leader<'a>(reports: impl IntoIterator<Item = &'a WorkerReport>) -> Option<u32> {
    let is_leader = |report: &WorkerReport| report.role == "leader";
    let with_leader = reports.into_iter().filter(|report| is_leader(report) || report.leader.is_some());
    let latest = with_leader.max_by_key(|report| (report.term, is_leader(report)))?;
    if is_leader(latest) { Some(latest.index) } else { latest.leader }
}

/// Like [`reported_leader`], but only if that leader is alive and does not deny it. Followers keep naming a failed
/// leader until the next election, and learners do so indefinitely.
pub(super) fn confirmed_leader<'a>(reports: impl Iterator<Item = &'a WorkerReport> + Clone) -> Option<u32> {
    let leader = reported_leader(reports.clone())?;
    let own = reports.clone().find(|report| report.index == leader)?;
    // A closed or stalled member has no such role.
    let may_be_elected = ["follower", "candidate"].contains(&own.role.as_str());
    let was_just_elected =
        reports.into_iter().any(|other| other.leader == Some(leader) && other.term > own.term);
    (own.role == "leader" || may_be_elected && was_just_elected).then_some(leader)
}

/// Progress of a snapshot transfer to a member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotProgress {
    /// Bytes received so far.
    pub bytes: u64,
    /// The sender's estimate of the total size, in bytes.
    pub total_bytes: u64,
    /// Rows received so far.
    pub rows: u64,
    /// Whether the snapshot has been installed.
    pub done: bool,
}

/// Sent to the master leader by a worker or master at startup. Registration is idempotent per `uuid`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RegisterRequest {
    /// The UUID of the node's data directory.
    pub uuid: String,
    /// A random ID that identifies this process. It distinguishes a retry from a second process that runs on a copy
    /// of the data directory.
    pub run_id: u64,
    /// The number of times the data directory has been opened.
    pub start_count: u64,
    /// The node's address (`host:port`).
    pub address: String,
    /// The path of the data directory.
    pub data: String,
    /// The node's index, if it has registered before. The master that created the cluster sends 0.
    pub index: Option<u32>,
    /// The cluster ID stored in the data directory, if any.
    pub cluster: Option<String>,
    /// The group incarnation stored in the data directory, or 0 if unset.
    pub group_incarnation: u64,
    /// The index of an existing worker whose group this node should join (`--clone`).
    pub clone: Option<u32>,
    /// The index of a lost node to replace (`--replace`).
    pub replace: Option<u32>,
    /// Allows `replace` to reset a group that has lost its quorum and all of its replicas.
    pub accept_data_loss: bool,
    /// The latest [`Topology::version`] that the node has seen. A master leader with a lower version is
    /// stale.
    pub topology_version: (u64, u64),
}

/// The master leader's reply to a [`RegisterRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterReply {
    /// The node's permanent index. Masters and workers are numbered separately.
    pub index: u32,
    /// The group of a worker; 0 for a master.
    pub group: u32,
    /// An informational message for the operator.
    pub note: Option<String>,
    /// The initial slots of a worker that bootstraps its group. Empty for a worker that joins one.
    pub slots: Vec<SlotRange>,
    /// Whether the worker bootstraps `group`. Otherwise, it joins and replicates from the existing members.
    pub bootstrap: bool,
    /// The incarnation of the group, or of the masters.
    pub incarnation: u64,
    /// The current topology.
    pub topology: Topology,
}

/// The body of `POST /admin/promote`, which restarts a group from one worker's replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromoteRequest {
    /// The index of the worker to promote.
    pub index: u32,
    /// If false, the master only reports which writes may be lost.
    pub accept_data_loss: bool,
}

/// The reply to a [`PromoteRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromoteReply {
    /// The ID of the worker's group.
    pub group: u32,
    /// The index of the promoted worker.
    pub index: u32,
    /// A description of the writes that may be lost. Empty if the worker was already promoted.
    pub data_loss: String,
    /// The group's new incarnation, or `None` if the promotion was not carried out.
    pub incarnation: Option<u64>,
    /// The members that the promotion removes permanently.
    pub removed: Vec<u32>,
}

/// A worker's heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatRequest {
    /// The same value as [`RegisterRequest::run_id`].
    pub run_id: u64,
    /// The worker's current status.
    pub report: WorkerReport,
    /// The latest [`Topology::version`] that the worker has seen.
    pub topology_version: (u64, u64),
    /// Whether the reply may carry a [`TopologyDelta`] instead of the whole topology.
    #[serde(default)]
    pub accepts_delta: bool,
    /// The [`HeartbeatReply::liveness_tag`] that identifies the worker's cached lists of leaders and live workers.
    #[serde(default)]
    pub liveness_tag: Option<u64>,
}

/// A master's reply to a heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// Identifies the contents of `leaders`, `voters` and `alive`. If it equals the tag in the request, these fields
    /// are left empty.
    #[serde(default)]
    pub liveness_tag: Option<u64>,
    /// Set if the master does not recognize the run ID. The worker must register again.
    pub must_register: bool,
    /// The current topology, if the worker's is older.
    pub topology: Option<Topology>,
    /// Sent instead of `topology` if the worker accepts a delta and this master can build one.
    #[serde(default)]
    pub topology_delta: Option<TopologyDelta>,
    /// The known leaders, by group ID.
    pub leaders: BTreeMap<u32, u32>,
    /// The workers that are known to be voters in their groups.
    #[serde(default)]
    pub voters: BTreeSet<u32>,
    /// Whether each worker is running. Workers about which this master cannot tell are omitted.
    #[serde(default)]
    pub alive: BTreeMap<u32, bool>,
    /// Set if the worker was permanently removed. The worker reports this reason and exits.
    pub rejection: Option<String>,
    /// Whether this master is the leader. `must_register` and `rejection` are authoritative only if it is.
    pub is_leader: bool,
    /// The masters' incarnation. 0 means unset and is treated as 1.
    pub incarnation: u64,
}

/// The state that a worker reports during master recovery. Requesting this report does not open a closed worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryReport {
    /// The worker's current status.
    pub report: WorkerReport,
    /// The same value as [`RegisterRequest::run_id`].
    pub run_id: u64,
    /// The latest topology that the worker has received.
    pub topology: Topology,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(
        index: u32,
        applied: u64,
        voters: &[u32],
        outgoing_voters: &[u32],
        learners: &[u32],
    ) -> WorkerReport {
        let (voters, outgoing_voters, learners) =
            (voters.to_vec(), outgoing_voters.to_vec(), learners.to_vec());
        WorkerReport { index, applied, voters, outgoing_voters, learners, ..WorkerReport::default() }
    }

    fn still_needed(index: u32, reports: &[WorkerReport]) -> Option<bool> {
        is_still_needed(index, 0, 1, reports)
    }

    #[test]
    fn departing_worker_is_needed_until_voters_apply_its_removal() {
        assert_eq!(still_needed(3, &[]), None);
        // Worker 3 was the leader and has left the joint configuration. Worker 2 has that entry but does not
        // know that it is committed.
        let departed = report(3, 256, &[2], &[], &[4]);
        let joint = report(2, 254, &[2], &[3], &[4]);
        let joining = report(4, 0, &[], &[], &[]);
        assert_eq!(still_needed(3, &[joint.clone(), departed.clone(), joining.clone()]), Some(true));
        assert_eq!(
            still_needed(3, &[departed.clone(), joining.clone()]),
            Some(true),
            "worker 2 has not reported"
        );
        assert_eq!(still_needed(3, std::slice::from_ref(&joint)), Some(true));
        let up_to_date = report(2, 256, &[2], &[], &[4]);
        assert_eq!(still_needed(3, &[up_to_date, departed, joining]), Some(false));
    }

    #[test]
    fn removal_must_be_known_in_both_halves_of_a_joint_configuration() {
        let up_to_date = |index| report(index, 9, &[0, 1, 2], &[], &[]);
        let lagging = report(2, 5, &[0, 1, 2], &[0, 1, 3], &[]);
        assert_eq!(still_needed(3, &[up_to_date(0)]), Some(true), "only one of three voters knows");
        assert_eq!(still_needed(3, &[up_to_date(0), up_to_date(1)]), Some(false));
        assert_eq!(
            still_needed(3, &[up_to_date(0), up_to_date(1), lagging.clone()]),
            Some(true),
            "the lagging voter may have the longest log"
        );
        let closed = report(2, 5, &[], &[], &[]);
        assert_eq!(still_needed(3, &[up_to_date(0), up_to_date(1), closed]), Some(false));
        let learner = report(4, 5, &[0, 1, 2], &[0, 1, 3], &[4]);
        assert_eq!(
            still_needed(3, &[up_to_date(0), up_to_date(1), learner]),
            Some(false),
            "learners do not campaign"
        );
        // During the next membership change, the outgoing voters must also know of the removal.
        let next = |index| report(index, 12, &[0, 5, 6], &[0, 1, 2], &[]);
        assert_eq!(still_needed(3, &[next(0), next(5), lagging.clone()]), Some(true));
        assert_eq!(
            still_needed(3, &[next(0), next(5)]),
            Some(true),
            "only one of three outgoing voters knows"
        );
        assert_eq!(still_needed(3, &[next(0), next(5), next(1)]), Some(false));
        assert_eq!(
            still_needed(2, &[next(0), next(5), next(1)]),
            Some(true),
            "worker 2 is an outgoing voter"
        );
    }
}
