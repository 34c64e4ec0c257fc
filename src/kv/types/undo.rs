//! What `catstore undo` asks of a group: the state of keys and elements, and that a write depends on that state.
//!
//! Values are compared by their *digest*, the sum of a hash of each part. A sum does not depend on the order
//! in which a hash or a set is stored, and can be continued page by page. It covers no deadlines and no
//! delivery times.

use super::cursor::{Fragment, ValueCursor};
use super::export::key_type;
use super::hash::HashCommand;
use super::items::Element;
use super::set::SetCommand;
use super::sorted_set::SortedSetCommand;
use super::{hash, sorted_set};
use crate::api::{Item, JsonBytes, KeyType};
use crate::encoding::codec::{self, Blob};
use crate::error::{Error, ErrorCode, ErrorOutcome};
use crate::kv::model::entry::{Extent, Instruction, ReadUpTo, UndoTag, Withdrawal, encoding_error};
use crate::kv::model::{Failure, Key, Keys, Reply};
use crate::kv::txn::collection::dictionary::Dictionary;
use crate::kv::txn::strings::blocks::visible_meta;
use crate::kv::txn::{KeyEntry, Txn};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;

/// An inspection ends once it has done this many bytes of work.
const INSPECTION_BYTES: u64 = 4 << 20;
/// A write to a larger value is guarded by its version, because computing the digest would hold up other writes.
const MAX_GUARDED_BYTES: u64 = 64 << 10;

/// A key that exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyState {
    pub key_type: KeyType,
    pub version: u64,
    /// The number of bytes in a string, or of live elements in a collection.
    pub length: u64,
    /// The size of what the digest covers.
    pub bytes: u64,
    /// The deadline of the key itself, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    pub has_field_ttls: bool,
    /// `None` if the value changed between two of its pages.
    pub digest: Option<u128>,
}

impl KeyState {
    /// Returns whether the values are known to be equal.
    pub fn has_value_of(&self, other: &KeyState) -> bool {
        self.digest.is_some() && self.digest == other.digest && self.key_type == other.key_type
    }

    /// Takes the element with this digest out of the length and the digest.
    pub fn remove(&mut self, element_digest: u128) {
        self.length = self.length.saturating_sub(1);
        self.digest = self.digest.map(|digest| digest.wrapping_sub(element_digest));
    }

    /// Adds the `fragment` that starts at [`ValueCursor::offset`].
    fn add_fragment(&mut self, fragment: &Fragment, offset: u64, content_type: &str) {
        match fragment {
            Fragment::Bytes(bytes) => {
                // A large string is put back by an upload, which spells out the default type.
                let content_type = if content_type == "application/octet-stream" { "" } else { content_type };
                self.add(digest_of(&(offset, content_type, bytes)), bytes.len());
            }
            Fragment::Items(items) => {
                for (index, Element(item)) in items.iter().enumerate() {
                    let digest = match (self.key_type, item) {
                        (KeyType::List, Item::Value(value)) => {
                            digest_of(&(offset.saturating_add(index as u64), value))
                        }
                        _ => digest_of_item(item),
                    };
                    self.add(digest, item.size());
                }
            }
        }
    }

    fn add(&mut self, part_digest: u128, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes as u64);
        self.digest = self.digest.map(|digest| digest.wrapping_add(part_digest));
    }
}

/// A field of a hash, or a member of a set or of a sorted set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ElementState {
    pub digest: u128,
    /// In Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}

impl ElementState {
    pub fn of(item: &Item) -> ElementState {
        let expires_at_ms = if let Item::Field { expires_at_ms, .. } = item { *expires_at_ms } else { None };
        ElementState { digest: digest_of_item(item), expires_at_ms }
    }
}

/// What a write requires of its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Guard {
    Absent,
    Version(u64),
    /// The key has this value, and has a TTL if and only if this state has one.
    Value(KeyState),
    /// The key exists and has this deadline.
    Deadline(Option<u64>),
    /// The key exists and has this type, and its element `name` has this state.
    Element {
        key_type: KeyType,
        name: Blob,
        state: Option<ElementState>,
    },
    /// The key exists, has this type, and has none of these elements.
    Lacks(KeyType, Vec<Blob>),
    /// The guard holds, and the write brings back nothing that a client has withdrawn after this entry.
    Unwithdrawn(Box<Guard>, ReadUpTo),
}

impl Guard {
    /// Returns a guard that fails if the value changes. For a small value, it holds even if the TTL is renewed.
    pub fn of(state: &KeyState) -> Guard {
        if state.bytes <= MAX_GUARDED_BYTES { Guard::Value(*state) } else { Guard::Version(state.version) }
    }

    /// Returns the guard without [`Guard::Unwithdrawn`].
    pub fn on_state(&self) -> &Guard {
        if let Guard::Unwithdrawn(guard, _) = self { guard } else { self }
    }

    fn holds(&self, txn: &mut Txn<'_>, key: &Key) -> Result<bool, Failure> {
        let entry = txn.lookup(key)?;
        Ok(match self {
            Guard::Absent => !entry.exists(),
            Guard::Version(version) => entry.version() == Some(*version),
            Guard::Value(expected) => matches!(
                read_value(txn, key, None)?,
                Answer::Key(Some(state))
                    if state.has_value_of(expected) && state.expires_at_ms.is_some() == expected.expires_at_ms.is_some()
            ),
            Guard::Deadline(deadline) => entry.exists() && deadline_of(txn, &entry) == *deadline,
            Guard::Element { key_type, name, state } => {
                type_of(&entry) == Some(*key_type) && element_state(txn, key, name)? == *state
            }
            Guard::Lacks(key_type, names) => {
                for name in names {
                    if element_state(txn, key, name)?.is_some() {
                        return Ok(false);
                    }
                }
                type_of(&entry) == Some(*key_type)
            }
            Guard::Unwithdrawn(guard, read) => {
                let missed = txn.withdrawn_after(*read, &entry)?.and_then(|later| guard.leave_out(later));
                let Some(missed) = missed else { return Ok(false) };
                txn.missed_withdrawals.extend(missed);
                guard.holds(txn, key)?
            }
        })
    }

    /// Returns the part of the `later` withdrawals that concerns this guard's write, or `None` if
    /// removing it afterwards could also remove what a client has written.
    fn leave_out(&self, mut later: Vec<Withdrawal>) -> Option<Vec<Withdrawal>> {
        let written: HashSet<&Blob> = match self {
            Guard::Element { name, .. } => [name].into(),
            Guard::Lacks(_, names) if !later.is_empty() => names.iter().collect(),
            _ => return Some(later),
        };
        for withdrawal in &mut later {
            let Extent::Elements(names) = &mut withdrawal.extent else { return None };
            names.retain(|name| written.contains(name));
            if !names.is_empty() && matches!(self, Guard::Element { .. }) {
                return None;
            }
        }
        Some(later)
    }
}

/// Removes the elements that `withdrawal` names.
fn repeat(txn: &mut Txn<'_>, Withdrawal { key, extent, .. }: Withdrawal) -> Result<(), Failure> {
    let key = Key::from_stored(key)?;
    let removed = match (type_of(&txn.lookup(&key)?), extent) {
        (Some(KeyType::Hash), Extent::Elements(fields)) => HashCommand::Delete { key, fields }.execute(txn),
        (Some(KeyType::Set), Extent::Elements(members)) => SetCommand::Remove { key, members }.execute(txn),
        (Some(KeyType::SortedSet), Extent::Elements(members)) => {
            SortedSetCommand::Remove { key, members }.execute(txn)
        }
        (Some(KeyType::SortedSet), Extent::Members(span)) => {
            let set = sorted_set::SortedSet::open_or_new(txn, &key)?;
            let Some(interval) = set.interval_of(txn, &span)? else { return Ok(()) };
            SortedSetCommand::RemoveRange { key: key.clone(), interval }.execute(txn)
        }
        _ => return Ok(()),
    };
    removed.map(drop)
}

/// What is asked about a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// Its state, either from the start, or continuing an earlier answer.
    Key(Option<Box<PartialState>>),
    /// The state of the element with this name.
    Element(Blob),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    Key(Option<KeyState>),
    /// The value has further pages.
    Partial(Box<PartialState>),
    Element(Option<ElementState>),
}

/// The state of the first pages of a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialState {
    state: KeyState,
    next: ValueCursor,
}

/// A step of a load that `catstore undo` sends.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum UndoCommand {
    /// Replies with an encoded `Vec` of the [`Answer`]s to the first questions, and to at least one.
    Inspect(Vec<(Key, Question)>),
    /// Fails the transaction with [`ErrorCode::ConditionFailed`] unless the guard holds. Replies `OK`.
    Require(Key, Guard),
    /// Ends the transaction, and logs that it belongs to this undo. Replies `OK`.
    Tag(UndoTag),
}

impl UndoCommand {
    pub(super) fn keys(&self) -> Keys<'_> {
        match self {
            Self::Inspect(questions) => questions.iter().map(|(key, _)| key).collect(),
            Self::Require(key, _) => [key].into(),
            Self::Tag(_) => Keys::new(),
        }
    }

    pub(super) fn is_read(&self) -> bool {
        match self {
            Self::Inspect(_) => true,
            Self::Require(..) | Self::Tag(_) => false,
        }
    }

    pub(super) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            Self::Inspect(questions) => return answer(txn, questions),
            Self::Require(key, guard) => {
                if !guard.holds(txn, key)? {
                    let error = Error::new(ErrorCode::ConditionFailed, "a key has changed since it was read");
                    return Err(error.outcome(ErrorOutcome::NothingWritten).into());
                }
                if let Guard::Element { name, .. } = guard.on_state() {
                    txn.record_undone_element(key, name)?;
                }
            }
            Self::Tag(tag) => {
                for withdrawal in std::mem::take(&mut txn.missed_withdrawals) {
                    repeat(txn, withdrawal)?;
                }
                txn.push_instruction(Instruction::Undo(*tag));
            }
        }
        Ok(Reply::Ok)
    }
}

fn answer(txn: &mut Txn<'_>, questions: &[(Key, Question)]) -> Result<Reply, Failure> {
    // These are not reads of an application, so they must not protect a key from eviction.
    txn.count_hits(false);
    let work_before = txn.budget.work_bytes();
    let mut answers = Vec::new();
    for (key, question) in questions {
        answers.push(match question {
            Question::Key(partial) => read_value(txn, key, partial.as_deref())?,
            Question::Element(name) => Answer::Element(element_state(txn, key, name)?),
        });
        if txn.budget.work_bytes() - work_before >= INSPECTION_BYTES {
            break;
        }
    }
    txn.bulk(codec::encode(&answers).map_err(encoding_error)?.into())
}

/// Adds the next page of the value of `key` to its state. Returns [`Answer::Key`] or [`Answer::Partial`].
fn read_value(txn: &mut Txn<'_>, key: &Key, partial: Option<&PartialState>) -> Result<Answer, Failure> {
    let entry = txn.lookup(key)?;
    read_fragment(txn, &entry, partial).map(|(answer, _)| answer)
}

/// Like [`read_value`], and also returns the page, if it has read one.
pub(in crate::kv) fn read_fragment(
    txn: &mut Txn<'_>,
    entry: &KeyEntry<'_>,
    partial: Option<&PartialState>,
) -> Result<(Answer, Option<Fragment>), Failure> {
    let Some(meta) = visible_meta(txn, entry)? else { return Ok((Answer::Key(None), None)) };
    let current = KeyState {
        key_type: key_type(meta.value_type),
        version: meta.version,
        length: meta.collection.map_or(meta.size, |collection| collection.length),
        bytes: 0,
        expires_at_ms: deadline_of(txn, entry),
        has_field_ttls: meta.field_expiry.is_some(),
        digest: Some(0),
    };
    let PartialState { mut state, next: cursor } =
        partial.cloned().unwrap_or(PartialState { state: current, next: ValueCursor::default() });
    // A field that expires changes the length, but not the version.
    if state.version != current.version || state.length != current.length {
        return Ok((Answer::Key(Some(KeyState { digest: None, ..current })), None));
    }

    let offset = cursor.offset;
    let (fragment, next) = cursor.read(txn, entry)?;
    txn.budget.charge_work(fragment.size() as u64)?;
    state.add_fragment(&fragment, offset, &meta.content_type);
    let answer =
        next.map_or(Answer::Key(Some(state)), |next| Answer::Partial(Box::new(PartialState { state, next })));
    Ok((answer, Some(fragment)))
}

/// Returns the element `name` of `key`, if that is a hash, a set or a sorted set that has it.
pub(in crate::kv) fn read_element(
    txn: &mut Txn<'_>,
    key: &Key,
    name: &[u8],
) -> Result<Option<Item>, Failure> {
    let entry = txn.lookup(key)?;
    match type_of(&entry) {
        Some(KeyType::Hash) => hash::export_field(txn, entry, name),
        Some(KeyType::Set) => {
            let is_member = Dictionary::<true>::from_entry(txn, entry)?.contains(txn, name)?;
            Ok(is_member.then(|| Item::Value(JsonBytes(name.to_vec()))))
        }
        Some(KeyType::SortedSet) => {
            let score = sorted_set::SortedSet::from_entry(txn, entry)?.score(txn, name)?;
            Ok(score.map(|score| sorted_set::scored_item(name, score)))
        }
        Some(KeyType::String | KeyType::List | KeyType::Stream) | None => Ok(None),
    }
}

fn element_state(txn: &mut Txn<'_>, key: &Key, name: &[u8]) -> Result<Option<ElementState>, Failure> {
    let item = txn.with_scratch_memory(|txn| read_element(txn, key, name))?;
    Ok(item.as_ref().map(ElementState::of))
}

fn type_of(entry: &KeyEntry<'_>) -> Option<KeyType> {
    entry.meta().map(|meta| key_type(meta.value_type))
}

fn deadline_of(txn: &Txn<'_>, entry: &KeyEntry<'_>) -> Option<u64> {
    entry.expires().map(|time| time.saturating_add_signed(txn.wall_clock_offset()))
}

fn digest_of_item(item: &Item) -> u128 {
    match item {
        Item::Value(value) => digest_of(&("value", value)),
        Item::Field { field, value, expires_at_ms: _ } => digest_of(&("field", field, value)),
        Item::Scored { member, score } => digest_of(&("member", member, score)),
        Item::Entry { id, fields } => digest_of(&("entry", id, fields)),
        Item::Group { group, last_delivered_id, entries_read } => {
            digest_of(&("group", group, last_delivered_id, entries_read))
        }
        Item::Consumer { group, consumer } => digest_of(&("consumer", group, consumer)),
        Item::Pending { group, consumer, id, deliveries, delivered_at: _ } => {
            digest_of(&("pending", group, consumer, id, deliveries))
        }
        Item::StreamState { last_id, entries_added, max_deleted_id } => {
            digest_of(&("stream", last_id, entries_added, max_deleted_id))
        }
    }
}

fn digest_of(part: &impl Serialize) -> u128 {
    u128::from_le_bytes(codec::hash(part).expect("every part has a known length"))
}
