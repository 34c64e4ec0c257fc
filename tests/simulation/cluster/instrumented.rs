//! A wrapper around the production keyspace that records which transactions commit. It also implements the injected
//! bugs that affect evaluation.

use crate::checks::change_history::ChangeHistory;
use crate::checks::collection_rows;
use crate::faults::bug_hooks;
use crate::faults::injected_bugs::Bug;
use crate::scenarios::databases::Database;
use crate::scenarios::upgrade::{self, OldBuild, Upgrade};
use bytes::Bytes;
use catstore::internals::kv::{
    self, Command, Keyspace, Outcome, Published, Reply, Request, Response, Stop, Transaction,
};
use catstore::internals::replica::{
    Applied, BatchContext, Callers, Effort, Evaluator, GroupTime, Payload, Proposal, RequestClass,
    StateMachine, Ticket, parse_payload,
};
use catstore::internals::store::keys::CONTROL_ROW;
use catstore::internals::store::log::Position;
use catstore::internals::store::state::{self, State, View, Visitor};
use catstore::internals::store::value_log::ValueLog;
use catstore_client::error::{Error, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A transaction that a worker executed.
pub struct Execution {
    pub transaction: Transaction,
    pub outcome: Outcome,
    /// Whether it is part of a committed log entry.
    pub is_committed: bool,
    /// Orders executions by the time at which their state became visible to clients.
    pub sequence: u64,
}

/// The transactions of a pipeline and their outcomes.
type Evaluated = Vec<(u64, Transaction, Outcome)>;

/// The transactions that depend on one log entry.
#[derive(Default)]
struct Effects {
    logged: Evaluated,
    /// Those of later batches that had no effect, and saw the entry while it was in flight.
    unlogged: Evaluated,
}

impl Effects {
    fn has_clear(&self) -> bool {
        let mut commands = self.logged.iter().flat_map(|(_, transaction, _)| &transaction.commands);
        commands.any(|command| *command == kv::KeyspaceCommand::Clear.into())
    }
}

/// The executions of all workers.
#[derive(Default)]
pub struct Journal {
    by_pipeline: BTreeMap<u64, Vec<Execution>>,
    /// The batches that no member has applied yet.
    proposed: BTreeMap<u64, Effects>,
    /// The committed batches that clients cannot see yet, by group and log index.
    committed: BTreeMap<(u32, u64), Effects>,
    /// The sequence number just before each visible batch, by group and log index.
    exposed: BTreeMap<(u32, u64), u64>,
    sequence: u64,
    /// The number of requests that were too expensive for [`Effort::Light`].
    pub deferred_requests: u64,
    /// Events for [`crate::system::System::counts`].
    pub events: Vec<&'static str>,
    /// The first invariant violation detected by a state machine.
    pub violation: Option<String>,
    /// The changes that watchers must receive.
    pub changes: ChangeHistory,
    pub databases: BTreeMap<u8, Database>,
    pub upgrade: Upgrade,
}

impl Journal {
    pub fn executions(&self, pipeline: u64) -> &[Execution] {
        self.by_pipeline.get(&pipeline).map_or(&[], Vec::as_slice)
    }

    /// Records a request that was served from the state of `group` at log index `index`.
    pub fn record_read(&mut self, group: u32, index: u64, request: &TaggedRequest, response: &Response) {
        // A slow read may be served after newer entries have become visible elsewhere.
        let superseded_at =
            self.exposed.range((group, index + 1)..=(group, u64::MAX)).next().map(|(_, sequence)| *sequence);
        for (pipeline, transaction, outcome) in request.evaluated(response) {
            self.sequence += 1;
            let sequence = superseded_at.unwrap_or(self.sequence);
            self.by_pipeline.entry(pipeline).or_default().push(Execution {
                transaction,
                outcome,
                is_committed: false,
                sequence,
            });
        }
    }

    /// Records that clients can see the entries of `group` up to `index`. This can happen long after they commit.
    pub fn expose(&mut self, group: u32, index: u64) {
        while let Some((&entry, _)) = self.committed.range((group, 0)..=(group, index)).next() {
            self.sequence += 1;
            self.exposed.insert(entry, self.sequence);
            let Effects { logged, unlogged } = self.committed.remove(&entry).unwrap_or_default();
            self.record(logged, true);
            self.record(unlogged, false);
        }
    }

    /// Exposes all committed entries, at the end of a run.
    pub fn expose_all(&mut self) {
        while let Some((&(group, index), _)) = self.committed.first_key_value() {
            self.expose(group, index);
        }
    }

    fn check_databases(
        &mut self,
        before: &Published,
        after: &Published,
        rows: &state::WriteBatch,
        is_clear: bool,
    ) {
        let checked: Vec<_> = (self.databases.iter_mut())
            .map(|(number, database)| database.check_entry(*number, (before, after), rows, is_clear))
            .collect();
        for outcome in checked {
            self.note(outcome);
        }
    }

    /// Records the event or the violation that a check has found.
    fn note(&mut self, outcome: Result<Option<&'static str>, String>) {
        match outcome {
            Ok(event) => self.events.extend(event),
            Err(reason) => {
                self.violation.get_or_insert(reason);
            }
        }
    }

    fn record(&mut self, evaluated: Evaluated, is_committed: bool) {
        for (pipeline, transaction, outcome) in evaluated {
            self.sequence += 1;
            let execution = Execution { transaction, outcome, is_committed, sequence: self.sequence };
            self.by_pipeline.entry(pipeline).or_default().push(execution);
        }
    }
}

/// A request, and the ID of the client pipeline that it belongs to.
#[derive(Clone)]
pub struct TaggedRequest {
    pub pipeline: Option<u64>,
    pub request: Request,
}

impl From<Request> for TaggedRequest {
    fn from(request: Request) -> TaggedRequest {
        TaggedRequest { pipeline: None, request }
    }
}

impl TaggedRequest {
    fn evaluated(&self, response: &Response) -> Evaluated {
        let executed = |(transaction, result): (&Transaction, &Result<Outcome>)| {
            if let [Command::Resolve(_)] = transaction.commands[..] {
                return None;
            }
            let pipeline = self.pipeline?;
            let mut outcome = result.clone().ok()?;
            outcome.for_each_pin(&mut |pin, _| *pin = kv::Pin::default());
            Some((
                pipeline,
                Transaction { wait: None, leaves_no_mark: false, ..transaction.clone() },
                outcome,
            ))
        };
        self.request.transactions.iter().zip(&response.results).filter_map(executed).collect()
    }
}

#[derive(Clone)]
pub struct InstrumentedConfig {
    pub group: u32,
    pub keyspace: kv::Config,
    pub journal: Arc<Mutex<Journal>>,
    pub bug: Bug,
    pub old_build: Option<OldBuild>,
}

/// The state machine of simulated workers. It appends a batch ID to each payload, or [`NOT_LAST`] to a part.
pub struct Instrumented {
    keyspace: Keyspace,
    config: InstrumentedConfig,
    /// The batch ID of the last entry in flight, until the next batch begins.
    last_in_flight: Option<u64>,
    pub leaks: Mutex<Leaks>,
    /// [`Bug::WriteToFrozenSlot`]: a copy of the keyspace without any migration state.
    unfrozen: Option<Keyspace>,
    /// The requests that the keyspace has parked.
    parked: BTreeMap<Ticket, TaggedRequest>,
    /// The state before the transaction whose parts are being applied, and the rows of those parts.
    parts: Option<(Published, state::WriteBatch)>,
}

/// What injected bugs reveal of the entries in flight.
#[derive(Default)]
pub struct Leaks {
    /// [`Bug::UncommittedRead`].
    pub view: Option<Arc<dyn View>>,
    /// [`Bug::ReplyWhileInFlight`].
    pub responses: Vec<(Ticket, Response)>,
}

const NOT_LAST: [u8; 8] = [0; 8];

impl Instrumented {
    pub fn is_old_build(&self) -> bool {
        self.config.old_build.is_some()
    }
}

impl StateMachine for Instrumented {
    type Config = InstrumentedConfig;
    type Request = TaggedRequest;
    type Response = Response;
    type Published = Published;
    type Batch<'a> = Batch<'a>;

    fn load(state: &dyn State, config: &InstrumentedConfig) -> Result<Instrumented> {
        let keyspace = Keyspace::load(state, &config.keyspace)?;
        Ok(Instrumented {
            keyspace,
            config: config.clone(),
            last_in_flight: None,
            leaks: Mutex::default(),
            unfrozen: None,
            parked: BTreeMap::new(),
            parts: None,
        })
    }

    fn classify(tagged: &TaggedRequest) -> RequestClass {
        Keyspace::classify(&tagged.request)
    }

    fn look_ahead(&mut self, view: Arc<dyn View>, at: Position, payload: &Bytes) -> Result<Arc<dyn View>> {
        self.last_in_flight = payload.last_chunk().copied().map(u64::from_le_bytes);
        let payload = payload.slice(..payload.len() - NOT_LAST.len());
        let pending = self.keyspace.look_ahead(view.clone(), at, &payload)?;
        if self.config.bug == Bug::UncommittedRead {
            self.leaks.get_mut().view = Some(pending.clone());
        }
        Ok(if self.config.bug == Bug::PendingRowsIgnored { view } else { pending })
    }

    fn begin_batch<'a>(&'a mut self, view: &'a dyn View, context: BatchContext<'a>) -> Batch<'a> {
        let Instrumented { keyspace, config, last_in_flight, leaks, unfrozen, parked, .. } = self;
        // Waiters that a write has signaled may be deferred to the next batch. In that case
        // `next_parked_deadline` returns 0.
        if config.bug == Bug::None
            && keyspace.next_parked_deadline().is_some_and(|due| due > 0)
            && let Some(key) =
                parked.values().find_map(|tagged| collection_rows::ready_key(view, &tagged.request))
        {
            config
                .journal
                .lock()
                .violation
                .get_or_insert(format!("a pop is still blocked even though {key:?} has elements"));
        }
        *unfrozen = (config.bug == Bug::WriteToFrozenSlot
            && keyspace.publish().control.migrations.has_frozen_slots())
        .then(|| Keyspace::load(&WithoutMigrations(view), &config.keyspace).ok())
        .flatten();
        Batch {
            normal: keyspace.begin_batch(view, context),
            leaks: (config.bug == Bug::ReplyWhileInFlight && last_in_flight.is_some()).then_some(leaks),
            last_in_flight: last_in_flight.take(),
            unfrozen: unfrozen.as_mut().map(|unfrozen| unfrozen.begin_batch(view, context)),
            evaluated: Vec::new(),
            journal: &config.journal,
            parked,
        }
    }

    fn apply(&mut self, state: &dyn State, at: Position, payload: &Payload) -> Result<Applied> {
        let InstrumentedConfig { group, journal, bug, old_build, .. } = &self.config;
        let parts = self.parts.take();
        let (before, mut earlier_rows) =
            parts.unwrap_or_else(|| (self.keyspace.publish(), Default::default()));
        let id = payload.bytes.last_chunk::<8>().copied();
        let bytes = payload.bytes.slice(..payload.bytes.len().saturating_sub(NOT_LAST.len()));
        let mut applied = self.keyspace.apply(state, at, &Payload { bytes, pointer: payload.pointer })?;
        let mut journal = journal.lock();
        let mut rows = applied.rows.clone();
        if collection_rows::has_delta(&payload.bytes, &applied.rows) {
            journal.events.extend(["page logged as a delta"]);
        }
        bug_hooks::tamper_with_rows(*bug, state, &mut applied.rows);
        if id == Some(NOT_LAST) {
            earlier_rows.changes.append(&mut rows.changes);
            self.parts = Some((before, earlier_rows));
            return Ok(applied);
        }
        journal.events.extend(earlier_rows.changes.first().map(|_| "transaction spans entries"));
        rows.changes.splice(..0, earlier_rows.changes);

        // Known only to the first member that applies the entry.
        let evaluated = id.and_then(|id| journal.proposed.remove(&u64::from_le_bytes(id)));
        if at.index > journal.changes.group(*group).applied {
            let is_clear = evaluated.as_ref().is_some_and(Effects::has_clear);
            journal.check_databases(&before, &self.keyspace.publish(), &rows, is_clear);
        }
        let after = self.keyspace.publish();
        journal.note(upgrade::check_entry(old_build.as_ref(), &before, &after));
        if after.control.floors.keys().any(|database| !before.control.floors.contains_key(database))
            && before.control.migrations.active_id().is_some()
        {
            journal.events.push("flush during a migration");
        }
        journal.changes.record(*group, at.index, (&before, &after), &rows);
        if let Some(evaluated) = &evaluated {
            journal.events.extend(collection_rows::events(
                state,
                &self.keyspace,
                &rows,
                evaluated.logged.is_empty(),
            ));
        }
        let evaluated =
            evaluated.filter(|evaluated| !evaluated.logged.is_empty() || !evaluated.unlogged.is_empty());
        journal.committed.extend(evaluated.map(|evaluated| ((*group, at.index), evaluated)));
        Ok(applied)
    }

    fn next_parked_deadline(&self) -> Option<u64> {
        self.keyspace.next_parked_deadline()
    }

    fn release_parked(&mut self) -> Vec<Ticket> {
        let released = std::mem::take(&mut self.parked).into_iter().map(|_| "waiter released by a failover");
        self.config.journal.lock().events.extend(released);
        self.keyspace.release_parked()
    }

    fn due(&self, clock: u64) -> Vec<TaggedRequest> {
        self.keyspace.due(clock).into_iter().map(TaggedRequest::from).collect()
    }

    fn position(&self) -> Position {
        self.keyspace.position()
    }

    fn time(&self) -> GroupTime {
        let time = self.keyspace.time();
        if self.config.bug == Bug::WallOffsetForgotten { GroupTime { wall_offset: 0, ..time } } else { time }
    }

    fn fork(&mut self) -> Instrumented {
        let keyspace = self.keyspace.fork();
        let config = self.config.clone();
        let parked = std::mem::take(&mut self.parked);
        Instrumented {
            keyspace,
            config,
            last_in_flight: None,
            leaks: Mutex::default(),
            unfrozen: None,
            parked,
            parts: None,
        }
    }

    fn join(&mut self, fork: Instrumented) {
        self.keyspace.join(fork.keyspace);
        self.parked = fork.parked;
    }

    fn max_effect_bytes(&self) -> u64 {
        self.keyspace.max_effect_bytes()
    }

    fn size_of_state(&self) -> u64 {
        self.keyspace.size_of_state()
    }

    fn inherit_local_state(&mut self, former: &Instrumented) {
        self.keyspace.inherit_local_state(&former.keyspace);
    }

    fn publish(&self) -> Published {
        self.keyspace.publish()
    }
}

pub struct Batch<'a> {
    normal: kv::Batch<'a>,
    /// Used instead of `normal` unless the batch begins with an internal request.
    unfrozen: Option<kv::Batch<'a>>,
    evaluated: Evaluated,
    last_in_flight: Option<u64>,
    leaks: Option<&'a Mutex<Leaks>>,
    journal: &'a Mutex<Journal>,
    parked: &'a mut BTreeMap<Ticket, TaggedRequest>,
}

impl Batch<'_> {
    /// Records in the journal each of the `responses` that belongs to a parked request.
    fn record_woken(&mut self, responses: &[(Ticket, Response)]) {
        for (ticket, response) in responses {
            let Some(tagged) = self.parked.remove(ticket) else { continue };
            self.evaluated.extend(tagged.evaluated(response));
            self.journal.lock().events.extend(match response.stop {
                None => Some("waiter served by a write"),
                Some(Stop::NotOwner { .. } | Stop::Retry(_)) => Some("waiter released by a migration"),
                Some(_) => None,
            });
        }
    }
}

impl Evaluator<Instrumented> for Batch<'_> {
    fn evaluate(&mut self, _: &TaggedRequest, _: Effort) -> Option<Response> {
        unreachable!("members call `evaluate_or_park`")
    }

    fn evaluate_or_park(
        &mut self,
        ticket: Option<Ticket>,
        tagged: &TaggedRequest,
        effort: Effort,
        callers: &mut Callers<'_, Response>,
    ) -> bool {
        let mut commands = tagged.request.transactions.iter().flat_map(|transaction| &transaction.commands);
        if self.evaluated.is_empty()
            && commands.any(|command| matches!(command, Command::Internal(_) | Command::Keyspace(_)))
        {
            self.unfrozen = None;
        }
        // Nothing would wake a request that is parked in the unfrozen copy of the keyspace.
        if tagged.request.as_blocking().is_some() && self.evaluated.is_empty() {
            self.unfrozen = None;
        }
        let batch = self.unfrozen.as_mut().unwrap_or(&mut self.normal);
        let first = callers.responses.len();
        let is_evaluated = batch.evaluate_or_park(ticket, &tagged.request, effort, callers);
        let responses = &callers.responses[first..];
        if !is_evaluated {
            self.journal.lock().deferred_requests += 1;
        } else if let Some((ticket, response)) = responses.iter().find(|(other, _)| Some(*other) == ticket) {
            self.evaluated.extend(tagged.evaluated(response));
            if let Some(leaks) = self.leaks
                && response.stop.is_none()
            {
                let results = response.results.clone();
                leaks.lock().responses.push((*ticket, Response { results, ..Response::default() }));
            }
        } else if let Some(ticket) = ticket {
            // If the command later times out, this is the point at which it found no element.
            let results = vec![Ok(Outcome::Executed([Reply::NilArray].into()))];
            self.evaluated.extend(tagged.evaluated(&Response { results, ..Response::default() }));
            self.parked.insert(ticket, tagged.clone());
        }
        self.record_woken(responses);
        is_evaluated
    }

    /// The simulated requests are small, and take no time. A high price makes their accounts wait for each other.
    fn price_us(&self) -> u64 {
        200 * self.unfrozen.as_ref().unwrap_or(&self.normal).price_us()
    }

    fn resume_parked(&mut self, callers: &mut Callers<'_, Response>) -> bool {
        let first = callers.responses.len();
        let has_resumed = self.unfrozen.as_mut().unwrap_or(&mut self.normal).resume_parked(callers);
        self.record_woken(&callers.responses[first..]);
        has_resumed
    }

    fn is_full(&self) -> bool {
        self.unfrozen.as_ref().unwrap_or(&self.normal).is_full()
    }

    fn finish(self) -> Result<Proposal> {
        let mut proposal = self.unfrozen.unwrap_or(self.normal).finish()?;
        let mut journal = self.journal.lock();
        journal.sequence += 1;
        let id = journal.sequence;
        if proposal.part_count() > 1 {
            let body = parse_payload(&proposal.payload, proposal.payload[0])?.1.len();
            let header = proposal.payload.len() - body;
            for (number, cut) in proposal.cuts.iter_mut().enumerate() {
                let at = header + *cut + number * NOT_LAST.len();
                proposal.payload.splice(at..at, NOT_LAST);
                *cut += (number + 1) * NOT_LAST.len();
            }
        }
        proposal.payload.extend(id.to_le_bytes());
        if proposal.must_log {
            journal.proposed.insert(id, Effects { logged: self.evaluated, unlogged: Vec::new() });
        } else if let Some(last) = self.last_in_flight {
            // If it is missing, a later leader has applied it, and the responses will never be released.
            journal.proposed.entry(last).and_modify(|effects| effects.unlogged.extend(self.evaluated));
            journal.events.push("reply waits for an earlier entry");
        } else {
            journal.record(self.evaluated, false);
        }
        Ok(proposal)
    }
}

/// A read-only state that hides the migrations row of a view.
struct WithoutMigrations<'a>(&'a dyn View);

impl State for WithoutMigrations<'_> {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        let value = self.0.get(row)?;
        Ok(if row == CONTROL_ROW { None } else { value })
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.0.scan(from, to, visit)
    }

    fn write(&self, _: &state::WriteBatch) -> Result<()> {
        unreachable!("loading only reads")
    }

    fn flush(&self) -> Result<()> {
        unreachable!("loading only reads")
    }

    fn view(&self) -> Result<Arc<dyn View>> {
        unreachable!("loading takes no view")
    }

    fn failure(&self) -> Option<Error> {
        None
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        self.0.value_log()
    }
}
