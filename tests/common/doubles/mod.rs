//! Memory doubles of the stores, which lose what was not synced. The library's own tests use them, and the simulation.
//!
//! A [`Disk`] is what survives a crash: it keeps apart what is durable from what a power loss may take. Files, on which the log
//! of production runs, lose any sectors that were not synced. The state loses the tail of *each* write-ahead log on its
//! own, because LevelDB drops a full memtable's log without syncing it: a later batch may survive an earlier one. A
//! generation that is not live goes with every crash. A step that a crash or an error of the disk hits happened or
//! not. Everything random comes from seeds, so that a run replays.

mod files;
mod state;

use catstore::error::{Error, ErrorCode, Result};
use catstore::store::disk;
use catstore::store::log::SegmentLog;
use catstore::store::state::Batch;
use catstore::store::value_log::ValueLog;
use files::{Files, MemoryFiles};
use raft::eraftpb::ConfState;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

use state::GenerationImage;
pub use state::{MemoryBuilder, MemoryGenerations};

/// What tells the frames of the logs here from others.
const SECRET: u64 = 0x00c0_ffee;

/// A disk with one member's log and state. Clones share it.
#[derive(Clone)]
pub struct SimDisk(Arc<Mutex<DiskState>>);

/// Values for rows in which all of them stand.
pub fn empty_value_log() -> &'static Arc<ValueLog> {
    static NONE: LazyLock<Arc<ValueLog>> = LazyLock::new(|| {
        let files = SimDisk::new(0, ConfState::default(), &Batch::default()).files(0);
        Arc::new(ValueLog::new(files, 0, usize::MAX).expect("an undamaged disk"))
    });
    &NONE
}

/// A source of random numbers that replays: SplitMix64 (Steele, Lea, Flood: Fast Splittable Pseudorandom Number
/// Generators, 2014).
#[derive(Debug, Clone)]
pub struct SeededRng(u64);

impl SeededRng {
    /// The numbers of `seed`.
    pub fn new(seed: u64) -> SeededRng {
        SeededRng(seed)
    }

    /// The next number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number from 0 to `limit` inclusive.
    pub fn up_to(&mut self, limit: usize) -> usize {
        (self.next_u64() % (limit as u64 + 1)) as usize
    }
}

/// What a step of a store (a write, a sync, a flush, a switch) meets. It may then have happened on the disk, or not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The disk returns an error; the store latches.
    Error,
    /// The process dies in the middle of the step.
    Crash,
}

/// A step that is under way: [`Contents::step`] begins it, [`Contents::end`] ends it.
#[must_use]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Step {
    fault: Option<Fault>,
    /// Whether the disk has it.
    happened: bool,
}

struct DiskState {
    random: SeededRng,
    /// Raised by every crash and every open: what was opened before is dead.
    epoch: u64,
    fault: Option<(u64, Fault)>,
    /// True if a fault has happened since the stores were opened.
    struck: bool,
    failure: Option<Error>,
    files: Files,
    generations: BTreeMap<u32, GenerationImage>,
    live: u32,
    next: u32,
    batches_per_log: usize,
    trust_logs: bool,
    apply_apart: bool,
    syncs: u64,
}

impl SimDisk {
    /// A disk with an empty log of `membership` (of nobody, for a member that joins) and a first generation that holds
    /// `rows`. Memtables are full after a small number of batches that depends on `seed`.
    pub fn new(seed: u64, membership: ConfState, rows: &Batch) -> SimDisk {
        let mut random = SeededRng::new(seed);
        let batches_per_log = 1 + random.up_to(7);
        let disk = SimDisk(Arc::new(Mutex::new(DiskState {
            random,
            epoch: 0,
            fault: None,
            struck: false,
            failure: None,
            files: Files::default(),
            generations: [(1, GenerationImage::from_rows(rows))].into(),
            live: 1,
            next: 2,
            batches_per_log,
            trust_logs: false,
            apply_apart: false,
            syncs: 0,
        })));
        // No fault is planned yet.
        SegmentLog::create(disk.files(0), SECRET, disk.segment(), membership).expect("a new log");
        disk
    }

    fn files(&self, epoch: u64) -> Arc<dyn disk::Disk> {
        Arc::new(MemoryFiles { disk: self.clone(), epoch })
    }

    /// Segments are small, so that there are many.
    fn segment(&self) -> u32 {
        (2 << 10) << (self.lock().batches_per_log % 4)
    }

    /// Values of some bytes stand beside their rows already.
    fn inline(&self) -> usize {
        self.lock().batches_per_log % 4
    }

    /// Opens both stores; the write-ahead logs of the state are dropped. What was opened before is dead. Errors: as
    /// [`SegmentLog::open`].
    pub fn try_open(&self) -> Result<(SegmentLog, MemoryGenerations)> {
        let mut disk = self.lock();
        disk.epoch += 1;
        disk.failure = None;
        disk.struck = false;
        disk.files.remove_unlinked();
        let epoch = disk.epoch;
        drop(disk);
        let log = SegmentLog::open(self.files(epoch), SECRET, self.segment())?;
        let mut disk = self.lock();
        disk.live = log.generation();
        let trust_logs = disk.trust_logs;
        disk.generations.retain(|number, _| *number == log.generation());
        let Some(live) = disk.generations.get_mut(&log.generation()) else {
            return Err(Error::new(ErrorCode::Corrupt, "the live generation is missing"));
        };
        live.open(trust_logs);
        drop(disk);
        let values = Arc::new(ValueLog::new(self.files(epoch), self.segment(), self.inline())?);
        Ok((log, MemoryGenerations { disk: self.clone(), epoch, values }))
    }

    /// As [`Disk::try_open`], where nothing can go wrong.
    pub fn open(&self) -> (SegmentLog, MemoryGenerations) {
        self.try_open().expect("an undamaged disk")
    }

    /// Plants a bug: syncs of files do nothing from now on.
    pub fn ignore_syncs(&self, ignores: bool) {
        self.lock().files.ignored_sync_suffix = ignores.then(String::new);
    }

    /// Plants a bug: syncs of files whose names end with `end` do nothing.
    pub fn ignore_syncs_of(&self, end: &str) {
        self.lock().files.ignored_sync_suffix = Some(end.to_owned());
    }

    /// Plants a bug: to write what is read there already does nothing.
    pub fn ignore_identical_writes(&self, ignores: bool) {
        self.lock().files.ignore_identical_writes = ignores;
    }

    /// A digest of the rows of the live generation as a reader sees them: equal rows have equal digests, and others, as
    /// far as 64 bits can tell, do not. It is kept along and costs nothing.
    pub fn digest(&self) -> u64 {
        let disk = self.lock();
        disk.generations.get(&disk.live).map_or(0, |live| live.rows.digest)
    }

    /// A row of the live generation.
    pub fn row(&self, row: &[u8]) -> Option<Vec<u8>> {
        let disk = self.lock();
        disk.generations.get(&disk.live)?.rows.map.get(row).cloned()
    }

    /// How many syncs of files there were.
    pub fn sync_count(&self) -> u64 {
        self.lock().syncs
    }

    /// Plants a bug: the state takes a batch as two, the counters apart from the rest.
    pub fn split_batches(&self, apart: bool) {
        self.lock().apply_apart = apart;
    }

    /// Plants a bug: [`Disk::open`] replays what is left of the write-ahead logs.
    pub fn replay_wal_on_open(&self, trust: bool) {
        self.lock().trust_logs = trust;
    }

    /// The power fails: of what was not synced, some is lost, as `seed` says.
    pub fn crash(&self, seed: u64) {
        let mut disk = self.lock();
        let mut random = SeededRng::new(seed);
        disk.files.lose_power(&mut random);
        for generation in disk.generations.values_mut() {
            for log in &mut generation.logs {
                let kept = random.up_to(log.len());
                log.truncate(kept);
            }
        }
        disk.die();
    }

    /// The process is killed: the page cache keeps everything.
    pub fn kill(&self) {
        self.lock().die();
    }

    /// The `steps`-th step from now (1 is the next) returns an error of the disk; the stores latch.
    pub fn fail_at(&self, steps: u64) {
        self.lock().fault = Some((steps, Fault::Error));
    }

    /// In the middle of the `steps`-th step from now (1 is the next) the process dies: this and every later call
    /// returns an error. Say with [`Disk::crash`] or [`Disk::kill`] what that leaves.
    pub fn crash_at(&self, steps: u64) {
        self.lock().fault = Some((steps, Fault::Crash));
    }

    /// Whether a planned fault has not happened yet.
    pub fn fault_is_pending(&self) -> bool {
        self.lock().fault.is_some()
    }

    /// Whether a planned fault has happened since the stores were opened, perhaps to something that nobody waited for.
    pub fn fault_triggered(&self) -> bool {
        self.lock().struck
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl DiskState {
    fn die(&mut self) {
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

    /// Begins a step.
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
        self.struck |= fault.is_some();
        Ok(Step { fault, happened: fault.is_none() || self.random.up_to(1) == 1 })
    }

    /// Ends a step. After a crash everything that is open is dead, after an error it latches.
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
