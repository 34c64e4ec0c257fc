//! Chunked uploads, which store a value that is too large for one transaction.
//!
//! Each chunk is an ordinary write to a separate row, so large values are replicated, migrated and
//! verified like small ones. One row per upload tracks its progress, and the last command turns the chunks
//! into the value of a key. [`reclaim::uploads`](crate::kv::txn::reclaim::uploads) deals with those that
//! never get there.

use super::ttl::Ttl;
use crate::api::Condition;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, ErrorOutcome};
use crate::kv::model::{Failure, Key, Keys, Reply};
use crate::kv::txn::Txn;
use crate::kv::txn::clients::quotas::{Counted, adjust_quota};
use crate::kv::txn::strings::chunks::{
    MAX_CHUNKS_AHEAD, ReceivedChunk, Upload, UploadId, discard_upload, remove_upload,
};
use crate::store::keys;
use crate::store::record::{CHUNK_SIZE, ChunkLayout, Meta, checksum};
use serde::{Deserialize, Serialize};

/// The number of unfinished uploads that a tenant may have in one group.
const MAX_UPLOADS: u64 = 4096;

/// A step of an upload. If the upload does not exist, every step but `PutChunk` fails with
/// [`ErrorCode::NotFound`]. A step inconsistent with earlier ones fails with [`ErrorCode::Conflict`]. If a
/// node sends the steps, only a discarded upload can cause either, and the error is
/// [`ErrorCode::Interrupted`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum UploadCommand {
    /// Stores a chunk, and starts the upload if necessary. Replies `OK`.
    PutChunk {
        key: Key,
        upload: UploadId,
        /// The number of the chunk, from 0.
        number: u32,
        /// 1 to [`CHUNK_SIZE`] bytes. All chunks but the last must have the same size.
        value: Blob,
        /// The CRC-32 of `value`, computed by the node that received it from the client.
        checksum: u32,
        /// The size of the whole value in bytes, if the client has announced it. A value that is too large is then
        /// rejected before anything is stored or evicted for it.
        size: Option<u64>,
    },
    /// Completes the upload, storing the chunks as the value of the key.
    Finish(FinishUpload),
    /// Discards the upload. Replies `OK`.
    Abort { key: Key, upload: UploadId },
    /// Replies with the number of the first missing chunk.
    NextChunk { key: Key, upload: UploadId },
}

/// Completes an upload. Replies with [`Reply::Stored`] or [`Reply::ConditionFailed`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FinishUpload {
    pub key: Key,
    pub upload: UploadId,
    /// The size of the value in bytes.
    pub size: u64,
    /// The CRC-32 of the value, if the client supplied it.
    pub checksum: Option<u32>,
    /// The content type, as in [`super::string::Set`].
    pub content_type: String,
    pub ttl: Ttl,
    /// The required state of the key.
    pub condition: Condition,
}

impl UploadCommand {
    /// Creates a `PutChunk` command, computing the checksum.
    pub fn put_chunk(key: Key, upload: UploadId, number: u32, value: Blob) -> UploadCommand {
        UploadCommand::PutChunk { key, upload, number, checksum: checksum(&value), value, size: None }
    }

    /// Makes a `PutChunk` command announce the size of the whole value.
    pub fn announcing(mut self, bytes: Option<u64>) -> UploadCommand {
        if let UploadCommand::PutChunk { size, .. } = &mut self {
            *size = bytes;
        }
        self
    }

    pub(crate) fn keys(&self) -> Keys<'_> {
        match self {
            Self::PutChunk { key, .. }
            | Self::Finish(FinishUpload { key, .. })
            | Self::Abort { key, .. }
            | Self::NextChunk { key, .. } => [key].into(),
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::NextChunk { .. } => true,
            Self::PutChunk { .. } | Self::Finish(_) | Self::Abort { .. } => false,
        }
    }

    pub(crate) fn value_size(&self) -> u64 {
        match self {
            Self::PutChunk { number, value, size, .. } => {
                // Earlier chunks are at least as long as this one.
                let received = (u64::from(*number) + 1) * value.len() as u64;
                received.max(size.unwrap_or(0))
            }
            Self::Finish(finish) => finish.size,
            Self::Abort { .. } | Self::NextChunk { .. } => 0,
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            Self::PutChunk { key, upload, number, value, checksum, size: _ } => {
                let chunk = ReceivedChunk { number: *number, size: value.len() as u32, checksum: *checksum };
                put_chunk(txn, key, *upload, chunk, value).map(|()| Reply::Ok)
            }
            Self::Finish(arguments) => finish(txn, arguments),
            Self::Abort { key, upload } => {
                let (slot, state) = find(txn, key, *upload)?;
                discard_upload(txn, slot, *upload, &state.ok_or_else(not_found)?).map(|()| Reply::Ok)
            }
            Self::NextChunk { key, upload } => {
                Ok(Reply::Integer(find(txn, key, *upload)?.1.ok_or_else(not_found)?.next.into()))
            }
        }
    }
}

/// Returns the slot of `key`, and the state of the upload if it exists.
fn find(txn: &mut Txn<'_>, key: &Key, id: UploadId) -> Result<(u16, Option<Upload>), Failure> {
    txn.check_access(key)?;
    let slot = key.slot();
    let upload = txn.get(&keys::upload(slot, &id.0))?.map(|row| Upload::decode(&row)).transpose()?;
    Ok((slot, upload))
}

fn put_chunk(
    txn: &mut Txn<'_>,
    key: &Key,
    id: UploadId,
    chunk: ReceivedChunk,
    value: &Blob,
) -> Result<(), Failure> {
    if !(1..=CHUNK_SIZE).contains(&value.len()) {
        let detail = format!("a chunk must be 1 to {CHUNK_SIZE} bytes long");
        return Err(Error::new(ErrorCode::BadRequest, detail).into());
    }
    let (slot, existing) = find(txn, key, id)?;
    let mut upload = match existing {
        Some(upload) => upload,
        None => start(txn, id, key)?,
    };
    let row = keys::chunk(slot, upload.number, chunk.number);
    if upload.has(chunk.number) {
        // Compare the bytes, because different chunks can have the same checksum.
        let is_same = txn.load_row_value(&row)?[..] == value[..];
        return if is_same { Ok(()) } else { Err(unexpected_chunk(upload.next)) };
    }
    if chunk.number >= upload.next.saturating_add(MAX_CHUNKS_AHEAD) {
        return Err(if id.is_resumable() { unexpected_chunk(upload.next) } else { discarded() });
    }
    txn.require_disk_space();
    txn.put_value(&row, &Meta { checksum: chunk.checksum, ..Meta::default() }, value.clone())?;
    txn.counters_mut().unreferenced_bytes += u64::from(chunk.size);
    txn.count_uploaded(slot, chunk.size.into());
    upload.last_write = txn.now();
    upload.add(chunk);
    txn.put(&keys::upload(slot, &id.0), &upload.encode()?)
}

fn start(txn: &mut Txn<'_>, id: UploadId, key: &Key) -> Result<Upload, Failure> {
    key.check_length()?;
    if adjust_quota(txn, Counted::Uploads, id.tenant(), 1)? > MAX_UPLOADS && id.is_resumable() {
        let detail =
            format!("this token has {MAX_UPLOADS} unfinished uploads in the group, which is the limit");
        let hint = "complete some of them, or run `catstore uploads --abort all`";
        return Err(Error::new(ErrorCode::Overloaded, detail).hint(hint).into());
    }
    txn.counters_mut().unreferenced += 1;
    Ok(Upload::new(txn.next_version(), key.name()))
}

fn finish(txn: &mut Txn<'_>, finish: &FinishUpload) -> Result<Reply, Failure> {
    let (slot, upload) = find(txn, &finish.key, finish.upload)?;
    let upload = match upload {
        Some(upload) if upload.size == finish.size && !upload.has_gaps() => upload,
        _ if !finish.upload.is_resumable() => return Err(discarded()),
        Some(upload) => return Err(unexpected_chunk(upload.next)),
        None => return Err(not_found().into()),
    };
    if upload.uneven || finish.checksum.is_some_and(|checksum| checksum != upload.checksum) {
        discard_upload(txn, slot, finish.upload, &upload)?;
        let detail = "the uploaded chunks do not match the value's size or checksum";
        let hint = "all chunks except the last must have the same size; if the file changed, start again with a \
                    new ID";
        return Err(Failure::AbortAfterCleanup(
            Error::new(ErrorCode::Conflict, detail).outcome(ErrorOutcome::NothingWritten).hint(hint),
        ));
    }
    let entry = txn.lookup(&finish.key)?;
    if !entry.satisfies(finish.condition) {
        discard_upload(txn, slot, finish.upload, &upload)?;
        return Ok(Reply::ConditionFailed { current: entry.version() });
    }
    remove_upload(txn, slot, finish.upload, &upload)?;
    let meta = Meta {
        expires: finish.ttl.resolve(txn, entry.expires()),
        checksum: upload.checksum,
        content_type: finish.content_type.clone(),
        size: upload.size,
        chunks: Some(ChunkLayout { upload: upload.number, chunk_size: upload.chunk_size }),
        ..Meta::default()
    };
    let version = txn.store_chunked(&entry, meta)?;
    super::string::notify_set(txn, entry.key(), finish.ttl)?;
    Ok(Reply::Stored { version, created: !entry.exists() })
}

fn not_found() -> Error {
    Error::new(ErrorCode::NotFound, "the upload does not exist")
        .outcome(ErrorOutcome::NothingWritten)
        .hint("it may have been flushed, aborted or idle for too long; start again with part 0")
}

fn discarded() -> Failure {
    let detail =
        "the upload was flushed or aborted, or sent no further MiB for 5 s while its database was full";
    Error::new(ErrorCode::Interrupted, detail)
        .outcome(ErrorOutcome::NothingWritten)
        .hint("send the value again")
        .into()
}

fn unexpected_chunk(next: u32) -> Failure {
    let detail = format!("the upload expects part {next}, or this part differs from an earlier attempt");
    let hint = "GET /kv/KEY?upload=ID returns the next part number; use a new ID for a different value";
    Error::new(ErrorCode::Conflict, detail).outcome(ErrorOutcome::NothingWritten).hint(hint).into()
}
