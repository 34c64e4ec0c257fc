//! `catstore du [PREFIX]`: shows what takes up the space of a database.

use super::uploads;
use crate::api::{KeyType, UploadList, Usage, UsageEntry};
use crate::client::UsageOptions;
use crate::cmd::options::{ClientArgs, DatabaseArgs, arg_bytes};
use crate::cmd::terminal::output;
use crate::encoding::text::{self, or_dash};
use crate::error::Result;
use serde_json::json;
use std::ffi::OsString;

/// Arguments of `catstore du`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Count only keys with this prefix
    #[arg(value_name = "PREFIX", default_value = "")]
    prefix: OsString,
    /// Count only keys that match this pattern, such as '*:cart'
    #[arg(long, value_name = "GLOB")]
    pattern: Option<OsString>,
    /// Count only keys of this type: string, hash, list, set, zset or stream
    #[arg(long = "type", value_name = "TYPE", value_parser = parse_type)]
    key_type: Option<KeyType>,
    /// Number of prefixes to show
    #[arg(long, value_name = "N", default_value_t = UsageOptions::default().limit)]
    limit: usize,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    client: ClientArgs,
}

fn parse_type(name: &str) -> Result<KeyType, &'static str> {
    KeyType::from_name(name).ok_or("expected string, hash, list, set, zset or stream")
}

impl Args {
    /// Prints the largest prefixes and keys.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect_to(&self.database)?;
        let pattern = self.pattern.map(|pattern| arg_bytes(&pattern).to_vec());
        let options = UsageOptions { pattern, key_type: self.key_type, limit: self.limit };
        let usage = client.usage(arg_bytes(&self.prefix), &options)?;
        if usage.keys == 0 {
            super::hint_at_pattern(arg_bytes(&self.prefix));
        }

        // Uploads are no keys yet, so they belong only to the sum of the whole database.
        let is_filtered = !self.prefix.is_empty() || options.pattern.is_some() || options.key_type.is_some();
        let uploads = if is_filtered { UploadList::default() } else { client.uploads()? };
        if self.json {
            let mut document = json!(usage);
            document["upload_bytes"] = uploads.bytes.into();
            return output::write_json(&document);
        }
        output::write(render(&usage, &uploads).as_bytes())
    }
}

fn render(usage: &Usage, uploads: &UploadList) -> String {
    let mut out = format!("{}, {}", text::pluralize(usage.keys, "key"), text::format_bytes(usage.bytes));
    if uploads.count > 0 {
        out += &format!(", and {} (see `catstore uploads`)", uploads::summary(uploads));
    }
    out.push('\n');
    if !usage.entries.is_empty() {
        let row = |bytes: u64, keys: u64, name: &str| {
            let percent = 100.0 * bytes as f64 / usage.bytes.max(1) as f64;
            format!("{}\t{percent:.0}%\t{keys}\t{name}", text::format_bytes(bytes))
        };
        let mut rows = Vec::new();
        let mut other_keys = usage.keys;
        let mut other_bytes = usage.bytes;
        for entry in &usage.entries {
            rows.push(row(entry.bytes, entry.keys, &text::escape(&entry.name.0)));
            other_keys = other_keys.saturating_sub(entry.keys);
            other_bytes = other_bytes.saturating_sub(entry.bytes);
        }
        if other_keys > 0 {
            rows.push(row(other_bytes, other_keys, "(other keys)"));
        }
        out.push('\n');
        out += &text::format_table("SIZE\tSHARE\tKEYS\tPREFIX", &[0, 1, 2], rows);
    }
    if !usage.largest.is_empty() {
        let row = |entry: &UsageEntry| {
            format!(
                "{}\t{}\t{}",
                text::format_bytes(entry.bytes),
                or_dash(entry.key_type),
                text::escape(&entry.name.0)
            )
        };
        out.push('\n');
        out += &text::format_table("SIZE\tTYPE\tLARGEST KEYS", &[0], usage.largest.iter().map(row));
    }
    out
}
