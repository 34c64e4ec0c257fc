//! `catstore import`: copies the keys of Redis or Valkey, from its files or while it runs.

use super::destination::{Destination, Operator, complete_family};
use crate::access::Databases;
use crate::api::slots::DATABASE_COUNT;
use crate::client::Client;
use crate::cluster::topology::SavedDatabases;
use crate::cmd::options::{ClientArgs, arg_bytes, parse_database};
use crate::cmd::terminal::{output, progress};
use crate::encoding::redis_url::RedisUrl;
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};
use crate::transfer::destination::Contents;
use crate::transfer::lock;
use crate::transfer::overlap::{Consent, Overlap};
use crate::transfer::rdb::{Imported, Selection};
use crate::transfer::redis::applier::Progress;
use crate::transfer::redis::cut_over::{self, add_state_of_source, cut_over};
use crate::transfer::redis::files::{Files, Outcome};
use crate::transfer::redis::follow::{download, follow};
use crate::transfer::redis::replication::{Link, Request};
use crate::transfer::redis::source::RedisServer;
use crate::transfer::redis::survey::{compare_clocks, survey};
use crate::transfer::redis::{Import, Prepare};
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The environment variable that `redis-cli` reads its password from.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";

/// Arguments of `catstore import`.
#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
    /// RDB file (`-` for standard input), appendonlydir, or server as `redis://[[USER]:PASSWORD@]HOST[:PORT][/DB]`, or
    /// rediss:// for TLS. The password may also be in $REDISCLI_AUTH
    #[arg(value_name = "PATH|URL", required = true)]
    source: Option<String>,
    /// Check the source and count its keys, without contacting a cluster
    #[arg(long)]
    dry_run: bool,
    /// Stay in step with the server until the cut-over. The databases must be empty, and are locked meanwhile
    #[arg(long, conflicts_with = "dry_run")]
    follow: bool,
    /// Import only this database of the source [default: that in the URL, or all of them]
    #[arg(long, value_name = "DATABASE", value_parser = parse_database)]
    db: Option<String>,
    /// Store the keys in this database. Without --db, number N of the source becomes DATABASE/N, which is
    /// created if necessary
    #[arg(long, value_name = "DATABASE", value_parser = parse_database)]
    into_db: Option<String>,
    /// Import only keys that match this glob-style pattern, and no libraries of functions
    #[arg(long = "match", value_name = "PATTERN", conflicts_with = "follow")]
    pattern: Option<OsString>,
    /// With --follow, replace what an earlier import has copied, even if the server has lost data since
    #[arg(long, requires = "follow")]
    start_over: bool,
    #[command(flatten)]
    operator: Operator,
    #[command(flatten)]
    tls: SourceTls,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Complete a live import, and move the writes to catstore
    ///
    /// Makes the server reject writes, waits for the last of them, compares a sample of keys, and unlocks the
    /// databases.
    CutOver(CutOverArgs),
    /// End a live import without a cut-over, and keep the keys as they are
    Unlock(UnlockArgs),
}

#[derive(clap::Args)]
struct CutOverArgs {
    /// The server that `catstore import --follow` is following
    #[arg(value_name = "URL")]
    url: String,
    /// Do not reconfigure the server, because you have stopped everything that writes to it
    #[arg(long)]
    writers_stopped: bool,
    /// Also make the server reject writes to databases that are not imported
    #[arg(long)]
    ignore_other_databases: bool,
    /// Do not compare a sample of keys
    #[arg(long)]
    no_compare: bool,
    #[command(flatten)]
    tls: SourceTls,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(clap::Args)]
struct UnlockArgs {
    /// The database in catstore, if several imports are running
    #[arg(long, value_name = "DATABASE", value_parser = parse_database)]
    db: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

/// The options for a rediss:// URL.
#[derive(clap::Args)]
struct SourceTls {
    /// CA certificates to trust for a rediss:// URL
    #[arg(long, value_name = "FILE", default_value = "/etc/ssl/certs/ca-certificates.crt")]
    source_ca: PathBuf,
    /// Client certificate for a rediss:// URL
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
}

impl SourceTls {
    /// Returns the server at `url`, with these options and the password from the environment.
    fn source(&self, url: &str) -> Result<RedisServer> {
        let identity = self.source_cert.as_deref().zip(self.source_key.as_deref());
        let variable = std::env::var_os(PASSWORD_VARIABLE).filter(|password| !password.is_empty());
        RedisServer::parse(url, variable.as_deref().map(arg_bytes), &self.source_ca, identity)
    }
}

/// Omits the URL, which may contain a password.
impl fmt::Debug for Args {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Args").finish_non_exhaustive()
    }
}

impl Args {
    /// Runs the import or its subcommand, and prints the result.
    pub fn run(mut self) -> Result<()> {
        // The token of a database has its own numbers, which stand for those of the source.
        if self.verb.is_none()
            && self.into_db.is_none()
            && !self.dry_run
            && self.client.has_database_token()?
        {
            let url = self.source.as_deref().and_then(|url| RedisUrl::parse(url, 0).ok());
            let in_url = url.and_then(|url| url.database).unwrap_or(0);
            self.into_db = Some(self.db.clone().unwrap_or_else(|| in_url.to_string()));
        }
        let source = self.source.as_deref().unwrap_or_default();
        match &self.verb {
            Some(Verb::CutOver(args)) => args.run(),
            Some(Verb::Unlock(args)) => args.run(),
            None if source.contains("://") => self.import_server(source),
            None if self.follow => Err(usage("--follow needs a redis:// URL")),
            None => self.import_path(source),
        }
    }

    fn import_path(&self, path: &str) -> Result<()> {
        let kind = if Path::new(path).is_dir() { "an appendonlydir" } else { "a file" };
        let import = self.import(kind, None)?;
        let files = Files::open(path)?;
        let client = (!self.dry_run).then(|| self.client.connect()).transpose()?;
        let started = Instant::now();
        self.print(&import_files(&files, import, client.as_ref())?, started)
    }

    /// Returns the value of `--db` if it is a name, which suits only a file that this cluster has exported.
    fn database_name(&self) -> Option<&str> {
        self.db.as_deref().filter(|text| text.parse::<u8>().is_err())
    }

    fn import<'a>(&'a self, source: &'a str, in_url: Option<u8>) -> Result<Import<'a>> {
        let flag = match self.database_name() {
            Some(name) => self.client.find_database(Some(name))?,
            None => self.db.as_deref().and_then(|number| number.parse().ok()),
        };
        let database = match (flag, in_url) {
            (Some(flag), Some(in_url)) if flag != in_url => {
                return Err(usage("the URL and --db name different databases")
                    .hint("use --into-db for the one in catstore"));
            }
            (flag, in_url) => flag.or(in_url),
        };
        match (database, self.client.find_database(self.into_db.as_deref())?) {
            (Some(DATABASE_COUNT..), None) => {
                Err(usage(&format!("catstore has the databases 0 to {}", DATABASE_COUNT - 1))
                    .hint("choose one with --into-db N"))
            }
            (_, into) => Ok(Import {
                selection: Selection {
                    database,
                    into,
                    pattern: self.pattern.as_deref().map(arg_bytes),
                    ..Selection::default()
                },
                is_shard: false,
                prepare: self,
                source,
                progress: progress::bytes_bar,
                report: |line| {
                    output::set_status_line(None);
                    output::eprint_line(line);
                },
                show: output::set_status_line,
            }),
        }
    }

    fn import_server(&self, url: &str) -> Result<()> {
        let source = self.tls.source(url)?;
        let address = &source.address;
        if let Some(name) = self.database_name() {
            return Err(usage(&format!(
                "--db selects a database of the source, which has none named {name}"
            ))
            .hint(into_db_hint(name)));
        }
        let mut import = self.import(address, source.database)?;
        let mut session = source.connect()?;
        let used = session.info("keyspace").unwrap_or_default();
        let used: Vec<u8> = used.keys().filter_map(|name| name.strip_prefix("db")?.parse().ok()).collect();
        let mut survey = survey(&mut session, import.selection.database.is_some())?;
        import.is_shard = survey.is_shard;
        let client = (!self.dry_run).then(|| self.client.connect()).transpose()?;
        let skew = client.as_ref().and_then(|client| compare_clocks(client, &mut session).err());
        drop(session);
        match skew {
            // A copy would lose the hash fields that expire early. While it follows, nothing expires.
            Some(error) if !self.follow => return Err(error),
            skew => survey.warnings.extend(skew.map(|error| error.to_string())),
        }
        survey.warnings.iter().for_each(|warning| output::eprint_line(format!("warning: {warning}")));
        survey.notes.iter().for_each(|note| output::eprint_line(format!("note: {note}")));
        if let Some(client) = &client
            && self.follow
        {
            if let Some(parent) = parent_of_all(&import.selection) {
                import.selection.numbering = complete_family(client, parent, &used)?;
            }
            follow(client, &source, import, self.start_over)
                .map_err(|error| add_state_of_source(error, &source))?;
            return output::write(b"the import has been cut over\n");
        }
        let started = Instant::now();
        let snapshot = download(&import, &mut Link::open(&source, Request::Snapshot)?)?;
        self.print(&import_files(&Files::of_snapshot(snapshot)?, import, client.as_ref())?, started)?;
        if self.dry_run && !survey.warnings.is_empty() {
            Err(Error::new(ErrorCode::Conflict, "the source uses features that catstore lacks"))
        } else {
            Ok(())
        }
    }

    /// Prints what was imported, and fails if anything was not.
    fn print(&self, outcome: &Outcome, started: Instant) -> Result<()> {
        let Imported { keys, expired, unselected, existing, .. } = outcome.snapshot;
        if let Some(name) = self.database_name()
            && keys + expired + outcome.writes + outcome.snapshot.problems == 0
        {
            let detail = format!("nothing in the source matches --db {name}");
            return Err(Error::new(ErrorCode::NotFound, detail).hint(into_db_hint(name)));
        }
        let verb = if self.dry_run { "would import" } else { "imported" };
        let mut line = format!("{verb} {}", text::pluralize(keys, "key"));
        line.extend(
            (outcome.writes > 0).then(|| format!(" and {}", text::pluralize(outcome.writes, "later write"))),
        );
        line += &format!(" in {:.1}s", started.elapsed().as_secs_f64());
        line.extend((expired > 0).then(|| format!("; skipped {expired} expired")));
        line.extend((existing > 0).then(|| format!("; kept {existing} that clients created meanwhile")));
        line.extend((unselected > 0).then(|| format!("; {unselected} were not selected")));
        let printed = output::write_advice(&format!("{line}\n"));
        outcome.snapshot.check_complete().and(printed)
    }
}

impl CutOverArgs {
    fn run(&self) -> Result<()> {
        let source = self.tls.source(&self.url)?;
        let options = cut_over::Options {
            are_writers_stopped: self.writers_stopped,
            ignores_other_databases: self.ignore_other_databases,
            compares: !self.no_compare,
            report: |line| output::eprint_line(line),
        };
        let client = self.client.connect_with_timeout(cut_over::REQUEST_TIMEOUT);
        let result = client.and_then(|client| cut_over(&client, &source, options));
        let cut_over::Completed { pause, compared, way_back } =
            result.map_err(|error| add_state_of_source(error, &source))?;
        let old = match way_back {
            Some(undo) => format!("rejects them\nto go back, {undo}"),
            None => "must stay unused".to_owned(),
        };
        let seconds = pause.as_secs_f64();
        let address = &source.address;
        let text =
            format!("{compared}\ncut over in {seconds:.2}s: catstore accepts writes, and {address} {old}\n");
        output::write_advice(&text)
    }
}

impl UnlockArgs {
    fn run(&self) -> Result<()> {
        let client = self.client.connect()?;
        let database = self.client.find_database(self.db.as_deref())?;
        let mut locks = lock::list(&client)?.held;
        locks.retain(|lock| database.is_none_or(|database| lock.databases.contains(database)));
        match &locks[..] {
            [] => output::write(b"nothing is locked\n"),
            [only] => {
                crate::transfer::loader::Loader::new(&client, &format!("end {}", only.purpose))?;
                lock::release(&client, only, None)?;
                let copy = Progress::position_of(only).map_or("an incomplete copy", |_| "the writes so far");
                let mut text = format!("{} unlocked, with {copy}\n", only.databases.subject());
                text.extend(cut_over::undo(only).map(|undo| format!("a cut-over was interrupted; {undo}\n")));
                output::write_advice(&text)
            }
            _ => {
                let described: Vec<String> = locks.iter().map(|lock| lock.describe()).collect();
                Err(usage(&described.join("; ")).hint("choose one of them with --db N"))
            }
        }
    }
}

impl Prepare for Args {
    fn must_look(&self, client: &Client, databases: Databases) -> Result<bool> {
        Ok(!self.operator.yes && Destination::inspect(client)?.may_have_data(databases)?)
    }

    fn admit(&self, client: &Client, contents: &Contents, overlap: &Overlap) -> Result<Consent> {
        let destination = Destination::inspect(client)?;
        destination.check_sizes(&contents.sizes, overlap.has_keys().then_some(overlap), &self.operator)?;
        let unnamed = SavedDatabases::default();
        let source = self.into_db.is_none().then_some(&unnamed);
        let mut concerns = destination.find_mismatches(contents.sizes.keys().copied(), source);
        concerns
            .extend(destination.check_room(contents.sizes.keys().copied(), contents.sizes.values().sum()));
        concerns.extend(overlap.describe(|number| destination.label(number)));
        let advice = "to import into an empty database instead, use --into-db DATABASE";
        self.operator.ask("the import", &concerns, advice, self.source.as_deref() == Some("-"))?;
        Ok(self.operator.consent(overlap))
    }

    fn arrange(&self, client: &Client, contents: &Contents) -> Result<()> {
        let destination = Destination::inspect(client)?;
        // A live import has only now learned the sizes.
        if self.follow {
            destination.check_sizes(&contents.sizes, None, &self.operator)?;
            let shortage =
                destination.check_room(contents.sizes.keys().copied(), contents.sizes.values().sum());
            self.operator.warn(shortage.as_slice());
        }
        if contents.is_whole { destination.make_whole() } else { Ok(()) }
    }

    fn gather(
        &self,
        client: &Client,
        databases: Databases,
        lock: &mut dyn FnMut() -> Result<()>,
    ) -> Result<()> {
        let destination = Destination::inspect(client)?;
        // Databases with keys are locked already, or cannot be.
        if destination.are_empty(databases) { destination.gather(databases, lock) } else { lock() }
    }
}

/// Returns the database that gets all databases of the source, as itself and as its sub-databases.
fn parent_of_all(selection: &Selection<'_>) -> Option<u8> {
    if selection.database.is_none() { selection.into } else { None }
}

fn import_files(files: &Files, mut import: Import<'_>, client: Option<&Client>) -> Result<Outcome> {
    if let Some((client, parent)) = client.zip(parent_of_all(&import.selection)) {
        let used = files
            .used_databases(Import { selection: Selection { into: None, ..import.selection }, ..import });
        let numbering = used.and_then(|used| complete_family(client, parent, &used));
        import.selection.numbering = numbering.map_err(|error| error.context("nothing was imported"))?;
    }
    files.import(import, client)
}

fn into_db_hint(name: &str) -> String {
    format!("to copy the source into {name}, use --into-db {name}")
}

fn usage(detail: &str) -> Error {
    Error::new(ErrorCode::Usage, detail)
}
