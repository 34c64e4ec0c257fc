//! Writes the keys of a cluster to an archive, or in another [`Format`], while the cluster keeps serving.
//!
//! Each group is read from a point-in-time snapshot, but different groups are read at different times. A snapshot is
//! lost if its server stops. What was read from it is then discarded, so that the output never mixes two snapshots.

use super::archive::{ArchiveEntry, ArchiveIndex, ArchiveWriter, ArchivedDatabases, Origin, PartNumber};
use super::destination::Contents;
use super::groups::highest_version;
use super::gzip;
use super::volume::{FREE_MARGIN, free_bytes, reserve_of_workers};
use crate::access::Databases;
use crate::api::slots::{DATABASE_COUNT, database_slots, slot, split_database};
use crate::api::{BackupView, CollectionPage, SlotSet};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::encoding::{codec, text};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::Fragment;
use crate::kv::dump::export::{Export, ExportPosition, ExportRequest, ExportedFragment};
use crate::kv::libraries::{Catalog, LibraryOwner};
use crate::kv::rdb::dump_libraries;
use crate::kv::types::items::Element;
use crate::store::record::CHUNK_SIZE;
use bytes::Bytes;
use indicatif::ProgressBar;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek as _, SeekFrom, Write};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use tempfile::SpooledTempFile;

/// Maximum number of snapshots that are taken of one group. Each restart of its server requires another.
const MAX_SNAPSHOTS: usize = 10;
/// How long a group may be unable to take a snapshot.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest delay before a retry.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A node releases a snapshot that has not been read for this long.
pub(super) const SNAPSHOT_LIFETIME: Duration = Duration::from_secs(60);

/// A way to write keys to a file.
pub trait Format {
    /// The state of the writer between two keys.
    type Checkpoint;

    /// Records the origin and the databases before the first key, if the format has a place for them.
    fn begin(
        &mut self,
        _out: &mut dyn Write,
        _origin: &Origin,
        _databases: &ArchivedDatabases,
    ) -> io::Result<()> {
        Ok(())
    }
    fn checkpoint(&self) -> Self::Checkpoint;
    /// Continues from `checkpoint`. The output has been cut back to the same point.
    fn roll_back(&mut self, checkpoint: Self::Checkpoint);
    /// Writes the next fragment of a value. `expires_at_ms` is on this machine's clock.
    fn write(
        &mut self,
        out: &mut dyn Write,
        fragment: ExportedFragment,
        expires_at_ms: Option<u64>,
    ) -> io::Result<()>;
    /// Writes the libraries of `owner` between two keys, if the format has a place for them.
    fn write_libraries(
        &mut self,
        out: &mut dyn Write,
        owner: LibraryOwner,
        catalog: &Catalog,
    ) -> io::Result<()>;
    /// Completes the file.
    fn finish(self, out: &mut dyn Write) -> io::Result<()>;
}

/// Access to the snapshots that leaders hold for backups. The methods block.
pub trait Snapshots {
    /// Returns the group that owns `slot`, according to cached routes.
    fn owner(&self, slot: u16) -> Option<u32>;
    /// Makes the leader of `group` hold a snapshot.
    fn hold(&self, group: u32) -> Result<BackupView>;
    /// Takes an encoded [`ExportRequest`], and returns the encoded reply.
    fn read(&self, snapshot: &BackupView, position: Vec<u8>) -> Result<Bytes>;
    /// Releases a snapshot. If this fails, it expires.
    fn release(&self, snapshot: &BackupView);
}

impl Snapshots for Client {
    fn owner(&self, slot: u16) -> Option<u32> {
        self.cached_view().slots.owner(slot)
    }

    fn hold(&self, group: u32) -> Result<BackupView> {
        self.begin_backup(group).inspect_err(|_| drop(self.cluster()))
    }

    fn read(&self, snapshot: &BackupView, position: Vec<u8>) -> Result<Bytes> {
        self.read_backup(snapshot, &position).map(Bytes::from)
    }

    fn release(&self, snapshot: &BackupView) {
        self.end_backup(snapshot);
    }
}

/// What a backup holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    pub keys: u64,
    /// The approximate size of the values.
    pub bytes: u64,
}

/// A file that is being written.
struct Destination<F> {
    format: F,
    out: BufWriter<Output>,
    totals: Totals,
}

/// A file writer that limits its impact on a cluster running on the same machine.
///
/// Every write is synced immediately, because one fsync of several gigabytes at the end would stall the Raft log of
/// a worker on the same disk for seconds. After each write, the writer sleeps for as long as it took to produce and
/// write that chunk, up to 50 ms.
struct ThrottledFile {
    file: File,
    chunk_start: Instant,
    /// See [`reserve_of_workers`].
    reserve: u64,
}

impl ThrottledFile {
    fn new(file: File) -> ThrottledFile {
        ThrottledFile { file, chunk_start: Instant::now(), reserve: 0 }
    }

    /// Fails if writing `bytes` would take space that a worker needs.
    fn check_room(&self, bytes: u64) -> io::Result<()> {
        if self.reserve == 0 {
            return Ok(());
        }
        let free = free_bytes(&rustix::fs::fstatvfs(&self.file)?);
        if free >= self.reserve.saturating_add(FREE_MARGIN + bytes) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "it shares its volume with a worker, and the remaining {} are left to the database; write it to \
             another volume",
            text::format_bytes(free)
        )))
    }
}

impl Write for ThrottledFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check_room(bytes.len() as u64)?;
        self.file.write_all(bytes)?;
        match self.file.sync_data() {
            // Pipes do not support fsync.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
            synced => synced?,
        }
        std::thread::sleep(self.chunk_start.elapsed().min(Duration::from_millis(50)));
        self.chunk_start = Instant::now();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The destination of an archive, from which the group that is being written can be removed again.
///
/// A file is truncated. A stream cannot be, so the group is held back in a temporary file, the *spool*, for as long
/// as it fits.
struct Output {
    target: ThrottledFile,
    can_truncate: bool,
    /// Whether each write becomes a gzip member. A group starts with a new write, so it can still be removed.
    compresses: bool,
    /// The offset of the group in a file.
    group_start: u64,
    /// The spool, and the number of bytes that it may still take.
    spool: Option<(ThrottledFile, u64)>,
}

impl Output {
    fn begin_group(&mut self) -> io::Result<()> {
        if self.can_truncate {
            self.group_start = self.target.file.stream_position()?;
            return Ok(());
        }
        // Half of the free space is left to others, such as a worker on this machine.
        self.spool = tempfile::tempfile().ok().and_then(|file| {
            let space = rustix::fs::fstatvfs(&file).ok()?;
            Some((ThrottledFile::new(file), free_bytes(&space) / 2))
        });
        Ok(())
    }

    /// Removes the group. Returns `false` if part of it may already have been passed on.
    fn discard_group(&mut self) -> io::Result<bool> {
        if self.can_truncate {
            self.target.file.seek(SeekFrom::Start(self.group_start))?;
            self.target.file.set_len(self.group_start)?;
        }
        Ok(self.can_truncate || self.spool.take().is_some())
    }

    fn drain_spool(&mut self) -> io::Result<()> {
        let Some((ThrottledFile { mut file, .. }, _)) = self.spool.take() else { return Ok(()) };
        file.rewind()?;
        io::copy(&mut BufReader::with_capacity(1 << 20, file), &mut self.target).map(drop)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if let Some((spool, room)) = self.spool.as_mut().filter(|(_, room)| *room >= bytes.len() as u64) {
            *room -= bytes.len() as u64;
            return spool.write_all(bytes).map_err(|error| io::Error::other(format!("in $TMPDIR: {error}")));
        }
        self.drain_spool()?;
        self.target.write_all(bytes)
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.compresses {
            self.append(&gzip::member(bytes)?)?;
        } else {
            self.append(bytes)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A backup that is about to be written.
pub struct Backup<'a> {
    pub client: &'a Client,
    /// Only the keys with this prefix are written.
    pub prefix: &'a [u8],
    /// The databases to write.
    pub databases: Databases,
    /// Whether the output is compressed with gzip.
    pub compresses: bool,
    /// The name of the destination, for error messages.
    pub name: &'a str,
    /// Creates a progress bar from a label and a number of bytes.
    pub progress: fn(&str, u64) -> ProgressBar,
}

impl Backup<'_> {
    /// Writes all groups to `file`, which is a stream unless `can_truncate` is set.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Io`] if the file cannot be written, [`ErrorCode::Corrupt`] if a value is damaged, and the error of
    /// a group that stays unavailable.
    pub fn write<F: Format>(&self, format: F, file: File, can_truncate: bool) -> Result<(File, Totals)> {
        let write_error = |error| self.write_error(error);
        let metadata = file.metadata().map_err(write_error)?;
        let mut target = ThrottledFile::new(file);
        if metadata.is_file() {
            target.reserve = reserve_of_workers(self.client, &metadata).unwrap_or(0);
        }
        let output =
            Output { target, can_truncate, compresses: self.compresses, group_start: 0, spool: None };
        let mut to =
            Destination { format, out: BufWriter::with_capacity(1 << 20, output), totals: Totals::default() };
        let mut missing = self.databases.slots();
        let (group, snapshot) = take_snapshot(self.client, &missing)?;
        self.begin(&snapshot, &mut to).inspect_err(|_| self.client.end_backup(&snapshot))?;
        let mut first = Some((group, snapshot));
        let mut snapshots = 0;
        while !missing.is_empty() {
            let checkpoint = to.format.checkpoint();
            let before = to.totals;
            to.out.get_mut().begin_group().map_err(write_error)?;
            let (group, snapshot) = first.take().map_or_else(|| take_snapshot(self.client, &missing), Ok)?;
            snapshots += 1;
            let written =
                while_held(self.client, &snapshot, || self.write_group(group, &snapshot, &missing, &mut to));
            self.client.end_backup(&snapshot);
            let flushed = to.out.flush().map_err(write_error);
            let output = to.out.get_mut();
            match written {
                Ok(slots) => {
                    flushed.and_then(|()| output.drain_spool().map_err(write_error))?;
                    missing = missing.difference(&slots);
                    snapshots = 0;
                }
                Err(error) if !is_transient(&error) || snapshots == MAX_SNAPSHOTS => return Err(error),
                Err(error) => {
                    flushed?;
                    if !output.discard_group().map_err(write_error)? && to.totals != before {
                        return Err(error.hint(
                            "the group cannot be read again, because it did not fit into $TMPDIR; \
                             write to a file, or set TMPDIR to a directory with more free space",
                        ));
                    }
                    log::info!("retrying the backup of a group: {error}");
                    to.format.roll_back(checkpoint);
                    to.totals = before;
                    // This gives the group time to elect a leader.
                    std::thread::sleep(RETRY_DELAY);
                    self.client.cluster()?;
                }
            }
        }
        let Destination { format, mut out, totals } = to;
        let file = format.finish(&mut out).and_then(|()| Ok(out.into_inner()?.target.file));
        Ok((file.map_err(write_error)?, totals))
    }

    /// Writes what precedes the keys. If database 0 is whole, it is in the `first` snapshot.
    fn begin(&self, first: &BackupView, to: &mut Destination<impl Format>) -> Result<()> {
        let origin = Origin { cluster: self.client.cached_view().cluster.clone(), time: wall_clock_ms() };
        let mut contents = Contents { is_whole: first.is_used_whole, ..Contents::default() };
        let listed = self.client.databases()?;
        // A group that has not answered may have keys in any database.
        if listed.iter().any(|database| database.keys.is_none()) {
            contents.sizes.extend((0..DATABASE_COUNT).map(|number| (number, 0)));
        }
        for database in listed.iter().filter(|database| database.keys != Some(0)) {
            contents.sizes.insert(database.number, database.bytes.unwrap_or(0));
        }
        let backoff = Backoff::up_to(RETRY_DELAY).within(UNAVAILABLE_TIMEOUT * 9 / 10);
        let version =
            backoff.retry(is_transient, || highest_version(self.client, &self.databases.slots()))?;
        let slots = self.client.cached_view().slots.clone();
        let databases = ArchivedDatabases { saved: self.client.save_databases()?, contents, version, slots };
        // Without the flush, this would be discarded together with the first group.
        let written = to.format.begin(&mut to.out, &origin, &databases).and_then(|()| to.out.flush());
        written.map_err(|error| self.write_error(error))
    }

    /// Writes the keys of `snapshot` that are in the `missing` slots. Returns the slots that were backed up.
    fn write_group(
        &self,
        group: u32,
        snapshot: &BackupView,
        missing: &SlotSet,
        to: &mut Destination<impl Format>,
    ) -> Result<SlotSet> {
        let bar = (self.progress)(&format!("group {group}"), snapshot.bytes);
        if self.prefix.is_empty() {
            read_catalogs(self.client, snapshot, &self.databases.slots(), missing, |owner, catalog| {
                to.totals.bytes += catalog.sources().map(|source| source.len() as u64).sum::<u64>();
                to.format
                    .write_libraries(&mut to.out, owner, catalog)
                    .map_err(|error| self.write_error(error))
            })?;
        }
        read_group(self.client, snapshot, missing, self.prefix, |fragment, expires_at_ms| {
            let size = fragment.fragment.content_bytes() as u64;
            bar.inc(size);
            to.totals.keys += u64::from(fragment.is_last);
            to.totals.bytes += size;
            to.format.write(&mut to.out, fragment, expires_at_ms).map_err(|error| self.write_error(error))
        })
    }

    fn write_error(&self, error: io::Error) -> Error {
        Error::new(ErrorCode::Io, format!("cannot write {}", self.name)).cause(error)
    }
}

/// Writes the libraries and, `with_keys`, the keys of the `selected` slots to `out`, without holding a group
/// back in a spool.
///
/// # Errors
///
/// Those of [`Backup::write`]. It also fails if a snapshot is lost after one of its keys has been written.
pub fn stream(
    source: &dyn Snapshots,
    selected: &SlotSet,
    with_keys: bool,
    mut format: impl Format,
    out: &mut dyn Write,
) -> Result<()> {
    let write_error = |error| Error::new(ErrorCode::Io, "cannot write the export").cause(error);
    let mut missing = selected.clone();
    let mut snapshots = 0;
    while !missing.is_empty() {
        let (_, snapshot) = take_snapshot(source, &missing)?;
        snapshots += 1;
        let mut has_written = false;
        let mut read = read_catalogs(source, &snapshot, selected, &missing, |owner, catalog| {
            has_written = true;
            format.write_libraries(out, owner, catalog).map_err(write_error)
        });
        if with_keys && read.is_ok() {
            read = read_group(source, &snapshot, &missing, &[], |fragment, expires_at_ms| {
                has_written = true;
                format.write(out, fragment, expires_at_ms).map_err(write_error)
            });
        }
        source.release(&snapshot);
        match read {
            Ok(slots) => {
                missing = missing.difference(&slots);
                snapshots = 0;
            }
            Err(error) if has_written || !is_transient(&error) || snapshots == MAX_SNAPSHOTS => {
                return Err(error);
            }
            Err(_) => std::thread::sleep(RETRY_DELAY),
        }
    }
    format.finish(out).and_then(|()| out.flush()).map_err(write_error)
}

/// Runs `work`, and keeps `snapshot` from expiring meanwhile. A pipe or a bucket can block for longer than
/// its lifetime.
pub(super) fn while_held<T>(client: &Client, snapshot: &BackupView, work: impl FnOnce() -> T) -> T {
    std::thread::scope(|scope| {
        let (_is_working, has_ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while has_ended.recv_timeout(SNAPSHOT_LIFETIME / 4) == Err(RecvTimeoutError::Timeout) {
                // If the snapshot is lost, `work` notices.
                let _ = fetch::<()>(client, snapshot, &ExportRequest::Nothing);
            }
        });
        work()
    })
}

/// Takes a snapshot of the group that owns the first of the `missing` slots, and waits for the group if necessary.
fn take_snapshot(source: &dyn Snapshots, missing: &SlotSet) -> Result<(u32, BackupView)> {
    let owner = || {
        let owner = missing.spans().first().and_then(|span| source.owner(span.first));
        owner.ok_or_else(|| Error::new(ErrorCode::NoWorkers, "the cluster has no workers"))
    };
    owner()?;
    // The client gives up early on a node that is stopping, although it may be restarted. An attempt that has used
    // nearly all of the time is not repeated.
    Backoff::up_to(RETRY_DELAY).within(UNAVAILABLE_TIMEOUT * 9 / 10).retry(is_transient, || {
        let group = owner()?;
        Ok((group, source.hold(group)?))
    })
}

/// Passes the keys of `snapshot` that are in the `missing` slots and have `prefix` to `write`, which takes
/// the arguments of [`Format::write`]. Returns the slots that were read.
fn read_group(
    source: &dyn Snapshots,
    snapshot: &BackupView,
    missing: &SlotSet,
    prefix: &[u8],
    mut write: impl FnMut(ExportedFragment, Option<u64>) -> Result<()>,
) -> Result<SlotSet> {
    let slots = slots_to_read(snapshot, missing)?;
    let now = wall_clock_ms();
    let mut check = ValueCheck::default();
    for &database in snapshot.databases.iter().filter(|number| slots.overlaps(&database_slots(**number))) {
        let mut next = Some(ExportPosition::start(database, prefix));
        while let Some(position) = next {
            let export: Export = fetch(source, snapshot, &ExportRequest::Keys(position))?;
            for fragment in export.fragments {
                let is_live = fragment.expires.is_none_or(|at| at > snapshot.clock);
                if is_live && slots.contains(slot(&fragment.info.key)) {
                    check.add(&fragment)?;
                    let expires_at_ms = fragment.expires.map(|at| now.saturating_add(at - snapshot.clock));
                    write(fragment, expires_at_ms)?;
                }
            }
            next = export.next;
        }
    }
    Ok(slots)
}

/// Like [`read_group`], for the libraries that can run in the `selected` slots. Several groups may have a
/// catalog, so it is read together with the first such slot.
fn read_catalogs(
    source: &dyn Snapshots,
    snapshot: &BackupView,
    selected: &SlotSet,
    missing: &SlotSet,
    mut write: impl FnMut(LibraryOwner, &Catalog) -> Result<()>,
) -> Result<SlotSet> {
    let slots = slots_to_read(snapshot, missing)?;
    let mut after = None;
    loop {
        let next: Option<(LibraryOwner, Catalog)> =
            fetch(source, snapshot, &ExportRequest::Catalog { after })?;
        let Some((owner, catalog)) = next else { return Ok(slots) };
        if owner.slots().intersection(selected).spans().first().is_some_and(|span| slots.contains(span.first))
        {
            write(owner, &catalog)?;
        }
        after = Some(owner);
    }
}

/// Returns the `missing` slots that `snapshot` has, and fails if there are none.
fn slots_to_read(snapshot: &BackupView, missing: &SlotSet) -> Result<SlotSet> {
    let slots = missing.intersection(&snapshot.slots);
    if slots.is_empty() {
        return Err(Error::new(ErrorCode::Moved, "slots moved during the backup").hint("try again"));
    }
    Ok(slots)
}

fn fetch<T: DeserializeOwned>(
    source: &dyn Snapshots,
    snapshot: &BackupView,
    request: &ExportRequest,
) -> Result<T> {
    let request = codec::encode(request)
        .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode a request").cause(error))?;
    codec::decode(&source.read(snapshot, request)?)
        .map_err(|error| Error::new(ErrorCode::Corrupt, "the node sent a malformed backup").cause(error))
}

/// Returns whether another snapshot may succeed. `NotFound` means that the node no longer has the previous one.
fn is_transient(error: &Error) -> bool {
    error.is_transient() || error.code() == ErrorCode::NotFound
}

/// Checks that the fragments of a value add up to it.
#[derive(Default)]
pub(super) struct ValueCheck {
    /// The number of bytes or elements so far.
    length: u64,
    crc: crc32fast::Hasher,
}

impl ValueCheck {
    pub fn add(&mut self, fragment: &ExportedFragment) -> Result<()> {
        match &fragment.fragment {
            Fragment::Bytes(bytes) => {
                self.length += bytes.len() as u64;
                self.crc.update(bytes);
            }
            Fragment::Items(items) => {
                self.length += items.iter().filter(|Element(item)| item.is_element()).count() as u64
            }
        }
        if fragment.is_last {
            let ValueCheck { length, crc } = std::mem::take(self);
            if length != fragment.length
                || fragment.checksum.is_some_and(|checksum| checksum != crc.finalize())
            {
                let detail = format!(
                    "the value of {} is incomplete or corrupt",
                    text::escape(split_database(&fragment.info.key).1)
                );
                return Err(Error::new(ErrorCode::Corrupt, detail).hint("run `catstore verify`"));
            }
        }
        Ok(())
    }
}

/// The format of [`super::archive`].
#[derive(Default)]
pub struct Archive {
    index: ArchiveIndex,
    value: ValueWriter,
}

impl Format for Archive {
    type Checkpoint = ArchiveIndex;

    fn begin(
        &mut self,
        out: &mut dyn Write,
        origin: &Origin,
        databases: &ArchivedDatabases,
    ) -> io::Result<()> {
        let mut archive = ArchiveWriter { writer: out, index: self.index };
        archive.write_origin(origin, databases)?;
        self.index = archive.index;
        Ok(())
    }

    fn checkpoint(&self) -> ArchiveIndex {
        self.index
    }

    fn roll_back(&mut self, index: ArchiveIndex) {
        *self = Archive { index, ..Archive::default() };
    }

    fn write(
        &mut self,
        out: &mut dyn Write,
        fragment: ExportedFragment,
        expires_at_ms: Option<u64>,
    ) -> io::Result<()> {
        let mut archive = ArchiveWriter { writer: out, index: self.index };
        let is_last = fragment.is_last;
        self.value.write(fragment, expires_at_ms, &mut archive)?;
        self.index = archive.index;
        if is_last {
            self.value = ValueWriter::default();
        }
        Ok(())
    }

    fn write_libraries(
        &mut self,
        out: &mut dyn Write,
        owner: LibraryOwner,
        catalog: &Catalog,
    ) -> io::Result<()> {
        let mut archive = ArchiveWriter { writer: out, index: self.index };
        archive.write_libraries(owner, &dump_libraries(catalog.sources()), wall_clock_ms() / 1000)?;
        self.index = archive.index;
        Ok(())
    }

    fn finish(self, out: &mut dyn Write) -> io::Result<()> {
        ArchiveWriter { writer: out, index: self.index }.finish(wall_clock_ms() / 1000).map(drop)
    }
}

/// Writes the fragments of one value to an archive.
#[derive(Default)]
struct ValueWriter {
    fragments: u64,
    /// A string whose checksum is not known in advance. The archive needs the checksum before the value.
    held: Option<(SpooledTempFile, crc32fast::Hasher)>,
}

impl ValueWriter {
    fn write(
        &mut self,
        exported: ExportedFragment,
        expires_at_ms: Option<u64>,
        archive: &mut ArchiveWriter<impl Write>,
    ) -> io::Result<()> {
        let ExportedFragment { info, version, modified, length, checksum, fragment, is_last, .. } = exported;
        let entry = ArchiveEntry {
            key: info.key,
            content_type: info.content_type,
            modified_secs: modified / 1000,
            expires_at_ms,
            size: length,
            part: None,
            is_block_string: info.is_block_string,
        };
        self.fragments += 1;
        let bytes = match fragment {
            Fragment::Bytes(bytes) => bytes,
            Fragment::Items(items) => {
                let items = items.into_iter().map(|Element(item)| item).collect();
                let page = CollectionPage { key_type: info.key_type, version, length, items, cursor: None };
                // The JSON can be six times as large as the items, so it is produced twice rather than held.
                let Measured { size, crc } = write_json(Measured::default(), &page)?;
                let part = Some(PartNumber { number: self.fragments, is_last });
                archive.begin_entry(&ArchiveEntry { size, part, ..entry }, crc.finalize())?;
                return write_json(archive, &page)?.end_entry(size);
            }
        };
        if let Some(checksum) = checksum {
            if self.fragments == 1 {
                archive.begin_entry(&entry, checksum)?;
            }
            archive.write_all(&bytes)?;
        } else {
            let (held, crc) =
                self.held.get_or_insert_with(|| (tempfile::spooled_tempfile(CHUNK_SIZE), Default::default()));
            held.write_all(&bytes).map_err(|error| io::Error::other(format!("in $TMPDIR: {error}")))?;
            crc.update(&bytes);
            if is_last {
                archive.begin_entry(&entry, crc.clone().finalize())?;
                held.rewind().and_then(|()| io::copy(held, archive))?;
            }
        }
        if is_last { archive.end_entry(length) } else { Ok(()) }
    }
}

fn write_json<W: Write>(out: W, page: &CollectionPage) -> io::Result<W> {
    let mut out = BufWriter::new(out);
    serde_json::to_writer(&mut out, page)?;
    out.into_inner().map_err(io::IntoInnerError::into_error)
}

/// The size and the checksum of the bytes that were written to it.
#[derive(Default)]
struct Measured {
    size: u64,
    crc: crc32fast::Hasher,
}

impl Write for Measured {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.size += bytes.len() as u64;
        self.crc.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_that_outgrows_the_spool_is_passed_on_in_order() {
        let file = || ThrottledFile::new(tempfile::tempfile().unwrap());
        let mut output = Output {
            target: file(),
            can_truncate: false,
            compresses: false,
            group_start: 0,
            spool: Some((file(), 3)),
        };
        [b"ab", b"cd", b"ef"].iter().for_each(|bytes| output.write_all(*bytes).unwrap());
        assert!(!output.discard_group().unwrap());
        output.target.file.rewind().unwrap();
        assert_eq!(io::read_to_string(output.target.file).unwrap(), "abcdef");
    }
}
