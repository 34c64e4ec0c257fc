//! An [`archive`] in a file or a pipe, as the source of a restore.

use super::archive::{self, ArchiveEntry, ArchiveReader, ArchivedDatabases, EntryReader, Origin, read_error};
use super::restore::{BackupReader, Outline, Sink};
use super::temp_file::{TempFile, cannot_keep};
use crate::api::slots::split_database;
use crate::api::{CollectionPage, KeyType};
use crate::encoding::text;
use crate::error::Result;
use crate::kv::dump::KeyInfo;
use crate::kv::types::cursor::Fragment;
use crate::store::record::CHUNK_SIZE;
use indicatif::ProgressBar;
use std::cell::RefCell;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom};

/// The most that is read in search of the entries before the keys.
const MAX_HEAD_BYTES: u64 = 8 << 20;

/// An archive whose first entries have been read.
pub struct ArchiveFile {
    pub origin: Origin,
    pub databases: ArchivedDatabases,
    /// The bytes that this took. A pipe does not return them again.
    head: Vec<u8>,
    rest: File,
    /// The size of the archive, unless it is in a pipe.
    length: Option<u64>,
    progress: fn(&str, u64) -> ProgressBar,
}

/// Keeps a copy of what it reads.
struct Recorder<'a> {
    file: &'a File,
    copy: &'a mut Vec<u8>,
}

impl Read for Recorder<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        self.copy.extend_from_slice(&buffer[..count]);
        Ok(count)
    }
}

impl ArchiveFile {
    /// `progress` creates a progress bar from a label and a number of bytes.
    ///
    /// # Errors
    ///
    /// As for [`ArchiveReader::open`].
    pub fn open(file: File, progress: fn(&str, u64) -> ProgressBar) -> Result<ArchiveFile> {
        let metadata = file.metadata().map_err(read_error)?;
        let length = metadata.is_file().then_some(metadata.len());
        let mut head = Vec::new();
        let reader =
            ArchiveReader::open(Recorder { file: &file, copy: &mut head }.take(MAX_HEAD_BYTES), length)?;
        let origin = reader.origin.clone();
        let databases = reader.databases.clone();
        drop(reader);
        Ok(ArchiveFile { origin, databases, head, rest: file, length, progress })
    }
}

impl BackupReader for ArchiveFile {
    fn describe(&self) -> String {
        self.origin.to_string()
    }

    fn outline(&mut self) -> Result<Outline> {
        let bytes = self.databases.contents.sizes.values().copied().fold(0, u64::saturating_add);
        Ok(Outline { version: self.databases.version, bytes })
    }

    fn preview(&mut self, sink: &mut Sink<'_>) -> Result<()> {
        if self.length.is_none() {
            self.rest = TempFile::copy_of(&self.rest).map_err(|error| {
                cannot_keep("the archive, to see what it would replace,", error)
                    .hint("restore it from a file, or pass --if-absent or --yes")
            })?;
        }
        let start = self.rest.stream_position().map_err(read_error)?;
        self.read(sink)?;
        self.rest.seek(SeekFrom::Start(start)).map(drop).map_err(read_error)
    }

    /// Each entry is verified before it is written.
    fn check(&mut self) -> Result<()> {
        Ok(())
    }

    fn read(&mut self, sink: &mut Sink<'_>) -> Result<()> {
        sink.begin_part(&self.databases.contents)?;
        sink.bar = (self.progress)(sink.verb(), self.length.unwrap_or(0));
        let input = sink.bar.wrap_read(self.head.as_slice().chain(&self.rest));
        let archive = ArchiveReader::open(BufReader::with_capacity(1 << 20, input), self.length)?;
        let sink = RefCell::new(sink);
        let index = archive::read_entries(
            archive,
            |owner, dump| sink.borrow_mut().add_libraries(owner, dump),
            |entry, value| read_entry(entry, value, &mut sink.borrow_mut()),
        )?;
        sink.into_inner().restored.index = index;
        Ok(())
    }
}

fn read_entry(entry: &ArchiveEntry, value: &mut EntryReader<'_>, sink: &mut Sink<'_>) -> Result<()> {
    if !sink.options.selects(&entry.key) {
        return skip(entry, value);
    }
    read_fragments(entry, value, |key_type, fragment| {
        sink.add_fragment(key_info(entry, key_type), entry.expires_at_ms, fragment)
    })?;
    if entry.completes_key() { sink.end_key() } else { Ok(()) }
}

/// Verifies an entry without parsing its value.
fn skip(entry: &ArchiveEntry, value: &mut EntryReader<'_>) -> Result<()> {
    io::copy(value, &mut io::sink()).map_err(read_error)?;
    value.verify(entry)
}

fn key_info(entry: &ArchiveEntry, key_type: KeyType) -> KeyInfo {
    KeyInfo {
        key: entry.key.clone(),
        key_type,
        content_type: entry.content_type.clone(),
        is_block_string: entry.is_block_string,
    }
}

/// Passes the value of an entry to `visit` in at least one fragment, and verifies it. The fragments of a
/// string come before its verification.
fn read_fragments(
    entry: &ArchiveEntry,
    value: &mut EntryReader<'_>,
    mut visit: impl FnMut(KeyType, Fragment) -> Result<()>,
) -> Result<()> {
    if entry.part.is_some() {
        let page = match serde_json::from_reader::<_, CollectionPage>(BufReader::new(&mut *value)) {
            Err(error) if error.is_io() => return Err(read_error(error.into())),
            page => page.ok(),
        };
        skip(entry, value)?;
        let page = page.filter(|page| page.key_type != KeyType::String).ok_or_else(|| {
            archive::corrupt_archive(&format!(
                "part of {} is malformed",
                text::escape(split_database(&entry.key).1)
            ))
        })?;
        return visit(page.key_type, Fragment::items(page.items));
    }
    loop {
        let mut bytes = Vec::with_capacity(entry.size.min(CHUNK_SIZE as u64) as usize);
        let count = value.take(CHUNK_SIZE as u64).read_to_end(&mut bytes).map_err(read_error)?;
        visit(KeyType::String, Fragment::Bytes(bytes.into()))?;
        if count < CHUNK_SIZE {
            return value.verify(entry);
        }
    }
}
