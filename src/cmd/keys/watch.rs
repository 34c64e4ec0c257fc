//! `catstore watch [PREFIX]`: prints changes as they happen.

use crate::client::{WatchEvent, WatchEventKind, WatchOptions};
use crate::cmd::options::{ClientArgs, DatabaseArgs, arg_bytes};
use crate::cmd::terminal::output;
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};
use crate::telemetry::stderr;
use serde_json::json;
use std::ffi::OsString;

/// Arguments of `catstore watch`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Watch only keys with this prefix
    #[arg(value_name = "PREFIX", default_value = "")]
    prefix: OsString,
    /// Same as the PREFIX argument
    #[arg(long = "prefix", value_name = "PREFIX", conflicts_with_all = ["prefix", "key"])]
    prefix_option: Option<OsString>,
    /// Watch only this key
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    key: Option<OsString>,
    /// Resume after the event with this cursor, as printed by --json or --progress
    #[arg(long, value_name = "CURSOR", allow_hyphen_values = true)]
    since: Option<String>,
    /// Print the existing keys first (unless resuming with --since), and again after a reset
    #[arg(long)]
    initial: bool,
    /// Include string values of up to 1 MiB
    #[arg(long)]
    values: bool,
    /// Print the cursor at the start, and at least every 10 seconds while nothing changes
    #[arg(long)]
    progress: bool,
    /// Print one JSON object per event; keys and values that are not UTF-8 appear as {"base64": …}
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Prints events until the process is interrupted or the watch fails.
    pub fn run(self) -> Result<()> {
        let Args { prefix, prefix_option, key, since, initial, values, progress, json, database, client } =
            self;
        let has_cursor = since.is_some();
        let client = client.connect_to(&database)?;
        let options = WatchOptions { since, initial, values, progress };
        let watch = match key {
            Some(key) => client.watch_key(arg_bytes(&key), options),
            None => client.watch_with(arg_bytes(&prefix_option.unwrap_or(prefix)), options),
        };
        let watch =
            watch.map_err(|error| with_cli_hint(error, has_cursor))?.on_connection_change(report_connection);
        let format = if json { json_line } else { text_line };
        for event in watch {
            let event = event.map_err(|error| with_cli_hint(error, has_cursor))?;
            output::write(format(&event).as_bytes())?;
        }
        Ok(())
    }
}

/// Replaces hints that are meant for users of the HTTP API or the library.
fn with_cli_hint(error: Error, has_cursor: bool) -> Error {
    match error.code() {
        ErrorCode::CursorExpired => error.hint("run again with --initial"),
        ErrorCode::BadRequest if has_cursor => {
            error.hint("pass a cursor printed by --json or --progress, not a version")
        }
        _ => error,
    }
}

fn report_connection(is_connected: bool) {
    let message = if is_connected { "resumed" } else { "connection lost; retrying" };
    output::set_status_line(None);
    stderr::write(format!("{message}\n"));
}

fn text_line(event: &WatchEvent) -> String {
    let details = match &event.kind {
        WatchEventKind::Put(change)
        | WatchEventKind::Delete(change)
        | WatchEventKind::Expire(change)
        | WatchEventKind::Evict(change) => {
            let value = change.value.as_ref().map(|value| format!("\t{}", text::escape(&value.0)));
            let key = text::escape(&change.key.0);
            format!("\t{key}\t{}\t{}{}", change.version, change.key_type, value.unwrap_or_default())
        }
        WatchEventKind::Reset(reset) => format!("\t{}", text::escape(reset.reason.as_bytes())),
        WatchEventKind::Progress => format!("\t{}", text::escape(event.cursor.as_bytes())),
        WatchEventKind::Synced => String::new(),
    };
    format!("{}{details}\n", event.kind.name())
}

fn json_line(event: &WatchEvent) -> String {
    let mut object = match &event.kind {
        WatchEventKind::Put(change)
        | WatchEventKind::Delete(change)
        | WatchEventKind::Expire(change)
        | WatchEventKind::Evict(change) => {
            json!(change)
        }
        WatchEventKind::Reset(reset) => json!(reset),
        WatchEventKind::Synced | WatchEventKind::Progress => json!({}),
    };
    object["event"] = event.kind.name().into();
    object["cursor"] = event.cursor.as_str().into();
    text::sanitize_json(&object.to_string()) + "\n"
}
