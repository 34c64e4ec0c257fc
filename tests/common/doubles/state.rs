//! The state on a simulated disk: generations of rows, each with its tables and write-ahead logs.

use super::{DiskState, SimDisk};
use catstore::error::{Error, Result};
use catstore::store::keys::COUNTERS_ROW;
use catstore::store::record;
use catstore::store::state::{Batch, GenerationBuilder, Generations, State, View, Visitor};
use catstore::store::value_log::{ValueLog, ValueLogPin, ValueLogWriter};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

/// Rows, and a digest of them. Clones share the rows until one of them changes.
#[derive(Clone, Default)]
pub(super) struct Rows {
    pub(super) map: Arc<BTreeMap<Vec<u8>, Vec<u8>>>,
    /// A number that two sets of rows share only if they are equal, as far as 64 bits can tell.
    pub(super) digest: u64,
}

impl Rows {
    fn apply(&mut self, batch: &Batch) {
        let map = Arc::make_mut(&mut self.map);
        for (row, value) in &batch.changes {
            let old = match value {
                Some(value) => {
                    self.digest = self.digest.wrapping_add(digest_of(row, value));
                    map.insert(row.clone(), value.clone())
                }
                None => map.remove(row),
            };
            if let Some(old) = old {
                self.digest = self.digest.wrapping_sub(digest_of(row, &old));
            }
        }
    }
}

/// The same in every process of one build: the hasher has fixed keys.
fn digest_of(row: &[u8], value: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (row, record::digest_bytes(row, value)).hash(&mut hasher);
    hasher.finish()
}

/// What lies on the disk of a generation.
#[derive(Clone, Default)]
pub(super) struct GenerationImage {
    /// What lies in tables.
    tables: Rows,
    /// Batches that lie only in write-ahead logs, oldest log first.
    pub(super) logs: Vec<Vec<Batch>>,
    /// What a reader sees.
    pub(super) rows: Rows,
}

impl GenerationImage {
    /// One whose rows all lie in tables.
    pub(super) fn from_rows(rows: &Batch) -> GenerationImage {
        let mut tables = Rows::default();
        tables.apply(rows);
        GenerationImage { rows: tables.clone(), tables, logs: Vec::new() }
    }

    /// What an open finds: the tables. Who trusts the logs replays what is left of each, in order.
    pub(super) fn open(&mut self, trust_logs: bool) {
        if !trust_logs {
            self.logs.clear();
        }
        self.rows = self.tables.clone();
        self.logs.iter().flatten().for_each(|batch| self.rows.apply(batch));
    }

    /// The oldest log's memtable becomes a table.
    fn write_table(&mut self) {
        if !self.logs.is_empty() {
            let log = self.logs.remove(0);
            log.iter().for_each(|batch| self.tables.apply(batch));
        }
    }
}

/// Generations on a [`Disk`].
pub struct MemoryGenerations {
    pub(super) disk: SimDisk,
    pub(super) epoch: u64,
    pub(super) values: Arc<ValueLog>,
}

impl MemoryGenerations {
    fn state(&self, number: u32) -> MemoryState {
        MemoryState { disk: self.disk.clone(), epoch: self.epoch, number, values: self.values.clone() }
    }
}

impl Generations for MemoryGenerations {
    type Builder = MemoryBuilder;

    fn live(&self) -> Arc<dyn State> {
        let number = self.disk.lock().live;
        Arc::new(self.state(number))
    }

    fn begin(&mut self) -> Result<MemoryBuilder> {
        let mut disk = self.disk.lock();
        let step = disk.step(self.epoch)?;
        let number = disk.next;
        disk.next += 1;
        disk.generations.insert(number, GenerationImage::default());
        disk.end(step)?;
        Ok(MemoryBuilder { state: self.state(number), values: self.values.writer(), kept: false })
    }

    fn activate(&mut self, built: MemoryBuilder) -> Arc<dyn State> {
        self.disk.lock().live = built.state.number;
        self.live()
    }
}

/// A generation that is filled, on a [`Disk`]. Each batch is a step, and so is the end.
pub struct MemoryBuilder {
    state: MemoryState,
    values: ValueLogWriter,
    kept: bool,
}

impl GenerationBuilder for MemoryBuilder {
    fn write(&mut self, batch: &Batch) -> Result<()> {
        let mut placed = Batch::default();
        for (row, value) in batch.changes.iter().filter_map(|(row, value)| Some((row, value.as_ref()?))) {
            placed.put(row.clone(), self.values.separate(row, value)?.into_owned());
        }
        self.state.write(&placed)
    }

    fn finish(&mut self) -> Result<()> {
        self.values.sync()?;
        self.state.flush()
    }

    fn persist(&mut self) -> u32 {
        self.values.commit_for_install();
        self.kept = true;
        self.state.number
    }
}

impl Drop for MemoryBuilder {
    fn drop(&mut self) {
        let mut disk = self.state.disk.lock();
        if !self.kept && disk.check(self.state.epoch).is_ok() {
            disk.generations.remove(&self.state.number);
        }
    }
}

/// A generation on a [`Disk`]. One that was replaced stays readable until the next open.
struct MemoryState {
    disk: SimDisk,
    epoch: u64,
    number: u32,
    values: Arc<ValueLog>,
}

impl MemoryState {
    fn with<T>(&self, change: impl FnOnce(&mut DiskState, &mut GenerationImage) -> Result<T>) -> Result<T> {
        let mut disk = self.disk.lock();
        disk.check(self.epoch)?;
        let mut generation = disk.generations.remove(&self.number).unwrap_or_default();
        let result = change(&mut disk, &mut generation);
        disk.generations.insert(self.number, generation);
        result
    }

    fn write_whole(&self, batch: &Batch) -> Result<()> {
        self.with(|disk, generation| {
            let step = disk.step(self.epoch)?;
            let full = generation.logs.last().is_none_or(|log| log.len() >= disk.batches_per_log);
            if full {
                generation.logs.push(Vec::new());
            }
            // A full memtable becomes a table some time later, in the background.
            if generation.logs.len() > 2 || (full && disk.random.up_to(3) == 0) {
                while generation.logs.len() > 1 {
                    generation.write_table();
                }
            }
            if let Some(log) = generation.logs.last_mut().filter(|_| step.happened) {
                log.push(batch.clone());
            }
            if step.fault.is_none() {
                generation.rows.apply(batch);
            }
            disk.end(step)
        })
    }
}

impl State for MemoryState {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        self.with(|_, generation| Ok(generation.rows.map.get(row).cloned()))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.view()?.scan(from, to, visit)
    }

    fn write(&self, batch: &Batch) -> Result<()> {
        if self.disk.lock().apply_apart && batch.changes.len() > 1 {
            let is_counters = |(row, _): &(Vec<u8>, _)| row == &COUNTERS_ROW;
            let (counters, changes) = batch.changes.iter().cloned().partition(is_counters);
            return [changes, counters]
                .into_iter()
                .try_for_each(|changes| self.write_whole(&Batch { changes }));
        }
        self.write_whole(batch)
    }

    fn flush(&self) -> Result<()> {
        self.with(|disk, generation| {
            let step = disk.step(self.epoch)?;
            let logs = generation.logs.len();
            let written = if step.fault.is_none() { logs } else { disk.random.up_to(logs) };
            (0..written).for_each(|_| generation.write_table());
            disk.end(step)
        })
    }

    fn view(&self) -> Result<Arc<dyn View>> {
        let rows = self.with(|_, generation| Ok(generation.rows.clone()))?;
        let (disk, values) = (self.disk.clone(), self.values.clone());
        Ok(Arc::new(MemoryView { disk, epoch: self.epoch, rows, _pin: values.pin(), values }))
    }

    fn failure(&self) -> Option<Error> {
        self.disk.lock().failure.clone()
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        &self.values
    }
}

/// The rows of a generation as of one moment. It is dead after the next crash or open.
struct MemoryView {
    disk: SimDisk,
    epoch: u64,
    rows: Rows,
    _pin: ValueLogPin,
    values: Arc<ValueLog>,
}

impl View for MemoryView {
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.disk.lock().check(self.epoch)?;
        if from >= to {
            return Ok(());
        }
        // Visited outside the lock: a visitor may read and write.
        for (row, value) in self.rows.map.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to))) {
            if visit(row, value) == ControlFlow::Break(()) {
                break;
            }
        }
        Ok(())
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        &self.values
    }
}
