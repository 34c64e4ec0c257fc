//! Logger setup and log formats.

use crate::encoding::text;
use crate::error::Error;
use crate::telemetry::stderr::{self, NonBlockingWriter};
use log::Level;
use serde::Serialize;
use std::io::{self, IsTerminal, Write};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Default filter for nodes. actix logs every malformed request as an error. The client already receives
/// that error, and unauthenticated peers must not be able to flood the log.
const NODE_FILTER: &str = "warn,catstore=info,actix_http::h1::dispatcher=off";

/// The format of the log that a node writes to standard error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable lines
    Text,
    /// One JSON object per line
    Json,
}

impl LogFormat {
    /// Returns the format requested by a command line that failed to parse, so that the usage error can be
    /// reported in that format.
    pub fn from_raw_args() -> LogFormat {
        let args: Vec<_> = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect();
        let is_node =
            args.get(1).is_some_and(|command| ["server", "master", "worker"].contains(&command.as_str()));
        let option = args.iter().enumerate().find_map(|(position, arg)| match arg.as_str() {
            "--log-format" => args.get(position + 1).cloned(),
            arg => arg.strip_prefix("--log-format=").map(str::to_owned),
        });
        let format = option.or_else(|| std::env::var("CATSTORE_LOG_FORMAT").ok());
        if is_node && format.as_deref() == Some("json") { LogFormat::Json } else { LogFormat::Text }
    }
}

/// One line of a JSON log.
#[derive(Serialize)]
struct JsonRecord<'a> {
    /// RFC 3339, in UTC.
    time: String,
    level: &'static str,
    target: &'a str,
    message: &'a str,
    /// The error code. Only the error that terminates the process has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<&'static str>,
}

fn json_line(level: Level, target: &str, message: &str, code: Option<&'static str>) -> String {
    let time = OffsetDateTime::now_utc().truncate_to_millisecond().format(&Rfc3339).unwrap_or_default();
    let record = JsonRecord { time, level: level.as_str(), target, message, code };
    // Serializing a struct of strings cannot fail.
    text::sanitize_json(&serde_json::to_string(&record).unwrap_or_default()) + "\n"
}

/// Installs the global logger. `node_format` is `None` for client commands, which log only their trouble
/// with a repository unless `RUST_LOG` is set.
pub fn init(node_format: Option<LogFormat>) {
    let filter = if node_format.is_some() { NODE_FILTER } else { "off,catstore::transfer::repository=warn" };
    let is_terminal = io::stderr().is_terminal();
    let style = if is_terminal && std::env::var_os("NO_COLOR").is_none() { "always" } else { "never" };
    let env = env_logger::Env::default().default_filter_or(filter).default_write_style_or(style);
    if node_format == Some(LogFormat::Json) {
        stderr::set_formatter(|level, message| json_line(level, "catstore", message, None));
    }
    // On a terminal, erase the current status line, if any, before each log message.
    let erase = if is_terminal { "\r\x1b[K" } else { "" };
    let mut builder = env_logger::Builder::new();
    builder.filter_module(crate::telemetry::audit::TARGET, log::LevelFilter::Info).parse_env(env);
    builder.format(move |out, record| {
        let level = record.level();
        let target = record.target();
        let message = record.args().to_string();
        // Messages may quote client input, which must not be able to control a terminal or forge a line.
        match node_format {
            None => writeln!(out, "catstore: {}", text::sanitize(&message)),
            Some(LogFormat::Json) => out.write_all(json_line(level, target, &message, None).as_bytes()),
            Some(LogFormat::Text) => {
                let now = OffsetDateTime::now_utc().truncate_to_second().format(&Rfc3339).unwrap_or_default();
                let style = out.default_level_style(level);
                let message = text::sanitize(&message);
                writeln!(out, "{erase}[{now} {style}{level:<5}{style:#} {target}] {message}")
            }
        }
    });
    builder.target(env_logger::Target::Pipe(Box::new(NonBlockingWriter))).init();
}

/// Writes the error that terminates a node as a JSON log record, regardless of `RUST_LOG`.
pub fn write_fatal_json(error: &Error) {
    let line = json_line(Level::Error, "catstore", &error.to_string(), Some(error.code().as_str()));
    // There is nowhere left to report a failure.
    let _ = NonBlockingWriter.write_all(line.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_record_is_one_line_without_control_characters() {
        let message = "a\n\"b\"\x1b[2J\u{9b}";
        let line = json_line(Level::Warn, "catstore::server", message, None);
        assert!(!line.trim_end().contains(char::is_control), "{line}");
        let record: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!((&record["level"], &record["message"]), (&"WARN".into(), &message.into()));
    }
}
