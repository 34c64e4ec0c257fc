//! The routing view of the cluster.

use super::slot_migration::MigrationTask;
use super::slots::{SlotTable, slot};
use super::{DatabaseSettings, Location};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The routing information that every node holds, as returned by `GET /cluster`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterView {
    /// The cluster ID: 32 hexadecimal digits.
    pub cluster: String,
    /// The incarnation of the masters, which increases each time they are recovered. A value of 0 is treated as 1.
    pub incarnation: u64,
    /// Increases with every topology change. Within an incarnation, a higher epoch supersedes a lower one.
    pub epoch: u64,
    /// The addresses (`host:port`) of the masters.
    pub masters: Vec<String>,
    /// The groups, sorted by ID.
    pub groups: Vec<GroupView>,
    /// Maps each slot range to the group that owns it.
    pub slots: SlotTable,
    /// The settings of the databases, by number.
    #[serde(default)]
    pub databases: BTreeMap<u8, DatabaseSettings>,
    /// Migrations in progress, sorted by ID.
    pub migrations: Vec<MigrationTask>,
    /// The ID that the next migration will receive.
    pub next_migration_id: u64,
    /// Maximum bandwidth of a migration, in bytes per second. With `None`, a migration spends at most half of
    /// its time copying.
    pub move_rate: Option<u64>,
    /// The Redis setting `notify-keyspace-events`, with one bit for each letter. 0 turns notifications off.
    #[serde(default)]
    pub notify_flags: u16,
    /// Whether the cluster is new, and accepts no requests until the servers that created it vote.
    #[serde(default)]
    pub forming: bool,
    /// Whether the cluster is new, and keeps applications out until `catstore init` or a restore has opened it.
    #[serde(default)]
    pub awaits_restore: bool,
    /// The version of the protocol and the formats that the nodes write. It rises once all of them have been upgraded.
    #[serde(default)]
    pub cluster_version: u32,
    /// The version that every node has been found to support. No node can be rolled back to an older one.
    #[serde(default)]
    pub supported_version: u32,
    /// If the view was requested with the token of a database, the number of that database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_database: Option<u8>,
}

/// A group and its members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupView {
    /// The group ID, which is the index of the worker that created the group.
    pub group: u32,
    /// The index of the leader. `GET /cluster` reports only a leader of which the node has recent news. In cached
    /// routes, this is the last known one.
    pub leader: Option<u32>,
    /// The members, sorted by index.
    pub members: Vec<MemberView>,
    /// Increases when the group is restarted after losing its quorum. Earlier incarnations are fenced.
    pub incarnation: u64,
    /// If this incarnation began with a forced promotion, the index of the promoted member.
    pub promoted: Option<u32>,
    /// The indices of permanently removed members, sorted.
    pub removed: Vec<u32>,
    /// The members that were removed by draining. Their addresses are kept because the remaining members may need
    /// to fetch data from a drained member until it has left the Raft configuration.
    pub drained: Vec<MemberView>,
    /// Whether the group is migrating its slots away in order to be dissolved.
    pub draining: bool,
}

/// One member of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView {
    /// The worker's index.
    pub index: u32,
    /// The worker's address (`host:port`).
    pub address: String,
    /// Whether the member is known to be a voter. False for learners and when the role is unknown.
    pub voter: bool,
    /// Whether the worker is running, or `None` if the node that supplied the view does not know.
    #[serde(default)]
    pub alive: Option<bool>,
    /// False if the member has been down for longer than the setting `dead-after`, or is in quarantine.
    pub vote_eligible: bool,
    /// The path of the worker's data directory on its host.
    pub data: String,
    /// The worker's zone and host.
    #[serde(flatten)]
    pub location: Location,
    /// The port on which the worker answers Sentinel commands.
    #[serde(default)]
    pub sentinel_port: Option<u16>,
    /// The port to which Sentinel sends the worker's clients.
    pub sentinel_data_port: Option<u16>,
    /// The port on which the worker is a node of a Redis Cluster.
    pub cluster_port: Option<u16>,
    /// Whether the worker is part of a `catstore server`.
    #[serde(default)]
    pub server: bool,
}

impl ClusterView {
    /// Returns the name of a database, or else its number.
    pub fn database_label(&self, number: u8) -> String {
        self.databases
            .get(&number)
            .and_then(|settings| settings.name.clone())
            .unwrap_or_else(|| number.to_string())
    }

    /// Returns `(incarnation, epoch)`. The view with the greater version is newer.
    pub fn version(&self) -> (u64, u64) {
        (self.incarnation.max(1), self.epoch)
    }

    /// Returns whether [`ClusterView::slots`] includes the outcome of the migration with this ID.
    pub fn has_recorded(&self, migration: u64) -> bool {
        let is_undecided = self.migrations.iter().any(|task| task.id == migration && !task.switched);
        migration < self.next_migration_id && !is_undecided
    }

    /// Returns the group that owns `key`.
    pub fn group_of_key(&self, key: &[u8]) -> Option<&GroupView> {
        self.slots.owner(slot(key)).and_then(|group| self.group(group))
    }

    /// Returns the group with the given ID.
    pub fn group(&self, group: u32) -> Option<&GroupView> {
        self.groups.get(self.groups.binary_search_by_key(&group, |candidate| candidate.group).ok()?)
    }

    /// Returns whether worker `index` was permanently removed from its group.
    pub fn is_removed(&self, index: u32) -> bool {
        self.groups.iter().any(|group| group.removed.contains(&index))
    }

    /// Returns whether worker `index` is fenced: `group` is in a later incarnation than `incarnation`, and this
    /// worker is not the one that was promoted. The data and acknowledgements of a fenced worker must be ignored.
    pub fn is_fenced(&self, group: u32, index: u32, incarnation: u64) -> bool {
        let is_newer = |group: &GroupView| group.incarnation > incarnation && group.promoted != Some(index);
        self.group(group).is_some_and(is_newer)
    }

    /// Returns worker `index` and its group.
    pub fn worker(&self, index: u32) -> Option<(&GroupView, &MemberView)> {
        self.groups.iter().find_map(|group| {
            group.members.iter().find(|member| member.index == index).map(|member| (group, member))
        })
    }

    /// Returns the known leaders, by group ID.
    pub fn leaders(&self) -> BTreeMap<u32, u32> {
        self.groups.iter().filter_map(|group| Some((group.group, group.leader?))).collect()
    }

    /// Updates the leaders from a map of group ID to worker index. Returns whether anything changed.
    pub fn set_leaders(&mut self, leaders: &BTreeMap<u32, u32>) -> bool {
        let mut changed = false;
        for group in &mut self.groups {
            if let Some(leader) = leaders.get(&group.group) {
                changed |= group.set_leader(*leader);
            }
        }
        changed
    }
}

impl GroupView {
    /// Creates a group in its first incarnation, with no removed members.
    pub fn new(group: u32, leader: Option<u32>, members: Vec<MemberView>) -> GroupView {
        GroupView { group, leader, members, incarnation: 1, ..GroupView::default() }
    }

    /// Returns the member with the given index.
    pub fn member(&self, index: u32) -> Option<&MemberView> {
        self.members.iter().find(|member| member.index == index)
    }

    /// Records `index` as the leader, unless it is not a member. Returns whether the leader changed.
    pub fn set_leader(&mut self, index: u32) -> bool {
        let changed = self.leader != Some(index) && self.member(index).is_some();
        if changed {
            self.leader = Some(index);
        }
        changed
    }

    /// Returns the member to send requests to. In order of preference: the leader, a voter, a member that is
    /// eligible to vote, any member.
    pub fn preferred_member(&self) -> Option<&MemberView> {
        let leader = self.leader.and_then(|index| self.member(index));
        let voter = || self.members.iter().find(|member| member.voter);
        let eligible = || self.members.iter().find(|member| member.vote_eligible);
        leader.or_else(voter).or_else(eligible).or_else(|| self.members.first())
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
            alive: None,
            vote_eligible: true,
            ..MemberView::default()
        };
        GroupView::new(group, None, members.iter().map(member).collect())
    }

    #[test]
    fn preferred_member_falls_back_in_order() {
        let mut group = group(0, &[0, 1, 2]);
        let preferred = |group: &GroupView| group.preferred_member().map(|member| member.index);
        assert_eq!(preferred(&group), Some(0));
        group.members[0].vote_eligible = false;
        assert_eq!(preferred(&group), Some(1));
        group.members[2].voter = true;
        assert_eq!(preferred(&group), Some(2));
        group.leader = Some(0);
        assert_eq!(preferred(&group), Some(0));
        assert!(!group.set_leader(7), "not a member");
    }
}
