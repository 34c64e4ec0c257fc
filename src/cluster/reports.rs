//! Conclusions from the reports that workers send in their heartbeats.

use crate::api::{ClusterView, Comparison, NodeState, RaftRole, WorkerReport};
use std::collections::BTreeMap;

/// Returns the report with the latest Raft configuration, which is the one with the highest applied index.
/// All reports must come from the same incarnation of one group.
pub(super) fn latest_config_report<'a>(
    reports: impl IntoIterator<Item = &'a WorkerReport>,
) -> Option<&'a WorkerReport> {
    reports.into_iter().filter(|report| !report.voters.is_empty()).max_by_key(|report| report.applied)
}

/// Returns whether the live voters refuse to elect a leader, because a learner has applied entries that they lack, or
/// because their majority needs one that may have lost entries. `reports` are those of the live members.
pub(super) fn voters_lack_entries<'a>(
    voters: &[u32],
    outgoing_voters: &[u32],
    mut reports: impl Iterator<Item = &'a WorkerReport> + Clone,
) -> bool {
    if reports.clone().any(|report| report.is_leader() || report.state == NodeState::Closed) {
        return false;
    }
    let needs_suspect = |half: &[u32]| {
        let open =
            reports.clone().filter(|report| report.state == NodeState::Open && half.contains(&report.index));
        let suspect = open.clone().filter(|report| report.awaits_witnesses).count();
        let trusted = open.count() - suspect;
        suspect > 0 && 2 * trusted <= half.len()
    };
    if needs_suspect(voters) || needs_suspect(outgoing_voters) {
        return true;
    }
    let votes =
        |report: &&WorkerReport| voters.contains(&report.index) || outgoing_voters.contains(&report.index);
    let longest = reports.clone().filter(votes).map(|report| report.last_index).max();
    reports.any(|report| longest.is_some_and(|longest| report.applied > longest))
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
    let is_leader = WorkerReport::is_leader;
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
    let may_be_elected = matches!(own.role, Some(RaftRole::Follower | RaftRole::Candidate));
    let was_just_elected =
        reports.into_iter().any(|other| other.leader == Some(leader) && other.term > own.term);
    (own.is_leader() || may_be_elected && was_just_elected).then_some(leader)
}

/// Updates leaders and voters, which the topology does not record, from the reports of live workers. A group
/// without reports has no known leader, and keeps its voters.
pub fn apply_reports(view: &mut ClusterView, reports: &[&WorkerReport]) {
    let mut by_group: BTreeMap<u32, Vec<&WorkerReport>> = BTreeMap::new();
    for report in reports {
        by_group.entry(report.group).or_default().push(report);
    }
    for group in &mut view.groups {
        let reports = by_group.entry(group.group).or_default();
        reports.retain(|report| {
            report.belongs_to(group.group, group.incarnation) && group.member(report.index).is_some()
        });
        let member_reports = || reports.iter().copied();
        group.leader = confirmed_leader(member_reports());
        if let Some(latest) = latest_config_report(member_reports()) {
            for member in &mut group.members {
                member.voter = latest.voters.contains(&member.index);
            }
        }
    }
}

/// Returns the workers that outvote a replica with the digest `local`, if there are any. They agree with each other,
/// outnumber the replicas that agree with `local`, and form a quorum, so the group stays available if the
/// replica stops.
///
/// `configurations` holds the voters and, during a membership change, the outgoing voters.
pub fn outvoted_by<D: PartialEq>(
    local: &D,
    others: &BTreeMap<u32, Option<D>>,
    configurations: [&[u32]; 2],
) -> Option<Vec<u32>> {
    let supporters = 1 + Comparison::new(local, others).matches.len();
    let is_quorum = |workers: &[u32]| {
        configurations
            .iter()
            .filter(|voters| !voters.is_empty())
            .all(|voters| 2 * voters.iter().filter(|voter| workers.contains(voter)).count() > voters.len())
    };
    let mut camps = others.values().flatten().map(|digest| Comparison::new(digest, others).matches);
    camps.find(|camp| camp.len() > supporters && is_quorum(camp))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{GroupView, MemberView};

    fn report(
        index: u32,
        applied: u64,
        voters: &[u32],
        outgoing_voters: &[u32],
        learners: &[u32],
    ) -> WorkerReport {
        let voters = voters.to_vec();
        let outgoing_voters = outgoing_voters.to_vec();
        let learners = learners.to_vec();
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

    fn group(group: u32, members: &[u32]) -> GroupView {
        let member = |index: &u32| MemberView {
            index: *index,
            address: format!("w{index}:1"),
            voter: false,
            alive: None,
            vote_eligible: true,
            ..MemberView::default()
        };
        GroupView::new(group, None, members.iter().map(member).collect())
    }

    #[test]
    fn reports_update_leaders_and_voters() {
        let mut view =
            ClusterView { groups: vec![group(0, &[0, 1, 2]), group(3, &[3, 4])], ..ClusterView::default() };
        view.groups[1].incarnation = 2;
        let report = |index: u32, group: u32, role, term| WorkerReport {
            index,
            group,
            role: Some(role),
            term,
            applied: term,
            leader: Some(1),
            voters: vec![0, 1],
            ..WorkerReport::default()
        };
        let before = view.clone();
        // Neither report counts: worker 3 reports an earlier incarnation, and worker 9 is not a member.
        apply_reports(&mut view, &[&report(3, 3, RaftRole::Leader, 9), &report(9, 0, RaftRole::Leader, 9)]);
        assert!(view.groups[0].members.iter().all(|member| !member.voter));
        assert_eq!(view.leaders(), BTreeMap::new());
        assert_eq!(view.groups[1], before.groups[1]);
        apply_reports(
            &mut view,
            &[
                &report(0, 0, RaftRole::Leader, 4),
                &report(1, 0, RaftRole::Follower, 4),
                &report(2, 0, RaftRole::Follower, 5),
            ],
        );
        assert_eq!(view.leaders(), BTreeMap::from([(0, 1)]), "the higher term wins");
        let voters: Vec<bool> = view.groups[0].members.iter().map(|member| member.voter).collect();
        assert_eq!(voters, [true, true, false]);
        assert_eq!(view.groups[0].preferred_member().unwrap().index, 1);
        assert!(!view.set_leaders(&BTreeMap::from([(0, 1), (3, 9), (7, 7)])));
        assert!(view.set_leaders(&BTreeMap::from([(0, 2), (3, 4)])));
        assert_eq!(view.leaders(), BTreeMap::from([(0, 2), (3, 4)]));
        apply_reports(&mut view, &[&report(2, 0, RaftRole::Learner, 5)]);
        assert_eq!(view.leaders(), BTreeMap::new(), "the leaders themselves are silent");
    }

    #[test]
    fn only_a_quorum_that_agrees_outvotes_a_replica() {
        // One letter per worker, starting with the local one. `?` is a worker that did not respond.
        let outvoted = |digests: &str, voters: &[u32], outgoing: &[u32]| {
            let others = (0..).zip(digests.chars().map(|digest| (digest != '?').then_some(digest))).skip(1);
            outvoted_by(&'a', &others.collect(), [voters, outgoing])
        };
        assert_eq!(outvoted("abb", &[0, 1, 2], &[]), Some(vec![1, 2]));
        assert_eq!(outvoted("abb?", &[0, 1, 2], &[]), Some(vec![1, 2]));
        assert_eq!(outvoted("aabbb", &[0, 1, 2, 3, 4], &[]), Some(vec![2, 3, 4]));
        for digests in ["aaa", "aab", "ab?", "abc", "ab?b", "abba"] {
            assert_eq!(outvoted(digests, &[0, 1, 2], &[]), None, "{digests}");
        }
        assert_eq!(outvoted("ab", &[1], &[]), None, "one against one");
        assert_eq!(outvoted("abb", &[0, 1, 2], &[0]), None, "the outgoing quorum needs this replica");
    }
}
