//! The interface between a Raft member and the state machine that it replicates.
//!
//! Only the leader runs request logic. It *evaluates* a batch of requests against the state at the end of its
//! log, which yields the responses and a payload that describes their effects. Every member then *applies*
//! that payload, which only writes rows. A state machine does no I/O except through the state that it is
//! given, and reads no clock.
//!
//! A payload consists of a format byte, the group clock (u64, little-endian, Unix milliseconds) and a body
//! defined by the state machine. An unknown format stops the node, because an entry must never be skipped.

use super::raft::clock::GroupTime;
use super::raft::space::DiskAdmission;
use crate::access::Tenant;
use crate::cluster::membership::DesiredMembership;
use crate::error::{Error, ErrorCode, Result};
use crate::store::log::Position;
use crate::store::record::ValuePointer;
use crate::store::state::{State, View, WriteBatch};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The size of the format byte and the clock.
const PAYLOAD_HEADER_BYTES: usize = 9;

/// Identifies a waiting caller. Chosen by the host.
pub type Ticket = u64;

/// The data of a log entry.
#[derive(Debug, Clone, Default)]
pub struct Payload {
    /// The encoded data.
    pub bytes: Bytes,
    /// The location of `bytes` in the local log. Rows can point there instead of copying large values.
    pub pointer: Option<ValuePointer>,
}

impl From<Vec<u8>> for Payload {
    fn from(bytes: Vec<u8>) -> Payload {
        Payload { bytes: bytes.into(), pointer: None }
    }
}

/// The result of applying one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// The row changes. They must include the new position, so that both change atomically.
    pub rows: WriteBatch,
    /// A digest to compute over the rows as of this entry.
    pub digest: Option<DigestInstruction>,
    /// Whether many rows were deleted, so that their space should be reclaimed soon.
    pub needs_compaction: bool,
}

/// Instructs members to compute a digest of their rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DigestInstruction {
    /// The id under which the result can be retrieved.
    pub id: u64,
    /// The Raft ids of the members that compute it.
    pub members: Vec<u64>,
}

/// Identifies an application that shares the leader's time with others. See
/// [`Accounts`](super::raft::accounts::Accounts).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Account(pub u8);

/// The properties of a request that determine how it is queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RequestClass {
    pub tenant: Tenant,
    /// Who pays for the request. Without an account, it never waits for a share.
    pub account: Option<Account>,
    /// The approximate size of the request in memory.
    pub bytes: usize,
    /// The size that the request would have in addition if it shared no source among the calls of a script.
    /// This takes no memory, but it suggests more work than the light lane allows.
    pub repeated_bytes: usize,
    /// Whether the request needs a separate batch.
    pub exclusive: bool,
    /// Whether the request runs a client's code. Such requests are scheduled separately from the rest of their
    /// tenant's.
    pub runs_code: bool,
    /// Whether the request comes from the cluster itself and takes priority over clients.
    pub internal: bool,
    /// If set, the request depends on one that was proposed in this term, and is rejected in any other.
    /// Within the term, it follows that request in the log, and so cannot be committed without it.
    pub term: Option<u64>,
}

/// The inputs to evaluation, apart from the rows.
#[derive(Clone, Copy)]
pub struct BatchContext<'a> {
    /// The leader's term. Leader-local hints from another term are invalid.
    pub term: u64,
    /// The current time. Its clock is never behind that of [`StateMachine::time`].
    pub time: GroupTime,
    /// A copy of the disk admission state. The member charges the final payload to the original.
    pub space: DiskAdmission,
    /// The least [`StateMachine::max_effect_bytes`] of the members.
    pub max_effect_bytes: u64,
    /// Whether several applications share the time, so that each should take short turns.
    pub is_contended: bool,
    /// Returns the microseconds since the batch began. Constant in the simulator.
    pub elapsed_us: &'a dyn Fn() -> u64,
    /// Set once the result of a long transaction is no longer needed. `elapsed_us` then exceeds any limit.
    pub cancelled: Option<&'a Arc<AtomicBool>>,
}

#[cfg(feature = "internals")]
impl BatchContext<'_> {
    /// Returns a context without limits, in which no time passes.
    pub fn at(term: u64, time: GroupTime) -> Self {
        let space = DiskAdmission::default();
        BatchContext {
            term,
            time,
            space,
            max_effect_bytes: u64::MAX,
            is_contended: false,
            elapsed_us: &|| 0,
            cancelled: None,
        }
    }
}

/// How much work the evaluation of a request may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effort {
    /// A small budget. A request that exceeds it is evaluated again later with [`Effort::Heavy`].
    Light,
    /// As much as the member's thread can spare. A request that exceeds it is evaluated again with [`Effort::Long`].
    Heavy,
    /// The final budget, for a request that has a batch and a thread to itself. A request that exceeds it fails.
    Long,
}

/// The effects of an evaluated batch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Proposal {
    /// The payload of the log entry. It may be empty if `must_log` is false.
    pub payload: Vec<u8>,
    /// Whether the responses depend on `payload` being committed. If not, the leader skips the log.
    pub must_log: bool,
    /// Whether the next batch may be evaluated before this one is applied. See [`StateMachine::look_ahead`].
    pub may_look_ahead: bool,
    /// The offsets at which the body of `payload` is divided among several entries. Each part must be a valid body.
    /// Only the result of [`Effort::Long`] may have any.
    pub cuts: Vec<usize>,
}

impl Proposal {
    pub fn part_count(&self) -> usize {
        self.cuts.len() + 1
    }

    /// Returns the payload of the part at `index`.
    pub fn part(&self, index: usize) -> Vec<u8> {
        let (header, body) = self.payload.split_at(PAYLOAD_HEADER_BYTES);
        let start = index.checked_sub(1).map_or(0, |previous| self.cuts[previous]);
        [header, &body[start..self.cuts.get(index).copied().unwrap_or(body.len())]].concat()
    }
}

/// The callers that a batch can respond to, including callers whose requests were parked earlier.
pub struct Callers<'a, R> {
    /// The monotonic clock in milliseconds.
    pub now: u64,
    /// Whether a caller has stopped waiting. It must still get a response, but its request must have no effect.
    pub is_cancelled: &'a dyn Fn(Ticket) -> bool,
    /// The responses, which are released when the batch commits.
    pub responses: Vec<(Ticket, R)>,
}

impl<R> Callers<'_, R> {
    /// Adds a response. Background work has no ticket, and its response is dropped.
    pub fn respond(&mut self, ticket: Option<Ticket>, response: R) {
        self.responses.extend(ticket.map(|ticket| (ticket, response)));
    }
}

/// Evaluates the requests of one batch, each seeing the effects of those before it.
pub trait Evaluator<M: StateMachine> {
    /// Evaluates a request. Returns `None`, and changes nothing, if it is too expensive for
    /// `effort`. Must return a response for [`Effort::Long`].
    fn evaluate(&mut self, request: &M::Request, effort: Effort) -> Option<M::Response>;

    /// Like [`Evaluator::evaluate`], but may *park* the request, which leaves its response to a later call, and
    /// may respond to requests that were parked before. Returns `false` where `evaluate` would return `None`.
    fn evaluate_or_park(
        &mut self,
        ticket: Option<Ticket>,
        request: &M::Request,
        effort: Effort,
        callers: &mut Callers<'_, M::Response>,
    ) -> bool {
        self.evaluate(request, effort).map(|response| callers.respond(ticket, response)).is_some()
    }

    /// Continues the parked requests that are due, after the last request of the batch. Returns whether there
    /// were any.
    fn resume_parked(&mut self, _callers: &mut Callers<'_, M::Response>) -> bool {
        false
    }

    /// Returns the microseconds that [`Evaluator::resume_parked`] has taken for each account since the last call.
    fn take_parked_costs(&mut self) -> Vec<(Account, u64)> {
        Vec::new()
    }

    /// Estimates the microseconds that it takes to replicate and apply the effects so far.
    fn price_us(&self) -> u64 {
        0
    }

    /// Whether the batch is large or old enough to be closed. Checked after every call to
    /// [`Evaluator::evaluate`].
    fn is_full(&self) -> bool;

    /// Closes the batch. The proposal is not guaranteed to be committed, or even proposed.
    ///
    /// # Errors
    ///
    /// A storage failure during evaluation, which stops the member.
    fn finish(self) -> Result<Proposal>;
}

/// A replicated state machine over rows.
pub trait StateMachine: Send + Sized + 'static {
    /// Local settings, such as limits. They may affect evaluation, but never [`StateMachine::apply`].
    type Config: Clone + Send + Sync + 'static;
    /// A request that the leader evaluates.
    type Request: Send + Sync + 'static;
    /// The response to a request.
    type Response: Send + 'static;
    /// The in-memory state that readers need in addition to the rows.
    type Published: Send + Sync + 'static;
    /// A batch that is being evaluated.
    type Batch<'a>: Evaluator<Self>
    where
        Self: 'a;

    /// Restores the in-memory state from the rows.
    ///
    /// # Errors
    ///
    /// `Corrupt` if a required row is missing or invalid, and any error of `state`.
    fn load(state: &dyn State, config: &Self::Config) -> Result<Self>;

    /// The position of the last applied entry.
    fn position(&self) -> Position;

    /// The [`BatchContext::time`] of the last applied entry. A state machine in which nothing expires need not keep it.
    fn time(&self) -> GroupTime {
        GroupTime::default()
    }

    /// Classifies a request for queueing.
    fn classify(request: &Self::Request) -> RequestClass;

    /// Notes in a response that attempts with less [`Effort`] had taken `time_us` before they were abandoned.
    fn add_abandoned_time(_response: &mut Self::Response, _time_us: u64) {}

    /// Returns whether nothing of the request is left to be submitted again once `response` has been committed.
    fn is_complete(_response: &Self::Response) -> bool {
        true
    }

    /// Returns the response that tells a caller to submit its request again later, however long that takes.
    fn throttled() -> Option<Self::Response> {
        None
    }

    /// Takes the response to a committed request whose caller has stopped waiting. It must not block.
    fn abandon(_response: Self::Response) {}

    /// Takes a response whose entry is known never to commit. One that is only dropped may have taken effect.
    fn retract(_response: Self::Response) {}

    /// Returns `view` with the effects of the proposed entry at `at`, which directly follows it. The next
    /// batch also sees that entry's effects on the in-memory state. Before each batch, this is called for
    /// every unapplied entry in order.
    ///
    /// # Errors
    ///
    /// Any error stops the member.
    fn look_ahead(&mut self, _view: Arc<dyn View>, at: Position, _payload: &Bytes) -> Result<Arc<dyn View>> {
        unreachable!("the proposal of entry {} does not allow it", at.index)
    }

    /// Starts evaluating a batch. `view` reflects every entry in the leader's log. Evaluation may change only
    /// leader-local hints in `self`.
    fn begin_batch<'a>(&'a mut self, view: &'a dyn View, context: BatchContext<'a>) -> Self::Batch<'a>;

    /// Applies a committed entry deterministically. An empty payload only advances the position. The
    /// parts of a transaction are all applied at the position of the last one, to the rows as they were before the
    /// first.
    ///
    /// # Errors
    ///
    /// Any error stops the member, because the in-memory state may be ahead of the rows.
    fn apply(&mut self, state: &dyn State, at: Position, payload: &Payload) -> Result<Applied>;

    /// Returns the steps of background work that are due at `clock`, at most one for each account.
    fn due(&self, _clock: u64) -> Vec<Self::Request> {
        Vec::new()
    }

    /// Returns whether the leader holds something that only its [next step](StateMachine::due) would log.
    fn has_unlogged_work(&self) -> bool {
        false
    }

    /// The microseconds that the evaluation of a request may take.
    fn max_evaluation_us(&self) -> u64 {
        u64::MAX
    }

    /// The time, on the clock of [`Callers::now`], at which parked requests need a batch even if nothing is
    /// queued. 0 means immediately, and `None` means that no request is parked.
    fn next_parked_deadline(&self) -> Option<u64> {
        None
    }

    /// Forgets all parked requests and returns their tickets. Called when the member can no longer act as the
    /// leader, or when a batch that the parked requests may depend on is lost.
    fn release_parked(&mut self) -> Vec<Ticket> {
        Vec::new()
    }

    /// Returns the desired membership of this state machine's own group, if the state machine manages it.
    fn desired_membership(&self) -> Option<DesiredMembership> {
        None
    }

    /// The approximate size of the stored data, in bytes.
    fn size_of_state(&self) -> u64 {
        0
    }

    /// The approximate size of all rows with their values, in bytes.
    fn size_of_snapshot(&self) -> u64 {
        self.size_of_state()
    }

    /// Returns the last entry that an archiver no longer needs, if there is an archiver.
    fn archived(&self) -> Option<u64> {
        None
    }

    /// Returns a copy for another thread. The leader-local hints move to the copy.
    fn fork(&mut self) -> Self;

    /// Takes the hints back from a copy that has evaluated a batch.
    fn join(&mut self, _fork: Self) {}

    /// The size of the largest effects that this member is prepared to apply, in bytes.
    fn max_effect_bytes(&self) -> u64 {
        u64::MAX
    }

    /// Takes over local state from `former`, which this instance replaces after a Raft snapshot was
    /// installed.
    fn inherit_local_state(&mut self, _former: &Self) {}

    /// Returns the state for readers. Called for every applied entry and every tick, so it must be cheap.
    fn publish(&self) -> Self::Published;
}

/// An immutable view of a state machine at one applied index. It pins the value log, so it should not be held
/// for long.
pub struct Snapshot<M: StateMachine> {
    /// The rows.
    pub view: Arc<dyn View>,
    /// The generation that `view` was taken from. Reads through it see later writes.
    pub state: Arc<dyn State>,
    /// The in-memory state.
    pub published: M::Published,
}

/// Checks the format byte of a payload, and returns its clock and body.
///
/// # Errors
///
/// `IncompatibleDataDir` for another format, `Corrupt` for a truncated payload.
pub fn parse_payload(payload: &[u8], format: u8) -> Result<(u64, &[u8])> {
    let unknown = |what: String| {
        Error::new(ErrorCode::IncompatibleDataDir, what)
            .hint("it was written by a newer catstore; use that version with this data directory")
    };
    let (first, rest) = payload.split_first().ok_or_else(|| unknown("a log entry is empty".into()))?;
    if *first != format {
        return Err(unknown(format!("unsupported log entry format {first}")));
    }
    let (clock, rest) = rest
        .split_first_chunk::<8>()
        .ok_or_else(|| Error::new(ErrorCode::Corrupt, "a log entry is too short to contain its timestamp"))?;
    Ok((u64::from_le_bytes(*clock), rest))
}

/// Starts a payload, with capacity for a body of about `size` bytes.
pub fn begin_payload(format: u8, clock: u64, size: usize) -> Vec<u8> {
    let mut payload = Vec::with_capacity(256 + size);
    payload.push(format);
    payload.extend_from_slice(&clock.to_le_bytes());
    payload
}
