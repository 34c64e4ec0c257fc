//! Reading and writing keys. A write keeps the counts, the expiry index and the chunks consistent with the
//! record.

use super::Txn;
use super::overlay::{Contents, MAX_COPIED_VALUE_BYTES};
use super::reclaim::garbage::{Dropped, Garbage};
use super::strings::blocks;
use crate::api::Condition;
use crate::api::slots::{slot, split_database};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode};
use crate::kv::model::entry::{Change, Removal};
use crate::kv::model::{
    ChunkedValue, CommandError, Failure, Key, KeyCount, NotifyFlags, Outcome, Pin, Reply, Value, ValueData,
    check_value_size,
};
use crate::store::keys::{self, RowKey};
use crate::store::record::{self, CHUNK_SIZE, ChunkLayout, Meta, Record, ValueType, checksum};
use bytes::{Buf as _, Bytes};
use std::ops::Range;

/// A row in the record format, whose value has not been read or verified yet.
#[derive(Debug, Clone)]
pub struct Stored {
    pub meta: Meta,
    body: Body,
    /// Whether the chunks or elements remain when this record is replaced or deleted.
    keeps_rows: bool,
}

impl Stored {
    fn new(meta: Meta, body: Body) -> Stored {
        Stored { meta, body, keeps_rows: false }
    }

    /// Decodes the contents of `row`, in the form in which the store returns them.
    #[inline]
    pub fn decode(row: &[u8], mut encoded: Bytes) -> Result<Stored, Failure> {
        let (mut meta, offset) = record::decode_meta(&encoded)?;
        let body = if std::mem::take(&mut meta.indirect) {
            Body::Indirect { row: row.to_vec(), record: encoded }
        } else if meta.chunks.is_some() {
            Body::Inline(Blob::default())
        } else {
            encoded.advance(offset);
            Body::Inline(Blob(encoded))
        };
        Ok(Stored::new(meta, body))
    }
}

#[derive(Debug, Clone)]
enum Body {
    /// The value itself. Empty for a chunked record.
    Inline(Blob),
    /// A pointer into the value log. `row` is the row of the applied state that holds the same pointer.
    Indirect { row: Vec<u8>, record: Bytes },
}

/// A key and its record, as found by [`Txn::lookup`]. A write to the key invalidates it.
#[derive(Debug, Clone)]
pub struct KeyEntry<'k> {
    key: &'k Key,
    row: RowKey,
    /// The record, even if it has expired or is dead.
    stored: Option<Stored>,
    /// Whether the record has expired or is dead.
    is_hidden: bool,
}

impl<'k> KeyEntry<'k> {
    pub fn key(&self) -> &'k Key {
        self.key
    }

    /// The metadata, unless the key is absent or has expired.
    pub fn meta(&self) -> Option<&Meta> {
        self.live().map(|stored| &stored.meta)
    }

    pub fn exists(&self) -> bool {
        self.live().is_some()
    }

    pub fn version(&self) -> Option<u64> {
        self.meta().map(|meta| meta.version)
    }

    pub fn expires(&self) -> Option<u64> {
        self.meta()?.expires
    }

    /// The size of the value, or 0 if there is none.
    pub fn size(&self) -> u64 {
        self.meta().map_or(0, |meta| meta.size)
    }

    pub fn satisfies(&self, condition: Condition) -> bool {
        match condition {
            Condition::Any => true,
            Condition::Absent => !self.exists(),
            Condition::Exists => self.exists(),
            Condition::Version(version) => self.version() == Some(version),
        }
    }

    /// The metadata of the record, even if it has expired.
    pub fn stored_meta(&self) -> Option<&Meta> {
        self.stored.as_ref().map(|stored| &stored.meta)
    }

    pub fn slot(&self) -> u16 {
        self.key.slot()
    }

    /// Whether the key exists and is not a string.
    pub fn is_other_than_string(&self) -> bool {
        self.meta().is_some_and(|meta| !meta.value_type.is_string())
    }

    /// Returns the value stored in a collection's header, after verifying its checksum.
    pub fn collection_state(&self) -> Result<&Blob, Failure> {
        match self.live() {
            Some(Stored { meta, body: Body::Inline(state), .. }) if checksum(state) == meta.checksum => {
                Ok(state)
            }
            _ => {
                Err(Error::new(ErrorCode::Corrupt, "a collection header does not match its checksum").into())
            }
        }
    }

    /// Makes the caller responsible for releasing the chunks or elements.
    pub fn keep_rows(&mut self) {
        if let Some(stored) = &mut self.stored {
            stored.keeps_rows = true;
        }
    }

    fn live(&self) -> Option<&Stored> {
        if self.is_hidden { None } else { self.stored.as_ref() }
    }
}

/// Whether a record has expired at the time `clock`.
pub fn is_expired(meta: &Meta, clock: u64) -> bool {
    meta.ends_at().is_some_and(|time| time <= clock)
}

impl Txn<'_> {
    /// Returns whether a record is dead or has expired. If the log does not show the expiry yet, it will have to.
    #[inline]
    pub fn is_hidden(&self, key: &[u8], meta: &Meta) -> bool {
        if self.control().is_dead(key, meta) {
            return true;
        }
        let expired = is_expired(meta, self.now()) && self.held_lock.is_none();
        if expired && !is_expired(meta, self.logged_clock()) {
            self.environment.saw_unlogged_expiry.set(true);
        }
        expired
    }

    /// Returns whether setting the expiry time `time` deletes a key or a field. Nothing expires for the
    /// holder of a lock.
    pub fn is_past(&self, time: u64) -> bool {
        time <= self.now() && self.held_lock.is_none()
    }

    /// Returns whether `entry` is absent, and is known to have been so since the group had this `version`.
    pub fn is_absent_since(&self, entry: &KeyEntry<'_>, version: u64) -> Result<bool, Failure> {
        let deletions = self.deletions.as_ref().ok_or(Failure::NeedsLog)?;
        // A record that had already expired by then does not count as a change.
        Ok(!entry.exists()
            && entry.stored_meta().is_none_or(|meta| meta.version <= version)
            && !deletions.may_have_existed_since(entry.key, version))
    }

    /// Looks up a key, after checking that the caller may use it and that the group serves it.
    #[inline]
    pub fn lookup<'k>(&mut self, key: &'k Key) -> Result<KeyEntry<'k>, Failure> {
        self.check_access(key)?;
        let row = keys::record_inline(key);
        let stored = self.load(&row)?;
        let is_hidden = stored.as_ref().is_some_and(|stored| self.is_hidden(key, &stored.meta));
        if let Some(last) = &mut self.last_counted
            && std::mem::replace(last, key.as_ptr().addr()) != key.as_ptr().addr()
        {
            self.budget.count_lookup(stored.is_some() && !is_hidden);
            if self.environment.applied.evictor.is_active() && stored.is_some() {
                self.remember_read(key);
            }
        }
        Ok(KeyEntry { key, row, stored, is_hidden })
    }

    /// Like [`Txn::lookup`], for the `record` that a scan has found, and without an access check.
    pub fn scanned_entry<'k>(&self, key: &'k Key, record: &[u8]) -> Result<KeyEntry<'k>, Failure> {
        let row = keys::record_inline(key);
        let stored = Stored::decode(&row, Bytes::copy_from_slice(record))?;
        Ok(KeyEntry { key, row, is_hidden: self.is_hidden(key, &stored.meta), stored: Some(stored) })
    }

    /// Like [`Txn::lookup`], but fails if the key exists and is not a string.
    #[inline]
    pub fn lookup_string<'k>(&mut self, key: &'k Key) -> Result<KeyEntry<'k>, Failure> {
        let entry = self.lookup(key)?;
        if entry.is_other_than_string() { Err(CommandError::WRONG_TYPE.into()) } else { Ok(entry) }
    }

    /// Reads a record or chunk row.
    pub fn load(&self, row: &[u8]) -> Result<Option<Stored>, Failure> {
        self.budget.charge_row()?;
        let with_value = |header, value: Blob| {
            let meta = Meta { size: value.len() as u64, ..record::decode_meta(header)?.0 };
            Ok(Some(Stored::new(meta, Body::Inline(value))))
        };
        let (row, encoded) = match self.overlay.get(row) {
            None => match self.view().get_shared(row)? {
                Some(encoded) => (row, encoded),
                None => return Ok(None),
            },
            Some(Contents::Deleted) => return Ok(None),
            Some(Contents::Row(encoded)) => (row, Bytes::copy_from_slice(encoded)),
            Some(Contents::Link { source, record, .. }) => (source, Bytes::copy_from_slice(record)),
            Some(Contents::Value { header, value }) => return with_value(header, value.to_vec().into()),
            Some(Contents::LargeValue { header, value }) => return with_value(header, value.clone()),
        };
        Stored::decode(row, encoded).map(Some)
    }

    /// Reads and verifies the value of a record that is not chunked.
    fn read_body(&self, meta: &Meta, body: Body) -> Result<Blob, Failure> {
        self.budget.charge_work(meta.size)?;
        match body {
            Body::Inline(value) if checksum(&value) == meta.checksum => Ok(value),
            Body::Inline(_) => {
                Err(Error::new(ErrorCode::Corrupt, "a stored value does not match its checksum").into())
            }
            Body::Indirect { row, record } => {
                let resolved = self.view().resolve(&row, &record)?;
                Ok(Blob(Record::decode_unverified(resolved.into_owned())?.into_value()))
            }
        }
    }

    /// Like [`Txn::read_body`], for a range within the value.
    fn read_body_range(&self, meta: &Meta, body: &Body, range: Range<usize>) -> Result<Blob, Failure> {
        if range.len() as u64 == meta.size {
            return self.read_body(meta, body.clone());
        }
        if let Body::Indirect { row, record } = body {
            // The first range of a value reads all of it, which only the time limit accounts for.
            self.budget.check_time()?;
            self.budget.charge_work(range.len() as u64)?;
            if let Some(bytes) = self.view().value_log().read_range(row, record, &range) {
                return Ok(bytes.into());
            }
        }
        // A slice would keep the whole value in memory.
        let value = self.read_body(meta, body.clone())?;
        Ok(value.get(range).ok_or_else(missing_part)?.to_vec().into())
    }

    /// Reads the value of a row in the record format. The row must exist, and must not be the chunked record of a key.
    pub fn load_row_value(&self, row: &[u8]) -> Result<Blob, Failure> {
        let Stored { meta, body, .. } = self.load(row)?.ok_or_else(missing_part)?;
        match meta.chunks {
            Some(layout) => {
                self.read_chunks(keys::decode_slot(row).ok_or_else(missing_part)?, layout, 0..meta.size)
            }
            None => self.read_body(&meta, body),
        }
    }

    /// Copies a row that holds a part of a value, but not its chunks. If that part is in the value log, only
    /// its location is logged.
    pub fn copy_value(&mut self, from: &[u8], to: &[u8]) -> Result<(), Failure> {
        let Stored { meta, body, .. } = self.load(from)?.ok_or_else(missing_part)?;
        match body {
            Body::Inline(_) if meta.chunks.is_some() => self.put(to, &record::encode(&meta, &[])),
            Body::Inline(value) => self.put_value(to, &meta, value),
            Body::Indirect { row, record } => {
                let header = record::encode(&meta, &[]);
                self.write(
                    to,
                    Contents::Link { header: &header, source: &row, record: &link(&header, &row, &record)? },
                    None,
                )
            }
        }
    }

    /// Reads a whole value into memory. The value of an absent key is empty.
    pub fn read_value(&self, entry: &KeyEntry<'_>) -> Result<Blob, Failure> {
        match entry.live() {
            Some(Stored { meta, body, .. }) if meta.chunks.is_none() && meta.collection.is_none() => {
                self.read_body(meta, body.clone())
            }
            _ => self.read_range(entry, 0..entry.size()),
        }
    }

    /// Reads `range` of a value. The range must lie within the value.
    pub fn read_range(&self, entry: &KeyEntry<'_>, range: Range<u64>) -> Result<Blob, Failure> {
        if range.is_empty() {
            return Ok(Blob::default());
        }
        let Some(Stored { meta, body, .. }) = entry.live() else {
            return Ok(Blob::default());
        };
        if blocks::is_block_string(entry) {
            return blocks::read(self, entry, range);
        }
        let Some(layout) = meta.chunks else {
            return self.read_body_range(meta, body, range.start as usize..range.end as usize);
        };
        self.read_chunks(entry.slot(), layout, range)
    }

    /// Reads `range` of a chunked value. The range must lie within the value.
    fn read_chunks(&self, slot: u16, layout: ChunkLayout, range: Range<u64>) -> Result<Blob, Failure> {
        self.check_work(range.end - range.start)?;
        let chunk_size = u64::from(layout.chunk_size);
        let mut bytes = Vec::with_capacity((range.end - range.start) as usize);
        for number in range.start / chunk_size..range.end.div_ceil(chunk_size) {
            let row = keys::chunk(slot, layout.upload, number as u32);
            let Stored { meta, body, .. } = self.load(&row)?.ok_or_else(missing_part)?;
            let within = |offset: u64| offset.saturating_sub(number * chunk_size).min(meta.size) as usize;
            bytes.extend_from_slice(&self.read_body_range(
                &meta,
                &body,
                within(range.start)..within(range.end),
            )?);
        }
        Ok(bytes.into())
    }

    /// Returns a copy of `outcome` that holds the bytes of its chunked values.
    pub fn inline_values(&self, outcome: &Outcome) -> Result<Outcome, Failure> {
        let mut outcome = outcome.clone();
        let mut result = Ok(());
        outcome.for_each_value(&mut |data| {
            if let (ValueData::Chunked(value), Ok(())) = (&*data, &result) {
                let bytes = self.read_chunks(value.slot, value.layout, 0..value.size);
                result = bytes.map(|bytes| *data = ValueData::Inline(bytes));
            }
        });
        result.map(|()| outcome)
    }

    /// Reads the value of a key that a listing has found, without an access check and even if it has expired.
    pub fn read_listed(&self, key: &Key) -> Result<Blob, Failure> {
        let row = keys::record_inline(key);
        self.read_value(&KeyEntry { key, stored: self.load(&row)?, row, is_hidden: false })
    }

    /// Whether the key exists and has the value `expected`.
    pub fn value_equals(&self, entry: &KeyEntry<'_>, expected: &[u8]) -> Result<bool, Failure> {
        Ok(entry.exists() && entry.size() == expected.len() as u64 && *self.read_value(entry)? == *expected)
    }

    /// Like [`Txn::value_reply`], but omits the metadata if the value is stored in one row.
    #[inline]
    pub fn bytes_reply(&mut self, entry: KeyEntry<'_>) -> Result<Reply, Failure> {
        match entry.stored {
            Some(Stored { meta: ref meta @ Meta { chunks: None, collection: None, .. }, body, .. })
                if !entry.is_hidden =>
            {
                self.charge_reply(meta.size)?;
                self.read_body(meta, body).map(Reply::Bytes)
            }
            _ => self.value_reply(entry),
        }
    }

    /// Returns the value of a key as a reply, or nil. A chunked value is pinned instead of read.
    pub fn value_reply(&mut self, entry: KeyEntry<'_>) -> Result<Reply, Failure> {
        if self.inlines_values && entry.meta().is_some_and(|meta| meta.chunks.is_some()) {
            self.charge_reply(entry.size())?;
            return self.read_value(&entry).map(Reply::Bytes);
        }
        if blocks::is_block_string(&entry) {
            return blocks::value_reply(self, &entry, 0..entry.size());
        }
        if entry.is_hidden {
            return Ok(Reply::Nil);
        }
        let Some(Stored { meta, body, .. }) = entry.stored else {
            return Ok(Reply::Nil);
        };
        let Some(layout) = meta.chunks else {
            self.charge_reply(meta.size)?;
            let value = self.read_body(&meta, body)?;
            return Ok(self.describe(meta, ValueData::Inline(value)));
        };
        let slot = entry.key.slot();
        let guard = Some(self.environment.applied.pins.pin(slot, layout.upload, self.counters().version)?);
        let value = ChunkedValue { slot, layout, size: meta.size, pin: Pin { guard, lease: None } };
        // Chunks are streamed, so they take no memory.
        Ok(self.describe(meta, ValueData::Chunked(value)))
    }

    pub fn describe(&self, meta: Meta, data: ValueData) -> Reply {
        let ttl_ms = if self.environment.stale {
            None
        } else {
            meta.expires.map(|time| time.saturating_sub(self.now()))
        };
        Reply::Value(Box::new(Value { meta, ttl_ms, data }))
    }

    /// Stores a value and returns its version. `meta` supplies the expiry time, checksum and content type.
    pub fn store(&mut self, entry: &KeyEntry<'_>, mut meta: Meta, value: Blob) -> Result<u64, Failure> {
        check_value_size(value.len() as u64, self.config().max_value)?;
        self.require_disk_space();
        meta.size = value.len() as u64;
        meta.chunks = None;
        if value.len() <= CHUNK_SIZE {
            return self.replace(entry, meta, Body::Inline(value), Change::Set);
        }
        // The chunks use the record's upcoming version as their upload number.
        let layout = self.put_chunks(entry.slot(), self.counters().version + 1, &value)?;
        self.store_chunked(entry, Meta { chunks: Some(layout), ..meta })
    }

    /// Writes `value` as the chunks of `upload`.
    pub(super) fn put_chunks(
        &mut self,
        slot: u16,
        upload: u64,
        value: &Blob,
    ) -> Result<ChunkLayout, Failure> {
        for (number, chunk) in (0..).zip(value.chunks(CHUNK_SIZE)) {
            let meta = Meta { checksum: checksum(chunk), ..Meta::default() };
            self.put_value(&keys::chunk(slot, upload, number), &meta, Blob(value.0.slice_ref(chunk)))?;
        }
        Ok(ChunkLayout { upload, chunk_size: CHUNK_SIZE as u32 })
    }

    /// Copies the chunks of a value of `size` bytes from a slot to another slot and upload.
    pub(super) fn copy_chunks(
        &mut self,
        (from, layout): (u16, ChunkLayout),
        (to, upload): (u16, u64),
        size: u64,
    ) -> Result<ChunkLayout, Failure> {
        for number in 0..layout.count(size) {
            self.copy_value(&keys::chunk(from, layout.upload, number), &keys::chunk(to, upload, number))?;
        }
        Ok(ChunkLayout { upload, ..layout })
    }

    /// Stores a record for chunks that already exist, and returns its version.
    pub fn store_chunked(&mut self, entry: &KeyEntry<'_>, meta: Meta) -> Result<u64, Failure> {
        self.replace(entry, meta, Body::Inline(Blob::default()), Change::Set)
    }

    /// Stores the header of a collection, and returns its version.
    pub fn store_header(
        &mut self,
        entry: &KeyEntry<'_>,
        mut meta: Meta,
        header: &[u8],
        change: Change,
    ) -> Result<u64, Failure> {
        self.prepare_replacement(entry, &mut meta)?;
        self.budget.charge_work(header.len() as u64)?;
        self.write_record(entry, Contents::Row(&record::encode(&meta, header)), change)?;
        Ok(meta.version)
    }

    /// Changes the expiry time of a key, if it exists. If the time is in the past, the key is deleted.
    pub fn set_expiry(&mut self, entry: &KeyEntry<'_>, expires: Option<u64>) -> Result<(), Failure> {
        let Some(Stored { meta, body, .. }) = entry.live().cloned() else { return Ok(()) };
        if expires.is_some_and(|time| self.is_past(time)) {
            return self.delete(entry, Change::Delete).map(drop);
        }
        let expires = expires.map(|time| time.max(self.now()));
        let mut entry = entry.clone();
        entry.keep_rows();
        self.replace(&entry, Meta { expires, ..meta }, body, Change::TtlChanged)?;
        self.notify(NotifyFlags::GENERIC, if expires.is_some() { "expire" } else { "persist" }, entry.key)
    }

    /// Copies an existing key to a different one.
    pub fn copy(&mut self, source: &KeyEntry<'_>, destination: &KeyEntry<'_>) -> Result<(), Failure> {
        // The copy may share the stored value, but a Raft snapshot or a migration sends it once per key.
        if source.meta().is_some_and(|meta| meta.collection.is_none()) {
            self.budget.charge_work(source.size())?;
        }
        self.require_disk_space();
        self.duplicate(source, destination, Change::Replaced)
    }

    /// Moves an existing key to a different one.
    pub fn rename(&mut self, source: &KeyEntry<'_>, destination: &KeyEntry<'_>) -> Result<(), Failure> {
        match source.live().cloned() {
            // Within a slot, chunks and members can change owner without being rewritten.
            Some(Stored { meta, body, .. })
                if (meta.chunks.is_some() || meta.collection.is_some())
                    && source.slot() == destination.slot() =>
            {
                self.check_lock(source.key)?;
                self.remove_record(source.key, &meta, Some(Change::RenamedFrom))?;
                self.replace(destination, meta, body, Change::Replaced).map(drop)
            }
            _ => {
                self.duplicate(source, destination, Change::Replaced).map_err(|failure| match failure {
                    Failure::Abort(error) if error.code() == ErrorCode::RequestTooLarge => {
                        Failure::Abort(error.hint(
                            "RENAME copies nothing if the keys share a {hash tag}, or are in \
                            databases 1 to 254",
                        ))
                    }
                    failure => failure,
                })?;
                self.delete(source, Change::RenamedFrom).map(drop)
            }
        }
    }

    fn duplicate(
        &mut self,
        source: &KeyEntry<'_>,
        destination: &KeyEntry<'_>,
        change: Change,
    ) -> Result<(), Failure> {
        let Some(Stored { mut meta, mut body, .. }) = source.live().cloned() else { return Ok(()) };
        let slots @ (from, to) = (source.slot(), destination.slot());
        if meta.collection.is_some() {
            let header = self.copy_collection(&meta, source.collection_state()?, slots)?;
            meta.checksum = checksum(&header);
            body = Body::Inline(header);
        } else if let Some(layout) = &mut meta.chunks {
            // The chunks use the record's upcoming version as their upload number.
            *layout = self.copy_chunks((from, *layout), (to, self.counters().version + 1), meta.size)?;
        }
        self.replace(destination, meta, body, change).map(drop)
    }

    /// Deletes a key. Returns whether it existed.
    pub fn delete(&mut self, entry: &KeyEntry<'_>, change: Change) -> Result<bool, Failure> {
        if change == Change::Delete && !entry.exists() {
            self.withdraw(entry.key, None);
        }
        if let Some(stored) = &entry.stored {
            self.delete_record(entry.key, stored, if entry.is_hidden { Change::Expired } else { change })?;
        }
        Ok(entry.exists())
    }

    /// Deletes a record and releases its chunks or members. A dead record goes without an event, and despite any lock.
    pub fn delete_record(&mut self, key: &[u8], stored: &Stored, change: Change) -> Result<(), Failure> {
        self.next_version();
        if self.control().is_dead(key, &stored.meta) {
            // A client may be watching the key since before it was created.
            if let Some(deletions) = &mut self.deletions {
                deletions.record(key, stored.meta.version);
            }
            self.release_parts(key, stored)?;
            return self.remove_record(key, &stored.meta, None);
        }
        self.check_lock(key)?;
        self.release_parts(key, stored)?;
        if change == Change::Expired {
            self.record_expiry(key, &stored.meta)?;
        } else if matches!(change, Change::Delete | Change::Emptied) {
            self.notify(NotifyFlags::GENERIC, "del", key)?;
        } else if change == Change::Evicted {
            self.count_for_database(split_database(key).0, KeyCount { evicted: 1, ..KeyCount::default() });
            self.notify(NotifyFlags::EVICTED, "evicted", key)?;
        }
        self.remove_record(key, &stored.meta, Some(change))
    }

    fn record_expiry(&mut self, key: &[u8], meta: &Meta) -> Result<(), Failure> {
        if meta.ends_at() == meta.expires {
            self.count_for_database(split_database(key).0, KeyCount { expired: 1, ..KeyCount::default() });
            return self.notify(NotifyFlags::EXPIRED, "expired", key);
        }
        self.notify(NotifyFlags::HASH, "hexpired", key)?;
        self.notify(NotifyFlags::GENERIC, "del", key)
    }

    /// Deletes a record, but not its chunks or members.
    pub fn remove_record(&mut self, key: &[u8], meta: &Meta, change: Option<Change>) -> Result<(), Failure> {
        if change.is_some()
            && let Some(deletions) = &mut self.deletions
        {
            deletions.record(key, meta.version);
        }
        self.update_indexes(key, Some(meta), None)?;
        // A rename within a slot allocates its version afterwards.
        let value_type = meta.value_type;
        let version = self.counters().version.max(meta.version + 1);
        let cause = change.map(|change| match change {
            Change::Expired => Removal::Expired,
            Change::Evicted => Removal::Evicted,
            Change::Emptied => Removal::Emptied,
            _ => Removal::Deleted,
        });
        let change = cause.map(|cause| Change::Removed { cause, value_type, version });
        self.write(&keys::record(key), Contents::Deleted, change)
    }

    /// Writes the record of `entry` with a new version, and returns that version.
    fn replace(
        &mut self,
        entry: &KeyEntry<'_>,
        mut meta: Meta,
        body: Body,
        change: Change,
    ) -> Result<u64, Failure> {
        if meta.collection.is_some()
            && let Body::Inline(header) = &body
        {
            return self.store_header(entry, meta, header, change);
        }
        self.prepare_replacement(entry, &mut meta)?;

        // Write the record, with its value or a link to it.
        let header = record::encode(&meta, &[]);
        let assembled;
        let contents = match &body {
            Body::Inline(_) if meta.chunks.is_some() => Contents::Row(&header),
            Body::Inline(value) => {
                // No data is copied if this batch already wrote the value and only its metadata changes.
                let is_shared = value.len() > MAX_COPIED_VALUE_BYTES
                    && matches!(self.overlay.get(&entry.row),
                        Some(Contents::LargeValue { value: old, .. }) if std::ptr::eq(&old[..], &value[..]));
                self.budget.charge_work(if is_shared { 0 } else { value.len() as u64 })?;
                Contents::of_value(&header, value)
            }
            Body::Indirect { row, record } => {
                assembled = link(&header, row, record)?;
                Contents::Link { header: &header, source: row, record: &assembled }
            }
        };
        let is_link = matches!(contents, Contents::Link { .. });
        let change = if is_link { Change::Linked { size: meta.size } } else { change };
        self.write_record(entry, contents, change)?;
        Ok(meta.version)
    }

    /// Gives `meta` a new version, and does the bookkeeping for replacing the record of `entry` with it.
    #[inline(always)]
    fn prepare_replacement(&mut self, entry: &KeyEntry<'_>, meta: &mut Meta) -> Result<(), Failure> {
        self.check_lock(entry.key)?;
        meta.version = self.next_version();
        meta.modified = self.wall_clock();
        if meta.value_type == ValueType::Stream
            && !(self.spares_watchers && entry.exists())
            && let Some(deletions) = &mut self.deletions
        {
            deletions.record(entry.key, meta.version);
        }
        if let Some(fields) = &mut meta.field_expiry {
            // An earlier time could lie before the cursor of the expiry scan.
            fields.first = fields.first.max(self.now());
        }

        // Release what the old record refers to, and update the counts and the expiry index.
        if let Some(old) = &entry.stored {
            self.release_parts(entry.key, old)?;
        }
        if entry.is_hidden
            && let Some(old) = entry.stored_meta()
            && !self.control().is_dead(entry.key, old)
        {
            self.record_expiry(entry.key, old)?;
        }
        if !entry.exists() {
            entry.key.check_length()?;
            self.notify(NotifyFlags::NEW, "new", entry.key)?;
        }
        self.update_indexes(entry.key, entry.stored_meta(), Some(meta))
    }

    #[inline]
    fn write_record(
        &mut self,
        entry: &KeyEntry<'_>,
        contents: Contents<'_>,
        change: Change,
    ) -> Result<(), Failure> {
        let change = if entry.exists() { change } else { change.as_creation() };
        self.write(&entry.row, contents, Some(change))
    }

    /// Releases the chunks or elements of a record. The caller must have just allocated a version.
    #[inline]
    fn release_parts(
        &mut self,
        key: &[u8],
        Stored { meta, body, keeps_rows }: &Stored,
    ) -> Result<(), Failure> {
        if *keeps_rows {
            return Ok(());
        }
        match (meta.chunks, meta.collection, body) {
            (Some(layout), ..) => {
                let end = layout.count(meta.size);
                let rows = Dropped::Chunks { next: 0, end, unreferenced_since: self.counters().version };
                self.add_garbage(
                    (slot(key), layout.upload),
                    &Garbage { bytes: meta.size, compact: false, rows },
                )
            }
            (None, Some(_), Body::Inline(header)) => self.release_collection(slot(key), meta, header),
            (None, ..) => Ok(()),
        }
    }

    /// Updates the counts and the expiry index for a record that changes from `old` to `new`.
    pub fn update_indexes(
        &mut self,
        key: &[u8],
        old: Option<&Meta>,
        new: Option<&Meta>,
    ) -> Result<(), Failure> {
        let count = |meta: Option<&Meta>| {
            meta.map_or_else(KeyCount::default, |meta| {
                KeyCount::of_record(key, meta, self.control().is_dead(key, meta))
            })
        };
        let delta = count(new) - count(old);
        let bytes = |meta: Option<&Meta>| meta.map_or(0, |meta| key.len() as u64 + meta.stored_size());
        let was_due = old.and_then(Meta::due_at);
        let due = new.and_then(Meta::due_at);
        let counters = self.counters_mut();
        counters.keys = counters.keys.saturating_add_signed(delta.keys + delta.dead);
        counters.expiring =
            (counters.expiring + u64::from(due.is_some())).saturating_sub(was_due.is_some().into());
        counters.bytes = (counters.bytes + bytes(new)).saturating_sub(bytes(old));
        if delta != delta.of_database() {
            self.overlay.count_deltas.push((slot(key), delta));
        } else if delta.bytes != 0 || delta.dead != 0 {
            // Sizes are kept by database, so the key need not be hashed.
            self.count_for_database(split_database(key).0, delta);
        }
        if was_due != due {
            if let Some(time) = was_due {
                self.delete_row(&keys::expiry(time, key))?;
            }
            if let Some(time) = due {
                self.put(&keys::expiry(time, key), &[])?;
            }
        }
        Ok(())
    }
}

fn missing_part() -> Error {
    Error::new(ErrorCode::ValueUnrecoverable, "a part of the value is missing")
}

/// Returns a record with `header` that points to the same value as the indirect `record` of `row`.
fn link(header: &[u8], row: &[u8], record: &[u8]) -> Result<Vec<u8>, Failure> {
    let malformed = || Error::new(ErrorCode::Corrupt, "a stored record is malformed");
    let (pointer, _, length) = record::row_pointer(row, record).ok_or_else(malformed)?;
    Ok(record::encode_indirect(header, pointer, length))
}

/// Stores a value without a content type. `expires` is a timestamp on the group clock.
pub fn store_plain(
    txn: &mut Txn<'_>,
    entry: &KeyEntry<'_>,
    value: Blob,
    expires: Option<u64>,
) -> Result<(), Failure> {
    txn.store(entry, Meta { expires, checksum: checksum(&value), ..Meta::default() }, value).map(drop)
}
