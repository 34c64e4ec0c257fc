//! Documents that nodes and clients exchange as JSON: what the cluster looks like, and the others of this room under
//! one name. Unknown fields are ignored, so that a newer node can add some.

pub use super::json::*;
pub use super::messages::*;
pub use super::overview::{GroupStatus, MasterStatus, MasterStatusEntry, WorkerStatus};
pub use super::planning::{DrainReply, DrainRequest, Plan, PlannedMigration, RebalanceRequest};
use super::slot_migration::{MigrationTask, SlotSet};
use super::slots::{SlotTable, slot};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A condition on the record that a write would replace or delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
pub enum Condition {
    /// No condition.
    #[default]
    Any,
    /// The key does not exist (`If-None-Match: *`).
    Absent,
    /// The key exists (`If-Match: *`).
    Exists,
    /// The key has this version (`If-Match: "V"`).
    Version(u64),
}

/// What every node knows of its cluster: enough to find the owner of any key. `GET /cluster` answers it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterView {
    /// The id of the cluster, 32 hexadecimal digits.
    pub cluster: String,
    /// The masters' incarnation, which `--recover` raises; 0 is one that does not say, and means 1.
    pub incarnation: u64,
    /// Raised by every change of the topology; a higher epoch of the same incarnation replaces a lower one.
    pub epoch: u64,
    /// The addresses (`host:port`) of the masters.
    pub masters: Vec<String>,
    /// The groups, by ascending id.
    pub groups: Vec<GroupView>,
    /// Slot ranges and the group that owns them.
    pub slots: SlotTable,
    /// Moves under way, by ascending id.
    pub migrations: Vec<MigrationTask>,
    /// The id that the next migration gets.
    pub next_migration_id: u64,
    /// Bytes a second that the copy of a migration may take; none: half of the time that it could.
    pub move_rate: Option<u64>,
}

/// A group and its members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupView {
    /// The id of the group: its founder's index.
    pub group: u32,
    /// The index of the member that leads, as far as is known.
    pub leader: Option<u32>,
    /// The members, by ascending index.
    pub members: Vec<MemberView>,
    /// Raised when the group is revived after the loss of its majority; fences what came before.
    pub incarnation: u64,
    /// The member whose copy this incarnation began with, if it was promoted.
    pub promoted: Option<u32>,
    /// Former members, by ascending index: they never come back.
    pub removed: Vec<u32>,
    /// Where those of them are who were drained: until the group has let go of one, others ask it for what they lack.
    pub drained: Vec<MemberView>,
    /// True if its slots are to go to other groups, and then its members.
    pub draining: bool,
}

/// One member of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView {
    /// The worker's index.
    pub index: u32,
    /// Where it serves: `host:port`.
    pub address: String,
    /// True for a voter, false for a learner or a member of which this is not known.
    pub voter: bool,
    /// False for a member that has been dead for too long to vote.
    pub vote_eligible: bool,
    /// Its data folder on its own machine.
    pub data: String,
}

/// All rows of a group as of one moment, as its leader holds them for a backup until nobody has asked for any for a minute.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupView {
    /// The address of the node that holds them.
    pub node: String,
    /// Their number there.
    pub id: u64,
    /// The slots that the group owned.
    pub slots: SlotSet,
    /// The group's clock in milliseconds: what expired until then is gone.
    pub clock: u64,
    /// Bytes of keys and values, about.
    pub bytes: u64,
}

impl ClusterView {
    /// What makes one view newer than another: the masters' incarnation, then the epoch.
    pub fn version(&self) -> (u64, u64) {
        (self.incarnation.max(1), self.epoch)
    }

    /// The group that owns `key`.
    pub fn group_of_key(&self, key: &[u8]) -> Option<&GroupView> {
        self.slots.owner(slot(key)).and_then(|group| self.group(group))
    }

    /// The group with the id `group`.
    pub fn group(&self, group: u32) -> Option<&GroupView> {
        self.groups.iter().find(|candidate| candidate.group == group)
    }

    /// True if worker `index` was removed from its group for good.
    pub fn is_removed(&self, index: u32) -> bool {
        self.groups.iter().any(|group| group.removed.contains(&index))
    }

    /// True if `group` went on without its member `index`, whose folder is of `incarnation`: what that one holds and
    /// acknowledges counts no more.
    pub fn is_fenced(&self, group: u32, index: u32, incarnation: u64) -> bool {
        let goes_on = |group: &GroupView| group.incarnation > incarnation && group.promoted != Some(index);
        self.group(group).is_some_and(goes_on)
    }

    /// The worker `index` and the group that it is in.
    pub fn worker(&self, index: u32) -> Option<(&GroupView, &MemberView)> {
        self.groups.iter().find_map(|group| {
            group.members.iter().find(|member| member.index == index).map(|member| (group, member))
        })
    }

    /// Fills in what only heartbeats tell: who leads each group and who votes. `facts` are those of workers that are
    /// alive. What they do not tell stays as it is.
    pub fn apply_reports(&mut self, facts: &[&WorkerReport]) {
        for group in &mut self.groups {
            let (id, incarnation) = (group.group, group.incarnation);
            let members: Vec<u32> = group.members.iter().map(|member| member.index).collect();
            let member =
                |facts: &WorkerReport| facts.belongs_to(id, incarnation) && members.contains(&facts.index);
            let own = || facts.iter().copied().filter(|facts| member(facts));
            if let Some(leader) = reported_leader(own()) {
                group.set_leader(leader);
            }
            if let Some(newest) = latest_config_report(own()) {
                for member in &mut group.members {
                    member.voter = newest.voters.contains(&member.index);
                }
            }
        }
    }

    /// Who leads each group, as far as is known.
    pub fn leaders(&self) -> BTreeMap<u32, u32> {
        self.groups.iter().filter_map(|group| Some((group.group, group.leader?))).collect()
    }

    /// Takes over who leads. Returns true if that was news.
    pub fn set_leaders(&mut self, leaders: &BTreeMap<u32, u32>) -> bool {
        let mut news = false;
        for group in &mut self.groups {
            if let Some(leader) = leaders.get(&group.group) {
                news |= group.set_leader(*leader);
            }
        }
        news
    }
}

impl GroupView {
    /// A group in its first incarnation of which nobody was removed.
    pub fn new(group: u32, leader: Option<u32>, members: Vec<MemberView>) -> GroupView {
        GroupView { group, leader, members, incarnation: 1, ..GroupView::default() }
    }

    /// The member `index`.
    pub fn member(&self, index: u32) -> Option<&MemberView> {
        self.members.iter().find(|member| member.index == index)
    }

    /// Notes that the member `index` leads; one that is not a member does not. Returns true if that was news.
    pub fn set_leader(&mut self, index: u32) -> bool {
        let news = self.leader != Some(index) && self.member(index).is_some();
        if news {
            self.leader = Some(index);
        }
        news
    }

    /// The member to send requests to: the leader, else the first voter, else the first that is fit, or any.
    pub fn preferred_member(&self) -> Option<&MemberView> {
        let leader = self.leader.and_then(|index| self.member(index));
        let voter = || self.members.iter().find(|member| member.voter);
        let fit = || self.members.iter().find(|member| member.vote_eligible);
        leader.or_else(voter).or_else(fit).or_else(|| self.members.first())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(group: u32, members: &[u32]) -> GroupView {
        let member = |index: &u32| MemberView {
            index: *index,
            address: format!("w{index}:1"),
            voter: false,
            vote_eligible: true,
            data: String::new(),
        };
        GroupView::new(group, None, members.iter().map(member).collect())
    }

    #[test]
    fn heartbeats_fill_in_who_leads_and_who_votes() {
        let mut view =
            ClusterView { groups: vec![group(0, &[0, 1, 2]), group(3, &[3, 4])], ..ClusterView::default() };
        view.groups[1].incarnation = 2;
        let facts = |index: u32, group: u32, role: &str, term| WorkerReport {
            index,
            group,
            role: role.into(),
            term,
            applied: term,
            leader: Some(1),
            voters: vec![0, 1],
            ..WorkerReport::default()
        };
        let before = view.clone();
        // Of group 3 only a former incarnation is heard of, and of group 0 a worker that is no member leads.
        view.apply_reports(&[&facts(3, 3, "leader", 9), &facts(9, 0, "leader", 9)]);
        assert!(view.groups[0].members.iter().all(|member| !member.voter));
        assert_eq!(view.leaders(), BTreeMap::new());
        assert_eq!(view.groups[1], before.groups[1]);
        view.apply_reports(&[&facts(0, 0, "leader", 4), &facts(2, 0, "follower", 5)]);
        assert_eq!(view.leaders(), BTreeMap::from([(0, 1)]), "the newer term counts");
        let voters: Vec<bool> = view.groups[0].members.iter().map(|member| member.voter).collect();
        assert_eq!(voters, [true, true, false]);
        assert_eq!(view.groups[0].preferred_member().unwrap().index, 1);
        view.apply_reports(&[]);
        assert_eq!(view.leaders(), BTreeMap::from([(0, 1)]), "silence changes nothing");
        assert!(!view.set_leaders(&BTreeMap::from([(0, 1), (3, 9), (7, 7)])));
        assert!(view.set_leaders(&BTreeMap::from([(0, 2), (3, 4)])));
        assert_eq!(view.leaders(), BTreeMap::from([(0, 2), (3, 4)]));
    }

    #[test]
    fn there_is_always_a_member_to_ask() {
        let mut group = group(0, &[0, 1, 2]);
        let target = |group: &GroupView| group.preferred_member().map(|member| member.index);
        assert_eq!(target(&group), Some(0));
        group.members[0].vote_eligible = false;
        assert_eq!(target(&group), Some(1));
        group.members[2].voter = true;
        assert_eq!(target(&group), Some(2));
        group.leader = Some(0);
        assert_eq!(target(&group), Some(0));
        assert!(!group.set_leader(7), "not a member");
    }
}
