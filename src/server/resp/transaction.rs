//! `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.
//!
//! `EXEC` sends the queued key commands to the router as one transaction, with the watched keys as its
//! preconditions. Commands that read the whole keyspace cannot be part of a transaction, so they are
//! rejected unless they are the only data access in the `MULTI`.

use super::commands::{self, Behavior, CommandResult, Control, Handler, Spec};
use super::errors::from_error;
use super::journal::Call;
use super::parser::Arguments;
use super::session::Session;
use crate::access::{Caller, Role};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{
    Command, CommandError, CommandErrorKind, Expected, Key, KeyCommand, KeyspaceCommand, Outcome,
    Precondition, Reply, Transaction,
};
use crate::limits::{MAX_INLINE_ARGUMENTS, Reservation, UNCHARGED_BYTES, pools};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Memory overhead of a queued argument or a watched key, in bytes.
const OVERHEAD_BYTES: usize = 64;
/// The queued commands may have this many arguments for each key that a transaction may have.
const ARGUMENTS_PER_KEY: usize = 6;
/// How long `EXEC` parses and answers commands before it yields to other connections.
const TURN: Duration = Duration::from_millis(1);

/// A connection's queued commands and watched keys.
#[derive(Default)]
pub(super) struct TransactionState {
    /// The commands queued since `MULTI`.
    queue: Option<Queue>,
    watched: BTreeMap<Key, Expected>,
    watched_bytes: usize,
    /// Whether a `WATCH` returned an error. If the client pipelined `WATCH` and `EXEC`, the transaction must not
    /// run without its preconditions.
    watch_failed: bool,
    /// On the cluster port, the slot of the watched and queued keys.
    pub slot: Option<u16>,
    /// The reservation from the node's budget for open transactions. Small transactions need none.
    memory: Option<Reservation>,
}

#[derive(Default)]
struct Queue {
    commands: Vec<(&'static Spec, Arguments)>,
    /// The total length and number of the queued commands' arguments.
    bytes: usize,
    arguments: usize,
    /// Whether a command was rejected, in which case `EXEC` must fail and no further commands are stored.
    rejected: bool,
    /// The database that a queued `SELECT` will switch to.
    database: Option<u8>,
}

/// A `MULTI` block that can join a pipeline.
pub(super) struct PlainBlock {
    pub transaction: Transaction,
    pub replies: ExecReplies,
    /// The memory that its commands and watched keys occupy.
    pub bytes: usize,
}

/// Builds the reply to `EXEC` from the result of its transaction.
#[derive(Default)]
pub(super) struct ExecReplies {
    /// One element per queued command. `None` stands for the next reply of the transaction.
    known: Vec<Option<Reply>>,
}

impl ExecReplies {
    pub(super) fn finish(self, result: Result<Outcome>) -> CommandResult {
        let mut executed = match result {
            Ok(Outcome::Executed(replies)) => replies.into_iter(),
            Ok(Outcome::PreconditionFailed { .. }) => return Ok(Reply::NilArray),
            Err(error) => return Err(exec_error(&error)),
        };
        let replies: Option<_> =
            self.known.into_iter().map(|reply| reply.or_else(|| executed.next())).collect();
        let incomplete =
            || from_error(&Error::new(ErrorCode::UnknownOutcome, "the transaction's reply is incomplete"));
        replies.map(Reply::Array).ok_or_else(incomplete)
    }
}

fn exec_error(error: &Error) -> CommandError {
    match error.code() {
        ErrorCode::RequestTooLarge
        | ErrorCode::ValueTooLarge
        | ErrorCode::KeyTooLong
        | ErrorCode::BadRequest => {
            CommandError::from(format!("EXECABORT Transaction discarded because of: {error}"))
                .with_kind(from_error(error).kind())
        }
        _ => from_error(error),
    }
}

fn preconditions_of(watched: BTreeMap<Key, Expected>) -> Vec<Precondition> {
    watched.into_iter().map(|(key, expected)| Precondition { key, expected }).collect()
}

impl TransactionState {
    /// Returns whether the connection is between `MULTI` and `EXEC`.
    pub(super) fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    /// Returns whether `EXEC` would take so long that the connection must be [offloaded](crate::limits::offload).
    pub(super) fn is_large(&self) -> bool {
        self.queue.as_ref().map_or(0, |queue| queue.arguments) + self.watched.len() > MAX_INLINE_ARGUMENTS
    }

    /// Returns whether the command is queued rather than executed.
    pub(super) fn queues(&self, spec: &Spec) -> bool {
        let is_control = matches!(spec.handler, Handler::Control(control) if control != Control::Unwatch);
        self.is_open() && !is_control && !spec.allows_anonymous
    }

    /// Describes a command that arrives now.
    #[inline]
    pub(super) fn call(&self, session: &Session, spec: &'static Spec) -> Call {
        let database = self.queue.as_ref().and_then(|queue| queue.database).unwrap_or(session.database);
        Call { spec, database, is_queued: self.queues(spec) }
    }

    /// Returns the number and the size of the queued commands, if the connection is between `MULTI` and `EXEC`.
    pub(super) fn queued(&self) -> Option<(usize, usize)> {
        self.queue.as_ref().map(|queue| (queue.commands.len(), queue.bytes))
    }

    /// Records that the command `name` was rejected before it could be queued or executed.
    pub(super) fn reject(&mut self, name: &[u8]) {
        match &mut self.queue {
            Some(queue) => *queue = Queue { rejected: true, database: queue.database, ..Queue::default() },
            None => {
                let handler = commands::find(name).map(|spec| spec.handler);
                self.watch_failed |= matches!(handler, Some(Handler::Control(Control::Watch)));
            }
        }
        self.release_unused_memory();
    }

    /// Queues a command, or aborts the transaction if the command is forbidden or exceeds a limit.
    pub(super) fn enqueue(
        &mut self,
        session: &Session,
        spec: &'static Spec,
        arguments: &[Bytes],
    ) -> CommandResult {
        self.try_enqueue(session, spec, arguments).inspect_err(|_| self.reject(&arguments[0]))?;
        Ok(Reply::Status("QUEUED".into()))
    }

    fn try_enqueue(
        &mut self,
        session: &Session,
        spec: &'static Spec,
        arguments: &[Bytes],
    ) -> Result<(), CommandError> {
        // As in Redis, a wrong subcommand or a forbidden key is reported now, and an invalid argument only by `EXEC`.
        let caller = session.caller()?;
        let args = || session.args(arguments).in_database(self.call(session, spec).database);
        if commands::find(&arguments[0]).is_some_and(|command| command.has_subcommands) {
            commands::check_subcommand(&args())?;
        }
        if let Handler::Data(parse) = spec.handler
            && !caller.has_all_databases()
        {
            match parse(&args()) {
                Ok(command) => {
                    let allowed = command.keys().iter().try_for_each(|key| caller.check_key(key));
                    allowed.map_err(|error| from_error(&error))?;
                }
                Err(error) if error.kind() == CommandErrorKind::Forbidden => return Err(error),
                Err(_) => {}
            }
        }
        if spec.has(Behavior::SelectsDatabase)
            && let (Ok(number), Some(queue)) = (args().database_number_at(1), &mut self.queue)
        {
            // If this failed only in `EXEC`, the commands after it would run in the wrong database.
            session.check_selectable(number)?;
            queue.database =
                Some(session.numbering.database(number).ok_or_else(|| session.missing_database(number))?);
        }

        // Store the command, within the limits of a transaction.
        let Some(queue) = self.queue.as_mut().filter(|queue| !queue.rejected) else { return Ok(()) };
        queue.bytes += arguments.iter().map(Bytes::len).sum::<usize>();
        queue.arguments += arguments.len();
        let limits = session.node.router.request_limits();
        if queue.bytes > limits.bytes {
            return Err(from_error(&limits.too_many_bytes()));
        }
        if queue.commands.len() >= limits.keys || queue.arguments > ARGUMENTS_PER_KEY * limits.keys {
            return Err(from_error(&limits.too_many_keys()));
        }
        // The arguments are slices of the connection's input buffer, and would keep all of it alive.
        let mut copy = Bytes::from(arguments.concat());
        queue.commands.push((spec, arguments.iter().map(|argument| copy.split_to(argument.len())).collect()));
        self.reserve_memory(session, 0)
    }

    fn bytes(&self) -> usize {
        let queued = self.queue.as_ref().map_or(0, |queue| queue.bytes + queue.arguments * OVERHEAD_BYTES);
        queued + self.watched_bytes + self.watched.len() * OVERHEAD_BYTES
    }

    /// Reserves memory for the queued commands, the watched keys and `extra` bytes.
    fn reserve_memory(&mut self, session: &Session, extra: usize) -> Result<(), CommandError> {
        let bytes = self.bytes() + extra;
        if bytes <= UNCHARGED_BYTES {
            return Ok(());
        }
        let tenant = session.caller()?.tenant();
        let memory = self.memory.get_or_insert_with(|| pools::TRANSACTIONS.empty(tenant));
        let hint = "finish or discard other transactions, then start this one again";
        memory.resize(bytes).map_err(|error| from_error(&error.hint(hint)))
    }

    fn release_unused_memory(&mut self) {
        let bytes = self.bytes();
        self.memory.iter_mut().for_each(|memory| memory.set_unchecked(bytes.min(memory.amount())));
    }

    /// Executes `MULTI`.
    pub(super) fn open(&mut self) -> CommandResult {
        if self.is_open() {
            return Err(CommandError::new("ERR MULTI calls can not be nested"));
        }
        self.queue = Some(Queue::default());
        Ok(Reply::Ok)
    }

    /// If `control` ends a valid block that has only commands on keys, returns that block for the pipeline. Any other
    /// block changes the session or takes long to parse, and is left to [`TransactionState::control`].
    pub(super) fn take_plain(&mut self, session: &Session, control: Control) -> Option<PlainBlock> {
        let queue = self.queue.as_ref()?;
        let bytes = self.bytes();
        if control != Control::Exec
            || queue.commands.is_empty()
            || bytes > UNCHARGED_BYTES
            || session.lacks_database
            || self.check(session).is_err()
        {
            return None;
        }
        let parse = |(spec, arguments): &(&Spec, Arguments)| match spec.handler {
            Handler::Data(parse) => parse(&session.args(arguments)).ok(),
            _ => None,
        };
        let commands = queue.commands.iter().map(parse).collect::<Option<_>>()?;
        let known = vec![None; queue.commands.len()];
        let preconditions = preconditions_of(std::mem::take(self).watched);
        let transaction =
            Transaction { preconditions, commands, database: session.database, ..Transaction::default() };
        Some(PlainBlock { replies: ExecReplies { known }, transaction, bytes })
    }

    /// Returns whether a queued command may write.
    pub(super) fn has_writes(&self) -> bool {
        self.queue.iter().flat_map(|queue| &queue.commands).any(|(spec, _)| spec.role == Role::Write)
    }

    /// Returns whether a queued command changes which keys are tracked.
    pub(super) fn changes_tracking(&self) -> bool {
        self.queue
            .iter()
            .flat_map(|queue| &queue.commands)
            .any(|(spec, _)| spec.has(Behavior::ChangesTracking))
    }

    /// Returns the queued commands on keys, in the databases that they will run in.
    pub(super) fn queued_commands(&self, session: &Session) -> Vec<(&'static Spec, Command)> {
        let mut session = session.clone();
        let mut commands = Vec::new();
        for (spec, arguments) in self.queue.iter().flat_map(|queue| &queue.commands) {
            let args = session.args(arguments);
            match spec.handler {
                Handler::Data(parse) => commands.extend(parse(&args).map(|command| (*spec, command))),
                Handler::Session(select) if spec.has(Behavior::SelectsDatabase) => {
                    drop(select(&mut session, &args))
                }
                _ => {}
            }
        }
        commands
    }

    /// Checks that the queued commands may be executed.
    fn check(&self, session: &Session) -> Result<(), CommandError> {
        if self.queue.as_ref().is_some_and(|queue| queue.rejected) {
            return Err(CommandError::new("EXECABORT Transaction discarded because of previous errors."));
        }
        if self.watch_failed {
            return Err(CommandError::new("EXECABORT Transaction discarded because a WATCH failed."));
        }
        // The token may have changed since the commands were queued.
        let caller = session.caller()?;
        let mut commands = self.queue.iter().flat_map(|queue| &queue.commands);
        commands.try_for_each(|(spec, _)| caller.check_role(spec.role)).map_err(|error| from_error(&error))
    }

    /// Executes one of the transaction commands.
    pub(super) async fn control(
        &mut self,
        session: &mut Session,
        control: Control,
        arguments: &[Bytes],
    ) -> CommandResult {
        match (control, self.is_open()) {
            (Control::Multi, _) => return self.open(),
            (Control::Watch, true) => return Err(CommandError::new("ERR WATCH inside MULTI is not allowed")),
            (Control::Exec, false) => return Err(CommandError::new("ERR EXEC without MULTI")),
            (Control::Discard, false) => return Err(CommandError::new("ERR DISCARD without MULTI")),
            (Control::Watch, false) => {
                let watched = self.watch(session, arguments).await;
                self.watch_failed |= watched.is_err();
                self.release_unused_memory();
                watched?;
            }
            (Control::Exec, true) => return std::mem::take(self).exec(session).await,
            (Control::Discard | Control::Unwatch, _) => *self = TransactionState::default(),
        }
        Ok(Reply::Ok)
    }

    async fn watch(&mut self, session: &Session, arguments: &[Bytes]) -> Result<(), CommandError> {
        // The keys outlive the request, so they must not keep the input buffer alive.
        let arguments: Arguments =
            arguments.iter().map(|argument| Bytes::copy_from_slice(argument)).collect();
        let mut keys = session.args(&arguments).keys(1..arguments.len())?;
        keys.sort_unstable();
        keys.dedup();
        keys.retain(|key| !self.watched.contains_key(key));
        if keys.is_empty() {
            return Ok(());
        }
        let bytes: usize = keys.iter().map(|key| key.len()).sum();
        let limits = session.node.router.request_limits();
        if self.watched.len() + keys.len() > limits.keys {
            return Err(from_error(&limits.too_many_keys()));
        }
        if self.watched_bytes + bytes > limits.bytes {
            return Err(from_error(&limits.too_many_bytes()));
        }
        self.reserve_memory(session, bytes + keys.len() * OVERHEAD_BYTES)?;
        let transaction = Transaction::single(KeyCommand::Versions(keys.clone()));
        let outcome = session.node.router.execute(session.caller()?, transaction, session.options());
        let reply = outcome.await.map_err(|error| from_error(&error))?.into_reply();
        let expected: Option<Vec<Expected>> = match &reply {
            Reply::Array(states) if states.len() == keys.len() => {
                states.iter().map(Expected::from_versions_reply).collect()
            }
            _ => None,
        };
        self.watched.extend(keys.into_iter().zip(expected.ok_or_else(|| from_error(&reply.unexpected()))?));
        self.watched_bytes += bytes;
        Ok(())
    }

    /// Executes the queued commands. If the transaction fails, commands such as `SELECT` have no effect either.
    async fn exec(self, session: &mut Session) -> CommandResult {
        self.check(session)?;
        let commands = self.queue.unwrap_or_default().commands;
        let mut updated = session.clone();
        let transaction =
            Transaction { preconditions: preconditions_of(self.watched), ..Transaction::default() };
        let mut order = None;
        let executed = execute_queued(&mut updated, commands, transaction, &mut order).await;
        let (replies, result) = executed.unwrap_or_else(|error| (ExecReplies::default(), Err(error)));
        let reply = replies.finish(match order {
            Some(order) => admit_partial_effect(result, order),
            None => result,
        })?;
        if reply != Reply::NilArray {
            *session = updated;
        }
        Ok(reply)
    }
}

/// Returns the name of a command that acts on the servers or on other clients, which no transaction can take back.
fn order_to_servers(spec: &Spec, arguments: &[Bytes]) -> Option<&'static str> {
    const ORDERS: [&str; 6] =
        ["CONFIG SET", "CLIENT KILL", "CLIENT PAUSE", "CLIENT UNPAUSE", "CLIENT UNBLOCK", "SCRIPT FLUSH"];
    let (true, [_, subcommand, ..]) = (spec.has_subcommands, arguments) else { return None };
    let name = [spec.name.as_bytes(), b" ", subcommand].concat();
    ORDERS.into_iter().find(|order| order.as_bytes().eq_ignore_ascii_case(&name))
}

/// Replaces a `result` that would claim that nothing has happened, although `order` was carried out.
fn admit_partial_effect(result: Result<Outcome>, order: &str) -> Result<Outcome> {
    let cause = match result {
        Ok(Outcome::Executed(_)) => return result,
        Ok(Outcome::PreconditionFailed { .. }) => {
            Error::new(ErrorCode::Conflict, "a watched key has changed")
        }
        Err(error) => error,
    };
    Err(Error::partially_applied(&format!("{order} took effect before the transaction failed"), &cause))
}

/// Answers the `queued` commands that this node handles itself, adds the others to `transaction`, and executes it.
/// Sets `order` once it has carried out an [`order_to_servers`].
async fn execute_queued(
    session: &mut Session,
    queued: Vec<(&'static Spec, Arguments)>,
    mut transaction: Transaction,
    order: &mut Option<&'static str>,
) -> Result<(ExecReplies, Result<Outcome>)> {
    let is_keyspace = |spec: &Spec| matches!(spec.handler, Handler::Keyspace(_));
    let is_data = |spec: &Spec| matches!(spec.handler, Handler::Data(_) | Handler::Libraries);
    // Commands such as `SCRIPT LOAD` and `CLIENT KILL` take effect before the commit, and cannot be undone. A
    // change to a watched key also takes precedence over the error below, so that the client retries as
    // usual.
    if queued.iter().any(|(spec, _)| is_keyspace(spec) || spec.has_subcommands && !is_data(spec))
        && let failed @ Outcome::PreconditionFailed { .. } = submit(session, transaction.clone()).await?
    {
        return Ok((ExecReplies::default(), Ok(failed)));
    }
    let accesses = queued.iter().filter(|(spec, _)| is_keyspace(spec) || is_data(spec)).count();
    let is_shared = accesses > 1 || !transaction.preconditions.is_empty();
    if is_shared
        && let Some((spec, _)) = queued.iter().find(|(spec, _)| is_keyspace(spec) && !spec.is_flush())
    {
        let name = spec.name.to_ascii_uppercase();
        let detail = format!("{name} cannot share a transaction with WATCH or with commands on keys");
        return Err(Error::new(ErrorCode::BadRequest, detail).hint("send it outside of MULTI"));
    }

    // `None` is a placeholder that is filled in with the corresponding reply once the transaction has run.
    let mut replies = Vec::with_capacity(queued.len());
    let mut reply_bytes = 0;
    // A command such as `FLUSHALL` cannot be undone, so it runs only when the transaction can no longer abort.
    let mut deferred = None;
    let mut turn_started = Instant::now();
    let mut scripts = BTreeSet::new();
    let limits = session.node.router.request_limits();
    let mut memory = pools::REPLIES.empty(session.tenant());
    transaction.commands.reserve_exact(queued.len());
    for (spec, arguments) in queued {
        // The database may have been dropped since the command was queued.
        if session.lacks_database && spec.needs_database() {
            let detail = format!("the token has no database {}", session.selected);
            return Err(Error::new(ErrorCode::Forbidden, detail));
        }

        // Add a data command to the transaction, and answer the others here.
        let reply = match spec.handler {
            Handler::Data(parse) => match parse(&session.args(&arguments)) {
                Ok(command) => {
                    // The sources of scripts are kept alive too, and `EVALSHA` can name one in a few bytes.
                    let script = command.script().filter(|script| !scripts.contains(script.digest()));
                    reply_bytes += script.map_or(0, |script| script.size());
                    scripts.extend(script.map(|script| script.digest().clone()));
                    transaction.commands.push(command);
                    None
                }
                Err(error) => Some(Reply::Error(error)),
            },
            Handler::Libraries => match commands::parse_function(session, &session.args(&arguments)) {
                Ok(command) => {
                    transaction.commands.push(command);
                    None
                }
                Err(error) => Some(Reply::Error(error)),
            },
            Handler::Keyspace(_) if is_shared => {
                match commands::flushed_databases(session, &session.args(&arguments)) {
                    Ok(databases) => {
                        session.audit(format_args!("{} in a transaction", spec.name.to_ascii_uppercase()));
                        transaction.commands.push(KeyspaceCommand::FlushWhole(databases).into());
                        None
                    }
                    Err(error) => Some(Reply::Error(error)),
                }
            }
            Handler::Keyspace(_) => {
                deferred = Some((session.clone(), spec, arguments));
                None
            }
            _ => {
                let reply = commands::execute_locally(session, spec, &arguments).await;
                if reply.is_ok() {
                    *order = order.or(order_to_servers(spec, &arguments));
                }
                Some(reply.unwrap_or_else(Reply::Error))
            }
        };

        // A limit of ours aborts the whole transaction, before any key is written.
        if let Some(Reply::Error(error)) = &reply
            && let Some(error) = error.as_abort()
        {
            return Err(error);
        }
        reply_bytes += reply.as_ref().map_or(0, Reply::size);
        if reply_bytes > limits.bytes {
            return Err(limits.too_many_bytes());
        }
        if reply_bytes > UNCHARGED_BYTES {
            memory.grow_or_overdraw(reply_bytes - memory.amount())?;
        }
        replies.push(reply);
        if turn_started.elapsed() > TURN {
            tokio::task::yield_now().await;
            turn_started = Instant::now();
        }
    }

    // Run the transaction, or the one command on the whole keyspace.
    let replies = ExecReplies { known: replies };
    // A script in database 0 has no slot of its own either, and must run there.
    if !transaction.has_script() {
        transaction.database = session.database;
    }
    let result = match deferred {
        Some((mut session, spec, arguments)) => {
            let reply = commands::execute_locally(&mut session, spec, &arguments).await;
            Ok(Outcome::Executed([reply.unwrap_or_else(Reply::Error)].into()))
        }
        None => submit(session, transaction).await,
    };
    Ok((replies, result))
}

async fn submit(session: &Session, transaction: Transaction) -> Result<Outcome> {
    if transaction.preconditions.is_empty() && transaction.commands.is_empty() {
        return Ok(Outcome::Executed(Default::default()));
    }
    session.node.router.execute_with_libraries(caller_of(session)?, transaction, session.options()).await
}

fn caller_of(session: &Session) -> Result<&Caller> {
    session
        .caller
        .as_ref()
        .ok_or_else(|| Error::new(ErrorCode::Unauthorized, "the connection is not authenticated"))
}
