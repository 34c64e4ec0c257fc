//! A deterministic wrapper around raft-rs, which adds the following:
//!
//! - No message is sent before a change of term or vote is synced.
//! - A leader's entries are synced in the background (Ongaro's dissertation, section 10.2.1). Those that it proposes
//!   meanwhile are sent at once, and share the next frame. Any other write waits for both.
//! - Election timeouts derive from a seed, so that a simulation is reproducible.
//! - Terms are unique: a candidate fills the low bits of its term at random. A member that was rolled back may vote
//!   twice, so a mere count could give two different entries the same index and term, and no comparison would notice.
//! - The *promise*: a member neither votes nor campaigns for [`PROMISE_MS`] after it has heard from the
//!   leader, or after it has started.
//! - The *lease*, which relies on the promise: if a quorum confirms a round of heartbeats sent at *t*, the
//!   leader has no successor before *t* + [`LEASE_MS`] (Ongaro's dissertation, section 6.4.1). That fails if the
//!   leader's clock stops, so it is a hint for routing and health. Only `--reads lease` serves reads under it.
//!
//! `now` is always in milliseconds, on a monotonic clock that keeps running while the machine is suspended.

use super::change::conf_change;
use super::lease::Lease;
use super::mandate::{Mandate, TermAnswer};
use super::storage::LogStorage;
use crate::api::RaftRole;
use crate::cluster::membership::{CurrentMembership, MembershipChange, PeerProgress};
use crate::error::{Error, ErrorCode, Result};
use crate::store::log::{LogSync, LogWrite, Membership, Position, RaftLog};
use bytes::Bytes;
use raft::eraftpb::{ConfChangeV2, ConfState, Entry, HardState, Message, MessageType, Snapshot};
use raft::{Config, INVALID_ID, ProgressState, RawNode, SnapshotStatus, StateRole};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The length of a tick, in milliseconds.
pub const TICK_MS: u64 = 100;
/// The minimum election timeout, in ticks. The actual timeout is random and up to twice as long.
pub const ELECTION_TICKS: usize = 10;
/// The longest election timeout, in milliseconds.
pub const MAX_ELECTION_MS: u64 = 2 * ELECTION_TICKS as u64 * TICK_MS;
/// The range of a follower's random election timeout, in ticks. It is narrow so that a failover ends before Redis
/// commands time out. If that election fails, the candidates retry with the full range.
const FOLLOWER_JITTER_TICKS: usize = ELECTION_TICKS / 2;
/// The heartbeat interval, in ticks.
const HEARTBEAT_TICKS: usize = 2;
// Otherwise one lost heartbeat would start an election.
const _: () = assert!(ELECTION_TICKS > 2 * HEARTBEAT_TICKS);
/// How long a member keeps its promise not to vote.
pub const PROMISE_MS: u64 = (ELECTION_TICKS as u64 - 1) * TICK_MS;
/// The lease duration: the promise minus a margin for clock drift of up to 5%.
pub const LEASE_MS: u64 = PROMISE_MS - 100;
// Otherwise the lease would lapse between the heartbeats that renew it.
const _: () = assert!(LEASE_MS > HEARTBEAT_TICKS as u64 * TICK_MS);
// Otherwise a leader with a slow clock could serve reads after another has been elected.
const _: () = assert!(PROMISE_MS * 100 > LEASE_MS * 105);
/// A peer is considered active for this long after its last message.
pub const ACTIVE_MS: u64 = 1500;
// Otherwise a healthy peer would count as inactive between two heartbeats.
const _: () = assert!(ACTIVE_MS > HEARTBEAT_TICKS as u64 * TICK_MS);
/// A peer is considered caught up if it lags by at most this many entries.
const MAX_CAUGHT_UP_LAG: u64 = 256;
/// The target size of the entries in one message. A single entry may be larger.
const MAX_MESSAGE: u64 = 1 << 20;
/// The maximum size of all uncommitted entries.
const MAX_UNCOMMITTED: u64 = 64 << 20;
/// The context of a vote request during a leadership transfer: `CAMPAIGN_TRANSFER` in raft-rs.
const TRANSFER_CONTEXT: &[u8] = b"CampaignTransfer";

/// The number of random bits in a term.
const TERM_RANDOM_BITS: u32 = 24;

/// Returns the part of `term` that counts elections, which is what operators see.
pub fn term_number(term: u64) -> u64 {
    term >> TERM_RANDOM_BITS
}

/// The Raft state that other threads act on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Status {
    /// The current role.
    pub role: RaftRole,
    /// The current term.
    pub term: u64,
    /// The Raft id of the leader, or 0 if it is unknown.
    pub leader: u64,
    /// When the lease expires: 0 if there is none, `u64::MAX` for a sole voter.
    pub lease: u64,
    /// Whether this member is a leader that has applied an entry of its term, and whose voters are not changing.
    pub is_settled: bool,
    /// Whether `term` may confirm a read. See [`Member::status`](super::member::Member::status).
    pub answers: bool,
}

impl Status {
    /// Returns what the member with this status and the Raft ID `member` says if it is asked for its term.
    pub fn answer(&self, member: u64) -> Option<TermAnswer> {
        self.answers.then_some(TermAnswer { member, term: self.term })
    }

    /// Returns whether `mandate` still holds for the leader with this status.
    pub fn upholds(&self, mandate: &Mandate) -> bool {
        self.is_settled && self.answers && self.term == mandate.term
    }
}

/// Pending work. The caller must send `messages`, install `snapshot`, and then call [`Core::write`].
#[derive(Debug, Default)]
pub struct Ready {
    /// Messages that may be sent immediately.
    pub messages: Vec<Message>,
    /// A snapshot that must replace the state before anything is written.
    pub snapshot: Option<Snapshot>,
    /// The rounds of heartbeats that a quorum has answered.
    pub confirmed: Vec<ConfirmedRound>,
    /// Messages that must not be sent until the write has been synced.
    held: Vec<Message>,
    inner: raft::Ready,
}

/// A round of heartbeats that has shown this member to be the leader.
#[derive(Debug, Clone, Copy)]
pub struct ConfirmedRound {
    /// The number that [`Core::start_round`] returned.
    pub number: u64,
    /// The index that must be applied before the reads of the round proceed.
    pub read_index: u64,
}

/// The work to do after a write. The caller must send `messages`, apply `committed`, and then call
/// [`Core::applied`].
#[derive(Debug, Default)]
pub struct Written {
    /// Messages that were held back until the write was synced.
    pub messages: Vec<Message>,
    /// Committed entries to apply, in order.
    pub committed: Vec<Entry>,
}

/// A frame that has been written but not synced.
struct Syncing {
    sync: Arc<LogSync>,
    /// The number of the last [`Ready`] whose entries it holds.
    ready: u64,
    /// The last index of the log without it.
    synced_index: u64,
    since: u64,
}

/// The Raft state of one member.
pub struct Core<L: RaftLog> {
    pub node: RawNode<LogStorage<L>>,
    seed: u64,
    incarnation: u64,
    stored_state: HardState,
    syncing: Option<Syncing>,
    /// The number of the last [`Ready`].
    last_ready: u64,
    /// The last entry that was applied. Its term is 0 until one has been applied since the start.
    applied: Position,
    membership: ConfState,
    promise: u64,
    lease: Lease,
    last_contact: BTreeMap<u64, u64>,
    /// See [`Core::excuse_silence`].
    excused_until: BTreeMap<u64, u64>,
    ticks: u64,
}

impl<L: RaftLog> Core<L> {
    /// Starts member `id`, whose state machine has applied up to index `applied`.
    ///
    /// # Errors
    ///
    /// Returns `Internal` if raft-rs rejects the stored state.
    pub fn new(id: u64, incarnation: u64, applied: u64, seed: u64, now: u64, log: L) -> Result<Core<L>> {
        let config = Config {
            id,
            applied,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            max_size_per_msg: MAX_MESSAGE,
            // One step may read all of them from the log, and sends no heartbeat meanwhile.
            max_inflight_msgs: 16,
            check_quorum: true,
            pre_vote: true,
            max_uncommitted_size: MAX_UNCOMMITTED,
            max_committed_size_per_ready: 16 * MAX_MESSAGE,
            ..Config::default()
        };
        let membership = log.membership().config;
        let storage = LogStorage::new(log, applied);
        let stored_state = storage.log.hard_state();
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut node = RawNode::new(&config, storage, &logger)
            .map_err(|error| Error::new(ErrorCode::Internal, format!("cannot start Raft: {error}")))?;
        // Followers learn the commit index from the next append or heartbeat. Broadcasting it would double
        // the traffic.
        node.skip_bcast_commit(true);
        let mut core = Core {
            node,
            seed,
            incarnation,
            stored_state,
            syncing: None,
            last_ready: 0,
            applied: Position { index: applied, term: 0 },
            membership,
            // This member may have promised not to vote just before it restarted.
            promise: now + PROMISE_MS,
            lease: Lease::default(),
            last_contact: BTreeMap::new(),
            excused_until: BTreeMap::new(),
            ticks: 0,
        };
        core.reset_election_timeout();
        Ok(core)
    }

    /// Makes a sole voter the leader. It has made no promise, so it need not wait for an election timeout.
    pub fn campaign_if_sole_voter(&mut self) {
        if self.is_sole_voter() {
            // If this fails, the election timer still runs.
            let _ = self.drive(RawNode::campaign);
        }
    }

    /// Runs a call that may start an election, and makes the term of that election unique. Nothing of the term has been
    /// stored or sent yet.
    fn drive<T>(&mut self, call: impl FnOnce(&mut RawNode<LogStorage<L>>) -> T) -> T {
        let previous = self.term();
        let queued = self.node.raft.msgs.len();
        let result = call(&mut self.node);
        let raft = &mut self.node.raft;
        if raft.term != previous && raft.vote == raft.id {
            let counted = raft.term;
            let random = mix(self.seed ^ raft.id.rotate_left(48) ^ counted) >> (u64::BITS - TERM_RANDOM_BITS);
            let unique = (term_number(previous) + 1) << TERM_RANDOM_BITS | random;
            let sent = raft.msgs[queued..].iter_mut().flat_map(|message| {
                message.entries.iter_mut().map(|entry| &mut entry.term).chain([&mut message.term])
            });
            let appended = raft.r.raft_log.unstable.entries.iter_mut().map(|entry| &mut entry.term);
            for term in sent.chain(appended).chain([&mut raft.r.term]).filter(|term| **term == counted) {
                *term = unique;
            }
        }
        self.reset_election_timeout();
        result
    }

    /// Advances the logical clock. Missed ticks must be dropped, not replayed in a burst.
    pub fn tick(&mut self, now: u64, may_campaign: bool) {
        let raft = &mut self.node.raft;
        let mut is_patient = now < self.promise;
        for (peer, _) in self.excused_until.iter().filter(|(_, until)| now < **until) {
            is_patient |= *peer == raft.leader_id;
            if raft.state == StateRole::Leader
                && let Some(progress) = raft.mut_prs().get_mut(*peer)
            {
                progress.recent_active = true;
            }
        }
        let campaigns = raft.election_elapsed + 1 >= raft.randomized_election_timeout();
        if raft.state == StateRole::Leader || !campaigns || may_campaign && !is_patient {
            self.drive(RawNode::tick);
        } else if !is_patient {
            // The election timer stops one tick before it would fire, but the leader is gone all the same.
            raft.leader_id = INVALID_ID;
        }
        self.ticks += 1;
        if self.ticks.is_multiple_of(HEARTBEAT_TICKS as u64) {
            self.renew_lease(now);
        }
    }

    /// Keeps the silence of `peer` from causing an election before `until`, because it may be waiting for a
    /// slow disk. A follower does not campaign against it, and a leader counts it toward its quorum. Leases
    /// are not affected.
    pub fn excuse_silence(&mut self, peer: u64, until: u64) {
        self.excused_until.insert(peer, until);
    }

    /// Handles a message from another member.
    pub fn step(&mut self, now: u64, message: Message) {
        let kind = message.get_msg_type();
        let vote = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        if vote && now < self.promise && message.context[..] != *TRANSFER_CONTEXT {
            return;
        }
        let from = message.from;
        let term = message.term;
        if term >= self.node.raft.term {
            self.last_contact.insert(from, now);
        }
        let last_entry = Position { index: message.index, term: message.log_term };
        // raft-rs rejects only stale or misdirected messages. The sender recovers after a timeout.
        if let Err(error) = self.drive(|node| node.step(message)) {
            log::debug!("Raft rejected a message: {error}");
        }
        if kind == MessageType::MsgRequestPreVote && term == self.node.raft.term + 1 {
            self.meet_rival(from, last_entry);
        }
        let from_leader =
            matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot);
        if from_leader && term == self.node.raft.term {
            self.promise = self.promise.max(now + PROMISE_MS);
        }
        self.reset_election_timeout();
    }

    /// Avoids a second election timeout, which Redis commands would not outlast, if this member is collecting pre-votes
    /// while `rival` does. `last_entry` is where the rival's log ends. No vote is affected.
    fn meet_rival(&mut self, rival: u64, last_entry: Position) {
        let own_entry = self.last();
        let raft = &mut self.node.raft;
        if raft.state != StateRole::PreCandidate || !raft.promotable() {
            return;
        }
        if last_entry.is_behind(own_entry) {
            // The rival may have ignored this member because of its promise, which has now ended. Ask again. If that
            // fails, the election timer still runs.
            let _ = self.drive(RawNode::campaign);
        } else if own_entry == last_entry && rival < raft.id {
            // Each has granted the other's request, so they would split the vote.
            raft.become_follower(raft.term, INVALID_ID);
        }
    }

    /// Checks that this member is the leader and is not transferring leadership.
    ///
    /// # Errors
    ///
    /// Returns `NotLeader` if either condition does not hold.
    pub fn check_may_propose(&self) -> Result<()> {
        if !self.is_leader() {
            return Err(Error::new(ErrorCode::NotLeader, "this member is not the leader of its group"));
        }
        if self.is_transferring() {
            return Err(Error::new(ErrorCode::NotLeader, "this member is transferring leadership"));
        }
        Ok(())
    }

    /// Returns whether this member is transferring leadership.
    pub fn is_transferring(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
    }

    /// Proposes an entry, and returns its position.
    ///
    /// # Errors
    ///
    /// Returns `NotLeader` if this member cannot propose, or `NoQuorum` if there is too much uncommitted data. In
    /// both cases, nothing was written.
    pub fn propose(&mut self, context: Vec<u8>, data: Bytes) -> Result<Position> {
        self.check_may_propose()?;
        let previous = self.node.raft.raft_log.last_index();
        // `RawNode::propose` cannot share the data with the caller.
        let mut message = Message { from: self.id(), ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        message.entries.push(Entry { context: context.into(), data, ..Entry::default() });
        self.node.raft.step(message).map_err(|error| {
            Error::new(
                ErrorCode::NoQuorum,
                format!("the group cannot accept more writes at the moment: {error}"),
            )
        })?;
        let index = self.node.raft.raft_log.last_index();
        assert_eq!(index, previous + 1, "a proposal does not follow the last entry");
        Ok(Position { index, term: self.term() })
    }

    /// Starts a round of heartbeats and returns its number, which appears in [`Ready::confirmed`] unless the
    /// role changes first. Returns `None` unless this member is a leader that has committed an entry in its
    /// term.
    pub fn start_round(&mut self, now: u64) -> Option<u64> {
        if self.node.raft.state != StateRole::Leader || !self.node.raft.commit_to_current_term() {
            return None;
        }
        let number = self.lease.begin(self.node.raft.term, now);
        // The context is unique because a term has only one leader, which numbers its rounds.
        let mut context = self.node.raft.term.to_be_bytes().to_vec();
        context.extend_from_slice(&number.to_be_bytes());
        self.node.read_index(context);
        Some(number)
    }

    /// Returns the number of the last round that has started. The numbers increase across terms.
    pub fn last_round(&self) -> u64 {
        self.lease.last_round()
    }

    /// Whether entries may be synced in the background.
    fn may_defer(&self) -> bool {
        self.is_leader() && self.has_stored(self.term(), self.node.raft.vote)
    }

    /// Returns whether this term and this vote are the ones on the disk.
    fn has_stored(&self, term: u64, vote: u64) -> bool {
        term == self.stored_state.term && vote == self.stored_state.vote
    }

    /// Returns the pending work, if any.
    ///
    /// # Errors
    ///
    /// Returns any error from [`RaftLog::write`]. The member must stop.
    pub fn ready(&mut self) -> Result<Option<Ready>> {
        if !self.may_defer() {
            self.write_all()?;
        }
        if !self.node.has_ready() {
            return Ok(None);
        }
        let mut inner = self.node.ready();
        let mut immediate = inner.take_messages();
        let mut held = Vec::new();
        self.forfeit_lease_on_transfer(&immediate);
        if inner.hs().is_some_and(|state| !self.has_stored(state.term, state.vote)) {
            // raft-rs lets a leader send immediately, even if the vote that elected it has not been synced
            // yet.
            held = std::mem::take(&mut immediate);
        }
        let mut confirmed = Vec::new();
        for state in inner.take_read_states() {
            if let Some(number) = self.confirm(&state.request_ctx) {
                confirmed.push(ConfirmedRound { number, read_index: state.index });
            }
        }
        let snapshot = (!inner.snapshot().is_empty()).then(|| inner.snapshot().clone());
        Ok(Some(Ready { messages: immediate, snapshot, confirmed, held, inner }))
    }

    /// Persists the entries and hard state of `ready`, or leaves a leader's entries to [`Core::start_sync`].
    ///
    /// # Errors
    ///
    /// Returns any error from [`RaftLog::write`]. The member must stop.
    pub fn write(&mut self, ready: Ready) -> Result<Written> {
        let Ready { held: mut messages, mut inner, .. } = ready;
        messages.append(&mut inner.take_persisted_messages());
        let mut entries = inner.take_entries();
        let mut committed = inner.take_committed_entries();
        self.last_ready = inner.number();

        // A leader's entries wait for the next background sync. Raft counts them as its own only after that.
        if self.may_defer() && (!entries.is_empty() || self.has_unsynced()) {
            self.node.mut_store().unwritten.append(&mut entries);
            self.node.advance_append_async(inner);
            return Ok(Written { messages, committed });
        }

        // Everything else is synced now, before the messages that rely on it are released.
        let mut hard_state = inner.hs().cloned();
        if hard_state.is_none() && self.commit() > self.stored_state.commit {
            // This causes no sync of its own: the log stores the commit index with its next frame.
            hard_state = Some(HardState { commit: self.commit(), ..self.stored_state.clone() });
        }
        if let Some(state) = &hard_state {
            self.stored_state = state.clone();
        }
        if !entries.is_empty() || hard_state.is_some() {
            self.log_mut().write(LogWrite { entries, hard_state, ..LogWrite::default() })?;
        }
        let mut light = self.node.advance_append(inner);
        messages.append(&mut light.take_messages());
        self.forfeit_lease_on_transfer(&messages);
        committed.append(&mut light.take_committed_entries());
        Ok(Written { messages, committed })
    }

    /// Writes the entries that wait for the log as one frame, unless the previous one is still being synced. The caller
    /// must run the sync.
    ///
    /// # Errors
    ///
    /// Returns any error from [`RaftLog::write`]. The member must stop.
    pub fn start_sync(&mut self, now: u64) -> Result<Option<Arc<LogSync>>> {
        if self.syncing.is_some() || self.node.store().unwritten.is_empty() {
            return Ok(None);
        }
        let synced_index = self.log().last_index();
        let entries = std::mem::take(&mut self.node.mut_store().unwritten);
        // If this member has been deposed in the meantime, its commit index may refer to other entries than these.
        if self.is_leader() {
            self.stored_state.commit = self.commit();
        }
        let hard_state = Some(self.stored_state.clone());
        let sync = self.log_mut().write_unsynced(LogWrite { entries, hard_state, ..LogWrite::default() })?;
        self.syncing = Some(Syncing { sync: sync.clone(), ready: self.last_ready, synced_index, since: now });
        Ok(Some(sync))
    }

    /// Tells Raft about the sync if it has ended, and returns its duration in microseconds. Waits for it if it began
    /// before `overdue`.
    ///
    /// # Errors
    ///
    /// The failure of the sync. The member must stop.
    pub fn finish_sync(&mut self, overdue: u64) -> Result<Option<u64>> {
        let is_due =
            self.has_synced() || self.syncing.as_ref().is_some_and(|syncing| syncing.since < overdue);
        if !is_due {
            return Ok(None);
        }
        let Some(Syncing { sync, ready, .. }) = self.syncing.take() else { return Ok(None) };
        self.log_mut().finish_sync()?;
        self.node.on_persist_ready(ready);
        Ok(sync.duration_us())
    }

    /// Returns whether a sync has ended, which [`Core::finish_sync`] has yet to see.
    pub fn has_synced(&self) -> bool {
        self.syncing.as_ref().is_some_and(|syncing| syncing.sync.has_ended())
    }

    /// Returns whether some entries that Raft has handed out are not durable yet.
    pub fn has_unsynced(&self) -> bool {
        self.syncing.is_some() || !self.node.store().unwritten.is_empty()
    }

    /// Makes those entries durable.
    pub fn write_all(&mut self) -> Result<()> {
        self.finish_sync(u64::MAX)?;
        self.start_sync(0)?;
        self.finish_sync(u64::MAX).map(drop)
    }

    /// Returns the last index of the log that survives a power loss.
    pub fn synced_index(&self) -> u64 {
        self.syncing.as_ref().map_or_else(|| self.log().last_index(), |syncing| syncing.synced_index)
    }

    /// Notifies Raft that the state machine has applied up to the entry at `position`.
    pub fn applied(&mut self, now: u64, position: Position) {
        let Position { index, term } = position;
        assert!(index <= self.commit(), "entry {index} was applied before its commit");
        assert!(
            index >= self.applied.index && term >= self.applied.term,
            "entry {index} of term {term} was applied after {:?}",
            self.applied
        );
        let is_first_of_term = self.applied.term < term;
        self.applied = position;
        self.node.mut_store().applied = index;
        self.node.advance_apply_to(index);
        // A new leader can serve reads from now on, so it needs its lease at once.
        if is_first_of_term && term == self.node.raft.term {
            self.renew_lease(now);
        }
    }

    /// Records that a snapshot at `position` has replaced the state and the log.
    pub fn installed(&mut self, position: Position) {
        self.membership = self.node.store().log.membership().config;
        self.applied = position;
        self.node.mut_store().applied = position.index;
    }

    /// Applies and syncs the membership change at `index`. It is ignored if it was proposed in another
    /// `incarnation`, or is invalid for the current configuration.
    ///
    /// # Errors
    ///
    /// Returns any error from [`RaftLog::write`].
    pub fn change_membership(&mut self, change: &ConfChangeV2, incarnation: u64, index: u64) -> Result<()> {
        if index <= self.node.store().log.membership().index || incarnation != self.incarnation {
            return Ok(());
        }
        let membership = match self.node.apply_conf_change(change) {
            Ok(membership) => membership,
            Err(error) => {
                // All members have the same configuration at this index, so all of them ignore it.
                log::warn!("ignoring the invalid membership change at entry {index}: {error}");
                return Ok(());
            }
        };
        self.lease.drop_all();
        self.membership = membership.clone();
        let write =
            LogWrite { membership: Some(Membership { config: membership, index }), ..LogWrite::default() };
        self.log_mut().write(write)?;
        self.step_down_if_removed();
        Ok(())
    }

    /// Steps down if this leader is no longer a voter. A leader normally transfers leadership before it is removed,
    /// but the entry that removes it may have been proposed by the previous leader. raft-rs would let it remain the
    /// leader, and it could then confirm reads without a real quorum.
    fn step_down_if_removed(&mut self) {
        let raft = &mut self.node.raft;
        let is_voter =
            self.membership.voters.contains(&raft.id) || self.membership.voters_outgoing.contains(&raft.id);
        if raft.state != StateRole::Leader || is_voter {
            return;
        }
        log::info!("stepping down: this leader is no longer a voter");
        let term = raft.term;
        raft.become_follower(term, INVALID_ID);
        self.reset_election_timeout();
    }

    /// Proposes a membership change. Does nothing on a non-leader, or while another change is pending.
    pub fn change(&mut self, change: &MembershipChange) {
        if let MembershipChange::TransferLeader(to) = change {
            if self.node.raft.lead_transferee != Some(*to) {
                self.node.transfer_leader(*to);
            }
            return;
        }
        if self.node.raft.state != StateRole::Leader || self.node.raft.has_pending_conf() {
            return;
        }
        let context = self.incarnation.to_be_bytes().to_vec();
        // Rejected only during a leadership transfer or while there is too much uncommitted data. The next tick
        // retries.
        if let Err(error) = self.node.propose_conf_change(context, conf_change(change)) {
            log::debug!("a membership change was rejected: {error}");
        }
    }

    /// Returns whether this member is the leader and has applied an entry of the current term, and thus all earlier
    /// entries.
    pub fn has_caught_up(&self) -> bool {
        self.is_leader() && self.applied.term == self.node.raft.term
    }

    /// Returns whether this member is the leader and has applied every entry in its log.
    pub fn has_applied_entire_log(&self) -> bool {
        self.has_caught_up() && self.applied.index == self.last_index()
    }

    /// Returns whether this member is a leader that can start a membership change.
    pub fn may_change(&self) -> bool {
        let raft = &self.node.raft;
        self.has_caught_up() && !raft.has_pending_conf() && raft.lead_transferee.is_none()
    }

    /// Returns the indexes of the snapshots that this leader has offered, and whose outcome it does not know yet.
    pub fn pending_snapshots(&self) -> impl Iterator<Item = u64> {
        let peers = self.node.raft.prs().iter().map(|(_, progress)| progress);
        let waiting = peers.filter(|progress| self.is_leader() && progress.state == ProgressState::Snapshot);
        waiting.map(|progress| progress.pending_snapshot)
    }

    /// Stops waiting for `peer` to install a snapshot, and tries the log after entry `commit`, which the peer
    /// is known to have. The peer may have installed an older snapshot from an earlier leader.
    pub fn end_snapshot(&mut self, peer: u64, commit: u64) {
        let next = commit.min(self.last_index()) + 1;
        let is_waiting = |progress: &raft::Progress| progress.state == ProgressState::Snapshot;
        if !self.is_leader() || !self.node.raft.prs().get(peer).is_some_and(is_waiting) {
            return;
        }
        self.node.report_snapshot(peer, SnapshotStatus::Failure);
        if let Some(progress) = self.node.raft.mut_prs().get_mut(peer) {
            progress.next_idx = progress.next_idx.max(next);
        }
    }

    /// Returns whether a message of `peer` has arrived in the last `period` milliseconds.
    fn has_heard_from(&self, peer: u64, now: u64, period: u64) -> bool {
        self.last_contact.get(&peer).is_some_and(|at| now.saturating_sub(*at) < period)
    }

    /// Returns whether `id` is this member, or a peer that it has recently heard from.
    fn is_active(&self, id: u64, now: u64) -> bool {
        id == self.id() || self.has_heard_from(id, now, ACTIVE_MS)
    }

    /// Discards the log up to `index`, which must be applied and flushed.
    pub fn truncate_log(&mut self, index: u64) -> Result<()> {
        let index = index.min(self.applied.index);
        if index > self.log().compacted() {
            self.log_mut().compact_to(index)?;
        }
        Ok(())
    }

    /// Returns the current role, term, leader and lease.
    pub fn status(&self) -> Status {
        let raft = &self.node.raft;
        let is_settled = self.has_caught_up()
            && self.membership.voters_outgoing.is_empty()
            && self.membership.voters.contains(&raft.id);
        let lease = match is_settled {
            false => 0,
            true if self.is_sole_voter() => u64::MAX,
            true => self.lease.until(raft.term),
        };
        Status {
            role: self.role(),
            term: raft.term,
            leader: raft.leader_id,
            lease,
            is_settled,
            answers: false,
        }
    }

    fn role(&self) -> RaftRole {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader && !raft.promotable() {
            return RaftRole::Learner;
        }
        match raft.state {
            StateRole::Leader => RaftRole::Leader,
            StateRole::Follower => RaftRole::Follower,
            StateRole::Candidate | StateRole::PreCandidate => RaftRole::Candidate,
        }
    }

    /// Returns whether this member believes that it is the leader.
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Returns the Raft id of this member.
    pub fn id(&self) -> u64 {
        self.node.raft.id
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// Returns the latest commit index known to this member.
    pub fn commit(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Returns the index of the last entry.
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Returns the term of the last entry.
    pub fn last_term(&self) -> u64 {
        self.node.raft.raft_log.last_term()
    }

    /// Returns the position of the last entry.
    pub fn last(&self) -> Position {
        Position { index: self.last_index(), term: self.last_term() }
    }

    /// Returns the term of entry `index`, if the log has it.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.node.raft.raft_log.term(index).ok().filter(|term| *term != 0)
    }

    /// Returns whether this member is a leader that has caught up, and has recently heard from a quorum.
    pub fn leads_quorum(&self, now: u64) -> bool {
        self.has_caught_up()
            && self.is_majority_active(&self.membership.voters, now)
            && self.is_majority_active(&self.membership.voters_outgoing, now)
    }

    /// Returns whether most of `voters` are active. The outgoing voters are empty unless the configuration is joint.
    fn is_majority_active(&self, voters: &[u64], now: u64) -> bool {
        let active = voters.iter().filter(|id| self.is_active(**id, now)).count();
        voters.is_empty() || 2 * active > voters.len()
    }

    /// Returns the peers that this member has recently heard from.
    pub fn active(&self, now: u64) -> Vec<u64> {
        let peers = self.last_contact.keys().copied();
        peers.filter(|peer| self.has_heard_from(*peer, now, ACTIVE_MS)).collect()
    }

    /// Returns the last index that each other voter has synced to its log. Meaningful only on the leader.
    pub fn synced_by_followers(&self) -> impl Iterator<Item = u64> {
        let raft = &self.node.raft;
        let followers = self.membership.voters.iter().filter(move |id| **id != raft.id);
        followers.filter_map(move |id| Some(raft.prs().get(*id)?.matched))
    }

    /// Returns the last index that any learner has synced, if this member leads as the only voter.
    pub fn synced_by_learner(&self) -> Option<u64> {
        if !self.is_leader() || !self.is_sole_voter() {
            return None;
        }
        self.membership.learners.iter().filter_map(|id| Some(self.node.raft.prs().get(*id)?.matched)).max()
    }

    /// Returns the current configuration.
    pub fn membership(&self) -> &ConfState {
        &self.membership
    }

    pub fn log(&self) -> &L {
        &self.node.store().log
    }

    /// Returns the log mutably, for changes that bypass Raft.
    pub fn log_mut(&mut self) -> &mut L {
        &mut self.node.mut_store().log
    }

    /// Consumes the core and returns its log.
    pub fn into_log(self) -> L {
        self.node.raft.r.raft_log.store.log
    }

    /// Returns whether the group has no other member, not even a learner.
    pub fn is_only_member(&self) -> bool {
        self.membership.voters.len() + self.membership.learners.len() <= 1
    }

    /// Returns the configuration and the progress of each peer. Meaningful only on the leader.
    pub fn current(&self, now: u64) -> CurrentMembership {
        let raft = &self.node.raft;
        let last = raft.raft_log.last_index();
        let peers = raft.prs().iter().map(|(id, progress)| {
            let own = *id == raft.id;
            let active = self.is_active(*id, now);
            // After a snapshot, a peer stays in the probe state until there is something to send.
            let caught_up = own
                || progress.state != ProgressState::Snapshot
                    && progress.matched > 0
                    && progress.matched + MAX_CAUGHT_UP_LAG >= last;
            (*id, PeerProgress { active, caught_up })
        });
        let set = |ids: &[u64]| ids.iter().copied().collect();
        CurrentMembership {
            leader_id: raft.id,
            voters: set(&self.membership.voters),
            outgoing_voters: set(&self.membership.voters_outgoing),
            learners: set(&self.membership.learners),
            learners_next: set(&self.membership.learners_next),
            peers: peers.collect(),
        }
    }

    pub fn is_sole_voter(&self) -> bool {
        self.membership.voters == [self.node.raft.id] && self.membership.voters_outgoing.is_empty()
    }

    fn renew_lease(&mut self, now: u64) {
        if !self.is_sole_voter() {
            self.start_round(now);
        }
    }

    /// Confirms the round that `context` identifies and returns its number, if it belongs to this term.
    fn confirm(&mut self, context: &[u8]) -> Option<u64> {
        let (term, number) = context.split_first_chunk::<8>()?;
        let term = u64::from_be_bytes(*term);
        let number = u64::from_be_bytes(number.try_into().ok()?);
        (term == self.node.raft.term && self.node.raft.state == StateRole::Leader).then(|| {
            self.lease.confirm(term, number);
            number
        })
    }

    /// Gives up the lease for the rest of the term if `messages` start a leadership transfer. Votes in a transfer
    /// bypass the promise and can be delayed arbitrarily.
    fn forfeit_lease_on_transfer(&mut self, messages: &[Message]) {
        if messages.iter().any(|message| message.get_msg_type() == MessageType::MsgTimeoutNow) {
            self.lease.forfeit(self.node.raft.term);
        }
    }

    /// Replaces the random election timeout of raft-rs with a deterministic function of the seed and the Raft
    /// state.
    fn reset_election_timeout(&mut self) {
        let raft = &mut self.node.raft;
        let mixed = mix(self.seed
            ^ raft.id.rotate_left(48)
            ^ term_number(raft.term).rotate_left(16)
            ^ raft.state as u64);
        let jitter = if raft.state == StateRole::Follower { FOLLOWER_JITTER_TICKS } else { ELECTION_TICKS };
        raft.set_randomized_election_timeout(ELECTION_TICKS + (mixed % jitter as u64) as usize);
    }
}

/// SplitMix64 (Steele, Lea, Flood: "Fast splittable pseudorandom number generators", 2014).
fn mix(seed: u64) -> u64 {
    let mut mixed = seed.wrapping_add(0x9E37_79B9_7F4A_7C15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}
