//! `catstore verify [IDX]`: makes workers check all of their data and repair corrupt or missing values from
//! other replicas. With `--data DIR`, checks the directory of a stopped or closed node without modifying it.

use super::member;
use crate::api::{ClusterView, NodeKind, Verification, VerificationState, VerificationStats};
use crate::client::Client;
use crate::cmd::options::ClientArgs;
use crate::cmd::terminal::{output, progress};
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result, RetryAdvice};
use crate::node::is_data_dir;
use crate::parallel::parallel_map;
use crate::store::inspect::{InspectionReport, inspect};
use indicatif::MultiProgress;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a worker may fail to respond before the command gives up on it.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of unrecoverable keys to list in an error message.
const MAX_KEYS_IN_ERROR: usize = 5;

/// Arguments of `catstore verify`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Server or worker to verify and repair [default: all]
    #[arg(value_name = "NAME|IDX", conflicts_with = "data")]
    member: Option<String>,
    /// Check the data directory of a stopped or closed node, without modifying it
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Runs the verification and prints the result.
    pub fn run(self) -> Result<()> {
        let (outcome, document, text) = match &self.data {
            // A server replaces a damaged master by itself.
            Some(data) if is_data_dir(&data.join("worker")) => verify_dir(&data.join("worker"))?,
            Some(data) => verify_dir(data)?,
            None => verify_workers(&self.client.connect()?, self.member.as_deref())?,
        };
        if self.json {
            output::write_json(&document)?
        } else {
            output::write_advice(&text)?
        }
        outcome
    }
}

/// The result of a verification: the outcome that determines the exit code, the JSON output, and the text
/// output.
type Report = (Result<()>, Value, String);

/// Verifies the worker `named`, or all workers concurrently.
fn verify_workers(client: &Client, named: Option<&str>) -> Result<Report> {
    const HINT: &str =
        "restart any members that are down and verify again, or overwrite or delete these keys";
    let index = named.map(|text| member::find(client, text)).transpose()?;
    let view = client.cluster()?;
    let all = view.groups.iter().flat_map(|group| &group.members).map(|member| member.index);
    let mut workers: Vec<u32> = index.map_or_else(|| all.collect(), |index| vec![index]);
    workers.sort_unstable();
    if workers.is_empty() {
        return Err(Error::new(ErrorCode::NoWorkers, "the cluster has no workers")
            .hint("start one: catstore worker 3001 --master 3000"));
    }
    let bars = MultiProgress::new();
    let results = parallel_map(&workers, |index| verify_worker(client, *index, &bars));
    let mut documents = Vec::new();
    let mut text = String::new();
    for (index, result) in workers.iter().zip(&results) {
        let (mut document, summary) = match result {
            Ok(verification) => (json!(verification), describe(&verification.stats, &view)),
            Err(error) if error.code() == ErrorCode::Corrupt => {
                (json!(output::problem_details(error)), "corrupt, stopped".to_owned())
            }
            Err(error) => (json!(output::problem_details(error)), "not verified".to_owned()),
        };
        document["worker"] = (*index).into();
        documents.push(document);
        text += &format!("{}: {summary}\n", member::label(&view, *index));
    }
    // Report the most specific finding. A worker that stopped explains why the others differ from it.
    let finished = results.iter().flatten();
    let failures = results.iter().filter_map(|result| result.clone().err());
    let mut errors = (failures.clone().filter(|error| error.code() == ErrorCode::Corrupt))
        .chain(finished.clone().filter_map(|verification| check_agreement(verification).err()))
        .chain(finished.filter_map(|verification| check_intact(&verification.stats, HINT).err()))
        .chain(failures);
    let outcome = errors.next().map_or(Ok(()), Err);
    let document = json!({ "intact": outcome.is_ok(), "workers": documents });
    Ok((outcome, document, text))
}

/// Starts a verification on worker `index` and waits for it to finish, retrying transient errors.
fn verify_worker(client: &Client, index: u32, bars: &MultiProgress) -> Result<Verification> {
    let mut last_reply = Instant::now();
    let mut bar = None;
    let label = member::label(&client.cached_view(), index);
    loop {
        match if bar.is_none() { client.start_verification(index) } else { client.verification_status(index) }
        {
            Ok(current) if current.state == VerificationState::Done => return Ok(current),
            Ok(current) if current.state == VerificationState::Failed => {
                return Err(verification_error(&current));
            }
            Ok(current) => {
                last_reply = Instant::now();
                let new = || bars.add(progress::bytes_bar(&label, current.estimated_bytes));
                bar.get_or_insert_with(new).set_position(current.stats.bytes);
            }
            Err(error) => {
                let is_final = error.code().retry_advice() == RetryAdvice::Never
                    || matches!(
                        error.code(),
                        ErrorCode::Closed | ErrorCode::StorageFailure | ErrorCode::Internal
                    );
                if is_final || last_reply.elapsed() > UNRESPONSIVE_TIMEOUT {
                    return Err(error.context(&format!("cannot verify {label}")));
                }
            }
        }
        std::thread::sleep(progress::POLL_INTERVAL);
    }
}

/// Returns the error for a verification that failed before it finished.
fn verification_error(verification: &Verification) -> Error {
    let code =
        verification.error_code.as_deref().and_then(ErrorCode::parse).unwrap_or(ErrorCode::StorageFailure);
    let reason = verification.error.as_deref().unwrap_or("no reason given");
    let outcome =
        if code == ErrorCode::Corrupt { "stopped because its store is corrupt" } else { "did not finish" };
    Error::new(code, format!("worker {} {outcome}: {reason}", verification.worker))
}

/// Checks the data directory of a stopped or closed node.
fn verify_dir(data: &Path) -> Result<Report> {
    let bar = progress::bytes_bar("verify", u64::MAX);
    let inspection = inspect(data, crate::kv::verify::verify_state, &mut |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    })?;
    bar.finish_and_clear();
    let InspectionReport { role, index, values: stats, corruption, note, .. } = &inspection;
    let index = index.map_or_else(|| "IDX".to_owned(), |index| index.to_string());
    let replace_hint = match *role {
        NodeKind::Worker => format!("replace the worker with catstore worker PORT --replace {index}"),
        NodeKind::Master => "see docs/operations/recover.md for how to replace a lost master".to_owned(),
    };
    let repair_hint = format!(
        "start or open worker {index} and run `catstore verify {index}` to repair it, or {replace_hint}"
    );
    let outcome = match (corruption, stats) {
        (Some(corruption), _) => Err(Error::new(ErrorCode::Corrupt, corruption.as_str()).hint(replace_hint)),
        (None, Some(stats)) => check_intact(stats, &repair_hint),
        (None, None) => Ok(()),
    };
    let lines = note
        .map(str::to_owned)
        .into_iter()
        .chain(stats.as_ref().map(|stats| describe(stats, &ClusterView::default())));
    let text = lines.map(|line| format!("{role} {index}: {line}\n")).collect();
    let mut document = json!(inspection);
    document["intact"] = outcome.is_ok().into();
    Ok((outcome, document, text))
}

/// Summarizes a verification, for example `12 keys, 2.00 MiB: intact`.
fn describe(stats: &VerificationStats, view: &ClusterView) -> String {
    let VerificationStats { keys, bytes, repaired, unrecoverable, comparison, .. } = stats;
    let repaired =
        (*repaired > 0).then(|| format!("{} repaired", text::pluralize(*repaired, "corrupt value")));
    let unrecoverable =
        (*unrecoverable > 0).then(|| format!("{} unrecoverable", text::pluralize(*unrecoverable, "key")));
    let problems: Vec<String> = repaired.into_iter().chain(unrecoverable).chain(miscount(stats)).collect();
    let mut outcome = if problems.is_empty() { "intact".to_owned() } else { problems.join("; ") };
    for (relation, workers) in [
        ("matches", &comparison.matches),
        ("differs from", &comparison.differs_from),
        ("not compared with", &comparison.not_compared_with),
    ] {
        if !workers.is_empty() {
            let names: Option<Vec<&str>> =
                workers.iter().map(|index| member::server_name(view, *index)).collect();
            outcome += &format!(
                "; {relation} {}",
                names.map_or_else(|| name_workers(workers), |names| names.join(", "))
            );
        }
    }
    if stats.migrated_slots > 0 {
        let slots = text::pluralize(stats.migrated_slots.into(), "slot");
        outcome += &format!("; {slots} migrated away meanwhile, so verify again to check their keys");
    }
    format!("{}, {}: {outcome}", text::pluralize(*keys, "key"), text::format_bytes(*bytes))
}

/// Describes the difference between what a replica holds and what it has counted, if there is one.
fn miscount(stats: &VerificationStats) -> Option<String> {
    let keys = text::pluralize(stats.missing_keys.unsigned_abs(), "key");
    match (stats.missing_keys, stats.leaked_rows) {
        (0, 0) => None,
        (0, rows) => Some(format!("{} without a key", text::pluralize(rows, "row"))),
        (1.., _) => Some(format!("{keys} missing")),
        (..0, _) => Some(format!("{keys} too many")),
    }
}

/// Returns, for example, `worker 1` or `workers 1, 2`.
fn name_workers(workers: &[u32]) -> String {
    let indexes: Vec<String> = workers.iter().map(u32::to_string).collect();
    format!("worker{} {}", if workers.len() == 1 { "" } else { "s" }, indexes.join(", "))
}

/// Returns an error if the worker's rows differ from those of another member.
fn check_agreement(Verification { worker, stats, .. }: &Verification) -> Result<()> {
    if stats.comparison.differs_from.is_empty() {
        return Ok(());
    }
    let others = name_workers(&stats.comparison.differs_from);
    let detail =
        format!("the data of worker {worker} differs from that of {others}, and no worker was stopped");
    Err(Error::new(ErrorCode::Corrupt, detail).hint(
        "start any members that are down and run `catstore verify` for all workers; if there is still no \
         intact majority, see \"Verifying data\" in docs/operations/back-up.md",
    ))
}

/// Returns an error that lists the first unrecoverable keys, if there are any.
fn check_intact(stats: &VerificationStats, hint: &str) -> Result<()> {
    if let Some(miscount) = miscount(stats)
        && stats.unrecoverable == 0
    {
        return Err(Error::new(ErrorCode::Corrupt, format!("a replica has {miscount}")).hint(
            "replace it if another member is intact, and otherwise restore a backup into a new cluster",
        ));
    }
    if stats.is_intact() {
        return Ok(());
    }
    let names = stats.unrecoverable_keys.iter().take(MAX_KEYS_IN_ERROR).map(|key| text::escape(&key.0));
    let keys = text::pluralize(stats.unrecoverable, "key");
    let names = names.collect::<Vec<_>>().join(", ");
    let (verb, more) = if stats.unrecoverable == 1 { ("is", "") } else { ("are", " …") };
    let detail = format!("{keys} {verb} corrupt and could not be repaired: {names}{more}");
    let reason = stats.repair_error.as_deref().unwrap_or("no replica has an intact copy");
    Err(Error::new(ErrorCode::Corrupt, detail).hint(format!("{reason}; {hint}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unrecoverable_keys_are_reported_as_an_error() {
        let mut stats = VerificationStats::default();
        stats.record_checked(1024);
        assert_eq!(describe(&stats, &ClusterView::default()), "1 key, 1.00 KiB: intact");
        assert!(check_intact(&stats, "").is_ok());
        stats.comparison.matches = vec![2];
        stats.comparison.not_compared_with = vec![3, 4];
        assert!(
            describe(&stats, &ClusterView::default())
                .ends_with("intact; matches worker 2; not compared with workers 3, 4")
        );
        stats.record_unrecoverable(b"a\n", "why");
        let error = check_intact(&stats, "put it again").unwrap_err();
        assert_eq!(error.code(), ErrorCode::Corrupt);
        assert_eq!(error.detail(), "1 key is corrupt and could not be repaired: a\\n");
        let corrupt = Verification {
            error_code: Some("corrupt".into()),
            error: Some("x".into()),
            ..Verification::default()
        };
        assert_eq!(verification_error(&corrupt).detail(), "worker 0 stopped because its store is corrupt: x");
    }
}
