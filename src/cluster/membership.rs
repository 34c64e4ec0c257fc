//! Reconciles a group's Raft configuration with the topology.
//!
//! [`next_change`] is a pure function from the [`DesiredMembership`] and the leader's [`CurrentMembership`]
//! to a single [`MembershipChange`]. The leader applies the change and calls the function again.
//!
//! # Rules
//!
//! - The number of voters is the largest odd number that does not exceed the number of members. The other members
//!   are learners. It decreases only if an operator removes members.
//! - The voters are spread over zones, and then over hosts. This preference never reduces their number.
//! - The voter set changes from one odd size to another through joint consensus (Ongaro, "Consensus: Bridging
//!   Theory and Practice", section 4.3). The group leaves the joint configuration through an explicit proposal.
//! - A voter that is down keeps its vote. Once the topology marks it ineligible, it swaps roles with a live
//!   learner that has caught up.
//! - A removed member leaves the configuration permanently.
//!
//! Raft guarantees safety. These rules exist to keep the group available during a change.
//!
//! All IDs in this module are Raft IDs: the node's index plus one.

use super::topology::Topology;
use super::topology::round_down_to_odd;
use crate::api::{ClusterView, Location};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Every server runs a master, but more voters than this would only slow the masters down.
const MAX_SERVER_MASTER_VOTERS: usize = 3;

/// The membership that the topology prescribes for a group, as Raft IDs.
///
/// A node that is in the Raft configuration but in none of these sets is left alone, because the leader's
/// view may be older than the configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredMembership {
    /// Nodes that should be members.
    pub members: BTreeSet<u64>,
    /// Nodes that were permanently removed.
    pub removed: BTreeSet<u64>,
    /// Members that have been down for too long to vote.
    pub ineligible: BTreeSet<u64>,
    /// Where the members run.
    pub locations: BTreeMap<u64, Location>,
    /// The limit on the number of voters, if there is one.
    pub max_voters: Option<usize>,
    /// See [`better_leaders`](super::leaders::better_leaders).
    pub better_leaders: Vec<u64>,
}

/// Converts a worker or master index to its Raft ID.
pub fn raft_id(index: u32) -> u64 {
    u64::from(index) + 1
}

/// Converts a Raft ID to a worker or master index. Returns `None` if the ID is invalid.
pub fn index_of(raft_id: u64) -> Option<u32> {
    raft_id.checked_sub(1).and_then(|index| u32::try_from(index).ok())
}

impl DesiredMembership {
    /// Creates a desired membership from node indices. `members` yields `(index, is_ineligible, location)`.
    fn new(
        members: impl Iterator<Item = (u32, bool, Location)>,
        removed: impl Iterator<Item = u32>,
    ) -> DesiredMembership {
        let mut desired =
            DesiredMembership { removed: removed.map(raft_id).collect(), ..DesiredMembership::default() };
        for (index, is_ineligible, location) in members {
            desired.locations.insert(raft_id(index), location);
            desired.members.insert(raft_id(index));
            desired.ineligible.extend(is_ineligible.then(|| raft_id(index)));
        }
        desired
    }

    /// Returns the number of voters that the group has if all its members are up.
    pub fn voter_count(&self) -> usize {
        round_down_to_odd(self.members.len().min(self.max_voters.unwrap_or(usize::MAX)))
    }
}

/// Returns the desired membership of a worker group. It is empty if `view` does not contain the group.
pub fn desired_membership(view: &ClusterView, group: u32) -> DesiredMembership {
    let Some(group) = view.group(group) else { return DesiredMembership::default() };
    let members =
        group.members.iter().map(|member| (member.index, !member.vote_eligible, member.location.clone()));
    DesiredMembership::new(members, group.removed.iter().copied())
}

/// Returns the desired membership of the masters' Raft group. Until a master registers, master 0 is the only
/// member.
pub fn desired_master_membership(topology: &Topology) -> DesiredMembership {
    let nodes = &topology.master_nodes;
    let first = nodes.is_empty().then(|| (0, false, Location::default()));
    let members =
        topology.master_indices().map(|index| (index, nodes[&index].dead, nodes[&index].location.clone()));
    let standalone = topology.master_indices().filter(|index| !nodes[index].server).count();
    let removed = nodes.iter().filter(|(_, master)| master.removal_reason.is_some()).map(|(index, _)| *index);
    let max_voters = Some(standalone.max(MAX_SERVER_MASTER_VOTERS));
    DesiredMembership { max_voters, ..DesiredMembership::new(members.chain(first), removed) }
}

/// A member's replication state, as seen by the leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerProgress {
    /// Whether the member has responded recently.
    pub active: bool,
    /// Whether the member's log is close to the leader's.
    pub caught_up: bool,
}

/// The leader's current Raft configuration and the replication state of its peers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CurrentMembership {
    /// The local node, which is the leader.
    pub leader_id: u64,
    /// The voters (the incoming voters in a joint configuration).
    pub voters: BTreeSet<u64>,
    /// The outgoing voters. Empty unless the configuration is joint.
    pub outgoing_voters: BTreeSet<u64>,
    pub learners: BTreeSet<u64>,
    /// Outgoing voters that become learners when the group leaves the joint configuration.
    pub learners_next: BTreeSet<u64>,
    /// The state of each member. Members without an entry are treated as inactive.
    pub peers: BTreeMap<u64, PeerProgress>,
}

/// A single step toward the desired membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a learner, without joint consensus.
    AddLearner(u64),
    /// Removes a learner, without joint consensus.
    RemoveLearner(u64),
    /// Enters a joint configuration, which lasts until [`MembershipChange::LeaveJoint`].
    EnterJoint {
        /// Learners that become voters.
        promote: Vec<u64>,
        /// Voters that become learners.
        demote: Vec<u64>,
        /// Voters that leave the group.
        remove: Vec<u64>,
    },
    /// Leaves the joint configuration.
    LeaveJoint,
    /// Transfers leadership to the given voter.
    TransferLeader(u64),
}

impl fmt::Display for MembershipChange {
    /// Identifies members by index rather than by Raft ID.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let indices = |ids: &[u64]| super::topology::format_ids(ids.iter().filter_map(|id| index_of(*id)));
        match self {
            MembershipChange::AddLearner(id) => write!(f, "add member {} as a learner", indices(&[*id])),
            MembershipChange::RemoveLearner(id) => write!(f, "remove learner {}", indices(&[*id])),
            MembershipChange::EnterJoint { promote, demote, remove } => {
                let [promote, demote, remove] = [promote, demote, remove].map(|ids| indices(ids));
                write!(
                    f,
                    "enter joint configuration (promote: {promote}; demote: {demote}; remove: {remove})"
                )
            }
            MembershipChange::LeaveJoint => f.write_str("leave joint configuration"),
            MembershipChange::TransferLeader(id) => {
                write!(f, "transfer leadership to member {}", indices(&[*id]))
            }
        }
    }
}

/// Returns the next membership change, or `None` if the group has converged or must wait for a quorum or for
/// a member to respond or catch up.
///
/// Set `leaving` if this node is shutting down and should stop being the leader or the only voter.
pub fn next_change(
    desired: &DesiredMembership,
    current: &CurrentMembership,
    leaving: bool,
) -> Option<MembershipChange> {
    let reconciler = Reconciler { desired, current };
    let CurrentMembership { leader_id, voters, .. } = current;
    let next_leader = reconciler.next_leader().map(MembershipChange::TransferLeader);
    // The leader proposes leaving the joint configuration only if it is one of the incoming voters.
    let leave_joint = (!current.outgoing_voters.is_empty()).then_some(MembershipChange::LeaveJoint);
    if !voters.contains(leader_id) {
        next_leader
    } else if leave_joint.is_some() {
        if leaving { next_leader.or(leave_joint) } else { leave_joint }
    } else if !leaving {
        reconciler.reconcile()
    } else if voters.len() > 1 {
        next_leader
    } else {
        // The only voter must swap roles with a learner before it can transfer leadership.
        let learner = reconciler.candidates().next()?;
        Some(MembershipChange::EnterJoint {
            promote: vec![learner],
            demote: vec![*leader_id],
            remove: Vec::new(),
        })
    }
}

/// Compares the desired membership with the current one.
struct Reconciler<'a> {
    desired: &'a DesiredMembership,
    current: &'a CurrentMembership,
}

impl Reconciler<'_> {
    fn reconcile(&self) -> Option<MembershipChange> {
        let CurrentMembership { voters, learners, .. } = self.current;
        if let Some(learner) = learners.intersection(&self.desired.removed).next() {
            return Some(MembershipChange::RemoveLearner(*learner));
        }
        let is_new = |id: &&u64| !voters.contains(id) && !learners.contains(id) && !self.is_removed(**id);
        if let Some(member) = self.desired.members.iter().find(is_new) {
            return Some(MembershipChange::AddLearner(*member));
        }
        let chosen = self.choose_voters()?;
        let (remove, demote) = voters.difference(&chosen).partition(|id| self.is_removed(**id));
        Some(MembershipChange::EnterJoint {
            promote: chosen.difference(voters).copied().collect(),
            demote,
            remove,
        })
    }

    /// Chooses the largest odd voter set that keeps the group available. Returns `None` if the voters should
    /// not change.
    fn choose_voters(&self) -> Option<BTreeSet<u64>> {
        let CurrentMembership { voters, learners, .. } = self.current;
        let mut ranking = self.ranking();
        let min_size = if round_down_to_odd(ranking.len()) >= voters.len() {
            voters.len()
        } else if learners.iter().any(|id| self.may_vote(*id) && !self.ready(*id)) {
            // Wait for the learner to catch up. Shrinking the voter set in the meantime would store
            // acknowledged writes on fewer disks.
            return None;
        } else {
            self.desired.voter_count().clamp(1, voters.len())
        };
        // A removed voter keeps its place for as long as no member can take it.
        let mut removed: Vec<u64> = voters.iter().copied().filter(|id| self.is_removed(*id)).collect();
        removed.sort_by_key(|id| !self.ready(*id));
        ranking.extend(removed.into_iter().take(min_size.saturating_sub(ranking.len())));
        let max_size = round_down_to_odd(ranking.len());
        let sizes = (min_size..=max_size).rev().step_by(2);
        let chosen = sizes
            .map(|size| ranking[..size].iter().copied().collect::<BTreeSet<u64>>())
            .find(|chosen| chosen == voters || self.stays_available(chosen))?;
        (chosen != *voters).then_some(chosen)
    }

    /// Ranks potential voters, best first. Eligible members come first, and among those the ones that share the fewest
    /// zones and hosts with better ones. Ties go to voters, so that the voters change only for a reason. The
    /// ranking ends at the limit on the number of voters.
    fn ranking(&self) -> Vec<u64> {
        let CurrentMembership { leader_id, voters, .. } = self.current;
        let voting = voters.iter().copied().filter(|id| !self.is_removed(*id));
        let mut remaining: BTreeSet<u64> = voting.chain(self.candidates()).collect();
        let mut ranking: Vec<u64> = Vec::new();
        let location = |id: &u64| self.desired.locations.get(id);
        while Some(ranking.len()) != self.desired.max_voters
            && let Some(best) = remaining.iter().copied().min_by_key(|id| {
                let crowding = location(id).map(|own| own.crowding(ranking.iter().filter_map(location)));
                let category = (
                    self.desired.ineligible.contains(id),
                    crowding.unwrap_or_default(),
                    !voters.contains(id),
                );
                (category, id != leader_id, !self.ready(*id), !self.peer(*id).active)
            })
        {
            remaining.remove(&best);
            ranking.push(best);
        }
        ranking
    }

    /// Returns whether a majority of the current voters is active, so that the change can commit, and a
    /// majority of `chosen` is ready to serve. Always false for an empty set.
    fn stays_available(&self, chosen: &BTreeSet<u64>) -> bool {
        let voters = &self.current.voters;
        let active = voters.iter().filter(|id| self.peer(**id).active).count();
        let ready = chosen.iter().filter(|id| self.ready(**id)).count();
        2 * active > voters.len() && 2 * ready > chosen.len()
    }

    /// Picks another ready voter as the next leader. Eligible voters are preferred, then ineligible ones, then
    /// removed ones.
    fn next_leader(&self) -> Option<u64> {
        let others =
            self.current.voters.iter().filter(|id| **id != self.current.leader_id && self.ready(**id));
        others.copied().min_by_key(|id| (self.is_removed(*id), self.desired.ineligible.contains(id), *id))
    }

    /// Returns the learners that can be promoted now.
    fn candidates(&self) -> impl Iterator<Item = u64> {
        self.current.learners.iter().copied().filter(|id| self.may_vote(*id) && self.ready(*id))
    }

    fn peer(&self, id: u64) -> PeerProgress {
        let known = self.current.peers.get(&id).copied().unwrap_or_default();
        if id == self.current.leader_id { PeerProgress { active: true, caught_up: true } } else { known }
    }

    fn ready(&self, id: u64) -> bool {
        let peer = self.peer(id);
        peer.active && peer.caught_up
    }

    fn may_vote(&self, id: u64) -> bool {
        self.desired.members.contains(&id) && !self.is_removed(id) && !self.desired.ineligible.contains(&id)
    }

    fn is_removed(&self, id: u64) -> bool {
        self.desired.removed.contains(&id)
    }
}

#[cfg(test)]
mod tests;
