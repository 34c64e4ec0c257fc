//! Applies committed entries.
//!
//! Effects that are too large for one entry span consecutive entries of one term, which are marked as *parts*. They
//! are applied together, by a [`Task`], once the last one is committed. Until then the applied index stays before the
//! first part, so flushes, truncation, snapshots and replay ignore them. If the leader changes before it has proposed
//! the last part, the first entry of the next term discards the others.

use super::{DigestTask, Member, Pending, Task};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::machine::{Applied, DigestInstruction, Payload, StateMachine};
use crate::replica::raft::change::decode_change;
use crate::replica::raft::churn::Churn;
use crate::store::log::{Position, RaftLog};
use crate::store::state::{Generations, WriteBatch};
use raft::eraftpb::{Entry, EntryType};

/// The cost of replaying one row change, in the units of [`MemberConfig::flush_bytes`](super::MemberConfig).
const REPLAY_COST_PER_ROW: u64 = 32;
/// The cost of reading an entry, whatever its size. Replaying the entries between two flushes takes about a second.
const REPLAY_COST_PER_ENTRY: u64 = 1024;
/// The number of entry bytes that count as one unit of replay cost. Entry bytes are mostly values, which a replay
/// only reads. If they were counted in full, large values would cause several flushes per second.
const REPLAY_BYTES_PER_COST: u64 = 4;
/// The amount of the log that one round applies of the entries that were committed during a task.
const CATCH_UP_BYTES: u64 = 4 << 20;

/// The place of an entry among the parts of a transaction. It is stored in the entry's context.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    /// Counted from 1.
    pub number: u32,
    pub count: u32,
}

impl Part {
    /// Returns `None` for an entry that stands alone.
    pub fn of(entry: &Entry) -> Option<Part> {
        let ([number, count], []) = entry.context.as_chunks() else { return None };
        let part = Part { number: u32::from_be_bytes(*number), count: u32::from_be_bytes(*count) };
        (entry.get_entry_type() == EntryType::EntryNormal).then_some(part)
    }

    pub fn encode(self) -> Vec<u8> {
        [self.number, self.count].map(u32::to_be_bytes).concat()
    }

    pub fn is_last(self) -> bool {
        self.number == self.count
    }
}

/// How far the committed entries have been processed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Progress {
    /// The last entry that Raft has reported as committed.
    committed: u64,
    /// The last entry that was applied, is being applied, or is a part that waits for the rest.
    consumed: u64,
    /// The term and the place of that entry, if it waits.
    waiting: Option<(u64, Part)>,
}

impl Progress {
    pub(super) fn at(applied: u64) -> Progress {
        Progress { committed: applied, consumed: applied, waiting: None }
    }
}

/// The parts that a task is applying. The rows change at an unknown moment, so the member takes no new view of them.
pub(super) struct Applying<M> {
    last: Position,
    pub(super) result: Pending<Result<AppliedParts<M>>>,
}

pub(super) struct AppliedParts<M> {
    machine: M,
    churn: Churn,
    replay_cost: u64,
    needs_compaction: bool,
}

fn replay_cost(entry_bytes: usize, batch: &WriteBatch) -> u64 {
    REPLAY_COST_PER_ENTRY
        + REPLAY_COST_PER_ROW * batch.changes.len() as u64
        + entry_bytes as u64 / REPLAY_BYTES_PER_COST
}

impl<M: StateMachine, L: RaftLog, G: Generations> Member<M, L, G> {
    /// Whether a task is writing rows. Until it has finished, [`Member::relocate`] must not be called.
    pub fn is_applying(&self) -> bool {
        self.applying.is_some()
    }

    /// Whether committed entries wait for the next round.
    pub(super) fn can_catch_up(&self) -> bool {
        self.applying.is_none() && self.progress.consumed < self.last_applicable()
    }

    /// Returns the last entry that is committed, and does not wait for a [second copy](super::SecondCopy).
    fn last_applicable(&self) -> u64 {
        self.progress.committed.min(self.second_copy.limit())
    }

    fn observe_second_copy(&mut self, now: u64) {
        self.second_copy.observe(now, self.core.synced_by_learner(), self.core.commit());
    }

    /// Whether all committed entries have been applied, apart from the parts of an unfinished transaction.
    pub fn has_applied_committed(&self) -> bool {
        self.applying.is_none() && self.progress.consumed == self.progress.committed
    }

    /// Applies an entry that Raft has reported as committed, or leaves it in the log if earlier ones are still waiting.
    pub(super) fn commit(&mut self, now: u64, entry: &Entry) -> Result<()> {
        assert_eq!(entry.index, self.progress.committed + 1, "entries are committed out of order");
        let is_next = self.has_applied_committed();
        self.progress.committed = entry.index;
        self.observe_second_copy(now);
        if is_next && self.can_catch_up() { self.consume(now, entry) } else { Ok(()) }
    }

    /// Completes the task if it has finished, and applies some of the entries that were committed in the meantime.
    pub(super) fn catch_up(&mut self, now: u64) -> Result<()> {
        if let Some(applying) = &mut self.applying
            && let Some(applied) = applying.result.poll()?
        {
            let at = applying.last;
            let AppliedParts { machine, churn, replay_cost, needs_compaction } = applied?;
            self.machine = machine;
            self.applying = None;
            self.snapshot = None;
            self.churn.add(churn);
            self.unflushed += replay_cost;
            self.core.applied(now, at);
            self.finish_entry(now, at, needs_compaction);
            if let Some(index) = self.deferred_flush.take() {
                self.flushed(now, index)?;
            }
        }
        self.observe_second_copy(now);
        if self.can_catch_up() {
            let first = self.progress.consumed + 1;
            for entry in self.core.log().entries(first, self.last_applicable() + 1, CATCH_UP_BYTES)? {
                if self.applying.is_none() {
                    self.consume(now, &entry)?;
                }
            }
        }
        Ok(())
    }

    fn consume(&mut self, now: u64, entry: &Entry) -> Result<()> {
        assert_eq!(entry.index, self.progress.consumed + 1, "entries are applied out of order");
        self.progress.consumed = entry.index;
        let previous =
            self.progress.waiting.take().filter(|(term, _)| *term == entry.term).map(|(_, part)| part);
        let part = Part::of(entry);
        let is_in_order = match (previous, part) {
            (None, part) => part.is_none_or(|part| part.number == 1),
            (Some(previous), part) => part == Some(Part { number: previous.number + 1, ..previous }),
        };
        if !is_in_order {
            let detail = format!("entry {} does not continue the transaction before it", entry.index);
            return Err(Error::new(ErrorCode::Corrupt, detail));
        }
        match part {
            Some(part) if part.is_last() => {
                self.start_applying(Position { index: entry.index, term: entry.term }, part)
            }
            Some(part) => {
                self.progress.waiting = Some((entry.term, part));
                Ok(())
            }
            None => self.apply(now, entry),
        }
    }

    fn start_applying(&mut self, last: Position, part: Part) -> Result<()> {
        // Readers keep this snapshot until the task has finished.
        self.snapshot()?;
        let log = self.core.log();
        let first = last.index + 1 - u64::from(part.count);
        let parts: Vec<_> = (first..=last.index)
            .map(|index| (log.read_detached(index, index + 1, 0), log.data_pointer(index)))
            .collect();
        let mut machine = self.machine.fork();
        let state = self.state.clone();
        let (task, result) = Task::new(move |_| {
            let mut rows = WriteBatch::default();
            let mut entry_bytes = 0;
            let mut needs_compaction = false;
            for (read, pointer) in parts {
                let unreadable = || {
                    Error::new(ErrorCode::Corrupt, format!("cannot read the parts of entry {}", last.index))
                };
                let (_, bytes) =
                    read.finish().map_err(|error| unreadable().cause(error))?.pop().ok_or_else(unreadable)?;
                entry_bytes += bytes.len();
                let applied = machine.apply(&*state, last, &Payload { bytes, pointer })?;
                rows.changes.extend(applied.rows.changes);
                needs_compaction |= applied.needs_compaction;
            }
            let mut churn = Churn::default();
            let replay_cost = replay_cost(entry_bytes, &rows);
            churn.record(entry_bytes, &rows);
            state.write_large(rows)?;
            Ok(AppliedParts { machine, churn, replay_cost, needs_compaction })
        });
        self.outputs.tasks.push(task);
        self.applying = Some(Applying { last, result });
        Ok(())
    }

    fn apply(&mut self, now: u64, entry: &Entry) -> Result<()> {
        self.snapshot = None;
        let at = Position { index: entry.index, term: entry.term };

        // Let the state machine derive the rows of the entry. It sees a membership change as an empty entry.
        let Applied { mut rows, digest, needs_compaction } = match entry.get_entry_type() {
            EntryType::EntryNormal => {
                let payload =
                    Payload { bytes: entry.data.clone(), pointer: self.core.log().data_pointer(entry.index) };
                self.machine.apply(&*self.state, at, &payload)?
            }
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                let (change, incarnation) = decode_change(entry)?;
                self.core.change_membership(&change, incarnation, entry.index)?;
                self.machine.apply(&*self.state, at, &Payload::default())?
            }
        };

        // A term begins with an empty entry, which takes this path.
        self.lineage.extend(at, &mut rows);
        self.unflushed += replay_cost(entry.data.len(), &rows);
        self.churn.record(entry.data.len(), &rows);
        self.state.write_owned(rows)?;
        self.core.applied(now, at);

        // Members compare their digests, so each takes its view at exactly this entry.
        if let Some(DigestInstruction { id, members }) = digest
            && members.contains(&self.core.id())
        {
            let view = self.state.view()?;
            let state = self.state.clone();
            self.outputs.digests.push(DigestTask { id, index: at.index, view, state });
        }
        self.finish_entry(now, at, needs_compaction);
        Ok(())
    }

    fn finish_entry(&mut self, now: u64, at: Position, needs_compaction: bool) {
        assert_eq!(self.machine.position(), at, "the state machine is not at the applied entry");
        self.outputs.needs_compaction |= needs_compaction;
        self.outputs.entries += 1;
        self.resolve_in_flight(now, at);
    }
}
