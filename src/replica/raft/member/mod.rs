//! One member of a group: the Raft core, the log, and the state machine with its rows.
//!
//! The host runs it in rounds. [`Member::evaluate`] turns queued requests into an entry. [`Member::run`] then
//! publishes status changes, sends messages, syncs the log, applies committed entries and returns the
//! responses. A leader leaves the sync to its host, which may let the member continue meanwhile. A member uses no
//! threads, clocks or sockets, and reaches the disk only through the traits of `store`.
//!
//! After any error the member must not be used again, and the outcome of its entries in flight is unknown.

mod apply;
mod contacts;
mod evaluation;
mod history;
mod install;
mod long;
mod unlogged;

use super::churn::Churn;
use super::clock::GroupClock;
use super::core::{Core, Ready, Status};
use super::handover::{Handover, Health};
use super::history::{History, TimedIndex};
use super::lineage::Lineage;
use super::mandate::Mandate;
pub use super::outputs::{DigestTask, FlushTask, MemberConfig, MemberHost, Outputs};
use super::queue::FairQueue;
pub use super::queue::QueueLimits;
use super::read_index::PendingReads;
use super::second_copy::SecondCopy;
use super::snapshot::Offers;
use super::space::{DiskAdmission, Space, retained_log_bytes, should_truncate_for_space};
use super::task::Pending;
pub use super::task::Task;
use crate::cluster::membership::{DesiredMembership, MembershipChange, next_change};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::machine::{Snapshot, StateMachine, Ticket};
use crate::store::gc::{Relocation, relocation_batch};
use crate::store::log::{Position, RaftLog, check_matches_state};
use crate::store::state::{Generations, MAX_WRITE_BACKLOG, State};
use crate::system::CpuHealth;
pub use apply::Part;
use apply::{Applying, Progress};
use contacts::Contacts;
use evaluation::InFlight;
pub use history::MIN_FREE_TO_TRUNCATE;
use install::{IncomingSnapshot, SnapshotSpace};
pub use long::BUSY_GRACE_MS;
use long::Long;
use raft::eraftpb::{Message, MessageType};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use unlogged::Unlogged;

/// The amount of the log that is read at a time to validate it at startup.
const VALIDATION_BYTES: u64 = 4 << 20;
/// A leader stops evaluating requests when the [write backlog](State::write_backlog) reaches this limit. Otherwise,
/// a write to the index could block the leader's thread and cause it to miss heartbeats.
const MAX_LEADER_BACKLOG: usize = MAX_WRITE_BACKLOG / 4;
/// A follower drops new entries when the write backlog reaches this limit. It is higher than the leader's limit
/// because dropped entries are not resent until the next heartbeat.
const MAX_FOLLOWER_BACKLOG: usize = MAX_WRITE_BACKLOG / 2;
/// Throttling ends if the index makes no progress for this many ticks. The member then either writes to the index
/// itself or blocks on it, in which case it is reported as stalled and another member takes over.
const MAX_THROTTLED_TICKS: u32 = 30;
/// Set in the trailer of a response to a heartbeat if the sender [is throttled](Member::is_throttled).
const THROTTLED_FLAG: u64 = 1 << 63;

/// One member of one Raft group.
pub struct Member<M: StateMachine, L: RaftLog, G: Generations> {
    core: Core<L>,
    machine: M,
    generations: G,
    state: Arc<dyn State>,
    config: MemberConfig,
    machine_config: M::Config,
    /// The result of [`Member::snapshot`], cached until the rows change or a tick passes.
    snapshot: Option<Arc<Snapshot<M>>>,
    queue: FairQueue<M>,
    /// Oldest first.
    in_flight: VecDeque<InFlight<M::Response>>,
    /// Oldest first.
    unlogged: VecDeque<Unlogged<M::Response>>,
    /// The highest commit index that this round may announce.
    max_commit: u64,
    long: Option<Long<M>>,
    /// See [`Member::min_deadline`].
    min_deadline: u64,
    /// The [`StateMachine::max_effect_bytes`] that each peer has reported.
    peer_effect_bytes: BTreeMap<u64, u64>,
    progress: Progress,
    second_copy: SecondCopy,
    applying: Option<Applying<M>>,
    /// How long the previous entry took to commit after it was proposed, in milliseconds.
    commit_latency: u64,
    /// Set by each tick.
    background_check_due: bool,
    expiry_check_due: bool,
    /// The number of batches with short steps of background work since the last tick.
    short_steps: u32,
    /// The number of ticks since the write backlog was last below [`MAX_LEADER_BACKLOG`].
    backlogged_ticks: u32,
    /// Until this time, another voter counts as throttled.
    peer_throttled_until: u64,
    space: DiskAdmission,
    reads: PendingReads,
    desired: Option<DesiredMembership>,
    /// `Some` once the node begins to shut down. The value is whether it was the leader at that time.
    leaving: Option<bool>,
    /// The member that gets the leadership after the next batch.
    successor: Option<u64>,
    offers: Offers,
    last_offer: u64,
    incoming: Option<IncomingSnapshot<G::Builder>>,
    snapshot_space: SnapshotSpace,
    /// The outputs of the current round.
    outputs: Outputs<M::Response, G::Builder>,
    published: Status,
    fresh: Freshness,
    unflushed: u64,
    flushing: bool,
    flushed: u64,
    /// The index of a flush that has ended while a task was writing rows.
    deferred_flush: Option<u64>,
    /// The log may be truncated up to this index after the next flush. See [`Member::trim_log`].
    trim_index: u64,
    /// The entries up to this index are needed only as history, or for claims.
    replicated: u64,
    /// The entry before the first one that the log had when the member was opened.
    truncated_at_start: u64,
    history: History,
    churn: Churn,
    clock: GroupClock,
    lineage: Lineage,
    contacts: Contacts,
    handover: Handover,
    /// Why this member is outdated or has diverged.
    fault: Option<Error>,
}

/// Bounds how far this member lags behind its leader.
#[derive(Debug, Default)]
struct Freshness {
    /// The leader's latest commit index, and when it was received.
    leader_commit: Option<TimedIndex>,
    /// The last time at which this member had applied everything that was committed.
    at: Option<u64>,
}

impl<M: StateMachine, L: RaftLog, G: Generations> Member<M, L, G> {
    /// Opens a member. The state may lag behind the log, whose committed entries are then replayed.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the state is ahead of the log or behind its first entry.
    pub fn open(
        config: MemberConfig,
        machine_config: M::Config,
        log: L,
        generations: G,
    ) -> Result<Member<M, L, G>> {
        let stored = generations.live();
        let machine = M::load(&*stored, &machine_config)?;
        validate_log(&log, machine.position())?;
        let applied = machine.position().index;
        let state = config.with_memtable(stored, &log, applied);
        let truncated_at_start = log.truncated().index;
        let core = Core::new(config.id, config.incarnation, applied, config.seed, config.now, log)?;
        let mut member = Member {
            lineage: Lineage::load(&*state)?,
            contacts: Contacts::default(),
            handover: Handover::default(),
            fault: None,
            core,
            machine,
            generations,
            state,
            config,
            machine_config,
            snapshot: None,
            queue: FairQueue::new(config.queue),
            in_flight: VecDeque::new(),
            unlogged: VecDeque::new(),
            max_commit: u64::MAX,
            long: None,
            min_deadline: 0,
            peer_effect_bytes: BTreeMap::new(),
            progress: Progress::at(applied),
            second_copy: SecondCopy::default(),
            applying: None,
            commit_latency: 0,
            background_check_due: false,
            short_steps: 0,
            expiry_check_due: false,
            backlogged_ticks: 0,
            peer_throttled_until: 0,
            space: DiskAdmission::default(),
            reads: PendingReads::default(),
            desired: None,
            leaving: None,
            successor: None,
            offers: Offers::default(),
            last_offer: config.seed,
            incoming: None,
            snapshot_space: SnapshotSpace::default(),
            outputs: Outputs::default(),
            published: Status::default(),
            fresh: Freshness::default(),
            unflushed: 0,
            flushing: false,
            flushed: 0,
            deferred_flush: None,
            trim_index: 0,
            replicated: 0,
            truncated_at_start,
            history: History::new(config.history),
            churn: Churn::default(),
            clock: GroupClock::new(config.now, config.wall_clock),
        };
        member.tick_contacts(config.now, 0);
        Ok(member)
    }

    /// Advances Raft's logical clock. Call it every [`super::core::TICK_MS`].
    pub fn tick(&mut self, now: u64) {
        self.tick_contacts(now, super::core::TICK_MS);
        self.core.tick(now, self.may_elect(now, self.core.last()));
        self.space.of_quorum = self.space_of_quorum(now);
        self.core.log_mut().record_end();
        self.handover.tick(now);
        self.history.tick(now, self.machine.position().index);
        self.honor_claims(now);
        // An old view would keep value-log GC from deleting files.
        if self.applying.is_none() {
            self.snapshot = None;
        }
        self.background_check_due = true;
        self.short_steps = 0;
        self.expiry_check_due = true;
        self.backlogged_ticks = self.backlogged_ticks.saturating_add(1);
        if let Some(desired) = self.machine.desired_membership() {
            self.desired = Some(desired);
        }
        self.reconcile_membership(now);
    }

    /// Handles a message from another member.
    fn step(&mut self, now: u64, mut message: Message) {
        // Take off the trailer, which carries the group clock or the limits of a follower.
        if has_trailer(&message)
            && let Some((context, trailer)) = message.context.split_last_chunk()
        {
            let trailer = u64::from_be_bytes(*trailer);
            message.context.truncate(context.len());
            match message.get_msg_type() {
                MessageType::MsgHeartbeat if message.term >= self.core.term() => {
                    self.clock.follow(now, trailer)
                }
                MessageType::MsgRequestVoteResponse => self.clock.limit(now, trailer),
                MessageType::MsgHeartbeatResponse => {
                    self.peer_effect_bytes.insert(message.from, trailer & !THROTTLED_FLAG);
                    if trailer & THROTTLED_FLAG != 0 && self.core.membership().voters.contains(&message.from)
                    {
                        self.peer_throttled_until = now + 5 * super::core::TICK_MS;
                    }
                }
                _ => {}
            }
        }

        // Drop entries for which the disk or the write buffer has no room.
        if message.get_msg_type() == MessageType::MsgAppend && self.space.must_wait(false) {
            // The entries might not fit until space has been released. The leader will resend them.
            return;
        }
        if message.get_msg_type() == MessageType::MsgAppend && self.is_throttled_at(MAX_FOLLOWER_BACKLOG) {
            return;
        }
        if !self.space.admit_entries(message.entries.iter().map(|entry| entry.data.len() as u64).sum()) {
            return;
        }
        if message.get_msg_type() != MessageType::MsgSnapshot {
            self.core.step(now, message);
            return;
        }
        // The message is passed to Raft only after the rows have arrived. Until then, it is treated as a heartbeat.
        let mut heartbeat = Message::default();
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        heartbeat.from = message.from;
        heartbeat.to = message.to;
        heartbeat.term = message.term;
        self.core.step(now, heartbeat);
        self.begin_fetch(now, message);
    }

    /// Records the commit index that member `from` reported with its latest messages.
    fn observe_commit(&mut self, now: u64, from: u64, commit: u64) {
        // Appends use their own connection, so an older commit index can arrive after a newer one.
        let is_old = self.fresh.leader_commit.is_some_and(|known| commit < known.index);
        if self.core.status().leader == from && !is_old {
            self.fresh.leader_commit = Some(TimedIndex { index: commit, at: now });
        }
    }

    /// The last time at which this member had applied everything that its leader had committed.
    pub fn fresh_at(&self) -> Option<u64> {
        self.fresh.at
    }

    /// Sets the membership that the group converges to while this member is its leader.
    pub fn set_desired_membership(&mut self, desired: DesiredMembership) {
        self.desired = Some(desired);
    }

    /// Starts to transfer leadership before a shutdown. See [`Member::can_shut_down`].
    pub fn leave(&mut self, now: u64) {
        self.leaving.get_or_insert(self.core.status().leader == self.core.id());
        self.reconcile_membership(now);
    }

    /// Whether this member can stop without disrupting its group. A leader can stop if it has no possible
    /// successor. A former leader must first learn who the new leader is and whether its own last entry was
    /// committed. The group must not be in a joint configuration, because leaving one may require every voter.
    pub fn can_shut_down(&self, now: u64) -> bool {
        let leader = self.core.status().leader;
        if leader == self.core.id() {
            let current = self.core.current(now);
            return !current
                .peers
                .iter()
                .any(|(id, peer)| *id != current.leader_id && peer.active && peer.caught_up);
        }
        let was_leader = self.leaving == Some(true);
        let settled = leader != 0 && self.in_flight.is_empty() && self.long.is_none();
        (settled || !was_leader) && self.core.membership().voters_outgoing.is_empty()
    }

    /// Reports that a message to `peer` may have been lost.
    pub fn peer_unreachable(&mut self, peer: u64) {
        self.core.node.report_unreachable(peer);
        self.core.excuse_silence(peer, 0);
    }

    /// Performs all work that Raft has ready, and returns the results of the round.
    ///
    /// # Errors
    ///
    /// A storage failure, an entry that cannot be applied, `Outdated` or `Diverged`. The member must not be used again.
    pub fn run(&mut self, now: u64, host: &mut dyn MemberHost) -> Result<Outputs<M::Response, G::Builder>> {
        if let Some(fault) = &self.fault {
            return Err(fault.clone());
        }
        if self.state.write_backlog() < MAX_LEADER_BACKLOG {
            self.backlogged_ticks = 0;
        }
        // Followers apply an entry after the leader's host has published it. Otherwise, a watcher could learn
        // of a write from a follower, and then read the earlier state from the leader.
        let has_unpublished = self.core.is_leader() && !self.in_flight.is_empty() || self.is_busy();
        self.max_commit = if has_unpublished { self.machine.position().index } else { u64::MAX };

        // Continue with committed entries, snapshots and reads that earlier rounds have left.
        self.settle_unlogged();
        self.catch_up(now).map_err(|error| self.root_cause(error))?;
        // The generation must not be replaced while a task writes to it.
        let may_install = self.applying.is_none();
        if may_install {
            self.deliver_snapshot(now);
        }
        self.reads.start_round(now, &mut self.core);
        self.offer_if_requested(now)?;

        // Persist, send and apply until Raft has nothing more to do.
        loop {
            self.publish(host);
            self.sync_log(now, host)?;
            let Some(ready) = self.core.ready()? else { break };
            self.publish(host);
            self.handle(now, ready, host)?;
            self.reads.start_round(now, &mut self.core);
        }
        self.greet(now, host);
        // A snapshot that Raft did not accept immediately is obsolete.
        self.incoming
            .take_if(|incoming| may_install && incoming.built.is_some() && self.published.leader != 0);

        // Release the confirmed reads whose index has been applied.
        self.settle_unlogged();
        let mut outputs = std::mem::take(&mut self.outputs);
        let is_leader = self.core.status().leader == self.core.id();
        // The parts of this leader's own transaction may be committed, but nobody has been told yet.
        let readable = if self.core.has_caught_up() && self.is_busy() {
            u64::MAX
        } else {
            self.machine.position().index
        };
        outputs.reads.extend(self.reads.take_ready(is_leader, readable));

        // Note when the state was last known to be current, which bounds the lag of stale reads.
        if let Some(commit) = self.fresh.leader_commit
            && commit.index <= self.machine.position().index
        {
            self.fresh.at = Some(commit.at);
        }
        if self.published.lease > now {
            // Under the lease, no other member can have committed anything.
            self.fresh = Freshness { at: Some(now), leader_commit: None };
        }

        // Ask for a flush once a restart would have too much of the log to replay.
        if self.unflushed >= self.config.flush_bytes && !self.flushing {
            self.flushing = true;
            self.unflushed = 0;
            outputs.flush =
                Some(FlushTask { state: self.state.clone(), index: self.machine.position().index });
        }
        Ok(outputs)
    }

    /// Completes a [`FlushTask`] and truncates the log.
    ///
    /// # Errors
    ///
    /// A storage failure. The member must not be used again.
    pub fn flushed(&mut self, now: u64, index: u64) -> Result<()> {
        assert!(index <= self.machine.position().index, "entry {index} was flushed before it was applied");
        // The task may have read a pointer that the flush has replaced since. Its segment must stay until the task has
        // written it.
        if self.is_applying() {
            self.deferred_flush = Some(index);
            return Ok(());
        }
        self.flushing = false;
        // Claims end with a restart, so one flush interval stays for the members that lag a little then.
        let log = self.core.log();
        let is_long = log.bytes_after(log.compacted()) > self.config.retained_log_bytes;
        let kept = if self.core.is_only_member() || is_long {
            index
        } else {
            index.min(self.flushed.max(self.trim_index))
        };
        self.honor_claims(now);
        self.flushed = index;
        self.release_log(kept)
    }

    /// Adjusts log retention to the `free` disk space, and returns the size of the log. Schedules a flush if
    /// the log occupies space that writes need.
    ///
    /// # Errors
    ///
    /// A storage failure. The member must not be used again.
    pub fn check_log_size(&mut self, free: Option<u64>, reserve: u64) -> Result<u64> {
        self.expire_history(free, reserve)?;
        let bytes = self.core.log().size_bytes();
        self.config.retained_log_bytes = retained_log_bytes(free, reserve);
        if should_truncate_for_space(free, reserve, bytes) {
            self.unflushed = self.config.flush_bytes;
        }
        self.core.log_mut().save_commit_if_idle()?;
        Ok(bytes)
    }

    /// Schedules a flush, after which the log is truncated up to the last applied entry, except for entries that
    /// another member claims. Values can be garbage-collected only after the log has released their
    /// segments.
    pub fn trim_log(&mut self) {
        self.trim_index = self.machine.position().index;
        self.unflushed = self.config.flush_bytes;
    }

    /// Whether the flush that [`Member::trim_log`] scheduled has yet to complete.
    pub fn is_trimming(&self) -> bool {
        self.flushed < self.trim_index
    }

    /// Returns the changes applied since the previous call.
    pub fn take_churn(&mut self) -> Churn {
        std::mem::take(&mut self.churn)
    }

    /// Updates the rows that still point to the old locations of copied values.
    ///
    /// # Errors
    ///
    /// A storage failure. The member must not be used again.
    pub fn relocate(&mut self, relocations: &[Relocation]) -> Result<()> {
        assert!(!self.is_applying(), "values are relocated while a task writes rows");
        self.snapshot = None;
        relocation_batch(&*self.state, relocations)
            .and_then(|rows| self.state.write(&rows))
            .map_err(|error| self.root_cause(error))
    }

    /// Handles a failed [`FlushTask`].
    ///
    /// # Errors
    ///
    /// Returns the flush error, unless `state` has been replaced in the meantime.
    pub fn flush_failed(&mut self, state: &Weak<dyn State>, error: Error) -> Result<()> {
        if std::ptr::addr_eq(state.as_ptr(), Arc::as_ptr(&self.state)) {
            return Err(self.root_cause(error));
        }
        self.flushing = false;
        Ok(())
    }

    /// Returns the corruption error that another thread has recorded for the state, if any, and otherwise `error`.
    fn root_cause(&self, error: Error) -> Error {
        self.state.failure().filter(|failure| failure.code() == ErrorCode::Corrupt).unwrap_or(error)
    }

    /// Whether no request or read is pending.
    #[cfg(feature = "internals")]
    pub fn is_idle(&self) -> bool {
        let has_batches = !self.in_flight.is_empty() || !self.unlogged.is_empty() || self.long.is_some();
        !has_batches && self.queue.is_empty() && self.reads.is_empty()
    }

    /// Starts a linearizable read. [`Outputs::reads`] reports when it may proceed.
    pub fn read_index(&mut self, ticket: Ticket) {
        self.reads.add(ticket, self.core.last_round());
    }

    /// Forgets the pending reads for which `keep` returns false.
    pub fn retain_reads(&mut self, keep: impl Fn(Ticket) -> bool) {
        self.reads.retain(keep);
    }

    /// Replaces the disk admission state after the free space was measured.
    pub fn set_disk_admission(&mut self, space: DiskAdmission) {
        let of_quorum = self.space.of_quorum;
        self.space = space;
        self.space.of_quorum = of_quorum;
        self.handover.health.space = space.space();
        self.state.value_log().set_room_for_runs(space.spare_bytes() / 2);
    }

    /// Tells the member how well its process is served by its CPUs.
    pub fn set_cpu_health(&mut self, cpu: CpuHealth) {
        self.handover.health.cpu = cpu;
    }

    /// Returns the condition that this member reports to the others.
    pub fn health(&self) -> Health {
        self.handover.health
    }

    /// Whether this member's disk has no room for new data.
    pub fn is_disk_full(&self) -> bool {
        self.handover.health.space <= Space::Full
    }

    /// The current role, term, leader and lease.
    ///
    /// A disk that was rolled back or copied may have forgotten a vote. So this member's term confirms no read until
    /// the member has caught up with a leader, and while it is suspect.
    pub fn status(&self) -> Status {
        let answers = self.fresh.at.is_some() && !self.is_suspect() && self.fault.is_none();
        Status { answers, ..self.core.status() }
    }

    /// Returns the mandate of this leader. The host must publish it after the snapshot of the same round, and withdraw
    /// it as soon as a status no longer [upholds](Status::upholds) it.
    pub fn mandate(&self) -> Option<Mandate> {
        let voters = self.core.membership().voters.iter().copied();
        let followers = voters.filter(|id| *id != self.core.id()).collect();
        Some(Mandate { term: self.core.term(), followers }).filter(|mandate| self.status().upholds(mandate))
    }

    pub fn core(&self) -> &Core<L> {
        &self.core
    }

    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// The settings that this member was opened with.
    pub fn config(&self) -> &MemberConfig {
        &self.config
    }

    /// Returns a snapshot of the applied state. Consecutive calls return the same one until the rows change
    /// or a tick passes.
    ///
    /// # Errors
    ///
    /// A storage failure. The member must not be used again.
    pub fn snapshot(&mut self) -> Result<Arc<Snapshot<M>>> {
        if let Some(snapshot) = &self.snapshot {
            return Ok(snapshot.clone());
        }
        let view = self.state.view().map_err(|error| self.root_cause(error))?;
        let snapshot = Snapshot { view, state: self.state.clone(), published: self.machine.publish() };
        Ok(self.snapshot.insert(Arc::new(snapshot)).clone())
    }

    /// The live generation.
    pub fn state(&self) -> Arc<dyn State> {
        self.state.clone()
    }

    /// Flushes the state and returns the stores. A failed flush is reported again when they are closed.
    pub fn into_stores(self) -> (L, G) {
        // A shutdown has no time to copy values.
        self.state.value_log().set_room_for_runs(0);
        let _ = self.state.flush();
        (self.core.into_log(), self.generations)
    }

    /// Whether to hold back new entries because the write backlog has reached `limit`.
    fn is_throttled_at(&self, limit: usize) -> bool {
        self.backlogged_ticks <= MAX_THROTTLED_TICKS && self.state.write_backlog() >= limit
    }

    fn publish(&mut self, host: &mut dyn MemberHost) {
        let status = self.status();
        if status != self.published {
            self.published = status;
            host.publish(&status);
        }
    }

    /// Completes the sync that has ended, and starts the next one.
    ///
    /// A sync that has taken a tick is waited for. A leader whose disk hangs thus sends no heartbeats, its
    /// lease expires, and another member takes over.
    fn sync_log(&mut self, now: u64, host: &mut dyn MemberHost) -> Result<()> {
        loop {
            if let Some(duration_us) = self.core.finish_sync(now.saturating_sub(super::core::TICK_MS))? {
                self.handover.record_sync(now, duration_us);
            }
            let Some(sync) = self.core.start_sync(now)? else { return Ok(()) };
            host.sync(sync);
        }
    }

    /// Returns the duration of the fastest recent sync of the log, in microseconds.
    pub fn sync_latency_us(&self) -> u64 {
        self.handover.sync_latency_us()
    }

    /// Waits until the entries that this member has proposed are on its disk.
    ///
    /// # Errors
    ///
    /// A storage failure. The member must not be used again.
    pub fn wait_for_log(&mut self) -> Result<()> {
        self.core.write_all()
    }

    fn handle(&mut self, now: u64, mut ready: Ready, host: &mut dyn MemberHost) -> Result<()> {
        for round in std::mem::take(&mut ready.confirmed) {
            self.reads.confirm(round.number, round.read_index);
        }
        self.send(now, std::mem::take(&mut ready.messages), host);
        let installed = ready.snapshot.take().map(|snapshot| self.install(now, &snapshot)).transpose()?;
        let syncs = self.core.log().sync_count();
        let start_us = host.now_us();
        let written = self.core.write(ready)?;
        if self.core.log().sync_count() > syncs {
            self.handover.record_sync(now, host.now_us() - start_us);
        }
        if let Some(at) = installed {
            self.core.applied(now, at);
        }
        self.publish(host);
        self.send(now, written.messages, host);
        self.sync_log(now, host)?;
        for entry in written.committed {
            self.commit(now, &entry).map_err(|error| self.root_cause(error))?;
        }
        Ok(())
    }

    fn send(&mut self, now: u64, mut messages: Vec<Message>, host: &mut dyn MemberHost) {
        for message in &mut messages {
            if matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat) {
                message.commit = message.commit.min(self.max_commit);
            }
            if message.get_msg_type() == MessageType::MsgHeartbeat {
                message.log_term = self.term_at(message.commit).unwrap_or_default();
            }
            if has_trailer(message) {
                let trailer = match message.get_msg_type() {
                    MessageType::MsgHeartbeatResponse => {
                        let flag = if self.is_throttled() { THROTTLED_FLAG } else { 0 };
                        self.machine.max_effect_bytes() & !THROTTLED_FLAG | flag
                    }
                    _ => self.clock.estimate(now, self.machine.time()),
                };
                message.context = [&message.context[..], &trailer.to_be_bytes()].concat().into();
            }
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.offers.sent(message.to, now);
            }
        }
        messages.sort_by_key(|message| message.to);
        for messages in messages.chunk_by(|left, right| left.to == right.to) {
            self.send_to(now, messages[0].to, messages, host);
        }
    }

    /// Takes one step toward the desired membership.
    fn reconcile_membership(&mut self, now: u64) {
        for peer in self.offers.expire_sent(now) {
            self.core.end_snapshot(peer, self.commit_of(peer));
        }
        if !self.core.may_change() || self.is_between_parts() {
            return;
        }
        let current = self.core.current(now);
        // Until the masters have been heard, the group keeps the members that it has.
        let desired = self.desired.clone().unwrap_or_else(|| DesiredMembership {
            members: current.peers.keys().copied().collect(),
            ..DesiredMembership::default()
        });
        let mut change = next_change(&desired, &current, self.leaving.is_some());
        if change.is_none() && !self.is_busy() {
            change = self.hand_over(now, &current);
        }
        if let Some(change) = change {
            log::info!("membership change: {change}");
            match change {
                MembershipChange::TransferLeader(to) if self.machine.has_unlogged_work() => {
                    self.successor = Some(to);
                    self.background_check_due = true;
                }
                change => self.core.change(&change),
            }
        }
    }
}

/// Checks that `log` is consistent with a state whose last applied entry is `applied`.
fn validate_log<L: RaftLog>(log: &L, applied: Position) -> Result<()> {
    check_matches_state(log, applied)?;
    // raft-rs reads these entries next, and would panic if one is corrupt.
    let mut next = applied.index + 1;
    let end = log.hard_state().commit + 1;
    while next < end {
        next += log.entries(next, end, VALIDATION_BYTES)?.len() as u64;
    }
    Ok(())
}

/// Whether a number is appended to the context of `message`, where Raft never sees it: the sender's
/// [`StateMachine::max_effect_bytes`] and [`THROTTLED_FLAG`] in a response to a heartbeat, and otherwise its group
/// clock.
fn has_trailer(message: &Message) -> bool {
    let kind = message.get_msg_type();
    matches!(kind, MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse)
        || kind == MessageType::MsgRequestVoteResponse && !message.reject
}

#[cfg(test)]
mod tests;
