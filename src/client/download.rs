//! Values as streams, checked against their checksum. One that breaks off goes on from where it was, at whatever node has it, as long as
//! it keeps its version.

use super::Client;
use super::http::NodeRequest;
use super::kv::{key_path, not_found_as_none, validate_key};
use super::routes::Target;
use crate::error::{Error, ErrorCode, Result};
use std::io::{self, Read, Write};
use std::sync::mpsc::{channel, sync_channel};
use std::thread;
use ureq::http::Method;

/// So many bytes are read and written at once. Whole pieces cost a file system less than those that the network brings.
const PIECE: usize = 512 << 10;
/// So many pieces wait for the writer.
const PIECES: usize = 4;
/// A value may break off so often, and once more for each of its MiB that came.
const BREAKS: u64 = 5;

/// What is known of a value before its first byte.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValueMetadata {
    /// Its version.
    pub version: u64,
    /// Its content type; empty if the node named none.
    pub content_type: String,
    /// How many bytes it has.
    pub size: u64,
    /// For a stale read, how far behind the replica may be, as the node says it.
    pub replica_lag: Option<String>,
    checksum: Option<u32>,
}

/// The beginning of a value.
#[derive(Debug, Clone, Default)]
pub struct ResumePoint {
    /// The version that it is of, if that is known.
    version: Option<u64>,
    length: u64,
    checksum: crc32fast::Hasher,
}

impl ResumePoint {
    /// The next `length` bytes of `reader` are the beginning of a value; of which version, only the checksum will tell.
    pub fn from_reader(reader: &mut dyn Read, length: u64) -> io::Result<ResumePoint> {
        let mut part = ResumePoint::default();
        io::copy(&mut reader.take(length), &mut part)?;
        Ok(part)
    }
}

impl Write for ResumePoint {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.checksum.update(bytes);
        self.length += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A value on its way.
pub struct Download<'a> {
    client: &'a Client,
    key: Vec<u8>,
    is_stale: bool,
    info: ValueMetadata,
    part: ResumePoint,
    body: Box<dyn Read + Send>,
    breaks: u64,
}

impl Client {
    /// Begins to read the value of `key`, if it exists. If `is_stale` any replica may answer, even one that is behind.
    ///
    /// Without the bytes of `part`, unless the value has another version than they; [`Download::position`] says so.
    ///
    /// Errors: `OutOfRange` if the value has no more bytes than `part`.
    pub fn download(
        &self,
        key: impl AsRef<[u8]>,
        is_stale: bool,
        part: ResumePoint,
    ) -> Result<Option<Download<'_>>> {
        let key = validate_key(key.as_ref())?;
        let (target, query) =
            if is_stale { (Target::Replica(key), "?consistency=stale") } else { (Target::Key(key), "") };
        let mut request = NodeRequest::idempotent(Method::GET, key_path(key) + query);
        if part.length > 0 {
            request.headers.push(("Range", format!("bytes={}-", part.length)));
            request.headers.extend(part.version.map(|version| ("If-Range", format!("\"{version}\""))));
        }
        let Some(answer) = not_found_as_none(self.execute(target, &request, Ok))? else { return Ok(None) };
        // `bytes 5-9/10`: from where, and how many there are in all.
        let range = |text: &str| {
            let mut numbers =
                text.strip_prefix("bytes ")?.split(['-', '/']).map(|number| number.parse().ok());
            Some((numbers.next()??, numbers.nth(1)??))
        };
        let place = match answer.header("Content-Range").filter(|_| answer.status() == 206) {
            Some(text) => range(text),
            None => answer.parse_header("Content-Length").map(|length| (0, length)),
        };
        let (Some(version), Some((first, length))) = (answer.parse_header("ETag"), place) else {
            return Err(answer.protocol_error("the value has no version or no length"));
        };
        let part = match first {
            0 => ResumePoint::default(),
            _ if first == part.length && part.version.is_none_or(|known| known == version) => part,
            _ => return Err(answer.protocol_error("it sent another part of the value")),
        };
        let part = ResumePoint { version: Some(version), ..part };
        let checksum = answer.header("Catstore-Checksum").and_then(|text| text.strip_prefix("crc32="));
        let info = ValueMetadata {
            version,
            size: length,
            content_type: answer.header("Content-Type").unwrap_or_default().to_owned(),
            replica_lag: answer.header("Catstore-Applied-Lag").map(str::to_owned),
            checksum: checksum.and_then(|digits| u32::from_str_radix(digits, 16).ok()),
        };
        let (key, body) = (key.to_owned(), Box::new(answer.into_reader()));
        Ok(Some(Download { client: self, key, is_stale, info, part, body, breaks: 0 }))
    }
}

impl Download<'_> {
    /// What is known of the value.
    pub fn info(&self) -> &ValueMetadata {
        &self.info
    }

    /// How many bytes came before the next one.
    pub fn position(&self) -> u64 {
        self.part.length
    }

    /// The next bytes; 0 at the end.
    ///
    /// Errors: `Damaged` if all of the value does not match its checksum; `Conflict` if it broke off, and was changed meanwhile.
    pub fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        loop {
            let broke = match self.body.read(buffer) {
                Ok(0) if self.part.length == self.info.size => return self.check().map(|()| 0),
                Ok(0) => None,
                Ok(count) => {
                    self.part.checksum.update(&buffer[..count]);
                    self.part.length += count as u64;
                    return Ok(count);
                }
                Err(error) => Some(error),
            };
            self.go_on(broke)?;
        }
    }

    /// Writes all of it to `writer`, on a thread of its own: while that writes, the next bytes come.
    ///
    /// Errors: as [`Download::next`]; `System` if `writer` fails.
    pub fn copy_to(&mut self, writer: &mut (dyn Write + Send)) -> Result<()> {
        let unwritable =
            |error| Error::new(ErrorCode::Io, "the value cannot be written to its destination").cause(error);
        let ((filled, to_write), (written, to_fill)) = (sync_channel::<Vec<u8>>(PIECES), channel());
        thread::scope(|scope| {
            let write = move || -> io::Result<()> {
                for piece in to_write {
                    writer.write_all(&piece)?;
                    // Nobody fills it any more behind the last one.
                    let _ = written.send(piece);
                }
                writer.flush()
            };
            let writing = thread::Builder::new().spawn_scoped(scope, write).map_err(unwritable)?;
            let read = loop {
                let mut piece = to_fill.try_recv().unwrap_or_default();
                piece.resize(PIECE, 0);
                let (mut length, mut read) = (0, Ok(PIECE));
                while length < PIECE && matches!(read, Ok(1..)) {
                    read = self.read(&mut piece[length..]).inspect(|count| length += count);
                }
                piece.truncate(length);
                // A writer that has failed takes no more, and says why.
                if filled.send(piece).is_err() || length < PIECE {
                    break read.map(drop);
                }
            };
            drop(filled);
            let written = writing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            written.map_err(unwritable).and(read)
        })
    }

    /// Asks for the rest.
    fn go_on(&mut self, broke: Option<io::Error>) -> Result<()> {
        self.breaks += 1;
        let length = self.part.length;
        if self.breaks > BREAKS + (length >> 20) {
            let detail = format!("the value broke off after {length} bytes, again and again");
            let cause = broke.unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into());
            return Err(Error::new(ErrorCode::Unreachable, detail).cause(cause).hint("get it again"));
        }
        match self.client.download(&self.key, self.is_stale, self.part.clone())? {
            Some(rest) if rest.info.version == self.info.version && rest.part.length == length => {
                self.body = rest.body;
                Ok(())
            }
            _ => {
                let detail = format!("the value was changed or removed when {length} bytes of it had come");
                Err(Error::new(ErrorCode::Conflict, detail).hint("get it again, from its beginning"))
            }
        }
    }

    fn check(&self) -> Result<()> {
        let checksum = self.part.checksum.clone().finalize();
        if self.info.checksum.is_none_or(|expected| expected == checksum) {
            return Ok(());
        }
        Err(Error::new(ErrorCode::Corrupt, "the value that came does not match its checksum")
            .hint("get it again; if it persists, `catstore verify` finds the disk that is damaged"))
    }
}
