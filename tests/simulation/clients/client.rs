//! Simulated clients. Each runs one pipeline at a time through the production [`Dispatcher`], and records the
//! results in the history.
//!
//! A client also models the node that it is connected to: either a worker, or a node without a replica, such as a
//! master. Its view of the cluster is refreshed only occasionally.

use crate::checks::collection_model::is_timeout;
use crate::checks::history::{History, Pipeline};
use crate::clients::keys::{self, KEY_COUNT};
use crate::clients::upload::Upload;
use crate::clients::workload::{Generator, LARGE_VALUE_SIZE};
use crate::cluster::confirmation::Forwarded;
use crate::cluster::instrumented::{Instrumented, TaggedRequest};
use crate::cluster::node::{Nodes, at};
use crate::cluster::worker::Incoming;
use crate::faults::injected_bugs::Bug;
use crate::system::{Endpoint, MS, SECOND, System};
use crate::world::{Caller, Response, World};
use catstore::internals::access::Databases;
use catstore::internals::access::{self, Role};
use catstore::internals::cluster::membership::{index_of, raft_id};
use catstore::internals::kv::{
    Atomicity, Command, Expected, InternalCommand, KeyCommand, KeyspaceCommand, Outcome, Precondition, Reply,
    Stop, StringCommand, Transaction,
};
use catstore::internals::replica::raft::envelope::MASTERS;
use catstore::internals::replica::{Leader, TermAnswer};
use catstore::internals::router::{
    Action, Attempt, AttemptId, AttemptResult, Destination, DispatchOptions, Dispatcher, Doubts, LocalMember,
    PeerHints, PortionLimits, Routes, Sessions, WorkerIdentity,
};
use catstore_client::api::{ClusterView, RaftRole};
use catstore_client::error::{Error, ErrorCode};
use std::collections::BTreeMap;
use std::time::Duration;

pub struct Client {
    number: u64,
    view: ClusterView,
    hints: PeerHints,
    sessions: Sessions,
    doubts: Doubts,
    /// Whether the view should be refreshed before the next step.
    needs_route_refresh: bool,
    running: Option<Running>,
    /// The next step of a task that consists of several pipelines.
    follow_up: Option<Task>,
    last_attempt: u64,
    /// The last version seen of each key.
    versions: [Option<u64>; KEY_COUNT],
    /// The last transaction with a request ID and its outcome, kept for a replay.
    replayable: Option<(Transaction, Outcome)>,
    /// Sequence number of the latest request in the client's session.
    session: u64,
    /// Mean delay between pipelines, in milliseconds.
    delay: u64,
    /// End time and target worker of a burst. During a burst the client sends requests rapidly: all reads and
    /// half of the writes go through the target.
    pub burst: (u64, u64),
    /// The client starts no new writes before this time.
    pub read_only_until: u64,
    /// Number of finished pipelines.
    pub done: u64,
    /// Transactions to replay, with the outcomes they must have.
    pub replays: Vec<(Transaction, Outcome)>,
    /// Time of the last successful transaction.
    last_completed: u64,
    /// [`Bug::AnswerReused`]: what each member answered for the previous message.
    last_answers: BTreeMap<u64, TermAnswer>,
}

/// A pipeline to run.
struct Task {
    transactions: Vec<Transaction>,
    purpose: Purpose,
    /// The group to address, if the commands have no keys.
    group: Option<u32>,
}

/// What to do with the results of a [`Task`].
enum Purpose {
    /// Record the results in the history.
    Record,
    /// Like `Record`, but for a blocking command.
    Block,
    /// Discard the results.
    Ignore,
    StaleRead,
    /// Check that the outcome matches the outcome of the original request.
    Replay(Outcome),
    /// Use the results as the preconditions of this transaction.
    Watch(Transaction),
    /// Continue the upload if its chunks were stored.
    Chunks(Box<Upload>),
    /// Record the results as if this equivalent transaction had produced them.
    FinishUpload(Transaction),
}

impl Task {
    fn new(transaction: Transaction, purpose: Purpose) -> Task {
        Task { transactions: vec![transaction], purpose, group: None }
    }

    fn single(command: impl Into<Command>) -> Task {
        Task::new(Transaction::single(command), Purpose::Record)
    }
}

/// A pipeline in progress.
struct Running {
    pipeline: Pipeline,
    purpose: Purpose,
    dispatcher: Dispatcher,
    /// The worker that routes the pipeline, if any.
    host: Option<u64>,
    /// The outstanding attempts by their number.
    attempts: BTreeMap<u64, AttemptId>,
    /// Whether an attempt ended without a reply.
    has_lost_attempt: bool,
    /// Whether the last attempt checks the keys of a read that spans groups.
    is_checking: bool,
    /// Whether the last attempt went to the replica of `host`.
    is_local: bool,
}

impl World {
    /// Starts a client's next pipeline, or continues the current one.
    pub fn run_client(&mut self, number: u64) {
        let World { sys, masters, workers, clients, history, .. } = self;
        let client = &mut clients[number as usize];
        if (client.needs_route_refresh && sys.one_in(3)) || sys.one_in(40) {
            let master = sys.pick(&masters.member_ids(MASTERS)).and_then(|master| masters.process(master));
            if let Some((_, process)) = master {
                client.needs_route_refresh = false;
                if process.live.published.version() > client.view.version() {
                    client.view = process.live.published.view();
                    crate::scenarios::routes::tamper_with_view(sys.bug, &mut client.view);
                }
            }
        }
        if client.running.is_none() {
            let task = client.follow_up.take().unwrap_or_else(|| client.choose_task(sys, history, workers));
            client.start(sys, history, workers, task);
        }
        client.poll(sys, history, workers);
    }

    /// Completes an attempt, unless it has already timed out. `None` means that no reply arrived in time.
    pub fn on_attempt_response(&mut self, number: u64, attempt: u64, response: Option<Response>) {
        let Some(running) = &mut self.clients[number as usize].running else { return };
        let Some(id) = running.attempts.remove(&attempt) else { return };
        if response.is_none() {
            running.lose_attempt(&mut self.sys, number, attempt);
        }
        let result = match response {
            None => AttemptResult::NoReply(Error::new(ErrorCode::Unreachable, "timed out")),
            Some(Response::Executed { response, relayed_to }) => {
                match response.stop {
                    Some(Stop::NotOwner { .. }) => self.sys.count("request sent to wrong group"),
                    Some(Stop::Yield) => self.sys.count("pipeline yielded"),
                    Some(Stop::Blocked { .. }) => self.sys.count("blocking command renewed"),
                    Some(Stop::Retry(_) | Stop::Throttled) => {
                        self.sys.count("request deferred by a migration")
                    }
                    Some(Stop::Whole) | None => {}
                }
                if let [Ok(Outcome::PreconditionFailed { .. }), ..] = response.results[..]
                    && running.is_checking
                {
                    self.sys.count("spread read repeated");
                }
                AttemptResult::Executed { response, leader: relayed_to.and_then(index_of) }
            }
            Some(Response::Rejected(error, leader)) => match error.code() {
                ErrorCode::NotLeader => AttemptResult::NotLeader { leader: leader.and_then(index_of) },
                ErrorCode::Unreachable => AttemptResult::NotSent(error),
                _ => AttemptResult::Failed(error),
            },
            Some(Response::Topology(_)) => unreachable!("clients contact only workers"),
        };
        running.dispatcher.complete(id, result);
        self.run_client(number);
    }

    /// Interrupts a blocking command, as `CLIENT UNBLOCK` does.
    fn interrupt(&mut self, number: u64, pipeline: u64) {
        let running = self.clients[number as usize].running.as_mut();
        let Some(running) = running.filter(|running| running.pipeline.id == pipeline) else { return };
        // Without an outstanding attempt, the client is asleep and must not be run a second time.
        let Some((attempt, _)) = running.attempts.pop_first() else {
            return self.sys.after(50 * MS, move |world| world.interrupt(number, pipeline));
        };
        self.sys.count("blocking command interrupted");
        running.lose_attempt(&mut self.sys, number, attempt);
        running.dispatcher.interrupt();
        self.run_client(number);
    }
}

impl Running {
    /// Gives up on an attempt. That cancels a local one. If a remote one is parked, the worker may or may not
    /// learn of the cancellation.
    fn lose_attempt(&mut self, sys: &mut System, client: u64, attempt: u64) {
        self.has_lost_attempt = true;
        if self.is_local || matches!(self.purpose, Purpose::Block) && sys.one_in(2) {
            sys.cancelled.insert((client, attempt));
        }
    }
}

impl Client {
    /// Creates a client that waits `delay` milliseconds between pipelines on average.
    pub fn new(number: u64, delay: u64) -> Client {
        Client {
            number,
            view: ClusterView::default(),
            hints: PeerHints::default(),
            sessions: Sessions::new(number + 1),
            doubts: Doubts::default(),
            needs_route_refresh: true,
            running: None,
            follow_up: None,
            last_attempt: 0,
            versions: [None; KEY_COUNT],
            replayable: None,
            session: 0,
            delay,
            burst: (0, 0),
            read_only_until: 0,
            done: 0,
            replays: Vec::new(),
            last_completed: 0,
            last_answers: BTreeMap::new(),
        }
    }

    /// Checks that the client completed a transaction recently and has replayed all of its requests.
    pub fn check_liveness(&self, now: u64) -> Result<(), String> {
        let idle_ms = (now - self.last_completed) / MS;
        let pending = self.replays.len();
        if idle_ms > 10_000 || pending > 0 {
            Err(format!(
                "client {} last completed an operation {idle_ms} ms ago; {pending} replays are pending",
                self.number
            ))
        } else {
            Ok(())
        }
    }

    /// Adds the pipeline in progress to the history, at the end of a run.
    pub fn abandon(&mut self, history: &mut History) {
        if let Some(Running {
            pipeline,
            purpose: Purpose::Record | Purpose::Block | Purpose::FinishUpload(_),
            ..
        }) = self.running.take()
        {
            history.pipelines.push(pipeline);
        }
    }

    fn is_in_burst(&self, sys: &System) -> bool {
        self.burst.0 > sys.now
    }

    fn choose_task(
        &mut self,
        sys: &mut System,
        history: &mut History,
        workers: &Nodes<Instrumented>,
    ) -> Task {
        let in_burst = self.is_in_burst(sys);
        let is_read_only = self.read_only_until > sys.now;
        let mut replay = self.replays.pop();
        if replay.is_none() && self.replayable.is_some() && sys.one_in(20) {
            replay = self.replayable.take();
        }
        if let Some((transaction, outcome)) = replay {
            return Task::new(transaction, Purpose::Replay(outcome));
        }
        let group = sys.pick(&workers.groups());
        let versions = self.versions;
        let mut generator = Generator::new(sys, history, &versions);
        let choice = generator.sys.between(0, 599);
        if is_read_only {
            return if choice >= 400 {
                Task::single(generator.collection_read())
            } else {
                Task::single(generator.read())
            };
        }
        if in_burst && self.number.is_multiple_of(2) {
            return if choice < 150 {
                Task::single(generator.failing_write())
            } else {
                Task::single(generator.read())
            };
        }
        if in_burst {
            let write = Transaction::single(generator.write());
            return Task::new(self.with_random_id(sys, history, write), Purpose::Record);
        }
        let write = match choice {
            0..=119 => return Task::single(generator.read()),
            120..=129 => {
                let reads = [generator.read(), generator.read()];
                return Task::new(Transaction::atomic(reads), Purpose::Record);
            }
            130..=144 => {
                return Task::new(
                    Transaction::single(StringCommand::Fetch(generator.key())),
                    Purpose::StaleRead,
                );
            }
            145..=164 => return Task { group, ..Task::single(generator.list()) },
            165..=189 => {
                let watch = Transaction::single(KeyCommand::Versions(generator.keys(1)));
                return Task::new(watch, Purpose::Watch(generator.multi()));
            }
            190..=234 => {
                let mut transactions = generator.pipeline(6);
                let with_ids = sys.one_in(5);
                for write in
                    transactions.iter_mut().filter(|transaction| with_ids && !transaction.is_read_only())
                {
                    write.id = Some(format!("{}-{}", self.number, history.next_id()));
                }
                return Task { transactions, purpose: Purpose::Record, group: None };
            }
            235..=269 => {
                let set = generator.set();
                let upload = Box::new(Upload::new(sys, set));
                return Task {
                    transactions: upload.chunks.clone(),
                    purpose: Purpose::Chunks(upload),
                    group: None,
                };
            }
            270 => {
                sys.count("clear");
                return Task { group, ..Task::single(KeyspaceCommand::Clear) };
            }
            305..=306 => {
                sys.count("flush");
                return Task { group, ..Task::single(KeyspaceCommand::flush(Databases::only(0))) };
            }
            271 => {
                let digest = InternalCommand::Digest { id: sys.random.next_u64(), members: vec![1, 2, 3] };
                return Task { group, ..Task::new(Transaction::single(digest), Purpose::Ignore) };
            }
            272..=304 => generator.multi(),
            400..=439 => return Task::single(generator.collection_read()),
            440..=459 => Transaction::single(generator.script()),
            460..=484 => return Task::new(Transaction::single(generator.blocking()), Purpose::Block),
            485.. => generator.collection_write(),
            _ => Transaction::single(generator.write()),
        };
        Task::new(self.with_random_id(sys, history, write), Purpose::Record)
    }

    /// Adds no ID, a unique ID, or a session ID. Only the latest request of a session can be replayed.
    fn with_random_id(
        &mut self,
        sys: &mut System,
        history: &mut History,
        transaction: Transaction,
    ) -> Transaction {
        let choice = sys.between(0, 3);
        if transaction.is_read_only() {
            return transaction;
        }
        let id = match choice {
            0 => format!("{}-{}", self.number, history.next_id()),
            1 => self.next_session_id(),
            _ => return transaction,
        };
        self.replayable = None;
        transaction.with_id(Some(id))
    }

    fn next_session_id(&mut self) -> String {
        self.session += 1;
        format!("{:032x}:{}", self.number + 1, self.session)
    }

    fn start(&mut self, sys: &mut System, history: &mut History, workers: &Nodes<Instrumented>, task: Task) {
        let Task { transactions, purpose, group } = task;
        let host = if self.is_in_burst(sys) {
            if self.number.is_multiple_of(2) || sys.one_in(2) { Some(self.burst.1) } else { None }
        } else if sys.one_in(2) {
            sys.pick(&workers.groups()).and_then(|group| sys.pick(&workers.member_ids(group)))
        } else {
            None
        };
        let is_impatient = sys.between(0, 3) == 0;
        let timeout_ms = if self.is_in_burst(sys) {
            sys.between(320, 450)
        } else if is_impatient {
            sys.between(320, 1000)
        } else {
            sys.between(1000, 4000)
        };
        let mut options = DispatchOptions::new(Duration::from_millis(timeout_ms));
        options.group = group;
        options.stale = matches!(purpose, Purpose::StaleRead);
        if sys.one_in(2) {
            let mut bytes = || sys.between(1, 2 * LARGE_VALUE_SIZE) as usize;
            let request_bytes = bytes();
            let reply_bytes = bytes();
            options.limits =
                PortionLimits { transactions: sys.between(1, 4) as usize, request_bytes, reply_bytes };
        }
        // Replays may come from any client, so all tokens belong to the same tenant.
        let caller = match group {
            Some(_) => access::Caller::admin(),
            None => access::Caller::with_role(Role::Write),
        };
        if sys.bug == Bug::DoubtForgotten {
            self.doubts = Doubts::default();
        }
        let mut dispatched = transactions.clone();
        if sys.bug == Bug::ReorderedPipeline && dispatched.len() > 1 {
            dispatched.swap(0, 1);
        }
        let pipeline = Pipeline {
            id: history.next_id(),
            client: self.number,
            invoked: sys.now,
            transactions,
            results: Vec::new(),
            equivalent: if let Purpose::FinishUpload(set) = &purpose { Some(set.clone()) } else { None },
        };
        let dispatcher = if let Purpose::Block = purpose {
            if dispatched[0].commands[0].block_timeout_ms() == Some(0) || sys.one_in(10) {
                let number = self.number;
                let id = pipeline.id;
                let delay = sys.between(0, SECOND);
                sys.after(delay, move |world| world.interrupt(number, id));
            }
            Dispatcher::blocking(caller, dispatched.remove(0), options)
        } else {
            Dispatcher::new(caller, dispatched, options)
        };
        let host = host.filter(|host| workers.process(*host).is_some());
        self.running = Some(Running {
            pipeline,
            purpose,
            dispatcher,
            host,
            attempts: BTreeMap::new(),
            has_lost_attempt: false,
            is_checking: false,
            is_local: false,
        });
    }

    /// Drives the dispatcher until it has to wait.
    fn poll(&mut self, sys: &mut System, history: &mut History, workers: &Nodes<Instrumented>) {
        let number = self.number;
        while let Some(running) = &mut self.running {
            let local = running.host.and_then(|host| local_member(workers, host));
            let routes = Routes {
                view: &self.view,
                local,
                hints: &self.hints,
                sessions: &self.sessions,
                doubts: &self.doubts,
            };
            let action = running.dispatcher.poll(Duration::from_micros(sys.now), &routes);
            self.needs_route_refresh |=
                running.dispatcher.take_needs_route_refresh() || self.view.slots.ranges().is_empty();
            match action {
                Action::Send(attempts) => {
                    return attempts.into_iter().for_each(|attempt| self.send(sys, workers, attempt));
                }
                Action::Wait => return,
                Action::Sleep(delay) => {
                    return sys.after(delay.as_micros() as u64, move |world| world.run_client(number));
                }
                Action::Deliver(results) => {
                    running.pipeline.results.extend(results.into_iter().map(|result| (sys.now, result)))
                }
                Action::Done => self.finish(sys, history),
            }
        }
        self.done += 1;
        let delay = if self.is_in_burst(sys) { 14 } else { self.delay };
        let is_slow_upload = self.follow_up.is_some() && sys.one_in(10);
        let delay = sys.between(0, if is_slow_upload { 2 * SECOND } else { 2 * delay * MS });
        sys.after(delay, move |world| world.run_client(number));
    }

    fn send(&mut self, sys: &mut System, workers: &Nodes<Instrumented>, attempt: Attempt) {
        let in_burst = self.is_in_burst(sys);
        let Some(running) = &mut self.running else { return };
        let Attempt { id, group, destination, mut request, relay, timeout, max_silence } = attempt;
        self.last_attempt += 1;
        let client = self.number;
        let attempt = self.last_attempt;
        let pipeline = &running.pipeline;
        running.attempts.insert(attempt, id);
        let is_blocking = request.as_blocking().is_some();
        if let Some(Command::Resolve(_)) = request.transactions[0].commands.first() {
            sys.count(if running.has_lost_attempt { "lost attempt resolved" } else { "doubt settled" });
        }
        running.is_local = destination == Destination::Local;
        running.is_checking = request.transactions[0].commands.is_empty();
        if running.is_checking {
            sys.count("spread read checked");
            if sys.bug == Bug::SpreadReadUnchecked {
                request.transactions.iter_mut().for_each(|check| check.preconditions.clear());
            }
        }
        if sys.bug == if is_blocking { Bug::PopWithoutReceipt } else { Bug::WriteWithoutReceipt } {
            request.receipt = None;
        }

        // The connection may also break before the timeout.
        let timeout = timeout.as_micros() as u64;
        let give_up_after = if in_burst {
            sys.between(20, 120) * MS
        } else if sys.one_in(6) {
            sys.between(50, 500) * MS
        } else if sys.one_in(2) {
            timeout
        } else {
            max_silence.as_micros().try_into().unwrap_or(u64::MAX)
        };
        sys.after(timeout.min(give_up_after), move |world| world.on_attempt_response(client, attempt, None));

        let origin = running.host.map_or(Endpoint::Client(client), Endpoint::Worker);
        let to = match destination {
            Destination::Local => running.host.expect("only a worker has a local replica"),
            Destination::Remote(index) => raft_id(index),
        };
        let caller = Caller::Client { client, attempt, origin, relay: None };
        // A mark would end the splitting of database 0 within the first requests of every run.
        for transaction in &mut request.transactions {
            transaction.leaves_no_mark = true;
        }
        let tagged = TaggedRequest { pipeline: Some(pipeline.id), request };

        // In a burst, the request may also pass through a member whose routes are outdated.
        let sender =
            if in_burst && sys.one_in(2) { sys.pick(&workers.member_ids(group)) } else { running.host };
        let sender = sender.and_then(|id| workers.process(id)).filter(|(node, _)| node.group == group);
        let mut answer = sender.and_then(|(_, process)| process.term_answer());
        if let Some(answer) = answer.as_mut().take_if(|_| sys.bug == Bug::AnswerReused) {
            *answer = self.last_answers.insert(answer.member, *answer).unwrap_or(*answer);
        }
        if let Some(delay) = sys.send(origin, Endpoint::Worker(to)).first() {
            let mut incoming = Incoming::new(caller, tagged, relay, timeout / MS);
            incoming.forwarded =
                answer.map(|answer| Forwarded { answer, min_version: sys.acknowledged(group) });
            at::<Instrumented>(sys, to, *delay, move |node, sys| node.serve(sys, incoming));
        }
    }

    /// Checks and records the results of a completed pipeline.
    fn finish(&mut self, sys: &mut System, history: &mut History) {
        let Some(Running { mut pipeline, purpose, has_lost_attempt, .. }) = self.running.take() else {
            return;
        };
        if sys.bug == Bug::ReorderedPipeline && pipeline.results.len() > 1 {
            pipeline.results.swap(0, 1);
        }
        for (transaction, (_, result)) in pipeline.transactions.iter().zip(&pipeline.results) {
            match result {
                Ok(outcome) => self.observe(sys, history, transaction, outcome, &purpose),
                Err(error) => check_error(sys, transaction, error),
            }
        }
        let first_outcome = pipeline.results.first().and_then(|(_, result)| result.as_ref().ok());
        match purpose {
            Purpose::Ignore | Purpose::StaleRead => return,
            Purpose::Replay(original) => {
                if let Some(outcome) = first_outcome {
                    sys.count("request replayed");
                    if *outcome != original {
                        let transaction = &pipeline.transactions[0];
                        sys.fail(format!(
                            "{transaction:?} returned {original:?}, but its replay returned {outcome:?}"
                        ));
                    }
                }
                return;
            }
            Purpose::Chunks(upload) => {
                let are_stored = pipeline.results.iter().all(|(_, result)| result.is_ok());
                return self.continue_upload(sys, history, *upload, are_stored);
            }
            Purpose::Watch(transaction) => {
                if let Some(Reply::Array(watched)) = first_outcome.cloned().map(Outcome::into_reply) {
                    let precondition = |(key, reply): (&catstore::internals::kv::Key, &Reply)| {
                        Some(Precondition {
                            key: key.clone(),
                            expected: Expected::from_versions_reply(reply)?,
                        })
                    };
                    let preconditions =
                        pipeline.transactions[0].keys().zip(&watched).filter_map(precondition).collect();
                    let guarded = Transaction { preconditions, atomicity: Atomicity::Atomic, ..transaction };
                    self.follow_up = Some(Task::new(guarded, Purpose::Record));
                }
            }
            Purpose::Block => match first_outcome {
                Some(outcome) if is_timeout(&pipeline.transactions[0], outcome) => {
                    sys.count("blocking command timed out")
                }
                Some(_) if has_lost_attempt => sys.count("blocking pop served after a lost attempt"),
                _ => {}
            },
            Purpose::Record | Purpose::FinishUpload(_) => {}
        }
        history.pipelines.push(pipeline);
    }

    fn continue_upload(
        &mut self,
        sys: &mut System,
        history: &mut History,
        upload: Upload,
        are_chunks_stored: bool,
    ) {
        let Upload { finish, abort, equivalent, .. } = upload;
        if !are_chunks_stored || sys.one_in(8) {
            sys.count("upload abandoned");
            self.follow_up = sys.one_in(2).then(|| Task::new(abort, Purpose::Ignore));
            return;
        }
        if sys.bug == Bug::UploadAbortedEarly {
            sys.after(0, move |world| world.write_to_all_leaders(&abort));
        }
        self.follow_up =
            Some(Task::new(self.with_random_id(sys, history, finish), Purpose::FinishUpload(equivalent)));
    }

    fn observe(
        &mut self,
        sys: &mut System,
        history: &mut History,
        transaction: &Transaction,
        outcome: &Outcome,
        purpose: &Purpose,
    ) {
        self.last_completed = sys.now;
        let replies = match outcome {
            Outcome::Executed(replies) => &replies[..],
            Outcome::PreconditionFailed { .. } => &[],
        };
        if transaction
            .preconditions
            .iter()
            .any(|precondition| matches!(precondition.expected, Expected::AbsentSince(_)))
        {
            sys.count(if replies.is_empty() {
                "WATCH of an absent key failed"
            } else {
                "WATCH of an absent key held"
            });
        }
        for (command, reply) in transaction.commands.iter().zip(replies) {
            history.observe_value(sys, command, reply);
            if let Command::Script(_) = command {
                sys.count("script executed");
            }
            // Ignore versions that are not recorded in the history, because the model does not know them.
            if !matches!(purpose, Purpose::Record) {
                continue;
            }
            let version = match reply {
                Reply::Stored { version, .. } => *version,
                Reply::Value(value) => value.meta.version,
                _ => continue,
            };
            if let Some(number) = keys::number(command.keys()[0]) {
                self.versions[number] = Some(version);
            }
        }
        if let (Some(id), Purpose::Record) = (&transaction.id, purpose) {
            let replayable = (transaction.clone(), outcome.clone());
            history.replayable.extend(id.contains('-').then(|| replayable.clone()));
            self.replayable = Some(replayable);
        }
    }
}

/// Fails the run if a client should never see `error`.
fn check_error(sys: &mut System, transaction: &Transaction, error: &Error) {
    use catstore::internals::kv::UploadCommand::{Abort, Finish};
    match (error.code(), &transaction.commands[0]) {
        (ErrorCode::UnknownOutcome, _) => sys.count("outcome unknown"),
        (ErrorCode::CrossSlot, _) => sys.count("transaction spans groups"),
        (ErrorCode::RequestTooLarge, Command::Script(_)) => sys.count("script exceeded its budget"),
        (ErrorCode::RequestTooLarge, _) => sys.count("budget exceeded"),
        (ErrorCode::Overloaded, _) => sys.count("overloaded"),
        (ErrorCode::NotFound, Command::Upload(Abort { .. })) => {}
        (ErrorCode::NotFound | ErrorCode::Conflict | ErrorCode::Interrupted, Command::Upload(Finish(_))) => {
            let was_flushed = sys.counts.contains_key("clear") || sys.counts.contains_key("flush");
            let may_have_expired = sys.now >= sys.expiry_tolerance.valid_until;
            if !was_flushed && !may_have_expired {
                sys.fail(format!("{transaction:?} has lost its chunks: {error}"));
            }
        }
        (code, _) if code.is_unavailable() || code.is_misdirected() || code.is_data_in_transit() => {}
        (ErrorCode::NoWorkers, _) => {}
        // A process whose disk has hit an injected crash can serve another request before it is stopped.
        (ErrorCode::Io, _) if error.to_string().ends_with(": crashed") => {}
        _ => sys.fail(format!("{transaction:?} failed with {:?}: {error}", error.code())),
    }
}

/// Returns the router's view of worker `id`, or `None` if the worker is not running.
pub fn local_member(workers: &Nodes<Instrumented>, id: u64) -> Option<LocalMember<'_>> {
    let (node, process) = workers.process(id)?;
    let leader = if process.status.role == RaftRole::Leader {
        Leader::Local
    } else {
        index_of(process.status.leader).map_or(Leader::Unknown, Leader::Remote)
    };
    let identity = WorkerIdentity { index: index_of(id)?, group: node.group };
    Some(LocalMember { identity, leader, is_stuck: false, published: Some(&process.live.published) })
}
