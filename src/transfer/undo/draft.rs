//! Writes a [`Plan`] while its window is replayed.

use super::decision::{State, differ};
use super::plan::{
    BATCH_KEYS, CONCURRENT_BATCHES, EarlierValue, ElementChange, Filter, KeyChange, Method, PastKey, Plan,
    element_name, has_named_elements,
};
use super::spool::Spool;
use crate::api::Item;
use crate::encoding::codec::Blob;
use crate::error::Result;
use crate::kv::Snapshot;
use crate::kv::history::marks::Doubt;
use crate::kv::history::state::{Found, element, find, key_state};
use crate::kv::types::cursor::Fragment;
use crate::kv::types::items::Element;
use crate::kv::types::undo::{ElementState, KeyState};
use crate::transfer::repository::changes::{Changed, Later, Visitor, Window, for_each_change};
use crate::transfer::repository::window::{Reader, Selection};
use std::collections::VecDeque;

/// The longest string that is an [`EarlierValue::Inline`].
const MAX_INLINE_BYTES: usize = 2 << 10;

struct Draft {
    plan: Plan,
    /// Whether the window is an earlier undo.
    is_run: bool,
    /// The last changes of such a window. An undo can write the elements of a key in many transactions, between which
    /// lie only those of the batches that it was working on.
    recent: VecDeque<KeyChange>,
}

/// Replays `window`. Also returns what has been written since.
pub fn build<'a>(
    reader: Reader<'a>,
    selection: &Selection,
    window: Window,
    filter: Filter,
) -> Result<(Plan, Later<'a>)> {
    let plan = Plan { keys: 0, filter, changes: Spool::new()?, doubts: Spool::new()?, data: Spool::new()? };
    let mut draft = Draft { plan, is_run: matches!(window, Window::Run(_)), recent: VecDeque::new() };
    let later = for_each_change(reader, selection, window, &mut draft)?;
    let Draft { mut plan, recent, .. } = draft;
    for change in recent {
        plan.changes.push(&change)?;
    }
    for spool in [&mut plan.changes, &mut plan.doubts, &mut plan.data] {
        spool.flush()?;
    }
    Ok((plan, later))
}

impl Visitor for Draft {
    fn add_change(&mut self, changed: Changed<'_>) -> Result<()> {
        if let Some(names) = changed.elements
            && let Some(change) = self.recent.iter_mut().rev().find(|change| *change.key == *changed.key)
            && change.has_elements()
        {
            return self.plan.extend(change, &changed, names);
        }
        match self.plan.record(&changed, self.is_run)? {
            Some(change) => self.push(change),
            None => Ok(()),
        }
    }

    fn add_removal(&mut self, key: Found<'_>, time: Option<u64>) -> Result<()> {
        if !self.plan.has_whole_keys() || !self.plan.filter.admits(true, false) {
            return Ok(());
        }
        let (state, value) = self.plan.record_value(key)?;
        let before = Some(self.plan.record_key(key, state)?);
        let key = key.key().to_vec().into();
        self.push(KeyChange { key, before, after: None, deleted_at: time, method: Method::WholeKey, value })
    }

    fn add_doubt(&mut self, key: &[u8], doubt: Doubt) -> Result<()> {
        self.plan.keys += 1;
        self.plan.doubts.push(&(Blob::from(key.to_vec()), doubt))
    }
}

impl Draft {
    fn push(&mut self, change: KeyChange) -> Result<()> {
        self.plan.keys += 1;
        self.recent.push_back(change);
        if (!self.is_run || self.recent.len() > CONCURRENT_BATCHES * BATCH_KEYS)
            && let Some(oldest) = self.recent.pop_front()
        {
            self.plan.changes.push(&oldest)?;
        }
        Ok(())
    }
}

impl Plan {
    /// Stores what it takes to revert `changed`, unless no selected part of it differs.
    fn record(&mut self, changed: &Changed<'_>, is_run: bool) -> Result<Option<KeyChange>> {
        let key = changed.key;
        let before = key_state(changed.before, key)?;
        let after = key_state(changed.after, key)?;
        let is_whole = self.has_whole_keys();
        if is_whole && !self.filter.admits(before.is_some(), after.is_some()) {
            return Ok(None);
        }

        // Find the elements that differ, if they can be reverted one by one.
        let has_names = before.zip(after).is_some_and(|(before, after)| {
            before.key_type == after.key_type && has_named_elements(before.key_type)
        });
        let start = self.data.end();
        if has_names && is_whole {
            self.record_all_elements(changed)?;
        } else if has_names {
            self.record_elements(changed, &self.filter.elements.clone())?;
        }
        let elements = start..self.data.end();
        let has_changed_key = is_whole && differ(before.map(State::from), after.map(State::from));
        if elements.is_empty() && !has_changed_key {
            return Ok(None);
        }

        // The elements that differ are enough, unless the key can expire, or a later transaction of the run empties it.
        let may_vanish =
            is_run || after.is_some_and(|after| after.expires_at_ms.is_some() || after.has_field_ttls);
        let mut value = None;
        if is_whole && (!has_names || may_vanish) {
            value = find(changed.before, key, |found| self.record_value(found))?;
        }
        Ok(Some(KeyChange {
            key: key.to_vec().into(),
            before: self.record_end(changed.before, key, before)?,
            after: self.record_end(changed.after, key, after)?,
            deleted_at: None,
            method: if has_names { Method::ByElement(Vec::from([elements])) } else { Method::WholeKey },
            value: value.map_or(EarlierValue::NotNeeded, |(_, value)| value),
        }))
    }

    /// Adds a further transaction of an undo to `change`. It reads only the elements that were written.
    fn extend(&mut self, change: &mut KeyChange, changed: &Changed<'_>, names: &[Blob]) -> Result<()> {
        if find(changed.after, changed.key, |_| Ok(()))?.is_none() {
            change.after = None;
            change.method = Method::WholeKey;
            return Ok(());
        }
        let start = self.data.end();
        self.record_elements(changed, names)?;
        if let Method::ByElement(extents) = &mut change.method {
            extents.push(start..self.data.end());
        }
        if let Some(after) = &mut change.after {
            after.state.digest = None;
        }
        Ok(())
    }

    /// Like [`Plan::record_key`], for a key that has this `state` in `snapshot`, or none.
    fn record_end(
        &mut self,
        snapshot: &Snapshot,
        key: &[u8],
        state: Option<KeyState>,
    ) -> Result<Option<PastKey>> {
        let Some(state) = state else { return Ok(None) };
        find(snapshot, key, |found| self.record_key(found, state))
    }

    fn record_key(&mut self, key: Found<'_>, state: KeyState) -> Result<PastKey> {
        let start = self.data.end();
        if state.has_field_ttls {
            for_each_element(key, |_, item| {
                let field = ElementState::of(&item);
                if field.expires_at_ms.is_some() { self.data.push(&field) } else { Ok(()) }
            })?;
        }
        Ok(PastKey { state, expiring_fields: start..self.data.end() })
    }

    fn record_value(&mut self, key: Found<'_>) -> Result<(KeyState, EarlierValue)> {
        let start = self.data.end();
        let mut inline = None;
        let state = key.read(|fragment| match fragment {
            // Only the last fragment of a string is short.
            Fragment::Bytes(bytes) if bytes.len() <= MAX_INLINE_BYTES && self.data.end() == start => {
                inline = Some(bytes);
                Ok(())
            }
            Fragment::Bytes(_) | Fragment::Items(_) => self.data.push(&fragment),
        })?;
        let value = match inline {
            Some(bytes) => EarlierValue::Inline(key.info(), bytes),
            None => EarlierValue::Spooled(key.info(), start..self.data.end()),
        };
        Ok((state, value))
    }

    fn record_all_elements(&mut self, changed: &Changed<'_>) -> Result<()> {
        let Changed { key, before, after, .. } = *changed;
        find(before, key, |found| {
            for_each_element(found, |name, item| {
                self.record_element(name, Some(item), element(after, key, name)?)
            })
        })?;
        find(after, key, |found| {
            for_each_element(found, |name, item| match element(before, key, name)? {
                Some(_) => Ok(()),
                None => self.record_element(name, None, Some(item)),
            })
        })
        .map(drop)
    }

    fn record_elements(&mut self, changed: &Changed<'_>, names: &[Blob]) -> Result<()> {
        for name in names {
            let before = element(changed.before, changed.key, name)?;
            let after = element(changed.after, changed.key, name)?;
            if self.filter.admits(before.is_some(), after.is_some()) {
                self.record_element(name, before, after)?;
            }
        }
        Ok(())
    }

    fn record_element(&mut self, name: &[u8], before: Option<Item>, after: Option<Item>) -> Result<()> {
        if before == after {
            return Ok(());
        }
        let after = after.as_ref().map(ElementState::of);
        let change = ElementChange { name: name.to_vec(), before: before.map(Element), after };
        if differ(change.state_before(), after.map(State::from)) {
            self.data.push(&change)?;
        }
        Ok(())
    }
}

/// Calls `visit` with the name and the item of each element of a hash, a set or a sorted set.
fn for_each_element(key: Found<'_>, mut visit: impl FnMut(&[u8], Item) -> Result<()>) -> Result<()> {
    let read = key.read(|fragment| {
        let Fragment::Items(items) = fragment else { return Ok(()) };
        for Element(item) in items {
            if let Some(name) = element_name(&item).map(<[u8]>::to_vec) {
                visit(&name, item)?;
            }
        }
        Ok(())
    });
    read.map(drop)
}
