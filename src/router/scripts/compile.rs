//! Compiles the scripts of a request before it is executed, so that neither the replica's thread nor a script thread
//! waits for the compiler.

use crate::access::Caller;
use crate::clock::{self, Instant};
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::kv::{CommandError, Keyspace, Request, Script, Transaction};
use crate::limits::{blocking, pools};
use crate::replica::Replica;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long the transactions at the start of a request wait for the scripts of later ones.
const PIPELINE_WAIT: Duration = Duration::from_millis(100);

/// Returns whether `request` has a script that [`compile_scripts`] would compile.
pub(in crate::router) fn needs_compiler(request: &Request) -> bool {
    let mut scripts = request.transactions.iter().flat_map(Transaction::scripts);
    scripts.any(|script| !script.is_compiled(request.caller.tenant()))
}

/// Compiles `script` when it is the caller's turn, and returns its syntax error if it has one.
///
/// # Errors
///
/// Returns `RequestTooLarge` if the compiler exceeds a limit, or `Overloaded` if no compiler is available.
pub async fn compile_script(
    caller: &Caller,
    script: &Script,
    deadline: Instant,
) -> Result<Option<CommandError>> {
    try_compile(caller, script, deadline).await.unwrap_or_else(|| Err(busy()))
}

/// Returns `None` if the deadline passes first. A compilation that has started continues nevertheless.
async fn try_compile(
    caller: &Caller,
    script: &Script,
    deadline: Instant,
) -> Option<Result<Option<CommandError>>> {
    let compile = async {
        let permit = pools::COMPILERS.acquire(caller.tenant(), 1).await;
        let script = script.clone();
        let tenant = caller.tenant();
        blocking(move || {
            let _permit = permit;
            script.compile(tenant)
        })
        .await
    };
    clock::timeout_at(deadline, compile).await.ok()
}

/// Compiles the scripts of at least the first transaction, and returns the number of transactions that are ready.
/// A script that fails to compile is ready too: its error is reported when it is executed.
pub(in crate::router) async fn compile_scripts(
    replica: &Replica<Keyspace>,
    Request { caller, transactions, .. }: &Request,
    deadline: Instant,
) -> Result<usize> {
    if replica.snapshot()?.published.config.scripts.handler.is_none() {
        return Ok(transactions.len());
    }
    let pipeline_deadline = deadline.min(Instant::now() + PIPELINE_WAIT);
    let mut attempted = BTreeSet::new();
    for (index, transaction) in transactions.iter().enumerate() {
        let deadline = if index == 0 { deadline } else { pipeline_deadline };
        for script in transaction.scripts() {
            if script.is_compiled(caller.tenant()) || !attempted.insert(script.digest()) {
                continue;
            }
            if Instant::now() >= deadline || try_compile(caller, script, deadline).await.is_none() {
                return if index == 0 { Err(busy()) } else { Ok(index) };
            }
        }
    }
    Ok(transactions.len())
}

fn busy() -> Error {
    Error::new(ErrorCode::Overloaded, "too many scripts are being compiled")
        .outcome(ErrorOutcome::NothingWritten)
        .hint("retry in a moment")
}
