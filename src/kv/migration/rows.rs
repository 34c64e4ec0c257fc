//! Importing and purging the rows of migrating slots. Derived rows and counts are not migrated. Instead, they are
//! updated as each row is imported or purged.

use crate::encoding::codec::Blob;
use crate::kv::model::Failure;
use crate::kv::model::libraries::{self, Catalog};
use crate::kv::txn::clients::quotas::{Counted, adjust_quota};
use crate::kv::txn::clients::sessions::{self, SessionRecord};
use crate::kv::txn::reclaim::garbage::Garbage;
use crate::kv::txn::strings::chunks::{Upload, UploadId, remove_upload};
use crate::kv::txn::{Stored, Txn};
use crate::store::{keys, record};
use bytes::Bytes;

/// Returns whether a row from another group can be imported. The row must be well formed and must hold an intact
/// value rather than a pointer.
pub fn is_valid(row: &[u8], value: &[u8]) -> bool {
    if keys::holds_value(row) {
        return record::decode_meta(value).is_ok_and(|(meta, offset)| {
            !meta.indirect && record::verify_checksum(value, &meta, offset).is_ok()
        });
    }
    if keys::decode_catalog(row).is_some() {
        return postcard::from_bytes::<Catalog>(value).is_ok();
    }
    match keys::decode_session(row) {
        None if keys::is_part_of_collection(row) => true,
        Some(_) => SessionRecord::decode(value).is_ok(),
        None if keys::is_upload(row) => Upload::decode(value).is_ok(),
        None => keys::decode_garbage(row).is_some() && Garbage::decode(value).is_ok(),
    }
}

impl Txn<'_> {
    /// Imports a row from another group. The row must be [valid](is_valid). `to_local_time` converts a timestamp
    /// from that group's clock to this group's clock.
    pub fn import_row(
        &mut self,
        row: &[u8],
        value: &Blob,
        to_local_time: impl Fn(u64) -> u64,
    ) -> Result<(), Failure> {
        if let Some(session) = keys::decode_session(row) {
            return sessions::import(self, &session, value);
        }
        if let Some(database) = keys::decode_catalog(row) {
            let own = self.catalog(database.into())?;
            let imported: Catalog = libraries::decode(&value.0)?;
            // Even this group's own copy is written again, because its archive may begin with this migration.
            return self
                .put_catalog(database.into(), if own.version > imported.version { &own } else { &imported });
        }
        // Scans rely on a guard that is stored no later than the members of its table.
        if let Some((space, slot, id)) = keys::decode_member(row)
            && self.get(&keys::guard(space, slot, id))?.is_none()
        {
            self.put_guard(space, slot, id)?;
        }
        if keys::holds_value(row) {
            let (mut meta, offset) = record::decode_meta(value)?;
            if let Some(key) = keys::record_key(row) {
                meta.convert_times(to_local_time);
                // A flush has to cover this record, even if the migration is then aborted.
                self.counters_mut().version = self.counters().version.max(meta.version);
                let old = self.load(row)?.map(|stored| stored.meta);
                self.update_indexes(key, old.as_ref(), Some(&meta))?;
            }
            return match meta.chunks {
                Some(_) => self.put(row, &record::encode(&meta, &[])),
                None if meta.collection.is_some() => self.put(row, &record::encode(&meta, &value[offset..])),
                None => self.put_value(row, &meta, Blob(value.0.slice(offset..))),
            };
        }
        if keys::is_part_of_collection(row) {
            return self.put(row, value);
        }
        self.purge_row(row)?;
        if let Some((slot, _)) = keys::decode_garbage(row) {
            self.count_garbage(slot, &Garbage::decode(value)?);
        }
        let Some((slot, id)) = keys::decode_slot(row).zip(keys::upload_name(row)) else {
            return self.put(row, value);
        };
        adjust_quota(self, Counted::Uploads, UploadId(*id).tenant(), 1)?;
        let mut upload = Upload::decode(value)?;
        upload.last_write = to_local_time(upload.last_write);
        self.counters_mut().unreferenced += 1;
        self.counters_mut().unreferenced_bytes += upload.bytes();
        self.count_uploaded(slot, upload.bytes() as i64);
        self.put(row, &upload.encode()?)
    }

    /// Removes a row of a slot that the group does not serve. The chunks and members of a record are rows of the
    /// same slot, and are purged separately. Sessions belong to no slot and are left alone.
    pub fn purge_row(&mut self, row: &[u8]) -> Result<(), Failure> {
        let Some(value) = self.get(row)? else { return Ok(()) };
        self.purge_stored_row(row, &value)
    }

    /// Like [`Txn::purge_row`], for a row whose `value` has been read.
    pub fn purge_stored_row(&mut self, row: &[u8], value: &[u8]) -> Result<(), Failure> {
        if let Some(key) = keys::record_key(row) {
            return self.remove_record(key, &Stored::decode(row, Bytes::copy_from_slice(value))?.meta, None);
        }
        if keys::decode_session(row).is_some() {
            return Ok(());
        }
        if let Some((slot, id)) = keys::decode_slot(row).zip(keys::upload_name(row)) {
            return remove_upload(self, slot, UploadId(*id), &Upload::decode(value)?);
        }
        if let Some((slot, _)) = keys::decode_garbage(row) {
            self.uncount_garbage(slot, &Garbage::decode(value)?);
        }
        self.delete_row(row)
    }
}
