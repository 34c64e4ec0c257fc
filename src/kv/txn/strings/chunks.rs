//! The chunks of large values: how they are read, and how they are kept alive while that happens.
//!
//! When a chunked value is replaced or deleted, or an upload is abandoned, the same log entry marks its chunks
//! as *garbage*. Background cleanup deletes them later, a few thousand at a time, unless a reader on the leader has
//! *pinned* them.

use crate::access::Tenant;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::entry::encoding_error;
use crate::kv::model::{ChunkedValue, Failure, PinGuard};
use crate::kv::txn::Txn;
use crate::kv::txn::clients::quotas::{Counted, adjust_quota};
use crate::kv::txn::reclaim::garbage::{Dropped, Garbage};
use crate::store::keys;
use crate::store::state::View;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Weak};

/// The maximum distance by which a chunk may be ahead of the first missing chunk of its upload.
pub const MAX_CHUNKS_AHEAD: u32 = 16;
/// The row of an upload is rewritten for each chunk, and counts toward no limit, so it holds only this much of the key.
pub const MAX_LISTED_NAME_LEN: usize = 256;

/// Reads `range` of a chunk, or all of it. This is a blocking call.
///
/// # Errors
///
/// - [`ErrorCode::Repairing`] or [`ErrorCode::ValueUnrecoverable`] if the chunk is corrupt.
/// - [`ErrorCode::Conflict`] if the chunk was deleted by another leader or a migration.
/// - [`ErrorCode::Corrupt`] or [`ErrorCode::StorageFailure`] if the store has failed.
pub fn read_chunk(
    view: &dyn View,
    value: &ChunkedValue,
    number: u32,
    range: Option<Range<usize>>,
) -> Result<Bytes> {
    let row = keys::chunk(value.slot, value.layout.upload, number);
    // This fast path avoids buffering the whole chunk. Errors are reported by the full read below.
    if let Some(range) = &range
        && let Some(record) = view.get(&row)?
        && let Some(bytes) = view.value_log().read_range(&row, &record, range)
    {
        return Ok(bytes.into());
    }
    let gone =
        || Error::new(ErrorCode::Conflict, "the value was replaced or deleted while it was being read");
    let chunk = view.record_at(&row)?.ok_or_else(gone)?.into_value();
    let Some(range) = range else { return Ok(chunk) };
    let too_short = || Error::new(ErrorCode::OutOfRange, "a chunk is shorter than the requested range");
    chunk.get(range).map(Bytes::copy_from_slice).ok_or_else(too_short)
}

/// The chunk sequences that are being read on this replica.
#[derive(Debug, Default)]
pub struct ChunkPins(Mutex<PinTable>);

#[derive(Debug, Default)]
struct PinTable {
    /// Keyed by slot and upload number.
    pins: HashMap<(u16, u64), Weak<()>>,
    /// The highest version that has removed the last reference to any chunks that were collected since.
    collected: u64,
}

impl ChunkPins {
    /// Pins the chunks of a record. `version` is the version counter of the state that the record was read from.
    pub fn pin(&self, slot: u16, upload: u64, version: u64) -> Result<PinGuard, Failure> {
        let PinTable { pins, collected } = &mut *self.0.lock();
        // The snapshot is so old that the chunks of its records may be gone already.
        if version < *collected {
            let error = Error::new(ErrorCode::Migrating, "the value was replaced while it was being read");
            return Err(Failure::Retry(error));
        }
        // Pruning only when the table would have to grow takes constant amortized time.
        if pins.len() == pins.capacity() {
            pins.retain(|_, pin| pin.strong_count() > 0);
            pins.reserve(pins.len());
        }
        let pin = pins.get(&(slot, upload)).and_then(Weak::upgrade).unwrap_or_default();
        pins.insert((slot, upload), Arc::downgrade(&pin));
        Ok(pin)
    }

    /// Returns whether chunks may be deleted, and if so, keeps them from being pinned later. If `ignores_pins` is set,
    /// their readers fail.
    pub fn try_collect(
        &self,
        slot_and_upload: (u16, u64),
        unreferenced_since: u64,
        ignores_pins: bool,
    ) -> bool {
        let mut table = self.0.lock();
        let is_pinned =
            !ignores_pins && table.pins.get(&slot_and_upload).is_some_and(|pin| pin.strong_count() > 0);
        if !is_pinned {
            table.collected = table.collected.max(unreferenced_since);
        }
        !is_pinned
    }
}

/// The row of an upload in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// The number under which its chunks are stored.
    pub number: u64,
    /// The first [`MAX_LISTED_NAME_LEN`] bytes of the key's name, for listings.
    pub name: Vec<u8>,
    /// The time on the group clock at which the last chunk was stored.
    pub last_write: u64,
    /// The first missing chunk.
    pub next: u32,
    /// The total size and CRC-32 of the chunks before `next`.
    pub size: u64,
    pub checksum: u32,
    /// The size of the first chunk.
    pub chunk_size: u32,
    /// Whether a chunk is longer than the first, or follows a shorter one.
    pub uneven: bool,
    /// The chunks after `next` that have arrived, in order.
    ahead: Vec<ReceivedChunk>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceivedChunk {
    pub number: u32,
    pub size: u32,
    pub checksum: u32,
}

impl Upload {
    /// Creates an empty upload for the key `name`.
    pub fn new(number: u64, name: &[u8]) -> Upload {
        let name = name[..name.len().min(MAX_LISTED_NAME_LEN)].to_vec();
        Upload { number, name, ..Upload::default() }
    }

    pub fn decode(row: &[u8]) -> Result<Upload> {
        postcard::from_bytes(row)
            .map_err(|error| Error::new(ErrorCode::Corrupt, "cannot decode an upload record").cause(error))
    }

    pub fn encode(&self) -> Result<Vec<u8>> {
        postcard::to_vec(self).map_err(encoding_error)
    }

    pub fn has(&self, number: u32) -> bool {
        number < self.next || self.ahead.iter().any(|chunk| chunk.number == number)
    }

    pub fn has_gaps(&self) -> bool {
        !self.ahead.is_empty()
    }

    /// Adds a chunk that has not arrived before.
    pub fn add(&mut self, chunk: ReceivedChunk) {
        let position = self.ahead.partition_point(|other| other.number < chunk.number);
        self.ahead.insert(position, chunk);
        while self.ahead.first().is_some_and(|chunk| chunk.number == self.next) {
            let ReceivedChunk { number, size, checksum } = self.ahead.remove(0);
            if number == 0 {
                self.chunk_size = size;
            }
            self.uneven |=
                self.size != u64::from(number) * u64::from(self.chunk_size) || size > self.chunk_size;
            let mut combined = crc32fast::Hasher::new_with_initial_len(self.checksum, self.size);
            combined.combine(&crc32fast::Hasher::new_with_initial_len(checksum, size.into()));
            self.checksum = combined.finalize();
            self.size += u64::from(size);
            self.next += 1;
        }
    }

    /// Returns the total size of the chunks that have arrived.
    pub fn bytes(&self) -> u64 {
        self.size + self.ahead.iter().map(|chunk| u64::from(chunk.size)).sum::<u64>()
    }
}

/// Identifies an upload: 8 bytes for its tenant, and 8 bytes of a hash of its key and name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct UploadId(pub [u8; 16]);

impl UploadId {
    /// Derives the ID of an upload from its tenant, its key and its client-chosen `name`.
    pub fn new(tenant: Tenant, key: &[u8], name: &str) -> UploadId {
        let mut hasher = blake3::Hasher::new();
        let mut id = [0; 16];
        hasher.update(&(key.len() as u64).to_be_bytes()).update(key).update(name.as_bytes());
        hasher.finalize_xof().fill(&mut id);
        id[..8].copy_from_slice(&tenant.0.to_be_bytes());
        UploadId(id)
    }

    /// Returns the tenant whose quota the upload counts against.
    pub fn tenant(self) -> Tenant {
        Tenant((u128::from_be_bytes(self.0) >> 64) as u64)
    }

    /// Returns whether a client has named the upload. The others end with their request.
    pub fn is_resumable(self) -> bool {
        self.tenant() != Tenant::STREAMED
    }

    /// Returns the ID as 32 hexadecimal digits.
    pub fn to_hex(self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.0))
    }

    pub fn from_hex(text: &str) -> Option<UploadId> {
        u128::from_str_radix(text, 16).ok().map(|number| UploadId(number.to_be_bytes()))
    }
}

/// Removes an upload and schedules its chunks for background deletion.
pub(crate) fn discard_upload(
    txn: &mut Txn<'_>,
    slot: u16,
    id: UploadId,
    upload: &Upload,
) -> Result<(), Failure> {
    remove_upload(txn, slot, id, upload)?;
    // The chunks were never part of a stored value, so no reader can have seen them.
    let end = upload.next.saturating_add(MAX_CHUNKS_AHEAD);
    let rows = Dropped::Chunks { next: 0, end, unreferenced_since: 0 };
    txn.add_garbage((slot, upload.number), &Garbage { bytes: upload.bytes(), compact: false, rows })
}

pub fn remove_upload(txn: &mut Txn<'_>, slot: u16, id: UploadId, upload: &Upload) -> Result<(), Failure> {
    adjust_quota(txn, Counted::Uploads, id.tenant(), -1)?;
    txn.counters_mut().remove_unreferenced(1, upload.bytes());
    txn.count_uploaded(slot, -(upload.bytes() as i64));
    txn.delete_row(&keys::upload(slot, &id.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_may_arrive_out_of_order() {
        let value: Vec<u8> = (0..95).collect();
        let mut upload = Upload::new(7, b"key");
        for (number, next) in
            [(1, 0), (3, 0), (0, 2), (2, 4), (5, 4), (4, 6), (9, 6), (8, 6), (7, 6), (6, 10)]
        {
            let chunk = value.chunks(10).nth(number as usize).unwrap();
            assert!(!upload.has(number));
            upload.add(ReceivedChunk { number, size: chunk.len() as u32, checksum: crc32fast::hash(chunk) });
            assert_eq!((upload.next, upload.has(number)), (next, true));
        }
        assert_eq!((upload.size, upload.chunk_size, upload.uneven), (95, 10, false));
        assert_eq!(upload.checksum, crc32fast::hash(&value));
        upload.add(ReceivedChunk { number: 10, size: 10, checksum: 0 });
        assert!(upload.uneven, "only the last chunk may be short");
    }
}
