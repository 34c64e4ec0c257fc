//! Backups of one group.
//!
//! The leader holds a snapshot, and `catstore backup` pulls its rows in the format of a Raft snapshot transfer. A
//! backup is therefore consistent within a group. A slow or abandoned one only costs the disk space of the values
//! that are replaced in the meantime.

use super::{Keyspace, Snapshot};
use crate::cluster::view::BackupView;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::{Replica, snapshot};
use crate::store::keys;
use crate::store::record::Record;
use bytes::Bytes;

/// The Raft ID that a backup client uses to read a snapshot. No member has it.
const BACKUP_CLIENT: u64 = 0;

/// Holds `snapshot` as backup `id` until [`end`] is called, or until it has not been read for a minute. The caller
/// fills in [`BackupView::node`].
///
/// # Errors
///
/// [`ErrorCode::Overloaded`] if too many backups are in progress, and
/// [`ErrorCode::Migrating`] if the ownership of some of the group's slots is undecided.
pub fn begin(replica: &Replica<Keyspace>, snapshot: &Snapshot, id: u64) -> Result<BackupView> {
    let published = &snapshot.published;
    // Frozen slots may already have been written to at their new owner.
    if published.awaits_slots() || published.migrations.freezes_any() {
        let detail = "slots of this group are being migrated or reassigned";
        return Err(Error::new(ErrorCode::Migrating, detail).hint("retry in a moment"));
    }
    let (slots, bytes) = (published.slots.assigned_slots(), published.counters.bytes);
    replica.hold_backup(id, snapshot, bytes)?;
    Ok(BackupView { node: String::new(), id, slots, clock: replica.clock(), bytes })
}

/// Returns the encoded rows of backup `id` that follow the row `after`. With `None`, only renews the hold. Blocks.
///
/// # Errors
///
/// [`ErrorCode::NotFound`] if the backup has expired, and the errors of reading a value.
pub fn read(replica: &Replica<Keyspace>, id: u64, after: Option<&[u8]>) -> Result<Vec<u8>> {
    replica.snapshot_chunk(id, BACKUP_CLIENT, after)
}

/// Releases backup `id`. Blocks while files that only the backup needed are deleted.
pub fn end(replica: &Replica<Keyspace>, id: u64) {
    replica.release_backup(id);
}

/// The decoded result of one [`read`].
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
    /// A stored key and its record, which contains the value unless that is chunked.
    Key(Vec<u8>, Record),
    /// The next chunk of the large value with this slot and upload number.
    Chunk((u16, u64), Bytes),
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
            (None, None) => {
                return Err(Error::new(ErrorCode::Corrupt, format!("cannot back up a {} row", kind.name)));
            }
        });
    }
    let has_more =
        |after: &Vec<u8>| !chunk.last && !keys::ranges_from(|kind| kind.in_backups, after).is_empty();
    Ok(BackupChunk { rows, next: chunk.end.filter(has_more) })
}

/// Returns a position before all keys that start with `prefix`. Other keys may come in between.
pub fn before_keys(prefix: &[u8]) -> Vec<u8> {
    keys::record(prefix.split_last().map_or(prefix, |(_, shorter)| shorter))
}

/// Returns the position just before the chunks of the large value with this slot and upload number.
pub fn before_chunks((slot, upload): (u16, u64)) -> Vec<u8> {
    let mut row = keys::chunk(slot, upload, 0);
    row.pop();
    row
}
