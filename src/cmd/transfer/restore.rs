//! `catstore restore`: loads an archive into any cluster.

use crate::cmd::options::{ClientArgs, arg_bytes};
use crate::cmd::terminal::{output, progress};
use crate::error::{Error, ErrorCode, Result};
use crate::text;
use crate::transfer::archive::ArchiveIndex;
use crate::transfer::loader::Rejection;
use crate::transfer::restore::{Restored, read_error, restore, verify};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::fd::AsFd as _;
use std::path::PathBuf;

/// Arguments of `catstore restore`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Archive to read; omit it or use `-` for standard input
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Prepend this prefix to every key, within its database
    #[arg(long, value_name = "PREFIX", default_value = "")]
    into: OsString,
    /// Verify the archive without contacting a cluster
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Restores or verifies the archive.
    pub fn run(self) -> Result<()> {
        let path = self.file.as_deref().filter(|path| *path != "-");
        let name = path.map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
        let opened =
            path.map_or_else(|| io::stdin().as_fd().try_clone_to_owned().map(File::from), File::open);
        let opened = opened.and_then(|file| file.metadata().map(|metadata| (file, metadata)));
        let (file, metadata) = opened
            .map_err(|error| Error::new(ErrorCode::Usage, format!("cannot read {name}")).cause(error))?;
        let bar = progress::bytes_bar(&name, metadata.len());
        let length = metadata.is_file().then_some(metadata.len());
        let mut reader = BufReader::with_capacity(1 << 20, bar.wrap_read(file));
        // Detect Redis RDB files. A valid archive cannot match, because it starts with a PAX header rather than a
        // key name.
        if let [b'R', b'E', b'D', b'I', b'S', ..] | [b'V', b'A', b'L', b'K', b'E', b'Y', ..] =
            reader.fill_buf().map_err(read_error)?
        {
            return Err(
                Error::new(ErrorCode::Usage, format!("{name} is an RDB file")).hint("use `catstore import`")
            );
        }
        let report = |Rejection { key, reason }: &Rejection| {
            bar.suspend(|| {
                output::eprint_line(format!("cannot restore \"{}\": {reason}", text::excerpt(key)))
            });
        };
        let Restored { index, expired, rejected } = match self.dry_run {
            true => Restored { index: verify(reader, length)?, ..Restored::default() },
            false => {
                restore(&self.client.connect_patiently()?, (reader, length), arg_bytes(&self.into), report)?
            }
        };
        bar.finish_and_clear();
        if rejected > 0 {
            let detail = format!("the cluster rejected {}", text::pluralize(rejected, "key"));
            return Err(Error::new(ErrorCode::Conflict, detail).hint("all other keys were restored"));
        }
        let ArchiveIndex { keys, bytes, .. } = index;
        let totals = format!("{}, {}", text::pluralize(keys, "key"), text::format_bytes(bytes));
        if self.dry_run {
            return output::write(format!("{}: verified {totals}\n", text::sanitize(&name)).as_bytes());
        }
        let expired_note = if expired > 0 { format!("; skipped {expired} expired") } else { String::new() };
        output::eprint_if_terminal(format!("{name}: restored {totals}{expired_note}"));
        Ok(())
    }
}
