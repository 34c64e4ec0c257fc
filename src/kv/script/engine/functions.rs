//! The libraries of a virtual machine.
//!
//! A virtual machine keeps the catalog that it has last seen, and runs the body of a library when one of its
//! functions is first called. A later call only compares the stamp of the catalog.

use super::{Engine, error_text, with_engine};
use crate::encoding::codec::Blob;
use crate::kv::model::libraries::{
    Catalog, FunctionInfo, LibraryOwner, MAX_CATALOG_BYTES, MAX_FUNCTIONS, catalog_full,
};
use crate::kv::model::{CommandError, Failure, Reply};
use crate::kv::script::calls::Calls;
use crate::kv::script::library::{self, LIBRARY_NAME};
use crate::kv::script::meter::Stopped;
use crate::kv::script::{SCRIPTS_DISABLED, Script, ScriptCommand, sha1_hex};
use crate::kv::txn::{ScriptHandler, Txn};
use bytes::Bytes;
use mlua::{Function, LuaString, Table, Value};
use std::collections::BTreeMap;

/// How long `FUNCTION LOAD` lets the body of a library run, as in Redis.
const LOAD_TIME_US: u64 = 500_000;
/// The memory that a function takes outside the Lua heap, in addition to its strings.
const FUNCTION_OVERHEAD_BYTES: usize = 256;

const NOT_FOUND: CommandError = CommandError::new("ERR Function not found");

/// A catalog, prepared for calls.
#[derive(Default)]
pub(super) struct Libraries {
    /// The hash in the stamp of the catalog.
    hash: [u8; 32],
    instances: Vec<Instance>,
    /// Each function and the index of its library, by its name in lower case.
    functions: BTreeMap<Vec<u8>, (FunctionInfo, usize)>,
    bytes: usize,
}

struct Instance {
    source: Blob,
    /// The functions by name, once the body has run.
    callbacks: Option<BTreeMap<String, Function>>,
}

impl Libraries {
    fn new(hash: [u8; 32], catalog: Catalog) -> Libraries {
        let mut libraries = Libraries { hash, ..Libraries::default() };
        for (index, library) in catalog.libraries.into_values().enumerate() {
            libraries.bytes += library.source.len();
            libraries.instances.push(Instance { source: library.source, callbacks: None });
            for info in library.functions {
                // The name is also in the row, in the index and among the callbacks.
                let strings = 4 * info.name.len() + info.description.as_ref().map_or(0, |text| text.len());
                libraries.bytes += FUNCTION_OVERHEAD_BYTES + strings;
                libraries.functions.insert(info.name.to_ascii_lowercase().into_bytes(), (info, index));
            }
        }
        libraries
    }

    /// Returns the approximate memory outside the Lua heap, in bytes.
    pub(super) fn size(&self) -> usize {
        self.bytes
    }
}

/// Compiles a library and runs its body. Returns the functions that it registers, of which there is at least one.
///
/// # Errors
///
/// Fails the command if the library is invalid, and the transaction if it exceeds a limit.
pub fn functions_of(source: &Blob, txn: &mut Txn<'_>) -> Result<Vec<FunctionInfo>, Failure> {
    txn.config().scripts.handler.ok_or(SCRIPTS_DISABLED)?;
    with_engine(txn, |engine, txn| {
        let bytecode = engine.library_bytecode(source, txn)?;

        // The body has a shorter time limit than its transaction.
        let meter = &engine.context.meter;
        let restart =
            |time_us| meter.start(time_us, txn.config().scripts.real_time, txn.environment.cancelled);
        let withheld_us = meter.remaining_us().saturating_sub(LOAD_TIME_US);
        restart(meter.remaining_us().min(LOAD_TIME_US));
        let registered = engine.instantiate(&bytecode, txn);
        let has_timed_out = withheld_us > 0 && meter.stopped() == Some(Stopped::Time);
        restart(meter.remaining_us() + withheld_us);
        if has_timed_out {
            return Err(registration_error("ERR FUNCTION LOAD timeout").into());
        }

        let functions: Vec<FunctionInfo> = registered?.into_iter().map(|(info, _)| info).collect();
        if functions.is_empty() {
            return Err(CommandError::new("ERR No functions registered").into());
        }
        Ok(functions)
    })
}

impl Engine {
    pub(super) fn run_function(
        &mut self,
        name: &[u8],
        command: &ScriptCommand,
        handler: ScriptHandler,
        txn: &mut Txn<'_>,
    ) -> Result<Reply, Failure> {
        // Find the function in the catalog that this transaction sees.
        let owner = LibraryOwner::of(txn.caller());
        let hash = txn.catalog_stamp(owner)?.hash;
        if self.libraries.hash != hash {
            self.libraries = Libraries::new(hash, txn.catalog(owner)?);
        }
        txn.budget.charge_work(name.len() as u64)?;
        let (info, index) = self.libraries.functions.get(&name.to_ascii_lowercase()).ok_or(NOT_FOUND)?;
        if command.read_only && !info.is_read_only() {
            return Err(CommandError::new(
                "ERR Can not execute a script with write flag using *_ro command.",
            )
            .into());
        }

        // A call that is aborted may leave the variables of its library half updated, so the callbacks are put back
        // only at the end.
        let callbacks = match self.libraries.instances[*index].callbacks.take() {
            Some(callbacks) => callbacks,
            None => {
                let bytecode = self.library_bytecode(&self.libraries.instances[*index].source, txn)?;
                let registered = self.instantiate(&bytecode, txn)?;
                registered.into_iter().map(|(info, callback)| (info.name, callback)).collect()
            }
        };
        let callback = callbacks.get(&info.name).ok_or(NOT_FOUND)?;
        let mut calls = Calls::new(command, info.is_read_only(), handler, &self.context, txn);
        let result = self.call(callback, &info.name, command, &mut calls);
        let failure = calls.into_failure();
        let reply = self.conclude(result, failure, txn)?;
        self.libraries.instances[*index].callbacks = Some(callbacks);
        Ok(reply)
    }

    fn library_bytecode(&self, source: &Blob, txn: &Txn<'_>) -> Result<Bytes, Failure> {
        let script = Script { digest: sha1_hex(source), source: source.clone(), no_writes: false };
        self.bytecode(&script, "Error compiling function: user_function", txn)
    }

    /// Runs the body of a library, and returns what it has registered.
    fn instantiate(&self, bytecode: &[u8], txn: &Txn<'_>) -> Result<Vec<(FunctionInfo, Function)>, Failure> {
        let result = library::load(&self.lua, bytecode, LIBRARY_NAME)
            .and_then(|body| self.runner.call((&self.register, body)));
        let (succeeded, entries, message): (bool, Value, Option<LuaString>) =
            self.conclude(result, None, txn)?;
        match entries {
            Value::Table(entries) if succeeded => {
                Ok(self.conclude(read_entries(&entries), None, txn)?.ok_or_else(catalog_full)?)
            }
            _ => {
                let message = message.map(|message| error_text(&message.as_bytes()));
                Err(registration_error(&message.unwrap_or_default()).into())
            }
        }
    }
}

/// Copies the registrations out of the Lua heap. Returns `None` if they cannot fit into a catalog.
fn read_entries(entries: &Table) -> mlua::Result<Option<Vec<(FunctionInfo, Function)>>> {
    let mut functions = Vec::new();
    let mut bytes = 0;
    for entry in entries.sequence_values::<Table>() {
        let entry = entry?;
        let name: LuaString = entry.raw_get("function_name")?;
        let description: Option<LuaString> = entry.raw_get("description")?;
        bytes += name.as_bytes().len() + description.as_ref().map_or(0, |text| text.as_bytes().len());
        if bytes > MAX_CATALOG_BYTES || functions.len() == MAX_FUNCTIONS {
            return Ok(None);
        }
        let info = FunctionInfo {
            name: name.to_string_lossy(),
            description: description.map(|text| text.as_bytes().to_vec().into()),
            flags: entry.raw_get("flags")?,
        };
        functions.push((info, entry.raw_get("callback")?));
    }
    Ok(Some(functions))
}

fn registration_error(message: &str) -> CommandError {
    format!("ERR Error registering functions: {message:.512}").into()
}
