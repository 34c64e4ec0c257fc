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

use super::body::BudgetShare;
use super::handler::{Context, Handler};
use super::operate::{Watched, operate};
use super::socket::Socket;
use super::tokens::Grant;
use crate::error::{Advice, Error, Kind, Result};
use crate::replica::operation::{Action, Operation, Outcome};
use actix_web::HttpRequest;
use actix_web::dev::Payload;
use actix_web::test::TestRequest;
use bytes::Bytes;
use futures_util::FutureExt as _;
use information::RespResult;
use parser::{Parser, Words};
use reply::{OK, RespValue};
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use strings::{KeyPlan, RespError, RespRequest, Wording, database_of, wrong_number};
use table::{RespCommand, Run, Transaction};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

mod information;
pub(super) mod keyspace;
pub mod parser;
mod reply;
mod scripts;
mod strings;
mod table;

/// Answers that a client has not read may have so many bytes; from then on its commands are refused.
const UNREAD: usize = 16 << 20;
/// With so many the connection is closed.
const TOO_MUCH: usize = 8 * UNREAD;
/// The commands of a transaction have so many bytes at most; of a longer one nothing is done.
const TRANSACTION: usize = 16 << 20;
/// A connection that needs less than this is not counted among the bytes that the node holds.
const SMALL: usize = 64 << 10;
/// Room for what a client sends next; who is in the middle of a request gets more.
const ROOM: usize = 1024;
/// How long half a request may make no progress, and how long a client has for its last answers.
const SILENCE: Duration = Duration::from_secs(30);
const FAREWELL: Duration = Duration::from_secs(2);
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
    /// The commands since `MULTI`.
    queue: Option<Vec<(&'static RespCommand, Words)>>,
    /// Their bytes.
    queued: usize,
    /// True if one of them was refused: `EXEC` does nothing.
    spoilt: bool,
    watched: Watched,
    closing: bool,
}

/// Serves a connection until it ends.
pub(crate) async fn converse(handler: Rc<Handler>, socket: Socket) {
    let node = std::sync::Arc::clone(&handler.node);

    let (mut session, mut parser) = (RespSession::new(handler), Parser::default());
    let (mut stopping, mut stopped) = (node.stopping.subscribe(), false);
    let mut stop = pin!(stopping.wait_for(|stopping| *stopping));
    let (mut input, mut output) = tokio::io::split(socket);
    let mut flushed = true;
    let (mut sent, mut lease): (usize, Option<BudgetShare>) = (0, None);
    loop {
        session.work(&mut parser).await;
        let unsent = session.out.len() - sent;
        if session.closing || stopped || unsent > TOO_MUCH {
            let rest = output.write_all(&session.out[sent..]);
            let _ = tokio::time::timeout(FAREWELL, rest).await;
            let _ = tokio::time::timeout(FAREWELL, output.shutdown()).await;
            return;
        }
        let held = parser.buffer.len() + unsent;
        if held <= SMALL {
            lease = None;
        } else if lease.get_or_insert_with(|| node.budget.lease()).grow_to(held).is_err() {
            session.fail("TRYAGAIN too many bytes are under way to or from this node");
            continue;
        }
        parser.buffer.reserve(if parser.buffer.is_empty() { ROOM } else { SMALL });
        // TLS keeps back what the socket does not take at once.
        let rest = &session.out[sent..];
        let send = async {
            if rest.is_empty() { output.flush().await.map(|()| 0) } else { output.write(rest).await }
        };
        tokio::select! {
            biased;
            wrote = send, if unsent > 0 || !flushed => match wrote {
                Ok(count) if count > 0 || unsent == 0 => (sent, flushed) = (sent + count, count == 0),
                _ => return,
            },
            read = input.read_buf(&mut parser.buffer) => match read {
                // It may still read what it asked for.
                Ok(0) => session.closing = true,
                Ok(_) => {}
                Err(_) => return,
            },
            // What has arrived until now is answered.
            _ = &mut stop => {
                let _ = input.read_buf(&mut parser.buffer).now_or_never();
                stopped = true;
            }
            // A timer is set only where this is waited for.
            () = async { tokio::time::sleep(SILENCE).await }, if !parser.buffer.is_empty() => {
                session.fail("ERR Protocol error: the rest of this request did not come");
            }
        }
        if sent > session.out.len() / 2 {
            session.out.drain(..std::mem::take(&mut sent));
            session.out.shrink_to(SMALL);
        }
    }
}

impl RespSession {
    fn new(handler: Rc<Handler>) -> RespSession {
        RespSession {
            head: TestRequest::default().to_http_request(),
            id: handler.node.metrics.sessions.fetch_add(1, Ordering::Relaxed) as i64 + 1,
            token: Vec::new(),
            grant: handler.node.guard.grant(b""),
            handler,
            name: Bytes::new(),
            database: 0,
            resp3: false,
            silent: Silent::No,
            out: Vec::new(),
            queue: None,
            queued: 0,
            spoilt: false,
            watched: Watched::new(),
            closing: false,
        }
    }

    /// What requests between nodes are made with. Each command is held against the token before.
    fn context(&self) -> Context<'_> {
        Context::new(&self.handler, &self.head, Payload::None, Grant::all())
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
        let (began, mut pipeline, mut count) = (Instant::now(), Pipeline::default(), 0);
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
        let metrics = &self.handler.node.metrics;
        metrics.commands.fetch_add(count, Ordering::Relaxed);
        metrics.finish(count, "redis", 200, began.elapsed());
    }

    /// Does what waits, and writes the answers unless they are not wanted.
    async fn settle(&mut self, pipeline: &mut Pipeline, silent: Silent) {
        pipeline.settle(&self.context()).await;
        let wanted = pipeline.answers().filter(|_| silent == Silent::No);
        wanted.for_each(|answer| answer.write(&mut self.out, self.resp3));
    }

    /// Takes a request: it joins the pipeline, or is answered behind it.
    async fn take(&mut self, words: Words, pipeline: &mut Pipeline) {
        let (silent, length) = (self.silent, words.iter().map(Bytes::len).sum::<usize>());
        let admitted = self.admit(&words);
        let alone = admitted.as_ref().is_ok_and(|command| command.flags.contains("no_auth"));
        if alone || silent != Silent::No || length > BYTES {
            self.settle(pipeline, Silent::No).await;
        }
        match (admitted, &mut self.queue) {
            (Err(failure), queue) => {
                self.spoilt |= queue.is_some();
                pipeline.answer(Err(failure));
            }
            (Ok(command), Some(queue)) if !alone && !matches!(command.run, Run::Transaction(_)) => {
                self.queued += length + size_of::<Words>();
                if self.queued > TRANSACTION {
                    (self.spoilt, *queue) = (true, Vec::new());
                }
                queue.push((command, words));
                pipeline.answer(Ok(RespValue::Simple("QUEUED")));
            }
            (Ok(command), _) => self.step(command, &words, pipeline).await,
        }
        if pipeline.is_full() || silent != Silent::No {
            // The answer to what ends the silence is wanted.
            let ended = silent == Silent::Yes && self.silent == Silent::No;
            self.settle(pipeline, if ended { Silent::No } else { silent }).await;
        }
        if silent == Silent::Once {
            self.silent = Silent::No;
        }
    }

    /// The command that `words` name, if this client may ask for it now.
    fn admit(&mut self, words: &Words) -> Result<&'static RespCommand, RespError> {
        let command = table::find(&words[0]);
        if self.grant.is_none() && !command.is_some_and(|command| command.flags.contains("no_auth")) {
            return Err(NO_AUTH);
        }
        let Some(command) = command else {
            // A web page that speaks to this port sends such lines.
            self.closing |= words[0].eq_ignore_ascii_case(b"host:") || words[0].eq_ignore_ascii_case(b"post");
            let shown = |word: &Bytes| String::from_utf8_lossy(word).chars().take(128).collect::<String>();
            let (name, rest) = (shown(&words[0]), words[1..].iter().take(20));
            let rest: String = rest.map(|word| format!("'{}' ", shown(word))).collect();
            return Err(format!("ERR unknown command '{name}', with args beginning with: {rest}").into());
        };
        if command.misfits(words.len()) {
            return Err(wrong_number(command.name));
        }
        if self.out.len() > UNREAD {
            return Err("TRYAGAIN too many answers wait to be read; this was not done".into());
        }
        let Some(grant) = &self.grant else { return Ok(command) };
        grant.check_role(command.role()).map_err(|error| failure_of(&error))?;
        // A transaction with a forbidden key does nothing at all.
        if let (Some(_), Run::Keys(plan)) = (&self.queue, command.run)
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
        let answer = match command.run {
            Run::Keys(plan) => return pipeline.push(plan(&request)),
            Run::Session(answer) => answer(self, &request),
            Run::Keyspace(task) => {
                pipeline.settle(&self.context()).await;
                self.run_task(task, &request).await
            }
            Run::Transaction(part) => {
                self.settle(pipeline, Silent::No).await;
                Box::pin(self.transact(part, &request)).await
            }
        };
        pipeline.answer(answer);
    }

    async fn transact(&mut self, part: Transaction, request: &RespRequest<'_>) -> RespResult {
        match (part, self.queue.is_some()) {
            (Transaction::Multi, true) => return Err("ERR MULTI calls can not be nested".into()),
            (Transaction::Watch, true) => return Err("ERR WATCH inside MULTI is not allowed".into()),
            (Transaction::Exec, false) => return Err("ERR EXEC without MULTI".into()),
            (Transaction::Discard, false) => return Err("ERR DISCARD without MULTI".into()),
            (Transaction::Multi, false) => {
                (self.queue, self.queued, self.spoilt) = (Some(Vec::new()), 0, false)
            }
            (Transaction::Watch, false) => self.watch(request).await?,
            (Transaction::Exec, true) => return self.execute().await,
            (Transaction::Discard | Transaction::Unwatch, _) => {
                self.watched.clear();
                if part == Transaction::Discard {
                    self.queue = None;
                }
            }
        }
        Ok(OK)
    }

    async fn watch(&mut self, request: &RespRequest<'_>) -> Result<(), RespError> {
        let keys = (1..request.words.len()).map(|place| request.key(place));
        let keys = keys.collect::<Result<Vec<_>, _>>()?;
        let looks = keys.iter().map(|key| Operation::new(key.clone(), Action::Stat)).collect();
        let found = operate(&self.context(), Watched::new(), looks, Instant::now() + PATIENCE).await;
        let found = found.map_err(|error| failure_of(&error))?.unwrap_or_default();
        for (key, outcome) in keys.into_iter().zip(found) {
            let version = match outcome.map_err(|error| failure_of(&error))? {
                Outcome::Stat { version, .. } => Some(version),
                _ => None,
            };
            if !self.watched.iter().any(|(watched, _)| *watched == key) {
                self.watched.push((key.into(), version));
            }
        }
        Ok(())
    }

    /// `EXEC`: what was queued, as one.
    async fn execute(&mut self) -> RespResult {
        let queue = self.queue.take().unwrap_or_default();
        let watched = std::mem::take(&mut self.watched);
        let mut pipeline = Pipeline { watched, ..Pipeline::default() };
        if std::mem::take(&mut self.spoilt) {
            return Err("EXECABORT Transaction discarded because of previous errors.".into());
        }
        // The token may be another one than when they were queued.
        let grant = self.grant.as_ref().ok_or(NO_AUTH)?;
        queue
            .iter()
            .try_for_each(|(it, _)| grant.check_role(it.role()))
            .map_err(|error| failure_of(&error))?;
        for (command, words) in &queue {
            self.step(command, words, &mut pipeline).await;
            if pipeline.stopped.is_some() {
                break;
            }
        }
        pipeline.settle(&self.context()).await;
        Ok(pipeline.stopped.take().unwrap_or_else(|| RespValue::Array(pipeline.answers().collect())))
    }
}

/// A group is given so many bytes, and so many operations, at a time; more only within a transaction.
const BYTES: usize = 1 << 20;
const OPERATIONS: usize = 1024;
/// A read counts for so many bytes.
const ANSWER: usize = 8 << 10;
/// An answer comes within this time, before clients give up and ask again.
const PATIENCE: Duration = Duration::from_millis(1900);

/// Commands that wait to be done together, and the answers in between.
#[derive(Default)]
struct Pipeline {
    /// Nothing is done if one of these keys has changed.
    watched: Watched,
    operations: Vec<Operation>,
    /// An answer, or how the outcomes of so many of the next operations become one.
    parts: Vec<Result<RespValue, (usize, Wording)>>,
    /// Bytes of the operations that wait, and of their answers.
    bytes: usize,
    /// Why nothing of a transaction is done any more: a watched key has changed, or could not be looked at.
    stopped: Option<RespValue>,
}

impl Pipeline {
    /// Adds a command on keys.
    fn push(&mut self, planned: KeyPlan) {
        match planned {
            Err(failure) => self.answer(Err(failure)),
            Ok((operations, wording)) => {
                let size = |it: &Operation| it.size() + if it.is_read() { ANSWER } else { 0 };
                self.bytes += operations.iter().map(size).sum::<usize>();
                self.parts.push(Err((operations.len(), wording)));
                self.operations.extend(operations);
            }
        }
    }

    /// Adds an answer.
    fn answer(&mut self, answer: Result<RespValue, RespError>) {
        self.parts.push(Ok(answer.unwrap_or_else(RespValue::Error)));
    }

    /// True if it should be done before more is added.
    fn is_full(&self) -> bool {
        self.bytes >= BYTES || self.operations.len() >= OPERATIONS
    }

    /// Does everything that waits; only answers are left.
    async fn settle(&mut self, context: &Context<'_>) {
        self.bytes = 0;
        let (watched, operations) = (std::mem::take(&mut self.watched), std::mem::take(&mut self.operations));
        if watched.is_empty() && operations.is_empty() {
            return;
        }
        let mut done = match operate(context, watched, operations, Instant::now() + PATIENCE).await {
            Ok(Some(done)) => done.into_iter(),
            Ok(None) => return self.stopped = Some(RespValue::NilArray),
            Err(error) => return self.stopped = Some(RespValue::Error(failure_of(&error))),
        };
        for part in &mut self.parts {
            if let Err((count, wording)) = part {
                let outcomes = done.by_ref().take(*count).collect::<Result<Vec<_>>>();
                let failed = |error| RespValue::Error(failure_of(&error));
                *part = Ok(outcomes.map_or_else(failed, |outcomes| wording.word(outcomes)));
            }
        }
    }

    /// Takes the answers to what was settled.
    fn answers(&mut self) -> impl Iterator<Item = RespValue> + use<> {
        std::mem::take(&mut self.parts).into_iter().filter_map(Result::ok)
    }
}

/// An error of the store as clients understand it: the first word says whether they may ask again.
pub(super) fn failure_of(error: &Error) -> RespError {
    let word = match error.kind() {
        Kind::CrossSlot => "CROSSSLOT",
        Kind::DiskFull => "OOM",
        Kind::Forbidden => "NOPERM",
        Kind::NoWorker => "CLUSTERDOWN",
        Kind::Overloaded => "TRYAGAIN",
        Kind::UnknownOutcome => "ERR outcome unknown:",
        kind if matches!(kind.advice(), Advice::Retry | Advice::Elsewhere) => "LOADING nothing was done:",
        _ => "ERR",
    };
    format!("{word} {error}").into()
}
