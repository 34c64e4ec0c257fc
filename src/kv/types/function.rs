//! `FUNCTION`, and the commands with which nodes copy libraries between groups. See `docs/decisions/functions.md`.

use super::args::{Args, excerpt, wrong_arity};
use crate::access::{Caller, Role};
use crate::api::SlotSet;
use crate::api::slots::database_slot;
use crate::encoding::codec::{self, Blob};
use crate::error::{Error, ErrorCode, ErrorOutcome};
use crate::kv::model::entry::Instruction;
use crate::kv::model::entry::encoding_error;
use crate::kv::model::libraries::{
    Catalog, FUNCTION_FLAGS, FunctionInfo, Library, LibraryOwner, MAX_CATALOG_BYTES, MAX_FUNCTIONS, Stamp,
    catalog_full,
};
use crate::kv::model::migrations::Departure;
use crate::kv::model::{CommandError, Failure, Reply};
use crate::kv::rdb::{self, DecodeError};
use crate::kv::script::{SCRIPTS_DISABLED, functions_of, library_name};
use crate::kv::txn::Txn;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The size of the largest payload of `FUNCTION DUMP`, with room for its framing.
pub const MAX_DUMP_BYTES: usize = MAX_CATALOG_BYTES + (64 << 10);

/// A command on libraries of functions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FunctionCommand {
    /// Reads the caller's libraries, in the group of the selected `database`.
    Query { database: u8, query: Query },
    /// Runs in the home group. The router then brings the other groups up to date.
    Update(Update),
    /// Requires the admin role, except that whoever may use all keys of the owner may fetch its catalog.
    Copy(LibraryOwner, CopyStep),
}

/// The subcommands that read. They reply as Redis does.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Query {
    List { pattern: Option<Blob>, with_code: bool },
    Dump,
    Stats,
}

/// A change to a catalog, and its circumstances.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    pub owner: LibraryOwner,
    pub edit: Edit,
    /// Whether the edit succeeds if it has been made already.
    pub is_repeatable: bool,
    /// Identifies an import. It marks the libraries that it loads, and flushes no others.
    pub import: Option<u32>,
}

/// The subcommands that write. `Load` replies with the name of the library, and the others with `OK`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Edit {
    Load { source: Blob, replace: bool },
    Restore { payload: Blob, policy: RestorePolicy },
    Delete(Blob),
    Flush,
}

/// What happens to the existing libraries when others are added.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestorePolicy {
    /// One with the same name is an error.
    Append,
    /// One with the same name is replaced.
    Replace,
    /// All are removed.
    Flush,
    /// One with the same name is kept.
    IfAbsent,
}

/// A step in copying a catalog from its home to another group. All but `Fetch` reply with an encoded [`CopyStatus`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum CopyStep {
    /// Home: changes nothing.
    Describe,
    /// Home: replies with the encoded catalog.
    Fetch,
    /// Any group: stores this catalog if it is newer than its own.
    Install(Catalog),
    /// Home: records that all groups have this version.
    Settle(u64),
    /// Any group: changes nothing.
    Probe,
}

/// What a group has of a catalog.
#[derive(Debug, Serialize, Deserialize)]
pub struct CopyStatus {
    pub stamp: Stamp,
    /// The slots of the group. Whoever serves them from now on has at least this version.
    pub slots: SlotSet,
    /// The group that it has last given slots to.
    pub departure: Option<Departure>,
}

impl FunctionCommand {
    /// Parses `FUNCTION`. See [`Update::is_repeatable`].
    pub(crate) fn parse(
        args: &Args<'_>,
        caller: &Caller,
        is_repeatable: bool,
    ) -> Result<FunctionCommand, CommandError> {
        let query = match (&args.option(1)[..], args.len()) {
            ("LIST", _) => parse_list(args)?,
            ("DUMP", 2) => Query::Dump,
            ("STATS", 2) => Query::Stats,
            // The leader stops a function at its time limit, and no other client is told that it is busy.
            ("KILL", 2) => return Err(CommandError::new("NOTBUSY No scripts in execution right now.")),
            ("LOAD" | "RESTORE", _) if !args.allows_scripts => return Err(SCRIPTS_DISABLED),
            _ => {
                let owner = LibraryOwner::of(caller);
                let update = Update { owner, edit: Edit::parse(args)?, is_repeatable, import: None };
                return Ok(FunctionCommand::Update(update));
            }
        };
        Ok(FunctionCommand::Query { database: args.database, query })
    }

    /// Returns the slot that the command is routed by, if it needs a certain group.
    pub(super) fn slot(&self) -> Option<u16> {
        match self {
            Self::Query { database, .. } => database_slot(*database),
            Self::Update(update) => Some(update.owner.home_slot()),
            Self::Copy(owner, CopyStep::Describe | CopyStep::Fetch | CopyStep::Settle(_)) => {
                Some(owner.home_slot())
            }
            Self::Copy(_, CopyStep::Install(_) | CopyStep::Probe) => None,
        }
    }

    pub(super) fn is_read(&self) -> bool {
        match self {
            Self::Query { .. } | Self::Copy(_, CopyStep::Describe | CopyStep::Fetch | CopyStep::Probe) => {
                true
            }
            Self::Update(_) | Self::Copy(_, CopyStep::Install(_) | CopyStep::Settle(_)) => false,
        }
    }

    pub(super) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        if let Some(slot) = self.slot().filter(|slot| txn.slots().owner(*slot).is_none()) {
            return Err(Failure::NotOwner(slot));
        }
        match self {
            Self::Query { query, .. } => query.execute(txn),
            Self::Update(update) => update.execute(txn),
            Self::Copy(owner, step) => step.execute(*owner, txn),
        }
    }
}

fn parse_list(args: &Args<'_>) -> Result<Query, CommandError> {
    let mut pattern = None;
    let mut with_code = false;
    let mut indexes = 2..args.len();
    while let Some(index) = indexes.next() {
        match &args.option(index)[..] {
            "WITHCODE" if !with_code => with_code = true,
            "LIBRARYNAME" if pattern.is_none() => {
                let index =
                    indexes.next().ok_or(CommandError::new("ERR library name argument was not given"))?;
                pattern = Some(args.blob(index));
            }
            _ => return Err(format!("ERR Unknown argument {}", excerpt(args.get(index))).into()),
        }
    }
    Ok(Query::List { pattern, with_code })
}

impl Edit {
    /// Parses a `FUNCTION` command that Redis has sent to a replica, or written to its append-only file.
    ///
    /// # Errors
    ///
    /// Fails if the command is invalid, or does not write.
    pub fn parse_replicated(arguments: &[Bytes]) -> Result<Edit, CommandError> {
        Edit::parse(&Args::replicated(arguments, 0))
    }

    fn parse(args: &Args<'_>) -> Result<Edit, CommandError> {
        match (&args.option(1)[..], args.len()) {
            ("LOAD", length @ 3..) => {
                if let Some(index) = (2..length - 1).find(|index| args.option(*index) != "REPLACE") {
                    return Err(format!("ERR Unknown option given: {}", excerpt(args.get(index))).into());
                }
                Ok(Edit::Load { source: args.blob(length - 1), replace: length > 3 })
            }
            ("RESTORE", 3) => Ok(Edit::Restore { payload: args.blob(2), policy: RestorePolicy::Append }),
            ("RESTORE", 4) => {
                let policy = match &args.option(3)[..] {
                    "APPEND" => RestorePolicy::Append,
                    "REPLACE" => RestorePolicy::Replace,
                    "FLUSH" => RestorePolicy::Flush,
                    _ => {
                        return Err(CommandError::new(
                            "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
                        ));
                    }
                };
                Ok(Edit::Restore { payload: args.blob(2), policy })
            }
            ("DELETE", 3) => Ok(Edit::Delete(args.blob(2))),
            ("FLUSH", 3) if !matches!(&args.option(2)[..], "SYNC" | "ASYNC") => {
                Err(CommandError::new("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"))
            }
            ("FLUSH", 2 | 3) => Ok(Edit::Flush),
            ("FLUSH" | "RESTORE", 4..) => {
                let name = excerpt(args.get(1));
                Err(format!(
                    "ERR unknown subcommand or wrong number of arguments for '{name}'. Try FUNCTION HELP."
                )
                .into())
            }
            (name @ ("LOAD" | "RESTORE" | "DELETE" | "DUMP" | "STATS" | "KILL" | "HELP"), _) => {
                Err(wrong_arity(&format!("function|{}", name.to_lowercase())))
            }
            _ => Err(args.unknown_subcommand()),
        }
    }
}

impl Query {
    fn execute(&self, txn: &Txn<'_>) -> Result<Reply, Failure> {
        let owner = LibraryOwner::of(txn.caller());
        txn.check_serves_libraries(owner)?;
        let catalog = txn.catalog(owner)?;
        let reply = match self {
            Query::List { pattern, with_code } => {
                txn.budget.charge_work(pattern.as_ref().map_or(0, |pattern| pattern.len() as u64))?;
                let pattern = pattern.as_deref().unwrap_or(b"*").to_ascii_lowercase();
                let mut matcher = txn.budget.matcher();
                let mut listed = Vec::new();
                for (name, library) in &catalog.libraries {
                    if matcher.matches(&pattern, name.to_ascii_lowercase().as_bytes())? {
                        listed.push(describe_library(name, library, *with_code));
                    }
                }
                Reply::Array(listed)
            }
            Query::Dump => Reply::Bytes(rdb::dump_libraries(catalog.sources()).into()),
            Query::Stats => {
                let counts = fields([
                    ("libraries_count", Reply::Integer(catalog.libraries.len() as i64)),
                    ("functions_count", Reply::Integer(catalog.functions().count() as i64)),
                ]);
                fields([("running_script", Reply::Nil), ("engines", fields([("LUA", counts)]))])
            }
        };
        txn.charge_reply(reply.size() as u64)?;
        Ok(reply)
    }
}

fn describe_library(name: &str, library: &Library, with_code: bool) -> Reply {
    let mut pairs = vec![
        ("library_name", copy(name)),
        ("engine", copy("LUA")),
        ("functions", Reply::Array(library.functions.iter().map(describe_function).collect())),
    ];
    if with_code {
        pairs.push(("library_code", copy(&library.source)));
    }
    fields(pairs)
}

fn describe_function(function: &FunctionInfo) -> Reply {
    let flags = FUNCTION_FLAGS.into_iter().enumerate().filter(|(bit, _)| function.flags & (1 << bit) != 0);
    fields([
        ("name", copy(&function.name)),
        ("description", function.description.as_ref().map_or(Reply::Nil, copy)),
        ("flags", Reply::Set(flags.map(|(_, flag)| Reply::Status(flag.into())).collect())),
    ])
}

/// Returns a string that does not keep the whole catalog in memory.
fn copy(bytes: impl AsRef<[u8]>) -> Reply {
    Reply::Bytes(bytes.as_ref().to_vec().into())
}

fn fields(pairs: impl IntoIterator<Item = (&'static str, Reply)>) -> Reply {
    Reply::Map(pairs.into_iter().map(|(name, value)| (Reply::Bytes(name.into()), value)).collect())
}

impl Update {
    fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        // A migration that has frozen its slots would not carry the change.
        txn.check_unfrozen(&self.owner.slots())?;
        let old = txn.catalog(self.owner)?;
        self.check_allowed(&old, txn)?;
        let mut catalog = old.clone();
        let reply = self.apply(&mut catalog, txn)?;
        if catalog != old {
            self.check_unlocked(&old, &catalog, txn)?;
            catalog.check_names()?;
            // The time makes this version win over those that a forced promotion of this group has lost.
            catalog.version = txn.wall_clock().max(old.version + 1);
            txn.put_catalog(self.owner, &catalog)?;
            txn.push_instruction(Instruction::LibrariesChanged(self.owner.database()));
        }
        Ok(reply)
    }

    /// A function runs with the permissions of whoever calls it, so only a token for all of its callers'
    /// databases may change it.
    fn check_allowed(&self, catalog: &Catalog, txn: &Txn<'_>) -> Result<(), Error> {
        let caller = txn.caller();
        // Applications load their library at each start, whatever their token.
        if let Edit::Load { source, .. } = &self.edit
            && self.owner == LibraryOwner::of(caller)
            && catalog.sources().any(|loaded| loaded == &source[..])
        {
            return Ok(());
        }
        let database = self.owner.database();
        caller.check_database(database)?;
        if database.is_some_and(|database| txn.control().policy(database).dropping) {
            let detail = format!("{} is being dropped", self.owner);
            return Err(Error::new(ErrorCode::Locked, detail).outcome(ErrorOutcome::NothingWritten));
        }
        Ok(())
    }

    /// While an import holds a lock, only its source may change the libraries that it has loaded.
    fn check_unlocked(&self, old: &Catalog, new: &Catalog, txn: &Txn<'_>) -> Result<(), Error> {
        let mut imported = old.libraries.iter().filter(|(_, library)| library.import.is_some());
        if self.import.is_some() || imported.all(|(name, library)| new.libraries.get(name) == Some(library)) {
            return Ok(());
        }
        match txn.control().lock_of(self.owner.database().unwrap_or(0)) {
            Some(lock) => Err(lock.error_for(txn.caller())),
            None => Ok(()),
        }
    }

    fn apply(&self, catalog: &mut Catalog, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match &self.edit {
            Edit::Load { source, replace } => {
                let name = library_name(source)?;
                if !replace && self.collides(catalog, &name, source) {
                    return Err(
                        CommandError::from(format!("ERR Library '{name:.128}' already exists")).into()
                    );
                }
                self.add(catalog, &name, source, txn)?;
                return Ok(copy(name));
            }
            Edit::Restore { payload, policy } => {
                let sources = read_dump(payload)?;
                txn.budget.charge_work(sources.values().map(|source| source.len() as u64).sum())?;
                if *policy == RestorePolicy::Flush {
                    self.flush(catalog);
                }
                // All replaced libraries go first, so that the limits apply only to the result.
                if *policy == RestorePolicy::Replace {
                    catalog
                        .libraries
                        .retain(|name, old| sources.get(name).is_none_or(|new| *new == old.source));
                }
                for (name, source) in &sources {
                    if *policy == RestorePolicy::Append && self.collides(catalog, name, source) {
                        return Err(
                            CommandError::from(format!("ERR Library {name:.128} already exists")).into()
                        );
                    }
                    if *policy != RestorePolicy::IfAbsent || !catalog.libraries.contains_key(name) {
                        self.add(catalog, name, source, txn)?;
                    }
                }
            }
            Edit::Delete(name) => {
                let removed = str::from_utf8(name).ok().and_then(|name| catalog.libraries.remove(name));
                if removed.is_none() && !self.is_repeatable {
                    return Err(CommandError::new("ERR Library not found").into());
                }
            }
            Edit::Flush => self.flush(catalog),
        }
        Ok(Reply::Ok)
    }

    fn collides(&self, catalog: &Catalog, name: &str, source: &Blob) -> bool {
        catalog.libraries.get(name).is_some_and(|old| !self.is_repeatable || old.source != *source)
    }

    /// Adds or replaces a library. One that is loaded already is not compiled again.
    fn add(
        &self,
        catalog: &mut Catalog,
        name: &str,
        source: &Blob,
        txn: &mut Txn<'_>,
    ) -> Result<(), Failure> {
        if catalog.libraries.get(name).is_some_and(|old| old.source == *source) {
            return Ok(());
        }
        txn.require_disk_space();
        let library =
            Library { source: source.clone(), functions: functions_of(source, txn)?, import: self.import };
        catalog.libraries.insert(name.to_owned(), library);
        Ok(catalog.check_size()?)
    }

    fn flush(&self, catalog: &mut Catalog) {
        catalog.libraries.retain(|_, library| self.import.is_some() && library.import != self.import);
    }
}

/// Returns the sources in a payload of `FUNCTION DUMP`, by name.
///
/// # Errors
///
/// Fails if the payload is malformed, or exceeds the limits of a catalog.
pub fn read_dump(payload: &[u8]) -> Result<BTreeMap<String, Blob>, CommandError> {
    if payload.len() > MAX_DUMP_BYTES {
        return Err(catalog_full());
    }
    let (body, _) = rdb::verify_payload(payload)
        .ok_or(CommandError::new("ERR DUMP payload version or checksum are wrong"))?;
    let sources =
        rdb::read_libraries(body, MAX_CATALOG_BYTES, MAX_FUNCTIONS).map_err(|error| match error {
            DecodeError::Malformed(reason) => format!("ERR {reason}"),
            error => format!("ERR {error}"),
        })?;
    let mut by_name = BTreeMap::new();
    for source in sources.ok_or_else(catalog_full)? {
        let name = library_name(&source)?;
        if by_name.contains_key(&name) {
            return Err(format!("ERR Library '{name:.128}' already exists").into());
        }
        by_name.insert(name, source.into());
    }
    Ok(by_name)
}

impl CopyStep {
    fn execute(&self, owner: LibraryOwner, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        if *self == CopyStep::Fetch {
            txn.caller().check_database(owner.database())?;
        } else {
            txn.caller().check_role(Role::Admin)?;
        }
        // The target of a migration may be the home already, and would not receive a catalog that is installed now.
        txn.check_unfrozen(&owner.slots())?;
        let stamp = txn.catalog_stamp(owner)?;
        match self {
            CopyStep::Fetch => {
                return txn.bulk(codec::encode(&txn.catalog(owner)?).map_err(encoding_error)?.into());
            }
            CopyStep::Install(catalog) if catalog.version > stamp.version => {
                txn.put_catalog(owner, catalog)?
            }
            CopyStep::Settle(version) if *version == stamp.version && !stamp.is_settled => {
                txn.put_catalog_stamp(owner, &Stamp { is_settled: true, ..stamp })?;
            }
            CopyStep::Describe | CopyStep::Probe | CopyStep::Install(_) | CopyStep::Settle(_) => {}
        }
        let status = CopyStatus {
            stamp: txn.catalog_stamp(owner)?,
            slots: txn.slots().assigned_slots(),
            departure: txn.migrations().departure(),
        };
        txn.bulk(codec::encode(&status).map_err(encoding_error)?.into())
    }
}
