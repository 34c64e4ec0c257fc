//! The cluster status shown by `GET /master` and `catstore status`, built from the topology and heartbeats.

use super::messages::{confirmed_leader, latest_config_report};
use super::slot_migration::MigrationStatus;
use super::slots::SlotTable;
use super::topology::NodeEntry;
use super::view::{GroupView, WorkerReport};
use serde::{Deserialize, Serialize};

/// A worker's topology entry and latest heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerStatus {
    /// The worker's index.
    pub index: u32,
    /// The worker's entry in the topology.
    #[serde(flatten)]
    pub entry: NodeEntry,
    /// Whether a heartbeat arrived within the last 3 seconds. `None` if none did, but the master has just started
    /// or may be cut off.
    pub alive: Option<bool>,
    /// Milliseconds since the last heartbeat, or `None` if none has arrived since this master started.
    pub heartbeat_age_ms: Option<u64>,
    /// The report from the last heartbeat.
    pub report: Option<WorkerReport>,
    /// The command that restarts the worker, if it is down.
    pub restart_command: Option<String>,
}

/// The status of a group, as seen by a master.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    /// The group ID.
    pub group: u32,
    /// The indices of the members.
    pub members: Vec<u32>,
    /// The number of slots that the group owns.
    pub slots: u16,
    /// The number of keys, as reported by the leader or else by the most up-to-date member that is alive.
    pub keys: Option<u64>,
    /// The total size of keys and values in bytes, from the same report as `keys`.
    pub bytes: Option<u64>,
    /// The leader's index, if known.
    pub leader: Option<u32>,
    /// The voters in the latest reported configuration, sorted.
    pub voters: Vec<u32>,
    /// The learners in the latest reported configuration, sorted.
    pub learners: Vec<u32>,
    /// The group's incarnation.
    pub incarnation: u64,
    /// A description of the failures that the group can survive, such as
    /// `tolerates 1 failure among 3 voters`.
    pub fault_tolerance: String,
    /// Whether the group is migrating its slots away in order to be dissolved.
    pub draining: bool,
    /// The reason the group owns fewer slots than its share, such as
    /// `group 3 needs 2 more members before it receives slots`.
    pub waiting_reason: Option<String>,
    /// The ID of the group's active migration.
    #[serde(default)]
    pub migration: Option<u64>,
}

/// The response to `GET /master`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterStatus {
    /// The cluster ID.
    pub cluster: String,
    /// The topology's epoch.
    pub epoch: u64,
    /// `open`, `stalled`, `closed` or `failed`.
    pub state: String,
    /// This master's address (`host:port`).
    pub address: String,
    /// The path of this master's data directory.
    pub data: String,
    /// This master's catstore version.
    pub software_version: String,
    /// The workers, sorted by index.
    pub workers: Vec<WorkerStatus>,
    /// The groups, sorted by ID.
    pub groups: Vec<GroupStatus>,
    /// Slot ranges and their owners.
    pub slots: SlotTable,
    /// The index of this master, once it is known.
    pub index: Option<u32>,
    /// This master's Raft role: `leader`, `follower`, `candidate` or `learner`. Empty if it is not open.
    pub role: String,
    /// The voting masters in this master's configuration (the incoming voters, if it is joint).
    pub voters: Vec<u32>,
    /// The outgoing voters of a joint configuration.
    pub outgoing_voters: Vec<u32>,
    /// The masters that have not been removed, sorted by index.
    pub masters: Vec<MasterStatusEntry>,
    /// The master leader's index, if known.
    pub leader: Option<u32>,
    /// Migrations in progress, sorted by ID.
    pub migrations: Vec<MigrationStatus>,
    /// Whether this master started so recently that a running worker may not have sent it a heartbeat yet.
    #[serde(default)]
    pub warming_up: bool,
}

/// The status of one master, as reported by any master.
///
/// `catstore status` fills in `state`, `role` and `software_version` by querying the master directly.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterStatusEntry {
    /// The master's index.
    pub index: u32,
    /// The master's address (`host:port`).
    pub address: String,
    /// The path of the master's data directory.
    pub data: String,
    /// Whether the master is the leader.
    pub leader: bool,
    /// Whether the master has responded recently, or `None` if unknown. Only the leader is in contact with
    /// all masters.
    pub alive: Option<bool>,
    /// Whether the master has been down for too long to vote.
    pub dead: bool,
    /// The command that restarts the master, if it is or may be down.
    pub restart_command: Option<String>,
    /// `open`, `starting`, `stalled`, `closed`, `failed` or `unreachable`.
    pub state: Option<String>,
    /// `leader`, `follower`, `candidate` or `learner`. `None` unless the master is open.
    pub role: Option<String>,
    /// The master's catstore version.
    pub software_version: Option<String>,
}

impl WorkerStatus {
    /// Returns the report from the last heartbeat, if that is recent.
    pub fn live_report(&self) -> Option<&WorkerReport> {
        self.report.as_ref().filter(|_| self.alive == Some(true))
    }

    fn has_live_replica(&self) -> bool {
        self.live_report().is_some_and(WorkerReport::has_replica)
    }

    /// Returns the term and index of the last log entry, as of the last heartbeat.
    fn last_entry(&self) -> (u64, u64) {
        self.report.as_ref().map(|report| (report.last_term, report.last_index)).unwrap_or_default()
    }

    /// Describes why the worker has no live replica, such as `worker 1 is down`.
    fn describe_problem(&self) -> String {
        let problem = match self.report.as_ref().map(|report| report.state.as_str()) {
            _ if self.alive == Some(false) => "is down",
            _ if self.live_report().is_none() => "has not reported",
            Some("open") => "is receiving a snapshot",
            Some("closed") => "is closed",
            Some("stalled") => "is stalled; check its disk",
            _ => "is not serving; check its log",
        };
        format!("worker {} {problem}", self.index)
    }
}

impl GroupStatus {
    /// Builds the status of `group`, which owns `slots` slots. `workers` must be sorted by index.
    pub fn new(group: &GroupView, slots: u16, workers: &[WorkerStatus]) -> GroupStatus {
        let find = |index| workers.get(workers.binary_search_by_key(&index, |worker| worker.index).ok()?);
        let members: Vec<&WorkerStatus> =
            group.members.iter().filter_map(|member| find(member.index)).collect();
        let reports = |live_only: bool| {
            let members = members.iter().filter(move |member| member.alive == Some(true) || !live_only);
            let reports = members.filter_map(|member| member.report.as_ref());
            reports.filter(|report| report.belongs_to(group.group, group.incarnation))
        };
        let leader = confirmed_leader(reports(true));
        let latest = latest_config_report(reports(false));
        let voters = match (latest, members.as_slice()) {
            (Some(report), _) => sorted(&report.voters),
            (None, [only]) => vec![only.index],
            (None, _) => Vec::new(),
        };
        let with_size = reports(true).filter(|report| report.keys.is_some());
        let size_report = with_size.max_by_key(|report| (Some(report.index) == leader, report.applied));
        GroupStatus {
            group: group.group,
            slots,
            keys: size_report.and_then(|report| report.keys),
            bytes: size_report.and_then(|report| report.bytes),
            leader,
            learners: latest.map(|report| sorted(&report.learners)).unwrap_or_default(),
            incarnation: group.incarnation,
            fault_tolerance: match slots {
                0 => "no slots assigned".to_owned(),
                _ => {
                    let is_joint = latest.is_some_and(|report| !report.outgoing_voters.is_empty());
                    describe_fault_tolerance(group.group, &members, &voters, is_joint, leader.is_some())
                }
            },
            voters,
            members: members.iter().map(|member| member.index).collect(),
            draining: group.draining,
            waiting_reason: None,
            migration: None,
        }
    }
}

fn sorted(indices: &[u32]) -> Vec<u32> {
    let mut sorted = indices.to_vec();
    sorted.sort_unstable();
    sorted
}

/// Describes the failures that `group` can survive and any problems with its members.
///
/// `members` excludes removed workers. `voters` is empty if the configuration is unknown.
fn describe_fault_tolerance(
    group: u32,
    members: &[&WorkerStatus],
    voters: &[u32],
    is_joint: bool,
    has_leader: bool,
) -> String {
    let is_live =
        |index: &&u32| members.iter().any(|member| member.index == **index && member.has_live_replica());
    let live_voters = voters.iter().filter(is_live).count();
    let spare_voters = live_voters.checked_sub(voters.len() / 2 + 1);
    let promotable = members.iter().filter(|member| member.has_live_replica() && voters != [member.index]);
    let candidate = promotable.max_by_key(|member| member.last_entry()).map(|member| member.index);
    let unhealthy = members.iter().filter(|member| !member.has_live_replica());
    let problems = unhealthy.map(|member| member.describe_problem()).collect::<Vec<_>>().join(", ");

    let summary = match (spare_voters, voters, candidate) {
        _ if members.iter().any(|member| member.alive.is_none()) => "unknown".to_owned(),
        (Some(_), _, _) if !has_leader => "unavailable: no leader".to_owned(),
        (Some(_), _, _) if is_joint => {
            "membership change in progress; a failure may make the group unavailable".to_owned()
        }
        (None, [], _) if members.iter().any(|member| member.has_live_replica()) => {
            "unknown: voters not reported yet".to_owned()
        }
        (None, _, Some(candidate)) => {
            format!("unavailable: no quorum; restart the other members or run `catstore promote {candidate}`")
        }
        (None, _, None) => "unavailable: no quorum".to_owned(),
        (Some(_), [only], Some(candidate)) => format!(
            "single voter: if worker {only} fails, writes stop until it returns or you run \
             `catstore promote {candidate}`"
        ),
        (Some(_), [only], None) => format!("not replicated: worker {only} holds the only replica"),
        (Some(0), _, _) => {
            let cause = if problems.is_empty() { String::new() } else { format!("{problems}; ") };
            return format!("degraded: {cause}one more failure makes group {group} unavailable");
        }
        (Some(1), _, _) => format!("tolerates 1 failure among {live_voters} voters"),
        (Some(spare), _, _) => format!("tolerates {spare} failures among {live_voters} voters"),
    };
    if problems.is_empty() { summary } else { format!("{summary} ({problems})") }
}

/// Describes the writes that may be lost if worker `index` is promoted. `members` are the current members of
/// its group.
pub fn describe_promotion_loss(index: u32, members: &[WorkerStatus]) -> String {
    let promoted = members.iter().find(|member| member.index == index);
    let (_, last_index) = promoted.map(WorkerStatus::last_entry).unwrap_or_default();
    let reported = members.iter().filter(|member| member.index != index && member.report.is_some());
    let others = match reported.max_by_key(|member| member.last_entry()) {
        None => "no other member has reported since this master started".to_owned(),
        Some(other) => {
            let age_secs = other.heartbeat_age_ms.unwrap_or_default() / 1000;
            let (_, other_last_index) = other.last_entry();
            format!("worker {} last reported entry {other_last_index}, {age_secs} s ago", other.index)
        }
    };
    format!(
        "worker {index}'s log ends at entry {last_index}; {others}; any writes after entry {last_index} \
         will be lost"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::view::{MemberView, SnapshotProgress};

    /// Builds a member whose log ends at `last_index`. `condition` is `up`, `down`, `silent`, `new`, `copying` or a
    /// worker state such as `closed`.
    fn member(index: u32, condition: &str, last_index: u64) -> WorkerStatus {
        let state = if ["copying", "new", "down", "up"].contains(&condition) { "open" } else { condition };
        let snapshot = (condition == "copying").then(SnapshotProgress::default);
        let voters = if condition == "new" { Vec::new() } else { vec![0] };
        let report = WorkerReport {
            index,
            state: state.into(),
            snapshot,
            last_index,
            voters,
            ..WorkerReport::default()
        };
        WorkerStatus {
            index,
            entry: NodeEntry::default(),
            alive: (condition != "silent").then_some(condition != "down"),
            heartbeat_age_ms: Some(1),
            report: Some(report),
            restart_command: (condition == "down").then(|| format!("restart {index}")),
        }
    }

    #[test]
    fn fault_tolerance_descriptions() {
        let table: &[(&[&str], &[u32], &str)] = &[
            (&["up"], &[0], "not replicated: worker 0 holds the only replica"),
            (&["down"], &[0], "unavailable: no quorum (worker 0 is down)"),
            (&["closed"], &[0], "unavailable: no quorum (worker 0 is closed)"),
            (
                &["up", "up"],
                &[0],
                "single voter: if worker 0 fails, writes stop until it returns or you run \
                 `catstore promote 1`",
            ),
            (
                &["up", "copying"],
                &[0],
                "not replicated: worker 0 holds the only replica (worker 1 is receiving a snapshot)",
            ),
            (
                &["down", "up"],
                &[0],
                "unavailable: no quorum; restart the other members or run `catstore promote 1` \
                 (worker 0 is down)",
            ),
            (&["up", "silent", "up"], &[0, 1, 2], "unknown (worker 1 has not reported)"),
            (&["up", "up", "up"], &[], "unknown: voters not reported yet"),
            (&["up", "up", "up"], &[0, 1, 2], "tolerates 1 failure among 3 voters"),
            (&["up"; 5], &[0, 1, 2, 3, 4], "tolerates 2 failures among 5 voters"),
            (
                &["down", "up", "up"],
                &[0, 1, 2],
                "degraded: worker 0 is down; one more failure makes group 0 unavailable",
            ),
            (
                &["up", "failed", "up"],
                &[0, 1, 2],
                "degraded: worker 1 is not serving; check its log; one more failure makes group 0 \
                 unavailable",
            ),
            (
                &["up", "up", "up", "down", "up"],
                &[0, 1, 2, 3, 4],
                "tolerates 1 failure among 4 voters (worker 3 is down)",
            ),
            // Worker 9 was removed but is still a voter.
            (&["up", "up"], &[0, 1, 9], "degraded: one more failure makes group 0 unavailable"),
        ];
        for (conditions, voters, expected) in table {
            let members: Vec<WorkerStatus> = (0..)
                .zip(*conditions)
                .map(|(index, condition)| member(index, condition, 10 + u64::from(index)))
                .collect();
            let members: Vec<&WorkerStatus> = members.iter().collect();
            assert_eq!(
                describe_fault_tolerance(0, &members, voters, false, true),
                *expected,
                "{conditions:?}"
            );
        }
    }

    #[test]
    fn group_status_uses_the_latest_reports() {
        let mut workers: Vec<WorkerStatus> = (0..4).map(|index| member(index, "up", 9)).collect();
        let mut set_report = |index: usize, role: &str, term, applied, leader, voters: &[u32]| {
            if let Some(report) = &mut workers[index].report {
                (report.role, report.term, report.applied, report.leader) =
                    (role.into(), term, applied, leader);
                (report.voters, report.learners, report.keys) = (voters.to_vec(), vec![3], Some(applied));
            }
        };
        set_report(0, "leader", 4, 5, Some(0), &[0]);
        set_report(1, "leader", 5, 9, Some(1), &[0, 1, 2]);
        set_report(2, "follower", 5, 8, Some(1), &[0]);
        set_report(3, "leader", 9, 99, Some(3), &[3]);
        // Worker 3 belongs to another incarnation.
        workers[3].report.as_mut().unwrap().incarnation = 7;
        let view = |index| MemberView {
            index,
            address: String::new(),
            voter: false,
            alive: None,
            vote_eligible: true,
            data: String::new(),
        };
        let group = GroupView::new(0, None, (0..4).map(view).collect());
        let status = GroupStatus::new(&group, 16384, &workers);
        assert_eq!((status.leader, status.keys), (Some(1), Some(9)));
        assert_eq!((status.voters.as_slice(), status.learners.as_slice()), (&[0, 1, 2][..], &[3][..]));
        assert_eq!(status.fault_tolerance, "tolerates 1 failure among 3 voters");
        workers[1].report.as_mut().unwrap().outgoing_voters = vec![0, 2, 3];
        assert!(GroupStatus::new(&group, 16384, &workers).fault_tolerance.starts_with("membership change"));
        workers[1].report.as_mut().unwrap().outgoing_voters.clear();
        // After the leader fails, a follower still reports it as the leader, and the last configuration that the
        // failed leader reported is still the most recent one.
        workers[1].alive = Some(false);
        let status = GroupStatus::new(&group, 16384, &workers);
        assert_eq!((status.leader, status.voters.len(), status.keys), (None, 3, Some(8)));
        assert!(status.fault_tolerance.starts_with("unavailable: no leader"));
        workers.iter_mut().for_each(|worker| worker.alive = Some(false));
        assert_eq!(GroupStatus::new(&group, 16384, &workers).keys, None);
    }

    #[test]
    fn promotion_loss_compares_log_positions() {
        let mut members = [member(0, "down", 120), member(1, "up", 100), member(2, "up", 90)];
        members[0].heartbeat_age_ms = Some(42_000);
        let describe = |members: &[WorkerStatus]| describe_promotion_loss(1, members);
        assert_eq!(
            describe(&members),
            "worker 1's log ends at entry 100; worker 0 last reported entry 120, 42 s ago; any writes after \
             entry 100 will be lost"
        );
        assert!(describe(&members[1..2]).contains("no other member has reported"));
    }
}
