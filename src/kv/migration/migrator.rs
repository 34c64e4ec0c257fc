//! Decides which migration step a group's leader takes next.
//!
//! The [`Migrator`] does no I/O: its driver carries out each [`MigratorAction`] and reports the result. It
//! holds no durable state. A new leader starts with an empty one and learns the transfer position from the
//! target.
//!
//! The migrator never cancels a migration before the target has reported an abort, and never finishes one before
//! the target has reported that it owns the slots.

use super::steps::{Adopt, Import, Step};
use super::transfer::TransferChunk;
use crate::api::slots::{SlotTable, database_slots};
use crate::api::{DatabasePolicy, DatabaseSettings, MigrationPhase, MigrationProgress, MigrationTask};
use crate::kv::model::migrations::{
    Migrations, OutPhase, Outgoing, SourceEntry, TargetState, TransferPosition,
};
use crate::kv::model::{ControlState, GroupSettings};
use std::collections::BTreeMap;

/// The slots are frozen only if at most this many changes are left to send.
const MAX_BACKLOG_TO_FREEZE: u64 = 1000;
/// The slots are frozen only if the target's last reply took at most this long. For a target that stays slow, the limit
/// grows by a tenth of the time that has been waited for a faster reply, up to what fits into a freeze several times.
const MAX_LATENCY_TO_FREEZE_MS: u64 = 100;
const MAX_EXTRA_LATENCY_MS: u64 = FREEZE_TIMEOUT_MS / 4;
/// The source requests an abort after the slots have been frozen for this long.
pub const FREEZE_TIMEOUT_MS: u64 = 5000;
/// Backoff after failures. The maximum is lower while requests are waiting.
const BASE_BACKOFF_MS: u64 = 20;
const MAX_BACKOFF_MS: u64 = 2000;
const MAX_FROZEN_BACKOFF_MS: u64 = 200;
// Otherwise one failure during a freeze would abort the migration without a retry.
const _: () = assert!(FREEZE_TIMEOUT_MS > MAX_FROZEN_BACKOFF_MS);
/// Poll interval when there is nothing to do.
const IDLE_MS: u64 = 500;
/// Maximum pause to enforce the bandwidth limit.
const MAX_RATE_PAUSE_MS: u64 = 10_000;
/// The period over which the reported rate is measured.
const RATE_WINDOW_MS: u64 = 3000;
/// Writes are throttled if the backlog does not shrink by a tenth in this time.
const BACKLOG_WINDOW_MS: u64 = 2000;
/// During the initial copy, writes are not throttled until this many changes are waiting.
pub(super) const MIN_BACKLOG_TO_THROTTLE_COPY: u64 = 1 << 20;
/// Bounds on how long a throttle stays in effect unless it is renewed.
const MIN_THROTTLE_MS: u64 = 1000;
const MAX_THROTTLE_MS: u64 = 5000;

/// The state of the group and the cluster that a decision is based on.
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    /// A monotonic clock, in milliseconds.
    pub now: u64,
    pub group: u32,
    /// This group's incarnation.
    pub incarnation: u64,
    /// The incarnation that began when this member was forcibly promoted, or 0 if it was not promoted.
    pub promoted_incarnation: u64,
    /// The group's applied control state.
    pub control: &'a ControlState,
    /// Whether the group owns all of database 0 at the same applied index.
    pub is_whole: bool,
    /// The group's version counter at the same applied index.
    pub version: u64,
    /// The approximate size of the group's data, in bytes.
    pub bytes: u64,
    /// The unfinished migration that the masters list with this group as the source.
    pub outgoing_task: Option<&'a MigrationTask>,
    /// The unfinished migration that the masters list with this group as the target.
    pub incoming_task: Option<&'a MigrationTask>,
    /// The next migration ID that the masters will assign. They know of all migrations with lower IDs.
    pub next_migration_id: u64,
    /// The masters' slot assignment, provided that they know of this incarnation or a later one.
    pub slots: Option<&'a SlotTable>,
    /// The settings of the databases, from the same view as `slots`.
    pub databases: &'a BTreeMap<u8, DatabaseSettings>,
    /// The cluster version, from the same view.
    pub cluster_version: u32,
    /// Maximum bandwidth of the copy in bytes per second. If `None`, the copy is paused half of the time while
    /// this group `has_clients`.
    pub rate: Option<u64>,
    pub has_clients: bool,
}

/// What the driver does next. It reports any failure with [`Migrator::on_failure`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MigratorAction {
    /// Wait until this time, or until the inputs change.
    WaitUntil(u64),
    /// Submit the step to this group, then call [`Migrator::on_applied`].
    Propose(Step),
    /// Submit the settings to this group, then call [`Migrator::on_applied`]. They are no part of a
    /// migration, but must not overtake the adoption of slots after a promotion.
    Configure(GroupSettings),
    /// Call [`read_chunk`](super::transfer::read_chunk), turn the chunk into a step with
    /// [`Migrator::import`], and continue as for [`MigratorAction::CallTarget`].
    Send(Outgoing, TransferPosition),
    /// Submit the step to the leader of the given group, then call [`Migrator::on_reply`].
    CallTarget(u32, Step),
}

/// The volatile migration state of one leader in one term.
#[derive(Debug, Default)]
pub struct Migrator {
    /// The outgoing migration that the other fields describe.
    id: u64,
    /// The target's last reply.
    target: Option<TargetState>,
    /// When the last request to the target started, and how long it took.
    sent_at: u64,
    latency: u64,
    wait_until: u64,
    failures: u32,
    /// The state that the last proposal was based on.
    proposed_on: Option<ControlState>,
    /// Whether the last chunk reached the end of the outbox.
    reached_end: bool,
    /// What has been added to [`MAX_LATENCY_TO_FREEZE_MS`].
    extra_latency: u64,
    frozen_since: Option<u64>,
    /// The size of the chunk in flight if it is part of the copy, and 0 otherwise.
    copy_bytes: u64,
    /// The pause that followed the last reply.
    pause: u64,
    /// The size of the group's data when this leader started driving the migration.
    initial_bytes: u64,
    catch_up: CatchUp,
    sent_rows: u64,
    sent_bytes: u64,
    rate: RateMeter,
}

/// Whether the target is catching up with the outbox.
#[derive(Debug, Default)]
enum CatchUp {
    #[default]
    Unknown,
    /// The size of the backlog is being monitored. It was `backlog` at the time `since`.
    Watching { since: u64, backlog: u64 },
    /// Clients may add one change for every two that the target receives, counted from these positions. During the
    /// initial copy, `received` counts copied rows instead of changes.
    Throttling { outbox_end: u64, received: u64, needs_renewal: bool },
}

#[derive(Debug, Default)]
struct RateMeter {
    since: u64,
    bytes_before: u64,
    bytes_per_second: u64,
}

impl RateMeter {
    fn update(&mut self, now: u64, bytes: u64) {
        let elapsed = now.saturating_sub(self.since);
        if elapsed >= RATE_WINDOW_MS {
            let bytes_per_second = (bytes - self.bytes_before) * 1000 / elapsed;
            *self = RateMeter { since: now, bytes_before: bytes, bytes_per_second };
        }
    }
}

impl Migrator {
    /// Returns the next action.
    pub fn next(&mut self, inputs: &Inputs<'_>) -> MigratorAction {
        let out = inputs.control.migrations.active_outgoing();
        if let Some(out) = out.filter(|out| out.id != self.id) {
            let rate = RateMeter { since: inputs.now, ..RateMeter::default() };
            *self = Migrator { id: out.id, rate, initial_bytes: inputs.bytes, ..Migrator::default() };
        }
        if inputs.now < self.wait_until {
            return MigratorAction::WaitUntil(self.wait_until);
        }
        let missing = inputs.control.missing_settings(inputs.cluster_version, inputs.databases);
        let action = if inputs.control.migrations.awaits_slots(inputs.promoted_incarnation) {
            adopt(inputs)
        } else if let Some(settings) = missing {
            MigratorAction::Configure(settings)
        } else if let Some(out) = out
            && out.phase == OutPhase::Frozen
        {
            self.switch(inputs, out)
        } else if inputs.control.migrations.needs_purge() {
            MigratorAction::Propose(Step::Purge)
        } else if let Some(out) = out {
            self.transfer(inputs, out)
        } else {
            begin(inputs)
        };
        match &action {
            // A throttle is only proposed after a reply from the target, so this cannot cause a busy loop.
            MigratorAction::Propose(Step::Throttle { duration_ms: 1.., .. }) => {}
            // The last proposal changed nothing, so something else has to happen first.
            MigratorAction::Propose(_) | MigratorAction::Configure(_)
                if self.proposed_on.as_ref() == Some(inputs.control) =>
            {
                self.proposed_on = None;
                return MigratorAction::WaitUntil(inputs.now + IDLE_MS);
            }
            MigratorAction::Propose(_) | MigratorAction::Configure(_) => {
                self.proposed_on = Some(inputs.control.clone())
            }
            _ => self.sent_at = inputs.now,
        }
        action
    }

    /// Returns the step that sends `chunk`, which was read for [`MigratorAction::Send`] at the applied index
    /// of `inputs`.
    pub fn import(
        &mut self,
        inputs: &Inputs<'_>,
        out: Outgoing,
        at: TransferPosition,
        chunk: TransferChunk,
    ) -> Step {
        let TransferChunk { rows, next, bytes, clock, index } = chunk;
        self.reached_end =
            matches!(next, TransferPosition::Changes(next) if next >= inputs.control.migrations.outbox_end);
        self.copy_bytes = if matches!(at, TransferPosition::Copy(_)) { bytes as u64 } else { 0 };
        self.sent_rows += rows.len() as u64;
        self.sent_bytes += bytes as u64;
        let last = (out.phase == OutPhase::Frozen && self.reached_end).then_some(inputs.version);
        let Outgoing { id, slots, to, .. } = out;
        let states = inputs.control.databases.iter().map(|(database, state)| (*database, *state));
        let databases = states.filter(|(database, _)| slots.overlaps(&database_slots(*database))).collect();
        let source =
            SourceEntry { group: inputs.group, incarnation: inputs.control.migrations.incarnation(), index };
        let is_archived = inputs.control.archive.as_ref().is_some_and(|hold| !hold.is_restored);
        let whole_uses = inputs.control.whole_uses.clone();
        Step::Import(Import {
            id,
            slots,
            to,
            at,
            next,
            rows,
            clock,
            last,
            databases,
            source,
            is_archived,
            whole_uses,
        })
    }

    /// Records the target's reply.
    pub fn on_reply(&mut self, inputs: &Inputs<'_>, state: TargetState) {
        self.latency = inputs.now.saturating_sub(self.sent_at);
        self.rate.update(inputs.now, self.sent_bytes);
        let previous = self.target.replace(state);
        if previous == self.target {
            return self.back_off(inputs);
        }
        let is_copying =
            |state: &_| matches!(state, &Some(TargetState::Receiving(TransferPosition::Copy(_))));
        if is_copying(&previous) != is_copying(&self.target) {
            self.catch_up = CatchUp::Unknown;
        }
        self.failures = 0;
        self.pause = 0;
        if let CatchUp::Throttling { needs_renewal, .. } = &mut self.catch_up {
            *needs_renewal = true;
        }
        if self.copy_bytes > 0 {
            let at_rate = |rate: u64| (self.copy_bytes * 1000 / rate.max(1)).saturating_sub(self.latency);
            let for_clients = if inputs.has_clients { self.latency } else { 0 };
            self.pause = inputs.rate.map_or(for_clients, at_rate).min(MAX_RATE_PAUSE_MS);
            self.wait_until = inputs.now + self.pause;
        }
    }

    /// Records that the proposed step has been applied.
    pub fn on_applied(&mut self) {
        self.failures = 0;
    }

    /// Records that the last action failed or got no reply.
    pub fn on_failure(&mut self, inputs: &Inputs<'_>) {
        self.proposed_on = None;
        self.latency = u64::MAX;
        self.back_off(inputs);
    }

    /// Describes the latest outgoing migration. `total_bytes` is an estimate of its size.
    pub fn progress(&self, migrations: &Migrations, total_bytes: u64) -> Option<MigrationProgress> {
        let out = migrations.outgoing.as_ref()?;
        let is_current = out.id == self.id;
        let received = match &self.target {
            Some(TargetState::Receiving(TransferPosition::Changes(next))) if is_current => Some(*next),
            _ => None,
        };
        let phase = match out.phase {
            OutPhase::Transferring if received.is_some() => MigrationPhase::CatchUp,
            OutPhase::Transferring => MigrationPhase::Copy,
            OutPhase::Frozen => MigrationPhase::Frozen,
            OutPhase::Transferred if migrations.needs_purge() => MigrationPhase::Release,
            OutPhase::Cancelled if migrations.needs_purge() => MigrationPhase::Abort,
            OutPhase::Transferred | OutPhase::Cancelled => MigrationPhase::Done,
        };
        let (keys, bytes, bytes_per_second) = if is_current {
            (self.sent_rows, self.sent_bytes, self.rate.bytes_per_second)
        } else {
            (0, 0, 0)
        };
        Some(MigrationProgress {
            id: out.id,
            phase,
            aborted: out.phase == OutPhase::Cancelled,
            keys,
            bytes,
            total_bytes: total_bytes.max(bytes),
            pending_changes: migrations.outbox_end.saturating_sub(received.unwrap_or(out.first)),
            bytes_per_second,
        })
    }

    /// Sends the copy and then the changes, while this group still serves the slots.
    fn transfer(&mut self, inputs: &Inputs<'_>, out: &Outgoing) -> MigratorAction {
        if self.target == Some(TargetState::Aborted) {
            return MigratorAction::Propose(Step::Cancel(out.id));
        }
        let action = if is_cancelled(inputs, out) {
            self.catch_up = CatchUp::Unknown;
            abort(out)
        } else {
            match self.target.clone() {
                Some(TargetState::Receiving(TransferPosition::Changes(received))) => {
                    self.send_changes(inputs, out, received)
                }
                Some(TargetState::Receiving(at)) => self.send_copy(inputs, out, at),
                _ => MigratorAction::Send(out.clone(), TransferPosition::default()),
            }
        };
        // Lift the throttle after a failure or a leader change.
        let is_obsolete = inputs.control.migrations.throttle.is_some()
            && !matches!(self.catch_up, CatchUp::Throttling { .. });
        if is_obsolete && !matches!(action, MigratorAction::Propose(_)) {
            return MigratorAction::Propose(Step::Throttle { id: out.id, limit: 0, duration_ms: 0 });
        }
        action
    }

    /// Sends the next chunk of the copy.
    ///
    /// A long copy should not slow clients down, and its backlog only costs disk space. However, the copy never
    /// finishes if clients keep inserting rows ahead of its position, as they do at the tail of a busy queue. This
    /// is assumed to be the case once the copy has sent more than twice the group's initial size.
    fn send_copy(&mut self, inputs: &Inputs<'_>, out: &Outgoing, at: TransferPosition) -> MigratorAction {
        let backlog = inputs.control.migrations.outbox_end.saturating_sub(out.first);
        if backlog >= MIN_BACKLOG_TO_THROTTLE_COPY
            && self.sent_bytes / 2 > self.initial_bytes
            && let Some(limit) = self.next_throttle(inputs, self.sent_rows, backlog)
        {
            return self.throttle(out, limit);
        }
        MigratorAction::Send(out.clone(), at)
    }

    /// Proposes a throttle that stays in effect until the next reply is due.
    fn throttle(&self, out: &Outgoing, limit: u64) -> MigratorAction {
        let duration_ms = self.latency.saturating_mul(3).saturating_add(self.pause);
        let duration_ms = duration_ms.clamp(MIN_THROTTLE_MS, MAX_THROTTLE_MS);
        MigratorAction::Propose(Step::Throttle { id: out.id, limit, duration_ms })
    }

    /// Sends changes until few enough are left to freeze the slots.
    fn send_changes(&mut self, inputs: &Inputs<'_>, out: &Outgoing, received: u64) -> MigratorAction {
        let backlog = inputs.control.migrations.outbox_end.saturating_sub(received);
        if backlog == 0 || self.reached_end && backlog <= MAX_BACKLOG_TO_FREEZE {
            self.catch_up = CatchUp::Unknown;
            if self.latency <= MAX_LATENCY_TO_FREEZE_MS + self.extra_latency {
                // The expired keys of an abandoned import are never cleaned up, and could prevent the freeze.
                return MigratorAction::Propose(
                    abandoned_import(inputs).map_or(Step::Freeze(out.id), Step::Abort),
                );
            }
            // A failure has an infinite latency, and says nothing about the speed of the target.
            if self.latency < FREEZE_TIMEOUT_MS {
                self.extra_latency = MAX_EXTRA_LATENCY_MS.min(self.extra_latency + self.latency / 10);
            }
        } else if let Some(limit) = self.next_throttle(inputs, received, backlog) {
            return self.throttle(out, limit);
        }
        MigratorAction::Send(out.clone(), TransferPosition::Changes(received))
    }

    /// Returns a new limit for the outbox, if one should be proposed now.
    fn next_throttle(&mut self, inputs: &Inputs<'_>, received: u64, backlog: u64) -> Option<u64> {
        match &mut self.catch_up {
            CatchUp::Throttling { outbox_end, received: received_before, needs_renewal } => {
                let limit = *outbox_end + received.saturating_sub(*received_before) / 2;
                return std::mem::take(needs_renewal).then_some(limit);
            }
            CatchUp::Watching { since, .. } if inputs.now < *since + BACKLOG_WINDOW_MS => {}
            CatchUp::Watching { backlog: before, .. } if backlog >= *before - *before / 10 => {
                let outbox_end = inputs.control.migrations.outbox_end;
                self.catch_up = CatchUp::Throttling { outbox_end, received, needs_renewal: false };
            }
            _ => self.catch_up = CatchUp::Watching { since: inputs.now, backlog },
        }
        None
    }

    /// While the slots are frozen, sends the last changes to the target or requests an abort.
    fn switch(&mut self, inputs: &Inputs<'_>, out: &Outgoing) -> MigratorAction {
        let frozen_for = inputs.now - *self.frozen_since.get_or_insert(inputs.now);
        if self.target == Some(TargetState::Owned) {
            return MigratorAction::Propose(Step::Finish(out.id));
        }
        if self.target == Some(TargetState::Aborted) {
            return MigratorAction::Propose(Step::Cancel(out.id));
        }
        if out.is_source_promoted || frozen_for > FREEZE_TIMEOUT_MS || is_cancelled(inputs, out) {
            return abort(out);
        }
        match &self.target {
            // The target may have everything already. If not, it replies with its position.
            None => MigratorAction::Send(
                out.clone(),
                TransferPosition::Changes(inputs.control.migrations.outbox_end),
            ),
            Some(TargetState::Receiving(at @ TransferPosition::Changes(_))) => {
                MigratorAction::Send(out.clone(), at.clone())
            }
            // The target was promoted from a replica that is missing rows the target had acknowledged.
            Some(_) => abort(out),
        }
    }

    fn back_off(&mut self, inputs: &Inputs<'_>) {
        // Slowing clients down does not help a target that makes no progress.
        self.catch_up = CatchUp::Unknown;
        self.failures = self.failures.saturating_add(1);
        let max =
            if inputs.control.migrations.has_frozen_slots() { MAX_FROZEN_BACKOFF_MS } else { MAX_BACKOFF_MS };
        self.wait_until = inputs.now + (BASE_BACKOFF_MS << self.failures.min(7)).min(max);
    }
}

fn is_cancelled(inputs: &Inputs<'_>, out: &Outgoing) -> bool {
    inputs.outgoing_task.is_some_and(|task| task.id == out.id && task.cancelled)
        || inputs.control.forbids_split(&out.slots, inputs.is_whole)
}

fn policies(inputs: &Inputs<'_>) -> impl Iterator<Item = (u8, DatabasePolicy)> {
    inputs.databases.iter().map(|(database, settings)| (*database, settings.policy))
}

fn abort(out: &Outgoing) -> MigratorAction {
    MigratorAction::CallTarget(out.to, Step::Abort(out.id))
}

/// Returns the next action for a promoted group. The group adopts the masters' assignment once the masters know of
/// every migration that the group has seen. It also waits for the source to end any incoming migration, because the
/// source may have the only copy of those slots.
fn adopt(inputs: &Inputs<'_>) -> MigratorAction {
    let is_decided = |task: &MigrationTask| {
        matches!(inputs.control.migrations.target_state(task.id), TargetState::Owned | TargetState::Aborted)
    };
    let is_current = inputs.control.migrations.latest() < inputs.next_migration_id
        && inputs.incoming_task.is_none_or(is_decided);
    if !is_current {
        return MigratorAction::WaitUntil(inputs.now + IDLE_MS);
    }
    match inputs.slots {
        None => MigratorAction::WaitUntil(inputs.now + IDLE_MS),
        Some(slots) => MigratorAction::Propose(Step::Adopt(Adopt {
            group: inputs.group,
            incarnation: inputs.incarnation,
            slots: slots.clone(),
            task: inputs.outgoing_task.or(inputs.incoming_task).cloned(),
            policies: policies(inputs).collect(),
        })),
    }
}

/// Returns the next action for a group that has no outgoing migration.
fn begin(inputs: &Inputs<'_>) -> MigratorAction {
    let last_id = inputs.control.migrations.outgoing.as_ref().map_or(0, |out| out.id);
    match (inputs.outgoing_task.filter(|task| task.id > last_id), abandoned_import(inputs)) {
        (Some(task), _) if task.cancelled || inputs.control.forbids_split(&task.slots, inputs.is_whole) => {
            MigratorAction::Propose(Step::Cancel(task.id))
        }
        (Some(task), _) if inputs.control.is_any_locked(&task.slots) => {
            MigratorAction::WaitUntil(inputs.now + IDLE_MS)
        }
        (Some(task), _) => {
            MigratorAction::Propose(Step::Begin { id: task.id, slots: task.slots.clone(), to: task.to })
        }
        (None, Some(id)) => MigratorAction::Propose(Step::Abort(id)),
        (None, None) => MigratorAction::WaitUntil(inputs.now + IDLE_MS),
    }
}

/// Returns the ID of an unfinished import that the masters no longer list, for example because its source is gone.
fn abandoned_import(inputs: &Inputs<'_>) -> Option<u64> {
    let id = inputs.control.migrations.active_incoming()?.id;
    (id < inputs.next_migration_id && inputs.incoming_task.is_none_or(|task| task.id != id)).then_some(id)
}
