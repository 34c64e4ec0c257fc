//! Returns the space of the watch history to the file system when writes need it.
//!
//! The history normally shrinks long before the disk is full. If another program takes the space suddenly, the
//! history is released at once, and writes wait for that instead of being rejected. Leaders and followers do the same.

use super::Driver;
use crate::error::Result;
use crate::replica::core::TICK_MS;
use crate::replica::machine::StateMachine;
use crate::replica::member::MIN_FREE_TO_TRUNCATE;
use crate::store::log::RaftLog;
use crate::store::state::Generations;

/// Writes wait for at most this many ticks. Deletions wait with them, and must not be blocked for as long as it takes
/// to scan a very large index.
const MAX_WAIT_TICKS: u64 = 8_000 / TICK_MS;

/// The progress of a release. It advances by at most one stage per tick.
pub(super) struct Release {
    stage: Stage,
    /// The tick at which the latest release started.
    started: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// No history has been retained since the last release.
    Released,
    /// There is history, or there was and its segments may not have been deleted yet.
    Retained,
    /// The log is being flushed and truncated.
    Trimming,
    /// Value-log GC is retiring the segments.
    Collecting,
    /// The retired segments are deleted or recycled once the published snapshot is replaced, which every tick does.
    Deleting,
}

impl Release {
    pub(super) fn new(has_history: bool) -> Release {
        Release { stage: if has_history { Stage::Retained } else { Stage::Released }, started: 0 }
    }
}

impl<M, L, G> Driver<M, L, G>
where
    M: StateMachine,
    L: RaftLog + 'static,
    G: Generations + 'static,
{
    /// Starts a release if space `is_short`, or advances the current one. Returns whether it is worth waiting for more
    /// than the `free` bytes that were just measured. Called once per tick.
    pub(super) fn release_history(
        &mut self,
        free: Option<u64>,
        is_short: bool,
        is_disk_exhausted: bool,
    ) -> Result<bool> {
        let is_collecting = self.is_collecting();
        self.release.stage = match self.release.stage {
            Stage::Released if !self.member.holds_history() => return Ok(false),
            Stage::Released | Stage::Retained if !is_short || !can_truncate(free) => {
                self.release.stage = Stage::Retained;
                return Ok(can_truncate(free));
            }
            Stage::Released | Stage::Retained => {
                self.release.started = self.ticks;
                self.member.expire_history(free, self.environment.reserve)?;
                // The history has also postponed trims of the rest of the log.
                if !is_disk_exhausted {
                    self.member.trim_log();
                }
                Stage::Trimming
            }
            Stage::Trimming if !self.member.is_trimming() && !is_collecting => {
                self.collect_urgently(free);
                Stage::Collecting
            }
            Stage::Collecting if !is_collecting => Stage::Deleting,
            Stage::Deleting => {
                self.member.state().value_log().remove_recycled();
                Stage::Released
            }
            stage @ (Stage::Trimming | Stage::Collecting) => stage,
        };
        Ok(self.ticks - self.release.started < MAX_WAIT_TICKS)
    }
}

fn can_truncate(free: Option<u64>) -> bool {
    free.is_none_or(|free| free >= MIN_FREE_TO_TRUNCATE)
}
