//! Executes a single command for an HTTP client, such as the command line of the web UI.

use super::Port;
use super::commands::{self, Behavior, CommandResult, Handler, Spec};
use super::errors::from_error;
use super::journal::{self, Call, Journal};
use super::session::Session;
use crate::access::{Caller, Role};
use crate::kv::types::args::{excerpt, wrong_arity};
use crate::kv::types::string::Set;
use crate::kv::{
    Command, CommandError, Cost, Expected, KeyCommand, Outcome, Precondition, Reply, StringCommand,
    Transaction,
};
use crate::node::Node;
use crate::router::{DEFAULT_TIMEOUT, Options, metered};
use crate::server::admission::OpenConnection;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

const TOO_LARGE: CommandError =
    CommandError::new("ERR the value is too large for a command over HTTP; read it with GET /kv/KEY");

/// Executes `arguments`, which must not be empty, in `database`. A blocking command does not block.
pub(in crate::server) fn run_command(
    (node, connection, caller): (&Arc<Node>, &Arc<OpenConnection>, &Caller),
    database: u8,
    arguments: Vec<Bytes>,
) -> LocalBoxFuture<'static, (Reply, bool)> {
    let mut session = Session::new(Arc::clone(node), Arc::clone(connection), Port::Main, 0);
    session.set_caller(Some(caller.clone()));
    session.select(session.numbering.number(database).unwrap_or(u8::MAX));
    Box::pin(async move {
        let Some(spec) = commands::find(&arguments[0]) else {
            return (Reply::Error(format!("ERR unknown command '{}'", excerpt(&arguments[0])).into()), false);
        };
        let call = Call { spec: commands::for_subcommand(spec, &arguments), database, is_queued: false };
        if !call.spec.accepts(arguments.len()) {
            return (Reply::Error(wrong_arity(spec.name)), false);
        }
        if session.node.push.has_monitors() {
            journal::feed_monitors(&session, call, &arguments);
        }
        let started = Instant::now();
        let mut cost = Cost::default();
        let result = metered(&mut cost, pin!(execute(&mut session, call.spec, &arguments))).await;
        Journal::default().record_single(
            &session,
            (call, arguments),
            (started.elapsed(), &cost),
            result.as_ref().err(),
        );
        (result.unwrap_or_else(Reply::Error), call.spec.role == Role::Write)
    })
}

async fn execute(session: &mut Session, spec: &'static Spec, arguments: &[Bytes]) -> CommandResult {
    let caller = session.caller()?;
    let args = session.args(arguments);
    let name = commands::full_name(spec, arguments);
    caller.check_role(spec.role).map_err(|error| from_error(&error))?;
    session.check_selected()?;
    let has_state = spec.allows_anonymous
        || matches!(spec.handler, Handler::Control(_))
        || spec.has(Behavior::NeedsOwnConnection);
    if has_state {
        return Err(format!("ERR '{name}' needs a Redis connection of its own").into());
    }
    let Handler::Data(parse) = spec.handler else {
        return commands::execute_locally(session, spec, arguments).await;
    };
    if commands::lacks_script(spec, &args) {
        commands::fetch_script(session, &args).await;
    }
    let command = parse(&args)?;
    let started = Instant::now();
    let run = async |transaction: Transaction| {
        let outcome =
            session.node.router.execute(caller, transaction.without_mark(), Options::new(DEFAULT_TIMEOUT));
        outcome.await.map_err(|error| from_error(&error))
    };
    let mut transaction = Transaction::single(command.clone());
    loop {
        // A value in chunks does not fit into a reply, so the command must not take it away.
        if let Command::String(
            StringCommand::GetDelete(key)
            | StringCommand::GetExpire { key, .. }
            | StringCommand::Set(Set { key, get: true, .. }),
        ) = &command
        {
            let expected = match run(Transaction::single(KeyCommand::Stat(key.clone()))).await?.into_reply() {
                Reply::Value(value) if value.meta.chunks.is_some() => return Err(TOO_LARGE),
                Reply::Value(value) => Expected::Version(value.meta.version),
                _ => Expected::Absent,
            };
            transaction.preconditions = vec![Precondition { key: key.clone(), expected }];
        }
        match run(transaction.clone()).await? {
            Outcome::PreconditionFailed { .. } if started.elapsed() < DEFAULT_TIMEOUT => {}
            Outcome::PreconditionFailed { .. } => {
                return Err(CommandError::new("TRYAGAIN the key keeps changing"));
            }
            outcome => {
                return match outcome.into_reply() {
                    Reply::Error(error) => Err(error),
                    reply => Ok(reply),
                };
            }
        }
    }
}
