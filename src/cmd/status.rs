//! `catstore status`: nodes, groups, and what each group may lose. Any master may be asked, each has heard of every worker.

use super::options::ClientArgs;
use super::text::or_dash;
use super::{output, progress, text};
use crate::client::Client;
use crate::cluster::topology::NodeEntry;
use crate::cluster::view::{GroupStatus, MasterStatus, MasterStatusEntry, WorkerReport, WorkerStatus};
use crate::error::{Error, ErrorCode, Result};
use serde_json::json;
use std::time::Duration;

/// Arguments of `catstore status`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// One JSON document
    #[arg(long, conflicts_with = "watch")]
    pub json: bool,
    /// Shows it again each second, until Ctrl-C
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Shows the status.
    pub fn run(self) -> Result<()> {
        let client = self.client.connect()?;
        if self.json {
            let status = fetch(&client)?;
            let mut document = json!(status);
            document["master_voters"] = json!(status.voters);
            document["master_outgoing"] = json!(status.outgoing_voters);
            return output::write_json(&document);
        }
        if !self.watch {
            return output::write(render(&fetch(&client)?).as_bytes());
        }
        loop {
            // A user who watches wants to see it come back.
            let screen = fetch(&client)
                .map_or_else(|error| output::format_error(&error) + "\n", |status| render(&status));
            let clear = if output::is_terminal() { "\x1b[H\x1b[2J" } else { "" };
            output::write(format!("{clear}{screen}").as_bytes())?;
            std::thread::sleep(Duration::from_secs(1));
        }
    }
}

/// Asks all masters at once, and believes the one that leads, else the one with the highest epoch; what each says of itself is added.
pub fn fetch(client: &Client) -> Result<MasterStatus> {
    let addresses = client.cluster()?.masters;
    let answers = client.master_statuses(&addresses);
    // One that is joining knows nothing.
    let known = answers.iter().flatten().filter(|answer| !answer.cluster.is_empty());
    let leads = |answer: &MasterStatus| answer.leader.is_some() && answer.leader == answer.index;
    let Some(mut status) = known.max_by_key(|answer| (leads(answer), answer.epoch)).cloned() else {
        let mut errors = answers.into_iter().filter_map(Result::err);
        return Err(errors.find(|error| error.code() != ErrorCode::Unreachable).unwrap_or_else(|| {
            let detail = format!("no master answers at {}; reads and writes go on", addresses.join(", "));
            Error::new(ErrorCode::Unreachable, detail)
                .hint("start them again, each with the line that it was started with: catstore master PORT")
        }));
    };
    for master in &mut status.masters {
        let answer = addresses.iter().zip(&answers).find(|(address, _)| **address == master.address);
        let state = match answer.map(|(_, answer)| answer) {
            Some(Ok(own)) => {
                master.role = Some(own.role.clone()).filter(|role| !role.is_empty());
                master.software_version = Some(own.software_version.clone());
                if own.cluster.is_empty() { "joining" } else { own.state.as_str() }
            }
            Some(Err(error)) => match error.code() {
                ErrorCode::Closed => "closed",
                ErrorCode::StorageFailure | ErrorCode::Corrupt => "failed",
                ErrorCode::NoQuorum => "starting",
                _ => "silent",
            },
            None => "silent",
        };
        master.state = Some(state.to_owned());
        master.restart_command.take_if(|_| state != "silent");
    }
    Ok(status)
}

/// The status as text.
pub fn render(status: &MasterStatus) -> String {
    let mut out = format!("cluster {} epoch {}\n\n{}\n", status.cluster, status.epoch, masters(status));
    let (workers, removed): (Vec<&WorkerStatus>, Vec<&WorkerStatus>) =
        status.workers.iter().partition(|worker| worker.entry.removal_reason.is_none());
    if workers.is_empty() {
        return out + "no worker yet: start one with `catstore worker 3001`\n";
    }
    let head = "WORKER\tGROUP\tADDRESS\tSTATE\tROLE\tLAG\tKEYS\tSIZE\tVERSION";
    out +=
        &text::format_table(head, &[0, 1, 5, 6, 7], workers.iter().map(|worker| worker_row(status, worker)));
    out.extend(workers.iter().map(|worker| remarks(worker)));
    for WorkerStatus { index, entry: NodeEntry { removal_reason: removed, .. }, .. } in removed {
        out += &format!("removed for good: worker {index} ({})\n", or_dash(removed.as_ref()));
    }
    out.push('\n');
    let head = "GROUP\tLEADER\tVOTERS\tLEARNERS\tSLOTS\tKEYS\tSIZE\tMAY LOSE";
    out += &text::format_table(head, &[0, 1, 4, 5, 6], status.groups.iter().map(group_row));
    for GroupStatus { group, draining, waiting_reason: waits_for, .. } in &status.groups {
        if *draining {
            out += &format!("group {group} is draining: its slots go to other groups\n");
        }
        out.extend(waits_for.iter().map(|waits| format!("{waits}\n")));
    }
    out.extend(status.migrations.iter().map(|status| progress::format_migration(status) + "\n"));
    out
}

/// The masters, what to do about those that do not serve, and how many may be lost before changes of the topology wait.
fn masters(status: &MasterStatus) -> String {
    let (masters, voters) = (&status.masters, &status.voters);
    let row = |MasterStatusEntry {
                   index, address, state, role, software_version: software, data, ..
               }: &MasterStatusEntry| {
        let [state, role, software] = [state, role, software].map(|word| or_dash(word.as_ref()));
        format!("{index}\t{address}\t{state}\t{role}\t{software}\t{data}")
    };
    let mut out =
        text::format_table("MASTER\tADDRESS\tSTATE\tROLE\tVERSION\tDATA", &[0], masters.iter().map(row));
    let is = |master: &MasterStatusEntry, state| master.state.as_deref() == Some(state);
    for master in masters {
        let MasterStatusEntry { index, address, restart_command: restart, .. } = master;
        if let Some(restart) = restart {
            out += &format!("master {index} does not answer\n  start it again: {restart}\n");
        }
        if is(master, "stalled") {
            out += &format!("master {index} is stalled: check its disk\n");
        }
        if is(master, "closed") {
            out += &format!("master {index} is closed: catstore open --master {address}\n");
        }
    }
    let up = masters.iter().filter(|master| voters.contains(&master.index) && is(master, "open")).count();
    if !masters.iter().any(|master| master.leader) {
        out += "no master leads: reads and writes go on, new workers and other changes wait\n";
    } else if masters.len() > 1 {
        let any = match up.saturating_sub(voters.len() / 2 + 1) {
            0 => "none".to_owned(),
            spare => format!("any {spare}"),
        };
        out += &format!("{any} of {} masters may be lost\n", masters.len());
    }
    out
}

fn worker_row(status: &MasterStatus, worker: &WorkerStatus) -> String {
    let WorkerStatus { index, entry: NodeEntry { group, address, .. }, .. } = worker;
    let facts = worker.report.as_ref();
    let live = facts.filter(|_| worker.alive);
    // One that is closed does not count its keys.
    let held = facts.filter(|facts| facts.state == "open");
    let state = match facts {
        _ if !worker.alive => "down",
        Some(facts) => &facts.state,
        // It answered that it does not serve.
        None => "not open",
    };
    let (role, lag) = (or_dash(live.map(role)), or_dash(live.and_then(|facts| lag(status, facts))));
    let (keys, size) =
        (or_dash(held.map(|facts| facts.keys)), or_dash(held.map(|facts| text::format_bytes(facts.bytes))));
    let software = or_dash(facts.map(|facts| &facts.software_version));
    format!("{index}\t{group}\t{address}\t{state}\t{role}\t{lag}\t{keys}\t{size}\t{software}")
}

/// `leader`, `follower`, `learner`; `copying 45 %` for a member that does not hold what the others do.
fn role(facts: &WorkerReport) -> String {
    match facts.snapshot.filter(|copy| !copy.done) {
        Some(copy) => format!("copying {} %", 100 * copy.bytes / copy.total_bytes.max(copy.bytes).max(1)),
        None if facts.state == "open" && facts.voters.is_empty() => "joining".to_owned(),
        None => facts.role.clone(),
    }
}

/// How many entries of the leader's log a member has not applied, by the last heartbeats of both; none while it copies.
fn lag(status: &MasterStatus, facts: &WorkerReport) -> Option<u64> {
    let group = status.groups.iter().find(|group| group.group == facts.group)?;
    let leader = group.leader.filter(|leader| *leader != facts.index && facts.has_replica())?;
    let leader = status.workers.iter().find(|worker| worker.index == leader)?.report.as_ref()?;
    Some(leader.last_index.saturating_sub(facts.applied))
}

/// What to know and to do about a worker that is down, or whose values were not as they must be.
fn remarks(worker: &WorkerStatus) -> String {
    let WorkerStatus { index, entry: NodeEntry { data, .. }, .. } = worker;
    let mut text = String::new();
    if !worker.alive {
        let seen = worker
            .heartbeat_age_ms
            .map(|ms| format!("was last seen {} ago", text::format_seconds(ms / 1000)));
        let seen = seen.unwrap_or_else(|| "does not answer".to_owned());
        text += &format!("worker {index} {seen}; its folder on its machine: {data}\n");
        text.extend(worker.restart_command.iter().map(|restart| format!("  start it again: {restart}\n")));
    } else if let Some(facts) = &worker.report {
        let [mended, hurt] = [facts.repaired_values, facts.unrecoverable_values]
            .map(|count| text::pluralize(count, "damaged value"));
        if facts.repaired_values > 0 {
            text += &format!("worker {index} had {mended}, which another member gave\n");
        }
        if facts.unrecoverable_values > 0 {
            text += &format!("worker {index} has {hurt}, which no member gives: catstore verify {index}\n");
        }
    }
    text
}

fn group_row(status: &GroupStatus) -> String {
    let GroupStatus { group, slots, fault_tolerance: may_lose, .. } = status;
    let [voters, learners] = [&status.voters, &status.learners]
        .map(|members| or_dash(Some(members.iter().map(u32::to_string).collect::<Vec<_>>().join(" "))));
    let (leader, keys) = (or_dash(status.leader), or_dash(status.keys));
    let size = or_dash(status.bytes.map(text::format_bytes));
    format!("{group}\t{leader}\t{voters}\t{learners}\t{slots}\t{keys}\t{size}\t{may_lose}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::view::SnapshotProgress;

    fn worker(index: u32, role: &str, alive: bool) -> WorkerStatus {
        let facts = WorkerReport {
            index,
            state: "open".into(),
            role: role.into(),
            keys: 12,
            bytes: 2048,
            last_index: 20,
            applied: 20 - u64::from(index),
            voters: vec![0, 1],
            software_version: "0.1.0".into(),
            ..WorkerReport::default()
        };
        WorkerStatus {
            index,
            entry: NodeEntry {
                address: format!("127.0.0.1:300{}", index + 1),
                data: format!("/data/{index}"),
                ..NodeEntry::default()
            },
            alive,
            heartbeat_age_ms: Some(5000),
            report: Some(facts),
            restart_command: (!alive).then(|| format!("catstore worker 300{}", index + 1)),
        }
    }

    fn master(index: u32, role: &str) -> MasterStatusEntry {
        MasterStatusEntry {
            index,
            address: format!("127.0.0.1:30{index}0"),
            data: "/m".into(),
            state: Some("open".into()),
            role: Some(role.into()),
            leader: role == "leader",
            ..MasterStatusEntry::default()
        }
    }

    fn status() -> MasterStatus {
        let group = GroupStatus {
            group: 0,
            members: vec![0, 1, 2],
            slots: 16384,
            keys: Some(12),
            bytes: Some(2048),
            leader: Some(0),
            voters: vec![0, 1, 2],
            learners: Vec::new(),
            incarnation: 1,
            fault_tolerance: "no further loss".into(),
            draining: false,
            waiting_reason: None,
            migration: None,
        };
        let mut removed = worker(3, "", false);
        removed.entry.removal_reason = Some("replaced by worker 2".into());
        MasterStatus {
            cluster: "c0ffee".into(),
            epoch: 3,
            masters: vec![master(0, "leader")],
            voters: vec![0],
            workers: vec![
                worker(0, "leader", true),
                worker(1, "follower", true),
                worker(2, "", false),
                removed,
            ],
            groups: vec![group],
            ..MasterStatus::default()
        }
    }

    #[test]
    fn moves_and_those_who_wait_stand_below_the_groups() {
        let mut status = status();
        status.groups[0].draining = true;
        status.groups[0].waiting_reason = Some("group 0 waits for 2 more members".into());
        let order =
            r#"{"id":7,"slots":[{"first":0,"last":9}],"from":0,"to":3,"cancelled":false,"switched":false}"#;
        status.migrations.push(serde_json::from_str(order).unwrap());
        assert!(render(&status).ends_with(
            "group 0 is draining: its slots go to other groups\n\
             group 0 waits for 2 more members\n\
             migration 7: group 0 to 3, 10 slots: ordered\n"
        ));
    }

    #[test]
    fn the_status_as_text() {
        assert_eq!(
            render(&status()),
            "cluster c0ffee epoch 3\n\
             \n\
             MASTER  ADDRESS         STATE  ROLE    VERSION  DATA\n\
             \x20    0  127.0.0.1:3000  open   leader  -        /m\n\
             \n\
             WORKER  GROUP  ADDRESS         STATE  ROLE      LAG  KEYS      SIZE  VERSION\n\
             \x20    0      0  127.0.0.1:3001  open   leader      -    12  2.00 KiB  0.1.0\n\
             \x20    1      0  127.0.0.1:3002  open   follower    1    12  2.00 KiB  0.1.0\n\
             \x20    2      0  127.0.0.1:3003  down   -           -    12  2.00 KiB  0.1.0\n\
             worker 2 was last seen 5 seconds ago; its folder on its machine: /data/2\n\
             \x20 start it again: catstore worker 3003\n\
             removed for good: worker 3 (replaced by worker 2)\n\
             \n\
             GROUP  LEADER  VOTERS  LEARNERS  SLOTS  KEYS      SIZE  MAY LOSE\n\
             \x20   0       0  0 1 2   -         16384    12  2.00 KiB  no further loss\n"
        );
    }

    #[test]
    fn damaged_values_are_told() {
        let mut worker = worker(1, "follower", true);
        assert_eq!(remarks(&worker), "");
        let facts = worker.report.as_mut().unwrap();
        (facts.repaired_values, facts.unrecoverable_values) = (1, 2);
        assert_eq!(
            remarks(&worker),
            "worker 1 had 1 damaged value, which another member gave\n\
             worker 1 has 2 damaged values, which no member gives: catstore verify 1\n"
        );
    }

    #[test]
    fn masters_that_do_not_serve_are_named_with_what_to_do() {
        let mut status = status();
        status.masters.extend([master(1, "follower"), master(2, "follower")]);
        status.voters = vec![0, 1, 2];
        assert!(render(&status).contains("\nany 1 of 3 masters may be lost\n"));
        status.masters[1].state = Some("silent".into());
        status.masters[1].restart_command = Some("catstore master 3010".into());
        let text = render(&status);
        assert!(
            text.contains("master 1 does not answer\n  start it again: catstore master 3010\n"),
            "{text}"
        );
        assert!(text.contains("\nnone of 3 masters may be lost\n"), "{text}");
        status.masters[2].state = Some("closed".into());
        assert!(render(&status).contains("master 2 is closed: catstore open --master 127.0.0.1:3020\n"));
        status.masters[0].leader = false;
        assert!(render(&status).contains("\nno master leads: reads and writes go on"));
        status.workers.clear();
        assert!(render(&status).contains("no worker yet"));
    }

    #[test]
    fn a_copy_under_way_shows_how_far_it_is() {
        let mut facts = worker(1, "learner", true).report.unwrap();
        facts.snapshot = Some(SnapshotProgress { bytes: 45, total_bytes: 100, rows: 1, done: false });
        assert_eq!(role(&facts), "copying 45 %");
        facts.snapshot = None;
        assert_eq!(role(&facts), "learner");
        facts.voters.clear();
        assert_eq!(role(&facts), "joining");
    }
}
