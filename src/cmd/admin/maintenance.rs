//! Administrative commands: `clear` deletes all keys of a database or a group, `close` and `open` control a
//! node's store while its process keeps running, and `promote` recovers a group that has permanently lost its
//! quorum.

use super::{member, status};
use crate::api::{ClusterView, GroupState, MasterStatus, NodeState, Problem, PromoteReply, RecoverRequest};
use crate::backoff::Backoff;
use crate::client::{Client, parse_address};
use crate::cmd::database_url::DatabaseUrl;
use crate::cmd::options::{AuthArgs, ClientArgs, connect, parse_database};
use crate::cmd::terminal::{output, progress};
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::Duration;

/// Masters that have no leader for this long are not merely electing one.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long after its leader has stepped down a master may still claim a quorum, and so prevent a recovery.
const STALE_QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a recovered master may take to hear from the workers.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// A survivor without a quorum may not know whether its group is archived.
const BACKUP_WARNING: &str = "if you have a continuous backup, stop the group's applications first: \
    restoring the lost writes \
                              afterwards would overwrite newer ones";

/// Arguments of `catstore clear`.
#[derive(Debug, clap::Args)]
#[command(override_usage = "catstore clear <IDX | --db DATABASE | --all> [OPTIONS]")]
pub struct ClearArgs {
    /// Group to clear, identified by the index of the worker that created it
    #[arg(value_name = "IDX", required_unless_present_any = ["all", "db"], conflicts_with_all = ["all", "db"])]
    index: Option<u32>,
    /// Name or number of the database to clear
    #[arg(long, value_name = "DATABASE", value_parser = parse_database, conflicts_with = "all")]
    db: Option<String>,
    /// Clear all groups
    #[arg(long)]
    all: bool,
    /// Skip the confirmation prompt; required without a terminal
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl ClearArgs {
    /// Prompts for confirmation and clears the database or the groups.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect_patiently()?;
        if let Some(name) = &self.db {
            let database = client.database(client.find_database(name)?)?;
            if !self.yes {
                output::confirm("clear", &format!("Delete every key of database {name}?"))?;
            }
            return database.clear_database();
        }
        if !self.yes {
            let scope = self.index.map_or_else(|| "all groups".to_owned(), |index| format!("group {index}"));
            output::confirm("clear", &format!("Delete every key of every database in {scope}?"))?;
        }
        let mut cleared = BTreeSet::new();
        self.clear(&client, &mut cleared).map_err(|error| {
            if cleared.is_empty() {
                return error;
            }
            let groups: Vec<String> = cleared.iter().map(u32::to_string).collect();
            let detail = format!(
                "partial outcome: some groups ({}) were cleared before an error occurred ({}); \
                 other groups may still hold keys",
                groups.join(", "),
                error.code().as_str()
            );
            Error::new(ErrorCode::UnknownOutcome, detail)
                .hint("check `catstore status`, then run the command again")
        })
    }

    /// Clears the requested groups, and adds each to `cleared` once it is done.
    fn clear(&self, client: &Client, cleared: &mut BTreeSet<u32>) -> Result<()> {
        loop {
            let before = client.cluster()?;
            let populated = before.groups.iter().filter(|group| !group.members.is_empty());
            let groups =
                self.index.map_or_else(|| populated.map(|group| group.group).collect(), |index| vec![index]);
            for group in groups {
                let keys = client.clear_group(group)?;
                cleared.insert(group);
                output::eprint_if_terminal(format!(
                    "group {group}: {} removed",
                    text::pluralize(keys, "key")
                ));
            }
            if self.index.is_some() || slots_are_stable(&before, &client.cluster()?) {
                return Ok(());
            }
            // Keys may have migrated from a group that was not yet cleared to one that already was.
            output::eprint_if_terminal("the topology changed and slots may have moved; clearing again");
            std::thread::sleep(progress::POLL_INTERVAL);
        }
    }
}

/// Returns true if no slot can have moved between the two views. A slot that moved and then moved back is also
/// detected, because every step of a migration increments the epoch.
fn slots_are_stable(before: &ClusterView, after: &ClusterView) -> bool {
    before.version() == after.version() && before.migrations.is_empty()
}

/// Arguments of `catstore close` and `catstore open`.
#[derive(Debug, clap::Args)]
#[command(override_usage = "catstore close|open <NAME | IDX | --master [ADDR]> [OPTIONS]")]
pub struct CloseArgs {
    /// Name of the server, or index of the worker
    #[arg(value_name = "NAME|IDX", required_unless_present = "master")]
    member: Option<String>,
    /// With NAME or IDX, the address of the cluster. Otherwise, the master to close or open; ADDR is optional if
    /// there is only one master
    #[arg(long, value_name = "ADDR,…", num_args = 0..=1)]
    master: Option<Option<String>>,
    #[command(flatten)]
    auth: AuthArgs,
}

impl CloseArgs {
    /// Closes or opens the node.
    pub fn run(self, should_close: bool) -> Result<()> {
        let addresses = self.master.flatten().or_else(|| std::env::var("CATSTORE_MASTER").ok());
        let addresses: Vec<String> =
            addresses.iter().flat_map(|list| list.split(',')).map(str::to_owned).collect();
        let client = connect(&addresses, &self.auth)?;
        let (result, open_args) = match self.member {
            Some(text) if should_close => (client.close_worker(member::find(&client, &text)?), text),
            Some(text) => (client.open_worker(member::find(&client, &text)?), text),
            None => {
                let master = select_master(&addresses, &client.cached_view().masters)?;
                let result =
                    if should_close { client.close_master(&master) } else { client.open_master(&master) };
                (result, format!("--master {master}"))
            }
        };
        if should_close && result.is_ok() {
            output::eprint_if_terminal(format!("closed; reopen it with `catstore open {open_args}`"));
        }
        result
    }
}

/// Selects the cluster's only master, or else the only address that the user gave. That address is not
/// checked against `masters`, because it may be translated by NAT or a port mapping.
fn select_master(addresses: &[String], masters: &[String]) -> Result<String> {
    match (masters, addresses) {
        ([only], _) => Ok(only.clone()),
        (_, [address]) => {
            DatabaseUrl::find(addresses)?.map_or_else(|| parse_address(address), |url| Ok(url.address))
        }
        _ => Err(Error::new(ErrorCode::Usage, format!("this cluster has {} masters", masters.len()))
            .hint(format!("pass --master with one of: {}", masters.join(", ")))),
    }
}

/// Arguments of `catstore promote`.
#[derive(Debug, clap::Args)]
pub struct PromoteArgs {
    /// Server or worker whose data the group continues with
    #[arg(value_name = "NAME|IDX")]
    member: String,
    /// Perform the promotion instead of only reporting what may be lost
    #[arg(long)]
    accept_data_loss: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// The JSON output without `--accept-data-loss`: a problem document plus the effects of the promotion.
#[derive(Serialize)]
struct PromotionPreview<'a> {
    #[serde(flatten)]
    problem: Problem,
    #[serde(flatten)]
    reply: &'a PromoteReply,
}

impl PromoteArgs {
    /// Reports the possible data loss. With `--accept-data-loss`, promotes the worker and waits until the
    /// group is available.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect()?;
        let index = member::find(&client, &self.member)?;
        let view = client.cached_view();
        let label = member::label(&view, index);
        if member::server_name(&view, index).is_some()
            && let Some(reply) = self.recover_masters(&client, index)?
        {
            return self.print(
                &reply,
                format!("the cluster has a quorum again, and the group of {label} has lost nothing"),
            );
        }
        let plan = client.promote(index, false)?;
        if plan.incarnation.is_none() {
            output::eprint_line(data_loss_warning(&view, &plan));
        }
        if plan.incarnation.is_none() && !self.accept_data_loss {
            output::eprint_line(BACKUP_WARNING);
            let error = self.nothing_changed();
            if self.json {
                output::write_json(&PromotionPreview {
                    problem: output::problem_details(&error),
                    reply: &plan,
                })?;
            }
            return Err(error);
        }
        let incarnation = client.promote(index, true)?.incarnation;
        // Report the data loss from the first reply, because the second request may have been a retry.
        let done = PromoteReply { incarnation, ..plan };
        let mut has_backup = false;
        progress::poll_until_done(|| {
            let report = client.worker_report(index)?;
            has_backup = report.archive.is_some();
            // The worker learns of the promotion from its next heartbeat, reopens its store, and then waits
            // for its slot assignment.
            if report.leader.is_some() && Some(report.incarnation) >= incarnation && !report.awaiting_slots {
                return Ok(None);
            }
            let detail = format!("{label} was promoted, but group {} is not available yet", done.group);
            Err(Error::new(ErrorCode::NoQuorum, detail).hint(format!("see the log of {label}")))
        })?;
        self.print(&done, format!("group {} is available again, with the data of {label}", done.group))?;
        if has_backup {
            output::eprint_line(
                "before you start the applications, run `catstore restore list`, which says whether the \
                 backup has later \
                 writes, and how to bring them back",
            );
        }
        Ok(())
    }

    /// Makes the server of worker `index` the only master, if the masters have lost their quorum. Returns the result of
    /// the command if its group needs nothing more.
    fn recover_masters(&self, client: &Client, index: u32) -> Result<Option<PromoteReply>> {
        let led_status = || status::fetch(client).ok().filter(|status| status.leader.is_some());
        // A leader without a majority steps down during this wait. If it stays, only this client is cut off.
        let has_quorum = Backoff::up_to(progress::POLL_INTERVAL)
            .within(ELECTION_TIMEOUT)
            .wait_for(|| led_status().is_some_and(|status| is_majority_open(&status)));
        if has_quorum || led_status().is_some() {
            return Ok(None);
        }
        let recover = || client.recover_masters(index, RecoverRequest { dry_run: !self.accept_data_loss });
        let notes = Backoff::up_to(progress::POLL_INTERVAL)
            .within(STALE_QUORUM_TIMEOUT)
            .retry(|error: &Error| error.code() == ErrorCode::Conflict, recover)?;
        output::eprint_line(format!(
            "the cluster has lost its majority; this is what {} knows of it:",
            self.member
        ));
        notes.iter().for_each(|note| output::eprint_line(format!("  - {note}")));
        output::eprint_line(
            "a server that is only cut off must be stopped, or the writes that it accepts will be lost",
        );
        if !self.accept_data_loss {
            output::eprint_line(BACKUP_WARNING);
            return Err(self.nothing_changed());
        }
        let waiting = || {
            Error::new(ErrorCode::NoQuorum, "the recovered master has not started")
                .hint("see the log of its server")
        };
        let status = Backoff::up_to(progress::POLL_INTERVAL)
            .within(RECOVERY_TIMEOUT)
            .retry(|_| true, || led_status().filter(|status| !status.warming_up).ok_or_else(waiting))?;
        let group = status.groups.iter().find(|group| group.members.contains(&index));
        Ok(group
            .filter(|group| {
                group.state != GroupState::Unknown && group.leader.is_some() && group.advice.is_empty()
            })
            .map(|group| PromoteReply {
                group: group.group,
                index,
                data_loss: String::new(),
                incarnation: Some(group.incarnation),
                removed: Vec::new(),
            }))
    }

    fn nothing_changed(&self) -> Error {
        Error::new(ErrorCode::Conflict, "nothing was changed").hint(format!(
            "start the other members with their data if you can, which loses nothing, or run `catstore \
             promote {} --accept-data-loss`",
            self.member
        ))
    }

    fn print(&self, reply: &PromoteReply, line: String) -> Result<()> {
        if self.json { output::write_json(reply) } else { output::write_advice(&(line + "\n")) }
    }
}

/// Returns whether most of the masters that vote have told this client that they are open.
fn is_majority_open(status: &MasterStatus) -> bool {
    let voters = status.masters.iter().filter(|master| status.voters.contains(&master.index));
    let open = voters.filter(|master| master.state == Some(NodeState::Open));
    2 * open.count() > status.voters.len()
}

/// Lists the consequences of a promotion, one per line.
fn data_loss_warning(view: &ClusterView, plan: &PromoteReply) -> String {
    let PromoteReply { group, index, data_loss, removed, .. } = plan;
    let removals = removed.iter().map(|index| match member::server_name(view, *index) {
        Some(name) => {
            format!("if {name} returns, it will rejoin by itself, and keep any old data aside while its disk has room")
        }
        None => format!("worker {index} will be removed permanently"),
    });
    let label = member::label(view, *index);
    let items = data_loss.split("; ").map(str::to_owned).chain(removals);
    let items: String = items.map(|item| format!("\n  - {item}")).collect();
    format!("if group {group} continues from {label}, acknowledged writes may be lost:{items}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{MigrationTask, SlotSet};
    use crate::cmd::{Cli, CliCommand};
    use clap::Parser;

    #[test]
    fn clear_all_finishes_only_if_no_slot_moved() {
        let view = |epoch, migrations: &[MigrationTask]| ClusterView {
            epoch,
            migrations: migrations.to_vec(),
            ..ClusterView::default()
        };
        let task =
            MigrationTask { id: 1, slots: SlotSet::all(), from: 0, to: 1, cancelled: false, switched: false };
        let moving = std::slice::from_ref(&task);
        assert!(slots_are_stable(&view(7, &[]), &view(7, &[])));
        assert!(!slots_are_stable(&view(7, &[]), &view(11, &[])), "slots moved and moved back");
        assert!(!slots_are_stable(&view(7, &[]), &view(8, moving)), "a migration started");
        assert!(!slots_are_stable(&view(8, moving), &view(9, &[])), "a migration finished");
        assert!(!slots_are_stable(&view(8, moving), &view(8, moving)), "a migration is still running");
    }

    fn parse(line: &str) -> Option<CloseArgs> {
        match Cli::try_parse_from(format!("catstore close {line}").split_whitespace()).ok()?.command {
            CliCommand::Close(args) => Some(args),
            _ => None,
        }
    }

    #[test]
    fn close_accepts_a_worker_or_a_master() {
        let read = |line| parse(line).map(|args| (args.member, args.master));
        assert_eq!(read("0"), Some((Some("0".into()), None)));
        assert_eq!(read("0 --master 3005"), Some((Some("0".into()), Some(Some("3005".into())))));
        assert_eq!(read("--master"), Some((None, Some(None))));
        assert_eq!(read("--master 3005"), Some((None, Some(Some("3005".into())))));
        assert_eq!(read(""), None);
    }

    #[test]
    fn selects_the_only_master_or_the_given_address() {
        let list = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let one = list("a:1");
        let three = list("127.0.0.1:3000 b:1 c:1");
        assert_eq!(select_master(&list("w:1"), &one).unwrap(), "a:1");
        assert_eq!(select_master(&list("3000"), &three).unwrap(), "127.0.0.1:3000");
        assert_eq!(select_master(&list("mapped:1"), &three).unwrap(), "mapped:1");
        let error = select_master(&list("b:1 c:1"), &three).unwrap_err();
        assert!(error.to_string().contains("127.0.0.1:3000, b:1, c:1"), "{error}");
    }

    #[test]
    fn warning_lists_data_loss_and_removed_workers() {
        let plan = PromoteReply {
            group: 0,
            index: 1,
            data_loss: "it has the writes up to noon; later writes will be lost".into(),
            incarnation: None,
            removed: vec![0, 2],
        };
        assert_eq!(
            data_loss_warning(&ClusterView::default(), &plan),
            "if group 0 continues from worker 1, acknowledged writes may be lost:\n  \
             - it has the writes up to noon\n  \
             - later writes will be lost\n  \
             - worker 0 will be removed permanently\n  \
             - worker 2 will be removed permanently"
        );
    }
}
