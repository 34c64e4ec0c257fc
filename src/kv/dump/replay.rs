//! What a continuous backup asks of a group, and how its rows and log entries become a snapshot again.
//!
//! Entries carry effects, so a replay runs no commands. The last entry of each batch or long transaction holds the counters,
//! and with them the time. A replay may stop after any such entry.

use crate::api::SlotSet;
use crate::api::slots::SlotTable;
use crate::encoding::codec::Blob;
use crate::error::Result;
use crate::kv::eval::{Keyspace, Snapshot, decode_slots, initial_rows, linked_record};
use crate::kv::model::Counters;
use crate::kv::model::entry::{self, EntryItem, Instruction, Mutation};
use crate::kv::txn::Config;
use crate::kv::types::archive::HoldCommand;
use crate::replica::raft::snapshot;
use crate::replica::{StateMachine as _, parse_payload};
use crate::store::keys;
use crate::store::scratch::ScratchState;
use crate::store::state::{View, WriteBatch};
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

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
    /// The ID of the migration that changes the group's slots, and the slots afterwards.
    pub handover: Option<(u64, SlotSet)>,
    /// Whether it changes keys, libraries or slots, as opposed to the bookkeeping of the group.
    pub has_changes: bool,
}

fn items(payload: &[u8]) -> Result<impl Iterator<Item = Result<EntryItem<'_>>>> {
    Ok(entry::items(if payload.is_empty() { payload } else { parse_payload(payload, entry::FORMAT)?.1 }))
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
                summary.time = Some(Counters::decode(value)?.wall_clock());
            }
            EntryItem::Transaction | EntryItem::Instruction(_) | EntryItem::Write { .. } => {}
        }
    }
    Ok(summary)
}

fn is_change(item: &EntryItem<'_>) -> bool {
    match item {
        EntryItem::Write { row, .. } => {
            // Sessions migrate too, but no backup restores them.
            let is_data = |kind: &keys::RowKind| kind.migrates && kind.slot != keys::SlotSource::Value;
            *row == keys::SLOTS_ROW || keys::kind_of(row).is_none_or(is_data)
        }
        EntryItem::Instruction(instruction) => *instruction == Instruction::Clear,
        EntryItem::Transaction => false,
    }
}

/// Checks a chunk of rows. Returns the row after which the next chunk starts, if there is one.
pub fn next_chunk(chunk: &[u8]) -> Result<Option<Vec<u8>>> {
    let chunk = snapshot::decode(chunk)?;
    Ok(if chunk.last { None } else { chunk.end })
}

/// The rows of a group, rebuilt in a temporary directory.
pub struct Replay {
    rows: ScratchState,
    /// The rows before the transaction of which only some parts have been applied.
    before: Option<Arc<dyn View>>,
}

impl Replay {
    /// Starts with a group that has no slots.
    pub fn new(dir: &Path) -> Result<Replay> {
        let mut rows = ScratchState::create(dir)?;
        rows.write(initial_rows(&SlotTable::default())?)?;
        Ok(Replay { rows, before: None })
    }

    /// Adds a chunk of the base.
    pub fn load(&mut self, chunk: &[u8]) -> Result<()> {
        self.write(snapshot::decode(chunk)?.rows)
    }

    /// Applies the next entry.
    pub fn apply(&mut self, payload: &[u8]) -> Result<()> {
        let mut batch = WriteBatch::default();
        let mut is_complete = payload.is_empty();
        for item in items(payload)? {
            match item? {
                EntryItem::Write { row, mutation, .. } => {
                    is_complete |= row == keys::COUNTERS_ROW;
                    batch.changes.push((row.to_vec(), self.contents(mutation)?));
                }
                EntryItem::Instruction(Instruction::Clear) => {
                    batch = initial_rows(&SlotTable::default())?;
                    // Of the rows that a clear keeps, an export reads only these.
                    self.rows.state().scan(keys::CATALOGS.0, keys::CATALOGS.1, &mut |row, value| {
                        batch.put(row.to_vec(), value.to_vec());
                        ControlFlow::Continue(())
                    })?;
                    self.rows.clear()?;
                }
                EntryItem::Transaction | EntryItem::Instruction(_) => {}
            }
        }
        if is_complete {
            self.before = None;
        } else if self.before.is_none() {
            self.before = Some(self.rows.state().view()?);
        }
        self.write(batch)
    }

    fn contents(&self, mutation: Mutation<'_>) -> Result<Option<Vec<u8>>> {
        Ok(Some(match mutation {
            Mutation::Delete => return Ok(None),
            Mutation::Put(value) => value.to_vec(),
            Mutation::PutValue { header, value } => [header, value].concat(),
            Mutation::LinkValue { header, source } => {
                let record = self
                    .before
                    .as_ref()
                    .map_or_else(|| self.rows.state().get(source), |view| view.get(source));
                linked_record(header, source, record?)?
            }
        }))
    }

    fn write(&mut self, mut batch: WriteBatch) -> Result<()> {
        // An export does not read the expiry index.
        batch.changes.retain(|(row, _)| keys::decode_expiry(row).is_none());
        self.rows.write(batch)?;
        if self.before.is_none() { self.rows.collect_garbage() } else { Ok(()) }
    }

    /// Returns the state after the last entry. It must not outlive the replay.
    pub fn snapshot(&mut self) -> Result<Snapshot> {
        assert!(self.before.is_none(), "a replay ends within a transaction");
        self.rows.flush()?;
        let state = self.rows.state().clone();
        let published = Keyspace::load(&*state, &Config::default())?.publish();
        Ok(Snapshot { view: state.view()?, state, published })
    }
}
