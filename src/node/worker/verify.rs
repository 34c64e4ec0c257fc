//! Online verification of a worker's replica.
//!
//! A new replica compares a digest of its rows with the leader's once it has caught up. `catstore verify`
//! also reads every value and repairs corrupt ones.

use super::Worker;
use crate::cluster::membership::raft_id;
use crate::cluster::verification::{Verification, VerificationState, VerificationStats};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{self, InternalCommand, Keyspace};
use crate::node::endpoints::{self, DigestRequest};
use crate::node::{Node, spawn_thread};
use crate::replica::{Digest, Leader, Replica};
use crate::stderr;
use crate::system::random_u64;
use indicatif::HumanBytes;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const MAX_CAUGHT_UP_LAG_MS: u64 = 500;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for computing digests. It grows by one second per 16 MiB of data.
const MIN_DIGEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of attempts to compare digests. A retry is needed after a leader change, for example.
const MAX_DIGEST_ATTEMPTS: usize = 5;
/// How long a corrupt worker keeps running, so that the client can fetch the result.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Blocks until a new replica has caught up, then compares it with the leader. Fails with `Corrupt` if
/// they differ, and with `Closed` if the node stops.
pub fn await_first_snapshot(node: &Node) -> Result<()> {
    let group = node.group().unwrap_or_default();
    let (started_at, mut reported_at) = (Instant::now(), Instant::now());
    let (replica, keys) = loop {
        let replica = open_replica(node)?;
        if replica.stats().applied > 0
            && replica.stale_snapshot()?.1.is_some_and(|lag| lag <= MAX_CAUGHT_UP_LAG_MS)
        {
            break (replica, node.stats().keys);
        }
        if reported_at.elapsed() > PROGRESS_INTERVAL {
            reported_at = Instant::now();
            stderr::write(match replica.snapshot_progress() {
                None => format!(
                    "waiting for a snapshot of group {group}; run `catstore status` to check that it has a \
                     leader\n"
                ),
                Some(copied) if copied.done => format!("catching up with group {group}\n"),
                Some(copied) => {
                    let (bytes, total) = (HumanBytes(copied.bytes), HumanBytes(copied.total_bytes));
                    format!("copying group {group}: {bytes} of {total}\n")
                }
            });
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    let bytes = HumanBytes(replica.snapshot_progress().map_or(0, |copied| copied.bytes));
    let seconds = started_at.elapsed().as_secs_f64();
    stderr::write(format!("copied group {group} in {seconds:.1} s: {keys} keys, {bytes}\n"));
    if let Some((leader, Digest { rows, index, hash })) = compare(node, &replica)? {
        let worker = node.index().unwrap_or_default();
        stderr::write(format!(
            "worker {worker} matches worker {leader}: {rows} rows at entry {index}, digest {hash}\n"
        ));
    }
    Ok(())
}

fn open_replica(node: &Node) -> Result<Arc<Replica<Keyspace>>> {
    if node.is_stopping() {
        return Err(Error::new(ErrorCode::Closed, "this worker is stopping"));
    }
    node.replica()
}

/// Compares all rows with the leader's at the same log index, and returns the leader and the matching digest.
///
/// Returns `None` if this worker is the leader, or if the digests are unavailable. The latter is logged but is not
/// an error.
fn compare(node: &Node, replica: &Replica<Keyspace>) -> Result<Option<(u32, Digest)>> {
    for _ in 0..MAX_DIGEST_ATTEMPTS {
        let leader = match replica.leader() {
            Leader::Remote(leader) => leader,
            Leader::Local => return Ok(None),
            Leader::Unknown => {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
        };
        match fetch_digests(node, replica, leader) {
            Ok((local, remote)) if local == remote => return Ok(Some((leader, local))),
            Ok((local, remote)) => {
                let detail = format!(
                    "this replica differs from worker {leader} at entry {}: local digest {}, leader's \
                     digest {}",
                    local.index, local.hash, remote.hash
                );
                return Err(Error::new(ErrorCode::Corrupt, detail).hint(
                    "keep both data directories unchanged, and start another clone with a new --data",
                ));
            }
            Err(error) if error.code() == ErrorCode::Closed && open_replica(node).is_err() => {
                return Err(error);
            }
            Err(error) => log::warn!("cannot compare this replica with worker {leader}: {error}"),
        }
    }
    Ok(None)
}

/// Requests a digest from both this replica and the leader, and waits for the results.
fn fetch_digests(node: &Node, replica: &Replica<Keyspace>, leader: u32) -> Result<(Digest, Digest)> {
    let view = node.view();
    let (_, member) = view.worker(leader).ok_or_else(|| {
        Error::new(ErrorCode::Unreachable, format!("the address of worker {leader} is unknown"))
    })?;
    let members = [leader, node.index().unwrap_or_default()].map(raft_id).to_vec();
    let snapshots = replica.stats().snapshots;
    let id = random_u64()?;
    let call = |request| node.peers.call::<endpoints::Digest>(&member.address, &request, CALL_TIMEOUT);
    call(DigestRequest::Start { id, members })?;
    let deadline = Instant::now() + MIN_DIGEST_TIMEOUT + Duration::from_secs(node.stats().bytes >> 24);
    while Instant::now() < deadline {
        open_replica(node)?;
        if let Some(local) = replica.digest(id) {
            if let Some(remote) = call(DigestRequest::Fetch { id })? {
                return Ok((local, remote));
            }
        } else if replica.stats().snapshots > snapshots {
            return Err(Error::new(
                ErrorCode::Unreachable,
                "the digest request may have been skipped by a snapshot",
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(Error::new(ErrorCode::Unreachable, "timed out waiting for the digests"))
}

/// Handles a request that another member sent from [`fetch_digests`].
pub async fn serve_digest(node: &Node, request: DigestRequest, deadline: Instant) -> Result<Option<Digest>> {
    let replica = node.replica()?;
    match request {
        DigestRequest::Start { id, members } => {
            let request = kv::Request::internal(InternalCommand::Digest { id, members });
            replica.submit(request, deadline).await?.into_reply().map(|_| None)
        }
        DigestRequest::Fetch { id } => Ok(replica.digest(id)),
    }
}

/// A running or finished verification.
pub struct VerificationRun {
    started_at: Instant,
    finished_at: OnceLock<Instant>,
    stats: Mutex<VerificationStats>,
    /// The status, apart from the statistics and times.
    document: Mutex<Verification>,
}

/// Starts a verification unless one is running, and returns its status.
pub fn start(node: &Arc<Node>, worker: &Worker, index: u32) -> Result<Verification> {
    let replica = worker.store.replica()?;
    let mut last = worker.verification.lock();
    if let Some(run) = last.as_ref().filter(|run| run.finished_at.get().is_none()) {
        return Ok(run.describe());
    }
    let stats = node.stats();
    let document = Verification {
        worker: index,
        id: last.as_ref().map_or(1, |run| run.document.lock().id + 1),
        estimated_keys: stats.keys,
        estimated_bytes: stats.bytes,
        ..Verification::default()
    };
    let (started_at, document) = (Instant::now(), Mutex::new(document));
    let run = Arc::new(VerificationRun {
        started_at,
        finished_at: OnceLock::new(),
        stats: Mutex::default(),
        document,
    });
    let (document, running, node) = (run.describe(), run.clone(), node.clone());
    spawn_thread("verifier", move || running.run(&node, &replica))?;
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
    fn run(&self, node: &Node, replica: &Replica<Keyspace>) {
        let outcome = kv::verify::run(replica, &self.stats).and_then(|()| self.compare(node, replica));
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
            let (mut document, error) = (self.document.lock(), outcome.as_ref().err());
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
            std::thread::sleep(FAILURE_GRACE_PERIOD);
            replica.fail(error);
        }
    }

    /// Compares the replica with the leader, unless unrecoverable values already make them differ.
    fn compare(&self, node: &Node, replica: &Replica<Keyspace>) -> Result<()> {
        if self.stats.lock().unrecoverable == 0 {
            let matched = compare(node, replica)?;
            self.stats.lock().matches_leader = matched.map(|(leader, _)| leader);
        }
        Ok(())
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
