//! The state that the replica thread shares with other threads: the published snapshot, the lease, statistics
//! and failures.

use super::digest::Digest;
use super::inbox::Submissions;
use super::watchdog::Watchdog;
use crate::api::{Quarantine, RaftRole, SnapshotProgress};
use crate::clock::now_ms;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::machine::{Snapshot, StateMachine};
use crate::replica::raft::accounts::TimeShare;
use crate::replica::raft::core::Status;
use crate::replica::raft::handover::Health;
use crate::replica::raft::mandate::Mandate;
use crate::replica::raft::queue::QueueLimits;
use crate::replica::raft::snapshot::Offer;
use crate::store::state::State;
use parking_lot::{Mutex, RwLock};
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// The number of recent digests that are kept.
const MAX_DIGESTS: usize = 16;

/// The status and counters of a replica. Members are given as node indices, and counters start when the
/// replica is opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaStats {
    /// `None` while the replica makes no progress, or if there is none.
    pub role: Option<RaftRole>,
    /// The [number](crate::replica::raft::core::term_number) of the Raft term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<u32>,
    pub voters: Vec<u32>,
    /// The outgoing voters of a joint configuration.
    pub outgoing: Vec<u32>,
    pub learners: Vec<u32>,
    /// On a leader, the peers from which it has recently received a message.
    pub active: Vec<u32>,
    /// On a leader, those of them that apply what it sends.
    pub keeping_up: Vec<u32>,
    /// On a leader, the last index that each other voter has synced to its log.
    pub synced_by_followers: Vec<u64>,
    /// The members that this one hears from.
    pub in_contact: Vec<u32>,
    /// Whether this member has just started, and waits to hear from the others.
    pub is_on_probation: bool,
    /// Whether this member elects nobody, because its disk may be an old copy and another member is unreachable.
    pub awaits_witnesses: bool,
    pub is_disk_full: bool,
    pub health: Health,
    pub free_bytes: Option<u64>,
    /// See [`Member::snapshot_shortage`](crate::replica::raft::member::Member::snapshot_shortage).
    pub snapshot_shortage: Option<u64>,
    /// The incarnation of the group.
    pub incarnation: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The index of the last entry in the log.
    pub last_index: u64,
    /// The term of the last entry in the log.
    pub last_term: u64,
    /// Raft snapshots installed.
    pub snapshots: u64,
    /// Log syncs.
    pub syncs: u64,
    /// Entries applied.
    pub entries: u64,
    /// Requests that this member has evaluated and committed.
    pub commands: u64,
    /// Requests and reads that are currently queued.
    pub queue: u64,
    /// How the applications have recently shared this member's time as the leader.
    pub time_shares: Vec<TimeShare>,
    /// The size of the Raft log on disk.
    pub log_bytes: u64,
    /// Corrupt values that were repaired from another member.
    pub repaired: u64,
    /// Corrupt values that no member could supply.
    pub unrecoverable: u64,
}

impl ReplicaStats {
    /// Returns whether the replica leads its group, and makes progress.
    pub fn is_leader(&self) -> bool {
        self.role == Some(RaftRole::Leader)
    }
}

type SnapshotCell<M> = Mutex<Option<Arc<Snapshot<M>>>>;

/// What keeps an old snapshot for a client, and with it all values that are replaced meanwhile.
enum Holder<M: StateMachine> {
    Reply(Weak<SnapshotCell<M>>),
    /// The ID of an offer.
    Download(u64),
}

struct Hold<M: StateMachine> {
    holder: Holder<M>,
    /// The most room that the disk has had during the hold, in bytes.
    peak_room: u64,
}

/// A snapshot that may be kept for long, because it is released when the replica stops or needs the disk space.
pub struct HeldSnapshot<M: StateMachine>(Arc<SnapshotCell<M>>);

impl<M: StateMachine> HeldSnapshot<M> {
    /// Returns `None` once it has been released.
    pub fn get(&self) -> Option<Arc<Snapshot<M>>> {
        self.0.lock().clone()
    }
}

pub struct Shared<M: StateMachine> {
    pub id: u64,
    /// `None` once the replica has stopped.
    pub snapshot: RwLock<Option<Arc<Snapshot<M>>>>,
    /// See [`Status::lease`]. Extended only after `snapshot` is up to date.
    pub lease: AtomicU64,
    status: RwLock<Status>,
    /// Stored only after `snapshot` is up to date.
    pub mandate: RwLock<Option<Mandate>>,
    pub stats: Mutex<ReplicaStats>,
    /// Set once the committed part of the log has been replayed.
    pub started: AtomicBool,
    pub closing: AtomicBool,
    failure: Mutex<Option<Error>>,
    pub submissions: Mutex<Submissions<M>>,
    /// The number of reads in the job channel.
    pub queued_reads: AtomicU64,
    /// The size of the peer messages in the job channel.
    pub message_bytes: AtomicU64,
    /// The last time at which this member was caught up with its leader's commit index, or 0 if it never was.
    pub fresh_at: AtomicU64,
    /// The group clock minus [`now_ms`].
    pub clock_offset: AtomicI64,
    /// The group clock as of the last applied entry.
    pub applied_clock: AtomicU64,
    /// The Raft snapshots and backups that this member holds, by id.
    pub offers: Mutex<HashMap<u64, Offer>>,
    held: Mutex<Vec<Hold<M>>>,
    /// See [`super::handle::Replica::min_deadline`]. It is on the clock of [`now_ms`].
    pub min_deadline: AtomicU64,
    /// The incoming snapshot transfer that is in progress, or the last one that has succeeded.
    pub transfer: Mutex<Option<SnapshotProgress>>,
    /// The most recent digests, with the IDs of the instructions that requested them.
    pub digests: Mutex<VecDeque<(u64, Digest)>>,
    /// The number of digests that are being computed.
    pub running_digests: AtomicU64,
    pub watchdog: Watchdog,
    /// See [`super::handle::Replica::waited_us`].
    pub fsync_us: AtomicU64,
    pub replication_us: AtomicU64,
}

impl<M: StateMachine> Shared<M> {
    pub fn new(id: u64, snapshot: Arc<Snapshot<M>>, limits: QueueLimits) -> Shared<M> {
        Shared {
            id,
            snapshot: RwLock::new(Some(snapshot)),
            lease: AtomicU64::default(),
            status: RwLock::default(),
            mandate: RwLock::default(),
            stats: Mutex::default(),
            started: AtomicBool::default(),
            closing: AtomicBool::default(),
            failure: Mutex::default(),
            submissions: Mutex::new(Submissions::new(limits)),
            queued_reads: AtomicU64::default(),
            message_bytes: AtomicU64::default(),
            fresh_at: AtomicU64::default(),
            clock_offset: AtomicI64::default(),
            applied_clock: AtomicU64::default(),
            offers: Mutex::default(),
            held: Mutex::default(),
            min_deadline: AtomicU64::default(),
            transfer: Mutex::default(),
            digests: Mutex::default(),
            running_digests: AtomicU64::new(0),
            watchdog: Watchdog::new(),
            fsync_us: AtomicU64::default(),
            replication_us: AtomicU64::default(),
        }
    }

    /// Fails with `Closed`, `StorageFailure`, `Outdated` or `Diverged` if the replica no longer accepts requests.
    pub fn check_open(&self) -> Result<()> {
        if self.closing.load(Ordering::Acquire) { Err(self.closed_error()) } else { Ok(()) }
    }

    /// Returns the published snapshot, which may be stale.
    pub fn snapshot(&self) -> Result<Arc<Snapshot<M>>> {
        let snapshot = self.snapshot.read().clone();
        // The replica thread may still publish after another thread has reported a failure.
        if self.closing.load(Ordering::Acquire) && self.failure().is_some() {
            return Err(self.closed_error());
        }
        snapshot.ok_or_else(|| self.closed_error())
    }

    pub fn publish_snapshot(&self, snapshot: Option<Arc<Snapshot<M>>>) {
        let previous = std::mem::replace(&mut *self.snapshot.write(), snapshot);
        // Dropped outside of the lock, because dropping the last reference closes the generation.
        drop(previous);
    }

    /// Whether `state` is the generation that readers see.
    fn is_live(&self, state: &Arc<dyn State>) -> bool {
        self.snapshot.read().as_ref().is_some_and(|snapshot| Arc::ptr_eq(&snapshot.state, state))
    }

    /// Whether the replica is open and `state` is the generation that readers see.
    pub fn is_serving(&self, state: &Arc<dyn State>) -> bool {
        self.is_live(state) && !self.closing.load(Ordering::Relaxed)
    }

    pub fn has_lease(&self) -> bool {
        match self.lease.load(Ordering::Acquire) {
            0 => false,
            u64::MAX => true,
            until => now_ms() < until,
        }
    }

    /// Whether this member holds an unlimited lease because it is the only voter.
    pub fn is_sole_leader(&self) -> bool {
        self.lease.load(Ordering::Acquire) == u64::MAX
    }

    pub fn status(&self) -> Status {
        *self.status.read()
    }

    /// Publishes a status during a round. This can shorten the lease and withdraw the mandate, but grants neither.
    pub fn publish_status(&self, status: &Status) {
        self.lease.fetch_min(status.lease, Ordering::AcqRel);
        self.mandate.write().take_if(|mandate| !status.upholds(mandate));
        *self.status.write() = *status;
    }

    pub fn is_leader(&self) -> bool {
        self.status().role == RaftRole::Leader
    }

    pub fn record_digest(&self, id: u64, digest: Digest) {
        let mut digests = self.digests.lock();
        digests.push_back((id, digest));
        if digests.len() > MAX_DIGESTS {
            digests.pop_front();
        }
    }

    pub fn failure(&self) -> Option<Error> {
        self.failure.lock().clone()
    }

    /// The error for requests to a replica that has stopped.
    pub fn closed_error(&self) -> Error {
        let Some(failure) = self.failure() else {
            return Error::new(ErrorCode::Closed, "this node is closed");
        };
        // Whoever meets it first, such as the thread that starts the node, must be able to act on a quarantine.
        if Quarantine::of(&failure).is_some() {
            return failure;
        }
        Error::new(ErrorCode::StorageFailure, format!("this node has stopped serving: {}", failure.detail()))
            .hint("check the node's log, disk and data directory")
    }

    /// Revokes the lease and releases all views.
    pub fn stop_reads(&self) {
        self.publish_status(&Status::default());
        self.publish_snapshot(None);
        let offers = std::mem::take(&mut *self.offers.lock());
        drop(offers);
        self.release_holds(|_| true);
    }

    /// Releases the snapshots that clients hold if the disk has lost half of the `room` that it had during
    /// their hold, or in any case if `is_urgent` is set. They thus give way long before a write fails.
    /// Returns their number.
    pub fn release_costly_holds(&self, room: u64, is_urgent: bool) -> usize {
        self.release_holds(|peak_room| {
            *peak_room = room.max(*peak_room);
            is_urgent || room < *peak_room / 2
        })
    }

    fn release_holds(&self, mut must_release: impl FnMut(&mut u64) -> bool) -> usize {
        let ended: Vec<_> =
            self.held.lock().extract_if(.., |hold| must_release(&mut hold.peak_room)).collect();
        let mut released = 0;
        // They are dropped outside of the locks, because that may close a generation.
        for Hold { holder, .. } in ended {
            let was_held = match holder {
                Holder::Reply(cell) => cell.upgrade().and_then(|cell| cell.lock().take()).is_some(),
                Holder::Download(id) => {
                    let offer = self.offers.lock().remove(&id);
                    offer.is_some()
                }
            };
            released += usize::from(was_held);
        }
        released
    }

    /// Marks the offer `id` as one that a client holds.
    pub fn hold_download(&self, id: u64) {
        let offered: Vec<u64> = self.offers.lock().keys().copied().collect();
        let mut held = self.held.lock();
        held.retain(|hold| !matches!(hold.holder, Holder::Download(id) if !offered.contains(&id)));
        held.push(Hold { holder: Holder::Download(id), peak_room: 0 });
    }

    pub fn hold(&self, snapshot: &Arc<Snapshot<M>>) -> Result<HeldSnapshot<M>> {
        let cell = Arc::new(Mutex::new(Some(Arc::clone(snapshot))));
        let mut held = self.held.lock();
        // Checked under the lock, because a snapshot that was added after closing would never be released.
        self.check_open()?;
        held.retain(|hold| !matches!(&hold.holder, Holder::Reply(cell) if cell.strong_count() == 0));
        held.push(Hold { holder: Holder::Reply(Arc::downgrade(&cell)), peak_room: 0 });
        Ok(HeldSnapshot(cell))
    }

    /// Stops serving because of an error in `state`, unless that generation has been replaced. Returns whether
    /// the generation was still live.
    pub fn fail_if_live(&self, state: &Arc<dyn State>, error: &Error) -> bool {
        let is_live = self.is_live(state);
        if is_live {
            self.fail(error.clone());
        }
        is_live
    }

    /// Stops serving. Only the first error is kept.
    pub fn fail(&self, error: Error) {
        self.failure.lock().get_or_insert_with(|| {
            // The node reports a quarantine, and what follows from it.
            if Quarantine::of(&error).is_none() {
                log::error!("this node has stopped serving after a fatal error: {error}");
            }
            error
        });
        self.closing.store(true, Ordering::Release);
        self.stop_reads();
    }
}
