//! Progress bars and polling for long-running operations.

use super::output;
use crate::api::{MigrationPhase, MigrationStatus, MigrationTask};
use crate::cmd::exit::is_unavailable;
use crate::encoding::text;
use crate::error::{ErrorCode, Result, RetryAdvice};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use std::time::{Duration, Instant};

/// Interval between polls of a long-running operation.
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long polls may keep failing with transient errors before the command fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a command says what it is waiting for.
const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Transfers smaller than this do not show a progress bar.
const MIN_BAR_BYTES: u64 = 8 << 20;

/// Returns a progress bar for a transfer of `length` bytes. It is drawn only on a terminal and is erased when
/// it finishes.
pub fn bytes_bar(name: &str, length: u64) -> ProgressBar {
    if length < MIN_BAR_BYTES {
        return ProgressBar::hidden();
    }
    let bar = styled_bar("{prefix}: [{bar:30}] {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left");
    let bar = bar.with_prefix(output::truncate_line(name));
    bar.set_length(length);
    bar
}

/// Like [`bytes_bar`], for a number of keys that the caller sets. It keeps moving while a large key is worked on.
pub fn keys_bar(name: &'static str) -> ProgressBar {
    let bar = styled_bar("{prefix}: [{bar:30}] {pos} of {len} keys, {elapsed}").with_prefix(name);
    bar.enable_steady_tick(POLL_INTERVAL);
    bar
}

fn styled_bar(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::no_length().with_style(style).with_finish(ProgressFinish::AndClear)
}

/// Formats a migration and its progress as one line.
pub fn format_migration(status: &MigrationStatus) -> String {
    let MigrationTask { id, from, to, cancelled, .. } = &status.task;
    let progress = match &status.progress {
        None => "pending".to_owned(),
        Some(progress) => match progress.phase {
            MigrationPhase::Copy => {
                let [sent, total, rate] =
                    [progress.bytes, progress.total_bytes, progress.bytes_per_second].map(text::format_bytes);
                let left = status.eta_seconds().map(|left| format!(", {} left", text::format_seconds(left)));
                format!("{sent} of {total}, {rate}/s{}", left.unwrap_or_default())
            }
            MigrationPhase::CatchUp => {
                format!("catching up, {} pending", text::pluralize(progress.pending_changes, "change"))
            }
            MigrationPhase::Frozen => "transferring ownership".to_owned(),
            MigrationPhase::Release => "ownership transferred; cleaning up the source".to_owned(),
            MigrationPhase::Abort => "aborting; removing the copied data".to_owned(),
            MigrationPhase::Done => "done".to_owned(),
        },
    };
    let suffix = if *cancelled { ", cancelled" } else { "" };
    format!("migration {id}: group {from} to {to}, {}: {progress}{suffix}", status.subject)
}

/// Repeats `attempt` for as long as the cluster is unreachable, unavailable or degraded, and says why. Fails
/// with any other error, such as that of a wrong token.
pub fn wait_for_cluster<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let mut next_report = Instant::now();
    loop {
        let error = match attempt() {
            Err(error) if is_unavailable(&error) || error.code() == ErrorCode::Degraded => error,
            result => return result,
        };
        if Instant::now() >= next_report {
            output::eprint_line(format!("waiting: {error}"));
            next_report = Instant::now() + WAIT_REPORT_INTERVAL;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Calls `poll` until it returns `None`, and displays the lines that it returns in the meantime.
///
/// Transient errors are retried for `RETRY_TIMEOUT`. Ctrl-C stops the command but not the operation.
pub fn poll_until_done(mut poll: impl FnMut() -> Result<Option<Vec<String>>>) -> Result<()> {
    let bar = styled_bar("{msg}");
    let mut last_reply = Instant::now();
    loop {
        match poll() {
            Ok(None) => return Ok(()),
            Ok(Some(current)) => {
                last_reply = Instant::now();
                bar.set_message(current.join("\n"));
            }
            Err(error)
                if error.code().retry_advice() == RetryAdvice::Never
                    || last_reply.elapsed() > RETRY_TIMEOUT =>
            {
                return Err(error);
            }
            Err(error) => bar.set_message(error.to_string()),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{MigrationProgress, SlotSet, SlotSpan};
    use crate::error::{Error, ErrorCode};

    fn status(phase: MigrationPhase) -> MigrationStatus {
        let slots = SlotSet::from_spans([SlotSpan { first: 8192, last: 16383 }]);
        MigrationStatus {
            task: MigrationTask { id: 3, slots, from: 0, to: 1, cancelled: false, switched: false },
            subject: "8192 slots".into(),
            progress: Some(MigrationProgress {
                id: 3,
                phase,
                aborted: false,
                keys: 120,
                bytes: 512,
                total_bytes: 1024,
                pending_changes: 1,
                bytes_per_second: 256,
            }),
        }
    }

    #[test]
    fn formats_migration_as_one_line() {
        assert_eq!(
            format_migration(&status(MigrationPhase::Copy)),
            "migration 3: group 0 to 1, 8192 slots: 512 bytes of 1.00 KiB, 256 bytes/s, 2 seconds left"
        );
        assert!(
            format_migration(&status(MigrationPhase::CatchUp)).ends_with(": catching up, 1 change pending")
        );
        let mut cancelled = status(MigrationPhase::Abort);
        cancelled.task.cancelled = true;
        assert!(format_migration(&cancelled).ends_with("removing the copied data, cancelled"));
        cancelled.progress = None;
        assert!(format_migration(&cancelled).ends_with(": pending, cancelled"));
    }

    #[test]
    fn polling_retries_only_transient_errors() {
        let mut results = vec![
            Ok(None),
            Err(Error::new(ErrorCode::NoQuorum, "the masters have no leader")),
            Ok(Some(vec!["half".to_owned()])),
        ];
        assert!(poll_until_done(|| results.pop().unwrap()).is_ok());
        assert!(poll_until_done(|| Err(Error::new(ErrorCode::Conflict, "no"))).is_err());
    }
}
