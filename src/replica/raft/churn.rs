//! Decides when to reclaim disk space, based on how much a replica has changed and how full its disk is. This
//! module performs no I/O.
//!
//! The decision is local to each replica. Nothing here is persisted: after a restart the replica assumes that there
//! is garbage, and scans for it once.

use crate::store::state::WriteBatch;

/// The assumed size of the value of a deleted row.
const DELETED_VALUE_BYTES: u64 = 256;
/// A replica is quiet after this many consecutive samples with less than [`QUIET_BYTES`] of changes.
const QUIET_SAMPLES: u32 = 3;
/// After this many, it is at rest, and gives back the space that only speeds up further writes.
const RESTING_SAMPLES: u32 = 10;
const QUIET_BYTES: u64 = 64 << 10;
/// The disk is considered nearly full when the free space exceeds the reserve by less than this.
const NEARLY_FULL_BYTES: u64 = 256 << 20;
/// The minimum log size for trimming the log early, while writes are being rejected.
const MIN_TRIM_BYTES_WHEN_FULL: u64 = 2 << 20;
/// A quiet replica trims a log that has this size, plus one part in [`TRIM_DIVISOR`] of the data. With the garbage that
/// the value log tolerates, that stays within twice the data.
const MIN_TRIM_BYTES: u64 = 16 << 20;
const TRIM_DIVISOR: u64 = 8;
/// The number of samples to wait after a trim.
const TRIM_BACKOFF_SAMPLES: u32 = 2;
/// The minimum volume of changes, in bytes, before the index is examined.
const MIN_CHURN_BYTES: u64 = 1 << 20;

/// The volume of applied changes, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Churn {
    pub logged: u64,
    written: u64,
    deleted: u64,
}

impl Churn {
    /// Counts a log entry of `entry_bytes` that resulted in `batch`.
    pub fn record(&mut self, entry_bytes: usize, batch: &WriteBatch) {
        self.logged += entry_bytes as u64;
        for (row, value) in &batch.changes {
            match value {
                Some(value) => self.written += (row.len() + value.len()) as u64,
                None => self.deleted += row.len() as u64 + DELETED_VALUE_BYTES,
            }
        }
    }

    pub fn add(&mut self, other: Churn) {
        self.logged += other.logged;
        self.written += other.written;
        self.deleted += other.deleted;
    }
}

/// The state of a replica, sampled about once a second.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// The changes since the previous sample.
    pub churn: Churn,
    /// Free bytes on the disk, if known.
    pub free: Option<u64>,
    /// Writes are rejected when fewer bytes are free.
    pub reserve: u64,
    pub log_bytes: u64,
    /// The size of all keys and values.
    pub data_bytes: u64,
}

/// How urgently a replica needs disk space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    #[default]
    Low,
    /// The disk is nearly full.
    NearlyFull,
    /// Writes are rejected, or would be if this replica were the leader.
    Full,
}

/// Accumulates samples, and schedules log trimming and index compaction.
#[derive(Debug, Default)]
pub struct Monitor {
    pressure: Pressure,
    quiet_samples: u32,
    log_bytes: u64,
    data_bytes: u64,
    trim_backoff: u32,
    /// Bytes deleted since the index was last examined, and by how much the data shrank in that time.
    deleted: u64,
    shrunk: u64,
    /// Bytes changed since the index was last examined with at most a medium tolerance, or `None` if it never was.
    changed: Option<u64>,
    /// Bytes deleted since the index was last compacted unconditionally, or `None` if it never was.
    deleted_since_forced: Option<u64>,
    /// The size of the index's live rows when it was last examined.
    index_bytes: u64,
    /// The tolerance of a compaction that could not finish.
    pending: Option<Tolerance>,
    /// See [`Monitor::note_mass_deletion`].
    has_mass_deletion: bool,
}

impl Monitor {
    pub fn observe(&mut self, Sample { churn, free, reserve, log_bytes, data_bytes }: Sample) {
        let Churn { logged, written, deleted } = churn;
        self.pressure = match free {
            Some(free) if free < reserve => Pressure::Full,
            Some(free) if free - reserve < NEARLY_FULL_BYTES => Pressure::NearlyFull,
            _ => Pressure::Low,
        };
        let is_quiet = logged + written + deleted < QUIET_BYTES;
        self.quiet_samples = if is_quiet { self.quiet_samples.saturating_add(1) } else { 0 };
        let shrunk = self.data_bytes.saturating_sub(data_bytes);
        self.deleted += deleted;
        self.shrunk += shrunk;
        self.changed = self.changed.map(|changed| changed + written + deleted.max(shrunk));
        self.deleted_since_forced = self.deleted_since_forced.map(|before| before + deleted);
        self.log_bytes = log_bytes;
        self.data_bytes = data_bytes;
        self.trim_backoff = self.trim_backoff.saturating_sub(1);
    }

    pub fn pressure(&self) -> Pressure {
        self.pressure
    }

    /// Returns whether there have been few changes for a few seconds.
    pub fn is_quiet(&self) -> bool {
        self.quiet_samples >= QUIET_SAMPLES
    }

    /// Returns whether the replica has been quiet for longer than the pause between two bursts of writes.
    pub fn is_at_rest(&self) -> bool {
        self.quiet_samples >= RESTING_SAMPLES
    }

    /// Returns whether to trim the log now. Normally it is truncated only as a result of further writes, so it
    /// would retain deleted values indefinitely once writes stop or are rejected.
    pub fn take_trim(&mut self) -> bool {
        let is_useful = match self.pressure {
            Pressure::Full => self.log_bytes >= MIN_TRIM_BYTES_WHEN_FULL,
            _ => self.is_quiet() && self.log_bytes >= MIN_TRIM_BYTES + self.data_bytes / TRIM_DIVISOR,
        };
        let is_due = is_useful && self.trim_backoff == 0;
        if is_due {
            self.trim_backoff = TRIM_BACKOFF_SAMPLES;
        }
        is_due
    }

    /// Returns whether to examine the index now, and how much garbage to tolerate. Examining it reads every row, so
    /// the volume of changes needed to trigger it is proportional to the index size, unless writes are being
    /// rejected.
    pub fn take_compaction(&mut self) -> Option<Tolerance> {
        let threshold = MIN_CHURN_BYTES.max(self.index_bytes / 8);
        let reaches = |bytes: Option<u64>, threshold| bytes.is_none_or(|bytes| bytes >= threshold);
        let is_full = self.pressure == Pressure::Full;
        let is_tight = match self.pressure {
            Pressure::Full => reaches(self.changed, MIN_CHURN_BYTES),
            Pressure::NearlyFull => reaches(self.changed, threshold),
            Pressure::Low => false,
        };
        let is_worth_rewriting =
            self.has_mass_deletion && reaches(self.deleted_since_forced, self.index_bytes / 8);
        let wanted = if is_worth_rewriting || is_full && reaches(self.deleted_since_forced, MIN_CHURN_BYTES) {
            Some(Tolerance::Zero)
        } else if is_tight {
            Some(Tolerance::Low)
        } else if self.is_quiet() && reaches(self.changed, threshold) {
            Some(Tolerance::Medium)
        } else if self.deleted.max(self.shrunk) >= threshold {
            // LevelDB's own compactions keep up with overwrites as long as writes continue.
            Some(Tolerance::High)
        } else {
            None
        };
        let tolerance = wanted.into_iter().chain(self.pending.take()).min()?;
        self.deleted = 0;
        self.shrunk = 0;
        if tolerance <= Tolerance::Medium {
            self.changed = Some(0);
        }
        if tolerance == Tolerance::Zero {
            self.deleted_since_forced = Some(0);
            self.has_mass_deletion = false;
        }
        Some(tolerance)
    }

    /// Asks for a compaction of the whole index. That waits until an eighth of the index has been deleted, so
    /// that a client cannot make the replica rewrite the rows of its neighbors again and again.
    pub fn note_mass_deletion(&mut self) {
        self.has_mass_deletion = true;
    }

    /// Makes the next [`Monitor::take_compaction`] return `tolerance` or a lower one.
    pub fn request_compaction(&mut self, tolerance: Tolerance) {
        self.pending = Some(self.pending.map_or(tolerance, |pending| pending.min(tolerance)));
    }

    /// Records the size of the index's live rows.
    pub fn set_index_bytes(&mut self, bytes: u64) {
        self.index_bytes = bytes;
    }
}

/// How much garbage may stay in the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tolerance {
    /// Always compact.
    Zero,
    /// For a replica that is short of space.
    Low,
    /// For a quiet replica with enough space.
    Medium,
    /// For a busy replica with enough space.
    High,
}

impl Tolerance {
    /// Returns the largest acceptable size of an index whose live rows take `live` bytes.
    pub fn limit(self, live: u64) -> u64 {
        match self {
            Tolerance::Zero => 0,
            Tolerance::Low => live + live / 4 + (4 << 20),
            Tolerance::Medium => live + live / 4 + (16 << 20),
            Tolerance::High => 2 * live + (64 << 20),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn sample(free: u64, written: u64, deleted: u64) -> Sample {
        let churn = Churn { logged: 0, written, deleted };
        Sample { churn, free: Some(free), reserve: 1024 * MIB, log_bytes: 64 * MIB, data_bytes: MIB }
    }

    #[test]
    fn overwrites_are_cleaned_up_once_after_they_stop() {
        let mut monitor = Monitor::default();
        let mut step = |written| {
            monitor.observe(sample(u64::MAX, written, 0));
            (monitor.take_trim(), monitor.take_compaction())
        };
        for written in [100 * MIB, 100 * MIB, 0, 0] {
            assert_eq!(step(written), (false, None));
        }
        assert_eq!(step(0), (true, Some(Tolerance::Medium)));
        assert_eq!(step(0), (false, None));
    }

    #[test]
    fn a_full_disk_is_compacted_after_a_restart_and_then_only_after_deletions() {
        let mut monitor = Monitor::default();
        monitor.set_index_bytes(100_000 * MIB);
        let mut step = |deleted| {
            monitor.observe(sample(1000 * MIB, 0, deleted));
            monitor.take_compaction()
        };
        assert_eq!(
            [0, 0, 2 * MIB, 0].map(&mut step),
            [Some(Tolerance::Zero), None, Some(Tolerance::Zero), None]
        );
    }
}
