//! The thread-safe handle to a running replica.

use super::digest::Digest;
use super::driver::{self, Dependencies};
use super::inbox::{Inbox, Job, Link, LogReader, Responded};
use super::shared::{HeldSnapshot, ReplicaStats, Shared};
use super::transport::PeerTransport;
use crate::api::{NodeEntry, NodeKind, SnapshotProgress};
use crate::backoff::Backoff;
use crate::clock::{self, Instant, now_ms};
use crate::cluster::membership::{DesiredMembership, index_of, raft_id};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::machine::{Snapshot, StateMachine};
use crate::replica::raft::core::{ACTIVE_MS, Status, term_number};
use crate::replica::raft::envelope::{self, MASTERS, Run, Sender};
use crate::replica::raft::history::HistoryLimits;
use crate::replica::raft::mandate::{Mandate, TermAnswer};
use crate::replica::raft::member::Member;
use crate::replica::raft::outputs::{MemberConfig, Probation};
use crate::replica::raft::queue::overloaded;
use crate::replica::raft::snapshot::{self, Offer, SnapshotName};
use crate::store::data_dir::{DataDir, Stores, available_space, clear_suspect, quarantine};
use crate::store::generation::{LevelDbBuilder, LevelDbGenerations};
use crate::store::log::{LogRead, SegmentLog};
use crate::store::record::Record;
use crate::system::random_u64;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;
use tokio::sync::oneshot::Receiver;
use tokio::sync::oneshot::error::RecvError;

/// How long closing waits for the replica thread to finish its work. A node that is stopping exits sooner, which is as
/// safe as a crash.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(8);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A backup is rejected while this many backups and Raft snapshots are held.
const MAX_OFFERS: usize = 8;
/// A chunk of a snapshot ends after this time, however little the disk has delivered.
const MAX_CHUNK_TIME: Duration = Duration::from_secs(1);

/// The settings for opening a replica.
#[derive(Clone)]
pub struct ReplicaOptions {
    /// The size of the row cache, in bytes.
    pub cache: usize,
    /// The transport used to reach the other members.
    pub transport: Arc<dyn PeerTransport>,
    /// Whether every read is confirmed by a quorum, even under the lease.
    pub quorum_reads: bool,
    /// Writes are rejected when fewer bytes are free on the disk (`--reserve`).
    pub reserve: u64,
    /// How much of the log is retained for watchers.
    pub history: HistoryLimits,
}

/// The leader of a group, as known to one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leader {
    /// This member.
    Local,
    /// The member with this node index.
    Remote(u32),
    /// No leader is known.
    Unknown,
}

/// A running replica of state machine `M`, stored in a data directory.
///
/// Every fallible method returns `Closed` after [`Replica::close`], and `StorageFailure` after the replica
/// has failed.
pub struct Replica<M: StateMachine> {
    inbox: Inbox<M, (SegmentLog, LevelDbGenerations), LevelDbBuilder>,
    shared: Arc<Shared<M>>,
    sender: Sender,
    promoted_incarnation: u64,
    quorum_reads: bool,
    /// `None` once the replica is closed.
    data_dir: Mutex<Option<DataDir>>,
    path: PathBuf,
}

impl<M: StateMachine> Replica<M> {
    /// Opens the stores of a bootstrapped data directory and starts the replica thread. `run_id` is a random
    /// number that identifies this process.
    ///
    /// # Errors
    ///
    /// Returns `Corrupt` if the log and the state do not match, and any error from opening the stores.
    pub fn open(
        mut data_dir: DataDir,
        options: &ReplicaOptions,
        config: M::Config,
        run_id: u64,
        probation: Probation,
    ) -> Result<Arc<Replica<M>>> {
        let path = data_dir.path().to_owned();
        if let Some(incarnation) = data_dir.identity().pending_promotion {
            let detail =
                format!("the promotion of {} to incarnation {incarnation} was interrupted", path.display());
            return Err(Error::new(ErrorCode::StorageFailure, detail)
                .hint("restart this worker while a master is running"));
        }
        let Stores { log, state } = data_dir.open_stores(options.cache)?;
        let sender = sender_of(&data_dir)?;
        let member_config = MemberConfig {
            wall_clock: data_dir.bounded_wall_clock_ms(),
            quorum_reads: options.quorum_reads,
            history: options.history,
            run: Run { starts: data_dir.identity().start_count, id: run_id },
            probation,
            ..MemberConfig::new(sender.id, sender.incarnation, random_u64()?, now_ms())
        };
        let mut member =
            Member::open(member_config, config, log, state).map_err(|error| with_path(error, &path))?;
        if data_dir.is_suspect() {
            member.suspect();
        }
        let disk = path.clone();
        let suspect = path.clone();
        let directory = path.clone();
        let environment = Dependencies {
            transport: options.transport.clone(),
            sender: sender.clone(),
            free_space: Box::new(move || available_space(&disk).ok()),
            reserve: options.reserve,
            quarantine: Box::new(move |reason| quarantine(&directory, reason)),
            clear_suspect: Box::new(move || clear_suspect(&suspect)),
        };
        let inbox = driver::start(member, environment)?;
        Ok(Arc::new(Replica {
            shared: inbox.shared.clone(),
            inbox,
            sender,
            promoted_incarnation: data_dir.identity().promoted_incarnation.unwrap_or_default(),
            quorum_reads: options.quorum_reads,
            data_dir: Mutex::new(Some(data_dir)),
            path,
        }))
    }

    /// Blocks until the log is replayed and, if this member is the only voter, until it can serve requests. With
    /// other members, that depends on messages from peers, which arrive only after this call has returned.
    ///
    /// # Errors
    ///
    /// Returns the error that stopped the replica, or `NoQuorum` if the deadline passes. It is extended for as long as
    /// entries are being applied, which a cold disk makes slow.
    pub fn wait_ready(&self, deadline: Instant) -> Result<()> {
        let patience = deadline.remaining();
        let mut backoff = Backoff::up_to(READY_POLL_INTERVAL).within(patience);
        let mut applied = 0;
        loop {
            let previous = std::mem::replace(&mut applied, self.shared.stats.lock().applied);
            if applied > previous {
                backoff = backoff.within(patience);
            }
            self.shared.check_open().map_err(|error| self.shared.failure().unwrap_or(error))?;
            let is_sole_voter = || {
                let stats = self.shared.stats.lock();
                let own = index_of(self.shared.id);
                stats.voters == [own.unwrap_or_default()]
                    && stats.outgoing.is_empty()
                    && !stats.is_on_probation
            };
            if self.shared.started.load(Ordering::Acquire) && (self.has_lease() || !is_sole_voter()) {
                return Ok(());
            }
            if !backoff.sleep() {
                return Err(
                    Error::new(ErrorCode::NoQuorum, "the group has no leader yet").hint("retry later")
                );
            }
        }
    }

    /// Evaluates a request and returns its response once its effects are committed and published. Dropping
    /// the future cancels a request that is still queued. The deadline is extended to [`Replica::min_deadline`].
    ///
    /// # Errors
    ///
    /// Returns `UnknownOutcome` if the request may have taken effect. Any other error means that nothing was
    /// written: `NotLeader`, `Overloaded`, `DeadlineExceeded`, `NoQuorum`, `DiskFull` or `RequestTooLarge`.
    pub async fn submit(
        &self,
        request: impl Into<Arc<M::Request>>,
        deadline: Instant,
    ) -> Result<M::Response> {
        let mut submission = self.enqueue(request.into(), deadline, None).await?;
        self.response_to(&mut submission).await
    }

    /// Like [`Replica::submit`], but returns once the request is queued. The receiver gets the replica's term
    /// as soon as the request has been evaluated completely and proposed, and is closed if that does not
    /// happen before the response.
    ///
    /// A request that names this `term` takes effect after the earlier request, and never without it.
    ///
    /// # Errors
    ///
    /// Returns `Overloaded` if the queue is full. Nothing was written.
    pub async fn begin(
        &self,
        request: Arc<M::Request>,
        term: Option<u64>,
        deadline: Instant,
    ) -> Result<(Submission<M>, Receiver<u64>)> {
        let (on_proposal, proposal) = tokio::sync::oneshot::channel();
        let submission = self.enqueue(request, deadline, Some(Link { term, on_proposal })).await?;
        Ok((submission, proposal))
    }

    async fn enqueue(
        &self,
        request: Arc<M::Request>,
        deadline: Instant,
        link: Option<Link>,
    ) -> Result<Submission<M>> {
        let (response, doorbell) = self.inbox.submit_quietly(request, deadline, link)?;
        let submission = Submission { response, deadline };
        if let Some(_doorbell) = doorbell {
            // The other connections that are ready on this thread submit their requests first, so that all of them
            // share one wake-up and one entry.
            tokio::task::yield_now().await;
        }
        Ok(submission)
    }

    /// Waits for the response to a request of [`Replica::begin`]. Cancel safe, but it must not be called
    /// again once it has returned.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Replica::submit`].
    pub async fn response_to(&self, submission: &mut Submission<M>) -> Result<M::Response> {
        write_result(self.answer(&mut submission.response, submission.deadline).await)
    }

    /// Returns the time before which no request should time out, if the leader is busy with a long transaction,
    /// has just finished one, or commits slowly.
    pub fn min_deadline(&self) -> Option<Instant> {
        let remaining = self.shared.min_deadline.load(Ordering::Acquire).saturating_sub(now_ms());
        (remaining > 0).then(|| Instant::now() + Duration::from_millis(remaining))
    }

    /// Returns the total time for which the replica thread has waited for fsyncs, and for followers to confirm entries.
    pub fn waited_us(&self) -> [u64; 2] {
        [&self.shared.fsync_us, &self.shared.replication_us].map(|total| total.load(Ordering::Relaxed))
    }

    /// Waits for an answer of the replica thread until `deadline`, or until [`Replica::min_deadline`] if that is later.
    async fn answer<T>(
        &self,
        receiver: &mut Receiver<T>,
        mut deadline: Instant,
    ) -> Option<Result<T, RecvError>> {
        loop {
            if let Ok(received) = clock::timeout_at(deadline, &mut *receiver).await {
                return Some(received);
            }
            deadline = self.min_deadline()?;
        }
    }

    /// Like [`Replica::answer`], for threads without an async runtime.
    fn answer_blocking<T>(
        &self,
        mut receiver: Receiver<T>,
        mut deadline: Instant,
    ) -> Option<Result<T, RecvError>> {
        loop {
            if let Some(received) = block_until(&mut receiver, deadline) {
                return Some(received);
            }
            deadline = self.min_deadline()?;
        }
    }

    fn wait_for_write(&self, receiver: Responded<M>, deadline: Instant) -> Result<M::Response> {
        write_result(self.answer_blocking(receiver, deadline))
    }

    /// Like [`Replica::submit`], for threads without an async runtime.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Replica::submit`].
    pub fn submit_blocking(&self, request: M::Request, deadline: Instant) -> Result<M::Response> {
        self.wait_for_write(self.inbox.submit(request, deadline)?, deadline)
    }

    /// Submits all requests before waiting for any of them, so that they can share a log entry. Returns the result
    /// of each request, in order. The possible errors are those of [`Replica::submit`].
    pub fn submit_all_blocking(
        &self,
        requests: impl IntoIterator<Item = M::Request>,
        deadline: Instant,
    ) -> Vec<Result<M::Response>> {
        let pending: Vec<_> =
            requests.into_iter().map(|request| self.inbox.submit(request, deadline)).collect();
        pending.into_iter().map(|receiver| self.wait_for_write(receiver?, deadline)).collect()
    }

    /// Returns whether a snapshot that is taken after this call is current, without asking another member. That holds
    /// for a sole voter, and under the lease if the operator trusts the clocks.
    pub fn may_read_alone(&self) -> bool {
        if self.quorum_reads { self.shared.is_sole_leader() } else { self.shared.has_lease() }
    }

    /// Returns this leader's mandate. A snapshot that is taken after a quorum has confirmed it is current.
    pub fn mandate(&self) -> Option<Mandate> {
        self.shared.check_open().ok()?;
        self.shared.mandate.read().clone()
    }

    /// Returns this member's term, unless that must not confirm a read. Never waits for the replica thread.
    pub fn term_answer(&self) -> Option<TermAnswer> {
        self.shared.check_open().ok()?;
        self.shared.status().answer(self.shared.id)
    }

    /// Returns a snapshot for a linearizable read. Unless this member [may read alone](Replica::may_read_alone), it
    /// first waits for a round of heartbeats.
    ///
    /// # Errors
    ///
    /// Returns `NotLeader` or `Overloaded` if the read is rejected, or `NoQuorum` if the deadline passes.
    pub async fn confirmed_snapshot(&self, deadline: Instant) -> Result<Arc<Snapshot<M>>> {
        if self.may_read_alone() {
            return self.snapshot();
        }
        let mut receiver = self.inbox.confirm_read()?;
        self.read_result(self.answer(&mut receiver, deadline).await)
    }

    /// Like [`Replica::confirmed_snapshot`], for threads without an async runtime.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Replica::confirmed_snapshot`].
    pub fn confirmed_snapshot_blocking(&self, deadline: Instant) -> Result<Arc<Snapshot<M>>> {
        if self.may_read_alone() {
            return self.snapshot();
        }
        self.read_result(self.answer_blocking(self.inbox.confirm_read()?, deadline))
    }

    fn read_result(&self, received: Option<Result<Result<()>, RecvError>>) -> Result<Arc<Snapshot<M>>> {
        let received = received.ok_or_else(|| {
            Error::new(ErrorCode::NoQuorum, "no quorum: a majority of the group did not reply in time")
                .hint("run `catstore status` to see which members are missing, and why")
        })?;
        received.map_err(|_| self.shared.closed_error())??;
        self.snapshot()
    }

    /// Returns the latest snapshot and, if known, a bound on its lag behind the leader in milliseconds. The
    /// bound excludes the transit time of the leader's last message.
    pub fn stale_snapshot(&self) -> Result<(Arc<Snapshot<M>>, Option<u64>)> {
        self.shared.check_open()?;
        // Computed first, so that the snapshot can only be fresher than the bound.
        let fresh_at = self.shared.fresh_at.load(Ordering::Acquire);
        let lag = if self.has_lease() {
            Some(0)
        } else if fresh_at == 0 {
            None
        } else {
            Some(now_ms().saturating_sub(fresh_at))
        };
        Ok((self.snapshot()?, lag))
    }

    /// Returns the latest snapshot, without any guarantee of freshness.
    pub fn snapshot(&self) -> Result<Arc<Snapshot<M>>> {
        self.shared.snapshot()
    }

    /// Keeps `snapshot` until the result is dropped, or until the replica stops or needs the disk space.
    pub fn hold(&self, snapshot: &Arc<Snapshot<M>>) -> Result<HeldSnapshot<M>> {
        self.shared.hold(snapshot)
    }

    /// Reads about `max_bytes` of applied entries starting at index `from`, waiting up to `wait` for the first one.
    /// Returns a snapshot that includes those entries, and the entries themselves, or `None` if entry `from` has been
    /// discarded.
    ///
    /// # Errors
    ///
    /// Returns `Overloaded` if too many reads are waiting.
    pub async fn read_log(
        &self,
        from: u64,
        max_bytes: u64,
        wait: Duration,
    ) -> Result<(Arc<Snapshot<M>>, Option<LogRead>)> {
        let (responder, receiver) = tokio::sync::oneshot::channel();
        self.inbox.read_log(LogReader { from, max_bytes, deadline: Instant::now() + wait, responder })?;
        receiver.await.map_err(|_| self.shared.closed_error())
    }

    /// Handles an error from reading `snapshot`, and returns the error to report to the client. Corruption and
    /// storage failures stop the replica, because other rows could have undetected corruption. Such errors are
    /// harmless in a generation that has since been replaced.
    pub fn report_failure(&self, snapshot: &Snapshot<M>, error: &Error) -> Error {
        if !is_fatal(error) || self.shared.fail_if_live(&snapshot.state, error) {
            return error.clone();
        }
        self.shared.check_open().err().unwrap_or_else(|| {
            Error::new(ErrorCode::Repairing, "the replica was replaced by a snapshot during the read")
                .hint("retry in a moment")
        })
    }

    /// Returns whether this member holds the lease. If so, it has applied everything that earlier leaders
    /// committed, and is very likely the leader still.
    pub fn has_lease(&self) -> bool {
        self.shared.has_lease()
    }

    /// Returns the current group clock in Unix milliseconds. It is only an estimate unless this member is the
    /// leader.
    pub fn clock(&self) -> u64 {
        let offset = self.shared.clock_offset.load(Ordering::Acquire);
        now_ms().saturating_add_signed(offset).max(self.shared.applied_clock.load(Ordering::Acquire))
    }

    /// Returns the Raft term.
    pub fn term(&self) -> u64 {
        self.shared.status().term
    }

    /// Returns the leader of the group. It is unknown while the replica thread is stuck.
    pub fn leader(&self) -> Leader {
        let leader = self.shared.status().leader;
        if leader == 0 || self.is_thread_stuck() {
            Leader::Unknown
        } else if leader == self.shared.id {
            Leader::Local
        } else {
            index_of(leader).map_or(Leader::Unknown, Leader::Remote)
        }
    }

    /// Returns the current status and counters.
    pub fn stats(&self) -> ReplicaStats {
        let status = self.shared.status();
        let stalled = self.is_stalled();
        let submitted = self.shared.submissions.lock().requests.len() as u64;
        let stats = self.shared.stats.lock().clone();
        let unrecoverable =
            self.snapshot().map_or(0, |snapshot| snapshot.state.value_log().unrecoverable_count());
        ReplicaStats {
            role: if stalled { None } else { Some(status.role) },
            term: term_number(status.term),
            leader: if stalled { None } else { index_of(status.leader) },
            incarnation: self.sender.incarnation,
            queue: stats.queue + submitted + self.shared.queued_reads.load(Ordering::Relaxed),
            unrecoverable: unrecoverable as u64,
            ..stats
        }
    }

    /// Queues an envelope from another member.
    ///
    /// # Errors
    ///
    /// Returns `Conflict` if the sender does not belong to this group, `BadRequest` if the envelope is malformed,
    /// or `Overloaded`.
    pub fn receive(&self, envelope: &[u8]) -> Result<()> {
        let received = envelope::open(envelope, &self.sender)?;
        self.inbox.receive(received.sender.id, received.header, received.messages, envelope.len())
    }

    /// Reports that a message to `member` may have been lost. Never blocks.
    pub fn peer_unreachable(&self, member: u64) {
        self.inbox.post(Job::Unreachable(member));
    }

    /// Reads the chunk that follows row `after` in the Raft snapshot or the backup `id`. Blocks.
    ///
    /// # Errors
    ///
    /// Returns `NotFound` if the snapshot is not held, and any error from reading it.
    pub fn snapshot_chunk(&self, id: u64, after: &[u8]) -> Result<Vec<u8>> {
        let offer = self.use_offer(id)?.ok_or_else(|| {
            Error::new(ErrorCode::NotFound, format!("snapshot {id:016x} is not available on this member"))
        })?;
        let deadline = Instant::now() + MAX_CHUNK_TIME;
        snapshot::encode(&offer, after, snapshot::CHUNK_BYTES, &|| Instant::now() >= deadline).inspect_err(
            |error| {
                if is_fatal(error) {
                    self.shared.fail_if_live(&offer.state, error);
                }
            },
        )
    }

    /// Returns the snapshot `id` and keeps it from expiring, unless its reader has to start over.
    fn use_offer(&self, id: u64) -> Result<Option<Offer>> {
        self.shared.check_open()?;
        let Some(offer) = self.shared.offers.lock().get(&id).cloned() else { return Ok(None) };
        if offer.view.is_spoiled() {
            self.inbox.post(Job::SnapshotSpoiled(id));
            return Ok(None);
        }
        self.inbox.post(Job::SnapshotUsed(id));
        Ok(Some(offer))
    }

    /// Reads a row with its value for a member whose own copy is corrupt. Blocks.
    ///
    /// # Errors
    ///
    /// Returns `Conflict` if the sender does not belong to this group, `NotFound`, and any error from reading the
    /// row.
    pub fn serve_row(&self, envelope: &[u8]) -> Result<Vec<u8>> {
        self.shared.check_open()?;
        let row = envelope::open_request(envelope, &self.sender)?;
        let record = self.snapshot()?.state.record_at(row)?;
        record
            .map(Record::into_row)
            .ok_or_else(|| Error::new(ErrorCode::NotFound, "this member does not have the requested row"))
    }

    /// Retains the rows of `snapshot` so that they can be read with [`Replica::backup_snapshot`]. `bytes` is their
    /// approximate size. They are released after a minute without reads.
    ///
    /// # Errors
    ///
    /// Returns `Overloaded` if too many backups are held. Those for clients leave half of the room to operators.
    pub fn hold_backup(&self, id: u64, snapshot: &Snapshot<M>, bytes: u64, is_for_client: bool) -> Result<()>
    where
        M::Published: Clone,
    {
        let mut offers = self.shared.offers.lock();
        // Checked under the lock, because a backup that was added after closing would never be released.
        self.shared.check_open()?;
        let limit = if is_for_client { MAX_OFFERS / 2 } else { MAX_OFFERS };
        if offers.len() >= limit {
            return Err(overloaded("backups are in progress")
                .hint("retry later; an abandoned backup expires after one minute"));
        }
        let name = SnapshotName { id, index: 0, term: 0, bytes };
        let view = snapshot.view.clone();
        let state = snapshot.state.clone();
        offers.insert(id, Offer { name, view, state, published: Some(Arc::new(snapshot.published.clone())) });
        drop(offers);
        if is_for_client {
            self.shared.hold_download(id);
        }
        self.inbox.post(Job::SnapshotUsed(id));
        Ok(())
    }

    /// Returns the snapshot of backup `id`, and resets its expiry timer.
    ///
    /// # Errors
    ///
    /// Returns `NotFound` if the backup has expired.
    pub fn backup_snapshot(&self, id: u64) -> Result<Snapshot<M>>
    where
        M::Published: Clone,
    {
        let snapshot = self.use_offer(id)?.and_then(|Offer { view, state, published, .. }| {
            Some(Snapshot { view, state, published: published?.downcast_ref::<M::Published>()?.clone() })
        });
        snapshot.ok_or_else(|| {
            Error::new(ErrorCode::NotFound, format!("backup {id:016x} has expired")).hint(
                "a backup ends when it is idle for a minute, when writes need its disk space, or \
                 when it lacks a damaged value",
            )
        })
    }

    /// Releases the rows of backup `id`. May block while files are deleted.
    pub fn release_backup(&self, id: u64) {
        let released = self.shared.offers.lock().remove(&id);
        drop(released);
    }

    /// Returns the digest for the [`crate::replica::machine::DigestInstruction`] with this id, once it has
    /// been computed.
    pub fn digest(&self, id: u64) -> Option<Digest> {
        let digests = self.shared.digests.lock();
        digests.iter().find(|(digest_id, _)| *digest_id == id).map(|(_, digest)| digest.clone())
    }

    /// Returns whether any digest is being computed.
    pub fn is_computing_digest(&self) -> bool {
        self.shared.running_digests.load(Ordering::Acquire) > 0
    }

    /// Sets the membership that the group converges to while this member is its leader.
    pub fn set_desired_membership(&self, desired: DesiredMembership) {
        self.inbox.post(Job::SetMembership(desired));
    }

    /// Returns the progress of the current or most recent incoming snapshot transfer.
    pub fn snapshot_progress(&self) -> Option<SnapshotProgress> {
        *self.shared.transfer.lock()
    }

    /// Returns whether this member is receiving a snapshot, or has not yet caught up with a leader since it was
    /// opened.
    pub fn is_catching_up(&self) -> bool {
        let never_current = self.shared.fresh_at.load(Ordering::Acquire) == 0;
        !self.shared.is_leader()
            && (never_current || self.snapshot_progress().is_some_and(|progress| !progress.done))
    }

    /// Returns whether the replica thread is stuck. Its last published role and leader are then out of date.
    pub fn is_thread_stuck(&self) -> bool {
        self.shared.watchdog.is_thread_stuck()
    }

    /// Returns whether the replica thread has sent nothing for so long that the other voters are electing a leader.
    pub fn has_fallen_silent(&self) -> bool {
        let excused_ms = self.shared.stats.lock().health.max_silence_ms();
        !self.shared.is_sole_leader() && self.shared.watchdog.silence_ms() > ACTIVE_MS.max(excused_ms)
    }

    /// Returns whether the replica thread is stuck, or would be after the next write.
    pub fn is_stalled(&self) -> bool {
        self.shared.watchdog.is_stalled()
    }

    /// Checks that the disk completes a write, unless the log was synced since the last call. Blocks until the
    /// write completes. The result is reported by [`Replica::is_stalled`].
    pub fn probe_disk(&self) {
        self.shared.watchdog.probe_disk(&self.path);
    }

    /// Returns the error that stopped the replica, if any.
    pub fn failure(&self) -> Option<Error> {
        self.shared.failure()
    }

    /// Stops serving because of `error`.
    pub fn fail(&self, error: Error) {
        self.shared.fail(error);
    }

    /// See [`DataDir::mark_damaged`].
    ///
    /// # Errors
    ///
    /// Also fails if the replica is closed.
    pub fn mark_damaged(&self, reason: &str) -> Result<()> {
        self.data_dir.lock().as_ref().ok_or_else(|| self.shared.closed_error())?.mark_damaged(reason)
    }

    /// Prepares for a shutdown by transferring leadership, if another member can take it. Blocks for at most
    /// `timeout`.
    pub fn leave(&self, timeout: Duration) {
        self.inbox.leave(timeout);
    }

    /// Finishes the accepted work, closes the stores and returns the data directory, even if the replica has
    /// failed. Blocks.
    ///
    /// # Errors
    ///
    /// Returns `StorageFailure` if the replica thread does not stop in time or the stores cannot be closed.
    pub fn close(&self) -> Result<DataDir> {
        self.shared.closing.store(true, Ordering::Release);
        self.shared.publish_status(&Status::default());
        let data_dir = self.data_dir.lock().take().ok_or_else(|| self.shared.closed_error())?;
        match self.inbox.close(CLOSE_TIMEOUT)? {
            Some((log, state)) => data_dir.close_stores(Stores { log, state })?,
            None => log::warn!("unclean shutdown of the store: {}", self.shared.closed_error()),
        }
        Ok(data_dir)
    }

    /// Returns the incarnation of the group.
    pub fn incarnation(&self) -> u64 {
        self.sender.incarnation
    }

    /// Returns the incarnation that was created by promoting this member, or 0 if there is none.
    pub fn promoted_incarnation(&self) -> u64 {
        self.promoted_incarnation
    }

    /// Tells earlier runs of `members`, which are given by index, that they are outdated.
    pub fn set_registered_runs<'a>(&self, members: impl IntoIterator<Item = (&'a u32, &'a NodeEntry)>) {
        let runs = members
            .into_iter()
            .map(|(index, entry)| (raft_id(*index), Run { starts: entry.start_count, id: entry.run_id }));
        self.inbox.post(Job::SetRegisteredRuns(runs.collect()));
    }

    /// Tells this member that its directory has been [marked](crate::store::data_dir::mark_suspect) since it
    /// was opened.
    pub fn suspect(&self) {
        self.inbox.post(Job::Suspect);
    }

    /// Returns the number of times the data directory has been opened, or 0 once the replica is closed.
    pub fn start_count(&self) -> u64 {
        self.data_dir.lock().as_ref().map_or(0, |data_dir| data_dir.identity().start_count)
    }

    /// Calls [`DataDir::bump_start_count`] unless the replica is closed. Blocks on a disk sync.
    pub fn bump_start_count(&self) -> Result<Option<u64>> {
        self.data_dir.lock().as_mut().map_or(Ok(None), DataDir::bump_start_count)
    }

    /// Calls [`DataDir::raise_format`] unless the replica is closed. May block on a disk sync.
    pub fn raise_format(&self, format: u32) -> Result<Option<u32>> {
        self.data_dir.lock().as_mut().map(|dir| dir.raise_format(format)).transpose()
    }

    /// Calls [`DataDir::confirm_start`] unless the replica is closed. Blocks on a disk sync.
    pub fn confirm_start(&self) -> Result<()> {
        self.data_dir.lock().as_mut().map_or(Ok(()), DataDir::confirm_start)
    }
}

impl<M: StateMachine> Drop for Replica<M> {
    /// Stops all threads without a clean shutdown of the stores.
    fn drop(&mut self) {
        self.shared.closing.store(true, Ordering::Release);
        if self.data_dir.lock().is_some() {
            let _ = self.inbox.close(CLOSE_TIMEOUT);
        }
    }
}

/// A request whose response is awaited. Dropping it cancels the request if that is still queued, and hands a
/// response that has arrived to [`StateMachine::abandon`].
pub struct Submission<M: StateMachine> {
    response: Responded<M>,
    deadline: Instant,
}

impl<M: StateMachine> Drop for Submission<M> {
    fn drop(&mut self) {
        self.response.close();
        if let Ok(Ok(response)) = self.response.try_recv() {
            M::abandon(response);
        }
    }
}

fn is_fatal(error: &Error) -> bool {
    matches!(error.code(), ErrorCode::Corrupt | ErrorCode::StorageFailure | ErrorCode::Internal)
}

/// Converts the value received on a write's response channel into a result. `None` means a timeout.
fn write_result<R>(received: Option<Result<Result<R>, RecvError>>) -> Result<R> {
    let unknown = |reason: &str| Error::unknown_outcome(format!("{reason}; the write may have been applied"));
    match received {
        Some(Ok(response)) => response,
        Some(Err(_)) => Err(unknown("the replica stopped before replying")),
        None => Err(unknown("timed out waiting for the commit")),
    }
}

/// Parks the current thread until `future` completes, or returns `None` at the deadline.
fn block_until<F: Future>(future: F, deadline: Instant) -> Option<F::Output> {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut future = std::pin::pin!(tokio::task::unconstrained(future));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        if Instant::now() >= deadline {
            return None;
        }
        std::thread::park_timeout(deadline.remaining());
    }
}

/// Returns the sender identity that the member in `data_dir` uses in its envelopes.
fn sender_of(data_dir: &DataDir) -> Result<Sender> {
    let identity = data_dir.identity();
    let missing = |what: &str| {
        let detail = format!("this data directory has not been assigned its {what} yet");
        Error::new(ErrorCode::StorageFailure, detail)
    };
    let index = identity.index.ok_or_else(|| missing("index"))?;
    let group = match identity.role {
        NodeKind::Master => MASTERS,
        NodeKind::Worker => identity.group.ok_or_else(|| missing("group"))?,
    };
    Ok(Sender {
        cluster: identity.cluster.clone().ok_or_else(|| missing("cluster"))?,
        group,
        incarnation: identity.incarnation,
        id: raft_id(index),
    })
}

/// Adds the data directory and recovery advice to a `Corrupt` error.
fn with_path(error: Error, path: &Path) -> Error {
    if error.code() != ErrorCode::Corrupt {
        return error;
    }
    let hint = error.hint_text().unwrap_or("restore the data directory from a backup").to_owned();
    Error::new(ErrorCode::Corrupt, format!("{}: {}", path.display(), error.detail())).hint(hint)
}

#[cfg(test)]
mod tests;
