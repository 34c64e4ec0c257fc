//! `catstore init`: opens a new cluster to applications.
//!
//! Servers with empty directories cannot tell a first installation from volumes that were not mounted. They therefore
//! create their cluster closed, and leave the decision to somebody who knows.

use crate::api::SlotSet;
use crate::client::Client;
use crate::cmd::options::{ClientArgs, parse_cluster_id};
use crate::cmd::terminal::{output, progress};
use crate::error::{Error, ErrorCode, Result};
use crate::node::OPENING_HINT;
use crate::transfer::groups::{self, Attempt};

/// Arguments of `catstore init`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Open only the cluster with this ID. A deployment records the ID once, and can then run this at every start
    #[arg(long, value_name = "ID", value_parser = parse_cluster_id)]
    cluster_id: Option<String>,
    /// Only print the ID
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Waits for the cluster, opens it, and prints its ID.
    pub fn run(self) -> Result<()> {
        let cluster = progress::wait_for_cluster(|| {
            let client = self.client.connect_promptly()?;
            let view = client.cached_view();
            if view.awaits_restore && !self.dry_run {
                self.open(&client, &view.cluster)?;
                output::eprint_if_terminal("the cluster is open to applications");
            }
            Ok(view.cluster.clone())
        })?;
        output::write(format!("{cluster}\n").as_bytes())
    }

    fn open(&self, client: &Client, cluster: &str) -> Result<()> {
        if let Some(expected) = self.cluster_id.as_ref().filter(|expected| *expected != cluster) {
            let detail = format!(
                "the servers have created the empty cluster {cluster} in place of {expected}, so it stays closed"
            );
            return Err(Error::new(ErrorCode::Conflict, detail).hint(OPENING_HINT));
        }
        // This also waits until every founder has joined, and the groups serve.
        if Attempt::has_begun(groups::highest_version(client, &SlotSet::all())?) {
            return Err(Error::new(ErrorCode::Conflict, "the cluster holds an unfinished restore").hint(
                "run `catstore restore` again; with --open, it also opens a cluster that it restores in part",
            ));
        }
        client.finish_restore().map_err(|error| match error.code() {
            // Opening twice does no harm.
            ErrorCode::UnknownOutcome => Error::new(ErrorCode::NoQuorum, error.detail()),
            _ => error,
        })
    }
}
