//! Evaluates requests on the leader, and collects their effects in one log entry.

mod parking;
mod receipt;
mod sizes;

use self::receipt::Receipt;
use super::machine::{Hints, Keyspace};
use super::pending::PendingEntries;
use super::request::{Request, Transaction};
use super::request_ids::{self, Lookup};
use super::response::{Response, Stop};
use super::rows::encode_slots;
use super::{blocking, execute};
use crate::access::Role;
use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::kv::migration;
use crate::kv::model::entry::{self, EntryItem, Instruction, Mutation, encoding_error};
use crate::kv::model::{Failure, KeyCount, KeyCounts, MAX_CHANNEL_BYTES, Message, Outcome, Reply};
use crate::kv::txn::{
    Budget, Environment, GroupState, Limits, Overlay, Published, Shortage, StateChanges, Throttling, Txn,
};
use crate::kv::types::command::Command;
use crate::kv::types::internal::InternalCommand;
use crate::limits::{Reservation, UNCHARGED_BYTES, pools};
use crate::replica::{
    Account, BatchContext, Callers, DiskAdmission, Effort, Evaluator, GroupTime, Proposal, Ticket,
    begin_payload, parse_payload,
};
use crate::store::keys;
use std::borrow::Cow;
use std::sync::atomic::Ordering;

/// An entry is allocated with the size of the previous one, up to this many bytes.
const MAX_PREALLOCATED_BYTES: usize = 256 << 10;
/// At most this many bytes of withdrawals wait for an entry.
const MAX_WAITING_WITHDRAWALS: usize = 256 << 10;
/// A long transaction is logged if it takes this many microseconds.
const LOGGED_EVALUATION_US: u64 = 1_000_000;

/// What an application pays for each row and byte that it writes, in nanoseconds. Every replica has to log,
/// apply and compact them, and that time cannot be measured for one request.
const ROW_PRICE_NS: u64 = 3000;
const BYTE_PRICE_NS: u64 = 8;

/// The transactions that are being evaluated into one log entry. Each sees the effects of the earlier ones.
pub struct Batch<'a> {
    environment: Environment<'a>,
    key_counts: &'a KeyCounts,
    pending: &'a PendingEntries,
    hints: &'a mut Hints,
    space: DiskAdmission,
    max_effect_bytes: u64,
    /// Whether the batch holds a long transaction, whose effects may span entries.
    is_long: bool,
    elapsed_us: &'a dyn Fn() -> u64,
    /// The in-memory state after the transactions so far.
    state: GroupState<'a>,
    overlay: Overlay,
    has_effects: bool,
    /// Whether the last transaction had an effect that its receipt must show, unless it failed.
    had_effect: bool,
    work_bytes: u64,
    written_rows: u64,
    /// See [`Evaluator::take_parked_costs`].
    parked_costs: Vec<(Account, u64)>,
    /// Set by a transaction that requires a separate log entry.
    sealed: bool,
    storage_failure: Option<Error>,
    /// The messages that the last transaction published.
    messages: Vec<Message>,
    /// Pays for the large replies and messages that have not been added to a response yet.
    memory: Option<Reservation>,
    /// The number of waiters that were re-evaluated but still could not be served.
    misses: usize,
    /// What has to be removed after the current transaction.
    shortages: Vec<Shortage>,
    /// The databases in which this batch has found no further expired key.
    fully_expired: Vec<u8>,
}

impl<'a> Batch<'a> {
    pub fn new(
        environment: Environment<'a>,
        key_counts: &'a KeyCounts,
        pending: &'a PendingEntries,
        hints: &'a mut Hints,
        context: BatchContext<'a>,
    ) -> Batch<'a> {
        let mut state = GroupState::of(environment.applied);
        state.counters.set_time(GroupTime { clock: environment.now, wall_offset: environment.wall_offset });
        Batch {
            overlay: Overlay::new(begin_payload(entry::FORMAT, environment.now, hints.expected_entry_bytes)),
            environment,
            key_counts,
            pending,
            hints,
            space: context.space,
            max_effect_bytes: context.max_effect_bytes,
            is_long: false,
            elapsed_us: context.elapsed_us,
            state,
            has_effects: false,
            had_effect: false,
            work_bytes: 0,
            written_rows: 0,
            parked_costs: Vec::new(),
            sealed: false,
            storage_failure: None,
            messages: Vec::new(),
            memory: None,
            misses: 0,
            shortages: Vec::new(),
            fully_expired: Vec::new(),
        }
    }

    /// Evaluates a transaction with `body`, and either appends its effects to the entry or rolls them back.
    fn evaluate_transaction(
        &mut self,
        (request, receipt): (&Request, Option<&Receipt>),
        transaction: &Transaction,
        budget: &Budget<'_>,
        body: impl FnOnce(&mut Txn<'_>) -> Result<Outcome, Failure>,
    ) -> Result<Outcome, Failure> {
        self.had_effect = false;
        self.shortages.clear();
        self.hints.deletions.roll_back_to(self.state.counters.version);
        let entry_capacity = if self.is_long {
            // During a migration, each row is also named in the outbox.
            (entry::MAX_BYTES as u64).max(3 * budget.limits().written_bytes)
        } else {
            entry::MAX_BYTES.saturating_sub(self.overlay.committed_bytes()) as u64
        };

        // Run the commands. Their rows, and the receipt if they had an effect, stay pending in the overlay.
        let work_before = budget.work_bytes();
        let room = MAX_WAITING_WITHDRAWALS.saturating_sub(self.hints.withdrawals.len());
        let deletions = Some(&mut self.hints.deletions);
        let mut txn =
            Txn::new(&self.environment, &request.caller, budget, &self.state, &mut self.overlay, deletions);
        txn.withdrawal_history = Some(&mut self.hints.withdrawal_history);
        let has_disk_space = || self.space.would_admit(true);
        let result = execute::catch_panic(|| {
            let mut outcome = run(&mut txn, transaction, entry_capacity, &mut self.shortages, body)?;
            if transaction
                .commands
                .iter()
                .any(|command| matches!(command, Command::Undo(_) | Command::Internal(_)))
            {
                txn.withdrawals.clear();
            }
            txn.log_withdrawals(room)?;
            // Reads keep working when not even deletions are admitted. No migration makes progress then either.
            if let Some(example) = txn.take_whole_use()
                && self.space.would_admit(false)
            {
                txn.mark_whole(example)?;
            }
            let is_waiting = transaction.wait.is_some() && blocking::is_unserved(&outcome);
            if let Some(receipt) = receipt
                && !is_waiting
                && txn.has_effect()
            {
                receipt.store_with(&mut txn, &mut outcome, has_disk_space)?;
                self.had_effect = true;
            }
            Ok(outcome)
        });
        let result = result
            .and_then(|outcome| reserve_reply(&txn, request, &outcome, &mut self.memory).map(|()| outcome));
        let mut changes = txn.into_changes();
        if result.is_err() {
            changes.withdrawals.clear();
        }
        for withdrawal in changes.withdrawals.drain(..) {
            let item = EntryItem::Instruction(Instruction::Withdrawn(Box::new(withdrawal)));
            item.append_to(&mut self.hints.withdrawals).map_err(Failure::Storage)?;
        }
        self.work_bytes += budget.work_bytes() - work_before;
        self.messages = std::mem::take(&mut self.overlay.messages);

        // Discard the rows if the transaction failed, or if the disk has no room for them.
        let has_effects = self.overlay.has_pending()
            || changes.counters != self.state.counters
            || changes.slots.is_some()
            || changes.control.is_some();
        if !has_effects || !matches!(result, Ok(_) | Err(Failure::AbortAfterCleanup(_))) {
            self.overlay.abort();
            // A write that has hit a limit is repeated if expired keys or idle uploads have made room for it.
            if !self.shortages.is_empty() && self.make_room() {
                return Err(Failure::Throttled);
            }
            return result;
        }
        let may_get_space = self.space.must_wait(true);
        if self.is_long {
            // It cannot stop halfway, so the reserve must remain after all of it has been written.
            self.space.charge(self.overlay.pending_bytes());
        }
        if let Err(error) = self.space.admit(self.overlay.pending_bytes(), changes.grows) {
            self.overlay.abort();
            if may_get_space {
                return Err(Failure::Throttled);
            }
            return Err(Failure::Abort(self.name_largest_databases(error, &request.caller)));
        }

        self.commit(changes)?;
        if !self.shortages.is_empty() {
            self.make_room();
        }
        result
    }

    /// Makes the current transaction part of the entry, where later transactions and waiters see it.
    #[inline(always)]
    fn commit(&mut self, changes: StateChanges) -> Result<(), Failure> {
        if !self.hints.waiters.is_empty() {
            self.overlay.pending_rows().for_each(|row| self.hints.waiters.signal(row));
            for instruction in self.overlay.pending_instructions() {
                if let Instruction::Flush(flush) = instruction
                    && let Some(databases) = flush.databases()
                {
                    self.hints.waiters.signal_databases(databases);
                }
            }
        }
        self.written_rows += self.overlay.pending_row_count();
        self.overlay.commit().map_err(Failure::Storage)?;
        self.state.counters = changes.counters;
        if let Some(slots) = changes.slots {
            self.state.slots = Cow::Owned(slots);
        }
        if let Some(control) = changes.control {
            self.state.control = Cow::Owned(control);
        }
        self.has_effects = true;
        Ok(())
    }

    /// Completes the receipt of `request`. Its effects are in the entry already, so this fails only with the store.
    fn update_receipt(&mut self, request: &Request, receipt: Receipt) {
        let budget = Budget::internal(&|| 0);
        let mut txn =
            Txn::new(&self.environment, &request.caller, &budget, &self.state, &mut self.overlay, None);
        let updated = receipt.update(&mut txn).map_err(Failure::into_error);
        self.space.charge(self.overlay.pending_bytes());
        if let Err(error) = updated.and_then(|()| self.overlay.commit()) {
            self.fail(error);
        }
    }

    /// Discards the whole batch, and stops the replica.
    fn fail(&mut self, error: Error) {
        self.storage_failure = Some(error);
        self.sealed = true;
    }

    /// Whether applying the batch does nothing but change rows, and the in-memory copies that [`PendingEntries`] has.
    fn changes_only_rows(&self) -> bool {
        let applied = self.environment.applied;
        // An expiry cursor that is out of date only costs time.
        let is_harmless = |instruction: &Instruction| {
            matches!(
                instruction,
                Instruction::Notify(_)
                    | Instruction::Origin(_)
                    | Instruction::AdvanceExpiryCursor(_)
                    | Instruction::Flush(_)
                    | Instruction::Withdrawn(_)
            )
        };
        !self.sealed
            && self.overlay.instructions.iter().all(is_harmless)
            && matches!(self.state.slots, Cow::Borrowed(_))
            && self.state.control.migrations.has_frozen_slots()
                == applied.control.migrations.has_frozen_slots()
    }

    /// Appends the rows that summarize the whole batch.
    fn append_derived_rows(&mut self, payload: &mut Vec<u8>) -> Result<()> {
        let mut append = |row: &[u8], value: Option<&[u8]>| {
            let mutation = value.map_or(Mutation::Delete, Mutation::Put);
            EntryItem::Write { row, mutation, change: None }.append_to(payload)
        };
        for (slot, delta) in self.overlay.take_count_deltas() {
            let mut count = self.pending.key_count(self.key_counts, slot);
            count += delta;
            let mut buffer = [0; 2 * size_of::<KeyCount>()];
            let value = postcard::to_slice(&count, &mut buffer).map_err(encoding_error)?;
            append(&keys::key_count(slot), (count != KeyCount::default()).then_some(value))?;
        }
        let applied = self.environment.applied;
        if *self.state.slots != *applied.slots {
            append(&keys::SLOTS_ROW, Some(&encode_slots(&self.state.slots)?))?;
        }
        if *self.state.control != *applied.control {
            append(&keys::CONTROL_ROW, Some(&self.state.control.encode()?))?;
        }
        let counters = &mut self.state.counters;
        counters.last_unique_us = counters.last_unique_us.max(applied.last_unique_us.load(Ordering::Relaxed));
        append(&keys::COUNTERS_ROW, Some(&counters.encode()))
    }
}

/// Adds a large reply, with the messages that its transaction has published, to `memory`. Fails if this node or the
/// sender has no memory for them. This is checked while the transaction can still be rolled back.
fn reserve_reply(
    txn: &Txn<'_>,
    request: &Request,
    outcome: &Outcome,
    memory: &mut Option<Reservation>,
) -> Result<(), Failure> {
    let bytes = outcome.size() + txn.overlay.messages.iter().map(Message::size).sum::<usize>();
    if bytes <= UNCHARGED_BYTES {
        return Ok(());
    }
    let memory = memory.get_or_insert_with(|| pools::REPLIES.empty(request.caller.tenant()));
    if !request.small_replies_only && memory.grow_or_overdraw(bytes).is_ok() {
        return Ok(());
    }
    let error = Error::new(ErrorCode::Overloaded, "unread replies hold too much memory")
        .outcome(ErrorOutcome::NothingWritten);
    Err(Failure::Retry(error.hint("read the pending replies, or request less data at a time")))
}

/// Returns whether a transaction needs the log only because of the writes around it, or of an expiry.
fn suits_a_snapshot(transaction: &Transaction) -> bool {
    transaction.is_read_only()
        && !transaction.has_script()
        && transaction.preconditions.is_empty()
        && transaction.id.is_none()
        && transaction.wait.is_none()
}

/// Leaves a trace on the leader, because the client may have given up before the cost was known.
fn log_long_transaction(transaction: &Transaction, time_us: u64, has_succeeded: bool) {
    let script = transaction.scripts().next().map(|script| format!("script {}", script.digest()));
    let key = transaction.keys().next();
    let key = key.map(|key| format!(" on key {} of database {}", printable(key.name()), key.database()));
    log::warn!(
        "{}{} held up other writes for {} ms{}",
        script.as_deref().unwrap_or("a transaction"),
        key.unwrap_or_default(),
        time_us / 1000,
        if has_succeeded { "" } else { ", and failed" }
    );
}

/// Returns the error for a request of a read token that exceeds the light budget.
pub fn too_expensive_for_a_reader() -> Error {
    Error::new(
        ErrorCode::Overloaded,
        "this read has to run among the writes, and is too expensive for a read token",
    )
    .hint("retry, read less at a time, or do not WATCH keys that do not exist")
}

/// Runs a transaction and does the associated bookkeeping: records its request ID, and adds its changes to the
/// outbox of any migration in progress.
fn run(
    txn: &mut Txn<'_>,
    transaction: &Transaction,
    entry_capacity: u64,
    shortages: &mut Vec<Shortage>,
    body: impl FnOnce(&mut Txn<'_>) -> Result<Outcome, Failure>,
) -> Result<Outcome, Failure> {
    execute::admit(txn, transaction)?;
    let request =
        match transaction.id.as_ref().map(|id| request_ids::look_up(txn, id, transaction)).transpose()? {
            Some(Lookup::Repeat(outcome)) => return Ok(outcome),
            Some(Lookup::New(request)) => Some(request),
            None => None,
        };
    if execute::is_internal(transaction) {
        txn.max_written_bytes = entry_capacity;
    } else {
        txn.max_written_bytes = txn.max_written_bytes.min(entry_capacity);
        txn.throttling = if transaction.is_read_only() { Throttling::Exempt } else { Throttling::Unchecked };
    }
    execute::observe(txn, transaction);
    let mut result = body(txn);
    if !txn.control().databases.is_empty() && result.is_ok() && !execute::is_internal(transaction) {
        let caller = txn.caller();
        txn.check_sizes(
            sizes::upload_bytes(transaction),
            || sizes::is_exempt(caller, transaction),
            shortages,
        )?;
    }
    // The bookkeeping is not charged to the client.
    txn.max_written_bytes = entry_capacity;
    txn.throttling = Throttling::Exempt;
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

impl<'a> Batch<'a> {
    /// Returns the budget for one transaction of `request`.
    fn budget_for(&self, request: &Request, effort: Effort) -> Budget<'a> {
        let config = &self.environment.applied.config;
        // A read token must never hold up writes.
        match if request.caller.role == Role::Read { Effort::Light } else { effort } {
            Effort::Light => Budget::reduced(config.light, self.elapsed_us),
            Effort::Heavy => Budget::reduced(config.heavy, self.elapsed_us),
            Effort::Long => {
                let limits = config.long;
                let written_bytes = limits.written_bytes.min(self.max_effect_bytes);
                let time_us = limits.time_us.min(self.time_limit_us(request));
                Budget::full(Limits { written_bytes, time_us, ..limits }, self.elapsed_us)
            }
        }
    }

    /// Returns the time limit that the operator has set for the database of `request`. A restore must not
    /// fail because of it.
    fn time_limit_us(&self, request: &Request) -> u64 {
        let is_load =
            request.transactions.iter().all(|transaction| sizes::is_exempt(&request.caller, transaction));
        if is_load { u64::MAX } else { request.time_limit_us(&self.state.control) }
    }

    fn record_cleanup(&mut self, command: &InternalCommand, result: &Result<Outcome, Failure>) {
        let database = match command {
            InternalCommand::Cleanup => None,
            InternalCommand::CleanDatabase { database, .. } => Some(*database),
            _ => return,
        };
        // This is the timer of the withdrawals that no other entry has taken along.
        self.has_effects |= !self.hints.withdrawals.is_empty();
        let has_more =
            matches!(result, Ok(Outcome::Executed(replies)) if replies[..] == [Reply::from_bool(true)]);
        self.hints.record_cleanup(database, self.environment.now, has_more);
    }

    fn is_full_at(&self, elapsed_us: u64) -> bool {
        let config = &self.environment.applied.config;
        self.sealed
            || self.overlay.committed_bytes() >= config.batch_bytes
            || self.work_bytes >= config.batch_work_bytes
            || elapsed_us >= config.batch_time_us
    }

    /// Prepares for a request with `effort`. Returns the response if the request has to wait.
    fn begin_request(&mut self, effort: Effort) -> Option<Response> {
        self.is_long = effort == Effort::Long;
        // The requests for frozen slots wait for the last steps of the migration, which must not be held up.
        (self.is_long && self.state.control.migrations.has_frozen_slots()).then(|| {
            let error = Error::new(
                ErrorCode::Migrating,
                "a long transaction cannot start while a migration is ending",
            );
            Response { stop: Some(Stop::Retry(error.hint("retry in a moment"))), ..Response::default() }
        })
    }

    /// Implements [`Evaluator::evaluate`]: runs the transactions of `request` in order, for as long as they
    /// fit. The router submits the rest again. Returns `None` if the first one needs more `effort`.
    ///
    /// If `callers` is given, also serves the blocked commands that each transaction has woken.
    fn evaluate_request(
        &mut self,
        request: &Request,
        effort: Effort,
        mut callers: Option<&mut Callers<'_, Response>>,
    ) -> Option<Response> {
        let applied: &Published = self.environment.applied;
        // With light effort, all transactions share one budget. A token that may only read never gets more.
        let is_light = effort == Effort::Light || request.caller.role == Role::Read;
        let light = is_light.then(|| self.budget_for(request, Effort::Light));
        let mut now_us = light.as_ref().map_or_else(self.elapsed_us, Budget::started_us);
        let turn_end_us = now_us.saturating_add(self.environment.turn_us);
        let mut response =
            Response { results: Vec::with_capacity(request.transactions.len()), ..Response::default() };
        let mut size = ResponseSize::default();
        let mut receipt = Receipt::of(request);

        for (position, transaction) in request.transactions.iter().enumerate() {
            // Stop once the batch, the response or the receipt is full.
            let is_first = position == 0;
            let is_exclusive = transaction.commands.iter().any(Command::is_exclusive);
            let has_room = if is_first {
                self.can_begin_request()
            } else {
                !self.is_full_at(now_us) && now_us < turn_end_us
            };
            let is_receipt_full =
                receipt.as_ref().is_some_and(Receipt::is_full) && !transaction.is_read_only();
            if !has_room || (is_exclusive && self.has_effects) || size.is_full(request) || is_receipt_full {
                response.stop = Some(Stop::Yield);
                break;
            }

            // Evaluate the transaction. Its reply is added to the memory that the response has reserved.
            let budget = if execute::is_internal(transaction) {
                &Budget::internal(self.elapsed_us)
            } else if let Some(light) = &light {
                light
            } else {
                &self.budget_for(request, effort)
            };
            self.memory = response.memory.take();
            let result = self.evaluate_transaction((request, receipt.as_ref()), transaction, budget, |txn| {
                execute::run(txn, transaction)
            });
            response.memory = self.memory.take();
            let had_effect = self.had_effect && result.is_ok();
            self.sealed = self.is_long || (is_exclusive && self.has_effects);

            // Pass on what it has done to others: cleanup, subscribers and blocked commands.
            if let [Command::Internal(command)] = &transaction.commands[..] {
                self.record_cleanup(command, &result);
            }
            if let Ok(outcome) = &result {
                size.add(outcome, &self.messages);
                if transaction.is_vain_attempt(&result) {
                    response.stop = Some(Stop::Yield);
                }
                if !self.messages.is_empty() {
                    response.publications.add(
                        position,
                        transaction,
                        &mut self.messages,
                        &applied.config.audience,
                    );
                }
            }
            if let Some(callers) = &mut callers {
                self.wake_signaled(callers);
            }

            // Record its cost.
            let started_us = std::mem::replace(&mut now_us, (self.elapsed_us)());
            if self.is_long && (LOGGED_EVALUATION_US..u64::MAX).contains(&now_us) {
                log_long_transaction(transaction, now_us, result.is_ok());
            }
            response.cost.add_evaluation(now_us.saturating_sub(started_us), || transaction.fingerprint());

            // Record its result. If it has none because it needs a larger budget, decide where it runs next.
            match response.add(result, applied) {
                Ok(()) => response.cost.work += budget.take_work(),
                Err(Failure::Storage(error)) => {
                    response.stop = Some(Stop::Retry(error.clone()));
                    self.fail(error);
                }
                Err(_) if is_first && request.caller.role == Role::Read => {
                    response.results.push(Err(too_expensive_for_a_reader()))
                }
                // The router runs it on a snapshot next time, where it holds up nobody and can be streamed.
                Err(_) if effort == Effort::Heavy && suits_a_snapshot(transaction) => {
                    response.stop = Some(Stop::Yield)
                }
                Err(_) if is_first && effort != Effort::Long => return None,
                Err(_) => response.stop = Some(Stop::Yield),
            }
            if let Some(receipt) = &mut receipt
                && let Some(result) = response.results.get_mut(position)
                && let Err(error) =
                    receipt.add(result, had_effect, position + 1 == request.transactions.len())
            {
                self.fail(error);
            }
            if response.stop.is_some() {
                break;
            }
        }
        if let Some(receipt) = receipt.filter(Receipt::is_outdated) {
            self.update_receipt(request, receipt);
        }
        Some(response)
    }

    /// Returns whether the first transaction of a request may run. Time is no obstacle, so that every request
    /// makes progress.
    fn can_begin_request(&self) -> bool {
        let has_room = self.overlay.committed_bytes() < self.environment.applied.config.batch_bytes;
        !self.sealed && (has_room || !self.has_effects)
    }
}

/// What the response to a request holds so far, in bytes.
#[derive(Default)]
struct ResponseSize {
    /// The replies, and the messages that have been published.
    reply_bytes: usize,
    /// See [`Message::channel_cost`].
    channel_bytes: u64,
}

impl ResponseSize {
    fn add(&mut self, outcome: &Outcome, messages: &[Message]) {
        self.reply_bytes += outcome.size();
        for message in messages {
            self.reply_bytes += message.size();
            self.channel_bytes += message.channel_cost();
        }
    }

    fn is_full(&self, request: &Request) -> bool {
        let target_bytes = request.reply_target_bytes.min(Limits::BOUNDED.reply_bytes as usize);
        self.reply_bytes > target_bytes || self.channel_bytes >= MAX_CHANNEL_BYTES
    }
}

impl Evaluator<Keyspace> for Batch<'_> {
    fn evaluate(&mut self, request: &Request, effort: Effort) -> Option<Response> {
        self.begin_request(effort).or_else(|| self.evaluate_request(request, effort, None))
    }

    fn evaluate_or_park(
        &mut self,
        ticket: Option<Ticket>,
        request: &Request,
        effort: Effort,
        callers: &mut Callers<'_, Response>,
    ) -> bool {
        let response = match (self.begin_request(effort), ticket.zip(request.as_blocking())) {
            (None, Some((ticket, blocking))) => {
                return self.evaluate_blocking(ticket, request, blocking, effort, callers);
            }
            (None, None) => self.evaluate_request(request, effort, Some(callers)),
            (response, _) => response,
        };
        response.map(|response| callers.respond(ticket, response)).is_some()
    }

    fn resume_parked(&mut self, callers: &mut Callers<'_, Response>) -> bool {
        self.wake_deferred(callers)
    }

    fn take_parked_costs(&mut self) -> Vec<(Account, u64)> {
        std::mem::take(&mut self.parked_costs)
    }

    fn price_us(&self) -> u64 {
        (ROW_PRICE_NS * self.written_rows + BYTE_PRICE_NS * self.overlay.committed_bytes() as u64) / 1000
    }

    fn is_full(&self) -> bool {
        self.is_full_at((self.elapsed_us)())
    }

    fn finish(mut self) -> Result<Proposal> {
        if let Some(error) = self.storage_failure {
            return Err(error);
        }
        if !self.has_effects && !self.environment.saw_unlogged_expiry.get() {
            return Ok(Proposal::default());
        }
        let mut payload = self.overlay.take_payload(self.environment.view)?;
        payload.append(&mut self.hints.withdrawals);
        self.append_derived_rows(&mut payload)?;
        self.hints.expected_entry_bytes = payload.len().min(MAX_PREALLOCATED_BYTES);
        let (_, body) = parse_payload(&payload, entry::FORMAT)?;
        let part_bytes = self.environment.applied.config.part_bytes;
        let cuts = if self.is_long { entry::cuts(body, part_bytes)? } else { Vec::new() };
        Ok(Proposal { payload, must_log: true, may_look_ahead: self.changes_only_rows(), cuts })
    }
}
