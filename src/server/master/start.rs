//! How a master starts: it founds a cluster, joins one (`--join`), or goes on with its folder; and what it does by itself from
//! then on ([`Watch`]).
//!
//! When all masters have lost their disks, what the workers know is gathered ([`survey`]), and a new master begins with the
//! topology that comes of it. Masters of the past, whose folder was lost for the others or is an old copy, end when they
//! hear of workers that know more ([`check_with_workers`]).

use super::requests::unfit;
use super::{ALIVE, Master};
use crate::cluster::membership::raft_id;
use crate::cluster::planning;
use crate::cluster::topology::{
    NodeEntry, RecoveredTopology, Settings, Topology, TopologyCommand, TopologyReply, recover,
};
use crate::cluster::view::{ClusterView, RecoveryReport, RegisterReply, RegisterRequest};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::handle::{Lead, TopologyHandle};
use crate::replica::{DataDir, Role, bootstrap_master, holds_stores, join_master, recover_master};
use crate::server::node::{Event, Node, NodeRole};
use crate::server::options::{MasterOptions, advertised};
use crate::server::peers::HttpWire;
use crate::server::worker::{introduce, refuses, registration};
use crate::server::{random, runtime, spawn, status};
use crate::system::parallel_map;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// How long a master that joins waits for its copy of the topology.
const JOIN: Duration = Duration::from_secs(30);
/// How long a master that knows others waits for their word before it serves.
const KNOWN: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(100);

/// Starts the master; returns its ready line. Blocks.
pub fn start(node: &Arc<Node>, options: &MasterOptions, port: u16) -> Result<String> {
    let NodeRole::Master(master) = &node.member else { return Err(node.no_worker()) };
    let own = advertised(&options.node, port, options.join.first().map(String::as_str));
    node.check_certificate(&own, 0)?;
    let mut folder = DataDir::open(&options.node.data, Role::Master)?;
    let fresh = random()?;
    node.settle(&own, &folder, fresh);
    let run = folder.record_start(fresh)?;
    master.store.run.store(run, Ordering::Relaxed);
    if folder.is_bootstrapped() {
        check_cluster(node, &options.join, &folder)?;
    }
    if let Some(recovered) = &options.recovered {
        check_empty(options, folder.is_bootstrapped())?;
        begin_recovered(&mut folder, recovered, &own, master)?;
    } else if options.join.is_empty() || folder.is_bootstrapped() {
        bootstrap_master(&mut folder, &own, &master.store.options)?;
    } else {
        const HINT: &str =
            "pass the address of a running master to --join, or omit --join to create a new cluster";
        if options.join.iter().all(|master| *master == own) {
            let detail = format!("the master at {own} cannot join itself");
            return Err(Error::new(ErrorCode::Usage, detail).hint(HINT));
        }
        let request =
            RegisterRequest { replace: options.replace, ..registration(node, run, folder.identity()) };
        let reply = introduce(node, "/internal/register-master", &options.join, &request, HINT)?;
        folder.confirm_start()?;
        join_master(&mut folder, &reply, &master.store.options)?;
    }
    let identity = folder.identity().clone();
    if let Some(index) = identity.index {
        // Set once: start runs once per process.
        let _ = master.index.set(index);
        node.wire.speak_from(raft_id(index), &own);
    }
    master.store.start(folder)?;
    master.refresh(node);
    check_with_workers(node, master)?;
    master.asked.store(true, Ordering::Relaxed);
    let starts = master.store.starts.load(Ordering::Relaxed);
    let request = RegisterRequest { start_count: starts, ..registration(node, run, &identity) };
    let mut watch = Watch::new(Arc::clone(node), request, options.clone())?;
    wait_until_known(node, master, &mut watch)?;
    spawn("master", move || watch.run())?;
    Ok(format!("ready master at {} data {}", node.url(&own), node.data()))
}

/// Makes this master the first of a recovered topology.
fn begin_recovered(
    folder: &mut DataDir,
    recovered: &RecoveredTopology,
    own: &str,
    master: &Master,
) -> Result<()> {
    let mut topology = recovered.topology.clone();
    let identity = folder.identity();
    let entry = NodeEntry {
        uuid: identity.uuid.clone(),
        address: own.to_owned(),
        data: folder.path().display().to_string(),
        start_count: identity.start_count,
        run_id: master.store.run.load(Ordering::Relaxed),
        ..NodeEntry::default()
    };
    let index = topology.next_master_index;
    topology.next_master_index += 1;
    topology.masters = vec![own.to_owned()];
    topology.master_nodes.insert(index, entry);
    recover_master(folder, &topology, index, &master.store.options)?;
    log::warn!("recovered the topology; starting master incarnation {}", topology.incarnation);
    Ok(())
}

/// A folder that has its place already may be told to join its own masters, and no others. Those that do not answer
/// say nothing against it.
fn check_cluster(node: &Node, join: &[String], folder: &DataDir) -> Result<()> {
    let own = folder.identity().cluster.clone().unwrap_or_default();
    for master in join {
        let Ok(view) = node.wire.get::<ClusterView>(master, "/cluster", KNOWN) else { continue };
        if !view.cluster.is_empty() && own != view.cluster {
            let detail = format!(
                "{} belongs to cluster {own}, but {master} belongs to cluster {}",
                node.data(),
                view.cluster
            );
            return Err(Error::new(ErrorCode::Conflict, detail)
                .hint("use a different --data to add a master to that cluster, or omit --join"));
        }
    }
    Ok(())
}

/// A lone master registers itself at once. One of several waits a moment for the leader's word, so that an old copy of a
/// folder is refused before it serves; one that joins waits for its copy of the topology.
fn wait_until_known(node: &Node, master: &Master, watch: &mut Watch) -> Result<()> {
    let replica = master.store.replica()?;
    let joins = replica.topology_here()?.epoch == 0;
    let deadline = Instant::now() + if joins { JOIN } else { KNOWN };
    loop {
        if let Some(error) = replica.failure() {
            return Err(error);
        }
        if *node.stopping.borrow() {
            return Err(Error::new(ErrorCode::Closed, "this master is stopping"));
        }
        master.refresh(node);
        let here = replica.topology_here()?;
        let alone = here.master_indices().count() <= 1 && !joins;
        if here.epoch > 0 {
            match watch.register(master, &replica) {
                Ok(()) => return Ok(()),
                Err(error) if refuses(&error) => return Err(error),
                Err(error) => log::debug!("registration failed: {error}"),
            }
        }
        if Instant::now() > deadline && !alone {
            let late = Error::new(
                ErrorCode::Unreachable,
                "timed out waiting for the topology from the leading master",
            )
            .hint("restart this master with the same options");
            return if joins { Err(late) } else { Ok(()) };
        }
        std::thread::sleep(PAUSE);
    }
}

/// How long a node that is asked what it knows may take.
const CALL: Duration = Duration::from_secs(3);
/// The same, where a start waits for it, or other work.
const WORD: Duration = Duration::from_millis(700);
/// The masters' incarnation is raised by up to so much, so that two recoveries at once choose different ones.
const STEPS: u64 = 1000;

/// Asks the workers that `options` names, and all others that those know, and builds a topology of what they say. It
/// changes nothing anywhere.
///
/// Errors: `Conflict` if this folder has a topology, a master of the cluster lives, or the answers do not fit together;
/// `Unreachable` if one that was named does not answer.
pub fn survey(options: &MasterOptions) -> Result<RecoveredTopology> {
    options.node.check()?;
    check_empty(options, holds_stores(&options.node.data)?)?;
    let wire = HttpWire::new(&options.node);
    let told = gather(&options.recover, &wire)?;
    let masters: BTreeSet<&String> = told.iter().flat_map(|reply| &reply.topology.masters).collect();
    let masters: Vec<&String> = masters.into_iter().collect();
    let views = parallel_map(&masters, |master| wire.get::<ClusterView>(master, "/cluster", CALL));
    let ours = |view: &ClusterView| told.iter().all(|reply| reply.report.cluster == view.cluster);
    let is_master = |address: &str| told.iter().all(|reply| reply.report.address != address);
    for (master, view) in masters.iter().zip(views) {
        if is_master(master) && view.is_ok_and(|view| ours(&view)) {
            return Err(Error::new(ErrorCode::Conflict, format!("the master at {master} is running")).hint(
                "join it with --join; if a majority of the masters is permanently lost, stop the remaining \
                 ones before recovering",
            ));
        }
    }
    recover(&told, 1 + random()? % STEPS)
}

/// Refuses a folder with stores: what a master holds is never replaced by what others guess of it.
pub fn check_empty(options: &MasterOptions, holds_stores: bool) -> Result<()> {
    if !holds_stores {
        return Ok(());
    }
    let data = options.node.data.display();
    Err(Error::new(
        ErrorCode::Conflict,
        format!("cannot recover into {data}: it already contains a topology"),
    )
    .hint("start this master without --recover, or recover into an empty --data directory"))
}

/// Asks `named`, who have to answer, then whoever the answers name.
fn gather(named: &[String], wire: &HttpWire) -> Result<Vec<RecoveryReport>> {
    let mut asked: BTreeSet<String> = BTreeSet::new();
    let mut told: Vec<RecoveryReport> = Vec::new();
    let mut next: Vec<String> = named.to_vec();
    while !next.is_empty() {
        let answers =
            parallel_map(&next, |address| wire.get::<RecoveryReport>(address, "/internal/facts", CALL));
        for (address, answer) in next.iter().zip(answers) {
            match answer {
                // One worker may have two addresses.
                Ok(reply) if told.iter().any(|other| other.run_id == reply.run_id) => {}
                Ok(reply) => told.push(reply),
                Err(error) if named.contains(address) => {
                    return Err(Error::new(error.code(), format!("{address}: {}", error.detail())).hint(
                        "--recover needs the addresses of running workers; workers keep serving \
                             without a master",
                    ));
                }
                Err(error) => log::debug!("{address}: {error}"),
            }
        }
        asked.extend(next);
        let known: BTreeSet<String> = told.iter().flat_map(|reply| workers(&reply.topology)).collect();
        next = known.difference(&asked).cloned().collect();
    }
    Ok(told)
}

/// The addresses of the workers.
fn workers(topology: &Topology) -> Vec<String> {
    let there = topology.workers.values().filter(|entry| entry.removal_reason.is_none());
    there.map(|entry| entry.address.clone()).collect()
}

/// Asks the workers, where they are registered, whether they know more than this master; and where this master was, and
/// where theirs are, whether its folder is served there. Blocks. Errors: `Conflict` if so.
///
/// What workers know comes from a topology in which everything was agreed on. So a master that leads and has less is an old
/// copy: it knows nothing of who was removed or joined since. One that does not lead may be late.
pub fn check_with_workers(node: &Node, master: &Master) -> Result<()> {
    let topology = master.topology();
    let addresses = workers(&topology);
    let told =
        parallel_map(&addresses, |address| node.wire.get::<RecoveryReport>(address, "/internal/facts", WORD));
    let told = told.into_iter().flatten().map(|reply| reply.topology);
    let told: Vec<Topology> = told.filter(|theirs| theirs.cluster == topology.cluster).collect();
    // Others may have heard from this master what it has not applied itself.
    let settled = master.store.replica().and_then(|replica| replica.topology_settled()).ok().flatten();
    let (own, theirs) = (topology.version().0, told.iter().map(Topology::version).max().unwrap_or_default());
    if theirs.0 > own {
        let detail = format!(
            "this master was excluded by master recovery: the workers follow incarnation {}, but it has \
             incarnation {own}",
            theirs.0
        );
        return Err(Error::new(ErrorCode::Conflict, detail)
            .hint("its data directory cannot be reused; rejoin with an empty --data directory and --join"));
    }
    if let Some(now) = settled.filter(|now| theirs > now.version()) {
        let detail = format!(
            "this master's data directory is stale: it ends at epoch {}, but the workers have seen epoch {}",
            now.epoch, theirs.1
        );
        return Err(Error::new(ErrorCode::Conflict, detail).hint(
            "recover the topology from the workers: use an empty --data directory and pass a worker's \
             address to --recover",
        ));
    }
    let mut masters: BTreeSet<String> = told.into_iter().flat_map(|theirs| theirs.masters).collect();
    masters.extend(master.addresses(node, |index| Some(&index) == master.index.get()));
    let masters: Vec<String> = masters.into_iter().collect();
    parallel_map(&masters, |address| status::check_copy(node, address)).into_iter().collect()
}

/// How often the topology is looked at.
const LOOK: Duration = Duration::from_millis(100);
/// How often the rest is done.
const ROUND: Duration = Duration::from_secs(1);
/// How long another master is waited for.
const ANSWER: Duration = Duration::from_millis(1500);

/// What a master does by itself, on a thread of its own: it follows the topology as it is applied here; it registers
/// (again) with the leader, so that the others know where it is; and while it leads it declares who has been dead
/// for too long to vote, sets the settings of its command line, orders migrations of slots and notes what became of them.
struct Watch {
    node: Arc<Node>,
    runtime: Runtime,
    /// What this master says when it registers.
    request: RegisterRequest,
    /// The command line: settings, and where the other masters may be.
    options: MasterOptions,
    /// True once the topology has the settings of the command line.
    settled: bool,
    /// True once the leader knows this run.
    registered: bool,
    /// When each node was last heard of, or this master began to lead.
    workers: BTreeMap<u32, Instant>,
    masters: BTreeMap<u32, Instant>,
}

impl Watch {
    fn new(node: Arc<Node>, request: RegisterRequest, options: MasterOptions) -> Result<Watch> {
        let (workers, masters) = (BTreeMap::new(), BTreeMap::new());
        let (runtime, settled, registered) = (runtime()?, false, false);
        Ok(Watch { node, runtime, request, options, settled, registered, workers, masters })
    }

    /// Goes on until the node stops.
    fn run(mut self) {
        let node = Arc::clone(&self.node);
        let NodeRole::Master(master) = &node.member else { return };
        let mut next = Instant::now();
        while !*node.stopping.borrow() {
            master.refresh(&node);
            if Instant::now() >= next {
                next = Instant::now() + ROUND;
                match self.round(master) {
                    // The main thread may be gone already; then nobody needs to be told.
                    Err(error) if refuses(&error) => return drop(node.events.send(Event::Fatal(error))),
                    Err(error) => log::debug!("master control loop: {error}"),
                    Ok(()) => {}
                }
            }
            std::thread::sleep(LOOK);
        }
    }

    /// Registers this master with the leader, itself included. Blocks.
    fn register(&mut self, master: &Master, replica: &TopologyHandle) -> Result<()> {
        match replica.lead() {
            Lead::Here => {
                let alive = replica.numbers().active;
                let command = TopologyCommand::RegisterMaster { request: self.request.clone(), alive };
                match self.submit(master, replica, command)? {
                    TopologyReply::Registered { .. } => {}
                    reply => return Err(unfit(&reply)),
                }
            }
            Lead::There(leader) => self.tell(master, |index| index == leader)?,
            // Nobody may be able to say who leads, because this master serves at another address than before.
            Lead::Nobody => self.tell(master, |index| Some(&index) != master.index.get())?,
        }
        replica.confirm_start()?;
        self.registered = true;
        Ok(())
    }

    /// Registers with the one of the `wanted` masters that leads. If all machines came back with other addresses, only the
    /// command line knows where it is; or those who answer do.
    fn tell(&self, master: &Master, wanted: impl Fn(u32) -> bool) -> Result<()> {
        let mut addresses = master.addresses(&self.node, wanted);
        addresses.extend(self.options.join.iter().cloned());
        let named = Mutex::new(Vec::new());
        let tell = |address: &str| {
            let wire = &self.node.wire;
            let answer =
                wire.post::<_, RegisterReply>(address, "/internal/register-master", &self.request, ANSWER);
            let is_silent = answer.as_ref().is_err_and(|error| error.code() == ErrorCode::Unreachable);
            if !is_silent && let Some(server) = status::server_at(&self.node, address, ANSWER) {
                master.found(&self.node, &server.uuid, address);
                let view = wire.get::<ClusterView>(address, "/cluster", ANSWER);
                named.lock().extend(view.map_or_else(|_| Vec::new(), |view| view.masters));
            }
            answer
        };
        let mut last = Error::new(ErrorCode::NoQuorum, "the masters have no leader");
        let mut asked = BTreeSet::from([self.request.address.clone()]);
        for _ in 0..2 {
            addresses.retain(|address| asked.insert(address.clone()));
            for answer in parallel_map(&addresses, |address| tell(address)) {
                match answer {
                    Ok(_) => return Ok(()),
                    Err(error) if !refuses(&last) => last = error,
                    Err(_) => {}
                }
            }
            addresses = std::mem::take(&mut *named.lock());
        }
        Err(last)
    }

    fn round(&mut self, master: &Master) -> Result<()> {
        let Ok(replica) = master.store.replica() else {
            self.registered = false;
            return Ok(());
        };
        if master.doubted.swap(false, Ordering::Relaxed) {
            check_with_workers(&self.node, master)?;
        }
        if replica.starts() != self.request.start_count {
            // It was closed and opened again.
            self.request.start_count = replica.starts();
            self.registered = false;
        }
        if !self.registered {
            self.register(master, &replica)?;
        }
        if replica.lead() != Lead::Here {
            self.workers.clear();
            self.masters.clear();
            return Ok(());
        }
        self.settle(master, &replica)?;
        self.declare_dead(master, &replica)?;
        self.migrate_slots(master, &replica)
    }

    /// Orders moves, notes what became of them, and takes out the members of drained groups.
    fn migrate_slots(&mut self, master: &Master, replica: &TopologyHandle) -> Result<()> {
        // What was not heard yet is not gone.
        if master.check_listened().is_err() {
            return Ok(());
        }
        for command in planning::next_commands(&master.topology(), &master.hear()) {
            match self.submit(master, replica, command.clone())? {
                TopologyReply::Rejected { detail, .. } => {
                    log::debug!("{command:?} no longer applies: {detail}")
                }
                _ => log::info!("{}", describe(&command)),
            }
        }
        Ok(())
    }

    /// Brings what the command line says into the topology, once.
    fn settle(&mut self, master: &Master, replica: &TopologyHandle) -> Result<()> {
        let now = master.topology().settings;
        let MasterOptions { replicas, dead_after, rebalance, move_rate, .. } = self.options;
        let wanted = Settings {
            replicas: replicas.unwrap_or(now.replicas),
            dead_after_ms: dead_after.map_or(now.dead_after_ms, |after| after.as_millis() as u64),
            rebalance: rebalance.unwrap_or(now.rebalance),
            move_rate: move_rate.or(now.move_rate),
        };
        if !self.settled && wanted != now {
            self.submit(master, replica, TopologyCommand::UpdateSettings(wanted))?;
        }
        self.settled = true;
        Ok(())
    }

    /// Says who has been dead for too long to vote, and who is back.
    fn declare_dead(&mut self, master: &Master, replica: &TopologyHandle) -> Result<()> {
        let topology = master.topology();
        let active = replica.numbers().active;
        let own = |index: u32| Some(&index) == master.index.get() || active.contains(&index);
        let beats: BTreeMap<u32, Instant> =
            master.beats().iter().map(|(index, beat)| (*index, beat.seen)).collect();
        let limit = Duration::from_millis(topology.settings.dead_after_ms);
        let workers =
            changed(&mut self.workers, &topology.workers, limit, |index| beats.get(&index).copied());
        let masters =
            changed(&mut self.masters, &topology.master_nodes, limit, |index| own(index).then(Instant::now));
        let workers = workers.into_iter().map(|(index, dead)| TopologyCommand::SetWorkerDead { index, dead });
        let masters = masters.into_iter().map(|(index, dead)| TopologyCommand::SetMasterDead { index, dead });
        for command in workers.chain(masters) {
            log::warn!("{}", describe(&command));
            self.submit(master, replica, command)?;
        }
        Ok(())
    }

    fn submit(
        &self,
        master: &Master,
        replica: &TopologyHandle,
        command: TopologyCommand,
    ) -> Result<TopologyReply> {
        let reply = self.runtime.block_on(replica.submit(command, Instant::now() + CALL));
        master.refresh(&self.node);
        reply
    }
}

/// The nodes that are to be called dead from now on, or alive again. `seen` says when each was last heard of, or this master
/// began to lead; `heard` is what is known now.
fn changed(
    seen: &mut BTreeMap<u32, Instant>,
    nodes: &BTreeMap<u32, NodeEntry>,
    limit: Duration,
    heard: impl Fn(u32) -> Option<Instant>,
) -> Vec<(u32, bool)> {
    let mut changed = Vec::new();
    for (index, entry) in nodes.iter().filter(|(_, entry)| entry.removal_reason.is_none()) {
        let last = seen.entry(*index).or_insert_with(Instant::now);
        *last = heard(*index).map_or(*last, |at| at.max(*last));
        let dead = last.elapsed() > if entry.dead { ALIVE } else { limit };
        if dead != entry.dead {
            changed.push((*index, dead));
        }
    }
    changed
}

/// Describes a topology change that the leader made on its own, for the log.
fn describe(command: &TopologyCommand) -> String {
    let liveness = |dead| if dead { "has been down for longer than --dead-after" } else { "is back" };
    match command {
        TopologyCommand::StartMigration { from, to, slots } => {
            format!("migrating {} slots from group {from} to group {to}", slots.count())
        }
        TopologyCommand::MigrationSwitched { id } => format!("migration {id}: the target now owns the slots"),
        TopologyCommand::MigrationDone { id, aborted: false } => format!("migration {id} finished"),
        TopologyCommand::MigrationDone { id, aborted: true } => format!("migration {id} was aborted"),
        TopologyCommand::DrainMember { index } => format!("removing worker {index} from its drained group"),
        TopologyCommand::Rebalance(None) => "rebalancing finished".to_owned(),
        TopologyCommand::SetWorkerDead { index, dead } => format!("worker {index} {}", liveness(*dead)),
        TopologyCommand::SetMasterDead { index, dead } => format!("master {index} {}", liveness(*dead)),
        other => format!("topology changed: {other:?}"),
    }
}
