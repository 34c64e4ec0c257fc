//! Registration of workers and masters: who is known, who is new, and the place of a new one.
//!
//! A lost master is replaced by one with an empty folder at the same address and path. That cannot cost the topology: a
//! majority of the other masters agrees on it.

use super::{
    CommandResult, GroupHealth, MASTER, NodeEntry, Topology, TopologyReply, WORKER, format_ids, reject,
};
use crate::cluster::slots::SlotTable;
use crate::cluster::view::RegisterRequest;
use std::collections::BTreeMap;

/// The place of a new worker.
#[derive(Debug, Default)]
pub(super) struct GroupAssignment {
    /// The group to join; none: it founds one under its own index.
    pub(super) group: Option<u32>,
    /// True if the group lost every copy, and goes on empty.
    pub(super) resets_group: bool,
    /// A remark for the person at the terminal.
    pub(super) note: Option<String>,
}

/// Enters a node by what it says of itself; true if others have to hear of it.
fn enter(nodes: &mut BTreeMap<u32, NodeEntry>, index: u32, group: u32, request: &RegisterRequest) -> bool {
    let RegisterRequest { uuid, address, data, start_count: starts, run_id: run, .. } = request.clone();
    let entry = NodeEntry {
        uuid,
        group,
        address,
        data,
        start_count: starts,
        run_id: run,
        removal_reason: None,
        dead: false,
    };
    let shown = |entry: &NodeEntry| (entry.address.clone(), entry.data.clone(), entry.dead);
    let now = shown(&entry);
    nodes.insert(index, entry).is_none_or(|before| shown(&before) != now)
}

impl Topology {
    pub(super) fn register_worker(
        &mut self,
        request: &RegisterRequest,
        alive: &[u32],
        heard: &GroupHealth,
    ) -> CommandResult {
        if let Some((index, group)) = self.known(WORKER, request, alive)? {
            self.check_incarnation(index, group, request)?;
            let named = request.clone.or(request.replace);
            let of_group = |other: u32| self.workers.get(&other).is_some_and(|other| other.group == group);
            if let Some(other) = named.filter(|other| !of_group(*other)) {
                return reject(format!(
                    "worker {index} is a member of group {group}, where worker {other} is not; use another --data for a new worker"
                ));
            }
            self.epoch += u64::from(enter(&mut self.workers, index, group, request));
            return Ok(self.registered(index, group, None));
        }
        let resident = resident(&self.workers, request).filter(|(index, _)| request.replace != Some(*index));
        if let Some((index, data)) = resident {
            return reject(format!(
                "worker {index} lived here in {data}; use --data {data}, or --replace {index} if what was in it is lost"
            ));
        }
        let place = match (request.replace, request.clone) {
            (Some(lost), _) => self.replacement_assignment(lost, request, alive, heard)?,
            (None, Some(source)) => self.beside(source)?,
            (None, None) => {
                let short = |group: &u32| self.members(*group).count() < self.settings.replicas as usize;
                GroupAssignment { group: self.active_groups().find(short), ..GroupAssignment::default() }
            }
        };
        let index = self.next_worker_index;
        let group = place.group.unwrap_or(index);
        self.next_worker_index += 1;
        self.epoch += 1;
        enter(&mut self.workers, index, group, request);
        if let Some(lost) = request.replace {
            self.remove_worker(lost, format!("replaced by worker {index}"));
        }
        if place.resets_group {
            let why = format!("group {group} began anew with worker {index}");
            self.start_incarnation(group, index, false, &why);
        }
        if self.slots.ranges().is_empty() {
            self.slots = SlotTable::with_single_owner(group);
        }
        Ok(self.registered(index, group, place.note))
    }

    fn registered(&self, index: u32, group: u32, note: Option<String>) -> TopologyReply {
        let entry = self.group(group);
        let founds = entry.promoted.is_none() && entry.bootstrap_worker.unwrap_or(group) == index;
        let ranges = self.slots.ranges().iter().filter(|range| founds && range.group == group);
        let slots = ranges.copied().collect();
        TopologyReply::Registered {
            index,
            group,
            note,
            slots,
            bootstrap: founds,
            incarnation: entry.incarnation,
        }
    }

    pub(super) fn register_master(&mut self, request: &RegisterRequest, alive: &[u32]) -> CommandResult {
        let (index, lost) = match self.known(MASTER, request, alive)? {
            Some((index, _)) => (index, None),
            None if !self.master_nodes.is_empty() => {
                (self.next_master_index, self.lost_master(request, alive)?)
            }
            None if request.index == Some(0) && request.cluster.is_some() => (0, None),
            None => {
                return reject("the first master has not said yet who it is; try again in a moment".into());
            }
        };
        if let Some(lost) = lost.and_then(|lost| self.master_nodes.get_mut(&lost)) {
            lost.removal_reason = Some(format!("replaced by master {index}"));
        }
        self.epoch += u64::from(enter(&mut self.master_nodes, index, 0, request));
        self.next_master_index = self.next_master_index.max(index + 1);
        let there = self.master_nodes.values().filter(|master| master.removal_reason.is_none());
        self.masters = there.map(|master| master.address.clone()).collect();
        let note = lost.map(|lost| format!("this one takes the place of master {lost}, which was lost"));
        let incarnation = self.incarnation;
        Ok(TopologyReply::Registered {
            index,
            group: 0,
            note,
            slots: Vec::new(),
            bootstrap: false,
            incarnation,
        })
    }

    /// The lost master whose place a new one takes: the one that it names, or one that lived there.
    fn lost_master(&self, request: &RegisterRequest, alive: &[u32]) -> Result<Option<u32>, TopologyReply> {
        if let Some(lost) = request.replace {
            let master = self.master_nodes.get(&lost).filter(|master| master.removal_reason.is_none());
            return match master {
                Some(master) if alive.contains(&lost) => reject(format!(
                    "master {lost} is alive at {}; if it was just stopped, try again in 5 seconds",
                    master.address
                )),
                Some(_) => Ok(Some(lost)),
                None => reject(format!("there is no master {lost}; catstore status lists them")),
            };
        }
        match resident(&self.master_nodes, request) {
            Some((index, _)) if alive.contains(&index) => reject(format!(
                "master {index} is alive at {}; use another port, or, if it was just stopped, try again in 5 seconds",
                request.address
            )),
            Some((index, data)) if *data != request.data => reject(format!(
                "master {index} lived here in {data}; use --data {data}, empty if what was in it is lost: then this one takes its place"
            )),
            resident => Ok(resident.map(|(index, _)| index)),
        }
    }

    /// Index and group of a node that was registered before; none if it is new. Refuses a folder of another cluster, one that
    /// was removed, an old copy of one, and a second process with it.
    fn known(
        &self,
        role: &str,
        request: &RegisterRequest,
        alive: &[u32],
    ) -> Result<Option<(u32, u32)>, TopologyReply> {
        let RegisterRequest { uuid, address, data, start_count: starts, .. } = request;
        if let Some(theirs) = request.cluster.as_ref().filter(|cluster| **cluster != self.cluster) {
            return reject(format!(
                "{data} belongs to cluster {theirs}, this master to cluster {}; start it with the masters of its own cluster, or with another --data",
                self.cluster
            ));
        }
        let nodes = if role == MASTER { &self.master_nodes } else { &self.workers };
        let Some((index, node)) = nodes.iter().find(|(_, node)| node.uuid == *uuid) else {
            return match request.index {
                Some(index) if role == WORKER || !nodes.is_empty() => reject(format!(
                    "{data} says that it is {role} {index}, but the masters have never seen it; were they started on a new --data? Start them on their old folders"
                )),
                _ => Ok(None),
            };
        };
        let NodeEntry { group, start_count: known, .. } = node;
        if let Some(why) = &node.removal_reason {
            let instead = match self.members(*group).next().filter(|_| role == WORKER) {
                Some(member) => {
                    format!("to hold the keys of group {group} again use a new --data and --clone {member}")
                }
                None => format!("start a new {role} with a new --data"),
            };
            return reject(format!(
                "{role} {index} was removed: {why}; its folder {data} may not come back, keep it if you miss something: {instead}"
            ));
        }
        if starts < known || (starts == known && request.run_id != node.run_id) {
            return reject(format!(
                "{data} is an old copy of {role} {index}'s folder: it was opened {starts} times, the {role}'s own folder {known} times; start {role} {index} from its own folder, which was {}",
                node.data
            ));
        }
        if *address != node.address && alive.contains(index) {
            return reject(format!(
                "{role} {index} is alive at {}, a second process with its folder's uuid is refused; stop that one first, or, if it was just stopped, try again in 5 seconds",
                node.address
            ));
        }
        Ok(Some((*index, *group)))
    }

    /// Refuses a worker whose group went on in an incarnation of which this topology has never heard: the masters were
    /// recovered while it was silent, and others may have served since then from a copy that it had left behind. Which of
    /// both is to count, only a person can say.
    fn check_incarnation(
        &self,
        index: u32,
        group: u32,
        request: &RegisterRequest,
    ) -> Result<(), TopologyReply> {
        let (own, theirs) = (self.group(group).incarnation, request.group_incarnation);
        if theirs <= own {
            return Ok(());
        }
        reject(format!(
            "worker {index} holds incarnation {theirs} of group {group}, and the masters know of {own} only: they were recovered while it was silent; keep its folder {}. To go on from it, stop the masters, start it, and say --recover with it and the other members of group {group}, and an empty --data",
            request.data
        ))
    }

    /// The place beside the worker `source`.
    fn beside(&self, source: u32) -> Result<GroupAssignment, TopologyReply> {
        if source == 0 && self.workers.is_empty() {
            let note = "there is no worker to clone yet: this one founds group 0 as worker 0";
            return Ok(GroupAssignment { note: Some(note.into()), ..GroupAssignment::default() });
        }
        let group = self.require_member_group(source, "clone")?;
        if self.group(group).draining {
            return reject(format!(
                "group {group} of worker {source} is draining: its keys go to other groups; clone a worker of another group, or catstore drain --group {group} --undo"
            ));
        }
        Ok(GroupAssignment { group: Some(group), ..GroupAssignment::default() })
    }

    /// The worker `index`, also if it was removed. Refuses to do `what` to one that never was.
    pub(super) fn require_worker(&self, index: u32, what: &str) -> Result<&NodeEntry, TopologyReply> {
        if let Some(worker) = self.workers.get(&index) {
            return Ok(worker);
        }
        let known = self.workers.iter().filter(|(_, worker)| worker.removal_reason.is_none());
        let known = format_ids(known.map(|(index, _)| *index));
        reject(format!("there is no worker {index} to {what}; workers of this cluster: {known}"))
    }

    /// The group of the worker `index`, which is a member of it still.
    pub(super) fn require_member_group(&self, index: u32, what: &str) -> Result<u32, TopologyReply> {
        let NodeEntry { group, removal_reason: removed, .. } = self.require_worker(index, what)?;
        match removed {
            None => Ok(*group),
            Some(why) if self.group(*group).dissolved => {
                reject(format!("worker {index} was removed: {why}; group {group} was dissolved"))
            }
            Some(why) => {
                let members = format_ids(self.members(*group));
                reject(format!("worker {index} was removed: {why}; members of its group: {members}"))
            }
        }
    }
}

/// Who is registered where a new node says that it serves, and its data folder.
fn resident<'a>(nodes: &'a BTreeMap<u32, NodeEntry>, request: &RegisterRequest) -> Option<(u32, &'a String)> {
    let here = |node: &NodeEntry| node.address == request.address && node.removal_reason.is_none();
    nodes.iter().find(|(_, node)| here(node)).map(|(index, node)| (*index, &node.data))
}
