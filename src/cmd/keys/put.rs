//! `catstore put KEY VALUE`, `catstore put-file KEY PATH`, and `catstore delete KEY`.

use super::delete_prefix;
use super::get::key_not_found;
use crate::api::Condition;
use crate::api::slots::stored_key;
use crate::client::{Client, PutOptions, ReadSeek};
use crate::cmd::options::{ClientArgs, DatabaseArgs, SNIFF_LEN, arg_bytes, guess_content_type};
use crate::cmd::terminal::{output, progress};
use crate::encoding::{duration, text};
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Cursor, Read, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum number of bytes of non-seekable input to buffer in memory before spilling to a temporary file.
const MAX_SPOOL_MEMORY: usize = 1 << 20;

/// Arguments of `catstore put`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Key (1 byte to 16 KiB)
    #[arg(value_name = "KEY")]
    key: OsString,
    /// Value, or `-` to read it from standard input
    #[arg(value_name = "VALUE", allow_hyphen_values = true)]
    value: OsString,
    #[command(flatten)]
    condition: ConditionArgs,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// Arguments of `catstore put-file`.
#[derive(Debug, clap::Args)]
pub struct FileArgs {
    /// Key (1 byte to 16 KiB)
    #[arg(value_name = "KEY")]
    key: OsString,
    /// File or pipe to upload
    #[arg(value_name = "PATH")]
    path: PathBuf,
    #[command(flatten)]
    condition: ConditionArgs,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// Preconditions and expiry of a write.
#[derive(Debug, clap::Args)]
struct ConditionArgs {
    /// Write only if the key does not exist
    #[arg(long, conflicts_with = "if_version")]
    if_absent: bool,
    /// Write only if the key has this version
    #[arg(long, value_name = "V")]
    if_version: Option<u64>,
    /// Expire the key after this duration, such as 60s, 5m, 2h or 1d
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    ttl: Option<Duration>,
}

/// Arguments of `catstore delete`.
#[derive(Debug, clap::Args)]
pub struct DeleteArgs {
    /// Key to delete
    #[arg(value_name = "KEY", required_unless_present = "prefix")]
    key: Option<OsString>,
    /// Delete every key that starts with this prefix; the deletion is not atomic
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["key", "if_version"])]
    prefix: Option<OsString>,
    /// With --prefix, print the keys instead of deleting them
    #[arg(long, conflicts_with = "key")]
    dry_run: bool,
    /// With --prefix, do not ask for confirmation
    #[arg(short, long, conflicts_with = "key")]
    yes: bool,
    /// Delete only if the key has this version
    #[arg(long, value_name = "V")]
    if_version: Option<u64>,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    client: ClientArgs,
}

impl ConditionArgs {
    fn options(&self, content_type: &str) -> PutOptions<'static> {
        let version = self.if_version.map_or(Condition::Any, Condition::Version);
        let condition = if self.if_absent { Condition::Absent } else { version };
        let content_type = Some(content_type.to_owned());
        PutOptions { content_type, ttl: self.ttl, condition, ..PutOptions::default() }
    }
}

impl DeleteArgs {
    /// Deletes the key, or the keys with the prefix.
    pub fn run(self) -> Result<()> {
        match &self.prefix {
            Some(prefix) if self.dry_run => delete_prefix::dry_run(&self.client, &self.database, prefix),
            Some(prefix) => delete_prefix::delete(&self.client, &self.database, prefix, self.yes),
            None => self.delete_key(self.key.as_deref().unwrap_or_default()),
        }
    }

    fn delete_key(&self, name: &OsStr) -> Result<()> {
        let key = arg_bytes(name);
        let condition = self.if_version.map_or(Condition::Any, Condition::Version);
        let client = self.client.connect_to(&self.database)?;
        if !client.delete_if(key, condition)? {
            return Err(key_not_found(client.database_number(), key));
        }
        output::eprint_if_terminal(format!("{}: deleted", text::escape(key)));
        Ok(())
    }
}

impl Args {
    /// Stores the value.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect_to(&self.database)?;
        let destination = Destination {
            database: client.database_number(),
            client,
            key: arg_bytes(&self.key),
            condition: &self.condition,
        };
        match arg_bytes(&self.value) {
            b"-" => destination.put_stream(&mut io::stdin().lock(), Path::new("")),
            value => destination.put_seekable(&mut Cursor::new(value), Path::new(""), None),
        }
    }
}

impl FileArgs {
    /// Stores the file.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect_to(&self.database)?;
        let destination = Destination {
            database: client.database_number(),
            client,
            key: arg_bytes(&self.key),
            condition: &self.condition,
        };
        let opened = File::open(&self.path).and_then(|file| file.metadata().map(|metadata| (file, metadata)));
        let (mut file, metadata) = opened.map_err(|error| {
            Error::new(ErrorCode::Usage, format!("cannot read {}", self.path.display())).cause(error)
        })?;
        if metadata.is_dir() {
            let detail = format!("{} is a directory", self.path.display());
            return Err(
                Error::new(ErrorCode::Usage, detail).hint("upload one file at a time, or archive it first")
            );
        }
        // Files in `/proc` report a size of zero.
        if !metadata.is_file() || metadata.len() == 0 {
            return destination.put_stream(&mut file, &self.path);
        }
        // The ID identifies this version of this file, so an upload resumes only if the file is unchanged.
        let mtime = format!("{:x}.{:x}", metadata.mtime(), metadata.mtime_nsec());
        let upload_id = format!("{:x}-{:x}-{:x}-{mtime}", metadata.dev(), metadata.ino(), metadata.len());
        destination.put_seekable(&mut file, &self.path, Some(upload_id))
    }
}

/// The cluster, key and conditions of a write.
struct Destination<'a> {
    client: Client,
    database: u8,
    key: &'a [u8],
    condition: &'a ConditionArgs,
}

impl Destination<'_> {
    /// Stores non-seekable input. It is read to the end before anything is sent, so a slow producer cannot
    /// cause a timeout.
    fn put_stream(&self, input: &mut dyn Read, path: &Path) -> Result<()> {
        // Avoid `/tmp`, which may be a tmpfs.
        let dir = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
        let mut file = tempfile::spooled_tempfile_in(MAX_SPOOL_MEMORY, dir);
        io::copy(input, &mut file).map_err(|error| {
            Error::new(ErrorCode::Io, "cannot read the input or buffer it in a temporary file")
                .outcome(ErrorOutcome::NothingWritten)
                .hint("set TMPDIR to a directory with more free space")
                .cause(error)
        })?;
        self.put_seekable(&mut file, path, None)
    }

    /// Stores `file` and reports the result on a terminal. `path` is only used to guess the content type.
    fn put_seekable(&self, file: &mut dyn ReadSeek, path: &Path, upload_id: Option<String>) -> Result<()> {
        let mut head = Vec::new();
        let length = file.seek(SeekFrom::End(0)).and_then(|length| {
            file.rewind()?;
            file.take(SNIFF_LEN as u64).read_to_end(&mut head)?;
            file.rewind().map(|()| length)
        });
        let length =
            length.map_err(|error| Error::new(ErrorCode::Io, "cannot read the file").cause(error))?;
        let bar = progress::bytes_bar(&text::escape(self.key), length);
        let progress = |done| bar.set_position(done);
        let is_resumable = upload_id.is_some();
        let content_type = guess_content_type(path, &head);
        let options = self.condition.options(&content_type);
        let options = PutOptions { progress: Some(&progress), upload_id, ..options };
        let stored = self.client.put_file(self.key, file, options);
        let can_resume = is_resumable && bar.position() > 0;
        bar.finish_and_clear();
        let stored = stored.map_err(|error| match error.code() {
            code if can_resume
                && (code.is_unavailable()
                    || matches!(code, ErrorCode::Unreachable | ErrorCode::Overloaded)) =>
            {
                error.hint("run the same command again to resume the upload")
            }
            _ => error,
        })?;
        let view = self.client.cached_view();
        let group = view.group_of_key(&stored_key(self.database, self.key));
        let members = group.map(|group| group.members.as_slice()).unwrap_or_default();
        let durability = match members.iter().filter(|member| member.voter).count() {
            0 => String::new(),
            voters => format!(", durable on at least {} of {voters} voters", voters / 2 + 1),
        };
        let key = text::escape(self.key);
        let size = text::format_bytes(length);
        output::eprint_if_terminal(format!("{key}: {size}, version {}{durability}", stored.version));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::{Cli, CliCommand};
    use clap::Parser;

    fn args(line: &[&str]) -> Args {
        let argv = ["catstore", "put"].iter().chain(line);
        let CliCommand::Put(args) = Cli::try_parse_from(argv).unwrap().command else { panic!("not a put") };
        args
    }

    #[test]
    fn values_may_begin_with_a_hyphen() {
        assert_eq!(args(&["A", "-5"]).value, "-5");
        assert_eq!(args(&["A", "-"]).value, "-");
        assert_eq!(args(&["A", "--", "--yes"]).value, "--yes");
        let negative = args(&["A", "-5", "--ttl", "60s", "--if-absent"]);
        assert_eq!(negative.value, "-5");
        assert_eq!(negative.condition.ttl, Some(Duration::from_secs(60)));
        assert_eq!(negative.condition.options("x/y").condition, Condition::Absent);
        let version = args(&["A", "", "--if-version", "3"]);
        assert_eq!(
            (version.value.len(), version.condition.options("x/y").condition),
            (0, Condition::Version(3))
        );
    }
}
