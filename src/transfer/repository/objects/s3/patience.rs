//! Decides which failed requests to a bucket are repeated, and for how long. Every command follows this one policy.
//!
//! All requests are safe to repeat, because a path is only ever written with the same contents.

use super::credentials::{Issuer, NoKeys};
use crate::backoff::Backoff;
use crate::encoding::text::sanitize;
use crate::error::{Error, ErrorCode};
use crate::system::settings::{self, BACKUP_FILE};
use crate::transfer::repository::objects::{STOP_GRACE, root_cause};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// For how long a request is repeated.
const PATIENCE: Duration = Duration::from_secs(300);
/// The patience with a server on which no request has succeeded, because its address is probably wrong.
const FIRST_CONTACT_PATIENCE: Duration = Duration::from_secs(30);
const LONGEST_DELAY: Duration = Duration::from_secs(3);
/// The time for an attempt. It doubles whenever it runs out, so that a slow link gets there in the end.
const FIRST_TIMEOUT: Duration = Duration::from_secs(20);
/// A request is reported once it has been failing for this long, and then at this interval.
const SILENT_FOR: Duration = Duration::from_secs(2);
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The server throttles, or has a fault of its own.
    Busy,
    /// There was no complete answer.
    Unreachable,
    /// There are no keys, or they have expired.
    Credentials,
    NoSuchObject,
    /// A lifecycle rule has moved the object to cold storage.
    Archived,
    /// The server would give the same answer again.
    Rejected,
}

#[derive(Debug)]
pub struct Failure {
    pub cause: Cause,
    /// The message of the server, or else the root cause.
    pub reason: String,
}

impl From<object_store::Error> for Failure {
    /// `object_store` exposes the status and the body of a response only as text.
    fn from(error: object_store::Error) -> Failure {
        let text = error.to_string();
        let between = |start: &str, end: char| Some(text.split_once(start)?.1.split_once(end)?.0);
        let status = between("status code: ", ' ').and_then(|digits| digits.parse::<u16>().ok());
        let code = between("<Code>", '<').or_else(|| between("(code: ", ')'));
        let sources =
            || std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
        let is_transport = sources().any(|source| source.is::<object_store::client::HttpError>());
        let cause = match (status, code) {
            (_, Some("SlowDown" | "InternalError" | "RequestTimeout" | "OperationAborted" | "BadDigest")) => {
                Cause::Busy
            }
            // STS sends these with the status 400.
            (
                _,
                Some("Throttling" | "ThrottlingException" | "RequestLimitExceeded" | "IDPCommunicationError"),
            ) => Cause::Busy,
            (_, Some("ExpiredToken" | "TokenRefreshRequired" | "InvalidToken" | "InvalidAccessKeyId")) => {
                Cause::Credentials
            }
            (_, Some("NoSuchBucket" | "NotImplemented")) => Cause::Rejected,
            (_, Some("InvalidObjectState")) => Cause::Archived,
            (Some(404), _) => Cause::NoSuchObject,
            // 501 means that the server lacks a feature.
            (Some(408 | 429 | 500 | 502..), _) => Cause::Busy,
            (None, _) if is_transport => Cause::Unreachable,
            _ => Cause::Rejected,
        };
        let reason = match code.zip(between("<Message>", '<')) {
            Some((code, message)) => format!("{code}: {}", message.trim_end_matches('.')),
            None => root_cause(&error),
        };
        let reason = sanitize(&reason);

        // Whatever an issuer of keys has answered, it may pass if it has issued keys before.
        let Some(NoKeys(issuer, _)) = sources().find_map(|source| source.downcast_ref()) else {
            return Failure { cause, reason };
        };
        let may_pass = *issuer == Issuer::Named && matches!(cause, Cause::Busy | Cause::Unreachable);
        let cause = if may_pass { cause } else { Cause::Credentials };
        Failure { cause, reason: format!("found no credentials: {reason}") }
    }
}

#[derive(Default)]
pub struct Patience {
    /// The location of the repository, for messages.
    name: String,
    /// Whether the keys come from the environment, so that nobody can renew them.
    has_fixed_keys: bool,
    has_succeeded: AtomicBool,
    /// All requests end [`STOP_GRACE`] after this is set.
    pub stop: Arc<AtomicBool>,
    stopped_at: OnceLock<Instant>,
    trouble: Mutex<Trouble>,
}

/// The requests that keep failing.
#[derive(Default)]
struct Trouble {
    /// Each of them holds a reference.
    requests: Arc<()>,
    last: String,
    reported_at: Option<Instant>,
}

impl Patience {
    pub fn new(name: String, has_fixed_keys: bool) -> Patience {
        Patience { name, has_fixed_keys, ..Patience::default() }
    }

    /// Repeats `attempt` for as long as that can help. `action` completes "cannot ... the repository".
    pub async fn request<T>(
        &self,
        action: &str,
        mut attempt: impl AsyncFnMut() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let started = Instant::now();
        let mut backoff = Backoff::up_to(LONGEST_DELAY);
        let mut timeout = FIRST_TIMEOUT;
        let mut _in_trouble = None;
        loop {
            let answer = tokio::select! {
                answer = tokio::time::timeout(timeout, attempt()) => answer.ok(),
                () = self.overdue() => None,
            };
            let failure = match answer {
                Some(Ok(value)) => {
                    self.has_succeeded.store(true, Ordering::Relaxed);
                    return Ok(value);
                }
                Some(Err(failure)) => failure,
                None => {
                    timeout *= 2;
                    Failure { cause: Cause::Unreachable, reason: "the request has timed out".to_owned() }
                }
            };
            if started.elapsed() >= self.limit(failure.cause) {
                return Err(failure);
            }
            if started.elapsed() >= SILENT_FOR {
                _in_trouble = Some(self.report(&self.error(action, &failure)));
            }
            tokio::select! {
                () = tokio::time::sleep(backoff.next().unwrap_or_default()) => {}
                () = self.overdue() => return Err(failure),
            }
        }
    }

    fn limit(&self, cause: Cause) -> Duration {
        let has_succeeded = self.has_succeeded.load(Ordering::Relaxed);
        match cause {
            Cause::Unreachable if !has_succeeded => FIRST_CONTACT_PATIENCE,
            Cause::Credentials if !has_succeeded || self.has_fixed_keys => Duration::ZERO,
            Cause::Busy | Cause::Unreachable | Cause::Credentials => PATIENCE,
            Cause::NoSuchObject | Cause::Archived | Cause::Rejected => Duration::ZERO,
        }
    }

    /// Completes when the process has been stopping for too long.
    async fn overdue(&self) {
        while !self.stop.load(Ordering::Relaxed) {
            tokio::time::sleep(STOP_POLL_INTERVAL).await;
        }
        let stopped_at = *self.stopped_at.get_or_init(Instant::now);
        tokio::time::sleep_until((stopped_at + STOP_GRACE).into()).await;
    }

    /// Returns a token. The trouble lasts until all tokens have been dropped.
    fn report(&self, error: &Error) -> Arc<()> {
        let mut trouble = self.trouble.lock();
        trouble.last = error.detail().to_owned();
        if trouble.reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            trouble.reported_at = Some(Instant::now());
            log::warn!("{}; retrying", trouble.last);
        }
        Arc::clone(&trouble.requests)
    }

    /// Says why requests are being repeated, if any are.
    pub fn trouble(&self) -> Option<String> {
        let trouble = self.trouble.lock();
        (Arc::strong_count(&trouble.requests) > 1).then(|| trouble.last.clone())
    }

    pub fn error(&self, action: &str, failure: &Failure) -> Error {
        let detail = format!("cannot {action} {}: {}", self.name, failure.reason);
        if failure.cause == Cause::Credentials && self.has_fixed_keys {
            return Error::new(ErrorCode::Unauthorized, detail)
                .hint("renew the keys in the AWS_* variables, or use AWS_PROFILE or a role, whose keys can be rotated");
        }
        // `sudo` drops the variables of the shell, so a packaged server needs them in the file.
        if failure.cause == Cause::Credentials
            && let Some(path) = settings::find(BACKUP_FILE)
        {
            return Error::new(ErrorCode::Io, detail).hint(format!(
                "run this command on the machine that makes the backup, or set the AWS_* variables in {}",
                path.display()
            ));
        }
        Error::new(ErrorCode::Io, detail).hint("check the bucket, the AWS_* variables and the AWS profile")
    }
}
