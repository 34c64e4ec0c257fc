//! Redis error replies. Clients use the first word of an error to decide whether to retry.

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

/// Maps `reply` to an HTTP status code for use in metrics. An array takes the status of its first error, if any.
pub(super) fn status_of(reply: &Reply) -> u16 {
    match reply {
        Reply::Error(error) if error.0.starts_with("ERR outcome unknown") => 504,
        Reply::Error(error) => match error.0.split(' ').next().unwrap_or_default() {
            "NOAUTH" | "WRONGPASS" => 401,
            "NOPERM" => 403,
            "LOADING" | "TRYAGAIN" | "CLUSTERDOWN" => 503,
            "OOM" => 507,
            _ => 400,
        },
        Reply::Array(elements) => elements.iter().map(status_of).find(|status| *status != 200).unwrap_or(200),
        _ => 200,
    }
}
