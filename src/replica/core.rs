//! Raft without I/O: inputs (a tick, a proposal, a message, "this is on disk") and outputs (messages, what to
//! write, what is committed). It wraps raft-rs and keeps what raft-rs leaves to its user:
//!
//! - nothing of a ready that changes term or vote is sent before the sync;
//! - election timeouts come from a seed, so that a simulation replays;
//! - the commit index is raised to the applied index at start;
//! - the *promise*: a member neither votes nor campaigns for [`PROMISE_MS`] after the last message of a leader that it
//!   acknowledged, or after it opened;
//! - the *lease* that rests on it: a leader whose round of heartbeats, sent at *t*, was answered by a majority, reads
//!   without asking until *t* + [`LEASE_MS`].
//!
//! `now` is always in milliseconds of one clock of this machine that goes on while the machine sleeps.

use super::change::conf_change;
use super::lease::Lease;
use super::storage::LogStorage;
use crate::cluster::membership::{CurrentMembership, MembershipChange, PeerProgress};
use crate::error::{Error, ErrorCode, Result};
use crate::store::log::{LogWrite, RaftLog};
use raft::eraftpb::{ConfChangeV2, ConfState, Entry, HardState, Message, MessageType, Snapshot};
use raft::{Config, INVALID_ID, ProgressState, RawNode, StateRole};
use std::collections::BTreeMap;

/// Milliseconds of one tick.
pub const TICK_MS: u64 = 100;
/// Ticks without a leader before a member campaigns; the actual number is drawn from here to twice of it.
pub const ELECTION_TICKS: usize = 10;
/// Ticks between heartbeats of a leader.
const HEARTBEAT_TICKS: usize = 2;
/// How long a member keeps its promise not to vote.
pub const PROMISE_MS: u64 = (ELECTION_TICKS as u64 - 1) * TICK_MS;
/// How long a lease lasts: the promise, less a margin for clocks that drift by up to 5 %.
pub const LEASE_MS: u64 = PROMISE_MS - 100;
/// A peer is active if it was heard of within so many milliseconds.
const ACTIVE_MS: u64 = 1500;
/// A learner has caught up when it lacks at most so many entries.
const CAUGHT_UP: u64 = 256;
/// A message to another member carries about so many bytes of entries, or one larger entry.
const MAX_MESSAGE: u64 = 1 << 20;
/// At most so many bytes may wait for a majority.
const MAX_UNCOMMITTED: u64 = 64 << 20;
/// Minimum size in bytes of an entry whose commit is broadcast immediately. See [`Core::propose`].
const EAGER_COMMIT_BYTES: usize = 64 << 10;
/// The context of a vote request that a leader asked for by handing over; raft-rs's `CAMPAIGN_TRANSFER`.
const FORCED: &[u8] = b"CampaignTransfer";

/// What a member is in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RaftRole {
    /// It orders the writes.
    Leader,
    /// It votes, and follows a leader.
    #[default]
    Follower,
    /// It votes, and asks for votes.
    Candidate,
    /// It holds a copy and does not vote.
    Learner,
}

impl RaftRole {
    /// `leader`, `follower`, `candidate` or `learner`.
    pub fn word(self) -> &'static str {
        match self {
            RaftRole::Leader => "leader",
            RaftRole::Follower => "follower",
            RaftRole::Candidate => "candidate",
            RaftRole::Learner => "learner",
        }
    }
}

/// What others need to know of a member before they act on its behalf.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Status {
    /// Its role.
    pub role: RaftRole,
    /// Its term.
    pub term: u64,
    /// The Raft id of the leader that it follows, itself included; 0 if it knows none.
    pub leader: u64,
    /// Until when it may read its own state without asking: 0 never, `u64::MAX` as long as this status holds.
    pub lease: u64,
}

/// What must happen now, in this order: send `before`, install `snapshot`, call [`Core::write`].
#[derive(Debug, Default)]
pub struct Ready {
    /// Messages that may leave at once.
    pub before: Vec<Message>,
    /// A snapshot that the state must be replaced by, before anything is written.
    pub snapshot: Option<Snapshot>,
    /// Rounds that a majority has answered, by number, and the index that the state must have applied before a read
    /// that waited for that round.
    pub confirmed: Vec<(u64, u64)>,
    /// Messages that must wait for the disk.
    held: Vec<Message>,
    inner: raft::Ready,
}

/// What follows a write: send `messages`, apply `committed`, call [`Core::applied`].
#[derive(Debug, Default)]
pub struct Written {
    /// Messages that had to wait for the disk.
    pub messages: Vec<Message>,
    /// Committed entries to apply, in order.
    pub committed: Vec<Entry>,
}

/// One member's Raft.
pub struct Core<L: RaftLog> {
    /// Raft itself, for what it is told without more ado.
    pub(super) node: RawNode<LogStorage<L>>,
    seed: u64,
    incarnation: u64,
    noted: HardState,
    applied: (u64, u64),
    membership: ConfState,
    promise: u64,
    lease: Lease,
    heard: BTreeMap<u64, u64>,
    ticks: u64,
    fault: Option<Error>,
}

impl<L: RaftLog> Core<L> {
    /// Starts member `id` (worker index + 1) whose machine has applied up to `applied`, at `now`.
    ///
    /// Errors: `StorageFailure` if the stored membership or configuration is not usable.
    pub fn new(id: u64, incarnation: u64, applied: u64, seed: u64, now: u64, log: L) -> Result<Core<L>> {
        let config = Config {
            id,
            applied,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            max_size_per_msg: MAX_MESSAGE,
            max_inflight_msgs: 64,
            check_quorum: true,
            pre_vote: true,
            max_uncommitted_size: MAX_UNCOMMITTED,
            max_committed_size_per_ready: 16 * MAX_MESSAGE,
            ..Config::default()
        };
        let membership = log.membership().0;
        let storage = LogStorage::new(log, applied);
        let noted = storage.log.hard_state();
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut node = RawNode::new(&config, storage, &logger)
            .map_err(|error| Error::new(ErrorCode::Internal, format!("cannot start Raft: {error}")))?;
        // Followers learn what is committed with the next entries, or with the next heartbeat: a message of its own for
        // each commit would double all messages.
        node.skip_bcast_commit(true);
        let mut core = Core {
            node,
            seed,
            incarnation,
            noted,
            applied: (applied, 0),
            membership,
            // It may have promised just before it died.
            promise: now + PROMISE_MS,
            lease: Lease::default(),
            heard: BTreeMap::new(),
            ticks: 0,
            fault: None,
        };
        core.draw_timeout();
        if core.alone() {
            // A lone voter promised nothing to anybody: it need not wait for an election timeout.
            core.node.campaign().map_err(|error| {
                Error::new(ErrorCode::Internal, format!("cannot start an election: {error}"))
            })?;
        }
        Ok(core)
    }

    /// One tick of the clock. Ticks that were missed must be dropped, never caught up in a burst.
    pub fn tick(&mut self, now: u64) {
        let raft = &mut self.node.raft;
        let campaigns = raft.election_elapsed + 1 >= raft.randomized_election_timeout();
        // A member that promised does not campaign; its timer stands still just before.
        if raft.state == StateRole::Leader || !campaigns || now >= self.promise {
            self.node.tick();
        }
        self.draw_timeout();
        self.ticks += 1;
        if self.ticks.is_multiple_of(HEARTBEAT_TICKS as u64) {
            self.renew_lease(now);
        }
    }

    /// A message of another member.
    pub fn step(&mut self, now: u64, message: Message) {
        let kind = message.get_msg_type();
        let vote = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        if vote && now < self.promise && message.context[..] != *FORCED {
            return;
        }
        let (from, term) = (message.from, message.term);
        if kind == MessageType::MsgHeartbeat
            && term >= self.node.raft.term
            && message.commit > self.last_index()
        {
            self.fault = Some(self.forgetful(message.commit));
            return;
        }
        if term >= self.node.raft.term {
            self.heard.insert(from, now);
        }
        // What raft-rs refuses here is late or foreign; the sender learns by its own timeouts.
        if let Err(error) = self.node.step(message) {
            log::debug!("Raft rejected a message: {error}");
        }
        let leads =
            matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot);
        if leads && term == self.node.raft.term {
            self.promise = self.promise.max(now + PROMISE_MS);
        }
        self.draw_timeout();
    }

    /// The error of a member that has acknowledged entries which its log does not hold any more: nobody may count on it.
    /// Leaders name in heartbeats what this member has acknowledged; raft-rs panics on it.
    fn forgetful(&self, acknowledged: u64) -> Error {
        Error::new(
            ErrorCode::Corrupt,
            format!(
                "this member acknowledged entry {acknowledged}, but its log ends at entry {}: the data \
                 directory is an old copy, or its log was truncated",
                self.last_index()
            ),
        )
        .hint("use the current data directory, or start a new worker with --replace")
    }

    /// Why this member must stop, if something that it was sent says so.
    pub fn fault(&self) -> Option<&Error> {
        self.fault.as_ref()
    }

    /// Proposes one entry. Returns its (index, term). Errors: `Moved` if this member does not lead, `NoQuorum` if it
    /// hands over or too much waits for a majority: certainly not written.
    pub fn propose(&mut self, data: Vec<u8>) -> Result<(u64, u64)> {
        if self.node.raft.state != StateRole::Leader {
            return Err(Error::new(ErrorCode::NotLeader, "this member is not the leader of its group"));
        }
        if self.node.raft.lead_transferee.is_some() {
            return Err(Error::new(ErrorCode::NotLeader, "this member is transferring leadership"));
        }
        let before = self.node.raft.raft_log.last_index();
        // Followers normally learn of a commit from the next append, which is sent only after the leader has applied the
        // entry. A follower acknowledges nothing while it applies, so later writes would wait for a large entry twice:
        // on the leader, then on the followers. Broadcasting the commit lets all replicas apply it concurrently.
        if data.len() >= EAGER_COMMIT_BYTES {
            self.node.skip_bcast_commit(false);
        } else if self.commit() == before {
            self.node.skip_bcast_commit(true);
        }
        self.node.propose(Vec::new(), data).map_err(|error| {
            Error::new(
                ErrorCode::NoQuorum,
                format!("the group cannot accept more writes at the moment: {error}"),
            )
        })?;
        let index = self.node.raft.raft_log.last_index();
        debug_assert_eq!(index, before + 1);
        Ok((index, self.node.raft.term))
    }

    /// Asks every voter whether this member still leads. Returns the number of the round, which [`Ready::confirmed`]
    /// names later, or never: after a change of role all rounds are forgotten. None if this member does not lead, or
    /// has not committed an entry of its term.
    pub fn ask_round(&mut self, now: u64) -> Option<u64> {
        if self.node.raft.state != StateRole::Leader || !self.node.raft.commit_to_current_term() {
            return None;
        }
        let number = self.lease.begin(self.node.raft.term, now);
        // Terms make the context one of a kind: a term has one leader, and a leader counts its rounds.
        let mut context = self.node.raft.term.to_be_bytes().to_vec();
        context.extend_from_slice(&number.to_be_bytes());
        self.node.read_index(context);
        Some(number)
    }

    /// The next thing to do, if there is one.
    pub fn ready(&mut self) -> Option<Ready> {
        if !self.node.has_ready() {
            return None;
        }
        let mut inner = self.node.ready();
        let (mut before, mut held) = (inner.take_messages(), Vec::new());
        self.forfeit_if_handing_over(&before);
        let votes = |state: &HardState| (state.term, state.vote);
        if inner.hs().is_some_and(|now| votes(now) != votes(&self.noted)) {
            // raft-rs hands messages out as soon as the role is leader, also when the vote that made it leader is
            // not on disk yet: they wait.
            held = std::mem::take(&mut before);
        }
        let rounds = inner.take_read_states().into_iter();
        let confirmed =
            rounds.filter_map(|round| Some((self.confirm(&round.request_ctx)?, round.index))).collect();
        let snapshot = (!inner.snapshot().is_empty()).then(|| inner.snapshot().clone());
        Some(Ready { before, snapshot, confirmed, held, inner })
    }

    /// Writes what a ready asks for; returns what follows from that. Errors as [`RaftLog::write`]; after one the member must stop.
    pub fn write(&mut self, ready: Ready) -> Result<Written> {
        let Ready { held: mut messages, mut inner, .. } = ready;
        messages.append(&mut inner.take_persisted_messages());
        let (entries, mut committed) = (inner.take_entries(), inner.take_committed_entries());
        let commit = self.node.raft.raft_log.committed;
        // The commit index rides along with entries.
        let rides = !entries.is_empty() && commit > self.noted.commit;
        let noted = || HardState { commit, ..self.noted.clone() };
        let hard_state = inner.hs().cloned().or_else(|| rides.then(noted));
        if !entries.is_empty() || hard_state.is_some() {
            self.noted = hard_state.clone().unwrap_or_else(|| self.noted.clone());
            self.log_mut().write(LogWrite { entries, hard_state, ..LogWrite::default() })?;
        }
        let mut light = self.node.advance_append(inner);
        messages.append(&mut light.take_messages());
        self.forfeit_if_handing_over(&messages);
        committed.append(&mut light.take_committed_entries());
        Ok(Written { messages, committed })
    }

    /// Tells Raft that the machine has applied up to the entry at (`index`, `term`).
    pub fn applied(&mut self, now: u64, index: u64, term: u64) {
        let first = self.applied.1 < term;
        self.applied = (index, term);
        self.node.mut_store().applied = index;
        self.node.advance_apply_to(index);
        if first && term == self.node.raft.term {
            self.renew_lease(now);
        }
    }

    /// The state was replaced by a snapshot at (`index`, `term`), and the log begins behind it.
    pub fn installed(&mut self, index: u64, term: u64) {
        self.membership = self.node.store().log.membership().0;
        self.applied = (index, term);
        self.node.mut_store().applied = index;
    }

    /// Applies a change of membership that the log committed at `index`: it is synced in the log's store before it
    /// takes effect. `incarnation` is the one that it was proposed in: a change of another one is void, and so is one
    /// that does not fit the configuration. Errors as [`RaftLog::write`].
    pub fn change_membership(&mut self, change: &ConfChangeV2, incarnation: u64, index: u64) -> Result<()> {
        if index <= self.node.store().log.membership().1 || incarnation != self.incarnation {
            return Ok(());
        }
        let membership = match self.node.apply_conf_change(change) {
            Ok(membership) => membership,
            Err(error) => {
                // Every member decides so, for all have the same configuration here.
                log::warn!("ignoring the invalid membership change at entry {index}: {error}");
                return Ok(());
            }
        };
        self.lease.drop_all();
        self.membership = membership.clone();
        let write = LogWrite { membership: Some((membership, index)), ..LogWrite::default() };
        self.log_mut().write(write)?;
        self.step_down_if_removed();
        Ok(())
    }

    /// A leader hands over before it leaves the voters, unless the change that removes it is one that it inherited from
    /// the leader before it. raft-rs leaves it in its role then: it would count itself where it is not any more, and
    /// answer reads by the word of nobody.
    fn step_down_if_removed(&mut self) {
        let raft = &mut self.node.raft;
        let votes = |half: &[u64]| half.contains(&raft.id);
        if raft.state != StateRole::Leader
            || votes(&self.membership.voters)
            || votes(&self.membership.voters_outgoing)
        {
            return;
        }
        log::info!("stepping down: this leader is no longer a voter");
        let term = raft.term;
        raft.become_follower(term, INVALID_ID);
        self.draw_timeout();
    }

    /// Begins a change of membership. Does nothing if this member does not lead or another change is under way.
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
        // Refused only while it hands over or too much waits; the next tick asks again.
        if let Err(error) = self.node.propose_conf_change(context, conf_change(change)) {
            log::debug!("a membership change was rejected: {error}");
        }
    }

    /// True if this member leads and has applied an entry of its term, and with it all that others had committed before.
    pub fn has_caught_up(&self) -> bool {
        self.leads() && self.applied.1 == self.node.raft.term
    }

    /// True if a membership change can begin: this member leads, has caught up, and no change is under way.
    pub fn may_change(&self) -> bool {
        let raft = &self.node.raft;
        self.has_caught_up() && !raft.has_pending_conf() && raft.lead_transferee.is_none()
    }

    /// The lowest index that an active peer still lacks, or `u64::MAX`; for how much of the log to keep.
    pub fn lowest_needed(&self, now: u64) -> u64 {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader {
            return u64::MAX;
        }
        let needed = raft.prs().iter().filter(|(id, _)| {
            **id != raft.id
                && self.heard.get(id).is_some_and(|heard| now.saturating_sub(*heard) < 10 * ACTIVE_MS)
        });
        needed
            .map(|(_, progress)| progress.matched.max(progress.pending_snapshot) + 1)
            .min()
            .unwrap_or(u64::MAX)
    }

    /// Cuts the log up to `index`, which must be applied and in the state's tables.
    pub fn cut(&mut self, index: u64) -> Result<()> {
        let index = index.min(self.applied.0);
        if index > self.node.store().log.truncated().0 {
            self.log_mut().compact_to(index)?;
        }
        Ok(())
    }

    /// What others must know.
    pub fn status(&self) -> Status {
        let raft = &self.node.raft;
        Status { role: self.role(), term: raft.term, leader: raft.leader_id, lease: self.lease_until() }
    }

    /// Until when this member may serve linearizable reads from its own state without asking anybody.
    fn lease_until(&self) -> u64 {
        let raft = &self.node.raft;
        let settled = raft.state == StateRole::Leader
            && self.applied.1 == raft.term
            && self.membership.voters_outgoing.is_empty()
            && self.membership.voters.contains(&raft.id);
        match settled {
            true if self.alone() => u64::MAX,
            true => self.lease.until(raft.term),
            false => 0,
        }
    }

    fn role(&self) -> RaftRole {
        match self.node.raft.state {
            StateRole::Leader => RaftRole::Leader,
            _ if !self.node.raft.promotable() => RaftRole::Learner,
            StateRole::Follower => RaftRole::Follower,
            StateRole::Candidate | StateRole::PreCandidate => RaftRole::Candidate,
        }
    }

    /// True if this member leads its group, as far as it knows.
    pub fn leads(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// The Raft id of this member.
    pub fn id(&self) -> u64 {
        self.node.raft.id
    }

    /// The Raft term.
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// The commit index as this member knows it.
    pub fn commit(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// The index of the last entry.
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// The term of the last entry.
    pub fn last_term(&self) -> u64 {
        self.node.raft.raft_log.last_term()
    }

    /// The others that this member has heard of lately.
    pub fn active(&self, now: u64) -> Vec<u64> {
        let lately = self.heard.iter().filter(|(_, heard)| now.saturating_sub(**heard) < ACTIVE_MS);
        lately.map(|(id, _)| *id).collect()
    }

    /// Who votes and who stands by.
    pub fn membership(&self) -> &ConfState {
        &self.membership
    }

    /// The log.
    pub fn log(&self) -> &L {
        &self.node.store().log
    }

    /// The log, to reset it.
    pub fn log_mut(&mut self) -> &mut L {
        &mut self.node.mut_store().log
    }

    /// Gives the log back.
    pub fn into_log(self) -> L {
        self.node.raft.r.raft_log.store.log
    }

    /// True if the group has no other member, not even one that stands by.
    pub fn is_only_member(&self) -> bool {
        self.membership.voters.len() + self.membership.learners.len() <= 1
    }

    /// The configuration and its members as this leader knows them.
    pub fn current(&self, now: u64) -> CurrentMembership {
        let raft = &self.node.raft;
        let last = raft.raft_log.last_index();
        let peers = raft.prs().iter().map(|(id, progress)| {
            let own = *id == raft.id;
            let active =
                own || self.heard.get(id).is_some_and(|heard| now.saturating_sub(*heard) < ACTIVE_MS);
            // After a snapshot Raft probes until there is something to send.
            let caught_up = own
                || progress.state != ProgressState::Snapshot
                    && progress.matched > 0
                    && progress.matched + CAUGHT_UP >= last;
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

    fn alone(&self) -> bool {
        self.membership.voters == [self.node.raft.id] && self.membership.voters_outgoing.is_empty()
    }

    fn renew_lease(&mut self, now: u64) {
        if !self.alone() {
            self.ask_round(now);
        }
    }

    /// The number of the round that `context` names, if it is one of this term.
    fn confirm(&mut self, context: &[u8]) -> Option<u64> {
        let (term, number) = context.split_first_chunk::<8>()?;
        let (term, number) = (u64::from_be_bytes(*term), u64::from_be_bytes(number.try_into().ok()?));
        (term == self.node.raft.term && self.node.raft.state == StateRole::Leader).then(|| {
            self.lease.confirm(term, number);
            number
        })
    }

    /// A vote that a leader asks for by handing over ignores every promise, and can arrive late: no lease any more in
    /// this term.
    fn forfeit_if_handing_over(&mut self, messages: &[Message]) {
        if messages.iter().any(|message| message.get_msg_type() == MessageType::MsgTimeoutNow) {
            self.lease.forfeit(self.node.raft.term);
        }
    }

    /// raft-rs draws election timeouts from the thread's random source; a seed that replays needs them to be a
    /// function of what the member knows.
    fn draw_timeout(&mut self) {
        let raft = &mut self.node.raft;
        let mut mixed = self.seed ^ raft.id.rotate_left(48) ^ raft.term.rotate_left(16) ^ raft.state as u64;
        // SplitMix64 (Steele, Lea, Flood: "Fast splittable pseudorandom number generators", 2014).
        mixed = mixed.wrapping_add(0x9E37_79B9_7F4A_7C15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^= mixed >> 31;
        raft.set_randomized_election_timeout(ELECTION_TICKS + (mixed % ELECTION_TICKS as u64) as usize);
    }
}
