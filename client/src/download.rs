//! Streaming reads with checksum verification.
//!
//! An interrupted download resumes with a range request, on any node that can serve the key, provided that
//! the value still has the same version.

use crate::Client;
use crate::api::KeyType;
use crate::collection::key_type;
use crate::error::{Error, ErrorCode, Result};
use crate::http::NodeRequest;
use crate::kv::{key_path, not_found_as_none};
use crate::routes::Target;
use std::io::{self, Read, Write};
use std::sync::mpsc::{channel, sync_channel};
use std::thread;
use ureq::http::Method;

/// Size of the buffers passed to the writer. Data arrives from the network in small slices, but file systems
/// handle large writes more efficiently.
const BUFFER_SIZE: usize = 512 << 10;
/// Maximum number of filled buffers waiting for the writer.
const MAX_QUEUED_BUFFERS: usize = 4;
/// Base number of interruptions that a download tolerates. One more is allowed for each MiB received.
const MAX_INTERRUPTIONS: u64 = 5;

/// The metadata of a value, available before its contents are read.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ValueMetadata {
    /// The version, which changes with every write to the key.
    pub version: u64,
    /// The content type, or an empty string if the node sent none.
    pub content_type: String,
    /// The size of the complete value, in bytes.
    pub size: u64,
    /// For a stale read, how far the replica may lag behind the leader: a number of milliseconds, or
    /// `unknown`.
    pub replica_lag: Option<String>,
    checksum: Option<u32>,
}

/// The length and checksum of the prefix of a value that the caller already has.
///
/// Pass it to [`Client::download`] to fetch only the remainder. The default starts at the beginning, and
/// bytes written through [`Write`] extend the prefix.
#[derive(Debug, Clone, Default)]
pub struct ResumePoint {
    /// The version that the prefix belongs to, if known.
    version: Option<u64>,
    length: u64,
    checksum: crc32fast::Hasher,
}

impl ResumePoint {
    /// Reads up to `length` bytes from `reader` and treats them as the prefix of a value.
    ///
    /// If they belong to a different version of the value, the download fails its final checksum
    /// verification.
    ///
    /// # Errors
    ///
    /// Returns any error from `reader`.
    pub fn from_reader(reader: &mut dyn Read, length: u64) -> io::Result<ResumePoint> {
        let mut resume = ResumePoint::default();
        io::copy(&mut reader.take(length), &mut resume)?;
        Ok(resume)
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

/// A streaming read of one value. Created by [`Client::download`].
///
/// The checksum is verified at the end, so do not trust the data until [`Download::read`] has returned
/// `Ok(0)` or [`Download::copy_to`] has succeeded.
pub struct Download<'a> {
    client: &'a Client,
    key: Vec<u8>,
    allow_stale: bool,
    metadata: ValueMetadata,
    received: ResumePoint,
    body: Box<dyn Read + Send>,
    interruptions: u64,
}

impl Client {
    /// Starts streaming the value of `key`, or returns `None` if the key does not exist. Memory use does not
    /// depend on the size of the value.
    ///
    /// If `allow_stale` is set, any replica may serve the read, even one that lags behind the leader.
    ///
    /// The download skips the prefix described by `resume`, unless the node sends the complete value instead.
    /// [`Download::position`] returns the offset at which it starts.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::OutOfRange`] if `resume` is not empty and the value is not longer than that
    /// prefix, and [`ErrorCode::BadRequest`] if the key is a collection.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// use catstore_client::ResumePoint;
    /// use std::fs::File;
    ///
    /// if let Some(mut download) = client.download("film", false, ResumePoint::default())? {
    ///     println!("downloading {} bytes", download.metadata().size);
    ///     download.copy_to(&mut File::create("film.mkv")?)?;
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn download(
        &self,
        key: impl AsRef<[u8]>,
        allow_stale: bool,
        resume: ResumePoint,
    ) -> Result<Option<Download<'_>>> {
        let name = key.as_ref();
        let key = &self.stored_key(name)?;
        let (target, query) =
            if allow_stale { (Target::Replica(key), "?consistency=stale") } else { (Target::Key(key), "") };
        let mut request = NodeRequest::idempotent(Method::GET, key_path(key) + query);
        if resume.length > 0 {
            request.headers.push(("Range", format!("bytes={}-", resume.length)));
            request.headers.extend(resume.version.map(|version| ("If-Range", format!("\"{version}\""))));
        }
        let Some(response) = not_found_as_none(self.execute(target, &request, Ok))? else { return Ok(None) };
        let key_type = key_type(&response);
        if key_type != KeyType::String {
            let error =
                Error::new(ErrorCode::BadRequest, format!("the key holds a {key_type}, not a string"));
            return Err(error.hint("read it with `Client::collection_page`"));
        }
        // Extracts the start offset and the total size from a header such as `bytes 5-9/10`.
        let parse_range = |text: &str| {
            let mut numbers =
                text.strip_prefix("bytes ")?.split(['-', '/']).map(|number| number.parse().ok());
            Some((numbers.next()??, numbers.nth(1)??))
        };
        let extent = match response.header("Content-Range") {
            Some(text) if response.status() == 206 => parse_range(text),
            _ => response.parse_header("Content-Length").map(|length| (0, length)),
        };
        let (Some(version), Some((offset, length))) = (response.parse_header("ETag"), extent) else {
            return Err(response.protocol_error("missing version or length header"));
        };
        let resume = if offset == 0 {
            ResumePoint::default()
        } else if offset == resume.length && resume.version.is_none_or(|known| known == version) {
            resume
        } else {
            return Err(response.protocol_error("unexpected byte range"));
        };
        let resume = ResumePoint { version: Some(version), ..resume };
        let checksum = response.header("Catstore-Checksum").and_then(|text| text.strip_prefix("crc32="));
        let metadata = ValueMetadata {
            version,
            size: length,
            content_type: response.header("Content-Type").unwrap_or_default().to_owned(),
            replica_lag: response.header("Catstore-Applied-Lag").map(str::to_owned),
            checksum: checksum.and_then(|digits| u32::from_str_radix(digits, 16).ok()),
        };
        let key = name.to_owned();
        let body = Box::new(response.into_reader());
        Ok(Some(Download {
            client: self,
            key,
            allow_stale,
            metadata,
            received: resume,
            body,
            interruptions: 0,
        }))
    }
}

impl Download<'_> {
    /// Returns the metadata of the value.
    pub fn metadata(&self) -> &ValueMetadata {
        &self.metadata
    }

    /// Returns the offset within the value of the next byte to be read.
    pub fn position(&self) -> u64 {
        self.received.length
    }

    /// Reads the next bytes into `buffer` and returns how many were read. `Ok(0)` means that the value is complete
    /// and verified. `buffer` must not be empty while bytes remain.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::Corrupt`] if the complete value does not match its checksum.
    /// - [`ErrorCode::Conflict`] if the transfer was interrupted and the value changed before it could
    ///   resume.
    /// - [`ErrorCode::Unreachable`] if the transfer was interrupted too often.
    pub fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        loop {
            let interruption = match self.body.read(buffer) {
                Ok(0) if self.received.length == self.metadata.size => {
                    return self.verify_checksum().map(|()| 0);
                }
                Ok(0) => None,
                Ok(count) => {
                    self.received.checksum.update(&buffer[..count]);
                    self.received.length += count as u64;
                    return Ok(count);
                }
                Err(error) => Some(error),
            };
            self.reconnect(interruption)?;
        }
    }

    /// Copies the rest of the value to `writer` and flushes it. Writing happens on a separate thread, so that
    /// it overlaps with receiving.
    ///
    /// # Errors
    ///
    /// As for [`Download::read`]. Also returns [`ErrorCode::Io`] if `writer` fails.
    pub fn copy_to(&mut self, writer: &mut (dyn Write + Send)) -> Result<()> {
        let write_error =
            |error| Error::new(ErrorCode::Io, "cannot write the value to its destination").cause(error);
        let (filled, to_write) = sync_channel::<Vec<u8>>(MAX_QUEUED_BUFFERS);
        let (written, to_fill) = channel();
        thread::scope(|scope| {
            let write = move || -> io::Result<()> {
                for buffer in to_write {
                    writer.write_all(&buffer)?;
                    // Return the buffer for reuse. Errors are ignored, because no buffer is needed after the
                    // last read.
                    let _ = written.send(buffer);
                }
                writer.flush()
            };
            let writer_thread = thread::Builder::new().spawn_scoped(scope, write).map_err(write_error)?;
            let read = loop {
                let mut buffer = to_fill.try_recv().unwrap_or_default();
                buffer.resize(BUFFER_SIZE, 0);
                let mut length = 0;
                let mut read = Ok(BUFFER_SIZE);
                while length < BUFFER_SIZE && matches!(read, Ok(1..)) {
                    read = self.read(&mut buffer[length..]).inspect(|count| length += count);
                }
                buffer.truncate(length);
                // Sending fails if the writer has failed. Its error is collected below.
                if filled.send(buffer).is_err() || length < BUFFER_SIZE {
                    break read.map(drop);
                }
            };
            drop(filled);
            let written = writer_thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            written.map_err(write_error).and(read)
        })
    }

    /// Requests the rest of the value after an interruption.
    fn reconnect(&mut self, interruption: Option<io::Error>) -> Result<()> {
        self.interruptions += 1;
        let length = self.received.length;
        if self.interruptions > MAX_INTERRUPTIONS + (length >> 20) {
            let detail = format!("the download was interrupted repeatedly; giving up after {length} bytes");
            let cause = interruption.unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into());
            return Err(Error::new(ErrorCode::Unreachable, detail).cause(cause).hint("retry the download"));
        }
        match self.client.download(&self.key, self.allow_stale, self.received.clone())? {
            Some(rest)
                if rest.metadata.version == self.metadata.version && rest.received.length == length =>
            {
                self.body = rest.body;
                Ok(())
            }
            _ => {
                let detail =
                    format!("the value was modified or deleted after {length} bytes were downloaded");
                Err(Error::new(ErrorCode::Conflict, detail).hint("restart the download from the beginning"))
            }
        }
    }

    fn verify_checksum(&self) -> Result<()> {
        let checksum = self.received.checksum.clone().finalize();
        if self.metadata.checksum.is_none_or(|expected| expected == checksum) {
            return Ok(());
        }
        Err(Error::new(ErrorCode::Corrupt, "the downloaded value does not match its checksum").hint(
            "retry the download; if the error persists, run `catstore verify` to find the corrupt replica",
        ))
    }
}
