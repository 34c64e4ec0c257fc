//! The new owners of slots, as their previous owners have reported them.

use crate::api::slots::database_of_slot;
use std::collections::BTreeMap;

/// A database that has moved as a whole is redirected as a whole, so that its transactions stay together and in order.
#[derive(Debug, Default)]
pub(super) struct Redirects {
    slots: BTreeMap<u16, u32>,
    databases: BTreeMap<u8, u32>,
}

impl Redirects {
    pub(super) fn get(&self, slot: u16) -> Option<u32> {
        self.slots.get(&slot).or_else(|| self.databases.get(&database_of_slot(slot))).copied()
    }

    /// Redirects `slot` to `group`, together with its database if that `is_whole`.
    pub(super) fn insert(&mut self, slot: u16, group: u32, is_whole: bool) {
        if is_whole {
            let database = database_of_slot(slot);
            self.slots.retain(|slot, _| database_of_slot(*slot) != database);
            self.databases.insert(database, group);
        } else {
            self.slots.insert(slot, group);
        }
    }

    pub(super) fn remove(&mut self, slot: u16) {
        self.slots.remove(&slot);
        self.databases.remove(&database_of_slot(slot));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty() && self.databases.is_empty()
    }
}
