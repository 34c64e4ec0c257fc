//! Imports and exports RDB files, the snapshots of Redis and Valkey.

use super::backup::{Format, Needs};
use super::libraries;
use super::liveness::Liveness;
use super::loader::{Incoming, Loader, Rejection, matches_pattern, redis_key};
use super::overlap::OverlapFinder;
use crate::access::{Databases, Numbering};
use crate::api::slots::{DATABASE_COUNT, split_database};
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::KeyInfo;
use crate::kv::dump::export::ExportedFragment;
use crate::kv::libraries::{Catalog, LibraryOwner};
use crate::kv::library_name;
use crate::kv::rdb::{
    self, DecodeError, Dialect, Encoder, FileReader, FileWriter, KeyHeader, Part, Record, Spool, Trailers,
};
use crate::kv::types::cursor::Fragment;
use crate::kv::types::function::Edit;
use crate::kv::types::items::Element;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use tempfile::SpooledTempFile;

/// The parts of a larger stream that cannot be passed on yet go to a temporary file.
pub const SPOOL_MEMORY_BYTES: usize = 16 << 20;

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Error {
        match error {
            DecodeError::Io(error) => Error::new(ErrorCode::Io, "cannot read the RDB file").cause(error),
            DecodeError::Malformed(reason) => {
                Error::new(ErrorCode::Corrupt, format!("the RDB file is corrupt: {reason}"))
            }
            DecodeError::Obsolete(what) => {
                Error::new(ErrorCode::Corrupt, format!("the RDB file has {what}, which is too old"))
                    .hint("delete that in the server that wrote the file, and save it again")
            }
            DecodeError::Unknown(what) => {
                Error::new(ErrorCode::Corrupt, format!("the RDB file has {what}, which is not supported"))
                    .hint(
                        "it is damaged, or was written by a newer server than this version of catstore knows",
                    )
            }
        }
    }
}

/// The keys of a file that are to be imported.
#[derive(Debug, Clone, Copy, Default)]
pub struct Selection<'a> {
    pub database: Option<u8>,
    /// The database that `database` is stored as. Without a `database`, it gets number 0 of the source.
    pub into: Option<u8>,
    /// Where each database of the source is stored, unless only one is selected.
    pub numbering: Numbering,
    /// A glob-style pattern.
    pub pattern: Option<&'a [u8]>,
    /// Whether keys that have expired are included, because later commands may change their TTL.
    pub with_expired: bool,
    /// The databases that a live import has locked. It cannot write to others.
    pub locked: Option<Databases>,
    /// Identifies an import whose later commands may flush the libraries that it has loaded.
    pub import: Option<u32>,
    /// Whether the operator has not agreed to replace libraries.
    pub keeps_libraries: bool,
}

impl Selection<'_> {
    /// Applies a change of the source's libraries to those that its applications will call. Returns the
    /// reason if the cluster rejects it.
    pub(super) fn edit_libraries(&self, client: &Client, edit: Edit) -> Result<Option<String>> {
        libraries::apply(client, self.library_owner(client)?, edit, self.import)
    }

    pub(super) fn library_owner(&self, client: &Client) -> Result<LibraryOwner> {
        libraries::owner_for(client, self.into.or(self.database))
    }

    /// Returns whether a snapshot may replace the libraries of `owner`. An import under a lock starts from
    /// nothing, as it does for keys. One of a single database must not change the code of other applications.
    fn replaces_libraries(&self, owner: LibraryOwner) -> bool {
        let is_chosen = self.into.map(LibraryOwner::Database) == Some(owner);
        !self.keeps_libraries && self.import.is_none() && (self.database.is_none() || is_chosen)
    }

    /// Returns the databases that can get keys.
    pub fn targets(&self) -> Databases {
        self.database
            .map_or(self.numbering.databases(), |database| Databases::only(self.into.unwrap_or(database)))
    }

    /// Returns the database that the keys of the source's `number` are stored in, or why they cannot be
    /// stored. Returns `None` if they are not selected.
    pub fn target(&self, number: u64) -> Option<Result<u8, String>> {
        self.database.is_none_or(|only| number == u64::from(only)).then(|| self.check_target(number))
    }

    fn check_target(&self, number: u64) -> Result<u8, String> {
        let found = match self.into {
            Some(into) if self.database.is_some() => Some(into),
            _ => u8::try_from(number).ok().and_then(|number| self.numbering.database(number)),
        };
        let Some(database) = found else {
            return Err(match self.into {
                Some(_) => format!(
                    "there is no sub-database {number}, because the source had no keys there when the import began"
                ),
                None => format!("only databases 0 to {} exist", DATABASE_COUNT - 1),
            });
        };
        if self.locked.is_some_and(|locked| !locked.contains(database)) {
            return Err(format!(
                "database {database} is not locked, because it was empty when the import began"
            ));
        }
        Ok(database)
    }
}

/// What has become of the keys of a file.
#[derive(Debug, Clone, Default)]
pub struct Imported {
    pub keys: u64,
    /// The numbers of keys that were skipped because they had expired, and because they were not selected.
    pub expired: u64,
    pub unselected: u64,
    /// The number of keys that were skipped because a client created them during the import.
    pub existing: u64,
    /// The number of problems that were reported.
    pub problems: u64,
    /// The databases that the selected keys belong in, with the approximate bytes for each.
    pub sizes: BTreeMap<u8, u64>,
    /// Whether the file says that it is from a node of a Redis Cluster.
    pub is_shard: bool,
    /// Whether the file is the first of an `appendonlydir`.
    pub is_aof_base: bool,
    /// The database that is selected for the commands that follow in a replication stream.
    pub stream_database: u64,
}

impl Imported {
    /// Fails if there were problems.
    pub fn check_complete(&self) -> Result<()> {
        let detail = || format!("{} could not be imported", text::pluralize(self.problems, "item"));
        if self.problems == 0 { Ok(()) } else { Err(Error::new(ErrorCode::Conflict, detail())) }
    }
}

/// Reads a file, and passes its keys to the `loader` or the `finder`, if any. Calls `report` with a sentence
/// for everything that cannot be imported, and `proceed` before each key.
///
/// # Errors
///
/// [`ErrorCode::Corrupt`] if the file cannot be decoded, and the errors of the loader and of `proceed`.
pub fn import(
    input: impl Read,
    selection: Selection<'_>,
    mut loader: Option<&mut Loader<'_>>,
    mut finder: Option<&mut OverlapFinder<'_>>,
    report: fn(&str),
    proceed: &dyn Fn() -> Result<()>,
) -> Result<Imported> {
    let mut file = FileReader::new(input).map_err(|error| match error {
        DecodeError::Malformed(_) => Error::new(ErrorCode::Usage, "this is not an RDB file")
            .hint("unpack it first unless it is plain gzip, or use `catstore restore` for a backup"),
        error => error.into(),
    })?;
    let mut spool = tempfile::spooled_tempfile(SPOOL_MEMORY_BYTES);
    let mut imported = Imported::default();
    let mut is_finished = false;
    while !is_finished {
        let mut problems = Vec::new();
        proceed()?;
        match file.next_record()? {
            Some(Record::Library(source)) if selection.pattern.is_some() => {
                let name = library_name(&source.unwrap_or_default()).unwrap_or_default();
                report(&format!("left out the library {name:.128}, because --match selects only keys"));
            }
            Some(Record::Library(None)) => {
                problems.push("cannot import a library of functions: it is too long".to_owned())
            }
            Some(Record::Library(Some(source))) => {
                if let Some(finder) = &mut finder {
                    let owner = selection.library_owner(finder.client)?;
                    let replace = selection.replaces_libraries(owner);
                    finder.add_edit(owner, &Edit::Load { source: source.clone().into(), replace }, None)?;
                }
                problems.extend(copy_library(source, &selection, loader.as_deref(), report)?);
            }
            // Redis 8 comes with modules that write this even if they are not used.
            Some(Record::ModuleData(_)) => {}
            Some(Record::SlotSizes) => imported.is_shard = true,
            Some(Record::Property(name, value)) => match &name[..] {
                b"aof-base" => imported.is_aof_base = value == b"1",
                b"slot-info" => imported.is_shard = true,
                b"repl-stream-db" => {
                    imported.stream_database = String::from_utf8_lossy(&value).parse().unwrap_or(0)
                }
                _ => {}
            },
            Some(Record::Key(header)) => {
                let matches =
                    header.name.as_deref().is_none_or(|name| matches_pattern(selection.pattern, name));
                let target = if matches { selection.target(header.database) } else { None };
                let now_ms = if selection.with_expired { 0 } else { wall_clock_ms() };
                let mut liveness = Liveness::new(header.expires_at_ms, now_ms);
                let mut size = 0;
                if !liveness.is_expired()
                    && let Some(target) = &target
                {
                    let copied = copy_value(
                        &mut file,
                        &header,
                        target,
                        &mut liveness,
                        &mut spool,
                        loader.as_deref_mut(),
                        &mut problems,
                    )?;
                    if let Some((key, bytes)) = copied {
                        imported.keys += 1;
                        size = (key.len() + bytes) as u64;
                        if let Some(finder) = &mut finder {
                            finder.add_key(key)?;
                        }
                    }
                } else {
                    file.read_value::<Error>(&header, &mut spool, &mut |_| Ok(()))?;
                }
                imported.unselected += u64::from(target.is_none());
                imported.expired += u64::from(target.is_some() && liveness.is_expired());
                if let Some(Ok(database)) = target {
                    *imported.sizes.entry(database).or_default() += size;
                }
            }
            None => {
                loader.as_deref_mut().map_or(Ok(()), Loader::flush)?;
                is_finished = true;
            }
        }
        for Rejection { key, reason } in loader.iter_mut().flat_map(|loader| loader.rejections.drain(..)) {
            let (database, name) = split_database(&key);
            problems.push(format!("cannot import {}: {reason}", describe(database.into(), name)));
            imported.keys -= 1;
        }
        imported.problems += problems.iter().map(|problem| report(problem)).count() as u64;
    }
    imported.existing = loader.map_or(0, |loader| loader.existing);
    imported.keys -= imported.existing;
    Ok(imported)
}

/// Loads a library, or only checks its size and its first line if there is no `loader`. Returns the problem, if any.
fn copy_library(
    source: Vec<u8>,
    selection: &Selection<'_>,
    loader: Option<&Loader<'_>>,
    report: fn(&str),
) -> Result<Option<String>> {
    let header = text::excerpt(source.split(|byte| *byte == b'\n').next().unwrap_or_default());
    let reason = match (library_name(&source), loader) {
        (Err(error), _) => Some(text::sanitize(&error.text())),
        (Ok(name), Some(loader)) => {
            let owner = selection.library_owner(loader.client)?;
            let edit = Edit::Load { source: source.into(), replace: selection.replaces_libraries(owner) };
            let reason = libraries::apply(loader.client, owner, edit, selection.import)?;
            if reason.is_none() {
                report(&format!("loaded the library {name:.128} for {}", libraries::describe_callers(owner)));
            }
            reason
        }
        (Ok(_), None) => None,
    };
    Ok(reason.map(|reason| format!("cannot import the library of functions \"{header}\": {reason}")))
}

fn describe(database: u64, name: &[u8]) -> String {
    format!("\"{}\" in database {database}", text::excerpt(name))
}

/// Passes the value that follows `header` to the loader. Returns the stored key and the bytes of the value,
/// or `None` if it has expired or cannot be stored.
fn copy_value(
    file: &mut FileReader<impl Read>,
    header: &KeyHeader,
    target: &Result<u8, String>,
    liveness: &mut Liveness,
    spool: &mut SpooledTempFile,
    mut loader: Option<&mut Loader<'_>>,
    problems: &mut Vec<String>,
) -> Result<Option<(Vec<u8>, usize)>> {
    let subject = || describe(header.database, header.name.as_deref().unwrap_or(b"..."));
    let mut key = match &header.name {
        Some(name) => target.clone().and_then(|database| redis_key(database, name)),
        None => Err("its name is too long".to_owned()),
    };
    let mut size = 0;
    let mut value = None;
    let mut omitted = Vec::new();
    let read = file.read_value::<Error>(header, spool, &mut |part| {
        let fragment = match (part, &key) {
            (_, Err(_)) => None,
            (Part::Begin(key_type), Ok(key)) => {
                // Redis can modify any string in place.
                value = Some(Incoming::from_snapshot(KeyInfo {
                    key: key.clone(),
                    key_type,
                    is_block_string: true,
                    ..KeyInfo::default()
                }));
                None
            }
            (Part::Bytes(bytes), _) => Some(Fragment::Bytes(bytes.into())),
            (Part::Item(item), _) => Some(Fragment::Items(vec![Element(item)])),
            (Part::Unsupported(reason), _) => {
                key = Err(reason);
                None
            }
            (Part::TooLarge, _) => {
                key = Err("one of its elements is too large".to_owned());
                None
            }
            (Part::Omitted(what), _) => {
                omitted.extend(Some(what).filter(|what| !omitted.contains(what)));
                None
            }
        };
        let fragment = fragment.and_then(|fragment| liveness.filter(fragment));
        size += fragment.as_ref().map_or(0, Fragment::content_bytes);
        match (&mut loader, &mut value, fragment) {
            (Some(loader), Some(value), Some(fragment)) => loader.write(value, fragment),
            _ => Ok(()),
        }
    });
    if read.is_ok() && key.is_ok() && liveness.is_expired() {
        return Ok(None);
    }
    match loader.zip(value) {
        Some((loader, value)) if read.is_ok() && key.is_ok() => loader.finish(value, header.expires_at_ms)?,
        Some((loader, value)) => loader.abandon(value),
        None => {}
    }
    read.map_err(|error| error.context(&format!("at {}", subject())))?;
    match &key {
        Ok(_) => problems.extend(omitted.iter().map(|what| format!("cannot import {what} of {}", subject()))),
        Err(reason) => problems.push(format!("cannot import {}: {reason}", subject())),
    }
    Ok(key.ok().map(|key| (key, size)))
}

/// Whose libraries of functions a file gets. Redis has only one set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LibraryChoice {
    /// Those of the cluster, and of every database in the file.
    All,
    Only(LibraryOwner),
    /// Those of this database or, if it has none, those of the cluster, which its application may have used.
    Preferring(LibraryOwner),
}

/// The format of an exported file.
pub struct RdbFile<S> {
    dialect: Dialect,
    numbering: Numbering,
    choice: LibraryChoice,
    /// The libraries so far. They are written last.
    catalogs: BTreeMap<LibraryOwner, Catalog>,
    /// `None` until the header has been written.
    writer: Option<FileWriter>,
    encoder: Encoder<S>,
    is_within_value: bool,
    needs: Needs,
}

impl<S: Spool> RdbFile<S> {
    /// Creates the format of a file with the databases and the numbers of `numbering`. `spool` holds one
    /// stream at a time. Without `trailers`, a stream that depends on them is refused.
    pub fn new(
        (dialect, trailers): (Dialect, Option<Trailers>),
        numbering: Numbering,
        choice: LibraryChoice,
        spool: S,
    ) -> RdbFile<S> {
        let mut encoder = Encoder::new(spool);
        encoder.trailers = trailers;
        RdbFile {
            dialect,
            numbering,
            choice,
            catalogs: BTreeMap::new(),
            writer: None,
            encoder,
            is_within_value: false,
            needs: Needs::default(),
        }
    }

    /// Returns the distinct sources of the chosen libraries. Fails if one server could not load them together.
    fn library_sources(&self) -> io::Result<BTreeSet<&[u8]>> {
        let is_chosen = |owner: LibraryOwner| match self.choice {
            LibraryChoice::All => true,
            LibraryChoice::Only(only) => owner == only,
            LibraryChoice::Preferring(own)
                if self.catalogs.get(&own).is_some_and(|own| !own.libraries.is_empty()) =>
            {
                owner == own
            }
            LibraryChoice::Preferring(_) => owner == LibraryOwner::Cluster,
        };
        let mut users = BTreeMap::new();
        for (owner, catalog) in self.catalogs.iter().filter(|(owner, _)| is_chosen(**owner)) {
            for (name, library) in &catalog.libraries {
                let functions =
                    library.functions.iter().map(|function| ("function", function.name.to_ascii_lowercase()));
                for (kind, name) in functions.chain([("library", name.clone())]) {
                    let (first, source) =
                        *users.entry((kind, name.clone())).or_insert((owner, &library.source[..]));
                    if *source != library.source[..] {
                        return Err(io::Error::other(format!(
                            "{first} and {owner} have different code for the {kind} {name:.128}, and a file can \
                             hold only one; export each database with `catstore export FILE --db NAME`"
                        )));
                    }
                }
            }
        }
        Ok(users.into_values().map(|(_, source)| source).collect())
    }
}

impl<S: Spool> Format for RdbFile<S> {
    type Checkpoint = Option<FileWriter>;

    fn checkpoint(&self) -> Option<FileWriter> {
        self.writer.clone()
    }

    fn roll_back(&mut self, writer: Option<FileWriter>) {
        self.writer = writer;
        self.is_within_value = false;
    }

    fn write(
        &mut self,
        out: &mut dyn Write,
        fragment: ExportedFragment,
        expires_at_ms: Option<u64>,
    ) -> io::Result<()> {
        let ExportedFragment { info, length, has_field_ttls, fragment, is_last, .. } = fragment;
        let writer = match &mut self.writer {
            Some(writer) => writer,
            absent => absent.insert(FileWriter::new(out, self.dialect)?),
        };
        if !std::mem::replace(&mut self.is_within_value, !is_last) {
            let value_type = rdb::type_of(info.key_type, has_field_ttls.then_some(self.dialect));
            let (database, name) = split_database(&info.key);
            let number = self.numbering.shown(database);
            self.needs.field_ttls |= has_field_ttls;
            self.needs.more_databases |= number > 15;
            writer.begin_key(out, (number, name), value_type, expires_at_ms)?;
            self.encoder.begin(&mut writer.through(out), value_type, length)?;
        }
        let out = &mut writer.through(out);
        let now = wall_clock_ms();
        match fragment {
            Fragment::Bytes(bytes) => out.write_all(&bytes),
            Fragment::Items(items) => {
                items.into_iter().try_for_each(|Element(item)| self.encoder.push(out, item, now))
            }
        }
    }

    fn write_libraries(
        &mut self,
        _: &mut dyn Write,
        owner: LibraryOwner,
        catalog: &Catalog,
    ) -> io::Result<()> {
        self.catalogs.insert(owner, catalog.clone());
        if self.choice == LibraryChoice::All { self.library_sources().map(drop) } else { Ok(()) }
    }

    fn needs(&self) -> Needs {
        let calls_server = |source: &[u8]| {
            let calls = ["server.register_function", "server.call", "server.pcall"];
            calls.iter().any(|call| memchr::memmem::find(source, call.as_bytes()).is_some())
        };
        Needs { name_server: self.library_sources().into_iter().flatten().any(calls_server), ..self.needs }
    }

    fn finish(mut self, out: &mut dyn Write) -> io::Result<()> {
        let mut writer = self.writer.take().map_or_else(|| FileWriter::new(out, self.dialect), Ok)?;
        self.library_sources()?.into_iter().try_for_each(|source| writer.write_library(out, source))?;
        writer.finish(out)
    }
}
