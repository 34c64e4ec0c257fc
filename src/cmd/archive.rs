//! The archive that a backup is: a tar of one file for each key. What a file name cannot say stands in PAX records, as extended attributes,
//! so that `tar` takes them without a word: the content type, when the key expires, and a checksum of all that and the value. The
//! last member is [`INDEX`]: an archive without it is not whole.

use super::text;
use crate::error::{Error, ErrorCode, Result};
use crate::server::MOST_BYTES;
use crate::server::params::{UNKNOWN, decode};
use serde::Serialize;
use std::cell::Cell;
use std::fmt::Write as _;
use std::io::{self, Read, Write};
use tar::{Builder, EntryType, Header};

/// The name of the last member; no key has it, because a `%` in a key is written as `%25`.
const INDEX: &str = "%index.json";
/// The longest name of a file, in bytes.
const LONGEST: usize = 255;
/// The longest name that a header has room for; a longer one stands in a record.
const SHORT: usize = 100;
/// Maximum size of the headers of one member. The `tar` crate reads them into memory.
const MAX_HEADER_BYTES: u64 = 64 << 10;

const KEY: &str = "SCHILY.xattr.user.catstore.key";
const CHECK: &str = "SCHILY.xattr.user.catstore.check";
const EXPIRES: &str = "SCHILY.xattr.user.catstore.expires";
const TYPE: &str = "SCHILY.xattr.user.mime_type";
const ENCODING: &str = "SCHILY.xattr.user.encoding";

/// What an archive says of a value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchiveEntry {
    /// The key.
    pub key: Vec<u8>,
    /// The content type, and in a second line the content encoding; empty if there is none.
    pub content_type: String,
    /// When it was written, in seconds since 1970.
    pub modified_secs: u64,
    /// When it expires, in milliseconds since 1970.
    pub expires_at_ms: Option<u64>,
    /// Bytes of the value.
    pub size: u64,
}

/// What the last member says: how much there is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct ArchiveIndex {
    /// The number of keys.
    pub keys: u64,
    /// The bytes of their values.
    pub bytes: u64,
    /// The CRC-32 of all bytes of the archive before this document.
    pub crc32: u32,
}

impl ArchiveEntry {
    /// A checksum of all that matters; `value` is the CRC-32 of the value.
    fn check(&self, value: u32) -> String {
        let mut sum = crc32fast::Hasher::new();
        let expires = self.expires_at_ms.unwrap_or_default().to_le_bytes();
        [&self.key, self.content_type.as_bytes(), &expires, &value.to_le_bytes()]
            .iter()
            .for_each(|part| sum.update(part));
        format!("{:08x}", sum.finalize())
    }
}

/// An archive that is being written.
pub struct ArchiveWriter<W: Write> {
    /// Where it is written to.
    pub writer: W,
    /// What is in it.
    pub index: ArchiveIndex,
}

impl<W: Write> Write for ArchiveWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.index.crc32 = extend(self.index.crc32, bytes);
        self.writer.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

/// Computes the CRC-32 of all that was read, and fails instead of reading more than `allowance` bytes.
struct SummingReader<'a, R> {
    reader: R,
    sum: &'a Cell<u32>,
    allowance: &'a Cell<u64>,
}

impl<R: Read> Read for SummingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        let too_long = || io::Error::other(format!("a member's headers exceed {MAX_HEADER_BYTES} bytes"));
        self.allowance.set(self.allowance.get().checked_sub(count as u64).ok_or_else(too_long)?);
        self.sum.set(extend(self.sum.get(), &buffer[..count]));
        Ok(count)
    }
}

fn extend(sum: u32, bytes: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new_with_initial(sum);
    sum.update(bytes);
    sum.finalize()
}

impl ArchiveIndex {
    /// What stands behind the header of the last member: one block of JSON, and the two empty ones that end a tar.
    fn tail(&self) -> Vec<u8> {
        [format!("{:511}\n", serde_json::json!(self).to_string()).as_bytes(), &[0; 1024]].concat()
    }
}

impl<W: Write> ArchiveWriter<W> {
    /// An archive without members.
    pub fn new(writer: W) -> ArchiveWriter<W> {
        ArchiveWriter { writer, index: ArchiveIndex::default() }
    }

    /// Begins a member, whose value has the CRC-32 `checksum`. All its bytes are written, then comes
    /// [`ArchiveWriter::end`].
    pub fn begin_entry(&mut self, member: &ArchiveEntry, checksum: u32) -> io::Result<()> {
        let name = file_name(&member.key);
        let (content_type, encoding) =
            member.content_type.split_once('\n').unwrap_or((&member.content_type, ""));
        let expires = member.expires_at_ms.map(|at| at.to_string()).unwrap_or_default();
        let key = if name.contains("%~") { encode(&member.key) } else { String::new() };
        let path = if name.len() > SHORT { &name } else { "" };
        let check = member.check(checksum);
        let records = [
            ("path", path),
            (KEY, &key),
            (TYPE, content_type),
            (ENCODING, encoding),
            (EXPIRES, &expires),
            (CHECK, &check),
        ];
        let said = records.iter().filter(|(_, text)| !text.is_empty());
        let mut pax = Builder::new(Vec::new());
        pax.append_pax_extensions(said.map(|(name, text)| (*name, text.as_bytes())))?;
        self.write_all(pax.get_ref())?;
        self.head(&name, member.size, member.modified_secs)
    }

    fn head(&mut self, name: &str, size: u64, modified: u64) -> io::Result<()> {
        let mut header = Header::new_ustar();
        let field = &mut header.as_old_mut().name;
        let short = &name.as_bytes()[..name.len().min(SHORT)];
        field[..short.len()].copy_from_slice(short);
        header.set_entry_type(EntryType::Regular);
        header.set_mode(0o644);
        header.set_size(size);
        header.set_mtime(modified);
        header.set_cksum();
        self.write_all(header.as_bytes())
    }

    /// Ends a member of `size` bytes.
    pub fn end_entry(&mut self, size: u64) -> io::Result<()> {
        self.index.keys += 1;
        self.index.bytes += size;
        // Members are as long as whole blocks.
        self.write_all(&[0; 512][..(size.next_multiple_of(512) - size) as usize])
    }

    /// Ends the archive.
    pub fn finish(mut self, modified: u64) -> io::Result<W> {
        self.head(INDEX, 512, modified)?;
        self.writer.write_all(&self.index.tail()).map(|()| self.writer)
    }
}

/// Reads all members of an archive. `take` gets each with its value, which it has to read to its end; then it is given the checksum of
/// what it read, and answers whether that is right by [`MemberReader`]. `length` is the size of the archive, if it is known.
///
/// Errors: `Damaged` if the archive is cut, changed, or none of ours; those of `take`.
pub fn read_entries(
    reader: impl Read,
    length: Option<u64>,
    mut take: impl FnMut(&ArchiveEntry, &mut EntryReader<'_>) -> Result<()>,
) -> Result<ArchiveIndex> {
    let broken = |error: io::Error| damaged(&format!("it breaks off, or is no tar: {error}"));
    let (sum, allowance) = (Cell::new(0), Cell::new(MAX_HEADER_BYTES));
    let mut archive = tar::Archive::new(SummingReader { reader, sum: &sum, allowance: &allowance });
    let mut found = ArchiveIndex::default();
    for entry in archive.entries().map_err(broken)? {
        let mut entry = entry.map_err(broken)?;
        let (path, size) = (entry.path_bytes().into_owned(), entry.size());
        let name = text::escape(&path[..path.len().min(LONGEST)]);
        // A sparse member expands to any size that it claims, before its checksum can be verified.
        if entry.header().entry_type() != EntryType::Regular {
            return Err(damaged(&format!("{name} is not a regular file, so this is not a catstore backup")));
        }
        if path == INDEX.as_bytes() {
            break;
        }
        if size > MOST_BYTES {
            return Err(damaged(&format!("{name} claims {size} bytes; a value has at most {MOST_BYTES}")));
        }
        if length.is_some_and(|length| size > length.saturating_sub(entry.raw_file_position())) {
            return Err(damaged(&format!("it ends within {name}, which claims {size} bytes")));
        }
        // This value, and the headers of the next member.
        allowance.set(size + MAX_HEADER_BYTES);
        let (mut member, mut check) = (ArchiveEntry { size, ..ArchiveEntry::default() }, String::new());
        let wrong = || damaged(&format!("what it says of {name} is not readable"));
        let (mut key, mut encoding) = (String::from_utf8_lossy(&path).into_owned(), String::new());
        for record in entry.pax_extensions().map_err(broken)?.into_iter().flatten() {
            let record = record.map_err(broken)?;
            let text = record.value().map_err(|_| wrong())?.to_owned();
            match record.key_bytes() {
                name if name == KEY.as_bytes() => key = text,
                name if name == CHECK.as_bytes() => check = text,
                name if name == TYPE.as_bytes() => member.content_type = text,
                name if name == ENCODING.as_bytes() => encoding = format!("\n{text}"),
                name if name == EXPIRES.as_bytes() => {
                    member.expires_at_ms = Some(text.parse().map_err(|_| wrong())?)
                }
                _ => {}
            }
        }
        if check.is_empty() {
            return Err(damaged(&format!("{name} has no checksum: this is no backup of catstore")));
        }
        member.key = decode(key.as_bytes()).map_err(|_| wrong())?;
        member.content_type += &encoding;
        let mut value =
            EntryReader { reader: &mut entry, sum: crc32fast::Hasher::new(), verify: check, name, size };
        take(&member, &mut value)?;
        found = ArchiveIndex { keys: found.keys + 1, bytes: found.bytes + size, ..found };
    }
    found.crc32 = sum.get();
    let mut tail = found.tail();
    archive.into_inner().read_exact(&mut tail).map_err(|_| damaged("it is cut off: its end is missing"))?;
    if tail == found.tail() { Ok(found) } else { Err(damaged("it does not match the checksum at its end")) }
}

/// The value of a member.
pub struct EntryReader<'a> {
    reader: &'a mut dyn Read,
    sum: crc32fast::Hasher,
    verify: String,
    name: String,
    /// How many bytes are left.
    size: u64,
}

impl EntryReader<'_> {
    /// Errors: `Damaged` unless all was read, and is what was written with `member`.
    pub fn verify(&self, member: &ArchiveEntry) -> Result<()> {
        if self.size > 0 {
            return Err(damaged(&format!("it breaks off within {}", self.name)));
        }
        match member.check(self.sum.clone().finalize()) == self.verify {
            true => Ok(()),
            false => Err(damaged(&format!("{} does not match its checksum", self.name))),
        }
    }
}

impl Read for EntryReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        self.sum.update(&buffer[..count]);
        self.size -= count as u64;
        Ok(count)
    }
}

fn damaged(why: &str) -> Error {
    Error::new(ErrorCode::Corrupt, format!("the archive is not whole: {why}"))
}

/// The content type of a member, as a put takes it.
pub fn content_type(member: &ArchiveEntry) -> String {
    match member.content_type.strip_prefix('\n') {
        None if !member.content_type.is_empty() => member.content_type.clone(),
        encoding => format!("{UNKNOWN}{}", encoding.map(|it| format!("\n{it}")).unwrap_or_default()),
    }
}

/// The key as the name of a file: what that cannot hold is percent-encoded, and a name that is too long ends with `%~` and a hash.
fn file_name(key: &[u8]) -> String {
    let name = encode(key);
    if name.len() <= LONGEST {
        return name;
    }
    let end = format!("%~{}", &blake3::hash(key).to_hex()[..16]);
    let mut length = LONGEST - end.len();
    while !name.is_char_boundary(length) {
        length -= 1;
    }
    name[..length].to_owned() + &end
}

fn encode(key: &[u8]) -> String {
    let mut name = String::with_capacity(key.len());
    let hex = |name: &mut String, bytes: &[u8]| {
        for byte in bytes {
            // Writing to a String cannot fail.
            let _ = write!(name, "%{byte:02X}");
        }
    };
    for chunk in key.utf8_chunks() {
        for character in chunk.valid().chars() {
            let is_dots = character == '.' && matches!(key, b"." | b"..");
            match character.is_control() || matches!(character, '/' | '%') || is_dots {
                true => hex(&mut name, character.encode_utf8(&mut [0; 4]).as_bytes()),
                false => name.push(character),
            }
        }
        hex(&mut name, chunk.invalid());
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn archive(members: &[(ArchiveEntry, Vec<u8>)]) -> Vec<u8> {
        let mut archive = ArchiveWriter::new(Vec::new());
        for (member, value) in members {
            archive.begin_entry(member, crc32fast::hash(value)).unwrap();
            archive.write_all(value).unwrap();
            archive.end_entry(member.size).unwrap();
        }
        archive.finish(0).unwrap()
    }

    fn read_all(archive: &[u8]) -> Result<Vec<(ArchiveEntry, Vec<u8>)>> {
        let mut members = Vec::new();
        read_entries(archive, None, |member, value| {
            let mut bytes = Vec::new();
            value.read_to_end(&mut bytes).map_err(|error| damaged(&error.to_string()))?;
            value.verify(member)?;
            members.push((member.clone(), bytes));
            Ok(())
        })?;
        Ok(members)
    }

    fn some() -> Vec<(ArchiveEntry, Vec<u8>)> {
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
                    },
                    value,
                )
            })
            .collect()
    }

    #[test]
    fn members_come_back() {
        assert_eq!(read_all(&archive(&some())).unwrap(), some());
        assert_eq!(read_all(&archive(&[])).unwrap(), []);
    }

    #[test]
    fn names_of_files() {
        for (key, name) in [
            (&b"user/1"[..], "user%2F1"),
            (b".", "%2E"),
            (b".a", ".a"),
            (b"5%", "5%25"),
            (b"\xff\n", "%FF%0A"),
        ] {
            assert_eq!((file_name(key), decode(name.as_bytes()).ok()), (name.to_owned(), Some(key.to_vec())));
        }
        let [one, two] = [b'a', b'b'].map(|end| file_name(&[b"x".repeat(300), vec![end]].concat()));
        assert!(one.len() == LONGEST && two.len() == LONGEST && one != two, "{one}");
    }

    #[test]
    fn a_cut_is_seen_everywhere() {
        let whole = archive(&some());

        for length in (0..whole.len()).step_by(97) {
            assert_eq!(read_all(&whole[..length]).unwrap_err().code(), ErrorCode::Corrupt, "{length}");
        }
    }

    #[test]
    fn a_flipped_bit_is_seen_everywhere() {
        let whole = archive(&some());
        for bit in (0..8 * whole.len()).step_by(13) {
            let mut rotten = whole.clone();
            rotten[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read_all(&rotten).unwrap_err().code(), ErrorCode::Corrupt, "bit {bit}");
        }
    }

    proptest! {
        #[test]
        fn keys_come_back(key in prop::collection::vec(any::<u8>(), 1..200)) {
            prop_assert_eq!(decode(encode(&key).as_bytes()).ok(), Some(key));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = read_all(&bytes);
        }
    }
}
