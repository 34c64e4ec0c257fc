//! `catstore restore list`: shows what a repository can restore.

use super::source::OpenRepository;
use crate::api::SlotSet;
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::cmd::options::ClientArgs;
use crate::cmd::terminal::output;
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};
use crate::transfer::repository::catalog::{Catalog, LATEST};
use crate::transfer::repository::objects::Objects;
use crate::transfer::repository::{archiver, branches, recent};
use std::path::PathBuf;

/// Arguments of `catstore restore list`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The directory or s3:// URL of a continuous backup [default: the cluster's repository]
    #[arg(value_name = "REPOSITORY")]
    repository: Option<PathBuf>,
    /// Show only this branch
    #[arg(long, value_name = "ID", value_parser = branches::parse_id)]
    branch: Option<u32>,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    pub fn run(&self) -> Result<()> {
        match &self.repository {
            Some(location) if Objects::is_repository(location) => {
                list(&Objects::open(location)?, self.branch)
            }
            Some(location) => {
                Err(Error::new(ErrorCode::Usage, format!("{} is not a repository", location.display()))
                    .hint("name the directory or the s3:// URL of `catstore backup --follow`"))
            }
            None => {
                let client = self.client.connect_patiently()?;
                let repository = OpenRepository::open(None, Some(&client), &self.client)?;
                self.wait_for_archiver(&repository.objects, &client);
                list(&repository.objects, self.branch)
            }
        }
    }

    /// Right after a promotion, the repository does not show it yet, and the list would suggest that nothing was lost.
    fn wait_for_archiver(&self, objects: &Objects, client: &Client) {
        let now = wall_clock_ms();
        let current_branch = || self.branch.or_else(|| archiver::session_of(client).ok().flatten());
        let branch = current_branch();
        if !stays_behind(objects, client, branch, now) {
            return;
        }
        // An archiver that has started meanwhile writes in a session of its own.
        let new_branch = current_branch();
        if new_branch == branch || stays_behind(objects, client, new_branch, now) {
            output::eprint_line(
                "warning: the archiver has not caught up, so a recent promotion or reset may be missing below; \
                 repeat this command when it has",
            );
        }
    }
}

/// Waits a while for `branch` to reach the time `now`, in Unix milliseconds. Returns whether it has not.
fn stays_behind(objects: &Objects, client: &Client, branch: Option<u32>, now: u64) -> bool {
    let slots = SlotSet::all();
    let report = |line: &str| output::eprint_line(line);
    // The list itself reports a damaged repository.
    let Ok(catalog) = recent::read_catalog(objects, branch, Some(client), Some(now), &slots, report) else {
        return false;
    };
    catalog.periods(&slots).last().is_some_and(|period| *period.end() < now)
}

/// Prints `branch`, or all branches. Fails afterwards if objects are missing or damaged.
fn list(objects: &Objects, branch: Option<u32>) -> Result<()> {
    let all = Catalog::read_all(objects)?;
    let catalogs = match branch {
        Some(_) => &[Catalog::read(objects, branch, LATEST)?],
        None => all.as_slice(),
    };
    let sections: Vec<String> = catalogs.iter().map(|catalog| describe(catalog, &all)).collect();
    output::write_advice(&sections.join("\n"))?;

    let mut problems: Vec<_> = catalogs.iter().flat_map(|catalog| catalog.problems.clone()).collect();
    let Some(last) = problems.pop() else { return Ok(()) };
    problems.iter().for_each(output::eprint_line);
    Err(last)
}

fn describe(catalog: &Catalog, all: &[Catalog]) -> String {
    let mut out = format!(
        "cluster {}, {}, branch {:08x}, kept for {}",
        text::sanitize(&text::or_dash(catalog.cluster.as_ref())),
        text::format_bytes(catalog.size),
        catalog.branch,
        text::format_exact_seconds(catalog.keep_ms / 1000)
    );
    out.extend(catalog.restored_from.map(|source| format!(", restored from branch {source:08x}")));
    out.push('\n');

    let periods = catalog.periods(&SlotSet::all());
    if periods.is_empty() {
        out += "no moment can be restored yet\n";
    } else {
        let rows = periods.iter().map(|period| {
            format!("{}\t{}", text::format_time(*period.start()), text::format_time(*period.end()))
        });
        out += &text::format_table("FROM\tTO", &[], rows);
    }
    out.extend(catalog.events(all).into_iter().map(|event| event + "\n"));
    out
}
