//! What `/master` and `catstore status` show: topology and heartbeats together, and what each group may lose.

use super::messages::{latest_config_report, reported_leader};
use super::slot_migration::MigrationStatus;
use super::slots::SlotTable;
use super::topology::NodeEntry;
use super::view::{GroupView, WorkerReport};
use serde::{Deserialize, Serialize};

/// What a master knows of one worker: topology and last heartbeat together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerStatus {
    /// Its index.
    pub index: u32,
    /// What the topology says of it.
    #[serde(flatten)]
    pub entry: NodeEntry,
    /// True if a heartbeat came within the last 3 seconds.
    pub alive: bool,
    /// Milliseconds since the last heartbeat; none since this master started.
    pub heartbeat_age_ms: Option<u64>,
    /// The last heartbeat.
    pub report: Option<WorkerReport>,
    /// For a worker that is down: the command that starts it again.
    pub restart_command: Option<String>,
}

/// What a master knows of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    /// Its id.
    pub group: u32,
    /// The indices of its members.
    pub members: Vec<u32>,
    /// How many slots it owns.
    pub slots: u16,
    /// Keys, from the last heartbeat of its leader.
    pub keys: Option<u64>,
    /// Bytes of keys and values, likewise.
    pub bytes: Option<u64>,
    /// The member that leads, if one is known.
    pub leader: Option<u32>,
    /// The members that vote, ascending, by the newest that was heard of the group.
    pub voters: Vec<u32>,
    /// The members that do not, likewise.
    pub learners: Vec<u32>,
    /// Its incarnation.
    pub incarnation: u64,
    /// What it may lose, as a sentence: `1 member: lose worker 0 and its keys are gone`.
    pub fault_tolerance: String,
    /// True if its slots are to go to other groups, and then its members.
    pub draining: bool,
    /// What it waits for before it gets as many slots as others: `group 3 waits for 2 more members`.
    pub waiting_reason: Option<String>,
    /// The unfinished migration that it is in.
    #[serde(default, rename = "migration")]
    pub migration: Option<u64>,
}

/// The answer of `/master`, and what `catstore status` shows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterStatus {
    /// The id of the cluster.
    pub cluster: String,
    /// The topology's epoch.
    pub epoch: u64,
    /// `open`, `stalled`, `closed` or `failed`.
    pub state: String,
    /// Where this master serves.
    pub address: String,
    /// Its data folder.
    pub data: String,
    /// The version of catstore that it runs.
    pub software_version: String,
    /// The workers, by ascending index.
    pub workers: Vec<WorkerStatus>,
    /// The groups, by ascending id.
    pub groups: Vec<GroupStatus>,
    /// Slot ranges and their owners.
    pub slots: SlotTable,
    /// The index of this master, once it is known.
    pub index: Option<u32>,
    /// What this master is among the masters: `leader`, `follower`, `candidate` or `learner`; empty if it is not open.
    pub role: String,
    /// The masters that vote, as this one knows it; in a joint configuration the incoming ones.
    pub voters: Vec<u32>,
    /// The outgoing voters of a joint configuration.
    pub outgoing_voters: Vec<u32>,
    /// The masters that are not removed, by ascending index.
    pub masters: Vec<MasterStatusEntry>,
    /// The index of the master that leads, if one is known.
    pub leader: Option<u32>,
    /// The moves that are not finished, by ascending id.
    pub migrations: Vec<MigrationStatus>,
}

/// What is known of one master: what another one says, and what `catstore status` adds when it has asked that master too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterStatusEntry {
    /// Its index.
    pub index: u32,
    /// Where it serves.
    pub address: String,
    /// Its data folder.
    pub data: String,
    /// True if it leads.
    pub leader: bool,
    /// True if it answered lately; none if this master does not know, because only the one that leads hears of all.
    pub alive: Option<bool>,
    /// True once it has been dead for too long to vote.
    pub dead: bool,
    /// For a master that is down, or may be: the command that starts it again.
    pub restart_command: Option<String>,
    /// Added: `open`, `starting`, `joining`, `stalled`, `closed`, `failed`, or `silent` if it did not answer.
    pub state: Option<String>,
    /// Added: `leader`, `follower`, `candidate` or `learner`; none unless it is open.
    pub role: Option<String>,
    /// Added: the version of catstore that it runs.
    pub software_version: Option<String>,
}

impl WorkerStatus {
    /// True if it serves and holds a copy of its group's data.
    fn live_copy(&self) -> bool {
        self.alive && self.report.as_ref().is_some_and(WorkerReport::has_replica)
    }

    /// Term and index of the last entry of its log, when it was last heard of.
    fn last(&self) -> (u64, u64) {
        self.report.as_ref().map(|facts| (facts.last_term, facts.last_index)).unwrap_or_default()
    }

    /// What is wrong with it: `worker 1 is down`.
    fn trouble(&self) -> String {
        let what = match self.report.as_ref().map(|facts| facts.state.as_str()) {
            _ if !self.alive => "is down",
            Some("open") => "is copying",
            Some("closed") => "is closed",
            Some("stalled") => "is stalled: check its disk",
            _ => "does not serve: see its log",
        };
        format!("worker {} {what}", self.index)
    }
}

impl GroupStatus {
    /// What is known of `group`, which owns `slots`; `workers` holds at least its members.
    pub fn new(group: &GroupView, slots: u16, workers: &[WorkerStatus]) -> GroupStatus {
        let members: Vec<&WorkerStatus> =
            workers.iter().filter(|worker| group.member(worker.index).is_some()).collect();
        let heard = |alive: bool| {
            let facts = members.iter().filter(move |member| member.alive || !alive);
            let facts = facts.filter_map(|member| member.report.as_ref());
            facts.filter(|facts| facts.belongs_to(group.group, group.incarnation))
        };
        // Followers go on naming a stalled leader until they elect another, and learners do so forever.
        let is_stalled = |index| heard(true).any(|facts| facts.index == index && facts.state == "stalled");
        let leader = reported_leader(heard(true))
            .filter(|index| group.member(*index).is_some() && !is_stalled(*index));
        let newest = latest_config_report(heard(false));
        let voters = match (newest, members.as_slice()) {
            (Some(facts), _) => ascending(&facts.voters),
            (None, [only]) => vec![only.index],
            (None, _) => Vec::new(),
        };
        let size = heard(false).max_by_key(|facts| (Some(facts.index) == leader, facts.applied));
        GroupStatus {
            group: group.group,
            slots,
            keys: size.map(|facts| facts.keys),
            bytes: size.map(|facts| facts.bytes),
            leader,
            learners: newest.map(|facts| ascending(&facts.learners)).unwrap_or_default(),
            incarnation: group.incarnation,
            fault_tolerance: match slots {
                0 => "no slots: nothing to lose".to_owned(),
                _ => {
                    may_lose(&members, &voters, newest.is_some_and(|facts| !facts.outgoing_voters.is_empty()))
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

fn ascending(indices: &[u32]) -> Vec<u32> {
    let mut sorted = indices.to_vec();
    sorted.sort_unstable();
    sorted
}

/// What a group may lose, and what is wrong with its members, as a sentence. `members` are those that are not removed; `voters` the
/// indices of those that vote, empty if that is not known; while these change nothing may be lost.
fn may_lose(members: &[&WorkerStatus], voters: &[u32], is_changing: bool) -> String {
    let serves = |index: &&u32| members.iter().any(|member| member.index == **index && member.live_copy());
    let up = voters.iter().filter(serves).count();
    let copies = members.iter().filter(|member| member.live_copy() && voters != [member.index]);
    let copy = copies.max_by_key(|member| member.last()).map(|member| member.index);
    let mut text = match (up.checked_sub(voters.len() / 2 + 1), voters, copy) {
        _ if is_changing => "its voters are changing: no loss until that is done".to_owned(),
        (None, [], _) => "which members vote is not known yet".to_owned(),
        (None, _, Some(copy)) => format!("no majority: start the others, or catstore promote {copy}"),
        (None, _, None) => "no majority".to_owned(),
        (Some(_), [only], Some(copy)) => {
            format!("if worker {only} dies, writes wait for it or for catstore promote {copy}")
        }
        (Some(_), [only], None) if members.len() == 1 => {
            format!("1 member: lose worker {only} and its keys are gone")
        }
        (Some(_), [only], None) => format!("lose worker {only} and its keys are gone"),
        (Some(0), _, _) => "no further loss".to_owned(),
        (Some(spare), _, _) => format!("any {spare} of {up} may be lost"),
    };
    let trouble = members.iter().filter(|member| !member.live_copy()).map(|member| member.trouble());
    let trouble: Vec<String> = trouble.collect();
    if !trouble.is_empty() {
        text.push_str(&format!(": {}", trouble.join(", ")));
    }
    text
}

/// What may be missing if worker `index` is promoted, as a sentence. `members` are those of its group that are not
/// removed, with what was heard of them last.
pub fn describe_promotion_loss(index: u32, members: &[WorkerStatus]) -> String {
    let own = members.iter().find(|member| member.index == index).map(WorkerStatus::last).unwrap_or_default();
    let heard = members.iter().filter(|member| member.index != index && member.report.is_some());
    let others = match heard.max_by_key(|member| member.last()) {
        None => "nothing was heard of the others since this master started".to_owned(),
        Some(other) => {
            let ago = other.heartbeat_age_ms.unwrap_or_default() / 1000;
            let end = other.last().1;
            format!("worker {}'s ended at entry {end} when it was last heard of {ago} s ago", other.index)
        }
    };
    format!("worker {index}'s log ends at entry {}; {others}; what was written after that is missing", own.1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::view::{MemberView, SnapshotProgress};

    /// A member in a word: `up`, `down`, `closed`, `failed`, `copying`, with the end of its log.
    fn member(index: u32, word: &str, last: u64) -> WorkerStatus {
        let state = if ["copying", "new", "down", "up"].contains(&word) { "open" } else { word };
        let copy = (word == "copying").then(SnapshotProgress::default);
        let voters = if word == "new" { Vec::new() } else { vec![0] };
        let facts = WorkerReport {
            index,
            state: state.into(),
            snapshot: copy,
            last_index: last,
            voters,
            ..WorkerReport::default()
        };
        WorkerStatus {
            index,
            entry: NodeEntry::default(),
            alive: word != "down",
            heartbeat_age_ms: Some(1),
            report: Some(facts),
            restart_command: (word == "down").then(|| format!("restart {index}")),
        }
    }

    #[test]
    fn what_a_group_may_lose() {
        let table: &[(&[&str], &[u32], &str)] = &[
            (&["up"], &[0], "1 member: lose worker 0 and its keys are gone"),
            (&["down"], &[0], "no majority: worker 0 is down"),
            (&["closed"], &[0], "no majority: worker 0 is closed"),
            (&["up", "up"], &[0], "if worker 0 dies, writes wait for it or for catstore promote 1"),
            (&["up", "copying"], &[0], "lose worker 0 and its keys are gone: worker 1 is copying"),
            (&["down", "up"], &[0], "no majority: start the others, or catstore promote 1: worker 0 is down"),
            (&["up", "up", "up"], &[], "which members vote is not known yet"),
            (&["up", "up", "up"], &[0, 1, 2], "any 1 of 3 may be lost"),
            (&["up", "failed", "up"], &[0, 1, 2], "no further loss: worker 1 does not serve: see its log"),
            (&["up", "up", "up", "down", "up"], &[0, 1, 2, 3, 4], "any 1 of 4 may be lost: worker 3 is down"),
            // A voter that was removed for good is no member; it does not come back.
            (&["up", "up"], &[0, 1, 9], "no further loss"),
        ];
        for (words, voters, expected) in table {
            let members: Vec<WorkerStatus> =
                (0..).zip(*words).map(|(index, word)| member(index, word, 10 + u64::from(index))).collect();
            let members: Vec<&WorkerStatus> = members.iter().collect();
            assert_eq!(may_lose(&members, voters, false), *expected, "{words:?}");
        }
    }

    #[test]
    fn a_group_is_described_by_the_newest_that_was_heard() {
        let mut workers: Vec<WorkerStatus> = (0..4).map(|index| member(index, "up", 9)).collect();
        let mut tell = |at: usize, role: &str, term, applied, leader, voters: &[u32]| {
            if let Some(facts) = &mut workers[at].report {
                (facts.role, facts.term, facts.applied, facts.leader) = (role.into(), term, applied, leader);
                (facts.voters, facts.learners, facts.keys) = (voters.to_vec(), vec![3], applied);
            }
        };
        tell(0, "leader", 4, 5, Some(0), &[0]);
        tell(1, "leader", 5, 9, Some(1), &[0, 1, 2]);
        tell(2, "follower", 5, 8, Some(1), &[0]);
        tell(3, "leader", 9, 99, Some(3), &[3]);
        // Worker 3 is of another incarnation.
        workers[3].report.as_mut().unwrap().incarnation = 7;
        let view = |index| MemberView {
            index,
            address: String::new(),
            voter: false,
            vote_eligible: true,
            data: String::new(),
        };
        let group = GroupView::new(0, None, (0..4).map(view).collect());
        let status = GroupStatus::new(&group, 16384, &workers);
        assert_eq!((status.leader, status.keys), (Some(1), Some(9)));
        assert_eq!((status.voters.as_slice(), status.learners.as_slice()), (&[0, 1, 2][..], &[3][..]));
        assert_eq!(status.fault_tolerance, "any 1 of 3 may be lost");
        workers[1].report.as_mut().unwrap().outgoing_voters = vec![0, 2, 3];
        assert!(
            GroupStatus::new(&group, 16384, &workers).fault_tolerance.starts_with("its voters are changing")
        );
        workers[1].report.as_mut().unwrap().outgoing_voters.clear();
        // The leader dies: the others still name it, and know what it knew last.
        workers[1].alive = false;
        assert_eq!(GroupStatus::new(&group, 16384, &workers).leader, Some(1));
        workers[2].report.as_mut().unwrap().leader = None;
        let status = GroupStatus::new(&group, 16384, &workers);
        assert_eq!((status.leader, status.voters.len(), status.keys), (Some(0), 3, Some(5)));
    }

    #[test]
    fn what_a_promotion_loses() {
        let mut members = [member(0, "down", 120), member(1, "up", 100), member(2, "up", 90)];
        members[0].heartbeat_age_ms = Some(42_000);
        let says = |members: &[WorkerStatus]| describe_promotion_loss(1, members);
        assert_eq!(
            says(&members),
            "worker 1's log ends at entry 100; worker 0's ended at entry 120 when it was last heard of 42 s ago; what was written after that is missing"
        );
        assert!(says(&members[1..2]).contains("nothing was heard of the others"));
    }
}
