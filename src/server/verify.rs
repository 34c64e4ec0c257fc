//! Whether a worker's copy is whole and the same as its leader's: compared when a new member has got its copy, and read to the last byte
//! by `/verify/IDX`. There POST begins it, and GET says how far it is.

use super::node::Node;
use super::respond;
use super::route::Call;
use super::status::this_worker;
use crate::cluster::membership::raft_id;
use crate::cluster::verification::{Verification, VerificationState, VerificationStats};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::digest::Digest;
use crate::replica::handle::{KeyspaceHandle, Lead};
use crate::stderr;
use actix_web::HttpResponse;
use indicatif::HumanBytes;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How often a copy is looked at.
const LOOK: Duration = Duration::from_millis(100);
/// How often progress is said.
const SAY: Duration = Duration::from_secs(5);
/// A copy has caught up when it lags behind by no more than this.
const CAUGHT_UP_MS: u64 = 500;
/// How long one call may take.
const CALL: Duration = Duration::from_secs(5);
/// How long digests are waited for, at least; large copies take longer.
const DIGEST: Duration = Duration::from_secs(60);
/// How often a digest is ordered anew, if the leader changes meanwhile.
const ORDERS: usize = 5;
/// How long a worker that must stop waits, so that somebody hears why.
const LAST_WORD: Duration = Duration::from_secs(2);

/// Waits until this worker's first copy of its group's data has caught up, then compares it with the leader's. Blocks.
///
/// Errors: `Corrupt` if the copy differs; `Closed` if the node stops meanwhile.
pub fn wait_for_copy(node: &Node) -> Result<()> {
    let group = node.group().unwrap_or_default();
    let (began, mut said) = (Instant::now(), Instant::now());
    let (replica, keys) = loop {
        let replica = running(node)?;
        let numbers = replica.numbers();
        if numbers.applied > 0 && replica.stale_reader()?.1.is_some_and(|lag| lag <= CAUGHT_UP_MS) {
            break (replica, numbers.keys);
        }
        if said.elapsed() > SAY {
            said = Instant::now();
            stderr::write(match replica.copying() {
                None => format!(
                    "waiting for a snapshot of group {group}; check with catstore status that it has a \
                     leader\n"
                ),
                Some(copied) if copied.done => format!("catching up with group {group}\n"),
                Some(copied) => {
                    let (bytes, total) = (HumanBytes(copied.bytes), HumanBytes(copied.total_bytes));
                    format!("copying group {group}: {bytes} of {total}\n")
                }
            });
        }
        std::thread::sleep(LOOK);
    };
    let bytes = HumanBytes(replica.copying().map_or(0, |copied| copied.bytes));
    let seconds = began.elapsed().as_secs_f64();
    stderr::write(format!("copied group {group} in {seconds:.1} s: {keys} keys, {bytes}\n"));
    if let Some((leader, Digest { rows, index, hash })) = compare(node, &replica)? {
        let own = node.index().unwrap_or_default();
        stderr::write(format!(
            "worker {own} matches worker {leader}: {rows} rows at entry {index}, digest {hash}\n"
        ));
    }
    Ok(())
}

/// The replica, unless the node stops.
fn running(node: &Node) -> Result<KeyspaceHandle> {
    if *node.stopping.borrow() {
        return Err(Error::new(ErrorCode::Closed, "this worker is stopping"));
    }
    node.worker()?.store.replica()
}

/// Compares all rows with those of the leader, at one entry. Returns who that is, and the digest that both have; none if this
/// one leads, or if it cannot be had, which is only said. Errors: `Corrupt` if they differ, `Closed`.
fn compare(node: &Node, replica: &KeyspaceHandle) -> Result<Option<(u32, Digest)>> {
    for _ in 0..ORDERS {
        let leader = match replica.lead() {
            Lead::There(leader) => leader,
            Lead::Here => return Ok(None),
            Lead::Nobody => {
                std::thread::sleep(LOOK);
                continue;
            }
        };
        match digests(node, replica, leader) {
            Ok((ours, theirs)) if ours == theirs => return Ok(Some((leader, ours))),
            Ok((ours, theirs)) => {
                let detail = format!(
                    "this replica differs from worker {leader} at entry {}: local digest {}, leader's \
                     digest {}",
                    ours.index, ours.hash, theirs.hash
                );
                return Err(Error::new(ErrorCode::Corrupt, detail).hint(
                    "keep both data directories unchanged, and start another clone with a new --data",
                ));
            }
            Err(error) if error.code() == ErrorCode::Closed => return Err(error),
            Err(error) => log::warn!("cannot compare this replica with worker {leader}: {error}"),
        }
    }
    Ok(None)
}

/// Orders a digest of all rows here and at the leader, and waits for both.
fn digests(node: &Node, replica: &KeyspaceHandle, leader: u32) -> Result<(Digest, Digest)> {
    let view = node.view();
    let (_, member) = view.worker(leader).ok_or_else(|| {
        Error::new(ErrorCode::Unreachable, format!("the address of worker {leader} is unknown"))
    })?;
    let members = [leader, node.index().unwrap_or_default()].map(raft_id);
    let snapshots = replica.numbers().snapshots;
    let id: u64 = node.wire.post(&member.address, "/internal/digest", &members, CALL)?;
    let deadline = Instant::now() + DIGEST + Duration::from_secs(replica.numbers().bytes >> 24);
    while Instant::now() < deadline {
        running(node)?;
        if let Some(ours) = replica.digest(id) {
            match node.wire.get(&member.address, &format!("/internal/digest/{id}"), CALL) {
                Ok(theirs) => return Ok((ours, theirs)),
                Err(error) if error.code() == ErrorCode::NotFound => {}
                Err(error) => return Err(error),
            }
        } else if replica.numbers().snapshots > snapshots {
            return Err(Error::new(
                ErrorCode::Unreachable,
                "the digest request may have been skipped by a snapshot",
            ));
        }
        std::thread::sleep(LOOK);
    }
    Err(Error::new(ErrorCode::Unreachable, "timed out waiting for the digests"))
}

/// A verification of a worker.
pub struct VerifyRun {
    began: Instant,
    ended: OnceLock<Instant>,
    findings: Mutex<VerificationStats>,
    /// What it says of itself besides.
    document: Mutex<Verification>,
}

/// `POST /verify/IDX`: begins a verification; one that is under way goes on. Errors: `Conflict` if this is another node, `Closed`.
pub async fn verify(it: Call<'_>) -> Result<HttpResponse> {
    let (node, index) = (Arc::clone(it.context.node), it.index()?);
    let worker = this_worker(&node, Some(index))?;
    let replica = worker.store.replica()?;
    let mut last = worker.verification.lock();
    if let Some(run) = last.as_ref().filter(|run| run.ended.get().is_none()) {
        return Ok(respond::json(&run.describe(), false));
    }
    let numbers = replica.numbers();
    let document = Verification {
        worker: index,
        id: last.as_ref().map_or(1, |run| run.document.lock().id + 1),
        estimated_keys: numbers.keys,
        estimated_bytes: numbers.bytes,
        ..Verification::default()
    };
    let (began, document) = (Instant::now(), Mutex::new(document));
    let run = Arc::new(VerifyRun { began, ended: OnceLock::new(), findings: Mutex::default(), document });
    let (document, running, node) = (run.describe(), run.clone(), node.clone());
    super::spawn("verifier", move || running.run(&node, &replica))?;
    *last = Some(run);
    Ok(respond::json(&document, false))
}

/// `GET /verify/IDX`: how far the verification is, or how the last one ended. Errors: as [`verify`], `NotFound` if there was
/// none since the worker was started.
pub async fn verification(it: Call<'_>) -> Result<HttpResponse> {
    let index = it.index()?;
    let last = this_worker(it.context.node, Some(index))?.verification.lock().clone();
    let none = || {
        Error::new(ErrorCode::NotFound, format!("worker {index} has not been verified since it started"))
            .hint(format!("start a verification with catstore verify {index}"))
    };
    Ok(respond::json(&last.ok_or_else(none)?.describe(), false))
}

impl VerifyRun {
    fn run(&self, node: &Node, replica: &KeyspaceHandle) {
        let outcome = replica.verify(&self.findings).and_then(|()| self.compare(node, replica));
        let VerificationStats { keys, repaired: mended, unrecoverable: hurt, .. } = *self.findings.lock();
        match &outcome {
            Ok(()) if hurt == 0 => log::info!("{keys} keys verified, {mended} values repaired"),
            Ok(()) => {
                log::error!("{keys} keys verified, {mended} values repaired, {hurt} keys unrecoverable")
            }
            Err(error) => log::warn!("verification failed: {error}"),
        }
        {
            let (mut document, error) = (self.document.lock(), outcome.as_ref().err());
            document.state =
                if error.is_some() { VerificationState::Failed } else { VerificationState::Done };
            document.error_code = error.map(|error| error.code().as_str().to_owned());
            document.error = error.map(Error::to_string);
            // It ends once.
            let _ = self.ended.set(Instant::now());
        }
        if let Err(damage) = outcome
            && damage.code() == ErrorCode::Corrupt
        {
            std::thread::sleep(LAST_WORD);
            replica.fail(damage);
        }
    }

    /// Compares all rows with those of the leader, at one entry. What is hurt is known to differ.
    fn compare(&self, node: &Node, replica: &KeyspaceHandle) -> Result<()> {
        if self.findings.lock().unrecoverable == 0 {
            let same = compare(node, replica)?;
            self.findings.lock().matches_leader = same.map(|(leader, _)| leader);
        }
        Ok(())
    }

    /// The document that tells how far it is.
    fn describe(&self) -> Verification {
        let document = self.document.lock();
        let end = self.ended.get().copied();
        Verification {
            stats: self.findings.lock().clone(),
            elapsed_ms: (end.unwrap_or_else(Instant::now) - self.began).as_millis() as u64,
            finished_ago_ms: end.map(|end| end.elapsed().as_millis() as u64),
            ..document.clone()
        }
    }
}
