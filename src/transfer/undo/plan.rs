//! The selected changes of a window, with everything that is needed to revert them. A plan is on disk, and
//! does not depend on the present state of the cluster. A [`draft`](super::draft) writes it.
//!
//! Suppose that a window has deleted the string `a`, and has changed one of the thousand fields of the hash `h`:
//!
//! | Key | `before` | `after` | [`Method`] | [`EarlierValue`] |
//! |---|---|---|---|---|
//! | `a` | its digest and its deadline | nothing | `WholeKey` | its bytes |
//! | `h` | the same | the same | `ByElement`, with the old field and the digest of the new one | not needed |
//!
//! The digests tell a [pass](super::pass) whether a key is still as the window has left it. Because `h` is reverted by
//! element, a client may have changed its other fields since.

use super::decision::State;
use super::spool::{Extent, Spool};
use crate::api::{Item, KeyType};
use crate::encoding::codec::Blob;
use crate::error::Result;
use crate::kv::dump::KeyInfo;
use crate::kv::history::marks::Doubt;
use crate::kv::types::cursor::Fragment;
use crate::kv::types::items::Element;
use crate::kv::types::undo::{ElementState, KeyState};
use crate::transfer::conditional::Fragments;
use serde::{Deserialize, Serialize};

/// A pass works on this many batches of this many keys at a time.
pub const CONCURRENT_BATCHES: usize = 3;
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
    pub(super) fn admits(&self, existed_before: bool, existed_after: bool) -> bool {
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
    pub(super) expiring_fields: Extent,
}

/// A key that differs between the ends of the window. It exists at one of them at least.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyChange {
    /// In its stored form.
    pub key: Blob,
    pub before: Option<PastKey>,
    pub after: Option<PastKey>,
    /// When it was deleted, in Unix milliseconds, if the window consists of deletions.
    pub deleted_at: Option<u64>,
    pub(super) method: Method,
    pub(super) value: EarlierValue,
}

/// How a key is reverted.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Method {
    WholeKey,
    /// It is a hash, a set or a sorted set at both ends. The extents hold its [`ElementChange`]s.
    ByElement(Vec<Extent>),
}

/// The value of a key before the window.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum EarlierValue {
    /// It had none, or will not have to be written as a whole.
    NotNeeded,
    /// A short string, which is not worth a read of its own.
    Inline(KeyInfo, Blob),
    /// The extent holds its [`Fragment`]s.
    Spooled(KeyInfo, Extent),
}

impl KeyChange {
    pub fn has_elements(&self) -> bool {
        matches!(self.method, Method::ByElement(_))
    }

    /// Returns the approximate size of the earlier value, if the plan has it.
    pub fn value_bytes(&self) -> u64 {
        match &self.value {
            EarlierValue::NotNeeded => 0,
            EarlierValue::Inline(_, bytes) => bytes.len() as u64,
            EarlierValue::Spooled(_, extent) => extent.end - extent.start,
        }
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
    /// The number of changes and doubts.
    pub keys: u64,
    pub(super) filter: Filter,
    /// The [`KeyChange`]s.
    pub(super) changes: Spool,
    /// The keys that are only reported, each with its [`Doubt`].
    pub(super) doubts: Spool,
    /// What the extents refer to.
    pub(super) data: Spool,
}

impl Plan {
    /// Returns whether keys are selected with their deadlines, rather than some of their elements.
    pub fn has_whole_keys(&self) -> bool {
        self.filter.elements.is_empty()
    }

    pub fn changes(&self) -> impl Iterator<Item = Result<KeyChange>> {
        self.changes.read(0..self.changes.end())
    }

    pub fn doubts(&self) -> impl Iterator<Item = Result<(Blob, Doubt)>> {
        self.doubts.read(0..self.doubts.end())
    }

    pub fn elements(&self, change: &KeyChange) -> impl Iterator<Item = Result<ElementChange>> {
        let extents = match &change.method {
            Method::WholeKey => &[],
            Method::ByElement(extents) => &extents[..],
        };
        extents.iter().flat_map(|extent| self.data.read(extent.clone()))
    }

    pub fn earlier_value(&self, change: &KeyChange) -> Option<(KeyInfo, Fragments<'_>)> {
        match &change.value {
            EarlierValue::NotNeeded => None,
            EarlierValue::Inline(info, bytes) => {
                Some((info.clone(), Box::new(std::iter::once(Ok(Fragment::Bytes(bytes.clone()))))))
            }
            EarlierValue::Spooled(info, extent) => {
                Some((info.clone(), Box::new(self.data.read(extent.clone()))))
            }
        }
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
