//! Evaluates requests on the leader, and collects their effects in one log entry.

use super::budget::Budget;
use super::counters::KeyCounts;
use super::entry::{self, Instruction, Item, Mutation, encoding_error};
use super::machine::{Hints, encode_slots};
use super::overlay::Overlay;
use super::sessions::{self, Lookup};
use super::txn::{Environment, GroupState};
use super::{
    Command, Failure, InternalCommand, KeyCount, Keyspace, Outcome, Published, Request, Response, Stop,
    Transaction, Txn, execute, migration,
};
use crate::access::Caller;
use crate::error::{Error, Result};
use crate::replica::{BatchContext, DiskAdmission, Effort, Evaluator, Proposal, begin_payload};
use crate::store::keys;
use std::borrow::Cow;

/// The transactions that are being evaluated into one log entry. Each sees the effects of the earlier ones.
pub struct Batch<'a> {
    environment: Environment<'a>,
    key_counts: &'a KeyCounts,
    hints: &'a mut Hints,
    space: DiskAdmission,
    elapsed_us: &'a dyn Fn() -> u64,
    /// The in-memory state after the transactions so far.
    state: GroupState<'a>,
    overlay: Overlay,
    payload: Vec<u8>,
    has_effects: bool,
    work_bytes: u64,
    /// Set by a transaction that needs the entry for itself.
    sealed: bool,
    storage_failure: Option<Error>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(
        environment: Environment<'a>,
        key_counts: &'a KeyCounts,
        hints: &'a mut Hints,
        context: BatchContext<'a>,
    ) -> Batch<'a> {
        let mut state = GroupState::of(environment.applied);
        state.counters.clock = environment.now;
        Batch {
            payload: begin_payload(entry::FORMAT, environment.now, 0),
            environment,
            key_counts,
            hints,
            space: context.space,
            elapsed_us: context.elapsed_us,
            state,
            overlay: Overlay::default(),
            has_effects: false,
            work_bytes: 0,
            sealed: false,
            storage_failure: None,
        }
    }

    /// Evaluates a transaction, and either appends its effects to the entry or rolls them back.
    fn evaluate_transaction(
        &mut self,
        caller: &Caller,
        transaction: &Transaction,
        budget: &Budget<'_>,
    ) -> Result<Outcome, Failure> {
        if let [Command::Internal(InternalCommand::Cleanup)] = transaction.commands[..] {
            self.hints.cleanup_started(self.environment.now);
        }
        let entry_capacity = entry::MAX_BYTES.saturating_sub(self.payload.len()) as u64;
        let work_before = budget.work_bytes();
        let deletions = Some(&mut self.hints.deletions);
        let mut txn = Txn::new(&self.environment, caller, budget, &self.state, &mut self.overlay, deletions);
        let result = execute::catch_panic(|| run(&mut txn, transaction, entry_capacity));
        let changes = txn.into_changes();
        self.work_bytes += budget.work_bytes() - work_before;

        let has_effects = self.overlay.has_pending()
            || changes.counters != self.state.counters
            || changes.slots.is_some()
            || changes.migrations.is_some();
        if !has_effects || !matches!(result, Ok(_) | Err(Failure::AbortAfterCleanup(_))) {
            self.overlay.abort();
            return result;
        }
        if let Err(error) = self.space.admit(self.overlay.pending_bytes(), changes.grows) {
            self.overlay.abort();
            return Err(Failure::Abort(error));
        }
        self.overlay.commit(&mut self.payload).map_err(Failure::Storage)?;
        self.state.counters = changes.counters;
        if let Some(slots) = changes.slots {
            self.state.slots = Cow::Owned(slots);
        }
        if let Some(migrations) = changes.migrations {
            self.state.migrations = Cow::Owned(migrations);
        }
        self.has_effects = true;
        result
    }

    /// Appends the rows that summarize the whole batch.
    fn append_derived_rows(&mut self) -> Result<()> {
        let mut append = |row: &[u8], value: Option<&[u8]>| {
            let mutation = value.map_or(Mutation::Delete, Mutation::Put);
            Item::Write { row, mutation, change: None }.append_to(&mut self.payload)
        };
        self.overlay.count_deltas.sort_unstable_by_key(|(bucket, _)| *bucket);
        for deltas in self.overlay.count_deltas.chunk_by(|left, right| left.0 == right.0) {
            let bucket @ (slot, database) = deltas[0].0;
            let mut count = self.key_counts.get(bucket);
            deltas.iter().for_each(|(_, delta)| count += *delta);
            let mut buffer = [0; 2 * size_of::<KeyCount>()];
            let value = postcard::to_slice(&count, &mut buffer).map_err(encoding_error)?;
            append(&keys::key_count(slot, database), (count.keys != 0).then_some(value))?;
        }
        let (applied, cleared) =
            (self.environment.applied, self.overlay.instructions.contains(&Instruction::Clear));
        if cleared || *self.state.slots != *applied.slots {
            append(&keys::SLOTS_ROW, Some(&encode_slots(&self.state.slots)?))?;
        }
        if cleared || *self.state.migrations != *applied.migrations {
            append(&keys::MIGRATIONS_ROW, Some(&self.state.migrations.encode()?))?;
        }
        append(&keys::COUNTERS_ROW, Some(&self.state.counters.encode()))
    }
}

/// Runs a transaction with its bookkeeping: the request ID, and the outbox of a migration.
fn run(txn: &mut Txn<'_>, transaction: &Transaction, entry_capacity: u64) -> Result<Outcome, Failure> {
    execute::admit(txn, transaction)?;
    let request =
        match transaction.id.as_ref().map(|id| sessions::look_up(txn, id, transaction)).transpose()? {
            Some(Lookup::Repeat(outcome)) => return Ok(outcome),
            Some(Lookup::New(request)) => Some(request),
            None => None,
        };
    if execute::is_internal(transaction) {
        txn.max_written_bytes = entry_capacity;
    } else {
        txn.max_written_bytes = txn.max_written_bytes.min(entry_capacity);
        txn.may_throttle = !transaction.is_read_only();
    }
    let mut result = execute::run(txn, transaction);
    // The bookkeeping is not charged to the client.
    txn.max_written_bytes = entry_capacity;
    match (&mut result, request) {
        (Ok(outcome), Some(request)) => request.remember(txn, transaction, outcome)?,
        (Ok(_) | Err(Failure::AbortAfterCleanup(_)), _) => {}
        (Err(_), _) => return result,
    }
    if txn.overlay.has_pending() {
        migration::record_changes(txn)?;
    }
    result
}

impl Evaluator<Keyspace> for Batch<'_> {
    fn evaluate(&mut self, request: &Request, effort: Effort) -> Option<Response> {
        let applied: &Published = self.environment.applied;
        let config = &applied.config;
        let light = (effort == Effort::Light).then(|| Budget::reduced(config.light, self.elapsed_us));
        let reply_target = request.reply_target_bytes.min(config.full.reply_bytes as usize);
        let mut response =
            Response { results: Vec::with_capacity(request.transactions.len()), ..Response::default() };
        let mut reply_bytes = 0;
        for transaction in &request.transactions {
            let exclusive = transaction.commands.iter().any(Command::is_exclusive);
            let is_first = response.results.is_empty();
            let has_capacity = if is_first {
                self.payload.len() < config.batch_bytes || !self.has_effects
            } else {
                !self.is_full()
            };
            if self.sealed || !has_capacity || reply_bytes > reply_target || (exclusive && self.has_effects) {
                response.stop = Some(Stop::Yield);
                break;
            }
            let result = match &light {
                _ if execute::is_internal(transaction) => {
                    self.evaluate_transaction(&request.caller, transaction, &Budget::internal())
                }
                Some(light) => self.evaluate_transaction(&request.caller, transaction, light),
                None => {
                    let full = Budget::full(config.full, self.elapsed_us);
                    self.evaluate_transaction(&request.caller, transaction, &full)
                }
            };
            self.sealed = exclusive && self.has_effects;
            reply_bytes += result.as_ref().map_or(0, Outcome::size);
            match response.add(result, applied) {
                Ok(()) => {}
                Err(Failure::Storage(error)) => {
                    response.stop = Some(Stop::Retry(error.clone()));
                    (self.storage_failure, self.sealed) = (Some(error), true);
                }
                Err(_) if is_first && light.is_some() => return None,
                Err(_) => response.stop = Some(Stop::Yield),
            }
            if response.stop.is_some() {
                break;
            }
        }
        Some(response)
    }

    fn is_full(&self) -> bool {
        let config = &self.environment.applied.config;
        self.sealed
            || self.payload.len() >= config.batch_bytes
            || self.work_bytes >= config.batch_work_bytes
            || (self.elapsed_us)() >= config.batch_time_us
    }

    fn finish(mut self) -> Result<Proposal> {
        if let Some(error) = self.storage_failure {
            return Err(error);
        }
        if !self.has_effects && !self.environment.saw_unlogged_expiry.get() {
            return Ok(Proposal::default());
        }
        self.append_derived_rows()?;
        Ok(Proposal { payload: self.payload, must_log: true })
    }
}
