//! Redis error replies. Clients use the first word of an error to decide whether to retry.

use crate::api::Cause;
use crate::error::{Error, ErrorCode, ErrorOutcome, RetryAdvice};
use crate::kv::{CommandError, CommandErrorKind, Reply};

pub(super) const NO_AUTH: CommandError =
    CommandError::new("NOAUTH Authentication required.").with_kind(CommandErrorKind::Unauthorized);
pub(super) const WRONG_PASSWORD: CommandError =
    CommandError::new("WRONGPASS invalid username-password pair or user is disabled.")
        .with_kind(CommandErrorKind::Unauthorized);

/// Converts a store error into an error reply.
pub(super) fn from_error(error: &Error) -> CommandError {
    let (prefix, kind) = match error.code() {
        ErrorCode::CrossSlot => ("CROSSSLOT", CommandErrorKind::CrossSlot),
        ErrorCode::DiskFull | ErrorCode::DatabaseFull => ("OOM", CommandErrorKind::Full),
        ErrorCode::Forbidden => ("NOPERM", CommandErrorKind::Forbidden),
        ErrorCode::Locked => ("READONLY", CommandErrorKind::Other),
        ErrorCode::NoWorkers => ("CLUSTERDOWN", CommandErrorKind::Unavailable),
        ErrorCode::Overloaded => ("TRYAGAIN", CommandErrorKind::Overloaded),
        ErrorCode::UnknownOutcome if error.stated_outcome() == Some(ErrorOutcome::Partial) => {
            ("ERR outcome unknown:", CommandErrorKind::Partial)
        }
        ErrorCode::UnknownOutcome => ("ERR outcome unknown:", CommandErrorKind::UnknownOutcome),
        ErrorCode::KeyTooLong | ErrorCode::ValueTooLarge | ErrorCode::RequestTooLarge => {
            ("ERR", CommandErrorKind::Limit)
        }
        code if matches!(code.retry_advice(), RetryAdvice::Later | RetryAdvice::OtherNode) => {
            ("LOADING command not executed:", CommandErrorKind::Unavailable)
        }
        _ => ("ERR", CommandErrorKind::Other),
    };
    CommandError::from(format!("{prefix} {error}")).with_kind(kind)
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
    replies.iter().filter_map(|reply| error_of(reply, false)).min_by_key(|error| cause_of(error).is_none())
}

/// Maps an error reply to an HTTP status code, for the metrics.
pub(super) fn status_of(error: &CommandError) -> u16 {
    match error.kind() {
        CommandErrorKind::Other
        | CommandErrorKind::WrongType
        | CommandErrorKind::ScriptsDisabled
        | CommandErrorKind::CrossSlot => 400,
        CommandErrorKind::Unauthorized => 401,
        CommandErrorKind::Forbidden => 403,
        CommandErrorKind::Limit | CommandErrorKind::AbortingLimit => 413,
        CommandErrorKind::Overloaded | CommandErrorKind::Unavailable => 503,
        CommandErrorKind::UnknownOutcome | CommandErrorKind::Partial => 504,
        CommandErrorKind::Full => 507,
    }
}

/// Returns why a command with this error belongs in the slow log, if it does.
pub(super) fn cause_of(error: &CommandError) -> Option<Cause> {
    match error.kind() {
        CommandErrorKind::Limit
        | CommandErrorKind::AbortingLimit
        | CommandErrorKind::Overloaded
        | CommandErrorKind::Full => Some(Cause::Limit),
        CommandErrorKind::Unavailable | CommandErrorKind::UnknownOutcome | CommandErrorKind::Partial => {
            Some(Cause::Unavailable)
        }
        CommandErrorKind::Other
        | CommandErrorKind::WrongType
        | CommandErrorKind::ScriptsDisabled
        | CommandErrorKind::CrossSlot
        | CommandErrorKind::Unauthorized
        | CommandErrorKind::Forbidden => None,
    }
}

/// Returns the reply to a login that has failed with `error`.
pub(super) fn login_error(error: &Error) -> CommandError {
    match error.code() {
        ErrorCode::Starting | ErrorCode::NotReady => {
            CommandError::from(format!("LOADING {error}")).with_kind(CommandErrorKind::Unavailable)
        }
        _ => WRONG_PASSWORD,
    }
}
