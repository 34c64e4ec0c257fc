//! Detects a replica that has stopped making progress, usually because its disk hangs.
//!
//! A blocked thread cannot report its own state, so it records timestamps that other threads check. A replica
//! without writes never touches its disk, so a separate probe covers that case.

use crate::clock::Instant;
use crate::replica::raft::core::MAX_ELECTION_MS;
use rustix::fs::{Mode, OFlags, Timespec, Timestamps, UTIME_NOW, fsync, futimens, open};
use rustix::io::Errno;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// How long the replica thread may go without completing a step, which it normally does every tick. This exceeds
/// the longest election timeout, so by then the other members have stopped waiting for this one.
const THREAD_TIMEOUT_MS: u64 = 3000;
// Otherwise a thread would count as stuck while the other members still wait for it.
const _: () = assert!(THREAD_TIMEOUT_MS > MAX_ELECTION_MS);
/// How long the disk may take to complete a probe.
const DISK_TIMEOUT_MS: u64 = 5000;
/// The value of `probing_since` when no probe is outstanding.
const NEVER: u64 = u64::MAX;

/// Timestamps of a replica's progress, in milliseconds since it has started. A pause of the whole process is no stall.
pub struct Watchdog {
    started: Instant,
    last_step: AtomicU64,
    /// The start time of the oldest outstanding probe. Cleared by a successful probe or a log sync.
    probing_since: AtomicU64,
    /// The number of log syncs at the last step, and at the last probe.
    syncs: AtomicU64,
    syncs_at_probe: AtomicU64,
}

impl Watchdog {
    pub fn new() -> Watchdog {
        Watchdog {
            started: Instant::now(),
            last_step: AtomicU64::new(0),
            probing_since: AtomicU64::new(NEVER),
            syncs: AtomicU64::new(0),
            syncs_at_probe: AtomicU64::new(0),
        }
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Records that the replica thread has completed a step, and has synced its log `syncs` times so far.
    pub fn step_completed(&self, syncs: u64) {
        self.last_step.store(self.now_ms(), Relaxed);
        if self.syncs.swap(syncs, Relaxed) != syncs {
            self.probing_since.store(NEVER, Relaxed);
        }
    }

    /// Returns the milliseconds since the replica thread last completed a step.
    pub fn silence_ms(&self) -> u64 {
        self.now_ms().saturating_sub(self.last_step.load(Relaxed))
    }

    pub fn is_thread_stuck(&self) -> bool {
        self.silence_ms() > THREAD_TIMEOUT_MS
    }

    pub fn is_stalled(&self) -> bool {
        let probing_since = self.probing_since.load(Relaxed);
        self.is_thread_stuck() || self.now_ms().saturating_sub(probing_since) > DISK_TIMEOUT_MS
    }

    /// See [`super::handle::Replica::probe_disk`].
    pub fn probe_disk(&self, directory: &Path) {
        let syncs = self.syncs.load(Relaxed);
        if self.syncs_at_probe.swap(syncs, Relaxed) != syncs {
            return;
        }
        self.probing_since.fetch_min(self.now_ms(), Relaxed);
        // Other errors, such as a lack of file descriptors, say nothing about the disk.
        if !matches!(touch(directory), Err(Errno::IO | Errno::ROFS)) {
            self.probing_since.store(NEVER, Relaxed);
        }
    }
}

/// Durably updates the timestamps of a directory: a write that needs no free space and leaves no file behind.
fn touch(directory: &Path) -> rustix::io::Result<()> {
    let directory = open(directory, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    futimens(&directory, &Timestamps { last_access: now, last_modification: now })?;
    fsync(&directory)
}
