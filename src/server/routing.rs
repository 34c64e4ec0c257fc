//! Which group owns a slot, and which of its members is asked next. A member knows from its replica who leads. Any other node goes by
//! the routes, and tries the other members where these are wrong: that costs one more step and nothing else.

use super::node::{Node, NodeRole};
use super::proxy::{MOST_HOPS, does_not_lead, moved};
use crate::cluster::view::{ClusterView, GroupView, MemberView};
use crate::error::Result;
use crate::replica::handle::{KeyspaceHandle, Lead};
use crate::replica::keyspace::Published;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long a member that did not answer is asked last, whoever says that it leads: others may reach it where this node does not.
const AVOID: Duration = Duration::from_secs(3);

/// A worker to send a request to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerAddress {
    pub index: u32,
    pub address: String,
}

impl From<&MemberView> for PeerAddress {
    fn from(member: &MemberView) -> PeerAddress {
        PeerAddress { index: member.index, address: member.address.clone() }
    }
}

/// Who answers a request.
pub enum Route {
    /// This member.
    Here(KeyspaceHandle),
    /// Another one may answer.
    There(PeerAddress),
    /// Nobody that is known, now.
    Nobody,
}

impl Node {
    /// Finds the group that most likely owns a slot. What this member's own copy says is newer than the routes. Errors: as
    /// [`Node::own_group`], if no owner is known.
    pub fn owners(&self) -> impl Fn(u16) -> Result<u32> {
        let (published, view) = (self.published(), self.view());
        move |slot| {
            let exists = |group: &u32| view.group(*group).is_some_and(|group| !group.members.is_empty());
            let given = match &published {
                Some(published) if published.slots.owner(slot).is_some() => return self.own_group(),
                Some(published) => published.migrations.given_to(slot).filter(exists),
                None => None,
            };
            given.or(view.slots.owner(slot).filter(exists)).map_or_else(|| self.own_group(), Ok)
        }
    }

    /// The groups that own slots; one at least. Errors: as [`Node::own_group`], if none is known.
    pub fn groups_with_slots(&self) -> Result<BTreeSet<u32>> {
        let mut groups: BTreeSet<u32> = self.view().slots.ranges().iter().map(|range| range.group).collect();
        if self.published().is_some_and(|published| !published.slots.ranges().is_empty()) {
            groups.extend(self.group());
        }
        if groups.is_empty() {
            groups.insert(self.own_group()?);
        }
        Ok(groups)
    }

    /// What this worker's replica has published. What a promoted copy says of slots is no authority.
    fn published(&self) -> Option<Published> {
        let replica = self.as_worker()?.store.replica().ok()?;
        if replica.awaits().ok()? { None } else { Some(replica.applied().ok()?.published) }
    }

    /// The index of this worker; none on a master.
    pub fn index(&self) -> Option<u32> {
        self.as_worker()?.index()
    }

    /// The group of this worker; none on a master.
    pub fn group(&self) -> Option<u32> {
        self.as_worker()?.group()
    }

    /// The group of this worker. Errors: `NoWorkers` if no slot has an owner, `Moved` on a node that is in no group.
    pub fn own_group(&self) -> Result<u32> {
        match (self.group(), &self.member) {
            (Some(group), _) => Ok(group),
            (None, NodeRole::Worker(worker)) => Err(worker.store.replica().err().unwrap_or_else(moved)),
            (None, NodeRole::Master(_)) if self.view().slots.ranges().is_empty() => Err(self.no_worker()),
            (None, NodeRole::Master(_)) => Err(moved()),
        }
    }

    /// The routes, with who leads and who votes as far as this node knows.
    pub fn view_for_others(&self) -> ClusterView {
        let heard = match &self.member {
            NodeRole::Master(master) => Some(master.view()).filter(|view| !view.cluster.is_empty()),
            NodeRole::Worker(_) => None,
        };
        let mut view = heard.unwrap_or_else(|| ClusterView::clone(&self.view()));
        if let Some(worker) = self.as_worker()
            && let Ok(replica) = worker.store.replica()
            && let Some(own) = view.groups.iter_mut().find(|group| worker.group() == Some(group.group))
        {
            let numbers = replica.numbers();
            numbers.leader.map(|leader| own.set_leader(leader));
            for member in own.members.iter_mut().filter(|_| !numbers.voters.is_empty()) {
                member.voter = numbers.voters.contains(&member.index);
            }
        }
        view
    }

    /// The workers whose heartbeats the masters miss, as far as this node knows.
    pub fn workers_down(&self) -> BTreeSet<u32> {
        match &self.member {
            NodeRole::Master(master) => master.workers_down(),
            NodeRole::Worker(_) => self.reported_down.lock().clone(),
        }
    }

    /// Who answers for the group of this worker, if the request came through `hops` other nodes. Errors: `Moved` where it must not
    /// go on, and those of [`super::node::Store::replica`].
    pub fn route_of_member(&self, hops: u32) -> Result<Route> {
        let replica = self.worker()?.store.replica()?;
        match replica.lead() {
            // A stuck member that is the only voter cannot have been replaced, and can still serve reads.
            Lead::Nobody if replica.is_thread_stuck() && replica.may_read() => Ok(Route::Here(replica)),
            Lead::Here => Ok(Route::Here(replica)),
            Lead::Nobody => Ok(Route::Nobody),
            Lead::There(_) if hops >= MOST_HOPS => Err(does_not_lead()),
            Lead::There(leader) => {
                let view = self.view();
                // One that was drained may lead until its group has let go of it.
                let known = |group: &GroupView| {
                    let mut members = group.members.iter().chain(&group.drained);
                    members.find(|member| member.index == leader).map(PeerAddress::from)
                };
                let leader = self.group().and_then(|group| view.group(group)).and_then(known);
                // A member whose address has not come round yet will be known in a moment.
                Ok(leader.map_or(Route::Nobody, Route::There))
            }
        }
    }

    /// Whether this worker's replica is stuck and another member may have taken over. The worker then has to
    /// find the leader like a node outside the group.
    pub fn is_replica_stuck(&self) -> bool {
        let replica = self.as_worker().and_then(|worker| worker.store.replica().ok());
        replica.is_some_and(|replica| replica.is_thread_stuck() && !replica.may_read())
    }

    /// The member of `group` to ask next, of those that were not `tried`: who leads, as far as is known, then voters,
    /// then learners, then who did not answer lately. Not this node.
    pub fn next_member(&self, group: u32, tried: &[u32]) -> Option<PeerAddress> {
        let (view, own) = (self.view(), self.index());
        let group = view.group(group)?;
        let silent = self.silent.lock();
        let is_silent = |index| silent.get(&index).is_some_and(|since| since.elapsed() < AVOID);
        let left =
            group.members.iter().filter(|member| Some(member.index) != own && !tried.contains(&member.index));
        let next = left.min_by_key(|member| {
            let leads = Some(member.index) == group.leader;
            (is_silent(member.index), !leads, !member.voter, !member.vote_eligible, member.index)
        });
        next.map(PeerAddress::from)
    }

    /// Worker `index` did not answer, or cannot.
    pub fn avoid(&self, index: u32) {
        self.silent.lock().insert(index, Instant::now());
    }
}
