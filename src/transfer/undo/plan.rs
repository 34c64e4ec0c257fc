//! The selected changes of a window, with everything that is needed to revert them. A plan is on disk, and
//! does not depend on the present state of the cluster.

use super::decision::{State, differ};
use super::spool::{Extent, Spool};
use crate::api::{Item, KeyType};
use crate::encoding::codec::Blob;
use crate::error::Result;
use crate::kv::Snapshot;
use crate::kv::dump::marks::Doubt;
use crate::kv::dump::state::{Fragments, element, fragments, key_state};
use crate::kv::dump::{Fragment, KeyInfo};
use crate::kv::types::items::Element;
use crate::kv::types::undo::{ElementState, KeyState};
use crate::transfer::repository::changes::{After, Changed, Later, Visitor, Window, for_each_change};
use crate::transfer::repository::window::{Reader, Selection};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// An undo finishes this many keys at most before it starts on others.
pub const BATCH_KEYS: usize = 1000;

/// What a window has done to a key or to an element.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Created,
    Changed,
    Deleted,
}

/// Narrows the changes of the selected keys.
#[derive(Debug)]
pub struct Filter {
    /// Distinct fields or members. If there are any, nothing else is reverted.
    pub elements: Vec<Blob>,
    /// Applies to those elements if there are any, and otherwise to keys. It compares the two ends of the window.
    pub only: Option<Kind>,
}

impl Filter {
    fn admits(&self, existed_before: bool, existed_after: bool) -> bool {
        let kind = match (existed_before, existed_after) {
            (false, false) => return false,
            (false, true) => Kind::Created,
            (true, true) => Kind::Changed,
            (true, false) => Kind::Deleted,
        };
        self.only.is_none_or(|only| only == kind)
    }
}

/// A key at one end of the window.
#[derive(Debug, Serialize, Deserialize)]
pub struct PastKey {
    pub state: KeyState,
    /// An [`ElementState`] for each field with a TTL.
    expiring_fields: Extent,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct KeyChange {
    /// In its stored form.
    pub key: Vec<u8>,
    pub before: Option<PastKey>,
    pub after: Option<PastKey>,
    /// When it was deleted, in Unix milliseconds, if the window consists of deletions.
    pub deleted_at: Option<u64>,
    /// Set instead of the other fields if the key is only reported.
    pub doubt: Option<Doubt>,
    /// The [`Fragment`]s of the earlier value, if it may have to be written as a whole.
    value: Option<(KeyInfo, Extent)>,
    /// The [`ElementChange`]s, if the key has the same type at both ends, and the elements of that type have names.
    elements: Option<Vec<Extent>>,
}

impl KeyChange {
    pub fn has_elements(&self) -> bool {
        self.elements.is_some()
    }

    /// Returns the approximate size of the earlier value, if the plan has it.
    pub fn value_bytes(&self) -> u64 {
        self.value.as_ref().map_or(0, |(_, extent)| extent.end - extent.start)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ElementChange {
    pub name: Vec<u8>,
    pub before: Option<Element>,
    pub after: Option<ElementState>,
}

impl ElementChange {
    pub fn state_before(&self) -> Option<State> {
        self.before.as_ref().map(|Element(item)| ElementState::of(item).into())
    }

    /// Returns the approximate memory that it takes, in bytes.
    pub fn size(&self) -> usize {
        self.name.len() + self.before.as_ref().map_or(0, |Element(item)| item.size())
    }
}

impl From<KeyState> for State {
    fn from(key: KeyState) -> State {
        State { digest: key.digest, deadline: key.expires_at_ms }
    }
}

impl From<ElementState> for State {
    fn from(element: ElementState) -> State {
        State { digest: Some(element.digest), deadline: element.expires_at_ms }
    }
}

pub struct Plan {
    /// The number of [`KeyChange`]s.
    pub keys: u64,
    filter: Filter,
    changes: Spool,
    /// What the extents refer to.
    data: Spool,
}

/// A plan while its window is replayed.
struct Draft {
    plan: Plan,
    is_run: bool,
    /// An undo can write the elements of a key in many transactions. They are in one of its batches.
    recent: VecDeque<KeyChange>,
}

impl Draft {
    fn push(&mut self, change: KeyChange) -> Result<()> {
        self.plan.keys += 1;
        self.recent.push_back(change);
        if self.recent.len() > BATCH_KEYS
            && let Some(oldest) = self.recent.pop_front()
        {
            self.plan.changes.push(&oldest)?;
        }
        Ok(())
    }
}

impl Visitor for Draft {
    fn add_change(&mut self, changed: Changed<'_>) -> Result<()> {
        if let (Some(names), After::AsIn(after)) = (changed.elements, changed.after)
            && let Some(change) = self.recent.iter_mut().rev().find(|change| change.key == changed.key)
            && change.has_elements()
        {
            return self.plan.extend(
                change,
                &Ends { key: changed.key, before: changed.before, after },
                names,
            );
        }
        let change = match changed.after {
            After::AsIn(after) => {
                self.plan.record(&Ends { key: changed.key, before: changed.before, after }, self.is_run)?
            }
            After::DeletedAt(time) => self.plan.record_deletion(changed.before, changed.key, Some(time))?,
            After::Flushed if self.plan.has_whole_keys() && self.plan.filter.admits(true, false) => {
                self.plan.record_deletion(changed.before, changed.key, None)?
            }
            After::Flushed => None,
        };
        change.map_or(Ok(()), |change| self.push(change))
    }

    fn add_doubt(&mut self, key: &[u8], doubt: Doubt) -> Result<()> {
        self.push(KeyChange {
            key: key.to_vec(),
            deleted_at: Some(doubt.time),
            doubt: Some(doubt),
            ..KeyChange::default()
        })
    }
}

/// A key at both ends of a window.
struct Ends<'a> {
    key: &'a [u8],
    before: &'a Snapshot,
    after: &'a Snapshot,
}

impl Plan {
    /// Replays `window`. Also returns what has been written since.
    pub fn build<'a>(
        reader: Reader<'a>,
        selection: &Selection,
        window: Window,
        filter: Filter,
    ) -> Result<(Plan, Later<'a>)> {
        let plan = Plan { keys: 0, filter, changes: Spool::new()?, data: Spool::new()? };
        let mut draft = Draft { plan, is_run: matches!(window, Window::Run(_)), recent: VecDeque::new() };
        let later = for_each_change(reader, selection, window, &mut draft)?;
        let Draft { mut plan, recent, .. } = draft;
        for change in recent {
            plan.changes.push(&change)?;
        }
        plan.changes.flush()?;
        plan.data.flush()?;
        Ok((plan, later))
    }

    /// Returns whether keys are selected with their deadlines, rather than some of their elements.
    pub fn has_whole_keys(&self) -> bool {
        self.filter.elements.is_empty()
    }

    pub fn changes(&self) -> impl Iterator<Item = Result<KeyChange>> {
        self.changes.read(0..self.changes.end())
    }

    pub fn elements(&self, change: &KeyChange) -> impl Iterator<Item = Result<ElementChange>> {
        change.elements.iter().flatten().flat_map(|extent| self.data.read(extent.clone()))
    }

    pub fn earlier_value(&self, change: &KeyChange) -> Option<(KeyInfo, Fragments<'_>)> {
        let (info, extent) = change.value.clone()?;
        Some((info, Box::new(self.data.read(extent))))
    }

    /// Returns the state that `key` would have at `time`, if only its fields had expired.
    pub fn state_at(&self, key: Option<&PastKey>, time: u64) -> Result<Option<State>> {
        let Some(key) = key else { return Ok(None) };
        let mut state = key.state;
        for field in self.data.read::<ElementState>(key.expiring_fields.clone()) {
            let field = field?;
            if State::from(field).has_expired(time) {
                state.remove(field.digest);
                if state.length == 0 {
                    state.expires_at_ms = Some(time);
                }
            }
        }
        Ok(Some(state.into()))
    }

    /// Stores what it takes to revert `changed`, unless no selected part of it differs.
    fn record(&mut self, changed: &Ends<'_>, is_run: bool) -> Result<Option<KeyChange>> {
        let key = changed.key;
        let before = key_state(changed.before, key)?;
        let after = key_state(changed.after, key)?;
        let is_whole = self.has_whole_keys();
        if is_whole && !self.filter.admits(before.is_some(), after.is_some()) {
            return Ok(None);
        }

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
        let needs_value = is_whole && (!has_names || may_vanish);
        Ok(Some(KeyChange {
            key: key.to_vec(),
            before: before.map(|state| self.record_key(changed.before, key, state)).transpose()?,
            after: after.map(|state| self.record_key(changed.after, key, state)).transpose()?,
            value: if needs_value { self.record_value(changed.before, key)? } else { None },
            elements: has_names.then(|| Vec::from([elements])),
            ..KeyChange::default()
        }))
    }

    fn record_deletion(
        &mut self,
        before: &Snapshot,
        key: &[u8],
        deleted_at: Option<u64>,
    ) -> Result<Option<KeyChange>> {
        let Some(state) = key_state(before, key)? else { return Ok(None) };
        Ok(Some(KeyChange {
            key: key.to_vec(),
            before: Some(self.record_key(before, key, state)?),
            value: self.record_value(before, key)?,
            deleted_at,
            ..KeyChange::default()
        }))
    }

    /// Adds a further transaction of an undo to `change`. It reads only the elements that were written.
    fn extend(&mut self, change: &mut KeyChange, changed: &Ends<'_>, names: &[Blob]) -> Result<()> {
        if fragments(changed.after, changed.key)?.is_none() {
            change.after = None;
            change.elements = None;
            return Ok(());
        }
        let start = self.data.end();
        self.record_elements(changed, names)?;
        change.elements.get_or_insert_default().push(start..self.data.end());
        if let Some(after) = &mut change.after {
            after.state.digest = None;
        }
        Ok(())
    }

    fn record_key(&mut self, snapshot: &Snapshot, key: &[u8], state: KeyState) -> Result<PastKey> {
        let start = self.data.end();
        if state.has_field_ttls {
            for_each_element(snapshot, key, |_, item| {
                let field = ElementState::of(&item);
                if field.expires_at_ms.is_some() { self.data.push(&field) } else { Ok(()) }
            })?;
        }
        Ok(PastKey { state, expiring_fields: start..self.data.end() })
    }

    fn record_value(&mut self, snapshot: &Snapshot, key: &[u8]) -> Result<Option<(KeyInfo, Extent)>> {
        let Some((info, fragments)) = fragments(snapshot, key)? else { return Ok(None) };
        let start = self.data.end();
        for fragment in fragments {
            self.data.push(&fragment?)?;
        }
        Ok(Some((info, start..self.data.end())))
    }

    fn record_all_elements(&mut self, changed: &Ends<'_>) -> Result<()> {
        for_each_element(changed.before, changed.key, |name, before| {
            self.record_element(name, Some(before), element(changed.after, changed.key, name)?)
        })?;
        for_each_element(changed.after, changed.key, |name, after| {
            match element(changed.before, changed.key, name)? {
                Some(_) => Ok(()),
                None => self.record_element(name, None, Some(after)),
            }
        })
    }

    fn record_elements(&mut self, changed: &Ends<'_>, names: &[Blob]) -> Result<()> {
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
fn for_each_element(
    snapshot: &Snapshot,
    key: &[u8],
    mut visit: impl FnMut(&[u8], Item) -> Result<()>,
) -> Result<()> {
    let Some((_, fragments)) = fragments(snapshot, key)? else { return Ok(()) };
    for fragment in fragments {
        let Fragment::Items(items) = fragment? else { continue };
        for Element(item) in items {
            if let Some(name) = element_name(&item).map(<[u8]>::to_vec) {
                visit(&name, item)?;
            }
        }
    }
    Ok(())
}

pub fn has_named_elements(key_type: KeyType) -> bool {
    matches!(key_type, KeyType::Hash | KeyType::Set | KeyType::SortedSet)
}

/// Returns the name of an item of a hash, a set or a sorted set.
pub fn element_name(item: &Item) -> Option<&[u8]> {
    match item {
        Item::Value(name) | Item::Field { field: name, .. } | Item::Scored { member: name, .. } => {
            Some(&name.0)
        }
        _ => None,
    }
}
