//! Backups: the leader of a group holds a view of all its rows, and `catstore backup` pulls them as a member does that lacks
//! them (`snapshot.rs`). So a backup of a group is of one moment, and a reader that is slow or breaks off costs nothing but the room of
//! what was replaced meanwhile.

use super::handle::Replica;
use super::inbox::Job;
use super::keyspace::Keyspace;
use super::reader::Reader;
use super::snapshot::{self, Offer, SnapshotName};
use crate::cluster::view::BackupView;
use crate::error::{Error, ErrorCode, Result};
use crate::store::keys;
use crate::store::record::Record;
use bytes::Bytes;

/// So many snapshots and backups are held at once.
const MOST: usize = 8;

impl Replica<Keyspace> {
    /// Lets go of the rows of backup `id`.
    pub fn end_backup(&self, id: u64) {
        self.shared.snapshots.lock().remove(&id);
    }

    /// Holds all rows as they are now, under the number `id`, for as long as somebody asks for them. Errors: as [`Reader::list`];
    /// `Overloaded`.
    pub fn begin_backup(&self, reader: &Reader, id: u64) -> Result<BackupView> {
        let (view, published) = (reader.view()?, &reader.published);
        let (counters, name) = (&published.counters, SnapshotName { id, index: 0, term: 0 });
        let clock = self.clock()?;
        let mut held = self.shared.snapshots.lock();
        if held.len() >= MOST {
            return Err(Error::new(ErrorCode::Overloaded, "too many backups are in progress")
                .hint("retry later; an abandoned backup expires after one minute"));
        }
        held.insert(id, Offer { name, view, state: reader.state.clone(), bytes: counters.bytes });
        drop(held);
        self.inbox.post(Job::SnapshotUsed { id, peer: 0 });
        Ok(BackupView { node: String::new(), id, slots: reader.slots(), clock, bytes: counters.bytes })
    }
}

/// Some rows of a backup.
#[derive(Debug)]
pub struct BackupChunk {
    /// What they hold of keys and values, in the order of the keys; parts of long values come behind all keys.
    pub rows: Vec<BackupRow>,
    /// Behind which row the next chunk begins; none behind the last one.
    pub next: Option<Vec<u8>>,
}

/// A row of a backup.
#[derive(Debug)]
pub enum BackupRow {
    /// A key, with its value unless that is in parts.
    Key(Vec<u8>, Record),
    /// The next part of a value, by the slot of its key and the number of its upload.
    Part((u16, u64), Bytes),
}

/// Reads a chunk. Errors: `Corrupt` if anything in it is not what was written.
pub fn read_chunk(chunk: &[u8]) -> Result<BackupChunk> {
    let chunk = snapshot::decode(chunk)?;
    let mut rows = Vec::with_capacity(chunk.rows.changes.len());
    let mut next = chunk.end.filter(|_| !chunk.last);
    for (row, value) in chunk.rows.changes {
        if let Some(value) = value.filter(|_| keys::holds_value(&row)) {
            let record = Record::decode(value)?;
            rows.push(match (keys::decode_chunk(&row), keys::record_key(&row)) {
                (Some(part), _) => BackupRow::Part(part, record.into_value()),
                (None, key) => BackupRow::Key(key.unwrap_or_default().to_vec(), record),
            });
        } else if row.as_slice() >= keys::VALUES.1 {
            next = None;
        }
    }
    Ok(BackupChunk { rows, next })
}

/// Behind this row come the keys that begin with `prefix`, after a few others perhaps.
pub fn before_keys(prefix: &[u8]) -> Vec<u8> {
    keys::record(prefix.split_last().map_or(prefix, |(_, before)| before))
}

/// Behind this row come the parts of a value.
pub fn before_parts((slot, upload): (u16, u64)) -> Vec<u8> {
    let mut first = keys::chunk(slot, upload, 0);
    first.pop();
    first
}
