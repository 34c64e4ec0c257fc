//! `EVAL`, `EVALSHA`, `SCRIPT`, `FCALL` and `FUNCTION`.
//!
//! The node that a client is connected to caches the source of the client's scripts, and sends the source to the
//! leader once in each pipeline. The leader then runs the script in [`crate::kv`]. A function is called by
//! name, because the leader has its library.

use super::{Behavior, CommandResult, Handler, Spec, bulk, data, row};
use crate::access::Role;
use crate::clock::Instant;
use crate::kv::types::args::{Args, wrong_arity};
use crate::kv::types::function::FunctionCommand;
use crate::kv::types::spec::{NO_KEYS, ParseResult};
use crate::kv::{
    Command, CommandError, Program, Reply, SCRIPTS_DISABLED, Script, ScriptCommand, Transaction,
};
use crate::router::{compile_script, script_cache};
use crate::server::resp::errors::from_error;
use crate::server::resp::port::Port;
use crate::server::resp::session::Session;

const BY_TEXT: &[Behavior] = &[Behavior::RunsScript];
const BY_DIGEST: &[Behavior] = &[Behavior::RunsScript, Behavior::NamesScriptByDigest];
const WRITES: &str = "noscript stale skip_monitor no_mandatory_keys movablekeys";
const READS: &str = "readonly noscript stale skip_monitor no_mandatory_keys movablekeys";
const FUNCTION: Spec = row("function", -2, "noscript", NO_KEYS, Handler::Libraries);

pub(super) const COMMANDS: &[Spec] = &[
    data("eval", -3, WRITES, NO_KEYS, |args| eval(args, by_text, false)).with(BY_TEXT),
    data("eval_ro", -3, READS, NO_KEYS, |args| eval(args, by_text, true)).with(BY_TEXT),
    data("evalsha", -3, WRITES, NO_KEYS, |args| eval(args, by_digest, false)).with(BY_DIGEST),
    data("evalsha_ro", -3, READS, NO_KEYS, |args| eval(args, by_digest, true)).with(BY_DIGEST),
    data("fcall", -3, WRITES, NO_KEYS, |args| fcall(args, false)).with(&[Behavior::RunsScript]),
    data("fcall_ro", -3, READS, NO_KEYS, |args| fcall(args, true)).with(&[Behavior::RunsScript]),
    FUNCTION,
    row(
        "script",
        -2,
        "noscript",
        NO_KEYS,
        Handler::Offloaded(|session, args| Box::pin(script(session, args))),
    ),
];

/// `SCRIPT EXISTS` asks the other nodes about this many scripts at a time.
const DIGESTS_PER_QUERY: usize = 1024;

/// Returns whether a request invokes a script by a digest that this node does not know.
pub(in crate::server::resp) fn lacks_script(spec: &Spec, args: &Args<'_>) -> bool {
    spec.has(Behavior::NamesScriptByDigest)
        && args.allows_scripts
        && script_cache::get(args.tenant, args.get(1)).is_none()
}

/// Copies the script of such a request from another node, if one has it.
pub(in crate::server::resp) async fn fetch_script(session: &Session, args: &Args<'_>) {
    session.node.push.fetch_script(args.tenant, args.blob(1), session.options().timeout).await;
}

fn by_text(args: &Args<'_>) -> Result<Script, CommandError> {
    Script::new(args.get(1)).inspect(|script| script_cache::insert(args.tenant, script))
}

fn by_digest(args: &Args<'_>) -> Result<Script, CommandError> {
    script_cache::get(args.tenant, args.get(1))
        .ok_or(CommandError::new("NOSCRIPT No matching script. Please use EVAL."))
}

/// `EVAL script numkeys key... argument...` and its variants.
fn eval<P: Into<Program>>(
    args: &Args<'_>,
    find_program: fn(&Args<'_>) -> Result<P, CommandError>,
    read_only: bool,
) -> ParseResult {
    if !args.allows_scripts {
        return Err(SCRIPTS_DISABLED);
    }
    let count = usize::try_from(args.integer(2)?)
        .map_err(|_| CommandError::new("ERR Number of keys can't be negative"))?;
    if count > args.len() - 3 {
        return Err(CommandError::new("ERR Number of keys can't be greater than number of args"));
    }
    let keys = (3..3 + count).map(|index| args.blob(index)).collect();
    let arguments = (3 + count..args.len()).map(|index| args.blob(index)).collect();
    Ok(Command::Script(Box::new(ScriptCommand::new(
        find_program(args)?,
        args.database,
        keys,
        arguments,
        read_only,
    ))))
}

async fn script(session: &Session, args: &Args<'_>) -> CommandResult {
    match (&args.option(1)[..], args.len()) {
        ("FLUSH", length) => {
            if length > 3 || length == 3 && !matches!(&args.option(2)[..], "ASYNC" | "SYNC") {
                return Err(CommandError::new("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
            }
            session.node.push.flush_scripts(args.tenant).await;
            Ok(Reply::Ok)
        }
        ("LOAD", 3) if !args.allows_scripts => Err(SCRIPTS_DISABLED),
        ("LOAD", 3) => {
            let script = Script::new(args.get(2))?;
            if script_cache::get(args.tenant, script.digest().as_bytes()).is_none() {
                let deadline = Instant::now() + session.node.options().command_timeout;
                let compiled = compile_script(session.caller()?, &script, deadline).await;
                if let Some(syntax_error) = compiled.map_err(|error| from_error(&error))? {
                    return Err(syntax_error);
                }
                script_cache::insert(args.tenant, &script);
            }
            Ok(bulk(script.digest().as_bytes()))
        }
        ("EXISTS", 3..) => {
            let mut replies = Vec::new();
            for digests in args.blobs(2).chunks(DIGESTS_PER_QUERY) {
                let found = session
                    .node
                    .push
                    .find_scripts(args.tenant, digests.to_vec(), session.options().timeout)
                    .await;
                replies.extend(found.into_iter().map(Reply::from_bool));
            }
            Ok(Reply::Array(replies))
        }
        // The leader stops a script long before Redis would allow it to be killed.
        ("KILL", 2) => Err(CommandError::new("NOTBUSY No scripts in execution right now.")),
        (name @ ("LOAD" | "EXISTS" | "KILL"), _) => {
            Err(wrong_arity(&format!("script|{}", name.to_lowercase())))
        }
        _ => Err(args.unknown_subcommand()),
    }
}

/// `FCALL function numkeys key... argument...` and `FCALL_RO`.
fn fcall(args: &Args<'_>, read_only: bool) -> ParseResult {
    args.integer(2).map_err(|_| CommandError::new("ERR Bad number of keys provided"))?;
    eval(args, |args| Ok(Program::Function(args.blob(1))), read_only)
}

/// Returns the row of a subcommand of `FUNCTION` that writes.
pub(super) fn function_row(subcommand: &[u8]) -> Option<&'static Spec> {
    static UPDATE: Spec = Spec { role: Role::Write, ..FUNCTION };
    let names = ["delete", "flush", "load", "restore"];
    names.iter().any(|name| subcommand.eq_ignore_ascii_case(name.as_bytes())).then_some(&UPDATE)
}

pub(in crate::server::resp) fn parse_function(session: &Session, args: &Args<'_>) -> ParseResult {
    // A cluster client sends the same command to every primary, and expects each of them to succeed.
    let is_repeatable = session.port == Port::Cluster;
    FunctionCommand::parse(args, session.caller()?, is_repeatable).map(Command::from)
}

/// `FUNCTION` outside of `MULTI`.
pub(super) async fn function(session: &Session, args: &Args<'_>) -> CommandResult {
    let transaction = Transaction::single(parse_function(session, args)?);
    let outcome =
        session.node.router.execute_with_libraries(session.caller()?, transaction, session.options());
    match outcome.await.map_err(|error| from_error(&error))?.into_reply() {
        Reply::Error(error) => Err(error),
        reply => Ok(reply),
    }
}
