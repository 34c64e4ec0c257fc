//! `catstore backup` writes all keys to an archive while the cluster keeps serving, and `catstore restore`
//! loads an archive into any cluster.
//!
//! Each group is read from a point-in-time snapshot, but different groups are read at different times. A snapshot is
//! lost with its leader. What was read from it is then discarded, so that an archive never mixes two snapshots.

use super::archive::{self, ArchiveEntry, ArchiveIndex, ArchiveWriter, EntryReader, PartNumber};
use super::import;
use super::keys::get;
use super::loader::{Loader, PendingCollection, Rejection, is_distant};
use super::options::{ClientArgs, arg_bytes};
use super::terminal::{output, progress, signals, text};
use crate::api::slots::{DATABASE_COUNT, database_prefix, slot, split_database};
use crate::api::{BackupView, CollectionPage, KeyType, SlotSet};
use crate::client::{Client, MAX_KEY_LEN, PutOptions};
use crate::codec;
use crate::error::{Error, ErrorCode, Result, RetryAdvice};
use crate::kv::backup::{BackupRow, Export, ExportRange, Part, before_chunks, before_keys, read_chunk};
use crate::parallel::parallel_map_while;
use crate::store::record::{Meta, ValueType};
use crate::system::lower_thread_priority;
use indicatif::ProgressBar;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant, SystemTime};

/// Maximum number of snapshots that are taken of one group. Each leader change requires another.
const MAX_SNAPSHOTS: usize = 10;
/// How long a group may be unable to take a snapshot.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before a retry, which gives the group time to elect a leader.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum size of a value that is buffered in memory. During a restore, larger values are staged in a temporary
/// file until their checksum is verified.
const MAX_BUFFERED_VALUE: u64 = 1 << 20;
/// Number of concurrent writes during a restore.
const RESTORE_CONCURRENCY: usize = 32;

/// Arguments of `catstore backup`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Archive to write; an existing file is replaced atomically. Omit it or use `-` for standard output
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Back up only keys with this prefix, in every database
    #[arg(long, value_name = "PREFIX", default_value = "")]
    prefix: OsString,
    #[command(flatten)]
    client: ClientArgs,
}

/// Arguments of `catstore restore`.
#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// Archive to read; omit it or use `-` for standard input
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Prepend this prefix to every key, within its database
    #[arg(long, value_name = "PREFIX", default_value = "")]
    into: OsString,
    /// Verify the archive without contacting a cluster
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: ClientArgs,
}

type Archive = ArchiveWriter<BufWriter<Output>>;

/// A file writer that limits its impact on a cluster running on the same machine.
///
/// Every write is synced immediately, because one fsync of several gigabytes at the end would stall the Raft log of
/// a worker on the same disk for seconds. After each write, the writer sleeps for as long as it took to produce and
/// write that chunk, up to 50 ms.
struct ThrottledFile {
    file: File,
    chunk_start: Instant,
}

impl ThrottledFile {
    fn new(file: File) -> ThrottledFile {
        ThrottledFile { file, chunk_start: Instant::now() }
    }
}

impl Write for ThrottledFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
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
            Some((ThrottledFile::new(file), space.f_bavail.saturating_mul(space.f_frsize) / 2))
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
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some((spool, room)) = self.spool.as_mut().filter(|(_, room)| *room >= bytes.len() as u64) {
            *room -= bytes.len() as u64;
            return spool.write(bytes).map_err(|error| io::Error::other(format!("in $TMPDIR: {error}")));
        }
        self.drain_spool()?;
        self.target.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Args {
    /// Writes the archive.
    pub fn run(self) -> Result<()> {
        let Some(path) = self.file.as_deref().filter(|path| *path != "-") else {
            if output::is_terminal() {
                return Err(Error::new(ErrorCode::Usage, "refusing to write an archive to a terminal")
                    .hint("specify a file, or redirect the output"));
            }
            let stdout = io::stdout().as_fd().try_clone_to_owned().map_err(write_error("standard output"))?;
            return self.write(stdout.into(), false, "standard output").map(drop);
        };
        let (name, target) = (path.display().to_string(), std::path::absolute(path));
        let target = target.and_then(|target| match std::fs::metadata(&target) {
            Ok(existing) if !existing.is_file() => Err(io::Error::other("not a regular file")),
            _ => Ok(target),
        });
        let target = target.map_err(write_error(&name))?;
        let (file, temp_path) = get::create_sibling_temp_file(&target, 0o600).map_err(write_error(&name))?;
        signals::remove_on_signal(&temp_path)?;
        let file = self.write(file, true, &name)?;
        file.sync_all().map_err(write_error(&name))?;
        temp_path.persist(&target).map_err(|error| write_error(&name)(error.error))?;
        let dir = File::open(target.parent().unwrap_or(&target));
        dir.and_then(|dir| dir.sync_all()).map_err(write_error(&name))
    }

    /// Writes all groups to `file`, which is a stream unless `can_truncate` is set.
    fn write(&self, file: File, can_truncate: bool, name: &str) -> Result<File> {
        let client = self.client.connect_patiently()?;
        lower_thread_priority();
        let output = Output { target: ThrottledFile::new(file), can_truncate, group_start: 0, spool: None };
        let mut archive = ArchiveWriter::new(BufWriter::with_capacity(1 << 20, output));
        let (mut missing, mut snapshots) = (SlotSet::all(), 0);
        while !missing.is_empty() {
            let before = archive.index;
            archive.writer.get_mut().begin_group().map_err(write_error(name))?;
            let (group, backup) = begin_group(&client, &missing)?;
            snapshots += 1;
            let written = self.write_group(&client, group, &backup, &mut archive, &missing, name);
            let flushed = archive.flush().map_err(write_error(name));
            let output = archive.writer.get_mut();
            match written {
                Ok(slots) => {
                    flushed.and_then(|()| output.drain_spool().map_err(write_error(name)))?;
                    (missing, snapshots) = (missing.difference(&slots), 0);
                }
                Err(error) if !is_transient(&error) || snapshots == MAX_SNAPSHOTS => return Err(error),
                Err(error) => {
                    flushed?;
                    if !output.discard_group().map_err(write_error(name))? && archive.index != before {
                        return Err(error.hint(
                            "the group cannot be read again, because it did not fit into $TMPDIR; \
                             write to a file, or set TMPDIR to a directory with more free space",
                        ));
                    }
                    log::info!("retrying the backup of a group: {error}");
                    archive.index = before;
                    std::thread::sleep(RETRY_DELAY);
                    client.cluster()?;
                }
            }
        }
        let ArchiveIndex { keys, bytes, .. } = archive.index;
        let file = archive.finish(now_ms() / 1000).and_then(|writer| Ok(writer.into_inner()?.target.file));
        let file = file.map_err(write_error(name))?;
        output::eprint_if_terminal(format!(
            "{name}: {}, {}",
            text::pluralize(keys, "key"),
            text::format_bytes(bytes)
        ));
        Ok(file)
    }

    /// Writes the snapshot of `group` to the archive and then releases the snapshot. Only keys in the `missing`
    /// slots are written. Returns the slots that were backed up.
    fn write_group(
        &self,
        client: &Client,
        group: u32,
        backup: &BackupView,
        archive: &mut Archive,
        missing: &SlotSet,
        name: &str,
    ) -> Result<SlotSet> {
        let (prefix, now) = (arg_bytes(&self.prefix), now_ms());
        let mut rows = BackupRows { client, backup, rows: VecDeque::new(), next: None };
        // The intersection of the missing slots and those in the snapshot.
        let slots = missing.difference(&missing.difference(&backup.slots));
        if slots.is_empty() {
            return Err(Error::new(ErrorCode::Moved, "slots moved during the backup").hint("try again"));
        }
        let bar = progress::bytes_bar(&format!("group {group}"), backup.bytes);

        let filter = KeyFilter { slots: &slots, clock: backup.clock, now };
        let mut chunked = BTreeMap::new();
        // A prefix applies to each of the 16 Redis databases. Without one, a single pass covers all keys.
        for database in 0..if prefix.is_empty() { 1 } else { DATABASE_COUNT } {
            let prefix = &[&database_prefix(database), prefix].concat()[..];
            (rows.rows, rows.next) = (VecDeque::new(), Some(before_keys(prefix)));
            let mut collections = None;
            while let Some(BackupRow::Key(key, record)) =
                rows.next_if(|row| matches!(row, BackupRow::Key(..)))?
            {
                let (meta, slot) = (&record.meta, slot(&key));
                if !key.starts_with(prefix) && key.as_slice() > prefix {
                    break;
                }
                let Some(entry) = filter.entry(key, meta).filter(|entry| entry.key.starts_with(prefix))
                else {
                    continue;
                };
                let size = entry.size;
                match meta.value_type {
                    ValueType::String => {}
                    ValueType::BlockString
                    | ValueType::Hash
                    | ValueType::List
                    | ValueType::Set
                    | ValueType::SortedSet
                    | ValueType::Stream => {
                        let (first, count) = collections.map_or_else(
                            || (entry.key.clone(), 0),
                            |Collections { first, count, .. }| (first, count),
                        );
                        collections = Some(Collections { first, last: entry.key, count: count + 1 });
                        continue;
                    }
                }
                if let Some(chunks) = meta.chunks {
                    chunked.insert((slot, chunks.upload), (entry, meta.checksum));
                    continue;
                }
                let written = archive.begin_entry(&entry, meta.checksum);
                let written = written.and_then(|()| archive.write_all(record.value()));
                written.and_then(|()| archive.end_entry(size)).map_err(write_error(name))?;
                bar.inc(size);
            }
            if let Some(collections) = collections {
                collections.write(&rows, &filter, archive, &bar, name)?;
            }
        }
        for (id, (entry, checksum)) in chunked {
            rows.seek(id);
            archive.begin_entry(&entry, checksum).map_err(write_error(name))?;
            let (mut hasher, mut size) = (crc32fast::Hasher::new(), 0);
            let is_next = |row: &BackupRow| matches!(row, BackupRow::Chunk(other, _) if *other == id);
            while let Some(BackupRow::Chunk(_, chunk)) = rows.next_if(is_next)? {
                hasher.update(&chunk);
                size += chunk.len() as u64;
                archive.write_all(&chunk).map_err(write_error(name))?;
                bar.inc(chunk.len() as u64);
            }
            if (size, hasher.finalize()) != (entry.size, checksum) {
                let detail = format!("the value of {} is incomplete or corrupt", text::escape(&entry.key));
                return Err(Error::new(ErrorCode::Corrupt, detail)
                    .hint("run `catstore verify` to find and repair corrupt values"));
            }
            archive.end_entry(size).map_err(write_error(name))?;
        }
        Ok(slots)
    }
}

/// Takes a snapshot of the group that owns the first of the `missing` slots, and waits for the group if necessary.
fn begin_group(client: &Client, missing: &SlotSet) -> Result<(u32, BackupView)> {
    let deadline = Instant::now() + UNAVAILABLE_TIMEOUT;
    loop {
        let view = client.cached_view();
        let owner = missing.spans().first().and_then(|span| view.slots.owner(span.first));
        let group = owner.ok_or_else(|| Error::new(ErrorCode::NoWorkers, "the cluster has no workers"))?;
        match client.begin_backup(group) {
            // The client gives up early on a node that is stopping, although it may be restarted.
            Err(error) if is_transient(&error) && Instant::now() + RETRY_DELAY < deadline => {
                std::thread::sleep(RETRY_DELAY);
                client.cluster()?;
            }
            begun => return begun.map(|backup| (group, backup)),
        }
    }
}

/// Returns whether another snapshot may succeed. `NotFound` means that the node no longer has the previous one.
fn is_transient(error: &Error) -> bool {
    error.code().retry_advice() != RetryAdvice::Never || error.code() == ErrorCode::NotFound
}

/// Selects the keys of a group's snapshot that belong in the archive.
struct KeyFilter<'a> {
    slots: &'a SlotSet,
    /// The time of the snapshot on the group's clock and on the wall clock.
    clock: u64,
    now: u64,
}

impl KeyFilter<'_> {
    /// Returns the entry for a key, unless it has expired or is outside `slots`.
    fn entry(&self, key: Vec<u8>, meta: &Meta) -> Option<ArchiveEntry> {
        let is_live = meta.expires.is_none_or(|at| at > self.clock);
        (is_live && self.slots.contains(slot(&key))).then(|| ArchiveEntry {
            key,
            content_type: meta.content_type.clone(),
            modified_secs: meta.modified / 1000,
            expires_at_ms: meta.expires.map(|at| self.now.saturating_add(at - self.clock)),
            size: meta.size,
            part: None,
            is_block_string: meta.value_type == ValueType::BlockString,
        })
    }
}

/// The key range and number of the collections and block strings found while scanning a snapshot. Their contents
/// are fetched in a second pass.
struct Collections {
    first: Vec<u8>,
    last: Vec<u8>,
    count: u64,
}

impl Collections {
    /// Fetches and archives the collections and block strings, and checks that none is missing.
    fn write(
        self,
        rows: &BackupRows<'_>,
        filter: &KeyFilter<'_>,
        archive: &mut Archive,
        bar: &ProgressBar,
        name: &str,
    ) -> Result<()> {
        let (mut next, expected_keys) =
            (Some(ExportRange::new(self.first, self.last)), archive.index.keys + self.count);
        let (mut number, mut elements, mut string) = (0, 0, None);
        while let Some(range) = next {
            let export = rows.export(&range)?;
            next = export.next;
            for Part { key, meta, data, is_last } in export.parts {
                let Some(entry) = filter.entry(key, &meta) else { continue };
                bar.inc(data.len() as u64);
                if meta.value_type.is_string() {
                    // Buffer the whole value, because its checksum must be written to the archive first.
                    let (file, hasher) = string.get_or_insert_with(|| {
                        (tempfile::spooled_tempfile(MAX_BUFFERED_VALUE as usize), crc32fast::Hasher::new())
                    });
                    hasher.update(&data);
                    file.write_all(&data).map_err(write_error("a temporary file"))?;
                    elements += data.len() as u64;
                } else {
                    let page = parse_page(&entry, &data)?;
                    number += 1;
                    elements += page.items.iter().filter(|item| item.is_element()).count() as u64;
                    let (size, part) = (data.len() as u64, Some(PartNumber { number, is_last }));
                    let written = archive
                        .begin_entry(&ArchiveEntry { size, part, ..entry.clone() }, crc32fast::hash(&data));
                    written.and_then(|()| archive.write_all(&data)).map_err(write_error(name))?;
                    archive.end_entry(size).map_err(write_error(name))?;
                }
                if !is_last {
                    continue;
                }
                if meta.collection.is_none_or(|collection| collection.length != elements) {
                    let detail = format!("the value of {} is incomplete", text::escape(&entry.key));
                    return Err(Error::new(ErrorCode::Corrupt, detail).hint("run `catstore verify`"));
                }
                (number, elements) = (0, 0);
                if let Some((mut file, hasher)) = string.take() {
                    let written = file.rewind().and_then(|()| archive.begin_entry(&entry, hasher.finalize()));
                    let written = written.and_then(|()| io::copy(&mut file, archive));
                    written.and_then(|size| archive.end_entry(size)).map_err(write_error(name))?;
                }
            }
        }
        match archive.index.keys == expected_keys {
            true => Ok(()),
            false => {
                Err(Error::new(ErrorCode::Corrupt, "the node did not return all collections of its snapshot"))
            }
        }
    }
}

/// A cursor over the rows of a group's snapshot. Fetches rows on demand and releases the snapshot when
/// dropped.
struct BackupRows<'a> {
    client: &'a Client,
    backup: &'a BackupView,
    rows: VecDeque<BackupRow>,
    /// The row after which the next fetch starts, or `None` at the end.
    next: Option<Vec<u8>>,
}

impl Drop for BackupRows<'_> {
    fn drop(&mut self) {
        self.client.end_backup(self.backup);
    }
}

impl BackupRows<'_> {
    fn export(&self, range: &ExportRange) -> Result<Export> {
        let malformed =
            |error| Error::new(ErrorCode::Corrupt, "the node sent malformed collections").cause(error);
        let bytes = self.client.export_backup(self.backup, &codec::encode(range).map_err(malformed)?)?;
        codec::decode(&bytes.into()).map_err(malformed)
    }

    /// Returns the next row if it satisfies `predicate`.
    fn next_if(&mut self, predicate: impl Fn(&BackupRow) -> bool) -> Result<Option<BackupRow>> {
        while let Some(after) = self.next.take_if(|_| self.rows.is_empty()) {
            let chunk = read_chunk(&self.client.read_backup(self.backup, &after)?)?;
            (self.rows, self.next) = (chunk.rows.into(), chunk.next);
        }
        let is_match = self.rows.front().is_some_and(predicate);
        Ok(if is_match { self.rows.pop_front() } else { None })
    }

    /// Advances to the chunks of the value `id` (slot and upload ID), which must sort after all rows returned
    /// so far.
    fn seek(&mut self, id: (u16, u64)) {
        let is_before = |row: &BackupRow| match row {
            BackupRow::Key(..) => true,
            BackupRow::Chunk(other, _) => *other < id,
            BackupRow::Member => false,
        };
        while self.rows.front().is_some_and(is_before) {
            self.rows.pop_front();
        }
        if self.rows.is_empty() {
            self.next = Some(before_chunks(id));
        }
    }
}

/// A verified value that is waiting to be written.
struct PendingPut {
    key: Vec<u8>,
    value: Vec<u8>,
    content_type: String,
    ttl: Option<Duration>,
}

impl RestoreArgs {
    /// Restores or verifies the archive.
    pub fn run(self) -> Result<()> {
        let path = self.file.as_deref().filter(|path| *path != "-");
        let name = path.map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
        let opened =
            path.map_or_else(|| io::stdin().as_fd().try_clone_to_owned().map(File::from), File::open);
        let opened = opened.and_then(|file| file.metadata().map(|metadata| (file, metadata)));
        let (file, metadata) = opened
            .map_err(|error| Error::new(ErrorCode::Usage, format!("cannot read {name}")).cause(error))?;
        let bar = progress::bytes_bar(&name, metadata.len());
        let length = metadata.is_file().then_some(metadata.len());
        let mut reader = BufReader::with_capacity(1 << 20, bar.wrap_read(file));
        // Detect Redis RDB files. A valid archive cannot match, because it starts with a PAX header rather than a
        // key name.
        if reader.fill_buf().map_err(read_error)?.starts_with(b"REDIS") {
            return Err(import::rdb_error());
        }
        let (index, expired) = match self.dry_run {
            true => (archive::read_entries(reader, length, verify_entry)?, 0),
            false => self.restore(reader, length)?,
        };
        bar.finish_and_clear();
        let ArchiveIndex { keys, bytes, .. } = index;
        let totals = format!("{}, {}", text::pluralize(keys, "key"), text::format_bytes(bytes));
        if self.dry_run {
            return output::write(format!("{}: verified {totals}\n", text::sanitize(&name)).as_bytes());
        }
        let expired_note = if expired > 0 { format!("; skipped {expired} expired") } else { String::new() };
        output::eprint_if_terminal(format!("{name}: restored {totals}{expired_note}"));
        Ok(())
    }

    /// Writes keys to the cluster while reading the archive. Returns the archive's index and the number of
    /// keys skipped because they had expired.
    fn restore(&self, reader: impl Read, length: Option<u64>) -> Result<(ArchiveIndex, u64)> {
        let client = self.client.connect_patiently()?;
        let (mut loader, mut pending) = (Loader::new(&client, &self.client)?, None);
        let (sender, receiver) = sync_channel::<PendingPut>(RESTORE_CONCURRENCY);
        let (receiver, failed, done) = (Mutex::new(receiver), OnceLock::new(), AtomicU64::new(0));
        let rejected = AtomicU64::new(0);
        let reject = |key: &[u8], reason: &str| {
            rejected.fetch_add(1, Relaxed);
            output::eprint_line(format!("cannot restore \"{}\": {reason}", text::escape(key)));
        };
        let report_rejections = |loader: &mut Loader<'_>| {
            loader.rejections.drain(..).for_each(|Rejection { key, reason }| reject(&key, &reason));
        };
        let put = |_: &()| {
            loop {
                let next = receiver.lock().recv();
                let Ok(PendingPut { key, value, content_type, ttl }) = next else { return Ok(()) };
                if failed.get().is_some() {
                    continue;
                }
                let options = PutOptions { content_type: Some(content_type), ttl, ..PutOptions::default() };
                match client.put_with(&key, value, options) {
                    Ok(_) => _ = done.fetch_add(1, Relaxed),
                    Err(error) if error.code() == ErrorCode::ValueTooLarge => reject(&key, error.detail()),
                    Err(error) => _ = failed.set(error.context(&text::escape(&key))),
                }
            }
        };
        let (mut read, mut sent, mut last, mut expired) = (Ok(ArchiveIndex::default()), 0, Vec::new(), 0);
        parallel_map_while(&[(); RESTORE_CONCURRENCY], put, || {
            read = archive::read_entries(reader, length, |entry, value| {
                if let Some(error) = failed.get().cloned() {
                    return Err(error);
                }
                let ttl = entry.expires_at_ms.map(|at| Duration::from_millis(at.saturating_sub(now_ms())));
                let key = self.target(&entry.key)?;
                if ttl.is_some_and(|ttl| ttl.is_zero()) {
                    expired += u64::from(entry.completes_key());
                    pending.take().into_iter().for_each(|pending| loader.abandon(pending));
                    return verify_entry(entry, value);
                }
                let content_type = archive::content_type(entry);
                // Only the loader can set such an expiry time, and only an upload can set a content type.
                let is_distant = entry.expires_at_ms.is_some_and(is_distant);
                if let Some(part) = entry.part {
                    let page = read_page(entry, value)?;
                    if part.number == 1 {
                        pending = Some(PendingCollection::new(key, page.key_type));
                    }
                    pending.as_mut().map_or(Ok(()), |pending| loader.extend(pending, page.items))?;
                    let Some(pending) = pending.take_if(|_| part.is_last) else { return Ok(()) };
                    loader.finish(pending, entry.expires_at_ms)?;
                } else if entry.size > MAX_BUFFERED_VALUE || (is_distant && !entry.content_type.is_empty()) {
                    let mut file = tempfile::tempfile().map_err(read_error)?;
                    io::copy(value, &mut file).and_then(|_| file.rewind()).map_err(read_error)?;
                    value.verify(entry)?;
                    let mut upload = |key: &[u8], ttl| {
                        let content_type = Some(content_type.clone());
                        let options = PutOptions { content_type, ttl, ..PutOptions::default() };
                        client.put_file(key, &mut file, options).map(drop)
                    };
                    let stored = if entry.is_block_string && entry.size > MAX_BUFFERED_VALUE {
                        loader.put_blocks(key.clone(), &mut file, entry.size, entry.expires_at_ms)
                    } else if is_distant {
                        loader
                            .put_uploaded(key.clone(), entry.expires_at_ms, |key, ttl| upload(key, Some(ttl)))
                    } else {
                        upload(&key, ttl).map(|()| _ = done.fetch_add(1, Relaxed))
                    };
                    match stored {
                        Err(error) if error.code() == ErrorCode::ValueTooLarge => {
                            reject(&key, error.detail())
                        }
                        stored => stored.map_err(|error| error.context(&text::escape(&key)))?,
                    }
                } else {
                    let mut bytes = Vec::with_capacity(entry.size as usize);
                    value.read_to_end(&mut bytes).map_err(read_error)?;
                    value.verify(entry)?;
                    if is_distant {
                        loader.put_string(key, bytes, entry.expires_at_ms)?;
                    } else {
                        // Sending cannot fail, because the receiver outlives the sender.
                        let _ = sender.send(PendingPut { key, value: bytes, content_type, ttl });
                    }
                }
                report_rejections(&mut loader);
                (sent, last) = (sent + 1, entry.key.clone());
                Ok(())
            });
            drop(sender);
        });
        pending.into_iter().for_each(|pending| loader.abandon(pending));
        let flushed = loader.flush();
        report_rejections(&mut loader);
        done.fetch_add(loader.written, Relaxed);
        match failed.into_inner().map_or(read, Err).and_then(|index| flushed.map(|()| index)) {
            Ok(index) => match rejected.into_inner() {
                0 => Ok((index, expired)),
                count => {
                    let detail = format!("the cluster rejected {}", text::pluralize(count, "key"));
                    Err(Error::new(ErrorCode::Conflict, detail).hint("all other keys were restored"))
                }
            },
            Err(error) => {
                let detail = match done.into_inner() {
                    done if done < sent => format!("at least {done} of the first {sent} keys were restored"),
                    0 => "no keys were restored".to_owned(),
                    1 => format!("1 key was restored: {}", text::escape(&last)),
                    _ => format!("{sent} keys were restored, up to {}", text::escape(&last)),
                };
                let hint = error.hint_text().map(|hint| format!("{detail}; {hint}")).unwrap_or(detail);
                Err(error.hint(hint))
            }
        }
    }

    /// Returns the key to restore to. The `--into` prefix goes after the Redis database prefix, so the key
    /// stays in its database.
    fn target(&self, key: &[u8]) -> Result<Vec<u8>> {
        let (database, name) = split_database(key);
        let key = [&database_prefix(database), arg_bytes(&self.into), name].concat();
        match key.len() <= MAX_KEY_LEN {
            true => Ok(key),
            false => {
                Err(Error::new(ErrorCode::KeyTooLong, format!("the key {} is too long", text::escape(&key))))
            }
        }
    }
}

/// Reads a value to the end and verifies its checksum.
fn verify_entry(entry: &ArchiveEntry, value: &mut EntryReader<'_>) -> Result<()> {
    if entry.part.is_some() {
        return read_page(entry, value).map(drop);
    }
    io::copy(value, &mut io::sink()).map_err(read_error)?;
    value.verify(entry)
}

/// Reads and verifies a part of a collection.
fn read_page(entry: &ArchiveEntry, value: &mut EntryReader<'_>) -> Result<CollectionPage> {
    let mut json = Vec::new();
    value.read_to_end(&mut json).map_err(read_error)?;
    value.verify(entry)?;
    parse_page(entry, &json)
}

fn parse_page(entry: &ArchiveEntry, json: &[u8]) -> Result<CollectionPage> {
    let page =
        serde_json::from_slice(json).ok().filter(|page: &CollectionPage| page.key_type != KeyType::String);
    page.ok_or_else(|| {
        archive::corrupt_archive(&format!("part of {} is malformed", text::escape(&entry.key)))
    })
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn read_error(error: io::Error) -> Error {
    Error::new(ErrorCode::Io, "cannot read the archive or stage a large value in a temporary file")
        .cause(error)
}

fn write_error(name: &str) -> impl Fn(io::Error) -> Error {
    get::write_error(Path::new(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_that_outgrows_the_spool_is_passed_on_in_order() {
        let file = || ThrottledFile::new(tempfile::tempfile().unwrap());
        let mut output =
            Output { target: file(), can_truncate: false, group_start: 0, spool: Some((file(), 3)) };
        [b"ab", b"cd", b"ef"].iter().for_each(|bytes| output.write_all(*bytes).unwrap());
        assert!(!output.discard_group().unwrap());
        output.target.file.rewind().unwrap();
        assert_eq!(io::read_to_string(output.target.file).unwrap(), "abcdef");
    }
}
