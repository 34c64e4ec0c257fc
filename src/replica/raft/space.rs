//! Disk admission and log retention, based on the measured free space. No I/O.

use crate::error::{Error, ErrorCode, Result};
use crate::store::data_dir::FreeSpace;
use crate::store::log::MAX_ENTRY_SIZE;
use serde::{Deserialize, Serialize};

/// Even deletions are rejected below this many free bytes, or below a quarter of the reserve if that is less.
/// The space is needed to write LevelDB's two memtables to tables during crash recovery.
const RECOVERY_RESERVE: u64 = 48 << 20;

/// The factor by which admitted bytes are multiplied when they are counted against the free space.
const WRITE_AMPLIFICATION: u64 = 3;

/// Space is short if less than this is free in addition to the reserve, because one batch could need it.
pub const BATCH_MARGIN: u64 = WRITE_AMPLIFICATION * MAX_ENTRY_SIZE as u64;

/// The lower bound of [`retained_log_bytes`], unless the disk is small.
const MIN_RETAINED_LOG_BYTES: u64 = 512 << 20;

/// The size of the log that is retained for a lagging member, however full the disk is: a quarter of the
/// `free` space, or more on a nearly full disk. A small `reserve` indicates a small disk, and lowers the
/// minimum.
pub fn retained_log_bytes(free: Option<u64>, reserve: u64) -> u64 {
    let minimum = MIN_RETAINED_LOG_BYTES.min(reserve / 2);
    free.map_or(minimum, |free| (free / 4).max(minimum))
}

/// Whether writes are being rejected while the log holds `bytes` that could be freed, and there is still
/// enough space for the flush that must precede truncation.
pub fn should_truncate_for_space(free: Option<u64>, reserve: u64, bytes: u64) -> bool {
    let rejects_writes = free.is_some_and(|free| (RECOVERY_RESERVE..reserve).contains(&free));
    rejects_writes && bytes > retained_log_bytes(free, reserve)
}

/// How much room a disk has, from least to most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Space {
    /// Even deletions are rejected.
    Exhausted,
    /// Writes that grow the data are rejected.
    Full,
    /// One large batch could fill it.
    Low,
    #[default]
    Ample,
}

/// Admits writes against the free space that was last measured. Admitted bytes count three times: for the
/// Raft log, LevelDB's write-ahead log, and a table. The default admits everything.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskAdmission {
    free: Option<FreeSpace>,
    reserve: u64,
    admitted: u64,
    /// Whether the watch history might be occupying space that is about to be released.
    awaits_history: bool,
    /// Whether value-log GC may have copied values whose old files it has yet to delete.
    awaits_gc: bool,
    /// The room that a majority of the voters has. Followers cannot reject a write, so the leader does it for them.
    pub(super) of_quorum: Space,
}

impl DiskAdmission {
    /// Creates the admission state. `free` is `None` if the free space is unknown. Writes that grow the data are
    /// rejected below `reserve` free bytes.
    pub fn new(free: Option<FreeSpace>, reserve: u64) -> DiskAdmission {
        DiskAdmission { free, reserve, ..DiskAdmission::default() }
    }

    /// Sets whether the watch history might be occupying space that is about to be released. See
    /// [`DiskAdmission::must_wait`].
    pub fn awaiting_history(self, awaits_history: bool) -> DiskAdmission {
        DiskAdmission { awaits_history, ..self }
    }

    /// Sets whether value-log GC might be occupying space that it will give back. To free anything on a tight disk, it
    /// has to borrow the space that is kept for deletions, so those wait for it.
    pub fn awaiting_gc(self, awaits_gc: bool) -> DiskAdmission {
        DiskAdmission { awaits_gc, ..self }
    }

    /// Returns whether free space is so low that part of a maximum-size batch could be rejected.
    pub fn is_short(&self, grows: bool) -> bool {
        let batch = WRITE_AMPLIFICATION * self.admitted + BATCH_MARGIN;
        self.free.is_some_and(|free| free.bytes.saturating_sub(batch) < self.required(grows))
    }

    /// Returns how many bytes can be taken before space [is short](DiskAdmission::is_short).
    pub fn spare_bytes(&self) -> u64 {
        let needed = self.reserve.saturating_add(BATCH_MARGIN);
        self.free.map_or(u64::MAX, |free| free.bytes.saturating_sub(needed))
    }

    /// Returns how many bytes a snapshot may take. It may use most of the reserve, because the old state goes
    /// afterwards.
    pub fn room_for_snapshot(&self) -> u64 {
        self.free.map_or(u64::MAX, |free| free.bytes.saturating_sub(self.required(false)))
    }

    /// Whether writes must wait for the history to be released, for GC, or for the next measurement. The space of the
    /// history cannot simply be counted as free, because it may still contain live values and the log must never run
    /// out of disk space.
    pub fn must_wait(&self, grows: bool) -> bool {
        let needed = WRITE_AMPLIFICATION * self.admitted + self.required(false);
        let is_exhausted = self.free.is_some_and(|free| free.bytes < needed);
        // What was admitted is counted generously, and only a measurement shows that the disk is full.
        let estimate = self.reserve..self.reserve.saturating_add(WRITE_AMPLIFICATION * self.admitted);
        let seems_full = grows && self.free.is_some_and(|free| estimate.contains(&free.bytes));
        (self.awaits_history && self.is_short(grows)) || (self.awaits_gc && is_exhausted) || seems_full
    }

    /// Returns whether the disk has no room for a write that `grows` the data, or for any other write, even
    /// without the history.
    fn rejects(&self, grows: bool) -> bool {
        !self.awaits_history && DiskAdmission::new(self.free, self.reserve).admit(0, grows).is_err()
    }

    /// Returns the room on this member's own disk. It is not full while it may yet release the history.
    pub fn space(&self) -> Space {
        if self.rejects(false) && !self.awaits_gc {
            Space::Exhausted
        } else if self.rejects(true) {
            Space::Full
        } else if self.is_short(true) {
            Space::Low
        } else {
            Space::Ample
        }
    }

    /// Admits `bytes` of entries from the leader. A follower uses more of its disk than a leader does, so that whatever
    /// was accepted can commit, but pauses before a write would fail.
    pub fn admit_entries(&mut self, bytes: u64) -> bool {
        let needed = self.required(false) / 2 + WRITE_AMPLIFICATION * self.admitted + bytes;
        let fits = bytes == 0
            || self.free.is_none_or(|free| free.bytes >= needed && free.check_inodes(true).is_ok());
        self.admitted += if fits { bytes } else { 0 };
        fits
    }

    /// Returns the number of bytes that must be free for a write to be admitted.
    fn required(&self, grows: bool) -> u64 {
        if grows { self.reserve } else { RECOVERY_RESERVE.min(self.reserve / 4) }
    }

    /// Counts `bytes` against the free space unconditionally.
    pub fn charge(&mut self, bytes: u64) {
        self.admitted += bytes;
    }

    /// Returns whether [`DiskAdmission::admit`] would accept a write.
    pub fn would_admit(mut self, grows: bool) -> bool {
        self.admit(0, grows).is_ok()
    }

    /// Admits a write of `bytes`. A write that frees space (`grows` is false) may use most of the reserve.
    ///
    /// # Errors
    ///
    /// `DiskFull`.
    pub fn admit(&mut self, bytes: u64, grows: bool) -> Result<()> {
        let Some(free) = self.free else { return Ok(()) };
        free.check_inodes(!grows)?;
        let free = free.bytes.saturating_sub(WRITE_AMPLIFICATION * self.admitted);
        if free >= self.required(grows) {
            if self.of_quorum <= if grows { Space::Full } else { Space::Exhausted } {
                return Err(Error::new(ErrorCode::DiskFull, "too few replicas have free disk space")
                    .hint("`catstore status` names the full disks"));
            }
            self.admitted += bytes;
            return Ok(());
        }
        let reserves = format!(
            "free some disk space or lower --reserve; writes need more than {} MiB and deletes more than \
             {} MiB",
            self.reserve >> 20,
            self.required(false) >> 20
        );
        let detail = format!("only {} MiB of disk space is free on this node", free >> 20);
        Err(Error::new(ErrorCode::DiskFull, detail).hint(reserves))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_may_use_a_quarter_of_the_free_space() {
        let kept = |free| retained_log_bytes(free, 1 << 30);
        assert_eq!((kept(None), kept(Some(0)), kept(Some(8 << 30))), (512 << 20, 512 << 20, 2 << 30));
        assert_eq!(retained_log_bytes(Some(50 << 20), 64 << 20), 32 << 20, "the disk is small");
    }

    #[test]
    fn long_log_is_truncated_when_writes_are_rejected() {
        assert!(should_truncate_for_space(Some(1 << 29), 1 << 30, 600 << 20));
        assert!(!should_truncate_for_space(Some(1 << 29), 1 << 30, 500 << 20), "little would be freed");
        assert!(!should_truncate_for_space(Some(2 << 30), 1 << 30, 3 << 30), "nothing is rejected");
        assert!(!should_truncate_for_space(Some(1 << 20), 1 << 30, 3 << 30), "a flush would fail");
        assert!(!should_truncate_for_space(None, 1 << 30, 3 << 30));
    }

    #[test]
    fn writes_wait_for_history_release_instead_of_being_rejected() {
        const RESERVE: u64 = 1 << 30;
        let free = FreeSpace { bytes: RESERVE + (100 << 20), inodes: 100 };
        let mut space = DiskAdmission::new(Some(free), RESERVE).awaiting_history(true);
        assert!(!space.must_wait(true));
        while !space.must_wait(true) {
            let mut batch = space;
            assert!(batch.admit(MAX_ENTRY_SIZE as u64 - 1, true).is_ok() && batch.admit(1, true).is_ok());
            space.charge(1 << 20);
        }
        assert!(!space.must_wait(false), "a follower may use the reserve");
        assert!(!space.awaiting_history(false).must_wait(true), "there is nothing to wait for");
    }

    #[test]
    fn deletes_wait_for_the_space_that_gc_has_borrowed() {
        let disk =
            |mib: u64| DiskAdmission::new(Some(FreeSpace { bytes: mib << 20, inodes: 100 }), 120 << 20);
        assert!(disk(29).awaiting_gc(true).must_wait(false));
        assert_eq!(disk(29).awaiting_gc(true).space(), Space::Full, "the leader must not reject deletes");
        assert!(!disk(31).awaiting_gc(true).must_wait(false));
        assert!(!disk(29).must_wait(false));
        assert_eq!(disk(29).space(), Space::Exhausted);
    }

    #[test]
    fn admitted_bytes_count_against_the_free_space() {
        const RESERVE: u64 = 64 << 20;
        let free = FreeSpace { bytes: RESERVE + (20 << 20), inodes: 100 };
        let mut space = DiskAdmission::new(Some(free), RESERVE);
        assert!(!space.must_wait(true));
        assert!(space.admit(8 << 20, true).is_ok());
        assert!(space.must_wait(true) && !space.must_wait(false), "the next measurement may find room");
        assert_eq!(space.admit(1, true).unwrap_err().code(), ErrorCode::DiskFull);
        assert!(space.admit(1, false).is_ok(), "a delete may use the reserve");
        let mut space = DiskAdmission::new(Some(FreeSpace { inodes: 20, ..free }), RESERVE);
        assert_eq!(space.admit(1, true).unwrap_err().code(), ErrorCode::DiskFull);
        assert!(space.admit(1, false).is_ok(), "a delete may use the last inodes");
        assert!(
            DiskAdmission::new(None, RESERVE).admit(u64::MAX, true).is_ok(),
            "unknown free space admits everything"
        );
    }
}
