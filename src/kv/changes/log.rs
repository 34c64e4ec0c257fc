//! Decodes a member's committed log entries into records.

use super::{ChangeKind, FeedPosition, Filter, KeyChange, ResetReason};
use crate::access::{Caller, Databases};
use crate::api::SlotSet;
use crate::encoding::codec::Blob;
use crate::error::Result;
use crate::kv;
use crate::kv::eval::{ReadBudget, Request, Response, Snapshot, Transaction};
use crate::kv::model::entry::{self, Change, EntryItem, Instruction, Mutation, Removal};
use crate::kv::model::migrations::SourceEntry;
use crate::kv::model::{Notification, Outcome, Reply};
use crate::kv::types::keyspace::{KeyspaceCommand, ListQuery};
use crate::replica::parse_payload;
use crate::store::keys;
use crate::store::record::{self, ValueType};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::num::NonZeroU64;
use std::sync::Arc;

/// A batch ends once its records use approximately this many bytes of memory.
const MAX_BATCH_BYTES: usize = 512 << 10;

/// A request to a member for the records of its group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// The incarnation that `from` belongs to.
    pub incarnation: u64,
    /// The first position to read.
    pub from: FeedPosition,
    /// Selects the keys to report changes for. `None` selects all keys in all databases.
    pub filter: Option<Filter>,
    /// The maximum size in bytes of a string value to include. If this is 0, no values are included.
    pub max_value: usize,
}

/// A member's reply to a [`Query`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadOutcome {
    /// The next records, up to the last entry that the member has applied.
    Batch(RecordPage),
    /// This member no longer has the entry. Another member may still have it.
    Truncated,
    /// The group has a later incarnation.
    Promoted,
}

/// All records that match a query, from its position up to `next`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordPage {
    /// The records, in log order.
    pub records: Vec<(FeedPosition, FeedRecord)>,
    /// Where the next batch starts.
    pub next: FeedPosition,
}

impl RecordPage {
    /// Returns a batch without records.
    pub fn empty(next: FeedPosition) -> RecordPage {
        RecordPage { records: Vec::new(), next }
    }

    /// Keeps only the first `length` records.
    pub fn truncate(&mut self, length: usize) {
        if let Some((position, _)) = self.records.get(length) {
            self.next = *position;
            self.records.truncate(length);
        }
    }
}

/// An item in a group's log that is relevant to watchers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedRecord {
    /// A key has changed.
    Change(Arc<KeyChange>),
    /// The group has taken over slots.
    Acquired {
        /// The migration ID.
        migration: u64,
        /// The slots that have moved.
        slots: SlotSet,
        /// The last entry in the previous owner's log that may have changed these slots.
        source: SourceEntry,
    },
    /// The group has transferred slots to another group.
    Released {
        /// The migration ID.
        migration: u64,
        /// The slots that have moved.
        slots: SlotSet,
        /// The new owner of the slots.
        to: u32,
        /// The slots that the group has left.
        kept: SlotSet,
    },
    /// Keys have changed in a way that is not described by individual records.
    Reset(ResetReason),
    Notification(Arc<Notification>),
    /// The group has removed all of its keys in these databases.
    Flushed(Databases),
}

impl FeedRecord {
    /// Returns the approximate memory usage in bytes.
    pub fn weight(&self) -> usize {
        match self {
            FeedRecord::Change(change) => change.weight(),
            FeedRecord::Notification(notification) => notification.weight(),
            _ => size_of::<(FeedPosition, FeedRecord)>(),
        }
    }
}

/// Serves `query` from `entries`, which holds the indexes and payloads of consecutive applied entries starting at
/// `query.from`, or is `None` if the log no longer has the first entry. `snapshot` must reflect all of these
/// entries.
///
/// # Errors
///
/// `Corrupt` if an entry cannot be decoded.
pub fn read(snapshot: &Snapshot, entries: Option<&[(u64, Bytes)]>, query: &Query) -> Result<ReadOutcome> {
    let incarnation = snapshot.published.control.migrations.incarnation();
    if incarnation > query.incarnation {
        return Ok(ReadOutcome::Promoted);
    }
    let mut batch = RecordPage::empty(query.from);
    if incarnation < query.incarnation {
        return Ok(ReadOutcome::Batch(batch));
    }
    let Some(entries) = entries else { return Ok(ReadOutcome::Truncated) };
    let mut weight = 0;
    for (index, payload) in entries {
        let body = if payload.is_empty() { &[][..] } else { parse_payload(payload, entry::FORMAT)?.1 };
        let mut next = FeedPosition { index: *index, offset: 0 };
        let mut notes = Notes::default();
        for item in entry::items(body) {
            let Some(found) = find_record(item?, &mut notes) else { continue };
            let position = next;
            next = next.successor();
            if position < query.from {
                continue;
            }
            let record = match found {
                Found::Other(FeedRecord::Notification(_))
                    if query.filter.as_ref().is_some_and(|filter| !filter.is_complete) =>
                {
                    continue;
                }
                Found::Other(FeedRecord::Flushed(databases))
                    if query.filter.as_ref().is_some_and(|filter| !filter.overlaps(databases)) =>
                {
                    continue;
                }
                Found::Other(record) => record,
                Found::Write { key, .. } if query.filter.as_ref().is_some_and(|keys| !keys.matches(key)) => {
                    continue;
                }
                Found::Write { key, mutation, change } => {
                    let change = decode_change(snapshot, key, mutation, change, query.max_value)?;
                    FeedRecord::Change(Arc::new(KeyChange { origin: notes.origin, ..change }))
                }
            };
            weight += record.weight();
            batch.records.push((position, record));
            if weight >= MAX_BATCH_BYTES {
                return Ok(ReadOutcome::Batch(RecordPage { next, ..batch }));
            }
        }
        batch.next = batch.next.max(FeedPosition::after_entry(*index));
    }
    Ok(ReadOutcome::Batch(batch))
}

/// A log item that corresponds to a record. A write is decoded only if it matches the query.
enum Found<'a> {
    Write { key: &'a [u8], mutation: Mutation<'a>, change: Change },
    Other(FeedRecord),
}

/// What earlier instructions of a transaction say about its records.
#[derive(Default)]
struct Notes {
    origin: Option<NonZeroU64>,
    moved: SlotSet,
    owned: SlotSet,
}

/// Also keeps `notes` up to date with the transaction that the item belongs to.
fn find_record<'a>(item: EntryItem<'a>, notes: &mut Notes) -> Option<Found<'a>> {
    Some(Found::Other(match item {
        EntryItem::Write { row, mutation, change } => {
            return Some(Found::Write { change: change?, key: keys::record_key(row)?, mutation });
        }
        EntryItem::Instruction(Instruction::Flush(flush)) => FeedRecord::Flushed(flush.databases()?),
        EntryItem::Instruction(Instruction::Adopted) => FeedRecord::Reset(ResetReason::Promoted),
        EntryItem::Instruction(Instruction::Acquired { migration, source }) => {
            FeedRecord::Acquired { migration, slots: notes.moved.clone(), source }
        }
        EntryItem::Instruction(Instruction::Released { migration, to, .. }) => {
            FeedRecord::Released { migration, slots: notes.moved.clone(), to, kept: notes.owned.clone() }
        }
        EntryItem::Instruction(Instruction::Handover { moved, owned }) => {
            notes.moved = moved;
            notes.owned = owned;
            return None;
        }
        EntryItem::Instruction(Instruction::Notify(notification)) => {
            FeedRecord::Notification(Arc::new(notification))
        }
        EntryItem::Instruction(Instruction::Origin(number)) => {
            notes.origin = Some(number);
            return None;
        }
        EntryItem::Transaction => {
            notes.origin = None;
            return None;
        }
        EntryItem::Instruction(_) => return None,
    }))
}

fn decode_change(
    snapshot: &Snapshot,
    key: &[u8],
    mutation: Mutation<'_>,
    change: Change,
    max_value: usize,
) -> Result<KeyChange> {
    let visible = |value_type: ValueType| if value_type.is_string() { ValueType::String } else { value_type };
    // Copy the key, because a slice would keep the whole entry in memory.
    let key = Blob::from(key.to_vec());
    if let Change::Removed { cause, value_type, version } = change {
        let kind = match cause {
            Removal::Deleted | Removal::Emptied => ChangeKind::Delete,
            Removal::Expired => ChangeKind::Expire,
            Removal::Evicted => ChangeKind::Evict,
        };
        return Ok(KeyChange {
            kind,
            key,
            value_type: visible(value_type),
            version,
            size: 0,
            value: None,
            origin: None,
        });
    }
    let (header, logged) = match mutation {
        Mutation::PutValue { header, value } => (header, Some(value)),
        Mutation::Put(header) | Mutation::LinkValue { header, .. } => (header, None),
        Mutation::Delete | Mutation::Patch(_) => (&[][..], None),
    };
    let (meta, _) = record::decode_meta(header)?;
    let size = match change {
        Change::Linked { size } | Change::CreatedByLink { size } => size,
        _ => logged.map_or(meta.size, |value| value.len() as u64),
    };
    let value_type = visible(meta.value_type);
    let version = meta.version;
    let mut change =
        KeyChange { kind: ChangeKind::Put, key, value_type, version, size, value: None, origin: None };
    if change.has_value_within(max_value) {
        change.value = logged.map(|value| value.to_vec().into()).or_else(|| stored_value(snapshot, &change));
    }
    Ok(change)
}

/// Reads a value that is not in the entry, provided that the key still has the version of `change`. If the read
/// fails, the value is omitted. The error is reported when a client reads the key.
fn stored_value(snapshot: &Snapshot, change: &KeyChange) -> Option<Blob> {
    let record = snapshot.view.record_at(&keys::record(&change.key)).ok()??;
    if record.meta.version != change.version || record.meta.chunks.is_some() {
        return None;
    }
    if record.meta.value_type == ValueType::String {
        return Some(Blob(record.into_value()));
    }
    // The string is stored as blocks, so use a list query to assemble it.
    let query = ListQuery { prefix: change.key.clone(), after: None, limit: 1, values: true };
    let transaction = Transaction::single(KeyspaceCommand::List(query));
    let request = Request { stale: true, ..Request::single(Caller::admin(), transaction) };
    let mut response = Response::default();
    kv::read(snapshot, &request, &mut response, 0, ReadBudget::Large, &|| 0).ok()?;
    let Reply::Page(page) = response.results.pop()?.map(Outcome::into_reply).ok()? else { return None };
    page.entries.into_iter().find(|entry| entry.key == change.key)?.value
}
