//! The workers' machine: keys with versions, conditions, time to live, request ids, and the group's own slots.
//!
//! Every command reads the rows as the commands before it in the same entry left them (`Changes`), so that an
//! entry of a thousand commands does what a thousand entries would. What is counted (keys, bytes, records that
//! expire, remembered requests) is counted in the same batch that changes it.
//!
//! Slots come and go by migrations (`migration.rs`); which rows go with a slot is known to `transfer.rs`.

mod budget;
mod counters;
mod key_counts;
mod migration;
mod operate;
mod parts;
mod quotas;
mod sweep;
mod transfer;

pub use counters::Counters;
pub use key_counts::{DatabaseCounts, GroupCounts, KeyCount};
pub use parts::{AHEAD, Downloads, PartsPin, next_part, upload_name};
pub(super) use transfer::check;
pub use transfer::{TransferChunk, read_chunk};

use self::budget::EntryBudget;
use super::blob;
use super::changes::Changes;
use super::command::{BatchCommand, Command, Condition, Put, Reply, Request, Sweep};
use super::machine::{Applied, DigestOrder, Machine, Payload, Position, begin_payload, open_payload};
use super::migrations::{MigrationStep, Migrations};
use super::operation::Operation;
use super::sessions::{LastRequest, compact_reply, expand_reply, fingerprint, session_of};
use super::tenant::Tenant;
use crate::cluster::slot_migration::SlotSet;
use crate::cluster::slots::{SlotTable, slot};
use crate::error::{Error, ErrorCode, Result};
use crate::store::keys;
use crate::store::record::{self, Meta};
use crate::store::state::{Batch, State};
use key_counts::KeyCounts;
use postcard::experimental::serialized_size;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

/// The first byte of the payload of entries that carry keyspace commands.
pub const PAYLOAD: u8 = 1;
/// A session is remembered for so long after its last request, in milliseconds of the group's clock.
pub const REMEMBER_MS: u64 = 10 * 60 * 1000;
/// The group's clock moves on at least so often while records with a time to live exist, in milliseconds.
const CLOCK_STEP_MS: u64 = 1000;
/// Sessions that are too old are forgotten about so often while no record expires, in milliseconds.
const FORGET_STEP_MS: u64 = 60_000;
/// Stands for the slot where a command has no key.
const NO_SLOT: u16 = crate::cluster::slots::SLOT_COUNT;

/// The rows of a new group that owns `slots`.
pub fn initial_rows(slots: &SlotTable) -> Result<Batch> {
    let mut rows = Batch::default();
    rows.put(keys::COUNTERS_ROW.to_vec(), Counters::default().encode());
    rows.put(keys::SLOTS_ROW.to_vec(), encode_slots(slots)?);
    Ok(rows)
}

fn encode_slots(slots: &SlotTable) -> Result<Vec<u8>> {
    serde_json::to_vec(slots)
        .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode the slot table").cause(error))
}

/// What readers need of the machine.
#[derive(Debug, Clone, Default)]
pub struct Published {
    /// The counters after the last applied entry.
    pub counters: Counters,
    /// The keys in the slots that the group owns, per Redis database.
    pub databases: DatabaseCounts,
    /// The slots that the group owns.
    pub slots: Arc<SlotTable>,
    /// The moves that the group is in.
    pub migrations: Arc<Migrations>,
    /// Counts changes of what the group serves, since this member was opened.
    pub shifts: u64,
    /// Whose parts are being sent.
    pub downloads: Arc<Downloads>,
}

impl Published {
    /// Whether the group serves `slot`. Errors: `Moved` if it does not own it; `Frozen` while it is on its way to another
    /// group.
    pub fn serves(&self, slot: u16) -> Result<()> {
        if self.slots.owner(slot).is_none() {
            return Err(Error::new(ErrorCode::Moved, format!("this group does not own slot {slot}")));
        }
        if self.migrations.freezes(slot) {
            return Err(frozen(slot));
        }
        Ok(())
    }
}

/// The error of a request for a slot that is on its way to another group.
pub fn frozen(slot: u16) -> Error {
    Error::new(
        ErrorCode::Migrating,
        format!("slot {slot} is being migrated to another group; nothing was done"),
    )
    .hint("retry in a moment")
}

/// The error of a request to a group that goes on as another incarnation and does not know yet which slots are its own.
pub fn awaiting() -> Error {
    Error::new(
        ErrorCode::Migrating,
        "this group is waiting for its slot assignment after a promotion; nothing was done",
    )
    .hint("retry in a moment; if the error persists, check that a master is running")
}

/// The workers' machine.
#[derive(Debug, Default)]
pub struct Keyspace {
    counters: Counters,
    key_counts: KeyCounts,
    slots: Arc<SlotTable>,
    migrations: Arc<Migrations>,
    shifts: u64,
    /// True if the entry that is applied was the last one that removed what had moved.
    frees: bool,
    more_to_sweep: bool,
    swept_at: u64,
    /// No row of the expiry index before this one belongs to a served slot, so rows of other slots are skipped only
    /// once. It is not persisted and may differ between replicas: the leader's cursor travels in each [`Sweep`].
    expiry_cursor: Vec<u8>,
    /// The rows of sessions that had a request about a slot on its way, in the entry that is applied.
    followed: BTreeSet<Vec<u8>>,
    /// The work done so far by the entry that is being applied.
    budget: EntryBudget,
    downloads: Arc<Downloads>,
}

impl Machine for Keyspace {
    type Command = Request;
    type Reply = Reply;
    type Published = Published;

    fn load(state: &dyn State) -> Result<Keyspace> {
        let missing =
            |what: &str| Error::new(ErrorCode::Corrupt, format!("the {what} row is missing from the store"));
        let counters = state.get(&keys::COUNTERS_ROW)?.ok_or_else(|| missing("counters"))?;
        let slots = state.get(&keys::SLOTS_ROW)?.ok_or_else(|| missing("slots"))?;
        let slots: SlotTable = serde_json::from_slice(&slots)
            .map_err(|error| Error::new(ErrorCode::Corrupt, "cannot decode the slots row").cause(error))?;
        slots.validate().map_err(|why| Error::new(ErrorCode::Corrupt, why))?;
        // A group that was in no migration has no such row.
        let migrations = state.get(&keys::MIGRATIONS_ROW)?.map(|row| Migrations::decode(&row)).transpose()?;
        Ok(Keyspace {
            counters: Counters::decode(&counters)?,
            key_counts: KeyCounts::load(state, &slots)?,
            slots: Arc::new(slots),
            migrations: Arc::new(migrations.unwrap_or_default()),
            ..Keyspace::default()
        })
    }

    fn position(&self) -> Position {
        Position { index: self.counters.index, term: self.counters.term }
    }

    fn clock(&self) -> u64 {
        self.counters.clock
    }

    fn uses_clock(&self) -> bool {
        self.counters.expiring > 0
            || self.counters.requests > 0
            || self.counters.loose > 0
            || self.migrations.touches().is_some()
    }

    fn size(request: &Request) -> usize {
        // One that does not encode fails later.
        serialized_size(request).unwrap_or_default()
    }

    fn keys(request: &Request) -> usize {
        keys_of(&request.command).count()
    }

    fn alone(request: &Request) -> bool {
        keys_of(&request.command).next().is_none()
    }

    fn needs_space(request: &Request) -> bool {
        match &request.command {
            Command::Put(_) | Command::PutPart(_) => true,
            Command::Batch(commands) => {
                commands.iter().any(|command| matches!(command, BatchCommand::Put(_)))
            }
            // What is written for a migration is bounded by what the source holds; it must come to its end.
            Command::Migration(step) => {
                matches!(step, MigrationStep::Import(import) if import.last.is_none())
            }
            Command::Operate(operations) => operations.list.iter().any(Operation::needs_space),
            Command::Delete { .. }
            | Command::Clear
            | Command::Flush { .. }
            | Command::Sweep(_)
            | Command::FinishUpload(_)
            | Command::EndUpload { .. }
            | Command::Digest { .. } => false,
        }
    }

    fn encode(clock: u64, requests: &[Request]) -> Result<Vec<u8>> {
        let size = requests.iter().map(|request| Keyspace::size(request) + 64).sum();
        postcard::to_io(requests, begin_payload(PAYLOAD, clock, size))
            .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode a command").cause(error))
    }

    fn apply(&mut self, state: &dyn State, at: Position, payload: &Payload) -> Result<Applied<Reply>> {
        let mut changes = Changes::new(state, payload);
        let mut replies = Vec::new();
        let (shifts, previous_clock) = (self.shifts, self.counters.clock);
        if !payload.bytes.is_empty() {
            let (clock, commands) = open_payload(&payload.bytes, PAYLOAD)?;
            let begin = payload.bytes.len() - commands.len();
            let requests: Vec<Request> = blob::decode(&payload.bytes, begin).map_err(|error| {
                Error::new(ErrorCode::Corrupt, "cannot decode the commands of a log entry").cause(error)
            })?;
            // Where nothing goes by it, it may go back to the right time.
            self.counters.clock = if self.uses_clock() { self.counters.clock.max(clock) } else { clock };
            self.swept_at = self.swept_at.min(self.counters.clock);
            self.budget = EntryBudget::new(requests.len());
            for request in requests {
                self.budget.begin_command();
                replies.push(self.answer(&mut changes, request)?);
            }
            self.note_changes(&mut changes)?;
            self.key_counts.commit(&mut changes, &self.slots)?;
        }
        self.counters.index = at.index;
        self.counters.term = at.term;
        let counters = (keys::COUNTERS_ROW.to_vec(), self.counters.encode());
        let digest = changes.digest.take();
        let shifts = self.shifts != shifts;
        if shifts || self.counters.clock < previous_clock {
            self.expiry_cursor.clear();
        }
        let frees = std::mem::take(&mut self.frees);
        let work = std::mem::take(&mut self.budget).spent();
        Ok(Applied { effect: changes.into_effect(counters), replies, digest, shifts, frees, work })
    }

    fn due(&self, now: u64) -> Option<Request> {
        let pause = match &self.counters {
            // The target of a migration goes by this clock, too.
            counters if counters.expiring > 0 || counters.loose > 0 || self.migrations.giving().is_some() => {
                CLOCK_STEP_MS
            }
            counters if counters.requests > 0 => FORGET_STEP_MS,
            _ => return None,
        };
        let due = self.more_to_sweep || now >= self.swept_at.saturating_add(pause);
        // What is noted from here on may be of a value that somebody begins to read.
        let sweep = || Sweep {
            noted: self.counters.version,
            read: self.downloads.list(),
            expiry_cursor: self.expiry_cursor.clone(),
        };
        due.then(|| Request { id: None, command: Command::Sweep(sweep()) })
    }

    fn size_of_state(&self) -> u64 {
        self.counters.bytes + self.counters.loose_bytes
    }

    fn shifts(&self) -> u64 {
        self.shifts
    }

    fn succeed(&mut self, former: &Keyspace) {
        self.shifts = former.shifts + 1;
        self.downloads = former.downloads.clone();
    }

    fn publish(&self) -> Published {
        Published {
            counters: self.counters.clone(),
            databases: *self.key_counts.owned(),
            slots: self.slots.clone(),
            migrations: self.migrations.clone(),
            shifts: self.shifts,
            downloads: self.downloads.clone(),
        }
    }
}

impl Keyspace {
    /// A request with an id that is remembered gets the first reply; any other is executed, and remembered.
    fn answer(&mut self, changes: &mut Changes<'_>, request: Request) -> Result<Reply> {
        let slot = match self.owned_slot(&request.command) {
            Ok(slot) => slot,
            Err(slot) => return Ok(Reply::NotOwner { slot }),
        };
        if let Some(slot) = slots_of(&request.command).find(|slot| self.migrations.freezes(*slot)) {
            return Ok(Reply::Frozen { slot });
        }
        if let (Command::Clear, Some(id)) = (&request.command, self.migrations.touches()) {
            return Ok(Reply::Migrating { id });
        }
        let Some(id) = request.id else {
            return self.execute(changes, request.command);
        };
        self.answer_once(changes, slot, &id, request.command)
    }

    /// Only the last request of a session is remembered. Its age row is written once and moved by sweeps: a request of a
    /// session that is known costs one row.
    fn answer_once(
        &mut self,
        changes: &mut Changes<'_>,
        slot: u16,
        id: &str,
        command: Command,
    ) -> Result<Reply> {
        let (session, number) = session_of(id, slot);
        let (tenant, _) = Tenant::split_request_id(id);
        let row = keys::session(&session);
        let fingerprint = fingerprint(&command)?;
        let last = changes.get(&row)?.map(|row| LastRequest::decode(&row)).transpose()?;
        let is_new = last.is_none();
        if let Some(reply) = last.and_then(|last| last.answer(number, fingerprint)) {
            return Ok(expand_reply(reply, &command));
        }
        if is_new && !quotas::may_add_session(changes, tenant)? {
            return Ok(Reply::TooManyRequestIds);
        }
        let reply = self.execute(changes, command)?;
        if reply.refuses_an_upload() {
            return Ok(reply);
        }
        let at = self.counters.clock;
        if is_new {
            self.counters.requests += 1;
            quotas::count_session(changes, tenant, 1)?;
            changes.put(keys::session_age(at, &session), Vec::new());
        }
        if self.migrations.follows(slot) {
            self.followed.insert(row.clone());
        }
        changes.put(
            row,
            LastRequest { number, at, fingerprint, reply: compact_reply(&reply), tenant }.encode()?,
        );
        Ok(reply)
    }

    /// The slot of the command's first key, or a slot of its own for commands without keys. Errors with a slot that the
    /// group does not own, or that is not that of the first key where there must be one.
    fn owned_slot(&self, command: &Command) -> Result<u16, u16> {
        let first = slots_of(command).next().unwrap_or(NO_SLOT);
        let spans = matches!(command, Command::Operate(_));
        let fits = |slot: &u16| self.slots.owner(*slot).is_some() && (spans || *slot == first);
        slots_of(command).find(|slot| !fits(slot)).map_or(Ok(first), Err)
    }

    fn execute(&mut self, changes: &mut Changes<'_>, command: Command) -> Result<Reply> {
        match command {
            Command::Put(put) => self.put(changes, &put),
            Command::PutPart(part) => self.put_part(changes, part),
            Command::FinishUpload(finish) => self.finish_upload(changes, finish),
            Command::EndUpload { key, upload } => self.end_upload(changes, &key, &upload),
            Command::Delete { key, condition } => self.delete(changes, &key, condition),
            Command::Batch(commands) => self.batch(changes, &commands),
            Command::Operate(operations) => self.operate(changes, operations),
            Command::Flush { database } => self.flush(changes, database),
            Command::Clear => self.clear(changes),
            Command::Sweep(sweep) => self.sweep(changes, &sweep),
            Command::Digest { id, members } => {
                changes.digest = Some(DigestOrder { id, members });
                Ok(Reply::DigestOrdered)
            }
            Command::Migration(step) => self.step(changes, step),
        }
    }

    fn put(&mut self, changes: &mut Changes<'_>, put: &Put) -> Result<Reply> {
        let old = self.current(changes, &put.key)?;
        let current = self.live(old.as_ref());
        if !holds(put.condition, current) {
            return Ok(Reply::ConditionFailed { current, op: None });
        }
        let version = self.store(changes, put, old, None);
        Ok(Reply::Stored { version, created: current.is_none() })
    }

    fn delete(&mut self, changes: &mut Changes<'_>, key: &[u8], condition: Condition) -> Result<Reply> {
        let old = self.current(changes, key)?;
        let current = self.live(old.as_ref());
        if !holds(condition, current) {
            return Ok(Reply::ConditionFailed { current, op: None });
        }
        if let Some(old) = old {
            self.remove(changes, key, &old);
        }
        if current.is_none() {
            return Ok(Reply::Absent);
        }
        self.counters.version += 1;
        Ok(Reply::Deleted { version: self.counters.version })
    }

    /// Every condition is decided on the state before the batch; then everything is done, or nothing.
    fn batch(&mut self, changes: &mut Changes<'_>, commands: &[BatchCommand]) -> Result<Reply> {
        for (position, command) in commands.iter().enumerate() {
            let (key, condition) = match command {
                BatchCommand::Put(put) => (&put.key, put.condition),
                BatchCommand::Delete { key } => (key, Condition::Any),
                BatchCommand::Check { key, condition } => (key, *condition),
            };
            if condition == Condition::Any {
                continue;
            }
            let current = self.live(self.current(changes, key)?.as_ref());
            if !holds(condition, current) {
                return Ok(Reply::ConditionFailed { current, op: u32::try_from(position).ok() });
            }
        }
        let mut versions = Vec::with_capacity(commands.len());
        for command in commands {
            versions.push(match command {
                BatchCommand::Put(put) => {
                    let old = self.current(changes, &put.key)?;
                    Some(self.store(changes, put, old, None))
                }
                BatchCommand::Delete { key } => {
                    if let Some(old) = self.current(changes, key)? {
                        self.remove(changes, key, &old);
                    }
                    // It takes a version even if the key is absent: see `expand_reply`.
                    self.counters.version += 1;
                    None
                }
                BatchCommand::Check { .. } => None,
            });
        }
        Ok(Reply::Batch(versions))
    }

    /// Replaces all rows by those that are not user data: counters, slots, remembered requests.
    fn clear(&mut self, changes: &mut Changes<'_>) -> Result<Reply> {
        let cleared = self.counters.keys;
        self.counters.version += 1;
        self.counters.keys = 0;
        self.counters.bytes = 0;
        self.counters.expiring = 0;
        self.key_counts = KeyCounts::default();
        (self.counters.loose, self.counters.loose_bytes) = (0, 0);
        let mut rows = Batch::default();
        for (from, to) in keys::KEPT_ON_CLEAR {
            changes.state().scan(from, to, &mut |row, value| {
                rows.put(row.to_vec(), value.to_vec());
                ControlFlow::Continue(())
            })?;
        }
        rows.put(keys::SLOTS_ROW.to_vec(), encode_slots(&self.slots)?);
        if *self.migrations != Migrations::default() {
            let migrations = Arc::make_mut(&mut self.migrations);
            (migrations.purge, migrations.purged, migrations.swept) =
                (SlotSet::default(), Vec::new(), migrations.noted);
            rows.put(keys::MIGRATIONS_ROW.to_vec(), migrations.encode()?);
        }
        changes.replace(rows);
        Ok(Reply::Cleared { keys: cleared })
    }

    fn current(&self, changes: &Changes<'_>, key: &[u8]) -> Result<Option<Meta>> {
        let row = changes.get(&keys::record(key))?;
        Ok(row.map(|row| record::decode_meta(&row)).transpose()?.map(|(meta, _)| meta))
    }

    /// The version that a key has, unless it has expired.
    fn live(&self, meta: Option<&Meta>) -> Option<u64> {
        meta.filter(|meta| !expired(meta, self.counters.clock)).map(|meta| meta.version)
    }

    /// Stores a value; `like`: what is put is not the value itself but stands for it, as in this record.
    fn store(&mut self, changes: &mut Changes<'_>, put: &Put, old: Option<Meta>, like: Option<&Meta>) -> u64 {
        let size = like.map_or(put.value.len() as u64, |like| like.size);
        let parts = like.and_then(|like| like.chunks);
        if let Some(old) = old {
            if old.chunks != parts {
                self.drop_parts(changes, &put.key, &old);
            }
            self.retire(changes, &put.key, &old);
        }
        let counters = &mut self.counters;
        counters.version += 1;
        counters.keys += 1;
        counters.bytes += put.key.len() as u64 + size;
        let expires = put.ttl.map(|ttl| counters.clock.saturating_add(ttl).max(1));
        if let Some(at) = expires {
            counters.expiring += 1;
            changes.put(keys::expiry(at, &put.key), Vec::new());
        }
        let meta = Meta {
            version: counters.version,
            modified: counters.clock,
            expires,
            checksum: put.checksum,
            content_type: put.content_type.clone(),
            size,
            chunks: parts,
            indirect: like.is_some_and(|like| like.indirect),
        };
        self.key_counts.add(&put.key, &meta);
        changes.put_value(keys::record(&put.key), &meta, &put.value);
        self.counters.version
    }

    fn remove(&mut self, changes: &mut Changes<'_>, key: &[u8], old: &Meta) {
        self.drop_parts(changes, key, old);
        self.retire(changes, key, old);
        changes.delete(keys::record(key));
    }

    /// Removes what a record has besides its own row, and no longer counts it.
    fn retire(&mut self, changes: &mut Changes<'_>, key: &[u8], old: &Meta) {
        self.key_counts.remove(key, old);
        self.counters.keys = self.counters.keys.saturating_sub(1);
        self.counters.bytes = self.counters.bytes.saturating_sub(key.len() as u64 + old.size);
        if let Some(at) = old.expires {
            self.counters.expiring = self.counters.expiring.saturating_sub(1);
            changes.delete(keys::expiry(at, key));
        }
    }
}

/// True once the group's clock has reached the record's end.
pub fn expired(meta: &Meta, clock: u64) -> bool {
    meta.expires.is_some_and(|at| at <= clock)
}

fn holds(condition: Condition, current: Option<u64>) -> bool {
    match condition {
        Condition::Any => true,
        Condition::Absent => current.is_none(),
        Condition::Exists => current.is_some(),
        Condition::Version(version) => current == Some(version),
    }
}

/// The keys that a command names, in order.
pub fn keys_of(command: &Command) -> Box<dyn Iterator<Item = &[u8]> + '_> {
    match command {
        Command::Put(put) => Box::new(std::iter::once(&put.key[..])),
        Command::PutPart(part) => Box::new(std::iter::once(&part.key[..])),
        Command::FinishUpload(finish) => Box::new(std::iter::once(&finish.key[..])),
        Command::EndUpload { key, .. } => Box::new(std::iter::once(&key[..])),
        Command::Delete { key, .. } => Box::new(std::iter::once(&key[..])),
        Command::Batch(commands) => Box::new(commands.iter().map(|command| match command {
            BatchCommand::Put(put) => &put.key[..],
            BatchCommand::Delete { key } | BatchCommand::Check { key, .. } => &key[..],
        })),
        Command::Operate(operations) => {
            let watched = operations.watched.iter().map(|(key, _)| &key[..]);
            Box::new(watched.chain(operations.list.iter().flat_map(Operation::keys)))
        }
        Command::Clear
        | Command::Flush { .. }
        | Command::Sweep(_)
        | Command::Digest { .. }
        | Command::Migration(_) => Box::new(std::iter::empty()),
    }
}

fn slots_of(command: &Command) -> impl Iterator<Item = u16> {
    keys_of(command).map(slot)
}

#[cfg(test)]
pub(super) mod tests;
