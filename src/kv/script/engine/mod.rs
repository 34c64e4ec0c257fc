//! The virtual machines, one per tenant, and the scripts that are loaded into them.

pub(super) mod functions;
mod idle;

use self::functions::Libraries;
use self::idle::IdleMachines;
use super::calls::Calls;
use super::compiler::{self, CompileError};
use super::library::{self, Context};
use super::meter::Stopped;
use super::stack::{self, Item, Stack};
use super::{Program, SCRIPT_REJECTED, Script, ScriptCommand, ScriptDigest, convert, scalars};
use crate::access::Tenant;
use crate::error::{Error, ErrorCode, ErrorOutcome};
use crate::kv::model::{CommandError, Failure, Reply};
use crate::kv::txn::{ScriptHandler, TIME_HINT, Txn, size_hint};
use bytes::Bytes;
use foldhash::HashMap;
use mlua::{Function, Lua, LuaOptions, StdLib};
use std::cell::RefCell;
use std::rc::Rc;

/// A reduced budget loads bytecode of at most this fraction of its memory, because loading has no checkpoint.
const BYTECODE_FRACTION: u64 = 16;
/// A virtual machine discards its loaded scripts when they exceed this number or this much source text.
const MAX_LOADED_SCRIPTS: usize = 1024;
const MAX_LOADED_BYTES: usize = 2 << 20;
/// Longer error messages are truncated.
const MAX_ERROR_BYTES: usize = 64 << 10;

thread_local! {
    /// A virtual machine is taken out while it runs, so a panic discards it.
    static IDLE: RefCell<IdleMachines<Engine>> = RefCell::new(IdleMachines::new());
}

/// Runs `command` in the virtual machine that belongs to the caller's tenant.
pub(super) fn run(
    command: &ScriptCommand,
    handler: ScriptHandler,
    txn: &mut Txn<'_>,
) -> Result<Reply, Failure> {
    with_engine(txn, |engine, txn| match &command.program {
        Program::Script(script) => engine.run_script(script, command, handler, txn),
        Program::Function(name) => engine.run_function(name, command, handler, txn),
    })
}

/// Calls `action` with the virtual machine of the caller's tenant, under the limits of `txn`.
fn with_engine<T>(
    txn: &mut Txn<'_>,
    action: impl FnOnce(&mut Engine, &mut Txn<'_>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let tenant = txn.caller().tenant();
    let idle = IDLE.with_borrow_mut(|idle| idle.take(tenant));
    let mut engine = idle.map_or_else(|| Engine::new(tenant), Ok).map_err(|error| internal(&error))?;
    engine.start(txn).map_err(|error| internal(&error))?;
    let result = action(&mut engine, txn);
    txn.budget.limit_remaining_us(engine.context.meter.remaining_us());
    let bytes = engine.size();
    IDLE.with_borrow_mut(|idle| idle.put(tenant, engine, bytes));
    result
}

struct Engine {
    /// The Lua function that runs a script, defined at the end of `library/prelude.lua`.
    runner: Function,
    /// The Lua function that runs the body of a library.
    register: Function,
    libraries: Libraries,
    loaded: HashMap<ScriptDigest, Function>,
    loaded_bytes: usize,
    context: Rc<Context>,
    lua: Lua,
}

impl Engine {
    fn new(tenant: Tenant) -> mlua::Result<Engine> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::new())?;
        let context = Rc::new(Context::new(tenant));
        let (runner, register) = library::install(&lua, &context)?;
        stack::attach(&lua, Rc::clone(&context))?;
        Ok(Engine {
            runner,
            register,
            libraries: Libraries::default(),
            loaded: HashMap::default(),
            loaded_bytes: 0,
            context,
            lua,
        })
    }

    /// Returns the memory in use, in bytes.
    fn size(&self) -> usize {
        self.lua.used_memory() + self.libraries.size()
    }

    /// Resets the state of the previous call, and sets the limits.
    fn start(&self, txn: &Txn<'_>) -> mlua::Result<()> {
        let context = &self.context;
        context.reset(txn.random());
        context.isolates_compiler.set(txn.config().scripts.isolates_compiler);
        context.has_full_budget.set(!txn.budget.is_reduced());
        context.meter.start(
            txn.budget.remaining_us(),
            txn.config().scripts.real_time,
            txn.environment.cancelled,
        );
        let memory = txn.budget.limits().script_bytes as usize;
        context.max_string_bytes.set(txn.config().long.script_bytes as usize / 4);
        let used = self.lua.used_memory();
        context.low_memory_mark.set(used + memory / 2);
        self.lua.set_memory_limit(used + memory).map(drop)
    }

    fn run_script(
        &mut self,
        script: &Script,
        command: &ScriptCommand,
        handler: ScriptHandler,
        txn: &mut Txn<'_>,
    ) -> Result<Reply, Failure> {
        let function = self.load(script, txn)?;
        let mut calls = Calls::new(command, command.read_only, handler, &self.context, txn);
        let result = function.and_then(|function| self.call(&function, &script.digest, command, &mut calls));
        let failure = calls.into_failure();
        self.conclude(result, failure, txn)
    }

    /// Returns `result`, unless a command has failed with `failure` or a limit was exceeded.
    fn conclude<T>(
        &self,
        result: mlua::Result<T>,
        failure: Option<Failure>,
        txn: &Txn<'_>,
    ) -> Result<T, Failure> {
        match (failure, self.context.meter.stopped(), result) {
            (Some(failure), _, _) => Err(failure),
            (None, Some(reason), _) => Err(exceeded(reason, txn)),
            (None, None, Ok(value)) => Ok(value),
            (None, None, Err(error)) if library::is_out_of_memory(&error) => {
                Err(exceeded(Stopped::Memory, txn))
            }
            (None, None, Err(error)) => Err(internal(&error)),
        }
    }

    /// Returns the function for `script`, compiling it if necessary. The inner error comes from the virtual
    /// machine.
    fn load(&mut self, script: &Script, txn: &Txn<'_>) -> Result<mlua::Result<Function>, Failure> {
        if let Some(function) = self.loaded.get(&script.digest) {
            return Ok(Ok(function.clone()));
        }
        let bytecode = self.bytecode(script, SCRIPT_REJECTED, txn)?;
        if self.loaded.len() >= MAX_LOADED_SCRIPTS || self.loaded_bytes + script.size() > MAX_LOADED_BYTES {
            self.loaded.clear();
            self.loaded_bytes = 0;
        }
        Ok(library::load(&self.lua, &bytecode, library::SCRIPT_NAME).inspect(|function| {
            self.loaded.insert(script.digest.clone(), function.clone());
            self.loaded_bytes += script.size();
        }))
    }

    /// Returns the bytecode of a script or a library. `context` begins the message of a syntax error.
    fn bytecode(&self, script: &Script, context: &str, txn: &Txn<'_>) -> Result<Bytes, Failure> {
        let compiled = match compiler::cached(script, self.context.tenant) {
            Some(compiled) => compiled,
            None if txn.config().scripts.isolates_compiler => {
                // A reduced budget is too short to wait for another process.
                txn.require_full_budget()?;
                let compiled = self.context.compile(script.code());
                if compiled.is_ok() {
                    compiler::remember(script, self.context.tenant, &compiled);
                }
                compiled
            }
            None => self.context.compile(script.code()),
        };
        let bytecode = compiled.map_err(|error| match error {
            CompileError::Rejected(rejection) => rejection.into_error(context).into(),
            // The compiler gets only the time that the transaction has left.
            CompileError::Unfinished(_) if self.context.meter.remaining_us() == 0 => {
                exceeded(Stopped::Time, txn)
            }
            CompileError::Unfinished(reason) => Failure::Abort(reason.into()),
        })?;
        if bytecode.len() as u64 > txn.budget.limits().script_bytes / BYTECODE_FRACTION {
            txn.require_full_budget()?;
        }
        Ok(bytecode)
    }

    /// Calls `function` with the keys and the arguments of `command`. An error that it raises mentions `name`.
    fn call(
        &self,
        function: &Function,
        name: &str,
        command: &ScriptCommand,
        calls: &mut Calls<'_, '_>,
    ) -> mlua::Result<Reply> {
        stack::enter(&self.lua, (&self.runner, function), |stack| {
            // A script gets the two tables as globals. A function gets them as arguments, and has no such globals.
            let is_function = command.script().is_none();
            for (global, strings) in [(c"KEYS", &command.key_names), (c"ARGV", &command.arguments)] {
                convert::push_strings(stack, strings, &self.context)?;
                if is_function {
                    stack.push_nil();
                }
                stack.set_global(global);
            }

            let calls = RefCell::new(calls);
            stack.call(&|stack: &mut Stack<'_>| calls.borrow_mut().call(stack));
            let calls = calls.into_inner();

            let [succeeded, value, message, line] = stack.first();
            let kind = calls.kind_of(value);
            if let Item::Boolean(true) = succeeded {
                return match convert::to_reply(value, &self.context, &mut |bytes| calls.charge_reply(bytes))?
                {
                    Reply::Error(error) => Ok(Reply::Error(error.with_kind(kind))),
                    reply => Ok(reply),
                };
            }
            let message =
                if let Item::String(message) = message { error_text(message) } else { String::new() };
            let line = if let Item::Number(line) = line { line as u32 } else { 1 };
            let chunk = if is_function { library::LIBRARY_NAME } else { library::SCRIPT_NAME };
            let error = format!("{message} script: {name}, on @{}:{line}.", chunk.trim_start_matches('='));
            calls.charge_reply(error.len())?;
            Ok(Reply::Error(CommandError::from(error).with_kind(kind)))
        })
    }
}

fn error_text(message: &[u8]) -> String {
    scalars::text(message, MAX_ERROR_BYTES)
}

/// Returns the failure to report for a script that has exceeded a limit.
fn exceeded(reason: Stopped, txn: &Txn<'_>) -> Failure {
    let limits = txn.budget.limits();
    let advice = "do less work in each call";
    let (limit, hint) = match reason {
        Stopped::Size(limit) => (limit.to_owned(), advice.to_owned()),
        Stopped::Compiler(reason) => return Failure::Abort(reason.into()),
        Stopped::Memory | Stopped::Time | Stopped::Aborted if txn.budget.is_reduced() => {
            return Failure::NeedsFullBudget;
        }
        Stopped::Memory => (
            format!("a script may use at most {} MiB of memory", limits.script_bytes >> 20),
            size_hint(advice),
        ),
        Stopped::Time | Stopped::Aborted => {
            let time_ms = limits.time_us / 1000;
            (format!("a script must finish within {time_ms} ms"), TIME_HINT.to_owned())
        }
    };
    let error = Error::new(ErrorCode::RequestTooLarge, limit).outcome(ErrorOutcome::NothingWritten);
    Failure::Abort(error.hint(hint))
}

fn internal(error: &mlua::Error) -> Failure {
    let detail = format!("the script engine failed: {:.200}", library::message_of(error));
    Failure::Abort(Error::new(ErrorCode::Internal, detail).outcome(ErrorOutcome::NothingWritten))
}
