//! The simulated control plane: node registration and replacement, heartbeats, failure detection and
//! migration planning. Every change goes through the replicated topology.

use crate::cluster::migrator::Assignments;
use crate::cluster::node::{Node, Nodes, Process, SimMachine, StopKind, at};
use crate::system::{Endpoint, MS, SECOND, System};
use crate::world::{Caller, Response, World, respond};
use catstore::internals::cluster::membership::{desired_membership, index_of, raft_id};
use catstore::internals::cluster::messages::RegisterRequest;
use catstore::internals::cluster::planning;
use catstore::internals::cluster::reports::is_still_needed;
use catstore::internals::cluster::topology::{GroupHealth, Topology, TopologyCommand, TopologyReply};
use catstore::internals::kv;
use catstore::internals::node::topology::{self, TopologyMachine};
use catstore::internals::replica::StateMachine;
use catstore::internals::replica::raft::envelope::{MASTERS, Run, Sender};
use catstore_client::api::slots::SlotTable;
use catstore_client::api::{ClusterView, NodeEntry, NodeState, RaftRole, WorkerReport};
use catstore_client::error::Result;
use std::collections::BTreeMap;

/// A node counts as alive if it was heard from within this time.
const LIVENESS_TIMEOUT: u64 = 5 * SECOND;

/// A request to the masters that is retried until it gets a reply.
#[derive(Debug, Clone)]
// There are too few tasks for their size to matter.
#[allow(clippy::large_enum_variant)]
pub enum Task {
    /// Registers a new worker, optionally as a replacement. If `group` is `None`, a new group is created.
    Join { group: Option<u32>, replace: Option<u32> },
    /// Registers a new master, optionally as a replacement.
    JoinMaster { replace: Option<u32> },
    /// Submits a topology command, which the masters may reject.
    Command(TopologyCommand),
}

/// The operator's pending tasks and the masters' in-memory heartbeat state.
pub struct Operator {
    /// Pending tasks by ID.
    pub tasks: BTreeMap<u64, Task>,
    last_task_id: u64,
    /// Time and report of the latest heartbeat, by master and worker index.
    heartbeats: BTreeMap<(u64, u32), (u64, WorkerReport)>,
    /// The time at which a master last heard from a node while it was the leader, keyed by (master, is worker,
    /// node index).
    last_seen: BTreeMap<(u64, bool, u32), u64>,
    /// A node that is unreachable for this long is declared dead and may no longer vote.
    dead_after: u64,
    /// Whether a node is down and may be declared permanently lost.
    pub loss_pending: bool,
    /// The newest view that a master has sent to a worker.
    pub newest_view: ClusterView,
}

impl Operator {
    pub fn new(dead_after: u64) -> Operator {
        let tasks = BTreeMap::new();
        let heartbeats = BTreeMap::new();
        let last_seen = BTreeMap::new();
        let newest_view = ClusterView::default();
        Operator {
            tasks,
            last_task_id: 0,
            heartbeats,
            last_seen,
            dead_after,
            loss_pending: false,
            newest_view,
        }
    }

    /// Whether no node is joining, being replaced, being drained, or about to be declared lost.
    pub fn is_idle(&self) -> bool {
        let keeps_members = |task: &Task| match task {
            Task::Command(command) => !matches!(command, TopologyCommand::DrainMember { .. }),
            _ => false,
        };
        !self.loss_pending && self.tasks.values().all(keeps_members)
    }

    /// Returns the number of workers waiting to join.
    pub fn joining(&self) -> usize {
        self.tasks.values().filter(|task| matches!(task, Task::Join { .. })).count()
    }

    /// Returns the latest report that `master` has from each worker, and whether the worker is alive.
    fn reports_at(&self, now: u64, master: u64) -> impl Iterator<Item = (&WorkerReport, bool)> {
        let received = self.heartbeats.range((master, 0)..=(master, u32::MAX));
        received.map(move |(_, (at, report))| (report, now - at < LIVENESS_TIMEOUT))
    }
}

impl SimMachine for TopologyMachine {
    fn endpoint(id: u64) -> Endpoint {
        Endpoint::Master(id)
    }

    fn nodes(world: &mut World) -> (&mut Nodes<TopologyMachine>, &mut System) {
        (&mut world.masters, &mut world.sys)
    }

    fn config(_: &System, _: u32) {}

    fn respond(
        node: &mut Node<TopologyMachine>,
        sys: &mut System,
        caller: Caller,
        reply: Result<TopologyReply>,
    ) {
        let response = reply.map_or_else(|error| Response::Rejected(error, None), Response::Topology);
        respond(sys, node.endpoint(), caller, response);
    }
}

impl World {
    /// Adds a task and submits it.
    pub fn submit_task(&mut self, task: Task) {
        self.operator.last_task_id += 1;
        let task_id = self.operator.last_task_id;
        self.operator.tasks.insert(task_id, task);
        self.send_task(task_id);
    }

    /// Submits a pending task to the leader of the masters and schedules a retry.
    fn send_task(&mut self, task_id: u64) {
        let Some(task) = self.operator.tasks.get(&task_id).cloned() else { return };
        self.sys.after(700 * MS, move |world| world.send_task(task_id));
        let Some((master, process)) = self.masters.leader(MASTERS) else { return };
        let master = master.id;
        let topology = process.member.machine().publish();
        let uuid = format!("n{task_id}");
        let address = format!("{uuid}:1");
        let data = format!("/{uuid}");
        let request = RegisterRequest { uuid, run_id: 1, address, data, ..RegisterRequest::default() };
        let is_replacement = matches!(task, Task::Join { replace: Some(_), .. });
        let command = match task {
            Task::Join { group, replace } => {
                let entry = group.map(|group| topology.group(group)).unwrap_or_default();
                // A draining group may wait indefinitely for other groups to gain members.
                if entry.dissolved || (entry.draining && !self.sys.faults_enabled && replace.is_none()) {
                    self.operator.tasks.remove(&task_id);
                    return;
                }
                let reports_at = || self.operator.reports_at(self.sys.now, master);
                let health = match (group, replace) {
                    (Some(group), Some(_)) => topology.group_health(group, reports_at()),
                    _ => GroupHealth::default(),
                };
                let alive =
                    reports_at().filter(|(_, alive)| *alive).map(|(report, _)| report.index).collect();
                let clone = if replace.is_none() { group } else { None };
                let clone = clone.map(|group| topology.members(group).next().unwrap_or(group));
                TopologyCommand::RegisterWorker {
                    request: RegisterRequest { clone, replace, ..request },
                    alive,
                    health,
                }
            }
            Task::JoinMaster { replace } => {
                let lost = replace.and_then(|lost| topology.master_nodes.get(&lost));
                let (address, data) = lost.map_or((request.address, request.data), |lost| {
                    (lost.address.clone(), lost.data.clone())
                });
                let request = RegisterRequest { address, data, ..request };
                TopologyCommand::RegisterMaster { request, alive: Vec::new() }
            }
            Task::Command(command) => command,
        };
        // A group without slots or a quorum would be reset, and the simulator has only one incarnation of each group.
        if is_replacement
            && let TopologyReply::Registered { bootstrap: true, .. } =
                Topology::clone(&topology).apply(&command)
        {
            return;
        }
        let caller = Caller::Operator(task_id);
        at::<TopologyMachine>(&mut self.sys, master, 0, move |node, sys| node.submit(sys, caller, command));
    }

    /// Handles the masters' response to a task.
    pub fn on_task_response(&mut self, task_id: u64, response: Response) {
        let Response::Topology(reply) = response else { return };
        let Some(task) = self.operator.tasks.get(&task_id).cloned() else { return };
        let uuid = format!("n{task_id}");
        match (task, reply) {
            (
                Task::Join { replace, .. },
                TopologyReply::Registered { index, group, bootstrap, slots, .. },
            ) => {
                let slots = SlotTable::from_ranges(slots).expect("slot ranges are sorted");
                let rows = kv::initial_rows(&slots).expect("slots can be encoded");
                self.workers.add(&mut self.sys, (index, group), uuid, &rows, bootstrap);
                self.sys.after(SECOND, move |world| world.send_heartbeat(raft_id(index)));
                self.sys.count(if replace.is_some() { "worker replaced" } else { "worker joined" });
                if let Some(lost) = replace {
                    let delay = self.sys.between(0, 15) * SECOND;
                    self.sys.after(delay, move |world| world.restart_replaced(raft_id(lost)));
                }
            }
            (Task::JoinMaster { replace }, TopologyReply::Registered { index, .. }) => {
                let empty = Topology { cluster: "c".into(), ..Topology::default() };
                let rows = topology::initial_rows(&empty).expect("topology can be encoded");
                self.masters.add(&mut self.sys, (index, MASTERS), uuid, &rows, false);
                self.sys.count(if replace.is_some() { "master replaced" } else { "master joined" });
            }
            (Task::Command(_), _) => {}
            (Task::Join { replace: Some(index), .. }, _) if !self.sys.faults_enabled => {
                // The group may have come to depend on the node since it was abandoned. Cancel the
                // replacement if the node is still present.
                let node = self.workers.0.get_mut(&raft_id(index)).filter(|node| !node.removed);
                let Some(node) = node else { return };
                node.abandoned = false;
            }
            // Retry later: the node is still alive, or its group has no quorum.
            _ => return,
        }
        self.operator.tasks.remove(&task_id);
    }

    /// Occasionally restarts a worker that has been replaced.
    fn restart_replaced(&mut self, id: u64) {
        let Some(node) = self.workers.0.get_mut(&id) else { return };
        if node.removed && !node.is_quarantined && self.sys.may_fail() && self.sys.one_in(2) {
            self.sys.count("replaced worker restarted");
            node.removed = false;
            node.start(&mut self.sys);
        }
    }

    /// Takes a node down, and replaces it if the group can tolerate its loss.
    ///
    /// The leader considers the node alive for a short while and might make it the only voter, so its disk
    /// counts as lost only after a delay.
    pub fn lose_node<M: SimMachine>(&mut self, group: u32) {
        let Some(victim) = self.pick_expendable::<M>(group) else { return };
        self.operator.loss_pending = true;
        let (nodes, sys) = M::nodes(self);
        if let Some(node) = nodes.0.get_mut(&victim) {
            node.stop(sys, StopKind::PowerLoss);
            node.removed = true;
            node.abandoned = true;
        }
        sys.after(7 * SECOND, move |world| world.confirm_loss::<M>(victim, 8));
    }

    /// Picks a random node, and returns it if its group can tolerate its permanent loss.
    pub fn pick_expendable<M: SimMachine>(&mut self, group: u32) -> Option<u64> {
        let settled = self.operator.is_idle() && !self.has_leaving_member(group);
        let (nodes, sys) = M::nodes(self);
        let victim = sys.pick(&nodes.member_ids(group))?;
        (settled && nodes.member_ids(group).len() > 1 && nodes.can_lose(victim)).then_some(victim)
    }

    fn confirm_loss<M: SimMachine>(&mut self, id: u64, tries: u32) {
        let (nodes, sys) = M::nodes(self);
        let can_lose = nodes.can_lose(id);
        if !can_lose && tries > 0 && sys.faults_enabled {
            return sys.after(500 * MS, move |world| world.confirm_loss::<M>(id, tries - 1));
        }
        let Some(node) = nodes.0.get_mut(&id) else { return };
        if !can_lose {
            node.removed = false;
            node.abandoned = false;
            node.start(sys);
        }
        let group = node.group;
        self.operator.loss_pending = false;
        if can_lose {
            self.replace::<M>(group, id);
        }
    }

    /// Starts a new node in place of one that is lost.
    pub fn replace<M: SimMachine>(&mut self, group: u32, lost: u64) {
        let replace = index_of(lost);
        match M::endpoint(lost) {
            Endpoint::Worker(_) => self.submit_task(Task::Join { group: Some(group), replace }),
            _ => self.submit_task(Task::JoinMaster { replace }),
        }
    }

    /// Whether the group still has a worker that was told to leave. Also true if the masters have no leader.
    pub fn has_leaving_member(&self, group: u32) -> bool {
        let Some(topology) = self.topology() else { return true };
        let entry = |id: u64| topology.workers.get(&index_of(id)?);
        let is_leaving = |id: u64| entry(id).is_some_and(|entry| entry.removal_reason.is_some());
        self.workers.member_ids(group).into_iter().any(is_leaving)
    }

    /// Sends a heartbeat and schedules the next one.
    fn send_heartbeat(&mut self, worker: u64) {
        let next = self.sys.between(500 * MS, 1200 * MS);
        self.sys.after(next, move |world| world.send_heartbeat(worker));
        // During recovery, always use the leader so that no worker is declared dead for contacting a
        // follower.
        let mut leader = self.masters.leader(MASTERS).map(|(node, _)| node.id);
        let fallback = self.sys.pick(&self.masters.member_ids(MASTERS));
        if leader.is_some() && self.sys.faults_enabled && self.sys.one_in(4) {
            leader = None;
        }
        let Some(master) = leader.or(fallback) else { return };
        for delay in self.sys.send(Endpoint::Worker(worker), Endpoint::Master(master)) {
            self.sys.after(delay, move |world| world.on_heartbeat(master, worker));
        }
    }

    /// Handles a heartbeat on a master and replies with that master's view of the cluster.
    fn on_heartbeat(&mut self, master: u64, worker: u64) {
        let now = self.sys.now;
        let Some((_, process)) = responsive_node(&self.masters, now, master) else { return };
        let topology = process.member.machine().publish();
        let is_leader = process.status.role == RaftRole::Leader;
        let Some(report) = self.worker_report(worker) else { return };
        let index = report.index;
        let group = report.group;
        self.operator.heartbeats.insert((master, index), (now, report));
        let view = topology.view();
        if view.epoch > self.operator.newest_view.epoch {
            self.operator.newest_view = view.clone();
        }
        self.check_routes(worker);
        // A removed member keeps running until its group has dropped it, unless the group was dissolved.
        let live_reports =
            self.operator.reports_at(now, master).filter(|(_, alive)| *alive).map(|(report, _)| report);
        let has_members = view.group(group).is_some_and(|group| !group.members.is_empty());
        let is_needed = has_members && is_still_needed(index, group, 1, live_reports).unwrap_or(true);
        let Some(node) = self.workers.0.get_mut(&worker) else { return };
        if is_leader && !is_needed && view.is_removed(index) {
            self.sys.count("removed worker stopped");
            node.stop(&mut self.sys, StopKind::Kill);
            node.removed = true;
            return;
        }
        let desired = desired_membership(&view, group);
        let outgoing = view.migrations.iter().find(|task| task.from == group).cloned();
        let incoming = view.migrations.iter().find(|task| task.to == group).cloned();
        let mut databases = view.databases.clone();
        databases.extend(self.database_settings());
        let cluster_version = self.sys.journal.lock().upgrade.cluster_version();
        let next_migration = view.next_migration_id;
        let assignments = Assignments { outgoing, incoming, next_migration, databases, cluster_version };
        for delay in self.sys.send(Endpoint::Master(master), Endpoint::Worker(worker)) {
            // Occasionally delay a view so that it arrives out of order.
            let extra_delay = if self.sys.faults_enabled && self.sys.one_in(6) {
                self.sys.between(0, 6 * SECOND)
            } else {
                0
            };
            let desired = desired.clone();
            let mut assignments = assignments.clone();
            self.sys.after(delay + extra_delay, move |world| {
                world.tamper_with_policies(&mut assignments.databases);
                world.drivers.entry(worker).or_default().assignments = assignments;
                if let Some(node) = world.workers.0.get_mut(&worker) {
                    node.job(&mut world.sys, move |process, _| {
                        process.member.set_desired_membership(desired);
                        Ok(())
                    });
                }
            });
        }
    }

    /// Builds a worker's heartbeat report.
    fn worker_report(&self, id: u64) -> Option<WorkerReport> {
        let (node, process) = self.workers.process(id)?;
        let core = process.member.core();
        let membership = core.membership();
        let published = &process.live.published;
        let indices = |ids: &[u64]| ids.iter().filter_map(|id| index_of(*id)).collect();
        Some(WorkerReport {
            cluster: "c".into(),
            index: index_of(id)?,
            group: node.group,
            uuid: node.uuid.clone(),
            state: NodeState::Open,
            role: Some(process.status.role),
            term: process.status.term,
            applied: process.member.machine().position().index,
            leader: index_of(process.status.leader),
            voters: indices(&membership.voters),
            outgoing_voters: indices(&membership.voters_outgoing),
            learners: indices(&membership.learners),
            last_index: core.last_index(),
            last_term: core.last_term(),
            incarnation: 1,
            databases: published.database_reports(),
            slots: published.slots.assigned_slots(),
            migration: self.drivers.get(&id).and_then(|driver| driver.progress(node, process)),
            last_outgoing_migration: published.control.migrations.done(),
            last_incoming_migration: published.control.migrations.received(),
            ..WorkerReport::default()
        })
    }

    /// Returns registration commands for the nodes that have restarted since they last registered.
    fn reregistrations(&self, topology: &Topology) -> Vec<TopologyCommand> {
        let workers = self.workers.0.values().filter_map(|node| node.process.as_ref());
        let workers =
            workers.map(|process| (&process.sender, process.member.config().run, &topology.workers));
        let masters = self.masters.0.values().filter_map(|node| node.process.as_ref());
        let masters =
            masters.map(|process| (&process.sender, process.member.config().run, &topology.master_nodes));
        let register =
            |(sender, Run { starts, id: run }, entries): (&Sender, Run, &BTreeMap<u32, NodeEntry>)| {
                let index = index_of(sender.id);
                let entry = entries.get(&index?).filter(|entry| entry.removal_reason.is_none())?;
                let uuid = entry.uuid.clone();
                let address = entry.address.clone();
                let data = entry.data.clone();
                let cluster = Some(sender.cluster.clone());
                let defaults = RegisterRequest::default();
                let request = RegisterRequest {
                    uuid,
                    address,
                    data,
                    start_count: starts,
                    run_id: run,
                    cluster,
                    index,
                    ..defaults
                };
                let alive = Vec::new();
                let health = GroupHealth::default();
                ((entry.start_count, entry.run_id) != (starts, run)).then_some(match sender.group {
                    MASTERS => TopologyCommand::RegisterMaster { request, alive },
                    _ => TopologyCommand::RegisterWorker { request, alive, health },
                })
            };
        workers.chain(masters).filter_map(register).collect()
    }

    /// Runs failure detection and migration planning on the leader of the masters, once per second.
    pub fn tick_masters(&mut self) {
        self.sys.after(SECOND, World::tick_masters);
        let now = self.sys.now;
        for master in self.masters.member_ids(MASTERS) {
            let Some((node, process)) = responsive_node(&self.masters, now, master) else { continue };
            if process.status.role != RaftRole::Leader {
                self.operator.last_seen.retain(|(observer, ..), _| *observer != master);
                continue;
            }
            let topology = process.member.machine().publish();
            let active = process.member.core().active(node.clock.ms(now));
            let workers = topology.workers.iter().map(|(index, entry)| (true, *index, entry));
            let masters = topology.master_nodes.iter().map(|(index, entry)| (false, *index, entry));
            let mut commands = Vec::new();
            for (is_worker, index, entry) in
                workers.chain(masters).filter(|(.., entry)| entry.removal_reason.is_none())
            {
                let id = raft_id(index);
                let contact = if is_worker {
                    self.operator.heartbeats.get(&(master, index)).map(|(at, _)| *at)
                } else {
                    (id == master || active.contains(&id)).then_some(now)
                };
                let seen = self.operator.last_seen.entry((master, is_worker, index)).or_insert(now);
                *seen = contact.map_or(*seen, |contact| contact.max(*seen));
                let dead = now - *seen > if entry.dead { LIVENESS_TIMEOUT } else { self.operator.dead_after };
                commands.extend((dead != entry.dead).then_some(if is_worker {
                    TopologyCommand::SetWorkerDead { index, dead }
                } else {
                    TopologyCommand::SetMasterDead { index, dead }
                }));
            }
            let reports = planning::collect_reports(&topology, self.operator.reports_at(now, master));
            commands.extend(planning::next_commands(&topology, &reports));
            commands.extend(self.reregistrations(&topology));
            for command in commands {
                let submit = |node: &mut Node<TopologyMachine>, sys: &mut System| {
                    node.submit(sys, Caller::Detached, command);
                };
                at(&mut self.sys, master, 0, submit);
            }
        }
    }
}

/// Returns the node if it is running and not paused.
fn responsive_node<M: SimMachine>(nodes: &Nodes<M>, now: u64, id: u64) -> Option<(&Node<M>, &Process<M>)> {
    nodes.process(id).filter(|(node, _)| node.paused_until <= now)
}
