//! What log entries say about keys, without a replay. The rows that a migration copies or purges have no events, and neither
//! do staging keys.

use super::replay::items;
use crate::encoding::codec::Blob;
use crate::error::Result;
use crate::kv::model::entry::{Change, EntryItem, Flush, Instruction, Mutation, Removal};
use crate::kv::model::{Counters, is_staging_key};
use crate::store::keys;
use crate::store::record::decode_meta;

/// What a transaction has done to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    Created,
    Changed,
    Deleted,
    Expired,
    Evicted,
    FieldsExpired,
}

impl Effect {
    fn of(change: Change) -> Effect {
        match change {
            Change::Created | Change::CreatedByLink { .. } => Effect::Created,
            Change::Set
            | Change::TtlChanged
            | Change::RenamedTo
            | Change::CopiedTo
            | Change::Linked { .. } => Effect::Changed,
            Change::Delete | Change::RenamedFrom | Change::Removed { cause: Removal::Deleted, .. } => {
                Effect::Deleted
            }
            Change::Expired | Change::Removed { cause: Removal::Expired, .. } => Effect::Expired,
            Change::Evicted | Change::Removed { cause: Removal::Evicted, .. } => Effect::Evicted,
            Change::FieldsExpired => Effect::FieldsExpired,
        }
    }

    /// Returns whether a client has asked for it.
    pub fn is_requested(self) -> bool {
        match self {
            Effect::Created | Effect::Changed | Effect::Deleted => true,
            Effect::Expired | Effect::Evicted | Effect::FieldsExpired => false,
        }
    }

    pub fn is_removal(self) -> bool {
        match self {
            Effect::Deleted | Effect::Expired | Effect::Evicted => true,
            Effect::Created | Effect::Changed | Effect::FieldsExpired => false,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct KeyEvent<'a> {
    /// In its stored form.
    pub key: &'a [u8],
    pub effect: Effect,
    /// Orders the events of a key, also across groups.
    pub version: u64,
    /// The ID of the undo that the transaction belongs to.
    pub undo: Option<u64>,
}

#[derive(Debug)]
pub enum Event<'a> {
    Key(KeyEvent<'a>),
    Flush(Flush),
    /// An undo writes this element of a key.
    UndoneElement {
        key: Blob,
        name: Blob,
    },
    /// The events since the last commit took effect together at this time, in Unix milliseconds.
    Commit(u64),
}

/// Decodes consecutive entries of one group. A long transaction spans several.
#[derive(Debug, Default)]
pub struct EventReader {
    undo: Option<u64>,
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
                EntryItem::Transaction => self.undo = None,
                EntryItem::Instruction(Instruction::Undo(id)) => self.undo = Some(id),
                EntryItem::Instruction(Instruction::UndoneElement { key, name }) => {
                    visit(Event::UndoneElement { key, name })?
                }
                EntryItem::Instruction(Instruction::Flush(flush)) => visit(Event::Flush(*flush))?,
                EntryItem::Write { row, mutation, change: Some(change) } => {
                    if let Some(key) = keys::record_key(row).filter(|key| !is_staging_key(key)) {
                        let version = version_of(change, mutation)?;
                        visit(Event::Key(KeyEvent {
                            key,
                            effect: Effect::of(change),
                            version,
                            undo: self.undo,
                        }))?;
                    }
                }
                EntryItem::Write { row, mutation: Mutation::Put(value), .. } if row == keys::COUNTERS_ROW => {
                    visit(Event::Commit(Counters::decode(value)?.wall_clock()))?;
                }
                EntryItem::Write { .. } | EntryItem::Instruction(_) => {}
            }
        }
        Ok(())
    }
}

fn version_of(change: Change, mutation: Mutation<'_>) -> Result<u64> {
    if let Change::Removed { version, .. } = change {
        return Ok(version);
    }
    let header = match mutation {
        Mutation::Put(header) | Mutation::PutValue { header, .. } | Mutation::LinkValue { header, .. } => {
            header
        }
        Mutation::Delete | Mutation::Patch(_) => &[],
    };
    Ok(decode_meta(header)?.0.version)
}
