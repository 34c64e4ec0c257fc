//! The keyspace as a replicated state machine: loading it, and applying log entries to it.

use super::batch::Batch;
use super::execute;
use super::pending::PendingEntries;
use super::request::{Request, Transaction};
use super::response::{Response, Stop};
use super::rows::{decode_slots, encode_slots, linked_record};
use super::waiters::Waiters;
use crate::api::slots::SlotTable;
use crate::encoding::codec;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::model::entry::{self, EntryItem, Instruction, Mutation};
use crate::kv::model::{ControlState, Counters, KeyCounts, delta};
use crate::kv::txn::reclaim::cleanup;
use crate::kv::txn::{Config, DeletionHistory, Environment, ExpiryCursors, Published, WithdrawalHistory};
use crate::kv::types::command::Command;
use crate::kv::types::internal::InternalCommand;
use crate::replica::{
    Account, Applied, BatchContext, DigestInstruction, GroupTime, Payload, RequestClass, StateMachine,
    Ticket, parse_payload,
};
use crate::store::log::Position;
use crate::store::record::ValuePointer;
use crate::store::state::{self, State, View};
use crate::store::{keys, record};
use bytes::Bytes;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

/// How often cleanup runs, in milliseconds. A run that finds nothing to do does not write to the log.
const CLEANUP_INTERVAL_MS: u64 = 1000;

/// Beside other applications, a request or a step of cleanup yields after this fraction of the time of a batch.
const SHORT_TURNS_PER_BATCH: u64 = 8;

/// Returns the rows of a new group that owns `slots`.
///
/// # Errors
///
/// [`ErrorCode::Internal`] if the slot table cannot be encoded.
pub fn initial_rows(slots: &SlotTable) -> Result<state::WriteBatch> {
    let mut rows = state::WriteBatch::default();
    rows.put(keys::COUNTERS_ROW.to_vec(), Counters::default().encode());
    rows.put(keys::SLOTS_ROW.to_vec(), encode_slots(slots)?);
    Ok(rows)
}

/// State that is not replicated. It is safe to lose this state, or a log entry that it was derived from.
#[derive(Debug, Default)]
pub struct Hints {
    /// The term in which this replica last evaluated a batch.
    term: u64,
    pub deletions: DeletionHistory,
    pub waiters: Waiters,
    pub expected_entry_bytes: usize,
    /// The encoded [withdrawals](Instruction::Withdrawn) that wait for an entry.
    pub withdrawals: Vec<u8>,
    pub withdrawal_history: WithdrawalHistory,
    /// For the group (`None`) and for each database, when its last complete cleanup began, on the group clock.
    cleaned_at: BTreeMap<Option<u8>, u64>,
}

impl Hints {
    /// Records a step of the cleanup of the group or of a database. If it has left work, the next step is due at once.
    pub fn record_cleanup(&mut self, database: Option<u8>, clock: u64, has_more: bool) {
        if has_more {
            self.cleaned_at.remove(&database);
        } else {
            self.cleaned_at.insert(database, clock);
        }
    }

    /// Lets the cleanup of `database` run at the next tick.
    pub fn request_cleanup(&mut self, database: u8) {
        self.cleaned_at.remove(&Some(database));
    }

    fn may_clean(&self, database: Option<u8>, clock: u64) -> bool {
        self.cleaned_at.get(&database).is_none_or(|at| clock.abs_diff(*at) >= CLEANUP_INTERVAL_MS)
    }
}

/// The state machine of a worker.
#[derive(Debug)]
pub struct Keyspace {
    applied: Published,
    key_counts: KeyCounts,
    expiry_cursors: ExpiryCursors,
    hints: Hints,
    pending: PendingEntries,
}

impl StateMachine for Keyspace {
    type Config = Config;
    type Request = Request;
    type Response = Response;
    type Published = Published;
    type Batch<'a> = Batch<'a>;

    fn load(state: &dyn State, config: &Config) -> Result<Keyspace> {
        let required = |row: &[u8], name: &str| {
            let missing =
                || Error::new(ErrorCode::Corrupt, format!("the {name} row is missing from the store"));
            state.get(row)?.ok_or_else(missing)
        };
        let counters = Counters::decode(&required(&keys::COUNTERS_ROW, "counters")?)?;
        let slots = decode_slots(&required(&keys::SLOTS_ROW, "slots")?)?;
        let control = state.get(&keys::CONTROL_ROW)?.map(|row| ControlState::decode(&row)).transpose()?;
        let key_counts = KeyCounts::load(state)?;
        let applied = Published {
            counters,
            databases: key_counts.totals(&slots),
            slots: Arc::new(slots),
            control: Arc::new(control.unwrap_or_default()),
            config: Arc::new(config.clone()),
            pins: Arc::default(),
            evictor: Arc::default(),
            estimates: Arc::default(),
            random_draws: Arc::new(config.random_seed.into()),
            last_unique_us: Arc::default(),
            rows_read: Arc::default(),
        };
        Ok(Keyspace {
            applied,
            key_counts,
            expiry_cursors: ExpiryCursors::default(),
            hints: Hints::default(),
            pending: PendingEntries::default(),
        })
    }

    fn position(&self) -> Position {
        Position { index: self.applied.counters.index, term: self.applied.counters.term }
    }

    fn time(&self) -> GroupTime {
        GroupTime { clock: self.applied.counters.clock, wall_offset: self.applied.counters.wall_offset }
    }

    fn classify(request: &Request) -> RequestClass {
        let mut commands = request.transactions.iter().flat_map(|transaction| &transaction.commands);
        let runs_code =
            commands.clone().any(|command| matches!(command, Command::Script(_) | Command::Function(_)));
        let size = request.size();
        let unshared_size =
            if runs_code { request.transactions.iter().map(Transaction::size).sum() } else { size };
        RequestClass {
            tenant: request.caller.tenant(),
            account: request.payer().map(Account),
            bytes: size + commands.clone().count() * size_of::<Command>(),
            repeated_bytes: unshared_size - size,
            exclusive: commands.any(Command::is_exclusive),
            runs_code,
            internal: request.transactions.first().is_some_and(execute::is_internal),
            term: None,
        }
    }

    fn add_abandoned_time(response: &mut Response, time_us: u64) {
        response.cost.add_time(time_us);
    }

    fn is_complete(response: &Response) -> bool {
        response.stop.is_none()
    }

    fn throttled() -> Option<Response> {
        Some(Response { stop: Some(Stop::Throttled), ..Response::default() })
    }

    fn retract(mut response: Response) {
        response.publications.messages.clear();
    }

    /// The caller may still learn of its success from a receipt, so the messages must be sent.
    fn abandon(response: Response) {
        let mut publications = response.publications;
        if let Some(audience) = publications.audience.as_deref().and_then(OnceLock::get) {
            audience.publish(std::mem::take(&mut publications.messages));
        }
    }

    fn look_ahead(&mut self, view: Arc<dyn View>, at: Position, payload: &Bytes) -> Result<Arc<dyn View>> {
        self.pending.look_ahead((&self.applied, &self.key_counts), view, at, payload)
    }

    fn begin_batch<'a>(&'a mut self, view: &'a dyn View, context: BatchContext<'a>) -> Batch<'a> {
        // Other leaders may have deleted keys in the meantime.
        if std::mem::replace(&mut self.hints.term, context.term) != context.term {
            self.hints.deletions.raise_floor(self.applied.counters.version);
            self.hints.withdrawal_history.raise_floor(self.applied.counters.index);
        }
        let applied = self.pending.published(&self.applied);
        let batch_time_us = applied.config.batch_time_us;
        let environment = Environment {
            view,
            turn_us: if context.is_contended { batch_time_us / SHORT_TURNS_PER_BATCH } else { batch_time_us },
            applied,
            published_version: self.applied.counters.version,
            now: context.time.clock.max(applied.counters.clock),
            wall_offset: context.time.wall_offset,
            stale: false,
            expiry_cursors: &self.expiry_cursors,
            saw_unlogged_expiry: Cell::new(false),
            cancelled: context.cancelled,
        };
        Batch::new(environment, &self.key_counts, &self.pending, &mut self.hints, context)
    }

    fn apply(&mut self, state: &dyn State, at: Position, payload: &Payload) -> Result<Applied> {
        let body =
            if payload.bytes.is_empty() { &[][..] } else { parse_payload(&payload.bytes, entry::FORMAT)?.1 };
        let was_frozen = self.applied.control.migrations.has_frozen_slots();
        let locks_before = self.applied.control.locks.len();

        // Collect the rows of the entry, and keep the state in memory in step with them.
        let mut rows = state::WriteBatch::default();
        let mut slots_changed = false;
        let mut needs_compaction = false;
        let mut digest = None;
        for item in entry::items(body) {
            match item? {
                EntryItem::Transaction
                | EntryItem::Instruction(
                    Instruction::Acquired { .. }
                    | Instruction::Released { .. }
                    | Instruction::Handover { .. }
                    | Instruction::Adopted
                    | Instruction::Flush(_)
                    | Instruction::LibrariesChanged(_)
                    | Instruction::Withdrawn(_)
                    | Instruction::Notify(_)
                    | Instruction::Origin(_)
                    | Instruction::Undo(_)
                    | Instruction::UndoneElement { .. },
                ) => {}
                EntryItem::Write { row, mutation: Mutation::Put(value), .. } if row == keys::COUNTERS_ROW => {
                    self.applied.counters = Counters::decode(value)?;
                }
                EntryItem::Write { row, mutation, .. } => {
                    let value = materialize(state, payload, row, mutation)?;
                    slots_changed |= self.refresh(row, value.as_deref())?;
                    rows.changes.push((row.to_vec(), value));
                }
                EntryItem::Instruction(Instruction::Digest { id, members }) => {
                    digest = Some(DigestInstruction { id, members })
                }
                EntryItem::Instruction(Instruction::Compact) => needs_compaction = true,
                EntryItem::Instruction(Instruction::AdvanceExpiryCursor(row)) => {
                    self.expiry_cursors.advance(row)
                }
            }
        }

        // A step of cleanup has not seen the transactions that follow it in this entry.
        for (row, _) in rows.changes.iter().filter(|(_, value)| value.is_some()) {
            self.expiry_cursors.include(row);
        }
        self.expiry_cursors.clock = self.applied.counters.clock;

        // Update what is derived from the slots, the migrations and the locks.
        if slots_changed {
            self.applied.databases = self.key_counts.totals(&self.applied.slots);
            // The previous owner of the new slots may have deleted keys in them.
            self.hints.deletions.raise_floor(self.applied.counters.version);
            self.hints.withdrawal_history.raise_floor(self.applied.counters.index);
        }
        // Waiters are released if their slot is no longer served, or their consumer group is gone.
        if slots_changed || !was_frozen && self.applied.control.migrations.has_frozen_slots() {
            self.hints.waiters.signal_all();
        }
        // Reset the cursors if they may have skipped rows of slots that are now served, or no longer locked.
        let unfrozen = was_frozen && !self.applied.control.migrations.has_frozen_slots();
        if slots_changed || unfrozen || self.applied.control.locks.len() < locks_before {
            self.expiry_cursors.reset();
        }

        // The applied position is written together with the rows.
        self.applied.counters.index = at.index;
        self.applied.counters.term = at.term;
        self.pending.advance(at);
        rows.put(keys::COUNTERS_ROW.to_vec(), self.applied.counters.encode());
        Ok(Applied { rows, digest, needs_compaction })
    }

    fn due(&self, clock: u64) -> Vec<Request> {
        // A promoted group may hold rows of slots that it no longer owns.
        if self.applied.awaits_slots() {
            return Vec::new();
        }
        let mut steps = Vec::new();
        if self.hints.may_clean(None, clock) || self.has_unlogged_work() {
            steps.push(Request::internal(InternalCommand::Cleanup));
        }
        let with_data = self.applied.databases.iter().map(|(database, _)| database);
        let with_policy = self.applied.control.databases.keys().copied();
        let with_floor = self.applied.control.floors.keys().copied();
        for database in with_data.chain(with_policy).chain(with_floor).collect::<BTreeSet<u8>>() {
            if self.hints.may_clean(Some(database), clock)
                && cleanup::is_due(&self.applied, &self.expiry_cursors, database, clock)
            {
                let payer = self.applied.control.application_of(database);
                steps.push(Request::internal(InternalCommand::CleanDatabase { database, payer }));
            }
        }
        steps
    }

    fn has_unlogged_work(&self) -> bool {
        !self.hints.withdrawals.is_empty()
    }

    fn max_evaluation_us(&self) -> u64 {
        self.applied.config.long.time_us
    }

    fn next_parked_deadline(&self) -> Option<u64> {
        self.hints.waiters.due()
    }

    fn release_parked(&mut self) -> Vec<Ticket> {
        self.hints.waiters.take_all()
    }

    fn size_of_state(&self) -> u64 {
        self.applied.counters.bytes + self.applied.counters.unreferenced_bytes
    }

    fn size_of_snapshot(&self) -> u64 {
        self.size_of_state() + self.applied.counters.keys * record::HEADER_SIZE as u64
    }

    fn archived(&self) -> Option<u64> {
        self.applied.control.archive.as_ref().filter(|hold| !hold.is_restored).map(|hold| hold.released)
    }

    fn fork(&mut self) -> Keyspace {
        let Keyspace { applied, key_counts, expiry_cursors, hints, pending: _ } = self;
        let applied = applied.clone();
        let key_counts = key_counts.clone();
        let expiry_cursors = expiry_cursors.clone();
        Keyspace {
            applied,
            key_counts,
            expiry_cursors,
            hints: std::mem::take(hints),
            pending: PendingEntries::default(),
        }
    }

    fn join(&mut self, fork: Keyspace) {
        self.hints = fork.hints;
    }

    fn max_effect_bytes(&self) -> u64 {
        self.applied.config.long.written_bytes
    }

    fn inherit_local_state(&mut self, former: &Keyspace) {
        self.applied.pins = former.applied.pins.clone();
        self.applied.rows_read = former.applied.rows_read.clone();
    }

    fn publish(&self) -> Published {
        self.applied.clone()
    }
}

impl Keyspace {
    /// Updates the in-memory copy of `row`, if there is one. Returns whether the group's slots have changed.
    fn refresh(&mut self, row: &[u8], value: Option<&[u8]>) -> Result<bool> {
        if let Some(slot) = keys::decode_key_count(row) {
            let delta = self.key_counts.refresh(slot, value)?;
            self.applied.databases.add_owned(slot, delta, &self.applied.slots);
        } else if row == keys::CONTROL_ROW {
            self.applied.control = Arc::new(ControlState::decode(value.unwrap_or_default())?);
        } else if row == keys::SLOTS_ROW {
            let slots = Arc::new(decode_slots(value.unwrap_or_default())?);
            return Ok(std::mem::replace(&mut self.applied.slots, slots) != self.applied.slots);
        }
        Ok(false)
    }
}

/// Returns the contents of a row on this replica after `mutation` is applied.
fn materialize(
    state: &dyn State,
    payload: &Payload,
    row: &[u8],
    mutation: Mutation<'_>,
) -> Result<Option<Vec<u8>>> {
    let corrupt = |detail: &str| Error::new(ErrorCode::Corrupt, detail);
    Ok(Some(match mutation {
        Mutation::Delete => return Ok(None),
        Mutation::Put(value) => value.to_vec(),
        Mutation::PutValue { header: [], .. } | Mutation::LinkValue { header: [], .. } => {
            return Err(corrupt("a log entry has a record without a header"));
        }
        Mutation::PutValue { header, value } => {
            if let Some(ValuePointer { file, offset }) = payload.pointer
                && state.value_log().should_separate(value.len())
                && let Some(position) = codec::position(&payload.bytes, value)
            {
                let pointer = ValuePointer { file, offset: offset + position as u32 };
                record::encode_indirect(header, pointer, value.len())
            } else {
                [header, value].concat()
            }
        }
        Mutation::LinkValue { header, source } => linked_record(header, source, state.get(source)?)?,
        Mutation::Patch(patch) => delta::apply(state.get(row)?.as_deref(), patch)?,
    }))
}

/// A consistent view of a group's keyspace at one applied index.
pub type Snapshot = crate::replica::Snapshot<Keyspace>;
