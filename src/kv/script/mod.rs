//! Lua scripts (`EVAL`) and functions (`FCALL`), which run on [Luau](https://luau.org).
//!
//! A script is a command like any other: the leader evaluates it on a [`Txn`], and only its effects are replicated.
//! A read-only script runs on a snapshot. Any other script holds up the group's writes, and a thread cannot be killed,
//! so the script itself must be able to stop at any time:
//!
//! - [`bytecode`] inserts a *checkpoint* before each instruction whose cost depends on its operands, and the
//!   [`meter`] checks the deadline there. The memory limit bounds the cost of one instruction.
//! - [`library`] exposes only functions whose cost is linear in the size of their arguments, or that check the
//!   deadline themselves.
//! - The [`compiler`] cannot be interrupted, so it runs in a child process.
//!
//! Each tenant has its own virtual machine ([`engine`]), in which everything that outlives a call is read-only, except
//! for the local variables of a library.
//!
//! A script that raises an error keeps its earlier writes, as in Redis. A script that exceeds a limit or accesses a
//! forbidden key aborts its transaction, and `pcall` cannot catch the abort.

mod bytecode;
mod calls;
mod compiler;
mod convert;
mod engine;
mod header;
mod library;
mod meter;
mod scalars;
mod stack;

pub use compiler::{COMPILER_SUBCOMMAND, run_compiler};
pub use engine::functions::functions_of;
pub use header::library_name;

use super::model::libraries::LibraryOwner;
use super::model::{CommandError, CommandErrorKind, Failure, Key, Keys, Reply};
use super::txn::Txn;
use crate::access::Tenant;
use crate::api::slots::database_slot;
use crate::encoding::codec::Blob;
use crate::error::Error;
use compiler::CompileError;
use serde::{Deserialize, Serialize};
use sha1::{Digest as _, Sha1};

/// Maximum length of a script in bytes.
const MAX_SOURCE_BYTES: usize = 256 << 10;
/// What precedes the line number in an error of the compiler.
const SCRIPT_REJECTED: &str = "Error compiling script (new function): user_script";

/// The error returned by a node that was started with `--no-scripts`.
pub const SCRIPTS_DISABLED: CommandError = CommandError::new("ERR scripts are disabled by --no-scripts")
    .with_kind(CommandErrorKind::ScriptsDisabled);

/// The SHA-1 digest of a script, as lowercase hexadecimal digits.
pub type ScriptDigest = String;

/// The text of a script. It is sent with each request that calls it, so that any leader can run it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Script {
    digest: ScriptDigest,
    source: Blob,
    /// Whether the shebang line has the `no-writes` flag.
    no_writes: bool,
}

impl Script {
    /// Creates a script from a copy of `source`, without compiling it.
    ///
    /// # Errors
    ///
    /// Fails if the script is too long or has an invalid shebang line.
    pub fn new(source: &[u8]) -> Result<Script, CommandError> {
        if source.len() > MAX_SOURCE_BYTES {
            return Err(CommandError::limit(format_args!("the script exceeds {MAX_SOURCE_BYTES} bytes")));
        }
        let no_writes = parse_shebang(source)?;
        Ok(Script { digest: sha1_hex(source), source: source.to_vec().into(), no_writes })
    }

    /// Returns the digest that identifies the script in `EVALSHA`.
    pub fn digest(&self) -> &ScriptDigest {
        &self.digest
    }

    /// Returns the text of the script.
    pub fn source(&self) -> &Blob {
        &self.source
    }

    /// Returns the length of the source in bytes.
    pub fn size(&self) -> usize {
        self.source.len()
    }

    /// Compiles the script in a child process, and keeps the result for the tenant's next calls. Blocks for up to
    /// 500 ms. Returns the syntax error, if there is one.
    ///
    /// # Errors
    ///
    /// Returns `RequestTooLarge` if the compiler exceeds a limit, or `Overloaded` if it cannot be started.
    pub fn compile(&self, tenant: Tenant) -> Result<Option<CommandError>, Error> {
        match compiler::precompile(self, tenant) {
            Ok(_) => Ok(None),
            Err(CompileError::Rejected(rejection)) => Ok(Some(rejection.into_error(SCRIPT_REJECTED))),
            Err(CompileError::Unfinished(reason)) => Err(reason.into()),
        }
    }

    /// Returns whether [`Script::compile`] would return without running the compiler.
    pub fn is_compiled(&self, tenant: Tenant) -> bool {
        compiler::settled(self, tenant).is_some()
    }

    /// Returns the source without the shebang. The newline after the shebang is kept to preserve line numbers.
    fn code(&self) -> &[u8] {
        &self.source[shebang(&self.source).map_or(0, <[u8]>::len)..]
    }
}

fn shebang(source: &[u8]) -> Option<&[u8]> {
    source.starts_with(b"#!").then(|| &source[..memchr::memchr(b'\n', source).unwrap_or(source.len())])
}

/// Validates a line such as `#!lua flags=no-writes,allow-oom`, and returns whether it forbids writes. The other
/// flags are ignored, because they apply to Redis server states that cannot occur here.
fn parse_shebang(source: &[u8]) -> Result<bool, CommandError> {
    let Some(line) = shebang(source) else { return Ok(false) };
    if line.len() == source.len() {
        return Err(CommandError::new("ERR Invalid script shebang"));
    }
    let line = String::from_utf8_lossy(line);
    let mut words = line.split_ascii_whitespace();
    if let Some(engine) = words.next().filter(|engine| *engine != "#!lua") {
        return Err(format!("ERR Unexpected engine in script shebang: {engine:.128}").into());
    }
    let mut no_writes = false;
    for option in words {
        let Some(flags) = option.strip_prefix("flags=") else {
            return Err(format!("ERR Unknown lua shebang option: {option:.128}").into());
        };
        for flag in flags.split_terminator(',') {
            match flag {
                "no-writes" => no_writes = true,
                "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => return Err(format!("ERR Unexpected flag in script shebang: {flag:.128}").into()),
            }
        }
    }
    Ok(no_writes)
}

fn sha1_hex(bytes: &[u8]) -> String {
    let digits = Sha1::digest(bytes).into_iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

/// What a [`ScriptCommand`] runs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Program {
    Script(Script),
    /// The function with this name, in the libraries that the group has for the caller.
    Function(Blob),
}

impl From<Script> for Program {
    fn from(script: Script) -> Program {
        Program::Script(script)
    }
}

/// One execution of a script or a function.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ScriptCommand {
    program: Program,
    database: u8,
    /// `KEYS`.
    key_names: Vec<Blob>,
    /// The entries of `key_names` that are valid keys. Clients pass empty strings for keys that a call does not
    /// use.
    keys: Vec<Key>,
    /// `ARGV`.
    arguments: Vec<Blob>,
    read_only: bool,
}

impl ScriptCommand {
    /// Creates a call of `program` in `database`. It may also use keys that are not in `key_names`.
    pub fn new(
        program: impl Into<Program>,
        database: u8,
        key_names: Vec<Blob>,
        arguments: Vec<Blob>,
        read_only: bool,
    ) -> ScriptCommand {
        // Libraries pass an empty name for a key that they do not need, which must not affect the routing.
        let keys = key_names
            .iter()
            .filter(|name| !name.is_empty())
            .map(|name| Key::new(database, name.clone()))
            .collect();
        let program = program.into();
        let read_only = read_only || matches!(&program, Program::Script(script) if script.no_writes);
        ScriptCommand { program, database, key_names, keys, arguments, read_only }
    }

    /// Returns the script, unless this calls a function.
    pub(super) fn script(&self) -> Option<&Script> {
        match &self.program {
            Program::Script(script) => Some(script),
            Program::Function(_) => None,
        }
    }

    /// Removes the text of the script, which the receiver of this call knows already.
    pub(super) fn remove_source(&mut self) {
        if let Program::Script(script) = &mut self.program {
            script.source = Blob::default();
        }
    }

    /// Reverses [`ScriptCommand::remove_source`], given another call of the same script.
    pub(super) fn restore_source(&mut self, script: &Script) {
        self.program = Program::Script(script.clone());
    }

    pub(super) fn keys(&self) -> Keys<'_> {
        self.keys.iter().collect()
    }

    /// Returns the slot of the script's database, or `None` if the database is sharded.
    pub(super) fn database_slot(&self) -> Option<u16> {
        database_slot(self.database)
    }

    pub(super) fn is_read(&self) -> bool {
        self.read_only
    }

    pub(super) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        let handler = txn.config().scripts.handler.ok_or(SCRIPTS_DISABLED)?;
        // These checks ensure that the script was routed to the right group.
        for key in &self.keys {
            txn.check_access(key)?;
        }
        if let Some(slot) = self.database_slot().filter(|slot| txn.slots().owner(*slot).is_none()) {
            return Err(Failure::NotOwner(slot));
        }
        if self.keys.is_empty() && self.script().is_none() {
            txn.check_serves_libraries(LibraryOwner::of(txn.caller()))?;
        }
        txn.inlines_values = true;
        let result = engine::run(self, handler, txn);
        txn.inlines_values = false;
        result
    }
}
