//! Values on their way in. What is longer than a part comes as parts of 1 MiB: the node that gets the bytes, a leader or any other
//! node, cuts them and has the key's group store each, a few at a time; the last command makes them a value. Each of these is an
//! ordinary write: it goes where the leader is by then, and waits for slots that change hands. So a value of any size needs a few MiB
//! of memory here, and disk pushes back to socket: no more is read than is stored.
//!
//! Clients may send the parts themselves, and go on after any failure:
//! `PUT /kv/KEY?upload=ID&part=N`, `GET /kv/KEY?upload=ID`, `POST /kv/KEY?upload=ID&size=S`, `DELETE /kv/KEY?upload=ID`.

use super::body::{self, Body, Intake, SILENCE};
use super::handler::Context;
use super::params::content_type_of_path;
use super::proxy::{Proxy, ProxyAnswer, Target};
use super::respond::shown;
use super::route::{Call, other_methods};
use super::values::{self, PutRequest, check_value, reader, stored, write};
use super::worker::Worker;
use super::{blocking, random, respond, secret_files};
use crate::cluster::slots::slot;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::command::{Command, FinishUpload, Put, PutPart, UploadName};
use crate::replica::keyspace::upload_name;
use crate::replica::tenant::Tenant;
use crate::replica::{CHUNK_SIZE, checksum};
use actix_web::HttpResponse;
use actix_web::dev::Payload;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The longest value that can be stored: parts are counted by 32 bits, and nobody needs as many.
pub const MOST_BYTES: u64 = 1 << 46;
/// Values of up to so many bytes are read whatever else is under way.
const SHORT: usize = 64 << 10;
/// So many bytes of a file are read at once.
const PIECE: u64 = 256 << 10;
/// So many parts of one value are on their way at once; the replica takes twice as many in any order.
const AT_ONCE: usize = 8;

/// Stores a value of whatever size.
pub async fn put(context: &Context<'_>, mut body: Intake<'_>, options: PutRequest) -> Result<HttpResponse> {
    // The leader looks again.
    let limit = context.node.as_worker().map_or(MOST_BYTES, |worker| worker.max_value);
    check_value(body.announced.unwrap_or(0), limit)?;
    let first = body.announced.map_or(SHORT, |length| length.min(SHORT as u64) as usize);
    let mut room = context.body_budget().lease();
    room.grow(first)?;
    let mut part = Vec::with_capacity(first);
    body.fill(&mut part, SHORT).await?;
    if !body.is_over().await? {
        room.grow_later(CHUNK_SIZE - SHORT).await?;
        body.fill(&mut part, CHUNK_SIZE).await?;
    }
    if body.is_over().await? {
        return put_whole(context, options, Bytes::from(part)).await;
    }
    let name = format!("{:016x}", random()?);
    let upload = UploadRequest::new(context, Tenant::STREAMED, &options.key, &name);
    let parts = stream::try_unfold((body, Some((part, room))), |(mut body, first)| async {
        if first.is_none() && body.is_over().await? {
            return Ok(None);
        }
        let (mut part, mut room) = first.unwrap_or_else(|| (Vec::new(), context.body_budget().lease()));
        if part.is_empty() {
            room.grow_later(CHUNK_SIZE).await?;
            body.fill(&mut part, CHUNK_SIZE).await?;
        }
        Ok(Some(((part, room), (body, None))))
    });
    let (mut size, mut checksum, mut next) = (0, crc32fast::Hasher::new(), 0);
    let sent = parts.map(|part| {
        let (part, room) = part?;
        checksum.update(&part);
        size += part.len() as u64;
        check_value(size, limit)?;
        let (upload, number) = (&upload, next);
        next += 1;
        Ok(async move {
            let _room = room;
            upload.send_part(number, part.into()).await
        })
    });
    if let Err(error) = sent.try_buffered(AT_ONCE).try_collect::<()>().await {
        upload.discard().await;
        return Err(error);
    }
    let finished = upload.finish(size, Some(checksum.finalize()), options).await;
    // After other errors the value may still be committed, or the group is unavailable and there is no time for another request.
    if finished.as_ref().is_err_and(|error| {
        matches!(error.code(), ErrorCode::ValueTooLarge | ErrorCode::Conflict | ErrorCode::Overloaded)
    }) {
        upload.discard().await;
    }
    finished
}

/// Stores a value of at most one part.
pub async fn put_whole(context: &Context<'_>, options: PutRequest, value: Bytes) -> Result<HttpResponse> {
    let PutRequest { key, content_type, ttl, condition, id, style } = options;
    let (size, checksum, value) = (value.len() as u64, checksum(&value), value.into());
    let put = Command::Put(Put { key: key.clone(), value, checksum, content_type, ttl, condition });
    stored(&key, size, style, write(context, Target::Slot(slot(&key)), id, put).await?)
}

/// `/put_file/KEY/PATH`: stores a file of this worker's disk.
pub async fn put_file(mut it: Call<'_>) -> Result<HttpResponse> {
    let ((key, path), context) = (it.key_and_rest("/put_file/KEY/PATH")?, it.context);
    let Some(worker) = context.node.as_worker() else {
        return Err(Error::new(ErrorCode::Conflict, "masters do not read local files")
            .hint("send the request to a worker; catstore status lists them"));
    };
    let data = context.node.place.get().map(|place| place.data.clone()).unwrap_or_default();
    let token_files = context.node.guard.tokens.iter().flat_map(|file| file.paths()).cloned().collect();
    let file = LocalFile::open(worker, data, token_files, path).await?;
    let options = PutRequest::new(&mut it, key, file.content_type.clone())?;
    let length = Some(file.length);
    put(context, Intake::new(context.node, file.into_payload(), length), options).await
}

/// `POST /kv/KEY?upload=ID&size=S`: makes the value visible.
pub async fn finish(mut it: Call<'_>) -> Result<HttpResponse> {
    let key = it.key()?;
    let Some(upload) = it.upload(&key)? else { return other_methods(it).await };
    let size = it.required("size")?;
    let checksum = it.query.text("checksum")?.map(|text| u32::from_str_radix(&text, 16)).transpose();
    let checksum = checksum
        .map_err(|_| Error::new(ErrorCode::BadRequest, "`checksum` must be a CRC-32 in hexadecimal"))?;
    let content_type = values::content_type_of(it.context)?;
    upload.finish(size, checksum, PutRequest::new(&mut it, key, content_type)?).await
}

/// A value on its way, part by part.
pub struct UploadRequest<'a> {
    context: &'a Context<'a>,
    key: Vec<u8>,
    name: UploadName,
}

impl<'a> UploadRequest<'a> {
    /// The upload to `key` that `tenant` calls `name`.
    pub fn new(context: &'a Context<'a>, tenant: Tenant, key: &[u8], name: &str) -> UploadRequest<'a> {
        UploadRequest { context, key: key.to_vec(), name: tenant.scope_upload(upload_name(key, name)) }
    }

    fn part_command(&self, number: u32, part: Bytes) -> Command {
        let (checksum, value) = (checksum(&part), part.into());
        Command::PutPart(PutPart { key: self.key.clone(), upload: self.name, number, value, checksum })
    }

    /// Stores a chunk of a streamed body. Retries while the group is overloaded, because the client cannot resend a single chunk.
    async fn send_part(&self, number: u32, part: Bytes) -> Result<()> {
        let command = self.part_command(number, part);
        let began = Instant::now();
        loop {
            match self.step(command.clone()).await {
                // Others write as well: this one is only as fast as the disk.
                Err(error) if error.code() == ErrorCode::Overloaded && began.elapsed() < SILENCE => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                sent => return sent,
            }
        }
    }

    /// Gives the upload up.
    async fn end(&self) -> Result<()> {
        self.step(Command::EndUpload { key: self.key.clone(), upload: self.name }).await
    }

    /// Frees the chunks of a failed upload now if possible; otherwise they expire.
    async fn discard(&self) {
        if let Err(error) = self.end().await {
            log::debug!("cannot remove a failed upload, leaving it to expire: {error}");
        }
    }

    /// Does a step of the upload. Whatever becomes of it, the value was not written.
    async fn step(&self, command: Command) -> Result<()> {
        let outcome = write(self.context, Target::Slot(slot(&self.key)), None, command).await;
        outcome.map(drop).map_err(|error| match error.code() {
            ErrorCode::UnknownOutcome => {
                Error::new(ErrorCode::Interrupted, format!("{}; the value was not stored", error.detail()))
                    .hint("retry; put-file resumes where it stopped")
            }
            _ => error,
        })
    }

    /// The value of `size` bytes is complete; `checksum` is its CRC-32, if that is known.
    async fn finish(&self, size: u64, checksum: Option<u32>, options: PutRequest) -> Result<HttpResponse> {
        let PutRequest { key, content_type, ttl, condition, id, style } = options;
        let upload = self.name;
        let command = FinishUpload { key: key.clone(), upload, size, checksum, content_type, ttl, condition };
        let (target, command) = (Target::Slot(slot(&key)), Command::FinishUpload(command));
        stored(&key, size, style, write(self.context, target, id, command).await?)
    }

    /// `PUT /kv/KEY?upload=ID&part=N`.
    pub async fn take_part(self, number: u32) -> Result<HttpResponse> {
        let Body { bytes, lease: _lease } = body::read(self.context, CHUNK_SIZE).await?;
        if bytes.is_empty() {
            return Err(Error::new(ErrorCode::BadRequest, "a chunk must not be empty")
                .hint("to store an empty value, omit ?upload"));
        }
        self.step(self.part_command(number, Bytes::from(bytes))).await?;
        Ok(HttpResponse::NoContent().finish())
    }

    /// `DELETE /kv/KEY?upload=ID`.
    pub async fn give_up(self) -> Result<HttpResponse> {
        self.end().await?;
        Ok(HttpResponse::NoContent().finish())
    }

    /// `GET /kv/KEY?upload=ID`: which part comes next.
    pub async fn next_part(self) -> Result<HttpResponse> {
        let proxy = Proxy::read(self.context, Target::Slot(slot(&self.key)), false)?;
        let found = proxy.run(async |replica| {
            let (reader, _) = reader(replica, false, proxy.deadline).await?;
            reader.next_part(&self.key, &self.name)
        });
        match found.await? {
            ProxyAnswer::There(answer) => Ok(answer),
            ProxyAnswer::Here(Some(next)) => Ok(respond::text(next.to_string())),
            ProxyAnswer::Here(None) => Err(no_upload()),
        }
    }
}

/// The error of an upload that is not there.
pub fn no_upload() -> Error {
    Error::new(ErrorCode::NotFound, "the upload does not exist; nothing was written")
        .hint("an idle upload expires after an hour; start again with part 0")
}

/// A file of this worker's disk, and nothing but a file below `--files`. The path is checked part by part, then where the opened
/// file really is, so that a link leads nowhere else.
#[derive(Debug)]
struct LocalFile {
    file: File,
    length: u64,
    /// What its name suggests.
    content_type: String,
}

impl LocalFile {
    /// Opens the file at `path` below the folder that `worker` may read, and not below `data`. Errors: `Forbidden`, `NotFound`,
    /// `BadRequest`.
    async fn open(
        worker: &Worker,
        data: PathBuf,
        token_files: Vec<PathBuf>,
        path: Vec<u8>,
    ) -> Result<LocalFile> {
        let root = worker.files.clone().ok_or_else(|| {
            Error::new(
                ErrorCode::Forbidden,
                "this worker does not read local files because it was started without --files",
            )
            .hint("start it with --files DIR, or use PUT /kv/KEY")
        })?;
        blocking(move || open_below(&root, &data, &token_files, &path)).await
    }

    /// Its bytes, as if a client sent them.
    fn into_payload(self) -> Payload {
        let payload = stream::try_unfold(self.file.take(self.length), |mut rest| async {
            let read = blocking(move || {
                let mut piece = Vec::new();
                Ok(rest.by_ref().take(PIECE).read_to_end(&mut piece).map(|_| (Bytes::from(piece), rest)))
            });
            let (piece, rest) = read.await.map_err(io::Error::other)??;
            Ok((!piece.is_empty()).then_some((piece, rest)))
        });
        Payload::Stream { payload: Box::pin(payload) }
    }
}

fn open_below(root: &Path, data: &Path, token_files: &[PathBuf], path: &[u8]) -> Result<LocalFile> {
    check_parts(path)?;
    let asked = root.join(OsStr::from_bytes(path));
    // Never wait for a pipe.
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(&asked);
    let file = file.map_err(|error| unreadable(path, error))?;
    let real = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
    let real = real.map_err(|error| unreadable(path, error))?;
    check_place(root, data, &real, path)?;
    let metadata = file.metadata().map_err(|error| unreadable(path, error))?;
    if !metadata.is_file() {
        return Err(Error::new(ErrorCode::Forbidden, format!("{} is not a regular file", shown(path))));
    }
    let reason = secret_files::reason_to_reject(&file, &real, token_files);
    if let Some(reason) = reason.map_err(|error| unreadable(path, error))? {
        return Err(Error::new(ErrorCode::Forbidden, format!("{} may not be read: {reason}", shown(path)))
            .hint("to store it anyway, upload it with `catstore put-file` or PUT /kv/KEY"));
    }
    Ok(LocalFile { file, length: metadata.len(), content_type: content_type_of_path(&asked) })
}

fn check_parts(path: &[u8]) -> Result<()> {
    if path.is_empty() || path.contains(&0) {
        return Err(Error::new(ErrorCode::BadRequest, "the file path is empty or contains a NUL byte"));
    }
    for part in path.split(|byte| *byte == b'/') {
        if part.is_empty() || part.starts_with(b".") {
            return Err(Error::new(
                ErrorCode::Forbidden,
                format!("{} has a component that is empty or starts with a dot", shown(path)),
            )
            .hint("use a plain path relative to --files"));
        }
    }
    Ok(())
}

fn check_place(root: &Path, data: &Path, real: &Path, path: &[u8]) -> Result<()> {
    let below = real.strip_prefix(root).map_err(|_| {
        Error::new(ErrorCode::Forbidden, format!("{} is outside the --files directory", shown(path)))
            .hint("start the worker with --files DIR")
    })?;
    let hidden = below.components().any(|part| part.as_os_str().as_bytes().starts_with(b"."));
    if hidden || real.starts_with(data) {
        return Err(Error::new(
            ErrorCode::Forbidden,
            format!("{} resolves to a hidden or protected file", shown(path)),
        ));
    }
    Ok(())
}

fn unreadable(path: &[u8], error: io::Error) -> Error {
    use io::ErrorKind;
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => {
            Error::new(ErrorCode::NotFound, format!("file {} not found", shown(path)))
                .hint("paths are relative to the worker's --files directory")
        }
        _ => Error::new(ErrorCode::Forbidden, format!("cannot read {}", shown(path))).cause(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn only_regular_files_below_the_root_are_read() {
        let outside = tempfile::tempdir().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        let data = root.join("data");
        std::fs::write(outside.path().join("secret"), "s").unwrap();
        std::fs::create_dir(root.join("sub")).unwrap();
        std::fs::create_dir(&data).unwrap();
        std::fs::write(data.join("LOG"), "s").unwrap();
        std::fs::write(root.join("sub/cat.jpg"), "meow").unwrap();
        std::fs::write(root.join(".hidden"), "s").unwrap();
        symlink(outside.path().join("secret"), root.join("out")).unwrap();
        symlink(outside.path(), root.join("outdir")).unwrap();
        symlink(root.join(".hidden"), root.join("tohidden")).unwrap();
        symlink(root.join("sub/cat.jpg"), root.join("cat.png")).unwrap();
        symlink("loop", root.join("loop")).unwrap();
        let load = |path: &[u8]| {
            let (mut file, mut bytes) = (open_below(&root, &data, &[], path)?, Vec::new());
            file.file.read_to_end(&mut bytes).unwrap();
            Ok::<_, Error>((bytes, file.content_type))
        };
        let kind = |path: &[u8]| load(path).unwrap_err().code();

        assert_eq!(load(b"sub/cat.jpg").unwrap(), (b"meow".to_vec(), "image/jpeg".to_owned()));
        assert_eq!(&load(b"cat.png").unwrap().0[..], b"meow");
        for path in [
            &b"out"[..],
            b"outdir/secret",
            b"../x",
            b"sub/../out",
            b".hidden",
            b"tohidden",
            b"/etc/passwd",
            b"sub//cat.jpg",
            b"data/LOG",
            b"sub",
            b"./sub/cat.jpg",
            b"sub/",
        ] {
            assert_eq!(kind(path), ErrorCode::Forbidden, "{}", String::from_utf8_lossy(path));
        }
        assert_eq!(kind(b"nothing"), ErrorCode::NotFound);
        assert_eq!(kind(b"sub/cat.jpg/x"), ErrorCode::NotFound);
        assert_eq!(kind(b""), ErrorCode::BadRequest);
        assert_eq!(kind(b"a\0b"), ErrorCode::BadRequest);
        assert!(load(b"loop").is_err());
    }

    #[test]
    fn a_pipe_does_not_hang() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        let made = std::process::Command::new("mkfifo").arg(root.join("pipe")).status();
        if made.is_ok_and(|status| status.success()) {
            let opened = open_below(&root, Path::new("/none"), &[], b"pipe");
            assert_eq!(opened.unwrap_err().code(), ErrorCode::Forbidden);
        }
    }
}
