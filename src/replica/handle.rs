//! What the rest of the process holds of a running replica: a bounded inbox, reads, and numbers.

use super::command::{Reply, Request};
use super::digest::Digest;
use super::driver::{self, World};
use super::envelope::{self, Gate, MASTERS, Sender};
use super::inbox::{Inbox, Job};
use super::keyspace::{self, Keyspace, Published};
use super::machine::Machine;
use super::member::{Member, Setup};
use super::reader::Reader;
pub use super::shared::Numbers;
use super::shared::{Live, Shared};
use super::topology::TopologyMachine;
use super::transport::Wire;
use crate::cluster::membership::{DesiredMembership, index_of, raft_id};
use crate::cluster::topology::{Topology, TopologyCommand, TopologyReply};
use crate::cluster::view::SnapshotProgress;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::{DataDir, Record, Role};
use crate::store::clock::now_ms;
use crate::store::data_dir::{Stores, available_space};
use crate::store::generation::{LevelDbBuilder, LevelDbGenerations};
use crate::store::identity::random_u64;
use crate::store::log::SegmentLog;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A close waits so long for the thread to finish what it accepted.
const CLOSE_PATIENCE: Duration = Duration::from_secs(8);
/// A lone voter serves so soon after its start that whoever started it waits for it.
const POLL: Duration = Duration::from_millis(1);

/// How to open a replica.
#[derive(Clone)]
pub struct Options {
    /// Bytes of memory for rows that were read lately.
    pub cache: usize,
    /// How this member reaches the others.
    pub wire: Arc<dyn Wire>,
    /// Every read asks a majority (`--reads quorum`).
    pub quorum_reads: bool,
    /// Free bytes of the disk below which nothing is stored (`--reserve`).
    pub reserve: u64,
}

/// Who orders the writes of a group, as a member sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lead {
    /// This member.
    Here,
    /// The member with this index.
    There(u32),
    /// Nobody, as far as this member knows.
    Nobody,
}

/// A running replica of machine `M` on the stores of a folder.
pub struct Replica<M: Machine> {
    pub(super) inbox: Inbox<M, (SegmentLog, LevelDbGenerations), LevelDbBuilder>,
    pub(super) shared: Arc<Shared<M>>,
    gate: Gate,
    incarnation: u64,
    /// [`crate::store::identity::Identity::promoted_incarnation`], or 0.
    began: u64,
    /// True once the group is known to have adopted its slots.
    adopted: AtomicBool,
    quorum_reads: bool,
    folder: Mutex<Option<DataDir>>,
    path: PathBuf,
}

/// A running replica. All clones are the same one.
pub type Handle<M> = Arc<Replica<M>>;
/// A running replica of the keyspace.
pub type KeyspaceHandle = Handle<Keyspace>;
/// A running replica of the topology, on a master.
pub type TopologyHandle = Handle<TopologyMachine>;

impl<M: Machine> Replica<M> {
    /// Opens the stores of `folder` (which must have been founded) and starts the replica thread, in the run of the process
    /// with the random number `run`. Returns once the thread runs.
    pub fn open(mut folder: DataDir, options: &Options, run: u64) -> Result<Handle<M>> {
        let path = folder.path().to_owned();
        if let Some(incarnation) = folder.identity().pending_promotion {
            let detail =
                format!("the promotion of {} to incarnation {incarnation} was interrupted", path.display());
            return Err(Error::new(ErrorCode::StorageFailure, detail)
                .hint("restart this worker while a master is running"));
        }
        let Stores { log, state } = folder.open_stores(options.cache)?;
        let own = sender(&folder, run)?;
        let day = folder.bounded_wall_clock_ms();
        let setup = Setup { day, ..Setup::new(own.id, own.incarnation, random_u64()?, now_ms()) };
        let member: Member<M, _, _> =
            Member::open(setup, log, state).map_err(|error| in_folder(error, &path))?;
        let (wire, reserve, disk) = (options.wire.clone(), options.reserve, path.clone());
        let world =
            World { wire, own: own.clone(), free: Box::new(move || available_space(&disk).ok()), reserve };
        let inbox = driver::start(member, world)?;
        Ok(Arc::new(Replica {
            shared: inbox.shared.clone(),
            inbox,
            incarnation: own.incarnation,
            gate: Gate::new(own),
            began: folder.identity().promoted_incarnation.unwrap_or_default(),
            adopted: AtomicBool::default(),
            quorum_reads: options.quorum_reads,
            folder: Mutex::new(Some(folder)),
            path,
        }))
    }

    /// Blocks until the log is replayed and, for a lone voter, until it serves: nobody else can make it wait for long. One that
    /// just takes the vote from another member needs that one, whose messages it gets only once it is open.
    ///
    /// Errors: why it stopped; `NoQuorum` if the deadline passes.
    pub fn wait_ready(&self, deadline: Instant) -> Result<()> {
        loop {
            // Who starts it is told why, and not only that it stopped.
            self.shared.check_open().map_err(|error| self.shared.failure().unwrap_or(error))?;
            let is_alone = || {
                let (numbers, own) = (self.shared.numbers.lock(), index_of(self.shared.id));
                numbers.voters == [own.unwrap_or_default()] && numbers.outgoing.is_empty()
            };
            if self.shared.started.load(Ordering::Acquire) && (self.shared.may_read() || !is_alone()) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(
                    Error::new(ErrorCode::NoQuorum, "the group has no leader yet").hint("retry later")
                );
            }
            std::thread::sleep(POLL);
        }
    }

    async fn propose(&self, command: M::Command, deadline: Instant) -> Result<M::Reply> {
        let receiver = self.inbox.send(command, deadline)?;
        match tokio::time::timeout_at(deadline.into(), receiver).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) => Err(Error::new(
                ErrorCode::UnknownOutcome,
                "the replica stopped before replying; the write may have been applied",
            )),
            Err(_) => Err(Error::new(
                ErrorCode::UnknownOutcome,
                "timed out waiting for the commit; the write may have been applied",
            )
            .hint("read the key to check whether the write was applied")),
        }
    }

    /// Who orders the writes. A member whose thread is stuck cannot know.
    pub fn lead(&self) -> Lead {
        match self.shared.status().leader {
            0 => Lead::Nobody,
            _ if self.is_thread_stuck() => Lead::Nobody,
            leader if leader == self.shared.id => Lead::Here,
            leader => index_of(leader).map_or(Lead::Nobody, Lead::There),
        }
    }

    /// What is applied here, if this member may read it without asking anybody; none if it must ask.
    fn live_now(&self) -> Result<Option<Live<M>>> {
        self.shared.check_open()?;
        if !self.shared.may_read() || self.quorum_reads && !self.shared.reads_alone() {
            return Ok(None);
        }
        self.shared.applied_here().map(Some)
    }

    /// What is applied here, for whoever moves slots. Errors: `Closed`, `StorageFailure`.
    pub fn applied(&self) -> Result<Live<M>> {
        self.shared.applied_here()
    }

    /// An envelope of another member. Errors: `Conflict` for a stranger, `BadRequest`, `Overloaded`, `Closed`.
    pub fn receive(&self, envelope: &[u8]) -> Result<()> {
        let received = envelope::open(envelope, &self.gate)?;
        self.inbox.receive(received.sender.id, received.commit, received.messages, envelope.len())
    }

    /// A chunk of the snapshot `id` that this member holds for member `peer`, behind the row `after`; none only
    /// says that the snapshot is still needed. Blocks. Errors: `NotFound`, `Corrupt`, `Closed`.
    pub fn chunk(&self, id: u64, peer: u64, after: Option<&[u8]>) -> Result<Vec<u8>> {
        self.shared.check_open()?;
        self.inbox.post(Job::SnapshotUsed { id, peer });
        let Some(after) = after else { return Ok(Vec::new()) };
        let offer = self.shared.snapshots.lock().get(&id).cloned();
        let missing =
            || Error::new(ErrorCode::NotFound, format!("snapshot {id:016x} is not available on this member"));
        let offer = offer.ok_or_else(missing)?;
        // A backup is no member, and in no hurry: short chunks hold nobody up.
        let bytes = if peer == 0 { 64 << 10 } else { super::snapshot::CHUNK_BYTES };
        super::snapshot::encode(&offer, after, bytes).inspect_err(|error| {
            if matches!(error.code(), ErrorCode::Corrupt | ErrorCode::StorageFailure | ErrorCode::Internal) {
                self.shared.suffer(&offer.state, error);
            }
        })
    }

    /// Hands the lead over, if there is somebody to take it; returns when that is done or `patience` is over.
    /// Blocks.
    pub fn leave(&self, patience: Duration) {
        self.inbox.leave(patience);
    }

    /// The copy of a snapshot into this member: under way, or the last one.
    pub fn copying(&self) -> Option<SnapshotProgress> {
        *self.shared.copying.lock()
    }

    /// Whether this member is receiving a snapshot, or has not yet caught up with a leader since it was opened.
    pub fn is_catching_up(&self) -> bool {
        let never_current = self.shared.fresh_at.load(Ordering::Acquire) == 0;
        !self.shared.leads() && (never_current || self.copying().is_some_and(|copy| !copy.done))
    }

    /// How often the folder was opened, this time included; 0 once it is closed.
    pub fn starts(&self) -> u64 {
        self.folder.lock().as_ref().map_or(0, |folder| folder.identity().start_count)
    }

    /// Why the replica stopped by itself, if it did. `Corrupt` asks for exit code 5.
    pub fn failure(&self) -> Option<Error> {
        self.shared.failure()
    }

    /// Stops serving because of `error`.
    pub fn fail(&self, error: Error) {
        self.shared.fail(error);
    }

    /// Finishes what was accepted, closes the stores cleanly and gives the folder back. Blocks. Later calls get `Closed`.
    ///
    /// The folder comes back even if the replica had failed.
    pub fn close(&self) -> Result<DataDir> {
        self.shared.closing.store(true, Ordering::Release);
        self.shared.withdraw(&super::core::Status::default());
        let folder = self.folder.lock().take().ok_or_else(|| self.shared.closed_error())?;
        match self.inbox.close(CLOSE_PATIENCE)? {
            Some((log, state)) => folder.close_stores(Stores { log, state })?,
            None => log::warn!("unclean shutdown of the store: {}", self.shared.closed_error()),
        }
        Ok(folder)
    }

    /// The incarnation of the group that it belongs to.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// The data folder.
    pub fn path(&self) -> PathBuf {
        self.path.clone()
    }

    /// Counts a start again that is confirmed late: [`DataDir::bump_start_count`]. Blocks for a sync.
    pub fn count_again(&self) -> Result<Option<u64>> {
        self.folder.lock().as_mut().map_or(Ok(None), DataDir::bump_start_count)
    }

    /// Notes that a master has confirmed this start: [`DataDir::confirm_start`]. Blocks for a sync.
    pub fn confirm_start(&self) -> Result<()> {
        self.folder.lock().as_mut().map_or(Ok(()), DataDir::confirm_start)
    }

    /// The numbers that do not depend on the state machine.
    pub fn own_numbers(&self) -> Numbers {
        let (status, stalled) = (self.shared.status(), self.is_stalled());
        Numbers {
            role: if stalled { "stalled" } else { status.role.word() },
            term: status.term,
            leader: index_of(status.leader).filter(|_| !stalled),
            incarnation: self.incarnation,
            queue: self.shared.waiting.load(Ordering::Relaxed),
            ..self.shared.numbers.lock().clone()
        }
    }
}

impl<M: Machine> Drop for Replica<M> {
    /// A replica that nobody holds any longer ends as if it had been killed.
    fn drop(&mut self) {
        // Its other threads end too.
        self.shared.closing.store(true, Ordering::Release);
        if self.folder.lock().is_some() {
            let _ = self.inbox.close(CLOSE_PATIENCE);
        }
    }
}

/// Who the member of `folder` is to the others.
fn sender(folder: &DataDir, run: u64) -> Result<Sender> {
    let identity = folder.identity();
    let missing = |what: &str| {
        Error::new(
            ErrorCode::StorageFailure,
            format!("this data directory has not been assigned its {what} yet"),
        )
    };
    let index = identity.index.ok_or_else(|| missing("index"))?;
    let group = match identity.role {
        Role::Master => MASTERS,
        Role::Worker => identity.group.ok_or_else(|| missing("group"))?,
    };
    Ok(Sender {
        cluster: identity.cluster.clone().ok_or_else(|| missing("cluster"))?,
        group,
        incarnation: identity.incarnation,
        id: raft_id(index),
        starts: identity.start_count,
        run,
    })
}

fn in_folder(error: Error, path: &std::path::Path) -> Error {
    if error.code() != ErrorCode::Corrupt {
        return error;
    }
    let hint = error.hint_text().unwrap_or("restore the data directory from a backup").to_owned();
    Error::new(ErrorCode::Corrupt, format!("{}: {}", path.display(), error.detail())).hint(hint)
}

impl Replica<Keyspace> {
    /// Another member, whose own copy is damaged, asks for a row with its value. Blocks. Errors: `Conflict` for a stranger, `NotFound`,
    /// and those of the state.
    pub fn give_row(&self, envelope: &[u8]) -> Result<Vec<u8>> {
        self.shared.check_open()?;
        let row = envelope::open_question(envelope, &self.gate)?;
        let found = self.applied()?.state.record_at(row)?;
        found
            .map(Record::into_row)
            .ok_or_else(|| Error::new(ErrorCode::NotFound, "this member does not have the requested row"))
    }

    /// Hands a command to the replica and waits for its reply.
    ///
    /// Errors: `Overloaded` (inbox full), `DiskFull`, `NoQuorum`, `Moved` (this member does not lead), `Closed`,
    /// `StorageFailure`, `Frozen` (a promoted group does not know its slots yet): certainly not written. `UnknownOutcome`: it may
    /// have been written; also when the deadline passes first.
    pub async fn submit(&self, request: Request, deadline: Instant) -> Result<Reply> {
        if request.command.is_of_client() && self.awaits()? {
            return Err(keyspace::awaiting());
        }
        self.propose(request, deadline).await
    }

    /// True if the incarnation that began with this member has not adopted its slots: it serves nobody until it has, and from
    /// then on this does not change. Errors: `Closed`, `StorageFailure`.
    pub fn awaits(&self) -> Result<bool> {
        if self.began == 0 || self.adopted.load(Ordering::Acquire) {
            return Ok(false);
        }
        let awaits = self.applied()?.published.migrations.awaits(self.began);
        self.adopted.store(!awaits, Ordering::Release);
        Ok(awaits)
    }

    /// The incarnation that began with this member; 0: none did.
    pub fn began(&self) -> u64 {
        self.began
    }

    /// True while this member may read what is applied here without asking anybody: then that is everything that those who led
    /// before it have proposed.
    pub fn may_read(&self) -> bool {
        self.shared.may_read()
    }

    /// The group's clock now, on the member that leads, in milliseconds. Errors: `Closed`, `StorageFailure`.
    pub fn clock(&self) -> Result<u64> {
        let ahead = self.shared.ahead.load(Ordering::Acquire);
        Ok(now_ms().saturating_add_signed(ahead).max(self.applied()?.published.counters.clock))
    }

    /// The Raft term.
    pub fn term(&self) -> u64 {
        self.shared.status().term
    }

    /// A right to read linearizably, now; none if a majority must be asked first. Errors: `Closed`, `StorageFailure`.
    pub fn reader(&self) -> Result<Option<Reader>> {
        Ok(self.live_now()?.map(|live| self.read(live)))
    }

    /// A right to read linearizably once a majority has confirmed that this member leads. Errors: `Moved`,
    /// `NoQuorum`, `Overloaded`, `Closed`, `StorageFailure`.
    pub async fn reader_confirmed(&self, deadline: Instant) -> Result<Reader> {
        let receiver = self.inbox.confirm_read()?;
        let late = |_| {
            Error::new(ErrorCode::NoQuorum, "no quorum: a majority of the group did not reply in time")
                .hint("run catstore status to see which members are down and how to restart them")
        };
        let right = tokio::time::timeout_at(deadline.into(), receiver).await.map_err(late)?;
        right.map_err(|_| self.shared.closed_error())??;
        Ok(self.read(self.applied()?))
    }

    /// A right to read what is applied here, and how many milliseconds that may lag behind the leader, not counting the
    /// way of its last message; none if nobody can tell.
    pub fn stale_reader(&self) -> Result<(Reader, Option<u64>)> {
        self.shared.check_open()?;
        // Before what is applied is looked up: that may be newer then, never older.
        let lag = match self.shared.fresh_at.load(Ordering::Acquire) {
            _ if self.shared.may_read() => Some(0),
            0 => None,
            at => Some(now_ms().saturating_sub(at)),
        };
        Ok((self.read(self.applied()?), lag))
    }

    fn read(&self, Live { state, published }: Live<Keyspace>) -> Reader {
        let awaits = published.migrations.awaits(self.began);
        Reader { state, published, shared: self.shared.clone(), awaits }
    }

    /// What the topology wants of this group.
    pub fn want(&self, wanted: DesiredMembership) {
        self.inbox.post(Job::Want(wanted));
    }

    /// The digest of the order `id`, once it is taken here.
    pub fn digest(&self, id: u64) -> Option<Digest> {
        let digests = self.shared.digests.lock();
        digests.iter().find(|(taken, _)| *taken == id).map(|(_, digest)| digest.clone())
    }

    /// Numbers for facts and metrics.
    pub fn numbers(&self) -> Numbers {
        let numbers = self.own_numbers();
        let Ok(Live { state, published }) = self.applied() else { return numbers };
        let Published { counters, slots, migrations, .. } = &published;
        Numbers {
            hurt: state.value_log().unrecoverable_count() as u64,
            keys: counters.keys,
            bytes: counters.bytes,
            loose_bytes: counters.loose_bytes,
            version: counters.version,
            slots: slots.assigned_slots(),
            migrations_done: migrations.done(),
            awaits: migrations.awaits(self.began),
            received: migrations.received(),
            ..numbers
        }
    }
}

impl Replica<TopologyMachine> {
    /// As that of the keyspace.
    pub async fn submit(&self, command: TopologyCommand, deadline: Instant) -> Result<TopologyReply> {
        self.propose(command, deadline).await
    }

    /// The topology as it is now, if this master may say so without asking; none if it must ask. Errors: `Closed`,
    /// `StorageFailure`.
    pub fn topology(&self) -> Result<Option<Arc<Topology>>> {
        Ok(self.live_now()?.map(|live| live.published))
    }

    /// The topology with everything that this master has committed, if it leads: it may show that to others before it is applied
    /// here. Blocks until it is. Errors: `Moved`, `Overloaded`, `Closed`, `StorageFailure`.
    pub fn topology_settled(&self) -> Result<Option<Arc<Topology>>> {
        let confirmed = self.inbox.confirm_read()?.blocking_recv();
        confirmed.map_err(|_| self.shared.closed_error())??;
        self.topology()
    }

    /// The topology as last applied here, however old that is. Errors: `Closed`, `StorageFailure`.
    pub fn topology_here(&self) -> Result<Arc<Topology>> {
        Ok(self.applied()?.published)
    }

    /// As that of the keyspace; keys and bytes are 0.
    pub fn numbers(&self) -> Numbers {
        self.own_numbers()
    }
}

#[cfg(test)]
mod tests;
