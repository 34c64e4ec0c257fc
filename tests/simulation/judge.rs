//! What must hold at the end of a seed: everybody serves, members are where the topology wants them, nothing that was acknowledged is
//! lost, and nothing is left of migrations and uploads.

use crate::node::{Nodes, Subject, Up};
use crate::world::World;
use catstore::cluster::membership::{DesiredMembership, desired_master_membership, desired_membership};
use catstore::cluster::slots::{SLOT_COUNT, slot};
use catstore::replica::envelope::MASTERS;
use catstore::replica::keyspace::{Keyspace, Published};
use catstore::replica::machine::Machine;
use catstore::store::{keys, record};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

/// An expired key, imported or not, must be removed within this time.
const EXPIRY_DELAY_MS: u64 = 5000;

impl World {
    /// Errors say what does not hold.
    pub fn judge(&mut self) -> Result<(), String> {
        self.clients.iter().try_for_each(|client| client.judge(self.sys.now))?;
        let topology = self.topology().ok_or("no master leads at the end")?;
        if !self.operator.is_idle() || !topology.migrations.is_empty() {
            return Err(format!("not done at the end: {:?}, {:?}", self.operator.tasks, topology.migrations));
        }
        agree(&self.masters, MASTERS, &desired_master_membership(&topology))?;
        let mut owners: BTreeMap<u32, Published> = BTreeMap::new();
        for group in self.workers.groups() {
            let entry = topology.group(group);
            if entry.dissolved || (entry.draining && topology.slots.count(group) == 0) {
                return Err(format!("group {group} is there at the end, which was drained: {entry:?}"));
            }
            agree(&self.workers, group, &desired_membership(&topology.view(), group))?;
            let Some((_, up)) = self.workers.leader(group) else { continue };
            let published = up.member.machine().publish();
            let (version, acknowledged) = (published.counters.version, self.sys.acknowledged(group));
            if version < acknowledged {
                return Err(format!("group {group}: version {version} at the end, not {acknowledged}"));
            }
            nothing_left(up, &published).map_err(|why| format!("group {group}: {why}"))?;
            owners.insert(group, published);
        }
        for slot in 0..SLOT_COUNT {
            let owns = owners.iter().filter(|(_, published)| published.slots.owner(slot).is_some());
            let owners: Vec<u32> = owns.map(|(group, _)| *group).collect();
            if owners.len() != 1 || topology.slots.owner(slot) != Some(owners[0]) {
                return Err(format!("slot {slot} belongs to groups {owners:?} at the end"));
            }
        }
        self.lister.judge(self.sys.now)?;
        self.history.check(&mut self.sys)
    }
}

/// Everybody is where the topology wants it, by the odd rule, and has applied the same.
fn agree<M: Subject>(nodes: &Nodes<M>, group: u32, wanted: &DesiredMembership) -> Result<(), String> {
    let there: BTreeSet<u64> = nodes.running(group).map(|(node, _)| node.id).collect();
    let (_, membership) = nodes.led(group).ok_or_else(|| format!("nobody leads group {group} at the end"))?;
    let members: BTreeSet<u64> = membership.voters.iter().chain(&membership.learners).copied().collect();
    let odd = wanted.members.len() - usize::from(wanted.members.len().is_multiple_of(2));
    let joint = !membership.voters_outgoing.is_empty();
    if joint || membership.voters.len() != odd || members != wanted.members || there != wanted.members {
        return Err(format!(
            "{there:?} run in group {group} at the end, as {membership:?}; the topology wants {wanted:?}"
        ));
    }
    let applied = nodes.running(group).map(|(_, up)| up.member.machine().position().index);
    let applied: BTreeSet<u64> = applied.collect();
    match applied.first().zip(applied.last()).is_some_and(|(first, last)| first + 40 < *last) {
        true => Err(format!("a member of group {group} is behind at the end: {applied:?}")),
        false => Ok(()),
    }
}

/// Nothing is left in a group of migrations, or of values that are gone; each value in parts has all of them; and what is counted is what
/// is there.
fn nothing_left(up: &Up<Keyspace>, published: &Published) -> Result<(), String> {
    if published.migrations.touches().is_some() || published.migrations.has_leftovers() {
        return Err(format!("a migration is not finished: {:?}", published.migrations));
    }
    let (mut records, mut bytes, mut expiring, mut expiries, mut requests, mut loose) = (0, 0, 0, 0, 0, 0);
    let (mut needed, mut parts) = (BTreeMap::new(), BTreeMap::<_, u64>::new());
    let mut strange = Vec::new();
    let (from, to) = keys::ALL;
    let scanned = up.member.state().scan(from, to, &mut |row, value| {
        if let Some(key) = keys::record_key(row)
            && let Ok((meta, _)) = record::decode_meta(value)
        {
            records += 1;
            bytes += key.len() as u64 + meta.size;
            expiring += u64::from(meta.expires.is_some());
            needed.extend(
                meta.chunks
                    .map(|parts| ((slot(key), parts.upload), meta.size.div_ceil(parts.chunk_size.into()))),
            );
            let overdue = meta.expires.is_some_and(|at| at + EXPIRY_DELAY_MS < published.counters.clock);
            strange.extend((overdue || published.slots.owner(slot(key)).is_none()).then(|| row.to_vec()));
        } else if let Some(upload) = keys::decode_chunk(row) {
            *parts.entry(upload).or_default() += 1;
        } else if keys::decode_outbox(row).is_some() || keys::record_key(row).is_some() {
            strange.push(row.to_vec());
        }
        requests += u64::from(keys::decode_session(row).is_some());
        expiries += u64::from(keys::decode_expiry(row).is_some());
        loose += u64::from(keys::is_upload(row) || keys::decode_garbage(row).is_some());
        ControlFlow::Continue(())
    });
    scanned.map_err(|error| error.to_string())?;
    let counters = &published.counters;
    let counted = [
        counters.keys,
        counters.bytes,
        counters.expiring,
        counters.expiring,
        counters.requests,
        counters.loose,
    ];
    let found = [records, bytes, expiring, expiries, requests, loose];
    let lacks = needed.iter().find(|(upload, count)| parts.get(*upload) != Some(*count));
    // Uploads that broke off are forgotten much later.
    let left = parts.keys().filter(|upload| !needed.contains_key(*upload)).count() as u64;
    match counted == found && lacks.is_none() && left <= loose && strange.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "keys, bytes, expiring, expiries, requests, uploads are counted as {counted:?} and are {found:?}; {lacks:?} lacks parts, {left} have no value; rows that should not be there: {strange:?}"
        )),
    }
}
