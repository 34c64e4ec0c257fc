//! The cluster status shown by `GET /master` and `catstore status`, built from the topology and heartbeats.

use super::reports::{confirmed_leader, latest_config_report, voters_lack_entries};
use super::topology::round_down_to_odd;
use crate::api::{
    AbsenceState, FailingRequests, GroupState, GroupStatus, GroupView, Location, MasterStatus, NodeState,
    Quarantine, SlotSet, SnapshotProgress, WorkerReport, WorkerStatus,
};
use crate::encoding::text::{format_bytes, format_seconds, format_time};
use std::collections::{BTreeMap, BTreeSet};

/// Counts the groups that own slots by their state.
pub fn count_groups(status: &MasterStatus) -> [(&'static str, u64); 4] {
    use GroupState::{Degraded, Healthy, Unavailable, Unknown};
    let count =
        |state| status.groups.iter().filter(|group| group.has_slots() && group.state == state).count() as u64;
    [("healthy", Healthy), ("degraded", Degraded), ("unavailable", Unavailable), ("unknown", Unknown)]
        .map(|(name, state)| (name, count(state)))
}

/// Returns whether every node is up, every group is healthy, and no removed node still votes.
pub fn is_settled(status: &MasterStatus) -> bool {
    let mut workers = status.workers.iter().filter(|worker| worker.entry.removal_reason.is_none());
    let is_current = |voter: &u32| status.masters.iter().any(|master| master.index == *voter);
    workers.all(|worker| worker.alive == Some(true))
        && status.groups.iter().all(|group| group.state == GroupState::Healthy)
        && status.masters.iter().all(|master| master.alive == Some(true))
        && status.voters.iter().all(is_current)
}

/// Builds the status of `group`, which owns `slots`. `workers` must be sorted by index. `settled_epoch` is the
/// epoch of the topology, unless the group takes part in a migration. `replicas` is the cluster's setting.
pub fn group_status(
    group: &GroupView,
    slots: &SlotSet,
    settled_epoch: Option<u64>,
    replicas: u32,
    workers: &[WorkerStatus],
) -> GroupStatus {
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
    let leader_report = reports(true).find(|report| Some(report.index) == leader);
    // A promotion or a reset leaves one member, but the group is meant to have more.
    let members_ever = members.len() + group.removed.len();
    let expected_members = match leader_report {
        Some(report) if group.incarnation > 1 => {
            report.peers.max(replicas as usize).clamp(members.len(), members_ever)
        }
        _ => members.len(),
    };
    let assessment = Assessment {
        group: group.group,
        members: &members,
        voters: &voters,
        outgoing_voters: latest.map_or(&[], |report| &report.outgoing_voters),
        leader: leader_report,
        expected_members,
    };
    let critical_domains = assessment.critical_domains();
    let has_other_slots = leader_report.is_some_and(|report| {
        Some(report.epoch) == settled_epoch && !report.awaiting_slots && report.slots != *slots
    });
    let (mut state, mut fault_tolerance) = assessment.verdict();
    if has_other_slots {
        state = GroupState::Unavailable;
        fault_tolerance =
            "its data and the topology are from either side of a migration; restore a backup".to_owned();
    } else if slots.is_empty() {
        fault_tolerance = "no slots assigned".to_owned();
    } else if state == GroupState::Healthy
        && leader_report.is_some_and(|report| workers.len() < report.peers.min(3))
    {
        // The server was first started alone. So may the others have been.
        state = GroupState::Degraded;
        fault_tolerance = format!(
            "not all servers in --peers have joined; start them, or see their logs; {fault_tolerance}"
        );
    }
    GroupStatus {
        group: group.group,
        slots: slots.hash_count(),
        databases: slots.databases().count() as u8,
        keys: size_report.and_then(|report| report.keys),
        bytes: size_report.and_then(|report| report.bytes),
        leader,
        learners: latest.map(|report| sorted(&report.learners)).unwrap_or_default(),
        incarnation: group.incarnation,
        state,
        fault_tolerance,
        advice: assessment.advice(),
        critical_domains,
        name: None,
        voters,
        members: members.iter().map(|member| member.index).collect(),
        draining: group.draining,
        obstacles: Vec::new(),
        migration: None,
        archive: size_report.and_then(|report| report.archive.clone()),
    }
}

/// Marks the `groups` whose requests keep failing on a node, or whose leader holds them back, whatever their
/// members say. `own_failures` are those of the clients of this master.
pub fn add_outcomes(groups: &mut [GroupStatus], workers: &[WorkerStatus], own_failures: &[FailingRequests]) {
    let describe = |node: &str, failing: &FailingRequests| {
        format!(
            "{} requests through {node} have failed, the last with \"{}\"",
            failing.count, failing.last_error
        )
    };
    // One complaint for each group is enough.
    let mut complaints = BTreeMap::new();
    for failing in own_failures {
        complaints.insert(failing.group, describe("a master", failing));
    }
    for worker in workers {
        let Some(report) = worker.live_report() else { continue };
        for failing in &report.failing_requests {
            complaints.insert(failing.group, describe(&worker.label(), failing));
        }
        if report.is_slow_leader
            && let Some(slowness) = report.slowness()
        {
            let complaint = format!("its leader {} {slowness}, and has not handed over", worker.label());
            complaints.entry(report.group).or_insert(complaint);
        }
    }
    for group in groups {
        let Some(complaint) = complaints.get(&group.group) else { continue };
        match group.state {
            GroupState::Healthy => {
                group.state = GroupState::Degraded;
                group.fault_tolerance = format!("{complaint}; {}", group.fault_tolerance);
            }
            GroupState::Degraded => group.fault_tolerance += &format!("; {complaint}"),
            GroupState::Unavailable | GroupState::Unknown => {}
        }
    }
}

/// Returns the zones and hosts whose loss would leave no majority of `voters` among the `live` ones. A host
/// in such a zone is omitted. The result is empty if there is no majority to lose.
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

/// Describes the progress of a snapshot, such as `1.00 GiB of 4.00 GiB, at 50.00 MiB/s; about 61 seconds left`.
pub fn describe_copy(copied: &SnapshotProgress) -> String {
    if copied.bytes >= copied.total_bytes {
        return format!(
            "{} so far, at {}/s",
            format_bytes(copied.bytes),
            format_bytes(copied.bytes_per_second)
        );
    }
    let amount = format!("{} of {}", format_bytes(copied.bytes), format_bytes(copied.total_bytes));
    let Some(seconds) = copied.remaining_seconds() else { return amount };
    let rate = format_bytes(copied.bytes_per_second);
    format!("{amount}, at {rate}/s; about {} left", format_seconds(seconds.max(1)))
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

fn sorted(indices: &[u32]) -> Vec<u32> {
    let mut sorted = indices.to_vec();
    sorted.sort_unstable();
    sorted
}

/// What the reports say about one group. A voter counts only if its leader replicates to it.
struct Assessment<'a> {
    group: u32,
    /// Without the removed workers.
    members: &'a [&'a WorkerStatus],
    /// Empty if the configuration is unknown.
    voters: &'a [u32],
    outgoing_voters: &'a [u32],
    leader: Option<&'a WorkerReport>,
    /// After a promotion or a reset, this includes the peers that have yet to rejoin.
    expected_members: usize,
}

impl Assessment<'_> {
    fn replica_problem(&self, worker: &WorkerStatus) -> Option<&'static str> {
        let lags = |leader: &WorkerReport| {
            leader.index != worker.index && !leader.keeping_up.contains(&worker.index)
        };
        if worker.entry.quarantine == Some(Quarantine::Diverged) {
            return Some("has diverged");
        }
        if worker.entry.address.is_empty() {
            return Some("has not started in this cluster");
        }
        if let Some(absence) = &worker.absence {
            return Some(absence.state.describe());
        }
        if worker.alive == Some(false) {
            return Some("is down");
        }
        if worker.entry.quarantine == Some(Quarantine::Outdated) {
            return Some("has an outdated data directory");
        }
        let Some(report) = worker.live_report() else { return Some("has not reported") };
        Some(match report.state {
            NodeState::Open if report.awaits_witnesses => "may be an old copy, and waits for the others",
            NodeState::Open if report.disk_full => "has a full disk",
            NodeState::Open if report.voters.is_empty() && self.leader.is_none() => {
                AbsenceState::Waiting.describe()
            }
            NodeState::Open if report.snapshot_shortage_bytes.is_some() => "has no room for a new copy",
            NodeState::Open if !report.has_replica() => "is receiving a snapshot",
            NodeState::Open if self.leader.is_some_and(lags) => "does not keep up with its leader",
            NodeState::Open => return None,
            NodeState::Closed => "is closed",
            NodeState::Stalled => "is stalled; check its disk",
            NodeState::Starting
            | NodeState::Failed
            | NodeState::Outdated
            | NodeState::Diverged
            | NodeState::Unreachable => "is not serving; check its log",
        })
    }

    /// Describes why the group cannot rely on `worker`, such as `alpha is down`. Two followers that cannot reach each
    /// other could not elect a leader, so only one of them counts.
    fn problem(&self, worker: &WorkerStatus) -> Option<String> {
        if let Some(problem) = self.replica_problem(worker) {
            return Some(format!("{} {problem}", worker.label()));
        }
        let follows = |member: &WorkerStatus| {
            self.voters.contains(&member.index)
                && self.leader.is_some_and(|leader| leader.index != member.index)
                && self.replica_problem(member).is_none()
        };
        let hears = |member: &WorkerStatus, other: &WorkerStatus| {
            member.live_report().is_some_and(|report| report.in_contact.contains(&other.index))
        };
        let mut earlier = self
            .members
            .iter()
            .filter(|other| other.index < worker.index && follows(worker) && follows(other));
        let other = earlier.find(|other| !hears(worker, other) || !hears(other, worker))?;
        Some(format!("{} cannot reach {}", worker.label(), other.label()))
    }

    fn sound_voters(&self) -> impl Iterator<Item = &WorkerStatus> {
        self.members
            .iter()
            .copied()
            .filter(|member| self.voters.contains(&member.index) && self.problem(member).is_none())
    }

    fn critical_domains(&self) -> Vec<String> {
        critical_domains(
            self.sound_voters().map(|member| &member.entry.location).collect(),
            self.voters.len(),
        )
    }

    /// Returns whether `voter` has been removed, but still leads or follows. It sends no reports of its own.
    fn is_leaving(&self, voter: u32) -> bool {
        let mut reports = self.members.iter().filter_map(|member| member.live_report());
        self.members.iter().all(|member| member.index != voter)
            && (self.leader.is_some_and(|leader| leader.keeping_up.contains(&voter))
                || reports.any(|report| report.leader == Some(voter)))
    }

    /// Returns whether the live replicas that satisfy `counts` form a quorum.
    fn has_quorum(&self, counts: impl Fn(&WorkerReport) -> bool) -> bool {
        let live = self.members.iter().filter_map(|member| member.live_report());
        let has_majority = |voters: &[u32]| {
            let counted = live
                .clone()
                .filter(|report| voters.contains(&report.index) && report.has_replica() && counts(report));
            let leaving = voters.iter().filter(|voter| self.is_leaving(**voter));
            2 * (counted.count() + leaving.count()) > voters.len()
        };
        has_majority(self.voters)
            && (self.outgoing_voters.is_empty() || has_majority(self.outgoing_voters))
            && !voters_lack_entries(self.voters, self.outgoing_voters, live)
    }

    /// Returns the best member to continue from, other than a sole voter.
    fn candidate(&self) -> Option<&WorkerStatus> {
        let promotable =
            self.members.iter().filter(|member| has_live_replica(member) && self.voters != [member.index]);
        promotable.max_by_key(|member| last_entry(member)).copied()
    }

    fn diverged(&self) -> impl Iterator<Item = &WorkerStatus> {
        self.members.iter().copied().filter(|member| member.entry.quarantine == Some(Quarantine::Diverged))
    }

    /// Returns the state, and describes the failures that the group can survive and any problems of its members.
    fn verdict(&self) -> (GroupState, String) {
        use GroupState::{Degraded, Healthy, Unavailable, Unknown};
        let problems =
            self.members.iter().filter_map(|member| self.problem(member)).collect::<Vec<_>>().join(", ");
        let sound = self.sound_voters().count();
        let copies = self.members.iter().filter(|member| self.problem(member).is_none()).count();
        let is_complete = sound == self.voters.len()
            && sound >= round_down_to_odd(self.expected_members).min(3)
            && copies >= self.members.len().min(2)
            && self.diverged().next().is_none();
        let available = if is_complete { Healthy } else { Degraded };
        let except = describe_critical_domains(&self.critical_domains());
        let label = |index: u32| {
            self.members
                .iter()
                .find(|member| member.index == index)
                .map(|member| member.label())
                .unwrap_or_default()
        };
        let spare = sound.saturating_sub(self.voters.len() / 2 + 1);
        let (state, summary) = if self.members.iter().any(|member| member.alive.is_none()) {
            (Unknown, "waiting for reports".to_owned())
        } else if self.voters.is_empty() && self.candidate().is_some() {
            (Unknown, "voters not reported yet".to_owned())
        } else if !self.has_quorum(|_| true) {
            (Unavailable, "no quorum".to_owned())
        } else if self.leader.is_none() && self.voters.iter().any(|voter| self.is_leaving(*voter)) {
            (Degraded, "a drained member leads until another can take its place".to_owned())
        } else if self.leader.is_none_or(|leader| leader.awaiting_slots) {
            (Unavailable, "no leader".to_owned())
        } else if self.leader.is_some_and(|leader| leader.disk_full)
            || !self.has_quorum(|report| !report.disk_full)
        {
            (Unavailable, "no room for new data; delete keys or free some space".to_owned())
        } else if !self.outgoing_voters.is_empty() {
            (Degraded, "membership change in progress; a failure may make the group unavailable".to_owned())
        } else if let [only] = self.voters {
            match self.candidate().map(WorkerStatus::argument) {
                // A group that is still being repaired needs no promotion.
                Some(_) if !is_complete => {
                    (available, format!("single voter: if {} fails, writes stop", label(*only)))
                }
                Some(other) => (
                    available,
                    format!(
                        "single voter: if {} fails, writes stop until it returns or you run `catstore promote {other}`",
                        label(*only)
                    ),
                ),
                None => (available, format!("not replicated: {} holds the only replica", label(*only))),
            }
        } else if spare == 0 {
            let cause = if problems.is_empty() { String::new() } else { format!("{problems}; ") };
            return (Degraded, format!("{cause}one more failure makes group {} unavailable", self.group));
        } else if spare == 1 {
            (available, format!("tolerates 1 failure among {sound} voters{except}"))
        } else {
            (available, format!("tolerates {spare} failures among {sound} voters{except}"))
        };
        (state, if problems.is_empty() { summary } else { format!("{summary} ({problems})") })
    }

    /// Returns how the group regains its quorum without a loss, and the condition under which to promote a
    /// member instead.
    fn ways_to_a_quorum(&self) -> (String, &'static str) {
        let absent = self.members.iter().copied().filter(|member| member.alive == Some(false));
        let (empty, others): (Vec<&WorkerStatus>, Vec<&WorkerStatus>) =
            absent.partition(|member| member.has_lost_data());
        let names = |members: &[&WorkerStatus]| {
            members.iter().map(|member| member.label()).collect::<Vec<_>>().join(" and ")
        };
        if let Some(running) = others.iter().find(|member| member.absence.is_some()) {
            let remedy = format!("{} is running, so correct what keeps it out", running.label());
            return (remedy, "only if that is impossible, stop it, and then");
        }
        let if_lost = "if their data is lost for good, and they are not just cut off";
        if empty.is_empty() {
            ("start its other members with their current data".to_owned(), if_lost)
        } else if others.is_empty() {
            let remedy = format!(
                "{} cannot rejoin without one; if the data still exists, put it back and restart",
                names(&empty)
            );
            (remedy, "if it is lost for good")
        } else {
            (format!("start the members that still have their data ({})", names(&others)), if_lost)
        }
    }

    /// Returns the commands that would end a state from which the group does not recover by itself.
    fn advice(&self) -> Vec<String> {
        let promote =
            |member: &WorkerStatus| format!("catstore promote {} --accept-data-loss", member.argument());
        let best = self
            .members
            .iter()
            .copied()
            .filter(|member| has_live_replica(member))
            .max_by_key(|member| last_entry(member));
        let mut advice = Vec::new();
        for member in self.diverged() {
            advice.push(format!(
                "{} has writes that the others lack, because their disks were rolled back",
                member.label()
            ));
            advice.extend(best.map(|best| format!("  to discard those writes: {}", promote(best))));
            advice.push(format!(
                "  to keep them, and discard what the others have written since: {}",
                promote(member)
            ));
        }
        let outdated = self
            .members
            .iter()
            .copied()
            .find(|member| member.entry.quarantine.is_some() && member.alive == Some(true));
        let has_lost_quorum =
            !self.has_quorum(|_| true) && self.members.iter().all(|member| member.alive.is_some());
        if advice.is_empty()
            && has_lost_quorum
            && let Some(survivor) = best.or(outdated)
        {
            let (remedy, condition) = self.ways_to_a_quorum();
            advice.push(format!("group {} has no quorum: {remedy}", self.group));
            advice.push(format!("  {condition}: {}", promote(survivor)));
        }
        advice
    }
}

/// Describes the writes that may be lost if worker `index` is promoted. `members` are the current members of
/// its group, and `now` is in Unix milliseconds.
pub fn describe_promotion_loss(index: u32, members: &[WorkerStatus], now: u64) -> String {
    let Some(promoted) = members.iter().find(|member| member.index == index) else { return String::new() };
    let label = promoted.label();
    if promoted.entry.quarantine.is_some()
        || members.iter().any(|member| member.entry.quarantine == Some(Quarantine::Diverged))
    {
        return format!(
            "other members have acknowledged writes that {label} lacks; those writes will be lost"
        );
    }
    let last_write = |member: &WorkerStatus| member.report.as_ref()?.last_write_ms;
    let mut text = describe_last_write(&label, last_write(promoted), now);
    if let Some(other) = members.iter().max_by_key(|member| last_entry(member))
        && last_entry(other) > last_entry(promoted)
        && let Some(time) = last_write(other)
    {
        text += &format!("; {} had writes until at least {}", other.label(), format_time(time));
    }
    text
}

/// Says how far the data of the member `label` reaches. Times are in Unix milliseconds.
pub(super) fn describe_last_write(label: &str, last_write: Option<u64>, now: u64) -> String {
    let Some(time) = last_write else {
        return format!("any write that has not reached {label} will be lost");
    };
    // Its log may hold a few more entries, which it applies once it leads.
    let age = format_seconds(now.saturating_sub(time) / 1000);
    format!("{label} has the writes up to {} ({age} ago), and any later ones may be lost", format_time(time))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::NodeEntry;
    use crate::api::{MemberView, RaftRole, SnapshotProgress};

    /// Builds a member whose log ends at `last_index`. `condition` is `up`, `down`, `silent`, `new`,
    /// `copying`, `full`, `deaf` or a worker state such as `closed`.
    fn member(index: u32, condition: &str, last_index: u64) -> WorkerStatus {
        let state = serde_json::from_value(condition.into()).unwrap_or(NodeState::Open);
        let snapshot = (condition == "copying").then(SnapshotProgress::default);
        let voters = if condition == "new" { Vec::new() } else { vec![0] };
        let report = WorkerReport {
            index,
            state,
            snapshot,
            last_index,
            voters,
            keeping_up: (0..5).collect(),
            in_contact: if condition == "deaf" { Vec::new() } else { (0..5).collect() },
            disk_full: condition == "full",
            ..WorkerReport::default()
        };
        WorkerStatus {
            index,
            name: None,
            entry: NodeEntry {
                address: format!("h{index}:1"),
                location: Location { zone: None, host: format!("h{index}") },
                ..NodeEntry::default()
            },
            alive: (condition != "silent").then_some(condition != "down"),
            heartbeat_age_ms: Some(1),
            report: Some(report),
            restart_command: (condition == "down").then(|| format!("restart {index}")),
            absence: None,
        }
    }

    #[test]
    fn drained_leader_keeps_its_group_available() {
        let members = [1, 2].map(|index| MemberView { index, ..MemberView::default() }).into();
        let group = GroupView { members, incarnation: 1, ..GroupView::default() };
        let state = |leader| {
            let mut workers = [member(1, "up", 5), member(2, "down", 5)];
            for report in workers.iter_mut().filter_map(|worker| worker.report.as_mut()) {
                report.voters = vec![0, 1, 2];
                report.leader = leader;
            }
            let status = group_status(&group, &SlotSet::all(), None, 1, &workers);
            (status.state, status.advice.is_empty())
        };
        assert_eq!(
            [state(Some(0)), state(None)],
            [(GroupState::Degraded, true), (GroupState::Unavailable, false)]
        );
    }

    #[test]
    fn promoted_or_reset_group_is_degraded_until_its_peers_rejoin() {
        let mut workers = [member(0, "up", 5), member(1, "down", 5), member(2, "down", 5)];
        let report = workers[0].report.as_mut().unwrap();
        report.role = Some(RaftRole::Leader);
        report.leader = Some(0);
        report.incarnation = 2;
        // The group is meant to have three members: by the servers' --peers, or by the setting `replicas`.
        for (promoted, peers, replicas) in [(Some(0), 3, 1), (None, 3, 1), (Some(0), 0, 3)] {
            workers[0].report.as_mut().unwrap().peers = peers;
            let members = vec![MemberView::default()];
            let mut group = GroupView { members, incarnation: 2, promoted, ..GroupView::default() };
            // In the second case, the group has never had three servers.
            for (removed, state) in [(vec![1, 2], GroupState::Degraded), (vec![1], GroupState::Healthy)] {
                group.removed = removed;
                let status = group_status(&group, &SlotSet::all(), None, replicas, &workers);
                assert_eq!(status.state, state, "{}", status.fault_tolerance);
            }
        }
    }

    #[test]
    fn fault_tolerance_descriptions() {
        let table: &[(&[&str], &[u32], &str)] = &[
            (&["up"], &[0], "not replicated: worker 0 holds the only replica"),
            (&["down"], &[0], "no quorum (worker 0 is down)"),
            (&["closed"], &[0], "no quorum (worker 0 is closed)"),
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
            (&["down", "up"], &[0], "no quorum (worker 0 is down)"),
            (&["up", "silent", "up"], &[0, 1, 2], "waiting for reports (worker 1 has not reported)"),
            (&["up", "up", "up"], &[], "voters not reported yet"),
            (&["up", "up", "up"], &[0, 1, 2], "tolerates 1 failure among 3 voters"),
            (&["up"; 5], &[0, 1, 2, 3, 4], "tolerates 2 failures among 5 voters"),
            (
                &["down", "up", "up"],
                &[0, 1, 2],
                "worker 0 is down; one more failure makes group 0 unavailable",
            ),
            (
                &["up", "failed", "up"],
                &[0, 1, 2],
                "worker 1 is not serving; check its log; one more failure makes group 0 \
                 unavailable",
            ),
            (
                &["up", "up", "up", "down", "up"],
                &[0, 1, 2, 3, 4],
                "tolerates 1 failure among 4 voters (worker 3 is down)",
            ),
            (
                &["up", "deaf", "up"],
                &[0, 1, 2],
                "worker 2 cannot reach worker 1; one more failure makes group 0 unavailable",
            ),
            (
                &["up", "full", "up"],
                &[0, 1, 2],
                "worker 1 has a full disk; one more failure makes group 0 unavailable",
            ),
            (
                &["full"],
                &[0],
                "no room for new data; delete keys or free some space (worker 0 has a full disk)",
            ),
            // Worker 9 was removed but is still a voter.
            (&["up", "up"], &[0, 1, 9], "one more failure makes group 0 unavailable"),
        ];
        for (conditions, voters, expected) in table {
            let members: Vec<WorkerStatus> = (0..)
                .zip(*conditions)
                .map(|(index, condition)| member(index, condition, 10 + u64::from(index)))
                .collect();
            let members: Vec<&WorkerStatus> = members.iter().collect();
            let leader = members.iter().find_map(|member| member.live_report());
            let assessment = Assessment {
                group: 0,
                members: &members,
                voters,
                outgoing_voters: &[],
                leader,
                expected_members: members.len(),
            };
            assert_eq!(assessment.verdict().1, *expected, "{conditions:?}");
        }
    }

    #[test]
    fn group_status_uses_the_latest_reports() {
        let mut workers: Vec<WorkerStatus> = (0..4).map(|index| member(index, "up", 9)).collect();
        let mut set_report = |index: usize, role, term, applied, leader, voters: &[u32]| {
            if let Some(report) = &mut workers[index].report {
                report.role = Some(role);
                report.term = term;
                report.applied = applied;
                report.leader = leader;
                report.voters = voters.to_vec();
                report.learners = vec![3];
                report.keys = Some(applied);
            }
        };
        set_report(0, RaftRole::Leader, 4, 5, Some(0), &[0]);
        set_report(1, RaftRole::Leader, 5, 9, Some(1), &[0, 1, 2]);
        set_report(2, RaftRole::Follower, 5, 8, Some(1), &[0]);
        set_report(3, RaftRole::Leader, 9, 99, Some(3), &[3]);
        // Worker 3 belongs to another incarnation.
        workers[3].report.as_mut().unwrap().incarnation = 7;
        let view = |index| MemberView { index, ..MemberView::default() };
        let group = GroupView::new(0, None, (0..4).map(view).collect());
        let status = group_status(&group, &SlotSet::all(), None, 1, &workers);
        assert_eq!((status.leader, status.keys), (Some(1), Some(9)));
        assert_eq!((status.voters.as_slice(), status.learners.as_slice()), (&[0, 1, 2][..], &[3][..]));
        assert_eq!(status.fault_tolerance, "tolerates 1 failure among 3 voters");
        let mut crowded = workers.clone();
        crowded[2].entry.location.host = "h0".into();
        let describe = |workers: &[WorkerStatus]| {
            group_status(&group, &SlotSet::all(), None, 1, workers).fault_tolerance
        };
        assert_eq!(describe(&crowded), "tolerates 1 failure among 3 voters, but not the loss of host h0");
        crowded.iter_mut().for_each(|worker| worker.entry.location.zone = Some("a".into()));
        assert!(describe(&crowded).ends_with("but not the loss of zone a"));
        workers[1].report.as_mut().unwrap().outgoing_voters = vec![0, 2, 3];
        assert!(
            group_status(&group, &SlotSet::all(), None, 1, &workers)
                .fault_tolerance
                .starts_with("membership change")
        );
        workers[1].report.as_mut().unwrap().outgoing_voters.clear();
        // After the leader fails, a follower still reports it as the leader, and the last configuration that the
        // failed leader reported is still the most recent one.
        workers[1].alive = Some(false);
        let status = group_status(&group, &SlotSet::all(), None, 1, &workers);
        assert_eq!((status.leader, status.voters.len(), status.keys), (None, 3, Some(8)));
        assert!(status.fault_tolerance.starts_with("no leader"));
        workers.iter_mut().for_each(|worker| worker.alive = Some(false));
        assert_eq!(group_status(&group, &SlotSet::all(), None, 1, &workers).keys, None);
    }

    #[test]
    fn promotion_loss_is_given_in_times() {
        let mut members = [member(0, "down", 12), member(1, "up", 10), member(2, "up", 9)];
        for report in members.iter_mut().filter_map(|member| member.report.as_mut()) {
            report.last_write_ms = Some(1000 * report.last_index);
        }
        let own = "worker 1 has the writes up to 1970-01-01T00:00:10.000Z (42 seconds ago), and any later \
            ones may be lost";
        assert_eq!(describe_promotion_loss(1, &members[1..], 52_000), own);
        assert_eq!(
            describe_promotion_loss(1, &members, 52_000),
            format!("{own}; worker 0 had writes until at least 1970-01-01T00:00:12.000Z")
        );
    }
}
