//! `catstore stat KEY`: shows the metadata of a key.

use super::get::key_not_found;
use crate::api::JsonBytes;
use crate::cmd::options::{ClientArgs, DatabaseArgs, arg_bytes};
use crate::cmd::terminal::output;
use crate::encoding::text;
use crate::error::Result;
use serde_json::json;
use std::ffi::OsString;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Arguments of `catstore stat`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Key to inspect
    #[arg(value_name = "KEY")]
    key: OsString,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Prints the metadata of the key.
    pub fn run(self) -> Result<()> {
        let key = arg_bytes(&self.key);
        let client = self.client.connect_to(&self.database)?;
        let stat = client.stat(key)?.ok_or_else(|| key_not_found(client.database_number(), key))?;
        let modified = stat.last_modified.as_deref().and_then(http_date_to_rfc3339);
        if self.json {
            return output::write_json(&json!({
                "key": JsonBytes(key.to_vec()),
                "type": stat.key_type,
                "length": stat.length,
                "size": stat.size,
                "version": stat.version,
                "content_type": stat.content_type,
                "modified": modified,
                "ttl_ms": stat.ttl.map(|ttl| ttl.as_millis() as u64),
            }));
        }
        let fields = [
            ("Key:", text::escape(key)),
            ("Type:", stat.key_type.to_string()),
            ("Size:", text::format_bytes(stat.size)),
            ("Version:", stat.version.to_string()),
            match stat.length {
                Some(length) => ("Elements:", length.to_string()),
                None => ("Content type:", text::escape(stat.content_type.as_bytes())),
            },
            ("Modified:", text::or_dash(modified)),
            ("TTL:", stat.ttl.map_or_else(|| "none".to_owned(), |ttl| format!("{:.1}s", ttl.as_secs_f64()))),
        ];
        output::write(fields.map(|(label, value)| format!("{label:<14}{value}\n")).concat().as_bytes())
    }
}

fn http_date_to_rfc3339(date: &str) -> Option<String> {
    OffsetDateTime::from(httpdate::parse_http_date(date).ok()?).format(&Rfc3339).ok()
}
