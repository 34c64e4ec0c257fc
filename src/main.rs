//! catstore: parse, log, run, exit code.

use catstore::cmd::{Cli, output, text};
use catstore::error::{Error, ErrorCode};
use catstore::stderr;
use clap::Parser;
use clap::error::ErrorKind;
use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Faster than the system's with many small buffers on two threads, and it gives memory back. Large buffers do not begin 16
/// bytes into a page, where some processors take five times as long to copy what is read from a file or a socket.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        // Help and the version, on standard output.
        Err(error) if !error.use_stderr() => error.exit(),
        Err(error) if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => error.exit(),
        Err(error) => {
            output::eprint_line(output::format_usage_error(&error.render().to_string()));
            return ExitCode::from(exit_code(ErrorCode::Usage));
        }
    };
    start_log(cli.is_node());
    let json = cli.wants_json();
    let code = match cli.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&of_catstore(error), json),
    };
    stderr::flush();
    code
}

/// The error of ours that is the root of what a command gives up with; anything else is the system's.
fn of_catstore(error: anyhow::Error) -> Error {
    error.downcast::<Error>().unwrap_or_else(|other| Error::new(ErrorCode::Io, format!("{other:#}")))
}

/// Tells the error and turns it into an exit code.
fn fail(error: &Error, json: bool) -> ExitCode {
    if output::is_broken_pipe(error) {
        return ExitCode::SUCCESS;
    }
    if json && !output::has_written() {
        // If standard output fails too, the line below is all that can be done.
        let _ = output::write_json(&output::problem_details(error));
    }
    output::eprint_line(output::format_error(error));
    ExitCode::from(exit_code(error.code()))
}

/// Nodes say what they do, with times. Client commands say one line if they fail, and log only what `RUST_LOG` asks for.
fn start_log(is_node: bool) {
    // What actix calls an error, a head that it cannot read, is no news to the operator: the client is told, and strangers must
    // not fill the log.
    let filter = if is_node { "warn,catstore=info,actix_http::h1::dispatcher=off" } else { "off" };
    let colors = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let style = if colors { "always" } else { "never" };
    let env = env_logger::Env::default().default_filter_or(filter).default_write_style_or(style);
    let mut builder = env_logger::Builder::from_env(env);
    // A line of progress may stand there that is written over.
    let begin = if std::io::stderr().is_terminal() { "\r\x1b[K" } else { "" };
    builder.format(move |out, record| {
        // Messages may quote what a client sent, which must not control a terminal or forge a line.
        let message = text::sanitize(&record.args().to_string());
        if !is_node {
            return writeln!(out, "catstore: {message}");
        }
        let now = OffsetDateTime::now_utc().truncate_to_second().format(&Rfc3339).unwrap_or_default();
        let (level, style) = (record.level(), out.default_level_style(record.level()));
        writeln!(out, "{begin}[{now} {style}{level:<5}{style:#} {}] {message}", record.target())
    });
    builder.target(env_logger::Target::Pipe(Box::new(stderr::NonBlockingWriter))).init();
}

/// The exit code for an error of `kind`: 1 the answer is no, 2 usage, 3 the cluster cannot be reached or cannot serve,
/// 4 refused, 5 a damaged or foreign data folder, 6 it may have been written.
fn exit_code(kind: ErrorCode) -> u8 {
    match kind {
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
        | ErrorCode::Closed
        | ErrorCode::Overloaded
        | ErrorCode::Moved
        | ErrorCode::Migrating
        | ErrorCode::StorageFailure
        | ErrorCode::Unreachable => 3,
        ErrorCode::Unauthorized
        | ErrorCode::Forbidden
        | ErrorCode::Conflict
        | ErrorCode::ValueTooLarge
        | ErrorCode::RequestTooLarge
        | ErrorCode::DiskFull
        | ErrorCode::Io => 4,
        ErrorCode::Corrupt | ErrorCode::ValueUnrecoverable | ErrorCode::IncompatibleDataDir => 5,
        ErrorCode::UnknownOutcome => 6,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_error_has_an_exit_code_that_is_not_success() {
        for kind in ErrorCode::ALL {
            assert!((1..=6).contains(&exit_code(kind)), "{kind:?}");
        }
        assert_eq!(exit_code(ErrorCode::NotFound), 1);
        assert_eq!(exit_code(ErrorCode::ValueTooLarge), 4);
        assert_eq!(exit_code(ErrorCode::UnknownOutcome), 6);
    }
}
