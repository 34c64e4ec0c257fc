//! Checks that run after the recovery period: the cluster is available, memberships match the topology, no
//! acknowledged write is lost, and migrations and uploads left nothing behind.

use crate::checks::collection_rows;
use crate::cluster::instrumented::Instrumented;
use crate::cluster::node::{Nodes, Process, SimMachine};
use crate::scenarios::databases;
use crate::world::World;
use catstore::internals::cluster::membership::{
    DesiredMembership, desired_master_membership, desired_membership,
};
use catstore::internals::kv::Published;
use catstore::internals::replica::StateMachine;
use catstore::internals::replica::raft::envelope::MASTERS;
use catstore::internals::store::{keys, record};
use catstore_client::api::slots::{SLOT_COUNT, slot};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

/// An expired key, imported or not, must be removed within this time.
const EXPIRY_DELAY_MS: u64 = 5000;

impl World {
    /// Runs all final checks and describes the first violation.
    pub fn check_final_state(&mut self) -> Result<(), String> {
        self.clients.iter_mut().for_each(|client| client.abandon(&mut self.history));
        self.sys.journal.lock().expose_all();
        self.history.check(&self.sys.journal.lock(), self.sys.expiry_tolerance)?;
        self.sys.count("serializable history");
        if self.sys.journal.lock().deferred_requests > 0 {
            self.sys.count("light budget exceeded");
        }
        let events = std::mem::take(&mut self.sys.journal.lock().events);
        events.into_iter().for_each(|event| self.sys.count(event));
        if let Some(violation) = self.sys.journal.lock().violation.take() {
            return Err(violation);
        }
        self.clients.iter().try_for_each(|client| client.check_liveness(self.sys.now))?;
        let topology = self.topology().ok_or("the masters have no leader at the end")?;
        if !self.operator.is_idle() || !topology.migrations.is_empty() {
            return Err(format!(
                "unfinished tasks or migrations at the end: {:?}, {:?}",
                self.operator.tasks, topology.migrations
            ));
        }
        check_membership(&self.masters, MASTERS, &desired_master_membership(&topology))?;
        let mut owners: BTreeMap<u32, Published> = BTreeMap::new();
        for group in self.workers.groups() {
            let entry = topology.group(group);
            if entry.dissolved || (entry.draining && topology.slots.count(group) == 0) {
                return Err(format!("drained group {group} still exists at the end: {entry:?}"));
            }
            check_membership(&self.workers, group, &desired_membership(&topology.view(), group))?;
            let Some((_, process)) = self.workers.leader(group) else { continue };
            let published = process.member.machine().publish();
            let version = published.counters.version;
            let acknowledged = self.sys.acknowledged(group);
            if version < acknowledged {
                return Err(format!(
                    "group {group}: final version is {version}, but {acknowledged} was acknowledged"
                ));
            }
            check_storage(process, &published).map_err(|reason| format!("group {group}: {reason}"))?;
            collection_rows::check(&*process.member.state())
                .map_err(|reason| format!("group {group}: {reason}"))?;
            owners.insert(group, published);
        }
        for slot in 0..SLOT_COUNT {
            let owns = owners.iter().filter(|(_, published)| published.slots.owner(slot).is_some());
            let owners: Vec<u32> = owns.map(|(group, _)| *group).collect();
            if owners.len() != 1 || topology.slots.owner(slot) != Some(owners[0]) {
                return Err(format!("slot {slot} belongs to groups {owners:?} at the end"));
            }
        }
        Ok(())
    }
}

/// Checks that a group has the desired members, an odd number of voters, and no lagging replica.
fn check_membership<M: SimMachine>(
    nodes: &Nodes<M>,
    group: u32,
    desired: &DesiredMembership,
) -> Result<(), String> {
    let running: BTreeSet<u64> = nodes.running(group).map(|(node, _)| node.id).collect();
    let (_, membership) =
        nodes.leader_membership(group).ok_or_else(|| format!("group {group} has no leader at the end"))?;
    let members: BTreeSet<u64> = membership.voters.iter().chain(&membership.learners).copied().collect();
    let voter_count = desired.members.len() - usize::from(desired.members.len().is_multiple_of(2));
    let joint = !membership.voters_outgoing.is_empty();
    if joint
        || membership.voters.len() != voter_count
        || members != desired.members
        || running != desired.members
    {
        return Err(format!(
            "group {group} ends with {running:?} running and membership {membership:?}; expected {desired:?}"
        ));
    }
    let applied = nodes.running(group).map(|(_, process)| process.member.machine().position().index);
    let applied: BTreeSet<u64> = applied.collect();
    if applied.first().zip(applied.last()).is_some_and(|(first, last)| first + 40 < *last) {
        Err(format!("a member of group {group} is behind at the end: {applied:?}"))
    } else {
        Ok(())
    }
}

/// Checks that a group has no leftover migration state or orphaned rows, that every chunked value is
/// complete, and that the counters match the rows.
fn check_storage(process: &Process<Instrumented>, published: &Published) -> Result<(), String> {
    if published.control.migrations.active_id().is_some() || published.control.migrations.needs_purge() {
        return Err(format!("a migration is not finished: {:?}", published.control));
    }
    databases::check_sizes(&*process.live.view, &process.live.published)?;
    let mut records = 0;
    let mut bytes = 0;
    let mut expiring = 0;
    let mut expiries = 0;
    let mut sessions = 0;
    let mut unreferenced = 0;
    let mut needed = BTreeMap::new();
    let mut chunks = BTreeMap::<_, u64>::new();
    let mut unexpected = Vec::new();
    let (from, to) = keys::ALL;
    let scanned = process.member.state().scan(from, to, &mut |row, value| {
        if let Some(key) = keys::record_key(row)
            && let Ok((meta, _)) = record::decode_meta(value)
        {
            records += 1;
            bytes += key.len() as u64 + meta.stored_size();
            expiring += u64::from(meta.due_at().is_some());
            needed
                .extend(meta.chunks.map(|chunks| {
                    ((slot(key), chunks.upload), meta.size.div_ceil(chunks.chunk_size.into()))
                }));
            let overdue = meta.expires.is_some_and(|at| at + EXPIRY_DELAY_MS < published.counters.clock);
            unexpected.extend((overdue || published.slots.owner(slot(key)).is_none()).then(|| row.to_vec()));
        } else if let Some(upload) = keys::decode_chunk(row) {
            *chunks.entry(upload).or_default() += 1;
        } else if keys::decode_outbox(row).is_some() || keys::record_key(row).is_some() {
            unexpected.push(row.to_vec());
        }
        sessions += u64::from(keys::decode_session(row).is_some());
        expiries += u64::from(keys::decode_expiry(row).is_some());
        unreferenced += u64::from(keys::is_upload(row) || keys::decode_garbage(row).is_some());
        ControlFlow::Continue(())
    });
    scanned.map_err(|error| error.to_string())?;
    let counters = &published.counters;
    let counted = [
        counters.keys,
        counters.bytes,
        counters.expiring,
        counters.expiring,
        counters.sessions,
        counters.unreferenced,
    ];
    let found = [records, bytes, expiring, expiries, sessions, unreferenced];
    let incomplete = needed.iter().find(|(upload, count)| chunks.get(*upload) != Some(*count));
    // Chunks of abandoned uploads are collected long after the simulation ends.
    let orphaned = chunks.keys().filter(|upload| !needed.contains_key(*upload)).count() as u64;
    if counted == found && incomplete.is_none() && orphaned <= unreferenced && unexpected.is_empty() {
        Ok(())
    } else {
        Err(format!(
            "counters (keys, bytes, expiring, expiries, requests, uploads) are {counted:?}, rows give \
             {found:?}; incomplete value: {incomplete:?}; orphaned uploads: {orphaned}; \
             unexpected rows: {unexpected:?}"
        ))
    }
}
