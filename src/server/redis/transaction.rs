//! `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.
//!
//! `EXEC` sends the operations of all queued commands to their group as one transaction. Commands on the whole keyspace cannot be
//! part of that, so they are rejected unless they are the only data access in the `MULTI`.

use super::information::RespResult;
use super::parser::Words;
use super::pipeline::{Pipeline, REPLY_TIMEOUT};
use super::reply::{OK, RespValue};
use super::strings::{RespError, RespRequest};
use super::table::{RespCommand, Run, Transaction};
use super::{NO_AUTH, RespSession, SMALL, failure_of};
use crate::error::{Error, ErrorCode};
use crate::replica::operation::{
    Action, MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS, Operation, Operations, Outcome,
};
use crate::server::body::BudgetShare;
use crate::server::operate::{Watched, operate, too_many_bytes, too_many_keys};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The memory that a queued argument or a watched key takes in addition to its bytes.
const OVERHEAD_BYTES: usize = 64;
/// The commands of a `MULTI` are planned in steps of this many, with a turn for other connections in between.
const PLANNING_STEP: usize = 256;

/// A connection's queued commands and watched keys.
#[derive(Default)]
pub(super) struct TransactionState {
    /// The commands since `MULTI`.
    queue: Option<Queue>,
    /// The watched keys and their versions (`None`: absent).
    watched: BTreeMap<Vec<u8>, Option<u64>>,
    watched_bytes: usize,
    /// Whether a `WATCH` has failed. A client that pipelines it with `EXEC` must not run the transaction unguarded.
    watch_failed: bool,
    /// Its share of the node's memory for open transactions. Small ones need none.
    share: Option<BudgetShare>,
}

#[derive(Default)]
struct Queue {
    commands: Vec<(&'static RespCommand, Words)>,
    /// The total length and number of their arguments.
    bytes: usize,
    words: usize,
    /// Whether a command was rejected, so that `EXEC` must fail. Nothing more is stored then.
    rejected: bool,
}

impl TransactionState {
    /// Returns whether the connection is between `MULTI` and `EXEC`.
    pub(super) fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    /// Returns roughly how many bytes of memory it holds.
    pub(super) fn bytes(&self) -> usize {
        let queued = self.queue.as_ref().map_or(0, |queue| queue.bytes + queue.words * OVERHEAD_BYTES);
        queued + self.watched_bytes + self.watched.len() * OVERHEAD_BYTES
    }

    /// Returns whether `command` is queued rather than executed.
    pub(super) fn queues(&self, command: &RespCommand) -> bool {
        self.is_open() && !matches!(command.run, Run::Transaction(part) if part != Transaction::Unwatch)
    }

    /// Records that the command `name` was rejected before it could be queued or executed.
    pub(super) fn reject(&mut self, name: &[u8]) {
        match &mut self.queue {
            Some(queue) => *queue = Queue { rejected: true, ..Queue::default() },
            None => self.watch_failed |= name.eq_ignore_ascii_case(b"watch"),
        }
        self.release_unused();
    }

    fn release_unused(&mut self) {
        let bytes = self.bytes();
        self.share.iter_mut().for_each(|share| share.shrink_to(bytes));
    }

    /// Queues a command, unless that makes the transaction too large.
    fn enqueue(&mut self, command: &'static RespCommand, words: &Words) -> RespResult {
        if let Some(queue) = self.queue.as_mut().filter(|queue| !queue.rejected) {
            queue.bytes += words.iter().map(Bytes::len).sum::<usize>();
            queue.words += words.len();
            let exceeded = match queue {
                Queue { bytes, .. } if *bytes > MAX_TRANSACTION_BYTES => Some(too_many_bytes()),
                Queue { commands, .. } if commands.len() >= MAX_TRANSACTION_KEYS => Some(too_many_keys()),
                Queue { words, .. } if *words > 6 * MAX_TRANSACTION_KEYS => Some(too_many_keys()),
                _ => None,
            };
            if let Some(error) = exceeded {
                self.reject(&words[0]);
                return Err(failure_of(&error));
            }
            // The arguments are slices of the connection's read buffer, and would keep all of it alive.
            queue.commands.push((command, words.iter().map(|word| Bytes::copy_from_slice(word)).collect()));
        }
        Ok(RespValue::Simple("QUEUED"))
    }
}

impl RespSession {
    /// Queues a command, or aborts the transaction if it exceeds a limit.
    pub(super) fn enqueue(&mut self, command: &'static RespCommand, words: &Words) -> RespResult {
        let queued = self.transaction.enqueue(command, words)?;
        self.reserve_transaction_memory(0).inspect_err(|_| self.transaction.reject(&words[0]))?;
        Ok(queued)
    }

    /// Reserves memory for the queued commands, the watched keys and `extra` bytes.
    fn reserve_transaction_memory(&mut self, extra: usize) -> Result<(), RespError> {
        let bytes = self.transaction.bytes() + extra;
        if bytes <= SMALL {
            return Ok(());
        }
        let quota_id = self.grant.as_ref().and_then(|grant| grant.quota_id);
        let budget = &self.handler.node.transactions;
        let share = self.transaction.share.get_or_insert_with(|| budget.for_token(quota_id).lease());
        share.grow_to(bytes).map_err(|_| {
            let error =
                Error::new(ErrorCode::Overloaded, "open transactions and watches hold too much memory");
            failure_of(&error.hint("finish or discard other transactions, then start this one again"))
        })
    }

    /// Executes one of the transaction commands.
    pub(super) async fn transact(&mut self, part: Transaction, request: &RespRequest<'_>) -> RespResult {
        match (part, self.transaction.is_open()) {
            (Transaction::Multi, true) => return Err("ERR MULTI calls can not be nested".into()),
            (Transaction::Watch, true) => return Err("ERR WATCH inside MULTI is not allowed".into()),
            (Transaction::Exec, false) => return Err("ERR EXEC without MULTI".into()),
            (Transaction::Discard, false) => return Err("ERR DISCARD without MULTI".into()),
            (Transaction::Multi, false) => self.transaction.queue = Some(Queue::default()),
            (Transaction::Watch, false) => {
                let watched = self.watch(request).await;
                self.transaction.watch_failed |= watched.is_err();
                self.transaction.release_unused();
                watched?;
            }
            (Transaction::Exec, true) => return self.exec().await,
            (Transaction::Discard | Transaction::Unwatch, _) => {
                self.transaction = TransactionState::default()
            }
        }
        Ok(OK)
    }

    async fn watch(&mut self, request: &RespRequest<'_>) -> Result<(), RespError> {
        let keys = (1..request.words.len()).map(|place| request.key(place));
        let mut keys = keys.collect::<Result<Vec<_>, _>>()?;
        keys.sort_unstable();
        keys.dedup();
        keys.retain(|key| !self.transaction.watched.contains_key(key));
        let bytes = self.transaction.watched_bytes + keys.iter().map(Vec::len).sum::<usize>();
        if self.transaction.watched.len() + keys.len() > MAX_TRANSACTION_KEYS {
            return Err(failure_of(&too_many_keys()));
        }
        if bytes > MAX_TRANSACTION_BYTES {
            return Err(failure_of(&too_many_bytes()));
        }
        self.reserve_transaction_memory(keys.iter().map(|key| key.len() + OVERHEAD_BYTES).sum())?;
        let lookups = keys.iter().map(|key| Operation::new(key.clone(), Action::Stat)).collect();
        let found = operate(&self.context(), Operations::new(Watched::new(), lookups), REPLY_TIMEOUT).await;
        let found = found.and_then(|found| found.unwrap_or_default().into_iter().collect());
        let found: Vec<Outcome> = found.map_err(|error| failure_of(&error))?;
        let versions = found.into_iter().map(|outcome| match outcome {
            Outcome::Stat { version, .. } => Some(version),
            _ => None,
        });
        self.transaction.watched.extend(keys.into_iter().zip(versions));
        self.transaction.watched_bytes = bytes;
        Ok(())
    }

    /// Executes the queued commands. If that fails as a whole, session commands such as `SELECT` have no effect either.
    async fn exec(&mut self) -> RespResult {
        let TransactionState { queue, watched, watch_failed, .. } = std::mem::take(&mut self.transaction);
        let Queue { commands, rejected, .. } = queue.unwrap_or_default();
        if rejected {
            return Err("EXECABORT Transaction discarded because of previous errors.".into());
        }
        if watch_failed {
            return Err("EXECABORT Transaction discarded because a WATCH failed.".into());
        }
        // The token may have changed since the commands were queued.
        let grant = self.grant.as_ref().ok_or(NO_AUTH)?;
        let allowed = commands.iter().try_for_each(|(command, _)| grant.check_role(command.role()));
        allowed.map_err(|error| failure_of(&error))?;

        let before = (self.database, self.name.clone(), self.silent);
        let watched = watched.into_iter().map(|(key, version)| (key.into(), version)).collect();
        let failure = match self.run_queued(&commands, watched).await {
            Ok(Some(replies)) => return Ok(RespValue::Array(replies)),
            Ok(None) => Ok(RespValue::NilArray),
            Err(error)
                if matches!(
                    error.code(),
                    ErrorCode::RequestTooLarge | ErrorCode::ValueTooLarge | ErrorCode::BadRequest
                ) =>
            {
                Err(format!("EXECABORT Transaction discarded because of: {error}").into())
            }
            Err(error) => Err(failure_of(&error)),
        };
        (self.database, self.name, self.silent) = before;
        failure
    }

    /// Returns the replies to `commands`, or `None` if a watched key has changed.
    async fn run_queued(
        &mut self,
        commands: &[(&'static RespCommand, Words)],
        watched: Watched,
    ) -> Result<Option<Vec<RespValue>>, Error> {
        let mut pipeline = Pipeline::default();
        let is_keyspace = |command: &RespCommand| matches!(command.run, Run::Keyspace(_));
        let accesses = commands.iter().filter(|(it, _)| is_keyspace(it) || matches!(it.run, Run::Keys(_)));
        if let Some((command, _)) = commands.iter().find(|(command, _)| is_keyspace(command))
            && (accesses.count() > 1 || !watched.is_empty())
        {
            if !pipeline.execute_atomically(&self.context(), watched).await? {
                return Ok(None);
            }
            let name = command.name.to_ascii_uppercase();
            let detail = format!("{name} cannot be atomic with WATCH or with other commands on keys");
            return Err(Error::new(ErrorCode::BadRequest, detail).hint("send it outside of MULTI"));
        }

        let mut reply_bytes = 0;
        for (index, (command, words)) in commands.iter().enumerate() {
            let request = self.request(words);
            let reply = match command.run {
                Run::Keys(plan) => match plan(&request) {
                    Ok(planned) => pipeline.try_push(&self.handler.node, planned).map(|()| None)?,
                    Err(failure) => Some(Err(failure)),
                },
                Run::Session(run) => Some(run(self, &request)),
                Run::Keyspace(task) => Some(self.run_task(task, &request).await),
                // Only `UNWATCH` is queued, and `EXEC` unwatches anyway.
                Run::Transaction(_) => Some(Ok(OK)),
            };
            if let Some(reply) = reply {
                // An array cannot omit an element.
                let reply =
                    reply.map_or_else(RespValue::Error, |it| if it == RespValue::Silence { OK } else { it });
                reply_bytes += if is_keyspace(command) { 0 } else { reply.size() };
                pipeline.answer(Ok(reply));
            }
            if pipeline.operation_bytes().max(reply_bytes) > MAX_TRANSACTION_BYTES {
                return Err(too_many_bytes());
            }
            if index % PLANNING_STEP == PLANNING_STEP - 1 {
                tokio::task::yield_now().await;
            }
        }
        let executed = pipeline.execute_atomically(&self.context(), watched).await?;
        Ok(executed.then(|| pipeline.take_replies().0))
    }
}
