//! The starting point of a feed, and the listing of the keys that exist at that point.
//!
//! The listing holds no snapshot, so a slow watcher pins nothing. It reads the current keys page by page, and
//! omits any key whose version is greater than its group's version counter at the [`Cut`]. Such keys have changed
//! since the cut, so the feed reports them instead. This works across migrations, because the target raises its
//! version counter to match the source's.

use super::{ChangeKind, Filter, KeyChange};
use crate::api::SlotSet;
use crate::api::slots::{slot, slots_in};
use crate::encoding::codec::Blob;
use crate::kv::model::{Head, Page};
use crate::kv::types::keyspace::ListQuery;
use std::collections::BTreeMap;
use std::sync::Arc;

const PAGE_KEYS: usize = 1000;

/// The heads of groups that together own each slot of a database exactly once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cut {
    /// `None` stands for all databases.
    pub(super) database: Option<u8>,
    pub(super) heads: BTreeMap<u32, Head>,
}

impl Cut {
    /// Combines the heads of groups. Returns `None` if slots of `database` are frozen, missing or claimed twice.
    pub fn new(database: Option<u8>, mut heads: BTreeMap<u32, Head>) -> Option<Cut> {
        let wanted = slots_in(database);
        for head in heads.values_mut() {
            head.slots.validate().ok()?;
            head.slots = head.slots.intersection(&wanted);
        }
        heads.retain(|_, head| !head.slots.is_empty());
        let mut covered = SlotSet::default();
        for head in heads.values() {
            if head.frozen.overlaps(&wanted) || covered.overlaps(&head.slots) {
                return None;
            }
            covered = covered.union(&head.slots);
        }
        (covered == wanted).then_some(Cut { database, heads })
    }

    /// Returns true if no slot has moved since `earlier` was taken. Heads are read at different moments, so a
    /// single cut cannot rule out that a slot left a group and returned in between.
    pub fn confirms(&self, earlier: &Cut) -> bool {
        let is_unchanged = |(now, before): (&Head, &Head)| {
            (now.incarnation, now.migrations, &now.slots)
                == (before.incarnation, before.migrations, &before.slots)
        };
        self.heads.keys().eq(earlier.heads.keys())
            && self.heads.values().zip(earlier.heads.values()).all(is_unchanged)
    }

    /// Returns true if one group owns all slots, in which case the cut needs no confirmation.
    pub fn is_atomic(&self) -> bool {
        self.heads.len() == 1
    }

    fn includes(&self, key: &[u8], version: u64) -> bool {
        let slot = slot(key);
        self.heads.values().any(|head| head.slots.contains(slot) && version <= head.version)
    }
}

/// Lists the keys that have not changed since a cut.
#[derive(Debug, Clone)]
pub struct InitialListing {
    cut: Cut,
    filter: Filter,
    values: bool,
    after: Option<Blob>,
    is_done: bool,
}

impl InitialListing {
    /// Creates a listing of the keys that match `filter`. Their values are included if `values` is true.
    pub fn new(cut: Cut, filter: Filter, values: bool) -> InitialListing {
        InitialListing { cut, filter, values, after: None, is_done: false }
    }

    /// Returns the query for the next page. The query must be run as a linearizable read across all groups.
    pub fn query(&self) -> Option<ListQuery> {
        (!self.is_done).then(|| ListQuery {
            prefix: self.filter.prefix.clone(),
            after: self.after.clone(),
            // A key sorts before all others that start with it.
            limit: if self.filter.exact { 1 } else { PAGE_KEYS },
            values: self.values,
        })
    }

    /// Handles the reply to [`InitialListing::query`], and returns the keys to report.
    pub fn on_page(&mut self, page: Page) -> Vec<Arc<KeyChange>> {
        self.is_done = self.filter.exact || page.after.is_none();
        // Copy the key, because a slice would keep the whole page in memory.
        self.after = page.after.map(|after| after.to_vec().into());
        let entries = page.entries.into_iter();
        entries
            .filter(|entry| self.filter.matches(&entry.key) && self.cut.includes(&entry.key, entry.version))
            .map(|entry| {
                let key = entry.key;
                let value_type = entry.value_type;
                let version = entry.version;
                let size = entry.size;
                let value = entry.value;
                Arc::new(KeyChange {
                    kind: ChangeKind::Put,
                    key,
                    value_type,
                    version,
                    size,
                    value,
                    origin: None,
                })
            })
            .collect()
    }
}
