//! The tokens of the databases, as a node has them from its topology, and when each was last used.

use crate::access::{Caller, DatabaseId, Generation, SubDatabase};
use crate::api::sub_databases;
use crate::clock::wall_clock_ms;
use crate::cluster::topology::Topology;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The valid tokens of all databases.
#[derive(Default)]
pub struct DatabaseTokens {
    /// Keyed by hash, so that the lookup time reveals nothing about a token.
    entries: RwLock<HashMap<blake3::Hash, Entry>>,
    /// It is locked while the entries are replaced.
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// The version of the topology that the entries are from.
    version: (u64, u64),
    /// The newest generation of each number that the topology or a group has reported.
    generations: BTreeMap<u8, Generation>,
}

impl Known {
    /// Returns whether `generation` is newer than what was known.
    fn learn(&mut self, generation: Generation) -> bool {
        let number = generation.database.number;
        let is_news = self.generations.get(&number).is_none_or(|known| known.revision < generation.revision);
        if is_news {
            self.generations.insert(number, generation);
        }
        is_news
    }

    fn is_current(&self, database: DatabaseId) -> bool {
        self.generations
            .get(&database.number)
            .is_none_or(|known| known.database.generation <= database.generation)
    }

    /// Returns `caller` without the sub-databases that have been dropped, or `None` if its own database has been.
    fn restrict(&self, caller: &Caller) -> Option<Caller> {
        let remaining = caller.sub_databases().iter().filter(|sub| self.is_current(sub.database));
        let restricted = caller.clone().with_sub_databases(remaining.copied().collect());
        self.is_current(caller.database_id()?).then_some(restricted)
    }
}

/// Returns the caller of a token of `database`.
fn caller_of(topology: &Topology, database: u8, read_only: bool) -> Caller {
    let policy = |number| topology.databases.get(&number).map(|settings| settings.policy).unwrap_or_default();
    let id = |number| DatabaseId { number, generation: policy(number).generation };
    let reachable = sub_databases(&topology.databases, database).filter(|(sub, _)| !policy(*sub).dropping);
    let reachable = reachable.map(|(sub, number)| SubDatabase { number, database: id(sub) });
    Caller::of_database(id(database), read_only).with_sub_databases(reachable.collect())
}

struct Entry {
    caller: Caller,
    /// Such as `shop/worker`.
    full_name: Arc<str>,
    /// The database, and the name within it.
    key: (u8, String),
    usage: Arc<Usage>,
}

#[derive(Default)]
struct Usage {
    connections: AtomicU64,
    /// When a connection last ended, in Unix milliseconds, or 0.
    ended_ms: AtomicU64,
}

/// Counts a token as being in use, until this is dropped. A connection holds one, so that its commands need not record
/// anything, and a client that only waits counts too.
pub struct TokenInUse(Arc<Usage>);

impl Drop for TokenInUse {
    fn drop(&mut self) {
        self.0.ended_ms.store(wall_clock_ms(), Relaxed);
        self.0.connections.fetch_sub(1, Relaxed);
    }
}

impl DatabaseTokens {
    /// Adopts the tokens of `topology`, if that is newer. Returns whether a credential has ceased to be valid. That
    /// includes the passwords that were ignored while there was no token.
    pub fn update(&self, topology: &Topology) -> bool {
        let mut known = self.known.lock();
        if topology.version() <= known.version {
            return false;
        }
        known.version = topology.version();
        for (number, settings) in &topology.databases {
            let database = DatabaseId { number: *number, generation: settings.policy.generation };
            known.learn(Generation { database, revision: settings.policy.revision });
        }

        let old = self.entries.read();
        let mut new = HashMap::new();
        for token in &topology.tokens {
            let Ok(hash) = blake3::Hash::from_hex(&token.hash) else { continue };
            let number = token.database;
            let Some(caller) = known.restrict(&caller_of(topology, number, token.read_only)) else {
                continue;
            };
            let entry = Entry {
                caller,
                full_name: format!("{}/{}", topology.database_label(number), token.name).into(),
                key: (number, token.name.clone()),
                usage: old.get(&hash).map(|entry| Arc::clone(&entry.usage)).unwrap_or_default(),
            };
            new.insert(hash, entry);
        }
        let has_revoked = old.keys().any(|hash| !new.contains_key(hash)) || old.is_empty() && !new.is_empty();
        drop(old);
        std::mem::swap(&mut *self.entries.write(), &mut new);
        has_revoked
    }

    /// Revokes the tokens of the databases that a group knows to have been dropped, although no master has said so yet.
    /// Returns whether there were any.
    pub fn retire(&self, generations: &[Generation]) -> bool {
        let mut known = self.known.lock();
        let mut has_news = false;
        for generation in generations {
            has_news |= known.learn(*generation);
        }
        if !has_news {
            return false;
        }
        let mut entries = self.entries.write();
        let before = entries.len();
        entries
            .retain(|_, entry| known.restrict(&entry.caller).map(|caller| entry.caller = caller).is_some());
        entries.len() < before
    }

    pub fn is_empty(&self) -> bool {
        self.entries.read().is_empty()
    }

    /// Returns the permissions of `token`, or `None` if it is unknown.
    pub fn authenticate(&self, token: &[u8]) -> Option<Caller> {
        let hash = blake3::hash(token);
        self.entries.read().get(&hash).map(|entry| entry.caller.clone())
    }

    /// Like [`DatabaseTokens::authenticate`], but also returns the full name of the token, and begins a use of it.
    pub fn log_in(&self, token: &[u8]) -> Option<(Caller, Arc<str>, TokenInUse)> {
        let hash = blake3::hash(token);
        let entries = self.entries.read();
        let entry = entries.get(&hash)?;
        entry.usage.connections.fetch_add(1, Relaxed);
        Some((entry.caller.clone(), Arc::clone(&entry.full_name), TokenInUse(Arc::clone(&entry.usage))))
    }

    /// Returns the database and the name of each token that this process has seen, with its last use in Unix
    /// milliseconds.
    pub fn last_uses(&self) -> Vec<((u8, String), u64)> {
        let now = wall_clock_ms();
        let last_use = |Entry { key, usage, .. }: &Entry| {
            let time = if usage.connections.load(Relaxed) > 0 { now } else { usage.ended_ms.load(Relaxed) };
            (time > 0).then(|| (key.clone(), time))
        };
        self.entries.read().values().filter_map(last_use).collect()
    }
}
