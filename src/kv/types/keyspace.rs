//! Commands on all keys of one group.
//!
//! The router sends them to the groups that hold the database. Slots may migrate between those requests, so
//! each reply lists the slots that it covers.

use super::archive::HoldCommand;
use super::args::{Args, SYNTAX};
use super::restore::RestoreCommand;
use super::usage::UsageQuery;
use crate::access::Databases;
use crate::api::slots::{
    DATABASE_MARKER, database_of_prefix, database_slots, slot, slots_in, split_database,
};
use crate::api::{SlotSet, UnfinishedUpload, UploadList};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, ErrorOutcome};
use crate::kv::model::entry::{Extent, FlushCause};
use crate::kv::model::{
    CommandError, DatabaseCounts, Failure, GroupCounts, GroupUploads, Key, ListEntry, Page, Reply,
    cross_slot, first_slot,
};
use crate::kv::txn::reclaim::uploads::FoundUpload;
use crate::kv::txn::sample::random_row;
use crate::kv::txn::strings::chunks::{UploadId, discard_upload};
use crate::kv::txn::{Txn, head};
use crate::store::keys;
use crate::store::record::{self, CHUNK_SIZE, ValueType};
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

/// The maximum total [`ListEntry::weight`] of the entries in a page. The first entry is included even if it exceeds
/// this limit.
pub const MAX_PAGE_BYTES: usize = 1 << 20;
/// A page also ends after scanning this many rows or bytes, even if all of them were skipped.
const MAX_SCANNED_ROWS: usize = 100_000;
const MAX_SCANNED_BYTES: usize = 16 << 20;
/// A page of up to this many names is first tried on the network thread. Changing threads costs more.
const MAX_BRIEF_KEYS: u64 = 256;

/// A command that is addressed to a group.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum KeyspaceCommand {
    /// Replies with [`Reply::Page`].
    List(ListQuery),
    /// Replies with [`Reply::Counts`], without reading any rows, once none of these slots is frozen. See
    /// [`visible_counts`].
    Count(SlotSet),
    /// Removes the keys and uploads that the group has of some databases. Replies like `Count`, with the keys
    /// that there were before.
    Flush(Box<FlushQuery>),
    /// A flush in `MULTI` or a script. Like `Flush`, but needs all of the databases in one group, and replies `OK`.
    FlushWhole(Databases),
    /// Flushes every database of the group, unless it takes part in a migration. Replies like `Flush`.
    Clear,
    /// Replies with [`Reply::Head`], the current position from which a watch can start.
    Head,
    /// Replies with the time that an entry would get now, in Unix milliseconds, or with nil if the group is
    /// not archived.
    ArchiveTime,
    Hold(Box<HoldCommand>),
    /// Replies with [`Reply::Usage`].
    Usage(Box<UsageQuery>),
    Restore(RestoreCommand),
    /// Replies with the unfinished uploads of a database, as [`Reply::Uploads`].
    ListUploads(u8),
    /// Discards the unfinished upload with this ID, or all of the database. Replies like `ListUploads`, with those.
    AbortUploads(u8, Option<UploadId>),
    /// Tells a continuous backup that the keys with this prefix are being deleted. Replies `OK`.
    WithdrawPrefix(Blob),
}

/// The arguments of a flush in one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlushQuery {
    pub databases: Databases,
    /// The slots whose keys the same command has removed already, perhaps in another group. A database that
    /// has one of them here is left alone, because a second flush would remove writes that have followed the
    /// first.
    pub emptied: SlotSet,
}

impl FlushQuery {
    /// Returns the databases to flush in a group that owns `slots`.
    pub fn select(&self, slots: &SlotSet) -> impl Iterator<Item = u8> {
        let emptied = self.emptied.intersection(slots);
        self.databases.iter().filter(move |database| !emptied.overlaps(&database_slots(*database)))
    }
}

/// The arguments of a listing. Keys are in their stored form.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListQuery {
    /// Lists only keys with this prefix, which the caller must be allowed to read. Databases 1 to 254 are listed
    /// only if the prefix starts with the database marker.
    pub prefix: Blob,
    /// Lists only keys after this one.
    pub after: Option<Blob>,
    /// The maximum number of keys, or [`ListQuery::RANDOM`].
    pub limit: usize,
    /// Whether to include the values that are not chunked.
    pub values: bool,
}

impl ListQuery {
    /// The limit that asks for a random key of the database. If hardly any of its rows is live, this is a limit of 1,
    /// as it is for cluster version 21.
    pub const RANDOM: usize = 0;
}

impl KeyspaceCommand {
    /// Returns the flush of `databases` in one group.
    #[cfg(feature = "internals")]
    pub fn flush(databases: Databases) -> KeyspaceCommand {
        KeyspaceCommand::Flush(Box::new(FlushQuery { databases, emptied: SlotSet::default() }))
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::List(_)
            | Self::Usage(_)
            | Self::Count(_)
            | Self::Head
            | Self::ArchiveTime
            | Self::ListUploads(_) => true,
            Self::Flush(_)
            | Self::FlushWhole(_)
            | Self::Clear
            | Self::Hold(_)
            | Self::AbortUploads(..)
            | Self::WithdrawPrefix(_) => false,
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
            | Self::Flush(_)
            | Self::FlushWhole(_)
            | Self::Hold(_)
            | Self::ListUploads(_)
            | Self::AbortUploads(..)
            | Self::WithdrawPrefix(_)
            | Self::Clear => false,
            Self::Restore(command) => !command.is_read(),
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        let caller = txn.caller();
        match self {
            Self::Head | Self::Count(_) | Self::ArchiveTime | Self::Hold(_) | Self::Restore(_) => Ok(()),
            Self::List(ListQuery { prefix, .. }) | Self::WithdrawPrefix(prefix) => caller.check_key(prefix),
            Self::Usage(query) => caller.check_database(Some(query.database)),
            Self::Flush(query) => check_may_flush(txn, query.databases),
            Self::FlushWhole(databases) => check_may_flush(txn, *databases),
            Self::ListUploads(database) | Self::AbortUploads(database, _) => {
                caller.check_database(Some(*database))
            }
            Self::Clear => check_may_flush(txn, Databases::ALL),
        }?;
        match self {
            Self::Head => Ok(Reply::Head(Box::new(head(txn.environment.applied)))),
            Self::List(query) => list(txn, query),
            Self::Usage(query) => query.execute(txn),
            Self::Count(slots) => txn.check_unfrozen(slots).map(|()| counts(txn)),
            Self::Flush(query) => {
                let before = counts(txn);
                if let Some(databases) = Databases::of(query.select(&txn.slots().assigned_slots())) {
                    flush(txn, databases, FlushCause::Flush)?;
                }
                Ok(before)
            }
            Self::FlushWhole(databases) => {
                for database in databases.iter() {
                    match check_whole_database(txn, database, "a flush") {
                        // The first database has chosen the group, so no redirect can help.
                        Err(Failure::NotOwner(_)) if database != databases.first() => {
                            let detail = "a flush in a script or a transaction needs all of its databases in one group";
                            return Err(cross_slot(detail, [databases.first(), database]).into());
                        }
                        checked => checked?,
                    }
                }
                flush(txn, *databases, FlushCause::Flush).map(|()| Reply::Ok)
            }
            Self::Clear => clear(txn),
            Self::WithdrawPrefix(prefix) => {
                txn.withdraw_all(prefix, Extent::Prefix);
                Ok(Reply::Ok)
            }
            Self::ArchiveTime => Ok(txn
                .control()
                .archive
                .as_ref()
                .map_or(Reply::Nil, |_| Reply::Integer(txn.wall_clock() as i64))),
            Self::Hold(command) => command.execute(txn),
            Self::Restore(command) => command.execute(txn),
            Self::ListUploads(database) => {
                txn.check_unfrozen(&database_slots(*database))?;
                let uploads = txn.unfinished_uploads(*database)?;
                uploads_reply(txn, uploads)
            }
            Self::AbortUploads(database, only) => {
                check_writable(txn, Databases::only(*database))?;
                let aborted = abort_uploads(txn, *database, *only)?;
                uploads_reply(txn, aborted)
            }
        }
    }
}

fn check_may_flush(txn: &Txn<'_>, databases: Databases) -> Result<(), Error> {
    databases.iter().try_for_each(|database| txn.caller().check_database(Some(database)))?;
    if databases == Databases::ALL && txn.config().refuses_flush_of_all.load(Ordering::Relaxed) {
        let detail = "databases have tokens, so a client without one cannot empty them all";
        return Err(Error::new(ErrorCode::Forbidden, detail)
            .hint("name the database, as in `catstore clear --db NAME`, or use SELECT and FLUSHDB"));
    }
    Ok(())
}

/// Parses `FLUSHDB` or `FLUSHALL`, and returns the databases that it empties.
pub(crate) fn parse_flush(args: &Args<'_>) -> Result<Databases, CommandError> {
    if args.len() > 2 || args.len() == 2 && !matches!(&args.option(1)[..], "ASYNC" | "SYNC") {
        return Err(SYNTAX);
    }
    Ok(if args.name() == "flushall" { args.numbering.databases() } else { Databases::only(args.database) })
}

/// Returns the number of keys in each database, or zero if the caller may not read all of them.
pub fn visible_counts(txn: &Txn<'_>) -> DatabaseCounts {
    let counts = txn.database_counts();
    counts.iter().filter(|(database, _)| txn.caller().check_database(Some(*database)).is_ok()).collect()
}

fn list(txn: &mut Txn<'_>, query: &ListQuery) -> Result<Reply, Failure> {
    txn.check_unfrozen(&slots_in(database_of_prefix(&query.prefix)))?;
    let keys = txn.database_counts().get(split_database(&query.prefix).0).keys.unsigned_abs();
    if query.values || query.limit == ListQuery::RANDOM || keys.min(query.limit as u64) > MAX_BRIEF_KEYS {
        txn.require_full_budget()?;
    }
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
    if database_of_prefix(&query.prefix).is_some_and(|database| has_only_dead_records(txn, database)) {
        return Ok(Reply::Page(Box::new(page)));
    }
    if query.limit == ListQuery::RANDOM {
        page.entries.extend(random_row(txn, &ranges, keys, |row, value| list_entry(txn, row, value, false))?);
        if !page.entries.is_empty() {
            return Ok(Reply::Page(Box::new(page)));
        }
    }
    let mut weight = 0;
    let mut scanned_rows = 0;
    let mut scanned_bytes = 0;
    for (from, to) in ranges {
        if page.after.is_some() {
            break;
        }
        txn.scan_or_defer(&from, &to, |row, value| {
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
                txn.require_full_budget()?;
                page.after = Some(key.to_vec().into());
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    txn.charge_reply(weight as u64)?;
    Ok(Reply::Page(Box::new(page)))
}

/// Returns whether a listing would only pass over the keys of a flush.
pub(super) fn has_only_dead_records(txn: &Txn<'_>, database: u8) -> bool {
    txn.control().floors.contains_key(&database) && txn.database_counts().get(database).keys == 0
}

/// Converts a record row to a `ListEntry`. Returns `None` if the key is hidden or the group does not own its
/// slot.
fn list_entry(
    txn: &Txn<'_>,
    row: &[u8],
    value: &[u8],
    with_value: bool,
) -> Result<Option<ListEntry>, Failure> {
    let key = keys::record_key(row).unwrap_or_default();
    let (meta, _) = record::decode_meta(value)?;
    if txn.slots().owner(slot(key)).is_none() || txn.is_hidden(key, &meta) {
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

fn counts(txn: &Txn<'_>) -> Reply {
    Reply::Counts(Box::new(GroupCounts {
        databases: visible_counts(txn),
        slots: txn.slots().assigned_slots(),
        departure: txn.migrations().departure(),
    }))
}

/// Fails unless this group owns the whole database, which `command` needs.
pub(super) fn check_whole_database(txn: &mut Txn<'_>, database: u8, command: &str) -> Result<(), Failure> {
    if database == 0 {
        txn.need_all_slots(command);
    }
    if txn.slots().is_whole(database) {
        return txn.check_unfrozen(&database_slots(database));
    }
    if database == 0 && txn.slots().assigned_slots().overlaps(&database_slots(0)) {
        let detail = format!("{command} in a script or a transaction needs the whole database in one group");
        return Err(cross_slot(detail, [0, 0]).into());
    }
    // The transaction has selected a database of another group.
    Err(Failure::NotOwner(first_slot(database)))
}

fn check_unlocked(txn: &Txn<'_>, databases: Databases) -> Result<(), Error> {
    let lock = txn.control().locks.iter().find(|lock| lock.overlaps(databases));
    lock.map_or(Ok(()), |lock| Err(lock.error_for(txn.caller())))
}

fn check_writable(txn: &Txn<'_>, databases: Databases) -> Result<(), Failure> {
    check_unlocked(txn, databases)?;
    txn.check_unfrozen(&databases.slots())
}

/// Removes the keys and the unfinished uploads that this group has of `databases`.
fn flush(txn: &mut Txn<'_>, databases: Databases, cause: FlushCause) -> Result<(), Failure> {
    check_writable(txn, databases)?;
    txn.flush(databases.iter(), cause)?;
    for database in databases.iter() {
        if txn.count_of(database).uploading == 0 {
            continue;
        }
        // The quotas bound the uploads of one database. Those of many must not make the flush fail, and are
        // left to expire.
        txn.require_full_budget()?;
        if !txn.is_half_spent() {
            abort_uploads(txn, database, None)?;
        }
    }
    Ok(())
}

/// Discards the upload `only`, or all uploads of `database`, and returns them.
fn abort_uploads(
    txn: &mut Txn<'_>,
    database: u8,
    only: Option<UploadId>,
) -> Result<Vec<FoundUpload>, Failure> {
    let mut uploads = txn.unfinished_uploads(database)?;
    uploads.retain(|upload| only.is_none_or(|id| id == upload.id));
    for upload in &uploads {
        discard_upload(txn, upload.slot, upload.id, &upload.state)?;
    }
    Ok(uploads)
}

fn uploads_reply(txn: &mut Txn<'_>, uploads: Vec<FoundUpload>) -> Result<Reply, Failure> {
    let describe = |FoundUpload { id, state, .. }| UnfinishedUpload {
        id: id.to_hex(),
        bytes: state.bytes(),
        idle_ms: txn.now().saturating_sub(state.last_write),
        is_resumable: id.is_resumable(),
        key: state.name,
    };
    let reply = Reply::Uploads(Box::new(GroupUploads {
        list: UploadList::of(uploads.into_iter().map(describe).collect()),
        slots: txn.slots().assigned_slots(),
        departure: txn.migrations().departure(),
    }));
    txn.charge_reply(reply.size() as u64)?;
    Ok(reply)
}

/// Executes [`KeyspaceCommand::Clear`]. During a migration, it would be unclear which keys are the group's.
pub(super) fn clear(txn: &mut Txn<'_>) -> Result<Reply, Failure> {
    check_unlocked(txn, Databases::ALL)?;
    if let Some(id) = txn.migrations().active_id() {
        let detail = format!("migration {id} is in progress in this group");
        let hint = "retry when the migration has finished; `catstore status` shows its progress";
        return Err(Error::new(ErrorCode::Migrating, detail)
            .outcome(ErrorOutcome::NothingRemoved)
            .hint(hint)
            .into());
    }
    let removed = counts(txn);
    flush(txn, Databases::ALL, FlushCause::Clear)?;
    Ok(removed)
}
