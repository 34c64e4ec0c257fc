//! `catstore undo`: reverts the writes of a period, a flush or an earlier undo, and keeps later ones.

use super::restore::parse_moment;
use super::source::{OpenRepository, command_line, describe_omissions, format_id, quote};
use crate::api::KeyType;
use crate::api::slots::DATABASE_COUNT;
use crate::client::Client;
use crate::cluster::topology::SavedDatabases;
use crate::cmd::options::{ClientArgs, arg_bytes, parse_database};
use crate::cmd::terminal::{output, progress};
use crate::encoding::text::{format_time, pluralize};
use crate::error::{Error, ErrorCode, Result};
use crate::transfer::conditional::Writer;
use crate::transfer::destination::check_limit;
use crate::transfer::repository::changes::{Window, database_of_id};
use crate::transfer::repository::chart::Chart;
use crate::transfer::repository::window::{Reader, Selection, Subject};
use crate::transfer::undo::pass::Undo;
use crate::transfer::undo::plan::{Filter, Kind};
use crate::transfer::undo::report::{ConflictGroup, Effect, Report};
use serde::Serialize;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;

/// The number of groups of conflicts that are shown before the question.
const PREVIEWED_GROUPS: usize = 15;

const CAUTION: &str = "Undo reverts every selected write, good ones too, key by key. It can split a \
    transaction, a RENAME or a job.\n";
const KINDS: [(&str, Kind); 3] =
    [("created", Kind::Created), ("changed", Kind::Changed), ("deleted", Kind::Deleted)];

/// Arguments of `catstore undo`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Directory or s3:// URL of the continuous backup [default: the one that the cluster is archived to]
    #[arg(value_name = "REPOSITORY")]
    repository: Option<PathBuf>,
    /// Name or number of the database [default: the only one that has changed]
    #[arg(long, value_name = "DATABASE", value_parser = parse_database)]
    db: Option<String>,
    /// Start of the period, such as 2027-01-31T12:00:00Z or '5m ago'
    #[arg(long, value_name = "TIME", value_parser = parse_moment, required_unless_present_any = ["run", "flush"])]
    from: Option<u64>,
    /// End of the period, which may be `now`
    #[arg(long, value_name = "TIME", value_parser = parse_moment, required_unless_present_any = ["run", "flush"])]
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
    /// Revert only keys, or with --field only fields, that were created, changed or deleted. A deleted key
    /// returns as it was just before
    #[arg(long, value_name = "created|changed|deleted", value_parser = parse_kind)]
    only: Option<Kind>,
    /// Put back what the flush with this ID removed; `catstore history` lists the flushes
    #[arg(long, value_name = "ID", value_parser = parse_id)]
    #[arg(conflicts_with_all = ["from", "to", "field", "only", "run"])]
    flush: Option<u64>,
    /// Also add the missing elements to hashes, sets and sorted sets that have been created again
    #[arg(long, conflicts_with_all = ["field", "run"])]
    merge: bool,
    /// Revert what the undo with this ID wrote
    #[arg(long, value_name = "ID", value_parser = parse_id, conflicts_with_all = ["from", "to", "field", "only"])]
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
        let source = OpenRepository::open(self.repository.as_deref(), Some(&client), &self.client)
            .map_err(unchanged)?;
        let reader = source.reader(Some(&client));
        let selection = self.selection(&client, reader).map_err(unchanged)?;
        let mut undo =
            Undo::prepare(&client, reader, &selection, window, self.filter()).map_err(unchanged)?;

        // Look first.
        let preview = undo.run(None, self.merge, progress::keys_bar("previewing")).map_err(unchanged)?;
        let database = client.cached_view().database_label(selection.database);
        let subject =
            format!("{} of database {database} {period}", pluralize(preview.selected, "selected key"));
        let restore =
            format!("{} --at {} --db {database}", self.command_line("restore"), format_time(window.start()));
        let omissions = describe_omissions(undo.omissions(), &restore);
        let advice = omissions.clone()
            + &self.advise_on_queue(&preview, &database, window)
            + &self.offer_merge(&preview, &database);
        if preview.written_keys() == 0 {
            let outcome = match (preview.selected, preview.conflicts) {
                (0, _) => "nothing to undo; `catstore history` shows when and where keys changed".to_owned(),
                (_, 0) => format!("nothing to undo; {}", format_rest(&preview)),
                _ => format!("nothing can be undone; {}", format_rest(&preview)),
            };
            return self.finish(&format!("{subject}\n{outcome}\n"), &preview, &advice, None);
        }
        let mut text = format!("{subject}\n{}", format_preview(&preview));
        if matches!(window, Window::Period { .. } | Window::Run(_)) {
            text += CAUTION;
        }
        if let Some(warning) = check_size(&client, selection.database, &preview).map_err(unchanged)? {
            text += &format!("warning: {warning}\n");
        }
        if self.dry_run {
            return self.finish(&text, &preview, &advice, None);
        }
        output::eprint_line((text + &format_conflicts(&preview, PREVIEWED_GROUPS) + &advice).trim_end());
        if !self.yes {
            output::confirm("undo", &format!("Change {}?", pluralize(preview.written_keys(), "key")))?;
        }

        // The ID and the absolute times are printed first, in case this process does not reach its end.
        let tag = undo.begin_run().map_err(unchanged)?;
        let name = format!("undo {}", format_id(tag.id));
        let writer = Writer::new(&client, tag, &format!("{name}: {subject}")).map_err(unchanged)?;
        let again = self.repeating_command(&database, self.merge);
        output::eprint_line(format!("{name}: started; if it is interrupted, continue with: {again}"));
        let report = undo
            .run(Some(writer), self.merge, progress::keys_bar("undoing"))
            .map_err(|error| error.context(&format!("{name} is incomplete; continue with `{again}`")))?;
        let text = format!(
            "restored {}, reverted {}, deleted {}; {}\n",
            pluralize(report.restored, "key"),
            report.reverted,
            report.deleted,
            format_rest(&report)
        );
        let mut advice = omissions + &self.offer_merge(&report, &database);
        match &preview.queue {
            Some((queue, _)) => {
                advice +=
                    &format!("{queue} may be a queue whose jobs are still missing; see the commands above\n")
            }
            None => advice += &self.advise_on_queue(&report, &database, window),
        }
        self.finish(&text, &report, &advice, (report.written_keys() > 0).then_some(tag.id))
    }

    /// Returns the window and its description.
    fn window(&self) -> Result<(Window, String)> {
        if let Some(id) = self.run {
            return Ok((Window::Run(id), format!("changed by undo {}", format_id(id))));
        }
        if let Some(window) = self.flush.map(Window::Flush) {
            return Ok((window, format!("flushed at {}", format_time(window.start()))));
        }
        let Some((from, to)) = self.from.zip(self.to) else {
            return Err(Error::new(ErrorCode::Usage, "undo needs --from and --to, --flush or --run"));
        };
        let period = format!("from {} to {}", format_time(from), format_time(to));
        Ok(if self.only == Some(Kind::Deleted) && self.field.is_empty() {
            (Window::Deletions { from, to }, format!("deleted {period}"))
        } else {
            (Window::Period { from, to }, format!("changed {period}"))
        })
    }

    fn selection(&self, client: &Client, reader: Reader<'_>) -> Result<Selection> {
        // An unset shell variable must not select every key.
        if self.prefix.as_ref().is_some_and(|prefix| prefix.is_empty()) {
            return Err(
                Error::new(ErrorCode::Usage, "the prefix is empty").hint("omit --prefix to select all keys")
            );
        }
        let prefix = self.key.as_deref().or(self.prefix.as_deref()).map(arg_bytes).unwrap_or_default();
        let named = self.db.as_deref().map(|name| self.find_database(client, name)).transpose()?;
        let database = match (self.run.or(self.flush).map(database_of_id), named) {
            (Some(own), Some(named)) if own != named => {
                let label = client.cached_view().database_label(own);
                return Err(Error::new(ErrorCode::Usage, format!("that ID belongs to database {label}"))
                    .hint("omit --db"));
            }
            (Some(database), _) | (None, Some(database)) => database,
            (None, None) => self.find_changed_database(client, reader, prefix)?,
        };
        Ok(Selection { database, prefix: prefix.to_vec(), is_exact: self.key.is_some() })
    }

    /// Returns the only database that has changed in the period, or 0 if none has.
    fn find_changed_database(&self, client: &Client, reader: Reader<'_>, prefix: &[u8]) -> Result<u8> {
        let changed = Chart::read(reader, Subject::All, prefix, self.from, self.to)?.databases();
        if changed.len() <= 1 {
            return Ok(changed.first().copied().unwrap_or(0));
        }
        for database in &changed {
            output::eprint_line(
                self.repeating_command(&client.cached_view().database_label(*database), self.merge),
            );
        }
        let detail = format!("{} databases have changed in that period", changed.len());
        Err(Error::new(ErrorCode::Usage, detail)
            .hint("run the command above for each one that you want to revert"))
    }

    fn find_database(&self, client: &Client, name: &str) -> Result<u8> {
        client.cached_view().find_database(name).map_err(|error| {
            error.hint("see `catstore database list`; if it was dropped, `catstore history` shows how to get it back")
        })
    }

    fn filter(&self) -> Filter {
        let names: BTreeSet<&[u8]> = self.field.iter().map(|name| arg_bytes(name)).collect();
        Filter { elements: names.into_iter().map(|name| name.to_vec().into()).collect(), only: self.only }
    }

    fn command_line(&self, subcommand: &str) -> String {
        command_line(subcommand, self.repository.as_deref(), &self.client)
    }

    /// Returns this command with absolute times.
    fn repeating_command(&self, database: &str, merges: bool) -> String {
        let mut words = vec![self.command_line("undo")];
        if let Some((from, to)) = self.from.zip(self.to) {
            words.push(format!("--db {database} --from {} --to {}", format_time(from), format_time(to)));
        }
        words.extend(self.flush.map(|id| format!("--flush {}", format_id(id))));
        words.extend(self.run.map(|id| format!("--run {}", format_id(id))));
        words.extend(self.prefix.iter().map(|prefix| format!("--prefix={}", quote(arg_bytes(prefix)))));
        words.extend(self.key.iter().map(|key| format!("--key={}", quote(arg_bytes(key)))));
        words.extend(self.field.iter().map(|field| format!("--field={}", quote(arg_bytes(field)))));
        words.extend(
            KINDS
                .iter()
                .filter(|(_, kind)| Some(*kind) == self.only)
                .map(|(name, _)| format!("--only {name}")),
        );
        words.extend(merges.then(|| "--merge".to_owned()));
        words.join(" ")
    }

    fn offer_merge(&self, report: &Report, database: &str) -> String {
        if report.mergeable == 0 || self.run.is_some() || !self.field.is_empty() {
            return String::new();
        }
        format!(
            "to also add the missing elements to {} that the application has created again:\n  {}\n",
            pluralize(report.mergeable, "collection"),
            self.repeating_command(database, true)
        )
    }

    /// Lists have no agreed old end, and libraries reuse the IDs of jobs, so no merge of a queue can be right.
    fn advise_on_queue(&self, report: &Report, database: &str, window: Window) -> String {
        let Some((queue, deleted_at)) = &report.queue else { return String::new() };
        let prefix = if database.starts_with(char::is_alphabetic) { "" } else { "db" };
        let copy = format!("{prefix}{}-before", database.replace('/', "-"));
        format!(
            "{queue} may be a queue, and undo cannot put its jobs back. To run them, restore that moment \
             into another database,\n\
             and start a second worker on the URL that the first command prints:\n  \
             catstore database create {copy}{}\n  \
             {} --at {} --db {database} --into-db {copy}\n\
             Do that instead of this undo, which can mix up old and new jobs, and run some twice. For keys \
             that are not part\n\
             of the queue, such as sessions, repeat this undo with --prefix PREFIX.\n",
            self.client.as_options(),
            self.command_line("restore"),
            format_time(deleted_at.unwrap_or(window.start()))
        )
    }

    /// Prints `text`, the conflicts, the `advice`, and the command that reverts the `run`. Fails if there are
    /// conflicts.
    fn finish(&self, text: &str, report: &Report, advice: &str, run: Option<u64>) -> Result<()> {
        let printed = if self.json {
            output::write_json(&Summary { run: run.map(format_id), dry_run: self.dry_run, report })
        } else {
            let revert =
                run.map(|id| format!("to revert: {} --run {}\n", self.command_line("undo"), format_id(id)));
            output::write(
                [text, &format_conflicts(report, usize::MAX), advice, &revert.unwrap_or_default()]
                    .concat()
                    .as_bytes(),
            )
        };
        if report.conflicts > 0 {
            let verb = if self.dry_run { "would be" } else { "were" };
            let detail = format!("conflicts in {} {verb} left alone", pluralize(report.conflicts, "key"));
            return Err(Error::new(ErrorCode::ConditionFailed, detail)
                .hint("see their changes with `catstore history --db DATABASE --key KEY`"));
        }
        printed
    }
}

fn parse_kind(text: &str) -> Result<Kind, &'static str> {
    let found = KINDS.into_iter().find(|(name, _)| *name == text);
    found.map(|(_, kind)| kind).ok_or("expected created, changed or deleted")
}

fn parse_id(text: &str) -> Result<u64, &'static str> {
    let id = u64::from_str_radix(text, 16).ok().filter(|id| database_of_id(*id) < DATABASE_COUNT);
    id.ok_or("expected an ID that `catstore undo` or `catstore history` has printed")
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
        "{} to restore, {} to revert, {} to delete; {}\n",
        report.restored,
        report.reverted,
        report.deleted,
        format_rest(report)
    );
    let mut groups = Vec::from_iter(&report.write_groups);
    groups.sort_by_key(|group| (rank(group.key_type), group.effect));
    for group in groups.iter().take(PREVIEWED_GROUPS) {
        let verb = match group.effect {
            Effect::Restore => "restore",
            Effect::Revert => "revert",
            Effect::Delete => "delete",
        };
        text += &format!("  {verb} {} ({})", group.key, group.detail);
        if group.keys > 1 {
            text += &format!(" and {} more like {}*", group.keys - 1, group.prefix);
        }
        text.push('\n');
    }
    let unlisted: u64 = groups.iter().skip(PREVIEWED_GROUPS).map(|group| group.keys).sum();
    if unlisted > 0 {
        text += &format!("  and {unlisted} more; narrow the list with --prefix\n");
    }
    text
}

/// Counts the keys that are not written.
fn format_rest(report: &Report) -> String {
    let mut text = format!("{} unchanged", report.unchanged);
    if report.repaired_earlier > 0 {
        text += &format!(" ({} in use since an earlier undo repaired them)", report.repaired_earlier);
    }
    format!("{text}, {}", pluralize(report.conflicts, "conflict"))
}

/// Orders a list of groups. Collections come first, because one of them can hold more than many strings.
fn rank(key_type: KeyType) -> u8 {
    match key_type {
        KeyType::List | KeyType::Stream => 0,
        KeyType::Hash | KeyType::Set | KeyType::SortedSet => 1,
        KeyType::String => 2,
    }
}

/// Shows up to `limit` groups.
fn format_conflicts(report: &Report, limit: usize) -> String {
    let mut groups: Vec<&ConflictGroup> = report.conflict_groups.iter().collect();
    groups.sort_by_key(|group| rank(group.key_type));
    let mut text: String = groups.iter().take(limit).map(|group| format_group(group)).collect();
    let unlisted: u64 = groups.iter().skip(limit).map(|group| group.keys).sum();
    if unlisted > 0 {
        text +=
            &format!("and {unlisted} more; list them with --dry-run, and narrow the list with --prefix\n");
    }
    text
}

fn format_group(group: &ConflictGroup) -> String {
    let times = match group.deleted_ms {
        None => String::new(),
        Some([first, last]) if first == last => format!("; deleted at {}", format_time(first)),
        Some([first, last]) => format!("; deleted from {} to {}", format_time(first), format_time(last)),
    };
    if group.keys > group.examples.len() as u64 {
        let ConflictGroup { reason, key_type, prefix, keys, examples, .. } = group;
        return format!(
            "conflict: {} and {} more of type {key_type} like {prefix}*: {reason}{times}\n",
            examples[0].key,
            keys - 1
        );
    }
    let mut text = String::new();
    for conflict in &group.examples {
        let element = conflict.element.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
        text += &format!("conflict: {}{element}: {}{times}\n", conflict.key, conflict.reason);
    }
    text
}
