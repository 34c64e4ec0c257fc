//! Requests to a master: registrations and heartbeats from nodes, and promote, rebalance and drain from
//! operators.
//!
//! Only the leader changes the topology; a follower replies with the leader's address. Rebalance and drain
//! return a plan immediately, and the groups carry it out in the background.

use super::{Master, rejection_error};
use crate::api::{
    ClusterSettings, DrainReply, DrainRequest, NodeEntry, NodeKind, Plan, PromoteReply, PromoteRequest,
    Quarantine, RebalanceRequest, RemovalReason, WorkerReport,
};
use crate::clock::Instant;
use crate::cluster::messages::{HeartbeatReply, HeartbeatRequest, RegisterReply, RegisterRequest};
use crate::cluster::planning;
use crate::cluster::topology::{
    GroupHealth, RebalanceOptions, SettingsChange, Topology, TopologyCommand, TopologyReply,
};
use crate::error::{Error, ErrorCode, Result};
use crate::limits::blocking;
use crate::node::config::address;
use crate::node::shared::registration::is_served_elsewhere;
use crate::node::storage::Handle;
use crate::node::storage::topology::TopologyMachine;
use crate::replica::Leader;
use crate::telemetry::audit;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for a reply from a node's previous address.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle for changing the topology, available only while this master is the leader.
pub(super) struct LeadingMaster<'a> {
    master: &'a Master,
    replica: Handle<TopologyMachine>,
    deadline: Instant,
}

impl<'a> LeadingMaster<'a> {
    /// Fails with `NotLeader` or `NoQuorum` unless this master is the leader, and with `Starting` during startup.
    pub(super) fn new(master: &'a Master, deadline: Instant) -> Result<LeadingMaster<'a>> {
        let replica = master.store.replica().map_err(own_failure)?;
        match replica.leader() {
            Leader::Local => master.check_started().map(|()| LeadingMaster { master, replica, deadline }),
            Leader::Remote(leader) => {
                let error = Error::new(
                    ErrorCode::NotLeader,
                    format!("this master is not the leader; master {leader} is"),
                );
                Err(match master.topology().master_nodes.get(&leader) {
                    Some(entry) => {
                        error.hint(format!("send the request to {}", master.shared.url(&entry.address)))
                    }
                    None => error,
                })
            }
            Leader::Unknown => Err(Error::new(ErrorCode::NoQuorum, "the masters have no leader")
                .hint("a majority of the masters must be running; check with `catstore status`")),
        }
    }

    /// Like [`Self::new`], but also requires that every live worker has had time to report.
    fn warmed_up(master: &'a Master, deadline: Instant) -> Result<LeadingMaster<'a>> {
        let leader = LeadingMaster::new(master, deadline)?;
        leader.master.check_warmed_up()?;
        Ok(leader)
    }

    /// Submits a command, and makes its result visible on this node.
    async fn submit(&self, command: TopologyCommand) -> Result<TopologyReply> {
        let reply = self.replica.submit(command, self.deadline).await.map_err(own_failure)??;
        self.master.refresh();
        Ok(reply)
    }

    /// Like [`Self::submit`], but turns a rejection into a `Conflict` error.
    pub(super) async fn change(&self, command: TopologyCommand) -> Result<()> {
        match self.submit(command).await? {
            TopologyReply::Done => Ok(()),
            reply => Err(rejection_error(&reply)),
        }
    }

    /// Returns this master and the masters that have responded to it recently.
    fn live_masters(&self) -> Vec<u32> {
        self.replica.stats().active.into_iter().chain(self.master.index.get().copied()).collect()
    }

    fn plan(&self, rebalance: Option<RebalanceOptions>) -> Plan {
        planning::plan(&self.master.topology(), &self.master.group_reports(), rebalance)
    }
}

/// Converts an error of this master's replica for a caller, which would take the code of a quarantine for a verdict on
/// its own directory.
fn own_failure(error: Error) -> Error {
    if Quarantine::of(&error).is_none() {
        return error;
    }
    Error::new(ErrorCode::Closed, format!("this master has stopped: {}", error.detail()))
        .hint("use another master")
}

/// Registers a new or restarted node.
pub async fn register(
    master: &Master,
    role: NodeKind,
    mut request: RegisterRequest,
    deadline: Instant,
) -> Result<RegisterReply> {
    let is_master = role == NodeKind::Master;
    let leader = LeadingMaster::new(master, deadline)?;
    let topology = master.topology();
    if let Some(cluster) = request.cluster.as_ref().filter(|cluster| **cluster != topology.cluster) {
        return Err(cluster_mismatch(master, &request.data, &request.address, cluster, &topology.cluster));
    }
    master.check_not_stale(&request.address, request.topology_version)?;
    if !is_master {
        check_worker(master, &request)?;
        let named = topology.find_replaced_by_name(&request).map_err(|reply| rejection_error(&reply))?;
        request.replace = request.replace.or(named);
    }
    let nodes = if is_master { &topology.master_nodes } else { &topology.workers };
    let has_its_address =
        |entry: &NodeEntry| entry.address == request.address && entry.removal_reason.is_none();
    if request.server_group.is_some() || nodes.values().any(has_its_address) {
        check_address_leads_to_sender(master, &request).await?;
    }
    let mut alive = if is_master { leader.live_masters() } else { master.live_workers() };
    let departed = departed_node(master, role, nodes, &alive, &request).await?;
    alive.retain(|index| Some(*index) != departed);
    let RegisterRequest { run_id, address, quarantine, .. } = request.clone();
    let is_server = request.server_group.is_some();
    let command = if is_master {
        TopologyCommand::RegisterMaster { request, alive }
    } else {
        let lost = topology.replaced_worker(&request).and_then(|lost| topology.workers.get(&lost));
        let mut health = lost.map_or_else(GroupHealth::default, |lost| master.group_health(lost.group));
        health.empty.extend(master.wiped_servers().into_iter().filter(|index| !alive.contains(index)));
        // A member that has not reported yet is not necessarily lost.
        let is_silent = |index| !alive.contains(&index) && Some(index) != departed;
        if lost.is_some_and(|lost| topology.members(lost.group).any(is_silent)) {
            master.check_warmed_up()?;
        }
        // A rejection is final, so it must not rest on reports from before the loss: they may show a membership change
        // that has ended since. All members report again before the lost worker's last heartbeat expires.
        let seems_stuck = |group| {
            topology.members(group).any(|index| alive.contains(&index))
                && !topology.has_majority(group, &health, departed)
        };
        if let Some(group) =
            lost.map(|lost| lost.group).filter(|group| departed.is_some() && seems_stuck(*group))
        {
            let detail = format!("group {group} has just lost a member, and the others have yet to report");
            return Err(Error::new(ErrorCode::Starting, detail).hint("retry in 5 seconds"));
        }
        TopologyCommand::RegisterWorker { request, alive, health }
    };
    match leader.submit(command).await? {
        TopologyReply::Registered { index, group, note, slots, bootstrap, incarnation } => {
            if !is_master {
                master.record_heartbeat(index, run_id, None);
            }
            let topology = Topology::clone(&master.topology());
            let event = match (nodes.get(&index), quarantine) {
                (None, _) => Some("joined".to_owned()),
                (Some(before), Some(reason)) if before.quarantine.is_none() => {
                    Some(format!("was found {}", reason.as_str()))
                }
                (Some(before), _) => (before.run_id != run_id).then(|| "started".to_owned()),
            };
            // The worker of a server speaks for both roles.
            if let Some(event) = event
                && !(is_master && is_server)
            {
                let label = if is_master { format!("master {index}") } else { topology.label(index) };
                audit::record(audit::CLUSTER, format_args!("{label} {event} at {address}"));
            }
            Ok(RegisterReply { index, group, note, slots, bootstrap, incarnation, topology })
        }
        reply => Err(rejection_error(&reply)),
    }
}

/// Fails with `NotReady` unless the sender of `request` answers at its address. Otherwise it may have the
/// settings or the disk of a member that is only restarting.
async fn check_address_leads_to_sender(master: &Master, request: &RegisterRequest) -> Result<()> {
    if request.instance_id == master.shared.instance_id {
        return Ok(());
    }
    let shared = Arc::clone(&master.shared);
    let address = request.address.clone();
    let problem = match blocking(move || shared.peers.announcement(&address, IDENTIFY_TIMEOUT)).await {
        Ok(announcement) if announcement.instance_id == request.instance_id => return Ok(()),
        Ok(_) => "another process answers there".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Error::new(
        ErrorCode::NotReady,
        format!("the name {} does not lead to this node: {problem}", request.address),
    )
    .hint("wait for DNS, or choose another name with --advertise"))
}

/// Returns the node, if any, that is in `alive` because it was heard recently, but whose process has given way to
/// the one that sent `request`.
async fn departed_node(
    master: &Master,
    role: NodeKind,
    nodes: &BTreeMap<u32, NodeEntry>,
    alive: &[u32],
    request: &RegisterRequest,
) -> Result<Option<u32>> {
    let shared = Arc::clone(&master.shared);
    let uuid = request.uuid.clone();
    let sender = request.instance_id;
    let known = nodes.iter().find(|(_, entry)| entry.uuid == uuid);
    let is_replaced = |entry: &NodeEntry| entry.address == request.address && entry.removal_reason.is_none();
    let previous = known.or_else(|| nodes.iter().find(|(_, entry)| is_replaced(entry)));
    let Some((&index, entry)) = previous.filter(|(index, _)| alive.contains(index)) else { return Ok(None) };
    let address = entry.address.clone();
    let has_moved = entry.address != request.address;
    let has_departed = match known {
        Some(_) if !has_moved => false,
        // The node has restarted at a new address, unless its data directory is still served at the previous one.
        Some(_) => {
            blocking(move || {
                Ok(!is_served_elsewhere(&shared, role, &uuid, sender, &address, IDENTIFY_TIMEOUT))
            })
            .await?
        }
        // A new node has taken over the address, and answers there.
        None => true,
    };
    Ok(has_departed.then_some(index))
}

/// Fails if this master is unable, or not yet ready, to decide on the worker's registration.
fn check_worker(master: &Master, request: &RegisterRequest) -> Result<()> {
    if request.accept_data_loss {
        master.check_warmed_up()?;
    }
    master.check_not_departing(request)
}

/// Records a heartbeat. Every master records heartbeats, but only the leader's reply is authoritative.
pub fn heartbeat(master: &Master, request: HeartbeatRequest) -> Result<HeartbeatReply> {
    let topology = master.topology();
    if topology.cluster.is_empty() {
        return Err(Error::new(
            ErrorCode::Starting,
            "this master is joining and has not received the topology yet",
        ));
    }
    if request.report.cluster != topology.cluster {
        let WorkerReport { data, address, cluster, .. } = &request.report;
        return Err(cluster_mismatch(master, data, address, cluster, &topology.cluster));
    }
    master.check_not_stale(&request.report.address, request.topology_version)?;
    let index = request.report.index;
    let known = topology.workers.get(&index);
    let must_register =
        !known.is_some_and(|entry| entry.run_id == request.run_id && entry.uuid == request.report.uuid);
    let removed = known.is_some_and(|entry| entry.removal_reason.is_some());
    let rejection = known.and_then(|entry| master.rejection(index, entry, &request.report));
    // Nobody can register without a leader, and that is when an operator needs the reports most.
    let stands_for = |entry: &&NodeEntry| {
        !must_register
            || entry.uuid == request.report.uuid
                && entry.address == request.report.address
                && !master.has_quorum()
    };
    if !removed && let Some(entry) = known.filter(stands_for) {
        master.record_heartbeat(index, entry.run_id, Some(request.report));
    }
    let is_leader = master.is_leader();
    let liveness = master.liveness();
    let (leaders, voters, alive) = if request.liveness_tag == Some(liveness.tag) {
        Default::default()
    } else {
        (liveness.leaders.clone(), liveness.voters.clone(), liveness.alive.clone())
    };
    let is_behind = request.topology_version < topology.version();
    let topology_delta = if is_behind && request.accepts_delta {
        master.deltas.lock().delta_since(request.topology_version)
    } else {
        None
    };
    Ok(HeartbeatReply {
        liveness_tag: Some(liveness.tag),
        must_register,
        topology: (is_behind && topology_delta.is_none()).then(|| Topology::clone(&topology)),
        topology_delta,
        leaders,
        voters,
        alive,
        rejection,
        is_drained: known.is_some_and(|entry| entry.removal_reason == Some(RemovalReason::Drained)),
        is_displaced: known.is_some_and(|entry| entry.displaced),
        is_leader,
        incarnation: topology.version().0,
    })
}

/// Restarts a group from one worker's replica. Without `accept_data_loss`, this is a dry run.
pub async fn promote(master: &Master, request: PromoteRequest, deadline: Instant) -> Result<PromoteReply> {
    let PromoteRequest { index, accept_data_loss } = request;
    let leader = LeadingMaster::new(master, deadline)?;
    let topology = master.topology();
    let group = worker(&topology, index)?.group;
    let entry = topology.group(group);
    let before = (entry.promoted == Some(index)).then_some(entry.incarnation);
    let data_loss = master.promotion_loss(index, group);
    master.check_warmed_up()?;
    let command = TopologyCommand::Promote { index, health: master.group_health(group) };
    let reply = if accept_data_loss {
        leader.submit(command).await?
    } else {
        // The dry run also reports whether the promotion would be rejected.
        (*topology).clone().apply(&command)
    };
    let TopologyReply::Promoted { group, incarnation, removed } = reply else {
        return Err(rejection_error(&reply));
    };
    // Repeating a completed promotion loses nothing.
    let is_repeat = before == Some(incarnation) && removed.is_empty();
    let data_loss = if is_repeat { String::new() } else { data_loss };
    if accept_data_loss && !is_repeat {
        let label = topology.label(index);
        audit::record(audit::CLUSTER, format_args!("promoted {label} in group {group}; {data_loss}"));
    }
    let incarnation = (accept_data_loss || is_repeat).then_some(incarnation);
    Ok(PromoteReply { group, index, data_loss, incarnation, removed })
}

/// Returns the error for a data directory that belongs to another cluster. The code is not `Conflict`, so that a
/// worker does not exit when another cluster's master takes over one of the worker's cached master addresses.
fn cluster_mismatch(master: &Master, data: &str, worker: &str, theirs: &str, ours: &str) -> Error {
    let detail = format!("{data} belongs to cluster {theirs}, but this master belongs to cluster {ours}");
    let port = address::split(master.shared.address()).1.unwrap_or_default();
    Error::new(ErrorCode::ClusterMismatch, detail).hint(format!(
        "point --master at the node's own cluster; if this master has lost its data directory, stop it, \
         start the worker, and run: catstore master {port} --recover {worker} --data EMPTY_DIR"
    ))
}

/// Changes the settings, and returns the version of the topology that has them.
pub async fn change_settings(
    master: &Master,
    change: SettingsChange,
    deadline: Instant,
) -> Result<(u64, u64)> {
    let leader = LeadingMaster::new(master, deadline)?;
    leader.change(TopologyCommand::UpdateSettings(change)).await?;
    Ok(leader.master.topology().version())
}

/// Applies the operator's `change`, and returns all settings.
pub async fn configure(
    master: &Master,
    change: ClusterSettings,
    deadline: Instant,
) -> Result<ClusterSettings> {
    change_settings(master, SettingsChange::Operator(change), deadline).await?;
    if change.rebalance == Some(false) {
        cancel_rebalance(&LeadingMaster::new(master, deadline)?).await?;
    }
    Ok(master.topology().settings.describe())
}

/// Starts a rebalance, and returns the plan.
pub async fn rebalance(master: &Master, request: RebalanceRequest, deadline: Instant) -> Result<Plan> {
    let leader = LeadingMaster::warmed_up(master, deadline)?;
    let options = RebalanceOptions { accept_fewer_copies: request.accept_fewer_copies };
    if !request.dry_run {
        leader.change(TopologyCommand::Rebalance(Some(options))).await?;
    }
    Ok(leader.plan(Some(options)))
}

/// Cancels the requested rebalance and every migration that has not yet switched slot ownership, except those that
/// the operator has ordered.
async fn cancel_rebalance(leader: &LeadingMaster<'_>) -> Result<()> {
    leader.change(TopologyCommand::Rebalance(None)).await?;
    let topology = leader.master.topology();
    for task in topology.migrations.values().filter(|task| !task.switched && !topology.is_ordered(task)) {
        match leader.change(TopologyCommand::CancelMigration { id: task.id }).await {
            // The migration has switched or finished in the meantime.
            Err(error) if error.code() == ErrorCode::Conflict => {}
            outcome => outcome?,
        }
    }
    Ok(())
}

/// Starts draining a group or a worker, or reports the progress.
pub async fn drain(master: &Master, request: DrainRequest, deadline: Instant) -> Result<DrainReply> {
    let leader = LeadingMaster::warmed_up(master, deadline)?;
    match (request.group, request.index) {
        (Some(group), None) => drain_group(&leader, group, request).await,
        (None, Some(index)) if !request.undo => drain_member(&leader, index, request).await,
        _ => {
            let detail = "specify either a group or a worker to drain";
            Err(Error::new(ErrorCode::BadRequest, detail).hint("only the drain of a group can be undone"))
        }
    }
}

async fn drain_group(leader: &LeadingMaster<'_>, group: u32, request: DrainRequest) -> Result<DrainReply> {
    let topology = leader.master.topology();
    if !topology.group_ids().contains(&group) {
        return Err(Error::new(ErrorCode::NotFound, format!("group {group} does not exist"))
            .hint("run `catstore status` to list the groups"));
    }
    let entry = topology.group(group);
    if entry.dissolved {
        return if request.undo {
            Err(Error::new(ErrorCode::Conflict, format!("group {group} was dissolved"))
                .hint("start a new worker to create a new group"))
        } else {
            Ok(DrainReply { group, done: true, ..DrainReply::default() })
        };
    }
    let command = TopologyCommand::DrainGroup { group, undo: request.undo };
    let after = simulate(&topology, &command)?;
    let reports = leader.master.group_reports();
    if !request.undo && !entry.draining {
        planning::check_drain(&after, &reports, group)?;
    } else if !request.undo && topology.migrations.is_empty() {
        let hint =
            format!("the drain continues once there is room; to end it, run `catstore drain cancel {group}`");
        planning::check_drain(&after, &reports, group).map_err(|error| error.hint(hint))?;
    }
    if !request.dry_run {
        leader.change(command).await?;
        if entry.draining == request.undo {
            let what = if request.undo { "is no longer draining" } else { "is draining" };
            log::info!("group {group} {what}");
        }
    }
    let mut plan = planning::plan(&after, &reports, None);
    plan.migrations.retain(|planned| planned.from == group);
    plan.obstacles.retain(|obstacle| obstacle.group == group);
    let leaving = if request.undo { Vec::new() } else { topology.members(group).collect() };
    let keeps_slots = request.dry_run && !entry.draining;
    Ok(DrainReply { group, leaving, done: request.undo, keeps_slots, plan })
}

async fn drain_member(leader: &LeadingMaster<'_>, index: u32, request: DrainRequest) -> Result<DrainReply> {
    let DrainRequest { dry_run, accept_fewer_copies, .. } = request;
    let topology = leader.master.topology();
    let worker = worker(&topology, index)?;
    let group = worker.group;
    let health = leader.master.group_health(group);
    let mut reply = DrainReply { group, leaving: vec![index], ..DrainReply::default() };
    let label = topology.label(index);
    let command = TopologyCommand::DrainMember { index, accept_fewer_copies };
    if worker.removal_reason.is_some() {
        // A promotion leaves the master of a lost server behind.
        if !dry_run {
            leader.change(command).await?;
        }
        reply.done = leader.master.is_needed(index, group, None) == Some(false);
        return Ok(reply);
    }
    let has_others = topology.members(group).any(|member| member != index);
    if has_others && !health.last_entries.keys().any(|member| *member != index) {
        let detail = format!("no other live member of group {group} has a replica of the data on {label}");
        return Err(Error::new(ErrorCode::Conflict, detail)
            .hint("run `catstore status` to see which members are missing, and why"));
    }
    // The worker would be shown as removed while its data may still be needed to restore the quorum.
    if has_others && !topology.has_majority(group, &health, None) {
        let detail = format!("group {group} has no quorum, so {label} cannot leave it");
        return Err(Error::new(ErrorCode::Conflict, detail)
            .hint("run `catstore status` to see which members are missing, and why"));
    }
    simulate(&topology, &command)?;
    if !dry_run {
        leader.change(command).await?;
        audit::record(audit::CLUSTER, format_args!("{label} is leaving group {group}"));
    }
    Ok(reply)
}

/// Returns the topology that `command` would produce, or `Conflict` if it would be rejected.
pub(super) fn simulate(topology: &Topology, command: &TopologyCommand) -> Result<Topology> {
    let mut after = topology.clone();
    match after.apply(command) {
        TopologyReply::Done => Ok(after),
        reply => Err(rejection_error(&reply)),
    }
}

fn worker(topology: &Topology, index: u32) -> Result<&NodeEntry> {
    topology.workers.get(&index).ok_or_else(|| {
        Error::new(ErrorCode::NotFound, format!("worker {index} does not exist"))
            .hint("run `catstore status` to list the workers")
    })
}
