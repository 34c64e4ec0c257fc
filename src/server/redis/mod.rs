//! The Redis protocol, on the port of HTTP: strings with their expiry, transactions, and what clients ask besides.
//!
//! The way of a request: `front` hands over a connection that does not begin like HTTP. [`parser`] cuts what came into
//! requests; `table` knows each command. One on keys becomes operations (`strings`) and joins the `Pipeline`: all that a
//! client has sent is given to the groups at once (`server/operate`, which asks a replica what HTTP's handlers ask it), and answered
//! in order. Commands on all keys are in `keyspace`, those about the session and the cluster in `information`, the scripts of
//! locks in `scripts`.
//!
//! Invariants: answers stand in the order of requests; a connection is read also while its client does not read, so that one
//! that writes a long pipeline first never waits for ever: beyond a bound further commands are refused; nothing is repeated
//! whose outcome is unknown; an answer comes within two seconds, since clients repeat after silence.
//!
//! Left out: other types than strings, Lua, publishing, replication. docs/redis.md is the page for users.
//!
//! What a client asks at once is one unit of work: the operations of all its commands go to their groups together, and are
//! answered in order. `MULTI` is the same, but that nothing may come in between.

use super::admission::{Caller, Connection};
use super::body::BudgetShare;
use super::handler::{Context, Handler};
use super::metrics::UnderWay;
use super::operate::{too_many_bytes, too_many_keys};
use super::socket::Socket;
use super::tokens::Grant;
use crate::error::{Error, ErrorCode, Result, RetryAdvice};
use crate::replica::operation::{MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS};
use actix_web::HttpRequest;
use actix_web::dev::Payload;
use actix_web::test::TestRequest;
use bytes::{Bytes, BytesMut};
use futures_util::FutureExt as _;
use information::RespResult;
use parser::{Parser, Words};
use pipeline::Pipeline;
use reply::{OK, RespValue};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use strings::{RespError, RespRequest, database_of, printable, wrong_number};
use table::{RespCommand, Run};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use transaction::TransactionState;

pub(super) mod cursors;
mod glob;
mod help;
mod information;
mod keyspace;
pub mod parser;
mod pipeline;
mod reply;
mod scripts;
mod strings;
mod table;
mod transaction;

/// Answers that a client has not read may have so many bytes; from then on its commands are refused.
const UNREAD: usize = 16 << 20;
/// With so many the connection is closed.
const TOO_MUCH: usize = 8 * UNREAD;
/// A connection that needs less than this is not counted among the bytes that the node holds.
const SMALL: usize = 64 << 10;
/// Room for what a client sends next; who is in the middle of a request gets more.
const ROOM: usize = 1024;
/// How long half a request may make no progress, and how long a client has for its last answers.
const SILENCE: Duration = Duration::from_secs(30);
const FAREWELL: Duration = Duration::from_secs(2);
/// Bytes of requests and replies that a connection may exchange before it authenticates. At most [`SMALL`], so
/// that such a connection never takes memory from the shared budget.
const MAX_UNAUTHENTICATED_BYTES: usize = SMALL;
const NO_AUTH: RespError = RespError::Borrowed("NOAUTH Authentication required.");

/// Which answers a client does without (`CLIENT REPLY`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Silent {
    No,
    Yes,
    /// The next one.
    Once,
}

/// A client's connection.
struct RespSession {
    handler: Rc<Handler>,
    connection: Arc<Connection>,
    /// Requests between nodes are made as if they came from one with this head.
    head: HttpRequest,
    id: i64,
    name: Bytes,
    database: u8,
    /// The token that the client has said.
    token: Vec<u8>,
    /// What that allowed when the last bytes came; none if it is not known.
    grant: Option<Grant>,
    /// True for the third version of the protocol.
    resp3: bool,
    silent: Silent,
    /// Answers that are to be sent.
    out: Vec<u8>,
    /// The state of `WATCH` and `MULTI`.
    transaction: TransactionState,
    closing: bool,
    memory: SessionMemory,
}

/// A connection's share of the node's memory budget.
#[derive(Default)]
struct SessionMemory {
    lease: Option<BudgetShare>,
    /// The size of the input that is buffered or being executed, in bytes.
    input_bytes: usize,
    /// Whether the budget was exceeded. The connection then executes nothing more and is closed.
    exceeded: bool,
}

/// Serves a connection until it ends.
pub(crate) async fn converse(handler: Rc<Handler>, socket: Socket) {
    let (node, connection) = (Arc::clone(&handler.node), Arc::clone(&socket.connection));
    let (mut session, mut parser) = (RespSession::new(handler, Arc::clone(&connection)), Parser::default());
    session.id = node.metrics.sessions.fetch_add(1, Ordering::Relaxed) as i64 + 1;
    let _connected = UnderWay::begin(&node.metrics.redis_connections);
    // If the node requires a token, `AUTH` takes the slot.
    if session.grant.is_some() && connection.admit(Caller::Client(None)).is_err() {
        session.fail("ERR max number of clients reached");
    }
    let mut unauthenticated_bytes = 0;
    let (mut stopping, mut stopped) = (node.stopping.subscribe(), false);
    let mut stop = pin!(stopping.wait_for(|stopping| *stopping));
    let (mut input, mut output) = tokio::io::split(socket);
    let mut flushed = true;
    let mut sent = 0;
    loop {
        session.work(&mut parser).await;
        let unsent = session.out.len() - sent;
        if session.grant.is_none() && !session.closing {
            // `RESET` or a revoked token ends the authentication.
            if connection.is_admitted() {
                connection.demote();
                unauthenticated_bytes = 0;
            }
            if unauthenticated_bytes + unsent + parser.buffer.len() > MAX_UNAUTHENTICATED_BYTES {
                session.fail("NOAUTH too much traffic before authentication; send AUTH first");
            }
        }
        if !connection.is_admitted() && !session.token.is_empty() {
            session.grant = node.guard.grant(&session.token);
        }
        if let Some(grant) = session.grant.as_ref().filter(|_| !session.closing) {
            unauthenticated_bytes = 0;
            // The slot is gone if the token was revoked and then restored.
            if connection.admit(Caller::Client(grant.quota_id)).is_err() {
                session.fail("ERR max number of clients reached");
            }
        }
        session.memory.input_bytes = parser.bytes();
        let held = session.held_bytes();
        if !session.charge(0) {
            session.fail("TRYAGAIN this node has too much request and reply data in flight");
            // The budget does not cover these buffers, so they cannot wait for the client to read.
            let _ = output.write_all(&session.out[sent..]).now_or_never();
            let _ = output.shutdown().now_or_never();
            return;
        }
        if held <= SMALL {
            // An idle connection must not keep the allocation of its last large request.
            if session.memory.lease.take().is_some() {
                parser.buffer = parser.buffer[..].into();
            }
        } else if let Some(lease) = &mut session.memory.lease {
            // An open transaction must not keep the share or the allocation of an earlier request or reply.
            lease.shrink_to(held);
            if parser.buffer.is_empty() {
                parser.buffer = BytesMut::new();
            }
        }
        if session.closing || stopped || unsent > TOO_MUCH {
            let rest = output.write_all(&session.out[sent..]);
            let _ = tokio::time::timeout(FAREWELL, rest).await;
            let _ = tokio::time::timeout(FAREWELL, output.shutdown()).await;
            return;
        }
        parser.buffer.reserve(if parser.buffer.is_empty() { ROOM } else { SMALL });
        // Small reads keep the replies to an unauthenticated pipeline small.
        let mut limited = (&mut input).take(if session.grant.is_some() { u64::MAX } else { ROOM as u64 });
        // TLS keeps back what the socket does not take at once.
        let rest = &session.out[sent..];
        let send = async {
            if rest.is_empty() { output.flush().await.map(|()| 0) } else { output.write(rest).await }
        };
        tokio::select! {
            biased;
            wrote = send, if unsent > 0 || !flushed => match wrote {
                Ok(count) if count > 0 || unsent == 0 => {
                    (sent, flushed) = (sent + count, count == 0);
                    unauthenticated_bytes += count;
                }
                _ => return,
            },
            read = limited.read_buf(&mut parser.buffer) => match read {
                // It may still read what it asked for.
                Ok(0) => session.closing = true,
                Ok(count) => unauthenticated_bytes += count,
                Err(_) => return,
            },
            // What has arrived until now is answered.
            _ = &mut stop => {
                let _ = limited.read_buf(&mut parser.buffer).now_or_never();
                stopped = true;
            }
            // A timer is set only where this is waited for.
            () = async { tokio::time::sleep(SILENCE).await }, if !parser.buffer.is_empty() => {
                session.fail("ERR Protocol error: timed out waiting for the rest of the request");
            }
        }
        if sent > session.out.len() / 2 {
            session.out.drain(..std::mem::take(&mut sent));
            session.out.shrink_to(SMALL);
        }
    }
}

impl RespSession {
    fn new(handler: Rc<Handler>, connection: Arc<Connection>) -> RespSession {
        RespSession {
            head: TestRequest::default().to_http_request(),
            id: 0,
            token: Vec::new(),
            grant: handler.node.guard.grant(b""),
            handler,
            connection,
            name: Bytes::new(),
            database: 0,
            resp3: false,
            silent: Silent::No,
            out: Vec::new(),
            transaction: TransactionState::default(),
            closing: false,
            memory: SessionMemory::default(),
        }
    }

    fn held_bytes(&self) -> usize {
        self.memory.input_bytes + self.out.len() + self.transaction.bytes()
    }

    /// Charges the budget for the connection's buffers and `extra` bytes. Returns `false` if it is exceeded.
    fn charge(&mut self, extra: usize) -> bool {
        let held = self.held_bytes() + extra;
        if held > SMALL && !self.memory.exceeded {
            let quota_id = self.grant.as_ref().and_then(|grant| grant.quota_id);
            let budget = &self.handler.node.budget;
            let lease = self.memory.lease.get_or_insert_with(|| budget.for_token(quota_id).lease());
            self.memory.exceeded = lease.grow_to(held).is_err();
            self.closing |= self.memory.exceeded;
        }
        !self.memory.exceeded
    }

    /// What requests between nodes are made with. Each command is held against the token before.
    fn context(&self) -> Context<'_> {
        let mut context = Context::new(&self.handler, &self.head, Payload::None, Grant::all());
        if let Some(grant) = &self.grant {
            (context.tenant, context.grant.quota_id) = (grant.tenant(), grant.quota_id);
        }
        context
    }

    fn quit(&mut self) -> RespResult {
        self.closing = true;
        Ok(OK)
    }

    fn select(&mut self, database: &[u8]) -> RespResult {
        self.database = database_of(database)?;
        Ok(OK)
    }

    /// Says why the connection ends.
    fn fail(&mut self, why: &'static str) {
        RespValue::Error(why.into()).write(&mut self.out, self.resp3);
        self.closing = true;
    }

    /// Answers everything that has come.
    async fn work(&mut self, parser: &mut Parser) {
        if parser.buffer.is_empty() {
            return;
        }
        // A token that was taken out of the file ends open connections too.
        self.grant = self.handler.node.guard.grant(&self.token);
        self.memory.input_bytes = parser.bytes();
        let (mut pipeline, mut count) = (Pipeline::default(), 0);
        while !self.closing {
            match parser.next(self.grant.is_none() && self.token.is_empty()) {
                Ok(None) => break,
                Ok(Some(words)) => {
                    count += 1;
                    self.take(words, &mut pipeline).await;
                }
                Err(why) => {
                    self.closing = true;
                    pipeline.answer(Err(format!("ERR Protocol error: {why}").into()));
                }
            }
        }
        self.settle(&mut pipeline, Silent::No).await;
        self.handler.node.metrics.commands.fetch_add(count, Ordering::Relaxed);
    }

    /// Executes the pending commands, and writes their replies unless the client has turned replies off.
    async fn settle(&mut self, pipeline: &mut Pipeline, silent: Silent) {
        if !self.charge(pipeline.ready_bytes()) {
            pipeline.cancel();
        }
        pipeline.execute(&self.context()).await;
        let (replies, elapsed) = pipeline.take_replies();
        for run in replies.chunk_by(|one, next| one.status() == next.status()) {
            self.handler.node.metrics.finish(run.len() as u64, "redis", run[0].status(), elapsed);
        }
        let wanted = replies.into_iter().filter(|_| silent == Silent::No);
        wanted.for_each(|reply| reply.write(&mut self.out, self.resp3));
        // The next command may wait, and these replies must not be held uncounted meanwhile.
        self.charge(0);
    }

    /// Takes a request: it joins the pipeline, or is answered behind it.
    async fn take(&mut self, words: Words, pipeline: &mut Pipeline) {
        let (silent, length) = (self.silent, words.iter().map(Bytes::len).sum::<usize>());
        let admitted = self.admit(&words, length);
        let alone = admitted.as_ref().is_ok_and(|command| command.flags.contains("no_auth"));
        if alone || silent != Silent::No || length > pipeline::MAX_BATCH_BYTES {
            self.settle(pipeline, Silent::No).await;
        }
        if self.memory.exceeded {
            return;
        }
        match admitted {
            Err(failure) => {
                self.transaction.reject(&words[0]);
                pipeline.answer(Err(failure));
            }
            Ok(command) if !alone && self.transaction.queues(command) => {
                pipeline.answer(self.enqueue(command, &words));
            }
            Ok(command) => self.step(command, &words, pipeline).await,
        }
        let is_full = pipeline.is_full();
        if is_full || silent != Silent::No {
            // The answer to what ends the silence is wanted.
            let ended = silent == Silent::Yes && self.silent == Silent::No;
            self.settle(pipeline, if ended { Silent::No } else { silent }).await;
        }
        if is_full && !self.memory.exceeded {
            // Reads and session commands complete without waiting, so other connections would not get a turn.
            tokio::task::yield_now().await;
        }
        if silent == Silent::Once {
            self.silent = Silent::No;
        }
    }

    /// The command that `words` name, if this client may ask for it now. `length` is their size in bytes.
    fn admit(&mut self, words: &Words, length: usize) -> Result<&'static RespCommand, RespError> {
        let command = table::find(&words[0]);
        if self.grant.is_none() && !command.is_some_and(|command| command.flags.contains("no_auth")) {
            return Err(NO_AUTH);
        }
        let Some(command) = command else {
            // A web page that speaks to this port sends such lines.
            self.closing |= words[0].eq_ignore_ascii_case(b"host:") || words[0].eq_ignore_ascii_case(b"post");
            let (name, rest) = (printable(&words[0]), words[1..].iter().take(20));
            let rest: String = rest.map(|word| format!("'{}' ", printable(word))).collect();
            return Err(format!("ERR unknown command '{name}', with args beginning with: {rest}").into());
        };
        let command = if help::is_requested(words) { &help::HELP } else { command };
        if command.misfits(words.len()) {
            return Err(wrong_number(command.name));
        }
        // Checked before planning, which copies the arguments. The exact limits are checked afterwards.
        if length > MAX_TRANSACTION_BYTES && !matches!(command.name, "set" | "setex" | "psetex" | "setnx") {
            return Err(failure_of(&too_many_bytes()));
        }
        if words.len() > 2 * MAX_TRANSACTION_KEYS + 1 {
            return Err(failure_of(&too_many_keys()));
        }
        if self.out.len() > UNREAD {
            return Err("TRYAGAIN too many unread replies; the command was not executed".into());
        }
        let Some(grant) = &self.grant else { return Ok(command) };
        grant.check_role(command.role()).map_err(|error| failure_of(&error))?;
        // A transaction with a forbidden key does nothing at all.
        if let (true, Run::Keys(plan)) = (self.transaction.is_open(), command.run)
            && let Err(refusal) = plan(&self.request(words))
            && refusal.starts_with("NOPERM")
        {
            return Err(refusal);
        }
        Ok(command)
    }

    fn request<'a>(&self, words: &'a Words) -> RespRequest<'a> {
        RespRequest { words, database: self.database, grant: self.grant.clone() }
    }

    /// Adds a command to the pipeline; what is not on single keys is done at once.
    async fn step(&mut self, command: &RespCommand, words: &Words, pipeline: &mut Pipeline) {
        let request = self.request(words);
        if matches!(command.run, Run::Keyspace(_) | Run::Transaction(_)) {
            self.settle(pipeline, Silent::No).await;
            if self.memory.exceeded {
                return;
            }
        }
        if matches!(command.run, Run::Keyspace(_)) {
            // These commands can complete without waiting and never fill the pipeline, so nothing else would yield.
            tokio::task::yield_now().await;
        }
        let answer = match command.run {
            Run::Keys(plan) => return pipeline.push(&self.handler.node, plan(&request)),
            Run::Session(answer) => answer(self, &request),
            Run::Keyspace(task) => self.run_task(task, &request).await,
            Run::Transaction(part) => Box::pin(self.transact(part, &request)).await,
        };
        pipeline.answer(answer);
    }
}

/// An error of the store as clients understand it: the first word says whether they may ask again.
pub(super) fn failure_of(error: &Error) -> RespError {
    let word = match error.code() {
        ErrorCode::CrossSlot => "CROSSSLOT",
        ErrorCode::DiskFull => "OOM",
        ErrorCode::Forbidden => "NOPERM",
        ErrorCode::NoWorkers => "CLUSTERDOWN",
        ErrorCode::Overloaded => "TRYAGAIN",
        ErrorCode::UnknownOutcome => "ERR outcome unknown:",
        kind if matches!(kind.retry_advice(), RetryAdvice::Later | RetryAdvice::OtherNode) => {
            "LOADING nothing was done:"
        }
        _ => "ERR",
    };
    format!("{word} {error}").into()
}
