//! In-memory storage with fault injection, shared by the library's unit tests and the simulation.
//!
//! A [`SimDisk`] tracks which data is durable and which a power loss may discard:
//!
//! - The production Raft log and value log run on simulated files, which may lose any unsynced sector.
//! - The state store may lose the tail of *each* write-ahead log independently, because LevelDB does not sync
//!   the log of a full memtable. A later batch can therefore survive an earlier one.
//! - Generations other than the live one are discarded on recovery.
//!
//! Every operation that modifies the disk is a *step*. A step that is hit by an injected fault may or may not
//! take effect. All randomness is seeded, so every run is reproducible.

mod files;
mod paged_map;
mod state;

use crate::error::{Error, ErrorCode, Result};
use crate::store::disk;
use crate::store::log::SegmentLog;
use crate::store::state::WriteBatch;
use crate::store::value_log::ValueLog;
use files::{Files, MemoryFiles};
use raft::eraftpb::ConfState;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

use state::GenerationImage;
pub use state::{MemoryBuilder, MemoryGenerations};

/// The secret used to authenticate frames in all simulated logs.
const LOG_SECRET: u64 = 0x00c0_ffee;

/// A simulated disk that holds one member's log and state. Clones refer to the same disk.
#[derive(Clone)]
pub struct SimDisk(Arc<Mutex<DiskState>>);

/// Returns a shared, empty value log, for states that store all values inline.
pub fn empty_value_log() -> &'static Arc<ValueLog> {
    static EMPTY: LazyLock<Arc<ValueLog>> = LazyLock::new(|| {
        let files = SimDisk::new(0, ConfState::default(), &WriteBatch::default()).files(0);
        Arc::new(ValueLog::new(files, 0, usize::MAX).expect("a new disk should have a valid value log"))
    });
    &EMPTY
}

/// A deterministic random number generator: SplitMix64 (Steele, Lea and Flood, "Fast Splittable Pseudorandom
/// Number Generators", 2014).
#[derive(Debug, Clone)]
pub struct SeededRng(u64);

impl SeededRng {
    /// Creates a generator whose output is determined by `seed`.
    pub fn new(seed: u64) -> SeededRng {
        SeededRng(seed)
    }

    /// Returns the next number in the sequence.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `0..=limit`.
    pub fn up_to(&mut self, limit: usize) -> usize {
        (self.next_u64() % (limit as u64 + 1)) as usize
    }
}

/// A fault injected into a step, such as a write, a sync or a flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The disk returns an error, and every later step fails until the stores are reopened.
    Error,
    /// The process dies during the step.
    Crash,
}

/// A step in progress, started by [`DiskState::step`] and completed by [`DiskState::end`].
#[must_use]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Step {
    fault: Option<Fault>,
    /// Whether the step's change reaches the disk.
    took_effect: bool,
}

#[derive(Clone)]
struct DiskState {
    rng: SeededRng,
    /// Incremented whenever the disk crashes or is opened. Handles from an earlier epoch return errors.
    epoch: u64,
    fault: Option<(u64, Fault)>,
    /// Whether a fault has triggered since the stores were last opened.
    fault_triggered: bool,
    failure: Option<Error>,
    files: Files,
    generations: BTreeMap<u32, GenerationImage>,
    live: u32,
    next: u32,
    batches_per_log: usize,
    replay_wal: bool,
    split_batches: bool,
    sync_count: u64,
}

impl SimDisk {
    /// Creates a disk with an empty log that has the given `membership` (empty for a member that joins an
    /// existing group) and a first generation that contains `rows`.
    ///
    /// `seed` determines the memtable capacity, the segment size and the inline value limit.
    pub fn new(seed: u64, membership: ConfState, rows: &WriteBatch) -> SimDisk {
        let mut rng = SeededRng::new(seed);
        let batches_per_log = 1 + rng.up_to(7);
        let disk = SimDisk(Arc::new(Mutex::new(DiskState {
            rng,
            epoch: 0,
            fault: None,
            fault_triggered: false,
            failure: None,
            files: Files::default(),
            generations: [(1, GenerationImage::from_rows(rows))].into(),
            live: 1,
            next: 2,
            batches_per_log,
            replay_wal: false,
            split_batches: false,
            sync_count: 0,
        })));
        // Cannot fail, because no fault is scheduled yet.
        SegmentLog::create(disk.files(0), LOG_SECRET, disk.segment_size(), membership)
            .expect("creating the log should succeed");
        disk
    }

    /// Returns another disk with what a power loss would leave of this one, like a snapshot of a volume.
    pub fn snapshot(&self, seed: u64) -> SimDisk {
        let copy = SimDisk(Arc::new(Mutex::new(self.lock().clone())));
        copy.crash(seed);
        copy
    }

    fn files(&self, epoch: u64) -> Arc<dyn disk::Disk> {
        Arc::new(MemoryFiles { disk: self.clone(), epoch })
    }

    /// Returns a small segment size, so that tests roll over segments often.
    fn segment_size(&self) -> u32 {
        (2 << 10) << (self.lock().batches_per_log % 4)
    }

    /// Returns a limit of a few bytes, so that even small values go to the value log.
    fn max_inline_size(&self) -> usize {
        self.lock().batches_per_log % 4
    }

    /// Opens both stores, discarding the state's write-ahead logs and invalidating all earlier handles.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`SegmentLog::open`], or [`ErrorCode::Corrupt`] if the live generation is
    /// missing.
    pub fn try_open(&self) -> Result<(SegmentLog, MemoryGenerations)> {
        let mut disk = self.lock();
        disk.epoch += 1;
        disk.failure = None;
        disk.fault_triggered = false;
        disk.files.remove_unlinked();
        let epoch = disk.epoch;
        drop(disk);
        let log = SegmentLog::open(self.files(epoch), LOG_SECRET, self.segment_size())?;
        let mut disk = self.lock();
        disk.live = log.generation();
        let replay_wal = disk.replay_wal;
        disk.generations.retain(|number, _| *number == log.generation());
        let Some(live) = disk.generations.get_mut(&log.generation()) else {
            return Err(Error::new(ErrorCode::Corrupt, "the live generation is missing"));
        };
        live.open(replay_wal);
        drop(disk);
        let values = Arc::new(ValueLog::new(self.files(epoch), self.segment_size(), self.max_inline_size())?);
        Ok((log, MemoryGenerations { disk: self.clone(), epoch, values }))
    }

    /// Like [`SimDisk::try_open`], but panics on error.
    pub fn open(&self) -> (SegmentLog, MemoryGenerations) {
        self.try_open().expect("the stores should open")
    }

    /// Injects a bug: file and directory syncs do nothing.
    pub fn ignore_syncs(&self, enabled: bool) {
        self.lock().files.ignored_sync_suffix = enabled.then(String::new);
    }

    /// Injects a bug: syncs of files whose names end with `suffix` do nothing.
    pub fn ignore_syncs_of(&self, suffix: &str) {
        self.lock().files.ignored_sync_suffix = Some(suffix.to_owned());
    }

    /// Injects a bug: a write is skipped if the page cache already contains the same bytes.
    pub fn ignore_identical_writes(&self, enabled: bool) {
        self.lock().files.ignore_identical_writes = enabled;
    }

    /// Returns a 64-bit digest of the rows visible in the live generation. Identical contents produce the
    /// same digest. The digest is maintained incrementally, so this call is cheap.
    pub fn digest(&self) -> u64 {
        let disk = self.lock();
        disk.generations.get(&disk.live).map_or(0, |live| live.rows.digest)
    }

    /// Reads a row from the live generation.
    pub fn row(&self, row: &[u8]) -> Option<Vec<u8>> {
        let disk = self.lock();
        disk.generations.get(&disk.live)?.rows.map.get(row).map(|value| value.to_vec())
    }

    /// Returns the number of file syncs so far.
    pub fn sync_count(&self) -> u64 {
        self.lock().sync_count
    }

    /// Injects a bug: the state writes the counters row separately from the rest of each batch.
    pub fn split_batches(&self, enabled: bool) {
        self.lock().split_batches = enabled;
    }

    /// Injects a bug: [`SimDisk::open`] replays what remains of the write-ahead logs.
    pub fn replay_wal_on_open(&self, enabled: bool) {
        self.lock().replay_wal = enabled;
    }

    /// Simulates a power loss. `seed` determines which unsynced data is lost.
    pub fn crash(&self, seed: u64) {
        let mut disk = self.lock();
        let mut rng = SeededRng::new(seed);
        disk.files.lose_power(&mut rng);
        for generation in disk.generations.values_mut() {
            for log in &mut generation.logs {
                let kept = rng.up_to(log.len());
                log.truncate(kept);
            }
        }
        disk.terminate();
    }

    /// Simulates killing the process. Unsynced data survives in the page cache.
    pub fn kill(&self) {
        self.lock().terminate();
    }

    /// Schedules a disk error for step number `steps`, where 1 is the next step. All later steps fail until
    /// the stores are reopened.
    pub fn fail_at(&self, steps: u64) {
        self.lock().fault = Some((steps, Fault::Error));
    }

    /// Schedules a process crash during step number `steps`, where 1 is the next step. That call and all
    /// later ones fail. Follow with [`SimDisk::crash`] or [`SimDisk::kill`] to choose what survives.
    pub fn crash_at(&self, steps: u64) {
        self.lock().fault = Some((steps, Fault::Crash));
    }

    /// Returns true if a fault has triggered since the stores were opened, even if no caller saw the error.
    pub fn fault_triggered(&self) -> bool {
        self.lock().fault_triggered
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl DiskState {
    fn terminate(&mut self) {
        self.epoch += 1;
        self.fault = None;
        self.failure = None;
    }

    fn check(&self, epoch: u64) -> Result<()> {
        if epoch != self.epoch {
            return Err(Error::new(ErrorCode::StorageFailure, "crashed"));
        }
        Ok(())
    }

    /// Starts a step, and decides whether the scheduled fault hits it.
    fn step(&mut self, epoch: u64) -> Result<Step> {
        self.check(epoch)?;
        if let Some(error) = &self.failure {
            return Err(
                Error::new(ErrorCode::StorageFailure, "the store failed earlier").cause(error.clone())
            );
        }
        let fault = match &mut self.fault {
            Some((steps, _)) if *steps > 1 => {
                *steps -= 1;
                None
            }
            _ => self.fault.take().map(|(_, fault)| fault),
        };
        self.fault_triggered |= fault.is_some();
        Ok(Step { fault, took_effect: fault.is_none() || self.rng.up_to(1) == 1 })
    }

    /// Completes a step. A crash invalidates all open handles, and an error makes all later steps fail.
    fn end(&mut self, step: Step) -> Result<()> {
        match step.fault {
            None => Ok(()),
            Some(Fault::Crash) => {
                self.epoch += 1;
                Err(Error::new(ErrorCode::StorageFailure, "crashed"))
            }
            Some(Fault::Error) => {
                let error = Error::new(ErrorCode::StorageFailure, "the disk returned an error");
                self.failure = Some(error.clone());
                Err(error)
            }
        }
    }
}
