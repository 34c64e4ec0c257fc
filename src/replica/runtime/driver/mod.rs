//! The replica thread. It supplies a [`Member`] with input and time, and publishes the results.
//!
//! The requests that arrive during a round form the next entry, and the entries that are proposed during a
//! sync share the next one (group commit). Two orderings matter: a snapshot is published before the responses
//! that it reflects are delivered, and a new term is published, with the lease and the mandate revoked, before any
//! message that lets another member become the leader is sent.

mod background;
mod release;

use super::inbox::{Caller, Inbox, Job, Submitted};
use super::shared::Shared;
use super::transport::{self, PeerTransport};
use crate::api::Quarantine;
use crate::clock::RateLimit;
use crate::clock::{Instant, cpu_health, now_ms, read_both};
use crate::cluster::membership::index_of;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::machine::{Snapshot, StateMachine, Ticket};
use crate::replica::raft::core::{ELECTION_TICKS, Status, TICK_MS, term_number};
use crate::replica::raft::envelope;
use crate::replica::raft::member::Member;
use crate::replica::raft::outputs::{MemberHost, Outputs};
use crate::replica::raft::queue::{MAX_WAITING_REQUESTS, overloaded};
use crate::replica::raft::space::DiskAdmission;
use crate::store::data_dir::FreeSpace;
use crate::store::disk::thread_sync_us;
use crate::store::gc::Relocation;
use crate::store::log::{LogSync, RaftLog};
use crate::store::state::Generations;
use crate::telemetry::latency::micros;
use background::Reclaimer;
use foldhash::HashMap;
use raft::eraftpb::Message;
use release::Release;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;

/// If no recent sync is faster than this, they run on the log thread. Otherwise, waking two threads costs
/// more than it saves.
const MIN_BACKGROUND_SYNC_US: u64 = 400;
/// How long a batch may be delayed to let more requests arrive, and how often the inbox is polled meanwhile.
const LINGER: Duration = Duration::from_millis(1);
const LINGER_POLL: Duration = Duration::from_micros(50);
/// A batch with this many requests is never delayed.
const LINGER_MAX_REQUESTS: usize = 1024;
/// How often a throttled member checks whether it may continue.
const THROTTLE_POLL: Duration = Duration::from_millis(2);
/// Bounds the time between two steps while jobs keep arriving.
const MAX_JOBS_PER_STEP: usize = 16384;
/// A step that takes half of an election timeout is logged.
const SLOW_STEP_MS: u64 = ELECTION_TICKS as u64 * TICK_MS / 2;
const TICKS_PER_SPACE_CHECK: u64 = 10;

/// The dependencies of the replica thread.
pub struct Dependencies {
    pub transport: Arc<dyn PeerTransport>,
    /// This member's identity in outgoing envelopes.
    pub sender: envelope::Sender,
    /// Measures the free disk space, if possible.
    pub free_space: Box<dyn Fn() -> Option<FreeSpace> + Send>,
    /// Writes are rejected when fewer bytes are free.
    pub reserve: u64,
    /// Durably records that the member must not be opened again.
    pub quarantine: Box<dyn Fn(Quarantine) -> Result<()> + Send>,
    /// Removes the record that the member is suspect.
    pub clear_suspect: Box<dyn Fn() -> Result<()> + Send>,
}

/// Starts the replica thread for `member`.
pub fn start<M, L, G>(
    mut member: Member<M, L, G>,
    environment: Dependencies,
) -> Result<Inbox<M, (L, G), G::Builder>>
where
    M: StateMachine,
    L: RaftLog + 'static,
    G: Generations + 'static,
{
    let shared = Shared::new(member.core().id(), member.snapshot()?, member.config().queue);
    let (sender, jobs) = channel();
    let inbox = Inbox { jobs: sender, shared: Arc::new(shared) };
    let (syncs, pending_syncs) = channel::<Arc<LogSync>>();
    let jobs_of_log = inbox.jobs.clone();
    std::thread::Builder::new()
        .name("log-sync".into())
        .spawn(move || {
            for sync in pending_syncs {
                let started = Instant::now();
                sync.run(&|| micros(started.elapsed()));
                // The replica may have been closed.
                let _ = jobs_of_log.send(Job::Wake);
            }
        })
        .map_err(|error| Error::new(ErrorCode::Io, "cannot start the log thread").cause(error))?;
    let has_history = member.may_hold_history();
    let space = DiskAdmission::new((environment.free_space)(), environment.reserve);
    member.set_disk_admission(space.awaiting_history(has_history));
    let driver = Driver {
        member,
        environment,
        inbox: inbox.clone(),
        jobs,
        submitted: Vec::new(),
        callers: HashMap::default(),
        readers: HashMap::default(),
        last_ticket: 0,
        published: Weak::new(),
        started_at: Instant::now(),
        next_tick: Instant::now() + Duration::from_millis(TICK_MS),
        ticks: 0,
        cancel_transfer: Arc::default(),
        leaving: None,
        writers: 0,
        syncs: Some(syncs),
        waited_for_sync_us: 0,
        relocations: Vec::new(),
        reclaimer: Reclaimer::default(),
        release: Release::new(has_history),
        repairing: Arc::default(),
    };
    std::thread::Builder::new()
        .name("replica".into())
        .spawn(move || driver.run())
        .map_err(|error| Error::new(ErrorCode::Io, "cannot start the replica thread").cause(error))?;
    Ok(inbox)
}

struct Driver<M: StateMachine, L: RaftLog, G: Generations> {
    member: Member<M, L, G>,
    environment: Dependencies,
    inbox: Inbox<M, (L, G), G::Builder>,
    jobs: Receiver<Job<(L, G), G::Builder>>,
    /// An empty buffer that is swapped with the inbox's request buffer.
    submitted: Vec<Submitted<M>>,
    callers: HashMap<Ticket, Caller<M>>,
    readers: HashMap<Ticket, oneshot::Sender<Result<()>>>,
    last_ticket: Ticket,
    /// The snapshot that was published last.
    published: Weak<Snapshot<M>>,
    started_at: Instant,
    next_tick: Instant,
    ticks: u64,
    /// Cancels the incoming snapshot transfer.
    cancel_transfer: Arc<AtomicBool>,
    /// Notified when the leadership transfer is complete.
    leaving: Option<Sender<()>>,
    /// The number of concurrent writers when the last batch completed.
    writers: usize,
    /// The input of the log thread. `None` once the replica is closing.
    syncs: Option<Sender<Arc<LogSync>>>,
    /// How long this thread has had nothing to do but wait for the log thread.
    waited_for_sync_us: u64,
    /// The relocations that wait until no task is writing rows.
    relocations: Vec<(Vec<Relocation>, Sender<()>)>,
    reclaimer: Reclaimer,
    release: Release,
    /// Whether corrupt values are being fetched from other members.
    repairing: Arc<AtomicBool>,
}

struct DriverHost<'a, M: StateMachine> {
    shared: &'a Shared<M>,
    environment: &'a Dependencies,
    callers: &'a HashMap<Ticket, Caller<M>>,
    started_at: Instant,
    /// `None` if the replica thread should sync the log itself.
    syncs: Option<&'a Sender<Arc<LogSync>>>,
}

impl<M: StateMachine> MemberHost for DriverHost<'_, M> {
    fn publish(&mut self, status: &Status) {
        let previous = self.shared.status();
        self.shared.publish_status(status);
        // Term 1 begins when the group is created, so its leader is not logged.
        if let Some(leader) = index_of(status.leader)
            && term_number(status.term) > 1
            && (status.term, status.leader) != (previous.term, previous.leader)
        {
            let role = if self.environment.sender.group == envelope::MASTERS { "master" } else { "worker" };
            log::info!("{role} {leader} is the leader in term {}", term_number(status.term));
        }
    }

    fn send(&mut self, to: u64, header: &envelope::Header, messages: &[Message]) {
        transport::send(&*self.environment.transport, &self.environment.sender, to, header, messages);
    }

    fn sync(&mut self, sync: Arc<LogSync>) {
        if self.syncs.is_none_or(|syncs| syncs.send(sync.clone()).is_err()) {
            let started = Instant::now();
            sync.run(&|| micros(started.elapsed()));
        }
    }

    fn is_cancelled(&self, ticket: Ticket) -> bool {
        self.callers.get(&ticket).is_none_or(|caller| caller.responder.is_closed())
    }

    fn now_us(&self) -> u64 {
        self.started_at.elapsed().as_micros() as u64
    }
}

impl<M, L, G> Driver<M, L, G>
where
    M: StateMachine,
    L: RaftLog + 'static,
    G: Generations + 'static,
{
    /// Runs until the replica is closed or fails.
    fn run(mut self) {
        let outcome = catch_unwind(AssertUnwindSafe(|| self.event_loop()));
        self.cancel_transfer.store(true, Ordering::Relaxed);
        let failure = match outcome {
            Ok(Ok(close)) => {
                self.inbox.shared.stop_reads();
                self.abort_pending("the node was closed before the write was committed");
                // If the caller has timed out, the stores are dropped.
                let _ = close.send(self.member.into_stores());
                return;
            }
            Ok(Err(error)) => error,
            Err(panic) => self.member.core().node.store().error.take().unwrap_or_else(|| {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or_default();
                Error::new(ErrorCode::Internal, format!("the replica thread panicked: {text}"))
            }),
        };
        if let Some(Err(error)) = Quarantine::of(&failure).map(&self.environment.quarantine) {
            log::error!("do not start this node again with its data directory: {error}");
        }
        self.inbox.shared.fail(failure);
        let close = self.abort_pending("the disk failed during the write");
        // Release the stores first, because the closing thread may reopen them immediately.
        drop(self);
        drop(close);
    }

    /// Steps the member until it is closed. Returns the channel that the stores must be sent on.
    fn event_loop(&mut self) -> Result<Sender<(L, G)>> {
        self.step()?;
        self.publish_membership();
        loop {
            let mut close = self.receive_jobs(self.next_tick)?;
            loop {
                if close.is_none() && !self.has_slow_disk() {
                    close = self.linger()?;
                }
                if close.is_some() && self.syncs.take().is_some() {
                    self.member.wait_for_log()?;
                }
                self.step()?;
                if !self.member.has_work() {
                    break;
                }
                if close.is_none() {
                    close = self.receive_jobs(Instant::now())?;
                }
            }
            if let Some(close) = close {
                return Ok(close);
            }
        }
    }

    /// Whether the log thread does the syncs. Requests then collect during a sync, so there is no need to
    /// [`Driver::linger`].
    fn has_slow_disk(&self) -> bool {
        self.member.sync_latency_us() >= MIN_BACKGROUND_SYNC_US
    }

    /// Waits briefly until as many requests are queued as there were concurrent writers when the last batch
    /// completed, because a client that has just received a response is likely to write again. A single writer
    /// never waits.
    fn linger(&mut self) -> Result<Option<Sender<(L, G)>>> {
        let core = self.member.core();
        // Without replication, waiting for half of the writers is enough: their sync then overlaps with the network
        // handling of the other half.
        let writers = if core.is_only_member() { self.writers / 2 } else { self.writers };
        let target = writers.min(LINGER_MAX_REQUESTS);
        let until = Instant::now() + LINGER;
        let can_evaluate = core.has_applied_entire_log();
        while can_evaluate && (1..target).contains(&self.member.queued()) && Instant::now() < until {
            std::thread::sleep(LINGER_POLL);
            let close = self.receive_jobs(Instant::now())?;
            if close.is_some() {
                return Ok(close);
            }
        }
        Ok(None)
    }

    /// Waits for input until `deadline`, and handles all jobs that have arrived. If one of them is a close request,
    /// stops there and returns it.
    fn receive_jobs(&mut self, deadline: Instant) -> Result<Option<Sender<(L, G)>>> {
        // Check for throttling before calling `poll_submissions`. In the opposite order, throttling could end
        // between the two calls, and the thread would sleep without being woken by new submissions.
        let max_wait = if self.member.is_throttled() || self.member.awaits_share() {
            THROTTLE_POLL
        } else {
            Duration::MAX
        };
        let timeout = if self.poll_submissions() || self.member.has_work() {
            Duration::ZERO
        } else {
            deadline.remaining().min(max_wait)
        };
        let core = self.member.core();
        let next_index = self.member.machine().position().index + 1;
        let awaits_sync = core.has_unsynced() && core.synced_index() < next_index;
        let awaits_followers = core.is_leader() && core.commit() < core.last_index();
        let since = Instant::now();
        let mut next = self.jobs.recv_timeout(timeout).ok();
        if awaits_sync {
            self.waited_for_sync_us += micros(since.elapsed());
        } else if awaits_followers {
            self.inbox.shared.replication_us.fetch_add(micros(since.elapsed()), Ordering::Relaxed);
        }
        let mut handled = 0;
        let mut close = None;
        while let Some(job) = next {
            if let Job::Close(sender) = job {
                close = Some(sender);
                break;
            }
            self.handle_job(job)?;
            handled += 1;
            next = if handled < MAX_JOBS_PER_STEP { self.jobs.try_recv().ok() } else { None };
        }
        self.queue_submissions();
        Ok(close)
    }

    /// Returns whether there are waiting requests that the member can handle now. If the member is ready but no
    /// request is waiting, the next submission wakes the thread.
    fn poll_submissions(&self) -> bool {
        let is_ready = self.member.accepts_requests();
        let mut submissions = self.inbox.shared.submissions.lock();
        let has_requests = !submissions.requests.is_empty();
        submissions.wake = is_ready && !has_requests;
        is_ready && has_requests
    }

    fn queue_submissions(&mut self) {
        self.inbox.shared.submissions.lock().take_into(&mut self.submitted);
        if self.submitted.is_empty() {
            return;
        }
        let now = now_ms();
        let instant = Instant::now();
        for Submitted { request, class, deadline, caller } in self.submitted.drain(..) {
            self.last_ticket += 1;
            self.callers.insert(self.last_ticket, caller);
            let timeout = (deadline - instant).as_millis() as u64;
            self.member.submit(now, self.last_ticket, request, class, now.saturating_add(timeout));
        }
    }

    fn handle_job(&mut self, job: Job<(L, G), G::Builder>) -> Result<()> {
        let member = &mut self.member;
        let shared = &self.inbox.shared;
        match job {
            Job::Wake | Job::Close(_) => {}
            Job::Read(responder) => {
                shared.queued_reads.fetch_sub(1, Ordering::Relaxed);
                if self.readers.len() >= MAX_WAITING_REQUESTS {
                    let _ = responder.send(Err(overloaded("reads are waiting for a quorum")));
                    return Ok(());
                }
                self.last_ticket += 1;
                self.readers.insert(self.last_ticket, responder);
                member.read_index(self.last_ticket);
            }
            Job::Messages { from, header, messages, bytes } => {
                shared.message_bytes.fetch_sub(bytes, Ordering::Relaxed);
                // The clock is read after the messages arrived, so a promise not to vote ends late rather
                // than early.
                member.receive(now_ms(), from, &header, messages);
            }
            Job::Unreachable(peer) => member.peer_unreachable(peer),
            Job::SnapshotUsed(id) => member.snapshot_used(now_ms(), id),
            Job::SnapshotSpoiled(id) => member.release_offer(id),
            Job::Fetched(id, built) => member.fetched(id, built),
            Job::Flushed(_, Ok(index)) => member.flushed(now_ms(), index)?,
            Job::Flushed(state, Err(error)) => member.flush_failed(&state, error)?,
            Job::Relocate(relocations, done) => self.relocations.push((relocations, done)),
            Job::SetMembership(desired) => member.set_desired_membership(desired),
            Job::SetRegisteredRuns(runs) => member.set_registered_runs(runs),
            Job::Suspect => member.suspect(),
            Job::Leave(done) => {
                member.leave(now_ms());
                self.leaving = Some(done);
            }
        }
        Ok(())
    }

    fn respond(&mut self, ticket: Ticket, response: Result<M::Response>) {
        let Some(caller) = self.callers.remove(&ticket) else { return };
        if let Err(Ok(response)) = caller.responder.send(response) {
            M::abandon(response);
        }
    }

    /// Fails everything that is pending when the thread exits. Requests that were already evaluated fail with an
    /// unknown outcome, and `reason` is included in the error. Returns the queued close request, if any.
    fn abort_pending(&mut self, reason: &str) -> Option<Sender<(L, G)>> {
        self.inbox.shared.submissions.lock().closed = true;
        self.inbox.shared.submissions.lock().log_readers.clear();
        self.queue_submissions();
        let rejection = self.inbox.shared.closed_error();
        for (ticket, error) in self.member.abort_queued(&rejection) {
            self.respond(ticket, Err(error));
        }
        let unknown = Error::unknown_outcome(format!("{reason}; the write may have been applied"));
        for (_, caller) in self.callers.drain() {
            let _ = caller.responder.send(Err(unknown.clone()));
        }
        for (_, reader) in self.readers.drain() {
            let _ = reader.send(Err(rejection.clone()));
        }
        let mut close = None;
        for job in self.jobs.try_iter() {
            match job {
                Job::Read(reader) => drop(reader.send(Err(rejection.clone()))),
                Job::Close(sender) => close = Some(sender),
                _ => {}
            }
        }
        close
    }

    /// Runs one round: a tick if it is due, at most one batch, and all work that Raft has ready.
    fn step(&mut self) -> Result<()> {
        // Publish the group clock for the threads that read snapshots.
        let (now, wall_clock) = read_both();
        let clock = self.member.time(now, wall_clock).clock;
        // The milliseconds of the two clocks end at different moments, so their difference alternates between
        // two values. Reads keep the lower one. Otherwise they would see a TTL grow.
        let offset = clock as i64 - now as i64;
        let published = &self.inbox.shared.clock_offset;
        if offset != published.load(Ordering::Relaxed) + 1 {
            published.store(offset, Ordering::Release);
        }
        if Instant::now() >= self.next_tick {
            self.tick(now)?;
        }

        // Evaluate a batch, and let Raft persist, send and apply entries.
        let shared = &*self.inbox.shared;
        let mut host = DriverHost {
            shared,
            environment: &self.environment,
            callers: &self.callers,
            started_at: self.started_at,
            syncs: if self.has_slow_disk() { self.syncs.as_ref() } else { None },
        };
        self.member.evaluate(now, wall_clock, &mut host)?;
        let evaluated_at = now_ms();
        let outputs = self.member.run(now, &mut host)?;

        // Record how long that took.
        let evaluation = evaluated_at - now;
        let rest = now_ms() - evaluated_at;
        static WARNINGS: RateLimit = RateLimit::new(Duration::from_secs(30));
        if evaluation + rest >= SLOW_STEP_MS && WARNINGS.allows() {
            log::warn!("slow step: {evaluation} ms to evaluate, {rest} ms to sync the log and apply entries");
        }
        shared.fsync_us.store(thread_sync_us() + self.waited_for_sync_us, Ordering::Relaxed);
        shared.watchdog.step_completed(self.member.core().log().sync_count());

        // Estimate the number of concurrent writers, for `linger`.
        if !outputs.responses.is_empty() {
            let arrived = shared.submissions.lock().requests.len();
            self.writers = outputs.responses.len() + self.member.queued() + arrived;
        }
        // Updated before the applied index, so that the statistics never pair it with an older configuration.
        if outputs.entries > 0 {
            self.publish_membership();
        }

        // Publish the new state before the responses, so that a client can read what it has written.
        self.publish(&outputs)?;
        self.dispatch(outputs);
        self.apply_relocations()?;
        self.serve_log_readers()
    }

    fn apply_relocations(&mut self) -> Result<()> {
        while !self.member.is_applying() && !self.relocations.is_empty() {
            let (relocations, done) = self.relocations.remove(0);
            self.member.relocate(&relocations)?;
            // Readers must stop seeing the old pointers before their files are retired or considered repaired.
            if self.inbox.shared.check_open().is_ok() {
                self.publish_snapshot()?;
            }
            let _ = done.send(());
        }
        Ok(())
    }

    /// Responds to each log reader whose requested entry has been applied, or whose deadline has passed.
    fn serve_log_readers(&mut self) -> Result<()> {
        let applied = self.member.machine().position().index;
        let due: Vec<_> = (self.inbox.shared.submissions.lock().log_readers)
            .extract_if(.., |reader| reader.from <= applied || reader.deadline <= Instant::now())
            .collect();
        for reader in due {
            // The reader may have timed out.
            let _ = reader
                .responder
                .send((self.member.snapshot()?, self.member.read_log(reader.from, reader.max_bytes)));
        }
        Ok(())
    }

    fn tick(&mut self, now: u64) -> Result<()> {
        // Missed ticks are dropped. A burst of them would trigger spurious elections.
        self.next_tick = Instant::now() + Duration::from_millis(TICK_MS);
        self.ticks += 1;
        self.readers.retain(|_, reader| !reader.is_closed());
        self.member.retain_reads(|ticket| self.readers.contains_key(&ticket));
        if self.inbox.shared.watchdog.is_stalled() {
            // A task may hang on the disk. Hanging with it lets another member take over.
            self.member.wait_for_tasks();
        }
        self.member.set_cpu_health(cpu_health());
        let was_suspect = self.member.is_suspect();
        self.member.tick(now);
        if was_suspect && !self.member.is_suspect() {
            (self.environment.clear_suspect)()?;
        }
        let churn = self.member.take_churn();
        self.reclaimer.churn.add(churn);
        self.release.logged_bytes += churn.logged;
        let free = (self.environment.free_space)();
        let mut space = DiskAdmission::new(free, self.environment.reserve);
        let is_disk_exhausted = space.admit(0, false).is_err();
        let free = free.map(|free| free.bytes);
        let is_deleting = self.delete_unpinned_files();
        self.release_snapshots(free, space.is_short(true), is_deleting);
        let awaits_history =
            self.release_history(free, space.is_short(true), is_disk_exhausted, is_deleting)?;
        if space.is_short(false)
            && let Some(progress) = *self.inbox.shared.transfer.lock()
        {
            self.member.snapshot_fills_disk(progress.bytes);
        }
        if is_disk_exhausted {
            // The remaining space is reserved for the log.
            self.cancel_transfer.store(true, Ordering::Relaxed);
        }
        if self.ticks % TICKS_PER_SPACE_CHECK == 1 {
            let log_bytes = self.member.check_log_size(free, self.environment.reserve)?;
            self.inbox.shared.stats.lock().log_bytes = log_bytes;
            self.reclaim(free, log_bytes, is_disk_exhausted);
        }
        let awaits_gc = self.borrows_space(is_disk_exhausted);
        self.member.set_disk_admission(space.awaiting_history(awaits_history).awaiting_gc(awaits_gc));
        self.repair_values();
        self.publish_health(now, free);
        self.inbox.shared.stats.lock().time_shares = self.member.time_shares(now);
        self.publish_membership();
        Ok(())
    }

    /// Makes the results of a round visible to readers.
    fn publish(&mut self, outputs: &Outputs<M::Response, G::Builder>) -> Result<()> {
        self.publish_snapshot()?;
        let member = &self.member;
        let shared = &*self.inbox.shared;
        let core = member.core();
        {
            let mut stats = shared.stats.lock();
            stats.last_index = core.last_index();
            stats.last_term = core.last_term();
            stats.applied = member.machine().position().index;
            stats.synced_by_followers.clear();
            if core.is_leader() {
                stats.synced_by_followers.extend(core.synced_by_followers());
            }
            stats.syncs = core.log().sync_count();
            stats.queue = member.queued() as u64;
            stats.entries += outputs.entries;
            stats.commands += outputs.commands;
            stats.snapshots += u64::from(outputs.installed);
        }
        // Readers load these before the snapshot, so they must be stored after it.
        shared.min_deadline.store(member.min_deadline(), Ordering::Release);
        if member.has_applied_committed() && !shared.started.load(Ordering::Relaxed) {
            self.publish_membership();
            shared.started.store(true, Ordering::Release);
        }
        shared.fresh_at.store(member.fresh_at().unwrap_or(0), Ordering::Release);
        if shared.check_open().is_ok() {
            shared.lease.store(member.status().lease, Ordering::Release);
            *shared.mandate.write() = member.mandate();
        }
        Ok(())
    }

    fn publish_snapshot(&mut self) -> Result<()> {
        let snapshot = self.member.snapshot()?;
        if self.published.as_ptr() != Arc::as_ptr(&snapshot) {
            self.published = Arc::downgrade(&snapshot);
            self.inbox.shared.applied_clock.store(self.member.machine().time().clock, Ordering::Release);
            self.inbox.shared.publish_snapshot(Some(snapshot));
        }
        Ok(())
    }

    fn publish_membership(&self) {
        let core = self.member.core();
        let mut stats = self.inbox.shared.stats.lock();
        stats.voters = indices(&core.membership().voters);
        stats.outgoing = indices(&core.membership().voters_outgoing);
        stats.learners = indices(&core.membership().learners);
        stats.active = if core.is_leader() { indices(&core.active(now_ms())) } else { Vec::new() };
        stats.is_on_probation = self.member.is_on_probation();
        stats.awaits_witnesses = self.member.awaits_witnesses(now_ms());
    }

    fn publish_health(&self, now: u64, free_bytes: Option<u64>) {
        let mut stats = self.inbox.shared.stats.lock();
        stats.in_contact = indices(&self.member.in_contact(now));
        stats.keeping_up = indices(&self.member.keeping_up(now));
        stats.is_disk_full = self.member.is_disk_full();
        stats.free_bytes = free_bytes;
        stats.snapshot_shortage = self.member.snapshot_shortage(now);
        stats.health = self.member.health();
    }

    /// Delivers the responses of a round and starts its background tasks.
    fn dispatch(&mut self, outputs: Outputs<M::Response, G::Builder>) {
        // Answer the callers first.
        for (ticket, response) in outputs.responses {
            self.respond(ticket, response);
        }
        for (ticket, term) in outputs.proposed {
            if let Some(sender) = self.callers.get_mut(&ticket).and_then(|caller| caller.on_proposal.take()) {
                let _ = sender.send(term);
            }
        }
        for (ticket, confirmation) in outputs.reads {
            if let Some(reader) = self.readers.remove(&ticket) {
                let _ = reader.send(confirmation);
            }
        }

        // Update the snapshots that other members can fetch.
        for id in outputs.released {
            let released = self.inbox.shared.offers.lock().remove(&id);
            // Dropped outside of the lock, because it may close a generation.
            drop(released);
        }
        for offer in outputs.offers {
            log::info!("offering snapshot {:016x} at entry {}", offer.name.id, offer.name.index);
            self.inbox.shared.offers.lock().insert(offer.name.id, offer);
        }

        // Start the work that runs on other threads.
        if let Some(fetch) = outputs.fetch {
            self.start_transfer(fetch);
        }
        for task in outputs.tasks {
            self.start_task(task);
        }
        for task in outputs.digests {
            self.start_digest(task);
        }
        if let Some(task) = outputs.flush {
            self.start_flush(task);
        }
        if outputs.needs_compaction {
            self.request_compaction();
        }

        // Tell a waiting shutdown that it may go on.
        if self.leaving.is_some()
            && self.member.can_shut_down(now_ms())
            && let Some(done) = self.leaving.take()
        {
            let _ = done.send(());
        }
    }
}

/// Converts Raft ids to node indices, in ascending order.
fn indices(ids: &[u64]) -> Vec<u32> {
    let mut indices: Vec<u32> = ids.iter().filter_map(|id| index_of(*id)).collect();
    indices.sort_unstable();
    indices
}

#[cfg(test)]
mod tests;
