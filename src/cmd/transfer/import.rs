//! `catstore import`: copies the keys of an RDB file, or of a running Redis server.
//!
//! The keys of a server are read with ordinary commands rather than `DUMP` or `SYNC`. This works with Redis 6.2 and
//! later, including hosted services, but it means that the copy is not a point-in-time snapshot. The keys are therefore
//! read a second time, to check that they have not changed.

use crate::api::KeyType;
use crate::api::slots::{DATABASE_COUNT, split_database, stored_key};
use crate::clock::wall_clock_ms;
use crate::cmd::options::{ClientArgs, arg_bytes, parse_database};
use crate::cmd::terminal::{output, progress};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::{Fragment, KeyInfo};
use crate::text;
use crate::transfer::loader::{Incoming, Loader, Rejection, matches_pattern, redis_key};
use crate::transfer::rdb;
use crate::transfer::redis::ledger::{Digest, Expiry, Ledger};
use crate::transfer::redis::source::{Location, Quota, ReadError, SCAN_KEYS, Source};
use indicatif::ProgressBar;
use std::ffi::OsString;
use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, Seek as _};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::time::Instant;

/// The environment variable that `redis-cli` reads its password from.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";
/// Maximum number of attempts to read a key that keeps changing.
const MAX_ATTEMPTS: usize = 3;

/// Arguments of `catstore import`.
#[derive(clap::Args)]
pub struct Args {
    /// RDB file (`-` for standard input), or Redis server as `redis://[[USER]:PASSWORD@]HOST[:PORT][/DB]`, or
    /// rediss:// for TLS. The password may also be in $REDISCLI_AUTH
    #[arg(value_name = "FILE|URL")]
    url: String,
    /// Import only keys that match this glob-style pattern
    #[arg(long = "match", value_name = "PATTERN")]
    pattern: Option<OsString>,
    /// For a file, the only database to import. For a server, the database to write to [default: that in the URL]
    #[arg(long, value_name = "N", value_parser = parse_database)]
    db: Option<u8>,
    /// Do not check whether the keys changed during the import, which can lose or duplicate data
    #[arg(long)]
    allow_changes: bool,
    /// Read and count the keys without contacting a cluster
    #[arg(long)]
    dry_run: bool,
    /// CA certificates to trust for a rediss:// URL
    #[arg(long, value_name = "FILE", default_value = "/etc/ssl/certs/ca-certificates.crt")]
    source_ca: PathBuf,
    #[command(flatten)]
    client: ClientArgs,
}

/// Omits the URL, which may contain a password.
impl fmt::Debug for Args {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Args").finish_non_exhaustive()
    }
}

impl Args {
    /// Imports the keys and prints how many were imported.
    pub fn run(self) -> Result<()> {
        if self.url.contains("://") { self.import_server() } else { self.import_file() }
    }

    /// Describes the import for the audit log. `source` must not be the URL, which may contain a password.
    fn purpose(&self, source: &str) -> String {
        let mut purpose = format!("import from {source}");
        purpose.extend(self.db.map(|database| format!(" --db {database}")));
        purpose.extend(
            self.pattern.as_ref().map(|pattern| format!(" --match {}", text::escape(arg_bytes(pattern)))),
        );
        purpose
    }

    fn import_file(&self) -> Result<()> {
        let (started, (mut file, length)) = (Instant::now(), open_seekable(&self.url)?);
        let selection = rdb::Selection { database: self.db, pattern: self.pattern.as_deref().map(arg_bytes) };
        let read = |file: &File, label, loader: Option<&mut Loader<'_>>, reports: bool| {
            let bar = progress::bytes_bar(label, length);
            let report = |problem| {
                if reports {
                    bar.suspend(|| output::eprint_line(problem));
                }
            };
            rdb::import(BufReader::with_capacity(1 << 20, bar.wrap_read(file)), selection, loader, &report)
        };
        let (verb, imported) = if self.dry_run {
            ("would import", read(&file, "checking", None, true)?)
        } else {
            let client = self.client.connect()?;
            let mut loader = Loader::new(&client, &self.purpose("an RDB file"))?;
            // The checksum is at the end.
            read(&file, "checking", None, false).map_err(|error| error.context("nothing was imported"))?;
            file.rewind().map_err(unreadable_file)?;
            let imported = read(&file, "importing", Some(&mut loader), true);
            ("imported", imported.map_err(|error| error.context("the import is incomplete"))?)
        };
        let rdb::Imported { keys, expired, problems } = imported;
        let (keys, seconds) = (text::pluralize(keys, "key"), started.elapsed().as_secs_f64());
        let skipped = if expired > 0 { format!("; skipped {expired} expired") } else { String::new() };
        let printed = output::write(format!("{verb} {keys} in {seconds:.1}s{skipped}\n").as_bytes());
        let detail = format!("{} could not be imported", text::pluralize(problems, "item"));
        if problems > 0 { Err(Error::new(ErrorCode::Conflict, detail)) } else { printed }
    }

    fn import_server(&self) -> Result<()> {
        let mut location = Location::parse(&self.url)?;
        let variable = std::env::var_os(PASSWORD_VARIABLE).filter(|password| !password.is_empty());
        location.password = location.password.or(variable.map(|password| arg_bytes(&password).to_vec()));
        let same = u8::try_from(location.database).ok().filter(|database| *database < DATABASE_COUNT);
        let database = self.db.or(same).ok_or_else(|| {
            Error::new(ErrorCode::Usage, "the database must be 0 to 15").hint("choose one with --db N")
        })?;
        let mut source = Source::connect(&location, &self.source_ca)?;
        let client = if self.dry_run { None } else { Some(self.client.connect()?) };
        let purpose = self.purpose(&format!("Redis at {}/{}", location.address, location.database));
        let loader = client.as_ref().map(|client| Loader::new(client, &purpose)).transpose()?;
        source.notes(location.database)?.iter().for_each(|note| output::eprint_line(format!("note: {note}")));
        let (started, pattern) = (Instant::now(), self.pattern.as_deref().map(arg_bytes));
        let mut import = Import {
            loader,
            database,
            pattern,
            ledger: Ledger::default(),
            bar: ProgressBar::hidden(),
            read: 0,
            failed: 0,
        };
        let writes_before = source.write_count(location.database)?;
        let result = import.read_all(&mut source);
        // Without a loader, another pass only reads.
        let (verb, count) = match import.loader.take() {
            Some(loader) => ("imported", loader.written),
            None => ("would import", import.read),
        };
        let (count, seconds) = (text::pluralize(count, "key"), started.elapsed().as_secs_f64());
        let printed =
            output::write(format!("{verb} {count} into database {database} in {seconds:.1}s\n").as_bytes());
        result.map_err(|error| error.context("the import is incomplete"))?;
        let failed = format!("{} could not be imported", text::pluralize(import.failed, "key"));
        if !self.dry_run && !self.allow_changes {
            let checked = import.check_unchanged(&mut source).and_then(|()| {
                let Some((before, after)) = writes_before.zip(source.write_count(location.database)?) else {
                    return Ok(());
                };
                check_writes(
                    after.since(before),
                    pattern.is_none() && before.is_of_database && after.is_of_database,
                )
            });
            checked.map_err(|error| if import.failed > 0 { error.context(&failed) } else { error })?;
        }
        if import.failed > 0 { Err(Error::new(ErrorCode::Conflict, failed)) } else { printed }
    }
}

/// Opens a file, or standard input for `-`, and returns it with its length. A pipe is copied to a temporary file.
fn open_seekable(path: &str) -> Result<(File, u64)> {
    let opened =
        if path == "-" { io::stdin().as_fd().try_clone_to_owned().map(File::from) } else { File::open(path) };
    let mut file = opened.map_err(unreadable_file)?;
    let metadata = file.metadata().map_err(unreadable_file)?;
    if metadata.is_dir() {
        return Err(unreadable_file(io::ErrorKind::IsADirectory.into()));
    }
    if metadata.is_file() {
        return Ok((file, metadata.len()));
    }
    let copied = tempfile::tempfile().and_then(|mut copy| {
        let length = io::copy(&mut file, &mut copy)?;
        copy.rewind().map(|()| (copy, length))
    });
    copied.map_err(|error| {
        Error::new(ErrorCode::Io, "cannot copy the input to a temporary file")
            .cause(error)
            .hint("set TMPDIR to a directory with more free space")
    })
}

/// The name is omitted, because it may be a mistyped URL with a password.
fn unreadable_file(error: io::Error) -> Error {
    Error::new(ErrorCode::Usage, "cannot read the RDB file")
        .cause(error)
        .hint("give a file, or a redis:// URL")
}

/// Fails if the source executed writes that `are_to_imported_keys`, although both passes read the same.
fn check_writes(count: u64, are_to_imported_keys: bool) -> Result<()> {
    let writes = text::pluralize(count, "write");
    if count > 0 && are_to_imported_keys {
        return Err(changed_error(&format!("Redis executed {writes}")));
    }
    if count > 0 {
        output::eprint_line(format!(
            "note: Redis executed {writes} during the import. The imported keys read the same twice, but if they \
             were in use, the copy may lack or repeat data"
        ));
    }
    Ok(())
}

fn changed_error(evidence: &str) -> Error {
    let detail =
        format!("the source changed during the import, so the copy may lack or repeat data: {evidence}");
    Error::new(ErrorCode::Conflict, detail).hint(
        "stop the applications, delete the imported keys and import again, or accept this with --allow-changes",
    )
}

/// The state of a running import.
struct Import<'a> {
    /// `None` in a dry run, and in the second pass.
    loader: Option<Loader<'a>>,
    /// The database to write to.
    database: u8,
    pattern: Option<&'a [u8]>,
    ledger: Ledger,
    bar: ProgressBar,
    /// The number of keys that were read completely.
    read: u64,
    failed: u64,
}

impl Import<'_> {
    /// Reads every key once.
    fn read_all(&mut self, source: &mut Source) -> Result<()> {
        let key_count = source.key_count()?;
        // With a pattern, the number of keys is not known in advance.
        self.bar = progress::keys_bar(key_count.filter(|_| self.pattern.is_none()));
        let result = self.scan(source, Quota::new(key_count));
        self.report_rejections();
        self.bar.finish_and_clear();
        result
    }

    fn scan(&mut self, source: &mut Source, mut quota: Quota) -> Result<()> {
        let mut cursor = 0;
        loop {
            let (next, mut names) = source.scan(cursor, self.pattern)?;
            names.retain(|name| self.ledger.list(name));
            let count = names.len();
            quota.charge(count).map_err(|reason| Error::new(ErrorCode::Io, reason))?;
            names.retain(|name| self.check_name(name));
            for names in names.chunks(2 * SCAN_KEYS) {
                for name in source.read_many(names, |name, key_type, fragment, expiry| {
                    self.store(name, key_type, fragment, expiry)
                })? {
                    self.copy_large(source, &name)?;
                }
            }
            self.report_rejections();
            self.bar.inc(count as u64);
            cursor = next;
            if cursor == 0 {
                return self.loader.as_mut().map_or(Ok(()), Loader::flush);
            }
        }
    }

    /// Reads the keys again, and fails if they differ from those that were copied.
    fn check_unchanged(&mut self, source: &mut Source) -> Result<()> {
        output::eprint_if_terminal("checking that the source has not changed");
        self.ledger.begin_second_pass();
        self.read_all(source).map_err(|error| error.context("cannot check whether the source changed"))?;
        let changes = self.ledger.changes(wall_clock_ms());
        if changes == 0 {
            return Ok(());
        }
        let example =
            self.ledger.example.as_ref().map(|name| format!(", such as \"{}\"", text::excerpt(name)));
        Err(changed_error(&format!(
            "{} changed{}",
            text::pluralize(changes, "key"),
            example.unwrap_or_default()
        )))
    }

    /// Returns whether a key with this name was asked for and can be stored. If not, it is reported as failed.
    fn check_name(&mut self, name: &[u8]) -> bool {
        if let Err(reason) = redis_key(self.database, name) {
            self.report(name, &reason);
        } else if !matches_pattern(self.pattern, name) {
            self.report(name, "Redis listed it although it does not match the pattern");
        } else {
            return true;
        }
        false
    }

    fn begin(&self, name: &[u8], key_type: KeyType) -> (Incoming, Digest) {
        // Redis can modify any string in place.
        let info = KeyInfo {
            key: stored_key(self.database, name),
            key_type,
            is_block_string: true,
            ..KeyInfo::default()
        };
        (Incoming::new(info), Digest::new(key_type))
    }

    fn add(&mut self, (value, digest): &mut (Incoming, Digest), fragment: Fragment) -> Result<()> {
        digest.extend(&fragment);
        self.loader.as_mut().map_or(Ok(()), |loader| loader.write(value, fragment))
    }

    fn finish(
        &mut self,
        name: &[u8],
        (value, digest): (Incoming, Digest),
        expiry: Option<Expiry>,
    ) -> Result<()> {
        self.read += 1;
        self.ledger.read(name, digest, expiry);
        let expires_at_ms = expiry.map(|expiry| expiry.earliest);
        self.loader.as_mut().map_or(Ok(()), |loader| loader.finish(value, expires_at_ms))
    }

    /// Copies a key whose whole value is `fragment`.
    fn store(
        &mut self,
        name: &[u8],
        key_type: KeyType,
        fragment: Fragment,
        expiry: Option<Expiry>,
    ) -> Result<()> {
        let mut copy = self.begin(name, key_type);
        self.add(&mut copy, fragment)?;
        self.finish(name, copy, expiry)
    }

    /// Copies a key that could not be read as part of a pipeline, retrying if it changes while it is being read.
    fn copy_large(&mut self, source: &mut Source, name: &[u8]) -> Result<()> {
        let mut attempts = 0;
        let reason = loop {
            attempts += 1;
            match self.try_copy(source, name) {
                Ok(()) | Err(ReadError::Deleted) => return Ok(()),
                Err(ReadError::Changed) if attempts < MAX_ATTEMPTS => {}
                Err(ReadError::Changed) => {
                    break "it kept changing while it was being read; stop writing to it".to_owned();
                }
                Err(ReadError::Unreadable(reason)) => break reason,
                Err(ReadError::Fatal(error)) => return Err(error),
            }
        };
        self.report(name, &reason);
        Ok(())
    }

    fn try_copy(&mut self, source: &mut Source, name: &[u8]) -> Result<(), ReadError> {
        let key_type = source.key_type(name)?;
        if key_type == KeyType::String {
            let (value, expiry) = (source.read_string(name)?, source.expiry(name)?);
            return Ok(self.store(name, key_type, Fragment::Bytes(value.into()), expiry)?);
        }
        let (mut copy, mut count) = (self.begin(name, key_type), 0);
        let read = source.read_collection(name, key_type, &mut |items| {
            count += items.len();
            self.bar.set_message(format!("{}: {count} elements", text::escape(&name[..name.len().min(24)])));
            self.add(&mut copy, Fragment::items(items))
        });
        self.bar.set_message("");
        // A key without elements did not exist when they were read.
        let read = read.and(if count == 0 { Err(ReadError::Changed) } else { Ok(()) });
        match read.and_then(|()| source.expiry(name)) {
            Ok(expiry) => Ok(self.finish(name, copy, expiry)?),
            Err(error) => {
                if let Some(loader) = &self.loader {
                    loader.abandon(copy.0);
                }
                Err(error)
            }
        }
    }

    fn report_rejections(&mut self) {
        let rejections = self.loader.as_mut().map(|loader| std::mem::take(&mut loader.rejections));
        for Rejection { key, reason } in rejections.unwrap_or_default() {
            self.report(split_database(&key).1, &reason);
        }
    }

    fn report(&mut self, name: &[u8], reason: &str) {
        if !self.ledger.fail(name) {
            return;
        }
        self.failed += 1;
        self.bar
            .suspend(|| output::eprint_line(format!("cannot import \"{}\": {reason}", text::excerpt(name))));
    }
}
