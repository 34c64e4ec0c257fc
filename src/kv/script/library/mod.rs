//! The globals of a script. `prelude.lua` selects them from Luau's standard library and from the functions that
//! are defined here.

mod bit;
mod cjson;
mod cmsgpack;
mod structs;

use super::compiler::{self, CompileError, Compiled, Rejection};
use super::meter::{Meter, Stopped};
use super::stack::{self, Item, Native, Stack};
use super::{MAX_SOURCE_BYTES, scalars, sha1_hex};
use crate::access::Tenant;
use crate::kv::model::libraries::FUNCTION_FLAGS;
use mlua::chunk::ChunkMode;
use mlua::{FromLuaMulti, Function, IntoLuaMulti, Lua, LuaString, Table, Value, Variadic};
use std::cell::Cell;
use std::rc::Rc;

/// The name of a script in error messages. The `=` makes Luau use it verbatim.
pub(super) const SCRIPT_NAME: &str = "=user_script";
pub(super) const LIBRARY_NAME: &str = "=user_function";
/// Maximum nesting depth of encoded and decoded values. Encoding and decoding are recursive.
const MAX_DEPTH: usize = 128;
/// Maximum number of values that a function can return, as in Lua 5.1.
const MAX_RESULTS: usize = 8000;

/// The state of a virtual machine that is kept outside the Lua heap.
#[derive(Default)]
pub(super) struct Context {
    pub(super) tenant: Tenant,
    pub(super) meter: Meter,
    /// Whether the script has called `redis.setresp(3)`.
    pub(super) resp3: Cell<bool>,
    /// The heap size above which the stack may be unable to grow.
    pub(super) low_memory_mark: Cell<usize>,
    /// See [`crate::kv::txn::ScriptConfig::isolates_compiler`].
    pub(super) isolates_compiler: Cell<bool>,
    pub(super) has_full_budget: Cell<bool>,
    /// Maximum length of an encoder's output, and of the arguments of a function. Both are outside the Lua heap.
    pub(super) max_string_bytes: Cell<usize>,
    random_state: Cell<u64>,
    json: Cell<cjson::Settings>,
}

impl Context {
    pub(super) fn new(tenant: Tenant) -> Context {
        Context { tenant, ..Context::default() }
    }

    /// Resets any settings that the previous script changed.
    pub(super) fn reset(&self, random_seed: u64) {
        self.resp3.set(false);
        self.random_state.set(random_seed);
        self.json.take();
    }

    /// Compiles `source` within the time that the script has left.
    pub(super) fn compile(&self, source: &[u8]) -> Compiled {
        compiler::compile(source, self.isolates_compiler.get(), self.meter.remaining())
    }

    /// Checks that an encoder may append `length` bytes to `output`.
    fn reserve(&self, output: &[u8], length: usize) -> mlua::Result<()> {
        if output.len().saturating_add(length) > self.max_string_bytes.get() {
            return Err(self
                .meter
                .stop(Stopped::Size("an encoded value may take at most a quarter of a script's memory")));
        }
        Ok(())
    }

    /// Checks that an encoder or a decoder may enter a table at `depth`.
    fn check_depth(&self, depth: usize) -> mlua::Result<()> {
        if depth > MAX_DEPTH {
            return Err(self
                .meter
                .stop(Stopped::Size("an encoded value may have at most 128 levels of nesting")));
        }
        Ok(())
    }

    /// Returns a number in `0.0..1.0`. As in Redis, it comes from the generator of POSIX's `lrand48`, so that a seed
    /// gives the same sequence.
    fn random(&self) -> f64 {
        const MAX: u64 = i32::MAX as u64;
        let state = self.random_state.get().wrapping_mul(0x5_deec_e66d).wrapping_add(11) & ((1 << 48) - 1);
        self.random_state.set(state);
        ((state >> 17) % MAX) as f64 / MAX as f64
    }
}

/// A table of Rust functions.
struct Module<'a> {
    lua: &'a Lua,
    context: &'a Rc<Context>,
    table: Table,
}

impl Module<'_> {
    /// Defines a function that uses the stack directly. That pays if it moves many strings or tables.
    fn define_native(&self, name: &str, function: Native) -> mlua::Result<()> {
        self.table.raw_set(name, stack::create_function(self.lua, function)?)
    }

    fn define<A: FromLuaMulti, R: IntoLuaMulti>(
        &self,
        name: &str,
        function: impl Fn(&Lua, &Context, A) -> mlua::Result<R> + 'static,
    ) -> mlua::Result<()> {
        let context = Rc::clone(self.context);
        self.table.raw_set(
            name,
            self.lua.create_function(move |lua, arguments| function(lua, &context, arguments))?,
        )
    }
}

/// Replaces the globals of `lua` with the sandbox, and returns the functions `run` and `register` of the prelude.
pub(super) fn install(lua: &Lua, context: &Rc<Context>) -> mlua::Result<(Function, Function)> {
    let build = |define: fn(&Module<'_>) -> mlua::Result<()>| {
        let module = Module { lua, context, table: lua.create_table()? };
        define(&module).map(|()| module.table)
    };
    let prelude = lua.load(include_str!("prelude.lua")).set_name("=builtin");
    prelude.call((
        build(define_host)?,
        build(bit::define)?,
        build(cjson::define)?,
        build(cmsgpack::define)?,
        build(structs::define)?,
        lua.create_table_from(FUNCTION_FLAGS.into_iter().enumerate().map(|(bit, flag)| (flag, 1 << bit)))?,
    ))
}

/// Loads the output of [`compiler::compile`].
pub(super) fn load(lua: &Lua, bytecode: &[u8], name: &str) -> mlua::Result<Function> {
    let function = lua.load(bytecode).set_name(name).set_mode(ChunkMode::Binary).into_function();
    // The bytecode is valid, so loading can only run out of memory.
    function.map_err(|error| mlua::Error::MemoryError(error.to_string()))
}

fn root_cause(error: &mlua::Error) -> &mlua::Error {
    match error {
        mlua::Error::CallbackError { cause, .. }
        | mlua::Error::BadArgument { cause, .. }
        | mlua::Error::WithContext { cause, .. } => root_cause(cause),
        error => error,
    }
}

pub(super) fn is_out_of_memory(error: &mlua::Error) -> bool {
    matches!(root_cause(error), mlua::Error::MemoryError(_))
}

/// Returns the message of `error`, without a traceback.
pub(super) fn message_of(error: &mlua::Error) -> String {
    match root_cause(error) {
        mlua::Error::RuntimeError(message) => message.clone(),
        error => error.to_string(),
    }
}

fn fail<T>(message: impl std::fmt::Display) -> mlua::Result<T> {
    Err(mlua::Error::runtime(message))
}

/// Returns the first argument as a string.
fn input_argument<'a>(stack: &mut Stack<'a>) -> mlua::Result<&'a [u8]> {
    stack.string_argument(1).ok_or_else(|| bad_argument(stack, 1, "string (expected string or number)"))
}

fn integer_argument(stack: &Stack<'_>, position: i32) -> mlua::Result<i64> {
    match stack.number_argument(position) {
        Some(number) if number as i64 as f64 == number && number < i64::MAX as f64 => Ok(number as i64),
        Some(_) => Err(bad_argument(stack, position, "i64 (out of range)")),
        None => Err(bad_argument(stack, position, "i64 (expected number or string coercible to number)")),
    }
}

/// Returns an error in the words that `mlua` uses for the other functions.
fn bad_argument(stack: &Stack<'_>, position: i32, wanted: &str) -> mlua::Error {
    let actual = stack.argument(position).type_name();
    mlua::Error::runtime(format_args!("bad argument #{position}: error converting Lua {actual} to {wanted}"))
}

/// Defines the host functions, which are visible only to the prelude.
fn define_host(host: &Module<'_>) -> mlua::Result<()> {
    host.define_native("call", |stack, _| {
        let has_failed = stack.execute()?;
        if has_failed { stack.raise() } else { Ok(()) }
    })?;
    host.define_native("pcall", |stack, _| stack.execute().map(drop))?;
    host.define("out_of_memory", |_, context, ()| Err::<(), _>(context.meter.stop(Stopped::Memory)))?;
    host.define(
        "is_low_on_memory",
        |lua, context, ()| Ok(lua.used_memory() > context.low_memory_mark.get()),
    )?;
    host.define("pattern_too_expensive", |_, context, ()| {
        let limit =
            "if a pattern contains a character set, its length times the string's length must not exceed 2^26";
        Err::<(), _>(context.meter.stop(Stopped::Size(limit)))
    })?;
    host.define("clock", |_, context, ()| Ok(context.meter.elapsed_us() as f64 / 1e6))?;
    host.define("too_deep", |_, context, ()| {
        Err::<(), _>(context.meter.stop(Stopped::Size("stack overflow, or pattern too complex")))
    })?;
    host.define("check_arguments", |_, context, arguments: Variadic<Value>| {
        let lengths = arguments.iter().filter_map(Value::as_string).map(|string| string.as_bytes().len());
        if lengths.sum::<usize>() > context.max_string_bytes.get() {
            return Err(context.meter.stop(Stopped::Size(
                "the arguments of a function may take at most a quarter of a script's memory",
            )));
        }
        Ok(())
    })?;
    // Errors raised through `mlua` are userdata, but scripts expect strings.
    host.define("describe", |lua, context, error: Value| match error {
        Value::Error(error) if is_out_of_memory(&error) => Err(context.meter.stop(Stopped::Memory)),
        Value::Error(error) => lua.create_string(message_of(&error)).map(Value::String),
        other => Ok(other),
    })?;
    // Unlike `getmetatable`, this cannot be misled by a `__metatable` field.
    host.define("tostring_metamethod", |_, _, table: Table| {
        table.metatable().map_or(Ok(Value::Nil), |metatable| metatable.raw_get::<Value>("__tostring"))
    })?;
    host.define("current_line", |lua, _, ()| {
        let line_at = |level| {
            lua.inspect_stack(level, |frame| {
                let line = frame.current_line()?;
                matches!(frame.source().source.as_deref(), Some(SCRIPT_NAME | LIBRARY_NAME)).then_some(line)
            })
        };
        Ok((0..16).map_while(line_at).flatten().next())
    })?;
    host.define("find_plain", |_, _, (text, needle, start): (LuaString, LuaString, Option<f64>)| {
        let text = text.as_bytes();
        let needle = needle.as_bytes();
        let start = start.unwrap_or(1.0) as i64;
        let skipped =
            if start < 0 { (text.len() as i64).saturating_add(start) } else { start - 1 }.max(0) as usize;
        let found = text.get(skipped..).and_then(|rest| memchr::memmem::find(rest, &needle));
        Ok((found.map(|at| skipped + at + 1), found.map(|at| skipped + at + needle.len())))
    })?;
    host.define("loadstring", |lua, context, source: LuaString| {
        let source = source.as_bytes();
        if source.len() > MAX_SOURCE_BYTES {
            return Err(context.meter.stop(Stopped::Size("loadstring accepts at most 256 KiB")));
        }
        // A reduced budget is too short to wait for another process.
        if !context.has_full_budget.get() {
            return Err(context.meter.stop(Stopped::Time));
        }
        match context.compile(&source) {
            Ok(bytecode) => Ok((Some(load(lua, &bytecode, "=string")?), None)),
            Err(CompileError::Rejected(Rejection::Limit(_))) => {
                Err(context.meter.stop(Stopped::Size("the argument of loadstring is too complex")))
            }
            Err(CompileError::Rejected(Rejection::Syntax(message))) => {
                Ok((None, Some(format!("string:{message}"))))
            }
            Err(CompileError::Unfinished(_)) if context.meter.remaining_us() == 0 => {
                Err(context.meter.stop(Stopped::Time))
            }
            Err(CompileError::Unfinished(reason)) => Err(context.meter.stop(Stopped::Compiler(reason))),
        }
    })?;
    host.define("random", |_, context, bounds: (Option<f64>, Option<f64>)| {
        let (low, high) = match bounds {
            (Some(low), Some(high)) => (low.trunc(), high.trunc()),
            (Some(high), None) => (1.0, high.trunc()),
            (None, _) => return Ok(context.random()),
        };
        if low > high {
            return fail("bad argument to 'random' (interval is empty)");
        }
        Ok((context.random() * (high - low + 1.0)).floor() + low)
    })?;
    host.define("randomseed", |_, context, seed: f64| {
        context.random_state.set(u64::from(seed as i64 as u32) << 16 | 0x330e);
        Ok(())
    })?;
    host.define("set_resp3", |_, context, resp3: bool| {
        context.resp3.set(resp3);
        Ok(())
    })?;
    host.define("sha1hex", |_, _, text: LuaString| Ok(sha1_hex(&text.as_bytes())))?;
    // Any token can run scripts, so log their messages at debug level to keep them from flooding the log.
    host.define("log", |_, _, message: LuaString| {
        log::debug!("script: {:?}", scalars::text(&message.as_bytes(), 1024));
        Ok(())
    })
}

/// Returns the number of entries of `table` and, if all keys are positive integers, the largest key.
fn array_shape(table: stack::Table<'_>, context: &Context) -> mlua::Result<(usize, Option<usize>)> {
    let mut count = 0;
    let mut largest = Some(0);
    table.for_each(|key, _| {
        count += 1;
        largest = match key {
            Item::Number(index) if (1.0..i64::MAX as f64).contains(&index) && index.fract() == 0.0 => {
                largest.map(|largest| usize::max(largest, index as usize))
            }
            _ => None,
        };
        context.meter.check()
    })?;
    Ok((count, largest))
}
