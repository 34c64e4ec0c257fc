//! `catstore status`: shows nodes, groups and their fault tolerance. Workers send heartbeats to every master,
//! so any master can provide the status.

use super::database_table;
use crate::api::{
    DatabaseStatus, GroupState, GroupStatus, MasterStatus, MasterStatusEntry, NodeEntry, NodeState,
    WorkerReport, WorkerStatus, short_name,
};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::cluster::overview::{describe_copy, describe_critical_domains};
use crate::cluster::topology::DEFAULT_GROUP;
use crate::cmd::options::ClientArgs;
use crate::cmd::terminal::{output, progress};
use crate::encoding::text::{self, or_dash};
use crate::error::{Error, ErrorCode, Result};
use crate::node::OPENING_HINT;
use crate::system::Deployment;
use serde_json::json;
use std::cmp::Reverse;
use std::time::Duration;

/// Interval between requests to a master that is still waiting for the first heartbeats.
const WARM_UP_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for those heartbeats.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a check waits for reports that may be on their way, as they are just after a node has become ready.
const REPORT_DELAY: Duration = Duration::from_secs(1);
const NO_BACKUP: &str = "no continuous backup, so mistakes cannot be undone";
/// The number of databases in the table, and in the note on a full disk.
const MAX_DATABASE_ROWS: usize = 20;
const MAX_NAMED_DATABASES: usize = 3;

const CLOSED: &str = "the cluster is new, and keeps applications out";
const FORMING: &str = "the cluster is new, and serves requests once all of its servers have joined it";

/// Arguments of `catstore status`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Print the status as JSON
    #[arg(long, conflicts_with = "watch")]
    pub json: bool,
    /// Refresh every second until interrupted
    #[arg(long)]
    watch: bool,
    /// Exit with status 3 unless the cluster is known to accept the writes of applications, and otherwise with 7 if a
    /// server does not replicate them, a database is locked, or requests keep failing
    #[arg(long, conflicts_with = "watch")]
    check: bool,
    /// First wait until --check would succeed, for example after restarting a server
    #[arg(long, conflicts_with = "watch")]
    wait: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Prints the status.
    pub fn run(self) -> Result<()> {
        if self.wait {
            progress::wait_for_cluster(|| check(&fetch(&self.client.connect_promptly()?)?))?;
        }
        let client = self.client.connect_promptly()?;
        if !self.watch {
            let mut status = fetch(&client)?;
            let mut backoff = Backoff::up_to(WARM_UP_POLL_INTERVAL).within(WARM_UP_TIMEOUT);
            while awaits_heartbeats(&status) && backoff.sleep() {
                status = fetch(&client)?;
            }
            let mut backoff = Backoff::up_to(WARM_UP_POLL_INTERVAL).within(REPORT_DELAY);
            while self.check && check(&status).is_err() && backoff.sleep() {
                status = fetch(&client)?;
            }
            let written = if self.json {
                let mut document = json!(status);
                document["master_voters"] = json!(status.voters);
                document["master_outgoing_voters"] = json!(status.outgoing_voters);
                output::write_json(&document)
            } else {
                output::write_advice(&render(&status))
            };
            // A failed check takes precedence over a broken pipe, which exits with status 0.
            return if self.check { check(&status).and(written) } else { written };
        }
        output::refresh_every_second(|| fetch(&client).map(|status| render(&status)))
    }
}

/// Returns whether the state of a worker is unknown only because the master has just started.
fn awaits_heartbeats(status: &MasterStatus) -> bool {
    let has_not_reported =
        |worker: &WorkerStatus| worker.entry.removal_reason.is_none() && worker.live_report().is_none();
    status.warming_up && status.workers.iter().any(has_not_reported)
}

fn check(status: &MasterStatus) -> Result<()> {
    if status.forming {
        return Err(Error::new(ErrorCode::Starting, FORMING));
    }
    check_availability(status)?;
    if status.awaits_restore {
        return Err(Error::new(ErrorCode::Starting, CLOSED).hint(OPENING_HINT));
    }
    check_redundancy(status)
}

/// Fails unless there is a group that owns slots and every such group is available.
fn check_availability(status: &MasterStatus) -> Result<()> {
    let owners: Vec<&GroupStatus> = status.groups.iter().filter(|group| group.has_slots()).collect();
    if owners.is_empty() {
        return Err(match status.leader {
            Some(_) => Error::new(ErrorCode::NoWorkers, "the cluster has no workers"),
            None => Error::new(ErrorCode::NoQuorum, "no workers are known, and the masters have no leader"),
        });
    }
    let unavailable =
        owners.iter().filter(|group| matches!(group.state, GroupState::Unavailable | GroupState::Unknown));
    let unavailable: Vec<&&GroupStatus> = unavailable.collect();
    if unavailable.is_empty() {
        return Ok(());
    }
    let detail = if let Some(single) = SingleServer::of(status) {
        single.verdict()
    } else if owners.iter().any(|group| group.state == GroupState::Unknown) {
        "the state of the workers is unknown, because the master has just started or is cut off".to_owned()
    } else if let [group] = unavailable.as_slice() {
        format!("group {} is unavailable: {}", group.group, group.fault_tolerance)
    } else {
        let ids: Vec<String> = unavailable.iter().map(|group| group.group.to_string()).collect();
        format!("groups {} are unavailable", ids.join(", "))
    };
    Err(Error::new(ErrorCode::NoQuorum, detail))
}

/// Fails unless every voter of a group and of the masters replicates, and requests succeed.
fn check_redundancy(status: &MasterStatus) -> Result<()> {
    let degraded =
        status.groups.iter().filter(|group| group.has_slots() && group.state == GroupState::Degraded);
    let describe = |group: &GroupStatus| match SingleServer::of(status) {
        Some(_) => group.fault_tolerance.clone(),
        None => format!("group {} is degraded ({})", group.group, group.fault_tolerance),
    };
    let mut problems: Vec<String> = degraded.map(describe).collect();
    // Slowness is the likely reason why a member lags, or seems to be out of reach.
    if !problems.is_empty() {
        for worker in &status.workers {
            let slowness = worker.live_report().and_then(WorkerReport::slowness);
            problems.extend(slowness.map(|slowness| format!("{} {slowness}", worker.label())));
        }
    }
    problems.extend(refusals(status));
    // The masters notice that a server has stopped only when its heartbeats expire.
    let votes_in_group = |master: &MasterStatusEntry| {
        server_of(status, master).is_some_and(|server| {
            status.groups.iter().any(|group| group.has_slots() && group.voters.contains(&server.index))
        })
    };
    for master in &status.masters {
        if status.voters.contains(&master.index) && !is_sound(master)
            || master.alive == Some(false) && votes_in_group(master)
        {
            let problem = if master.state == Some(NodeState::Open) {
                "does not keep up with the masters"
            } else {
                "is not serving"
            };
            problems.push(format!("{} {problem}", master_label(status, master)));
        }
    }
    let current_voters = status.masters.iter().filter(|master| status.voters.contains(&master.index)).count();
    if status.leader.is_none() {
        problems.push("the masters have no leader".to_owned());
    } else if !status.outgoing_voters.is_empty()
        || current_voters < status.voters.len()
        || current_voters < 3 && status.masters.len() >= 3
    {
        problems.push("the masters are changing their voters".to_owned());
    }
    if problems.is_empty() {
        return Ok(());
    }
    Err(Error::new(ErrorCode::Degraded, format!("the cluster is available, but {}", problems.join(", and "))))
}

/// Describes what refuses the requests of some applications, although their groups are healthy.
fn refusals(status: &MasterStatus) -> Vec<String> {
    let mut refusals = Vec::from_iter(cross_slot_note(status));
    for database in status.databases.iter().filter(|database| database.refuses_writes()) {
        refusals.push(format!("database {} is rejecting writes at its limit", database.label()));
    }
    for worker in status.workers.iter().filter(|worker| worker.entry.removal_reason.is_none()) {
        let report = worker.live_report();
        refusals.extend(report.iter().flat_map(|report| report.locks.clone()));
        // A server has clients even if its group does not need it.
        let is_refusing = worker.absence.is_some()
            || worker.alive == Some(true) && !report.is_some_and(WorkerReport::has_replica);
        let votes =
            status.groups.iter().any(|group| group.has_slots() && group.voters.contains(&worker.index));
        if worker.entry.server && is_refusing && !votes {
            refusals.push(format!("{} is running, but not serving", worker.label()));
        }
    }
    for master in status.masters.iter().filter(|master| master.server && master.alive == Some(true)) {
        if server_of(status, master).is_none() {
            refusals.push(format!("{} is still joining", master_label(status, master)));
        }
    }
    refusals
}

/// Names the workers that were started without `option`, if others have that port.
fn missing_port_note(
    status: &MasterStatus,
    option: &str,
    port: fn(&NodeEntry) -> Option<u16>,
) -> Option<String> {
    let entries =
        status.workers.iter().map(|worker| &worker.entry).filter(|entry| entry.removal_reason.is_none());
    let (with, without): (Vec<&NodeEntry>, Vec<&NodeEntry>) =
        entries.partition(|entry| port(entry).is_some());
    if with.is_empty() || without.is_empty() {
        return None;
    }
    let addresses: Vec<&str> = without.iter().map(|entry| entry.address.as_str()).collect();
    Some(format!(
        "{option} is missing on {}, so its clients depend on the other nodes\n",
        addresses.join(", ")
    ))
}

fn cross_slot_note(status: &MasterStatus) -> Option<String> {
    status.cross_slot_error.as_ref().map(|error| format!("commands are failing with {error}"))
}

/// Returns the fault tolerance of `group`, after its state if that needs attention.
fn describe_group(group: &GroupStatus) -> String {
    let state = match group.state {
        _ if !group.has_slots() => return group.fault_tolerance.clone(),
        GroupState::Healthy => return group.fault_tolerance.clone(),
        GroupState::Degraded => "degraded",
        GroupState::Unavailable => "unavailable",
        GroupState::Unknown => "unknown",
    };
    format!("{state}: {}", group.fault_tolerance)
}

fn is_sound(master: &MasterStatusEntry) -> bool {
    master.state == Some(NodeState::Open) && master.keeps_up != Some(false)
}

/// Returns the worker that shares a server with `master`.
fn server_of<'a>(status: &'a MasterStatus, master: &MasterStatusEntry) -> Option<&'a WorkerStatus> {
    status
        .workers
        .iter()
        .find(|worker| worker.entry.address == master.address && worker.entry.removal_reason.is_none())
}

fn master_label(status: &MasterStatus, master: &MasterStatusEntry) -> String {
    if master.server {
        short_name(&master.address, status.masters.iter().map(|other| other.address.as_str())).to_owned()
    } else {
        format!("master {}", master.index)
    }
}

/// Queries all masters concurrently and returns the leader's status, or the one with the highest epoch if
/// there is no leader. The state of each master is taken from its own reply.
pub fn fetch(client: &Client) -> Result<MasterStatus> {
    let addresses = client.cluster()?.masters;
    let replies = client.master_statuses(&addresses);
    let known = replies.iter().flatten();
    let is_leader = |reply: &MasterStatus| reply.leader.is_some() && reply.leader == reply.index;
    let live_workers =
        |reply: &MasterStatus| reply.workers.iter().filter_map(WorkerStatus::live_report).count();
    let Some(mut status) =
        known.max_by_key(|reply| (is_leader(reply), reply.epoch, live_workers(reply))).cloned()
    else {
        let mut errors = replies.into_iter().filter_map(Result::err);
        let view = client.cached_view();
        let has_servers = view.groups.iter().flat_map(|group| &group.members).any(|member| member.server);
        let advise = |error: Error| match error.code() {
            ErrorCode::Starting if has_servers && addresses.len() > 1 => error.hint(
                "if this lasts, see the logs of the servers; if a majority of them has lost its data or was \
                 rolled back, \
                 run `catstore promote NAME` with the name of the most recent one",
            ),
            _ => error,
        };
        return Err(errors.find(|error| error.code() != ErrorCode::Unreachable).map(advise).unwrap_or_else(|| {
            let detail = format!(
                "no master is reachable at {}, so the state of the workers is unknown; reads and writes do not \
                 need a master",
                addresses.join(", ")
            );
            Error::new(ErrorCode::Unreachable, detail)
                .hint("restart each server or master with its original command, such as: catstore master PORT")
        }));
    };
    // Only a master itself knows what its own clients have received.
    status.cross_slot_error = replies.iter().flatten().find_map(|reply| reply.cross_slot_error.clone());
    for master in &mut status.masters {
        let reply = addresses.iter().zip(&replies).find(|(address, _)| **address == master.address);
        let state = match reply.map(|(_, reply)| reply) {
            // Another master has taken over the address.
            Some(Ok(reply)) if reply.index.is_some_and(|index| index != master.index) => {
                NodeState::Unreachable
            }
            Some(Ok(reply)) => {
                // Others still name a leader for a while after it has stepped down.
                master.leader &= is_leader(reply);
                master.role = reply.role;
                master.software_version = Some(reply.software_version.clone());
                reply.state
            }
            Some(Err(error)) => match error.code() {
                ErrorCode::Closed => NodeState::Closed,
                ErrorCode::StorageFailure | ErrorCode::Internal | ErrorCode::Corrupt => NodeState::Failed,
                code if code.is_unavailable() => NodeState::Starting,
                _ => NodeState::Unreachable,
            },
            None => NodeState::Unreachable,
        };
        master.state = Some(state);
        master.alive = Some(state != NodeState::Unreachable);
        if state != NodeState::Unreachable {
            master.restart_command = None;
        }
        // A follower names a failed leader until the next election.
        master.leader &= state == NodeState::Open;
    }
    if !status.masters.iter().any(|master| master.leader) {
        status.leader = None;
    }
    Ok(status)
}

/// A cluster that consists of one server, whose operator need not know about groups, votes or slots.
struct SingleServer<'a> {
    server: &'a WorkerStatus,
    group: &'a GroupStatus,
}

impl<'a> SingleServer<'a> {
    fn of(status: &'a MasterStatus) -> Option<SingleServer<'a>> {
        let [master] = status.masters.as_slice() else { return None };
        let [group] = status.groups.as_slice() else { return None };
        let server = server_of(status, master)?;
        let is_alone = group.members == [server.index] && group.voters.len() <= 1 && !status.forming;
        is_alone.then_some(SingleServer { server, group })
    }

    /// Returns a sentence on the state of the server.
    fn verdict(&self) -> String {
        let label = self.server.label();
        if matches!(self.group.state, GroupState::Healthy | GroupState::Degraded) {
            return describe_group(self.group);
        }
        match self.server.live_report().map(|report| (report.state, report.disk_full)) {
            Some((_, true)) => {
                format!("unavailable for new data: {label} has a full disk; delete keys or free some space")
            }
            Some((NodeState::Closed, _)) => format!("unavailable: {label} is closed"),
            Some((NodeState::Stalled, _)) => format!("unavailable: {label} is stalled; check its disk"),
            Some(_) | None => format!("unavailable: {label} is not serving; if this lasts, check its log"),
        }
    }

    fn render(&self, status: &MasterStatus) -> String {
        let server = self.server;
        let report = server.live_report();
        let cells = [
            server.label(),
            worker_state(server).to_owned(),
            or_dash(self.group.keys),
            or_dash(self.group.bytes.map(text::format_bytes)),
            or_dash(report.and_then(|report| report.free_bytes).map(text::format_bytes)),
            status.software_version.clone(),
        ];
        let mut out = format!("cluster {}\n\n", status.cluster);
        out += &text::format_table(
            "SERVER\tSTATE\tKEYS\tSIZE\tFREE\tVERSION",
            &[2, 3, 4],
            std::iter::once(cells.join("\t")),
        );
        out += &format!("\n{}\n", self.verdict());
        out += &worker_notes(status, server);
        if status.state != NodeState::Open {
            out +=
                &format!("databases and tokens cannot be changed, because their store is {}\n", status.state);
        }
        out.extend(self.group.advice.iter().map(|line| format!("{line}\n")));
        out.extend(backup_note(&status.groups));
        if status.awaits_restore {
            out += &format!("{CLOSED}; {OPENING_HINT}\n");
        }
        out + &databases(status)
    }
}

/// Formats the status as tables with explanatory notes.
pub fn render(status: &MasterStatus) -> String {
    if let Some(single) = SingleServer::of(status) {
        return single.render(status);
    }
    let mut out = format!("cluster {} epoch {}\n\n", status.cluster, status.epoch);
    if status.masters.iter().any(|master| !master.server) {
        out += &(masters(status) + "\n");
    }
    let (workers, removed): (Vec<&WorkerStatus>, Vec<&WorkerStatus>) =
        status.workers.iter().partition(|worker| worker.entry.removal_reason.is_none());
    if workers.is_empty() && status.leader.is_none() {
        return out + "no workers are known, but the topology may be out of date\n";
    }
    if workers.is_empty() {
        return out + "no workers yet: start one with `catstore worker 3001`\n";
    }
    let has_zones = workers.iter().any(|worker| worker.entry.location.zone.is_some());
    let zone = |zone: &str| if has_zones { format!("\t{zone}") } else { String::new() };
    let with_zone =
        |row: String, worker: &WorkerStatus| row + &zone(&or_dash(worker.entry.location.zone.as_ref()));
    let (mut servers, workers): (Vec<&WorkerStatus>, Vec<&WorkerStatus>) =
        workers.into_iter().partition(|worker| worker.entry.server);
    servers.sort_by_key(|server| (server.entry.group, &server.name));
    if !servers.is_empty() {
        let header = "SERVER\tGROUP\tSTATE\tROLE\tLAG\tKEYS\tSIZE\tFREE\tVERSION".to_owned() + &zone("ZONE");
        out += &text::format_table(
            &header,
            &[4, 5, 6, 7],
            servers.iter().map(|server| with_zone(worker_row(status, server), server)),
        );
        out.extend(servers.iter().map(|server| worker_notes(status, server)));
        out += &master_half_notes(status, &servers);
    }
    if !workers.is_empty() {
        out += if servers.is_empty() { "" } else { "\n" };
        let header =
            "WORKER\tGROUP\tADDRESS\tSTATE\tROLE\tLAG\tKEYS\tSIZE\tVERSION".to_owned() + &zone("ZONE");
        out += &text::format_table(
            &header,
            &[0, 1, 5, 6, 7],
            workers.iter().map(|worker| with_zone(worker_row(status, worker), worker)),
        );
        out.extend(workers.iter().map(|worker| worker_notes(status, worker)));
    }
    out.extend(upgrade_note(status));
    out.extend(missing_port_note(status, "--sentinel-port", |entry| entry.sentinel_port));
    out.extend(missing_port_note(status, "--cluster-port", |entry| entry.cluster_port));
    out.extend(cross_slot_note(status).map(|note| note + "\n"));
    for worker in removed.iter().filter(|worker| !worker.entry.server) {
        out += &format!(
            "removed: worker {} ({})\n",
            worker.index,
            or_dash(worker.entry.removal_reason.as_ref())
        );
    }
    out.push('\n');
    let header = "GROUP\tLEADER\tVOTERS\tLEARNERS\tSLOTS\tKEYS\tSIZE\tFAULT TOLERANCE";
    out += &text::format_table(
        header,
        if servers.is_empty() { &[0, 1, 4, 5, 6] } else { &[4, 5, 6] },
        status.groups.iter().map(|group| group_row(status, group)),
    );
    out.extend(status.groups.iter().flat_map(|group| &group.advice).map(|line| format!("{line}\n")));
    out.extend(backup_note(&status.groups));
    if status.awaits_restore {
        out += &format!("{CLOSED}; {OPENING_HINT}\n");
    }
    if status.forming {
        out += &format!("{FORMING}\n");
    }
    for GroupStatus { group, draining, obstacles, .. } in &status.groups {
        if *draining {
            out += &format!(
                "group {group} is draining: it is removed once its data has moved to other groups\n"
            );
        }
        out.extend(obstacles.iter().map(|obstacle| format!("{obstacle}\n")));
    }
    out.extend(status.migrations.iter().map(|status| progress::format_migration(status) + "\n"));
    out + &databases(status)
}

/// Formats the largest databases, and names those that fill their limit or a disk. Says nothing if there is only
/// database 0, without settings.
fn databases(status: &MasterStatus) -> String {
    if status.databases.iter().all(|database| database.number == 0 && database.settings.is_default()) {
        return String::new();
    }
    let mut by_size = status.databases.clone();
    by_size.sort_by_key(|database| Reverse((database.holds_up_others, database.bytes)));
    let (shown, others) = by_size.split_at(by_size.len().min(MAX_DATABASE_ROWS));
    let table = match SingleServer::of(status) {
        Some(_) => database_table::render_without_placement(shown),
        None => database_table::render(shown),
    };
    let mut out = format!("\n{table}");
    if !others.is_empty() {
        out += &format!("and {} more: catstore database list\n", others.len());
    }
    out.extend(by_size.iter().filter_map(limit_note));
    out.extend(by_size.iter().filter_map(|database| time_note(database, status.groups.len() > 1)));
    for group in &status.groups {
        let mut reports = status.workers.iter().filter_map(WorkerStatus::live_report);
        if let Some(report) = reports.find(|report| report.group == group.group && report.disk_full) {
            out.extend(full_disk_note(status, report));
        }
    }
    out
}

fn time_note(database: &DatabaseStatus, has_other_groups: bool) -> Option<String> {
    let warning = database.time_warning()?;
    let name = database.label();
    let mut note = format!(
        "{warning}\n  \
         see what it runs: catstore top\n  \
         if it runs long scripts, bound them: catstore database set {name} --max-transaction-time 1s\n"
    );
    if has_other_groups {
        note += &format!("  or move it: catstore database set {name} --group GROUP\n");
    }
    Some(note)
}

fn limit_note(database: &DatabaseStatus) -> Option<String> {
    let policy = database.settings.policy;
    let limit = policy.max_size?;
    let percent = 100 * database.bytes? / limit.max(1);
    let state = if database.refuses_writes() {
        "is rejecting writes at".to_owned()
    } else if database.is_nearly_full() && !policy.evict.is_on() {
        format!("is at {percent}% of")
    } else {
        return None;
    };
    let name = database.label();
    Some(format!(
        "database {name} {state} its limit of {}\n  \
         see what to delete: catstore du --db {name}\n  \
         or raise the limit: catstore database set {name} --max-size SIZE\n",
        text::format_bytes(limit)
    ))
}

/// Names the largest databases of the worker that has sent `report`.
fn full_disk_note(status: &MasterStatus, report: &WorkerReport) -> Option<String> {
    let mut parts = Vec::new();
    for part in report.databases.iter().filter(|part| part.bytes > 0) {
        let database = status.databases.iter().find(|database| database.number == part.number);
        parts.extend(database.map(|database| (database.label(), part.bytes)));
    }
    parts.sort_by_key(|(_, bytes)| Reverse(*bytes));
    parts.truncate(MAX_NAMED_DATABASES);
    let (largest, _) = parts.first()?;
    let sizes: Vec<String> =
        parts.iter().map(|(name, bytes)| format!("{name} ({})", text::format_bytes(*bytes))).collect();
    let owner = SingleServer::of(status)
        .map_or_else(|| format!("group {}", report.group), |single| single.server.label());
    Some(format!(
        "the largest databases on the full disk of {owner}: {}\n  see what to delete: catstore du --db {largest}\n",
        sizes.join(", ")
    ))
}

/// Describes an upgrade to a new cluster version, if one is under way.
fn upgrade_note(status: &MasterStatus) -> Option<String> {
    let workers = status.workers.iter().filter(|worker| worker.entry.removal_reason.is_none());
    let masters = status.masters.iter().filter(|master| !master.server);
    let (upgraded, old): (Vec<_>, Vec<_>) = workers
        .map(|worker| (worker.label(), worker.entry.newest_version))
        .chain(masters.map(|master| (master_label(status, master), master.newest_version)))
        .partition(|(_, version)| *version > status.cluster_version);
    let names: Vec<String> = old.into_iter().map(|(name, _)| name).collect();
    let condition = if names.is_empty() {
        "every node is up and every group is healthy".to_owned()
    } else {
        format!("the new release also runs on {}", names.join(", "))
    };
    (!upgraded.is_empty()).then(|| {
        format!("upgrading: the cluster keeps version {} until {condition}\n", status.cluster_version)
    })
}

/// Describes the continuous backup, or its absence.
fn backup_note(groups: &[GroupStatus]) -> Option<String> {
    const STALE_MS: u64 = 60_000;
    let archives = || {
        groups
            .iter()
            .filter(|group| group.has_slots() && group.keys.is_some())
            .map(|group| group.archive.as_ref())
    };
    let silent: Vec<String> = groups
        .iter()
        .filter(|group| group.has_slots() && group.keys.is_none())
        .map(|group| group.group.to_string())
        .collect();
    let Some(age_ms) = archives().flatten().map(|archive| archive.age_ms).max() else {
        let advice = Deployment::current().backup_advice();
        return (silent.is_empty() && archives().next().is_some())
            .then(|| format!("{NO_BACKUP}; {advice}\n"));
    };
    let age = text::format_seconds(age_ms / 1000);
    let mut line = if !silent.is_empty() {
        let groups = silent.join(", ");
        format!(
            "continuous backup: its age is unknown while group {groups} is down; see `catstore restore list`"
        )
    } else if archives().all(|archive| archive.is_some_and(|archive| archive.is_restorable)) {
        format!("continuous backup: restorable up to {age} ago")
    } else {
        format!("continuous backup: not restorable yet after {age}")
    };
    let gaps = archives().flatten().map(|archive| archive.gaps).max().filter(|gaps| *gaps > 0);
    line.extend(gaps.map(|gaps| format!("; it has had {}", text::pluralize(gaps, "gap"))));
    line.extend(
        (age_ms > STALE_MS && groups.iter().all(|group| !group.has_slots() || group.leader.is_some()))
            .then_some("; check `catstore backup --follow`, or end it with `catstore backup end`"),
    );
    if archives().flatten().any(|archive| archive.keeps_versions) {
        line += "\nits bucket has versioning, so expired objects stay until \
                 a lifecycle rule removes noncurrent versions";
    }
    if let Some(problem) = archives().flatten().find_map(|archive| archive.problem.as_ref()) {
        line += &format!("\nthe archiver is failing: {}", text::sanitize(problem));
    }
    Some(line + "\n")
}

/// Mentions the masters of servers only if something is wrong that the rows of `servers` do not show.
fn master_half_notes(status: &MasterStatus, servers: &[&WorkerStatus]) -> String {
    let mut out = String::new();
    for master in status.masters.iter().filter(|master| master.server) {
        let name = master_label(status, master);
        out += &match (server_of(status, master), master.state.unwrap_or(NodeState::Unreachable)) {
            // It has never been in a group, and is harmless unless it votes.
            (None, NodeState::Unreachable)
                if status.workers.iter().all(|worker| worker.entry.address != master.address) =>
            {
                if !status.voters.contains(&master.index) {
                    continue;
                }
                format!("{name} stopped while it was joining: start it, or another server\n")
            }
            (None, NodeState::Unreachable) => {
                format!("{name} is down, and in no group: start it, or run `catstore drain {name}`\n")
            }
            (None, _) => format!("{name} is joining; its log and its /health say what it is waiting for\n"),
            (Some(server), _) if is_sound(master) || server.alive != Some(true) => continue,
            (Some(_), NodeState::Open) => format!("the master of {name} does not keep up with its leader\n"),
            (Some(_), NodeState::Closed) => {
                format!("the master of {name} is closed: catstore open --master {}\n", master.address)
            }
            (Some(_), NodeState::Unreachable) => format!("{name} does not answer at {}\n", master.address),
            (Some(_), state) => format!("the master of {name} is not serving ({state}); see its log\n"),
        };
    }
    if status.leader.is_none() && status.masters.iter().all(|master| master.server) {
        out += "the masters have no leader: servers cannot join or leave until a majority of them is back\n";
        let has_advice = status.groups.iter().any(|group| !group.advice.is_empty());
        if let Some(survivor) = servers
            .iter()
            .find(|server| server.entry.address == status.address && !has_advice && !status.warming_up)
        {
            out += &format!(
                "  if that majority is lost for good, and is not just cut off: \
                 catstore promote {} --accept-data-loss\n",
                survivor.argument()
            );
        }
    }
    out
}

/// Formats the table of separate masters, advice for those that are not serving, and their fault tolerance.
fn masters(status: &MasterStatus) -> String {
    let masters = &status.masters;
    let voters = &status.voters;
    let row = |MasterStatusEntry {
                   index, address, state, role, software_version, data, ..
               }: &MasterStatusEntry| {
        let state = or_dash(*state);
        let role = or_dash(*role);
        let software_version = or_dash(software_version.as_ref());
        format!("{index}\t{address}\t{state}\t{role}\t{software_version}\t{data}")
    };
    let mut out = text::format_table(
        "MASTER\tADDRESS\tSTATE\tROLE\tVERSION\tDATA",
        &[0],
        masters.iter().filter(|master| !master.server).map(row),
    );
    for master in masters.iter().filter(|master| !master.server) {
        let MasterStatusEntry { index, address, restart_command, .. } = master;
        if let Some(restart_command) = restart_command {
            out += &format!("master {index} is unreachable\n  restart it: {restart_command}\n");
        }
        if master.state == Some(NodeState::Open) && !is_sound(master) {
            out += &format!("master {index} does not keep up with its leader\n");
        }
        if master.state == Some(NodeState::Stalled) {
            out += &format!("master {index} is stalled: check its disk\n");
        }
        if master.state == Some(NodeState::Closed) {
            out += &format!("master {index} is closed: catstore open --master {address}\n");
        }
    }
    let up = masters.iter().filter(|master| voters.contains(&master.index) && is_sound(master)).count();
    if !masters.iter().any(|master| master.leader) {
        out +=
            "the masters have no leader: the topology cannot change, but reads and writes do not need one\n";
    } else if masters.len() > 1 {
        let tolerated = text::pluralize(up.saturating_sub(voters.len() / 2 + 1) as u64, "failure");
        let except =
            describe_critical_domains(if up > voters.len() / 2 + 1 { &status.critical_domains } else { &[] });
        let voting = if voters.len() < masters.len() { " voting" } else { "" };
        out += &match voters.len() {
            1 => "only one master votes, so the masters tolerate no failure\n".to_owned(),
            count => format!("the {count}{voting} masters tolerate {tolerated}{except}\n"),
        };
    }
    out
}

fn worker_state(worker: &WorkerStatus) -> &str {
    if let Some(absence) = &worker.absence {
        return absence.state.as_str();
    }
    match (worker.alive, &worker.report) {
        (None, _) => "unknown",
        (Some(false), _) => "down",
        (Some(true), Some(report)) if report.disk_full => "disk full",
        (Some(true), Some(report)) => report.state.as_str(),
        // The worker is reachable but not serving, so it sent no report.
        (Some(true), None) => "not open",
    }
}

fn worker_row(status: &MasterStatus, worker: &WorkerStatus) -> String {
    let WorkerStatus { index, entry: NodeEntry { group, address, .. }, .. } = worker;
    let report = worker.report.as_ref();
    let live_report = worker.live_report();
    let state = worker_state(worker);
    let keys = or_dash(live_report.and_then(|report| report.keys));
    let size = or_dash(live_report.and_then(|report| report.bytes).map(text::format_bytes));
    // A failed leader's last heartbeat may make it appear alive for a short time after its successor is elected.
    let leader = status.groups.iter().find(|other| other.group == *group).and_then(|group| group.leader);
    let is_deposed =
        |report: &WorkerReport| report.is_leader() && leader.is_some_and(|leader| leader != *index);
    let live_report = live_report.filter(|report| !is_deposed(report));
    let role = or_dash(live_report.map(role));
    let lag = or_dash(live_report.and_then(|report| lag(status, report)));
    let software_version = or_dash(report.map(|report| &report.software_version));
    if worker.entry.server {
        let free = or_dash(worker.live_report().and_then(|report| report.free_bytes).map(text::format_bytes));
        let group = or_dash(status.groups.iter().find(|other| other.group == *group).map(group_label));
        return format!(
            "{}\t{group}\t{state}\t{role}\t{lag}\t{keys}\t{size}\t{free}\t{software_version}",
            worker.label()
        );
    }
    format!("{index}\t{group}\t{address}\t{state}\t{role}\t{lag}\t{keys}\t{size}\t{software_version}")
}

/// Returns the Raft role, or the progress of a member that has not yet received the group's data.
fn role(report: &WorkerReport) -> String {
    match report.snapshot.filter(|snapshot| !snapshot.done) {
        Some(snapshot) => {
            format!("copying {}%", 100 * snapshot.bytes / snapshot.total_bytes.max(snapshot.bytes).max(1))
        }
        None if report.state == NodeState::Open && report.voters.is_empty() => "joining".to_owned(),
        None => or_dash(report.role),
    }
}

/// Returns the number of entries in the leader's log that a member has not applied, based on the latest
/// heartbeats. Returns `None` for the leader and for members without a replica.
fn lag(status: &MasterStatus, report: &WorkerReport) -> Option<u64> {
    let group = status.groups.iter().find(|group| group.group == report.group)?;
    let leader = group.leader.filter(|leader| *leader != report.index && report.has_replica())?;
    let leader = status.workers.iter().find(|worker| worker.index == leader)?.report.as_ref()?;
    Some(leader.last_index.saturating_sub(report.applied))
}

/// Formats advice for a worker that needs a snapshot, and lacks `missing_bytes` of free space for it.
fn shortage_note(worker: &WorkerStatus, report: &WorkerReport, data: &str, missing_bytes: u64) -> String {
    let label = worker.label();
    let missing = text::format_bytes(missing_bytes);
    let mut note = format!(
        "{label} needs a new copy of its group's data, and at least {missing} more disk space for it\n"
    );
    note += "  enlarge its disk, or free space on it; the copy then starts by itself\n";
    if report.applied > 0 {
        let data = text::shell_quote(data);
        let steps = if worker.entry.server {
            Deployment::current().wipe_advice(&worker.entry.location.host, &data)
        } else {
            let index = worker.argument();
            format!(
                "stop it, run `find {data} -mindepth 1 -delete` there, and start it with --replace {index}"
            )
        };
        note += &format!("  or, while its group has a leader, give up its old copy: {steps}\n");
    }
    note
}

/// Formats advice for a worker that is down or has found corrupt values.
fn worker_notes(status: &MasterStatus, worker: &WorkerStatus) -> String {
    let label = worker.label();
    let argument = worker.argument();
    let data = match worker.entry.data.strip_suffix("/worker") {
        Some(parent) if worker.entry.server => parent,
        _ => &worker.entry.data,
    };
    let has_advice =
        status.groups.iter().any(|group| group.group == worker.entry.group && !group.advice.is_empty());
    let mut text = String::new();
    if worker.entry.address.is_empty() {
        let mode = if worker.entry.server { "server" } else { "worker" };
        text += &format!(
            "{label} was on {} in the original cluster: start a {mode} on its volume with --from-cluster, \
             or, once its group has a quorum, run `catstore drain {argument}`\n",
            worker.entry.location.host
        );
    } else if let Some(absence) = &worker.absence {
        text += &format!("{label} {}\n", absence.state.describe());
        // A server without data knows less about a lost quorum than the advice for its group does.
        if !(worker.has_lost_data() && has_advice) {
            text += &format!("  {}\n", text::sanitize(&absence.reason));
        }
    } else if worker.alive == Some(false) {
        let seen = worker
            .heartbeat_age_ms
            .map(|ms| format!("was last seen {} ago", text::format_seconds(ms / 1000)));
        let seen = seen.unwrap_or_else(|| "is unreachable".to_owned());
        text += &format!("{label} {seen}; data directory: {data}\n");
        text.extend(
            worker.restart_command.iter().map(|restart_command| format!("  restart it: {restart_command}\n")),
        );
        // A replacement needs a quorum. A new container has the name of the old one.
        let may_be_renamed = worker.entry.server && Deployment::current() == Deployment::Machine;
        if may_be_renamed && !has_advice && status.leader.is_some() {
            text += &format!("  or start another with: --advertise NAME --replace {argument}\n");
        }
    } else if let Some(report) = worker.live_report() {
        let [repaired, unrecoverable] = [report.repaired_values, report.unrecoverable_values]
            .map(|count| text::pluralize(count, "corrupt value"));
        if report.state == NodeState::Closed && worker.entry.server {
            text += &format!("{label} is closed: catstore open {argument}\n");
        }
        if let Some(path) = &report.set_aside {
            text += &format!(
                "{label} keeps its previous data until its disk is full; unless writes are missing, delete it: {path}\n"
            );
        }
        if let Some(copied) = report.snapshot.filter(|copied| !copied.done) {
            text += &format!("{label} is copying its group's data: {}\n", describe_copy(&copied));
        }
        text.extend(report.snapshot_shortage_bytes.map(|bytes| shortage_note(worker, report, data, bytes)));
        text.extend(report.slowness().map(|slowness| format!("{label} {slowness}\n")));
        text.extend(report.locks.iter().map(|lock| format!("{lock}\n")));
        if report.repaired_values > 0 {
            text += &format!("{label} repaired {repaired} from other replicas\n");
        }
        if report.unrecoverable_values > 0 {
            text += &format!(
                "{label} has {unrecoverable} with no intact replica: run `catstore verify {argument}`\n"
            );
        }
    }
    text
}

fn group_row(cluster: &MasterStatus, status: &GroupStatus) -> String {
    let slots = status.slots;
    let fault_tolerance = describe_group(status);
    let argument = |index: &u32| {
        let worker = cluster.workers.iter().find(|worker| worker.index == *index);
        worker.map_or_else(|| index.to_string(), WorkerStatus::argument)
    };
    let [voters, learners] = [&status.voters, &status.learners].map(|members| {
        let mut arguments: Vec<String> = members.iter().map(argument).collect();
        arguments.sort_by_cached_key(|argument| (argument.parse::<u32>().ok(), argument.clone()));
        or_dash(Some(arguments.join(" ")))
    });
    let leader = or_dash(status.leader.as_ref().map(argument));
    let keys = or_dash(status.keys);
    let size = or_dash(status.bytes.map(text::format_bytes));
    format!(
        "{}\t{leader}\t{voters}\t{learners}\t{slots}\t{keys}\t{size}\t{fault_tolerance}",
        group_label(status)
    )
}

fn group_label(status: &GroupStatus) -> String {
    let name = status.name.as_ref().filter(|name| *name != DEFAULT_GROUP);
    name.map_or_else(|| status.group.to_string(), |name| format!("{} ({name})", status.group))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Eviction;
    use crate::api::RaftRole;
    use crate::api::SnapshotProgress;

    fn worker(index: u32, role: RaftRole, alive: bool) -> WorkerStatus {
        let report = WorkerReport {
            index,
            state: NodeState::Open,
            role: Some(role),
            keys: Some(12),
            bytes: Some(2048),
            last_index: 20,
            applied: 20 - u64::from(index),
            voters: vec![0, 1],
            software_version: "0.1.0".into(),
            ..WorkerReport::default()
        };
        WorkerStatus {
            index,
            name: None,
            entry: NodeEntry {
                address: format!("127.0.0.1:300{}", index + 1),
                data: format!("/data/{index}"),
                ..NodeEntry::default()
            },
            alive: Some(alive),
            heartbeat_age_ms: Some(5000),
            report: Some(report),
            restart_command: (!alive).then(|| format!("catstore worker 300{}", index + 1)),
            absence: None,
        }
    }

    fn master(index: u32, role: RaftRole) -> MasterStatusEntry {
        MasterStatusEntry {
            index,
            address: format!("127.0.0.1:30{index}0"),
            data: "/m".into(),
            state: Some(NodeState::Open),
            role: Some(role),
            leader: role == RaftRole::Leader,
            ..MasterStatusEntry::default()
        }
    }

    fn status() -> MasterStatus {
        let group = GroupStatus {
            archive: None,
            group: 0,
            members: vec![0, 1, 2],
            slots: 16384,
            databases: 254,
            keys: Some(12),
            bytes: Some(2048),
            leader: Some(0),
            voters: vec![0, 1, 2],
            learners: Vec::new(),
            incarnation: 1,
            state: GroupState::Degraded,
            advice: Vec::new(),
            fault_tolerance: "worker 2 is down".into(),
            critical_domains: Vec::new(),
            name: None,
            draining: false,
            obstacles: Vec::new(),
            migration: None,
        };
        let mut removed = worker(3, RaftRole::Follower, false);
        removed.entry.removal_reason = Some(crate::api::RemovalReason::ReplacedByWorker(2));
        MasterStatus {
            cluster: "c0ffee".into(),
            address: "127.0.0.1:3000".into(),
            epoch: 3,
            masters: vec![master(0, RaftRole::Leader)],
            leader: Some(0),
            voters: vec![0],
            workers: vec![
                worker(0, RaftRole::Leader, true),
                worker(1, RaftRole::Follower, true),
                worker(2, RaftRole::Follower, false),
                removed,
            ],
            groups: vec![group],
            ..MasterStatus::default()
        }
    }

    #[test]
    fn check_follows_the_verdict_on_the_groups() {
        let code = |status: &MasterStatus| check(status).map_err(|error| error.code());
        let mut status = status();
        assert_eq!(code(&status), Err(ErrorCode::Degraded));
        status.groups[0].state = GroupState::Healthy;
        assert_eq!(code(&status), Ok(()));
        assert_eq!(code(&MasterStatus { awaits_restore: true, ..status.clone() }), Err(ErrorCode::Starting));
        let mut full = DatabaseStatus { bytes: Some(101), ..DatabaseStatus::default() };
        full.settings.policy.max_size = Some(100);
        assert_eq!(code(&MasterStatus { databases: vec![full], ..status.clone() }), Err(ErrorCode::Degraded));
        let mut locked = status.clone();
        locked.workers[0].report.as_mut().unwrap().locks.push("database 0 is locked".into());
        assert_eq!(code(&locked), Err(ErrorCode::Degraded));
        status.masters[0].keeps_up = Some(false);
        assert_eq!(code(&status), Err(ErrorCode::Degraded));
        status.groups[0].state = GroupState::Unknown;
        assert_eq!(code(&status), Err(ErrorCode::NoQuorum));
        status.groups.clear();
        assert_eq!(code(&status), Err(ErrorCode::NoWorkers));
    }

    #[test]
    fn group_notes_and_migrations_are_shown_after_the_group_table() {
        let mut status = status();
        status.groups[0].draining = true;
        let detail = "group 0 cannot be drained".to_owned();
        status.groups[0].obstacles.push(crate::api::Obstacle {
            group: 0,
            detail,
            advice: vec!["add a group".into()],
        });
        let task = r#"{"id":7,"slots":[{"first":0,"last":9}],"subject":"10 slots","from":0,"to":3,"cancelled":false,"switched":false}"#;
        status.migrations.push(serde_json::from_str(task).unwrap());
        assert!(render(&status).ends_with(
            "group 0 is draining: it is removed once its data has moved to other groups\n\
             group 0 cannot be drained\n  \
             add a group\n\
             migration 7: group 0 to 3, 10 slots: pending\n"
        ));
    }

    #[test]
    fn renders_masters_workers_and_groups() {
        assert_eq!(
            render(&status()),
            "cluster c0ffee epoch 3\n\
             \n\
             MASTER  ADDRESS         STATE  ROLE    VERSION  DATA\n\
             \x20    0  127.0.0.1:3000  open   leader  -        /m\n\
             \n\
             WORKER  GROUP  ADDRESS         STATE  ROLE      LAG  KEYS      SIZE  VERSION\n\
             \x20    0      0  127.0.0.1:3001  open   leader      -    12  2.00 KiB  0.1.0\n\
             \x20    1      0  127.0.0.1:3002  open   follower    1    12  2.00 KiB  0.1.0\n\
             \x20    2      0  127.0.0.1:3003  down   -           -     -         -  0.1.0\n\
             worker 2 was last seen 5 seconds ago; data directory: /data/2\n\
             \x20 restart it: catstore worker 3003\n\
             removed: worker 3 (replaced by worker 2)\n\
             \n\
             GROUP  LEADER  VOTERS  LEARNERS  SLOTS  KEYS      SIZE  FAULT TOLERANCE\n\
             \x20   0       0  0 1 2   -         16384    12  2.00 KiB  degraded: worker 2 is down\n"
                .to_owned()
                + &format!("{NO_BACKUP}; {}\n", Deployment::current().backup_advice())
        );
    }

    #[test]
    fn databases_are_named_when_they_need_room() {
        let mut status = status();
        status.databases.push(DatabaseStatus::default());
        assert_eq!(databases(&status), "");
        for (number, name, bytes, evict) in
            [(16, "shop", 95, Eviction::Off), (17, "pages", 100, Eviction::AllKeys)]
        {
            let mut database = DatabaseStatus { number, bytes: Some(bytes), ..DatabaseStatus::default() };
            database.settings.name = Some(name.into());
            database.settings.policy.max_size = Some(100);
            database.settings.policy.evict = evict;
            status.databases.push(database);
            let report = status.workers[1].report.as_mut().unwrap();
            report.databases.push(crate::api::DatabaseReport { number, bytes, ..Default::default() });
            report.disk_full = true;
        }
        let text = databases(&status);
        assert!(
            text.contains("database shop is at 95% of its limit") && !text.contains("set pages"),
            "{text}"
        );
        assert!(text.contains("full disk of group 0: pages (100 bytes), shop (95 bytes)"), "{text}");
        status.databases[1].rejects_writes = true;
        assert!(databases(&status).contains("database shop is rejecting writes at its limit"));
    }

    #[test]
    fn reports_repaired_and_unrecoverable_values() {
        let mut worker = worker(1, RaftRole::Follower, true);
        assert_eq!(worker_notes(&status(), &worker), "");
        let report = worker.report.as_mut().unwrap();
        report.repaired_values = 1;
        report.unrecoverable_values = 2;
        assert_eq!(
            worker_notes(&status(), &worker),
            "worker 1 repaired 1 corrupt value from other replicas\n\
             worker 1 has 2 corrupt values with no intact replica: run `catstore verify 1`\n"
        );
    }

    #[test]
    fn unavailable_masters_are_listed_with_advice() {
        let mut status = status();
        status.masters.extend([master(1, RaftRole::Follower), master(2, RaftRole::Follower)]);
        status.voters = vec![0, 1, 2];
        assert!(render(&status).contains("\nthe 3 masters tolerate 1 failure\n"));
        status.masters[1].state = Some(NodeState::Unreachable);
        status.masters[1].restart_command = Some("catstore master 3010".into());
        let text = render(&status);
        assert!(text.contains("master 1 is unreachable\n  restart it: catstore master 3010\n"), "{text}");
        assert!(text.contains("\nthe 3 masters tolerate 0 failures\n"), "{text}");
        status.masters[2].state = Some(NodeState::Closed);
        assert!(render(&status).contains("master 2 is closed: catstore open --master 127.0.0.1:3020\n"));
        status.masters[0].leader = false;
        assert!(render(&status).contains("\nthe masters have no leader: the topology cannot change"));
        status.workers.clear();
        assert!(render(&status).contains("no workers yet"));
    }

    #[test]
    fn deposed_leader_is_not_shown_as_leader() {
        assert!(worker_row(&status(), &worker(0, RaftRole::Leader, true)).contains("leader"));
        assert!(!worker_row(&status(), &worker(1, RaftRole::Leader, true)).contains("leader"));
    }

    #[test]
    fn role_shows_snapshot_progress() {
        let mut report = worker(1, RaftRole::Learner, true).report.unwrap();
        report.snapshot = Some(SnapshotProgress { bytes: 45, total_bytes: 100, ..Default::default() });
        assert_eq!(role(&report), "copying 45%");
        report.snapshot = None;
        assert_eq!(role(&report), "learner");
        report.voters.clear();
        assert_eq!(role(&report), "joining");
    }
}
