//! What operators do to nodes and groups. `catstore clear IDX` removes every key of a group, `--all` of all groups. `catstore close IDX`
//! closes the store of a worker, or a master, while the process stays; `catstore open IDX` opens it again. `catstore promote IDX` revives
//! a group whose majority is gone from the copy of one member: it says first what may be missing, and does it only with
//! `--accept-data-loss`.

use super::options::{AuthArgs, ClientArgs, connect, masters_or_default};
use super::{output, progress, text};
use crate::client::{Client, parse_address};
use crate::cluster::view::{ClusterView, Problem, PromoteReply};
use crate::error::{Error, ErrorCode, Result};
use serde::Serialize;
use std::collections::BTreeSet;

/// Arguments of `catstore clear`.
#[derive(Debug, clap::Args)]
pub struct ClearArgs {
    /// The group: the index of its founder
    #[arg(value_name = "IDX", required_unless_present = "all", conflicts_with = "all")]
    index: Option<u32>,
    /// Every group
    #[arg(long)]
    all: bool,
    /// Does not ask; a script has to say it
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl ClearArgs {
    /// Asks, then clears.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect()?;
        if !self.yes {
            let what = self.index.map_or_else(|| "all groups".to_owned(), |index| format!("group {index}"));
            output::confirm("clear", &format!("Remove every key of {what}?"))?;
        }
        let mut cleared = BTreeSet::new();
        self.clear(&client, &mut cleared).map_err(|error| {
            if cleared.is_empty() {
                return error;
            }
            let groups: Vec<String> = cleared.iter().map(u32::to_string).collect();
            let detail = format!(
                "the outcome is partial: cleared group {}, then failed ({}); other groups may still hold keys",
                groups.join(", "),
                error.code().as_str()
            );
            Error::new(ErrorCode::UnknownOutcome, detail).hint("check catstore status, then run the command again")
        })
    }

    /// Clears the requested groups, and adds each to `cleared` once it is done.
    fn clear(&self, client: &Client, cleared: &mut BTreeSet<u32>) -> Result<()> {
        loop {
            let before = client.cluster()?;
            let there = before.groups.iter().filter(|group| !group.members.is_empty());
            let groups =
                self.index.map_or_else(|| there.map(|group| group.group).collect(), |index| vec![index]);
            for group in groups {
                let keys = client.clear_group(group)?;
                cleared.insert(group);
                output::eprint_if_terminal(format!(
                    "group {group}: {} removed",
                    text::pluralize(keys, "key")
                ));
            }
            if self.index.is_some() || is_quiet(&before, &client.cluster()?) {
                return Ok(());
            }
            // Keys that went to a group that was cleared already, from one that was not yet, are still there.
            output::eprint_if_terminal("the cluster changed meanwhile, and slots may have moved; once more");
            std::thread::sleep(progress::POLL_INTERVAL);
        }
    }
}

/// True if no slot can have changed hands between two looks at the cluster, also not there and back: every step of a
/// move raises the topology's epoch.
fn is_quiet(before: &ClusterView, after: &ClusterView) -> bool {
    before.version() == after.version() && before.migrations.is_empty()
}

/// Arguments of `catstore close` and `catstore open`.
#[derive(Debug, clap::Args)]
#[command(override_usage = "catstore close|open <IDX | --master [ADDR]> [OPTIONS]")]
pub struct CloseArgs {
    /// The worker
    #[arg(value_name = "IDX", required_unless_present = "master")]
    index: Option<u32>,
    /// Without IDX: the master at ADDR; no ADDR is needed if there is one. With IDX: where the cluster is
    #[arg(long, value_name = "ADDR,…", num_args = 0..=1)]
    master: Option<Option<String>>,
    #[command(flatten)]
    token: AuthArgs,
}

impl CloseArgs {
    /// Closes the node, or opens it.
    pub fn run(self, closes: bool) -> Result<()> {
        let named = self.master.flatten().or_else(|| std::env::var("CATSTORE_MASTER").ok());
        let named: Vec<String> = named.iter().flat_map(|list| list.split(',')).map(str::to_owned).collect();
        let client = connect(&named, &self.token)?;
        let (done, word) = match self.index {
            Some(index) if closes => (client.close_worker(index), index.to_string()),
            Some(index) => (client.open_worker(index), index.to_string()),
            None => {
                let master = the_master(&masters_or_default(&named), &client.cached_view().masters)?;
                let done = if closes { client.close_master(&master) } else { client.open_master(&master) };
                (done, format!("--master {master}"))
            }
        };
        if closes && done.is_ok() {
            output::eprint_if_terminal(format!("closed; `catstore open {word}` opens it again"));
        }
        done
    }
}

/// The master that is meant by `named`, of those that the cluster has: the only one, or the only one that is named. That may have
/// another address here than in its cluster.
fn the_master(named: &[String], masters: &[String]) -> Result<String> {
    match (masters, named) {
        ([only], _) => Ok(only.clone()),
        (_, [one]) => parse_address(one),
        _ => Err(Error::new(ErrorCode::Usage, format!("this cluster has {} masters", masters.len()))
            .hint(format!("say --master with one of: {}", masters.join(", ")))),
    }
}

/// Arguments of `catstore promote`.
#[derive(Debug, clap::Args)]
pub struct PromoteArgs {
    /// The worker whose copy the group goes on from
    #[arg(value_name = "IDX")]
    index: u32,
    /// Does it; without this it only says what may be missing
    #[arg(long)]
    accept_data_loss: bool,
    /// One JSON document
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// What `--json` prints where nothing was done: a problem document, and what it would be.
#[derive(Serialize)]
struct PromotionRefusal<'a> {
    #[serde(flatten)]
    problem: Problem,
    #[serde(flatten)]
    reply: &'a PromoteReply,
}

impl PromoteArgs {
    /// Says what may be missing; with the flag, promotes and waits until the group serves.
    pub fn run(self) -> Result<()> {
        let (index, client) = (self.index, self.client.connect()?);
        let plan = client.promote(index, false)?;
        if plan.incarnation.is_none() && !self.accept_data_loss {
            let error = Error::new(ErrorCode::Conflict, warning(&plan)).hint(format!(
                "nothing was done: start a lost voter again if you can (catstore status says how), else type: \
                 catstore promote {index} --accept-data-loss"
            ));
            if self.json {
                output::write_json(&PromotionRefusal {
                    problem: output::problem_details(&error),
                    reply: &plan,
                })?;
            }
            return Err(error);
        }
        if plan.incarnation.is_none() {
            output::eprint_line(warning(&plan));
        }
        let incarnation = client.promote(index, true)?.incarnation;
        // What the first answer said: the second one may be that of a repeat.
        let done = PromoteReply { incarnation, ..plan };
        progress::poll_until_done(|| {
            let facts = client.worker_report(index)?;
            // It hears of it within a second, and opens its store anew; then it has to hear which slots are its own.
            if facts.role == "leader" && Some(facts.incarnation) >= incarnation && !facts.awaiting_slots {
                return Ok(None);
            }
            let detail = format!("worker {index} is promoted, but group {} does not serve yet", done.group);
            Err(Error::new(ErrorCode::NoQuorum, detail).hint(format!("see the log of worker {index}")))
        })?;
        if self.json {
            return output::write_json(&done);
        }
        let (group, incarnation) = (done.group, incarnation.unwrap_or_default());
        let line =
            format!("group {group} serves again: incarnation {incarnation}, from worker {index}'s copy\n");
        output::write(line.as_bytes())
    }
}

/// What the promotion costs, as a sentence.
fn warning(plan: &PromoteReply) -> String {
    let PromoteReply { group, index, data_loss: missing, removed: left_behind, .. } = plan;
    let never = left_behind.iter().map(|index| format!("; worker {index} may never come back to it"));
    let never: String = never.collect();
    format!(
        "group {group} would go on from worker {index}'s copy, and acknowledged writes may be lost: {missing}{never}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::slot_migration::{MigrationTask, SlotSet};
    use crate::cmd::{Cli, CliCommand};
    use clap::Parser;

    #[test]
    fn all_is_cleared_only_if_no_slot_moved() {
        let of = |epoch, migrations: &[MigrationTask]| ClusterView {
            epoch,
            migrations: migrations.to_vec(),
            ..ClusterView::default()
        };
        let order =
            MigrationTask { id: 1, slots: SlotSet::all(), from: 0, to: 1, cancelled: false, switched: false };
        let moving = std::slice::from_ref(&order);
        assert!(is_quiet(&of(7, &[]), &of(7, &[])));
        assert!(!is_quiet(&of(7, &[]), &of(11, &[])), "there and back");
        assert!(!is_quiet(&of(7, &[]), &of(8, moving)), "a migration begins");
        assert!(!is_quiet(&of(8, moving), &of(9, &[])), "and ends");
        assert!(!is_quiet(&of(8, moving), &of(8, moving)), "one is under way all the time");
    }

    fn parse(line: &str) -> Option<CloseArgs> {
        match Cli::try_parse_from(format!("catstore close {line}").split_whitespace()).ok()?.command {
            CliCommand::Close(args) => Some(args),
            _ => None,
        }
    }

    #[test]
    fn a_worker_or_the_master() {
        let read = |line| parse(line).map(|which| (which.index, which.master));
        assert_eq!(read("0"), Some((Some(0), None)));
        assert_eq!(read("0 --master 3005"), Some((Some(0), Some(Some("3005".into())))));
        assert_eq!(read("--master"), Some((None, Some(None))));
        assert_eq!(read("--master 3005"), Some((None, Some(Some("3005".into())))));
        assert_eq!(read(""), None);
    }

    #[test]
    fn the_master_that_is_meant() {
        let list = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let (one, three) = (list("a:1"), list("127.0.0.1:3000 b:1 c:1"));
        assert_eq!(the_master(&list("w:1"), &one).unwrap(), "a:1");
        assert_eq!(the_master(&list("3000"), &three).unwrap(), "127.0.0.1:3000");
        assert_eq!(the_master(&list("mapped:1"), &three).unwrap(), "mapped:1");
        let error = the_master(&list("b:1 c:1"), &three).unwrap_err();
        assert!(error.to_string().contains("127.0.0.1:3000, b:1, c:1"), "{error}");
    }

    #[test]
    fn the_warning_says_what_is_lost_and_who_is_left() {
        let plan = PromoteReply {
            group: 0,
            index: 1,
            data_loss: "its log ends at entry 7".into(),
            incarnation: None,
            removed: vec![0, 2],
        };
        assert_eq!(
            warning(&plan),
            "group 0 would go on from worker 1's copy, and acknowledged writes may be lost: its log ends at entry 7; \
             worker 0 may never come back to it; worker 2 may never come back to it"
        );
    }
}
