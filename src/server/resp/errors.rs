//! Redis error replies. Clients use the first word of an error to decide whether to retry.

use crate::api::Cause;
use crate::error::{Error, ErrorCode, RetryAdvice};
use crate::kv::{CommandError, Reply};

pub(super) const SYNTAX: CommandError = CommandError::new("ERR syntax error");
pub(super) const NO_AUTH: CommandError = CommandError::new("NOAUTH Authentication required.");

/// Converts a store error into an error reply.
pub(super) fn from_error(error: &Error) -> CommandError {
    let prefix = match error.code() {
        ErrorCode::CrossSlot => "CROSSSLOT",
        ErrorCode::DiskFull => "OOM",
        ErrorCode::Forbidden => "NOPERM",
        ErrorCode::Locked => "READONLY",
        ErrorCode::NoWorkers => "CLUSTERDOWN",
        ErrorCode::Overloaded => "TRYAGAIN",
        ErrorCode::UnknownOutcome => "ERR outcome unknown:",
        code if matches!(code.retry_advice(), RetryAdvice::Later | RetryAdvice::OtherNode) => {
            "LOADING command not executed:"
        }
        _ => "ERR",
    };
    format!("{prefix} {error}").into()
}

/// The error for a command with too few or too many arguments.
pub(super) fn wrong_arity(command: &str) -> CommandError {
    format!("ERR wrong number of arguments for '{command}' command").into()
}

/// Returns the error of a command, or an error in the reply to `EXEC`, preferably one for the slow log.
#[inline]
pub(super) fn error_of(reply: &Reply, is_exec: bool) -> Option<&CommandError> {
    match reply {
        Reply::Error(error) => Some(error),
        Reply::Array(replies) if is_exec => error_among(replies),
        _ => None,
    }
}

#[inline(never)]
fn error_among(replies: &[Reply]) -> Option<&CommandError> {
    replies.iter().filter_map(|reply| error_of(reply, false)).min_by_key(|error| cause_of(&error.0).is_none())
}

/// Maps an error reply to an HTTP status code, for the metrics and the slow log.
pub(super) fn status_of(error: &str) -> u16 {
    /// Redis has no class for errors at a limit, so each of ours uses one of these phrases.
    const LIMIT_PHRASES: &[&str] =
        &["limited to", "the limit is", " at most ", "maximum allowed", "stack overflow"];
    /// A script may well use these in an error of its own.
    const COMMON_LIMIT_PHRASES: &[&str] = &[
        "cannot be longer",
        " exceed",
        "finish within",
        "too expensive",
        "too big",
        "too complex",
        "too large",
        "too many",
        "max number of",
        "bulk length",
    ];
    let has = |phrases: &[&str]| phrases.iter().any(|phrase| error.contains(phrase));
    match error.split(' ').next().unwrap_or_default() {
        _ if error.starts_with("ERR outcome unknown") => 504,
        "NOAUTH" | "WRONGPASS" => 401,
        "NOPERM" => 403,
        "LOADING" | "TRYAGAIN" | "CLUSTERDOWN" => 503,
        "OOM" => 507,
        "ERR" | "EXECABORT" if has(LIMIT_PHRASES) || has(COMMON_LIMIT_PHRASES) && !has(&["@user_script"]) => {
            413
        }
        _ => 400,
    }
}

/// Returns why a command with this error belongs in the slow log, if it does.
pub(super) fn cause_of(error: &str) -> Option<Cause> {
    match status_of(error) {
        413 | 507 => Some(Cause::Limit),
        503 if error.starts_with("TRYAGAIN") => Some(Cause::Limit),
        503 | 504 => Some(Cause::Unavailable),
        _ => None,
    }
}
