//! `catstore history`: shows when keys were written, or each change of one key.

use super::restore::parse_moment;
use super::source::{OpenRepository, command_line, describe_omissions, format_id, quote};
use crate::api::JsonBytes;
use crate::api::slots::{split_database, stored_key};
use crate::cmd::options::{ClientArgs, arg_bytes, parse_database};
use crate::cmd::terminal::output;
use crate::encoding::text::{self, format_time};
use crate::error::Result;
use crate::kv::history::events::Effect;
use crate::transfer::repository::chart::{Chart, Counts, FlushRecord, Peak};
use crate::transfer::repository::key_history::{self, KeyHistory, Revision};
use crate::transfer::repository::window::Subject;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

const SHOWN_PREFIXES: usize = 10;
/// The width of the longest bar in each column, in characters.
const BAR_WIDTH: u64 = 10;
/// How much is suggested for a chart on each side of a key's change.
const SURROUNDINGS_MS: u64 = 60_000;
/// How long to look for a cluster that is not needed, because the repository is given.
const OPTIONAL_CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);
const BEFORE_RESTORE_NOTE: &str = "this was before the cluster was restored, so it cannot be undone; a \
    restore with --at brings keys back\n";

/// Arguments of `catstore history`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// A directory or s3://BUCKET/PREFIX [default: the one that the cluster is archived to]
    #[arg(value_name = "REPOSITORY")]
    repository: Option<PathBuf>,
    /// Name or number of the database [default: all of them, or 0 with --key]
    #[arg(long, value_name = "DATABASE", value_parser = parse_database)]
    db: Option<String>,
    /// Count only keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Show each change of this key. Its database is replayed in $TMPDIR
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    key: Option<OsString>,
    /// The start, such as 2027-01-31T12:00:00Z or '1d ago' [default: an hour before the end]
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    from: Option<u64>,
    /// The end, which is not included [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    to: Option<u64>,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Prints the chart, or the changes of the key.
    pub fn run(self) -> Result<()> {
        let client = match self.repository {
            None => Some(self.client.connect()?),
            Some(_) => self.client.connect_with_timeout(OPTIONAL_CLUSTER_TIMEOUT).ok(),
        };
        let source = OpenRepository::open(self.repository.as_deref(), client.as_ref(), &self.client)?;
        let reader = source.reader(client.as_ref()).without_foreign_cluster()?;
        let subject = self.db.as_deref().map_or(Ok(Subject::All), |text| reader.find_database(text))?;
        let label = |number: u8| match (&self.db, reader.client) {
            (Some(text), _) => text.clone(),
            (None, Some(client)) => client.cached_view().database_label(number),
            (None, None) => number.to_string(),
        };

        let text = if let Some(name) = self.key.as_deref().map(arg_bytes) {
            let database = subject.number().unwrap_or(0);
            let history =
                key_history::read(reader, subject, &stored_key(database, name), self.from, self.to)?;
            if self.json {
                return output::write_json(&key_json(&history));
            }
            self.render_key(&history, name, &label(database))
        } else {
            let chart = Chart::read(reader, subject, self.prefix(), self.from, self.to)?;
            if self.json {
                return output::write_json(&chart_json(&chart));
            }
            self.render_chart(&chart, &label)
        };
        output::write(text.as_bytes())
    }

    fn prefix(&self) -> &[u8] {
        self.prefix.as_deref().map(arg_bytes).unwrap_or_default()
    }

    fn command_line(&self, subcommand: &str) -> String {
        command_line(subcommand, self.repository.as_deref(), &self.client)
    }

    fn command(&self, subcommand: &str, database: &str, window: &Range<u64>) -> String {
        let line = self.command_line(subcommand);
        format!(
            "{line} --db {database} --from {} --to {}",
            format_time(window.start),
            format_time(window.end)
        )
    }

    fn render_chart(&self, chart: &Chart, label: &dyn Fn(u8) -> String) -> String {
        let Counts { created, changed, deleted } = chart.total();
        let mut out = format!(
            "{}: {created} created, {changed} changed, {deleted} deleted\n",
            format_window(&chart.window)
        );
        if chart.total().sum() > 0 {
            out += &format!("\n{}", render_buckets(chart));
        }
        let prefixes = chart.top_prefixes(SHOWN_PREFIXES);
        if !prefixes.is_empty() {
            let rows = prefixes.into_iter().map(|(stored, Counts { created, changed, deleted })| {
                let (database, prefix) = split_database(stored);
                format!("{created}\t{changed}\t{deleted}\t{}\t{}", label(database), text::excerpt(prefix))
            });
            out.push('\n');
            out += &text::format_table("CREATED\tCHANGED\tDELETED\tDATABASE\tPREFIX", &[0, 1, 2], rows);
        }
        out.push('\n');
        let restore = format!("{} --at {}", self.command_line("restore"), format_time(chart.window.start));
        let database = self.db.as_deref().unwrap_or("DATABASE");
        out += &describe_omissions(chart.omissions, &format!("{restore} --db {database}"));
        if chart.unlisted_flushes > 0 {
            let flushes = chart.unlisted_flushes;
            out += &format!(
                "{flushes} earlier flushes of the same databases are not listed; use --db and --to\n"
            );
        }
        for flush in &chart.flushes {
            out += &self.render_flush(flush, &label(flush.database), chart.precedes_restore);
        }

        let Some(Peak { database, window: peak, has_changes, deletions }) = chart.peak() else {
            if chart.flushes.is_empty() {
                out +=
                    "no changes or deletions stand out; try --key KEY, --prefix PREFIX or --from '1d ago'\n";
            }
            return out;
        };
        // The line of a flush is exact, whereas a period would also revert the writes around it.
        if chart
            .flushes
            .iter()
            .any(|flush| flush.database == database && peak.contains(&flush.time) && !flush.is_undone)
        {
            return out
                + &format!("for other mistakes: {}\n", self.command("history", &label(database), &peak));
        }
        let database = label(database);
        let prefix = if self.prefix().is_empty() {
            String::new()
        } else {
            format!(" --prefix={}", quote(self.prefix()))
        };
        out += &format!("changes or deletions stand out from {}\n", format_window(&peak));
        // The first and the last writes of a burst may be too few for their rows to stand out.
        let around = peak.start.saturating_sub(chart.step_ms)..peak.end + chart.step_ms;
        out += &format!("to look closer:     {}{prefix}\n", self.command("history", &database, &around));
        out +=
            &format!("to see one key:     {} --key KEY\n", self.command("history", &database, &chart.window));
        if chart.precedes_restore {
            return out + BEFORE_RESTORE_NOTE;
        }
        if let Some(window) = deletions {
            out += &format!(
                "to undo deletions:  {}{prefix} --only deleted\n",
                self.command("undo", &database, &window)
            );
        }
        if has_changes {
            out += &format!("to undo all writes: {}{prefix}\n", self.command("undo", &database, &peak));
            if prefix.is_empty() {
                out += "that reverts good writes too; to find only the bad ones, look closer with --prefix PREFIX\n";
            }
        }
        out
    }

    /// Describes a flush or a drop, with the command that reverts it.
    fn render_flush(&self, flush: &FlushRecord, label: &str, precedes_restore: bool) -> String {
        let time = format_time(flush.time);
        let keys = text::pluralize(flush.keys, "key");
        let restore = format!("{} --at {time} --db", self.command_line("restore"));
        if let Some(name) = &flush.dropped_name {
            return format!(
                "{time}: a drop removed {keys} of database {name}\n  to get them back: {restore} {name} \
                 --into-db {name}\n"
            );
        }
        let note = if self.prefix().is_empty() { "" } else { "; they are not counted above" };
        let command = if precedes_restore {
            format!("{restore} {} --if-absent", flush.database)
        } else {
            format!("{} --flush {}", self.command_line("undo"), format_id(flush.id))
        };
        let purpose = if flush.is_undone { "an undo has followed; to repeat it" } else { "to revert it" };
        format!("{time}: a flush removed {keys} of database {label}{note}\n  {purpose}: {command}\n")
    }

    fn render_key(&self, history: &KeyHistory, name: &[u8], database: &str) -> String {
        let count = text::pluralize(history.revisions.len() as u64 + history.omitted, "change");
        let mut out = format!(
            "{}: {count} of {} in database {database}\n",
            format_window(&history.window),
            text::excerpt(name)
        );
        let Some(first) = history.revisions.first() else {
            return out + "check --db, or look further back with --from '1d ago'\n";
        };
        if history.omitted > 0 {
            out +=
                &format!("to see the first {}, use --to {}\n", history.omitted, format_time(first.time + 1));
        }
        let mut rows = Vec::new();
        for revision in &history.revisions {
            let mut start = format!("{}\t{}", format_time(revision.time), event_name(revision));
            if let Some(id) = revision.undo {
                start += &format!(" by undo {}", format_id(id));
            }
            if revision.writes > 1 {
                start += &format!(" ({} writes)", revision.writes);
            }
            let mut details = revision.details.iter();
            rows.push(format!("{start}\t{}", details.next().map_or("", String::as_str)));
            rows.extend(details.map(|line| format!("\t\t{line}")));
        }
        out.push('\n');
        out += &text::format_table("TIME\tEVENT\tDETAILS", &[], rows);

        if history.precedes_restore {
            return out + "\n" + BEFORE_RESTORE_NOTE;
        }
        let can_be_undone = |revision: &&Revision| revision.effect.is_none_or(Effect::is_requested);
        if let Some(&Revision { time, .. }) = history.revisions.iter().rfind(can_be_undone) {
            let around = self.command(
                "history",
                database,
                &(time.saturating_sub(SURROUNDINGS_MS)..time + SURROUNDINGS_MS),
            );
            let undo = self.command("undo", database, &(time..time + 1));
            out += &format!("\nto undo the last write:    {undo} --key={}\n", quote(name));
            out += &format!("to see the others near it: {around}\n");
        }
        out
    }
}

fn format_window(window: &Range<u64>) -> String {
    format!("{} to {}", format_time(window.start), format_time(window.end))
}

/// Each column has its own scale, so that a few deletions show among many changes.
fn render_buckets(chart: &Chart) -> String {
    let highest =
        |column: usize| chart.buckets.iter().map(|bucket| bucket.counts.columns()[column]).fold(1, u64::max);
    let mut rows = Vec::new();
    for bucket in &chart.buckets {
        let mut row = format_time(bucket.window.start);
        for (column, count) in bucket.counts.columns().into_iter().enumerate() {
            let width = (count * BAR_WIDTH).div_ceil(highest(column));
            row += &format!("\t{count}\t{}", "#".repeat(width as usize));
        }
        rows.push(row);
    }
    text::format_table("FROM\tCREATED\t\tCHANGED\t\tDELETED", &[1, 3, 5], rows)
}

fn event_name(revision: &Revision) -> &'static str {
    match revision.effect {
        None => "flushed",
        Some(Effect::Created) => "created",
        Some(Effect::Changed) => "changed",
        Some(Effect::Replaced) => "replaced",
        Some(Effect::Deleted) => "deleted",
        Some(Effect::Emptied) => "emptied",
        Some(Effect::Expired) => "expired",
        Some(Effect::Evicted) => "evicted",
        Some(Effect::FieldsExpired) => "fields expired",
    }
}

/// Adds the fields `from` and `to` to a JSON object.
fn with_window(window: &Range<u64>, mut object: Value) -> Value {
    object["from"] = format_time(window.start).into();
    object["to"] = format_time(window.end).into();
    object
}

fn chart_json(chart: &Chart) -> Value {
    let buckets = chart.buckets.iter().map(|bucket| with_window(&bucket.window, json!(bucket.counts)));
    let prefixes = chart.top_prefixes(SHOWN_PREFIXES).into_iter().map(|(stored, counts)| {
        let (database, prefix) = split_database(stored);
        let mut object = json!(counts);
        object["database"] = database.into();
        object["prefix"] = json!(JsonBytes(prefix.to_vec()));
        object
    });
    let flushes = chart.flushes.iter().map(|flush| {
        json!({
            "id": format_id(flush.id),
            "time": format_time(flush.time),
            "database": flush.database,
            "keys": flush.keys,
            "dropped_name": flush.dropped_name,
        })
    });
    let peak = chart.peak().map(|peak| with_window(&peak.window, json!({"database": peak.database})));
    let object = json!({
        "step_ms": chart.step_ms,
        "total": chart.total(),
        "buckets": Value::from_iter(buckets),
        "prefixes": Value::from_iter(prefixes),
        "flushes": Value::from_iter(flushes),
        "evictions": chart.omissions.evictions,
        "peak": peak,
    });
    with_window(&chart.window, object)
}

fn key_json(history: &KeyHistory) -> Value {
    let changes = history.revisions.iter().map(|revision| {
        json!({
            "time": format_time(revision.time),
            "event": event_name(revision),
            "writes": revision.writes,
            "undo": revision.undo.map(format_id),
            "details": revision.details,
        })
    });
    with_window(&history.window, json!({"omitted": history.omitted, "changes": Value::from_iter(changes)}))
}
