//! Online verification of a worker's replica.
//!
//! A new replica compares a digest of its rows with the leader's once it has caught up. `catstore verify` reads every
//! value, repairs corrupt ones, and compares the digests of all members. A replica that differs stops only if it is
//! [outvoted](outvoted_by) by intact members, because the damage could as well be on the other side.

use super::Worker;
use crate::api::{Comparison, Verification, VerificationState, VerificationStats};
use crate::clock::Instant;
use crate::cluster::membership::raft_id;
use crate::cluster::overview::describe_copy;
use crate::cluster::reports::outvoted_by;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{self, InternalCommand, Keyspace};
use crate::node::peers::endpoints::{self, DigestRequest, DigestResponse};
use crate::node::shared::spawn_thread;
use crate::replica::{Digest, Leader, Replica};
use crate::system::random_u64;
use crate::telemetry::stderr;
use indicatif::HumanBytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const MAX_CAUGHT_UP_LAG_MS: u64 = 500;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member may take to begin a digest. The time for computing it depends on the data and the disk.
const DIGEST_START_TIMEOUT: Duration = Duration::from_secs(60);
/// Other members may take this many times as long as this one.
const MAX_DIGEST_TIME_RATIO: u32 = 10;
/// The maximum number of attempts to compare digests. A retry is needed after a leader change, for example.
const MAX_DIGEST_ATTEMPTS: usize = 5;
const DIGEST_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a corrupt worker keeps running, so that the client can fetch the result.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// How long an outvoted leader tries to transfer its leadership.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The digests of several members at the same log index.
struct Digests {
    local: Digest,
    /// `None` for a worker that did not respond in time.
    others: BTreeMap<u32, Option<Digest>>,
}

impl Digests {
    fn outvoted_by(&self, replica: &Replica<Keyspace>) -> Option<Vec<u32>> {
        let stats = replica.stats();
        outvoted_by(&self.local, &self.others, [&stats.voters, &stats.outgoing])
    }
}

/// Blocks until a new replica has caught up, then compares it with the leader. Fails with `Corrupt` if
/// they differ, and with `Closed` if the node stops.
pub fn await_first_snapshot(worker: &Worker) -> Result<()> {
    let group = worker.group().unwrap_or_default();
    let started_at = Instant::now();
    let mut reported_at = Instant::now();
    let (replica, keys) = loop {
        let replica = open_replica(worker)?;
        if replica.stats().applied > 0
            && replica.stale_snapshot()?.1.is_some_and(|lag| lag <= MAX_CAUGHT_UP_LAG_MS)
        {
            break (replica, worker.stats().keys);
        }
        if reported_at.elapsed() > PROGRESS_INTERVAL {
            reported_at = Instant::now();
            stderr::write(match replica.snapshot_progress() {
                None => format!(
                    "waiting for a snapshot of group {group}; run `catstore status` to check that it has a \
                     leader\n"
                ),
                Some(copied) if copied.done => format!("catching up with group {group}\n"),
                Some(copied) => format!("copying group {group}: {}\n", describe_copy(&copied)),
            });
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    let bytes = HumanBytes(replica.snapshot_progress().map_or(0, |copied| copied.bytes));
    let seconds = started_at.elapsed().as_secs_f64();
    stderr::write(format!("copied group {group} in {seconds:.1} s: {keys} keys, {bytes}\n"));
    let leader = replica.stats().leader.filter(|leader| Some(*leader) != worker.index());
    let Some(leader) = leader else { return Ok(()) };
    let Some(Digests { local, mut others }) = collect_digests(worker, &replica, &[leader])? else {
        return Ok(());
    };
    let own = worker.index().unwrap_or_default();
    let Digest { rows, index, hash } = &local;
    match others.remove(&leader).flatten() {
        Some(remote) if remote == local => stderr::write(format!(
            "worker {own} matches worker {leader}: {rows} rows at entry {index}, digest {hash}\n"
        )),
        Some(_) => {
            let detail = format!("this new replica differs from worker {leader} at entry {index}");
            replica.mark_damaged(&detail)?;
            return Err(Error::new(ErrorCode::Corrupt, detail)
                .hint("run `catstore verify`, and start another clone with a new --data"));
        }
        None => log::warn!("cannot compare this replica with worker {leader}: it did not respond in time"),
    }
    Ok(())
}

fn open_replica(worker: &Worker) -> Result<Arc<Replica<Keyspace>>> {
    if worker.shared.is_stopping() {
        return Err(Error::new(ErrorCode::Closed, "this worker is stopping"));
    }
    worker.store.replica()
}

/// Returns the digests of this replica and of the workers `others`, or `None` if the group cannot compute them. That is
/// logged but is not an error.
fn collect_digests(worker: &Worker, replica: &Replica<Keyspace>, others: &[u32]) -> Result<Option<Digests>> {
    for _ in 0..MAX_DIGEST_ATTEMPTS {
        match fetch_digests(worker, replica, others) {
            Ok(digests) => return Ok(Some(digests)),
            Err(error) => log::warn!("cannot compare this replica with its group: {error}"),
        }
        open_replica(worker)?;
        std::thread::sleep(DIGEST_RETRY_DELAY);
    }
    Ok(None)
}

fn unreachable(detail: &str) -> Error {
    Error::new(ErrorCode::Unreachable, detail)
}

fn call(worker: &Worker, index: u32, request: &DigestRequest) -> Result<DigestResponse> {
    let view = worker.shared.view();
    let (_, member) = view.worker(index).ok_or_else(|| unreachable("a member's address is unknown"))?;
    worker.shared.peers.call::<endpoints::Digest>(&member.address, request, CALL_TIMEOUT)
}

/// Requests a digest from this replica and the workers `others`, and waits for the results.
fn fetch_digests(worker: &Worker, replica: &Replica<Keyspace>, others: &[u32]) -> Result<Digests> {
    let call = |other, request| call(worker, other, &request);
    let id = random_u64()?;
    let snapshots = replica.stats().snapshots;
    let started = Instant::now();
    let members = others.iter().copied().chain(worker.index()).map(raft_id).collect();
    match replica.leader() {
        Leader::Remote(leader) => drop(call(leader, DigestRequest::Start { id, members })?),
        Leader::Local => {
            let request = kv::Request::internal(InternalCommand::Digest { id, members });
            replica.submit_blocking(request, started + CALL_TIMEOUT)?.into_reply()?;
        }
        Leader::Unknown => return Err(unreachable("the group has no leader")),
    }
    let local = loop {
        open_replica(worker)?;
        let is_overdue = started.elapsed() > DIGEST_START_TIMEOUT && !replica.is_computing_digest();
        if let Some(local) = replica.digest(id) {
            break local;
        }
        if replica.stats().snapshots > snapshots || is_overdue {
            return Err(unreachable("this replica skipped the request for a digest, or timed out"));
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    // Even if this member has its data in memory, another may have to read it from a slow disk.
    let reading_time = Duration::from_secs(worker.stats().bytes >> 24);
    let mut deadline =
        started + DIGEST_START_TIMEOUT + reading_time + started.elapsed() * MAX_DIGEST_TIME_RATIO;
    let mut digests = Digests { local, others: others.iter().map(|other| (*other, None)).collect() };
    let mut reachable = others.to_vec();
    loop {
        // Known digests are fetched again, so that only workers that are still up can outvote this one.
        reachable.retain(|other| {
            let reply = call(*other, DigestRequest::Fetch { id });
            let is_reachable = reply.is_ok();
            let digest = if let Ok(DigestResponse::Digest(digest)) = reply { Some(digest) } else { None };
            digests.others.insert(*other, digest);
            is_reachable
        });
        let Comparison { matches, differs_from, .. } = Comparison::new(&digests.local, &digests.others);
        if matches.len() + differs_from.len() == reachable.len()
            || digests.outvoted_by(replica).is_some()
            || Instant::now() > deadline
        {
            return Ok(digests);
        }
        if differs_from.is_empty() && !matches.is_empty() {
            // A member that is receiving a snapshot never computes the digest.
            deadline = deadline.min(Instant::now() + started.elapsed().max(CALL_TIMEOUT));
        }
        open_replica(worker)?;
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until each of `workers` has checked its own data, and returns whether all of them are intact and still up.
/// Damage spreads to every replica that is copied from a damaged one, so a majority alone proves nothing.
fn are_intact(worker: &Worker, workers: &[u32], since: Instant) -> Result<bool> {
    loop {
        let request = DigestRequest::IsIntact { max_age_ms: since.elapsed().as_millis() as u64 };
        let mut is_pending = false;
        for other in workers {
            match call(worker, *other, &request) {
                Ok(DigestResponse::IsIntact(true)) => {}
                Ok(DigestResponse::Pending) => is_pending = true,
                Ok(DigestResponse::IsIntact(false) | DigestResponse::Digest(_)) | Err(_) => return Ok(false),
            }
        }
        if !is_pending {
            return Ok(true);
        }
        open_replica(worker)?;
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Handles a request that another member sent from [`fetch_digests`] or [`are_intact`].
pub async fn serve_digest(
    worker: &Arc<Worker>,
    request: DigestRequest,
    deadline: Instant,
) -> Result<DigestResponse> {
    let replica = worker.store.replica()?;
    match request {
        DigestRequest::Start { id, members } => {
            let request = kv::Request::internal(InternalCommand::Digest { id, members });
            replica.submit(request, deadline).await?.into_reply().map(|_| DigestResponse::Pending)
        }
        DigestRequest::Fetch { id } => {
            Ok(replica.digest(id).map_or(DigestResponse::Pending, DigestResponse::Digest))
        }
        DigestRequest::IsIntact { max_age_ms } => {
            let max_age = Duration::from_millis(max_age_ms);
            let last = worker.verification.lock().clone();
            match last.filter(|run| run.finished_at.get().is_none_or(|at| at.elapsed() <= max_age)) {
                Some(run) => {
                    Ok(run.is_intact.get().copied().map_or(DigestResponse::Pending, DigestResponse::IsIntact))
                }
                None => start(worker, worker.index().unwrap_or_default()).map(|_| DigestResponse::Pending),
            }
        }
    }
}

/// Delays the exit of a corrupt worker, so that the client of a verification can still fetch the result.
pub fn linger(worker: &Worker) {
    let last = worker.verification.lock().clone();
    let age = last.map(|run| run.finished_at.get().map_or(Duration::ZERO, |at| at.elapsed()));
    std::thread::sleep(FAILURE_GRACE_PERIOD.saturating_sub(age.unwrap_or(Duration::MAX)));
}

/// A running or finished verification.
pub struct VerificationRun {
    started_at: Instant,
    finished_at: OnceLock<Instant>,
    /// The result of the replica's own checks, which precede the comparison with other members.
    is_intact: OnceLock<bool>,
    stats: Mutex<VerificationStats>,
    /// The status, apart from the statistics and times.
    document: Mutex<Verification>,
}

/// Starts a verification unless one is running, and returns its status.
pub fn start(worker: &Arc<Worker>, index: u32) -> Result<Verification> {
    let replica = worker.store.replica()?;
    let mut last = worker.verification.lock();
    if let Some(run) = last.as_ref().filter(|run| run.finished_at.get().is_none()) {
        return Ok(run.describe());
    }
    let stats = worker.stats();
    let document = Verification {
        worker: index,
        id: last.as_ref().map_or(1, |run| run.document.lock().id + 1),
        estimated_keys: stats.keys,
        estimated_bytes: stats.bytes,
        ..Verification::default()
    };
    let started_at = Instant::now();
    let document = Mutex::new(document);
    let run = Arc::new(VerificationRun {
        started_at,
        finished_at: OnceLock::new(),
        is_intact: OnceLock::new(),
        stats: Mutex::default(),
        document,
    });
    let document = run.describe();
    let running = Arc::clone(&run);
    let worker = Arc::clone(worker);
    spawn_thread("verifier", move || running.run(&worker, &replica))?;
    *last = Some(run);
    Ok(document)
}

/// Returns the status of the running or most recent verification.
pub fn status(worker: &Worker, index: u32) -> Result<Verification> {
    let last = worker.verification.lock().clone();
    let not_found = || {
        Error::new(ErrorCode::NotFound, format!("worker {index} has not been verified since it started"))
            .hint(format!("start a verification with `catstore verify {index}`"))
    };
    Ok(last.ok_or_else(not_found)?.describe())
}

impl VerificationRun {
    fn run(&self, worker: &Worker, replica: &Replica<Keyspace>) {
        let checked = super::check_values::run(replica, &self.stats);
        let _ = self.is_intact.set(checked.is_ok() && self.stats.lock().is_intact());
        // Another thread may have found the corruption first, and stopped the replica.
        let corruption = || replica.failure().filter(|failure| failure.code() == ErrorCode::Corrupt);
        let outcome = checked.and_then(|()| self.compare(worker, replica));
        let outcome = corruption().map_or(outcome, Err);
        let VerificationStats { keys, repaired, unrecoverable, .. } = *self.stats.lock();
        match &outcome {
            Ok(()) if unrecoverable == 0 => log::info!("{keys} keys verified, {repaired} values repaired"),
            Ok(()) => {
                log::error!(
                    "{keys} keys verified, {repaired} values repaired, {unrecoverable} keys unrecoverable"
                )
            }
            Err(error) => log::warn!("verification failed: {error}"),
        }
        {
            let mut document = self.document.lock();
            let error = outcome.as_ref().err();
            document.state =
                if error.is_some() { VerificationState::Failed } else { VerificationState::Done };
            document.error_code = error.map(|error| error.code().as_str().to_owned());
            document.error = error.map(Error::to_string);
            // Only this thread sets it.
            let _ = self.finished_at.set(Instant::now());
        }
        if let Err(error) = outcome
            && error.code() == ErrorCode::Corrupt
        {
            replica.fail(error);
        }
    }

    /// Compares the replica with the other members. Fails with `Corrupt` if it is outvoted.
    fn compare(&self, worker: &Worker, replica: &Replica<Keyspace>) -> Result<()> {
        let stats = replica.stats();
        let mut others = [stats.voters, stats.outgoing, stats.learners].concat();
        others.retain(|other| Some(*other) != worker.index());
        others.sort_unstable();
        others.dedup();
        if others.is_empty() {
            return Ok(());
        }
        let Some(digests) = collect_digests(worker, replica, &others)? else {
            self.stats.lock().comparison.not_compared_with = others;
            return Ok(());
        };
        self.stats.lock().comparison = Comparison::new(&digests.local, &digests.others);
        let Some(majority) = digests.outvoted_by(replica) else { return Ok(()) };
        if !are_intact(worker, &majority, self.started_at)? {
            return Ok(());
        }
        let majority = majority.iter().map(u32::to_string).collect::<Vec<_>>().join(", ");
        let detail = format!(
            "at entry {}, its rows differed from those of workers {majority}, which agreed with each other",
            digests.local.index
        );
        if let Err(error) = replica.mark_damaged(&detail) {
            log::error!("cannot mark the data directory as damaged; do not restart this worker: {error}");
        }
        replica.leave(TRANSFER_TIMEOUT);
        let own = worker.index().unwrap_or_default();
        Err(Error::new(ErrorCode::Corrupt, detail)
            .hint(format!("replace it: catstore worker PORT --replace {own} --data NEW_DIR")))
    }

    fn describe(&self) -> Verification {
        let document = self.document.lock();
        let end = self.finished_at.get().copied();
        Verification {
            stats: self.stats.lock().clone(),
            elapsed_ms: (end.unwrap_or_else(Instant::now) - self.started_at).as_millis() as u64,
            finished_ago_ms: end.map(|end| end.elapsed().as_millis() as u64),
            ..document.clone()
        }
    }
}
