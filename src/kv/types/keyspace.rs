//! Commands on all keys of one group.
//!
//! The router sends them to the groups that hold the database. Slots may migrate between those requests, so each reply lists the slots
//! that it covers.

use super::archive::HoldCommand;
use super::restore::RestoreCommand;
use super::usage::UsageQuery;
use crate::api::SlotSet;
use crate::api::slots::{DATABASE_MARKER, database_of_prefix, slot, slots_in};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, ErrorOutcome};
use crate::kv::model::{DatabaseCounts, Failure, GroupCounts, Key, ListEntry, Page, Reply};
use crate::kv::txn::{Txn, head};
use crate::store::keys;
use crate::store::record::{self, CHUNK_SIZE, ValueType};
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// The maximum total [`ListEntry::weight`] of the entries in a page. The first entry is included even if it exceeds
/// this limit.
pub const MAX_PAGE_BYTES: usize = 1 << 20;
/// A page also ends after scanning this many rows or bytes, even if all of them were skipped.
const MAX_SCANNED_ROWS: usize = 100_000;
const MAX_SCANNED_BYTES: usize = 16 << 20;
/// A flush does not call `Txn::clear` if there are more sessions than this, because clearing the group copies two
/// rows per session.
const MAX_SESSIONS_FOR_CLEAR: u64 = 50_000;

/// A command that is addressed to a group.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum KeyspaceCommand {
    /// Replies with [`Reply::Page`].
    List(ListQuery),
    /// Replies with [`Reply::Counts`], without reading any rows, once none of these slots is frozen. See [`visible_counts`].
    Count(SlotSet),
    /// Empties a database if that is possible without visiting its keys. Replies with [`Reply::Flushed`].
    Flush {
        /// The database, or `None` for all of them.
        database: Option<u8>,
    },
    /// Removes all keys. Replies with the number of keys removed.
    Clear,
    /// Replies with [`Reply::Head`], the current position from which a watch can start.
    Head,
    /// Replies with the time that an entry would get now, in Unix milliseconds, or with nil if the group is not archived.
    ArchiveTime,
    Hold(Box<HoldCommand>),
    /// Replies with [`Reply::Usage`].
    Usage(Box<UsageQuery>),
    Restore(RestoreCommand),
}

/// The arguments of a listing. Keys are in their stored form.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListQuery {
    /// Lists only keys with this prefix, which the caller must be allowed to read. Databases 1 to 254 are listed
    /// only if the prefix starts with the database marker.
    pub prefix: Blob,
    /// Lists only keys after this one.
    pub after: Option<Blob>,
    /// The maximum number of keys, at least 1.
    pub limit: usize,
    /// Whether to include the values that are not chunked.
    pub values: bool,
}

impl KeyspaceCommand {
    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::List(_) | Self::Usage(_) | Self::Count(_) | Self::Head | Self::ArchiveTime => true,
            Self::Flush { .. } | Self::Clear | Self::Hold(_) => false,
            Self::Restore(command) => command.is_read(),
        }
    }

    pub(crate) fn is_exclusive(&self) -> bool {
        match self {
            Self::List(_)
            | Self::Usage(_)
            | Self::Count(_)
            | Self::Head
            | Self::ArchiveTime
            | Self::Hold(_) => false,
            Self::Flush { .. } | Self::Clear => true,
            Self::Restore(command) => !command.is_read(),
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        let caller = txn.caller();
        match self {
            Self::Head | Self::Count(_) | Self::ArchiveTime | Self::Hold(_) | Self::Restore(_) => Ok(()),
            Self::List(query) => caller.check_key(&query.prefix),
            Self::Usage(query) => caller.check_database(Some(query.database)),
            Self::Flush { database } => caller.check_database(*database),
            Self::Clear => caller.check_database(None),
        }?;
        match self {
            Self::Head => Ok(Reply::Head(Box::new(head(txn.environment.applied)))),
            Self::List(query) => list(txn, query),
            Self::Usage(query) => query.execute(txn),
            Self::Count(slots) => {
                txn.check_unfrozen(slots)?;
                Ok(Reply::Counts(Box::new(GroupCounts {
                    databases: visible_counts(txn),
                    slots: txn.slots().assigned_slots(),
                    departure: txn.migrations().departure(),
                })))
            }
            Self::Flush { database } => flush(txn, *database),
            Self::Clear => clear(txn),
            Self::ArchiveTime => Ok(txn
                .control()
                .archive
                .as_ref()
                .map_or(Reply::Nil, |_| Reply::Integer(txn.wall_clock() as i64))),
            Self::Hold(command) => command.execute(txn),
            Self::Restore(command) => command.execute(txn),
        }
    }
}

/// Returns the number of keys in each database, or zero if the caller may not read all of them.
pub fn visible_counts(txn: &Txn<'_>) -> DatabaseCounts {
    let counts = txn.database_counts();
    counts.iter().filter(|(database, _)| txn.caller().check_database(Some(*database)).is_ok()).collect()
}

fn list(txn: &mut Txn<'_>, query: &ListQuery) -> Result<Reply, Failure> {
    txn.check_unfrozen(&slots_in(database_of_prefix(&query.prefix)))?;
    // Even a short scan may have to step over many deleted rows.
    txn.require_full_budget()?;
    let (mut from, to) = keys::records_with_prefix(&query.prefix);
    if let Some(after) = &query.after {
        from = from.max([&keys::record(after)[..], &[0]].concat());
    }
    let ranges = if query.prefix.starts_with(&DATABASE_MARKER) {
        vec![(from, to)]
    } else {
        let clip = |(start, end): (Vec<u8>, Vec<u8>)| (start.max(from.clone()), end.min(to.clone()));
        keys::database_ranges(0).into_iter().map(clip).collect()
    };
    let mut page = Page {
        slots: txn.slots().assigned_slots(),
        departure: txn.migrations().departure(),
        ..Page::default()
    };
    let mut weight = 0;
    let mut scanned_rows = 0;
    let mut scanned_bytes = 0;
    for (from, to) in ranges {
        if page.after.is_some() {
            break;
        }
        txn.scan(&from, &to, |row, value| {
            let key = keys::record_key(row).unwrap_or_default();
            if let Some(entry) = list_entry(txn, row, value, query.values)? {
                let is_full = page.entries.len() >= query.limit || weight + entry.weight() > MAX_PAGE_BYTES;
                if is_full && let Some(last) = page.entries.last() {
                    page.after = Some(last.key.clone());
                    return Ok(ControlFlow::Break(()));
                }
                weight += entry.weight();
                page.entries.push(entry);
            }
            scanned_rows += 1;
            scanned_bytes += row.len() + value.len();
            if scanned_rows >= MAX_SCANNED_ROWS || scanned_bytes >= MAX_SCANNED_BYTES || txn.is_half_spent() {
                page.after = Some(key.to_vec().into());
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    txn.charge_reply(weight as u64)?;
    Ok(Reply::Page(Box::new(page)))
}

/// Converts a record row to a `ListEntry`. Returns `None` if the key has expired or the group does not own its
/// slot.
fn list_entry(
    txn: &Txn<'_>,
    row: &[u8],
    value: &[u8],
    with_value: bool,
) -> Result<Option<ListEntry>, Failure> {
    let key = keys::record_key(row).unwrap_or_default();
    let (meta, _) = record::decode_meta(value)?;
    if txn.slots().owner(slot(key)).is_none() || txn.has_expired(&meta) {
        return Ok(None);
    }
    let includes_value = with_value && meta.chunks.is_none() && meta.size <= CHUNK_SIZE as u64;
    let value = match meta.value_type {
        ValueType::String if includes_value => Some(txn.load_row_value(row)?),
        ValueType::BlockString if includes_value => {
            Some(txn.read_listed(&Key::from_stored(key.to_vec().into())?)?)
        }
        _ => None,
    };
    Ok(Some(ListEntry {
        key: key.to_vec().into(),
        value_type: if meta.value_type.is_string() { ValueType::String } else { meta.value_type },
        version: meta.version,
        size: meta.size,
        modified: meta.modified,
        content_type: meta.content_type_and_encoding().0.to_owned(),
        value,
    }))
}

/// Returns whether clearing the group is a way to remove `count` of its keys.
pub(super) fn can_clear(txn: &Txn<'_>, count: i64, is_every_database: bool) -> Result<bool, Failure> {
    Ok(count == txn.database_counts().total().keys
        // Clearing ends the watches on all databases, and would reveal that the others are empty.
        && txn.caller().has_all_databases()
        && txn.migrations().active_id().is_none()
        && txn.counters().sessions <= MAX_SESSIONS_FOR_CLEAR
        // An upload does not record its database, so clearing the group would also discard uploads to other
        // databases.
        && (is_every_database || txn.scan_keys(keys::UPLOADS.0, keys::UPLOADS.1, 1)?.is_empty()))
}

/// Fails if `database`, or any database if it is `None`, is locked.
fn check_unlocked(txn: &Txn<'_>, database: Option<u8>) -> Result<(), Error> {
    let control = txn.control();
    database
        .map_or(control.locks.first(), |database| control.lock_of(database))
        .map_or(Ok(()), |lock| Err(lock.error()))
}

fn flush(txn: &mut Txn<'_>, database: Option<u8>) -> Result<Reply, Failure> {
    check_unlocked(txn, database)?;
    let counts = txn.database_counts();
    let to_remove = database.map_or(counts.total(), |database| counts.get(database)).keys;
    let can_clear = can_clear(txn, to_remove, database.is_none())?;
    if can_clear {
        txn.clear();
    }
    let is_empty = can_clear || (to_remove == 0 && txn.check_unfrozen(&slots_in(database)).is_ok());
    Ok(Reply::Flushed(if is_empty { txn.slots().assigned_slots() } else { SlotSet::default() }))
}

pub(super) fn clear(txn: &mut Txn<'_>) -> Result<Reply, Failure> {
    check_unlocked(txn, None)?;
    if let Some(id) = txn.migrations().active_id() {
        let detail = format!("migration {id} is in progress in this group");
        let hint = "retry when the migration has finished; `catstore status` shows its progress";
        return Err(Error::new(ErrorCode::Migrating, detail)
            .outcome(ErrorOutcome::NothingRemoved)
            .hint(hint)
            .into());
    }
    let keys = txn.counters().keys;
    txn.clear();
    Ok(Reply::Integer(keys as i64))
}
