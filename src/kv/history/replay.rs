//! What a continuous backup asks of a group, and how its rows and log entries become a snapshot again.
//!
//! Entries carry effects, so a replay runs no commands. The last entry of each batch or long transaction
//! holds the counters, and with them the time. A replay may stop after any such entry.

use super::items;
use super::key_rows::KeyRows;
use crate::api::SlotSet;
use crate::api::slots::{SlotTable, database_of_slot, database_slots, split_database};
use crate::encoding::codec::Blob;
use crate::error::Result;
use crate::kv::eval::{Keyspace, Snapshot, decode_slots, initial_rows, linked_record};
use crate::kv::model::entry::{EntryItem, Instruction, Mutation};
use crate::kv::model::{ControlState, Counters, delta};
use crate::kv::txn::{Config, Published};
use crate::kv::types::archive::HoldCommand;
use crate::replica::StateMachine as _;
use crate::replica::raft::snapshot;
use crate::store::keys::{self, RowKind, RowRange, SlotSource};
use crate::store::scratch::ScratchState;
use crate::store::state::{View, WriteBatch};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;

/// Some rows of a base, for readers that know nothing else of rows.
pub type BaseRange = keys::OwnedRange;

/// Returns the range of a whole base.
pub fn all_rows() -> BaseRange {
    to_owned(keys::ALL)
}

/// A request of an archiver.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ArchiveRequest {
    /// For any node.
    Hold { group: u32, command: HoldCommand },
    /// For a member of the group, which replies with a [`LogPage`].
    ReadLog { group: u32, from: u64 },
    /// For the node that holds this backup, which replies with the chunk of a Raft snapshot.
    ReadRows { backup: u64, after: Blob },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct LogPage {
    /// The payloads of some consecutive applied entries, or `None` if the first has been discarded.
    pub entries: Option<Vec<Blob>>,
    pub incarnation: u64,
    pub is_leader: bool,
}

/// What an entry says about its place in history.
#[derive(Debug, Default)]
pub struct EntrySummary {
    /// In Unix milliseconds. `None` for an empty entry, and for a part of a transaction other than the last.
    pub time: Option<u64>,
    /// The version of the last write. Only an entry with a time has it.
    pub version: Option<u64>,
    /// The size of the group's keys and values. Only an entry with a time has it.
    pub bytes: Option<u64>,
    /// The ID of the migration that changes the group's slots, and the slots afterwards.
    pub handover: Option<(u64, SlotSet)>,
    /// Whether it changes keys, libraries or slots, as opposed to the bookkeeping of the group.
    pub has_changes: bool,
}

/// # Errors
///
/// `Corrupt` if the payload is malformed, and `IncompatibleDataDir` if it has a newer format.
pub fn summarize(payload: &[u8]) -> Result<EntrySummary> {
    let mut summary = EntrySummary::default();
    let mut handed_over = None;
    for item in items(payload)? {
        let item = item?;
        summary.has_changes = summary.has_changes || is_change(&item);
        match item {
            EntryItem::Instruction(
                Instruction::Acquired { migration, .. } | Instruction::Released { migration, .. },
            ) => {
                handed_over = Some(migration);
            }
            EntryItem::Write { row, mutation: Mutation::Put(value), .. } if row == keys::SLOTS_ROW => {
                summary.handover = handed_over.zip(Some(decode_slots(value)?.assigned_slots()));
            }
            EntryItem::Write { row, mutation: Mutation::Put(value), .. } if row == keys::COUNTERS_ROW => {
                let counters = Counters::decode(value)?;
                summary.time = Some(counters.wall_clock());
                summary.version = Some(counters.version);
                summary.bytes = Some(counters.bytes);
            }
            EntryItem::Transaction | EntryItem::Instruction(_) | EntryItem::Write { .. } => {}
        }
    }
    Ok(summary)
}

fn is_change(item: &EntryItem<'_>) -> bool {
    match item {
        EntryItem::Write { row, .. } => {
            // The records of answered requests, whose slot is in their value, migrate too. No backup restores them.
            let is_data = |kind: &keys::RowKind| kind.migrates && kind.slot != keys::SlotSource::Value;
            *row == keys::SLOTS_ROW || keys::kind_of(row).is_none_or(is_data)
        }
        EntryItem::Instruction(instruction) => matches!(instruction, Instruction::Flush(_)),
        EntryItem::Transaction => false,
    }
}

/// Checks a chunk of rows. Returns the row after which the next chunk starts, if there is one.
pub fn next_chunk(chunk: &[u8]) -> Result<Option<Vec<u8>>> {
    let chunk = snapshot::decode(chunk)?;
    Ok(if chunk.last { None } else { chunk.end })
}

/// The size of [`DatabaseRows::sources`].
const SOURCE_WORDS: usize = 1 << 19;

/// The rows that the replay of one database needs.
///
/// `MOVE` and `COPY` log a link to a large value instead of its bytes, so that they work at any size. A
/// replay that meets a link to another database has to start again, with the *sources* of such links as well.
#[derive(Debug, Clone)]
pub struct DatabaseRows {
    database: u8,
    /// A bit for the hash of each source, or empty. A collision only replays another row.
    sources: Vec<u64>,
    /// Set if only some of its keys are needed.
    keys: Option<KeyRows>,
}

/// What a replay has to be repeated with, before it can apply an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missing {
    /// All keys of the database.
    OtherKeys,
    /// The result of [`DatabaseRows::add_sources`].
    Sources,
}

impl DatabaseRows {
    pub fn new(database: u8) -> DatabaseRows {
        DatabaseRows { database, sources: Vec::new(), keys: None }
    }

    /// Like [`DatabaseRows::new`], for these stored keys.
    pub fn of_keys<'a>(database: u8, stored_keys: impl IntoIterator<Item = &'a [u8]>) -> DatabaseRows {
        let records = stored_keys.into_iter().map(keys::record_range).collect();
        DatabaseRows { keys: Some(KeyRows::new(records)), ..DatabaseRows::new(database) }
    }

    /// Like [`DatabaseRows::new`], for the keys whose stored form starts with `prefix`.
    pub fn with_prefix(database: u8, prefix: &[u8]) -> DatabaseRows {
        let records = vec![keys::records_with_prefix(prefix)];
        DatabaseRows { keys: Some(KeyRows::new(records)), ..DatabaseRows::new(database) }
    }

    pub fn database(&self) -> u8 {
        self.database
    }

    /// Returns where the base has the rows that are known so far.
    fn first_ranges(&mut self) -> Vec<BaseRange> {
        if !self.sources.is_empty() {
            return vec![all_rows()];
        }
        let is_sorted_by_database =
            |kind: &RowKind| kind.slot == SlotSource::RowKey || kind.range == keys::RECORDS;
        let mut ranges = match &mut self.keys {
            Some(keys) => keys.take_unread(),
            None => keys::slot_ranges(is_sorted_by_database, &database_slots(self.database)),
        };
        ranges.extend([keys::METADATA, keys::CATALOGS].map(to_owned));
        ranges
    }

    /// Adds the sources that an entry needs. They may be links themselves, so entries must be passed from
    /// last to first.
    pub fn add_sources(&mut self, payload: &[u8]) -> Result<()> {
        self.sources.resize(SOURCE_WORDS, 0);
        for item in items(payload)? {
            if let Some(source) = self.missing_source(&item?) {
                let (word, bit) = source_bit(source);
                self.sources[word] |= bit;
            }
        }
        Ok(())
    }

    fn missing_source<'a>(&self, item: &EntryItem<'a>) -> Option<&'a [u8]> {
        let EntryItem::Write { row, mutation: Mutation::LinkValue { source, .. }, .. } = *item else {
            return None;
        };
        (self.contains(row) && !self.contains(source)).then_some(source)
    }

    fn is_own(&self, row: &[u8]) -> bool {
        if let Some(key) = keys::record_key(row) {
            return split_database(key).0 == self.database;
        }
        if let Some(slot) = keys::decode_slot(row) {
            return database_of_slot(slot) == self.database;
        }
        row == keys::COUNTERS_ROW
            || row == keys::SLOTS_ROW
            || row == keys::CONTROL_ROW
            || keys::decode_catalog(row).is_some()
    }

    fn is_source(&self, row: &[u8]) -> bool {
        if self.sources.is_empty() || !keys::holds_value(row) {
            return false;
        }
        let (word, bit) = source_bit(row);
        self.sources[word] & bit != 0
    }

    fn contains(&self, row: &[u8]) -> bool {
        match &self.keys {
            Some(keys) => self.is_own(row) && !keys.excludes(row),
            None => self.is_own(row) || self.is_source(row),
        }
    }
}

fn to_owned((from, to): RowRange) -> BaseRange {
    (from.to_vec(), to.to_vec())
}

fn source_bit(row: &[u8]) -> (usize, u64) {
    let hash = crc32fast::hash(row) as usize;
    (hash / 64 % SOURCE_WORDS, 1 << (hash % 64))
}

/// The rows of a group, rebuilt in a temporary directory.
pub struct Replay {
    rows: ScratchState,
    /// The rows before the transaction of which only some parts have been applied.
    before: Option<Arc<dyn View>>,
    only: Option<DatabaseRows>,
    /// The ranges that have yet to be loaded from the base, apart from those that `only` is finding.
    unread: Vec<BaseRange>,
    /// What [`Replay::peek`] publishes, apart from the counters and the floors.
    published: Published,
}

impl Replay {
    /// Starts with a group that has no slots.
    pub fn new(dir: &Path) -> Result<Replay> {
        let mut rows = ScratchState::create(dir)?;
        rows.write(initial_rows(&SlotTable::default())?)?;
        let published =
            Published { slots: Arc::new(SlotTable::with_single_owner(0)), ..Published::default() };
        Ok(Replay { rows, before: None, only: None, unread: vec![all_rows()], published })
    }

    /// Like [`Replay::new`], but ignores all other rows.
    pub fn of_database(dir: &Path, mut rows: DatabaseRows) -> Result<Replay> {
        Ok(Replay { unread: rows.first_ranges(), only: Some(rows), ..Replay::new(dir)? })
    }

    /// Returns whether it holds all rows of the group.
    pub fn is_whole(&self) -> bool {
        self.only.is_none()
    }

    /// Returns the ranges of the base that have to be [loaded](Replay::load) next. The base is complete once
    /// there are none.
    pub fn next_ranges(&mut self) -> Vec<BaseRange> {
        let mut ranges = std::mem::take(&mut self.unread);
        if let Some(keys) = self.only.as_mut().and_then(|only| only.keys.as_mut()) {
            ranges.extend(keys.take_unread());
        }
        ranges
    }

    /// Looks at the next entry before it is applied. If something is missing, this replay cannot continue.
    pub fn prepare(&mut self, payload: &[u8]) -> Result<Option<Missing>> {
        let Some(only) = self.only.as_mut().filter(|only| only.sources.is_empty()) else { return Ok(None) };
        if let Some(keys) = &mut only.keys {
            let is_complete = keys.follow_entry(payload)?;
            return Ok((!is_complete).then_some(Missing::OtherKeys));
        }
        for item in items(payload)? {
            if only.missing_source(&item?).is_some() {
                return Ok(Some(Missing::Sources));
            }
        }
        Ok(None)
    }

    fn needs(&self, row: &[u8]) -> bool {
        // An export does not read the expiry index.
        self.only.as_ref().map_or_else(|| keys::expiry_database(row).is_none(), |only| only.contains(row))
    }

    /// Adds a chunk of the base.
    pub fn load(&mut self, chunk: &[u8]) -> Result<()> {
        let mut batch = snapshot::decode(chunk)?.rows;
        batch.changes.retain(|(row, _)| self.needs(row));
        if let Some(only) = &mut self.only
            && let Some(keys) = &mut only.keys
        {
            for (row, value) in &batch.changes {
                keys.follow_row(row, value.as_deref().unwrap_or_default())?;
            }
            if keys.is_full() {
                only.keys = None;
                self.unread = only.first_ranges();
            }
        }
        self.rows.write_sorted(batch)
    }

    /// Applies the next entry.
    pub fn apply(&mut self, payload: &[u8]) -> Result<()> {
        let mut batch = WriteBatch::default();
        let mut is_complete = payload.is_empty();
        for item in items(payload)? {
            // A flush needs no instruction: it takes effect through the floors in the control row.
            let EntryItem::Write { row, mutation, .. } = item? else { continue };
            is_complete |= row == keys::COUNTERS_ROW;
            if self.needs(row) {
                batch.changes.push((row.to_vec(), self.contents(row, mutation)?));
            }
        }
        if is_complete {
            self.before = None;
        } else if self.before.is_none() {
            self.before = Some(self.rows.view()?);
        }
        self.rows.write(batch)?;
        self.rows.collect_garbage()
    }

    fn contents(&self, row: &[u8], mutation: Mutation<'_>) -> Result<Option<Vec<u8>>> {
        Ok(Some(match mutation {
            Mutation::Delete => return Ok(None),
            Mutation::Put(value) => value.to_vec(),
            Mutation::PutValue { header, value } => [header, value].concat(),
            // A transaction writes each page once, so its earlier parts have not changed this one.
            Mutation::Patch(patch) => delta::apply(self.rows.state().get(row)?.as_deref(), patch)?,
            Mutation::LinkValue { header, source } => {
                let record = self
                    .before
                    .as_ref()
                    .map_or_else(|| self.rows.state().get(source), |view| view.get(source));
                match linked_record(header, source, record?) {
                    // Nothing needs this version of another database's row, or else its source would be here.
                    Err(_) if self.only.as_ref().is_some_and(|only| !only.is_own(row)) => return Ok(None),
                    linked => linked?,
                }
            }
        }))
    }

    /// Returns the keys after the last complete transaction. This is cheap, because the snapshot has no key
    /// counts, and claims all slots. It remains readable while the replay continues, and must not outlive it.
    pub fn peek(&mut self) -> Result<Snapshot> {
        let view = match &self.before {
            Some(view) => Arc::clone(view),
            None => self.rows.view()?,
        };
        let counters = Counters::decode(&view.get(&keys::COUNTERS_ROW)?.unwrap_or_default())?;
        let control = view.get(&keys::CONTROL_ROW)?.map(|row| ControlState::decode(&row)).transpose()?;
        let floors = control.map(|control| control.floors).unwrap_or_default();
        let control = Arc::new(ControlState { floors, ..ControlState::default() });
        let published = Published { counters, control, ..self.published.clone() };
        Ok(Snapshot { view, state: Arc::clone(self.rows.state()), published })
    }

    /// Returns the state after the last entry. It must not outlive the replay.
    pub fn snapshot(&mut self) -> Result<Snapshot> {
        assert!(self.before.is_none(), "a replay ends within a transaction");
        let view = self.rows.view()?;
        let state = self.rows.state().clone();
        let published = Keyspace::load(&*state, &Config::default())?.publish();
        Ok(Snapshot { view, state, published })
    }
}
