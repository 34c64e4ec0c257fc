//! Databases with size limits. An operator changes their policies, drops, reuses and moves them, while they are written
//! to. The policies reach the workers with the views, which can be late or out of order.
//!
//! No client removes a key whose name starts with [`KEPT`], so if its record disappears, the group has removed it.

use crate::clients::upload::Upload;
use crate::cluster::operator::Task;
use crate::faults::injected_bugs::Bug;
use crate::system::{MS, SECOND};
use crate::world::World;
use catstore::internals::cluster::topology::TopologyCommand;
use catstore::internals::kv::verify::recount_sizes;
use catstore::internals::kv::{
    DatabaseCounts, Key, KeyCommand, Published, Set, StringCommand, Transaction, Ttl,
};
use catstore::internals::store::keys::record;
use catstore::internals::store::state::View;
use catstore::internals::store::state::WriteBatch;
use catstore_client::api::slots::{database_slot, database_slots, stored_key};
use catstore_client::api::{DatabasePolicy, DatabaseSettings, Eviction};
use std::collections::BTreeMap;

pub const NUMBERS: [u8; 2] = [1, 254];
const KEPT: &str = "kept";
const MAX_VALUE_BYTES: u64 = 100;
/// No transaction adds more than this to a database.
const MAX_GROWTH: u64 = MAX_VALUE_BYTES + 16;

/// What the operator has asked of a database, and what has happened to it.
#[derive(Default)]
pub struct Database {
    /// The policies so far. The one at index `n` has the revision `(n + 1, 0)`.
    policies: Vec<DatabasePolicy>,
    /// The newest revision that an owner has reported. The operator may rely on it from then on.
    confirmed: u64,
    bytes: u64,
    /// The number of kept keys that were evicted since the last drop or move.
    evicted: u64,
}

impl Database {
    fn confirmed_policy(&self) -> DatabasePolicy {
        self.policies[..self.confirmed as usize].last().copied().unwrap_or_default()
    }

    /// Checks an entry that a group is the first to apply. Returns an event for the coverage.
    pub fn check_entry(
        &mut self,
        number: u8,
        (before, after): (&Published, &Published),
        rows: &WriteBatch,
        is_clear: bool,
    ) -> Result<Option<&'static str>, String> {
        let slot = database_slot(number).expect("it is not database 0");
        let policy = self.confirmed_policy();
        let mut event = None;
        if before.slots.owner(slot).is_some() {
            let prefix = record(&stored_key(number, KEPT.as_bytes()));
            let removed = rows
                .changes
                .iter()
                .filter(|(row, value)| value.is_none() && row.starts_with(&prefix))
                .count();
            if removed > 0 {
                let is_sweep = is_clear || before.control.floors.contains_key(&number);
                if !(policy.evict == Eviction::AllKeys || policy.dropping || is_sweep)
                    || before.check_serves(slot).is_err()
                {
                    return Err(format!("database {number} has lost a key under {policy:?}"));
                }
                self.evicted += if is_sweep { 0 } else { removed as u64 };
                event = Some(if policy.dropping { "dropped database emptied" } else { "key evicted" });
            }
            if after.control.floors.get(&number).is_some_and(|floor| floor.version > before.counters.version)
                && !policy.dropping
                && !is_clear
            {
                return Err(format!("database {number} was flushed under {policy:?}"));
            }
            check_growth(number, policy, before, after)?;
        }

        let report =
            after.database_reports().into_iter().find(|report| report.number == number).unwrap_or_default();
        self.confirmed = self.confirmed.max(report.revision.0);
        if after.check_serves(slot).is_err() {
            return Ok(event);
        }
        self.bytes = report.bytes;
        let is_dropping = self.confirmed_policy().dropping;
        let is_new_owner = before.slots.owner(slot).is_none();
        if is_dropping || is_new_owner {
            self.evicted = 0;
        }
        if report.evicted_keys < self.evicted || is_dropping && report.evicted_keys > 0 {
            return Err(format!("{} keys were evicted, but the owner has {report:?}", self.evicted));
        }
        let has_arrived = is_new_owner && report.keys > 0;
        Ok(if has_arrived { Some("database moved") } else { event })
    }
}

fn check_growth(
    number: u8,
    policy: DatabasePolicy,
    before: &Published,
    after: &Published,
) -> Result<(), String> {
    let counts = [before, after].map(|state| state.databases.get(number));
    // The unfinished uploads of a cache have a limit of their own, because they evict nothing.
    let [old, new] =
        counts.map(|count| if policy.evict.is_on() { count.key_bytes() } else { count.bytes } as u64);
    let [old_uploading, uploading] = counts.map(|count| count.uploading as u64);
    if policy.evict == Eviction::AllKeys
        && policy.max_size.is_some_and(|limit| uploading > old_uploading.max(limit))
    {
        return Err(format!(
            "the uploads of database {number} have grown to {uploading} bytes under {policy:?}"
        ));
    }
    let excess = before.control.databases.get(&number).map_or(0, |state| state.excess);
    let allowed = match policy.max_size {
        None if policy.dropping => 0,
        None => u64::MAX,
        Some(limit) if policy.evict == Eviction::AllKeys => limit + excess + MAX_GROWTH,
        // Without a key to evict, a volatile cache has the headroom of a full database.
        Some(limit) if policy.evict == Eviction::Volatile => limit + excess + (limit / 4).max(MAX_GROWTH),
        // One write may cross the limit.
        Some(limit) => limit + (excess + limit / 4).max(MAX_GROWTH),
    };
    if new > old.max(allowed) {
        return Err(format!("database {number} has grown from {old} to {new} bytes under {policy:?}"));
    }
    Ok(())
}

/// Checks the sizes of all databases against a recount.
pub fn check_sizes(view: &dyn View, published: &Published) -> Result<(), String> {
    // Reads fail only after an injected disk fault, which ends the process.
    let Ok(found) = recount_sizes(view, &published.slots) else { return Ok(()) };
    let counted: DatabaseCounts =
        published.databases.iter().map(|(number, count)| (number, count.sizes())).collect();
    if counted == found {
        Ok(())
    } else {
        Err(format!("the sizes are {counted:?}, but the rows give {found:?}"))
    }
}

impl World {
    /// Starts the workload, unless the run is meant to prove another checker.
    pub fn start_databases(&mut self) {
        if matches!(
            self.sys.bug,
            Bug::None | Bug::StalePolicyWins | Bug::PolicyNotMigrated | Bug::DepartureOutlivesView
        ) {
            self.sys.after(3 * SECOND, World::use_databases);
        }
    }

    /// Returns the settings that a master would send now.
    pub fn database_settings(&self) -> BTreeMap<u8, DatabaseSettings> {
        let mut settings = BTreeMap::new();
        for (number, database) in &self.sys.journal.lock().databases {
            let policy = database.policies.last().copied().unwrap_or_default();
            settings.insert(*number, DatabaseSettings { policy, ..DatabaseSettings::default() });
        }
        settings
    }

    /// [`Bug::StalePolicyWins`]: makes the policies of a view that has just arrived look like the newest.
    pub fn tamper_with_policies(&self, settings: &mut BTreeMap<u8, DatabaseSettings>) {
        if self.sys.bug != Bug::StalePolicyWins {
            return;
        }
        for (number, database) in &self.sys.journal.lock().databases {
            if let Some(stale) =
                settings.get_mut(number).filter(|stale| stale.policy.revision.0 < database.confirmed)
            {
                stale.policy.revision = (database.confirmed, self.sys.now);
            }
        }
    }

    fn use_databases(&mut self) {
        if !self.sys.faults_enabled {
            return;
        }
        let pause = self.sys.between(50, 500) * MS;
        self.sys.after(pause, World::use_databases);
        if self.clients.iter().any(|client| client.read_only_until > self.sys.now) {
            return;
        }
        let number = NUMBERS[self.sys.random.up_to(NUMBERS.len() - 1)];
        match self.sys.between(0, 19) {
            0..=1 => self.change_policy(number),
            2 => self.move_database(number),
            _ => {
                for _ in 0..self.sys.between(1, 3) {
                    self.write_to_database(number);
                }
            }
        }

        let workers: Vec<u64> = self.workers.0.keys().copied().collect();
        if let Some((node, process)) = self.sys.pick(&workers).and_then(|id| self.workers.process(id))
            && let Err(reason) = check_sizes(&*process.live.view, &process.live.published)
        {
            self.sys.fail(format!("worker {}: {reason}", node.id));
        }
    }

    fn change_policy(&mut self, number: u8) {
        let mut policy = DatabasePolicy::default();
        match self.sys.between(0, 7) {
            0 => policy.dropping = true,
            1 => {}
            kind => {
                policy.max_size = Some(self.sys.between(80, 600));
                policy.evict = match kind {
                    ..=3 => Eviction::Off,
                    4 => Eviction::Volatile,
                    _ => Eviction::AllKeys,
                };
            }
        }
        let mut journal = self.sys.journal.lock();
        let database = journal.databases.entry(number).or_default();
        let revision = database.policies.len() as u64;
        let is_reuse = database.policies.last().is_some_and(|last| last.dropping);
        if is_reuse && (database.confirmed < revision || database.bytes > 0) {
            return;
        }
        database.policies.push(DatabasePolicy { revision: (revision + 1, 0), ..policy });
        if is_reuse {
            journal.events.push("database reused");
        }
    }

    fn move_database(&mut self, number: u8) {
        let owner = self.topology().and_then(|topology| topology.slots.owner(database_slot(number)?));
        if let Some((from, to)) = owner.zip(self.sys.pick(&self.workers.groups()))
            && from != to
        {
            let slots = database_slots(number);
            self.submit_task(Task::Command(TopologyCommand::StartMigration { from, to, slots }));
        }
    }

    fn write_to_database(&mut self, number: u8) {
        let [kept, temporary] = [(KEPT, 15), ("temporary", 2)].map(|(prefix, last)| {
            let name = format!("{prefix}{}", self.sys.between(0, last));
            Key::new(number, name.into())
        });
        let value = vec![b'v'; self.sys.between(1, MAX_VALUE_BYTES) as usize].into();
        let transaction = match self.sys.between(0, 11) {
            0 => Transaction::single(StringCommand::Fetch(kept)),
            1 => Transaction::single(KeyCommand::Delete(vec![temporary])),
            2 => Transaction::single(KeyCommand::Copy { from: kept, to: temporary, replace: true }),
            3 => Transaction::single(Set { ttl: Ttl::from_millis(Some(2000)), ..Set::new(temporary, value) }),
            4..=5 => {
                let upload = Upload::new(&mut self.sys, Set::new(kept, value));
                for chunk in &upload.chunks {
                    self.write_to_all_leaders(chunk);
                }
                let end = if self.sys.one_in(4) { upload.abort } else { upload.finish };
                let delay = self.sys.between(0, 2 * SECOND);
                return self.sys.after(delay, move |world| world.write_to_all_leaders(&end));
            }
            _ => Transaction::single(Set::new(kept, value)),
        };
        self.write_to_all_leaders(&transaction);
    }
}
