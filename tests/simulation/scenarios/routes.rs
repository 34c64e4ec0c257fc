//! Checks that every worker reaches every database, however often that has moved, and whatever its own replica holds.

use crate::clients::client::local_member;
use crate::clients::keys;
use crate::faults::injected_bugs::Bug;
use crate::scenarios::databases;
use crate::world::World;
use catstore::internals::access::Caller;
use catstore::internals::kv::{Key, StringCommand, Transaction};
use catstore::internals::router::{
    Action, DispatchOptions, Dispatcher, Doubts, LocalMember, PeerHints, Routes, Sessions,
};
use catstore_client::api::ClusterView;
use std::time::Duration;

/// [`Bug::DepartureOutlivesView`]: hides from a router which migrations `view` has recorded.
pub fn tamper_with_view(bug: Bug, view: &mut ClusterView) {
    if bug == Bug::DepartureOutlivesView {
        view.next_migration_id = 0;
    }
}

impl World {
    /// Checks the routes of `worker`, given the newest view that any worker has. A request must go straight to the
    /// owner of its keys, because any other group may be down.
    pub fn check_routes(&mut self, worker: u64) {
        let Some(local) = local_member(&self.workers, worker) else { return };
        let mut view = self.operator.newest_view.clone();
        tamper_with_view(self.sys.bug, &mut view);
        let departure = local.published.and_then(|published| published.control.migrations.departure());

        // One transaction for each database. That of database 0 has a key in each slot.
        let mut transactions = vec![(0..keys::slots().len()).map(keys::key).collect::<Vec<Key>>()];
        for number in databases::NUMBERS {
            transactions.push(vec![Key::new(number, "key".into())]);
        }
        // Database 0 may be spread.
        transactions.extend((0..keys::slots().len()).map(|number| vec![keys::key(number)]));

        for keys in transactions {
            let Some(owner) = settled_owner(&view, &keys) else { continue };
            if departure.as_ref().is_some_and(|left| left.slots.contains(keys[0].slot()) && left.to != owner)
            {
                self.sys.count("slots moved on from their new owner");
            }
            if let Err(reason) = check_first_attempt(&view, local, &keys, owner) {
                return self
                    .sys
                    .fail(format!("worker {worker} cannot reach {keys:?} in group {owner}: {reason}"));
            }
        }
    }
}

/// Returns the group that owns all of `keys`, unless any of them is migrating.
fn settled_owner(view: &ClusterView, keys: &[Key]) -> Option<u32> {
    let owner = view.slots.owner(keys[0].slot())?;
    for key in keys {
        let is_migrating = view.migrations.iter().any(|task| task.slots.contains(key.slot()));
        if is_migrating || view.slots.owner(key.slot()) != Some(owner) {
            return None;
        }
    }
    Some(owner)
}

fn check_first_attempt(
    view: &ClusterView,
    local: LocalMember<'_>,
    keys: &[Key],
    owner: u32,
) -> Result<(), String> {
    let reads = Transaction::atomic(keys.iter().map(|key| StringCommand::Get(key.clone()).into()));
    let options = DispatchOptions::new(Duration::from_secs(9));
    let routes = Routes {
        view,
        local: Some(local),
        hints: &PeerHints::default(),
        sessions: &Sessions::new(1),
        doubts: &Doubts::default(),
    };
    match Dispatcher::new(Caller::admin(), vec![reads], options).poll(Duration::ZERO, &routes) {
        Action::Send(attempts) if attempts.iter().all(|attempt| attempt.group == owner) => Ok(()),
        // The worker waits for its own group to elect a leader.
        Action::Sleep(_) if local.identity.group == owner => Ok(()),
        action => Err(format!("{action:?}")),
    }
}
