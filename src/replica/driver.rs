//! The replica thread: an inbox before it, a [`Member`] that it steps, and what it publishes for readers.
//!
//! The thread has the clock, the waiting and the disk. While an entry is on its way (to the disk, to a majority) the next one gathers in
//! the inbox: group commit. Nothing is acknowledged before it is applied, and what is published (the live generation, the
//! counters) is published before the replies leave. That a lease is gone is published before the messages leave that
//! allow somebody else to lead.

mod background;

use self::background::Reclaiming;
use super::core::{Status, TICK_MS};
use super::envelope;
use super::inbox::{INBOX, Inbox, Job, Submitted, overloaded};
use super::machine::Machine;
use super::member::{Host, Member, NOBODY, Outputs, Ticket};
use super::shared::{Live, SHIFTING, Shared, as_refusal};
use super::space::Space;
use super::transport::{Transport, Wire};
use crate::cluster::membership::index_of;
use crate::error::{Error, ErrorCode, Result};
use crate::store::clock::{now_ms, wall_clock_ms};
use crate::store::data_dir::FreeSpace;
use crate::store::log::RaftLog;
use crate::store::state::Generations;
use raft::eraftpb::Message;
use std::collections::{HashMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// What gathers for an entry waits for this long at most, and is looked at so often.
const GATHER: Duration = Duration::from_millis(1);
const LOOK: Duration = Duration::from_micros(50);
/// Enough commands to make a sync worth while.
const MOST_GATHERED: usize = 1024;
/// So many entries of this leader may wait for a majority; what comes meanwhile gathers for the next one. Two were
/// measured too: smaller entries, more messages, and fewer writes a second.
const IN_FLIGHT: usize = 1;
/// The size of the log is looked up on disk every so many ticks.
const TICKS_PER_LOOK: u64 = 10;

/// What a replica needs of the world around it.
pub struct World {
    /// How members reach each other.
    pub wire: Arc<dyn Wire>,
    /// Who this member is to the others.
    pub own: envelope::Sender,
    /// How much room the disk has; none if it cannot tell.
    pub free: Box<dyn Fn() -> Option<FreeSpace> + Send>,
    /// Free bytes below which nothing is stored.
    pub reserve: u64,
}

/// Starts the thread for `member`.
pub fn start<M, L, G>(member: Member<M, L, G>, world: World) -> Result<Inbox<M, (L, G), G::Builder>>
where
    M: Machine,
    L: RaftLog + 'static,
    G: Generations + 'static,
{
    let live = Live { state: member.state(), published: member.machine().publish() };
    let (sender, jobs) = channel();
    let inbox = Inbox { jobs: sender, shared: Arc::new(Shared::new(member.core().id(), live)) };
    let told = inbox.clone();
    let lost = move |peer| told.post(Job::Unreachable(peer));
    let driver = Driver {
        member,
        transport: Transport::new(world.own.clone(), world.wire.clone(), lost),
        inbox: inbox.clone(),
        jobs,
        queue: VecDeque::new(),
        callers: HashMap::new(),
        readers: HashMap::new(),
        next_ticket: NOBODY + 1,
        next_tick: Instant::now() + Duration::from_millis(TICK_MS),
        ticks: 0,
        may_propose_due: false,
        space: Space::new((world.free)(), world.reserve),
        world,
        pulling: Arc::default(),
        leaving: None,
        writers: 0,
        reclaiming: Reclaiming::default(),
        mending: Arc::default(),
    };
    std::thread::Builder::new()
        .name("replica".into())
        .spawn(move || driver.live())
        .map_err(|error| Error::new(ErrorCode::Io, "cannot start the replica thread").cause(error))?;
    Ok(inbox)
}

struct Driver<M: Machine, L: RaftLog, G: Generations> {
    member: Member<M, L, G>,
    transport: Transport,
    world: World,
    inbox: Inbox<M, (L, G), G::Builder>,
    jobs: Receiver<Job<(L, G), G::Builder>>,
    queue: VecDeque<(Ticket, M::Command)>,
    callers: HashMap<Ticket, Caller<M>>,
    readers: HashMap<Ticket, oneshot::Sender<Result<()>>>,
    next_ticket: Ticket,
    next_tick: Instant,
    ticks: u64,
    /// Set by each tick unless the disk is full: the next proposal may be followed by a sweep, if one is due.
    may_propose_due: bool,
    space: Space,
    /// Ends the copy under way.
    pulling: Arc<AtomicBool>,
    /// Who waits for the lead to be handed over.
    leaving: Option<Sender<()>>,
    /// How many writers there were when the last entry was done.
    writers: usize,
    reclaiming: Reclaiming,
    /// True while damaged values are fetched from other members.
    mending: Arc<AtomicBool>,
}

struct Caller<M: Machine> {
    size: u64,
    reply: oneshot::Sender<Result<M::Reply>>,
}

/// What a running member does to readers and to other members.
struct DriverHost<'a, M: Machine> {
    shared: &'a Shared<M>,
    transport: &'a mut Transport,
}

impl<M: Machine> Host for DriverHost<'_, M> {
    fn publish(&mut self, status: &Status) {
        self.shared.withdraw(status);
    }

    fn send(&mut self, messages: Vec<Message>) {
        self.transport.send(messages);
    }

    fn shift(&mut self) {
        self.shared.shifts.store(SHIFTING, Ordering::SeqCst);
    }
}

impl<M, L, G> Driver<M, L, G>
where
    M: Machine,
    L: RaftLog + 'static,
    G: Generations + 'static,
{
    /// The thread's life: until a close, or until an error.
    fn live(mut self) {
        let outcome = catch_unwind(AssertUnwindSafe(|| self.work()));
        self.pulling.store(true, Ordering::Relaxed);
        let failure = match outcome {
            Ok(Ok(closed)) => {
                self.inbox.shared.stop_reads();
                self.end_waits(
                    &self.inbox.shared.closed_error(),
                    "the node was closed before the write was committed",
                );
                // A receiver that is gone gave up waiting; the stores are then simply dropped.
                let _ = closed.send(self.member.into_stores());
                return;
            }
            Ok(Err(error)) => error,
            Err(panic) => self.member.core().node.store().error.take().unwrap_or_else(|| {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or_default();
                Error::new(ErrorCode::Internal, format!("the replica thread panicked: {text}"))
            }),
        };
        self.inbox.shared.fail(failure.clone());
        let close = self.end_waits(&as_refusal(&failure), "the disk failed during the write");
        // The stores go first: the thread that closes them may open them again at once.
        drop(self);
        drop(close);
    }

    /// Steps the member until a close is asked for; returns whom to give the stores to.
    fn work(&mut self) -> Result<Sender<(L, G)>> {
        self.step()?;
        self.publish_members();
        self.inbox.shared.started.store(true, Ordering::Release);
        loop {
            let mut close = self.take_jobs(self.next_tick)?;
            loop {
                if close.is_none() {
                    close = self.gather()?;
                }
                self.step()?;
                if self.queue.is_empty() || !self.member.takes_commands(IN_FLIGHT) {
                    break;
                }
                if close.is_none() {
                    close = self.take_jobs(Instant::now())?;
                }
            }
            if let Some(close) = close {
                return Ok(close);
            }
        }
    }

    /// A client that was just answered is likely to write again at once. So a moment is waited until as many commands are there as
    /// there were writers before. A lone writer never waits.
    fn gather(&mut self) -> Result<Option<Sender<(L, G)>>> {
        let until = Instant::now() + GATHER;
        // Where nobody else has a copy, half of them will do: while those are synced, the handlers are at work for the other half.
        let writers = if self.member.core().is_only_member() { self.writers / 2 } else { self.writers };
        let enough = writers.min(MOST_GATHERED);
        let gathers = self.member.uncommitted() == 0;
        while gathers && (1..enough).contains(&self.queue.len()) && Instant::now() < until {
            std::thread::sleep(LOOK);
            let close = self.take_jobs(Instant::now())?;
            if close.is_some() {
                return Ok(close);
            }
        }
        Ok(None)
    }

    /// Waits for a job until then, and takes what is there by now; stops at a close.
    fn take_jobs(&mut self, until: Instant) -> Result<Option<Sender<(L, G)>>> {
        let wait = match self.wants_commands() {
            true => Duration::ZERO,
            false => until.saturating_duration_since(Instant::now()),
        };
        let mut next = self.jobs.recv_timeout(wait).ok();
        let (mut taken, mut close) = (0, None);
        while let Some(job) = next {
            if let Job::Close(sender) = job {
                close = Some(sender);
                break;
            }
            self.take(job)?;
            taken += 1;
            // A client that asks again at once must not keep the thread from its work.
            next = if taken < INBOX { self.jobs.try_recv().ok() } else { None };
        }
        let submitted = self.inbox.shared.commands.lock().submitted.as_mut().map(std::mem::take);
        submitted.into_iter().flatten().for_each(|command| self.accept(command));
        Ok(close)
    }

    /// True if there are commands that this member can take now; if it can and there are none, the next one wakes the thread.
    fn wants_commands(&self) -> bool {
        let mut commands = self.inbox.shared.commands.lock();
        let takes = self.member.takes_commands(IN_FLIGHT);
        let waits = commands.submitted.as_ref().is_some_and(|submitted| !submitted.is_empty());
        commands.wanted = takes && !waits;
        takes && waits
    }

    fn take(&mut self, job: Job<(L, G), G::Builder>) -> Result<()> {
        let (member, shared) = (&mut self.member, &self.inbox.shared);
        match job {
            Job::Commands => {}
            Job::Read(reply) => {
                shared.waiting.fetch_sub(1, Ordering::Relaxed);
                if self.readers.len() >= INBOX {
                    let _ = reply.send(Err(overloaded("reads are waiting for a quorum")));
                    return Ok(());
                }
                self.next_ticket += 1;
                self.readers.insert(self.next_ticket, reply);
                member.reads.add(self.next_ticket);
            }
            Job::Messages { from, commit, messages, bytes } => {
                shared.message_bytes.fetch_sub(bytes, Ordering::Relaxed);
                // The clock is read behind what came: a promise that is made of it ends late rather than early.
                let now = now_ms();
                messages.into_iter().for_each(|message| member.step(now, message));
                member.hear_commit(now, from, commit);
            }
            Job::Unreachable(peer) => member.unreachable(peer),
            Job::SnapshotUsed { id, peer } => member.snapshot_used(now_ms(), id, peer),
            Job::Fetched(id, built) => member.fetched(id, built),
            Job::Flushed(_, Ok(index)) => member.flushed(now_ms(), index)?,
            Job::Flushed(state, Err(error)) => member.not_flushed(&state, error)?,
            Job::Relocate(relocations, done) => {
                member.relocate(&relocations)?;
                // Whoever waits may have been told to stop.
                let _ = done.send(());
            }
            Job::Want(wanted) => member.want(wanted),
            Job::Leave(left) => {
                member.leave(now_ms());
                self.leaving = Some(left);
            }
            // It ends the loop that takes jobs.
            Job::Close(_) => {}
        }
        Ok(())
    }

    /// Puts a command into the queue, or refuses it.
    fn accept(&mut self, command: Submitted<M>) {
        let Submitted { command, size, deadline, reply } = command;
        self.inbox.shared.waiting.fetch_sub(1, Ordering::Relaxed);
        self.next_ticket += 1;
        let ticket = self.next_ticket;
        self.callers.insert(ticket, Caller { size, reply });
        let refusal = if deadline <= Instant::now() {
            let detail = "the deadline passed while the request was queued; nothing was written";
            Some(Error::new(ErrorCode::DeadlineExceeded, detail))
        } else if self.queue.len() >= INBOX {
            Some(overloaded("writes are waiting for a quorum"))
        } else {
            self.space.admit(size, M::needs_space(&command)).err()
        };
        match refusal {
            Some(error) => self.reply(ticket, Err(error)),
            None => self.queue.push_back((ticket, command)),
        }
    }

    /// Answers whoever waits for a command.
    fn reply(&mut self, ticket: Ticket, reply: Result<M::Reply>) {
        if let Some(caller) = self.callers.remove(&ticket) {
            self.inbox.shared.command_bytes.fetch_sub(caller.size, Ordering::Relaxed);
            // A caller that is gone needs no answer.
            let _ = caller.reply.send(reply);
        }
    }

    /// Commands and reads of callers that are gone are not kept: while there is no majority there would be more and more of them.
    fn forget_callers(&mut self) {
        let (callers, bytes) = (&mut self.callers, &self.inbox.shared.command_bytes);
        self.queue.retain(|(ticket, _)| {
            let gone = callers.get(ticket).is_none_or(|caller| caller.reply.is_closed());
            if gone && let Some(caller) = callers.remove(ticket) {
                bytes.fetch_sub(caller.size, Ordering::Relaxed);
            }
            !gone
        });
        self.readers.retain(|_, reader| !reader.is_closed());
        self.member.reads.keep(|ticket| self.readers.contains_key(&ticket));
    }

    /// At the end: what the group has not agreed on has an unknown outcome, and `why`; everything else was certainly not written. Returns
    /// who waits for the stores.
    fn end_waits(&mut self, refusal: &Error, why: &str) -> Option<Sender<(L, G)>> {
        for (ticket, _) in std::mem::take(&mut self.queue) {
            self.reply(ticket, Err(refusal.clone()));
        }
        let unknown =
            Error::new(ErrorCode::UnknownOutcome, format!("{why}; the write may have been applied"))
                .hint("read the key to check whether the write was applied");
        // Callers that are gone need no answer.
        for (_, caller) in self.callers.drain() {
            let _ = caller.reply.send(Err(unknown.clone()));
        }
        for (_, reader) in self.readers.drain() {
            let _ = reader.send(Err(refusal.clone()));
        }
        let submitted = self.inbox.shared.commands.lock().submitted.take();
        for command in submitted.into_iter().flatten() {
            let _ = command.reply.send(Err(refusal.clone()));
        }
        let mut close = None;
        for job in self.jobs.try_iter() {
            match job {
                Job::Read(reply) => drop(reply.send(Err(refusal.clone()))),
                Job::Close(sender) => close = Some(sender),
                _ => {}
            }
        }
        close
    }

    /// One round: a tick that is due, one entry from the queue, and everything that Raft asks for.
    fn step(&mut self) -> Result<()> {
        let now = now_ms();
        let clock = self.member.clock(now, wall_clock_ms());
        self.inbox.shared.ahead.store(clock as i64 - now as i64, Ordering::Release);
        if Instant::now() >= self.next_tick {
            self.tick(now)?;
        }
        let takes = self.member.takes_commands(IN_FLIGHT);
        let refused = if takes { self.member.propose(clock, &mut self.queue) } else { Vec::new() };
        // Sweeps count against `IN_FLIGHT`. If they did not also wait for it, slow ones would starve the queue.
        if takes && std::mem::take(&mut self.may_propose_due) {
            self.member.propose_due(clock);
        }
        let mut host = DriverHost { shared: &*self.inbox.shared, transport: &mut self.transport };
        let outputs = self.member.run(now, &mut host)?;
        self.inbox.shared.watchdog.step_completed(self.member.core().log().sync_count());
        // Before the replies leave: a follower that hears less than what was acknowledged would count as fresh.
        self.transport.set_commit(self.member.core().commit());
        if outputs.commands > 0 {
            // Those who are answered now, and those who came meanwhile.
            let waiting = self.inbox.shared.waiting.load(Ordering::Relaxed) as usize;
            self.writers = outputs.replies.len() + self.queue.len() + waiting;
        }
        // First: whoever reads how far this member is, and who votes, finds the configuration of that entry or a newer one.
        if outputs.entries > 0 {
            self.publish_members();
        }
        self.publish(&outputs);
        for (ticket, error) in refused {
            self.reply(ticket, Err(error));
        }
        if outputs.spilled_bytes > 0 {
            self.charge_spill(outputs.spilled_bytes);
        }
        self.finish(outputs);
        Ok(())
    }

    /// Counts computed values against the free space. Their size was unknown when the queued commands were admitted, so those are
    /// rejected if the reserve has now been reached.
    fn charge_spill(&mut self, bytes: u64) {
        self.space.consume(bytes);
        let Err(full) = self.space.admit(0, true) else { return };
        for (ticket, command) in std::mem::take(&mut self.queue) {
            if M::needs_space(&command) {
                self.reply(ticket, Err(full.clone()));
            } else {
                self.queue.push_back((ticket, command));
            }
        }
    }

    fn tick(&mut self, now: u64) -> Result<()> {
        // Ticks that were missed are dropped, never caught up in a burst.
        self.next_tick = Instant::now() + Duration::from_millis(TICK_MS);
        self.ticks += 1;
        self.forget_callers();
        self.member.tick(now);
        let free = (self.world.free)();
        self.space = Space::new(free, self.world.reserve);
        self.may_propose_due = self.space.admit(0, false).is_ok();
        if !self.may_propose_due {
            // What is left of the disk belongs to the log.
            self.pulling.store(true, Ordering::Relaxed);
        }
        if self.ticks % TICKS_PER_LOOK == 1 {
            let bytes = self.member.look_at_log(free.map(|free| free.bytes), self.world.reserve)?;
            self.inbox.shared.numbers.lock().log_bytes = bytes;
            self.reclaim(free.map(|free| free.bytes), bytes);
        }
        self.mend();
        self.publish_members();
        Ok(())
    }

    /// Lets readers see what was applied, before the replies leave.
    fn publish(&self, outputs: &Outputs<M::Reply, G::Builder>) {
        let (member, shared) = (&self.member, &*self.inbox.shared);
        let core = member.core();
        {
            let mut numbers = shared.numbers.lock();
            (numbers.last, numbers.last_term) = (core.last_index(), core.last_term());
            (numbers.applied, numbers.syncs) = (member.machine().position().index, core.log().sync_count());
            numbers.entries += outputs.entries;
            numbers.commands += outputs.commands;
            numbers.snapshots += u64::from(outputs.installed);
        }
        if outputs.entries > 0 || outputs.installed {
            let live = Live { state: member.state(), published: member.machine().publish() };
            let before = shared.live.write().replace(live);
            // Whoever lets go of a generation last closes it, and readers do not wait for that.
            drop(before);
            shared.shifts.store(member.machine().shifts(), Ordering::SeqCst);
        }
        // Only now: who reads how old the state is, and then the state, must not find an older one.
        shared.fresh_at.store(member.fresh_at().unwrap_or(0), Ordering::Release);
        // Unless somebody stopped the reads meanwhile.
        if shared.check_open().is_ok() {
            shared.lease.store(member.status().lease, Ordering::Release);
        }
    }

    /// Lets others see who votes and who answers.
    fn publish_members(&self) {
        let core = self.member.core();
        // Raft keeps them in sets, in no order that means anything.
        let indices = |ids: &[u64]| {
            let mut indices: Vec<u32> = ids.iter().filter_map(|id| index_of(*id)).collect();
            indices.sort_unstable();
            indices
        };
        let mut numbers = self.inbox.shared.numbers.lock();
        numbers.voters = indices(&core.membership().voters);
        numbers.outgoing = indices(&core.membership().voters_outgoing);
        numbers.learners = indices(&core.membership().learners);
        numbers.active = if core.leads() { indices(&core.active(now_ms())) } else { Vec::new() };
    }

    /// Hands out what a round brought.
    fn finish(&mut self, outputs: Outputs<M::Reply, G::Builder>) {
        for (ticket, reply) in outputs.replies {
            self.reply(ticket, reply);
        }
        for (ticket, right) in outputs.reads {
            if let Some(reader) = self.readers.remove(&ticket) {
                // A reader that is gone needs no answer.
                let _ = reader.send(right);
            }
        }
        for id in outputs.released {
            let released = self.inbox.shared.snapshots.lock().remove(&id);
            // Dropped outside of the lock: it may close a generation.
            drop(released);
        }
        for offer in outputs.offers {
            log::info!("offering snapshot {:016x} at entry {}", offer.name.id, offer.name.index);
            self.inbox.shared.snapshots.lock().insert(offer.name.id, offer);
        }
        if let Some(fetch) = outputs.fetch {
            self.pull(fetch);
        }
        for look in outputs.looks {
            self.look(look);
        }
        if let Some(flush) = outputs.flush {
            self.flush(flush);
        }
        if outputs.frees {
            self.request_compaction();
        }
        if self.leaving.is_some() && self.member.has_left(now_ms()) {
            // Who asked may have stopped waiting.
            let _ = self.leaving.take().map(|leaving| leaving.send(()));
        }
    }
}

#[cfg(test)]
mod tests;
