//! `catstore list [PREFIX]`: lists keys in byte order.

use crate::api::{KeyType, ListedKey};
use crate::cmd::options::{ClientArgs, DatabaseArgs, arg_bytes};
use crate::cmd::terminal::output;
use crate::encoding::text;
use crate::error::Result;
use serde_json::json;
use std::ffi::OsString;
use std::num::NonZeroUsize;

/// Number of keys printed at a time. On a terminal, each page is a separate table.
const PAGE_SIZE: usize = 1000;
/// JSON output is written whenever this many bytes are buffered.
const JSON_FLUSH_BYTES: usize = 64 << 10;

/// Arguments of `catstore list`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// List only keys with this prefix
    #[arg(value_name = "PREFIX", default_value = "")]
    prefix: OsString,
    /// Maximum number of keys to list
    #[arg(long, value_name = "N")]
    limit: Option<NonZeroUsize>,
    /// Start after this key
    #[arg(long, value_name = "KEY")]
    after: Option<OsString>,
    /// Print only the keys, one per line
    #[arg(long, conflicts_with = "json")]
    keys_only: bool,
    /// Print the result as JSON; keys that are not UTF-8 appear as {"base64": …}
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Lists the keys.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect_to(&self.database)?;
        let mut keys = client.scan(arg_bytes(&self.prefix));
        if let Some(key) = &self.after {
            keys = keys.after(arg_bytes(key));
        }
        let mut keys = keys.peekable();
        if self.after.is_none() && keys.peek().is_none() {
            super::hint_at_pattern(arg_bytes(&self.prefix));
        }
        let mut remaining = self.limit.map_or(usize::MAX, NonZeroUsize::get);
        if self.json {
            return write_json(&mut keys, remaining);
        }
        loop {
            let page: Vec<ListedKey> = keys.by_ref().take(remaining.min(PAGE_SIZE)).collect::<Result<_>>()?;
            if page.is_empty() {
                return Ok(());
            }
            let text: String = if self.keys_only {
                page.iter().map(|listed| text::escape(&listed.key.0) + "\n").collect()
            } else if output::is_terminal() {
                table(&page)
            } else {
                page.iter().map(line).collect()
            };
            output::write(text.as_bytes())?;
            remaining -= page.len();
        }
    }
}

fn line(listed: &ListedKey) -> String {
    format!("{}\t{}\t{}\t{}\n", text::escape(&listed.key.0), listed.size, listed.version, listed.key_type)
}

fn table(keys: &[ListedKey]) -> String {
    let row = |ListedKey { key, key_type, size, version, content_type, .. }: &ListedKey| {
        let has_content_type = *key_type == KeyType::String && !content_type.is_empty();
        let content_type = if has_content_type { content_type.as_str() } else { "-" };
        let key = text::escape(&key.0);
        let content_type = text::escape(content_type.as_bytes());
        format!("{key}\t{}\t{version}\t{key_type}\t{content_type}", text::format_bytes(*size))
    };
    text::format_table("KEY\tSIZE\tVERSION\tTYPE\tCONTENT TYPE", &[1, 2], keys.iter().map(row))
}

/// Streams the keys as one JSON document, in bounded memory. If more keys remain, `after` holds the last key
/// listed. An error that occurs after output has begun is reported in the `problem` field.
fn write_json(keys: &mut impl Iterator<Item = Result<ListedKey>>, limit: usize) -> Result<()> {
    let mut text = "{\"keys\":[".to_owned();
    let mut last = None;
    for listed in keys.take(limit) {
        match listed {
            Ok(listed) => {
                text += if last.is_none() { "\n" } else { ",\n" };
                text += &text::sanitize_json(&serde_json::to_string(&listed).unwrap_or_default());
                last = Some(listed.key);
            }
            Err(error) => {
                // If nothing has been written yet, `main` prints a standalone problem document.
                if output::has_written() {
                    text += &format!("],\"problem\":{}}}\n", json!(output::problem_details(&error)));
                    output::write(text.as_bytes())?;
                }
                return Err(error);
            }
        }
        if text.len() > JSON_FLUSH_BYTES {
            output::write(std::mem::take(&mut text).as_bytes())?;
        }
    }
    text.push(']');
    if let (Some(last), Some(Ok(_))) = (last, keys.next()) {
        text += &format!(",\"after\":{}", text::sanitize_json(&json!(last).to_string()));
    }
    output::write((text + "}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::JsonBytes;

    fn listed(key: &[u8]) -> ListedKey {
        let key = JsonBytes(key.to_vec());
        ListedKey {
            key,
            key_type: Default::default(),
            version: 7,
            size: 5,
            modified: 0,
            content_type: "a/b".into(),
            value: None,
        }
    }

    #[test]
    fn formats_keys_as_lines_and_tables() {
        assert_eq!(line(&listed(b"a\tb")), "a\\tb\t5\t7\tstring\n");
        assert_eq!(
            table(&[listed(b"a")]),
            "KEY     SIZE  VERSION  TYPE    CONTENT TYPE\na    5 bytes        7  string  a/b\n"
        );
    }
}
