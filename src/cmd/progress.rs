//! How far something is: bars, and moves of slots that are waited for.

use super::{output, text};
use crate::cluster::slot_migration::{MigrationPhase, MigrationStatus, MigrationTask};
use crate::error::{Result, RetryAdvice};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use std::time::{Duration, Instant};

/// How often what is waited for is looked at.
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the masters may be silent before the user is told.
const SILENCE: Duration = Duration::from_secs(30);
/// A shorter value needs no bar.
const QUICK: u64 = 8 << 20;

/// A bar for a value of `length` bytes on its way, which goes away again; nothing where standard error is no terminal.
pub fn bytes_bar(name: &str, length: u64) -> ProgressBar {
    if length < QUICK {
        return ProgressBar::hidden();
    }
    let bar = shown("{prefix}: [{bar:30}] {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left");
    bar.set_length(length);
    bar.with_prefix(output::truncate_line(name))
}

fn shown(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("a template of ours");
    ProgressBar::no_length().with_style(style).with_finish(ProgressFinish::AndClear)
}

/// A migration as a line: where to, how much, how fast, how long yet.
pub fn format_migration(status: &MigrationStatus) -> String {
    let MigrationTask { id, from, to, slots, cancelled, .. } = &status.task;
    let how_far = match &status.progress {
        None => "ordered".to_owned(),
        Some(facts) => match facts.phase {
            MigrationPhase::Copy => {
                let [sent, total, rate] =
                    [facts.bytes, facts.total_bytes, facts.bytes_per_second].map(text::format_bytes);
                let left = status.eta_seconds().map(|left| format!(", {} left", text::format_seconds(left)));
                format!("{sent} of {total}, {rate}/s{}", left.unwrap_or_default())
            }
            MigrationPhase::CatchUp => {
                format!("copied, {} to follow", text::pluralize(facts.pending_changes, "change"))
            }
            MigrationPhase::Frozen => "changing hands".to_owned(),
            MigrationPhase::Cleanup => "changed hands; the old copies are removed".to_owned(),
            MigrationPhase::Abort => "the slots stay; what was copied is removed".to_owned(),
            MigrationPhase::Done => "done".to_owned(),
        },
    };
    let (slots, off) = (slots.count(), if *cancelled { ", called off" } else { "" });
    format!("migration {id}: group {from} to {to}, {}: {how_far}{off}", text::pluralize(slots.into(), "slot"))
}

/// Waits until `look` says that it is over, and shows its lines meanwhile; `look` answers them, or none if it is over. Ctrl-C ends the
/// command and not what it waits for. A master that does not answer for a while is waited for.
pub fn poll_until_done(mut look: impl FnMut() -> Result<Option<Vec<String>>>) -> Result<()> {
    let lines = shown("{msg}");
    let mut heard = Instant::now();
    loop {
        match look() {
            Ok(None) => return Ok(()),
            Ok(Some(now)) => {
                heard = Instant::now();
                lines.set_message(now.join("\n"));
            }
            Err(error) if error.code().retry_advice() == RetryAdvice::Never || heard.elapsed() > SILENCE => {
                return Err(error);
            }
            Err(error) => lines.set_message(error.to_string()),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::slot_migration::{MigrationProgress, SlotSet, SlotSpan};
    use crate::error::{Error, ErrorCode};

    fn status(phase: MigrationPhase) -> MigrationStatus {
        let slots = SlotSet::from_spans([SlotSpan { first: 8192, last: 16383 }]);
        MigrationStatus {
            task: MigrationTask { id: 3, slots, from: 0, to: 1, cancelled: false, switched: false },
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
    fn a_migration_is_one_line() {
        assert_eq!(
            format_migration(&status(MigrationPhase::Copy)),
            "migration 3: group 0 to 1, 8192 slots: 512 bytes of 1.00 KiB, 256 bytes/s, 2 seconds left"
        );
        assert!(format_migration(&status(MigrationPhase::CatchUp)).ends_with(": copied, 1 change to follow"));
        let mut called_off = status(MigrationPhase::Abort);
        called_off.task.cancelled = true;
        assert!(format_migration(&called_off).ends_with("is removed, called off"));
        called_off.progress = None;
        assert!(format_migration(&called_off).ends_with(": ordered, called off"));
    }

    #[test]
    fn masters_that_are_away_are_waited_for() {
        let mut looks = vec![
            Ok(None),
            Err(Error::new(ErrorCode::NoQuorum, "no master leads")),
            Ok(Some(vec!["half".to_owned()])),
        ];
        assert!(poll_until_done(|| looks.pop().unwrap()).is_ok());
        assert!(poll_until_done(|| Err(Error::new(ErrorCode::Conflict, "no"))).is_err());
    }
}
