//! What a master is asked: registrations, heartbeats, promotions; and what people ask of the slots and of those who leave: rebalance,
//! drain. Whatever changes the topology is for the master that leads; another says who that is. What it answers is
//! what would move where; groups do it by themselves.

use super::Master;
use crate::cluster::planning::{self, Plan};
use crate::cluster::topology::{
    GroupHealth, NodeEntry, RebalanceOptions, Settings, Topology, TopologyCommand, TopologyReply,
};
use crate::cluster::view::{
    DrainReply, DrainRequest, HeartbeatReply, HeartbeatRequest, PromoteReply, PromoteRequest,
    RebalanceRequest, RegisterReply, RegisterRequest, WorkerReport,
};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::handle::{Lead, TopologyHandle};
use crate::server::handler::Context;
use crate::server::node::{Node, NodeRole};
use crate::server::options::split;
use crate::server::peers::document;
use crate::server::route::Call;
use crate::server::{blocking, respond, status};
use actix_web::HttpResponse;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long a node may take to say that it is where it was.
const WHERE: Duration = Duration::from_secs(1);

/// What changes the topology: this master, while it leads.
struct Leader<'a> {
    node: &'a Node,
    master: &'a Master,
    replica: TopologyHandle,
    deadline: Instant,
}

impl<'a> Leader<'a> {
    /// Errors: `Moved` with the master that leads, `NoQuorum`.
    fn new(context: &'a Context<'_>) -> Result<Leader<'a>> {
        let (node, master) = (&**context.node, this_master(context.node)?);
        let replica = master.store.replica()?;
        match replica.lead() {
            Lead::Here => Ok(Leader { node, master, replica, deadline: context.deadline()? }),
            Lead::There(leader) => {
                let error = Error::new(
                    ErrorCode::NotLeader,
                    format!("this master is not the leader; master {leader} is"),
                );
                Err(match master.topology().master_nodes.get(&leader) {
                    Some(entry) => error.hint(format!("send the request to {}", node.url(&entry.address))),
                    None => error,
                })
            }
            Lead::Nobody => Err(Error::new(ErrorCode::NoQuorum, "the masters have no leader")
                .hint("a majority of the masters must be running; check with catstore status")),
        }
    }

    /// The same, once it has heard of everybody who is there.
    fn informed(context: &'a Context<'_>) -> Result<Leader<'a>> {
        let leader = Leader::new(context)?;
        leader.master.check_listened()?;
        Ok(leader)
    }

    /// Changes the topology, and shows the change to this node.
    async fn submit(&self, command: TopologyCommand) -> Result<TopologyReply> {
        let reply = self.replica.submit(command, self.deadline).await?;
        self.master.refresh(self.node);
        Ok(reply)
    }

    /// Changes the topology. Errors: `Conflict` if it refuses.
    async fn change(&self, command: TopologyCommand) -> Result<()> {
        match self.submit(command).await? {
            TopologyReply::Done => Ok(()),
            reply => Err(unfit(&reply)),
        }
    }

    fn plan(&self, rebalance: Option<RebalanceOptions>) -> Plan {
        planning::plan(&self.master.topology(), &self.master.hear(), rebalance)
    }
}

/// `POST /internal/register`, of a worker, and `POST /internal/register-master`.
pub async fn register(it: Call<'_>, is_master: bool) -> Result<HttpResponse> {
    let (node, master) = (it.context.node, this_master(it.context.node)?);
    let request: RegisterRequest = document(it.context).await?;
    let leader = Leader::new(it.context)?;
    let topology = master.topology();
    if !is_master {
        check_worker(node, master, &request)?;
    }
    let nodes = if is_master { &topology.master_nodes } else { &topology.workers };
    let known = nodes.iter().find(|(_, entry)| entry.uuid == request.uuid);
    let last = known.map(|(index, entry)| (*index, entry.address.clone()));
    let mut alive = if is_master { leader.replica.numbers().active } else { master.alive() };
    // A node that comes back at another address was heard of a moment ago, maybe; if its folder is not served any more where it was last,
    // it is not alive there.
    if let Some((index, last)) =
        last.filter(|(index, last)| *last != request.address && alive.contains(index))
    {
        let (node, uuid) = (Arc::clone(node), request.uuid.clone());
        if !blocking(move || Ok(status::is_served(&node, &uuid, &last, WHERE))).await? {
            alive.retain(|other| *other != index);
        }
    }
    let (run, address) = (request.run_id, request.address.clone());
    let command = if is_master {
        TopologyCommand::RegisterMaster { request, alive }
    } else {
        let lost = request.replace.and_then(|lost| topology.workers.get(&lost));
        let heard = lost.map_or_else(GroupHealth::default, |lost| master.heard(lost.group));
        TopologyCommand::RegisterWorker { request, alive, health: heard }
    };
    match leader.submit(command).await? {
        TopologyReply::Registered { index, group, note, slots, bootstrap: founds, incarnation } => {
            if !is_master {
                master.note(index, run, None);
            }
            log::info!("{} {index} registered from {address}", if is_master { "master" } else { "worker" });
            let topology = Topology::clone(&master.topology());
            let reply = RegisterReply { index, group, note, slots, bootstrap: founds, incarnation, topology };
            Ok(respond::json(&reply, false))
        }
        reply => Err(unfit(&reply)),
    }
}

/// Errors: if this master can say nothing of that worker, or not yet.
fn check_worker(node: &Node, master: &Master, request: &RegisterRequest) -> Result<()> {
    let topology = master.topology();
    if let Some(cluster) = request.cluster.as_ref().filter(|cluster| **cluster != topology.cluster) {
        return Err(another_cluster(node, &request.data, &request.address, cluster, &topology.cluster));
    }
    if !master.asked.load(Ordering::Relaxed) {
        return Err(Error::new(ErrorCode::Starting, "this master is starting").hint("retry in a moment"));
    }
    master.check_present(request.topology_version)?;
    if request.accept_data_loss {
        master.check_listened()?;
    }
    master.check_leaver(request)
}

/// `POST /internal/heartbeat`: every master takes it; the word of the one that leads counts.
pub async fn heartbeat(it: Call<'_>) -> Result<HttpResponse> {
    let master = this_master(it.context.node)?;
    let request: HeartbeatRequest = document(it.context).await?;
    let topology = master.topology();
    if topology.cluster.is_empty() {
        return Err(Error::new(
            ErrorCode::Starting,
            "this master is joining and has not received the topology yet",
        ));
    }
    if request.report.cluster != topology.cluster {
        let WorkerReport { data, address, cluster, .. } = &request.report;
        return Err(another_cluster(it.context.node, data, address, cluster, &topology.cluster));
    }
    master.check_present(request.topology_version)?;
    let index = request.report.index;
    let known = topology.workers.get(&index);
    let register =
        !known.is_some_and(|entry| entry.run_id == request.run_id && entry.uuid == request.report.uuid);
    let removed = known.is_some_and(|entry| entry.removal_reason.is_some());
    // Its group may not have heard of that yet, or may have just made it a voter: then it stays until it is let go.
    let refused = known
        .filter(|entry| removed && !master.holds_back(index, entry.group, &request.report))
        .and_then(|entry| entry.removal_reason.clone());
    if !register && !removed {
        master.note(index, request.run_id, Some(request.report));
    }
    let leads = master.leads();
    let leaders = master.view().leaders();
    it.context.node.learn_leaders(&leaders);
    let newer = (request.topology_version < topology.version()).then(|| Topology::clone(&topology));
    let incarnation = topology.version().0;
    let down = master.workers_down();
    let reply = HeartbeatReply {
        must_register: register,
        topology: newer,
        leaders,
        down,
        rejection: refused,
        is_leader: leads,
        incarnation,
    };
    Ok(respond::json(&reply, false))
}

/// `POST /internal/promote`.
pub async fn promote(it: Call<'_>) -> Result<HttpResponse> {
    let PromoteRequest { index, accept_data_loss } = document(it.context).await?;
    let leader = Leader::new(it.context)?;
    let (master, topology) = (leader.master, leader.master.topology());
    let group = worker(&topology, index)?.group;
    let entry = topology.group(group);
    let before = Some(entry.incarnation).filter(|_| entry.promoted == Some(index));
    let missing = master.promotion_loses(index, group);
    master.check_listened()?;
    let command = TopologyCommand::Promote { index, health: master.heard(group) };
    let reply = match accept_data_loss {
        true => leader.submit(command).await?,
        // Tried on a copy: whoever asks first learns whether it would be refused.
        false => (*topology).clone().apply(&command),
    };
    let TopologyReply::Promoted { group, incarnation, removed: left_behind } = reply else {
        return Err(unfit(&reply));
    };
    // A repeat of what was done already says so, and has nothing to lose.
    let repeat = before == Some(incarnation);
    let missing = if repeat { String::new() } else { missing };
    if accept_data_loss && !repeat {
        log::warn!(
            "promoted worker {index}: group {group} continues as incarnation {incarnation}; {missing}"
        );
    }
    let incarnation = Some(incarnation).filter(|_| accept_data_loss || repeat);
    Ok(respond::json(
        &PromoteReply { group, index, data_loss: missing, incarnation, removed: left_behind },
        false,
    ))
}

/// The refusal of a folder of another cluster. It has a kind of its own: what a stranger says ends nobody.
fn another_cluster(node: &Node, data: &str, worker: &str, theirs: &str, ours: &str) -> Error {
    let detail = format!("{data} belongs to cluster {theirs}, but this master belongs to cluster {ours}");
    let port = split(node.address()).1.unwrap_or_default();
    Error::new(ErrorCode::ClusterMismatch, detail).hint(format!(
        "point --master at the node's own cluster; if this master has lost its data directory, stop it, \
         start the worker, and run: catstore master {port} --recover {worker} --data EMPTY_DIR"
    ))
}

/// `POST /internal/rebalance`.
pub async fn rebalance(it: Call<'_>) -> Result<HttpResponse> {
    let request: RebalanceRequest = document(it.context).await?;
    let leader = Leader::informed(it.context)?;
    let wish = RebalanceOptions { accept_fewer_copies: request.accept_fewer_copies };
    if !request.dry_run {
        let settings = leader.master.topology().settings;
        if let Some(auto) = request.auto.filter(|auto| *auto != settings.rebalance) {
            leader.change(TopologyCommand::UpdateSettings(Settings { rebalance: auto, ..settings })).await?;
        }
        match request.auto {
            Some(false) => call_off(&leader).await?,
            _ => leader.change(TopologyCommand::Rebalance(Some(wish))).await?,
        }
    }
    let goes_on = request.dry_run || request.auto != Some(false);
    Ok(respond::json(&leader.plan(goes_on.then_some(wish)), false))
}

/// Calls off what was asked for, and every migration that can be, but not those by which groups drain.
async fn call_off(leader: &Leader<'_>) -> Result<()> {
    leader.change(TopologyCommand::Rebalance(None)).await?;
    let topology = leader.master.topology();
    let stays = |from: u32| !topology.group(from).draining;
    for order in topology.migrations.values().filter(|order| !order.switched && stays(order.from)) {
        match leader.change(TopologyCommand::CancelMigration { id: order.id }).await {
            // It has switched, or is over.
            Err(error) if error.code() == ErrorCode::Conflict => {}
            outcome => outcome?,
        }
    }
    Ok(())
}

/// `POST /internal/drain`.
pub async fn drain(it: Call<'_>) -> Result<HttpResponse> {
    let request: DrainRequest = document(it.context).await?;
    let leader = Leader::informed(it.context)?;
    let reply = match (request.group, request.index) {
        (Some(group), None) => drain_group(&leader, group, request).await?,
        (None, Some(index)) if !request.undo => drain_member(&leader, index, request.dry_run).await?,
        _ => {
            let detail = "specify either a group or a worker to drain";
            return Err(
                Error::new(ErrorCode::BadRequest, detail).hint("only the drain of a group can be undone")
            );
        }
    };
    Ok(respond::json(&reply, false))
}

async fn drain_group(leader: &Leader<'_>, group: u32, request: DrainRequest) -> Result<DrainReply> {
    let topology = leader.master.topology();
    let entry = topology.group(group);
    if entry.dissolved {
        return match request.undo {
            true => Err(Error::new(ErrorCode::Conflict, format!("group {group} was dissolved"))
                .hint("start a new worker to create a new group")),
            false => Ok(DrainReply { group, done: true, ..DrainReply::default() }),
        };
    }
    let command = TopologyCommand::DrainGroup { group, undo: request.undo };
    let then = after(&topology, &command)?;
    if !request.dry_run {
        leader.change(command).await?;
        if entry.draining == request.undo {
            let what = if request.undo { "is no longer draining" } else { "is draining" };
            log::info!("group {group} {what}");
        }
    }
    let mut plan = planning::plan(&then, &leader.master.hear(), None);
    plan.migrations.retain(|planned| planned.from == group);
    let leaves = if request.undo { Vec::new() } else { topology.members(group).collect() };
    let stays = request.dry_run && !entry.draining;
    Ok(DrainReply { group, leaving: leaves, done: request.undo, keeps_slots: stays, plan })
}

async fn drain_member(leader: &Leader<'_>, index: u32, dry_run: bool) -> Result<DrainReply> {
    let topology = leader.master.topology();
    let worker = worker(&topology, index)?;
    let group = worker.group;
    let heard = leader.master.heard(group);
    let mut reply = DrainReply { group, leaving: vec![index], ..DrainReply::default() };
    if worker.removal_reason.is_some() {
        reply.done = leader.master.counts_on(index, group, None) == Some(false);
        return Ok(reply);
    }
    let command = TopologyCommand::DrainMember { index };
    after(&topology, &command)?;
    let others = topology.members(group).any(|member| member != index);
    if others && !heard.last_entries.keys().any(|member| *member != index) {
        let detail =
            format!("no other live member of group {group} has a replica of the data on worker {index}");
        return Err(Error::new(ErrorCode::Conflict, detail).hint("catstore status shows how to restart them"));
    }
    if !dry_run {
        leader.change(command).await?;
        log::info!("worker {index} is leaving group {group}");
    }
    Ok(reply)
}

/// The topology as `command` would make it. Errors: `Conflict` if it would be refused.
fn after(topology: &Topology, command: &TopologyCommand) -> Result<Topology> {
    let mut then = topology.clone();
    match then.apply(command) {
        TopologyReply::Done => Ok(then),
        reply => Err(unfit(&reply)),
    }
}

fn worker(topology: &Topology, index: u32) -> Result<&NodeEntry> {
    topology.workers.get(&index).ok_or_else(|| {
        Error::new(ErrorCode::NotFound, format!("worker {index} does not exist"))
            .hint("run catstore status to list the workers")
    })
}

/// The error for a reply that grants nothing.
pub fn unfit(reply: &TopologyReply) -> Error {
    let TopologyReply::Rejected { detail, hint } = reply else {
        log::error!("unexpected reply to a topology command: {reply:?}");
        return Error::new(ErrorCode::UnknownOutcome, "unexpected reply to a topology command");
    };
    log::warn!("rejected: {detail}");
    let error = Error::new(ErrorCode::Conflict, detail);
    if let Some(hint) = hint { error.hint(hint) } else { error }
}

/// This master. Errors: `NotFound` on a worker.
pub fn this_master(node: &Node) -> Result<&Master> {
    match &node.member {
        NodeRole::Master(master) => Ok(master),
        NodeRole::Worker(_) => {
            let view = node.view();
            Err(Error::new(ErrorCode::NotFound, "this node is a worker, but the request needs a master")
                .hint(format!("send it to one of the masters: {}", view.masters.join(", "))))
        }
    }
}
