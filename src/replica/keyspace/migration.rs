//! The steps of migrations, applied. Each checks that it fits what the group knows; one that does not comes late or twice, and changes
//! nothing.
//!
//! The target's log is the arbiter: the slots are its own once the last `Import` is applied, and never by a migration of which an
//! `Abort` was applied first.

use super::parts::{in_time, loose_bytes};
use super::transfer::slot_of;
use super::{Keyspace, encode_slots, quotas};
use crate::cluster::slot_migration::SlotSet;
use crate::cluster::slots::SlotTable;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::blob::Blob;
use crate::replica::changes::Changes;
use crate::replica::command::Reply;
use crate::replica::migrations::{
    Adopt, Import, InPhase, Incoming, MigratedRow, MigrationStep, Migrations, OutPhase, Outgoing,
    TransferPosition,
};
use crate::replica::sessions::LastRequest;
use crate::store::keys;
use crate::store::record;
use std::ops::ControlFlow;
use std::sync::Arc;

/// A step looks at so many rows at most, and removes those that have to go.
const STEP_ROWS: usize = 4000;
/// So many versions are left out where writes may be lost: a client that saw one of those never meets its number again, at
/// another value. It is more than a group writes in a hundred days at 100,000 a second.
const LOST_VERSIONS: u64 = 1 << 40;

impl Keyspace {
    pub(super) fn step(&mut self, changes: &mut Changes<'_>, step: MigrationStep) -> Result<Reply> {
        let target = match &step {
            MigrationStep::Import(Import { id, .. }) | MigrationStep::Abort(id) => Some(*id),
            _ => None,
        };
        match step {
            MigrationStep::Begin { id, slots, to } => self.begin(id, slots, to),
            MigrationStep::Freeze(id) => self.freeze(changes, id)?,
            MigrationStep::Finish(id) => {
                if let Some(out) = self.outgoing(id, OutPhase::Frozen) {
                    out.phase = OutPhase::Given;
                    let slots = out.slots.clone();
                    self.migrations_mut().leave(&slots);
                    self.own(changes, |own| own.unassign(&slots))?;
                }
            }
            MigrationStep::Cancel(id) => self.cancel(id),
            MigrationStep::Import(import) => self.import(changes, import)?,
            MigrationStep::Abort(id) => self.abort(id),
            MigrationStep::Purge => self.purge(changes)?,
            MigrationStep::Adopt(word) => self.adopt(changes, word)?,
        }
        changes.put(keys::MIGRATIONS_ROW.to_vec(), self.migrations.encode()?);
        Ok(target.map_or(Reply::MigrationNoted, |id| Reply::MigrationTarget(self.migrations.word(id))))
    }

    fn migrations_mut(&mut self) -> &mut Migrations {
        Arc::make_mut(&mut self.migrations)
    }

    /// The migration `id` at this source, if it is in this phase.
    fn outgoing(&mut self, id: u64, phase: OutPhase) -> Option<&mut Outgoing> {
        self.migrations_mut().outgoing.as_mut().filter(|out| out.id == id && out.phase == phase)
    }

    fn begin(&mut self, id: u64, slots: SlotSet, to: u32) {
        let owns = !slots.is_empty() && slots.iter().all(|slot| self.slots.owner(slot).is_some());
        let is_next = self.migrations.outgoing.as_ref().is_none_or(|out| out.is_over() && out.id < id);
        if owns && is_next {
            let migrations = self.migrations_mut();
            let (phase, first) = (OutPhase::Following, migrations.noted);
            migrations.outgoing = Some(Outgoing { id, slots, to, phase, first, revived: false });
        }
    }

    /// Freezes the migrating slots, unless too many keys are waiting to expire; the migrator then proposes it again.
    ///
    /// Imported keys expire late on the target. A key that the source has reported as expired would therefore reappear, so it must
    /// be deleted, and the deletion must be in the outbox, before the outbox becomes final.
    fn freeze(&mut self, changes: &mut Changes<'_>, id: u64) -> Result<()> {
        if self.outgoing(id, OutPhase::Following).is_none() {
            return Ok(());
        }
        let (_, more_due) = self.expire_keys(changes, &[])?;
        if more_due {
            return Ok(());
        }
        // Changes to frozen slots are not recorded, so this cannot wait for the end of the entry.
        self.note_changes(changes)?;
        if let Some(out) = self.outgoing(id, OutPhase::Following) {
            out.phase = OutPhase::Frozen;
            self.shifts += 1;
        }
        Ok(())
    }

    /// A migration that was not begun never begins.
    fn cancel(&mut self, id: u64) {
        let (slots, phase) = (SlotSet::default(), OutPhase::Cancelled);
        match &mut self.migrations_mut().outgoing {
            Some(out) if out.id == id && !out.is_over() => {
                out.phase = phase;
                self.shifts += 1;
            }
            Some(out) if out.id >= id || !out.is_over() => {}
            none => *none = Some(Outgoing { id, slots, to: 0, phase, first: 0, revived: false }),
        }
    }

    fn import(&mut self, changes: &mut Changes<'_>, import: Import) -> Result<()> {
        let Import { id, slots, to, at, next, rows, clock, last } = import;
        if at == TransferPosition::default() {
            self.begin_import(id, &slots);
        }
        let ahead = self.counters.clock as i64 - clock as i64;
        let fits = |incoming: &&mut Incoming| {
            incoming.id == id && incoming.phase == InPhase::Receiving && incoming.at == at
        };
        let Some(incoming) = self.migrations_mut().incoming.as_mut().filter(fits) else { return Ok(()) };
        if !rows.iter().all(|moved| is_whole(&incoming.slots, moved)) {
            return Ok(());
        }
        // Each row keeps the TTL that it had left when it was read, so a delay can only make it expire late. The offset includes that
        // delay, so it must not be used to move this group's clock.
        (incoming.at, incoming.ahead) = (next, ahead);
        for row in rows {
            self.take_row(changes, row)?;
        }
        let Some(version) = last else { return Ok(()) };
        if let Some(incoming) = &mut self.migrations_mut().incoming {
            incoming.phase = InPhase::Owned;
        }
        self.counters.version = self.counters.version.max(version);
        self.own(changes, |own| own.assign(&slots, to))
    }

    /// Makes ready for a later migration than the last one, once nothing is left of these slots.
    fn begin_import(&mut self, id: u64, slots: &SlotSet) {
        if self.migrations.incoming.as_ref().is_some_and(|incoming| incoming.id >= id) {
            return;
        }
        self.give_up_import();
        let owns = slots.iter().any(|slot| self.slots.owner(slot).is_some());
        if !owns && !self.migrations.purge.overlaps(slots) {
            let (slots, phase, at) = (slots.clone(), InPhase::Receiving, TransferPosition::default());
            self.migrations_mut().incoming = Some(Incoming { id, slots, phase, at, ahead: 0 });
        }
    }

    /// Nobody comes for the unfinished migration any more.
    fn give_up_import(&mut self) {
        let migrations = self.migrations_mut();
        if let Some(incoming) = migrations.incoming.as_mut().filter(|it| it.phase == InPhase::Receiving) {
            incoming.phase = InPhase::Aborted;
            let slots = incoming.slots.clone();
            migrations.leave(&slots);
        }
    }

    fn abort(&mut self, id: u64) {
        let last = self.migrations.incoming.as_ref().map_or(0, |incoming| incoming.id);
        if id >= last {
            self.give_up_import();
        }
        if id > last {
            let (slots, phase, at) = (SlotSet::default(), InPhase::Aborted, TransferPosition::default());
            self.migrations_mut().incoming = Some(Incoming { id, slots, phase, at, ahead: 0 });
        }
    }

    /// Sets a row to what it is at the source.
    fn take_row(&mut self, changes: &mut Changes<'_>, moved: MigratedRow) -> Result<()> {
        let MigratedRow { row, value } = moved;
        if let Some(session) = keys::decode_session(&row) {
            return value.map_or(Ok(()), |value| self.take_session(changes, session, row, &value));
        }
        self.remove_row(changes, row.clone())?;
        let Some(value) = value else { return Ok(()) };
        if keys::holds_value(&row) {
            let (mut meta, offset) = record::decode_meta(&value)?;
            if let Some(key) = keys::record_key(&row) {
                if let Some(at) = &mut meta.expires {
                    *at = self.migrations.in_own_time(*at);
                    changes.put(keys::expiry(*at, key), Vec::new());
                    self.counters.expiring += 1;
                }
                self.key_counts.add(key, &meta);
                self.counters.keys += 1;
                self.counters.bytes += key.len() as u64 + meta.size;
            }
            changes.put_value(row, &meta, &value[offset..]);
            return Ok(());
        }
        if let Some(bytes) = loose_bytes(&row, &value)? {
            self.counters.loose += 1;
            self.counters.loose_bytes += bytes;
            quotas::count_upload(changes, &row, 1)?;
        }
        let value = if keys::is_upload(&row) {
            in_time(&value, |at| self.migrations.in_own_time(at))?
        } else {
            value.to_vec()
        };
        changes.put(row, value);
        Ok(())
    }

    /// Of two rows of a session the one with the higher number counts.
    fn take_session(
        &mut self,
        changes: &mut Changes<'_>,
        session: [u8; 16],
        row: Vec<u8>,
        value: &[u8],
    ) -> Result<()> {
        let mut last = LastRequest::decode(value)?;
        match changes.get(&row)?.map(|row| LastRequest::decode(&row)).transpose()? {
            Some(known) if known.number >= last.number => return Ok(()),
            Some(_) => {}
            None => {
                self.counters.requests += 1;
                quotas::count_session(changes, last.tenant, 1)?;
                changes.put(keys::session_age(self.counters.clock, &session), Vec::new());
            }
        }
        // By the clock of this group: by that of the source the session might be idle for long, and forgotten at once, or busy for
        // ever.
        last.at = self.counters.clock;
        changes.put(row, last.encode()?);
        Ok(())
    }

    /// Takes the masters' word on the slots. Of an unfinished migration the target's log says how it ends: what the group was to give is
    /// frozen until the target has been asked, and what it was to take is its own if its log says so.
    fn adopt(&mut self, changes: &mut Changes<'_>, word: Adopt) -> Result<()> {
        let Adopt { group, incarnation, slots, order } = word;
        if !self.migrations.awaits(incarnation) || slots.validate().is_err() {
            return Ok(());
        }
        let mut own = slots.slots_of(group);
        let migrations = self.migrations_mut();
        let of_order = |id: u64| order.as_ref().is_some_and(|order| order.id == id);
        if let Some(out) = migrations.outgoing.as_mut().filter(|out| !out.is_over() && !of_order(out.id)) {
            out.phase = OutPhase::Cancelled;
        }
        if let Some(order) = &order {
            let owns = if order.to == group {
                migrations.incoming.as_ref().is_some_and(|it| it.id == order.id && it.phase == InPhase::Owned)
            } else {
                let known = migrations.outgoing.take().filter(|out| out.id == order.id);
                let (id, slots, phase) = (order.id, order.slots.clone(), OutPhase::Frozen);
                let frozen = Outgoing { id, slots, to: order.to, phase, first: 0, revived: true };
                let out = migrations.outgoing.insert(known.filter(Outgoing::is_over).unwrap_or(frozen));
                out.phase != OutPhase::Given
            };
            own = if owns { own.union(&order.slots) } else { own.difference(&order.slots) };
        }
        if let Some(incoming) = migrations.incoming.as_mut().filter(|it| it.phase == InPhase::Receiving) {
            incoming.phase = InPhase::Aborted;
        }
        (migrations.purge, migrations.purged, migrations.adopted) =
            (SlotSet::all().difference(&own), Vec::new(), incarnation);
        self.counters.version = self.counters.version.max(incarnation * LOST_VERSIONS) + LOST_VERSIONS;
        self.own(changes, |table| {
            *table = SlotTable::default();
            table.assign(&own, group);
        })
    }

    /// Changes which slots the group owns.
    fn own(&mut self, changes: &mut Changes<'_>, change: impl FnOnce(&mut SlotTable)) -> Result<()> {
        change(Arc::make_mut(&mut self.slots));
        self.slots.validate().map_err(|why| Error::new(ErrorCode::Internal, why))?;
        self.key_counts.recompute_totals(&self.slots);
        self.shifts += 1;
        changes.put(keys::SLOTS_ROW.to_vec(), encode_slots(&self.slots)?);
        Ok(())
    }

    /// Removes some of the changes that nobody needs, and some rows of slots that the group does not own.
    fn purge(&mut self, changes: &mut Changes<'_>) -> Result<()> {
        let migrations = self.migrations_mut();
        let until = migrations.unneeded().min(migrations.swept + STEP_ROWS as u64);
        (migrations.swept..until).for_each(|number| changes.delete(keys::outbox(number)));
        migrations.swept = until.max(migrations.swept);
        if migrations.purge.is_empty() {
            return Ok(());
        }
        let (slots, from) = (migrations.purge.clone(), std::mem::take(&mut migrations.purged));
        let (mut looked_at, mut stopped, mut gone) = (0, None, Vec::new());
        let (first, to) = keys::SLOT_DATA;
        let from = if from.is_empty() { first.to_vec() } else { [&from[..], &[0]].concat() };
        changes.state().scan(&from, to, &mut |row, _| {
            looked_at += 1;
            if slot_of(row).is_some_and(|slot| slots.contains(slot)) {
                gone.push(row.to_vec());
            }
            if looked_at < STEP_ROWS {
                return ControlFlow::Continue(());
            }
            stopped = Some(row.to_vec());
            ControlFlow::Break(())
        })?;
        for row in gone {
            self.remove_row(changes, row)?;
        }
        match stopped {
            Some(row) => self.migrations_mut().purged = row,
            None => {
                self.migrations_mut().purge = SlotSet::default();
                self.frees = true;
            }
        }
        Ok(())
    }

    /// Removes a row that goes with its slot, with what follows from it.
    fn remove_row(&mut self, changes: &mut Changes<'_>, row: Vec<u8>) -> Result<()> {
        if let Some(key) = keys::record_key(&row) {
            // Its parts are rows of the same slot, and go by themselves.
            let Some(old) = self.current(changes, key)? else { return Ok(()) };
            self.retire(changes, key, &old);
        } else {
            let Some(value) = changes.get(&row)? else { return Ok(()) };
            if let Some(bytes) = loose_bytes(&row, &value)? {
                self.counters.loose = self.counters.loose.saturating_sub(1);
                self.counters.loose_bytes = self.counters.loose_bytes.saturating_sub(bytes);
                quotas::count_upload(changes, &row, -1)?;
            }
        }
        changes.delete(row);
        Ok(())
    }

    /// Notes each row of a slot on its way that the entry changes: its name goes to the outbox, in the same batch.
    pub(super) fn note_changes(&mut self, changes: &mut Changes<'_>) -> Result<()> {
        let follows = |row: &&Vec<u8>| slot_of(row).is_some_and(|slot| self.migrations.follows(slot));
        let mut named: Vec<Vec<u8>> = match self.migrations.giving() {
            Some(_) => changes.changed().iter().map(|(row, _)| row).filter(follows).cloned().collect(),
            None => return Ok(()),
        };
        // Whatever the session did next in the same entry.
        named.extend(std::mem::take(&mut self.followed));
        if named.is_empty() {
            return Ok(());
        }
        let migrations = self.migrations_mut();
        for row in named {
            changes.put(keys::outbox(migrations.noted), row);
            migrations.noted += 1;
        }
        changes.put(keys::MIGRATIONS_ROW.to_vec(), migrations.encode()?);
        Ok(())
    }
}

impl Migrations {
    /// What is here of these slots has to go.
    fn leave(&mut self, slots: &SlotSet) {
        (self.purge, self.purged) = (self.purge.union(slots), Vec::new());
    }
}

/// True if a row goes with these slots and is as it must be; a session goes with any.
fn is_whole(slots: &SlotSet, moved: &MigratedRow) -> bool {
    let (row, value) = (&moved.row[..], moved.value.as_ref());
    if keys::decode_session(row).is_some() {
        return value.is_none_or(|value| LastRequest::decode(value).is_ok());
    }
    let reads = |value: &Blob| {
        if keys::holds_value(row) {
            super::transfer::check(row, value).is_ok()
        } else {
            loose_bytes(row, value).is_ok_and(|bytes| bytes.is_some())
        }
    };
    slot_of(row).is_some_and(|slot| slots.contains(slot)) && value.is_none_or(reads)
}
