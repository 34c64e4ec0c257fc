//! What the leader of a group does next to make its Raft configuration what the topology wants. Pure: from a
//! declared state ([`Wanted`]) and what the leader knows ([`Current`]) to one step ([`Change`]); the leader carries
//! it out and asks again.
//!
//! The rule: of the members that have joined and are not removed, the largest odd number votes; the rest are
//! learners. Voter sets go from odd to odd in one joint change that is left explicitly. A voter that is merely dead
//! stays; one that the topology calls unfit changes places with a live learner that has caught up; one that is
//! removed leaves for good. Safety is Raft's; what is weighed here is that the group goes on serving.
//!
//! All ids are Raft ids: the index of a worker or master + 1.

use super::topology::Topology;
use super::view::ClusterView;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// What the topology wants of a group. The three sets hold Raft ids. A member of the Raft configuration that is in
/// none of them is left alone: the leader's view may be older than the configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredMembership {
    /// Who should be a member.
    pub members: BTreeSet<u64>,
    /// Who may never be one again.
    pub removed: BTreeSet<u64>,
    /// Members that have been dead for too long to vote.
    pub ineligible: BTreeSet<u64>,
}

/// The Raft id of a worker or master.
pub fn raft_id(index: u32) -> u64 {
    u64::from(index) + 1
}

/// The index of the worker or master with that Raft id; none for what is no id.
pub fn index_of(raft_id: u64) -> Option<u32> {
    raft_id.checked_sub(1).and_then(|index| u32::try_from(index).ok())
}

impl DesiredMembership {
    /// `members` come with true if they are unfit.
    fn new(
        members: impl Iterator<Item = (u32, bool)>,
        removed: impl Iterator<Item = u32>,
    ) -> DesiredMembership {
        let mut wanted =
            DesiredMembership { removed: removed.map(raft_id).collect(), ..DesiredMembership::default() };
        for (index, is_unfit) in members {
            wanted.members.insert(raft_id(index));
            wanted.ineligible.extend(is_unfit.then(|| raft_id(index)));
        }
        wanted
    }
}

/// What `view` wants of a group of workers; nothing of a group that it does not know.
pub fn desired_membership(view: &ClusterView, group: u32) -> DesiredMembership {
    let Some(group) = view.group(group) else { return DesiredMembership::default() };
    let members = group.members.iter().map(|member| (member.index, !member.vote_eligible));
    DesiredMembership::new(members, group.removed.iter().copied())
}

/// What the topology wants of the masters' own group. Before the first master has registered that is master 0.
pub fn desired_master_membership(topology: &Topology) -> DesiredMembership {
    let nodes = &topology.master_nodes;
    let first = nodes.is_empty().then_some((0, false));
    let members = topology.master_indices().map(|index| (index, nodes[&index].dead)).chain(first);
    let removed = nodes.iter().filter(|(_, master)| master.removal_reason.is_some()).map(|(index, _)| *index);
    DesiredMembership::new(members, removed)
}

/// How far a member is, as its leader knows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerProgress {
    /// It answered lately.
    pub active: bool,
    /// It lacks little of the log.
    pub caught_up: bool,
}

/// The configuration in force on the node that leads, and what it knows of the others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CurrentMembership {
    /// The node that leads and asks.
    pub leader_id: u64,
    /// The voters; in a joint configuration the incoming ones.
    pub voters: BTreeSet<u64>,
    /// The outgoing voters; not empty in a joint configuration.
    pub outgoing_voters: BTreeSet<u64>,
    /// The learners.
    pub learners: BTreeSet<u64>,
    /// Outgoing voters that become learners when the joint configuration is left.
    pub learners_next: BTreeSet<u64>,
    /// What is known of each member; one that is missing is not active.
    pub peers: BTreeMap<u64, PeerProgress>,
}

/// One step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// A simple change: a new member joins as a learner.
    AddLearner(u64),
    /// A simple change: a learner leaves.
    RemoveLearner(u64),
    /// One joint change with explicit leaving.
    EnterJoint {
        /// Learners that become voters.
        promote: Vec<u64>,
        /// Voters that become learners.
        demote: Vec<u64>,
        /// Voters that leave altogether.
        remove: Vec<u64>,
    },
    /// Leaves the joint configuration.
    LeaveJoint,
    /// Transfers leadership to that voter.
    TransferLeader(u64),
}

impl fmt::Display for MembershipChange {
    /// Names members by their index.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = |ids: &[u64]| super::topology::format_ids(ids.iter().filter_map(|id| index_of(*id)));
        match self {
            MembershipChange::AddLearner(id) => write!(f, "member {} joins as a learner", names(&[*id])),
            MembershipChange::RemoveLearner(id) => write!(f, "member {} leaves", names(&[*id])),
            MembershipChange::EnterJoint { promote, demote, remove } => {
                let [promote, demote, remove] = [promote, demote, remove].map(|ids| names(ids));
                write!(f, "become voters: {promote}; become learners: {demote}; leave: {remove}")
            }
            MembershipChange::LeaveJoint => f.write_str("the joint configuration is left"),
            MembershipChange::TransferLeader(id) => write!(f, "member {} is to lead", names(&[*id])),
        }
    }
}

/// The next step, or none if the group is as it should be or must wait: for a member to answer, to catch up, or for
/// a majority. `leaving`: this node is about to stop and wants to be neither the leader nor the only voter.
pub fn next_change(
    wanted: &DesiredMembership,
    current: &CurrentMembership,
    leaving: bool,
) -> Option<MembershipChange> {
    let (group, CurrentMembership { leader_id: me, voters, .. }) = (Group { wanted, current }, current);
    let next_leader = group.next_leader().map(MembershipChange::TransferLeader);
    // A joint configuration is left by a leader that votes in what follows.
    let leave_joint = (!current.outgoing_voters.is_empty()).then_some(MembershipChange::LeaveJoint);
    if !voters.contains(me) {
        next_leader
    } else if leave_joint.is_some() {
        next_leader.filter(|_| leaving).or(leave_joint)
    } else if !leaving {
        group.reconcile()
    } else if voters.len() > 1 {
        next_leader
    } else {
        // A lone voter makes a learner the voter first.
        let learner = group.candidates().next()?;
        Some(MembershipChange::EnterJoint { promote: vec![learner], demote: vec![*me], remove: Vec::new() })
    }
}

/// The question and what can be said of single members.
struct Group<'a> {
    wanted: &'a DesiredMembership,
    current: &'a CurrentMembership,
}

impl Group<'_> {
    fn reconcile(&self) -> Option<MembershipChange> {
        let CurrentMembership { voters, learners, .. } = self.current;
        if let Some(learner) = learners.intersection(&self.wanted.removed).next() {
            return Some(MembershipChange::RemoveLearner(*learner));
        }
        let new = |id: &&u64| !voters.contains(id) && !learners.contains(id) && !self.removed(**id);
        if let Some(member) = self.wanted.members.iter().find(new) {
            return Some(MembershipChange::AddLearner(*member));
        }
        let chosen = self.choose()?;
        let (remove, demote) = voters.difference(&chosen).partition(|id| self.removed(**id));
        Some(MembershipChange::EnterJoint {
            promote: chosen.difference(voters).copied().collect(),
            demote,
            remove,
        })
    }

    /// The next voters, if they are others than now: the largest odd number that keeps the group serving.
    fn choose(&self) -> Option<BTreeSet<u64>> {
        let CurrentMembership { voters, learners, .. } = self.current;
        let ranking = self.ranking();
        let most = round_down_to_odd(ranking.len());
        let least = if most >= voters.len() {
            voters.len()
        } else if learners.iter().any(|id| self.may_vote(*id) && !self.ready(*id)) {
            // Fewer voters would keep on fewer disks what is acknowledged until that learner has caught up.
            return None;
        } else {
            round_down_to_odd(ranking.iter().filter(|id| !self.wanted.ineligible.contains(id)).count()).max(1)
        };
        let sizes = (least..=most).rev().step_by(2);
        let chosen = sizes
            .map(|size| ranking[..size].iter().copied().collect::<BTreeSet<u64>>())
            .find(|chosen| chosen == voters || self.keeps_serving(chosen))?;
        (chosen != *voters).then_some(chosen)
    }

    /// Who should vote, best first: voters that are fit, learners that could, unfit voters where nobody takes their place. This node
    /// stays before all.
    fn ranking(&self) -> Vec<u64> {
        let CurrentMembership { leader_id: me, voters, .. } = self.current;
        let voting = voters.iter().copied().filter(|id| !self.removed(*id));
        let mut ranking: Vec<u64> = voting.chain(self.candidates()).collect();
        ranking.sort_by_key(|id| {
            let place = (self.wanted.ineligible.contains(id), !voters.contains(id));
            (place, id != me, !self.ready(*id), !self.peer(*id).active, *id)
        });
        ranking
    }

    /// True if a majority of the voters in force answers, so that the change can be committed, and a majority of the
    /// chosen ones could go on alone. Nobody chosen is no choice.
    fn keeps_serving(&self, chosen: &BTreeSet<u64>) -> bool {
        let voters = &self.current.voters;
        let active = voters.iter().filter(|id| self.peer(**id).active).count();
        let ready = chosen.iter().filter(|id| self.ready(**id)).count();
        2 * active > voters.len() && 2 * ready > chosen.len()
    }

    /// The voter to lead next: fit before unfit before removed.
    fn next_leader(&self) -> Option<u64> {
        let others =
            self.current.voters.iter().filter(|id| **id != self.current.leader_id && self.ready(**id));
        others.copied().min_by_key(|id| (self.removed(*id), self.wanted.ineligible.contains(id), *id))
    }

    /// Learners that could vote now.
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
        self.wanted.members.contains(&id) && !self.removed(id) && !self.wanted.ineligible.contains(&id)
    }

    fn removed(&self, id: u64) -> bool {
        self.wanted.removed.contains(&id)
    }
}

/// The largest odd number that is not above `number`; 0 for 0.
pub(super) fn round_down_to_odd(number: usize) -> usize {
    number.saturating_sub(usize::from(number.is_multiple_of(2)))
}

#[cfg(test)]
mod tests;
