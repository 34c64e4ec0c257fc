//! The one rule by which requests are sent again:
//!
//! - A refusal that no repetition changes ends the request. So does an unknown outcome, unless the request carries an id.
//! - Any other failure sends it to the next node that may answer; at once if the last one was of no use, after a pause if that asked
//!   for one, or if everybody was asked. Pauses double, and new routes are learned after each.
//! - From the moment on at which a write may have been done, only an answer of the state machine ends it before its deadline. Whoever
//!   else refuses says that *this attempt* wrote nothing, and nothing of the earlier one. Without such an answer it ends as unknown.

use super::http::{AttemptError, NodeRequest, NodeResponse};
use super::routes::{Candidates, Target};
use super::{Client, Result};
use crate::error::{Error, ErrorCode, RetryAdvice};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use ureq::http::Method;

/// The first pause; each further one doubles.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// No pause grows beyond this, unless the node asked for more.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// An attempt waits so long for its answer at first, and twice as long after each pause.
const FIRST_WAIT: Duration = Duration::from_secs(3);
/// A node answers within 10 s of the last byte of the body; some more for the way.
pub(super) const MAX_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a request waits for the first worker of a cluster to appear.
const FIRST_WORKER: Duration = Duration::from_secs(5);
/// A request that takes longer than this says what it waits for.
const QUIET: Duration = Duration::from_secs(1);
/// A request that has its answer spends at most so long on learning the way for the next one.
const LEARNING: Duration = Duration::from_millis(500);

/// Told what a request waits for, and `None` once it waits no more.
pub(super) type RetryCallback = Arc<dyn Fn(Option<&str>) + Send + Sync>;

/// What follows a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// Ask the next node at once.
    Elsewhere,
    /// Pause first, and learn new routes.
    Later,
    GiveUp,
}

/// Where a request stands after an attempt.
#[derive(Debug, Clone, Copy)]
struct AttemptState {
    is_repeatable: bool,
    /// An attempt may have been done, and no answer has told since.
    is_unknown: bool,
    /// Nodes that were not asked yet: members of the owning group, and all.
    members_left: bool,
    any_left: bool,
}

fn next(kind: ErrorCode, state: AttemptState) -> Next {
    match (kind, kind.retry_advice()) {
        _ if state.is_unknown && !state.is_repeatable => Next::GiveUp,
        // People and broken disks close a store; waiting opens none. Only a member of the same group can help.
        (ErrorCode::Closed | ErrorCode::StorageFailure, _) if state.members_left => Next::Elsewhere,
        (ErrorCode::Closed | ErrorCode::StorageFailure, _) | (_, RetryAdvice::Never) if !state.is_unknown => {
            Next::GiveUp
        }
        (ErrorCode::Moved, _) | (_, RetryAdvice::Later) => Next::Later,
        _ if state.any_left => Next::Elsewhere,
        _ => Next::Later,
    }
}

/// Half of it is fixed, half is by chance, so that many clients do not come back at once.
fn pause(pauses: u32) -> Duration {
    let full = FIRST_PAUSE.saturating_mul(1 << pauses.min(16)).min(LONGEST_PAUSE);
    let chance = getrandom::u32().map_or(0.5, |number| f64::from(number) / f64::from(u32::MAX));
    full.mul_f64(0.5 + 0.5 * chance)
}

impl Client {
    /// Sends a write under an id, the same for each attempt: a group that gets it twice answers as the first time.
    pub(super) fn execute_write<T>(
        &self,
        target: Target<'_>,
        mut request: NodeRequest<'_>,
        read: impl FnMut(NodeResponse) -> Result<T, AttemptError>,
    ) -> Result<T> {
        let session = self.sessions.acquire()?;
        request.headers.push(("Catstore-Request-Id", session.request_id()));
        request.is_idempotent = true;
        let done = self.execute(target, &request, read);
        self.sessions.release(session);
        done
    }

    /// Sends a request until it is answered or given up. `read` takes the answer; where it fails, the attempt has failed.
    pub(super) fn execute<T>(
        &self,
        target: Target<'_>,
        request: &NodeRequest<'_>,
        read: impl FnMut(NodeResponse) -> Result<T, AttemptError>,
    ) -> Result<T> {
        let is_short = matches!(request.method, Method::GET | Method::HEAD) || target == Target::Masters;
        let deadline = if is_short { self.timeout / 3 } else { self.timeout };
        let start = Instant::now();
        let attempts = Attempts { start, end: start + deadline, tried: Vec::new(), pauses: 0, unknown: None };
        let result = self.attempt(attempts, target, request, read);
        if let Some(tell) = self.on_retry.as_ref().filter(|_| start.elapsed() > QUIET) {
            tell(None);
        }
        result
    }

    fn attempt<T>(
        &self,
        mut attempts: Attempts,
        target: Target<'_>,
        request: &NodeRequest<'_>,
        mut read: impl FnMut(NodeResponse) -> Result<T, AttemptError>,
    ) -> Result<T> {
        loop {
            let nodes = self.candidates(target);
            let address = attempts.choose(&nodes)?;
            let wait = attempts.wait(request);
            let sent = match target {
                Target::Masters => self.send_to_node(&address, request, wait),
                _ => self.send(&address, request, wait),
            };
            let epoch = sent.as_ref().ok().and_then(|answer| answer.parse_header("Catstore-Epoch"));
            let failure = match sent.and_then(&mut read) {
                Ok(done) => {
                    self.record_attempt(&address, false);
                    if attempts.tried.len() > 1 || attempts.pauses > 0 || self.should_refresh_routes(epoch) {
                        let _ = self.refresh_routes(Instant::now() + LEARNING);
                    }
                    return Ok(done);
                }
                Err(failure) => failure,
            };
            log::debug!("{address}: {}", failure.error);
            self.record_attempt(&address, failure.no_response);
            let waits_for = format!("{}; trying again", failure.error.detail());
            let pause = attempts.fail(request, &nodes, failure)?;
            if let Some(tell) = self.on_retry.as_ref().filter(|_| attempts.start.elapsed() + pause > QUIET) {
                tell(Some(&waits_for));
            }
            if !pause.is_zero() {
                std::thread::sleep(pause);
                // The old routes may do.
                let _ = self.refresh_routes(attempts.end);
            }
        }
    }
}

/// What a request has gone through.
struct Attempts {
    start: Instant,
    end: Instant,
    /// Whom it asked since everybody was asked.
    tried: Vec<String>,
    pauses: u32,
    /// Why it is not known whether the write was done.
    unknown: Option<Error>,
}

impl Attempts {
    /// The best node that was not asked yet.
    fn choose(&mut self, nodes: &Candidates) -> Result<String> {
        let untried = nodes.addresses.iter().find(|address| !self.tried.contains(address));
        let address = untried.or(nodes.addresses.first()).cloned();
        let address = address.ok_or_else(|| {
            Error::new(ErrorCode::Unreachable, "the address of the node that could do it is not known")
        })?;
        self.tried.push(address.clone());
        Ok(address)
    }

    /// How long the next attempt may wait for its answer.
    fn wait(&self, request: &NodeRequest<'_>) -> Duration {
        let longest =
            if request.is_idempotent { FIRST_WAIT * (1 << self.pauses.min(2)) } else { MAX_ATTEMPT_TIMEOUT };
        longest.min(self.end.saturating_duration_since(Instant::now())).max(FIRST_PAUSE)
    }

    /// The pause before the next attempt; none before another node is asked at once. Errors: that was the last one.
    fn fail(
        &mut self,
        request: &NodeRequest<'_>,
        nodes: &Candidates,
        failure: AttemptError,
    ) -> Result<Duration> {
        let kind = failure.error.code();
        if request.definitive_errors.contains(&kind) {
            self.unknown = None;
        } else if request.is_write && kind == ErrorCode::UnknownOutcome {
            self.unknown = Some(failure.error.clone());
        }
        let left = |addresses: &[String]| addresses.iter().any(|address| !self.tried.contains(address));
        let state = AttemptState {
            is_repeatable: request.is_idempotent,
            is_unknown: self.unknown.is_some(),
            members_left: left(&nodes.addresses[..nodes.member_count]),
            any_left: left(&nodes.addresses),
        };
        let next = if failure.is_final { Next::GiveUp } else { next(kind, state) };
        let pause = match next {
            Next::GiveUp => return Err(self.last_word(failure.error)),
            Next::Elsewhere => Duration::ZERO,
            Next::Later => pause(self.pauses).max(failure.retry_after),
        };
        let end =
            if kind == ErrorCode::NoWorkers { self.end.min(self.start + FIRST_WORKER) } else { self.end };
        if Instant::now() + pause >= end {
            return Err(self.last_word(failure.error));
        }
        if !pause.is_zero() {
            self.pauses += 1;
            if !state.any_left {
                self.tried.clear();
            }
        }
        Ok(pause)
    }

    /// The error that the request ends with: whatever the last attempt met, an earlier one may have been done.
    fn last_word(&mut self, last: Error) -> Error {
        match self.unknown.take() {
            Some(unknown) if unknown.detail() != last.detail() => {
                let hint = format!("the last time: {}; read it back before you write again", last.detail());
                unknown.hint(hint)
            }
            Some(unknown) => unknown,
            None => last,
        }
    }
}

/// A random name that counts its requests. Nodes remember its last request alone, so it has one under way at a time.
pub(super) struct WriteSession {
    name: u128,
    number: u64,
}

impl WriteSession {
    /// The id of its request, as it travels in `Catstore-Request-Id`.
    pub fn request_id(&self) -> String {
        format!("{:032x}:{}", self.name, self.number)
    }
}

/// The sessions of a client that are not in use: as many as writes were ever under way at once.
#[derive(Default)]
pub(super) struct SessionPool(Mutex<Vec<WriteSession>>);

impl SessionPool {
    /// A session for the next write. Errors: `System` if there are no random numbers.
    pub fn acquire(&self) -> Result<WriteSession> {
        let idle = self.0.lock().pop();
        if let Some(WriteSession { name, number }) = idle {
            return Ok(WriteSession { name, number: number + 1 });
        }
        let mut name = [0; 16];
        getrandom::fill(&mut name).map_err(|error| {
            Error::new(ErrorCode::Io, format!("the system gives no random bytes: {error}"))
        })?;
        Ok(WriteSession { name: u128::from_be_bytes(name), number: 1 })
    }

    pub fn release(&self, session: WriteSession) {
        self.0.lock().push(session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: AttemptState =
        AttemptState { is_repeatable: true, is_unknown: false, members_left: false, any_left: false };
    const OTHERS: AttemptState = AttemptState { any_left: true, ..LAST };
    const MEMBERS: AttemptState = AttemptState { members_left: true, ..OTHERS };

    #[test]
    fn table() {
        let unknown = |state| AttemptState { is_unknown: true, ..state };
        let once = |state| AttemptState { is_repeatable: false, ..state };
        for (name, kind, state, expected) in [
            ("silence, others left", ErrorCode::Unreachable, OTHERS, Next::Elsewhere),
            ("silence, nobody left", ErrorCode::Unreachable, LAST, Next::Later),
            ("unknown, with an id", ErrorCode::UnknownOutcome, unknown(OTHERS), Next::Elsewhere),
            ("unknown, without one", ErrorCode::UnknownOutcome, unknown(once(OTHERS)), Next::GiveUp),
            ("not sent, without an id", ErrorCode::Unreachable, once(OTHERS), Next::Elsewhere),
            ("overloaded", ErrorCode::Overloaded, OTHERS, Next::Later),
            ("no leader", ErrorCode::NoQuorum, MEMBERS, Next::Later),
            ("moved", ErrorCode::Moved, OTHERS, Next::Later),
            ("closed, a member left", ErrorCode::Closed, MEMBERS, Next::Elsewhere),
            ("closed", ErrorCode::Closed, OTHERS, Next::GiveUp),
            ("disk broken", ErrorCode::StorageFailure, LAST, Next::GiveUp),
            ("closed after unknown", ErrorCode::Closed, unknown(LAST), Next::Later),
            ("refused after unknown", ErrorCode::DiskFull, unknown(LAST), Next::Later),
            ("not found", ErrorCode::NotFound, OTHERS, Next::GiveUp),
            ("disk full", ErrorCode::DiskFull, OTHERS, Next::GiveUp),
        ] {
            assert_eq!(next(kind, state), expected, "{name}");
        }
    }

    #[test]
    fn a_write_that_may_have_been_done_is_repeated_with_an_id_and_never_without() {
        for kind in ErrorCode::ALL {
            for state in [LAST, OTHERS, MEMBERS] {
                let state = AttemptState { is_unknown: true, ..state };
                assert_ne!(next(kind, state), Next::GiveUp, "{kind:?}");
                assert_eq!(
                    next(kind, AttemptState { is_repeatable: false, ..state }),
                    Next::GiveUp,
                    "{kind:?}"
                );
            }
        }
    }

    #[test]
    fn what_can_never_succeed_is_never_repeated() {
        for kind in ErrorCode::ALL.into_iter().filter(|kind| kind.retry_advice() == RetryAdvice::Never) {
            assert_eq!(next(kind, MEMBERS), Next::GiveUp);
        }
    }

    #[test]
    fn pauses_grow_to_a_bound() {
        assert!(pause(0) <= FIRST_PAUSE && pause(40) <= LONGEST_PAUSE && pause(40) >= LONGEST_PAUSE / 2);
    }

    #[test]
    fn a_session_counts_and_is_used_by_one_write_at_a_time() {
        let sessions = SessionPool::default();
        let first = sessions.acquire().unwrap();
        let (name, other) = (first.name, sessions.acquire().unwrap());
        assert!(first.request_id().ends_with(":1") && first.request_id().len() == 34 && other.name != name);
        sessions.release(first);
        let again = sessions.acquire().unwrap();
        assert_eq!((again.name, again.number), (name, 2));
    }
}
