//! Reads the keys and the libraries of one group for a backup.
//!
//! The leader holds a snapshot, from which `catstore backup` pulls the keys in order. A backup is therefore consistent
//! within a group. The only cost of a slow or abandoned backup is the disk space of values that are replaced in the
//! meantime.

use super::{Fragment, KeyInfo};
use crate::api::BackupView;
use crate::api::slots::{DATABASE_COUNT, DATABASE_MARKER, database_prefix, slot, split_database};
use crate::encoding::codec;
use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::eval::{Keyspace, Snapshot, inspect};
use crate::kv::model::Key;
use crate::kv::model::libraries::{self, Catalog, LibraryOwner};
use crate::kv::txn::is_expired;
use crate::kv::types::export::{PageQuery, key_type};
use crate::replica::Replica;
use crate::replica::raft::snapshot::resolve_row;
use crate::store::keys;
use crate::store::record::{CHUNK_SIZE, Meta, Record, ValueType, decode_meta};
use crate::store::state::try_scan;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// A call to [`read`] stops after examining this many keys or collecting this many bytes.
const BATCH_KEYS: usize = 1024;
const BATCH_BYTES: usize = 256 << 10;
/// The maximum number of items in a fragment.
const FRAGMENT_ITEMS: usize = 10_000;

/// What [`read`] returns next.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ExportRequest {
    /// An [`Export`].
    Keys(ExportPosition),
    /// The result of [`read_catalog`].
    Catalog { after: Option<LibraryOwner> },
    /// An empty reply. Like any request, it keeps the snapshot from expiring.
    Nothing,
}

/// The keys that an export has yet to return.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExportPosition {
    database: u8,
    prefix: Vec<u8>,
    key: Vec<u8>,
    within: WithinValue,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct WithinValue {
    /// The number of fragments that have been returned.
    fragments: u32,
    /// The cursor of a collection.
    cursor: Option<String>,
}

impl ExportPosition {
    /// Returns the position before the keys of `database` whose names start with `prefix`.
    pub fn start(database: u8, prefix: &[u8]) -> ExportPosition {
        let prefix = [&database_prefix(database), prefix].concat();
        ExportPosition { database, key: prefix.clone(), prefix, within: WithinValue::default() }
    }
}

/// A fragment, and the key that it belongs to.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExportedFragment {
    pub info: KeyInfo,
    pub version: u64,
    /// The time of the last write, in milliseconds since the Unix epoch.
    pub modified: u64,
    /// The expiry time on the group clock.
    pub expires: Option<u64>,
    /// The number of bytes in the whole string, or of elements in the whole collection.
    pub length: u64,
    /// The CRC-32 of the whole value, unless it is a block string or a collection.
    pub checksum: Option<u32>,
    pub has_field_ttls: bool,
    pub fragment: Fragment,
    /// Whether this fragment completes the value.
    pub is_last: bool,
}

/// The result of a call to [`read`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Export {
    pub fragments: Vec<ExportedFragment>,
    /// The position to pass to the next call, or `None` if the export is complete.
    pub next: Option<ExportPosition>,
}

/// Holds `snapshot` as backup `id` until [`end`] is called, or until it has not been read for a minute. The caller
/// fills in [`BackupView::node`].
///
/// # Errors
///
/// [`ErrorCode::Overloaded`] if too many backups are in progress, and
/// [`ErrorCode::Migrating`] if the ownership of some of the group's slots is undecided.
pub fn begin(
    replica: &Replica<Keyspace>,
    snapshot: &Snapshot,
    id: u64,
    is_for_client: bool,
) -> Result<BackupView> {
    let published = &snapshot.published;
    // The new owner of a frozen slot may already have accepted writes to it.
    if published.awaits_slots() || published.control.migrations.has_frozen_slots() {
        let detail = "slots of this group are being migrated or reassigned";
        return Err(Error::new(ErrorCode::Migrating, detail).hint("retry in a moment"));
    }
    let slots = published.slots.assigned_slots();
    let bytes = published.counters.bytes;
    replica.hold_backup(id, snapshot, bytes, is_for_client)?;
    Ok(BackupView {
        node: String::new(),
        id,
        slots,
        clock: replica.clock(),
        bytes,
        databases: published.databases.iter().map(|(number, _)| number).collect(),
        is_used_whole: !published.control.whole_uses.is_empty(),
        index: published.counters.index,
        time: published.counters.wall_clock(),
        incarnation: published.control.migrations.incarnation(),
    })
}

/// Returns the next part of backup `id`. Takes an encoded [`ExportRequest`] and returns the encoded reply.
/// This is a blocking call.
///
/// # Errors
///
/// [`ErrorCode::NotFound`] if the backup has expired, or any error that occurs while reading a value.
pub fn read(replica: &Replica<Keyspace>, id: u64, request: &[u8]) -> Result<Vec<u8>> {
    let request = postcard::from_bytes(request)
        .map_err(|_| Error::new(ErrorCode::BadRequest, "invalid position in a backup"))?;
    let snapshot = replica.backup_snapshot(id)?;
    let report = |error: Error| replica.report_failure(&snapshot, &error);
    let encoded = match request {
        ExportRequest::Keys(position) => codec::encode(&read_batch(&snapshot, position).map_err(report)?),
        ExportRequest::Catalog { after } => codec::encode(&read_catalog(&snapshot, after).map_err(report)?),
        ExportRequest::Nothing => Ok(Vec::new()),
    };
    encoded.map_err(|error| Error::new(ErrorCode::Internal, "cannot encode a backup").cause(error))
}

/// Returns the first catalog of `snapshot` that has libraries and follows that of the owner `after`. It is
/// current only if the group has some of its owner's slots.
pub fn read_catalog(
    snapshot: &Snapshot,
    after: Option<LibraryOwner>,
) -> Result<Option<(LibraryOwner, Catalog)>> {
    let (first, end) = keys::CATALOGS;
    let from = after.map_or(first.to_vec(), |owner| [keys::catalog(owner.database()), vec![0]].concat());
    let mut found = None;
    try_scan(
        |visit| snapshot.view.scan(&from, end, visit),
        |row, stored| {
            let catalog: Catalog = libraries::decode(&stored.to_vec().into())?;
            if catalog.libraries.is_empty() {
                return Ok(ControlFlow::Continue(()));
            }
            found = keys::decode_catalog(row).map(|database| (database.into(), catalog));
            Ok(ControlFlow::Break(()))
        },
    )?;
    Ok(found)
}

/// Returns the fragments of `snapshot` that follow `position`.
pub fn read_batch(snapshot: &Snapshot, position: ExportPosition) -> Result<Export> {
    let ExportPosition { database, prefix, key: first, mut within } = position;
    let mut export = Export::default();
    let mut examined = 0;
    let mut bytes = 0;
    let published = &snapshot.published;
    try_scan(
        |visit| snapshot.view.scan(&keys::record(&first), keys::RECORDS.1, visit),
        |row, stored| {
            let Some(key) = keys::record_key(row).filter(|key| key.starts_with(&prefix)) else {
                return Ok(ControlFlow::Break(()));
            };
            // The other databases lie between the keys of database 0.
            if database == 0 && split_database(key).0 != 0 {
                let key = [&DATABASE_MARKER[..], &[DATABASE_COUNT]].concat();
                export.next = Some(ExportPosition { key, ..ExportPosition::start(0, &prefix) });
                return Ok(ControlFlow::Break(()));
            }
            let mut meta = decode_meta(stored)?.0;
            let mut is_done = is_expired(&meta, published.counters.clock)
                || published.control.is_dead(key, &meta)
                || published.slots.owner(slot(key)).is_none();
            examined += 1;
            loop {
                if examined > BATCH_KEYS || bytes >= BATCH_BYTES {
                    let prefix = prefix.clone();
                    let key = key.to_vec();
                    let within = within.clone();
                    export.next = Some(ExportPosition { database, prefix, key, within });
                    return Ok(ControlFlow::Break(()));
                }
                if !is_done {
                    let (fragment, is_last) =
                        read_fragment(snapshot, key, (row, stored), &mut meta, &mut within).map_err(
                            |error| {
                                error.context(&format!("cannot back up {}", printable(split_database(key).1)))
                            },
                        )?;
                    bytes += key.len() + fragment.size();
                    export.fragments.push(describe(key, &meta, fragment, is_last));
                    is_done = is_last;
                }
                if is_done {
                    within = WithinValue::default();
                    return Ok(ControlFlow::Continue(()));
                }
            }
        },
    )?;
    Ok(export)
}

/// Returns the fragment at `within`, which is advanced, and whether it is the last one. Removes expired fields from the
/// length in `meta`.
fn read_fragment(
    snapshot: &Snapshot,
    key: &[u8],
    record: (&[u8], &[u8]),
    meta: &mut Meta,
    within: &mut WithinValue,
) -> Result<(Fragment, bool)> {
    let number = within.fragments;
    within.fragments = number.saturating_add(1);
    let value_of = |(row, stored)| {
        let resolved = resolve_row(&*snapshot.view, &*snapshot.state, row, stored)?;
        Record::decode_unverified(resolved.into_owned())
            .map(|record| Fragment::Bytes(record.into_value().into()))
    };
    let missing = || Error::new(ErrorCode::BadRequest, "the position is not within the value");
    let stored_key = || Key::from_stored(key.to_vec().into());
    match (meta.value_type, meta.chunks) {
        (ValueType::String, None) => Ok((value_of(record)?, true)),
        (ValueType::String, Some(layout)) => {
            let row = keys::chunk(slot(key), layout.upload, number);
            let stored = snapshot.view.get(&row)?.ok_or_else(missing)?;
            let end = u64::from(within.fragments) * u64::from(layout.chunk_size);
            Ok((value_of((&row, &stored))?, end >= meta.size))
        }
        (ValueType::BlockString, _) => {
            let [start, end] = [number, within.fragments]
                .map(|fragments| meta.size.min(u64::from(fragments) * CHUNK_SIZE as u64));
            let key = stored_key()?;
            let bytes = inspect(snapshot, |txn| {
                txn.lookup(&key).and_then(|entry| txn.read_range(&entry, start..end))
            })?;
            Ok((Fragment::Bytes(bytes), end == meta.size))
        }
        (
            ValueType::Hash | ValueType::List | ValueType::Set | ValueType::SortedSet | ValueType::Stream,
            _,
        ) => {
            let query = PageQuery {
                key: stored_key()?,
                cursor: within.cursor.take(),
                limit: FRAGMENT_ITEMS,
                with_state: true,
            };
            let page = inspect(snapshot, |txn| query.read(txn))?.ok_or_else(missing)?;
            within.cursor = page.cursor;
            meta.collection.iter_mut().for_each(|collection| collection.length = page.length);
            Ok((Fragment::items(page.items), within.cursor.is_none()))
        }
    }
}

fn describe(key: &[u8], meta: &Meta, fragment: Fragment, is_last: bool) -> ExportedFragment {
    let info = KeyInfo {
        key: key.to_vec(),
        key_type: key_type(meta.value_type),
        content_type: meta.content_type.clone(),
        is_block_string: meta.value_type == ValueType::BlockString,
    };
    ExportedFragment {
        info,
        version: meta.version,
        modified: meta.modified,
        expires: meta.expires,
        length: meta.collection.map_or(meta.size, |collection| collection.length),
        checksum: meta.collection.is_none().then_some(meta.checksum),
        has_field_ttls: meta.field_expiry.is_some(),
        fragment,
        is_last,
    }
}

/// Releases backup `id`. Blocks until any files that were retained only for the backup have been deleted.
pub fn end(replica: &Replica<Keyspace>, id: u64) {
    replica.release_backup(id);
}
