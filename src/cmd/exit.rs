//! The entry point: parses the command line, runs the command, and maps errors to exit codes.

use super::Cli;
use super::terminal::logging::{self, LogFormat};
use super::terminal::output;
use crate::client::hide_credentials;
use crate::error::{Error, ErrorCode};
use crate::telemetry::stderr;
use clap::error::ErrorKind;
use std::process::ExitCode;

/// Runs the `catstore` program with the arguments of this process.
pub fn main() -> ExitCode {
    let cli = match Cli::parse_args() {
        Ok(cli) => cli,
        // `--help` and `--version` print to standard output.
        Err(error) if !error.use_stderr() => error.exit(),
        Err(error) if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => error.exit(),
        Err(error) => {
            let message = output::format_usage_error(&hide_credentials(&error.render().to_string()));
            match LogFormat::from_raw_args() {
                LogFormat::Text => output::eprint_line(message),
                LogFormat::Json => {
                    let detail = message.trim_start_matches("catstore: ");
                    logging::write_fatal_json(&Error::new(ErrorCode::Usage, detail));
                }
            }
            return ExitCode::from(exit_code(ErrorCode::Usage));
        }
    };
    let log_format = cli.log_format();
    let json_output = cli.wants_json();
    logging::init(log_format);
    crate::system::configure_allocator();
    let code = match cli.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report_error(&into_catstore_error(error), json_output, log_format),
    };
    stderr::flush();
    code
}

/// Recovers the typed error. Errors from other libraries are reported as [`ErrorCode::Io`].
fn into_catstore_error(error: anyhow::Error) -> Error {
    error.downcast::<Error>().unwrap_or_else(|other| Error::new(ErrorCode::Io, format!("{other:#}")))
}

/// Prints `error` and returns its exit code.
fn report_error(error: &Error, json_output: bool, log_format: Option<LogFormat>) -> ExitCode {
    if output::is_broken_pipe(error) {
        return ExitCode::SUCCESS;
    }
    if json_output && !output::has_written() {
        // If standard output fails too, the error is still reported on standard error.
        let _ = output::write_json(&output::problem_details(error));
    }
    match log_format {
        Some(LogFormat::Json) => logging::write_fatal_json(error),
        _ => output::eprint_line(output::format_error(error)),
    }
    ExitCode::from(exit_code(error.code()))
}

/// Returns whether `error` means that the cluster is unreachable or unavailable, which may pass by itself.
pub(super) fn is_unavailable(error: &Error) -> bool {
    exit_code(error.code()) == exit_code(ErrorCode::Unreachable)
}

/// Maps an error code to a process exit code. The exit codes are a stable interface; `man catstore` lists
/// them.
pub(super) fn exit_code(code: ErrorCode) -> u8 {
    match code {
        ErrorCode::NotFound | ErrorCode::ConditionFailed => 1,
        ErrorCode::BadRequest
        | ErrorCode::MethodNotAllowed
        | ErrorCode::LengthRequired
        | ErrorCode::KeyEmpty
        | ErrorCode::KeyTooLong
        | ErrorCode::CrossSlot
        | ErrorCode::OutOfRange
        | ErrorCode::Usage => 2,
        ErrorCode::RequestTimeout
        | ErrorCode::NoWorkers
        | ErrorCode::NoQuorum
        | ErrorCode::DeadlineExceeded
        | ErrorCode::Starting
        | ErrorCode::NotReady
        | ErrorCode::Stalled
        | ErrorCode::Interrupted
        | ErrorCode::Closed
        | ErrorCode::Overloaded
        | ErrorCode::Moved
        | ErrorCode::NotLeader
        | ErrorCode::StaleMaster
        | ErrorCode::WrongCluster
        | ErrorCode::Migrating
        | ErrorCode::Repairing
        | ErrorCode::StorageFailure
        | ErrorCode::Internal
        | ErrorCode::Unreachable => 3,
        ErrorCode::Unauthorized
        | ErrorCode::Forbidden
        | ErrorCode::Conflict
        | ErrorCode::Locked
        | ErrorCode::ValueTooLarge
        | ErrorCode::RequestTooLarge
        | ErrorCode::CursorExpired
        | ErrorCode::DiskFull
        | ErrorCode::DatabaseFull
        | ErrorCode::Io => 4,
        ErrorCode::Corrupt
        | ErrorCode::ValueUnrecoverable
        | ErrorCode::IncompatibleDataDir
        | ErrorCode::DataDirInUse
        | ErrorCode::Outdated
        | ErrorCode::Diverged
        | ErrorCode::ClusterMismatch => 5,
        ErrorCode::UnknownOutcome => 6,
        ErrorCode::Degraded => 7,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_code_maps_to_a_failure_exit_code() {
        for code in ErrorCode::ALL {
            assert!((1..=7).contains(&exit_code(code)), "{code:?}");
        }
        assert_eq!(exit_code(ErrorCode::NotFound), 1);
        assert_eq!(exit_code(ErrorCode::ValueTooLarge), 4);
        assert_eq!(exit_code(ErrorCode::UnknownOutcome), 6);
    }
}
