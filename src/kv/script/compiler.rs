//! Compiles source text into bytecode with checkpoints. This is the only source of bytecode for clients' scripts,
//! because the virtual machine does not verify it (see CVE-2015-4335).

use super::bytecode;
use crate::kv::CommandError;
use mlua::chunk::Compiler;
use parking_lot::Mutex;
use std::sync::mpsc;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

/// How long to wait for the compiler.
pub(super) const TIMEOUT: Duration = Duration::from_millis(500);
/// The compiler is recursive. This stack size is ample for its limit of 1,000 nesting levels.
const STACK_BYTES: usize = 32 << 20;
/// Limits on the number of abandoned compiler threads that are still running, per access token and in total. While
/// either limit is reached, scripts that need to be compiled are rejected.
const MAX_ABANDONED_PER_TOKEN: usize = 2;
const MAX_ABANDONED: usize = 16;
/// An empty statement that is prepended to every script, because comments before the first statement, such as
/// `--!optimize 2`, can change the compiler's options.
const FIRST_STATEMENT: &[u8] = b"do end ";

/// The threads that have timed out, each with the access token ID of the request that started it.
static ABANDONED: Mutex<Vec<(Option<u64>, JoinHandle<()>)>> = Mutex::new(Vec::new());

/// The reason why a script could not be compiled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CompileError {
    /// The script is invalid. The message starts with a line number.
    Syntax(String),
    /// The compiler did not finish in time.
    Timeout,
    /// No thread is available for the compiler.
    Busy,
}

impl From<CompileError> for CommandError {
    fn from(error: CompileError) -> CommandError {
        match error {
            CompileError::Syntax(message) => {
                format!("ERR Error compiling script (new function): user_script:{message}").into()
            }
            CompileError::Timeout => CommandError::new("TRYAGAIN the script was not compiled in time"),
            CompileError::Busy => CommandError::new("TRYAGAIN too many scripts are being compiled"),
        }
    }
}

/// Compiles `source` on another thread, and abandons that thread after `timeout`.
pub(super) fn compile(
    source: &[u8],
    token_id: Option<u64>,
    timeout: Option<Duration>,
) -> Result<Vec<u8>, CompileError> {
    if timeout.is_some() {
        let mut abandoned = ABANDONED.lock();
        abandoned.retain(|(_, thread)| !thread.is_finished());
        let for_token = abandoned.iter().filter(|(owner, _)| *owner == token_id).count();
        if for_token >= MAX_ABANDONED_PER_TOKEN || abandoned.len() >= MAX_ABANDONED {
            return Err(CompileError::Busy);
        }
    }
    let (source, (sender, receiver)) = ([FIRST_STATEMENT, source].concat(), mpsc::channel());
    let thread = Builder::new()
        .name("script-compiler".into())
        .stack_size(STACK_BYTES)
        .spawn(move || drop(sender.send(compile_now(&source))))
        .map_err(|_| CompileError::Busy)?;
    receiver.recv_timeout(timeout.unwrap_or(Duration::MAX)).unwrap_or_else(|_| {
        ABANDONED.lock().push((token_id, thread));
        Err(CompileError::Timeout)
    })
}

fn compile_now(source: &[u8]) -> Result<Vec<u8>, CompileError> {
    // Optimized code calls built-in functions without a checkpoint.
    let compiled = Compiler::new().set_optimization_level(0).set_debug_level(1).compile(source);
    let compiled = compiled.map_err(|error| match error {
        mlua::Error::SyntaxError { message, .. } => CompileError::Syntax(message),
        error => CompileError::Syntax(format!("1: {error}")),
    })?;
    bytecode::add_checkpoints(&compiled).ok_or_else(|| {
        CompileError::Syntax("1: the script has too many strings, or one of its blocks is too long".into())
    })
}
