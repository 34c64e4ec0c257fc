//! Registration of workers and masters, and the assignment of new workers to groups.
//!
//! A node that starts with an empty data directory at the address and path of a lost node replaces it, under a new
//! index so that no vote is forgotten. This loses nothing: a quorum of the remaining masters must commit the
//! replacement, and a worker's group must have a quorum without it. For a server, the address alone suffices.

use super::placement::GroupAssignment;
use super::promote::GroupHealth;
use super::{CommandResult, DEFAULT_GROUP, SEE_STATUS, Topology, TopologyReply, format_ids, reject};
use crate::api::slots::SlotTable;
use crate::api::{NodeEntry, NodeKind, Quarantine, RemovalReason, is_name_of};
use crate::cluster::messages::RegisterRequest;
use std::collections::BTreeMap;

/// Inserts or updates a node's entry. Returns whether the change is visible to other nodes.
fn upsert_node(
    nodes: &mut BTreeMap<u32, NodeEntry>,
    index: u32,
    group: u32,
    request: &RegisterRequest,
) -> bool {
    let displaced = nodes.get(&index).is_some_and(|before| before.displaced);
    let entry = request.entry(group);
    let mut entry = NodeEntry { displaced: displaced && entry.movable, ..entry };
    if let Some(before) = nodes.get(&index)
        && entry.quarantine.is_some()
    {
        // Other old copies must still be recognized, and a history that was discarded stays so.
        entry.start_count = entry.start_count.max(before.start_count);
        entry.quarantine =
            before.quarantine.filter(|before| *before == Quarantine::Outdated).or(entry.quarantine);
    }
    let visible_fields = |entry: &NodeEntry| NodeEntry { start_count: 0, run_id: 0, ..entry.clone() };
    let after = visible_fields(&entry);
    nodes.insert(index, entry).is_none_or(|before| visible_fields(&before) != after)
}

impl RegisterRequest {
    /// Returns the entry of the node as a member of `group`.
    pub fn entry(&self, group: u32) -> NodeEntry {
        let server = self.server_group.is_some();
        NodeEntry {
            uuid: self.uuid.clone(),
            group,
            address: self.address.clone(),
            data: self.data.clone(),
            start_count: self.start_count,
            run_id: self.run_id,
            newest_version: self.newest_version,
            format: self.format,
            location: self.location.clone(),
            server,
            sentinel_port: self.sentinel_port,
            sentinel_data_port: self.sentinel_data_port,
            cluster_port: self.cluster_port,
            movable: !server && self.clone.is_none() && self.replace.is_none(),
            quarantine: self.quarantine,
            ..NodeEntry::default()
        }
    }

    /// Returns whether a node at this node's address with the directory `data` is its predecessor.
    fn succeeds(&self, data: &str) -> bool {
        self.server_group.is_some() || self.data == data
    }
}

impl Topology {
    /// Returns the worker that `request.replace_name` means. A node that has had its place before replaces nobody else,
    /// although its command line may still say so.
    ///
    /// # Errors
    ///
    /// A rejection unless exactly one member has that name.
    pub fn find_replaced_by_name(&self, request: &RegisterRequest) -> Result<Option<u32>, TopologyReply> {
        let Some(name) = &request.replace_name else { return Ok(None) };
        if self.workers.values().any(|worker| worker.uuid == request.uuid)
            || node_at_address(&self.workers, request).is_some()
        {
            return Ok(None);
        }
        let named = self.workers.iter().filter(|(_, worker)| is_name_of(name, &worker.address));
        let current: Vec<u32> = named
            .clone()
            .filter(|(_, worker)| worker.removal_reason.is_none())
            .map(|(index, _)| *index)
            .collect();
        match current[..] {
            [index] => Ok(Some(index)),
            [] if named.count() > 0 => Ok(None),
            [] => reject(format!("there is no server {name} to replace"), SEE_STATUS),
            _ => reject(
                format!("several members are called {name}"),
                format!("use one of {}", self.arguments(current)),
            ),
        }
    }

    /// Returns the worker that a new worker would replace: the one that has lost its data directory at the same
    /// address and path, unless the request asks for something else, or the one given by `--replace`.
    pub fn replaced_worker(&self, request: &RegisterRequest) -> Option<u32> {
        if self.workers.values().any(|worker| worker.uuid == request.uuid) {
            return None;
        }
        let lost = node_at_address(&self.workers, request).filter(|(_, data)| request.succeeds(data));
        let agrees = |lost: &u32| {
            let group = self.workers[lost].group;
            let in_group = |index| self.workers.get(&index).filter(|worker| worker.group == group);
            // The command line may still have the `--replace` with which the lost worker itself joined.
            let is_replaced = |index| in_group(index).is_some_and(|worker| worker.removal_reason.is_some());
            request.clone.is_none_or(|index| in_group(index).is_some())
                && request.replace.is_none_or(is_replaced)
        };
        lost.map(|(index, _)| index).filter(agrees).or(request.replace)
    }

    pub(super) fn register_worker(
        &mut self,
        request: &RegisterRequest,
        alive: &[u32],
        health: &GroupHealth,
    ) -> CommandResult {
        if let Some((index, group)) = self.find_registered(NodeKind::Worker, request, alive)? {
            self.check_incarnation(index, group, request)?;
            let named = request.clone.or(request.replace);
            let in_group = |other: u32| self.workers.get(&other).is_some_and(|other| other.group == group);
            if let Some(other) = named.filter(|other| !in_group(*other)) {
                return reject(
                    format!("this node (worker {index}) is in group {group} but worker {other} is not"),
                    format!(
                        "restart this node without --clone or --replace, or use a different --data to \
                         start a new worker. If group {group} was created by mistake, restart this node \
                         and run `catstore drain --group {group}`"
                    ),
                );
            }
            self.check_group_name(index, group, request)?;
            let has_changed = upsert_node(&mut self.workers, index, group, request);
            if has_changed {
                self.epoch += 1;
            }
            let note = (request.replace == Some(index))
                .then(|| format!("ignoring --replace, because this is the data directory of worker {index}"));
            return Ok(self.registration_reply(index, group, note));
        }
        // Only a server or an explicit `--replace` may go on to reset a group, and only with `--accept-data-loss`.
        let is_safe = |lost: u32| {
            let group = self.workers[&lost].group;
            self.has_majority(group, &self.discard_stale_health(group, health), Some(lost))
        };
        let replaced = self.replaced_worker(request);
        let is_server = request.server_group.is_some();
        let lost = replaced.filter(|lost| is_server || request.replace == Some(*lost) || is_safe(*lost));
        let occupant = node_at_address(&self.workers, request).filter(|(index, _)| lost != Some(*index));
        if let Some((index, data)) = occupant {
            let advice = if *data != request.data {
                format!("use --data {data}, or --replace {index} if its data is lost")
            } else if replaced == Some(index) {
                format!(
                    "its data is no longer there and its group has no quorum without it, so restore the data, \
                     start the other members and retry, or use --replace {index} to see the remaining options"
                )
            } else {
                format!("its data is no longer there, so restore it or use --replace {index}")
            };
            return reject(
                format!("worker {index} is registered at this address with data directory {data}"),
                advice,
            );
        }
        let assignment = match (lost, request.clone, &request.server_group) {
            (Some(lost), ..) => {
                let assignment = self.replacement_assignment(lost, request, alive, health)?;
                self.check_group_name(lost, self.workers[&lost].group, request)?;
                assignment
            }
            (None, Some(source), _) => self.clone_assignment(source)?,
            (None, None, Some(name)) => self.named_assignment(name)?,
            (None, None, None) => {
                let place = self.place(&request.location);
                let (group, displaces) = place.map(|place| (place.group, place.displaces)).unzip();
                GroupAssignment { group, displaces: displaces.flatten(), ..GroupAssignment::default() }
            }
        };
        let index = self.next_worker_index;
        let group = assignment.group.unwrap_or(index);
        self.next_worker_index += 1;
        self.epoch += 1;
        upsert_node(&mut self.workers, index, group, request);
        if let Some(lost) = lost {
            self.remove_worker(lost, RemovalReason::ReplacedByWorker(index));
            if self.workers[&lost].address != request.address {
                self.remove_master_of(lost);
            }
        }
        if let Some(displaced) = assignment.displaces.and_then(|index| self.workers.get_mut(&index)) {
            displaced.displaced = true;
        }
        if let Some(name) = request.server_group.as_ref().filter(|name| self.named_group(name).is_none()) {
            self.groups.entry(group).or_default().name = Some(name.clone());
        }
        if assignment.resets_group {
            let reason = RemovalReason::GroupReset(index);
            self.start_incarnation(group, index, false, &reason);
        }
        if self.slots.ranges().is_empty() {
            self.slots = SlotTable::with_single_owner(group);
        }
        Ok(self.registration_reply(index, group, assignment.note))
    }

    fn registration_reply(&self, index: u32, group: u32, note: Option<String>) -> TopologyReply {
        let entry = self.group(group);
        let bootstrap = entry.promoted.is_none() && entry.bootstrap_worker.unwrap_or(group) == index;
        let ranges = self.slots.ranges().iter().filter(|range| bootstrap && range.group == group);
        let slots = ranges.copied().collect();
        TopologyReply::Registered { index, group, note, slots, bootstrap, incarnation: entry.incarnation }
    }

    pub(super) fn register_master(&mut self, request: &RegisterRequest, alive: &[u32]) -> CommandResult {
        let (index, lost) = match self.find_registered(NodeKind::Master, request, alive)? {
            Some((index, _)) => (index, None),
            None if !self.master_nodes.is_empty() => {
                (self.next_master_index, self.lost_master(request, alive)?)
            }
            None if request.index == Some(0) && request.cluster.is_some() => (0, None),
            None => {
                return reject("the first master has not registered yet", "try again in a moment");
            }
        };
        if let Some(lost) = lost.and_then(|lost| self.master_nodes.get_mut(&lost)) {
            lost.removal_reason = Some(RemovalReason::ReplacedByMaster(index));
        }
        let has_changed = upsert_node(&mut self.master_nodes, index, 0, request);
        if has_changed {
            self.epoch += 1;
        }
        self.next_master_index = self.next_master_index.max(index + 1);
        self.update_master_addresses();
        let note = lost.map(|lost| format!("this node replaces master {lost}, which was lost"));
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

    /// Returns the index of the lost master that the registering master replaces. This is the master given by
    /// `--replace`, or else the master previously registered at the same address.
    fn lost_master(&self, request: &RegisterRequest, alive: &[u32]) -> Result<Option<u32>, TopologyReply> {
        let occupant = node_at_address(&self.master_nodes, request);
        // The command line may still have the `--replace` with which the previous master at this address joined.
        let is_replaced =
            |index: &u32| self.master_nodes.get(index).is_some_and(|master| master.removal_reason.is_some());
        if let Some(lost) = request.replace.filter(|lost| occupant.is_none() || !is_replaced(lost)) {
            let master = self.master_nodes.get(&lost).filter(|master| master.removal_reason.is_none());
            return match master {
                Some(master) if alive.contains(&lost) => reject(
                    format!("master {lost} is alive at {}", master.address),
                    "if it was just stopped, try again in 5 seconds",
                ),
                Some(_) => Ok(Some(lost)),
                None => {
                    reject(format!("there is no master {lost}"), "run `catstore status` to list the masters")
                }
            };
        }
        match occupant {
            Some((index, _)) if alive.contains(&index) => reject(
                format!("master {index} is alive at {}", request.address),
                "use another port, or try again in 5 seconds if it was just stopped",
            ),
            Some((index, data)) if !request.succeeds(data) => reject(
                format!("master {index} is registered at this address with data directory {data}"),
                format!("use --data {data}, or --replace {index} if its data is lost"),
            ),
            occupant => Ok(occupant.map(|(index, _)| index)),
        }
    }

    /// Returns the index and group of a previously registered node, or `None` for a new node.
    ///
    /// Rejects a data directory that belongs to another cluster or to a removed node, is an old copy, or is
    /// in use by another process.
    fn find_registered(
        &self,
        role: NodeKind,
        request: &RegisterRequest,
        alive: &[u32],
    ) -> Result<Option<(u32, u32)>, TopologyReply> {
        let RegisterRequest { uuid, address, data, start_count, .. } = request;
        if let Some(node_cluster) = request.cluster.as_ref().filter(|cluster| **cluster != self.cluster) {
            return reject(
                format!(
                    "{data} belongs to cluster {node_cluster}, but this master belongs to cluster {}",
                    self.cluster
                ),
                "connect to the masters of that cluster, or use a different --data",
            );
        }
        if request.newest_version < self.cluster_version {
            return reject(
                format!(
                    "the cluster has version {}, but this catstore supports only those up to {}",
                    self.cluster_version, request.newest_version
                ),
                "use a newer catstore",
            );
        }
        let nodes = if role == NodeKind::Master { &self.master_nodes } else { &self.workers };
        let Some((index, node)) = nodes.iter().find(|(_, node)| node.uuid == *uuid) else {
            return match request.index {
                Some(index) if role == NodeKind::Worker || !nodes.is_empty() => reject(
                    format!("{data} belongs to {role} {index}, which is unknown to the masters"),
                    "if they were started with a new --data, restart them with their original data \
                     directories",
                ),
                _ => Ok(None),
            };
        };
        let NodeEntry { group, start_count: known_start_count, .. } = node;
        if let Some(reason) = &node.removal_reason {
            let who = if request.server_group.is_some() {
                "this server".to_owned()
            } else {
                format!("{role} {index}")
            };
            // A server that is told this joins as a new one.
            let may_return = *reason != RemovalReason::Drained
                || role == NodeKind::Worker && self.active_groups().any(|active| active == *group);
            if request.server_group.is_some() && may_return {
                return Err(TopologyReply::Outdated { detail: format!("{who} was removed: {reason}") });
            }
            let advice = if request.server_group.is_some() {
                "start the server with an empty --data".to_owned()
            } else if role == NodeKind::Worker
                && let Some(member) = self.members(*group).next()
            {
                format!("rejoin group {group} with a new --data and --clone {member}")
            } else {
                format!("start a new {role} with a new --data")
            };
            return reject(
                format!("{who} was removed: {reason}"),
                format!("{advice} ({data} cannot be reused, but keep it if any data is missing)"),
            );
        }
        if role == NodeKind::Worker && self.is_duplicate_snapshot(node, address) {
            return Err(TopologyReply::Outdated {
                detail: format!("{} has started from the same volume", node.address),
            });
        }
        let is_old = start_count < known_start_count
            || (start_count == known_start_count && request.run_id != node.run_id);
        if is_old && request.quarantine.is_none() {
            let detail = format!(
                "{data} is an old copy of {role} {index}'s data directory (start count {start_count}, last \
                 registered {known_start_count}); start {role} {index} from its current data directory, \
                 last seen at {}",
                node.data
            );
            return Err(TopologyReply::Outdated { detail });
        }
        if (is_old || request.quarantine == Some(Quarantine::Outdated))
            && *address != node.address
            && !node.address.is_empty()
        {
            return reject(
                format!("{data} is an old copy of the member at {}", node.address),
                format!("if that is lost, use an empty --data and --replace {}", node.address),
            );
        }
        if *address != node.address && alive.contains(index) {
            return reject(
                format!(
                    "{role} {index} is alive at {}, and a second process cannot use the same data \
                     directory UUID",
                    node.address
                ),
                "stop the other process, or try again in 5 seconds if it was just stopped",
            );
        }
        Ok(Some((*index, *group)))
    }

    /// Rejects a worker whose group incarnation is newer than the topology's.
    ///
    /// This happens if the masters were recovered while the worker was unreachable. Members that the worker
    /// had fenced may have accepted writes since, so only the operator can decide which history to keep.
    fn check_incarnation(
        &self,
        index: u32,
        group: u32,
        request: &RegisterRequest,
    ) -> Result<(), TopologyReply> {
        let known = self.group(group).incarnation;
        let reported = request.group_incarnation;
        if reported <= known {
            return Ok(());
        }
        reject(
            format!(
                "worker {index} has incarnation {reported} of group {group}, but the masters only know \
                 incarnation {known} because they were recovered while it was unreachable"
            ),
            format!(
                "keep its data directory {}. To continue from its data, stop the masters, start the \
                 worker, and start a master with an empty --data and with --recover listing this worker \
                 and the other members of group {group}",
                request.data
            ),
        )
    }

    /// Returns the group with this name, unless it was dissolved.
    fn named_group(&self, name: &str) -> Option<u32> {
        let mut groups = self.groups.iter().filter(|(_, entry)| !entry.dissolved);
        groups.find(|(_, entry)| entry.name.as_deref() == Some(name)).map(|(group, _)| *group)
    }

    /// Assigns a new server to the group `name`. In a cluster of workers, the first group becomes the default one.
    fn named_assignment(&self, name: &str) -> Result<GroupAssignment, TopologyReply> {
        let mut group = self.named_group(name);
        if group.is_none() && name == DEFAULT_GROUP {
            group = self.active_groups().find(|group| self.group(*group).name.is_none());
        }
        match group {
            Some(group) if self.group(group).draining => reject(
                format!("group {group} ({name}) is draining"),
                format!("use another --group, or run `catstore drain cancel {group}`"),
            ),
            group => Ok(GroupAssignment { group, ..GroupAssignment::default() }),
        }
    }

    /// Rejects a server that is or replaces worker `index` of `group`, but names another group.
    fn check_group_name(
        &self,
        index: u32,
        group: u32,
        request: &RegisterRequest,
    ) -> Result<(), TopologyReply> {
        let Some(name) = &request.server_group else { return Ok(()) };
        match (self.group(group).name, self.named_group(name)) {
            (Some(actual), _) if actual != *name => reject(
                format!("{} belongs to the group \"{actual}\", not to \"{name}\"", self.label(index)),
                format!(
                    "use --group {actual}, or run `catstore drain {}` and start with an empty --data",
                    self.arguments([index])
                ),
            ),
            (None, Some(other)) if name != DEFAULT_GROUP => reject(
                format!("worker {index} belongs to group {group}, but \"{name}\" is group {other}"),
                "omit --group",
            ),
            _ => Ok(()),
        }
    }

    /// Assigns a new worker to the group of worker `source`. That worker may have been removed: `--clone 0` stays in
    /// scripts and unit files for as long as the group exists.
    fn clone_assignment(&self, source: u32) -> Result<GroupAssignment, TopologyReply> {
        if source == 0 && self.workers.is_empty() {
            let note = "there is no worker to clone yet: creating group 0 with this node as worker 0";
            return Ok(GroupAssignment { note: Some(note.into()), ..GroupAssignment::default() });
        }
        let group = self.require_worker(source, "clone")?.group;
        if self.group(group).dissolved {
            let groups = format_ids(self.active_groups());
            return reject(
                format!("group {group} of worker {source} was dissolved"),
                format!("pass one of the remaining groups to --clone: {groups}"),
            );
        }
        if self.group(group).draining {
            return reject(
                format!("group {group} of worker {source} is draining"),
                format!("clone a worker of another group, or run `catstore drain cancel {group}`"),
            );
        }
        Ok(GroupAssignment { group: Some(group), ..GroupAssignment::default() })
    }

    /// Returns worker `index`, even if it was removed. `action` is the operation name to use in the error message
    /// if the worker does not exist.
    pub(super) fn require_worker(&self, index: u32, action: &str) -> Result<&NodeEntry, TopologyReply> {
        if let Some(worker) = self.workers.get(&index) {
            return Ok(worker);
        }
        let known = self.workers.iter().filter(|(_, worker)| worker.removal_reason.is_none());
        let known = format_ids(known.map(|(index, _)| *index));
        reject(format!("there is no worker {index} to {action}"), format!("known workers: {known}"))
    }

    /// Returns the group of worker `index`, which must still be a member.
    pub(super) fn require_member_group(&self, index: u32, action: &str) -> Result<u32, TopologyReply> {
        let NodeEntry { group, removal_reason, .. } = self.require_worker(index, action)?;
        match removal_reason {
            None => Ok(*group),
            Some(reason) if self.group(*group).dissolved => reject(
                format!("worker {index} was removed: {reason}"),
                format!("group {group} was dissolved"),
            ),
            Some(reason) => {
                let members = format_ids(self.members(*group));
                reject(
                    format!("worker {index} was removed: {reason}"),
                    format!("members of its group: {members}"),
                )
            }
        }
    }
}

/// Returns the index and data directory of the node registered at the request's address.
fn node_at_address<'a>(
    nodes: &'a BTreeMap<u32, NodeEntry>,
    request: &RegisterRequest,
) -> Option<(u32, &'a String)> {
    let at_address = |node: &NodeEntry| node.address == request.address && node.removal_reason.is_none();
    nodes.iter().find(|(_, node)| at_address(node)).map(|(index, node)| (*index, &node.data))
}
