//! Executes the requests of one client.

mod blocking;
mod handshake;
mod pipeline;
mod pubsub;
mod redirect;
mod sync;
mod tracking;

use self::pipeline::{PendingReply, Pipeline};
use self::pubsub::next_delivery;
use self::redirect::Burst;
use self::tracking::{ActiveTracking, next_invalidation};
use super::Port;
use super::clients::{ListedClient, id_of_connection};
use super::commands::{self, Behavior, Control, Handler, Spec};
use super::errors::{NO_AUTH, error_of, from_error};
use super::journal::{self, Call, Journal};
use super::parser::{Arguments, MAX_RETAINED_ARGUMENTS};
use super::pause;
use super::session::{ReplyMode, Session};
use super::transaction::TransactionState;
use super::transport::{REQUEST_TIMEOUT, Transport};
use crate::access::Caller;
use crate::activity::clients::{Progress, Settings};
use crate::api::Condition;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::kv::types::args::{SYNTAX, excerpt, wrong_arity};
use crate::kv::{Command, CommandError, CommandErrorKind, Cost, Reply, Set, StringCommand, Transaction};
use crate::limits::{GaugeGuard, UNCHARGED_BYTES, offload, pools};
use crate::node::{Affinity, Node};
use crate::push::Subscriber;
use crate::router::{InFlight, Put, metered};
use crate::server::socket::Socket;
use crate::store::record::CHUNK_SIZE;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{Either, select};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A connection yields to others after this many requests, or after a request that took this long. Requests that
/// are answered locally would otherwise never yield.
const REQUESTS_PER_TURN: u64 = 256;
/// It also yields after skipping this much input, which counts as no request.
const SKIPPED_BYTES_PER_TURN: usize = 512;
/// The number of arguments for which an idle connection keeps room.
const IDLE_ARGUMENTS: usize = 8;
const YIELD_AFTER: Duration = Duration::from_micros(100);
/// Bytes that a connection may exchange before it authenticates. They are not charged to the memory budgets.
const MAX_ANONYMOUS_TRAFFIC: usize = UNCHARGED_BYTES;
/// Maximum size of a read before authentication. This limits how much reply data pipelined requests can generate.
const ANONYMOUS_READ_BYTES: u64 = 1024;
const NO_PERMIT: CommandError =
    CommandError::new("ERR max number of clients reached").with_kind(CommandErrorKind::Limit);
const NO_MEMORY: CommandError =
    CommandError::new("TRYAGAIN this node has too much request and reply data in flight")
        .with_kind(CommandErrorKind::Overloaded);
const ABANDONED: CommandError =
    CommandError::new("ERR outcome unknown: the client has closed the connection")
        .with_kind(CommandErrorKind::UnknownOutcome);

/// Serves a client until it disconnects or the node stops.
pub(in crate::server) async fn serve(node: Arc<Node>, mut socket: Socket, port: Port) {
    let _connected = GaugeGuard::new(&node.metrics.redis_connections);
    let id = id_of_connection(node.metrics.redis_connections_total.fetch_add(1, Ordering::Relaxed) + 1);
    let session = Session::new(Arc::clone(&node), Arc::clone(&socket.connection), port, id);
    let mut client = Client {
        listing: ListedClient::new(&session, socket.tcp()),
        session,
        transport: Transport::new(Arc::clone(&node), socket),
        transaction: TransactionState::default(),
        pipeline: Pipeline::default(),
        in_flight: InFlight::default(),
        journal: Journal::default(),
        spare_arguments: Arguments::new(),
        active_at: None,
        requests: 0,
        last_command: None,
        subscriber: None,
        tracking: None,
        affinity: None,
        burst: None,
    };

    // Serve the client on this thread, and on another one while it sends a large request.
    let error = loop {
        let mut exit = client.run().await;
        if let Ok(Exit::ChangeThread) = exit {
            match Box::pin(offload(async move || (client.run_offloaded().await, client))).await {
                Ok((offloaded_exit, returned)) => {
                    exit = offloaded_exit;
                    client = returned;
                }
                Err(error) => break io::Error::other(error),
            }
        }
        match exit {
            Ok(Exit::ChangeThread) => {}
            Ok(Exit::Close) => return client.transport.close().await,
            Err(_) if client.session.closing => return client.transport.close().await,
            Err(error) => break error,
        }
    };
    log::debug!("Redis connection {id} closed: {error}");
}

/// Why [`Client::run`] has returned.
enum Exit {
    Close,
    /// A large request or transaction begins, or has ended.
    ChangeThread,
}

struct Client {
    session: Session,
    listing: ListedClient,
    transport: Transport,
    transaction: TransactionState,
    pipeline: Pipeline,
    /// The batches of the pipeline that are committing. There are none outside of [`Client::process_input`].
    in_flight: InFlight,
    /// The commands of the pipeline.
    journal: Journal,
    /// An empty vector, which saves the next request an allocation.
    spare_arguments: Arguments,
    /// When the last command began.
    active_at: Option<Instant>,
    /// The number of requests so far.
    requests: u64,
    /// Saves a lookup if the next request has the same command.
    last_command: Option<&'static Spec>,
    /// Set while the client has subscriptions.
    subscriber: Option<Box<Subscriber>>,
    /// Set while the client caches values.
    tracking: Option<Box<ActiveTracking>>,
    /// Held for as long as the connection is open.
    affinity: Option<Box<Affinity>>,
    /// Set on the cluster port while requests on keys keep arriving.
    burst: Option<Burst>,
}

/// A request that cannot join the current pipeline.
enum Request {
    Invalid(CommandError),
    /// This node answers it, with or without the router.
    Local(&'static Spec),
    Blocking(Command),
    Upload(Command),
    NextPipeline(Box<(Transaction, PendingReply)>),
    /// It names a script that another node may have.
    UnknownScript,
}

/// Returns the memory that the arguments of a request occupy, in bytes.
fn size_of_request(arguments: &[Bytes]) -> usize {
    arguments.iter().map(|argument| argument.len() + size_of::<Bytes>()).sum()
}

/// Waits for `execution`. Returns `None` if that is slow and the client disconnects. It has then given up and may
/// retry, so a write that is still queued must not be executed.
///
/// With the session of a `streaming` client, the earlier replies are sent meanwhile, and the next requests
/// are buffered.
async fn unless_abandoned<F: Future>(
    execution: F,
    transport: &mut Transport,
    started: Instant,
    streaming: Option<&Session>,
) -> Option<F::Output> {
    /// A client that closes only its sending side still gets the replies that take less than this.
    const PATIENCE: Duration = Duration::from_secs(1);
    let abandoned = async {
        if streaming.is_some() && transport.write_now().transpose().is_err() {
            transport.end_of_input = true;
        }
        transport.has_input().await;
        Box::pin(async {
            let mut patience = pin!(tokio::time::sleep_until((started + PATIENCE).into()));
            if streaming.is_some_and(Session::is_undisturbed) {
                select(pin!(transport.read_ahead()), patience.as_mut()).await;
            }
            patience.await;
            transport.disconnected().await;
        })
        .await;
    };
    match select(pin!(execution), pin!(abandoned)).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

impl Client {
    async fn run_offloaded(&mut self) -> io::Result<Exit> {
        self.transport.parser.is_offloaded = true;
        self.process_input().await?;
        let exit = self.run().await;
        self.transport.parser.is_offloaded = false;
        exit
    }

    async fn run(&mut self) -> io::Result<Exit> {
        let mut stopping = self.session.node.stopping();
        let mut stop = pin!(stopping.wait_for(|stopping| *stopping));
        loop {
            // Send what is ready, and decide whether the connection stays on this thread.
            self.transport.write_now().transpose()?;
            self.publish_progress(self.journal.last_name);
            if !self.check_limits() && !self.transport.wait_for_input_memory().await {
                self.fail(&NO_MEMORY);
            }
            if !self.session.closing && self.has_large_request() != self.transport.parser.is_offloaded {
                return Ok(Exit::ChangeThread);
            }
            if self.session.closing || self.transport.end_of_input {
                return Ok(Exit::Close);
            }

            // Wait for input, a message or the end of the node.
            let is_mid_request = !self.transport.parser.buffer.is_empty();
            let max_read = match self.session.caller {
                None => ANONYMOUS_READ_BYTES,
                // The connection keeps what it has read if it then has to wait for memory.
                Some(_) if is_mid_request && !pools::REQUESTS.is_idle() => UNCHARGED_BYTES as u64,
                Some(_) => u64::MAX,
            };
            let inbox = self.accepts_pushes().then_some(&*self.listing.inbox);
            tokio::select! {
                biased;
                // This comes first, because a client may always have input. Requests that have arrived are
                // still answered.
                _ = async { stop.as_mut().await.is_ok() } => {
                    self.transport.parser.buffer.reserve(UNCHARGED_BYTES);
                    self.transport.read_now();
                    return self.process_input().await.map(|()| Exit::Close);
                }
                arrived = self.transport.transfer(max_read) => {
                    if arrived? {
                        self.process_input().await?;
                    }
                }
                () = next_delivery(self.subscriber.as_deref()) => self.process_input().await?,
                () = next_invalidation(inbox) => self.process_input().await?,
                // The `async` block delays creating the timer until the branch is enabled.
                () = async { tokio::time::sleep(REQUEST_TIMEOUT).await }, if is_mid_request => {
                    self.fail(&CommandError::new("ERR Protocol error: timed out waiting for the rest of the request"));
                }
            }
        }
    }

    /// Updates the client's line in `CLIENT LIST`, as does [`Client::publish_settings`].
    fn publish_progress(&self, command: &'static str) {
        *self.listing.progress.lock() = Progress {
            command,
            commands: self.requests,
            active_at: self.active_at,
            queued: self.transaction.queued(),
            input: self.transport.parser.buffer.len(),
            input_capacity: self.transport.parser.buffer.capacity(),
            arguments: self.transport.pending_request_bytes,
            output: self.transport.unsent(),
        };
    }

    fn publish_settings(&self) {
        let session = &self.session;
        let subscriber = self.subscriber.as_deref();
        *self.listing.settings.lock() = Settings {
            tenant: session.tenant(),
            own_database: session.caller.as_ref().and_then(Caller::database_id),
            token_name: session.connection.token_name(),
            name: Arc::clone(&session.name),
            library: session.library.clone(),
            database: session.database,
            resp3: session.resp3,
            subscriptions: subscriber.map(Subscriber::counts).unwrap_or_default(),
            is_monitor: subscriber.is_some_and(Subscriber::is_monitor),
            is_blocked: false,
            redirect: session.tracking.as_ref().map(|tracking| tracking.redirect.unwrap_or(0)),
        };
    }

    fn has_large_request(&self) -> bool {
        self.transport.parser.is_large || self.transaction.is_large()
    }

    /// Updates the connection's permit to match its authentication state, and charges its buffers to the
    /// memory budgets. Returns `false` if it has to wait for memory.
    fn check_limits(&mut self) -> bool {
        let Client { session, transport, .. } = self;
        if session.closing {
            return true;
        }
        if !session.connection.is_admitted() && !session.token.is_empty() {
            // The token was revoked, and may have been restored since.
            session.set_caller(session.node.authenticate(&session.token));
        }
        if let Some(caller) = &session.caller {
            transport.traffic = 0;
            if session.connection.admit_client(caller.tenant()).is_err() {
                session.node.metrics.redis_connections_rejected.fetch_add(1, Ordering::Relaxed);
                self.fail(&NO_PERMIT);
                return true;
            }
        } else {
            // The client is no longer authenticated after `RESET`, or after its token is revoked.
            if session.connection.is_admitted() {
                session.connection.demote();
                transport.traffic = 0;
            }
            if transport.traffic + transport.unsent() + transport.parser.buffer.len() > MAX_ANONYMOUS_TRAFFIC
            {
                self.fail(
                    &CommandError::new("NOAUTH too much traffic before authentication; send AUTH first")
                        .with_kind(CommandErrorKind::Unauthorized),
                );
                return true;
            }
        }
        transport.trim();
        transport.read_ahead_bytes = 0;
        transport.charge_output();
        transport.charge_input()
    }

    /// Closes the connection with an error.
    fn fail(&mut self, error: &CommandError) {
        journal::record_rejection(&self.session, &[], error);
        self.transport.write_error(&error.text());
        self.session.closing = true;
    }

    /// Looks up the token again, because changes to the tokens also affect open connections.
    fn refresh_caller(&mut self) {
        self.session.set_caller(self.session.node.authenticate(&self.session.token));
        self.transport.set_caller(self.session.caller.as_ref());
    }

    /// Delivers pending messages, and executes all complete requests in the input buffer.
    ///
    /// Most requests are not executed one by one. They are collected in the *pipeline*, which is executed
    /// when it is full or when no more input has arrived, so that its writes share one commit.
    async fn process_input(&mut self) -> io::Result<()> {
        if self.session.node.is_cut_off() {
            return Err(self.transport.hang_up());
        }
        self.refresh_caller();

        // What others have sent to this client precedes the replies to its next requests.
        if self.subscriber.is_some() {
            Box::pin(self.deliver_messages()).await?;
        }
        if self.listing.inbox.is_pending() {
            Box::pin(self.deliver_invalidations()).await?;
        }

        // Parse and process one request after another, until the input ends.
        let before = self.requests;
        let mut arguments = std::mem::take(&mut self.spare_arguments);
        while !self.session.closing {
            if self.transaction.is_large() && !self.transport.parser.is_offloaded {
                self.execute_pipeline(true).await?;
                break;
            }
            let is_anonymous = self.session.caller.is_none() && self.session.token.is_empty();
            let parsed = self.transport.parser.next(is_anonymous, &mut arguments);
            if self.transport.parser.skipped_bytes > 0 {
                self.account_for_skipped_input().await;
            }
            match parsed {
                Ok(true) => self.process_request(&mut arguments, self.requests == before).await?,
                // A commit is far slower than a read, so the requests that have arrived join the pipeline first.
                Ok(false) if !self.pipeline.is_empty() => {
                    self.read_on_or_execute(self.requests - before).await?
                }
                Ok(false) => {
                    if self.burst.is_none() || !self.continue_burst() {
                        break;
                    }
                }
                Err(error) => {
                    self.execute_pipeline(true).await?;
                    self.fail(&error);
                }
            }
        }
        if arguments.is_empty() && arguments.capacity() <= IDLE_ARGUMENTS {
            self.spare_arguments = arguments;
        }
        // A client must not find the old value in its cache after its own write.
        if self.tracking.is_some() && self.pipeline.is_empty() {
            Box::pin(self.deliver_invalidations()).await?;
        }
        Ok(())
    }

    /// Adds a request to the pipeline, or answers it. Leaves `arguments` empty. `is_first` says whether it is
    /// the first request of this input.
    async fn process_request(&mut self, arguments: &mut Arguments, is_first: bool) -> io::Result<()> {
        if pause::may_be_active() {
            Box::pin(self.wait_while_paused(arguments)).await?;
        }
        // The token may have changed while the previous request was executing.
        if !is_first && self.pipeline.is_empty() {
            self.refresh_caller();
        }
        self.requests += 1;

        // `CLIENT REPLY SKIP` and `CLIENT CACHING` apply to the command after them, which may be this one.
        let mode = self.session.reply_mode;
        if mode == ReplyMode::SkipNext {
            self.session.reply_mode = ReplyMode::Skipping;
        }
        let overrode_caching = self.session.overrides_caching;

        // Add the request to the pipeline. One that cannot join it is answered now, after those before it.
        let size = size_of_request(arguments);
        match self.look_up(arguments, size) {
            Ok(spec) => {
                let call = self.transaction.call(&self.session, spec);
                if self.session.node.push.has_monitors() {
                    journal::feed_monitors(&self.session, call, arguments);
                }
                match self.enqueue(spec, arguments, size, true) {
                    Some(request) => Box::pin(self.handle(request, call, std::mem::take(arguments))).await?,
                    None => self.journal.push(call, arguments),
                }
            }
            Err(error) => Box::pin(self.reject(std::mem::take(arguments), error)).await?,
        }
        self.end_settings_for_one_command(overrode_caching);
        arguments.clear();
        arguments.shrink_to(MAX_RETAINED_ARGUMENTS);

        // Execute the pipeline if it is full, or if the reply must be omitted.
        if mode != ReplyMode::On || self.pipeline.is_full(self.transport.pending_request_bytes) {
            self.execute_pipeline(mode == ReplyMode::On).await?;
            // The client can use these replies while the next pipeline commits. One that caches values must get its
            // invalidations first.
            if self.tracking.is_none() {
                self.transport.write_now().transpose()?;
            }
        }
        if self.requests.is_multiple_of(REQUESTS_PER_TURN) {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Ends `CLIENT REPLY SKIP` and `CLIENT CACHING` after the command that they applied to. A transaction
    /// counts as one command.
    #[inline]
    fn end_settings_for_one_command(&mut self, overrode_caching: bool) {
        if overrode_caching && !self.transaction.is_open() {
            let keeps_override =
                self.last_command.is_some_and(|spec| spec.has(Behavior::KeepsCachingOverride));
            self.session.overrides_caching &= keeps_override;
        }
        if self.session.reply_mode == ReplyMode::Skipping {
            self.session.reply_mode = ReplyMode::On;
        }
    }

    /// Reads more requests into the pipeline if they have arrived, and otherwise executes it. `processed` is
    /// the number of requests since the input began, some of which may have been answered.
    async fn read_on_or_execute(&mut self, processed: u64) -> io::Result<()> {
        let has_answered = processed > self.journal.unrecorded() as u64;
        let may_read = self.transport.has_input_now().await && self.may_read_on(has_answered);
        if has_answered {
            self.publish_progress(self.journal.last_name);
        }
        if !may_read || !self.transport.read_now() {
            self.execute_pipeline_until_input(has_answered).await?;
        }
        Ok(())
    }

    /// Makes input that was no request count toward the limits. It shares buffers with the arguments of the
    /// pipeline, which keep it in memory.
    async fn account_for_skipped_input(&mut self) {
        let bytes = std::mem::take(&mut self.transport.parser.skipped_bytes);
        if !self.pipeline.is_empty() {
            self.transport.pending_request_bytes += bytes;
        }
        if bytes >= SKIPPED_BYTES_PER_TURN {
            tokio::task::yield_now().await;
        }
    }

    /// Returns whether [`Client::process_input`] may read more input. A client can keep it reading for ever, so this is
    /// `false` whenever [`Client::run`] has something to do. `has_answered` says whether this call has written a reply.
    fn may_read_on(&mut self, has_answered: bool) -> bool {
        if self.transport.end_of_input || has_answered && self.must_return_soon() || self.has_large_request()
        {
            return false;
        }
        let bytes = self.transport.pending_request_bytes + self.transport.parser.buffer.len();
        !self.pipeline.is_full(bytes) && self.session.is_undisturbed() && self.transport.charge_input()
    }

    /// Returns whether the connection gets pushes or is offloaded. Pushes are delivered, and the thread is
    /// changed, only between two calls of [`Client::process_input`].
    fn must_return_soon(&self) -> bool {
        let has_pushes =
            self.subscriber.is_some() || self.tracking.is_some() || self.listing.inbox.is_pending();
        has_pushes || self.transport.parser.is_offloaded
    }

    /// Adds a request to the pipeline, or returns it if it has to wait for the pipeline or must run alone. If
    /// `may_fetch` is set, that includes a request for a script that this node lacks.
    #[inline(always)]
    fn enqueue(
        &mut self,
        spec: &'static Spec,
        arguments: &Arguments,
        size: usize,
        may_fetch: bool,
    ) -> Option<Request> {
        let lacks_script =
            |session: &Session| may_fetch && commands::lacks_script(spec, &session.args(arguments));

        if self.session.port == Port::Cluster
            && let Err(error) = self.check_slot(spec, arguments)
        {
            self.transport.pending_request_bytes += size;
            self.pipeline.push(PendingReply::Ready(Reply::Error(error)));
            return None;
        }

        // Inside `MULTI`, the command only joins the queue.
        if self.transaction.queues(spec) {
            if lacks_script(&self.session) {
                return Some(Request::UnknownScript);
            }
            let queued = self.transaction.enqueue(&self.session, spec, arguments);
            self.pipeline.push(PendingReply::Ready(queued.unwrap_or_else(Reply::Error)));
            return None;
        }

        // Turn the request into a transaction. Those that have none, or must run alone, return here.
        let (transaction, pending) = match spec.handler {
            Handler::Data(parse) => match parse(&self.session.args(arguments)) {
                Err(_) if lacks_script(&self.session) => return Some(Request::UnknownScript),
                Err(error) => return Some(Request::Invalid(error)),
                Ok(Command::Publish(message)) => {
                    self.transport.pending_request_bytes += size;
                    self.pipeline.push(PendingReply::Publish(message));
                    return None;
                }
                Ok(command) if command.block_timeout_ms().is_some() => {
                    self.track_reads([(spec, &command)]);
                    if !self.may_attempt(&command) {
                        return Some(Request::Blocking(command));
                    }
                    self.pipeline.has_attempts = true;
                    (Transaction::attempt(command), PendingReply::Command)
                }
                Ok(command) if size > CHUNK_SIZE && large_set(&command).is_some() => {
                    return Some(Request::Upload(command));
                }
                Ok(command) => {
                    if self.tracking.is_some() {
                        self.track_reads([(spec, &command)]);
                    }
                    (Transaction::single(command), PendingReply::Command)
                }
            },
            Handler::Control(Control::Multi) => {
                self.pipeline.push(PendingReply::Ready(self.transaction.open().unwrap_or_else(Reply::Error)));
                return None;
            }
            Handler::Control(control) => {
                if control == Control::Exec && self.tracking.is_some() {
                    let queued = self.transaction.queued_commands(&self.session);
                    self.track_reads(queued.iter().map(|(spec, command)| (*spec, command)));
                }
                let Some(block) = self.transaction.take_plain(&self.session, control) else {
                    return Some(Request::Local(spec));
                };
                self.transport.pending_request_bytes += block.bytes;
                (block.transaction, PendingReply::Exec(Box::new(block.replies)))
            }
            _ => {
                if self.answer_in_pipeline(spec, arguments, size) {
                    return None;
                }
                return Some(Request::Local(spec));
            }
        };

        // Add the transaction, unless its messages could overtake earlier ones.
        if !self.pipeline.accepts(&transaction) {
            return Some(Request::NextPipeline(Box::new((transaction, pending))));
        }
        self.transport.pending_request_bytes += size + self.pipeline.sources.add(&transaction);
        match self.tracking {
            Some(_) => self.push_tracked(transaction, pending),
            None => self.pipeline.push_transaction(transaction, pending),
        }
        None
    }

    /// Answers a command that does not depend on the earlier ones, so that it need not wait for their commit. Returns
    /// `false` for any other command.
    #[inline(never)]
    fn answer_in_pipeline(&mut self, spec: &'static Spec, arguments: &Arguments, size: usize) -> bool {
        let is_plain = self.subscriber.is_none() && self.tracking.is_none() && size <= UNCHARGED_BYTES;
        if !spec.has(Behavior::JoinsPipeline)
            || !is_plain
            || self.pipeline.is_empty()
            || self.pipeline.has_attempts
        {
            return false;
        }
        let Some(reply) = commands::execute_locally(&mut self.session, spec, arguments).now_or_never() else {
            return false;
        };
        self.transport.pending_request_bytes += size;
        self.pipeline.push(PendingReply::Ready(reply.unwrap_or_else(Reply::Error)));
        self.listing.settings.lock().database = self.session.database;
        true
    }

    /// Executes the pipeline, and then answers a request that is unknown, forbidden or has the wrong size.
    async fn reject(&mut self, arguments: Arguments, error: CommandError) -> io::Result<()> {
        self.transaction.reject(&arguments[0]);
        journal::record_rejection(&self.session, &arguments, &error);
        drop(arguments);
        self.execute_pipeline(true).await?;
        self.send_reply(Reply::Error(error)).await
    }

    async fn send_reply(&mut self, reply: Reply) -> io::Result<()> {
        // `CLIENT REPLY OFF` and `SKIP` get no reply themselves, whereas `ON` does.
        if self.session.reply_mode == ReplyMode::On {
            self.transport.pending_reply_bytes = reply.size();
            self.transport.write_reply(reply, self.session.resp3, self.session.caller.as_ref()).await?;
            self.transport.pending_reply_bytes = 0;
        }
        Ok(())
    }

    /// Executes the pipeline, and then a request that could not join it.
    async fn handle(&mut self, request: Request, call: Call, mut arguments: Arguments) -> io::Result<()> {
        if !self.pipeline.is_empty() {
            self.execute_pipeline(true).await?;
            self.session.check_token_unchanged()?;
        }

        // Charge the memory of the request, which may have to wait.
        self.transport.pending_request_bytes = match &request {
            Request::NextPipeline(next) => self.pipeline.sources.size_of(&next.0),
            _ => size_of_request(&arguments),
        };
        if self.transport.pending_request_bytes > UNCHARGED_BYTES
            && !self.transport.wait_for_input_memory().await
        {
            self.fail(&NO_MEMORY);
            return Ok(());
        }

        // Execute it. Some requests start the next pipeline instead, or send their own replies.
        let mut started = Instant::now();
        let mut cost = Cost::default();
        self.active_at = Some(started);
        self.publish_progress(commands::full_name(call.spec, &arguments));
        let reply = match request {
            Request::NextPipeline(next) => {
                self.push_tracked(next.0, next.1);
                self.journal.push(call, &mut arguments);
                return Ok(());
            }
            Request::UnknownScript => {
                commands::fetch_script(&self.session, &self.session.args(&arguments)).await;
                self.transport.pending_request_bytes = 0;
                let Some(request) = self.enqueue(call.spec, &arguments, size_of_request(&arguments), false)
                else {
                    self.journal.push(call, &mut arguments);
                    return Ok(());
                };
                return Box::pin(self.handle(request, call, arguments)).await;
            }
            Request::Invalid(error) => Err(error),
            Request::Blocking(command) => {
                let Some(reply) = Box::pin(self.block(command)).await? else { return Ok(()) };
                // Exclude the time spent blocked from the latency metric.
                started = Instant::now();
                Ok(reply)
            }
            Request::Upload(command) => metered(&mut cost, Box::pin(self.upload(&command)).as_mut()).await,
            Request::Local(spec) => {
                if let Handler::Subscription(change) = spec.handler
                    && !self.transaction.is_open()
                {
                    let error = Box::pin(self.change_subscriptions(spec.name, change, &arguments)).await?;
                    self.journal.record_single(
                        &self.session,
                        (call, arguments),
                        (started.elapsed(), &cost),
                        error.as_ref(),
                    );
                    self.publish_settings();
                    self.transport.pending_request_bytes = 0;
                    return Ok(());
                }
                if spec.has(Behavior::AwaitsInvalidations)
                    && self.tracking.is_some()
                    && let Some(caller) = &self.session.caller
                {
                    self.session.node.push.await_invalidations(caller).await;
                    self.deliver_invalidations().await?;
                }
                let changes_tracking = spec.is_exec() && self.transaction.changes_tracking();
                let reply = metered(&mut cost, pin!(self.execute(spec, &arguments))).await;
                let updated = self.update_tracking().await;
                if changes_tracking {
                    self.flush_cache();
                }
                updated.and(reply)
            }
        };

        // Record it, and reply.
        let reply = reply.unwrap_or_else(Reply::Error);
        let error = error_of(&reply, call.spec.is_exec());
        self.journal.record_single(&self.session, (call, arguments), (started.elapsed(), &cost), error);
        if error.is_some_and(|error| self.session.hangs_up_instead_of(error)) {
            return Err(self.transport.hang_up());
        }
        self.publish_settings();
        self.transport.pending_request_bytes = 0;
        self.send_reply(reply).await?;
        if started.elapsed() > YIELD_AFTER {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Finds the command of a request, and checks that the client may send it.
    #[inline(always)]
    fn look_up(&mut self, arguments: &Arguments, size: usize) -> Result<&'static Spec, CommandError> {
        // Find the row. A client that has not authenticated does not learn whether there is one.
        let repeated =
            self.last_command.filter(|spec| spec.name.as_bytes().eq_ignore_ascii_case(&arguments[0]));
        let spec = repeated.or_else(|| commands::find(&arguments[0]));
        self.last_command = spec;
        if self.session.caller.is_none() && !spec.is_some_and(|spec| spec.allows_anonymous) {
            return Err(NO_AUTH);
        }
        let Some(spec) = spec else {
            // A `POST` or `Host:` line indicates that a web page is sending an HTTP request to this port.
            let name = &arguments[0];
            self.session.closing |= name.eq_ignore_ascii_case(b"host:") || name.eq_ignore_ascii_case(b"post");
            let rest = arguments[1..].iter().take(20).map(|argument| format!("'{}' ", excerpt(argument)));
            let name = excerpt(name);
            let rest = rest.collect::<String>();
            return Err(format!("ERR unknown command '{name}', with args beginning with: {rest}").into());
        };
        let spec = commands::for_subcommand(spec, arguments);

        // Check the request against the row, the mode of the connection, the token and the state of the node.
        if !spec.accepts(arguments.len()) {
            return Err(wrong_arity(spec.name));
        }
        if self.subscriber.is_some() {
            self.check_subscribed_mode(spec)?;
        }
        if let Some(caller) = &self.session.caller {
            // Checked before parsing, which allocates for each argument. The router checks the exact limits.
            if size > UNCHARGED_BYTES {
                let bytes = if spec.may_upload { 0 } else { size - arguments.len() * size_of::<Bytes>() };
                let limits = self.session.node.router.request_limits();
                limits.check_arguments(arguments.len(), bytes).map_err(|error| from_error(&error))?;
            }
            caller.check_role(spec.role).map_err(|error| from_error(&error))?;
        }
        if let (Err(error), Handler::Data(_) | Handler::Keyspace(_) | Handler::Libraries) =
            (self.session.node.check_opened(), spec.handler)
        {
            return Err(from_error(&error));
        }
        if self.session.lacks_database && spec.needs_database() {
            self.session.check_selected()?;
        }
        Ok(spec)
    }

    /// Executes a request that is not part of a pipeline.
    async fn execute(&mut self, spec: &'static Spec, arguments: &Arguments) -> Result<Reply, CommandError> {
        if spec.has(Behavior::MayChooseRole) {
            Box::pin(self.choose_role(arguments)).await;
        }
        if spec.has(Behavior::AwaitsReplicas) {
            return Box::pin(self.await_replicas(arguments)).await;
        }
        if spec.has(Behavior::ResetsConnection) {
            self.transaction = TransactionState::default();
            self.subscriber = None;
        }
        if spec.has(Behavior::PongsWhileSubscribed) && arguments.len() <= 2 && self.is_subscribed_mode() {
            let text = arguments.get(1).cloned().unwrap_or_default();
            return Ok(Reply::Array(vec![Reply::Bytes("pong".into()), Reply::Bytes(text.into())]));
        }
        match spec.handler {
            Handler::Control(control) => {
                let execution = Box::pin(self.transaction.control(&mut self.session, control, arguments));
                let reply = unless_abandoned(execution, &mut self.transport, Instant::now(), None).await;
                self.session.closing |= reply.is_none();
                reply.unwrap_or(Err(ABANDONED))
            }
            Handler::Monitor => self.monitor(),
            Handler::Sync => {
                Box::pin(self.sync()).await?;
                // The file was the reply.
                self.session.reply_mode = ReplyMode::Off;
                Ok(Reply::Ok)
            }
            _ => commands::execute_locally(&mut self.session, spec, arguments).await,
        }
    }

    /// Stores the value of a large `SET` chunk by chunk.
    async fn upload(&self, command: &Command) -> Result<Reply, CommandError> {
        let set = large_set(command).ok_or(SYNTAX)?;
        let put = Put {
            key: set.key,
            content_type: String::new(),
            ttl: set.ttl,
            condition: set.condition,
            id: None,
        };
        let length = set.value.len() as u64;
        let router = &self.session.node.router;
        let options = self.session.options();

        // A flush discards the chunks so far. In Redis, the `SET` would follow that flush.
        const MAX_RETRY_TIME: Duration = Duration::from_secs(60);
        let began = Instant::now();
        let reply = loop {
            let body = futures_util::stream::iter([Ok(set.value.0.clone())]);
            match router.upload(self.session.caller()?, put.clone(), Some(length), body, options).await {
                Ok((reply, _)) => break reply,
                Err(error) if is_discarded(&error) && began.elapsed() < MAX_RETRY_TIME => {}
                Err(error) => return Err(from_error(&error)),
            }
        };
        Ok(match command {
            Command::String(StringCommand::Set(_)) => reply,
            _ => Reply::from_bool(matches!(reply, Reply::Stored { .. })),
        })
    }
}

/// Returns whether an upload has failed because its chunks were discarded, and not because its group is unavailable.
fn is_discarded(error: &Error) -> bool {
    error.code() == ErrorCode::Interrupted && error.stated_outcome() == Some(ErrorOutcome::NothingWritten)
}

/// Returns `command` as a `SET` if it stores a single multi-chunk value and can be executed as an upload.
fn large_set(command: &Command) -> Option<Set> {
    match command {
        Command::String(StringCommand::Set(set @ Set { get: false, if_value: None, .. }))
            if set.value.len() > CHUNK_SIZE =>
        {
            Some(set.clone())
        }
        Command::String(StringCommand::SetManyIfAbsent(pairs)) => match &pairs[..] {
            [(key, value)] if value.len() > CHUNK_SIZE => {
                Some(Set { condition: Condition::Absent, ..Set::new(key.clone(), value.clone()) })
            }
            _ => None,
        },
        _ => None,
    }
}
