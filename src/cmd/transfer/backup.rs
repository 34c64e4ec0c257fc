//! `catstore backup` writes all keys to an archive or follows them into a repository, and `catstore export`
//! to an RDB file.

use super::destination::family;
use crate::access::Databases;
use crate::cmd::exit;
use crate::cmd::keys::get;
use crate::cmd::options::{ClientArgs, arg_bytes, parse_database};
use crate::cmd::terminal::{output, progress, signals};
use crate::encoding::{duration, text};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::rdb::{Dialect, Trailers};
use crate::system::{lower_thread_priority, service_manager};
use crate::transfer::backup::{Archive, Backup, Format, Needs, Totals};
use crate::transfer::libraries::owner_for;
use crate::transfer::rdb::{LibraryChoice, RdbFile, SPOOL_MEMORY_BYTES};
use crate::transfer::repository::archiver;
use crate::transfer::repository::objects::Objects;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const MIN_KEEP: Duration = Duration::from_secs(5);
/// How long an archiver may take to stop. systemd and Kubernetes kill it after 30 seconds.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);
/// How long a failing archiver looks for a cluster that has replaced its own.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Arguments of `catstore backup`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
    /// Archive to write, compressed if the name ends in .gz or .tgz; an existing file is replaced atomically.
    /// Omit it or use `-` for standard output
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Back up only keys with this prefix, in every database
    #[arg(long, value_name = "PREFIX", default_value = "")]
    prefix: OsString,
    /// Keep archiving every write to this directory or s3://BUCKET/PREFIX, so that any moment can be
    /// restored. S3 takes the usual AWS_* variables, and the keys of a profile
    #[arg(long, value_name = "REPOSITORY", conflicts_with_all = ["file", "prefix"])]
    follow: Option<PathBuf>,
    /// With --follow, how far back moments stay restorable [default: as the repository records, or 7d for a new one]
    #[arg(long, value_name = "TIME", requires = "follow", value_parser = parse_keep)]
    keep: Option<Duration>,
    /// Do not ask before a shorter --keep deletes moments, or before changing to another repository
    #[arg(short, long, requires = "follow")]
    yes: bool,
    /// With --follow, begin by copying all keys again, for example because `restore` has found a damaged object
    #[arg(long, requires = "follow")]
    new_base: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Tell the cluster that the continuous backup has ended for good, so that it no longer waits for it
    End(ClientArgs),
}

/// Arguments of `catstore export`.
#[derive(Debug, clap::Args)]
pub struct ExportArgs {
    /// RDB file to write, compressed if the name ends in .gz; an existing file is replaced atomically. Use `-` for
    /// standard output
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Export only this database, which is number 0 in the file, and its sub-databases [default: all of them]
    #[arg(long, value_name = "DATABASE", value_parser = parse_database)]
    db: Option<String>,
    /// Write the format of Valkey 9, which stores the TTLs of hash fields differently from Redis
    #[arg(long)]
    valkey: bool,
    /// The server that will load the file. Only a stream with a string of 16,378 or 2,097,146 bytes needs this
    #[arg(long, value_name = "SERVER")]
    target: Option<Target>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Target {
    /// Redis 8.8, Valkey 9.1, or later
    Current,
    /// An earlier version
    Older,
}

impl Args {
    /// Writes the archive, or runs the archiver.
    pub fn run(self) -> Result<()> {
        if let Some(repository) = &self.follow {
            return self.follow(repository);
        }
        if let Some(Verb::End(client)) = &self.verb {
            archiver::end(&client.connect()?)?;
            return output::write(b"the continuous backup has ended; its repository is unchanged\n");
        }
        if let Some(path) = self.file.as_deref().filter(|path| Objects::is_repository(path)) {
            return Err(Error::new(ErrorCode::Usage, format!("{} is not a file", path.display()))
                .hint("name the archive, or add --follow for a continuous backup"));
        }
        let keys = Keys { client: &self.client, prefix: arg_bytes(&self.prefix), databases: Databases::ALL };
        keys.save(Archive::default(), self.file.as_deref()).map(drop)
    }

    fn follow(&self, repository: &Path) -> Result<()> {
        crate::cmd::run::demo::exit_with_parent();
        service_manager::report_started_soon();
        // The repository holds every key.
        crate::system::keep_new_files_private();
        let stop = signals::shutdown_flag()?;
        exit_if_stopping_hangs(stop.clone())?;
        // It waits for the cluster itself, because a supervisor that restarts it would wait longer each time,
        // up to minutes.
        progress::wait_for_cluster(|| match self.archive(repository, &stop) {
            outcome if stop.load(Ordering::Relaxed) => Ok(outcome),
            outcome => outcome.map(Ok),
        })?
    }

    fn archive(&self, repository: &Path, stop: &Arc<AtomicBool>) -> Result<()> {
        let client = self.client.connect_patiently()?;
        archiver::archive(archiver::Settings {
            client: &client,
            reconnect: &|| self.client.connect_with_timeout(RECONNECT_TIMEOUT),
            objects: &Objects::open(repository)?.stopped_by(stop),
            keep: self.keep,
            confirm: &|subject, question| if self.yes { Ok(()) } else { output::confirm(subject, question) },
            takes_new_bases: self.new_base,
            stop,
            progress: progress::bytes_bar,
            report: |line| {
                output::set_status_line(None);
                output::eprint_line(line);
            },
        })
    }
}

/// Ends the process [`STOP_TIMEOUT`] after `stop` is set. The archiver stores the last writes before it
/// stops, and would wait a minute for a cluster that does not respond. Like a kill, this loses nothing: the
/// replicas keep their logs for the next archiver.
fn exit_if_stopping_hangs(stop: Arc<AtomicBool>) -> Result<()> {
    let watch = move || {
        while !stop.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_secs(1));
        }
        std::thread::sleep(STOP_TIMEOUT);
        output::eprint_line("catstore: stopping without the last writes; the next archiver will store them");
        std::process::exit(exit::exit_code(ErrorCode::DeadlineExceeded).into());
    };
    let spawned = std::thread::Builder::new().name("stop".to_owned()).spawn(watch);
    spawned.map(drop).map_err(|error| Error::new(ErrorCode::Io, "cannot start a thread").cause(error))
}

/// Requires a clear unit, because `7` would delete all but seven seconds, and `6m` all but six minutes.
fn parse_keep(text: &str) -> Result<Duration, String> {
    if duration::units(text).any(|unit| unit.eq_ignore_ascii_case("m")) {
        return Err(duration::AMBIGUOUS_UNIT.to_owned());
    }
    if duration::units(text).next().is_none() {
        return Err("expected a time with its unit, such as 7d or 12h".to_owned());
    }
    let keep = duration::parse(text)?;
    if keep < MIN_KEEP { Err(format!("expected at least {MIN_KEEP:?}")) } else { Ok(keep) }
}

impl ExportArgs {
    /// Writes the RDB file.
    pub fn run(self) -> Result<()> {
        if Objects::is_repository(&self.file) {
            return Err(Error::new(
                ErrorCode::Usage,
                "an export is one local file, not a directory or a bucket",
            ));
        }
        let database = self.client.find_database(self.db.as_deref())?;
        let dialect = if self.valkey { Dialect::Valkey } else { Dialect::Redis };
        let client = self.client.connect_patiently()?;
        let numbering = database.map(|database| family(&client, database)).unwrap_or_default();
        let libraries = match database {
            Some(_) => LibraryChoice::Preferring(owner_for(&client, database)?),
            None => LibraryChoice::All,
        };
        let trailers = self.target.map(|target| match target {
            Target::Current => Trailers::Current,
            Target::Older => Trailers::Older,
        });
        let spool = tempfile::spooled_tempfile(SPOOL_MEMORY_BYTES);
        let format = RdbFile::new((dialect, trailers), numbering, libraries, spool);
        let keys = Keys { client: &self.client, prefix: &[], databases: numbering.databases() };
        let totals = keys.save(format, Some(&self.file))?;

        // A script has been given its options, but cannot know what the data has come to need since.
        let needs = totals.needs;
        let readers = describe_readers(dialect, trailers, needs);
        if needs.more_databases || (needs.field_ttls || needs.name_server) && !self.valkey {
            output::eprint_line(readers);
        } else {
            output::eprint_if_terminal(readers);
        }
        Ok(())
    }
}

/// Names the oldest servers that load an exported file.
fn describe_readers(dialect: Dialect, trailers: Option<Trailers>, needs: Needs) -> String {
    let (redis, valkey) = match (trailers, dialect, needs.field_ttls) {
        (Some(Trailers::Current), ..) => ("8.8", "9.1"),
        (_, Dialect::Redis, false) => ("7.0", "7.2"),
        _ => ("7.4", "9.0"),
    };
    let later = if trailers == Some(Trailers::Older) {
        "and later, before Redis 8.8 and Valkey 9.1"
    } else {
        "and later"
    };
    let readers = match (dialect, needs.field_ttls, needs.name_server) {
        (Dialect::Valkey, ..) => format!("the file loads in Valkey {valkey} {later}"),
        (Dialect::Redis, false, false) => format!("the file loads in Redis {redis}, Valkey {valkey} {later}"),
        (Dialect::Redis, false, true) => {
            format!(
                "a library uses `server`, which Redis lacks, so the file is only for Valkey {valkey} {later}"
            )
        }
        (Dialect::Redis, true, false) => format!(
            "hash fields have TTLs, so the file loads only in Redis {redis} {later}; for Valkey {valkey}, \
             add --valkey"
        ),
        (Dialect::Redis, true, true) => {
            "a library uses `server`, which Redis lacks, and hash fields have TTLs; add --valkey".to_owned()
        }
    };
    const NUMBERS: &str = "\nit has databases above 15, so the server needs `databases 255`; \
                           with --db NAME, that database becomes number 0";
    if needs.more_databases { readers + NUMBERS } else { readers }
}

/// The keys to write.
struct Keys<'a> {
    client: &'a ClientArgs,
    prefix: &'a [u8],
    databases: Databases,
}

impl Keys<'_> {
    fn save(&self, format: impl Format, path: Option<&Path>) -> Result<Totals> {
        let Some(path) = path.filter(|path| *path != "-" && *path != "/dev/stdout") else {
            if output::is_terminal() {
                return Err(Error::new(ErrorCode::Usage, "refusing to write an archive to a terminal")
                    .hint("specify a file, or redirect the output"));
            }
            output::restrict_redirected_stdout();
            let stdout = io::stdout().as_fd().try_clone_to_owned().map_err(write_error("standard output"))?;
            return self.write(format, stdout.into(), None).map(|(_, totals)| totals);
        };
        let name = path.display().to_string();
        let target = get::replaceable_target(path)?;
        let target = target.ok_or_else(|| write_error(&name)(io::Error::other("not a regular file")))?;
        let (file, temp_path) = get::create_sibling_temp_file(&target, 0o600).map_err(write_error(&name))?;
        signals::remove_on_signal(&temp_path)?;
        let (file, totals) = self.write(format, file, Some(path))?;
        file.sync_all().map_err(write_error(&name))?;
        temp_path.persist(&target).map_err(|error| write_error(&name)(error.error))?;
        let dir = File::open(target.parent().unwrap_or(&target));
        dir.and_then(|dir| dir.sync_all()).map_err(write_error(&name))?;
        Ok(totals)
    }

    /// Writes to `file`, which is going to be named `path`, or else is standard output.
    fn write(&self, format: impl Format, file: File, path: Option<&Path>) -> Result<(File, Totals)> {
        let name = &path.map_or_else(|| "standard output".to_owned(), |path| path.display().to_string());
        let extension = path.and_then(Path::extension).unwrap_or_default();
        let client = &self.client.connect_patiently()?;
        if client.cached_view().awaits_restore {
            let detail = "the cluster has not been opened, so its backup would not have your data";
            return Err(Error::new(ErrorCode::Starting, detail).hint(crate::node::OPENING_HINT));
        }
        lower_thread_priority();
        let backup = Backup {
            client,
            prefix: self.prefix,
            databases: self.databases,
            compresses: ["gz", "tgz"].iter().any(|known| extension.eq_ignore_ascii_case(known)),
            name,
            progress: progress::bytes_bar,
        };
        let (file, totals) = backup.write(format, file, path.is_some())?;
        let keys = text::pluralize(totals.keys, "key");
        let bytes = text::format_bytes(totals.bytes);
        output::eprint_if_terminal(format!("{name}: {keys}, {bytes}"));
        Ok((file, totals))
    }
}

fn write_error(name: &str) -> impl Fn(io::Error) -> Error {
    get::write_error(Path::new(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_needs_a_unit_with_one_meaning() {
        for (text, seconds) in [("30D", 30 * 86_400), ("2w", 14 * 86_400), ("30min", 1800)] {
            assert_eq!(parse_keep(text), Ok(Duration::from_secs(seconds)), "{text}");
            assert_eq!(parse_keep(&text::format_exact_seconds(seconds)), parse_keep(text));
        }
        for (text, cause) in
            [("6m", "month"), ("6 M", "month"), ("1d 6m", "month"), ("7", "unit"), ("1s", "least")]
        {
            assert!(parse_keep(text).unwrap_err().contains(cause), "{text}");
        }
    }
}
