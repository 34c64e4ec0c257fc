//! `catstore put KEY VALUE`, `catstore put-file KEY PATH`, and `catstore delete KEY`.

use super::get::key_not_found;
use super::options::{ClientArgs, SNIFF_LEN, arg_bytes, guess_content_type, parse_duration};
use super::{output, progress, text};
use crate::client::{Client, Condition, PutOptions, ReadSeek};
use crate::error::{Error, ErrorCode, Result};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Cursor, Read, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// So much of what can be read only once is held in memory; the rest is kept in a file.
const SHORT: usize = 1 << 20;

/// Arguments of `catstore put`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The key, 1 to 4096 bytes
    #[arg(value_name = "KEY")]
    key: OsString,
    /// The value; `-` reads standard input, of any size
    #[arg(value_name = "VALUE", allow_hyphen_values = true)]
    value: OsString,
    #[command(flatten)]
    condition: ConditionArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// Arguments of `catstore put-file`.
#[derive(Debug, clap::Args)]
pub struct FileArgs {
    /// The key, 1 to 4096 bytes
    #[arg(value_name = "KEY")]
    key: OsString,
    /// The file, of any size; or a pipe
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Goes on where an earlier put of this file broke off, if that is less than an hour ago; so does every put
    #[arg(long = "resume")]
    _resume: bool,
    #[command(flatten)]
    condition: ConditionArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// When and for how long to store.
#[derive(Debug, clap::Args)]
struct ConditionArgs {
    /// Only if the key does not exist
    #[arg(long, conflicts_with = "if_version")]
    if_absent: bool,
    /// Only if the key has this version
    #[arg(long, value_name = "V")]
    if_version: Option<u64>,
    /// The key is gone after this time: 60s, 5m, 2h, 1d
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    ttl: Option<Duration>,
}

/// Arguments of `catstore delete`.
#[derive(Debug, clap::Args)]
pub struct DeleteArgs {
    /// The key
    #[arg(value_name = "KEY")]
    key: OsString,
    /// Only if the key has this version
    #[arg(long, value_name = "V")]
    if_version: Option<u64>,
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
    /// Removes the key.
    pub fn run(self) -> Result<()> {
        let condition = self.if_version.map_or(Condition::Any, Condition::Version);
        if !self.client.connect()?.delete_if(arg_bytes(&self.key), condition)? {
            return Err(key_not_found(arg_bytes(&self.key)));
        }
        output::eprint_if_terminal(format!("{}: deleted", text::escape(arg_bytes(&self.key))));
        Ok(())
    }
}

impl Args {
    /// Stores the value.
    pub fn run(self) -> Result<()> {
        let put = Destination {
            client: self.client.connect()?,
            key: arg_bytes(&self.key),
            condition: &self.condition,
        };
        match arg_bytes(&self.value) {
            b"-" => put.stream(&mut io::stdin().lock(), Path::new("")),
            value => put.file(&mut Cursor::new(value), Path::new(""), None),
        }
    }
}

impl FileArgs {
    /// Stores the file.
    pub fn run(self) -> Result<()> {
        let put = Destination {
            client: self.client.connect()?,
            key: arg_bytes(&self.key),
            condition: &self.condition,
        };
        let opened = File::open(&self.path).and_then(|file| file.metadata().map(|metadata| (file, metadata)));
        let (mut file, metadata) = opened.map_err(|error| {
            Error::new(ErrorCode::Usage, format!("{} cannot be read", self.path.display())).cause(error)
        })?;
        // Files of the kernel (`/proc`) claim to be empty.
        if !metadata.is_file() || metadata.len() == 0 {
            return put.stream(&mut file, &self.path);
        }
        // What it is called while it is on its way: another one, or this one once it was changed, is called otherwise.
        let changed = format!("{:x}.{:x}", metadata.mtime(), metadata.mtime_nsec());
        let name = format!("{:x}-{:x}-{:x}-{changed}", metadata.dev(), metadata.ino(), metadata.len());
        put.file(&mut file, &self.path, Some(name))
    }
}

/// Where a value goes.
struct Destination<'a> {
    client: Client,
    key: &'a [u8],
    condition: &'a ConditionArgs,
}

impl Destination<'_> {
    /// Stores all that `input` gives. It may pause for as long as it likes: it is read to its end before anything is sent.
    fn stream(&self, input: &mut dyn Read, path: &Path) -> Result<()> {
        // `/tmp` may be memory.
        let folder = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
        let mut file = tempfile::spooled_tempfile_in(SHORT, folder);
        io::copy(input, &mut file).map_err(|error| {
            Error::new(
                ErrorCode::Io,
                "the input cannot be read, or kept in a temporary file; nothing was written",
            )
            .hint("TMPDIR=DIR names a folder with more room")
            .cause(error)
        })?;
        self.file(&mut file, path, None)
    }

    /// Stores a file, and says on a terminal how safe it is.
    fn file(&self, file: &mut dyn ReadSeek, path: &Path, upload: Option<String>) -> Result<()> {
        let mut glance = Vec::new();
        let length = file.seek(SeekFrom::End(0)).and_then(|length| {
            file.rewind()?;
            file.take(SNIFF_LEN as u64).read_to_end(&mut glance)?;
            file.rewind().map(|()| length)
        });
        let length =
            length.map_err(|error| Error::new(ErrorCode::Io, "the file cannot be read").cause(error))?;
        let bar = progress::bytes_bar(&text::escape(self.key), length);
        let progress = |done| bar.set_position(done);
        let may_go_on = upload.is_some();
        let options = self.condition.options(guess_content_type(path, &glance));
        let options = PutOptions { progress: Some(&progress), upload_id: upload, ..options };
        let stored = self.client.put_file(self.key, file, options);
        let has_begun = may_go_on && bar.position() > 0;
        bar.finish_and_clear();
        let stored = stored.map_err(|error| match error.code() {
            ErrorCode::Unreachable | ErrorCode::NoQuorum | ErrorCode::Overloaded if has_begun => {
                error.hint("the same command sends only what is missing")
            }
            _ => error,
        })?;
        let view = self.client.cached_view();
        let members = view.group_of_key(self.key).map(|group| group.members.as_slice()).unwrap_or_default();
        let safety = match members.iter().filter(|member| member.voter).count() {
            0 => String::new(),
            voters => format!(", synced on {} of {voters}", voters / 2 + 1),
        };
        let (key, size) = (text::escape(self.key), text::format_bytes(length));
        output::eprint_if_terminal(format!("{key}: {size}, version {}{safety}", stored.version));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::{Cli, CliCommand};
    use clap::Parser;

    fn args(line: &[&str]) -> Args {
        let words = ["catstore", "put"].iter().chain(line);
        let CliCommand::Put(args) = Cli::try_parse_from(words).unwrap().command else { panic!("not a put") };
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
