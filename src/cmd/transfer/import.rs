//! `catstore import redis://HOST:PORT`: copies the keys of a running Redis server.
//!
//! The keys are read with ordinary commands rather than `DUMP` or `SYNC`. This works with Redis 6.2 and later,
//! including hosted services, but it means that the copy is not a point-in-time snapshot. The keys are therefore
//! read a second time, to check that they have not changed.

use crate::api::KeyType;
use crate::api::slots::{DATABASE_COUNT, database_prefix, split_database};
use crate::client::MAX_KEY_LEN;
use crate::clock::wall_clock_ms;
use crate::cmd::options::{ClientArgs, arg_bytes, parse_database};
use crate::cmd::terminal::{output, progress};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::{KeyInfo, Piece};
use crate::kv::glob;
use crate::text;
use crate::transfer::loader::{Incoming, Loader, Rejection};
use crate::transfer::redis::ledger::{Digest, Expiry, Ledger};
use crate::transfer::redis::source::{Location, Quota, ReadError, SCAN_KEYS, Source};
use indicatif::ProgressBar;
use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;
use std::time::Instant;

/// The environment variable that `redis-cli` reads its password from.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";
/// Maximum number of attempts to read a key that keeps changing.
const MAX_ATTEMPTS: usize = 3;
/// Maximum number of steps for matching one name against the pattern.
const MAX_MATCH_STEPS: u64 = 16 << 20;
/// Redis stores a HyperLogLog as a string that starts with these bytes.
const HYPERLOGLOG_MAGIC: &[u8] = b"HYLL";

/// Arguments of `catstore import`.
#[derive(clap::Args)]
pub struct Args {
    /// Redis server, as `redis://[[USER]:PASSWORD@]HOST[:PORT][/DB]`, or rediss:// for TLS. The password may also be
    /// in $REDISCLI_AUTH
    #[arg(value_name = "URL")]
    url: String,
    /// Import only keys that match this glob-style pattern
    #[arg(long = "match", value_name = "PATTERN")]
    pattern: Option<OsString>,
    /// Database to write to [default: the database in the URL]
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
        if self.url.ends_with(".rdb") && !self.url.contains("://") {
            return Err(rdb_error());
        }
        let mut location = Location::parse(&self.url)?;
        let variable = std::env::var_os(PASSWORD_VARIABLE).filter(|password| !password.is_empty());
        location.password = location.password.or(variable.map(|password| arg_bytes(&password).to_vec()));
        let same = u8::try_from(location.database).ok().filter(|database| *database < DATABASE_COUNT);
        let database = self.db.or(same).ok_or_else(|| {
            Error::new(ErrorCode::Usage, "the database must be 0 to 15").hint("choose one with --db N")
        })?;
        let mut source = Source::connect(&location, &self.source_ca)?;
        let client = if self.dry_run { None } else { Some(self.client.connect()?) };
        let loader = client.as_ref().map(Loader::new).transpose()?;
        source.notes(location.database)?.iter().for_each(|note| output::eprint_line(format!("note: {note}")));
        let (started, pattern) = (Instant::now(), self.pattern.as_deref().map(arg_bytes));
        let mut import = Import {
            loader,
            prefix: database_prefix(database),
            pattern,
            ledger: Ledger::default(),
            bar: ProgressBar::hidden(),
            read: 0,
            failed: 0,
            has_hyperloglog: false,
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

/// Returns the error for an attempt to read a Redis snapshot file.
pub(super) fn rdb_error() -> Error {
    Error::new(ErrorCode::Usage, "catstore cannot read Redis RDB files")
        .hint("load the file into redis-server, then run `catstore import redis://HOST:PORT`")
}

/// The state of a running import.
struct Import<'a> {
    /// `None` in a dry run, and in the second pass.
    loader: Option<Loader<'a>>,
    /// The prefix of the destination database.
    prefix: Vec<u8>,
    pattern: Option<&'a [u8]>,
    ledger: Ledger,
    bar: ProgressBar,
    /// The number of keys that were read completely.
    read: u64,
    failed: u64,
    /// Whether a HyperLogLog has been seen. Only the first one is reported.
    has_hyperloglog: bool,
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
                for name in source.read_small(names, |name, key_type, piece, expiry| {
                    self.store(name, key_type, piece, expiry)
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
        let max_length = MAX_KEY_LEN - self.prefix.len();
        let matches = |pattern| glob::limited_to(MAX_MATCH_STEPS).matches(pattern, name).unwrap_or(false);
        if !(1..=max_length).contains(&name.len()) {
            self.report(name, &format!("keys must be 1 to {max_length} bytes long"));
        } else if self.prefix.is_empty() && split_database(name).0 != 0 {
            self.report(name, "it starts with a prefix that is reserved for other databases");
        } else if !self.pattern.is_none_or(matches) {
            self.report(name, "Redis listed it although it does not match the pattern");
        } else {
            return true;
        }
        false
    }

    fn begin(&self, name: &[u8], key_type: KeyType) -> (Incoming, Digest) {
        // Redis can modify any string in place.
        let info = KeyInfo {
            key: [&self.prefix, name].concat(),
            key_type,
            is_block_string: true,
            ..KeyInfo::default()
        };
        (Incoming::new(info), Digest::new(key_type))
    }

    fn add(&mut self, (value, digest): &mut (Incoming, Digest), piece: Piece) -> Result<()> {
        digest.extend(&piece);
        self.loader.as_mut().map_or(Ok(()), |loader| loader.write(value, piece))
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

    /// Copies a key whose whole value is `piece`.
    fn store(&mut self, name: &[u8], key_type: KeyType, piece: Piece, expiry: Option<Expiry>) -> Result<()> {
        let is_hyperloglog = matches!(&piece, Piece::Bytes(value) if value.starts_with(HYPERLOGLOG_MAGIC));
        if is_hyperloglog && !std::mem::replace(&mut self.has_hyperloglog, true) {
            let note = format!(
                "note: \"{}\" looks like a HyperLogLog; such keys are copied as plain strings, and catstore \
                 has no PFADD or PFCOUNT",
                text::escape(name)
            );
            self.bar.suspend(|| output::eprint_line(note));
        }
        let mut copy = self.begin(name, key_type);
        self.add(&mut copy, piece)?;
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
            return Ok(self.store(name, key_type, Piece::Bytes(value.into()), expiry)?);
        }
        let (mut copy, mut count) = (self.begin(name, key_type), 0);
        let read = source.read_collection(name, key_type, &mut |items| {
            count += items.len();
            self.bar.set_message(format!("{}: {count} elements", text::escape(&name[..name.len().min(24)])));
            self.add(&mut copy, Piece::items(items))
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
