//! What it took to execute a request, for the slow log and the statistics.

use serde::{Deserialize, Serialize};
use std::ops::AddAssign;

/// The work that evaluation has done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(u64, u32, u32)", into = "(u64, u32, u32)")]
pub struct Work {
    /// The number of rows that were visited.
    pub rows: u64,
    /// The number of keys that read-only commands have found, and have not found.
    pub hits: u32,
    pub misses: u32,
    /// Whether a script has flushed a database, which only the client's node can attribute in the audit log.
    pub has_script_flush: bool,
}

/// Between nodes, [`Work::has_script_flush`] is this bit of the rows, because cluster version 21 has no field for it.
const SCRIPT_FLUSH: u64 = 1 << 63;

impl From<(u64, u32, u32)> for Work {
    fn from((rows, hits, misses): (u64, u32, u32)) -> Work {
        Work { rows: rows & !SCRIPT_FLUSH, hits, misses, has_script_flush: rows & SCRIPT_FLUSH != 0 }
    }
}

impl From<Work> for (u64, u32, u32) {
    fn from(work: Work) -> (u64, u32, u32) {
        (work.rows | if work.has_script_flush { SCRIPT_FLUSH } else { 0 }, work.hits, work.misses)
    }
}

impl AddAssign for Work {
    fn add_assign(&mut self, other: Work) {
        self.rows = self.rows.wrapping_add(other.rows);
        self.hits = self.hits.wrapping_add(other.hits);
        self.misses = self.misses.wrapping_add(other.misses);
        self.has_script_flush = self.has_script_flush || other.has_script_flush;
    }
}

/// The work and the time of one or more transactions. Times are in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cost {
    pub work: Work,
    pub evaluation_us: u32,
    /// How long the leader was waiting for its disk, and for its followers, while it had the request. A wait that had
    /// begun earlier counts in full.
    pub fsync_us: u32,
    pub replication_us: u32,
    /// The evaluation time and the fingerprint of the slowest transaction, if it took [`Cost::EXPENSIVE_US`] or more.
    /// Otherwise both are 0.
    pub slowest: (u32, u32),
}

impl Cost {
    pub const EXPENSIVE_US: u32 = 1000;

    /// Adds evaluation time, without attributing it to a transaction.
    pub fn add_time(&mut self, time_us: u64) {
        self.evaluation_us = self.evaluation_us.saturating_add(time_us.try_into().unwrap_or(u32::MAX));
    }

    /// Adds the evaluation time of one transaction.
    pub fn add_evaluation(&mut self, time_us: u64, fingerprint: impl FnOnce() -> u32) {
        self.add_time(time_us);
        let time_us = time_us.try_into().unwrap_or(u32::MAX);
        if time_us >= Cost::EXPENSIVE_US.max(self.slowest.0) {
            self.slowest = (time_us, fingerprint());
        }
    }
}

impl AddAssign for Cost {
    fn add_assign(&mut self, other: Cost) {
        self.work += other.work;
        self.evaluation_us = self.evaluation_us.saturating_add(other.evaluation_us);
        self.fsync_us = self.fsync_us.saturating_add(other.fsync_us);
        self.replication_us = self.replication_us.saturating_add(other.replication_us);
        self.slowest = self.slowest.max(other.slowest);
    }
}
