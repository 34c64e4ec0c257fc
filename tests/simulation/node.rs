//! One machine with a disk and a clock, and the process that lives on it: the host of the production code, on virtual
//! time. A member acts when something is there for it, unless it is busy or paused; what a run does takes time, and
//! what it sends before a sync leaves before what it sends after it.

use crate::doubles::{MemoryBuilder, MemoryGenerations, SimDisk};
use crate::forgery;
use crate::planted::Bug;
use crate::pull::Pull;
use crate::system::{MS, Place, System};
use crate::world::{Answer, Caller, World, respond};
use catstore::cluster::membership::raft_id;
use catstore::error::{Error, ErrorCode, Result};
use catstore::replica::core::{RaftRole, Status, TICK_MS};
use catstore::replica::digest;
use catstore::replica::envelope::{self, Gate, Sender};
use catstore::replica::machine::Machine;
use catstore::replica::member::{Flush, Host, Member, NOBODY, Outputs, Setup, Ticket};
use catstore::replica::snapshot::Offer;
use catstore::store::gc;
use catstore::store::keys::{COUNTERS_ROW, decode_applied};
use catstore::store::log::{LogWrite, RaftLog, SegmentLog};
use catstore::store::state::{Batch, State};
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Message, MessageType};
use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

/// A machine that the simulator knows how to ask.
pub trait Subject: Machine {
    /// Where the member with that Raft id is.
    fn place(id: u64) -> Place;
    /// All machines of this kind.
    fn nodes(world: &mut World) -> (&mut Nodes<Self>, &mut System);
    /// A reply as an answer.
    fn answer(reply: Self::Reply, published: &Self::Published) -> Answer;
    /// Somebody may read a key. Only workers are asked for that.
    fn read(_node: &mut Node<Self>, _sys: &mut System, _asked: Asked) {}
}

/// Who wants to read which key, and what had been acknowledged before.
pub struct Asked {
    /// Who.
    pub caller: Caller,
    /// The key.
    pub key: Vec<u8>,
    /// The highest version.
    pub due: u64,
}

/// How a process ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Death {
    /// Killed: what it wrote is there.
    Kill,
    /// Without power: what was not synced may be lost.
    Power,
    /// Closed cleanly.
    Close,
}

/// The clocks of a machine.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    /// What it showed,
    base_ms: u64,
    /// at this virtual time.
    since: u64,
    /// So many millionths of a second go by on it in one.
    rate: u64,
    /// The time of day is wrong by so many milliseconds.
    pub wrong: i64,
}

impl Clock {
    /// Milliseconds of the clock that goes on while the machine sleeps.
    pub fn ms(&self, now: u64) -> u64 {
        self.base_ms + (now - self.since) * self.rate / 1_000_000_000
    }

    /// The time of day in milliseconds.
    fn day_ms(&self, now: u64) -> u64 {
        (1_700_000_000_000 + (now / 1000) as i64 + self.wrong) as u64
    }
}

/// What a machine is and has, whether its process runs or not.
pub struct Node<M: Subject> {
    /// The Raft id.
    pub id: u64,
    /// The group's number on the wire.
    pub group: u32,
    /// The uuid of the folder.
    pub uuid: String,
    /// The disk.
    pub disk: SimDisk,
    /// Its clocks.
    pub clock: Clock,
    /// Counts the lives of the process.
    pub life: u64,
    /// The process, if it runs.
    pub up: Option<Up<M>>,
    /// True while it may not run: it was lost, or told that it was removed.
    pub gone: bool,
    /// True once another one is to take its place.
    pub given_up: bool,
    /// It does nothing before then.
    pub paused_until: u64,
    /// Its syncs take so long until then: microseconds, and when.
    pub slow_disk: (u64, u64),
    /// After so many bytes of entries the state is flushed, and the log cut at the latest.
    sizes: (u64, u64),
    /// What a planted bug keeps from the disk: the next start finds the log as it was before.
    unsynced: LogWrite,
}

/// What waits for a process.
type Job<M> = Box<dyn FnOnce(&mut Up<M>, u64) -> Result<()>>;
/// What a run leaves to do at its end, and who was refused.
type Done<M> = (Outputs<<M as Machine>::Reply, MemoryBuilder>, Vec<(Ticket, Error)>);

/// A process.
pub struct Up<M: Subject> {
    /// The member.
    pub member: Member<M, SegmentLog, MemoryGenerations>,
    /// Who it is to the others.
    pub own: Sender,
    gate: Gate,
    jobs: Vec<Job<M>>,
    queue: VecDeque<(Ticket, M::Command)>,
    callers: BTreeMap<Ticket, Caller>,
    readers: BTreeMap<Ticket, Asked>,
    next_ticket: Ticket,
    /// A tick is due.
    ticks: bool,
    /// A run is under way.
    busy: bool,
    /// True while a run changes which slots are served: who reads must look again.
    pub shifting: bool,
    /// Until when it reads by lease, as readers see it.
    pub lease: u64,
    /// What readers see of its place.
    pub status: Status,
    /// What readers see: the rows, and what the machine published.
    pub live: (Arc<dyn State>, M::Published),
    /// Snapshots that others pull.
    pub offers: BTreeMap<u64, Offer>,
    /// The snapshot that it pulls.
    pub pull: Option<Pull>,
    /// True if it was asked to hand over.
    pub leaving: bool,
    /// What it had applied before the run.
    applied: u64,
}

/// Notes what a run does, and how far into the run.
struct Notes {
    disk: SimDisk,
    syncs: u64,
    spent: u64,
    sync_cost: u64,
    shifts: bool,
    published: Vec<(u64, Status)>,
    sent: Vec<(u64, Vec<Message>)>,
}

impl Notes {
    fn elapsed(&self) -> u64 {
        self.spent + (self.disk.sync_count() - self.syncs) * self.sync_cost
    }
}

impl Host for Notes {
    fn publish(&mut self, status: &Status) {
        self.published.push((self.elapsed(), *status));
    }
    fn send(&mut self, messages: Vec<Message>) {
        self.sent.push((self.elapsed(), messages));
    }
    fn shift(&mut self) {
        self.shifts = true;
    }
}

/// Plans what comes to a machine in `delay`. One that is paused notices later.
pub fn at<M: Subject>(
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
            pause => at(sys, id, pause, event),
        }
    });
}

impl<M: Subject> Node<M> {
    /// Where it is.
    pub fn place(&self) -> Place {
        M::place(self.id)
    }

    /// Plans what this process does in `delay`, if it still lives then.
    pub fn after(
        &self,
        sys: &mut System,
        delay: u64,
        event: impl FnOnce(&mut Node<M>, &mut System) + 'static,
    ) {
        let life = self.life;
        at(sys, self.id, delay, move |node: &mut Node<M>, sys| {
            if node.life == life && node.up.is_some() {
                event(node, sys);
            }
        });
    }

    /// Starts the process.
    pub fn start(&mut self, sys: &mut System) {
        if self.up.is_some() || self.gone {
            return;
        }
        self.life += 1;
        let now = self.clock.ms(sys.now);
        let setup = Setup {
            now: if sys.bug == Bug::VoteAfterRestart { now.saturating_sub(10_000) } else { now },
            flush_bytes: self.sizes.0,
            keep_bytes: self.sizes.1,
            memtable_bytes: sys.between(0, 1) as usize * sys.between(0, 3000) as usize,
            spawn: |work| work(),
            ..Setup::new(self.id, 1, sys.random.next_u64(), now)
        };
        // A start may not come to its end.
        if sys.faults && sys.one_in(8) {
            self.disk.crash_at(sys.between(1, 12));
        }
        let unsynced = std::mem::take(&mut self.unsynced);
        let opened = or_crashed(|| {
            let (mut log, generations) = self.disk.try_open()?;
            if unsynced != LogWrite::default() {
                log.write(unsynced)?;
            }
            Member::open(setup, log, generations)
        });
        let member: Member<M, _, _> = match opened {
            Ok(member) => member,
            Err(error) => return self.failed(sys, "open", &error),
        };
        let (cluster, starts, run) = ("c".into(), self.life, sys.random.next_u64());
        let own = Sender { cluster, group: self.group, incarnation: 1, id: self.id, starts, run };
        self.up = Some(Up {
            gate: Gate::new(own.clone()),
            own,
            jobs: Vec::new(),
            queue: VecDeque::new(),
            callers: BTreeMap::new(),
            readers: BTreeMap::new(),
            next_ticket: NOBODY + 1,
            ticks: false,
            busy: false,
            shifting: false,
            lease: 0,
            status: Status::default(),
            live: (member.state(), member.machine().publish()),
            offers: BTreeMap::new(),
            pull: None,
            leaving: false,
            applied: member.machine().position().index,
            member,
        });
        self.compare_rows(sys);
        sys.changed.push(self.place());
        self.tick(sys);
    }

    fn tick(&mut self, sys: &mut System) {
        if let Some(up) = &mut self.up {
            up.ticks = true;
        }
        self.after(sys, TICK_MS * 1_000_000_000 / self.clock.rate, Node::tick);
        self.run(sys);
    }

    /// Something waits for the process.
    pub fn job(&mut self, sys: &mut System, job: impl FnOnce(&mut Up<M>, u64) -> Result<()> + 'static) {
        if let Some(up) = &mut self.up {
            up.jobs.push(Box::new(job));
            self.run(sys);
        }
    }

    /// A command for the machine.
    pub fn submit(&mut self, sys: &mut System, caller: Caller, command: M::Command) {
        let Some(up) = &mut self.up else { return };
        up.next_ticket += 1;
        up.callers.insert(up.next_ticket, caller);
        up.queue.push_back((up.next_ticket, command));
        self.run(sys);
    }

    /// Somebody may read once a majority has confirmed that this member leads.
    pub fn confirm(&mut self, sys: &mut System, asked: Asked) {
        if let Some(up) = &mut self.up {
            up.next_ticket += 1;
            let ticket = up.next_ticket;
            up.readers.insert(ticket, asked);
            self.job(sys, move |up, _| {
                up.member.reads.add(ticket);
                Ok(())
            });
        }
    }

    /// It hands over, and is closed some time later.
    pub fn leave(&mut self, sys: &mut System, later: u64) {
        self.after(sys, later, |node, sys| node.die(sys, Death::Close));
        self.job(sys, |up, now| {
            up.leaving = true;
            up.member.leave(now);
            Ok(())
        });
    }

    /// One round, as the production thread does it, unless one is under way.
    fn run(&mut self, sys: &mut System) {
        let Some(up) = self.up.as_mut().filter(|up| !up.busy) else { return };
        up.busy = true;
        let slow = self.slow_disk.1 > sys.now;
        let (least, most) = if slow { (self.slow_disk.0 / 2, self.slow_disk.0) } else { (80, 500) };
        let mut notes = Notes {
            disk: self.disk.clone(),
            syncs: self.disk.sync_count(),
            spent: sys.between(10, 40),
            sync_cost: sys.between(least, most),
            shifts: false,
            published: Vec::new(),
            sent: Vec::new(),
        };
        let (now, day) = (self.clock.ms(sys.now), self.clock.day_ms(sys.now));
        let before = forgery::facts_of(up.member.core().log());
        let done = or_crashed(|| up.round(now, day, sys.in_flight, &mut notes));
        up.shifting |= notes.shifts;
        let elapsed = notes.elapsed();
        // The messages of this run leave in time even if the machine is paused from now on: so what was published before them is seen.
        let (id, life) = (self.id, self.life);
        for (at, status) in notes.published {
            sys.after(at, move |world| {
                let (nodes, sys) = M::nodes(world);
                if let Some(node) = nodes.0.get_mut(&id).filter(|node| node.life == life) {
                    node.publish(sys, status);
                }
            });
        }
        for (at, messages) in notes.sent {
            self.send(sys, at, messages);
        }
        match done {
            Ok((outputs, refused)) if !self.disk.fault_triggered() => {
                self.compare_entries(sys);
                self.compare_rows(sys);
                if let Some(up) = &self.up {
                    let log = up.member.core().log();
                    forgery::keep_back(sys.bug, &mut self.unsynced, before, log, outputs.installed);
                }
                self.after(sys, elapsed, |node, sys| node.finish(sys, outputs, refused));
            }
            Ok(_) => self.failed(sys, "run", &Error::new(ErrorCode::StorageFailure, "crashed")),
            Err(error) => self.failed(sys, "run", &error),
        }
    }

    /// Compares what was applied in this run with what others applied.
    fn compare_entries(&mut self, sys: &mut System) {
        let Some(up) = &mut self.up else { return };
        let applied = up.member.machine().position().index;
        if applied < up.applied {
            sys.fail(format!("member {} went back from entry {} to {applied}", self.id, up.applied));
        }
        let log = up.member.core().log();
        let first = up.applied.max(log.truncated().0) + 1;
        let entries =
            if first <= applied { log.entries(first, applied + 1, u64::MAX) } else { Ok(Vec::new()) };
        for entry in entries.unwrap_or_default() {
            sys.agree("entry", self.group, entry.index, (entry.term, &entry.data[..], &entry.context[..]));
        }
        up.applied = applied;
    }

    /// Compares the rows of the index with those of others who have applied as much.
    fn compare_rows(&mut self, sys: &mut System) {
        let counters = self.disk.row(&COUNTERS_ROW);
        let applied = counters.and_then(|counters| decode_applied(&counters).ok());
        // What a founder begins with others do not have.
        if let Some((index, term)) = applied.filter(|(index, _)| *index > 0) {
            sys.agree("the rows after entry", self.group, index, (term, self.disk.digest()));
        }
    }

    /// Others see this from now on.
    fn publish(&mut self, sys: &mut System, status: Status) {
        let Some(up) = &mut self.up else { return };
        if !up.keeps_lease(sys.bug, &status) {
            up.lease = up.lease.min(status.lease);
        }
        if status.role == RaftRole::Leader {
            sys.agree("the leader of term", self.group, status.term, self.id);
            if up.status.role != RaftRole::Leader {
                sys.count("leader elected");
            }
        }
        up.status = status;
    }

    /// A run has come to its end: what was applied is visible, and replies leave.
    fn finish(
        &mut self,
        sys: &mut System,
        outputs: Outputs<M::Reply, MemoryBuilder>,
        refused: Vec<(Ticket, Error)>,
    ) {
        let place = self.place();
        sys.changed.push(place);
        let Some(up) = &mut self.up else { return };
        (up.busy, up.shifting) = (false, false);
        up.live = (up.member.state(), up.member.machine().publish());
        let status = up.member.status();
        up.lease = if up.keeps_lease(sys.bug, &status) { up.lease.max(status.lease) } else { status.lease };
        let refused = refused.into_iter().map(|(ticket, error)| (ticket, Err(error)));
        for (ticket, reply) in outputs.replies.into_iter().chain(refused) {
            let Some(caller) = up.callers.remove(&ticket) else { continue };
            let answer = reply.map_or_else(|error| up.refusal(&error), |reply| M::answer(reply, &up.live.1));
            sys.acknowledge(self.group, answer.version());
            respond(sys, place, caller, answer);
        }
        outputs.released.iter().for_each(|id| drop(up.offers.remove(id)));
        up.offers.extend(outputs.offers.into_iter().map(|offer| (offer.name.id, offer)));
        for look in outputs.looks {
            let digest = digest::take(&*look.view, look.index, &|| false).ok().flatten();
            sys.agree("the digest at entry", self.group, look.index, digest.map(|digest| digest.hash));
        }
        if outputs.installed {
            sys.count("snapshot installed");
        }
        if let Some(fetch) = outputs.fetch {
            self.pull(sys, fetch);
        }
        if let Some(flush) = outputs.flush {
            let takes = sys.between(MS, 100 * MS);
            self.after(sys, takes, |node, sys| node.flush(sys, flush));
        }
        for (ticket, right) in outputs.reads {
            let Some(up) = &mut self.up else { return };
            match (up.readers.remove(&ticket), right) {
                (Some(asked), Ok(())) => M::read(self, sys, asked),
                (Some(asked), Err(error)) => respond(sys, place, asked.caller, up.refusal(&error)),
                (None, _) => {}
            }
        }
        let more = |up: &Up<M>| !up.queue.is_empty() && up.member.takes_commands(sys.in_flight);
        if self.up.as_ref().is_some_and(|up| up.ticks || !up.jobs.is_empty() || more(up)) {
            self.run(sys);
        }
    }

    /// Does the flush that was asked for, and gives the space of values that are gone back.
    fn flush(&mut self, sys: &mut System, Flush { state, index }: Flush) {
        sys.count("state flushed");
        let Some(up) = &mut self.up else { return };
        let rows = up.member.state();
        let look = gc::GcOptions {
            first_segment: up.member.core().log().first_segment(),
            install_count: rows.value_log().install_count(),
            garbage_allowance: sys.between(0, 4000),
            force_scan: sys.one_in(2),
            low_disk_space: sys.one_in(3),
            copy_budget: u64::MAX,
        };
        let flushed = if sys.bug == Bug::CutBeyondTables { Ok(()) } else { state.flush() };
        let mut relocate = |migrations: Vec<_>| {
            sys.count("value written anew");
            up.member.relocate(&migrations)
        };
        let done = flushed.and_then(|()| gc::collect(&*rows, look, &mut relocate, &|| false));
        match done {
            Ok(_) => self.job(sys, move |up, now| up.member.flushed(now, index)),
            Err(error) => self.failed(sys, "flush", &error),
        }
    }

    /// Messages leave when the run under way has taken so long.
    fn send(&self, sys: &mut System, run: u64, messages: Vec<Message>) {
        let Some(up) = &self.up else { return };
        let (own, commit) = (up.own.clone(), up.member.core().commit());
        let mut envelopes: BTreeMap<u64, Vec<Vec<u8>>> = BTreeMap::new();
        let mut voted = false;
        for message in messages {
            voted |= message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject;
            envelopes.entry(message.to).or_default().extend(message.write_to_bytes().ok());
        }
        for (to, messages) in envelopes {
            let bytes = Arc::new(envelope::encode(&own, to, commit, &messages));
            let delays = sys.send(self.place(), M::place(to));
            if delays.is_empty() {
                let late = sys.between(MS, 300 * MS);
                let lost = move |up: &mut Up<M>, _| {
                    up.member.unreachable(to);
                    Ok(())
                };
                self.after(sys, late, move |node, sys| node.job(sys, lost));
            }
            for delay in delays {
                let (bytes, bug) = (bytes.clone(), sys.bug);
                let arrives = move |up: &mut Up<M>, now| up.open(bug, now, &bytes);
                at::<M>(sys, to, run + delay, move |node, sys| node.job(sys, arrives));
            }
        }
        if voted && sys.faults && sys.one_in(sys.power_after_vote) {
            let soon = run + sys.between(0, MS);
            self.after(sys, soon, |node, sys| node.die(sys, Death::Power));
        }
    }

    /// Something could not be done: a fault of the disk that was planned, with which the process ends, or a failure.
    pub fn failed(&mut self, sys: &mut System, what: &str, error: &Error) {
        if !self.disk.fault_triggered() {
            return sys.fail(format!("{:?} does not {what}: {error}", self.place()));
        }
        let death = if sys.one_in(2) { Death::Power } else { Death::Kill };
        self.fall(sys, death);
        self.restart(sys);
    }

    /// The process ends, and starts again some time.
    pub fn die(&mut self, sys: &mut System, death: Death) {
        if self.up.is_some() {
            self.fall(sys, death);
            self.restart(sys);
        }
    }

    fn restart(&self, sys: &mut System) {
        let pause = if sys.one_in(3) { sys.between(10, 400) } else { sys.between(100, 6000) };
        at(sys, self.id, pause * MS, Node::<M>::start);
    }

    /// The process ends.
    pub fn fall(&mut self, sys: &mut System, death: Death) {
        self.life += 1;
        self.paused_until = 0;
        let up = self.up.take();
        match death {
            Death::Kill => sys.count("killed"),
            Death::Power => {
                sys.count("power lost");
                self.disk.crash(sys.random.next_u64());
                // The clock begins anew with the machine.
                (self.clock.base_ms, self.clock.since) = (sys.between(20_000, 60_000), sys.now);
                return;
            }
            Death::Close => {
                sys.count("closed");
                // A close that a fault of the disk cuts short is a kill.
                if let Some((log, _)) = up.map(|up| up.member.into_stores()) {
                    let _ = log.close();
                }
            }
        }
        self.disk.kill();
    }
}

impl<M: Subject> Up<M> {
    fn round(&mut self, now: u64, day: u64, in_flight: usize, notes: &mut Notes) -> Result<Done<M>> {
        for job in std::mem::take(&mut self.jobs) {
            job(self, now)?;
        }
        let clock = self.member.clock(now, day);
        if std::mem::take(&mut self.ticks) {
            self.member.tick(now);
            self.member.propose_due(clock);
        }
        let takes = self.member.takes_commands(in_flight);
        let refused = if takes { self.member.propose(clock, &mut self.queue) } else { Vec::new() };
        Ok((self.member.run(now, notes)?, refused))
    }

    /// An envelope arrives. The gate refuses those of an earlier life.
    fn open(&mut self, bug: Bug, now: u64, bytes: &[u8]) -> Result<()> {
        let Ok(envelope) = envelope::open(bytes, &self.gate) else { return Ok(()) };
        for message in envelope.messages {
            let core = self.member.core();
            for message in forgery::messages(bug, core.membership(), core.last_index(), message) {
                self.member.step(now, message);
            }
        }
        self.member.hear_commit(now, envelope.sender.id, envelope.commit);
        Ok(())
    }

    /// [`Bug::LeaseAfterHandOver`]: a leader that hands over keeps the lease that it had.
    fn keeps_lease(&self, bug: Bug, status: &Status) -> bool {
        let membership = self.member.core().membership();
        bug == Bug::LeaseAfterHandOver
            && self.leaving
            && (status.role, status.term) == (RaftRole::Leader, self.status.term)
            && membership.voters_outgoing.is_empty()
            && membership.voters.contains(&self.own.id)
    }

    /// The answer to somebody who is refused.
    pub fn refusal(&self, error: &Error) -> Answer {
        Answer::Refused(error.code(), Some(self.status.leader).filter(|leader| *leader != 0))
    }
}

/// Raft gives up with a panic where it cannot read the log: an error, if a crash is the reason.
fn or_crashed<T>(run: impl FnOnce() -> Result<T>) -> Result<T> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        if !panic.downcast_ref::<String>().is_some_and(|text| text.contains("crashed")) {
            resume_unwind(panic);
        }
        Err(Error::new(ErrorCode::StorageFailure, "crashed"))
    })
}

/// All masters, or all workers, by Raft id.
pub struct Nodes<M: Subject>(pub BTreeMap<u64, Node<M>>);

impl<M: Subject> Nodes<M> {
    /// A machine with the folder `uuid` joins a group under an index; the founder with `rows` as the only voter.
    pub fn add(
        &mut self,
        sys: &mut System,
        (index, group): (u32, u32),
        uuid: String,
        rows: &Batch,
        founds: bool,
    ) {
        let id = raft_id(index);
        let voters = if founds { vec![id] } else { Vec::new() };
        let disk = SimDisk::new(sys.random.next_u64(), ConfState { voters, ..ConfState::default() }, rows);
        disk.replay_wal_on_open(sys.bug == Bug::TrustLogs);
        disk.ignore_syncs(sys.bug == Bug::NoSync);
        disk.split_batches(sys.bug == Bug::AppliedApart);
        let clock = Clock {
            base_ms: sys.between(20_000, 10_000_000),
            since: sys.now,
            rate: sys.between(960_000, 1_040_000),
            wrong: sys.between(0, 4000) as i64 - 2000,
        };
        let node = Node {
            id,
            group,
            uuid,
            disk,
            clock,
            life: 0,
            up: None,
            gone: false,
            given_up: false,
            paused_until: 0,
            slow_disk: (0, 0),
            sizes: (sys.between(300, 8000), sys.between(500, 30_000)),
            unsynced: LogWrite::default(),
        };
        self.0.insert(id, node);
        at(sys, id, 0, Node::<M>::start);
    }

    fn of(&self, group: u32) -> impl Iterator<Item = &Node<M>> {
        self.0.values().filter(move |node| node.group == group && !node.gone)
    }

    /// The machines of a group that may run.
    pub fn there(&self, group: u32) -> Vec<u64> {
        self.of(group).map(|node| node.id).collect()
    }

    /// A machine whose process runs.
    pub fn up(&self, id: u64) -> Option<(&Node<M>, &Up<M>)> {
        self.0.get(&id).and_then(|node| Some((node, node.up.as_ref()?)))
    }

    /// The processes of a group.
    pub fn running(&self, group: u32) -> impl Iterator<Item = (&Node<M>, &Up<M>)> {
        self.of(group).filter_map(|node| Some((node, node.up.as_ref()?)))
    }

    /// The member that leads the highest term of its group, as members see it.
    pub fn leader(&self, group: u32) -> Option<(&Node<M>, &Up<M>)> {
        let leaders = self.running(group).filter(|(_, up)| up.status.role == RaftRole::Leader);
        leaders.max_by_key(|(_, up)| up.status.term)
    }

    /// The leader of a group, and the membership that it goes by.
    pub fn led(&self, group: u32) -> Option<(u64, ConfState)> {
        self.leader(group).map(|(node, up)| (node.id, up.member.core().membership().clone()))
    }

    /// The groups that have machines that may run.
    pub fn groups(&self) -> Vec<u32> {
        let mut groups: Vec<u32> = self.0.values().filter(|node| !node.gone).map(|node| node.group).collect();
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// True if its group could do without that machine's disk for good: everybody else runs, has applied all that it knows of,
    /// and goes by one configuration, which has a majority without it.
    pub fn can_lose(&self, id: u64) -> bool {
        let Some(group) = self.0.get(&id).map(|node| node.group) else { return false };
        let lost =
            |voter: &u64| *voter == id || self.0.get(voter).is_none_or(|node| node.gone || node.given_up);
        let Some((_, membership)) = self.led(group) else { return false };
        let others = membership.voters.iter().filter(|voter| !lost(voter)).count();
        let settled = |node: &Node<M>| {
            node.up.as_ref().is_some_and(|up| {
                let core = up.member.core();
                let applied = up.member.machine().position().index == core.last_index();
                !up.leaving && applied && core.membership().voters == membership.voters
            })
        };
        membership.voters_outgoing.is_empty()
            && 2 * others > membership.voters.len()
            && self.of(group).all(|node| node.id == id || settled(node))
    }
}
