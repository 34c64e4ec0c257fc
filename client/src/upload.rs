//! Chunked, resumable uploads.
//!
//! A large value is sent as numbered chunks (`part` in the HTTP API), several at a time. Storing a chunk is
//! idempotent, so each one is retried independently and an upload survives leader changes. A later upload
//! with the same ID skips the chunks that are already stored. The final request commits the value if the
//! checksum of the stored chunks matches the checksum of the source.

use crate::Client;
use crate::api::UploadList;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::http::{AttemptError, NodeRequest, NodeResponse};
use crate::kv::{PutOptions, PutResponse, key_path, not_found_as_none, parse_put_response, percent_encode};
use crate::parallel::parallel_map;
use crate::retry::WriteSession;
use crate::routes::Target;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeSet;
use std::io::{self, Read, Seek, SeekFrom};
use ureq::http::Method;

/// Size of a chunk. Values up to this size are sent in a single request.
pub(crate) const CHUNK_SIZE: usize = 1 << 20;
/// Maximum number of chunks in flight.
const MAX_CONCURRENT_CHUNKS: usize = 8;
/// The server accepts a chunk only if it is within this many chunks of the first missing one.
const CHUNK_WINDOW: u64 = 16;

/// A seekable source for [`Client::put_file`], such as a [`File`](std::fs::File) or a [`Cursor`](io::Cursor).
pub trait ReadSeek: Read + Seek + Send {}

impl<T: Read + Seek + Send> ReadSeek for T {}

impl Client {
    /// Stores the contents of `file`, from its current position to its end, under `key`.
    ///
    /// The file is streamed in chunks, so memory use does not depend on its size, and the
    /// [timeout](crate::ClientBuilder::timeout) applies to each chunk separately. If
    /// [`PutOptions::upload_id`] identifies an interrupted upload, only the missing chunks are sent.
    ///
    /// # Errors
    ///
    /// As for [`Client::put_with`]. Also returns [`ErrorCode::Io`], without storing the value, if `file`
    /// cannot be read.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let client = catstore_client::Client::connect("localhost:3000")?;
    /// use catstore_client::PutOptions;
    /// use std::fs::File;
    ///
    /// let options = PutOptions {
    ///     content_type: Some("video/x-matroska".into()),
    ///     progress: Some(&|bytes| eprintln!("{bytes} bytes uploaded")),
    ///     ..PutOptions::default()
    /// };
    /// client.put_file("film", &mut File::open("film.mkv")?, options)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn put_file(
        &self,
        key: impl AsRef<[u8]>,
        file: &mut dyn ReadSeek,
        options: PutOptions<'_>,
    ) -> Result<PutResponse> {
        let name = key.as_ref();
        let key = &self.stored_key(name)?;
        let start = file.stream_position().map_err(read_error)?;
        let length = file.seek(SeekFrom::End(0)).map_err(read_error)?.saturating_sub(start);
        file.seek(SeekFrom::Start(start)).map_err(read_error)?;
        if length <= CHUNK_SIZE as u64 {
            let mut value = vec![0; length as usize];
            file.read_exact(&mut value).map_err(read_error)?;
            return self.put_with(name, value, options);
        }
        let upload_id = match &options.upload_id {
            Some(upload_id) => upload_id.clone(),
            None => self.sessions.acquire().map(|session: WriteSession| session.request_id())?,
        };
        let path = format!("{}?upload={}", key_path(key), percent_encode(upload_id.as_bytes()));
        let parse_count = |response: NodeResponse| response.json::<u64>();
        let status =
            self.execute(Target::Key(key), &NodeRequest::idempotent(Method::GET, &path), parse_count);
        let stored_chunks = not_found_as_none(status)?.unwrap_or_default();
        let mut result = self.send_value(key, &path, ChunkReader::new(file, length, stored_chunks), &options);

        // The stored chunks belong to different content, or the cluster has discarded them.
        if let Err(error) = &result
            && matches!(error.code(), ErrorCode::Conflict | ErrorCode::NotFound)
        {
            log::info!("restarting the upload: {error}");
            self.abort_upload(key, &path)?;
            file.seek(SeekFrom::Start(start)).map_err(read_error)?;
            result = self.send_value(key, &path, ChunkReader::new(file, length, 0), &options);
        }

        // Nobody could resume an upload with a random ID. If the group is unavailable, it discards the chunks later.
        if options.upload_id.is_none() && result.as_ref().is_err_and(|error| !error.is_transient()) {
            let _ = self.abort_upload(key, &path);
        }
        result
    }

    /// Returns the unfinished uploads of the database.
    ///
    /// # Errors
    ///
    /// Fails if a group of the database is unavailable.
    pub fn uploads(&self) -> Result<UploadList> {
        let path = format!("/uploads?db={}", self.database_number());
        self.execute(Target::Any, &NodeRequest::idempotent(Method::GET, path), NodeResponse::json)
    }

    /// Discards the unfinished upload that has the `id` in [`Client::uploads`], or all of them. Returns what
    /// was discarded.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::NotFound`] if there is no upload with this ID. Also fails if a group of the database is
    /// unavailable.
    pub fn abort_uploads(&self, id: Option<&str>) -> Result<UploadList> {
        let id = percent_encode(id.unwrap_or("all").as_bytes());
        let path = format!("/uploads/{id}?db={}", self.database_number());
        self.execute(Target::Any, &NodeRequest::idempotent(Method::DELETE, path), NodeResponse::json)
    }

    fn abort_upload(&self, key: &[u8], path: &str) -> Result<()> {
        let request = NodeRequest::idempotent(Method::DELETE, path);
        not_found_as_none(self.execute(Target::Key(key), &request, ignore_response)).map(drop)
    }

    /// Sends the missing chunks, and makes them the value of `key`.
    fn send_value(
        &self,
        key: &[u8],
        path: &str,
        chunks: ChunkReader<'_>,
        options: &PutOptions<'_>,
    ) -> Result<PutResponse> {
        let length = chunks.length;
        let checksum = self.send_chunks(key, path, chunks, options)?;
        let path = format!("{path}&size={length}&checksum={checksum:08x}{}", options.ttl_query('&'));
        let definitive_errors = &[ErrorCode::ConditionFailed, ErrorCode::NotFound, ErrorCode::Conflict];
        let request = options.apply_to(NodeRequest::write(Method::POST, path, definitive_errors), &[]);
        self.execute_write(Target::Key(key), request, |response| parse_put_response(&response))
    }

    /// Sends the chunks that the server does not have yet, and returns the checksum of the complete value.
    fn send_chunks(
        &self,
        key: &[u8],
        path: &str,
        chunks: ChunkReader<'_>,
        options: &PutOptions<'_>,
    ) -> Result<u32> {
        let path = format!("{path}&size={}", chunks.length);
        let chunks = Mutex::new(chunks);
        let chunk_finished = Condvar::new();
        let lock = || chunks.lock();
        let send = |_: &()| {
            let mut chunk = Vec::new();
            loop {
                let is_window_full = |chunks: &mut ChunkReader<'_>| chunks.is_window_full();
                let mut reader = lock();
                chunk_finished.wait_while(&mut reader, is_window_full);
                let next = reader.next(&mut chunk);
                let Some(number) = next.inspect_err(|_| reader.failed = true)? else {
                    return Ok(());
                };
                drop(reader);
                let request = NodeRequest::idempotent(Method::PUT, format!("{path}&part={number}"));
                let request = request.body("application/octet-stream", &chunk);
                let result = self.execute(Target::Key(key), &request, ignore_response);
                let mut reader = lock();
                reader.in_flight.remove(&number);
                reader.failed |= result.is_err();
                reader.uploaded_bytes += chunk.len() as u64;
                chunk_finished.notify_all();
                result?;
                if let Some(progress) = options.progress {
                    progress(reader.uploaded_bytes);
                }
            }
        };
        parallel_map(&[(); MAX_CONCURRENT_CHUNKS], send).into_iter().collect::<Result<()>>()?;
        Ok(chunks.into_inner().checksum.finalize())
    }
}

/// Splits a file into chunks and tracks their progress. Shared by the upload threads.
struct ChunkReader<'a> {
    file: &'a mut dyn ReadSeek,
    length: u64,
    /// The number of leading chunks that the server already has.
    stored_chunks: u64,
    next: u64,
    in_flight: BTreeSet<u64>,
    checksum: crc32fast::Hasher,
    /// Bytes uploaded so far, including skipped chunks.
    uploaded_bytes: u64,
    failed: bool,
}

impl<'a> ChunkReader<'a> {
    fn new(file: &'a mut dyn ReadSeek, length: u64, stored_chunks: u64) -> ChunkReader<'a> {
        let in_flight = BTreeSet::new();
        let checksum = crc32fast::Hasher::new();
        ChunkReader {
            file,
            length,
            stored_chunks,
            next: 0,
            in_flight,
            checksum,
            uploaded_bytes: 0,
            failed: false,
        }
    }

    /// Returns whether the next chunk has to wait because it lies outside the [`CHUNK_WINDOW`].
    fn is_window_full(&self) -> bool {
        !self.failed && self.in_flight.first().is_some_and(|first| self.next >= first + CHUNK_WINDOW)
    }

    /// Reads the next `chunk` to send. Returns its number, or `None` at the end of the file or after a failure.
    /// Skipped chunks are still read, because the checksum covers them.
    fn next(&mut self, chunk: &mut Vec<u8>) -> Result<Option<u64>> {
        while !self.failed && self.next * (CHUNK_SIZE as u64) < self.length {
            let number = self.next;
            let rest = self.length - self.next * CHUNK_SIZE as u64;
            chunk.resize(rest.min(CHUNK_SIZE as u64) as usize, 0);
            self.file.read_exact(chunk).map_err(read_error)?;
            self.checksum.update(chunk);
            self.next += 1;
            if number >= self.stored_chunks {
                self.in_flight.insert(number);
                return Ok(Some(number));
            }
            self.uploaded_bytes += chunk.len() as u64;
        }
        Ok(None)
    }
}

fn ignore_response(_: NodeResponse) -> Result<(), AttemptError> {
    Ok(())
}

/// Wraps an error from the source file. The value has not been committed at this point.
fn read_error(cause: io::Error) -> Error {
    Error::new(ErrorCode::Io, "cannot read the input").outcome(ErrorOutcome::NothingWritten).cause(cause)
}
