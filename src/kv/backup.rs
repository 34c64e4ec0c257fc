//! Backups of one group.
//!
//! The leader holds a snapshot, and `catstore backup` pulls its rows in the format of a Raft snapshot transfer. A
//! backup is therefore consistent within a group. The only cost of a slow or abandoned backup is the disk space
//! used by values that are replaced in the meantime.
//!
//! The rows of collections depend on the storage format, so they are not copied. [`export`] reads the contents of
//! collections from the same snapshot instead.

use super::eval::{Keyspace, ReadBudget, Request, Response, Snapshot};
use super::model::{Key, Reply};
use super::types::export::{PageQuery, key_type};
use super::types::key::KeyCommand;
use super::types::string::StringCommand;
use crate::access::printable;
use crate::api::slots::slot;
use crate::api::{BackupView, KeyType};
use crate::codec::{self, Blob};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::Replica;
use crate::replica::raft::snapshot;
use crate::store::keys;
use crate::store::record::{Meta, Record, decode_meta};
use crate::store::state::try_scan;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// The Raft ID that a backup client uses to read a snapshot. It is never assigned to a member.
const BACKUP_CLIENT: u64 = 0;
/// A call to [`export`] stops after examining this many keys or collecting this many bytes.
const EXPORT_KEYS: usize = 1024;
const EXPORT_BYTES: usize = 256 << 10;
/// The maximum size of a [`Part`], in items for a collection and in bytes for a string.
const PART_ITEMS: usize = 10_000;
const PART_BYTES: u64 = 1 << 20;

/// Holds `snapshot` as backup `id` until [`end`] is called, or until it has not been read for a minute. The caller
/// fills in [`BackupView::node`].
///
/// # Errors
///
/// [`ErrorCode::Overloaded`] if too many backups are in progress, and
/// [`ErrorCode::Migrating`] if the ownership of some of the group's slots is undecided.
pub fn begin(replica: &Replica<Keyspace>, snapshot: &Snapshot, id: u64) -> Result<BackupView> {
    let published = &snapshot.published;
    // The new owner of a frozen slot may already have accepted writes to it.
    if published.awaits_slots() || published.migrations.has_frozen_slots() {
        let detail = "slots of this group are being migrated or reassigned";
        return Err(Error::new(ErrorCode::Migrating, detail).hint("retry in a moment"));
    }
    let (slots, bytes) = (published.slots.assigned_slots(), published.counters.bytes);
    replica.hold_backup(id, snapshot, bytes)?;
    Ok(BackupView { node: String::new(), id, slots, clock: replica.clock(), bytes })
}

/// Returns the encoded rows of backup `id` that follow the row `after`. If `after` is `None`, the call only keeps
/// the backup from expiring. This is a blocking call.
///
/// # Errors
///
/// [`ErrorCode::NotFound`] if the backup has expired, or any error that occurs while reading a value.
pub fn read(replica: &Replica<Keyspace>, id: u64, after: Option<&[u8]>) -> Result<Vec<u8>> {
    replica.snapshot_chunk(id, BACKUP_CLIENT, after)
}

/// The keys that an export has yet to return.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExportRange {
    from: Vec<u8>,
    /// Where to resume within the key `from`.
    cursor: Option<String>,
    last: Vec<u8>,
}

impl ExportRange {
    /// Creates a range that covers the keys from `first` up to and including `last`.
    pub fn new(first: Vec<u8>, last: Vec<u8>) -> ExportRange {
        ExportRange { from: first, cursor: None, last }
    }
}

/// A piece of a value that is stored in multiple rows.
#[derive(Debug, Serialize, Deserialize)]
pub struct Part {
    /// The stored key.
    pub key: Vec<u8>,
    /// The key's metadata.
    pub meta: Meta,
    /// The next bytes of a string, or a [`crate::api::CollectionPage`] in JSON.
    pub data: Blob,
    /// Whether this is the last part of the value.
    pub is_last: bool,
}

/// The result of a call to [`export`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Export {
    /// The parts, in order.
    pub parts: Vec<Part>,
    /// The range to pass to the next call, or `None` if the export is complete.
    pub next: Option<ExportRange>,
}

/// Returns the next collections and block strings of backup `id`. Takes an encoded [`ExportRange`] and returns an
/// encoded [`Export`]. This is a blocking call.
///
/// # Errors
///
/// [`ErrorCode::NotFound`] if the backup has expired, or any error that occurs while reading a value.
pub fn export(replica: &Replica<Keyspace>, id: u64, range: &[u8]) -> Result<Vec<u8>> {
    let range =
        postcard::from_bytes(range).map_err(|_| Error::new(ErrorCode::BadRequest, "invalid export range"))?;
    let export = export_range(&replica.backup_snapshot(id)?, range)?;
    codec::encode(&export)
        .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode an export").cause(error))
}

fn export_range(snapshot: &Snapshot, range: ExportRange) -> Result<Export> {
    let ExportRange { from, mut cursor, last } = range;
    let (from, to) = (keys::record(&from), [&keys::record(&last)[..], &[0]].concat());
    let (mut export, mut examined, mut bytes) = (Export::default(), 0, 0);
    let published = &snapshot.published;
    try_scan(
        |visit| snapshot.view.scan(&from, &to, visit),
        |row, value| {
            let (key, meta) = (keys::record_key(row).unwrap_or_default(), decode_meta(value)?.0);
            let is_live = meta.expires.is_none_or(|at| at > published.counters.clock);
            let is_exported =
                meta.collection.is_some() && is_live && published.slots.owner(slot(key)).is_some();
            examined += 1;
            loop {
                if examined > EXPORT_KEYS || bytes >= EXPORT_BYTES {
                    export.next =
                        Some(ExportRange { from: key.to_vec(), cursor: cursor.take(), last: last.clone() });
                    return Ok(ControlFlow::Break(()));
                }
                if is_exported {
                    let (data, next) = read_part(snapshot, key, &meta, cursor.take())
                        .map_err(|error| error.context(&format!("cannot back up {}", printable(key))))?;
                    bytes += key.len() + data.len();
                    export.parts.push(Part {
                        key: key.to_vec(),
                        meta: meta.clone(),
                        data,
                        is_last: next.is_none(),
                    });
                    cursor = next;
                }
                if !is_exported || cursor.is_none() {
                    return Ok(if key == last { ControlFlow::Break(()) } else { ControlFlow::Continue(()) });
                }
            }
        },
    )?;
    Ok(export)
}

/// Returns the data of a [`Part`] and the cursor of the next one.
fn read_part(
    snapshot: &Snapshot,
    key: &[u8],
    meta: &Meta,
    cursor: Option<String>,
) -> Result<(Blob, Option<String>)> {
    #[derive(Deserialize)]
    struct PageEnd {
        cursor: Option<String>,
    }
    let run = |request: Request| {
        // A stale read uses the clock of the snapshot, so no key expires during the backup.
        let (request, mut response) = (Request { stale: true, ..request }, Response::default());
        // The size of a page is bounded, so no time limit is applied. A slow machine must not make the read fail.
        super::eval::read(snapshot, &request, &mut response, 0, ReadBudget::Large, &|| 0)?;
        match response.into_reply()? {
            Reply::Bytes(data) => Ok(data),
            _ => Err(Error::new(ErrorCode::Internal, "cannot read a collection for a backup")),
        }
    };
    let key = Key::from_stored(key.to_vec().into())?;
    if key_type(meta.value_type) == KeyType::String {
        let start = cursor.and_then(|text| text.parse().ok()).unwrap_or(0).min(meta.size);
        let end = start + PART_BYTES;
        let data = run(Request::internal(StringCommand::GetRange {
            key,
            start: start as i64,
            end: end as i64 - 1,
        }))?;
        return Ok((data, (end < meta.size).then(|| end.to_string())));
    }
    let query = PageQuery { key, cursor, limit: PART_ITEMS, with_state: true };
    let data = run(Request::internal(KeyCommand::Page(Box::new(query))))?;
    let end: PageEnd = serde_json::from_slice(&data)
        .map_err(|error| Error::new(ErrorCode::Internal, "cannot decode a page").cause(error))?;
    Ok((data, end.cursor))
}

/// Releases backup `id`. Blocks until any files that were retained only for the backup have been deleted.
pub fn end(replica: &Replica<Keyspace>, id: u64) {
    replica.release_backup(id);
}

/// The decoded result of a call to [`read`].
#[derive(Debug)]
pub struct BackupChunk {
    /// The rows in storage order: all keys come before the chunks of any large value.
    pub rows: Vec<BackupRow>,
    /// The `after` argument of the next read, or `None` if no more rows belong in a backup.
    pub next: Option<Vec<u8>>,
}

/// A row of a backup.
#[derive(Debug)]
pub enum BackupRow {
    /// A stored key and its record, which contains the value unless the value is chunked or is a collection.
    Key(Vec<u8>, Record),
    /// The next chunk of the large value with this slot and upload number.
    Chunk((u16, u64), Bytes),
    /// A row of a collection. Its contents are obtained through [`export`] instead.
    Member,
}

/// Decodes the result of [`read`], and drops the rows that do not belong in a backup.
///
/// # Errors
///
/// [`ErrorCode::Corrupt`] if a checksum does not match, or if a row is of a kind that
/// belongs in a backup but has no [`BackupRow`] variant.
pub fn read_chunk(bytes: &[u8]) -> Result<BackupChunk> {
    let chunk = snapshot::decode(bytes)?;
    let mut rows = Vec::with_capacity(chunk.rows.changes.len());
    for (row, value) in chunk.rows.changes {
        let Some((kind, value)) = keys::kind_of(&row).filter(|kind| kind.in_backups).zip(value) else {
            continue;
        };
        rows.push(match (keys::record_key(&row), keys::decode_chunk(&row)) {
            (Some(key), _) => BackupRow::Key(key.to_vec(), Record::decode(value)?),
            (None, Some(upload)) => BackupRow::Chunk(upload, Record::decode(value)?.into_value()),
            (None, None) if keys::decode_member(&row).is_some() => BackupRow::Member,
            (None, None) => {
                return Err(Error::new(ErrorCode::Corrupt, format!("cannot back up a {} row", kind.name)));
            }
        });
    }
    let has_more =
        |after: &Vec<u8>| !chunk.last && !keys::ranges_from(|kind| kind.in_backups, after).is_empty();
    Ok(BackupChunk { rows, next: chunk.end.filter(has_more) })
}

/// Returns a position before all keys that start with `prefix`. Other keys may lie between this position and
/// the first matching key.
pub fn before_keys(prefix: &[u8]) -> Vec<u8> {
    keys::record(prefix.split_last().map_or(prefix, |(_, shorter)| shorter))
}

/// Returns the position just before the chunks of the large value with this slot and upload number.
pub fn before_chunks((slot, upload): (u16, u64)) -> Vec<u8> {
    let mut row = keys::chunk(slot, upload, 0);
    row.pop();
    row
}
