//! Reads of the keyspace on the caller's thread: one LevelDB read, no hop.
//!
//! A [`Reader`] is taken for one request, after the right to read was checked. Ownership of a slot and the group's
//! clock are those that the machine published after the last applied entry.

mod transactions;

pub use transactions::{Progress, ReadBudget};

use super::command::UploadName;
use super::keyspace::{GroupCounts, Keyspace, PartsPin, Published, awaiting, expired, next_part};
use super::shared::Shared;
use crate::cluster::slot_migration::SlotSet;
use crate::cluster::slots::slot;
use crate::cluster::view::{JsonBytes, ListPage, ListedKey};
use crate::error::{Error, ErrorCode, Result};
use crate::store::keys;
use crate::store::record::{self, ChunkLayout, Record};
use crate::store::state::{State, View, try_scan};
use bytes::Bytes;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A page of a list ends at so many bytes.
pub const PAGE_BYTES: usize = 1 << 20;
/// Bytes of a listed key besides key, content type and value, about.
const LISTED_BYTES: usize = 96;
/// A page ends after so many rows, also where most of them have expired.
const PAGE_ROWS: usize = 100_000;
/// A page also ends after scanning this many bytes of rows.
const PAGE_SCAN_BYTES: usize = 16 << 20;

/// How long a reader waits for a part that another member is asked for, and how often it looks.
const PATIENCE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(20);

/// A right to read, taken for one request.
pub struct Reader {
    pub(super) state: Arc<dyn State>,
    pub(super) published: Published,
    pub(super) shared: Arc<Shared<Keyspace>>,
    /// True if the group does not know yet which slots are its own.
    pub(super) awaits: bool,
}

/// A value in parts that somebody reads: none of them is removed meanwhile, as long as this member leads.
pub struct ValueParts {
    shared: Arc<Shared<Keyspace>>,
    slot: u16,
    parts: ChunkLayout,
    _pin: PartsPin,
}

impl ValueParts {
    /// Bytes of each part but the last, which may have less.
    pub fn length(&self) -> u32 {
        self.parts.chunk_size
    }

    /// Reads some bytes of a part, all of which is checked, in little memory. Blocks. Errors: as [`ValueParts::read`].
    pub fn read_piece(&self, number: u32, range: Range<usize>) -> Result<Bytes> {
        let row = keys::chunk(self.slot, self.parts.upload, number);
        let state = self.shared.applied_here()?.state;
        let _pin = state.value_log().pin();
        if let Some(value) = state.get(&row)?
            && let Ok(Some(piece)) = state.value_log().read_range(&row, &value, &range)
        {
            return Ok(piece.into());
        }
        let part = self.read(number)?;
        let short =
            || Error::new(ErrorCode::Corrupt, "a chunk is shorter than the value's metadata specifies");
        Ok(Bytes::copy_from_slice(part.get(range).ok_or_else(short)?))
    }

    /// Reads a part. Blocks, also until another member has given one that is damaged here.
    ///
    /// Errors: `ValueUnrecoverable` if nobody gives it; `Conflict` if it is gone, because the value was replaced where this member does not lead;
    /// `Closed`, `StorageFailure`.
    pub fn read(&self, number: u32) -> Result<Bytes> {
        let (row, began) = (keys::chunk(self.slot, self.parts.upload, number), Instant::now());
        loop {
            let state = self.shared.applied_here()?.state;
            match state.record_at(&row) {
                Ok(Some(record)) => return Ok(record.into_value()),
                Ok(None) => {
                    return Err(Error::new(
                        ErrorCode::Conflict,
                        "the value was replaced or deleted while it was being read",
                    ));
                }
                Err(error) if error.code().is_data_in_transit() && began.elapsed() < PATIENCE => {
                    drop(state);
                    std::thread::sleep(PAUSE);
                }
                Err(error) => {
                    if matches!(
                        error.code(),
                        ErrorCode::Corrupt | ErrorCode::StorageFailure | ErrorCode::Internal
                    ) {
                        self.shared.suffer(&state, &error);
                    }
                    return Err(error);
                }
            }
        }
    }
}

/// What a list asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListQuery {
    /// Only keys that begin with this.
    pub prefix: Vec<u8>,
    /// Only keys behind this one.
    pub after: Option<Vec<u8>>,
    /// At most so many keys, 1..=10000.
    pub limit: usize,
    /// With values.
    pub values: bool,
}

/// How many bytes `listed` counts for in a page.
pub fn weight(listed: &ListedKey) -> usize {
    let value = listed.value.as_ref().map_or(0, |value| value.0.len());
    LISTED_BYTES + listed.key.0.len() + listed.content_type.len() + value
}

impl Reader {
    /// False for a copy that is not there yet: it owns no slot.
    pub fn owns_slots(&self) -> bool {
        !self.published.slots.ranges().is_empty()
    }

    /// The record of `key`, unless it is absent or expired.
    ///
    /// Errors: `Moved` if the group does not own the key's slot, `Frozen` while that is about to change or has changed
    /// since this reader was taken, `Corrupt`, `StorageFailure`.
    pub fn get(&self, key: &[u8]) -> Result<Option<Record>> {
        self.check_adopted()?;
        let slot = slot(key);
        self.published.serves(slot)?;
        let found = self.stop_on_failure(self.look_up(key))?;
        self.check_unchanged().map(|()| found)
    }

    /// As [`Reader::get`]; if the value is in parts, these can be read as long as what comes with it is there.
    pub fn open(&self, key: &[u8]) -> Result<Option<(Record, Option<ValueParts>)>> {
        loop {
            let Some(record) = self.get(key)? else { return Ok(None) };
            let Some(parts) = record.meta.chunks else { return Ok(Some((record, None))) };
            let download = self.published.downloads.begin(parts.upload);
            // It may have been replaced just before.
            if self.get(key)?.is_some_and(|again| again.meta.chunks == Some(parts)) {
                let (shared, slot) = (self.shared.clone(), slot(key));
                return Ok(Some((record, Some(ValueParts { shared, slot, parts, _pin: download }))));
            }
        }
    }

    /// Which part comes next of an upload that is under way. Errors: as [`Reader::get`].
    pub fn next_part(&self, key: &[u8], upload: &UploadName) -> Result<Option<u32>> {
        self.check_adopted()?;
        self.published.serves(slot(key))?;
        let row = self.stop_on_failure(self.state.get(&keys::upload(slot(key), upload)))?;
        self.check_unchanged()?;
        row.map(|row| next_part(&row)).transpose()
    }

    fn check_adopted(&self) -> Result<()> {
        if self.awaits { Err(awaiting()) } else { Ok(()) }
    }

    /// What was read is right only if the group served it until then: whoever owns a slot next may change it, and what is
    /// left of it here is removed.
    fn check_unchanged(&self) -> Result<()> {
        match self.shared.shifts.load(Ordering::SeqCst) == self.published.shifts {
            true => Ok(()),
            false => Err(Error::new(ErrorCode::Migrating, "slot ownership changed during the read")
                .hint("retry in a moment")),
        }
    }

    fn look_up(&self, key: &[u8]) -> Result<Option<Record>> {
        let record = self.state.record(key)?;
        Ok(record.filter(|record| !expired(&record.meta, self.published.counters.clock)))
    }

    /// One page of keys in byte order; it ends at `limit` keys or 1 MiB, or after 100,000 rows or 16 MiB of rows: then `after` may be
    /// behind the last key, or stand there without any.
    ///
    /// Errors: `Frozen` while slots of the group are on their way or have changed hands since this reader was taken.
    pub fn list(&self, query: &ListQuery) -> Result<ListPage> {
        self.check_settled()?;
        let page = self.stop_on_failure(self.page(query))?;
        self.check_unchanged().map(|()| page)
    }

    /// All rows as of now, those of slots that are not the group's among them. Errors: as [`Reader::list`].
    pub(super) fn view(&self) -> Result<Arc<dyn View>> {
        self.check_settled()?;
        let view = self.stop_on_failure(self.state.view())?;
        self.check_unchanged().map(|()| view)
    }

    fn check_settled(&self) -> Result<()> {
        self.check_adopted()?;
        if self.published.migrations.freezes_any() {
            return Err(Error::new(ErrorCode::Migrating, "slots of this group are being migrated")
                .hint("retry in a moment"));
        }
        Ok(())
    }

    /// The number of keys in each Redis database. Reads no rows. Errors: `Frozen` if the group does not know
    /// its slots yet.
    pub fn count(&self) -> Result<GroupCounts> {
        self.check_adopted()?;
        Ok(GroupCounts { databases: self.published.databases, slots: self.slots(), gave_to: self.gave_to() })
    }

    /// The slots that the group owns: those that a page covers.
    pub fn slots(&self) -> SlotSet {
        self.published.slots.assigned_slots()
    }

    /// The group that slots were given to lately: it may own some that the routes do not show.
    pub fn gave_to(&self) -> Option<u32> {
        let out = self.published.migrations.outgoing.as_ref()?;
        let slot = out.slots.spans().first()?.first;
        self.published.migrations.given_to(slot)
    }

    /// A store that cannot be read is not served any further: the next key may be damaged without showing it.
    fn stop_on_failure<T>(&self, result: Result<T>) -> Result<T> {
        result.map_err(|error| {
            let is_broken =
                matches!(error.code(), ErrorCode::Corrupt | ErrorCode::StorageFailure | ErrorCode::Internal);
            if is_broken && !self.shared.suffer(&self.state, &error) {
                let replaced = || {
                    Error::new(ErrorCode::Repairing, "the replica was replaced by a snapshot during the read")
                        .hint("retry in a moment")
                };
                return self.shared.check_open().err().unwrap_or_else(replaced);
            }
            error
        })
    }

    fn page(&self, query: &ListQuery) -> Result<ListPage> {
        let (mut from, to) = keys::records_with_prefix(&query.prefix);
        if let Some(after) = &query.after {
            let mut behind = keys::record(after);
            behind.push(0);
            from = from.max(behind);
        }
        // Only who asks for their prefix sees the databases of the Redis protocol.
        let shown = match query.prefix.starts_with(&keys::DATABASE_MARKER) {
            true => vec![(from, to)],
            false => keys::database_ranges(0)
                .into_iter()
                .map(|(a, b)| (a.max(from.clone()), b.min(to.clone())))
                .collect(),
        };
        let mut page = ListPage::default();
        let (mut bytes, mut rows, mut scanned, mut ended) = (0, 0, 0, false);
        // Both ranges must show the same moment, or a page could contain half of a batch.
        let view = (shown.iter().filter(|(from, to)| from < to).count() > 1)
            .then(|| self.state.view())
            .transpose()?;
        for (from, to) in shown.into_iter().filter(|(from, to)| from < to) {
            try_scan(
                |visit| match &view {
                    Some(view) => view.scan(&from, &to, visit),
                    None => self.state.scan(&from, &to, visit),
                },
                |row, value| {
                    rows += 1;
                    scanned += row.len() + value.len();
                    ended = rows >= PAGE_ROWS || scanned >= PAGE_SCAN_BYTES;
                    let mut after = keys::record_key(row).map(|key| JsonBytes(key.to_vec()));
                    if let Some(listed) = self.listed(row, value, query.values)? {
                        let size = weight(&listed);
                        if page.keys.len() >= query.limit || (bytes > 0 && bytes + size > PAGE_BYTES) {
                            (ended, after) = (true, page.keys.last().map(|listed| listed.key.clone()));
                        } else {
                            bytes += size;
                            page.keys.push(listed);
                        }
                    }
                    if ended {
                        page.after = after;
                        return Ok(ControlFlow::Break(()));
                    }
                    Ok(ControlFlow::Continue(()))
                },
            )?;
            if ended {
                break;
            }
        }
        Ok(page)
    }

    /// A row as a listed key; `None` if it is expired or its slot is not owned.
    fn listed(&self, row: &[u8], value: &[u8], values: bool) -> Result<Option<ListedKey>> {
        let key =
            keys::record_key(row).ok_or_else(|| Error::new(ErrorCode::Corrupt, "a record row has no key"))?;
        let (meta, offset) = record::decode_meta(value)?;
        if expired(&meta, self.published.counters.clock) || self.published.slots.owner(slot(key)).is_none() {
            return Ok(None);
        }
        // A value in parts is not listed: it would fill pages by itself.
        let values = values && meta.chunks.is_none();
        let whole = if values { self.state.value_log().resolve(row, value)? } else { value.into() };
        if values {
            record::verify_checksum(&whole, &record::decode_meta(&whole)?.0, offset)?;
        }
        let body = &whole[offset..];
        Ok(Some(ListedKey {
            key: JsonBytes(key.to_vec()),
            version: meta.version,
            size: meta.size,
            modified: meta.modified,
            content_type: meta.content_type_and_encoding().0.to_owned(),
            value: values.then(|| JsonBytes(body.to_vec())),
        }))
    }
}
