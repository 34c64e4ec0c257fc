//! What the replica thread and its handles share: what readers see, numbers, and why it stopped.

use super::core::{RaftRole, Status};
use super::digest::Digest;
use super::inbox::Commands;
use super::machine::Machine;
use super::snapshot::Offer;
use super::watchdog::Watchdog;
use crate::cluster::slot_migration::SlotSet;
use crate::cluster::view::SnapshotProgress;
use crate::error::{Error, ErrorCode, Result};
use crate::store::clock::now_ms;
use crate::store::state::State;
use parking_lot::{Mutex, RwLock};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

/// No number of changes of what a group serves.
pub(super) const SHIFTING: u64 = u64::MAX;
/// So many digests are remembered.
const DIGESTS: usize = 16;

/// What readers on other threads see of a running replica.
pub struct Live<M: Machine> {
    /// The live generation.
    pub state: Arc<dyn State>,
    /// What the machine published after the last applied entry.
    pub published: M::Published,
}

impl<M: Machine> Clone for Live<M> {
    fn clone(&self) -> Self {
        Live { state: self.state.clone(), published: self.published.clone() }
    }
}

/// Plain numbers of a replica, for facts and metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Numbers {
    /// `leader`, `follower`, `candidate` or `learner`; `stalled` while the replica makes no progress.
    pub role: &'static str,
    /// Raft term.
    pub term: u64,
    /// The index of the member that leads, as far as this one knows.
    pub leader: Option<u32>,
    /// The indices of those who vote.
    pub voters: Vec<u32>,
    /// The indices of the outgoing voters of a joint configuration.
    pub outgoing: Vec<u32>,
    /// The indices of those who stand by.
    pub learners: Vec<u32>,
    /// The incarnation of the group.
    pub incarnation: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Snapshots installed since it was opened.
    pub snapshots: u64,
    /// Index of the last entry of the log.
    pub last: u64,
    /// Its term.
    pub last_term: u64,
    /// The indices of the others that this member, which leads, has heard of lately.
    pub active: Vec<u32>,
    /// Keys stored.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
    /// Bytes of values that are not complete yet, or gone and not swept.
    pub loose_bytes: u64,
    /// The version counter.
    pub version: u64,
    /// The slots that the group owns.
    pub slots: SlotSet,
    /// The last migration that the group has done with as its source.
    pub migrations_done: u64,
    /// The last migration by which the group was to take slots, if it did.
    pub received: Option<u64>,
    /// True if its group does not know yet which slots are its own.
    pub awaits: bool,
    /// Log syncs since it was opened.
    pub syncs: u64,
    /// Entries applied since it was opened.
    pub entries: u64,
    /// Commands applied since it was opened.
    pub commands: u64,
    /// Commands and reads waiting in the inbox now.
    pub queue: u64,
    /// Bytes of the Raft log on disk.
    pub log_bytes: u64,
    /// Damaged values that another member gave, since it was opened.
    pub mended: u64,
    /// Damaged values that no member gave.
    pub hurt: u64,
}

/// What the thread and its handles share.
pub struct Shared<M: Machine> {
    pub(super) id: u64,
    pub(super) live: RwLock<Option<Live<M>>>,
    /// Until when this member may read its own state; see [`Status::lease`].
    pub(super) lease: AtomicU64,
    pub(super) status: RwLock<Status>,
    /// As far as the thread knows them.
    pub(super) numbers: Mutex<Numbers>,
    /// True once the thread has done everything that its log asked for at the start.
    pub(super) started: AtomicBool,
    pub(super) closing: AtomicBool,
    /// [`Machine::shifts`] as published; [`SHIFTING`] while an entry changes them.
    pub(super) shifts: AtomicU64,
    pub(super) failure: Mutex<Option<Error>>,
    pub(super) commands: Mutex<Commands<M>>,
    /// Commands and reads in the inbox.
    pub(super) waiting: AtomicU64,
    /// Bytes of commands that are not answered yet.
    pub(super) command_bytes: AtomicU64,
    /// Bytes of messages in the inbox.
    pub(super) message_bytes: AtomicU64,
    /// When this member was last known to have everything that its leader had; 0 never.
    pub(super) fresh_at: AtomicU64,
    /// By how many milliseconds the group's clock is ahead of `now_ms`, while this member leads.
    pub(super) ahead: AtomicI64,
    /// The snapshots that this member holds for others, by id.
    pub(super) snapshots: Mutex<HashMap<u64, Offer>>,
    /// The copy of a snapshot into this member: under way, or the last one.
    pub(super) copying: Mutex<Option<SnapshotProgress>>,
    /// The digests that were taken last, with the ids of their orders.
    pub(super) digests: Mutex<VecDeque<(u64, Digest)>>,
    pub(super) watchdog: Watchdog,
}

impl<M: Machine> Shared<M> {
    /// What a thread begins with.
    pub fn new(id: u64, live: Live<M>) -> Shared<M> {
        Shared {
            id,
            live: RwLock::new(Some(live)),
            lease: AtomicU64::default(),
            status: RwLock::default(),
            numbers: Mutex::default(),
            started: AtomicBool::default(),
            closing: AtomicBool::default(),
            shifts: AtomicU64::default(),
            failure: Mutex::default(),
            commands: Mutex::default(),
            waiting: AtomicU64::default(),
            command_bytes: AtomicU64::default(),
            message_bytes: AtomicU64::default(),
            fresh_at: AtomicU64::default(),
            ahead: AtomicI64::default(),
            snapshots: Mutex::default(),
            copying: Mutex::default(),
            digests: Mutex::default(),
            watchdog: Watchdog::new(),
        }
    }

    /// `Closed` or the failure, if this replica does not take requests.
    pub fn check_open(&self) -> Result<()> {
        if self.closing.load(Ordering::Acquire) { Err(self.closed_error()) } else { Ok(()) }
    }

    /// What is applied here, however old that is. Errors: `Closed`, `StorageFailure`.
    pub(super) fn applied_here(&self) -> Result<Live<M>> {
        let live = self.live.read().clone();
        // After a failure the replica thread may publish once more what it had begun.
        let has_failed = || self.closing.load(Ordering::Acquire) && self.failure().is_some();
        live.filter(|_| !has_failed()).ok_or_else(|| self.closed_error())
    }

    /// True if readers find this state, and no other that replaced it.
    fn is_live(&self, state: &Arc<dyn State>) -> bool {
        let live = self.live.read();
        live.as_ref().is_some_and(|live| Arc::ptr_eq(&live.state, state))
    }

    /// True while the node is open and readers find this state.
    pub(super) fn serves(&self, state: &Arc<dyn State>) -> bool {
        self.is_live(state) && !self.closing.load(Ordering::Relaxed)
    }

    /// True if this member may read its own state now without asking anybody.
    pub fn may_read(&self) -> bool {
        match self.lease.load(Ordering::Acquire) {
            0 => false,
            u64::MAX => true,
            until => now_ms() < until,
        }
    }

    /// True if this member may read because nobody else votes.
    pub fn reads_alone(&self) -> bool {
        self.lease.load(Ordering::Acquire) == u64::MAX
    }

    /// What is known of this member's place in its group.
    pub fn status(&self) -> Status {
        *self.status.read()
    }

    /// What changed while the member runs: a lease may end here. It begins only after readers see what was applied meanwhile.
    pub(super) fn withdraw(&self, status: &Status) {
        self.lease.fetch_min(status.lease, Ordering::AcqRel);
        *self.status.write() = *status;
    }

    /// True if this member leads.
    pub fn leads(&self) -> bool {
        self.status().role == RaftRole::Leader
    }

    /// Remembers the digest that the order `id` asked for.
    pub(super) fn note_digest(&self, id: u64, digest: Digest) {
        let mut digests = self.digests.lock();
        digests.push_back((id, digest));
        if digests.len() > DIGESTS {
            digests.pop_front();
        }
    }

    /// Why the thread stopped by itself.
    pub fn failure(&self) -> Option<Error> {
        self.failure.lock().clone()
    }

    pub(super) fn closed_error(&self) -> Error {
        self.failure()
            .map_or_else(|| Error::new(ErrorCode::Closed, "this node is closed"), |error| as_refusal(&error))
    }

    /// Nobody reads at all from here on.
    pub(super) fn stop_reads(&self) {
        self.withdraw(&Status::default());
        *self.live.write() = None;
        // Dropped outside of the lock: it may close a generation.
        let snapshots = std::mem::take(&mut *self.snapshots.lock());
        drop(snapshots);
    }

    /// `state` gave an error: stops serving. False, and nothing is done, if readers do not find that state any longer: what is wrong
    /// with it matters to nobody.
    pub(super) fn suffer(&self, state: &Arc<dyn State>, error: &Error) -> bool {
        let is_live = self.is_live(state);
        if is_live {
            self.fail(error.clone());
        }
        is_live
    }

    /// Stops serving because of `error`; the first one counts.
    pub(super) fn fail(&self, error: Error) {
        self.failure.lock().get_or_insert_with(|| {
            log::error!("fatal error, so this node stops serving: {error}");
            error
        });
        self.closing.store(true, Ordering::Release);
        self.stop_reads();
    }
}

/// What a request is told after the node stopped: the failure is the node's, whatever its kind.
pub(super) fn as_refusal(error: &Error) -> Error {
    Error::new(ErrorCode::StorageFailure, format!("this node has stopped serving: {}", error.detail()))
        .hint("check the node's log, disk and data directory")
}
