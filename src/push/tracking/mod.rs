//! Remembers which clients may have cached which keys, and tells them when those change.
//!
//! Changes arrive from the [notifier](super::notifier), some time after their commit, so a change can arrive after a
//! read that has already seen it. Versions tell the two cases apart. A key is registered in three steps:
//!
//! 1. [`Tracker::expect`] registers it. From now on, the latest version that arrives is remembered.
//! 2. The client reads the key's version, and then its value.
//! 3. [`Tracker::confirm`] records that version. The first later one invalidates the key, and ends the registration.

mod inbox;
#[cfg(test)]
mod tests;

use inbox::KeyList;
pub use inbox::{Inbox, Invalidation};

use super::Push;
use super::notifier::{Interest, Purpose};
use crate::access::Caller;
use crate::api::slots::split_database;
use crate::encoding::codec::Blob;
use crate::error::Result;
use crate::kv::Key;
use crate::kv::changes::{ChangeKind, KeyChange};
use crate::limits::{Reservation, Turn, pools};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::num::NonZeroU64;
use std::sync::Arc;

/// The memory usage of a tracked key or prefix, excluding its name.
const ENTRY_OVERHEAD: usize = 256;

/// The channel on which RESP2 clients receive invalidations.
pub const INVALIDATION_CHANNEL: &str = "__redis__:invalidate";

/// Identifies a client in the whole cluster.
pub type ClientId = NonZeroU64;

/// What a client wants to be told, and where.
pub struct TrackerOptions {
    pub inbox: Arc<Inbox>,
    /// The ID and the inbox of the connection that gets the invalidations instead.
    pub redirect: Option<(i64, Arc<Inbox>)>,
    /// Every change to a key whose name starts with one of these is reported, whether or not the client has read it.
    pub prefixes: Vec<Blob>,
    /// Whether to omit the changes whose origin is the client.
    pub skips_own_changes: bool,
}

/// The clients of this node that track keys.
#[derive(Default)]
pub(super) struct Tracking(Mutex<Table>);

#[derive(Default)]
struct Table {
    clients: HashMap<ClientId, TrackedClient>,
    /// The registrations of each stored key.
    keys: HashMap<Blob, BTreeMap<ClientId, Registration>>,
    /// The clients of each prefix, by the length of the prefix.
    prefixes: BTreeMap<usize, HashMap<Blob, BTreeSet<ClientId>>>,
}

#[derive(Debug, Clone, Copy)]
enum Registration {
    /// The client is reading the key, and this is the latest version that has arrived meanwhile.
    Expected(u64),
    /// The client has this version or a later one.
    Confirmed(u64),
}

struct TrackedClient {
    caller: Caller,
    options: TrackerOptions,
    keys: HashSet<Blob>,
    key_memory: Reservation,
    _prefix_memory: Reservation,
}

impl TrackedClient {
    /// Returns whether the client, whose ID is `id`, is to be told of `change`.
    fn wants(&self, id: ClientId, change: &KeyChange) -> bool {
        let is_own = change.origin == Some(id) && change.kind != ChangeKind::Expire;
        !(is_own && self.options.skips_own_changes)
    }

    fn send(&self, message: Invalidation) {
        let TrackerOptions { inbox, redirect, .. } = &self.options;
        let tenant = self.caller.tenant();
        let Some((id, target)) = redirect else {
            inbox.push(tenant, message);
            return;
        };
        if !target.push(tenant, message) {
            inbox.push(tenant, Invalidation::BrokenRedirect(*id));
        }
    }
}

impl Table {
    fn unregister(&mut self, id: ClientId, key: &[u8]) {
        if self.keys.get_mut(key).is_some_and(|readers| readers.remove(&id).is_some() && readers.is_empty()) {
            self.keys.remove(key);
        }
    }

    fn invalidate(&mut self, id: ClientId, key: &[u8]) {
        self.unregister(id, key);
        let Some(client) = self.clients.get_mut(&id) else { return };
        if client.keys.remove(key) {
            client.key_memory.set_unchecked(client.key_memory.amount() - ENTRY_OVERHEAD - key.len());
            client.send(Invalidation::Keys(KeyList::new(vec![key.to_vec().into()])));
        }
    }

    /// Tells the clients that have read an earlier version of the key.
    fn invalidate_readers(&mut self, change: &KeyChange) {
        let mut outdated = SmallVec::<ClientId, 4>::new();
        for (id, registration) in self.keys.get_mut(&change.key).into_iter().flatten() {
            if !self.clients.get(id).is_some_and(|client| client.wants(*id, change)) {
                continue;
            }
            match registration {
                Registration::Expected(latest) => *latest = change.version.max(*latest),
                Registration::Confirmed(known) => outdated.extend((change.version > *known).then_some(*id)),
            }
        }
        for id in outdated {
            self.invalidate(id, &change.key);
        }
    }

    /// Returns the prefixes of `name` that a client has asked for.
    fn prefixes_of<'a>(&self, name: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        self.prefixes.range(..=name.len()).filter_map(move |(length, prefixes)| {
            let prefix = &name[..*length];
            prefixes.contains_key(prefix).then_some(prefix)
        })
    }

    fn clients_of(&self, prefix: &[u8]) -> Vec<ClientId> {
        let ids = self.prefixes.get(&prefix.len()).and_then(|prefixes| prefixes.get(prefix));
        ids.into_iter().flatten().copied().collect()
    }

    fn flush(&mut self, id: ClientId) {
        let Some(client) = self.clients.get_mut(&id) else { return };
        client.send(Invalidation::Everything);
        client.key_memory.set_unchecked(0);
        for key in std::mem::take(&mut client.keys).iter() {
            self.unregister(id, key);
        }
    }

    /// Removes a client and its prefixes, but not its keys.
    fn take_client(&mut self, id: ClientId) -> Option<TrackedClient> {
        let client = self.clients.remove(&id)?;
        for prefix in &client.options.prefixes {
            let Some(prefixes) = self.prefixes.get_mut(&prefix.len()) else { continue };
            if prefixes.get_mut(prefix).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
                prefixes.remove(prefix);
            }
        }
        self.prefixes.retain(|_, prefixes| !prefixes.is_empty());
        Some(client)
    }
}

impl Tracking {
    /// Tells every client to discard its cache.
    pub(super) fn flush(&self) {
        let mut table = self.0.lock();
        for id in table.clients.keys().copied().collect::<Vec<_>>() {
            table.flush(id);
        }
    }

    /// Tells the clients about `changes`. The keys that match one prefix share a message.
    ///
    /// The work is up to clients times keys, so the table is locked for one of either at a time, and other
    /// tasks run between.
    pub(super) async fn invalidate(&self, changes: &[&KeyChange]) {
        let mut turn = Turn::start_shared();
        let mut by_prefix: BTreeMap<&[u8], Vec<&KeyChange>> = BTreeMap::new();
        for change in changes {
            self.0.lock().invalidate_readers(change);
            for prefix in self.0.lock().prefixes_of(split_database(&change.key).1) {
                by_prefix.entry(prefix).or_default().push(change);
            }
            turn.yield_if_over().await;
        }
        for (prefix, changes) in by_prefix {
            let mut broadcast = Broadcast::new(changes);
            let ids = self.0.lock().clients_of(prefix);
            for id in ids {
                if let Some(client) = self.0.lock().clients.get(&id) {
                    broadcast.send(id, client);
                }
                turn.yield_if_over().await;
            }
        }
    }
}

/// The changes that match one prefix.
struct Broadcast<'a> {
    /// Sorted by key.
    changes: Vec<&'a KeyChange>,
    origins: HashSet<ClientId>,
    /// The keys for the clients that are not among the `origins`.
    keys: Option<Arc<KeyList>>,
}

impl<'a> Broadcast<'a> {
    fn new(mut changes: Vec<&'a KeyChange>) -> Broadcast<'a> {
        changes.sort_by_key(|change| &change.key);
        let origins = changes.iter().filter_map(|change| change.origin).collect();
        Broadcast { changes, origins, keys: None }
    }

    fn send(&mut self, id: ClientId, client: &TrackedClient) {
        let select_keys = || -> Arc<KeyList> {
            let wanted = self.changes.iter().filter(|change| client.wants(id, change));
            let mut keys: Vec<Blob> = wanted.map(|change| change.key.clone()).collect();
            keys.dedup();
            KeyList::new(keys)
        };
        let list = if self.origins.contains(&id) {
            select_keys()
        } else {
            Arc::clone(self.keys.get_or_insert_with(select_keys))
        };
        if !list.keys.is_empty() {
            client.send(Invalidation::Keys(list));
        }
    }
}

/// A client's handle on its tracked keys, which are forgotten when this is dropped.
pub struct Tracker {
    tracking: Arc<Tracking>,
    id: ClientId,
    caller: Caller,
    _interest: Option<Interest>,
}

impl Tracker {
    /// Returns the permissions with which the client tracks keys.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Starts tracking, or replaces the options. The registered keys stay.
    ///
    /// # Errors
    ///
    /// `Overloaded` if there is no memory for the prefixes.
    pub fn configure(&self, options: TrackerOptions) -> Result<()> {
        let tenant = self.caller.tenant();
        let mut table = self.tracking.0.lock();
        let bytes = options.prefixes.iter().map(|prefix| ENTRY_OVERHEAD + prefix.len()).sum();
        let _prefix_memory = pools::SUBSCRIPTIONS.reserve(tenant, bytes)?;
        let (keys, key_memory) = match table.take_client(self.id) {
            Some(previous) => (previous.keys, previous.key_memory),
            None => (HashSet::new(), pools::TRACKED_KEYS.empty(tenant)),
        };
        for prefix in &options.prefixes {
            table
                .prefixes
                .entry(prefix.len())
                .or_default()
                .entry(prefix.clone())
                .or_default()
                .insert(self.id);
        }
        let caller = self.caller.clone();
        table.clients.insert(self.id, TrackedClient { caller, options, keys, key_memory, _prefix_memory });
        Ok(())
    }

    /// Registers keys that the client is about to read. If there is no memory for them, its cache is flushed instead.
    pub fn expect(&self, keys: &[Key]) {
        let table = &mut *self.tracking.0.lock();
        for key in keys {
            let Some(client) =
                table.clients.get_mut(&self.id).filter(|client| !client.keys.contains(&key[..]))
            else {
                continue;
            };
            if client.key_memory.grow(ENTRY_OVERHEAD + key.len()).is_err() {
                return table.flush(self.id);
            }
            // A slice would keep the request in memory.
            let key = Blob::from(key.to_vec());
            client.keys.insert(key.clone());
            table.keys.entry(key).or_default().insert(self.id, Registration::Expected(0));
        }
    }

    /// Tells the client to discard its cache.
    pub fn flush(&self) {
        self.tracking.0.lock().flush(self.id);
    }

    /// Returns whether `key` is registered.
    pub fn is_tracking(&self, key: &Key) -> bool {
        self.tracking.0.lock().clients.get(&self.id).is_some_and(|client| client.keys.contains(&key[..]))
    }

    /// Records the current version of a key, or that it could not be read. If the client `has_written` the key, a newer
    /// version invalidates it without waiting for the notifier.
    pub fn confirm(&self, key: &Key, version: Option<u64>, has_written: bool) {
        let table = &mut *self.tracking.0.lock();
        let Some(registration) = table.keys.get_mut(&key[..]).and_then(|readers| readers.get_mut(&self.id))
        else {
            return;
        };
        match (*registration, version) {
            (Registration::Expected(latest), Some(version)) if latest <= version => {
                *registration = Registration::Confirmed(version);
            }
            (Registration::Confirmed(known), Some(version)) if version <= known || !has_written => {}
            _ => table.invalidate(self.id, key),
        }
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        let mut table = self.tracking.0.lock();
        let keys = table.take_client(self.id).into_iter().flat_map(|client| client.keys);
        for key in keys {
            table.unregister(self.id, &key);
        }
    }
}

impl Push {
    /// Returns the clients that the notifier of `database`, or the general one, serves.
    pub(super) fn tracking(&self, database: Option<u8>) -> Arc<Tracking> {
        Arc::clone(self.tracking.lock().entry(database).or_default())
    }

    /// Waits until the invalidations for all earlier writes have been queued, unless a group is unavailable.
    pub async fn await_invalidations(&self, caller: &Caller) {
        self.catch_up(caller.own_database()).await;
    }

    /// Creates a tracker, which does nothing until it is [configured](Tracker::configure). It must be called within a
    /// Tokio `LocalSet`.
    pub async fn tracker(self: &Arc<Self>, id: ClientId, caller: Caller) -> Tracker {
        let notifier = self.notifier(caller.own_database());
        let interest = self.register_interest(&notifier, Purpose::Tracking);
        self.catch_up(caller.own_database()).await;
        Tracker { tracking: self.tracking(caller.own_database()), id, caller, _interest: Some(interest) }
    }
}
