//! Writing to standard output and standard error: results, messages, prompts and errors.
//!
//! A closed standard output (`catstore list | head`) is not a failure. The command stops without a message.

use super::advice::aimed;
use crate::api::Problem;
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};
use crate::telemetry::stderr;
use rustix::fs::{FileType, Mode};
use std::fmt;
use std::io::{self, BufRead, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

/// Maximum width of a status line, so that it does not wrap on an 80-column terminal.
const MAX_STATUS_COLUMNS: usize = 79;

static WRITTEN: AtomicBool = AtomicBool::new(false);

/// Returns true if `error` was caused by the reader of standard output closing the pipe.
///
/// Code that writes to any other pipe must not attach the I/O error as a cause, because a broken pipe there
/// means that data was lost.
pub fn is_broken_pipe(error: &Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::BrokenPipe)
}

/// Writes bytes to standard output and flushes it.
pub fn write(bytes: &[u8]) -> Result<()> {
    WRITTEN.store(true, Ordering::Relaxed);
    let mut out = io::stdout().lock();
    out.write_all(bytes)
        .and_then(|()| out.flush())
        .map_err(|error| Error::new(ErrorCode::Io, "cannot write to standard output").cause(error))
}

/// Shows the result of `render` until the user interrupts. That includes errors, so that the user sees a recovery.
pub fn refresh_every_second(render: impl Fn() -> Result<String>) -> Result<()> {
    loop {
        let screen = render().unwrap_or_else(|error| format_error(&error) + "\n");
        let clear = if is_terminal() { "\x1b[H\x1b[2J" } else { "" };
        write_advice(&format!("{clear}{screen}"))?;
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
}

/// Returns true once [`write()`] has been called. After that, a JSON error must not be appended to the
/// output.
pub fn has_written() -> bool {
    WRITTEN.load(Ordering::Relaxed)
}

/// Like [`write()`], for text that may recommend commands.
pub fn write_advice(text: &str) -> Result<()> {
    write(aimed(text).as_bytes())
}

/// Writes one JSON document to standard output.
pub fn write_json(document: &impl serde::Serialize) -> Result<()> {
    let text = serde_json::to_string_pretty(document)
        .map_err(|error| Error::new(ErrorCode::Io, "cannot encode the result as JSON").cause(error))?;
    write((text::sanitize_json(&text) + "\n").as_bytes())
}

/// Prints an informational message if standard error is a terminal.
pub fn eprint_if_terminal(text: impl fmt::Display) {
    if io::stderr().is_terminal() {
        eprint_line(text);
    }
}

/// Shows a transient status line, or erases it for `None`. Does nothing unless standard error is a terminal.
pub fn set_status_line(text: Option<&str>) {
    if io::stderr().is_terminal() {
        let _ = write!(io::stderr(), "\r\x1b[K{}", text.map(truncate_line).unwrap_or_default());
    }
}

/// Escapes `text` and truncates it to fit on one terminal line.
pub fn truncate_line(text: &str) -> String {
    let line = text::escape(text.as_bytes());
    match line.char_indices().nth(MAX_STATUS_COLUMNS - 1) {
        Some((end, last)) if end + last.len_utf8() < line.len() => format!("{}…", &line[..end]),
        _ => line,
    }
}

/// Prints a line to standard error. Control characters other than line breaks are escaped.
pub fn eprint_line(text: impl fmt::Display) {
    stderr::write(
        aimed(&text.to_string()).split('\n').map(|line| text::sanitize(line) + "\n").collect::<String>(),
    );
}

/// Prompts the user to confirm `command`.
///
/// # Errors
///
/// [`ErrorCode::Usage`] if there is no terminal, and [`ErrorCode::Conflict`] if the user declines.
pub fn confirm(command: &str, question: &str) -> Result<()> {
    prompt(io::stdin(), command, question)
}

/// Like [`confirm`], for a command whose standard input carries data. The answer comes from the controlling terminal.
pub fn confirm_on_terminal(command: &str, question: &str) -> Result<()> {
    match std::fs::File::open("/dev/tty") {
        Ok(terminal) => prompt(terminal, command, question),
        Err(_) => confirm(command, question),
    }
}

fn prompt(input: impl io::Read + IsTerminal, command: &str, question: &str) -> Result<()> {
    let mut output = io::stderr();
    if !input.is_terminal() || !output.is_terminal() {
        let detail = format!("{command} requires confirmation, but there is no terminal");
        return Err(Error::new(ErrorCode::Usage, detail).hint("pass --yes"));
    }
    let _ = write!(output, "{question} [y/N] ");
    let mut answer = String::new();
    // A read error leaves the answer empty, which is treated as "no".
    let _ = io::BufReader::new(input).read_line(&mut answer);
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Error::new(ErrorCode::Conflict, "cancelled").hint("enter y or pass --yes to confirm")),
    }
}

/// Returns true if standard output is a terminal.
pub fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Formats an error and its hint as one line.
pub fn format_error(error: &Error) -> String {
    format!("catstore: {}", collapse_whitespace(&error.to_string()))
}

/// Condenses a rendered clap error into one line with the problem, any suggestion, and the usage.
pub fn format_usage_error(rendered: &str) -> String {
    let paragraphs =
        rendered.split("\n\n").filter(|paragraph| !paragraph.starts_with("For more information"));
    let paragraphs: Vec<String> =
        paragraphs.map(collapse_whitespace).filter(|paragraph| !paragraph.is_empty()).collect();
    format!(
        "catstore: {}",
        paragraphs.join("; ").trim_start_matches("error: ").replacen("Usage: ", "usage: ", 1)
    )
}

fn collapse_whitespace(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Converts an error to an RFC 9457 problem document. The status is 0 because there is no HTTP response.
pub fn problem_details(error: &Error) -> Problem {
    Problem::new(error, error.code().as_str().replace('_', " "), 0)
}

/// Removes group and world access if standard output is a regular file. A shell redirection creates files
/// that are usually world-readable.
pub fn restrict_redirected_stdout() {
    let stdout = std::io::stdout();
    let Ok(stat) = rustix::fs::fstat(&stdout) else { return };
    if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile
        && let Err(error) = rustix::fs::fchmod(&stdout, Mode::from_raw_mode(stat.st_mode) & Mode::RWXU)
    {
        eprint_line(format!("catstore: warning: cannot restrict access to the output file: {error}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_pipe_is_distinguished_from_other_errors() {
        let failed = |kind: io::ErrorKind| Error::new(ErrorCode::Io, "x").cause(io::Error::from(kind));
        assert!(is_broken_pipe(&failed(io::ErrorKind::BrokenPipe)));
        assert!(!is_broken_pipe(&failed(io::ErrorKind::StorageFull)));
        assert!(!is_broken_pipe(&Error::new(ErrorCode::Io, "x")));
    }

    #[test]
    fn status_line_is_escaped_and_truncated() {
        assert_eq!(truncate_line("a\nb\x1b"), "a\\nb\\x1B");
        assert_eq!(truncate_line(&"é".repeat(79)), "é".repeat(79));
        assert_eq!(truncate_line(&"é".repeat(80)), "é".repeat(78) + "…");
    }

    #[test]
    fn usage_errors_are_one_line() {
        let rendered = "error: these are missing:\n  <VALUE>\n\nUsage: catstore put <KEY> <VALUE>\n\n\
                        For more information, try '--help'.\n";
        assert_eq!(
            format_usage_error(rendered),
            "catstore: these are missing: <VALUE>; usage: catstore put <KEY> <VALUE>"
        );
    }

    #[test]
    fn errors_format_as_a_line_and_as_problem_details() {
        let error = Error::new(ErrorCode::NoQuorum, "group 0\nhas no leader").hint("wait");
        assert_eq!(format_error(&error), "catstore: group 0 has no leader; wait");
        let document = problem_details(&error);
        assert_eq!((document.kind.as_str(), document.hint.as_deref()), ("no_quorum", Some("wait")));
    }
}
