//! Long values go out in parts, a few at a time. Each part is sent until it is answered, wherever the leader is by then; one that is
//! there already changes nothing. So an upload goes on over any failure, and a later one of the same name from where it was. At the end
//! the store compares the checksum of everything that it has.

use super::http::{AttemptError, NodeRequest, NodeResponse};
use super::kv::{
    PutOptions, PutResponse, key_path, not_found_as_none, parse_put_response, percent_encode, validate_key,
};
use super::routes::Target;
use super::{Client, retry::WriteSession};
use crate::error::{Error, ErrorCode, Result};
use crate::system::parallel_map;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeSet;
use std::io::{self, Read, Seek, SeekFrom};
use ureq::http::Method;

/// Longer values go in parts of so many bytes.
pub(super) const CHUNK_SIZE: usize = 1 << 20;
/// So many parts are on their way at once.
const AT_ONCE: usize = 8;
/// The store takes a part that comes so many before one that it lacks.
const AHEAD: u64 = 16;

/// What can be read from any place: a file.
pub trait ReadSeek: Read + Seek + Send {}

impl<T: Read + Seek + Send> ReadSeek for T {}

impl Client {
    /// Stores all that `file` holds from where it stands. It is read while it is sent, so its size does not matter, and each of its parts
    /// has the deadline of a request for itself.
    ///
    /// If [`PutOptions::upload`] names an upload that broke off, only what is missing is sent.
    ///
    /// Errors: as [`Client::put`]; `System` if `file` cannot be read: nothing was written.
    pub fn put_file(
        &self,
        key: impl AsRef<[u8]>,
        file: &mut dyn ReadSeek,
        options: PutOptions<'_>,
    ) -> Result<PutResponse> {
        let key = validate_key(key.as_ref())?;
        let start = file.stream_position().map_err(unreadable)?;
        let length = file.seek(SeekFrom::End(0)).map_err(unreadable)?.saturating_sub(start);
        file.seek(SeekFrom::Start(start)).map_err(unreadable)?;
        if length <= CHUNK_SIZE as u64 {
            let mut value = vec![0; length as usize];
            file.read_exact(&mut value).map_err(unreadable)?;
            return self.put_with(key, value, options);
        }
        let name = match &options.upload_id {
            Some(name) => name.clone(),
            None => self.sessions.acquire().map(|session: WriteSession| session.request_id())?,
        };
        let path = format!("{}?upload={}", key_path(key), percent_encode(name.as_bytes()));
        let next_part = |answer: NodeResponse| answer.json::<u64>();
        let asked = self.execute(Target::Key(key), &NodeRequest::idempotent(Method::GET, &path), next_part);
        let mut held = not_found_as_none(asked)?.unwrap_or_default();
        loop {
            let sent = self.send_parts(key, &path, PartReader::new(file, length, held), &options).and_then(
                |checksum| {
                    let path = format!("{path}&size={length}&checksum={checksum:08x}{}", options.ttl('&'));
                    let settled_by = &[ErrorCode::ConditionFailed, ErrorCode::NotFound, ErrorCode::Conflict];
                    let request = NodeRequest::write(Method::POST, path, settled_by);
                    self.execute_write(Target::Key(key), options.apply_to(request, &[]), |answer| {
                        parse_put_response(&answer)
                    })
                },
            );
            match sent {
                // What was there is of another file, or forgotten.
                Err(error)
                    if held > 0 && matches!(error.code(), ErrorCode::Conflict | ErrorCode::NotFound) =>
                {
                    log::info!("the upload begins anew: {error}");
                    not_found_as_none(self.execute(
                        Target::Key(key),
                        &NodeRequest::idempotent(Method::DELETE, &path),
                        done,
                    ))?;
                    file.seek(SeekFrom::Start(start)).map_err(unreadable)?;
                    held = 0;
                }
                sent => return sent,
            }
        }
    }

    /// Sends the parts from number `held` on, and returns the checksum of all.
    fn send_parts(
        &self,
        key: &[u8],
        path: &str,
        parts: PartReader<'_>,
        options: &PutOptions<'_>,
    ) -> Result<u32> {
        let (parts, answered) = (Mutex::new(parts), Condvar::new());
        let lock = || parts.lock();
        let send = |_: &()| {
            loop {
                let is_too_far = |parts: &mut PartReader<'_>| parts.is_too_far();
                let mut sending = lock();
                answered.wait_while(&mut sending, is_too_far);
                let next = sending.next();
                let Some((number, part)) = next.inspect_err(|_| sending.failed = true)? else {
                    return Ok(());
                };
                drop(sending);
                let request = NodeRequest::idempotent(Method::PUT, format!("{path}&part={number}"));
                let request = request.body("application/octet-stream", &part);
                let sent = self.execute(Target::Key(key), &request, done);
                let mut sending = lock();
                sending.under_way.remove(&number);
                sending.failed |= sent.is_err();
                sending.done += part.len() as u64;
                answered.notify_all();
                sent?;
                if let Some(tell) = options.progress {
                    tell(sending.done);
                }
            }
        };
        parallel_map(&[(); AT_ONCE], send).into_iter().collect::<Result<()>>()?;
        let sent = parts.into_inner();
        Ok(sent.checksum.finalize())
    }
}

/// The parts of a file, as they go out.
struct PartReader<'a> {
    file: &'a mut dyn ReadSeek,
    length: u64,
    /// So many parts are there already.
    held: u64,
    next: u64,
    under_way: BTreeSet<u64>,
    checksum: crc32fast::Hasher,
    /// So many bytes are done, those that were there already included.
    done: u64,
    failed: bool,
}

impl<'a> PartReader<'a> {
    fn new(file: &'a mut dyn ReadSeek, length: u64, held: u64) -> PartReader<'a> {
        let (under_way, checksum) = (BTreeSet::new(), crc32fast::Hasher::new());
        PartReader { file, length, held, next: 0, under_way, checksum, done: 0, failed: false }
    }

    /// True while the store would refuse the next part, because it lacks one long before it.
    fn is_too_far(&self) -> bool {
        !self.failed && self.under_way.first().is_some_and(|first| self.next >= first + AHEAD)
    }

    /// The next part to send, with its number; none behind the last one, or if one could not be sent.
    fn next(&mut self) -> Result<Option<(u64, Vec<u8>)>> {
        while !self.failed && self.next * (CHUNK_SIZE as u64) < self.length {
            let (number, rest) = (self.next, self.length - self.next * CHUNK_SIZE as u64);
            let mut part = vec![0; rest.min(CHUNK_SIZE as u64) as usize];
            self.file.read_exact(&mut part).map_err(unreadable)?;
            self.checksum.update(&part);
            self.next += 1;
            if number >= self.held {
                self.under_way.insert(number);
                return Ok(Some((number, part)));
            }
            self.done += part.len() as u64;
        }
        Ok(None)
    }
}

fn done(_: NodeResponse) -> Result<(), AttemptError> {
    Ok(())
}

/// The error for what cannot be read before anything is written.
fn unreadable(cause: io::Error) -> Error {
    Error::new(ErrorCode::Io, "what is to be stored cannot be read; nothing was written").cause(cause)
}
