//! `catstore undo`: reverts the writes of a period, or of an earlier undo, and keeps later ones.

use super::restore::parse_moment;
use super::source::{Source, format_run, quote};
use crate::api::slots::DATABASE_COUNT;
use crate::client::Client;
use crate::cluster::topology::SavedDatabases;
use crate::cmd::options::{ClientArgs, arg_bytes, parse_database};
use crate::cmd::terminal::{output, progress};
use crate::encoding::text::{format_time, pluralize};
use crate::error::{Error, ErrorCode, Result};
use crate::transfer::conditional::Writer;
use crate::transfer::destination::check_limit;
use crate::transfer::repository::changes::{Window, database_of_run};
use crate::transfer::repository::window::Selection;
use crate::transfer::undo::pass::Undo;
use crate::transfer::undo::plan::{Filter, Kind};
use crate::transfer::undo::report::{Effect, Report};
use serde::Serialize;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The number of conflicts that are shown before the question.
const PREVIEWED_CONFLICTS: usize = 10;

const CAUTION: &str = "Undo reverts every selected write, good ones too, key by key. It can split a transaction, a RENAME or a job.";

/// Arguments of `catstore undo`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Directory or s3:// URL of the continuous backup [default: the one that the cluster is archived to]
    #[arg(value_name = "REPOSITORY")]
    repository: Option<PathBuf>,
    /// Name or number of the database [default: 0]
    #[arg(long, value_name = "DATABASE", value_parser = parse_database)]
    db: Option<String>,
    /// Start of the period, such as 2027-01-31T12:00:00Z or '5m ago'
    #[arg(long, value_name = "TIME", value_parser = parse_moment, required_unless_present = "run")]
    from: Option<u64>,
    /// End of the period, which may be `now`
    #[arg(long, value_name = "TIME", value_parser = parse_moment, required_unless_present = "run")]
    to: Option<u64>,
    /// Revert only keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Revert only this key
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    key: Option<OsString>,
    /// Revert only this field of hashes, or this member of sets and sorted sets; repeatable
    #[arg(long, value_name = "FIELD")]
    field: Vec<OsString>,
    /// Revert only keys, or with --field only fields, that were created, changed or deleted
    #[arg(long, value_name = "created|changed|deleted", value_parser = parse_kind)]
    only: Option<Kind>,
    /// Revert what the undo with this ID wrote
    #[arg(long, value_name = "ID", value_parser = parse_run, conflicts_with_all = ["from", "to", "field", "only"])]
    run: Option<u64>,
    /// Show what would be reverted, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// The output of `--json`.
#[derive(Serialize)]
struct Summary<'a> {
    /// `None` if nothing was written.
    run: Option<String>,
    dry_run: bool,
    #[serde(flatten)]
    report: &'a Report,
}

impl Args {
    /// Previews the undo, asks, and runs it.
    pub fn run(self) -> Result<()> {
        let unchanged = |error: Error| error.context("nothing was changed");
        let (window, period) = self.window()?;
        let client = self.client.connect_patiently()?;
        let selection = self.selection(&client).map_err(unchanged)?;
        let source =
            Source::open(self.repository.as_deref(), Some(&client), &self.client).map_err(unchanged)?;
        let reader = source.reader(Some(&client));
        let mut undo =
            Undo::prepare(&client, reader, &selection, window, self.filter()).map_err(unchanged)?;

        // Look first.
        let preview = undo.run(None, progress::keys_bar("previewing")).map_err(unchanged)?;
        let database =
            self.db.clone().unwrap_or_else(|| client.cached_view().database_label(selection.database));
        let subject = format!(
            "{} of database {database} changed {period}",
            pluralize(preview.selected, "selected key")
        );
        if preview.written_keys() == 0 {
            let advice = if preview.selected == 0 {
                "; `catstore history` shows when and where keys changed"
            } else {
                ""
            };
            return self.finish(format!("{subject}\nnothing to undo{advice}\n"), &preview, None);
        }
        let mut text = format!("{subject}\n{}", format_preview(&preview));
        if let Some(warning) = check_size(&client, selection.database, &preview).map_err(unchanged)? {
            text += &format!("warning: {warning}\n");
        }
        if self.dry_run {
            return self.finish(text, &preview, None);
        }
        output::eprint_line((text + &format_conflicts(&preview, PREVIEWED_CONFLICTS)).trim_end());
        if !self.yes {
            output::confirm("undo", &format!("Change {}?", pluralize(preview.written_keys(), "key")))?;
        }

        // The ID is printed first, in case this process does not reach its end.
        let id = undo.new_id().map_err(unchanged)?;
        let name = format!("undo {}", format_run(id));
        let writer = Writer::new(&client, id, &format!("{name}: {subject}")).map_err(unchanged)?;
        output::eprint_line(format!("{name}: started; --run with this ID reverts it"));
        let report = undo
            .run(Some(writer), progress::keys_bar("undoing"))
            .map_err(|error| error.context(&format!("{name} is incomplete, and safe to repeat")))?;
        let Report { restored, reverted, deleted, unchanged, conflicts, .. } = report;
        let text = format!(
            "restored {}, reverted {reverted}, deleted {deleted}; {unchanged} unchanged, {}\n",
            pluralize(restored, "key"),
            pluralize(conflicts, "conflict")
        );
        self.finish(text, &report, (report.written_keys() > 0).then_some(id))
    }

    /// Returns the window and its description.
    fn window(&self) -> Result<(Window, String)> {
        match (self.run, self.from.zip(self.to)) {
            (Some(id), _) => Ok((Window::Run(id), format!("by undo {}", format_run(id)))),
            (None, Some((from, to))) => Ok((
                Window::Period { from, to },
                format!("from {} to {}", format_time(from), format_time(to)),
            )),
            (None, None) => Err(Error::new(ErrorCode::Usage, "undo needs --from and --to, or --run")),
        }
    }

    fn selection(&self, client: &Client) -> Result<Selection> {
        // An unset shell variable must not select every key.
        if self.prefix.as_ref().is_some_and(|prefix| prefix.is_empty()) {
            return Err(
                Error::new(ErrorCode::Usage, "the prefix is empty").hint("omit --prefix to select all keys")
            );
        }
        let named = self.db.as_deref().map(|name| self.find_database(client, name)).transpose()?;
        let database = self.run.map(database_of_run).or(named).unwrap_or(0);
        if named.is_some_and(|named| named != database) {
            return Err(Error::new(ErrorCode::Usage, format!("that undo ran in database {database}"))
                .hint("omit --db"));
        }
        let prefix = self.key.as_deref().or(self.prefix.as_deref()).map(arg_bytes).unwrap_or_default();
        Ok(Selection { database, prefix: prefix.to_vec(), is_exact: self.key.is_some() })
    }

    fn find_database(&self, client: &Client, name: &str) -> Result<u8> {
        client.cached_view().find_database(name).map_err(|error| {
            let Some(time) = self.from.map(format_time) else { return error };
            error.hint(format!(
                "see `catstore database list`; if it was dropped, create it again, and run \
                 `catstore restore --at {time} --db {name} --into-db {name}`"
            ))
        })
    }

    fn filter(&self) -> Filter {
        let names: BTreeSet<&[u8]> = self.field.iter().map(|name| arg_bytes(name)).collect();
        Filter { elements: names.into_iter().map(|name| name.to_vec().into()).collect(), only: self.only }
    }

    /// Prints `text`, the conflicts, and the command that reverts the `run`. Fails if there are conflicts.
    fn finish(&self, mut text: String, report: &Report, run: Option<u64>) -> Result<()> {
        let printed = if self.json {
            output::write_json(&Summary { run: run.map(format_run), dry_run: self.dry_run, report })
        } else {
            text += &format_conflicts(report, usize::MAX);
            if let Some(id) = run {
                text += &format!("to revert: {}\n", self.reverting_command(id));
            }
            output::write(text.as_bytes())
        };
        if report.conflicts > 0 {
            let verb = if self.dry_run { "would be" } else { "were" };
            let detail = format!("conflicts in {} {verb} left alone", pluralize(report.conflicts, "key"));
            return Err(Error::new(ErrorCode::ConditionFailed, detail)
                .hint("see their changes with `catstore history --db DATABASE --key KEY`"));
        }
        printed
    }

    fn reverting_command(&self, id: u64) -> String {
        let quote_path = |path: &Path| quote(arg_bytes(path.as_os_str()));
        let mut words = vec!["catstore undo".to_owned()];
        words.extend(self.repository.as_deref().map(quote_path));
        format!("{}{} --run {}", words.join(" "), self.client.as_options(), format_run(id))
    }
}

fn parse_kind(text: &str) -> Result<Kind, &'static str> {
    match text {
        "created" => Ok(Kind::Created),
        "changed" => Ok(Kind::Changed),
        "deleted" => Ok(Kind::Deleted),
        _ => Err("expected created, changed or deleted"),
    }
}

fn parse_run(text: &str) -> Result<u64, &'static str> {
    let id = u64::from_str_radix(text, 16).ok().filter(|id| database_of_run(*id) < DATABASE_COUNT);
    id.ok_or("expected the ID that an undo has printed")
}

/// Returns a warning if the undo may take `database` above its limit, which does not refuse it.
fn check_size(client: &Client, database: u8, preview: &Report) -> Result<Option<String>> {
    let settings = client.cached_view().databases.clone();
    let saved = SavedDatabases { settings, ..Default::default() };
    if preview.written_bytes == 0 || saved.of(database).policy.max_size.is_none() {
        return Ok(None);
    }
    let status = client.databases()?.into_iter().find(|status| status.number == database);
    let bytes = status.and_then(|status| status.bytes).unwrap_or(0);
    Ok(check_limit(database, bytes + preview.written_bytes, &saved))
}

fn format_preview(report: &Report) -> String {
    let mut text = format!(
        "{} to restore, {} to revert, {} to delete; {} unchanged, {}\n",
        report.restored,
        report.reverted,
        report.deleted,
        report.unchanged,
        pluralize(report.conflicts, "conflict")
    );
    for example in &report.examples {
        let verb = match example.effect {
            Effect::Restore => "restore",
            Effect::Revert => "revert",
            Effect::Delete => "delete",
        };
        text += &format!("  {verb} {} ({})\n", example.key, example.detail);
    }
    if report.written_keys() > report.examples.len() as u64 {
        text += "  ...\n";
    }
    text + CAUTION + "\n"
}

fn format_conflicts(report: &Report, limit: usize) -> String {
    let mut text = String::new();
    let mut unlisted = report.conflicts;
    for conflict in report.conflict_examples.iter().take(limit) {
        let element = conflict.element.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
        text += &format!("conflict: {}{element}: {}\n", conflict.key, conflict.reason);
        unlisted -= 1;
    }
    if unlisted > 0 {
        text +=
            &format!("and {unlisted} more; list them with --dry-run, and narrow the list with --prefix\n");
    }
    text
}
