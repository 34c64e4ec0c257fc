//! Compiles source text into bytecode with checkpoints. This is the only source of bytecode for clients' scripts,
//! because the virtual machine does not verify it (see CVE-2015-4335).
//!
//! Luau's compiler is not safe for hostile input: a short script can overflow its stack, or keep it running and
//! allocating. A node therefore runs it in a [`child`] process. The router does that before it submits a script, and
//! leaves the result in a cache, so that the replica's thread does not have to wait. A library is known only during
//! evaluation, so the transaction that first needs it compiles it, on the thread for long transactions.

mod child;

pub use child::{COMPILER_SUBCOMMAND, run_compiler};

use super::{Script, ScriptDigest, bytecode};
use crate::access::Tenant;
use crate::error::{Error, ErrorCode, ErrorOutcome};
use crate::kv::model::CommandError;
use bytes::Bytes;
use mlua::chunk::Compiler;
use quick_cache::sync::Cache;
use quick_cache::{OptionsBuilder, Weighter};
use std::sync::LazyLock;
use std::thread::Builder;
use std::time::Duration;

/// The CPU time that the compiler may take.
const CPU_TIME: Duration = Duration::from_millis(500);
/// How long a node waits for a compiler that is not getting that time.
const TIMEOUT: Duration = Duration::from_secs(10);
// Otherwise a compiler would be given up before it has had its CPU time.
const _: () = assert!(TIMEOUT.as_millis() > CPU_TIME.as_millis());
/// The compiler is recursive. This stack size is ample for its limit of 1,000 nesting levels.
const STACK_BYTES: usize = 16 << 20;
/// Maximum size of a script's bytecode. It bounds the time that loading takes, during which there is no checkpoint.
const MAX_BYTECODE_BYTES: usize = 4 << 20;
/// The capacity of [`CACHE`], and the memory that an entry needs in addition to its contents.
const CACHE_BYTES: u64 = 16 << 20;
const CACHE_ENTRY_BYTES: u64 = 256;
/// An empty statement that is prepended to every script, because comments before the first statement, such as
/// `--!optimize 2`, can change the compiler's options.
const FIRST_STATEMENT: &[u8] = b"do end ";

/// Bytecode, or the reason why there is none.
pub type Compiled = Result<Bytes, CompileError>;

/// A tenant, and one of its scripts. Tenants share no entries, so they cannot detect each other's
/// scripts.
type CacheKey = (Tenant, ScriptDigest);

/// The latest results of [`precompile`].
static CACHE: LazyLock<Cache<CacheKey, Compiled, BySize>> = LazyLock::new(|| {
    // Half of the space is for new entries, which must survive until their scripts have run.
    let mut options = OptionsBuilder::new();
    options.shards(1).hot_allocation(0.5).estimated_items_capacity(4096).weight_capacity(CACHE_BYTES);
    let options = options.build().expect("the options are constant and valid");
    Cache::with_options(options, BySize, Default::default(), Default::default())
});

#[derive(Clone)]
struct BySize;

impl Weighter<CacheKey, Compiled> for BySize {
    fn weight(&self, _: &CacheKey, compiled: &Compiled) -> u64 {
        let contents = match compiled {
            Ok(bytecode) => bytecode.len(),
            Err(CompileError::Rejected(Rejection::Syntax(message) | Rejection::Limit(message))) => {
                message.len()
            }
            Err(CompileError::Unfinished(_)) => 0,
        };
        CACHE_ENTRY_BYTES + contents as u64
    }
}

/// The reason why a script could not be compiled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CompileError {
    Rejected(Rejection),
    Unfinished(Unfinished),
}

/// The reason why the compiler refused a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rejection {
    /// The script is invalid. The message starts with a line number.
    Syntax(String),
    /// The script is valid, but exceeds the limit that the message describes.
    Limit(String),
}

/// The reason why the compiler gave no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unfinished {
    /// The compiler has used up its CPU time.
    Timeout,
    /// The compiler crashed, usually because it ran out of memory or stack.
    Crashed,
    /// The process could not be started, did not get to run in time, or was killed. The script is not at fault.
    Unavailable,
}

impl From<Unfinished> for Error {
    fn from(reason: Unfinished) -> Error {
        let too_complex = |what: &str| {
            let detail = format!("the script is too complex: the compiler {what}");
            Error::new(ErrorCode::RequestTooLarge, detail)
                .outcome(ErrorOutcome::NothingWritten)
                .hint("simplify the script")
        };
        match reason {
            Unfinished::Timeout => too_complex(&format!("did not finish within {} ms", CPU_TIME.as_millis())),
            Unfinished::Crashed => too_complex("ran out of memory or stack, or crashed"),
            Unfinished::Unavailable => {
                Error::new(ErrorCode::Overloaded, "the script compiler is not available")
                    .outcome(ErrorOutcome::NothingWritten)
                    .hint("retry, and see the node's log if this persists")
            }
        }
    }
}

impl Rejection {
    /// Returns the error for the client. `context` precedes the line number.
    pub fn into_error(self, context: &str) -> CommandError {
        match self {
            Rejection::Syntax(message) => format!("ERR {context}:{message}").into(),
            Rejection::Limit(message) => CommandError::limit(format_args!("{context}:1: {message}")),
        }
    }
}

/// Keeps the result of compiling `script` for the tenant's next calls.
pub fn remember(script: &Script, tenant: Tenant, compiled: &Compiled) {
    CACHE.insert((tenant, script.digest.clone()), compiled.clone());
}

/// Returns the result of the last [`precompile`], unless it has been evicted.
pub fn cached(script: &Script, tenant: Tenant) -> Option<Compiled> {
    CACHE.get(&(tenant, script.digest.clone()))
}

/// Like [`cached`], but omits a result that another attempt might improve.
pub fn settled(script: &Script, tenant: Tenant) -> Option<Compiled> {
    cached(script, tenant).filter(|compiled| !matches!(compiled, Err(CompileError::Unfinished(_))))
}

/// Compiles `script` in a child process unless its result is [`settled`], and caches the result.
pub fn precompile(script: &Script, tenant: Tenant) -> Compiled {
    settled(script, tenant).unwrap_or_else(|| {
        let compiled = child::compile(script.code(), TIMEOUT);
        remember(script, tenant, &compiled);
        compiled
    })
}

/// Compiles `source` without using the cache. `time_left` applies only if `isolated` is set.
pub fn compile(source: &[u8], isolated: bool, time_left: Option<Duration>) -> Compiled {
    if isolated {
        return child::compile(source, time_left.map_or(TIMEOUT, |time_left| time_left.min(TIMEOUT)));
    }
    std::thread::scope(|scope| {
        let thread = Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, || compile_here(source));
        let thread = thread.map_err(|_| CompileError::Unfinished(Unfinished::Unavailable))?;
        let compiled = thread.join().map_err(|_| CompileError::Unfinished(Unfinished::Crashed))?;
        compiled.map(Bytes::from).map_err(CompileError::Rejected)
    })
}

/// Returns the bytecode. The calling thread needs a stack of [`STACK_BYTES`].
fn compile_here(source: &[u8]) -> Result<Vec<u8>, Rejection> {
    // Optimized code calls built-in functions without a checkpoint.
    let compiler = Compiler::new().set_optimization_level(0).set_debug_level(1);
    let compiled = compiler.compile([FIRST_STATEMENT, source].concat()).map_err(|error| match error {
        mlua::Error::SyntaxError { message, .. } => Rejection::Syntax(message),
        error => Rejection::Syntax(format!("1: {error}")),
    })?;
    let limit = |detail: &str| Rejection::Limit(detail.to_owned());
    let bytecode = bytecode::add_checkpoints(&compiled).ok_or_else(|| {
        limit("the script uses @native, has too many strings, or one of its blocks is too long")
    })?;
    if bytecode.len() > MAX_BYTECODE_BYTES {
        return Err(limit(&format!("the compiled script exceeds {} MiB", MAX_BYTECODE_BYTES >> 20)));
    }
    Ok(bytecode)
}
