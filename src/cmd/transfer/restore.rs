//! `catstore restore`: loads an archive, or a moment of a continuous backup, into any cluster.

use super::destination::{Operator, family};
use super::restore_job::Job;
use super::{periods, source};
use crate::access::Numbering;
use crate::api::{SlotSet, check_database_name, find_database, sub_databases};
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::cluster::topology::SavedDatabases;
use crate::cmd::admin::rebalance::find_group;
use crate::cmd::options::{ClientArgs, arg_bytes, parse_database};
use crate::cmd::terminal::{output, progress};
use crate::encoding::{duration, text};
use crate::error::{Error, ErrorCode, Result};
use crate::transfer::archive_file::ArchiveFile;
use crate::transfer::repository::catalog::{Catalog, LATEST};
use crate::transfer::repository::objects::Objects;
use crate::transfer::repository::restore::Moment;
use crate::transfer::repository::window::Reader;
use crate::transfer::repository::{archiver, branches, recent};
use crate::transfer::restore::{Action, BackupReader, RestoreOptions, Restored, Sink};
use chrono::{DateTime, FixedOffset};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

/// Arguments of `catstore restore`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
    /// Archive to read, which may be compressed with gzip, or the repository of a continuous backup; `-` is
    /// standard input
    /// [default: the cluster's repository with --at, or else standard input]
    #[arg(value_name = "FILE|REPOSITORY")]
    file: Option<PathBuf>,
    /// The moment to restore from a repository, such as 2027-01-31T12:00:00Z or '5m ago' [default: the latest]
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    at: Option<u64>,
    /// The branch of the repository to restore, if `restore` asks for one
    #[arg(long, value_name = "ID", value_parser = branches::parse_id)]
    branch: Option<u32>,
    /// Restore only keys with this prefix, in every database unless --db is given
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Restore only the key with this name, in every database unless --db is given
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    key: Option<OsString>,
    /// Restore only the keys that this group had in the backup
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
    /// Restore only the database with this name or number in the backup. A name includes its sub-databases
    /// [default: all of them]
    #[arg(long, value_name = "DATABASE", value_parser = parse_database)]
    db: Option<String>,
    /// Restore its keys into this database of the cluster, which is created if the name is new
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
    #[arg(long, conflicts_with = "dry_run")]
    open: bool,
    #[command(flatten)]
    operator: Operator,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Show the periods that a repository can restore
    List(periods::Args),
}

/// A backup that has been opened.
struct Backup<'a> {
    name: &'a str,
    source: &'a mut dyn BackupReader,
    saved: SavedDatabases,
    /// The ID of the cluster that was backed up.
    cluster: Option<&'a str>,
    /// Lets a new cluster continue the backup.
    hand_over: &'a dyn Fn(&Client) -> Result<()>,
}

impl Args {
    /// Restores or verifies the backup.
    pub fn run(self) -> Result<()> {
        if let Some(Verb::List(args)) = &self.verb {
            return args.run();
        }
        // An unset shell variable must not turn a selective restore into a full one.
        for (option, value) in [("prefix", &self.prefix), ("key", &self.key)] {
            if value.as_ref().is_some_and(|value| value.is_empty()) {
                return Err(Error::new(
                    ErrorCode::Usage,
                    format!("the {option} is empty; nothing was restored"),
                )
                .hint(format!("omit --{option} to restore all keys")));
            }
        }
        if self.has_repository() { self.restore_moment() } else { self.restore_archive() }
    }

    fn has_repository(&self) -> bool {
        match &self.file {
            Some(_) => self.path().is_some_and(Objects::is_repository),
            None => self.needs_repository(),
        }
    }

    fn needs_repository(&self) -> bool {
        self.at.is_some() || self.branch.is_some()
    }

    fn path(&self) -> Option<&Path> {
        self.file.as_deref().filter(|path| *path != "-")
    }

    fn restore_archive(&self) -> Result<()> {
        let path = self.path();
        let name = path.map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
        if self.needs_repository() {
            return Err(Error::new(ErrorCode::Usage, format!("{name} is not a repository")).hint(
                "--at and --branch need the directory or the s3:// URL of `catstore backup --follow`",
            ));
        }
        if path.is_none() && io::stdin().is_terminal() {
            return Err(Error::new(ErrorCode::Usage, "refusing to read an archive from a terminal")
                .hint("name a file or a repository, or pass --at TIME for the cluster's repository"));
        }
        let opened =
            path.map_or_else(|| io::stdin().as_fd().try_clone_to_owned().map(File::from), File::open);
        let file = opened
            .map_err(|error| Error::new(ErrorCode::Usage, format!("cannot read {name}")).cause(error))?;
        let mut archive = ArchiveFile::open(file, progress::bytes_bar)?;
        output::eprint_line(format!("{name}: {}", archive.origin));
        let client = (!self.dry_run).then(|| self.client.connect_patiently()).transpose()?;
        let saved = archive.databases.saved.clone();
        let cluster = archive.origin.cluster.clone();
        let cluster = Some(cluster.as_str());
        let group =
            self.find_group(client.as_ref(), cluster, |group| archive.databases.slots.slots_of(group))?;
        let options = self.options(&saved, group)?;
        let backup = Backup { name: &name, source: &mut archive, saved, cluster, hand_over: &|_| Ok(()) };
        self.restore(backup, options, client.as_ref())
    }

    fn restore_moment(&self) -> Result<()> {
        let needs_cluster = self.file.is_none() || !self.dry_run;
        let client = needs_cluster.then(|| self.client.connect_patiently()).transpose()?;
        let client = client.as_ref();
        let repository = source::OpenRepository::open(self.path(), client, &self.client)?;
        let objects = &repository.objects;
        let reader = repository.reader(client);
        let catalog = self.read_catalog(reader)?;
        if let Some(client) = client {
            catalog.check_target(objects, &client.cached_view().cluster).map_err(unchanged)?;
        }
        let time = self.at.unwrap_or(LATEST);
        let mut saved = match catalog.read_settings(objects, time) {
            Err(error) if error.code() == ErrorCode::Corrupt => {
                if !self.operator.yes {
                    return Err(unchanged(error).hint("pass --yes to restore the keys without the settings"));
                }
                output::eprint_line(format!("warning: {error}"));
                SavedDatabases::default()
            }
            saved => saved?,
        };
        for token in catalog.remove_revoked(objects, time, &mut saved, &reader.report)? {
            let database = saved.of(token.database).name.unwrap_or_else(|| token.database.to_string());
            output::eprint_line(format!(
                "token {} of database {database} was revoked later, and is not restored",
                token.name
            ));
        }
        let cluster = catalog.cluster.as_deref();
        let group = self
            .find_group(client, cluster, |group| catalog.slots_of_group(group, time).unwrap_or_default())?;
        let options = self.options(&saved, group)?;
        let mut moment = Moment::find(reader, &catalog, time, &options).map_err(unchanged)?;
        output::eprint_line(moment.describe());
        let mut concerns = Vec::new();
        for number in catalog.dropped_unseen(objects, time, &saved)? {
            if options.numbering.number(number).is_some() {
                concerns.push(format!(
                    "database {number} was dropped while the archiver was stopped, so at that moment it may have \
                     the keys of another application"
                ));
            }
        }
        if self.dry_run {
            self.operator.warn(&concerns);
        } else {
            let advice = "`catstore history` shows when its keys were deleted";
            self.operator.ask("the restore", &concerns, advice, false).map_err(unchanged)?;
        }
        let hand_over = |client: &Client| archiver::hand_over(objects, &catalog, client);
        let backup =
            Backup { name: &objects.name, source: &mut moment, saved, cluster, hand_over: &hand_over };
        self.restore(backup, options, if self.dry_run { None } else { client })
    }

    /// Reads the branch to restore. A drill does not make the moments of its original ambiguous.
    fn read_catalog(&self, reader: Reader<'_>) -> Result<Catalog> {
        let Reader { objects, client, report, .. } = reader;
        let read = |branch| recent::read_catalog(objects, branch, client, self.at, &SlotSet::all(), report);
        let catalog = read(self.branch);
        // Without --at, choosing a branch would also accept its lost writes.
        if self.at.is_some()
            && self.branch.is_none()
            && catalog.as_ref().is_err_and(|error| error.code() == ErrorCode::Conflict)
            && let Some(client) = client
            && let Some(own) = Catalog::original_branch(objects, &client.cached_view().cluster)?
        {
            report(&format!(
                "note: reading branch {own:08x} of this cluster; `catstore restore list` shows those of its copies"
            ));
            return read(Some(own));
        }
        catalog
    }

    /// Returns the ID and the slots of `--group`. Only the `cluster` that was backed up knows the names of its groups.
    fn find_group(
        &self,
        client: Option<&Client>,
        cluster: Option<&str>,
        slots_of: impl FnOnce(u32) -> SlotSet,
    ) -> Result<Option<(u32, SlotSet)>> {
        let Some(text) = &self.group else { return Ok(None) };
        let group = match client {
            Some(client) if cluster == Some(&client.cached_view().cluster) => find_group(client, text)?,
            _ => text.parse().map_err(|_| {
                Error::new(ErrorCode::Usage, "a backup knows its groups only by number")
                    .hint("give --group a number")
            })?,
        };
        let slots = slots_of(group);
        if slots.is_empty() {
            return Err(Error::new(
                ErrorCode::NotFound,
                format!("the backup has nothing of group {text} at that moment"),
            )
            .hint("check --group and --at"));
        }
        Ok(Some((group, slots)))
    }

    fn options(&self, saved: &SavedDatabases, group: Option<(u32, SlotSet)>) -> Result<RestoreOptions<'_>> {
        let in_backup = |text: &str| {
            find_database(&saved.settings, text).map_err(|_| {
                let names: Vec<&str> =
                    saved.settings.values().filter_map(|settings| settings.name.as_deref()).collect();
                let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
                let mut hint = format!("its names: {names}");
                if self.has_repository() {
                    hint += "; if it was dropped or renamed, choose an earlier moment with --at";
                }
                Error::new(ErrorCode::NotFound, format!("the backup has no database {text}")).hint(hint)
            })
        };
        let database = self.db.as_deref().map(in_backup).transpose()?;
        let is_named = self.db.as_ref().is_some_and(|text| text.parse::<u8>().is_err());
        let numbering = match database {
            Some(parent) if is_named => Numbering::of(parent, sub_databases(&saved.settings, parent)),
            Some(only) => Numbering::of(only, []),
            None => Numbering::default(),
        };
        Ok(RestoreOptions {
            prefix: self.key.as_deref().or(self.prefix.as_deref()).map(arg_bytes).unwrap_or_default(),
            is_exact: self.key.is_some(),
            group,
            database,
            numbering,
            into_databases: None,
            into: arg_bytes(&self.into),
            if_absent: self.if_absent,
        })
    }

    /// Restores the selection, or only counts it if there is no `client`.
    fn restore(
        &self,
        backup: Backup<'_>,
        mut options: RestoreOptions<'_>,
        client: Option<&Client>,
    ) -> Result<()> {
        let Backup { name, source, mut saved, cluster, hand_over } = backup;
        let Some(client) = client else {
            let mut sink = Sink::new(&options, Action::Count);
            let read = source.read(&mut sink);
            let (counted, _) = sink.finish(read)?;
            self.check_selection(name, &options, &counted)?;
            return report(name, &dry_run_summary(&counted, &options), &counted);
        };

        saved.settings.retain(|number, _| options.numbering.number(*number).is_some());
        let mut new_database = None;
        let moved =
            self.db.as_deref().filter(|name| has_other_numbers(client, name, &options, &saved, cluster));
        if let Some(text) = self.into_db.as_deref().or(moved) {
            match client.find_database(text) {
                Err(_) if check_database_name(text).is_ok() => new_database = Some(text),
                number => options.into_databases = Some(family(client, number?)),
            }
        }
        let reads_stdin = self.path().is_none() && !self.has_repository();
        let mut job = Job {
            client,
            operator: &self.operator,
            options,
            new_database,
            saved,
            cluster,
            reads_stdin,
            opens: self.open,
        };
        let plan = job.plan(source).map_err(unchanged)?;
        if let Some(counted) = &plan.preview {
            self.check_selection(name, &job.options, counted)?;
        }
        let is_new = plan.is_new;
        let restored = job.run(plan, source)?;
        self.check_selection(name, &job.options, &restored)?;

        // A cluster that has everything takes the place of the one that was backed up.
        let is_accepted = restored.rejected == 0 && restored.libraries.rejected == 0;
        let is_finished = self.open || job.options.is_complete() && is_accepted;
        if is_new
            && is_finished
            && let Err(error) = hand_over(client)
        {
            output::eprint_line(format!("warning: this cluster has no continuous backup: {error}"));
        }
        let mut summary = summary(&restored);
        if client.cached_view().awaits_restore {
            if is_finished {
                client.finish_restore().map_err(|error| {
                    error.context("the keys are restored, but applications are still kept out")
                })?;
                summary += "; the cluster is now open to applications";
            } else {
                summary += "; applications are kept out until a complete restore, or one with --open";
            }
        }
        report(name, &summary, &restored)
    }

    /// Fails if the options select nothing.
    fn check_selection(&self, name: &str, options: &RestoreOptions<'_>, counted: &Restored) -> Result<()> {
        if !options.is_selective() || counted.selected > 0 || counted.libraries.selected > 0 {
            return Ok(());
        }
        let mut detail = format!("the selection matches nothing in {name}");
        if !self.has_repository() {
            detail += &format!(", which holds {}", text::pluralize(counted.index.keys, "key"));
        }
        Err(Error::new(ErrorCode::NotFound, detail).hint("check --db, --group, --prefix and --key"))
    }
}

fn unchanged(error: Error) -> Error {
    error.context("nothing was restored")
}

/// Prints the `summary`, and fails if the cluster has rejected anything.
fn report(name: &str, summary: &str, restored: &Restored) -> Result<()> {
    if restored.libraries.omits_shared && restored.libraries.selected == 0 {
        output::eprint_line(
            "note: the backup has shared libraries of functions, which only a complete restore loads",
        );
    }
    let printed = output::write(format!("{}: {summary}\n", text::sanitize(name)).as_bytes());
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

/// Parses a time with its zone, or one such as `5m ago`, into Unix milliseconds.
pub(super) fn parse_moment(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let lower_case = text.to_ascii_lowercase();
    if lower_case == "now" {
        return Ok(wall_clock_ms());
    }
    if let Some(age) = lower_case.strip_suffix("ago")
        && duration::units(age).next().is_some()
    {
        return Ok(wall_clock_ms().saturating_sub(duration::parse(&text[..age.len()])?.as_millis() as u64));
    }
    let time = text
        .parse::<DateTime<FixedOffset>>()
        .or_else(|_| DateTime::parse_from_rfc2822(text))
        .or_else(|_| DateTime::parse_from_str(text, "%F %T%.f%#z"))
        .ok();
    time.and_then(|time| u64::try_from(time.timestamp_millis()).ok()).ok_or_else(|| {
        "expected a time in one of these forms: 2027-01-31T12:00:00Z, with a zone such as \
         '2027-01-31 13:00:00 +01:00', or '5m ago'"
            .to_owned()
    })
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

/// Returns whether the database `name` of this cluster's backup has lost a number since, which another
/// application may have by now.
fn has_other_numbers(
    client: &Client,
    name: &str,
    options: &RestoreOptions<'_>,
    saved: &SavedDatabases,
    cluster: Option<&str>,
) -> bool {
    let view = client.cached_view();
    if name.parse::<u8>().is_ok() || cluster != Some(&view.cluster) {
        return false;
    }
    options.numbering.databases().iter().any(|number| {
        let generation = view.databases.get(&number).map(|settings| settings.policy.generation);
        generation != Some(saved.of(number).policy.generation)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moment_may_have_any_spelling_that_names_its_zone() {
        for text in [
            "1970-01-01T01:00:00Z",
            "1970-01-01 01:00:00 UTC",
            "1970-01-01 01:00:00 +0000",
            "1970-01-01T02:00:00.000+01:00",
            "1970-01-01 02:00:00+01",
            "Thu, 01 Jan 1970 01:00:00 GMT",
            " 1970-01-01t01:00:00z\r",
        ] {
            assert_eq!(parse_moment(text), Ok(3_600_000), "{text}");
        }
        assert!(parse_moment("1970-01-01 01:00:00").unwrap_err().contains("zone"));
        assert!(parse_moment("10 ago").is_err());
        assert!(parse_moment("2M ago").unwrap_err().contains("months"));
        assert!(parse_moment("2 Hours AGO").unwrap() < parse_moment("1h ago").unwrap());
    }
}
