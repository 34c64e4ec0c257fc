//! Finds the group that owns a slot, and the member of that group to try next.
//!
//! There are three sources for the owner of a slot: the view, the node's own replica, and the
//! [departures](crate::kv::Departure) in replies. Any of them can be the oldest, so one rule orders
//! them: a group's word
//! counts only while the view has not [recorded](ClusterView::has_recorded) the migration that it comes from.
//!
//! A member learns its own group's leader from its replica. For other groups, a node relies on the view and on hints
//! from earlier replies. A stale leader costs an extra round trip.

use super::doubts::Doubts;
use super::sessions::Sessions;
use crate::api::{ClusterView, GroupView, MemberView, SlotSet};
use crate::kv::{OutPhase, Published};
use crate::replica::Leader;
use crate::router::WorkerIdentity;
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long to avoid a member that did not reply. This also applies to the leader, because other members may still
/// be able to relay requests to it.
const AVOID_SILENT_FOR: Duration = Duration::from_secs(3);

/// What a node knows about the cluster at one moment.
#[derive(Clone, Copy)]
pub struct Routes<'a> {
    /// The latest routing table.
    pub view: &'a ClusterView,
    /// The node's own replica; `None` on a master, and while the replica is unavailable.
    pub local: Option<LocalMember<'a>>,
    /// Hints collected from earlier requests.
    pub hints: &'a PeerHints,
    /// The node's sessions.
    pub sessions: &'a Sessions,
    /// The node's writes that may still take effect.
    pub doubts: &'a Doubts,
}

/// The state of a worker's own replica.
#[derive(Clone, Copy)]
pub struct LocalMember<'a> {
    /// The worker's index and group.
    pub identity: WorkerIdentity,
    /// The leader of the group, according to the replica.
    pub leader: Leader,
    /// Whether the replica's thread is stuck, in which case `leader` may be out of date.
    pub is_stuck: bool,
    /// The replica's slots; `None` while they are not authoritative, as after a forced promotion.
    pub published: Option<&'a Published>,
}

/// Leaders and unresponsive members, as observed by the requests of one node.
#[derive(Debug, Default)]
pub struct PeerHints(RwLock<Hints>);

#[derive(Debug, Default)]
struct Hints {
    /// When each worker last failed to reply.
    silent: BTreeMap<u32, Duration>,
    leaders: BTreeMap<u32, LeaderHint>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LeaderHint {
    leader: u32,
    /// The leader according to the view when the hint was recorded. The hint is obsolete once the view reports a
    /// different leader.
    overrides: Option<u32>,
}

impl Hints {
    fn is_silent(&self, index: u32, now: Duration) -> bool {
        self.silent.get(&index).is_some_and(|since| now < *since + AVOID_SILENT_FOR)
    }

    fn leader(&self, group: &GroupView) -> Option<u32> {
        let hint = self.leaders.get(&group.group).filter(|hint| hint.overrides == group.leader);
        hint.map(|hint| hint.leader).or(group.leader)
    }
}

impl PeerHints {
    pub fn record_silence(&self, index: u32, now: Duration) {
        self.0.write().silent.insert(index, now);
    }

    pub fn record_reply(&self, index: u32) {
        if self.0.read().silent.contains_key(&index) {
            self.0.write().silent.remove(&index);
        }
    }

    pub fn record_leader(&self, group: &GroupView, leader: u32) {
        if self.0.read().leader(group) != Some(leader) {
            self.0.write().leaders.insert(group.group, LeaderHint { leader, overrides: group.leader });
        }
    }
}

/// A member to send a request to.
pub(in crate::router) struct Candidate<'a> {
    pub member: &'a MemberView,
    pub is_silent: bool,
    /// Whether this node cannot reach the presumed leader, in which case the member should relay the request.
    pub relay: bool,
}

impl<'a> Routes<'a> {
    /// Returns the group that most likely owns `slot`.
    pub(in crate::router) fn owner(&self, slot: u16) -> Option<u32> {
        let exists = |group: &u32| self.view.group(*group).is_some_and(|group| !group.members.is_empty());
        let own_group = self.local.map(|local| local.identity.group);
        if let Some(published) = self.replica_ahead_of_view() {
            if published.slots.owner(slot).is_some() {
                return own_group;
            }
            if let Some(out) = published.control.migrations.outgoing_in(OutPhase::Transferred)
                && out.slots.contains(slot)
                && !self.view.has_recorded(out.id)
                && exists(&out.to)
            {
                return Some(out.to);
            }
        }
        self.view.slots.owner(slot).filter(exists).or(own_group)
    }

    /// Returns the groups that own any of `slots`. On a worker, there is at least one.
    pub(in crate::router) fn groups_owning(&self, slots: &SlotSet) -> BTreeSet<u32> {
        let mut groups = self.view.slots.groups_owning(slots);
        let has_received =
            self.replica_ahead_of_view().is_some_and(|own| !own.slots.groups_owning(slots).is_empty());
        if let Some(local) = self.local
            && (groups.is_empty() || has_received)
        {
            groups.insert(local.identity.group);
        }
        groups
    }

    /// Returns the state of the local replica, if it has taken part in a migration whose outcome the view lacks.
    fn replica_ahead_of_view(&self) -> Option<&'a Published> {
        let published = self.local?.published?;
        (!self.view.has_recorded(published.control.migrations.latest())).then_some(published)
    }

    /// Returns the local replica if it belongs to `group`.
    pub(in crate::router) fn member_of(&self, group: u32) -> Option<LocalMember<'a>> {
        self.local.filter(|local| local.identity.group == group)
    }

    /// Returns the best member of `group` other than this node and those in `excluded`. In order of
    /// preference: the presumed leader, voters, learners, and members that recently failed to reply.
    pub(in crate::router) fn next_member(
        &self,
        group: u32,
        excluded: &[u32],
        now: Duration,
    ) -> Option<Candidate<'a>> {
        let group = self.view.group(group)?;
        let own = self.local.map(|local| local.identity.index);
        let hints = self.hints.0.read();
        let leader = hints.leader(group);
        let remaining = group
            .members
            .iter()
            .filter(|member| Some(member.index) != own && !excluded.contains(&member.index));
        let member = remaining.min_by_key(|member| {
            let is_leader = Some(member.index) == leader;
            (
                hints.is_silent(member.index, now),
                !is_leader,
                !member.voter,
                !member.vote_eligible,
                member.index,
            )
        })?;
        let relay =
            leader.is_some_and(|leader| hints.is_silent(leader, now) || group.member(leader).is_none());
        Some(Candidate { member, is_silent: hints.is_silent(member.index, now), relay })
    }
}

/// Returns the address of a member. A drained member is included, because it may remain the leader until it is
/// removed.
pub(in crate::router) fn address_of(view: &ClusterView, group: u32, index: u32) -> Option<&str> {
    let group = view.group(group)?;
    let member = group.members.iter().chain(&group.drained).find(|member| member.index == index)?;
    Some(&member.address)
}
