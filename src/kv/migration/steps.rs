//! The steps of a migration, and their evaluation.
//!
//! Each step is checked against the group's state. A step that does not match is late or repeated, and is ignored.

use super::outbox::record_changes;
use super::rows;
use super::transfer::{MigratedRow, resume_after};
use crate::api::slots::{SlotTable, database_slots, databases_of};
use crate::api::{DatabasePolicy, MigrationTask, SlotSet};
use crate::error::{Error, ErrorCode};
use crate::kv::model::entry::Instruction;
use crate::kv::model::migrations::{
    InPhase, Incoming, Migrations, OutPhase, Outgoing, OwnershipPeriod, SourceEntry, Throttle,
    TransferPosition,
};
use crate::kv::model::{DatabaseState, Failure, Reply, WholeUse};
use crate::kv::txn::Txn;
use crate::store::keys;
use crate::store::state::scan_ranges;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// The number of versions that a forced promotion skips, so that the version of a lost write is never reused for
/// another value. At 100,000 writes per second, a group would need over a hundred days to use this many.
pub const SKIPPED_VERSIONS: u64 = 1 << 40;
/// Maximum total size of the rows that one purge examines.
const MAX_PURGE_BYTES: usize = 8 << 20;
/// A compaction reads every row, so a purge asks for one only if it has removed this fraction of what remains.
const COMPACTED_FRACTION: u64 = 8;

/// A change to a group's [`Migrations`]. An unnamed `u64` field is the migration ID. The [module](super)
/// documentation describes the protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Source: starts to record changes to the slots.
    Begin {
        /// The migration ID.
        id: u64,
        /// The slots to migrate.
        slots: SlotSet,
        /// The target group.
        to: u32,
    },
    /// Source: stops serving the slots.
    Freeze(u64),
    /// Source: gives up the slots, which the target now owns.
    Finish(u64),
    /// Source: keeps the slots, because the target has aborted or was never contacted.
    Cancel(u64),
    /// Target: stores rows.
    Import(Import),
    /// Target: will not take the slots in this migration, unless it already has.
    Abort(u64),
    /// Either group: deletes some leftovers of finished migrations.
    Purge,
    /// Either group: takes the masters' slot assignment after a forced promotion.
    Adopt(Adopt),
    /// Source: replaces the [`Throttle`] on writes to the slots.
    Throttle {
        /// The migration ID.
        id: u64,
        /// See [`Throttle::limit`].
        limit: u64,
        /// How long the limit holds, in milliseconds. Zero lifts it.
        duration_ms: u64,
    },
}

/// A chunk of rows for the target. It is ignored unless `at` is the position that the target expects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// The migration ID.
    pub id: u64,
    /// The migrating slots.
    pub slots: SlotSet,
    /// The target group.
    pub to: u32,
    /// Where these rows start.
    pub at: TransferPosition,
    /// Where the next chunk starts.
    pub next: TransferPosition,
    pub rows: Vec<MigratedRow>,
    /// The source's clock when the rows were read.
    pub clock: u64,
    /// The source's version counter. It is only set in the last import, which transfers ownership.
    pub last: Option<u64>,
    /// The source's state of the databases in `slots`.
    pub databases: Vec<(u8, DatabaseState)>,
    /// The source's last applied entry when the rows were read.
    pub source: SourceEntry,
    /// Whether the source is being archived.
    pub is_archived: bool,
    /// The source's mark of database 0.
    pub whole_uses: Vec<WholeUse>,
}

/// The masters' slot assignment for a promoted group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adopt {
    /// The promoted group.
    pub group: u32,
    pub incarnation: u64,
    /// The owner of each slot.
    pub slots: SlotTable,
    /// The unfinished migration that involves the group.
    pub task: Option<MigrationTask>,
    /// The policies of the databases. The promoted replica may have missed that one no longer evicts.
    pub policies: Vec<(u8, DatabasePolicy)>,
}

impl Step {
    /// Returns `true` for the steps that another group may request.
    pub fn is_for_target(&self) -> bool {
        matches!(self, Step::Import(_) | Step::Abort(_))
    }
}

/// Evaluates `step`, which must be alone in its batch. Replies with [`Reply::Migration`] if the step is for the
/// target, and with [`Reply::Ok`] otherwise.
///
/// # Errors
///
/// Fails on a storage error. An import other than the last one also fails if the disk is full.
pub fn execute(step: &Step, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
    match step {
        Step::Begin { id, slots, to } => begin(txn, *id, slots, *to),
        Step::Freeze(id) => freeze(txn, *id)?,
        Step::Finish(id) => finish(txn, *id)?,
        Step::Cancel(id) => cancel(txn.migrations_mut(), *id),
        Step::Import(rows) => import(txn, rows)?,
        Step::Abort(id) => abort(txn.migrations_mut(), *id),
        Step::Purge => {
            purge_outbox(txn)?;
            purge_slots(txn)?;
        }
        Step::Adopt(assignment) => adopt(txn, assignment)?,
        Step::Throttle { id, limit, duration_ms } => set_throttle(txn, *id, *limit, *duration_ms),
    }
    Ok(match step {
        Step::Import(Import { id, .. }) | Step::Abort(id) => {
            Reply::Migration(txn.migrations().target_state(*id))
        }
        _ => Reply::Ok,
    })
}

fn is_in_phase(txn: &Txn<'_>, id: u64, phase: OutPhase) -> bool {
    txn.migrations().outgoing_in(phase).is_some_and(|out| out.id == id)
}

fn begin(txn: &mut Txn<'_>, id: u64, slots: &SlotSet, to: u32) {
    let owns_all = !slots.is_empty() && slots.iter().all(|slot| txn.slots().owner(slot).is_some());
    let is_next = txn.migrations().outgoing.as_ref().is_none_or(|out| out.is_finished() && out.id < id);
    if owns_all && is_next && !txn.control().is_any_locked(slots) {
        let migrations = txn.migrations_mut();
        let slots = slots.clone();
        let phase = OutPhase::Transferring;
        let first = migrations.outbox_end;
        migrations.outgoing = Some(Outgoing { id, slots, to, phase, first, is_source_promoted: false });
        migrations.throttle = None;
    }
}

fn set_throttle(txn: &mut Txn<'_>, id: u64, limit: u64, duration_ms: u64) {
    if is_in_phase(txn, id, OutPhase::Transferring) {
        let expires = txn.now().saturating_add(duration_ms);
        let bulk_changes = txn.migrations().throttle.map_or(0, |throttle| throttle.bulk_changes);
        txn.migrations_mut().throttle =
            (duration_ms > 0).then_some(Throttle { limit, expires, bulk_changes });
    }
}

/// Freezes the slots, unless too many dead or expired keys remain to be deleted. In that case, the migrator
/// proposes the step again.
///
/// Imported keys expire late on the target. A key that the source has reported as expired would therefore reappear,
/// so its deletion must be in the outbox before the outbox becomes final. The target has no floor, so the
/// same holds for a dead key.
fn freeze(txn: &mut Txn<'_>, id: u64) -> Result<(), Failure> {
    // The mark may have arrived since the migrator decided on this step.
    let is_forbidden = |out: &Outgoing| txn.control().forbids_split(&out.slots, txn.slots().is_whole(0));
    if txn.migrations().active_outgoing().is_some_and(is_forbidden) {
        return Ok(());
    }
    let Some(out) = txn.migrations().outgoing_in(OutPhase::Transferring).filter(|out| out.id == id) else {
        return Ok(());
    };
    let mut allowance = txn.config().step_rows;
    for database in databases_of(&out.slots) {
        if txn.sweep_dead_records(database)? || txn.expire_keys(database, &mut allowance, u64::MAX)? {
            return Ok(());
        }
    }
    // Changes to frozen slots are not recorded, so record them now rather than at the end of the transaction.
    record_changes(txn)?;
    if let Some(out) = &mut txn.migrations_mut().outgoing {
        out.phase = OutPhase::Frozen;
    }
    Ok(())
}

fn finish(txn: &mut Txn<'_>, id: u64) -> Result<(), Failure> {
    if !is_in_phase(txn, id, OutPhase::Frozen) {
        return Ok(());
    }
    let migrations = txn.migrations_mut();
    let Some(out) = &mut migrations.outgoing else { return Ok(()) };
    out.phase = OutPhase::Transferred;
    let slots = out.slots.clone();
    let to = out.to;
    migrations.schedule_purge(&slots);
    slots.databases().for_each(|database| txn.reset_statistics(database));
    update_slots(txn, |table| table.unassign(&slots))?;
    txn.release_catalogs(&databases_of(&slots))?;
    txn.push_instruction(Instruction::Handover { moved: slots, owned: txn.slots().assigned_slots() });
    txn.push_instruction(Instruction::Released {
        migration: id,
        to,
        is_empty: txn.slots().ranges().is_empty(),
    });
    Ok(())
}

/// Marks migration `id` as cancelled. It is recorded even if it has not begun, so that a late `Begin` is ignored.
fn cancel(migrations: &mut Migrations, id: u64) {
    match &mut migrations.outgoing {
        Some(out) if out.id == id && !out.is_finished() => out.phase = OutPhase::Cancelled,
        Some(out) if out.id >= id || !out.is_finished() => {}
        outgoing => {
            let slots = SlotSet::default();
            let phase = OutPhase::Cancelled;
            *outgoing = Some(Outgoing { id, slots, to: 0, phase, first: 0, is_source_promoted: false });
        }
    }
}

fn import(txn: &mut Txn<'_>, import: &Import) -> Result<(), Failure> {
    let Import { id, slots, to, at, next, rows, clock, last, databases, source, is_archived, whole_uses } =
        import;
    // The last import may use the reserved disk space, because requests are waiting for it.
    if last.is_none() {
        txn.require_disk_space();
    }
    if *at == TransferPosition::default() {
        // The archiver may not have found a new group yet.
        if *is_archived && txn.control().archive.is_none() && txn.migrations().active_incoming().is_none() {
            txn.control_mut().archive = Some(txn.new_archive_hold());
        }
        begin_import(txn, *id, slots);
    }
    let fits = |incoming: &Incoming| {
        incoming.id == *id && incoming.at == *at && rows.iter().all(|row| is_valid(&incoming.slots, row))
    };
    if !txn.migrations().active_incoming().is_some_and(fits) {
        return Ok(());
    }
    // Each row keeps the TTL that it had left when it was read, so a delay can only make it expire late. The offset
    // includes that delay, so it must not be used to move this group's clock.
    let clock_offset = txn.now() as i64 - *clock as i64;
    for MigratedRow { row, value } in rows {
        match value {
            Some(value) => {
                txn.import_row(row, value, |time| time.saturating_add_signed(clock_offset).max(1))?
            }
            None => txn.purge_row(row)?,
        }
    }
    if let Some(incoming) = &mut txn.migrations_mut().incoming {
        incoming.at = next.clone();
        incoming.clock_offset = clock_offset;
        if last.is_some() {
            incoming.phase = InPhase::Owned;
        }
    }
    let Some(version) = *last else { return Ok(()) };
    txn.counters_mut().version = txn.counters().version.max(version);
    for (database, state) in databases {
        txn.import_database(*database, *state);
    }
    if slots.intersection(&database_slots(0)) == database_slots(0) {
        txn.control_mut().whole_uses.clone_from(whole_uses);
    }
    let period = OwnershipPeriod { migration: *id, index: txn.counters().index + 1 };
    let owned = txn.slots().assigned_slots();
    txn.migrations_mut().start_period(period, &owned, slots);
    txn.push_instruction(Instruction::Handover { moved: slots.clone(), owned: owned.union(slots) });
    txn.push_instruction(Instruction::Acquired { migration: *id, source: *source });
    update_slots(txn, |table| table.assign(slots, *to))
}

/// Returns `true` if the row is intact and may be part of a migration of `slots`.
fn is_valid(slots: &SlotSet, migrated: &MigratedRow) -> bool {
    let MigratedRow { row, value } = migrated;
    let belongs = keys::slot_of(row).map_or_else(
        || keys::decode_session(row).is_some() || keys::is_catalog_for(row, slots),
        |slot| slots.contains(slot),
    );
    belongs
        && keys::kind_of(row).is_some_and(|kind| kind.migrates)
        && value.as_ref().is_none_or(|value| rows::is_valid(row, value))
}

/// Starts receiving migration `id` if it is newer than the last one and this group has no rows left in `slots`. A floor
/// would hide the keys that arrive.
fn begin_import(txn: &mut Txn<'_>, id: u64, slots: &SlotSet) {
    if txn.migrations().incoming.as_ref().is_some_and(|incoming| incoming.id >= id) {
        return;
    }
    let owns_any = slots.iter().any(|slot| txn.slots().owner(slot).is_some());
    let has_floor = databases_of(slots).iter().any(|database| txn.control().floors.contains_key(database));
    let migrations = txn.migrations_mut();
    migrations.abandon_import();
    if !owns_any && !has_floor && !migrations.purge.overlaps(slots) {
        let slots = slots.clone();
        let phase = InPhase::Receiving;
        let at = TransferPosition::default();
        migrations.incoming = Some(Incoming { id, slots, phase, at, clock_offset: 0 });
    }
}

/// Marks migration `id` as aborted. It is recorded even if it has not begun, so that a late `Import` is ignored.
fn abort(migrations: &mut Migrations, id: u64) {
    let last_id = migrations.incoming.as_ref().map_or(0, |incoming| incoming.id);
    if id >= last_id {
        migrations.abandon_import();
    }
    if id > last_id {
        let slots = SlotSet::default();
        let phase = InPhase::Aborted;
        let at = TransferPosition::default();
        migrations.incoming = Some(Incoming { id, slots, phase, at, clock_offset: 0 });
    }
}

/// Adopts the masters' slot assignment, except for the slots of an unfinished migration, whose outcome is still
/// determined by the target's log. Outgoing slots are frozen until the target reports the outcome. Incoming slots
/// are owned if this group's log contains the last import.
fn adopt(txn: &mut Txn<'_>, assignment: &Adopt) -> Result<(), Failure> {
    let Adopt { group, incarnation, slots, task, policies } = assignment;
    if !txn.migrations().awaits_slots(*incarnation) || slots.validate().is_err() {
        return Ok(());
    }
    for (database, policy) in policies {
        txn.set_policy(*database, *policy);
    }
    let mut owned = slots.slots_of(*group);
    let migrations = txn.migrations_mut();
    let is_listed = |id: u64| task.as_ref().is_some_and(|task| task.id == id);
    if let Some(out) = migrations.outgoing.as_mut().filter(|out| !out.is_finished() && !is_listed(out.id)) {
        out.phase = OutPhase::Cancelled;
    }
    if let Some(task) = task {
        let owns = if task.to == *group {
            migrations.received() == Some(task.id)
        } else {
            let known = migrations.outgoing.take().filter(|out| out.id == task.id && out.is_finished());
            let id = task.id;
            let slots = task.slots.clone();
            let phase = OutPhase::Frozen;
            let frozen = Outgoing { id, slots, to: task.to, phase, first: 0, is_source_promoted: true };
            migrations.outgoing.insert(known.unwrap_or(frozen)).phase != OutPhase::Transferred
        };
        owned = if owns { owned.union(&task.slots) } else { owned.difference(&task.slots) };
    }
    migrations.abandon_import();
    migrations.purge = SlotSet::all().difference(&owned);
    migrations.purge_cursor = Vec::new();
    migrations.adopted = *incarnation;
    txn.push_instruction(Instruction::Adopted);
    let counters = txn.counters_mut();
    counters.version = counters.version.max(incarnation * SKIPPED_VERSIONS) + SKIPPED_VERSIONS;
    update_slots(txn, |table| {
        *table = SlotTable::default();
        table.assign(&owned, *group);
    })
}

fn update_slots(txn: &mut Txn<'_>, update: impl FnOnce(&mut SlotTable)) -> Result<(), Failure> {
    update(txn.slots_mut());
    txn.empty_dropped_catalogs()?;
    if !txn.slots().is_whole(0) {
        txn.control_mut().whole_uses.clear();
    }
    Ok(txn.slots().validate().map_err(|reason| Error::new(ErrorCode::Internal, reason))?)
}

fn purge_outbox(txn: &mut Txn<'_>) -> Result<(), Failure> {
    let start = txn.migrations().outbox_start;
    let end = txn.migrations().first_needed_change().min(start + txn.config().step_rows as u64);
    for number in start..end {
        txn.delete_row(&keys::outbox(number))?;
        txn.migrations_mut().outbox_start = number + 1;
        if txn.is_half_spent() {
            break;
        }
    }
    Ok(())
}

/// Examines a bounded number of rows, and deletes those of slots that are being purged.
fn purge_slots(txn: &mut Txn<'_>) -> Result<(), Failure> {
    let migrations = txn.migrations();
    if migrations.purge.is_empty() || txn.is_half_spent() {
        return Ok(());
    }
    let mut examined = 0;
    let mut stopped_at = None;
    let mut obsolete = Vec::new();
    let mut examined_bytes = 0;
    let from = resume_after(&migrations.purge_cursor);
    let max_rows = txn.config().step_rows;
    let ranges = keys::slot_ranges(|kind| kind.purged, &migrations.purge);
    scan_ranges(txn.view(), &ranges, &from, &mut |row, contents| {
        if keys::slot_of(row).is_some_and(|slot| migrations.purge.contains(slot)) {
            obsolete.push((row.to_vec(), contents.to_vec()));
        }
        examined += 1;
        examined_bytes += row.len() + contents.len();
        if examined < max_rows && examined_bytes < MAX_PURGE_BYTES {
            return ControlFlow::Continue(());
        }
        stopped_at = Some(row.to_vec());
        ControlFlow::Break(())
    })?;
    let bytes_before = txn.counters().bytes;
    for (row, contents) in obsolete {
        txn.purge_stored_row(&row, &contents)?;
        if txn.is_half_spent() {
            stopped_at = Some(row);
            break;
        }
    }
    let bytes = txn.counters().bytes;
    let migrations = txn.migrations_mut();
    migrations.purged_bytes += bytes_before.saturating_sub(bytes);
    match stopped_at {
        Some(row) => migrations.purge_cursor = row,
        None => {
            migrations.purge = SlotSet::default();
            migrations.purge_cursor = Vec::new();
            if std::mem::take(&mut migrations.purged_bytes) > bytes / COMPACTED_FRACTION {
                txn.request_compaction();
            }
        }
    }
    Ok(())
}
