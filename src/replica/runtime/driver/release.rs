//! Frees the disk space that watchers, absent members, slow readers, backups and Raft snapshots hold when
//! writes need that space.
//!
//! Here, *history* includes the entries that are kept for the [claims](crate::replica::raft::claims) of other members.
//! The history normally shrinks long before the disk is full. If another program suddenly fills the disk, the
//! history is released immediately. Writes that do not fit wait for the release to finish instead of being
//! rejected, unless little was written since the last one. Fast overwrites would otherwise outrun garbage collection,
//! and fail on a disk that is full of garbage. This applies to both leaders and followers.

use super::Driver;
use crate::error::Result;
use crate::replica::machine::StateMachine;
use crate::replica::raft::core::TICK_MS;
use crate::replica::raft::member::MIN_FREE_TO_TRUNCATE;
use crate::store::log::RaftLog;
use crate::store::state::Generations;

/// The maximum number of ticks that writes wait for a release. Scanning a very large index can take a long time.
const MAX_WAIT_TICKS: u64 = 8_000 / TICK_MS;
/// The number of ticks after which the regular value-log GC is assumed to have deleted expired history.
const EXPIRED_HISTORY_TICKS: u64 = 30_000 / TICK_MS;
/// The number of ticks after which files that cannot be deleted are assumed to be pinned by a backup.
const MAX_PINNED_TICKS: u64 = 1_000 / TICK_MS;
/// Once this many bytes have been logged, another release may find garbage.
const MIN_BYTES_BETWEEN_RELEASES: u64 = 16 << 20;

/// Tracks the progress of releasing the watch history. A release advances by at most one stage per tick.
pub(super) struct Release {
    stage: Stage,
    /// The tick at which the latest release started.
    started: u64,
    /// The size of the entries that were applied since then.
    pub logged_bytes: u64,
    /// The last tick at which the log may have contained history or garbage.
    last_retained: u64,
    /// For how many ticks space has been short while retired files could not be deleted.
    pinned_ticks: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// No history has been retained since the last release.
    Released,
    /// History is being retained, or it has expired but its segments may not have been deleted yet, or a
    /// shortage has just ended.
    Retained,
    /// The log is being flushed and truncated.
    Trimming,
    /// Value-log GC is retiring the segments.
    Collecting,
    /// The retired segments are being deleted or recycled. This starts once the published snapshot is replaced,
    /// which happens on every tick, and once any other snapshot that pins them has given way.
    Deleting,
    /// Space is still short after the release, and another one would not help.
    Spent,
}

impl Release {
    pub(super) fn new(has_history: bool) -> Release {
        Release {
            stage: if has_history { Stage::Retained } else { Stage::Released },
            started: 0,
            logged_bytes: 0,
            last_retained: 0,
            pinned_ticks: 0,
        }
    }
}

impl<M, L, G> Driver<M, L, G>
where
    M: StateMachine,
    L: RaftLog + 'static,
    G: Generations + 'static,
{
    /// Starts a release if `is_short` is set, or advances the release in progress. Returns whether writes that do
    /// not fit in the `free` bytes should wait for more space to be released. Called once per tick.
    pub(super) fn release_history(
        &mut self,
        free: Option<u64>,
        is_short: bool,
        is_disk_exhausted: bool,
        is_deleting: bool,
    ) -> Result<bool> {
        let is_collecting = self.is_collecting();
        let may_have_garbage = self.release.logged_bytes >= MIN_BYTES_BETWEEN_RELEASES;
        if may_have_garbage || self.member.may_hold_history() {
            self.release.last_retained = self.ticks;
        }
        self.release.stage = match self.release.stage {
            Stage::Spent if is_short && !may_have_garbage => return Ok(false),
            // The same writes may soon outrun garbage collection again, and should then wait for it too.
            Stage::Spent => {
                self.release.last_retained = self.ticks;
                self.release.stage = Stage::Retained;
                return Ok(can_truncate(free));
            }
            Stage::Released if !may_have_garbage && !self.member.holds_history() => return Ok(false),
            Stage::Retained if self.ticks - self.release.last_retained > EXPIRED_HISTORY_TICKS => {
                self.release.stage = Stage::Released;
                return Ok(false);
            }
            Stage::Released | Stage::Retained if !is_short || !can_truncate(free) => {
                self.release.stage = Stage::Retained;
                return Ok(can_truncate(free));
            }
            Stage::Released | Stage::Retained => {
                self.release.started = self.ticks;
                self.release.logged_bytes = 0;
                self.member.expire_history(free, self.environment.reserve)?;
                // Retaining the history has also delayed trimming the rest of the log, so trim it now.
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
            Stage::Deleting if !is_deleting && !self.member.state().value_log().has_retired_files() => {
                self.member.state().value_log().remove_recycled();
                Stage::Spent
            }
            stage @ (Stage::Trimming | Stage::Collecting | Stage::Deleting) => stage,
        };
        Ok(self.ticks - self.release.started < MAX_WAIT_TICKS)
    }

    /// Ends the backups, Raft snapshots and streamed replies that keep files from being deleted while space
    /// `is_short`. Those of clients end sooner, once they may have cost half of the `free` space. Called once
    /// per tick.
    pub(super) fn release_snapshots(&mut self, free: Option<u64>, is_short: bool, is_deleting: bool) {
        let is_pinned = is_short && !is_deleting && self.member.state().value_log().has_retired_files();
        self.release.pinned_ticks = if is_pinned { self.release.pinned_ticks + 1 } else { 0 };
        let is_urgent = self.release.pinned_ticks >= MAX_PINNED_TICKS;
        let room = free.unwrap_or(u64::MAX).saturating_sub(self.environment.reserve);
        let released = self.inbox.shared.release_costly_holds(room, is_urgent);
        if released > 0 {
            log::warn!("ending {released} slow replies, because writes need the disk space that they hold");
        }
        if is_urgent {
            for id in self.inbox.shared.offers.lock().keys() {
                log::warn!("ending snapshot {id:016x}, because writes need the disk space that it holds");
            }
            self.member.release_offers();
        }
    }
}

fn can_truncate(free: Option<u64>) -> bool {
    free.is_none_or(|free| free >= MIN_FREE_TO_TRUNCATE)
}
