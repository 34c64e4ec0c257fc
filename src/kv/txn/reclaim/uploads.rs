//! Lists and discards unfinished uploads.
//!
//! The chunks of an upload count toward the limit of its database, and its client may never return. So an upload is
//! discarded in these cases:
//!
//! | Event | Uploads that go |
//! |---|---|
//! | A request that streams its body ends | Its own; the node that received the request aborts it |
//! | A write does not fit the limit | Those that have been idle for [`IDLE_WHEN_FULL_MS`] |
//! | Time passes | Those that have been idle for [`RESUMABLE_TTL_MS`], or for [`STREAMED_TTL_MS`] |
//! | The database is flushed or dropped | All, unless one flush of many databases runs out of budget |
//! | `catstore uploads --abort` | The one that is named, or all |

use super::cleanup::next_rows;
use crate::kv::model::Failure;
use crate::kv::txn::Txn;
use crate::kv::txn::strings::chunks::{Upload, UploadId, discard_upload};
use crate::store::keys;
use std::ops::ControlFlow;

/// How long a client may take to resume an upload, in milliseconds of the group clock.
pub const RESUMABLE_TTL_MS: u64 = 60 * 60 * 1000;
/// How long the upload of a request outlives a node that has crashed. The slowest client must fill a chunk in
/// this time.
pub const STREAMED_TTL_MS: u64 = 10 * 60 * 1000;
/// An upload that has been idle for this long gives way to a write that needs its room. An election takes less.
pub const IDLE_WHEN_FULL_MS: u64 = 5000;

/// An unfinished upload, with the place of its row.
pub struct FoundUpload {
    pub slot: u16,
    pub id: UploadId,
    pub state: Upload,
}

impl Txn<'_> {
    /// Returns all unfinished uploads of `database` in the slots that the group serves. Quotas bound their number.
    pub fn unfinished_uploads(&mut self, database: u8) -> Result<Vec<FoundUpload>, Failure> {
        let mut uploads = Vec::new();
        if self.count_of(database).uploading == 0 {
            return Ok(uploads);
        }
        let (from, to) = keys::rows_of_database(keys::UPLOADS, database);
        self.scan(&from, &to, |row, value| {
            uploads.extend(self.served_upload(row, value)?);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(uploads)
    }

    /// Takes one step to discard the uploads of `database` that have expired, or have been idle for
    /// `max_idle_ms`. Returns whether it has discarded any.
    pub fn discard_idle_uploads(&mut self, database: u8, max_idle_ms: u64) -> Result<bool, Failure> {
        if self.count_of(database).uploading == 0 {
            return Ok(false);
        }
        let mut has_discarded = false;
        for row in next_rows(self, keys::UPLOADS, database)? {
            let Some(value) = self.get(&row)? else { continue };
            let Some(FoundUpload { slot, id, state }) = self.served_upload(&row, &value)? else { continue };
            let ttl_ms = if id.is_resumable() { RESUMABLE_TTL_MS } else { STREAMED_TTL_MS };
            if self.now().saturating_sub(state.last_write) >= ttl_ms.min(max_idle_ms) {
                discard_upload(self, slot, id, &state)?;
                has_discarded = true;
            }
        }
        Ok(has_discarded)
    }

    /// Decodes the row of an upload, unless the group does not serve its slot.
    fn served_upload(&self, row: &[u8], value: &[u8]) -> Result<Option<FoundUpload>, Failure> {
        match keys::decode_slot(row).zip(keys::upload_name(row)) {
            Some((slot, id)) if self.serves(slot) => {
                Ok(Some(FoundUpload { slot, id: UploadId(*id), state: Upload::decode(value)? }))
            }
            _ => Ok(None),
        }
    }
}
