//! Standard output, and standard error: remarks, questions, and errors as one line for people or one document for programs. A reader
//! that went away (`catstore list | head`) is no failure: it ends the command quietly.

use super::text;
use crate::cluster::view::Problem;
use crate::error::{Error, ErrorCode, Result};
use crate::stderr;
use std::fmt;
use std::io::{self, BufRead, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

/// A notice that waits on a terminal stays on one line of this many columns.
const COLUMNS: usize = 79;

static WRITTEN: AtomicBool = AtomicBool::new(false);

/// True if `error` only says that nobody reads standard output any more. Whoever writes to another pipe keeps no such cause: there a value
/// was lost.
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
        .map_err(|error| Error::new(ErrorCode::Io, "standard output cannot be written").cause(error))
}

/// True once something was written: a document that says more than an error's own stands there.
pub fn has_written() -> bool {
    WRITTEN.load(Ordering::Relaxed)
}

/// Writes one JSON document to standard output.
pub fn write_json(document: &impl serde::Serialize) -> Result<()> {
    let text = serde_json::to_string_pretty(document)
        .map_err(|error| Error::new(ErrorCode::Io, "the answer cannot be written as JSON").cause(error))?;
    write((text::sanitize_json(&text) + "\n").as_bytes())
}

/// A remark for the person at the terminal; nothing where standard error is no terminal.
pub fn eprint_if_terminal(text: impl fmt::Display) {
    if io::stderr().is_terminal() {
        eprint_line(text);
    }
}

/// Shows what a command waits for, on a line that goes away again; nothing where standard error is no terminal.
pub fn set_status_line(text: Option<&str>) {
    if io::stderr().is_terminal() {
        let _ = write!(io::stderr(), "\r\x1b[K{}", text.map(truncate_line).unwrap_or_default());
    }
}

/// A text as one line of a terminal.
pub fn truncate_line(text: &str) -> String {
    let line = text::escape(text.as_bytes());
    match line.char_indices().nth(COLUMNS - 1) {
        Some((end, last)) if end + last.len_utf8() < line.len() => format!("{}…", &line[..end]),
        _ => line,
    }
}

/// A line on standard error, terminal or not. Control characters other than line breaks are escaped.
pub fn eprint_line(text: impl fmt::Display) {
    stderr::write(text.to_string().split('\n').map(|line| text::sanitize(line) + "\n").collect::<String>());
}

/// Asks `question` on the terminal; errors unless the answer is yes. Without a terminal, whoever wrote the script of `command` must have
/// said `--yes`.
pub fn confirm(command: &str, question: &str) -> Result<()> {
    let (input, mut output) = (io::stdin(), io::stderr());
    if !input.is_terminal() || !output.is_terminal() {
        let detail = format!("{command} asks first, and there is no terminal to ask on");
        return Err(Error::new(ErrorCode::Usage, detail).hint("say --yes"));
    }
    let _ = write!(output, "{question} [y/N] ");
    let mut answer = String::new();
    // What cannot be read is no yes.
    let _ = input.lock().read_line(&mut answer);
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Error::new(ErrorCode::Conflict, "nothing was done").hint("answer y, or say --yes")),
    }
}

/// True if standard output is a terminal.
pub fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// The error as one line: what happened; what to do.
pub fn format_error(error: &Error) -> String {
    format!("catstore: {}", joined(&error.to_string()))
}

/// What `clap` says of a wrong command line, as one line: what is wrong; what it suggests; the usage.
pub fn format_usage_error(rendered: &str) -> String {
    let told = rendered.split("\n\n").filter(|paragraph| !paragraph.starts_with("For more information"));
    let told: Vec<String> = told.map(joined).filter(|paragraph| !paragraph.is_empty()).collect();
    format!("catstore: {}", told.join("; ").trim_start_matches("error: ").replacen("Usage: ", "usage: ", 1))
}

fn joined(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The error as a problem document. Its status is 0: no HTTP is involved.
pub fn problem_details(error: &Error) -> Problem {
    let cause = std::error::Error::source(error).map(|cause| format!(": {cause}"));
    Problem {
        kind: error.code().as_str().to_owned(),
        title: error.code().as_str().replace('_', " "),
        status: 0,
        detail: error.detail().to_owned() + &cause.unwrap_or_default(),
        hint: error.hint_text().map(str::to_owned),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_that_went_away_is_told_from_other_errors() {
        let failed = |kind: io::ErrorKind| Error::new(ErrorCode::Io, "x").cause(io::Error::from(kind));
        assert!(is_broken_pipe(&failed(io::ErrorKind::BrokenPipe)));
        assert!(!is_broken_pipe(&failed(io::ErrorKind::StorageFull)));
        assert!(!is_broken_pipe(&Error::new(ErrorCode::Io, "x")));
    }

    #[test]
    fn a_notice_is_one_line() {
        assert_eq!(truncate_line("a\nb\x1b"), "a\\nb\\x1B");
        assert_eq!(truncate_line(&"é".repeat(79)), "é".repeat(79));
        assert_eq!(truncate_line(&"é".repeat(80)), "é".repeat(78) + "…");
    }

    #[test]
    fn usage_errors_are_one_line() {
        let rendered = "error: these are missing:\n  <VALUE>\n\nUsage: catstore put <KEY> <VALUE>\n\nFor more information, try '--help'.\n";
        assert_eq!(
            format_usage_error(rendered),
            "catstore: these are missing: <VALUE>; usage: catstore put <KEY> <VALUE>"
        );
    }

    #[test]
    fn errors_are_one_line_and_one_document() {
        let error = Error::new(ErrorCode::NoQuorum, "group 0\nhas no leader").hint("wait");
        assert_eq!(format_error(&error), "catstore: group 0 has no leader; wait");
        let document = problem_details(&error);
        assert_eq!((document.kind.as_str(), document.hint.as_deref()), ("no_majority", Some("wait")));
    }
}
