//! What log entries say about keys, without a replay. The rows that a migration copies or purges have no
//! events, and neither do staging keys.

use super::items;
use crate::api::KeyType;
use crate::encoding::codec::Blob;
use crate::error::Result;
use crate::kv::model::entry::{
    Change, EntryItem, Flush, Instruction, Mutation, Removal, UndoTag, Withdrawal,
};
use crate::kv::model::{ControlState, Counters, is_staging_key};
use crate::kv::types::export::key_type;
use crate::store::keys;
use crate::store::record::decode_meta;
use std::collections::BTreeMap;

/// What a transaction has done to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    Created,
    Changed,
    /// Another key has taken its place.
    Replaced,
    Deleted,
    /// A collection has lost its last element.
    Emptied,
    Expired,
    Evicted,
    FieldsExpired,
}

impl Effect {
    fn of(change: Change) -> Effect {
        match change {
            Change::Created | Change::CreatedByLink { .. } => Effect::Created,
            Change::Set | Change::TtlChanged | Change::Linked { .. } => Effect::Changed,
            Change::Replaced => Effect::Replaced,
            Change::Delete | Change::RenamedFrom | Change::Removed { cause: Removal::Deleted, .. } => {
                Effect::Deleted
            }
            Change::Emptied | Change::Removed { cause: Removal::Emptied, .. } => Effect::Emptied,
            Change::Expired | Change::Removed { cause: Removal::Expired, .. } => Effect::Expired,
            Change::Evicted | Change::Removed { cause: Removal::Evicted, .. } => Effect::Evicted,
            Change::FieldsExpired => Effect::FieldsExpired,
        }
    }

    /// Returns whether a client has asked for it.
    pub fn is_requested(self) -> bool {
        match self {
            Effect::Created | Effect::Changed | Effect::Replaced | Effect::Deleted | Effect::Emptied => true,
            Effect::Expired | Effect::Evicted | Effect::FieldsExpired => false,
        }
    }

    pub fn is_removal(self) -> bool {
        match self {
            Effect::Deleted | Effect::Emptied | Effect::Expired | Effect::Evicted => true,
            Effect::Created | Effect::Changed | Effect::Replaced | Effect::FieldsExpired => false,
        }
    }

    /// Returns whether a client has removed the key.
    pub fn is_deletion(self) -> bool {
        self.is_requested() && self.is_removal()
    }
}

#[derive(Debug, Clone, Copy)]
pub struct KeyEvent<'a> {
    /// In its stored form.
    pub key: &'a [u8],
    pub key_type: KeyType,
    pub effect: Effect,
    /// Whether a key that is [`Effect::Changed`] may also have got another deadline.
    pub may_set_deadline: bool,
    /// Orders the events of a key, also across groups.
    pub version: u64,
    /// The undo that the transaction belongs to.
    pub undo: Option<UndoTag>,
    /// Whether that transaction writes single elements, each of which has an [`Event::UndoneElement`].
    pub is_partial: bool,
}

#[derive(Debug)]
pub enum Event<'a> {
    Key(KeyEvent<'a>),
    Flush(Flush),
    /// An undo writes this element of a key.
    UndoneElement {
        undo: UndoTag,
        key: Blob,
        name: Blob,
    },
    Withdrawn(Withdrawal),
    /// A client has changed the libraries of this database, or else those of the cluster.
    LibrariesChanged(Option<u8>),
    /// The group's control row, for [`generations`].
    Control(&'a [u8]),
    /// The events since the last commit took effect together at this time, in Unix milliseconds.
    Commit(u64),
}

/// Returns the generation of each database that a group knows.
pub fn generations(control_row: &[u8]) -> Result<BTreeMap<u8, u32>> {
    let databases = ControlState::decode(control_row)?.databases;
    Ok(databases.into_iter().map(|(number, state)| (number, state.policy.generation)).collect())
}

/// Decodes consecutive entries of one group. A long transaction spans several.
#[derive(Debug, Default)]
pub struct EventReader {
    undo: Option<UndoTag>,
    /// The keys and the names of the elements that the transaction undoes, until its tag follows.
    elements: Vec<(Blob, Blob)>,
    is_partial: bool,
    /// The group's version at the last commit.
    pub version: u64,
}

impl EventReader {
    /// Passes the events of the next entry to `visit`.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the payload is malformed, and the first error of `visit`.
    pub fn read(&mut self, payload: &[u8], visit: &mut dyn FnMut(Event<'_>) -> Result<()>) -> Result<()> {
        for item in items(payload)? {
            match item? {
                EntryItem::Transaction => {
                    *self = EventReader { version: self.version, ..EventReader::default() }
                }
                EntryItem::Instruction(Instruction::UndoneElement { key, name }) => {
                    self.elements.push((key, name))
                }
                EntryItem::Instruction(Instruction::Undo(undo)) => {
                    self.undo = Some(undo);
                    self.is_partial = !self.elements.is_empty();
                    for (key, name) in self.elements.drain(..) {
                        visit(Event::UndoneElement { undo, key, name })?;
                    }
                }
                EntryItem::Instruction(Instruction::Flush(flush)) => visit(Event::Flush(*flush))?,
                EntryItem::Instruction(Instruction::Withdrawn(withdrawal)) => {
                    visit(Event::Withdrawn(*withdrawal))?
                }
                EntryItem::Instruction(Instruction::LibrariesChanged(owner)) => {
                    visit(Event::LibrariesChanged(owner))?
                }
                EntryItem::Write { row, mutation, change: Some(change) } => {
                    if let Some(key) = keys::record_key(row).filter(|key| !is_staging_key(key)) {
                        visit(Event::Key(self.key_event(key, change, mutation)?))?;
                    }
                }
                EntryItem::Write { row, mutation: Mutation::Put(value), .. } if row == keys::CONTROL_ROW => {
                    visit(Event::Control(value))?;
                }
                EntryItem::Write { row, mutation: Mutation::Put(value), .. } if row == keys::COUNTERS_ROW => {
                    let counters = Counters::decode(value)?;
                    self.version = counters.version;
                    visit(Event::Commit(counters.wall_clock()))?;
                }
                EntryItem::Write { .. } | EntryItem::Instruction(_) => {}
            }
        }
        Ok(())
    }

    fn key_event<'a>(&self, key: &'a [u8], change: Change, mutation: Mutation<'_>) -> Result<KeyEvent<'a>> {
        let (value_type, version) = if let Change::Removed { value_type, version, .. } = change {
            (value_type, version)
        } else {
            let header = match mutation {
                Mutation::Put(header)
                | Mutation::PutValue { header, .. }
                | Mutation::LinkValue { header, .. } => header,
                Mutation::Delete | Mutation::Patch(_) => &[],
            };
            let (meta, _) = decode_meta(header)?;
            (meta.value_type, meta.version)
        };
        // The link of a large value to that of another key is a `RENAME` or a `COPY`.
        let is_copy =
            matches!(mutation, Mutation::LinkValue { source, .. } if keys::record_key(source) != Some(key));
        let effect = match Effect::of(change) {
            Effect::Changed if is_copy => Effect::Replaced,
            effect => effect,
        };
        Ok(KeyEvent {
            key,
            key_type: key_type(value_type),
            effect,
            may_set_deadline: change == Change::TtlChanged || value_type.is_string(),
            version,
            undo: self.undo,
            is_partial: self.is_partial,
        })
    }
}
