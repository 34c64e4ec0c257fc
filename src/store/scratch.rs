//! A state without a Raft log, in a temporary directory. A restore replays archived entries into it.

use super::disk::SystemDisk;
use super::fs_util;
use super::gc::{self, GARBAGE_ALLOWANCE, GcOptions};
use super::leveldb::{LevelDbContext, LevelDbState};
use super::log::SEGMENT_SIZE;
use super::memtable::Memtable;
use super::state::{State, View, WriteBatch};
use super::value_log::{MAX_INLINE_SIZE, ValueLog, ValueLogWriter};
use crate::error::Result;
use crate::system::{scale_to_memory, spawn};
use std::borrow::Cow;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Weak};
use tempfile::TempDir;

/// An undo has several states open at a time.
const MEMTABLE_BYTES: usize = 8 << 20;
/// An undo reads the header and the upper pages of a collection once for each element.
const CACHE_BYTES: usize = 2 << 20;
/// Garbage is looked for whenever this many bytes of values have been written.
const COLLECTION_INTERVAL: usize = 256 << 20;

/// The files are deleted on drop.
pub struct ScratchState {
    state: Arc<dyn State>,
    values: ValueLogWriter,
    /// The size of the values that were written since the last collection.
    written: usize,
    views: Vec<Weak<dyn View>>,
    value_log: Arc<ValueLog>,
    /// It comes last, so that the files are closed before they are deleted.
    _dir: TempDir,
}

impl ScratchState {
    /// Creates an empty state in a new directory under `parent`.
    pub fn create(parent: &Path) -> Result<ScratchState> {
        let cannot_use = |cause| fs_util::io_error("use", parent, cause);
        let dir = fs_util::private_temp_dir(parent)?;
        let disk = Arc::new(SystemDisk::new(dir.path()));
        let value_log = Arc::new(ValueLog::new(disk, SEGMENT_SIZE, MAX_INLINE_SIZE)?);
        let lock = Arc::new(File::open(dir.path()).map_err(cannot_use)?);
        let context = LevelDbContext { cache_size: CACHE_BYTES, value_log: value_log.clone(), lock };
        let index_dir = dir.path().join("index");
        std::fs::create_dir(&index_dir).map_err(cannot_use)?;
        let index = LevelDbState::open(&index_dir, true, &context)?;
        let state = Memtable::new(index, scale_to_memory(MEMTABLE_BYTES), |work| spawn("index", work));
        let values = value_log.writer();
        Ok(ScratchState { state, values, written: 0, views: Vec::new(), value_log, _dir: dir })
    }

    /// Large values can be read from it only after [`ScratchState::view`].
    pub fn state(&self) -> &Arc<dyn State> {
        &self.state
    }

    /// Returns a view that remains readable after later writes. It must not outlive the state.
    pub fn view(&mut self) -> Result<Arc<dyn View>> {
        self.values.write_unsynced()?;
        let view = self.state.view()?;
        self.views.retain(|view| view.strong_count() > 0);
        self.views.push(Arc::downgrade(&view));
        Ok(view)
    }

    fn has_views(&self) -> bool {
        self.views.iter().any(|view| view.strong_count() > 0)
    }

    pub fn write(&mut self, mut batch: WriteBatch) -> Result<()> {
        self.separate_values(&mut batch)?;
        self.state.write_owned(batch)
    }

    /// Like [`ScratchState::write`], for many rows that are sorted and distinct, and so gain nothing from the
    /// write buffer.
    pub fn write_sorted(&mut self, mut batch: WriteBatch) -> Result<()> {
        self.separate_values(&mut batch)?;
        self.state.write_large(batch)
    }

    fn separate_values(&mut self, batch: &mut WriteBatch) -> Result<()> {
        for (row, value) in &mut batch.changes {
            if let Some(value) = value
                && let Cow::Owned(indirect) = self.values.separate(row, value)?
            {
                self.written += value.len();
                *value = indirect;
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        self.values.sync()?;
        self.values.commit();
        self.values = self.value_log.writer();
        self.state.flush()
    }

    /// Reclaims the space of overwritten values from time to time, unless there is a [view](ScratchState::view).
    pub fn collect_garbage(&mut self) -> Result<()> {
        if self.written < COLLECTION_INTERVAL || self.has_views() {
            return Ok(());
        }
        self.written = 0;
        self.flush()?;
        let options = GcOptions {
            first_segment: 0,
            install_count: self.value_log.install_count(),
            garbage_allowance: GARBAGE_ALLOWANCE,
            force_scan: false,
            low_disk_space: false,
            copy_budget: u64::MAX,
        };
        let state = &*self.state;
        gc::collect(state, options, &mut |moved| state.write(&gc::relocation_batch(state, &moved)?), &|| {
            false
        })
        .map(drop)
    }
}
