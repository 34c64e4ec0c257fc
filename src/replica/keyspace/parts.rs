//! Long values come in parts. Each part is a command with a row of its own, under an upload that its client names; the last command
//! makes them a value. So files are replicated, copied, moved and verified by the code that serves small values.
//!
//! One row per upload says which part is next. A few parts may come before those that are before them, because several are sent at a
//! time. What becomes of nothing (a value that was replaced or removed, an upload that ended or was forgotten) is noted as garbage in
//! the same batch, and swept some thousand parts at a time, but not while this leader sends it to somebody ([`Downloads`]).

use super::{Keyspace, holds, quotas};
use crate::cluster::slots::slot;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::blob::Blob;
use crate::replica::changes::Changes;
use crate::replica::command::{FinishUpload, Put, PutPart, Reply, UploadName};
use crate::replica::tenant::Tenant;
use crate::store::keys;
use crate::store::record::{ChunkLayout, Meta, Record};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};

/// So many parts may come before one that is before them.
pub const AHEAD: u32 = 16;
/// An upload of which nothing comes is forgotten after so long, in milliseconds of the group's clock.
pub const KEEP_MS: u64 = 60 * 60 * 1000;
/// Maximum number of uploads that one sweep checks for expiry.
const SWEPT_UPLOADS: usize = 4096;
/// A sweep removes at most so many parts.
const SWEPT: u32 = 4000;

/// The name of an upload as it is stored: that which its client gave belongs to one key.
pub fn upload_name(key: &[u8], name: &str) -> UploadName {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&(key.len() as u64).to_be_bytes()).update(key).update(name.as_bytes());
    let mut short = [0; 16];
    hasher.finalize_xof().fill(&mut short);
    short
}

/// An upload under way.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Upload {
    /// The number under which its parts are stored.
    number: u64,
    /// When it is forgotten, by the group's clock.
    pub(super) expires: u64,
    /// The next part that is missing, and how many bytes the parts before it have.
    next: u32,
    size: u64,
    /// CRC-32 of these bytes.
    checksum: u32,
    /// The length of a part: that of the first one.
    length: u32,
    /// True if a part that is not the last one has another length.
    broken: bool,
    /// Parts that came before one that is before them, in order.
    ahead: Vec<Came>,
}

/// A part that came.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Came {
    number: u32,
    length: u32,
    checksum: u32,
}

/// Parts of which no value is made any more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Garbage {
    /// Above every version at which somebody may have found the value.
    noted: u64,
    /// The first part that is left, and the number behind the last one.
    next: u32,
    end: u32,
    /// Bytes of what is left, about.
    bytes: u64,
}

fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    postcard::to_allocvec(value)
        .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode an upload record").cause(error))
}

fn decode<'a, T: Deserialize<'a>>(row: &'a [u8]) -> Result<T> {
    postcard::from_bytes(row)
        .map_err(|error| Error::new(ErrorCode::Corrupt, "cannot decode an upload record").cause(error))
}

impl Upload {
    /// Reads the row of an upload.
    pub(super) fn decode(row: &[u8]) -> Result<Upload> {
        decode(row)
    }

    /// True if this part is there.
    fn has(&self, number: u32) -> bool {
        number < self.next || self.ahead.iter().any(|came| came.number == number)
    }

    /// Takes a part that is not there.
    fn take(&mut self, came: Came) {
        let place = self.ahead.partition_point(|other| other.number < came.number);
        self.ahead.insert(place, came);
        while self.ahead.first().is_some_and(|came| came.number == self.next) {
            let Came { number, length, checksum } = self.ahead.remove(0);
            if number == 0 {
                self.length = length;
            }
            self.broken |= self.size != u64::from(number) * u64::from(self.length) || length > self.length;
            let mut sum = crc32fast::Hasher::new_with_initial_len(self.checksum, self.size);
            sum.combine(&crc32fast::Hasher::new_with_initial_len(checksum, length.into()));
            self.checksum = sum.finalize();
            self.size += u64::from(length);
            self.next += 1;
        }
    }

    fn bytes(&self) -> u64 {
        self.size + self.ahead.iter().map(|came| u64::from(came.length)).sum::<u64>()
    }
}

/// Which part of an upload comes next, as its row says.
pub fn next_part(row: &[u8]) -> Result<u32> {
    Ok(Upload::decode(row)?.next)
}

/// Bytes of parts that belong to no value, as the row of an upload or of garbage says; none for any other row.
pub(super) fn loose_bytes(row: &[u8], value: &[u8]) -> Result<Option<u64>> {
    Ok(if keys::is_upload(row) {
        Some(Upload::decode(value)?.bytes())
    } else if keys::decode_garbage(row).is_some() {
        Some(decode::<Garbage>(value)?.bytes)
    } else {
        None
    })
}

/// An upload as it is in a group whose clock is ahead or behind.
pub(super) fn in_time(value: &[u8], time: impl Fn(u64) -> u64) -> Result<Vec<u8>> {
    let upload = Upload::decode(value)?;
    encode(&Upload { expires: time(upload.expires), ..upload })
}

/// The next `limit` of `rows` for a sweep. Successive sweeps cycle through all rows, so that those which must stay (live uploads,
/// garbage that is being downloaded) cannot hide the ones after them.
fn next_rows(changes: &mut Changes<'_>, rows: keys::RowRange, limit: usize) -> Result<Vec<Vec<u8>>> {
    let cursor_row = keys::sweep_cursor(rows);
    let cursor = changes.get(&cursor_row)?;
    let found = changes.first_rows(cursor.as_deref().unwrap_or(rows.0), rows.1, limit)?;
    match found.last().filter(|_| found.len() >= limit) {
        Some(last) => changes.put(cursor_row, last.clone()),
        None if cursor.is_some() => changes.delete(cursor_row),
        None => {}
    }
    Ok(found)
}

/// The uploads whose parts somebody is sent by this member; they are not removed meanwhile.
#[derive(Debug, Default)]
pub struct Downloads(Mutex<HashMap<u64, Weak<()>>>);

/// Keeps the parts of an upload until it is dropped.
pub type PartsPin = Arc<()>;

impl Downloads {
    /// The parts of `upload` stay until what is returned is dropped. Whoever asks reads the record again: its parts may have become
    /// garbage just before.
    pub fn begin(&self, upload: u64) -> PartsPin {
        let mut all = self.0.lock();
        // Pruning only when the table would have to grow keeps this constant in amortized time.
        if all.len() == all.capacity() {
            all.retain(|_, download| download.strong_count() > 0);
            let live = all.len();
            all.reserve(live);
        }
        let download = all.get(&upload).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(upload, Arc::downgrade(&download));
        download
    }

    pub(super) fn list(&self) -> Vec<u64> {
        let all = self.0.lock();
        let live = all.iter().filter(|(_, download)| download.strong_count() > 0);
        let mut uploads: Vec<u64> = live.map(|(upload, _)| *upload).collect();
        uploads.sort_unstable();
        uploads
    }
}

impl Keyspace {
    pub(super) fn put_part(&mut self, changes: &mut Changes<'_>, part: PutPart) -> Result<Reply> {
        let PutPart { key, upload: name, number, value, checksum } = part;
        let slot = slot(&key);
        let row = keys::upload(slot, &name);
        let known = changes.get(&row)?;
        let mut upload = match &known {
            Some(known) => Upload::decode(known)?,
            None => Upload { number: self.counters.version + 1, ..Upload::default() },
        };
        let place = keys::chunk(slot, upload.number, number);
        if upload.has(number) {
            let there = changes.get(&place)?.map(Record::decode_unverified).transpose()?;
            let same = there.is_some_and(|there| {
                (there.meta.checksum, there.meta.size) == (checksum, value.len() as u64)
            });
            return Ok(if same { Reply::PartStored } else { Reply::PartRefused { next: upload.next } });
        }
        if number >= upload.next.saturating_add(AHEAD) {
            return Ok(Reply::PartRefused { next: upload.next });
        }
        if known.is_none() {
            if !quotas::may_add_upload(changes, Tenant::of_upload(&name))? {
                return Ok(Reply::TooManyUploads);
            }
            quotas::count_upload(changes, &row, 1)?;
            self.counters.version += 1;
            self.counters.loose += 1;
        }
        self.counters.loose_bytes += value.len() as u64;
        upload.expires = self.counters.clock.saturating_add(KEEP_MS);
        upload.take(Came { number, length: value.len() as u32, checksum });
        changes.put_value(place, &Meta { checksum, ..Meta::default() }, &value);
        changes.put(row, encode(&upload)?);
        Ok(Reply::PartStored)
    }

    /// The parts become the value, if all are there.
    pub(super) fn finish_upload(&mut self, changes: &mut Changes<'_>, finish: FinishUpload) -> Result<Reply> {
        let FinishUpload { key, upload: name, size, checksum, content_type, ttl, condition } = finish;
        let row = keys::upload(slot(&key), &name);
        let Some(known) = changes.get(&row)? else { return Ok(Reply::NoUpload) };
        let upload = Upload::decode(&known)?;
        if upload.size != size || !upload.ahead.is_empty() {
            return Ok(Reply::PartRefused { next: upload.next });
        }
        if upload.broken || checksum.is_some_and(|checksum| checksum != upload.checksum) {
            self.drop_upload(changes, slot(&key), row, &upload)?;
            return Ok(Reply::UploadDiffers);
        }
        let old = self.current(changes, &key)?;
        let current = self.live(old.as_ref());
        if !holds(condition, current) {
            self.drop_upload(changes, slot(&key), row, &upload)?;
            return Ok(Reply::ConditionFailed { current, op: None });
        }
        quotas::count_upload(changes, &row, -1)?;
        changes.delete(row);
        self.counters.loose = self.counters.loose.saturating_sub(1);
        self.counters.loose_bytes = self.counters.loose_bytes.saturating_sub(size);
        let parts = ChunkLayout { upload: upload.number, chunk_size: upload.length };
        let put =
            Put { key, value: Blob::default(), checksum: upload.checksum, content_type, ttl, condition };
        let like = Meta { size, chunks: Some(parts), ..Meta::default() };
        let version = self.store(changes, &put, old, Some(&like));
        Ok(Reply::Stored { version, created: current.is_none() })
    }

    /// Nothing comes of an upload.
    pub(super) fn end_upload(
        &mut self,
        changes: &mut Changes<'_>,
        key: &[u8],
        name: &UploadName,
    ) -> Result<Reply> {
        let row = keys::upload(slot(key), name);
        let Some(known) = changes.get(&row)? else { return Ok(Reply::NoUpload) };
        self.drop_upload(changes, slot(key), row, &Upload::decode(&known)?)?;
        Ok(Reply::PartStored)
    }

    fn drop_upload(
        &mut self,
        changes: &mut Changes<'_>,
        slot: u16,
        row: Vec<u8>,
        upload: &Upload,
    ) -> Result<()> {
        quotas::count_upload(changes, &row, -1)?;
        changes.delete(row);
        let (end, bytes) = (upload.next.saturating_add(AHEAD), upload.bytes());
        // Nobody has found it: it was never a value.
        let garbage = Garbage { noted: 0, next: 0, end, bytes };
        changes.put(keys::garbage(slot, upload.number), encode(&garbage)?);
        Ok(())
    }

    /// The parts of a value that was replaced or removed are garbage from here on.
    pub(super) fn drop_parts(&mut self, changes: &mut Changes<'_>, key: &[u8], old: &Meta) {
        let Some(parts) = old.chunks else { return };
        let end = u32::try_from(old.size.div_ceil(parts.chunk_size.into())).unwrap_or(u32::MAX);
        // Whoever replaces or removes something raises the version next.
        let garbage = Garbage { noted: self.counters.version + 1, next: 0, end, bytes: old.size };
        self.counters.loose += 1;
        self.counters.loose_bytes += old.size;
        // Four numbers encode.
        changes.put(keys::garbage(slot(key), parts.upload), encode(&garbage).unwrap_or_default());
    }

    /// Removes garbage that was noted up to the version `noted` and is not `read`, and uploads that were forgotten. Returns how many
    /// parts went, and whether there may be more.
    pub(super) fn sweep_parts(
        &mut self,
        changes: &mut Changes<'_>,
        noted: u64,
        read: &[u64],
    ) -> Result<(u64, bool)> {
        for row in next_rows(changes, keys::UPLOADS, SWEPT_UPLOADS)? {
            let Some(upload) = changes.get(&row)?.map(|row| Upload::decode(&row)).transpose()? else {
                continue;
            };
            let served = keys::decode_slot(&row).filter(|slot| self.serves(*slot));
            if let Some(slot) = served.filter(|_| upload.expires <= self.counters.clock) {
                self.drop_upload(changes, slot, row, &upload)?;
            }
        }
        let mut left = SWEPT;
        let read: BTreeSet<u64> = read.iter().copied().collect();
        for row in next_rows(changes, keys::GARBAGE_ROWS, SWEPT as usize)? {
            let Some((slot, upload)) = keys::decode_garbage(&row) else { continue };
            let Some(mut garbage) = changes.get(&row)?.map(|row| decode::<Garbage>(&row)).transpose()? else {
                continue;
            };
            if !self.serves(slot) {
                continue;
            }
            // Removing a key does not always raise the version afterwards. Without this, the chunks would stay until
            // the next write.
            self.counters.version = self.counters.version.max(garbage.noted);
            if garbage.noted > noted || read.contains(&upload) {
                continue;
            }
            let (until, parts) =
                (garbage.end.min(garbage.next.saturating_add(left)), garbage.end - garbage.next);
            (garbage.next..until).for_each(|number| changes.delete(keys::chunk(slot, upload, number)));
            let gone = until - garbage.next;
            left -= gone;
            let bytes = garbage.bytes / u64::from(parts.max(1)) * u64::from(gone);
            garbage.next = until;
            if garbage.next == garbage.end {
                self.counters.loose = self.counters.loose.saturating_sub(1);
                self.counters.loose_bytes = self.counters.loose_bytes.saturating_sub(garbage.bytes);
                changes.delete(row);
            } else {
                self.counters.loose_bytes = self.counters.loose_bytes.saturating_sub(bytes);
                garbage.bytes -= bytes;
                changes.put(row, encode(&garbage)?);
            }
            if left == 0 {
                break;
            }
        }
        Ok((u64::from(SWEPT - left), left == 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_may_overtake_each_other() {
        let bytes: Vec<u8> = (0..95).collect();
        let came = |number: u32| {
            let part = bytes.chunks(10).nth(number as usize).unwrap();
            Came { number, length: part.len() as u32, checksum: crc32fast::hash(part) }
        };
        let mut upload = Upload { number: 7, ..Upload::default() };
        for (number, next) in [(1, 0), (3, 0), (0, 2), (2, 4), (5, 4), (4, 6), (9, 6), (8, 6), (7, 6)] {
            assert!(!upload.has(number));
            upload.take(came(number));
            assert_eq!((upload.next, upload.has(number)), (next, true));
        }
        upload.take(came(6));
        assert_eq!((upload.next, upload.size, upload.length, upload.broken), (10, 95, 10, false));
        assert_eq!(upload.checksum, crc32fast::hash(&bytes));
        upload.take(Came { number: 10, length: 10, checksum: 0 });
        assert!(upload.broken, "a short part is the last one");
    }

    #[test]
    fn who_reads_is_noted() {
        let downloads = Arc::new(Downloads::default());
        let (one, two) = (downloads.begin(7), downloads.begin(7));
        drop(one);
        assert_eq!(downloads.list(), [7]);
        drop(two);
        assert!(downloads.list().is_empty());
    }
}
