//! `catstore rebalance` distributes the data across the groups. `catstore drain` permanently removes a worker
//! from its group, or moves a group's slots away and removes the group.

use super::{member, status};
use crate::api::{DrainRequest, Plan, PlannedMigration, RebalanceRequest};
use crate::client::Client;
use crate::cmd::options::ClientArgs;
use crate::cmd::terminal::{output, progress};
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};

/// Arguments of `catstore rebalance`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Show the planned migrations without starting them
    #[arg(long)]
    dry_run: bool,
    /// Allow moving slots to groups with fewer voters, which reduces fault tolerance
    #[arg(long)]
    accept_fewer_copies: bool,
    /// Return without waiting for the migrations to finish
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Arguments of `catstore drain`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct DrainArgs {
    #[command(subcommand)]
    verb: Option<DrainVerb>,
    /// Server or worker to remove from its group; the other replicas keep the data
    #[arg(value_name = "NAME|IDX", required_unless_present = "group", conflicts_with = "group")]
    member: Option<String>,
    /// Allow leaving the group with a single voter, which acknowledges writes from one disk
    #[arg(long, conflicts_with = "group")]
    accept_fewer_copies: bool,
    /// Group to remove after moving its slots to the other groups, by index or name
    #[arg(long, value_name = "NAME|IDX")]
    group: Option<String>,
    /// Show the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Return without waiting for the drain to finish
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, clap::Subcommand)]
enum DrainVerb {
    /// Cancel the drain of a group and its running migration; the group keeps its remaining data
    Cancel {
        /// The group, by name or index
        #[arg(value_name = "GROUP")]
        group: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

impl Args {
    /// Prints the plan and waits for its migrations to finish.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect()?;
        let request =
            RebalanceRequest { dry_run: self.dry_run, accept_fewer_copies: self.accept_fewer_copies };
        let mut plan = client.rebalance(request)?;
        output::write_advice(&describe(&plan))?;
        if self.dry_run || self.no_wait || is_complete(&plan) {
            return Ok(());
        }
        let poll = RebalanceRequest { dry_run: true, ..request };
        progress::poll_until_done(|| {
            plan = client.rebalance(poll)?;
            let has_ended = !plan.is_rebalancing && plan.running.is_empty();
            let is_done = has_ended || is_complete(&plan) && plan.leaderless_groups.is_empty();
            Ok((!is_done).then(|| progress_lines(&plan)))
        })?;
        if is_complete(&plan) && plan.obstacles.is_empty() {
            return output::write(b"the groups are balanced\n");
        }
        output::write_advice(&format!("the rebalance has ended, and this remains:\n{}", describe(&plan)))
    }
}

impl DrainArgs {
    /// Prints the plan and waits for the drain to finish.
    pub fn run(self) -> Result<()> {
        if let Some(DrainVerb::Cancel { group, client }) = &self.verb {
            return cancel_drain(&client.connect()?, group);
        }
        let client = self.client.connect()?;
        let DrainArgs { member, group, dry_run, accept_fewer_copies, .. } = self;
        let index = member.map(|text| member::find(&client, &text)).transpose()?;
        let label = index.map(|index| member::label(&client.cached_view(), index));
        let group = group.map(|group| find_group(&client, &group)).transpose()?;
        let request = DrainRequest { index, group, dry_run, undo: false, accept_fewer_copies };
        let reply = client.drain(request)?;
        let group = reply.group;
        let (intent, done) = match label {
            Some(label) => (
                format!(
                    "{label} will be permanently removed from group {group}; the other replicas keep the data\n"
                ),
                format!("{label} has left group {group}\n"),
            ),
            None => (
                format!(
                    "{}group {group} will then be removed and its workers will exit\n",
                    describe(&reply.plan)
                ),
                format!("group {group} was removed\n"),
            ),
        };
        if !reply.done {
            output::write_advice(&intent)?;
            if dry_run || self.no_wait {
                return Ok(());
            }
            // Poll with dry runs. Repeating the real request would restart a drain that another operator has
            // cancelled.
            progress::poll_until_done(|| {
                let current = client.drain(DrainRequest { dry_run: true, ..request })?;
                if current.keeps_slots && !current.done {
                    let detail = format!("the drain of group {group} was cancelled, so it keeps its slots");
                    return Err(Error::new(ErrorCode::Conflict, detail)
                        .hint("run the same command to restart the drain"));
                }
                Ok((!current.done).then(|| progress_lines(&current.plan)))
            })?;
        }
        output::write_advice(&done)
    }
}

fn cancel_drain(client: &Client, group: &str) -> Result<()> {
    let group = find_group(client, group)?;
    let reply = client.drain(DrainRequest { group: Some(group), undo: true, ..DrainRequest::default() })?;
    let running = reply.plan.running.iter().filter(|status| status.task.from == group);
    let lines: String = running.map(|status| progress::format_migration(status) + "\n").collect();
    output::write_advice(&format!("{lines}group {group} keeps its slots\n"))
}

/// Returns the index of the group that `text` identifies by index or name.
pub fn find_group(client: &Client, text: &str) -> Result<u32> {
    if let Ok(index) = text.parse() {
        return Ok(index);
    }
    let named = status::fetch(client)?.groups.into_iter().find(|group| group.name.as_deref() == Some(text));
    named.map(|group| group.group).ok_or_else(|| {
        Error::new(ErrorCode::NotFound, format!("there is no group {text}"))
            .hint("run `catstore status` to list the groups")
    })
}

fn is_complete(plan: &Plan) -> bool {
    plan.migrations.is_empty() && plan.running.is_empty()
}

/// Describes the running migrations and counts the pending ones.
fn progress_lines(plan: &Plan) -> Vec<String> {
    let mut lines: Vec<String> = plan.running.iter().map(progress::format_migration).collect();
    if !plan.migrations.is_empty() {
        lines.push(format!("{} pending", text::pluralize(plan.migrations.len() as u64, "migration")));
    }
    lines.extend(plan.obstacles.iter().map(|obstacle| obstacle.detail.clone()));
    lines.extend(plan.leaderless_groups.iter().map(leaderless_note));
    lines
}

fn leaderless_note(group: &u32) -> String {
    format!("group {group} has no leader: slots cannot move to or from it")
}

/// Describes the running and planned migrations, and the groups that cannot take part in them.
fn describe(plan: &Plan) -> String {
    let mut lines: Vec<String> = plan.running.iter().map(progress::format_migration).collect();
    lines.extend(plan.migrations.iter().map(
        |PlannedMigration { from, to, subject, keys, bytes, .. }| {
            let keys = text::pluralize(*keys, "key");
            format!("{subject} from group {from} to {to}: about {keys}, {}", text::format_bytes(*bytes))
        },
    ));
    lines.extend(plan.obstacles.iter().map(ToString::to_string));
    lines.extend(plan.leaderless_groups.iter().map(leaderless_note));
    if lines.is_empty() {
        lines.push("nothing needs to move".to_owned());
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Obstacle, SlotSet, SlotSpan};

    #[test]
    fn plan_lists_migrations_and_blocked_groups() {
        let mut plan = Plan::default();
        assert_eq!(describe(&plan), "nothing needs to move\n");
        let slots = SlotSet::from_spans([SlotSpan { first: 0, last: 8191 }]);
        plan.migrations.push(PlannedMigration {
            from: 0,
            to: 1,
            slots,
            subject: "8192 slots".into(),
            keys: 1000,
            bytes: 2048,
        });
        plan.obstacles.push(Obstacle {
            group: 3,
            detail: "group 3 needs 2 more members".into(),
            advice: Vec::new(),
        });
        plan.leaderless_groups.push(5);
        let description = describe(&plan);
        assert!(description.starts_with(
            "8192 slots from group 0 to 1: about 1000 keys, 2.00 KiB\ngroup 3 needs 2 more members\n"
        ));
        assert!(
            description.ends_with("group 5 has no leader: slots cannot move to or from it\n"),
            "{description}"
        );
        assert_eq!(
            progress_lines(&plan),
            [
                "1 migration pending",
                "group 3 needs 2 more members",
                "group 5 has no leader: slots cannot move to or from it"
            ]
        );
    }
}
