//! `catstore verify [IDX]`: has workers read everything that they hold, and mend what is rotten or missing from the other
//! members. `--data DIR` reads the folder of a node that does not run, and changes nothing.

use super::options::ClientArgs;
use super::{output, progress, text};
use crate::client::Client;
use crate::cluster::verification::{Verification, VerificationState, VerificationStats};
use crate::error::{Error, ErrorCode, Result, RetryAdvice};
use crate::server::inspect::{InspectionReport, inspect};
use crate::system::parallel_map;
use indicatif::MultiProgress;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a worker may be silent before the command gives it up.
const SILENCE: Duration = Duration::from_secs(10);
/// So many hurt keys stand in an error.
const NAMED: usize = 5;

/// Arguments of `catstore verify`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The worker that reads and mends what it holds; without it, all of them
    #[arg(value_name = "IDX", conflicts_with = "data")]
    index: Option<u32>,
    /// Reads this data folder, of a node that does not run, and changes nothing
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// One JSON document
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Args {
    /// Verifies, shows how far that is, and says what was found.
    pub fn run(self) -> Result<()> {
        let (outcome, document, text) = match &self.data {
            Some(data) => verify_folder(data)?,
            None => verify_workers(&self.client.connect()?, self.index)?,
        };
        if self.json {
            output::write_json(&document)?
        } else {
            output::write(text.as_bytes())?
        }
        outcome
    }
}

/// What was found: as an exit code, as a document, and for people.
type Found = (Result<()>, Value, String);

/// Verifies worker `index`, or all at once.
fn verify_workers(client: &Client, index: Option<u32>) -> Result<Found> {
    const HINT: &str =
        "start members that are down and verify again, else put these keys again, or delete them";
    let view = client.cluster()?;
    let all = view.groups.iter().flat_map(|group| &group.members).map(|member| member.index);
    let mut workers: Vec<u32> = index.map_or_else(|| all.collect(), |index| vec![index]);
    workers.sort_unstable();
    if workers.is_empty() {
        return Err(Error::new(ErrorCode::NoWorkers, "no worker stores keys yet")
            .hint("start one: catstore worker 3001 --master 3000"));
    }
    let bars = MultiProgress::new();
    let (mut worst, mut documents, mut text) = (None, Vec::new(), String::new());
    for (index, verified) in workers.iter().zip(parallel_map(&workers, |index| follow(client, *index, &bars)))
    {
        let (document, error) = match verified {
            Ok(verification) => {
                text += &format!("worker {index}: {}\n", describe(&verification.stats));
                (json!(verification), judge(&verification.stats, HINT).err())
            }
            Err(error) => {
                let mut document = json!(output::problem_details(&error));
                document["worker"] = (*index).into();
                (document, Some(error))
            }
        };
        documents.push(document);
        // Damage is worse than silence.
        worst = worst.into_iter().chain(error).max_by_key(|error: &Error| error.code() == ErrorCode::Corrupt);
    }
    let document = json!({ "whole": worst.is_none(), "workers": documents });
    Ok((worst.map_or(Ok(()), Err), document, text))
}

/// Has worker `index` verify what it holds, and waits for the end. One that does not answer may do so again soon.
fn follow(client: &Client, index: u32, bars: &MultiProgress) -> Result<Verification> {
    let mut heard = Instant::now();
    let mut bar = None;
    loop {
        match if bar.is_none() { client.start_verification(index) } else { client.verification_status(index) }
        {
            Ok(now) if now.state == VerificationState::Done => return Ok(now),
            Ok(now) if now.state == VerificationState::Failed => return Err(failed(&now)),
            Ok(now) => {
                heard = Instant::now();
                let new = || bars.add(progress::bytes_bar(&format!("worker {index}"), now.estimated_bytes));
                bar.get_or_insert_with(new).set_position(now.stats.bytes);
            }
            Err(error) => {
                let is_final = error.code().retry_advice() == RetryAdvice::Never
                    || matches!(error.code(), ErrorCode::Closed | ErrorCode::StorageFailure);
                if is_final || heard.elapsed() > SILENCE {
                    return Err(error.context(&format!("worker {index} does not verify")));
                }
            }
        }
        std::thread::sleep(progress::POLL_INTERVAL);
    }
}

/// The error for a verification that came to nothing.
fn failed(verification: &Verification) -> Error {
    let kind =
        verification.error_code.as_deref().and_then(ErrorCode::parse).unwrap_or(ErrorCode::StorageFailure);
    let why = verification.error.as_deref().unwrap_or("it does not say why");
    let what = if kind == ErrorCode::Corrupt {
        "has stopped, because its store is damaged"
    } else {
        "did not finish"
    };
    Error::new(kind, format!("worker {} {what}: {why}", verification.worker))
}

/// Reads the folder of a node that does not run.
fn verify_folder(data: &Path) -> Result<Found> {
    let bar = progress::bytes_bar("verify", u64::MAX);
    let inspection = inspect(data, &mut |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    })?;
    bar.finish_and_clear();
    let InspectionReport { role, index, values: findings, corruption: damage, note: remark, .. } =
        &inspection;
    let index = index.map_or_else(|| "IDX".to_owned(), |index| index.to_string());
    let replace = match *role {
        "worker" => format!("catstore worker PORT --replace {index} puts another worker in its place"),
        _ => "docs/operations.md, A lost master, says what to do".to_owned(),
    };
    let mend = format!(
        "start worker {index}, then catstore verify {index} mends it from the others; else {replace}"
    );
    let outcome = match (damage, findings) {
        (Some(damage), _) => Err(Error::new(ErrorCode::Corrupt, damage.as_str()).hint(replace)),
        (None, Some(findings)) => judge(findings, &mend),
        (None, None) => Ok(()),
    };
    let lines = remark.map(str::to_owned).into_iter().chain(findings.as_ref().map(describe));
    let text = lines.map(|line| format!("{role} {index}: {line}\n")).collect();
    let mut document = json!(inspection);
    document["whole"] = outcome.is_ok().into();
    Ok((outcome, document, text))
}

/// `12 keys, 2.0 MiB: everything is whole`.
fn describe(findings: &VerificationStats) -> String {
    let VerificationStats {
        keys, bytes, repaired: mended, unrecoverable: hurt, matches_leader: same_as, ..
    } = findings;
    let mended = (*mended > 0).then(|| format!("{} damaged, and mended", text::pluralize(*mended, "value")));
    let hurt = (*hurt > 0).then(|| format!("{} hurt", text::pluralize(*hurt, "key")));
    let trouble: Vec<String> = mended.into_iter().chain(hurt).collect();
    let outcome = if trouble.is_empty() { "everything is whole".to_owned() } else { trouble.join("; ") };
    let same = same_as.map(|leader| format!(", and the same as on worker {leader}")).unwrap_or_default();
    format!("{}, {}: {outcome}{same}", text::pluralize(*keys, "key"), text::format_bytes(*bytes))
}

/// The error for keys that are hurt; it names the first of them.
fn judge(findings: &VerificationStats, hint: &str) -> Result<()> {
    if findings.is_intact() {
        return Ok(());
    }
    let named = findings.unrecoverable_keys.iter().take(NAMED).map(|key| text::escape(&key.0));
    let (keys, named) =
        (text::pluralize(findings.unrecoverable, "key"), named.collect::<Vec<_>>().join(", "));
    let (verb, more) = if findings.unrecoverable == 1 { ("is", "") } else { ("are", " …") };
    let detail = format!("{keys} {verb} hurt and could not be mended: {named}{more}");
    let why = findings.repair_error.as_deref().unwrap_or("no member has all of it");
    Err(Error::new(ErrorCode::Corrupt, detail).hint(format!("{why}; {hint}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_found_is_said_and_hurt_keys_are_an_error() {
        let mut findings = VerificationStats::default();
        findings.record_checked(1024);
        assert_eq!(describe(&findings), "1 key, 1.00 KiB: everything is whole");
        assert!(judge(&findings, "").is_ok());
        findings.matches_leader = Some(2);
        assert!(describe(&findings).ends_with("everything is whole, and the same as on worker 2"));
        findings.record_unrecoverable(b"a\n", "why");
        let error = judge(&findings, "put it again").unwrap_err();
        assert_eq!(error.code(), ErrorCode::Corrupt);
        assert_eq!(error.detail(), "1 key is hurt and could not be mended: a\\n");
        let rotten = Verification {
            error_code: Some("damaged".into()),
            error: Some("x".into()),
            ..Verification::default()
        };
        assert_eq!(failed(&rotten).detail(), "worker 0 has stopped, because its store is damaged: x");
    }
}
