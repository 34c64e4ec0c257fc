//! Values that do not stand in their rows: where they were written once, in the log or in a file of values, there they stay.
//!
//! A row names file, offset and length; the checksum in it is that of the value. Files of values hold what has outlived its
//! segment of the log, or came with a snapshot, one value behind the other.
//!
//! A value that does not match its checksum is never given away. Its row is noted ([`Values::damaged`]), and the driver has
//! another one give the value, which is written anew.
//!
//! Invariants: a row names a place only once what lies there is synced; a file goes only once no row that is in tables names it,
//! and nobody reads who may have found such a row before ([`Values::pin`]).

use super::disk::{Disk, DiskFile, disk_error};
use super::{fs_util, record};
use crate::error::{Error, ErrorCode, Result};
use parking_lot::{Mutex, RwLock};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

/// Longer values stand beside their rows. (Measured: with values of 1 KiB in their rows less than half as many are written.)
pub const MAX_INLINE_SIZE: usize = 256;
/// A file of values is full after so many bytes.
const FULL: u32 = 64 << 20;
/// Where memory is short, values are read so many bytes at a time.
const BLOCK: usize = 64 << 10;
/// So many files are kept open.
const OPEN: usize = 256;
/// So many damaged values are remembered.
const DAMAGED: usize = 10_000;
/// Numbers from here on are those of files of values, others those of segments.
const FIRST: u32 = 1 << 31;

/// Where a value is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ValuePointer {
    /// The number of the file.
    pub file: u32,
    /// The first byte.
    pub offset: u32,
}

/// The files in which values lie.
pub struct ValueLog {
    disk: Arc<dyn Disk>,
    inline: usize,
    files: Mutex<Files>,
    epoch: RwLock<Arc<Epoch>>,
    /// Rows whose values are damaged, and why nobody else gives them, if that is known.
    rows_to_repair: Mutex<BTreeMap<Vec<u8>, Option<String>>>,
}

#[derive(Default)]
struct Files {
    open: HashMap<u32, Arc<dyn DiskFile>>,
    /// The next number of a file of values.
    next: u32,
    /// Files that no row names yet, because an index is being filled.
    filling: BTreeSet<u32>,
    /// See [`Values::installs`].
    installs: u64,
    /// The first segment that was begun since the start, and those from there on in which a value was left.
    begun: u32,
    named: BTreeSet<u32>,
    /// See [`Values::last_look`].
    looked: (u64, u64),
}

/// Files that are removed once nobody reads any more who began before. Earlier epochs hold later ones.
struct Epoch {
    disk: Arc<dyn Disk>,
    /// A file of so many bytes is worth to be written again.
    worth: u64,
    dead: Mutex<Vec<u32>>,
    next: OnceLock<Arc<Epoch>>,
}

/// While it is held no file goes that was there when it was taken.
pub struct ValueLogPin(#[expect(dead_code, reason = "it is held")] Arc<Epoch>);

/// The name of a file that holds values.
fn name(number: u32) -> String {
    match number.checked_sub(FIRST) {
        Some(number) => format!("{number:08}.values"),
        None => super::log::segment_file_name(number),
    }
}

fn number(name: &str) -> Option<u32> {
    let number = |end: &str| name.strip_suffix(end)?.parse::<u32>().ok().filter(|number| *number < FIRST);
    number(".values").map(|number| number + FIRST).or_else(|| number(".log"))
}

impl Drop for Epoch {
    fn drop(&mut self) {
        for number in std::mem::take(&mut *self.dead.lock()) {
            if let Err(error) = super::log::recycle_or_remove(&*self.disk, &name(number), self.worth) {
                // It is found dead again after the next start.
                log::warn!("cannot remove {}: {error}", self.disk.path(&name(number)).display());
            }
        }
    }
}

impl ValueLog {
    /// The values in the files of `disk`, where the log has segments of `segment` bytes; those of up to `inline` bytes stand in their
    /// rows.
    pub fn new(disk: Arc<dyn Disk>, segment: u32, inline: usize) -> Result<ValueLog> {
        let names = disk.list().map_err(|cause| disk_error(&*disk, "read", "", cause))?;
        let numbers = || names.iter().filter_map(|name| number(name));
        let next = numbers().max().unwrap_or_default().max(FIRST) + 1;
        let begun = numbers().filter(|number| *number < FIRST).max().unwrap_or_default() + 1;
        let files = Files { next, begun, ..Files::default() };
        let worth = u64::from(segment / 4 * 3);
        let epoch = Epoch { disk: disk.clone(), worth, dead: Mutex::default(), next: OnceLock::new() };
        Ok(ValueLog {
            disk,
            inline,
            files: Mutex::new(files),
            epoch: RwLock::new(Arc::new(epoch)),
            rows_to_repair: Mutex::default(),
        })
    }

    /// Keeps the files that are there now.
    pub fn pin(&self) -> ValueLogPin {
        ValueLogPin(self.epoch.read().clone())
    }

    /// A row of an index as it is everywhere: with its value, if it is one that has any. A value that was beside its row is checked.
    /// The caller holds a [`Pin`] since before the row was read.
    ///
    /// Errors: `Frozen` if the value is damaged and may come from another member, `ValueHurt` if none has it, both naming the file;
    /// `Overloaded` if no file can be opened; `Failed`.
    pub fn resolve<'a>(&self, row: &[u8], value: &'a [u8]) -> Result<Cow<'a, [u8]>> {
        let Some((place, head, length)) = record::row_pointer(row, value) else {
            return Ok(Cow::Borrowed(value));
        };
        let mut whole = record::inline_buffer(&value[..head], length);
        let read =
            self.read(place, length, &mut whole).and_then(|()| {
                match record::checksum_matches(&whole, head) {
                    true => Ok(()),
                    false => Err(self
                        .damaged_file(place, format!("a value at {} is not what was written", place.offset))),
                }
            });
        match read {
            Ok(()) => Ok(Cow::Owned(whole)),
            Err(error) if error.code() == ErrorCode::Corrupt => Err(self.note_damaged(row, &error)),
            Err(error) => Err(error),
        }
    }

    fn damaged_file(&self, place: ValuePointer, reason: impl std::fmt::Display) -> Error {
        fs_util::corruption_error(&self.disk.path(&name(place.file)), reason)
    }

    /// Some bytes of a value that is beside its row, all of which is checked, in little memory. None if it stands in its row, or does not
    /// match its checksum: then [`Values::whole`] says what is wrong. As there, the caller holds a [`Pin`].
    pub fn read_range(&self, row: &[u8], value: &[u8], range: &Range<usize>) -> Result<Option<Vec<u8>>> {
        let Some((place, _, length)) = record::row_pointer(row, value) else { return Ok(None) };
        let (mut checksum, mut piece) = (crc32fast::Hasher::new(), Vec::with_capacity(range.len()));
        let mut bytes = Vec::with_capacity(BLOCK.min(length));
        for start in (0..length).step_by(BLOCK) {
            bytes.clear();
            let place = ValuePointer { offset: place.offset + start as u32, ..place };
            self.read(place, BLOCK.min(length - start), &mut bytes)?;
            checksum.update(&bytes);
            let within = |at: usize| at.saturating_sub(start).min(bytes.len());
            piece.extend_from_slice(&bytes[within(range.start)..within(range.end)]);
        }
        Ok((record::stored_checksum(value) == Some(checksum.finalize())).then_some(piece))
    }

    fn note_damaged(&self, row: &[u8], error: &Error) -> Error {
        let mut damaged = self.rows_to_repair.lock();
        let known = match damaged.get(row) {
            Some(known) => known.clone(),
            None if damaged.len() >= DAMAGED => Some("too many others are damaged".to_owned()),
            None => {
                log::error!("a value is damaged, and wanted from another member: {}", error.detail());
                damaged.insert(row.to_vec(), None);
                None
            }
        };
        match known {
            None => Error::new(ErrorCode::Migrating, format!("{}; it is fetched from another member", error.detail()))
                .hint("ask again in a moment"),
            Some(why) => Error::new(ErrorCode::ValueUnrecoverable, format!("{}; {why}", error.detail()))
                .hint("start members that are down, or put the value again; catstore verify says which keys are hurt"),
        }
    }

    /// Rows whose values are damaged here, and which another member may have.
    pub fn rows_to_repair(&self) -> Vec<Vec<u8>> {
        self.rows_to_repair
            .lock()
            .iter()
            .filter(|(_, why)| why.is_none())
            .map(|(row, _)| row.clone())
            .collect()
    }

    /// The value of a damaged row was written anew, or the row is gone; or nobody gives it, and why.
    pub fn finish_repair(&self, row: &[u8], why: Option<String>) {
        match why {
            None => drop(self.rows_to_repair.lock().remove(row)),
            Some(why) => drop(self.rows_to_repair.lock().insert(row.to_vec(), Some(why))),
        }
    }

    /// How many values are damaged that nobody gave.
    pub fn unrecoverable_count(&self) -> usize {
        self.rows_to_repair.lock().values().filter(|why| why.is_some()).count()
    }

    /// What nobody gave is asked for again when it is read.
    pub fn clear_unrecoverable(&self) {
        self.rows_to_repair.lock().retain(|_, why| why.is_none());
    }

    /// Appends `length` bytes that begin at `place`.
    fn read(&self, place: ValuePointer, length: usize, bytes: &mut Vec<u8>) -> Result<()> {
        let broken = |cause: io::Error| match cause.raw_os_error() {
            Some(libc::EMFILE | libc::ENFILE) => {
                Error::new(ErrorCode::Overloaded, "this node has too many files open")
                    .hint("try again a little later")
            }
            Some(libc::EIO | libc::ENOENT) => self.damaged_file(place, cause),
            _ => disk_error(&*self.disk, "read", &name(place.file), cause),
        };
        let file = self.open(place.file).map_err(broken)?;
        let end = bytes.len() + length;
        file.read_append_at(bytes, length, place.offset.into()).map_err(broken)?;
        match bytes.len() == end {
            true => Ok(()),
            false => {
                Err(self.damaged_file(place, format!("it ends before {}", place.offset as usize + length)))
            }
        }
    }

    /// A value is read soon.
    pub(super) fn prefetch(&self, place: ValuePointer, length: usize) {
        // What is wrong with its file the read says.
        let _ = self.open(place.file).map(|file| file.prefetch(place.offset.into(), length));
    }

    fn open(&self, number: u32) -> io::Result<Arc<dyn DiskFile>> {
        if let Some(file) = self.files.lock().open.get(&number) {
            return Ok(file.clone());
        }
        let file = self.disk.open(&name(number))?;
        let mut files = self.files.lock();
        if files.open.len() >= OPEN {
            files.open.clear();
        }
        files.open.insert(number, file.clone());
        Ok(file)
    }

    /// Whether a value of so many bytes stands beside its row, where it has a place.
    pub fn should_separate(&self, length: usize) -> bool {
        length > self.inline
    }

    /// A row names a place in this file.
    pub fn mark_referenced(&self, file: u32) {
        self.files.lock().named.insert(file);
    }

    /// Of these files those in which no row has ever named anything: small values stand in their rows.
    pub(super) fn unreferenced_segments(&self, files: &BTreeMap<u32, u64>) -> Vec<u32> {
        let known = self.files.lock();
        files
            .range(known.begun..FIRST)
            .map(|(number, _)| *number)
            .filter(|it| !known.named.contains(it))
            .collect()
    }

    /// How many bytes the files had when it was looked last which of them are dead, and how many of these were alive.
    pub(super) fn last_gc_scan(&self) -> (u64, u64) {
        self.files.lock().looked
    }

    /// It was looked which files are dead: those that are left have `all` bytes, of which `alive` are named by rows.
    pub(super) fn record_gc_scan(&self, all: u64, alive: u64) {
        self.files.lock().looked = (all, alive);
    }

    /// How many indexes were filled and kept since the start.
    pub fn install_count(&self) -> u64 {
        self.files.lock().installs
    }

    /// The files that may have died, with their lengths: all but segments from `first_segment` on, and those that fill an index. None
    /// once there were more than so many `installs`: the caller's index knows nothing of the new one's files.
    pub(super) fn gc_candidates(&self, first_segment: u32, installs: u64) -> Result<BTreeMap<u32, u64>> {
        let broken = |cause| disk_error(&*self.disk, "read", "", cause);
        // In this order: a file is noted as filling before it has a name, and an install is counted before its files are not.
        let names = self.disk.list().map_err(broken)?;
        let filling = self.files.lock().filling.clone();
        let mut settled = BTreeMap::new();
        if self.install_count() != installs {
            return Ok(settled);
        }
        for number in names.iter().filter_map(|name| number(name)) {
            if (number < first_segment || number >= FIRST) && !filling.contains(&number) {
                let length = self.open(number).and_then(|file| file.size()).map_err(broken)?;
                settled.insert(number, length);
            }
        }
        Ok(settled)
    }

    /// No row names these files any more, not in tables either: they go once nobody reads who began before.
    pub(super) fn retire(&self, dead: Vec<u32>) {
        let mut files = self.files.lock();
        for number in &dead {
            files.open.remove(number);
            files.named.remove(number);
        }
        drop(files);
        let mut epoch = self.epoch.write();
        let (disk, worth) = (self.disk.clone(), epoch.worth);
        let next = Arc::new(Epoch { disk, worth, dead: Mutex::default(), next: OnceLock::new() });
        *epoch.dead.lock() = dead;
        // Nobody else sets it.
        let _ = epoch.next.set(next.clone());
        let before = std::mem::replace(&mut *epoch, next);
        drop(epoch);
        drop(before);
    }

    /// Removes the files that wait to be written again.
    pub fn remove_recycled(&self) {
        super::log::remove_recycled(&*self.disk);
    }

    /// Writes values into new files.
    pub fn writer(self: &Arc<ValueLog>) -> ValueLogWriter {
        ValueLogWriter {
            values: self.clone(),
            file: None,
            number: 0,
            buffer: Vec::new(),
            offset: 0,
            written: Vec::new(),
        }
    }
}

/// Writes values one behind the other. Its files are gone if it is dropped before [`ValueWriter::settle`].
pub struct ValueLogWriter {
    values: Arc<ValueLog>,
    file: Option<Arc<dyn DiskFile>>,
    number: u32,
    /// What is not written yet, from `offset` on.
    buffer: Vec<u8>,
    offset: u32,
    written: Vec<u32>,
}

impl ValueLogWriter {
    /// Values are written in pieces of so many bytes.
    const PIECE: usize = 1 << 20;

    /// The row of a record as it is stored: a long value is written beside it. Nothing may name the place before
    /// [`ValueWriter::sync`] has returned.
    pub fn separate<'a>(&mut self, row: &[u8], value: &'a [u8]) -> Result<Cow<'a, [u8]>> {
        let Some((head, body)) = record::split_row(row, value) else {
            return Ok(Cow::Borrowed(value));
        };
        if body.len() <= self.values.inline {
            return Ok(Cow::Borrowed(value));
        }
        let place = self.add(body).map_err(|cause| disk_error(&*self.values.disk, "write", "", cause))?;
        Ok(Cow::Owned(record::encode_indirect(head, place, body.len())))
    }

    fn add(&mut self, value: &[u8]) -> io::Result<ValuePointer> {
        if self.file.is_none() || self.offset as usize + self.buffer.len() > FULL as usize {
            self.write()?;
            self.begin()?;
        }
        let place = ValuePointer { file: self.number, offset: self.offset + self.buffer.len() as u32 };
        self.buffer.extend_from_slice(value);
        if self.buffer.len() >= Self::PIECE {
            self.write()?;
        }
        Ok(place)
    }

    fn begin(&mut self) -> io::Result<()> {
        let number = {
            let mut files = self.values.files.lock();
            files.next += 1;
            let number = files.next - 1;
            files.filling.insert(number);
            number
        };
        self.number = number;
        self.written.push(number);
        self.file = Some(self.values.disk.create(&name(number))?);
        self.offset = 0;
        Ok(())
    }

    /// Writes what is in the buffer.
    fn write(&mut self) -> io::Result<()> {
        let Some(file) = self.file.as_ref().filter(|_| !self.buffer.is_empty()) else { return Ok(()) };
        file.write_at(&self.buffer, self.offset.into())?;
        self.offset += self.buffer.len() as u32;
        self.buffer.clear();
        // The disk is never asked for much at once: others sync a log meanwhile.
        file.sync()
    }

    /// Returns once all places that were given so far may be named.
    pub fn sync(&mut self) -> Result<()> {
        let synced = self.write().and_then(|()| self.values.disk.sync());
        synced.map_err(|cause| disk_error(&*self.values.disk, "write", "", cause))
    }

    /// As [`ValueWriter::settle`], for an index that is about to take the place of the live one.
    pub fn commit_for_install(&mut self) {
        self.values.files.lock().installs += 1;
        self.commit();
    }

    /// Rows name these files from here on, or will after the next start.
    pub fn commit(&mut self) {
        let mut files = self.values.files.lock();
        for number in self.written.drain(..) {
            files.filling.remove(&number);
        }
    }
}

impl Drop for ValueLogWriter {
    fn drop(&mut self) {
        self.file = None;
        for number in std::mem::take(&mut self.written) {
            // What cannot be removed is found dead later.
            let _ = self.values.disk.remove(&name(number));
            let mut files = self.values.files.lock();
            files.open.remove(&number);
            files.filling.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::doubles::{MemoryGenerations, SeededRng, SimDisk as Simulated};
    use crate::store::gc::{GcOptions, Relocation, collect, relocation_batch_with as relocated};
    use crate::store::keys;
    use crate::store::log::{LogWrite, RaftLog as _, SegmentLog, injected_bugs};
    use crate::store::record::{Meta, Record, checksum, encode, encode_indirect};
    use crate::store::state::{Batch, GenerationBuilder as _, Generations as _, State, View, Visitor};
    use raft::eraftpb::{ConfState, Entry};
    use std::collections::BTreeMap as Model;

    fn record(value: &[u8]) -> Vec<u8> {
        encode(&Meta { checksum: checksum(value), ..Meta::default() }, value)
    }

    /// A bug put in on purpose, at the seams.
    #[derive(Clone, Copy, PartialEq, Eq)]
    enum Bug {
        None,
        /// Rows name values that were written anew and not synced.
        UnsyncedValues,
        /// What a sync has failed to write is not written again at a start.
        TrustedPages,
        /// Files go before the rows that no longer name them are in tables.
        GoneBeforeFlush,
        /// A value that was written anew takes the place of a newer one.
        OverwritesNewer,
        /// A sweep of the old index goes on while a new one is installed.
        SweepBesideInstall,
        /// Frames that a file had before it was used again count.
        FormerLife,
    }

    /// A state that does not flush.
    struct Lazy(Arc<dyn State>);

    impl State for Lazy {
        fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
            self.0.get(row)
        }
        fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
            self.0.scan(from, to, visit)
        }
        fn write(&self, batch: &Batch) -> Result<()> {
            self.0.write(batch)
        }
        fn flush(&self) -> Result<()> {
            Ok(())
        }
        fn view(&self) -> Result<Arc<dyn View>> {
            self.0.view()
        }
        fn failure(&self) -> Option<Error> {
            self.0.failure()
        }
        fn value_log(&self) -> &Arc<ValueLog> {
            self.0.value_log()
        }
    }

    /// Does to rows what an entry says: a key, and its value or nothing.
    fn apply(state: &dyn State, entry: &Entry, place: ValuePointer) -> Result<()> {
        let (mut rows, row) = (Batch::default(), keys::record(&entry.data[..1]));
        match entry.data.len() {
            1 => rows.delete(row),
            length if state.value_log().should_separate(length - 1) => {
                state.value_log().mark_referenced(place.file);
                let (place, value) = (ValuePointer { offset: place.offset + 1, ..place }, &entry.data[1..]);
                let head = encode(&Meta { checksum: checksum(value), ..Meta::default() }, &[]);
                rows.put(row, encode_indirect(&head, place, length - 1));
            }
            _ => rows.put(row, record(&entry.data[1..])),
        }
        let counters = [entry.index.to_le_bytes(), entry.term.to_le_bytes()].concat();
        rows.put(keys::COUNTERS_ROW.to_vec(), counters);
        state.write(&rows)
    }

    /// Installs a copy of all rows. A sweep that began before has its turn after each step.
    fn install(
        log: &mut SegmentLog,
        generations: &mut MemoryGenerations,
        bug: Bug,
    ) -> Result<Arc<dyn State>> {
        let (old, first_segment) = (generations.live(), log.first_segment());
        let before = old.value_log().install_count();
        let sweep = || {
            let installs =
                if bug == Bug::SweepBesideInstall { old.value_log().install_count() } else { before };
            let look = GcOptions {
                first_segment,
                install_count: installs,
                garbage_allowance: 1 << 40,
                force_scan: true,
                low_disk_space: false,
                copy_budget: u64::MAX,
            };
            collect(&*old, look, &mut |_| Ok(()), &|| false)
        };
        let mut rows = Batch::default();
        for row in old.scan_keys(keys::ALL.0, keys::ALL.1, usize::MAX)? {
            let value = old.get(&row)?.unwrap();
            rows.put(row.clone(), old.value_log().resolve(&row, &value)?.into_owned());
        }
        let mut built = generations.begin()?;
        built.write(&rows).and(sweep())?;
        built.finish().and(sweep())?;
        let generation = Some(built.persist());
        sweep()?;
        log.write(LogWrite { generation, ..LogWrite::default() }).and(sweep())?;
        Ok(generations.activate(built))
    }

    /// Writes, overwrites and removes values through the log, gives space back, and dies now and then, on a disk that loses what was
    /// not synced. Returns how many values were written anew. Errors: a value is wrong or gone.
    fn live(seed: u64, bug: Bug) -> std::result::Result<u64, String> {
        let mut random = SeededRng::new(seed);
        let mut rows = Batch::default();
        rows.put(keys::COUNTERS_ROW.to_vec(), vec![0; 16]);
        injected_bugs::SAME_SALT.set(bug == Bug::FormerLife);
        let disk = Simulated::new(seed, ConfState::default(), &rows);
        disk.ignore_syncs_of(if bug == Bug::UnsyncedValues { ".values" } else { "-" });
        disk.ignore_identical_writes(bug == Bug::TrustedPages);
        let (mut model, mut moved): (Model<u8, Vec<u8>>, u64) = (Model::new(), 0);
        for life in 0..8 {
            let (mut log, mut generations) =
                disk.try_open().map_err(|error| format!("life {life}: {error}"))?;
            let state = generations.live();
            let applied = keys::decode_applied(&state.get(&keys::COUNTERS_ROW).unwrap().unwrap()).unwrap().0;
            if applied > log.last_index() {
                return Err(format!("life {life}: the log lacks entry {applied}"));
            }
            for entry in log.entries(applied + 1, log.last_index() + 1, u64::MAX).unwrap() {
                apply(&*state, &entry, log.data_pointer(entry.index).unwrap()).unwrap();
                model.insert(entry.data[0], entry.data[1..].to_vec());
            }
            for (key, value) in &model {
                let found =
                    state.record(&[*key]).map_err(|error| format!("life {life} key {key}: {error}"))?;
                if found.map(Record::into_value).unwrap_or_default() != value {
                    return Err(format!("life {life}: key {key} has another value"));
                }
            }
            let state = match random.up_to(3) {
                0 => install(&mut log, &mut generations, bug).map_err(|error| error.to_string())?,
                _ => state,
            };
            match random.up_to(3) {
                0 => disk.fail_at(20 + random.up_to(200) as u64),
                _ => disk.crash_at(20 + random.up_to(200) as u64),
            }
            let lazy = Lazy(state.clone());
            let reclaimed: &dyn State = if bug == Bug::GoneBeforeFlush { &lazy } else { &*state };
            let write = |log: &mut SegmentLog, model: &mut Model<u8, Vec<u8>>, random: &mut SeededRng| {
                let index = log.last_index() + 1;
                let mut data = vec![random.up_to(9) as u8];
                data.resize(1 + random.up_to(3) * random.up_to(300), random.next_u64() as u8);
                let entry = Entry { index, term: 1, data: data.clone().into(), ..Entry::default() };
                log.write(LogWrite { entries: vec![entry.clone()], ..LogWrite::default() })?;
                model.insert(data[0], data[1..].to_vec());
                apply(&*state, &entry, log.data_pointer(index).unwrap_or(ValuePointer { file: 0, offset: 0 }))
            };
            let mut act = || -> Result<()> {
                write(&mut log, &mut model, &mut random)?;
                if random.up_to(9) > 0 {
                    return Ok(());
                }
                state.flush()?;
                log.compact_to(log.last_index())?;
                let look = GcOptions {
                    first_segment: log.first_segment(),
                    install_count: state.value_log().install_count(),
                    garbage_allowance: 1000,
                    force_scan: random.up_to(1) == 0,
                    low_disk_space: random.up_to(3) == 0,
                    copy_budget: u64::MAX,
                };
                let mut relocate = |relocations: Vec<Relocation>| {
                    moved += relocations.len() as u64;
                    // Others write while values are written anew.
                    write(&mut log, &mut model, &mut random)?;
                    state.write(&relocated(&*state, &relocations, bug == Bug::OverwritesNewer)?)
                };
                collect(reclaimed, look, &mut relocate, &|| false).map(drop)
            };
            while act().is_ok() {}
            if random.up_to(2) > 0 { disk.crash(random.next_u64()) } else { disk.kill() }
        }
        Ok(moved)
    }

    #[test]
    fn values_survive_that_their_space_comes_back_and_planted_bugs_are_found() {
        let moved: u64 = (0..400)
            .map(|seed| live(seed, Bug::None).unwrap_or_else(|why| panic!("seed {seed}: {why}")))
            .sum();
        assert!(moved > 1000, "only {moved} values were written anew");
        for (bug, name) in [
            (Bug::UnsyncedValues, "values that are not synced"),
            (Bug::TrustedPages, "pages of a failed sync"),
            (Bug::GoneBeforeFlush, "files that go too early"),
            (Bug::OverwritesNewer, "newer values that are overwritten"),
            (Bug::SweepBesideInstall, "a sweep beside an install"),
            (Bug::FormerLife, "frames of a former life"),
        ] {
            let found = (0..1000).find_map(|seed| Some((seed, live(seed, bug).err()?)));
            println!("{name}: {:?}", found.unwrap_or_else(|| panic!("{name}: not found in 1000 seeds")));
        }
    }

    /// A disk on which something happens just before its files are listed.
    struct Racing(Arc<dyn Disk>, Mutex<Option<ValueLogWriter>>);

    impl Disk for Racing {
        fn list(&self) -> io::Result<Vec<String>> {
            self.1.lock().as_mut().map_or(Ok(()), ValueLogWriter::begin).and(self.0.list())
        }
        fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
            self.0.create(name)
        }
        fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
            self.0.open(name)
        }
        fn rename(&self, from: &str, to: &str) -> io::Result<()> {
            self.0.rename(from, to)
        }
        fn remove(&self, name: &str) -> io::Result<()> {
            self.0.remove(name)
        }
        fn sync(&self) -> io::Result<()> {
            self.0.sync()
        }
        fn path(&self, name: &str) -> std::path::PathBuf {
            self.0.path(name)
        }
    }

    #[test]
    fn a_file_that_is_begun_while_a_sweep_looks_is_not_dead() {
        let (_, generations) = Simulated::new(2, ConfState::default(), &Batch::default()).open();
        let disk = Arc::new(Racing(generations.live().value_log().disk.clone(), Mutex::default()));
        let values = Arc::new(ValueLog::new(disk.clone(), 4096, 0).unwrap());
        *disk.1.lock() = Some(values.writer());
        assert_eq!(values.gc_candidates(0, 0).unwrap(), Model::new());
    }

    #[test]
    fn what_fills_an_index_stays_until_that_is_given_up() {
        let disk = Simulated::new(2, ConfState::default(), &Batch::default());
        let (log, mut generations) = disk.open();
        let state = generations.live();
        let count = || state.value_log().disk.list().unwrap().len();
        let mut building = generations.begin().unwrap();
        let changes = vec![(keys::record(b"A"), Some(record(&[7; 3000])))];
        building.write(&Batch { changes }).unwrap();
        let before = count();
        let look = GcOptions {
            first_segment: log.first_segment(),
            install_count: 0,
            garbage_allowance: 0,
            force_scan: true,
            low_disk_space: false,
            copy_budget: u64::MAX,
        };
        collect(&*state, look, &mut |_| Ok(()), &|| false).unwrap();
        assert_eq!(count(), before);
        drop(building);
        assert_eq!(count(), before - 1);
    }
}
