//! How far something is: bars, and moves of slots that are waited for.

use super::{output, text};
use crate::cluster::migrations::{MigrationOrder, MigrationStatus, Phase};
use crate::error::{Advice, Result};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use std::time::{Duration, Instant};

/// How often what is waited for is looked at.
pub const LOOK: Duration = Duration::from_millis(500);
/// How long the masters may be silent before the user is told.
const SILENCE: Duration = Duration::from_secs(30);
/// A shorter value needs no bar.
const QUICK: u64 = 8 << 20;

/// A bar for a value of `length` bytes on its way, which goes away again; nothing where standard error is no terminal.
pub fn bar(name: &str, length: u64) -> ProgressBar {
    if length < QUICK {
        return ProgressBar::hidden();
    }
    let bar = shown("{prefix}: [{bar:30}] {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left");
    bar.set_length(length);
    bar.with_prefix(output::one_line(name))
}

fn shown(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("a template of ours");
    ProgressBar::no_length().with_style(style).with_finish(ProgressFinish::AndClear)
}

/// A migration as a line: where to, how much, how fast, how long yet.
pub fn migration_line(status: &MigrationStatus) -> String {
    let MigrationOrder { id, from, to, slots, cancelled, .. } = &status.order;
    let how_far = match &status.facts {
        None => "ordered".to_owned(),
        Some(facts) => match facts.phase {
            Phase::Copy => {
                let [sent, total, rate] = [facts.bytes, facts.total, facts.rate].map(text::bytes);
                let left = status.seconds_left().map(|left| format!(", {} left", text::seconds(left)));
                format!("{sent} of {total}, {rate}/s{}", left.unwrap_or_default())
            }
            Phase::Follow => format!("copied, {} to follow", text::plural(facts.waiting, "change")),
            Phase::Frozen => "changing hands".to_owned(),
            Phase::Release => "changed hands; the old copies are removed".to_owned(),
            Phase::Withdraw => "the slots stay; what was copied is removed".to_owned(),
            Phase::Done => "done".to_owned(),
        },
    };
    let (slots, off) = (slots.count(), if *cancelled { ", called off" } else { "" });
    format!("migration {id}: group {from} to {to}, {}: {how_far}{off}", text::plural(slots.into(), "slot"))
}

/// Waits until `look` says that it is over, and shows its lines meanwhile; `look` answers them, or none if it is over. Ctrl-C ends the
/// command and not what it waits for. A master that does not answer for a while is waited for.
pub fn wait(mut look: impl FnMut() -> Result<Option<Vec<String>>>) -> Result<()> {
    let lines = shown("{msg}");
    let mut heard = Instant::now();
    loop {
        match look() {
            Ok(None) => return Ok(()),
            Ok(Some(now)) => {
                heard = Instant::now();
                lines.set_message(now.join("\n"));
            }
            Err(error) if error.kind().advice() == Advice::Never || heard.elapsed() > SILENCE => {
                return Err(error);
            }
            Err(error) => lines.set_message(error.to_string()),
        }
        std::thread::sleep(LOOK);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::migrations::{MigrationFacts, SlotSet, Span};
    use crate::error::{Error, Kind};

    fn status(phase: Phase) -> MigrationStatus {
        let slots = SlotSet::of([Span { first: 8192, last: 16383 }]);
        MigrationStatus {
            order: MigrationOrder { id: 3, slots, from: 0, to: 1, cancelled: false, switched: false },
            facts: Some(MigrationFacts {
                id: 3,
                phase,
                withdrawn: false,
                keys: 120,
                bytes: 512,
                total: 1024,
                waiting: 1,
                rate: 256,
            }),
        }
    }

    #[test]
    fn a_migration_is_one_line() {
        assert_eq!(
            migration_line(&status(Phase::Copy)),
            "migration 3: group 0 to 1, 8192 slots: 512 bytes of 1.00 KiB, 256 bytes/s, 2 seconds left"
        );
        assert!(migration_line(&status(Phase::Follow)).ends_with(": copied, 1 change to follow"));
        let mut called_off = status(Phase::Withdraw);
        called_off.order.cancelled = true;
        assert!(migration_line(&called_off).ends_with("is removed, called off"));
        called_off.facts = None;
        assert!(migration_line(&called_off).ends_with(": ordered, called off"));
    }

    #[test]
    fn masters_that_are_away_are_waited_for() {
        let mut looks = vec![
            Ok(None),
            Err(Error::new(Kind::NoMajority, "no master leads")),
            Ok(Some(vec!["half".to_owned()])),
        ];
        assert!(wait(|| looks.pop().unwrap()).is_ok());
        assert!(wait(|| Err(Error::new(Kind::Conflict, "no"))).is_err());
    }
}
