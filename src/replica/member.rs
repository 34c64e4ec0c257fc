//! One member of a group: Raft's core, the log, the machine and its state, stepped from outside.
//!
//! A step of the way of a write: [`Member::propose`] folds waiting commands into one entry; [`Member::run`] does
//! what Raft then asks for, in order: tell others what changed, send what may be sent, write the log with one sync,
//! apply what is committed as one batch per entry, and hand the replies out. It knows no thread, clock or socket, and
//! reaches the disk only through the traits of `store`; the production thread and the simulator drive this same code.
//!
//! The way of a snapshot: a leader whose log no longer reaches a member gets a view of its state and offers it
//! ([`Outputs::offers`]); the member keeps the message that names it and asks for its rows ([`Outputs::fetch`]). When
//! they are built into a generation ([`Member::fetched`]), Raft gets the message, and asks for the install: the state
//! first, with a note of it, then the log.
//!
//! After any error the member must not be used again: what was proposed then has an unknown outcome.

mod proposing;
mod snapshots;

use super::change::decode_change;
use super::churn::Churn;
use super::clock::GroupClock;
use super::core::{Core, Ready, Status};
use super::machine::{DigestOrder, Effect, Machine, Payload, Position};
pub use super::outputs::{Flush, Host, Look, NOBODY, Outputs, Setup, Ticket};
use super::snapshot::{Offers, SnapshotName};
use super::space::{is_log_in_the_way, log_to_keep};
use super::waiting_reads::WaitingReads;
use crate::cluster::membership::{DesiredMembership, next_change};
use crate::error::{Error, ErrorCode, Result};
use crate::store::gc::{Relocation, relocation_batch};
use crate::store::log::RaftLog;
use crate::store::state::{Generations, State};
use crate::store::value_log::SpillWriter;
use raft::SnapshotStatus;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// A log of more entries than this is not kept for others: each takes some memory.
const MOST_ENTRIES: u64 = 2 << 20;
/// The state is flushed once a restart would have much to replay. There a command, which looks for the row as it was, takes as long as so
/// many bytes,
const REPLAY_COMMAND: u64 = 512;
/// and so many bytes of an entry, which are mostly values that are only read, as long as one. Counted as they are, long values
/// had the state flushed several times a second, and LevelDB merges a table each time, however few rows it has.
const REPLAY_BYTES: u64 = 4;
/// The replay cost of an entry that spills values, which takes an fsync.
const REPLAY_SPILL: u64 = 16 << 10;

/// A snapshot on its way into this member.
struct Arriving<B> {
    name: SnapshotName,
    message: Message,
    built: Option<B>,
}

/// One member of one Raft group.
pub struct Member<M: Machine, L: RaftLog, G: Generations> {
    core: Core<L>,
    machine: M,
    generations: G,
    state: Arc<dyn State>,
    setup: Setup,
    /// Who waits for the entry with this index and term.
    waiting: BTreeMap<(u64, u64), Vec<Ticket>>,
    /// Reads that a round of heartbeats is to confirm.
    pub reads: WaitingReads,
    wanted: Option<DesiredMembership>,
    /// Set once this node is about to stop: true if it led when it was told so.
    leaving: Option<bool>,
    offers: Offers,
    last_offer: u64,
    arriving: Option<Arriving<G::Builder>>,
    /// What the run under way has brought so far.
    outputs: Outputs<M::Reply, G::Builder>,
    published: Status,
    fresh: Freshness,
    unflushed: u64,
    flushing: bool,
    flushed: u64,
    /// The log may be cut up to this index as soon as it is flushed. See [`Member::trim_log`].
    trim_index: u64,
    churn: Churn,
    spill: SpillWriter,
    clock: GroupClock,
}

/// How far behind its leader this member may be.
#[derive(Debug, Default)]
struct Freshness {
    /// What the leader had committed, and when it was heard.
    heard: Option<(u64, u64)>,
    /// When this member was last known to have applied all of it.
    at: Option<u64>,
}

impl<M: Machine, L: RaftLog, G: Generations> Member<M, L, G> {
    /// Opens a member. Log and state must fit together: the state may lag behind the log, which is then replayed, but
    /// never be ahead of it or behind its first entry.
    ///
    /// Errors: `Corrupt` if they do not fit.
    pub fn open(setup: Setup, log: L, generations: G) -> Result<Member<M, L, G>> {
        let state = setup.before(generations.live());
        let machine = M::load(&*state)?;
        proposing::reconcile(&log, machine.position())?;
        let applied = machine.position().index;
        let core = Core::new(setup.id, setup.incarnation, applied, setup.seed, setup.now, log)?;
        Ok(Member {
            core,
            machine,
            generations,
            state,
            setup,
            waiting: BTreeMap::new(),
            reads: WaitingReads::default(),
            wanted: None,
            leaving: None,
            offers: Offers::default(),
            last_offer: setup.seed,
            arriving: None,
            outputs: Outputs::default(),
            published: Status::default(),
            fresh: Freshness::default(),
            unflushed: 0,
            flushing: false,
            flushed: 0,
            trim_index: 0,
            churn: Churn::default(),
            spill: SpillWriter::default(),
            clock: GroupClock::new(setup.now, setup.day),
        })
    }

    /// One tick of the clock.
    pub fn tick(&mut self, now: u64) {
        self.core.tick(now);
        self.spill.seal_if_idle(now);
        if let Some(wanted) = self.machine.wanted() {
            self.wanted = Some(wanted);
        }
        self.steer(now);
    }

    /// A message of another member.
    pub fn step(&mut self, now: u64, message: Message) {
        if message.get_msg_type() != MessageType::MsgSnapshot {
            self.core.step(now, message);
            return;
        }
        // Raft gets it once the rows are here. Until then it counts as the heartbeat of its leader.
        let mut heartbeat = Message::default();
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        (heartbeat.from, heartbeat.to, heartbeat.term) = (message.from, message.to, message.term);
        self.core.step(now, heartbeat);
        self.begin_fetch(now, message);
    }

    /// The member `from` had committed as much when it sent what was just received.
    pub fn hear_commit(&mut self, now: u64, from: u64, commit: u64) {
        // What was sent with entries may come later than what was sent behind it.
        let is_old = self.fresh.heard.is_some_and(|(known, _)| commit < known);
        if self.core.status().leader == from && !is_old {
            self.fresh.heard = Some((commit, now));
        }
    }

    /// When this member was last known to have applied everything that its leader had committed.
    pub fn fresh_at(&self) -> Option<u64> {
        self.fresh.at
    }

    /// What the topology wants of this group.
    pub fn want(&mut self, wanted: DesiredMembership) {
        self.wanted = Some(wanted);
    }

    /// This node is about to stop: it hands over what it can. [`Member::has_left`] says when that is done.
    pub fn leave(&mut self, now: u64) {
        self.leaving.get_or_insert(self.core.status().leader == self.core.id());
        self.steer(now);
    }

    /// True if nobody would miss this member more than any other. One that leads is missed as long as there is somebody
    /// to lead instead; one that led, until it knows who leads now and what became of its entries. And without any
    /// voter, old or new, a joint configuration may never be left.
    pub fn has_left(&self, now: u64) -> bool {
        let leader = self.core.status().leader;
        if leader == self.core.id() {
            let current = self.core.current(now);
            return !current
                .peers
                .iter()
                .any(|(id, peer)| *id != current.leader_id && peer.active && peer.caught_up);
        }
        let led = self.leaving == Some(true);
        let settled = leader != 0 && self.waiting.is_empty();
        (settled || !led) && self.core.membership().voters_outgoing.is_empty()
    }

    /// A message to `peer` was lost.
    pub fn unreachable(&mut self, peer: u64) {
        self.core.node.report_unreachable(peer);
    }

    /// `peer` pulls from the snapshot `id` that this member offered.
    pub fn snapshot_used(&mut self, now: u64, id: u64, peer: u64) {
        self.offers.used(id, peer, now);
    }

    /// A fetch came to its end: a finished generation, or none if it failed.
    pub fn fetched(&mut self, id: u64, built: Option<G::Builder>) {
        // If it failed, the leader names another one when it finds that this one was not taken.
        if let (Some(arriving), Some(built)) =
            (self.arriving.take_if(|arriving| arriving.name.id == id), built)
        {
            self.arriving = Some(Arriving { built: Some(built), ..arriving });
        }
    }

    /// Does what Raft asks for until it asks for nothing. Errors: the disk's, an entry that cannot be applied, or
    /// `Corrupt` if this member has forgotten what it had acknowledged; the member must not be used again.
    pub fn run(&mut self, now: u64, host: &mut dyn Host) -> Result<Outputs<M::Reply, G::Builder>> {
        if let Some(fault) = self.core.fault() {
            return Err(fault.clone());
        }
        self.hand_snapshot_to_raft(now);
        self.reads.ask(now, &mut self.core);
        self.offer_if_asked(now)?;
        loop {
            self.publish(host);
            let Some(ready) = self.core.ready() else { break };
            self.publish(host);
            self.handle(now, ready, host)?;
            self.reads.ask(now, &mut self.core);
        }
        // What Raft did not take at once it does not want.
        self.arriving.take_if(|arriving| arriving.built.is_some() && self.published.leader != 0);
        let mut outputs = std::mem::take(&mut self.outputs);
        let leads = self.core.status().leader == self.core.id();
        outputs.reads.extend(self.reads.take_answered(leads, self.machine.position().index));
        if self.fresh.heard.is_some_and(|(commit, _)| commit <= self.machine.position().index) {
            self.fresh.at = self.fresh.heard.map(|(_, at)| at);
        }
        if self.published.lease > now {
            // It leads: nobody else has committed anything.
            self.fresh = Freshness { at: Some(now), heard: None };
        }
        if self.unflushed >= self.setup.flush_bytes && !self.flushing {
            self.flushing = true;
            self.unflushed = 0;
            outputs.flush = Some(Flush { state: self.state.clone(), index: self.machine.position().index });
        }
        Ok(outputs)
    }

    /// The state is in tables up to `index`: cuts the log. Errors: the disk's; the member must not be used again.
    pub fn flushed(&mut self, now: u64, index: u64) -> Result<()> {
        self.flushing = false;
        // Others may still need what is behind them, and the next leader may have others that do.
        let alone = self.core.is_only_member();
        let log = self.core.log();
        let is_long = log.size_bytes() > self.setup.keep_bytes
            || index.saturating_sub(log.truncated().0) > MOST_ENTRIES;
        let kept = if alone || is_long {
            index
        } else {
            index.min(self.flushed.max(self.trim_index)).min(self.core.lowest_needed(now).saturating_sub(1))
        };
        self.flushed = index;
        self.core.cut(kept)
    }

    /// How many bytes the log has. Where it takes the room that commands need, the state is flushed although little was written, so
    /// that the log can be cut. Errors: the disk's; the member must not be used again.
    pub fn look_at_log(&mut self, free: Option<u64>, reserve: u64) -> Result<u64> {
        let bytes = self.core.log().size_bytes();
        self.setup.keep_bytes = log_to_keep(free, reserve);
        if is_log_in_the_way(free, reserve, bytes) {
            self.unflushed = self.setup.flush_bytes;
        }
        self.core.log_mut().seal_if_idle()?;
        Ok(bytes)
    }

    /// Flushes the state and then cuts the log up to the last applied entry, except for entries that an active
    /// follower still needs. Values can be garbage-collected only after the log has released their segments.
    pub(super) fn trim_log(&mut self) {
        self.trim_index = self.machine.position().index;
        self.unflushed = self.setup.flush_bytes;
    }

    /// The changes applied since the previous call.
    pub(super) fn take_churn(&mut self) -> Churn {
        std::mem::take(&mut self.churn)
    }

    /// The number of files of computed values that have been handed to value-log GC.
    pub(super) fn sealed_spill_files(&self) -> u64 {
        self.spill.sealed_files()
    }

    /// Values were written anew: rows that still name the old places name the new ones from here on. Errors: those of the state; the
    /// member must not be used again.
    pub fn relocate(&mut self, relocations: &[Relocation]) -> Result<()> {
        relocation_batch(&*self.state, relocations)
            .and_then(|rows| self.state.write(&rows))
            .map_err(|error| self.cause(error))
    }

    /// A flush of `state` failed with `error`. Errors: that one, unless another state has taken its place: then it matters to nobody.
    pub fn not_flushed(&mut self, state: &Weak<dyn State>, error: Error) -> Result<()> {
        if std::ptr::addr_eq(state.as_ptr(), Arc::as_ptr(&self.state)) {
            return Err(self.cause(error));
        }
        self.flushing = false;
        Ok(())
    }

    /// What latched the state, where somebody else met it first.
    fn cause(&self, error: Error) -> Error {
        self.state.failure().filter(|failure| failure.code() == ErrorCode::Corrupt).unwrap_or(error)
    }

    /// True if nobody waits for an entry of this member.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.reads.is_empty()
    }

    /// How many of its own entries wait for a majority.
    pub fn uncommitted(&self) -> usize {
        self.waiting.len()
    }

    /// Whether commands are to be given to [`Member::propose`] now, where `most` entries may wait for a majority at a time.
    /// Who does not lead refuses them at once, whatever became of its own entries: they need not wait for that. Who begins to lead first
    /// applies what others had committed.
    pub fn takes_commands(&self, most: usize) -> bool {
        !self.core.leads() || self.waiting.len() < most && self.core.has_caught_up()
    }

    /// What others must know of it now.
    pub fn status(&self) -> Status {
        self.core.status()
    }

    /// Raft's core, for its facts.
    pub fn core(&self) -> &Core<L> {
        &self.core
    }

    /// The machine, for what it publishes.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// The live generation.
    pub fn state(&self) -> Arc<dyn State> {
        self.state.clone()
    }

    /// Gives log and generations back, to close them. A state that cannot be written says so again when it is closed.
    pub fn into_stores(self) -> (L, G) {
        let _ = self.state.flush();
        (self.core.into_log(), self.generations)
    }

    fn publish(&mut self, host: &mut dyn Host) {
        let status = self.core.status();
        if status != self.published {
            self.published = status;
            host.publish(&status);
        }
    }

    fn handle(&mut self, now: u64, mut ready: Ready, host: &mut dyn Host) -> Result<()> {
        for (number, index) in std::mem::take(&mut ready.confirmed) {
            self.reads.confirm(number, index);
        }
        self.send(now, std::mem::take(&mut ready.before), host);
        let installed = ready.snapshot.take().map(|snapshot| self.install(&snapshot)).transpose()?;
        let written = self.core.write(ready)?;
        if let Some(at) = installed {
            self.core.applied(now, at.index, at.term);
        }
        self.publish(host);
        self.send(now, written.messages, host);
        for entry in written.committed {
            self.apply(now, &entry, host).map_err(|error| self.cause(error))?;
        }
        Ok(())
    }

    fn send(&mut self, now: u64, messages: Vec<Message>, host: &mut dyn Host) {
        for message in &messages {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.offers.sent(message.to, now);
            }
        }
        if !messages.is_empty() {
            host.send(messages);
        }
    }

    /// Reconciles the configuration with what is wanted, one step at a time.
    fn steer(&mut self, now: u64) {
        for peer in self.offers.expire_sent(now) {
            self.core.node.report_snapshot(peer, SnapshotStatus::Failure);
        }
        if !self.core.may_change() {
            return;
        }
        let current = self.core.current(now);
        let everybody = || DesiredMembership {
            members: current.peers.keys().copied().collect(),
            ..DesiredMembership::default()
        };
        let wanted = self.wanted.clone().unwrap_or_else(everybody);
        if let Some(change) = next_change(&wanted, &current, self.leaving.is_some()) {
            log::info!("membership change: {change}");
            self.core.change(&change);
        }
    }

    fn apply(&mut self, now: u64, entry: &Entry, host: &mut dyn Host) -> Result<()> {
        let at = Position { index: entry.index, term: entry.term };
        let applied = match entry.get_entry_type() {
            EntryType::EntryNormal => {
                let payload =
                    Payload { bytes: entry.data.clone(), place: self.core.log().data_pointer(entry.index) };
                self.machine.apply(&*self.state, at, &payload)?
            }
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                self.change_membership(entry)?;
                self.machine.apply(&*self.state, at, &Payload::default())?
            }
        };
        let rows = if let Effect::Write(batch) = &applied.effect { batch.changes.len() } else { 0 };
        // A pipeline is one request with one reply.
        let commands = rows.max(applied.replies.len()) as u64;
        self.unflushed += REPLAY_COMMAND * commands + (entry.data.len() as u64 + applied.work) / REPLAY_BYTES;
        if applied.shifts {
            host.shift();
        }
        match applied.effect {
            Effect::Write(mut batch) => {
                let spilled = self.spill.spill(now, self.state.value_log(), &mut batch)?;
                self.outputs.spilled_bytes += spilled;
                self.unflushed += if spilled > 0 { REPLAY_SPILL } else { 0 };
                self.churn.record(entry.data.len() + spilled as usize, &batch);
                self.state.write_owned(batch)?;
                self.core.applied(now, entry.index, entry.term);
            }
            Effect::Replace(rows) => {
                self.spill.seal();
                self.state = self.setup.before(self.generations.replace(&rows, self.core.log_mut())?);
                self.core.applied(now, entry.index, entry.term);
                // A new generation is in tables when it goes live: the log can give its space back, up to here.
                self.core.cut(entry.index.min(self.core.lowest_needed(now).saturating_sub(1)))?;
                self.unflushed = 0;
            }
        }
        if let Some(DigestOrder { id, members }) = applied.digest
            && members.contains(&self.core.id())
        {
            let (view, state) = (self.state.view()?, self.state.clone());
            self.outputs.looks.push(Look { id, index: at.index, view, state });
        }
        if ![0, self.core.id()].contains(&self.published.leader) {
            self.clock.follow(now, self.machine.clock());
        }
        self.outputs.frees |= applied.frees;
        self.outputs.entries += 1;
        self.outputs.commands += applied.replies.len() as u64;
        if let Some(tickets) = self.waiting.remove(&(at.index, at.term)) {
            let replies = tickets.into_iter().zip(applied.replies.into_iter().map(Ok));
            self.outputs.replies.extend(replies.filter(|(ticket, _)| *ticket != NOBODY));
        }
        self.answer_lost(at);
        Ok(())
    }

    fn change_membership(&mut self, entry: &Entry) -> Result<()> {
        let (change, incarnation) = decode_change(entry)?;
        self.core.change_membership(&change, incarnation, entry.index)
    }

    /// Answers those whose entries are gone for good now that the entry `at` is committed: of this index, but another
    /// term; or behind it, but of an earlier term, because terms never fall along a log. Nothing of them was written.
    fn answer_lost(&mut self, at: Position) {
        let lost = |index: u64, term: u64| index <= at.index || term < at.term;
        if !self.waiting.keys().any(|(index, term)| lost(*index, *term)) {
            return;
        }
        let error = Error::new(
            ErrorCode::NotLeader,
            "the leader changed before the write was committed; nothing was written",
        );
        self.waiting.retain(|(index, term), tickets| {
            let stays = !lost(*index, *term);
            if !stays {
                let tickets = named(std::mem::take(tickets));
                self.outputs.replies.extend(tickets.map(|ticket| (ticket, Err(error.clone()))));
            }
            stays
        });
    }
}

/// The tickets of callers.
fn named(tickets: Vec<Ticket>) -> impl Iterator<Item = Ticket> {
    tickets.into_iter().filter(|ticket| *ticket != NOBODY)
}

#[cfg(test)]
mod tests;
