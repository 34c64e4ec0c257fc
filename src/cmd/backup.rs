//! `catstore backup FILE`: all keys as an archive, while everybody reads and writes; each group as of one moment. `catstore restore FILE`
//! puts them into any cluster.

use super::archive::{self, ArchiveEntry, ArchiveIndex, ArchiveWriter, EntryReader};
use super::options::{ClientArgs, arg_bytes};
use super::{get, output, progress, signals, text};
use crate::client::{Client, MAX_KEY_LEN, PutOptions};
use crate::cluster::slot_migration::SlotSet;
use crate::cluster::slots::slot;
use crate::cluster::view::BackupView;
use crate::error::{Error, ErrorCode, Result, RetryAdvice};
use crate::server::backup::{BackupRow, before_keys, before_parts, read_chunk};
use crate::server::database_prefix;
use crate::server::params::LONGEST_TTL;
use crate::system::{lower_thread_priority, parallel_map_while};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant, SystemTime};

/// So often a group is read anew, because its leader went away.
const BREAKS: usize = 5;
/// Then so much time is left for another one.
const PAUSE: Duration = Duration::from_secs(1);
/// Longer values are kept in a file until they are whole.
const SHORT: u64 = 1 << 20;
/// So many values are put at once.
const AT_ONCE: usize = 32;

/// Arguments of `catstore backup`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The file to write: beside it first, renamed when the archive is whole; without it, or as `-`, standard output
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Only keys that begin with this
    #[arg(long, value_name = "PREFIX", default_value = "")]
    prefix: OsString,
    #[command(flatten)]
    client: ClientArgs,
}

/// Arguments of `catstore restore`.
#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// The archive; without it, or as `-`, standard input
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Puts this before each key
    #[arg(long, value_name = "PREFIX", default_value = "")]
    into: OsString,
    /// Only reads and checks the archive; no cluster is asked
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// An archive on its way to a file.
type Archive = ArchiveWriter<BufWriter<PacedFile>>;

/// Leaves processors and disk to the cluster: each piece is synced at once, because one sync of gigabytes at the end stalls the log of a
/// worker on the same disk for seconds; and then it rests for as long as the piece took.
struct PacedFile {
    file: File,
    since: Instant,
}

impl Write for PacedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_all(bytes)?;
        match self.file.sync_data() {
            // A pipe.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
            synced => synced?,
        }
        std::thread::sleep(self.since.elapsed().min(Duration::from_millis(50)));
        self.since = Instant::now();
        Ok(bytes.len())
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
                return Err(Error::new(ErrorCode::Usage, "an archive is nothing for a terminal")
                    .hint("name a file, or pipe it on"));
            }
            let stdout = io::stdout().as_fd().try_clone_to_owned().map_err(unwritable("standard output"))?;
            return self.write(stdout.into(), false, "standard output").map(drop);
        };
        let (name, target) = (path.display().to_string(), std::path::absolute(path));
        let target = target.and_then(|target| match std::fs::metadata(&target) {
            Ok(there) if !there.is_file() => Err(io::Error::other("it is no file")),
            _ => Ok(target),
        });
        let target = target.map_err(unwritable(&name))?;
        let (file, beside) = get::create_sibling_temp_file(&target, 0o600).map_err(unwritable(&name))?;
        signals::remove_on_signal(&beside)?;
        let file = self.write(file, true, &name)?;
        file.sync_all().map_err(unwritable(&name))?;
        beside.persist(&target).map_err(|error| unwritable(&name)(error.error))?;
        let folder = File::open(target.parent().unwrap_or(&target));
        folder.and_then(|folder| folder.sync_all()).map_err(unwritable(&name))
    }

    /// Writes all groups to `file`. What came of one whose leader went away is taken back, if the file `is_ours`.
    fn write(&self, file: File, is_ours: bool, name: &str) -> Result<File> {
        let client = self.client.connect()?;
        lower_thread_priority();
        let file = PacedFile { file, since: Instant::now() };
        let (mut archive, mut breaks) = (ArchiveWriter::new(BufWriter::with_capacity(1 << 20, file)), 0);
        let mut missing = SlotSet::all();
        while !missing.is_empty() {
            let before = archive.index;

            archive.flush().map_err(unwritable(name))?;
            let place = if is_ours {
                archive.writer.get_mut().file.stream_position().map_err(unwritable(name))?
            } else {
                0
            };
            match self.write_group(&client, &mut archive, &missing, name) {
                Ok(slots) => missing = missing.difference(&slots),
                Err(error) => {
                    let is_undone = archive.index == before || is_ours;
                    let may_pass = error.code().retry_advice() != RetryAdvice::Never
                        || error.code() == ErrorCode::NotFound;
                    breaks += 1;
                    if !is_undone || !may_pass || breaks > BREAKS {
                        return Err(error);
                    }
                    log::info!("a group is read anew: {error}");
                    if is_ours {
                        archive.flush().map_err(unwritable(name))?;
                        let file = &mut archive.writer.get_mut().file;
                        let back = file.seek(SeekFrom::Start(place)).and(file.set_len(place));
                        back.map_err(unwritable(name))?;
                        archive.index = before;
                    }
                    std::thread::sleep(PAUSE);
                    client.cluster()?;
                }
            }
        }
        let ArchiveIndex { keys, bytes, .. } = archive.index;
        let file = archive.finish(now_ms() / 1000).and_then(|writer| Ok(writer.into_inner()?.file));
        let file = file.map_err(unwritable(name))?;
        output::eprint_if_terminal(format!(
            "{name}: {}, {}",
            text::pluralize(keys, "key"),
            text::format_bytes(bytes)
        ));
        Ok(file)
    }

    /// Writes the keys of the group that owns the first of the `missing` slots, as far as they are missing; which slots these are.
    fn write_group(
        &self,
        client: &Client,
        archive: &mut Archive,
        missing: &SlotSet,
        name: &str,
    ) -> Result<SlotSet> {
        let (prefix, view) = (arg_bytes(&self.prefix), client.cached_view());
        let owner = missing.spans().first().and_then(|span| view.slots.owner(span.first));
        let group = owner.ok_or_else(|| Error::new(ErrorCode::NoWorkers, "no worker stores keys yet"))?;
        let (backup, now) = (client.begin_backup(group)?, now_ms());

        let mut rows = BackupRows { client, backup: &backup, rows: VecDeque::new(), next: None };
        let slots = missing.difference(&missing.difference(&backup.slots));
        if slots.is_empty() {
            return Err(Error::new(ErrorCode::Moved, "slots changed hands").hint("try again in a moment"));
        }
        let bar = progress::bytes_bar(&format!("group {group}"), backup.bytes);

        let mut long = BTreeMap::new();
        // A prefix holds in each database of the Redis protocol; without one a single pass finds all keys.
        for database in 0..if prefix.is_empty() { 1 } else { 16 } {
            let prefix = &[&database_prefix(database), prefix].concat()[..];
            (rows.rows, rows.next) = (VecDeque::new(), Some(before_keys(prefix)));
            while let Some(BackupRow::Key(key, record)) =
                rows.next_if(|row| matches!(row, BackupRow::Key(..)))?
            {
                let (meta, slot) = (&record.meta, slot(&key));
                if !key.starts_with(prefix) && key.as_slice() > prefix {
                    break;
                }
                let is_gone = meta.expires.is_some_and(|at| at <= backup.clock);
                if is_gone || !slots.contains(slot) || !key.starts_with(prefix) {
                    continue;
                }
                let (size, modified) = (meta.size, meta.modified / 1000);
                let member = ArchiveEntry {
                    key,
                    content_type: meta.content_type.clone(),
                    modified_secs: modified,
                    // The group's clock need not be the time of day.
                    expires_at_ms: meta.expires.map(|at| now + (at - backup.clock)),
                    size,
                };
                if let Some(parts) = meta.chunks {
                    long.insert((slot, parts.upload), (member, meta.checksum));
                    continue;
                }
                let written = archive.begin_entry(&member, meta.checksum);
                let written = written.and_then(|()| archive.write_all(record.value()));
                written.and_then(|()| archive.end_entry(size)).map_err(unwritable(name))?;
                bar.inc(size);
            }
        }
        for (id, (member, checksum)) in long {
            rows.seek(id);
            archive.begin_entry(&member, checksum).map_err(unwritable(name))?;
            let (mut sum, mut size) = (crc32fast::Hasher::new(), 0);
            let is_next = |row: &BackupRow| matches!(row, BackupRow::Part(other, _) if *other == id);
            while let Some(BackupRow::Part(_, part)) = rows.next_if(is_next)? {
                sum.update(&part);
                size += part.len() as u64;
                archive.write_all(&part).map_err(unwritable(name))?;
                bar.inc(part.len() as u64);
            }
            if (size, sum.finalize()) != (member.size, checksum) {
                let detail = format!("the value of {} did not come whole", text::escape(&member.key));
                return Err(
                    Error::new(ErrorCode::Corrupt, detail).hint("`catstore verify` finds what is damaged")
                );
            }
            archive.end_entry(size).map_err(unwritable(name))?;
        }
        Ok(slots)
    }
}

/// The rows of a backup, as they are wanted.
struct BackupRows<'a> {
    client: &'a Client,
    backup: &'a BackupView,
    rows: VecDeque<BackupRow>,
    /// Behind which row more are to be asked for.
    next: Option<Vec<u8>>,
}

impl Drop for BackupRows<'_> {
    fn drop(&mut self) {
        self.client.end_backup(self.backup);
    }
}

impl BackupRows<'_> {
    /// The next row, if it `fits`.
    fn next_if(&mut self, fits: impl Fn(&BackupRow) -> bool) -> Result<Option<BackupRow>> {
        while let Some(after) = self.next.take_if(|_| self.rows.is_empty()) {
            let chunk = read_chunk(&self.client.read_backup(self.backup, &after)?)?;
            (self.rows, self.next) = (chunk.rows.into(), chunk.next);
        }
        let fits = self.rows.front().is_some_and(fits);
        Ok(if fits { self.rows.pop_front() } else { None })
    }

    /// Goes on to the parts of a value, which are behind all that was read.
    fn seek(&mut self, id: (u16, u64)) {
        let is_before = |row: &BackupRow| !matches!(row, BackupRow::Part(other, _) if *other >= id);
        while self.rows.front().is_some_and(is_before) {
            self.rows.pop_front();
        }
        if self.rows.is_empty() {
            self.next = Some(before_parts(id));
        }
    }
}

/// A value that is to be put.
struct PendingPut {
    key: Vec<u8>,
    value: Vec<u8>,
    content_type: String,
    ttl: Option<Duration>,
}

impl RestoreArgs {
    /// Puts all keys of the archive.
    pub fn run(self) -> Result<()> {
        let path = self.file.as_deref().filter(|path| *path != "-");
        let name = path.map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
        let opened =
            path.map_or_else(|| io::stdin().as_fd().try_clone_to_owned().map(File::from), File::open);
        let opened = opened.and_then(|file| file.metadata().map(|metadata| (file, metadata)));
        let (file, metadata) = opened
            .map_err(|error| Error::new(ErrorCode::Usage, format!("{name} cannot be read")).cause(error))?;
        let bar = progress::bytes_bar(&name, metadata.len());
        let length = metadata.is_file().then_some(metadata.len());
        let reader = BufReader::with_capacity(1 << 20, bar.wrap_read(file));
        let (index, expired) = match self.dry_run {
            true => (archive::read_entries(reader, length, check)?, 0),
            false => self.restore(reader, length)?,
        };
        bar.finish_and_clear();
        let ArchiveIndex { keys, bytes, .. } = index;
        let done = if self.dry_run { "is whole:" } else { "restored" };
        let gone = if expired > 0 { format!("; {expired} have expired since") } else { String::new() };
        output::eprint_if_terminal(format!(
            "{name}: {done} {}, {}{gone}",
            text::pluralize(keys, "key"),
            text::format_bytes(bytes)
        ));
        Ok(())
    }

    /// Puts what `reader` has while it is read. How much there was, and how many keys of it have expired.
    fn restore(&self, reader: impl Read, length: Option<u64>) -> Result<(ArchiveIndex, u64)> {
        let client = self.client.connect()?;
        let (puts, taken) = sync_channel::<PendingPut>(AT_ONCE);
        let (taken, failed, done) = (Mutex::new(taken), OnceLock::new(), AtomicU64::new(0));
        let put = |_: &()| {
            loop {
                let next = taken.lock().recv();
                let Ok(PendingPut { key, value, content_type, ttl }) = next else { return Ok(()) };
                if failed.get().is_some() {
                    continue;
                }
                let options = PutOptions { content_type: Some(content_type), ttl, ..PutOptions::default() };
                match client.put_with(&key, value, options) {
                    Ok(_) => _ = done.fetch_add(1, Relaxed),
                    Err(error) => _ = failed.set(error.context(&text::escape(&key))),
                }
            }
        };
        let (mut read, mut sent, mut last, mut expired) = (Ok(ArchiveIndex::default()), 0, Vec::new(), 0);
        parallel_map_while(&[(); AT_ONCE], put, || {
            read = archive::read_entries(reader, length, |member, value| {
                if let Some(error) = failed.get().cloned() {
                    return Err(error);
                }
                let ttl = member
                    .expires_at_ms
                    .map(|at| Duration::from_millis(at.saturating_sub(now_ms()).min(LONGEST_TTL)));
                let key = self.target(&member.key)?;
                if ttl.is_some_and(|ttl| ttl.is_zero()) {
                    expired += 1;
                    return check(member, value);
                }
                let content_type = archive::content_type(member);
                if member.size > SHORT {
                    let mut file = tempfile::tempfile().map_err(unreadable)?;
                    io::copy(value, &mut file).and_then(|_| file.rewind()).map_err(unreadable)?;
                    value.verify(member)?;
                    let options =
                        PutOptions { content_type: Some(content_type), ttl, ..PutOptions::default() };
                    client.put_file(&key, &mut file, options)?;
                    done.fetch_add(1, Relaxed);
                } else {
                    let mut bytes = Vec::with_capacity(member.size as usize);
                    value.read_to_end(&mut bytes).map_err(unreadable)?;
                    value.verify(member)?;
                    // They are taken until this end is dropped.
                    let _ = puts.send(PendingPut { key, value: bytes, content_type, ttl });
                }
                (sent, last) = (sent + 1, member.key.clone());
                Ok(())
            });
            drop(puts);
        });
        match failed.into_inner().map_or(read, Err) {
            Ok(index) => Ok((index, expired)),
            Err(error) => {
                let detail = match done.into_inner() {
                    done if done < sent => format!("at least {done} of the first {sent} keys were restored"),
                    0 => "nothing was restored before".to_owned(),
                    1 => format!("1 key was restored before: {}", text::escape(&last)),
                    _ => format!("{sent} keys were restored before, up to {}", text::escape(&last)),
                };
                let hint = error.hint_text().map(|hint| format!("{detail}; {hint}")).unwrap_or(detail);
                Err(error.hint(hint))
            }
        }
    }

    /// Where a key goes: with the prefix, in the database of the Redis protocol that it is of.
    fn target(&self, key: &[u8]) -> Result<Vec<u8>> {
        let database =
            (1..16).map(database_prefix).find(|prefix| key.starts_with(prefix)).unwrap_or_default();
        let key = [&database, arg_bytes(&self.into), &key[database.len()..]].concat();
        match key.len() <= MAX_KEY_LEN {
            true => Ok(key),
            false => Err(Error::new(ErrorCode::KeyTooLong, format!("{} is too long", text::escape(&key)))),
        }
    }
}

/// Reads a value to its end and looks whether it is whole.
fn check(member: &ArchiveEntry, value: &mut EntryReader<'_>) -> Result<()> {
    io::copy(value, &mut io::sink()).map_err(unreadable)?;
    value.verify(member)
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn unreadable(error: io::Error) -> Error {
    Error::new(ErrorCode::Io, "the archive cannot be read, or a long value kept in a temporary file")
        .cause(error)
}

fn unwritable(name: &str) -> impl Fn(io::Error) -> Error {
    get::write_error(Path::new(name))
}
