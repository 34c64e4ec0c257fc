//! Example-based tests of single membership changes, and property tests of convergence.

use super::{
    CurrentMembership, DesiredMembership, MembershipChange, PeerProgress, desired_master_membership,
    desired_membership, index_of, next_change, raft_id, round_down_to_odd,
};
use crate::api::{ClusterView, GroupView, Location, MemberView, NodeEntry, RemovalReason};
use crate::cluster::topology::Topology;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const READY: PeerProgress = PeerProgress { active: true, caught_up: true };
const BEHIND: PeerProgress = PeerProgress { active: true, caught_up: false };
const DEAD: PeerProgress = PeerProgress { active: false, caught_up: false };

fn set(ids: &[u64]) -> BTreeSet<u64> {
    ids.iter().copied().collect()
}

/// Returns a desired membership of `1..=members`, with no removed or ineligible nodes.
fn members(members: u64) -> DesiredMembership {
    DesiredMembership { members: (1..=members).collect(), ..DesiredMembership::default() }
}

/// Returns a configuration led by member 1 in which all peers are ready.
fn led_by_1(voters: &[u64], learners: &[u64]) -> CurrentMembership {
    let all = voters.iter().chain(learners).chain(&[1]);
    CurrentMembership {
        leader_id: 1,
        voters: set(voters),
        learners: set(learners),
        peers: all.map(|id| (*id, READY)).collect(),
        ..CurrentMembership::default()
    }
}

fn with_peers(mut current: CurrentMembership, peers: &[(u64, PeerProgress)]) -> CurrentMembership {
    current.peers.extend(peers.iter().copied());
    current
}

fn enter_joint(promote: &[u64], demote: &[u64], remove: &[u64]) -> Option<MembershipChange> {
    Some(MembershipChange::EnterJoint {
        promote: promote.to_vec(),
        demote: demote.to_vec(),
        remove: remove.to_vec(),
    })
}

fn step(desired: &DesiredMembership, current: &CurrentMembership) -> Option<MembershipChange> {
    next_change(desired, current, false)
}

#[test]
fn new_member_joins_as_a_learner() {
    assert_eq!(step(&members(1), &led_by_1(&[1], &[])), None);
    assert_eq!(step(&members(2), &led_by_1(&[1], &[])), Some(MembershipChange::AddLearner(2)));
    assert_eq!(step(&members(2), &led_by_1(&[1], &[2])), None, "the number of voters stays odd");
}

#[test]
fn learners_are_promoted_in_pairs_once_caught_up() {
    let current = led_by_1(&[1], &[2, 3]);
    assert_eq!(step(&members(3), &current), enter_joint(&[2, 3], &[], &[]));
    assert_eq!(step(&members(3), &with_peers(current.clone(), &[(3, BEHIND)])), None);
    assert_eq!(step(&members(3), &with_peers(current, &[(2, DEAD)])), None);
    assert_eq!(step(&members(4), &led_by_1(&[1, 2, 3], &[4])), None);
    assert_eq!(step(&members(5), &led_by_1(&[1, 2, 3], &[4, 5])), enter_joint(&[4, 5], &[], &[]));
}

#[test]
fn failed_voter_is_swapped_out_only_once_ineligible() {
    let current = with_peers(led_by_1(&[1, 2, 3], &[4]), &[(3, DEAD)]);
    assert_eq!(step(&members(4), &current), None);
    let ineligible = DesiredMembership { ineligible: set(&[3]), ..members(4) };
    assert_eq!(step(&ineligible, &current), enter_joint(&[4], &[3], &[]));
    assert_eq!(
        step(&ineligible, &with_peers(current.clone(), &[(4, BEHIND)])),
        None,
        "no learner can replace it"
    );
    assert_eq!(step(&DesiredMembership { ineligible: set(&[3, 4]), ..members(4) }, &current), None);
    let recovered = DesiredMembership { ineligible: set(&[]), ..members(4) };
    assert_eq!(step(&recovered, &led_by_1(&[1, 2, 4], &[3])), None, "the swap is not reverted");
}

#[test]
fn removed_voter_leaves_the_configuration() {
    let removed = |members: &[u64]| DesiredMembership {
        members: set(members),
        removed: set(&[3]),
        ..DesiredMembership::default()
    };
    let current = with_peers(led_by_1(&[1, 2, 3], &[4]), &[(3, DEAD)]);
    assert_eq!(step(&removed(&[1, 2, 4]), &current), enter_joint(&[4], &[], &[3]));
    let copying = with_peers(current, &[(4, BEHIND)]);
    assert_eq!(
        step(&removed(&[1, 2, 4]), &copying),
        None,
        "the voter stays until its replacement catches up"
    );
    let ineligible = DesiredMembership { ineligible: set(&[4]), ..removed(&[1, 2, 4]) };
    assert_eq!(step(&ineligible, &copying), None, "only an operator lowers the number of voters");
    assert_eq!(step(&removed(&[1, 2]), &led_by_1(&[1, 2, 3], &[])), enter_joint(&[], &[2], &[3]));
    assert_eq!(step(&removed(&[1, 2]), &led_by_1(&[1], &[2, 3])), Some(MembershipChange::RemoveLearner(3)));
    assert_eq!(step(&removed(&[1, 2, 3]), &led_by_1(&[1], &[2])), None, "a removed member is not added back");
}

#[test]
fn removed_leader_transfers_leadership_during_joint_consensus() {
    let desired =
        DesiredMembership { members: set(&[2, 3]), removed: set(&[1]), ..DesiredMembership::default() };
    assert_eq!(step(&desired, &led_by_1(&[1, 2, 3], &[])), enter_joint(&[], &[3], &[1]));
    let joint = CurrentMembership {
        outgoing_voters: set(&[1, 2, 3]),
        learners_next: set(&[3]),
        ..led_by_1(&[2], &[])
    };
    assert_eq!(step(&desired, &joint), Some(MembershipChange::TransferLeader(2)));
    assert_eq!(
        step(&desired, &with_peers(joint.clone(), &[(2, BEHIND)])),
        None,
        "the successor must catch up first"
    );
    let led_by_2 = CurrentMembership { leader_id: 2, ..joint };
    assert_eq!(step(&desired, &led_by_2), Some(MembershipChange::LeaveJoint));
    assert_eq!(
        step(&desired, &led_by_1(&[2], &[3])),
        Some(MembershipChange::TransferLeader(2)),
        "a non-voting leader transfers leadership"
    );
    let alone = DesiredMembership { removed: set(&[1]), ..DesiredMembership::default() };
    assert_eq!(step(&alone, &led_by_1(&[1], &[])), None, "the last voter is never removed");
}

#[test]
fn incoming_leader_leaves_the_joint_configuration() {
    let desired =
        DesiredMembership { members: set(&[2]), removed: set(&[1]), ..DesiredMembership::default() };
    let alone = CurrentMembership { leader_id: 2, outgoing_voters: set(&[1]), ..led_by_1(&[2], &[]) };
    assert_eq!(step(&desired, &alone), Some(MembershipChange::LeaveJoint));
    let growing = CurrentMembership { outgoing_voters: set(&[1]), ..led_by_1(&[1, 2, 3], &[]) };
    assert_eq!(step(&members(3), &growing), Some(MembershipChange::LeaveJoint));
}

#[test]
fn leader_remains_a_voter_when_possible() {
    let led_by_3 = CurrentMembership { leader_id: 3, ..led_by_1(&[1, 2, 3], &[]) };
    let led_by_3 = with_peers(led_by_3, &[(1, READY)]);
    let desired =
        DesiredMembership { members: set(&[1, 3]), removed: set(&[2]), ..DesiredMembership::default() };
    assert_eq!(step(&desired, &led_by_3), enter_joint(&[], &[1], &[2]));
}

#[test]
fn no_change_starts_while_joint_or_without_a_quorum() {
    let joint = CurrentMembership { outgoing_voters: set(&[1]), ..led_by_1(&[1, 2, 3], &[]) };
    assert_eq!(step(&members(5), &joint), Some(MembershipChange::LeaveJoint));
    let dead = with_peers(led_by_1(&[1, 2, 3], &[4, 5]), &[(2, DEAD), (3, DEAD)]);
    assert_eq!(step(&DesiredMembership { ineligible: set(&[2, 3]), ..members(5) }, &dead), None);
    // The quorum depends on the two removed voters, so they stay until one of the failed voters returns.
    let removed = DesiredMembership { removed: set(&[4, 5]), ..members(3) };
    let live = with_peers(led_by_1(&[1, 2, 3, 4, 5], &[]), &[(2, DEAD), (3, DEAD)]);
    assert_eq!(step(&removed, &live), None);
    let one_back = with_peers(live, &[(2, READY)]);
    assert_eq!(step(&removed, &one_back), enter_joint(&[], &[], &[4, 5]));
}

#[test]
fn members_unknown_to_the_view_are_kept() {
    assert_eq!(step(&members(2), &led_by_1(&[1, 2, 9], &[])), None);
    assert_eq!(step(&members(1), &led_by_1(&[1], &[8, 9])), None);
}

#[test]
fn leader_steps_down_before_shutdown() {
    let leave = |current: &CurrentMembership| next_change(&members(3), current, true);
    let three = led_by_1(&[1, 2, 3], &[]);
    assert_eq!(leave(&three), Some(MembershipChange::TransferLeader(2)));
    assert_eq!(leave(&with_peers(three.clone(), &[(2, BEHIND)])), Some(MembershipChange::TransferLeader(3)));
    assert_eq!(leave(&with_peers(three, &[(2, DEAD), (3, BEHIND)])), None);
    let two = led_by_1(&[1], &[2]);
    assert_eq!(leave(&two), enter_joint(&[2], &[1], &[]));
    assert_eq!(leave(&with_peers(two, &[(2, BEHIND)])), None);
    let joint =
        CurrentMembership { outgoing_voters: set(&[1]), learners_next: set(&[1]), ..led_by_1(&[2], &[]) };
    assert_eq!(leave(&joint), Some(MembershipChange::TransferLeader(2)));
    assert_eq!(leave(&led_by_1(&[1], &[])), None);
    let growing = CurrentMembership { outgoing_voters: set(&[1]), ..led_by_1(&[1, 2, 3], &[]) };
    assert_eq!(
        leave(&growing),
        Some(MembershipChange::TransferLeader(2)),
        "the next leader leaves the joint configuration"
    );
}

#[test]
fn desired_membership_follows_the_view_and_topology() {
    assert_eq!((raft_id(0), index_of(1), index_of(0), index_of(u64::MAX)), (1, Some(0), None, None));
    let member = |index, eligible| MemberView {
        index,
        address: String::new(),
        voter: false,
        alive: None,
        vote_eligible: eligible,
        ..MemberView::default()
    };
    let mut group = GroupView::new(0, None, vec![member(0, true), member(2, false)]);
    group.removed = vec![1];
    let view = ClusterView { groups: vec![group], ..ClusterView::default() };
    let sets = |desired: DesiredMembership| [desired.members, desired.removed, desired.ineligible];
    assert_eq!(sets(desired_membership(&view, 0)), [set(&[1, 3]), set(&[2]), set(&[3])]);
    assert_eq!(desired_membership(&view, 1), DesiredMembership::default());
    let mut topology = Topology::default();
    assert_eq!(sets(desired_master_membership(&topology)), sets(members(1)));
    for (index, removal_reason, dead) in
        [(0, None, true), (1, Some(RemovalReason::ServerLeft), false), (2, None, false)]
    {
        topology.master_nodes.insert(index, NodeEntry { removal_reason, dead, ..NodeEntry::default() });
    }
    assert_eq!(sets(desired_master_membership(&topology)), [set(&[1, 3]), set(&[2]), set(&[1])]);
}

#[test]
fn voters_are_spread_over_zones_without_becoming_fewer() {
    let in_zones = |zones: &str| {
        let location =
            |(id, zone): (u64, char)| (id, Location { zone: Some(zone.into()), host: id.to_string() });
        DesiredMembership {
            locations: (1..).zip(zones.chars()).map(location).collect(),
            ..members(zones.len() as u64)
        }
    };
    assert_eq!(step(&in_zones("aaa"), &led_by_1(&[1], &[2, 3])), enter_joint(&[2, 3], &[], &[]));
    assert_eq!(step(&in_zones("aabc"), &led_by_1(&[1, 2, 3], &[4])), enter_joint(&[4], &[2], &[]));
    assert_eq!(step(&in_zones("aabc"), &with_peers(led_by_1(&[1, 2, 3], &[4]), &[(4, BEHIND)])), None);
    assert_eq!(step(&in_zones("abab"), &led_by_1(&[1, 2, 4], &[3])), None);
    let masters = DesiredMembership { max_voters: Some(3), ..in_zones("aaabbc") };
    assert_eq!(step(&masters, &led_by_1(&[1, 2, 3], &[4, 5, 6])), enter_joint(&[4, 6], &[2, 3], &[]));
    assert_eq!(step(&masters, &led_by_1(&[1, 4, 6], &[2, 3, 5])), None);
}

/// A simulated group that applies every proposed change. Peer states stay fixed.
#[derive(Debug, Clone)]
struct Model {
    desired: DesiredMembership,
    current: CurrentMembership,
    /// The node that is shutting down.
    leaving: Option<u64>,
}

impl Model {
    fn next(&self) -> Option<MembershipChange> {
        next_change(&self.desired, &self.current, self.leaving == Some(self.current.leader_id))
    }

    fn ready(&self, id: u64) -> bool {
        id == self.current.leader_id || self.current.peers.get(&id) == Some(&READY)
    }

    fn active(&self, ids: &BTreeSet<u64>) -> bool {
        let active = |id: &&u64| **id == self.current.leader_id || self.current.peers[*id].active;
        2 * ids.iter().filter(active).count() > ids.len()
    }

    /// Applies a change and asserts its preconditions.
    fn apply(&mut self, change: &MembershipChange) {
        let DesiredMembership { members, removed, .. } = &self.desired;
        let known =
            |current: &CurrentMembership, id| current.voters.contains(&id) || current.learners.contains(&id);
        match change {
            MembershipChange::AddLearner(id) => {
                assert!(!known(&self.current, *id) && members.contains(id) && !removed.contains(id));
                assert!(self.current.outgoing_voters.is_empty());
                self.current.learners.insert(*id);
            }
            MembershipChange::RemoveLearner(id) => {
                assert!(removed.contains(id) && self.current.outgoing_voters.is_empty());
                assert!(self.current.learners.remove(id), "not a learner");
            }
            MembershipChange::EnterJoint { promote, demote, remove } => {
                assert!(self.current.outgoing_voters.is_empty());
                assert!(promote.iter().all(|id| self.current.learners.contains(id) && self.ready(*id)));
                assert!(promote.iter().all(|id| !removed.contains(id)));
                assert!(remove.iter().all(|id| removed.contains(id)), "only removed members may leave");
                assert!(demote.iter().chain(remove).all(|id| self.current.voters.contains(id)));
                let mut incoming = self.current.voters.clone();
                incoming.retain(|id| !demote.contains(id) && !remove.contains(id));
                incoming.extend(promote);
                assert_eq!(incoming.len() % 2, 1, "the number of voters must be odd");
                assert!(self.active(&self.current.voters), "change proposed without a quorum");
                let ready = incoming.iter().filter(|id| self.ready(**id)).count();
                assert!(2 * ready > incoming.len(), "the incoming voters have no quorum");
                self.current.learners.retain(|id| !promote.contains(id));
                self.current.outgoing_voters = std::mem::replace(&mut self.current.voters, incoming);
                self.current.learners_next = demote.iter().copied().collect();
            }
            MembershipChange::LeaveJoint => {
                assert!(
                    !self.current.outgoing_voters.is_empty()
                        && self.current.voters.contains(&self.current.leader_id)
                );
                self.current.outgoing_voters.clear();
                let learners = std::mem::take(&mut self.current.learners_next);
                self.current.learners.extend(learners);
            }
            MembershipChange::TransferLeader(id) => {
                assert!(*id != self.current.leader_id && self.current.voters.contains(id) && self.ready(*id));
                self.current.leader_id = *id;
            }
        }
    }

    /// Applies changes until the group converges. Returns the number of joint configurations entered.
    fn settle(&mut self) -> usize {
        let mut joint = 0;
        for _ in 0..60 {
            let Some(change) = self.next() else { return joint };
            joint += usize::from(matches!(change, MembershipChange::EnterJoint { .. }));
            self.apply(&change);
        }
        panic!("did not converge: {self:?}, next change: {:?}", self.next());
    }

    fn joined(&self) -> BTreeSet<u64> {
        self.current.voters.union(&self.current.learners).copied().collect()
    }

    fn may_vote(&self, id: u64) -> bool {
        let DesiredMembership { members, removed, ineligible, .. } = &self.desired;
        members.contains(&id) && !removed.contains(&id) && !ineligible.contains(&id)
    }

    /// Enumerates all other viable voter sets of odd size.
    fn alternative_voter_sets(&self) -> Vec<BTreeSet<u64>> {
        let CurrentMembership { voters, learners, .. } = &self.current;
        let promotable = learners.iter().filter(|id| self.may_vote(**id) && self.ready(**id));
        let pool: Vec<u64> = voters.iter().chain(promotable).copied().collect();
        let max_size = round_down_to_odd(self.joined().difference(&self.desired.removed).count());
        (1..1u32 << pool.len())
            .map(|bits| (0..pool.len()).filter(|bit| bits >> bit & 1 == 1).map(|bit| pool[bit]).collect())
            .filter(|set: &BTreeSet<u64>| set.len() % 2 == 1 && set.len() <= max_size && set != voters)
            .filter(|set| 2 * set.iter().filter(|id| self.ready(**id)).count() > set.len())
            .collect()
    }

    /// Asserts the invariants that must hold once the group has converged.
    fn check(&self) {
        let DesiredMembership { members, removed, ineligible, .. } = &self.desired;
        let CurrentMembership { leader_id, voters, learners, outgoing_voters: outgoing, .. } = &self.current;
        if !outgoing.is_empty() || !voters.contains(leader_id) {
            let stuck = voters.iter().all(|id| id == leader_id || !self.ready(*id));
            assert!(stuck && !voters.contains(leader_id), "the group is stuck in a joint configuration");
            return;
        }
        assert!(members.is_subset(&self.joined()), "a member was not added");
        assert!(learners.is_disjoint(removed), "a removed learner is still in the configuration");
        if !self.active(voters) {
            return;
        }
        let count_removed = |set: &BTreeSet<u64>| set.intersection(removed).count();
        let dead = |set: &BTreeSet<u64>| set.difference(removed).filter(|id| ineligible.contains(id)).count();
        let eligible = |id: &&u64| !ineligible.contains(id) && !removed.contains(id);
        let catching_up = learners.iter().any(|id| self.may_vote(*id) && !self.ready(*id));
        let live = voters.difference(removed).filter(|id| self.ready(**id)).count();
        if 2 * live <= voters.len() {
            // The quorum depends on removed members, so the group may wait for the others to recover.
            return;
        }
        let may_wait = catching_up || voters.iter().filter(eligible).any(|id| !self.ready(*id));
        for other in self.alternative_voter_sets() {
            let no_worse = other.len() >= voters.len() && count_removed(&other) <= count_removed(voters);
            let better = no_worse
                && dead(&other) <= dead(voters)
                && (other.len() > voters.len()
                    || count_removed(&other) < count_removed(voters)
                    || dead(&other) < dead(voters));
            assert!(catching_up || !better, "{other:?} would be better");
            let keeps = voters.iter().filter(eligible).count() <= other.iter().filter(eligible).count() + 1;
            let smaller = !may_wait
                && count_removed(&other) < count_removed(voters)
                && dead(&other) <= dead(voters)
                && other.len() >= self.desired.voter_count().min(voters.len())
                && keeps;
            assert!(!smaller, "{other:?} would have fewer removed voters");
        }
    }
}

const IDS: std::ops::RangeInclusive<u64> = 1..=8;

/// Generates a group in which each ID has a random Raft role, desired state and replication state.
fn any_model(odd_start: bool) -> impl Strategy<Value = Model> {
    let node = (0..7u8, 0..5u8, prop_oneof![3 => Just(READY), 1 => Just(BEHIND), 2 => Just(DEAD)]);
    let nodes = proptest::collection::vec(node, IDS.count());
    (nodes, any::<prop::sample::Index>(), any::<bool>(), any::<bool>()).prop_filter_map(
        "the voter set is empty or has an even size",
        move |(nodes, leader, joint, leaving)| {
            let mut desired = DesiredMembership::default();
            let mut current = CurrentMembership::default();
            for (id, (role, desired_state, peer)) in IDS.zip(nodes) {
                if matches!(role, 0 | 1) || (joint && role == 3) {
                    current.voters.insert(id);
                }
                if role == 2 {
                    current.learners.insert(id);
                }
                if joint && matches!(role, 3..=5) {
                    current.outgoing_voters.insert(id);
                }
                if joint && role == 5 {
                    current.learners_next.insert(id);
                }
                if matches!(desired_state, 0..=2) {
                    desired.members.insert(id);
                }
                if desired_state == 2 {
                    desired.ineligible.insert(id);
                }
                if desired_state == 3 {
                    desired.removed.insert(id);
                }
                current.peers.insert(id, peer);
            }
            let leaders: Vec<u64> = current.voters.union(&current.outgoing_voters).copied().collect();
            if current.voters.is_empty() || odd_start && current.voters.len() % 2 == 0 {
                return None;
            }
            current.leader_id = *leader.get(&leaders);
            current.peers.insert(current.leader_id, READY);
            let leaving = leaving.then_some(current.leader_id);
            Some(Model { desired, current, leaving })
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 1024,
        max_global_rejects: 1 << 20,
        ..ProptestConfig::default()
    })]

    #[test]
    fn membership_converges_from_any_state(model in any_model(true)) {
        let mut model = Model { leaving: None, ..model };
        let changes = model.settle();
        prop_assert!(changes <= 4, "{} joint changes", changes);
        model.check();
        prop_assert_eq!(model.current.voters.len() % 2, 1);
    }

    #[test]
    fn leaving_node_stops_being_the_leader_or_sole_voter(model in any_model(true)) {
        let leaving = model.current.leader_id;
        let mut model = Model { leaving: Some(leaving), ..model };
        model.settle();
        let CurrentMembership { leader_id, voters, learners, .. } = &model.current;
        let has_successor = voters.iter().any(|id| *id != leaving && model.ready(*id));
        let can_promote = learners.iter().any(|id| model.may_vote(*id) && model.ready(*id));
        if *leader_id == leaving {
            let could_step_down = if voters.len() == 1 { can_promote } else { has_successor };
            prop_assert!(!could_step_down || !voters.contains(leader_id), "{:?}", model);
        } else {
            prop_assert!(voters.len() > 1 || !voters.contains(&leaving));
            // After the node restarts as an ordinary member, the group must converge again.
            model.leaving = None;
            model.settle();
        }
    }

    #[test]
    fn even_voter_count_becomes_odd(model in any_model(false)) {
        let mut model = Model { leaving: None, ..model };
        model.settle();
        let healthy =
            model.desired.removed.is_empty() && model.current.peers.values().all(|peer| *peer == READY);
        prop_assert!(!healthy || model.current.voters.len() % 2 == 1);
    }

    #[test]
    fn healthy_group_has_the_largest_odd_voter_count(model in any_model(true)) {
        let mut model = Model { leaving: None, ..model };
        model.desired.ineligible.clear();
        model.current.peers = IDS.map(|id| (id, READY)).collect();
        model.settle();
        let unknown = |id: &&u64| !model.desired.members.contains(id) && !model.desired.removed.contains(id);
        let joined = model.joined();
        prop_assume!(joined.iter().find(unknown).is_none());
        if model.desired.members.is_empty() {
            prop_assert!(!model.current.voters.is_empty());
        } else {
            prop_assert_eq!(&joined, &model.desired.members);
            prop_assert_eq!(model.current.voters.len(), round_down_to_odd(joined.len()));
        }
    }
}

#[test]
fn learner_is_promoted_after_catching_up() {
    let desired = members(3);
    let mut model = Model { desired, current: led_by_1(&[1], &[]), leaving: None };
    model.current.peers = BTreeMap::from([(2, READY), (3, BEHIND)]);
    model.settle();
    assert_eq!(model.current.voters, set(&[1]));
    model.current.peers.insert(3, READY);
    model.settle();
    assert_eq!(model.current.voters, set(&[1, 2, 3]));
}

#[test]
fn changes_display_member_indices() {
    let change = MembershipChange::EnterJoint { promote: vec![2, 3], demote: Vec::new(), remove: vec![1] };
    assert_eq!(change.to_string(), "enter joint configuration (promote: 1, 2; demote: none; remove: 0)");
    assert_eq!(MembershipChange::AddLearner(4).to_string(), "add member 3 as a learner");
    assert_eq!(MembershipChange::TransferLeader(1).to_string(), "transfer leadership to member 0");
}
