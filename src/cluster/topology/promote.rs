//! What happens when members are lost for good: another worker takes a lost one's place, or a group whose majority
//! is gone goes on from one copy, or from nothing.
//!
//! A group that goes on without its majority does so under a new incarnation, and every member that is not part of
//! it is removed for good: whatever comes back is refused.
//!
//! A promoted group keeps one member, the one whose copy it goes on from. That one hears of it from the master that leads
//! (never from routes of its disk: by now another copy may be the one), closes its store, writes down that it is the only
//! voter and which incarnation this is, and opens again. Before the first of these steps it notes what it is about to do,
//! and a folder with that note does not serve until a master has said it again: half of a promotion would be a lone voter
//! of the old incarnation, whom nobody fences. The others join again as new workers, with empty folders.

use super::register::GroupAssignment;
use super::{CommandResult, GroupEntry, Topology, TopologyReply, format_ids, reject};
use crate::cluster::membership::round_down_to_odd;
use crate::cluster::messages::latest_config_report;
use crate::cluster::view::{RegisterRequest, WorkerReport};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The epoch is raised by so much when a group goes on without its majority.
const LEAP: u64 = 1000;

/// What the proposing master has heard of one group. By the time it is applied it may be old: members that were
/// removed meanwhile do not count, and what was heard of a former incarnation does not at all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupHealth {
    /// The incarnation of the group that it is about.
    pub incarnation: u64,
    /// The voters of the group's configuration, by the member that had applied most when it was last heard of; empty
    /// if none has said.
    pub voters: Vec<u32>,
    /// The outgoing voters, if that configuration is joint.
    pub outgoing_voters: Vec<u32>,
    /// Members that are alive and whose disk did not fail; a closed one is among them.
    pub available: Vec<u32>,
    /// Of these, members that are closed: what they hold is not known.
    pub closed: Vec<u32>,
    /// Term and index of the last entry of each member that is alive, open and holds a copy.
    pub last_entries: BTreeMap<u32, (u64, u64)>,
}

impl GroupHealth {
    /// The member whose log reaches furthest, of those that hold a copy, `without` left out; of equals the first.
    pub(super) fn most_up_to_date(&self, without: Option<u32>) -> Option<u32> {
        let others = self.last_entries.iter().filter(|(index, _)| Some(**index) != without);
        others.max_by_key(|(index, last)| (**last, std::cmp::Reverse(**index))).map(|(index, _)| *index)
    }
}

impl Topology {
    /// What was heard of `group`. `beats` holds the last facts of each worker, of this run of the master, and true
    /// for those that are alive now.
    pub fn group_health<'a>(
        &self,
        group: u32,
        beats: impl IntoIterator<Item = (&'a WorkerReport, bool)>,
    ) -> GroupHealth {
        let incarnation = self.group(group).incarnation;
        let member = |facts: &WorkerReport| facts.group == group && self.is_member(facts);
        let beats: Vec<_> = beats.into_iter().filter(|(facts, _)| member(facts)).collect();
        let live = || beats.iter().filter(|(_, alive)| *alive).map(|(facts, _)| *facts);
        let configuration = latest_config_report(beats.iter().map(|(facts, _)| *facts));
        let closed: Vec<u32> =
            live().filter(|facts| facts.state == "closed").map(|facts| facts.index).collect();
        let open = live().filter(|facts| facts.state == "open").map(|facts| facts.index);
        let copies = live().filter(|facts| facts.has_replica() && facts.last_index > 0);
        GroupHealth {
            incarnation,
            voters: configuration.map(|facts| facts.voters.clone()).unwrap_or_default(),
            outgoing_voters: configuration.map(|facts| facts.outgoing_voters.clone()).unwrap_or_default(),
            available: open.chain(closed.iter().copied()).collect(),
            closed,
            last_entries: copies.map(|facts| (facts.index, (facts.last_term, facts.last_index))).collect(),
        }
    }

    /// True if these are the facts of a member of its group in its present incarnation.
    pub(in crate::cluster) fn is_member(&self, facts: &WorkerReport) -> bool {
        let entry = self.workers.get(&facts.index).filter(|entry| entry.removal_reason.is_none());
        entry.is_some_and(|entry| entry.uuid == facts.uuid && entry.group == facts.group)
            && facts.belongs_to(facts.group, self.group(facts.group).incarnation)
    }

    /// What of `heard` still holds for `group`.
    pub(super) fn discard_stale_health(&self, group: u32, heard: &GroupHealth) -> GroupHealth {
        if heard.incarnation != self.group(group).incarnation {
            return GroupHealth::default();
        }
        let member = |index: &u32| self.members(group).any(|member| member == *index);
        let mut heard = heard.clone();
        heard.available.retain(&member);
        heard.closed.retain(&member);
        heard.last_entries.retain(|index, _| member(index));
        heard
    }

    /// True if a majority of the voters of `group` is able to go on, even if `without` never comes back. Where the
    /// voters are not known, whoever is not able is taken for one.
    pub(super) fn has_majority(&self, group: u32, heard: &GroupHealth, without: Option<u32>) -> bool {
        let able = |index: &u32| heard.available.contains(index) && Some(*index) != without;
        if heard.voters.is_empty() {
            let members: Vec<u32> = self.members(group).collect();
            let voters = round_down_to_odd(members.len());
            let down = members.iter().filter(|index| !able(index)).count();
            return 2 * voters.saturating_sub(down) > voters;
        }
        let majority = |voters: &[u32]| 2 * voters.iter().filter(|index| able(index)).count() > voters.len();
        majority(&heard.voters) && (heard.outgoing_voters.is_empty() || majority(&heard.outgoing_voters))
    }

    /// The place of the lost worker `lost`. With a majority the group goes on as it is. Without one, and without any copy, it begins
    /// anew if the loss is accepted, and nobody may be on its way back.
    pub(super) fn replacement_assignment(
        &self,
        lost: u32,
        request: &RegisterRequest,
        alive: &[u32],
        heard: &GroupHealth,
    ) -> Result<GroupAssignment, TopologyReply> {
        let group = self.require_member_group(lost, "replace")?;
        if alive.contains(&lost) {
            return reject(format!("worker {lost} is alive; stop it first, and wait for 5 seconds"));
        }
        if let Some(source) =
            request.clone.filter(|source| self.workers.get(source).map(|it| it.group) != Some(group))
        {
            return reject(format!(
                "worker {lost} is in group {group}, worker {source} is not; say either --replace or --clone"
            ));
        }
        let place = GroupAssignment { group: Some(group), ..GroupAssignment::default() };
        let heard = &self.discard_stale_health(group, heard);
        if self.has_majority(group, heard, Some(lost)) {
            return Ok(place);
        }
        let data = &self.require_worker(lost, "replace")?.data;
        let others = || self.members(group).filter(|index| *index != lost);
        let survivor = heard.most_up_to_date(Some(lost));
        if survivor.is_some() || !request.accept_data_loss {
            let then = match survivor {
                Some(survivor) => format!("catstore promote {survivor}, and then --clone {survivor}"),
                None => {
                    "add --accept-data-loss: the group begins anew, and EMPTY, all its keys are lost".into()
                }
            };
            return reject(format!(
                "without worker {lost} group {group} has no majority; start worker {lost} again on {data}, or first the others of its group ({}); or {then}",
                format_ids(others())
            ));
        }
        check_closed(heard)?;
        let missed: Vec<u32> = others().filter(|index| !self.workers[index].dead).collect();
        if !missed.is_empty() {
            return reject(format!(
                "group {group} would begin anew, and EMPTY, but its members {} may come back; start them; who is silent for {} s (--dead-after of the masters) counts as dead",
                format_ids(missed),
                self.settings.dead_after_ms / 1000
            ));
        }
        let note = format!("group {group} begins anew: its former keys are lost");
        Ok(GroupAssignment { resets_group: true, note: Some(note), ..place })
    }

    /// Revives a group from the copy of worker `index`; all others are left behind. A repeat changes nothing.
    pub(super) fn promote(&mut self, index: u32, heard: &GroupHealth) -> CommandResult {
        let group = self.require_member_group(index, "promote")?;
        let left_behind: Vec<u32> = self.members(group).filter(|member| *member != index).collect();
        if self.group(group).promoted != Some(index) || !left_behind.is_empty() {
            self.check_promotion(index, group, &self.discard_stale_health(group, heard))?;
            let why = format!("left behind when worker {index} was promoted");
            self.start_incarnation(group, index, true, &why);
        }
        Ok(TopologyReply::Promoted {
            group,
            incarnation: self.group(group).incarnation,
            removed: left_behind,
        })
    }

    /// Refuses to promote a worker while the group can serve without, or where another copy is the better one.
    fn check_promotion(&self, index: u32, group: u32, heard: &GroupHealth) -> Result<(), TopologyReply> {
        if !heard.available.contains(&index) {
            let members = format_ids(self.members(group));
            return reject(format!(
                "worker {index} is not alive; start it first; members of group {group}: {members}"
            ));
        }
        if self.has_majority(group, heard, None) {
            let how = match heard.closed.first() {
                Some(closed) => format!("catstore open {closed}"),
                None => "the group serves by itself".into(),
            };
            let able = format_ids(heard.available.iter().copied());
            return reject(format!(
                "a majority of group {group} is alive (workers {able}); nothing needs to be lost: {how}"
            ));
        }
        check_closed(heard)?;
        let Some(own) = heard.last_entries.get(&index) else {
            let holders = format_ids(heard.last_entries.keys().copied());
            return reject(format!(
                "worker {index} holds no copy of group {group} yet; promote another: those that hold one are {holders}"
            ));
        };
        match heard.most_up_to_date(None).filter(|further| heard.last_entries[further] > *own) {
            Some(further) => reject(format!(
                "worker {further} holds more: its log ends at entry {}, worker {index}'s at entry {}; catstore promote {further} --accept-data-loss",
                heard.last_entries[&further].1, own.1
            )),
            None => Ok(()),
        }
    }

    /// The group goes on with the worker `member` alone: from its copy if it is `promoted`, else empty. `why` is for the others, who
    /// are removed. A migration in which it takes slots is called off: what came may not be there any more. One in which it gives goes on:
    /// its target may own the slots already, and the source has to ask it.
    pub(super) fn start_incarnation(&mut self, group: u32, member: u32, promoted: bool, why: &str) {
        for other in self.members(group).filter(|other| *other != member).collect::<Vec<_>>() {
            self.remove_worker(other, why.to_owned());
        }
        if let Some(worker) = self.workers.get_mut(&member) {
            worker.dead = false;
        }
        // Masters with an old copy of the topology know nothing of this: their epoch must not catch up.
        self.epoch += LEAP;
        let before = self.group(group);
        let incarnation = before.incarnation + 1;
        let (promoted, founder) = if promoted { (Some(member), None) } else { (None, Some(member)) };
        self.groups.insert(group, GroupEntry { incarnation, promoted, bootstrap_worker: founder, ..before });
        self.cancel_migrations_to(group);
    }
}

/// A copy is chosen among those whose end is known: a closed member must be opened first.
fn check_closed(heard: &GroupHealth) -> Result<(), TopologyReply> {
    match heard.closed.first() {
        Some(closed) => reject(format!(
            "worker {closed} is closed and may hold more than the others; catstore open {closed}"
        )),
        None => Ok(()),
    }
}
