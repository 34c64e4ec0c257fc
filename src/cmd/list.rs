//! `catstore list [PREFIX]`: lists keys in byte order, page after page.

use super::options::{ClientArgs, arg_bytes};
use super::{output, text};
use crate::client::Scan;
use crate::cluster::view::ListedKey;
use crate::error::Result;
use serde_json::json;
use std::ffi::OsString;
use std::num::NonZeroUsize;

/// So many keys are printed at once, in one table on a terminal.
const PAGE: usize = 1000;
/// So many bytes of a document are written at once.
const PIECE: usize = 64 << 10;

/// Arguments of `catstore list`.
///
/// On a terminal: a table. Elsewhere: key, size and version, separated by tabs. In both, backslashes, control
/// characters and bytes that are not UTF-8 stand as `\\`, `\n`, `\x00`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only keys that begin with this
    #[arg(value_name = "PREFIX", default_value = "")]
    prefix: OsString,
    /// At most so many keys
    #[arg(long, value_name = "N")]
    limit: Option<NonZeroUsize>,
    /// Only keys behind this one
    #[arg(long, value_name = "KEY")]
    after: Option<OsString>,
    /// Nothing but the keys, one a line
    #[arg(long, conflicts_with = "json")]
    keys_only: bool,
    /// One JSON document; a key that is not UTF-8 stands as {"base64": …}
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Lists the keys.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect()?;
        let mut keys = client.scan(arg_bytes(&self.prefix));
        if let Some(key) = &self.after {
            keys = keys.after(arg_bytes(key));
        }
        let mut left = self.limit.map_or(usize::MAX, NonZeroUsize::get);
        if self.json {
            return json(&mut keys, left);
        }
        loop {
            let some: Vec<ListedKey> = keys.by_ref().take(left.min(PAGE)).collect::<Result<_>>()?;
            let text = match (self.keys_only, output::is_terminal()) {
                _ if some.is_empty() => return Ok(()),
                (true, _) => some.iter().map(|listed| text::escape(&listed.key.0) + "\n").collect(),
                (false, true) => table(&some),
                (false, false) => some.iter().map(line).collect::<String>(),
            };
            output::write(text.as_bytes())?;
            left -= some.len();
        }
    }
}

fn line(listed: &ListedKey) -> String {
    format!("{}\t{}\t{}\n", text::escape(&listed.key.0), listed.size, listed.version)
}

fn table(keys: &[ListedKey]) -> String {
    let row = |ListedKey { key, size, version, content_type, .. }: &ListedKey| {
        let (key, content_type) = (text::escape(&key.0), text::escape(content_type.as_bytes()));
        format!("{key}\t{}\t{version}\t{content_type}", text::format_bytes(*size))
    };
    text::format_table("KEY\tSIZE\tVERSION\tTYPE", &[1, 2], keys.iter().map(row))
}

/// Writes one document as the keys come in, so that a long list needs no memory. An error in the middle becomes its
/// member `problem`; `after` is the last key if there are more.
fn json(keys: &mut Scan<'_>, limit: usize) -> Result<()> {
    let (mut text, mut last) = ("{\"keys\":[".to_owned(), None);
    for listed in keys.take(limit) {
        match listed {
            Ok(listed) => {
                text += if last.is_none() { "\n" } else { ",\n" };
                text += &text::sanitize_json(&json!(listed).to_string());
                last = Some(listed.key);
            }
            Err(error) => {
                // Where nothing is out yet the problem document stands alone, and main writes it.
                if output::has_written() {
                    text += &format!("],\"problem\":{}}}\n", json!(output::problem_details(&error)));
                    output::write(text.as_bytes())?;
                }
                return Err(error);
            }
        }
        if text.len() > PIECE {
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
    use crate::cluster::view::JsonBytes;

    fn listed(key: &[u8]) -> ListedKey {
        let key = JsonBytes(key.to_vec());
        ListedKey { key, version: 7, size: 5, modified: 0, content_type: "a/b".into(), value: None }
    }

    #[test]
    fn lines_and_tables() {
        assert_eq!(line(&listed(b"a\tb")), "a\\tb\t5\t7\n");
        assert_eq!(table(&[listed(b"a")]), "KEY     SIZE  VERSION  TYPE\na    5 bytes        7  a/b\n");
    }
}
