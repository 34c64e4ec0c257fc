//! Executes a single command for an HTTP client, such as the command line of the web UI.

use super::Port;
use super::commands::{self, Behavior, CommandResult, Handler, Spec};
use super::errors::from_error;
use super::journal::{self, Call, Journal};
use super::session::Session;
use crate::access::Caller;
use crate::kv::types::args::{excerpt, wrong_arity};
use crate::kv::{Cost, Outcome, Reply, Transaction};
use crate::node::Node;
use crate::router::{DEFAULT_TIMEOUT, Options, metered};
use crate::server::admission::OpenConnection;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

/// Executes `arguments`, which must not be empty, in `database`. A blocking command does not block.
pub(in crate::server) fn run_command(
    (node, connection, caller): (&Arc<Node>, &Arc<OpenConnection>, &Caller),
    database: u8,
    arguments: Vec<Bytes>,
) -> LocalBoxFuture<'static, Reply> {
    let mut session = Session::new(Arc::clone(node), Arc::clone(connection), Port::Main, 0);
    session.set_caller(Some(caller.clone()));
    session.select(session.numbering.number(database).unwrap_or(u8::MAX));
    Box::pin(async move {
        let Some(spec) = commands::find(&arguments[0]) else {
            return Reply::Error(format!("ERR unknown command '{}'", excerpt(&arguments[0])).into());
        };
        let call = Call { spec: commands::for_subcommand(spec, &arguments), database, is_queued: false };
        if !call.spec.accepts(arguments.len()) {
            return Reply::Error(wrong_arity(spec.name));
        }
        if session.node.push.has_monitors() {
            journal::feed_monitors(&session, call, &arguments);
        }
        let started = Instant::now();
        let mut cost = Cost::default();
        let result = metered(&mut cost, pin!(execute(&mut session, call.spec, &arguments))).await;
        session.await_interrupted().await;
        Journal::default().record_single(
            &session,
            (call, arguments),
            (started.elapsed(), &cost),
            result.as_ref().err(),
        );
        result.unwrap_or_else(Reply::Error)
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
    let outcome = session.node.router.execute(
        caller,
        Transaction::single(parse(&args)?).without_mark(),
        Options::new(DEFAULT_TIMEOUT),
    );
    match outcome.await.map(Outcome::into_reply).map_err(|error| from_error(&error))? {
        Reply::Error(error) => Err(error),
        reply => Ok(reply),
    }
}
