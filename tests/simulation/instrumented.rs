//! A wrapper around the production keyspace that journals which transactions commit, and that hosts the bugs
//! which are injected into evaluation.

use crate::injected_bugs::Bug;
use catstore::error::{Error, Result};
use catstore::kv::{self, Command, Keyspace, Outcome, Published, Request, Response, Transaction};
use catstore::replica::{
    Applied, BatchContext, Effort, Evaluator, Payload, Position, Proposal, RequestClass, StateMachine,
};
use catstore::store::keys::MIGRATIONS_ROW;
use catstore::store::state::{self, State, View, Visitor};
use catstore::store::value_log::ValueLog;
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

/// The executions of all workers.
#[derive(Default)]
pub struct Journal {
    by_pipeline: BTreeMap<u64, Vec<Execution>>,
    /// The batches that no member has applied yet.
    proposed: BTreeMap<u64, Evaluated>,
    /// The committed batches that clients cannot see yet, by group and log index.
    committed: BTreeMap<(u32, u64), Evaluated>,
    /// The sequence number just before each visible batch, by group and log index.
    exposed: BTreeMap<(u32, u64), u64>,
    sequence: u64,
    /// The number of requests that were too expensive for [`Effort::Light`].
    pub deferred_requests: u64,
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

    /// Notes that clients can see the entries of `group` up to `index`. That can be long after they commit.
    pub fn expose(&mut self, group: u32, index: u64) {
        while let Some((&entry, _)) = self.committed.range((group, 0)..=(group, index)).next() {
            self.sequence += 1;
            self.exposed.insert(entry, self.sequence);
            let evaluated = self.committed.remove(&entry).unwrap_or_default();
            self.record(evaluated, true);
        }
    }

    /// Exposes all committed entries, at the end of a run.
    pub fn expose_all(&mut self) {
        while let Some((&(group, index), _)) = self.committed.first_key_value() {
            self.expose(group, index);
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
            let (pipeline, mut outcome) = (self.pipeline?, result.clone().ok()?);
            outcome.for_each_chunked(&mut |value| value.pin = None);
            Some((pipeline, transaction.clone(), outcome))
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
}

/// The state machine of simulated workers. It appends a batch ID to each payload.
pub struct Instrumented {
    keyspace: Keyspace,
    config: InstrumentedConfig,
    /// [`Bug::EvaluateBeforeApply`]: the rows before the last entry.
    outdated_view: Option<Arc<dyn View>>,
    /// [`Bug::WriteToFrozenSlot`]: a copy of the keyspace that knows of no migration.
    unfrozen: Option<Keyspace>,
}

impl StateMachine for Instrumented {
    type Config = InstrumentedConfig;
    type Request = TaggedRequest;
    type Response = Response;
    type Published = Published;
    type Batch<'a> = Batch<'a>;

    fn load(state: &dyn State, config: &InstrumentedConfig) -> Result<Instrumented> {
        let keyspace = Keyspace::load(state, &config.keyspace)?;
        Ok(Instrumented { keyspace, config: config.clone(), outdated_view: None, unfrozen: None })
    }

    fn classify(tagged: &TaggedRequest) -> RequestClass {
        Keyspace::classify(&tagged.request)
    }

    fn begin_batch<'a>(&'a mut self, view: &'a dyn View, context: BatchContext<'a>) -> Batch<'a> {
        let Instrumented { keyspace, config, outdated_view, unfrozen } = self;
        *unfrozen = (config.bug == Bug::WriteToFrozenSlot && keyspace.publish().migrations.freezes_any())
            .then(|| Keyspace::load(&WithoutMigrations(view), &config.keyspace).ok())
            .flatten();
        Batch {
            honest: keyspace.begin_batch(outdated_view.as_deref().unwrap_or(view), context),
            unfrozen: unfrozen.as_mut().map(|unfrozen| unfrozen.begin_batch(view, context)),
            evaluated: Vec::new(),
            journal: &config.journal,
        }
    }

    fn apply(&mut self, state: &dyn State, at: Position, payload: &Payload) -> Result<Applied> {
        let Some((body, id)) = payload.bytes.split_last_chunk() else {
            self.outdated_view = None;
            return self.keyspace.apply(state, at, payload);
        };
        let mut journal = self.config.journal.lock();
        let evaluated = journal.proposed.remove(&u64::from_le_bytes(*id)).unwrap_or_default();
        let is_outdated = self.config.bug == Bug::EvaluateBeforeApply
            && !evaluated.is_empty()
            && at.index.is_multiple_of(16);
        self.outdated_view = is_outdated.then(|| state.view()).transpose()?;
        if !evaluated.is_empty() {
            journal.committed.insert((self.config.group, at.index), evaluated);
        }
        self.keyspace.apply(
            state,
            at,
            &Payload { bytes: payload.bytes.slice(..body.len()), pointer: payload.pointer },
        )
    }

    fn due(&self, clock: u64) -> Option<TaggedRequest> {
        self.keyspace.due(clock).map(TaggedRequest::from)
    }

    fn position(&self) -> Position {
        self.keyspace.position()
    }

    fn clock(&self) -> u64 {
        self.keyspace.clock()
    }

    fn uses_clock(&self) -> bool {
        self.keyspace.uses_clock()
    }

    fn size_of_state(&self) -> u64 {
        self.keyspace.size_of_state()
    }

    fn succeed(&mut self, former: &Instrumented) {
        self.keyspace.succeed(&former.keyspace);
    }

    fn publish(&self) -> Published {
        self.keyspace.publish()
    }
}

pub struct Batch<'a> {
    honest: kv::Batch<'a>,
    /// Takes the place of `honest` unless the batch begins with an internal request.
    unfrozen: Option<kv::Batch<'a>>,
    evaluated: Evaluated,
    journal: &'a Mutex<Journal>,
}

impl Evaluator<Instrumented> for Batch<'_> {
    fn evaluate(&mut self, tagged: &TaggedRequest, effort: Effort) -> Option<Response> {
        let mut commands = tagged.request.transactions.iter().flat_map(|transaction| &transaction.commands);
        if self.evaluated.is_empty()
            && commands.any(|command| matches!(command, Command::Internal(_) | Command::Keyspace(_)))
        {
            self.unfrozen = None;
        }
        let response = self.unfrozen.as_mut().unwrap_or(&mut self.honest).evaluate(&tagged.request, effort);
        match &response {
            Some(response) => self.evaluated.extend(tagged.evaluated(response)),
            None => self.journal.lock().deferred_requests += 1,
        }
        response
    }

    fn is_full(&self) -> bool {
        self.unfrozen.as_ref().unwrap_or(&self.honest).is_full()
    }

    fn finish(self) -> Result<Proposal> {
        let mut proposal = self.unfrozen.unwrap_or(self.honest).finish()?;
        let mut journal = self.journal.lock();
        journal.sequence += 1;
        let id = journal.sequence;
        proposal.payload.extend(id.to_le_bytes());
        if proposal.must_log {
            journal.proposed.insert(id, self.evaluated);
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
        Ok(self.0.get(row)?.filter(|_| row != MIGRATIONS_ROW))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.0.scan(from, to, visit)
    }

    fn write(&self, _: &state::Batch) -> Result<()> {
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
