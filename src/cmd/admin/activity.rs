//! `catstore slowlog` and `catstore top`: show what makes a cluster slow.

use crate::activity::top::keep_busiest;
use crate::api::{ClusterView, DatabaseStatus, SlowLog, SlowRequest, Subject, Top, TopRow};
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::cmd::options::ClientArgs;
use crate::cmd::terminal::output;
use crate::encoding::text::{self, or_dash};
use crate::error::Result;
use std::collections::BTreeSet;

const PHASE_COLUMNS: &str = "QUEUE\tEVALUATION\tFSYNC\tREPLICATION";
/// Each table of `top` has this many rows with the most requests, and this many with the most evaluation time.
const BUSIEST_ROWS: usize = 5;
const COSTLIEST_ROWS: usize = 3;

/// Arguments of `catstore slowlog`.
#[derive(Debug, clap::Args)]
pub struct SlowLogArgs {
    /// Number of requests to show
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
    /// Print the requests as JSON, with their first arguments and their node
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl SlowLogArgs {
    pub fn run(self) -> Result<()> {
        let client = self.client.connect()?;
        let log = client.slow_log(self.limit.into())?;
        if self.json {
            output::write_json(&log)
        } else {
            output::write(render_slow_log(&log, &client.cached_view()).as_bytes())
        }
    }
}

/// Arguments of `catstore top`.
#[derive(Debug, clap::Args)]
pub struct TopArgs {
    /// Print one report and exit. This is the default unless the output is a terminal
    #[arg(long)]
    once: bool,
    /// Print one report as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl TopArgs {
    pub fn run(self) -> Result<()> {
        let client = self.client.connect()?;
        if self.json {
            output::write_json(&client.top()?)
        } else if self.once || !output::is_terminal() {
            output::write(fetch_top(&client)?.as_bytes())
        } else {
            output::refresh_every_second(|| fetch_top(&client))
        }
    }
}

fn format_time(time_us: f64) -> String {
    match time_us / 1000.0 {
        milliseconds @ ..10.0 => format!("{milliseconds:.2} ms"),
        milliseconds @ ..1000.0 => format!("{milliseconds:.0} ms"),
        milliseconds => format!("{:.2} s", milliseconds / 1000.0),
    }
}

fn note_unreachable(addresses: &[String]) -> String {
    let note =
        |address| text::sanitize(&format!("{address} did not reply, so its clients are missing")) + "\n";
    addresses.iter().map(note).collect()
}

fn render_slow_log(SlowLog { requests, unreachable }: &SlowLog, view: &ClusterView) -> String {
    if requests.is_empty() {
        return format!("no slow requests\n{}", note_unreachable(unreachable));
    }
    let row = |request: &SlowRequest| {
        let others = if request.pipelined > 1 {
            format!(" (pipeline of {})", request.pipelined)
        } else {
            String::new()
        };
        let cells = [
            text::format_seconds(wall_clock_ms().saturating_sub(request.time) / 1000),
            format_time(request.duration_us as f64),
            request.cause.as_str().to_owned(),
            request.phases.to_array().map(|time_us| format_time(time_us as f64)).join("\t"),
            request.rows.to_string(),
            text::sanitize(&request.node),
            text::excerpt(request.client.to_string().as_bytes()),
            text::excerpt(request.command.as_bytes()) + &others,
            view.database_label(request.db),
            or_dash(request.key.as_ref().map(|key| text::excerpt(&key.0))),
        ];
        cells.join("\t")
    };
    let header = format!("AGE\tDURATION\tCAUSE\t{PHASE_COLUMNS}\tROWS\tNODE\tCLIENT\tCOMMAND\tDB\tKEY");
    let mut out = text::format_table(&header, &[0, 1, 3, 4, 5, 6, 7], requests.iter().map(row));
    let error =
        |request: &SlowRequest| Some(format!("{} failed: {}", request.command, request.error.as_ref()?));
    out.extend(
        requests
            .iter()
            .filter_map(error)
            .collect::<BTreeSet<_>>()
            .iter()
            .map(|line| text::sanitize(line) + "\n"),
    );
    out + &note_unreachable(unreachable)
}

fn fetch_top(client: &Client) -> Result<String> {
    let top = client.top()?;
    // The shares come from the masters, without which the rest is still useful.
    let statuses = client.databases().unwrap_or_default();
    Ok(render_top(top, &statuses, &client.cached_view()))
}

fn render_top(top: Top, statuses: &[DatabaseStatus], view: &ClusterView) -> String {
    let Top { total, databases, commands, keys, clients, findings, unreachable } = top;
    let mut out =
        format!("{:.1} requests/s in the last 10 seconds; times are averages per request\n", total.requests);
    out.extend(findings.iter().map(|finding| text::sanitize(finding) + "\n"));
    out.extend(statuses.iter().filter_map(DatabaseStatus::time_warning).map(|warning| warning + "\n"));
    out += &note_unreachable(&unreachable);
    let row = |TopRow { subject, load }: &TopRow| {
        let subject = match subject {
            Subject::Command { command } => text::excerpt(command.as_bytes()),
            Subject::Key { db, key } => format!("{}\t{}", view.database_label(*db), text::excerpt(&key.0)),
            Subject::Database { db } => {
                let status = statuses.iter().find(|status| status.number == *db);
                let share = or_dash(status.map(|status| format!("{}%", status.time_percent)));
                format!("{share}\t{}", view.database_label(*db))
            }
            Subject::Client { client } => text::excerpt(client.to_string().as_bytes()),
        };
        let phases = load.phases.to_array().map(|time_us| format_time(time_us as f64 / load.requests));
        format!("{:.1}\t{}\t{subject}", load.requests, phases.join("\t"))
    };
    for (title, mut rows) in
        [("TIME\tDB", databases), ("COMMAND", commands), ("DB\tKEY", keys), ("CLIENT", clients)]
    {
        keep_busiest(&mut rows, BUSIEST_ROWS, COSTLIEST_ROWS);
        out.push('\n');
        out += &text::format_table(
            &format!("REQUESTS/S\t{PHASE_COLUMNS}\t{title}"),
            &[0, 1, 2, 3, 4],
            rows.iter().map(row),
        );
    }
    out
}
