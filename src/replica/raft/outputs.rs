//! The interface between a [`super::member::Member`] and its host: the replica thread in production, or the
//! simulator.

use super::claims::ClaimLimits;
use super::core::Status;
use super::envelope::{Header, Run};
use super::history::HistoryLimits;
use super::queue::QueueLimits;
use super::snapshot::{Fetch, Offer};
use super::task::Task;
use crate::error::Result;
use crate::replica::machine::Ticket;
use crate::store::log::{LogSync, RaftLog};
use crate::store::memtable::{Memtable, RunLimits, SpawnFn};
use crate::store::state::{State, View};
use crate::system::{scale_to_memory, spawn};
use raft::eraftpb::Message;
use std::sync::Arc;

/// The size of the memtable on a machine with enough memory. It holds about 150,000 small rows. The first scan sorts
/// them, and a drain writes them as one batch, so more would cause pauses.
const MEMTABLE_BYTES: usize = 48 << 20;
/// The range of [`MemberConfig::flush_bytes`]. Members apply the same entries, so with the same value they would all
/// flush at once, and no majority would be at full speed.
const MIN_FLUSH_BYTES: u64 = 28 << 20;
const FLUSH_JITTER_BYTES: u64 = 8 << 20;

/// How long a member that starts waits for the others to tell it what they have seen of it.
#[derive(Debug, Clone, Copy)]
pub struct Probation {
    /// The time after which a member that has not answered counts as unreachable.
    pub millis: u64,
    /// The time to wait if the log knows of no other member. It may be older than they are.
    pub alone_millis: u64,
}

impl Default for Probation {
    fn default() -> Probation {
        Probation { millis: 2000, alone_millis: 0 }
    }
}

impl Probation {
    /// Returns the probation of a member that is known to have company, whatever its log says.
    pub fn among_others() -> Probation {
        Probation { alone_millis: u64::MAX, ..Probation::default() }
    }
}

/// The settings and initial conditions of a member.
#[derive(Debug, Clone, Copy)]
pub struct MemberConfig {
    /// The Raft id, which is the node index plus one.
    pub id: u64,
    /// The incarnation of the group.
    pub incarnation: u64,
    pub run: Run,
    pub probation: Probation,
    /// A random seed that differs for each run.
    pub seed: u64,
    /// The current time in milliseconds, on a monotonic clock that keeps running while the machine is
    /// suspended.
    pub now: u64,
    /// The wall clock in Unix milliseconds, or 0 if it is not trustworthy.
    pub wall_clock: u64,
    /// The estimated replay cost, in bytes, at which the state is flushed and the log is truncated.
    pub flush_bytes: u64,
    /// See [`retained_log_bytes`](super::space::retained_log_bytes).
    pub retained_log_bytes: u64,
    /// How much of the log can be kept for other members.
    pub claims: ClaimLimits,
    /// How much of the log is retained for watchers.
    pub history: HistoryLimits,
    /// The size at which the memtable is drained.
    pub memtable_bytes: usize,
    /// When a drain of the memtable copies its values into key order.
    pub runs: RunLimits,
    /// Runs the tasks that drain the memtable and free its tables.
    pub spawn: SpawnFn,
    /// Whether to confirm leadership with a quorum even while the lease is valid.
    pub quorum_reads: bool,
    /// The capacity of the request queue.
    pub queue: QueueLimits,
}

impl MemberConfig {
    /// Returns the production settings, without history.
    pub fn new(id: u64, incarnation: u64, seed: u64, now: u64) -> MemberConfig {
        MemberConfig {
            id,
            incarnation,
            run: Run::default(),
            probation: Probation::default(),
            seed,
            now,
            wall_clock: 0,
            flush_bytes: MIN_FLUSH_BYTES + seed % FLUSH_JITTER_BYTES,
            retained_log_bytes: 512 << 20,
            claims: ClaimLimits::default(),
            history: HistoryLimits::NONE,
            memtable_bytes: scale_to_memory(MEMTABLE_BYTES),
            runs: RunLimits::default(),
            spawn: |work| spawn("index", work),
            quorum_reads: true,
            queue: QueueLimits::default(),
        }
    }

    /// Puts a memtable in front of `state`, which has the entries of `log` up to the index `applied`.
    pub fn with_memtable(&self, state: Arc<dyn State>, log: &dyn RaftLog, applied: u64) -> Arc<dyn State> {
        Memtable::with_runs(state, self.memtable_bytes, self.spawn, self.runs, log.data_after(applied))
    }
}

/// The environment that a member calls during a round.
pub trait MemberHost {
    /// Publishes a new status. Readers must see it before any later message is sent.
    fn publish(&mut self, status: &Status);

    /// Sends `header` to member `to`, with any number of messages.
    fn send(&mut self, to: u64, header: &Header, messages: &[Message]);

    /// Runs `sync` now, or runs it in the background and then runs a round of the member.
    fn sync(&mut self, sync: Arc<LogSync>) {
        let start_us = self.now_us();
        sync.run(&|| self.now_us() - start_us);
    }

    /// Whether the caller with this ticket has stopped waiting.
    fn is_cancelled(&self, _ticket: Ticket) -> bool {
        false
    }

    /// A monotonic time in microseconds, used only for the time budgets of evaluation and to time syncs.
    fn now_us(&self) -> u64 {
        0
    }
}

/// Instructs the host to run [`State::flush`] in the background and then call [`super::member::Member::flushed`].
pub struct FlushTask {
    /// The generation to flush.
    pub state: Arc<dyn State>,
    /// The last applied index, which is durable after the flush.
    pub index: u64,
}

/// Instructs the host to compute a digest in the background.
pub struct DigestTask {
    /// The id of the [`crate::replica::machine::DigestInstruction`].
    pub id: u64,
    /// The last entry that `view` reflects.
    pub index: u64,
    /// The rows.
    pub view: Arc<dyn View>,
    /// The generation that `view` was taken from.
    pub state: Arc<dyn State>,
}

/// The results of a round. The host must publish the member's snapshot before it delivers `responses` and
/// `reads`.
pub struct Outputs<R, B> {
    /// Responses and rejections for submitted requests.
    pub responses: Vec<(Ticket, Result<R>)>,
    /// The requests that were evaluated completely and have their place in the log, each with the current term. See
    /// [`RequestClass::term`](crate::replica::RequestClass::term). Long transactions are not reported.
    pub proposed: Vec<(Ticket, u64)>,
    /// Reads that may proceed, or that were rejected with `NotLeader`.
    pub reads: Vec<(Ticket, Result<()>)>,
    /// A flush to start.
    pub flush: Option<FlushTask>,
    /// Raft snapshots to hold for other members.
    pub offers: Vec<Offer>,
    /// The ids of Raft snapshots that are no longer needed.
    pub released: Vec<u64>,
    /// A Raft snapshot to fetch. No other transfer is in progress.
    pub fetch: Option<Fetch<B>>,
    /// Tasks to run.
    pub tasks: Vec<Task>,
    /// Digests to compute.
    pub digests: Vec<DigestTask>,
    /// The number of entries that were applied.
    pub entries: u64,
    /// The number of requests that were submitted to this member and committed by those entries.
    pub commands: u64,
    /// Whether a Raft snapshot replaced the state.
    pub installed: bool,
    /// Whether many rows were deleted, so that their space should be reclaimed soon.
    pub needs_compaction: bool,
}

impl<R, B> Default for Outputs<R, B> {
    fn default() -> Self {
        Outputs {
            responses: Vec::new(),
            proposed: Vec::new(),
            reads: Vec::new(),
            flush: None,
            offers: Vec::new(),
            released: Vec::new(),
            fetch: None,
            tasks: Vec::new(),
            digests: Vec::new(),
            entries: 0,
            commands: 0,
            installed: false,
            needs_compaction: false,
        }
    }
}
