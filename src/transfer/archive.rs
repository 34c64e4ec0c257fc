//! The backup archive format: a tar file with one entry per string, and one or more per collection.
//!
//! A collection is a sequence of adjacent *parts*, each of which is a [`crate::api::CollectionPage`] in
//! JSON. They are named `KEY%part-000001.json` and so on.
//!
//! Metadata is stored in PAX records as extended attributes, which `tar` accepts without warnings: the
//! content type, the expiry time, and a checksum of the key, the metadata and the value. The last entry is
//! [`INDEX_NAME`]. An archive without it is incomplete. The first entries are [`ORIGIN_NAME`] and
//! [`DATABASES_NAME`]. Libraries of functions are in entries named [`LIBRARIES_NAME`].

use super::destination::Contents;
use super::gzip;
use crate::api::slots::{DATABASE_COUNT, SlotTable};
use crate::cluster::topology::SavedDatabases;
use crate::encoding::percent::decode;
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::libraries::LibraryOwner;
use crate::kv::types::function::{MAX_DUMP_BYTES, read_dump};
use crate::kv::{MAX_VALUE_SIZE, TransactionLimits};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::fmt;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use tar::{Builder, EntryType, Header};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Name of the last entry. It cannot collide with a key, because `%` in a key is encoded as `%25`.
const INDEX_NAME: &str = "%index.json";
/// Name of the first entry, which holds the [`Origin`] as one block of JSON.
const ORIGIN_NAME: &str = "%backup.json";
/// Name of the second entry, which holds the [`ArchivedDatabases`] in JSON.
const DATABASES_NAME: &str = "%databases.json";
const MAX_DATABASES_BYTES: usize = 2 << 20;
/// Name of the entry with the `FUNCTION DUMP` of the cluster. That of a database has `-NUMBER` appended.
const LIBRARIES_NAME: &str = "%libraries";
const BLOCK_LEN: usize = 512;
/// Maximum length of a file name on common file systems, in bytes.
const MAX_FILE_NAME_LEN: usize = 255;
/// Maximum length of the name in a ustar header. Longer names go in a PAX record.
const MAX_USTAR_NAME_LEN: usize = 100;
/// Maximum size of the headers of one entry. The `tar` crate reads them into memory.
const MAX_HEADER_BYTES: u64 = 64 << 10;
/// No cluster produces a larger part of a collection. In JSON, a byte of an item takes at most six.
const MAX_PART_BYTES: u64 = 7 * TransactionLimits::MAX_BYTES;

const PAX_KEY: &str = "SCHILY.xattr.user.catstore.key";
const PAX_CHECKSUM: &str = "SCHILY.xattr.user.catstore.check";
const PAX_EXPIRES: &str = "SCHILY.xattr.user.catstore.expires";
const PAX_BLOCKS: &str = "SCHILY.xattr.user.catstore.blocks";
const PAX_PART: &str = "SCHILY.xattr.user.catstore.part";
const PAX_CONTENT_TYPE: &str = "SCHILY.xattr.user.mime_type";
const PAX_ENCODING: &str = "SCHILY.xattr.user.encoding";

/// The metadata of one key in an archive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchiveEntry {
    pub key: Vec<u8>,
    /// The content type, optionally followed by a newline and the content encoding. Empty if there is
    /// neither.
    pub content_type: String,
    /// Modification time, in seconds since the Unix epoch.
    pub modified_secs: u64,
    /// Expiry time, in milliseconds since the Unix epoch.
    pub expires_at_ms: Option<u64>,
    /// Size of the value in bytes.
    pub size: u64,
    /// The part number, if the entry is part of a collection.
    pub part: Option<PartNumber>,
    /// Whether the value is a string that was modified in place, and must remain modifiable.
    pub is_block_string: bool,
}

/// The position of an entry within its collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartNumber {
    /// The part number, starting at 1.
    pub number: u64,
    /// Whether the entry completes the collection.
    pub is_last: bool,
}

impl PartNumber {
    fn parse(text: &str) -> Option<PartNumber> {
        let number = text.strip_suffix(" last");
        Some(PartNumber { number: number.unwrap_or(text).parse().ok()?, is_last: number.is_some() })
    }
}

/// Where and when a backup was taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The cluster ID.
    pub cluster: String,
    /// The start of the backup, in milliseconds since the Unix epoch.
    pub time: u64,
}

/// The databases at the start of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedDatabases {
    pub saved: SavedDatabases,
    pub contents: Contents,
    /// The highest version in any group.
    pub version: u64,
    /// The owners of the slots.
    pub slots: SlotTable,
}

#[derive(Serialize, Deserialize)]
struct FirstEntry {
    #[serde(flatten)]
    origin: Origin,
    /// The length and the CRC-32 of the second entry, which is used before the index has been read.
    databases: (usize, u32),
}

impl fmt::Display for Origin {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = OffsetDateTime::from_unix_timestamp((self.time / 1000) as i64).ok();
        let time = text::or_dash(time.and_then(|time| time.format(&Rfc3339).ok()));
        write!(formatter, "backup of cluster {} at {time}", text::escape(self.cluster.as_bytes()))
    }
}

/// The totals stored in the last entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct ArchiveIndex {
    /// The number of keys.
    pub keys: u64,
    /// The total size of the values in bytes.
    pub bytes: u64,
    /// The CRC-32 of the archive up to this JSON document.
    pub crc32: u32,
}

impl ArchiveEntry {
    /// Returns whether this is the last (or only) entry for its key.
    pub fn completes_key(&self) -> bool {
        self.part.is_none_or(|part| part.is_last)
    }

    /// Returns the value of the [`PAX_PART`] record, which is empty if the entry is not part of a collection.
    fn part_text(&self) -> String {
        let format = |part: PartNumber| format!("{}{}", part.number, if part.is_last { " last" } else { "" });
        self.part.map(format).unwrap_or_default()
    }

    /// Returns the checksum of the key, content type, expiry time and part number, combined with the value's
    /// CRC-32.
    fn checksum(&self, value_crc: u32) -> String {
        let mut crc = crc32fast::Hasher::new();
        let expires = self.expires_at_ms.unwrap_or_default().to_le_bytes();
        [
            &self.key,
            self.content_type.as_bytes(),
            &expires,
            &value_crc.to_le_bytes(),
            self.part_text().as_bytes(),
        ]
        .iter()
        .for_each(|part| crc.update(part));
        format!("{:08x}", crc.finalize())
    }
}

/// Writes an archive. Values are written through the [`Write`] implementation.
pub struct ArchiveWriter<'a> {
    pub writer: &'a mut dyn Write,
    /// Totals of everything written so far.
    pub index: &'a mut ArchiveIndex,
}

impl Write for ArchiveWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.index.crc32 = extend_crc(self.index.crc32, bytes);
        self.writer.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

/// Computes the CRC-32 of the bytes read, and fails instead of reading more than `allowance` bytes.
struct ChecksumReader<'a, R> {
    reader: R,
    crc: &'a Cell<u32>,
    allowance: &'a Cell<u64>,
    position: u64,
}

impl<R: Read> Read for ChecksumReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        let too_long =
            || io::Error::other(format!("the headers of an entry exceed {MAX_HEADER_BYTES} bytes"));
        self.allowance.set(self.allowance.get().checked_sub(count as u64).ok_or_else(too_long)?);
        self.crc.set(extend_crc(self.crc.get(), &buffer[..count]));
        self.position += count as u64;
        Ok(count)
    }
}

/// Skips forward by reading. Without this, the `tar` crate zeroes a buffer of 32 KiB for every header.
impl<R: Read> Seek for ChecksumReader<'_, R> {
    fn seek(&mut self, target: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Current(distance @ 0..) = target else { return Err(io::ErrorKind::Unsupported.into()) };
        let end = self.position + distance.unsigned_abs();
        while self.position < end {
            let count = (end - self.position).min(BLOCK_LEN as u64) as usize;
            self.read_exact(&mut [0; BLOCK_LEN][..count])?;
        }
        Ok(end)
    }
}

fn extend_crc(crc: u32, bytes: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new_with_initial(crc);
    crc.update(bytes);
    crc.finalize()
}

impl ArchiveIndex {
    /// Returns the bytes after the last entry's header: one block of JSON and the two zero blocks that end a
    /// tar file.
    fn trailer(&self) -> Vec<u8> {
        [format!("{:511}\n", serde_json::json!(self).to_string()).as_bytes(), &[0; 1024]].concat()
    }
}

impl ArchiveWriter<'_> {
    /// Writes the entries before the keys.
    pub fn write_origin(&mut self, origin: &Origin, databases: &ArchivedDatabases) -> io::Result<()> {
        let second = to_blocks(databases)?;
        let databases = (second.len(), crc32fast::hash(&second));
        let first = to_blocks(&FirstEntry { origin: origin.clone(), databases })?;
        for (name, blocks) in [(ORIGIN_NAME, first), (DATABASES_NAME, second)] {
            self.write_header(name, blocks.len() as u64, origin.time / 1000)?;
            self.write_all(&blocks)?;
        }
        Ok(())
    }

    /// Writes the libraries of `owner`. `modified` is in seconds since the Unix epoch.
    pub fn write_libraries(&mut self, owner: LibraryOwner, dump: &[u8], modified: u64) -> io::Result<()> {
        let suffix = owner.database().map(|database| format!("-{database}")).unwrap_or_default();
        self.write_header(&format!("{LIBRARIES_NAME}{suffix}"), dump.len() as u64, modified)?;
        self.write_all(dump)?;
        self.end_entry(dump.len() as u64)
    }

    /// Writes the headers of an entry. `value_crc` is the CRC-32 of its value. The caller must then write the
    /// value and call [`ArchiveWriter::end_entry`].
    pub fn begin_entry(&mut self, entry: &ArchiveEntry, value_crc: u32) -> io::Result<()> {
        self.index.keys += u64::from(entry.completes_key());
        let suffix = entry.part.map(|part| format!("%part-{:06}.json", part.number)).unwrap_or_default();
        let name = file_name(&entry.key, &suffix);
        let part = entry.part_text();
        let (content_type, encoding) =
            entry.content_type.split_once('\n').unwrap_or((&entry.content_type, ""));
        let expires = entry.expires_at_ms.map(|at| at.to_string()).unwrap_or_default();
        let key =
            if name.contains("%~") || entry.part.is_some() { encode(&entry.key) } else { String::new() };
        let path = if name.len() > MAX_USTAR_NAME_LEN { &name } else { "" };
        let checksum = entry.checksum(value_crc);
        let records = [
            ("path", path),
            (PAX_KEY, &key),
            (PAX_CONTENT_TYPE, content_type),
            (PAX_ENCODING, encoding),
            (PAX_EXPIRES, &expires),
            (PAX_BLOCKS, if entry.is_block_string { "true" } else { "" }),
            (PAX_PART, &part),
            (PAX_CHECKSUM, &checksum),
        ];
        let present = records.iter().filter(|(_, text)| !text.is_empty());
        let mut pax = Builder::new(Vec::with_capacity(4 * BLOCK_LEN));
        pax.append_pax_extensions(present.map(|(name, text)| (*name, text.as_bytes())))?;
        self.write_all(pax.get_ref())?;
        self.write_header(&name, entry.size, entry.modified_secs)
    }

    fn write_header(&mut self, name: &str, size: u64, modified: u64) -> io::Result<()> {
        let mut header = Header::new_ustar();
        let field = &mut header.as_old_mut().name;
        let short = &name.as_bytes()[..name.len().min(MAX_USTAR_NAME_LEN)];
        field[..short.len()].copy_from_slice(short);
        header.set_entry_type(EntryType::Regular);
        header.set_mode(0o644);
        header.set_size(size);
        header.set_mtime(modified);
        header.set_cksum();
        self.write_all(header.as_bytes())
    }

    /// Finishes an entry whose value has `size` bytes.
    pub fn end_entry(&mut self, size: u64) -> io::Result<()> {
        self.index.bytes += size;
        // Pad to a multiple of the tar block size.
        self.write_all(&[0; 512][..(size.next_multiple_of(512) - size) as usize])
    }

    /// Writes the index.
    pub fn finish(mut self, modified: u64) -> io::Result<()> {
        self.write_header(INDEX_NAME, 512, modified)?;
        self.writer.write_all(&self.index.trailer())
    }
}

/// Returns a line of JSON that is padded to whole blocks.
fn to_blocks(document: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(document)?;
    line.resize((line.len() + 1).next_multiple_of(BLOCK_LEN) - 1, b' ');
    line.push(b'\n');
    Ok(line)
}

/// An archive whose entries have not been read yet.
pub struct ArchiveReader<'a> {
    /// The whole tar file.
    reader: Box<dyn Read + 'a>,
    /// The size of the tar file, if known.
    length: Option<u64>,
    is_compressed: bool,
    /// Only the checksum in the index covers it.
    pub origin: Origin,
    pub databases: ArchivedDatabases,
}

impl<'a> ArchiveReader<'a> {
    /// Reads the start of an archive, which may be compressed with gzip. `length` is the size of `reader`, if known.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Usage`] for another known file format, and those of [`read_error`].
    pub fn open(reader: impl Read + 'a, length: Option<u64>) -> Result<ArchiveReader<'a>> {
        let (head, reader) = peek(reader, 2 * BLOCK_LEN)?;
        let is_compressed = head.starts_with(gzip::MAGIC);
        let (head, reader) = if is_compressed {
            peek(BufReader::with_capacity(64 << 10, gzip::Decoder::new(reader)), 2 * BLOCK_LEN)?
        } else {
            (head, reader)
        };
        check_format(&head)?;
        if !head.starts_with(ORIGIN_NAME.as_bytes()) {
            return Err(corrupt_archive(&format!(
                "it does not start with {ORIGIN_NAME}, so this is not a catstore backup"
            )));
        }
        let json = head.get(BLOCK_LEN..).unwrap_or_default();
        let first: FirstEntry = serde_json::from_slice(json).map_err(|_| malformed(ORIGIN_NAME))?;
        let (databases, reader) = read_databases(reader, first.databases)?;
        let length = if is_compressed { None } else { length };
        Ok(ArchiveReader { reader, length, is_compressed, origin: first.origin, databases })
    }
}

/// Returns the second entry, which must have this `length` and `crc`, and a reader that still includes it.
fn read_databases<'a>(
    reader: Box<dyn Read + 'a>,
    (length, crc): (usize, u32),
) -> Result<(ArchivedDatabases, Box<dyn Read + 'a>)> {
    const OFFSET: usize = 3 * BLOCK_LEN;
    let (head, reader) = peek(reader, OFFSET + length.min(MAX_DATABASES_BYTES))?;
    let json = head.get(OFFSET..).filter(|json| crc32fast::hash(json) == crc);
    let databases = json.and_then(|json| serde_json::from_slice(json).ok());
    Ok((databases.ok_or_else(|| malformed(DATABASES_NAME))?, reader))
}

fn malformed(name: &str) -> Error {
    corrupt_archive(&format!("{name} is truncated or malformed"))
}

/// Returns up to `length` bytes from the start of `reader`, and a reader that still includes them.
fn peek<'a>(mut reader: impl Read + 'a, length: usize) -> Result<(Vec<u8>, Box<dyn Read + 'a>)> {
    let mut head = Vec::new();
    reader.by_ref().take(length as u64).read_to_end(&mut head).map_err(read_error)?;
    Ok((head.clone(), Box::new(io::Cursor::new(head).chain(reader))))
}

/// Rejects a file whose first bytes show another format. An archive never starts with the name of a key.
fn check_format(head: &[u8]) -> Result<()> {
    if head.starts_with(b"REDIS") || head.starts_with(b"VALKEY") {
        return Err(Error::new(ErrorCode::Usage, "this is an RDB file").hint("use `catstore import`"));
    }
    let program = match head.first_chunk() {
        Some(b"\x28\xb5\x2f\xfd") => "zstd",
        Some(b"\xfd7zX") => "xz",
        _ => return Ok(()),
    };
    Err(Error::new(ErrorCode::Usage, format!("the archive is compressed with {program}"))
        .hint(format!("decompress it first: {program} -dc FILE | catstore restore")))
}

/// Returns whose libraries the entry with this name holds, if any.
fn library_owner(path: &[u8]) -> Option<LibraryOwner> {
    let suffix = str::from_utf8(path).ok()?.strip_prefix(LIBRARIES_NAME)?;
    if suffix.is_empty() {
        return Some(LibraryOwner::Cluster);
    }
    let database = suffix.strip_prefix('-')?.parse().ok()?;
    (database < DATABASE_COUNT).then_some(LibraryOwner::Database(database))
}

/// Calls `visit` for each entry of a key, and `visit_libraries` for each verified dump of libraries. Returns
/// the verified index.
///
/// `visit` must read the value to the end and call [`EntryReader::verify`] before using it.
///
/// # Errors
///
/// [`ErrorCode::Corrupt`] if the archive is truncated, modified, or not a catstore backup, and any error from
/// `visit`.
pub fn read_entries(
    ArchiveReader { reader, length, is_compressed, .. }: ArchiveReader<'_>,
    mut visit_libraries: impl FnMut(LibraryOwner, Vec<u8>) -> Result<()>,
    mut visit: impl FnMut(&ArchiveEntry, &mut EntryReader<'_>) -> Result<()>,
) -> Result<ArchiveIndex> {
    let tar_error = |error: io::Error| match error.kind() {
        io::ErrorKind::InvalidData => read_error(error),
        _ => corrupt_archive(&format!("it is truncated or not a tar file: {error}")),
    };
    let crc = Cell::new(0);
    let allowance = Cell::new(MAX_HEADER_BYTES);
    let mut archive =
        tar::Archive::new(ChecksumReader { reader, crc: &crc, allowance: &allowance, position: 0 });
    let mut found = ArchiveIndex::default();
    // While a collection is incomplete, this holds its key and the next expected part number.
    let mut unfinished: Option<(Vec<u8>, u64)> = None;
    for entry in archive.entries_with_seek().map_err(tar_error)? {
        let mut entry = entry.map_err(tar_error)?;
        let path = entry.path_bytes().into_owned();
        let size = entry.size();
        let name = text::escape(&path[..path.len().min(MAX_FILE_NAME_LEN)]);
        // A sparse entry could expand to an arbitrary size before its checksum is verified.
        if entry.header().entry_type() != EntryType::Regular {
            return Err(corrupt_archive(&format!(
                "{name} is not a regular file, so this is not a catstore backup"
            )));
        }
        if path == ORIGIN_NAME.as_bytes() && entry.raw_header_position() == 0 {
            continue;
        }
        if path == DATABASES_NAME.as_bytes() && entry.raw_header_position() == 2 * BLOCK_LEN as u64 {
            allowance.set(size.min(MAX_DATABASES_BYTES as u64) + MAX_HEADER_BYTES);
            continue;
        }
        if path == INDEX_NAME.as_bytes() {
            break;
        }
        if size > MAX_VALUE_SIZE {
            return Err(corrupt_archive(&format!(
                "{name} claims {size} bytes; the maximum value size is {MAX_VALUE_SIZE}"
            )));
        }
        if length.is_some_and(|length| size > length.saturating_sub(entry.raw_file_position())) {
            return Err(corrupt_archive(&format!(
                "it is truncated within {name}, which claims {size} bytes"
            )));
        }
        // Limit further reads to this value plus the headers of the next entry.
        allowance.set(size + MAX_HEADER_BYTES);
        if let Some(owner) = library_owner(&path) {
            let mut dump = Vec::new();
            entry.take(MAX_DUMP_BYTES as u64 + 1).read_to_end(&mut dump).map_err(read_error)?;
            read_dump(&dump).map_err(|_| malformed(&name))?;
            visit_libraries(owner, dump)?;
            found.bytes += size;
            continue;
        }
        let mut metadata = ArchiveEntry { size, ..ArchiveEntry::default() };
        let mut checksum = String::new();
        let bad_metadata = || corrupt_archive(&format!("the metadata of {name} is malformed"));
        let mut key = String::from_utf8_lossy(&path).into_owned();
        let mut encoding = String::new();
        for record in entry.pax_extensions().map_err(tar_error)?.into_iter().flatten() {
            let record = record.map_err(tar_error)?;
            let text = record.value().map_err(|_| bad_metadata())?.to_owned();
            match record.key_bytes() {
                name if name == PAX_KEY.as_bytes() => key = text,
                name if name == PAX_CHECKSUM.as_bytes() => checksum = text,
                name if name == PAX_CONTENT_TYPE.as_bytes() => metadata.content_type = text,
                name if name == PAX_ENCODING.as_bytes() => encoding = format!("\n{text}"),
                name if name == PAX_BLOCKS.as_bytes() => metadata.is_block_string = true,
                name if name == PAX_PART.as_bytes() => {
                    metadata.part = Some(PartNumber::parse(&text).ok_or_else(bad_metadata)?)
                }
                name if name == PAX_EXPIRES.as_bytes() => {
                    metadata.expires_at_ms = Some(text.parse().map_err(|_| bad_metadata())?)
                }
                _ => {}
            }
        }
        if checksum.is_empty() {
            return Err(corrupt_archive(&format!(
                "{name} has no checksum, so this is not a catstore backup"
            )));
        }
        metadata.key = decode(key.as_bytes()).map_err(|_| bad_metadata())?;
        metadata.content_type += &encoding;
        let part = metadata.part.map(|part| (metadata.key.clone(), part.number));
        if unfinished.take() != part.clone().filter(|(_, number)| *number != 1) {
            return Err(corrupt_archive(&format!("part of a collection is missing before {name}")));
        }
        if part.is_some() && size > MAX_PART_BYTES {
            return Err(corrupt_archive(&format!("{name} is too large for a part of a collection")));
        }
        unfinished = match part {
            Some((key, number)) if !metadata.completes_key() => Some((key, number + 1)),
            _ => None,
        };
        let mut value =
            EntryReader { reader: &mut entry, crc: crc32fast::Hasher::new(), expected: checksum, name, size };
        visit(&metadata, &mut value)?;
        found = ArchiveIndex {
            keys: found.keys + u64::from(metadata.completes_key()),
            bytes: found.bytes + size,
            ..found
        };
    }
    found.crc32 = crc.get();
    let mut trailer = found.trailer();
    let mut rest = archive.into_inner();
    rest.read_exact(&mut trailer).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => read_error(error),
        _ => corrupt_archive("it is truncated: the index is missing"),
    })?;
    if is_compressed {
        // The last gzip checksum follows the end of the tar file.
        io::copy(&mut rest.reader.take(MAX_HEADER_BYTES), &mut io::sink()).map_err(read_error)?;
    }
    if trailer == found.trailer() && unfinished.is_none() {
        Ok(found)
    } else {
        Err(corrupt_archive("it does not match the checksum in its index"))
    }
}

/// Reads the value of an entry and computes its checksum.
pub struct EntryReader<'a> {
    reader: &'a mut dyn Read,
    crc: crc32fast::Hasher,
    expected: String,
    name: String,
    /// Number of bytes left to read.
    size: u64,
}

impl EntryReader<'_> {
    /// Checks that the value was read completely and that it and `entry` match the stored checksum.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Corrupt`] if either check fails.
    pub fn verify(&self, entry: &ArchiveEntry) -> Result<()> {
        if self.size > 0 {
            return Err(corrupt_archive(&format!("it is truncated within {}", self.name)));
        }
        if entry.checksum(self.crc.clone().finalize()) == self.expected {
            Ok(())
        } else {
            Err(corrupt_archive(&format!("{} does not match its checksum", self.name)))
        }
    }
}

impl Read for EntryReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        self.crc.update(&buffer[..count]);
        self.size -= count as u64;
        Ok(count)
    }
}

/// Returns the error for an archive that cannot be restored.
pub fn corrupt_archive(reason: &str) -> Error {
    Error::new(ErrorCode::Corrupt, format!("the archive is corrupt: {reason}"))
}

/// Returns [`ErrorCode::Corrupt`] if decompression failed, and otherwise [`ErrorCode::Io`].
pub fn read_error(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::InvalidData => corrupt_archive(&error.to_string()),
        _ => Error::new(ErrorCode::Io, "cannot read the archive").cause(error),
    }
}

/// Returns the file name for a key. A name that is too long is truncated, and `%~` and a hash of the key are
/// inserted before `suffix`.
fn file_name(key: &[u8], suffix: &str) -> String {
    let name = encode(key);
    if name.len() + suffix.len() <= MAX_FILE_NAME_LEN {
        return name + suffix;
    }
    let end = format!("%~{}{suffix}", &blake3::hash(key).to_hex()[..16]);
    let mut length = MAX_FILE_NAME_LEN - end.len();
    while !name.is_char_boundary(length) {
        length -= 1;
    }
    name[..length].to_owned() + &end
}

/// Percent-encodes `/`, `%`, control characters, invalid UTF-8, and the names `.` and `..`.
///
/// `percent_encode` escapes all non-ASCII bytes, so it is applied per character to keep Unicode names
/// readable.
fn encode(key: &[u8]) -> String {
    let is_dots = matches!(key, b"." | b"..");
    let mut name = String::with_capacity(key.len());
    for chunk in key.utf8_chunks() {
        for c in chunk.valid().chars() {
            if is_dots || c.is_control() || matches!(c, '/' | '%') {
                name.extend(percent_encode(c.encode_utf8(&mut [0; 4]).as_bytes(), NON_ALPHANUMERIC));
            } else {
                name.push(c);
            }
        }
        name.extend(percent_encode(chunk.invalid(), NON_ALPHANUMERIC));
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn archive(entries: &[(ArchiveEntry, Vec<u8>)]) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut archive = ArchiveWriter { writer: &mut bytes, index: &mut ArchiveIndex::default() };
        archive
            .write_origin(
                &Origin { cluster: "cats".to_owned(), time: 86_400_000 },
                &ArchivedDatabases::default(),
            )
            .unwrap();
        for (entry, value) in entries {
            archive.begin_entry(entry, crc32fast::hash(value)).unwrap();
            archive.write_all(value).unwrap();
            archive.end_entry(entry.size).unwrap();
        }
        archive.finish(0).unwrap();
        bytes
    }

    fn read_all(archive: &[u8]) -> Result<Vec<(ArchiveEntry, Vec<u8>)>> {
        let mut entries = Vec::new();
        read_entries(
            ArchiveReader::open(archive, None)?,
            |_, _| Ok(()),
            |entry, value| {
                let mut bytes = Vec::new();
                value.read_to_end(&mut bytes).map_err(read_error)?;
                value.verify(entry)?;
                entries.push((entry.clone(), bytes));
                Ok(())
            },
        )?;
        Ok(entries)
    }

    fn sample_entries() -> Vec<(ArchiveEntry, Vec<u8>)> {
        let long = [b"long/".repeat(700), vec![0xff]].concat();
        [&b"A"[..], b"user/1 %", b"..", b"\xff\xdb\x01\n", &long, "é".repeat(90).as_bytes()]
            .iter()
            .enumerate()
            .map(|(number, key)| {
                let value = vec![number as u8; number * 400];
                let content_type = ["", "a/b", "a/b\ngzip", "\ngzip"][number % 4].to_owned();
                let expires = (number % 2 == 0).then_some(1 << 40);
                let size = value.len() as u64;
                (
                    ArchiveEntry {
                        key: key.to_vec(),
                        content_type,
                        expires_at_ms: expires,
                        size,
                        modified_secs: 0,
                        is_block_string: number == 1,
                        part: (number >= 4).then_some(PartNumber { number: 1, is_last: true }),
                    },
                    value,
                )
            })
            .collect()
    }

    #[test]
    fn entries_round_trip() {
        assert_eq!(read_all(&archive(&sample_entries())).unwrap(), sample_entries());
        assert_eq!(read_all(&archive(&[])).unwrap(), []);
    }

    #[test]
    fn keys_map_to_safe_file_names() {
        for (key, name) in [
            (&b"user/1"[..], "user%2F1"),
            (b".", "%2E"),
            (b".a", ".a"),
            (b"5%", "5%25"),
            (b"\xff\n", "%FF%0A"),
            (b"..", "%2E%2E"),
            ("é a\u{7f}\u{85}".as_bytes(), "é a%7F%C2%85"),
        ] {
            assert_eq!(
                (file_name(key, ""), decode(name.as_bytes()).ok()),
                (name.to_owned(), Some(key.to_vec()))
            );
        }
        let [first, second] = b"ab".map(|end| file_name(&[b"x".repeat(300), vec![end]].concat(), ""));
        assert!(
            first.len() == MAX_FILE_NAME_LEN && second.len() == MAX_FILE_NAME_LEN && first != second,
            "{first}"
        );
    }

    #[test]
    fn truncation_is_detected_at_any_offset() {
        let intact = archive(&sample_entries());

        for length in (0..intact.len()).step_by(97) {
            assert_eq!(read_all(&intact[..length]).unwrap_err().code(), ErrorCode::Corrupt, "{length}");
        }
    }

    #[test]
    fn compressed_archive_is_read_unless_any_of_it_is_missing() {
        let plain = archive(&sample_entries());
        let intact: Vec<u8> = plain.chunks(5000).flat_map(|chunk| gzip::member(chunk).unwrap()).collect();
        // A pipe may deliver less than the magic number at first.
        let origin = ArchiveReader::open(intact[..1].chain(&intact[1..]), None).unwrap().origin;
        assert_eq!(origin.to_string(), "backup of cluster cats at 1970-01-02T00:00:00Z");
        assert_eq!(read_all(&intact).unwrap(), sample_entries());
        for length in 0..intact.len() {
            assert_eq!(read_all(&intact[..length]).unwrap_err().code(), ErrorCode::Corrupt, "{length}");
        }
    }

    #[test]
    #[ignore = "make test-all"]
    fn bit_flips_are_detected_at_any_offset() {
        let intact = archive(&sample_entries());
        for bit in (0..8 * intact.len()).step_by(13) {
            let mut corrupted = intact.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read_all(&corrupted).unwrap_err().code(), ErrorCode::Corrupt, "bit {bit}");
        }
    }

    proptest! {
        #[test]
        fn key_encoding_round_trips(key in prop::collection::vec(any::<u8>(), 1..200)) {
            prop_assert_eq!(decode(encode(&key).as_bytes()).ok(), Some(key));
        }

        #[test]
        fn an_edited_archive_is_refused_or_reads_the_same(
            (from, to) in any::<(prop::sample::Index, prop::sample::Index)>(),
            // Edits of whole blocks keep the headers of the other entries in their places.
            unit in prop::sample::select(&[1, 512][..]),
            (removed, copied) in (0..4usize, 0..4usize),
        ) {
            let intact = archive(&sample_entries());
            let span = |at: prop::sample::Index, count: usize| {
                let start = at.index(intact.len() / unit) * unit;
                start..intact.len().min(start + count * unit)
            };
            let mut edited = intact.clone();
            edited.splice(span(to, removed), intact[span(from, copied)].iter().copied());
            match read_all(&edited) {
                Ok(entries) => prop_assert!(entries == sample_entries()),
                Err(error) => prop_assert!(edited != intact && error.code() == ErrorCode::Corrupt, "{error}"),
            }
        }
    }
}
