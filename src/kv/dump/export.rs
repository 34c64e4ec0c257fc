//! Reads the keys and the libraries of one group for a backup.
//!
//! The leader holds a snapshot, from which `catstore backup` pulls the keys in order. A backup is therefore consistent
//! within a group. The only cost of a slow or abandoned backup is the disk space of values that are replaced in the
//! meantime.

use super::KeyInfo;
use crate::api::BackupView;
use crate::api::slots::{DATABASE_COUNT, DATABASE_MARKER, database_prefix, split_database};
use crate::encoding::codec;
use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::eval::{Keyspace, Snapshot, inspect};
use crate::kv::model::libraries::{self, Catalog, LibraryOwner};
use crate::kv::model::{Failure, Key, malformed};
use crate::kv::txn::strings::blocks::visible_meta;
use crate::kv::txn::{KeyEntry, Txn};
use crate::kv::types::cursor::{Fragment, ValueCursor};
use crate::replica::Replica;
use crate::replica::raft::snapshot::OFFER_IDLE_MS;
use crate::store::keys;
use crate::store::leveldb::without_caching;
use crate::store::state::try_scan;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;
use std::time::Duration;

/// A node releases a snapshot that has not been read for this long.
pub const SNAPSHOT_LIFETIME: Duration = Duration::from_millis(OFFER_IDLE_MS);
/// A call to [`read`] stops after examining this many keys or collecting this many bytes.
const BATCH_KEYS: usize = 1024;
const BATCH_BYTES: usize = 256 << 10;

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
    within: ValueCursor,
}

impl ExportPosition {
    /// Returns the position before the keys of `database` whose names start with `prefix`.
    pub fn start(database: u8, prefix: &[u8]) -> ExportPosition {
        let prefix = [&database_prefix(database), prefix].concat();
        ExportPosition { database, key: prefix.clone(), prefix, within: ValueCursor::default() }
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
        wall_offset: Some(published.counters.wall_offset),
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
        ExportRequest::Keys(position) => {
            codec::encode(&without_caching(|| read_batch(&snapshot, position)).map_err(report)?)
        }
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
pub fn read_batch(snapshot: &Snapshot, mut position: ExportPosition) -> Result<Export> {
    let mut fragments = Vec::new();
    let mut is_complete = true;
    let mut examined = 0;
    let mut bytes = 0;
    let from = keys::record(&position.key);
    inspect(snapshot, |txn| {
        let visit = |row: &[u8], record: &[u8]| {
            let Some(key) = keys::record_key(row).filter(|key| key.starts_with(&position.prefix)) else {
                return Ok(ControlFlow::Break(()));
            };
            // The other databases lie between the keys of database 0.
            if position.database == 0 && split_database(key).0 != 0 {
                position.key = [&DATABASE_MARKER[..], &[DATABASE_COUNT]].concat();
                is_complete = false;
                return Ok(ControlFlow::Break(()));
            }
            examined += 1;
            let key = Key::from_stored(key.to_vec().into())?;
            let cannot_back_up = |failure: Failure| {
                failure.into_error().context(&format!("cannot back up {}", printable(split_database(&key).1)))
            };
            let entry = txn.scanned_entry(&key, record).map_err(cannot_back_up)?;
            let mut next = Some(std::mem::take(&mut position.within));
            while let Some(cursor) = next.take() {
                if examined > BATCH_KEYS || bytes >= BATCH_BYTES {
                    position.key = key.to_vec();
                    position.within = cursor;
                    is_complete = false;
                    return Ok(ControlFlow::Break(()));
                }
                if entry.exists() && txn.slots().owner(key.slot()).is_some() {
                    let (exported, following) = read_fragment(txn, &entry, cursor).map_err(cannot_back_up)?;
                    next = following;
                    bytes += key.len() + exported.fragment.size();
                    fragments.push(exported);
                }
            }
            Ok(ControlFlow::Continue(()))
        };
        Ok(try_scan(|visit| snapshot.view.scan(&from, keys::RECORDS.1, visit), visit)?)
    })?;
    Ok(Export { fragments, next: (!is_complete).then_some(position) })
}

/// Like [`ValueCursor::read`], and describes the key.
fn read_fragment(
    txn: &mut Txn<'_>,
    entry: &KeyEntry<'_>,
    cursor: ValueCursor,
) -> Result<(ExportedFragment, Option<ValueCursor>), Failure> {
    let (meta, visible) = entry.meta().zip(visible_meta(txn, entry)?).ok_or_else(malformed)?;
    let (fragment, next) = cursor.read(txn, entry)?;
    let exported = ExportedFragment {
        info: KeyInfo::new(entry.key(), meta),
        version: meta.version,
        modified: meta.modified,
        expires: meta.expires,
        length: visible.collection.map_or(visible.size, |collection| collection.length),
        checksum: meta.collection.is_none().then_some(meta.checksum),
        has_field_ttls: meta.field_expiry.is_some(),
        fragment,
        is_last: next.is_none(),
    };
    Ok((exported, next))
}

/// Releases backup `id`. Blocks until any files that were retained only for the backup have been deleted.
pub fn end(replica: &Replica<Keyspace>, id: u64) {
    replica.release_backup(id);
}
