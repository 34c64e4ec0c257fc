//! `catstore rebalance` moves slots until every group has its share. `catstore drain --group IDX`: a group gives its slots to the others
//! and is dissolved; `catstore drain IDX`: a worker leaves its group for good. Both show how far that is.

use super::options::ClientArgs;
use super::{output, progress, text};
use crate::cluster::view::{DrainRequest, Plan, PlannedMigration, RebalanceRequest};
use crate::error::{Error, ErrorCode, Result};

/// Arguments of `catstore rebalance`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only says what would move where
    #[arg(long)]
    dry_run: bool,
    /// Slots may go to groups with fewer voters, which keep fewer copies
    #[arg(long)]
    accept_fewer_copies: bool,
    /// From now on slots move by themselves (as at first), or only on this command; `off` also calls off what moves
    #[arg(long, value_name = "on|off", value_parser = ["on", "off"], conflicts_with = "dry_run")]
    auto: Option<String>,
    /// Does not wait until it is done
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Arguments of `catstore drain`.
#[derive(Debug, clap::Args)]
pub struct DrainArgs {
    /// The worker that leaves its group; the others hold the same keys
    #[arg(value_name = "IDX", required_unless_present = "group", conflicts_with = "group")]
    index: Option<u32>,
    /// The group whose slots go to the others
    #[arg(long, value_name = "IDX")]
    group: Option<u32>,
    /// Only says what would happen
    #[arg(long)]
    dry_run: bool,
    /// With --group: it keeps the slots that it still has
    #[arg(long, requires = "group", conflicts_with = "dry_run")]
    undo: bool,
    /// Does not wait until it is done
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Says what moves, and waits for it.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect()?;
        let auto = self.auto.map(|auto| auto == "on");
        let (dry_run, accept_fewer_copies) = (self.dry_run, self.accept_fewer_copies);
        let request = RebalanceRequest { dry_run, accept_fewer_copies, auto };
        let plan = client.rebalance(request)?;
        if auto == Some(false) {
            return output::write(b"slots do not move by themselves any more\n");
        }
        output::write(describe(&plan).as_bytes())?;
        if self.dry_run || self.no_wait || is_over(&plan) {
            return Ok(());
        }
        let look = RebalanceRequest { dry_run: true, auto: None, ..request };
        progress::poll_until_done(|| {
            let plan = client.rebalance(look)?;
            let is_over = is_over(&plan) && plan.leaderless_groups.is_empty();
            Ok((!is_over).then(|| lines(&plan)))
        })?;
        output::write(b"every group has its share\n")
    }
}

impl DrainArgs {
    /// Says what happens, and waits for it.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect()?;
        let DrainArgs { index, group, dry_run, undo, .. } = self;
        let request = DrainRequest { index, group, dry_run, undo };
        let reply = client.drain(request)?;
        let group = reply.group;
        let (intent, done) = match index {
            _ if undo => return output::write(format!("group {group} keeps its slots\n").as_bytes()),
            Some(index) => (
                format!("worker {index} leaves group {group} for good; the others hold its keys\n"),
                format!("worker {index} has left group {group}\n"),
            ),
            None => (
                format!("{}then group {group} is dissolved, and its workers end\n", describe(&reply.plan)),
                format!("group {group} is dissolved\n"),
            ),
        };
        if !reply.done {
            output::write(intent.as_bytes())?;
            if dry_run || self.no_wait {
                return Ok(());
            }
            // To ask again would drain a group again that somebody lets keep its slots.
            progress::poll_until_done(|| {
                let now = client.drain(DrainRequest { dry_run: true, ..request })?;
                if now.keeps_slots && !now.done {
                    let detail = format!("group {group} keeps its slots: somebody called its drain off");
                    return Err(
                        Error::new(ErrorCode::Conflict, detail).hint("the same command drains it again")
                    );
                }
                Ok((!now.done).then(|| lines(&now.plan)))
            })?;
        }
        output::write(done.as_bytes())
    }
}

fn is_over(plan: &Plan) -> bool {
    plan.migrations.is_empty() && plan.running.is_empty()
}

/// The moves under way, and how many are to come.
fn lines(plan: &Plan) -> Vec<String> {
    let to_come = format!("{} to come", text::pluralize(plan.migrations.len() as u64, "migration"));
    let to_come = Some(to_come).filter(|_| !plan.migrations.is_empty());
    plan.running
        .iter()
        .map(progress::format_migration)
        .chain(to_come)
        .chain(plan.leaderless_groups.iter().map(silent))
        .collect()
}

fn silent(group: &u32) -> String {
    format!("group {group} has no leader: nothing moves to it or from it")
}

/// What moves where, who waits, and who is in the way.
fn describe(plan: &Plan) -> String {
    let mut lines: Vec<String> = plan.running.iter().map(progress::format_migration).collect();
    lines.extend(plan.migrations.iter().map(|PlannedMigration { from, to, slots, keys, bytes }| {
        let (slots, keys) = (text::pluralize(slots.count().into(), "slot"), text::pluralize(*keys, "key"));
        format!("{slots} from group {from} to {to}: about {keys}, {}", text::format_bytes(*bytes))
    }));
    lines.extend(plan.waiting_groups.values().cloned());
    if !plan.waiting_groups.is_empty() {
        lines.push("(slots go where fewer vote only by `catstore rebalance --accept-fewer-copies`)".into());
    }
    lines.extend(plan.leaderless_groups.iter().map(silent));
    if lines.is_empty() {
        lines.push("nothing has to move".to_owned());
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::slot_migration::{SlotSet, SlotSpan};

    #[test]
    fn a_plan_says_what_moves_and_who_waits() {
        let mut plan = Plan::default();
        assert_eq!(describe(&plan), "nothing has to move\n");
        let slots = SlotSet::from_spans([SlotSpan { first: 0, last: 8191 }]);
        plan.migrations.push(PlannedMigration { from: 0, to: 1, slots, keys: 1000, bytes: 2048 });
        plan.waiting_groups.insert(3, "group 3 waits for 2 more members".into());
        plan.leaderless_groups.push(5);
        let said = describe(&plan);
        assert!(said.starts_with(
            "8192 slots from group 0 to 1: about 1000 keys, 2.00 KiB\ngroup 3 waits for 2 more members\n"
        ));
        assert!(said.ends_with("group 5 has no leader: nothing moves to it or from it\n"), "{said}");
        assert_eq!(
            lines(&plan),
            ["1 migration to come", "group 5 has no leader: nothing moves to it or from it"]
        );
    }
}
