//! `catstore restore`: loads an archive, or a moment of a continuous backup, into any cluster.

use super::destination::Destination;
use crate::api::{Layout, SlotSet, find_database};
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::cluster::topology::SavedDatabases;
use crate::cmd::options::{ClientArgs, arg_bytes, parse_database, parse_duration};
use crate::cmd::terminal::{output, progress, signals};
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};
use crate::transfer::archive::ArchiveReader;
use crate::transfer::destination::Contents;
use crate::transfer::loader::Rejection;
use crate::transfer::repository::branches::parse_id;
use crate::transfer::repository::catalog::LATEST;
use crate::transfer::repository::objects::Objects;
use crate::transfer::repository::recent::read_catalog;
use crate::transfer::repository::restore::Restore;
use crate::transfer::restore::{RestoreOptions, Restored, restore, verify};
use indicatif::ProgressBar;
use std::cell::Cell;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Arguments of `catstore restore`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Archive to read, which may be compressed with gzip, or the repository of a continuous backup; omit it or use `-` for
    /// standard input
    #[arg(value_name = "FILE|REPOSITORY")]
    file: Option<PathBuf>,
    /// The moment to restore from a repository, such as 2027-01-31T12:00:00Z or '5m ago' [default: the latest]
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    at: Option<u64>,
    /// The branch of the repository to restore, if `restore` asks for one
    #[arg(long, value_name = "ID", value_parser = parse_id)]
    branch: Option<u32>,
    /// Show the periods that a repository can restore
    #[arg(long, conflicts_with_all = ["at", "prefix", "db", "if_absent", "into", "dry_run"])]
    list: bool,
    /// Restore only keys with this prefix, in every database unless --db is given
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Restore only the database with this name or number in the backup [default: all of them]
    #[arg(long, value_name = "DATABASE", value_parser = parse_database)]
    db: Option<String>,
    /// Restore its keys into this database of the cluster
    #[arg(long, value_name = "DATABASE", value_parser = parse_database, requires = "db")]
    into_db: Option<String>,
    /// Restore only keys that do not exist, instead of replacing existing ones
    #[arg(long)]
    if_absent: bool,
    /// Prepend this prefix to every restored key, within its database
    #[arg(long, value_name = "PREFIX", default_value = "")]
    into: OsString,
    /// Verify the backup and count the selected keys without contacting a cluster
    #[arg(long)]
    dry_run: bool,
    /// Let applications into a cluster that awaits a restore, even if this one leaves out some keys
    #[arg(long, conflicts_with_all = ["dry_run", "list"])]
    open: bool,
    /// Do not ask before writing to a database that has another name, other tokens or eviction here
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Restores or verifies the backup.
    pub fn run(self) -> Result<()> {
        // An unset shell variable must not turn a selective restore into a full one.
        if self.prefix.as_ref().is_some_and(|prefix| prefix.is_empty()) {
            return Err(Error::new(ErrorCode::Usage, "the prefix is empty; nothing was restored")
                .hint("omit --prefix to restore all keys"));
        }
        let path = self.file.as_deref().filter(|path| *path != "-");
        let name = path.map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
        let repository = path.filter(|path| Objects::is_repository(path));
        if repository.is_none() && (self.list || self.at.is_some() || self.branch.is_some()) {
            return Err(Error::new(ErrorCode::Usage, format!("{name} is not a repository")).hint(
                "--at, --branch and --list need the directory or the s3:// URL of `catstore backup --follow`",
            ));
        }
        let connect = || (!self.dry_run).then(|| self.client.connect_patiently()).transpose();
        let (client, options, restored) = match repository {
            Some(location) if self.list => {
                return super::periods::list(&Objects::open(location)?, self.branch);
            }
            Some(location) => {
                let client = connect()?;
                let (options, restored) = self.restore_moment(&Objects::open(location)?, client.as_ref())?;
                (client, options, restored)
            }
            None => {
                let (archive, bar) = open_archive(path, &name)?;
                let client = connect()?;
                let databases = &archive.databases;
                let options = self.options(&databases.saved, client.as_ref())?;
                let restored = match &client {
                    None => verify(archive, &options)?,
                    Some(client) => {
                        let cluster = archive.origin.as_ref().map(|origin| origin.cluster.as_str());
                        let preparation = Preparation::new(&options, &databases.saved, cluster, self.yes);
                        let prepared = bar.suspend(|| preparation.run(client, &databases.contents));
                        prepared.map_err(|error| error.context("no keys were restored"))?;
                        restore(client, archive, &options, |key| bar.suspend(|| report_rejection(key)))?
                    }
                };
                bar.finish_and_clear();
                (client, options, restored)
            }
        };
        if options.is_selective() && restored.selected == 0 && restored.libraries.selected == 0 {
            let mut detail = format!("the selection matches nothing in {name}");
            detail.extend(
                repository
                    .is_none()
                    .then(|| format!(", which holds {}", text::pluralize(restored.index.keys, "key"))),
            );
            return Err(Error::new(ErrorCode::NotFound, detail).hint("check --prefix and --db"));
        }
        if restored.libraries.omits_shared && restored.libraries.selected == 0 {
            output::eprint_line(
                "note: the backup has shared libraries of functions, which only a complete restore loads",
            );
        }
        let mut summary =
            if self.dry_run { dry_run_summary(&restored, &options) } else { summary(&restored) };
        if let Some(client) = client.filter(|client| client.cached_view().awaits_restore) {
            let is_accepted = restored.rejected == 0 && restored.libraries.rejected == 0;
            if self.open || !options.is_selective() && options.into.is_empty() && is_accepted {
                client.finish_restore().map_err(|error| {
                    error.context("the keys are restored, but applications are still kept out")
                })?;
                summary += "; the cluster is now open to applications";
            } else {
                summary += "; applications are kept out until a complete restore, or one with --open";
            }
        }
        let printed = output::write(format!("{}: {summary}\n", text::sanitize(&name)).as_bytes());
        if restored.rejected > 0 {
            let detail = format!("the cluster rejected {}", text::pluralize(restored.rejected, "key"));
            return Err(Error::new(ErrorCode::Conflict, detail).hint("the rest of the restore is complete"));
        }
        if restored.libraries.rejected > 0 {
            return Err(Error::new(ErrorCode::Conflict, "the cluster rejected libraries of functions")
                .hint("the rest of the restore is complete"));
        }
        printed
    }

    fn restore_moment(
        &self,
        objects: &Objects,
        client: Option<&Client>,
    ) -> Result<(RestoreOptions<'_>, Restored)> {
        let scratch = tempfile::Builder::new().prefix("catstore-restore-").tempdir().map_err(|error| {
            Error::new(ErrorCode::Io, "cannot create a temporary directory")
                .cause(error)
                .hint("set TMPDIR to a directory with room for one group")
        })?;
        signals::remove_on_signal(scratch.path())?;
        let catalog = read_catalog(objects, self.branch, client, self.at, &SlotSet::all(), |line| {
            output::eprint_line(line)
        })?;
        let saved = match catalog.read_settings(objects, self.at.unwrap_or(LATEST)) {
            Err(error) if error.code() == ErrorCode::Corrupt => {
                if !self.yes {
                    return Err(error
                        .context("nothing was restored")
                        .hint("pass --yes to restore the keys without the settings"));
                }
                output::eprint_line(format!("warning: {error}"));
                SavedDatabases::default()
            }
            saved => saved?,
        };
        let options = self.options(&saved, client)?;
        let preparation = Preparation::new(&options, &saved, catalog.cluster.as_deref(), self.yes);
        let restore = Restore {
            objects,
            catalog: &catalog,
            options: &options,
            prepare: &|contents| client.map_or(Ok(()), |client| preparation.run(client, contents)),
            scratch: scratch.path(),
            progress: progress::bytes_bar,
            report: |line| output::eprint_line(line),
            reject: report_rejection,
        };
        let restored = restore.run(self.at, client)?;
        Ok((options, restored))
    }

    fn options(&self, saved: &SavedDatabases, client: Option<&Client>) -> Result<RestoreOptions<'_>> {
        let in_backup = |text: &str| {
            find_database(&saved.settings, text).map_err(|_| {
                let names: Vec<&str> =
                    saved.settings.values().filter_map(|settings| settings.name.as_deref()).collect();
                let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
                let mut hint = format!("its names: {names}");
                if self.file.as_deref().is_some_and(Objects::is_repository) {
                    hint += "; if it was dropped or renamed, choose an earlier moment with --at";
                }
                Error::new(ErrorCode::NotFound, format!("the backup has no database {text}")).hint(hint)
            })
        };
        let in_cluster = client
            .zip(self.into_db.as_deref())
            .map(|(client, text)| client.cached_view().find_database(text));
        Ok(RestoreOptions {
            prefix: self.prefix.as_deref().map(arg_bytes).unwrap_or_default(),
            database: self.db.as_deref().map(in_backup).transpose()?,
            into_database: in_cluster.transpose()?,
            into: arg_bytes(&self.into),
            if_absent: self.if_absent,
        })
    }
}

/// What happens before the keys of an archive, or of each group in a repository, are written.
struct Preparation<'a> {
    options: &'a RestoreOptions<'a>,
    /// The settings of the selected databases.
    saved: SavedDatabases,
    /// The ID of the cluster that was backed up.
    cluster: Option<&'a str>,
    is_confirmed: bool,
    /// Whether the destination was new before the first key.
    was_new: Cell<Option<bool>>,
}

impl<'a> Preparation<'a> {
    fn new(
        options: &'a RestoreOptions<'a>,
        saved: &SavedDatabases,
        cluster: Option<&'a str>,
        is_confirmed: bool,
    ) -> Preparation<'a> {
        let mut saved = saved.clone();
        saved.settings.retain(|number, _| options.database.is_none_or(|only| only == *number));
        Preparation { options, saved, cluster, is_confirmed, was_new: Cell::new(None) }
    }

    fn run(&self, client: &Client, contents: &Contents) -> Result<()> {
        let RestoreOptions { database, into_database, .. } = *self.options;
        let mut destination = Destination::inspect(client)?;
        if self.was_new.get().is_none() {
            let is_new = destination.is_new(self.cluster);
            self.was_new.set(Some(is_new));
            if is_new && into_database.is_none() {
                destination.restore_settings(&self.saved)?;
            } else if !self.saved.settings.is_empty() {
                output::eprint_line(
                    "restoring only data: the settings and the tokens of this cluster stay as they are",
                );
            }
        }

        let mut selected = Contents::default();
        for (&number, &bytes) in
            contents.sizes.iter().filter(|(number, _)| database.is_none_or(|only| only == **number))
        {
            selected.sizes.insert(into_database.unwrap_or(number), bytes);
        }
        match into_database {
            Some(_) => destination.check_chosen(&selected, self.is_confirmed)?,
            None => destination.check(&selected, &self.saved, self.is_confirmed)?,
        }

        let source = database.unwrap_or(0);
        let was_whole = match self.saved.of(source).policy.layout {
            Layout::Auto => source > 0 || contents.is_whole,
            Layout::Whole => true,
            Layout::Spread => false,
        };
        // The layout of a live cluster changes only if the restored application could not work otherwise.
        let is_needed =
            self.was_new.get() == Some(true) || destination.is_spread() && selected.sizes.contains_key(&0);
        if was_whole && into_database.unwrap_or(source) == 0 && is_needed {
            destination.make_whole()?;
        }
        Ok(())
    }
}

/// Parses a time as in RFC 3339, or one such as `5m ago`, into Unix milliseconds.
pub(super) fn parse_moment(text: &str) -> Result<u64, String> {
    let millis = match text.strip_suffix("ago") {
        Some(age) => {
            parse_duration(age.trim()).ok().map(|age| wall_clock_ms().saturating_sub(age.as_millis() as u64))
        }
        None => {
            let time = OffsetDateTime::parse(text, &Rfc3339).ok();
            time.and_then(|time| u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok())
        }
    };
    millis.ok_or_else(|| {
        "expected a time with its zone, such as 2027-01-31T12:00:00Z, or one such as '5m ago'".to_owned()
    })
}

fn open_archive(path: Option<&Path>, name: &str) -> Result<(ArchiveReader<'static>, ProgressBar)> {
    let opened = path.map_or_else(|| io::stdin().as_fd().try_clone_to_owned().map(File::from), File::open);
    let opened = opened.and_then(|file| file.metadata().map(|metadata| (file, metadata)));
    let (file, metadata) =
        opened.map_err(|error| Error::new(ErrorCode::Usage, format!("cannot read {name}")).cause(error))?;
    let bar = progress::bytes_bar(name, metadata.len());
    let length = metadata.is_file().then_some(metadata.len());
    let archive = ArchiveReader::open(BufReader::with_capacity(1 << 20, bar.wrap_read(file)), length)?;
    if let Some(origin) = &archive.origin {
        bar.suspend(|| output::eprint_line(format!("{name}: {origin}")));
    }
    Ok((archive, bar))
}

fn report_rejection(Rejection { key, reason }: &Rejection) {
    output::eprint_line(format!("cannot restore \"{}\": {reason}", text::excerpt(key)));
}

fn summary(restored: &Restored) -> String {
    let Restored { index, selected, written, existing, expired, .. } = *restored;
    let counts = [(existing, "existing"), (expired, "expired"), (index.keys - selected, "not selected")];
    let skipped: Vec<String> =
        counts.iter().filter(|(count, _)| *count > 0).map(|(count, why)| format!("{count} {why}")).collect();
    let separator = if skipped.is_empty() { "" } else { "; skipped " };
    let has_libraries = restored.libraries.selected > restored.libraries.rejected;
    let libraries = if has_libraries { " and libraries of functions" } else { "" };
    format!("restored {}{libraries}{separator}{}", text::pluralize(written, "key"), skipped.join(", "))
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
