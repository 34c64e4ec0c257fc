//! The master's background loop.
//!
//! Every master tracks the applied topology and registers with the leader, so that the others know its
//! address. The leader also marks nodes as dead or alive, and schedules migrations.

use super::recovery::check_with_workers;
use super::{HEARTBEAT_TIMEOUT, Master, rejection_error};
use crate::api::{NodeEntry, NodeKind};
use crate::clock::Instant;
use crate::cluster::messages::RegisterRequest;
use crate::cluster::overview::is_settled;
use crate::cluster::planning::{self, Reports};
use crate::cluster::provisioning;
use crate::cluster::topology::{DatabaseCommand, Topology, TopologyCommand, TopologyReply};
use crate::error::{Error, ErrorCode, Result};
use crate::node::peers::endpoints::Identification;
use crate::node::shared::registration::is_rejection;
use crate::node::storage::Lifecycle as _;
use crate::node::storage::bootstrap::save_topology;
use crate::node::storage::topology::TopologyMachine;
use crate::parallel::parallel_map;
use crate::replica::{Leader, Replica};
use crate::telemetry::audit;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How often the applied topology is loaded.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// How often all other work is done.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a request to another master.
const PEER_TIMEOUT: Duration = Duration::from_millis(1500);

/// The state of the background loop.
pub struct ControlLoop {
    request: RegisterRequest,
    /// The version of the topology in the cache file.
    cached_version: (u64, u64),
    /// Whether the leader has accepted this process's registration.
    registered: bool,
    /// The last contact with each node, or the time at which this master became the leader, if that is later.
    workers_seen: BTreeMap<u32, Instant>,
    masters_seen: BTreeMap<u32, Instant>,
}

impl ControlLoop {
    pub fn new(request: RegisterRequest) -> ControlLoop {
        ControlLoop {
            request,
            cached_version: (0, 0),
            registered: false,
            workers_seen: BTreeMap::new(),
            masters_seen: BTreeMap::new(),
        }
    }

    /// Runs until `master` stops or is rejected.
    pub fn run(mut self, master: &Master) {
        let mut next = Instant::now();
        while !master.is_stopping() {
            master.refresh();
            self.cache_topology(master);
            if Instant::now() >= next {
                let is_forming = master.topology().forming.is_some();
                next = Instant::now() + if is_forming { Duration::ZERO } else { ROUND_INTERVAL };
                match self.round(master) {
                    Err(error) if is_rejection(&error) => {
                        *master.own_rejection.lock() = Some(error);
                        return;
                    }
                    Err(error) => log::debug!("master control loop: {error}"),
                    Ok(()) => {}
                }
            }
            std::thread::sleep(REFRESH_INTERVAL);
        }
    }

    /// Caches a changed topology, which the next start needs before it may open the store. In a server, the
    /// worker does this.
    fn cache_topology(&mut self, master: &Master) {
        let topology = master.topology();
        if !master.shared.is_server()
            && topology.version() != self.cached_version
            && let Some(info) = master.store.info()
        {
            save_topology(&info.data, &topology);
            self.cached_version = topology.version();
        }
    }

    /// Registers this master with the leader, which may be this master itself. Blocks.
    pub fn register(&mut self, master: &Master, replica: &Replica<TopologyMachine>) -> Result<()> {
        match replica.leader() {
            Leader::Local => {
                let alive = replica.stats().active;
                let command = TopologyCommand::RegisterMaster { request: self.request.clone(), alive };
                match self.submit(master, replica, command)? {
                    TopologyReply::Registered { .. } => {}
                    reply => return Err(rejection_error(&reply)),
                }
            }
            Leader::Remote(leader) => self.register_with(master, |index| index == leader)?,
            // The leader may be unable to reach this master because its address has changed.
            Leader::Unknown => self.register_with(master, |index| Some(&index) != master.index.get())?,
        }
        replica.confirm_start()?;
        self.registered = true;
        Ok(())
    }

    /// Registers with the leader among the masters that match `filter`.
    ///
    /// If other masters have moved too, the topology is outdated, so this also tries the `--join`
    /// addresses and any master addresses reported by the nodes that respond.
    fn register_with(&self, master: &Master, filter: impl Fn(u32) -> bool) -> Result<()> {
        let mut addresses = master.addresses(filter);
        if !master.shared.is_server() {
            addresses.extend(master.shared.options.peers.iter().cloned());
        }
        let discovered = Mutex::new(Vec::new());
        let attempt = |address: &str| {
            let peers = &master.shared.peers;
            let result = peers.register(NodeKind::Master, address, &self.request, PEER_TIMEOUT);
            let is_unreachable = result.as_ref().is_err_and(|error| error.code() == ErrorCode::Unreachable);
            if !is_unreachable
                && let Ok(Identification { view, info: Some(info), .. }) =
                    peers.identify(NodeKind::Master, address, PEER_TIMEOUT)
            {
                master.record_address(&info.uuid, address);
                discovered.lock().extend(view.masters);
            }
            result
        };
        let mut last = Error::new(ErrorCode::NoQuorum, "the masters have no leader");
        let mut tried = BTreeSet::from([self.request.address.clone()]);
        for _ in 0..2 {
            addresses.retain(|address| tried.insert(address.clone()));
            for result in parallel_map(&addresses, |address| attempt(address)) {
                match result {
                    Ok(_) => return Ok(()),
                    // A node of another cluster has taken over the address.
                    Err(error) if error.code() == ErrorCode::ClusterMismatch => {}
                    Err(error) if !is_rejection(&last) => last = error,
                    Err(_) => {}
                }
            }
            addresses = std::mem::take(&mut *discovered.lock());
        }
        Err(last)
    }

    fn round(&mut self, master: &Master) -> Result<()> {
        let Ok(replica) = master.store.replica() else {
            self.registered = false;
            return Ok(());
        };
        let claimant = master.claimant.lock().take();
        if claimant.is_some() {
            check_with_workers(master, claimant)?;
        }
        if replica.start_count() != self.request.start_count {
            // The store was closed and reopened.
            self.request.start_count = replica.start_count();
            self.registered = false;
        }
        let format =
            replica.raise_format(master.topology().supported_version)?.unwrap_or(self.request.format);
        if format != self.request.format {
            self.request.format = format;
            self.registered = false;
        }
        if !self.registered {
            self.register(master, &replica)?;
        }
        if replica.leader() != Leader::Local {
            self.workers_seen.clear();
            self.masters_seen.clear();
            return Ok(());
        }
        self.update_liveness(master, &replica)?;
        self.finish_forming(master, &replica)?;
        self.migrate_slots(master, &replica);
        self.advance_version(master, &replica)
    }

    fn advance_version(&self, master: &Master, replica: &Replica<TopologyMachine>) -> Result<()> {
        let before = master.topology();
        if before.can_advance_version()
            && replica.stats().outgoing.is_empty()
            && is_settled(&master.status(&[]))
        {
            self.submit(master, replica, TopologyCommand::AdvanceVersion)?;
            let version = master.topology().cluster_version;
            if version > before.cluster_version {
                audit::record(audit::CLUSTER, format_args!("the cluster version has risen to {version}"));
            }
        }
        Ok(())
    }

    fn finish_forming(&self, master: &Master, replica: &Replica<TopologyMachine>) -> Result<()> {
        let topology = master.topology();
        let stats = replica.stats();
        let voters = if stats.outgoing.is_empty() { stats.voters.len() } else { 0 };
        if topology.forming.is_some() && planning::has_formed(&topology, &master.group_reports(), voters) {
            self.submit(master, replica, TopologyCommand::FinishForming)?;
            log::info!("all peers have joined the new cluster");
        }
        Ok(())
    }

    /// Completes a copy of a cluster and drops of databases, starts migrations, records their progress, and
    /// removes displaced workers and the members of drained groups.
    fn migrate_slots(&mut self, master: &Master, replica: &Replica<TopologyMachine>) {
        let topology = master.topology();
        let mut commands = topology.complete_copy(|group| master.group_health(group));
        let reports = master.group_reports();
        let databases = provisioning::next_commands(&topology, &reports);
        commands.extend(databases.into_iter().map(TopologyCommand::Database));
        // A worker that has not reported yet is not necessarily down.
        if master.check_warmed_up().is_ok() {
            commands.extend(planning::next_commands(&topology, &reports));
            let drain = |index| TopologyCommand::DrainMember { index, accept_fewer_copies: true };
            commands.extend(master.dispensable_workers().into_iter().map(drain));
        }
        for (command, reply) in commands.iter().zip(self.submit_all(master, replica, &commands)) {
            match reply {
                Ok(TopologyReply::Rejected { detail, .. }) => {
                    log::debug!("{command:?} no longer applies: {detail}")
                }
                Ok(_) => audit::record(audit::CLUSTER, describe(&topology, &reports, command)),
                // The next round plans the command again if it is still needed.
                Err(error) => log::debug!("cannot apply {command:?}: {error}"),
            }
        }
    }

    /// Marks nodes as dead after the time in the setting `dead-after`, and as alive when they return.
    fn update_liveness(&mut self, master: &Master, replica: &Replica<TopologyMachine>) -> Result<()> {
        let topology = master.topology();
        let active = replica.stats().active;
        let is_up = |index: u32| Some(&index) == master.index.get() || active.contains(&index);
        let heartbeats: BTreeMap<u32, Instant> =
            master.heartbeats().iter().map(|(index, heartbeat)| (*index, heartbeat.received_at)).collect();
        let limit = Duration::from_millis(topology.settings.dead_after_ms);
        let workers = liveness_changes(&mut self.workers_seen, &topology.workers, limit, |index| {
            heartbeats.get(&index).copied()
        });
        let masters = liveness_changes(&mut self.masters_seen, &topology.master_nodes, limit, |index| {
            is_up(index).then(Instant::now)
        });
        let workers = workers.into_iter().map(|(index, dead)| TopologyCommand::SetWorkerDead { index, dead });
        let masters = masters.into_iter().map(|(index, dead)| TopologyCommand::SetMasterDead { index, dead });
        let commands: Vec<_> = workers.chain(masters).collect();
        for command in &commands {
            audit::record(audit::CLUSTER, describe(&topology, &Reports::new(), command));
        }
        for reply in self.submit_all(master, replica, &commands) {
            reply?;
        }
        Ok(())
    }

    /// Submits `commands` together. Each log entry contains the whole topology, so one entry per command would be
    /// too slow in a large cluster.
    fn submit_all(
        &self,
        master: &Master,
        replica: &Replica<TopologyMachine>,
        commands: &[TopologyCommand],
    ) -> Vec<Result<TopologyReply>> {
        let replies = replica.submit_all_blocking(commands.iter().cloned(), Instant::now() + COMMAND_TIMEOUT);
        master.refresh();
        replies.into_iter().map(|reply| reply?).collect()
    }

    fn submit(
        &self,
        master: &Master,
        replica: &Replica<TopologyMachine>,
        command: TopologyCommand,
    ) -> Result<TopologyReply> {
        let reply = replica.submit_blocking(command, Instant::now() + COMMAND_TIMEOUT);
        master.refresh();
        reply?
    }
}

/// Updates `seen` from `last_contact`, and returns the nodes whose `dead` flag must change, with the new
/// value.
fn liveness_changes(
    seen: &mut BTreeMap<u32, Instant>,
    nodes: &BTreeMap<u32, NodeEntry>,
    limit: Duration,
    last_contact: impl Fn(u32) -> Option<Instant>,
) -> Vec<(u32, bool)> {
    let mut changes = Vec::new();
    for (index, entry) in nodes.iter().filter(|(_, entry)| entry.removal_reason.is_none()) {
        let last = seen.entry(*index).or_insert_with(Instant::now);
        *last = last_contact(*index).map_or(*last, |at| at.max(*last));
        let dead = last.elapsed() > if entry.dead { HEARTBEAT_TIMEOUT } else { limit };
        if dead != entry.dead {
            changes.push((*index, dead));
        }
    }
    changes
}

/// Describes a topology change that the leader made on its own, for the log.
fn describe(topology: &Topology, reports: &Reports, command: &TopologyCommand) -> String {
    let liveness = |dead| if dead { "has been absent for longer than dead-after" } else { "is back" };
    match command {
        TopologyCommand::StartMigration { from, to, slots } => {
            format!(
                "migrating {} from group {from} to group {to}",
                planning::describe_slots(topology, reports, slots)
            )
        }
        TopologyCommand::MigrationSwitched { id } => format!("migration {id}: the target now owns the slots"),
        TopologyCommand::MigrationDone { id, aborted: false } => format!("migration {id} finished"),
        TopologyCommand::MigrationDone { id, aborted: true } => format!("migration {id} was aborted"),
        TopologyCommand::DrainMember { index, .. } => {
            format!("removing {} from its group", topology.label(*index))
        }
        TopologyCommand::Promote { index, .. } => {
            format!("continuing from the snapshot of {}", topology.label(*index))
        }
        TopologyCommand::CancelMigration { id } => format!("cancelling migration {id}"),
        TopologyCommand::Rebalance(Some(_)) => "rebalancing, because there is a new group".to_owned(),
        TopologyCommand::Rebalance(None) => "rebalancing finished".to_owned(),
        TopologyCommand::SetWorkerDead { index, dead } => {
            format!("{} {}", topology.label(*index), liveness(*dead))
        }
        TopologyCommand::SetMasterDead { index, dead } => format!("master {index} {}", liveness(*dead)),
        TopologyCommand::Database(DatabaseCommand::FinishDrop { number, .. }) => {
            format!("database {} has been dropped", topology.database_label(*number))
        }
        TopologyCommand::Database(DatabaseCommand::Supersede { number, .. }) => format!(
            "the latest settings of database {} were lost; it has earlier ones, without eviction",
            topology.database_label(*number)
        ),
        TopologyCommand::Database(DatabaseCommand::EndTemporaryPin { number }) => {
            format!("database {} has moved, and is no longer pinned", topology.database_label(*number))
        }
        other => format!("topology change: {other:?}"),
    }
}
