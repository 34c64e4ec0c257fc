//! The cluster status shown by `GET /master` and `catstore status`, built from the topology and heartbeats.

use super::reports::{confirmed_leader, latest_config_report};
use crate::api::{GroupStatus, GroupView, Location, MasterStatus, WorkerReport, WorkerStatus};
use std::collections::BTreeSet;

/// Returns the report of a worker that is alive and has a replica.
fn serving(status: &MasterStatus, index: u32) -> Option<&WorkerReport> {
    worker(status, index)?.live_report().filter(|report| report.has_replica())
}

fn worker(status: &MasterStatus, index: u32) -> Option<&WorkerStatus> {
    status.workers.get(status.workers.binary_search_by_key(&index, |worker| worker.index).ok()?)
}

/// Returns whether the group's leader and a quorum of its voters are serving, according to their heartbeats.
pub fn is_available(status: &MasterStatus, group: &GroupStatus) -> bool {
    let has_quorum =
        |voters: &[u32]| voters.iter().filter_map(|index| serving(status, *index)).count() > voters.len() / 2;
    // A joint configuration needs a quorum of the outgoing voters as well.
    group.leader.and_then(|leader| serving(status, leader)).is_some_and(|leader| {
        has_quorum(&group.voters)
            && (leader.outgoing_voters.is_empty() || has_quorum(&leader.outgoing_voters))
    })
}

/// Returns the voters of `group` that are not known to be serving.
pub fn missing_voters(status: &MasterStatus, group: &GroupStatus) -> Vec<u32> {
    group.voters.iter().copied().filter(|index| serving(status, *index).is_none()).collect()
}

/// Counts the groups that own slots by their state.
pub fn count_groups(status: &MasterStatus) -> [(&'static str, u64); 4] {
    let [mut healthy, mut degraded, mut unavailable, mut unknown] = [0; 4];
    for group in status.groups.iter().filter(|group| group.slots > 0) {
        let is_unknown = |index: &u32| worker(status, *index).is_some_and(|worker| worker.alive.is_none());
        *match is_available(status, group) {
            true if missing_voters(status, group).is_empty() => &mut healthy,
            _ if group.members.iter().any(is_unknown) => &mut unknown,
            true => &mut degraded,
            false => &mut unavailable,
        } += 1;
    }
    [("healthy", healthy), ("degraded", degraded), ("unavailable", unavailable), ("unknown", unknown)]
}

/// Builds the status of `group`, which owns `slots` slots. `workers` must be sorted by index.
pub fn group_status(group: &GroupView, slots: u16, workers: &[WorkerStatus]) -> GroupStatus {
    let find = |index| workers.get(workers.binary_search_by_key(&index, |worker| worker.index).ok()?);
    let members: Vec<&WorkerStatus> = group.members.iter().filter_map(|member| find(member.index)).collect();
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
    let live_voters =
        members.iter().filter(|member| voters.contains(&member.index) && has_live_replica(member));
    let critical_domains =
        critical_domains(live_voters.map(|member| &member.entry.location).collect(), voters.len());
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
                describe_fault_tolerance(
                    group.group,
                    &members,
                    &voters,
                    is_joint,
                    leader.is_some(),
                    &critical_domains,
                )
            }
        },
        critical_domains,
        name: None,
        voters,
        members: members.iter().map(|member| member.index).collect(),
        draining: group.draining,
        waiting_reason: None,
        migration: None,
    }
}

/// Returns the zones and hosts whose loss would leave no majority of `voters` among the `live` ones. A host in such a zone
/// is omitted. The result is empty if there is no majority to lose.
pub fn critical_domains(live: Vec<&Location>, voters: usize) -> Vec<String> {
    let is_critical = |lost: usize| 2 * live.len() > voters && 2 * (live.len() - lost) <= voters;
    let domain = |location: &&Location| {
        let (in_zone, on_host) = location.crowding(live.iter().copied());
        match &location.zone {
            Some(zone) if is_critical(in_zone) => Some(format!("zone {zone}")),
            _ => is_critical(on_host).then(|| format!("host {}", location.host)),
        }
    };
    live.iter().filter_map(domain).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Continues a statement about the failures that are tolerated.
pub fn describe_critical_domains(domains: &[String]) -> String {
    if domains.is_empty() { String::new() } else { format!(", but not the loss of {}", domains.join(" or ")) }
}

fn has_live_replica(worker: &WorkerStatus) -> bool {
    worker.live_report().is_some_and(WorkerReport::has_replica)
}

/// Returns the term and index of the last log entry, as of the last heartbeat.
fn last_entry(worker: &WorkerStatus) -> (u64, u64) {
    worker.report.as_ref().map(|report| (report.last_term, report.last_index)).unwrap_or_default()
}

/// Describes why the worker has no live replica, such as `worker 1 is down`.
fn describe_problem(worker: &WorkerStatus) -> String {
    let problem = match worker.report.as_ref().map(|report| report.state.as_str()) {
        _ if worker.alive == Some(false) => "is down",
        _ if worker.live_report().is_none() => "has not reported",
        Some("open") => "is receiving a snapshot",
        Some("closed") => "is closed",
        Some("stalled") => "is stalled; check its disk",
        _ => "is not serving; check its log",
    };
    format!("worker {} {problem}", worker.index)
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
    critical_domains: &[String],
) -> String {
    let except = describe_critical_domains(critical_domains);
    let is_live =
        |index: &&u32| members.iter().any(|member| member.index == **index && has_live_replica(member));
    let live_voters = voters.iter().filter(is_live).count();
    let spare_voters = live_voters.checked_sub(voters.len() / 2 + 1);
    let promotable = members.iter().filter(|member| has_live_replica(member) && voters != [member.index]);
    let candidate = promotable.max_by_key(|member| last_entry(member)).map(|member| member.index);
    let unhealthy = members.iter().filter(|member| !has_live_replica(member));
    let problems = unhealthy.map(|member| describe_problem(member)).collect::<Vec<_>>().join(", ");

    let summary = match (spare_voters, voters, candidate) {
        _ if members.iter().any(|member| member.alive.is_none()) => "unknown".to_owned(),
        (Some(_), _, _) if !has_leader => "unavailable: no leader".to_owned(),
        (Some(_), _, _) if is_joint => {
            "membership change in progress; a failure may make the group unavailable".to_owned()
        }
        (None, [], _) if members.iter().any(|member| has_live_replica(member)) => {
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
        (Some(1), _, _) => format!("tolerates 1 failure among {live_voters} voters{except}"),
        (Some(spare), _, _) => format!("tolerates {spare} failures among {live_voters} voters{except}"),
    };
    if problems.is_empty() { summary } else { format!("{summary} ({problems})") }
}

/// Describes the writes that may be lost if worker `index` is promoted. `members` are the current members of
/// its group.
pub fn describe_promotion_loss(index: u32, members: &[WorkerStatus]) -> String {
    let promoted = members.iter().find(|member| member.index == index);
    let (_, last_index) = promoted.map(last_entry).unwrap_or_default();
    let reported = members.iter().filter(|member| member.index != index && member.report.is_some());
    let others = match reported.max_by_key(|member| last_entry(member)) {
        None => "no other member has reported since this master started".to_owned(),
        Some(other) => {
            let age_secs = other.heartbeat_age_ms.unwrap_or_default() / 1000;
            let (_, other_last_index) = last_entry(other);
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
    use crate::api::NodeEntry;
    use crate::api::{MemberView, SnapshotProgress};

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
            entry: NodeEntry {
                location: Location { zone: None, host: format!("h{index}") },
                ..NodeEntry::default()
            },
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
                describe_fault_tolerance(0, &members, voters, false, true, &[]),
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
        let view = |index| MemberView { index, ..MemberView::default() };
        let group = GroupView::new(0, None, (0..4).map(view).collect());
        let status = group_status(&group, 16384, &workers);
        assert_eq!((status.leader, status.keys), (Some(1), Some(9)));
        assert_eq!((status.voters.as_slice(), status.learners.as_slice()), (&[0, 1, 2][..], &[3][..]));
        assert_eq!(status.fault_tolerance, "tolerates 1 failure among 3 voters");
        let mut crowded = workers.clone();
        crowded[2].entry.location.host = "h0".into();
        let describe = |workers: &[WorkerStatus]| group_status(&group, 16384, workers).fault_tolerance;
        assert_eq!(describe(&crowded), "tolerates 1 failure among 3 voters, but not the loss of host h0");
        crowded.iter_mut().for_each(|worker| worker.entry.location.zone = Some("a".into()));
        assert!(describe(&crowded).ends_with("but not the loss of zone a"));
        workers[1].report.as_mut().unwrap().outgoing_voters = vec![0, 2, 3];
        assert!(group_status(&group, 16384, &workers).fault_tolerance.starts_with("membership change"));
        workers[1].report.as_mut().unwrap().outgoing_voters.clear();
        // After the leader fails, a follower still reports it as the leader, and the last configuration that the
        // failed leader reported is still the most recent one.
        workers[1].alive = Some(false);
        let status = group_status(&group, 16384, &workers);
        assert_eq!((status.leader, status.voters.len(), status.keys), (None, 3, Some(8)));
        assert!(status.fault_tolerance.starts_with("unavailable: no leader"));
        workers.iter_mut().for_each(|worker| worker.alive = Some(false));
        assert_eq!(group_status(&group, 16384, &workers).keys, None);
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
