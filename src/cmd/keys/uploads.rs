//! `catstore uploads`: lists and aborts the unfinished uploads of a database.

use crate::api::{UnfinishedUpload, UploadList};
use crate::cmd::options::{ClientArgs, DatabaseArgs};
use crate::cmd::terminal::output;
use crate::encoding::text;
use crate::error::Result;

/// Arguments of `catstore uploads`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Discard the upload with this ID, or all of them
    #[arg(long, value_name = "ID|all")]
    abort: Option<String>,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Prints the uploads, or those that it has aborted.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect_to(&self.database)?;
        let list = match self.abort.as_deref() {
            None => client.uploads()?,
            Some("all") => client.abort_uploads(None)?,
            Some(id) => client.abort_uploads(Some(id))?,
        };
        if self.json {
            return output::write_json(&list);
        }
        let report =
            if self.abort.is_some() { format!("aborted {}\n", summary(&list)) } else { render(&list) };
        output::write(report.as_bytes())
    }
}

/// Returns a text such as `2 unfinished uploads, 45.00 MiB`.
pub fn summary(list: &UploadList) -> String {
    format!("{}, {}", text::pluralize(list.count, "unfinished upload"), text::format_bytes(list.bytes))
}

fn render(list: &UploadList) -> String {
    let mut out = summary(list) + "\n";
    if list.count > 0 {
        out.push('\n');
        out += &text::format_table("ID\tSIZE\tIDLE\tRESUMABLE\tKEY", &[1, 2], list.largest.iter().map(row));
    }
    out
}

fn row(upload: &UnfinishedUpload) -> String {
    let size = text::format_bytes(upload.bytes);
    let idle = text::format_seconds(upload.idle_ms / 1000);
    let resumable = if upload.is_resumable { "yes" } else { "no" };
    format!("{}\t{size}\t{idle}\t{resumable}\t{}", upload.id, text::escape(&upload.key.0))
}
