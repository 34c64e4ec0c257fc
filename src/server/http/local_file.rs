//! Reads files from a worker's disk for `/put_file`.
//!
//! Only regular files below `--files` may be read. The requested path is checked component by component, and the
//! resolved path is checked again after the file is opened, so that a symbolic link cannot escape the directory.
//!
//! Without `--files`, that is the working directory, which nobody has chosen to share. Other users of the machine then
//! get only what they could read themselves.

use super::params::content_type_of_path;
use super::secret_files;
use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, Result};
use crate::limits::blocking;
use crate::system::user_of_client;
use actix_web::dev::Payload;
use bytes::Bytes;
use futures_util::stream;
use std::ffi::OsStr;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Bytes per read.
const READ_SIZE: u64 = 256 << 10;

/// An open file that has passed all checks.
#[derive(Debug)]
pub struct LocalFile {
    file: File,
    /// The size in bytes when the file was opened.
    pub length: u64,
    /// The content type that the file name suggests.
    pub content_type: String,
    resolved: PathBuf,
}

impl LocalFile {
    /// Streams the contents like a request body.
    pub fn into_payload(self) -> Payload {
        let payload = stream::try_unfold(self.file.take(self.length), |mut rest| async {
            let read = blocking(move || {
                let mut slice = Vec::new();
                Ok(rest.by_ref().take(READ_SIZE).read_to_end(&mut slice).map(|_| (Bytes::from(slice), rest)))
            });
            let (slice, rest) = read.await.map_err(io::Error::other)??;
            Ok((!slice.is_empty()).then_some((slice, rest)))
        });
        Payload::Stream { payload: Box::pin(payload) }
    }
}

/// Opens `path`, which is relative to `root` and must not resolve into the `data` directory. Performs blocking I/O.
///
/// # Errors
///
/// [`ErrorCode::Forbidden`], [`ErrorCode::NotFound`] or [`ErrorCode::BadRequest`].
pub fn open_below(root: &Path, data: &Path, token_files: &[PathBuf], path: &[u8]) -> Result<LocalFile> {
    check_components(path)?;
    let requested = root.join(OsStr::from_bytes(path));
    // Without O_NONBLOCK, opening a FIFO would wait for a writer.
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(&requested);
    let file = file.map_err(|error| unreadable(path, error))?;
    let resolved = crate::system::path_of(&file).map_err(|error| unreadable(path, error))?;
    check_resolved(root, data, &resolved, path)?;
    let metadata = file.metadata().map_err(|error| unreadable(path, error))?;
    if !metadata.is_file() {
        return Err(Error::new(ErrorCode::Forbidden, format!("{} is not a regular file", printable(path))));
    }
    let reason = secret_files::reason_to_reject(&file, &resolved, token_files);
    if let Some(reason) = reason.map_err(|error| unreadable(path, error))? {
        return Err(Error::new(
            ErrorCode::Forbidden,
            format!("{} may not be read: {reason}", printable(path)),
        )
        .hint("to store it anyway, upload it with `catstore put-file` or PUT /kv/KEY"));
    }
    Ok(LocalFile { file, length: metadata.len(), content_type: content_type_of_path(&requested), resolved })
}

/// Returns the result of [`open_below`] if the file is public, or if `client` is a process of this node's
/// user or of root.
/// `port` is the one that it has connected to. Performs blocking I/O.
///
/// # Errors
///
/// Another client gets the same error whether or not the file exists.
pub fn withhold_from_stranger(
    opened: Result<LocalFile>,
    path: &[u8],
    client: SocketAddr,
    port: u16,
) -> Result<LocalFile> {
    let is_trusted = |user| user == 0 || user == rustix::process::geteuid().as_raw();
    if opened.as_ref().is_ok_and(is_public) || user_of_client(client, port).is_some_and(is_trusted) {
        return opened;
    }
    let detail = format!("{} is not a file that every user of this machine can read", printable(path));
    Err(Error::new(ErrorCode::Forbidden, detail)
        .hint("upload it with `catstore put-file`, or start the worker with --files DIR"))
}

/// Returns whether every user can reach and read the file. An access control list may keep some of them out.
fn is_public(opened: &LocalFile) -> bool {
    let grants =
        |metadata: io::Result<Metadata>, bits| metadata.is_ok_and(|found| found.mode() & bits == bits);
    let has_list = |path: &Path| rustix::fs::getxattr(path, "system.posix_acl_access", &mut [0u8; 0]).is_ok();
    grants(opened.file.metadata(), 0o044)
        && opened.resolved.ancestors().skip(1).all(|dir| grants(dir.metadata(), 0o011))
        && !opened.resolved.ancestors().any(has_list)
}

fn check_components(path: &[u8]) -> Result<()> {
    if path.is_empty() || path.contains(&0) {
        return Err(Error::new(ErrorCode::BadRequest, "the file path is empty or contains a NUL byte"));
    }
    if path.starts_with(b"/") {
        let detail = format!("{} is an absolute path", printable(path));
        return Err(Error::new(ErrorCode::Forbidden, detail).hint("use a plain path relative to --files"));
    }
    for component in path.split(|byte| *byte == b'/') {
        if component.is_empty() || component.starts_with(b".") {
            return Err(Error::new(
                ErrorCode::Forbidden,
                format!("{} has a component that is empty or starts with a dot", printable(path)),
            )
            .hint("use a plain path relative to --files"));
        }
    }
    Ok(())
}

fn check_resolved(root: &Path, data: &Path, resolved: &Path, path: &[u8]) -> Result<()> {
    let below = resolved.strip_prefix(root).map_err(|_| {
        Error::new(ErrorCode::Forbidden, format!("{} is outside the --files directory", printable(path)))
            .hint("start the worker with --files DIR")
    })?;
    let hidden = below.components().any(|component| component.as_os_str().as_bytes().starts_with(b"."));
    if hidden || resolved.starts_with(data) {
        return Err(Error::new(
            ErrorCode::Forbidden,
            format!("{} resolves to a hidden or protected file", printable(path)),
        ));
    }
    Ok(())
}

fn unreadable(path: &[u8], error: io::Error) -> Error {
    use io::ErrorKind;
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => {
            Error::new(ErrorCode::NotFound, format!("file {} not found", printable(path)))
                .hint("paths are relative to the worker's --files directory")
        }
        _ => Error::new(ErrorCode::Forbidden, format!("cannot read {}", printable(path))).cause(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn only_regular_files_below_the_root_are_read() {
        let outside = tempfile::tempdir().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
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
            let mut file = open_below(&root, &data, &[], path)?;
            let mut bytes = Vec::new();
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
    fn opening_a_fifo_does_not_block() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let made = std::process::Command::new("mkfifo").arg(root.join("pipe")).status();
        if made.is_ok_and(|status| status.success()) {
            let opened = open_below(&root, Path::new("/none"), &[], b"pipe");
            assert_eq!(opened.unwrap_err().code(), ErrorCode::Forbidden);
        }
    }
}
