//! The virtual machines, one per tenant, and the scripts that are loaded into them.

use super::calls::Calls;
use super::compiler::{self, CompileError};
use super::library::{self, Context};
use super::meter::Stopped;
use super::{Script, ScriptCommand, ScriptDigest, convert, scalars};
use crate::access::Tenant;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, ErrorOutcome};
use crate::kv::model::{CommandError, Failure, Reply};
use crate::kv::txn::{ScriptHandler, Txn};
use foldhash::HashMap;
use mlua::{Function, Lua, LuaOptions, MultiValue, StdLib, Table, Value, VmState};
use std::cell::RefCell;
use std::rc::Rc;

/// Larger bytecode is loaded only when the transaction has the full budget.
const LIGHT_BYTECODE_BYTES: usize = 256 << 10;
/// A virtual machine discards its loaded scripts when they exceed this number or this much source text.
const MAX_LOADED_SCRIPTS: usize = 1024;
const MAX_LOADED_BYTES: usize = 2 << 20;
/// The memory that idle virtual machines may keep, individually and together.
const MAX_IDLE_BYTES: usize = 16 << 20;
const MAX_TOTAL_IDLE_BYTES: usize = 32 << 20;
/// Longer error messages are truncated.
const MAX_ERROR_BYTES: usize = 64 << 10;

thread_local! {
    /// The idle virtual machines of this thread, least recently used first. A virtual machine is removed from the
    /// list while it runs, so a panic discards it.
    static IDLE: RefCell<Vec<Engine>> = const { RefCell::new(Vec::new()) };
}

/// Runs `command` in the virtual machine that belongs to the caller's tenant.
pub(super) fn run(
    command: &ScriptCommand,
    handler: ScriptHandler,
    txn: &mut Txn<'_>,
) -> Result<Reply, Failure> {
    let tenant = txn.caller().tenant();
    let idle = IDLE.with_borrow_mut(|idle| {
        idle.iter().rposition(|engine| engine.context.tenant == tenant).map(|index| idle.remove(index))
    });
    let mut engine = idle.map_or_else(|| Engine::new(tenant), Ok).map_err(|error| internal(&error))?;
    let result = engine.run(command, handler, txn);
    if engine.lua.used_memory() <= MAX_IDLE_BYTES {
        IDLE.with_borrow_mut(|idle| {
            idle.push(engine);
            while idle.iter().map(|engine| engine.lua.used_memory()).sum::<usize>() > MAX_TOTAL_IDLE_BYTES {
                idle.remove(0);
            }
        });
    }
    result
}

struct Engine {
    /// The Lua function that runs a script, defined at the end of `library/prelude.lua`.
    runner: Function,
    globals: Table,
    loaded: HashMap<ScriptDigest, Function>,
    loaded_bytes: usize,
    context: Rc<Context>,
    lua: Lua,
}

impl Engine {
    fn new(tenant: Tenant) -> mlua::Result<Engine> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::new())?;
        let context = Rc::new(Context::new(tenant));
        let runner = library::install(&lua, &context)?;
        let shared = Rc::clone(&context);
        lua.set_interrupt(move |_| shared.meter.check().map(|()| VmState::Continue));
        Ok(Engine {
            runner,
            globals: lua.globals(),
            loaded: HashMap::default(),
            loaded_bytes: 0,
            context,
            lua,
        })
    }

    fn run(
        &mut self,
        command: &ScriptCommand,
        handler: ScriptHandler,
        txn: &mut Txn<'_>,
    ) -> Result<Reply, Failure> {
        let context = Rc::clone(&self.context);
        context.reset(txn.random());
        context.isolates_compiler.set(txn.config().scripts.isolates_compiler);
        context.has_full_budget.set(!txn.budget.is_reduced());
        context.meter.start(
            txn.budget.remaining_us(),
            txn.config().scripts.real_time,
            txn.environment.cancelled,
        );
        let memory = txn.budget.limits().script_bytes as usize;
        context.max_string_bytes.set(txn.config().limits_of(txn.caller()).script_bytes as usize / 4);
        context.low_memory_mark.set(self.lua.used_memory() + memory / 2);
        self.lua.set_memory_limit(self.lua.used_memory() + memory).map_err(|error| internal(&error))?;

        let function = self.load(&command.script, txn)?;
        let mut calls = Calls::new(command, handler, &context, txn);
        let result = function.and_then(|function| self.call(function, command, &mut calls));
        let failure = calls.into_failure();
        txn.budget.limit_remaining_us(context.meter.remaining_us());
        match (failure, context.meter.stopped(), result) {
            (Some(failure), _, _) => Err(failure),
            (None, Some(reason), _) => Err(exceeded(reason, txn)),
            (None, None, Ok(reply)) => Ok(reply),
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
        let compiled = match compiler::cached(script, self.context.tenant) {
            Some(compiled) => compiled,
            None => {
                // On a node, this means that the result was evicted after the router had compiled the script.
                if txn.config().scripts.isolates_compiler {
                    txn.require_full_budget()?;
                }
                self.context.compile(script.code())
            }
        };
        let bytecode = compiled.map_err(|error| match error {
            CompileError::Rejected(rejection) => CommandError::from(rejection).into(),
            CompileError::Unfinished(reason) => Failure::Abort(reason.into()),
        })?;
        if bytecode.len() > LIGHT_BYTECODE_BYTES {
            txn.require_full_budget()?;
        }
        if self.loaded.len() >= MAX_LOADED_SCRIPTS || self.loaded_bytes + script.size() > MAX_LOADED_BYTES {
            self.loaded.clear();
            self.loaded_bytes = 0;
        }
        Ok(library::load(&self.lua, &bytecode, library::SCRIPT_NAME).inspect(|function| {
            self.loaded.insert(script.digest.clone(), function.clone());
            self.loaded_bytes += script.size();
        }))
    }

    fn call(
        &self,
        function: Function,
        command: &ScriptCommand,
        calls: &mut Calls<'_, '_>,
    ) -> mlua::Result<Reply> {
        let keys = &command.key_names;
        let arguments = &command.arguments;
        let bytes = keys.iter().chain(arguments).map(|string| string.len() + 1).sum();
        self.context.convert(&self.lua, bytes, || self.set_arguments(keys, arguments))?;
        let (succeeded, value, message, line): (bool, Value, Value, Option<u32>) =
            self.lua.scope(|scope| {
                let execute =
                    scope.create_function_mut(|lua, arguments: MultiValue| calls.call(lua, arguments))?;
                self.runner.call((function, execute))
            })?;
        let kind = calls.kind_of(&value);
        if succeeded {
            // The only Lua values that this makes are the names of a few fields.
            let mut reply = self.context.convert(&self.lua, 0, || {
                convert::to_reply(value, &self.context, &mut |bytes| calls.charge_reply(bytes))
            })?;
            if let Reply::Error(error) = reply {
                reply = Reply::Error(error.with_kind(kind));
            }
            return Ok(reply);
        }
        let message = message.as_string().map(|message| scalars::text(&message.as_bytes(), MAX_ERROR_BYTES));
        let message = message.unwrap_or_default();
        let digest = &command.script.digest;
        let error = format!("{message} script: {digest}, on @user_script:{}.", line.unwrap_or(1));
        calls.charge_reply(error.len())?;
        Ok(Reply::Error(CommandError::from(error).with_kind(kind)))
    }

    /// Replaces `KEYS` and `ARGV`, the only global tables that a script can modify.
    fn set_arguments(&self, keys: &[Blob], arguments: &[Blob]) -> mlua::Result<()> {
        for (name, strings) in [("KEYS", keys), ("ARGV", arguments)] {
            let table = self.lua.create_table_with_capacity(strings.len(), 0)?;
            for (index, string) in strings.iter().enumerate() {
                self.context.meter.check()?;
                table.raw_seti(index + 1, self.lua.create_string(string)?)?;
            }
            self.globals.set_readonly(false);
            let stored = self.globals.raw_set(name, table);
            self.globals.set_readonly(true);
            stored?;
        }
        Ok(())
    }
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
            txn.budget.hint(advice, "size"),
        ),
        Stopped::Time | Stopped::Aborted => {
            let time_ms = txn.config().limits_of(txn.caller()).time_us / 1000;
            (format!("a script must finish within {time_ms} ms"), txn.budget.hint(advice, "time"))
        }
    };
    let error = Error::new(ErrorCode::RequestTooLarge, limit).outcome(ErrorOutcome::NothingWritten);
    Failure::Abort(error.hint(hint))
}

fn internal(error: &mlua::Error) -> Failure {
    let detail = format!("the script engine failed: {:.200}", library::message_of(error));
    Failure::Abort(Error::new(ErrorCode::Internal, detail).outcome(ErrorOutcome::NothingWritten))
}
