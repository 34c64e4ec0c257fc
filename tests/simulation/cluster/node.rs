//! A simulated machine with a disk, a clock, and a process that hosts the production Raft member.
//!
//! The process runs a *round* whenever it has work, unless it is busy or paused. A round consumes virtual
//! time, so messages sent before an fsync leave earlier than those sent after it.

use crate::cluster::snapshot_transfer::SnapshotTransfer;
use crate::faults::bug_hooks;
use crate::faults::injected_bugs::Bug;
use crate::system::{Endpoint, Lease, MS, System};
use crate::world::{Caller, Response, World, respond};
use catstore::internals::cluster::membership::raft_id;
use catstore::internals::replica::digest;
use catstore::internals::replica::raft::claims::ClaimLimits;
use catstore::internals::replica::raft::core::{LEASE_MS, Status, TICK_MS};
use catstore::internals::replica::raft::envelope::{self, Header, Run, Sender};
use catstore::internals::replica::raft::member::{Member, Part, Task};
use catstore::internals::replica::raft::outputs::{FlushTask, MemberConfig, MemberHost, Outputs, Probation};
use catstore::internals::replica::raft::queue::QueueLimits;
use catstore::internals::replica::raft::snapshot::Offer;
use catstore::internals::replica::{Mandate, Snapshot, StateMachine, Ticket, parse_payload};
use catstore::internals::store::doubles::{MemoryBuilder, MemoryGenerations, SimDisk};
use catstore::internals::store::keys::{self, COUNTERS_ROW, decode_applied, decode_member};
use catstore::internals::store::log::{LogSync, LogWrite, RaftLog, SegmentLog};
use catstore::internals::store::memtable::RunLimits;
use catstore::internals::store::state::{State, WriteBatch};
use catstore::internals::store::{gc, record};
use catstore_client::api::RaftRole;
use catstore_client::error::{Error, ErrorCode, Result};
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

/// The true time at the start of a run, in Unix milliseconds.
const EPOCH_MS: i64 = 1_700_000_000_000;

/// A leader that has sent a part of a transaction loses power once in this many times.
const POWER_LOSS_AFTER_PART: u64 = 600;

/// A leader that has unsynced entries and several in flight loses power once in this many rounds.
const POWER_LOSS_IN_FLIGHT: u64 = 400;

/// A state machine that the simulator can host.
pub trait SimMachine: StateMachine {
    /// Returns the endpoint of the member with this Raft ID.
    fn endpoint(id: u64) -> Endpoint;
    /// Returns all nodes that run this state machine.
    fn nodes(world: &mut World) -> (&mut Nodes<Self>, &mut System);
    /// Returns the settings of a starting member.
    fn config(sys: &System, group: u32) -> Self::Config;
    /// Lets an injected bug alter the snapshot that is about to be published, or return responses early.
    fn leak(&self, _snapshot: &mut Arc<Snapshot<Self>>) -> Vec<(Ticket, Self::Response)> {
        Vec::new()
    }
    /// Sends the state machine's response to `caller`.
    fn respond(node: &mut Node<Self>, sys: &mut System, caller: Caller, response: Self::Response);
}

/// How a process stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopKind {
    /// The process is killed; completed writes survive.
    Kill,
    /// The machine loses power; unsynced writes may be lost.
    PowerLoss,
    /// The process shuts down cleanly.
    Close,
}

/// A group clock that gains this many milliseconds stays within [`crate::checks::model::ExpiryTolerance::SKEWED`].
const MAX_HARMLESS_LAG_MS: i64 = 3000;

/// A machine's monotonic clock and wall clock.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    /// Reading of the monotonic clock at `since`.
    base_ms: u64,
    /// Virtual time at which the clock was last reset.
    since: u64,
    /// Clock speed in parts per million; 1,000,000 means no drift.
    rate: u64,
    /// Offset of the wall clock from the true time.
    pub wall_offset_ms: i64,
}

impl Clock {
    /// Returns the monotonic time in milliseconds. It advances while the process is paused, but not while the machine
    /// is [frozen](Node::freeze).
    pub fn ms(&self, now: u64) -> u64 {
        self.base_ms + now.saturating_sub(self.since) * self.rate / 1_000_000_000
    }

    /// Returns the wall-clock time in Unix milliseconds.
    pub fn wall_ms(&self, now: u64) -> u64 {
        (EPOCH_MS + (now / 1000) as i64 + self.wall_offset_ms) as u64
    }
}

/// The state of a machine, which outlives its process.
pub struct Node<M: SimMachine> {
    pub id: u64,
    /// The group ID used by the transport.
    pub group: u32,
    /// The UUID of the data directory.
    pub uuid: String,
    pub disk: SimDisk,
    /// An earlier state of the disk.
    pub snapshot: Option<SimDisk>,
    /// Whether the disk has just returned to its snapshot.
    pub is_rolled_back: bool,
    /// Whether the host knows of that rollback.
    pub is_suspect: bool,
    /// Whether the member has learned of a rollback, and must never start again.
    pub is_quarantined: bool,
    pub clock: Clock,
    /// Incremented on every start and stop, to invalidate the events of earlier processes.
    pub generation: u64,
    /// The process, if it is running.
    pub process: Option<Process<M>>,
    /// Whether the node is barred from starting because it was lost or removed from the cluster.
    pub removed: bool,
    /// Whether a replacement for the node was requested.
    pub abandoned: bool,
    /// The node handles no events before this time.
    pub paused_until: u64,
    /// Until this time, the node may hold a lease that a freeze has prolonged.
    void_leases_until: u64,
    /// Maximum fsync latency in microseconds, and the time until which it applies.
    pub slow_disk: (u64, u64),
    /// Log sizes in bytes that trigger a state flush and force log truncation.
    log_limits: (u64, u64),
    /// Log metadata to restore on the next start. Injected bugs use this to simulate a missing sync.
    unsynced: LogWrite,
    /// The digest of this member's rows at the last comparison with the other members.
    compared_digest: u64,
}

/// Work queued for the next round.
type Job<M> = Box<dyn FnOnce(&mut Process<M>, u64) -> Result<()>>;
type RoundResult<M> = (Outputs<<M as StateMachine>::Response, MemoryBuilder>, Arc<Snapshot<M>>);
/// A read that is waiting for a quorum to confirm leadership.
type PendingRead<M> = Box<dyn FnOnce(&mut Node<M>, &mut System)>;

/// A running process.
pub struct Process<M: SimMachine> {
    pub member: Member<M, SegmentLog, MemoryGenerations>,
    /// The sender identity attached to outgoing envelopes.
    pub sender: Sender,
    jobs: Vec<Job<M>>,
    callers: BTreeMap<Ticket, Caller>,
    readers: BTreeMap<Ticket, (Caller, PendingRead<M>)>,
    next_ticket: Ticket,
    /// Whether a tick is due.
    tick_due: bool,
    /// Whether a round is in progress.
    busy: bool,
    /// A reading of the group clock, and the monotonic time at which it was taken.
    clock: (u64, u64),
    /// Lease expiry as published to readers.
    pub lease: u64,
    /// The mandate as published to readers.
    pub mandate: Option<Mandate>,
    /// Raft status as published to readers.
    pub status: Status,
    /// The rows and state machine summary that readers see.
    pub live: Arc<Snapshot<M>>,
    /// Snapshots offered to other members.
    pub offers: BTreeMap<u64, Offer>,
    /// The incoming snapshot transfer.
    pub transfer: Option<SnapshotTransfer>,
    /// Whether a leadership transfer was requested.
    pub leaving: bool,
    /// The applied index before the current round.
    applied: u64,
}

/// Records the side effects of a round, each with its offset from the start of the round.
struct RoundRecorder {
    disk: SimDisk,
    syncs: u64,
    spent: u64,
    sync_cost: u64,
    published: Vec<(u64, Status)>,
    sent: Vec<(u64, u64, Header, Vec<Message>)>,
    cancelled: Vec<Ticket>,
    /// The syncs that run in the background. `None` if they are part of the round.
    background_syncs: Option<Vec<(u64, Arc<LogSync>)>>,
}

impl RoundRecorder {
    fn elapsed(&self) -> u64 {
        self.spent + (self.disk.sync_count() - self.syncs) * self.sync_cost
    }
}

impl MemberHost for RoundRecorder {
    fn publish(&mut self, status: &Status) {
        self.published.push((self.elapsed(), *status));
    }
    fn send(&mut self, to: u64, header: &Header, messages: &[Message]) {
        self.sent.push((self.elapsed(), to, *header, messages.to_vec()));
    }
    fn sync(&mut self, sync: Arc<LogSync>) {
        let elapsed = self.elapsed();
        match &mut self.background_syncs {
            Some(syncs) => syncs.push((elapsed, sync)),
            None => sync.run(&|| self.sync_cost),
        }
    }
    fn now_us(&self) -> u64 {
        self.elapsed()
    }
    fn is_cancelled(&self, ticket: Ticket) -> bool {
        self.cancelled.contains(&ticket)
    }
}

/// Schedules an event on node `id` after `delay`. If the node is paused, the event is deferred.
pub fn at<M: SimMachine>(
    sys: &mut System,
    id: u64,
    delay: u64,
    event: impl FnOnce(&mut Node<M>, &mut System) + 'static,
) {
    sys.after(delay, move |world| {
        let (nodes, sys) = M::nodes(world);
        let Some(node) = nodes.0.get_mut(&id) else { return };
        match node.paused_until.saturating_sub(sys.now) {
            0 => event(node, sys),
            delay => at(sys, id, delay, event),
        }
    });
}

impl<M: SimMachine> Node<M> {
    pub fn endpoint(&self) -> Endpoint {
        M::endpoint(self.id)
    }

    /// Schedules an event after `delay`. It is dropped if the current process has stopped by then.
    pub fn after(
        &self,
        sys: &mut System,
        delay: u64,
        event: impl FnOnce(&mut Node<M>, &mut System) + 'static,
    ) {
        let generation = self.generation;
        at(sys, self.id, delay, move |node: &mut Node<M>, sys| {
            if node.generation == generation && node.process.is_some() {
                event(node, sys);
            }
        });
    }

    /// Starts the process.
    pub fn start(&mut self, sys: &mut System) {
        if self.process.is_some() || self.removed {
            return;
        }
        self.generation += 1;
        let now = self.clock.ms(sys.now);
        let config = MemberConfig {
            now: if sys.bug == Bug::VoteAfterRestart { now.saturating_sub(10_000) } else { now },
            flush_bytes: self.log_limits.0,
            retained_log_bytes: self.log_limits.1,
            claims: ClaimLimits { entries: 2 << sys.between(2, 10), bytes: 4 * self.log_limits.1 },
            memtable_bytes: if sys.one_in(4) { 0 } else { sys.between(0, 20_000) as usize },
            runs: RunLimits {
                max_small_value: sys.between(10, 2000) as usize,
                min_bytes: sys.between(0, 200) as usize,
                max_bytes: sys.between(200, 10_000) as usize,
            },
            history: sys.history,
            run: Run { starts: self.generation, id: sys.random.next_u64() },
            probation: if self.is_rolled_back { Probation::among_others() } else { Probation::default() },
            spawn: |work| work(),
            wall_clock: self.clock.wall_ms(sys.now),
            queue: random_queue_limits(sys),
            quorum_reads: !sys.trusts_clocks && sys.bug != Bug::LeaseTrusted,
            ..MemberConfig::new(self.id, 1, sys.random.next_u64(), now)
        };
        // Occasionally crash during startup.
        if sys.may_fail() && sys.one_in(8) {
            self.disk.crash_at(sys.between(1, 12));
        }
        let unsynced = std::mem::take(&mut self.unsynced);
        let opened = catch_crash(|| {
            let (mut log, generations) = self.disk.try_open()?;
            if unsynced != LogWrite::default() {
                log.write(unsynced)?;
            }
            let mut member = Member::<M, _, _>::open(config, M::config(sys, self.group), log, generations)?;
            if self.is_suspect && sys.bug != Bug::SuspicionIgnored {
                member.suspect();
            }
            Ok((member.snapshot()?, member))
        });
        let (live, member) = match opened {
            Ok(opened) => opened,
            Err(error) => return self.handle_error(sys, "open", &error),
        };
        let sender = Sender { cluster: "c".into(), group: self.group, incarnation: 1, id: self.id };
        self.process = Some(Process {
            sender,
            jobs: Vec::new(),
            callers: BTreeMap::new(),
            readers: BTreeMap::new(),
            next_ticket: 0,
            tick_due: false,
            busy: false,
            clock: (0, now),
            lease: 0,
            mandate: None,
            status: Status::default(),
            live,
            offers: BTreeMap::new(),
            transfer: None,
            leaving: false,
            applied: member.machine().position().index,
            member,
        });
        self.compare_rows(sys);
        sys.changed.push(self.endpoint());
        self.tick(sys);
    }

    fn tick(&mut self, sys: &mut System) {
        if let Some(process) = &mut self.process {
            process.tick_due = true;
        }
        self.after(sys, TICK_MS * 1_000_000_000 / self.clock.rate, Node::tick);
        self.run_round(sys);
    }

    /// Queues a job for the next round.
    pub fn job(&mut self, sys: &mut System, job: impl FnOnce(&mut Process<M>, u64) -> Result<()> + 'static) {
        if let Some(process) = &mut self.process {
            process.jobs.push(Box::new(job));
            self.run_round(sys);
        }
    }

    /// Queues a request without a deadline.
    pub fn submit(&mut self, sys: &mut System, caller: Caller, request: M::Request) {
        self.submit_with_timeout(sys, caller, request, u64::MAX);
    }

    /// Queues a request for evaluation.
    pub fn submit_with_timeout(
        &mut self,
        sys: &mut System,
        caller: Caller,
        request: M::Request,
        timeout_ms: u64,
    ) {
        let Some(process) = &mut self.process else { return };
        process.next_ticket += 1;
        let ticket = process.next_ticket;
        let deadline = self.clock.ms(sys.now).saturating_add(timeout_ms);
        process.callers.insert(ticket, caller);
        self.job(sys, move |process, now| {
            let class = M::classify(&request);
            process.member.submit(now, ticket, request.into(), class, deadline);
            Ok(())
        });
    }

    /// Runs `read` once a quorum confirms that this member is the leader, or else rejects the request.
    pub fn confirm_leadership(
        &mut self,
        sys: &mut System,
        caller: Caller,
        read: impl FnOnce(&mut Node<M>, &mut System) + 'static,
    ) {
        let Some(process) = &mut self.process else { return };
        process.next_ticket += 1;
        let ticket = process.next_ticket;
        process.readers.insert(ticket, (caller, Box::new(read)));
        self.job(sys, move |process, _| {
            process.member.read_index(ticket);
            Ok(())
        });
    }

    /// Stops the machine with all of its clocks, as a hypervisor does. The wall clock is corrected some time
    /// afterwards.
    pub fn freeze(&mut self, sys: &mut System, duration: u64) {
        sys.count("machine frozen");
        self.paused_until = self.paused_until.max(sys.now + duration);
        self.clock.base_ms = self.clock.ms(sys.now);
        self.clock.since = self.clock.since.max(sys.now + duration);
        self.void_leases_until = self.clock.since + 2 * LEASE_MS * MS;
        self.record_lease(sys);

        // A group's clock stops with its leader's, and may catch up later.
        sys.expiry_tolerance.margin += duration;
        let lost_ms = (duration / MS) as i64;
        self.clock.wall_offset_ms -= lost_ms;
        let delay = duration + sys.between(0, 3000) * MS;
        at::<M>(sys, self.id, delay, move |node, _| node.clock.wall_offset_ms += lost_ms);
    }

    /// Returns whether this member holds a lease that no freeze has prolonged.
    pub fn has_true_lease(&self, now: u64) -> bool {
        now >= self.void_leases_until
            && self.process.as_ref().is_some_and(|process| process.lease > self.clock.ms(now))
    }

    /// Starts a leadership transfer and shuts the process down after `delay`.
    pub fn leave(&mut self, sys: &mut System, delay: u64) {
        self.after(sys, delay, |node, sys| node.stop_and_restart(sys, StopKind::Close));
        self.job(sys, |process, now| {
            process.leaving = true;
            process.member.leave(now);
            Ok(())
        });
    }

    /// Runs one round of the replica's event loop, unless one is in progress.
    fn run_round(&mut self, sys: &mut System) {
        let Some(process) = self.process.as_mut().filter(|process| !process.busy) else { return };
        process.busy = true;
        let slow = self.slow_disk.1 > sys.now;
        let (min, max) = if slow { (self.slow_disk.0 / 2, self.slow_disk.0) } else { (80, 500) };
        let is_cancelled = |caller: &Caller| {
            let Caller::Client { client, attempt, .. } = *caller else { return false };
            sys.cancelled.contains(&(client, attempt))
        };
        let cancelled = process.callers.iter().filter(|(_, caller)| is_cancelled(caller));
        let mut recorder = RoundRecorder {
            cancelled: cancelled.map(|(ticket, _)| *ticket).collect(),
            disk: self.disk.clone(),
            syncs: self.disk.sync_count(),
            spent: sys.between(10, 40),
            sync_cost: sys.between(min, max),
            published: Vec::new(),
            sent: Vec::new(),
            background_syncs: (!sys.one_in(8)).then(Vec::new),
        };
        let now = self.clock.ms(sys.now);
        let wall_ms = self.clock.wall_ms(sys.now);
        let before = bug_hooks::log_metadata(process.member.core().log());
        let last_index = process.member.core().last_index();
        // The clock of a long transaction is from an earlier round.
        let is_long = process.member.is_busy();
        let done = catch_crash(|| process.round(now, wall_ms, &mut recorder));
        let core = process.member.core();
        if sys.has_exact_clocks && self.group != envelope::MASTERS && core.is_leader() && !is_long {
            let proposed = last_index + 1..=core.last_index();
            sys.evaluated_at.extend(proposed.map(|index| ((self.group, index, core.term()), wall_ms)));
        }
        let elapsed = recorder.elapsed();
        let has_several_in_flight = core.is_leader() && !is_long && core.last_index() > core.commit() + 1;
        if has_several_in_flight && core.has_unsynced() && sys.may_fail() && sys.one_in(POWER_LOSS_IN_FLIGHT)
        {
            sys.count("power lost with several entries in flight");
            self.after(sys, elapsed, |node, sys| node.stop_and_restart(sys, StopKind::PowerLoss));
        }
        for (at, sync) in recorder.background_syncs.into_iter().flatten() {
            // The disk is often slower than the followers.
            let duration = recorder.sync_cost * if !slow && sys.one_in(4) { 10 } else { 1 };
            self.after(sys, at + duration, move |node, sys| node.sync_log(sys, &sync, duration));
        }
        // This round's messages leave on time even if the node is paused now, so status updates that
        // precede them must not be deferred either.
        let id = self.id;
        let generation = self.generation;
        for (at, status) in recorder.published {
            sys.after(at, move |world| {
                let (nodes, sys) = M::nodes(world);
                if let Some(node) = nodes.0.get_mut(&id).filter(|node| node.generation == generation) {
                    node.publish(sys, status);
                }
            });
        }
        for (at, to, header, messages) in recorder.sent {
            self.send(sys, at, to, &header, messages);
        }
        match done {
            Ok((outputs, snapshot)) if !self.disk.fault_triggered() => {
                if sys.bug == Bug::PartAppliedEarly
                    && let Some(process) = &self.process
                {
                    bug_hooks::apply_part_early(&process.member, &M::config(sys, self.group));
                }
                self.compare_entries(sys);
                self.compare_rows(sys);
                if let Some(process) = &self.process {
                    let log = process.member.core().log();
                    bug_hooks::record_unsynced(sys.bug, &mut self.unsynced, before, log, outputs.installed);
                }
                self.after(sys, elapsed, |node, sys| node.finish(sys, outputs, snapshot));
            }
            Ok(_) => self.handle_error(sys, "run a round", &Error::new(ErrorCode::StorageFailure, "crashed")),
            Err(error) => self.handle_error(sys, "run a round", &error),
        }
    }

    /// Checks that the entries applied in this round match those applied by other members.
    fn compare_entries(&mut self, sys: &mut System) {
        let Some(process) = &mut self.process else { return };
        let applied = process.member.machine().position().index;
        if applied < process.applied {
            sys.fail(format!(
                "applied index of member {} regressed from {} to {applied}",
                self.id, process.applied
            ));
        }
        let log = process.member.core().log();
        let first = process.applied.max(log.truncated().index) + 1;
        let entries =
            if first <= applied { log.entries(first, applied + 1, u64::MAX) } else { Ok(Vec::new()) };
        let entries = entries.unwrap_or_default();
        let is_discarded = |pair: &[Entry]| {
            pair[0].term != pair[1].term && Part::of(&pair[0]).is_some_and(|part| !part.is_last())
        };
        if entries.windows(2).any(is_discarded) {
            sys.count("parts discarded");
        }
        for entry in entries {
            if let (EntryType::EntryNormal, Some(format)) = (entry.get_entry_type(), entry.data.first())
                && let Ok((clock, _)) = parse_payload(&entry.data, *format)
            {
                sys.check_clock(self.group, entry.index, entry.term, clock);
            }
            sys.check_agreement(
                "entry",
                self.group,
                entry.index,
                (entry.term, &entry.data[..], &entry.context[..]),
            );
        }
        process.applied = applied;
    }

    /// Checks that the stored rows match those of other members at the same applied index.
    fn compare_rows(&mut self, sys: &mut System) {
        let digest = self.disk.digest();
        if std::mem::replace(&mut self.compared_digest, digest) == digest {
            return;
        }
        let counters = self.disk.row(&COUNTERS_ROW);
        let applied = counters.and_then(|counters| decode_applied(&counters).ok());
        // At index 0, only the bootstrap member has the initial rows.
        if let Some((index, term)) = applied.filter(|(index, _)| *index > 0) {
            sys.check_agreement("state after entry", self.group, index, (term, digest));
        }
    }

    /// Makes `status` visible to readers.
    fn publish(&mut self, sys: &mut System, status: Status) {
        let Some(process) = &mut self.process else { return };
        if !process.keeps_lease(sys.bug, &status) {
            process.lease = process.lease.min(status.lease);
        }
        if status.role == RaftRole::Leader {
            sys.check_agreement("leader of term", self.group, status.term, self.id);
            if process.status.role != RaftRole::Leader {
                sys.count("leader elected");
                sys.check_no_lease(self.group, self.id, status.term);
            }
        }
        process.mandate.take_if(|mandate| !status.upholds(mandate));
        if sys.bug == Bug::MandateBeforeOwnEntry && status.role == RaftRole::Leader && !status.is_settled {
            process.mandate = Some(bug_hooks::early_mandate(process.member.core()));
        }
        process.status = status;
        self.record_lease(sys);
    }

    /// Records the true time until which this member may serve reads by itself.
    fn record_lease(&self, sys: &mut System) {
        let (lease, term) =
            self.process.as_ref().map_or((0, 0), |process| (process.lease, process.status.term));
        let left_ms = lease.saturating_sub(self.clock.ms(sys.now)).min(u64::from(u32::MAX));
        let end = if self.has_true_lease(sys.now) {
            sys.now + left_ms * 1_000_000_000 / self.clock.rate
        } else {
            0
        };
        sys.leases.insert((self.group, self.id), Lease { term, end });
    }

    /// Ends a round: publishes the applied state and sends the replies.
    fn finish(
        &mut self,
        sys: &mut System,
        outputs: Outputs<M::Response, MemoryBuilder>,
        snapshot: Arc<Snapshot<M>>,
    ) {
        let endpoint = self.endpoint();
        sys.changed.push(endpoint);
        let Some(process) = &mut self.process else { return };
        process.busy = false;
        process.live = snapshot;
        let status = process.member.status();
        if sys.bug != Bug::MandateBeforeOwnEntry || status.is_settled {
            process.mandate = process.member.mandate();
        }
        if status.role == RaftRole::Leader || outputs.responses.iter().any(|(_, response)| response.is_ok()) {
            sys.journal.lock().expose(self.group, process.applied);
        }
        if status.role == RaftRole::Leader
            && self.group != envelope::MASTERS
            && sys.wrong_clocks.contains(&endpoint)
        {
            let membership = process.member.core().membership();
            let has_correct_clock = |id: &u64| !sys.wrong_clocks.contains(&M::endpoint(*id));
            // Every majority includes a correct clock unless the members with wrong clocks form a majority.
            let correct_clocks = membership.voters.iter().filter(|id| has_correct_clock(id)).count();
            // If the group clock is behind the true time, a wrong wall clock cannot record by how much. After a restart
            // of the whole group, the difference is mistaken for downtime.
            let lag = EPOCH_MS + (sys.now / 1000) as i64 - process.group_clock(self.clock.ms(sys.now)) as i64;
            if 2 * correct_clocks < membership.voters.len() || lag > MAX_HARMLESS_LAG_MS {
                sys.expiry_tolerance.valid_until = sys.expiry_tolerance.valid_until.min(sys.now);
            }
        }
        process.lease = if process.keeps_lease(sys.bug, &status) {
            process.lease.max(status.lease)
        } else {
            status.lease
        };
        outputs.released.iter().for_each(|id| drop(process.offers.remove(id)));
        process.offers.extend(outputs.offers.into_iter().map(|offer| (offer.name.id, offer)));
        self.record_lease(sys);
        for digest_request in outputs.digests {
            let digest =
                digest::compute(&*digest_request.view, digest_request.index, &|| false).ok().flatten();
            sys.check_agreement(
                "digest at entry",
                self.group,
                digest_request.index,
                digest.map(|digest| digest.hash),
            );
        }
        for (ticket, response) in outputs.responses {
            let Some(process) = &mut self.process else { return };
            match (process.callers.remove(&ticket), response) {
                (Some(caller), Ok(response)) => M::respond(self, sys, caller, response),
                (Some(caller), Err(error)) => respond(sys, endpoint, caller, process.rejection(error)),
                (None, _) if sys.bug == Bug::ReplyWhileInFlight => {}
                (None, _) => sys.fail(format!("{endpoint:?} responded to a request twice")),
            }
        }
        if outputs.installed {
            sys.count("snapshot installed");
        }
        for task in outputs.tasks {
            let max_duration = if sys.faults_enabled && sys.one_in(300) { 1500 * MS } else { MS };
            let duration = sys.between(0, max_duration);
            self.after(sys, duration, |node, sys| node.run_task(sys, task));
        }
        if let Some(fetch) = outputs.fetch {
            self.start_transfer(sys, fetch);
        }
        if let Some(flush) = outputs.flush {
            let duration = sys.between(MS, 100 * MS);
            self.after(sys, duration, |node, sys| node.flush(sys, flush));
        }
        for (ticket, confirmed) in outputs.reads {
            let Some(process) = &mut self.process else { return };
            match (process.readers.remove(&ticket), confirmed) {
                (Some((_, read)), Ok(())) => read(self, sys),
                (Some((caller, _)), Err(error)) => respond(sys, endpoint, caller, process.rejection(error)),
                (None, _) => {}
            }
        }
        if self
            .process
            .as_ref()
            .is_some_and(|process| process.tick_due || !process.jobs.is_empty() || process.member.has_work())
        {
            self.run_round(sys);
        }
    }

    fn sync_log(&mut self, sys: &mut System, sync: &LogSync, duration: u64) {
        self.disk.ignore_syncs(matches!(sys.bug, Bug::NoSync | Bug::AcknowledgedBeforeSync));
        sync.run(&|| duration);
        self.disk.ignore_syncs(sys.bug == Bug::NoSync);
        self.job(sys, |_, _| Ok(()));
    }

    fn run_task(&mut self, sys: &mut System, task: Task) {
        let run = || {
            task.run(&|| 0);
            Ok(())
        };
        match catch_crash(run) {
            Ok(()) => self.job(sys, |_, _| Ok(())),
            Err(error) => self.handle_error(sys, "run a task", &error),
        }
    }

    /// Flushes the state and runs value-log GC.
    fn flush(&mut self, sys: &mut System, FlushTask { state, index }: FlushTask) {
        sys.count("state flushed");
        let Some(process) = &mut self.process else { return };
        let rows = process.member.state();
        let is_applying = process.member.is_applying();
        let options = gc::GcOptions {
            first_segment: process.member.core().log().first_segment(),
            install_count: rows.value_log().install_count(),
            garbage_allowance: sys.between(0, 4000),
            force_scan: sys.one_in(2),
            low_disk_space: sys.one_in(3),
            copy_budget: u64::MAX,
        };
        let is_checked = sys.one_in(8);
        let before = if is_checked { value_pointers(&*state) } else { Ok(Vec::new()) };
        let flushed = if sys.bug == Bug::TruncateWithoutFlush { Ok(()) } else { state.flush() };
        if is_checked
            && flushed.is_ok()
            && value_pointers(&*state).is_ok_and(|after| before.is_ok_and(|before| before != after))
        {
            sys.count("values copied by a drain");
        }
        let mut relocate = |values: Vec<gc::Relocation>| {
            sys.count("value relocated");
            if values.iter().any(|value| decode_member(&value.row).is_some()) {
                sys.count("collection element relocated");
            }
            process.member.relocate(&values)
        };
        let done = flushed.and_then(|()| gc::collect(&*rows, options, &mut relocate, &|| is_applying));
        // A follower serves no reads, so nothing else would notice that it has lost a value.
        match done.and_then(|_| if is_checked { check_values(&*rows) } else { Ok(()) }) {
            Ok(()) => self.job(sys, move |process, now| process.member.flushed(now, index)),
            Err(error) => self.handle_error(sys, "flush", &error),
        }
    }

    /// Sends messages `offset` microseconds into the current round.
    fn send(&self, sys: &mut System, offset: u64, to: u64, header: &Header, messages: Vec<Message>) {
        let Some(process) = &self.process else { return };
        let mut encoded = Vec::new();
        let mut voted = false;
        let mut sent_a_part = false;
        for message in messages {
            sent_a_part |= message.entries.last().and_then(Part::of).is_some_and(|part| !part.is_last());
            voted |= message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject;
            encoded.extend(message.write_to_bytes().ok());
        }
        let bytes = Arc::new(envelope::encode(&process.sender, to, header, &encoded));
        let delays = sys.send(self.endpoint(), M::endpoint(to));
        if delays.is_empty() {
            let delay = sys.between(MS, 300 * MS);
            let report_unreachable = move |process: &mut Process<M>, _| {
                process.member.peer_unreachable(to);
                Ok(())
            };
            self.after(sys, delay, move |node, sys| node.job(sys, report_unreachable));
        }
        for delay in delays {
            let bytes = bytes.clone();
            let bug = sys.bug;
            let deliver = move |process: &mut Process<M>, now| process.receive(bug, now, &bytes);
            at::<M>(sys, to, offset + delay, move |node, sys| node.job(sys, deliver));
        }
        let odds = if voted { sys.power_loss_after_vote } else { POWER_LOSS_AFTER_PART };
        if (voted || sent_a_part) && sys.may_fail() && sys.one_in(odds) {
            let delay = offset + sys.between(0, MS);
            self.after(sys, delay, |node, sys| node.stop_and_restart(sys, StopKind::PowerLoss));
        }
    }

    /// Handles an error: restarts the process after an injected disk fault, and otherwise fails the simulation.
    pub fn handle_error(&mut self, sys: &mut System, action: &str, error: &Error) {
        if self.is_rolled_back && error.code() == ErrorCode::Outdated {
            self.is_quarantined = true;
            self.removed = true;
            self.abandoned = true;
            return self.stop(sys, StopKind::Kill);
        }
        if !self.disk.fault_triggered() {
            return sys.fail(format!("{:?} failed to {action}: {error}", self.endpoint()));
        }
        let kind = if sys.one_in(2) { StopKind::PowerLoss } else { StopKind::Kill };
        self.stop(sys, kind);
        self.restart(sys);
    }

    /// Stops the process and restarts it after a random delay.
    pub fn stop_and_restart(&mut self, sys: &mut System, kind: StopKind) {
        if self.process.is_some() {
            self.stop(sys, kind);
            self.restart(sys);
        }
    }

    fn restart(&self, sys: &mut System) {
        let delay = if sys.one_in(3) { sys.between(10, 400) } else { sys.between(100, 6000) };
        at(sys, self.id, delay * MS, Node::<M>::start);
    }

    /// Stops the process without scheduling a restart.
    pub fn stop(&mut self, sys: &mut System, kind: StopKind) {
        self.generation += 1;
        self.paused_until = 0;
        let process = self.process.take();
        self.record_lease(sys);
        match kind {
            StopKind::Kill => sys.count("killed"),
            StopKind::PowerLoss => {
                sys.count("power lost");
                self.disk.crash(sys.random.next_u64());
                // A reboot resets the monotonic clock.
                self.clock.base_ms = sys.between(20_000, 60_000);
                self.clock.since = sys.now;
                return;
            }
            StopKind::Close => {
                sys.count("closed");
                // A shutdown interrupted by a disk fault is equivalent to a kill.
                if let Some((log, _)) = process.map(|process| process.member.into_stores()) {
                    let _ = log.close();
                }
            }
        }
        self.disk.kill();
    }
}

impl<M: SimMachine> Process<M> {
    /// Runs a round, and returns its outputs and the snapshot to publish when it ends.
    fn round(&mut self, now: u64, wall_ms: u64, recorder: &mut RoundRecorder) -> Result<RoundResult<M>> {
        for job in std::mem::take(&mut self.jobs) {
            job(self, now)?;
        }
        if std::mem::take(&mut self.tick_due) {
            self.member.tick(now);
        }
        self.member.evaluate(now, wall_ms, recorder)?;
        let mut outputs = self.member.run(now, recorder)?;
        self.clock = (self.member.time(now, wall_ms).clock, now);
        let mut snapshot = self.member.snapshot()?;
        let early = self.member.machine().leak(&mut snapshot);
        outputs.responses.extend(early.into_iter().map(|(ticket, response)| (ticket, Ok(response))));
        Ok((outputs, snapshot))
    }

    /// Returns the group clock at the monotonic time `now`.
    pub fn group_clock(&self, now: u64) -> u64 {
        self.clock.0 + (now - self.clock.1)
    }

    /// Delivers an envelope.
    fn receive(&mut self, bug: Bug, now: u64, bytes: &[u8]) -> Result<()> {
        let mut envelope = envelope::open(bytes, &self.sender)?;
        if bug == Bug::RollbackUnnoticed {
            let header = &mut envelope.header;
            header.your_watermark = Default::default();
            header.commit = Default::default();
            header.last = Default::default();
        }
        let core = self.member.core();
        let forge = |message| bug_hooks::forge_messages(bug, core.membership(), core.last_index(), message);
        let messages = envelope.messages.into_iter().flat_map(forge).collect();
        self.member.receive(now, envelope.sender.id, &envelope.header, messages);
        Ok(())
    }

    /// [`Bug::LeaseAfterTransfer`]: a leader keeps its lease during a leadership transfer.
    fn keeps_lease(&self, bug: Bug, status: &Status) -> bool {
        let membership = self.member.core().membership();
        bug == Bug::LeaseAfterTransfer
            && self.leaving
            && (status.role, status.term) == (RaftRole::Leader, self.status.term)
            && membership.voters_outgoing.is_empty()
            && membership.voters.contains(&self.sender.id)
    }

    /// Builds an error response with a leader hint.
    pub fn rejection(&self, error: Error) -> Response {
        Response::Rejected(error, Some(self.status.leader).filter(|leader| *leader != 0))
    }
}

/// Returns the rows of `state` that point into the value log, with their contents.
fn value_pointers(state: &dyn State) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut rows = Vec::new();
    state.scan(keys::ALL.0, keys::ALL.1, &mut |row, contents| {
        if keys::holds_value(row) && record::decode_meta(contents).is_ok_and(|(meta, _)| meta.indirect) {
            rows.push((row.to_vec(), contents.to_vec()));
        }
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}

/// Checks that every pointer of `state` leads to its value.
fn check_values(state: &dyn State) -> Result<()> {
    for (row, contents) in value_pointers(state)? {
        state.value_log().resolve(&row, &contents)?;
    }
    Ok(())
}

/// Returns either the production limits or much smaller ones. With the smaller limits, ordinary requests count as
/// heavy, batches are split, and the queue fills up.
fn random_queue_limits(sys: &mut System) -> QueueLimits {
    if sys.one_in(2) {
        return QueueLimits::default();
    }
    QueueLimits {
        small_request_bytes: sys.between(200, 1000) as usize,
        max_requests: sys.between(8, 30) as usize,
        max_batch_requests: sys.between(1, 4) as usize,
        ..QueueLimits::default()
    }
}

/// Converts panics caused by an injected crash to errors. `raft` panics when it cannot read the log.
fn catch_crash<T>(run: impl FnOnce() -> Result<T>) -> Result<T> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        if !panic.downcast_ref::<String>().is_some_and(|text| text.contains("crashed")) {
            resume_unwind(panic);
        }
        Err(Error::new(ErrorCode::StorageFailure, "crashed"))
    })
}

/// All masters or all workers, by Raft ID.
pub struct Nodes<M: SimMachine>(pub BTreeMap<u64, Node<M>>);

impl<M: SimMachine> Nodes<M> {
    /// Adds a node to a group and starts it with `rows`. If `bootstrap` is set, the node is the only voter.
    pub fn add(
        &mut self,
        sys: &mut System,
        (index, group): (u32, u32),
        uuid: String,
        rows: &WriteBatch,
        bootstrap: bool,
    ) {
        let id = raft_id(index);
        let voters = if bootstrap { vec![id] } else { Vec::new() };
        let disk = SimDisk::new(sys.random.next_u64(), ConfState { voters, ..ConfState::default() }, rows);
        disk.replay_wal_on_open(sys.bug == Bug::ReplayStateWal);
        disk.ignore_syncs(sys.bug == Bug::NoSync);
        disk.split_batches(sys.bug == Bug::AppliedIndexNotAtomic);
        let clock = Clock {
            base_ms: sys.between(20_000, 10_000_000),
            since: sys.now,
            rate: sys.between(960_000, 1_040_000),
            wall_offset_ms: if sys.has_exact_clocks { 0 } else { sys.between(0, 4000) as i64 - 2000 },
        };
        let node = Node {
            id,
            group,
            uuid,
            disk,
            snapshot: None,
            is_rolled_back: false,
            is_suspect: false,
            is_quarantined: false,
            clock,
            generation: 0,
            process: None,
            removed: false,
            abandoned: false,
            paused_until: 0,
            void_leases_until: 0,
            slow_disk: (0, 0),
            log_limits: (sys.between(1000, 40_000), sys.between(1500, 90_000)),
            unsynced: LogWrite::default(),
            compared_digest: 0,
        };
        self.0.insert(id, node);
        at(sys, id, 0, Node::<M>::start);
    }

    fn members(&self, group: u32) -> impl Iterator<Item = &Node<M>> {
        self.0.values().filter(move |node| node.group == group && !node.removed)
    }

    /// Returns the IDs of a group's nodes that have not been removed, whether running or not.
    pub fn member_ids(&self, group: u32) -> Vec<u64> {
        self.members(group).map(|node| node.id).collect()
    }

    /// Returns a node and its process, if it is running.
    pub fn process(&self, id: u64) -> Option<(&Node<M>, &Process<M>)> {
        self.0.get(&id).and_then(|node| Some((node, node.process.as_ref()?)))
    }

    /// Returns the running nodes of a group.
    pub fn running(&self, group: u32) -> impl Iterator<Item = (&Node<M>, &Process<M>)> {
        self.members(group).filter_map(|node| Some((node, node.process.as_ref()?)))
    }

    /// Returns the member that claims leadership in the highest term.
    pub fn leader(&self, group: u32) -> Option<(&Node<M>, &Process<M>)> {
        let leaders = self.running(group).filter(|(_, process)| process.status.role == RaftRole::Leader);
        leaders.max_by_key(|(_, process)| process.status.term)
    }

    /// Returns the leader's ID and its current membership.
    pub fn leader_membership(&self, group: u32) -> Option<(u64, ConfState)> {
        self.leader(group).map(|(node, process)| (node.id, process.member.core().membership().clone()))
    }

    /// Returns the groups that have at least one node that has not been removed.
    pub fn groups(&self) -> Vec<u32> {
        let mut groups: Vec<u32> =
            self.0.values().filter(|node| !node.removed).map(|node| node.group).collect();
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Whether the group can permanently lose this node's disk: all other members are running, have applied
    /// their entire logs, and agree on a configuration that has a quorum without the node.
    pub fn can_lose(&self, id: u64) -> bool {
        let Some(group) = self.0.get(&id).map(|node| node.group) else { return false };
        let lost =
            |voter: &u64| *voter == id || self.0.get(voter).is_none_or(|node| node.removed || node.abandoned);
        let Some((_, membership)) = self.leader_membership(group) else { return false };
        let others = membership.voters.iter().filter(|voter| !lost(voter)).count();
        let settled = |node: &Node<M>| {
            node.process.as_ref().is_some_and(|process| {
                let core = process.member.core();
                let applied = process.member.machine().position().index == core.last_index();
                !process.leaving && applied && core.membership().voters == membership.voters
            })
        };
        membership.voters_outgoing.is_empty()
            && 2 * others > membership.voters.len()
            && self.members(group).all(|node| node.id == id || settled(node))
    }
}
