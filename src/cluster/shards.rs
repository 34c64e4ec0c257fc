//! The cluster as a Redis Cluster client sees it, and the slots for which a node redirects such a client.
//!
//! A *shard* is the members of a group that have a cluster port. Its *primary* is the leader or, if that is down or has
//! no such port, a member that forwards to the leader. The first shard also stands in for the groups that
//! have no cluster port at all. Every hash slot therefore always has a primary.
//!
//! A node redirects a slot once it has had the same live primary for [`SETTLE_TIME`]. By then, that primary
//! has heard the same news, and does not send the client back. One that no longer hears from a master still
//! knows its own slots, and never redirects them to another group.

use crate::api::slots::{SlotRange, SlotTable, database_slots};
use crate::api::{ClusterView, GroupView, MemberView, SlotSet};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a slot must have had its primary before clients are sent there. This covers two heartbeats.
pub const SETTLE_TIME: Duration = Duration::from_secs(2);

/// A group as cluster clients see it.
#[derive(Debug)]
pub struct Shard {
    id: u32,
    /// The groups whose keys it covers: its own, and those that it stands in for.
    pub groups: BTreeSet<u32>,
    /// The hash slots of those groups.
    pub slots: SlotSet,
    pub primary: MemberView,
    pub replicas: Vec<MemberView>,
    /// The last known leader.
    leader: Option<u32>,
    /// Whether the leader and the primary are known to be alive.
    is_live: bool,
    /// The slots that have not settled yet, each with the time when it came to this primary.
    arrivals: Vec<(Duration, SlotSet)>,
}

impl Shard {
    /// Returns a shard without slots, or `None` if no member of `group` has a cluster port.
    fn of(group: &GroupView, before: Option<&Shard>) -> Option<Shard> {
        let leader = group.leader.or(before.and_then(|before| before.leader));
        let members = group.members.iter().filter(|member| member.cluster_port.is_some());
        let primary = members.clone().min_by_key(|member| {
            (member.alive == Some(false), Some(member.index) != leader, !member.voter, member.index)
        })?;
        let is_alive = |member: &MemberView| member.alive == Some(true);
        let has_live_leader = group.leader.and_then(|index| group.member(index)).is_some_and(is_alive);
        Some(Shard {
            id: group.group,
            groups: BTreeSet::from([group.group]),
            slots: SlotSet::default(),
            primary: primary.clone(),
            replicas: members.filter(|member| member.index != primary.index).cloned().collect(),
            leader,
            is_live: has_live_leader && is_alive(primary),
            arrivals: Vec::new(),
        })
    }

    /// Returns the primary, followed by the replicas.
    pub fn members(&self) -> impl Iterator<Item = &MemberView> {
        std::iter::once(&self.primary).chain(&self.replicas)
    }

    /// Returns whether the worker with this index is a member.
    pub fn contains(&self, index: Option<u32>) -> bool {
        self.members().any(|member| Some(member.index) == index)
    }

    /// Records the slots that are new since `before`, and returns those that have settled.
    fn settle(&mut self, before: Option<&Shard>, now: Duration) -> SlotSet {
        if !self.is_live {
            return SlotSet::default();
        }
        let mut arrived = self.slots.clone();
        if let Some(before) = before
            && before.is_live
            && before.primary.index == self.primary.index
        {
            arrived = arrived.difference(&before.slots);
            self.arrivals.extend(before.arrivals.iter().filter(|(at, _)| now < *at + SETTLE_TIME).cloned());
        }
        if !arrived.is_empty() {
            self.arrivals.push((now, arrived));
        }
        self.arrivals.iter().fold(self.slots.clone(), |settled, (_, slots)| settled.difference(slots))
    }
}

/// The shards as one node knows them at one moment.
#[derive(Debug, Default)]
pub struct ShardMap {
    /// That moment, as the time since the node started.
    pub time: Duration,
    /// The epoch of the topology.
    pub epoch: u64,
    /// Sorted by group.
    pub shards: Vec<Shard>,
    /// The node's worker index.
    pub own_index: Option<u32>,
    redirects: SlotTable,
}

impl ShardMap {
    /// Returns the map that follows this one. `own_slots` are those of the node's replica, which may be ahead
    /// of `view`.
    pub fn next(
        &self,
        view: &ClusterView,
        own_index: Option<u32>,
        own_slots: &SlotSet,
        now: Duration,
    ) -> ShardMap {
        let mut shards = Vec::new();
        let mut without_port = Vec::new();
        for group in &view.groups {
            match Shard::of(group, self.shard(group.group)) {
                Some(shard) => shards.push(shard),
                None if view.slots.count(group.group) > 0 => without_port.push(group.group),
                None => {}
            }
        }
        if let Some(first) = shards.first_mut() {
            first.groups.extend(without_port);
        }

        let mut redirects = Vec::new();
        for shard in &mut shards {
            for group in &shard.groups {
                shard.slots =
                    shard.slots.union(&view.slots.slots_of(*group).intersection(&database_slots(0)));
            }
            let mut slots = shard.settle(self.shard(shard.id), now);
            if Some(shard.primary.index) == own_index {
                continue;
            }
            if !shard.contains(own_index) {
                slots = slots.difference(own_slots);
            }
            for span in slots.spans() {
                redirects.push(SlotRange { first: span.first, last: span.last, group: shard.id });
            }
        }
        // The ranges are disjoint if those of the view are, and forwarding is always correct.
        let redirects = SlotTable::from_ranges(redirects).unwrap_or_default();
        ShardMap { time: now, epoch: view.epoch, shards, own_index, redirects }
    }

    /// Returns the shard of this node, or `None` if it has not joined yet or has been drained.
    pub fn own_shard(&self) -> Option<&Shard> {
        self.shards.iter().find(|shard| shard.contains(self.own_index))
    }

    /// Returns the shard to whose primary a client is sent for `slot`, or `None` if this node serves or forwards it.
    pub fn redirect(&self, slot: u16) -> Option<&Shard> {
        self.shard(self.redirects.owner(slot)?)
    }

    fn shard(&self, id: u32) -> Option<&Shard> {
        self.shards.get(self.shards.binary_search_by_key(&id, |shard| shard.id).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::SlotSpan;

    fn slots(first: u16, last: u16) -> SlotSet {
        SlotSet::from_spans([SlotSpan { first, last }])
    }

    /// Workers 0 and 3 each lead a group of three. The second group owns the slots from 100 to 199.
    fn two_groups() -> ClusterView {
        let member = |index| MemberView {
            index,
            alive: Some(true),
            cluster_port: Some(7379),
            ..MemberView::default()
        };
        let groups = [0, 3].map(|id| GroupView::new(id, Some(id), (id..id + 3).map(member).collect()));
        let mut table = SlotTable::with_single_owner(0);
        table.assign(&slots(100, 199), 3);
        ClusterView { groups: groups.into(), slots: table, ..ClusterView::default() }
    }

    /// Lets a second pass on worker 2, and returns where it sends the slots 0, 100 and 200.
    fn tick(map: &mut ShardMap, view: &ClusterView) -> [Option<u32>; 3] {
        *map = map.next(view, Some(2), &slots(0, 99), map.time + Duration::from_secs(1));
        assert_eq!(map.shards.iter().map(|shard| shard.slots.count()).sum::<u16>(), 16384);
        [0, 100, 200].map(|slot| map.redirect(slot).map(|shard| shard.primary.index))
    }

    #[test]
    fn slots_are_forwarded_until_an_election_or_a_migration_has_settled() {
        let mut view = two_groups();
        let mut map = ShardMap::default();
        let mut expect = |view: &ClusterView, at_first, later| {
            assert_eq!([(); 3].map(|()| tick(&mut map, view)), [at_first, at_first, later]);
        };
        expect(&view, [None; 3], [Some(0), Some(3), Some(0)]);
        view.groups[0].members[0].alive = Some(false);
        expect(&view, [None, Some(3), None], [None, Some(3), None]);
        view.groups[0].leader = Some(1);
        expect(&view, [None, Some(3), None], [Some(1), Some(3), Some(1)]);
        view.slots.assign(&slots(200, 299), 3);
        expect(&view, [Some(1), Some(3), None], [Some(1), Some(3), Some(3)]);
        view.groups[0].leader = Some(2);
        expect(&view, [None, Some(3), Some(3)], [None, Some(3), Some(3)]);

        // The view says that another group has a slot of the node's own replica. That group would send the client back.
        view.slots.assign(&slots(0, 99), 3);
        expect(&view, [None, Some(3), Some(3)], [None, Some(3), Some(3)]);
    }

    #[test]
    fn every_slot_has_a_primary_that_clients_can_reach() {
        let mut view = two_groups();
        let mut map = ShardMap::default();
        let mut primaries = |view: &ClusterView| {
            tick(&mut map, view);
            map.shards.iter().map(|shard| shard.primary.index).collect::<Vec<_>>()
        };
        view.groups[1].leader = Some(5);
        assert_eq!(primaries(&view), [0, 5]);
        view.groups[1].leader = None;
        assert_eq!(primaries(&view), [0, 5]);
        view.groups[1].members[2].alive = Some(false);
        assert_eq!(primaries(&view), [0, 3]);
        view.groups[0].members[0].cluster_port = None;
        assert_eq!(primaries(&view), [1, 3]);
        for member in &mut view.groups[1].members {
            member.cluster_port = None;
        }
        assert_eq!(primaries(&view), [1]);
        assert_eq!(map.own_shard().unwrap().groups, BTreeSet::from([0, 3]));
    }
}
