//! The retry policy.
//!
//! - A permanent error ends the request. So does an unknown outcome, unless the request is idempotent. Writes
//!   become idempotent by carrying a request ID.
//! - After any other failure, the next candidate node is tried. The client backs off first if the node is
//!   overloaded or unavailable, if the routes are out of date, or if every candidate has been tried. The backoff
//!   is exponential, and the topology is refreshed after each backoff.
//! - Once an attempt may have been applied, only a reply from the state machine can determine the outcome of the
//!   request. Any other rejection proves only that the rejected attempt wrote nothing; the earlier one may still
//!   have been applied. If no such reply arrives before the deadline, the request fails with
//!   [`ErrorCode::UnknownOutcome`].

use crate::backoff::Backoff;
use crate::error::{Error, ErrorCode, RetryAdvice};
use crate::http::{AttemptError, NodeRequest, NodeResponse};
use crate::routes::{Candidates, Target};
use crate::{Client, Result};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use ureq::http::Method;

/// An attempt gets at least this much time, even if the deadline is closer.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(50);
/// Upper bound on the backoff, unless the node requests a longer one.
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Timeout of the first attempt of an idempotent request. It doubles after each backoff, up to
/// [`MAX_ATTEMPT_TIMEOUT`].
const INITIAL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Upper bound on the timeout of one attempt. A node responds within 10 seconds of receiving the request body,
/// and the remaining time allows for network delay.
pub(crate) const MAX_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(12);
// Otherwise an attempt would be abandoned while the node is still working on it.
const _: () = assert!(MAX_ATTEMPT_TIMEOUT.as_millis() > crate::api::MAX_RESPONSE_MS);
/// How long a request waits for an empty cluster to get its first worker.
const NO_WORKERS_TIMEOUT: Duration = Duration::from_secs(5);
/// Retries are reported to the callback only after a request has taken this long.
const RETRY_REPORT_DELAY: Duration = Duration::from_secs(1);
/// Time limit for refreshing the topology after a request has already succeeded.
const ROUTE_REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// Receives the reason for each retry, and `None` when the request ends.
pub(crate) type RetryCallback = Arc<dyn Fn(Option<&str>) + Send + Sync>;

/// What to do after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RetryAction {
    /// Try the next node immediately.
    NextNode,
    /// Back off and refresh the topology before trying again.
    BackOff,
    GiveUp,
}

/// The inputs to the retry decision, apart from the error code.
#[derive(Debug, Clone, Copy)]
struct AttemptState {
    is_idempotent: bool,
    /// Whether an attempt may have been applied and no later reply has revealed its outcome.
    outcome_unknown: bool,
    /// Whether any member of the owning group has not been tried yet.
    members_left: bool,
    /// Whether any candidate has not been tried yet.
    any_left: bool,
}

fn decide(code: ErrorCode, state: AttemptState) -> RetryAction {
    if state.outcome_unknown && !state.is_idempotent {
        return RetryAction::GiveUp;
    }
    // A store that an operator closed or whose disk failed will not recover on its own. Only another
    // member of the group can serve the request. The same holds for a follower.
    let is_node_broken = matches!(code, ErrorCode::Closed | ErrorCode::StorageFailure | ErrorCode::Internal);
    if (is_node_broken || code == ErrorCode::NotLeader) && state.members_left {
        return RetryAction::NextNode;
    }
    let advice = code.retry_advice();
    if (is_node_broken || advice == RetryAdvice::Never) && !state.outcome_unknown {
        return RetryAction::GiveUp;
    }
    if code.is_misdirected() || advice == RetryAdvice::Later || !state.any_left {
        return RetryAction::BackOff;
    }
    RetryAction::NextNode
}

impl Client {
    /// Executes a write with the same request ID on every attempt. A group that receives a duplicate replays
    /// its original reply.
    pub(crate) fn execute_write<T>(
        &self,
        target: Target<'_>,
        mut request: NodeRequest<'_>,
        parse: impl FnMut(NodeResponse) -> Result<T, AttemptError>,
    ) -> Result<T> {
        let session = self.sessions.acquire()?;
        request.headers.push(("Catstore-Request-Id", session.request_id()));
        request.is_idempotent = true;
        let result = self.execute(target, &request, parse);
        self.sessions.release(session);
        result
    }

    /// Sends a request until it succeeds or the retry policy gives up. An error from `parse` counts as a
    /// failed attempt.
    pub(crate) fn execute<T>(
        &self,
        target: Target<'_>,
        request: &NodeRequest<'_>,
        parse: impl FnMut(NodeResponse) -> Result<T, AttemptError>,
    ) -> Result<T> {
        let uses_short_timeout =
            matches!(request.method, Method::GET | Method::HEAD) || target == Target::Masters;
        let timeout = if uses_short_timeout { self.timeout / 3 } else { self.timeout };
        let start = Instant::now();
        let attempts = Attempts {
            start,
            deadline: start + timeout,
            tried: Vec::new(),
            backoff: Backoff::up_to(MAX_BACKOFF),
            unknown: None,
            cause: None,
        };
        let result = self.run_attempts(attempts, target, request, parse);
        if let Some(callback) = &self.on_retry
            && start.elapsed() > RETRY_REPORT_DELAY
        {
            callback(None);
        }
        result
    }

    fn run_attempts<T>(
        &self,
        mut attempts: Attempts,
        target: Target<'_>,
        request: &NodeRequest<'_>,
        mut parse: impl FnMut(NodeResponse) -> Result<T, AttemptError>,
    ) -> Result<T> {
        loop {
            let nodes = self.candidates(target);
            let address = attempts.choose(&nodes)?;
            let timeout = attempts.next_timeout(request);
            let sent = match target {
                Target::Masters => self.send_to_node(&address, request, timeout),
                _ => self.send(&address, request, timeout),
            };
            let epoch = sent.as_ref().ok().and_then(|response| response.parse_header("Catstore-Epoch"));
            let failure = match sent.and_then(&mut parse) {
                Ok(value) => {
                    self.record_attempt(&address, false);
                    if attempts.tried.len() > 1
                        || attempts.backoff.delays() > 0
                        || self.should_refresh_routes(epoch)
                    {
                        let _ = self.refresh_routes(Instant::now() + ROUTE_REFRESH_TIMEOUT);
                    }
                    return Ok(value);
                }
                Err(failure) => failure,
            };
            log::debug!("{address}: {}", failure.error);
            self.record_attempt(&address, failure.no_response);
            let reason = format!("{}; retrying", failure.error.summary());
            let backoff = attempts.record_failure(request, &nodes, failure)?;
            if let Some(callback) = &self.on_retry
                && attempts.start.elapsed() + backoff > RETRY_REPORT_DELAY
            {
                callback(Some(&reason));
            }
            if !backoff.is_zero() {
                std::thread::sleep(backoff);
                // If the refresh fails, the cached topology may still work.
                let _ = self.refresh_routes(attempts.deadline);
            }
        }
    }
}

/// The retry state of one request.
struct Attempts {
    start: Instant,
    deadline: Instant,
    /// The nodes tried in the current round. Cleared once every candidate has been tried.
    tried: Vec<String>,
    backoff: Backoff,
    /// The error of the latest attempt that may have been applied.
    unknown: Option<Error>,
    /// The most recent error other than `DeadlineExceeded`. The last attempt often starts too close to the
    /// deadline to succeed, and its error would hide why the earlier attempts failed.
    cause: Option<Error>,
}

impl Attempts {
    /// Picks the best node that has not been tried in this round.
    fn choose(&mut self, nodes: &Candidates) -> Result<String> {
        let untried = nodes.addresses.iter().find(|address| !self.tried.contains(address));
        let address = untried.or(nodes.addresses.first()).cloned();
        let address = address.ok_or_else(|| {
            Error::new(ErrorCode::Unreachable, "no address is known for a node that can serve the request")
        })?;
        self.tried.push(address.clone());
        Ok(address)
    }

    /// Returns the timeout for the next attempt.
    fn next_timeout(&self, request: &NodeRequest<'_>) -> Duration {
        let limit = if request.is_idempotent {
            INITIAL_ATTEMPT_TIMEOUT * (1 << self.backoff.delays().min(2))
        } else {
            MAX_ATTEMPT_TIMEOUT
        };
        limit.min(self.deadline.saturating_duration_since(Instant::now())).max(MIN_ATTEMPT_TIMEOUT)
    }

    /// Records a failed attempt and returns the backoff before the next one, which is zero for an immediate
    /// retry. Returns the final error if the request must not be retried.
    fn record_failure(
        &mut self,
        request: &NodeRequest<'_>,
        nodes: &Candidates,
        failure: AttemptError,
    ) -> Result<Duration> {
        let code = failure.error.code();
        if request.definitive_errors.contains(&code) {
            self.unknown = None;
        } else if request.is_write && code == ErrorCode::UnknownOutcome {
            self.unknown = Some(failure.error.clone());
        }
        // That one member is down explains less than that its group has no quorum.
        let has_no_quorum = self.cause.as_ref().is_some_and(|cause| cause.code() == ErrorCode::NoQuorum);
        if code != ErrorCode::DeadlineExceeded && !(code == ErrorCode::Unreachable && has_no_quorum) {
            self.cause = Some(failure.error.clone());
        }
        let has_untried =
            |addresses: &[String]| addresses.iter().any(|address| !self.tried.contains(address));
        let state = AttemptState {
            is_idempotent: request.is_idempotent,
            outcome_unknown: self.unknown.is_some(),
            members_left: has_untried(&nodes.addresses[..nodes.member_count]),
            any_left: has_untried(&nodes.addresses),
        };
        let action = if failure.is_final { RetryAction::GiveUp } else { decide(code, state) };
        let backoff = match action {
            RetryAction::GiveUp => return Err(self.final_error(failure.error)),
            RetryAction::NextNode => Duration::ZERO,
            RetryAction::BackOff => self.backoff.next().unwrap_or_default().max(failure.retry_after),
        };
        let deadline = if code == ErrorCode::NoWorkers {
            self.deadline.min(self.start + NO_WORKERS_TIMEOUT)
        } else {
            self.deadline
        };
        if Instant::now() + backoff >= deadline {
            return Err(self.final_error(failure.error));
        }
        if !backoff.is_zero() && !state.any_left {
            self.tried.clear();
        }
        Ok(backoff)
    }

    /// Returns the error to report. If the outcome of an earlier attempt is still unknown, that attempt's error
    /// takes precedence over the last error.
    fn final_error(&mut self, last: Error) -> Error {
        let last = self.cause.take().unwrap_or(last);
        match self.unknown.take() {
            Some(unknown) if unknown.detail() != last.detail() => {
                let hint = format!(
                    "last attempt: {}; check whether the write was applied before retrying",
                    last.summary()
                );
                unknown.hint(hint)
            }
            Some(unknown) => unknown,
            None => last,
        }
    }
}

/// A random session ID and a sequence number, which together form a request ID.
///
/// Nodes remember only the latest request of each session, so a session must have at most one request in
/// flight.
pub(crate) struct WriteSession {
    id: u128,
    sequence: u64,
}

impl WriteSession {
    /// Returns the value of the `Catstore-Request-Id` header.
    pub fn request_id(&self) -> String {
        format!("{:032x}:{}", self.id, self.sequence)
    }
}

/// Idle sessions. The pool grows to the peak number of concurrent writes.
#[derive(Default)]
pub(crate) struct SessionPool(Mutex<Vec<WriteSession>>);

impl SessionPool {
    /// Takes an idle session and advances its sequence number, or creates a new session.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Io`] if the operating system cannot supply random bytes.
    pub fn acquire(&self) -> Result<WriteSession> {
        let idle = self.0.lock().pop();
        if let Some(WriteSession { id, sequence }) = idle {
            return Ok(WriteSession { id, sequence: sequence + 1 });
        }
        let mut id = [0; 16];
        getrandom::fill(&mut id)
            .map_err(|error| Error::new(ErrorCode::Io, format!("cannot generate a session ID: {error}")))?;
        Ok(WriteSession { id: u128::from_be_bytes(id), sequence: 1 })
    }

    pub fn release(&self, session: WriteSession) {
        self.0.lock().push(session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE_LEFT: AttemptState =
        AttemptState { is_idempotent: true, outcome_unknown: false, members_left: false, any_left: false };
    const OTHERS_LEFT: AttemptState = AttemptState { any_left: true, ..NONE_LEFT };
    const MEMBERS_LEFT: AttemptState = AttemptState { members_left: true, ..OTHERS_LEFT };

    #[test]
    fn retry_decisions() {
        let unknown = |state| AttemptState { outcome_unknown: true, ..state };
        let without_id = |state| AttemptState { is_idempotent: false, ..state };
        for (case, code, state, expected) in [
            ("unreachable, other nodes left", ErrorCode::Unreachable, OTHERS_LEFT, RetryAction::NextNode),
            ("unreachable, no nodes left", ErrorCode::Unreachable, NONE_LEFT, RetryAction::BackOff),
            (
                "unknown outcome, with a request ID",
                ErrorCode::UnknownOutcome,
                unknown(OTHERS_LEFT),
                RetryAction::NextNode,
            ),
            (
                "unknown outcome, no request ID",
                ErrorCode::UnknownOutcome,
                unknown(without_id(OTHERS_LEFT)),
                RetryAction::GiveUp,
            ),
            (
                "not sent, no request ID",
                ErrorCode::Unreachable,
                without_id(OTHERS_LEFT),
                RetryAction::NextNode,
            ),
            ("overloaded", ErrorCode::Overloaded, OTHERS_LEFT, RetryAction::BackOff),
            ("no leader", ErrorCode::NoQuorum, MEMBERS_LEFT, RetryAction::BackOff),
            ("a follower, a member left", ErrorCode::NotLeader, MEMBERS_LEFT, RetryAction::NextNode),
            ("only followers", ErrorCode::NotLeader, NONE_LEFT, RetryAction::BackOff),
            ("moved", ErrorCode::Moved, OTHERS_LEFT, RetryAction::BackOff),
            ("closed, a member left", ErrorCode::Closed, MEMBERS_LEFT, RetryAction::NextNode),
            ("closed", ErrorCode::Closed, OTHERS_LEFT, RetryAction::GiveUp),
            ("storage failure", ErrorCode::StorageFailure, NONE_LEFT, RetryAction::GiveUp),
            ("closed after unknown", ErrorCode::Closed, unknown(NONE_LEFT), RetryAction::BackOff),
            ("rejected after unknown", ErrorCode::DiskFull, unknown(NONE_LEFT), RetryAction::BackOff),
            ("not found", ErrorCode::NotFound, OTHERS_LEFT, RetryAction::GiveUp),
            ("disk full", ErrorCode::DiskFull, OTHERS_LEFT, RetryAction::GiveUp),
        ] {
            assert_eq!(decide(code, state), expected, "{case}");
        }
    }

    #[test]
    fn unknown_outcome_is_retried_only_with_a_request_id() {
        for code in ErrorCode::ALL {
            for state in [NONE_LEFT, OTHERS_LEFT, MEMBERS_LEFT] {
                let state = AttemptState { outcome_unknown: true, ..state };
                assert_ne!(decide(code, state), RetryAction::GiveUp, "{code:?}");
                assert_eq!(
                    decide(code, AttemptState { is_idempotent: false, ..state }),
                    RetryAction::GiveUp,
                    "{code:?}"
                );
            }
        }
    }

    #[test]
    fn permanent_errors_are_not_retried() {
        for code in ErrorCode::ALL.into_iter().filter(|code| code.retry_advice() == RetryAdvice::Never) {
            assert_eq!(decide(code, MEMBERS_LEFT), RetryAction::GiveUp);
        }
    }

    #[test]
    fn sessions_are_exclusive_and_reuse_increments_the_sequence() {
        let sessions = SessionPool::default();
        let first = sessions.acquire().unwrap();
        let id = first.id;
        let other = sessions.acquire().unwrap();
        assert!(first.request_id().ends_with(":1") && first.request_id().len() == 34 && other.id != id);
        sessions.release(first);
        let reused = sessions.acquire().unwrap();
        assert_eq!((reused.id, reused.sequence), (id, 2));
    }
}
