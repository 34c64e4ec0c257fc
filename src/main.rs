//! catstore: parse, log, run, exit code.

use catstore::cmd::{Cli, output, text};
use catstore::error::{Error, Kind};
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
            output::note(output::usage_line(&error.render().to_string()));
            return ExitCode::from(exit_code(Kind::Usage));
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
    error.downcast::<Error>().unwrap_or_else(|other| Error::new(Kind::System, format!("{other:#}")))
}

/// Tells the error and turns it into an exit code.
fn fail(error: &Error, json: bool) -> ExitCode {
    if output::is_reader_gone(error) {
        return ExitCode::SUCCESS;
    }
    if json && !output::is_written() {
        // If standard output fails too, the line below is all that can be done.
        let _ = output::json(&output::problem(error));
    }
    output::note(output::error_line(error));
    ExitCode::from(exit_code(error.kind()))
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
        let message = text::printable(&record.args().to_string());
        if !is_node {
            return writeln!(out, "catstore: {message}");
        }
        let now = OffsetDateTime::now_utc().truncate_to_second().format(&Rfc3339).unwrap_or_default();
        let (level, style) = (record.level(), out.default_level_style(record.level()));
        writeln!(out, "{begin}[{now} {style}{level:<5}{style:#} {}] {message}", record.target())
    });
    builder.target(env_logger::Target::Pipe(Box::new(stderr::Lines))).init();
}

/// The exit code for an error of `kind`: 1 the answer is no, 2 usage, 3 the cluster cannot be reached or cannot serve,
/// 4 refused, 5 a damaged or foreign data folder, 6 it may have been written.
fn exit_code(kind: Kind) -> u8 {
    match kind {
        Kind::NotFound | Kind::ConditionFailed => 1,
        Kind::BadRequest
        | Kind::MethodNotAllowed
        | Kind::LengthRequired
        | Kind::KeyEmpty
        | Kind::KeyTooLong
        | Kind::CrossSlot
        | Kind::OutOfRange
        | Kind::Usage => 2,
        Kind::TooSlow
        | Kind::NoWorker
        | Kind::NoMajority
        | Kind::Closed
        | Kind::Overloaded
        | Kind::Moved
        | Kind::Frozen
        | Kind::Failed
        | Kind::Unreachable => 3,
        Kind::Unauthorized
        | Kind::Forbidden
        | Kind::Conflict
        | Kind::ValueTooLarge
        | Kind::TooLarge
        | Kind::DiskFull
        | Kind::System => 4,
        Kind::Damaged | Kind::ValueHurt | Kind::Foreign => 5,
        Kind::UnknownOutcome => 6,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_error_has_an_exit_code_that_is_not_success() {
        for kind in Kind::ALL {
            assert!((1..=6).contains(&exit_code(kind)), "{kind:?}");
        }
        assert_eq!(exit_code(Kind::NotFound), 1);
        assert_eq!(exit_code(Kind::ValueTooLarge), 4);
        assert_eq!(exit_code(Kind::UnknownOutcome), 6);
    }
}
