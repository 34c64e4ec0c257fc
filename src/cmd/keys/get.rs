//! `catstore get KEY`: prints a value or the elements of a collection, or writes them to a file.

use crate::api::{CollectionPage, Item};
use crate::client::{Client, Download, MAX_BUFFERED_BYTES, ResumePoint, ValueMetadata};
use crate::cmd::options::{ClientArgs, DatabaseArgs, arg_bytes};
use crate::cmd::terminal::{output, progress, signals};
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};
use std::ffi::OsString;
use std::fs::{File, Permissions};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tempfile::TempPath;

/// Arguments of `catstore get`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Key to read
    #[arg(value_name = "KEY")]
    key: OsString,
    /// Write the value to this file, replacing it atomically; use `-` for standard output
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Keep a partial download next to FILE, and continue from it on the next run
    #[arg(long, requires = "output")]
    resume: bool,
    /// Allow any replica to respond, even if it lags behind the leader
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Prints or writes the value.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect_to(&self.database)?;
        let is_stdout = |path: &PathBuf| ["-", "/dev/stdout"].iter().any(|name| path.as_os_str() == *name);
        let path = self.output.as_ref().filter(|path| !is_stdout(path));
        let downloaded = match path {
            Some(path) => self.download_to_path(&client, path),
            None if self.output.is_none() && output::is_terminal() => self.print_to_terminal(&client),
            None => self.copy(&client, &mut io::stdout()),
        };
        let metadata = match downloaded {
            // The key holds a collection, which must be read in pages instead of downloaded.
            Err(error) if error.code() == ErrorCode::BadRequest => {
                return match path {
                    Some(path) => self.save_collection(&client, path),
                    None => self.copy_collection(&client, output::write),
                };
            }
            result => result?,
        };
        if let Some(lag) = metadata.replica_lag {
            let key = text::escape(arg_bytes(&self.key));
            output::eprint_if_terminal(format!(
                "{key}: read from a replica that may be stale (Catstore-Applied-Lag: {lag})"
            ));
        }
        Ok(())
    }

    /// Fetches a collection page by page, and passes the formatted lines of each page to `write`.
    fn copy_collection(&self, client: &Client, mut write: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let key = arg_bytes(&self.key);
        let fetch = |cursor: Option<&str>| {
            client
                .collection_page(key, cursor, self.stale)?
                .ok_or_else(|| key_not_found(client.database_number(), key))
        };
        let mut page: CollectionPage = fetch(None)?;
        let first_version = page.version;
        loop {
            write(page.items.iter().map(format_item).collect::<String>().as_bytes())?;
            let Some(cursor) = &page.cursor else { break };
            page = fetch(Some(cursor))?;
        }
        if page.version != first_version {
            let key = text::escape(arg_bytes(&self.key));
            output::eprint_line(format!(
                "{key} changed while it was being read; elements may be missing or repeated"
            ));
        }
        Ok(())
    }

    fn save_collection(&self, client: &Client, path: &Path) -> Result<()> {
        let copy = |file: &mut File| {
            self.copy_collection(client, |lines| file.write_all(lines).map_err(write_error(path)))
        };
        let Some(target) = replaceable_target(path)? else {
            return copy(&mut File::options().append(true).open(path).map_err(write_error(path))?);
        };
        let (mut file, temp_path) =
            create_sibling_temp_file(&target, mode_for(&target)).map_err(write_error(path))?;
        signals::remove_on_signal(&temp_path)?;
        copy(&mut file)?;
        replace_file(&file, temp_path, &target)
    }

    fn download<'a>(&self, client: &'a Client, resume_point: ResumePoint) -> Result<Download<'a>> {
        let key = arg_bytes(&self.key);
        client.download(key, self.stale, resume_point)?.ok_or_else(|| {
            if self.stale {
                key_not_found(client.database_number(), key)
                    .hint("a lagging replica may not have it yet; retry without --stale")
            } else {
                key_not_found(client.database_number(), key)
            }
        })
    }

    fn copy(&self, client: &Client, writer: &mut (dyn Write + Send)) -> Result<ValueMetadata> {
        let mut download = self.download(client, ResumePoint::default())?;
        download.copy_to(writer)?;
        Ok(download.metadata().clone())
    }

    /// Prints a text value with a trailing newline. Binary and very large values are rejected.
    fn print_to_terminal(&self, client: &Client) -> Result<ValueMetadata> {
        let mut download = self.download(client, ResumePoint::default())?;
        let metadata = download.metadata().clone();
        let mut value = Vec::new();
        if metadata.size <= MAX_BUFFERED_BYTES {
            download.copy_to(&mut value)?;
        }
        if metadata.size > MAX_BUFFERED_BYTES || !text::is_safe_to_show(&value) {
            let key = text::escape(arg_bytes(&self.key));
            let size = text::format_bytes(metadata.size);
            return Err(Error::new(
                ErrorCode::Usage,
                format!(
                    "the value of {key} is binary, has control characters, \
                     or is too large for a terminal ({size})"
                ),
            )
            .hint("use -o FILE, or redirect the output"));
        }
        if !value.ends_with(b"\n") {
            value.push(b'\n');
        }
        output::write(&value).map(|()| metadata)
    }

    fn download_to_path(&self, client: &Client, path: &Path) -> Result<ValueMetadata> {
        if let Some(target) = replaceable_target(path)? {
            return self.download_to_file(client, &target);
        }
        if self.resume {
            let detail =
                format!("cannot resume a download to {}, which is not a regular file", path.display());
            return Err(Error::new(ErrorCode::Usage, detail).hint("omit --resume"));
        }
        let mut file = File::options().append(true).open(path).map_err(write_error(path))?;
        self.copy(client, &mut file).map_err(|error| match error.code() {
            ErrorCode::Io => write_error(path)(io::Error::other(error)),
            _ => error,
        })
    }

    /// Downloads to a temporary file and renames it to `target`, so that `target` is never partially written.
    fn download_to_file(&self, client: &Client, target: &Path) -> Result<ValueMetadata> {
        let (mut file, temp_path) = self.open_temp_file(target).map_err(write_error(target))?;
        if !self.resume {
            signals::remove_on_signal(&temp_path)?;
        } else if file.try_lock().is_err() {
            let _ = temp_path.keep();
            return Err(Error::new(ErrorCode::Usage, "another command is downloading to this file")
                .hint("wait for it to finish"));
        }
        let is_mismatch = |error: &Error| {
            matches!(error.code(), ErrorCode::Corrupt | ErrorCode::OutOfRange | ErrorCode::Conflict)
        };
        let mut result = self.download_remainder(client, &mut file);
        if self.resume && result.as_ref().is_err_and(is_mismatch) {
            output::eprint_if_terminal("the partial download belongs to a different value; starting over");
            file.set_len(0).map_err(write_error(target))?;
            result = self.download_remainder(client, &mut file);
        }
        let is_not_a_string =
            |error: &Error| matches!(error.code(), ErrorCode::NotFound | ErrorCode::BadRequest);
        let metadata = match result {
            Err(error) if self.resume && !is_mismatch(&error) && !is_not_a_string(&error) => {
                let _ = temp_path.keep();
                return Err(error.hint("run the same command again to resume the download"));
            }
            result => result?,
        };
        replace_file(&file, temp_path, target).map(|()| metadata)
    }

    /// Creates a temporary file next to `target`. With `--resume`, reopens the file left by an earlier run.
    fn open_temp_file(&self, target: &Path) -> io::Result<(File, TempPath)> {
        if self.resume {
            let mut name = OsString::from(".");
            name.push(target.file_name().unwrap_or_default());
            name.push(".catstore-part");
            let path = target.with_file_name(name);
            let mut options = File::options();
            let file = options
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .mode(mode_for(target))
                .open(&path)?;
            return Ok((file, TempPath::try_from_path(path)?));
        }
        create_sibling_temp_file(target, mode_for(target))
    }

    /// Appends the rest of the value to `file`. The existing contents are assumed to be a prefix of the
    /// value; the checksum fails if they are not.
    fn download_remainder(&self, client: &Client, file: &mut File) -> Result<ValueMetadata> {
        let io_error = |error| Error::new(ErrorCode::Io, "cannot access the partial download").cause(error);
        // Request the last byte again, so that the range is never empty.
        let file_len = file.metadata().map_err(io_error)?.len();
        let offset = file_len.saturating_sub(1);
        file.rewind().map_err(io_error)?;
        let resume_point = ResumePoint::from_reader(file, offset).map_err(io_error)?;
        let mut download = self.download(client, resume_point)?;
        let metadata = download.metadata().clone();
        // Truncate only when necessary: ext4 flushes a file on close if it was truncated to zero length.
        if download.position() < file_len {
            file.set_len(download.position()).map_err(io_error)?;
        }
        file.seek(SeekFrom::End(0)).map_err(io_error)?;
        crate::system::preallocate(file, metadata.size);
        let bar = progress::bytes_bar(&text::escape(arg_bytes(&self.key)), metadata.size);
        bar.set_position(download.position());
        download.copy_to(&mut bar.wrap_write(file))?;
        Ok(metadata)
    }
}

/// Formats an element as a line of escaped, tab-separated columns.
fn format_item(item: &Item) -> String {
    let columns: Vec<&[u8]> = match item {
        Item::Value(value) => vec![&value.0],
        Item::Field { field, value, .. } => vec![&field.0, &value.0],
        Item::Scored { member, score } => vec![&member.0, score.as_bytes()],
        Item::Entry { id, fields } => {
            let strings = fields.iter().flat_map(|(field, value)| [&field.0[..], &value.0[..]]);
            std::iter::once(id.as_bytes()).chain(strings).collect()
        }
        Item::Group { .. } | Item::Consumer { .. } | Item::Pending { .. } | Item::StreamState { .. } => {
            return String::new();
        }
    };
    columns.into_iter().map(text::escape).collect::<Vec<_>>().join("\t") + "\n"
}

/// Returns the file to replace for `path`, or `None` if `path` must be appended to instead.
pub fn replaceable_target(path: &Path) -> Result<Option<PathBuf>> {
    // These paths refer to open file descriptors, which the shell may have opened in append mode.
    let is_descriptor = ["/dev/stderr", "/dev/fd", "/proc"].iter().any(|root| path.starts_with(root));
    if is_descriptor || std::fs::metadata(path).is_ok_and(|existing| !existing.is_file()) {
        return Ok(None);
    }
    // Replace the target of a symbolic link rather than the link itself.
    std::fs::canonicalize(path).or_else(|_| std::path::absolute(path)).map(Some).map_err(write_error(path))
}

/// Returns the mode of a download that will become `target`. It has no more readers than a file that it replaces.
fn mode_for(target: &Path) -> u32 {
    if target.exists() { 0o600 } else { 0o666 }
}

/// Renames a temporary file to `target`, preserving the permissions of `target`.
fn replace_file(file: &File, temp_path: TempPath, target: &Path) -> Result<()> {
    if let Ok(existing) = std::fs::metadata(target) {
        file.set_permissions(existing.permissions()).map_err(write_error(target))?;
    }
    temp_path.persist(target).map_err(|error| write_error(target)(error.error))
}

/// Creates a temporary file in the directory of `target`, so that it can be renamed to `target`. The umask
/// applies to `mode`.
pub fn create_sibling_temp_file(target: &Path, mode: u32) -> io::Result<(File, TempPath)> {
    let mode = Permissions::from_mode(mode);
    let dir = target.parent().unwrap_or(target);
    let file = tempfile::Builder::new().prefix(".catstore-").permissions(mode).tempfile_in(dir)?;
    Ok(file.into_parts())
}

/// Returns a function that converts an I/O error from writing `path`.
pub fn write_error(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| Error::new(ErrorCode::Io, format!("cannot write {}: {error}", path.display()))
}

/// Returns the error for a key that does not exist.
pub fn key_not_found(database: u8, name: &[u8]) -> Error {
    let place = if database == 0 { String::new() } else { format!(" in database {database}") };
    Error::new(ErrorCode::NotFound, format!("the key {} does not exist{place}", text::escape(name)))
}
