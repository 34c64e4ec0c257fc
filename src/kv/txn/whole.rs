//! Notices when a client uses database 0 as a whole, and marks it.
//!
//! There is one rule: a transaction in database 0 *uses it as a whole* if it needs two of its slots. It needs
//! the slot that it is routed by, those of the keys that it declares or accesses, and all slots if it lists
//! or counts the keys.
//!
//! The mark is committed before the reply, and a migration does not freeze a part of a marked database. While a part is
//! frozen, the target may already own it, so such a transaction waits for the outcome. No transaction that
//! has worked is therefore broken by a split.

use super::Txn;
use crate::api::Layout;
use crate::api::slots::database_slots;
use crate::encoding::text::printable;
use crate::kv::model::{Failure, Key, UseKind, WholeUse};

/// An example shows this much of a key.
const MAX_NAME_BYTES: usize = 40;

/// What a transaction has needed of database 0 so far.
pub(super) struct Footprint {
    kind: UseKind,
    home_slot: u16,
    first_key: Option<Key>,
    /// Set once it has needed a second slot; see [`WholeUse::keys`].
    keys: Option<String>,
}

impl Footprint {
    #[inline(never)]
    pub(super) fn add(&mut self, key: &Key) {
        if self.keys.is_some() || key.database() != 0 {
            return;
        }
        if key.slot() == self.home_slot {
            self.first_key.get_or_insert_with(|| key.clone());
            return;
        }
        self.keys = Some(match &self.first_key {
            Some(first) => format!("{} and {}", quote(first), quote(key)),
            None => format!("{}, which it does not declare", quote(key)),
        });
    }
}

fn quote(key: &Key) -> String {
    let (shown, rest) = key.name().split_at(key.name().len().min(MAX_NAME_BYTES));
    format!("\"{}{}\"", printable(shown), if rest.is_empty() { "" } else { "..." })
}

impl Txn<'_> {
    /// Returns whether the group would record an example of this `kind`.
    pub fn wants_whole_use(&self, kind: UseKind) -> bool {
        let control = self.control();
        control.whole_uses.iter().all(|known| known.kind != kind)
            && self.slots().is_whole(0)
            && control.policy(0).layout != Layout::Spread
    }

    /// Starts to follow the slots that the transaction needs. It is routed by `home_slot`.
    pub fn observe_slots<'k>(
        &mut self,
        kind: UseKind,
        home_slot: u16,
        declared: impl Iterator<Item = &'k Key>,
    ) {
        let mut footprint = Footprint { kind, home_slot, first_key: None, keys: None };
        for key in declared {
            footprint.add(key);
        }
        self.footprint = Some(Box::new(footprint));
    }

    /// Records that `command` reads all keys of database 0.
    pub fn need_all_slots(&mut self, command: &str) {
        if let Some(footprint) = &mut self.footprint {
            footprint.keys.get_or_insert_with(|| format!("all keys, with {command}"));
        }
    }

    /// Returns the example to record, if the transaction was observed and has used database 0 as a whole.
    #[inline]
    pub fn take_whole_use(&mut self) -> Option<WholeUse> {
        let footprint = self.footprint.take()?;
        Some(WholeUse { kind: footprint.kind, keys: footprint.keys? })
    }

    /// Marks database 0. This adds a bounded amount of data, so it may use the reserve of the disk.
    pub fn mark_whole(&mut self, example: WholeUse) -> Result<(), Failure> {
        if self.wants_whole_use(example.kind) {
            self.check_unfrozen(&database_slots(0))?;
            self.control_mut().whole_uses.push(example);
        }
        Ok(())
    }
}
