//! `catstore restore`: loads an archive into any cluster.

use crate::cmd::options::{ClientArgs, arg_bytes, parse_database};
use crate::cmd::terminal::{output, progress};
use crate::error::{Error, ErrorCode, Result};
use crate::text;
use crate::transfer::archive::ArchiveReader;
use crate::transfer::loader::Rejection;
use crate::transfer::restore::{RestoreOptions, Restored, restore, verify};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader};
use std::os::fd::AsFd as _;
use std::path::PathBuf;

/// Arguments of `catstore restore`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Archive to read, which may be compressed with gzip; omit it or use `-` for standard input
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Restore only keys with this prefix, in every database unless --db is given
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Restore only this database [default: all of them]
    #[arg(long, value_name = "N", value_parser = parse_database)]
    db: Option<u8>,
    /// Restore only keys that do not exist, instead of replacing existing ones
    #[arg(long)]
    if_absent: bool,
    /// Prepend this prefix to every restored key, within its database
    #[arg(long, value_name = "PREFIX", default_value = "")]
    into: OsString,
    /// Verify the archive and count the selected keys without contacting a cluster
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Restores or verifies the archive.
    pub fn run(self) -> Result<()> {
        let options = self.options()?;
        let path = self.file.as_deref().filter(|path| *path != "-");
        let name = path.map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
        let opened =
            path.map_or_else(|| io::stdin().as_fd().try_clone_to_owned().map(File::from), File::open);
        let opened = opened.and_then(|file| file.metadata().map(|metadata| (file, metadata)));
        let (file, metadata) = opened
            .map_err(|error| Error::new(ErrorCode::Usage, format!("cannot read {name}")).cause(error))?;
        let bar = progress::bytes_bar(&name, metadata.len());
        let length = metadata.is_file().then_some(metadata.len());
        let archive = ArchiveReader::open(BufReader::with_capacity(1 << 20, bar.wrap_read(file)), length)?;
        if let Some(origin) = &archive.origin {
            bar.suspend(|| output::eprint_line(format!("{name}: {origin}")));
        }
        let report = |Rejection { key, reason }: &Rejection| {
            bar.suspend(|| {
                output::eprint_line(format!("cannot restore \"{}\": {reason}", text::excerpt(key)))
            });
        };
        let restored = match self.dry_run {
            true => verify(archive, &options)?,
            false => restore(&self.client.connect_patiently()?, archive, &options, report)?,
        };
        bar.finish_and_clear();
        if options.is_selective() && restored.selected == 0 {
            let keys = text::pluralize(restored.index.keys, "key");
            let detail = format!("the selection matches nothing in {name}, which holds {keys}");
            return Err(Error::new(ErrorCode::NotFound, detail).hint("check --prefix and --db"));
        }
        let summary = if self.dry_run { dry_run_summary(&restored, &options) } else { summary(&restored) };
        let printed = output::write(format!("{}: {summary}\n", text::sanitize(&name)).as_bytes());
        if restored.rejected > 0 {
            let detail = format!("the cluster rejected {}", text::pluralize(restored.rejected, "key"));
            return Err(Error::new(ErrorCode::Conflict, detail).hint("the rest of the restore is complete"));
        }
        printed
    }

    fn options(&self) -> Result<RestoreOptions<'_>> {
        let prefix = self.prefix.as_deref().map(arg_bytes);
        // An unset shell variable must not turn a selective restore into a full one.
        if prefix.is_some_and(<[u8]>::is_empty) {
            return Err(Error::new(ErrorCode::Usage, "the prefix is empty; nothing was restored")
                .hint("omit --prefix to restore all keys"));
        }
        Ok(RestoreOptions {
            prefix: prefix.unwrap_or_default(),
            database: self.db,
            into: arg_bytes(&self.into),
            if_absent: self.if_absent,
        })
    }
}

fn summary(restored: &Restored) -> String {
    let Restored { index, selected, written, existing, expired, .. } = *restored;
    let counts = [(existing, "existing"), (expired, "expired"), (index.keys - selected, "not selected")];
    let skipped: Vec<String> =
        counts.iter().filter(|(count, _)| *count > 0).map(|(count, why)| format!("{count} {why}")).collect();
    let separator = if skipped.is_empty() { "" } else { "; skipped " };
    format!("restored {}{separator}{}", text::pluralize(written, "key"), skipped.join(", "))
}

fn dry_run_summary(restored: &Restored, options: &RestoreOptions<'_>) -> String {
    let Restored { index, selected, expired, .. } = *restored;
    let mut line =
        format!("verified {}, {}", text::pluralize(index.keys, "key"), text::format_bytes(index.bytes));
    line.extend(options.is_selective().then(|| format!("; {selected} selected")));
    line.extend((expired > 0).then(|| format!("; {expired} of them expired")));
    line.extend(options.if_absent.then_some("; did not check which keys exist"));
    line
}
