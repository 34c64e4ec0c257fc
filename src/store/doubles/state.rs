//! An in-memory model of the LevelDB state: generations of rows, each with tables and write-ahead logs.

use super::paged_map::PagedMap;
use super::{DiskState, SimDisk};
use crate::error::{Error, Result};
use crate::store::keys::COUNTERS_ROW;
use crate::store::record;
use crate::store::state::{GenerationBuilder, Generations, State, View, Visitor, WriteBatch};
use crate::store::value_log::{ValueLog, ValueLogPin, ValueLogWriter};
use std::hash::BuildHasher;
use std::sync::Arc;

/// A copy-on-write set of rows with an incrementally maintained digest.
#[derive(Clone, Default)]
pub(super) struct Rows {
    pub(super) map: PagedMap,
    /// The wrapping sum of the digests of all rows, which does not depend on the order of writes.
    pub(super) digest: u64,
}

impl Rows {
    fn apply(&mut self, batch: &WriteBatch) {
        for (row, value) in &batch.changes {
            if let Some(value) = value {
                self.digest = self.digest.wrapping_add(row_digest(row, value));
            }
            if let Some(old) = self.map.set(row, value.as_deref()) {
                self.digest = self.digest.wrapping_sub(row_digest(row, old.value()));
            }
        }
    }
}

/// Hashes one row. The hasher has a fixed seed, so the result is stable across runs of one build.
fn row_digest(row: &[u8], value: &[u8]) -> u64 {
    foldhash::quality::FixedState::default().hash_one((row, record::digest_bytes(row, value)))
}

/// The contents of one generation.
#[derive(Clone, Default)]
pub(super) struct GenerationImage {
    /// The rows that have been flushed to tables.
    tables: Rows,
    /// The batches that exist only in write-ahead logs, oldest log first.
    pub(super) logs: Vec<Vec<WriteBatch>>,
    /// The rows visible to readers.
    pub(super) rows: Rows,
}

impl GenerationImage {
    /// Creates a generation with all of `rows` already flushed.
    pub(super) fn from_rows(rows: &WriteBatch) -> GenerationImage {
        let mut tables = Rows::default();
        tables.apply(rows);
        GenerationImage { rows: tables.clone(), tables, logs: Vec::new() }
    }

    /// Recovers the rows from the tables. If `replay_wal` is set, also replays what remains of each log.
    pub(super) fn open(&mut self, replay_wal: bool) {
        if !replay_wal {
            self.logs.clear();
        }
        self.rows = self.tables.clone();
        self.logs.iter().flatten().for_each(|batch| self.rows.apply(batch));
    }

    /// Flushes the memtable of the oldest write-ahead log to a table.
    fn write_table(&mut self) {
        if !self.logs.is_empty() {
            let log = self.logs.remove(0);
            log.iter().for_each(|batch| self.tables.apply(batch));
        }
    }
}

/// The generations of a [`SimDisk`].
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
        Ok(MemoryBuilder { state: self.state(number), values: self.values.writer(), persisted: false })
    }

    fn activate(&mut self, built: MemoryBuilder) -> Arc<dyn State> {
        self.disk.lock().live = built.state.number;
        self.live()
    }
}

/// Builds a generation on a [`SimDisk`]. Faults can hit each batch as well as the final flush.
pub struct MemoryBuilder {
    state: MemoryState,
    values: ValueLogWriter,
    persisted: bool,
}

impl GenerationBuilder for MemoryBuilder {
    fn write(&mut self, batch: &WriteBatch) -> Result<()> {
        let mut separated = WriteBatch::default();
        for (row, value) in batch.changes.iter().filter_map(|(row, value)| Some((row, value.as_ref()?))) {
            separated.put(row.clone(), self.values.separate(row, value)?.into_owned());
        }
        self.state.write(&separated)
    }

    fn finish(&mut self) -> Result<()> {
        self.values.sync()?;
        self.state.flush()
    }

    fn persist(&mut self) -> u32 {
        self.values.commit_for_install();
        self.persisted = true;
        self.state.number
    }
}

impl Drop for MemoryBuilder {
    fn drop(&mut self) {
        let mut disk = self.state.disk.lock();
        if !self.persisted && disk.check(self.state.epoch).is_ok() {
            disk.generations.remove(&self.state.number);
        }
    }
}

/// A generation on a [`SimDisk`]. After being replaced, it stays readable until the disk is reopened.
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

    fn open_view(&self, pin: Option<ValueLogPin>) -> Result<Arc<dyn View>> {
        let rows = self.with(|_, generation| Ok(generation.rows.clone()))?;
        let disk = self.disk.clone();
        let values = self.values.clone();
        Ok(Arc::new(MemoryView { disk, epoch: self.epoch, rows, _pin: pin, values }))
    }

    fn write_atomic(&self, batch: &WriteBatch) -> Result<()> {
        self.with(|disk, generation| {
            let step = disk.step(self.epoch)?;
            let full = generation.logs.last().is_none_or(|log| log.len() >= disk.batches_per_log);
            if full {
                generation.logs.push(Vec::new());
            }
            // LevelDB flushes full memtables in the background, after an unpredictable delay.
            if generation.logs.len() > 2 || (full && disk.rng.up_to(3) == 0) {
                while generation.logs.len() > 1 {
                    generation.write_table();
                }
            }
            if step.took_effect
                && let Some(log) = generation.logs.last_mut()
            {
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
        self.with(|_, generation| Ok(generation.rows.map.get(row).map(|value| value.to_vec())))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.view()?.scan(from, to, visit)
    }

    fn is_definitely_absent(&self, row: &[u8]) -> bool {
        self.get(row).is_ok_and(|value| value.is_none())
    }

    fn write(&self, batch: &WriteBatch) -> Result<()> {
        if self.disk.lock().split_batches && batch.changes.len() > 1 {
            let is_counters = |(row, _): &(Vec<u8>, _)| row == &COUNTERS_ROW;
            let (counters, changes) = batch.changes.iter().cloned().partition(is_counters);
            return [changes, counters]
                .into_iter()
                .try_for_each(|changes| self.write_atomic(&WriteBatch { changes }));
        }
        self.write_atomic(batch)
    }

    fn flush(&self) -> Result<()> {
        self.with(|disk, generation| {
            let step = disk.step(self.epoch)?;
            let logs = generation.logs.len();
            let written = if step.fault.is_none() { logs } else { disk.rng.up_to(logs) };
            (0..written).for_each(|_| generation.write_table());
            disk.end(step)
        })
    }

    fn view(&self) -> Result<Arc<dyn View>> {
        self.open_view(Some(self.values.pin()))
    }

    fn unpinned_view(&self) -> Result<Arc<dyn View>> {
        self.open_view(None)
    }

    fn failure(&self) -> Option<Error> {
        self.disk.lock().failure.clone()
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        &self.values
    }
}

/// A point-in-time view of a generation, valid until the disk crashes or is reopened.
struct MemoryView {
    disk: SimDisk,
    epoch: u64,
    rows: Rows,
    _pin: Option<ValueLogPin>,
    values: Arc<ValueLog>,
}

impl View for MemoryView {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        self.disk.lock().check(self.epoch)?;
        Ok(self.rows.map.get(row).map(|value| value.to_vec()))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        // The disk is not locked during the scan, because the visitor may read and write the state.
        self.disk.lock().check(self.epoch)?;
        let _ = self.rows.map.range(from, to).try_for_each(|(row, value)| visit(row, value));
        Ok(())
    }

    fn scan_briefly(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.scan(from, to, visit)
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        &self.values
    }
}
