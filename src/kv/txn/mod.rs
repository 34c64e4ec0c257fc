//! The interface between commands and the rows.
//!
//! A [`Txn`] reads the `published` state, writes to an `overlay`, and charges its work to a `budget` from the `config`.
//! [`records`] stores whole keys. [`strings`] and [`collection`] store the values that need further rows, and
//! [`reclaim`] deletes rows in the background. [`clients`] is what a group remembers between requests, and
//! [`verify`] checks the rows. `policies` enforces the size limits of databases, and `libraries` stores the
//! libraries of functions.
//!
//! A rollback discards the overlay's rows and the [`GroupState`]. It does not undo changes to the leader's
//! *hints*, such as the times of reads, the victims of eviction and the history of deletions. Later writes
//! reuse the versions of a transaction that was rolled back, so a hint may only choose what to look at, or
//! make a client retry. The rows decide what is deleted.

mod budget;
pub mod clients;
pub mod collection;
mod config;
mod libraries;
mod overlay;
mod policies;
mod published;
pub mod reclaim;
mod records;
pub mod sample;
pub mod strings;
pub mod verify;
mod whole;
mod withdrawals;

pub use budget::{Budget, TIME_HINT, size_hint};
pub use clients::deletions::DeletionHistory;
pub use clients::scan_cursors::ScanCursors;
pub use config::{
    Audience, Config, DatabaseNames, Limits, ScriptConfig, ScriptHandler, ScriptScope, SharedAudience,
};
pub use overlay::Overlay;
pub use policies::Shortage;
pub use published::{Published, head};
pub use reclaim::expiry::ExpiryCursors;
pub use records::{KeyEntry, Stored, is_expired, store_plain};
pub use withdrawals::WithdrawalHistory;

use super::model::entry::{Change, Instruction, Withdrawal};
use super::model::migrations::{Migrations, Throttle};
use super::model::{
    ArchiveHold, ControlState, Counters, DatabaseCounts, Failure, Key, KeyCount, Message, Notification,
    NotifyFlags, Pin, Reply, Selection, StreamedReply, migrating,
};
use crate::access::Caller;
use crate::api::SlotSet;
use crate::api::slots::{SlotTable, split_database};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, ErrorOutcome};
use crate::store::keys::{self, Space};
use crate::store::record::{self, Meta};
use crate::store::state::{View, Visitor};
use bytes::Bytes;
use overlay::{Contents, Savepoint};
use std::borrow::Cow;
use std::cell::Cell;
use std::num::NonZeroU64;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// What a brief scan is charged for its seeks and the deleted rows that it passes, which it cannot count.
const ROWS_PER_BRIEF_SCAN: u64 = 16;

/// The inputs shared by all transactions in a batch or a read request.
pub struct Environment<'a> {
    pub view: &'a dyn View,
    /// The in-memory state that corresponds to `view`.
    pub applied: &'a Published,
    /// The version that readers see. It is lower than that of `applied` if `view` includes entries that may
    /// yet be lost.
    pub published_version: u64,
    /// The microseconds after which a request begins no further transaction, and a step of cleanup ends.
    pub turn_us: u64,
    /// The current time on the group clock.
    pub now: u64,
    /// How far the wall clock is ahead of `now`.
    pub wall_offset: i64,
    /// Whether this is a stale read, in which case `now` is only the time of the last applied entry.
    pub stale: bool,
    pub expiry_cursors: &'a ExpiryCursors,
    /// Set when a key was treated as expired although the log's clock has not reached its expiry time. A later
    /// leader with a slower clock could return the key again, unless the current time is logged.
    pub saw_unlogged_expiry: Cell<bool>,
    /// Stops a running script when it is set.
    pub cancelled: Option<&'a Arc<AtomicBool>>,
}

/// The in-memory state that a transaction can change.
#[derive(Debug, Clone)]
pub struct GroupState<'a> {
    pub counters: Counters,
    pub slots: Cow<'a, SlotTable>,
    pub control: Cow<'a, ControlState>,
}

impl<'a> GroupState<'a> {
    pub fn of(applied: &'a Published) -> GroupState<'a> {
        let slots = Cow::Borrowed(&*applied.slots);
        let control = Cow::Borrowed(&*applied.control);
        GroupState { counters: applied.counters, slots, control }
    }
}

/// The changes that a transaction made to state other than rows.
pub struct StateChanges {
    pub counters: Counters,
    pub slots: Option<SlotTable>,
    pub control: Option<ControlState>,
    /// See [`Txn::require_disk_space`].
    pub grows: bool,
    /// Those that [`Txn::log_withdrawals`] has left for a later entry.
    pub withdrawals: Vec<Withdrawal>,
}

/// How the [`Throttle`] of a migration applies to a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Throttling {
    Exempt,
    /// It is a client's write, and has not accessed a migrating slot yet.
    Unchecked,
    MustStaySmall,
}

/// A transaction that is being evaluated. It reads the applied state merged with the earlier writes of its
/// batch, and charges its budget for every access.
///
/// All fallible methods fail if the budget is exceeded or the store cannot be read.
pub struct Txn<'a> {
    pub environment: &'a Environment<'a>,
    caller: &'a Caller,
    pub budget: &'a Budget<'a>,
    pub overlay: &'a mut Overlay,
    /// A copy of the group's state, so that dropping the transaction discards its changes.
    state: GroupState<'a>,
    /// The version counter before the transaction.
    initial_version: u64,
    /// `None` for a read from a snapshot.
    pub deletions: Option<&'a mut DeletionHistory>,
    /// The limit on the bytes that the transaction adds to the log entry.
    pub max_written_bytes: u64,
    pub throttling: Throttling,
    touched_migrating_slot: bool,
    /// See [`Txn::take_written_rows`].
    rows_taken: Savepoint,
    /// Whether replies contain the bytes of chunked values instead of references to them. Scripts require this.
    pub inlines_values: bool,
    /// Whether a reply may be a [`Reply::Streamed`]. This requires that the snapshot outlives the transaction.
    pub may_stream: bool,
    /// Whether the transaction adds data, as opposed to only removing data or changing metadata.
    grows: bool,
    /// Whether a full Redis would refuse the transaction.
    is_refused_when_full: bool,
    /// Set while lookups count as hits and misses. It holds the address of the key that was counted last, because a
    /// command may look a key up repeatedly.
    last_counted: Option<usize>,
    /// The events that any client wants.
    notify_flags: NotifyFlags,
    /// The ID of the [lock](crate::kv::model::Lock) that the transaction has claimed.
    pub held_lock: Option<u64>,
    /// Set during a command on consumer groups, whose changes to a stream `WATCH` ignores.
    pub spares_watchers: bool,
    /// See [`Txn::withdraw`].
    pub withdrawals: Vec<Withdrawal>,
    /// Those that an undo has not read. The end of its transaction removes their elements again.
    pub missed_withdrawals: Vec<Withdrawal>,
    /// `None` for a read from a snapshot.
    pub withdrawal_history: Option<&'a mut WithdrawalHistory>,
    /// Set if the transaction could mark database 0.
    footprint: Option<Box<whole::Footprint>>,
}

impl<'a> Txn<'a> {
    pub fn new(
        environment: &'a Environment<'a>,
        caller: &'a Caller,
        budget: &'a Budget<'a>,
        state: &'a GroupState<'_>,
        overlay: &'a mut Overlay,
        deletions: Option<&'a mut DeletionHistory>,
    ) -> Txn<'a> {
        Txn {
            environment,
            caller,
            budget,
            rows_taken: overlay.savepoint(),
            overlay,
            state: GroupState {
                counters: state.counters,
                slots: Cow::Borrowed(&state.slots),
                control: Cow::Borrowed(&state.control),
            },
            initial_version: state.counters.version,
            deletions,
            max_written_bytes: budget.limits().written_bytes,
            throttling: Throttling::Exempt,
            touched_migrating_slot: false,
            inlines_values: false,
            may_stream: false,
            grows: false,
            is_refused_when_full: false,
            last_counted: None,
            held_lock: None,
            spares_watchers: false,
            withdrawals: Vec::new(),
            missed_withdrawals: Vec::new(),
            withdrawal_history: None,
            footprint: None,
            notify_flags: NotifyFlags(
                environment.applied.config.notify_flags.load(Ordering::Relaxed) | state.control.notify_flags,
            ),
        }
    }

    pub fn into_changes(self) -> StateChanges {
        fn modified<T: Clone>(value: Cow<'_, T>) -> Option<T> {
            if let Cow::Owned(value) = value { Some(value) } else { None }
        }
        let GroupState { counters, slots, control } = self.state;
        StateChanges {
            counters,
            slots: modified(slots),
            control: modified(control),
            grows: self.grows,
            withdrawals: self.withdrawals,
        }
    }

    /// Runs `action`, and rolls back its writes if it fails with [`Failure::Command`]. Calls must not be nested.
    pub fn with_savepoint<T>(
        &mut self,
        action: impl FnOnce(&mut Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let savepoint = self.overlay.savepoint();
        let state = self.state.clone();
        let result = action(self);
        if let Err(Failure::Command(_)) = result {
            self.overlay.roll_back(savepoint);
            self.state = state;
        }
        self.overlay.release(savepoint);
        result
    }

    /// Runs `action`, whose result does not become part of the reply. The memory that it was charged is then available
    /// again.
    pub fn with_scratch_memory<T>(&mut self, action: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.budget.reply_bytes();
        let result = action(self);
        self.budget.reset_reply_bytes(before);
        result
    }

    /// Replies with the `selection` of `key`, or with its first piece if the rest can be streamed.
    ///
    /// `read` returns the next elements and removes them from the selection. It must stop once its second argument
    /// returns `true`.
    pub fn reply_with(
        &self,
        key: &Key,
        mut selection: Selection,
        read: impl FnOnce(&mut Selection, &dyn Fn() -> bool) -> Result<Reply, Failure>,
    ) -> Result<Reply, Failure> {
        let count = selection.count();
        let before = self.budget.reply_bytes();
        let max_bytes = if self.may_stream { self.config().max_unstreamed_bytes } else { u64::MAX };
        let head = read(&mut selection, &|| self.budget.reply_bytes() - before >= max_bytes)?;
        if selection.count() == 0 {
            return Ok(head);
        }
        let key = key.clone();
        let pin = Pin::default();
        Ok(Reply::Streamed(Box::new(StreamedReply { head, count, key, rest: selection, pin })))
    }

    /// Runs `read`, and aborts the transaction if it writes. The write would be lost if the transaction ran on a
    /// snapshot, and it has not been authorized.
    pub fn without_writes<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let savepoint = self.overlay.savepoint();
        let version = self.state.counters.version;
        let result = read(self);
        if (self.overlay.savepoint(), self.state.counters.version) == (savepoint, version) {
            return result;
        }
        self.overlay.roll_back(savepoint);
        let error = Error::new(ErrorCode::Internal, "a read-only command tried to write")
            .outcome(ErrorOutcome::NothingWritten);
        Err(Failure::Abort(error.hint("this is a bug in catstore; please report it with the command")))
    }

    /// Sets whether the following lookups count as hits and misses.
    pub fn count_hits(&mut self, is_on: bool) {
        self.last_counted = is_on.then_some(0);
    }

    /// Returns the replica's settings.
    pub fn config(&self) -> &'a Config {
        &self.environment.applied.config
    }

    /// Returns the client that sent the transaction.
    pub fn caller(&self) -> &'a Caller {
        self.caller
    }

    /// Returns a view of the rows as they were before the batch.
    pub fn view(&self) -> &'a dyn View {
        self.environment.view
    }

    /// Returns the current time on the group clock, in milliseconds.
    pub fn now(&self) -> u64 {
        self.environment.now
    }

    /// Returns the group clock time of the last applied entry.
    pub fn logged_clock(&self) -> u64 {
        self.environment.applied.counters.clock
    }

    /// Makes the batch a log entry even if it changes nothing, so that the current time is recorded.
    pub fn log_clock(&self) {
        self.environment.saw_unlogged_expiry.set(true);
    }

    /// Returns how far the wall clock is ahead of the group clock, in milliseconds.
    pub fn wall_clock_offset(&self) -> i64 {
        self.environment.wall_offset
    }

    /// Returns the current wall-clock time, in Unix milliseconds.
    pub fn wall_clock(&self) -> u64 {
        self.now().saturating_add_signed(self.wall_clock_offset())
    }

    /// Returns the wall-clock time in Unix microseconds. Each call returns a later time than the calls before it in
    /// this group, unless the wall clock is set back. Applications use such a time as an ID.
    pub fn unique_time_us(&self) -> u64 {
        // The group clock has whole milliseconds. A random start within the millisecond makes it unlikely that two
        // groups return the same time, and leaves room for the later calls.
        let start = self.now() * 1000 + self.random() % 500;
        let earliest = start.max(self.counters().last_unique_us + 1);
        let last = &self.environment.applied.last_unique_us;
        last.fetch_max(earliest - 1, Ordering::Relaxed);
        let unique = last.fetch_add(1, Ordering::Relaxed) + 1;
        unique.saturating_add_signed(self.wall_clock_offset() * 1000)
    }

    /// Returns a pseudo-random number (SplitMix64). It is reproducible in the simulator and is not
    /// cryptographically secure.
    pub fn random(&self) -> u64 {
        let draw = self.environment.applied.random_draws.fetch_add(1, Ordering::Relaxed);
        let mut bits = draw.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(self.now());
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }

    /// Returns the group's counters, including this transaction's changes.
    pub fn counters(&self) -> &Counters {
        &self.state.counters
    }

    /// Returns a mutable reference to [`Txn::counters`].
    pub fn counters_mut(&mut self) -> &mut Counters {
        &mut self.state.counters
    }

    /// Allocates a version.
    pub fn next_version(&mut self) -> u64 {
        let counters = self.counters_mut();
        counters.version += 1;
        counters.version
    }

    /// Returns the slots that the group owns.
    pub fn slots(&self) -> &SlotTable {
        &self.state.slots
    }

    /// Returns a mutable reference to [`Txn::slots`]. Changes are persisted when the batch is closed.
    pub fn slots_mut(&mut self) -> &mut SlotTable {
        self.state.slots.to_mut()
    }

    pub fn control(&self) -> &ControlState {
        &self.state.control
    }

    /// Returns a mutable reference to [`Txn::control`]. Changes are persisted when the batch is closed.
    pub fn control_mut(&mut self) -> &mut ControlState {
        self.state.control.to_mut()
    }

    pub fn migrations(&self) -> &Migrations {
        &self.control().migrations
    }

    pub fn migrations_mut(&mut self) -> &mut Migrations {
        &mut self.control_mut().migrations
    }

    /// Returns a hold on the entries from this one on.
    pub fn new_archive_hold(&self) -> ArchiveHold {
        ArchiveHold {
            released: self.counters().index,
            since: self.wall_clock(),
            is_from_empty: self.slots().ranges().is_empty() && self.migrations().active_incoming().is_none(),
            ..ArchiveHold::default()
        }
    }

    /// Returns the number of keys in the slots that the group owns.
    pub fn database_counts(&self) -> DatabaseCounts {
        let mut totals = self.environment.applied.databases.clone();
        for (slot, delta) in &self.overlay.count_deltas {
            totals.add_owned(*slot, *delta, self.slots());
        }
        totals
    }

    /// Adds `bytes`, which may be negative, to the size of the unfinished uploads in `slot`.
    pub fn count_uploaded(&mut self, slot: u16, bytes: i64) {
        self.overlay.count_deltas.push((slot, KeyCount { bytes, uploading: bytes, ..KeyCount::default() }));
    }

    /// Returns whether the group owns `slot` and has not frozen it.
    pub fn serves(&self, slot: u16) -> bool {
        self.slots().owner(slot).is_some() && !self.migrations().is_slot_frozen(slot)
    }

    /// Checks that none of `slots` is frozen. The target of the migration may already accept writes to those.
    pub fn check_unfrozen(&self, slots: &SlotSet) -> Result<(), Failure> {
        let frozen = self.migrations().frozen_slots().intersection(slots);
        frozen.spans().first().map_or(Ok(()), |span| Err(Failure::Retry(migrating(span.first))))
    }

    /// Checks that the caller may use `key` and that the group serves it.
    pub fn check_access(&mut self, key: &Key) -> Result<(), Failure> {
        self.caller.check_key(key)?;
        if let Some(footprint) = &mut self.footprint {
            footprint.add(key);
        }
        if self.slots().has_sole_owner() && !self.migrations().is_giving_up_slots() {
            return Ok(());
        }
        let slot = key.slot();
        if self.slots().owner(slot).is_none() {
            return Err(Failure::NotOwner(slot));
        }
        if self.migrations().is_slot_frozen(slot) {
            return Err(Failure::Retry(migrating(slot)));
        }
        if self.migrations().records_changes_to(slot) {
            self.touched_migrating_slot = true;
            if self.throttling == Throttling::Unchecked {
                self.throttling = self.check_throttle()?;
            }
        }
        Ok(())
    }

    /// Checks that `key` is under the lock that the transaction holds, or that there is neither.
    #[inline]
    fn check_lock(&self, key: &[u8]) -> Result<(), Failure> {
        if self.control().locks.is_empty() {
            return Ok(());
        }
        match self.control().lock_of(split_database(key).0) {
            lock if lock.map(|lock| lock.claim.id) == self.held_lock => Ok(()),
            Some(lock) => Err(lock.error_for(self.caller).into()),
            None => Err(Error::new(ErrorCode::BadRequest, "the lock does not cover the key").into()),
        }
    }

    /// Returns the throttle of the outgoing migration, if the outbox has reached its limit.
    fn active_throttle(&self) -> Option<Throttle> {
        let Migrations { throttle, outbox_end, .. } = *self.migrations();
        throttle.filter(|throttle| outbox_end >= throttle.limit && self.now() < throttle.expires)
    }

    /// Decides whether a client may write to a migrating slot now.
    fn check_throttle(&self) -> Result<Throttling, Failure> {
        let Some(throttle) = self.active_throttle() else { return Ok(Throttling::Exempt) };
        let has_room = self.migrations().outbox_end < throttle.limit.saturating_add(throttle.bulk_changes);
        if has_room && self.budget.is_reduced() {
            Ok(Throttling::MustStaySmall)
        } else {
            Err(Failure::Throttled)
        }
    }

    /// Returns whether the transaction accessed a key in a slot whose changes are being recorded for a migration.
    pub fn touched_migrating_slot(&self) -> bool {
        self.touched_migrating_slot
    }

    /// Returns the rows that the transaction has put or deleted since the last call.
    pub fn take_written_rows(&mut self) -> Vec<Vec<u8>> {
        let since = std::mem::replace(&mut self.rows_taken, self.overlay.savepoint());
        self.overlay.rows_since(since).map(<[u8]>::to_vec).collect()
    }

    /// Reads a row. A record may hold a pointer instead of its value.
    pub fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        self.budget.charge_row()?;
        match self.overlay.get(row) {
            Some(contents) => Ok(contents.encoded().map(Cow::into_owned)),
            None => Ok(self.view().get(row)?),
        }
    }

    /// Like [`Txn::get`], but the result may share its memory with the row cache.
    pub fn get_shared(&self, row: &[u8]) -> Result<Option<Bytes>, Failure> {
        self.budget.charge_row()?;
        match self.overlay.get(row) {
            Some(contents) => Ok(contents.encoded().map(|contents| contents.into_owned().into())),
            None => Ok(self.view().get_shared(row)?),
        }
    }

    /// Visits the rows with `from <= row < to` in ascending order.
    pub fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        self.merge(from, to, |visit| self.view().scan(from, to, visit), &mut visit)
    }

    /// Like [`Txn::scan`], for a range in which any number of rows may have been deleted. With a reduced budget, this
    /// defers the transaction instead of passing them.
    pub fn scan_or_defer(
        &self,
        from: &[u8],
        to: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        if !self.budget.is_reduced() {
            return self.scan(from, to, visit);
        }
        self.budget.charge_rows(ROWS_PER_BRIEF_SCAN)?;
        let scanned = self.merge(from, to, |visit| self.view().scan_briefly(from, to, visit), &mut visit);
        scanned.map_err(|_| Failure::NeedsFullBudget)
    }

    /// Visits the members of a table from the subkey `from` on.
    fn scan_table(
        &self,
        space: Space,
        (slot, id): (u16, u64),
        from: &[u8],
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Failure> {
        // A seek is charged as one row even if it finds nothing.
        self.budget.charge_row()?;
        let (from, guard) = keys::table_range(space, slot, id, from);
        let is_new = self.overlay.get(&guard).is_some();
        let scan_stored = |visit: &mut Visitor<'_>| {
            if is_new { Ok(()) } else { self.view().scan_guarded(&from, &guard, visit) }
        };
        self.merge(&from, &guard, scan_stored, visit)
    }

    /// Returns the first `limit` rows with `from <= row < to`, without their values.
    pub fn scan_keys(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Vec<u8>>, Failure> {
        let mut rows = Vec::new();
        self.scan(from, to, |row, _| {
            rows.push(row.to_vec());
            Ok(if rows.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        Ok(rows)
    }

    /// Merges the overlay's rows into a scan of the stored ones.
    fn merge(
        &self,
        from: &[u8],
        to: &[u8],
        scan_stored: impl FnOnce(&mut Visitor<'_>) -> crate::error::Result<()>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Failure> {
        if from >= to {
            return Ok(());
        }
        // The store does not report the tombstones that a scan skips, so that work is bounded only by the time
        // limit.
        self.budget.check_time()?;
        let mut written = self.overlay.range(from, to).peekable();
        let mut emit =
            |row: &[u8], value: &[u8]| self.budget.charge_scanned(row).and_then(|()| visit(row, value));
        // Emits the overlay's rows up to `stored`, followed by `stored` itself unless the overlay shadows it.
        // `None` marks the end of the stored rows.
        let mut advance = |stored: Option<(&[u8], &[u8])>| {
            let is_due = |row: &[u8]| stored.is_none_or(|(next, _)| row <= next);
            let mut shadowed = false;
            while let Some((row, contents)) = written.next_if(|(row, _)| is_due(row)) {
                shadowed = stored.is_some_and(|(next, _)| row == next);
                if let Some(value) = contents.encoded()
                    && emit(row, &value)?.is_break()
                {
                    return Ok(ControlFlow::Break(()));
                }
            }
            match stored {
                Some((row, value)) if !shadowed => emit(row, value),
                _ => Ok(ControlFlow::Continue(())),
            }
        };
        let mut flow = Ok(ControlFlow::Continue(()));
        let mut visit_stored = |row: &[u8], value: &[u8]| {
            flow = advance(Some((row, value)));
            flow.as_ref().map_or(ControlFlow::Break(()), |flow| *flow)
        };
        scan_stored(&mut visit_stored)?;
        if flow?.is_continue() { advance(None).map(drop) } else { Ok(()) }
    }

    /// Writes a row, without any access check.
    pub fn put(&mut self, row: &[u8], value: &[u8]) -> Result<(), Failure> {
        self.write(row, Contents::Row(value), None)
    }

    /// Deletes a row, without any access check.
    pub fn delete_row(&mut self, row: &[u8]) -> Result<(), Failure> {
        self.write(row, Contents::Deleted, None)
    }

    /// Writes a row in the record format, without updating any counters.
    pub fn put_value(&mut self, row: &[u8], meta: &Meta, value: Blob) -> Result<(), Failure> {
        self.budget.charge_work(value.len() as u64)?;
        self.write(row, Contents::of_value(&record::encode(meta, &[]), &value), None)
    }

    pub fn write(
        &mut self,
        row: &[u8],
        contents: Contents<'_>,
        change: Option<Change>,
    ) -> Result<(), Failure> {
        // A superseded write is omitted from the log entry, but has taken time.
        if self.overlay.write(row, contents, change)? {
            self.budget.charge_work(row.len() as u64)?;
        }
        self.check_written(0)
    }

    /// Checks that the writes so far and `more_bytes` fit into the budget.
    fn check_written(&self, more_bytes: u64) -> Result<(), Failure> {
        if self.throttling == Throttling::MustStaySmall
            && self.overlay.pending_row_count() > Throttle::MAX_SMALL_CHANGES
        {
            return Err(Failure::Throttled);
        }
        let fits = self.written_bytes() + more_bytes <= self.max_written_bytes;
        if fits { Ok(()) } else { Err(self.budget.too_much_data()) }
    }

    /// Returns whether a value of `bytes` can be written, in rows that take `overhead` more. Defers the
    /// transaction if that takes a larger budget.
    pub fn can_write(&self, bytes: u64, overhead: u64) -> Result<bool, Failure> {
        match self.check_written(bytes + overhead).and_then(|()| self.check_work(bytes)) {
            Err(Failure::NeedsFullBudget) => Err(Failure::NeedsFullBudget),
            result => Ok(result.is_ok()),
        }
    }

    fn written_bytes(&self) -> u64 {
        self.overlay
            .pending_bytes()
            .max(self.overlay.pending_row_count() * self.budget.limits().min_row_bytes)
    }

    /// Returns whether running the transaction again would repeat something.
    pub fn has_effect(&self) -> bool {
        self.overlay.has_pending() || !self.overlay.messages.is_empty()
    }

    /// Publishes `message` once the transaction has committed.
    pub fn publish(&mut self, message: &Message) -> Result<(), Failure> {
        message.check(self.caller)?;
        if self.overlay.messages.is_empty()
            && self.config().audience.get().is_some_and(|audience| !audience.is_ready())
        {
            let error =
                Error::new(ErrorCode::NoQuorum, "no other node has confirmed that this one publishes");
            return Err(Failure::Retry(error.hint("retry in a moment")));
        }
        self.budget.charge_message(message)?;
        self.overlay.messages.push(message.clone().among(self.caller));
        Ok(())
    }

    /// Logs a keyspace notification, if the events of `class` are enabled.
    #[inline]
    pub fn notify(&mut self, class: NotifyFlags, event: &'static str, key: &[u8]) -> Result<(), Failure> {
        if self.notify_flags.selects(class) { self.log_notification(class, event, key) } else { Ok(()) }
    }

    fn log_notification(
        &mut self,
        class: NotifyFlags,
        event: &'static str,
        key: &[u8],
    ) -> Result<(), Failure> {
        let application = self.control().application_of(split_database(key).0);
        let own = NotifyFlags(self.control().policy(application).notify_flags);
        let shared = NotifyFlags(self.config().notify_flags.load(Ordering::Relaxed));
        if !own.selects(class) && !shared.selects(class) {
            return Ok(());
        }
        self.overlay.push_notification(Notification {
            class,
            event: event.into(),
            key: Key::from_stored(key.to_vec().into())?,
        });
        self.check_written(0)
    }

    /// Logs who has issued the transaction, if it has any effect.
    pub fn record_origin(&mut self, origin: NonZeroU64) {
        if self.overlay.has_pending() {
            self.push_instruction(Instruction::Origin(origin));
        }
    }

    /// Logs that an undo writes the element `name` of `key`.
    pub fn record_undone_element(&mut self, key: &Key, name: &Blob) -> Result<(), Failure> {
        self.overlay.push_undone_element(key.clone().into_blob(), name.clone());
        self.check_written(0)
    }

    /// Runs `action`, whose steps are not reported as events.
    pub fn without_notifications<T>(&mut self, action: impl FnOnce(&mut Self) -> T) -> T {
        let flags = std::mem::take(&mut self.notify_flags);
        let result = action(self);
        self.notify_flags = flags;
        result
    }

    pub fn push_instruction(&mut self, instruction: Instruction) {
        self.overlay.instructions.push(instruction);
    }

    /// Makes the replicas reclaim the space of deleted rows soon.
    pub fn request_compaction(&mut self) {
        self.push_instruction(Instruction::Compact);
    }

    /// Marks the transaction as adding data, so that it is rejected if the disk is nearly full.
    pub fn require_disk_space(&mut self) {
        self.grows = true;
        self.is_refused_when_full = true;
    }

    /// Runs a call of a script. A full Redis refuses only the first write of a script, which the caller tells
    /// with `is_refused`.
    pub fn with_refusal_when_full<T>(&mut self, is_refused: bool, call: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.is_refused_when_full;
        let result = call(self);
        self.is_refused_when_full = before || is_refused;
        result
    }

    /// Runs `action`, which only moves data, so that it is not rejected if the disk is nearly full.
    pub fn without_growth<T>(&mut self, action: impl FnOnce(&mut Self) -> T) -> T {
        let grows = self.grows;
        let is_refused_when_full = self.is_refused_when_full;
        let result = action(self);
        self.grows = grows;
        self.is_refused_when_full = is_refused_when_full;
        result
    }

    /// Returns whether half of the budget has been spent, in which case a resumable step should stop.
    pub fn is_half_spent(&self) -> bool {
        self.budget.is_half_spent(self.written_bytes())
    }

    /// Defers the transaction if it runs with a reduced budget.
    pub fn require_full_budget(&self) -> Result<(), Failure> {
        if self.budget.is_reduced() { Err(Failure::NeedsFullBudget) } else { Ok(()) }
    }

    /// Fails early if reading and writing `bytes` of values would exceed the budget.
    pub fn check_work(&self, bytes: u64) -> Result<(), Failure> {
        self.budget.check_work(bytes)
    }

    pub fn charge_reply(&self, bytes: u64) -> Result<(), Failure> {
        self.budget.charge_reply(bytes)
    }
}

type RowVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, Failure> + 'a;
