//! `catstore get KEY`: prints a value, or writes it to a file.

use super::options::{ClientArgs, arg_bytes};
use super::{output, progress, signals, text};
use crate::client::{Client, Download, MAX_BUFFERED_BYTES, ResumePoint, ValueMetadata};
use crate::error::{Error, ErrorCode, Result};
use std::ffi::OsString;
use std::fs::{File, Permissions};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tempfile::TempPath;

/// Arguments of `catstore get`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The key
    #[arg(value_name = "KEY")]
    key: OsString,
    /// Writes the value to this file: beside it first, renamed when it is whole; `-` is standard output
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Keeps what came of the value beside FILE when it breaks off, and goes on from there the next time
    #[arg(long, requires = "output")]
    resume: bool,
    /// Takes the answer of any replica, even of one that is behind
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Prints or writes the value.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect()?;
        let is_stdout = |path: &PathBuf| ["-", "/dev/stdout"].iter().any(|name| path.as_os_str() == *name);
        let info = match &self.output {
            Some(path) if !is_stdout(path) => self.to_path(&client, path)?,
            None if output::is_terminal() => self.to_terminal(&client)?,
            _ => self.copy(&client, &mut io::stdout())?,
        };
        if let Some(lag) = info.replica_lag {
            let key = text::escape(arg_bytes(&self.key));
            output::eprint_if_terminal(format!(
                "{key}: from a replica that may be behind (Catstore-Applied-Lag: {lag})"
            ));
        }
        Ok(())
    }

    fn download<'a>(&self, client: &'a Client, part: ResumePoint) -> Result<Download<'a>> {
        let key = arg_bytes(&self.key);
        client.download(key, self.stale, part)?.ok_or_else(|| match self.stale {
            true => {
                key_not_found(key).hint("a replica that is behind may not have it yet; ask without --stale")
            }
            false => key_not_found(key),
        })
    }

    fn copy(&self, client: &Client, writer: &mut (dyn Write + Send)) -> Result<ValueMetadata> {
        let mut download = self.download(client, ResumePoint::default())?;
        download.copy_to(writer)?;
        Ok(download.info().clone())
    }

    /// Prints a value for people: text, with a newline behind it.
    fn to_terminal(&self, client: &Client) -> Result<ValueMetadata> {
        let mut download = self.download(client, ResumePoint::default())?;
        let (info, mut value) = (download.info().clone(), Vec::new());
        if info.size <= MAX_BUFFERED_BYTES {
            download.copy_to(&mut value)?;
        }
        if info.size > MAX_BUFFERED_BYTES || !text::is_text(&value) {
            let (key, size) = (text::escape(arg_bytes(&self.key)), text::format_bytes(info.size));
            return Err(Error::new(
                ErrorCode::Usage,
                format!("the value of {key} is binary or long ({size})"),
            )
            .hint("write it to a file with -o FILE, or pipe it on"));
        }
        if !value.ends_with(b"\n") {
            value.push(b'\n');
        }
        output::write(&value).map(|()| info)
    }

    fn to_path(&self, client: &Client, path: &Path) -> Result<ValueMetadata> {
        let there = std::fs::metadata(path).ok();
        // What a process has open may be a file that the shell has opened to write behind what is there.
        let is_open = ["/dev/stderr", "/dev/fd", "/proc"].iter().any(|open| path.starts_with(open));
        if !is_open && there.is_none_or(|there| there.is_file()) {
            // A link is followed.
            let target = std::fs::canonicalize(path).or_else(|_| std::path::absolute(path));
            return self.to_file(client, &target.map_err(write_error(path))?);
        }
        if self.resume {
            let detail = format!("{} is no file that a part could be kept beside", path.display());
            return Err(Error::new(ErrorCode::Usage, detail).hint("leave --resume out"));
        }
        let mut file = File::options().append(true).open(path).map_err(write_error(path))?;
        self.copy(client, &mut file).map_err(|error| match error.code() {
            ErrorCode::Io => write_error(path)(io::Error::other(error)),
            _ => error,
        })
    }

    /// Writes the value beside `target`, which that becomes at the end: so that it is the old value or the new one, never a part.
    fn to_file(&self, client: &Client, target: &Path) -> Result<ValueMetadata> {
        let (mut file, beside) = self.beside(target).map_err(write_error(target))?;
        if !self.resume {
            signals::remove_on_signal(&beside)?;
        } else if file.try_lock().is_err() {
            let _ = beside.keep();
            return Err(
                Error::new(ErrorCode::Usage, "another command reads into this file").hint("wait for it")
            );
        }
        let is_of_no_use = |error: &Error| {
            matches!(error.code(), ErrorCode::Corrupt | ErrorCode::OutOfRange | ErrorCode::Conflict)
        };
        let mut result = self.fill(client, &mut file);
        if self.resume && result.as_ref().is_err_and(is_of_no_use) {
            output::eprint_if_terminal("what was there is of another value; all of it comes");
            file.set_len(0).map_err(write_error(target))?;
            result = self.fill(client, &mut file);
        }
        let info = match result {
            Err(error) if self.resume && !is_of_no_use(&error) && error.code() != ErrorCode::NotFound => {
                let _ = beside.keep();
                return Err(error.hint("the same command goes on from what came"));
            }
            result => result?,
        };
        if let Ok(there) = std::fs::metadata(target) {
            file.set_permissions(there.permissions()).map_err(write_error(target))?;
        }
        beside.persist(target).map_err(|error| write_error(target)(error.error))?;
        Ok(info)
    }

    /// A new file beside `target`; with `--resume` the one that an earlier command left.
    fn beside(&self, target: &Path) -> io::Result<(File, TempPath)> {
        if self.resume {
            let mut name = OsString::from(".");
            name.push(target.file_name().unwrap_or_default());
            name.push(".catstore-part");
            let path = target.with_file_name(name);
            let file = File::options().read(true).write(true).create(true).truncate(false).open(&path)?;
            return Ok((file, TempPath::try_from_path(path)?));
        }
        create_sibling_temp_file(target, 0o666)
    }

    /// Writes to `file` what is missing of the value. What is there counts as its beginning: if it is of another value, the checksum
    /// does not match.
    fn fill(&self, client: &Client, file: &mut File) -> Result<ValueMetadata> {
        let wrong = |error| Error::new(ErrorCode::Io, "the part that is there cannot be read").cause(error);
        // The last byte comes again, so that there is always one to ask for.
        let there = file.metadata().map_err(wrong)?.len();
        let held = there.saturating_sub(1);
        file.rewind().map_err(wrong)?;
        let part = ResumePoint::from_reader(file, held).map_err(wrong)?;
        let mut download = self.download(client, part)?;
        let info = download.info().clone();
        // Not without need: ext4 writes a file that was cut to nothing to the disk when it is closed.
        if download.position() < there {
            file.set_len(download.position()).map_err(wrong)?;
        }
        file.seek(SeekFrom::End(0)).map_err(wrong)?;
        // Preallocated blocks are written faster. Where that fails, the writes say what is wrong, if anything is.
        let _ = rustix::fs::fallocate(&*file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, info.size);
        let bar = progress::bytes_bar(&text::escape(arg_bytes(&self.key)), info.size);
        bar.set_position(download.position());
        download.copy_to(&mut bar.wrap_write(file))?;
        Ok(info)
    }
}

/// A new file beside `target`, to be renamed once it is whole. The user's mask applies to `mode`.
pub fn create_sibling_temp_file(target: &Path, mode: u32) -> io::Result<(File, TempPath)> {
    let mode = Permissions::from_mode(mode);
    let folder = target.parent().unwrap_or(target);
    let file = tempfile::Builder::new().prefix(".catstore-").permissions(mode).tempfile_in(folder)?;
    Ok(file.into_parts())
}

/// The error for a file that cannot be written.
pub fn write_error(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| Error::new(ErrorCode::Io, format!("{} cannot be written: {error}", path.display()))
}

/// The error for a key that does not exist.
pub fn key_not_found(key: &[u8]) -> Error {
    Error::new(ErrorCode::NotFound, format!("the key {} does not exist", text::escape(key)))
}
