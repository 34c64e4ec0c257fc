//! Reads single keys of a snapshot, in the terms in which a live group [answers an undo](crate::kv::types::undo).
//!
//! Keys are in their stored form. A key is absent if it has expired at the time of the snapshot, or if
//! another group owned it. The functions fail if a value cannot be read.

use crate::api::{Item, KeyType, SlotSet};
use crate::error::Result;
use crate::kv::dump::KeyInfo;
use crate::kv::eval::{Snapshot, inspect};
use crate::kv::model::{Key, is_staging_key};
use crate::kv::txn::KeyEntry;
use crate::kv::types::cursor::Fragment;
use crate::kv::types::export::key_type;
use crate::kv::types::undo::{self, Answer, KeyState};
use crate::store::keys;
use crate::store::state::try_scan;
use std::ops::ControlFlow;

/// A key that exists in a snapshot.
#[derive(Clone, Copy)]
pub struct Found<'a> {
    snapshot: &'a Snapshot,
    entry: &'a KeyEntry<'a>,
}

impl Found<'_> {
    pub fn key(&self) -> &[u8] {
        self.entry.key()
    }

    pub fn key_type(&self) -> KeyType {
        self.entry.meta().map(|meta| key_type(meta.value_type)).unwrap_or_default()
    }

    pub fn info(&self) -> KeyInfo {
        self.entry.meta().map(|meta| KeyInfo::new(self.key(), meta)).unwrap_or_default()
    }

    /// Passes the fragments of the value to `visit`, and returns its state.
    pub fn read(&self, mut visit: impl FnMut(Fragment) -> Result<()>) -> Result<KeyState> {
        let mut partial = None;
        loop {
            let (answer, fragment) =
                inspect(self.snapshot, |txn| undo::read_fragment(txn, self.entry, partial.as_ref()))?;
            fragment.map_or(Ok(()), &mut visit)?;
            match answer {
                Answer::Key(Some(state)) => return Ok(state),
                Answer::Partial(state) => partial = Some(*state),
                Answer::Key(None) | Answer::Element(_) => unreachable!("a key that exists was asked for"),
            }
        }
    }
}

/// Passes `key` to `visit`, if it exists.
pub fn find<T>(
    snapshot: &Snapshot,
    key: &[u8],
    visit: impl FnOnce(Found<'_>) -> Result<T>,
) -> Result<Option<T>> {
    let Some(key) = owned_key(snapshot, key)? else { return Ok(None) };
    let entry = inspect(snapshot, |txn| txn.lookup(&key))?;
    entry.exists().then(|| visit(Found { snapshot, entry: &entry })).transpose()
}

/// Visits the keys that `snapshot` has in `slots`, in byte order. That is much faster than to [`find`] each.
pub fn for_each_key(
    snapshot: &Snapshot,
    slots: &SlotSet,
    mut visit: impl FnMut(Found<'_>) -> Result<()>,
) -> Result<()> {
    inspect(snapshot, |txn| {
        let visit = |row: &[u8], record: &[u8]| {
            let key = Key::from_stored(keys::record_key(row).unwrap_or_default().to_vec().into())?;
            if slots.contains(key.slot()) && !is_staging_key(&key) {
                let entry = txn.scanned_entry(&key, record).map_err(|failure| failure.into_error())?;
                if entry.exists() {
                    visit(Found { snapshot, entry: &entry })?;
                }
            }
            Ok(ControlFlow::Continue(()))
        };
        Ok(try_scan(|visit| snapshot.view.scan(keys::RECORDS.0, keys::RECORDS.1, visit), visit))
    })?
}

/// Returns the state of `key`. This reads its whole value, one page at a time.
pub fn key_state(snapshot: &Snapshot, key: &[u8]) -> Result<Option<KeyState>> {
    find(snapshot, key, |found| found.read(|_| Ok(())))
}

/// Returns the element `name` of `key`, if that is a hash, a set or a sorted set that has it.
pub fn element(snapshot: &Snapshot, key: &[u8], name: &[u8]) -> Result<Option<Item>> {
    let Some(key) = owned_key(snapshot, key)? else { return Ok(None) };
    inspect(snapshot, |txn| undo::read_element(txn, &key, name))
}

fn owned_key(snapshot: &Snapshot, key: &[u8]) -> Result<Option<Key>> {
    let key = Key::from_stored(key.to_vec().into())?;
    Ok(snapshot.published.slots.owner(key.slot()).is_some().then_some(key))
}
